"""Creates all gRPC channels, with their limits and keep-alive."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import grpc.aio

from quiesce.limits import CHANNEL_OPTIONS
from quiesce.rpc.credentials import Credentials, check_connection_allowed, resolve_credentials
from quiesce.rpc.tls import DNS_NAME, TrustedAuthorities

_FLUSH_TIMEOUT_S = 1.0
# gRPC reads these settings once, when it first starts, and has no API for them.
_unapplied_defaults = {
    # gRPC's fork handlers do not support `grpc.aio`. They can block the parent (grpc/grpc#31885), and they restart
    # threads in the child that crash it, even if it never uses gRPC. `quiesce.client.lifecycle` replaces them.
    "GRPC_ENABLE_FORK_SUPPORT": "0",
    # Otherwise gRPC prints "Got goaway" when a server closes a connection.
    "GRPC_VERBOSITY": "ERROR",
}
_defaults_lock = threading.Lock()


@contextlib.contextmanager
def _apply_grpc_defaults() -> Iterator[None]:
    """Show gRPC our defaults while the first channel is created, unless the application has set its own values.

    They are in the C library's environment only for that moment. `os.environ` and later subprocesses never have them.
    """
    with _defaults_lock:
        names = [name for name in _unapplied_defaults if name not in os.environ]
        for name in names:
            os.putenv(name, _unapplied_defaults[name])
        try:
            yield
            _unapplied_defaults.clear()
        finally:
            for name in names:
                os.unsetenv(name)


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
        with _apply_grpc_defaults():
            return grpc.aio.insecure_channel(address, options=options)
    authorities = authorities or TrustedAuthorities(Path(credentials["ca"]))
    options.append(("grpc.ssl_target_name_override", DNS_NAME))
    certificates = authorities.load_certificates()
    with _apply_grpc_defaults():
        return grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(certificates), options)


async def wait_for_pending_results() -> None:
    """Wait until gRPC has delivered the results that are in its queue, such as those of calls that were just cancelled.

    All event loops of a process share that queue. If a loop ends before its results are delivered, another loop finds
    them, and logs "Event loop is closed". gRPC has no way to wait for a cancelled call. So this sends one more result
    through the queue: the state of a channel that never connects.
    """
    async with grpc.aio.insecure_channel("127.0.0.1:1") as idle_channel:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(idle_channel.wait_for_state_change(grpc.ChannelConnectivity.READY), _FLUSH_TIMEOUT_S)
