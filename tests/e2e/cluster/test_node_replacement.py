"""`quiesce nodes replace` on real daemons, whose options never change. The runbook's test adds users and `init`."""

import os
import shutil
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from dev.harness.cli import Answer, quiesce, refused
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce.errors import DamagedLog, DamagedStore, DirectoryLost, MembershipChangeRefused, QuiesceError
from quiesce_core.base.failpoints import ENVIRONMENT
from tests.support.e2e.people import advanced, check_all, contents, hammer, make_database

pytestmark = pytest.mark.timeout(300)


def run_replace(cluster: Cluster, node_id: int, *options: str) -> Answer:
    return quiesce("nodes", "replace", str(node_id), "--yes", "--cluster", cluster.addresses, *options)


def replace_and_list_voters(cluster: Cluster, node_id: int, *options: str) -> list[int]:
    answer = run_replace(cluster, node_id, *options)
    assert answer.code == 0, answer.error
    cluster.wait_until_serving()
    with cluster.client() as client:
        # Only the leader answers this call, so the list is up to date.
        return [member.node_id for member in client.admin.replace_node(node_id).members if not member.learner]


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.long
def test_lost_disk_is_replaced_twice_under_writes(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster, cluster.client() as client:
        make_database(client, 100)
        refused(run_replace(cluster, 3), MembershipChangeRefused, "node 3 is still running")
        writers = hammer(client, 1)
        for node_id in (3, 1003):
            cluster.nodes[3].kill()
            shutil.rmtree(cluster.data(3))
            cluster.nodes[3].start()
            assert cluster.wait_until_lost(3) is DirectoryLost
            addresses = ("--cluster", cluster.addresses, "--coordinator", cluster.coordinator_address)
            advice = f"quiesce nodes replace {node_id}"
            until(lambda: advice in quiesce("status", *addresses).output, 60, advice)  # noqa: B023
            if node_id != 3:
                refused(run_replace(cluster, 3), MembershipChangeRefused, advice)
            for _ in range(2):
                assert replace_and_list_voters(cluster, node_id) == [1, 2, node_id + 1000]
        cluster.nodes[1].kill()
        advanced(writers)
        for writer in writers:
            writer.ended.set()
            writer.join()
        check_all(writers, contents(client))


@pytest.mark.long
def test_replacement_survives_kills_and_keeps_the_old_data(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    others = [cluster.nodes[1], cluster.nodes[2]]
    for daemon in others:
        daemon.environment = os.environ | {ENVIRONMENT: "node.replace.changed_members"}
    with cluster, cluster.client() as client:
        make_database(client, 100)
        expected = contents(client)
        lost = cluster.nodes[3]
        lost.stop()
        for identity_file in cluster.data(3).rglob("identity.json"):
            identity_file.unlink()
        old_store = read_files(cluster.data(3) / "store")
        lost.environment = os.environ | {ENVIRONMENT: "node.replace.moved_file"}
        lost.start()
        assert cluster.wait_until_lost(3) is DamagedStore

        def has_leader_died() -> bool:
            with cluster.client(timeout_s=5) as operator, suppress(QuiesceError):
                operator.admin.replace_node(3)
            return not all(daemon.running for daemon in others)

        until(has_leader_died, 60, "the leader dies between the removal and the addition")
        for daemon in others:
            daemon.kill()
            daemon.environment = None
            daemon.start()
        client.admin.replace_node(3)
        for next_failpoint in ("node.replace.set_aside", ""):
            assert lost.wait(60) == -signal.SIGKILL
            lost.environment = os.environ | {ENVIRONMENT: next_failpoint}
            lost.start()
        assert replace_and_list_voters(cluster, 3) == [1, 2, 1003]
        assert read_files(cluster.data(3) / "replaced" / "before-node-1003" / "store") == old_store
        assert contents(client) == expected


@pytest.mark.long
def test_all_initial_members_are_replaced_in_turn(tmp_path: Path) -> None:
    with Cluster(tmp_path, spare=1) as cluster, cluster.client() as client:
        make_database(client, 100)
        expected = contents(client)

        # An intact node learns of its replacement only at its next start.
        cluster.nodes[1].stop()
        client.admin.replace_node(1)
        cluster.nodes[1].start()
        assert replace_and_list_voters(cluster, 1) == [2, 3, 1001]

        cluster.nodes[2].stop()
        shutil.rmtree(cluster.data(2) / "raft")
        cluster.nodes[2].start()
        assert cluster.wait_until_lost(2) is DamagedLog
        assert replace_and_list_voters(cluster, 2) == [3, 1001, 1002]

        # The last node moves to a new host, after an operator has removed it.
        moved = cluster.nodes[3]
        moved.stop()
        shutil.rmtree(cluster.data(3))
        client.admin.remove_node(3)
        refused(run_replace(cluster, 3), MembershipChangeRefused, "--address")
        address = cluster.assign_address(4)
        moved.arguments = [argument.replace(cluster.members[3], address) for argument in moved.arguments]
        cluster.members[3] = address
        moved.start()
        assert replace_and_list_voters(cluster, 3, "--address", address) == [1001, 1002, 1003]

        # The configuration of a restored cluster may keep this setting for ever.
        moved.stop()
        shutil.rmtree(cluster.data(3))
        moved.arguments.append("--await-restore")
        moved.start()
        assert replace_and_list_voters(cluster, 1003) == [1001, 1002, 2003]
        assert contents(client) == expected


@pytest.mark.long
def test_replaced_learner_remains_a_learner(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1, spare=1) as cluster, cluster.client() as client:
        make_database(client, 10)
        learner = cluster.joiner(2)
        client.admin.add_node(2, cluster.members[2])
        learner.start()
        cluster.wait_until_serving()
        learner.kill()
        shutil.rmtree(cluster.data(2))
        learner.start()
        assert cluster.wait_until_lost(2) is DirectoryLost

        assert replace_and_list_voters(cluster, 2) == [1]
        assert [member.node_id for member in client.admin.members().members] == [1, 1002]
