"""Which thread does the work of a checkpoint, and what the sender of a state transfer makes of one."""

import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from quiesce.errors import DamagedStore
from quiesce_node.store import CheckpointReader
from quiesce_node.store.engine import RECORDS, KeyRange
from quiesce_node.store.provenance import read_provenance
from quiesce_node.store.store import StoreFileSystem
from quiesce_node.store.verification import verify_store_file
from quiesce_node.worker.trimming import trim_checkpoint
from tests.support.nodes.entries import (
    Replica,
    acquire_backup_lease,
    checkpoint_command,
    create_in,
    new_database,
    release_backup_lease,
)

# The index of the entry that follows those of the fixture.
EPOCH = 3


class BackgroundThread:
    """Collects the work of the background thread, so that a test decides when it runs."""

    def __init__(self, replica: Replica) -> None:
        self._work: list[Callable[[], None]] = []
        replica.state.hooks = replace(replica.state.hooks, run_in_background=self._work.append)

    def run(self) -> None:
        while self._work:
            self._work.pop(0)()


@pytest.fixture
def replica(tmp_path: Path) -> Replica:
    replica = Replica(tmp_path / "node")
    # A compaction would add and remove tables while a test compares them.
    replica.state.store.engine.set_compactions_paused(True)
    replica.apply_ok(new_database())
    add_table(replica)
    return replica


def add_table(replica: Replica) -> None:
    replica.write(create_in(3, b"{}"))
    replica.state.store.engine.flush()


def list_linked_tables(replica: Replica) -> set[str]:
    return {path.name for path in replica.state.checkpoints.directory.glob("*/*.sst")}


def count_records(checkpoint: Path) -> int:
    with CheckpointReader(checkpoint) as reader:
        [database] = reader.list_databases()
        return sum(count for _, _, count in reader.iter_verified_segments(database.id, 3))


def test_applier_links_only_the_new_tables_and_deletes_none(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    checkpoints = replica.state.checkpoints
    background = BackgroundThread(replica)
    replica.apply_ok(acquire_backup_lease(1))
    assert (checkpoints.is_preparing, list_linked_tables(replica)) == (True, set())
    background.run()
    old_tables = replica.state.store.engine.list_table_names()
    assert (checkpoints.is_preparing, list_linked_tables(replica)) == (False, old_tables)

    add_table(replica)
    linked_names = set()

    def link(source: str, target: str, real_link: Callable[[str, str], None] = os.link) -> None:
        linked_names.add(Path(source).name)
        real_link(source, target)

    monkeypatch.setattr(os, "link", link)
    replica.apply_ok(checkpoint_command(EPOCH))
    assert linked_names.isdisjoint(old_tables)
    assert count_records(checkpoints.get_path(EPOCH)) == 2

    replica.apply_ok(release_backup_lease(EPOCH))
    assert checkpoints.list_epochs() == []
    assert list_linked_tables(replica) > old_tables
    background.run()
    assert list(checkpoints.directory.iterdir()) == []


def test_applier_does_not_wait_for_a_thread_that_has_not_started(replica: Replica) -> None:
    checkpoints = replica.state.checkpoints
    background = BackgroundThread(replica)
    replica.apply_ok(acquire_backup_lease(1))
    replica.apply_ok(checkpoint_command(EPOCH))
    assert not checkpoints.is_preparing
    add_table(replica)
    background.run()
    assert list(checkpoints.directory.iterdir()) == [checkpoints.get_path(EPOCH)]
    assert count_records(checkpoints.get_path(EPOCH)) == 1


@pytest.mark.parametrize("command", [checkpoint_command(EPOCH), release_backup_lease(EPOCH)], ids=["skip", "release"])
def test_links_are_removed_if_the_node_takes_no_checkpoint(replica: Replica, command) -> None:
    replica.apply_ok(acquire_backup_lease(2))
    assert list_linked_tables(replica)
    replica.apply_ok(command)
    assert list(replica.state.checkpoints.directory.iterdir()) == []


def test_links_to_a_replaced_store_are_not_used(replica: Replica, tmp_path: Path) -> None:
    """The tables of the new store have the same names, but other contents."""
    leader = Replica(tmp_path / "leader", node_id=2)
    leader.apply_ok(new_database())
    add_table(leader)
    for node in (replica, leader):
        node.apply_ok(acquire_backup_lease(1))
    add_table(leader)
    leader.state.create_checkpoint(tmp_path / "sent")
    replica.state.install_checkpoint(tmp_path / "sent")
    replica.apply_ok(checkpoint_command(EPOCH))
    assert count_records(replica.state.checkpoints.get_path(EPOCH)) == 2


def test_both_stores_of_a_transfer_record_their_origin(replica: Replica, tmp_path: Path) -> None:
    metadata = replica.state.create_checkpoint(tmp_path / "sent")
    for directory in (tmp_path / "sent", replica.state.store.engine.directory):
        origins = read_provenance(directory, StoreFileSystem()).origins
        assert {store_id: origin.index for store_id, origin in origins.items()} == {"1/store-1": metadata.index}


async def test_trimmed_checkpoint_has_only_the_files_that_a_receiver_needs(replica: Replica, tmp_path: Path) -> None:
    store = replica.state.store
    checkpoint = tmp_path / "sent"
    pending = store.begin_checkpoint(checkpoint)
    pending.link_tables()
    add_table(replica)
    store.engine.compact_range(KeyRange(RECORDS, b"", b"\xff" * 20))
    (store.engine.directory / "999999.sst").write_bytes(b"a compaction is still writing this")
    replica.write(create_in(3, b"{}"))
    pending.complete()
    index, _ = replica.state.applied
    replica.write(create_in(3, b"{}"))

    await trim_checkpoint(1, checkpoint, index)

    assert {path.name for path in checkpoint.glob("*.sst")} == store.engine.list_table_names()
    newest_wal = max(checkpoint.glob("*.log"))
    assert (newest_wal.stem.isdigit(), newest_wal.stat().st_nlink) == (True, 1)
    for path in checkpoint.iterdir():
        verify_store_file(path)
    assert count_records(checkpoint) == 3


async def test_checkpoint_of_a_store_that_lost_its_newest_writes_is_not_sent(replica: Replica, tmp_path: Path) -> None:
    store = replica.state.store
    replica.write(create_in(3, b"{}"))
    max(store.engine.directory.glob("*.log")).unlink()
    index, _ = store.create_checkpoint(tmp_path / "sent").applied
    with pytest.raises(DamagedStore, match=f"ends at log entry {index - 1} instead of {index}"):
        await trim_checkpoint(1, tmp_path / "sent", index)
