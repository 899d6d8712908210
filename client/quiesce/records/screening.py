"""Finds the operations that `quiesce.sql.writes.completion` must complete, at a fraction of the cost of decoding them.

Most records already have the types of their properties. That depends only on a body's *layout*: its class, its field
names, their JSON types and its type codes. A program writes few layouts, so each one is examined only once.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import msgspec

from quiesce.errors import InvalidDocument
from quiesce.records.decoding import decode_document
from quiesce.records.schema import Schema
from quiesce.records.types import RID, Byte, Document, Float, LinkBag, LinkList, LinkMap, LinkSet, Long, Short
from quiesce.v1.databases_pb2 import PropertyDefinition
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT, Operation

if TYPE_CHECKING:
    from quiesce.records.editing import BodyTemplate

# For each type of property, the class of the values that are stored without conversion.
_STORED_CLASSES: dict[str, type] = {
    "BOOLEAN": bool, "BYTE": Byte, "SHORT": Short, "INTEGER": int, "LONG": Long, "FLOAT": Float, "DOUBLE": float,
    "DECIMAL": Decimal, "STRING": str, "DATE": date, "DATETIME": datetime, "BINARY": bytes, "LINK": RID,
    "LINKLIST": LinkList, "LINKSET": LinkSet, "LINKBAG": LinkBag, "LINKMAP": LinkMap,
    "EMBEDDED": Document, "EMBEDDEDLIST": list, "EMBEDDEDSET": set, "EMBEDDEDMAP": dict,
}  # fmt: skip
# Every integer fits these types, and has the same JSON in them.
_WIDE_NUMBER_TYPES = ("LONG", "DECIMAL")
_MAX_LAYOUTS = 256
_MAX_LAYOUT_CHARACTERS = 10_000
_decode_json_object = msgspec.json.Decoder(dict[str, Any]).decode


@dataclass(slots=True)
class BodyPlan:
    """What completing the bodies of one layout involves."""

    class_name: str
    # The fields whose values may need to be converted.
    names: Sequence[str]
    # The properties whose default is needed.
    defaults: Sequence[PropertyDefinition]
    # As in SQL, a new record starts with its class and the properties that have a default.
    first_names: Sequence[str]
    # Whether the conversions change only type codes, whatever the values are.
    keeps_texts: bool
    # Set by the completion of the first body, if all others can repeat its edit.
    template: BodyTemplate | None = None


# The plans by the position of their operation. None if only the index keys of an operation may change.
type IncompleteOperations = dict[int, BodyPlan | None]


class OperationScreen:
    """Screens operations against one version of a schema."""

    def __init__(self, schema: Schema) -> None:
        self._schema = schema
        self._is_utc = schema.time_zone_name == "UTC"
        self._plans_by_layout: dict[tuple[Any, ...], BodyPlan | None] = {}

    def find_incomplete(self, operations: Sequence[Operation]) -> IncompleteOperations:
        """Return the operations that completion may change. Invalid bodies are left for the node to report."""
        incomplete: IncompleteOperations = {}
        for position, operation in enumerate(operations):
            plan = None
            has_local_key = False
            kind = operation.WhichOneof("operation")
            if kind == "create":
                create = operation.create
                if create.kind == RECORD_KIND_DOCUMENT:
                    plan = self._screen_body(create.body, is_new=True)
                has_local_key = not self._is_utc and (create.HasField("out_key") or create.HasField("in_key"))
            # A record without a class may be a blob.
            elif kind == "update" and operation.update.cluster in self._schema.owners:
                plan = self._screen_body(operation.update.body, is_new=False)
            elif kind == "expect":
                has_local_key = not self._is_utc and operation.expect.HasField("free_key")
            if plan is not None or has_local_key:
                incomplete[position] = plan
        return incomplete

    def _screen_body(self, body: bytes, *, is_new: bool) -> BodyPlan | None:
        try:
            values = _decode_json_object(body)
            annotations = (values.get("@class"), values.get("@fieldTypes"), body.find(b'"@type"') >= 0)
            layout = (is_new, annotations, *values, *map(type, values.values()))
            return self._plans_by_layout[layout]
        except KeyError:
            plan = self._examine_body(body, is_new=is_new)
        except msgspec.MsgspecError, ValueError, TypeError, RecursionError:
            # Only a DECIMAL that is too large for a float makes a valid body fail here.
            return self._examine_body(body, is_new=is_new)
        if len(str(layout)) <= _MAX_LAYOUT_CHARACTERS:
            if len(self._plans_by_layout) >= _MAX_LAYOUTS:
                self._plans_by_layout.clear()
            self._plans_by_layout[layout] = plan
        return plan

    def _examine_body(self, body: bytes, *, is_new: bool) -> BodyPlan | None:
        """Return the plan for a body, or None if it is complete."""
        try:
            document = decode_document(body)
        except InvalidDocument:
            return None
        class_name = document.class_name or ""
        properties = self._schema.get_properties(class_name)
        # An embedded document has the properties of its own class, and can be inside any collection.
        has_documents = b'"@type"' in body
        names = [
            name
            for name, value in document.items()
            if (has_documents and isinstance(value, dict | list))
            or (name in properties and value is not None and not self._is_stored_form(value, properties[name]))
        ]
        with_default = [name for name, declared in properties.items() if is_new and declared.HasField("default_value")]
        defaults = [properties[name] for name in with_default if name not in document]
        first_names = ("@class", *with_default) if with_default else ()
        keeps_texts = all(
            type(document[name]) in (Byte, Short, int, Long) and properties[name].type.upper() in _WIDE_NUMBER_TYPES
            for name in names
        )
        return BodyPlan(class_name, names, defaults, first_names, keeps_texts) if names or defaults else None

    def _is_stored_form(self, value: Any, declared: PropertyDefinition) -> bool:
        type_name = declared.type.upper()
        if type_name.startswith("EMBEDDED") and (declared.linked_type or declared.linked_class):
            # The layout does not show the types of the items.
            return False
        if type_name == "DATE" and not self._is_utc:
            return False
        return type(value) is _STORED_CLASSES.get(type_name, type(value))
