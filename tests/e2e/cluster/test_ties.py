"""P24: a copy of a wrong store never outvotes a correct one, and an operator can resolve the tie."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.archiving import wait_for_report
from dev.harness.cli import Answer, quiesce
from dev.harness.cluster import Cluster, free_ports
from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from quiesce import RID, Client
from quiesce.errors import MembershipChangeRefused, NotTied, ReplicaDiverged
from quiesce.records import create
from quiesce.v1.conditions_pb2 import HealthReport
from quiesce_coordinator.health.conditions import ConditionKind
from quiesce_node.data_directory import DataDirectory
from tests.support.e2e.people import DATABASE, contents, make_database
from tests.support.e2e.replicas import backup, restored_contents
from tests.support.nodes.damages import alter_store, change_record_with_checksum, lost_entry

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.promise("P24", fault="a replica is wrong although its checksums are valid, and a voter is missing"),
]
_FIRST_PERSON = RID(6, 0)
_TIMEOUT_S = 60


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, node_options={"log-retention": "1MiB"}, stable_leader=False) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with cluster.client(timeout_s=_TIMEOUT_S) as client:
        make_database(client, 20)
        yield client


def run_nodes_command(cluster: Cluster, *arguments: str) -> Answer:
    return quiesce("nodes", *arguments, "--yes", "--cluster", cluster.addresses)


def falsify_store(cluster: Cluster, node: int, database_id: int) -> None:
    """Restart a node with a wrong record whose checksums are valid."""
    cluster.nodes[node].stop()
    alter_store(cluster.data(node), change_record_with_checksum(database_id, _FIRST_PERSON))
    cluster.nodes[node].start()


def write_past_log_retention(cluster: Cluster, client: Client, absent_node: int) -> None:
    """Stop a node, and write until it can only catch up through a state transfer."""
    filler = client.create_database("filler")
    cluster.nodes[absent_node].stop()
    running_nodes = [node for node in cluster.nodes if node != absent_node]
    last_index = max(client.admin.status(node).commit_index for node in running_nodes)

    def write_and_check() -> bool:
        filler.write([create({"text": os.urandom(100_000).hex()}, class_name="V")])
        return all(client.admin.status(node).first_log_index > last_index + 5 for node in running_nodes)

    until(write_and_check, _TIMEOUT_S, "the logs are compacted")
    client.drop_database("filler")


def wait_for_tie(cluster: Cluster, client: Client, node: int, tied_nodes: list[int]) -> None:
    def is_tied() -> bool:
        status = cluster.status(node, client)
        return status is not None and list(status.repair.tied_nodes) == tied_nodes

    until(is_tied, _TIMEOUT_S, f"node {node} is tied with {tied_nodes}")


def wait_for_repair(cluster: Cluster, client: Client, node: int) -> None:
    def is_repaired() -> bool:
        status = cluster.status(node, client)
        return status is not None and status.repair.store_replaced_ms > 0 and node not in status.diverged_nodes

    until(is_repaired, 200, f"node {node} is repaired")


def read_remedies(report: HealthReport, kind: ConditionKind) -> str:
    return " ".join(condition.remedy + condition.command for condition in report.conditions if condition.kind == kind)


def assert_node_is_correct(client: Client, node: int, expected: object) -> None:
    client.admin.transfer_leadership(node)
    assert not client.admin.status(node).proto.repair.tied_nodes
    assert all(contents(client) == expected for _ in range(6))


@pytest.mark.long
def test_lost_node_is_replaced_only_after_the_tie_is_resolved(cluster: Cluster, client: Client) -> None:
    expected = contents(client)
    assert run_nodes_command(cluster, "resolve-tie", "1").failure is NotTied
    database_id = client.raw.get_definition(DATABASE).id
    cluster.nodes[3].stop()
    shutil.rmtree(cluster.data(3))
    falsify_store(cluster, 1, database_id)
    wait_for_tie(cluster, client, 1, [2])
    client.admin.transfer_leadership(1)

    assert run_nodes_command(cluster, "replace", "3").failure is MembershipChangeRefused
    with pytest.raises(MembershipChangeRefused, match="resolve-tie"):
        client.admin.add_node(4, "127.0.0.1:1")
    assert [member.node_id for member in client.admin.members().members] == [1, 2, 3]

    def explains_the_tie(report: HealthReport) -> bool:
        has_command = "quiesce nodes resolve-tie" in read_remedies(report, ConditionKind.NODE_DIVERGED)
        return has_command and "resolve the tie" in read_remedies(report, ConditionKind.NODE_DOWN)

    wait_for_report(cluster, explains_the_tie, "the status explains the tie")

    # The decision needs no quorum, and both the tie and the decision survive a restart.
    wait_for_tie(cluster, client, 2, [1])
    cluster.nodes[1].kill()
    cluster.nodes[2].kill()
    cluster.nodes[2].start()
    wait_for_tie(cluster, client, 2, [1])
    answer = run_nodes_command(cluster, "resolve-tie", "2")
    assert answer.code == 0, answer.error
    cluster.nodes[2].kill()
    cluster.nodes[2].start()
    cluster.nodes[1].start()
    wait_for_repair(cluster, client, 1)
    assert_node_is_correct(client, 1, expected)

    # The decision does not settle the next tie.
    falsify_store(cluster, 1, database_id)
    wait_for_tie(cluster, client, 2, [1])
    client.admin.transfer_leadership(1)
    assert client.admin.resolve_tie(2) == [1]
    until(lambda: (status := cluster.status(1, client)) and len(status.repair.repairs) == 2, 200, "a second repair")
    assert client.admin.replace_node(3).replacements


def query_temporary_copy(cluster: Cluster, node: int, statement: str) -> str:
    """Query the data of a stopped node, as docs/runbooks/node-damaged.md describes."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    copy = cluster.directory / f"salvaged-{node}"
    salvage = quiesce("nodes", "salvage", str(cluster.data(node)), "--data", str(copy), "--address", address, "--yes")
    assert salvage.code == 0, salvage.error
    daemon = Daemon(
        ["node", "--node-id", str(node), "--data", str(copy), "--listen", address], copy.with_suffix(".log")
    )
    daemon.start()
    try:
        answer = quiesce("console", "--cluster", address, "--database", DATABASE, "-c", statement)
    finally:
        daemon.stop()
    assert answer.code == 0, answer.error
    return answer.output


@pytest.mark.long
def test_tied_nodes_can_be_compared_without_a_quorum(cluster: Cluster, client: Client) -> None:
    database_id = client.raw.get_definition(DATABASE).id
    cluster.nodes[3].stop()
    falsify_store(cluster, 1, database_id)
    wait_for_tie(cluster, client, 1, [2])
    cluster.stop()

    statement = f"SELECT name FROM {_FIRST_PERSON}"
    assert "Persom 0" in query_temporary_copy(cluster, 1, statement)
    assert "Person 0" in query_temporary_copy(cluster, 2, statement)


@pytest.mark.long
def test_returning_voter_gets_no_store_during_a_tie(cluster: Cluster, client: Client) -> None:
    expected = contents(client)
    write_past_log_retention(cluster, client, absent_node=3)
    falsify_store(cluster, 1, client.raw.get_definition(DATABASE).id)
    wait_for_tie(cluster, client, 1, [2])
    client.admin.transfer_leadership(1)
    first_log_index = client.admin.status(1).first_log_index

    cluster.nodes[3].start()
    until(lambda: "refuses the state transfer" in cluster.nodes[1].log.read_text(), _TIMEOUT_S, "the leader refuses")
    assert client.admin.status(3).applied_index < first_log_index

    assert client.admin.resolve_tie(2) == [1]
    wait_for_repair(cluster, client, 1)
    cluster.wait_until_serving()
    assert_node_is_correct(client, 3, expected)


@pytest.mark.long
def test_leader_that_knows_of_a_damaged_index_does_not_send_its_store(cluster: Cluster, client: Client) -> None:
    expected = contents(client)
    write_past_log_retention(cluster, client, absent_node=3)
    cluster.nodes[2].stop()
    cluster.nodes[1].stop()
    alter_store(cluster.data(1), lost_entry)
    # A node that cannot read the progress of its scrub starts a new pass at once.
    (DataDirectory(cluster.data(1)).scrub / "progress").write_text("damaged")
    cluster.nodes[1].start()
    until(lambda: (status := cluster.status(1, client)) and status.scrub.damage, _TIMEOUT_S, "the damage is found")

    cluster.nodes[3].start()
    until(lambda: "an index does not match" in cluster.nodes[1].log.read_text(), _TIMEOUT_S, "the leader refuses")

    cluster.nodes[2].start()
    wait_for_repair(cluster, client, 1)
    cluster.wait_until_serving()
    assert not client.admin.status(3).proto.scrub.damage
    assert_node_is_correct(client, 3, expected)


@pytest.mark.long
@pytest.mark.promise("P5")
def test_copy_of_a_wrong_leader_outvotes_nobody(cluster: Cluster, client: Client) -> None:
    expected = contents(client)
    database_id = client.raw.get_definition(DATABASE).id
    write_past_log_retention(cluster, client, absent_node=3)
    cluster.nodes[2].stop()
    falsify_store(cluster, 1, database_id)
    # The leader knows of no tie, so it brings back the follower that restores its quorum.
    cluster.nodes[3].start()
    assert contents(client) != expected
    for node in (1, 3):
        cluster.nodes[node].kill()
    for node in (1, 2, 3):
        cluster.nodes[node].start()
    wait_for_tie(cluster, client, 2, [1, 3])
    cluster.wait_until_serving()

    answer, _ = backup(cluster)
    assert answer.failure is ReplicaDiverged, answer.error
    assert not client.admin.status(2).diverged_nodes
    assert not DataDirectory(cluster.data(2)).damage_marker.exists()

    assert client.admin.resolve_tie(2) == [1, 3]
    for node in (1, 3):
        wait_for_repair(cluster, client, node)
    cluster.wait_until_serving()
    answer, job = backup(cluster)
    assert answer.code == 0, answer.error
    assert restored_contents(cluster, job["snapshot_id"]) == expected


@pytest.mark.long
def test_copy_is_a_witness_once_the_third_replica_has_agreed(cluster: Cluster, client: Client) -> None:
    expected = contents(client)
    write_past_log_retention(cluster, client, absent_node=3)
    client.admin.transfer_leadership(1)
    cluster.nodes[3].start()
    cluster.wait_until_serving()

    def has_settled_origins() -> bool:
        files = [path for node in (1, 3) for path in cluster.data(node).glob("store/*/PROVENANCE")]
        return all(b"origins" not in path.read_bytes() for path in files)

    until(has_settled_origins, _TIMEOUT_S, "the records of the copy are dropped")
    falsify_store(cluster, 2, client.raw.get_definition(DATABASE).id)
    wait_for_repair(cluster, client, 2)
    assert_node_is_correct(client, 2, expected)
