"""Carries the unknown fields of a serialized protobuf message over to its replacement.

Protobuf keeps unknown fields in a message that is copied and modified, but not in a part that is built again.
"""

import base64
import copy

from google.protobuf.message import DecodeError, Message
from google.protobuf.unknown_fields import UnknownFieldSet


def decode_message[Value: Message](message_type: type[Value], stored: str) -> Value:
    """Parse a message that is stored in Base64. Raises ValueError."""
    try:
        return message_type.FromString(base64.b64decode(stored))
    except DecodeError as error:
        raise ValueError(error) from error


def encode_message(message: Message, stored: str = "") -> str:
    """Return a message in Base64, with the unknown fields of the `stored` message that it replaces."""
    if stored:
        message = copy.deepcopy(message)
        _copy_unknown_fields(decode_message(type(message), stored), message)
    return base64.b64encode(message.SerializeToString()).decode()


def _copy_unknown_fields(stored: Message, updated: Message) -> None:
    """Copy the unknown fields into each part of `updated` that has lost them. This empties `stored`.

    The entries of a repeated field have no identity here. They keep their unknown fields if the caller copies them.
    """
    for field, value in stored.ListFields():
        if isinstance(value, Message) and updated.HasField(field.name):
            _copy_unknown_fields(value, getattr(updated, field.name))
        stored.ClearField(field.name)
    if not UnknownFieldSet(updated):
        updated.MergeFrom(stored)
