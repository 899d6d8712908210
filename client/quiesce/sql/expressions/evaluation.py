"""Evaluates SQL expressions.

An expression's syntax tree is compiled once into nested closures, called evaluators, which then run for each row.
An evaluator that follows a link may raise LinkCacheMiss, so it must be run through the context's `LinkCache`.
"""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from quiesce.errors import StatementNotSupported, UnfitValue
from quiesce.records import RID, Document, Long
from quiesce.records.schema import Schema
from quiesce.records.types import is_string
from quiesce.sql import syntax
from quiesce.sql.expressions.conversion import (
    ValueType,
    convert,
    get_type,
    is_collection,
    is_number,
    list_items,
    to_text,
    unwrap_column,
)
from quiesce.sql.expressions.functions import get_builtin_function
from quiesce.sql.expressions.graph import GRAPH_FUNCTIONS, unwrap_map
from quiesce.sql.expressions.link_cache import LinkCache
from quiesce.sql.expressions.operators import (
    COMPARISONS,
    MEMBERSHIP_OPERATORS,
    SINGLE_VALUE_OPERATORS,
    apply_arithmetic,
    compile_membership_test,
    is_between,
    negate_number,
)
from quiesce.sql.expressions.patterns import RegexMatcher
from quiesce.sql.rows import ComputedRow, RecordRow, SizeMeter, SqlRow
from quiesce.sql.times import localize_times
from quiesce.unicode import to_lower_case

type Evaluator = Callable[[SqlRow], Any]
# The smallest INTEGER and LONG, by magnitude. They are special because the magnitude alone needs a wider type.
_SMALLEST_INTEGERS = {1 << 31: -(1 << 31), 1 << 63: Long(-(1 << 63))}


def read_clock_ms() -> int:
    """Return milliseconds since the Unix epoch. A statement reads the clock once, so that all of its parts agree."""
    return time.time_ns() // 1_000_000


@dataclass(frozen=True, slots=True)
class EvaluationContext:
    """Everything that expressions need besides the current row, such as linked records and subquery results."""

    links: LinkCache
    meter: SizeMeter
    schema: Schema
    subqueries: Mapping[syntax.Select, list[SqlRow]] = field(default_factory=dict)
    regexes: RegexMatcher = field(default_factory=RegexMatcher)
    # When the statement started, in milliseconds since the Unix epoch.
    now_ms: int = field(default_factory=read_clock_ms)
    # The variables that are available on each row, with the expressions that define them.
    variables: Mapping[str, syntax.Expression] = field(default_factory=dict)

    def add_variables(self, lets: Iterable[syntax.QueryVariable] = ()) -> EvaluationContext:
        """Return a context that defines `$current` and the given LET variables."""
        variables: dict[str, syntax.Expression] = {syntax.CURRENT: syntax.Field("@this")}
        for let in lets:
            variables[let.name] = _get_definition(let.expression, variables)
        return replace(self, variables=variables)


def _get_definition(expression: syntax.Expression, variables: Mapping[str, syntax.Expression]) -> syntax.Expression:
    """Return the definition of `$name` or `$current.$name`. Return other expressions as they are."""
    match expression:
        case syntax.Field(name) | syntax.MemberAccess(syntax.Field("$current"), name):
            return variables.get(name, expression)
    return expression


def compile_expression(expression: syntax.Expression, context: EvaluationContext) -> Evaluator:  # noqa: C901  one case for each form
    """Compile an expression into a function that evaluates it for one row.

    Values that the function creates are counted by `context.meter`, which limits the memory that a row may use.

    Raises:
        StatementNotSupported: the expression uses an unknown function, method or variable. The error names it.
    """
    count_value = context.meter.count_value
    match expression:
        case syntax.Literal(value):
            constant = localize_times(value, context.schema.time_zone)
            return lambda _: constant
        case syntax.ListLiteral(items):
            evaluators = [compile_expression(item, context) for item in items]
            return lambda row: [count_value(evaluate(row)) for evaluate in evaluators]
        case syntax.MapLiteral(entries):
            return _compile_map(entries, context)
        case syntax.Field(name):
            return _compile_field(name, context)
        case syntax.MemberAccess(syntax.Field(base_name), name) if (
            base_name == syntax.CURRENT and syntax.CURRENT in context.variables
        ):
            # `$current` is the row itself, so `$current.name` is the same as `name`.
            return _compile_field(name, context)
        case syntax.MemberAccess(syntax.Field("@this"), name):
            # Read the row itself rather than following its id, because the statement may have changed the record.
            return lambda row: row.get(name)
        case syntax.MemberAccess(base, name):
            evaluate_operand = compile_expression(base, context)
            return lambda row: get_member(evaluate_operand(row), name, context)
        case syntax.Subscript(base, key):
            return _compile_subscript(base, key, context)
        case syntax.FunctionCall(name, arguments):
            return _compile_call(name, [], arguments, context)
        case syntax.MethodCall(base, name, arguments):
            return _compile_call(name, [compile_expression(base, context)], arguments, context)
        case syntax.Arithmetic(operator, left, right):
            # Except in a concatenation, a subquery operand is reduced to its single value.
            compile_operand = compile_expression if operator == "||" else compile_single_value
            evaluate_left = compile_operand(left, context)
            evaluate_right = compile_operand(right, context)
            return lambda row: count_value(apply_arithmetic(operator, evaluate_left(row), evaluate_right(row)))
        case syntax.Negative(syntax.Literal(Long(magnitude))) if magnitude in _SMALLEST_INTEGERS:
            # -2**31 fits in an INTEGER although 2**31 does not, so negating would give the wrong type. Likewise -2**63.
            return lambda _: _SMALLEST_INTEGERS[magnitude]
        case syntax.Negative(operand):
            evaluate_operand = compile_single_value(operand, context)
            return lambda row: negate_number(evaluate_operand(row))
        case syntax.Subquery(select):
            rows = rows_to_value(context.subqueries[select])
            return lambda _: rows
        case syntax.Star():
            raise StatementNotSupported(what="* as a value", instead="")
        case _:
            return _compile_predicate(expression, context)


def compile_condition(condition: syntax.Expression | None, context: EvaluationContext) -> Callable[[SqlRow], bool]:
    """Return a function that tests whether a row matches a condition. Without a condition, every row matches."""
    if condition is None:
        return lambda _: True
    if isinstance(condition, syntax.CONDITIONS):
        return _compile_predicate(condition, context)
    evaluate = compile_expression(condition, context)

    def test_value(row: SqlRow) -> bool:
        value = evaluate(row)
        # Otherwise `NOT name` would match every row.
        if not isinstance(value, bool | None):
            raise UnfitValue(
                detail=f"a condition must be true or false, not `{to_text(value)[:100]}`; use a comparison instead"
            )
        return value is True

    return test_value


# --- values


def rows_to_value(rows: Iterable[SqlRow]) -> list[Any]:
    """Convert query results to a list value. Records become record ids, and projected rows become documents."""
    return [row.rid if isinstance(row, RecordRow) else Document(row.items()) for row in rows]


def compile_single_value(expression: syntax.Expression, context: EvaluationContext) -> Evaluator:
    """Compile a scalar operand. A one-row subquery yields its record or only column, and an empty one yields null."""
    if isinstance(expression, syntax.Subquery):
        value = _to_single_value(rows_to_value(context.subqueries[expression.select]))
        return lambda _: value
    evaluate = compile_expression(expression, context)
    if isinstance(_get_definition(expression, context.variables), syntax.Subquery):
        return lambda row: _to_single_value(evaluate(row) or ())
    return evaluate


def compile_sort_value(expression: syntax.Expression, context: EvaluationContext) -> Evaluator:
    """Compile an ORDER BY key. The evaluator raises UnfitValue if the key is a subquery that returns several rows."""
    evaluate = compile_single_value(expression, context)
    if not isinstance(_get_definition(expression, context.variables), syntax.Subquery):
        return evaluate
    evaluate_rows = compile_expression(expression, context)

    def evaluate_only_row(row: SqlRow) -> Any:
        if (count := len(evaluate_rows(row) or ())) > 1:
            raise UnfitValue(
                detail=f"a subquery in ORDER BY returned {count:,} rows instead of one; use LIMIT 1, min() or max()"
            )
        return evaluate(row)

    return evaluate_only_row


def _to_single_value(rows: Iterable[Any]) -> Any:
    values = list(map(unwrap_column, rows))
    return values if len(values) > 1 else next(iter(values), None)


def _compile_map(entries: tuple[tuple[str, syntax.Expression], ...], context: EvaluationContext) -> Evaluator:
    map_type = Document if any(key in ("@type", "@class") for key, _ in entries) else dict
    ignored_keys = ("@type", "@version", "@rid") if map_type is Document else ()
    evaluators = [(key, compile_expression(value, context)) for key, value in entries if key not in ignored_keys]
    return lambda row: map_type((key, context.meter.count_value(evaluate(row))) for key, evaluate in evaluators)


def _compile_field(name: str, context: EvaluationContext) -> Evaluator:
    if name[:1] == "$" and name not in context.variables:
        raise StatementNotSupported(
            what=f"The variable {name} in this context",
            instead=": define it with LET first. In a subquery, use $parent.$current for the row of the outer query",
        )
    if name in ("@this", syntax.CURRENT):
        return lambda row: row.get("@this") or Document(row.items())
    if name[:1] == "$":
        return lambda row: (row.variables or {}).get(name)
    return lambda row: row.get(name)


def get_member(value: Any, name: str, context: EvaluationContext) -> Any:
    """Return `value.name`. For a collection, return the list of `item.name`."""
    if isinstance(value, RID):
        record = context.links.get(value)
        return None if record is None else record.get(name)
    if isinstance(value, Mapping):
        return value.get(name)
    if is_collection(value):
        items = context.links.prefetch(list_items(value))
        return [context.meter.count_value(get_member(item, name, context)) for item in items]
    return None


def _compile_subscript(base: syntax.Expression, key: syntax.Expression, context: EvaluationContext) -> Evaluator:
    """Compile `base[key]`. A condition filters the items, a string selects a member, and a number selects an item."""
    evaluate_base = compile_expression(base, context)
    if isinstance(key, syntax.CONDITIONS):
        predicate = _compile_item_condition(key, context)

        def filter_items(row: SqlRow) -> Any:
            value = evaluate_base(row)
            if value is None:
                return None
            items = list_items(value) if is_collection(value) else [value]
            return [item for item in context.links.prefetch(items) if item_matches(item, predicate, context)]

        return filter_items

    evaluate_key = compile_single_value(key, context)

    def get_item(row: SqlRow) -> Any:
        value = evaluate_base(row)
        subscript = evaluate_key(row)
        if is_string(subscript):
            member = get_member(value, subscript, context)
            # As in OrientDB, a one-item collection yields that item's member rather than a list.
            return member[0] if is_collection(value) and len(member) == 1 else member
        if subscript is None or value is None:
            return None
        if not is_number(subscript) or get_type(value) in (ValueType.MAP, ValueType.BINARY):
            raise UnfitValue(detail=f"cannot use `{to_text(subscript)[:100]}` as a subscript of type {get_type(value)}")
        items = list_items(value) if is_collection(value) else []
        # Fractions are truncated toward zero, so anything above -1 is a valid position.
        return items[int(subscript)] if -1 < subscript < len(items) else None

    return get_item


def _compile_item_condition(condition: syntax.Expression, context: EvaluationContext) -> Callable[[SqlRow], bool]:
    # The row's variables are not visible in a condition on collection items.
    return compile_condition(condition, replace(context, variables={}))


def item_matches(item: Any, predicate: Callable[[SqlRow], bool], context: EvaluationContext) -> bool:
    """Return whether a record, document or map matches a condition. Other values never match."""
    if isinstance(item, RID):
        record = context.links.get(item)
        return record is not None and predicate(record)
    return isinstance(item, Mapping) and predicate(ComputedRow(dict(item)))


def _compile_call(
    name: str, base: list[Evaluator], arguments: tuple[syntax.Expression, ...], context: EvaluationContext
) -> Evaluator:
    """Compile a call to a graph function, or to a built-in function or method.

    For a method call, `base` contains one evaluator, for the value before the dot. For a function call it is empty,
    and a graph function then starts from the current record.
    """
    evaluators = [compile_expression(argument, context) for argument in arguments]
    graph_function = GRAPH_FUNCTIONS.get(to_lower_case(name))
    if graph_function is not None:
        start = base[0] if base else get_current_record

        def follow_edges(row: SqlRow) -> Any:
            value = unwrap_map(start(row))
            labels = [to_text(label) for evaluate in evaluators if (label := evaluate(row)) is not None]
            has_records = isinstance(value, RecordRow | RID) or is_collection(value)
            return graph_function(value, labels, context.links, context.schema) if has_records else None

        return follow_edges

    function = get_builtin_function(name, len(arguments), is_method=bool(base))
    # The meter charges the arguments and the result against the row's memory limit.
    call = function.call
    count_value = context.meter.count_value
    if function.takes_now:
        call = partial(call, convert(context.now_ms, ValueType.DATETIME, context.schema.time_zone))
    return lambda row: count_value(
        call(*[evaluate(row) for evaluate in base], *[count_value(evaluate(row)) for evaluate in evaluators])
    )


def get_current_record(row: SqlRow) -> Any:
    """Return the record behind a row, or its id. This also works for groups and for the rows of `SELECT *, …`."""
    return row if isinstance(row, RecordRow) else row.get("@rid")


# --- conditions


def _compile_predicate(expression: syntax.Expression, context: EvaluationContext) -> Evaluator:
    """Compile a logical operator, comparison or other condition into a function that returns a boolean for a row."""
    match expression:
        case syntax.Comparison():
            return _compile_comparison(expression, context)
        case syntax.And(operands):
            return _compile_junction(operands, context, decisive_result=False)
        case syntax.Or(operands):
            return _compile_junction(operands, context, decisive_result=True)
        case syntax.Not(operand):
            operand_predicate = compile_condition(operand, context)
            return lambda row: not operand_predicate(row)
        case syntax.IsNull(operand, negated):
            evaluate = compile_expression(operand, context)
            return lambda row: (evaluate(row) is None) is not negated
        case syntax.IsDefined(operand, negated):
            return _compile_is_defined(operand, negated, context)
        case syntax.Between(operand, low, high):
            return _compile_between((operand, low, high), context)
        case syntax.ContainsWhere(operand, condition):
            evaluate = compile_expression(operand, context)
            predicate = _compile_item_condition(condition, context)
            return lambda row: any_item_matches(evaluate(row), predicate, context)
    raise AssertionError(expression)


def _compile_junction(
    operands: Sequence[syntax.Expression], context: EvaluationContext, *, decisive_result: bool
) -> Evaluator:
    """Compile AND or OR. Evaluation stops at the first operand equal to `decisive_result`: False for AND, True for OR.

    The explicit loop is several times faster than calling `all` or `any` with a new generator for each row.
    """
    predicates = [compile_condition(operand, context) for operand in operands]

    def test_operands(row: SqlRow) -> bool:
        for predicate in predicates:
            if bool(predicate(row)) is decisive_result:
                return decisive_result
        return not decisive_result

    return test_operands


def _compile_is_defined(operand: syntax.Expression, negated: bool, context: EvaluationContext) -> Evaluator:
    if isinstance(operand, syntax.Field) and operand.name[:1] != "$":
        name = operand.name
        return lambda row: (name in row) is not negated
    evaluate = compile_expression(operand, context)
    return lambda row: (evaluate(row) is not None) is not negated


def any_item_matches(value: Any, predicate: Callable[[SqlRow], bool], context: EvaluationContext) -> bool:
    """Return whether any item of a collection matches a condition."""
    if not is_collection(value):
        return False
    return any(item_matches(item, predicate, context) for item in context.links.prefetch(list_items(value)))


def _compile_comparison(expression: syntax.Comparison, context: EvaluationContext) -> Evaluator:
    """Compile a binary comparison, such as `=`, LIKE, IN or MATCHES, into a test on a row.

    Scalar comparisons and membership tests ignore case if the row's class declares the property as case-insensitive.
    There are fast paths for IN with a constant list, and for comparing a field with a constant.
    """
    operator = expression.operator
    if operator in SINGLE_VALUE_OPERATORS and isinstance(expression.right, syntax.Literal):
        operand = expression.left
        if isinstance(operand, syntax.Field) and operand.name.isidentifier():
            return _compile_field_comparison(operand, COMPARISONS[operator], expression.right.value, context.schema)

    compile_operand = compile_single_value if operator in SINGLE_VALUE_OPERATORS else compile_expression
    left = compile_operand(expression.left, context)
    right = compile_operand(expression.right, context)

    if operator is syntax.Comparator.INSTANCEOF:
        return lambda row: _is_instance_of(left(row), right(row), context)
    test = context.regexes.matches if operator is syntax.Comparator.MATCHES else COMPARISONS[operator]
    if operator not in SINGLE_VALUE_OPERATORS and operator not in MEMBERSHIP_OPERATORS:
        return lambda row: test(left(row), right(row))

    ignores_case = _compile_collation((expression.left, expression.right), context.schema)
    if operator in (syntax.Comparator.IN, syntax.Comparator.NOT_IN) and _is_constant_list(expression.right):
        # A constant does not depend on the row, so evaluate it once, on an empty row.
        is_member = _compile_constant_membership(left, right(ComputedRow({})), ignores_case)
        return is_member if operator is syntax.Comparator.IN else lambda row: not is_member(row)

    lower_case = _lower_case_value if operator in SINGLE_VALUE_OPERATORS else _lower_case_members
    if operator is syntax.Comparator.CONTAINS_KEY:
        lower_case = _lower_case_keys

    def compare_with_collation(row: SqlRow) -> bool:
        left_value = left(row)
        right_value = right(row)
        if ignores_case(row.class_name):
            left_value = lower_case(left_value)
            right_value = lower_case(right_value)
        return test(left_value, right_value)

    return compare_with_collation


def _compile_constant_membership(
    evaluate: Evaluator, items: list[Any], ignores_case: Callable[[str | None], bool]
) -> Evaluator:
    """Compile `operand IN items`. The items are converted to lower case once, when the first row needs that."""
    is_member = compile_membership_test(items)
    is_lower_case_member = None

    def test_row(row: SqlRow) -> bool:
        nonlocal is_lower_case_member
        if not ignores_case(row.class_name):
            return is_member(evaluate(row))
        if is_lower_case_member is None:
            is_lower_case_member = compile_membership_test(_lower_case_members(items))
        return is_lower_case_member(_lower_case_members(evaluate(row)))

    return test_row


def _compile_field_comparison(
    operand: syntax.Field, test: Callable[[Any, Any], bool], value: Any, schema: Schema
) -> Evaluator:
    """Compile the most common filter, `field = constant` and the like, so that it needs no calls for its operands."""
    name = operand.name
    constant = localize_times(value, schema.time_zone)
    ignores_case = _compile_collation((operand,), schema)

    def compare_field_with_constant(row: SqlRow) -> bool:
        field_value = row.get(name)
        # Case does not matter for two integers, so they skip the collation lookup.
        if type(field_value) is type(constant) is int or not ignores_case(row.class_name):
            return test(field_value, constant)
        return test(_lower_case_value(field_value), _lower_case_value(constant))

    return compare_field_with_constant


def _compile_between(operands: Sequence[syntax.Expression], context: EvaluationContext) -> Evaluator:
    evaluate, evaluate_low, evaluate_high = (compile_single_value(operand, context) for operand in operands)
    ignores_case = _compile_collation(operands, context.schema)

    def compare_with_collation(row: SqlRow) -> bool:
        values = evaluate(row), evaluate_low(row), evaluate_high(row)
        return is_between(*(map(_lower_case_value, values) if ignores_case(row.class_name) else values))

    return compare_with_collation


def _compile_collation(operands: Sequence[syntax.Expression], schema: Schema) -> Callable[[str | None], bool]:
    """Return a function that takes a class name, and returns whether comparing these operands ignores case."""
    field_names = [operand.name for operand in operands if isinstance(operand, syntax.Field)]

    # A plain dict, because creating a `functools.cache` takes longer than the rest of a lookup's condition.
    results: dict[str | None, bool] = {}

    def ignores_case(class_name: str | None) -> bool:
        if (result := results.get(class_name)) is None:
            # As in OrientDB, the first operand that is a declared property determines the collation.
            declared = [name for name in field_names if class_name and schema.find_property(class_name, name)]
            result = bool(declared) and schema.ignores_case(class_name, declared[0])
            results[class_name] = result
        return result

    return ignores_case


def _is_constant_list(expression: syntax.Expression) -> bool:
    if isinstance(expression, syntax.ListLiteral):
        return all(isinstance(item, syntax.Literal) for item in expression.items)
    return isinstance(expression, syntax.Subquery)


def _lower_case_value(value: Any) -> Any:
    if is_string(value):
        return to_lower_case(value)
    return type(value)(map(_lower_case_value, value)) if is_collection(value) else value


def _lower_case_members(value: Any) -> Any:
    """Like `_lower_case_value`, but also convert the values of maps, and the columns of a subquery's rows."""
    if isinstance(value, dict):
        return type(value)((key, _lower_case_members(item)) for key, item in value.items())
    return type(value)(map(_lower_case_members, value)) if is_collection(value) else _lower_case_value(value)


def _lower_case_keys(value: Any) -> Any:
    if get_type(value) is ValueType.MAP:
        return {to_lower_case(key): item for key, item in value.items()}
    return _lower_case_value(value)


def _is_instance_of(value: Any, class_name: Any, context: EvaluationContext) -> bool:
    subclass_names = context.schema.get_subclass_names(to_text(class_name))
    if isinstance(value, RID):
        value = context.links.get(value)
    if isinstance(value, RecordRow | Document):
        value = value.class_name
    return is_string(value) and to_lower_case(value) in subclass_names
