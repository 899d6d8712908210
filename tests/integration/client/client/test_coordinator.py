"""Errors and uploads of the clients for a coordinator."""

from __future__ import annotations

import asyncio
import contextlib
import io
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from quiesce.client import AsyncCoordinator
from quiesce.client.coordinator import calls
from quiesce.client.coordinator.calls import FileUpload
from quiesce.errors import (
    CoordinatorNotLeader,
    DeadlineExceeded,
    EarlierWriteOpen,
    NoAnswer,
    NoLeader,
    OutcomeUnknown,
    Unavailable,
)
from quiesce.limits import WINDOW_BYTES
from quiesce.v1 import jobs_pb2_grpc, recoveries_pb2_grpc
from quiesce.v1.jobs_pb2 import JOB_STATE_RUNNING, JOB_STATE_SUCCEEDED, Job, JobProgress, ListJobsResponse
from quiesce.v1.orientdb_files_pb2 import ImportHeader, ImportRequest
from quiesce.v1.recoveries_pb2 import UploadResponse
from quiesce_core.server.server import RpcServer


async def test_read_timeout_is_not_an_unknown_outcome() -> None:
    """Nothing was changed, so the exit code must not ask the operator to check whether a change was applied."""

    async def stay_silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(-1)
        writer.close()

    async with await asyncio.start_server(stay_silent, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        async with AsyncCoordinator(f"127.0.0.1:{port}", timeout=0.2) as coordinator:
            with pytest.raises(NoAnswer) as caught:
                await coordinator.backups.list()
            with pytest.raises(DeadlineExceeded) as unknown:
                await coordinator.backups.cancel("job")
    assert caught.value.exit_code == Unavailable.exit_code != unknown.value.exit_code


@pytest.mark.parametrize("hanging_count", [1, 2])
@pytest.mark.extended
async def test_read_fails_over_after_a_timeout_longer_than_the_failover_period(
    monkeypatch: pytest.MonkeyPatch, hanging_count: int
) -> None:
    class Hanging(jobs_pb2_grpc.JobsServicer):
        async def List(self, *_: object) -> None:  # type: ignore[override]  # noqa: N802
            await asyncio.Event().wait()

    class Healthy(jobs_pb2_grpc.JobsServicer):
        async def List(self, *_: object) -> ListJobsResponse:  # noqa: N802
            return ListJobsResponse(jobs=[Job(id="job")])

    timeout_s = 3
    monkeypatch.setattr(calls, "FAILOVER_S", timeout_s - 1)
    async with contextlib.AsyncExitStack() as stack:
        addresses = []
        for service in (*[Hanging()] * hanging_count, Healthy()):  # type: ignore[abstract]
            server = RpcServer("127.0.0.1:0")
            jobs_pb2_grpc.add_JobsServicer_to_server(service, server.grpc)
            addresses.append(f"127.0.0.1:{await server.start([])}")
            stack.push_async_callback(server.stop, 0)
        async with AsyncCoordinator(addresses, timeout=timeout_s) as coordinator:
            jobs = await coordinator.backups.list()
    assert [job.id for job in jobs] == ["job"]


@pytest.mark.parametrize("size", [0, 1, WINDOW_BYTES - 1, WINDOW_BYTES, WINDOW_BYTES + 1, 2 * WINDOW_BYTES - 1])
async def test_upload_ends_if_only_full_windows_are_confirmed(size: int) -> None:
    upload = FileUpload(io.BytesIO(bytes(size)), ImportRequest(header=ImportHeader()))
    received_bytes = 0
    async with asyncio.timeout(60):
        async for request in upload:
            received_bytes += len(request.data)
            if received_bytes % WINDOW_BYTES == 0:
                upload.acknowledge_bytes(received_bytes)
    assert received_bytes == size


async def test_upload_is_complete_after_a_standby_has_refused_it(tmp_path: Path) -> None:
    class StandbyThenLeader(recoveries_pb2_grpc.RecoveriesServicer):
        has_refused = False

        async def Upload(self, _: object, context: Any) -> None:  # type: ignore[override]  # noqa: N802
            await context.read()
            if not self.has_refused:
                self.has_refused = True
                raise CoordinatorNotLeader(address=address, leader_address=address)
            await context.write(UploadResponse(received=0))
            while (request := await context.read()) is not grpc.aio.EOF:
                received.extend(request.data)

    received = bytearray()
    path = tmp_path / "file"
    server = RpcServer("127.0.0.1:0")
    path.write_bytes(b"the content")
    recoveries_pb2_grpc.add_RecoveriesServicer_to_server(StandbyThenLeader(), server.grpc)  # type: ignore[abstract]
    address = f"127.0.0.1:{await server.start([])}"
    try:
        async with asyncio.timeout(60), AsyncCoordinator(address) as coordinator:
            async for _ in coordinator.recoveries.upload(path):
                pass
    finally:
        await server.stop(0)
    assert received == b"the content"


async def test_job_is_followed_while_its_coordinator_cannot_use_the_cluster() -> None:
    failures = [EarlierWriteOpen(seconds=5, detail="no answer"), NoLeader(), OutcomeUnknown(detail="late")]

    class Interrupted(jobs_pb2_grpc.JobsServicer):
        async def Watch(self, _: object, context: Any) -> None:  # type: ignore[override]  # noqa: N802
            state = JOB_STATE_RUNNING if failures else JOB_STATE_SUCCEEDED
            await context.write(JobProgress(job=Job(id="job", state=state)))
            if failures:
                raise failures.pop()

    server = RpcServer("127.0.0.1:0")
    jobs_pb2_grpc.add_JobsServicer_to_server(Interrupted(), server.grpc)  # type: ignore[abstract]
    try:
        async with AsyncCoordinator(f"127.0.0.1:{await server.start([])}") as coordinator:
            states = [progress.proto.job.state async for progress in coordinator.backups.watch("job")]
    finally:
        await server.stop(0)
    assert states[-1] == JOB_STATE_SUCCEEDED
