"""Classifies protobuf fields by their meaning, such as timestamp, duration or id, and gives enum values readable names.

The client's models, the generator that writes them, and the command line's JSON output all follow these rules. The
generator runs before the message classes exist, so this module must not import them.
"""

import functools
import re
from collections.abc import Iterator
from enum import Enum, auto
from typing import Any, NamedTuple

# The `_ms` fields that are timestamps. All other `_ms` fields are durations.
TIMESTAMP_FIELDS = frozenset(
    (
        "acquired_ms", "at_ms", "authority_expires_ms", "certificate_expires_ms", "checkpoint_log_time_ms",
        "clock_after_ms", "clock_before_ms", "clock_ms", "completed_ms", "created_ms", "deadline_ms",
        "delete_before_ms", "end_ms", "ended_ms", "expires_ms", "fallback_time_ms", "finished_ms", "first_ms",
        "known_until_ms", "last_ms", "last_success_ms", "last_verified_ms", "log_time_ms", "newer_repository_end_ms",
        "next_ms", "policies_ms", "protected_since_ms", "recorded_ms", "requested_ms", "sas_token_expires_ms",
        "since_fallback_ms", "since_ms", "sole_base_end_ms", "start_ms", "started_ms", "store_replaced_ms", "time_ms",
        "until_fallback_ms", "until_ms", "verified_ms", "written_ms",
    )
)  # fmt: skip
# The fields of these messages appear directly in their parent, so that callers write `policy.name`.
_INLINED_FIELDS = frozenset(("Policy.spec", "SnapshotDetails.summary"))
# These names would be unclear without their unit suffix, or would collide with a field of an inlined message.
_RENAMED_FIELDS = {
    "Policy.drill": "drill_status",
    "Policy.next_ms": "next_run",
    "PolicyDrill.next_ms": "next_run",
    "PromoteResponse.policies_ms": "policies_time",
    "StatementSummary.first_ms": "first_time",
    "StatementSummary.last_ms": "last_time",
}
_JSON_FIELDS = frozenset(("manifest", "point_manifest", "report"))


class FieldKind(Enum):
    """The meaning of a field's values."""

    PLAIN = auto()
    TIME = auto()
    MILLISECONDS = auto()
    MICROSECONDS = auto()
    ENUM = auto()
    STATEMENT_ID = auto()
    LOG_POSITION = auto()
    RECORD_ID = auto()
    JSON_TEXT = auto()
    BINARY = auto()
    MAP = auto()
    MESSAGE = auto()


class ModelField(NamedTuple):
    """A field of a model, and its source in the message."""

    name: str
    kind: FieldKind
    descriptor: Any
    # The name of the inlined message that contains the field, or empty.
    parent: str = ""


def list_model_fields(message_descriptor: Any) -> Iterator[ModelField]:
    """Yield the model fields for a message type, applying inlining and renames, and dropping unit suffixes."""
    for field in message_descriptor.fields:
        path = f"{message_descriptor.name}.{field.name}"
        if path in _INLINED_FIELDS:
            yield from (inner._replace(parent=field.name) for inner in list_model_fields(field.message_type))
        else:
            name = _RENAMED_FIELDS.get(path) or re.sub(r"_[mu]s$", "", field.name)
            yield ModelField(name, classify_field(field), field)


@functools.cache  # noqa: TID251 - cheap
def classify_field(field: Any) -> FieldKind:
    """Return the meaning of a field, given its descriptor."""
    if field.message_type is not None:
        if field.message_type.GetOptions().map_entry:
            return FieldKind.MAP
        kinds = {"ChangePosition": FieldKind.LOG_POSITION, "RecordId": FieldKind.RECORD_ID}
        return kinds.get(field.message_type.name, FieldKind.MESSAGE)
    if field.name.endswith("_ms"):
        return FieldKind.TIME if field.name in TIMESTAMP_FIELDS else FieldKind.MILLISECONDS
    if field.name.endswith("_us"):
        return FieldKind.MICROSECONDS
    if field.type == field.TYPE_BYTES:
        return FieldKind.JSON_TEXT if field.name in _JSON_FIELDS else FieldKind.BINARY
    kinds = {field.TYPE_ENUM: FieldKind.ENUM, field.TYPE_FIXED64: FieldKind.STATEMENT_ID}
    return kinds.get(field.type, FieldKind.PLAIN)


@functools.cache  # noqa: TID251 - cheap
def list_enum_words(enum: Any) -> dict[int, str]:
    """Map each enum number to a readable name, such as `catching up` for SERVING_STATE_CATCHING_UP."""
    prefix = re.sub(r"(?<!^)(?=[A-Z])", "_", enum.name).upper() + "_"
    return {value.number: value.name.removeprefix(prefix).lower().replace("_", " ") for value in enum.values}


def get_enum_word(enum: Any, number: int) -> str:
    """Return the readable name of an enum value. An unknown value from a newer server is shown as its number."""
    return list_enum_words(enum).get(number, str(number))
