"""The clients of a command. They have its credentials, and are closed when it ends."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from quiesce_tools.cli.options import TIMEOUT_S, find_credentials

# The functions import the clients, because gRPC takes 200 ms to import, and some commands can work without it.
if TYPE_CHECKING:
    from quiesce.client import Client, Coordinator


def connect_cluster(addresses: str, timeout_s: float = TIMEOUT_S) -> Client:
    """Return a new client of the nodes."""
    from quiesce.client import Client

    client = Client(addresses, timeout_s=timeout_s, **find_credentials(addresses))
    return click.get_current_context().with_resource(client)


def connect_coordinator(addresses: str, timeout_s: float | None = None) -> Coordinator:
    """Return the client of the coordinators. All steps of a command share it, so the leader is searched only once."""
    from quiesce.client import Coordinator

    ctx = click.get_current_context().find_root()
    clients: dict[tuple[str, float | None], Coordinator] = ctx.meta.setdefault("quiesce.coordinators", {})
    if (addresses, timeout_s) not in clients:
        client = Coordinator(addresses, timeout_s=timeout_s, **find_credentials(addresses))
        clients[addresses, timeout_s] = ctx.with_resource(client)
    return clients[addresses, timeout_s]
