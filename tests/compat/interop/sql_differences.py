"""Recognises the differences from OrientDB that docs/sql.md lists.

A rule looks at one operator and at the values that its operands have in some record. So a rule excuses a statement only
if the difference can occur in it with this data.
"""

import math
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import fields, is_dataclass
from decimal import Decimal
from itertools import combinations, permutations, product
from typing import Any

from quiesce.errors import QuiesceError
from quiesce.records import RID, Document, Float, LinkBag
from quiesce.records.types import is_string
from quiesce.sql.expressions.aggregates import is_aggregate
from quiesce.sql.expressions.collection_functions import build_intersection
from quiesce.sql.expressions.conversion import (
    ValueType,
    convert,
    get_type,
    is_collection,
    is_number,
    to_java_text,
    to_text,
    unwrap_column,
)
from quiesce.sql.expressions.graph import GRAPH_FUNCTIONS
from quiesce.sql.expressions.operators import apply_arithmetic
from quiesce.sql.expressions.values import is_multi_value, list_values
from quiesce.sql.rows import SqlRow
from quiesce.sql.syntax import (
    CONDITIONS,
    Arithmetic,
    Between,
    ClassTarget,
    Comparison,
    ContainsWhere,
    Field,
    FunctionCall,
    IsDefined,
    MemberAccess,
    MethodCall,
    Projection,
    Select,
    Star,
    Subquery,
    Subscript,
    replace_subexpressions,
)

type RunSelect = Callable[[Select], Iterable[SqlRow]]

# Each name is the first cell of a row in docs/sql.md.
FRACTIONS = "a FLOAT compared with a DOUBLE or DECIMAL, a DOUBLE with a DECIMAL"
WIDENED_FRACTIONS = "arithmetic of a FLOAT with a DOUBLE or DECIMAL, or of a DOUBLE with a DECIMAL"
NUMBER_TYPES = "equal numbers of different types in collections, groups, `min` and `max`"
OVERFLOW = "a number that does not fit the type of the other operand, of a result, or of a `sum`"
NEGATIVE_ZERO = "`-0.0 = 0.0`"
TIME_TEXTS = "a time string in a format other than `2020-01-02 05:00:00`"
SUBQUERIES = "a subquery, a list of one item or a document of one field in the place of a value"
SINGLE_VALUES = "a single value after IN or CONTAINSANY"
DOCUMENTS = "`=`, DISTINCT, `['name']` and `[condition]` of an embedded document; `['name']` of a link"
ORDER_OF_SETS = "order of the items of a set or a map, and of edges"
TEXT_OF_OBJECTS = "string form of a set, a map, a document, a link or bytes"
BYTES = (
    "BINARY with `=`, `<=`, IN, CONTAINS, `\\|\\|`, `['name']`, `expand`, UNWIND, `.out()`, aggregates and the "
    "collection functions"
)
EXTRA_DIGITS = "some numbers from 10⁷, such as `3e10`"
BLANK_LINKS = "a blank string or a document compared with a link"
DECIMAL_TEXTS = "a DECIMAL equal to a string with more or fewer zeros"
COLLATED_BETWEEN = "`COLLATE ci` in BETWEEN"
DECIMAL_QUOTIENTS = "a DECIMAL quotient or `avg`"
FRACTIONAL_BOUNDS = "an integer BETWEEN fractions"
COLLATED_MEMBERS = "`COLLATE ci` in IN, NOT IN, CONTAINS and the like"
LOST_COLLATION = "`COLLATE ci` in `links CONTAINS (condition)`, `links[condition]` and `FROM (SELECT *, …)`"
EMBEDDED_VERTICES = "`.out()` and the like of a collection with documents"
SURROGATES = "a character above U+FFFF in `length`, `left` and the like"
NULL_IN_METHODS = "`replace` of null or with null"
SMALL_AVERAGE = "`avg` of one BYTE or SHORT"
MIXED_ORDER = "ORDER BY values of different types"
DEFINED_PATHS = "`a.b IS DEFINED`, `a INSTANCEOF C`"
NULL_CHAINS = "null as the result of two or more operators, as in `a * b - c`"
BAGS = "`=`, CONTAINS a list, CONTAINSALL, CONTAINSANY, `keys()` and `values()` on a LINKBAG or on `out()` and the like"
GRAPH_OPERANDS = "`out()` and the like before IN"
ORDERED_THIS = "`SELECT @this` or `SELECT *, …` with ORDER BY"
LOADED_LINKS = "a computed link next to CONTAINS, before IN and a subquery, or compared with a string or a list"
LINKED_DOCUMENTS = "`keys()`, `size()` and `@rid` of a document in a linked record"
COLLECTED_EDGES = "`out()` and the like, a LINKBAG, or a record and its id in the collection functions"
AFTERNOONS = "`.asDate()` of a time in the afternoon"
ALL_DIFFERENCES = (
    FRACTIONS, NUMBER_TYPES, OVERFLOW, NEGATIVE_ZERO, TIME_TEXTS, SUBQUERIES, SINGLE_VALUES, DOCUMENTS, ORDER_OF_SETS,
    TEXT_OF_OBJECTS, BYTES, SURROGATES, NULL_IN_METHODS, SMALL_AVERAGE, MIXED_ORDER, DEFINED_PATHS, BAGS, ORDERED_THIS,
    NULL_CHAINS, GRAPH_OPERANDS, LOADED_LINKS, LINKED_DOCUMENTS, EXTRA_DIGITS, BLANK_LINKS, EMBEDDED_VERTICES,
    DECIMAL_TEXTS, COLLATED_BETWEEN, COLLATED_MEMBERS, LOST_COLLATION, COLLECTED_EDGES, AFTERNOONS, WIDENED_FRACTIONS,
    FRACTIONAL_BOUNDS, DECIMAL_QUOTIENTS,
)  # fmt: skip

_ORDERING = ("<", "<=", ">", ">=", "BETWEEN")
_SINGLE = ("=", "<>", *_ORDERING)
_MEMBERSHIP = ("IN", "NOT IN", "CONTAINS", "CONTAINSALL", "CONTAINSANY", "CONTAINSVALUE")
_BY_POSITION = ("length", "left", "right", "substring", "charat", "indexof", "replace", "format")
_ON_TEXTS = (*_BY_POSITION, "touppercase", "tolowercase", "trim", "append", "prefix", "asstring", "+", "LIKE")
# They return one of their arguments.
_CHOOSING_FUNCTIONS = ("coalesce", "ifnull", "if")
_SMALL_INTEGERS = (ValueType.BYTE, ValueType.SHORT, ValueType.INTEGER)
_AGGREGATES = ("min", "max", "sum", "avg")
_SET_FUNCTIONS = ("set", "intersect", "difference", "symmetricdifference")
_COLLECTION_OPERATIONS = (*_SET_FUNCTIONS, "unionall", "list", "map", "first", "last", "UNWIND")
_TIMES = (ValueType.DATE, ValueType.DATETIME)
OTHER_TIME_TEXT = re.compile(r"\d+-\d+-\d+(T.*| \d+:\d+| \d+:\d+:\d+\..*)")


def find_known_differences(statement: Any, run_select: RunSelect) -> set[str]:
    """Return the documented differences that can change the result of a statement on the class T."""
    statement = _inline_variables(statement)
    differences = {
        ORDERED_THIS
        for node in _walk(statement)
        if isinstance(node, Select) and node.order_by and node.projections == (Projection(Field("@this")),)
    }
    has_star = any(node == Projection(Star()) for node in _walk(statement))
    reads_copies = any(
        isinstance(node, Select) and node is not statement and Projection(Star()) in node.projections
        for node in _walk(statement)
    )
    item_operands = [operand for condition in _list_item_conditions(statement) for operand in _walk(condition)]
    for operator, operands in _list_operations(statement):
        if operator == "INSTANCEOF" and has_star:
            differences.add(DEFINED_PATHS)
        columns = tuple(Projection(operand, str(position)) for position, operand in enumerate(operands))
        try:
            rows = [[value for _, value in row.items()] for row in run_select(Select(columns, ClassTarget("T")))]
        except QuiesceError:
            continue
        differences.update(_inspect_syntax(operator, operands))
        for values in rows:
            differences.update(_inspect_values(operator, values))
        if operator in (*_SINGLE, *_MEMBERSHIP) and (_may_be_loaded(operands[1]) or operands[1] in item_operands):
            differences.update(_inspect_loaded_right_operand(operator, rows))
        may_lose_collation = reads_copies or all(operand in item_operands for operand in operands)
        if operator in _SINGLE and Field("ci") in operands and may_lose_collation:
            differences.update(LOST_COLLATION for value in flatten_value(rows) if _has_upper_case(value))
        if operator == "BETWEEN" and Field("ci") in operands:
            differences.add(COLLATED_BETWEEN)
        if operator in (*_MEMBERSHIP, "CONTAINSKEY") and Field("ci") in operands:
            differences.update(COLLATED_MEMBERS for value in flatten_value(rows) if _has_upper_case(value))
        if operands and _may_be_loaded(operands[0]):
            differences.update(_inspect_loaded_first_operand(operator, operands, rows))
        if operator == "CONTAINS" and follows_edges(operands[0]) and any(is_collection(right) for _, right in rows):
            differences.add(BAGS)
        if operator in (*_AGGREGATES, "GROUP", "ORDER"):
            differences.update(_inspect_column(operator, [values[0] for values in rows]))
        differences.update(_inspect_collections(operator, operands, rows))
    return differences


def _inline_variables(statement: Any) -> Any:
    """Return a query with the expressions of its LET in the place of their names. The rules can evaluate these."""
    if not isinstance(statement, Select):
        return statement
    expressions: dict[Any, Any] = {}
    for let in statement.lets:
        expressions[Field(let.name)] = replace_subexpressions(let.expression, expressions.get)
    return replace_subexpressions(statement, expressions.get) if expressions else statement


def _walk(node: Any) -> Iterator[Any]:
    if is_dataclass(node):
        yield node
        node = tuple(getattr(node, field.name) for field in fields(node))
    if type(node) is tuple:
        for child in node:
            yield from _walk(child)


def _list_item_conditions(statement: Any) -> Iterator[Any]:
    """Yield the conditions that test the items of a collection."""
    for node in _walk(statement):
        if isinstance(node, ContainsWhere):
            yield node.condition
        elif isinstance(node, Subscript) and isinstance(node.key, CONDITIONS):
            yield node.key


def _list_operations(statement: Any) -> Iterator[tuple[str, tuple[Any, ...]]]:
    for node in _walk(statement):
        match node:
            case Comparison(operator, left, right) | Arithmetic(operator, left, right):
                yield str(operator), (left, right)
                if isinstance(node, Arithmetic) and (isinstance(left, Arithmetic) or isinstance(right, Arithmetic)):
                    yield "CHAIN", (node,)
            case Between(operand, low, high):
                yield from (("BETWEEN", (operand, bound)) for bound in (low, high))
            case MethodCall(base, name, arguments):
                yield name.lower(), (base, *arguments)
                yield from [("EDGES OF", (base,))] * (name.lower() in GRAPH_FUNCTIONS)
            case FunctionCall(name, arguments) if name.lower() in GRAPH_FUNCTIONS:
                yield name.lower(), (node,)
            case FunctionCall(name, arguments) if arguments != (Star(),):
                yield name.lower(), arguments
            case Subscript(base, key):
                yield "[]", (base, key)
            case MemberAccess(base, name):
                yield from ((operator, (base,)) for operator in (".", f".{name}"))
            case IsDefined(operand, _):
                yield "DEFINED", (operand,)
            case Select():
                yield from _list_keys(node)


def _list_keys(select: Select) -> Iterator[tuple[str, tuple[Any, ...]]]:
    """Yield the expressions by which a query groups or orders its rows."""
    for projection in select.projections:
        if (select.group_by or select.distinct) and not is_aggregate(projection.expression):
            yield "GROUP", (projection.expression,)
        if any(ordering.expression == Field(projection.alias or "") for ordering in select.order_by):
            yield "ORDER", (projection.expression,)
        if projection.alias in select.unwind:
            yield "UNWIND", (projection.expression,)
    yield from (("ORDER", (ordering.expression,)) for ordering in select.order_by)


def follows_edges(expression: Any) -> bool:
    """Return whether the value of an expression may be that of `out()` or the like, an iterator in OrientDB."""
    if isinstance(expression, Arithmetic) and expression.operator in ("||", "+"):
        # With null on one side, the result is the other side.
        sides = permutations((expression.left, expression.right))
        return any(follows_edges(side) and isinstance(other, Field | MemberAccess | Subscript) for side, other in sides)
    if not isinstance(expression, FunctionCall | MethodCall):
        return False
    passes_argument = expression.name.lower() in _CHOOSING_FUNCTIONS
    return expression.name.lower() in GRAPH_FUNCTIONS or (
        passes_argument and any(map(follows_edges, expression.arguments))
    )


def _inspect_syntax(operator: str, operands: tuple[Any, ...]) -> Iterator[str]:
    if operator in (*_SINGLE, "+", "-", "*", "/", "%", "CONTAINSALL", "CONTAINSANY") and any(
        isinstance(operand, Subquery) for operand in operands
    ):
        yield SUBQUERIES
    if follows_edges(operands[0]) and operator in ("CONTAINSALL", "CONTAINSANY", "keys", "values"):
        yield BAGS
    if operator in ("=", "<>") and any(map(follows_edges, operands)):
        yield BAGS
    if operator in ("IN", "NOT IN") and follows_edges(operands[0]):
        yield GRAPH_OPERANDS
    if operator == "DEFINED" and not isinstance(operands[0], Field):
        yield DEFINED_PATHS
    if operator == "INSTANCEOF" and operands[0] != Field("@this"):
        yield DEFINED_PATHS


def _may_be_loaded(expression: Any) -> bool:
    """Return whether an expression follows links or copies a collection. OrientDB then loads the linked records."""
    match expression:
        case FunctionCall(name, arguments):
            return name.lower() in _CHOOSING_FUNCTIONS and any(map(_may_be_loaded, arguments))
        case MethodCall(_, name, _):
            return name.lower() in ("asset", "aslist")
        case Arithmetic(operator, _, _):
            return operator == "||"
    return isinstance(expression, MemberAccess | Subscript)


def _inspect_loaded_right_operand(operator: str, rows: list[list[Any]]) -> Iterator[str]:
    for left, right in rows:
        is_converted = is_string(left) or (operator in ("=", "<>") and is_collection(left))
        if isinstance(right, RID) and (is_converted or operator in ("CONTAINS", "CONTAINSALL")):
            yield LOADED_LINKS


def _inspect_loaded_first_operand(operator: str, operands: tuple[Any, ...], rows: list[list[Any]]) -> Iterator[str]:
    for first, *others in rows:
        has_link = any(isinstance(part, RID) for part in flatten_value(first))
        if operator in ("IN", "NOT IN") and isinstance(operands[1], Subquery) and has_link:
            yield LOADED_LINKS
        if operator.startswith("CONTAINS") and isinstance(first, RID) and is_collection(others[0]):
            yield LOADED_LINKS
        if not any(isinstance(part, MemberAccess) for part in _walk(operands[0])):
            continue
        if operator in ("keys", "size") and isinstance(first, Document):
            yield LINKED_DOCUMENTS
        if operator == ".@rid" and any(isinstance(part, Document) for part in flatten_value(first)):
            yield LINKED_DOCUMENTS


def flatten_value(value: Any) -> Iterator[Any]:
    """Yield a value and all values in it."""
    yield value
    if isinstance(value, dict) or is_collection(value):
        for item in value.values() if isinstance(value, dict) else value:
            yield from flatten_value(item)


def is_unordered(value: Any) -> bool:
    return get_type(value) in (ValueType.SET, ValueType.MAP, ValueType.DOCUMENT) and len(value) > 1


def _is_afternoon(value: Any) -> bool:
    return (get_type(value) in _TIMES or is_number(value)) and convert(value, ValueType.LONG) // 43_200_000 % 2 == 1


def _has_upper_case(value: Any) -> bool:
    return is_string(value) and value != value.lower()


def has_own_text(value: Any) -> bool:
    return any(is_unordered(part) or isinstance(part, Document | RID | bytes) for part in flatten_value(value))


def may_have_extra_digits(value: Any) -> bool:
    """Return whether Java may print a number with more digits than the fewest that identify it."""
    return isinstance(value, float) and 1e7 <= abs(value) < math.inf and Decimal(to_text(value)) != Decimal(value)


def _inspect_values(operator: str, values: list[Any]) -> Iterator[str]:
    first = values[0]
    parts = [part for value in values for part in flatten_value(value)]
    if operator in (*_SINGLE, *_MEMBERSHIP):
        yield from _inspect_comparison(operator, *values)
    yield from _inspect_texts(operator, values)
    yield from _inspect_arithmetic(operator, values)
    if operator == "CHAIN" and first is None:
        yield NULL_CHAINS
    if operator == "replace" and any(value is None for value in values):
        yield NULL_IN_METHODS
    if operator == "asdate" and _is_afternoon(first):
        yield AFTERNOONS
    if operator == "asdatetime" and is_string(first) and re.match(r"\d+-\d+-\d+(?! \d+:\d+:\d+$)", first):
        yield TIME_TEXTS
    if operator in ("=", "<>", *_MEMBERSHIP, *_AGGREGATES, "||", "expand") and any(
        isinstance(part, bytes) for part in parts
    ):
        yield BYTES
    if operator in ("[]", ".", "||", "aslist", "values", "keys", "expand") and any(map(is_unordered, parts)):
        by_name = operator == "." or (operator == "[]" and is_string(values[1]))
        if not by_name or get_type(first) is ValueType.SET:
            yield ORDER_OF_SETS
    yield from _inspect_container(operator, values)
    if operator in ("both", "bothe") and first is not None:
        yield ORDER_OF_SETS
    if operator == "[]" and (
        isinstance(first, Document)
        or (isinstance(values[1], bool) and isinstance(first, dict))
        or (is_string(values[1]) and any(isinstance(part, RID | Document) for part in parts))
    ):
        yield DOCUMENTS
    if operator in ("asinteger", "aslong", "asfloat", "asdecimal", "asboolean", "if"):
        yield from _inspect_number_size(first, 1 << 31)


def _inspect_container(operator: str, values: list[Any]) -> Iterator[str]:
    container = values[0]
    if isinstance(container, bytes) and (operator == "EDGES OF" or (operator == "[]" and is_string(values[1]))):
        yield BYTES
    if operator in ("keys", "values") and isinstance(container, LinkBag):
        yield BAGS
    if operator == "EDGES OF" and is_multi_value(container):
        items = list_values(container)
        if is_unordered(container) and any(isinstance(item, RID) for item in items):
            yield ORDER_OF_SETS
        if any(isinstance(item, Document) for item in items):
            yield EMBEDDED_VERTICES


def _inspect_texts(operator: str, values: list[Any]) -> Iterator[str]:
    is_printed = operator in (*_ON_TEXTS, "asdecimal") and (
        operator != "+" or not all(value is None or is_number(value) for value in values)
    )
    if is_printed and any(map(may_have_extra_digits, flatten_value(values))):
        yield EXTRA_DIGITS
    if operator in _ON_TEXTS and any(map(has_own_text, values)):
        yield TEXT_OF_OBJECTS
    if operator in _BY_POSITION and any(ord(character) > 0xFFFF for character in to_java_text(values)):
        yield SURROGATES


def _inspect_arithmetic(operator: str, values: list[Any]) -> Iterator[str]:
    if operator in ("+", "-", "*", "/", "%"):
        yield from _inspect_widening(values)
    if operator == "/" and all(map(is_number, values)):
        with suppress(QuiesceError):
            quotient = apply_arithmetic("/", *values)
            if isinstance(quotient, Decimal) and not quotient.same_quantum(Decimal(values[0])):
                yield DECIMAL_QUOTIENTS
    if operator in ("+", "-", "*", "/") and all(get_type(value) in _SMALL_INTEGERS for value in values) and values[1]:
        yield from _inspect_number_size(apply_arithmetic(operator, *values), 1 << 31)


def _inspect_widening(values: list[Any]) -> Iterator[str]:
    kinds = {get_type(value) for value in values}
    for value in values:
        is_widened = ValueType.DECIMAL in kinds or (isinstance(value, Float) and ValueType.DOUBLE in kinds)
        if is_widened and isinstance(value, float) and math.isfinite(value) and Decimal(to_text(value)) != value:
            yield WIDENED_FRACTIONS


def _inspect_number_size(value: Any, limit: int) -> Iterator[str]:
    if is_number(value) and not -limit <= value < limit:
        yield OVERFLOW


def _inspect_comparison(operator: str, left: Any, right: Any) -> Iterator[str]:
    if (
        operator in ("IN", "NOT IN", "CONTAINSANY")
        and not is_collection(right)
        and (right is not None or operator == "CONTAINSANY")
    ):
        yield SINGLE_VALUES
    if (
        operator.startswith("CONTAINS")
        and isinstance(left, LinkBag)
        and (operator != "CONTAINS" or is_collection(right))
    ):
        yield BAGS
    for one_side, other_side in product(flatten_value(left), flatten_value(right)):
        is_nested = one_side is not left or other_side is not right
        yield from _inspect_pair(operator, one_side, other_side, right, is_nested=is_nested)


def _inspect_pair(operator: str, left: Any, right: Any, whole: Any, *, is_nested: bool) -> Iterator[str]:
    """Inspect two values that a comparison may compare. `whole` is its right operand, which contains `right`."""
    left_type = get_type(left)
    right_type = get_type(right)
    if left is None or right is None:
        return
    if is_number(left) and is_number(right):
        yield from _inspect_numbers(left, right, is_nested=is_nested)
    if is_number(right) or is_string(right):
        limits = {ValueType.BOOLEAN: 1 << 31, ValueType.SHORT: 1 << 15, ValueType.BYTE: 1 << 7}
        if operator == "BETWEEN" or left_type is ValueType.BOOLEAN:
            yield from _inspect_number_size(right, limits.get(left_type, 1 << 31))
    if left_type is ValueType.SHORT and right_type is ValueType.BYTE:
        yield from _inspect_number_size(left, 1 << 7)
    if left_type in _TIMES and is_string(right) and OTHER_TIME_TEXT.fullmatch(right):
        yield TIME_TEXTS
    yield from _inspect_text_pair(operator, left, right)
    if operator in _ORDERING:
        yield from _inspect_ordered_pair(operator, left, right)
    # Behind a link, OrientDB compares the first field of a document.
    has_field = any(
        isinstance(side, Document) and other in side.values() for side, other in permutations((left, right))
    )
    if has_field or (isinstance(left, Document) and isinstance(right, dict)):
        yield DOCUMENTS
    if left_type is ValueType.LIST and right_type is ValueType.SET and len(right) > 1:
        yield ORDER_OF_SETS
    if (
        is_collection(right)
        and len(right) == 1
        and not is_multi_value(left)
        and (operator in _SINGLE or right is not whole)
    ):
        yield SUBQUERIES
    column = unwrap_column(right)
    if unwrap_column(left) is not left or (
        column is not right and (get_type(column) is not left_type or is_multi_value(left))
    ):
        yield SUBQUERIES


def _inspect_ordered_pair(operator: str, left: Any, right: Any) -> Iterator[str]:
    if operator == "BETWEEN" and isinstance(left, int) and is_number(right) and 0 < abs(left - float(right)) < 1:
        yield FRACTIONAL_BOUNDS
    if isinstance(left, bytes) and left == right:
        yield BYTES
    if isinstance(left, RID) and isinstance(right, Document):
        yield BLANK_LINKS


def _inspect_text_pair(operator: str, left: Any, right: Any) -> Iterator[str]:
    if is_string(left) and not isinstance(right, RID) and has_own_text(right):
        yield TEXT_OF_OBJECTS
    if is_string(left) and may_have_extra_digits(right):
        yield EXTRA_DIGITS
    if isinstance(left, RID) and is_string(right) and not right.strip() and operator in _ORDERING:
        yield BLANK_LINKS
    if isinstance(left, Decimal) and is_string(right) and operator not in _ORDERING:
        with suppress(ArithmeticError):
            if Decimal(right) == left and not Decimal(right).same_quantum(left):
                yield DECIMAL_TEXTS


def _inspect_numbers(left: Any, right: Any, *, is_nested: bool) -> Iterator[str]:
    are_close = math.isclose(left, right, rel_tol=1e-6)
    if left == right == 0 and math.copysign(1, left) != math.copysign(1, right):
        yield NEGATIVE_ZERO
    if are_close and is_nested and (get_type(left) is not get_type(right) or str(left) != str(right)):
        yield NUMBER_TYPES
    kinds = {type(left), type(right)}
    if are_close and len(kinds) == 2 and kinds <= {Float, float, Decimal}:
        yield FRACTIONS


def _inspect_collections(operator: str, operands: tuple[Any, ...], rows: list[list[Any]]) -> Iterator[str]:
    if operator not in _COLLECTION_OPERATIONS:
        return
    parts = list(flatten_value(rows))
    if any(isinstance(part, bytes) for part in parts):
        yield BYTES
    if any(map(follows_edges, operands)) or any(isinstance(part, LinkBag) for part in parts):
        yield from [COLLECTED_EDGES] * (operator != "UNWIND")
    if operator not in _SET_FUNCTIONS:
        yield from (ORDER_OF_SETS for part in parts if is_unordered(part) and not isinstance(part, Document))
        return
    # An aggregate compares the values of all rows.
    for values in [rows] if len(operands) == 1 else rows:
        yield from _inspect_column("GROUP", values)
        if operator == "intersect" and len(operands) > 1 and len(build_intersection(*values)) > 1:
            yield ORDER_OF_SETS


def _inspect_column(operator: str, values: list[Any]) -> Iterator[str]:
    """Inspect the values that an aggregate, a grouping or an ordering gets from all records."""
    parts = [part for value in values for part in flatten_value(value)]
    numbers = [part for part in parts if is_number(part)]
    if operator == "ORDER" and len({get_type(value) for value in values} - {ValueType.NULL}) > 1:
        yield MIXED_ORDER
    if operator in ("min", "max") and len(set(map(get_type, numbers))) > 1:
        yield NUMBER_TYPES
    if operator in ("GROUP", "ORDER", "min", "max"):
        for left, right in combinations(numbers, 2):
            yield from _inspect_numbers(left, right, is_nested=True)
    if operator == "GROUP" and any(isinstance(part, bytes) for part in parts):
        yield BYTES
    if operator == "GROUP" and any(isinstance(part, Document) for part in parts):
        yield DOCUMENTS
    if operator == "avg" and any(get_type(number) in (ValueType.BYTE, ValueType.SHORT) for number in numbers):
        yield SMALL_AVERAGE
    if operator == "avg" and any(isinstance(number, Decimal) for number in numbers):
        yield DECIMAL_QUOTIENTS
    if operator in ("sum", "avg"):
        yield from _inspect_widening(numbers)
        yield from _inspect_number_size(sum(abs(number) for number in numbers if type(number) is int), 1 << 31)
