"""P12: wrong input is answered with a typed error, its own exit code, and nothing half-done."""

import gzip
import os
import socket
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import grpc
import pytest

from dev.harness.cli import quiesce, refused
from dev.harness.cluster import Cluster, free_ports
from dev.harness.paths import WORLD
from quiesce import Client, Coordinator, errors
from quiesce.errors import AddressInUse, MalformedExport, QuiesceError, RecordTooLarge, TruncatedExport, UnknownNode
from quiesce.limits import RECORD_BYTES
from quiesce.records import create, update
from quiesce.v1 import records_pb2, records_pb2_grpc
from tests.support.e2e.people import DATABASE, contents, make_database, person
from tests.support.e2e.raw import blocking_channel


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    options = {"repositories": f"unusable={directory}/a-file/below,small={directory}/small"}
    with (
        Cluster(directory, coordinator_options=options) as running,
        running.client() as client,
    ):
        make_database(client, 10)
        yield running


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with cluster.client() as client:
        yield client


def test_unknown_database_is_rejected(cluster: Cluster, client: Client, tmp_path: Path) -> None:
    with pytest.raises(errors.UnknownDatabase, match="atlantis"):
        client.raw.get_definition("atlantis")
    target = tmp_path / "out.json.gz"
    answer = quiesce("export", "atlantis", str(target), "--cluster", cluster.addresses)
    refused(answer, errors.UnknownDatabase, "atlantis")
    assert list(tmp_path.iterdir()) == []


def test_unknown_class_is_rejected(client: Client) -> None:
    with pytest.raises(errors.UnknownClass, match="Ghost"):
        client.database(DATABASE).write([create({"a": 1}, class_name="Ghost")])
    with pytest.raises(errors.UnknownClass, match="Ghost"):
        list(client.database(DATABASE).scan(class_name="Ghost"))


def test_unknown_node_is_rejected(cluster: Cluster) -> None:
    refused(quiesce("backup", "--node", "9", "--coordinator", cluster.coordinator_address), UnknownNode, "9")
    refused(quiesce("nodes", "drain", "9", "--for", "10s", "--cluster", cluster.addresses), UnknownNode, "9")


def test_refusal_names_the_arguments_of_its_caller(cluster: Cluster) -> None:
    with (
        Coordinator(cluster.coordinator_address) as coordinator,
        pytest.raises(errors.InvalidRequest, match="`since=` requires `user=`"),
    ):
        coordinator.recoveries.undo(since=datetime.now(UTC))
    answer = quiesce("undo", "--since", "now", "--yes", "--coordinator", cluster.coordinator_address)
    refused(answer, errors.InvalidRequest, "`--since` requires `--user`")


def test_unknown_snapshot_is_rejected(cluster: Cluster, tmp_path: Path) -> None:
    answer = quiesce("snapshots", "show", "20000101T000000Z-00000000", "--coordinator", cluster.coordinator_address)
    refused(answer, errors.UnknownSnapshot, "20000101T000000Z-00000000")


def test_a_stale_version_changes_nothing(client: Client) -> None:
    before = contents(client)
    rid = max(before)
    with pytest.raises(errors.StaleVersion, match=str(rid)):
        client.database(DATABASE).write([update(rid, {"@class": "Person", **person(5)}, expected_version=77)])
    assert contents(client) == before


def test_a_duplicate_key_refuses_the_whole_batch(client: Client) -> None:
    before = contents(client)
    batch = [create(person(number), class_name="Person") for number in (500, 501, 5)]
    with pytest.raises(errors.DuplicateKey, match=r"Person\.number") as refusal:
        client.database(DATABASE).write(batch)
    assert refusal.value.fields["key"].strip("[]") == "5"
    assert contents(client) == before


@pytest.mark.long
def test_oversized_record_is_rejected_by_client_and_server(cluster: Cluster, client: Client) -> None:
    before = contents(client)
    large = b'{"@class":"Person","number":900,"text":"' + b"x" * (100 << 20) + b'"}'
    with pytest.raises(RecordTooLarge, match=str(RECORD_BYTES)):
        client.database(DATABASE).write([create(large, class_name="Person")])
    # The server also rejects the request if the caller bypasses the client library.
    request = records_pb2.WriteRequest(database=DATABASE, operations=[create(large, class_name="Person")])
    with blocking_channel(cluster.members[cluster.leader()]) as channel, pytest.raises(grpc.RpcError) as refusal:
        records_pb2_grpc.RecordsStub(channel).Write(request, timeout=60)
    assert refusal.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
    assert contents(client) == before


@pytest.mark.parametrize(
    "damage",
    [
        "cut in the compressed stream",
        "not there",
        *(pytest.param(damage, marks=pytest.mark.long) for damage in ("cut in the text", "not JSON")),
    ],
)
@pytest.mark.promise("P12", fault="a damaged export")
def test_a_damaged_export_leaves_nothing_behind(cluster: Cluster, client: Client, tmp_path: Path, damage: str) -> None:
    file = tmp_path / "world.json.gz"
    text = gzip.decompress(WORLD.read_bytes())
    expected: type[QuiesceError] = TruncatedExport
    if damage == "cut in the compressed stream":
        file.write_bytes(WORLD.read_bytes()[: 1 << 20])
    elif damage == "cut in the text":
        file.write_bytes(gzip.compress(text[: len(text) // 3], 1))
    elif damage == "not JSON":
        middle = text.index(b'"@rid"', len(text) // 4)
        file.write_bytes(gzip.compress(text[:middle] + b"}}]" + text[middle:], 1))
        expected = MalformedExport
    else:
        expected = errors.FileUnusable
    answer = quiesce("import", str(file), "--database", "broken", "--cluster", cluster.addresses)
    refused(answer, expected, "world.json.gz")
    assert "broken" not in [database.name for database in client.raw.list_databases(all=True)]


def test_backup_to_unwritable_repository_fails_cleanly(cluster: Cluster) -> None:
    file = cluster.directory / "a-file"
    file.write_text("not a directory")
    answer = quiesce("backup", "--repository", "unusable", "--coordinator", cluster.coordinator_address)
    refused(answer, errors.RepositoryUnusable, str(file))
    in_rotation(cluster)


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="a small file system is mounted, which only root may")
@pytest.mark.promise("P12", fault="a full repository")
def test_backup_to_full_repository_fails_cleanly(cluster: Cluster, client: Client) -> None:
    client.create_database("bulk")
    noise = [create({"noise": os.urandom(48_000)}, class_name="V") for _ in range(100)]
    client.database("bulk").write(noise)
    small = cluster.directory / "small"
    small.mkdir()
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", str(small)], check=False)
    if mounted.returncode != 0:
        pytest.skip("mounting a small file system is not allowed here")
    try:
        answer = quiesce("backup", "--repository", "small", "--coordinator", cluster.coordinator_address)
        refused(answer, errors.RepositoryFull, str(small))
        listed = quiesce("snapshots", "list", "--repository", str(small), "--output", "json")
        assert '"snapshots":[]' in listed.output.replace(" ", "")
        in_rotation(cluster)
    finally:
        subprocess.run(["umount", str(small)], check=True)
        client.drop_database("bulk")
    assert quiesce("backup", "--coordinator", cluster.coordinator_address).code == 0


def in_rotation(cluster: Cluster) -> None:
    cluster.wait_until_serving(timeout_s=20)


def test_daemons_report_port_in_use(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", *free_ports(1)))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        arguments = (
            "--node-id",
            "1",
            "--data",
            str(tmp_path / "data"),
            "--cluster-name",
            "c",
            "--members",
            f"1={address}",
        )
        refused(quiesce("node", "--listen", address, *arguments), AddressInUse, address)
        refused(
            quiesce("coordinator", "--listen", address, "--cluster", address, "--repository", str(tmp_path / "r")),
            AddressInUse,
            address,
        )


@pytest.mark.long
def test_commands_report_unreachable_address() -> None:
    (port,) = free_ports(1)
    refused(quiesce("databases", "--cluster", f"127.0.0.1:{port}"), errors.NoAnswer, str(port))
    refused(quiesce("backup", "--coordinator", f"127.0.0.1:{port}"), errors.Unavailable, str(port))
