"""Floods of small calls leak nothing in a node, and do not cause an election.

The calls are written as HTTP/2 frames, because a gRPC client in Python is slower than the node.
With `SOAK_CALLS=1000000`, the test for leaks is a soak test of about ten minutes. Pass `-s` to see its measurements.

A flood does cause an election if the leader gets only a fraction of a core, as docs/limits.md explains. These tests
therefore run one after another, and `make test-long` runs no other folder beside theirs.
"""

import asyncio
import itertools
import os
import random
import signal
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from dev.harness.descriptors import read_descriptors
from dev.harness.waiting import async_until, until
from quiesce import AsyncClient, create
from quiesce.limits import CONNECTION_CALLS, MEBIBYTE
from quiesce.records.encoding import encode_key
from quiesce.v1.records_pb2 import CombineRequest, GetRequest, LookupRequest, RecordId, WriteRequest
from quiesce_core.daemon.process import read_resident_bytes
from tests.support.e2e.frames import Connection, frame_message
from tests.support.e2e.metrics import read_pool_usage, scrape
from tests.support.e2e.people import DATABASE, make_database
from tests.support.nodes import entries

pytestmark = pytest.mark.xdist_group("floods")
SOAK_CALLS = int(os.environ.get("SOAK_CALLS") or 8_000)
TIMEOUT_S = 60
# Resident memory varies too much to reveal a small leak in a short run, so the node also counts Python's allocations.
# It trims its heap first. Otherwise the resident memory would depend on when the node last did that by itself.
_COUNT_BLOCKS_ON_SIGNAL = """
import gc, os, pathlib, signal, sys
from quiesce_core.daemon.process import HeapTrimmer

def write_block_count(*_):
    gc.collect()
    HeapTrimmer().release_free_memory()
    pathlib.Path("{path}.new").write_text(str(sys.getallocatedblocks()))
    os.rename("{path}.new", "{path}")

signal.signal(signal.SIGRTMIN, write_block_count)
"""
# The memtables, the block cache and the cache of the Raft log grow with each write until they are full. At their normal
# sizes that takes millions of calls, and would look like a leak.
_SHRINK_MEMTABLES = "import quiesce_node.store.engine; quiesce_node.store.engine.MEMTABLE_BYTES = 2 << 20"
_SMALL_CACHES = {"log-retention": "8MiB", "cache-size": "1MiB"}


class Flooder:
    """A user who sends `Get`, `Lookup`, `Write` and `Combine` calls to one node. The writes update a single record.

    Attributes:
        outcomes: how many calls were `answered`, `failed`, `cancelled` or `reset`.
    """

    def __init__(self, cluster: Cluster, node: int) -> None:
        self._address = cluster.members[node]
        self._random = random.Random(1)
        self.outcomes = Counter[str]()
        with cluster.client() as client:
            (rid,) = make_database(client, 1)
            client.users.create("flooder", roles=["writer"], databases=[DATABASE])
            token = client.users.create_token("flooder", description="a test").token
        self._metadata = {"authorization": f"Bearer {token}"}

        get = GetRequest(database=DATABASE, ids=[RecordId(cluster=rid.cluster, position=rid.position)])
        update = entries.update(rid.cluster, rid.position, entries.body("Person", number=0))
        requests = [
            *[("Get", get)] * 5,
            *[("Lookup", LookupRequest(database=DATABASE, index_name="Person.number", keys=[encode_key([0])], limit=1))]
            * 3,
            ("Write", WriteRequest(database=DATABASE, operations=[update])),
            ("Combine", CombineRequest(parts=[CombineRequest.Part(get=get)])),
        ]
        self._requests = [
            (f"/quiesce.v1.Records/{method}", frame_message(request.SerializeToString()))
            for method, request in requests
        ]

    def connect(self) -> Connection:
        return Connection(self._address, ca=os.environ["QUIESCE_CA"])

    async def send_calls(self, connection: Connection, count: int, timeout_ms: int = TIMEOUT_S * 1000) -> list[int]:
        """Start calls without waiting for their responses, and return their streams."""
        metadata = {**self._metadata, "grpc-timeout": f"{timeout_ms}m"}
        streams = []
        for method, request in self._random.choices(self._requests, k=count):
            streams.append(connection.call(method, metadata=metadata))
            await connection.send(streams[-1], request, end=True)
        return streams

    async def wait_for_calls(self, connection: Connection, streams: list[int]) -> None:
        for stream in streams:
            if stream not in connection.ended:
                await connection.end_of(stream, TIMEOUT_S)
            self.outcomes["answered" if stream in connection.answered else "failed"] += 1

    async def flood(self) -> None:
        """Keep one connection as full as the node allows, until cancelled."""
        async with self.connect() as connection:
            earlier_streams: list[int] = []
            while not connection.closed:
                streams = await self.send_calls(connection, CONNECTION_CALLS // 2)
                await self.wait_for_calls(connection, earlier_streams)
                earlier_streams = streams

    async def abuse_connection(self) -> None:
        """Mix ordinary calls with cancelled and expired ones, and finally reset the connection with calls in flight."""
        async with self.connect() as connection:
            for _ in range(4):
                ordinary = await self.send_calls(connection, 40)
                expiring = await self.send_calls(connection, 10, timeout_ms=self._random.randint(1, 100))
                cancelled = await self.send_calls(connection, 20)
                cancelled.append(connection.call(self._requests[0][0], metadata=self._metadata))  # without a request
                # The delay varies, so that a cancellation meets its call at any stage.
                await asyncio.sleep(self._random.uniform(0, 0.02))
                for stream in cancelled:
                    connection.cancel(stream)
                self.outcomes["cancelled"] += len(cancelled)
                await self.wait_for_calls(connection, ordinary + expiring)

            self.outcomes["reset"] += len(await self.send_calls(connection, 50))
            await asyncio.sleep(self._random.uniform(0, 0.02))
            connection.reset()


@dataclass(frozen=True)
class Usage:
    """What a node's process holds."""

    resident_bytes: int
    python_blocks: int
    files: int


def count_files(node: Daemon) -> int:
    """Count the file descriptors, except files in the data directory, whose number changes with compactions."""
    return sum(not target.is_relative_to(node.log.parent) for target in read_descriptors(node.pid).values())


def measure_usage(node: Daemon, block_count_file: Path) -> Usage:
    block_count_file.unlink(missing_ok=True)
    os.kill(node.pid, signal.SIGRTMIN)
    until(block_count_file.exists, description="the node has counted its memory blocks")
    resident_bytes = read_resident_bytes(Path(f"/proc/{node.pid}/status"))
    return Usage(resident_bytes, int(block_count_file.read_text()), count_files(node))


@pytest.mark.long
@pytest.mark.timeout(120 + SOAK_CALLS // 500)
async def test_cancelled_expired_and_reset_calls_leak_nothing(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, size=1, metrics=True, node_options=_SMALL_CACHES)
    node = cluster.nodes[1]
    metrics = cluster.metrics[cluster.members[1]]
    block_count_file = tmp_path / "blocks"
    startup_code = _COUNT_BLOCKS_ON_SIGNAL.format(path=block_count_file) + _SHRINK_MEMTABLES
    node.add_startup_code(startup_code, tmp_path / "startup")

    async def abuse_node(call_count: int) -> Usage:
        goal = flooder.outcomes.total() + call_count

        async def abuse_connections() -> None:
            while flooder.outcomes.total() < goal:
                await flooder.abuse_connection()

        await asyncio.gather(*(abuse_connections() for _ in range(4)))
        await async_until(lambda: not read_pool_usage(metrics), description="all pools are empty")
        return measure_usage(node, block_count_file)

    with cluster:
        # Its periodic calls would disturb the measurement.
        cluster.coordinator.kill()
        flooder = Flooder(cluster, 1)
        # Caches, thread pools and the allocator reach their working size first.
        before = await abuse_node(SOAK_CALLS // 4)
        print(before)
        for _ in range(3):
            after = await abuse_node(SOAK_CALLS // 4)
            print(after, flooder.outcomes)

        accepted_calls = sum(scrape(metrics)["completion_queue_calls_total"].values())
        assert accepted_calls > flooder.outcomes["answered"] > flooder.outcomes.total() / 3
        # A leaked call would take more than ten blocks, and several kilobytes.
        assert after.python_blocks - before.python_blocks < 3_000 + SOAK_CALLS // 50
        assert after.resident_bytes - before.resident_bytes < 12 * MEBIBYTE
        await async_until(lambda: count_files(node) <= before.files, description="the node has closed all connections")
        # A call that is still referenced would keep the server from stopping.
        assert node.stop() == 0, node.tail()
    assert "Traceback" not in node.log.read_text()


# With the default timeout, the other tests of a busy machine could cause an election by themselves.
@pytest.mark.long
@pytest.mark.parametrize(
    ("node_options", "flood_s"),
    [({"election-timeout": "2s"}, 5), ({}, 30)],
    ids=["brief", "default-timeouts"],
)
@pytest.mark.timeout(300)
async def test_flood_from_one_user_causes_no_election(
    tmp_path: Path, node_options: dict[str, str], flood_s: int
) -> None:
    with Cluster(tmp_path, node_options=node_options, stable_leader=False) as cluster, cluster.client() as observer:

        def read_terms() -> list[int]:
            return [observer.admin.status(address).proto.term for address in cluster.members.values()]

        leader = cluster.leader()
        flooder = Flooder(cluster, leader)
        terms = read_terms()
        # Together these connections exceed the user's share of the node's calls.
        floods = [asyncio.create_task(flooder.flood()) for _ in range(8)]
        try:
            async with AsyncClient(cluster.addresses, timeout=TIMEOUT_S, **cluster.credentials) as bystander:
                end_s = time.monotonic() + flood_s
                for number in itertools.count(1):
                    await bystander.database(DATABASE).write([create({"number": number}, class_name="Person")])
                    if time.monotonic() > end_s and flooder.outcomes["answered"] > 5_000:
                        break
                    await asyncio.sleep(0.2)

            # Another method must get its turns, although the flooded ones always have calls waiting.
            earlier_count = flooder.outcomes.total()
            for _ in range(3):
                statuses = [asyncio.to_thread(observer.admin.status, cluster.members[leader]) for _ in range(6)]
                await asyncio.gather(*statuses)
            assert flooder.outcomes.total() - earlier_count < 15_000
            assert not any(flood.done() for flood in floods), floods
            assert await asyncio.to_thread(read_terms) == terms
            # Calls continue to arrive at every step of this shutdown.
            assert await asyncio.to_thread(cluster.nodes[leader].stop) == 0, cluster.nodes[leader].tail()
        finally:
            for flood in floods:
                flood.cancel()
            await asyncio.gather(*floods, return_exceptions=True)
