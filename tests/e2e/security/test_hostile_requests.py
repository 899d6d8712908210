"""No request stops a cluster: while hostile calls reach every method of every service, other clients are served.

The methods are found by reflection, so a new one is covered automatically. A kind of hostile request is a function in
`ATTACKS`.
"""

import asyncio
import contextlib
import multiprocessing
import struct
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from multiprocessing.synchronize import Event
from pathlib import Path

import grpc
import pytest
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.descriptor_pool import DescriptorPool
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from dev.harness.cluster import Cluster, without_test_certificate
from dev.harness.protocol import INTERNAL_PACKAGE, list_methods
from dev.harness.waiting import async_until
from quiesce import AsyncClient
from quiesce.client import AsyncCoordinator
from quiesce.errors import ServerOverloaded
from quiesce.limits import MESSAGE_BYTES, METRICS_CONNECTIONS, REQUEST_BYTES, REQUEST_BYTES_BY_METHOD, REQUESTS_MEMORY
from quiesce.records import create
from quiesce.rpc import from_rpc_error, open_channel
from quiesce_core.daemon.process import read_resident_bytes
from tests.support.e2e.frames import Connection
from tests.support.e2e.metrics import scrape

pytestmark = pytest.mark.timeout(180)
# Generous, because the other tests also need the processors.
DEADLINE_S = 30.0
# Without a pause, the well-behaved clients would take most of the CPU time from the attackers.
PAUSE_S = 0.05
Attack = Callable[[str, list[str]], Awaitable[object]]
# More than the usual limit of open files.
IDLE_CONNECTIONS = 1_100
# The offset from a server's port to its metrics port: there are three nodes and a coordinator.
PORTS = 4
CALLS = 1_000
# A field with the number 1 that holds an empty message or text.
EMPTY_FIELD = b"\x0a\x00"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    # These tests write the frames of HTTP/2 themselves.
    with (
        without_test_certificate(),
        Cluster(tmp_path_factory.mktemp("hostile"), metrics=True) as cluster,
    ):
        with cluster.client() as client:
            client.create_database("d")
        yield cluster


@pytest.fixture(scope="module")
def methods(cluster: Cluster) -> dict[str, list[str]]:
    """The methods of the servers that are attacked, by address: the leader, and the coordinator."""
    leader = cluster.members[cluster.leader()]
    return {
        # Reflection does not list the internal methods.
        leader: found_methods(leader) + list_methods(INTERNAL_PACKAGE),
        cluster.coordinator_address: found_methods(cluster.coordinator_address),
    }


def servers(cluster: Cluster) -> list[str]:
    return [*cluster.members.values(), cluster.coordinator_address]


def found_methods(address: str) -> list[str]:
    with grpc.insecure_channel(address) as channel:
        database = ProtoReflectionDescriptorDatabase(channel)
        pool = DescriptorPool(database)
        services = [pool.FindServiceByName(name) for name in database.get_services()]
    methods: list[MethodDescriptor] = [method for service in services for method in service.methods]
    return [f"/{method.containing_service.full_name}/{method.name}" for method in methods]


class Memory:
    """Tracks the peak growth of each server's resident memory."""

    def __init__(self, cluster: Cluster) -> None:
        self._pids = [daemon.pid for daemon in (*cluster.nodes.values(), cluster.coordinator)]
        self._before = self._now()
        self._maximum = self._before

    @property
    def growth(self) -> int:
        """The growth of the server that grew most, in bytes."""
        return max(maximum - before for maximum, before in zip(self._maximum, self._before, strict=True))

    def __str__(self) -> str:
        return f"{self.growth >> 20} MiB more memory"

    @contextlib.asynccontextmanager
    async def sampled(self) -> AsyncIterator[None]:
        """Sample memory usage periodically while the block runs."""

        async def sample() -> None:
            while True:
                self._maximum = list(map(max, self._maximum, self._now(), strict=True))
                await asyncio.sleep(0.05)

        task = asyncio.create_task(sample())
        try:
            yield
        finally:
            task.cancel()

    def _now(self) -> list[int]:
        return [read_resident_bytes(Path(f"/proc/{pid}/status")) for pid in self._pids]


class Others:
    """Well-behaved clients of every server. Each of their calls must succeed within its deadline."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._calls = dict.fromkeys(["records", "jobs", "metrics", *servers(cluster)], 0)
        self._stopped = False
        self.slowest_s = 0.0

    @contextlib.asynccontextmanager
    async def calling(self) -> AsyncIterator[None]:
        """Run the clients while the block runs."""
        async with asyncio.TaskGroup() as group:
            for client in (self._records(), self._jobs(), self._metrics()):
                group.create_task(client)
            for address in servers(self._cluster):
                group.create_task(self._health(address))
            try:
                yield
            finally:
                self._stopped = True

    async def served(self) -> None:
        """Wait until each client has completed three more calls."""
        enough = {client: calls + 3 for client, calls in self._calls.items()}
        await async_until(lambda: all(self._calls[client] >= calls for client, calls in enough.items()), 60)

    async def _records(self) -> None:
        async with AsyncClient(self._cluster.addresses, timeout=DEADLINE_S) as client:
            while not self._stopped:
                async with self._counted("records"):
                    await client.database("d").write([create(b'{"a":1}', cluster=3)])
                    assert await client.raw.list_databases()

    async def _jobs(self) -> None:
        async with AsyncCoordinator(self._cluster.coordinator_address, timeout=DEADLINE_S) as coordinator:
            while not self._stopped:
                async with self._counted("jobs"):
                    await coordinator.backups.list()

    async def _metrics(self) -> None:
        while not self._stopped:
            async with self._counted("metrics"):
                for address in servers(self._cluster):
                    await self._scraped(self._cluster.metrics[address])

    async def _scraped(self, address: str) -> None:
        """Read the metrics. If the server is too slow, repeat the request, as Prometheus does."""
        async with asyncio.timeout(DEADLINE_S):
            while True:
                with contextlib.suppress(OSError):
                    assert await asyncio.to_thread(scrape, address)
                    return

    async def _health(self, address: str) -> None:
        async with open_channel(address) as channel:
            while not self._stopped:
                async with self._counted(address):
                    await self._healthy(health_pb2_grpc.HealthStub(channel))

    async def _healthy(self, stub: health_pb2_grpc.HealthStub) -> None:
        """Check the health. If the server asks for a later attempt, repeat the call, as Quiesce's own clients do."""
        async with asyncio.timeout(DEADLINE_S):
            while True:
                try:
                    await stub.Check(health_pb2.HealthCheckRequest(), timeout=DEADLINE_S)
                except grpc.RpcError as error:
                    if not isinstance(from_rpc_error(error, addresses="the server"), ServerOverloaded):
                        raise
                    await asyncio.sleep(0.1)
                else:
                    return

    @contextlib.asynccontextmanager
    async def _counted(self, client: str) -> AsyncIterator[None]:
        began = time.monotonic()
        yield
        self._calls[client] += 1
        self.slowest_s = max(self.slowest_s, time.monotonic() - began)
        await asyncio.sleep(PAUSE_S)


# --- attacks: each returns the objects that must stay open during the attack


async def idle_connections(address: str, _methods: list[str]) -> object:
    """Open more connections than the usual limit of open files, and say nothing."""
    return [await asyncio.open_connection(*address.split(":")) for _ in range(IDLE_CONNECTIONS)]


async def idle_connections_for_metrics(address: str, _methods: list[str]) -> object:
    """Open many more connections than the port for metrics keeps, and say nothing."""
    host, port = address.split(":")
    return [await asyncio.open_connection(host, int(port) + PORTS) for _ in range(4 * METRICS_CONNECTIONS)]


async def calls_without_request(address: str, methods: list[str]) -> object:
    """Begin calls on many connections, and never send their requests."""
    connections = []
    for begun in range(0, CALLS, CALLS // 40):
        connections.append(connection := await Connection(address).__aenter__())
        for number in range(begun, begun + CALLS // 40):
            connection.call(methods[number % len(methods)])
    return connections


async def half_requests(address: str, methods: list[str]) -> object:
    """Send three quarters of a maximum-size request to every method, then stall."""
    request = message(bytes(MESSAGE_BYTES))[: MESSAGE_BYTES * 3 // 4]

    async def send(connection: Connection, method: str) -> None:
        await connection.send(connection.call(method), request)

    connections = [await Connection(address).__aenter__() for _ in range(10)]
    sending = [asyncio.create_task(send(one, method)) for one in connections for method in methods]
    await asyncio.wait(sending, timeout=4)
    return connections, sending


async def empty_elements(address: str, methods: list[str]) -> object:
    """Send every method a request of nothing but empty elements.

    Data methods get the largest request that they accept. The others get one slightly above their limit.
    """
    async with Connection(address) as connection:
        for method in methods:
            stream = connection.call(method)
            size = REQUEST_BYTES_BY_METHOD.get(method, REQUEST_BYTES + len(EMPTY_FIELD))
            await connection.send(stream, message(EMPTY_FIELD * (size // len(EMPTY_FIELD))), end=True)
            await connection.end_of(stream, DEADLINE_S)
    return None


def message(data: bytes) -> bytes:
    """Return a message as gRPC frames it."""
    return b"\0" + struct.pack("!I", len(data)) + data


ATTACKS = [idle_connections, empty_elements, idle_connections_for_metrics, calls_without_request, half_requests]


@contextlib.contextmanager
def attacked(attack: Attack, methods: dict[str, list[str]]) -> Iterator[Event]:
    """Attack all servers while the block runs; the event is set when the attack is in full force, or has ended.

    It runs in a process of its own, because it keeps an event loop busy.
    """
    context = multiprocessing.get_context("spawn")
    begun = context.Event()
    process = context.Process(target=run_attack, args=(attack, methods, begun), daemon=True)
    process.start()
    try:
        yield begun
        assert process.is_alive(), "the attack has failed"
    finally:
        process.kill()
        process.join()


def run_attack(attack: Attack, methods: dict[str, list[str]], begun: Event) -> None:
    async def run() -> None:
        _open = await asyncio.gather(*(attack(address, found) for address, found in methods.items()))
        begun.set()
        await asyncio.Event().wait()

    asyncio.run(run())


@pytest.mark.long
@pytest.mark.parametrize("attack", ATTACKS, ids=lambda attack: attack.__name__)
@pytest.mark.promise("P13", fault="hostile requests")
async def test_other_clients_are_served(attack: Attack, cluster: Cluster, methods: dict[str, list[str]]) -> None:
    others = Others(cluster)
    memory = Memory(cluster)
    async with others.calling(), memory.sampled():
        await others.served()
        with attacked(attack, methods) as begun:
            assert await asyncio.to_thread(begun.wait, 120)
            await others.served()
    cluster.check_alive()
    print(f"{attack.__name__}: the slowest call of others took {others.slowest_s:.2f} s; {memory}")
    assert memory.growth < REQUESTS_MEMORY


@pytest.mark.long
def test_the_cluster_serves_after_a_restart(cluster: Cluster) -> None:
    cluster.stop()
    cluster.start()
    with cluster.client() as client:
        client.database("d").write([create(b"{}", cluster=3)])
