"""Leader election and fencing among coordinators."""

import asyncio
from dataclasses import replace

import pytest

from dev.harness.waiting import async_until
from quiesce import errors
from quiesce_coordinator.cluster_state.document_classes import JsonDocumentClass
from quiesce_coordinator.cluster_state.documents import DocumentStore
from quiesce_coordinator.cluster_state.leadership import LEASES, CoordinatorLease, CoordinatorLeaseWatch, Leadership
from quiesce_core.base.unknown_fields.codec import TolerantCodec
from tests.support.cluster import InProcessCluster
from tests.support.cluster.faults import hang

NOTES = JsonDocumentClass("Note", TolerantCodec(str), get_key=lambda name: name)


def test_lease_is_acquired_after_full_ttl_without_renewal() -> None:
    watch = CoordinatorLeaseWatch("me", 1_000)
    lease = CoordinatorLease("jobs", "other", "a:1", 3, 7)
    assert not watch.can_acquire(lease, 10_000)
    assert not watch.can_acquire(lease, 10_999)
    beat = replace(lease, beats=8)
    assert not watch.can_acquire(beat, 11_000)
    assert not watch.can_acquire(beat, 11_999)
    assert watch.can_acquire(beat, 12_000)
    # A new term counts as a renewal, even if the heartbeat counter is unchanged.
    assert not watch.can_acquire(replace(beat, term=4), 12_001)


def test_released_or_own_lease_is_acquired_at_once() -> None:
    lease = CoordinatorLease("jobs", "other", "a:1", 3, 7)
    assert CoordinatorLeaseWatch("me", 1_000).can_acquire(replace(lease, holder=""), 0)
    assert CoordinatorLeaseWatch("other", 1_000).can_acquire(lease, 0)


class Candidates:
    """Coordinators that share a cluster. Each has its own clock offset."""

    def __init__(self) -> None:
        self.cluster = InProcessCluster()
        self.tasks: dict[str, asyncio.Task[None]] = {}
        self.of: dict[str, Leadership] = {}
        self.late_ms: dict[str, int] = {}

    def start(self, name: str, ttl_ms: int = 500) -> Leadership:
        def clock_ms() -> int:
            return int(asyncio.get_running_loop().time() * 1000) + self.late_ms.get(name, 0)

        self.of[name] = Leadership(
            self.cluster.async_client, holder=name, address=f"{name}:1", clock_ms=clock_ms, ttl_ms=ttl_ms
        )
        self.tasks[name] = asyncio.create_task(self.of[name].run())
        return self.of[name]

    async def kill(self, name: str) -> None:
        self.tasks[name].cancel()
        await asyncio.gather(self.tasks[name], return_exceptions=True)


async def test_a_cluster_that_hangs_does_not_delay_the_release() -> None:
    candidates = Candidates()
    leader = candidates.start("one")
    await asyncio.wait_for(leader.gained.wait(), 5)
    candidates.cluster.hooks["write"] = hang
    await asyncio.wait_for(leader.release(0.1), 5)
    assert not leader.is_leader
    await candidates.kill("one")


async def test_standby_takes_over_when_leader_dies() -> None:
    candidates = Candidates()
    one = candidates.start("one")
    await asyncio.wait_for(one.gained.wait(), 5)
    other = candidates.start("other")
    for _ in range(20):
        await asyncio.sleep(0.05)
        assert (one.is_leader, other.is_leader) == (True, False)
    with pytest.raises(errors.CoordinatorNotLeader, match="one:1"):
        other.check_is_leader()
    await candidates.kill("one")
    await asyncio.wait_for(other.gained.wait(), 5)
    assert other.is_leader
    assert not one.is_leader
    # The former leader restarts as a follower.
    again = candidates.start("one")
    await asyncio.sleep(0.3)
    assert (again.is_leader, other.is_leader) == (False, True)
    await other.release(3)
    await candidates.kill("other")
    await asyncio.wait_for(again.gained.wait(), 5)
    await candidates.kill("one")


def test_not_leading_error_has_no_address_without_known_leader() -> None:
    refusal = Leadership(
        InProcessCluster().async_client, holder="one", address="one:1", clock_ms=lambda: 0
    ).build_not_leading_error()
    assert "leader_address" not in refusal.fields
    assert "The leader is unknown." in str(refusal)


async def test_restarted_leader_reacquires_lease_at_once() -> None:
    candidates = Candidates()
    await asyncio.wait_for(candidates.start("one").gained.wait(), 5)
    await candidates.kill("one")
    await asyncio.wait_for(candidates.start("one").gained.wait(), 0.4)
    await candidates.kill("one")


async def test_paused_coordinator_is_fenced() -> None:
    candidates = Candidates()
    notes = DocumentStore(candidates.cluster.async_client, NOTES)
    # With this TTL it neither renews its lease nor sees it expire, like a paused process whose clock stopped.
    one = candidates.start("one", ttl_ms=3_600_000)
    await asyncio.wait_for(one.gained.wait(), 5)
    await notes.ensure_class()
    created = await one.create_fenced_document(notes, "first")
    assert created.value == "first"
    await asyncio.wait_for(candidates.start("other").gained.wait(), 5)
    assert one.is_leader
    with pytest.raises(errors.CoordinatorNotLeader):
        await one.create_fenced_document(notes, "late")
    assert [entry.value for entry in await notes.load_all()] == ["first"]
    assert not one.is_leader
    await candidates.kill("other")


@pytest.mark.parametrize("call", ["write", "write_answer", "scan_packed"])
async def test_lost_responses_do_not_change_leader(call: str) -> None:
    candidates = Candidates()
    one = candidates.start("one")
    await asyncio.wait_for(one.gained.wait(), 5)
    for _ in range(5):
        candidates.cluster.fail[call] = [errors.OutcomeUnknown(detail="the answer was lost")]
        await async_until(lambda: not candidates.cluster.fail[call] or call == "scan_packed")
        await asyncio.sleep(0.15)
    candidates.cluster.fail.clear()
    assert one.is_leader
    [entry] = await DocumentStore(candidates.cluster.async_client, LEASES).load_all()
    assert (entry.value.holder, entry.value.term) == ("one", 1)
    await candidates.kill("one")


async def test_fenced_write_is_applied_once_despite_lost_response() -> None:
    candidates = Candidates()
    notes = DocumentStore(candidates.cluster.async_client, NOTES)
    one = candidates.start("one")
    await asyncio.wait_for(one.gained.wait(), 5)
    await notes.ensure_class()
    candidates.cluster.fail["write_answer"] = [errors.OutcomeUnknown(detail="the answer was lost")]
    assert (await one.create_fenced_document(notes, "first")).value == "first"
    with pytest.raises(errors.DuplicateKey):
        await one.create_fenced_document(notes, "first")
    await asyncio.sleep(0.4)
    assert one.is_leader
    await candidates.kill("one")
