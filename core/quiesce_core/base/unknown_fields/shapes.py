"""Tells the known parts of a JSON document from the unknown ones, by the type that the document is decoded to.

A shape mirrors one type. `strip` removes what this version does not know, before the document is decoded. `merge` puts
it back when the document is written, but only into objects and entries that still exist.

An unknown enum value cannot be decoded. It hides the nearest optional field, list entry or map entry that contains it.
A hidden part is stripped and put back as a whole.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, cast

import msgspec
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from msgspec import inspect

from quiesce_core.base.unknown_fields.messages import decode_message, encode_message

_KEY_PATHS = "key_paths"
_MESSAGE_TYPE = "message_type"


def keyed_by(*paths: str) -> msgspec.Meta:
    """Annotate a list with the fields that identify an entry while it moves or changes, like Kubernetes' `listMapKey`.

    A path consists of field names and tuple positions, separated by dots, such as `report.cluster_id`.
    """
    return msgspec.Meta(extra={_KEY_PATHS: paths})


def serialized(message_type: type[Message]) -> msgspec.Meta:
    """Annotate a `bytes` field with the type of the protobuf message that it contains."""
    return msgspec.Meta(extra={_MESSAGE_TYPE: message_type})


class JsonShape:
    """A value without parts that could be unknown. Values of the wrong type pass, so that the decoder reports them."""

    def strip(self, stored: Any) -> Any:
        """Return a stored value without its unknown parts. Raises ValueError if the value as a whole is unknown."""
        return stored

    def merge(self, stored: Any, read: Any, updated: Any) -> Any:  # noqa: ARG002 - for the subclasses
        """Return `updated` with the unknown parts of `stored`. `read` is `stored` after decoding and encoding it."""
        return updated

    def is_hidden(self, stored: Any) -> bool:
        """Return whether a stored value is unknown as a whole."""
        try:
            self.strip(stored)
        except ValueError:
            return True
        return False


_PLAIN = JsonShape()


@dataclass(frozen=True)
class _Enum(JsonShape):
    values: tuple[object, ...]

    def strip(self, stored: Any) -> Any:
        if stored is not None and stored not in self.values:
            raise ValueError(f"`{stored}` is not one of the values that this version knows")
        return stored


@dataclass(frozen=True)
class _SerializedMessage(JsonShape):
    message_type: type[Message]

    def merge(self, stored: Any, read: Any, updated: Any) -> Any:  # noqa: ARG002 - it equals `stored`
        return updated and encode_message(decode_message(self.message_type, updated), stored)


@dataclass(frozen=True)
class _Object(JsonShape):
    """An object with named fields, or a map, in which every name has the shape `map_values`."""

    fields: Mapping[str, JsonShape]
    required: frozenset[str] = frozenset()
    map_values: JsonShape | None = None

    def strip(self, stored: Any) -> Any:
        if not isinstance(stored, dict):
            return stored
        known = {}
        for name, value in stored.items():
            if shape := self.fields.get(name, self.map_values):
                try:
                    known[name] = shape.strip(value)
                except ValueError:
                    if name in self.required:
                        raise
        return known

    def merge(self, stored: Any, read: Any, updated: Any) -> Any:
        if stored is None or updated is None:
            return updated
        read = read or {}
        merged = dict(updated)
        for name, value in stored.items():
            shape = self.fields.get(name, self.map_values)
            # A hidden field was read as its default. It stays unless the caller has chosen another value.
            if shape is None or (updated.get(name) == read.get(name) and shape.is_hidden(value)):
                merged[name] = value
            elif name in updated:
                merged[name] = shape.merge(value, read.get(name), updated[name])
        return merged


@dataclass(frozen=True)
class _Tuple(JsonShape):
    """An array whose positions have meanings. A later version may append positions."""

    items: Sequence[JsonShape]

    def strip(self, stored: Any) -> Any:
        if not isinstance(stored, list):
            return stored
        return [shape.strip(item) for shape, item in zip(self.items, stored, strict=False)]

    def merge(self, stored: Any, read: Any, updated: Any) -> Any:
        if stored is None or read is None or updated is None:
            return updated
        merged = [shape.merge(*items) for shape, *items in zip(self.items, stored, read, updated, strict=False)]
        # An earlier version may have stored fewer positions, and a later version more.
        return merged + updated[len(merged) :] + stored[len(self.items) :]


@dataclass(frozen=True)
class _List(JsonShape):
    """An array of entries. Without `key_paths`, an entry is identified by all of its known content."""

    entry: JsonShape
    key_paths: Sequence[str] = ()

    def strip(self, stored: Any) -> Any:
        if not isinstance(stored, list):
            return stored
        known = []
        for entry in stored:
            try:
                known.append(self.entry.strip(entry))
            except ValueError:
                continue
        return known

    def merge(self, stored: Any, read: Any, updated: Any) -> Any:
        if stored is None or updated is None:
            return updated
        visible: list[Any] = []
        hidden: list[Any] = []
        for entry in stored:
            (hidden if self.entry.is_hidden(entry) else visible).append(entry)

        # Entries with equal keys are matched in their order.
        candidates: dict[bytes, list[tuple[Any, Any]]] = {}
        for stored_entry, read_entry in zip(visible, read or (), strict=False):
            candidates.setdefault(self._encode_key(read_entry), []).append((stored_entry, read_entry))
        merged = []
        for entry in updated:
            matches = candidates.get(self._encode_key(entry))
            merged.append(self.entry.merge(*matches.pop(0), entry) if matches else entry)
        return merged + hidden

    def _encode_key(self, entry: Any) -> bytes:
        key = [_follow_path(entry, path) for path in self.key_paths] or entry
        return msgspec.json.encode(key, order="sorted")


def _follow_path(value: Any, path: str) -> Any:
    for step in path.split("."):
        value = value[int(step)] if isinstance(value, list) else value[step]
    return value


def build_shape(type_: inspect.Type, annotations: Mapping[str, Any] | None = None) -> JsonShape:
    """Return the shape of a type. Raises TypeError if unknown fields could get lost in a value of that type."""
    annotations = annotations or {}
    shape = _PLAIN
    match type_:
        case inspect.Metadata():
            shape = build_shape(type_.type, type_.extra)
        case inspect.BytesType():
            shape = _build_bytes_shape(annotations)
        case inspect.EnumType():
            shape = _Enum(tuple(member.value for member in type_.cls))
        case inspect.LiteralType():
            shape = _Enum(type_.values)
        case inspect.UnionType():
            shape = _build_optional_shape(type_, annotations)
        case inspect.TupleType():
            shape = _Tuple([build_shape(item) for item in type_.item_types])
        case inspect.NamedTupleType() | inspect.StructType(array_like=True):
            shape = _Tuple([build_shape(field.type) for field in type_.fields])
        case inspect.StructType() | inspect.DataclassType() | inspect.TypedDictType():
            fields = {field.encode_name: build_shape(field.type) for field in type_.fields}
            shape = _Object(fields, frozenset(field.encode_name for field in type_.fields if field.required))
        case inspect.DictType():
            shape = _build_map_shape(build_shape(type_.value_type))
        case inspect.CollectionType():
            shape = _build_list_shape(type_, annotations.get(_KEY_PATHS, ()))
        case inspect.CustomType() if issubclass(type_.cls, Message):
            shape = _build_message_shape(cast(Descriptor, type_.cls.DESCRIPTOR))
    return shape


def _build_bytes_shape(annotations: Mapping[str, Any]) -> JsonShape:
    if _MESSAGE_TYPE not in annotations:
        raise TypeError("annotate a field of bytes with `serialized`")
    return _SerializedMessage(annotations[_MESSAGE_TYPE])


def _build_optional_shape(union: inspect.UnionType, annotations: Mapping[str, Any]) -> JsonShape:
    members = [member for member in union.types if not isinstance(member, inspect.NoneType)]
    if len(members) > 1:
        raise TypeError("use a field for each member of a union, so that a later version can add another")
    return build_shape(members[0], annotations)


def _build_map_shape(values: JsonShape) -> JsonShape:
    return _PLAIN if values is _PLAIN else _Object({}, map_values=values)


def _build_list_shape(collection: inspect.CollectionType, key_paths: Sequence[str]) -> JsonShape:
    entry = build_shape(collection.item_type)
    if entry is _PLAIN:
        return _PLAIN
    if not key_paths and not isinstance(entry, _Enum):
        raise TypeError(f"annotate the list of {collection.item_type} with `keyed_by`")
    return _List(entry, key_paths)


def _build_message_shape(message: Descriptor) -> JsonShape:
    """Return the shape of protobuf's JSON form of a message, with the field names of the .proto file."""
    if message.GetOptions().map_entry:
        return _build_map_shape(_build_field_shape(message.fields_by_name["value"]))
    return _Object({field.name: _build_field_shape(field) for field in message.fields})


def _build_field_shape(field: FieldDescriptor) -> JsonShape:
    if field.enum_type is not None:
        shape: JsonShape = _Enum(tuple(field.enum_type.values_by_name))
    elif field.message_type is not None:
        shape = _build_message_shape(field.message_type)
        if field.message_type.GetOptions().map_entry:
            return shape
    else:
        return _PLAIN
    return _List(shape) if field.is_repeated else shape
