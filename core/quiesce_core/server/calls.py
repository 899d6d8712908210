"""What a handler knows about its call: where it came from, and how long its caller waits.

A unary call has a gRPC deadline. A stream usually has none, and its caller limits the silence between two messages
instead. A caller that sends this limit in the `quiesce-silence-ms` header receives keepalives (`send_keepalives`).

Handlers take their waits from the caller, with `get_caller_timeout_s`. An optional step gets a share of that time.
gRPC cancels a handler when its caller leaves, and a read-only call then also stops its threads (`is_read_only_call`).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from contextvars import ContextVar
from ipaddress import ip_address
from typing import Any, Self, cast
from urllib.parse import unquote

import grpc.aio

from quiesce.limits import DEFAULT_WAIT_S
from quiesce.rpc.credentials import FORWARDED_FOR
from quiesce.rpc.method import SILENCE_KEY

Context = grpc.aio.ServicerContext[Any, Any]
# The longest chain: a browser calls `quiesce web`, which calls a coordinator, which forwards the call to the leader.
_MAX_FORWARDED_HOSTS = 2
# A wait ends this much before the deadline, so that the caller receives the cause instead of a bare DEADLINE_EXCEEDED.
_RESPONSE_SHARE = 0.1
_MAX_RESPONSE_MARGIN_S = 1.0
# In protobuf, no bytes are a valid message of any type.
KEEPALIVE = b""
_KEEPALIVES_PER_SILENCE = 4
_MIN_KEEPALIVE_INTERVAL_S = 0.05
_MAX_KEEPALIVE_INTERVAL_S = 1.0
_MAX_SILENCE_DIGITS = 12


def get_peer_host(context: Context) -> str:
    """Return the IP address of the directly connected caller."""
    # gRPC identifies a peer by a URI, such as ipv4:127.0.0.1:50000 or ipv6:%5B::1%5D:50000.
    return unquote(context.peer().partition(":")[2].rpartition(":")[0]).strip("[]")


def get_forwarded_host(context: Context) -> str:
    """Return the original client's IP address from `x-forwarded-for`, or "" if there is none.

    Any caller can forge this header. Use it only to tell one peer's clients apart, never in place of `get_peer_host`.
    """
    return next(iter(_list_forwarded_hosts(context)), "")


def _list_forwarded_hosts(context: Context) -> list[str]:
    """Return the unverified addresses in `x-forwarded-for`, client first, or [] if they are missing or malformed."""
    for key, value in context.invocation_metadata() or ():
        if key == FORWARDED_FOR:
            try:
                hosts = str(value).split(",")[-_MAX_FORWARDED_HOSTS:]
                # Strip the IPv6 zone, which could contain arbitrary text.
                return [str(ip_address(host.strip().partition("%")[0])) for host in hosts]
            except ValueError:
                break
    return []


def build_forwarded_for(context: Context) -> str:
    """Return the `x-forwarded-for` value to send when forwarding this call, with the caller's address appended."""
    return ", ".join([*_list_forwarded_hosts(context), get_peer_host(context)])


def format_source(context: Context) -> str:
    """Return where a call comes from: `10.0.0.7`, or `192.0.2.1 via 10.0.0.7` if it was forwarded."""
    return " via ".join([*_list_forwarded_hosts(context), get_peer_host(context)])


def _read_silence_limit_s(context: Context) -> float | None:
    """Return how long the caller of a stream waits for each message, or None if it did not say so."""
    for key, value in context.invocation_metadata() or ():
        if key == SILENCE_KEY and value.isascii() and value.isdigit() and len(value) <= _MAX_SILENCE_DIGITS:
            return int(value) / 1000
    return None


def get_remaining_timeout_s(context: Context) -> float:
    """Return the seconds that a handler may still wait, for example for the cluster, before it must respond."""
    remaining_s: float | None = context.time_remaining()
    if remaining_s is None:
        return _read_silence_limit_s(context) or DEFAULT_WAIT_S
    margin_s = min(remaining_s * _RESPONSE_SHARE, _MAX_RESPONSE_MARGIN_S)
    # Rounded, because error messages show the value.
    return max(0.0, round(remaining_s - margin_s, 2))


class CallScope:
    """Makes a call the current one for the duration of a `with` block. `Intake` runs each handler in such a block.

    Tasks that the handler starts inherit the scope, but it has no effect on them after the block has ended.
    """

    __slots__ = ("context", "is_read_only")

    def __init__(self, context: Context, *, is_read_only: bool) -> None:
        self.context: Context | None = context
        self.is_read_only = is_read_only

    def __enter__(self) -> Self:
        _CALL_SCOPE.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        self.context = None


_CALL_SCOPE = ContextVar[CallScope | None]("call_scope", default=None)


def detach_from_call() -> None:
    """Make the running task independent of the call that started it. Jobs and work that callers share need this."""
    _CALL_SCOPE.set(None)


def get_caller_timeout_s(share: float = 1.0) -> float:
    """Return a share of the seconds that the current call may still wait, or of DEFAULT_WAIT_S if there is no call."""
    scope = _CALL_SCOPE.get()
    if scope is None or scope.context is None:
        return DEFAULT_WAIT_S * share
    return round(get_remaining_timeout_s(scope.context) * share, 2)


def is_read_only_call() -> bool:
    """Return whether the running task works for a call that changes nothing, so that it can stop at any point."""
    scope = _CALL_SCOPE.get()
    return scope is not None and scope.context is not None and scope.is_read_only


class _KeepaliveContext:
    """A context in which a handler's responses and the keepalives take turns, because gRPC allows only one write."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._clock = asyncio.get_running_loop().time
        self._written_s = self._clock()
        self.write_lock = asyncio.Lock()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    async def write(self, message: Any) -> None:
        async with self.write_lock:
            await self._context.write(message)
            self._written_s = self._clock()

    async def fill_silence(self, interval_s: float) -> None:
        # These errors mean that the call has ended, which the handler learns by itself.
        with contextlib.suppress(grpc.aio.BaseError):
            while True:
                written_s = self._written_s
                await asyncio.sleep(written_s + interval_s - self._clock())
                if self._written_s == written_s:
                    await self.write(KEEPALIVE)


@contextlib.asynccontextmanager
async def send_keepalives(context: Context, stall_s: float) -> AsyncIterator[Context]:
    """Send an empty message whenever the block is silent for a second, if the caller has asked for keepalives.

    The block must send its responses through the yielded context. A keepalive only shows that the handler is running,
    so each step of the handler must still detect by itself that it hangs. At the end of the block, a caller that has
    stopped reading gets `stall_s` seconds to receive the last keepalive.
    """
    silence_s = _read_silence_limit_s(context)
    if silence_s is None:
        yield context
        return
    interval_s = min(max(silence_s / _KEEPALIVES_PER_SILENCE, _MIN_KEEPALIVE_INTERVAL_S), _MAX_KEEPALIVE_INTERVAL_S)
    shared_context = _KeepaliveContext(context)
    sender = asyncio.create_task(shared_context.fill_silence(interval_s))
    try:
        yield cast("Context", shared_context)
    except asyncio.CancelledError:
        sender.cancel()
        raise
    finally:
        try:
            # gRPC fails to send the status if the first write of a call was interrupted.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(stall_s):
                    await shared_context.write_lock.acquire()
        finally:
            sender.cancel()
