"""When calls wait for each other, and for how long. All times are virtual."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import ExitStack

import pytest

from quiesce.v1.records_pb2 import GetRequest
from quiesce_node.api.call_groups import (
    GROUPING_PERIOD_S,
    MAX_DELAY_S,
    MAX_GROUP_CALLS,
    MAX_REQUEST_BYTES,
    UNGROUPED_CALLS,
    CallGrouper,
)
from tests.support.virtual_time import in_virtual_time


async def measure_delay_s(grouper: CallGrouper, size_bytes: int = 0) -> float:
    clock = asyncio.get_running_loop().time
    arrived_s = clock()
    with await grouper.wait_for_group(GetRequest(database="x" * size_bytes)):
        return clock() - arrived_s


async def start_calls(grouper: CallGrouper, count: int) -> ExitStack:
    calls = ExitStack()
    for _ in range(count):
        calls.enter_context(await grouper.wait_for_group(GetRequest()))
    return calls


async def measure_group_sizes(count: int, gap_s: float) -> list[int]:
    """Send calls to a busy node, and return how many continue at the same time."""
    grouper = CallGrouper()

    async def call(number: int) -> float:
        await asyncio.sleep(number * gap_s)
        assert await measure_delay_s(grouper) < 1.1 * MAX_DELAY_S
        return asyncio.get_running_loop().time()

    with await start_calls(grouper, UNGROUPED_CALLS):
        return list(Counter(await asyncio.gather(*map(call, range(count)))).values())


@in_virtual_time
async def test_few_calls_do_not_wait() -> None:
    grouper = CallGrouper()
    with await start_calls(grouper, UNGROUPED_CALLS - 1):
        assert [await measure_delay_s(grouper) for _ in range(3)] == [0, 0, 0]


@in_virtual_time
async def test_large_request_does_not_wait() -> None:
    grouper = CallGrouper()
    with await start_calls(grouper, UNGROUPED_CALLS):
        assert await measure_delay_s(grouper, MAX_REQUEST_BYTES) == 0


@pytest.mark.parametrize(("gap_s", "sizes"), [(0.0005, [20]), (0.005, [1] * 20)])
@in_virtual_time
async def test_group_ends_at_a_pause(gap_s: float, sizes: list[int]) -> None:
    """A group closes after about 3 ms without a new call."""
    assert await measure_group_sizes(20, gap_s) == sizes


@pytest.mark.parametrize("gap_s", [0.0001, 0.001])
@in_virtual_time
async def test_size_and_delay_of_a_group_are_bounded(gap_s: float) -> None:
    assert max(await measure_group_sizes(300, gap_s)) < 1.2 * MAX_GROUP_CALLS


@in_virtual_time
async def test_grouping_ends_after_a_call_has_waited_alone() -> None:
    grouper = CallGrouper()
    (await start_calls(grouper, UNGROUPED_CALLS + 1)).close()
    assert await measure_delay_s(grouper) > 0
    assert await measure_delay_s(grouper) == 0


@in_virtual_time
async def test_grouping_ends_after_a_period_with_few_calls() -> None:
    grouper = CallGrouper()
    (await start_calls(grouper, UNGROUPED_CALLS + 1)).close()
    await asyncio.sleep(GROUPING_PERIOD_S)
    assert await measure_delay_s(grouper) == 0


@in_virtual_time
async def test_cancelled_call_does_not_affect_its_group() -> None:
    grouper = CallGrouper()
    with await start_calls(grouper, UNGROUPED_CALLS):
        first, second = (asyncio.create_task(measure_delay_s(grouper)) for _ in range(2))
        await asyncio.sleep(0)
        assert first.cancel()
        assert await asyncio.wait_for(second, 1) > 0
