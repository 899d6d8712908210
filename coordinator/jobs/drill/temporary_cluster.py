"""A temporary cluster for one drill: one real node in a child process.

Its files are in a directory that only one coordinator uses, and that is empty between drills.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import tempfile
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from coordinator.api.restore import check_awaiting_restore, restore_cluster
from coordinator.jobs.drill.archive_proof import ProofResult, ProofTask
from coordinator.jobs.drill.assertion_process import AssertionTask
from coordinator.jobs.drill.assertions import DrillAssertion
from quiesce.client import AsyncClient
from quiesce.errors import (
    DeadlineExceeded,
    ExitCode,
    NoSpaceForDrill,
    Unavailable,
    build_disk_error,
    build_error_from_reason,
)
from quiesce.text import format_size
from quiesce.v1.change_pb2 import ChangePosition
from quiesce.v1.node_pb2 import Member, RepositoryProtection, RestoreNodeRequest, RestoreProgress
from quiesce_core.base.file_locks import lock_private_directory
from quiesce_core.daemon.child_process import ChildCommand, describe_exit_code, find_free_port
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from quiesce_core.snapshot import Manifest
from quiesce_core.snapshot.lineage import generate_cluster_id

_LOCK_FILE = "drills.lock"
# Remove only directories with this prefix: the user may have named a directory with other files in it.
_PREFIX = "drill-"


class ScratchDirectory:
    """The directory for temporary nodes.

    All methods block, and may raise FileUnusable, DirectoryInUse or DiskFailed.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock: int | None = None

    def remove_leftovers(self) -> list[str]:
        """Remove what a crashed coordinator has left, and return the names. Does not create the directory.

        Raises:
            DirectoryInUse: another coordinator uses the directory, so its contents may be in use.
        """
        if not self.path.exists():
            return []
        self._lock_directory()
        return self._remove_drill_directories()

    def create_drill_directory(self) -> Path:
        """Create a directory for one drill, after removing those of earlier drills."""
        self._lock_directory()
        self._remove_drill_directories()
        try:
            return Path(tempfile.mkdtemp(prefix=_PREFIX, dir=self.path))
        except OSError as error:
            raise build_disk_error("mkdir", self.path, error) from error

    def measure_free_bytes(self) -> int:
        """Return the free space in bytes."""
        self._lock_directory()
        try:
            stats = os.statvfs(self.path)
        except OSError as error:
            raise build_disk_error("statvfs", self.path, error) from error
        return stats.f_bavail * stats.f_frsize

    def remove(self, directory: Path) -> None:
        """Remove the directory of a drill, if it exists."""
        try:
            shutil.rmtree(directory)
        except FileNotFoundError:
            return
        except OSError as error:
            raise build_disk_error("rmtree", directory, error) from error

    def _remove_drill_directories(self) -> list[str]:
        leftovers = sorted(path for path in self.path.glob(f"{_PREFIX}*") if path.is_dir() and not path.is_symlink())
        for path in leftovers:
            self.remove(path)
        return [path.name for path in leftovers]

    def _lock_directory(self) -> None:
        if self._lock is None:
            self._lock = lock_private_directory(self.path, _LOCK_FILE)


Result = TypeVar("Result")
# Free space that a drill leaves for other processes, and the size of an empty node.
RESERVE_BYTES = 64 << 20
_EMPTY_NODE_BYTES = 64 << 20
# A store needs about twice the size of the records, because of its indexes.
_STORE_SIZE_FACTOR = 2
_NODE_ID = 1
_POLL_S = 0.1
_MAX_PORT_ATTEMPTS = 3
_EXIT_GRACE_S = 1.0
_CHECK_COMPLETED_CODES = (ExitCode.SUCCESS, ExitCode.DAMAGED)


class ProcessFailed(Exception):
    """The temporary node, or the check of its files, has ended unexpectedly."""


@dataclass(frozen=True, slots=True)
class DrillCheckResult:
    """The result of the check of the node's data directory. `records` are by database."""

    content_id: str
    records: Mapping[str, int]
    links: int
    dangling_links: int
    # The first finding, and the number of all findings.
    first_finding: str = ""
    finding_count: int = 0


class TemporaryCluster:
    """Runs the temporary node. `idle_s` is the maximum time without progress during the restore.

    All methods may raise QuiesceError or ProcessFailed.
    """

    def __init__(self, scratch: ScratchDirectory, *, idle_s: float) -> None:
        self._scratch = scratch
        self._idle_s = idle_s
        self._directory: Path | None = None
        self._address = ""
        self._children: list[ChildCommand] = []
        self._shielded_tasks: set[asyncio.Task[Any]] = set()

    async def start(self, manifest: Manifest) -> None:
        """Start a node that waits for a snapshot, on another port if the first is taken.

        Raises:
            NoSpaceForDrill: there is not enough free space for the snapshot.
        """
        needed_bytes = manifest.totals.bytes_raw * _STORE_SIZE_FACTOR + _EMPTY_NODE_BYTES + RESERVE_BYTES
        free_bytes = await asyncio.to_thread(self._scratch.measure_free_bytes)
        if free_bytes < needed_bytes:
            raise NoSpaceForDrill(
                snapshot_id=manifest.snapshot_id,
                path=self._scratch.path,
                needed=format_size(needed_bytes),
                free=format_size(free_bytes),
            )
        await self._run_shielded(asyncio.to_thread(self._create_directory))
        for attempts_left in reversed(range(_MAX_PORT_ATTEMPTS)):
            self._address = f"127.0.0.1:{find_free_port()}"
            node = await self._start_child_process(
                *("node", "--await-restore", "--node-id", str(_NODE_ID), "--listen", self._address),
                *("--data", str(self._data_directory), "--disk-reserve", str(RESERVE_BYTES), "--log-format", "json"),
                *("--disk-ballast", "0"),
            )
            exit_code = await self._wait_until_awaiting_restore(node)
            if exit_code is None:
                return
            if exit_code != ExitCode.UNAVAILABLE or not attempts_left:
                raise _build_exit_error(node, exit_code)
            self._children.remove(node)

    async def restore(
        self,
        repository: str,
        protection: RepositoryProtection,
        snapshot_id: str,
        on_progress: Callable[[RestoreProgress], None],
        until: ChangePosition | None = None,
    ) -> RestoreProgress:
        """Load the snapshot, with the archived changes up to `until`, and return the last progress of the node.

        Raises:
            DamagedObject: an object of the snapshot is damaged.
        """
        request = RestoreNodeRequest(
            repository=repository,
            protection=protection,
            snapshot_id=snapshot_id,
            cluster_id=generate_cluster_id(),
            members=[Member(node_id=_NODE_ID, address=self._address)],
            until=until,
        )

        async def load_snapshot() -> RestoreProgress:
            progress = RestoreProgress()
            async with (
                AsyncClient([self._address], **get_daemon_credentials()) as client,
                contextlib.aclosing(restore_cluster(client.admin, request, idle_s=self._idle_s)) as progresses,  # type: ignore[type-var]
            ):
                async for progress in progresses:
                    on_progress(progress)
            return progress

        async def load_once_connected() -> RestoreProgress:
            while True:
                try:
                    return await load_snapshot()
                except Unavailable as error:
                    # gRPC may return the error of an attempt from before the node listened. The step has its own
                    # deadline.
                    if not error.never_sent:
                        raise
                await asyncio.sleep(_POLL_S)

        return await self._run_while_node_alive(load_once_connected())

    async def count(self) -> dict[str, int]:
        """Wait until the node serves, and return the number of records of each database except `system`."""

        async def fetch_record_counts() -> dict[str, int]:
            # The node first restarts with the loaded data and elects itself. The step has its own deadline.
            async with AsyncClient([self._address], timeout_s=self._idle_s, **get_daemon_credentials()) as client:
                databases = await client.list_databases(all=True)
            return {
                database.name: sum(cluster.records for cluster in database.clusters)
                for database in databases
                if database.name != SYSTEM
            }

        return await self._run_while_node_alive(fetch_record_counts())

    async def check_assertions(
        self, assertions: Sequence[DrillAssertion], on_progress: Callable[[], None]
    ) -> list[str]:
        """Run assertions on the node, in a child process. Return for each why it has failed, or an empty string."""
        task = msgspec.json.encode(AssertionTask(self._address, assertions))
        child = await self._start_child_process(
            "assertions", read_output=True, module=AssertionTask.__module__, stdin=task
        )
        problems: list[str] = []
        async for line in child.read_lines():
            problems.append(json.loads(line))
            on_progress()
        # The log of the process may quote records, so the result does not.
        ending = f"its process {describe_exit_code(await child.wait())}"
        self._children.remove(child)
        return problems + [ending] * (len(assertions) - len(problems))

    async def prove_archive(self, task: ProofTask, on_progress: Callable[[], None]) -> ProofResult:
        """Prove the archive in a child process. Raises the errors of `prove_snapshot` and `resolve_target`."""
        child = await self._start_child_process(
            "proof", read_output=True, module=ProofTask.__module__, stdin=msgspec.json.encode(task)
        )
        last_line = b""
        async for last_line in child.read_lines():  # noqa: B007 - the last line is the result
            on_progress()
        if (exit_code := await child.wait()) != 0:
            raise _build_exit_error(child, exit_code)
        self._children.remove(child)
        result = msgspec.json.decode(last_line, type=ProofResult)
        if result.error_reason:
            raise build_error_from_reason(result.error_reason, result.error_fields)
        return result

    async def stop(self) -> None:
        """Stop the node with SIGTERM."""
        node = self._children[-1]
        node.terminate()
        code = await node.wait()
        if code != 0:
            raise _build_exit_error(node, code)

    async def check(self, on_progress: Callable[[int, int], None]) -> DrillCheckResult:
        """Run `quiesce check` on the data directory. `on_progress` gets the units that are done, and their total."""
        child = await self._start_child_process(
            "check", str(self._data_directory), "--extent", "--output", "json", read_output=True
        )
        result_json: dict[str, Any] = {}
        async for line in child.read_lines():
            with contextlib.suppress(ValueError):
                message = json.loads(line)
                if message.get("type") == "progress":
                    on_progress(message["done"], message["total"] or 0)
                elif message.get("type") == "result":
                    result_json = message
        exit_code = await child.wait()
        if exit_code not in _CHECK_COMPLETED_CODES or not result_json:
            raise _build_exit_error(child, exit_code)
        return _parse_check_result(result_json)

    async def clean(self) -> None:
        """Kill all processes and remove the directory. May be called at any time. `start` may follow."""
        await asyncio.gather(*self._shielded_tasks, return_exceptions=True)
        for child in self._children:
            with contextlib.suppress(TimeoutError):
                await child.kill()
        self._children.clear()
        if self._directory is not None:
            await asyncio.to_thread(self._scratch.remove, self._directory)

    def _create_directory(self) -> None:
        self._directory = self._scratch.create_drill_directory()

    @property
    def _data_directory(self) -> Path:
        assert self._directory is not None, "not started"  # noqa: S101
        return self._directory / "node"

    async def _start_child_process(self, *arguments: str, read_output: bool = False, **options: Any) -> ChildCommand:
        assert self._directory is not None, "not started"  # noqa: S101
        log_path = self._directory / f"{arguments[0]}.log"

        async def start_and_register() -> ChildCommand:
            assert self._directory is not None, "not started"  # noqa: S101
            child = await ChildCommand.start(
                arguments, directory=self._directory, log_path=log_path, capture_stdout=read_output, **options
            )
            self._children.append(child)
            return child

        try:
            return await self._run_shielded(start_and_register())
        except OSError as error:
            raise ProcessFailed(f"{arguments[0]} cannot be started: {error}") from error

    async def _run_shielded(self, work: Coroutine[Any, Any, Result]) -> Result:
        """Wait for `work` without passing on a cancellation. Otherwise `clean` could miss a directory or a process."""
        task = asyncio.ensure_future(work)
        self._shielded_tasks.add(task)
        task.add_done_callback(self._shielded_tasks.discard)
        return await asyncio.shield(task)

    async def _wait_until_awaiting_restore(self, node: ChildCommand) -> int | None:
        """Wait until the node waits for a snapshot. Return its exit code if it ends instead."""
        exit_task = asyncio.ensure_future(node.wait())
        try:
            async with AsyncClient([self._address], **get_daemon_credentials()) as client:
                while not exit_task.done():
                    with contextlib.suppress(Unavailable, DeadlineExceeded):
                        await check_awaiting_restore(client.admin, [Member(node_id=_NODE_ID, address=self._address)])
                        return None
                    await asyncio.wait([exit_task], timeout=_POLL_S)
            return exit_task.result()
        finally:
            exit_task.cancel()

    async def _run_while_node_alive(self, work: Coroutine[Any, Any, Result]) -> Result:
        """Return the result of `work`, or raise ProcessFailed if the node ends first."""
        node = self._children[-1]
        exit_task, work_task = asyncio.ensure_future(node.wait()), asyncio.ensure_future(work)
        try:
            await asyncio.wait([exit_task, work_task], return_when=asyncio.FIRST_COMPLETED)
            if work_task.done() and isinstance(work_task.exception(), Unavailable):
                # The connection closes shortly before the exit of the process is reported.
                await asyncio.wait([exit_task], timeout=_EXIT_GRACE_S)
            if exit_task.done() and (not work_task.done() or work_task.exception() is not None):
                raise _build_exit_error(node, exit_task.result())
            return work_task.result()
        finally:
            for task in (exit_task, work_task):
                task.cancel()
            await asyncio.gather(exit_task, work_task, return_exceptions=True)


def _build_exit_error(child: ChildCommand, exit_code: int) -> ProcessFailed:
    return ProcessFailed(
        f"its process {describe_exit_code(exit_code)}; last line of its log: {child.read_last_log_line()}"
    )


def _parse_check_result(result_json: dict[str, Any]) -> DrillCheckResult:
    extent = result_json["extent"] or {"content_id": "", "databases": []}
    first_finding = next(iter(result_json["findings"]), None)
    return DrillCheckResult(
        content_id=extent["content_id"],
        records={database["name"]: database["records"] for database in extent["databases"]},
        links=sum(database["links"] for database in extent["databases"]),
        dangling_links=sum(database["dangling_links"] for database in extent["databases"]),
        first_finding=f"{first_finding['where']}: {first_finding['detail']}" if first_finding else "",
        finding_count=result_json["findings_count"],
    )
