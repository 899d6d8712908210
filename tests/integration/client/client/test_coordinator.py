"""Errors and uploads of the clients for a coordinator."""

import asyncio
import io
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from quiesce.client import AsyncCoordinator
from quiesce.client.coordinator.calls import FileUpload
from quiesce.errors import (
    CoordinatorNotLeader,
    EarlierWriteOpen,
    NoLeader,
    OutcomeUnknown,
)
from quiesce.limits import WINDOW_BYTES
from quiesce.v1 import jobs_pb2_grpc, recoveries_pb2_grpc
from quiesce.v1.jobs_pb2 import JOB_STATE_RUNNING, JOB_STATE_SUCCEEDED, Job, JobProgress
from quiesce.v1.orientdb_files_pb2 import ImportHeader, ImportRequest
from quiesce.v1.recoveries_pb2 import UploadResponse
from quiesce_core.server.server import RpcServer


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

        async def Upload(self, _: object, context: Any) -> None:  # noqa: N802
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
    recoveries_pb2_grpc.add_RecoveriesServicer_to_server(StandbyThenLeader(), server.grpc)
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
        async def Watch(self, _: object, context: Any) -> None:  # noqa: N802
            state = JOB_STATE_RUNNING if failures else JOB_STATE_SUCCEEDED
            await context.write(JobProgress(job=Job(id="job", state=state)))
            if failures:
                raise failures.pop()

    server = RpcServer("127.0.0.1:0")
    jobs_pb2_grpc.add_JobsServicer_to_server(Interrupted(), server.grpc)
    try:
        async with AsyncCoordinator(f"127.0.0.1:{await server.start([])}") as coordinator:
            states = [progress.proto.job.state async for progress in coordinator.backups.watch("job")]
    finally:
        await server.stop(0)
    assert states[-1] == JOB_STATE_SUCCEEDED
