"""Checks the draft of a recovery against today's constraints and unique keys, before the first write.

A change that the nodes would refuse is an obstacle, and the next draft leaves it out. Obstacles name records,
properties and indexes, but no values: the user may not be allowed to read them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice

from quiesce import reasons
from quiesce.errors import ConstraintViolated, InvalidDocument
from quiesce.indexing import build_index_entries, decode_key, plan_index
from quiesce.limits import BATCH_BYTES, BATCH_OPERATIONS, RECORD_BYTES, RECOVERY_KEY_HANDOVERS, STORED_KEYS_WORK
from quiesce.records import RID, RecordKind
from quiesce.unicode import to_lower_case
from quiesce.v1.recovery_job_pb2 import RECORD_ACTION_RELINK, RECORD_ACTION_REVERT
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.planning import Obstacles, PlannedChange, PlanRules
from quiesce_core.recovery.vertices import MutableVertex
from quiesce_core.recovery.worksheet import Worksheet
from quiesce_core.recovery.writer import LiveDatabase
from quiesce_core.schema.bodies import validate_and_read_class, validate_strictly_and_read_class
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.constraints import check_constraints, check_read_only_unchanged

# Stands for the record id at the end of a key in an index that is not unique. Only its length matters here.
_RID_BYTES = bytes(10)


class DraftChecker:
    """Finds the `obstacles` of one draft, which was made with `rules`.

    `schema` is the live one, with the classes that the recovery creates.
    """

    def __init__(
        self, live: LiveDatabase, sheet: Worksheet, rules: PlanRules, schema: CompiledSchema, attempt: RecoveryAttempt
    ) -> None:
        self.obstacles: Obstacles = {}
        self._rules = rules
        self._live = live
        self._sheet = sheet
        self._schema = schema
        self._attempt = attempt
        self._refused_claims: set[tuple[RID, str]] = set()

    async def check_changes(self) -> None:
        """Check all changes.

        Raises:
            IndexNotBuilt: a unique index is being built, so its keys cannot be checked yet.
        """
        for changes in self._sheet.read_changes():
            self._attempt.report_progress("check")
            for change in changes:
                if problem := self._find_problem(change):
                    self._add_obstacle(change.rid, problem)
                else:
                    self._check_class_rules(change)
        if self.obstacles:
            # The keys of these records are known only in the next draft.
            return
        for index_name, claims in self._sheet.read_new_keys():
            self._attempt.report_progress("check")
            if index_name in self._live.schema.indexes:
                await self._check_keys_are_free(index_name, claims)
        for index_name, rid, rival in () if self.obstacles else self._sheet.read_key_rivals():
            self._refuse_claim(rid, index_name, rival)

    def check_vertices_without_edges(self) -> None:
        """Check the first state of each vertex in a recovery with several writes. Its old edges come later."""
        graph = self._rules.graph
        for changes in self._sheet.read_changes():
            self._attempt.report_progress("check")
            for rid, action, before, after in changes:
                plan = self._schema.get_cluster_plan(rid.cluster)
                if after is None or action == RECORD_ACTION_RELINK or plan is None or plan.read_fields is None:
                    continue
                if graph.is_vertex(after) and any(graph.is_bag(rule.name, []) for rule in plan.constraints):
                    vertex = MutableVertex(after, graph)
                    vertex.replace_bags(None if before is None else MutableVertex(before, graph))
                    try:
                        check_constraints(
                            plan.constraints, plan.read_fields(vertex.encode(None))[1], plan.field_positions
                        )
                    except ConstraintViolated as error:
                        detail = "property `{property}` needs its edges in the same write, and the part needs several"
                        self._add_obstacle(after.rid, detail.format_map(error.fields))

    def order_key_handovers(self) -> None:
        """Order several writes so that a unique key is free when a record gets it.

        Records that exchange keys in a circle must share a write.

        Raises:
            RecoveryTooLarge: too many keys pass to other records.
        """
        for taker, giver in self._sheet.read_late_handovers():
            self._add_obstacle(
                taker, f"{giver} has its unique key until its edges are gone, which needs several writes"
            )
        givers: dict[RID, list[RID]] = {}
        handovers = self._sheet.read_key_handovers()
        for taker, giver in islice(handovers, RECOVERY_KEY_HANDOVERS):
            givers.setdefault(taker, []).append(giver)
        if next(handovers, None) is not None:
            raise reasons.recovery_too_large(limit=f"{RECOVERY_KEY_HANDOVERS:,} unique keys that pass to other records")
        groups = list(find_strong_components(givers))
        for group in groups:
            records = filter(None, map(self._sheet.find_old_record, group))
            if len(group) > BATCH_OPERATIONS or sum(len(record.body) for record in records) > BATCH_BYTES:
                detail = f"it is one of {len(group):,} records that exchange unique keys, and do not fit into one write"
                for rid in group:
                    self._add_obstacle(rid, detail)
        self._sheet.set_write_order(groups)

    def _add_obstacle(self, rid: RID, detail: str, field_names: Iterable[str] = ()) -> None:
        """Refuse a change. An undo first leaves out only the fields that cause it, and reverts the others."""
        action = self._sheet.get_action(rid)
        untried_names = [name for name in field_names if (rid, name) not in self._rules.obstacles]
        if action == RECORD_ACTION_REVERT and untried_names:
            self.obstacles.update({(rid, name): detail for name in untried_names})
        else:
            self.obstacles[rid, action] = detail

    def _refuse_claim(self, claimant: RID, index_name: str, holder: RID) -> None:
        """Refuse a record its key. It keeps its present key then, so the next record in a chain is refused, too."""
        claims = [(claimant, holder)]
        while claims:
            claimant, holder = claims.pop()
            if (claimant, index_name) not in self._refused_claims:
                self._refused_claims.add((claimant, index_name))
                detail = f"{holder} has its key in the unique index `{index_name}`"
                self._add_obstacle(claimant, detail, self._list_index_fields(index_name))
                claims += ((taker, claimant) for taker in self._sheet.list_key_takers(claimant, index_name))

    def _list_index_fields(self, index_name: str) -> list[str]:
        return [field.name for field in self._schema.indexes[index_name].fields]

    def _find_problem(self, change: PlannedChange) -> str:
        """Return why a record does not fit its record cluster, or an empty string."""
        rid, _, before, after = change
        if rid.cluster not in self._schema.clusters:
            return "its class was dropped since"
        if after is None:
            return ""
        plan = self._schema.get_cluster_plan(rid.cluster)
        if len(after.body) > RECORD_BYTES:
            return f"it would have {len(after.body):,} bytes, and the limit is {RECORD_BYTES:,}"
        if after.kind is RecordKind.BLOB:
            return (
                "" if plan is None or before is not None else f"it is a blob in a record cluster of class `{plan.name}`"
            )
        try:
            class_name = validate_strictly_and_read_class(after.body, "")
        except InvalidDocument:
            return "it has an invalid reserved key, such as @fieldTypes, which only older versions accepted"
        keeps_class = before is not None and class_name == validate_and_read_class(before.body, "")
        if not keeps_class and to_lower_case(class_name or "") != to_lower_case("" if plan is None else plan.name):
            return "its @class is not the class of its record cluster, which only an import accepts"
        return ""

    def _check_class_rules(self, change: PlannedChange) -> None:
        """Check the constraints of a change, and note its unique keys."""
        rid, _, before, after = change
        plan = self._schema.get_cluster_plan(rid.cluster)
        if plan is None or plan.read_fields is None or (before is not None and before.kind is RecordKind.BLOB):
            return
        positions = plan.field_positions
        old_values, values = (None if state is None else plan.read_fields(state.body)[1] for state in (before, after))
        try:
            if values is not None:
                check_constraints(plan.constraints, values, positions)
            if values is not None and old_values is not None:
                check_read_only_unchanged(plan.constraints, old_values, values, positions)
        except ConstraintViolated as error:
            detail = "it violates a constraint of property `{property}` of class `{class_name}`"
            self._add_obstacle(rid, detail.format_map(error.fields), [error.fields["property"]])
            return
        states = (state for state in (old_values, values) if state is not None)
        if any(plan.prices.price_keys(state, STORED_KEYS_WORK) > STORED_KEYS_WORK for state in states):
            self._add_obstacle(rid, "it has too many index keys for one write; drop some indexes of its class first")
            return
        for index in plan.indexes:
            try:
                old_keys, new_keys = (
                    set() if state is None else set(build_index_entries(index, state, positions, _RID_BYTES, ""))
                    for state in (old_values, values)
                )
            except InvalidDocument:
                detail = f"it does not fit the keys of index `{index.name}`"
                self._add_obstacle(rid, detail, self._list_index_fields(index.name))
                return
            if index.unique and not index.replaces_duplicates and old_keys != new_keys:
                self._sheet.add_unique_keys(rid, index.name, new_keys - old_keys, claimed=True)
                self._sheet.add_unique_keys(rid, index.name, old_keys - new_keys, claimed=False)

    async def _check_keys_are_free(self, index_name: str, claims: list[tuple[bytes, RID]]) -> None:
        live = self._live.schema
        index = plan_index(live.id, live.indexes[index_name])
        while claims:
            keys = [decode_key(index.fields, key[len(index.prefix) :])[0] for key, _ in claims]
            answers = list(
                zip(claims, await self._live.client.database(live.name).lookup(index_name, keys), strict=True)
            )
            for (_, rid), holders in answers:
                if holders:
                    self._refuse_claim(rid, index_name, holders[0].rid)
            # A large answer lacks some records, but never all.
            claims = [claim for claim, holders in answers if holders.truncated and not holders]


def find_strong_components(successors: Mapping[RID, Sequence[RID]]) -> Iterator[list[RID]]:
    """Yield the strongly connected components of a graph, each after all that it leads to.

    Gabow, "Path-based depth-first search for strong and biconnected components", without recursion.
    """
    # The index of each open node in `stack`. None: the node is in a finished component.
    indexes: dict[RID, int | None] = {}
    stack: list[RID] = []
    boundaries: list[int] = []
    path: list[tuple[RID | None, Iterator[RID]]] = [(None, iter(successors))]
    while path:
        node, remaining = path[-1]
        successor = next(remaining, None)
        if successor is None:
            path.pop()
            if node is not None and boundaries[-1] == indexes[node]:
                component = stack[boundaries.pop() :]
                del stack[-len(component) :]
                indexes.update(dict.fromkeys(component))
                yield component
        elif successor not in indexes:
            indexes[successor] = len(stack)
            boundaries.append(len(stack))
            stack.append(successor)
            path.append((successor, iter(successors.get(successor, ()))))
        elif (index := indexes[successor]) is not None:
            while boundaries[-1] > index:
                boundaries.pop()
