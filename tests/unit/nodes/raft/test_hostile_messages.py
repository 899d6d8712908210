"""No message ends a node, changes what is committed, or raises the term without bound.

raft-rs ends the process in a panic, so the random messages go to cores in a process of their own.
"""

from __future__ import annotations

import asyncio
import random
import subprocess
import sys
from pathlib import Path

import pytest

from nodes.raft.transport import call_peer
from quiesce.errors import LogRolledBack
from quiesce.v1.peer_pb2 import GetAcknowledgedRequest, GetAcknowledgedResponse, PeerHello
from scripts.harness.paths import ROOT
from tests.support.nodes.raft_group import CLUSTER_ID, InProcessCluster, InProcessNode, send
from tests.support.nodes.raft_messages import (
    LEARNER,
    STRANGER,
    VOTERS,
    cluster,
    committed,
    message,
    random_message,
)

HEARTBEAT = 8
MAX_TERMS = 1 << 30
ROUNDS, MESSAGES = 120, 120


# --- eraftpb.Message by hand


# --- random messages to cores


def fuzz(seed: int) -> None:
    rng = random.Random(seed)
    for number_of_round in range(ROUNDS):
        cores = cluster()
        to = rng.choice(list(cores))
        one = cores[to]
        # In half of the rounds, no voter sends anything. Then nothing may change.
        harmless = number_of_round % 2 == 0 and to != 5
        senders = [LEARNER, STRANGER] if harmless else [*VOTERS, LEARNER, STRANGER]
        senders = [sender for sender in senders if sender != to]
        if to in VOTERS and not harmless and rng.random() < 0.3:
            one.campaign()
        for _ in range(MESSAGES):
            before, kept = one.status(), committed(one)
            sender = rng.choice(senders)
            batch = [random_message(rng, one, sender, to) for _ in range(rng.choice([1, 1, 4]))]
            one.step(sender, batch)
            one.claim()
            if not harmless and rng.random() < 0.2:
                one.tick()
                one.propose([b"p"])
                one.read_index([b"r"])
            while one.ready() is not None:
                one.advance()
            after = one.status()
            assert committed(one)[: len(kept)] == kept, "a committed entry has changed"
            assert before.term <= after.term <= before.term + len(batch) * MAX_TERMS + 1
            if harmless:
                state = [(s.term, s.vote, s.commit, s.last_index, s.leader) for s in (before, after)]
                assert state[0] == state[1], f"node {sender} has changed node {to}"


def test_random_messages_neither_crash_core_nor_change_committed_entries() -> None:
    ended = subprocess.run([sys.executable, "-m", __name__, "1"], capture_output=True, text=True, check=False, cwd=ROOT)
    assert ended.returncode == 0, ended.stderr[-3000:]


# --- a cluster


async def test_impossible_commit_index_does_not_crash_node(tmp_path: Path) -> None:
    async with InProcessCluster(tmp_path) as cluster:
        await cluster.write("a")
        leader = (await cluster.leader()).id
        for node in cluster.nodes.values():
            term = node.consensus.get_status().term
            for sender in {leader, 77} - {node.id}:
                await send(node, sender, message(HEARTBEAT, sender, node.id, term=term, commit=1 << 40))
        await asyncio.sleep(0.3)
        # No leader has confirmed it: `cluster` also checks at its end that no node has ended.
        await cluster.write("b")
        await cluster.wait_until_settled()


async def acknowledged(node: InProcessNode, *, by: InProcessNode) -> GetAcknowledgedResponse:
    caller = PeerHello(cluster_id=CLUSTER_ID, from_node_id=by.id)
    method, request = PeerHello.METHOD_GET_ACKNOWLEDGED, GetAcknowledgedRequest()
    return await call_peer(node.id, node.server.address, method, caller, request, GetAcknowledgedResponse, timeout_s=10)


async def test_leader_reports_acknowledged_index(tmp_path: Path) -> None:
    async with InProcessCluster(tmp_path) as cluster:
        await cluster.write("a")
        await cluster.wait_until_settled()
        leader = await cluster.leader()
        follower = next(node for node in cluster.nodes.values() if node is not leader)
        index = leader.consensus.get_status().commit_index
        # The answer may be as old as a tick.
        async with asyncio.timeout(30):
            while (answer := await acknowledged(leader, by=follower)).index < index:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        assert answer.term == leader.consensus.get_status().term
        assert (await acknowledged(follower, by=leader)).term == 0
        replica = follower.consensus._node
        replica.check_log_has_acknowledged_entries(leader.id, answer.term, index)
        replica.check_log_has_acknowledged_entries(leader.id, answer.term - 1, index + 1)
        with pytest.raises(LogRolledBack):
            replica.check_log_has_acknowledged_entries(leader.id, answer.term, index + 1)
        # The leader sent the missing entries again before it answered.
        replica._claimed = [index, index - 1]
        with pytest.raises(LogRolledBack):
            replica.check_log_has_acknowledged_entries(leader.id, answer.term, index)


if __name__ == "__main__":
    fuzz(int(sys.argv[1]))
