"""Whether a new node may begin, by what a member says of the cluster, and what it leaves on the disk."""

from __future__ import annotations

import asyncio

import grpc.aio
import pytest

from nodes.config import node_config
from nodes.data_directory import DataDirectory, read_identity
from nodes.membership.join import admitted, check_join, join
from nodes.raft.log import LogPosition
from nodes.raft.recovery import recover_log
from nodes.service.members import member_message
from quiesce.errors import (
    InvalidConfiguration,
    NodeBelowLevel,
    NodeIdTaken,
    NodeRemoved,
    PeersUnreachable,
    WrongCluster,
)
from quiesce.rpc import open_server
from quiesce.snapshot.history import Lineage
from quiesce.snapshot.manifest import Ancestor
from quiesce.v1 import node_pb2, node_pb2_grpc


@pytest.fixture
def data(tmp_path):
    data = DataDirectory(tmp_path / "data")
    data.lock()
    yield data
    data.unlock()


def config(tmp_path, **more):
    return node_config({"node_id": 4, "data": tmp_path, "advertise": "d:4", "join": "a:1", **more})


def member(node_id, address, **more):
    found = member_message(node_id, address)
    found.MergeFrom(node_pb2.Member(**more))
    return found


def answer(*members, leader=True, **more):
    members = [member(1, "a:1"), *members]
    if leader:
        members[0].match_index = 9
    return node_pb2.MemberList(members=members, leader_id=1, cluster_id="x", **more)


def learner(address="d:4", match=0, **more):
    return member(4, address, learner=True, match_index=match, **more)


@pytest.mark.parametrize("extra", [{"members": "1=a:1,4=d:4"}, {"await_restore": True}, {"join": "d:4"}])
def test_a_node_that_joins_is_told_nothing_else(tmp_path, extra):
    check_join(config(tmp_path))
    with pytest.raises(InvalidConfiguration, match="join"):
        check_join(config(tmp_path, **extra))


def test_it_begins_when_the_leader_has_it(tmp_path):
    identity = admitted(config(tmp_path), answer(learner()))
    assert identity is not None
    assert (identity.node_id, identity.cluster_id, identity.members) == (4, "x", {1: "a:1", 4: "d:4"})
    assert identity.configured == {}


def test_it_waits_while_it_is_not_added_or_no_leader_says_so(tmp_path):
    assert admitted(config(tmp_path), answer()) is None
    stale = member(4, "other:4", learner=True)
    assert admitted(config(tmp_path), answer(stale, leader=False)) is None


@pytest.mark.parametrize(
    ("said", "error", "words"),
    [
        (answer(learner("other:4")), InvalidConfiguration, r"d:4.* other:4"),
        # The other nodes would call a port at which this one does not listen.
        (answer(learner("d:4@9")), InvalidConfiguration, r"d:4.* d:4@9"),
        (answer(removed_node_ids=[4]), NodeRemoved, "Node 4 was removed from cluster x"),
        (
            answer(member(4, "d:4", match_index=0)),
            NodeIdTaken,
            "was already part of the cluster",
        ),
        (answer(learner(match=7)), NodeIdTaken, "was already part of the cluster"),
        # Not even if it was not added yet: it would receive a store that it must not use.
        (answer(level=node_pb2.ClusterLevel(level=99, version="9.9")), NodeBelowLevel, r"level 99.* version 9\.9"),
    ],
)
def test_it_cannot_join(tmp_path, said, error, words):
    with pytest.raises(error, match=words):
        admitted(config(tmp_path), said)


def test_another_cluster_than_the_one_it_is_to_join(tmp_path):
    assert admitted(config(tmp_path, cluster_id="x"), answer(learner())) is not None
    named = answer(learner(), cluster_name="shop", ancestors=[node_pb2.ClusterAncestor(cluster_id="w", index=7)])
    assert admitted(config(tmp_path, cluster_id="shop"), named).lineage == Lineage("x", "shop", (Ancestor("w", 7),))
    with pytest.raises(WrongCluster):
        admitted(config(tmp_path, cluster_id="y"), answer(learner()))


class Member(node_pb2_grpc.NodeServicer):
    def __init__(self, *answers):
        self.answers = list(answers)

    async def ListMembers(self, request, context):  # noqa: N802
        said = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if said is None:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "no")
        return said


async def joined(data, *answers, **more):
    server = open_server("127.0.0.1:0")
    node_pb2_grpc.add_NodeServicer_to_server(Member(*answers), server.grpc)
    port = await server.start([])
    try:
        return await asyncio.wait_for(
            join(config(data.path, join=f"127.0.0.1:{port}", **more), data, asyncio.Event()), timeout=30
        )
    finally:
        await server.stop(0)


def test_it_asks_until_it_is_added_and_begins_empty(data):
    identity = asyncio.run(joined(data, None, answer(), answer(learner())))
    assert read_identity(data.path) == identity
    state = recover_log(data.raft).log.state
    assert (list(state.voters), list(state.learners), state.base) == ([], [], LogPosition(0, 0))


def test_a_join_that_died_before_the_identity_begins_anew(data):
    asyncio.run(joined(data, answer(learner())))
    (data.path / "identity.json").unlink()
    (data.path / "bootstrap.unfinished").touch()
    assert asyncio.run(joined(data, answer(learner()))).node_id == 4


def test_nothing_is_written_where_it_cannot_join(data):
    with pytest.raises(NodeRemoved):
        asyncio.run(joined(data, answer(removed_node_ids=[4])))
    assert [entry.name for entry in data.path.iterdir()] == ["lock"]


def test_it_gives_up_where_nobody_leads_in_time(data):
    no_leader = node_pb2.MemberList(members=[node_pb2.Member(node_id=1, address="127.0.0.1:1")], cluster_id="x")
    with pytest.raises(PeersUnreachable):
        asyncio.run(joined(data, no_leader, require_leader_within="200ms"))


def test_it_stops_when_it_is_told_to(data):
    async def run():
        stop = asyncio.Event()
        stop.set()
        return await join(config(data.path, join="127.0.0.1:1"), data, stop)

    assert asyncio.run(run()) is None
