"""Reads and replaces single fields of a body. The other fields are not decoded, and keep their exact text."""

import functools
from collections.abc import Container, Mapping, Sequence
from typing import Any

import msgspec

from quiesce.records.decoding import MAX_FIELD_TYPES_BYTES, choose_field_decoder, decode_document, split_document
from quiesce.records.encoding import encode_document
from quiesce.records.shapes import SHAPE_SEPARATOR, parse_field_types
from quiesce.records.temporary_ids import keep_temporary_links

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
        encoded = encode_document(values)
        new_fields = split_document(encoded)
        if b":-" in encoded:
            for name in values.keys() & self.fields.keys():
                new_fields[name] = msgspec.Raw(keep_temporary_links(bytes(self.fields[name]), bytes(new_fields[name])))
        new_types = bytes(new_fields.pop("@fieldTypes", b""))
        fields: dict[str, Any] = {**dict.fromkeys(first_names), **self.fields, **new_fields}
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
