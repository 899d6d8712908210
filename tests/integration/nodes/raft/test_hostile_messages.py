"""No message crashes a node, changes what is committed, or raises the term without bound.

raft-rs ends the process in a panic, so the random messages go to cores in a process of their own.
"""

import random
import subprocess
import sys
from pathlib import Path

import pytest

from dev.harness.paths import ROOT
from dev.harness.waiting import async_until
from quiesce.internal.v1.peer_pb2 import GetAcknowledgedRequest, GetAcknowledgedResponse, PeerHello
from quiesce_node.raft.transport import call_peer
from tests.support.nodes.raft_group import CLUSTER_ID, RaftGroup, RaftMember, send
from tests.support.nodes.raft_messages import (
    LEARNER,
    STRANGER,
    VOTERS,
    encode_message,
    generate_message,
    read_committed_entries,
    start_cores,
)
from tests.support.sampling import examples

# MsgHeartbeat in eraftpb.MessageType.
HEARTBEAT = 8
# The most that a single message may raise the term by.
MAX_TERMS = 1 << 30
ROUNDS = examples(200)
MESSAGES = 120


# --- random messages to cores


def fuzz(seed: int) -> None:
    rng = random.Random(seed)
    for number_of_round in range(ROUNDS):
        cores = start_cores()
        to = rng.choice(list(cores))
        one = cores[to]
        # In half of the rounds, no voter sends anything. Then nothing may change.
        harmless = number_of_round % 2 == 0 and to != 5
        senders = [LEARNER, STRANGER] if harmless else [*VOTERS, LEARNER, STRANGER]
        senders = [sender for sender in senders if sender != to]
        if to in VOTERS and not harmless and rng.random() < 0.3:
            one.campaign()
        for _ in range(MESSAGES):
            before = one.status()
            kept = read_committed_entries(one)
            sender = rng.choice(senders)
            batch = [generate_message(rng, one, sender, to) for _ in range(rng.choice([1, 1, 4]))]
            one.step(sender, batch)
            one.claim()
            if not harmless and rng.random() < 0.2:
                one.tick()
                one.propose([b"p"])
                one.read_index([b"r"])
            while one.ready() is not None:
                one.advance()
            after = one.status()
            assert read_committed_entries(one)[: len(kept)] == kept, "a committed entry has changed"
            assert before.term <= after.term <= before.term + len(batch) * MAX_TERMS + 1
            if harmless:
                state = [(s.term, s.vote, s.commit, s.last_index, s.leader) for s in (before, after)]
                assert state[0] == state[1], f"node {sender} has changed node {to}"


@pytest.mark.extended
def test_random_messages_neither_crash_core_nor_change_committed_entries() -> None:
    ended = subprocess.run([sys.executable, "-m", __name__, "1"], capture_output=True, text=True, check=False, cwd=ROOT)
    assert ended.returncode == 0, ended.stderr[-3000:]


def test_a_panic_ends_the_process():
    source = """
from quiesce_core._native import RaftCore
try:
    RaftCore(node_id=1, applied=5, hard_state=(1, 0, 99), voters=[1], learners=[], base=(5, 1), entries=[],
             election_tick=10, heartbeat_tick=1, max_size_per_msg=1, max_inflight_msgs=1)
finally:
    print("went on")
"""
    ended = subprocess.run([sys.executable, "-c", source], capture_output=True, text=True, timeout=30, check=False)
    assert ended.returncode != 0
    assert "went on" not in ended.stdout
    assert "fatal error in the native extension" in ended.stderr
    assert "out of range" in ended.stderr


# --- a Raft group


async def test_impossible_commit_index_does_not_crash_node(tmp_path: Path) -> None:
    async with RaftGroup(tmp_path) as group:
        await group.write("a")
        leader = (await group.leader()).id
        for node in group.nodes.values():
            term = node.consensus.get_status().term
            for sender in {leader, 77} - {node.id}:
                await send(
                    node, sender, encode_message(HEARTBEAT, sender, node.id, term=term, commit=1 << 40), wait_s=0.1
                )
        # No leader confirmed that commit index, so the nodes keep running. The group also checks this on exit.
        await group.write("b")
        await group.wait_until_settled()


async def acknowledged(node: RaftMember, *, by: RaftMember) -> GetAcknowledgedResponse:
    caller = PeerHello(cluster_id=CLUSTER_ID, from_node_id=by.id)
    method = PeerHello.METHOD_GET_ACKNOWLEDGED
    request = GetAcknowledgedRequest()
    return await call_peer(node.id, node.server.address, method, caller, request, GetAcknowledgedResponse, timeout_s=10)


async def test_leader_reports_acknowledged_index(tmp_path: Path) -> None:
    async with RaftGroup(tmp_path) as group:
        await group.write("a")
        await group.wait_until_settled()
        leader = await group.leader()
        follower = next(node for node in group.nodes.values() if node is not leader)
        index = leader.consensus.get_status().commit_index

        # The answer may be as old as a tick.
        async def is_reported() -> bool:
            return (await acknowledged(leader, by=follower)).index >= index

        await async_until(is_reported)
        answer = await acknowledged(leader, by=follower)
        assert answer.term == leader.consensus.get_status().term
        assert (await acknowledged(follower, by=leader)).term == 0


if __name__ == "__main__":
    fuzz(int(sys.argv[1]))
