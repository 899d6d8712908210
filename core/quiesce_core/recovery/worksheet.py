"""The worksheet: a temporary SQLite database that holds the working state of a partial recovery or an undo.

It stores the tasks, the draft of their changes, and the progress of writing, so that a recovery of any size needs
little memory. `planning.py` explains tasks, and `checks.py` explains claims and handovers of unique keys.

SQLite keeps a small database in memory. A large one spills to an unnamed file in TMPDIR, so nothing is left behind
after a crash. Records, tasks and traces are stored as MessagePack, which msgspec converts by their type annotations.
"""

import contextlib
import functools
import shutil
import sqlite3
import struct
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, groupby
from typing import Any

import msgspec

from quiesce.client.watch import RawWatchedRecord
from quiesce.errors import RecoveryInterrupted, RecoveryTooLarge
from quiesce.limits import RECOVERY_STEP_BYTES, RECOVERY_STEP_RECORDS
from quiesce.records import RID, RawRecord
from quiesce.text import format_size
from quiesce.v1.recovery_job_pb2 import RECORD_ACTION_DELETE, RECORD_ACTION_RELINK, RecordAction
from quiesce_core.recovery.planning import (
    LaterWrites,
    LinkTask,
    PartTask,
    PlannedChange,
    PlanNote,
    RecordTask,
    Stage,
    WritePlan,
)
from quiesce_core.recovery.tracing import RecordTrace
from quiesce_core.recovery.vertices import may_have_links
from quiesce_core.snapshot.pages import PAGE_POSITIONS, KeyOwner

# Big-endian, so that packed record ids sort in id order.
_ID = struct.Struct(">HQ")
# With up to nine columns, this stays within the 999 parameters that older versions of SQLite allow.
_ROWS_PER_STATEMENT = 100
_PAGE_BYTES = 16_384
# Notes are truncated to this length, because field names can be long, and the cluster stores notes with the job.
_DETAIL_CHARACTERS = 300
# A relink never replaces the action that a record already has.
_UPDATE_ACTION = f"action = CASE excluded.action WHEN {RECORD_ACTION_RELINK} THEN action ELSE excluded.action END"
_TABLES = """
PRAGMA journal_mode = OFF;
PRAGMA temp_store = FILE;
PRAGMA secure_delete = OFF;
PRAGMA cache_size = -32768;
-- Records that must be read from the recovery point. `depth` counts the links from the selection to them.
CREATE TABLE requested (id BLOB PRIMARY KEY, depth, selected) WITHOUT ROWID;
CREATE TABLE record_tasks (id BLOB PRIMARY KEY, selected, depth, stage, task);
CREATE INDEX record_tasks_by_depth ON record_tasks (stage, depth, id);
CREATE TABLE links (vertex, bag, target, times, at_most, needed, PRIMARY KEY (vertex, bag, target)) WITHOUT ROWID;
-- For an undo: the history of each record that the statements wrote.
CREATE TABLE traces (id BLOB PRIMARY KEY, trace);
-- For a recovery that continues an unfinished one: see `LaterWrites`.
CREATE TABLE later_writes (id BLOB PRIMARY KEY, start_version, is_deleted, may_have_lost_links) WITHOUT ROWID;
-- The record tasks that still need a write. Tasks with the same non-zero `turn` must be written together.
CREATE TABLE needed (id BLOB PRIMARY KEY, stage, turn) WITHOUT ROWID;
CREATE INDEX needed_in_order ON needed (stage, turn, id);
-- The draft. `may_link` is false if the new body certainly has no links.
CREATE TABLE changes (id BLOB PRIMARY KEY, action, may_link, before, after);
-- The records that the recovery has changed in the cluster.
CREATE TABLE written (id BLOB PRIMARY KEY, action) WITHOUT ROWID;
CREATE TABLE notes (id, action, detail, is_later_work, is_draft, PRIMARY KEY (action, id)) WITHOUT ROWID;
-- The unique index keys that changed records claim or release.
CREATE TABLE unique_keys (key, is_claimed, id, index_name, PRIMARY KEY (key, is_claimed, id)) WITHOUT ROWID;
CREATE INDEX released_keys ON unique_keys (id) WHERE NOT is_claimed;
-- For an undo: the records that may violate the constraints which it restores.
CREATE TABLE to_validate (id BLOB PRIMARY KEY) WITHOUT ROWID;
-- For a whole database: the owners of the keys of one DICTIONARY index. `id` is NULL for a key without an owner.
CREATE TABLE key_owners (key BLOB PRIMARY KEY, id) WITHOUT ROWID;
"""


@contextlib.contextmanager
def open_worksheet() -> Iterator[Worksheet]:
    """Open an empty worksheet. It is limited to half of the free disk space, because a node may share the disk.

    Raises:
        RecoveryTooLarge: the worksheet exceeded that limit.
        RecoveryInterrupted: the temporary file could not be written.
    """
    max_bytes = shutil.disk_usage(tempfile.gettempdir()).free // 2
    try:
        with contextlib.closing(sqlite3.connect("")) as connection:
            connection.executescript(f"PRAGMA page_size = {_PAGE_BYTES}; {_TABLES}")
            connection.execute(f"PRAGMA max_page_count = {max(1, max_bytes // _PAGE_BYTES)}")
            yield Worksheet(connection)
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode == sqlite3.SQLITE_FULL:
            limit = f"{format_size(max_bytes)} of disk space (half of the free space in `spool_directory`)"
            raise RecoveryTooLarge(limit=limit) from error
        raise RecoveryInterrupted(detail=f"its temporary file could not be written: {error}") from error


class Worksheet:
    """The tasks, draft and progress of one recovery. Do not modify a table while a method is yielding rows from it."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._execute = connection.execute
        self._execute_many = connection.executemany

    # --- the records to read

    def request_records(self, ids: Iterable[RID], depth: int, *, selected: bool = False) -> None:
        """Queue records to be read from the recovery point, unless they already have tasks."""
        self._execute_many(
            "INSERT INTO requested SELECT ?1, ?2, ?3 WHERE NOT EXISTS (SELECT 1 FROM record_tasks WHERE id = ?1)"
            " ON CONFLICT (id) DO UPDATE SET depth = min(depth, excluded.depth)",
            ((_pack_id(rid), depth, selected) for rid in ids),
        )

    def list_requested_pages(self) -> set[tuple[int, int]]:
        """Return `(record cluster, page number)` for each page that contains requested records."""
        ids = (_ID.unpack(key) for (key,) in self._execute("SELECT id FROM requested"))
        return {(cluster, position // PAGE_POSITIONS) for cluster, position in ids}

    def find_requests(self, first: RID, last: RID) -> dict[RID, tuple[int, bool]]:
        """Return `(depth, selected)` for each requested record from `first` to `last`, inclusive."""
        rows = self._execute("SELECT * FROM requested WHERE id BETWEEN ? AND ?", (_pack_id(first), _pack_id(last)))
        return {_unpack_id(key): (depth, bool(selected)) for key, depth, selected in rows}

    def clear_requests(self) -> None:
        """Forget all requested records."""
        self._execute("DELETE FROM requested")

    # --- the traces of an undo

    def store_traces(self, traces: Iterable[tuple[RID, RecordTrace]]) -> None:
        """Add traces, or replace them."""
        rows = [(_pack_id(rid), _encode(trace)) for rid, trace in traces]
        self._write_rows("INSERT OR REPLACE INTO traces VALUES {}", rows)

    def find_trace(self, rid: RID) -> RecordTrace | None:
        """Return the trace of a record."""
        encoded = self._find_encoded_trace(rid)
        return _decode_trace(encoded) if encoded else None

    def load_traces(self, ids: Iterable[RID]) -> Iterator[list[tuple[RID, RecordTrace]]]:
        """Yield the traces of these records in batches, which may be stored again. A missing trace starts out empty."""
        return _decode_traces((rid, self._find_encoded_trace(rid) or _EMPTY_TRACE) for rid in ids)

    def read_traces(self) -> Iterator[list[tuple[RID, RecordTrace]]]:
        """Yield all traces in batches."""
        return _decode_traces((_unpack_id(key), trace) for key, trace in self._execute("SELECT id, trace FROM traces"))

    def _find_encoded_trace(self, rid: RID) -> bytes | None:
        row = self._execute("SELECT trace FROM traces WHERE id = ?", (_pack_id(rid),)).fetchone()
        return None if row is None else row[0]

    def clear_traces(self) -> None:
        """Discard all traces, so that the draft can use their disk space."""
        self._execute("DELETE FROM traces")

    # --- the writes since an unfinished recovery began

    def add_later_writes(self, writes: Iterable[RawWatchedRecord], *, by_client: bool) -> None:
        """Add writes from the change log. They must be in log order."""
        for write in writes:
            old_version = write.version - 1 if write.action in ("update", "link") else None
            only_adds_links = write.link_change and not any(links.removed for links in write.link_change.fields)
            self._execute(
                "INSERT INTO later_writes VALUES (?1, ?2, ?3, ?4)"
                " ON CONFLICT (id) DO UPDATE SET is_deleted = ?3, may_have_lost_links = may_have_lost_links OR ?4",
                (_pack_id(write.rid), old_version, write.action == "delete", by_client and not only_adds_links),
            )

    def find_later_writes(self, rid: RID) -> LaterWrites:
        """Return what happened to a record since the unfinished recovery began."""
        row = self._execute("SELECT * FROM later_writes WHERE id = ?", (_pack_id(rid),)).fetchone()
        return LaterWrites() if row is None else LaterWrites(row[1], bool(row[2]), bool(row[3]))

    # --- the records to check against the restored constraints

    def add_records_to_validate(self, ids: Iterable[RID]) -> None:
        """Add records. Each is stored only once."""
        self._write_rows("INSERT OR IGNORE INTO to_validate VALUES {}", [(_pack_id(rid),) for rid in ids])

    def read_records_to_validate(self) -> Iterator[RID]:
        """Yield the added records in id order."""
        return (_unpack_id(key) for (key,) in self._execute("SELECT id FROM to_validate ORDER BY id"))

    # --- tasks

    def add_record_tasks(self, records: Iterable[tuple[RecordTask, int, Stage]]) -> None:
        """Add record tasks, each given as `(task, depth, stage)`. A record that already has a task keeps it."""
        self._write_rows(
            "INSERT OR IGNORE INTO record_tasks VALUES {}",
            [
                (_pack_id(task.record.rid), int(task.selected), depth, int(stage), _encode(task))
                for task, depth, stage in records
            ],
        )

    def add_link_tasks(self, links: Iterable[LinkTask]) -> None:
        """Add link tasks. A link that already has a task keeps it."""
        rows = ((*_pack_link(link), link.times, link.at_most) for link in links)
        self._execute_many("INSERT OR IGNORE INTO links VALUES (?, ?, ?, ?, ?, 0)", rows)

    def find_old_record(self, rid: RID) -> RawRecord | None:
        """Return the old state of a record, or None if the record has no task."""
        task = self.find_task(rid)
        return None if task is None else task.record

    def find_task(self, rid: RID) -> RecordTask | None:
        """Return the task for a record."""
        row = self._execute("SELECT task FROM record_tasks WHERE id = ?", (_pack_id(rid),)).fetchone()
        return None if row is None else _unpack_record_task(row)

    def count_record_tasks(self, *, only_selected: bool = False) -> int:
        """Return the number of record tasks."""
        return self._count("SELECT count(*) FROM record_tasks WHERE selected >= ?", only_selected)

    def read_task_ids(self) -> Iterator[RID]:
        """Yield the ids of the records that have a task."""
        return (_unpack_id(key) for (key,) in self._execute("SELECT id FROM record_tasks"))

    def list_task_clusters(self) -> set[int]:
        """Return the record clusters with record tasks."""
        return {int.from_bytes(key) for (key,) in self._execute("SELECT DISTINCT substr(id, 1, 2) FROM record_tasks")}

    def read_record_tasks(self, depth: int, stage: Stage) -> Iterator[list[RecordTask]]:
        """Yield the record tasks of one depth and stage in batches."""
        rows = self._execute(
            "SELECT task FROM record_tasks WHERE stage = ? AND depth = ? ORDER BY id", (int(stage), depth)
        )
        return batch_items(map(_unpack_record_task, rows), measure_task_bytes)

    def read_tasks(self) -> Iterator[Sequence[PartTask]]:
        """Yield all tasks in batches, in the order that the planner needs."""
        for stage in Stage:
            if stage is Stage.LINKS:
                yield from batch_items(map(_unpack_link, self._execute("SELECT * FROM links")))
            else:
                rows = self._execute("SELECT task FROM record_tasks WHERE stage = ? ORDER BY depth, id", (int(stage),))
                yield from batch_items(map(_unpack_record_task, rows), measure_task_bytes)

    def mark_needed(self, tasks: Sequence[PartTask], *, needed: bool) -> None:
        """Set whether the tasks need a write. It is safe to call this while iterating over the tasks."""
        self.mark_records_needed((task.record.rid for task in tasks if isinstance(task, RecordTask)), needed=needed)
        links = ((needed, *_pack_link(task)) for task in tasks if isinstance(task, LinkTask))
        self._execute_many("UPDATE links SET needed = ? WHERE (vertex, bag, target) = (?, ?, ?)", links)

    def mark_records_needed(self, ids: Iterable[RID], *, needed: bool) -> None:
        """Like `mark_needed`, for the tasks of these records."""
        keys = [(_pack_id(rid),) for rid in ids]
        if needed:
            self._write_rows(
                "INSERT OR IGNORE INTO needed SELECT id, stage, 0 FROM record_tasks WHERE id IN ({})", keys
            )
        else:
            self._write_rows("DELETE FROM needed WHERE id IN ({})", keys)

    def clear_needed(self) -> None:
        """Mark all tasks as needing no write."""
        self._execute("DELETE FROM needed")
        self._execute("UPDATE links SET needed = 0 WHERE needed")

    def count_needed(self) -> int:
        """Return the number of tasks that need a write."""
        return self._count("SELECT (SELECT count(*) FROM needed) + (SELECT count(*) FROM links WHERE needed)")

    def set_write_order(self, groups: Iterable[Iterable[RID]]) -> None:
        """Schedule groups of records in this order, after the other records of their stage. No group is split."""
        self._execute("UPDATE needed SET turn = 0 WHERE turn")
        self._execute_many(
            "UPDATE needed SET turn = ? WHERE id = ?",
            ((turn, _pack_id(rid)) for turn, group in enumerate(groups, 1) for rid in group),
        )

    def postpone_deletions(self) -> None:
        """Schedule the deletions that `set_write_order` did not schedule after all other records of their stage."""
        last_turn = self._count("SELECT coalesce(max(turn), 0) FROM needed")
        self._execute(
            "UPDATE needed SET turn = ?1 + (SELECT rowid FROM changes WHERE changes.id = needed.id)"
            " WHERE NOT turn AND stage = ?2 AND id IN (SELECT id FROM changes WHERE action = ?3)",
            (last_turn, int(Stage.RECORDS), RECORD_ACTION_DELETE),
        )

    def has_write_order(self) -> bool:
        """Return whether `set_write_order` has scheduled any record that still needs a write."""
        return bool(self._count("SELECT EXISTS (SELECT 1 FROM needed WHERE turn)"))

    def read_needed_tasks(self) -> Iterator[Sequence[Sequence[PartTask]]]:
        """Yield the tasks that need a write, in order, as batches of groups. Each group must go into one write."""
        yield from self._read_needed_records(Stage.EDGE_DELETIONS, Stage.EDGES)
        links = self._execute("SELECT * FROM links WHERE needed")
        yield from batch_items([_unpack_link(row)] for row in links)
        yield from self._read_needed_records(Stage.VERTEX_DELETIONS, Stage.VERTEX_DELETIONS)

    def _read_needed_records(self, first: Stage, last: Stage) -> Iterator[Sequence[Sequence[PartTask]]]:
        # CROSS JOIN makes SQLite follow the index, so that it does not have to sort rows that contain bodies.
        rows = self._execute(
            "SELECT task, turn, id FROM needed CROSS JOIN record_tasks USING (id)"
            " WHERE needed.stage BETWEEN ? AND ? ORDER BY needed.stage, turn, needed.id",
            (int(first), int(last)),
        )
        # Group by `turn`. If it is 0, use the id, so that the task stands alone.
        groups: Iterator[list[PartTask]] = (
            list(map(_unpack_record_task, group)) for _, group in groupby(rows, key=lambda row: row[1] or row[2])
        )
        return batch_items(groups, lambda group: sum(map(measure_task_bytes, group)))

    # --- changes

    def add_to_draft(self, plan: WritePlan) -> None:
        """Add the changes and notes of a planned write to the draft.

        A record that is already in the draft keeps its original `before` state. A relink never replaces its action.
        """
        self._write_rows(
            "INSERT INTO changes VALUES {} ON CONFLICT (id)"  # noqa: S608
            f" DO UPDATE SET may_link = excluded.may_link, after = excluded.after, {_UPDATE_ACTION}",
            list(map(_pack_change, plan.changes)),
        )
        self.add_notes(plan.notes, is_draft=True)

    def add_written(self, plan: WritePlan) -> None:
        """Record a write that the cluster applied."""
        rows = [(_pack_id(rid), action) for rid, action, _, _ in plan.changes]
        statement = "INSERT INTO written VALUES {} ON CONFLICT (id) DO UPDATE SET " + _UPDATE_ACTION  # noqa: S608
        self._write_rows(statement, rows)
        self.add_notes(plan.notes)

    def add_notes(self, notes: Iterable[PlanNote], *, is_draft: bool = False) -> None:
        """Add notes. A record keeps its first note for each action."""
        rows = (
            (_pack_id(note.rid), note.action, note.detail[:_DETAIL_CHARACTERS], note.is_later_work, is_draft)
            for note in notes
        )
        self._execute_many("INSERT OR IGNORE INTO notes VALUES (?, ?, ?, ?, ?)", rows)

    def clear_draft(self) -> None:
        """Discard the draft's changes, unique keys and notes."""
        self._execute("DELETE FROM changes")
        self.clear_unique_keys()
        self._execute("DELETE FROM notes WHERE is_draft")

    def keep_draft_notes(self) -> None:
        """Make the draft's notes permanent."""
        self._execute("UPDATE notes SET is_draft = 0")

    def get_action(self, rid: RID) -> RecordAction.ValueType:
        """Return the action for a record, which must be in the draft."""
        (action,) = self._execute("SELECT action FROM changes WHERE id = ?", (_pack_id(rid),)).fetchone()
        return RecordAction.ValueType(action)

    def read_changed_records(self, ids: Iterable[RID]) -> Iterator[tuple[RID, RawRecord | None]]:
        """Yield the id and new state of each of these records that is in the draft. The state of a deletion is None."""
        for keys in batch_items((_pack_id(rid) for rid in ids), max_count=_ROWS_PER_STATEMENT):
            placeholders = ",".join("?" * len(keys))
            query = f"SELECT id, after FROM changes WHERE id IN ({placeholders})"  # noqa: S608
            for key, after in self._execute(query, keys):
                yield _unpack_id(key), _decode_record(after)

    def read_changes(self, *, only_linking: bool = False) -> Iterator[list[PlannedChange]]:
        """Yield the draft's changes in batches, in id order. `only_linking` skips most records that have no links."""
        rows = self._execute(
            "SELECT id, action, before, after FROM changes WHERE may_link >= ? ORDER BY id", (only_linking,)
        )
        return batch_items(map(_unpack_change, rows), _measure_change_bytes)

    def read_changes_with_deletions_last(self) -> Iterator[list[PlannedChange]]:
        """Like `read_changes`, but yield the deletions after all other changes."""
        query = "SELECT id, action, before, after FROM changes WHERE (action = ?) = ? ORDER BY id"
        rows = (row for deletes in (False, True) for row in self._execute(query, (RECORD_ACTION_DELETE, deletes)))
        return batch_items(map(_unpack_change, rows), _measure_change_bytes)

    def count_changes(self, *, written: bool) -> Counter[RecordAction.ValueType]:
        """Count the changed records by action: those `written` to the cluster, or else those in the draft."""
        table = "written" if written else "changes"
        query = f"SELECT action, count(*) FROM {table} GROUP BY action"  # noqa: S608
        return Counter(dict(self._execute(query)))

    def count_added_records(self) -> dict[int, int]:
        """Return the net number of records that the draft adds to each record cluster. It is negative for a loss."""
        rows = self._execute(
            "SELECT substr(id, 1, 2), sum((before = ?1) - (after = ?1)) FROM changes GROUP BY substr(id, 1, 2)",
            (_encode(None),),
        )
        return {int.from_bytes(key): count for key, count in rows}

    def list_changed_clusters(self) -> set[int]:
        """Return the record clusters with changes."""
        return {int.from_bytes(key) for (key,) in self._execute("SELECT DISTINCT substr(id, 1, 2) FROM changes")}

    def read_notes(self, action: RecordAction.ValueType) -> Iterator[PlanNote]:
        """Yield the notes with the given action, in record id order."""
        rows = self._execute("SELECT id, detail, is_later_work FROM notes WHERE action = ? ORDER BY id", (action,))
        return (PlanNote(_unpack_id(key), action, detail, bool(is_later_work)) for key, detail, is_later_work in rows)

    def count_notes(self) -> Counter[RecordAction.ValueType]:
        """Return the number of notes by action."""
        return Counter(dict(self._execute("SELECT action, count(*) FROM notes GROUP BY action")))

    # --- unique keys

    def add_unique_keys(self, rid: RID, index_name: str, keys: Iterable[bytes], *, claimed: bool) -> None:
        """Store the unique keys that a record claims or, if `claimed` is false, releases."""
        rows = ((key, claimed, _pack_id(rid), index_name) for key in keys)
        self._execute_many("INSERT INTO unique_keys VALUES (?, ?, ?, ?)", rows)

    def clear_unique_keys(self) -> None:
        """Forget all claimed and released keys."""
        self._execute("DELETE FROM unique_keys")

    def read_key_rivals(self) -> Iterator[tuple[str, RID, RID]]:
        """Yield `(index name, record, rival)` for duplicate claims. The rival is the claimant with the highest id."""
        rows = self._execute(
            "SELECT index_name, id, last_id FROM (SELECT key, max(id) AS last_id FROM unique_keys WHERE is_claimed"
            " GROUP BY key HAVING count(*) > 1) JOIN unique_keys USING (key) WHERE is_claimed AND id < last_id"
        )
        return ((index_name, _unpack_id(key), _unpack_id(other_key)) for index_name, key, other_key in rows)

    def read_key_handovers(self) -> Iterator[tuple[RID, RID]]:
        """Yield `(taker, giver)` for each unique key that moves from one changed record to another."""
        rows = self._execute(
            "SELECT new.id, old.id FROM unique_keys new JOIN unique_keys old USING (key)"
            " WHERE new.is_claimed AND NOT old.is_claimed"
        )
        return ((_unpack_id(new_key), _unpack_id(old_key)) for new_key, old_key in rows)

    def list_key_takers(self, giver: RID, index_name: str) -> list[RID]:
        """Return the records that claim the keys which `giver` releases in an index."""
        rows = self._execute(
            "SELECT new.id FROM unique_keys old CROSS JOIN unique_keys new USING (key)"
            " WHERE old.id = ? AND old.index_name = ? AND NOT old.is_claimed AND new.is_claimed",
            (_pack_id(giver), index_name),
        )
        return [_unpack_id(key) for (key,) in rows]

    def read_late_handovers(self) -> Iterator[tuple[RID, RID]]:
        """Yield `(taker, giver)` for each key that is released in a later stage than it is claimed."""
        rows = self._execute(
            "SELECT new.id, old.id FROM unique_keys new JOIN unique_keys old USING (key)"
            " JOIN needed taker ON taker.id = new.id JOIN needed giver ON giver.id = old.id"
            " WHERE new.is_claimed AND NOT old.is_claimed AND giver.stage > taker.stage"
        )
        return ((_unpack_id(new_key), _unpack_id(old_key)) for new_key, old_key in rows)

    def read_new_keys(self) -> Iterator[tuple[str, list[tuple[bytes, RID]]]]:
        """Yield `(index name, batch of (key, claimant))` for the claimed keys that no changed record releases."""
        rows = self._execute("SELECT index_name, key, min(id) FROM unique_keys GROUP BY key HAVING min(is_claimed)")
        for index_name, index_rows in groupby(rows, key=lambda row: row[0]):
            claims = ((key, _unpack_id(rid)) for _, key, rid in index_rows)
            # Overestimate the size, because a key can be six times as long when it is encoded as JSON.
            for batch in batch_items(claims, lambda claim: 8 * len(claim[0])):
                yield index_name, batch

    def set_key_owners(self, owners: Iterable[KeyOwner]) -> None:
        """Store the owners of DICTIONARY keys, replacing their earlier owners."""
        rows = [(key, None if rid is None else _ID.pack(*rid)) for key, rid in owners]
        self._write_rows("INSERT OR REPLACE INTO key_owners VALUES {}", rows)

    def read_key_owners(self) -> Iterator[KeyOwner]:
        """Yield each DICTIONARY key with its last owner."""
        rows = self._execute("SELECT key, id FROM key_owners")
        return ((key, None if rid is None else _ID.unpack(rid)) for key, rid in rows)

    def _write_rows(self, statement: str, rows: Sequence[Sequence[object]]) -> None:
        """Run a statement in which `{}` stands for a VALUES list. This is faster than one statement for each row."""
        if not rows:
            return
        placeholders = "(" + ",".join("?" * len(rows[0])) + ")"
        multi_row_statement = statement.format(",".join([placeholders] * _ROWS_PER_STATEMENT))
        remainder_start = len(rows) - len(rows) % _ROWS_PER_STATEMENT
        for start in range(0, remainder_start, _ROWS_PER_STATEMENT):
            self._execute(multi_row_statement, list(chain.from_iterable(rows[start : start + _ROWS_PER_STATEMENT])))
        # A statement for each length would waste memory, because cached statements keep their last parameters.
        self._execute_many(statement.format(placeholders), rows[remainder_start:])

    def _count(self, query: str, *values: object) -> int:
        return int(self._execute(query, values).fetchone()[0])


def batch_items[Item](
    items: Iterable[Item], measure_bytes: Callable[[Item], int] = lambda _: 0, *, max_count: int = 0
) -> Iterator[list[Item]]:
    """Yield items in batches, limited in count and bytes like one recovery step. `max_count` overrides the count."""
    batch: list[Item] = []
    size_bytes = 0
    for item in items:
        batch.append(item)
        size_bytes += measure_bytes(item)
        if len(batch) >= (max_count or RECOVERY_STEP_RECORDS) or size_bytes >= RECOVERY_STEP_BYTES:
            yield batch
            batch = []
            size_bytes = 0
    if batch:
        yield batch


def measure_task_bytes(task: PartTask) -> int:
    """Return the size of the bodies that a task holds."""
    if isinstance(task, LinkTask):
        return 0
    return len(task.record.body) + (len(task.reversal.latest.body) if task.reversal else 0)


def _measure_change_bytes(change: PlannedChange) -> int:
    return change.size_bytes + (len(change.before.body) if change.before else 0)


def _pack_id(rid: RID) -> bytes:
    return _ID.pack(*rid.parts)


# A stored task or trace repeats its id in each version of the record, and building an id is slow.
@functools.lru_cache(maxsize=1)  # noqa: TID251 - cheap
def _unpack_id(key: bytes) -> RID:
    return RID(*_ID.unpack(key))


def _build_decoder(stored_type: Any) -> Callable[[bytes], Any]:
    # RID is the only stored type that msgspec does not know.
    return msgspec.msgpack.Decoder(stored_type, dec_hook=lambda _, key: _unpack_id(key)).decode


_encode = msgspec.msgpack.Encoder(enc_hook=_pack_id).encode
_decode_record: Callable[[bytes], RawRecord | None] = _build_decoder(RawRecord | None)
_decode_task: Callable[[bytes], RecordTask] = _build_decoder(RecordTask)
_decode_trace: Callable[[bytes], RecordTrace] = _build_decoder(RecordTrace)
_EMPTY_TRACE = _encode(RecordTrace(None))


def _decode_traces(rows: Iterable[tuple[RID, bytes]]) -> Iterator[list[tuple[RID, RecordTrace]]]:
    for batch in batch_items(rows, lambda row: len(row[1])):
        yield [(rid, _decode_trace(trace)) for rid, trace in batch]


def _pack_change(change: PlannedChange) -> tuple[object, ...]:
    """Return a change as a row of the `changes` table."""
    rid, action, before, after = change
    return _pack_id(rid), action, int(after is not None and may_have_links(after)), _encode(before), _encode(after)


def _unpack_change(row: tuple[Any, ...]) -> PlannedChange:
    key, action, before, after = row
    return PlannedChange(_unpack_id(key), action, _decode_record(before), _decode_record(after))


def _unpack_record_task(row: tuple[Any, ...]) -> RecordTask:
    return _decode_task(row[0])


def _pack_link(link: LinkTask) -> tuple[bytes, str, bytes]:
    return _pack_id(link.vertex), link.bag, _pack_id(link.target)


def _unpack_link(row: tuple[Any, ...]) -> LinkTask:
    vertex, bag, target, times, at_most, _needed = row
    return LinkTask(_unpack_id(vertex), bag, _unpack_id(target), times, bool(at_most))
