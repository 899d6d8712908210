"""A store in memory, as the worker reads it, and how to make a snapshot of it."""

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

import pytest
from hypothesis import strategies as st

from dev.harness.reference_segments import PAGE_POSITIONS, encode_page, encode_segments
from quiesce.errors import DamagedObject
from quiesce.internal.v1.checkpoints_pb2 import TakeSnapshotRequest
from quiesce.internal.v1.peer_pb2 import Account
from quiesce.text import clock_ms
from quiesce.v1.databases_pb2 import DATABASE_STATE_ONLINE, Database, RecordCluster
from quiesce_core._native import record_hash
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.maintenance.garbage import (
    WriterRegistration,
    find_unreusable_objects,
    find_writer_start_ms,
)
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.storage import BALLAST_FILE
from quiesce_core.snapshot.checksums import RecordTally, add_to_checksum
from quiesce_core.snapshot.manifest import Manifest, ManifestPosition
from quiesce_node.levels import LEVEL
from quiesce_node.store import Store, StoreLoader
from quiesce_node.store.keys import RECORD_HEADER
from quiesce_node.worker.programs import CheckpointTask
from quiesce_node.worker.reuse import find_reusable_content
from quiesce_node.worker.snapshot import SnapshotBuilder, SnapshotRequest
from quiesce_node.worker.walk import CheckpointWalk, SnapshotCounts, compute_content_id
from tests.support.sampling import sample


def make_checkpoint(root: Path, records: int) -> Path:
    """Create a store with one database in `root`, and return a checkpoint of it, at index 1000 of term 3."""
    loader = StoreLoader(root / "store")
    clusters = [RecordCluster(id=3, name="default", next_position=records)]
    loader.add_database(Database(name="world", id=4, state=DATABASE_STATE_ONLINE, clusters=clusters))
    loaded = ((n, 1, 1, b'{"n":%d,"text":"%s"}' % (n, b"x" * 200)) for n in range(records))
    loader.load_records(4, 3, encode_segments(loaded))
    loader.finish(1000, 3)
    store = Store(root / "store")
    store.create_checkpoint(root / "checkpoint")
    store.close()
    return root / "checkpoint"


@dataclass
class MemoryStore:
    """Records by (database id, cluster, position); page stamps as the store keeps them."""

    definitions: list[Database] = field(default_factory=list)
    records: dict[tuple[int, int, int], tuple[int, int, bytes]] = field(default_factory=dict)
    stamps: dict[tuple[int, int, int], int] = field(default_factory=dict)
    last_versions: dict[tuple[int, int, int], int] = field(default_factory=dict)
    index: int = 10
    term: int = 2
    level: int = LEVEL
    next_database: int = 1
    pages_read: list[tuple[int, int, int]] = field(default_factory=list)
    # What the checksums cover, if the records were changed behind the state machine.
    hashed_records: dict[tuple[int, int, int], tuple[int, int, bytes]] | None = None

    @property
    def applied(self) -> tuple[int, int]:
        return (self.index, self.term)

    def add_database(self, database: Database) -> int:
        added = Database()
        added.CopyFrom(database)
        added.id = len(self.definitions) + 1
        self.definitions.append(added)
        return added.id

    def put(self, database_id: int, cluster: int, position: int, body: bytes | None, version: int = 0) -> None:
        """Write one record, or delete it, at the next index. By default, its version rises as in a real store."""
        self.index += 1
        self.stamps[database_id, cluster, position // PAGE_POSITIONS] = self.index
        if body is None:
            self.records.pop((database_id, cluster, position), None)
        else:
            key = database_id, cluster, position
            self.last_versions[key] = version or self.last_versions.get(key, 0) + 1
            self.records[key] = (self.last_versions[key], 1, body)

    def list_databases(self) -> list[Database]:
        return list(self.definitions)

    def list_dictionary_clusters(self, database: Database) -> set[int]:
        return set()

    def iter_owner_pages(self, database: Database, on_read: Callable[[int], None]) -> list[tuple[int, bytes]]:
        return []

    def list_accounts(self) -> list[Account]:
        return []

    def read_tallies(self, database: Database) -> dict[int, RecordTally]:
        hashes: dict[int, list[int]] = {}
        for (database_id, cluster, position), (version, kind, body) in (self.hashed_records or self.records).items():
            if database_id == database.id:
                hashes.setdefault(cluster, []).append(record_hash(position, RECORD_HEADER.pack(version, kind) + body))
        return {
            cluster: RecordTally(len(values), add_to_checksum(b"", sum(values))) for cluster, values in hashes.items()
        }

    def iter_occupied_pages(self, database_id: int) -> Iterator[tuple[int, int, int]]:
        pages = {(database, cluster, position // PAGE_POSITIONS) for database, cluster, position in self.records}
        return ((*page[1:], self.stamps.get(page, 0)) for page in sorted(pages) if page[0] == database_id)

    def iter_page_stamps(self, database_id: int) -> Iterator[tuple[int, int, int]]:
        for (database, cluster, page), stamp in sorted(self.stamps.items()):
            if database == database_id:
                yield cluster, page, stamp

    def iter_page_segments(self, database_id: int, cluster: int, page: int) -> Iterator[tuple[bytes, int]]:
        self.pages_read.append((database_id, cluster, page))
        positions = range(page * PAGE_POSITIONS, (page + 1) * PAGE_POSITIONS)
        found = ((position, self.records.get((database_id, cluster, position))) for position in positions)
        return encode_page(page, ((position, *record) for position, record in found if record is not None))


def build_sample_store(pages: int = 4, per_page: int = 20) -> MemoryStore:
    """Two databases with two clusters each, `pages` pages a cluster."""
    store = MemoryStore()
    for name in ("world", "atlas"):
        clusters = [
            RecordCluster(id=3, name="default", next_position=10_000),
            RecordCluster(id=9, name="city", next_position=20_000),
        ]
        database_id = store.add_database(Database(name=name, state=DATABASE_STATE_ONLINE, clusters=clusters))
        for cluster in (3, 9):
            for page in range(pages):
                for number in range(per_page):
                    body = b'{"name":"%s %d","n":%d}' % (name.encode() * 3, page, number * cluster)
                    store.put(database_id, cluster, page * PAGE_POSITIONS + number * 7, body, version=number + 1)
    return store


def take_snapshot(
    store: MemoryStore,
    repository: Repository | Path,
    snapshot_id: str,
    *,
    databases: tuple[str, ...] = (),
    cluster_id: str = "c1",
    node_id: int = 2,
    publish: bool = True,
    full: bool = False,
    cores: int = 1,
    writer_id: str = "",
    warnings: list[str] | None = None,
) -> tuple[Manifest, SnapshotCounts]:
    """Make a snapshot of the store as it is, as the worker's main function does. `writer_id` names its job."""
    opened = repository if isinstance(repository, Repository) else open_repository(repository, create=True)
    at = ManifestPosition(store.term, store.index, 1_700_000_000_000, 5)
    names = databases or tuple(database.name for database in store.list_databases())
    WriterRegistration(opened, writer_id or snapshot_id, clock_ms)
    known = find_reusable_content(
        opened,
        cluster_id,
        at,
        names,
        ([] if warnings is None else warnings).append,
        find_unreusable_objects(opened),
        full=full,
        job_started_ms=find_writer_start_ms(opened.objects, [writer_id]),
    )
    maker = SnapshotBuilder(store, opened, known, Throttle(0), lambda counts: None, cores)
    request = SnapshotRequest(snapshot_id, cluster_id, node_id, at, databases, "test")
    manifest = maker.run(request, started_ms=1_700_000_000_000 + store.index)
    if publish:
        opened.publish_manifest(manifest)
    return manifest, maker.counts


def take_snapshot_with_delta(store: MemoryStore, repository: Repository | Path, snapshot_id: str) -> Manifest:
    """Make the only snapshot of a repository. The first page of `world` gets a record, and is a delta."""
    opened = repository if isinstance(repository, Repository) else open_repository(repository, create=True)
    store.put(1, 3, 1, b'{"text":"%s"}' % Random(1).randbytes(200).hex().encode())
    earlier, _ = take_snapshot(store, opened, "earlier")
    store.put(1, 3, 0, store.records[1, 3, 0][2])
    manifest, _ = take_snapshot(store, opened, snapshot_id)
    opened.objects.delete(storage.format_manifest_name("earlier"))
    opened.objects.delete(storage.format_table_name(earlier.table.digest))
    assert manifest.totals.delta_pages == 1
    return manifest


def list_object_files(root: Path) -> list[Path]:
    return sorted(path for path in root.rglob("*") if path.is_file() and path.name != BALLAST_FILE)


def check_byte_flips(root: Path, check: Callable[[Path], None]) -> int:
    """Change one byte at a time of every object, and see that it is found and named. Return the number of changes."""
    count = 0
    for path in list_object_files(root):
        data = path.read_bytes()
        for place in sample(range(len(data)), 5):
            with path.open("r+b") as file:
                os.pwrite(file.fileno(), bytes([data[place] ^ (1 << place % 8)]), place)
            with pytest.raises(DamagedObject) as caught:
                check(root)
            assert caught.value.fields["object"] == str(path.relative_to(root)), place
            count += 1
            with path.open("r+b") as file:
                os.pwrite(file.fileno(), data[place : place + 1], place)
    check(root)
    return count


RECORD_CHANGES = st.lists(
    st.tuples(
        st.sampled_from([1, 2]),
        st.sampled_from([3, 9]),
        st.integers(0, 5 * PAGE_POSITIONS),
        st.none() | st.binary(min_size=1, max_size=30),
    ),
    max_size=8,
)


def compute_verified_content_id(store: MemoryStore, names: tuple[str, ...] = (), index: int = 0) -> str:
    at = ManifestPosition(store.term, index or store.index, 5, 5)
    return compute_content_id(CheckpointWalk(store, None, Throttle(0), lambda _: None), at, names)


def build_worker_task(checkpoint: Path, repository: Path, **fields: Any) -> CheckpointTask[TakeSnapshotRequest]:
    """Return the task for a snapshot of `make_checkpoint`. `fields` are those of the request."""
    defaults: dict[str, Any] = {"snapshot_id": "s1", "repository": str(repository)}
    request = TakeSnapshotRequest(**defaults | fields)
    return CheckpointTask(
        request, checkpoint, ManifestPosition(3, 1000, 5, 7), node_id=2, cluster_id="c1", software="test"
    )
