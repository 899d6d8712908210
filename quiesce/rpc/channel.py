"""Creates all gRPC channels, with their limits and keep-alive."""

from __future__ import annotations

import asyncio
import contextlib
import os
from pathlib import Path

import grpc.aio

from quiesce.limits import CHANNEL_OPTIONS
from quiesce.rpc.credentials import Credentials, check_connection_allowed, resolve_credentials
from quiesce.rpc.tls import DNS_NAME, TrustedAuthorities

_FLUSH_TIMEOUT_S = 1.0


def open_channel(
    address: str,
    credentials: Credentials | None = None,
    authorities: TrustedAuthorities | None = None,
    *,
    connect_timeout_ms: int | None = None,
) -> grpc.aio.Channel:
    """Return a channel to `host:port`. It connects on first use, and reconnects when necessary.

    Args:
        address: `host:port`.
        credentials: what the channel trusts (default: as for a client). Each call must present the token itself.
        authorities: the file `ca` of the credentials, if the caller has read it already.
        connect_timeout_ms: the time for one attempt to connect (default: a second).

    Raises:
        FileUnusable: the certificate of the authority cannot be read.
        SecretWithoutTls, PlainTextRefused: the connection needs TLS.
    """
    credentials = credentials or resolve_credentials(address)
    # A client also connects to the addresses that nodes report, so the check at its creation is not enough.
    check_connection_allowed(address, credentials)
    limits = dict(CHANNEL_OPTIONS)
    if connect_timeout_ms is not None:
        limits["grpc.min_reconnect_backoff_ms"] = connect_timeout_ms
    # Use a separate subchannel pool, because clients of different clusters must not share back-off.
    options: list[tuple[str, int | str]] = [*limits.items(), ("grpc.use_local_subchannel_pool", 1)]
    # `https_proxy` is meant for buckets and webhooks. Only `grpc_proxy` applies to the cluster.
    options.append(("grpc.enable_http_proxy", int(bool(os.environ.get("grpc_proxy")))))  # noqa: SIM112 - gRPC's name
    if not credentials["ca"]:
        return grpc.aio.insecure_channel(address, options=options)
    authorities = authorities or TrustedAuthorities(Path(credentials["ca"]))
    options.append(("grpc.ssl_target_name_override", DNS_NAME))
    return grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(authorities.load_certificates()), options)


async def wait_for_pending_results() -> None:
    """Wait until gRPC has delivered the results that are in its queue, such as those of calls that were just cancelled.

    All event loops of a process share that queue. If a loop ends before its results are delivered, another loop finds
    them, and logs "Event loop is closed". gRPC has no way to wait for a cancelled call. So this sends one more result
    through the queue: the state of a channel that never connects.
    """
    async with grpc.aio.insecure_channel("127.0.0.1:1") as idle_channel:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(idle_channel.wait_for_state_change(grpc.ChannelConnectivity.READY), _FLUSH_TIMEOUT_S)
