"""Restores in worker processes. The limits are so low that even a few pages are split into many tasks."""

import itertools
import os
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from quiesce.errors import DamagedObject, IndexNotRestored, RepositoryUnreachable, RestoreWorkerFailed
from quiesce.records import RID, create_edge
from quiesce.v1.changes_pb2 import StandbySource
from quiesce.v1.databases_pb2 import Database, IndexDefinition, IndexField
from quiesce.v1.node_pb2 import RestoreExclusions, RestoreProgress, RestoreStep
from quiesce_core.repository import DirectoryStore, Repository, open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.snapshots.pack_reads import PARALLEL_REQUESTS
from quiesce_node.offline.restore import restore_node
from quiesce_node.store import keys
from quiesce_node.store.engine import META
from tests.support.nodes import entries
from tests.support.nodes.directories import list_open_files
from tests.support.nodes.entries import Replica, alter, body, create, new_class, new_database, new_index, write
from tests.support.nodes.original_and_restored import stored_state
from tests.support.nodes.snapshots import build_sample_store, take_snapshot
from tests.support.repository.archived import ArchivedReplica
from tests.support.repository.timeouts import set_store_timeouts

MEMBERS = {1: "127.0.0.1:1"}
Processes = list[subprocess.Popen[bytes]]
# The record cluster of the first class in a database.
FIRST = 6


@pytest.fixture
def processes(monkeypatch: pytest.MonkeyPatch) -> Iterator[Processes]:
    """Record the workers, and check that none is left after the test."""
    start_process = subprocess.Popen
    started: Processes = []

    def record_process(*arguments: Any, **options: Any) -> subprocess.Popen[bytes]:
        started.append(start_process(*arguments, **options))
        return started[-1]

    monkeypatch.setattr(subprocess, "Popen", record_process)
    yield started
    assert all(process.returncode is not None for process in started)


@pytest.fixture
def workers(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> Iterator[Processes]:
    """Make even a tiny restore use its workers."""
    monkeypatch.setattr("quiesce_node.offline.restore.BYTES_PER_WORKER", 1)
    monkeypatch.setattr("quiesce_core.daemon.process_pool.MIN_TASK_BYTES", 1)
    yield processes
    assert processes


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    opened = open_repository(tmp_path / "repository", create=True)
    take_snapshot(build_sample_store(), opened, "s1")
    return opened


def restore(
    directory: Path, repository: Repository, progress: Callable[[RestoreProgress], None] | None = None, **options: Any
) -> None:
    restore_node(directory / "node", repository, "s1", 1, "c2", MEMBERS, progress, **{"workers": 2} | options)


def test_small_restore_starts_no_process(repository: Repository, tmp_path: Path, processes: Processes) -> None:
    restore(tmp_path, repository, workers=8)
    assert not processes


@pytest.mark.extended
@pytest.mark.usefixtures("workers")
def test_workers_merge_all_kinds_of_changes_from_an_encrypted_repository(tmp_path: Path) -> None:
    key = generate_key()
    create_repository(str(tmp_path / "repository"), {"test": key}, 1)
    with closing(ArchivedReplica(tmp_path, open_repository(tmp_path / "repository", key=key))) as source:
        # A standby has a `system` database, which takes the first free id.
        source.apply_ok(new_database("system"))
        for name in ("people", "other"):
            indexes = (
                new_index("A", "id"),
                new_index("A", "k", kind="DICTIONARY"),
                new_index("A", "g", kind="NOTUNIQUE"),
            )
            source.apply_ok(new_database(name), alter(new_class("A", super_classes=["V"]), *indexes, database=name))
            records = (create("A", id=str(n * 7 % 3_500), k=str(n % 50), g=str(n % 2)) for n in range(500))
            source.apply_ok(write(*records, database=name))
        source.apply_ok(write(*(create("A", id=f"more {n}", k=str(n % 70)) for n in range(3_000))))
        source.back_up("s1")

        # One page grows to several segments, one is emptied, one stays unchanged, and one is new.
        large = (entries.update(FIRST, n, body("A", id=f"large {n}", k="3", text="x" * 1_000_000)) for n in range(5))
        source.apply_ok(*map(write, large))
        source.apply_ok(write(*(entries.delete(FIRST, position) for position in range(1_024, 2_048))))
        source.apply_ok(write(*(create("A", id=f"new {n}") for n in range(700))))
        edges = (create_edge(RID(FIRST, 9), RID(FIRST, 3_100 + n), class_name="E") for n in range(100))
        until = source.apply_ok(write(*edges))
        source.write_file()

        progress = RestoreProgress()
        standby = StandbySource(cluster_id="c1", timeline_id="c1")
        restore(tmp_path, source.repository, progress.CopyFrom, until=until, standby=standby)
        restored = Replica(tmp_path / "node")
        with closing(restored.state):
            assert stored_state(restored) == stored_state(source.replica)
            # The promotion of a standby needs this. No record was written more than twice.
            highest_version = restored.state.store.engine.get(META, keys.highest_version_key(2, FIRST))
            assert highest_version == keys.VERSION_VALUE.pack(2)
    assert progress.pages_done == progress.pages_total
    assert progress.records == progress.records_checked == 2 * 500 + 3_000 - 1_024 + 700 + 100


@pytest.mark.extended
@pytest.mark.usefixtures("workers")
def test_damage_names_the_pack_and_the_remedy(repository: Repository, tmp_path: Path) -> None:
    table = repository.read_table(repository.read_manifest("s1"))
    [pack] = (Path(repository.location) / "packs").rglob("*.pack")
    with pack.open("r+b") as file:
        os.pwrite(file.fileno(), bytes(8), table.rows[-1].offset + 20)
    with pytest.raises(DamagedObject, match=f"{pack.name}.*--without-database world"):
        restore(tmp_path, repository)
    restore(tmp_path, repository, exclusions=RestoreExclusions(databases=["world"]))


@pytest.mark.extended
@pytest.mark.usefixtures("workers")
def test_duplicate_key_in_the_ranges_of_two_workers_is_found(tmp_path: Path) -> None:
    store = build_sample_store(pages=0)
    database: Database = store.definitions[0]
    database.classes.append(new_class("A", cluster_ids=[3]).create_class)
    fields = [IndexField(name="n", key_type="LONG")]
    database.indexes.append(IndexDefinition(id=1, name="A.n", type="UNIQUE", class_name="A", fields=fields))
    database.indexes[0].maintained = True
    for page, key in enumerate((1, 2, 3, 2)):
        store.put(database.id, 3, page * 1024, body("A", n=key))
    repository = open_repository(tmp_path / "repository", create=True)
    take_snapshot(store, repository, "s1")
    with pytest.raises(IndexNotRestored, match=r"#3:1024 and #3:3072.*--without-index world/A\.n"):
        restore(tmp_path, repository)


@pytest.mark.extended
@pytest.mark.parametrize("step", ["RESTORE_STEP_LOAD", "RESTORE_STEP_INDEX", "RESTORE_STEP_CHECK"])
def test_killed_workers_fail_the_restore(repository: Repository, tmp_path: Path, workers: Processes, step: str) -> None:
    def kill_workers(progress: RestoreProgress) -> None:
        if progress.step == RestoreStep.Value(step):
            for process in workers:
                process.kill()

    with pytest.raises(RestoreWorkerFailed, match="code -9") as failure:
        restore(tmp_path, repository, kill_workers)
    # The error is still referenced, as it is in a node, and must not keep deleted files open.
    assert list_open_files(tmp_path / "node") == [], failure
    assert not list((tmp_path / "node").iterdir())


@pytest.mark.extended
def test_restore_can_be_cancelled_while_its_workers_hang(
    repository: Repository, tmp_path: Path, workers: Processes
) -> None:
    class Cancelled(Exception):
        pass

    reports = iter(range(4))

    def suspend_workers_and_cancel_later(_: RestoreProgress) -> None:
        for process in workers:
            process.send_signal(signal.SIGSTOP)
        # Only two reports come before the workers' first tasks: one for each database.
        if next(reports, None) is None:
            raise Cancelled

    with pytest.raises(Cancelled):
        restore(tmp_path, repository, suspend_workers_and_cancel_later)


class HangingStore(DirectoryStore):
    """Once `is_hanging` is set, reads of packs wait for `released`."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.is_hanging = False
        self.released = threading.Event()
        self.waiting_requests: list[str] = []

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        if self.is_hanging:
            self.waiting_requests.append(name)
            self.released.wait(60)
        return super().get_range(name, offset, length)


@pytest.mark.extended
@pytest.mark.usefixtures("workers")
@pytest.mark.promise("P23", fault="the repository hangs while several workers restore")
def test_workers_share_one_limit_of_requests_and_report_a_hanging_repository(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Each page gets a pack, and so a request, of its own.
    monkeypatch.setattr("quiesce_core.snapshot.containers.PACK_BYTES", 1)
    take_snapshot(build_sample_store(pages=9), tmp_path / "repository", "s1")
    set_store_timeouts(monkeypatch, silence_s=1, hang_s=3)
    store = HangingStore(tmp_path / "repository")
    reports = itertools.count(1)

    def hang_after_definitions(_: RestoreProgress) -> None:
        # The parent reports once after each database's definition, and the workers read all other pages.
        store.is_hanging = next(reports) >= 2

    try:
        with pytest.raises(RepositoryUnreachable, match="has not responded"):
            restore(tmp_path, open_repository(tmp_path / "repository", store=store), hang_after_definitions)
        assert len(store.waiting_requests) == PARALLEL_REQUESTS
    finally:
        store.released.set()
