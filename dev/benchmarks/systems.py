"""The systems that are compared: three Quiesce nodes with a coordinator, and three etcd members.

PostgreSQL is in `postgresql.py`. All three have the same methods to fill, back up and restore.
"""

import asyncio
import math
import os
import shutil
import subprocess
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Self

from dev.benchmarks.etcd.client import EtcdClient
from dev.benchmarks.etcd.cluster import EtcdCluster
from dev.benchmarks.go_programs import build_etcd_program
from dev.benchmarks.load import Target
from dev.benchmarks.measure import Backup, closed_loop
from dev.benchmarks.records import CLASS, DATABASE, INDEXED_CLASS, body, key
from dev.harness.cluster import Cluster, use_test_certificate, without_test_certificate
from quiesce import RID, AsyncClient
from quiesce.client import AsyncCoordinator
from quiesce.client.coordinator.backups import DrainMode
from quiesce.records import create, update

BATCH = 100
BATCHES_IN_FLIGHT = 16
TIMEOUT_S = 60.0
BACKUP_REPLICA = 4


class QuiesceSystem:
    """Three nodes and a coordinator. `repository` is an address; by default it is a directory.

    With `is_secure`, all connections use TLS, and the load has the token of an ordinary user.
    """

    def __init__(self, directory: Path, repository: str = "", *, is_secure: bool = False) -> None:
        self._is_secure = is_secure
        self._token = ""
        self._repository = repository or str(directory / "repository")
        self.cluster = Cluster(
            directory, spare=1, coordinator_options={"repository": self._repository}, stable_leader=False
        )
        self._directory = directory
        self._stack = AsyncExitStack()
        self._rids: dict[int, RID] = {}
        self._has_backup_replica = False

    async def __aenter__(self) -> Self:
        try:
            return await self._open()
        except BaseException:
            await self._stack.aclose()
            raise

    async def _open(self) -> Self:
        if self._is_secure:
            # At its exit, this restores the environment variables that `use_test_certificate` sets.
            self._stack.enter_context(without_test_certificate())
            use_test_certificate(self._directory)
        self._stack.callback(self.cluster.stop)
        await asyncio.to_thread(self.cluster.start)
        self.client = await self._stack.enter_async_context(AsyncClient(self.cluster.addresses, timeout=TIMEOUT_S))
        coordinator = await self._stack.enter_async_context(AsyncCoordinator(self.cluster.coordinator_address))
        self.backups = coordinator.backups
        await self.client.create_database(DATABASE)
        await self.client.database(DATABASE).create_class(CLASS)
        if self._is_secure:
            await self.client.users.create("load", roles=["writer"], databases=[DATABASE])
            self._token = (await self.client.users.create_token("load")).token
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._stack.aclose()

    async def write_batch(self, numbers: Sequence[int], build_body: Callable[[int], bytes] = body) -> None:
        operations = [create(build_body(number), class_name=CLASS) for number in numbers]
        answer = await self.client.database(DATABASE).write(operations)
        self._rids.update(zip(numbers, (record.rid for record in answer), strict=True))

    def server_pids(self) -> Sequence[int]:
        return [daemon.pid for daemon in [*self.cluster.nodes.values(), self.cluster.coordinator]]

    def list_data_directories(self) -> dict[int, Path]:
        """Return the data directory of each node, by the id of its process."""
        return {daemon.pid: self.cluster.data(node_id) for node_id, daemon in self.cluster.nodes.items()}

    def build_target(self) -> Target:
        return Target(
            "quiesce",
            leader=self.cluster.members[self.cluster.leader()],
            members=list(self.cluster.members.values()),
            pids=self.server_pids(),
            records=len(self._rids),
            record_cluster=self._rids[0].cluster,
            ca=str(self.cluster.credentials["ca"]),
            token=self._token,
        )

    async def fill(self, numbers: range, build_body: Callable[[int], bytes] = body) -> None:
        await in_batches(partial(self.write_batch, build_body=build_body), numbers, 10 * BATCH)

    async def fill_indexed_class(self, numbers: range) -> None:
        """Store records that SQL can look up by their numbers. They have their own class, so `CLASS` has no index."""

        async def write(batch: Sequence[int]) -> None:
            operations = [create(body(number, INDEXED_CLASS), class_name=INDEXED_CLASS) for number in batch]
            await self.client.database(DATABASE).write(operations)

        await self.create_unique_index(INDEXED_CLASS)
        await in_batches(write, numbers, 10 * BATCH)

    async def change(self, bodies: Mapping[int, bytes]) -> None:
        """Give records new bodies, by their numbers."""

        async def change(numbers: Sequence[int]) -> None:
            await self.client.database(DATABASE).write(
                [update(self._rids[number], bodies[number]) for number in numbers]
            )

        await in_batches(change, list(bodies), BATCH)

    async def create_unique_index(self, class_name: str = CLASS) -> None:
        await self.client.database(DATABASE).create_class(class_name)
        await self.client.database(DATABASE).create_property(class_name, "number", "LONG")
        await self.client.database(DATABASE).create_index(class_name, ["number"], unique=True)

    async def add_backup_replica(self) -> None:
        """Add a learner, which all later backups must read."""
        await asyncio.to_thread(self.cluster.add_backup_replica, BACKUP_REPLICA)
        self._has_backup_replica = True

    async def back_up(self, *, full: bool, drain: DrainMode = "auto") -> Backup:
        """Take a backup. It ends when the replica serves again."""
        began_s = time.time()
        backup = await self.backups.create(full=full, drain=drain)
        job = (await backup.wait()).proto
        seconds = time.time() - began_s
        if job.backup.fallback_reason:
            raise RuntimeError(
                f"The backup read a voter, so it is not the case to measure: {job.backup.fallback_reason}"
            )
        if drain == "auto" and not (job.backup.drained or self._has_backup_replica):
            raise RuntimeError(
                f"The backup drained no replica, so it is not the case to measure: {job.backup.drain_reason}"
            )
        async with AsyncCoordinator(self.cluster.coordinator_address) as coordinator:
            summary = (await coordinator.snapshots.get(job.snapshot_id)).proto.summary
        return Backup(job.snapshot_id, began_s, seconds, summary.bytes_uploaded)

    async def restore(self, backup: Backup, number: int) -> float:
        """Restore a backup into one new node, read a record from it, and return the seconds until then."""
        began = time.perf_counter()
        options = {"repository": self._repository}
        new = Cluster(
            self._directory / "restored", size=1, await_restore=True, coordinator_options=options, stable_leader=False
        )
        try:
            await asyncio.to_thread(_restore_quiesce, new, backup.name)
            async with AsyncClient(new.addresses, timeout=TIMEOUT_S) as client:
                assert await client.database(DATABASE).get([self._rids[number]])
            return time.perf_counter() - began
        finally:
            await asyncio.to_thread(new.stop)
            shutil.rmtree(new.directory)


def _restore_quiesce(new: Cluster, snapshot_id: str) -> None:
    new.start()
    # This asks through a new connection each time, as the wait for etcd does. An older one would add gRPC's back-off.
    new.wait_for_coordinators()
    new.wait_until_awaiting_restore()
    with new.snapshots() as snapshots:
        snapshots.restore(snapshot_id, new.members)
    new.wait_until_serving()


class EtcdSystem:
    """Three members. With `is_secure`, all connections use TLS, and each request has a token."""

    def __init__(self, directory: Path, *, is_secure: bool = False) -> None:
        self.cluster = EtcdCluster(directory, is_secure=is_secure)
        self._directory = directory
        self._stack = AsyncExitStack()
        self._records = 0

    async def __aenter__(self) -> Self:
        self._stack.enter_context(self.cluster)
        leader = self.cluster.leader_address()
        self._follower = next(address for address in self.cluster.addresses if address != leader)
        self.client = await self._stack.enter_async_context(self._connect(leader))
        return self

    def _connect(self, address: str) -> EtcdClient:
        return EtcdClient(address, ca=self.cluster.ca, token=self.cluster.token)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._stack.aclose()

    async def write_batch(self, numbers: Sequence[int], build_body: Callable[[int], bytes] = body) -> None:
        await self.client.put_all([(key(number), build_body(number)) for number in numbers])

    def list_data_directories(self) -> dict[int, Path]:
        """Return the data directory of each member, by the id of its process."""
        return {pid: self.cluster.get_data_directory(member) for member, pid in enumerate(self.cluster.pids)}

    def build_target(self) -> Target:
        return Target(
            "etcd",
            leader=self.cluster.leader_address(),
            members=self.cluster.addresses,
            pids=self.cluster.pids,
            records=self._records,
            ca=self.cluster.ca,
            token=self.cluster.token,
        )

    async def fill(self, numbers: range, build_body: Callable[[int], bytes] = body) -> None:
        await in_batches(partial(self.write_batch, build_body=build_body), numbers, BATCH)
        self._records = numbers.stop
        # A linearizable read waits until the member has all records. A snapshot does not.
        async with self._connect(self._follower) as follower:
            await follower.get(key(numbers[-1]))

    async def back_up(self, *, full: bool) -> Backup:
        """Save a snapshot of a follower, as Quiesce does. It replaces the last one."""
        assert full, "etcd has only full snapshots"
        path = self._directory / "snapshot.db"
        path.unlink(missing_ok=True)
        # The deletion is no part of the snapshot.
        os.sync()
        command = [str(build_etcd_program("etcdctl")), f"--endpoints={self._follower}", "snapshot", "save", str(path)]
        began_s = time.time()
        await asyncio.to_thread(subprocess.run, command, check=True, capture_output=True, timeout=600)
        return Backup(str(path), began_s, time.time() - began_s, path.stat().st_size)

    async def restore(self, backup: Backup, number: int) -> float:
        """Restore a snapshot into one new member, read a record from it, and return the seconds until then."""
        began = time.perf_counter()
        with EtcdCluster(self._directory / "restored", snapshot=Path(backup.name)) as new:
            async with EtcdClient(new.leader_address()) as client:
                await client.get(key(number))
            seconds = time.perf_counter() - began
        shutil.rmtree(self._directory / "restored")
        return seconds


async def in_batches(write: Callable[[Sequence[int]], Awaitable[None]], numbers: Sequence[int], size: int) -> None:
    """Call `write` with `size` numbers at a time, several calls at once."""
    await closed_loop(
        lambda n: write(numbers[n * size : (n + 1) * size]),
        count=math.ceil(len(numbers) / size),
        in_flight=BATCHES_IN_FLIGHT,
    )
