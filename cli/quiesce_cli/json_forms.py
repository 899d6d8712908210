"""Converts results to JSON for the commands and the status page.

The conversion is driven by protobuf descriptors, so a new field needs no code here. Unlike the client library's
models, the output keeps the protocol's field names and units, such as `started_ms`.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
from google.protobuf.message import Message

from quiesce.errors import QuiesceError
from quiesce.records import RID
from quiesce.records.changes import ChangePosition, format_statement_id
from quiesce.rpc.fields import FieldKind, classify_field, get_enum_word
from quiesce.text import format_rfc3339
from quiesce.v1 import changes_pb2, records_pb2


def to_json_form(result: object) -> Any:
    """Convert any nesting of protobuf messages, dataclasses, structs, dicts and lists to JSON-compatible values.

    Every message field is included under its protocol name, and unset fields become None. Unlike protobuf's own JSON
    mapping, numbers stay numbers, enums become words, and bytes are hexadecimal. Log positions and statement ids use
    the syntax that command-line options accept. A timestamp such as `started_ms` gets an additional RFC 3339 field,
    `started`.
    """
    return msgspec.to_builtins(result, enc_hook=encode_hook)


def encode_hook(value: object) -> object:
    """Convert a value that msgspec cannot encode natively, such as a protobuf message or its map and list fields."""
    match value:
        case changes_pb2.ChangePosition():
            return str(ChangePosition.from_message(value))
        case records_pb2.RecordId():
            return str(RID.from_proto(value))
        case Message():
            return _convert_message(value)
        case QuiesceError():
            return value.message()
        case Path() | str():
            return str(value)
        case Mapping():
            return dict(value)
        case Sequence():
            return list(value)
    raise TypeError(f"{type(value).__name__} has no JSON form")


def _convert_message(message: Message) -> dict[str, object]:
    json_form: dict[str, object] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.has_presence and not message.HasField(field.name):
            json_form[field.name] = None
        elif field.is_repeated and field.message_type is None:
            json_form[field.name] = [_convert_field(field, item) for item in value]
        else:
            json_form[field.name] = _convert_field(field, value)
        if classify_field(field) is FieldKind.TIME:
            json_form.setdefault(field.name.removesuffix("_ms"), format_rfc3339(value))
    return json_form


def _convert_field(field: Any, value: Any) -> object:
    kind = classify_field(field)
    if kind is FieldKind.ENUM:
        return get_enum_word(field.enum_type, value)
    # JavaScript and jq would round these ids as numbers.
    if kind is FieldKind.STATEMENT_ID:
        return format_statement_id(value) if value else None
    return value.hex() if isinstance(value, bytes) else value


def format_enum(message: Message, name: str) -> str:
    """Return the value of the enum field `name` in words, such as `catching up`."""
    return get_enum_word(message.DESCRIPTOR.fields_by_name[name].enum_type, getattr(message, name))
