"""The calls of daemons, for tests that block."""

from __future__ import annotations

from quiesce.client import Client
from quiesce.client.blocking import Blocking, make_blocking_iterator, make_blocking_method
from quiesce.client.loop_thread import LoopThread
from quiesce_core.server.daemon_client import DaemonAdmin, DaemonClient
from tests.support.cleanup import call_after_test


class DaemonCalls(Blocking[DaemonAdmin]):
    checkpoint = make_blocking_method(DaemonAdmin.checkpoint)
    delete_checkpoint = make_blocking_method(DaemonAdmin.delete_checkpoint)
    compute_content_id = make_blocking_iterator(DaemonAdmin.compute_content_id)
    get_client_latency = make_blocking_method(DaemonAdmin.get_client_latency)
    set_change_log = make_blocking_method(DaemonAdmin.set_change_log)
    watch_all = make_blocking_iterator(DaemonAdmin.watch_all)
    publish_recovered = make_blocking_method(DaemonAdmin.publish_recovered)


def connect_daemon_calls(client: Client) -> DaemonCalls:
    """Connect to the cluster of a client with its credentials, until the test ends."""
    addresses = [member.address for member in client.admin.members().members]
    loop, daemon_client = LoopThread(), DaemonClient(addresses, client.credentials, timeout=30)

    def close() -> None:
        loop.run(daemon_client.close())
        loop.close()

    call_after_test(close)
    return DaemonCalls(loop, daemon_client.admin)
