"""P5: the manifest has the content id of each replica. A diverged replica is named, and its snapshot is refused."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import RID, Client
from quiesce.errors import DamagedStore, LeaseLost, NoCheckpoint, NodesDiverged, NotServing
from quiesce.internal.v1 import checkpoints_pb2
from quiesce.records import update
from quiesce.v1 import node_pb2
from quiesce.v1.records_pb2 import READ_CONSISTENCY_STALE, GetRequest
from quiesce.v1.records_pb2_grpc import RecordsStub
from quiesce_core.repository import open_repository
from quiesce_node.store.engine import RECORDS, Engine
from quiesce_node.store.keys import RECORD, get_database_range
from quiesce_node.store.store import StoreFileSystem, find_current_directory
from tests.support.client.daemon_calls import connect_daemon_calls
from tests.support.e2e.backup import wait_until_drainable
from tests.support.e2e.metrics import value
from tests.support.e2e.people import DATABASE, contents, make_database, person, write_people
from tests.support.e2e.raw import blocking_channel
from tests.support.e2e.replicas import ask_coordinator, backup, flip_silently

PEOPLE = 3_000

# These tests look at a diverged node, which a repair would remove within seconds.
_WITHOUT_REPAIR = {"no-self-repair": ""}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), metrics=True, node_options=_WITHOUT_REPAIR) as running:
        yield running


def shown_as_diverged(cluster: Cluster, node: int) -> float:
    return value(cluster.metrics[cluster.coordinator_address], "node_diverged", str(node))


def health(cluster: Cluster) -> int:
    return quiesce("health", cluster.coordinator_address, "--service", "quiesce.verification").code


def refuses_reads(cluster: Cluster, node: int) -> bool:
    with cluster.client() as client:
        status = cluster.status(node, client)
    if status is None or not status.leader_id or status.serving != node_pb2.SERVING_STATE_DRAINED:
        return False
    with blocking_channel(cluster.members[node]) as channel, pytest.raises(grpc.RpcError, match="has diverged"):
        RecordsStub(channel).Get(GetRequest(database=DATABASE, consistency=READ_CONSISTENCY_STALE))
    return list(status.diverged_nodes) == [node]


def touch(cluster: Cluster, rid: RID, seen: int) -> None:
    """Change another record of the same page, so that the next backup reads it."""
    with cluster.client() as client:
        client.database(DATABASE).write([update(rid, {"@class": "Person", **person(rid.position, seen=seen)})])


@pytest.mark.long
def test_every_voter_keeps_its_checkpoint_as_long_as_the_lease(cluster: Cluster, people: Client) -> None:
    write_people(people, 200)
    open_repository(str(cluster.repository), create=True)
    daemon = connect_daemon_calls(people)
    out = cluster.followers()[0]
    lease = daemon.acquire_backup_lease(out, "test", "a test", 600)

    def epochs() -> list[list[int] | None]:
        found = [cluster.status(node, people) for node in cluster.members]
        return [None if status is None else list(status.checkpoints) for status in found]

    daemon.checkpoint(lease.epoch, verify=True)
    until(lambda: epochs() == [[lease.epoch]] * 3, 10, "a checkpoint on every node")
    request = checkpoints_pb2.ComputeContentIdRequest(epoch=lease.epoch)
    held = {node: list(daemon.compute_content_id(node, request))[-1].content_id for node in cluster.members}
    assert len(set(held.values())) == 1
    assert len(held[out]) == 64

    shutil.rmtree(cluster.data(out) / "checkpoints" / str(lease.epoch))
    with pytest.raises(NoCheckpoint):
        list(daemon.compute_content_id(out, request))
    cluster.nodes[out].kill()
    cluster.nodes[out].start()

    # At this rate the computation would take hours. Releasing the lease must abort it.
    leader = cluster.leader()
    slow = checkpoints_pb2.ComputeContentIdRequest(epoch=lease.epoch, rate_limit=10)
    answers = daemon.compute_content_id(leader, slow)
    next(answers)
    daemon.release_backup_lease(lease.epoch)
    with pytest.raises(LeaseLost):
        list(answers)
    until(lambda: epochs() == [[]] * 3, 20, "no checkpoint any more")
    log_position = node_pb2.CheckpointPosition()
    with pytest.raises(LeaseLost):
        log_position = daemon.checkpoint(lease.epoch, verify=True)
    assert not log_position.index


def back_up_diverged_replica(cluster: Cluster) -> tuple[int, list[RID]]:
    """Let a backup find a changed record on the replica that it reads. Return that node, and the ids of all people."""
    with cluster.client() as client:
        people = make_database(client, PEOPLE)
        database_id = client.raw.get_definition(DATABASE).id
    wait_until_drainable(cluster)
    answer, first = backup(cluster)
    assert answer.code == 0, answer.error
    repository = open_repository(str(cluster.repository))
    manifest = repository.read_manifest(str(first["snapshot_id"]))
    assert manifest.replica_content_ids == dict.fromkeys(map(str, cluster.members), manifest.content_id)
    shown = quiesce("snapshots", "show", "latest", "--repository", str(cluster.repository))
    assert "Confirmed by: node 1, 2, 3" in shown.output

    # The one that the next backup would choose, because the first did not.
    chosen = next(node for node in cluster.followers() if node != first["backup"]["node_id"])
    flip_silently(cluster, chosen, database_id, people[7])
    cluster.wait_until_serving()
    wait_until_drainable(cluster)
    touch(cluster, people[8], 1)
    preview = ask_coordinator(cluster, "--output", "json", "backup", "--dry-run")
    assert json.loads(preview.output)["node_id"] == chosen
    answer, second = backup(cluster)
    assert answer.failure is NodesDiverged, answer.error
    assert f"Affected nodes: {chosen}." in answer.error
    assert second["backup"]["diverged_nodes"] == [chosen]
    assert second["backup"]["node_id"] not in (0, chosen)
    assert any("quiesce nodes check" in event["text"] for event in second["events"])
    manifest = repository.read_manifest(str(second["snapshot_id"]))
    assert manifest.replica_content_ids == {str(n): manifest.content_id for n in cluster.members if n != chosen}
    until(lambda: refuses_reads(cluster, chosen), 30, "the diverged node is out of service")
    return chosen, people


@pytest.mark.promise("P5", fault="a byte changes in the store of a replica")
def test_a_silently_diverged_replica_is_named_and_its_snapshot_refused(tmp_path: Path) -> None:
    with Cluster(tmp_path, node_options=_WITHOUT_REPAIR) as cluster:
        back_up_diverged_replica(cluster)


@pytest.mark.promise("P5", fault="a byte changes in the store of a replica")
@pytest.mark.long
def test_diverged_replica_stays_out_of_service_until_it_agrees(cluster: Cluster, tmp_path: Path) -> None:
    chosen, people = back_up_diverged_replica(cluster)
    repository = open_repository(str(cluster.repository))

    # It serves no reads after a restart either. `quiesce nodes check` finds the cause.
    cluster.nodes[chosen].stop()
    checked = quiesce("nodes", "check", str(cluster.data(chosen)))
    assert checked.code == DamagedStore.exit_code
    assert "its rolling checksum is" in checked.output + checked.error
    cluster.nodes[chosen].start()
    until(lambda: refuses_reads(cluster, chosen), 30, "the diverged node is out of service after its restart")
    with cluster.client() as client:
        right = contents(client)
        database_id = client.raw.get_definition(DATABASE).id
    assert not any(b"Qerson" in body for _, body in right.values())

    # Each backup reports it again, and drains no further replica.
    answer, third = backup(cluster)
    assert answer.failure is NodesDiverged
    assert (third["backup"]["diverged_nodes"], third["backup"]["drained"]) == ([chosen], False)
    listed = ask_coordinator(cluster, "jobs", "list")
    assert f"diverged: node {chosen}" in listed.output
    until(lambda: shown_as_diverged(cluster, chosen) == 1, 30, "the metric that names it")
    until(lambda: health(cluster) == NotServing.exit_code, 30, "the health check reflects it")

    # If no other node may be used, there is no snapshot.
    before = len(repository.list_snapshots())
    answer, _ = backup(cluster, "--node", str(chosen))
    assert answer.code != 0
    assert f"node {chosen} has diverged" in answer.error
    assert len(repository.list_snapshots()) == before

    # With the byte restored, the node agrees with the others again and returns to service.
    flip_silently(cluster, chosen, database_id, people[7])
    until(lambda: refuses_reads(cluster, chosen), 30, "the node is back")
    with cluster.client() as client:
        until(
            lambda: not client.admin.status(chosen).proto.scrub.damage, 120, "its verification finds no damage any more"
        )
    touch(cluster, people[8], 4)
    answer, _ = backup(cluster)
    assert answer.code == 0, answer.error
    cluster.wait_until_serving()
    until(lambda: shown_as_diverged(cluster, chosen) == 0, 30, "the metric that clears it")
    until(lambda: health(cluster) == 0, 30, "the health check reflects it")

    cluster.stop()
    target = tmp_path / "restored"
    options = ("--repository", str(cluster.repository), "--data", str(target), "--nodes", "1")
    answer = quiesce("restore", str(third["snapshot_id"]), *options)
    assert answer.code == 0, answer.error
    restored = find_current_directory(next(target.rglob("store")), StoreFileSystem())
    assert restored is not None
    engine = Engine(restored, read_only=True)
    held = {RECORD.unpack(key)[1:]: value for key, value in engine.scan(RECORDS, *get_database_range(database_id))}
    assert len(held) == len(right)
    for rid, (_, body) in right.items():
        assert held[rid.cluster, rid.position].endswith(body)
