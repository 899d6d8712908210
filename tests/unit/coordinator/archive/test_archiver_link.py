"""The link between the archiver and the calls that wait for it."""

import asyncio
from unittest.mock import Mock

from quiesce_coordinator.cluster_state.leadership import run_while_leading
from quiesce_coordinator.repositories.archiver_link import ArchiverLink
from tests.support.virtual_time import in_virtual_time


@in_virtual_time
async def test_lost_leadership_wakes_a_call_that_waits_without_an_archiver() -> None:
    link = ArchiverLink()
    leadership = Mock(gained=asyncio.Event(), lost=asyncio.Event())
    leadership.gained.set()
    leader_loops = asyncio.create_task(run_while_leading(leadership, [link.watch_leadership]))
    call = asyncio.create_task(link.wait_for_progress())
    await asyncio.sleep(60)
    assert not call.done()

    leadership.gained.clear()
    leadership.lost.set()
    await asyncio.wait_for(call, 60)
    leader_loops.cancel()
