"""The top-level fields of stored records: which of them differ, and how one record gets those of another. Pure.

Diff, recover and undo all ask `compare_fields` whether a field differs. Fields that are not replaced keep their bytes.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from os.path import commonprefix
from typing import NamedTuple

import msgspec

from quiesce.errors import InvalidDocument
from quiesce.records import RawRecord, RecordKind, decode_document, encode_columns
from quiesce.records.shapes import SHAPE_SEPARATOR
from quiesce.v1.history_pb2 import RecordVersion
from quiesce.v1.recovery_job_pb2 import PlannedRecord
from quiesce_core.records.differences import Difference, diff_documents

_FIELD_TYPES = "@fieldTypes"
# A body may have these keys, and they mean nothing.
_IGNORED_KEYS = ("@type", "@version", "@rid")
# The name of the only field of a blob.
_BLOB_FIELD = "value"
# A message shows so many fields of a record, and so many bytes of a name or a value.
_SHOWN_FIELDS = 20
_SHOWN_BYTES = 120
# So much of what two values have in common is shown on each side of their difference.
_CONTEXT_BYTES = 16
_ELLIPSIS = "…".encode()
_decode_raw_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class StoredField(NamedTuple):
    """A value as JSON, and its entries in `@fieldTypes` without its name, such as `=c`."""

    value: bytes
    types: tuple[str, ...] = ()


class FieldDifference(NamedTuple):
    """A field with two values, as JSON for people. Empty: the field is missing."""

    name: str
    before: bytes
    after: bytes


def read_fields(record: RawRecord | None) -> dict[str, StoredField]:
    """Return the fields of a record. A missing record has none, and a blob has one."""
    if record is None:
        return {}
    if record.kind is RecordKind.BLOB:
        return {_BLOB_FIELD: StoredField(msgspec.json.encode(record.body), ("=b",))}
    return split_body(record.body)


def split_body(body: bytes) -> dict[str, StoredField]:
    """Return the fields of a document."""
    values = _decode_raw_fields(body)
    entries = msgspec.json.decode(values.pop(_FIELD_TYPES, b"null"))
    types: dict[str, tuple[str, ...]] = {}
    for entry in entries.split(",") if isinstance(entries, str) else ():
        name, separator, _ = entry.partition(SHAPE_SEPARATOR)
        # In exports up to 1.7, names may contain `=`.
        name = name if separator and name in values else entry.rpartition("=")[0]
        types[name] = (*types.get(name, ()), entry[len(name) :])
    return {
        name: StoredField(bytes(value), types.get(name, ()))
        for name, value in values.items()
        if name not in _IGNORED_KEYS
    }


def join_fields(fields: Mapping[str, StoredField]) -> bytes:
    """Return the body of a document with these fields."""
    values: dict[str, object] = {name: msgspec.Raw(field.value) for name, field in fields.items()}
    if entries := [name + entry for name, field in fields.items() for entry in field.types]:
        values[_FIELD_TYPES] = ",".join(entries)
    return msgspec.json.encode(values)


def copy_fields(record: RawRecord, source: RawRecord, names: Collection[str]) -> RawRecord:
    """Return a record with some fields as in another state of it. Those that `source` lacks are removed."""
    source_fields = read_fields(source) if names else {}
    return replace_fields(record, {name: source_fields.get(name) for name in names})


def replace_fields(record: RawRecord, values: Mapping[str, StoredField | None]) -> RawRecord:
    """Return a record with other values of some fields. None removes a field."""
    if not values:
        return record
    fields = {name: field for name, field in {**read_fields(record), **values}.items() if field is not None}
    if record.kind is RecordKind.BLOB:
        return replace(record, body=msgspec.json.decode(fields[_BLOB_FIELD].value, type=bytes))
    return replace(record, body=join_fields(fields))


def compare_fields(
    before: RawRecord | None, after: RawRecord | None, names: Collection[str] | None = None
) -> Iterator[FieldDifference]:
    """Yield each field, or each of `names`, whose value or type differs. None is a missing record."""
    if before is not None and after is not None and before.body == after.body:
        return
    old_fields = read_fields(before)
    new_fields = read_fields(after)
    for name in {**new_fields, **old_fields} if names is None else names:
        old = old_fields.get(name)
        new = new_fields.get(name)
        if old != new and (old is None or new is None or _has_other_value(old, new)):
            yield FieldDifference(name, _format_value(old, new), _format_value(new, old))


def _format_value(field: StoredField | None, other: StoredField | None) -> bytes:
    """Return a value as JSON. It is followed by its type if only that tells it from the other value."""
    if field is None:
        return b""
    shows_type = field.types and other is not None and field.value == other.value
    return field.value + (f" (type {','.join(field.types).lstrip('=')})".encode() if shows_type else b"")


def add_field_changes(message: PlannedRecord | RecordVersion, differences: Iterable[FieldDifference]) -> None:
    """Show differences in a message, which stays below 8 KiB."""
    # The caller knows the class of a new or a deleted record.
    fields = [field for field in differences if field.name != "@class" or (field.before and field.after)]
    for name, before, after in fields[:_SHOWN_FIELDS]:
        before_text, after_text = map(_shorten, _cut_common_ends(before, after))
        message.fields.add(name=_shorten(name.encode()), before=before_text, after=after_text)
    message.more_fields = len(fields[_SHOWN_FIELDS:])


def _cut_common_ends(*values: bytes) -> list[bytes]:
    """Replace a long common beginning and end of some values by `…`, so that their difference is visible."""
    prefix_bytes = len(commonprefix(values))  # noqa: RUF071 — no paths
    suffix_bytes = len(commonprefix([value[prefix_bytes:][::-1] for value in values]))  # noqa: RUF071 — no paths
    head, tail = (size - _CONTEXT_BYTES if size > 2 * _CONTEXT_BYTES else 0 for size in (prefix_bytes, suffix_bytes))
    return [_ELLIPSIS * bool(head) + value[head : len(value) - tail] + _ELLIPSIS * bool(tail) for value in values]


def _shorten(text: bytes) -> str:
    return (text if len(text) <= _SHOWN_BYTES else text[:_SHOWN_BYTES] + _ELLIPSIS).decode(errors="ignore")


def diff_bodies(before: bytes, after: bytes, rid: str = "") -> Iterator[Difference]:
    """Yield the path of each difference between two documents, also inside their fields."""
    # A recovery may put the edges of a vertex back in another order.
    return diff_documents(rid, _normalise_body(before), _normalise_body(after), bag_order=False)


def _has_other_value(old: StoredField, new: StoredField) -> bool:
    """Compare two values whose bytes differ. SQL writes a whole record again, so that alone proves nothing."""
    # An UPDATE may have changed millions of records. Most differ in a simple value, which is much faster to see.
    # With a type, two texts can mean one value, as "NaN" and "NaNd" do.
    if old.types == new.types and old.value[0] not in (b'[{"' if old.types else b"[{"):
        with contextlib.suppress(msgspec.MsgspecError):
            old_value, new_value = msgspec.json.decode(old.value), msgspec.json.decode(new.value)
            if type(old_value) is type(new_value) and old_value != new_value:
                return True
    return any(diff_bodies(join_fields({"value": old}), join_fields({"value": new})))


def _normalise_body(body: bytes) -> bytes:
    """Return a document as this client would write it. SQL does that too: `1.0E3` becomes `1000.0`, with its type."""
    # Other clients can store values that this one cannot write.
    with contextlib.suppress(InvalidDocument):
        return encode_columns(decode_document(body), where="a comparison")
    return body
