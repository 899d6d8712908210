"""Completes Python's record operations as SQL would: with the schema's defaults, and with DATEs in its time zone.

The client does this rather than the nodes, because a default such as `uuid()` is an SQL expression, and because
replicas must not depend on a time zone database.
"""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import msgspec

from quiesce.date_keys import find_local_midnight
from quiesce.errors import InvalidDocument
from quiesce.records import Document, decode_document, encode_document
from quiesce.records.schema import Schema
from quiesce.records.types import Instant, is_string
from quiesce.sql.expressions.evaluation import EvaluationContext
from quiesce.sql.expressions.link_cache import LinkCache, find_no_records
from quiesce.sql.rows import SizeMeter
from quiesce.sql.writes.properties import PropertyConverter
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT, Operation

_decode_key = msgspec.json.Decoder(list[msgspec.Raw]).decode


def complete_operations(operations: Sequence[Operation], schema: Schema) -> Sequence[Operation]:
    """Return the operations with defaults filled in and DATEs converted. The given operations are not modified.

    Raises:
        UnfitValue: a value of a DATE property is not a date.
        StatementNotSupported: a default that is needed cannot be computed.
    """
    if not schema.completed_classes:
        return operations
    return list(map(_OperationCompleter(schema).complete_operation, operations))


class _OperationCompleter:
    """Completes the operations of one write, which share one value of `sysdate()`."""

    def __init__(self, schema: Schema) -> None:
        self._schema = schema
        self._meter = SizeMeter()
        self._links = LinkCache(find_no_records, self._meter)
        self._converter = PropertyConverter(EvaluationContext(self._links, self._meter, schema))

    def complete_operation(self, given: Operation) -> Operation:
        operation = Operation()
        operation.CopyFrom(given)
        if operation.HasField("create") and operation.create.kind == RECORD_KIND_DOCUMENT:
            create = operation.create
            class_name = create.class_name or self._find_class_name(create.cluster)
            create.body = self._complete_body(create.body, class_name, is_new=True)
            for vertex_key in (create.out_key, create.in_key):
                if vertex_key.index_name:
                    vertex_key.key = self._complete_key(vertex_key.index_name, vertex_key.key)
        elif operation.HasField("update"):
            update = operation.update
            update.body = self._complete_body(update.body, self._find_class_name(update.cluster), is_new=False)
        elif operation.expect.HasField("free_key"):
            free_key = operation.expect.free_key
            free_key.key = self._complete_key(free_key.index_name, free_key.key)
        return operation

    def _find_class_name(self, cluster: int) -> str:
        owner = self._schema.owners.get(cluster)
        return "" if owner is None else owner.name

    def _complete_body(self, body: bytes, class_name: str, *, is_new: bool) -> bytes:
        # A record without a class may be a blob. Each embedded document has the key `@type`.
        if not class_name or not (self._schema.is_completed(class_name) or b'"@type"' in body):
            return body
        try:
            fields = decode_document(body, where="the write")
        except InvalidDocument:
            # The node reports an invalid body, together with its place in the write.
            return body
        self._meter.computed_bytes = 0
        document = self._links.compute_with_links(lambda: self._complete_document(fields, is_new=is_new))
        return encode_document(document)

    def _complete_document(self, fields: Document, *, is_new: bool) -> Document:
        values = {name: self._complete_field(fields, name, is_new=is_new) for name in fields}
        if not is_new:
            return Document(values)
        with self._converter.build_document(fields.class_name) as document:
            document.update(values)
        return document

    def _complete_field(self, fields: Document, name: str, *, is_new: bool) -> Any:
        value = fields[name]
        declared = self._schema.find_property(fields.class_name or "", name)
        if declared is not None and "DATE" in (declared.type.upper(), declared.linked_type.upper()):
            # An imported DATE can have a time of day. Writing its record back must not move it to another day.
            needs_conversion = is_new or not isinstance(value, datetime | Instant)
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
