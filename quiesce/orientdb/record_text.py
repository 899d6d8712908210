"""Parse the text of one record in an export, whatever its form. Slow; most records use native/src/export instead."""

from __future__ import annotations

import binascii
import json
import re
from typing import Any, NamedTuple, NoReturn

import msgspec

from quiesce._native import reserved_key_error
from quiesce.orientdb.json_text import (
    Number,
    Pairs,
    merge_field_types,
    one_field_types,
    parse_json,
    restore_traps,
    to_json,
)
from quiesce.orientdb.record_ids import NewIds, rid_text
from quiesce.records.types import MAX_CLUSTER_ID, MAX_POSITION
from quiesce.v1.record_pb2 import RecordKind


class Irregularities:
    """Counts irregularities by their description."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}

    def note(self, what: str, count: int = 1) -> None:
        """Add `count` to the irregularity `what`."""
        if count:
            self.counts[what] = self.counts.get(what, 0) + count


LARGEST_VERSION = (1 << 31) - 1

DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT
_BLOB = RecordKind.RECORD_KIND_BLOB
_BLOB_KEYS = frozenset({"@type", "@rid", "@version", "@class", "@fieldTypes", "value"})
# The name of this irregularity.
LOST_BLOB_KEYS = "keys of blobs that are left out"
_SURROGATE = re.compile(rb"\\u[dD][89a-fA-F]")
_CONSTANT = re.compile(rb"[:\[, \t\r\n](-?Infinity|NaN)[,\]} \t\r\n]")

_CLASS = re.compile(rb'\{"@class":("(?:[^"\\]|\\.)*+")')


class ExportedRecord(NamedTuple):
    """A record of an export.

    `body` has the format of docs/formats/record.md. For a blob or an old flat record of OrientDB, it is the content.
    """

    cluster: int
    position: int
    version: int
    kind: RecordKind.ValueType
    body: bytes
    # The byte offset of the record in the unpacked file.
    byte: int
    # OrientDB's ORecordFlat: a string without fields. An export writes it in the same form again.
    flat: bool = False

    @property
    def rid(self) -> str:
        """The record id as text."""
        return rid_text(self)

    @property
    def class_name(self) -> str:
        """The `@class` of a record that was read from a file, where it is the first key; "" if it has none."""
        match = _CLASS.match(self.body) if self.kind == DOCUMENT else None
        return msgspec.json.decode(match[1], type=str) if match else ""


class NotARecord(ValueError):
    """The text is JSON, or almost, but not a record. The message says why."""


class _Anything(msgspec.Struct):
    """The target type of a decoder that checks JSON and builds nothing."""


_check = msgspec.json.Decoder(_Anything).decode


def has_half_pair(text: bytes) -> bool:
    """Whether a string in JSON text contains half of a surrogate pair, which is not a character."""
    if not _SURROGATE.search(text):
        return False
    try:
        # Lists of pairs keep all values of a repeated key.
        json.dumps(json.loads(text, object_pairs_hook=list), ensure_ascii=False).encode()
    except UnicodeEncodeError:
        return True
    return False


def _fault(body: bytes) -> Exception | None:
    """Return the error that shows that a body is not JSON in UTF-8, or None."""
    try:
        _check(body)
        if not body.isascii():
            body.decode()
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        return error
    return None


def parse_record(
    text: bytes, byte: int, irregularities: Irregularities, new_ids: NewIds | None = None
) -> ExportedRecord:
    """Parse the text of one record completely, and write its body again in the stored format.

    `text` must be exactly one JSON object. `new_ids` gives ids to records that have none. Without it, they are refused.

    Raises:
        NotARecord: the text is not a record.
    """
    try:
        fields = parse_json(text)
    except (ValueError, RecursionError) as error:
        raise NotARecord(str(error)) from error
    if not isinstance(fields, Pairs):
        raise NotARecord("a record must be an object")
    named: dict[str, Any] = dict(fields)
    new = new_ids if "@rid" not in named else None
    cluster, position = (-1, -1) if new else _record_id(named.get("@rid"))
    version = _integer(named.get("@version", Number("1")))
    if has_half_pair(text):
        raise NotARecord(f"record #{cluster}:{position}: half of a surrogate pair, which is no character")
    irregularities.note("bare NaN and infinities", len(_CONSTANT.findall(text)))
    if cluster > MAX_CLUSTER_ID or position > MAX_POSITION or not 0 <= version <= LARGEST_VERSION:
        _refuse_id(cluster, position, version)
    match named.get("@type", "d"):
        case "d" | "v" | "e":
            try:
                body = _document(fields, named)
            except RecursionError as error:
                raise NotARecord(f"record #{cluster}:{position} is nested too deeply") from error
            fault = _fault(body) or reserved_key_error(body)
            if fault is not None:
                raise NotARecord(f"record #{cluster}:{position}: {fault}")
            if new:
                cluster, position = new.next(named.get("@class") or "")
            return ExportedRecord(cluster, position, version, DOCUMENT, restore_traps(body), byte)
        case "b" | "f" as kind:
            irregularities.note(LOST_BLOB_KEYS, len(named.keys() - _BLOB_KEYS))
            value = named.get("value")
            blob = _base64(value) if kind == "b" else _flat(value)
            if new:
                cluster, position = new.next("")
            return ExportedRecord(cluster, position, version, _BLOB, blob, byte, flat=kind == "f")
        case other:
            raise NotARecord(f"record #{cluster}:{position} is of the unknown type {other!r}")


def _check_types(value: Any) -> None:
    """Raise NotARecord if @fieldTypes of a document or an embedded document is not a string."""
    if isinstance(value, Pairs):
        for key, item in value:
            if key == "@fieldTypes" and (not isinstance(item, str) or isinstance(item, Number)):
                raise NotARecord("@fieldTypes is no string")
            _check_types(item)
    elif isinstance(value, list):
        for item in value:
            _check_types(item)


def _document(fields: Pairs, named: dict[str, Any]) -> bytes:
    class_name = named.get("@class")
    if not isinstance(class_name, str | None) or isinstance(class_name, Number):
        raise NotARecord(f"@class is no string: {class_name}")
    _check_types(fields)
    types = [item for key, item in fields if key == "@fieldTypes"]
    body = Pairs([("@class", class_name)] if class_name is not None else [])
    leave_out = {"@type", "@rid", "@version", "@class", "@fieldTypes"}
    # The last value of a repeated key counts, as in every JSON parser.
    body += [(key, item) for key, item in named.items() if key not in leave_out]
    if types:
        body.append(("@fieldTypes", merge_field_types(types)))
    return to_json(one_field_types(body)).encode("ascii")


def _record_id(rid: Any) -> tuple[int, int]:
    if rid is None:
        raise NotARecord("a record has no @rid (an import with --merge gives it a new id)")
    found = re.fullmatch(r"#(\d{1,5}):(\d{1,19})", rid) if isinstance(rid, str) else None
    if not found:
        raise NotARecord(f"no record id: @rid is {rid!r}")
    return int(found[1]), int(found[2])


def _integer(value: Any) -> int:
    if not isinstance(value, Number) or not re.fullmatch(r"-?\d{1,10}", value):
        raise NotARecord(f"@version is no integer: {value!r}")
    return int(value)


def _base64(value: Any) -> bytes:
    if not isinstance(value, str) or isinstance(value, Number):
        raise NotARecord("a blob has no value in base64")
    try:
        return binascii.a2b_base64(value, strict_mode=True) if value else b""
    except (binascii.Error, ValueError) as error:
        raise NotARecord(f"the value of a blob is not base64: {error}") from error


def _flat(value: Any) -> bytes:
    if not isinstance(value, str) or isinstance(value, Number):
        raise NotARecord("a flat record has no value")
    try:
        return value.encode()
    except UnicodeEncodeError as error:
        raise NotARecord(str(error)) from error


def _refuse_id(cluster: int, position: int, version: int) -> NoReturn:
    raise NotARecord(f"record id #{cluster}:{position} or version {version} is out of range")
