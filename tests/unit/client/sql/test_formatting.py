"""A formatted syntax tree parses back to the same tree, and conditions agree with a simple reference evaluator."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quiesce.errors import InvalidDocument
from quiesce.indexing import encode_key, plan_index
from quiesce.records import RID, Float, Long
from quiesce.records.schema import Schema
from quiesce.sql.database_access import decode_index_key
from quiesce.sql.expressions.evaluation import EvaluationContext, compile_expression
from quiesce.sql.expressions.link_cache import LinkCache, find_no_records
from quiesce.sql.formatting import format_select
from quiesce.sql.parsing.parser import parse_statement
from quiesce.sql.rows import ComputedRow, SizeMeter
from quiesce.sql.syntax import (
    CONDITIONS,
    And,
    Arithmetic,
    Between,
    ClassTarget,
    ClusterTarget,
    Comparator,
    Comparison,
    ContainsWhere,
    Expression,
    Field,
    FunctionCall,
    IndexTarget,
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
    Ordering,
    Projection,
    QueryTarget,
    RecordTarget,
    Select,
    Star,
    Subquery,
    Subscript,
)
from quiesce.v1.databases_pb2 import Database, IndexDefinition, IndexField
from tests.support.sampling import examples

_WORDS = (
    "name",
    "a",
    "ünïcode",
    "select",
    "from",
    "null",
    "In",
    "class",
    "$x",
    "key",
    "two words",
    "1st",
    "not",
    "desc",
)
names = st.sampled_from(_WORDS)
fields = st.sampled_from((*_WORDS, "@rid", "@class"))
rids = st.builds(RID, st.integers(-1, 32767), st.integers(-1, 1 << 40))
numbers = st.one_of(
    st.integers(0, (1 << 31) - 1),
    st.integers(1 << 31, (1 << 63) - 1).map(Long),
    st.integers(0, 5).map(Long),
    st.floats(0, 1e30, allow_subnormal=False).map(Float),
    st.floats(0, 1e300, allow_subnormal=False),
)
literals = st.one_of(st.none(), st.booleans(), numbers, st.text(max_size=8), rids).map(Literal)
simple = st.one_of(literals, fields.map(Field))


def _extend_strategy(inner: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    several = st.lists(inner, min_size=2, max_size=3).map(tuple)
    arguments = st.lists(inner, max_size=2).map(tuple)
    keys = st.text(max_size=4)
    # CONTAINS with a condition is a form of its own. INSTANCEOF reads a name as a text.
    special = (Comparator.CONTAINS, Comparator.INSTANCEOF)
    comparators = st.sampled_from([comparator for comparator in Comparator if comparator not in special])
    values = inner.filter(lambda one: not isinstance(one, CONDITIONS))
    conditions = st.builds(Comparison, comparators, inner, values)
    return st.one_of(
        st.builds(ListLiteral, st.lists(inner, max_size=3).map(tuple)),
        st.builds(MapLiteral, st.lists(st.tuples(keys, inner), max_size=2).map(tuple)),
        st.builds(MemberAccess, inner, names),
        # `[1 - 2]` is a range of items, which is refused.
        st.builds(Subscript, inner, inner.filter(lambda key: getattr(key, "operator", "") != "-")),
        st.builds(FunctionCall, st.sampled_from(("out", "in", "Coalesce")), arguments),
        st.builds(FunctionCall, st.just("count"), st.just((Star(),))),
        st.builds(MethodCall, inner, st.sampled_from(("size", "toUpperCase")), arguments),
        st.builds(Arithmetic, st.sampled_from((*"+-*/%", "||")), inner, inner),
        st.builds(Negative, inner),
        conditions,
        st.builds(Comparison, st.just(Comparator.CONTAINS), inner, values),
        st.builds(ContainsWhere, inner, conditions),
        st.builds(Between, inner, inner, inner),
        st.builds(IsNull, inner, st.booleans()),
        st.builds(IsDefined, inner, st.booleans()),
        st.builds(Not, inner),
        st.builds(And, several),
        st.builds(Or, several),
        st.builds(Subquery, st.builds(Select, target=st.builds(ClassTarget, names))),
    )


expressions: st.SearchStrategy[Expression] = st.recursive(simple, _extend_strategy, max_leaves=12)
targets = st.one_of(
    names.map(ClassTarget),
    st.just(ClusterTarget("city_1")),
    st.just(IndexTarget("City.name")),
    st.lists(rids, min_size=1, max_size=3).map(lambda ids: RecordTarget(tuple(ids))),
    st.just(QueryTarget(Select(target=ClassTarget("x"), limit=3))),
)
projections = st.one_of(
    st.builds(Projection, expressions, st.one_of(st.none(), names)),
    st.just(Projection(Star())),
)
selects = st.builds(
    Select,
    projections=st.lists(projections, max_size=3).map(tuple).filter(lambda found: found != (Projection(Star()),)),
    target=st.one_of(st.none(), targets),
    where=st.one_of(st.none(), expressions),
    distinct=st.booleans(),
    group_by=st.lists(expressions, max_size=2).map(tuple),
    order_by=st.lists(st.builds(Ordering, expressions, st.booleans()), max_size=2).map(tuple),
    skip=st.integers(0, 100),
    limit=st.one_of(st.none(), st.integers(0, 100)),
).filter(lambda select: select.projections or select.target)


@pytest.mark.extended
@given(selects)
@settings(max_examples=examples(300), deadline=None)
def test_formatted_syntax_tree_parses_to_the_same_tree(select: Select) -> None:
    assert parse_statement(format_select(select)) == select


# --- a reference for what a condition means


def evaluate_reference(expression: Expression, row: dict[str, Any]) -> Any:
    """Compute an expression of small integers, texts and null, form by form."""
    match expression:
        case Literal(value):
            return value
        case Field(name):
            return row.get(name)
        case Arithmetic("+", left, right):
            one = evaluate_reference(left, row)
            other = evaluate_reference(right, row)
            if one is None or other is None:
                return other if one is None else one
            return one + other if isinstance(one, int) and isinstance(other, int) else f"{one}{other}"
        case And(operands):
            return all(evaluate_reference(operand, row) for operand in operands)
        case Or(operands):
            return any(evaluate_reference(operand, row) for operand in operands)
        case Not(operand):
            return not evaluate_reference(operand, row)
        case IsNull(operand, negated):
            return (evaluate_reference(operand, row) is None) != negated
        case Between(operand, low, high):
            ends = (
                Comparison(Comparator.GREATER_OR_EQUAL, operand, low),
                Comparison(Comparator.LESS_OR_EQUAL, operand, high),
            )
            return evaluate_reference(operand, row) is not None and all(evaluate_reference(end, row) for end in ends)
        case Comparison(Comparator.IN, left, ListLiteral(items)):
            return any(evaluate_reference(Comparison(Comparator.EQUAL, left, item), row) for item in items)
        case Comparison(operator, left, right):
            return _compare_reference(operator, evaluate_reference(left, row), evaluate_reference(right, row))
    raise AssertionError(expression)


def _compare_reference(operator: Comparator, left: Any, right: Any) -> bool:
    if operator is Comparator.NOT_EQUAL:
        return not _compare_reference(Comparator.EQUAL, left, right)
    if left is None or right is None:
        return left is right and operator in (Comparator.LESS_OR_EQUAL, Comparator.GREATER_OR_EQUAL)
    if isinstance(left, str):
        right = str(right)
    elif isinstance(right, str):
        if not right.lstrip("-").isdigit():
            return False
        right = int(right)
    return {
        Comparator.EQUAL: left == right,
        Comparator.LESS: left < right,
        Comparator.LESS_OR_EQUAL: left <= right,
        Comparator.GREATER: left > right,
        Comparator.GREATER_OR_EQUAL: left >= right,
    }[operator]


values = st.one_of(st.none(), st.integers(-20, 20), st.sampled_from(("", "a", "b", "7", "-3")))
operands = st.recursive(
    st.one_of(values.map(Literal), st.sampled_from("xyz").map(Field)),
    lambda inner: st.builds(Arithmetic, st.just("+"), inner, inner),
    max_leaves=3,
)
orders = st.sampled_from([Comparator.EQUAL, Comparator.NOT_EQUAL, Comparator.LESS, Comparator.LESS_OR_EQUAL,
                          Comparator.GREATER, Comparator.GREATER_OR_EQUAL])  # fmt: skip
conditions = st.recursive(
    st.one_of(
        st.builds(Comparison, orders, operands, operands),
        st.builds(
            Comparison,
            st.just(Comparator.IN),
            operands,
            st.builds(ListLiteral, st.lists(operands, max_size=3).map(tuple)),
        ),
        st.builds(IsNull, operands, st.booleans()),
        st.builds(Between, operands, operands, operands),
    ),
    lambda inner: st.one_of(
        st.builds(Not, inner),
        st.builds(And, st.lists(inner, min_size=2, max_size=3).map(tuple)),
        st.builds(Or, st.lists(inner, min_size=2, max_size=3).map(tuple)),
    ),
    max_leaves=6,
)
CONTEXT = EvaluationContext(LinkCache(find_no_records, SizeMeter()), SizeMeter(), Schema(Database()))


@given(conditions, st.fixed_dictionaries({}, optional={"x": values, "y": values, "z": values}))
@settings(max_examples=examples(500), deadline=None)
def test_conditions_match_the_reference_evaluator(condition: Expression, row: dict[str, Any]) -> None:
    assert compile_expression(condition, CONTEXT)(ComputedRow(dict(row))) is bool(evaluate_reference(condition, row))


KINDS: dict[str, st.SearchStrategy[Any]] = {
    "INTEGER": st.integers(-(1 << 31), (1 << 31) - 1),
    "LONG": st.integers(-(1 << 63), (1 << 63) - 1),
    "DOUBLE": st.floats(allow_nan=False, allow_infinity=False).map(lambda value: value + 0.0),
    "DECIMAL": st.decimals(allow_nan=False, allow_infinity=False, places=4),
    "BOOLEAN": st.booleans(),
    "STRING": st.text(max_size=20),
    "LINK": st.builds(RID, st.integers(0, 32767), st.integers(0, 1 << 62)),
}


@given(st.data())
def test_index_keys_round_trip(data: st.DataObject) -> None:
    kinds = data.draw(st.lists(st.sampled_from(sorted(KINDS)), min_size=1, max_size=3))
    fields = [IndexField(name=f"f{n}", key_type=kind, by=IndexField.BY_VALUE) for n, kind in enumerate(kinds)]
    values = [data.draw(st.one_of(st.none(), KINDS[kind])) for kind in kinds]
    plan = plan_index(1, IndexDefinition(name="i", type="NOTUNIQUE", class_name="C", fields=fields, id=1))
    texts = [str(value) if isinstance(value, RID) else value for value in values]
    found = decode_index_key(fields, encode_key(plan.fields, texts))
    assert (found if len(values) > 1 else [found]) == values


def test_index_key_with_wrong_field_types_is_refused() -> None:
    with pytest.raises(InvalidDocument):
        decode_index_key([IndexField(key_type="LONG")], b"\x02\x00")
