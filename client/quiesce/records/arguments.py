"""Checks of the arguments that programs pass to the client library.

Each function returns the checked value. Otherwise it raises InvalidRequest, which names the argument, the value and the
remedy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from typing import Any, ParamSpec, TypeVar, cast

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from quiesce.errors import InvalidRequest
from quiesce.limits import REQUEST_TEXT
from quiesce.records.temporary_ids import is_allocated_id
from quiesce.records.types import MAX_CLUSTER_ID, MAX_POSITION, RID
from quiesce.v1.records_pb2 import Operation

# A number is a duration in seconds.
Duration = float | timedelta
# The values of `?` in order, or the values of `:name` by name.
SqlParameters = Sequence[Any] | Mapping[str, Any]

Item = TypeVar("Item")
Fields = ParamSpec("Fields")
MessageT = TypeVar("MessageT", bound=Message)
_MAX_VALUE_CHARACTERS = 60
# What the fields of protocol messages accept.
_EXPECTED_BY_TYPE = {
    FieldDescriptor.CPPTYPE_BOOL: "True or False",
    FieldDescriptor.CPPTYPE_STRING: "a text",
    FieldDescriptor.CPPTYPE_INT32: "a whole number of 32 bits",
    FieldDescriptor.CPPTYPE_INT64: "a whole number of 64 bits",
    FieldDescriptor.CPPTYPE_UINT32: f"a whole number from 0 to {(1 << 32) - 1}",
    FieldDescriptor.CPPTYPE_UINT64: f"a whole number from 0 to {(1 << 64) - 1}",
}


def build_argument_error(name: str, expected: str, value: object) -> InvalidRequest:
    """Return the error for an argument that is not what is `expected`."""
    return InvalidRequest(detail=f"`{name}` must be {expected}, not {describe_value(value)}")


def describe_value(value: object) -> str:
    """Return a wrong value for a message, with its type, such as `the str 'Ada'`."""
    text = str(value) if isinstance(value, RID) else " ".join(repr(value).split())
    text = text if len(text) <= _MAX_VALUE_CHARACTERS else text[:_MAX_VALUE_CHARACTERS] + "…"
    return text if value is None else f"the {type(value).__name__} {text}"


def check_text(name: str, value: str, description: str) -> str:
    """Check a name, such as the name of a class. `description` describes it."""
    if not isinstance(value, str) or not value:
        raise build_argument_error(name, description, value)
    if len(value) > REQUEST_TEXT:
        raise build_argument_error(name, f"{description}, of at most {REQUEST_TEXT} characters", value)
    return value


def build_message(
    message_class: Callable[Fields, MessageT], /, *args: Fields.args, **fields: Fields.kwargs
) -> MessageT:
    """Return a protocol message whose fields are named like the arguments of the caller.

    Raises:
        InvalidRequest: a value has the wrong type, or is out of range. The error names the argument.
    """
    try:
        message = message_class(*args, **fields)
    except (TypeError, ValueError):
        for name, value in fields.items():
            _check_field(message_class, name, value)
        raise
    for name, value in fields.items():
        # Protobuf would take `databases="shop"` for a list of four names.
        if isinstance(value, str) and value and message.DESCRIPTOR.fields_by_name[name].is_repeated:
            raise build_argument_error(name, "a list", value)
    return message


def build_operation(name: str, /, **fields: Any) -> Operation:
    """Return an operation of a write, such as "create". Its fields and errors are those of `build_message`."""
    operation_class: Any = Operation
    try:
        # A message for the fields would be copied, which costs more than everything else here.
        return cast("Operation", operation_class(**{name: fields}))
    except (TypeError, ValueError):
        build_message(type(getattr(Operation(), name)), **fields)
        raise


def _check_field(message_class: Callable[..., Message], name: str, value: object) -> None:
    try:
        message_class(**{name: value})
    except (TypeError, ValueError):
        field = message_class().DESCRIPTOR.fields_by_name[name]
        message_type = field.message_type
        expected = f"of the type {message_type.name}" if message_type else _EXPECTED_BY_TYPE[field.cpp_type]
        raise build_argument_error(name, expected, value) from None


def to_seconds(name: str, value: Duration) -> float:
    """Check a positive duration, and return it in seconds."""
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if not isinstance(value, int | float) or not value > 0:
        raise build_argument_error(name, "a number of seconds above 0", value)
    return value


def check_record_id(name: str, value: RID | str) -> RID:
    """Check the id of a record, which may be a plain string."""
    try:
        rid = value if isinstance(value, RID) else RID(value)
    except InvalidRequest:
        raise build_argument_error(name, 'a record id, such as `record.rid` or "#12:3"', value) from None
    if is_allocated_id(rid):
        raise InvalidRequest(
            detail=f"`{name}` is {rid}, the temporary id of a new record. Inside its transaction, change the record "
            "with SQL. After the commit, `get_final_id` of the transaction returns its id"
        )
    if not 0 <= rid.cluster <= MAX_CLUSTER_ID:
        raise build_argument_error(name, f"a RID with a record cluster between 0 and {MAX_CLUSTER_ID}", value)
    if not 0 <= rid.position <= MAX_POSITION:
        raise build_argument_error(name, f"a RID with a position between 0 and {MAX_POSITION}", value)
    return rid


def check_list(name: str, value: Iterable[Item], description: str) -> Sequence[Item]:
    """Check a list or another collection. A single text, dict or RID is not one, although Python can iterate it."""
    if isinstance(value, str | bytes | Mapping) or not isinstance(value, Iterable):
        raise build_argument_error(name, f"a list of {description}", value)
    return value if isinstance(value, Sequence) else list(value)


def check_id_list(value: Iterable[RID | str]) -> Sequence[RID | str]:
    """Check the argument `ids` of a read."""
    return check_list("ids", value, "RIDs (`get_one` reads a single record)")


def check_record_content(name: str, value: Mapping[str, Any] | bytes) -> Mapping[str, Any] | bytes:
    """Check the content of a record."""
    if not isinstance(value, bytes | Mapping):
        raise build_argument_error(name, 'a dict with the fields of the record, such as {"name": "Ada"}', value)
    return value


_UPDATE_OPERATORS = frozenset(
    ("$set", "$unset", "$setOnInsert", "$inc", "$mul", "$min", "$max", "$rename", "$currentDate", "$bit")
) | {"$push", "$pop", "$pull", "$pullAll", "$addToSet"}


def refuse_update_operators(document: Mapping[str, Any]) -> None:
    """Refuse a MongoDB update such as `{"$set": ...}`, which would replace all fields of the record."""
    if _UPDATE_OPERATORS.isdisjoint(document):
        return
    names = document.keys() - {"@class", "@rid", "@version"}
    if names <= _UPDATE_OPERATORS:
        raise InvalidRequest(
            detail=f"update operators such as `{min(names)}` are not supported, because the document replaces the "
            'whole record. Pass all fields, as in `{**record, "born": 1815}`, or use the SQL statement UPDATE'
        )


def check_keywords(given: Iterable[str], known: Iterable[str]) -> None:
    """Check the names of the arguments that a function has collected with `**`."""
    if unknown := set(given).difference(known):
        raise InvalidRequest(detail=f"there is no setting `{min(unknown)}`. The settings are: {', '.join(known)}")


def check_index_key(name: str, value: Sequence[Any]) -> Sequence[Any]:
    """Check the key of an index."""
    return check_list(name, value, 'values, one for each field of the index, such as ["Ada"]')


def check_database_name(value: str) -> str:
    """Check the name of a database."""
    return check_text("database", value, "the name of a database")
