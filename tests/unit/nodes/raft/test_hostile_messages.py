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
from quiesce_core._native import RaftCore
from tests.paths import ROOT
from tests.unit.nodes.raft.cluster import CLUSTER_ID, InProcessCluster, InProcessNode, send

VOTERS, LEARNER, STRANGER = (1, 2, 3), 4, 9
HEARTBEAT = 8
MAX_TERMS = 1 << 30
ROUNDS, MESSAGES = 120, 120


# --- eraftpb.Message by hand


def varint(value: int) -> bytes:
    value &= (1 << 64) - 1
    out = bytearray()
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes([*out, value])


def number(field: int, value: int) -> bytes:
    return varint(field << 3) + varint(value) if value else b""


def data(field: int, value: bytes) -> bytes:
    return varint(field << 3 | 2) + varint(len(value)) + value


def message(kind: int, sender: int, to: int, *, term: int, commit: int = 0, rest: bytes = b"") -> bytes:
    return number(1, kind) + number(2, to) + number(3, sender) + number(4, term) + number(8, commit) + rest


# --- random messages to cores


def core(node_id: int, *, member: bool = True) -> RaftCore:
    return RaftCore(
        node_id=node_id, applied=5 if member else 0, hard_state=(1, 0, 5) if member else (0, 0, 0),
        voters=list(VOTERS) if member else [], learners=[LEARNER] if member else [], base=(5, 1) if member else (0, 0),
        entries=[], election_tick=10, heartbeat_tick=1, max_size_per_msg=1 << 20, max_inflight_msgs=16,
    )  # fmt: skip


def exchange(cores: dict[int, RaftCore]) -> None:
    moved = True
    while moved:
        moved = False
        for node, one in cores.items():
            while (ready := one.ready()) is not None:
                moved = True
                light = one.advance()
                for to, sent in [*ready.messages, *ready.persisted_messages, *light.messages]:
                    if to in cores:
                        cores[to].step(node, [sent])


def cluster() -> dict[int, RaftCore]:
    """Return a leader, two followers and a learner with entries of two terms, and a node that has yet to be added."""
    cores = {node: core(node) for node in (*VOTERS, LEARNER)}
    cores[2].campaign()
    for leader in (2, 1):
        cores[2].transfer_leader(leader)
        exchange(cores)
        cores[leader].propose([b"x", b"y"])
        exchange(cores)
        cores[leader].tick()
        exchange(cores)
    # What is not committed yet.
    cores[1].propose([b"z"])
    cores[1].ready()
    cores[1].advance()
    cores[5] = core(5, member=False)
    return cores


def random_message(rng: random.Random, one: RaftCore, sender: int, to: int) -> bytes:
    status = one.status()
    near = [status.term, status.commit, status.last_index]
    values = [0, 1, *near, *(n + 1 for n in near), *(max(0, n - 1) for n in near), 50, 1 << 31, 1 << 63, (1 << 64) - 1]

    def value() -> int:
        return rng.choice(values)

    # Most have a term that is taken, or nothing else is tried.
    term = status.term if rng.random() < 0.6 else value()
    index = value()
    parts = [number(5, rng.choice([status.term, value()])), number(6, index)]
    for offset in range(rng.choice([0, 0, 1, 3])):
        at = index + 1 + offset if rng.random() < 0.8 else value()
        kind = rng.choice([0, 0, 0, 2, 7])
        parts.append(data(7, number(1, kind) + number(2, rng.choice([term, value()])) + number(3, at) + data(4, b"q")))
    parts.extend(number(field, value()) for field in (10, 11, 13, 15) if rng.random() < 0.3)
    if rng.random() < 0.2:
        parts.append(data(9, data(2, data(1, number(1, value())) + number(2, value()) + number(3, value()))))
    if rng.random() < 0.3:
        parts.append(data(12, b"CampaignTransfer"))
    kind = rng.choice([*range(19), 19, -1])
    claimed = sender if rng.random() < 0.9 else value()
    return message(kind, claimed, to, term=term, commit=value(), rest=b"".join(parts))


def committed(one: RaftCore) -> list[tuple[int, int, bytes, bool]]:
    status = one.status()
    return one.entries(status.first_index, status.commit + 1, 1 << 30)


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
