"""Chooses the indexes for a query on a class, and describes the choice for EXPLAIN.

An index can serve as a *filter*, which narrows down the candidates for WHERE, or provide the *order* for ORDER BY
with LIMIT. A *column* is the list of key ranges that the condition allows for one index field, or None if the field
is unrestricted. key_ranges.py computes the columns, and index_reads.py reads the chosen ranges.

The choice depends on the values of constants and subqueries, so it is made at execution time.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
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

# Limits on the cross product of several fields' ranges in a composite index: the range count, and the total key size.
_MAX_COMBINED_RANGES = 1_000
_MAX_COMBINED_BYTES = 4 << 20


class Selectivity(NamedTuple):
    """A heuristic rank for an index read, used because there are no statistics. Greater means fewer records."""

    # True if the ranges are complete keys of a unique index, or if nothing can match.
    has_few_records: bool
    # The number of leading index fields that are restricted to exact values.
    equal_fields: int
    # The number of bounds on the next field: 2 if it has both a lower and an upper bound.
    bounds: int


@dataclass(frozen=True, slots=True)
class IndexRanges:
    """Sorted key ranges of one index. If `has_whole_keys` is set, each range is one exact value for every field."""

    index: IndexDefinition
    ranges: Sequence[KeyInterval]
    selectivity: Selectivity
    has_whole_keys: bool


@dataclass(frozen=True, slots=True)
class IndexOrder:
    """An index read that returns entries in ORDER BY order, except for ties in the first `field_count` fields."""

    source: IndexRanges
    field_count: int
    descending: bool
    # Set if records with a null value sort last, and are missing from the index.
    omits_last_rows: bool


@dataclass(frozen=True, slots=True)
class IndexChoice:
    """The access paths for a class, in the order in which they are tried. A full scan is always the last resort."""

    # The union of these ranges contains every matching record.
    filters: Sequence[IndexRanges] = ()
    order: IndexOrder | None = None
    # Pairs of an index name and the reason why that index is not used.
    problems: Sequence[tuple[str, str]] = ()


def split_conjuncts(condition: Expression | None) -> list[Expression]:
    """Split a condition into its top-level AND operands."""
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
    """Choose the indexes for filtering and ordering the records of a class. An empty choice means a full scan.

    Pass `order_by` only if the query needs just the first rows in that order. `context` is used to evaluate the
    constants in `where`; it is None for EXPLAIN, which must not read records.
    """
    if not schema.has_index_entries or not schema.definition.indexes or (where is None and not order_by):
        return IndexChoice()
    if schema.closed_clusters and schema.count_records(schema.closed_clusters & {*schema.list_cluster_ids(class_name)}):
        # An index would silently skip the records that the user may not read, whereas a scan is refused.
        return IndexChoice()
    chooser = _IndexChooser(class_name, schema, context)
    filters = chooser.choose_filters(where)
    if filters and _get_selectivity(filters).has_few_records:
        return IndexChoice(filters)
    order = chooser.choose_order(where, order_by)
    if filters and order and order.source.selectivity >= _get_selectivity(filters):
        # The ordered read is at least as selective, and can also stop at the LIMIT.
        filters = []
    return IndexChoice(filters, order, list(chooser.problems.items()))


def _get_selectivity(filters: Sequence[IndexRanges]) -> Selectivity:
    return min(index_ranges.selectivity for index_ranges in filters)


def _find_index_problem(index: IndexDefinition, lineage: set[str]) -> str | None:
    """Return why an index is unusable, or None. `lineage` is the lowercase names of the class and its superclasses."""
    if to_lower_case(index.class_name) not in lineage:
        return f"it covers only the records of {index.class_name}"
    if index.HasField("build"):
        return "its build failed" if index.build.failure else "it is still being built"
    if not index.maintained:
        return f"an index of type {index.type} has no entries"
    if index.type.upper().startswith("DICTIONARY"):
        return "a DICTIONARY stores only the last record for each key"
    return None


class _IndexChooser:
    """Ranks the indexes of one class. `problems` records why an index was rejected, for EXPLAIN."""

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
        """Return the most selective index ranges that cover a condition, or an empty list if no index applies.

        The result is either a single index, or several indexes that together cover all branches of an OR.
        """
        candidates = []
        for index in self._indexes:
            columns = self._build_field_ranges(index, condition)
            if columns[0] is None or self._omits_records(index, columns):
                continue
            if index_ranges := self._combine_field_ranges(index, columns):
                candidates.append(index_ranges)
        candidates.sort(key=lambda candidate: (candidate.selectivity, candidate.has_whole_keys))
        best = candidates[-1:]

        for conjunct in split_conjuncts(condition):
            if isinstance(conjunct, Or) and not (best and _get_selectivity(best).has_few_records):
                union = self._choose_union(conjunct)
                if union and (not best or _get_selectivity(union) > _get_selectivity(best)):
                    best = union
        return best

    def _choose_union(self, condition: Or) -> list[IndexRanges]:
        """Return ranges for all branches of an OR, merged per index. The list is empty if any branch has no index."""
        parts_by_index: dict[str, list[IndexRanges]] = {}
        for operand in condition.operands:
            if not (filters := self.choose_filters(operand)):
                for name in parts_by_index:
                    self.problems.setdefault(name, f"no index covers `{format_expression(operand)[:100]}` in the OR")
                return []
            for index_ranges in filters:
                parts_by_index.setdefault(index_ranges.index.name, []).append(index_ranges)
        return [
            IndexRanges(
                index=parts[0].index,
                ranges=merge_ranges(key_range for part in parts for key_range in part.ranges),
                selectivity=_get_selectivity(parts),
                has_whole_keys=all(part.has_whole_keys for part in parts),
            )
            for parts in parts_by_index.values()
        ]

    def choose_order(self, where: Expression | None, order_by: Sequence[Ordering]) -> IndexOrder | None:
        """Return the best index whose key order matches the leading ORDER BY fields, if there is one."""
        if not order_by:
            return None
        orders = [order for index in self._indexes if (order := self._match_order(index, where, order_by))]
        return max(orders, key=lambda order: (order.source.selectivity, order.field_count), default=None)

    def _match_order(
        self, index: IndexDefinition, where: Expression | None, order_by: Sequence[Ordering]
    ) -> IndexOrder | None:
        """Return how to read an index in ORDER BY order, or None if the index cannot provide that order.

        This lets a query with LIMIT stop early. For example, an index on (a, b) serves `WHERE a = 1 ORDER BY b`.
        There are three requirements:

        1. WHERE fixes each index field before the first sort field to a single value.
        2. From there, at least one index field sorts the way ORDER BY does.
        3. The index contains every matching record, except possibly those that sort last.

        Reasons for rejecting the index are recorded in `problems`, for EXPLAIN.
        """
        fields: list[Expression] = [Field(index_field.name) for index_field in index.fields]
        if order_by[0].expression not in fields:
            return None
        sort_start = fields.index(order_by[0].expression)
        descending = order_by[0].descending
        # The key ranges that WHERE allows for each index field, or None for an unrestricted field.
        ranges_by_field = self._build_field_ranges(index, where)
        if not all(
            ranges and len(ranges) == 1 and is_single_value(ranges[0]) for ranges in ranges_by_field[:sort_start]
        ):
            self.problems[index.name] = "to use its order, each earlier field of the index must equal one value"
            return None

        # Find the run of index fields that matches ORDER BY.
        sort_end = sort_start
        for field, index_field, ordering in zip(fields[sort_start:], index.fields[sort_start:], order_by, strict=False):
            if ordering != Ordering(field, descending):
                break
            if problem := self._find_order_problem(index_field):
                self.problems[index.name] = problem
                break
            sort_end += 1
            if index_field.key_type in FRACTION_KEY_TYPES:
                # Nearly equal fractions are treated as ties, and the next field is not sorted across them.
                break
        if sort_end == sort_start:
            return None

        # In descending order nulls come last, so an index that skips them still provides the first rows.
        omits_last_rows = (
            descending and ranges_by_field[sort_start] is None and _skips_null(index, index.fields[sort_start])
        )
        if omits_last_rows:
            # Restrict the field to non-null values, so that `_omits_records` accepts the index.
            ranges_by_field[sort_start] = [ALL_VALUES]
        source = (
            None if self._omits_records(index, ranges_by_field) else self._combine_field_ranges(index, ranges_by_field)
        )
        if source is None:
            return None
        if omits_last_rows:
            # That restriction did not come from WHERE, so it must not affect how the index is ranked.
            source = replace(source, selectivity=Selectivity(has_few_records=False, equal_fields=sort_start, bounds=0))
        return IndexOrder(source, field_count=sort_end, descending=descending, omits_last_rows=omits_last_rows)

    def _find_order_problem(self, index_field: IndexField) -> str | None:
        if index_field.by != IndexField.BY_VALUE:
            return f"it indexes the items of {index_field.name}, not its value"
        if index_field.key_type == "STRING":
            return "its keys sort by code point, but ORDER BY sorts by the collator"
        if index_field.key_type == "LINK":
            return "a link that is stored without its type sorts as a string"
        return find_type_problem(index_field, self._class_name, self._schema)

    def _build_field_ranges(
        self, index: IndexDefinition, condition: Expression | None
    ) -> list[list[KeyInterval] | None]:
        """Return the allowed key ranges for each index field, with None for a field that is unrestricted."""
        self._builder.problems.clear()
        columns = [self._builder.build_ranges(condition, index_field) for index_field in index.fields]
        if self._builder.problems:
            self.problems[index.name] = self._builder.problems[0]
        return columns

    def _omits_records(self, index: IndexDefinition, columns: Sequence[list[KeyInterval] | None]) -> bool:
        """Return whether a matching record could be missing from the index."""
        for index_field, column in zip(index.fields, columns, strict=True):
            if column is None and index_field.by != IndexField.BY_VALUE:
                self.problems.setdefault(index.name, f"it omits records whose {index_field.name} is empty")
                return True
            if _skips_null(index, index_field) and (column is None or any(part.begin == NULL for part in column[:1])):
                self.problems.setdefault(index.name, f"it omits records whose {index_field.name} is null")
                return True
        return False

    def _combine_field_ranges(
        self, index: IndexDefinition, ranges_by_field: Sequence[list[KeyInterval] | None]
    ) -> IndexRanges | None:
        """Combine the allowed ranges of each index field (None if unrestricted) into ranges of whole index keys.

        A key is the concatenation of its fields. Leading fields with exact values therefore form key prefixes, and at
        most one more field adds a range. For example, `a IN [1, 2] AND b > 5` gives the ranges (1, above 5) and
        (2, above 5). Returns None if a key would be too long.

        The result's selectivity ranks this index against others. It counts the fields with exact values, and the
        bounds (0 to 2) on the next field.
        """
        # Start with the empty prefix, which covers the whole index.
        ranges = [build_prefix_range(b"")]
        equal_fields = 0
        bound_count = 0
        for field_ranges in ranges_by_field:
            # Each field multiplies the number of ranges. Stopping early is safe, because it only makes them wider.
            if field_ranges is None or (equal_fields and _are_too_many_to_combine(ranges, field_ranges)):
                break
            ranges = [KeyInterval(prefix + begin, prefix + end) for prefix, _ in ranges for begin, end in field_ranges]
            if not all(map(is_single_value, field_ranges)):
                has_lower_bound = field_ranges[0].begin > ALL_VALUES.begin
                has_upper_bound = field_ranges[-1].end < ALL_VALUES.end
                bound_count = has_lower_bound + has_upper_bound
                break
            equal_fields += 1

        if any(max(len(begin), len(end)) > MAX_KEY_BYTES for begin, end in ranges):
            self.problems[index.name] = "the value is too long for a key"
            return None
        has_whole_keys = equal_fields == len(ranges_by_field)
        has_few_records = not ranges or (has_whole_keys and index.type.upper().startswith("UNIQUE"))
        return IndexRanges(index, ranges, Selectivity(has_few_records, equal_fields, bound_count), has_whole_keys)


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
    """Return the EXPLAIN lines for reading a class: the indexes used, or a full scan and why no index applies.

    `can_stop_early` means that the query needs only the first records in the order of `order_by`.
    """
    # Pass no evaluation context, because EXPLAIN must not read records.
    choice = choose_indexes(class_name, where, order_by if can_stop_early else (), schema, None)
    condition_parts = [] if where is None else list(walk_expression(where))
    has_subquery = any(isinstance(part, Subquery) for part in condition_parts)

    lines: list[str] = []
    for index_ranges in choice.filters:
        lines += _explain_ranges(index_ranges, "+ AND" if lines else "+", has_subquery=has_subquery)
    if choice.order is not None:
        # The query tries the indexes for WHERE first, and falls back to reading an index in ORDER BY order.
        start = "+ IF THAT HAS MANY RECORDS," if lines else "+"
        lines += _explain_ranges(choice.order.source, start, has_subquery=has_subquery)
        direction = "descending" if choice.order.descending else "ascending"
        lines[-1] += f", {direction}, until the LIMIT is reached"
    if lines:
        return lines

    filtered = {part.name for part in condition_parts if isinstance(part, Field)}
    ordered = {ordering.expression.name for ordering in order_by if isinstance(ordering.expression, Field)}
    unused_indexes = _explain_unused_indexes(class_name, schema, choice, filtered=filtered, ordered=ordered)
    return [f"+ FETCH FROM CLASS {class_name}", *unused_indexes]


def _explain_unused_indexes(
    class_name: str, schema: Schema, choice: IndexChoice, *, filtered: set[str], ordered: set[str]
) -> list[str]:
    """Explain why each index on a field in WHERE (`filtered`) or in ORDER BY (`ordered`) is not used."""
    if not schema.has_index_entries:
        # A backup snapshot has no index entries, so there is nothing to explain about individual indexes.
        return []
    problems = dict(choice.problems)
    lineage = {to_lower_case(definition.name) for definition in schema.list_class_and_superclasses(class_name)}
    lines = []
    for index in schema.definition.indexes:
        names = [index_field.name for index_field in index.fields]
        is_related = index.name in problems or to_lower_case(index.class_name) in lineage
        if not is_related or (filtered | ordered).isdisjoint(names):
            continue
        if index.name in problems:
            reason = problems[index.name]
        elif filtered.isdisjoint(names):
            reason = (
                "it can sort only by the first ORDER BY field, in a query with LIMIT that does not group or expand rows"
            )
        else:
            reason = f"the condition does not limit its first field, {names[0]}, to values or ranges"
        lines.append(f"  index {index.name} is not used: {reason}")
    return lines


def _explain_ranges(index_ranges: IndexRanges, start: str, *, has_subquery: bool) -> list[str]:
    _, equal_fields, bounds = index_ranges.selectivity
    names = [index_field.name for index_field in index_ranges.index.fields]
    if index_ranges.ranges == [build_prefix_range(b"")]:
        detail = "all keys"
    else:
        unit = "keys" if index_ranges.has_whole_keys else "ranges"
        amount = unit if has_subquery else format_amount(len(index_ranges.ranges), unit)
        used_field_count = equal_fields + 1 if bounds else max(1, equal_fields)
        detail = f"{amount} of {', '.join(names[:used_field_count])}"
    return [f"{start} FETCH FROM INDEX {index_ranges.index.name}", f"  {detail}"]
