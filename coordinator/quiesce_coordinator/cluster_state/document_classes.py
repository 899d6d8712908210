"""The forms in which values are stored as documents of the system database.

Coordinators of different versions rewrite each other's documents. Each form therefore ignores the fields that it does
not know, and keeps them in the document that it writes back. See docs/decisions/0068.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from google.protobuf.message import Message

from quiesce_core.base.unknown_fields.codec import TolerantCodec
from quiesce_core.base.unknown_fields.messages import decode_message, encode_message
from quiesce_core.schema.system import format_json_field, parse_json_document

type DocumentFields = Mapping[str, Any]


class DocumentClass[Value](ABC):
    """Describes how values of one type are stored as documents.

    Args:
        name: the class name in the system database.
        key: the name of the field that uniquely identifies a document.
    """

    def __init__(self, name: str, key: str) -> None:
        self.name = name
        self.key = key

    @abstractmethod
    def decode(self, document: DocumentFields) -> Value:
        """Return a document's value. Raises QuiesceError, KeyError, TypeError or ValueError if it is malformed."""

    @abstractmethod
    def encode(self, value: Value, stored: DocumentFields | None = None) -> dict[str, Any]:
        """Return the fields that contain a value, with the unknown parts that these fields have in `stored`."""


class JsonDocumentClass[Value](DocumentClass[Value]):
    """Documents that contain the key, and the whole value as JSON in one field."""

    def __init__(
        self, name: str, codec: TolerantCodec[Value], get_key: Callable[[Value], str], *, key: str = "id"
    ) -> None:
        super().__init__(name, key)
        self._codec = codec
        self._get_key = get_key
        self._field = format_json_field(name)

    def decode(self, document: DocumentFields) -> Value:
        """Decode the JSON field."""
        return self._codec.decode(self._parse_json(document))

    def encode(self, value: Value, stored: DocumentFields | None = None) -> dict[str, Any]:
        """Return the key and the JSON field."""
        content = self._codec.encode(value, None if stored is None else self._parse_json(stored))
        return {self.key: self._get_key(value), self._field: msgspec.json.encode(content).decode()}

    def _parse_json(self, document: DocumentFields) -> Any:
        return parse_json_document(self.name, document, object)


class FlatDocumentClass[Value](DocumentClass[Value]):
    """Documents that have one field for each field of the value. One of them is the key."""

    def __init__(self, name: str, codec: TolerantCodec[Value], *, key: str) -> None:
        super().__init__(name, key)
        self._codec = codec

    def decode(self, document: DocumentFields) -> Value:
        """Decode the known fields."""
        return self._codec.decode(dict(document))

    def encode(self, value: Value, stored: DocumentFields | None = None) -> dict[str, Any]:
        """Return all fields of the document."""
        return dict(self._codec.encode(value, None if stored is None else dict(stored)))


class MessageDocumentClass[Value: Message](DocumentClass[Value]):
    """Documents that contain the key as `id`, and a serialized protobuf message as `message`."""

    def __init__(self, name: str, message_type: type[Value], get_key: Callable[[Value], str]) -> None:
        super().__init__(name, "id")
        self._message_type = message_type
        self._get_key = get_key

    def decode(self, document: DocumentFields) -> Value:
        """Parse the message."""
        return decode_message(self._message_type, document["message"])

    def encode(self, value: Value, stored: DocumentFields | None = None) -> dict[str, Any]:
        """Return the key and the message."""
        stored_message = "" if stored is None else stored["message"]
        return {self.key: self._get_key(value), "message": encode_message(value, stored_message)}
