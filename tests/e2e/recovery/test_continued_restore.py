"""With real daemons: Python, gRPC and the command all continue an interrupted restore at its original point."""

import json
import os
from pathlib import Path

import grpc
import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster, open_blocking_channel
from dev.harness.waiting import until
from quiesce import Coordinator
from quiesce.errors import RestoreDiffers, RestoreIncomplete
from quiesce.v1.node_pb2 import SERVING_STATE_AWAITING_RESTORE, Member, RestoreProgress
from quiesce.v1.snapshots_pb2 import RestoreSnapshotRequest
from quiesce.v1.snapshots_pb2_grpc import SnapshotsStub
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from tests.support.nodes.entries import alter, create, new_class, new_database, write
from tests.support.repository.archived import ArchivedReplica


def repair_node(cluster: Cluster, node: int) -> None:
    """Restart a node with the key of the repository, without which its restore has failed."""
    daemon = cluster.nodes[node]
    daemon.kill()
    daemon.environment = None
    daemon.start()

    def is_waiting() -> bool:
        status = cluster.status(node, client)
        return status is not None and status.serving == SERVING_STATE_AWAITING_RESTORE

    with cluster.client(timeout_s=2) as client:
        until(is_waiting, 60, f"node {node} waits for a restore")


def restore_latest_with_grpc(cluster: Cluster) -> list[RestoreProgress]:
    members = [Member(node_id=node, address=address) for node, address in cluster.members.items()]
    request = RestoreSnapshotRequest(snapshot_id="latest", members=members)
    token = cluster.credentials["token"]
    metadata = (("authorization", f"Bearer {token if isinstance(token, str) else token()}"),)
    responses: list[RestoreProgress] = []

    def call_restore() -> bool:
        try:
            with open_blocking_channel(cluster.coordinator_address) as channel:
                responses.extend(SnapshotsStub(channel).Restore(request, timeout=120, metadata=metadata))
        except grpc.RpcError as error:
            # The coordinator briefly closes its port when it switches to the new cluster.
            if error.code() != grpc.StatusCode.UNAVAILABLE:
                raise
        return bool(responses)

    until(call_restore, 60, "the coordinator accepts the call")
    return responses


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.promise("P23", fault="a newer snapshot appears before an interrupted restore is repeated")
def test_every_caller_continues_latest_at_its_original_point(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    environment_without_key = dict(os.environ)
    key = generate_key()
    (tmp_path / "key").write_text(key)
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(tmp_path / "key"))
    repository = str(tmp_path / "repository")
    create_repository(repository, {"test": key}, 1)
    source = ArchivedReplica(tmp_path, open_repository(repository))
    source.apply_ok(new_database(), alter(new_class("A")), write(create("A", text="first")))
    source.back_up("s1")
    source.write_file(source.replica.position)

    cluster = Cluster(tmp_path / "new", await_restore=True, coordinator_options={"repository": repository})
    for node in (2, 3):
        cluster.nodes[node].environment = environment_without_key
    with cluster, Coordinator(cluster.coordinator_address) as coordinator:
        cluster.wait_until_awaiting_restore()
        with pytest.raises(RestoreIncomplete, match="Node 1 has finished"):
            coordinator.snapshots.restore("latest", cluster.members)

        source.apply_ok(write(create("A", text="second")))
        source.back_up("s2")
        source.apply_ok(write(create("A", text="third")))
        source.write_file()
        source.close()

        for moving_target in ("end", "1 second ago"):
            plan = coordinator.snapshots.plan_restore("latest", cluster.members, at=moving_target)
            assert (plan.snapshot_id, plan.point, plan.finished_node_ids) == ("s1", None, [1])
        with pytest.raises(RestoreDiffers):
            coordinator.snapshots.restore("s2", cluster.members)
        with pytest.raises(RestoreDiffers):
            coordinator.snapshots.restore("latest", cluster.members, at=str(source.end.position))
        addresses = [f"--cluster={cluster.addresses}", f"--coordinator={cluster.coordinator_address}"]
        answer = quiesce("restore", "latest", "--dry-run", "--output=json", *addresses)
        assert "Continuing the earlier restore from snapshot s1" in answer.output, answer.error
        assert json.loads(answer.output.splitlines()[-1])["records"] == 1

        repair_node(cluster, 2)
        with pytest.raises(RestoreIncomplete, match="Nodes 1, 2 have finished"):
            coordinator.snapshots.restore("latest", cluster.members)

        repair_node(cluster, 3)
        first, *_, last = restore_latest_with_grpc(cluster)
        assert (first.plan.snapshot_id, list(first.plan.finished_node_ids)) == ("s1", [1, 2])
        assert (last.node_id, last.done) == (3, True)

        cluster.wait_until_serving()
        with cluster.client() as client:
            statuses = [client.admin.status(address).proto for address in cluster.members.values()]
            assert {status.restored_by.snapshot_id for status in statuses} == {"s1"}
            assert [row["text"] for row in client.database("people").query("SELECT text FROM A")] == ["first"]
