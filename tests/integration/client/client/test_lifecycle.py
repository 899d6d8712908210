"""The client's process-wide hooks leave a process alone that has not used a client, such as a gRPC server."""

import asyncio
import gc
from unittest.mock import Mock

import grpc
import pytest

from quiesce.client import lifecycle
from quiesce.rpc.channel import wait_for_pending_results


async def test_hooks_do_not_try_to_stop_the_grpc_of_a_server(monkeypatch: pytest.MonkeyPatch) -> None:
    server = grpc.aio.server()
    await server.start()
    monkeypatch.setattr(gc, "collect", Mock(side_effect=AssertionError("the whole heap was collected")))
    process = lifecycle.ProcessState()
    try:
        for _ in range(2):
            process.prepare_fork()
            process.resume_parent()
        process.prepare_exit()
    finally:
        await server.stop(None)


async def test_cancellation_while_a_client_closes_is_not_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node's background task once survived its cancellation in this way, so the node never began its repair."""

    async def close_and_continue() -> None:
        await wait_for_pending_results()
        await asyncio.sleep(0)

    async def cancel_and_return(*_: object) -> None:
        task.cancel()

    monkeypatch.setattr(type(grpc.aio.insecure_channel("127.0.0.1:1")), "wait_for_state_change", cancel_and_return)
    task = asyncio.create_task(close_and_continue())
    await asyncio.wait([task])
    assert task.cancelled()
