"""A temporary cluster for one drill: one real node in a child process.

Its files are in a directory that only one coordinator uses, and that is empty between drills.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import os
import shutil
import tempfile
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, TypeVar

from coordinator.child import Child, free_port
from coordinator.restore import check_awaiting, restore
from quiesce.client import AsyncClient
from quiesce.errors import (
    DeadlineExceeded,
    DirectoryInUse,
    ExitCode,
    FileUnusable,
    NoSpaceForDrill,
    Unavailable,
    disk_failed,
)
from quiesce.snapshot import Manifest
from quiesce.snapshot.history import new_cluster_id
from quiesce.system import SYSTEM
from quiesce.text import size_text
from quiesce.v1.node_pb2 import Member, RepositoryProtection, RestoreNodeRequest, RestoreProgress

_LOCK = "drills.lock"
# Remove only directories with this prefix: the user may have named a directory with other files in it.
_PREFIX = "drill-"


class Scratch:
    """The directory for temporary nodes.

    All methods block, and may raise FileUnusable, DirectoryInUse or DiskFailed.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock: IO[str] | None = None

    def clean(self) -> list[str]:
        """Remove what a crashed coordinator has left, and return the names. Does not create the directory.

        Raises:
            DirectoryInUse: another coordinator uses the directory, so its contents may be in use.
        """
        if not self.path.exists():
            return []
        self._hold()
        return self._remove_left()

    def new(self) -> Path:
        """Create a directory for one drill, after removing those of earlier drills."""
        self._hold()
        self._remove_left()
        try:
            return Path(tempfile.mkdtemp(prefix=_PREFIX, dir=self.path))
        except OSError as error:
            raise disk_failed("mkdir", self.path, error) from error

    def free(self) -> int:
        """Return the free space in bytes."""
        self._hold()
        try:
            found = os.statvfs(self.path)
        except OSError as error:
            raise disk_failed("statvfs", self.path, error) from error
        return found.f_bavail * found.f_frsize

    def remove(self, directory: Path) -> None:
        """Remove the directory of a drill, if it exists."""
        try:
            shutil.rmtree(directory)
        except FileNotFoundError:
            return
        except OSError as error:
            raise disk_failed("rmtree", directory, error) from error

    def _remove_left(self) -> list[str]:
        left = sorted(path for path in self.path.glob(f"{_PREFIX}*") if path.is_dir() and not path.is_symlink())
        for path in left:
            self.remove(path)
        return [path.name for path in left]

    def _hold(self) -> None:
        if self._lock is not None:
            return
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            # If other users can write to the parent, one of them may have created this directory to read the restored
            # data.
            status = self.path.lstat()
            if status.st_uid != os.geteuid() or self.path.is_symlink():
                raise FileUnusable(file=self.path, detail="it belongs to another user")
            lock = (self.path / _LOCK).open("a")
        except OSError as error:
            raise FileUnusable(file=self.path, detail=error.strerror or error) from error
        try:
            # Child processes do not inherit the lock, and it ends with this process.
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            lock.close()
            raise DirectoryInUse(path=self.path, lock=self.path / _LOCK) from None
        except BaseException:
            lock.close()
            raise
        self._lock = lock


Result = TypeVar("Result")
# Free space that a drill leaves for other processes, and the size of an empty node.
RESERVE_BYTES = 64 << 20
_EMPTY_NODE_BYTES = 64 << 20
# A store needs about twice the size of the records, because of its indexes.
_STORE_TIMES = 2
_NODE_ID = 1
_POLL_S = 0.1
_PORTS_TRIED = 3
_LAST_MOMENT_S = 1.0
_EXAMINED = (ExitCode.SUCCESS, ExitCode.DAMAGED)


class ProcessFailed(Exception):
    """The temporary node, or the check of its files, has ended unexpectedly."""


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of the check of the node's data directory. `records` are by database."""

    content_id: str
    records: Mapping[str, int]
    links: int
    dangling_links: int
    # The first finding, and the number of all findings.
    finding: str = ""
    findings: int = 0


class TemporaryCluster:
    """Runs the temporary node. `idle_s` is the maximum time without progress during the restore.

    All methods may raise QuiesceError or ProcessFailed.
    """

    def __init__(self, scratch: Scratch, *, idle_s: float) -> None:
        self._scratch = scratch
        self._idle_s = idle_s
        self._directory: Path | None = None
        self._address = ""
        self._children: list[Child] = []
        self._unfinished: set[asyncio.Task[Any]] = set()

    async def start(self, manifest: Manifest) -> None:
        """Start a node that waits for a snapshot, on another port if the first is taken.

        Raises:
            NoSpaceForDrill: there is not enough free space for the snapshot.
        """
        needed = manifest.totals.bytes_raw * _STORE_TIMES + _EMPTY_NODE_BYTES + RESERVE_BYTES
        free = await asyncio.to_thread(self._scratch.free)
        if free < needed:
            raise NoSpaceForDrill(
                snapshot_id=manifest.snapshot_id,
                path=self._scratch.path,
                needed=size_text(needed),
                free=size_text(free),
            )
        await self._to_its_end(asyncio.to_thread(self._new_directory))
        for left in reversed(range(_PORTS_TRIED)):
            self._address = f"127.0.0.1:{free_port()}"
            node = await self._start(
                *("node", "--await-restore", "--node-id", str(_NODE_ID), "--listen", self._address),
                *("--data", str(self._data), "--disk-reserve", str(RESERVE_BYTES), "--log-format", "json"),
            )
            code = await self._until_awaiting(node)
            if code is None:
                return
            if code != ExitCode.UNAVAILABLE or not left:
                raise _ended(node, code)
            self._children.remove(node)

    async def restore(
        self,
        repository: str,
        protection: RepositoryProtection,
        snapshot_id: str,
        advance: Callable[[RestoreProgress], None],
    ) -> RestoreProgress:
        """Load the snapshot, and return the last progress of the node.

        Raises:
            DamagedObject: an object of the snapshot is damaged.
        """
        wanted = RestoreNodeRequest(
            repository=repository,
            protection=protection,
            snapshot_id=snapshot_id,
            cluster_id=new_cluster_id(),
            members=[Member(node_id=_NODE_ID, address=self._address)],
        )

        async def load() -> RestoreProgress:
            last = RestoreProgress()
            async with (
                AsyncClient([self._address]) as client,
                contextlib.aclosing(restore(client.admin, wanted, idle_s=self._idle_s)) as progresses,  # type: ignore[type-var]
            ):
                async for last in progresses:
                    advance(last)
            return last

        async def load_once_connected() -> RestoreProgress:
            while True:
                try:
                    return await load()
                except Unavailable as error:
                    # gRPC may return the error of an attempt from before the node listened. The step has its own
                    # deadline.
                    if not error.never_sent:
                        raise
                await asyncio.sleep(_POLL_S)

        return await self._while_alive(load_once_connected())

    async def count(self) -> dict[str, int]:
        """Wait until the node serves, and return the number of records of each database except `system`."""

        async def ask() -> dict[str, int]:
            # The node first restarts with the loaded data and elects itself. The step has its own deadline.
            async with AsyncClient([self._address], timeout_s=self._idle_s) as client:
                databases = await client.list_databases(all=True)
            return {
                database.name: sum(cluster.records for cluster in database.clusters)
                for database in databases
                if database.name != SYSTEM
            }

        return await self._while_alive(ask())

    async def stop(self) -> None:
        """Stop the node with SIGTERM."""
        node = self._children[-1]
        node.terminate()
        code = await node.wait()
        if code != 0:
            raise _ended(node, code)

    async def check(self, advance: Callable[[int, int], None]) -> CheckResult:
        """Run `quiesce check` on the data directory. `advance` gets the units that are done, and their total."""
        child = await self._start("check", str(self._data), "--extent", "--output", "json", read=True)
        facts: dict[str, Any] = {}
        async for line in child.lines():
            with contextlib.suppress(ValueError):
                said = json.loads(line)
                if said.get("type") == "progress":
                    advance(said["done"], said["total"] or 0)
                elif said.get("type") == "result":
                    facts = said
        code = await child.wait()
        if code not in _EXAMINED or not facts:
            raise _ended(child, code)
        return _check_result(facts)

    async def clean(self) -> None:
        """Kill all processes and remove the directory. May be called at any time, and more than once."""
        await asyncio.gather(*self._unfinished, return_exceptions=True)
        for child in self._children:
            with contextlib.suppress(TimeoutError):
                await child.kill()
        if self._directory is not None:
            await asyncio.to_thread(self._scratch.remove, self._directory)

    def _new_directory(self) -> None:
        self._directory = self._scratch.new()

    @property
    def _data(self) -> Path:
        assert self._directory is not None, "not started"  # noqa: S101
        return self._directory / "node"

    async def _start(self, *arguments: str, read: bool = False) -> Child:
        assert self._directory is not None, "not started"  # noqa: S101
        log = self._directory / f"{arguments[0]}.log"

        async def start() -> Child:
            assert self._directory is not None, "not started"  # noqa: S101
            child = await Child.start(arguments, directory=self._directory, log=log, read=read)
            self._children.append(child)
            return child

        try:
            return await self._to_its_end(start())
        except OSError as error:
            raise ProcessFailed(f"{arguments[0]} cannot be started: {error}") from error

    async def _to_its_end(self, work: Coroutine[Any, Any, Result]) -> Result:
        """Wait for `work` without passing on a cancellation. Otherwise `clean` could miss a directory or a process."""
        task = asyncio.ensure_future(work)
        self._unfinished.add(task)
        task.add_done_callback(self._unfinished.discard)
        return await asyncio.shield(task)

    async def _until_awaiting(self, node: Child) -> int | None:
        """Wait until the node waits for a snapshot. Return its exit code if it ends instead."""
        ended = asyncio.ensure_future(node.wait())
        try:
            async with AsyncClient([self._address]) as client:
                while not ended.done():
                    with contextlib.suppress(Unavailable, DeadlineExceeded):
                        await check_awaiting(client.admin, [Member(node_id=_NODE_ID, address=self._address)])
                        return None
                    await asyncio.wait([ended], timeout=_POLL_S)
            return ended.result()
        finally:
            ended.cancel()

    async def _while_alive(self, work: Coroutine[Any, Any, Result]) -> Result:
        """Return the result of `work`, or raise ProcessFailed if the node ends first."""
        node = self._children[-1]
        ended, working = asyncio.ensure_future(node.wait()), asyncio.ensure_future(work)
        try:
            await asyncio.wait([ended, working], return_when=asyncio.FIRST_COMPLETED)
            if working.done() and isinstance(working.exception(), Unavailable):
                # The connection closes shortly before the exit of the process is reported.
                await asyncio.wait([ended], timeout=_LAST_MOMENT_S)
            if ended.done() and (not working.done() or working.exception() is not None):
                raise _ended(node, ended.result())
            return working.result()
        finally:
            for task in (ended, working):
                task.cancel()
            await asyncio.gather(ended, working, return_exceptions=True)


def _ended(child: Child, code: int) -> ProcessFailed:
    how = f"was ended by signal {-code}" if code < 0 else f"ended with code {code}"
    return ProcessFailed(f"its process {how}; its last words: {child.last_words()}")


def _check_result(facts: dict[str, Any]) -> CheckResult:
    extent = facts["extent"] or {"content_id": "", "databases": []}
    first = next(iter(facts["findings"]), None)
    return CheckResult(
        content_id=extent["content_id"],
        records={one["name"]: one["records"] for one in extent["databases"]},
        links=sum(one["links"] for one in extent["databases"]),
        dangling_links=sum(one["dangling_links"] for one in extent["databases"]),
        finding=f"{first['where']}: {first['detail']}" if first else "",
        findings=facts["findings_count"],
    )
