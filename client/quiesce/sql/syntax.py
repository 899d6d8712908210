"""The immutable syntax tree for queries, record statements and scripts, with helpers to walk and rewrite it.

Schema statements are defined in schema_statements.py, and console commands in parsing/console_statements.py.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields, replace
from enum import StrEnum
from typing import Any, cast

from quiesce.records import RID


class Comparator(StrEnum):
    """The comparison operators."""

    EQUAL = "="
    NOT_EQUAL = "<>"
    LESS = "<"
    LESS_OR_EQUAL = "<="
    GREATER = ">"
    GREATER_OR_EQUAL = ">="
    LIKE = "LIKE"
    MATCHES = "MATCHES"
    INSTANCEOF = "INSTANCEOF"
    CONTAINS = "CONTAINS"
    CONTAINS_ALL = "CONTAINSALL"
    CONTAINS_ANY = "CONTAINSANY"
    CONTAINS_KEY = "CONTAINSKEY"
    CONTAINS_VALUE = "CONTAINSVALUE"
    CONTAINS_TEXT = "CONTAINSTEXT"
    IN = "IN"
    NOT_IN = "NOT IN"


@dataclass(frozen=True, slots=True)
class Literal:
    """A constant: a number, string, boolean, null or record id, or the value of a bound parameter."""

    value: Any
    # The placeholder that supplied the value, such as `:name`.
    parameter: str = ""

    def __hash__(self) -> int:
        # The value may be an unhashable list or dict.
        return hash(self.value if type(self.value) in (int, str) else self.parameter)

    def __eq__(self, other: object) -> bool:
        # Equal subqueries and aggregates are computed only once, so 1, 1.0 and true must differ, unlike in Python.
        return (
            isinstance(other, Literal)
            and self.parameter == other.parameter
            and (self.value is other.value or _are_identical(self.value, other.value))
        )


def _are_identical(left: Any, right: Any) -> bool:
    return type(left) is type(right) and repr(left) == repr(right)


@dataclass(frozen=True, slots=True)
class ListLiteral:
    """`[a, b]`."""

    items: tuple[Expression, ...]


@dataclass(frozen=True, slots=True)
class MapLiteral:
    """`{"a": b}`. If `@type` or `@class` is among the keys, it is an embedded document."""

    entries: tuple[tuple[str, Expression], ...]


@dataclass(frozen=True, slots=True)
class Field:
    """A field of the record, or one of its attributes: `@rid`, `@class`, `@version`, `@this`."""

    name: str


@dataclass(frozen=True, slots=True)
class MemberAccess:
    """`base.name`: a field of a linked record, a document or a map.

    For a collection, a list with the field of each item.
    """

    base: Expression
    name: str


@dataclass(frozen=True, slots=True)
class Subscript:
    """`base[key]`: a list item by number, a map entry by key, or the items that match a condition."""

    base: Expression
    key: Expression


@dataclass(frozen=True, slots=True)
class FunctionCall:
    """`name(...)`."""

    name: str
    arguments: tuple[Expression, ...]


@dataclass(frozen=True, slots=True)
class MethodCall:
    """`base.name(...)`."""

    base: Expression
    name: str
    arguments: tuple[Expression, ...]


@dataclass(frozen=True, slots=True)
class Star:
    """`*`: all fields, or all rows in `count(*)`."""


@dataclass(frozen=True, slots=True)
class Arithmetic:
    """`left + right`, also with -, *, / and %, and with ||, which joins lists."""

    operator: str
    left: Expression
    right: Expression


@dataclass(frozen=True, slots=True)
class Negative:
    """`-operand`."""

    operand: Expression


@dataclass(frozen=True, slots=True)
class Comparison:
    """`left operator right`."""

    operator: Comparator
    left: Expression
    right: Expression


@dataclass(frozen=True, slots=True)
class Between:
    """`operand BETWEEN low AND high`, both ends included."""

    operand: Expression
    low: Expression
    high: Expression


@dataclass(frozen=True, slots=True)
class IsNull:
    """`operand IS NULL`. An absent field is null."""

    operand: Expression
    negated: bool = False


@dataclass(frozen=True, slots=True)
class IsDefined:
    """`operand IS DEFINED`: the field exists. Its value may be null."""

    operand: Expression
    negated: bool = False


@dataclass(frozen=True, slots=True)
class ContainsWhere:
    """`operand CONTAINS (condition)`: at least one item matches the condition."""

    operand: Expression
    condition: Expression


@dataclass(frozen=True, slots=True)
class Not:
    """`NOT operand`."""

    operand: Expression


@dataclass(frozen=True, slots=True)
class And:
    """All operands are true. There are at least two operands."""

    operands: tuple[Expression, ...]


@dataclass(frozen=True, slots=True)
class Or:
    """At least one operand is true. There are at least two operands."""

    operands: tuple[Expression, ...]


@dataclass(frozen=True, slots=True)
class Subquery:
    """`(SELECT ...)`. It runs once before its statement, or once per row if it uses `$parent`."""

    select: Select


type Condition = Comparison | Between | IsNull | IsDefined | ContainsWhere | Not | And | Or
type Expression = (
    Literal
    | ListLiteral
    | MapLiteral
    | Field
    | MemberAccess
    | Subscript
    | FunctionCall
    | MethodCall
    | Star
    | Arithmetic
    | Negative
    | Subquery
    | Condition
)
# The members of Condition, for isinstance.
CONDITIONS = (Comparison, Between, IsNull, IsDefined, ContainsWhere, Not, And, Or)


@dataclass(frozen=True, slots=True)
class ClassTarget:
    """The records of a class and its subclasses."""

    name: str


@dataclass(frozen=True, slots=True)
class ClusterTarget:
    """The records of a record cluster, by its name or number."""

    name: str


@dataclass(frozen=True, slots=True)
class RecordTarget:
    """Records by their ids."""

    ids: tuple[RID, ...]


@dataclass(frozen=True, slots=True)
class IndexTarget:
    """The entries of an index, as rows with `key` and `rid`."""

    name: str


@dataclass(frozen=True, slots=True)
class QueryTarget:
    """The rows of another query."""

    select: Select


@dataclass(frozen=True, slots=True)
class TraverseTarget:
    """TRAVERSE: the records of `start`, and all records reachable from them. Each record appears once."""

    # The expressions that yield the links to follow from each record. `*` follows all links.
    steps: tuple[Expression, ...]
    start: Target
    # WHILE: a record is left out, and not followed, if this is false. `$depth` is 0 for the records of `start`.
    condition: Expression | None = None
    max_depth: int | None = None


@dataclass(frozen=True, slots=True)
class ValueTarget:
    """The records or documents at a path within a variable, such as `$parent.$current.friends`."""

    value: Expression


@dataclass(frozen=True, slots=True)
class MetadataTarget:
    """`metadata:schema` or `metadata:indexmanager`: one row that describes the database."""

    name: str


type Target = (
    ClassTarget
    | ClusterTarget
    | RecordTarget
    | IndexTarget
    | QueryTarget
    | TraverseTarget
    | ValueTarget
    | MetadataTarget
)


@dataclass(frozen=True, slots=True)
class Projection:
    """A column of the result, and its alias."""

    expression: Expression
    alias: str | None = None


@dataclass(frozen=True, slots=True)
class Ordering:
    """A sort key of ORDER BY."""

    expression: Expression
    descending: bool = False


@dataclass(frozen=True, slots=True)
class QueryVariable:
    """`$name = expression` in a query's LET clause."""

    name: str
    expression: Expression


@dataclass(frozen=True, slots=True)
class Select:
    """SELECT. Without projections, it returns the records themselves. Without a target, it reads one empty row."""

    projections: tuple[Projection, ...] = ()
    target: Target | None = None
    where: Expression | None = None
    distinct: bool = False
    group_by: tuple[Expression, ...] = ()
    order_by: tuple[Ordering, ...] = ()
    skip: int = 0
    limit: int | None = None
    lets: tuple[QueryVariable, ...] = ()
    # The columns of UNWIND.
    unwind: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Returning:
    """The RETURN clause of a write: the affected records, or projections of them, before or after the change."""

    projections: tuple[Projection, ...] = ()
    before: bool = False


@dataclass(frozen=True, slots=True)
class Assignment:
    """`path = value`. The path is a field, optionally followed by names and keys within it."""

    path: Expression
    value: Expression
    operator: str = "="


@dataclass(frozen=True, slots=True)
class Insert:
    """INSERT INTO, with rows of assignments or with documents (CONTENT)."""

    class_name: str | None = None
    cluster: str | None = None
    rows: tuple[tuple[Assignment, ...], ...] = ()
    content: tuple[Expression, ...] = ()
    returning: Returning | None = None


@dataclass(frozen=True, slots=True)
class SetFields:
    """UPDATE ... SET."""

    assignments: tuple[Assignment, ...]


@dataclass(frozen=True, slots=True)
class Increment:
    """UPDATE ... INCREMENT."""

    assignments: tuple[Assignment, ...]


@dataclass(frozen=True, slots=True)
class RemoveFields:
    """UPDATE ... REMOVE: removes fields. If a value is given, it removes the equal items from a collection."""

    removals: tuple[tuple[Expression, Expression | None], ...]


@dataclass(frozen=True, slots=True)
class MergeContent:
    """UPDATE ... MERGE: adds the fields of a document to the record, and overwrites existing ones."""

    content: Expression


@dataclass(frozen=True, slots=True)
class ReplaceContent:
    """UPDATE ... CONTENT: replaces the document of the record."""

    content: Expression
    # Fields of `content` that keep their stored value instead, because an HTTP client has sent them back unchanged.
    unchanged_names: frozenset[str] = frozenset()


type UpdateAction = SetFields | Increment | RemoveFields | MergeContent | ReplaceContent


@dataclass(frozen=True, slots=True)
class Update:
    """UPDATE. With `upsert`, it creates a record if none matches."""

    target: Target
    changes: tuple[UpdateAction, ...]
    where: Expression | None = None
    limit: int | None = None
    upsert: bool = False
    returning: Returning | None = None


@dataclass(frozen=True, slots=True)
class Delete:
    """DELETE FROM. `kind` is VERTEX, EDGE, or "" for any records."""

    kind: str
    target: Target
    where: Expression | None = None
    limit: int | None = None
    unsafe: bool = False
    returning: Returning | None = None


@dataclass(frozen=True, slots=True)
class DeleteEdgesBetween:
    """DELETE EDGE ... FROM ... TO ...: deletes the edges between vertices. One of FROM and TO may be missing."""

    class_name: str = "E"
    source: Expression | None = None
    destination: Expression | None = None
    where: Expression | None = None
    limit: int | None = None


@dataclass(frozen=True, slots=True)
class CreateVertex:
    """CREATE VERTEX."""

    class_name: str = "V"
    cluster: str | None = None
    assignments: tuple[Assignment, ...] = ()
    content: Expression | None = None
    returning: Returning | None = None


@dataclass(frozen=True, slots=True)
class CreateEdge:
    """CREATE EDGE: creates an edge from each source to each destination."""

    source: Expression
    destination: Expression
    class_name: str = "E"
    assignments: tuple[Assignment, ...] = ()
    content: Expression | None = None


@dataclass(frozen=True, slots=True)
class Truncate:
    """TRUNCATE CLASS, CLUSTER or RECORD. `polymorphic` includes subclasses."""

    target: Target
    polymorphic: bool = False
    unsafe: bool = False


# Not a `type` alias, because `isinstance` rejects those.
RecordStatement = Insert | Update | Delete | DeleteEdgesBetween | CreateVertex | CreateEdge | Truncate


def get_returning(statement: object) -> Returning | None:
    """Return the RETURN clause of a statement, if it has one."""
    return statement.returning if isinstance(statement, Insert | CreateVertex | Update | Delete) else None


@dataclass(frozen=True, slots=True)
class Explain:
    """EXPLAIN: shows the plan of a query."""

    select: Select


# --- script-only statements


@dataclass(frozen=True, slots=True)
class Begin:
    """BEGIN: opens a transaction."""


@dataclass(frozen=True, slots=True)
class Commit:
    """COMMIT [RETRY n]. After a conflict, the statements of the transaction run again, at most `retries` times."""

    retries: int = 0


@dataclass(frozen=True, slots=True)
class Rollback:
    """ROLLBACK: discards the changes of the transaction."""


@dataclass(frozen=True, slots=True)
class Let:
    """LET: stores the rows of a statement, or a value, in a variable. `name` begins with `$`."""

    name: str
    source: Select | RecordStatement | Expression


@dataclass(frozen=True, slots=True)
class Return:
    """RETURN: the result of a script."""

    source: Select | Expression | None = None


# Not a `type` alias, because `isinstance` rejects those.
ControlStatement = Begin | Commit | Rollback | Let | Return


# The built-in variables: the TRAVERSE depth, the current row, and a subquery's outer query.
DEPTH = "$depth"
CURRENT = "$current"
PARENT = "$parent"
BUILTIN_VARIABLES = frozenset((DEPTH, CURRENT, PARENT))


def _iter_children(node: Any) -> Iterator[Any]:
    for node_field in fields(node):
        yield from _iter_nodes(getattr(node, node_field.name))


def _iter_nodes(value: Any) -> Iterator[Any]:
    if isinstance(value, tuple) and not hasattr(value, "_fields"):
        for item in value:
            yield from _iter_nodes(item)
    elif hasattr(value, "__dataclass_fields__"):
        yield value


def walk_expression(expression: Expression) -> Iterator[Expression]:
    """Yield an expression and all of its parts. Subqueries are not entered."""
    yield expression
    if isinstance(expression, Subquery):
        return
    for child in _iter_children(expression):
        yield from walk_expression(child)


def find_subqueries(node: Any) -> list[Select]:
    """Return the distinct subqueries in the given expressions.

    Nested subqueries, and queries that serve as a FROM target, are not included.
    """
    selects: dict[Select, None] = {}

    def visit_node(part: Any) -> None:
        if isinstance(part, Subquery):
            selects[part.select] = None
        elif not isinstance(part, Select):
            for child in _iter_children(part):
                visit_node(child)

    for part in _iter_nodes(node):
        visit_node(part)
    return list(selects)


def replace_subexpressions(
    expression: Expression, find_replacement: Callable[[Expression], Expression | None]
) -> Expression:
    """Rewrite an expression from the top down. Subqueries are not entered.

    `find_replacement` returns the replacement for a node, or None to descend into the node's children.
    """
    replacement = find_replacement(expression)
    if replacement is not None:
        return replacement
    if isinstance(expression, Subquery):
        return expression
    children = {
        node_field.name: _replace_in_field(getattr(expression, node_field.name), find_replacement)
        for node_field in fields(expression)
    }
    return cast("Expression", replace(expression, **children))


def _replace_in_field(value: Any, find_replacement: Callable[[Expression], Expression | None]) -> Any:
    if isinstance(value, tuple) and not hasattr(value, "_fields"):
        return tuple(_replace_in_field(item, find_replacement) for item in value)
    return replace_subexpressions(value, find_replacement) if hasattr(value, "__dataclass_fields__") else value
