"""Analyzes a query's LET clause for the planner. This module does no I/O.

A *global variable* does not depend on the current row, and is computed once. A *row variable* is computed for each
row. A correlated subquery, which uses `$parent.$current`, is also turned into a row variable. It is replanned with
each row's values substituted, so that it can use indexes even though index selection only handles constants.
"""

from collections.abc import Container
from dataclasses import replace

from quiesce.errors import InvalidRequest, StatementTooLarge
from quiesce.sql.expressions.graph import GRAPH_FUNCTIONS
from quiesce.sql.rows import ComputedRow
from quiesce.sql.syntax import (
    Expression,
    Field,
    FunctionCall,
    QueryVariable,
    Select,
    Subquery,
    find_subqueries,
    replace_subexpressions,
    walk_expression,
)
from quiesce.sql.variables import bind_current_row, replace_column, walk_syntax_tree
from quiesce.unicode import to_lower_case

# Each variable, UNWIND column and subquery adds a pipeline step, which holds a batch of rows and some stack frames.
MAX_QUERY_STEPS = 100


def check_query_steps(select: Select) -> None:
    """Raise StatementTooLarge if a query that uses LET, UNWIND or `$parent` has too many steps."""
    selects = (node for node in walk_syntax_tree(select) if isinstance(node, Select))
    if sum(1 + len(part.lets) + len(part.unwind) for part in selects) > MAX_QUERY_STEPS:
        raise StatementTooLarge(
            limit=MAX_QUERY_STEPS, unit="steps", purpose="LET, UNWIND and subqueries", remedy="split it into a script"
        )


def is_correlated(expression: Expression) -> bool:
    """Return whether an expression is a subquery that references the outer query's row."""
    return (
        isinstance(expression, Subquery) and bind_current_row(expression.select, ComputedRow({})) != expression.select
    )


def has_query_variables(select: Select) -> bool:
    """Return whether a query has a LET or a correlated subquery."""
    subqueries = find_subqueries((select.projections, select.where, select.group_by, select.order_by))
    return bool(select.lets) or any(is_correlated(Subquery(subquery)) for subquery in subqueries)


def list_global_variables(select: Select) -> list[QueryVariable]:
    """Return the variables of a query that do not depend on its rows.

    Raises:
        InvalidRequest: two variables have the same name.
    """
    by_name: dict[str, QueryVariable] = {}
    for position, let in enumerate(select.lets):
        if any(earlier.name == let.name for earlier in select.lets[:position]):
            raise InvalidRequest(detail=f"LET defines {let.name} twice; choose a different name")
        if not any(_reads_row(part, by_name) for part in walk_expression(let.expression)):
            by_name[let.name] = let
    return list(by_name.values())


def _reads_row(part: Expression, global_names: Container[str]) -> bool:
    match part:
        case Field(name):
            return name not in global_names
        case FunctionCall(name):
            return to_lower_case(name) in GRAPH_FUNCTIONS
    return is_correlated(part)


def extract_correlated_subqueries(select: Select) -> Select:
    """Move each correlated subquery into its own LET variable, and reference that variable in its place.

    A correlated subquery depends on the outer row, so it must run once per row, as LET variables do. A subquery that
    already is the whole value of a LET stays where it is.
    """
    lets: list[QueryVariable] = []

    def define_variable(part: Expression) -> Expression | None:
        if not is_correlated(part):
            return None
        # The space avoids collisions, because a statement could only spell this name with backticks.
        lets.append(QueryVariable(f"$subquery {len(lets)}", part))
        return Field(lets[-1].name)

    def extract(expression: Expression) -> Expression:
        return replace_subexpressions(expression, define_variable)

    for let in select.lets:
        # `extract` appends any new variables first, so that they are defined before this one uses them.
        expression = let.expression if isinstance(let.expression, Subquery) else extract(let.expression)
        lets.append(QueryVariable(let.name, expression))
    select = replace(
        select,
        projections=tuple(replace_column(column, extract(column.expression)) for column in select.projections),
        where=None if select.where is None else extract(select.where),
        group_by=tuple(map(extract, select.group_by)),
        order_by=tuple(replace(key, expression=extract(key.expression)) for key in select.order_by),
    )
    return replace(select, lets=tuple(lets))


def uses_variables(expression: Expression, aliases: Container[str | None] = ()) -> bool:
    """Return whether an expression references a row variable, or one of the given column aliases."""
    names = (part.name for part in walk_expression(expression) if isinstance(part, Field))
    return any(name.startswith("$") or name in aliases for name in names)
