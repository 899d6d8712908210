"""Converts scanned records to rows, decoding only the fields that the query uses.

The WHERE condition runs on a partial row that contains just the fields that it references, and only matching records
are decoded further. The ordinary evaluator computes all expressions, so this module contains no SQL semantics.
"""

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypedDict, cast

import msgspec

from quiesce.caching import cache_once
from quiesce.records.decoding import MAX_FIELD_TYPES_BYTES
from quiesce.sql.database_access import ScannedRecord
from quiesce.sql.expressions.evaluation import EvaluationContext, compile_condition
from quiesce.sql.expressions.graph import GRAPH_FUNCTIONS
from quiesce.sql.expressions.stored_values import DECODING_ERRORS, RowDecoder
from quiesce.sql.reads.planner import QueryPlan
from quiesce.sql.rows import SqlRow
from quiesce.sql.syntax import Expression, Field, FunctionCall, Projection, Star, walk_expression
from quiesce.unicode import to_lower_case
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT

type RowBuilder = Callable[[ScannedRecord], SqlRow]
# A class usually has few different values of `@fieldTypes`.
_CACHED_LAYOUTS = 256
# Parsers stay cached for the life of the process, so the total length of their field names is limited.
_MAX_NAME_CHARACTERS = 2_000
# Enough to cache a condition's results for about 5,000 short values.
_RESULT_CACHE_BYTES = 1 << 20
_RESULT_ENTRY_BYTES = 150
_encode_json = msgspec.json.encode


class _PartialRow(dict[str, Any], SqlRow):  # type: ignore[misc]
    """A subset of a record's fields. It is a dict, so that neither creating it nor reading a field runs Python code.

    That makes it faster than the row from `RowDecoder.build_lazy_row`, but it has no record id, and its fields must
    be known in advance.
    """

    __slots__ = ("size",)
    rid = None
    version = None
    variables = None

    @property
    def class_name(self) -> str | None:
        return self.get("@class")


def choose_result_builder(plan: QueryPlan, decoder: RowDecoder) -> RowBuilder:
    """Return the function that builds rows from matching records. The rows omit the record id unless it is needed."""
    if plan.expand_argument is not None:
        return decoder.build_lazy_row
    select = plan.select
    sort_keys = [key.expression for key in select.order_by]
    names = list_result_fields(select.projections, [*select.group_by, *sort_keys])
    return decoder.build_lazy_row if names is None else _compile_partial_row(names, decoder)


def compile_record_test(
    condition: Expression, context: EvaluationContext, decoder: RowDecoder
) -> Callable[[ScannedRecord], bool]:
    """Compile a condition into a test on undecoded records, which decodes only the fields that the condition uses.

    Unindexed fields, such as a status or a country, often have few distinct values. The test therefore memoizes its
    result by the raw JSON of those fields, and stops using the cache once it is full.
    """
    predicate = compile_condition(condition, context)
    names = list_used_fields([condition])
    if names is None:
        # The condition needs the whole record.
        return lambda record: predicate(decoder.build_lazy_row(record))
    build_row = _compile_partial_row(names, decoder)
    # Do not memoize calls, because a function such as uuid() can return different results for the same fields.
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
            # The body may be damaged. `build_row` falls back to decoding all of it, which reports the damage.
            return predicate(build_row(record))
        # The record cluster is part of the key because it determines the class, and thus the property types.
        key = (record.cluster, fields_json)
        result = results.get(key)
        if result is None:
            result = predicate(build_row(record))
            results[key] = result
            free_bytes -= _RESULT_ENTRY_BYTES + len(fields_json)
        return result

    return test_record


def list_result_fields(projections: Sequence[Projection], keys: Sequence[Expression] = ()) -> tuple[str, ...] | None:
    """Return the fields that the result columns and any group or sort `keys` read, or None for the whole record."""
    columns = [projection.expression for projection in projections]
    if not columns or Star() in columns:
        return None
    return list_used_fields([*columns, *keys])


def list_used_fields(expressions: Iterable[Expression]) -> tuple[str, ...] | None:
    """Return the fields, other than `@class`, that the expressions may read, or None if they need the whole record."""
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
    """Return a function that builds a row with only a record's class and the named fields.

    It falls back to a lazy row if the record is not a document, or if its fields cannot be decoded individually.
    """
    extract_fields = _compile_parser(names)

    # The decoders depend only on the record cluster and the `@fieldTypes` annotation, which many records share.
    @functools.lru_cache(maxsize=_CACHED_LAYOUTS)  # noqa: TID251 - one thread
    def list_field_decoders(cluster_id: int, field_types: str) -> Sequence[tuple[str, Callable[[bytes], Any]]]:
        if len(field_types) > MAX_FIELD_TYPES_BYTES:
            # This is one of the DECODING_ERRORS, so `build_row` falls back to a lazy row.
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


@cache_once(256)
def _compile_parser(names: tuple[str, ...]) -> Callable[[bytes], dict[str, Any]]:
    """Return a parser that extracts the class and the raw JSON of the named fields, and skips all other fields."""
    annotations: dict[str, Any] = {"@class": str, "@fieldTypes": str, **dict.fromkeys(names, msgspec.Raw)}
    return msgspec.json.Decoder(cast("Any", TypedDict)("Fields", annotations, total=False)).decode
