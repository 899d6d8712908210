"""Checks a recovery's draft against the current constraints and unique indexes before anything is written.

The *draft* is the set of changes that the recovery would make. A change that the nodes would reject is reported as an
*obstacle*, and `part.py` then builds another draft without that change.

A changed record *claims* the unique keys that it gains, and releases the keys that it loses. In a *handover*, one
record (the taker) claims a key that another record (the giver) releases.

Obstacles mention record ids, properties and indexes, but never values, which the user may not be allowed to read.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice

from quiesce.date_keys import measure_zone_offsets
from quiesce.errors import ConstraintViolated, InvalidDocument, RecoveryTooLarge
from quiesce.indexing import build_index_entries, decode_key, plan_index
from quiesce.limits import BATCH_BYTES, BATCH_OPERATIONS, RECORD_BYTES, RECOVERY_KEY_HANDOVERS, STORED_KEYS_WORK
from quiesce.records import RID, RawRecord, Record, RecordKind
from quiesce.unicode import to_lower_case
from quiesce.v1.recovery_job_pb2 import RECORD_ACTION_RELINK, RECORD_ACTION_REVERT
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.planning import Obstacle, Obstacles, PlannedChange, PlanRules
from quiesce_core.recovery.vertices import MutableVertex
from quiesce_core.recovery.worksheet import Worksheet
from quiesce_core.recovery.writer import LiveDatabase
from quiesce_core.schema.bodies import validate_and_read_class, validate_strictly_and_read_class
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.constraints import check_constraints, check_read_only_unchanged
from quiesce_core.schema.updates import CHANGED_FIELDS_LEVEL, check_changed_values, inherits_invalid_keys

# A placeholder for the record id at the end of a non-unique index key. Only its length matters here.
RID_PLACEHOLDER = bytes(10)


class DraftChecker:
    """Checks the draft in a worksheet, and collects the changes that the nodes would reject in `obstacles`.

    `rules` are the rules that produced the draft. `schema` is the live schema plus the classes that the recovery
    will create.
    """

    def __init__(
        self, live: LiveDatabase, sheet: Worksheet, rules: PlanRules, schema: CompiledSchema, attempt: RecoveryAttempt
    ) -> None:
        self.obstacles: Obstacles = {}
        # The indexes that have caused obstacles.
        self.violated_indexes: set[str] = set()
        self._rules = rules
        self._live = live
        self._sheet = sheet
        self._schema = schema
        self._attempt = attempt
        self._refused_claims: set[tuple[RID, str]] = set()
        # Whether the nodes check an update only in the fields that it changes.
        self._checks_only_changes = False

    async def check_changes(self) -> None:
        """Check each drafted record against its class, and then check that no unique key would be duplicated.

        Raises:
            IndexNotBuilt: a unique index is being built, so its keys cannot be checked yet.
        """
        members = await self._live.client.admin.members()
        self._checks_only_changes = members.proto.level.level >= CHANGED_FIELDS_LEVEL
        for changes in self._sheet.read_changes():
            self._attempt.report_progress("check")
            for change in changes:
                if change.rid.cluster not in self._schema.clusters:
                    self._add_obstacle(change.rid, "its class has since been dropped", is_later_work=True)
                elif problem := self._find_problem(change):
                    self._add_obstacle(change.rid, problem)
                else:
                    self._check_class_rules(change)
        if self.obstacles:
            # The keys of the rejected records are not known until the next draft.
            return

        # Look for duplicates between the draft and the live database, and then within the draft.
        for index_name, claims in self._sheet.read_new_keys():
            self._attempt.report_progress("check")
            if index_name in self._live.schema.indexes:
                await self._check_keys_are_free(index_name, claims)
        if not self.obstacles:
            for index_name, rid, rival in self._sheet.read_key_rivals():
                self._refuse_claim(rid, index_name, rival)

    def check_vertices_without_edges(self) -> None:
        """Check that each recovered vertex satisfies its constraints even without its old edges.

        This matters for a recovery in several steps, which writes a vertex first and adds its edges later.
        """
        vertex_clusters = self._rules.graph.vertex_clusters.intersection(self._schema.clusters)
        constrained_clusters = set(filter(self._constrains_edge_field, vertex_clusters))
        if not constrained_clusters:
            return
        for changes in self._sheet.read_changes():
            self._attempt.report_progress("check")
            for rid, action, before, after in changes:
                if after is not None and action != RECORD_ACTION_RELINK and rid.cluster in constrained_clusters:
                    self._check_vertex_without_edges(before, after)

    def _constrains_edge_field(self, cluster_id: int) -> bool:
        plan = self._schema.get_cluster_plan(cluster_id)
        return plan is not None and any(self._rules.graph.is_bag(rule.name, []) for rule in plan.constraints)

    def _check_vertex_without_edges(self, before: RawRecord | None, after: RawRecord) -> None:
        graph = self._rules.graph
        plan = self._schema.get_cluster_plan(after.rid.cluster)
        if plan is None or plan.read_fields is None or not graph.is_vertex(after):
            return

        vertex = MutableVertex(after, graph)
        vertex.replace_bags(None if before is None else MutableVertex(before, graph))
        try:
            values = plan.read_fields(vertex.encode(None))[1]
            zone = measure_zone_offsets(self._schema.time_zone_name)
            if before is not None and self._checks_only_changes:
                old_values = plan.read_fields(before.body)[1]
                check_changed_values(plan.constraints, old_values, values, plan.field_positions, zone)
            else:
                check_constraints(plan.constraints, values, plan.field_positions, zone)
        except ConstraintViolated as error:
            detail = "property `{property}` needs its edges in the same write, but the recovery takes several writes"
            self._add_obstacle(after.rid, detail.format_map(error.fields))

    def order_key_handovers(self) -> None:
        """Order the steps of a recovery so that each unique key is released before another record claims it.

        Records that exchange keys in a cycle cannot be ordered, so they are grouped into one write. A handover for
        which neither is possible is reported as an obstacle.

        Raises:
            RecoveryTooLarge: too many keys move between records.
        """
        for taker, giver in self._sheet.read_late_handovers():
            detail = f"{giver} holds the same unique key until its edges are removed, which takes several writes"
            self._add_index_obstacle(taker, detail)

        givers_by_taker: dict[RID, list[RID]] = {}
        handovers = self._sheet.read_key_handovers()
        for taker, giver in islice(handovers, RECOVERY_KEY_HANDOVERS):
            givers_by_taker.setdefault(taker, []).append(giver)
        if next(handovers, None) is not None:
            raise RecoveryTooLarge(limit=f"{RECOVERY_KEY_HANDOVERS:,} moves of unique keys between records")

        groups = list(find_strong_components(givers_by_taker))
        for group in groups:
            records = filter(None, map(self._sheet.find_old_record, group))
            if len(group) > BATCH_OPERATIONS or sum(len(record.body) for record in records) > BATCH_BYTES:
                detail = f"it is one of {len(group):,} records that exchange unique keys and do not fit in one write"
                for rid in group:
                    self._add_index_obstacle(rid, detail)
        self._sheet.set_write_order(groups)

    def _add_index_obstacle(self, rid: RID, detail: str) -> None:
        """Reject the change of a record because of the indexes of its class as a whole."""
        plan = self._schema.get_cluster_plan(rid.cluster)
        self.violated_indexes.update(index.name for index in (plan.indexes if plan else ()))
        self._add_obstacle(rid, detail)

    def _add_obstacle(
        self, rid: RID, detail: str, field_names: Iterable[str] = (), *, is_later_work: bool = False
    ) -> None:
        """Reject the drafted change of a record.

        An undo first excludes only the offending `field_names`, so that the other fields can still be reverted. If
        an earlier draft already excluded those fields, the whole change is rejected.
        """
        obstacle = Obstacle(detail, is_later_work)
        action = self._sheet.get_action(rid)
        untried_names = [name for name in field_names if (rid, name) not in self._rules.obstacles]
        if action == RECORD_ACTION_REVERT and untried_names:
            self.obstacles.update({(rid, name): obstacle for name in untried_names})
        else:
            self.obstacles[rid, action] = obstacle

    def _refuse_claim(self, claimant: RID, index_name: str, holder: RID) -> None:
        """Reject a record's claim to a unique key that `holder` occupies.

        The claimant then keeps its current key, so the rejection cascades to the records that claim that key.
        """
        self.violated_indexes.add(index_name)
        claims = [(claimant, holder)]
        while claims:
            claimant, holder = claims.pop()
            if (claimant, index_name) not in self._refused_claims:
                self._refused_claims.add((claimant, index_name))
                is_closed = self._attempt.closes_security and holder.cluster in self._live.schema.security.clusters
                shown_holder = "a record of a security class" if is_closed else holder
                detail = f"{shown_holder} has the same key in the unique index `{index_name}`"
                self._add_obstacle(claimant, detail, self._list_index_fields(index_name), is_later_work=True)
                claims += ((taker, claimant) for taker in self._sheet.list_key_takers(claimant, index_name))

    def _list_index_fields(self, index_name: str) -> list[str]:
        return [field.name for field in self._schema.indexes[index_name].fields]

    def _find_problem(self, change: PlannedChange) -> str:
        """Return why the changed record cannot be stored in its record cluster, or an empty string if it can.

        `before` is None if the change creates the record, and `after` is None if it deletes it. `plan` describes the
        class that owns the record cluster, if any. An import can store records that do not match that class, so an
        existing record may keep such a mismatch.
        """
        rid, _, before, after = change
        if after is None:
            return ""
        plan = self._schema.get_cluster_plan(rid.cluster)
        if len(after.body) > RECORD_BYTES:
            return f"its size would be {len(after.body):,} bytes, which exceeds the limit of {RECORD_BYTES:,}"
        if after.kind is RecordKind.BLOB:
            if plan is not None and before is None:
                return f"it is a blob, but its record cluster belongs to class `{plan.name}`"
            return ""

        try:
            class_name = validate_strictly_and_read_class(after.body, "")
        except InvalidDocument:
            if before is None or not self._checks_only_changes or not inherits_invalid_keys(after.body, before.body):
                return "it has an invalid reserved key, such as @fieldTypes, which only older versions accepted"
            class_name = validate_and_read_class(after.body, "")
        cluster_class_name = "" if plan is None else plan.name
        matches_cluster = to_lower_case(class_name or "") == to_lower_case(cluster_class_name)
        if not matches_cluster and (before is None or class_name != validate_and_read_class(before.body, "")):
            return "its @class does not match the class of its record cluster, which is only allowed in an import"
        return ""

    def _check_class_rules(self, change: PlannedChange) -> None:
        """Predict whether the nodes would reject a planned change because of its class's constraints or indexes.

        If so, the reason is recorded as an "obstacle" for the record. The unique keys that the record claims and
        releases are saved in the worksheet (the recovery's scratch storage) for the later duplicate checks.
        """
        rid, _, before, after = change
        class_rules = self._schema.get_cluster_plan(rid.cluster)
        if (
            class_rules is None
            or class_rules.read_fields is None
            or (before is not None and before.kind is RecordKind.BLOB)
        ):
            # No rule applies: there is no class, the class has no indexed or constrained fields, or this is a blob.
            return
        positions = class_rules.field_positions
        zone = measure_zone_offsets(self._schema.time_zone_name)
        old_values = None if before is None else class_rules.read_fields(before.body)[1]
        new_values = None if after is None else class_rules.read_fields(after.body)[1]

        try:
            if new_values is not None and old_values is not None and self._checks_only_changes:
                check_changed_values(class_rules.constraints, old_values, new_values, positions, zone)
            elif new_values is not None:
                check_constraints(class_rules.constraints, new_values, positions, zone)
            if new_values is not None and old_values is not None:
                check_read_only_unchanged(class_rules.constraints, old_values, new_values, positions, zone)
        except ConstraintViolated as error:
            # Adding a constraint does not check the existing records, so an old value may always have violated it.
            detail = (
                "it violates a constraint of property `{property}` of class `{class_name}`; "
                "remove that constraint first, and add it again afterwards"
            )
            self._add_obstacle(rid, detail.format_map(error.fields), [error.fields["property"]])
            return

        # Nodes limit the estimated work (the "price") of computing one record's index keys.
        states = (state for state in (old_values, new_values) if state is not None)
        if any(class_rules.prices.price_keys(state, STORED_KEYS_WORK) > STORED_KEYS_WORK for state in states):
            detail = "it has too many index keys for one write; drop some indexes of its class first"
            self._add_index_obstacle(rid, detail)
            return

        for index in class_rules.indexes:
            try:
                old_keys, new_keys = (
                    set() if state is None else set(build_index_entries(index, state, positions, RID_PLACEHOLDER, ""))
                    for state in (old_values, new_values)
                )
            except InvalidDocument:
                detail = f"its values are not valid keys for index `{index.name}`"
                self.violated_indexes.add(index.name)
                self._add_obstacle(rid, detail, self._list_index_fields(index.name))
                return
            if index.unique and not index.replaces_duplicates and old_keys != new_keys:
                # Another record of this recovery may take over a key that this one releases.
                self._sheet.add_unique_keys(rid, index.name, new_keys - old_keys, claimed=True)
                self._sheet.add_unique_keys(rid, index.name, old_keys - new_keys, claimed=False)

    async def _check_keys_are_free(self, index_name: str, claims: list[tuple[bytes, RID]]) -> None:
        """Look up claimed keys in a live index, and reject each claim whose key is taken."""
        live = self._live.schema
        index = plan_index(live.id, live.indexes[index_name])
        while claims:
            keys = [decode_key(index.fields, key[len(index.prefix) :])[0] for key, _ in claims]
            holders_per_key = await self._live.client.database(live.name).lookup(index_name, keys)
            answers = list(zip(claims, holders_per_key, strict=True))
            for (key, rid), holders in answers:
                for holder in holders:
                    if self._holds_key(holder, index_name, key):
                        self._refuse_claim(rid, index_name, holder.rid)
            # Retry the keys whose result was cut off. This terminates, because a response never omits all records.
            claims = [claim for claim, holders in answers if holders.truncated and not holders]

    def _holds_key(self, record: Record, index_name: str, key: bytes) -> bool:
        """Return whether a record that a lookup has found will occupy exactly this key of a unique index.

        A lookup also finds the twins of a key (see `quiesce.date_keys`), which do not block a recovery. And an undo can
        take a subclass out of the index before it writes, which releases the keys of its records.
        """
        plan = self._schema.get_cluster_plan(record.rid.cluster)
        if plan is None or plan.read_fields is None:
            return False
        values = plan.read_fields(record.body)[1]
        indexes = (index for index in plan.indexes if index.name == index_name)
        return any(
            key in build_index_entries(index, values, plan.field_positions, RID_PLACEHOLDER, "") for index in indexes
        )


def find_strong_components(successors: Mapping[RID, Sequence[RID]]) -> Iterator[list[RID]]:
    """Yield the strongly connected components of a directed graph, each after all components reachable from it.

    This is an iterative version of Gabow, "Path-based depth-first search for strong and biconnected components".
    """
    # The visited nodes whose component is not complete yet.
    stack: list[RID] = []
    # The index in `stack` of each visited node, or None once its component has been yielded.
    indexes: dict[RID, int | None] = {}
    # The indexes in `stack` at which the tentative components start.
    boundaries: list[int] = []
    # The search path: each node with its remaining successors. A virtual root, None, leads to all nodes.
    path: list[tuple[RID | None, Iterator[RID]]] = [(None, iter(successors))]
    while path:
        node, remaining = path[-1]
        successor = next(remaining, None)
        if successor is None:
            # The node is fully explored. If it is the first node of a component, that component is complete.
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
            # This edge closes a cycle, so merge all components on the cycle.
            while boundaries[-1] > index:
                boundaries.pop()
