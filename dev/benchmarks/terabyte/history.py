"""Writes the model: a node's checkpoint, its first backup, and a month of hourly snapshots and change files.

The first backup is real. All snapshots share its page table and its packs, and differ only in their log positions.
"""

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

import msgspec
from msgspec.structs import replace

from dev.benchmarks.terabyte.store import CountingStore
from dev.harness.archives import START_MS, make_change
from dev.harness.reference_segments import encode_segments
from quiesce.records.changes import ChangePosition
from quiesce.text import clock_ms
from quiesce.v1.changes_pb2 import Change, LogEvent
from quiesce.v1.databases_pb2 import DATABASE_STATE_ONLINE, Database, RecordCluster
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import Repository, markers
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.archive import Archive, ArchiveEnd
from quiesce_core.repository.archive.coverage import build_summary
from quiesce_core.repository.maintenance.garbage import WriterRegistration, find_unreusable_objects
from quiesce_core.repository.maintenance.summary import DrillRecord, put_drill_record
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot import containers
from quiesce_core.snapshot.manifest import Manifest, ManifestPosition, build_snapshot_id
from quiesce_core.snapshot.pages import PAGE_POSITIONS
from quiesce_node.store import CheckpointReader, Store, StoreLoader
from quiesce_node.worker.reuse import find_reusable_content
from quiesce_node.worker.snapshot import SnapshotBuilder, SnapshotRequest

CLUSTER_ID = "model"
DATABASE = "world"
POLICY = "hourly"
_DATABASE_ID = 1
_RECORD_CLUSTER = 9
# The log has one entry in each second, and steady writes give a change file every two seconds.
_FILE_INTERVAL_S = 2
# About 33 pages of one record fit into a pack of this size, as 33 full pages fit into a real pack.
_PACK_BYTES = 5_650
_SNAPSHOTS_PER_DRILL = 24


@dataclass(frozen=True)
class ModelSize:
    """The size of a model. The number of packs follows from the pages. The defaults stand for one terabyte."""

    pages: int = 1_000_000
    snapshots: int = 720
    files_per_snapshot: int = 1_800

    def scale(self, factor: float) -> ModelSize:
        """Return a model with this part of the pages, and of the history."""
        return ModelSize(round(self.pages * factor), max(round(self.snapshots * factor), 3), self.files_per_snapshot)

    @property
    def snapshot_interval_s(self) -> int:
        """The time between two snapshots, which is also the number of log entries between them."""
        return self.files_per_snapshot * _FILE_INTERVAL_S

    def get_position(self, number: int) -> ManifestPosition:
        """Return the log position of a snapshot. The oldest one has number 1."""
        index = number * self.snapshot_interval_s
        return ManifestPosition(1, index, START_MS + 1_000 * index, 1)

    @property
    def last_position(self) -> ManifestPosition:
        """The log position of the newest snapshot, and of the checkpoint."""
        return self.get_position(self.snapshots)


def write_checkpoint(directory: Path, size: ModelSize) -> None:
    """Write the checkpoint of a store that has one record in each page."""
    loader = StoreLoader(directory / "store")
    cluster = RecordCluster(id=_RECORD_CLUSTER, name="item", next_position=size.pages * PAGE_POSITIONS)
    loader.add_database(Database(name=DATABASE, id=_DATABASE_ID, state=DATABASE_STATE_ONLINE, clusters=[cluster]))

    def list_records() -> Iterator[tuple[int, int, int, bytes]]:
        for page in range(size.pages):
            text = hashlib.sha256(b"%d" % page).hexdigest()
            yield page * PAGE_POSITIONS, 1, 1, b'{"text":"%s"}' % text.encode()

    loader.load_records(_DATABASE_ID, _RECORD_CLUSTER, encode_segments(list_records()))
    loader.finish(size.last_position.index, size.last_position.term)
    store = Store(directory / "store")
    store.create_checkpoint(directory / "checkpoint")
    store.close()


def upload_snapshot(repository: Repository, directory: Path, size: ModelSize, snapshot_id: str) -> Manifest:
    """Do the work of a snapshot worker for the checkpoint, and return the draft of the manifest."""
    position = size.last_position
    WriterRegistration(repository, snapshot_id, clock_ms)
    reusable = find_reusable_content(
        repository, CLUSTER_ID, position, [DATABASE], print, find_unreusable_objects(repository)
    )
    with CheckpointReader(directory / "checkpoint") as source, patch.object(containers, "PACK_BYTES", _PACK_BYTES):
        builder = SnapshotBuilder(source, repository, reusable, Throttle(0), lambda _: None)
        draft = builder.run(SnapshotRequest(snapshot_id, CLUSTER_ID, 1, position), started_ms=position.time_ms)
    return replace(draft, ended_ms=position.time_ms, checkpoint_log_time_ms=position.time_ms, policy=POLICY)


def write_snapshots(repository: Repository, first: Manifest, size: ModelSize) -> None:
    """Replace the first snapshot by all snapshots of the model. A drill has verified one of each day.

    Retention has deleted an old snapshot for each of them, and has left a note about it.
    """
    repository.objects.delete(storage.format_manifest_name(first.snapshot_id))
    for number in range(1, size.snapshots + 1):
        position = size.get_position(number)
        time_ms = position.time_ms
        manifest = replace(
            first,
            snapshot_id=build_snapshot_id(time_ms, 0),
            log_position=position,
            checkpoint_log_time_ms=time_ms,
            started_ms=time_ms,
            ended_ms=time_ms,
        )
        repository.objects.put_if_absent(storage.format_manifest_name(manifest.snapshot_id), _seal_quickly(manifest))
        tombstone = markers.DeletionMarker(f"deleted-{number}", "the model", time_ms)
        markers.open_tombstones(repository.objects).add(tombstone.snapshot_id, tombstone)
        if number % _SNAPSHOTS_PER_DRILL == 0:
            drill = DrillRecord(
                drill_id=f"drill-{number}",
                snapshot_id=manifest.snapshot_id,
                content_id=manifest.content_id,
                verified=True,
                started_ms=time_ms,
                ended_ms=time_ms,
                parts={},
            )
            put_drill_record(repository, drill)


def _seal_quickly(manifest: Manifest) -> bytes:
    """Return a sealed manifest of the usual length. `encode_manifest` would take minutes for all of them."""
    prefix = b'{"checksum":"'
    fields = msgspec.json.format(msgspec.json.encode(manifest), indent=1).replace(b'": ', b'":')
    rest = b'",' + fields.removeprefix(b"{")
    checksum = containers.compute_digest(prefix + b"0" * 64 + rest).hex()
    return prefix + checksum.encode() + rest


class _UnmarkedArchive(Archive):
    """Writes no end marker for each file, because the next file would delete it."""

    def record_end(self, end: ArchiveEnd) -> None:
        """Do nothing."""


def write_change_files(store: CountingStore, size: ModelSize) -> None:
    """Write the archive up to a minute after the newest snapshot, with its summaries.

    Only one file of each minute has a change. Those after the newest snapshot have none, so its end can be restored.
    """
    repository = store.open_repository()
    last_index = size.last_position.index
    now_ms = START_MS
    archive = _UnmarkedArchive(repository, CLUSTER_ID, lambda: now_ms)
    end = archive.start(ChangePosition(0), START_MS)
    for index in range(_FILE_INTERVAL_S, last_index + 60, _FILE_INTERVAL_S):
        now_ms = START_MS + 1_000 * index
        changes = []
        if index <= last_index and index % size.snapshot_interval_s == 0:
            event = LogEvent(checkpoint_log_time_ms=now_ms)
            changes.append(Change(position=ChangePosition(index, 0).to_message(), time_ms=now_ms, event=event))
        elif index <= last_index and index % 60 == 0:
            changes.append(make_change(index))
        end = archive.append(end, changes, ChangePosition(index), now_ms)
        if end.number % archive_format.GROUP_FILES == 0:
            group = archive_format.get_group(end.number) - 1
            store.replace(archive_format.format_summary_name(CLUSTER_ID, group), build_summary(archive, group))
    Archive(repository, CLUSTER_ID).record_end(end)
