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
from quiesce.sql.link_cache import LinkCache
from quiesce.sql.operators import COLLATED_OPERATORS, COMPARISONS, apply_arithmetic, negate_number
from quiesce.sql.rows import ComputedRow, RecordRow, Row
from quiesce.sql.syntax import (
    CONDITIONS,
    And,
    Arithmetic,
    Between,
    Comparator,
    Comparison,
    ContainsWhere,
    Expression,
    Field,
    FunctionCall,
    IsDefined,
    IsNull,
    ListLiteral,
    Literal,
    MapLiteral,
    MemberAccess,
    MethodCall,
    Negative,
    Not,
    Or,
    Select,
    Star,
    Subquery,
    Subscript,
)
from quiesce.sql.values import (
    INTEGER,
    LONG,
    compare_values,
    get_number_type,
    is_collection,
    is_number,
    list_items,
    to_text,
)
from quiesce.unicode import to_lower_case

Evaluator: TypeAlias = Callable[[Row], Any]


@dataclass(frozen=True, slots=True)
class EvaluationContext:
    """The inputs of expressions besides the row: linked records, the schema, and the rows of subqueries."""

    links: LinkCache
    catalog: Catalog
    subqueries: Mapping[Select, list[Row]] = field(default_factory=dict)


def compile_expression(expression: Expression, context: EvaluationContext) -> Evaluator:  # noqa: C901  one case for each form
    """Return a function that evaluates an expression for a row.

    Raises:
        StatementNotSupported: the expression uses an unknown function, method or variable. The error names it.
    """
    match expression:
        case Literal(value):
            return lambda _: value
        case ListLiteral(items):
            evaluators = [compile_expression(item, context) for item in items]
            return lambda row: [evaluate(row) for evaluate in evaluators]
        case MapLiteral(entries):
            return _compile_map(entries, context)
        case Field(name):
            return _compile_field(name)
        case MemberAccess(base, name):
            evaluate_operand = compile_expression(base, context)
            return lambda row: get_member(evaluate_operand(row), name, context)
        case Subscript(base, key):
            return _compile_subscript(base, key, context)
        case FunctionCall(name, arguments):
            return _compile_call(name, [], arguments, context)
        case MethodCall(base, name, arguments):
            return _compile_call(name, [compile_expression(base, context)], arguments, context)
        case Arithmetic(operator, left, right):
            evaluate_left, evaluate_right = compile_expression(left, context), compile_expression(right, context)
            return lambda row: apply_arithmetic(operator, evaluate_left(row), evaluate_right(row))
        case Negative(operand):
            evaluate_operand = compile_expression(operand, context)
            return lambda row: negate_number(evaluate_operand(row))
        case Subquery(select):
            rows = [_subquery_row_to_value(row) for row in context.subqueries[select]]
            return lambda _: rows
        case Star():
            raise StatementNotSupported(what="* as a value", instead="")
        case _:
            return _compile_predicate(expression, context)


def compile_condition(condition: Expression | None, context: EvaluationContext) -> Callable[[Row], bool]:
    """Return a function that tests whether a row matches a condition. Without a condition, every row matches."""
    if condition is None:
        return lambda _: True
    evaluate = compile_expression(condition, context)
    return lambda row: evaluate(row) is True


# --- values


def _subquery_row_to_value(row: Row) -> Any:
    """Convert a row of a subquery to a value: a record id, the value of a single column, or a map of all columns."""
    if isinstance(row, RecordRow):
        return row.rid
    values = dict(row.items())
    return next(iter(values.values())) if len(values) == 1 else values


def _compile_map(entries: tuple[tuple[str, Expression], ...], context: EvaluationContext) -> Evaluator:
    evaluators = [
        (key, compile_expression(value, context)) for key, value in entries if key not in ("@type", "@version", "@rid")
    ]
    names = {key for key, _ in entries}
    map_type = Document if names & {"@type", "@class"} else dict
    return lambda row: map_type((key, evaluate(row)) for key, evaluate in evaluators)


def _compile_field(name: str) -> Evaluator:
    if name[:1] == "$":
        raise StatementNotSupported(what=f"The variable {name}", instead="")
    return lambda row: row.get(name)


def get_member(value: Any, name: str, context: EvaluationContext) -> Any:
    """Return `value.name`. For a collection, return the list of `item.name`."""
    if isinstance(value, RID):
        record = context.links.get(value)
        return None if record is None else record.get(name)
    if isinstance(value, Mapping):
        return value.get(name)
    if is_collection(value):
        items = list_items(value)
        context.links.get_all(item for item in items if isinstance(item, RID))
        return [get_member(item, name, context) for item in items]
    return value.get(name) if isinstance(value, RecordRow | ComputedRow) else None


def _compile_subscript(base: Expression, key: Expression, context: EvaluationContext) -> Evaluator:
    evaluate_base = compile_expression(base, context)
    if isinstance(key, CONDITIONS):
        predicate = compile_condition(key, context)

        def filter_items(row: Row) -> Any:
            value = evaluate_base(row)
            if value is None:
                return None
            return [
                item
                for item in (list_items(value) if is_collection(value) else [value])
                if item_matches(item, predicate, context)
            ]

        return filter_items
    evaluate_key = compile_expression(key, context)

    def get_item(row: Row) -> Any:
        value, subscript = evaluate_base(row), evaluate_key(row)
        if isinstance(value, Mapping):
            return value.get(to_text(subscript))
        if isinstance(value, RID) and isinstance(subscript, str):
            return get_member(value, subscript, context)
        if is_collection(value) and is_number(subscript):
            items = list_items(value)
            return items[int(subscript)] if 0 <= subscript < len(items) else None
        return None

    return get_item


def item_matches(item: Any, predicate: Callable[[Row], bool], context: EvaluationContext) -> bool:
    """Return whether a record, document or map matches a condition. Other values never match."""
    if isinstance(item, RID):
        record = context.links.get(item)
        return record is not None and predicate(record)
    if isinstance(item, Mapping):
        return predicate(ComputedRow(dict(item)))
    return isinstance(item, RecordRow | ComputedRow) and predicate(item)


def _compile_call(
    name: str, base: list[Evaluator], arguments: tuple[Expression, ...], context: EvaluationContext
) -> Evaluator:
    """Compile a function, or a method if there is a base: the value before the point."""
    evaluators = [compile_expression(argument, context) for argument in arguments]
    graph_function = GRAPH_FUNCTIONS.get(to_lower_case(name))
    if graph_function is not None:
        start = base[0] if base else lambda row: row
        return lambda row: graph_function(
            start(row), [to_text(evaluate(row)) for evaluate in evaluators], context.links, context.catalog
        )
    function = (METHODS if base else FUNCTIONS).get(to_lower_case(name))
    if function is None:
        raise StatementNotSupported(what=f"The method .{name}()" if base else f"The function {name}()", instead="")
    if len(evaluators) not in function.arity:
        raise UnfitValue(detail=f"{'.' if base else ''}{name}() does not take {len(evaluators)} arguments")
    call, inputs = function.call, [*base, *evaluators]
    return lambda row: call(*[evaluate(row) for evaluate in inputs])


# --- conditions


def _compile_predicate(expression: Expression, context: EvaluationContext) -> Evaluator:
    match expression:
        case And(operands):
            predicates = [compile_condition(operand, context) for operand in operands]
            return lambda row: all(operand_predicate(row) for operand_predicate in predicates)
        case Or(operands):
            predicates = [compile_condition(operand, context) for operand in operands]
            return lambda row: any(operand_predicate(row) for operand_predicate in predicates)
        case Not(operand):
            operand_predicate = compile_condition(operand, context)
            return lambda row: not operand_predicate(row)
        case IsNull(operand, negated):
            evaluate = compile_expression(operand, context)
            return lambda row: (evaluate(row) is None) is not negated
        case IsDefined(operand, negated):
            return _compile_is_defined(operand, negated, context)
        case Between(operand, low, high):
            return _compile_between(
                compile_expression(operand, context),
                compile_expression(low, context),
                compile_expression(high, context),
            )
        case ContainsWhere(operand, condition):
            evaluate, predicate = compile_expression(operand, context), compile_condition(condition, context)
            return lambda row: any_item_matches(evaluate(row), predicate, context)
        case Comparison():
            return _compile_comparison(expression, context)
    raise AssertionError(expression)


def _compile_is_defined(operand: Expression, negated: bool, context: EvaluationContext) -> Evaluator:
    if isinstance(operand, Field):
        name = operand.name
        return lambda row: (name in row) is not negated
    evaluate = compile_expression(operand, context)
    return lambda row: (evaluate(row) is not None) is not negated


def _compile_between(evaluate_value: Evaluator, evaluate_low: Evaluator, evaluate_high: Evaluator) -> Evaluator:
    def is_between(row: Row) -> bool:
        value, minimum, maximum = evaluate_value(row), evaluate_low(row), evaluate_high(row)
        if is_number(value) and get_number_type(value) in (INTEGER, LONG):
            # OrientDB converts the bounds to integers, too.
            minimum, maximum = (int(bound) if is_number(bound) else bound for bound in (minimum, maximum))
        order_to_minimum, order_to_maximum = compare_values(value, minimum), compare_values(value, maximum)
        return (
            order_to_minimum is not None and order_to_maximum is not None and order_to_minimum >= 0 >= order_to_maximum
        )

    return is_between


def any_item_matches(value: Any, predicate: Callable[[Row], bool], context: EvaluationContext) -> bool:
    """Return whether any item of a collection matches a condition."""
    if not is_collection(value):
        return False
    if any(isinstance(item, RID) for item in value):
        context.links.get_all(item for item in value if isinstance(item, RID))
    return any(item_matches(item, predicate, context) for item in value)


def _compile_comparison(expression: Comparison, context: EvaluationContext) -> Evaluator:
    operator = expression.operator
    left, right = compile_expression(expression.left, context), compile_expression(expression.right, context)
    if operator is Comparator.INSTANCEOF:
        return lambda row: _is_instance_of(left(row), right(row), context)
    test = COMPARISONS[operator]
    field_names = [side.name for side in (expression.left, expression.right) if isinstance(side, Field)]
    if not field_names or operator not in COLLATED_OPERATORS:
        return lambda row: test(left(row), right(row))
    ignores_case = context.catalog.ignores_case

    def compare_with_collation(row: Row) -> bool:
        left_value, right_value = left(row), right(row)
        if any(ignores_case(row.class_name, name) for name in field_names):
            left_value, right_value = _lower_case_value(left_value), _lower_case_value(right_value)
        return test(left_value, right_value)

    return compare_with_collation


def _lower_case_value(value: Any) -> Any:
    if isinstance(value, str):
        return to_lower_case(value)
    return [_lower_case_value(item) for item in value] if is_collection(value) else value


def _is_instance_of(value: Any, class_name: Any, context: EvaluationContext) -> bool:
    subclass_names = context.catalog.get_subclass_names(to_text(class_name))
    if isinstance(value, RID):
        value = context.links.get(value)
    if isinstance(value, RecordRow | ComputedRow | Document):
        value = value.class_name
    return isinstance(value, str) and to_lower_case(value) in subclass_names
