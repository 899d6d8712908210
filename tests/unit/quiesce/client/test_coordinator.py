"""Errors and uploads of the clients for a coordinator."""

from __future__ import annotations

import asyncio
import io

import pytest

from quiesce.client.coordinator import AsyncBackups, FileUpload
from quiesce.errors import DeadlineExceeded, Unavailable
from quiesce.limits import WINDOW_BYTES
from quiesce.v1.transfer_pb2 import ImportHeader, ImportRequest


async def test_list_timeout_is_not_an_unknown_outcome() -> None:
    """Nothing was changed, so the exit code must not ask the operator to check whether a change was applied."""

    async def stay_silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(-1)
        writer.close()

    async with await asyncio.start_server(stay_silent, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        async with AsyncBackups(f"127.0.0.1:{port}", timeout_s=0.2) as backups:
            with pytest.raises(Unavailable) as caught:
                await backups.list()
            with pytest.raises(DeadlineExceeded):
                await backups.get("job")
    assert not isinstance(caught.value, DeadlineExceeded)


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
