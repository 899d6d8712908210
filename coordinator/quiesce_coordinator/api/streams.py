"""Helpers for gRPC calls that upload or download a file, with a timeout per message and flow control for uploads."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc.aio
from google.protobuf.message import Message

from quiesce.errors import DeadlineExceeded, InvalidRequest
from quiesce.limits import WINDOW_BYTES
from quiesce_coordinator.jobs.spool import SpoolDirectory, append_to_file
from quiesce_core.server.access import confirm_caller
from quiesce_core.server.calls import Context


class FileCall:
    """A call that transfers a file. Each request contains `header` or `data`. `stall_s` is the timeout per message."""

    def __init__(self, context: Context, stall_s: float) -> None:
        self._context = context
        self._stall_s = stall_s

    async def read_header(self) -> Any:
        """Return the header of an upload. Raises InvalidRequest."""
        request = await self._read_next_request()
        if request is None or request.WhichOneof("part") != "header":
            raise InvalidRequest(detail="the first message of an upload must be its header")
        await confirm_caller(self._context)
        return request.header

    async def receive_file(self, directory: SpoolDirectory, path: Path, response_type: Callable[..., Message]) -> None:
        """Write the uploaded data to `path`, and charge its size to the spool directory.

        After every `WINDOW_BYTES`, the bytes so far are acknowledged in a `response_type(received=...)` message. A
        caller that waits for each acknowledgement has no data in flight if the file is rejected as too large.
        """
        received_bytes = acknowledged_bytes = 0
        await self.send(response_type(received=0))
        with path.open("wb") as file:
            while (request := await self._read_next_request()) is not None:
                if request.WhichOneof("part") != "data" or len(request.data) > WINDOW_BYTES:
                    raise InvalidRequest(detail=f"each message after the header must contain 1 to {WINDOW_BYTES} bytes")
                await asyncio.to_thread(append_to_file, file, request.data)
                received_bytes += len(request.data)
                if received_bytes - acknowledged_bytes >= WINDOW_BYTES:
                    directory.reserve_bytes(received_bytes - acknowledged_bytes)
                    acknowledged_bytes = received_bytes
                    await self.send(response_type(received=received_bytes))
        directory.reserve_bytes(received_bytes - acknowledged_bytes)
        await confirm_caller(self._context)
        await self.send(response_type(received=received_bytes))

    async def _read_next_request(self) -> Any:
        try:
            async with asyncio.timeout(self._stall_s):
                request = await self._context.read()
        except TimeoutError:
            raise DeadlineExceeded(
                operation="Uploading the next part of the file", seconds=f"{self._stall_s:g}"
            ) from None
        return None if request is grpc.aio.EOF else request

    async def send(self, message: Message) -> None:
        """Send a response. Raises DeadlineExceeded."""
        try:
            async with asyncio.timeout(self._stall_s):
                await self._context.write(message)
        except TimeoutError:
            raise DeadlineExceeded(operation="Sending the next response", seconds=f"{self._stall_s:g}") from None
