"""Plans and evaluates *lookups*: queries that read the records for a few complete index keys or record ids.

A lookup is split into two steps without I/O, so that an event loop can send the read between them: `PlanCache.bind`
computes the keys, and `Lookup.compute_rows` turns the records into rows. Neither step has SQL rules of its own. They
call the same index choice, key conversion and evaluator as any other query.

The expressions of a lookup only compare fields with constants. Its running time is therefore known in advance: at
most its *weight* times the size of its records.
"""

import math
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, fields, replace
from datetime import date
from decimal import Decimal
from functools import partial
from itertools import chain
from operator import attrgetter, methodcaller
from typing import Any, NamedTuple

from quiesce.indexing import MAX_KEY_BYTES
from quiesce.records import RID
from quiesce.records.schema import Schema
from quiesce.sql.database_access import ScannedRecord
from quiesce.sql.expressions.aggregates import AGGREGATE_NAMES
from quiesce.sql.expressions.evaluation import EvaluationContext, compile_condition, compile_expression
from quiesce.sql.expressions.link_cache import LinkCache, find_no_records
from quiesce.sql.expressions.stored_values import RowDecoder
from quiesce.sql.reads.index_choice import choose_indexes, split_conjuncts
from quiesce.sql.reads.key_ranges import FRACTION_KEY_TYPES, KeyRangeBuilder, find_key_value
from quiesce.sql.reads.planner import ReadRecords, ScanClass, choose_source, plan_query
from quiesce.sql.reads.queries import Batches, MemoryLimits, compile_results
from quiesce.sql.rows import ComputedRow, SizeMeter, SqlRow
from quiesce.sql.syntax import (
    And,
    Between,
    ClassTarget,
    Comparator,
    Comparison,
    Expression,
    Field,
    FunctionCall,
    IsDefined,
    IsNull,
    ListLiteral,
    Literal,
    Negative,
    Not,
    Or,
    RecordTarget,
    Select,
    Star,
)
from quiesce.sql.times import localize_times
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import IndexDefinition, IndexField

_MAX_CACHED_PLANS = 256
# Bounds the time that computing the keys takes, and the size of a cached plan.
_MAX_WEIGHT = 300
_MAX_KEYS = 256
# A *step* is one operation on one value, and takes about a microsecond. So do this many characters of a string.
_CHARACTERS_PER_STEP = 16
# The steps for a record besides those for its values.
_RECORD_STEPS = 4
_SCALAR_TYPES = (int, float, Decimal, date)
# MATCHES compiles a regular expression, and INSTANCEOF follows links.
_COSTLY_OPERATORS = (Comparator.MATCHES, Comparator.INSTANCEOF)
# Decoding a whole record of this size is no slower than extracting a few of its fields.
_MAX_EAGER_BYTES = 1_000
_decode_row = methodcaller("decode")
# Returns the clauses of a query that a plan depends on completely, including their constants.
_get_fixed_clauses = attrgetter(*(clause.name for clause in fields(Select) if clause.name not in ("target", "where")))


class _KeyPart(NamedTuple):
    """A field of an index, and the position in WHERE of the `field = value` or `field IN [...]` that restricts it."""

    field: IndexField
    conjunct: int


@dataclass(frozen=True, slots=True)
class _LookupPlan:
    """What lookups share that differ only in their record ids, and in the constants of WHERE."""

    # Turns the matching records into the result.
    compute_results: Callable[[Batches], Iterator[SqlRow]]
    # The weight of all clauses except WHERE.
    weight: float
    # The record clusters of the class. None if the target is a list of ids.
    cluster_ids: frozenset[int] | None = None
    # None if the records are read by id.
    index: IndexDefinition | None = None
    key_parts: Sequence[_KeyPart] = ()


@dataclass(slots=True)
class Lookup:
    """A plan with the values of one statement. It reads either `keys` from `index`, or `rids` if there is no index."""

    index: IndexDefinition | None
    keys: Sequence[Sequence[Any]]
    rids: Sequence[RID]
    _plan: _LookupPlan
    _where: Expression | None
    _weight: float
    _decoder: RowDecoder
    _context: EvaluationContext

    def takes_at_most(self, max_steps: int, batches: Iterable[Iterable[ScannedRecord]]) -> bool:
        """Return whether `compute_rows` needs at most `max_steps` for these records, of about a microsecond each."""
        steps_left = max_steps / self._weight
        for record in chain.from_iterable(batches):
            body = record.body
            steps_left -= _RECORD_STEPS + len(body) / _CHARACTERS_PER_STEP
            if steps_left >= 0:
                # JSON has a comma for each value.
                steps_left -= body.count(b",")
            if steps_left < 0:
                return False
        return True

    def compute_rows(self, batches: Iterable[Iterable[ScannedRecord]]) -> Iterator[SqlRow]:
        """Yield the rows of the query, given the records that were read, in any order.

        Raises:
            UnfitValue, InvalidDocument, ...: as for any query.
        """
        plan = self._plan
        records_by_id = {(record.cluster, record.position): record for batch in batches for record in batch}
        if plan.cluster_ids is None:
            ids = [rid.parts for rid in self.rids if rid.parts in records_by_id]
        else:
            # Like any read of a class, this returns scan order. A superclass's index also covers other classes.
            ids = sorted([parts for parts in records_by_id if parts[0] in plan.cluster_ids])
        rows: list[SqlRow] = [self._build_row(records_by_id[parts]) for parts in ids]
        # The meter still holds the size of another statement's last row.
        self._context.meter.computed_bytes = 0
        matching_rows = self._context.links.select_matching(rows, compile_condition(self._where, self._context))
        return map(_decode_row, plan.compute_results(iter([matching_rows])))

    def _build_row(self, record: ScannedRecord) -> SqlRow:
        if len(record.body) > _MAX_EAGER_BYTES:
            return self._decoder.build_lazy_row(record)
        return self._decoder.decode_row(record)


class PlanCache:
    """The lookup plans for one version of a schema. A new version gets a new cache. Threads may share it."""

    def __init__(self, schema: Schema) -> None:
        self.schema = schema
        self._decoder = RowDecoder(schema)
        # All lookups can share one context, because they follow no links and do not read the clock.
        meter = SizeMeter()
        self._context = EvaluationContext(LinkCache(find_no_records, meter), meter, schema).add_variables()
        # None stands for queries that are not lookups, whatever their values.
        self._plans: dict[Hashable, _LookupPlan | None] = {}

    def bind(self, select: Select) -> Lookup | None:
        """Return the lookup that answers a query, or None if the query needs the general executor.

        Raises:
            UnknownClass, ...: the query is not valid for this schema.
        """
        target = select.target
        weight = _weigh_expression(select.where)
        if isinstance(target, RecordTarget):
            weight += len(target.ids)
        elif not isinstance(target, ClassTarget) or select.where is None:
            return None
        if weight > _MAX_WEIGHT:
            return None

        conjuncts = split_conjuncts(select.where)
        class_name = target.name if isinstance(target, ClassTarget) else None
        cache_key = (class_name, _get_fixed_clauses(select), *map(_describe_conjunct, conjuncts))
        try:
            plan = self._plans[cache_key]
        except KeyError:
            plan = self._add_plan(cache_key, select, conjuncts)
        if plan is None:
            return None

        keys: Sequence[Sequence[Any]] = ()
        rids: Sequence[RID] = ()
        if plan.index is not None:
            keys = self._compute_keys(plan, conjuncts)
        elif isinstance(source := choose_source(target, select.where, self.schema), ReadRecords):
            rids = source.ids
        if not keys and not rids:
            return None
        return Lookup(plan.index, keys, rids, plan, select.where, weight + plan.weight, self._decoder, self._context)

    def _add_plan(self, cache_key: Hashable, select: Select, conjuncts: Sequence[Expression]) -> _LookupPlan | None:
        expressions = [column.expression for column in select.projections]
        expressions += [*select.group_by, *(key.expression for key in select.order_by)]
        weight = 1 + sum(map(_weigh_expression, expressions)) + len(select.unwind)
        if weight > _MAX_WEIGHT or select.lets:
            return None
        plan = None
        if not select.unwind and select.limit != 0 and self._may_have_keys(select, conjuncts):
            plan = self._build_plan(select, conjuncts, weight)
            if plan is None:
                # The values may be the reason, as in `id = null`, so the next statement tries again.
                return None
        if len(self._plans) >= _MAX_CACHED_PLANS:
            # Unlike evicting the oldest plan, this needs no lock.
            self._plans.clear()
        self._plans[cache_key] = plan
        return plan

    def _may_have_keys(self, select: Select, conjuncts: Sequence[Expression]) -> bool:
        """Return whether a query gives record ids, or values for all fields of an index."""
        if not isinstance(select.target, ClassTarget):
            return True
        names = set(map(_get_key_field_name, conjuncts))
        return "@rid" in names or any(
            self.schema.is_subclass(select.target.name, index.class_name)
            # A fraction is read as a range, because several keys may equal it.
            and all(part.name in names and part.key_type not in FRACTION_KEY_TYPES for part in index.fields)
            for index in self.schema.definition.indexes
        )

    def _build_plan(self, select: Select, conjuncts: Sequence[Expression], weight: float) -> _LookupPlan | None:
        """Plan a query with the general planner, and keep its choice if that is a read by ids or by complete keys."""
        query = plan_query(select, self.schema)
        results = compile_results(
            replace(select, target=None, where=None), self._context, MemoryLimits(), is_aggregating=query.is_aggregating
        )
        if isinstance(query.source, ReadRecords):
            return _LookupPlan(results, weight, query.source.clusters)
        if not isinstance(query.source, ScanClass):
            return None

        class_name = query.source.name
        filters = choose_indexes(class_name, select.where, query.index_order, self.schema, self._context).filters
        if len(filters) != 1 or not filters[0].has_whole_keys:
            return None
        index = filters[0].index
        builder = KeyRangeBuilder(class_name, self.schema, self._context)
        key_parts = []
        for index_field in index.fields:
            positions = [
                position
                for position, conjunct in enumerate(conjuncts)
                if _get_key_field_name(conjunct) == index_field.name
                and builder.build_ranges(conjunct, index_field) is not None
            ]
            if not positions:
                return None
            key_parts.append(_KeyPart(index_field, positions[0]))
        cluster_ids = frozenset(self.schema.list_cluster_ids(class_name))
        return _LookupPlan(results, weight, cluster_ids, index, key_parts)

    def _compute_keys(self, plan: _LookupPlan, conjuncts: Sequence[Any]) -> list[Sequence[Any]]:
        """Return the keys that a statement reads. The list is empty if its values do not amount to a few exact keys."""
        max_bytes = MAX_KEY_BYTES // len(plan.key_parts)
        keys: list[Sequence[Any]] = [()]
        for index_field, position in plan.key_parts:
            comparison = conjuncts[position]
            operand = comparison.right
            is_list = comparison.operator is Comparator.IN and isinstance(operand, ListLiteral)
            constants = operand.items if is_list else (operand,)
            if len(keys) * len(constants) > _MAX_KEYS:
                return []
            prefixes = keys
            keys = []
            for constant in constants:
                value = find_key_value(index_field, self._evaluate(constant), self.schema, max_bytes)
                if value is None:
                    return []
                keys += [(*prefix, value) for prefix in prefixes]
        return list(dict.fromkeys(keys))

    def _evaluate(self, constant: Expression) -> Any:
        if isinstance(constant, Literal):
            return localize_times(constant.value, self.schema.time_zone)
        return self._context.links.compute_with_links(
            partial(compile_expression(constant, self._context), ComputedRow({}))
        )


def _get_key_field_name(conjunct: Expression) -> str | None:
    """Return the field in `field = value` or `field IN values`, or None for any other condition."""
    match conjunct:
        case Comparison(Comparator.EQUAL | Comparator.IN, Field(name)):
            return name
    return None


def _describe_conjunct(conjunct: Expression) -> Hashable:
    """Return what the choice of an index depends on, apart from the constants."""
    if isinstance(conjunct, Comparison) and isinstance(conjunct.left, Field):
        return conjunct.left.name, conjunct.operator
    return type(conjunct).__name__


def _weigh_expression(expression: Any) -> float:
    """Return how many steps an expression takes for each value of a record. It is infinite if that is unknown."""
    match expression:
        case Field() | None:
            return 1
        case Literal(value):
            if isinstance(value, str | bytes):
                return 1 + len(value) // _CHARACTERS_PER_STEP
            return 1 if value is None or isinstance(value, _SCALAR_TYPES) else math.inf
        case Comparison(operator, left, right):
            # Comparing two fields takes quadratic time if they are lists.
            if operator in _COSTLY_OPERATORS or not (_is_constant(right) or _is_constant(left)):
                return math.inf
            return _weigh_expression(left) + _weigh_expression(right)
        case And(parts) | Or(parts) | ListLiteral(parts):
            return 1 + sum(map(_weigh_expression, parts))
        case Between(operand, low, high):
            return sum(map(_weigh_expression, (operand, low, high)))
        case Not(operand) | Negative(operand) | IsNull(operand) | IsDefined(operand):
            return 1 + _weigh_expression(operand)
        case FunctionCall(name, arguments) if to_lower_case(name) in AGGREGATE_NAMES:
            return 1 + sum(map(_weigh_expression, arguments))
        case Star():
            return 1
    return math.inf


def _is_constant(expression: object) -> bool:
    if isinstance(expression, ListLiteral):
        return all(map(_is_constant, expression.items))
    return isinstance(expression.operand if isinstance(expression, Negative) else expression, Literal)
