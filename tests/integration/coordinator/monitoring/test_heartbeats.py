"""Heartbeats of policies, to a real HTTP server."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

import pytest
from structlog.testing import capture_logs

from dev.harness.waiting import async_until
from quiesce_coordinator.health.heartbeats import Heartbeats
from tests.support.http_receiver import running_receiver


@asynccontextmanager
async def running_heartbeats(urls: Mapping[str, str]) -> AsyncIterator[Heartbeats]:
    heartbeats = Heartbeats(urls)
    task = asyncio.create_task(heartbeats.run())
    try:
        yield heartbeats
    finally:
        task.cancel()


async def test_each_snapshot_gets_one_heartbeat_although_another_receiver_hangs() -> None:
    with running_receiver() as receiver, running_receiver() as hanging:
        hanging.status = 0
        urls = {"stalled": hanging.url, "nightly": f"{receiver.url}/push/a?status=up", "hourly": f"{receiver.url}/b"}
        async with running_heartbeats(urls) as heartbeats:
            for policy_name in ("stalled", "without-url", "nightly"):
                heartbeats.report_snapshot(policy_name, "s1")
            await async_until(lambda: len(receiver.heartbeats) == 1)
            for number in (2, 3, 4):
                heartbeats.report_snapshot("nightly", "s1")
                heartbeats.report_snapshot("hourly", f"s{number}")
                await async_until(lambda count=number: len(receiver.heartbeats) >= count)
        assert receiver.heartbeats == ["/push/a?status=up", "/b", "/b", "/b"]


@pytest.mark.parametrize("status", [500, 302])
async def test_refused_heartbeat_is_repeated(status: int, caplog: pytest.LogCaptureFixture) -> None:
    with running_receiver() as receiver, capture_logs() as logs:
        receiver.status = status
        async with running_heartbeats({"nightly": f"{receiver.url}/secret"}) as heartbeats:
            heartbeats.report_snapshot("nightly", "s1")
            await async_until(lambda: receiver.refused_count)
            receiver.status = 200
            await async_until(lambda: receiver.heartbeats == ["/secret"])
    assert "heartbeat failed" in caplog.text
    assert "secret" not in caplog.text + str(logs)
