"""Executes the query plans that planner.py builds.

Rows stream through a pipeline of generators: source, WHERE, projection or aggregation, DISTINCT, ORDER BY, and
finally SKIP and LIMIT. Stages that must buffer rows are bounded by `MemoryLimits`.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import copy
from dataclasses import dataclass, replace
from datetime import UTC, tzinfo
from functools import partial, reduce
from itertools import islice
from operator import itemgetter
from typing import Any

from quiesce.errors import StatementNotSupported, StatementTooLarge
from quiesce.records import RID, Document, Long
from quiesce.sql.database_access import DatabaseView, ScannedRecord, decode_index_key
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
from quiesce.sql.reads.paths import PathPiece, PathReader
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
from quiesce.sql.reads.scans import RowBuilder, choose_result_builder, compile_record_test
from quiesce.sql.reads.traversal import Traversal, resolve_links
from quiesce.sql.rows import ComputedRow, RecordRow, SizeMeter, SqlRow, split_into_batches
from quiesce.sql.syntax import (
    Expression,
    Field,
    Projection,
    QueryVariable,
    Select,
    Star,
    Subquery,
    find_subqueries,
    replace_subexpressions,
)
from quiesce.sql.times import localize_times
from quiesce.sql.variables import Variable, bind_current_row, bind_variables, drop_unread_fields
from quiesce.unicode import to_lower_case

# A row of the result, and its sort keys.
type KeyedRow = tuple[SqlRow, list[Any]]
# The fixed overhead that a column or record id adds to a row's size, excluding its strings and collections.
_COLUMN_BYTES = 100


@dataclass(frozen=True, slots=True)
class MemoryLimits:
    """Limits on the number and total size of the rows that a statement may keep in memory."""

    rows: int = MAX_SORT_ROWS
    body_bytes: int = 256 << 20
    # Why the rows are buffered, as shown in the error message.
    purpose: str = "ordering, grouping or comparing them"

    def check(self, row_count: int, size_bytes: int = 0) -> None:
        """Check the number and the size of the rows in memory.

        Raises:
            StatementTooLarge: a limit is exceeded.
        """
        if row_count > self.rows:
            raise StatementTooLarge(
                limit=f"{self.rows:,}",
                unit="rows",
                purpose=self.purpose,
                remedy="add a LIMIT or a narrower WHERE",
            )
        if size_bytes > self.body_bytes:
            raise StatementTooLarge(
                limit=self.body_bytes >> 20,
                unit="MiB of records",
                purpose=self.purpose,
                remedy="add a LIMIT or a narrower WHERE",
            )

    def collect_rows[SizedRow: SqlRow](self, rows: Iterable[SizedRow]) -> list[SizedRow]:
        """Return rows as a list. Raises StatementTooLarge."""
        buffered_rows: list[SizedRow] = []
        size_bytes = 0
        for row in rows:
            buffered_rows.append(row)
            size_bytes += row.size
            self.check(len(buffered_rows), size_bytes)
        return buffered_rows


def compile_projections(projections: Sequence[Projection], context: EvaluationContext) -> Callable[[SqlRow], SqlRow]:
    """Compile a SELECT list into a function that maps a source row to a result row.

    If the list is empty or just `@this`, rows pass through unchanged. A `*` copies all fields of the source row and,
    for a record, adds `@rid`, `@version` and `@class`.
    """
    if not projections or [projection.expression for projection in projections] == [Field("@this")]:
        return lambda row: row

    # The name and evaluator of each column, or None for `*`.
    columns: list[tuple[str, Evaluator] | None] = []
    for projection in projections:
        if isinstance(projection.expression, Star):
            columns.append(None)
        else:
            columns.append((get_column_name(projection), compile_expression(projection.expression, context)))
    has_star = None in columns

    def project_row(row: SqlRow) -> SqlRow:
        values: dict[str, Any] = {}
        for column in columns:
            if column is None:
                values.update(row.items())
                if isinstance(row, RecordRow):
                    values |= {"@rid": row.rid, "@version": row.version, "@class": row.class_name}
            else:
                name, evaluate = column
                values[name] = context.meter.count_value(evaluate(row))
        # Estimate the row's size for the memory limits. With `*`, it retains all the data of the source row.
        column_bytes = context.meter.computed_bytes + _COLUMN_BYTES * len(values)
        return ComputedRow(values, row.size if has_star else min(row.size, column_bytes))

    return project_row


def sort_and_limit_rows(
    rows: Iterator[KeyedRow], select: Select, limits: MemoryLimits, zone: tzinfo = UTC
) -> Iterator[SqlRow]:
    """Apply DISTINCT, ORDER BY, SKIP and LIMIT to the rows. `zone` is the database's time zone."""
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


type Batches = Iterator[list[SqlRow]]


class QueryExecutor:
    """Executes the queries of one statement, all on one view. `keeps_bodies` is passed to the RowDecoder."""

    def __init__(
        self,
        view: DatabaseView,
        limits: MemoryLimits | None = None,
        now_ms: int | None = None,
        *,
        keeps_bodies: bool = False,
    ) -> None:
        self._now_ms = read_clock_ms() if now_ms is None else now_ms
        self._view = view
        self._schema = view.schema
        self._limits = limits or MemoryLimits()
        self._subquery_bytes = 0
        self._meter = SizeMeter()
        self._regexes = RegexMatcher()
        self.links = LinkCache(view.get_batches, self._meter, view.schema)
        self._decoder = RowDecoder(view.schema, keeps_bodies=keeps_bodies)

    def build_context(self, node: Any) -> EvaluationContext:
        """Run the subqueries within a syntax node, and return the context for evaluating its expressions."""
        subquery_rows = {}
        for select in find_subqueries(node):
            rows = self._limits.collect_rows(map(_drop_fields, self._execute_lazily(select)))
            subquery_rows[select] = rows
            self._subquery_bytes += sum(row.size for row in rows)
            self._limits.check(0, self._subquery_bytes)
        return EvaluationContext(self.links, self._meter, self._schema, subquery_rows, self._regexes, self._now_ms)

    def execute_select(self, select: Select) -> Iterator[SqlRow]:
        """Yield the rows of a query.

        Raises:
            UnknownClass, UnknownIndex, ...: the query references something that does not exist.
            StatementNotSupported, UnfitValue: a function is unknown, or a value cannot be computed.
            StatementTooLarge: the query would keep too many rows in memory.
        """
        returns_all_matches = not select.projections and select.limit is None
        rows = self._execute_plan(plan_query(select, self._schema), decode_all=returns_all_matches)
        return (row.decode() for row in rows)

    def _execute_lazily(self, select: Select, expected_rows: int = 0) -> Iterator[SqlRow]:
        return self._execute_plan(plan_query(select, self._schema), expected_rows)

    def _execute_plan(self, plan: QueryPlan, expected_rows: int = 0, *, decode_all: bool = False) -> Iterator[SqlRow]:
        """Run a plan: read the matching rows, expand, project or aggregate them, then sort and limit the result.

        The two hints affect only performance. `expected_rows` is how many rows the caller is likely to read, or 0
        for all. `decode_all` means that the caller needs every field, so lazy decoding would only add overhead.
        """
        select = plan.select
        if select.limit == 0:
            return iter(())
        if isinstance(plan.source, GlobalVariables):
            return self._execute_lazily(self.bind_global_variables(select, plan.source.lets), expected_rows)
        if isinstance(plan.source, CountRecords):
            count = self._schema.count_records(list(plan.source.clusters))
            count_row = ComputedRow({plan.source.column: Long(count)})
            return sort_and_limit_rows(iter([(count_row, [])]), replace(select, order_by=()), self._limits)

        context = self.build_context(_list_expressions(select)).add_variables(select.lets)
        expected_rows = plan.estimate_needed_rows(expected_rows)
        rows = self._read_matching_rows(plan, context, expected_rows, decode_all=decode_all)
        if plan.expand_argument is not None:
            rows = self._expand_rows(rows, plan.expand_argument, context, expected_rows)
            select = replace(select, projections=())
        return compile_results(select, context, self._limits, is_aggregating=plan.is_aggregating)(rows)

    def read_matching_batches(self, plan: QueryPlan, context: EvaluationContext) -> Batches:
        """Yield the records that match the condition of a plan, in batches."""
        for batch in self._read_matching_rows(plan, context, expected_rows=0, decode_all=True):
            yield [row.decode() for row in batch]

    def _read_matching_rows(
        self, plan: QueryPlan, context: EvaluationContext, expected_rows: int, *, decode_all: bool = False
    ) -> Batches:
        where = plan.select.where
        if isinstance(plan.source, ScanClass | ScanCluster):
            yield from self._read_stored_rows(plan, plan.source, context, decode_all=decode_all)
            return
        predicate = compile_condition(where, context)
        for batch in self._read_source(plan, expected_rows):
            yield batch if where is None else self.links.select_matching(batch, predicate)

    def _read_stored_rows(
        self, plan: QueryPlan, source: ScanClass | ScanCluster, context: EvaluationContext, *, decode_all: bool
    ) -> Batches:
        """Yield batches of the matching records of a class or record cluster, using an index if one applies.

        The condition is tested on the undecoded records, and only the matches become rows. With `decode_all` these
        rows are fully decoded; otherwise only the fields that the query uses are.
        """
        where = plan.select.where
        test_record = None if where is None else compile_record_test(where, context, self._decoder)

        def build_matching_rows(build_row: RowBuilder, records: Sequence[ScannedRecord]) -> list[SqlRow]:
            if test_record is not None:
                records = self.links.select_matching(records, test_record)
            return list(map(build_row, records))

        if isinstance(source, ScanClass):
            choice = choose_indexes(source.name, where, plan.index_order, self._schema, context)
            if choice.filters or choice.order:
                filter_index_records = partial(
                    build_matching_rows, self._decoder.decode_row if decode_all else self._decoder.build_lazy_row
                )
                reader = ClassReader(self._view, source.name, filter_index_records, plan.needed_row_count)
                yield from reader.read_batches(choice, is_sorted=bool(plan.select.order_by))
                return
            batches = self._view.scan(class_name=source.name, limit=_compute_scan_limit(plan))
        else:
            batches = self._view.scan(cluster=source.id, limit=_compute_scan_limit(plan))

        build_result_row = self._decoder.decode_row if decode_all else choose_result_builder(plan, self._decoder)
        try:
            for batch in batches:
                yield build_matching_rows(build_result_row, batch)
        finally:
            # An open scan keeps a view of the node's store open.
            if (close := getattr(batches, "close", None)) is not None:
                close()

    # --- sources

    def _read_source(self, plan: QueryPlan, expected_rows: int) -> Batches:
        """Yield the unfiltered rows of a plan's source in batches. Scans are handled by `_read_stored_rows` instead.

        `expected_rows` is how many rows the caller is likely to read, or 0 for all. It only limits read-ahead.
        """
        source: RowSource = plan.source
        match source:
            case ReadRecords(ids, clusters):
                rids = [rid for rid in ids if clusters is None or rid.cluster in clusters]
                rows: Iterator[SqlRow] = map(self._decoder.build_lazy_row, self._view.get(rids))
                yield from split_into_batches(rows)
            case ReadIndex(name):
                fields = self._schema.get_index(name).fields
                zone = self._schema.time_zone
                for entries in self._view.scan_index(name):
                    yield [
                        ComputedRow({"key": localize_times(decode_index_key(fields, key), zone), "rid": rid})
                        for key, rid in entries
                    ]
            case SubqueryRows(subquery_plan):
                yield from split_into_batches(self._execute_plan(subquery_plan, expected_rows), expected_rows)
            case RowVariables(rows_plan):
                yield from split_into_batches(self._add_row_variables(rows_plan, plan.select.lets))
            case UnwoundRows(rows_plan, columns):
                yield from split_into_batches(reduce(_unwind_column, columns, self._execute_plan(rows_plan)))
            case ReadMetadata(name):
                yield [describe_metadata(name, self._schema)]
            case FollowLinks(start, target):
                context = self.build_context((target.steps, target.condition))
                traversal = Traversal(target, context, self._limits.check, expected_rows)
                yield from traversal.read_batches(self._read_matching_rows(start, context, expected_rows))
            case EmptyRow():
                yield [ComputedRow({})]

    # --- variables

    def bind_global_variables(self, select: Select, lets: Sequence[QueryVariable]) -> Select:
        """Evaluate the given LET variables once, and return the query with their values substituted."""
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
        rows = self._execute_plan(plan)
        if any(is_correlated(let.expression) for let in lets):
            # Buffer the outer rows, because a view runs only one scan at a time and each subquery may need its own.
            rows = iter(replace(self._limits, purpose="the subqueries with $parent").collect_rows(rows))
        for position, let in enumerate(lets):
            rows = self._add_row_variable(rows, let, context.add_variables(lets[:position]))
        return rows

    def _add_row_variable(
        self, rows: Iterator[SqlRow], let: QueryVariable, context: EvaluationContext
    ) -> Iterator[SqlRow]:
        """Evaluate one LET variable for each row, and yield a copy of the row with that variable attached."""
        values: Iterator[tuple[SqlRow, Any]]
        if isinstance(subquery := let.expression, Subquery) and is_correlated(subquery):
            names = {name for name, definition in context.variables.items() if isinstance(definition, Subquery)}
            values = ((row, self._run_correlated(bind_current_row(subquery.select, row, names))) for row in rows)
        else:
            values = self.links.compute_for_each(split_into_batches(rows), compile_expression(let.expression, context))
        for row, value in values:
            # All variables of a row share one size limit.
            meter = SizeMeter()
            variables = meter.count_value({**(row.variables or {}), let.name: value})
            extended_row: Any = copy(row)
            extended_row.variables = variables
            extended_row.size = max(row.size, meter.computed_bytes)
            yield extended_row

    def _run_correlated(self, select: Select) -> list[Any]:
        # Restore the byte count afterwards, because the rows of nested subqueries are freed when this query finishes.
        subquery_bytes = self._subquery_bytes
        rows = self._limits.collect_rows(map(_drop_fields, self._execute_lazily(select)))
        self._subquery_bytes = subquery_bytes
        return rows_to_value(rows)

    # --- results

    def _expand_rows(
        self, rows: Batches, expression: Expression, context: EvaluationContext, expected_rows: int
    ) -> Batches:
        path = PathReader(expression, context, expected_rows)
        for batch in rows:
            items = (item for piece in path.read_pieces(batch) for item in _expand_piece(piece))
            yield from resolve_links(items, self.links, expected_rows)


def compile_results(
    select: Select, context: EvaluationContext, limits: MemoryLimits, *, is_aggregating: bool
) -> Callable[[Batches], Iterator[SqlRow]]:
    """Return a function that projects or aggregates the rows that match a query, then sorts and limits the result."""
    compute_rows: Callable[[Batches], Iterator[KeyedRow]]
    if is_aggregating:
        compute_rows = partial(_aggregate_rows, select=select, context=context, limits=limits)
    else:
        compute_rows = _compile_keyed_projection(select, context)
    return lambda rows: sort_and_limit_rows(compute_rows(rows), select, limits, context.schema.time_zone)


def add_computed_size[SizedRow: SqlRow](meter: SizeMeter, row: SizedRow) -> SizedRow:
    """Return the row, or a copy whose size is raised to cover the most recently computed values."""
    if meter.computed_bytes <= row.size:
        return row
    resized_row = copy(row)
    resized_row.size = meter.computed_bytes
    return resized_row


def _compile_keyed_projection(select: Select, context: EvaluationContext) -> Callable[[Batches], Iterator[KeyedRow]]:
    """Return a function that yields the result of each row, with its sort keys."""
    if not select.projections and not select.order_by:
        return lambda rows: ((row, []) for batch in rows for row in batch)
    project = compile_projections(select.projections, context)
    aliases = _collect_aliases(select)
    orders = [compile_sort_value(_resolve_aliases(key.expression, aliases), context) for key in select.order_by]

    def compute_result(row: SqlRow) -> KeyedRow:
        result = project(row)
        keys = [make_sort_key(context.meter.count_value(order(row))) for order in orders]
        return add_computed_size(context.meter, result), keys

    return lambda rows: map(itemgetter(1), context.links.compute_for_each(rows, compute_result))


def _aggregate_rows(
    rows: Batches, select: Select, context: EvaluationContext, limits: MemoryLimits
) -> Iterator[KeyedRow]:
    """Run GROUP BY and the aggregate functions, and yield each group's result row with its sort keys.

    For `SELECT sum(price) * 2 … GROUP BY city`, the steps are:

    1. `extractor` replaces `sum(price)` with an internal column, and remembers the call in `extractor.calls`.
    2. Each input row provides its group key (`city`) and aggregate input (`price`), which `group_rows` accumulates.
    3. The rest of the expression (`* 2`) is evaluated once per finished group.

    Steps 2 and 3 run through `context.links`, which fetches any linked records that the expressions read.
    """
    if not select.projections:
        raise StatementNotSupported(what="GROUP BY without columns", instead=": list the columns after SELECT")

    # The expressions that are evaluated once per group.
    extractor = AggregateExtractor()
    aliases = _collect_aliases(select)
    columns = [
        (get_column_name(projection), extractor.extract_aggregates(projection.expression))
        for projection in select.projections
    ]
    ordering = [
        extractor.extract_aggregates(_resolve_aliases(sort_key.expression, aliases)) for sort_key in select.order_by
    ]
    column_evaluators = [(name, compile_expression(expression, context)) for name, expression in columns]
    sort_evaluators = [compile_sort_value(expression, context) for expression in ordering]

    # The expressions that are evaluated for each input row.
    group_key_evaluators = [
        compile_expression(_resolve_aliases(expression, aliases), context) for expression in select.group_by
    ]
    input_evaluators = [_compile_aggregate_input(call.arguments[0], context) for call in extractor.calls]
    aggregate_columns = [(to_lower_case(call.name), column) for call, column in extractor.calls.items()]

    # Returns its argument, after charging its size against the row's memory limit.
    count_value = context.meter.count_value
    zone = context.schema.time_zone

    def compute_keys_and_inputs(row: SqlRow) -> tuple[Any, list[Any]]:
        group_key = [to_hashable(count_value(evaluate(row)), zone) for evaluate in group_key_evaluators]
        return tuple(group_key), [evaluate(row) for evaluate in input_evaluators]

    def compute_result(group: SqlRow) -> KeyedRow:
        values = {name: count_value(evaluate(group)) for name, evaluate in column_evaluators}
        sort_keys = [make_sort_key(count_value(evaluate(group))) for evaluate in sort_evaluators]
        return ComputedRow(values, context.meter.computed_bytes), sort_keys

    inputs = context.links.compute_for_each(rows, compute_keys_and_inputs)
    groups = group_rows(inputs, aggregate_columns, limits.check, partial(add_computed_size, context.meter))
    has_groups = False
    for _, result in context.links.compute_for_each(split_into_batches(groups), compute_result):
        has_groups = True
        yield result

    # As in OrientDB, a lone count() returns a row even if no record matches. Other aggregates return no row.
    is_lone_count = len(columns) == 1 and [name for name, _ in aggregate_columns] == ["count"]
    if is_lone_count and not has_groups and not select.group_by:
        _, count_column = aggregate_columns[0]
        empty_group = RowGroup(first=ComputedRow({}), results={count_column: Long(0)}, size=0)
        yield context.links.compute_with_links(lambda: compute_result(empty_group))


def _drop_fields(row: SqlRow) -> SqlRow:
    """Strip the fields from a subquery's record, because `rows_to_value` only needs its id."""
    return RecordRow(row.rid, row.version, Document(), size=_COLUMN_BYTES) if isinstance(row, RecordRow) else row


def _unwind_column(rows: Iterable[SqlRow], name: str) -> Iterator[SqlRow]:
    """Yield one row per item of a column. As in OrientDB, these are not records, and an empty collection gives null."""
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


def _expand_piece(piece: PathPiece) -> Iterator[SqlRow | RID]:
    value = piece.value
    if is_collection(value):
        items = value
    elif isinstance(value, RID | Document):
        items = [value]
    else:
        # As in OrientDB, any other single value produces no row.
        return
    for item in items:
        if isinstance(item, RID):
            yield item
        else:
            yield ComputedRow(dict(item) if isinstance(item, Document) else {"value": item}, piece.size)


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
    """Replace each column alias in an expression with that column's expression."""
    if not aliases:
        return expression
    return replace_subexpressions(expression, lambda part: aliases.get(part.name) if isinstance(part, Field) else None)


def _compile_aggregate_input(argument: Expression, context: EvaluationContext) -> Evaluator:
    """Return the function that computes the input of an aggregate. For `*` it is True, so that every row counts."""
    return (lambda _: True) if isinstance(argument, Star) else compile_expression(argument, context)
