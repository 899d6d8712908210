"""The client's process-wide hooks leave a process alone that has not used a client, such as a gRPC server."""

import gc
from unittest.mock import Mock

import grpc
import pytest

from quiesce.client import lifecycle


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
