"""The timer on which concurrent attempts wait for their deadlines and probes."""

import asyncio
import math

import pytest

from quiesce.client.retries import SharedTimer
from tests.support.virtual_time import in_virtual_time


@in_virtual_time
async def test_each_item_is_due_at_its_own_time() -> None:
    loop = asyncio.get_running_loop()
    fired_s: dict[str, float] = {}
    timer: SharedTimer[str] = SharedTimer(lambda item: fired_s.update({item: loop.time()}))
    for item, due_s in {"never": math.inf, "late": 9, "early": 2, "discarded": 1, "also early": 2}.items():
        timer.add(item, due_s)
    timer.discard("discarded")
    await asyncio.sleep(20)
    timer.add("after a pause", 21)
    await asyncio.sleep(20)
    assert fired_s == pytest.approx({"early": 2, "also early": 2, "late": 9, "after a pause": 21}, abs=0.01)


@in_virtual_time
async def test_cleared_timer_forgets_its_items_and_takes_later_ones() -> None:
    fired: list[str] = []
    timer: SharedTimer[str] = SharedTimer(fired.append)
    timer.add("before", 1)
    timer.clear()
    timer.add("after", 2)
    await asyncio.sleep(3)
    assert fired == ["after"]
