"""Validation of the arguments that applications pass to the client library.

Most functions take the argument's name and value, and return the value if it is valid. Otherwise they raise
InvalidRequest, with a message that shows the argument, the invalid value and what was expected.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from typing import Any, cast

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from quiesce.errors import InvalidRequest
from quiesce.limits import REQUEST_TEXT
from quiesce.records.temporary_ids import is_generated_temporary_id
from quiesce.records.types import MAX_CLUSTER_ID, MAX_POSITION, RID
from quiesce.v1.records_pb2 import Operation

# A number is a duration in seconds.
Duration = float | timedelta
# A sequence for positional parameters (`?`), or a mapping for named parameters (`:name`).
SqlParameters = Sequence[Any] | Mapping[str, Any]

_MAX_VALUE_CHARACTERS = 60
# How error messages describe the values that each protobuf field type accepts.
_EXPECTED_BY_TYPE = {
    FieldDescriptor.CPPTYPE_BOOL: "True or False",
    FieldDescriptor.CPPTYPE_STRING: "a string",
    FieldDescriptor.CPPTYPE_INT32: "a 32-bit integer",
    FieldDescriptor.CPPTYPE_INT64: "a 64-bit integer",
    FieldDescriptor.CPPTYPE_UINT32: f"an integer from 0 to {(1 << 32) - 1}",
    FieldDescriptor.CPPTYPE_UINT64: f"an integer from 0 to {(1 << 64) - 1}",
}


def build_argument_error(name: str, expected: str, value: object) -> InvalidRequest:
    """Return the error for an invalid argument. `expected` describes a valid value, such as "a list"."""
    return InvalidRequest(detail=f"`{name}` must be {expected}, not {describe_value(value)}")


def describe_value(value: object) -> str:
    """Describe a value and its type for an error message, such as `the str 'Ada'`. Long values are truncated."""
    text = str(value) if isinstance(value, RID) else " ".join(repr(value).split())
    if len(text) > _MAX_VALUE_CHARACTERS:
        text = text[:_MAX_VALUE_CHARACTERS] + "…"
    return text if value is None else f"the {type(value).__name__} {text}"


def check_text(name: str, value: str, description: str) -> str:
    """Check that a value is a non-empty string within the length limit. The error says it must be `description`."""
    if not isinstance(value, str) or not value:
        raise build_argument_error(name, description, value)
    if len(value) > REQUEST_TEXT:
        raise build_argument_error(name, f"{description} (at most {REQUEST_TEXT} characters)", value)
    return value


def build_message[**Fields, MessageT: Message](
    message_class: Callable[Fields, MessageT], /, *args: Fields.args, **fields: Fields.kwargs
) -> MessageT:
    """Build a protobuf message, and report an invalid field as an invalid argument of the same name.

    Raises:
        InvalidRequest: a value has the wrong type or is out of range.
    """
    try:
        message = message_class(*args, **fields)
    except TypeError, ValueError:
        # Try the fields one at a time to find the invalid one.
        for name, value in fields.items():
            _check_field(message_class, name, value)
        raise

    for name, value in fields.items():
        # Protobuf would treat `databases="shop"` as a list of four one-letter names.
        if isinstance(value, str) and value and message.DESCRIPTOR.fields_by_name[name].is_repeated:
            raise build_argument_error(name, "a list", value)
    return message


def build_operation(name: str, /, **fields: Any) -> Operation:
    """Build a write operation of kind `name`, such as "create". Invalid fields are reported as in `build_message`."""
    operation_class: Any = Operation
    try:
        # Pass the fields as a dict. A nested message would be copied, which costs more than everything else here.
        return cast("Operation", operation_class(**{name: fields}))
    except TypeError, ValueError:
        build_message(type(getattr(Operation(), name)), **fields)
        raise


def _check_field(message_class: Callable[..., Message], name: str, value: object) -> None:
    """Raise InvalidRequest if protobuf rejects `value` for the field `name`."""
    try:
        message_class(**{name: value})
    except TypeError, ValueError:
        field = message_class().DESCRIPTOR.fields_by_name[name]
        message_type = field.message_type
        expected = f"of type {message_type.name}" if message_type else _EXPECTED_BY_TYPE[field.cpp_type]
        raise build_argument_error(name, expected, value) from None


def to_seconds(name: str, value: Duration) -> float:
    """Check that a duration is positive, and convert it to seconds."""
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if not isinstance(value, int | float) or not value > 0:
        raise build_argument_error(name, "a positive number of seconds", value)
    return value


def check_record_id(name: str, value: RID | str) -> RID:
    """Validate a record id, which may be a plain string, and return it as a RID. Temporary ids are rejected."""
    try:
        rid = value if isinstance(value, RID) else RID(value)
    except InvalidRequest:
        raise build_argument_error(name, 'a record id, such as `record.rid` or "#12:3"', value) from None
    if is_generated_temporary_id(rid):
        raise InvalidRequest(
            detail=f"`{name}` is {rid}, the temporary id of a new record. Inside the transaction, use SQL to modify "
            "the record. After the commit, call the transaction's `get_final_id` to get the permanent id"
        )
    if not 0 <= rid.cluster <= MAX_CLUSTER_ID:
        raise build_argument_error(name, f"a RID with a record cluster between 0 and {MAX_CLUSTER_ID}", value)
    if not 0 <= rid.position <= MAX_POSITION:
        raise build_argument_error(name, f"a RID with a position between 0 and {MAX_POSITION}", value)
    return rid


def check_list[Item](name: str, value: Iterable[Item], description: str) -> Sequence[Item]:
    """Return a collection as a sequence. A single string, dict or RID is rejected, even though it is iterable."""
    if type(value) is list:
        # The checks for abstract classes below are slow, and each read and write passes here.
        return value
    if isinstance(value, str | bytes | Mapping) or not isinstance(value, Iterable):
        raise build_argument_error(name, f"a list of {description}", value)
    return value if isinstance(value, Sequence) else list(value)


def check_id_list(value: Iterable[RID | str]) -> Sequence[RID | str]:
    """Validate the `ids` argument of a read."""
    return check_list("ids", value, "RIDs (use `get_one` to read a single record)")


def check_record_content(name: str, value: Mapping[str, Any] | bytes) -> Mapping[str, Any] | bytes:
    """Check that a record's content is either a mapping of fields or bytes."""
    if type(value) is not dict and not isinstance(value, bytes | Mapping):
        raise build_argument_error(name, 'a dict of the record\'s fields, such as {"name": "Ada"}', value)
    return value


_UPDATE_OPERATORS = frozenset(
    ("$set", "$unset", "$setOnInsert", "$inc", "$mul", "$min", "$max", "$rename", "$currentDate", "$bit")
) | {"$push", "$pop", "$pull", "$pullAll", "$addToSet"}


def refuse_update_operators(document: Mapping[str, Any]) -> None:
    """Reject a MongoDB-style update such as `{"$set": ...}`, which would otherwise overwrite the whole record."""
    if _UPDATE_OPERATORS.isdisjoint(document):
        return
    names = document.keys() - {"@class", "@rid", "@version"}
    if names <= _UPDATE_OPERATORS:
        raise InvalidRequest(
            detail=f"update operators such as `{min(names)}` are not supported, because the document replaces the "
            'whole record. Pass all fields, as in `{**record, "born": 1815}`, or use an SQL UPDATE statement'
        )


def check_keywords(keywords: Iterable[str], valid_names: Iterable[str]) -> None:
    """Reject unknown keyword arguments that a function collected with `**`."""
    if unknown := set(keywords).difference(valid_names):
        raise InvalidRequest(detail=f"unknown setting `{min(unknown)}`. Valid settings are: {', '.join(valid_names)}")


def check_index_key(name: str, value: Sequence[Any]) -> Sequence[Any]:
    """Check that an index key is a list of values."""
    return check_list(name, value, 'values, one for each field of the index, such as ["Ada"]')


def check_database_name(value: str) -> str:
    """Validate the `database` argument."""
    return check_text("database", value, "a database name")
