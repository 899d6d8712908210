"""Evaluates a path such as `outE('Knows')[since > 2000].inV()` item by item, so that a LIMIT can stop it.

`expand()` and TRAVERSE use this module. Each step of such a path treats the items of a collection independently, so
a collection can be split into one-item *pieces*, and the ordinary evaluator applies the next step to each piece.
Concatenating the pieces from the last step gives the value of the whole path. Each step fetches the linked records
for a batch of pieces in one request.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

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

# Each step nests a few generators. To bound the stack depth, the earlier steps of a longer path are evaluated eagerly.
_MAX_STEPS = 8
# Stands for the result of the previous step.
_INPUT = syntax.Field("input")


class PathPiece(NamedTuple):
    """Part of a path's value: either one collection item wrapped in a list, or an entire non-collection value."""

    # The index, within its batch, of the row from which the path started.
    origin: int
    value: Any
    size: int = 0


type _Step = Callable[[Iterator[PathPiece]], Iterator[PathPiece]]


class PathReader:
    """Evaluates one expression lazily for batches of rows. An expression that is not a path is evaluated eagerly.

    Args:
        expression: the argument of `expand`, or a step of TRAVERSE.
        context: the context in which to evaluate it.
        expected_rows: an estimate of the rows needed, which sets the size of the first requests. 0 means all rows.
    """

    def __init__(self, expression: syntax.Expression, context: EvaluationContext, expected_rows: int) -> None:
        self._context = context
        self._expected_rows = expected_rows
        self._steps = self._compile_path(expression, _MAX_STEPS)

    def read_pieces(self, rows: Sequence[SqlRow]) -> Iterator[PathPiece]:
        """Evaluate the path for each row, and yield the resulting pieces in order."""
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
        """Replace each piece, whose value is an (edge id, direction) pair, with the vertex at the edge's other end."""
        for batch in split_into_batches(pieces, self._expected_rows, FETCH_IDS):
            edges = self._context.links.read_records([piece.value[0] for piece in batch])
            # Build a list first, so that the edge records are not kept in memory while the later steps run.
            yield from [
                PathPiece(origin, [get_neighbor(edge, direction)])
                for (origin, (_, direction), _), edge in zip(batch, edges, strict=True)
                if edge is not None
            ]

    def _compile_path(self, expression: syntax.Expression, max_steps: int) -> list[_Step]:
        """Compile a path into a pipeline. The first step takes rows, and each later step the previous step's pieces.

        This recurses from the end of the path, at most `max_steps` times. Whatever remains, or cannot be applied item
        by item, becomes a single step that uses the ordinary evaluator.
        """
        match expression:
            case syntax.FunctionCall(name, arguments) if steps := self._compile_vertex_function(name, arguments):
                return [_select_records, *steps]
            case syntax.MethodCall(base, name, arguments) if max_steps and (
                steps := self._compile_vertex_function(name, arguments)
            ):
                split_maps = self._build_step(lambda value: _split_value(unwrap_map(value)))
                return [*self._compile_path(base, max_steps - 1), split_maps, *steps]
            case syntax.MethodCall() | syntax.MemberAccess() | syntax.Subscript() if max_steps and (
                _treats_items_independently(expression)
            ):
                evaluate_step = compile_expression(replace(expression, base=_INPUT), self._context)
                step = self._build_step(lambda value: _split_value(evaluate_step(ComputedRow({_INPUT.name: value}))))
                return [*self._compile_path(expression.base, max_steps - 1), step]
            case syntax.Field(name) if not name.startswith(("$", "@")):
                return [self._build_step(lambda row: _split_field(row, name))]
        evaluate = compile_expression(expression, self._context)
        return [self._build_step(lambda row: _split_value(evaluate(row)))]

    def _compile_vertex_function(self, name: str, arguments: Sequence[syntax.Expression]) -> list[_Step]:
        """Compile a call such as `out('Knows')` or `inE()` into steps that stream a vertex's edge links.

        out(), in() and both() get a second step, which follows each edge to the neighboring vertex. The result is
        empty for any other function, or if the edge labels are not literals.
        """
        name = to_lower_case(name)
        directions = EDGE_DIRECTIONS.get(name) or NEIGHBOR_DIRECTIONS.get(name)
        if directions is None or not all(isinstance(argument, syntax.Literal) for argument in arguments):
            return []
        constants = (compile_expression(argument, self._context)(ComputedRow({})) for argument in arguments)
        labels = [to_text(constant) for constant in constants if constant is not None]
        links = self._context.links

        def iterate_edges(value: Any) -> Iterator[tuple[RID, str]]:
            # Reading an uncached vertex raises LinkCacheMiss, and the caller then fetches it and calls again. That
            # only works during this call, so resolve the vertices now rather than in the lazy generator.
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
            yield from (PathPiece(origin, value) for value in _split_field(row, name))


def _treats_items_independently(step: syntax.MethodCall | syntax.MemberAccess | syntax.Subscript) -> bool:
    match step:
        case syntax.MethodCall(_, name, arguments):
            return to_lower_case(name) in GRAPH_FUNCTIONS and not arguments
        case syntax.MemberAccess(base):
            # These members are read from the row itself.
            return base not in (syntax.Field("@this"), syntax.Field(syntax.CURRENT))
        case syntax.Subscript(_, key):
            return isinstance(key, syntax.CONDITIONS)


def _split_field(row: SqlRow, name: str) -> Iterable[Any]:
    links = row.stream_links(name) if isinstance(row, RecordRow) else None
    return _split_value(row.get(name)) if links is None else ([link] for link in links)


def _split_value(value: Any) -> Iterable[Any]:
    return ([item] for item in list_items(value)) if is_collection(value) else [value]


def _measure_piece(value: Any) -> int:
    if isinstance(value, list | tuple) and isinstance(value[0], RID):
        return 0
    meter = SizeMeter()
    meter.count_value(value)
    return meter.computed_bytes
