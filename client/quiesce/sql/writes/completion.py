"""Completes Python's record operations as SQL would: with the schema's defaults, and with DATEs in its time zone.

The client does this rather than the nodes, because a default such as `uuid()` is an SQL expression, and because
replicas must not depend on a time zone database.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime
from typing import Any

import msgspec

from quiesce.date_keys import find_local_midnight
from quiesce.errors import InvalidDocument, UnfitValue
from quiesce.records import RID, Document, RawRecord, decode_document, encode_document
from quiesce.records.schema import Schema
from quiesce.records.types import Instant, is_string
from quiesce.sql.expressions.conversion import to_milliseconds
from quiesce.sql.expressions.evaluation import EvaluationContext
from quiesce.sql.expressions.link_cache import LinkCache, find_no_records
from quiesce.sql.rows import SizeMeter
from quiesce.sql.writes.properties import PropertyConverter
from quiesce.v1.databases_pb2 import PropertyDefinition
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT, Operation, Update

_UNDECLARED = PropertyDefinition()
_decode_key = msgspec.json.Decoder(list[msgspec.Raw]).decode
# The names of the fields that lead to a value. Positions in lists are left out, because items may be reordered.
type _FieldPath = tuple[str, ...]


class OperationCompleter:
    """Completes the operations of one write, which share one value of `sysdate()`.

    A stored DATE can have a time of day, or be a string. An update must keep such a value, but convert a new one. If
    `complete` needs stored records to tell the two apart, it lists them in `needed_rids`. The caller must then pass
    them to `add_stored_records`, and call `complete` again.
    """

    def __init__(self, schema: Schema) -> None:
        self.needed_rids: set[RID] = set()
        self._stored_dates: dict[RID, set[tuple[_FieldPath, Any]]] = {}
        self._schema = schema
        self._meter = SizeMeter()
        self._links = LinkCache(find_no_records, self._meter)
        self._converter = PropertyConverter(EvaluationContext(self._links, self._meter, schema))

    def complete(self, operations: Sequence[Operation]) -> Sequence[Operation]:
        """Return the operations with defaults filled in and DATEs converted. The given operations are not modified.

        Raises:
            UnfitValue: a value of a DATE property is not a date.
            StatementNotSupported: a default that is needed cannot be computed.
        """
        if not self._schema.completed_classes:
            return operations
        return list(map(self._complete_operation, operations))

    def add_stored_records(self, records: Iterable[RawRecord]) -> None:
        """Note the DATEs of the records in `needed_rids`. Records that do not exist may be left out."""
        self._stored_dates |= {rid: set() for rid in self.needed_rids}
        self.needed_rids = set()
        for record in records:
            self._add_stored_record(record)

    def _add_stored_record(self, record: RawRecord) -> None:
        def collect(path: _FieldPath, value: Any) -> Any:
            self._stored_dates[record.rid].add((path, value))
            return value

        with suppress(InvalidDocument):
            self._map_dates(decode_document(record.body), collect, self._find_class_name(record.rid.cluster))

    def _complete_operation(self, given: Operation) -> Operation:
        operation = Operation()
        operation.CopyFrom(given)
        if operation.HasField("create") and operation.create.kind == RECORD_KIND_DOCUMENT:
            create = operation.create
            class_name = create.class_name or self._find_class_name(create.cluster)
            create.body = self._complete_new_body(create.body, class_name)
            for vertex_key in (create.out_key, create.in_key):
                if vertex_key.index_name:
                    vertex_key.key = self._complete_key(vertex_key.index_name, vertex_key.key)
        elif operation.HasField("update"):
            operation.update.body = self._convert_updated_dates(operation.update)
        elif operation.expect.HasField("free_key"):
            free_key = operation.expect.free_key
            free_key.key = self._complete_key(free_key.index_name, free_key.key)
        return operation

    def _find_class_name(self, cluster: int) -> str:
        owner = self._schema.owners.get(cluster)
        return "" if owner is None else owner.name

    def _decode_if_needed(self, body: bytes, class_name: str) -> Document | None:
        # A record without a class may be a blob. Each embedded document has the key `@type`.
        if not class_name or not (self._schema.is_completed(class_name) or b'"@type"' in body):
            return None
        try:
            return decode_document(body, where="the write")
        except InvalidDocument:
            # The node reports an invalid body, together with its place in the write.
            return None

    def _convert_updated_dates(self, update: Update) -> bytes:
        """Return the body with its DATEs converted. All else stays, because the caller may not have touched it."""
        class_name = self._find_class_name(update.cluster)
        fields = self._decode_if_needed(update.body, class_name)
        if fields is None:
            return update.body
        rid = RID(update.cluster, update.position)
        document = self._map_dates(fields, lambda path, value: self._convert_date(rid, path, value), class_name)
        return update.body if document is fields else encode_document(document)

    def _convert_date(self, rid: RID, path: _FieldPath, value: Any) -> Any:
        if type(value) is date:
            return self._converter.convert_date(value)
        if isinstance(value, datetime):
            with suppress(UnfitValue):
                midnight = self._converter.convert_date(value)
                if isinstance(midnight, datetime) and to_milliseconds(midnight) == to_milliseconds(value):
                    return value
        if rid not in self._stored_dates:
            self.needed_rids.add(rid)
            return value
        return value if (path, value) in self._stored_dates[rid] else self._converter.convert_date(value)

    def _map_dates(
        self,
        value: Any,
        function: Callable[[_FieldPath, Any], Any],
        linked_class: str,
        path: _FieldPath = (),
        *,
        is_date: bool = False,
    ) -> Any:
        """Apply a function to the value of each DATE property, at any depth. Return `value` itself if none changes."""
        if not isinstance(value, dict | list | set):
            is_convertible = isinstance(value, date | int | str) and not isinstance(value, Instant)
            return function(path, value) if is_date and is_convertible else value

        old_items = list(value.values() if isinstance(value, dict) else value)
        if isinstance(value, Document):
            properties = self._schema.get_properties(value.class_name if is_string(value.class_name) else linked_class)
            items = []
            for name, item in value.items():
                declared = properties.get(name, _UNDECLARED)
                has_dates = "DATE" in (declared.type.upper(), declared.linked_type.upper())
                items.append(self._map_dates(item, function, declared.linked_class, (*path, name), is_date=has_dates))
        else:
            items = [self._map_dates(item, function, linked_class, path, is_date=is_date) for item in old_items]
        if all(item is old_item for item, old_item in zip(items, old_items, strict=True)):
            return value
        return type(value)(zip(value, items, strict=True)) if isinstance(value, dict) else type(value)(items)

    def _complete_new_body(self, body: bytes, class_name: str) -> bytes:
        fields = self._decode_if_needed(body, class_name)
        if fields is None:
            return body
        self._meter.computed_bytes = 0
        return encode_document(self._links.compute_with_links(lambda: self._complete_document(fields)))

    def _complete_document(self, fields: Document) -> Document:
        values = {name: self._complete_field(fields, name) for name in fields}
        with self._converter.build_document(fields.class_name) as document:
            document.update(values)
        return document

    def _complete_field(self, fields: Document, name: str) -> Any:
        value = fields[name]
        declared = self._schema.find_property(fields.class_name or "", name)
        if declared is not None and "DATE" in (declared.type.upper(), declared.linked_type.upper()):
            needs_conversion = True
        elif declared is not None and declared.type.upper().startswith("EMBEDDED") and declared.linked_class:
            needs_conversion = self._schema.is_completed(declared.linked_class) or self._embeds_completed_class(value)
        else:
            needs_conversion = self._embeds_completed_class(value)
        return self._converter.convert_field(fields, name, value) if needs_conversion else value

    def _embeds_completed_class(self, value: Any) -> bool:
        if isinstance(value, Document) and is_string(value.class_name) and self._schema.is_completed(value.class_name):
            return True
        if isinstance(value, dict):
            return any(map(self._embeds_completed_class, value.values()))
        return isinstance(value, list) and any(map(self._embeds_completed_class, value))

    def _complete_key(self, index_name: str, key: bytes) -> bytes:
        """Move each `date` in a key to midnight in the database's zone. The node reports an invalid key."""
        index = self._schema.indexes.get(index_name)
        if index is None or self._schema.time_zone is UTC:
            return key
        try:
            texts = list(map(bytes, _decode_key(key)))
        except msgspec.MsgspecError:
            return key
        for position, (field, text) in enumerate(zip(index.fields, texts, strict=False)):
            is_declared = self._schema.find_property(index.class_name, field.name) is not None
            if field.key_type == "DATE" and is_declared and text.removeprefix(b"-").isdigit():
                texts[position] = b"%d" % find_local_midnight(int(text), self._schema.time_zone)
        return b"[%b]" % b",".join(texts)
