"""Creates cluster and coordinator clients with the credentials of the running command.

Clients from the `connect_*` functions are closed automatically when the command finishes.
"""

import time
from collections.abc import Callable

import click

from quiesce.client import Client, Coordinator
from quiesce.durations import POLL_S
from quiesce.errors import RestoreNodeUnreachable, Unavailable, UntrustedCertificate
from quiesce_cli.terminal.output import Output
from quiesce_cli.terminal.target import find_credentials, get_timeout_s
from quiesce_core.base.store_timeouts import get_store_timeouts

# Longer, because the coordinator records each refused restore in the audit log.
_REFUSAL_PAUSE_S = 2.0
_RESTART_WAIT_MS = 20_000


def connect_cluster(addresses: str, timeout_s: float | None = None) -> Client:
    """Return a new cluster client. It never follows a new primary, so all steps of a command reach the same cluster."""
    timeout_s = timeout_s or get_timeout_s()
    client = Client(addresses, timeout=timeout_s, follow_primary=False, **find_credentials(addresses))
    return click.get_current_context().with_resource(client)


def connect_coordinator(addresses: str) -> Coordinator:
    """Return a coordinator client. It is cached for the whole command, so the leader is discovered only once."""
    ctx = click.get_current_context().find_root()
    clients: dict[str, Coordinator] = ctx.meta.setdefault("quiesce.coordinators", {})
    if addresses not in clients:
        clients[addresses] = ctx.with_resource(create_coordinator(addresses))
    return clients[addresses]


def create_coordinator(addresses: str) -> Coordinator:
    """Return a new coordinator client, which the caller must close.

    Its calls tolerate a repository outage for as long as a command that opens the repository directly would.
    """
    repository_wait_s = get_store_timeouts().outage_s
    return Coordinator(
        addresses, timeout=get_timeout_s(), repository_wait=repository_wait_s, **find_credentials(addresses)
    )


class DaemonStartWait:
    """Retries calls to daemons that are not listening yet. All calls share one deadline.

    A restore also waits while the coordinator cannot reach a node, because this machine may have no route to that node.
    `hint` is printed once, when the first wait begins.
    """

    def __init__(self, output: Output, wait_ms: int, hint: str = "") -> None:
        self._output = output
        self._hint = hint
        self._deadline_s = time.monotonic() + wait_ms / 1000

    def call[Result](self, request: Callable[[], Result]) -> Result:
        """Call `request`, retrying connection failures until the deadline. Other errors are raised immediately."""
        reported_address = ""
        while True:
            try:
                return request()
            except (Unavailable, RestoreNodeUnreachable) as error:
                was_sent = isinstance(error, Unavailable) and not error.never_sent
                if was_sent or isinstance(error, UntrustedCertificate) or time.monotonic() >= self._deadline_s:
                    raise
                address = error.fields.get("addresses") or error.fields["address"]
                if address != reported_address:
                    self._output.print_message(f"Waiting for {address}: {error.fields['detail']}.")
                if self._hint:
                    self._output.print_message(self._hint)
                    self._hint = ""
                reported_address = address
                pause_s = POLL_S if isinstance(error, Unavailable) else _REFUSAL_PAUSE_S
            # This cannot use `retry`, because the command runs without an event loop.
            time.sleep(pause_s)


def wait_for_coordinator[Result](output: Output, request: Callable[[], Result]) -> Result:
    """Call `request`, allowing a single coordinator as much time to restart as a failover may take."""
    return DaemonStartWait(output, _RESTART_WAIT_MS).call(request)
