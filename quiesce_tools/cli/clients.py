"""The clients of a command. They have its credentials, and are closed when it ends."""

from __future__ import annotations

import click

from quiesce.client import Client, Coordinator
from quiesce_core.base.store_timeouts import get_store_timeouts
from quiesce_tools.cli.options import TIMEOUT_S, find_credentials


def connect_cluster(addresses: str, timeout_s: float = TIMEOUT_S) -> Client:
    """Return a new client of the nodes. It never moves, so all steps of a command reach the same cluster."""
    client = Client(addresses, timeout_s=timeout_s, follow_primary=False, **find_credentials(addresses))
    return click.get_current_context().with_resource(client)


def connect_coordinator(addresses: str, timeout_s: float | None = None) -> Coordinator:
    """Return the client of the coordinators. All steps of a command share it, so the leader is searched only once."""
    ctx = click.get_current_context().find_root()
    clients: dict[tuple[str, float | None], Coordinator] = ctx.meta.setdefault("quiesce.coordinators", {})
    if (addresses, timeout_s) not in clients:
        clients[addresses, timeout_s] = ctx.with_resource(create_coordinator(addresses, timeout_s))
    return clients[addresses, timeout_s]


def create_coordinator(addresses: str, timeout_s: float | None = None) -> Coordinator:
    """Return a new client. Its calls wait for a repository as long as a command that opens the repository itself."""
    repository_wait_s = get_store_timeouts().outage_s
    return Coordinator(
        addresses, timeout_s=timeout_s, repository_wait_s=repository_wait_s, **find_credentials(addresses)
    )
