"""Control tests showing that the harness detects unsynced data, and tests of fsyncs that no scenario isolates."""

import contextlib
import subprocess
import sys
from pathlib import Path

import pytest

from dev.harness.sync_monitor import SyncMonitor
from quiesce_core.base.durable_files import write_durably
from quiesce_node.raft.disk import Disk
from quiesce_node.store.engine import RECORDS
from quiesce_node.store.store import StoreFileSystem
from tests.robustness.power_cuts.machine import Machine
from tests.robustness.power_cuts.sync_audit import SyncAudit

# This script exits without closing the store, because closing would flush it.
_WRITE_TO_STORE = """
import os, pathlib, sys
from quiesce_node.store.engine import RECORDS
from quiesce_node.store.store import StoreFileSystem

engine = StoreFileSystem().open_engine(pathlib.Path(sys.argv[1]))
batch = engine.create_batch()
engine.add_changes(batch, {RECORDS: {b"synced": b"value"}})
engine.write(batch)
engine.sync()
os._exit(0)
"""


@pytest.mark.parametrize("commit_journal", [False, True])
def test_cut_loses_unsynced_data(machine: Machine, tmp_path: Path, commit_journal: bool) -> None:
    disk = machine.add_disk(tmp_path / "disk")
    for name in ("appended", "old-name"):
        write_durably(disk / name, b"synced")
    with (disk / "appended").open("ab") as file:
        file.write(b", and more")
    (disk / "unsynced").write_bytes(b"lost")
    (disk / "old-name").rename(disk / "new-name")

    machine.cut_power(commit_journal=commit_journal)

    files = {path.name: path.read_bytes().rstrip(b"\0") for path in disk.iterdir() if path.is_file()}
    if commit_journal:
        assert files == {"appended": b"synced", "new-name": b"synced", "unsynced": b""}
    else:
        assert files == {"appended": b"synced", "old-name": b"synced"}


def test_audit_finds_unsynced_contents_and_names(monitor: SyncMonitor, tmp_path: Path) -> None:
    script = "mkdir good bad; echo 1 > good/file; echo 2 > bad/file; sync good/file good ."
    with contextlib.closing(SyncAudit(tmp_path)) as audit, monitor.observe(lambda sync: audit.record_sync(sync.path)):
        subprocess.run(["/bin/sh", "-c", script], cwd=tmp_path, check=True)
        assert audit.find_unsynced_changes().keys() == {"bad", "bad/file"}


def test_truncated_log_stays_truncated(machine: Machine, tmp_path: Path) -> None:
    segment = machine.add_disk(tmp_path / "disk") / "segment"
    write_durably(segment, b"record, torn tail")
    Disk().truncate(segment, len(b"record"))
    machine.cut_power()
    assert segment.read_bytes() == b"record"


def test_renamed_segment_keeps_its_name(machine: Machine, tmp_path: Path) -> None:
    disk = machine.add_disk(tmp_path / "disk")
    write_durably(disk / "segment.new", b"header")
    Disk().rename(disk / "segment.new", disk / "segment")
    machine.cut_power()
    assert (disk / "segment").exists()


def test_synced_store_keeps_its_writes(machine: Machine, tmp_path: Path) -> None:
    """The Raft log is compacted after this sync, so the store then has the only copy."""
    directory = machine.add_disk(tmp_path / "disk") / "store"
    subprocess.run([sys.executable, "-c", _WRITE_TO_STORE, directory], check=True)
    machine.cut_power()
    with contextlib.closing(StoreFileSystem().open_engine(directory)) as engine:
        assert engine.get(RECORDS, b"synced") == b"value"
