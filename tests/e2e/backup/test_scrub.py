"""P5: a record that changes behind the state machine reaches no snapshot, and the scrub names each replica with it."""

from pathlib import Path

import pytest

from dev.harness.archiving import turn_on, wait_for_report, wait_until_restorable
from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client
from quiesce.errors import DamagedStore, NodesDiverged
from quiesce.records import update
from quiesce.v1.conditions_pb2 import HealthReport
from quiesce_coordinator.health.conditions import ConditionKind
from tests.support.e2e.backup import wait_until_drainable
from tests.support.e2e.metrics import value
from tests.support.e2e.people import DATABASE, check_all, contents, hammer, make_database, person
from tests.support.e2e.replicas import backup, flip_silently, restored_contents

pytestmark = pytest.mark.timeout(600)


def count_workers(cluster: Cluster) -> int:
    logs = "".join(node.log.read_text() for node in cluster.nodes.values())
    return sum(logs.count(f"{name} worker started") for name in ("snapshot", "verification"))


def list_damaged(report: HealthReport) -> list[int]:
    return sorted(int(found.subject) for found in report.conditions if found.kind == ConditionKind.NODE_DAMAGED)


def lead(cluster: Cluster, client: Client, node: int) -> None:
    cluster.wait_until_serving()
    if cluster.leader() != node:
        client.admin.transfer_leadership(node)
    cluster.wait_until_serving()


@pytest.mark.long
@pytest.mark.promise("P5", fault="two replicas have the same damage")
def test_damage_that_two_replicas_share_reaches_no_snapshot(tmp_path: Path) -> None:
    """Two of three replicas get the same wrong record, and then the same wrong checksum. The third one is right."""
    with Cluster(tmp_path) as cluster, cluster.client() as client:
        people = make_database(client, 2_100)
        assert backup(cluster)[0].code == 0
        for node in (1, 3):
            flip_silently(cluster, node, client.raw.get_definition(DATABASE).id, people[7])
        lead(cluster, client, 1)

        # The page has no write. So the damaged replica takes it from the base, and the others start no worker.
        wait_until_drainable(cluster)
        workers = count_workers(cluster)
        answer, job = backup(cluster, "--node", "3")
        assert (answer.code, job["backup"]["confirmed_nodes"]) == (0, [1, 2, 3]), answer.error
        assert count_workers(cluster) == workers + 1
        restored = restored_contents(cluster, str(job["snapshot_id"]))
        assert (len(restored), b"Person" in restored[people[7]][1]) == (2_100, True)
        assert not any(b"Qerson" in body for _, body in restored.values())

        # The write subtracts the hash of the wrong record from two checksums. They must not outvote the third.
        client.database(DATABASE).write([update(people[7], {"@class": "Person", **person(7, seen=1)})])
        wait_until_drainable(cluster)
        answer, job = backup(cluster, "--node", "2")
        assert (answer.failure, job["backup"]["diverged_nodes"]) == (NodesDiverged, [1, 3]), answer.error
        assert restored_contents(cluster, str(job["snapshot_id"])) == contents(client)


@pytest.mark.promise("P5", fault="the store of a replica is damaged")
@pytest.mark.long
def test_scrub_names_the_damaged_replica_and_no_other(tmp_path: Path) -> None:
    options = {"scrub-period": "60s", "no-self-repair": ""}
    with Cluster(tmp_path, metrics=True, node_options=options) as cluster, cluster.client() as client:
        people = make_database(client, 2_100)
        turn_on(cluster)
        writers = hammer(client, count=1)
        until(
            lambda: all(client.admin.status(node).proto.scrub.completed_ms for node in cluster.nodes), 200, "one pass"
        )
        for writer in writers:
            writer.ended.set()
            writer.join()
        check_all(writers, contents(client))

        database_id = client.raw.get_definition(DATABASE).id
        flip_silently(cluster, 3, database_id, people[7])
        report = wait_for_report(cluster, list_damaged, "the scrub names a node")
        assert list_damaged(report) == [3]
        assert value(cluster.metrics[cluster.members[3]], "scrub_damaged") == 1
        until(lambda: client.admin.status(3).diverged_nodes == [3], 60, "it leaves the service without a backup")
        assert "Node 3 is damaged" in quiesce("nodes", "--cluster", cluster.addresses).error

        # The cause may be a bug that all nodes have. So a second damaged node is named, but stays in service.
        flip_silently(cluster, 2, database_id, people[7])
        wait_for_report(cluster, lambda report: list_damaged(report) == [2, 3], "the scrub names both nodes")
        assert client.admin.status(2).diverged_nodes == [3]

        # Neither the archive nor the next snapshot, which needs the damaged page, gets the record.
        client.database(DATABASE).write([update(people[8], {"@class": "Person", **person(8, seen=1)})])
        wait_until_restorable(cluster)
        query = ("console", "--at", "end", "--repository", str(cluster.repository), "--database", DATABASE)
        shown = quiesce(*query, script=f"SELECT FROM [{people[7]}, {people[8]}]")
        assert (shown.code, "Qerson" in shown.output, "seen" in shown.output) == (0, False, True), shown.error
        assert backup(cluster, "--node", "2")[0].code == DamagedStore.exit_code
        answer, job = backup(cluster)
        assert (answer.failure, job["backup"]["node_id"]) == (NodesDiverged, 1), answer.error
        assert restored_contents(cluster, str(job["snapshot_id"])) == contents(client)

        # After a repair, the scrub and then a backup return the nodes to service.
        for node in (2, 3):
            flip_silently(cluster, node, database_id, people[7])
        wait_for_report(cluster, lambda report: not list_damaged(report), "the scrub finds nothing")
        until(lambda: not any(client.admin.status(node).proto.scrub.damage for node in (2, 3)), 120, "on both nodes")
        assert backup(cluster)[0].code == 0
        cluster.wait_until_serving()
