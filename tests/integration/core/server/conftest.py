from collections.abc import Iterator
from unittest import mock

import pytest

from quiesce_core.server import completion_queue
from quiesce_core.server.server import RpcServer


@pytest.fixture(params=[True, False], ids=["completion-queue", "aio"])
def each_transport(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Run a test with the completion queue, and with `grpc.aio`, to which a server falls back if its check fails."""
    uses_queue: bool = request.param
    if not uses_queue:
        monkeypatch.setattr(completion_queue, "check_interface", mock.AsyncMock(return_value="an incompatible grpcio"))

    with mock.patch.object(RpcServer, "start", autospec=True, side_effect=RpcServer.start) as start:
        yield

    servers: list[RpcServer] = [call.args[0] for call in start.call_args_list]
    assert {server.queue_server is not None for server in servers} == {uses_queue}
