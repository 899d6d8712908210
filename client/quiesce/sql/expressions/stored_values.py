"""Decodes stored records into rows, lazily if possible, and coerces their values to the declared property types.

Nodes validate and index only the JSON form of a value. Another client can therefore store a link in a STRING
property, or a number in a list of strings. If such a value kept its stored type, it would compare differently from
its index key, and a query would return different rows depending on whether it used the index.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any, NamedTuple

import msgspec

from quiesce.indexing import KeyField, decode_key, encode_value
from quiesce.records import RID, Byte, Document, EmbeddedSet, Float, Instant, Long, RawRecord, RecordKind, Short
from quiesce.records.dates import LocalMidnight, replace_midnights
from quiesce.records.decoding import (
    MAX_FIELD_TYPES_BYTES,
    RESERVED_KEYS,
    choose_field_decoder,
    split_document,
    stream_field_links,
)
from quiesce.records.schema import Schema
from quiesce.sql.database_access import ScannedRecord
from quiesce.sql.expressions.conversion import (
    INTEGER_TYPES,
    NUMBER_TYPES,
    TIME_TYPES,
    ValueType,
    convert,
    is_collection,
)
from quiesce.sql.rows import RecordRow
from quiesce.sql.times import localize_times

_INTEGER_CLASSES = frozenset((type(None), Byte, Short, int, Long))
# For each declared type, the classes whose values compare like their index keys. Links and booleans always do.
_FITTING_CLASSES: dict[str, frozenset[type]] = {
    **dict.fromkeys(NUMBER_TYPES, _INTEGER_CLASSES | {Float, float, Decimal}),
    **dict.fromkeys(INTEGER_TYPES, _INTEGER_CLASSES),
    **dict.fromkeys(TIME_TYPES, _INTEGER_CLASSES | {date, datetime, LocalMidnight, Instant}),
    ValueType.STRING: frozenset((type(None), str)),
}
_decode_exact_json = msgspec.json.Decoder(float_hook=Decimal).decode
# Errors that a damaged body may raise. Callers fall back to decoding the whole record, which reports the damage.
DECODING_ERRORS = (msgspec.DecodeError, ValueError, ArithmeticError, RecursionError)
_SPECIAL_NAMES = RESERVED_KEYS | {"@class", "@this"}
# Precomputed, because calling an enum or accessing its members is too slow for a per-record loop.
_KINDS = {int(kind): kind for kind in RecordKind}
_DOCUMENT = RecordKind.DOCUMENT


class _CheckedProperty(NamedTuple):
    """A property whose stored values may need to be coerced to the declared type."""

    # The property's type, or its item type if it is a collection (`has_items`).
    type_name: str
    has_items: bool
    # A value of one of these classes needs no further check.
    plain_classes: frozenset[type]

    def needs_conversion(self, value: Any) -> bool:
        if self.has_items and not is_collection(value):
            return False
        return not _all_match_type(value if self.has_items else (value,), self.type_name)


class RowDecoder:
    """Decodes the records of one database, for one version of its schema. `keeps_bodies` sets `RecordRow.body`."""

    def __init__(self, schema: Schema, *, keeps_bodies: bool = False) -> None:
        self._schema = schema
        self._keeps_bodies = keeps_bodies
        self._properties_by_cluster: dict[int, dict[str, _CheckedProperty]] = {}

    def decode_row(self, record: ScannedRecord) -> RecordRow:
        """Decode a whole record, and coerce any field that conflicts with its declared property type.

        Raises:
            InvalidDocument: the record body is damaged.
        """
        record = record if type(record) is RawRecord else RawRecord.from_proto(record)
        row = RecordRow.from_record(record, self._schema.time_zone, self._schema)
        if row.kind is not _DOCUMENT:
            return row
        if self._keeps_bodies:
            row.body = record.body
        document = row.document
        json_fields = None
        for name, declared in self._get_properties(record.rid.cluster).items():
            value = document.get(name)
            if type(value) in declared.plain_classes or not declared.needs_conversion(value):
                continue
            # A value that is not a valid index key cannot be in any index, so it is left unchanged.
            with suppress(ValueError, ArithmeticError):
                json_fields = json_fields or _decode_exact_json(record.body)
                if declared.has_items:
                    items = [self._convert_key(item, declared.type_name) for item in json_fields[name]]
                    document[name] = set(items) if isinstance(value, set | EmbeddedSet) else items
                else:
                    document[name] = self._convert_key(json_fields[name], declared.type_name)
        return row

    def build_lazy_row(self, record: ScannedRecord) -> RecordRow:
        """Return a row that decodes each field on first use."""
        return _LazyRow(record, self)

    def compile_field(self, cluster_id: int, field_types: bytes, name: str) -> Callable[[bytes], Any]:
        """Return a function that decodes the JSON of one field as `decode_row` would.

        The function raises one of DECODING_ERRORS if the caller must decode the whole record instead.
        """
        decode = choose_field_decoder(field_types, name)
        declared = self._get_properties(cluster_id).get(name)
        zone = self._schema.time_zone
        if declared is None and zone is UTC:
            return decode
        owner = self._schema.owners.get(cluster_id)
        definition = self._schema.find_property(owner.name, name) if owner else None

        def decode_and_check(text: bytes) -> Any:
            value = decode(text)
            if declared is not None and type(value) not in declared.plain_classes and declared.needs_conversion(value):
                raise ValueError(f"field `{name}` does not match its property type")
            if zone is UTC:
                return value
            return replace_midnights(localize_times(value, zone), definition, self._schema, LocalMidnight.from_date)

        return decode_and_check

    def may_convert(self, cluster_id: int, name: str) -> bool:
        """Return whether a field's stored value may need to be coerced to its property type."""
        return name in self._get_properties(cluster_id)

    def _get_properties(self, cluster_id: int) -> dict[str, _CheckedProperty]:
        if cluster_id not in self._properties_by_cluster:
            owner = self._schema.owners.get(cluster_id)
            properties = {}
            for declared in self._schema.get_properties(owner.name).values() if owner else ():
                has_items = declared.type.upper() in ("EMBEDDEDLIST", "EMBEDDEDSET")
                type_name = (declared.linked_type if has_items else declared.type).upper()
                if type_name in _FITTING_CLASSES:
                    plain_classes = frozenset[type]() if has_items else _FITTING_CLASSES[type_name] - {Float}
                    properties[declared.name] = _CheckedProperty(type_name, has_items, plain_classes)
            # Store only the complete result, because threads share the decoder of a PlanCache.
            self._properties_by_cluster[cluster_id] = properties
        return self._properties_by_cluster[cluster_id]

    def _convert_key(self, json_value: Any, type_name: str) -> Any:
        """Return a JSON value as an index would store it. Raises ValueError if it is not a valid index key."""
        key_field = KeyField(type_name)
        (value,), _ = decode_key([key_field], encode_value(key_field, json_value))
        if type_name == "FLOAT" and value is not None and not math.isfinite(value):
            return Float(value)
        # A DATE keeps its time of day, and a FLOAT may be too large for its type.
        target = {"DATE": "DATETIME", "FLOAT": "DOUBLE"}.get(type_name, type_name)
        return convert(value, ValueType(target), self._schema.time_zone)


class _LazyRow(RecordRow):
    """A stored record that decodes each field on first use. It is read-only, and never escapes from its query.

    In any unusual case it falls back to `RowDecoder.decode_row`, so the decoding rules are defined only there.
    """

    __slots__ = ("_body", "_cluster", "_decoded", "_decoder", "_field_types", "_position", "_rid", "_texts", "_values")

    def __init__(self, record: ScannedRecord, decoder: RowDecoder) -> None:
        # Copy the fields, because a reference to the message would keep the node's whole response in memory.
        self._cluster = record.cluster
        self._position = record.position
        self._rid = record.rid if type(record) is RawRecord else None
        self._body = record.body
        self.version = record.version
        self.kind = _KINDS[record.kind]
        self.size = len(self._body)
        self.variables = None
        self.schema = None
        self.body = None
        self._decoder = decoder
        self._decoded: RecordRow | None = None
        self._field_types = b""
        # The raw JSON of each field. None until a field is used; empty if the whole record must be decoded instead.
        self._texts: dict[str, msgspec.Raw] | None = None
        self._values: dict[str, Any] = {}

    @property
    def rid(self) -> RID:  # type: ignore[override]
        """The id of the record."""
        if self._rid is None:
            self._rid = RID(self._cluster, self._position)
        return self._rid

    @property
    def document(self) -> Document:  # type: ignore[override]
        """All fields."""
        return self.decode().document

    @property
    def class_name(self) -> str | None:
        """The record's class."""
        name: str | None = self.get("@class")
        return name

    def decode(self) -> RecordRow:
        """Return the fully decoded row. Raises InvalidDocument if the body is damaged."""
        if self._decoded is None:
            self._decoded = self._decoder.decode_row(RawRecord(self.rid, self.version, self.kind, self._body))
            # Memory limits count a record once, so the row must not keep both forms.
            self._body = b""
            self._texts = {}
            self._values = {}
        if self.variables is None and self.size == self._decoded.size:
            return self._decoded
        return replace(self._decoded, size=self.size, variables=self.variables)

    def get(self, name: str, default: Any = None) -> Any:
        """Return a field or an attribute."""
        if self._decoded is not None:
            return self._decoded.get(name, default)
        if name in self._values:
            return self._values[name]
        texts = self._texts or self._split_body()
        if not texts or name in _SPECIAL_NAMES or "=" in name:
            return self._get_special_field(name, default)
        if name not in texts:
            return default
        try:
            value = self._decoder.compile_field(self._cluster, self._field_types, name)(bytes(texts[name]))
        except DECODING_ERRORS:
            return super().get(name, default)
        self._values[name] = value
        return value

    def _get_special_field(self, name: str, default: Any) -> Any:
        if name == "@class":
            text = bytes(self._split_body().get(name, b""))
            if text.startswith(b'"'):
                self._values[name] = msgspec.json.decode(text)
                return self._values[name]
        return super().get(name, default)

    def __copy__(self) -> _LazyRow:
        # The default implementation would read `document`, which decodes the whole record.
        row = object.__new__(_LazyRow)
        for name in (*_LazyRow.__slots__, "version", "kind", "size", "variables", "body"):
            setattr(row, name, getattr(self, name))
        return row

    def __contains__(self, name: object) -> bool:
        texts = self._split_body()
        return name in texts if texts and name not in _SPECIAL_NAMES else super().__contains__(name)

    def __iter__(self) -> Iterator[str]:
        return (name for name in self._split_body() or self.document if name not in RESERVED_KEYS and name != "@class")

    def stream_links(self, name: str) -> Iterator[RID] | None:
        """Iterate lazily over a list of links. Return None if the field must be read with `get` instead."""
        text = self._split_body().get(name)
        if text is None or name in _SPECIAL_NAMES or "=" in name or self._decoder.may_convert(self._cluster, name):
            return None
        return stream_field_links(self._field_types, name, bytes(text))

    def _split_body(self) -> dict[str, msgspec.Raw]:
        if self._texts is None:
            try:
                self._texts = split_document(self._body) if self.kind is _DOCUMENT else {}
            except DECODING_ERRORS:
                self._texts = {}
            if "@fieldTypes" in self._texts:
                self._field_types = bytes(self._texts["@fieldTypes"])
                if len(self._field_types) > MAX_FIELD_TYPES_BYTES:
                    self._texts = {}
        return self._texts


def _all_match_type(values: Any, type_name: str) -> bool:
    fitting_classes = _FITTING_CLASSES[type_name]
    for value in values:
        # A number that is too large for a FLOAT is decoded as infinity, but its key is finite.
        if type(value) not in fitting_classes or (type(value) is Float and math.isinf(value)):
            return False
    return True
