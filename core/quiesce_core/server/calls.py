"""What a handler knows about its call: where it came from, and how long its caller waits.

A unary call has a gRPC deadline. A stream usually has none, and its caller limits the silence between two messages
instead. A caller that sends this limit in the `quiesce-silence-ms` header receives keepalives (`ResponseStream`).

Handlers take their waits from the caller, with `get_caller_timeout_s`. An optional step gets a share of that time.
gRPC cancels a handler when its caller leaves, and a read-only call then also stops its threads (`is_read_only_call`).

A proxy lists the earlier hops of a call in `x-forwarded-for`. Any caller can forge that header, so it is trusted only
if the call also carries a *proof*, which shows that the proxy is one of the cluster's daemons. The proof grants no
right. It is sent only from one daemon to another, over TLS, so clients never see it.
"""

import asyncio
import contextlib
import os
import socket
import time
from collections.abc import Container, Iterator
from contextvars import ContextVar
from ipaddress import ip_address
from typing import Any, NamedTuple, Self
from urllib.parse import unquote

import grpc.aio

from quiesce.caching import cache_once
from quiesce.limits import DEFAULT_WAIT_S, MEBIBYTE, METADATA_BYTES, TOKEN_TRUST_S
from quiesce.rpc.credentials import FORWARDED_FOR, Metadata
from quiesce.rpc.method import SILENCE_KEY
from quiesce_core.server.daemon_certificate import DaemonCertificate, get_process_certificate

Context = grpc.aio.ServicerContext[Any, Any]
PROOF_KEY = "quiesce-forwarded-proof"
_PROOF_STATEMENT = "a daemon has forwarded this call"
_CACHED_PROOFS = 16
# The longest chain: a browser calls `quiesce web`, which calls a daemon, which forwards the call to its leader.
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
# What HTTP/2 adds to the size of each header (RFC 9113, section 6.5.2).
_HEADER_OVERHEAD_BYTES = 32


class Origin(NamedTuple):
    """Where a call entered the cluster. It is the same whether or not a daemon has forwarded the call since.

    Attributes:
        host: the IP address that connected to a daemon.
        claimed_host: the IP address of the client behind `host`, or "" if there is none. It can be forged, so use it
            only to tell the clients of one host apart.
    """

    host: str
    claimed_host: str


def get_header(context: Context, key: str) -> str | None:
    """Return a value from a call's metadata, or None if it is absent. If a key is repeated, the last value counts."""
    value = dict(context.invocation_metadata() or ()).get(key)
    return None if value is None else str(value)


def measure_headers(headers: Metadata) -> int:
    """Return the size of a call's headers in bytes, as gRPC counts it. Counting stops above METADATA_BYTES."""
    size_bytes = 0
    for key, value in headers:
        size_bytes += len(key) + len(value) + _HEADER_OVERHEAD_BYTES
        if size_bytes > METADATA_BYTES:
            break
    return size_bytes


def get_peer_host(context: Context) -> str:
    """Return the IP address of the directly connected caller."""
    host, _ = _split_peer(context.peer())
    return host


def _split_peer(peer: str) -> tuple[str, str]:
    """Return the host and the port in gRPC's URI of a peer, such as ipv4:127.0.0.1:50000 or ipv6:%5B::1%5D:50000."""
    host, _, port = peer.partition(":")[2].rpartition(":")
    return unquote(host).strip("[]"), port


class ConnectionCloser:
    """Closes the connections of abusive callers, which ends all their calls, including those in gRPC's backlog.

    grpcio has no interface for this, so the closer looks for the connection among the sockets of the process. gRPC sees
    the same as if the caller had disconnected.
    """

    def __init__(self) -> None:
        # The port that the server listens on. A caller's address alone does not identify a connection, because its host
        # can use the same source port for a connection to the internal port.
        self.server_port = 0
        self._peers: set[tuple[str, str]] = set()

    def close_connection(self, peer: str) -> None:
        """Close the connection of a context's `peer()` in the next iteration of the event loop."""
        # One search serves all requests of an iteration, because it takes about 13 ms with 2,000 connections.
        if not self._peers:
            asyncio.get_running_loop().call_soon(self._shut_down_sockets)
        host, port = _split_peer(peer)
        self._peers.add((_normalize_host(host), port))

    def _shut_down_sockets(self) -> None:
        peers = self._peers
        self._peers = set()
        for descriptor in map(int, os.listdir("/dev/fd")):  # noqa: PTH208 - the names are numbers
            # Most errors mean that the file is not a connected socket.
            with contextlib.suppress(OSError):
                # Look before duplicating, because closing a duplicate releases the process's locks on a regular file.
                if self._find_peer(descriptor) in peers:
                    self._shut_down_socket(descriptor, peers)

    def _shut_down_socket(self, descriptor: int, peers: Container[tuple[str, str]]) -> None:
        # One of gRPC's threads may close the descriptor at any time, and reuse its number for an innocent connection.
        # A duplicate always refers to the same socket.
        duplicate = os.dup(descriptor)
        try:
            if self._find_peer(duplicate) in peers:
                with _borrow_socket(duplicate) as connection:
                    connection.shutdown(socket.SHUT_RDWR)
                    # gRPC would still decode the calls that the kernel has received already.
                    while connection.recv(MEBIBYTE, socket.MSG_DONTWAIT):
                        pass
        finally:
            os.close(duplicate)

    def _find_peer(self, descriptor: int) -> tuple[str, str] | None:
        """Return the caller's host and port if a socket is a connection to this server. Raises OSError."""
        with _borrow_socket(descriptor) as candidate:
            is_ip = candidate.family in (socket.AF_INET, socket.AF_INET6)
            if not is_ip or candidate.getsockname()[1] != self.server_port:
                return None
            host, port, *_ = candidate.getpeername()
        return _normalize_host(host), str(port)


@contextlib.contextmanager
def _borrow_socket(descriptor: int) -> Iterator[socket.socket]:
    """Yield a socket object that leaves its descriptor open. Raises OSError if the file is not a socket."""
    borrowed = socket.socket(fileno=descriptor)
    try:
        yield borrowed
    finally:
        borrowed.detach()


def _normalize_host(host: str) -> str:
    """Remove the zone and the prefix of a mapped IPv4 address, which gRPC and the socket report differently."""
    return host.partition("%")[0].removeprefix("::ffff:")


def find_origin(context: Context) -> Origin:
    """Return the addresses by which a caller without a token is identified."""
    hosts = _list_forwarded_hosts(context)
    host = hosts.pop() if hosts and _has_valid_proof(context) else get_peer_host(context)
    return Origin(host, claimed_host=hosts[-1] if hosts else "")


def build_origin_metadata(context: Context, *, with_proof: bool) -> Metadata:
    """Return the metadata that tells another daemon where a call came from.

    Raises:
        FileUnusable: the proof cannot be signed, because this daemon's certificate or key is unusable.
    """
    metadata = ((FORWARDED_FOR, ", ".join([*_list_forwarded_hosts(context), get_peer_host(context)])),)
    certificate = get_process_certificate() if with_proof else None
    if certificate is None:
        return metadata
    return (*metadata, (PROOF_KEY, _sign_proof(certificate, _get_cache_period())))


def format_source(context: Context) -> str:
    """Return where a call comes from: `10.0.0.7`, or `192.0.2.1 via 10.0.0.7` if it was forwarded."""
    return " via ".join([*_list_forwarded_hosts(context), get_peer_host(context)])


def read_silence_limit_s(context: Context) -> float | None:
    """Return how long the caller of a stream waits for each message, or None if it did not say so."""
    text = get_header(context, SILENCE_KEY) or ""
    is_valid = text.isascii() and text.isdigit() and len(text) <= _MAX_SILENCE_DIGITS
    return int(text) / 1000 if is_valid else None


def get_remaining_timeout_s(context: Context) -> float:
    """Return the seconds that a handler may still wait, for example for the cluster, before it must respond."""
    remaining_s: float | None = context.time_remaining()
    if remaining_s is None:
        return read_silence_limit_s(context) or DEFAULT_WAIT_S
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


class ResponseStream:
    """The context of a call with many responses. Any write can be cancelled, and keepalives can run beside the writes.

    The first write also sends the response's headers. If grpcio is interrupted in that write, it sends the headers
    again with the status, which fails, and the call never ends. The first write therefore runs in a task of its own.
    Await `finish_first_write` before the call's status is sent.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._clock = asyncio.get_running_loop().time
        self._written_s = self._clock()
        # gRPC allows only one write at a time.
        self._write_lock = asyncio.Lock()
        self._first_write: asyncio.Task[None] | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    async def write(self, message: Any) -> None:
        """Send a response, and wait until gRPC's flow control has accepted it."""
        if self._first_write is not None:
            await self._write_in_turn(message)
            return
        self._first_write = asyncio.create_task(self._write_in_turn(message))
        # If this task is cancelled, nothing else retrieves the error of the write.
        self._first_write.add_done_callback(lambda write: write.cancelled() or write.exception())
        await self.finish_first_write()
        self._first_write.result()

    async def finish_first_write(self) -> None:
        """Wait until the first write has ended. A timeout would not help, because gRPC sends the status after it."""
        if self._first_write is not None and not self._first_write.done():
            await asyncio.wait([self._first_write])

    @contextlib.contextmanager
    def send_keepalives(self) -> Iterator[None]:
        """Send an empty message whenever the block is silent for a second, if the caller has asked for keepalives.

        A keepalive only shows that the handler is running, so each step of the handler must still detect by itself
        that it hangs.
        """
        silence_s = read_silence_limit_s(self._context)
        if silence_s is None:
            yield
            return
        interval_s = min(max(silence_s / _KEEPALIVES_PER_SILENCE, _MIN_KEEPALIVE_INTERVAL_S), _MAX_KEEPALIVE_INTERVAL_S)
        sender = asyncio.create_task(self._fill_silence(interval_s))
        try:
            yield
        finally:
            sender.cancel()

    async def _write_in_turn(self, message: Any) -> None:
        async with self._write_lock:
            await self._context.write(message)
            self._written_s = self._clock()

    async def _fill_silence(self, interval_s: float) -> None:
        # These errors mean that the call has ended, which the handler learns by itself.
        with contextlib.suppress(grpc.aio.BaseError):
            while True:
                written_s = self._written_s
                # The pause varies, because each response postpones the next keepalive.
                await asyncio.sleep(written_s + interval_s - self._clock())
                if self._written_s == written_s:
                    await self.write(KEEPALIVE)


def _list_forwarded_hosts(context: Context) -> list[str]:
    """Return the unverified addresses in `x-forwarded-for`, client first, or [] if they are missing or malformed."""
    header = get_header(context, FORWARDED_FOR)
    if header is None:
        return []
    try:
        # Strip the IPv6 zone, which could contain arbitrary text.
        return [str(ip_address(host.strip().partition("%")[0])) for host in header.split(",")[-_MAX_FORWARDED_HOSTS:]]
    except ValueError:
        return []


def _has_valid_proof(context: Context) -> bool:
    proof = get_header(context, PROOF_KEY)
    certificate = get_process_certificate()
    if proof is None or certificate is None:
        return False
    return _verify_proof(proof, certificate.authorities.load_certificates(), _get_cache_period())


def _get_cache_period() -> int:
    """Return a number that changes every TOKEN_TRUST_S seconds. As part of a cache key, it makes entries expire."""
    return int(time.monotonic() / TOKEN_TRUST_S)


@cache_once(1)
def _sign_proof(certificate: DaemonCertificate, _cache_period: int) -> str:
    # Imported lazily, because it takes 100 ms and a server without certificates never needs it.
    from quiesce_core.server.signed_tokens import sign_statement

    return sign_statement(certificate.load_key_pair(), _PROOF_STATEMENT)


@cache_once(_CACHED_PROOFS)
def _verify_proof(proof: str, authorities: bytes, _cache_period: int) -> bool:
    from quiesce_core.server.signed_tokens import is_statement_signed

    return is_statement_signed(proof, authorities, _PROOF_STATEMENT)
