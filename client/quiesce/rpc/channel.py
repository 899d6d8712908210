"""Creates all gRPC channels, so that they share the same limits, keepalive settings and TLS checks."""

import asyncio
import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import grpc.aio

from quiesce.durations import CANCEL_GRACE_S
from quiesce.limits import CHANNEL_OPTIONS
from quiesce.locks import InterruptSafeLock
from quiesce.rpc.credentials import Credentials, check_connection_allowed, resolve_credentials, uses_tls
from quiesce.rpc.tls import DNS_NAME, TrustedAuthorities, read_system_authorities

# gRPC reads these settings once, when it first starts, and has no API for them.
_unapplied_defaults = {
    # gRPC's fork handlers do not support `grpc.aio`. They can block the parent (grpc/grpc#31885), and they restart
    # threads in the child that crash it, even if it never uses gRPC. `quiesce.client.lifecycle` replaces them.
    "GRPC_ENABLE_FORK_SUPPORT": "0",
    # Otherwise gRPC prints "Got goaway" when a server closes a connection.
    "GRPC_VERBOSITY": "ERROR",
}
_defaults_lock = InterruptSafeLock()


@contextlib.contextmanager
def _apply_grpc_defaults() -> Iterator[None]:
    """Set our gRPC environment variables while the first channel is created, unless the application has set them.

    They are set only briefly, in the C library's environment, so `os.environ` and later subprocesses are unaffected.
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


def open_channel(address: str, credentials: Credentials | None = None, authorities: bytes = b"") -> grpc.aio.Channel:
    """Return a channel to `host:port`. It connects on first use, and reconnects when necessary.

    Args:
        address: `host:port`.
        credentials: determines the trusted CA (default: resolved as for a client). The channel does not send the
            token, so each call must add it.
        authorities: the CA certificates that the credentials trust, if the caller has already read them.

    Raises:
        FileUnusable, InvalidConfiguration: the CA certificates cannot be read.
        SecretWithoutTls, PlainTextRefused: the connection needs TLS.
    """
    credentials = credentials or resolve_credentials(address)
    # A client also connects to addresses that nodes report, so checking only the configured addresses is not enough.
    check_connection_allowed(address, credentials)

    # Use a separate subchannel pool, because clients of different clusters must not share their reconnect backoff.
    options: list[tuple[str, int | str]] = [*CHANNEL_OPTIONS, ("grpc.use_local_subchannel_pool", 1)]
    # `https_proxy` is meant for buckets and webhooks. Only `grpc_proxy` applies to the cluster.
    uses_proxy = bool(os.environ.get("grpc_proxy"))  # noqa: SIM112 - gRPC's name
    options.append(("grpc.enable_http_proxy", int(uses_proxy)))

    if not uses_tls(credentials):
        with _apply_grpc_defaults():
            return grpc.aio.insecure_channel(address, options=options)

    if not authorities:
        ca = credentials["ca"]
        authorities = TrustedAuthorities(Path(ca)).load_certificates() if ca else read_system_authorities()
    if not credentials["verify_host"]:
        # All daemon certificates share one DNS name. Verifying it instead of the host allows addresses to change.
        options.append(("grpc.ssl_target_name_override", DNS_NAME))
    with _apply_grpc_defaults():
        return grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(authorities), options)


async def wait_for_pending_results() -> None:
    """Wait until gRPC has drained its completion queue, which may hold the results of calls that were just cancelled.

    All event loops in a process share that queue. If a loop closes before its results are delivered, another loop picks
    them up and logs "Event loop is closed". gRPC offers no way to wait for a cancelled call, so this function sends one
    more result through the queue as a barrier: the state of a channel that never connects.
    """
    async with grpc.aio.insecure_channel("127.0.0.1:1") as idle_channel:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CANCEL_GRACE_S):
                await idle_channel.wait_for_state_change(grpc.ChannelConnectivity.READY)
