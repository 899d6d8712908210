"""Evaluates a path such as `outE('Knows')[since > 2000].inV()` item by item, so that a LIMIT can stop it.

Each step of such a path treats the items of a collection independently. So a collection can be cut into pieces of one
item, and the ordinary evaluator applies the next step to each piece. The pieces of the last step, joined together, are
the value of the whole path. A step fetches the linked records for a batch of pieces with one request.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, TypeAlias

from quiesce.records import RID
from quiesce.sql import syntax
from quiesce.sql.database_access import FETCH_IDS
from quiesce.sql.expressions.conversion import is_collection, list_items, to_text
from quiesce.sql.expressions.evaluation import EvaluationContext, compile_expression, get_current_record
from quiesce.sql.expressions.graph import (
    EDGE_DIRECTIONS,
    GRAPH_FUNCTIONS,
    NEIGHBOR_DIRECTIONS,
    get_neighbor,
    iterate_edge_links,
    resolve_records,
    unwrap_map,
)
from quiesce.sql.rows import ComputedRow, RecordRow, SizeMeter, SqlRow, split_into_batches
from quiesce.unicode import to_lower_case

# Each step nests a few generators. The earlier steps of a longer path are evaluated as a whole, to bound the stack.
_MAX_STEPS = 8
# Stands for the result of the previous step.
_INPUT = syntax.Field("input")


class PathPiece(NamedTuple):
    """A part of the value of a path: a list with one item of a collection, or a whole value that is no collection."""

    # The position in its batch of the row at which the path began.
    origin: int
    value: Any
    size: int = 0


_Step: TypeAlias = Callable[[Iterator[PathPiece]], Iterator[PathPiece]]


class PathReader:
    """Evaluates one expression for batches of rows. An expression that is no path is evaluated as a whole.

    Args:
        expression: the argument of `expand`, or a step of TRAVERSE.
        context: the context of the expression.
        expected_rows: how many rows the query probably needs, which is the size of the first requests. 0: all rows.
    """

    def __init__(self, expression: syntax.Expression, context: EvaluationContext, expected_rows: int) -> None:
        self._context = context
        self._expected_rows = expected_rows
        self._steps = self._compile_path(expression, _MAX_STEPS)

    def read_pieces(self, rows: Sequence[SqlRow]) -> Iterator[PathPiece]:
        """Yield the pieces of the value of each row, in order."""
        pieces: Iterator[PathPiece] = (PathPiece(origin, row) for origin, row in enumerate(rows))
        for step in self._steps:
            pieces = step(pieces)
        return pieces

    def _build_step(self, compute_pieces: Callable[[Any], Iterable[Any]]) -> _Step:
        """Return a step that replaces each piece with the pieces that a function computes from its value."""

        def apply_step(pieces: Iterator[PathPiece]) -> Iterator[PathPiece]:
            batches = split_into_batches(pieces, self._expected_rows)
            results = self._context.links.compute_for_each(batches, lambda piece: compute_pieces(piece.value))
            for source, values in results:
                for value in values:
                    yield PathPiece(source.origin, value, _measure_piece(value))

        return apply_step

    def _follow_edges(self, pieces: Iterator[PathPiece]) -> Iterator[PathPiece]:
        """Replace each piece, which is a link and its direction, with the vertex at the other end."""
        for batch in split_into_batches(pieces, self._expected_rows, FETCH_IDS):
            edges = self._context.links.read_records([piece.value[0] for piece in batch])
            # A list, so that no edges stay in memory while the later steps run.
            yield from [
                PathPiece(origin, [get_neighbor(edge, direction)])
                for (origin, (_, direction), _), edge in zip(batch, edges, strict=True)
                if edge is not None
            ]

    def _compile_path(self, expression: syntax.Expression, max_steps: int) -> list[_Step]:
        """Return the steps of a path. The first takes a row, and each other one a piece of the previous result."""
        match expression:
            case syntax.FunctionCall(name, arguments) if steps := self._compile_vertex_function(name, arguments):
                return [_select_records, *steps]
            case syntax.MethodCall(base, name, arguments) if max_steps and (
                steps := self._compile_vertex_function(name, arguments)
            ):
                cut_maps = self._build_step(lambda value: _cut_value(unwrap_map(value)))
                return [*self._compile_path(base, max_steps - 1), cut_maps, *steps]
            case syntax.MethodCall() | syntax.MemberAccess() | syntax.Subscript() if max_steps and (
                _treats_items_independently(expression)
            ):
                evaluate_step = compile_expression(replace(expression, base=_INPUT), self._context)
                step = self._build_step(lambda value: _cut_value(evaluate_step(ComputedRow({_INPUT.name: value}))))
                return [*self._compile_path(expression.base, max_steps - 1), step]
            case syntax.Field(name) if not name.startswith(("$", "@")):
                return [self._build_step(lambda row: _cut_field(row, name))]
        evaluate = compile_expression(expression, self._context)
        return [self._build_step(lambda row: _cut_value(evaluate(row)))]

    def _compile_vertex_function(self, name: str, arguments: Sequence[syntax.Expression]) -> list[_Step]:
        """Return the steps of a function such as out() or inE() with constant labels. Other calls have none."""
        name = to_lower_case(name)
        directions = EDGE_DIRECTIONS.get(name) or NEIGHBOR_DIRECTIONS.get(name)
        if directions is None or not all(isinstance(argument, syntax.Literal) for argument in arguments):
            return []
        constants = (compile_expression(argument, self._context)(ComputedRow({})) for argument in arguments)
        labels = [to_text(constant) for constant in constants if constant is not None]
        links = self._context.links

        def iterate_edges(value: Any) -> Iterator[tuple[RID, str]]:
            # The link cache fetches a missing record only during the call, not while its result is iterated.
            vertices = list(resolve_records(value, links))
            return (
                (link, direction)
                for vertex in vertices
                for direction in directions
                for link in iterate_edge_links(vertex, direction, labels, self._context.schema, streaming=True)
            )

        if name in NEIGHBOR_DIRECTIONS:
            return [self._build_step(iterate_edges), self._follow_edges]
        return [self._build_step(lambda value: ([link] for link, _ in iterate_edges(value)))]


def _select_records(rows: Iterator[PathPiece]) -> Iterator[PathPiece]:
    return (PathPiece(origin, get_current_record(row)) for origin, row, _ in rows)


def read_all_fields(rows: Sequence[SqlRow]) -> Iterator[PathPiece]:
    """Yield the pieces of all fields of each row, for `TRAVERSE *`."""
    for origin, row in enumerate(rows):
        for name in row:
            yield from (PathPiece(origin, value) for value in _cut_field(row, name))


def _treats_items_independently(step: syntax.MethodCall | syntax.MemberAccess | syntax.Subscript) -> bool:
    match step:
        case syntax.MethodCall(_, name, arguments):
            return to_lower_case(name) in GRAPH_FUNCTIONS and not arguments
        case syntax.MemberAccess(base):
            # These members are read from the row itself.
            return base not in (syntax.Field("@this"), syntax.Field(syntax.CURRENT))
        case syntax.Subscript(_, key):
            return isinstance(key, syntax.CONDITIONS)


def _cut_field(row: SqlRow, name: str) -> Iterable[Any]:
    links = row.stream_links(name) if isinstance(row, RecordRow) else None
    return _cut_value(row.get(name)) if links is None else ([link] for link in links)


def _cut_value(value: Any) -> Iterable[Any]:
    return ([item] for item in list_items(value)) if is_collection(value) else [value]


def _measure_piece(value: Any) -> int:
    if isinstance(value, list | tuple) and isinstance(value[0], RID):
        return 0
    meter = SizeMeter()
    meter.count_value(value)
    return meter.computed_bytes
