"""Random Raft messages, and cores that receive them."""

import random
from collections.abc import Sequence

from quiesce_core._native import RaftCore

VOTERS = (1, 2, 3)
LEARNER = 4
STRANGER = 9


def encode_varint(value: int) -> bytes:
    value &= (1 << 64) - 1
    out = bytearray()
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes([*out, value])


def encode_number_field(field: int, value: int) -> bytes:
    return encode_varint(field << 3) + encode_varint(value) if value else b""


def encode_bytes_field(field: int, value: bytes) -> bytes:
    return encode_varint(field << 3 | 2) + encode_varint(len(value)) + value


def encode_message(kind: int, sender: int, to: int, *, term: int, commit: int = 0, rest: bytes = b"") -> bytes:
    return (
        encode_number_field(1, kind)
        + encode_number_field(2, to)
        + encode_number_field(3, sender)
        + encode_number_field(4, term)
        + encode_number_field(8, commit)
        + rest
    )


def create_core(node_id: int, *, member: bool = True, voters: Sequence[int] = VOTERS) -> RaftCore:
    return RaftCore(
        node_id=node_id, applied=5 if member else 0, hard_state=(1, 0, 5) if member else (0, 0, 0),
        voters=list(voters) if member else [], learners=[LEARNER] if member and LEARNER not in voters else [],
        base=(5, 1) if member else (0, 0),
        entries=[], election_tick=10, heartbeat_tick=1, max_size_per_msg=1 << 20, max_inflight_msgs=16,
    )  # fmt: skip


def exchange_messages(cores: dict[int, RaftCore]) -> None:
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


def start_cores() -> dict[int, RaftCore]:
    """Return a leader, two followers and a learner with entries of two terms, and a node that has yet to be added."""
    cores = {node: create_core(node) for node in (*VOTERS, LEARNER)}
    cores[2].campaign()
    for leader in (2, 1):
        cores[2].transfer_leader(leader)
        exchange_messages(cores)
        cores[leader].propose([b"x", b"y"])
        exchange_messages(cores)
        cores[leader].tick()
        exchange_messages(cores)
    # What is not committed yet.
    cores[1].propose([b"z"])
    cores[1].ready()
    cores[1].advance()
    cores[5] = create_core(5, member=False)
    return cores


def generate_message(rng: random.Random, one: RaftCore, sender: int, to: int) -> bytes:
    status = one.status()
    near = [status.term, status.commit, status.last_index]
    values = [0, 1, *near, *(n + 1 for n in near), *(max(0, n - 1) for n in near), 50, 1 << 31, 1 << 63, (1 << 64) - 1]

    def value() -> int:
        return rng.choice(values)

    # Most have a term that is taken, or nothing else is tried.
    term = status.term if rng.random() < 0.6 else value()
    index = value()
    parts = [encode_number_field(5, rng.choice([status.term, value()])), encode_number_field(6, index)]
    for offset in range(rng.choice([0, 0, 1, 3])):
        at = index + 1 + offset if rng.random() < 0.8 else value()
        kind = rng.choice([0, 0, 0, 2, 7])
        header = b"".join(map(encode_number_field, (1, 2, 3), (kind, rng.choice([term, value()]), at), strict=True))
        parts.append(encode_bytes_field(7, header + encode_bytes_field(4, b"q")))
    parts.extend(encode_number_field(field, value()) for field in (10, 11, 13, 15) if rng.random() < 0.3)
    if rng.random() < 0.2:
        members = encode_bytes_field(1, encode_number_field(1, value()))
        metadata = members + encode_number_field(2, value()) + encode_number_field(3, value())
        parts.append(encode_bytes_field(9, encode_bytes_field(2, metadata)))
    if rng.random() < 0.3:
        parts.append(encode_bytes_field(12, b"CampaignTransfer"))
    kind = rng.choice([*range(19), 19, -1])
    claimed = sender if rng.random() < 0.9 else value()
    return encode_message(kind, claimed, to, term=term, commit=value(), rest=b"".join(parts))


def read_committed_entries(one: RaftCore) -> list[tuple[int, int, bytes, bool]]:
    status = one.status()
    return one.entries(status.first_index, status.commit + 1, 1 << 30)
