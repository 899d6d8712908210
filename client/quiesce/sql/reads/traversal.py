"""Executes TRAVERSE breadth first. Links are followed lazily, as the rows of the next level are consumed."""

import heapq
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import count, groupby
from operator import attrgetter
from typing import Any

from quiesce.errors import StatementNotSupported
from quiesce.records import RID
from quiesce.sql.database_access import FETCH_IDS
from quiesce.sql.expressions.conversion import is_collection, list_items
from quiesce.sql.expressions.evaluation import EvaluationContext, compile_condition
from quiesce.sql.expressions.link_cache import LinkCache
from quiesce.sql.reads.paths import PathReader, read_all_fields
from quiesce.sql.rows import ComputedRow, RecordRow, SqlRow, split_into_batches
from quiesce.sql.syntax import (
    DEPTH,
    Expression,
    Field,
    FunctionCall,
    ListLiteral,
    Literal,
    Star,
    Subquery,
    TraverseTarget,
    replace_subexpressions,
    walk_expression,
)

_MAX_SEPARATE_STEPS = 4


class Traversal:
    """One run of a TRAVERSE.

    Args:
        target: the steps and the condition.
        context: the context in which to evaluate them.
        check_memory: called with the number of record ids in memory, to enforce the limit.
        expected_rows: an estimate of the rows needed, which sets the size of the first requests. 0 means all rows.
    """

    def __init__(
        self,
        target: TraverseTarget,
        context: EvaluationContext,
        check_memory: Callable[[int], None],
        expected_rows: int,
    ) -> None:
        self._target = target
        self._context = context
        self._check_memory = check_memory
        self._expected_rows = expected_rows
        self._steps = [
            read_all_fields if isinstance(step, Star) else PathReader(step, context, expected_rows).read_pieces
            for step in _limit_steps(target.steps)
        ]
        self._visited: set[RID] = set()

    def read_batches(self, level: Iterator[list[SqlRow]]) -> Iterator[list[SqlRow]]:
        """Yield the starting records in `level`, then the records that they link to, and so on, breadth first.

        Each record is yielded at most once. Records that fail the WHILE condition are neither yielded nor followed.
        """
        links = self._context.links
        for depth in count():
            predicate = compile_condition(_bind_depth(self._target.condition, depth), self._context)
            may_descend = self._can_reach_depth(depth + 1)
            # Only the ids are kept. The records stay in the link cache, or are read again if they do not fit.
            parent_rids: list[RID] = []
            for batch in level:
                unique_rows = {row.rid: row for row in map(_require_traversable, batch)}
                new_rows = [row for rid, row in unique_rows.items() if rid not in self._visited]
                rows = {row.rid: row for row in links.select_matching(new_rows, predicate)}
                self._visited.update(rows)
                yield list(rows.values())
                if may_descend:
                    self._check_memory(len(self._visited))
                    parent_rids.extend(rows)
                    links.keep_rows(rows.values())
            if not parent_rids:
                return
            level = resolve_links(self._find_next_rids(parent_rids), links, self._expected_rows)

    def _find_next_rids(self, parent_rids: list[RID]) -> Iterator[RID]:
        """Yield the ids of the unvisited records that the parents link to, once each, ordered by parent and step."""
        earlier_count = len(self._visited)
        frontier: set[RID] = set()
        for parents in resolve_links(parent_rids, self._context.links, self._expected_rows):
            pieces_by_step = (read_step(parents) for read_step in self._steps)
            for piece in heapq.merge(*pieces_by_step, key=attrgetter("origin")):
                for rid in find_links(piece.value):
                    if rid not in self._visited and rid not in frontier:
                        frontier.add(rid)
                        self._check_memory(earlier_count + len(frontier))
                        yield rid

    def _can_reach_depth(self, depth: int) -> bool:
        """Return whether records at this depth can be in the result. If not, the links to them need not be read."""
        if self._target.max_depth is not None and depth > self._target.max_depth:
            return False
        condition = _bind_depth(self._target.condition, depth)
        if condition is None:
            return True
        is_constant = not any(isinstance(part, Field | FunctionCall | Subquery) for part in walk_expression(condition))
        if not is_constant:
            return True
        return compile_condition(condition, self._context)(ComputedRow({}))


def resolve_links(items: Iterable[SqlRow | RID], links: LinkCache, expected_rows: int) -> Iterator[list[SqlRow]]:
    """Yield the items in batches, with each link replaced by its record. Dangling links are left out."""
    for batch in split_into_batches(items, expected_rows, FETCH_IDS):
        records = links.read_records([item for item in batch if isinstance(item, RID)])
        rows = (next(records) if isinstance(item, RID) else item for item in batch)
        yield from split_into_batches(row for row in rows if row is not None)


def _limit_steps(steps: Sequence[Expression]) -> Iterator[Expression]:
    """Merge a long list of steps into a few equivalent ones, because each separate step has its own memory limit."""
    for is_star, group in groupby(dict.fromkeys(steps), lambda step: isinstance(step, Star)):
        if is_star or len(steps) <= _MAX_SEPARATE_STEPS:
            yield from group
        else:
            yield ListLiteral(tuple(group))


def _require_traversable(row: SqlRow) -> RecordRow:
    if not isinstance(row, RecordRow):
        raise StatementNotSupported(
            what="TRAVERSE from rows that are not records", instead=": select whole records, or use expand()"
        )
    return row


def _bind_depth(condition: Expression | None, depth: int) -> Expression | None:
    """Return the condition of a TRAVERSE with `$depth` replaced by its value."""
    if condition is None:
        return None
    return replace_subexpressions(condition, lambda part: Literal(depth) if part == Field(DEPTH) else None)


def find_links(value: Any) -> Iterator[RID]:
    """Yield all links in a value, including links nested in collections and embedded documents."""
    if isinstance(value, RID):
        yield value
    elif isinstance(value, Mapping) or is_collection(value):
        for item in value.values() if isinstance(value, Mapping) else list_items(value):
            yield from find_links(item)
