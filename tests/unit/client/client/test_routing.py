"""Which node a call goes to: scripted events."""

import asyncio
import random
import time
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.client.retries import RetryState, to_routing_event
from quiesce.client.routing import (
    BLOCK_S,
    DrainReported,
    MembersReported,
    NodeFailed,
    NodeNotLeading,
    NodeNotServing,
    NodeResponded,
    Router,
    RoutingEvent,
    RoutingTarget,
)
from quiesce.client.writes import ClientSession
from quiesce.errors import (
    DeadlineExceeded,
    NoAnswer,
    NodeOverloaded,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    OutOfService,
    QuiesceError,
    StaleVersion,
    Unavailable,
)
from quiesce.rpc.method import Idempotency

A = "a:1"
B = "b:1"
C = "c:1"
MEMBERS = ((1, A), (2, B), (3, C))


def report_reachable_members(router: Router, report: MembersReported) -> None:
    router.handle_event(report, 0.0)
    for node_id, address in report.members:
        router.confirm_route(address, node_id)


@pytest.fixture
def routing() -> Router:
    routing = Router([A], Random(1))
    report_reachable_members(routing, MembersReported(MEMBERS, 1))
    return routing


def collect_choices(routing: Router, to: RoutingTarget, now_s: float = 0.0, rounds: int = 30) -> set[str | None]:
    return {routing.choose_node(to, now_s) for _ in range(rounds)}


def test_seeds_are_used_until_members_are_known() -> None:
    routing = Router([A, B], Random(1))
    assert collect_choices(routing, RoutingTarget.SERVING) == {A, B}
    report_reachable_members(routing, MembersReported(((3, C),), 0))
    assert collect_choices(routing, RoutingTarget.SERVING) == {C}
    assert routing.members == {3: C}


def test_empty_member_list_is_ignored() -> None:
    routing = Router([A, B], Random(1))
    report_reachable_members(routing, MembersReported(((1, ""),), 1))
    assert routing.addresses == [A, B]


def test_reads_are_spread_evenly(routing: Router) -> None:
    asked = [routing.choose_node(RoutingTarget.SERVING, 0.0) for _ in range(30)]
    assert {asked.count(address) for address in (A, B, C)} == {10}


def test_writes_go_to_the_leader(routing: Router) -> None:
    assert collect_choices(routing, RoutingTarget.LEADER) == {A}


def test_without_known_leader_each_node_is_tried_once(routing: Router) -> None:
    routing.handle_event(NodeNotLeading(A, ""), 0.0)
    tried: set[str] = set()
    while (address := routing.choose_node(RoutingTarget.LEADER, 0.0, tried)) is not None:
        assert address not in tried
        tried.add(address)
    assert tried == {A, B, C}


def test_leader_hint_is_followed(routing: Router) -> None:
    routing.handle_event(NodeNotLeading(A, C), 0.0)
    assert routing.choose_node(RoutingTarget.LEADER, 0.0, {A}) == C


def test_circular_leader_hints_do_not_loop(routing: Router) -> None:
    routing.handle_event(NodeNotLeading(A, B), 0.0)
    routing.handle_event(NodeNotLeading(B, A), 0.0)
    assert routing.choose_node(RoutingTarget.LEADER, 0.0, {A, B}) is None


def test_leader_hint_to_non_member_is_ignored(routing: Router) -> None:
    routing.handle_event(NodeNotLeading(A, "elsewhere:1"), 0.0)
    assert collect_choices(routing, RoutingTarget.LEADER) == {A, B, C}
    # The node may have joined recently, so the member list must be refreshed.
    assert routing.members_stale
    report_reachable_members(routing, MembersReported((*MEMBERS, (4, "elsewhere:1")), 4))
    assert not routing.members_stale
    assert collect_choices(routing, RoutingTarget.LEADER) == {"elsewhere:1"}


def test_refusal_without_leader_hint_does_not_mark_members_stale(routing: Router) -> None:
    routing.handle_event(NodeNotLeading(A, ""), 0.0)
    routing.handle_event(NodeNotLeading(B, C), 0.0)
    assert not routing.members_stale


def test_member_list_with_fewer_removed_nodes_is_ignored(routing: Router) -> None:
    now = ((2, B), (4, "d:1"))
    report_reachable_members(routing, MembersReported(now, 4, frozenset({1, 3})))
    for behind in (frozenset({1}), frozenset[int]()):
        report_reachable_members(routing, MembersReported(MEMBERS, 1, behind))
        assert routing.members == dict(now)
        assert collect_choices(routing, RoutingTarget.LEADER) == {"d:1"}


@pytest.mark.parametrize("event", [NodeFailed(B), NodeNotServing(B)])
def test_reads_avoid_failed_and_drained_nodes(routing: Router, event: RoutingEvent) -> None:
    routing.handle_event(event, 0.0)
    assert collect_choices(routing, RoutingTarget.SERVING) == {A, C}
    assert routing.list_blocked_nodes(0.0) == [B]
    assert collect_choices(routing, RoutingTarget.SERVING, BLOCK_S) == {A, B, C}


def test_successful_probe_unblocks_node(routing: Router) -> None:
    routing.handle_event(NodeNotServing(B), 0.0)
    routing.handle_event(NodeFailed(B), 0.0)
    routing.mark_serving(B)
    assert collect_choices(routing, RoutingTarget.SERVING) == {A, B, C}


def test_response_clears_failure_but_not_drain(routing: Router) -> None:
    routing.handle_event(NodeFailed(A), 0.0)
    routing.handle_event(NodeNotServing(B), 0.0)
    routing.handle_event(NodeResponded(A), 0.0)
    routing.handle_event(NodeResponded(B), 0.0)
    assert collect_choices(routing, RoutingTarget.SERVING) == {A, C}


def test_failed_leader_is_avoided_despite_leader_hints(routing: Router) -> None:
    routing.handle_event(NodeFailed(A), 0.0)
    routing.handle_event(NodeNotLeading(B, A), 0.0)
    assert collect_choices(routing, RoutingTarget.LEADER) == {B, C}


def test_drained_leader_still_gets_writes(routing: Router) -> None:
    routing.handle_event(NodeNotServing(A), 0.0)
    assert collect_choices(routing, RoutingTarget.LEADER) == {A}
    assert collect_choices(routing, RoutingTarget.SERVING) == {B, C}


def test_oldest_failure_is_retried_if_all_nodes_failed(routing: Router) -> None:
    for moment, address in enumerate((C, A, B)):
        routing.handle_event(NodeFailed(address), float(moment))
    assert routing.choose_node(RoutingTarget.SERVING, 3.0) == C
    assert routing.choose_node(RoutingTarget.SERVING, 3.0, {C}) == A
    assert routing.choose_node(RoutingTarget.SERVING, 3.0, {A, B, C}) is None


def test_node_health_survives_member_update(routing: Router) -> None:
    routing.handle_event(NodeFailed(B), 0.0)
    report_reachable_members(routing, MembersReported(((2, B), (3, C)), 3))
    assert collect_choices(routing, RoutingTarget.SERVING) == {C}
    assert collect_choices(routing, RoutingTarget.LEADER) == {C}
    routing.handle_event(NodeFailed(A), 0.0)
    assert routing.addresses == [B, C]


REFUSED = Unavailable(addresses="a", seconds="1", detail="failed to connect to all addresses; last error: refused")
REFUSED.never_sent = True
BROKEN = Unavailable(addresses="a", seconds="1", detail="recvmsg: connection reset")
SLOW = DeadlineExceeded(operation="x", seconds="1")


def attempts(effect: Idempotency = Idempotency.READ_ONLY, timeout_s: float = 10.0) -> RetryState:
    return RetryState("the test", effect, 100.0, timeout_s, Random(1))


def record_failure(these: RetryState, error: QuiesceError) -> bool:
    return these.record_failure("a:1", error)


def test_each_attempt_gets_the_remaining_time() -> None:
    state = attempts()
    assert state.start_attempt(100.0) == 10.0
    record_failure(state, BROKEN)
    assert state.start_attempt(102.0) == 8.0
    with pytest.raises(DeadlineExceeded):
        state.check_remaining_s(110.0)


@pytest.mark.parametrize(
    ("effect", "error", "again"),
    [
        (Idempotency.READ_ONLY, BROKEN, True),
        (Idempotency.IDEMPOTENT, SLOW, True),
        (Idempotency.NOT_IDEMPOTENT, REFUSED, True),
        (Idempotency.NOT_IDEMPOTENT, NotLeader(node_id=1, leader_address=""), True),
        (Idempotency.NOT_IDEMPOTENT, BROKEN, False),
        (Idempotency.NOT_IDEMPOTENT, SLOW, False),
        (Idempotency.NOT_IDEMPOTENT, OutcomeUnknown(detail=""), False),
        (Idempotency.READ_ONLY, StaleVersion(rid="#1:1", actual=1, expected=2), False),
    ],
)
def test_call_is_retried_only_if_safe(effect: Idempotency, error: QuiesceError, again: bool) -> None:
    assert record_failure(attempts(effect), error) is again


@pytest.mark.parametrize(
    ("effect", "errors", "raised"),
    [
        (Idempotency.READ_ONLY, [BROKEN, SLOW], NoAnswer),
        (Idempotency.IDEMPOTENT, [NoLeader(), REFUSED], NoAnswer),
        (Idempotency.IDEMPOTENT, [REFUSED, NoLeader()], NoLeader),
        (Idempotency.IDEMPOTENT, [BROKEN, NoLeader()], OutcomeUnknown),
        (Idempotency.NOT_IDEMPOTENT, [SLOW], OutcomeUnknown),
        (Idempotency.READ_ONLY, [], NoAnswer),
    ],
)
def test_final_error_after_retries_are_exhausted(
    effect: Idempotency, errors: list[QuiesceError], raised: type[QuiesceError]
) -> None:
    these = attempts(effect)
    for error in errors:
        record_failure(these, error)
    assert type(these.build_timeout_error()) is raised


@pytest.mark.parametrize(("last_started_s", "raised"), [(109.9, NoLeader), (105.0, NoAnswer)])
def test_shortened_attempt_timeout_keeps_earlier_error(last_started_s: float, raised: type[QuiesceError]) -> None:
    state = attempts()
    record_failure(state, NoLeader())
    state.start_attempt(last_started_s)
    record_failure(state, SLOW)
    assert type(state.build_timeout_error()) is raised


@pytest.mark.parametrize("effect", [Idempotency.READ_ONLY, Idempotency.IDEMPOTENT])
def test_the_error_names_the_time_and_nodes_of_the_whole_call(effect: Idempotency) -> None:
    whole = attempts(effect)
    part = whole.derive_with_timeout(0.5)
    part.record_failure("a:1", SLOW)
    part.record_failure("b:1", BROKEN)
    assert "a:1, b:1 within 10 s: connection reset" in part.build_timeout_error().message()


def test_a_leader_that_cannot_be_reached_is_named() -> None:
    redirected = NotLeader(node_id=2, leader_address="a:1")
    these = attempts(Idempotency.IDEMPOTENT)
    record_failure(these, redirected)
    assert "No response from a:1 within 10 s: this node is the leader" in these.build_timeout_error().message()
    # The reason for the lost answer is more useful than the place of the leader.
    record_failure(these, BROKEN)
    record_failure(these, redirected)
    assert "connection reset" in these.build_timeout_error().message()


def test_errors_update_router() -> None:
    routing = Router(["a:1", "b:1"], Random(1))
    report_reachable_members(routing, MembersReported(((1, A), (2, B)), leader_id=0))
    routing.handle_event(to_routing_event("a:1", OutOfService(node_id=1, detail="", others="")), 100.0)
    assert routing.choose_node(RoutingTarget.SERVING, 100.0) == "b:1"
    routing.handle_event(to_routing_event("a:1", NotLeader(node_id=1, leader_address="b:1")), 100.0)
    assert routing.leader == "b:1"
    routing.handle_event(to_routing_event("b:1", NoLeader()), 100.0)
    assert routing.leader == ""


async def measure_backoff(monkeypatch: pytest.MonkeyPatch, seed: int, *, timeout_s: float = 60.0) -> float:
    slept: list[float] = []

    async def sleep(seconds: float) -> None:
        slept.append(seconds)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    these = RetryState("the test", Idempotency.IDEMPOTENT, time.monotonic(), timeout_s, Random(seed))
    record_failure(these, NodeOverloaded(node_id=1, detail="busy", retry_ms=1000))
    await these.back_off()
    [seconds] = slept
    return seconds


async def test_backoff_respects_retry_delay_with_jitter(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses = {await measure_backoff(monkeypatch, seed) for seed in range(20)}
    assert len(pauses) == 20
    assert all(1.0 <= pause <= 1.5 for pause in pauses)


async def test_retry_delay_is_capped_by_call_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    assert await measure_backoff(monkeypatch, 1, timeout_s=0.5) < 0.5


def test_sequence_numbers_start_at_one() -> None:
    session = ClientSession(7)
    assert [session.allocate_sequence() for _ in range(3)] == [1, 2, 3]
    assert session.acknowledged_through == 0
    for number in (3, 1, 2):
        session.settle_sequence(number)
    assert session.acknowledged_through == 3


def test_oldest_open_write_blocks_session_window() -> None:
    session = ClientSession(7, window=8)
    slow = session.allocate_sequence()
    for _ in range(7):
        session.settle_sequence(session.allocate_sequence())
    assert session.free_slots == 0
    with pytest.raises(AssertionError):
        session.allocate_sequence()
    session.settle_sequence(slow)
    assert session.free_slots == 8
    assert session.acknowledged_through == 8


@given(st.integers(0, 1 << 32), st.integers(1, 20))
def test_session_window_invariants(seed: int, window: int) -> None:
    chance = random.Random(seed)
    session = ClientSession(1, window)
    open_ = set[int]()
    settled = set[int]()
    for _ in range(100):
        if open_ and (chance.random() < 0.5 or session.free_slots == 0):
            number = chance.choice(sorted(open_))
            session.settle_sequence(number)
            open_.remove(number)
            settled.add(number)
        else:
            number = session.allocate_sequence()
            assert number == len(open_) + len(settled) + 1
            open_.add(number)
        through = session.acknowledged_through
        # `through` is the end of the longest settled prefix.
        assert set(range(1, through + 1)) <= settled
        assert through + 1 not in settled
        # The cluster stores the results of all later writes, so they must fit in the window.
        assert len([n for n in settled | open_ if n > through]) <= window
        assert 0 <= session.free_slots <= window


def test_drained_node_is_avoided_until_a_newer_report_or_until_no_other_node_is_left() -> None:
    routing = Router([A], Random(1))
    report_reachable_members(routing, MembersReported(MEMBERS, 1))

    def readers(now_s: float = 0.0) -> set[str | None]:
        return {routing.choose_node(RoutingTarget.SERVING, now_s) for _ in range(6)}

    routing.handle_event(DrainReported(2, log_index=10), 0.0)
    routing.handle_event(DrainReported(0, log_index=9), 0.0)
    assert readers() == {A, C}
    assert readers(BLOCK_S) == {A, B, C}
    routing.handle_event(DrainReported(3, log_index=11), 0.0)
    assert readers() == {A, B}
    routing.handle_event(NodeFailed(A), 0.0)
    routing.handle_event(NodeFailed(B), 0.0)
    assert readers() == {C}


def build_drained_router() -> Router:
    """Return a router whose leader is A, and whose drained node is C."""
    router = Router([A], Random(0))
    report_reachable_members(router, MembersReported(((1, A), (2, B), (3, C)), leader_id=1))
    router.handle_event(DrainReported(3, log_index=1), 0)
    return router


def test_reads_are_spread_over_all_serving_nodes_during_a_drain() -> None:
    router = build_drained_router()
    assert {router.choose_node(RoutingTarget.SERVING, 1) for _ in range(4)} == {A, B}


def test_leader_reads_during_a_drain_if_the_follower_does_not() -> None:
    router = build_drained_router()
    assert router.choose_node(RoutingTarget.SERVING, 1, tried={B}) == A
    router.handle_event(NodeFailed(B), 1)
    assert router.choose_node(RoutingTarget.SERVING, 1) == A


def test_reachable_node_is_preferred_when_no_node_is_ready() -> None:
    router = Router([A, B, C], Random(1))
    router.handle_event(NodeFailed(A), 0)
    router.handle_event(NodeNotServing(B), 1)
    router.handle_event(NodeNotServing(C), 2)
    assert router.choose_node(RoutingTarget.SERVING, 3) == B
    assert router.choose_node(RoutingTarget.SERVING, 3, tried=[B, C]) == A


TUNNEL = "localhost:1"
OTHER_TUNNEL = "localhost:2"


def build_tunnel_router(node_ids: dict[str, int]) -> Router:
    """Return a router whose leader is A, and that has only confirmed which nodes are behind its seeds."""
    router = Router(list(node_ids), Random(0))
    router.handle_event(MembersReported(MEMBERS, leader_id=1), 0)
    for address, node_id in node_ids.items():
        router.confirm_route(address, node_id)
    return router


def test_advertised_address_gets_no_call_until_it_is_confirmed() -> None:
    router = build_tunnel_router({TUNNEL: 2})
    router.handle_event(NodeNotLeading(TUNNEL, A), 0)
    router.handle_event(NodeFailed(TUNNEL), 0)
    assert collect_choices(router, RoutingTarget.LEADER) == {TUNNEL}
    assert collect_choices(router, RoutingTarget.SERVING) == {TUNNEL}
    assert router.list_unknown_routes() == [A, B, C]
    assert not router.members_stale

    router.mark_serving(TUNNEL)
    router.confirm_route(A, 1)
    assert collect_choices(router, RoutingTarget.LEADER) == {A}
    assert collect_choices(router, RoutingTarget.SERVING) == {A, TUNNEL}


def test_tunnels_to_several_nodes_are_used_like_their_own_addresses() -> None:
    router = build_tunnel_router({TUNNEL: 2, OTHER_TUNNEL: 1})
    assert collect_choices(router, RoutingTarget.LEADER) == {OTHER_TUNNEL}
    assert collect_choices(router, RoutingTarget.SERVING) == {TUNNEL, OTHER_TUNNEL}
    router.handle_event(DrainReported(2, log_index=1), 0)
    assert collect_choices(router, RoutingTarget.SERVING) == {OTHER_TUNNEL}


def test_tunnel_is_used_again_when_the_direct_routes_fail() -> None:
    router = build_tunnel_router({TUNNEL: 2})
    report_reachable_members(router, MembersReported(MEMBERS, leader_id=1))
    assert collect_choices(router, RoutingTarget.SERVING) == {A, B, C}
    for address in (A, B, C):
        router.handle_event(NodeFailed(address), 0)
    assert collect_choices(router, RoutingTarget.SERVING) == {TUNNEL}
    assert collect_choices(router, RoutingTarget.LEADER) == {TUNNEL}


def test_address_of_another_site_gets_no_call() -> None:
    router = Router([TUNNEL, OTHER_TUNNEL], Random(0))
    router.handle_event(MembersReported(MEMBERS, leader_id=1), 0)
    router.confirm_route(TUNNEL)
    router.handle_event(NodeFailed(TUNNEL), 0)
    assert router.choose_node(RoutingTarget.LEADER, 0, tried={TUNNEL}) is None


def test_backup_replica_gets_only_the_calls_that_name_it() -> None:
    router = Router([C], Random(1))
    report_reachable_members(router, MembersReported(MEMBERS, 1, backup_replicas=frozenset({3})))
    assert {router.choose_node(RoutingTarget.SERVING, 0.0) for _ in range(6)} == {A, B}
    assert router.list_routes(3, 0.0)[0] == C
    assert not router.may_be_load_balancer(C)

    # Its refusal would hide why the other nodes have failed.
    for address in (A, B):
        router.handle_event(NodeFailed(address), 0.0)
    assert router.choose_node(RoutingTarget.SERVING, 0.0, tried={A, B}) is None

    router.handle_event(MembersReported(MEMBERS, 1), 0.0)
    assert router.choose_node(RoutingTarget.SERVING, 0.0) == C
