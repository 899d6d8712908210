"""Executes queries. Rows stream from the source through the condition to the result, and memory use is bounded."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import count, islice
from operator import itemgetter
from typing import Any, TypeAlias, TypeVar

from quiesce.errors import StatementTooLarge
from quiesce.records import RID, Long, Record
from quiesce.sql.evaluation import Compute, Context, compile_condition, compile_expression
from quiesce.sql.functions import AggregateSplit, group_rows, hashable
from quiesce.sql.linked_records import Links
from quiesce.sql.planner import (
    SORT_ROWS,
    CountRecords,
    EmptyRow,
    FollowLinks,
    LookUp,
    QueryPlan,
    ReadIndex,
    ReadRecords,
    ScanClass,
    ScanCluster,
    Source,
    SubqueryRows,
    plan_query,
)
from quiesce.sql.reading import DatabaseView, key_value
from quiesce.sql.rows import ComputedRow, RecordRow, Row
from quiesce.sql.syntax import (
    Call,
    Expression,
    Field,
    Literal,
    Projection,
    Select,
    Star,
    Subquery,
    TraverseTarget,
    replace_parts,
    subqueries,
    walk,
)
from quiesce.sql.syntax_text import column_name
from quiesce.sql.values import is_collection, items_of, order_key
from quiesce.unicode import lower_case

Item = TypeVar("Item")
# A row of the result, and its sort keys.
Arranged: TypeAlias = tuple[Row, list[Any]]
CHUNK_ROWS = 250
CHUNK_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class MemoryLimits:
    """Limits for the rows, and for the bytes of records, that a statement may keep in memory."""

    rows: int = SORT_ROWS
    body_bytes: int = 256 << 20

    def check(self, count: int, size: int = 0) -> None:
        """Check the number and the size of the rows in memory.

        Raises:
            StatementTooLarge: a limit is exceeded.
        """
        if count > self.rows:
            raise StatementTooLarge(
                limit=f"{self.rows:,}",
                unit="rows",
                purpose="ordering, grouping or comparing them",
                remedy="add a LIMIT or a narrower WHERE",
            )
        if size > self.body_bytes:
            raise StatementTooLarge(
                limit=self.body_bytes >> 20,
                unit="MiB of records",
                purpose="ordering, grouping or comparing them",
                remedy="add a LIMIT or a narrower WHERE",
            )


def chunks(rows: Iterable[Item]) -> Iterator[list[Item]]:
    """Yield the items in batches. A batch ends at CHUNK_ROWS items or CHUNK_BYTES."""
    batch: list[Item] = []
    size = 0
    for row in rows:
        batch.append(row)
        size += getattr(row, "size", 0)
        if len(batch) >= CHUNK_ROWS or size >= CHUNK_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def compile_projections(projections: Sequence[Projection], context: Context) -> Callable[[Row], Row]:
    """Return a function that turns a row into a row of the result. Without projections it returns the row unchanged."""
    if not projections:
        return lambda row: row
    columns = [
        (None, None)
        if isinstance(one.expression, Star)
        else (column_name(one), compile_expression(one.expression, context))
        for one in projections
    ]

    def project(row: Row) -> Row:
        values: dict[str, Any] = {}
        for name, compute in columns:
            if name is None or compute is None:
                values.update(row.items())
            else:
                values[name] = compute(row)
        return ComputedRow(values, row.size)

    return project


def arrange_rows(rows: Iterator[Arranged], select: Select, bounds: MemoryLimits) -> Iterator[Row]:
    """Yield the rows of the result after DISTINCT, ORDER BY, SKIP and LIMIT."""
    if select.distinct:
        rows = _distinct(rows, bounds)
    if select.order_by:
        rows = iter(_sorted(rows, select, bounds))
    end = None if select.limit is None else select.skip + select.limit
    return (row for row, _ in islice(rows, select.skip, end))


def _distinct(rows: Iterator[Arranged], bounds: MemoryLimits) -> Iterator[Arranged]:
    seen: set[Any] = set()
    size = 0
    for row, keys in rows:
        key = row.rid if isinstance(row, RecordRow) else hashable(dict(row.items()))
        if key not in seen:
            seen.add(key)
            size += row.size
            bounds.check(len(seen), size)
            yield row, keys


def _sorted(rows: Iterator[Arranged], select: Select, bounds: MemoryLimits) -> list[Arranged]:
    """Return the rows in order. With a limit, rows beyond SKIP + LIMIT are dropped early to save memory."""
    kept: list[Arranged] = []
    maximum = None if select.limit is None else select.skip + select.limit
    size = 0
    for row, keys in rows:
        kept.append((row, keys))
        size += row.size
        if maximum is not None and len(kept) >= 2 * maximum + 1_000:
            kept = _ordered(kept, select)[:maximum]
            size = sum(one.size for one, _ in kept)
        bounds.check(len(kept), size)
    return _ordered(kept, select)


def _ordered(rows: list[Arranged], select: Select) -> list[Arranged]:
    # Sort by the last key first. The sort is stable, so rows with an equal key keep the order of the later keys.
    for place in reversed(range(len(select.order_by))):
        one = itemgetter(place)
        rows.sort(key=lambda pair, one=one: one(pair[1]), reverse=select.order_by[place].descending)  # type: ignore[misc]
    return rows


Batches: TypeAlias = Iterator[list[Row]]
_GET = 1_000


class Queries:
    """Executes the queries of one statement, all on one view."""

    def __init__(self, view: DatabaseView, bounds: MemoryLimits | None = None) -> None:
        self._view = view
        self._catalog = view.catalog
        self._bounds = bounds or MemoryLimits()
        self.links = Links(view.get)

    def context(self, node: Any) -> Context:
        """Return the context for the expressions of a statement. This executes its subqueries."""
        answers = {select: self._kept(self.rows(plan_query(select, self._catalog))) for select in subqueries(node)}
        return Context(self.links, self._catalog, answers)

    def select(self, select: Select) -> Iterator[Row]:
        """Yield the rows of a query.

        Raises:
            UnknownClass, UnknownIndex, ...: the query names something that does not exist.
            StatementNotSupported, UnfitValue: a function is unknown, or a value cannot be computed.
            StatementTooLarge: the query would keep too many rows in memory.
        """
        return self.rows(plan_query(select, self._catalog))

    def rows(self, found: QueryPlan) -> Iterator[Row]:
        """Yield the rows of a planned query."""
        select = found.select
        if select.limit == 0:
            return iter(())
        if isinstance(found.source, CountRecords):
            count = self._catalog.records(list(found.source.clusters))
            return arrange_rows(
                iter([(ComputedRow({found.source.column: Long(count)}), [])]),
                replace(select, order_by=()),
                self._bounds,
            )
        context = self.context(_expressions(select))
        rows = self.batches(found, context)
        if found.expands is not None:
            rows = self._expanded(rows, found.expands, context)
            select = replace(select, projections=())
        arrange = self._grouped if found.aggregates else self._projected
        return arrange_rows(arrange(rows, select, context), select, self._bounds)

    def batches(self, found: QueryPlan, context: Context) -> Batches:
        """Yield the records that match the condition of a plan, in batches."""
        if found.select.where is None:
            yield from self._source(found)
            return
        fits = compile_condition(found.select.where, context)
        for batch in self._source(found):
            yield [row for row, fit in self.links.each([batch], fits) if fit]

    # --- sources

    def _source(self, found: QueryPlan) -> Batches:
        source: Source = found.source
        match source:
            case ScanClass(name):
                yield from self._elements(self._view.scan(class_name=name, limit=_enough(found)))
            case ScanCluster(number, _):
                yield from self._elements(self._view.scan(cluster=number, limit=_enough(found)))
            case ReadRecords(ids, clusters):
                wanted = [rid for rid in ids if clusters is None or rid.cluster in clusters]
                yield from self._by_ids(wanted)
            case LookUp(index, keys, clusters, _, otherwise):
                records = self._view.look_up(index, keys)
                if records is None:
                    yield from self._source(replace(found, source=otherwise))
                else:
                    yield [RecordRow.of(record) for record in records if record.rid.cluster in clusters]
            case ReadIndex(name):
                fields = self._catalog.index(name).fields
                for entries in self._view.entries(name):
                    yield [ComputedRow({"key": key_value(fields, key), "rid": rid}) for key, rid in entries]
            case SubqueryRows(inner):
                yield from chunks(self.rows(inner))
            case FollowLinks(start, target):
                yield from self._followed(start, target)
            case EmptyRow():
                yield [ComputedRow({})]

    def _followed(self, start: QueryPlan, target: TraverseTarget) -> Batches:
        """Yield the records of a plan, then the records that they lead to, and so on."""
        context = self.context((target.steps, target.condition))
        steps = [_all_values if isinstance(step, Star) else compile_expression(step, context) for step in target.steps]

        def lead(row: Row) -> list[RID]:
            return [rid for step in steps for rid in _links_in(step(row))]

        seen: set[RID] = set()
        level = self.batches(start, context)
        for depth in count():
            fits = compile_condition(_at_depth(target.condition, depth), context)
            further = self._may_follow(target, depth + 1, context)
            following: dict[RID, None] = {}
            for batch in level:
                new = {row.rid: row for row in batch if isinstance(row, RecordRow) and row.rid not in seen}
                rows = [row for row, fit in self.links.each([list(new.values())], fits) if fit]
                seen.update(row.rid for row in rows)
                yield list(rows)
                if further:
                    for _, rids in self.links.each([rows], lead):
                        following.update(dict.fromkeys(rids))
                        self._bounds.check(len(seen) + len(following))
            wanted = [rid for rid in following if rid not in seen]
            if not wanted:
                return
            level = self._by_ids(wanted)

    def _may_follow(self, target: TraverseTarget, depth: int, context: Context) -> bool:
        """Return whether records of this depth can be in the result. If not, their links need not be read."""
        if target.max_depth is not None and depth > target.max_depth:
            return False
        condition = _at_depth(target.condition, depth)
        if condition is None or any(isinstance(part, Field | Call | Subquery) for part in walk(condition)):
            return True
        return compile_condition(condition, context)(ComputedRow({}))

    def _elements(self, batches: Iterator[list[Record]]) -> Batches:
        try:
            for records in batches:
                yield [RecordRow.of(record) for record in records]
        finally:
            # An open scan keeps a view of the node's store open.
            close = getattr(batches, "close", None)
            if close is not None:
                close()

    def _by_ids(self, ids: Sequence[RID]) -> Batches:
        for first in range(0, len(ids), _GET):
            wanted = ids[first : first + _GET]
            found = {record.rid: record for record in self._view.get(wanted)}
            yield [RecordRow.of(found[rid]) for rid in wanted if rid in found]

    # --- results

    def _expanded(self, rows: Batches, expression: Expression, context: Context) -> Batches:
        compute = compile_expression(expression, context)

        def expanded(row: Row) -> list[Row]:
            value = compute(row)
            items = items_of(value) if is_collection(value) else [value]
            self.links.get_all([item for item in items if isinstance(item, RID)])
            return [one for item in items if (one := self._as_row(item)) is not None]

        for _, several in self.links.each(rows, expanded):
            yield several

    def _as_row(self, value: Any) -> Row | None:
        if isinstance(value, RID):
            return self.links.get(value)
        if isinstance(value, dict):
            return ComputedRow(dict(value))
        if value is None or isinstance(value, RecordRow | ComputedRow):
            return value
        return ComputedRow({"value": value})

    def _projected(self, rows: Batches, select: Select, context: Context) -> Iterator[Arranged]:
        """Yield the result of each row, with its sort keys."""
        if not select.projections and not select.order_by:
            return ((row, []) for batch in rows for row in batch)
        project = compile_projections(select.projections, context)
        aliases = _aliases(select)
        orders = [compile_expression(_unaliased(one.expression, aliases), context) for one in select.order_by]

        def computed(row: Row) -> Arranged:
            return project(row), [order_key(order(row)) for order in orders]

        return (result for _, result in self.links.each(rows, computed))

    def _grouped(self, rows: Batches, select: Select, context: Context) -> Iterator[Arranged]:
        """Yield the result of each group, with its sort keys."""
        split, aliases = AggregateSplit(), _aliases(select)
        columns = [(column_name(one), split.without_aggregates(one.expression)) for one in select.projections]
        ordering = [split.without_aggregates(_unaliased(one.expression, aliases)) for one in select.order_by]
        results = [(name, compile_expression(expression, context)) for name, expression in columns]
        orders = [compile_expression(expression, context) for expression in ordering]
        keys = [compile_expression(_unaliased(expression, aliases), context) for expression in select.group_by]
        takes = [_taken(call.arguments[0], context) for call in split.calls]
        places = [(lower_case(call.name), place) for call, place in split.calls.items()]

        def needed(row: Row) -> tuple[list[Any], list[Any]]:
            return [key(row) for key in keys], [take(row) for take in takes]

        def computed(group: Row) -> Arranged:
            values = {name: compute(group) for name, compute in results}
            return ComputedRow(values), [order_key(order(group)) for order in orders]

        groups = group_rows(self.links.each(rows, needed), places, self._bounds.check)
        empty = True
        for _, result in self.links.each(chunks(groups), computed):
            empty = False
            yield result
        if empty and not select.group_by and len(columns) == 1 and [name for name, _ in places] == ["count"]:
            # As in OrientDB: a single count() returns a row even if no record matches. Other aggregates return no row.
            yield ComputedRow({columns[0][0]: Long(0)}), []

    def _kept(self, rows: Iterator[Row]) -> list[Row]:
        kept: list[Row] = []
        size = 0
        for row in rows:
            kept.append(row)
            size += row.size
            self._bounds.check(len(kept), size)
        return kept


def _at_depth(condition: Expression | None, depth: int) -> Expression | None:
    """Return the condition of a TRAVERSE with `$depth` replaced by its value."""
    if condition is None:
        return None
    return replace_parts(condition, lambda part: Literal(depth) if part == Field("$depth") else None)


def _all_values(row: Row) -> list[Any]:
    return [value for _, value in row.items()]


def _links_in(value: Any) -> Iterator[RID]:
    """Yield the links in a value, also those in collections and embedded documents."""
    if isinstance(value, RID):
        yield value
    elif isinstance(value, RecordRow):
        yield value.rid
    elif isinstance(value, Mapping) or is_collection(value):
        for item in value.values() if isinstance(value, Mapping) else items_of(value):
            yield from _links_in(item)


def _expressions(select: Select) -> tuple[Any, ...]:
    """Return the parts of a query that can contain subqueries.

    The target is not included, because it has its own plan.
    """
    ordering = tuple(one.expression for one in select.order_by)
    return (*(one.expression for one in select.projections), select.where, *select.group_by, *ordering)


def _enough(found: QueryPlan) -> int:
    """Return how many records a scan must return. 0 means that the number is not known in advance."""
    select = found.select
    if select.limit is None or select.where is not None or select.order_by or select.distinct:
        return 0
    return 0 if found.aggregates or found.expands is not None else select.skip + select.limit


def _aliases(select: Select) -> dict[str, Expression]:
    return {one.alias: one.expression for one in select.projections if one.alias is not None}


def _unaliased(expression: Expression, aliases: dict[str, Expression]) -> Expression:
    """Return an expression with each alias replaced by the expression that it names."""
    if not aliases:
        return expression
    return replace_parts(expression, lambda part: aliases.get(part.name) if isinstance(part, Field) else None)


def _taken(argument: Expression, context: Context) -> Compute:
    """Return the function that computes the input of an aggregate. For `*` it is True, so that every row counts."""
    return (lambda _: True) if isinstance(argument, Star) else compile_expression(argument, context)
