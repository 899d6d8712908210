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
from typing import Any

from msgspec import UNSET

from quiesce.errors import IndexNotBuilt, IndexNotMaintained, InvalidDocument, from_reason
from quiesce.records.types import MAX_CLUSTER_ID, MAX_POSITION
from quiesce.unicode import ascii_digits, fold_case, lower_case, short_repr, upper_case
from quiesce.v1.database_pb2 import IndexDefinition, IndexField, PropertyDefinition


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
    takes_over: bool
    names: tuple[str, ...]
    fields: tuple[KeyField, ...]
    by: tuple[int, ...]
    skips_null: tuple[bool, ...]
    # Encodes the key from the value. Set only if the index has one field and indexes it by value.
    encode_one: Callable[[Any], bytes] | None = field(default=None, compare=False)

    @property
    def list_fields(self) -> int:
        """The number of fields that have a key for each item of a list or map."""
        return sum(by > IndexField.BY_VALUE for by in self.by)

    @property
    def ignores_case(self) -> bool:
        """Whether a field has the collate `ci`."""
        return any(field.case_insensitive for field in self.fields)

    def text(self, entry: bytes) -> str:
        """Return the key of an entry as readable text."""
        return key_text(self.fields, entry[len(self.prefix) :])


def is_updated(index: IndexDefinition) -> bool:
    """Return whether writes keep an index up to date: it is in use, or it is being built."""
    return index.maintained or (index.HasField("build") and not index.build.failure)


def check_usable(index: IndexDefinition) -> None:
    """Check that queries can use an index.

    Raises:
        IndexNotBuilt: it is being built, or its build has failed.
        IndexNotMaintained: only its definition is kept.
    """
    if index.build.failure:
        error = from_reason(index.build.failure, dict(index.build.fields))
        raise IndexNotBuilt(index=index.name, detail=f"its build has failed. {error}".removesuffix("."))
    if index.HasField("build"):
        raise IndexNotBuilt(index=index.name, detail="it is still being built")
    if not index.maintained:
        raise IndexNotMaintained(index=index.name, type=index.type)


def plan_index(database: int, index: IndexDefinition) -> IndexPlan:
    """Prepare an index definition for computing entries."""
    takes_over = upper_case(index.type).startswith("DICTIONARY")
    fields = tuple(KeyField(one.key_type, lower_case(one.collate) == "ci") for one in index.fields)
    by_value = len(fields) == 1 and index.fields[0].by <= IndexField.BY_VALUE
    return IndexPlan(
        id=index.id,
        name=index.name,
        prefix=_PREFIX.pack(database, index.id),
        unique=takes_over or upper_case(index.type).startswith("UNIQUE"),
        takes_over=takes_over,
        names=tuple(one.name for one in index.fields),
        fields=fields,
        by=tuple(one.by for one in index.fields),
        skips_null=tuple(index.nulls_ignored or one.nulls_ignored for one in index.fields),
        encode_one=one_field_encoder(fields[0]) if by_value else None,
    )


def entries_of(
    index: IndexPlan, values: tuple[Any, ...], places: Mapping[str, int], tail: bytes, where: str
) -> list[bytes]:
    """Return the keys of a record in an index, without duplicates.

    Args:
        index: the index.
        values: the values of the record's indexed fields.
        places: the position in `values` by field name.
        tail: the record id in bytes; it ends the keys of an index that is not unique.
        where: the record, as errors name it.

    Raises:
        InvalidDocument: a value does not fit the key type, or the record has too many entries.
    """
    names, encode_one = index.names, index.encode_one
    suffix = b"" if index.unique else tail
    try:
        if encode_one is not None:
            value = values[places[names[0]]]
            if value is UNSET:
                value = None
            if value is None and index.skips_null[0]:
                return []
            return [index.prefix + encode_one(value) + suffix]
        columns = []
        for i, name in enumerate(names):
            column = _column(values[places[name]], index.by[i])
            columns.append([item for item in column if item is not None] if index.skips_null[i] else column)
        keys = dict.fromkeys(_bounded(encode_key(index.fields, values) for values in _combinations(columns)))
        return [index.prefix + key + suffix for key in keys]
    except UnfitKey as error:
        raise InvalidDocument(where=where, detail=f"index `{index.name}`: {error}") from None


NULL = b"\x01"
VALUE = b"\x02"
INTEGERS = {"BYTE": 8, "SHORT": 16, "INTEGER": 32, "LONG": 64, "DATE": 64, "DATETIME": 64}
FLOATS = frozenset(("FLOAT", "DOUBLE"))
# JSON has no numbers for these values; a body contains them as strings.
NOT_FINITE = frozenset(("NaN", "Infinity", "-Infinity"))
KEY_TYPES = frozenset((*INTEGERS, *FLOATS, "BOOLEAN", "DECIMAL", "STRING", "BINARY", "LINK", "ANY"))
_I64 = struct.Struct(">Q")
_F64 = struct.Struct(">d")
_LINK = struct.Struct(">HQ")
_SIGN = 1 << 63
_ALL = (1 << 64) - 1
_RID = re.compile(r"#([0-9]{1,5}):([0-9]{1,19})")
# Versions of Python differ in the padding that they accept. As in 3.11, any padding may follow a complete group.
_BASE64 = re.compile(r"(?:[A-Za-z0-9+/]{4})*+(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=|(?<=.)=*+)?")
# Longer keys would slow down every comparison. OrientDB has about the same limit.
MAX_KEY_BYTES = 16_384
_MAX_EXPONENT = 1 << 40
_TERMINATOR = b"\x00\x00"
# A string of this many characters is always within the limit, whatever its characters are.
_SHORT = MAX_KEY_BYTES // 4 - 4


class UnfitKey(ValueError):
    """A value does not fit its key type; the message says why."""


@dataclass(frozen=True, slots=True)
class KeyField:
    """How one field of an index is encoded: OrientDB's name of the key type, and whether case is ignored."""

    key_type: str
    case_insensitive: bool = False


def encode_key(fields: Sequence[KeyField], values: Sequence[Any]) -> bytes:
    """Return the key of the given values, one for each field. Values are as in JSON, with decimals as Decimal.

    Raises:
        UnfitKey: a value does not fit its field's type, or the key is longer than 16 KiB.
    """
    key = b"".join([encode_value(field, value) for field, value in zip(fields, values, strict=True)])
    if len(key) > MAX_KEY_BYTES:
        raise UnfitKey(f"a key of {len(key)} bytes is over the limit of {MAX_KEY_BYTES}")
    return key


def one_field_encoder(field: KeyField) -> Callable[[Any], bytes]:
    """Return `encode_key` for an index of one field, with a fast path for values of the field's own type."""
    key_type, fields = field.key_type, (field,)

    def careful(value: Any) -> bytes:
        return encode_key(fields, (value,))

    if key_type in INTEGERS:
        half, pack = 1 << INTEGERS[key_type] - 1, _I64.pack

        def integer(value: Any) -> bytes:
            return VALUE + pack(value + _SIGN) if type(value) is int and -half <= value < half else careful(value)

        return integer
    if key_type == "STRING" and not field.case_insensitive:

        def text(value: Any) -> bytes:
            if type(value) is not str or "\0" in value or len(value) > _SHORT:
                return careful(value)
            return VALUE + value.encode() + _TERMINATOR

        return text
    return careful


def encode_value(field: KeyField, value: Any) -> bytes:
    """Return the encoded value of one field.

    Raises:
        UnfitKey: the value does not fit the field's type.
    """
    if value is None:
        return NULL
    key_type = field.key_type
    if key_type == "STRING":
        return VALUE + _text(field, value)
    if key_type in INTEGERS:
        return VALUE + _integer(value, INTEGERS[key_type])
    if key_type == "LINK":
        return VALUE + _link(value)
    if key_type in FLOATS:
        return VALUE + _float(value)
    if key_type == "DECIMAL":
        return VALUE + _decimal(value)
    if key_type == "BOOLEAN":
        if not isinstance(value, bool):
            raise UnfitKey(f"{_shown(value)} is not a boolean")
        return b"\x02\x01" if value else b"\x02\x00"
    if key_type == "BINARY":
        return VALUE + _terminated(_binary(value))
    return VALUE + _any(field, value)


def decode_key(fields: Sequence[KeyField], key: bytes) -> tuple[list[Any], int]:
    """Return the values of a key, as in JSON, and the length of the key in bytes.

    Raises:
        UnfitKey: the bytes are not a key of these fields.
    """
    values: list[Any] = []
    at = 0
    try:
        for field in fields:
            tag = key[at : at + 1]
            at += 1
            if tag == NULL:
                values.append(None)
            elif tag == VALUE:
                value, at = _decode_value(field.key_type, key, at)
                values.append(value)
            else:
                raise UnfitKey(f"byte {at - 1} is neither null nor value")
    except (struct.error, IndexError, ValueError) as error:
        raise UnfitKey(f"not a key: {error}") from error
    return values, at


def key_text(fields: Sequence[KeyField], key: bytes) -> str:
    """Return a key as readable text: its value, or a list of its values."""
    values, _ = decode_key(fields, key)
    shown = json.dumps(values[0] if len(values) == 1 else values, ensure_ascii=False, default=str)
    return shown if len(shown) <= 200 else shown[:199] + "…"


def _shown(value: Any) -> str:
    if isinstance(value, list | dict):
        return short_repr(value, 60)
    # The quotes make an empty text visible.
    text = json.dumps(value, ensure_ascii=False) if isinstance(value, str) else str(value)
    return text if len(text) <= 60 else text[:59] + "…"


def _integer(value: Any, bits: int) -> bytes:
    # copy_abs and comparisons do not use the thread's decimal context, which could round or raise.
    if isinstance(value, Decimal) and value.copy_abs() < _SIGN << 1 and value == value.to_integral_value():
        value = int(value)
    if not isinstance(value, int) or isinstance(value, bool):
        raise UnfitKey(f"{_shown(value)} is not an integer")
    if not -(1 << bits - 1) <= value < 1 << bits - 1:
        raise UnfitKey(f"{_shown(value)} does not fit {bits} bits")
    return _I64.pack(value + _SIGN)


def _float(value: Any) -> bytes:
    if isinstance(value, str) and value in NOT_FINITE:
        # As in Java: all NaN are equal, and greater than infinity.
        bits = _I64.unpack(_F64.pack(float(value)))[0]
        return _I64.pack(bits ^ _ALL if bits & _SIGN else bits ^ _SIGN)
    if not isinstance(value, int | float | Decimal) or isinstance(value, bool):
        raise UnfitKey(f"{_shown(value)} is not a number")
    try:
        # Adding zero turns -0.0 into 0.0. The two are equal, so they must have the same key.
        number = float(value) + 0.0
    except OverflowError as error:
        raise UnfitKey(f"{_shown(value)} does not fit a double") from error
    if not math.isfinite(number):
        raise UnfitKey(f"{_shown(value)} does not fit a double")
    bits = _I64.unpack(_F64.pack(number))[0]
    return _I64.pack(bits ^ _ALL if bits & _SIGN else bits ^ _SIGN)


def _decimal(value: Any) -> bytes:
    """Encode sign, exponent of the first digit, and digits without trailing zeros; complemented if negative."""
    if isinstance(value, bool) or not isinstance(value, int | float | Decimal):
        raise UnfitKey(f"{_shown(value)} is not a number")
    try:
        number = value if isinstance(value, Decimal) else Decimal(value)
        negative, digits, exponent = number.as_tuple()
    except (InvalidOperation, ValueError) as error:
        raise UnfitKey(f"{_shown(value)} is not a decimal") from error
    if not isinstance(exponent, int) or abs(exponent) > _MAX_EXPONENT:
        raise UnfitKey(f"{_shown(value)} is not a decimal of bounded size")
    text = "".join(map(str, digits)).lstrip("0")
    exponent += len(text)
    text = text.rstrip("0")
    if not text:
        return b"\x01"
    magnitude = _I64.pack(exponent + _SIGN) + text.encode() + b"\x00"
    return b"\x00" + bytes(b ^ 0xFF for b in magnitude) if negative else b"\x02" + magnitude


def _text(field: KeyField, value: Any) -> bytes:
    if not isinstance(value, str):
        # OrientDB converts too: it stores a number in a STRING property as text.
        if isinstance(value, bool):
            value = "true" if value else "false"
        elif isinstance(value, int | float | Decimal):
            value = str(value)
        else:
            raise UnfitKey(f"{_shown(value)} is not a string")
    if field.case_insensitive:
        value = fold_case(value)
    return _terminated(value.encode())


def _terminated(raw: bytes) -> bytes:
    return raw.replace(b"\x00", b"\x00\xff") + _TERMINATOR


def _link(value: Any) -> bytes:
    found = _RID.fullmatch(ascii_digits(value)) if isinstance(value, str) else None
    if found is None:
        raise UnfitKey(f"{_shown(value)} is not a record id")
    cluster, position = int(found[1]), int(found[2])
    if cluster > MAX_CLUSTER_ID or position > MAX_POSITION:
        raise UnfitKey(f"{value} is not a record id")
    return _LINK.pack(cluster, position)


def _binary(value: Any) -> bytes:
    if not isinstance(value, str) or _BASE64.fullmatch(value) is None:
        raise UnfitKey(f"{_shown(value)} is not base64")
    digits = value.rstrip("=")
    return base64.b64decode(digits + "=" * (-len(digits) % 4))


def _any(field: KeyField, value: Any) -> bytes:
    if isinstance(value, bool):
        return b"\x11" if value else b"\x10"
    if isinstance(value, int | float | Decimal):
        return b"\x20" + _decimal(value)
    if isinstance(value, str):
        return b"\x30" + _text(field, value)
    raise UnfitKey("an object or a list cannot be a key")


def _decode_value(key_type: str, key: bytes, at: int) -> tuple[Any, int]:
    if key_type in INTEGERS:
        return _I64.unpack_from(key, at)[0] - _SIGN, at + 8
    if key_type in FLOATS:
        bits = _I64.unpack_from(key, at)[0]
        return _F64.unpack(_I64.pack(bits ^ _SIGN if bits & _SIGN else bits ^ _ALL))[0], at + 8
    if key_type == "LINK":
        cluster, position = _LINK.unpack_from(key, at)
        return f"#{cluster}:{position}", at + _LINK.size
    if key_type == "BOOLEAN":
        return key[at] == 1, at + 1
    if key_type == "DECIMAL":
        return _decode_decimal(key, at)
    if key_type in ("STRING", "BINARY"):
        raw, at = _until_terminator(key, at)
        return raw.decode() if key_type == "STRING" else base64.b64encode(raw).decode(), at
    tag = key[at]
    if tag in (0x10, 0x11):
        return tag == 0x11, at + 1
    return _decode_decimal(key, at + 1) if tag == 0x20 else _decode_value("STRING", key, at + 1)


def _decode_decimal(key: bytes, at: int) -> tuple[Decimal, int]:
    sign = key[at]
    if sign == 1:
        return Decimal(0), at + 1
    flip = 0xFF if sign == 0 else 0
    end = key.index(flip, at + 9)
    magnitude = bytes(b ^ flip for b in key[at + 1 : end])
    digits = magnitude[8:].decode()
    exponent = _I64.unpack_from(magnitude)[0] - _SIGN - len(digits)
    return Decimal((1 if sign == 0 else 0, tuple(map(int, digits)), exponent)), end + 1


def _until_terminator(key: bytes, at: int) -> tuple[bytes, int]:
    end = at
    while True:
        end = key.index(b"\x00", end)
        if key[end + 1] == 0:
            return key[at:end].replace(b"\x00\xff", b"\x00"), end + 2
        end += 2


# Database id and index id: the first bytes of each key in the column family `indexes`; docs/formats/index-key.md.
_PREFIX = struct.Struct(">II")
# An index on two lists has one entry for each pair of items, so one record could have any number of entries.
MAX_ENTRIES = 100_000
# A long item is repeated in each entry that combines it with short ones. Without a limit, a small record could fill the
# memory of every node.
MAX_ENTRIES_BYTES = 16 << 20


def min_size(index: IndexPlan, values: tuple[Any, ...], places: Mapping[str, int]) -> tuple[int, int]:
    """Return the number of keys that `entries_of` makes, and their least size in bytes. No key is made for this.

    Items that a list repeats count each time. The result is (0, 0) if `entries_of` refuses the record at once.
    """
    try:
        columns = [_column(values[places[name]], by) for name, by in zip(index.names, index.by, strict=True)]
    except UnfitKey:
        return 0, 0
    columns = [
        [item for item in column if item is not None] if skips else column
        for column, skips in zip(columns, index.skips_null, strict=True)
    ]
    count = math.prod(map(len, columns))
    if not 0 < count <= MAX_ENTRIES:
        return 0, 0
    texts = sum(count // len(column) * sum(len(item) for item in column if type(item) is str) for column in columns)
    return count, count * (len(index.prefix) + len(columns)) + min(texts, MAX_ENTRIES_BYTES)


def _combinations(columns: list[Sequence[Any]]) -> Iterator[tuple[Any, ...]]:
    if math.prod(map(len, columns)) > MAX_ENTRIES:
        raise UnfitKey(f"it has more than {MAX_ENTRIES} entries")
    return itertools.product(*columns)


def _bounded(keys: Iterator[bytes]) -> Iterator[bytes]:
    size = 0
    for key in keys:
        size += len(key)
        if size > MAX_ENTRIES_BYTES:
            raise UnfitKey(f"its entries have more than {MAX_ENTRIES_BYTES} bytes together")
        yield key


def _column(value: Any, by: int) -> Sequence[Any]:
    if value is UNSET or value is None:
        return (None,)
    if by == IndexField.BY_ITEM:
        if isinstance(value, list):
            return value
        if isinstance(value, dict):
            return [item for name, item in value.items() if not name.startswith("@")]
        raise UnfitKey("an index by item needs a list or a map")
    if by == IndexField.BY_MAP_KEY:
        if isinstance(value, dict):
            return [name for name in value if not name.startswith("@")]
        raise UnfitKey("an index by map key needs a map")
    return (value,)


_COLLECTIONS = frozenset(("EMBEDDEDLIST", "EMBEDDEDSET", "LINKLIST", "LINKSET", "LINKBAG"))
_MAPS = frozenset(("EMBEDDEDMAP", "LINKMAP"))
_LINKS = frozenset(("LINKLIST", "LINKSET", "LINKBAG", "LINKMAP"))


def complete(part: IndexField, declared: PropertyDefinition | None) -> None:
    """Set the missing parts of the definition: how the field is indexed, its key type, and its collation."""
    kind = upper_case(declared.type) if declared else ""
    if part.by == IndexField.BY_UNSPECIFIED:
        part.by = IndexField.BY_VALUE
        if kind in _COLLECTIONS:
            part.by = IndexField.BY_ITEM
        elif kind in _MAPS:
            part.by = IndexField.BY_MAP_KEY
    if not part.key_type:
        part.key_type = kind
        if part.by == IndexField.BY_MAP_KEY:
            part.key_type = "STRING"
        elif part.by == IndexField.BY_ITEM and declared:
            part.key_type = "LINK" if kind in _LINKS else declared.linked_type
    part.key_type = upper_case(part.key_type)
    if part.key_type not in KEY_TYPES:
        part.key_type = "ANY"
    if not part.collate:
        part.collate = (declared.collate if declared else "") or "default"
