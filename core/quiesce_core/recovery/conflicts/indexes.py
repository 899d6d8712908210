"""Predicts whether the indexes that an undo brings back can be built over the records as they will be.

`checks.py` covers the indexes that stay in force, which know the keys of all records. No live index knows the keys of
an index that returns, so this check reads the same records as the build of that index will.
"""

import contextlib
from collections import Counter
from collections.abc import Iterator

from quiesce.date_keys import has_twin_keys, list_twins, measure_zone_offsets
from quiesce.errors import InvalidDocument
from quiesce.indexing import IndexPlan, build_index_entries, is_updated_by_writes
from quiesce.records import RID, RawRecord
from quiesce.text import format_amount
from quiesce.v1.databases_pb2 import IndexDefinition
from quiesce.v1.recovery_job_pb2 import RECORD_ACTION_CONFLICT
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.checks import RID_PLACEHOLDER
from quiesce_core.recovery.conflicts.future_records import scan_future_documents
from quiesce_core.recovery.planning import PlanNote, PlanRules
from quiesce_core.recovery.schema.planning import ItemConflict
from quiesce_core.recovery.schema.tracing import ItemKey, ItemKind
from quiesce_core.recovery.schema.undo import SchemaUndo, list_classes_entering_indexes
from quiesce_core.recovery.worksheet import Worksheet
from quiesce_core.recovery.writer import LiveDatabase


class IndexChecker:
    """Checks one draft against the final schema of an undo. It replaces the draft's unique keys in the worksheet."""

    def __init__(
        self, live: LiveDatabase, sheet: Worksheet, rules: PlanRules, schema_undo: SchemaUndo, attempt: RecoveryAttempt
    ) -> None:
        self._live = live
        self._sheet = sheet
        self._rules = rules
        self._planner = schema_undo.planner
        self._final = schema_undo.final_schema
        self._attempt = attempt
        self._zone = measure_zone_offsets(self._final.time_zone_name)
        # By index name: the first reason why it cannot be built, and the number of records that are in the way.
        self._first_problems: dict[str, str] = {}
        self._problem_counts: Counter[str] = Counter()

    async def find_conflicts(self) -> list[ItemConflict]:
        """Return the indexes that cannot be built, and the classes that cannot enter an index again."""
        indexes = [index for index in self._final.indexes.values() if self._gains_entries(index)]
        if not indexes:
            return []
        names = {index.name for index in indexes}
        clusters = {cluster for index in indexes for cluster in self._final.list_cluster_ids(index.class_name)}
        self._sheet.clear_unique_keys()
        async with contextlib.aclosing(scan_future_documents(self._live, self._sheet, clusters)) as batches:
            async for records in batches:
                self._attempt.report_progress("check")
                for record in records:
                    self._add_keys(record, names)

        for index_name, rid, rival in self._sheet.read_key_rivals():
            self._attempt.report_progress("check")
            self._add_problem(
                index_name, f"{rid} and {rival} have the same key in the unique index `{index_name}`", rid, rival
            )
        return [conflict for name in self._first_problems for conflict in self._list_conflicts(name)]

    def _is_restored(self, index: IndexDefinition) -> bool:
        """Return whether the undo builds an index, or waits for the build that an earlier run has started."""
        key = ItemKey(ItemKind.INDEX, index.name)
        is_built = any(other.id == index.id and other.maintained for other in self._live.schema.definition.indexes)
        return key in self._planner.tasks and key not in self._planner.conflicts and not is_built

    def _gains_entries(self, index: IndexDefinition) -> bool:
        """Return whether an index is built, or gets the existing records of a subclass or a record cluster back."""
        if not is_updated_by_writes(index):
            return False
        if self._is_restored(index):
            return True
        live = self._live.schema
        covered_clusters = live.list_cluster_ids(index.class_name)
        gained_clusters = set(self._final.list_cluster_ids(index.class_name)).difference(covered_clusters)
        return bool(gained_clusters & live.clusters.keys())

    def _add_keys(self, record: RawRecord, index_names: set[str]) -> None:
        plan = self._final.get_cluster_plan(record.rid.cluster)
        if plan is None or plan.read_fields is None:
            return
        values = plan.read_fields(record.body)[1]
        for index in plan.indexes:
            if index.name not in index_names:
                continue
            try:
                keys = build_index_entries(index, values, plan.field_positions, RID_PLACEHOLDER, "")
            except InvalidDocument:
                detail = f"the values of {record.rid} are not valid keys for index `{index.name}`"
                self._add_problem(index.name, detail, record.rid)
                continue
            if index.unique and not index.replaces_duplicates:
                unified_keys = {self._unify_twins(index, key) for key in keys}
                self._sheet.add_unique_keys(record.rid, index.name, unified_keys, claimed=True)

    def _unify_twins(self, index: IndexPlan, key: bytes) -> bytes:
        """Return the same key for all forms of a day, because the build of a unique index treats them as equal."""
        if self._zone is None or not has_twin_keys(index, self._final):
            return key
        return min([key, *list_twins(index, key, self._zone.list_forms)])

    def _add_problem(self, index_name: str, detail: str, *ids: RID) -> None:
        self._first_problems.setdefault(index_name, detail)
        self._problem_counts[index_name] += 1
        # If conflicts are skipped, it is the index that stays as it is. These records are still reverted.
        if self._rules.conflict_action == RECORD_ACTION_CONFLICT:
            self._sheet.add_notes(PlanNote(rid, RECORD_ACTION_CONFLICT, detail) for rid in ids)

    def _list_conflicts(self, index_name: str) -> Iterator[ItemConflict]:
        index = self._final.indexes[index_name]
        detail = self._first_problems[index_name]
        if other_count := self._problem_counts[index_name] - 1:
            detail += f" (and {format_amount(other_count, 'more records')} with such a key)"
        if not self._is_restored(index):
            class_names = self._final.get_subclass_names(index.class_name)
            entering_keys = list_classes_entering_indexes(self._live.schema, self._final)
            yield from (ItemConflict(key, detail) for key in entering_keys if key.name in class_names)
            return

        yield ItemConflict(ItemKey(ItemKind.INDEX, index_name), detail)
