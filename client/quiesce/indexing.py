"""The entries of a record in an index, and their keys: bytes that sort like the values.

The nodes use it to maintain indexes. The import uses it to find duplicate keys before it writes anything. All functions
are pure. docs/formats/index-key.md describes the format.

Each encoded field has a fixed length or a terminator. So fields can follow each other, and no key is the prefix of
another key of the same index. The record id at the end of a non-unique entry does not change the order.
"""

from __future__ import annotations

import base64
import itertools
import json
import math
import re
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from decimal import Decimal, InvalidOperation
from typing import Any, NamedTuple

from msgspec import UNSET

from quiesce import reasons
from quiesce.errors import InvalidDocument
from quiesce.records.types import MAX_CLUSTER_ID, MAX_POSITION
from quiesce.unicode import fold_case, format_short_repr, to_ascii_digits, to_lower_case, to_upper_case
from quiesce.v1.databases_pb2 import IndexDefinition, IndexField, PropertyDefinition


@dataclass(frozen=True, slots=True)
class IndexPlan:
    """An index that is kept up to date, prepared for computing entries."""

    id: int
    name: str
    # The first bytes of its keys: database id and index id.
    prefix: bytes
    # At most one record for each key. The value of an entry is the record id.
    unique: bool
    # DICTIONARY index: a later record replaces the entry of an earlier one, and is not refused.
    replaces_duplicates: bool
    names: tuple[str, ...]
    fields: tuple[KeyField, ...]
    by: tuple[int, ...]
    skips_null: tuple[bool, ...]
    # It is being built, so each removed entry needs a tombstone.
    is_building: bool
    # Encodes the key from the value. Set only if the index has one field and indexes it by value.
    encode_single: Callable[[Any], bytes] | None = field(default=None, compare=False)

    @property
    def list_fields(self) -> int:
        """The number of fields that have a key for each item of a list or map."""
        return sum(mode > IndexField.BY_VALUE for mode in self.by)

    def format_entry_key(self, entry: bytes) -> str:
        """Return the key of an entry as readable text."""
        return format_key(self.fields, entry[len(self.prefix) :])


def is_updated_by_writes(index: IndexDefinition) -> bool:
    """Return whether writes keep an index up to date: it is in use, or it is being built."""
    return index.maintained or (index.HasField("build") and not index.build.failure)


def check_usable(index: IndexDefinition) -> None:
    """Check that queries can use an index.

    Raises:
        IndexNotBuilt: it is being built, or its build has failed.
        IndexNotMaintained: only its definition is kept.
    """
    if index.build.failure:
        error = reasons.build_error_from_reason(index.build.failure, dict(index.build.fields))
        raise reasons.index_not_built(index=index.name, detail=f"its build has failed. {error}".removesuffix("."))
    if index.HasField("build"):
        raise reasons.index_not_built(index=index.name, detail="it is still being built")
    if not index.maintained:
        raise reasons.index_not_maintained(index=index.name, type=index.type)


def plan_index(database_id: int, index: IndexDefinition) -> IndexPlan:
    """Prepare an index definition for computing entries."""
    replaces_duplicates = to_upper_case(index.type).startswith("DICTIONARY")
    fields = tuple(
        KeyField(index_field.key_type, to_lower_case(index_field.collate) == "ci") for index_field in index.fields
    )
    by_value = len(fields) == 1 and index.fields[0].by <= IndexField.BY_VALUE
    return IndexPlan(
        id=index.id,
        name=index.name,
        prefix=_PREFIX.pack(database_id, index.id),
        unique=replaces_duplicates or to_upper_case(index.type).startswith("UNIQUE"),
        replaces_duplicates=replaces_duplicates,
        names=tuple(index_field.name for index_field in index.fields),
        fields=fields,
        by=tuple(index_field.by for index_field in index.fields),
        skips_null=tuple(index.nulls_ignored or index_field.nulls_ignored for index_field in index.fields),
        is_building=index.HasField("build"),
        encode_single=build_single_field_encoder(fields[0]) if by_value else None,
    )


def build_index_entries(
    index: IndexPlan, values: tuple[Any, ...], index_by_name: Mapping[str, int], rid_bytes: bytes, record_label: str
) -> list[bytes]:
    """Return the keys of a record in an index, without duplicates.

    Args:
        index: the index.
        values: the values of the record's indexed fields.
        index_by_name: the position in `values` by field name.
        rid_bytes: the record id in bytes; it ends the keys of an index that is not unique.
        record_label: the record, as errors name it.

    Raises:
        InvalidDocument: a value does not fit the key type, or the record has too many entries.
    """
    names = index.names
    encode_single = index.encode_single
    suffix = b"" if index.unique else rid_bytes
    try:
        if encode_single is not None:
            value = values[index_by_name[names[0]]]
            if value is UNSET:
                value = None
            if value is None and index.skips_null[0]:
                return []
            return [index.prefix + encode_single(value) + suffix]
        columns = list_key_columns(index, values, index_by_name)
        rows = _combine_columns(columns)
        if len(columns) == 1:
            encoded: Iterator[bytes] = itertools.starmap(build_single_field_encoder(index.fields[0]), rows)
        else:
            encoded = (encode_key(index.fields, row) for row in rows)
        keys = dict.fromkeys(_limit_total_bytes(encoded))
        return [index.prefix + key + suffix for key in keys]
    except InvalidKeyValue as error:
        raise InvalidDocument(where=record_label, detail=f"index `{index.name}`: {error}") from None


NULL = b"\x01"
VALUE = b"\x02"
# Greater than all that can follow a field in an entry: the next field, or a record id.
AFTER_PREFIX = b"\xff"
INTEGERS = {"BYTE": 8, "SHORT": 16, "INTEGER": 32, "LONG": 64, "DATE": 64, "DATETIME": 64}
FLOATS = frozenset(("FLOAT", "DOUBLE"))
# JSON has no numbers for these values; a body contains them as strings.
NOT_FINITE = frozenset(("NaN", "Infinity", "-Infinity"))
KEY_TYPES = frozenset((*INTEGERS, *FLOATS, "BOOLEAN", "DECIMAL", "STRING", "BINARY", "LINK", "ANY"))
_I64 = struct.Struct(">Q")
_F64 = struct.Struct(">d")
_LINK = struct.Struct(">HQ")
_SIGN = 1 << 63
_ALL_BITS = (1 << 64) - 1
_RID = re.compile(r"#([0-9]{1,5}):([0-9]{1,19})")
# Versions of Python differ in the padding that they accept. As in 3.11, any padding may follow a complete group.
_BASE64 = re.compile(r"(?:[A-Za-z0-9+/]{4})*+(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=|(?<=.)=*+)?")
# Longer keys would slow down every comparison. OrientDB has about the same limit.
MAX_KEY_BYTES = 16_384
_MAX_EXPONENT = 1 << 40
_DIGIT_CHARACTERS = bytes.maketrans(bytes(range(10)), b"0123456789")
_COMPLEMENTS = bytes(reversed(range(256)))
# The sign and the exponent of a positive 64-bit integer, by its number of digits.
_POSITIVE_HEADERS = tuple(b"\x02" + _I64.pack(digit_count + _SIGN) for digit_count in range(len(str(_SIGN)) + 1))
# The type tag of a number in a key of type ANY.
_UNTYPED_NUMBER = b"\x20"
_TERMINATOR = b"\x00\x00"
# A string of this many characters is always within the limit, whatever its characters are.
_SHORT_STRING_CHARACTERS = MAX_KEY_BYTES // 4 - 4


class InvalidKeyValue(ValueError):
    """A value does not fit its key type; the message says why."""


@dataclass(frozen=True, slots=True)
class KeyField:
    """How one field of an index is encoded: OrientDB's name of the key type, and whether case is ignored."""

    key_type: str
    case_insensitive: bool = False


class KeyInterval(NamedTuple):
    """The keys from `begin` up to, but not including, `end`."""

    begin: bytes
    end: bytes


def encode_key(fields: Sequence[KeyField], values: Sequence[Any]) -> bytes:
    """Return the key of the given values, one for each field. Values are as in JSON, with decimals as Decimal.

    Raises:
        InvalidKeyValue: a value does not fit its field's type, or the key is longer than 16 KiB.
    """
    key = b"".join([encode_value(field, value) for field, value in zip(fields, values, strict=True)])
    if len(key) > MAX_KEY_BYTES:
        raise InvalidKeyValue(f"a key of {len(key)} bytes is over the limit of {MAX_KEY_BYTES}")
    return key


def build_single_field_encoder(field: KeyField) -> Callable[[Any], bytes]:
    """Return `encode_key` for an index of one field, with a fast path for values of the field's own type."""
    key_type = field.key_type
    fields = (field,)

    def encode_generic(value: Any) -> bytes:
        key = encode_value(field, value)
        # `encode_key` raises the error.
        return key if len(key) <= MAX_KEY_BYTES else encode_key(fields, (value,))

    if key_type in INTEGERS:
        half = 1 << INTEGERS[key_type] - 1
        pack = _I64.pack

        def encode_integer(value: Any) -> bytes:
            return (
                VALUE + pack(value + _SIGN) if type(value) is int and -half <= value < half else encode_generic(value)
            )

        return encode_integer
    if key_type == "STRING" and not field.case_insensitive:

        def encode_string(value: Any) -> bytes:
            if type(value) is not str or "\0" in value or len(value) > _SHORT_STRING_CHARACTERS:
                return encode_generic(value)
            return VALUE + value.encode() + _TERMINATOR

        return encode_string
    if key_type in ("DECIMAL", "ANY"):
        prefix = VALUE + _UNTYPED_NUMBER if key_type == "ANY" else VALUE

        def encode_number(value: Any) -> bytes:
            if type(value) is int and 0 < value < _SIGN:
                return prefix + _encode_positive_integer(value)
            return encode_generic(value)

        return encode_number
    return encode_generic


def encode_value(field: KeyField, value: Any) -> bytes:
    """Return the encoded value of one field.

    Raises:
        InvalidKeyValue: the value does not fit the field's type.
    """
    if value is None:
        return NULL
    key_type = field.key_type
    if key_type == "STRING":
        return VALUE + _encode_string(field, value)
    if key_type in INTEGERS:
        return VALUE + _encode_integer(value, INTEGERS[key_type])
    if key_type == "LINK":
        return VALUE + _encode_link(value)
    if key_type in FLOATS:
        return VALUE + _encode_float(value)
    if key_type == "DECIMAL":
        return VALUE + _encode_decimal(value)
    if key_type == "BOOLEAN":
        if not isinstance(value, bool):
            raise InvalidKeyValue(f"{_format_value(value)} is not a boolean")
        return b"\x02\x01" if value else b"\x02\x00"
    if key_type == "BINARY":
        return VALUE + _escape_and_terminate(_decode_base64(value))
    return VALUE + _encode_untyped(field, value)


def decode_key(fields: Sequence[KeyField], key: bytes) -> tuple[list[Any], int]:
    """Return the values of a key, as in JSON, and the length of the key in bytes.

    Raises:
        InvalidKeyValue: the bytes are not a key of these fields.
    """
    values: list[Any] = []
    offset = 0
    try:
        for field in fields:
            tag = key[offset : offset + 1]
            offset += 1
            if tag == NULL:
                values.append(None)
            elif tag == VALUE:
                value, offset = _decode_value(field.key_type, key, offset)
                values.append(value)
            else:
                raise InvalidKeyValue(f"byte {offset - 1} is neither null nor value")
    except (struct.error, IndexError, ValueError) as error:
        raise InvalidKeyValue(f"not a key: {error}") from error
    return values, offset


def format_key(fields: Sequence[KeyField], key: bytes) -> str:
    """Return a key as readable text: its value, or a list of its values."""
    values, _ = decode_key(fields, key)
    text = json.dumps(values[0] if len(values) == 1 else values, ensure_ascii=False, default=str)
    return text if len(text) <= 200 else text[:199] + "…"


def _format_value(value: Any) -> str:
    if isinstance(value, list | dict):
        return format_short_repr(value, 60)
    # The quotes make an empty text visible.
    text = json.dumps(value, ensure_ascii=False) if isinstance(value, str) else str(value)
    return text if len(text) <= 60 else text[:59] + "…"


def _encode_integer(value: Any, bits: int) -> bytes:
    # copy_abs and comparisons do not use the thread's decimal context, which could round or raise.
    if isinstance(value, Decimal) and value.copy_abs() < _SIGN << 1 and value == value.to_integral_value():
        value = int(value)
    if not isinstance(value, int) or isinstance(value, bool):
        raise InvalidKeyValue(f"{_format_value(value)} is not an integer")
    if not -(1 << bits - 1) <= value < 1 << bits - 1:
        raise InvalidKeyValue(f"{_format_value(value)} does not fit {bits} bits")
    return _I64.pack(value + _SIGN)


def _encode_float(value: Any) -> bytes:
    if isinstance(value, str) and value in NOT_FINITE:
        # As in Java: all NaN are equal, and greater than infinity.
        bits = _I64.unpack(_F64.pack(float(value)))[0]
        return _I64.pack(bits ^ _ALL_BITS if bits & _SIGN else bits ^ _SIGN)
    if not isinstance(value, int | float | Decimal) or isinstance(value, bool):
        raise InvalidKeyValue(f"{_format_value(value)} is not a number")
    try:
        # Adding zero turns -0.0 into 0.0. The two are equal, so they must have the same key.
        number = float(value) + 0.0
    except OverflowError as error:
        raise InvalidKeyValue(f"{_format_value(value)} does not fit a double") from error
    if not math.isfinite(number):
        raise InvalidKeyValue(f"{_format_value(value)} does not fit a double")
    bits = _I64.unpack(_F64.pack(number))[0]
    return _I64.pack(bits ^ _ALL_BITS if bits & _SIGN else bits ^ _SIGN)


def _encode_positive_integer(value: int) -> bytes:
    """Encode the most common numbers like `_encode_decimal`, but without the slow conversion to Decimal."""
    digits = b"%d" % value
    return _POSITIVE_HEADERS[len(digits)] + digits.rstrip(b"0") + b"\x00"


def _encode_decimal(value: Any) -> bytes:
    """Encode sign, exponent of the first digit, and digits without trailing zeros; complemented if negative."""
    if isinstance(value, bool) or not isinstance(value, (Decimal, int, float)):
        raise InvalidKeyValue(f"{_format_value(value)} is not a number")
    if type(value) is int and 0 < value < _SIGN:
        return _encode_positive_integer(value)
    try:
        number = value if isinstance(value, Decimal) else Decimal(value)
        negative, digits, exponent = number.as_tuple()
    except (InvalidOperation, ValueError) as error:
        raise InvalidKeyValue(f"{_format_value(value)} is not a decimal") from error
    if not isinstance(exponent, int) or abs(exponent) > _MAX_EXPONENT:
        raise InvalidKeyValue(f"{_format_value(value)} is not a decimal of bounded size")
    text = bytes(digits).translate(_DIGIT_CHARACTERS).lstrip(b"0")
    exponent += len(text)
    text = text.rstrip(b"0")
    if not text:
        return b"\x01"
    magnitude = _I64.pack(exponent + _SIGN) + text + b"\x00"
    return b"\x00" + magnitude.translate(_COMPLEMENTS) if negative else b"\x02" + magnitude


def _encode_string(field: KeyField, value: Any) -> bytes:
    if not isinstance(value, str):
        # OrientDB converts too: it stores a number in a STRING property as text.
        if isinstance(value, bool):
            value = "true" if value else "false"
        elif isinstance(value, int | float | Decimal):
            value = str(value)
        else:
            raise InvalidKeyValue(f"{_format_value(value)} is not a string")
    if field.case_insensitive:
        value = fold_case(value)
    return _escape_and_terminate(value.encode())


def _escape_and_terminate(raw: bytes) -> bytes:
    return raw.replace(b"\x00", b"\x00\xff") + _TERMINATOR


def _encode_link(value: Any) -> bytes:
    match = _RID.fullmatch(to_ascii_digits(value)) if isinstance(value, str) else None
    if match is None:
        raise InvalidKeyValue(f"{_format_value(value)} is not a record id")
    cluster = int(match[1])
    position = int(match[2])
    if cluster > MAX_CLUSTER_ID or position > MAX_POSITION:
        raise InvalidKeyValue(f"{value} is not a record id")
    return _LINK.pack(cluster, position)


def _decode_base64(value: Any) -> bytes:
    if not isinstance(value, str) or _BASE64.fullmatch(value) is None:
        raise InvalidKeyValue(f"{_format_value(value)} is not base64")
    digits = value.rstrip("=")
    return base64.b64decode(digits + "=" * (-len(digits) % 4))


def _encode_untyped(field: KeyField, value: Any) -> bytes:
    if type(value) is int:
        return _UNTYPED_NUMBER + _encode_decimal(value)
    if isinstance(value, bool):
        return b"\x11" if value else b"\x10"
    if isinstance(value, int | float | Decimal):
        return _UNTYPED_NUMBER + _encode_decimal(value)
    if isinstance(value, str):
        return b"\x30" + _encode_string(field, value)
    raise InvalidKeyValue("an object or a list cannot be a key")


def _decode_value(key_type: str, key: bytes, offset: int) -> tuple[Any, int]:
    if key_type in INTEGERS:
        return _I64.unpack_from(key, offset)[0] - _SIGN, offset + 8
    if key_type in FLOATS:
        bits = _I64.unpack_from(key, offset)[0]
        return _F64.unpack(_I64.pack(bits ^ _SIGN if bits & _SIGN else bits ^ _ALL_BITS))[0], offset + 8
    if key_type == "LINK":
        cluster, position = _LINK.unpack_from(key, offset)
        return f"#{cluster}:{position}", offset + _LINK.size
    if key_type == "BOOLEAN":
        return key[offset] == 1, offset + 1
    if key_type == "DECIMAL":
        return _decode_decimal(key, offset)
    if key_type in ("STRING", "BINARY"):
        raw, offset = _read_until_terminator(key, offset)
        return raw.decode() if key_type == "STRING" else base64.b64encode(raw).decode(), offset
    tag = key[offset]
    if tag in (0x10, 0x11):
        return tag == 0x11, offset + 1
    return _decode_decimal(key, offset + 1) if tag == 0x20 else _decode_value("STRING", key, offset + 1)


def _decode_decimal(key: bytes, offset: int) -> tuple[Decimal, int]:
    sign = key[offset]
    if sign == 1:
        return Decimal(0), offset + 1
    flip = 0xFF if sign == 0 else 0
    end = key.index(flip, offset + 9)
    magnitude = bytes(b ^ flip for b in key[offset + 1 : end])
    digits = magnitude[8:].decode()
    exponent = _I64.unpack_from(magnitude)[0] - _SIGN - len(digits)
    return Decimal((1 if sign == 0 else 0, tuple(map(int, digits)), exponent)), end + 1


def _read_until_terminator(key: bytes, offset: int) -> tuple[bytes, int]:
    end = offset
    while True:
        end = key.index(b"\x00", end)
        if key[end + 1] == 0:
            return key[offset:end].replace(b"\x00\xff", b"\x00"), end + 2
        end += 2


# Database id and index id: the first bytes of each key in the column family `indexes`; docs/formats/index-key.md.
_PREFIX = struct.Struct(">II")
# An index on two lists has one entry for each pair of items, so one record could have any number of entries.
MAX_ENTRIES = 100_000
# A long item is repeated in each entry that combines it with short ones. Without a limit, a small record could fill the
# memory of every node.
MAX_ENTRIES_BYTES = 16 << 20


def list_key_columns(
    index: IndexPlan, values: tuple[Any, ...], index_by_name: Mapping[str, int]
) -> list[Sequence[Any]]:
    """Return the values of each field of an index. A record has a key for each combination of them.

    Raises:
        InvalidKeyValue: a field that is indexed by item is no list or map.
    """
    columns = []
    for i, name in enumerate(index.names):
        column = _extract_key_values(values[index_by_name[name]], index.by[i])
        columns.append([item for item in column if item is not None] if index.skips_null[i] else column)
    return columns


def _combine_columns(columns: list[Sequence[Any]]) -> Iterator[tuple[Any, ...]]:
    if math.prod(map(len, columns)) > MAX_ENTRIES:
        raise InvalidKeyValue(f"it has more than {MAX_ENTRIES} entries")
    return itertools.product(*columns)


def _limit_total_bytes(keys: Iterator[bytes]) -> Iterator[bytes]:
    size = 0
    for key in keys:
        size += len(key)
        if size > MAX_ENTRIES_BYTES:
            raise InvalidKeyValue(f"its entries have more than {MAX_ENTRIES_BYTES} bytes together")
        yield key


def _extract_key_values(value: Any, mode: int) -> Sequence[Any]:
    if value is UNSET or value is None:
        return (None,)
    if mode == IndexField.BY_ITEM:
        if isinstance(value, list):
            return value
        if isinstance(value, dict):
            return [item for name, item in value.items() if not name.startswith("@")]
        raise InvalidKeyValue("an index by item needs a list or a map")
    if mode == IndexField.BY_MAP_KEY:
        if isinstance(value, dict):
            return [name for name in value if not name.startswith("@")]
        raise InvalidKeyValue("an index by map key needs a map")
    return (value,)


_COLLECTIONS = frozenset(("EMBEDDEDLIST", "EMBEDDEDSET", "LINKLIST", "LINKSET", "LINKBAG"))
_MAPS = frozenset(("EMBEDDEDMAP", "LINKMAP"))
_LINKS = frozenset(("LINKLIST", "LINKSET", "LINKBAG", "LINKMAP"))


def fill_index_field_defaults(index_field: IndexField, property_definition: PropertyDefinition | None) -> None:
    """Set the missing parts of the definition: how the field is indexed, its key type, and its collation."""
    property_type = to_upper_case(property_definition.type) if property_definition else ""
    if index_field.by == IndexField.BY_UNSPECIFIED:
        index_field.by = IndexField.BY_VALUE
        if property_type in _COLLECTIONS:
            index_field.by = IndexField.BY_ITEM
        elif property_type in _MAPS:
            index_field.by = IndexField.BY_MAP_KEY
    if not index_field.key_type:
        index_field.key_type = property_type
        if index_field.by == IndexField.BY_MAP_KEY:
            index_field.key_type = "STRING"
        elif index_field.by == IndexField.BY_ITEM and property_definition:
            index_field.key_type = "LINK" if property_type in _LINKS else property_definition.linked_type
    index_field.key_type = to_upper_case(index_field.key_type)
    if index_field.key_type not in KEY_TYPES:
        index_field.key_type = "ANY"
    if not index_field.collate:
        index_field.collate = (property_definition.collate if property_definition else "") or "default"
