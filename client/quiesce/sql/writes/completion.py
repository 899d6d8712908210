"""Completes Python's record operations as SQL would: it converts values to their property's type, and adds defaults.

The client does this rather than the nodes, because a default such as `uuid()` is an SQL expression, and because
replicas must not depend on a time zone database.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from quiesce.errors import InvalidDocument, QuiesceError, StatementNotSupported, UnfitValue
from quiesce.records import RID, Document, RawRecord, RecordKind
from quiesce.records.dates import list_midnights
from quiesce.records.editing import BodyEditor, BodyTemplate, is_same_field
from quiesce.records.schema import Schema
from quiesce.records.screening import BodyPlan, IncompleteOperations
from quiesce.sql.expressions.conversion import is_collection, to_hashable
from quiesce.sql.expressions.evaluation import EvaluationContext
from quiesce.sql.expressions.link_cache import LinkCache, find_no_records
from quiesce.sql.rows import SizeMeter
from quiesce.sql.writes.properties import PropertyConverter, build_default_error, has_constant_default
from quiesce.text import DAY_MS
from quiesce.v1.records_pb2 import Operation, Update

_INTEGER = re.compile(rb"-?[0-9]{1,19}")
_decode_key = msgspec.json.Decoder(list[msgspec.Raw]).decode


def _is_container(_type_name: str, value: Any) -> bool:
    """Return whether a value is left for the node to refuse. SQL would unwrap it like the result of a subquery."""
    return isinstance(value, dict) or is_collection(value)


class _WaitingUpdate(NamedTuple):
    """An update that needs the stored record to convert some of its values."""

    rid: RID
    # A document with only the record's class, in which the converter looks up the properties.
    owner: Document
    editor: BodyEditor
    # The values that a conversion would change or refuse.
    unconverted: dict[str, Any]


class WriteCompletion:
    """The completion of one write, whose operations share one value of `sysdate()`.

    An update also writes back the values that the caller has not touched, and these may not have their property's type,
    for example after that type has changed. They must stay as they are. So if a conversion would change a value or its
    type, the caller must provide the stored record: `finish` takes the records in `needed_rids`.

    Raises:
        UnfitValue: a value cannot be converted to the type of its property.
        StatementNotSupported: a default that is needed cannot be computed.
    """

    def __init__(self, schema: Schema, operations: Sequence[Operation], incomplete: IncompleteOperations) -> None:
        self._schema = schema
        meter = SizeMeter()
        self._context = EvaluationContext(LinkCache(find_no_records, meter), meter, schema)
        self._converter = PropertyConverter(self._context, _is_container)
        self._operations = list(operations)
        self._waiting_updates: dict[int, _WaitingUpdate] = {}

        def complete_all() -> None:
            for position, plan in incomplete.items():
                meter.computed_bytes = 0
                self._complete_operation(position, operations[position], plan)

        self._run(complete_all)
        self.needed_rids = sorted({waiting.rid for waiting in self._waiting_updates.values()})

    def finish(self, stored_records: Iterable[RawRecord]) -> list[Operation]:
        """Return the completed operations. Records that do not exist may be left out of `stored_records`."""
        stored_documents: dict[RID, Document] = {}
        for record in stored_records:
            with suppress(InvalidDocument):
                if record.kind is RecordKind.DOCUMENT:
                    stored_documents[record.rid] = record.document()

        def finish_updates() -> None:
            for position, (rid, owner, editor, unconverted) in self._waiting_updates.items():
                self._context.meter.computed_bytes = 0
                stored = stored_documents.get(rid, Document())
                converted = {
                    name: self._convert_changes(owner, name, value, stored.get(name))
                    for name, value in unconverted.items()
                    if not is_same_field(value, stored.get(name))
                }
                self._operations[position].update.body = editor.encode_with(converted)

        if self._waiting_updates:
            self._run(finish_updates)
        return self._operations

    def _run(self, step: Callable[[], None]) -> None:
        """Run a step, which is repeated if a default follows a link."""
        try:
            self._context.links.compute_with_links(step)
        except RecursionError:
            raise InvalidDocument(where="the write", detail="it is nested too deeply") from None

    def _complete_operation(self, position: int, original: Operation, plan: BodyPlan | None) -> None:
        # The caller may send its operations again, so they must not be modified.
        operation = self._operations[position] = Operation()
        operation.CopyFrom(original)
        if operation.HasField("create"):
            create = operation.create
            if plan is not None:
                body = create.body
                create.body = plan.template.fill(body) if plan.template else self._complete_body(body, plan)
            if self._schema.time_zone_name == "UTC":
                return
            if create.HasField("out_key"):
                create.out_key.key = self._complete_key(create.out_key.index_name, create.out_key.key)
            if create.HasField("in_key"):
                create.in_key.key = self._complete_key(create.in_key.index_name, create.in_key.key)
        elif plan is not None:
            self._complete_update(position, operation.update, plan)
        else:
            free_key = operation.expect.free_key
            free_key.key = self._complete_key(free_key.index_name, free_key.key)

    def _complete_body(self, body: bytes, plan: BodyPlan) -> bytes:
        editor = BodyEditor(body)
        owner = Document({"@class": plan.class_name})
        values = {name: self._converter.convert_field(owner, name, editor.decode_field(name)) for name in plan.names}
        for declared in plan.defaults:
            try:
                values[declared.name] = self._converter.compute_default(declared)
            except QuiesceError as error:
                raise build_default_error(plan.class_name, declared, error) from None
        completed = editor.encode_with(values, plan.first_names)
        if plan.keeps_texts and all(map(has_constant_default, plan.defaults)):
            # Similar bodies can repeat this edit.
            plan.template = BodyTemplate(completed, editor.fields)
        return completed

    def _complete_update(self, position: int, update: Update, plan: BodyPlan) -> None:
        # An update without a version overwrites whatever is stored. Adding type codes to it is not worth a read.
        only_adds_codes = plan.keeps_texts and not update.HasField("expected_version")
        if only_adds_codes:
            update.body = plan.template.fill(update.body) if plan.template else self._complete_body(update.body, plan)
            return
        editor = BodyEditor(update.body)
        owner = Document({"@class": plan.class_name})
        unconverted = {}
        for name in plan.names:
            value = editor.decode_field(name)
            with suppress(UnfitValue, StatementNotSupported):
                if is_same_field(self._converter.convert_field(owner, name, value), value):
                    continue
            unconverted[name] = value
        if unconverted:
            rid = RID(update.cluster, update.position)
            self._waiting_updates[position] = _WaitingUpdate(rid, owner, editor, unconverted)

    def _convert_changes(self, owner: Document, name: str, value: Any, stored_value: Any) -> Any:
        """Convert the new value of a field, except for the parts that its stored value already has."""
        with suppress(UnfitValue, StatementNotSupported):
            if self._is_same_value(converted := self._converter.convert_field(owner, name, value), value):
                return converted
        if self._is_same_value(value, stored_value):
            return stored_value
        stored_scalars: set[tuple[str, Any]] = set()

        def note_scalar(type_name: str, scalar: Any) -> bool:
            stored_scalars.add((type_name, to_hashable(scalar)))
            return True

        def is_stored_scalar(type_name: str, scalar: Any) -> bool:
            return (type_name, to_hashable(scalar)) in stored_scalars or _is_container(type_name, scalar)

        with suppress(UnfitValue, StatementNotSupported):
            PropertyConverter(self._context, note_scalar).convert_field(owner, name, stored_value)
        return PropertyConverter(self._context, is_stored_scalar).convert_field(owner, name, value)

    def _is_same_value(self, left: Any, right: Any) -> bool:
        zone = self._schema.time_zone
        return bool(to_hashable(left, zone) == to_hashable(right, zone))

    def _complete_key(self, index_name: str, key: bytes) -> bytes:
        """Move each `date` in a key to midnight in the database's zone. The node reports an invalid key."""
        index = self._schema.indexes.get(index_name)
        if index is None:
            return key
        try:
            texts = list(map(bytes, _decode_key(key)))
        except msgspec.MsgspecError:
            return key
        for position, (field, text) in enumerate(zip(index.fields, texts, strict=False)):
            is_declared = self._schema.find_property(index.class_name, field.name) is not None
            if field.key_type == "DATE" and is_declared and _INTEGER.fullmatch(text):
                day, time_of_day_ms = divmod(int(text), DAY_MS)
                if not time_of_day_ms and (midnights := list_midnights(self._schema.time_zone, day)):
                    texts[position] = b"%d" % midnights[-1]
        return b"[%b]" % b",".join(texts)
