"""Which entries a node keeps for other members, and up to which size."""

from quiesce_node.raft.retention import LogRetention
from tests.support.nodes.unguarded import build_consensus_options

BASE_INDEX = 20
LOW_SPACE = build_consensus_options(is_space_low=lambda: True)


def ask_leader(
    retention: LogRetention,
    match_indexes: dict[int, int],
    reachable: tuple[int, ...] = (),
    pins: dict[int, int] | None = None,
    is_base_in_own_term: bool = False,
) -> int | None:
    return retention.find_unneeded_index(
        base_index=BASE_INDEX,
        is_base_in_own_term=is_base_in_own_term,
        match_indexes=match_indexes,
        pins=pins or {},
        reachable=reachable,
        leader_base_index=0,
    )


def ask_follower(retention: LogRetention, leader_base_index: int, pins: dict[int, int] | None = None) -> int | None:
    return retention.find_unneeded_index(
        base_index=BASE_INDEX,
        is_base_in_own_term=False,
        match_indexes={},
        pins=pins or {},
        reachable=(),
        leader_base_index=leader_base_index,
    )


def test_log_is_kept_for_the_slowest_member_that_can_resume():
    retention = LogRetention(build_consensus_options())
    assert ask_leader(retention, {2: 50, 3: 80}) == 50
    assert ask_leader(retention, {2: BASE_INDEX, 3: 80}) == BASE_INDEX
    assert ask_leader(retention, {2: BASE_INDEX - 1, 3: 80}) == 80


def test_member_that_never_responded_may_need_any_entry():
    assert ask_leader(LogRetention(build_consensus_options()), {2: 0, 3: 80}) == BASE_INDEX


def test_member_that_never_responded_cannot_resume_once_entries_of_this_term_are_dropped():
    assert ask_leader(LogRetention(build_consensus_options()), {2: 0, 3: 80}, is_base_in_own_term=True) == 80


def test_pin_counts_until_the_member_acknowledges_a_later_entry():
    retention = LogRetention(build_consensus_options())
    assert ask_leader(retention, {2: 0, 3: 80}, pins={2: 40}) == 40
    assert ask_leader(retention, {2: 45, 3: 80}, pins={2: 40}) == 45


def test_follower_keeps_what_the_leader_keeps_and_what_is_pinned():
    retention = LogRetention(build_consensus_options())
    assert ask_follower(retention, leader_base_index=30, pins={2: 40}) == 30
    assert ask_follower(retention, leader_base_index=60, pins={2: 40}) == 40
    assert ask_follower(retention, leader_base_index=60) == 60


def test_absent_members_lose_their_entries_first_when_space_is_low():
    retention = LogRetention(LOW_SPACE)
    assert ask_leader(retention, {2: 30, 3: 50, 4: 0}, reachable=(3,)) == 50
    assert ask_follower(retention, leader_base_index=30) is None


def test_silent_receiver_of_a_state_transfer_keeps_its_entries_when_space_is_low():
    retention = LogRetention(LOW_SPACE)
    assert ask_leader(retention, {2: 0, 3: 50}, reachable=(3,), pins={2: 40}) == 40
    assert ask_follower(retention, leader_base_index=60, pins={2: 40}) == 40


def test_limit_shrinks_with_the_free_space():
    def compute_limit(spare_bytes: int) -> int:
        options = build_consensus_options(compact_bytes=10, hold_bytes=100, get_spare_bytes=lambda: spare_bytes)
        return LogRetention(options).compute_limit_bytes(60)

    assert compute_limit(spare_bytes=1000) == 100
    assert compute_limit(spare_bytes=-20) == 40
    assert compute_limit(spare_bytes=-1000) == 10
