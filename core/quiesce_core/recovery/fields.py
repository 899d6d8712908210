"""Compares and copies the top-level fields of stored records. This module does no I/O.

Diff, recover and undo all use `list_different_fields`, so they agree on whether a field differs. When some fields of a
record are replaced, the other fields are preserved byte for byte.
"""

import contextlib
import functools
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from quiesce.errors import InvalidDocument, InvalidRequest
from quiesce.records import RawRecord, RecordKind, decode_document, encode_columns
from quiesce.records.schema import Schema
from quiesce.records.shapes import SHAPE_SEPARATOR
from quiesce.v1.history_pb2 import RecordVersion
from quiesce.v1.recovery_job_pb2 import PlannedRecord
from quiesce_core.records.differences import Difference, diff_documents
from quiesce_core.records.display import MISSING, ChangeTexts, format_change, truncate_text

_FIELD_TYPES = "@fieldTypes"
# These keys may appear in a body, but have no meaning there.
_IGNORED_KEYS = ("@type", "@version", "@rid")
# A blob is treated as a record with a single field of this name.
_BLOB_FIELD = "value"
# The maximum number of fields that a message shows per record.
_SHOWN_FIELDS = 20
# Tracing or planning one record compares and copies the fields of the same few versions several times.
_CACHED_BODIES = 4
_decode_raw_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class StoredField(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A field's JSON value, and its `@fieldTypes` entries without the field name, such as `=c`."""

    value: bytes
    types: tuple[str, ...] = ()


class FieldDifference(NamedTuple):
    """A field's old and new value, as JSON for programs, and as text for people."""

    name: str
    json: ChangeTexts
    text: ChangeTexts


class StoredFields(msgspec.Struct, frozen=True, gc=False):
    """The fields of a record, with values that are not decoded. The dicts are cached, so never modify them."""

    values: dict[str, msgspec.Raw]
    # The `@fieldTypes` entries, as in `StoredField`.
    types: dict[str, tuple[str, ...]]

    def get(self, name: str) -> StoredField | None:
        """Return one field, or None if it is missing."""
        value = self.values.get(name)
        return None if value is None else StoredField(bytes(value), self.types.get(name, ()))

    def encode_with(self, replacements: Mapping[str, StoredField | None]) -> bytes:
        """Return the body of a document with these fields, after replacing or adding some. None removes a field."""
        values: dict[str, msgspec.Raw | str] = {**self.values}
        types = self.types.copy()
        for name, field in replacements.items():
            types.pop(name, None)
            if field is None:
                values.pop(name, None)
            else:
                values[name] = msgspec.Raw(field.value)
                if field.types:
                    types[name] = field.types
        if types and (entries := [name + entry for name in values for entry in types.get(name, ())]):
            values[_FIELD_TYPES] = ",".join(entries)
        return msgspec.json.encode(values)


_NO_FIELDS = StoredFields({}, {})


def read_fields(record: RawRecord | None) -> StoredFields:
    """Return the fields of a record. A missing record has none, and a blob has one."""
    if record is None:
        return _NO_FIELDS
    if record.kind is RecordKind.BLOB:
        return StoredFields({_BLOB_FIELD: msgspec.Raw(msgspec.json.encode(record.body))}, {_BLOB_FIELD: ("=b",)})
    return split_body(record.body)


@functools.lru_cache(_CACHED_BODIES)  # noqa: TID251 - cheap
def split_body(body: bytes) -> StoredFields:
    """Split a document body into its fields, each with its `@fieldTypes` entries."""
    values = _decode_raw_fields(body)
    field_types = msgspec.json.decode(values.pop(_FIELD_TYPES)) if _FIELD_TYPES in values else None
    entries = field_types.split(",") if isinstance(field_types, str) else ()
    types: dict[str, tuple[str, ...]] = {}
    for entry in entries:
        name, separator, _ = entry.partition(SHAPE_SEPARATOR)
        if not separator or name not in values:
            # Split at the last `=`, because names may contain `=` in exports of OrientDB 1.7 and earlier.
            name = entry.rpartition("=")[0]
        types[name] = (*types.get(name, ()), entry[len(name) :])
    for name in _IGNORED_KEYS:
        if name in values:
            del values[name]
    return StoredFields(values, types)


def copy_fields(record: RawRecord, source: RawRecord, names: Collection[str]) -> RawRecord:
    """Return `record` with the named fields copied from `source`. Fields missing from `source` are removed."""
    if not names:
        return record
    source_fields = read_fields(source)
    return replace_fields(record, {name: source_fields.get(name) for name in names})


def replace_fields(record: RawRecord, values: Mapping[str, StoredField | None]) -> RawRecord:
    """Return `record` with the given field values, or the same object if there are none. None removes a field."""
    if not values:
        return record
    body = read_fields(record).encode_with(values)
    if record.kind is RecordKind.BLOB:
        body = msgspec.json.decode(_decode_raw_fields(body)[_BLOB_FIELD], type=bytes)
    return RawRecord(record.rid, record.version, record.kind, body)


def list_different_fields(
    before: RawRecord | None, after: RawRecord | None, names: Iterable[str] | None = None
) -> list[str]:
    """Return the fields whose value or type differs, optionally only among `names`. Pass None for a missing record."""
    if before is not None and after is not None and before.body == after.body:
        return []
    old = read_fields(before)
    new = read_fields(after)
    has_same_types = old.types == new.types
    different_names = []
    for name in new.values | old.values if names is None else names:
        if old.values.get(name) != new.values.get(name) or not has_same_types:
            old_field = old.get(name)
            new_field = new.get(name)
            if old_field != new_field and (
                old_field is None or new_field is None or _differ_in_value(old_field, new_field)
            ):
                different_names.append(name)
    return different_names


def list_removed_fields(before: RawRecord, after: RawRecord, names: Iterable[str]) -> list[str]:
    """Return the fields among `names` that have a value in `before`, but are missing or null in `after`."""
    return [name for name in names if _has_value(before, name) and not _has_value(after, name)]


def _has_value(record: RawRecord, name: str) -> bool:
    field = read_fields(record).get(name)
    return field is not None and field.value != b"null"


def compare_fields(
    before: RawRecord | None, after: RawRecord | None, schema: Schema, names: Iterable[str] | None = None
) -> Iterator[FieldDifference]:
    """Yield the fields of `list_different_fields` with their values, for display in the time zone of `schema`."""
    for name in list_different_fields(before, after, names):
        old = read_fields(before).get(name)
        new = read_fields(after).get(name)
        json = ChangeTexts(_format_json(old, new), _format_json(new, old))
        try:
            text = format_change(_decode_field(old), _decode_field(new), schema)
        except InvalidDocument, InvalidRequest:
            # A value that the console cannot show must not prevent the undo that would correct it.
            text = json
        yield FieldDifference(name, json, text)


def _decode_field(field: StoredField | None) -> Any:
    return MISSING if field is None else decode_document(_NO_FIELDS.encode_with({"value": field}))["value"]


def _format_json(field: StoredField | None, other: StoredField | None) -> str:
    """Return a value as JSON. Its type is appended if nothing else distinguishes it from `other`."""
    if field is None:
        return ""
    json = field.value.decode(errors="ignore")
    if field.types and other is not None and field.value == other.value:
        type_codes = ",".join(field.types).lstrip("=")
        return f"{json} (type {type_codes})"
    return json


def add_field_changes(message: PlannedRecord | RecordVersion, differences: Iterable[FieldDifference]) -> None:
    """Add field differences to a message, shortened so that the message stays below 13 KiB."""
    # Omit @class for a created or deleted record, because the caller already knows its class.
    fields = [field for field in differences if field.name != "@class" or all(field.json)]
    for field in fields[:_SHOWN_FIELDS]:
        change = message.fields.add(name=truncate_text(field.name))
        change.before, change.after = field.json.shorten()
        change.before_text, change.after_text = field.text.shorten()
    message.more_fields = len(fields[_SHOWN_FIELDS:])


def diff_bodies(before: bytes, after: bytes, rid: str = "") -> Iterator[Difference]:
    """Yield each difference between two documents with its path, including differences in nested values."""
    # A recovery may put the edges of a vertex back in a different order.
    return diff_documents(rid, _normalise_body(before), _normalise_body(after), bag_order=False)


def _differ_in_value(old: StoredField, new: StoredField) -> bool:
    """Return whether two fields with different bytes really differ. They may not, if a client re-encoded one."""
    if _differ_as_json(old, new):
        return True
    return any(diff_bodies(_NO_FIELDS.encode_with({"value": old}), _NO_FIELDS.encode_with({"value": new})))


def _differ_as_json(old: StoredField, new: StoredField) -> bool:
    """Return True if plain JSON decoding proves that two fields differ. This is much faster than a diff."""
    try:
        old_value = msgspec.json.decode(old.value)
        new_value = msgspec.json.decode(new.value)
    except msgspec.MsgspecError:
        return False
    if type(old_value) is not type(new_value) or old_value == new_value:
        return False
    # A type can give two spellings the same meaning, such as "NaN" and "NaNd", or two orders of a set.
    has_types = bool(old.types or new.types)
    if isinstance(old_value, list | dict):
        # Embedded documents have their own types, in keys that begin with `@`.
        return not (has_types or b'"@' in old.value or b'"@' in new.value)
    if isinstance(old_value, str):
        return not has_types
    return isinstance(old_value, int) or old.types == new.types


def _normalise_body(body: bytes) -> bytes:
    """Re-encode a document the way this client does. For example, `1.0E3` becomes `1000.0`, with its type."""
    # Other clients can store values that this client cannot encode.
    with contextlib.suppress(InvalidDocument):
        return encode_columns(decode_document(body), where="a comparison")
    return body
