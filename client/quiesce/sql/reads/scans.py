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
from quiesce.sql.expressions.evaluation import EvaluationContext, compile_condition
from quiesce.sql.expressions.graph import GRAPH_FUNCTIONS
from quiesce.sql.expressions.stored_values import DECODING_ERRORS, MAX_FIELD_TYPES_BYTES, RowDecoder
from quiesce.sql.reads.planner import QueryPlan
from quiesce.sql.rows import SqlRow
from quiesce.sql.syntax import Expression, Field, FunctionCall, Star, walk_expression
from quiesce.unicode import to_lower_case
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT

RowBuilder: TypeAlias = Callable[[ScannedRecord], SqlRow]
# A class usually has few different values of `@fieldTypes`.
_CACHED_LAYOUTS = 256
# The parsers are cached for the life of the process, so their names must be short.
_MAX_NAME_CHARACTERS = 2_000
# Enough for the results of a condition for about 5,000 short values.
_RESULT_CACHE_BYTES = 1 << 20
_RESULT_ENTRY_BYTES = 150
_encode_json = msgspec.json.encode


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
    names = list_used_fields([*columns, *select.group_by, *(key.expression for key in select.order_by)])
    return decoder.build_lazy_row if names is None else _compile_partial_row(names, decoder)


def compile_record_test(
    condition: Expression, context: EvaluationContext, decoder: RowDecoder
) -> Callable[[ScannedRecord], bool]:
    """Return a function that tests whether a record matches a condition.

    Fields without an index, such as a status or a country, often have few values. So the function remembers its result
    for the stored JSON of the fields that it uses, and gives that up if the values turn out to be too many.
    """
    predicate = compile_condition(condition, context)
    names = list_used_fields([condition])
    if names is None:
        return lambda record: predicate(decoder.build_lazy_row(record))
    build_row = _compile_partial_row(names, decoder)
    # A function such as uuid() may have another result for the same fields.
    if any(isinstance(part, FunctionCall) for part in walk_expression(condition)):
        return lambda record: predicate(build_row(record))
    extract_fields = _compile_parser(names)
    results: dict[tuple[int, bytes], bool] = {}
    free_bytes = _RESULT_CACHE_BYTES

    def test_record(record: ScannedRecord) -> bool:
        nonlocal free_bytes
        if free_bytes <= 0 or record.kind != RECORD_KIND_DOCUMENT:
            return predicate(build_row(record))
        try:
            fields_json = _encode_json(extract_fields(record.body))
        except DECODING_ERRORS:
            return predicate(build_row(record))
        # The record cluster determines the properties.
        key = (record.cluster, fields_json)
        result = results.get(key)
        if result is None:
            result = results[key] = predicate(build_row(record))
            free_bytes -= _RESULT_ENTRY_BYTES + len(fields_json)
        return result

    return test_record


def list_used_fields(expressions: Iterable[Expression]) -> tuple[str, ...] | None:
    """Return the fields that some expressions may read besides the class, or None if they need the whole record."""
    parts = [part for expression in expressions for part in walk_expression(expression)]
    names = sorted({part.name for part in parts if isinstance(part, Field)} - {"@class"})
    if any(map(_needs_record, parts)) or sum(map(len, names)) > _MAX_NAME_CHARACTERS:
        return None
    return tuple(names)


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
        return [(name, decoder.compile_field(cluster_id, _encode_json(field_types), name)) for name in names]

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
