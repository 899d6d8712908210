"""Surveying a cluster's replicas, and restoring a snapshot to nodes that are waiting for it."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

from quiesce import errors
from quiesce.rpc.conversion import to_model
from quiesce.v1 import node_pb2
from quiesce.v1.node_pb2 import (
    NODE_ROLE_FOLLOWER,
    NODE_ROLE_LEADER,
    SERVING_STATE_SERVING,
    Member,
    NodeStatus,
    RestoreNodeRequest,
    RestoreProgress,
)
from quiesce_coordinator.jobs.backup.cluster import survey_cluster
from quiesce_coordinator.jobs.restore import NewMembers, check_members, restore_waiting_nodes, survey_new_members
from quiesce_core.server.daemon_client import DaemonAdmin


class FakeAdmin:
    """A leader, a follower and a learner that lags, as the leader knows them at the moment."""

    members = (
        Member(node_id=1, address="n:1", match_index=9, active=True),
        Member(node_id=2, address="n:2", match_index=9, active=True),
        Member(node_id=3, address="n:3", match_index=1, active=False, learner=True),
    )

    async def statuses(self) -> Any:
        return [
            (
                to_model(member),
                to_model(
                    NodeStatus(
                        node_id=member.node_id,
                        role=NODE_ROLE_LEADER if member.node_id == 1 else NODE_ROLE_FOLLOWER,
                        serving=SERVING_STATE_SERVING,
                        members=self.members,
                        commit_index=9,
                    )
                ),
            )
            for member in self.members
        ]


def test_survey_lists_learners_apart_from_voters() -> None:
    found = asyncio.run(survey_cluster(cast("DaemonAdmin", FakeAdmin())))
    assert [replica.node_id for replica in found.replicas] == [1, 2]
    assert [(learner.node_id, learner.healthy) for learner in found.learners] == [(3, False)]


def test_new_leader_makes_no_follower_look_behind() -> None:
    admin = FakeAdmin()
    leader, _, learner = admin.members
    admin.members = (leader, Member(node_id=2, address="n:2", match_index=0, active=True), learner)
    survey = asyncio.run(survey_cluster(cast("DaemonAdmin", admin)))
    assert [replica.match_index for replica in survey.replicas] == [9, 9]


MEMBERS = [Member(node_id=n, address=f"n:{n}") for n in (1, 2, 3)]
REQUEST = RestoreNodeRequest(repository="/r", snapshot_id="s", cluster_id="c", members=MEMBERS)


class FakeNodes:
    def __init__(self) -> None:
        self.fail: dict[str, errors.QuiesceError] = {}
        self.holding: set[str] = set()
        self.silent: set[str] = set()
        self.started: set[str] = set()
        self.left: set[str] = set()
        self.hang = asyncio.Event()
        self.levels: dict[int | str, int] = {}

    async def status(self, node: int | str, *, timeout: float | None = None) -> Any:
        state = node_pb2.SERVING_STATE_SERVING if node in self.holding else node_pb2.SERVING_STATE_AWAITING_RESTORE
        return to_model(NodeStatus(node_id=int(str(node)[2:]), serving=state, supported_level=self.levels.get(node)))

    async def prepare_restore(self, address: str, cluster_id: str, *, timeout_s: float) -> None:
        assert not self.started, "a node could finish before all are prepared"

    async def restore_node(
        self, address: str, request: RestoreNodeRequest, *, idle_s: float = 60.0
    ) -> AsyncIterator[RestoreProgress]:
        self.started.add(address)
        try:
            for pages in range(3):
                yield RestoreProgress(pages_done=pages)
                await asyncio.sleep(0)
            if address in self.fail:
                raise self.fail[address]
            if self.fail:
                await self.hang.wait()
            if address not in self.silent:
                yield RestoreProgress(pages_done=3, done=True)
        finally:
            self.left.add(address)


async def collect(nodes: FakeNodes) -> list[RestoreProgress]:
    survey = NewMembers({member.node_id: NodeStatus() for member in MEMBERS})
    return [progress async for progress in restore_waiting_nodes(nodes, REQUEST, survey, idle_s=1)]


async def test_restore_refuses_nodes_that_would_start_at_different_levels() -> None:
    nodes = FakeNodes()
    nodes.levels = {"n:1": 6, "n:2": 6, "n:3": 5}
    with pytest.raises(errors.InvalidRequest, match="same version"):
        await survey_new_members(nodes, MEMBERS)


async def test_restore_ends_with_done_for_each_node() -> None:
    nodes = FakeNodes()
    seen = await collect(nodes)
    for member in MEMBERS:
        own = [progress for progress in seen if progress.node_id == member.node_id]
        assert own[-1].done
        assert [progress.pages_done for progress in own] == sorted(progress.pages_done for progress in own)


@pytest.mark.parametrize(
    ("failed", "error", "text"),
    [
        (["n:2"], errors.RestoreIncomplete, "Nodes 1, 3 have finished. That is a quorum.*Node 2 failed"),
        (["n:2", "n:3"], errors.RestoreIncomplete, "Node 1 has finished. That is not a quorum"),
        (["n:1", "n:2", "n:3"], errors.DamagedObject, "is damaged"),
    ],
)
async def test_other_nodes_continue_after_a_failure(
    failed: list[str], error: type[errors.QuiesceError], text: str
) -> None:
    nodes = FakeNodes()
    nodes.hang.set()
    nodes.fail = dict.fromkeys(failed, errors.DamagedObject(object="o", repository="/r", detail="x"))
    with pytest.raises(error, match=text):
        await collect(nodes)


async def test_restore_stops_if_another_command_has_a_node() -> None:
    nodes = FakeNodes()
    nodes.fail["n:3"] = errors.RestoreRunning(node_id=3)
    with pytest.raises(errors.RestoreRunning):
        await asyncio.wait_for(collect(nodes), 5)
    assert nodes.left == nodes.started == {"n:1", "n:2", "n:3"}


async def test_restore_fails_if_node_ends_early() -> None:
    nodes = FakeNodes()
    nodes.silent.add("n:3")
    with pytest.raises(errors.QuiesceError, match="node 3"):
        await collect(nodes)


class DisconnectingNodes(FakeNodes):
    """The connection of node 2 breaks before its last message. After a pause the node reports `cluster_id`."""

    def __init__(self, cluster_id: str | None) -> None:
        super().__init__()
        self.fail["n:2"] = errors.Unavailable(addresses="n:2", seconds="0.1", detail="Broken pipe")
        self.hang.set()
        self._statuses = iter([None, NodeStatus(cluster_id=cluster_id)] if cluster_id is not None else [])

    async def status(self, node: int | str, *, timeout: float | None = None) -> Any:
        if (status := next(self._statuses, None)) is None:
            raise self.fail["n:2"]
        return to_model(status)


async def test_restore_succeeds_if_only_the_last_message_is_lost() -> None:
    seen = await collect(DisconnectingNodes(REQUEST.cluster_id))
    assert sorted(progress.node_id for progress in seen if progress.done) == [1, 2, 3]


@pytest.mark.parametrize("cluster_id", ["", "another", None], ids=["waits again", "another cluster", "dead"])
async def test_restore_fails_if_disconnected_node_is_not_in_new_cluster(
    cluster_id: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quiesce_coordinator.jobs.restore.CONFIRM_TIMEOUT_S", 0.5)
    with pytest.raises(errors.RestoreIncomplete, match="Broken pipe"):
        await collect(DisconnectingNodes(cluster_id))


async def test_restore_checks_all_members_first() -> None:
    nodes = FakeNodes()
    nodes.holding.add("n:3")
    with pytest.raises(errors.NotAwaitingRestore):
        await survey_new_members(nodes, MEMBERS)
    with pytest.raises(errors.InvalidRequest, match="has the id 2"):
        await survey_new_members(nodes, [Member(node_id=1, address="n:2")])


@pytest.mark.parametrize(
    "members",
    [
        [],
        [Member(node_id=1, address="a:1"), Member(node_id=1, address="a:2")],
        [Member(node_id=1, address="a:1"), Member(node_id=2, address="a:1")],
        [Member(node_id=0, address="a:1")],
        [Member(node_id=1)],
    ],
)
def test_restore_rejects_invalid_members(members: list[Member]) -> None:
    with pytest.raises(errors.InvalidRequest):
        check_members(members)
