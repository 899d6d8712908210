"""The rules by which principals share a pool."""

import asyncio
import threading
from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dev.harness.waiting import async_until
from quiesce.errors import ServerOverloaded
from quiesce_core.server.shares import AdmissionController, CallerClass, Pool, Principal, Slot
from tests.support.virtual_time import in_virtual_time

ADA = Principal(CallerClass.USER, "ada")
BOB = Principal(CallerClass.USER, "bob")
ADMIN = Principal(CallerClass.ADMINISTRATOR, "admin")
DAEMON = Principal(CallerClass.DAEMON, "coordinator")
STRANGER = Principal.from_address("10.0.0.1")


def create_pool(capacity: int) -> Pool:
    return AdmissionController("here:1").create_pool("views", capacity)


def fill(pool: Pool, principal: Principal) -> list[Slot]:
    return list(iter(partial(pool.try_acquire, principal), None))


def test_lone_user_gets_most_and_leaves_room_for_everyone() -> None:
    pool = create_pool(64)
    # Users share 56 of the 64 slots, and a single user must leave 7 of those free.
    assert len(fill(pool, ADA)) == 49
    with pytest.raises(ServerOverloaded, match="49 of 64 views are in use, 49 of them by user `ada`"):
        pool.acquire(ADA)
    assert all(pool.try_acquire(principal) for principal in (BOB, STRANGER, ADMIN, DAEMON))
    assert pool.refusals == {ADA: 1}


def test_no_number_of_callers_takes_the_reserve_of_a_higher_class() -> None:
    pool = create_pool(64)
    for caller_class, total in zip(CallerClass, (8, 56, 60, 64), strict=True):
        for number in range(64):
            fill(pool, Principal(caller_class, str(number)))
        assert pool.used == total


def test_evictions_give_users_equal_shares() -> None:
    pool = create_pool(64)
    evicted = list[tuple[int, int]]()
    users = [Principal(CallerClass.USER, str(number)) for number in range(7)]
    slots = [
        pool.try_acquire(user, evict=partial(evicted.append, (number, attempt)))
        for number, user in enumerate(users)
        for attempt in range(64)
    ]
    assert {sum(slot.amount for slot in slots if slot and slot.principal == user) for user in users} <= {7, 8}
    assert evicted[0] == (0, 48)


def test_connection_with_most_slots_loses_its_newest() -> None:
    pool = create_pool(6)
    evicted = list[int]()
    for number, connection in enumerate("abbbbcd"):
        pool.try_acquire(ADA, connection=connection, evict=partial(evicted.append, number))
    assert evicted == [3, 2]


@pytest.mark.parametrize("addresses", [1, 100])
def test_unauthenticated_caller_evicts_oldest_peer_but_never_a_user(addresses: int) -> None:
    pool = create_pool(64)
    evicted = list[int]()
    pool.acquire(ADA, 20, evict=pytest.fail)
    for number in range(100):
        pool.acquire(Principal.from_address(f"10.0.0.{number % addresses}"), evict=partial(evicted.append, number))
    assert evicted == list(range(100 - pool.used_by_class[CallerClass.UNAUTHENTICATED]))
    assert len(evicted) >= 92
    assert len(pool.refusals) <= 21
    assert pool.refusals.total() == len(evicted)


def test_ipv6_network_is_one_principal() -> None:
    assert Principal.from_address("2001:db8::1") == Principal.from_address("2001:db8::2:1")
    assert Principal.from_address("2001:db8::1") != Principal.from_address("2001:db8:0:1::1")
    assert Principal.from_address("::ffff:10.0.0.1") == STRANGER


@settings(max_examples=50)
@given(
    st.integers(1, 40),
    st.lists(st.tuples(st.sampled_from(CallerClass), st.sampled_from("ab"), st.integers(0, 4), st.integers(0, 3))),
)
def test_pool_never_exceeds_its_capacity(capacity: int, steps: list[tuple[CallerClass, str, int, int]]) -> None:
    pool = create_pool(capacity)
    slots = list[Slot]()
    for caller_class, name, amount, action in steps:
        try:
            if action == 0 and slots:
                slots[amount % len(slots)].resize(amount)
            else:
                slots.append(pool.acquire(Principal(caller_class, name), amount, evict=int if action > 1 else None))
        except ServerOverloaded:
            pass
        assert sum(slot.amount for slot in slots) == pool.used <= capacity
        assert pool.used_by_class[CallerClass.UNAUTHENTICATED] <= max(1, capacity // 8)
    for slot in slots * 2:
        slot.release()
    assert (pool.used, sum(pool.used_by_class)) == (0, 0)


@in_virtual_time
async def test_waiting_principals_take_turns() -> None:
    pool = create_pool(1)
    order = list[Principal]()

    async def work(principal: Principal) -> None:
        with await pool.wait_and_acquire(principal, 4.5):
            order.append(principal)
            await asyncio.sleep(1)

    tasks = [asyncio.create_task(work(principal)) for principal in (*[ADA] * 6, BOB, BOB)]
    await asyncio.sleep(0.5)
    tasks[1].cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert order == [ADA, ADA, BOB, ADA, BOB]
    assert (pool.used, pool.refusals) == (0, {ADA: 2})


async def test_slot_of_a_thread_outlasts_its_caller() -> None:
    pool = create_pool(1)
    finish = threading.Event()
    task = asyncio.create_task(pool.acquire(ADA).run_in_thread(finish.wait))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    used = pool.used
    finish.set()
    assert used == 1
    await async_until(lambda: not pool.used)
