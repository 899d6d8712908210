"""Callers without a valid token cannot cause an election, fill a daemon's memory, or keep real callers out (P22).

Each flood comes from the same address as the real callers, so that the server can tell them apart only by connection.
Pass `-s` to see the measurements. `FLOOD_S` sets the duration of the long floods in seconds.
"""

import asyncio
import contextlib
import itertools
import os
import secrets
import ssl
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from dev.harness.waiting import async_until
from quiesce import Client, create
from quiesce.addresses import INTERNAL_PORT_OFFSET, split_address
from quiesce.client import Coordinator
from quiesce.limits import CONNECTION_CALLS, MEBIBYTE, MESSAGE_BYTES
from quiesce.rpc.credentials import AUTHORIZATION, BEARER, FORWARDED_FOR
from quiesce.v1.users_pb2 import LogInRequest
from quiesce_core.daemon.process import read_resident_bytes
from quiesce_core.server.calls import PROOF_KEY
from quiesce_core.server.signed_tokens import sign_token
from tests.support.e2e.frames import Connection, frame_message
from tests.support.e2e.people import DATABASE, make_database

pytestmark = pytest.mark.xdist_group("floods")
FLOOD_S = int(os.environ.get("FLOOD_S") or 20)
TIMEOUT_S = 30
# grpcio decodes these headers before a server can refuse their call, so P22 allows them to delay real calls.
_TIMEOUT_S_BY_FLOOD = {"large-headers": 120, "many-headers": 120}
CONNECTIONS = 3
CHECK = "/grpc.health.v1.Health/Check"
WATCH = "/grpc.health.v1.Health/Watch"
REFLECTION = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
LOG_IN = "/quiesce.v1.Users/LogIn"
# A node accepts the most calls of these methods at a time. The last one belongs to a coordinator.
PRIVATE_METHODS = (
    *(f"/quiesce.v1.Records/{name}" for name in ("Get", "Lookup", "Write", "Combine")),
    "/quiesce.v1.Backups/Preview",
)
EMPTY_REQUEST = frame_message(b"")


@dataclass(frozen=True)
class Target:
    daemon: Daemon
    address: str
    metrics_address: str

    def read_memory_mib(self) -> int:
        return read_resident_bytes(Path(f"/proc/{self.daemon.pid}/status")) // MEBIBYTE


@contextlib.contextmanager
def ignore_disconnection() -> Iterator[None]:
    """The server may close a hostile connection at any time. But a flood that cannot connect would prove nothing."""
    try:
        yield
    except ConnectionRefusedError, ssl.SSLCertVerificationError:
        raise
    except OSError:
        pass


def sign_daemon_token() -> str:
    """Return a valid token that no server has seen before."""
    directory = Path(os.environ["QUIESCE_CERTIFICATES"])
    return sign_token(directory / "tls.crt", directory / "tls.key", on_behalf_of=secrets.token_hex(4))


def forge_daemon_tokens() -> Iterator[str]:
    """Yield distinct tokens with a genuine certificate, which TLS shows to everyone, and a wrong signature."""
    signed_part, _, _ = sign_daemon_token().rpartition(".")
    while True:
        yield f"{signed_part}.{secrets.token_urlsafe(64)}"


async def flood_with_calls(
    target: Target,
    methods: Sequence[str],
    *,
    build_metadata: Callable[[], dict[str, str]] = dict,
    build_request: Callable[[], bytes] = lambda: EMPTY_REQUEST,
    reads_responses: bool = True,
    cancels: bool = False,
    padding: str = "",
    copies: int = 0,
) -> None:
    """Start calls on one connection until the server closes it, whether or not the earlier calls have ended."""
    async with Connection(target.address, ca=os.environ["QUIESCE_CA"], reads_responses=reads_responses) as connection:
        next_methods = itertools.cycle(methods)
        while not connection.closed:
            streams = []
            for method in itertools.islice(next_methods, CONNECTION_CALLS // 8):
                streams.append(connection.call(method, metadata=build_metadata(), padding=padding, copies=copies))
                await connection.send(streams[-1], build_request(), end=True)
            await asyncio.sleep(0.03)
            for stream in streams if cancels else ():
                connection.cancel(stream)


async def flood_with_large_headers(target: Target) -> None:
    """Start all calls that gRPC accepts without its limit on headers. Each has 1 kB that expands to 4 MB."""
    ca = os.environ["QUIESCE_CA"]
    async with Connection(target.address, ca=ca, reads_responses=False, acknowledges_settings=False) as connection:
        streams = []
        for _ in range(CONNECTION_CALLS):
            streams.append(connection.call(CHECK, padding="x" * 4_000, copies=1_000))
            await connection.send(streams[-1], EMPTY_REQUEST, end=True)
        for stream in streams:
            await connection.end_of(stream, TIMEOUT_S)


async def flood_with_forged_daemon_tokens(target: Target, *, cancels: bool = False) -> None:
    tokens = forge_daemon_tokens()
    await flood_with_calls(
        target, PRIVATE_METHODS, build_metadata=lambda: {AUTHORIZATION: BEARER + next(tokens)}, cancels=cancels
    )


async def flood_with_forged_proofs(target: Target) -> None:
    proofs = forge_daemon_tokens()
    await flood_with_calls(
        target, [CHECK, WATCH, LOG_IN], build_metadata=lambda: {FORWARDED_FOR: "192.0.2.1", PROOF_KEY: next(proofs)}
    )


def build_log_in() -> bytes:
    # Each name is new, because repeated failures for one name are delayed without hashing the password.
    return frame_message(LogInRequest(name=secrets.token_hex(4), password=secrets.token_hex(8)).SerializeToString())


async def send_and_disconnect(address: str, data: bytes, *, with_tls: bool = False) -> None:
    """Open many connections at once. Each sends `data`, and is closed when the server has answered."""
    context = None
    if with_tls:
        context = ssl.create_default_context(cafile=os.environ["QUIESCE_CA"])
        context.check_hostname = False
        context.set_alpn_protocols(["h2"])

    async def connect_repeatedly() -> None:
        while True:
            with ignore_disconnection():
                reader, writer = await asyncio.open_connection(*split_address(address), ssl=context)
                with contextlib.closing(writer):
                    if data:
                        writer.write(data)
                        await reader.read()

    await asyncio.gather(*(connect_repeatedly() for _ in range(30)))


def get_internal_address(target: Target) -> str:
    host, port = split_address(target.address)
    return f"{host}:{port + INTERNAL_PORT_OFFSET}"


LARGE_REQUEST = frame_message(bytes(MESSAGE_BYTES))
LARGE_HTTP_HEADERS = b"GET /livez HTTP/1.1\r\n" + (b"padding: " + b"x" * 60_000 + b"\r\n") * 90 + b"\r\n"
FLOODS: dict[str, Callable[[Target], Awaitable[None]]] = {
    "unread-answers": partial(
        flood_with_calls, methods=[CHECK, WATCH], reads_responses=False, padding="x" * 200, copies=90
    ),
    "large-headers": flood_with_large_headers,
    "many-headers": partial(flood_with_calls, methods=PRIVATE_METHODS, copies=800),
    "large-requests": partial(flood_with_calls, methods=[CHECK], build_request=lambda: LARGE_REQUEST),
    "health-checks": partial(flood_with_calls, methods=[CHECK, WATCH]),
    "no-token": partial(flood_with_calls, methods=[*PRIVATE_METHODS, REFLECTION]),
    "unknown-methods": partial(flood_with_calls, methods=["/no.Such/Method"]),
    "logins": partial(flood_with_calls, methods=[LOG_IN], build_request=build_log_in),
    "forged-user-tokens": partial(
        flood_with_calls,
        methods=PRIVATE_METHODS,
        build_metadata=lambda: {AUTHORIZATION: BEARER + secrets.token_urlsafe(32)},
    ),
    "forged-daemon-tokens": flood_with_forged_daemon_tokens,
    "forged-proofs": flood_with_forged_proofs,
    "rapid-resets": partial(flood_with_forged_daemon_tokens, cancels=True),
    "handshakes": lambda target: send_and_disconnect(target.address, b"", with_tls=True),
    "internal-handshakes": lambda target: send_and_disconnect(get_internal_address(target), b"", with_tls=True),
    "scrapes": lambda target: send_and_disconnect(target.metrics_address, b"GET /metrics HTTP/1.0\r\n\r\n"),
    "probes": lambda target: send_and_disconnect(target.metrics_address, b"GET /livez HTTP/1.0\r\n\r\n"),
    "large-http-headers": lambda target: send_and_disconnect(target.metrics_address, LARGE_HTTP_HEADERS),
}


class FloodedCluster:
    """A cluster whose leader has one core, and the real callers who use it during a flood."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._numbers = itertools.count(1)
        leader = cluster.leader()
        address = cluster.members[leader]
        self.leader = Target(cluster.nodes[leader], address, cluster.metrics[address])
        address = cluster.coordinator_address
        self.coordinator = Target(cluster.coordinator, address, cluster.metrics[address])
        for thread in Path(f"/proc/{self.leader.daemon.pid}/task").iterdir():
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread.name), {max(os.sched_getaffinity(0))})
        with cluster.client() as client:
            make_database(client, 1)
            client.users.create("ada", roles=["writer", "monitor"])

    def read_terms(self) -> list[int]:
        with self._cluster.client() as client:
            return [client.admin.status(address).proto.term for address in self._cluster.members.values()]

    def call_with_new_tokens(self, timeout_s: float) -> float:
        """Call the leader and the coordinator as a daemon and as a user. Return the seconds of the slowest step."""
        ca = os.environ["QUIESCE_CA"]
        times_s = [time.monotonic()]
        with Client(self.leader.address, ca=ca, token=sign_daemon_token(), timeout=timeout_s) as daemon:
            user_token = daemon.users.create_token("ada", description="a test", ttl=600).token
        times_s.append(time.monotonic())
        with Client(self.leader.address, ca=ca, token=user_token, timeout=timeout_s) as user:
            user.database(DATABASE).write([create({"number": next(self._numbers)}, class_name="Person")])
        times_s.append(time.monotonic())
        for token in (sign_daemon_token(), user_token):
            with Coordinator(self.coordinator.address, ca=ca, token=token, timeout=timeout_s) as coordinator:
                coordinator.backups.list()
            times_s.append(time.monotonic())
        return max(end_s - start_s for start_s, end_s in itertools.pairwise(times_s))

    async def withstand(self, kind: str, target: Target, duration_s: float, *, reconnects: bool = True) -> None:
        """Flood `target`, and check that real callers are served, that the leader stays, and that memory is bounded."""
        terms = await asyncio.to_thread(self.read_terms)
        before_mib = peak_mib = target.read_memory_mib()

        async def flood() -> None:
            while True:
                with ignore_disconnection():
                    await FLOODS[kind](target)
                if not reconnects:
                    return

        async def watch_memory() -> None:
            nonlocal peak_mib
            while True:
                await asyncio.sleep(0.05)
                peak_mib = max(peak_mib, target.read_memory_mib())
                assert peak_mib - before_mib < 500, kind

        slowest_s = 0.0
        timeout_s = _TIMEOUT_S_BY_FLOOD.get(kind, TIMEOUT_S)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(watch_memory()), *(group.create_task(flood()) for _ in range(CONNECTIONS))]
            end_s = time.monotonic() + duration_s
            while time.monotonic() < end_s:
                await asyncio.sleep(1)
                slowest_s = max(slowest_s, await asyncio.to_thread(self.call_with_new_tokens, timeout_s))
            for task in tasks:
                task.cancel()

        print(f"\n{kind}: memory rose by {peak_mib - before_mib} MiB, the slowest real call took {slowest_s:.2f} s")
        assert await asyncio.to_thread(self.read_terms) == terms, kind
        await async_until(
            lambda: target.read_memory_mib() < before_mib + 100, description="the memory has been released"
        )
        assert "Traceback" not in target.daemon.log.read_text()


@pytest.mark.promise("P22", fault="oversized headers, unread responses and forged tokens")
@pytest.mark.long
@pytest.mark.timeout(300)
async def test_brief_floods_harm_neither_the_leader_nor_real_callers(tmp_path: Path) -> None:
    with Cluster(tmp_path, metrics=True) as cluster:
        flooded = FloodedCluster(cluster)
        for kind in ("large-headers", "unread-answers", "forged-daemon-tokens"):
            # On a busy machine, the memory of closed connections may be released too late to stay within the bound.
            await flooded.withstand(kind, flooded.leader, duration_s=2, reconnects=False)


@pytest.mark.promise("P22", fault="each kind of flood without a token")
@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("kind", FLOODS)
async def test_flood_of_the_leader_causes_no_election(tmp_path: Path, kind: str) -> None:
    with Cluster(tmp_path, metrics=True, stable_leader=False) as cluster:
        flooded = FloodedCluster(cluster)
        await flooded.withstand(kind, flooded.leader, FLOOD_S)


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "kind", ["unread-answers", "large-headers", "many-headers", "forged-user-tokens", "forged-daemon-tokens"]
)
async def test_flood_of_a_coordinator_keeps_no_real_caller_out(tmp_path: Path, kind: str) -> None:
    with Cluster(tmp_path, metrics=True, stable_leader=False) as cluster:
        flooded = FloodedCluster(cluster)
        await flooded.withstand(kind, flooded.coordinator, FLOOD_S)
        assert "no longer the leader" not in cluster.coordinator.log.read_text()
