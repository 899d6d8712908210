"""Keeps related calls on one server behind a proxy that balances single calls (docs/decisions/0230).

A TCP load balancer chooses a server for each connection. An HTTP/2 proxy chooses one for each call, so a connection no
longer identifies a server. Every call therefore carries a routing key, on which the proxy hashes. Daemons ignore it.
"""

from __future__ import annotations

import math
import secrets

from quiesce.rpc.credentials import Metadata

ROUTING_KEY = "quiesce-routing-key"


class ServerAffinity:
    """A routing key, which is random by default, and what is known about the server to which it leads."""

    __slots__ = ("key", "metadata", "responded_s", "running_attempts")

    def __init__(self, key: str = "") -> None:
        self.key = key or secrets.token_hex(8)
        self.metadata: Metadata = ((ROUTING_KEY, self.key),)
        # When the latest response arrived, on the monotonic clock.
        self.responded_s = -math.inf
        # The attempts that the watchdog has sent with this key and that have not ended, including open views.
        self.running_attempts = 0
