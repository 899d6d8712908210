"""Schedules scrub steps in the node daemon, saves the progress across restarts, and reports any damage.

Each step runs a worker process on a new checkpoint. Steps yield to backups, and a step is aborted if the disk runs low
on space, because its checkpoint keeps obsolete table files alive.

Besides the periodic passes, self-repair can request a verification: an immediate full pass with no rate limit.
"""

import asyncio
import enum
import os
from collections.abc import Callable
from pathlib import Path

import structlog
from msgspec.structs import replace

from quiesce.errors import DamagedStore, QuiesceError, build_disk_error
from quiesce.text import DAY_MS, clock_ms
from quiesce.v1.node_pb2 import ScrubStatus
from quiesce_core.base.durable_files import remove_tree, write_durably
from quiesce_core.base.waiting import Notifier, subscribe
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
    ScrubStage,
    ScrubTask,
)
from quiesce_node.state import ReplicatedState
from quiesce_node.state.divergence import list_diverged_members
from quiesce_node.worker.orders import WorkerOrder
from quiesce_node.worker.process import WorkerProgram, run_worker

# The step duration is a trade-off: starting a worker takes a few tenths of a second, and a restart loses one step.
STEP_S = 60.0
# How often a pass that is due checks whether its obstacle is gone.
POLL_S = 0.5
# The longest pause between two looks at the wall clock, which can jump.
MAX_IDLE_S = 10.0
MAX_RETRY_PAUSE_S = 60.0
_RESULT_LOST = "its last scrub result was lost while the node is marked as diverged"
_log = structlog.get_logger("scrub")
SCRUB = WorkerProgram("scrub worker", "quiesce_node.scrub.worker:scrub_checkpoint", ScrubReport)


class _StepAborted(Exception):
    """The step must stop because disk space is low, the store was replaced, or a verification was requested."""


class _Verification(enum.Enum):
    """The state of the extra pass that is required when any replica is faulty."""

    UNWANTED = enum.auto()
    WANTED = enum.auto()
    RUNNING = enum.auto()
    FINISHED = enum.auto()


async def verify_checkpoint_records(node_id: int, checkpoint: Path) -> None:
    """Check the metadata and the records of a state transfer's checkpoint against its rolling checksums, at full speed.

    Raises:
        DamagedStore: the checkpoint is damaged.
        SnapshotWorkerFailed, DiskFailed: the check could not be completed.
    """
    position: ScrubPosition | None = ScrubPosition()
    while position is not None:
        task = ScrubTask(checkpoint, position, STEP_S, last_stage=ScrubStage.RECORDS)
        report = await run_worker(SCRUB, task, node_id=node_id, choose_order=lambda: WorkerOrder(0, has_clients=False))
        if report.damage:
            raise DamagedStore(path=checkpoint, detail=report.damage)
        position = report.position


class Scrubber:
    """Scrubs the store of one node. Keep `run` running for the lifetime of the node.

    Args:
        period_ms: the entire store is checked at least once in this period.
        has_clients: returns whether clients are active, in which case the worker yields to them.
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
        """Set up the scrub, which checks the entire store for damage every `period_ms`, and load its saved progress."""
        self._identity = identity
        self._data = data
        self._state = state
        self._watermark = watermark
        self._period_ms = period_ms
        self._has_clients = has_clients
        period_s = period_ms / 1000
        self._retry_pause_s = min(period_s / 20, MAX_RETRY_PAUSE_S)
        self._progress_path = data.scrub / "progress"
        self._saved_progress = self._load_progress()
        self._progress = self._saved_progress or self._build_first_progress()
        # A verification is an extra pass that is required when any replica is faulty.
        self._verification = _Verification.UNWANTED
        # When the last verification finished.
        self._verified_ms = 0
        # What currently prevents the next step from running, if anything.
        self._obstacle = ""
        # Why the last step produced no result. Empty if it succeeded.
        self._failure = ""
        # Notified when the result of the scrub, or the state of the verification, may have changed.
        self.changed = Notifier()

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
        """Request or cancel a verification, which is an immediate full pass with no rate limit.

        While `is_wanted` remains true, a result stays valid for one day. After that, the pass is repeated.
        """
        has_expired = self._verification is _Verification.FINISHED and clock_ms() - self._verified_ms > DAY_MS
        previous_state = self._verification
        if not is_wanted:
            self._verification = _Verification.UNWANTED
        elif self._verification is _Verification.UNWANTED or has_expired:
            self._verification = _Verification.WANTED
        if self._verification is not previous_state:
            self.changed.notify()

    def record_damage(self) -> None:
        """Record damage that a state transfer has found, as if the scrub had found it."""
        self._forget_replaced_store()
        if not self._progress.damage:
            self._progress = self._progress.apply_report(ScrubReport(position=None, damage=DAMAGED_FILE), clock_ms())
            self.changed.notify()

    def has_index_damage(self) -> bool:
        """Return whether the last pass found an index that does not match the records."""
        self._forget_replaced_store()
        return self._progress.is_index_damage

    def is_verified(self) -> bool:
        """Return whether the requested verification has finished without finding damage."""
        return not self.get_status().damage and self._verification is _Verification.FINISHED

    async def run(self) -> None:
        """Scrub until cancelled. A failure only delays the scrub, which then becomes overdue."""
        with subscribe(self.changed, self._state.changed) as changes:
            while True:
                try:
                    if not await self._advance_pass():
                        await changes.wait(self._compute_pause_s())
                except QuiesceError as error:
                    self._obstacle = ""
                    # Keep the message out of the status, because it may contain paths and worker output.
                    self._failure = f"a scrub step failed with {error.reason}; see the node's log"
                    _log.warning("scrub step failed", error=error.message())
                    # There are no quick first retries, because each step takes a checkpoint and starts a worker.
                    await asyncio.sleep(self._retry_pause_s)

    def _compute_pause_s(self) -> float:
        """Return how long it takes until a step may be able to run."""
        if self._obstacle:
            return POLL_S
        remaining_ms = self._progress.compute_next_start_ms(self._period_ms) - clock_ms()
        return min(remaining_ms / 1000, MAX_IDLE_S)

    def _forget_replaced_store(self) -> None:
        if self._progress.store_id != self._get_store_id():
            self._progress = ScrubProgress(self._get_store_id(), clock_ms())
            self._verification = _Verification.UNWANTED

    async def _advance_pass(self) -> bool:
        """Start a scrub pass if one is due, and run its next step unless that is blocked. Return whether a step ran.

        A pass checks the entire store in many steps. A verification is an extra pass, run when any replica is faulty.
        """
        self._forget_replaced_store()
        now_ms = clock_ms()
        if self._verification is _Verification.WANTED:
            self._begin_verification(now_ms)
        # Clamp the saved start times, in case the clock jumped backwards.
        self._progress = self._progress.limit_to(now_ms)
        is_due = self._progress.is_due(now_ms, self._period_ms)
        is_pass_running = bool(self._progress.started_ms)
        if is_due and not is_pass_running:
            self._progress = replace(self._progress, started_ms=now_ms)
            _log.info("scrub started")

        # Delete the previous step's checkpoint and save the progress, even if no step can run now.
        if self._data.scrub_checkpoint.parent.exists():
            await asyncio.to_thread(remove_tree, self._data.scrub_checkpoint.parent)
        if self._progress != self._saved_progress:
            await asyncio.to_thread(self._save_progress, self._progress)

        if not is_due:
            self._obstacle = ""
        elif self.lacks_space():
            self._obstacle = "there is not enough free disk space for a checkpoint"
        elif self._yields_to_backup():
            self._obstacle = "the scrub is waiting for a backup or drain to finish"
        else:
            await self._run_step()
            return True
        return False

    def _begin_verification(self, now_ms: int) -> None:
        self._verification = _Verification.RUNNING
        self._progress = replace(self._progress, started_ms=now_ms, position=ScrubPosition())
        _log.info("scrub started because a replica is faulty or has diverged")

    async def _run_step(self) -> None:
        """Take a checkpoint, let a worker process check the next part of it, and update the progress.

        The progress is left unchanged if the step is aborted, or if the store is replaced while the step runs.
        """
        store_id = self._progress.store_id
        task = ScrubTask(self._data.scrub_checkpoint, self._progress.position, STEP_S, bool(self._progress.damage))
        try:
            await asyncio.to_thread(self._state.create_local_checkpoint, task.checkpoint)
            self._obstacle = ""
            report = await run_worker(
                SCRUB,
                task,
                node_id=self._identity.node_id,
                choose_order=lambda: self._choose_limits_or_abort(store_id),
                silence_s=max(self._period_ms, DAY_MS) / 1000,
            )
        except _StepAborted:
            return
        except DamagedStore as error:
            _log.error("scrub could not take a checkpoint", error=error.message())
            report = ScrubReport(position=None, damage=DAMAGED_FILE)
        # A state transfer may have replaced the store, in which case the report describes the old one.
        if store_id != self._get_store_id():
            return
        if self._progress.damage and not task.verifies_all_blocks:
            # `record_damage` was called during the step, whose result must not clear that damage.
            return

        is_pass_finished = report.position is None
        if is_pass_finished and self._verification is _Verification.RUNNING:
            self._verification = _Verification.FINISHED
            self._verified_ms = clock_ms()
        self._failure = ""
        self._progress = self._progress.apply_report(report, clock_ms())
        self.changed.notify()
        if report.damage:
            _log.error("scrub found damage", damage=report.damage, remedy="see docs/runbooks/node-damaged.md")
        elif is_pass_finished:
            _log.info("scrub found no damage")

    def _get_store_id(self) -> str:
        return f"{self._identity.cluster_id}/{self._state.store.engine.directory.name}"

    def lacks_space(self) -> bool:
        """Return whether free space is so low that the tables pinned by a checkpoint could soon block client writes."""
        watermark = self._watermark
        return watermark.free < watermark.write_threshold + watermark.reserve // 2

    def _yields_to_backup(self) -> bool:
        # No replica has spare capacity during a backup: one is being read, and the others serve all the clients.
        has_lease = any(self._state.store.state.leases)
        return has_lease and not self._is_urgent()

    def _is_urgent(self) -> bool:
        return self._verification is _Verification.RUNNING or self._progress.is_urgent(clock_ms(), self._period_ms)

    def _choose_limits_or_abort(self, store_id: str) -> WorkerOrder:
        """Return the current throttle settings for the running worker, or raise _StepAborted to stop it."""
        if self.lacks_space():
            self._failure = "a scrub step was aborted because the disk was low on free space"
            raise _StepAborted
        if store_id != self._get_store_id() or self._verification is _Verification.WANTED:
            raise _StepAborted
        # A verification (the extra pass when a replica is faulty) does not pause for clients, because a repair waits.
        yields_to_clients = self._has_clients() and self._verification is not _Verification.RUNNING
        return WorkerOrder(self._choose_rate(), yields_to_clients)

    def _choose_rate(self) -> int:
        """Return the worker's read rate limit in bytes per second, or 0 for no limit."""
        if self._is_urgent():
            return 0
        return RATE_DURING_BACKUP if self._yields_to_backup() else NORMAL_RATE

    def _load_progress(self) -> ScrubProgress | None:
        try:
            return unseal_json_as(ScrubProgress, self._progress_path.read_bytes())
        except FileNotFoundError:
            return None
        except (OSError, MalformedObject, ValueError) as error:
            _log.warning("could not read the scrub progress file", path=str(self._progress_path), error=str(error))
            return None

    def _build_first_progress(self) -> ScrubProgress:
        """Return the initial progress if there is no valid progress file. If a result was lost, a pass is overdue."""
        overdue = ScrubProgress(self._get_store_id(), clock_ms() - self._period_ms)
        if self._identity.node_id in list_diverged_members(self._state.store.state):
            # Assume damage, because the cause may be a damaged index. Backups compare only records, so the next
            # backup would otherwise return the node to service.
            return replace(overdue, damage=_RESULT_LOST)
        if os.path.lexists(self._progress_path):
            return overdue
        return ScrubProgress(self._get_store_id(), clock_ms())

    def _save_progress(self, progress: ScrubProgress) -> None:
        try:
            self._data.scrub.mkdir(exist_ok=True)
        except OSError as error:
            raise build_disk_error("creating", self._data.scrub, error) from error
        write_durably(self._progress_path, seal_json(progress))
        self._saved_progress = progress
