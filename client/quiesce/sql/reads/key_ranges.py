"""Translates a WHERE condition into key ranges for one index field, on behalf of index_choice.py.

The ranges must contain the key of every record that can match. They may contain more, because the condition is always
rechecked on the records, so every rule here errs on the wide side. Unlike in OrientDB, an index therefore never
changes a query's result.
"""

import math
from collections.abc import Iterable, Sequence
from datetime import UTC
from typing import Any, NamedTuple

from quiesce.errors import StatementNotSupported, UnfitValue
from quiesce.indexing import (
    AFTER_PREFIX,
    FLOATS,
    INTEGERS,
    NULL,
    VALUE,
    InvalidKeyValue,
    KeyField,
    KeyInterval,
    decode_key,
    encode_key,
)
from quiesce.records.dates import list_midnights
from quiesce.records.schema import Schema
from quiesce.records.types import is_string
from quiesce.sql.expressions.conversion import (
    INTEGER_TYPES,
    NUMBER_TYPES,
    SCALAR_TYPES,
    TIME_TYPES,
    ValueType,
    convert,
    get_type,
    to_milliseconds,
    to_text,
    unwrap_column,
)
from quiesce.sql.expressions.evaluation import EvaluationContext, compile_expression
from quiesce.sql.expressions.link_cache import LinkCache, find_no_records
from quiesce.sql.expressions.values import list_values
from quiesce.sql.rows import ComputedRow, SizeMeter
from quiesce.sql.syntax import (
    And,
    Between,
    Comparator,
    Comparison,
    Expression,
    Field,
    FunctionCall,
    IsNull,
    Literal,
    MemberAccess,
    Or,
    Subquery,
    Subscript,
    walk_expression,
)
from quiesce.text import DAY_MS
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import IndexField

FRACTION_KEY_TYPES = frozenset((*FLOATS, "DECIMAL"))
ALL_VALUES = KeyInterval(VALUE, b"\x03")
# Maps each type to the group of types that share its ordering and equality when used as index keys.
_TYPE_GROUPS: dict[str, Sequence[ValueType]] = {
    value_type: group
    for group in (
        INTEGER_TYPES,
        (ValueType.FLOAT, ValueType.DOUBLE),
        (ValueType.DECIMAL,),
        TIME_TYPES,
        (ValueType.STRING,),
        (ValueType.BOOLEAN,),
        (ValueType.LINK,),
    )
    for value_type in group
}
# The equivalent operator when the operands are swapped.
_MIRRORED = {
    Comparator.EQUAL: Comparator.EQUAL,
    Comparator.LESS: Comparator.GREATER,
    Comparator.LESS_OR_EQUAL: Comparator.GREATER_OR_EQUAL,
    Comparator.GREATER: Comparator.LESS,
    Comparator.GREATER_OR_EQUAL: Comparator.LESS_OR_EQUAL,
}
# How a field must be indexed to support each operator.
_INDEXED_BY = {
    **dict.fromkeys((*_MIRRORED, Comparator.IN), IndexField.BY_VALUE),
    Comparator.CONTAINS: IndexField.BY_ITEM,
    Comparator.CONTAINS_VALUE: IndexField.BY_ITEM,
    Comparator.CONTAINS_KEY: IndexField.BY_MAP_KEY,
}
# Functions that give the same result for each row of a statement, if their arguments do.
_STABLE_FUNCTIONS = frozenset(("abs", "coalesce", "date", "if", "ifnull", "sysdate"))
# Stands in for a constant that EXPLAIN cannot compute without reading records.
_UNKNOWN = object()


class _UnusableCondition(Exception):
    """Using an index for this condition could miss matching records. EXPLAIN shows the message as the reason."""


class _Bounds(NamedTuple):
    """The position of a constant in an index's key space.

    Equal values have keys within `equal`, smaller values have keys before `below_end`, and greater values have keys
    at or after `above_begin`. Keys within `exceptions` may compare either way, so they must always be read.
    """

    equal: KeyInterval
    below_end: bytes
    above_begin: bytes
    exceptions: Sequence[KeyInterval] = ()


def build_prefix_range(prefix: bytes) -> KeyInterval:
    """Return the range of all keys that start with `prefix`, which must consist of complete fields."""
    return KeyInterval(prefix, prefix + AFTER_PREFIX)


def is_single_value(key_range: KeyInterval) -> bool:
    """Return whether all keys of a range have the same value."""
    return key_range.end == key_range.begin + AFTER_PREFIX


def merge_ranges(ranges: Iterable[KeyInterval]) -> list[KeyInterval]:
    """Return the union of the ranges as a sorted list, without overlapping or empty ranges."""
    merged: list[KeyInterval] = []
    for key_range in sorted(ranges):
        if merged and key_range.begin < merged[-1].end:
            merged[-1] = KeyInterval(merged[-1].begin, max(merged[-1].end, key_range.end))
        elif key_range.begin < key_range.end:
            merged.append(key_range)
    return merged


def _intersect_ranges(left: Sequence[KeyInterval], right: Sequence[KeyInterval]) -> list[KeyInterval]:
    common = []
    i = 0
    j = 0
    while i < len(left) and j < len(right):
        common.append(KeyInterval(max(left[i].begin, right[j].begin), min(left[i].end, right[j].end)))
        if left[i].end < right[j].end:
            i += 1
        else:
            j += 1
    return merge_ranges(common)


def widen_number(number: Any) -> tuple[float, float]:
    """Return an interval that contains every number that could equal this one after rounding to a FLOAT.

    Raises:
        OverflowError: the number or a bound is not finite.
    """
    center = float(number)
    margin = abs(center) * 2**-22 + 1e-44
    if not math.isfinite(abs(center) + margin):
        raise OverflowError
    return center - margin, center + margin


def find_type_problem(index_field: IndexField, class_name: str, schema: Schema) -> str | None:
    """Return why a field's index keys may compare differently from its values in this class, or None if they agree."""
    if index_field.key_type not in _TYPE_GROUPS:
        return f"keys of type {index_field.key_type} compare differently from their values"
    for name in schema.get_subclass_names(class_name):
        declared = schema.find_property(name, index_field.name)
        if declared is None:
            return f"{index_field.name} is not a declared property, so its values may have any type"
        if index_field.by == IndexField.BY_VALUE and declared.type.upper() not in _TYPE_GROUPS[index_field.key_type]:
            return f"{index_field.name} is a {declared.type}, but its keys are of type {index_field.key_type}"
        item_type = "LINK" if declared.type.upper().startswith("LINK") else declared.linked_type.upper()
        if index_field.by == IndexField.BY_ITEM and item_type not in _TYPE_GROUPS[index_field.key_type]:
            return f"the items of {index_field.name} may have any type"
    return None


class KeyRangeBuilder:
    """Computes key ranges for the conditions of one query on a class.

    `context` is used to evaluate constants. It is None for EXPLAIN, which must not read records.
    """

    def __init__(self, class_name: str, schema: Schema, context: EvaluationContext | None) -> None:
        self._class_name = class_name
        self._schema = schema
        self._context = context
        # Evaluated constants by `id(expression)`. They are cached because several indexes may cover the same field.
        self._constants: dict[int, Any] = {}
        # The reasons why conditions could not be turned into ranges.
        self.problems: list[str] = []

    def build_ranges(self, condition: Expression | None, index_field: IndexField) -> list[KeyInterval] | None:
        """Return sorted key ranges that cover every matching record, or None if the field is unrestricted.

        AND intersects the ranges of its operands, and OR unites them. A predicate that cannot safely use the index
        is treated as unrestricted, and the reason is added to `problems`.
        """
        match condition:
            case And(operands):
                parts = [part for operand in operands if (part := self.build_ranges(operand, index_field)) is not None]
                if not parts:
                    return None
                common = parts[0]
                # Do not intersect for a collection, because a different item may satisfy each operand.
                if index_field.by == IndexField.BY_VALUE:
                    for part in parts[1:]:
                        common = _intersect_ranges(common, part)
                return common
            case Or(operands):
                union: list[KeyInterval] = []
                for operand in operands:
                    if (alternative := self.build_ranges(operand, index_field)) is None:
                        return None
                    union += alternative
                return merge_ranges(union)
        try:
            ranges = self._build_predicate_ranges(condition, index_field)
        except _UnusableCondition as problem:
            self.problems.append(str(problem))
            return None
        return None if ranges is None else merge_ranges(ranges)

    def _build_predicate_ranges(
        self, condition: Expression | None, index_field: IndexField
    ) -> list[KeyInterval] | None:
        """Return the key ranges for one IS NULL, BETWEEN or comparison, or None if it does not restrict the field.

        Raises:
            _UnusableCondition: the predicate tests the field, but the index could miss matching records.
        """
        name = index_field.name
        # A field is indexed either by its whole value, or by its items or map keys. Each operator needs one of these.
        by_value = index_field.by == IndexField.BY_VALUE
        match condition:
            case IsNull(Field(field), negated) if field == name and by_value:
                return [ALL_VALUES if negated else build_prefix_range(NULL)]
            case Between(Field(field), low, high) if field == name and by_value:
                return self._build_between_ranges(index_field, self._evaluate(low), self._evaluate(high))
            case Comparison(operator, Field(field), operand) if field == name:
                if _INDEXED_BY.get(operator) != index_field.by:
                    return None
                if operator is Comparator.CONTAINS_VALUE:
                    raise _UnusableCondition("it omits map values whose keys begin with @")
                if operator is Comparator.IN:
                    return self._build_membership_ranges(index_field, self._evaluate(operand, is_list=True))
                return self._build_comparison_ranges(index_field, operator, self._evaluate(operand))
            # The field is on the right, as in `5 < age`.
            case Comparison(operator, operand, Field(field)) if field == name and by_value and operator in _MIRRORED:
                value = self._evaluate(operand)
                group = _TYPE_GROUPS.get(index_field.key_type, ())
                compatible_types = NUMBER_TYPES if index_field.key_type in NUMBER_TYPES else group
                # Converting the field to an unrelated type could order its values differently than the index does.
                # _UNKNOWN is a constant that EXPLAIN could not evaluate, so it has no type to check.
                if value is not _UNKNOWN and get_type(value) not in compatible_types:
                    raise _UnusableCondition(f"{name} is converted to the type of the value on its left")
                return self._build_comparison_ranges(index_field, _MIRRORED[operator], value)
        return None

    def _build_membership_ranges(self, index_field: IndexField, values: Any) -> list[KeyInterval]:
        if values is not _UNKNOWN and get_type(values) is ValueType.SET and None in values:
            raise _UnusableCondition("IN with a set that contains null also matches null values")
        items = [values] if values is _UNKNOWN else map(unwrap_column, list_values(values))
        self._check_field(index_field, needs_order=False)
        return [part for item in items for part in self._build_equal_ranges(index_field, item)]

    def _build_comparison_ranges(self, index_field: IndexField, operator: Comparator, value: Any) -> list[KeyInterval]:
        needs_order = operator in _MIRRORED and operator is not Comparator.EQUAL
        self._check_field(index_field, needs_order=needs_order)
        if value is None and operator is not Comparator.EQUAL:
            raise _UnusableCondition(f"`{operator} null` may match null values")
        if not needs_order:
            return self._build_equal_ranges(index_field, value)
        bounds = _locate_constant(index_field, value, self._schema, needs_order=True)
        key_range = {
            Comparator.LESS: KeyInterval(ALL_VALUES.begin, bounds.below_end),
            Comparator.LESS_OR_EQUAL: KeyInterval(ALL_VALUES.begin, bounds.equal.end),
            Comparator.GREATER: KeyInterval(bounds.above_begin, ALL_VALUES.end),
            Comparator.GREATER_OR_EQUAL: KeyInterval(bounds.equal.begin, ALL_VALUES.end),
        }[operator]
        return [key_range, *bounds.exceptions]

    def _build_equal_ranges(self, index_field: IndexField, value: Any) -> list[KeyInterval]:
        if value is None:
            return []
        bounds = _locate_constant(index_field, value, self._schema, needs_order=False)
        return [bounds.equal, *bounds.exceptions]

    def _build_between_ranges(self, index_field: IndexField, low: Any, high: Any) -> list[KeyInterval]:
        self._check_field(index_field, needs_order=True)
        first = _locate_constant(index_field, low, self._schema, needs_order=True)
        last = _locate_constant(index_field, high, self._schema, needs_order=True)
        return [KeyInterval(first.equal.begin, last.equal.end), *first.exceptions, *last.exceptions]

    def _check_field(self, index_field: IndexField, *, needs_order: bool) -> None:
        name = index_field.name
        schema = self._schema
        if problem := find_type_problem(index_field, self._class_name, schema):
            raise _UnusableCondition(problem)
        if index_field.key_type == "LINK" and needs_order:
            raise _UnusableCondition("a link that is stored without its type compares as a string")
        if index_field.key_type != "STRING":
            return
        if to_lower_case(index_field.collate) == "ci":
            if needs_order:
                raise _UnusableCondition("its keys are case-folded, which changes their order")
        elif any(schema.ignores_case(subclass, name) for subclass in schema.get_subclass_names(self._class_name)):
            raise _UnusableCondition(f"{name} ignores case, but its keys do not")

    def _evaluate(self, expression: Expression, *, is_list: bool = False) -> Any:
        """Return the value of an operand that is the same for all rows."""
        if id(expression) not in self._constants:
            self._constants[id(expression)] = self._compute_constant(expression)
        value = self._constants[id(expression)]
        if isinstance(expression, Subquery) and not is_list and value is not _UNKNOWN and len(value) <= 1:
            return unwrap_column(value[0]) if value else None
        return value

    def _compute_constant(self, expression: Expression) -> Any:
        """Evaluate an operand once for the whole query. Under EXPLAIN, return _UNKNOWN if that could read records.

        Raises:
            _UnusableCondition: the operand is not constant, or its evaluation fails.
        """
        if isinstance(expression, Literal) and type(expression.value) in (int, str):
            return expression.value
        parts = list(walk_expression(expression))
        for part in parts:
            is_volatile_call = isinstance(part, FunctionCall) and to_lower_case(part.name) not in _STABLE_FUNCTIONS
            if isinstance(part, Field) or is_volatile_call:
                raise _UnusableCondition("the value may differ from record to record")

        context = self._context
        if context is None:
            # Only EXPLAIN has no context. Evaluate in one that cannot read records, unless the operand may need them.
            if any(isinstance(part, Subquery | MemberAccess | Subscript) for part in parts):
                return _UNKNOWN
            meter = SizeMeter()
            context = EvaluationContext(LinkCache(find_no_records, meter), meter, self._schema)
        try:
            evaluate = compile_expression(expression, context)
            return context.links.compute_with_links(lambda: evaluate(ComputedRow({})))
        except UnfitValue, StatementNotSupported:
            # Do not fail the query here, because a scan would fail only if some record reaches this operand.
            raise _UnusableCondition("the value cannot be computed") from None


def find_key_value(index_field: IndexField, value: Any, schema: Schema, max_bytes: int) -> Any:
    """Return the value under which an index stores all values that equal a constant, in the form of `decode_key`.

    Return None if they do not share exactly one key of less than `max_bytes`. KeyRangeBuilder must have accepted `=`
    for this field, because the field is not checked again.
    """
    key_type = index_field.key_type
    # The usual keys are their own values, so encoding and decoding them would only cost time.
    if type(value) is int and key_type in INTEGERS and value.bit_length() < INTEGERS[key_type]:
        return value
    if type(value) is str and key_type == "STRING" and value.isascii() and len(value) < max_bytes // 4:
        return value
    if value is None:
        return None
    try:
        bounds = _locate_constant(index_field, value, schema, needs_order=False)
    except _UnusableCondition:
        return None
    if not is_single_value(bounds.equal) or bounds.exceptions or len(bounds.equal.begin) >= max_bytes:
        return None
    (key_value,), _ = decode_key([KeyField(key_type)], bounds.equal.begin)
    return key_value


def _locate_constant(index_field: IndexField, value: Any, schema: Schema, *, needs_order: bool) -> _Bounds:
    if value is _UNKNOWN:
        return _build_exact_bounds(VALUE + b"?")
    key_field = KeyField(index_field.key_type, to_lower_case(index_field.collate) == "ci")
    try:
        if get_type(value) not in SCALAR_TYPES:
            raise ValueError  # noqa: TRY301  handled like a failed conversion
        if key_field.key_type in NUMBER_TYPES:
            return _locate_number(key_field, value)
        if key_field.key_type in TIME_TYPES:
            return _locate_time(key_field, value, schema)
        return _locate_other_value(key_field, index_field.by, value, needs_order=needs_order)
    except ValueError, ArithmeticError:
        raise _UnusableCondition(f"`{to_text(value)[:50]}` is not a key of type {key_field.key_type}") from None


# --- locating constants in the key space. These functions raise ValueError or ArithmeticError if that is impossible.


def _build_exact_bounds(key: bytes) -> _Bounds:
    return _Bounds(equal=build_prefix_range(key), below_end=key, above_begin=key + AFTER_PREFIX)


def _build_wide_bounds(begin: bytes, end: bytes) -> _Bounds:
    """Return bounds for a constant whose key is only known to lie between `begin` and `end`."""
    return _Bounds(equal=KeyInterval(begin, end), below_end=end, above_begin=begin)


def _encode_integer_bound(key_field: KeyField, number: int) -> bytes:
    """Return the lowest key of any integer >= `number`, which may be out of range for the key type."""
    limit = 1 << (INTEGERS[key_field.key_type] - 1)
    return ALL_VALUES.end if number >= limit else encode_key([key_field], [max(number, -limit)])


def _locate_integers(key_field: KeyField, low: int, high: int, *, is_exact: bool) -> _Bounds:
    limit = 1 << (INTEGERS[key_field.key_type] - 1)
    begin = _encode_integer_bound(key_field, low)
    if is_exact and -limit <= low < limit:
        return _build_exact_bounds(begin)
    end = ALL_VALUES.begin if high < -limit else _encode_integer_bound(key_field, min(high, limit - 1)) + AFTER_PREFIX
    return _build_wide_bounds(begin, end)


def _locate_number(key_field: KeyField, value: Any) -> _Bounds:
    has_integer_keys = key_field.key_type in INTEGER_TYPES
    if is_string(value):
        value = convert(value, ValueType.LONG if has_integer_keys else ValueType.DECIMAL)
    if get_type(value) not in NUMBER_TYPES:
        raise ValueError
    if has_integer_keys and isinstance(value, int):
        return _locate_integers(key_field, int(value), int(value), is_exact=True)
    low, high = widen_number(value)
    if has_integer_keys:
        return _locate_integers(key_field, math.ceil(low), math.floor(high), is_exact=False)
    return _build_wide_bounds(encode_key([key_field], [low]), encode_key([key_field], [high]) + AFTER_PREFIX)


def _locate_time(key_field: KeyField, value: Any, schema: Schema) -> _Bounds:
    if get_type(value) not in (*TIME_TYPES, *INTEGER_TYPES, ValueType.STRING):
        raise ValueError
    zone = schema.time_zone
    time_ms = to_milliseconds(convert(value, ValueType.DATETIME, zone))
    if zone is UTC:
        return _locate_integers(key_field, time_ms, time_ms, is_exact=True)
    # A DATE has no time zone. It means midnight in UTC or in the database's zone, depending on the other operand.
    utc_ms = to_milliseconds(value) if get_type(value) is ValueType.DATE else time_ms
    low, high = sorted((time_ms, utc_ms))
    bounds = _locate_integers(key_field, low, high, is_exact=low == high)
    midnights = [(time_ms // DAY_MS + days) * DAY_MS for days in (0, 1)]
    for day in (time_ms // DAY_MS, time_ms // DAY_MS + 1):
        # If the clocks repeat midnight, a DATE at the first one compares like the second.
        midnights += list_midnights(zone, day)[:-1]
    exceptions = [_locate_integers(key_field, midnight, midnight, is_exact=True).equal for midnight in midnights]
    return bounds._replace(exceptions=exceptions)


def _locate_other_value(key_field: KeyField, by: int, value: Any, *, needs_order: bool) -> _Bounds:
    key_type = ValueType(key_field.key_type)
    # Nodes do not validate item types, so comparing with an item may convert the constant to another type than the key.
    if by != IndexField.BY_VALUE and get_type(value) is not key_type:
        raise ValueError
    key = convert(value, key_type)
    if key_type is ValueType.LINK:
        try:
            return _build_exact_bounds(encode_key([key_field], [str(key)]))
        except InvalidKeyValue:
            # No stored record has this link. It may be the temporary id of a record in a transaction.
            return _build_wide_bounds(VALUE, VALUE)
    if by == IndexField.BY_MAP_KEY and str(key).startswith("@"):
        raise _UnusableCondition("it omits map keys that begin with @")
    if needs_order and is_string(key) and max(key, default="") >= "\ud800":
        raise _UnusableCondition("its keys sort by code point, but this string is compared by UTF-16 units")
    return _build_exact_bounds(encode_key([key_field], [key]))
