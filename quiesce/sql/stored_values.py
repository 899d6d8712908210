"""Reads the values of a record as its properties declare them.

The nodes check only the JSON of a value, and an index has only that JSON. So another client can store a link in a
STRING property, or a number in a list of texts. Read by its own type, such a value would compare differently than its
key. See docs/decisions/0148-an-index-only-narrows-a-scan.md.
"""

from __future__ import annotations

import math
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from typing import Any

import msgspec

from quiesce.indexing import KeyField, decode_key, encode_value
from quiesce.records import Byte, Float, Instant, Long, Record, RecordKind, Short
from quiesce.sql.catalog import Catalog
from quiesce.sql.conversion import INTEGER_TYPES, NUMBER_TYPES, TIME_TYPES, ValueType, convert, is_collection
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


class RowDecoder:
    """Decodes the records of one database for a statement."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        # By record cluster: the name of each property, its type or that of its items, and whether it has items.
        self._properties: dict[int, list[tuple[str, str, bool]]] = {}

    def decode_row(self, record: Record) -> RecordRow:
        """Return the row of a record. Raises InvalidDocument if its body is damaged."""
        row = RecordRow.from_record(record, self._catalog.time_zone)
        document = row.document
        for name, type_name, has_items in self._list_properties(record) if row.kind is RecordKind.DOCUMENT else ():
            value = document.get(name)
            if not has_items:
                if not _fits_type(value, type_name):
                    document[name] = self._read_as_key(_decode_exact_json(record.body).get(name), type_name, value)
            elif is_collection(value) and not all(_fits_type(item, type_name) for item in value):
                # One item that is no key rules out an index, so the collection then stays as it is.
                with suppress(ValueError):
                    items = [self._convert_key(item, type_name) for item in _decode_exact_json(record.body)[name]]
                    document[name] = set(items) if isinstance(value, set) else items
        return row

    def _list_properties(self, record: Record) -> list[tuple[str, str, bool]]:
        cluster_id = record.rid.cluster
        if cluster_id not in self._properties:
            owner = self._catalog.cluster_owners.get(cluster_id)
            properties = self._properties[cluster_id] = []
            for declared in self._catalog.list_properties(owner.name) if owner else ():
                has_items = declared.type.upper() in ("EMBEDDEDLIST", "EMBEDDEDSET")
                if (type_name := (declared.linked_type if has_items else declared.type).upper()) in _FITTING_CLASSES:
                    properties.append((declared.name, type_name, has_items))
        return self._properties[cluster_id]

    def _read_as_key(self, json_value: Any, type_name: str, default: Any) -> Any:
        try:
            return self._convert_key(json_value, type_name)
        except ValueError:
            return default

    def _convert_key(self, json_value: Any, type_name: str) -> Any:
        """Return the value that an index has for some JSON. Raises ValueError if an index refuses it."""
        key_field = KeyField(type_name)
        (value,), _ = decode_key([key_field], encode_value(key_field, json_value))
        if type_name == "FLOAT" and value is not None and not math.isfinite(value):
            return Float(value)
        # A DATE keeps its time of day, and a FLOAT may be too large for its type.
        target = {"DATE": "DATETIME", "FLOAT": "DOUBLE"}.get(type_name, type_name)
        return convert(value, ValueType(target), self._catalog.time_zone)


def _fits_type(value: Any, type_name: str) -> bool:
    # A number that is too large for a FLOAT is decoded as infinity, but its key is finite.
    return type(value) in _FITTING_CLASSES[type_name] and not (type(value) is Float and math.isinf(value))
