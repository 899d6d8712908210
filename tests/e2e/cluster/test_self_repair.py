"""P24: when a node repairs itself, and when it must not. `tests/robustness/disk_damage` generates the damage."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.archiving import turn_on, wait_for_report, wait_until_restorable
from dev.harness.cluster import Cluster, RunningCluster, set_variables
from dev.harness.s3_proxy import running_proxy
from dev.harness.s3_server import LOCKED_BUCKET
from dev.harness.waiting import until
from quiesce import RID, Client
from quiesce.errors import NodeRepairing, QuiesceError
from quiesce.records import create, update
from quiesce.v1.conditions_pb2 import HealthReport
from quiesce.v1.node_pb2 import SERVING_STATE_DRAINED, SERVING_STATE_SERVING
from quiesce_coordinator.health.conditions import ConditionKind
from quiesce_node.data_directory import DataDirectory
from tests.support.e2e.people import DATABASE, advanced, check_all, contents, hammer, make_database, person
from tests.support.e2e.production import DATABASES, NAME, open_empty_site, turn_on_in_production, wait_for_site_archive
from tests.support.e2e.replicas import backup, flip_silently, read_restored_records, restored_contents
from tests.support.nodes.damages import alter_store, change_record_with_checksum, flip_bit

pytestmark = [pytest.mark.timeout(600), pytest.mark.promise("P24", fault="the files of a node are damaged")]
_PEOPLE = 2_000
_FIRST_PERSON = RID(6, 0)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, stable_leader=False) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with cluster.client(timeout_s=60) as client:
        assert make_database(client, _PEOPLE)[0] == _FIRST_PERSON
        wait_until_applied(cluster, client)
        yield client


def wait_until_applied(cluster: Cluster, client: Client) -> None:
    index = max(client.admin.status(node).applied_index for node in cluster.nodes)
    until(lambda: all(client.admin.status(node).applied_index >= index for node in cluster.nodes), 60, "applied")


def wait_for_repair(cluster: RunningCluster, client: Client, node: int) -> None:
    until(lambda: (status := cluster.status(node, client)) and status.repair.repairs, 200, f"node {node} is repaired")
    cluster.wait_until_serving()


def wait_for_step(cluster: Cluster, client: Client, node: int, step: str) -> None:
    def is_at_step() -> bool:
        try:
            client.admin.status(cluster.members[node], timeout=2)
        except QuiesceError as error:
            return type(error) is NodeRepairing and step in error.fields["step"]
        return False

    until(is_at_step, 200, step)


def list_subjects(report: HealthReport, kind: ConditionKind) -> list[str]:
    return [condition.subject for condition in report.conditions if condition.kind == kind]


def delete_tables(cluster: Cluster, node: int) -> None:
    cluster.nodes[node].stop()
    for table in cluster.data(node).glob("store/*/*.sst"):
        table.unlink()


@pytest.mark.long
def test_tie_repairs_nothing_until_the_third_replica_decides(cluster: Cluster, client: Client) -> None:
    expected = contents(client)
    cluster.nodes[3].stop()
    alter_store(cluster.data(3), change_record_with_checksum(client.raw.get_definition(DATABASE).id, _FIRST_PERSON))
    cluster.nodes[2].stop()
    cluster.nodes[3].start()
    wait_for_report(cluster, lambda report: list_subjects(report, ConditionKind.NODE_DIVERGED) == ["1", "3"], "a tie")
    until(lambda: all(client.admin.status(node).proto.scrub.completed_ms for node in (1, 3)), 200, "both are verified")
    assert not any(DataDirectory(cluster.data(node)).damage_marker.exists() for node in (1, 3))

    cluster.nodes[2].start()
    wait_for_repair(cluster, client, 3)
    assert [len(client.admin.status(node).proto.repair.repairs) for node in (1, 2, 3)] == [0, 0, 1]
    assert all(contents(client) == expected for _ in range(6))
    assert list(DataDirectory(cluster.data(3)).damaged_store.glob("*/*.sst")), "the old store is kept"


@pytest.mark.long
def test_node_without_a_store_keeps_the_quorum_and_remembers_its_damage(cluster: Cluster, client: Client) -> None:
    cluster.nodes[2].stop()
    cluster.nodes[3].stop()
    store = DataDirectory(cluster.data(3)).store
    intact_store = shutil.copytree(store, cluster.directory / "intact-store")
    delete_tables(cluster, 3)
    cluster.nodes[3].start()
    writers = hammer(client, count=1)
    advanced(writers)
    wait_for_report(cluster, lambda report: list_subjects(report, ConditionKind.NODE_DAMAGED) == ["3"], "the repair")

    # Node 1 now needs the vote of node 3. The files of node 3 look intact again, but it must not trust them.
    cluster.nodes[1].kill()
    cluster.nodes[3].kill()
    shutil.rmtree(store)
    shutil.move(intact_store, store)
    cluster.nodes[1].start()
    cluster.nodes[3].start()
    advanced(writers)
    wait_for_step(cluster, client, 3, "healthy store (1 of 3)")

    cluster.nodes[2].start()
    wait_for_repair(cluster, client, 3)
    writers[0].end()
    client.admin.transfer_leadership(3)
    check_all(writers, contents(client))


@pytest.mark.long
def test_last_healthy_store_is_still_archived_and_backed_up(cluster: Cluster, client: Client) -> None:
    turn_on(cluster)
    client.admin.transfer_leadership(1)
    for node in (2, 3):
        delete_tables(cluster, node)
    for node in (2, 3):
        cluster.nodes[node].start()
        wait_for_step(cluster, client, node, "healthy store (1 of 3)")
    client.database(DATABASE).write([create(person(_PEOPLE), class_name="Person")])
    wait_until_restorable(cluster)
    answer, job = backup(cluster)
    assert answer.code == 0, answer.error
    assert restored_contents(cluster, job["snapshot_id"]) == contents(client)


@pytest.mark.long
def test_hidden_damage_of_a_peer_is_not_copied(cluster: Cluster, client: Client) -> None:
    flip_silently(cluster, 1, client.raw.get_definition(DATABASE).id, _FIRST_PERSON)
    cluster.wait_until_serving()
    client.admin.transfer_leadership(1)
    delete_tables(cluster, 3)
    cluster.nodes[3].start()
    until(lambda: client.admin.status(1).proto.serving == SERVING_STATE_DRAINED, 120, "node 1 finds its damage")
    wait_for_step(cluster, client, 3, "healthy store (1 of 3)")
    assert b"Qerson" not in contents(client)[_FIRST_PERSON][1]


@pytest.mark.long
def test_leader_that_finds_damage_in_the_apply_repairs_itself(cluster: Cluster, client: Client) -> None:
    cluster.nodes[1].stop()
    records_table = max(cluster.data(1).glob("store/*/*.sst"), key=lambda table: table.read_bytes().count(b"erson "))
    flip_bit(records_table, 800)
    cluster.nodes[1].start()
    cluster.wait_until_serving()
    client.admin.transfer_leadership(1)
    version = (
        client.database(DATABASE).write([update(_FIRST_PERSON, {"@class": "Person", **person(0, seen=1)})])[0].version
    )
    wait_for_repair(cluster, client, 1)
    assert version == contents(client)[_FIRST_PERSON][0] == 2


@pytest.mark.long
def test_damage_in_applied_log_entries_of_all_nodes_costs_nothing(cluster: Cluster, client: Client) -> None:
    client.database(DATABASE).write([create(person(_PEOPLE), class_name="Person")])
    wait_until_applied(cluster, client)
    [segment_1], [segment_2], [segment_3] = (cluster.data(node).glob("raft/*.log") for node in (1, 2, 3))
    # A running node still has its log in memory.
    segment_3.unlink()
    for daemon in cluster.nodes.values():
        daemon.stop()
    (cluster.data(1) / "identity.json").write_bytes(b"")
    flip_bit(segment_1, 4 * segment_1.stat().st_size)
    segment_2.write_bytes(bytes(4096) + segment_2.read_bytes()[4096:])
    for daemon in cluster.nodes.values():
        daemon.start()
    for node in cluster.nodes:
        wait_for_repair(cluster, client, node)
        assert not client.admin.status(node).proto.repair.store_replaced_ms
    assert len(contents(client)) == _PEOPLE + 1


def test_cut_log_does_not_elect_a_leader_that_lacks_an_acknowledged_write(cluster: Cluster, client: Client) -> None:
    cluster.nodes[2].stop()
    store = DataDirectory(cluster.data(2)).store
    older_store = shutil.copytree(store, cluster.directory / "older-store")
    cluster.nodes[2].start()
    cluster.wait_until_serving()
    client.admin.transfer_leadership(1)
    cluster.nodes[3].kill()
    rid = client.database(DATABASE).write([create(person(_PEOPLE, note="acknowledged"), class_name="Person")])[0].rid
    cluster.nodes[1].kill()
    cluster.nodes[2].kill()
    # As after a power cut, the store lacks the write too.
    shutil.rmtree(store)
    shutil.move(older_store, store)
    [segment] = cluster.data(2).glob("raft/*.log")
    segment.write_bytes(segment.read_bytes().partition(b"acknowledged")[0])

    campaigns = [cluster.nodes[node].log.read_text().count("candidate") for node in (2, 3)]
    for node in (2, 3):
        cluster.nodes[node].start()
    for node, earlier_count in zip((2, 3), campaigns, strict=True):
        log = cluster.nodes[node].log
        until(lambda: log.read_text().count("candidate") > earlier_count, 20, "a failed pre-vote")  # noqa: B023
    cluster.nodes[1].start()
    assert rid in contents(client)
    assert "end of the Raft log was cut off" in cluster.nodes[2].log.read_text()


def test_diverged_learner_refuses_reads_without_a_repair(tmp_path: Path) -> None:
    with (
        set_variables(QUIESCE_NODE_SELF_REPAIR="false"),
        Cluster(tmp_path, size=1, spare=1) as cluster,
        cluster.client() as client,
    ):
        make_database(client, 10)
        learner = cluster.joiner(2)
        client.admin.add_node(2, cluster.members[2])
        learner.start()
        cluster.wait_until_serving()
        learner.stop()
        alter_store(cluster.data(2), change_record_with_checksum(client.raw.get_definition(DATABASE).id, _FIRST_PERSON))
        learner.start()
        until(
            lambda: (status := cluster.status(2, client)) and status.repair.obstacle, 60, "the learner knows its fault"
        )
        assert client.admin.status(2).proto.serving != SERVING_STATE_SERVING


@pytest.mark.long
def test_repair_keeps_the_archive_exact_behind_a_slow_link(tmp_path: Path) -> None:
    with open_empty_site(tmp_path) as site, running_proxy(site.s3.endpoint) as proxy:
        site.repository = site.s3.address(NAME, proxy.endpoint, LOCKED_BUCKET)
        site.create()
        turn_on_in_production(site)
        proxy.delay_s = 0.08
        proxy.bytes_per_s = 250_000
        with site.connect_application() as application, site.client() as client:
            writers = hammer(application, count=1)
            site.nodes[3].stop()
            for table in list(site.hosts.values())[2].data.glob("store/*/*.sst"):
                table.unlink()
            site.nodes[3].start()
            wait_for_repair(site, client, 3)
            writers[0].end()
            client.admin.transfer_leadership(3)
            check_all(writers, contents(client))
            expected = {client.raw.get_definition(name).id: contents(client, name) for name in DATABASES}
        wait_for_site_archive(site)
        key_file = next(next(iter(site.hosts.values())).config.glob("*.key"))
        target = ("--data", str(tmp_path / "restored"), "--nodes", "1")
        site.run("restore", "--at", "end", "--repository", site.repository, *target, QUIESCE_KEY_FILE=str(key_file))
        for database_id, records in expected.items():
            assert read_restored_records(tmp_path / "restored", database_id) == records
