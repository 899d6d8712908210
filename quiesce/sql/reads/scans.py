"""Turns the records of a scan into rows, and decodes only the fields that the query uses.

The condition runs on a row that has just the fields it names. Only a record that matches is decoded any further. The
ordinary evaluator computes all expressions, so this module knows none of the rules of SQL.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import Any, TypeAlias, TypedDict, cast

import msgspec

from quiesce.sql.database_access import ScannedRecord
from quiesce.sql.expressions.graph import GRAPH_FUNCTIONS
from quiesce.sql.expressions.stored_values import DECODING_ERRORS, MAX_FIELD_TYPES_BYTES, RowDecoder
from quiesce.sql.reads.planner import QueryPlan
from quiesce.sql.rows import SqlRow
from quiesce.sql.syntax import Expression, Field, FunctionCall, Star, walk_expression
from quiesce.unicode import to_lower_case
from quiesce.v1.record_pb2 import RECORD_KIND_DOCUMENT

RowBuilder: TypeAlias = Callable[[ScannedRecord], SqlRow]
# A class usually has few different values of `@fieldTypes`.
_CACHED_LAYOUTS = 256
# The parsers are cached for the life of the process, so their names must be short.
_MAX_NAME_CHARACTERS = 2_000


class _PartialRow(dict[str, Any], SqlRow):  # type: ignore[misc]
    """Some fields of a record. It is a dict, so that neither creating it nor reading a field runs Python code."""

    __slots__ = ("size",)
    rid = None
    version = None
    variables = None

    @property
    def class_name(self) -> str | None:
        return self.get("@class")


def choose_result_builder(plan: QueryPlan, decoder: RowDecoder) -> RowBuilder:
    """Return a function for the rows that a query needs after its condition. They may lack the ids of their records."""
    select = plan.select
    columns = [projection.expression for projection in select.projections]
    if not columns or Star() in columns or plan.expand_argument is not None:
        return decoder.build_lazy_row
    return choose_row_builder([*columns, *select.group_by, *(key.expression for key in select.order_by)], decoder)


def choose_row_builder(expressions: Iterable[Expression], decoder: RowDecoder) -> RowBuilder:
    """Return a function for rows on which some expressions have the same values as on the whole records."""
    parts = [part for expression in expressions for part in walk_expression(expression)]
    names = sorted({part.name for part in parts if isinstance(part, Field)} - {"@class"})
    if any(map(_needs_record, parts)) or sum(map(len, names)) > _MAX_NAME_CHARACTERS:
        return decoder.build_lazy_row
    return _compile_partial_row(tuple(names), decoder)


def _needs_record(part: Expression) -> bool:
    """Return whether a part of an expression may use more than a named field, as `@rid`, `$current` and out() do."""
    if isinstance(part, Field):
        return part.name != "@class" and not part.name.isidentifier()
    return isinstance(part, FunctionCall) and to_lower_case(part.name) in GRAPH_FUNCTIONS


def _compile_partial_row(names: tuple[str, ...], decoder: RowDecoder) -> RowBuilder:
    extract_fields = _compile_parser(names)

    @lru_cache(maxsize=_CACHED_LAYOUTS)
    def list_field_decoders(cluster_id: int, field_types: str) -> Sequence[tuple[str, Callable[[bytes], Any]]]:
        if len(field_types) > MAX_FIELD_TYPES_BYTES:
            raise ValueError("`@fieldTypes` is too long for the cache")
        return [(name, decoder.compile_field(cluster_id, msgspec.json.encode(field_types), name)) for name in names]

    def build_row(record: ScannedRecord) -> SqlRow:
        if record.kind != RECORD_KIND_DOCUMENT:
            return decoder.build_lazy_row(record)
        body = record.body
        try:
            fields = extract_fields(body)
            for name, decode in list_field_decoders(record.cluster, fields.pop("@fieldTypes", "")):
                if name in fields:
                    fields[name] = decode(bytes(fields[name]))
        except DECODING_ERRORS:
            return decoder.build_lazy_row(record)
        row = _PartialRow(fields)
        row.size = len(body)
        return row

    return build_row


@lru_cache(maxsize=256)
def _compile_parser(names: tuple[str, ...]) -> Callable[[bytes], dict[str, Any]]:
    """Return a parser for the class and the JSON of some fields. It skips all other fields without creating objects."""
    annotations: dict[str, Any] = {"@class": str, "@fieldTypes": str, **dict.fromkeys(names, msgspec.Raw)}
    return msgspec.json.Decoder(cast("Any", TypedDict)("Fields", annotations, total=False)).decode
