"""Asynchronous clients and their handles in more than one event loop."""

import asyncio
from collections.abc import AsyncGenerator

import pytest

from quiesce import AsyncCoordinator
from quiesce.client.connections import ConnectionPool
from quiesce.errors import InvalidRequest
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.credentials import resolve_credentials
from quiesce.v1.jobs_pb2 import JOB_STATE_RUNNING, JOB_STATE_SUCCEEDED, Job, JobProgress

_ADDRESS = "127.0.0.1:1"


def test_job_can_be_awaited_in_a_later_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    async def report_progress(*_args: object, **_options: object) -> AsyncGenerator[JobProgress]:
        for state in (JOB_STATE_RUNNING, JOB_STATE_SUCCEEDED):
            yield JobProgress(job_id="1", job=Job(id="1", state=state))

    backups = AsyncCoordinator(_ADDRESS).backups
    monkeypatch.setattr(ConnectionPool, "read_stream", report_progress)
    handle = asyncio.run(backups.create())
    assert asyncio.run(handle.wait()).state == "succeeded"


async def test_call_from_a_second_running_loop_is_refused() -> None:
    async with ConnectionPool(resolve_credentials(_ADDRESS)) as connections:
        connections.get_connection(_ADDRESS)
        call = connections.call(_ADDRESS, rpc.Node.ListMembers(), 10)
        with pytest.raises(InvalidRequest, match="another event loop"):
            await asyncio.to_thread(lambda: asyncio.run(call))
