"""The calls of daemons, for tests that block."""

import inspect
from collections.abc import Callable
from typing import Any

from quiesce.client import Client
from quiesce.client.blocking.base import Blocking
from quiesce.client.loop_thread import LoopThread
from quiesce_core.server.daemon_client import DaemonAdmin, DaemonClient
from tests.support.cleanup import call_after_test


class DaemonCalls(Blocking[DaemonAdmin]):
    """Has the blocking form of each method of DaemonAdmin."""

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self._async_client, name)

        def call_blocking(*arguments: object, **options: object) -> object:
            result = method(*arguments, **options)
            return self._thread.run(result) if inspect.iscoroutine(result) else self._thread.iterate(result)

        return call_blocking


def connect_daemon_calls(client: Client) -> DaemonCalls:
    """Connect to the cluster of a client with its credentials, until the test ends."""
    addresses = [member.address for member in client.admin.members().members]
    loop = LoopThread()
    daemon_client = DaemonClient(addresses, client.credentials, timeout=30)

    def close() -> None:
        loop.run(daemon_client.close())
        loop.close()

    call_after_test(close)
    return DaemonCalls(loop, daemon_client.admin)
