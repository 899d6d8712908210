"""Keeps the new form of the data whose old form cannot come back, when an undo skips conflicts.

A migration moves data: it copies a record or a value, and removes the original. If the undo must skip the original, it
must not remove the copy. The archive does not say what was copied to where, so the undo keeps:

* for a removed value, the record as it is, which has the value under a new name if the statements added a field to it;
* for a deleted record, the created records that have the same values, or that have its class and its unique key;
* for a deleted record without such a copy, if the statements left the schema alone, the created records that contain
  its values, and what the statements added to its class;
* in all other cases, everything that the statements added, because the data may be anywhere in it.
"""

from collections.abc import Callable, Iterator
from hashlib import blake2b
from itertools import chain

from quiesce.indexing import plan_index
from quiesce.records import RID, RawRecord
from quiesce.records.schema import Schema
from quiesce.records.types import EDGE_FIELD_PREFIXES
from quiesce.sql.reads.traversal import find_links
from quiesce.unicode import to_lower_case
from quiesce.v1.recovery_job_pb2 import RECORD_ACTION_REVERT, RECORD_ACTION_SKIP
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.fields import list_removed_fields, read_fields
from quiesce_core.recovery.planning import EVERY_ACTION, Obstacle, Obstacles, PlannedChange, PlanRules, RecordTask
from quiesce_core.recovery.schema.planning import ItemConflict
from quiesce_core.recovery.schema.tracing import build_class_key
from quiesce_core.recovery.worksheet import Worksheet, batch_items, measure_task_bytes
from quiesce_core.recovery.writer import LiveDatabase

_DIGEST_BYTES = 16


class CopyFinder:
    """Checks one draft of an undo, and collects the changes that would remove the last copy of data in `obstacles`.

    `old` is the schema before the statements.
    """

    def __init__(
        self, live: LiveDatabase, sheet: Worksheet, rules: PlanRules, old: Schema, attempt: RecoveryAttempt
    ) -> None:
        self.obstacles: Obstacles = {}
        self._live = live
        self._sheet = sheet
        self._rules = rules
        self._old = old
        self._attempt = attempt
        # The deleted records that cannot come back, in id order, each with its fingerprints.
        self._lost_records: dict[RID, list[bytes]] = {}
        # A record with a removed value that cannot come back, and that has not moved within the record.
        self._lost_value_owner: RID | None = None
        self._unique_fields: dict[str, list[tuple[str, ...]]] = {}
        for index in old.definition.indexes:
            if (plan := plan_index(old.id, index)).unique and not plan.replaces_duplicates:
                for class_name in old.get_subclass_names(index.class_name):
                    self._unique_fields.setdefault(class_name, []).append(plan.names)

    async def check_draft(self, *, changes_schema: bool) -> None:
        """Find the old data that the draft skips, and then its copies. `changes_schema` describes the statements."""
        notes = self._sheet.read_notes(RECORD_ACTION_SKIP)
        skipped_tasks = filter(None, (self._sheet.find_task(note.rid) for note in notes))
        for tasks in batch_items(skipped_tasks, measure_task_bytes):
            self._attempt.report_progress("check")
            await self._find_lost_records(tasks)
            for task in tasks:
                self._check_removed_values(task)
        if self._lost_records:
            self._keep_links_to_copies()
            self._keep_copies_of_records(changes_schema=changes_schema)
        if self._lost_value_owner is not None:
            self._keep_additions(lambda _: self._lost_value_owner, with_fields=True)

    def list_classes_with_copies(self) -> Iterator[ItemConflict]:
        """Yield the classes that the undo cannot drop, because it keeps some of their records."""
        for (rid, action), obstacle in self.obstacles.items():
            if action == EVERY_ACTION and rid.cluster in self._rules.clusters_to_drop:
                class_key = build_class_key(_get_class_name(rid, self._live.schema))
                yield ItemConflict(class_key, f"its record {rid} stays: {obstacle.detail}")

    def _add_obstacle(self, rid: RID, field_name: str | None, detail: str) -> None:
        """Keep one field of a record as it is or, without a name, the whole record."""
        key = rid, EVERY_ACTION if field_name is None else field_name
        if key not in self._rules.obstacles:
            self.obstacles.setdefault(key, Obstacle(detail, is_later_work=True))

    # --- the old data that is skipped

    async def _find_lost_records(self, tasks: list[RecordTask]) -> None:
        deleted = [task for task in tasks if task.reversal and task.reversal.puts_back and not task.deletes]
        ends = {task.record.rid: self._rules.graph.find_ends(task.record).values() for task in deleted}
        ids = {*ends, *chain.from_iterable(ends.values())}
        drafted = {rid: record is not None for rid, record in self._sheet.read_changed_records(ids)}
        missing_ids = await self._live.find_missing(ids - drafted.keys())
        missing_ids.update(rid for rid, exists in drafted.items() if not exists)
        for task in deleted:
            # An edge goes with its vertex, which was either deleted on purpose, or has a copy that keeps its edges.
            if task.record.rid in missing_ids and missing_ids.isdisjoint(ends[task.record.rid]):
                self._lost_records[task.record.rid] = self._list_fingerprints(task, self._old)

    def _check_removed_values(self, task: RecordTask) -> None:
        """Keep a record as it is if the statements removed one of its values, and that value cannot come back."""
        if task.reversal is None or task.reversal.puts_back or task.deletes:
            return
        rid = task.record.rid
        latest = task.reversal.latest
        names = [name for name, writer in task.reversal.field_writers.items() if not writer]
        obstacles = self._rules.obstacles
        record_obstacle = obstacles.get((rid, RECORD_ACTION_REVERT)) or obstacles.get((rid, EVERY_ACTION))
        for name in list_removed_fields(task.record, latest, names):
            if obstacle := obstacles.get((rid, name)) or record_obstacle:
                if not record_obstacle:
                    self.obstacles[rid, RECORD_ACTION_REVERT] = obstacle
                if not list_removed_fields(latest, task.record, list(task.reversal.field_writers)):
                    self._lost_value_owner = self._lost_value_owner or rid
                return

    # --- its copies

    def _read_values(self, record: RawRecord) -> dict[str, bytes]:
        is_vertex = self._rules.graph.is_vertex(record)
        return {
            name: bytes(value)
            for name, value in read_fields(record).values.items()
            if name != "@class" and not (is_vertex and name.startswith(EDGE_FIELD_PREFIXES))
        }

    def _digest_values(self, record: RawRecord) -> set[bytes]:
        return {_compute_digest(value) for value in self._read_values(record).values() if value != b"null"}

    def _list_fingerprints(self, task: RecordTask, schema: Schema) -> list[bytes]:
        """Return digests that a record shares with its copies: of its values under any names, and of its unique keys.

        Both the first and the last version count, because the statements may have changed it around the copying.
        """
        class_name = _get_class_name(task.record.rid, schema)
        digests = []
        for record in (task.record, task.reversal.latest) if task.reversal else ():
            values = self._read_values(record)
            digests.append(_compute_digest(sorted(values.values())))
            keys = ({name: values.get(name) for name in names} for names in self._unique_fields.get(class_name, ()))
            digests += (_compute_digest((class_name, key)) for key in keys)
        return list(dict.fromkeys(digests))

    def _keep_copies_of_records(self, *, changes_schema: bool) -> None:
        originals = {digest: rid for rid, digests in self._lost_records.items() for digest in digests}
        matched_digests = set()
        refilled_classes = set()
        for tasks in self._sheet.read_tasks():
            self._attempt.report_progress("check")
            for task in tasks:
                if not (isinstance(task, RecordTask) and task.deletes):
                    continue
                refilled_classes.add(_get_class_name(task.record.rid, self._live.schema))
                for digest in self._list_fingerprints(task, self._live.schema):
                    if digest in originals:
                        matched_digests.add(digest)
                        self._add_obstacle(
                            task.record.rid, None, f"it replaced {originals[digest]}, which cannot come back"
                        )

        unmatched_ids = [rid for rid, digests in self._lost_records.items() if matched_digests.isdisjoint(digests)]
        if unmatched_ids:
            # If a class got new records in place of its old ones, the data went into records, not into other fields.
            were_refilled = all(_get_class_name(rid, self._old) in refilled_classes for rid in unmatched_ids)
            if changes_schema:
                self._keep_additions(lambda _: unmatched_ids[0], with_fields=not were_refilled)
            else:
                self._keep_extended_copies(unmatched_ids)
                by_class = {_get_class_name(rid, self._old): rid for rid in reversed(unmatched_ids)}
                self._keep_additions(
                    lambda rid: by_class.get(_get_class_name(rid, self._old)), with_fields=not were_refilled
                )

    def _keep_extended_copies(self, lost_ids: list[RID]) -> None:
        """Keep the created records that have all values of a lost record and more, such as the time of a move."""
        # Each set of values is filed under its least used member, so that a created record meets few candidates.
        candidates: dict[bytes, dict[frozenset[bytes], RID]] = {}
        for task in filter(None, map(self._sheet.find_task, lost_ids)):
            self._attempt.report_progress("check")
            for record in (task.record, task.reversal.latest) if task.reversal else ():
                if digests := self._digest_values(record):
                    rarest = min(sorted(digests), key=lambda digest: len(candidates.get(digest, ())))
                    candidates.setdefault(rarest, {}).setdefault(frozenset(digests), record.rid)
        for rid, _, before, after in self._read_changes():
            if before is None or after is not None:
                continue
            digests = self._digest_values(before)
            entries = chain.from_iterable(candidates.get(digest, {}).items() for digest in sorted(digests))
            if (original := next((lost_id for values, lost_id in entries if values <= digests), None)) is not None:
                self._add_obstacle(rid, None, f"it has the values of {original}, which cannot come back")

    def _keep_additions(self, find_original: Callable[[RID], RID | None], *, with_fields: bool) -> None:
        """Keep the records that the statements created and, `with_fields`, the fields that they added to others.

        `find_original` returns the record whose lost data a record may hold, or None if it need not be kept.
        """
        for rid, _, before, after in self._read_changes():
            if (original := find_original(rid)) is None:
                continue
            detail = f"it may hold data of {original} that cannot come back"
            if before is not None and after is None:
                self._add_obstacle(rid, None, detail)
            elif before is not None and after is not None and with_fields:
                for name in list_removed_fields(before, after, self._rules.graph.list_differences(before, after)):
                    self._add_obstacle(rid, name, detail)

    def _keep_links_to_copies(self) -> None:
        """Keep each field whose old value links to a record that cannot come back."""
        for rid, action, before, after in self._read_changes(only_linking=True):
            if action != RECORD_ACTION_REVERT or before is None or after is None:
                continue
            for name in self._rules.graph.list_differences(before, after):
                if lost_ids := self._lost_records.keys() & find_links(after.get(name)):
                    self._add_obstacle(rid, name, f"`{name}` would link to {min(lost_ids)}, which cannot come back")

    def _read_changes(self, *, only_linking: bool = False) -> Iterator[PlannedChange]:
        for changes in self._sheet.read_changes(only_linking=only_linking):
            self._attempt.report_progress("check")
            yield from changes


def _get_class_name(rid: RID, schema: Schema) -> str:
    owner = schema.owners.get(rid.cluster)
    return "" if owner is None else to_lower_case(owner.name)


def _compute_digest(values: object) -> bytes:
    return blake2b(repr(values).encode(), digest_size=_DIGEST_BYTES).digest()
