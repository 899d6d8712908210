"""Evaluates expressions. The syntax tree is compiled to functions once; the functions then run for each row."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from quiesce.errors import StatementNotSupported, UnfitValue
from quiesce.records import RID, Document
from quiesce.sql.catalog import Catalog
from quiesce.sql.functions import FUNCTIONS, METHODS
from quiesce.sql.graph import GRAPH_FUNCTIONS
from quiesce.sql.linked_records import Links
from quiesce.sql.operators import COLLATED, TESTS, arithmetic, negative
from quiesce.sql.rows import ComputedRow, RecordRow, Row
from quiesce.sql.syntax import (
    CONDITIONS,
    And,
    Arithmetic,
    Between,
    Call,
    Comparator,
    Comparison,
    ContainsWhere,
    Expression,
    Field,
    IsDefined,
    IsNull,
    Item,
    ListLiteral,
    Literal,
    MapLiteral,
    Member,
    Method,
    Negative,
    Not,
    Or,
    Select,
    Star,
    Subquery,
)
from quiesce.sql.values import INTEGER, LONG, compare, is_collection, is_number, items_of, number_kind, text_of
from quiesce.unicode import lower_case

Compute: TypeAlias = Callable[[Row], Any]


@dataclass(frozen=True, slots=True)
class Context:
    """The inputs of expressions besides the row: linked records, the schema, and the rows of subqueries."""

    links: Links
    catalog: Catalog
    subqueries: Mapping[Select, list[Row]] = field(default_factory=dict)


def compile_expression(expression: Expression, context: Context) -> Compute:  # noqa: C901  one case for each form
    """Return a function that evaluates an expression for a row.

    Raises:
        StatementNotSupported: the expression uses an unknown function, method or variable. The error names it.
    """
    match expression:
        case Literal(value):
            return lambda _: value
        case ListLiteral(items):
            parts = [compile_expression(item, context) for item in items]
            return lambda row: [part(row) for part in parts]
        case MapLiteral(entries):
            return _map(entries, context)
        case Field(name):
            return _field(name)
        case Member(base, name):
            inner = compile_expression(base, context)
            return lambda row: member(inner(row), name, context)
        case Item(base, key):
            return _item(base, key, context)
        case Call(name, arguments):
            return _call(name, [], arguments, context)
        case Method(base, name, arguments):
            return _call(name, [compile_expression(base, context)], arguments, context)
        case Arithmetic(operator, left, right):
            one, other = compile_expression(left, context), compile_expression(right, context)
            return lambda row: arithmetic(operator, one(row), other(row))
        case Negative(operand):
            inner = compile_expression(operand, context)
            return lambda row: negative(inner(row))
        case Subquery(select):
            rows = [_found(row) for row in context.subqueries[select]]
            return lambda _: rows
        case Star():
            raise StatementNotSupported(what="* as a value", instead="")
        case _:
            return _condition(expression, context)


def compile_condition(condition: Expression | None, context: Context) -> Callable[[Row], bool]:
    """Return a function that tests whether a row matches a condition. Without a condition, every row matches."""
    if condition is None:
        return lambda _: True
    compute = compile_expression(condition, context)
    return lambda row: compute(row) is True


# --- values


def _found(row: Row) -> Any:
    """Convert a row of a subquery to a value: a record id, the value of a single column, or a map of all columns."""
    if isinstance(row, RecordRow):
        return row.rid
    values = dict(row.items())
    return next(iter(values.values())) if len(values) == 1 else values


def _map(entries: tuple[tuple[str, Expression], ...], context: Context) -> Compute:
    parts = [
        (key, compile_expression(value, context)) for key, value in entries if key not in ("@type", "@version", "@rid")
    ]
    names = {key for key, _ in entries}
    kind = Document if names & {"@type", "@class"} else dict
    return lambda row: kind((key, part(row)) for key, part in parts)


def _field(name: str) -> Compute:
    if name[:1] == "$":
        raise StatementNotSupported(what=f"The variable {name}", instead="")
    return lambda row: row.get(name)


def member(value: Any, name: str, context: Context) -> Any:
    """Return `value.name`. For a collection, return the list of `item.name`."""
    if isinstance(value, RID):
        found = context.links.get(value)
        return None if found is None else found.get(name)
    if isinstance(value, Mapping):
        return value.get(name)
    if is_collection(value):
        items = items_of(value)
        context.links.get_all(item for item in items if isinstance(item, RID))
        return [member(item, name, context) for item in items]
    return value.get(name) if isinstance(value, RecordRow | ComputedRow) else None


def _item(base: Expression, key: Expression, context: Context) -> Compute:
    inner = compile_expression(base, context)
    if isinstance(key, CONDITIONS):
        fits = compile_condition(key, context)

        def fitting(row: Row) -> Any:
            value = inner(row)
            if value is None:
                return None
            return [
                item
                for item in (items_of(value) if is_collection(value) else [value])
                if item_fits(item, fits, context)
            ]

        return fitting
    place = compile_expression(key, context)

    def item(row: Row) -> Any:
        value, at = inner(row), place(row)
        if isinstance(value, Mapping):
            return value.get(text_of(at))
        if isinstance(value, RID) and isinstance(at, str):
            return member(value, at, context)
        if is_collection(value) and is_number(at):
            items = items_of(value)
            return items[int(at)] if 0 <= at < len(items) else None
        return None

    return item


def item_fits(item: Any, fits: Callable[[Row], bool], context: Context) -> bool:
    """Return whether a record, document or map matches a condition. Other values never match."""
    if isinstance(item, RID):
        found = context.links.get(item)
        return found is not None and fits(found)
    if isinstance(item, Mapping):
        return fits(ComputedRow(dict(item)))
    return isinstance(item, RecordRow | ComputedRow) and fits(item)


def _call(name: str, base: list[Compute], arguments: tuple[Expression, ...], context: Context) -> Compute:
    """Compile a function, or a method if there is a base: the value before the point."""
    parts = [compile_expression(argument, context) for argument in arguments]
    step = GRAPH_FUNCTIONS.get(lower_case(name))
    if step is not None:
        start = base[0] if base else lambda row: row
        return lambda row: step(start(row), [text_of(part(row)) for part in parts], context.links, context.catalog)
    function = (METHODS if base else FUNCTIONS).get(lower_case(name))
    if function is None:
        raise StatementNotSupported(what=f"The method .{name}()" if base else f"The function {name}()", instead="")
    if len(parts) not in function.arguments:
        raise UnfitValue(detail=f"{'.' if base else ''}{name}() does not take {len(parts)} arguments")
    call, inputs = function.call, [*base, *parts]
    return lambda row: call(*[one(row) for one in inputs])


# --- conditions


def _condition(expression: Expression, context: Context) -> Compute:
    match expression:
        case And(operands):
            parts = [compile_condition(operand, context) for operand in operands]
            return lambda row: all(part(row) for part in parts)
        case Or(operands):
            parts = [compile_condition(operand, context) for operand in operands]
            return lambda row: any(part(row) for part in parts)
        case Not(operand):
            part = compile_condition(operand, context)
            return lambda row: not part(row)
        case IsNull(operand, negated):
            value = compile_expression(operand, context)
            return lambda row: (value(row) is None) is not negated
        case IsDefined(operand, negated):
            return _is_defined(operand, negated, context)
        case Between(operand, low, high):
            return _between(
                compile_expression(operand, context),
                compile_expression(low, context),
                compile_expression(high, context),
            )
        case ContainsWhere(operand, condition):
            value, fits = compile_expression(operand, context), compile_condition(condition, context)
            return lambda row: contains_where(value(row), fits, context)
        case Comparison():
            return _comparison(expression, context)
    raise AssertionError(expression)


def _is_defined(operand: Expression, negated: bool, context: Context) -> Compute:
    if isinstance(operand, Field):
        name = operand.name
        return lambda row: (name in row) is not negated
    value = compile_expression(operand, context)
    return lambda row: (value(row) is not None) is not negated


def _between(value: Compute, low: Compute, high: Compute) -> Compute:
    def between(row: Row) -> bool:
        first, minimum, maximum = value(row), low(row), high(row)
        if is_number(first) and number_kind(first) in (INTEGER, LONG):
            # OrientDB converts the bounds to integers, too.
            minimum, maximum = (int(bound) if is_number(bound) else bound for bound in (minimum, maximum))
        below, above = compare(first, minimum), compare(first, maximum)
        return below is not None and above is not None and below >= 0 >= above

    return between


def contains_where(value: Any, fits: Callable[[Row], bool], context: Context) -> bool:
    """Return whether any item of a collection matches a condition."""
    if not is_collection(value):
        return False
    if any(isinstance(item, RID) for item in value):
        context.links.get_all(item for item in value if isinstance(item, RID))
    return any(item_fits(item, fits, context) for item in value)


def _comparison(expression: Comparison, context: Context) -> Compute:
    operator = expression.operator
    left, right = compile_expression(expression.left, context), compile_expression(expression.right, context)
    if operator is Comparator.INSTANCEOF:
        return lambda row: _instance_of(left(row), right(row), context)
    test = TESTS[operator]
    collated = [side.name for side in (expression.left, expression.right) if isinstance(side, Field)]
    if not collated or operator not in COLLATED:
        return lambda row: test(left(row), right(row))
    ignores_case = context.catalog.ignores_case

    def collating(row: Row) -> bool:
        one, other = left(row), right(row)
        if any(ignores_case(row.class_name, name) for name in collated):
            one, other = _lower(one), _lower(other)
        return test(one, other)

    return collating


def _lower(value: Any) -> Any:
    if isinstance(value, str):
        return lower_case(value)
    return [_lower(item) for item in value] if is_collection(value) else value


def _instance_of(value: Any, class_name: Any, context: Context) -> bool:
    family = context.catalog.family(text_of(class_name))
    if isinstance(value, RID):
        value = context.links.get(value)
    if isinstance(value, RecordRow | ComputedRow | Document):
        value = value.class_name
    return isinstance(value, str) and lower_case(value) in family
