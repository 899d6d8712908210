"""Runs the steps of the scrub in the daemon, keeps its progress across restarts, and reports what it finds.

A step holds a checkpoint. It gives way to a backup, and is given up if the disk needs the space.
"""

from __future__ import annotations

import asyncio
import enum
import os
from collections.abc import Callable

import structlog
from msgspec.structs import replace

from quiesce import reasons
from quiesce.errors import DamagedStore, QuiesceError
from quiesce.text import DAY_MS, clock_ms
from quiesce.v1.node_pb2 import ScrubStatus
from quiesce_core.base.durable_files import remove_tree, write_durably
from quiesce_core.snapshot.containers import MalformedObject, seal_json, unseal_json_as
from quiesce_node.data_directory import DataDirectory, NodeIdentity
from quiesce_node.disk.watermark import Watermark
from quiesce_node.scrub.progress import (
    DAMAGED_FILE,
    NORMAL_RATE,
    RATE_DURING_BACKUP,
    ScrubPosition,
    ScrubProgress,
    ScrubReport,
    ScrubTask,
)
from quiesce_node.state import ReplicatedState
from quiesce_node.state.divergence import list_diverged_members
from quiesce_node.worker.orders import WorkerOrder
from quiesce_node.worker.process import WorkerProgram, run_worker

# The start of a worker costs a few tenths of a second. A restart of the node loses one step.
STEP_S = 60.0
POLL_S = 0.5
MAX_RETRY_PAUSE_S = 60.0
_RESULT_LOST = "its last result is lost, while the node counts as diverged"
_log = structlog.get_logger("scrub")
SCRUB = WorkerProgram("scrub worker", "quiesce_node.scrub.worker:scrub_checkpoint", ScrubReport)


class _StepGivenUp(Exception):
    """The disk needs the space of the step's checkpoint, the store was replaced, or a verification begins."""


class _Verification(enum.Enum):
    """The state of the extra pass that a fault of any replica demands."""

    UNWANTED = enum.auto()
    WANTED = enum.auto()
    RUNNING = enum.auto()
    FINISHED = enum.auto()


class Scrubber:
    """The scrub of one node. `run` must run as long as the node.

    Args:
        period_ms: the time within which damage is found.
        has_clients: returns whether the worker must pause for clients.
    """

    def __init__(
        self,
        identity: NodeIdentity,
        data: DataDirectory,
        state: ReplicatedState,
        watermark: Watermark,
        *,
        period_ms: int,
        has_clients: Callable[[], bool],
    ) -> None:
        self._identity = identity
        self._data = data
        self._state = state
        self._watermark = watermark
        self._period_ms = period_ms
        self._has_clients = has_clients
        self._retry_pause_s = min(period_ms / 20_000, MAX_RETRY_PAUSE_S)
        self._progress_path = data.scrub / "progress"
        self._saved_progress = self._load_progress()
        self._progress = self._saved_progress or self._build_first_progress()
        self._verification = _Verification.UNWANTED
        self._verified_ms = 0
        # Why no step runs now, and why the last one has no result.
        self._obstacle = self._failure = ""

    def get_status(self) -> ScrubStatus:
        """Return the state of the scrub."""
        self._forget_replaced_store()
        progress = self._progress
        return ScrubStatus(
            period_ms=self._period_ms,
            completed_ms=progress.completed_ms,
            deadline_ms=progress.checked_from_ms + self._period_ms,
            started_ms=progress.started_ms,
            damage=progress.damage,
            obstacle=self._obstacle or self._failure,
        )

    def set_verification_wanted(self, is_wanted: bool) -> None:
        """Begin a whole pass at once, without a rate limit. Its result counts for a day, while `is_wanted` stays."""
        has_expired = self._verification is _Verification.FINISHED and clock_ms() - self._verified_ms > DAY_MS
        if not is_wanted:
            self._verification = _Verification.UNWANTED
        elif self._verification is _Verification.UNWANTED or has_expired:
            self._verification = _Verification.WANTED

    def is_verified(self) -> bool:
        """Return whether the pass that `set_verification_wanted` has begun has ended without damage."""
        return not self.get_status().damage and self._verification is _Verification.FINISHED

    async def run(self) -> None:
        """Scrub until cancelled. A failure only delays the scrub, which then becomes overdue."""
        while True:
            try:
                if not await self._advance_pass():
                    await asyncio.sleep(POLL_S)
            except QuiesceError as error:
                self._obstacle = ""
                # The message may have paths and output of the worker, which the status must not show.
                self._failure = f"a step has failed with {error.reason}; see the log of the node"
                _log.warning("scrub step failed", error=error.message())
                await asyncio.sleep(self._retry_pause_s)

    def _forget_replaced_store(self) -> None:
        if self._progress.store_id != self._get_store_id():
            self._progress = ScrubProgress(self._get_store_id(), clock_ms())
            self._verification = _Verification.UNWANTED

    async def _advance_pass(self) -> bool:
        """Run the next step, if it is due and may run. Return whether it has run."""
        self._forget_replaced_store()
        now_ms = clock_ms()
        if self._verification is _Verification.WANTED:
            self._begin_verification(now_ms)
        self._progress = self._progress.limit_to(now_ms)
        is_due = self._progress.is_due(now_ms, self._period_ms)
        if is_due and not self._progress.started_ms:
            self._progress = replace(self._progress, started_ms=now_ms)
            _log.info("scrub started")
        if self._data.scrub_checkpoint.parent.exists():
            await asyncio.to_thread(remove_tree, self._data.scrub_checkpoint.parent)
        if self._progress != self._saved_progress:
            await asyncio.to_thread(self._save_progress, self._progress)
        if not is_due:
            self._obstacle = ""
        elif self.lacks_space():
            self._obstacle = "the disk has too little free space for a checkpoint"
        elif self._yields_to_backup():
            self._obstacle = "it waits for the end of a backup or a drain"
        else:
            await self._run_step()
            return True
        return False

    def _begin_verification(self, now_ms: int) -> None:
        self._verification = _Verification.RUNNING
        self._progress = replace(self._progress, started_ms=now_ms, position=ScrubPosition())
        _log.info("scrub started, because a replica is faulty or differs")

    async def _run_step(self) -> None:
        store_id = self._progress.store_id
        task = ScrubTask(self._data.scrub_checkpoint, self._progress.position, STEP_S)
        try:
            await asyncio.to_thread(self._prepare_step)
            self._obstacle = ""
            report = await run_worker(
                SCRUB,
                task,
                node_id=self._identity.node_id,
                choose_order=lambda: self._choose_order(store_id),
                silence_s=max(self._period_ms, DAY_MS) / 1000,
                # A repair waits for the verification, and the remaining nodes are busier than usual meanwhile.
                idle=self._verification is not _Verification.RUNNING,
            )
        except _StepGivenUp:
            return
        except DamagedStore as error:
            _log.error("the scrub cannot take a checkpoint", error=error.message())
            report = ScrubReport(None, DAMAGED_FILE)
        if store_id != self._get_store_id():
            return
        if report.position is None and self._verification is _Verification.RUNNING:
            self._verification = _Verification.FINISHED
            self._verified_ms = clock_ms()
        self._failure = ""
        self._progress = self._progress.apply_report(report, clock_ms())
        if report.damage:
            _log.error("scrub found damage", damage=report.damage, remedy="see docs/runbooks/node-damaged.md")
        elif report.position is None:
            _log.info("scrub found no damage")

    def _prepare_step(self) -> None:
        checkpoint = self._data.scrub_checkpoint
        try:
            self._state.create_checkpoint(checkpoint, durable=False)
        except OSError as error:
            raise reasons.build_disk_error("writing", checkpoint, error) from error

    def _get_store_id(self) -> str:
        return f"{self._identity.cluster_id}/{self._state.store.engine.directory.name}"

    def lacks_space(self) -> bool:
        """Return whether the old tables that a checkpoint keeps could soon stop the writes of clients."""
        watermark = self._watermark
        return watermark.free < watermark.write_threshold + watermark.reserve // 2

    def _yields_to_backup(self) -> bool:
        # During a backup, one replica reads, and the others serve all clients. So none has time to spare.
        has_lease = self._state.store.state.lease is not None
        return has_lease and not self._is_urgent()

    def _is_urgent(self) -> bool:
        return self._verification is _Verification.RUNNING or self._progress.is_urgent(clock_ms(), self._period_ms)

    def _choose_order(self, store_id: str) -> WorkerOrder:
        if self.lacks_space():
            self._failure = "a step was given up, because the disk had too little free space"
            raise _StepGivenUp
        if store_id != self._get_store_id() or self._verification is _Verification.WANTED:
            raise _StepGivenUp
        return WorkerOrder(self._choose_rate(), self._has_clients())

    def _choose_rate(self) -> int:
        """Return the bytes per second that the worker may read; 0: no limit."""
        if self._is_urgent():
            return 0
        return RATE_DURING_BACKUP if self._yields_to_backup() else NORMAL_RATE

    def _load_progress(self) -> ScrubProgress | None:
        try:
            return unseal_json_as(ScrubProgress, self._progress_path.read_bytes())
        except FileNotFoundError:
            return None
        except (OSError, MalformedObject, ValueError) as error:
            _log.warning("the progress of the scrub is lost", path=str(self._progress_path), error=str(error))
            return None

    def _build_first_progress(self) -> ScrubProgress:
        """Return the state without a valid file. If the last result is lost, the next pass is overdue."""
        overdue = ScrubProgress(self._get_store_id(), clock_ms() - self._period_ms)
        if self._identity.node_id in list_diverged_members(self._state.store.state):
            # The cause may be a damaged index. A backup compares only records, and would return the node to service.
            return replace(overdue, damage=_RESULT_LOST)
        return overdue if os.path.lexists(self._progress_path) else ScrubProgress(self._get_store_id(), clock_ms())

    def _save_progress(self, progress: ScrubProgress) -> None:
        try:
            self._data.scrub.mkdir(exist_ok=True)
        except OSError as error:
            raise reasons.build_disk_error("creating", self._data.scrub, error) from error
        write_durably(self._progress_path, seal_json(progress))
        self._saved_progress = progress
