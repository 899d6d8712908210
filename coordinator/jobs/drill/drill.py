"""One restore drill: restores a snapshot into a temporary cluster, checks the result, and records it.

`RunningDrill.run` performs the steps in order. It always ends, and it always removes the temporary cluster. A snapshot
is verified only if every step has succeeded, including the record of the result beside the snapshot.

With continuous backup, two steps follow that test the archive. If they fail, the drill fails, but the snapshot stays
verified: it restores by itself.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Mapping, Sequence
from enum import StrEnum
from typing import Any, TypeVar

import msgspec
import structlog

from coordinator.jobs.backup.model import ClockReading, JobFailure
from coordinator.jobs.drill.archive_proof import ProofTask
from coordinator.jobs.drill.assertions import DrillAssertion
from coordinator.jobs.drill.temporary_cluster import DrillCheckResult, TemporaryCluster
from coordinator.repositories.access import Repositories
from coordinator.state.runs import ProgressFeed, RunRecorder
from quiesce import __version__
from quiesce.errors import (
    DamagedObject,
    DatabaseNotRestored,
    DeadlineExceeded,
    DrillFailed,
    IndexNotRestored,
    QuiesceError,
)
from quiesce.limits import ASSERTION_S
from quiesce.records.changes import ChangePosition
from quiesce.v1 import drill_pb2
from quiesce.v1.drill_pb2 import DrillPart, DrillProgress, DrillReport
from quiesce.v1.node_pb2 import RestoreProgress
from quiesce.v1.recovery_target_pb2 import ResolvedTarget
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.daemon.children import ChildFailed
from quiesce_core.repository.summary import DrillError, DrillRecord
from quiesce_core.snapshot.manifest import Manifest, decode_manifest

log = structlog.get_logger("drill")
Result = TypeVar("Result")
# After this process was suspended, a result and the end of its time limit may arrive together. The result takes
# precedence.
_GRACE_S = 0.1


class DrillStep(StrEnum):
    """The steps of a drill, in order."""

    # Read the manifest.
    CHOOSE = "choose"
    # Start a node that waits for a snapshot.
    START = "start"
    RESTORE = "restore"
    # Wait until the node serves, and count its records.
    COUNT = "count"
    # Check the assertions of the user, if there are any.
    ASSERT = "assert"
    STOP = "stop"
    # Check the node's data directory.
    CHECK = "check"
    # Write the result beside the snapshot.
    RECORD = "record"
    # Only with continuous backup: compare the snapshot with the one before it and the changes between them.
    PROVE = "prove"
    # Only with continuous backup: restore the end of the archive into a new node, unless it is this snapshot.
    REPLAY = "replay"
    # Remove the node and its files.
    CLEAN = "clean"
    DONE = "done"


ARCHIVE_STEPS = (DrillStep.PROVE, DrillStep.REPLAY)
# These steps are short, and follow a result that is decided. An interruption comes too late for them.
_UNINTERRUPTIBLE_STEPS = (DrillStep.RECORD, DrillStep.CLEAN)


class DrillOutcome(StrEnum):
    """The result of a drill."""

    RUNNING = "running"
    VERIFIED = "verified"
    FAILED = "failed"
    # The drill gives no verdict on the snapshot.
    INTERRUPTED = "interrupted"


_PROTO_OUTCOMES = {
    DrillOutcome.RUNNING: drill_pb2.DRILL_OUTCOME_RUNNING,
    DrillOutcome.VERIFIED: drill_pb2.DRILL_OUTCOME_VERIFIED,
    DrillOutcome.FAILED: drill_pb2.DRILL_OUTCOME_FAILED,
    DrillOutcome.INTERRUPTED: drill_pb2.DRILL_OUTCOME_INTERRUPTED,
}


class Drill(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a drill, as it is stored in the cluster. Times are Unix milliseconds."""

    id: str
    repository: str
    snapshot_id: str
    # The policy that the drill belongs to. Empty: a manual drill.
    policy: str = ""
    started_ms: int
    ended_ms: int = 0
    # RUNNING until the temporary cluster is removed.
    outcome: DrillOutcome = DrillOutcome.RUNNING
    step: DrillStep = DrillStep.CHOOSE
    # Duration of each finished step in milliseconds.
    parts: tuple[tuple[str, int], ...] = ()
    content_id: str = ""
    records: int = 0
    bytes_raw: int = 0
    index_entries: int = 0
    links: int = 0
    dangling_links: int = 0
    # The snapshot whose changes have given this one. Empty: there was nothing to prove.
    proven_from: str = ""
    # The encoded `ResolvedTarget` of the archive's end, after it was restored.
    restored_end: bytes = b""
    failure: JobFailure | None = None
    # The coordinator that runs the drill, and the time of its last update.
    owner: str = ""
    seen_ms: int = 0

    @property
    def running(self) -> bool:
        """Whether the drill has not ended."""
        return self.outcome is DrillOutcome.RUNNING

    def get_error(self) -> QuiesceError | None:
        """Return why the drill has not verified the snapshot."""
        return self.failure.to_error() if self.failure is not None else None

    def build_step_error(self, detail: str) -> DrillFailed:
        """Return an error for the current step."""
        return DrillFailed(
            drill_id=self.id,
            snapshot_id=self.snapshot_id,
            repository=self.repository,
            step=self.step.value,
            detail=detail.rstrip("."),
        )

    def with_outcome(self, outcome: DrillOutcome, error: QuiesceError | None, now_ms: int) -> Drill:
        """Return the drill after its end."""
        return msgspec.structs.replace(
            self,
            outcome=outcome,
            step=DrillStep.DONE,
            failure=JobFailure.from_error(error) if error is not None else None,
            ended_ms=max(now_ms, self.started_ms),
        )


class DrillTimeouts(msgspec.Struct, frozen=True):
    """Time limit of each step in milliseconds. Steps without one may take any time while they make progress."""

    choose_ms: int = 30_000
    start_ms: int = 60_000
    # Maximum time without progress, for RESTORE, CHECK and the ARCHIVE_STEPS.
    stall_ms: int = 120_000
    count_ms: int = 60_000
    # For each assertion.
    assert_ms: int = ASSERTION_S * 1000
    stop_ms: int = 30_000
    record_ms: int = 60_000
    clean_ms: int = 60_000

    def get_step_timeout_ms(self, step: DrillStep) -> int:
        """Return the time limit of a step."""
        return int(getattr(self, f"{step}_ms", self.stall_ms))


class DrillStopped(Exception):
    """The remaining steps must not run. `error` is the reason for users."""

    def __init__(self, error: QuiesceError) -> None:
        super().__init__(str(error))
        self.error = error


class DrillInterrupted(DrillStopped):
    """The drill ends without a verdict on the snapshot."""


class SnapshotRejected(DrillStopped):
    """The snapshot is damaged, or the restored data differ from it."""


class RunningDrill:
    """A drill that this coordinator runs.

    Args:
        drill: its first state.
        timeouts: the time limits of the steps.
        repositories: the repositories.
        cluster: the temporary cluster.
        clock: returns the time.
        recorder: writes the state to the cluster.
        assertions: what must be true in the restored data.
    """

    def __init__(
        self,
        drill: Drill,
        timeouts: DrillTimeouts,
        *,
        repositories: Repositories,
        cluster: TemporaryCluster,
        clock: Callable[[], ClockReading],
        recorder: RunRecorder[Drill],
        assertions: Sequence[DrillAssertion] = (),
    ) -> None:
        self.drill = drill
        self.recorder = recorder
        self.feed: ProgressFeed[DrillProgress] = ProgressFeed()
        self.task: asyncio.Task[None] | None = None
        self._assertions = assertions
        self._timeouts = timeouts
        self._repositories = repositories
        self._cluster = cluster
        self._clock = clock
        self._interruption: asyncio.Future[QuiesceError] = asyncio.get_running_loop().create_future()
        # Monotonic milliseconds. Each sign of progress moves the deadline.
        self._deadline_ms = 0
        self._abandoned_tasks: set[asyncio.Task[Any]] = set()

    def interrupt(self, error: QuiesceError) -> None:
        """End the drill soon, without a verdict on the snapshot. This has no effect if the result is decided."""
        if not self._interruption.done():
            self._interruption.set_result(error)

    async def run(self) -> None:
        """Perform all steps. The temporary cluster is removed even if this call is cancelled."""
        outcome, error = DrillOutcome.VERIFIED, None
        try:
            has_archive = await self._restore_and_check()
            # A verification counts only if it is recorded beside the snapshot.
            await self._store_result_in_repository(None)
            if has_archive:
                await self._test_archive()
        except SnapshotRejected as rejected:
            outcome, error = DrillOutcome.FAILED, rejected.error
            with contextlib.suppress(QuiesceError):
                await self._store_result_in_repository(error)
        except DrillInterrupted as interrupted:
            outcome, error = DrillOutcome.INTERRUPTED, interrupted.error
        except QuiesceError as failure:
            # The machine may be at fault, not the snapshot.
            outcome, error = DrillOutcome.FAILED, failure
        except Exception as bug:  # an unexpected error must not leave the drill running for ever
            log.exception("restore drill failed unexpectedly", id=self.drill.id)
            outcome, error = DrillOutcome.FAILED, QuiesceError(detail=f"{type(bug).__name__}: {bug}")
        finally:
            await self._remove_temporary_cluster()
        self.drill = self.drill.with_outcome(outcome, error, self._clock().unix_ms)
        log.info("restore drill ended", id=self.drill.id, outcome=outcome, error=error and str(error))

    async def _restore_and_check(self) -> bool:
        """Perform the steps that test the snapshot. Return whether its repository has an archive of its cluster.

        Raises:
            SnapshotRejected: the snapshot is at fault.
            DrillInterrupted: the drill was interrupted.
            QuiesceError: a step failed for another reason.
        """
        cluster, repository = self._cluster, self.drill.repository
        manifest, has_archive = await self._run_step(DrillStep.CHOOSE, self._choose())
        self._update_drill(content_id=manifest.content_id, bytes_raw=manifest.totals.bytes_raw)
        protection = self._repositories.get(repository).expected_protection.to_message()
        address = self._repositories.get(repository).address_with_profile
        await self._run_step(DrillStep.START, cluster.start(manifest))
        try:
            restored = await self._run_step(
                DrillStep.RESTORE,
                cluster.restore(
                    address, protection, manifest.snapshot_id, lambda restore: self._report_progress(restore=restore)
                ),
            )
        except (DamagedObject, DatabaseNotRestored, IndexNotRestored) as error:
            raise SnapshotRejected(error) from error
        self._update_drill(records=restored.records, index_entries=restored.index_entries)
        expected_counts = {database.name: database.records for database in manifest.databases}
        self._reject_on_difference(
            find_count_mismatch(expected_counts, await self._run_step(DrillStep.COUNT, cluster.count()))
        )
        assertion_error = await self._check_assertions()
        await self._run_step(DrillStep.STOP, cluster.stop())
        check_result = await self._run_step(DrillStep.CHECK, cluster.check(self._report_progress))
        self._update_drill(links=check_result.links, dangling_links=check_result.dangling_links)
        self._reject_on_difference(find_check_mismatch(manifest.content_id, expected_counts, check_result))
        if assertion_error is not None:
            # The snapshot is a true copy of wrong data. So this drill does not verify it, and does not reject it.
            raise assertion_error
        return has_archive

    async def _choose(self) -> tuple[Manifest, bool]:
        manifest = await self._repositories.get(self.drill.repository).find_manifest(self.drill.snapshot_id)
        return manifest, manifest.complete and await self._repositories.get(self.drill.repository).has_archive(
            manifest.timeline_id
        )

    async def _test_archive(self) -> None:
        """Perform the ARCHIVE_STEPS."""
        repository = self.drill.repository
        task = ProofTask(
            self._repositories.get(repository).address_with_profile,
            self._repositories.get(repository).expected_protection,
            self.drill.snapshot_id,
        )
        result = await self._run_step(DrillStep.PROVE, self._cluster.prove_archive(task, self._report_progress))
        self._update_drill(proven_from=result.base_id)
        await self._run_step(DrillStep.REPLAY, self._restore_end(task, ResolvedTarget.FromString(result.end)))
        self._update_drill(restored_end=result.end)

    async def _restore_end(self, source: ProofTask, end: ResolvedTarget) -> None:
        """Restore the end of the archive in place of the snapshot. The node compares it with the checksums there."""
        base = await self._repositories.get(self.drill.repository).find_manifest(end.snapshot_id)
        if (
            base.snapshot_id == source.snapshot_id
            and end.position == ChangePosition(base.log_position.index).to_message()
        ):
            return
        await self._cluster.clean()
        await self._cluster.start(base)
        restored = await self._cluster.restore(
            source.repository,
            source.protection.to_message(),
            base.snapshot_id,
            lambda restore: self._report_progress(restore=restore),
            end.position,
        )
        expected = decode_manifest(restored.point_manifest) if restored.point_manifest else base
        expected_counts = {database.name: database.records for database in expected.databases}
        if difference := find_count_mismatch(expected_counts, await self._cluster.count()):
            raise self.drill.build_step_error(f"at the end of the archive, {difference}")

    async def _check_assertions(self) -> DrillFailed | None:
        """Return the error if an assertion fails. The drill continues, because the snapshot may be damaged, too."""
        if not self._assertions:
            return None
        problems = await self._run_step(
            DrillStep.ASSERT, self._cluster.check_assertions(self._assertions, self._report_progress)
        )
        failures = [
            # Not the query: it may quote records, and logs, alerts and users without `read` get this text.
            f"assertion {number} on database `{assertion.database}`: {problem}"
            for number, (assertion, problem) in enumerate(zip(self._assertions, problems, strict=True), 1)
            if problem
        ]
        more = f". {len(failures)} of {len(problems)} assertions have failed" if len(failures) > 1 else ""
        return self.drill.build_step_error(failures[0] + more) if failures else None

    def _reject_on_difference(self, difference: str) -> None:
        if difference:
            raise SnapshotRejected(self.drill.build_step_error(difference))

    async def _store_result_in_repository(self, error: QuiesceError | None) -> None:
        record = build_drill_record(self.drill, error, self._clock().unix_ms)
        await self._run_step(DrillStep.RECORD, self._repositories.get(self.drill.repository).put_drill_record(record))

    async def _remove_temporary_cluster(self) -> None:
        try:
            await self._run_step(DrillStep.CLEAN, self._cluster.clean())
        except QuiesceError as error:
            # Leftover files are removed before the next drill, and when a coordinator starts.
            log.warning("files of a restore drill were not removed", id=self.drill.id, error=error.message())
        except asyncio.CancelledError:
            await self._cluster.clean()
            raise

    async def _run_step(self, step: DrillStep, work: Coroutine[Any, Any, Result]) -> Result:
        """Perform one step, and return its result. A step that does not end in time is cancelled, but not awaited.

        Raises:
            DeadlineExceeded: the step made no progress for too long.
            DrillInterrupted: the drill was interrupted.
            QuiesceError: the step failed.
        """
        started_ms = self._clock().mono_ms
        self._deadline_ms = started_ms + self._timeouts.get_step_timeout_ms(step)
        self._update_drill(step=step)
        log.info("restore drill", id=self.drill.id, step=step, snapshot=self.drill.snapshot_id)
        self.save_state()
        self.publish_progress()
        hit_failpoint(f"drill.{step}.before")
        task = asyncio.create_task(work)
        try:
            await self._wait_for_step(task, started_ms)
            result = task.result()
        except (QuiesceError, DrillStopped):
            raise
        except ChildFailed as error:
            raise self.drill.build_step_error(str(error)) from error
        except Exception as error:
            log.exception("step of a restore drill failed", step=step)
            raise QuiesceError(detail=f"{type(error).__name__}: {error}") from error
        finally:
            if not task.done():
                task.cancel()
                self._abandoned_tasks.add(task)
                task.add_done_callback(self._reap_abandoned_task)
            self._update_drill(parts=(*self.drill.parts, (step.value, self._clock().mono_ms - started_ms)))
        hit_failpoint(f"drill.{step}.after")
        return result

    async def _wait_for_step(self, task: asyncio.Task[Any], started_ms: int) -> None:
        """Wait for the end of a step. Raise DeadlineExceeded or Interrupted if that must not be awaited."""
        interruptions = set() if self.drill.step in _UNINTERRUPTIBLE_STEPS else {self._interruption}
        while not task.done():
            late_ms = self._clock().mono_ms - self._deadline_ms
            await asyncio.wait(
                {task, *interruptions}, timeout=max(-late_ms / 1000, 0), return_when=asyncio.FIRST_COMPLETED
            )
            if task.done():
                return
            if interruptions and self._interruption.done():
                raise DrillInterrupted(self._interruption.result())
            if self._clock().mono_ms >= self._deadline_ms:
                await asyncio.wait({task}, timeout=_GRACE_S)
                if not task.done() and self._clock().mono_ms >= self._deadline_ms:
                    seconds = f"{(self._clock().mono_ms - started_ms) / 1000:g}"
                    raise DeadlineExceeded(operation=f"The step {self.drill.step} of the drill", seconds=seconds)

    def _reap_abandoned_task(self, task: asyncio.Task[Any]) -> None:
        self._abandoned_tasks.discard(task)
        if not task.cancelled():
            # Otherwise asyncio reports an error that no code has read.
            task.exception()

    def _report_progress(self, done: int = 0, total: int = 0, restore: RestoreProgress | None = None) -> None:
        self._deadline_ms = self._clock().mono_ms + self._timeouts.get_step_timeout_ms(self.drill.step)
        self.publish_progress(done, total, restore)

    def _update_drill(self, **changes: Any) -> None:
        self.drill = msgspec.structs.replace(self.drill, **changes)

    def save_state(self) -> None:
        """Write the current state to the cluster."""
        self._update_drill(seen_ms=self._clock().unix_ms)
        self.recorder.record_state(self.drill)

    def publish_progress(self, done: int = 0, total: int = 0, restore: RestoreProgress | None = None) -> None:
        """Send the current state, and the progress of the step, to all watchers."""
        self.feed.publish(DrillProgress(drill=drill_to_message(self.drill), done=done, total=total, restore=restore))


def find_count_mismatch(expected: Mapping[str, int], actual: Mapping[str, int]) -> str:
    """Return the first database whose number of records differs from the snapshot, as text; empty if there is none."""
    if missing := sorted(expected.keys() - actual.keys()):
        return f"database {missing[0]} is not there"
    if unexpected := sorted(actual.keys() - expected.keys()):
        return f"there is a database {unexpected[0]}, which the snapshot does not have"
    for name, records in expected.items():
        if actual[name] != records:
            return f"database {name} has {actual[name]:,} records, and {records:,} in the snapshot"
    return ""


def find_check_mismatch(content_id: str, expected_counts: Mapping[str, int], check_result: DrillCheckResult) -> str:
    """Return the first difference between the restored data and the snapshot, as text; empty if there is none.

    Links to missing records are no failure: OrientDB permits them, so the original cluster had them. Equal content ids
    prove that every record is unchanged. A link that the restore had broken would change its record.
    """
    if check_result.finding_count:
        more = f", and {check_result.finding_count - 1} more" if check_result.finding_count > 1 else ""
        return f"{check_result.first_finding}{more}"
    if check_result.content_id != content_id:
        return f"the content id is {check_result.content_id}, and {content_id} in the snapshot"
    return find_count_mismatch(expected_counts, check_result.records)


def build_drill_record(drill: Drill, error: QuiesceError | None, now_ms: int) -> DrillRecord:
    """Return the record that is stored beside the snapshot."""
    return DrillRecord(
        drill_id=drill.id,
        snapshot_id=drill.snapshot_id,
        content_id=drill.content_id,
        verified=error is None,
        started_ms=drill.started_ms,
        ended_ms=max(now_ms, drill.started_ms),
        parts=dict(drill.parts),
        records=drill.records,
        bytes_raw=drill.bytes_raw,
        index_entries=drill.index_entries,
        links=drill.links,
        dangling_links=drill.dangling_links,
        error=DrillError(error.reason(), error.message()) if error else None,
        software=f"quiesce {__version__}",
    )


def drill_to_message(drill: Drill) -> DrillReport:
    """Return the protocol message for a drill."""
    failure = drill.failure
    return DrillReport(
        id=drill.id,
        outcome=_PROTO_OUTCOMES[drill.outcome],
        step=drill.step.value,
        repository=drill.repository,
        snapshot_id=drill.snapshot_id,
        policy=drill.policy,
        started_ms=drill.started_ms,
        ended_ms=drill.ended_ms,
        parts=[DrillPart(step=step, took_ms=took_ms) for step, took_ms in drill.parts],
        records=drill.records,
        bytes_raw=drill.bytes_raw,
        index_entries=drill.index_entries,
        links=drill.links,
        dangling_links=drill.dangling_links,
        proven_from_snapshot_id=drill.proven_from,
        restored_end=ResolvedTarget.FromString(drill.restored_end) if drill.restored_end else None,
        error_reason=failure.reason if failure else "",
        error_message=failure.message if failure else "",
    )
