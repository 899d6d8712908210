"""Errors of the clients for a coordinator."""

from __future__ import annotations

import asyncio

import pytest

from quiesce.client.coordinator import AsyncBackups
from quiesce.errors import DeadlineExceeded, Unavailable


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
