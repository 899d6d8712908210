"""The calls of one connection take turns to read their requests."""

import asyncio
from typing import Any

import pytest

from quiesce.limits import RECEIVE_SLOTS_PER_CONNECTION
from quiesce_core.server.receiving import RequestReader
from quiesce_core.server.shares import AdmissionController, CallerClass, EvictableBlock, Principal, Slot
from tests.support.virtual_time import in_virtual_time

USER = Principal(CallerClass.USER, "ada")


class FakeCall:
    """A call that asks `reader` for its request. If the request has already arrived, it is read without a pause."""

    def __init__(self, reader: RequestReader, *, has_arrived: bool, connection: str = "first") -> None:
        self.is_reading = False
        self.arrived = asyncio.Event()
        if has_arrived:
            self.arrived.set()
        context: Any = self
        block = EvictableBlock(Slot(reader.prompt, USER, connection))
        self.task = asyncio.create_task(reader.read_request(context, block))

    async def read(self) -> bytes:
        self.is_reading = True
        await self.arrived.wait()
        self.is_reading = False
        return b"request"


@pytest.fixture
def reader() -> RequestReader:
    return RequestReader(AdmissionController("a:1"))


async def run_iterations(count: int) -> None:
    """Let the event loop run `count` times. No virtual time passes, so no request becomes late."""
    for _ in range(count):
        await asyncio.sleep(0)


def occupy_connection(reader: RequestReader) -> list[FakeCall]:
    """Start as many calls as one connection may read at a time. Their requests have not arrived."""
    return [FakeCall(reader, has_arrived=False) for _ in range(RECEIVE_SLOTS_PER_CONNECTION)]


@in_virtual_time
async def test_waiting_calls_whose_requests_have_arrived_are_served_in_a_few_iterations(reader: RequestReader) -> None:
    slow_calls = occupy_connection(reader)
    waiting_calls = [FakeCall(reader, has_arrived=True) for _ in range(200)]
    await run_iterations(5)
    assert not any(call.task.done() for call in waiting_calls)

    slow_calls[0].arrived.set()
    # A semaphore would need an iteration for each call.
    await run_iterations(10)
    assert all(call.task.done() and call.task.result() for call in waiting_calls)


@pytest.mark.parametrize("iterations_before_cancel", [0, 1], ids=["waiting", "already woken"])
@in_virtual_time
async def test_cancelled_calls_pass_their_turn_on(reader: RequestReader, iterations_before_cancel: int) -> None:
    slow_calls = occupy_connection(reader)
    *cancelled_calls, last_call = (FakeCall(reader, has_arrived=True) for _ in range(20))
    await run_iterations(5)

    slow_calls[0].arrived.set()
    await run_iterations(iterations_before_cancel)
    for call in cancelled_calls:
        call.task.cancel()
    await run_iterations(10)
    assert all(call.task.cancelled() for call in cancelled_calls)
    assert last_call.task.result() == b"request"


@in_virtual_time
async def test_connection_reads_a_limited_number_of_requests_in_order_of_arrival(reader: RequestReader) -> None:
    calls = [FakeCall(reader, has_arrived=False) for _ in range(12)]
    for index, oldest_call in enumerate(calls):
        await run_iterations(5)
        assert [call for call in calls if call.is_reading] == calls[index : index + RECEIVE_SLOTS_PER_CONNECTION]
        oldest_call.arrived.set()
    await asyncio.gather(*(call.task for call in calls))


@in_virtual_time
async def test_occupied_connection_does_not_delay_another(reader: RequestReader) -> None:
    slow_calls = occupy_connection(reader)
    other_call = FakeCall(reader, has_arrived=True, connection="second")
    await run_iterations(5)
    assert all(call.is_reading for call in slow_calls)
    assert other_call.task.result() == b"request"
