"""Runs a worker as a child process of the daemon, and replaces it if its priority is too low."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections import deque
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.metadata import distributions
from pathlib import Path
from typing import Generic, TypeVar

import structlog

from nodes.worker.messages import encode_order, parse_content_id_line, parse_snapshot_line
from nodes.worker.priority import NICE, ProcessorShare, lower_priority
from quiesce import __version__
from quiesce.errors import QuiesceError, SnapshotWorkerFailed
from quiesce.limits import MESSAGE_BYTES
from quiesce.v1 import node_pb2, verify_pb2
from quiesce_core.base.paths import resolve_shared_repository

_STDERR_LINES = 5
_STOP_TIMEOUT_S = 2.0
_POLL_S = 1.0
# A client that arrives meets a worker without pauses for this long at most.
_CLIENTS_POLL_S = 0.1
_log = structlog.get_logger("worker")
Report = TypeVar("Report")


@dataclass(frozen=True, slots=True)
class ReportFormat(Generic[Report]):
    """A kind of work. `parse` decodes a line, or raises ValueError; `is_last` recognises the final report.

    `module` is what the process runs, and `name` stands for it in the log.
    """

    parse: Callable[[bytes], Report | QuiesceError | str]
    is_last: Callable[[Report], bool]
    module: str = "nodes.worker"
    name: str = "snapshot"


SNAPSHOT: ReportFormat[node_pb2.SnapshotProgress] = ReportFormat(
    parse_snapshot_line, lambda report: report.phase == node_pb2.SnapshotProgress.PHASE_DONE
)
VERIFICATION: ReportFormat[verify_pb2.ContentIdProgress] = ReportFormat(
    parse_content_id_line, lambda report: bool(report.content_id)
)


class WorkerProcess(Generic[Report]):
    """Starts the worker, and makes sure that it ends when it is no longer needed."""

    def __init__(
        self,
        node_id: int,
        arguments: Sequence[str],
        report_format: ReportFormat[Report],
        has_clients: Callable[[], bool],
    ) -> None:
        self._node_id = node_id
        self._has_clients = has_clients
        self._arguments = arguments
        self._report_format = report_format
        self._name = f"{report_format.name} worker"
        self._process: asyncio.subprocess.Process
        # None: the worker is not at idle priority, and stays.
        self._share: ProcessorShare | None = None
        self._replacing = False
        self._kill_reason: QuiesceError | None = None
        self._terminate_task: asyncio.Task[None] | None = None
        self._stderr: deque[str] = deque(maxlen=_STDERR_LINES)
        self._stderr_task: asyncio.Task[None]

    @classmethod
    async def start(
        cls,
        node_id: int,
        arguments: Sequence[str],
        report_format: ReportFormat[Report],
        has_clients: Callable[[], bool],
    ) -> WorkerProcess[Report]:
        """Start the module of `report_format` with these arguments. It makes pauses while `has_clients` returns True.

        Raises:
            SnapshotWorkerFailed: it cannot be started.
        """
        worker = cls(node_id, arguments, report_format, has_clients)
        await worker._spawn_process(idle=True)
        return worker

    async def _spawn_process(self, *, idle: bool) -> None:
        try:
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                # Without -P, a `nodes.py` in the current directory would hide the package.
                "-P",
                "-m",
                self._report_format.module,
                *self._arguments,
                # The worker ends when this pipe closes, because the daemon has ended then.
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
                # The last line contains the draft of the manifest.
                limit=2 * MESSAGE_BYTES,
            )
        except OSError as error:
            raise SnapshotWorkerFailed(node_id=self._node_id, code=-1, detail=str(error)) from error
        # The interpreter has only just begun to start. See docs/decisions/0054-workers-at-idle-priority.md.
        is_idle = lower_priority(process.pid, idle=idle)
        self._process, self._share = process, ProcessorShare(process.pid) if is_idle else None
        self._stderr_task = asyncio.create_task(self._read_stderr(process))
        _log.info(f"{self._name} started", pid=process.pid, priority="idle" if is_idle else f"nice {NICE}")
        self._report_clients(process, reported=True)

    def _report_clients(self, process: asyncio.subprocess.Process, *, reported: bool) -> None:
        """Tell a worker of each change of `has_clients`, until it ends. `reported` is the value that it knows."""
        if process.returncode is None:
            if self._has_clients() != reported and _send_order(process, has_clients=not reported):
                reported = not reported
            report_again = partial(self._report_clients, process, reported=reported)
            asyncio.get_running_loop().call_later(_CLIENTS_POLL_S, report_again)

    async def iter_reports(self) -> AsyncGenerator[Report]:
        """Yield the reports of the worker until it ends. A worker that replaces another one counts from 0 again.

        Raises:
            SnapshotWorkerFailed: it died, or wrote an invalid line.
            QuiesceError: the error that it ended with, or the reason given to `kill`.
        """
        done = False
        failure: QuiesceError | None = None
        try:
            while line := await self._read_line(may_replace=not done and failure is None):
                match self._report_format.parse(line):
                    case QuiesceError() as failure:
                        pass
                    case str() as warning:
                        _log.warning(f"{self._name} warning", text=warning)
                    case report:
                        done = self._report_format.is_last(report)
                        yield report
        except ValueError as error:  # includes lines over the limit
            failure = SnapshotWorkerFailed(node_id=self._node_id, code=-1, detail=str(error))
            self.kill(failure)
        exit_code = await self._process.wait()
        _log.info(f"{self._name} ended", pid=self._process.pid, code=exit_code)
        if self._kill_reason is not None:
            raise self._kill_reason
        if failure is not None:
            raise failure
        if exit_code != 0 or not done:
            await asyncio.wait([self._stderr_task], timeout=1.0)
            detail = " / ".join(self._stderr) or "it reported no error"
            # The worker belongs to the installed version. This process still has the code with which it has started.
            installed_version = next(
                (distribution.version for distribution in distributions(name="quiesce")), "another version"
            )
            if installed_version != __version__:
                remedy = (
                    f"{installed_version} was installed, and the node still runs {__version__}, so restart the node"
                )
                detail = f"{remedy}; the worker wrote: {detail}"
            raise SnapshotWorkerFailed(node_id=self._node_id, code=exit_code, detail=detail)

    async def _read_line(self, *, may_replace: bool) -> bytes:
        while True:
            if may_replace and self._share is not None and self._share.is_starved():
                await self._restart_at_higher_priority()
            assert self._process.stdout is not None  # noqa: S101
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_POLL_S):
                    return await self._process.stdout.readline()

    async def _restart_at_higher_priority(self) -> None:
        _log.warning(f"{self._name} gets almost no processor time; starting another one", pid=self._process.pid)
        self._replacing = True
        try:
            await _terminate_process(self._process)
            if self._kill_reason is None:
                await self._spawn_process(idle=False)
            # `kill` may have been called during the start.
            if self._kill_reason is not None:
                await _terminate_process(self._process)
        finally:
            self._replacing = False

    def change_rate(self, rate_limit: int) -> bool:
        """Change the maximum bytes read per second; 0: no limit. Return False if the worker cannot be told now."""
        return _send_order(self._process, rate_limit=rate_limit)

    def kill(self, reason: QuiesceError) -> None:
        """Stop the worker. `iter_reports` then raises `reason`. The next run can reuse what was uploaded."""
        if self._kill_reason is None and (self._process.returncode is None or self._replacing):
            self._kill_reason = reason
            self._terminate_task = asyncio.create_task(_terminate_process(self._process))

    async def wait_terminated(self) -> None:
        """Wait until a stopped worker has ended."""
        if self._terminate_task is not None:
            # Several callers wait for this task, so the cancellation of one must not reach it.
            await asyncio.shield(self._terminate_task)

    async def _read_stderr(self, process: asyncio.subprocess.Process) -> None:
        assert process.stderr is not None  # noqa: S101
        while chunk := await process.stderr.read(4096):
            for line in chunk.decode(errors="replace").splitlines():
                self._stderr.append(line[:500])
                _log.warning(f"{self._name} output", text=line[:500])


def _send_order(process: asyncio.subprocess.Process, **order: int) -> bool:
    """Write an order to a worker. Return False if it cannot be told now."""
    pipe = process.stdin
    if pipe is None or pipe.is_closing() or process.returncode is not None:
        return False
    # A worker that hangs does not read its input. Further orders must not accumulate.
    if pipe.transport.get_write_buffer_size():
        return False
    pipe.write(encode_order(**order))
    return True


async def _terminate_process(process: asyncio.subprocess.Process) -> None:
    """End a worker, and wait for it for a few seconds."""
    # First send SIGTERM, so that the worker can remove unfinished files.
    for send_signal in (process.terminate, process.kill):
        with contextlib.suppress(ProcessLookupError, TimeoutError):
            send_signal()
            async with asyncio.timeout(_STOP_TIMEOUT_S):
                await process.wait()
                return
    if process.returncode is None:
        _log.warning("worker does not exit", pid=process.pid)


def build_checkpoint_arguments(
    path: Path, log_position: node_pb2.CheckpointPosition, *, node_id: int, cluster_id: str
) -> list[str]:
    """Return the worker's arguments for its checkpoint."""
    return [
        f"--checkpoint={path}",
        f"--cluster-id={cluster_id}",
        f"--node-id={node_id}",
        f"--log-term={log_position.term}",
        f"--log-index={log_position.index}",
        f"--log-time-ms={log_position.time_ms}",
        f"--epoch={log_position.epoch}",
        f"--software=quiesce {__version__}",
        f"--parent={os.getpid()}",
    ]


def build_protection_arguments(protection: node_pb2.RepositoryProtection) -> list[str]:
    """Return the arguments that make a worker refuse any other repository than the coordinator has checked."""
    return [
        f"--repository-id={protection.id}",
        f"--lock-days={protection.lock_days}",
        *(["--encrypted"] if protection.encrypted else []),
    ]


def build_repository_arguments(repository: str, databases: Sequence[str], rate_limit: int) -> list[str]:
    """Return the worker's arguments for an upload. Raises UnsupportedAddress if the repository is a relative path."""
    return [f"--repository={resolve_shared_repository(repository)}", *build_read_arguments(databases, rate_limit)]


def build_read_arguments(databases: Sequence[str], rate_limit: int) -> list[str]:
    """Return the worker's arguments for what it reads, and how fast."""
    return [f"--rate-limit={rate_limit}", *(f"--database={name}" for name in databases)]
