"""The query planner, which decides where a query's rows come from, and the output of EXPLAIN.

A `QueryPlan` pairs a SELECT with a *row source*, such as a class scan or another plan, and queries.py executes it.
Indexes are chosen later, by index_choice.py. This module does no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from quiesce.errors import IndexNotInSnapshot, StatementNotSupported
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
    """The records of a class and its subclasses. Indexes may narrow the scan at execution time."""

    name: str


@dataclass(frozen=True, slots=True)
class ScanCluster:
    """All records of a record cluster."""

    id: int
    name: str


@dataclass(frozen=True, slots=True)
class ReadRecords:
    """Records fetched by id. If `clusters` is set, ids outside these record clusters are skipped."""

    ids: tuple[RID, ...]
    clusters: frozenset[int] | None = None


@dataclass(frozen=True, slots=True)
class ReadIndex:
    """The entries of an index, as rows with `key` and `rid`."""

    index: str


@dataclass(frozen=True, slots=True)
class CountRecords:
    """A record count, taken from the record clusters' counters without a scan. `column` is the result's name."""

    clusters: tuple[int, ...]
    column: str


@dataclass(frozen=True, slots=True)
class SubqueryRows:
    """The rows of another query."""

    plan: QueryPlan


@dataclass(frozen=True, slots=True)
class FollowLinks:
    """TRAVERSE: the records of the `start` plan, and the records reachable from them."""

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
    """Variables that are computed once. The query is then replanned with their values, so that it can use indexes."""

    lets: tuple[QueryVariable, ...]


@dataclass(frozen=True, slots=True)
class RowVariables:
    """The rows of another plan, each extended with this query's LET variables."""

    plan: QueryPlan


@dataclass(frozen=True, slots=True)
class UnwoundRows:
    """UNWIND: the rows of another plan, repeated for each item in the given columns."""

    plan: QueryPlan
    columns: tuple[str, ...]


type RowSource = (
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
        """How many matching source rows, taken in `source_order`, are enough for the result. 0 means all rows."""
        select = self.select
        # Every other clause may merge, drop or multiply rows.
        other_clauses = replace(select, projections=(), target=None, where=None, order_by=(), skip=0, limit=None)
        has_other_clauses = other_clauses != Select()
        if select.limit is None or has_other_clauses or self.is_aggregating or self.expand_argument is not None:
            return 0
        return select.skip + select.limit

    def estimate_needed_rows(self, outer_estimate: int) -> int:
        """Estimate how many rows the query reads, from its LIMIT and the outer query's estimate. 0 means all rows."""
        limits = [limit for limit in (self.select.limit, outer_estimate) if limit]
        if not limits or self.select.order_by or self.is_aggregating:
            return 0
        return self.select.skip + min(limits)

    @property
    def index_order(self) -> Sequence[Ordering]:
        """The order in which it pays to read an index. That is only the case if a LIMIT can stop the read early."""
        return self.source_order if self.needed_row_count else ()

    @property
    def source_order(self) -> list[Ordering]:
        """The ORDER BY keys, with each column alias replaced by its expression."""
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
    """Build the execution plan for a SELECT.

    Variables that are the same for all rows are handled first, because the plan depends on their values. Each of the
    next cases splits one step off the query and plans the rest recursively, so they appear in reverse execution order:
    UNWIND, `expand` of an aggregate, then per-row variables. A query without these steps only needs a row source.

    Raises:
        UnknownClass, UnknownRecordCluster, UnknownIndex: the query references something that does not exist.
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
    return QueryPlan(select, count_source or choose_source(select.target, select.where, schema))


def _plan_unwind(select: Select, schema: Schema) -> QueryPlan:
    """Plan UNWIND. As in OrientDB, it runs after the projection, and before ORDER BY, SKIP and LIMIT."""
    if select.distinct:
        raise StatementNotSupported(what="DISTINCT with UNWIND", instead=": put one of them into a subquery")
    _check_order_uses_columns(select)
    rows = plan_query(replace(select, unwind=(), order_by=(), skip=0, limit=None), schema)
    outer = Select(order_by=select.order_by, skip=select.skip, limit=select.limit)
    return QueryPlan(outer, UnwoundRows(rows, select.unwind))


def _check_order_uses_columns(select: Select) -> None:
    """Reject ORDER BY on a field that is not selected. It would have no effect, because the unwound rows omit it."""
    has_all_fields = any(projection.expression in (Star(), Field("@this")) for projection in select.projections)
    if has_all_fields or not select.projections or _find_expand_argument(select) is not None:
        return
    columns = {*map(get_column_name, select.projections), *select.unwind}
    for key in select.order_by:
        for part in walk_expression(key.expression):
            if isinstance(part, Field) and part.name not in columns and not part.name.startswith("$"):
                raise StatementNotSupported(
                    what=f"ORDER BY `{part.name}` with UNWIND", instead=": add the field to the SELECT list"
                )


def _plan_expanded_aggregate(select: Select, argument: Expression, schema: Schema) -> QueryPlan:
    """Plan a query such as `expand(set(links))`: compute the aggregate in a subquery, then expand its result."""
    values = Select(
        (Projection(argument, "value"),), select.target, select.where, group_by=select.group_by, lets=select.lets
    )
    outer = replace(select, projections=_expand(Field("value")).projections, where=None, group_by=(), lets=())
    return plan_query(replace(outer, target=QueryTarget(values)), schema)


def _expand(value: Expression) -> Select:
    return Select((Projection(FunctionCall("expand", (value,))),))


def _plan_row_variables(select: Select, schema: Schema) -> QueryPlan:
    """Plan a query with per-row variables, so that they are computed for as few rows as possible.

    Conditions that use no variables are pushed down into an inner query. So are ORDER BY and LIMIT, if the outer
    query neither drops nor adds rows, and the sort keys use no variables or aliases.
    """
    conditions = split_conjuncts(select.where)
    inner_where = _join_conjuncts([part for part in conditions if not uses_variables(part)])
    outer_where = _join_conjuncts([part for part in conditions if uses_variables(part)])
    inner = Select(target=select.target, where=inner_where)
    outer = QueryPlan(replace(select, where=outer_where), EmptyRow())

    aliases = {column.alias for column in select.projections}
    keeps_rows = not (outer_where or select.distinct or outer.is_aggregating or outer.expand_argument)
    if keeps_rows and select.limit and not any(uses_variables(key.expression, aliases) for key in select.order_by):
        inner = replace(inner, order_by=select.order_by, limit=select.skip + select.limit)
    return replace(outer, source=RowVariables(plan_query(inner, schema)))


def _join_conjuncts(conditions: list[Expression]) -> Expression | None:
    return And(tuple(conditions)) if len(conditions) > 1 else next(iter(conditions), None)


def plan_target(target: Target, where: Expression | None, schema: Schema) -> QueryPlan:
    """Return a plan that finds a target's matching records, for example for UPDATE or DELETE."""
    return QueryPlan(Select(target=target, where=where), choose_source(target, where, schema))


def choose_source(target: Target, where: Expression | None, schema: Schema) -> RowSource:
    """Return the row source for a FROM target. A class is read by id instead of scanned if WHERE fixes `@rid`."""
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
                # The query runs on a backup snapshot, which stores only the definitions of indexes.
                raise IndexNotInSnapshot(index=index.name)
            check_usable(index)
            return ReadIndex(index.name)
        case QueryTarget(select):
            return SubqueryRows(plan_query(select, schema))
        case ValueTarget(value):
            # `FROM value` is planned as `FROM (SELECT expand(value))`.
            return SubqueryRows(plan_query(_expand(value), schema))
        case MetadataTarget(name):
            return ReadMetadata(name)
        case TraverseTarget(_, start):
            return FollowLinks(plan_target(start, None, schema), target)


def _plan_count(select: Select, schema: Schema) -> CountRecords | None:
    """Plan an unfiltered `SELECT count(*)` on a class or record cluster. Return None for any other query."""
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
    """Plan a read by id if the condition requires `@rid = #…` or `@rid IN [#…]`. Otherwise return None."""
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
    """Return a plan's EXPLAIN output in OrientDB's wording: the row source, then each clause in execution order.

    `sort_rows` is the maximum number of rows that ORDER BY may keep in memory.
    """
    select = plan.select
    lines = _explain_source(plan, schema)
    if isinstance(plan.source, CountRecords | GlobalVariables):
        # These lines already cover the whole query: a count reads no rows, and a global LET explains the rest itself.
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
    # The values are not known yet. Substitute their defining expressions, to show which index the condition can use.
    constants = {Field(let.name): let.expression for let in lets if not find_variable_names(let.expression)}
    where = select.where and replace_subexpressions(
        select.where, lambda part: constants.get(part) if isinstance(part, Field) else None
    )
    rest = replace(select, where=where, lets=tuple(let for let in select.lets if let not in lets))
    return lines + explain_plan(plan_query(rest, schema), schema, sort_rows=MAX_SORT_ROWS)


def _explain_source(plan: QueryPlan, schema: Schema) -> list[str]:  # noqa: C901  one case for each source
    """Return the EXPLAIN lines that describe where a plan's rows come from, including any nested plans."""
    match plan.source:
        case ScanClass(name):
            # A count of 0 means that the query needs all rows.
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
