"""Nodes with failing, corrupt or slow disks exit, repair themselves or are avoided. No acknowledged write is lost."""

import subprocess
from pathlib import Path

import grpc
import pytest
from rocksdict import BottommostLevelCompaction, CompactOptions, Rdict

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.paths import program
from dev.harness.waiting import until
from quiesce import Client, create
from quiesce.errors import DiskFailed, ExitCode, OutOfService
from quiesce.rpc import from_rpc_error
from quiesce.v1 import node_pb2, records_pb2, records_pb2_grpc
from tests.support.e2e.people import DATABASE, advanced, check_all, contents, hammer, make_database
from tests.support.e2e.raw import blocking_channel

pytestmark = [pytest.mark.timeout(240)]


@pytest.fixture(scope="session")
def shim(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A library that makes system calls fail. It is compiled here."""
    compiler = program("cc", "a C compiler")
    library = tmp_path_factory.mktemp("shim") / "faults.so"
    source = Path(__file__).with_name("faults.c")
    subprocess.run(
        [compiler, "-std=c23", "-shared", "-fPIC", "-O1", "-o", str(library), str(source), "-ldl"], check=True
    )
    return library


@pytest.mark.long
@pytest.mark.parametrize(("fault", "verdict"), [("delay", "is slow"), ("hang", "is not responding")])
def test_leader_with_slow_disk_is_named_and_avoided(
    tmp_path: Path, shim: Path, monkeypatch: pytest.MonkeyPatch, fault: str, verdict: str
) -> None:
    rules = tmp_path / "rule"
    monkeypatch.setenv("LD_PRELOAD", str(shim))
    monkeypatch.setenv("FAULT_RULE", str(rules))
    with Cluster(tmp_path) as cluster, cluster.client(timeout_s=60) as client:
        make_database(client)
        node = cluster.leader()
        writers = hammer(client, 1)
        rules.write_text(f"{fault} {cluster.data(node)}/raft/ .log")

        def has_stepped_back() -> bool:
            status = client.admin.status(cluster.members[node]).proto
            return status.leader_id != node and status.serving != node_pb2.SERVING_STATE_SERVING

        def is_named() -> bool:
            output = quiesce("status", "--coordinator", cluster.coordinator_address).output
            return f"The disk of node {node} {verdict}." in output and str(cluster.data(node)) in output

        try:
            until(has_stepped_back, 30, "the node neither leads nor serves")
            advanced(writers)
            until(is_named, 30, "the status names the disk", every_s=1)
        finally:
            rules.unlink()
            for writer in writers:
                writer.end()
        cluster.wait_until_serving()
        assert [writer.failures for writer in writers] == [[]]
        check_all(writers, contents(client))


@pytest.mark.long
@pytest.mark.parametrize(
    ("rule", "flushes", "named"),
    [
        ("sync /raft/ .log", False, "fdatasync"),
        ("write /raft/ .log", False, "write"),
        ("sync /store- .log", True, "/store-"),
        ("sync /store- .sst", True, "/store-"),
    ],
    ids=["fsync of the log", "write to the log", "fsync of the WAL", "fsync of a table"],
)
def test_disk_error_stops_node_without_data_loss(
    cluster: Cluster, people: Client, shim: Path, monkeypatch: pytest.MonkeyPatch, rule: str, flushes: bool, named: str
) -> None:
    node = cluster.followers()[0]
    daemon = cluster.nodes[node]
    rules = cluster.directory / "rule"
    daemon.stop()
    with monkeypatch.context() as environment:
        environment.setenv("LD_PRELOAD", str(shim))
        environment.setenv("FAULT_RULE", str(rules))
        daemon.start()
    cluster.wait_until_serving()
    writers = hammer(people, 3)
    advanced(writers)
    rules.write_text(rule)
    if flushes:
        # More than the memtables hold, and more than is applied between two syncs of the store.
        people.database(DATABASE).create_class("Large")
        for _ in range(12):
            people.database(DATABASE).write([create({"text": "x" * 2_000_000}, class_name="Large")])
    until(lambda: daemon.exit_code is not None, 60, "the node ends")
    assert daemon.failure is DiskFailed, daemon.tail()
    assert named in daemon.tail(3)
    assert "Check the disk" in daemon.tail(3)
    advanced(writers)
    rules.unlink()
    daemon.start()
    cluster.wait_until_serving()
    # It has copied the missing entries from the other nodes. So another node may fail now.
    other = next(one for one in cluster.followers() if one != node) if node in cluster.followers() else None
    if other is not None:
        cluster.nodes[other].kill()
        advanced(writers)
    for writer in writers:
        writer.end()
    check_all(writers, contents(people))


def flip(path: Path, byte: int) -> None:
    with path.open("r+b") as file:
        file.seek(byte)
        (value,) = file.read(1)
        file.seek(byte)
        file.write(bytes((value ^ 4,)))


def compact_store(directory: Path) -> None:
    """Rewrite all tables of a stopped node. Otherwise RocksDB may do that soon after the next start."""
    options = CompactOptions()
    options.set_bottommost_level_compaction(BottommostLevelCompaction.force())
    store = Rdict(str(directory))
    for name in Rdict.list_cf(str(directory)):
        store.get_column_family(name).compact_range(None, None, options)
    store.close()


@pytest.mark.long
def test_corrupt_read_fails_over_and_repairs_node(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster, cluster.client() as client:
        node = cluster.followers()[0]
        daemon = cluster.nodes[node]
        make_database(client, 3000)
        before = contents(client)
        committed = client.admin.status(cluster.leader()).commit_index
        until(lambda: client.admin.status(node).applied_index >= committed, 30, "the node has all records")
        daemon.stop()
        # The read must be the first to find the damage, not a compaction.
        compact_store(cluster.data(node) / "store" / "store-1")
        table = max((cluster.data(node) / "store").rglob("*.sst"), key=lambda path: path.stat().st_size)
        flip(table, table.stat().st_size // 3)
        checked = quiesce("nodes", "check", str(cluster.data(node)))
        assert checked.code == ExitCode.DAMAGED
        assert f"DAMAGED: {cluster.data(node)}/store" in checked.output
        assert f"DAMAGED: {table}" in checked.output
        daemon.start()
        cluster.wait_until_serving()
        request = records_pb2.ScanRequest(
            database=DATABASE, whole_database=True, consistency=records_pb2.READ_CONSISTENCY_STALE
        )
        with blocking_channel(cluster.members[node]) as channel, pytest.raises(grpc.RpcError) as refusal:
            for _ in records_pb2_grpc.RecordsStub(channel).Scan(request, timeout=30):
                pass
        error = from_rpc_error(refusal.value, addresses=cluster.members[node])
        assert isinstance(error, OutOfService), error
        assert table.name in str(error)
        assert contents(client) == before
        until(lambda: (status := cluster.status(node, client)) and status.repair.repairs, 120, "the repair")
        assert table.name in daemon.log.read_text()
        assert contents(client) == before


def test_corrupt_wal_loses_no_acknowledged_write(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1) as cluster, cluster.client(timeout_s=30) as client:
        make_database(client, 100)
        writers = hammer(client, 3)
        advanced(writers, 30)
        cluster.nodes[1].kill()
        wal = max((cluster.data(1) / "store").rglob("*.log"), key=lambda path: path.stat().st_size)
        assert wal.stat().st_size > 4096
        flip(wal, wal.stat().st_size // 2)
        checked = quiesce("nodes", "check", str(cluster.data(1)), "--quick")
        assert checked.code == ExitCode.DAMAGED
        assert f"DAMAGED: {cluster.data(1)}/store" in checked.output
        assert f"DAMAGED: {wal} at byte" in checked.output
        cluster.nodes[1].start()
        cluster.wait_until_serving()
        for writer in writers:
            writer.end()
        check_all(writers, contents(client))
