"""Binds the variables of scripts and queries.

Before a statement runs, each variable in its syntax tree is replaced by its value, so the planner sees constants.
`bind_current_row` does the same for `$parent.$current` in a correlated subquery.
"""

from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass, replace
from typing import Any, cast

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

# Within these nodes, a one-row subquery can act as a scalar. So can a variable that holds a subquery's rows.
_OPERATOR_NODES = (Comparison, Between, Arithmetic, Negative, Assignment, QueryVariable)


@dataclass(frozen=True, slots=True)
class Variable:
    """A variable's content: either a statement's `rows` or, if `rows` is None, an expression's `value`."""

    rows: Sequence[SqlRow] | None = None
    value: Any = None

    def estimate_bytes(self) -> int:
        """Return the approximate size of the content."""
        return len(repr(self.value)) + sum(row.size if row.rid else len(repr(row)) for row in self.rows or ())


def walk_syntax_tree(node: Any) -> Iterator[Any]:
    """Yield a syntax node and all of its descendants, including those in subqueries."""
    if type(node) is tuple:
        for item in node:
            yield from walk_syntax_tree(item)
    elif is_dataclass(node):
        yield node
        if not isinstance(node, Literal | RecordTarget):
            for node_field in fields(node):
                yield from walk_syntax_tree(getattr(node, node_field.name))


def find_variable_names(statement: object) -> set[str]:
    """Return the names, including the `$`, of the variables that a statement uses but does not define."""
    nodes = list(walk_syntax_tree(statement))
    names = {
        node.name
        for node in nodes
        if isinstance(node, Field | ClassTarget)
        or (isinstance(node, MemberAccess) and _count_hops_to_outer_query(node.base))
    }
    defined_names = {node.name for node in nodes if isinstance(node, QueryVariable)}
    return {name for name in names if name.startswith("$")} - defined_names - BUILTIN_VARIABLES


def _count_hops_to_outer_query(expression: Expression) -> int:
    """Return 1 for `$parent`, 2 for `$parent.$parent`, and so on. Return 0 for other expressions."""
    if isinstance(expression, MemberAccess) and expression.name in (PARENT, PARENT[1:]):
        count = _count_hops_to_outer_query(expression.base)
        return count + 1 if count else 0
    return int(expression == Field(PARENT))


def _count_hops_to_outer_row(expression: object) -> int:
    """Return 1 for `$parent.$current`, 2 for `$parent.$parent.$current`, and so on. Return 0 for other expressions."""
    if isinstance(expression, MemberAccess) and expression.name in (CURRENT, CURRENT[1:]):
        return _count_hops_to_outer_query(expression.base)
    return 0


def _map_children(node: Any, convert_child: Callable[[Any], Any]) -> Any:
    """Return a copy of a syntax node, with `convert_child` applied to each child."""
    if type(node) is tuple:
        return tuple(map(convert_child, node))
    if not is_dataclass(node) or isinstance(node, type | Literal | RecordTarget):
        return node
    # Avoid a comprehension, and a recursive call for tuples, to keep deep statements within Python's recursion limit.
    children = {}
    for child in fields(node):
        value = getattr(node, child.name)
        children[child.name] = tuple(map(convert_child, value)) if type(value) is tuple else convert_child(value)
    return replace(node, **children)


def bind_variables[SyntaxNode](
    node: SyntaxNode, variables: Mapping[str, Variable], parent: object = None
) -> SyntaxNode:
    """Return a copy of a syntax tree, with each reference to one of the `variables` replaced by its value.

    This runs before planning, so that the planner sees constants and can use indexes. After `LET $n = 'Ada'`,
    `WHERE name = $n` becomes `WHERE name = 'Ada'`.

    `parent` is the syntax node that encloses `node`. If it is an operator, such as `=`, a variable that holds query
    rows becomes a subquery instead of a list, because a one-row subquery can act as a single value.

    Raises:
        UnfitValue: a variable is used as a FROM target, but holds neither rows nor record ids.
        InvalidRequest: a LET clause in the statement redefines one of the variables.
    """
    bound: object
    match node:
        # `$n` in an expression, which is parsed as a field name.
        case Field(name) if name in variables:
            is_operand = isinstance(parent, _OPERATOR_NODES)
            bound = _variable_to_expression(name, variables[name], is_operand=is_operand)
        # `FROM $n`, which is parsed as a class name.
        case ClassTarget(name) if name in variables:
            bound = _variable_to_target(name, variables[name])
        # A subquery may qualify `$n` with an outer query or its row. It is still the same variable.
        case MemberAccess(base, name) if name in variables and (
            _count_hops_to_outer_query(base) > 0 or _count_hops_to_outer_row(base) > 0
        ):
            bound = bind_variables(Field(name), variables, parent)
        # `$n.city` must read the rows that were saved in `$n`, because the stored records may have changed since.
        case MemberAccess(base, name):
            bound = MemberAccess(_bind_to_saved_rows(base, variables), name)
        case QueryVariable(name) if name in variables:
            raise InvalidRequest(detail=f"LET defines {name} twice; choose a different name")
        # A result column keeps the name that it had before binding.
        case Projection(expression):
            bound = replace_column(node, bind_variables(expression, variables))
        # `LET $alias = $n` is removed from a query, and `$alias` is bound to the same content as `$n`.
        case Select():
            select_without_aliases, variables_with_aliases = _separate_aliases(node, variables)
            has_no_aliases = select_without_aliases is node
            if has_no_aliases:
                bound = _map_children(node, lambda child: bind_variables(child, variables, node))
            else:
                bound = bind_variables(select_without_aliases, variables_with_aliases)
        case _:
            bound = _map_children(node, lambda child: bind_variables(child, variables, node))
    return cast("SyntaxNode", bound)


def _separate_aliases(select: Select, variables: Mapping[str, Variable]) -> tuple[Select, Mapping[str, Variable]]:
    """Remove each `LET $new = $known` from a query, and return the query with the variables extended by `$new`.

    The alias then shares the original's rows, including any records that have since been deleted.
    """
    known = dict(variables)
    lets = []
    for let in select.lets:
        if isinstance(let.expression, Field) and let.expression.name in known and let.name not in known:
            known[let.name] = known[let.expression.name]
        else:
            lets.append(let)
    if len(lets) < len(select.lets):
        select = replace(select, lets=tuple(lets))
    return select, known


def replace_column(column: Projection, expression: Expression) -> Projection:
    """Replace a column's expression, keeping its name in the result."""
    name = get_column_name(column)
    replaced = replace(column, expression=expression)
    return replaced if get_column_name(replaced) == name else Projection(expression, name)


def bind_current_row[SyntaxNode](
    node: SyntaxNode,
    row: SqlRow,
    subquery_names: Container[str] = (),
    hop_counts: frozenset[int] = frozenset([1]),
    enclosing_node: object = None,
) -> SyntaxNode:
    """Bind a correlated subquery to one outer row, by replacing `$parent.$current` with that row's values.

    The result can run as an independent query. If the outer row's city is Rome, `WHERE city = $parent.$current.city`
    becomes `WHERE city = 'Rome'`. In SQL, each `$parent` is one hop outward, and `$current` is that query's row.

    Args:
        node: the subquery's SELECT or, during the recursion, a part of it.
        row: the current row of the outer query.
        subquery_names: the row's LET variables that hold subquery results. As operands, they become subqueries
            again, because a one-row subquery can act as a single value.
        hop_counts: the numbers of hops that lead from `node` to the outer query. Each nested subquery adds a hop.
        enclosing_node: the syntax node that contains `node`.
    """
    is_one_hop_away = 1 in hop_counts
    bound: object
    match node:
        # `$parent.$current.name`: a variable or field of the outer row.
        case MemberAccess(base, name) if _count_hops_to_outer_row(base) in hop_counts:
            row_variables = row.variables or {}
            value = Literal(row_variables.get(name, row.get(name)), format_expression(node))
            is_subquery = name in subquery_names and isinstance(enclosing_node, _OPERATOR_NODES)
            bound = Subquery(_select_items(value)) if is_subquery else value
        # `$parent.$current`: the outer row itself.
        case MemberAccess() if _count_hops_to_outer_row(node) in hop_counts:
            bound = Literal(row.rid or Document(row.items()), format_expression(node))
        # Binding must not change a column's name.
        case Projection(expression) if subquery_names:
            bound = replace_column(node, bind_current_row(expression, row, subquery_names, hop_counts))
        # `FROM $current` and `FROM $current.name` also mean the outer row, because the subquery has no row yet.
        case ClassTarget(name) if name == CURRENT and is_one_hop_away:
            bound = bind_current_row(ValueTarget(Field(name)), row, subquery_names, hop_counts)
        case ValueTarget(path) if is_one_hop_away:
            outer_row = MemberAccess(Field(PARENT), CURRENT)
            path = replace_subexpressions(path, lambda part: outer_row if part == Field(CURRENT) else None)
            bound = ValueTarget(bind_current_row(path, row, subquery_names, hop_counts))
        case _:
            if isinstance(node, Subquery):
                hop_counts = frozenset(hops + 1 for hops in hop_counts)
            elif isinstance(node, QueryTarget):
                # This adds a hop too. But the query around `FROM (SELECT …)` has no row yet, so a single `$parent`
                # skips it, and a count of 1 also stays valid.
                hop_counts = frozenset(hops + 1 for hops in hop_counts) | (hop_counts & {1})
            bound = _map_children(node, lambda child: bind_current_row(child, row, subquery_names, hop_counts, node))
    return cast("SyntaxNode", bound)


def _bind_to_saved_rows(base: Expression, variables: Mapping[str, Variable]) -> Expression:
    """Bind `$a` in `$a.name` or `$a[0].name` to its saved rows, because the stored records may have changed since."""
    match base:
        case Field(name) if name in variables and (rows := variables[name].rows) is not None:
            return Literal(list(map(_row_to_document, rows)), name)
        case Subscript(container, key):
            return Subscript(_bind_to_saved_rows(container, variables), bind_variables(key, variables))
    return bind_variables(base, variables)


def drop_unread_fields(rows: Iterator[SqlRow], select: Select) -> Iterator[SqlRow]:
    """Shrink the rows of a query variable, by keeping only the record fields that `select` may read as `$a.name`."""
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


def _variable_to_expression(name: str, variable: Variable, *, is_operand: bool) -> Expression:
    if variable.rows is None:
        # As for a parameter, use a ListLiteral so that the planner can look up each item in an index.
        is_list = type(variable.value) is list and is_operand
        return ListLiteral(tuple(map(Literal, variable.value))) if is_list else Literal(variable.value, name)
    if is_operand:
        return Subquery(Select(target=_variable_to_target(name, variable)))
    return Literal([row.rid or Document(row.items()) for row in variable.rows], name)


def _variable_to_target(name: str, variable: Variable) -> Target:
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
