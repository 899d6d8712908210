"""A temporary cluster for one drill: one real node in a child process.

Its files are kept in a scratch directory that belongs to one coordinator, and that is empty between drills.
"""

import asyncio
import contextlib
import signal
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from quiesce.addresses import join_address
from quiesce.durations import CANCEL_GRACE_S, FAST_POLL_S, POLL_S
from quiesce.errors import AddressInUse, DeadlineExceeded, NoSpaceForDrill, Unavailable, build_disk_error
from quiesce.limits import ASSERTION_S
from quiesce.tasks import cancel_tasks
from quiesce.text import format_size
from quiesce.v1.changes_pb2 import ChangePosition
from quiesce.v1.node_pb2 import Member, RepositoryProtection, RepositoryWait, RestoreNodeRequest, RestoreProgress
from quiesce_coordinator.jobs.drill.archive_proof import PROOF, ProofResult, ProofTask
from quiesce_coordinator.jobs.drill.assertion_process import ASSERTION_CHECK, AssertionTask
from quiesce_coordinator.jobs.drill.assertions import DrillAssertion
from quiesce_coordinator.jobs.restore import restore_waiting_nodes, survey_new_members
from quiesce_coordinator.jobs.scratch import ScratchDirectory
from quiesce_core.base.paths import read_free_bytes
from quiesce_core.base.waiting import retry
from quiesce_core.daemon.child_memory import count_affordable_workers
from quiesce_core.daemon.children import Child, ChildFailed, ChildProgram, run_child
from quiesce_core.daemon.ports import find_free_port, find_loopback_host
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.lineage import generate_cluster_id
from quiesce_core.snapshot.manifest import Manifest

# The free space that a drill leaves for other processes.
RESERVE_BYTES = 64 << 20
_EMPTY_NODE_BYTES = 64 << 20
# A store needs about twice the size of the records, because of its indexes.
_STORE_SIZE_FACTOR = 2
# Fewer than a node uses by default, because the workers of a drill share the memory of the coordinator.
_MAX_RESTORE_WORKERS = 4
_NODE_ID = 1
_MAX_PORT_ATTEMPTS = 3
# A child's idle timeout is longer than the step's timeout, because the step's error is more informative.
_SILENCE_FACTOR = 2


@dataclass(frozen=True, slots=True)
class DrillCheckResult:
    """The result of checking the node's data directory. `records` maps database names to record counts."""

    content_id: str
    records: Mapping[str, int]
    links: int
    dangling_links: int
    # The first problem that the check found, and the total number of problems.
    first_finding: str = ""
    finding_count: int = 0


class DrillCheckReport(msgspec.Struct, frozen=True):
    """The progress of the check. The last report has the result."""

    """A progress report from the check. Only the last report contains the result."""
    done: int
    total: int
    result: DrillCheckResult | None = None


DRILL_NODE = ChildProgram("drill node", "quiesce_cli.children.drill:run_drill_node", object)
DRILL_CHECK = ChildProgram("drill check", "quiesce_cli.children.drill:check_drill_node", DrillCheckReport)


class TemporaryCluster:
    """Runs the temporary node. `idle_s` is the maximum time without progress during the restore.

    All methods may raise QuiesceError or ChildFailed.
    """

    def __init__(self, scratch: ScratchDirectory, *, idle_s: float) -> None:
        self._scratch = scratch
        self._idle_s = idle_s
        # Owns the directory and all child processes until `clean` is called.
        self._resources = contextlib.AsyncExitStack()
        # `start` sets these.
        self._directory: Path
        self._address: str
        self._node: Child[object]
        self._node_end: asyncio.Task[None]

    async def start(self, manifest: Manifest) -> None:
        """Start an empty node that waits for a restore. If its port is already in use, retry with another port.

        Raises:
            NoSpaceForDrill: there is not enough free space for the snapshot.
        """
        needed_bytes = manifest.totals.bytes_raw * _STORE_SIZE_FACTOR + _EMPTY_NODE_BYTES + RESERVE_BYTES
        free_bytes = await self._create_directory()
        if free_bytes < needed_bytes:
            raise NoSpaceForDrill(
                snapshot_id=manifest.snapshot_id,
                path=self._scratch.path,
                needed=format_size(needed_bytes),
                free=format_size(free_bytes),
            )
        for _ in range(_MAX_PORT_ATTEMPTS - 1):
            with contextlib.suppress(AddressInUse):
                return await self._start_node()
        return await self._start_node()

    async def restore(
        self,
        repository: str,
        protection: RepositoryProtection,
        snapshot_id: str,
        on_progress: Callable[[RestoreProgress], None],
        until: ChangePosition | None = None,
    ) -> RestoreProgress:
        """Restore a snapshot into the node, with the archived changes up to `until`. Return the final progress report.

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
            is_drill=True,
        )

        async def load_snapshot() -> RestoreProgress:
            progress = RestoreProgress()
            async with DaemonClient([self._address]) as client:
                survey = await survey_new_members(client.admin, request.members)
                progresses = restore_waiting_nodes(client.admin, request, survey, idle_s=self._idle_s)
                async with contextlib.aclosing(progresses):
                    async for progress in progresses:
                        on_progress(progress)
            return progress

        # gRPC can report a stale connection error from before the node was listening, so retry calls that were never
        # sent. The step's timeout bounds the retries.
        load = retry(load_snapshot, Unavailable, when=lambda error: error.never_sent, max_pause_s=POLL_S)
        return await self._run_while_node_alive(load)

    async def count(self) -> dict[str, int]:
        """Wait until the node is serving, and return the record count of each database except `system`."""

        async def fetch_record_counts() -> dict[str, int]:
            # The node first restarts with the loaded data and elects itself. The step has its own deadline.
            async with DaemonClient([self._address], timeout=self._idle_s) as client:
                databases = await client.raw.list_databases(all=True)
            return {
                database.name: sum(cluster.records for cluster in database.clusters)
                for database in databases
                if database.name != SYSTEM
            }

        return await self._run_while_node_alive(fetch_record_counts())

    async def check_assertions(
        self, assertions: Sequence[DrillAssertion], on_progress: Callable[[], None]
    ) -> list[str]:
        """Run the assertions in a child process. For each, return why it failed, or an empty string if it passed."""
        # Close the security classes, because the results of assertions could reveal a password hash bit by bit.
        task = AssertionTask(self._address, assertions)
        child = await self._start_child(ASSERTION_CHECK, task, ASSERTION_S, closes_security=True)
        problems: list[str] = []
        try:
            async for problem in child:
                problems.append(problem)
                on_progress()
        except ChildFailed as failure:
            # The child died, so all remaining assertions fail with its error.
            problems += [str(failure)] * (len(assertions) - len(problems))
        return problems

    async def prove_archive(self, task: ProofTask, on_progress: Callable[[RepositoryWait | None], None]) -> ProofResult:
        """Run the archive proof in a child process. Errors from `prove_snapshot` and `resolve_target` propagate."""
        async for result in await self._start_child(PROOF, task, self._idle_s):
            on_progress(result.repository_wait)
        return result

    async def stop(self) -> None:
        """Stop the node with SIGTERM."""
        self._node.send_signal(signal.SIGTERM)
        await self._node_end

    async def check(self, on_progress: Callable[[int, int], None]) -> DrillCheckResult:
        """Check the data directory of the stopped node, calling `on_progress(done, total)` along the way."""
        async for report in await self._start_child(DRILL_CHECK, self._directory / "node", self._idle_s):
            on_progress(report.done, report.total)
        assert report.result is not None  # noqa: S101 - the child exited normally, so it sent its result
        return report.result

    async def clean(self) -> None:
        """Kill all processes and remove the directory. This is safe at any time, and `start` can be called again."""
        await self._resources.aclose()

    async def _create_directory(self) -> int:
        """Create the directory for this drill, and return the free space there in bytes."""
        creation = asyncio.create_task(asyncio.to_thread(self._scratch.create))

        async def remove_directory() -> None:
            await asyncio.wait([creation])
            if creation.exception() is None:
                await asyncio.to_thread(self._scratch.remove, creation.result())

        # Register the cleanup before waiting, because the thread creates the directory even if this call is cancelled.
        self._resources.push_async_callback(lambda: asyncio.shield(remove_directory()))
        self._directory = await asyncio.shield(creation)
        try:
            return await asyncio.to_thread(read_free_bytes, self._directory)
        except OSError as error:
            raise build_disk_error("statvfs", self._directory, error) from error

    async def _start_child[Result](
        self, program: ChildProgram[Result], task: object, step_s: float | None, *, closes_security: bool = False
    ) -> Child[Result]:
        silence_s = None if step_s is None else step_s * _SILENCE_FACTOR
        child = run_child(
            program, task, silence_s=silence_s, directory=self._directory, closes_security=closes_security
        )
        return await self._resources.enter_async_context(child)

    async def _start_node(self) -> None:
        """Start a node, and wait until it is ready for a restore. Raises AddressInUse if its port was just taken."""
        self._address = join_address(find_loopback_host(), find_free_port())
        options = [
            *("--await-restore", "--node-id", str(_NODE_ID), "--listen", self._address),
            *("--data", str(self._directory / "node"), "--disk-reserve", str(RESERVE_BYTES), "--disk-ballast", "0"),
            *("--restore-workers", str(count_affordable_workers(_MAX_RESTORE_WORKERS))),
        ]
        self._node = await self._start_child(DRILL_NODE, options, step_s=None)
        self._node_end = asyncio.create_task(self._node.wait())
        self._resources.push_async_callback(_cancel_and_wait, self._node_end)
        await self._run_while_node_alive(self._wait_until_awaiting_restore())

    async def _wait_until_awaiting_restore(self) -> None:
        members = [Member(node_id=_NODE_ID, address=self._address)]
        async with DaemonClient([self._address]) as client:
            survey = partial(survey_new_members, client.admin, members)
            await retry(survey, (Unavailable, DeadlineExceeded), max_pause_s=FAST_POLL_S)

    async def _run_while_node_alive[Result](self, work: Coroutine[Any, Any, Result]) -> Result:
        """Return the result of `work`. If the node exits first, raise the node's error or ChildFailed."""
        node_end = self._node_end
        work_task = asyncio.create_task(work)
        try:
            await asyncio.wait([node_end, work_task], return_when=asyncio.FIRST_COMPLETED)
            if work_task.done() and isinstance(work_task.exception(), Unavailable):
                # If the node crashed, its exit is reported shortly after the connection closes.
                await asyncio.wait([node_end], timeout=CANCEL_GRACE_S)
            if node_end.done() and (not work_task.done() or work_task.exception() is not None):
                raise node_end.exception() or ChildFailed("the temporary node was stopped")
            return work_task.result()
        finally:
            await _cancel_and_wait(work_task)


async def _cancel_and_wait(task: asyncio.Task[Any]) -> None:
    await cancel_tasks(task)
