"""The bookkeeping shared by all record changes: work budget, constraints, indexes, versions and page stamps."""

from collections.abc import Callable, Sequence
from typing import Any

from quiesce.constraints import Constraint
from quiesce.date_keys import ZoneOffsets, has_twin_keys, list_twins
from quiesce.errors import (
    DatabaseImporting,
    InvalidDocument,
    InvalidRequest,
    StaleVersion,
    UnknownRecord,
    UnknownRecordCluster,
)
from quiesce.indexing import IndexPlan, build_index_entries
from quiesce.records.undo_marker import build_closed_error
from quiesce_core.schema.compiled_schema import ClassPlan, CompiledSchema
from quiesce_core.schema.constraints import check_constraints, check_read_only_unchanged
from quiesce_core.schema.security import NOTHING_CLOSED
from quiesce_core.schema.updates import check_changed_values
from quiesce_core.schema.write_budget import WriteBudget
from quiesce_node.state.index_changes import IndexChanges
from quiesce_node.state.working import WriteSet
from quiesce_node.store import keys
from quiesce_node.store.index_entries import build_duplicate_key_error
from quiesce_node.store.keys import ENTRY_RID, PAGE_SHIFT, RECORD, format_rid, split_record


class WriteDraft:
    """One write request in progress. Its effects are collected in `write_set`."""

    def __init__(
        self,
        write_set: WriteSet,
        schema: CompiledSchema,
        log_index: int,
        budget: WriteBudget,
        *,
        strict_values: bool,
        checks_only_changes: bool,
        closes_security: bool,
        is_undo: bool,
        zone: ZoneOffsets | None,
    ) -> None:
        self.write_set = write_set
        self.schema = schema
        self.budget = budget
        self.strict_values = strict_values
        self.checks_only_changes = checks_only_changes
        # The security classes that this write must not touch. An import of a new database may write to them.
        self.closed_classes = schema.security if closes_security and not schema.importing else NOTHING_CLOSED
        self._closed_by_undo = () if is_undo else schema.clusters_closed_by_undo
        # An undo may have to restore values that the constraints forbid, which must stay in force for other writers.
        self._checks_constraints = not is_undo
        # Set if a DATE may be stored in several forms, which count as one value. See `quiesce.date_keys`.
        self._zone = zone
        # The unique keys whose twins `finish` must check.
        self._new_unique_keys: list[tuple[IndexPlan, bytes]] = []
        self._indexes: IndexChanges | None = None
        self.stamp = keys.STAMP.pack(log_index)
        self.version_floors = schema.version_floors
        # The highest version that this request has written or deleted, by record cluster.
        self.highest_versions: dict[int, int] = {}

    @property
    def indexes(self) -> IndexChanges:
        """The changes of index entries. They are set up on first use, so that a class without indexes pays nothing."""
        if self._indexes is None:
            self._indexes = IndexChanges()
        return self._indexes

    def get_class_plan(self, class_name: str) -> ClassPlan:
        """Return the compiled plan of a class, and charge the budget for it."""
        plan = self.schema.get_class_plan(class_name)
        self.budget.pay_for_class(plan.prices)
        return plan

    def get_cluster_plan(self, cluster: int) -> ClassPlan | None:
        """Return the plan of the class that owns a record cluster, or None, and charge the budget for it."""
        plan = self.schema.get_cluster_plan(cluster)
        if plan is not None:
            self.budget.pay_for_class(plan.prices)
        return plan

    def check_cluster_open(self, cluster: int) -> None:
        """Raise SecurityClassClosed or ClassClosedForUndo if this write may not use a record cluster."""
        if cluster in self.closed_classes.clusters:
            self.closed_classes.check_cluster(cluster)
        if cluster in self._closed_by_undo:
            raise build_closed_error(self.schema, cluster)

    def read_existing_record(
        self,
        cluster: int,
        position: int,
        expected_version: int | None,
        read: Callable[[bytes], bytes | None] | None = None,
    ) -> tuple[bytes, int, int, bytes]:
        """Return (key, version, kind, body) of a record, and charge the budget for reading it.

        The read sees earlier operations of the same write, unless a different `read` function is given.

        Raises:
            UnknownRecord: the record does not exist.
            SecurityClassClosed, ClassClosedForUndo: the caller may not use the record.
            StaleVersion: `expected_version` is set and does not match.
        """
        # Data that is still being imported is hidden from clients.
        if self.schema.importing:
            raise DatabaseImporting(database=self.schema.name)
        if self.schema.get_cluster(cluster).importing:
            raise UnknownRecordCluster(cluster=cluster, database=self.schema.name)
        self.check_cluster_open(cluster)
        key = RECORD.pack(self.schema.id, cluster, position)
        if read is None:
            read = self.write_set.get_record
        value = read(key)
        if value is None:
            raise UnknownRecord(rid=format_rid(cluster, position), database=self.schema.name)
        version, kind, body = split_record(value)
        self.budget.pay_for_stored_record(len(value))
        if expected_version is not None and expected_version != version:
            raise StaleVersion(rid=format_rid(cluster, position), actual=version, expected=expected_version)
        return key, version, kind, body

    def check_constraints(
        self,
        plan: ClassPlan,
        constraints: Sequence[Constraint],
        values: tuple[Any, ...],
        old_values: tuple[Any, ...] | None = None,
    ) -> None:
        """Check a record's field values against the given constraints. `old_values` is None for a new record."""
        if not (constraints and self._checks_constraints):
            return
        self.budget.pay_for_constraints(plan.prices, values)
        if old_values is not None and self.checks_only_changes:
            check_changed_values(
                constraints, old_values, values, plan.field_positions, self._zone, self.budget.pay_for_recheck
            )
        else:
            check_constraints(constraints, values, plan.field_positions, self._zone)
        if old_values is not None:
            check_read_only_unchanged(
                constraints, old_values, values, plan.field_positions, self._zone, self.budget.pay_for_respelling
            )

    def check_unsupported_patterns(self, plan: ClassPlan, body: bytes, old_body: bytes | None) -> None:
        """Refuse a new or changed string in a property whose regexp cannot be evaluated. Raises ConstraintViolated."""
        if not (self.strict_values and self._checks_constraints) or plan.read_unchecked_fields is None:
            return
        values = self.budget.read_values(plan.read_unchecked_fields, body)
        old_values = None if old_body is None else self.budget.read_values(plan.read_unchecked_fields, old_body)
        for position, pattern in enumerate(plan.unsupported_patterns):
            if isinstance(values[position], str) and (old_values is None or old_values[position] != values[position]):
                raise pattern.build_refusal()

    def list_twin_keys(self, index: IndexPlan, key: bytes) -> Sequence[bytes]:
        """Return the other keys of a unique index that count as the same key."""
        if self._zone is None or not has_twin_keys(index, self.schema):
            return ()
        twins = list_twins(index, key, self._zone.list_forms)
        self.budget.pay_for_twin_keys(len(twins))
        return twins

    def update_index_entries(
        self,
        plan: ClassPlan,
        cluster: int,
        position: int,
        old_values: tuple[Any, ...] | None,
        new_values: tuple[Any, ...] | None,
        location: str,
        *,
        stored_before: bool = False,
    ) -> None:
        """Compute a record's old and new keys in each index of its class, and queue the difference for `finish`.

        `old_values` is None for a new record, and `new_values` is None for a deleted record. `location` identifies the
        record in error messages. `stored_before` means that the new values were stored at some earlier time, so the
        higher key limit for stored records applies to them.
        """
        rid = ENTRY_RID.pack(cluster, position)
        field_positions = plan.field_positions
        if old_values is not None:
            self.budget.pay_for_keys(plan.prices, old_values, location, stored_before=True)
        if new_values is not None:
            try:
                self.budget.pay_for_keys(plan.prices, new_values, location, stored_before=stored_before)
            except InvalidDocument:
                # An import can store more keys than a write may add.
                positions = [field_positions[name] for index in plan.indexes for name in index.names]
                keeps_keys = old_values is not None and all(old_values[i] == new_values[i] for i in positions)
                if not (self.checks_only_changes and keeps_keys):
                    raise
                self.budget.pay_for_keys(plan.prices, new_values, location, stored_before=True)
        for index in plan.indexes:
            old_keys = (
                [] if old_values is None else build_index_entries(index, old_values, field_positions, rid, location)
            )
            new_keys = (
                [] if new_values is None else build_index_entries(index, new_values, field_positions, rid, location)
            )
            self.indexes.replace_entries(index, rid, old_keys, new_keys)
            # An undo or a recovery must be able to bring back twins that existed together.
            if self._zone is not None and index.unique and not index.replaces_duplicates and not stored_before:
                kept_keys = set(old_keys)
                self._new_unique_keys += [(index, key) for key in new_keys if key not in kept_keys]

    def _check_twin_keys(self) -> None:
        """Raise DuplicateKey if a unique key that this write has added has a twin that belongs to another record."""
        for index, key in self._new_unique_keys:
            for twin in self.list_twin_keys(index, key):
                holder = self.write_set.get_index_entry(twin)
                if holder is not None and (claimant := self.write_set.get_index_entry(key)) and claimant != holder:
                    raise build_duplicate_key_error(index, key, holder, claimant)

    def _get_version_floor(self, cluster: int, position: int) -> int:
        """Return the minimum version for a write to this record. See `used_ids.skip_lost_versions`."""
        floor = self.version_floors.get(cluster)
        return floor.min_version if floor is not None and position < floor.end_position else 0

    def choose_next_version(self, cluster: int, position: int, version: int, min_version: int = 0) -> int:
        """Return the version that follows `version`, raised to `min_version` and to any floor set by a failover."""
        next_version = version + 1 if version >= min_version else min_version
        if self.version_floors:
            next_version = max(next_version, self._get_version_floor(cluster, position))
        if next_version > keys.MAX_VERSION:
            raise InvalidRequest(
                detail=f"record {format_rid(cluster, position)} has reached the highest version number"
            )
        return next_version

    def track_highest_version(self, cluster: int, version: int) -> None:
        """Track the highest version in a record cluster, which any restored record must exceed.

        Updates are tracked as well as deletes, because dropping a record cluster deletes records without reading them.
        """
        if version > self.highest_versions.get(cluster, 1):
            self.highest_versions[cluster] = version

    def mark_page_changed(self, cluster: int, position: int) -> None:
        """Stamp the page of a record with this log index, so that the next snapshot reads the page."""
        self.write_set.pages[RECORD.pack(self.schema.id, cluster, position >> PAGE_SHIFT)] = self.stamp

    def finish(self) -> None:
        """Add index entries and metadata to the write set, after the last record change. Raises DuplicateKey."""
        for cluster, version in self.highest_versions.items():
            self.write_set.raise_highest_version(self.schema.id, cluster, version)
        if self._indexes is not None:
            self._indexes.apply_to(self.write_set)
            self._check_twin_keys()
        self.write_set.finish()
