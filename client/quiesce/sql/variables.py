"""Variables of scripts and queries. Before a statement runs, they are replaced by their values in its syntax tree."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass, replace
from typing import Any, TypeVar, cast

from quiesce.errors import InvalidRequest, UnfitValue
from quiesce.records import RID, Document
from quiesce.sql.expressions.conversion import is_collection, list_items
from quiesce.sql.formatting import format_expression, get_column_name
from quiesce.sql.rows import ITEM_BYTES, RecordRow, SizeMeter, SqlRow
from quiesce.sql.syntax import (
    BUILTIN_VARIABLES,
    CURRENT,
    PARENT,
    Arithmetic,
    Assignment,
    Between,
    ClassTarget,
    Comparison,
    Expression,
    Field,
    FunctionCall,
    ListLiteral,
    Literal,
    MemberAccess,
    Negative,
    Projection,
    QueryTarget,
    QueryVariable,
    RecordTarget,
    Select,
    Subquery,
    Subscript,
    Target,
    ValueTarget,
    replace_subexpressions,
)

SyntaxNode = TypeVar("SyntaxNode")
# In these nodes, a subquery with one row can stand for a single value. A variable passes this on.
_SINGLE_VALUE_PARENTS = (Comparison, Between, Arithmetic, Negative, Assignment, QueryVariable)


@dataclass(frozen=True, slots=True)
class Variable:
    """The rows of a statement. If `rows` is None, the value of an expression."""

    rows: Sequence[SqlRow] | None = None
    value: Any = None

    def estimate_bytes(self) -> int:
        """Return the approximate size of the content."""
        return len(repr(self.value)) + sum(row.size if row.rid else len(repr(row)) for row in self.rows or ())


def walk_syntax_tree(node: Any) -> Iterator[Any]:
    """Yield a statement and all of its parts, also those of its subqueries."""
    if type(node) is tuple:
        for item in node:
            yield from walk_syntax_tree(item)
    elif is_dataclass(node):
        yield node
        for node_field in () if isinstance(node, Literal | RecordTarget) else fields(node):
            yield from walk_syntax_tree(getattr(node, node_field.name))


def find_variable_names(statement: object) -> set[str]:
    """Return the variables that a statement uses but does not define, with their `$`."""
    nodes = list(walk_syntax_tree(statement))
    names = {
        node.name
        for node in nodes
        if isinstance(node, Field | ClassTarget) or (isinstance(node, MemberAccess) and _count_parents(node.base))
    }
    defined_names = {node.name for node in nodes if isinstance(node, QueryVariable)}
    return {name for name in names if name.startswith("$")} - defined_names - BUILTIN_VARIABLES


def _count_parents(expression: Expression) -> int:
    """Return 1 for `$parent`, 2 for `$parent.$parent`, and so on. Return 0 for other expressions."""
    if isinstance(expression, MemberAccess) and expression.name in (PARENT, PARENT[1:]):
        return (count := _count_parents(expression.base)) and count + 1
    return int(expression == Field(PARENT))


def _count_parents_of_row(expression: object) -> int:
    """Return 1 for `$parent.$current`, 2 for `$parent.$parent.$current`, and so on. Return 0 for other expressions."""
    if isinstance(expression, MemberAccess) and expression.name in (CURRENT, CURRENT[1:]):
        return _count_parents(expression.base)
    return 0


def _map_children(node: Any, convert_child: Callable[[Any], Any]) -> Any:
    """Return a node of the syntax tree with each child converted."""
    if type(node) is tuple:
        return tuple(map(convert_child, node))
    if not is_dataclass(node) or isinstance(node, type | Literal | RecordTarget):
        return node
    # No comprehension and no call for a tuple: the deepest statement must stay below Python's limit of recursion.
    children = {}
    for child in fields(node):
        value = getattr(node, child.name)
        children[child.name] = tuple(map(convert_child, value)) if type(value) is tuple else convert_child(value)
    return replace(node, **children)


def bind_variables(node: SyntaxNode, variables: Mapping[str, Variable], parent: object = None) -> SyntaxNode:
    """Return a syntax tree in which the variables are replaced by their values.

    Raises:
        UnfitValue: a variable is a target, and holds neither rows nor record ids.
        InvalidRequest: a LET inside the statement defines one of the variables again.
    """
    bound: object
    match node:
        case Field(name) if name in variables:
            bound = _build_expression(name, variables[name], is_operand=isinstance(parent, _SINGLE_VALUE_PARENTS))
        case ClassTarget(name) if name in variables:
            bound = _build_target(name, variables[name])
        case MemberAccess(base, name) if name in variables and (_count_parents(base) or _count_parents_of_row(base)):
            bound = bind_variables(Field(name), variables, parent)
        case MemberAccess(base, name):
            bound = MemberAccess(_bind_member_base(base, variables), name)
        case QueryVariable(name) if name in variables:
            raise InvalidRequest(detail=f"LET defines {name} again: choose another name")
        case Projection(expression):
            bound = replace_column(node, bind_variables(expression, variables))
        case Select() if (separated := _separate_aliases(node, variables))[0] is not node:
            bound = bind_variables(*separated)
        case _:
            bound = _map_children(node, lambda child: bind_variables(child, variables, node))
    return cast("SyntaxNode", bound)


def _separate_aliases(select: Select, variables: Mapping[str, Variable]) -> tuple[Select, Mapping[str, Variable]]:
    """Move each `LET $new = $known` from a query to the variables. So it keeps records that were deleted since."""
    known = dict(variables)
    lets = []
    for let in select.lets:
        if isinstance(let.expression, Field) and let.expression.name in known and let.name not in known:
            known[let.name] = known[let.expression.name]
        else:
            lets.append(let)
    return select if len(lets) == len(select.lets) else replace(select, lets=tuple(lets)), known


def replace_column(column: Projection, expression: Expression) -> Projection:
    """Return a column with another expression, and the same name."""
    name = get_column_name(column)
    replaced = replace(column, expression=expression)
    return replaced if get_column_name(replaced) == name else Projection(expression, name)


def bind_current_row(
    node: SyntaxNode,
    row: SqlRow,
    subquery_names: Container[str] = (),
    distances: frozenset[int] = frozenset([1]),
    parent: object = None,
) -> SyntaxNode:
    """Return the SELECT of a subquery in which `$parent.$current` is replaced by a row of the query around it.

    `subquery_names` are the variables of the row that hold the rows of a subquery.
    `distances` are the numbers of `$parent` that lead from `node` to that query.
    """
    match node:
        case MemberAccess(base, name) if _count_parents_of_row(base) in distances:
            value = Literal((row.variables or {}).get(name, row.get(name)), format_expression(node))
            is_subquery = name in subquery_names and isinstance(parent, _SINGLE_VALUE_PARENTS)
            return cast("SyntaxNode", Subquery(_select_items(value)) if is_subquery else value)
        case Projection(expression) if subquery_names:
            expression = bind_current_row(expression, row, subquery_names, distances)
            return cast("SyntaxNode", replace_column(node, expression))
        case MemberAccess() if _count_parents_of_row(node) in distances:
            return cast("SyntaxNode", Literal(row.rid or Document(row.items()), format_expression(node)))
        case ClassTarget(name) if name == CURRENT and 1 in distances:
            return bind_current_row(cast("SyntaxNode", ValueTarget(Field(name))), row, subquery_names, distances)
        case ValueTarget(path) if 1 in distances:
            # In a target, the query has no `$current` of its own yet.
            outer_row = MemberAccess(Field(PARENT), CURRENT)
            path = replace_subexpressions(path, lambda part: outer_row if part == Field(CURRENT) else None)
            return cast("SyntaxNode", ValueTarget(bind_current_row(path, row, subquery_names, distances)))
        case Subquery():
            distances = frozenset(distance + 1 for distance in distances)
        case QueryTarget():
            # A query has no row yet while it reads its target, so `$parent` there means the next query too.
            distances = frozenset(distance + 1 for distance in distances) | (distances & {1})
    bound = _map_children(node, lambda child: bind_current_row(child, row, subquery_names, distances, node))
    return cast("SyntaxNode", bound)


def _bind_member_base(base: Expression, variables: Mapping[str, Variable]) -> Expression:
    """Bind `$a` in `$a.name` or `$a[0].name`. The fields come from its rows: the records may have changed since."""
    match base:
        case Field(name) if name in variables and (rows := variables[name].rows) is not None:
            return Literal(list(map(_row_to_document, rows)), name)
        case Subscript(container, key):
            return Subscript(_bind_member_base(container, variables), bind_variables(key, variables))
    return bind_variables(base, variables)


def drop_unread_fields(rows: Iterator[SqlRow], select: Select) -> Iterator[SqlRow]:
    """Yield the rows for a variable of a query. Records keep only the fields that the query may read as `$a.name`."""
    nodes = list(walk_syntax_tree(select))
    names = {node.name for node in nodes if isinstance(node, MemberAccess)}
    keys = (node.key for node in nodes if isinstance(node, Subscript))
    # A condition or a computed key in brackets may read any field.
    are_names_known = all(isinstance(key, Literal) and isinstance(key.value, int) for key in keys)
    for row in rows:
        if are_names_known and isinstance(row, RecordRow):
            meter = SizeMeter()
            document = meter.count_value(Document((name, row.document[name]) for name in names & row.document.keys()))
            yield replace(row, document=document, size=min(row.size, ITEM_BYTES + meter.computed_bytes))
        else:
            yield row


def _row_to_document(row: SqlRow) -> Document:
    if not isinstance(row, RecordRow):
        return Document(row.items())
    return Document(row.document | {"@rid": row.rid, "@this": row.rid, "@version": row.version})


def _build_expression(name: str, variable: Variable, *, is_operand: bool) -> Expression:
    if variable.rows is None:
        # As for a parameter: an index can look up the items of a list.
        is_list = type(variable.value) is list and is_operand
        return ListLiteral(tuple(map(Literal, variable.value))) if is_list else Literal(variable.value, name)
    if is_operand:
        return Subquery(Select(target=_build_target(name, variable)))
    return Literal([row.rid or Document(row.items()) for row in variable.rows], name)


def _build_target(name: str, variable: Variable) -> Target:
    if variable.rows is None:
        items = list_items(variable.value) if is_collection(variable.value) else [variable.value]
        if not all(isinstance(item, RID | None) for item in items):
            raise UnfitValue(detail=f"{name} cannot be a target, because it holds neither rows nor record ids")
        return RecordTarget(tuple(item for item in items if item is not None))
    if all(isinstance(row, RecordRow) for row in variable.rows):
        return RecordTarget(tuple(row.rid for row in variable.rows if row.rid is not None))
    documents = Literal([Document(row.items()) for row in variable.rows], name)
    return QueryTarget(_select_items(documents))


def _select_items(items: Literal) -> Select:
    return Select((Projection(FunctionCall("expand", (items,))),))
