"""The JSON form of results, for the commands and the status page. It is derived, so a new field needs no code here."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
from google.protobuf.message import Message

from quiesce.errors import QuiesceError
from quiesce.records import RID
from quiesce.records.changes import ChangePosition, format_statement_id
from quiesce.text import format_rfc3339
from quiesce.v1 import change_pb2, record_pb2

# The fields that are points in time. Other fields in milliseconds are durations.
TIMESTAMP_FIELDS = frozenset(
    (
        "acquired_ms", "at_ms", "authority_expires_ms", "certificate_expires_ms", "clock_ms", "completed_ms",
        "created_ms", "deadline_ms", "delete_before_ms", "end_ms", "ended_ms", "expires_ms", "first_ms", "last_ms",
        "last_success_ms", "last_verified_ms", "log_time_ms", "next_ms", "recorded_ms", "since_ms", "sole_base_end_ms",
        "start_ms", "started_ms", "time_ms", "until_ms", "verified_ms", "written_ms",
        "checkpoint_log_time_ms", "clock_after_ms", "clock_before_ms", "sas_token_expires_ms", "finished_ms",
        "store_replaced_ms",
    )
)  # fmt: skip


def to_json(result: object) -> Any:
    """Return a result as plain values. It may consist of messages, dataclasses, structs, dicts and lists.

    A message has all its fields, with their names in the protocol. Unlike in protobuf's own JSON, numbers stay numbers,
    enums are words, and log positions and statement ids have the form that options accept. A field that is not set is
    None. Bytes are hexadecimal. A time like `started_ms` also has its RFC 3339 form as `started`.
    """
    return msgspec.to_builtins(result, enc_hook=encode_hook)


def encode_hook(value: object) -> object:
    """Return a value that msgspec cannot encode, such as a message or its maps and lists, in a form that it can."""
    match value:
        case change_pb2.ChangePosition():
            return str(ChangePosition.from_message(value))
        case record_pb2.RecordId():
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
        if field.name in TIMESTAMP_FIELDS:
            json_form.setdefault(field.name.removesuffix("_ms"), format_rfc3339(value))
    return json_form


def _convert_field(field: Any, value: Any) -> object:
    if field.enum_type is not None:
        return _get_enum_word(field.enum_type, value)
    # The protocol uses this type for the ids of statements. JavaScript and jq would round them as numbers.
    if field.type == field.TYPE_FIXED64:
        return format_statement_id(value) if value else None
    return value.hex() if isinstance(value, bytes) else value


def format_enum(message: Message, name: str) -> str:
    """Return a field of a message that is an enum as words, such as `catching up`."""
    return _get_enum_word(message.DESCRIPTOR.fields_by_name[name].enum_type, getattr(message, name))


def _get_enum_word(enum: Any, number: int) -> str:
    # A newer server may send a value that this version does not know.
    if number not in enum.values_by_number:
        return str(number)
    return str(enum.values_by_number[number].name).removeprefix(_get_enum_prefix(enum)).lower().replace("_", " ")


def parse_enum_value(enum: Any, option_value: str) -> int:
    """Return the value of an enum for the word that an option has, such as `run-once`."""
    return int(enum.values_by_name[_get_enum_prefix(enum) + option_value.upper().replace("-", "_")].number)


def _get_enum_prefix(enum: Any) -> str:
    """Return the beginning of all names of an enum's values, such as `JOB_STATE_`."""
    return re.sub(r"(?<!^)(?=[A-Z])", "_", enum.name).upper() + "_"
