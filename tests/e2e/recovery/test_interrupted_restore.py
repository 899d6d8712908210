"""With real processes and a bucket: an interrupted restore keeps its downloads, and a failed node finishes later."""

import json
import os
import shutil
import signal
import threading
import time
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from dev.harness.cli import Answer, quiesce, refused
from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from dev.harness.s3_proxy import Fault, Proxy, running_proxy
from dev.harness.s3_server import S3Server
from dev.harness.waiting import until
from quiesce import Client
from quiesce import create as create_document
from quiesce.errors import (
    DamagedObject,
    NodeNotPrepared,
    RestoreDiffers,
    RestoreIncomplete,
    RestoreNodeUnreachable,
    RestoreRunning,
)
from quiesce.v1.node_pb2 import SERVING_STATE_AWAITING_RESTORE
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.storage import storage
from quiesce_node.offline.cluster_layout import read_layout
from quiesce_node.offline.download_cache import DownloadCache
from tests.support.nodes.entries import alter as alter_schema
from tests.support.nodes.entries import create, new_class, new_database, write
from tests.support.repository.archived import ArchivedReplica
from tests.support.repository.timeouts import set_store_timeouts

pytestmark = pytest.mark.xdist_group("s3")

# A record does not compress below this size.
RECORD_BYTES = 3_000
SNAPSHOT_RECORDS = 4_100
# A restore that has kept this much has not yet asked for the end of the snapshot.
PART_BYTES = 2_500_000
# Manifests, listings, headers and pins.
OVERHEAD_BYTES = 400_000
# A child process must start within this time, also on a busy machine.
STALL_S = 15


class Source:
    """A snapshot of 12 MB and its archive, in a bucket. Restores reach the bucket through `proxy`, at `address`."""

    def __init__(self, directory: Path, s3: S3Server, proxy: Proxy, key: str) -> None:
        prefix = os.urandom(8).hex()
        if key:
            create_repository(s3.address(prefix), {"test": key}, 1)
        self.proxy = proxy
        self.address = s3.address(prefix, proxy.endpoint)
        self.replica = ArchivedReplica(directory, open_repository(s3.address(prefix), create=True))
        self.replica.apply_ok(new_database(), alter_schema(new_class("A")))
        self.record_count = 0
        self._write_records(SNAPSHOT_RECORDS)
        # Like a new archiver, which has no use for the changes before the first snapshot.
        self.replica.lose_changes()
        self.manifest = self.replica.back_up("s1")
        self.stored_bytes = sum(pack.size for pack in self.manifest.packs)
        self.replica.write_file()

    def archive_records(self, count: int) -> None:
        """Write more records, and archive them."""
        self._write_records(count)
        self.replica.write_file()
        self.stored_bytes += count * RECORD_BYTES

    def _write_records(self, count: int) -> None:
        for first in range(0, count, 200):
            texts = (b64encode(os.urandom(RECORD_BYTES)).decode() for _ in range(min(200, count - first)))
            self.replica.apply_ok(write(*(create("A", text=text) for text in texts)))
        self.record_count += count

    @contextmanager
    def hold_packs(self, directory: Path, kept_bytes: int) -> Iterator[threading.Event]:
        """Once a directory has kept some bytes, hold the requests for packs. The event is set when one is held."""
        is_holding = threading.Event()
        released = threading.Event()
        next_fault = self.proxy.next_fault

        def hold_request(method: str, path: str) -> Fault | None:
            if "/packs/" in path and measure_downloads(directory) >= kept_bytes:
                is_holding.set()
                released.wait(120)
            return next_fault(method, path)

        try:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(self.proxy, "next_fault", hold_request)
                yield is_holding
        finally:
            released.set()


@pytest.fixture
def source(
    request: pytest.FixtureRequest, tmp_path: Path, s3: S3Server, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Source]:
    key = generate_key() if getattr(request, "param", "") == "encrypted" else ""
    if key:
        (tmp_path / "key").write_text(key)
        monkeypatch.setenv("QUIESCE_KEY_FILE", str(tmp_path / "key"))
    with running_proxy(s3.endpoint) as proxy:
        source = Source(tmp_path, s3, proxy, key)
        with closing(source.replica):
            yield source


def list_downloads(directory: Path) -> list[Path]:
    return list(directory.glob("node-*/restore/downloads/*/*"))


def measure_downloads(directory: Path) -> int:
    return sum(path.stat().st_size for path in list_downloads(directory))


def run(*arguments: str) -> Answer:
    return quiesce(*arguments, environment=dict(os.environ), timeout_s=120)


def read_result(answer: Answer) -> dict[str, object]:
    assert answer.code == 0, answer.error
    result: dict[str, object] = json.loads(answer.output.splitlines()[-1])
    return result


@contextmanager
def start_command(directory: Path, *arguments: str) -> Iterator[Daemon]:
    command = Daemon(arguments, directory / f"command-{os.urandom(4).hex()}.log")
    command.start()
    try:
        yield command
    finally:
        command.kill()


def interrupt_local_restore(source: Source, data: Path, arguments: list[str], signal_number: int) -> str:
    """Run a restore until it has a part of the data, and interrupt it. Return its output."""
    with source.hold_packs(data, PART_BYTES) as is_holding, start_command(data.parent, *arguments) as command:
        assert is_holding.wait(60), command.tail()
        os.kill(command.pid, signal_number)
        assert command.wait(60) != 0
        return command.log.read_text()


@pytest.mark.parametrize("source", ["encrypted"], indirect=True)
@pytest.mark.promise("P23", fault="a restore is killed")
def test_killed_restore_downloads_only_the_rest(source: Source, tmp_path: Path) -> None:
    data = tmp_path / "restored"
    arguments = ["restore", "--at=end", f"--repository={source.address}", f"--data={data}", "--output=json"]
    source.archive_records(100)
    interrupt_local_restore(source, data, arguments, signal.SIGKILL)
    assert "not complete" in run("up", f"--data={data}").error
    first_pieces = [path for path in list_downloads(data) if path.name.startswith("0-")]
    assert {path.read_bytes()[:3] for path in first_pieces} == {b"QEN"}, "the downloads are not encrypted"

    # A power cut has torn a file, and `end` has moved.
    torn = min((path for path in list_downloads(data) if path.stat().st_size > 100_000), key=os.path.getsize)
    kept_bytes = measure_downloads(data) - torn.stat().st_size
    torn.write_bytes(bytes(torn.stat().st_size))
    source.archive_records(10)

    before_bytes = source.proxy.downloaded_bytes
    assert read_result(run(*arguments))["records"] == source.record_count
    downloaded_bytes = source.proxy.downloaded_bytes - before_bytes
    assert kept_bytes > 4 * OVERHEAD_BYTES
    # Encrypted ranges overlap, and finding the end reads a change file.
    assert downloaded_bytes < source.stored_bytes - kept_bytes + 4 * OVERHEAD_BYTES
    assert read_layout(data) is not None
    assert not list(data.glob("node-*/restore"))


def test_restore_of_another_snapshot_reuses_interrupted_downloads(source: Source, tmp_path: Path) -> None:
    data = tmp_path / "restored"
    options = [f"--repository={source.address}", f"--data={data}", "--nodes=1"]
    output = interrupt_local_restore(source, data, ["restore", "s1", *options], signal.SIGINT)
    assert "No cluster was created. The downloaded data is kept" in output
    kept_bytes = measure_downloads(data)

    source.archive_records(10)
    later = source.replica.back_up("s2")
    before_bytes = source.proxy.downloaded_bytes
    assert read_result(run("restore", "s2", *options, "--output=json"))["content_id"] == later.content_id
    assert source.proxy.downloaded_bytes - before_bytes < source.stored_bytes - kept_bytes + OVERHEAD_BYTES


@pytest.mark.long
def test_repaired_pack_replaces_its_kept_download(source: Source, tmp_path: Path) -> None:
    data = tmp_path / "restored"
    arguments = ["restore", "s1", f"--repository={source.address}", f"--data={data}", "--nodes=1", "--output=json"]
    objects = source.replica.repository.objects
    pack = max(source.manifest.packs, key=lambda pack: pack.size)
    name = storage.format_pack_name(pack.digest)
    intact = objects.get(name, pack.size)
    middle = pack.size // 2
    objects.replace(name, intact[:middle] + bytes(100) + intact[middle + 100 :])
    refused(run(*arguments[:-1]), DamagedObject, name)

    # This is what a restore leaves if it is killed before it notices the damage.
    shutil.rmtree(data)
    with closing(DownloadCache(data / "node-1" / "restore" / "downloads")) as downloads:
        downloads.attach(source.replica.repository).objects.get_range(name, 0, pack.size)
    (data / "restore.unfinished").touch()
    objects.replace(name, intact)
    assert read_result(run(*arguments))["content_id"] == source.manifest.content_id


@contextmanager
def start_waiting_nodes(source: Source, directory: Path) -> Iterator[tuple[Cluster, list[str]]]:
    """Yield three nodes that wait for a restore, with the configuration of `quiesce init`, and the options for them."""
    cluster = Cluster(directory / "new", await_restore=True, coordinator_options={"repository": source.address})
    members = ",".join(f"{node}={address}" for node, address in cluster.members.items())
    for node in cluster.nodes.values():
        node.arguments += ["--cluster-name", "c1", "--members", members, "--repository", source.address]
    with cluster:
        cluster.wait_until_awaiting_restore()
        yield cluster, [f"--cluster={cluster.addresses}", f"--coordinator={cluster.coordinator_address}"]


def wait_until_waiting(cluster: Cluster, node: int) -> None:
    def is_waiting() -> bool:
        cluster.check_alive()
        status = cluster.status(node, client)
        return status is not None and status.serving == SERVING_STATE_AWAITING_RESTORE

    with cluster.client(timeout_s=2) as client:
        until(is_waiting, 30, f"node {node} waits for a restore")


def count_records(client: Client) -> int:
    [database] = client.raw.list_databases()
    return sum(record_cluster.records for record_cluster in database.clusters)


@pytest.mark.timeout(300)
@pytest.mark.promise("P23", fault="a node is killed while it restores")
@pytest.mark.long
def test_killed_node_finishes_later_and_keeps_the_writes_of_the_others(source: Source, tmp_path: Path) -> None:
    source.archive_records(10)
    with start_waiting_nodes(source, tmp_path) as (cluster, options):
        restore = ["restore", "--at=end", *options]
        with start_command(tmp_path, *restore) as command:
            with source.hold_packs(cluster.directory, 0) as is_holding:
                assert is_holding.wait(60)
                refused(run(*restore), RestoreRunning)
                cluster.nodes[2].kill()
            # The node's service manager starts it again.
            cluster.nodes[2].start()
            assert command.wait_for_failure() is RestoreIncomplete
            assert "Nodes 1, 3 have finished. That is a quorum, so the new cluster is serving" in command.tail()
        restored_count = source.record_count
        with cluster.client() as client:
            client.database("people").write([create_document({"text": "new"}, class_name="A")])

        # The node also waits if it starts after the others have formed the cluster.
        cluster.nodes[2].kill()
        cluster.nodes[2].start()
        wait_until_waiting(cluster, 2)
        status = run("status", *options).output
        assert "Node 2 has not finished its restore" in status
        nodes = json.loads(run("nodes", "list", "--cluster", cluster.addresses, "--output=json").output)["nodes"]
        assert nodes[1]["lag"] is None
        assert f"quiesce restore s1 --at {source.replica.end.position}" in status

        source.archive_records(10)
        refused(run("restore", "s1", *options), RestoreDiffers)
        refused(run(*restore, "--without-database=people"), RestoreDiffers)
        cluster.nodes[2].kill()
        refused(run(*restore, "--wait=1s"), RestoreNodeUnreachable, cluster.members[2])
        # An operator starts the node, and repeats the command without waiting for it.
        with start_command(tmp_path, *restore) as command:
            until(lambda: "Waiting for" in command.tail(), 60, "the command waits for the node")
            cluster.nodes[2].start()
            assert command.wait(120) == 0, command.tail()
            assert f"{restored_count:,} records" in command.tail()
        cluster.wait_until_serving()
        cluster.nodes[1].kill()
        with cluster.client() as client:
            client.database("people").write([create_document({"text": "newer"}, class_name="A")])
            assert count_records(client) == restored_count + 2
        assert not list(cluster.directory.glob("node-*/restore"))

        # A member that has lost its disk has forgotten its votes, so no restore may bring it back.
        shutil.rmtree(cluster.data(1))
        cluster.nodes[1].arguments = cluster.nodes[1].arguments[:-2]
        cluster.nodes[1].start()
        wait_until_waiting(cluster, 1)
        refused(run(*restore), NodeNotPrepared)


@pytest.mark.timeout(300)
@pytest.mark.long
def test_waiting_nodes_keep_their_downloads_after_ctrl_c_and_outlast_an_outage(
    source: Source, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_store_timeouts(monkeypatch, outage_s=120, max_pause_s=0.5)
    with start_waiting_nodes(source, tmp_path) as (cluster, options):
        restore = ["restore", "s1", *options]
        with (
            source.hold_packs(cluster.directory, PART_BYTES) as is_holding,
            start_command(tmp_path, *restore) as command,
        ):
            assert is_holding.wait(60), command.tail()
            os.kill(command.pid, signal.SIGINT)
            assert command.wait(60) == 130
            assert "the new cluster is not running" in command.tail()
            cluster.kill()
        kept_bytes = measure_downloads(cluster.directory)
        cluster.start()
        cluster.wait_until_awaiting_restore()

        before_bytes = source.proxy.downloaded_bytes
        with start_command(tmp_path, *restore) as command:
            with source.proxy.failing(Fault.UNAVAILABLE, "GET", "/packs/"):
                until(
                    lambda: "is waiting for the repository" in command.tail() and "SlowDown" in command.tail(),
                    60,
                    "it says why",
                )
            assert command.wait(120) == 0, command.tail()
        downloaded_bytes = source.proxy.downloaded_bytes - before_bytes
        assert downloaded_bytes < 3 * (source.stored_bytes + OVERHEAD_BYTES) - kept_bytes
        with cluster.client() as client:
            assert count_records(client) == source.record_count


@pytest.mark.timeout(300)
@pytest.mark.long
def test_snapshot_readers_report_and_survive_repository_outage(
    source: Source, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_store_timeouts(monkeypatch, outage_s=120, max_pause_s=0.5)
    settings = {"repository": source.address, "stall-timeout": f"{STALL_S}s"}
    with Cluster(tmp_path / "live", size=1, coordinator_options=settings) as cluster, ExitStack() as stack:
        coordinator = f"--coordinator={cluster.coordinator_address}"
        readers = [
            ["recover", "s1", "--database=people", "--as=copy", "--yes"],
            ["repository", "check", "--snapshot", "s1"],
            ["drill", "s1"],
            ["export", "people", str(tmp_path / "people.json"), "--snapshot=s1"],
        ]
        with source.proxy.failing(Fault.UNAVAILABLE, "GET", "/packs/"):
            commands = [stack.enter_context(start_command(tmp_path, *reader, coordinator)) for reader in readers]
            for command in commands:
                until(lambda: "SlowDown" in command.tail() or not command.running, 60, "it says why")  # noqa: B023
            time.sleep(STALL_S + 3)
            assert all(command.running for command in commands), [command.tail() for command in commands]
        for command in commands:
            assert command.wait(120) == 0, command.tail()
        assert "without a result" not in cluster.coordinator.log.read_text()
