"""Reads and replaces single fields of a body. The other fields are not decoded, and keep their exact text."""

import functools
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from quiesce.errors import InvalidDocument
from quiesce.records.decoding import MAX_FIELD_TYPES_BYTES, choose_field_decoder, decode_document, split_document
from quiesce.records.encoding import encode_columns, encode_document
from quiesce.records.shapes import SHAPE_SEPARATOR, parse_field_types
from quiesce.records.temporary_ids import keep_temporary_links
from quiesce.records.types import Document

_encode_json = msgspec.json.Encoder().encode


class BodyEditor:
    """A body that `decode_document` accepts.

    Attributes:
        fields: the JSON of each field, including `@class`.
    """

    __slots__ = ("_body", "_field_types", "fields")

    def __init__(self, body: bytes) -> None:
        self._body = body
        self.fields = split_document(body)
        self._field_types = bytes(self.fields.pop("@fieldTypes", b""))

    def decode_field(self, name: str) -> Any:
        """Return the value of a field that exists."""
        if len(self._field_types) > MAX_FIELD_TYPES_BYTES or "=" in name:
            return decode_document(self._body)[name]
        return choose_field_decoder(self._field_types, name)(bytes(self.fields[name]))

    def encode_with(self, values: Mapping[str, Any], first_names: Sequence[str] = ()) -> bytes:
        """Return the body with some fields set. The fields in `first_names`, which must exist then, come first.

        Raises:
            InvalidDocument: a value cannot be encoded.
        """
        return self._encode({**dict.fromkeys(first_names), **self.fields, **values}, values, "the write")

    def encode_assigned(self, document: Mapping[str, Any], assigned_names: Container[str], where: str) -> bytes:
        """Return the body of `document`, in which each field that was not assigned has its stored text and type.

        Raises:
            InvalidDocument: a new value cannot be encoded. The error refers to the record as `where`.
        """
        values = {name: value for name, value in document.items() if name in assigned_names or name not in self.fields}
        return self._encode(document, values, where)

    def encode_changed(self, old: Mapping[str, Any], new: Mapping[str, Any], where: str) -> bytes:
        """Like `encode_assigned`, for the fields of `new` that differ from `old`, which was decoded from the body."""
        changed_names = {name for name, value in new.items() if name not in old or not is_same_field(old[name], value)}
        return self.encode_assigned(new, changed_names, where)

    def _encode(self, names: Iterable[str], values: Mapping[str, Any], where: str) -> bytes:
        """Return a body with the fields `names`. Those that are not in `values` are copied."""
        encoded = encode_document(values, where=where)
        new_fields = split_document(encoded)
        if b":-" in encoded:
            for name in values.keys() & self.fields.keys():
                new_fields[name] = msgspec.Raw(keep_temporary_links(bytes(self.fields[name]), bytes(new_fields[name])))
        new_types = bytes(new_fields.pop("@fieldTypes", b""))
        texts = self.fields | new_fields
        # The encoder omits a `@class` that is None.
        fields: dict[str, Any] = {name: texts[name] for name in names if name in texts}
        is_short = len(self._field_types) + len(new_types) <= MAX_FIELD_TYPES_BYTES
        merge = _merge_cached_field_types if is_short else _merge_field_types
        if field_types := merge(tuple(fields), self._field_types, tuple(values), new_types):
            fields["@fieldTypes"] = field_types
        return _encode_json(fields)


class BodyTemplate:
    """Repeats an edit that only added constant fields and changed type codes, on bodies with the same field names."""

    __slots__ = ("_field_types", "_fields")

    def __init__(self, edited: bytes, own_names: Container[str]) -> None:
        fields = split_document(edited)
        # A Raw is copied, because it would keep the whole body in memory.
        self._field_types = fields.pop("@fieldTypes", msgspec.Raw()).copy()
        self._fields = {name: None if name in own_names else text.copy() for name, text in fields.items()}

    def fill(self, body: bytes) -> bytes:
        """Return the body with the edit applied."""
        fields = self._fields | split_document(body)
        fields.pop("@fieldTypes", None)
        if self._field_types:
            fields["@fieldTypes"] = self._field_types
        return _encode_json(fields)


def is_same_field(left: Any, right: Any) -> bool:
    """Return whether two values would be stored alike. Unlike `==`, this tells 1 from True, `Long(1)` and 1.0."""
    if left is right:
        return True
    try:
        return encode_columns({"value": left}, where="") == encode_columns({"value": right}, where="")
    except InvalidDocument, RecursionError:
        # Other clients can store values that this client cannot encode.
        return type(left) in (dict, list, Document) and type(left) is type(right) and left == right


def _merge_field_types(names: tuple[str, ...], old_json: bytes, new_names: tuple[str, ...], new_json: bytes) -> str:
    """Return the `@fieldTypes` for the fields `names`, with the entries for `new_names` taken from `new_json`."""
    old_types, new_types = (
        parse_field_types(msgspec.json.decode(text) if text.startswith(b'"') else "", dict.fromkeys(names))
        for text in (old_json, new_json)
    )
    entries = []
    for name in names:
        codes, shapes = new_types if name in new_names else old_types
        if name in codes:
            entries.append(f"{name}={codes[name]}")
        if name in shapes:
            entries.append(f"{name}{SHAPE_SEPARATOR}{shapes[name]}")
    return ",".join(entries)


_merge_cached_field_types = functools.lru_cache(256)(_merge_field_types)  # noqa: TID251 - cheap
