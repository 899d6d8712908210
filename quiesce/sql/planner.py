"""Plans queries: decides which records to read, and through which index. This module does no I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product
from typing import Any, TypeAlias

from quiesce.errors import IndexNotInSnapshot
from quiesce.indexing import InvalidKeyValue, KeyField, check_usable, encode_key
from quiesce.records import RID
from quiesce.sql.catalog import Catalog
from quiesce.sql.conversion import INTEGER_TYPES, get_type
from quiesce.sql.formatting import format_expression, format_projection
from quiesce.sql.functions import has_aggregate
from quiesce.sql.syntax import (
    And,
    ClassTarget,
    ClusterTarget,
    Comparator,
    Comparison,
    Expression,
    Field,
    FunctionCall,
    IndexTarget,
    ListLiteral,
    Literal,
    QueryTarget,
    RecordTarget,
    Select,
    Star,
    Target,
    TraverseTarget,
)
from quiesce.text import format_amount
from quiesce.unicode import to_lower_case
from quiesce.v1.database_pb2 import IndexDefinition, IndexField

# Maximum number of index keys for one query. With more keys, a scan is faster.
MAX_INDEX_KEYS = 1_000
# Maximum number of rows that ORDER BY, GROUP BY, DISTINCT or a subquery keeps in memory.
MAX_SORT_ROWS = 100_000


@dataclass(frozen=True, slots=True)
class ScanClass:
    """All records of a class and its sub-classes."""

    name: str


@dataclass(frozen=True, slots=True)
class ScanCluster:
    """All records of a record cluster."""

    id: int
    name: str


@dataclass(frozen=True, slots=True)
class ReadRecords:
    """Records by their ids. With `clusters`, records of other record clusters are skipped."""

    ids: tuple[RID, ...]
    clusters: frozenset[int] | None = None


@dataclass(frozen=True, slots=True)
class IndexLookup:
    """Records by the keys of an index. Records outside `clusters` are skipped.

    `fallback_scan` is the scan to use if a key has too many records.
    """

    index: str
    keys: tuple[tuple[Any, ...], ...]
    clusters: frozenset[int]
    condition: str
    fallback_scan: ScanClass


@dataclass(frozen=True, slots=True)
class ReadIndex:
    """The entries of an index, as rows with `key` and `rid`."""

    index: str


@dataclass(frozen=True, slots=True)
class CountRecords:
    """The number of records. The record clusters count their records, so none is read. `column` names the result."""

    clusters: tuple[int, ...]
    column: str


@dataclass(frozen=True, slots=True)
class SubqueryRows:
    """The rows of another query."""

    plan: QueryPlan


@dataclass(frozen=True, slots=True)
class FollowLinks:
    """The records of a plan, and those that they lead to."""

    start: QueryPlan
    target: TraverseTarget


@dataclass(frozen=True, slots=True)
class EmptyRow:
    """One row without fields."""


RowSource: TypeAlias = (
    ScanClass
    | ScanCluster
    | ReadRecords
    | IndexLookup
    | ReadIndex
    | CountRecords
    | SubqueryRows
    | FollowLinks
    | EmptyRow
)


@dataclass(frozen=True, slots=True)
class QueryPlan:
    """A query, and the source of its rows."""

    select: Select
    source: RowSource

    @property
    def is_aggregating(self) -> bool:
        """Whether the query computes aggregates or groups."""
        return bool(self.select.group_by) or any(
            has_aggregate(projection.expression) for projection in self.select.projections
        )

    @property
    def expand_argument(self) -> Expression | None:
        """The argument of `SELECT expand(...)`, or None for other queries."""
        if len(self.select.projections) == 1:
            expression = self.select.projections[0].expression
            if (
                isinstance(expression, FunctionCall)
                and to_lower_case(expression.name) == "expand"
                and len(expression.arguments) == 1
            ):
                return expression.arguments[0]
        return None


def plan_query(select: Select, catalog: Catalog) -> QueryPlan:
    """Return the plan of a query.

    Raises:
        UnknownClass, UnknownRecordCluster, UnknownIndex: the query names something that does not exist.
        IndexNotBuilt, IndexNotMaintained, IndexNotInSnapshot: the query reads an index that cannot be used.
    """
    if select.target is None:
        return QueryPlan(select, EmptyRow())
    count_source = _plan_count(select, catalog)
    return QueryPlan(select, count_source or _choose_source(select.target, select.where, catalog))


def plan_target(target: Target, where: Expression | None, catalog: Catalog) -> QueryPlan:
    """Return a plan that finds the records for a change."""
    return QueryPlan(Select(target=target, where=where), _choose_source(target, where, catalog))


def _choose_source(target: Target, where: Expression | None, catalog: Catalog) -> RowSource:
    match target:
        case ClassTarget(name):
            name = catalog.get_class(name).name
            return _plan_rid_lookup(name, where, catalog) or _plan_index_lookup(name, where, catalog) or ScanClass(name)
        case ClusterTarget(name):
            cluster = catalog.get_cluster(name)
            return ScanCluster(cluster.id, cluster.name)
        case RecordTarget(ids):
            return ReadRecords(ids)
        case IndexTarget(name):
            index = catalog.get_index(name)
            if not catalog.has_index_entries:
                raise IndexNotInSnapshot(index=index.name)
            check_usable(index)
            return ReadIndex(index.name)
        case QueryTarget(select):
            return SubqueryRows(plan_query(select, catalog))
        case TraverseTarget(_, start):
            return FollowLinks(plan_target(start, None, catalog), target)


def _plan_count(select: Select, catalog: Catalog) -> CountRecords | None:
    if select.where is not None or select.group_by or len(select.projections) != 1:
        return None
    expression = select.projections[0].expression
    if (
        not isinstance(expression, FunctionCall)
        or to_lower_case(expression.name) != "count"
        or expression.arguments != (Star(),)
    ):
        return None
    column = select.projections[0].alias or format_expression(expression)
    match select.target:
        case ClassTarget(name):
            return CountRecords(tuple(catalog.list_cluster_ids(catalog.get_class(name).name)), column)
        case ClusterTarget(name):
            return CountRecords((catalog.get_cluster(name).id,), column)
    return None


# --- index keys from conditions


def split_conjuncts(condition: Expression | None) -> list[Expression]:
    """Return the conditions that are combined with AND."""
    if condition is None:
        return []
    if isinstance(condition, And):
        return [part for operand in condition.operands for part in split_conjuncts(operand)]
    return [condition]


def _extract_constants(expression: Expression) -> list[Any] | None:
    """Return the values of a literal or of a list of literals. Return None if the expression depends on the row."""
    if isinstance(expression, Literal):
        return [expression.value]
    if isinstance(expression, ListLiteral) and all(isinstance(item, Literal) for item in expression.items):
        return [item.value for item in expression.items if isinstance(item, Literal)]
    return None


@dataclass(frozen=True, slots=True)
class _KeyPredicate:
    """A condition that gives the possible values of a field, or an item or key that the field must contain."""

    field: str
    by: IndexField.By.ValueType
    values: list[Any]
    condition: Comparison


# How an index must contain a field for each operator. IN takes a list of values, the others take one.
_INDEXED_BY = {
    Comparator.EQUAL: IndexField.BY_VALUE,
    Comparator.IN: IndexField.BY_VALUE,
    Comparator.CONTAINS: IndexField.BY_ITEM,
    Comparator.CONTAINS_VALUE: IndexField.BY_ITEM,
    Comparator.CONTAINS_KEY: IndexField.BY_MAP_KEY,
}


def _extract_key_predicates(where: Expression | None) -> list[_KeyPredicate]:
    predicates = []
    for condition in split_conjuncts(where):
        if not isinstance(condition, Comparison) or condition.operator not in _INDEXED_BY:
            continue
        left, right = condition.left, condition.right
        if condition.operator is Comparator.EQUAL and isinstance(left, Literal):
            left, right = right, left
        values = _extract_constants(right)
        single = condition.operator is not Comparator.IN
        if isinstance(left, Field) and values is not None and isinstance(right, Literal) is single:
            predicates.append(_KeyPredicate(left.name, _INDEXED_BY[condition.operator], values, condition))
    return predicates


def _plan_rid_lookup(class_name: str, where: Expression | None, catalog: Catalog) -> ReadRecords | None:
    for predicate in _extract_key_predicates(where):
        if predicate.field == "@rid" and predicate.by == IndexField.BY_VALUE:
            ids = [value for value in predicate.values if isinstance(value, RID)]
            if len(ids) == len(predicate.values):
                return ReadRecords(tuple(sorted(set(ids))), frozenset(catalog.list_cluster_ids(class_name)))
    return None


def _plan_index_lookup(class_name: str, where: Expression | None, catalog: Catalog) -> IndexLookup | None:
    """Return a lookup in the best index for the condition: unique indexes first, then those with more fields."""
    predicates = _extract_key_predicates(where)
    if not predicates or not catalog.has_index_entries:
        return None
    lineage = {to_lower_case(definition.name) for definition in catalog.list_class_and_superclasses(class_name)}
    best: tuple[tuple[bool, int], IndexLookup] | None = None
    for index in catalog.database.indexes:
        # A DICTIONARY has only the last record of each key.
        is_complete = index.maintained and not index.type.upper().startswith("DICTIONARY")
        if not is_complete or to_lower_case(index.class_name) not in lineage:
            continue
        index_keys = _build_index_keys(index, predicates, class_name, catalog)
        if index_keys is None:
            continue
        keys, condition = index_keys
        rank = index.type.upper().startswith("UNIQUE"), len(index.fields)
        if best is None or rank > best[0]:
            clusters = frozenset(catalog.list_cluster_ids(class_name))
            best = rank, IndexLookup(index.name, keys, clusters, condition, ScanClass(class_name))
    return None if best is None else best[1]


def _build_index_keys(
    index: IndexDefinition, predicates: Sequence[_KeyPredicate], class_name: str, catalog: Catalog
) -> tuple[tuple[tuple[Any, ...], ...], str] | None:
    used_predicates: list[_KeyPredicate] = []
    for index_field in index.fields:
        field_predicate = next(
            (
                predicate
                for predicate in predicates
                if predicate.field == index_field.name and predicate.by == index_field.by
            ),
            None,
        )
        if field_predicate is None or not all(_has_key_type(index_field, value) for value in field_predicate.values):
            return None
        if not _finds_all_equal_values(index_field, class_name, catalog):
            return None
        used_predicates.append(field_predicate)
    if math.prod(len(predicate.values) for predicate in used_predicates) > MAX_INDEX_KEYS:
        return None
    keys = tuple(dict.fromkeys(product(*(predicate.values for predicate in used_predicates))))
    if not all(_is_valid_key(index, key) for key in keys):
        return None
    return keys, " AND ".join(format_expression(predicate.condition) for predicate in used_predicates)


def _finds_all_equal_values(index_field: IndexField, class_name: str, catalog: Catalog) -> bool:
    """Return whether the keys of an index are equal whenever the values of the field are equal in a condition."""
    # Without a property, the field can hold any type, and conditions convert between types.
    if catalog.find_property(class_name, index_field.name) is None:
        return False
    return index_field.collate == "ci" or not any(
        catalog.ignores_case(name, index_field.name) for name in catalog.get_subclass_names(class_name)
    )


def _is_valid_key(index: IndexDefinition, key: tuple[Any, ...]) -> bool:
    """Return whether a node accepts a key. It refuses a very long text, for example, which a scan does not find."""
    fields = [KeyField(field.key_type, field.collate == "ci") for field in index.fields]
    try:
        encode_key(fields, [str(value) if isinstance(value, RID) else value for value in key])
    except (InvalidKeyValue, UnicodeEncodeError):
        return False
    return True


def _has_key_type(index_field: IndexField, value: Any) -> bool:
    """Return whether a key finds every value that the condition treats as equal.

    That needs equal types on both sides.
    """
    match index_field.key_type:
        case "STRING":
            return isinstance(value, str)
        case "LINK":
            return isinstance(value, RID)
        case "BOOLEAN":
            return isinstance(value, bool)
        case kind if kind in INTEGER_TYPES:
            return get_type(value) in INTEGER_TYPES
    return False


# --- EXPLAIN


def explain_plan(plan: QueryPlan, *, sort_rows: int) -> list[str]:
    """Return the lines that EXPLAIN prints, in OrientDB's wording."""
    select = plan.select
    lines = _explain_source(plan.source)
    if isinstance(plan.source, CountRecords):
        return lines
    if select.where is not None:
        lines += ["+ FILTER ITEMS BY", f"  {format_expression(select.where)}"]
    if plan.is_aggregating:
        columns = ", ".join(map(format_projection, select.projections))
        lines += ["+ CALCULATE AGGREGATE PROJECTIONS", f"  {columns}"]
        if select.group_by:
            lines.append(f"  GROUP BY {', '.join(map(format_expression, select.group_by))}")
    elif select.projections:
        lines += ["+ CALCULATE PROJECTIONS", f"  {', '.join(map(format_projection, select.projections))}"]
    if select.distinct:
        lines.append("+ DISTINCT")
    if select.order_by:
        items = (
            format_expression(ordering.expression) + (" DESC" if ordering.descending else "")
            for ordering in select.order_by
        )
        max_rows = sort_rows if select.limit is None else min(sort_rows, select.skip + select.limit)
        lines += [f"+ ORDER BY {', '.join(items)}", f"  (keeps at most {format_amount(max_rows, 'rows')})"]
    if select.skip:
        lines.append(f"+ SKIP {select.skip}")
    if select.limit is not None:
        lines.append(f"+ LIMIT {select.limit}")
    return lines


def _explain_source(source: RowSource) -> list[str]:
    match source:
        case ScanClass(name):
            return [f"+ FETCH FROM CLASS {name}"]
        case ScanCluster(cluster_id, name):
            return [f"+ FETCH FROM CLUSTER {cluster_id} ({name})"]
        case ReadRecords(ids):
            return [f"+ FETCH FROM RIDs ({len(ids)})"]
        case IndexLookup(index, keys, _, condition, _):
            return [f"+ FETCH FROM INDEX {index}", f"  {condition} ({format_amount(len(keys), 'keys')})"]
        case ReadIndex(index):
            return [f"+ FETCH FROM INDEX {index} (all entries)"]
        case CountRecords(clusters):
            return [f"+ CALCULATE CLASS SIZE (of {format_amount(len(clusters), 'clusters')}, without reading records)"]
        case SubqueryRows(subquery_plan):
            return [
                "+ FETCH FROM SUBQUERY",
                *(f"  {line}" for line in explain_plan(subquery_plan, sort_rows=MAX_SORT_ROWS)),
            ]
        case FollowLinks(start, target):
            steps = ", ".join(map(format_expression, target.steps))
            return [*_explain_source(start.source), f"+ TRAVERSE {steps}, breadth first"]
        case EmptyRow():
            return ["+ EMPTY ROW"]
