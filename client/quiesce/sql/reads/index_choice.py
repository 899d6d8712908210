"""Chooses the indexes for a query on a class, and explains the choice.

The choice depends on the values of constants and subqueries, so it is made when the query runs.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import NamedTuple

from quiesce.indexing import MAX_KEY_BYTES, NULL, KeyInterval
from quiesce.records.schema import Schema
from quiesce.sql.expressions.evaluation import EvaluationContext
from quiesce.sql.formatting import format_expression
from quiesce.sql.reads.key_ranges import (
    ALL_VALUES,
    FRACTION_KEY_TYPES,
    KeyRangeBuilder,
    build_prefix_range,
    find_type_problem,
    is_single_value,
    merge_ranges,
)
from quiesce.sql.syntax import And, Expression, Field, Or, Ordering, Subquery, walk_expression
from quiesce.text import format_amount
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import IndexDefinition, IndexField

# The values of several fields are combined only up to this number of ranges, and this size of their keys.
_MAX_COMBINED_RANGES = 1_000
_MAX_COMBINED_BYTES = 4 << 20


class Selectivity(NamedTuple):
    """A guess at how few records some ranges have, because there are no statistics. Greater means fewer."""

    has_few_records: bool
    equal_fields: int
    # 2 if the next field has a lower and an upper bound.
    bounds: int


@dataclass(frozen=True, slots=True)
class IndexRanges:
    """Ascending ranges of one index. `has_whole_keys`: each range is one value for all fields."""

    index: IndexDefinition
    ranges: Sequence[KeyInterval]
    selectivity: Selectivity
    has_whole_keys: bool


@dataclass(frozen=True, slots=True)
class IndexOrder:
    """Ranges whose entries come in the order of ORDER BY, apart from ties in their first `field_count` fields."""

    source: IndexRanges
    field_count: int
    descending: bool
    # Records with null come last in this order, and the index does not have them.
    omits_last_rows: bool


@dataclass(frozen=True, slots=True)
class IndexChoice:
    """The ways to read a class, in the order in which they are tried. The last one is always a scan."""

    # Together, they have all records that match.
    filters: Sequence[IndexRanges] = ()
    order: IndexOrder | None = None
    # Why an index is not used, by its name.
    problems: Sequence[tuple[str, str]] = ()


def split_conjuncts(condition: Expression | None) -> list[Expression]:
    """Return the conditions that are combined with AND."""
    if condition is None:
        return []
    if isinstance(condition, And):
        return [part for operand in condition.operands for part in split_conjuncts(operand)]
    return [condition]


def choose_indexes(
    class_name: str,
    where: Expression | None,
    order_by: Sequence[Ordering],
    schema: Schema,
    context: EvaluationContext | None,
) -> IndexChoice:
    """Return how to find the records of a class that match a condition.

    Args:
        class_name: the target.
        where: the condition.
        order_by: the order of the records, if only the first of them are needed.
        schema: the definition of the database.
        context: that of the running statement. None for EXPLAIN, which reads no records.
    """
    if not schema.has_index_entries or not schema.definition.indexes or (where is None and not order_by):
        return IndexChoice()
    chooser = _IndexChooser(class_name, schema, context)
    filters = chooser.choose_filters(where)
    if filters and _get_selectivity(filters).has_few_records:
        return IndexChoice(filters)
    order = chooser.choose_order(where, order_by)
    if filters and order and order.source.selectivity >= _get_selectivity(filters):
        filters = []
    return IndexChoice(filters, order, list(chooser.problems.items()))


def _get_selectivity(filters: Sequence[IndexRanges]) -> Selectivity:
    return min(index_ranges.selectivity for index_ranges in filters)


def _find_index_problem(index: IndexDefinition, lineage: set[str]) -> str | None:
    if to_lower_case(index.class_name) not in lineage:
        return f"it has only the records of {index.class_name}"
    if index.HasField("build"):
        return "its build has failed" if index.build.failure else "it is still being built"
    if not index.maintained:
        return f"an index of type {index.type} has no entries"
    if index.type.upper().startswith("DICTIONARY"):
        return "a DICTIONARY has only the last record of each key"
    return None


class _IndexChooser:
    """Compares the indexes of one class."""

    def __init__(self, class_name: str, schema: Schema, context: EvaluationContext | None) -> None:
        self._class_name = class_name
        self._schema = schema
        self._builder = KeyRangeBuilder(class_name, schema, context)
        self.problems: dict[str, str] = {}
        self._indexes: list[IndexDefinition] = []
        lineage = {to_lower_case(definition.name) for definition in schema.list_class_and_superclasses(class_name)}
        related_classes = lineage | schema.get_subclass_names(class_name)
        for index in schema.definition.indexes:
            if to_lower_case(index.class_name) not in related_classes:
                continue
            if problem := _find_index_problem(index, lineage):
                self.problems[index.name] = problem
            else:
                self._indexes.append(index)

    def choose_filters(self, condition: Expression | None) -> list[IndexRanges]:
        """Return the best index for a condition, or one for each side of an OR. The list is empty if there is none."""
        candidates = [
            index_ranges
            for index in self._indexes
            if (columns := self._build_columns(index, condition))[0] is not None
            and not self._omits_records(index, columns)
            and (index_ranges := self._combine_columns(index, columns))
        ]
        candidates.sort(key=lambda candidate: (candidate.selectivity, candidate.has_whole_keys))
        best = candidates[-1:]
        for conjunct in split_conjuncts(condition):
            if isinstance(conjunct, Or) and not (best and _get_selectivity(best).has_few_records):
                union = self._choose_union(conjunct)
                if union and (not best or _get_selectivity(union) > _get_selectivity(best)):
                    best = union
        return best

    def _choose_union(self, condition: Or) -> list[IndexRanges]:
        parts_by_index: dict[str, list[IndexRanges]] = {}
        for operand in condition.operands:
            if not (filters := self.choose_filters(operand)):
                for name in parts_by_index:
                    self.problems.setdefault(name, f"no index answers `{format_expression(operand)[:100]}` in the OR")
                return []
            for index_ranges in filters:
                parts_by_index.setdefault(index_ranges.index.name, []).append(index_ranges)
        return [
            IndexRanges(
                parts[0].index,
                merge_ranges(key_range for part in parts for key_range in part.ranges),
                _get_selectivity(parts),
                all(part.has_whole_keys for part in parts),
            )
            for parts in parts_by_index.values()
        ]

    def choose_order(self, where: Expression | None, order_by: Sequence[Ordering]) -> IndexOrder | None:
        """Return the best index that has the records in the order of the first fields of ORDER BY."""
        orders = [order for index in self._indexes if order_by and (order := self._match_order(index, where, order_by))]
        return max(orders, key=lambda order: (order.source.selectivity, order.field_count), default=None)

    def _match_order(
        self, index: IndexDefinition, where: Expression | None, order_by: Sequence[Ordering]
    ) -> IndexOrder | None:
        fields: list[Expression] = [Field(index_field.name) for index_field in index.fields]
        if order_by[0].expression not in fields:
            return None
        first = fields.index(order_by[0].expression)
        descending = order_by[0].descending
        columns = self._build_columns(index, where)
        if not all(column and len(column) == 1 and is_single_value(column[0]) for column in columns[:first]):
            self.problems[index.name] = "for its order, each earlier field of the index must equal one value"
            return None
        end = first
        for field, index_field, ordering in zip(fields[first:], index.fields[first:], order_by, strict=False):
            if ordering != Ordering(field, descending):
                break
            if problem := self._find_order_problem(index_field):
                self.problems[index.name] = problem
                break
            end += 1
            if index_field.key_type in FRACTION_KEY_TYPES:
                # Close fractions count as ties, so the next field is not in order.
                break
        omits_last_rows = descending and columns[first] is None and _skips_null(index, index.fields[first])
        if omits_last_rows:
            columns[first] = [ALL_VALUES]
        if end == first or self._omits_records(index, columns) or not (source := self._combine_columns(index, columns)):
            return None
        if omits_last_rows:
            source = replace(source, selectivity=Selectivity(has_few_records=False, equal_fields=first, bounds=0))
        return IndexOrder(source, end, descending, omits_last_rows)

    def _find_order_problem(self, index_field: IndexField) -> str | None:
        if index_field.by != IndexField.BY_VALUE:
            return f"it has the items of {index_field.name}, not its value"
        if index_field.key_type == "STRING":
            return "its keys sort by code point, but ORDER BY sorts by the collator"
        if index_field.key_type == "LINK":
            return "a link that is stored without its type sorts as a text"
        return find_type_problem(index_field, self._class_name, self._schema)

    def _build_columns(self, index: IndexDefinition, condition: Expression | None) -> list[list[KeyInterval] | None]:
        """Return the ranges of each field of an index. None: the condition allows any value."""
        self._builder.problems.clear()
        columns = [self._builder.build_ranges(condition, index_field) for index_field in index.fields]
        if self._builder.problems:
            self.problems[index.name] = self._builder.problems[0]
        return columns

    def _omits_records(self, index: IndexDefinition, columns: Sequence[list[KeyInterval] | None]) -> bool:
        """Return whether a record that matches may have no entry."""
        for index_field, column in zip(index.fields, columns, strict=True):
            if column is None and index_field.by != IndexField.BY_VALUE:
                self.problems.setdefault(index.name, f"it omits records whose {index_field.name} is empty")
                return True
            if _skips_null(index, index_field) and (column is None or any(part.begin == NULL for part in column[:1])):
                self.problems.setdefault(index.name, f"it omits records whose {index_field.name} is null")
                return True
        return False

    def _combine_columns(
        self, index: IndexDefinition, columns: Sequence[list[KeyInterval] | None]
    ) -> IndexRanges | None:
        """Return ranges of whole keys: the values of the first fields, followed by the ranges of one more field."""
        ranges = [build_prefix_range(b"")]
        equal_fields = 0
        bounds = 0
        for column in (column or [] for column in takewhile(lambda column: column is not None, columns)):
            if equal_fields and _are_too_many_to_combine(ranges, column):
                break
            ranges = [KeyInterval(prefix + begin, prefix + end) for prefix, _ in ranges for begin, end in column]
            if not all(map(is_single_value, column)):
                bounds = (column[0].begin > ALL_VALUES.begin) + (column[-1].end < ALL_VALUES.end)
                break
            equal_fields += 1
        if any(max(len(begin), len(end)) > MAX_KEY_BYTES for begin, end in ranges):
            self.problems[index.name] = "the value is too long for a key"
            return None
        has_whole_keys = equal_fields == len(columns)
        has_few_records = not ranges or (has_whole_keys and index.type.upper().startswith("UNIQUE"))
        return IndexRanges(index, ranges, Selectivity(has_few_records, equal_fields, bounds), has_whole_keys)


def _are_too_many_to_combine(prefixes: Sequence[KeyInterval], column: Sequence[KeyInterval]) -> bool:
    size_bytes = len(column) * sum(len(end) for _, end in prefixes) + len(prefixes) * sum(len(end) for _, end in column)
    count = len(prefixes) * len(column)
    return count > max(_MAX_COMBINED_RANGES, len(prefixes), len(column)) or size_bytes > _MAX_COMBINED_BYTES


def _skips_null(index: IndexDefinition, index_field: IndexField) -> bool:
    return index.nulls_ignored or index_field.nulls_ignored


# --- EXPLAIN


def explain_class_source(
    class_name: str, where: Expression | None, order_by: Sequence[Ordering], schema: Schema, *, can_stop_early: bool
) -> list[str]:
    """Return the lines of EXPLAIN that say how a class is read, and why indexes on the named fields are not used.

    `can_stop_early`: the query needs only the first records in the order of `order_by`.
    """
    choice = choose_indexes(class_name, where, order_by if can_stop_early else (), schema, None)
    condition_parts = [] if where is None else list(walk_expression(where))
    has_subquery = any(isinstance(part, Subquery) for part in condition_parts)
    lines: list[str] = []
    for index_ranges in choice.filters:
        lines += _explain_ranges(index_ranges, "+ AND" if lines else "+", has_subquery=has_subquery)
    if choice.order is not None:
        start = "+ IF THAT HAS MANY RECORDS," if lines else "+"
        lines += _explain_ranges(choice.order.source, start, has_subquery=has_subquery)
        lines[-1] += f", {'descending' if choice.order.descending else 'ascending'}, until the LIMIT is reached"
    if lines:
        return lines
    lines = [f"+ FETCH FROM CLASS {class_name}"]
    filtered = {part.name for part in condition_parts if isinstance(part, Field)}
    ordered = {ordering.expression.name for ordering in order_by if isinstance(ordering.expression, Field)}
    problems = dict(choice.problems)
    lineage = {to_lower_case(definition.name) for definition in schema.list_class_and_superclasses(class_name)}
    for index in schema.definition.indexes if schema.has_index_entries else ():
        names = [index_field.name for index_field in index.fields]
        if (index.name in problems or to_lower_case(index.class_name) in lineage) and (filtered | ordered) & {*names}:
            if filtered.isdisjoint(names):
                default = "its order is used only for the first field of ORDER BY, with LIMIT, and for plain rows"
            else:
                default = f"the condition does not limit its first field, {names[0]}, to values or ranges"
            lines.append(f"  index {index.name} is not used: {problems.get(index.name, default)}")
    return lines


def _explain_ranges(index_ranges: IndexRanges, start: str, *, has_subquery: bool) -> list[str]:
    _, equal_fields, bounds = index_ranges.selectivity
    names = [index_field.name for index_field in index_ranges.index.fields]
    if index_ranges.ranges == [build_prefix_range(b"")]:
        detail = "all keys"
    else:
        unit = "keys" if index_ranges.has_whole_keys else "ranges"
        amount = unit if has_subquery else format_amount(len(index_ranges.ranges), unit)
        detail = f"{amount} of {', '.join(names[: max(1, equal_fields + bool(bounds))])}"
    return [f"{start} FETCH FROM INDEX {index_ranges.index.name}", f"  {detail}"]
