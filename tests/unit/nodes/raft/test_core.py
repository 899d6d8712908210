import os
from collections.abc import Iterable
from pathlib import Path

import pytest

from dev.benchmarks.memory_use import read_peak_bytes
from quiesce_core._native import RaftCore, describe_snapshot, snapshot_members

FOLLOWER = 1
LEADER = 3


def core(node_id: int, *, voters: Iterable[int] = (1, 2, 3), base: tuple[int, int] = (5, 1), term: int = 1) -> RaftCore:
    return RaftCore(
        node_id=node_id, applied=base[0], hard_state=(max(term, base[1]), 0, base[0]), voters=list(voters), learners=[],
        base=base, entries=[], election_tick=10, heartbeat_tick=1, max_size_per_msg=1 << 20, max_inflight_msgs=16,
        max_inflight_bytes=4 << 20,
    )  # fmt: skip


def step_ready(one: RaftCore) -> list[tuple[int, bytes]]:
    """Carry out all readies of a core, and return its messages."""
    sent: list[tuple[int, bytes]] = []
    while (ready := one.ready()) is not None:
        sent += [*ready.messages, *ready.persisted_messages, *one.advance().messages]
    return sent


def deliver(cores: dict[int, RaftCore], *, sender: int, receiver: int) -> None:
    """Deliver the messages of one core to another. Its messages to other cores are lost."""
    cores[receiver].step(sender, [message for to, message in step_ready(cores[sender]) if to == receiver])


def matches(leader: RaftCore) -> dict[int, int]:
    """Return the last index that each node is known to have."""
    return {node: match for node, match, _ in leader.status().progress}


def exchange(
    cores: dict[int, RaftCore],
    *,
    lose: tuple[int, int] | None = None,
) -> None:
    """Carry out all readies and deliver all messages until nothing moves, except for those of the link `lose`."""
    moved = True
    while moved:
        moved = False
        for node, one in cores.items():
            while (ready := one.ready()) is not None:
                moved = True
                light = one.advance()
                for to, message in [*ready.messages, *ready.persisted_messages, *light.messages]:
                    if to in cores and (node, to) != lose:
                        cores[to].step(node, [message])


def create_elected_cluster() -> dict[int, RaftCore]:
    """Return three cores led by node 1. Its empty first entry has index 6, so the first proposal gets index 7."""
    cores = {node: core(node) for node in (1, 2, 3)}
    cores[1].campaign()
    exchange(cores)
    assert cores[1].status().role == LEADER
    return cores


def test_entries_proposed_together_are_committed_everywhere_in_order():
    cores = create_elected_cluster()
    assert cores[1].propose([b"a", b"b", b"c"]) == (7, cores[1].status().term)
    exchange(cores)
    cores[1].tick()
    exchange(cores)
    for one in cores.values():
        assert [data for _, _, data, _ in one.entries(6, 10, 1 << 20)] == [b"", b"a", b"b", b"c"]
        assert one.term_at(9) == cores[1].status().term
        assert one.term_at(10) is None
    assert [node for node, *_ in cores[1].status().progress] == [1, 2, 3]


def test_follower_does_not_acknowledge_commit_notification():
    cores = create_elected_cluster()
    settle(cores)
    cores[1].propose([b"a"])
    [to_follower] = [message for to, message in step_ready(cores[1]) if to == 2]
    cores[2].step(1, [to_follower])
    [(_, acknowledged)] = step_ready(cores[2])
    cores[1].step(2, [acknowledged])
    [news] = [message for to, message in step_ready(cores[1]) if to == 2]
    cores[2].step(1, [news])
    assert step_ready(cores[2]) == []
    assert cores[2].status().commit == cores[1].status().commit == 7


def test_heartbeat_recovers_lost_append_response():
    cores = create_elected_cluster()
    settle(cores)
    cores[1].propose([b"a"])
    exchange(cores, lose=(3, 1))
    assert matches(cores[1]) == {1: 7, 2: 7, 3: 6}
    cores[1].tick()
    exchange(cores)
    assert matches(cores[1]) == {1: 7, 2: 7, 3: 7}


def test_only_leader_accepts_proposals():
    cores = create_elected_cluster()
    assert cores[2].status().role == FOLLOWER
    assert cores[2].propose([b"a"]) is None


def test_a_ready_must_be_advanced_before_the_next():
    one = core(1, voters=[1])
    one.campaign()
    assert one.ready() is not None
    with pytest.raises(RuntimeError):
        one.ready()
    one.advance()
    with pytest.raises(RuntimeError):
        one.advance()


def test_entries_returns_only_committed_and_at_least_one():
    cores = create_elected_cluster()
    cores[1].propose([b"x" * 1000, b"y" * 1000])
    with pytest.raises(ValueError, match="committed log"):
        cores[1].entries(6, 9, 1)
    exchange(cores)
    assert len(cores[1].entries(7, 9, 1)) == 1
    assert len(cores[1].entries(7, 9, 1 << 20)) == 2


def create_cluster_with_follower_behind_the_log() -> tuple[dict[int, RaftCore], bytes]:
    """Return cores of which node 3 needs compacted entries, and the message of node 1's checkpoint at index 22."""
    cores = create_elected_cluster()
    cores[1].propose([b"a"] * 20)
    connected = {1: cores[1], 2: cores[2]}
    settle(connected)
    for one in connected.values():
        one.compact(20)
    cores[1].report_unreachable(3)
    return cores, cores[1].build_snapshot_message(3, (22, cores[1].term_at(22) or 0), [1, 2, 3], [])


def test_checkpoint_is_installed_in_any_term_and_role():
    cores, message = create_cluster_with_follower_behind_the_log()
    assert describe_snapshot(message) == (1, 22, cores[1].term_at(22))
    assert snapshot_members(message) == [1, 2, 3]
    late = core(3, term=9)
    assert late.step(1, [message]) == 1
    late.campaign()
    late.restore(message)
    ready = late.ready()
    assert ready is not None
    assert ready.snapshot is not None
    assert ready.snapshot[0] == 22
    late.advance()
    status = late.status()
    assert (status.first_index, status.commit, status.term, status.role) == (23, 22, 9, FOLLOWER)


@pytest.mark.parametrize("leader", [1, 2])
def test_any_leader_resumes_replication_after_a_state_transfer(leader):
    cores, message = create_cluster_with_follower_behind_the_log()
    cores[1].transfer_leader(leader)
    settle(cores)
    assert cores[3].status().last_index == 6

    cores[3].restore(message)
    # Whatever the follower sends after the installation is lost.
    step_ready(cores[3])
    assert cores[3].status().leader == leader
    settle(cores)
    assert cores[3].status().commit == cores[leader].status().commit
    assert cores[3].status().first_index == 23


def settle(cores: dict[int, RaftCore]) -> None:
    """Let everything be committed, and counted as applied."""
    for _ in range(2):
        for one in cores.values():
            one.tick()
        exchange(cores)
        for one in cores.values():
            one.advance_apply_to(one.status().commit)


def test_membership_change_waits_for_previous_change():
    cores = create_elected_cluster()
    # A leader refuses changes until it has committed an entry in its own term and applied all earlier entries.
    cores = {**cores, 1: core(1, voters=[1])}
    cores[1].campaign()
    assert cores[1].propose_membership("add_learner", 4, b"x") is None
    exchange({1: cores[1]})
    index, term = cores[1].propose_membership("add_learner", 4, b"x") or (0, 0)
    assert (index, term) == (7, cores[1].status().term)
    assert cores[1].status().changing
    assert cores[1].propose_membership("add_learner", 5, b"y") is None
    exchange({1: cores[1]})
    assert cores[1].entries(7, 8, 1 << 20) == [(7, term, b"x", True)]
    cores[1].advance_apply_to(6)
    assert cores[1].propose_membership("add_learner", 5, b"y") is None
    assert cores[1].configure([1], [4])
    assert not cores[1].configure([1], [4])
    cores[1].advance_apply_to(7)
    assert not cores[1].status().changing
    assert cores[1].status().learners == [4]
    with pytest.raises(ValueError, match="unknown membership change"):
        cores[1].propose_membership("swap", 5, b"y")
    # The core is not notified of a change that the state machine refused, so nothing changes.
    assert cores[1].propose_membership("promote", 4, b"z") == (8, term)
    exchange({1: cores[1]})
    cores[1].advance_apply_to(8)
    assert not cores[1].status().changing
    assert (cores[1].status().voters, cores[1].status().learners) == ([1], [4])


def test_removed_leader_steps_down_and_tolerates_late_disk_completion():
    cores = create_elected_cluster()
    settle(cores)
    assert cores[1].propose_membership("remove", 1, b"")
    exchange(cores)
    # An entry that is on its way to the disk when the configuration changes.
    cores[1].propose([b"late"])
    assert cores[1].configure([2, 3], [])
    exchange(cores)
    assert cores[1].status().role == FOLLOWER
    for _ in range(40):
        cores[1].tick()
    exchange(cores)
    assert cores[1].status().role == FOLLOWER


def test_smaller_quorum_commits_pending_entries():
    cores = create_elected_cluster()
    settle(cores)
    alone = {1: cores[1]}
    cores[1].propose([b"waits"])
    exchange(alone)
    commit = cores[1].status().commit
    cores[1].configure([1], [])
    exchange(alone)
    assert cores[1].status().commit > commit


def test_several_changes_at_once_go_through_both_majorities():
    cores = create_elected_cluster()
    settle(cores)
    assert cores[1].configure([1, 4, 5], [6])
    status = cores[1].status()
    assert (status.voters, status.learners) == ([1, 4, 5], [6])
    assert status.role == LEADER
    joining = core(7, voters=[], base=(0, 0))
    assert joining.configure([1, 2], [7])
    assert (joining.status().voters, joining.status().learners) == ([1, 2], [7])


@pytest.mark.parametrize("size", [1, 2])
def test_membership_commit_is_persisted_before_messages(size):
    cores = {node: core(node, voters=range(1, size + 1)) for node in range(1, size + 1)}
    cores[1].campaign()
    exchange(cores)
    settle(cores)
    assert cores[1].propose_membership("add_learner", 9, b"")
    index = cores[1].status().last_index
    told = []
    moved = True
    while moved:
        moved = False
        for node, one in cores.items():
            while (ready := one.ready()) is not None:
                moved = True
                before = one.status().commit
                light = one.advance()
                told += [(node, flag) for flag in (ready.commit_first, light.commit_first) if flag]
                assert not ready.commit_first or before >= index
                for to, message in [*ready.messages, *ready.persisted_messages, *light.messages]:
                    cores[to].step(node, [message])
    assert told == [(1, True)]
    assert cores[1].status().commit == index


def test_garbage_is_refused():
    one = core(1)
    local_kind = b"\x08\x00"
    of_a_stranger = b"\x08\x04\x18\x63"
    assert one.step(0x63, [b"\xff\xff\xff", local_kind, of_a_stranger]) == 3
    assert one.ready() is None
    with pytest.raises(ValueError, match="no snapshot"):
        describe_snapshot(b"\x08\x03")


def test_log_truncated_below_acknowledged_index_is_detected():
    cores = create_elected_cluster()
    cores[1].propose([b"a"] * 20)
    exchange(cores)
    # As at a start on an old copy of the directory.
    cores[3] = core(3)
    cores[1].tick()
    exchange(cores)
    claim = cores[3].claim()
    assert claim is not None
    assert claim[0] == 1
    assert cores[3].claim() is None
    assert cores[3].status().last_index == 5
    # A new leader does not know what the follower acknowledged, and resends everything.
    cores[3] = core(3)
    cores[2].campaign()
    exchange({2: cores[2], 3: cores[3], 1: cores[1]})


def request_read_index(cores: dict[int, RaftCore], reader: int, leader: int) -> tuple[list[int], list[int]]:
    """Send a follower's read request. Return the recipients of the leader's messages, and the read indexes."""
    cores[reader].read_index([b"read"])
    ready = cores[reader].ready()
    assert ready is not None
    assert [to for to, _ in ready.messages + ready.persisted_messages] == [leader]
    cores[leader].step(reader, [message for _, message in ready.messages + ready.persisted_messages])
    cores[reader].advance()
    ready = cores[leader].ready()
    assert ready is not None
    answers = [*ready.messages, *ready.persisted_messages]
    cores[leader].advance()
    cores[reader].step(leader, [message for to, message in answers if to == reader])
    ready = cores[reader].ready()
    return [to for to, _ in answers], [] if ready is None else [index for index, _ in ready.read_states]


def test_leader_confirms_read_at_once_if_follower_completes_quorum():
    assert request_read_index(create_elected_cluster(), reader=2, leader=1) == ([2], [6])


def test_stale_leader_does_not_confirm_minority_read():
    cores = {node: core(node, voters=range(1, 6)) for node in range(1, 6)}
    cores[1].campaign()
    exchange(cores)
    assert cores[1].status().role == LEADER
    others = {node: cores[node] for node in (3, 4, 5)}
    # The time until a node begins an election is random.
    while not (leaders := [one for one in others.values() if one.status().role == LEADER]):
        for one in others.values():
            one.tick()
        exchange(others)
    leaders[0].propose([b"acknowledged"])
    exchange(others)
    # Nodes 1 and 2 have not heard of it.
    asked_others, indexes = request_read_index(cores, reader=2, leader=1)
    assert sorted(asked_others) == [2, 3, 4, 5]
    assert indexes == []


# --- faults of raft-rs 0.7: see docs/decisions/0001-consensus.md


def test_delayed_rejection_causes_no_state_transfer():
    """tikv/raft-rs#557."""
    cores = create_elected_cluster()
    leader = cores[1]
    # Node 3 misses entry 7, so it rejects the append that follows its next heartbeat.
    leader.propose([b"a"])
    exchange(cores, lose=(1, 3))
    leader.tick()
    deliver(cores, sender=1, receiver=3)
    deliver(cores, sender=3, receiver=1)
    deliver(cores, sender=1, receiver=3)
    [(_, rejection)] = step_ready(cores[3])

    # While that rejection is delayed, node 3 catches up, and the leader compacts its log.
    settle(cores)
    assert matches(leader)[3] == 7
    leader.compact(7)

    leader.report_unreachable(3)
    leader.step(3, [rejection])
    assert all(next_index > 7 for _, _, next_index in leader.status().progress)
    leader.propose([b"b"])
    exchange(cores)
    assert matches(leader)[3] == 8


@pytest.mark.extended
def test_campaign_does_not_copy_unapplied_entries():
    """tikv/raft-rs#530."""
    # glibc maps new memory for a block above 32 MiB, so a copy of this entry would raise the peak.
    entry_bytes = 40 << 20
    cores = create_elected_cluster()
    del cores[3]
    cores[1].propose([b"x" * entry_bytes])
    exchange(cores)
    assert cores[2].status().applied < cores[2].status().commit == 7

    # This resets the peak to the current size. See proc_pid_clear_refs(5).
    Path("/proc/self/clear_refs").write_text("5")
    peak_bytes = read_peak_bytes(os.getpid())
    cores[2].campaign()
    assert read_peak_bytes(os.getpid()) - peak_bytes < entry_bytes // 2
    assert cores[2].status().role != FOLLOWER


def test_unapplied_membership_change_prevents_campaign():
    cores = create_elected_cluster()
    settle(cores)
    cores[1].propose([b"a"])
    assert cores[1].propose_membership("add_learner", 4, b"x")
    exchange(cores)
    cores[2].campaign()
    assert cores[2].status().role == FOLLOWER
    cores[2].advance_apply_to(cores[2].status().commit)
    cores[2].campaign()
    assert cores[2].status().role != FOLLOWER
