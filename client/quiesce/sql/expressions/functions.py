"""Built-in scalar functions and methods. Graph functions are in graph.py, and aggregates in aggregates.py."""

import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any

from quiesce.errors import StatementNotSupported, UnfitValue
from quiesce.records import EmbeddedSet, Float
from quiesce.records.schema import load_time_zone
from quiesce.records.types import is_string
from quiesce.sql.expressions import collection_functions
from quiesce.sql.expressions.conversion import (
    JAVA_WHITESPACE,
    TIME_TYPES,
    InvalidTimeText,
    ValueType,
    convert,
    get_type,
    is_collection,
    is_number,
    list_items,
    to_java_text,
    to_text,
)
from quiesce.sql.expressions.text_formats import format_value, format_values
from quiesce.sql.expressions.values import is_multi_value
from quiesce.sql.rows import check_computed_size
from quiesce.sql.times import format_time_pattern, localize_times, parse_time_pattern
from quiesce.unicode import to_lower_case, to_upper_case


@dataclass(frozen=True, slots=True)
class BuiltinFunction:
    """A function or method, and how many arguments it accepts."""

    call: Callable[..., Any]
    arity: range
    # If set, `call` takes the statement's start time, in the database's time zone, as an extra first argument.
    takes_now: bool = False


def _get_size(value: Any) -> int:
    # As in OrientDB, a link has size 1, and a string or any other single value has size 0.
    if is_multi_value(value) or isinstance(value, bytes):
        return len(value)
    return int(get_type(value) is ValueType.LINK)


def cast_value(value: Any, target: ValueType) -> Any:
    """Convert a value as `.asLong()` and the like do. Raises UnfitValue."""
    try:
        if get_type(value) in TIME_TYPES and target is ValueType.DECIMAL:
            value = convert(value, ValueType.LONG)
        return convert(value.strip(JAVA_WHITESPACE) if is_string(value) else value, target)
    except ValueError:
        raise UnfitValue(detail=f"`{to_text(value)[:100]}` cannot be converted to {target}") from None


def _make_cast_method(target: ValueType) -> BuiltinFunction:
    return BuiltinFunction(lambda value: cast_value(value, target), range(1))


def _make_text_method(function: Callable[..., Any], *parameter_types: ValueType, optional: int = 0) -> BuiltinFunction:
    """Build a method that converts its value to a string first. It returns null if the value or an argument is null.

    The last `optional` parameters may be omitted.
    """

    def call(value: Any, *arguments: Any) -> Any:
        if value is None or any(argument is None for argument in arguments):
            return None
        converted = (
            to_java_text(argument) if parameter_type is ValueType.STRING else cast_value(argument, parameter_type)
            for argument, parameter_type in zip(arguments, parameter_types, strict=False)
        )
        return function(to_java_text(value), *converted)

    return BuiltinFunction(call, range(len(parameter_types) - optional, len(parameter_types) + 1))


def _replace_text(text: str, old: str, new: str) -> str:
    check_computed_size(text.count(old) * (len(new) - len(old)))
    return text.replace(old, new)


def _join_texts(value: Any, *parts: Any) -> Any:
    return None if value is None else "".join(to_java_text(part) for part in parts if part is not None)


def _append_texts(value: Any, *suffixes: Any) -> Any:
    return value if suffixes[0] is None else _join_texts(value, value, *suffixes)


def _cast_to_boolean(value: Any) -> Any:
    # As in OrientDB, any string except "true" is false. Values other than strings and numbers are left unchanged.
    if is_string(value):
        return to_lower_case(value.strip(JAVA_WHITESPACE)) == "true"
    return cast_value(value, ValueType.BOOLEAN) if is_number(value) else value


def _cast_to_datetime(now: datetime, value: Any) -> Any:
    # As in OrientDB, a value that is not a time becomes null.
    if is_collection(value) or isinstance(value, Mapping) or (is_string(value) and value.isdigit()):
        return None
    try:
        return convert(value, ValueType.DATETIME, now.tzinfo or UTC)
    except InvalidTimeText:
        return cast_value(value, ValueType.DATETIME)
    except ValueError:
        # An out-of-range number is an error, which `cast_value` raises.
        return cast_value(value, ValueType.DATETIME) if is_number(value) else None


def _cast_to_date(now: datetime, value: Any) -> Any:
    time = _cast_to_datetime(now, value)
    zone = now.tzinfo or UTC
    return convert(convert(time, ValueType.DATE, zone), ValueType.DATETIME, zone)


def _list_keys(value: Any) -> Any:
    if is_collection(value):
        return [key for item in list_items(value) for key in _list_keys(item) or ()]
    _refuse_link(value, "keys")
    return EmbeddedSet(value) if isinstance(value, Mapping) else None


def _list_map_values(value: Any) -> Any:
    if is_collection(value):
        return [field for item in list_items(value) for field in _list_map_values(item) or ()]
    _refuse_link(value, "values")
    return list(value.values()) if isinstance(value, Mapping) else None


def _refuse_link(value: Any, method: str) -> None:
    # OrientDB returns either the linked record's fields or null, depending on whether it has already loaded the record.
    if get_type(value) is ValueType.LINK:
        raise StatementNotSupported(what=f"Calling .{method}() on a link", instead=": select the linked record instead")


_INTEGER = ValueType.INTEGER
_STRING = ValueType.STRING
METHODS: dict[str, BuiltinFunction] = {
    "size": BuiltinFunction(_get_size, range(1)),
    "length": BuiltinFunction(lambda value: 0 if value is None else len(to_java_text(value)), range(1)),
    "touppercase": _make_text_method(to_upper_case),
    "tolowercase": _make_text_method(to_lower_case),
    "trim": _make_text_method(lambda text: text.strip(JAVA_WHITESPACE)),
    "left": _make_text_method(lambda text, count: text[: max(0, count)], _INTEGER),
    "right": _make_text_method(lambda text, count: text[max(0, len(text) - count) :], _INTEGER),
    "substring": _make_text_method(
        lambda text, begin, end=None: text[max(0, begin) : end and max(0, end)], _INTEGER, _INTEGER, optional=1
    ),
    "charat": _make_text_method(lambda text, index: text[index] if 0 <= index < len(text) else None, _INTEGER),
    "indexof": _make_text_method(
        lambda text, part, begin=0: text.find(part, min(max(0, begin), len(text))), _STRING, _INTEGER, optional=1
    ),
    "replace": _make_text_method(_replace_text, _STRING, _STRING),
    "append": BuiltinFunction(_append_texts, range(1, 100)),
    "prefix": BuiltinFunction(
        lambda value, prefix: value if prefix is None else _join_texts(value, prefix, value), range(1, 2)
    ),
    "asstring": _make_text_method(str),
    "asinteger": _make_cast_method(ValueType.INTEGER),
    "aslong": _make_cast_method(ValueType.LONG),
    "asfloat": _make_cast_method(ValueType.FLOAT),
    "asdecimal": _make_cast_method(ValueType.DECIMAL),
    "asboolean": BuiltinFunction(_cast_to_boolean, range(1)),
    "asdatetime": BuiltinFunction(_cast_to_datetime, range(1), takes_now=True),
    "asdate": BuiltinFunction(_cast_to_date, range(1), takes_now=True),
    "format": BuiltinFunction(format_value, range(1, 3), takes_now=True),
    "aslist": BuiltinFunction(lambda value: convert([] if value is None else value, ValueType.LIST), range(1)),
    "asset": BuiltinFunction(lambda value: convert([] if value is None else value, ValueType.SET), range(1)),
    "keys": BuiltinFunction(_list_keys, range(1)),
    "values": BuiltinFunction(_list_map_values, range(1)),
}


def _coalesce(*values: Any) -> Any:
    return next((value for value in values if value is not None), None)


def _replace_null(value: Any, if_null: Any, *otherwise: Any) -> Any:
    """Implement `ifnull(value, if_null[, otherwise])`."""
    if value is None:
        return if_null
    return otherwise[0] if otherwise else value


def _choose_value(condition: Any, if_true: Any, if_false: Any = None) -> Any:
    """Implement `if(condition, if_true[, if_false])`."""
    if is_string(condition):
        condition = to_lower_case(condition) == "true"
    elif is_number(condition):
        condition = condition >= 1
    if not isinstance(condition, bool):
        return None
    return if_true if condition else if_false


def _compute_absolute_value(value: Any) -> Any:
    if value is None:
        return None
    if not is_number(value):
        raise UnfitValue(detail=f"cannot compute abs(): `{to_text(value)[:100]}` is not a number")
    if get_type(value) is ValueType.DECIMAL:
        return convert(value, ValueType.DECIMAL).copy_abs()
    return Float(abs(value)) if isinstance(value, Float) else cast_value(abs(value), get_type(value))


def _format_now(now: datetime, *pattern_and_zone: Any) -> Any:
    """Implement `sysdate([pattern[, zone]])`."""
    if not pattern_and_zone:
        return now
    pattern, *zone_names = map(to_text, pattern_and_zone)
    return format_time_pattern(now.astimezone(load_time_zone(zone_names[0])) if zone_names else now, pattern)


def _build_time(now: datetime, *arguments: Any) -> Any:
    """Implement `date([value[, pattern[, zone]]])`."""
    if not arguments:
        return now
    zone = now.tzinfo or UTC
    value, *pattern_and_zone = arguments
    if is_string(value) and pattern_and_zone:
        pattern, *zone_names = map(to_text, pattern_and_zone)
        value = parse_time_pattern(value, pattern, load_time_zone(zone_names[0]) if zone_names else zone)
    try:
        return localize_times(convert(value, ValueType.DATETIME, zone), zone)
    except ValueError:
        raise UnfitValue(detail=f"date() cannot convert `{to_text(value)[:100]}` to a timestamp") from None


FUNCTIONS: dict[str, BuiltinFunction] = {
    "sysdate": BuiltinFunction(_format_now, range(3), takes_now=True),
    "date": BuiltinFunction(_build_time, range(4), takes_now=True),
    "uuid": BuiltinFunction(lambda: str(uuid.uuid4()), range(1)),
    "coalesce": BuiltinFunction(_coalesce, range(1, 100)),
    "ifnull": BuiltinFunction(_replace_null, range(2, 4)),
    "if": BuiltinFunction(_choose_value, range(2, 4)),
    "abs": BuiltinFunction(_compute_absolute_value, range(1, 2)),
    "format": BuiltinFunction(format_values, range(1, 100)),
    "list": BuiltinFunction(collection_functions.build_list, range(1, 100)),
    "set": BuiltinFunction(collection_functions.build_set, range(1, 100)),
    "map": BuiltinFunction(collection_functions.build_map, range(1, 100)),
    "unionall": BuiltinFunction(collection_functions.build_union, range(1, 100)),
    "intersect": BuiltinFunction(collection_functions.build_intersection, range(1, 100)),
    "difference": BuiltinFunction(collection_functions.build_difference, range(2, 100)),
    "symmetricdifference": BuiltinFunction(collection_functions.build_symmetric_difference, range(1, 100)),
    "first": BuiltinFunction(partial(collection_functions.get_end_item, 0), range(1, 2)),
    "last": BuiltinFunction(partial(collection_functions.get_end_item, -1), range(1, 2)),
}


def get_builtin_function(name: str, argument_count: int, *, is_method: bool) -> BuiltinFunction:
    """Look up a function or method by name, and check the number of arguments.

    Raises:
        StatementNotSupported: the name is unknown.
        UnfitValue: the number of arguments is wrong.
    """
    function = (METHODS if is_method else FUNCTIONS).get(to_lower_case(name))
    if function is None:
        raise StatementNotSupported(what=f"The method .{name}()" if is_method else f"The function {name}()", instead="")
    if argument_count not in function.arity:
        display_name = f".{name}()" if is_method else f"{name}()"
        raise UnfitValue(detail=f"{display_name} does not take {argument_count} arguments")
    return function
