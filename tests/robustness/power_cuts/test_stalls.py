"""Housekeeping never syncs where clients would wait for it: under a lock that they need, or on the applier's thread.

This test cuts no power, and needs no root. It is here because it watches the fsyncs of real daemons.
"""

import os
from collections import Counter
from pathlib import Path

import pytest

from dev.harness import archiving
from dev.harness.cluster import Cluster
from dev.harness.sync_monitor import Sync, SyncMonitor
from dev.harness.waiting import until
from quiesce import Client
from quiesce.limits import INDEX_BUILD_BATCH_RECORDS, MEBIBYTE
from quiesce.records import create
from tests.support.e2e.people import DATABASE, make_database

# The marks of a thread.
IS_APPLIER = 1
HOLDS_STATE_LOCK = 2
# The thread opens, installs or closes a store, or creates a column family. RocksDB must sync for that.
IS_EXEMPT = 4

# Each node runs this at its start. A lock does not know its owner, so the state's private lock has to be wrapped.
_MARK_THREADS = f"""
import contextlib, ctypes, threading
from quiesce_node.raft.applier import Applier
from quiesce_node.repair.repairing_node import MissingStore
from quiesce_node.state import ReplicatedState
from quiesce_node.store.engine import Engine

hook = ctypes.PyDLL(None)

@contextlib.contextmanager
def mark_thread(mark):
    previous_marks = hook.get_thread_marks()
    hook.set_thread_marks(previous_marks | mark)
    try:
        yield
    finally:
        hook.set_thread_marks(previous_marks)

class MarkingLock:
    def __init__(self, lock):
        self.lock = lock

    def __enter__(self):
        self.lock.acquire()
        hook.set_thread_marks(hook.get_thread_marks() | {HOLDS_STATE_LOCK})

    def __exit__(self, *_):
        hook.set_thread_marks(hook.get_thread_marks() & ~{HOLDS_STATE_LOCK})
        self.lock.release()

def open_state(state, *arguments, open_unmarked=ReplicatedState.__init__, **options):
    open_unmarked(state, *arguments, **options)
    state._lock = MarkingLock(state._lock)

ReplicatedState.__init__ = open_state
Applier.process_next_item = mark_thread({IS_APPLIER})(Applier.process_next_item)
for owner, name in [
    (ReplicatedState, "__init__"),
    (ReplicatedState, "install_checkpoint"),
    (ReplicatedState, "close"),
    (MissingStore, "install_checkpoint"),
    (Engine, "create_change_family"),
]:
    setattr(owner, name, mark_thread({IS_EXEMPT})(getattr(owner, name)))
"""


def describe_stall(sync: Sync) -> str:
    """Return why clients wait for a sync, or an empty string if they do not."""
    causes = {
        "under the interpreter lock": sync.holds_gil,
        "under the state's lock": sync.thread_marks & HOLDS_STATE_LOCK,
        "on the applier's thread": sync.thread_marks & IS_APPLIER,
    }
    return ", ".join(cause for cause, applies in causes.items() if applies)


def write_64_mib(client: Client) -> None:
    database = client.create_database("bulk")
    for _ in range(64):
        database.write([create({"text": os.urandom(MEBIBYTE // 8).hex()}, class_name="V") for _ in range(4)])
    # This keeps the later steps short.
    client.drop_database("bulk")


@pytest.mark.timeout(600)
def test_clients_wait_for_no_sync_of_housekeeping(
    monitor: SyncMonitor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WATCHDOG_USEC", "3000000")
    # With a short log, a node that was down needs a state transfer. With a small reserve, compactions never pause.
    options = {"log-retention": "32MiB", "scrub-period": "20s", "disk-reserve": "64MiB"}
    cluster = Cluster(tmp_path, node_options=options)
    for daemon in cluster.nodes.values():
        daemon.add_startup_code(_MARK_THREADS, tmp_path / "startup")
    syncs: list[Sync] = []

    with monitor.observe(syncs.append), cluster, cluster.client(timeout_s=60) as client:
        node_pids = {daemon.pid for daemon in cluster.nodes.values()}
        # In an idle cluster, only the check before a ping of the watchdog syncs the store.
        syncs_at_start = len(syncs)
        until(lambda: any(sync.path.match("store-1/*.log") for sync in syncs[syncs_at_start:]), 60, "a watchdog ping")
        # An index on this many records is built from a checkpoint.
        make_database(client, INDEX_BUILD_BATCH_RECORDS + 1)

        node = cluster.followers()[0]
        follower = cluster.nodes[node]
        follower.kill()
        write_64_mib(client)
        cluster.start()
        node_pids.add(follower.pid)
        assert not (cluster.data(node) / "store" / "store-1").exists(), "the node has received a store"

        archiving.turn_on(cluster)
        with cluster.backups() as backups:
            backups.create().wait()
        client.database(DATABASE).create_property("Person", "name", "STRING")
        client.database(DATABASE).command("CREATE INDEX Person.name NOTUNIQUE")

        follower.stop()
        for table in cluster.data(node).glob("store/*/*.sst"):
            table.unlink()
        follower.start()
        node_pids.add(follower.pid)
        until(lambda: (status := cluster.status(node, client)) and status.repair.repairs, 200, "the repair")
        until(lambda: client.admin.status(cluster.leader()).proto.scrub.completed_ms, 200, "a complete scrub")

    node_syncs = [sync for sync in syncs if sync.pid in node_pids]
    exempt_stalls = {describe_stall(sync) for sync in node_syncs if sync.thread_marks & IS_EXEMPT}
    assert any(stall.count(",") == 2 for stall in exempt_stalls), "the hook recognizes all three causes"
    stalls = Counter(
        f"{sync.path.relative_to(tmp_path)}: {describe_stall(sync)}"
        for sync in node_syncs
        if describe_stall(sync) and not sync.thread_marks & IS_EXEMPT
    )
    assert not stalls, "\n".join(f"{count} syncs of {stall}" for stall, count in stalls.items())
