"""Creates all gRPC channels, with their limits and keep-alive."""

from __future__ import annotations

import grpc.aio

from quiesce.limits import CHANNEL_OPTIONS
from quiesce.rpc import tls


def open_channel(address: str, credentials: tls.Credentials | None = None) -> grpc.aio.Channel:
    """Return a channel to `host:port`. It connects on first use, and reconnects when necessary.

    It trusts the authority of the credentials, or else that of this process. The calls must present them.
    """
    # Use a separate subchannel pool, because clients of different clusters must not share back-off.
    options: list[tuple[str, int | str]] = [*CHANNEL_OPTIONS, ("grpc.use_local_subchannel_pool", 1)]
    tls_credentials = tls.create_channel_credentials(credentials)
    if tls_credentials is None:
        return grpc.aio.insecure_channel(address, options=options)
    options.append(("grpc.ssl_target_name_override", tls.DNS_NAME))
    return grpc.aio.secure_channel(address, tls_credentials, options=options)
