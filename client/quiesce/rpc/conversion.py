"""Converts protobuf responses to the models in `quiesce.models`, and Python arguments to protobuf field values."""

import math
import re
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any, ClassVar, Self

from google.protobuf.message import Message

from quiesce.records import RID, arguments
from quiesce.records.changes import ChangePosition, format_statement_id
from quiesce.rpc.fields import FieldKind, ModelField, get_enum_word, list_enum_words, list_model_fields

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
# The protocol allows larger values than `datetime`. Clamp them, so that one bad value cannot make a list unreadable.
_MAX_MS = (datetime(9999, 1, 1, tzinfo=UTC) - _EPOCH) // timedelta(milliseconds=1)
_MODEL_BY_MESSAGE: dict[type[Message], type[Model[Any]]] = {}


class Model[MessageT: Message](dict[str, Any]):
    """The base class of jobs, snapshots, policies and the other results in `quiesce.models`.

    A model is a dict whose keys are also attributes: `job.state` is `job["state"]`. It is a copy of the server's
    response, and is not updated when the job or policy changes.

    Attributes:
        proto: the underlying protobuf message, for programs that also use the gRPC API.
    """

    proto: MessageT
    _model_fields: ClassVar[tuple[ModelField, ...]]

    def __init_subclass__(cls, message: type[Message]) -> None:
        super().__init_subclass__()
        _MODEL_BY_MESSAGE[message] = cls
        cls._model_fields = tuple(list_model_fields(message.DESCRIPTOR))
        for field in cls._model_fields:
            setattr(cls, field.name, _create_property(field.name))

    @classmethod
    def from_proto(cls, message: MessageT) -> Self:
        """Convert a protobuf message to a model."""
        model: Self = cls({field.name: _read_field(message, field) for field in cls._model_fields})
        model.proto = message
        return model

    def __repr__(self) -> str:
        # Omit empty fields, which are the majority, and tokens, which are secrets that must not appear in logs.
        fields = (f"{name}={_format_value(value)}" for name, value in self.items() if value and name != "token")
        return f"{type(self).__name__}({', '.join(fields)})"

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: object, handler: Callable[[object], object]) -> object:
        """Allow a FastAPI route to declare a model as its return type."""
        return handler(dict[str, Any])


def _create_property(name: str) -> property:
    return property(lambda model: model[name])


def _format_value(value: object) -> str:
    return str(value) if isinstance(value, datetime | timedelta) else repr(value)


def to_datetime(time_ms: int) -> datetime | None:
    """Convert Unix milliseconds to a datetime in UTC. 0 means "not set", and becomes None."""
    return _EPOCH + timedelta(milliseconds=min(max(time_ms, 0), _MAX_MS)) if time_ms else None


def to_model[MessageT: Message](message: MessageT) -> Model[MessageT]:
    """Convert a protobuf message to the corresponding class in `quiesce.models`."""
    return _MODEL_BY_MESSAGE[type(message)].from_proto(message)


_CONVERTERS: dict[FieldKind, Callable[[Any], object]] = {
    FieldKind.PLAIN: lambda value: value,
    FieldKind.TIME: to_datetime,
    FieldKind.MILLISECONDS: lambda value: timedelta(milliseconds=min(value, _MAX_MS)),
    FieldKind.MICROSECONDS: lambda value: timedelta(microseconds=value),
    FieldKind.STATEMENT_ID: lambda value: format_statement_id(value) if value else "",
    FieldKind.LOG_POSITION: lambda value: str(ChangePosition.from_message(value)),
    FieldKind.RECORD_ID: RID.from_proto,
    FieldKind.JSON_TEXT: lambda value: value.decode(errors="replace"),
    FieldKind.BINARY: bytes.hex,
    FieldKind.MESSAGE: to_model,
}


def _read_field(message: Message, field: ModelField) -> object:
    if field.parent:
        message = getattr(message, field.parent)
    descriptor = field.descriptor
    if descriptor.has_presence and not message.HasField(descriptor.name):
        return None
    value = getattr(message, descriptor.name)
    if field.kind is FieldKind.MAP:
        return dict(value)
    if descriptor.is_repeated:
        return [_convert_value(field, item) for item in value]
    return _convert_value(field, value)


def _convert_value(field: ModelField, value: Any) -> object:
    if field.kind is FieldKind.ENUM:
        return get_enum_word(field.descriptor.enum_type, value)
    return _CONVERTERS[field.kind](value)


def to_protos[MessageT: Message](models: Iterable[Model[MessageT]]) -> list[MessageT]:
    """Return the protobuf messages of models."""
    return [model.proto for model in models]


def stream_protos[MessageT: Message](models: Iterable[Model[MessageT]]) -> Iterator[MessageT]:
    """Yield the protobuf message of each model as it arrives."""
    return (model.proto for model in models)


def to_duration_ms(name: str, value: arguments.Duration | None) -> int:
    """Validate a duration argument and convert it to milliseconds. None becomes 0, which means "not set"."""
    if value is None:
        return 0
    milliseconds = arguments.to_seconds(name, value) * 1000
    if not math.isfinite(milliseconds):
        raise arguments.build_argument_error(name, "a finite duration", value)
    return max(round(milliseconds), 1)


def to_enum_value(name: str, enum: Any, word: str) -> Any:
    """Validate a string argument such as `run once`, and convert it to an enum value. `enum` is the descriptor."""
    numbers = {known_word: number for number, known_word in list_enum_words(enum).items() if number}
    number = numbers.get(re.sub("[-_]", " ", word)) if isinstance(word, str) else None
    if number is None:
        raise arguments.build_argument_error(name, f"one of {', '.join(map(repr, numbers))}", word)
    return number
