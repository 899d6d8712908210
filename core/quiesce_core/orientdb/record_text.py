"""The general parser for one record of an export. Most records take the faster path in core/native/src/export."""

import binascii
import json
import re
from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

import msgspec

from quiesce.records.types import MAX_CLUSTER_ID, MAX_POSITION
from quiesce.v1.records_pb2 import RecordKind
from quiesce_core._native import reserved_key_error
from quiesce_core.orientdb.json_text import unmask_unsafe_byte_fields
from quiesce_core.orientdb.record_ids import TemporaryRidAllocator, format_rid
from quiesce_core.records.lossless_json import (
    JsonNumber,
    JsonPairs,
    drop_null_members,
    format_json,
    merge_field_types,
    merge_repeated_field_types,
    parse_json,
)

MAX_VERSION = (1 << 31) - 1

DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT
_BLOB = RecordKind.RECORD_KIND_BLOB
_ATTRIBUTES = frozenset({"@type", "@rid", "@version", "@class", "@fieldTypes"})
_BLOB_KEYS = _ATTRIBUTES | {"value"}
_SURROGATE = re.compile(rb"\\u[dD][89a-fA-F]")

_CLASS = re.compile(rb'\{"@class":("(?:[^"\\]|\\.)*+")')


class ExportedRecord(NamedTuple):
    """A record of an export.

    For a document, `body` is in the format of docs/formats/record.md. For a blob or flat record, it is the content.
    """

    cluster: int
    position: int
    version: int
    kind: RecordKind.ValueType
    body: bytes
    # The byte offset of the record in the uncompressed file.
    offset: int
    # Whether this is OrientDB's legacy ORecordFlat, a string without fields. It is exported in that form again.
    flat: bool = False

    @property
    def rid(self) -> str:
        """The record id as text."""
        return format_rid(self)

    @property
    def class_name(self) -> str:
        """The record's `@class`, or "" if it has none. The reader always makes it the first key of the body."""
        match = _CLASS.match(self.body) if self.kind == DOCUMENT else None
        return msgspec.json.decode(match[1], type=str) if match else ""


class RecordParseError(ValueError):
    """The text is not a valid record. The message gives the reason."""


class _AnyJsonObject(msgspec.Struct):
    """An empty target type, so that decoding validates a JSON object without building its values."""


_validate_json = msgspec.json.Decoder(_AnyJsonObject).decode


def has_lone_surrogate(text: bytes) -> bool:
    """Return whether any string in the JSON contains an unpaired surrogate, which is not valid Unicode."""
    if not _SURROGATE.search(text):
        return False
    try:
        # Lists of pairs keep all values of a repeated key.
        json.dumps(json.loads(text, object_pairs_hook=list), ensure_ascii=False).encode()
    except UnicodeEncodeError:
        return True
    return False


def _find_json_error(body: bytes) -> Exception | None:
    """Return the decoding error if a body is not valid UTF-8 JSON, otherwise None."""
    try:
        _validate_json(body)
        if not body.isascii():
            body.decode()
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        return error
    return None


def parse_record(
    text: bytes,
    offset: int,
    new_ids: TemporaryRidAllocator | None = None,
    on_lost_keys: Callable[[int], None] = lambda _: None,
) -> ExportedRecord:
    """Parse and validate one record of an export, and convert its body to the stored format.

    Args:
        text: exactly one JSON object.
        offset: the record's byte offset in the file, which is kept for error messages.
        new_ids: assigns an id if the record has no `@rid`. Without it, such a record is rejected.
        on_lost_keys: called with the number of extra keys dropped from a blob, which stores only its value.

    Raises:
        RecordParseError: the text is not a valid record.
    """
    try:
        # OrientDB 1.6 can write `"@fieldTypes":null` before the real list, also in an embedded document.
        fields = drop_null_members(parse_json(text), lambda key: key == "@fieldTypes")
    except (ValueError, RecursionError) as error:
        raise RecordParseError(str(error)) from error
    if not isinstance(fields, JsonPairs):
        raise RecordParseError("a record must be an object")
    # An attribute that is null counts as missing. A field that is null is data.
    values_by_name: dict[str, Any] = {key: item for key, item in fields if item is not None or key not in _ATTRIBUTES}

    # A missing id is allocated last, so that an invalid record does not use one up.
    allocator = new_ids if "@rid" not in values_by_name else None
    cluster, position = (-1, -1) if allocator else _parse_rid(values_by_name.get("@rid"))
    version = _parse_version(values_by_name.get("@version", JsonNumber("1")))
    if has_lone_surrogate(text):
        raise RecordParseError(
            f"record #{cluster}:{position} contains an unpaired surrogate, which is not valid Unicode"
        )
    if cluster > MAX_CLUSTER_ID or position > MAX_POSITION or not 0 <= version <= MAX_VERSION:
        _raise_out_of_range(cluster, position, version)

    match values_by_name.get("@type", "d"):
        # A document, vertex or edge.
        case "d" | "v" | "e":
            try:
                body = _build_document_body(fields, values_by_name)
            except RecursionError as error:
                raise RecordParseError(f"record #{cluster}:{position} is nested too deeply") from error
            fault = _find_json_error(body) or reserved_key_error(body)
            if fault is not None:
                raise RecordParseError(f"record #{cluster}:{position}: {fault}")
            if allocator:
                cluster, position = allocator.allocate_rid(values_by_name.get("@class") or "")
            return ExportedRecord(cluster, position, version, DOCUMENT, unmask_unsafe_byte_fields(body), offset)
        # A blob, or a legacy flat (text) record.
        case "b" | "f" as kind:
            on_lost_keys(len(values_by_name.keys() - _BLOB_KEYS))
            value = values_by_name.get("value")
            if value is None and "value" in values_by_name:
                # The record was saved without content.
                value = ""
            blob = _decode_blob_base64(value) if kind == "b" else _encode_flat_record(value)
            if allocator:
                cluster, position = allocator.allocate_rid("")
            return ExportedRecord(cluster, position, version, _BLOB, blob, offset, flat=kind == "f")
        case unknown_type:
            raise RecordParseError(f"record #{cluster}:{position} has the unknown type {unknown_type!r}")


def _check_field_types(value: Any) -> None:
    """Raise RecordParseError if @fieldTypes of a document or an embedded document is not a string."""
    if isinstance(value, JsonPairs):
        for key, item in value:
            if key == "@fieldTypes" and (not isinstance(item, str) or isinstance(item, JsonNumber)):
                raise RecordParseError("@fieldTypes must be a string")
            _check_field_types(item)
    elif isinstance(value, list):
        for item in value:
            _check_field_types(item)


def _build_document_body(fields: JsonPairs, values_by_name: dict[str, Any]) -> bytes:
    """Return the stored form of a document: `@class`, the fields, and then a single merged `@fieldTypes`."""
    class_name = values_by_name.get("@class")
    if not isinstance(class_name, str | None) or isinstance(class_name, JsonNumber):
        raise RecordParseError(f"@class must be a string, not {class_name}")
    _check_field_types(fields)
    types = [item for key, item in fields if key == "@fieldTypes"]
    body = JsonPairs([("@class", class_name)] if class_name is not None else [])
    # If a key is repeated, its last value wins, as in other JSON parsers.
    body += [(key, item) for key, item in values_by_name.items() if key not in _ATTRIBUTES]
    if types:
        body.append(("@fieldTypes", merge_field_types(types)))
    return format_json(merge_repeated_field_types(body)).encode("ascii")


def _parse_rid(rid: Any) -> tuple[int, int]:
    if rid is None:
        raise RecordParseError("a record has no @rid (import with --merge to assign a new id)")
    match = re.fullmatch(r"#(\d{1,5}):(\d{1,19})", rid) if isinstance(rid, str) else None
    if not match:
        raise RecordParseError(f"@rid must be a record id such as #12:3, not {rid!r}")
    return int(match[1]), int(match[2])


def _parse_version(value: Any) -> int:
    if not isinstance(value, JsonNumber) or not re.fullmatch(r"-?\d{1,10}", value):
        raise RecordParseError(f"@version must be an integer, not {value!r}")
    return int(value)


def _decode_blob_base64(value: Any) -> bytes:
    if not isinstance(value, str) or isinstance(value, JsonNumber):
        raise RecordParseError("the value of a blob must be a base64 string")
    try:
        return binascii.a2b_base64(value, strict_mode=True) if value else b""
    except (binascii.Error, ValueError) as error:
        raise RecordParseError(f"the value of a blob is not base64: {error}") from error


def _encode_flat_record(value: Any) -> bytes:
    if not isinstance(value, str) or isinstance(value, JsonNumber):
        raise RecordParseError("the value of a flat record must be a string")
    try:
        return value.encode()
    except UnicodeEncodeError as error:
        raise RecordParseError(str(error)) from error


def _raise_out_of_range(cluster: int, position: int, version: int) -> NoReturn:
    raise RecordParseError(f"record id #{cluster}:{position} or version {version} is out of range")
