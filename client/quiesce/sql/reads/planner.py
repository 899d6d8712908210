"""Plans queries: decides which records to read. This module does no I/O. index_choice.py chooses the indexes."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TypeAlias

from quiesce import reasons
from quiesce.errors import StatementNotSupported
from quiesce.indexing import check_usable
from quiesce.records import RID
from quiesce.records.schema import Schema
from quiesce.sql.expressions.aggregates import has_aggregate
from quiesce.sql.formatting import format_expression, format_lets, format_projection, get_column_name
from quiesce.sql.reads.index_choice import explain_class_source, split_conjuncts
from quiesce.sql.reads.lets import (
    check_query_steps,
    extract_correlated_subqueries,
    has_query_variables,
    list_global_variables,
    uses_variables,
)
from quiesce.sql.syntax import (
    And,
    ClassTarget,
    ClusterTarget,
    Comparator,
    Comparison,
    Expression,
    Field,
    FunctionCall,
    IndexTarget,
    ListLiteral,
    Literal,
    MetadataTarget,
    Ordering,
    Projection,
    QueryTarget,
    QueryVariable,
    RecordTarget,
    Select,
    Star,
    Target,
    TraverseTarget,
    ValueTarget,
    replace_subexpressions,
    walk_expression,
)
from quiesce.sql.variables import find_variable_names
from quiesce.text import format_amount
from quiesce.unicode import to_lower_case

# Maximum number of rows that ORDER BY, GROUP BY, DISTINCT or a subquery keeps in memory.
MAX_SORT_ROWS = 100_000


@dataclass(frozen=True, slots=True)
class ScanClass:
    """The records of a class and its sub-classes. Indexes may narrow the scan when it runs."""

    name: str


@dataclass(frozen=True, slots=True)
class ScanCluster:
    """All records of a record cluster."""

    id: int
    name: str


@dataclass(frozen=True, slots=True)
class ReadRecords:
    """Records by their ids. With `clusters`, records of other record clusters are skipped."""

    ids: tuple[RID, ...]
    clusters: frozenset[int] | None = None


@dataclass(frozen=True, slots=True)
class ReadIndex:
    """The entries of an index, as rows with `key` and `rid`."""

    index: str


@dataclass(frozen=True, slots=True)
class CountRecords:
    """The number of records. The record clusters count their records, so none is read. `column` names the result."""

    clusters: tuple[int, ...]
    column: str


@dataclass(frozen=True, slots=True)
class SubqueryRows:
    """The rows of another query."""

    plan: QueryPlan


@dataclass(frozen=True, slots=True)
class FollowLinks:
    """The records of a plan, and those that they lead to."""

    start: QueryPlan
    target: TraverseTarget


@dataclass(frozen=True, slots=True)
class EmptyRow:
    """One row without fields."""


@dataclass(frozen=True, slots=True)
class ReadMetadata:
    """The row of `metadata:NAME`."""

    name: str


@dataclass(frozen=True, slots=True)
class GlobalVariables:
    """Variables that are computed once. With their values, the query is planned again, so they can use indexes."""

    lets: tuple[QueryVariable, ...]


@dataclass(frozen=True, slots=True)
class RowVariables:
    """The rows of another query, each with the variables of the LET of this query."""

    plan: QueryPlan


@dataclass(frozen=True, slots=True)
class UnwoundRows:
    """The rows of another query, once for each item in some of its columns."""

    plan: QueryPlan
    columns: tuple[str, ...]


RowSource: TypeAlias = (
    ScanClass
    | ScanCluster
    | ReadRecords
    | ReadIndex
    | CountRecords
    | SubqueryRows
    | FollowLinks
    | EmptyRow
    | ReadMetadata
    | GlobalVariables
    | RowVariables
    | UnwoundRows
)


@dataclass(frozen=True, slots=True)
class QueryPlan:
    """A query, and the source of its rows."""

    select: Select
    source: RowSource

    @property
    def is_aggregating(self) -> bool:
        """Whether the query computes aggregates or groups."""
        return bool(self.select.group_by) or any(
            has_aggregate(projection.expression) for projection in self.select.projections
        )

    @property
    def expand_argument(self) -> Expression | None:
        """The argument of `SELECT expand(...)`, or None for other queries."""
        return _find_expand_argument(self.select)

    @property
    def needed_row_count(self) -> int:
        """How many matching rows of the source give the whole result: the first in `source_order`. 0: all of them."""
        select = self.select
        # Every other clause may merge, drop or multiply rows.
        has_other_clauses = Select() != replace(
            select, projections=(), target=None, where=None, order_by=(), skip=0, limit=None
        )
        if select.limit is None or has_other_clauses or self.is_aggregating or self.expand_argument is not None:
            return 0
        return select.skip + select.limit

    def estimate_needed_rows(self, outer_estimate: int) -> int:
        """Guess how many rows the query reads, from its LIMIT and the guess of the query around it. 0: all rows."""
        limits = [limit for limit in (self.select.limit, outer_estimate) if limit]
        if not limits or self.select.order_by or self.is_aggregating:
            return 0
        return self.select.skip + min(limits)

    @property
    def source_order(self) -> list[Ordering]:
        """ORDER BY, with each alias replaced by the expression that it names."""
        aliases = {projection.alias: projection.expression for projection in self.select.projections}
        return [
            replace(ordering, expression=aliases.get(ordering.expression.name, ordering.expression))
            if isinstance(ordering.expression, Field)
            else ordering
            for ordering in self.select.order_by
        ]


def _find_expand_argument(select: Select) -> Expression | None:
    match [projection.expression for projection in select.projections]:
        case [FunctionCall(name=name, arguments=[argument])] if to_lower_case(name) == "expand":
            return argument
    return None


def plan_query(select: Select, schema: Schema) -> QueryPlan:
    """Return the plan of a query.

    Variables that are the same for all rows come first, because the plan depends on their values. The next cases each
    split one step off the query and plan the rest, so they go from the last step to the first: UNWIND, `expand` of an
    aggregate, the variables of each row. A query without such steps only needs its source.

    Raises:
        UnknownClass, UnknownRecordCluster, UnknownIndex: the query names something that does not exist.
        IndexNotBuilt, IndexNotMaintained, IndexNotInSnapshot: the query reads an index that cannot be used.
    """
    has_variables = has_query_variables(select)
    if has_variables or select.unwind:
        check_query_steps(select)
    if global_variables := list_global_variables(select):
        return QueryPlan(select, GlobalVariables(tuple(global_variables)))
    if select.unwind:
        return _plan_unwind(select, schema)
    if (argument := _find_expand_argument(select)) is not None and has_aggregate(argument):
        return _plan_expanded_aggregate(select, argument, schema)
    if has_variables:
        return _plan_row_variables(extract_correlated_subqueries(select), schema)
    if select.target is None:
        return QueryPlan(select, EmptyRow())
    count_source = _plan_count(select, schema)
    return QueryPlan(select, count_source or _choose_source(select.target, select.where, schema))


def _plan_unwind(select: Select, schema: Schema) -> QueryPlan:
    """As in OrientDB: UNWIND comes after the columns, and before ORDER BY, SKIP and LIMIT."""
    if select.distinct:
        raise StatementNotSupported(what="DISTINCT with UNWIND", instead=": put one of them into a subquery")
    _check_order_uses_columns(select)
    rows = plan_query(replace(select, unwind=(), order_by=(), skip=0, limit=None), schema)
    outer = Select(order_by=select.order_by, skip=select.skip, limit=select.limit)
    return QueryPlan(outer, UnwoundRows(rows, select.unwind))


def _check_order_uses_columns(select: Select) -> None:
    """Refuse an order by other fields. The unwound rows no longer have them, so it would have no effect."""
    has_all_fields = any(projection.expression in (Star(), Field("@this")) for projection in select.projections)
    if has_all_fields or not select.projections or _find_expand_argument(select) is not None:
        return
    columns = {*map(get_column_name, select.projections), *select.unwind}
    for key in select.order_by:
        for part in walk_expression(key.expression):
            if isinstance(part, Field) and part.name not in columns and not part.name.startswith("$"):
                raise StatementNotSupported(what=f"ORDER BY `{part.name}` with UNWIND", instead=": make it a column")


def _plan_expanded_aggregate(select: Select, argument: Expression, schema: Schema) -> QueryPlan:
    """Plan `expand(set(links))` and the like: the aggregate comes first."""
    values = Select(
        (Projection(argument, "value"),), select.target, select.where, group_by=select.group_by, lets=select.lets
    )
    outer = replace(select, projections=_expand(Field("value")).projections, where=None, group_by=(), lets=())
    return plan_query(replace(outer, target=QueryTarget(values)), schema)


def _expand(value: Expression) -> Select:
    return Select((Projection(FunctionCall("expand", (value,))),))


def _plan_row_variables(select: Select, schema: Schema) -> QueryPlan:
    """Compute the variables for as few rows as possible: the clauses that do not use them come first."""
    conditions = split_conjuncts(select.where)
    early = Select(
        target=select.target, where=_join_conjuncts([part for part in conditions if not uses_variables(part)])
    )
    late = QueryPlan(replace(select, where=_join_conjuncts(list(filter(uses_variables, conditions)))), EmptyRow())
    aliases = {column.alias for column in select.projections}
    keeps_rows = not (late.select.where or select.distinct or late.is_aggregating or late.expand_argument)
    if keeps_rows and select.limit and not any(uses_variables(key.expression, aliases) for key in select.order_by):
        early = replace(early, order_by=select.order_by, limit=select.skip + select.limit)
    return replace(late, source=RowVariables(plan_query(early, schema)))


def _join_conjuncts(conditions: list[Expression]) -> Expression | None:
    return And(tuple(conditions)) if len(conditions) > 1 else next(iter(conditions), None)


def plan_target(target: Target, where: Expression | None, schema: Schema) -> QueryPlan:
    """Return a plan that finds the records for a change."""
    return QueryPlan(Select(target=target, where=where), _choose_source(target, where, schema))


def _choose_source(target: Target, where: Expression | None, schema: Schema) -> RowSource:
    match target:
        case ClassTarget(name):
            name = schema.get_class(name).name
            return _plan_rid_lookup(name, where, schema) or ScanClass(name)
        case ClusterTarget(name):
            cluster = schema.get_cluster(name)
            return ScanCluster(cluster.id, cluster.name)
        case RecordTarget(ids):
            return ReadRecords(ids)
        case IndexTarget(name):
            index = schema.get_index(name)
            if not schema.has_index_entries:
                raise reasons.index_not_in_snapshot(index=index.name)
            check_usable(index)
            return ReadIndex(index.name)
        case QueryTarget(select):
            return SubqueryRows(plan_query(select, schema))
        case ValueTarget(value):
            return SubqueryRows(plan_query(_expand(value), schema))
        case MetadataTarget(name):
            return ReadMetadata(name)
        case TraverseTarget(_, start):
            return FollowLinks(plan_target(start, None, schema), target)


def _plan_count(select: Select, schema: Schema) -> CountRecords | None:
    if select.where is not None or select.group_by or len(select.projections) != 1:
        return None
    expression = select.projections[0].expression
    if (
        not isinstance(expression, FunctionCall)
        or to_lower_case(expression.name) != "count"
        or expression.arguments != (Star(),)
    ):
        return None
    column = select.projections[0].alias or format_expression(expression)
    match select.target:
        case ClassTarget(name):
            return CountRecords(tuple(schema.list_cluster_ids(schema.get_class(name).name)), column)
        case ClusterTarget(name):
            return CountRecords((schema.get_cluster(name).id,), column)
    return None


def _plan_rid_lookup(class_name: str, where: Expression | None, schema: Schema) -> ReadRecords | None:
    for condition in split_conjuncts(where):
        match condition:
            case Comparison(Comparator.IN, Field("@rid"), ListLiteral(items)):
                pass
            case Comparison(Comparator.EQUAL, Field("@rid"), item) | Comparison(Comparator.EQUAL, item, Field("@rid")):
                items = (item,)
            case _:
                continue
        ids = [item.value for item in items if isinstance(item, Literal) and isinstance(item.value, RID)]
        if len(ids) == len(items):
            return ReadRecords(tuple(sorted(set(ids))), frozenset(schema.list_cluster_ids(class_name)))
    return None


# --- EXPLAIN


def explain_plan(plan: QueryPlan, schema: Schema, *, sort_rows: int) -> list[str]:
    """Return the lines that EXPLAIN prints, in OrientDB's wording."""
    select = plan.select
    lines = _explain_source(plan, schema)
    if isinstance(plan.source, CountRecords | GlobalVariables):
        return lines
    if isinstance(plan.source, RowVariables):
        lines += ["+ FOR EACH RECORD", f"  {format_lets(select.lets)}"]
    if select.where is not None:
        lines += ["+ FILTER ITEMS BY", f"  {format_expression(select.where)}"]
    if plan.is_aggregating:
        columns = ", ".join(map(format_projection, select.projections))
        lines += ["+ CALCULATE AGGREGATE PROJECTIONS", f"  {columns}"]
        if select.group_by:
            lines.append(f"  GROUP BY {', '.join(map(format_expression, select.group_by))}")
    elif select.projections:
        lines += ["+ CALCULATE PROJECTIONS", f"  {', '.join(map(format_projection, select.projections))}"]
    if select.distinct:
        lines.append("+ DISTINCT")
    if select.order_by:
        items = (
            format_expression(ordering.expression) + (" DESC" if ordering.descending else "")
            for ordering in select.order_by
        )
        max_rows = sort_rows if select.limit is None else min(sort_rows, select.skip + select.limit)
        lines += [f"+ ORDER BY {', '.join(items)}", f"  (keeps at most {format_amount(max_rows, 'rows')})"]
    if select.skip:
        lines.append(f"+ SKIP {select.skip}")
    if select.limit is not None:
        lines.append(f"+ LIMIT {select.limit}")
    return lines


def _explain_global_variables(select: Select, lets: tuple[QueryVariable, ...], schema: Schema) -> list[str]:
    lines = ["+ ONCE", f"  {format_lets(lets)}"]
    if find_variable_names(select.target) & {let.name for let in lets}:
        return [*lines, "+ FETCH FROM VARIABLE (the other steps are planned with its value)"]
    # The values are not known yet. In the condition, the expressions show which index they can use.
    constants = {Field(let.name): let.expression for let in lets if not find_variable_names(let.expression)}
    where = select.where and replace_subexpressions(
        select.where, lambda part: constants.get(part) if isinstance(part, Field) else None
    )
    rest = replace(select, where=where, lets=tuple(let for let in select.lets if let not in lets))
    return lines + explain_plan(plan_query(rest, schema), schema, sort_rows=MAX_SORT_ROWS)


def _explain_source(plan: QueryPlan, schema: Schema) -> list[str]:  # noqa: C901  one case for each source
    match plan.source:
        case ScanClass(name):
            can_stop_early = plan.needed_row_count > 0
            return explain_class_source(
                name, plan.select.where, plan.source_order, schema, can_stop_early=can_stop_early
            )
        case ScanCluster(cluster_id, name):
            return [f"+ FETCH FROM CLUSTER {cluster_id} ({name})"]
        case ReadRecords(ids):
            return [f"+ FETCH FROM RIDs ({len(ids)})"]
        case ReadIndex(index):
            return [f"+ FETCH FROM INDEX {index} (all entries)"]
        case CountRecords(clusters):
            return [f"+ CALCULATE CLASS SIZE (of {format_amount(len(clusters), 'clusters')}, without reading records)"]
        case SubqueryRows(subquery_plan):
            return [
                "+ FETCH FROM SUBQUERY",
                *(f"  {line}" for line in explain_plan(subquery_plan, schema, sort_rows=MAX_SORT_ROWS)),
            ]
        case RowVariables(rows_plan):
            return explain_plan(rows_plan, schema, sort_rows=MAX_SORT_ROWS)
        case UnwoundRows(rows_plan, columns):
            return [*explain_plan(rows_plan, schema, sort_rows=MAX_SORT_ROWS), f"+ UNWIND {', '.join(columns)}"]
        case ReadMetadata(name):
            return [f"+ FETCH FROM metadata:{name}"]
        case GlobalVariables(lets):
            return _explain_global_variables(plan.select, lets, schema)
        case FollowLinks(start, target):
            steps = ", ".join(map(format_expression, target.steps))
            return [*_explain_source(start, schema), f"+ TRAVERSE {steps}, breadth first"]
        case EmptyRow():
            return ["+ EMPTY ROW"]
