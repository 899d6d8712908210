"""Writes changes into the archive of a repository, without a cluster and without an archiver."""

from collections.abc import Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any

import lz4.frame
import msgspec

from quiesce.records.changes import ChangePosition, derive_statement_id
from quiesce.v1.changes_pb2 import Change, ClusterChange
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.archive_format import measure_header
from quiesce_core.repository.archive.window import Timeline, compute_window
from quiesce_core.repository.storage.storage import CHANGES, SNAPSHOTS, SUMMARIES, TABLES, DirectoryStore, ObjectInfo
from quiesce_core.snapshot.manifest import Manifest, ManifestPosition, SourceState, TableSummary, Totals
from quiesce_core.snapshot.pages import PageTable, compute_table_content_id
from quiesce_node.levels import LEVEL

START_MS = 1_800_000_000_000


def get_position(change: Change) -> ChangePosition:
    return ChangePosition.from_message(change.position)


def make_change(
    index: int, positions: Sequence[int] = (0,), *, statement_id: int = 0, user: str = "", database_id: int = 1
) -> Change:
    """Return an update of records in record cluster 9. Entry `index` is that many seconds after START_MS."""
    count = len(positions)
    cluster = ClusterChange(
        cluster=9,
        class_name="Item",
        positions=positions,
        versions=[index] * count,
        kinds=[1] * count,
        created=[False] * count,
        bodies=[b'{"n":%d}' % index] * count,
    )
    return Change(
        position=ChangePosition(index, 0).to_message(),
        time_ms=START_MS + index * 1000,
        database_id=database_id,
        database=f"db{database_id}",
        user=user,
        statement_id=statement_id or derive_statement_id(index, 0),
        clusters=[cluster],
    )


def write_archive(
    repository: Repository,
    cluster_id: str,
    changes: Sequence[Change],
    *,
    after: ChangePosition = ChangePosition(0),  # noqa: B008 - immutable
    after_ms: int = 0,
    until: ChangePosition | None = None,
    commands_per_file: int = 3,
) -> Archive:
    """Append changes to an archive. A new one begins after `after`, at `after_ms` or a second before the first change.

    A last, empty file reaches `until` (default: the end of the last change's entry), a second after the last change.
    """
    archive = Archive(repository, cluster_id, lambda: changes[-1].time_ms)
    end = archive.read_end() or archive.start(after, after_ms or max(changes[0].time_ms - 1000, 0))
    commands = [list(command) for _, command in groupby(changes, get_position)]
    for first in range(0, len(commands), commands_per_file):
        batch = commands[first : first + commands_per_file]
        last = batch[-1][-1]
        end = archive.append(end, [change for command in batch for change in command], get_position(last), last.time_ms)
    archive.append(end, [], until or ChangePosition(end.position.log_index), end.time_ms + 1000)
    return archive


def read_timeline(archive: Archive) -> Timeline:
    return compute_window(archive.repository).get_timeline(archive.timeline_id)


def publish_empty_snapshot(repository: Repository, cluster_id: str, index: int, **fields: Any) -> Manifest:
    """Publish a complete snapshot without databases, with the time that `make_change` gives this index."""
    digest, size = repository.put_table(table := PageTable([], [], []))
    time_ms = START_MS + index * 1000
    manifest = Manifest(
        snapshot_id=f"{cluster_id}-{index}",
        cluster_id=cluster_id,
        cluster_name=cluster_id,
        source=SourceState(LEVEL, 1, [], 0),
        node_id=1,
        log_position=ManifestPosition(1, index, time_ms, 1),
        content_id=compute_table_content_id(table),
        complete=True,
        databases=[],
        table=TableSummary(digest, size, 0),
        packs=[],
        totals=Totals(0, 0, 0, 0, 0, 0, 0, 0, 0),
        base=None,
        started_ms=time_ms,
        ended_ms=time_ms,
    )
    repository.publish_manifest(manifest := msgspec.structs.replace(manifest, **fields))
    return manifest


def read_plain_text(repository: Repository, folders: Sequence[str] = (CHANGES, SUMMARIES, TABLES, SNAPSHOTS)) -> bytes:
    """Return the decrypted objects in some folders. The frames of an archive are also decompressed."""
    parts = []
    for folder in folders:
        for info in repository.objects.list_objects(folder):
            parts.append(data := repository.objects.get(info.name))
            if folder in (CHANGES, SUMMARIES):
                parts.append(lz4.frame.decompress(data[measure_header(data) :]))
    return b"".join(parts)


class MemoryObjects(DirectoryStore):
    """The objects of a repository in memory, for archives of many thousand files."""

    def __init__(self, name: str) -> None:
        super().__init__(Path(name))
        self.objects: dict[str, bytes] = {}
        self.repository = Repository(self, name)
        self.repository.needs_pins = False

    def put_if_absent(self, name: str, data: bytes) -> bool:
        if is_new := name not in self.objects:
            self.replace(name, data)
        return is_new

    def replace(self, name: str, data: bytes) -> None:
        self.objects[name] = bytes(data)

    def get(self, name: str, limit: int = 0) -> bytes:
        if name not in self.objects:
            raise FileNotFoundError(name)
        return self.objects[name]

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        return self.get(name)[offset : offset + length]

    def get_size(self, name: str) -> int:
        return len(self.get(name))

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        prefix += "/"
        return iter([ObjectInfo(name, len(data)) for name, data in self.objects.items() if name.startswith(prefix)])

    def list_folders(self, prefix: str) -> list[str]:
        return sorted({info.name[len(prefix) + 1 :].partition("/")[0] for info in self.list_objects(prefix)})

    def delete(self, name: str) -> None:
        self.objects.pop(name, None)
