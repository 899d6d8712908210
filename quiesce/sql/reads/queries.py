"""Executes queries. Rows stream from the source through the condition to the result, and memory use is bounded."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, tzinfo
from functools import partial, reduce
from itertools import count, islice
from operator import itemgetter
from typing import Any, TypeAlias, TypeVar

from quiesce import reasons
from quiesce.errors import StatementNotSupported
from quiesce.records import RID, Document, Long, RawRecord
from quiesce.sql.database_access import DatabaseView, decode_index_key
from quiesce.sql.expressions.aggregates import AggregateExtractor, RowGroup, group_rows
from quiesce.sql.expressions.conversion import is_collection, list_items, to_hashable
from quiesce.sql.expressions.evaluation import (
    EvaluationContext,
    Evaluator,
    compile_condition,
    compile_expression,
    compile_sort_value,
    read_clock_ms,
    rows_to_value,
)
from quiesce.sql.expressions.link_cache import LinkCache
from quiesce.sql.expressions.patterns import RegexMatcher
from quiesce.sql.expressions.stored_values import RowDecoder
from quiesce.sql.expressions.values import make_sort_key
from quiesce.sql.formatting import get_column_name
from quiesce.sql.reads.index_choice import choose_indexes
from quiesce.sql.reads.index_reads import ClassReader
from quiesce.sql.reads.lets import is_correlated
from quiesce.sql.reads.metadata import describe_metadata
from quiesce.sql.reads.planner import (
    MAX_SORT_ROWS,
    CountRecords,
    EmptyRow,
    FollowLinks,
    GlobalVariables,
    QueryPlan,
    ReadIndex,
    ReadMetadata,
    ReadRecords,
    RowSource,
    RowVariables,
    ScanClass,
    ScanCluster,
    SubqueryRows,
    UnwoundRows,
    plan_query,
)
from quiesce.sql.rows import ComputedRow, RecordRow, SizeMeter, SqlRow
from quiesce.sql.syntax import (
    DEPTH,
    Expression,
    Field,
    FunctionCall,
    Literal,
    Projection,
    QueryVariable,
    Select,
    Star,
    Subquery,
    TraverseTarget,
    find_subqueries,
    replace_subexpressions,
    walk_expression,
)
from quiesce.sql.times import localize_times
from quiesce.sql.variables import Variable, bind_current_row, bind_variables, drop_unread_fields
from quiesce.unicode import to_lower_case

Item = TypeVar("Item")
SizedRow = TypeVar("SizedRow", bound=SqlRow)
# A row of the result, and its sort keys.
KeyedRow: TypeAlias = tuple[SqlRow, list[Any]]
CHUNK_ROWS = 250
CHUNK_BYTES = 1 << 20
# What a column or a record id counts in the size of a row, besides the texts and collections in it.
_COLUMN_BYTES = 100


@dataclass(frozen=True, slots=True)
class MemoryLimits:
    """Limits for the rows, and for the bytes of records, that a statement may keep in memory."""

    rows: int = MAX_SORT_ROWS
    body_bytes: int = 256 << 20
    # Why the rows are in memory, for the error.
    purpose: str = "ordering, grouping or comparing them"

    def check(self, row_count: int, size_bytes: int = 0) -> None:
        """Check the number and the size of the rows in memory.

        Raises:
            StatementTooLarge: a limit is exceeded.
        """
        if row_count > self.rows:
            raise reasons.statement_too_large(
                limit=f"{self.rows:,}",
                unit="rows",
                purpose=self.purpose,
                remedy="add a LIMIT or a narrower WHERE",
            )
        if size_bytes > self.body_bytes:
            raise reasons.statement_too_large(
                limit=self.body_bytes >> 20,
                unit="MiB of records",
                purpose=self.purpose,
                remedy="add a LIMIT or a narrower WHERE",
            )

    def collect_rows(self, rows: Iterable[SizedRow]) -> list[SizedRow]:
        """Return rows as a list. Raises StatementTooLarge."""
        buffered_rows: list[SizedRow] = []
        size_bytes = 0
        for row in rows:
            buffered_rows.append(row)
            size_bytes += row.size
            self.check(len(buffered_rows), size_bytes)
        return buffered_rows


def split_into_batches(rows: Iterable[Item]) -> Iterator[list[Item]]:
    """Yield the items in batches. A batch ends at CHUNK_ROWS items or CHUNK_BYTES."""
    batch: list[Item] = []
    size_bytes = 0
    for row in rows:
        batch.append(row)
        size_bytes += getattr(row, "size", 0)
        if len(batch) >= CHUNK_ROWS or size_bytes >= CHUNK_BYTES:
            yield batch
            batch, size_bytes = [], 0
    if batch:
        yield batch


def compile_projections(projections: Sequence[Projection], context: EvaluationContext) -> Callable[[SqlRow], SqlRow]:
    """Return a function that turns a row into a row of the result. Without projections it returns the row unchanged."""
    if not projections or [projection.expression for projection in projections] == [Field("@this")]:
        return lambda row: row
    columns = [
        (None, None)
        if isinstance(projection.expression, Star)
        else (get_column_name(projection), compile_expression(projection.expression, context))
        for projection in projections
    ]
    has_star = (None, None) in columns

    def project_row(row: SqlRow) -> SqlRow:
        values: dict[str, Any] = {}
        for name, evaluate in columns:
            if name is None or evaluate is None:
                values.update(row.items())
                if isinstance(row, RecordRow):
                    values |= {"@rid": row.rid, "@version": row.version, "@class": row.class_name}
            else:
                values[name] = context.meter.count_value(evaluate(row))
        column_bytes = context.meter.computed_bytes + _COLUMN_BYTES * len(values)
        return ComputedRow(values, row.size if has_star else min(row.size, column_bytes))

    return project_row


def sort_and_limit_rows(
    rows: Iterator[KeyedRow], select: Select, limits: MemoryLimits, zone: tzinfo = UTC
) -> Iterator[SqlRow]:
    """Yield the rows of the result after DISTINCT, ORDER BY, SKIP and LIMIT. `zone` is that of the database."""
    if select.distinct:
        rows = _deduplicate_rows(rows, limits, zone)
    if select.order_by:
        rows = iter(_collect_sorted_rows(rows, select, limits))
    end = None if select.limit is None else select.skip + select.limit
    return (row for row, _ in islice(rows, select.skip, end))


def _deduplicate_rows(rows: Iterator[KeyedRow], limits: MemoryLimits, zone: tzinfo) -> Iterator[KeyedRow]:
    distinct_keys: set[Any] = set()
    size_bytes = 0
    for row, keys in rows:
        key = row.rid if isinstance(row, RecordRow) else to_hashable(dict(row.items()), zone)
        if key not in distinct_keys:
            distinct_keys.add(key)
            size_bytes += row.size
            limits.check(len(distinct_keys), size_bytes)
            yield row, keys


def _collect_sorted_rows(rows: Iterator[KeyedRow], select: Select, limits: MemoryLimits) -> list[KeyedRow]:
    """Return the rows in order. With a limit, rows beyond SKIP + LIMIT are dropped early to save memory."""
    buffered_rows: list[KeyedRow] = []
    max_rows = None if select.limit is None else select.skip + select.limit
    size_bytes = 0
    for row, keys in rows:
        buffered_rows.append((row, keys))
        size_bytes += row.size
        if max_rows is not None and len(buffered_rows) >= 2 * max_rows + 1_000:
            buffered_rows = _sort_by_keys(buffered_rows, select)[:max_rows]
            size_bytes = sum(buffered_row.size for buffered_row, _ in buffered_rows)
        limits.check(len(buffered_rows), size_bytes)
    return _sort_by_keys(buffered_rows, select)


def _sort_by_keys(rows: list[KeyedRow], select: Select) -> list[KeyedRow]:
    # Sort by the last key first. The sort is stable, so rows with an equal key keep the order of the later keys.
    for index in reversed(range(len(select.order_by))):
        get_key = itemgetter(index)
        rows.sort(key=lambda pair, get_key=get_key: get_key(pair[1]), reverse=select.order_by[index].descending)  # type: ignore[misc]
    return rows


Batches: TypeAlias = Iterator[list[SqlRow]]


class QueryExecutor:
    """Executes the queries of one statement, all on one view."""

    def __init__(self, view: DatabaseView, limits: MemoryLimits | None = None, now_ms: int | None = None) -> None:
        self._now_ms = read_clock_ms() if now_ms is None else now_ms
        self._view = view
        self._schema = view.schema
        self._limits = limits or MemoryLimits()
        self._subquery_bytes = 0
        self._meter = SizeMeter()
        self._regexes = RegexMatcher()
        self.links = LinkCache(view.get_batches, self._meter, view.schema)
        self._decoder = RowDecoder(view.schema)

    def build_context(self, node: Any) -> EvaluationContext:
        """Return the context for the expressions of a statement. This executes its subqueries."""
        subquery_rows = {}
        for select in find_subqueries(node):
            rows = subquery_rows[select] = self._limits.collect_rows(map(_drop_fields, self.execute_select(select)))
            self._subquery_bytes += sum(row.size for row in rows)
            self._limits.check(0, self._subquery_bytes)
        return EvaluationContext(self.links, self._meter, self._schema, subquery_rows, self._regexes, self._now_ms)

    def execute_select(self, select: Select) -> Iterator[SqlRow]:
        """Yield the rows of a query.

        Raises:
            UnknownClass, UnknownIndex, ...: the query names something that does not exist.
            StatementNotSupported, UnfitValue: a function is unknown, or a value cannot be computed.
            StatementTooLarge: the query would keep too many rows in memory.
        """
        return self.execute_plan(plan_query(select, self._schema))

    def execute_plan(self, plan: QueryPlan) -> Iterator[SqlRow]:
        """Yield the rows of a planned query."""
        select = plan.select
        if select.limit == 0:
            return iter(())
        if isinstance(plan.source, GlobalVariables):
            return self.execute_select(self.bind_global_variables(select, plan.source.lets))
        if isinstance(plan.source, CountRecords):
            count = self._schema.count_records(list(plan.source.clusters))
            return sort_and_limit_rows(
                iter([(ComputedRow({plan.source.column: Long(count)}), [])]),
                replace(select, order_by=()),
                self._limits,
            )
        context = self.build_context(_list_expressions(select)).add_variables(select.lets)
        rows = self.read_matching_batches(plan, context)
        if plan.expand_argument is not None:
            rows = self._expand_rows(rows, plan.expand_argument, context)
            select = replace(select, projections=())
        compute_results = self._aggregate_rows if plan.is_aggregating else self._project_rows
        return sort_and_limit_rows(compute_results(rows, select, context), select, self._limits, self._schema.time_zone)

    def read_matching_batches(self, plan: QueryPlan, context: EvaluationContext) -> Batches:
        """Yield the records that match the condition of a plan, in batches."""
        where = plan.select.where
        predicate = compile_condition(where, context)

        def filter_rows(rows: list[SqlRow]) -> list[SqlRow]:
            return [row for row, matches in self.links.compute_for_each([rows], predicate) if matches]

        if isinstance(plan.source, ScanClass):
            name, row_count = plan.source.name, plan.needed_row_count
            choice = choose_indexes(name, where, plan.source_order if row_count else (), self._schema, context)
            if choice.filters or choice.order:
                reader = ClassReader(self._view, name, filter_rows, row_count)
                yield from reader.read_batches(choice, is_sorted=bool(plan.select.order_by))
                return
        for batch in self._read_source(plan):
            yield batch if where is None else filter_rows(batch)

    # --- sources

    def _read_source(self, plan: QueryPlan) -> Batches:
        source: RowSource = plan.source
        match source:
            case ScanClass(name):
                yield from self._decode_batches(self._view.scan(class_name=name, limit=_compute_scan_limit(plan)))
            case ScanCluster(cluster_id, _):
                yield from self._decode_batches(self._view.scan(cluster=cluster_id, limit=_compute_scan_limit(plan)))
            case ReadRecords(ids, clusters):
                rids = [rid for rid in ids if clusters is None or rid.cluster in clusters]
                yield from self._read_records(rids)
            case ReadIndex(name):
                fields = self._schema.get_index(name).fields
                for entries in self._view.scan_index(name):
                    yield [
                        ComputedRow(
                            {"key": localize_times(decode_index_key(fields, key), self._schema.time_zone), "rid": rid}
                        )
                        for key, rid in entries
                    ]
            case SubqueryRows(subquery_plan):
                yield from split_into_batches(self.execute_plan(subquery_plan))
            case RowVariables(rows_plan):
                yield from split_into_batches(self._add_row_variables(rows_plan, plan.select.lets))
            case UnwoundRows(rows_plan, columns):
                yield from split_into_batches(reduce(_unwind_column, columns, self.execute_plan(rows_plan)))
            case ReadMetadata(name):
                yield [describe_metadata(name, self._schema)]
            case FollowLinks(start, target):
                yield from self._traverse_links(start, target)
            case EmptyRow():
                yield [ComputedRow({})]

    def _traverse_links(self, start: QueryPlan, target: TraverseTarget) -> Batches:
        """Yield the records of a plan, then the records that they lead to, and so on."""
        context = self.build_context((target.steps, target.condition))
        steps = [
            _list_field_values if isinstance(step, Star) else compile_expression(step, context) for step in target.steps
        ]

        def find_next_rids(row: SqlRow) -> list[RID]:
            return [rid for step in steps for rid in find_links(step(row))]

        visited: set[RID] = set()
        level = self.read_matching_batches(start, context)
        for depth in count():
            predicate = compile_condition(_bind_depth(target.condition, depth), context)
            may_descend = self._can_reach_depth(target, depth + 1, context)
            frontier: dict[RID, None] = {}
            for batch in level:
                new_rows = {row.rid: row for row in map(_require_traversable, batch) if row.rid not in visited}
                rows = [
                    row for row, matches in self.links.compute_for_each([list(new_rows.values())], predicate) if matches
                ]
                visited.update(row.rid for row in rows)
                yield list(rows)
                if may_descend:
                    for _, rids in self.links.compute_for_each([rows], find_next_rids):
                        frontier.update(dict.fromkeys(rids))
                        self._limits.check(len(visited) + len(frontier))
            unvisited = [rid for rid in frontier if rid not in visited]
            if not unvisited:
                return
            level = self._read_records(unvisited)

    def _can_reach_depth(self, target: TraverseTarget, depth: int, context: EvaluationContext) -> bool:
        """Return whether records of this depth can be in the result. If not, their links need not be read."""
        if target.max_depth is not None and depth > target.max_depth:
            return False
        condition = _bind_depth(target.condition, depth)
        if condition is None or any(
            isinstance(part, Field | FunctionCall | Subquery) for part in walk_expression(condition)
        ):
            return True
        return compile_condition(condition, context)(ComputedRow({}))

    def _decode_batches(self, batches: Iterator[list[RawRecord]]) -> Batches:
        try:
            for records in batches:
                yield list(map(self._decoder.decode_row, records))
        finally:
            # An open scan keeps a view of the node's store open.
            close = getattr(batches, "close", None)
            if close is not None:
                close()

    def _read_records(self, ids: Sequence[RID]) -> Batches:
        return split_into_batches(map(self._decoder.decode_row, self._view.get(ids)))

    # --- variables

    def bind_global_variables(self, select: Select, lets: Sequence[QueryVariable]) -> Select:
        """Compute some variables of a query, and return the query with their values in their places."""
        variables: dict[str, Variable] = {}
        for let in lets:
            expression = bind_variables(let.expression, variables, parent=let)
            if isinstance(expression, Subquery):
                rows = drop_unread_fields(self.execute_select(expression.select), select)
                variable = Variable(self._limits.collect_rows(rows))
            else:
                evaluate = compile_expression(expression, self.build_context(expression))
                variable = Variable(value=self.links.compute_with_links(partial(evaluate, ComputedRow({}))))
            variables[let.name] = variable
            self._subquery_bytes += variable.estimate_bytes()
            self._limits.check(0, self._subquery_bytes)
        return bind_variables(replace(select, lets=tuple(let for let in select.lets if let not in lets)), variables)

    def _add_row_variables(self, plan: QueryPlan, lets: Sequence[QueryVariable]) -> Iterator[SqlRow]:
        context = self.build_context(tuple(let for let in lets if not is_correlated(let.expression)))
        rows = self.execute_plan(plan)
        if any(is_correlated(let.expression) for let in lets):
            # A view runs one scan at a time, and each subquery may need one.
            rows = iter(replace(self._limits, purpose="the subqueries with $parent").collect_rows(rows))
        for position, let in enumerate(lets):
            rows = self._add_row_variable(rows, let, context.add_variables(lets[:position]))
        return rows

    def _add_row_variable(
        self, rows: Iterator[SqlRow], let: QueryVariable, context: EvaluationContext
    ) -> Iterator[SqlRow]:
        values: Iterator[tuple[SqlRow, Any]]
        if isinstance(subquery := let.expression, Subquery) and is_correlated(subquery):
            names = {name for name, definition in context.variables.items() if isinstance(definition, Subquery)}
            values = ((row, self._run_correlated(bind_current_row(subquery.select, row, names))) for row in rows)
        else:
            values = self.links.compute_for_each(split_into_batches(rows), compile_expression(let.expression, context))
        for row, value in values:
            # The variables of a row share one limit.
            meter = SizeMeter()
            variables = meter.count_value({**(row.variables or {}), let.name: value})
            yield replace(row, variables=variables, size=max(row.size, meter.computed_bytes))  # type: ignore[type-var]

    def _run_correlated(self, select: Select) -> list[Any]:
        # The rows of its own subqueries are freed afterwards.
        subquery_bytes = self._subquery_bytes
        rows = self._limits.collect_rows(map(_drop_fields, self.execute_select(select)))
        self._subquery_bytes = subquery_bytes
        return rows_to_value(rows)

    # --- results

    def _expand_rows(self, rows: Batches, expression: Expression, context: EvaluationContext) -> Batches:
        evaluate = compile_expression(expression, context)

        def expand_row(row: SqlRow) -> list[SqlRow | RID]:
            value = evaluate(row)
            # As in OrientDB: a single value gives a row only if it is a record or a document.
            items = list_items(value) if is_collection(value) else [value] * isinstance(value, RID | Document)
            return [item if isinstance(item, RID) else self._value_to_row(item) for item in items]

        def resolve_link(item: SqlRow | RID) -> SqlRow | None:
            return self.links.get(item) if isinstance(item, RID) else item

        for batch in rows:
            # Links are resolved in a step of their own, because the records of one row may not fit into memory.
            items = (item for _, row_items in self.links.compute_for_each([batch], expand_row) for item in row_items)
            resolved = self.links.compute_for_each(split_into_batches(items), resolve_link)
            yield from split_into_batches(row for _, row in resolved if row is not None)

    def add_computed_size(self, row: SizedRow) -> SizedRow:
        """Return a row whose size is at least that of the values that were last computed."""
        size_bytes = self._meter.computed_bytes
        return replace(row, size=size_bytes) if size_bytes > row.size else row  # type: ignore[type-var]

    def _value_to_row(self, value: Any) -> SqlRow:
        size_before = self._meter.computed_bytes
        columns = self._meter.count_value(dict(value) if isinstance(value, Document) else {"value": value})
        return ComputedRow(columns, self._meter.computed_bytes - size_before)

    def _project_rows(self, rows: Batches, select: Select, context: EvaluationContext) -> Iterator[KeyedRow]:
        """Yield the result of each row, with its sort keys."""
        if not select.projections and not select.order_by:
            return ((row, []) for batch in rows for row in batch)
        project = compile_projections(select.projections, context)
        aliases = _collect_aliases(select)
        orders = [compile_sort_value(_resolve_aliases(key.expression, aliases), context) for key in select.order_by]

        def compute_result(row: SqlRow) -> KeyedRow:
            result, keys = project(row), [make_sort_key(self._meter.count_value(order(row))) for order in orders]
            return self.add_computed_size(result), keys

        return (result for _, result in self.links.compute_for_each(rows, compute_result))

    def _aggregate_rows(self, rows: Batches, select: Select, context: EvaluationContext) -> Iterator[KeyedRow]:
        """Yield the result of each group, with its sort keys."""
        if not select.projections:
            raise StatementNotSupported(what="GROUP BY without columns", instead=": name the columns after SELECT")
        extractor, aliases = AggregateExtractor(), _collect_aliases(select)
        columns = [
            (get_column_name(projection), extractor.extract_aggregates(projection.expression))
            for projection in select.projections
        ]
        ordering = [
            extractor.extract_aggregates(_resolve_aliases(sort_key.expression, aliases)) for sort_key in select.order_by
        ]
        results = [(name, compile_expression(expression, context)) for name, expression in columns]
        orders = [compile_sort_value(expression, context) for expression in ordering]
        keys = [compile_expression(_resolve_aliases(expression, aliases), context) for expression in select.group_by]
        input_evaluators = [_compile_aggregate_input(call.arguments[0], context) for call in extractor.calls]
        aggregate_columns = [(to_lower_case(call.name), column) for call, column in extractor.calls.items()]

        count_value = self._meter.count_value

        def compute_keys_and_inputs(row: SqlRow) -> tuple[list[Any], list[Any]]:
            return [count_value(key(row)) for key in keys], [evaluate(row) for evaluate in input_evaluators]

        def compute_result(group: SqlRow) -> KeyedRow:
            values = {name: count_value(compute(group)) for name, compute in results}
            sort_keys = [make_sort_key(count_value(order(group))) for order in orders]
            return ComputedRow(values, self._meter.computed_bytes), sort_keys

        inputs = self.links.compute_for_each(rows, compute_keys_and_inputs)
        sized_inputs = ((self.add_computed_size(row), values) for row, values in inputs)
        groups = group_rows(sized_inputs, aggregate_columns, self._limits.check, self._schema.time_zone)
        empty = True
        for _, result in self.links.compute_for_each(split_into_batches(groups), compute_result):
            empty = False
            yield result
        if empty and not select.group_by and len(columns) == 1 and [name for name, _ in aggregate_columns] == ["count"]:
            # As in OrientDB: a single count() returns a row even if no record matches. Other aggregates return no row.
            no_rows = RowGroup(ComputedRow({}), {aggregate_columns[0][1]: Long(0)}, 0)
            yield self.links.compute_with_links(lambda: compute_result(no_rows))


def _drop_fields(row: SqlRow) -> SqlRow:
    """Return a row of a subquery as `rows_to_value` needs it: of a record, only the id."""
    return RecordRow(row.rid, row.version, Document(), size=_COLUMN_BYTES) if isinstance(row, RecordRow) else row


def _unwind_column(rows: Iterable[SqlRow], name: str) -> Iterator[SqlRow]:
    """Yield a row for each item of a column. As in OrientDB, it is no record, and an empty collection gives null."""
    for row in rows:
        if not is_collection(collection := row.get(name)):
            yield row
            continue
        meter = SizeMeter()
        columns = meter.count_value(dict(row.items()) | {name: None})
        shared_bytes = meter.computed_bytes
        for item in list_items(collection) or [None]:
            meter.computed_bytes = shared_bytes
            yield ComputedRow(columns | {name: meter.count_value(item)}, meter.computed_bytes)


def _require_traversable(row: SqlRow) -> RecordRow:
    if not isinstance(row, RecordRow):
        raise StatementNotSupported(what="TRAVERSE from rows of columns", instead=": select records, or use expand()")
    return row


def _bind_depth(condition: Expression | None, depth: int) -> Expression | None:
    """Return the condition of a TRAVERSE with `$depth` replaced by its value."""
    if condition is None:
        return None
    return replace_subexpressions(condition, lambda part: Literal(depth) if part == Field(DEPTH) else None)


def _list_field_values(row: SqlRow) -> list[Any]:
    return [value for _, value in row.items()]


def find_links(value: Any) -> Iterator[RID]:
    """Yield the links in a value, also those in collections and embedded documents."""
    if isinstance(value, RID):
        yield value
    elif isinstance(value, Mapping) or is_collection(value):
        for item in value.values() if isinstance(value, Mapping) else list_items(value):
            yield from find_links(item)


def _list_expressions(select: Select) -> tuple[Any, ...]:
    """Return the parts of a query that can contain subqueries.

    The target is not included, because it has its own plan.
    """
    ordering = tuple(sort_key.expression for sort_key in select.order_by)
    return (*(projection.expression for projection in select.projections), select.where, *select.group_by, *ordering)


def _compute_scan_limit(plan: QueryPlan) -> int:
    """Return how many records a scan must return. 0 means that the number is not known in advance."""
    return plan.needed_row_count if plan.select.where is None and not plan.select.order_by else 0


def _collect_aliases(select: Select) -> dict[str, Expression]:
    return {
        projection.alias: projection.expression for projection in select.projections if projection.alias is not None
    }


def _resolve_aliases(expression: Expression, aliases: dict[str, Expression]) -> Expression:
    """Return an expression with each alias replaced by the expression that it names."""
    if not aliases:
        return expression
    return replace_subexpressions(expression, lambda part: aliases.get(part.name) if isinstance(part, Field) else None)


def _compile_aggregate_input(argument: Expression, context: EvaluationContext) -> Evaluator:
    """Return the function that computes the input of an aggregate. For `*` it is True, so that every row counts."""
    return (lambda _: True) if isinstance(argument, Star) else compile_expression(argument, context)
