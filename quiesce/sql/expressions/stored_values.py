"""Reads the values of a record as its properties declare them.

The nodes check only the JSON of a value, and an index has only that JSON. So another client can store a link in a
STRING property, or a number in a list of texts. Read by its own type, such a value would compare differently than its
key. An index would then change the rows of a query.
"""

from __future__ import annotations

import math
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from typing import Any, NamedTuple

import msgspec

from quiesce.indexing import KeyField, decode_key, encode_value
from quiesce.records import Byte, EmbeddedSet, Float, Instant, Long, RawRecord, RecordKind, Short
from quiesce.records.schema import Schema
from quiesce.sql.expressions.conversion import (
    INTEGER_TYPES,
    NUMBER_TYPES,
    TIME_TYPES,
    ValueType,
    convert,
    is_collection,
)
from quiesce.sql.rows import RecordRow

_INTEGER_CLASSES = frozenset((type(None), Byte, Short, int, Long))
# By the declared type: the classes whose values compare as their keys do. Links and booleans always do.
_FITTING_CLASSES: dict[str, frozenset[type]] = {
    **dict.fromkeys(NUMBER_TYPES, _INTEGER_CLASSES | {Float, float, Decimal}),
    **dict.fromkeys(INTEGER_TYPES, _INTEGER_CLASSES),
    **dict.fromkeys(TIME_TYPES, _INTEGER_CLASSES | {date, datetime, Instant}),
    ValueType.STRING: frozenset((type(None), str)),
}
_decode_exact_json = msgspec.json.Decoder(float_hook=Decimal).decode


class _CheckedProperty(NamedTuple):
    name: str
    # Its type, or that of its items.
    type_name: str
    has_items: bool
    # A value of one of these classes needs no further check.
    plain_classes: frozenset[type]


class RowDecoder:
    """Decodes the records of one database for a statement."""

    def __init__(self, schema: Schema) -> None:
        self._schema = schema
        self._properties_by_cluster: dict[int, list[_CheckedProperty]] = {}

    def decode_row(self, record: RawRecord) -> RecordRow:
        """Return the row of a record. Raises InvalidDocument if its body is damaged."""
        row = RecordRow.from_record(record, self._schema.time_zone)
        if row.kind is not RecordKind.DOCUMENT:
            return row
        document, json_fields = row.document, None
        for name, type_name, has_items, plain_classes in self._list_properties(record.rid.cluster):
            value = document.get(name)
            if type(value) in plain_classes or (has_items and not is_collection(value)):
                continue
            if _fit_type(value if has_items else (value,), type_name):
                continue
            # If a value or one of its items is no key, no index has the field. So it stays as it is.
            with suppress(ValueError, ArithmeticError):
                json_fields = json_fields or _decode_exact_json(record.body)
                if has_items:
                    items = [self._convert_key(item, type_name) for item in json_fields[name]]
                    document[name] = set(items) if isinstance(value, set | EmbeddedSet) else items
                else:
                    document[name] = self._convert_key(json_fields[name], type_name)
        return row

    def _list_properties(self, cluster_id: int) -> list[_CheckedProperty]:
        if cluster_id not in self._properties_by_cluster:
            owner = self._schema.owners.get(cluster_id)
            properties = self._properties_by_cluster[cluster_id] = []
            for declared in self._schema.get_properties(owner.name).values() if owner else ():
                has_items = declared.type.upper() in ("EMBEDDEDLIST", "EMBEDDEDSET")
                if (type_name := (declared.linked_type if has_items else declared.type).upper()) in _FITTING_CLASSES:
                    plain_classes = frozenset[type]() if has_items else _FITTING_CLASSES[type_name] - {Float}
                    properties.append(_CheckedProperty(declared.name, type_name, has_items, plain_classes))
        return self._properties_by_cluster[cluster_id]

    def _convert_key(self, json_value: Any, type_name: str) -> Any:
        """Return the value that an index has for some JSON. Raises ValueError if an index refuses it."""
        key_field = KeyField(type_name)
        (value,), _ = decode_key([key_field], encode_value(key_field, json_value))
        if type_name == "FLOAT" and value is not None and not math.isfinite(value):
            return Float(value)
        # A DATE keeps its time of day, and a FLOAT may be too large for its type.
        target = {"DATE": "DATETIME", "FLOAT": "DOUBLE"}.get(type_name, type_name)
        return convert(value, ValueType(target), self._schema.time_zone)


def _fit_type(values: Any, type_name: str) -> bool:
    fitting_classes = _FITTING_CLASSES[type_name]
    for value in values:
        # A number that is too large for a FLOAT is decoded as infinity, but its key is finite.
        if type(value) not in fitting_classes or (type(value) is Float and math.isinf(value)):
            return False
    return True
