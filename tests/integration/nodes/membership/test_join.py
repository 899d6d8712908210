"""Joining a cluster: when the member list allows a new node to start, and what the node writes to disk."""

import asyncio

import grpc.aio
import pytest

from quiesce.errors import (
    DirectoryLost,
    InvalidConfiguration,
    NodeBelowLevel,
    NodeRemoved,
    PeersUnreachable,
    WrongCluster,
)
from quiesce.v1 import node_pb2, node_pb2_grpc
from quiesce_core.server.server import RpcServer
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Ancestor
from quiesce_node.config import parse_node_config
from quiesce_node.data_directory import DataDirectory, read_identity
from quiesce_node.membership.join import build_identity_if_added, check_join_config, join_cluster
from quiesce_node.membership.members import build_member_message
from quiesce_node.raft.log import LogPosition
from quiesce_node.raft.startup import recover_log


@pytest.fixture
def data(tmp_path):
    data = DataDirectory(tmp_path / "data")
    data.lock()
    yield data
    data.unlock()


def config(tmp_path, **more):
    return parse_node_config({"node_id": 4, "data": tmp_path, "advertise": "d:4", "join": "a:1", **more})


def member(node_id, address, **more):
    found = build_member_message(node_id, address)
    found.MergeFrom(node_pb2.Member(**more))
    return found


def build_member_list(*members, leader=True, **more):
    members = [member(1, "a:1"), *members]
    if leader:
        members[0].match_index = 9
    return node_pb2.MemberList(members=members, leader_id=1, cluster_id="x", **more)


def learner(address="d:4", match=0, **more):
    return member(4, address, learner=True, match_index=match, **more)


@pytest.mark.parametrize("extra", [{"members": "1=a:1,4=d:4"}, {"await_restore": True}, {"join": "d:4"}])
def test_join_conflicts_with_other_options(tmp_path, extra):
    check_join_config(config(tmp_path))
    with pytest.raises(InvalidConfiguration, match="join"):
        check_join_config(config(tmp_path, **extra))


def test_identity_is_built_once_leader_lists_node(tmp_path):
    identity = build_identity_if_added(config(tmp_path), build_member_list(learner()))
    assert identity is not None
    assert (identity.node_id, identity.cluster_id, identity.members) == (4, "x", {1: "a:1", 4: "d:4"})
    assert identity.configured == {}


def test_node_waits_until_leader_lists_it(tmp_path):
    assert build_identity_if_added(config(tmp_path), build_member_list()) is None
    stale = member(4, "other:4", learner=True)
    assert build_identity_if_added(config(tmp_path), build_member_list(stale, leader=False)) is None


@pytest.mark.parametrize(
    ("said", "error", "words"),
    [
        (build_member_list(learner("other:4")), InvalidConfiguration, r"d:4.* other:4"),
        # The other nodes would call a port at which this one does not listen.
        (build_member_list(learner("d:4@9")), InvalidConfiguration, r"d:4.* d:4@9"),
        (build_member_list(removed_node_ids=[4]), NodeRemoved, "Node 4 was removed from cluster x"),
        (
            build_member_list(member(4, "d:4", match_index=0)),
            DirectoryLost,
            "contains no data for node 4",
        ),
        (build_member_list(learner(match=7)), DirectoryLost, "contains no data for node 4"),
        # Refused even before it is added, because it would receive a store that it must not use.
        (
            build_member_list(level=node_pb2.ClusterLevel(level=99, version="9.9")),
            NodeBelowLevel,
            r"level .* is 99,.* version 9\.9",
        ),
    ],
)
def test_invalid_join_is_refused(tmp_path, said, error, words):
    with pytest.raises(error, match=words):
        build_identity_if_added(config(tmp_path), said)


def test_join_refuses_wrong_cluster(tmp_path):
    assert build_identity_if_added(config(tmp_path, cluster_name="x"), build_member_list(learner())) is not None
    named = build_member_list(
        learner(), cluster_name="shop", ancestors=[node_pb2.ClusterAncestor(cluster_id="w", index=7)]
    )
    assert build_identity_if_added(config(tmp_path, cluster_name="shop"), named).lineage == Lineage(
        "x", "shop", (Ancestor("w", 7),)
    )
    with pytest.raises(WrongCluster):
        build_identity_if_added(config(tmp_path, cluster_name="y"), build_member_list(learner()))


class FakeMemberService(node_pb2_grpc.NodeServicer):
    def __init__(self, *answers):
        self.answers = list(answers)

    async def ListMembers(self, request, context):  # noqa: N802
        said = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if said is None:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "no")
        return said


async def run_join(data, *answers, **more):
    server = RpcServer("127.0.0.1:0")
    node_pb2_grpc.add_NodeServicer_to_server(FakeMemberService(*answers), server.grpc)
    port = await server.start([])
    try:
        return await asyncio.wait_for(
            join_cluster(config(data.path, join=f"127.0.0.1:{port}", **more), data, asyncio.Event()), timeout=30
        )
    finally:
        await server.stop(0)


def test_join_polls_until_added_and_starts_empty(data):
    identity = asyncio.run(run_join(data, None, build_member_list(), build_member_list(learner())))
    assert read_identity(data.path) == identity
    state = recover_log(data.raft).log.state
    assert (list(state.voters), list(state.learners), state.base) == ([], [], LogPosition(0, 0))


def test_join_restarts_after_crash_before_identity(data):
    asyncio.run(run_join(data, build_member_list(learner())))
    (data.path / "identity.json").unlink()
    (data.path / "bootstrap.unfinished").touch()
    assert asyncio.run(run_join(data, build_member_list(learner()))).node_id == 4


def test_failed_join_writes_nothing(data):
    with pytest.raises(NodeRemoved):
        asyncio.run(run_join(data, build_member_list(removed_node_ids=[4])))
    assert [entry.name for entry in data.path.iterdir()] == ["lock"]


def test_join_times_out_without_leader(data):
    no_leader = node_pb2.MemberList(members=[node_pb2.Member(node_id=1, address="127.0.0.1:1")], cluster_id="x")
    with pytest.raises(PeersUnreachable):
        asyncio.run(run_join(data, no_leader, require_leader_within="200ms"))


def test_join_ends_on_stop_signal(data):
    async def run():
        stop = asyncio.Event()
        stop.set()
        return await join_cluster(config(data.path, join="127.0.0.1:1"), data, stop)

    assert asyncio.run(run()) is None
