"""Converts between typed values and stored JSON documents, and preserves what only a later version understands."""

from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
import msgspec.inspect
from google.protobuf.json_format import MessageToDict

from quiesce_core.base.unknown_fields.shapes import build_shape

type JsonObject = dict[str, Any]

_ENCODER = msgspec.json.Encoder(enc_hook=partial(MessageToDict, preserving_proto_field_name=True))


class TolerantCodec[Value]:
    """Decodes and encodes the documents of one type.

    Unknown fields, additional positions of tuples, and entries with an unknown enum value are left out of the decoded
    value. `encode` takes them from the stored document, so it does not matter how the caller has built the new value.

    Args:
        type_: the type of the values, usually a struct or a dataclass.
        upgrade: converts an older stored form to the current one. It must remove the fields that it has converted,
            because they would otherwise be kept as unknown fields.
        decode_message: converts the JSON form of a protobuf message, if the type contains one. It receives the class of
            the message too.

    Raises:
        TypeError: the type lacks an annotation that is needed to keep unknown fields. See `shapes.py`.
    """

    def __init__(
        self,
        type_: type[Value],
        *,
        upgrade: Callable[[JsonObject], JsonObject] = dict,
        decode_message: Callable[[type, Any], Any] | None = None,
    ) -> None:
        self._type = type_
        self._upgrade = upgrade
        self._decode_message = decode_message
        self._shape = build_shape(msgspec.inspect.type_info(type_))

    def decode(self, stored: Any) -> Value:
        """Return the part of a document that this version knows. Raises ValueError if the document is malformed."""
        known = self._shape.strip(self._to_current_form(stored))
        return msgspec.convert(known, self._type, dec_hook=self._decode_message)

    def encode(self, value: Value, stored: Any = None) -> Any:
        """Return the document for a value, with the unknown parts of the `stored` document that it replaces."""
        updated = _convert_to_json(value)
        if stored is None:
            return updated
        read = _convert_to_json(self.decode(stored))
        return self._shape.merge(self._to_current_form(stored), read, updated)

    def _to_current_form(self, stored: Any) -> Any:
        return self._upgrade(stored) if isinstance(stored, dict) else stored


def _convert_to_json(value: object) -> Any:
    # Unlike `msgspec.to_builtins`, this turns tuples into lists, as they are in a stored document.
    return msgspec.json.decode(_ENCODER.encode(value))
