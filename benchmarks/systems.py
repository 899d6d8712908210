"""The systems that are compared: three Quiesce nodes with a coordinator, and three etcd members.

PostgreSQL is in `postgresql.py`. It has only the methods for backups.
"""

from __future__ import annotations

import asyncio
import math
import subprocess
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from types import TracebackType
from typing import Protocol, Self

from benchmarks.etcd.client import EtcdClient
from benchmarks.etcd.cluster import EtcdCluster
from benchmarks.measure import closed_loop
from benchmarks.records import CLASS, DATABASE, body, key
from quiesce import RID, AsyncBackups, AsyncClient
from quiesce.errors import Unavailable
from quiesce.records import create, update
from quiesce.rpc import open_channel
from quiesce.v1 import database_pb2
from quiesce.v1.record_pb2 import WriteRequest
from quiesce.v1.record_pb2_grpc import RecordsStub
from tests.scenarios.cluster import Cluster
from tests.scenarios.daemon import until

BATCH = 100
BATCHES_IN_FLIGHT = 16
TIMEOUT_S = 60.0
# A backup to a new repository is full. The coordinator watches all repositories, so there are only as many as needed.
FULL_BACKUPS = 12


class Loaded(Protocol):
    """A running cluster that clients write to and read from."""

    async def __aenter__(self) -> Self: ...
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...

    async def write_batch(self, numbers: Sequence[int]) -> None:
        """Write these records as one transaction."""

    async def write(self, number: int) -> None:
        """Write one record with the client library."""

    async def write_alone(self, number: int) -> None:
        """Write one record in a gRPC call of its own."""

    async def read(self, number: int) -> None:
        """Read one record that was written by `write_batch`, linearizably."""

    def leader_pid(self) -> int | None:
        """Return the process of the leader, for a profiler; None if it is not Python."""

    def server_pids(self) -> Sequence[int]:
        """Return the processes of the cluster."""


class BackedUp(Protocol):
    """A running system that makes backups and restores them."""

    def __init__(self, directory: Path) -> None: ...
    async def __aenter__(self) -> Self: ...
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...

    async def fill(self, numbers: range) -> None:
        """Write these records."""

    async def change(self, numbers: range) -> None:
        """Give these records another content of the same size."""

    async def backup(self, *, full: bool) -> str:
        """Take a backup, and return its name."""

    async def restore(self, backup: str, number: int) -> float:
        """Restore a backup into a new system, read a record from it, and return the seconds until then.

        This system is stopped before, the new one afterwards.
        """


class QuiesceSystem:
    """Three nodes and a coordinator."""

    def __init__(self, directory: Path) -> None:
        self.cluster = Cluster(directory, repositories=[f"repository-{number}" for number in range(FULL_BACKUPS)])
        self._directory = directory
        self._stack = AsyncExitStack()
        self._rids: dict[int, RID] = {}
        self._repositories = 0

    async def __aenter__(self) -> Self:
        try:
            return await self._open()
        except BaseException:
            await self._stack.aclose()
            raise

    async def _open(self) -> Self:
        self._stack.callback(self.cluster.stop)
        await asyncio.to_thread(self.cluster.start)
        self.client = await self._stack.enter_async_context(AsyncClient(self.cluster.addresses, timeout_s=TIMEOUT_S))
        self.backups = await self._stack.enter_async_context(AsyncBackups(self.cluster.coordinator_address))
        await self.client.create_database(DATABASE)
        await self.client.alter_schema(
            DATABASE, [database_pb2.SchemaChange(create_class=database_pb2.ClassDefinition(name=CLASS))]
        )
        leader = open_channel(self.cluster.members[self.cluster.leader()])
        self._leader = RecordsStub(await self._stack.enter_async_context(leader))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._stack.aclose()

    async def write_batch(self, numbers: Sequence[int]) -> None:
        operations = [create(body(number), class_name=CLASS) for number in numbers]
        answer = await self.client.write(DATABASE, operations)
        self._rids.update(zip(numbers, (record.rid for record in answer), strict=True))

    async def write(self, number: int) -> None:
        await self.client.write(DATABASE, [create(body(number), class_name=CLASS)])

    async def write_alone(self, number: int) -> None:
        request = WriteRequest(database=DATABASE, operations=[create(body(number), class_name=CLASS)])
        await self._leader.Write(request, timeout=TIMEOUT_S)

    async def read(self, number: int) -> None:
        found = await self.client.get(DATABASE, [self._rids[number]])
        assert len(found) == 1

    def leader_pid(self) -> int | None:
        return self.cluster.nodes[self.cluster.leader()].pid

    def server_pids(self) -> Sequence[int]:
        return [daemon.pid for daemon in [*self.cluster.nodes.values(), self.cluster.coordinator]]

    async def fill(self, numbers: range) -> None:
        await in_batches(self.write_batch, numbers, 10 * BATCH)

    async def change(self, numbers: range) -> None:
        async def change(some: Sequence[int]) -> None:
            await self.client.write(DATABASE, [update(self._rids[number], body(number, 1)) for number in some])

        await in_batches(change, numbers, BATCH)

    async def backup(self, *, full: bool) -> str:
        # The first snapshot in a repository is a full one.
        self._repositories += full
        repository = f"repository-{self._repositories}"
        snapshot_id = ""
        async for progress in self.backups.create(repository=repository):
            snapshot_id = progress.job.snapshot_id or snapshot_id
        return f"{repository}/{snapshot_id}"

    async def restore(self, backup: str, number: int) -> float:
        repository, _, snapshot_id = backup.rpartition("/")
        began = time.perf_counter()
        options = {"repository": str(self._directory / repository)}
        new = Cluster(self._directory / f"restored-{snapshot_id}", await_restore=True, coordinator_options=options)
        try:
            await asyncio.to_thread(_restore_quiesce, new, snapshot_id)
            async with AsyncClient(new.addresses, timeout_s=TIMEOUT_S) as client:
                await client.get(DATABASE, [self._rids[number]])
            return time.perf_counter() - began
        finally:
            await asyncio.to_thread(new.stop)


def _restore_quiesce(new: Cluster, snapshot_id: str) -> None:
    new.start()
    new.wait_until_awaiting_restore()
    with new.snapshots() as snapshots:

        def found() -> bool:
            # The coordinator may start later than the nodes.
            with suppress(Unavailable):
                return bool(snapshots.get(snapshot_id))
            return False

        until(found, TIMEOUT_S, "the coordinator answers")
        for _ in snapshots.restore(snapshot_id, new.members):
            pass
    new.wait_until_serving()


class EtcdSystem:
    """Three members."""

    def __init__(self, directory: Path) -> None:
        self.cluster = EtcdCluster(directory)
        self._directory = directory
        self._stack = AsyncExitStack()
        self._snapshots = 0

    async def __aenter__(self) -> Self:
        self._stack.enter_context(self.cluster)
        client = EtcdClient(self.cluster.addresses, self.cluster.leader_address())
        self.client = await self._stack.enter_async_context(client)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._stack.aclose()

    async def write_batch(self, numbers: Sequence[int]) -> None:
        await self.client.put_all([(key(number), body(number)) for number in numbers])

    async def write(self, number: int) -> None:
        await self.client.put(key(number), body(number))

    write_alone = write

    async def read(self, number: int) -> None:
        await self.client.get(key(number), number)

    def leader_pid(self) -> int | None:
        return None

    def server_pids(self) -> Sequence[int]:
        return self.cluster.pids

    async def fill(self, numbers: range) -> None:
        await in_batches(self.write_batch, numbers, BATCH)

    async def change(self, numbers: range) -> None:
        raise NotImplementedError("etcd has only full snapshots")

    async def backup(self, *, full: bool) -> str:
        assert full, "etcd has only full snapshots"
        self._snapshots += 1
        path = self._directory / f"snapshot-{self._snapshots}.db"
        # Other members may not have the latest records yet.
        command = ["etcdctl", f"--endpoints={self.cluster.leader_address()}", "snapshot", "save", str(path)]
        await asyncio.to_thread(subprocess.run, command, check=True, capture_output=True, timeout=600)
        return str(path)

    async def restore(self, backup: str, number: int) -> float:
        began = time.perf_counter()
        new = EtcdCluster(Path(f"{backup}.restored"), snapshot=Path(backup))
        await asyncio.to_thread(new.__enter__)
        try:
            async with EtcdClient(new.addresses, new.leader_address()) as client:
                await client.get(key(number), 0)
            return time.perf_counter() - began
        finally:
            await asyncio.to_thread(new.__exit__, None, None, None)


async def in_batches(write: Callable[[Sequence[int]], Awaitable[None]], numbers: range, size: int) -> None:
    """Call `write` with `size` numbers at a time, several calls at once."""
    await closed_loop(
        lambda n: write(numbers[n * size : (n + 1) * size]),
        count=math.ceil(len(numbers) / size),
        in_flight=BATCHES_IN_FLIGHT,
    )
