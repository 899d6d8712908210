"""Elections and replication after a disk has lost acknowledged entries. See section 5 of decision 0204."""

from unittest.mock import Mock

import pytest

from quiesce.errors import WritesLost
from quiesce.internal.v1.peer_pb2 import GetAcknowledgedResponse, TermHistory
from quiesce.v1.node_pb2 import NODE_ROLE_LEADER
from quiesce_core._native import RaftCore
from quiesce_node.raft.lost_entries import LostEntryGuard
from tests.robustness.simulation.messages import APPEND, APPEND_RESPONSE, HEARTBEAT
from tests.support.nodes.raft_messages import (
    VOTERS,
    create_core,
    encode_message,
    encode_number_field,
    exchange_messages,
    read_committed_entries,
)
from tests.support.nodes.unguarded import build_consensus_options

pytestmark = pytest.mark.promise("P24")
_DELAY_TICKS = 100


def run_ticks(cores: dict[int, RaftCore], ticks: int) -> list[int]:
    """Let time pass for the nodes that can reach each other, and return the leaders among them."""
    for _ in range(ticks):
        for core in cores.values():
            core.tick()
        exchange_messages(cores)
    return [node for node, core in cores.items() if core.status().role == NODE_ROLE_LEADER]


def commit_entries(cores: dict[int, RaftCore], leader: int, count: int) -> None:
    """Elect a leader, and commit its first entry and `count` more."""
    cores[leader].campaign()
    exchange_messages(cores)
    cores[leader].propose([b"write"] * count)
    exchange_messages(cores)
    assert cores[leader].status().commit == cores[leader].status().last_index


def lose_entries(voters: tuple[int, ...] = VOTERS) -> dict[int, RaftCore]:
    """Return nodes of which only node 1, a former leader, has the committed entries 6 to 16 of term 2."""
    cores = {node: create_core(node, voters=voters) for node in voters}
    commit_entries(cores, 1, 10)
    run_ticks({1: cores[1]}, 30)
    return {1: cores[1]} | {node: create_core(node, voters=voters) for node in voters[1:]}


def compact_log(core: RaftCore, index: int) -> None:
    core.advance_apply_to(index)
    core.compact(index)


def encode_position(index: int, term: int) -> bytes:
    return encode_number_field(5, term) + encode_number_field(6, index)


def build_history(starts: dict[int, int], last_index: int) -> TermHistory:
    """Return a history from the first index of each term."""
    terms = [TermHistory.Start(index=index, term=term) for term, index in starts.items()]
    return TermHistory(starts=terms, last_index=last_index)


def create_guard(core: RaftCore) -> LostEntryGuard:
    return LostEntryGuard(1, core, Mock(is_tail_lost=lambda: False), build_consensus_options(), lambda _: None)


# --- a node whose committed entries the cluster has lost


@pytest.mark.parametrize("new_entries", [1, 10, 30])
@pytest.mark.parametrize("compacted_index", [5, 10, 16])
def test_conflicting_node_is_never_counted_and_notices(new_entries: int, compacted_index: int) -> None:
    cores = lose_entries()
    compact_log(cores[1], compacted_index)
    survivors = {2: cores[2], 3: cores[3]}
    survivors[2].step(3, [encode_message(HEARTBEAT, 3, 2, term=2)])
    commit_entries(survivors, 2, new_entries)

    assert run_ticks(cores, 5) == [2]
    assert cores[1].claim() == (2, 0, 16)
    assert {node: match for node, match, _ in cores[2].status().progress}[1] == 0
    assert cores[1].status().last_index == 16


def test_leader_counts_an_acknowledgement_only_with_the_term_of_its_own_entry() -> None:
    cores = {node: create_core(node) for node in (1, 2)}
    commit_entries(cores, 1, 3)
    for term, expected_match in ((1, 0), (2, 9)):
        cores[1].step(3, [encode_message(APPEND_RESPONSE, 3, 1, term=2, rest=encode_position(9, term))])
        assert {node: match for node, match, _ in cores[1].status().progress}[3] == expected_match


def test_old_append_below_a_compacted_log_is_no_conflict() -> None:
    cores = {node: create_core(node) for node in VOTERS}
    commit_entries(cores, 1, 10)
    compact_log(cores[2], 16)
    for index, term in ((5, 1), (7, 2)):
        assert not cores[2].step(1, [encode_message(APPEND, 1, 2, term=2, rest=encode_position(index, term))])
    assert cores[2].claim() is None


@pytest.mark.parametrize("compacted_index", [5, 10, 16])
@pytest.mark.parametrize("last_index", [8, 16, 1000])
def test_lost_writes_are_reported_with_their_indexes(compacted_index: int, last_index: int) -> None:
    core = lose_entries()[1]
    compact_log(core, compacted_index)
    with pytest.raises(WritesLost) as raised:
        create_guard(core).check_history(build_history({2: 6, 3: 8}, last_index))
    assert (raised.value.fields["first"], raised.value.fields["last"]) == ("8", "16")


@pytest.mark.parametrize("compacted_index", [5, 10, 16])
@pytest.mark.parametrize(
    ("starts", "last_index"), [({}, 20), ({2: 6}, 7), ({2: 6}, 20), ({2: 6, 3: 17}, 20), ({7: 500}, 600)]
)
def test_compatible_history_stops_no_node(compacted_index: int, starts: dict[int, int], last_index: int) -> None:
    core = lose_entries()[1]
    compact_log(core, compacted_index)
    assert create_guard(core).check_history(build_history(starts, last_index))


def test_abandoned_history_is_refused_but_stops_no_node() -> None:
    assert not create_guard(lose_entries()[1]).check_history(build_history({1: 1}, 100))


def test_response_of_a_deposed_leader_stops_no_node() -> None:
    response = GetAcknowledgedResponse(term=1, index=100, history=build_history({1: 1}, 100))
    create_guard(lose_entries()[1]).check_leader_response(2, response)


# --- a node that delays its vote


@pytest.mark.parametrize("voters", [(1, 2, 3), (1, 2, 3, 4, 5)])
def test_node_that_cannot_lead_passes_on_its_entries(voters: tuple[int, ...]) -> None:
    cores = lose_entries(voters)
    committed_entries = read_committed_entries(cores[1])
    cores[1].forbid_campaigns()
    for node in voters[1 : len(voters) // 2 + 1]:
        cores[node].delay_vote(_DELAY_TICKS)
    [leader] = run_ticks(cores, 3 * _DELAY_TICKS)
    assert read_committed_entries(cores[leader])[: len(committed_entries)] == committed_entries
    assert all(core.status().vote_delay is None for core in cores.values())


@pytest.mark.parametrize("voters", [(1, 2, 3), (1, 2, 3, 4, 5)])
def test_delay_outlasts_a_reachable_longer_log(voters: tuple[int, ...]) -> None:
    cores = lose_entries(voters)
    cores[1].forbid_campaigns()
    compact_log(cores[1], 10)
    for node in voters[1 : len(voters) // 2 + 1]:
        cores[node].delay_vote(_DELAY_TICKS)
    assert not run_ticks(cores, 10 * _DELAY_TICKS)
    assert cores[2].status().vote_delay.longest_log_node == 1

    del cores[1]
    assert not run_ticks(cores, _DELAY_TICKS // 2)
    [leader] = run_ticks(cores, 3 * _DELAY_TICKS)
    assert cores[leader].status().term > 2, "the others have forgotten term 2, and must not use it again"


def test_heartbeat_does_not_end_the_delay_before_the_entries_arrive() -> None:
    cores = lose_entries()
    del cores[1]
    cores[2].delay_vote(_DELAY_TICKS)
    for _ in range(2 * _DELAY_TICKS):
        cores[2].step(1, [encode_message(HEARTBEAT, 1, 2, term=3)])
        run_ticks({2: cores[2]}, 1)
    assert not run_ticks(cores, _DELAY_TICKS - 1)
    assert run_ticks(cores, 3 * _DELAY_TICKS)
