"""Random Raft messages, and cores that receive them."""

from __future__ import annotations

import random

from quiesce_core._native import RaftCore

VOTERS, LEARNER, STRANGER = (1, 2, 3), 4, 9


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
