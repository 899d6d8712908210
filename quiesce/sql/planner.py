"""Plans queries: decides which records to read, and through which index. This module does no I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product
from typing import Any, TypeAlias

from quiesce.indexing import check_usable
from quiesce.records import RID
from quiesce.sql.catalog import Catalog
from quiesce.sql.functions import has_aggregate
from quiesce.sql.syntax import (
    And,
    Call,
    ClassTarget,
    ClusterTarget,
    Comparator,
    Comparison,
    Expression,
    Field,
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
from quiesce.sql.syntax_text import expression_text, projection_text
from quiesce.text import amount
from quiesce.unicode import lower_case
from quiesce.v1.database_pb2 import IndexDefinition, IndexField

# Maximum number of index keys for one query. With more keys, a scan is faster.
KEYS = 1_000
# Maximum number of rows that ORDER BY, GROUP BY, DISTINCT or a subquery keeps in memory.
SORT_ROWS = 100_000
_INTEGERS = frozenset(("BYTE", "SHORT", "INTEGER", "LONG"))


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
class LookUp:
    """Records by the keys of an index. Records outside `clusters` are skipped.

    `otherwise` is the scan to use if a key has too many records.
    """

    index: str
    keys: tuple[tuple[Any, ...], ...]
    clusters: frozenset[int]
    condition: str
    otherwise: ScanClass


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


Source: TypeAlias = (
    ScanClass | ScanCluster | ReadRecords | LookUp | ReadIndex | CountRecords | SubqueryRows | FollowLinks | EmptyRow
)


@dataclass(frozen=True, slots=True)
class QueryPlan:
    """A query, and the source of its rows."""

    select: Select
    source: Source

    @property
    def aggregates(self) -> bool:
        """Whether the query computes aggregates or groups."""
        return bool(self.select.group_by) or any(has_aggregate(one.expression) for one in self.select.projections)

    @property
    def expands(self) -> Expression | None:
        """The argument of `SELECT expand(...)`, or None for other queries."""
        if len(self.select.projections) == 1:
            only = self.select.projections[0].expression
            if isinstance(only, Call) and lower_case(only.name) == "expand" and len(only.arguments) == 1:
                return only.arguments[0]
        return None


def plan_query(select: Select, catalog: Catalog) -> QueryPlan:
    """Return the plan of a query.

    Raises:
        UnknownClass, UnknownRecordCluster, UnknownIndex: the query names something that does not exist.
        IndexNotBuilt, IndexNotMaintained: the query reads an index that cannot be used.
    """
    if select.target is None:
        return QueryPlan(select, EmptyRow())
    counted = _counted(select, catalog)
    return QueryPlan(select, counted or _source(select.target, select.where, catalog))


def plan_target(target: Target, where: Expression | None, catalog: Catalog) -> QueryPlan:
    """Return a plan that finds the records for a change."""
    return QueryPlan(Select(target=target, where=where), _source(target, where, catalog))


def _source(target: Target, where: Expression | None, catalog: Catalog) -> Source:
    match target:
        case ClassTarget(name):
            name = catalog.definition(name).name
            return _by_id(name, where, catalog) or _by_index(name, where, catalog) or ScanClass(name)
        case ClusterTarget(name):
            cluster = catalog.cluster(name)
            return ScanCluster(cluster.id, cluster.name)
        case RecordTarget(ids):
            return ReadRecords(ids)
        case IndexTarget(name):
            index = catalog.index(name)
            check_usable(index)
            return ReadIndex(index.name)
        case QueryTarget(select):
            return SubqueryRows(plan_query(select, catalog))
        case TraverseTarget(_, start):
            return FollowLinks(plan_target(start, None, catalog), target)


def _counted(select: Select, catalog: Catalog) -> CountRecords | None:
    if select.where is not None or select.group_by or len(select.projections) != 1:
        return None
    only = select.projections[0].expression
    if not isinstance(only, Call) or lower_case(only.name) != "count" or only.arguments != (Star(),):
        return None
    column = select.projections[0].alias or expression_text(only)
    match select.target:
        case ClassTarget(name):
            return CountRecords(tuple(catalog.class_clusters(catalog.definition(name).name)), column)
        case ClusterTarget(name):
            return CountRecords((catalog.cluster(name).id,), column)
    return None


# --- index keys from conditions


def conjuncts(condition: Expression | None) -> list[Expression]:
    """Return the conditions that are combined with AND."""
    if condition is None:
        return []
    if isinstance(condition, And):
        return [part for operand in condition.operands for part in conjuncts(operand)]
    return [condition]


def _constants(expression: Expression) -> list[Any] | None:
    """Return the values of a literal or of a list of literals. Return None if the expression depends on the row."""
    if isinstance(expression, Literal):
        return [expression.value]
    if isinstance(expression, ListLiteral) and all(isinstance(item, Literal) for item in expression.items):
        return [item.value for item in expression.items if isinstance(item, Literal)]
    return None


@dataclass(frozen=True, slots=True)
class _Wanted:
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


def _wanted(where: Expression | None) -> list[_Wanted]:
    found = []
    for condition in conjuncts(where):
        if not isinstance(condition, Comparison) or condition.operator not in _INDEXED_BY:
            continue
        left, right = condition.left, condition.right
        if condition.operator is Comparator.EQUAL and isinstance(left, Literal):
            left, right = right, left
        values = _constants(right)
        single = condition.operator is not Comparator.IN
        if isinstance(left, Field) and values is not None and isinstance(right, Literal) is single:
            found.append(_Wanted(left.name, _INDEXED_BY[condition.operator], values, condition))
    return found


def _by_id(class_name: str, where: Expression | None, catalog: Catalog) -> ReadRecords | None:
    for wanted in _wanted(where):
        if wanted.field == "@rid" and wanted.by == IndexField.BY_VALUE:
            ids = [value for value in wanted.values if isinstance(value, RID)]
            if len(ids) == len(wanted.values):
                return ReadRecords(tuple(dict.fromkeys(ids)), frozenset(catalog.class_clusters(class_name)))
    return None


def _by_index(class_name: str, where: Expression | None, catalog: Catalog) -> LookUp | None:
    """Return a lookup in the best index for the condition: unique indexes first, then those with more fields."""
    wanted = _wanted(where)
    if not wanted:
        return None
    lineage = {lower_case(definition.name) for definition in catalog.lineage(class_name)}
    best: tuple[tuple[bool, int], LookUp] | None = None
    for index in catalog.database.indexes:
        if not index.maintained or lower_case(index.class_name) not in lineage:
            continue
        found = _keys(index, wanted, class_name, catalog)
        if found is None:
            continue
        keys, condition = found
        rank = index.type.upper().startswith("UNIQUE"), len(index.fields)
        if best is None or rank > best[0]:
            clusters = frozenset(catalog.class_clusters(class_name))
            best = rank, LookUp(index.name, keys, clusters, condition, ScanClass(class_name))
    return None if best is None else best[1]


def _keys(
    index: IndexDefinition, wanted: Sequence[_Wanted], class_name: str, catalog: Catalog
) -> tuple[tuple[tuple[Any, ...], ...], str] | None:
    chosen: list[_Wanted] = []
    for part in index.fields:
        found = next((one for one in wanted if one.field == part.name and one.by == part.by), None)
        if found is None or not all(_fits(part, value) for value in found.values):
            return None
        # A case-sensitive index would miss records, because this property ignores case.
        if catalog.ignores_case(class_name, part.name) and part.collate != "ci":
            return None
        chosen.append(found)
    if math.prod(len(one.values) for one in chosen) > KEYS:
        return None
    keys = tuple(dict.fromkeys(product(*(one.values for one in chosen))))
    return keys, " AND ".join(expression_text(one.condition) for one in chosen)


def _fits(part: IndexField, value: Any) -> bool:
    """Return whether a key finds every value that the condition treats as equal.

    That needs equal types on both sides.
    """
    match part.key_type:
        case "STRING":
            return isinstance(value, str)
        case "LINK":
            return isinstance(value, RID)
        case "BOOLEAN":
            return isinstance(value, bool)
        case kind if kind in _INTEGERS:
            bits = {"BYTE": 7, "SHORT": 15, "INTEGER": 31}.get(kind, 63)
            return isinstance(value, int) and not isinstance(value, bool) and -(1 << bits) <= value < 1 << bits
    return False


# --- EXPLAIN


def explain_plan(found: QueryPlan, *, sort_rows: int) -> list[str]:
    """Return the lines that EXPLAIN prints, in OrientDB's wording."""
    select = found.select
    lines = _source_lines(found.source)
    if isinstance(found.source, CountRecords):
        return lines
    if select.where is not None:
        lines += ["+ FILTER ITEMS BY", f"  {expression_text(select.where)}"]
    if found.aggregates:
        columns = ", ".join(map(projection_text, select.projections))
        lines += ["+ CALCULATE AGGREGATE PROJECTIONS", f"  {columns}"]
        if select.group_by:
            lines.append(f"  GROUP BY {', '.join(map(expression_text, select.group_by))}")
    elif select.projections:
        lines += ["+ CALCULATE PROJECTIONS", f"  {', '.join(map(projection_text, select.projections))}"]
    if select.distinct:
        lines.append("+ DISTINCT")
    if select.order_by:
        items = (expression_text(one.expression) + (" DESC" if one.descending else "") for one in select.order_by)
        kept = sort_rows if select.limit is None else min(sort_rows, select.skip + select.limit)
        lines += [f"+ ORDER BY {', '.join(items)}", f"  (keeps at most {amount(kept, 'rows')})"]
    if select.skip:
        lines.append(f"+ SKIP {select.skip}")
    if select.limit is not None:
        lines.append(f"+ LIMIT {select.limit}")
    return lines


def _source_lines(source: Source) -> list[str]:
    match source:
        case ScanClass(name):
            return [f"+ FETCH FROM CLASS {name}"]
        case ScanCluster(number, name):
            return [f"+ FETCH FROM CLUSTER {number} ({name})"]
        case ReadRecords(ids):
            return [f"+ FETCH FROM RIDs ({len(ids)})"]
        case LookUp(index, keys, _, condition, _):
            return [f"+ FETCH FROM INDEX {index}", f"  {condition} ({amount(len(keys), 'keys')})"]
        case ReadIndex(index):
            return [f"+ FETCH FROM INDEX {index} (all entries)"]
        case CountRecords(clusters):
            return [f"+ CALCULATE CLASS SIZE (of {amount(len(clusters), 'clusters')}, without reading records)"]
        case SubqueryRows(inner):
            return ["+ FETCH FROM SUBQUERY", *(f"  {line}" for line in explain_plan(inner, sort_rows=SORT_ROWS))]
        case FollowLinks(start, target):
            steps = ", ".join(map(expression_text, target.steps))
            return [*_source_lines(start.source), f"+ TRAVERSE {steps}, breadth first"]
        case EmptyRow():
            return ["+ EMPTY ROW"]
