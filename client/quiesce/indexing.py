"""Computes a record's index entries, and encodes their keys as bytes that sort in the same order as the values.

The nodes use this module to maintain indexes, and imports use it to find duplicate keys before writing anything. It
performs no I/O. docs/formats/index-key.md describes the format.

Each encoded field has either a fixed length or a terminator. Fields can therefore be concatenated, and no key is a
prefix of another key in the same index. The record id that is appended in a non-unique index does not change the order.
"""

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

from quiesce.errors import IndexNotBuilt, IndexNotMaintained, InvalidDocument, build_error_from_reason
from quiesce.records.types import MAX_CLUSTER_ID, MAX_POSITION
from quiesce.unicode import fold_case, format_short_repr, to_ascii_digits, to_lower_case, to_upper_case
from quiesce.v1.databases_pb2 import IndexDefinition, IndexField, PropertyDefinition


@dataclass(frozen=True, slots=True)
class IndexPlan:
    """The definition of a maintained index, preprocessed for computing its entries."""

    id: int
    name: str
    # The prefix of every key: the database id and the index id.
    prefix: bytes
    # At most one record for each key. The value of an entry is the record id.
    unique: bool
    # Set for a DICTIONARY index, where a duplicate key replaces the existing entry instead of being rejected.
    replaces_duplicates: bool
    # The next four tuples have one item per indexed field.
    names: tuple[str, ...]
    fields: tuple[KeyField, ...]
    # Whether the field is indexed by value, by item or by map key (`IndexField.BY_*`).
    by: tuple[int, ...]
    skips_null: tuple[bool, ...]
    # While the index is being built, each removed entry needs a tombstone.
    is_building: bool
    # A fast key encoder. Set only if the index has a single field and indexes it by value.
    encode_single: Callable[[Any], bytes] | None = field(default=None, compare=False)

    @property
    def list_fields(self) -> int:
        """The number of fields that produce one key per item of a list or map."""
        return sum(mode > IndexField.BY_VALUE for mode in self.by)

    def format_entry_key(self, entry: bytes) -> str:
        """Return the key of an entry as readable text."""
        return format_key(self.fields, entry[len(self.prefix) :])


def is_updated_by_writes(index: IndexDefinition) -> bool:
    """Return whether writes must update an index, because it is in use or is being built."""
    return index.maintained or (index.HasField("build") and not index.build.failure)


def is_dictionary(index: IndexDefinition) -> bool:
    """Return whether an index is of a DICTIONARY type, in which the last record with a key takes it over."""
    return to_upper_case(index.type).startswith("DICTIONARY")


def check_usable(index: IndexDefinition) -> None:
    """Check that queries can use an index.

    Raises:
        IndexNotBuilt: the index is still being built, or its build failed.
        IndexNotMaintained: only the definition of the index is stored, not its entries.
    """
    if index.build.failure:
        error = build_error_from_reason(index.build.failure, dict(index.build.fields))
        raise IndexNotBuilt(index=index.name, detail=f"its build failed. {error}".removesuffix("."))
    if index.HasField("build"):
        raise IndexNotBuilt(index=index.name, detail="it is still being built")
    if not index.maintained:
        raise IndexNotMaintained(index=index.name, type=index.type)


def plan_index(database_id: int, index: IndexDefinition) -> IndexPlan:
    """Prepare an index definition for computing entries."""
    replaces_duplicates = is_dictionary(index)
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
    """Return the distinct storage keys of a record's entries in an index.

    Each key consists of the index prefix and the encoded values. A record has several entries if a field is indexed by
    item or by map key, and none if a field is null and the index ignores nulls.

    Args:
        index: the plan from `plan_index`.
        values: the values of the record's indexed fields. A missing field is UNSET, and is treated as null.
        index_by_name: maps each field name to its position in `values`.
        rid_bytes: the encoded record id, which is appended to the keys of a non-unique index.
        record_label: identifies the record in error messages.

    Raises:
        InvalidDocument: a value does not match the key type, or the record has too many entries.
    """
    names = index.names
    encode_single = index.encode_single
    suffix = b"" if index.unique else rid_bytes
    try:
        if encode_single is not None:
            # Fast path: one field, and at most one entry.
            value = values[index_by_name[names[0]]]
            if value is UNSET:
                value = None
            if value is None and index.skips_null[0]:
                return []
            return [index.prefix + encode_single(value) + suffix]

        # Each column lists one field's key values, and each row combines them into one entry.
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


# The first byte of each encoded field, which makes nulls sort before all values.
NULL = b"\x01"
VALUE = b"\x02"
# Sorts after anything that can follow a field in an entry, which is either the next field or a record id.
AFTER_PREFIX = b"\xff"
# The width of each integer type, in bits.
INTEGERS = {"BYTE": 8, "SHORT": 16, "INTEGER": 32, "LONG": 64, "DATE": 64, "DATETIME": 64}
FLOATS = frozenset(("FLOAT", "DOUBLE"))
# JSON cannot represent these values as numbers, so record bodies store them as strings.
NOT_FINITE = frozenset(("NaN", "Infinity", "-Infinity"))
KEY_TYPES = frozenset((*INTEGERS, *FLOATS, "BOOLEAN", "DECIMAL", "STRING", "BINARY", "LINK", "ANY"))
_I64 = struct.Struct(">Q")
_F64 = struct.Struct(">d")
_LINK = struct.Struct(">HQ")
_SIGN = 1 << 63
_ALL_BITS = (1 << 64) - 1
_RID = re.compile(r"#([0-9]{1,5}):([0-9]{1,19})")
# Python versions differ in the padding that they accept. As in 3.11, any padding may follow a complete group.
_BASE64 = re.compile(r"(?:[A-Za-z0-9+/]{4})*+(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=|(?<=.)=*+)?")
# Longer keys would slow down every comparison. OrientDB has about the same limit.
MAX_KEY_BYTES = 16_384
_MAX_EXPONENT = 1 << 40
_DIGIT_CHARACTERS = bytes.maketrans(bytes(range(10)), b"0123456789")
_COMPLEMENTS = bytes(reversed(range(256)))
# The encoded sign and exponent of a positive 64-bit integer, indexed by its number of digits.
_POSITIVE_HEADERS = tuple(b"\x02" + _I64.pack(digit_count + _SIGN) for digit_count in range(len(str(_SIGN)) + 1))
# The type tags in a key of type ANY.
_UNTYPED_FALSE = b"\x10"
_UNTYPED_TRUE = b"\x11"
_UNTYPED_NUMBER = b"\x20"
_UNTYPED_STRING = b"\x30"
_TERMINATOR = b"\x00\x00"
# A string of up to this many characters always fits within MAX_KEY_BYTES, even at four bytes per character.
_SHORT_STRING_CHARACTERS = MAX_KEY_BYTES // 4 - 4


class InvalidKeyValue(ValueError):
    """A value cannot be encoded as its key type. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class KeyField:
    """How one field of an index is encoded: its OrientDB key type, and whether case is ignored."""

    key_type: str
    case_insensitive: bool = False


class KeyInterval(NamedTuple):
    """The keys from `begin` up to, but not including, `end`."""

    begin: bytes
    end: bytes


def encode_key(fields: Sequence[KeyField], values: Sequence[Any]) -> bytes:
    """Encode one value per field into a key. The values are JSON values, except that decimals are `Decimal` objects.

    Raises:
        InvalidKeyValue: a value does not fit its field's type, or the key is longer than 16 KiB.
    """
    key = b"".join([encode_value(field, value) for field, value in zip(fields, values, strict=True)])
    if len(key) > MAX_KEY_BYTES:
        raise InvalidKeyValue(f"the key is {len(key)} bytes long, which exceeds the limit of {MAX_KEY_BYTES} bytes")
    return key


def build_single_field_encoder(field: KeyField) -> Callable[[Any], bytes]:
    """Return a function that is equivalent to `encode_key` for a single-field index, but faster.

    It encodes the common values of the field's type inline, and falls back to `encode_value` for all other values.
    """
    key_type = field.key_type
    fields = (field,)

    def encode_generic(value: Any) -> bytes:
        key = encode_value(field, value)
        # Let `encode_key` raise the error for an oversized key.
        return key if len(key) <= MAX_KEY_BYTES else encode_key(fields, (value,))

    if key_type in INTEGERS:
        bound = 1 << (INTEGERS[key_type] - 1)
        pack = _I64.pack

        def encode_integer(value: Any) -> bytes:
            if type(value) is int and -bound <= value < bound:
                # Adding 2**63 makes negative numbers sort before positive ones when keys are compared as bytes.
                return VALUE + pack(value + _SIGN)
            return encode_generic(value)

        return encode_integer
    if key_type == "STRING" and not field.case_insensitive:

        def encode_string(value: Any) -> bytes:
            # A NUL character needs escaping, and a long string needs the key size check.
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
    """Encode one field of a key: a NULL byte, or a VALUE byte followed by the order-preserving encoding of its type.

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
        # The VALUE byte, followed by 1 or 0.
        return b"\x02\x01" if value else b"\x02\x00"
    if key_type == "BINARY":
        return VALUE + _escape_and_terminate(_decode_base64(value))
    return VALUE + _encode_untyped(field, value)


def decode_key(fields: Sequence[KeyField], key: bytes) -> tuple[list[Any], int]:
    """Decode a key into JSON values. Also return the number of bytes consumed, because a record id may follow.

    Raises:
        InvalidKeyValue: the bytes are not a valid key for these fields.
    """
    values: list[Any] = []
    offset = 0
    try:
        for key_field in fields:
            tag = key[offset : offset + 1]
            offset += 1
            if tag == NULL:
                values.append(None)
            elif tag == VALUE:
                value, offset = _decode_value(key_field.key_type, key, offset)
                values.append(value)
            else:
                raise InvalidKeyValue(f"expected a null or value tag at byte {offset - 1}")
    except (struct.error, IndexError, ValueError) as error:
        raise InvalidKeyValue(f"malformed index key: {error}") from error
    return values, offset


def format_key(fields: Sequence[KeyField], key: bytes) -> str:
    """Return a key as readable text: its value, or a list of its values."""
    values, _ = decode_key(fields, key)
    text = json.dumps(values[0] if len(values) == 1 else values, ensure_ascii=False, default=str)
    return text if len(text) <= 200 else text[:199] + "…"


def _format_value(value: Any) -> str:
    if isinstance(value, list | dict):
        return format_short_repr(value, 60)
    # Quotes make an empty string visible.
    text = json.dumps(value, ensure_ascii=False) if isinstance(value, str) else str(value)
    return text if len(text) <= 60 else text[:59] + "…"


def _encode_integer(value: Any, bits: int) -> bytes:
    # copy_abs and comparisons do not use the thread's decimal context, which could round or raise.
    if isinstance(value, Decimal) and value.copy_abs() < _SIGN << 1 and value == value.to_integral_value():
        value = int(value)
    if not isinstance(value, int) or isinstance(value, bool):
        raise InvalidKeyValue(f"{_format_value(value)} is not an integer")
    if not -(1 << bits - 1) <= value < 1 << bits - 1:
        raise InvalidKeyValue(f"{_format_value(value)} is out of range for {bits}-bit integers")
    return _I64.pack(value + _SIGN)


def _encode_float(value: Any) -> bytes:
    """Encode a double in sort order, by inverting all bits of a negative number and only the sign bit of the others."""
    if isinstance(value, str) and value in NOT_FINITE:
        # As in Java, all NaNs are equal to each other and greater than infinity.
        bits = _I64.unpack(_F64.pack(float(value)))[0]
        return _I64.pack(bits ^ _ALL_BITS if bits & _SIGN else bits ^ _SIGN)
    if not isinstance(value, int | float | Decimal) or isinstance(value, bool):
        raise InvalidKeyValue(f"{_format_value(value)} is not a number")
    try:
        # Adding zero turns -0.0 into 0.0. The two are equal, so they must have the same key.
        number = float(value) + 0.0
    except OverflowError as error:
        raise InvalidKeyValue(f"{_format_value(value)} is out of range for a double") from error
    if not math.isfinite(number):
        raise InvalidKeyValue(f"{_format_value(value)} is out of range for a double")
    bits = _I64.unpack(_F64.pack(number))[0]
    return _I64.pack(bits ^ _ALL_BITS if bits & _SIGN else bits ^ _SIGN)


def _encode_positive_integer(value: int) -> bytes:
    """Encode the most common numbers like `_encode_decimal`, but without the slow conversion to Decimal."""
    digits = b"%d" % value
    return _POSITIVE_HEADERS[len(digits)] + digits.rstrip(b"0") + b"\x00"


def _encode_decimal(value: Any) -> bytes:
    """Encode a number of any precision in sort order.

    The first byte is 0 for negative numbers, 1 for zero, and 2 for positive numbers. The magnitude follows: the
    exponent of the first digit, the digits without trailing zeros, and a terminator. It is complemented for negative
    numbers, which reverses their order.
    """
    if isinstance(value, bool) or not isinstance(value, (Decimal, int, float)):
        raise InvalidKeyValue(f"{_format_value(value)} is not a number")
    if type(value) is int and 0 < value < _SIGN:
        return _encode_positive_integer(value)
    try:
        number = value if isinstance(value, Decimal) else Decimal(value)
        negative, digits, exponent = number.as_tuple()
    except (InvalidOperation, ValueError) as error:
        raise InvalidKeyValue(f"{_format_value(value)} is not a valid decimal") from error
    if not isinstance(exponent, int) or abs(exponent) > _MAX_EXPONENT:
        raise InvalidKeyValue(f"{_format_value(value)} is out of range for a decimal")
    text = bytes(digits).translate(_DIGIT_CHARACTERS).lstrip(b"0")
    exponent += len(text)
    text = text.rstrip(b"0")
    if not text:
        return b"\x01"
    magnitude = _I64.pack(exponent + _SIGN) + text + b"\x00"
    return b"\x00" + magnitude.translate(_COMPLEMENTS) if negative else b"\x02" + magnitude


def _encode_string(field: KeyField, value: Any) -> bytes:
    if not isinstance(value, str):
        # OrientDB does the same: it stores a number in a STRING property as a string.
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
        raise InvalidKeyValue(f"record id {value} is out of range")
    return _LINK.pack(cluster, position)


def _decode_base64(value: Any) -> bytes:
    if not isinstance(value, str) or _BASE64.fullmatch(value) is None:
        raise InvalidKeyValue(f"{_format_value(value)} is not a valid base64 string")
    digits = value.rstrip("=")
    return base64.b64decode(digits + "=" * (-len(digits) % 4))


def _encode_untyped(field: KeyField, value: Any) -> bytes:
    if type(value) is int:
        return _UNTYPED_NUMBER + _encode_decimal(value)
    if isinstance(value, bool):
        return _UNTYPED_TRUE if value else _UNTYPED_FALSE
    if isinstance(value, int | float | Decimal):
        return _UNTYPED_NUMBER + _encode_decimal(value)
    if isinstance(value, str):
        return _UNTYPED_STRING + _encode_string(field, value)
    raise InvalidKeyValue("an object or a list cannot be used as an index key")


def _decode_value(key_type: str, key: bytes, offset: int) -> tuple[Any, int]:
    """Decode the non-null value that starts at `offset` in a key. Return the value and the offset that follows it.

    Index keys are encoded so that byte order matches value order: integers are offset by 2**63, positive floats have
    their sign bit flipped, and negative floats have all bits flipped.
    """
    if key_type in INTEGERS:
        return _I64.unpack_from(key, offset)[0] - _SIGN, offset + 8
    if key_type in FLOATS:
        bits = _I64.unpack_from(key, offset)[0]
        ieee_bits = bits ^ _SIGN if bits & _SIGN else bits ^ _ALL_BITS
        return _F64.unpack(_I64.pack(ieee_bits))[0], offset + 8
    if key_type == "LINK":
        cluster, position = _LINK.unpack_from(key, offset)
        return f"#{cluster}:{position}", offset + _LINK.size
    if key_type == "BOOLEAN":
        return key[offset] == 1, offset + 1
    if key_type == "DECIMAL":
        return _decode_decimal(key, offset)
    if key_type in ("STRING", "BINARY"):
        raw, offset = _read_until_terminator(key, offset)
        text = raw.decode() if key_type == "STRING" else base64.b64encode(raw).decode()
        return text, offset

    # A value of type ANY starts with a type tag.
    tag = key[offset]
    if tag == _UNTYPED_FALSE[0]:
        return False, offset + 1
    if tag == _UNTYPED_TRUE[0]:
        return True, offset + 1
    if tag == _UNTYPED_NUMBER[0]:
        return _decode_decimal(key, offset + 1)
    return _decode_value("STRING", key, offset + 1)


def _decode_decimal(key: bytes, offset: int) -> tuple[Decimal, int]:
    """Reverse `_encode_decimal`. Return the number and the offset that follows it."""
    sign = key[offset]
    if sign == 1:
        return Decimal(0), offset + 1
    flip = 0xFF if sign == 0 else 0
    # Skip the sign byte and the 8-byte exponent. The terminator is a zero byte, complemented if the number is negative.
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


# The database id and index id, which prefix each key in the `indexes` column family. See docs/formats/index-key.md.
_PREFIX = struct.Struct(">II")
# An index on two lists has one entry for each pair of items, so one record could have any number of entries.
MAX_ENTRIES = 100_000
# A long item is repeated in each entry that combines it with short ones. Without a limit, a small record could fill the
# memory of every node.
MAX_ENTRIES_BYTES = 16 << 20


def list_key_columns(
    index: IndexPlan, values: tuple[Any, ...], index_by_name: Mapping[str, int]
) -> list[Sequence[Any]]:
    """Return the values to index for each field. The record gets one key for each combination of these values.

    Raises:
        InvalidKeyValue: a field that is indexed by item is not a list or a map.
    """
    columns = []
    for i, name in enumerate(index.names):
        column = _extract_key_values(values[index_by_name[name]], index.by[i])
        columns.append([item for item in column if item is not None] if index.skips_null[i] else column)
    return columns


def _combine_columns(columns: list[Sequence[Any]]) -> Iterator[tuple[Any, ...]]:
    if math.prod(map(len, columns)) > MAX_ENTRIES:
        raise InvalidKeyValue(f"the record would produce more than {MAX_ENTRIES} entries")
    return itertools.product(*columns)


def _limit_total_bytes(keys: Iterator[bytes]) -> Iterator[bytes]:
    size = 0
    for key in keys:
        size += len(key)
        if size > MAX_ENTRIES_BYTES:
            raise InvalidKeyValue(f"the record's entries would total more than {MAX_ENTRIES_BYTES} bytes")
        yield key


def _extract_key_values(value: Any, mode: int) -> Sequence[Any]:
    if value is UNSET or value is None:
        return (None,)
    if mode == IndexField.BY_ITEM:
        if isinstance(value, list):
            return value
        if isinstance(value, dict):
            return [item for name, item in value.items() if not name.startswith("@")]
        raise InvalidKeyValue("a field that is indexed by item must be a list or a map")
    if mode == IndexField.BY_MAP_KEY:
        if isinstance(value, dict):
            return [name for name in value if not name.startswith("@")]
        raise InvalidKeyValue("a field that is indexed by map key must be a map")
    return (value,)


_COLLECTIONS = frozenset(("EMBEDDEDLIST", "EMBEDDEDSET", "LINKLIST", "LINKSET", "LINKBAG"))
_MAPS = frozenset(("EMBEDDEDMAP", "LINKMAP"))
_LINKS = frozenset(("LINKLIST", "LINKSET", "LINKBAG", "LINKMAP"))


def fill_index_field_defaults(index_field: IndexField, property_definition: PropertyDefinition | None) -> None:
    """Fill in an index field's indexing mode, key type and collation from its property, where they are not set."""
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
