"""One restore drill: restores a snapshot into a temporary cluster, checks the result, and records it.

`RunningDrill.run` performs the steps in order. It always terminates, and it always removes the temporary cluster. A
snapshot counts as verified only if every step succeeded, including storing the result in the repository.

With continuous backup, two more steps test the archive. If they fail, the drill fails, but the snapshot stays verified,
because it can be restored without the archive.

A drill of a point in time restores and checks that point instead. Its result says nothing about one snapshot, so it is
not stored in the repository.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from enum import StrEnum
from typing import Any

import msgspec
import structlog

from quiesce import __version__
from quiesce.errors import DamagedObject, DatabaseNotRestored, DrillFailed, IndexNotRestored, QuiesceError
from quiesce.limits import ASSERTION_S
from quiesce.records.changes import ChangePosition
from quiesce.text import clock_ms
from quiesce.v1 import changes_pb2
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED, Job, StepProgress
from quiesce.v1.node_pb2 import RESTORE_STEP_CHECK, RESTORE_STEP_INDEX, RepositoryWait, RestoreProgress
from quiesce.v1.recovery_target_pb2 import ResolvedTarget
from quiesce_coordinator.jobs.drill.archive_proof import ProofTask
from quiesce_coordinator.jobs.drill.assertions import assertions_from_messages
from quiesce_coordinator.jobs.drill.temporary_cluster import DrillCheckResult, TemporaryCluster
from quiesce_coordinator.jobs.results import build_failure
from quiesce_coordinator.jobs.runner import JobCancelled, JobRunner
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.daemon.children import ChildFailed
from quiesce_core.repository.maintenance.summary import DrillError, DrillRecord
from quiesce_core.snapshot.manifest import NO_DIGEST, Manifest, decode_manifest
from quiesce_core.snapshot.origin import build_origin

log = structlog.get_logger("drill")


class DrillStep(StrEnum):
    """The steps of a drill, in order."""

    # Read the manifest.
    CHOOSE = "choose"
    # Start a node that waits for a snapshot.
    START = "start"
    RESTORE = "restore"
    # Wait until the node serves, and count its records.
    COUNT = "count"
    # Check the user's assertions, if there are any.
    ASSERT = "assert"
    STOP = "stop"
    # Check the node's data directory.
    CHECK = "check"
    # Store the result in the repository, next to the snapshot.
    RECORD = "record"
    # Only with continuous backup: check that the previous snapshot plus the archived changes equals this snapshot.
    PROVE = "prove"
    # Only with continuous backup: restore the end of the archive into a new node, unless it is this snapshot.
    REPLAY = "replay"
    # Remove the node and its files.
    CLEAN = "clean"


ARCHIVE_STEPS = (DrillStep.PROVE, DrillStep.REPLAY)
# These steps are short, and run after the outcome is decided, so there is no point in cancelling them.
_UNINTERRUPTIBLE_STEPS = (DrillStep.RECORD, DrillStep.CLEAN)


class DrillTimeouts(msgspec.Struct, frozen=True):
    """The timeout of each step in milliseconds. Steps that are not listed can run as long as they make progress."""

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
        """Return the timeout of a step, which defaults to `stall_ms`."""
        return int(getattr(self, f"{step}_ms", self.stall_ms))


class SnapshotRejected(Exception):
    """The snapshot is damaged, or the restored data differs from it. `error` is reported to the user."""

    def __init__(self, error: QuiesceError) -> None:
        super().__init__(str(error))
        self.error = error


def build_step_error(job: Job, detail: str) -> QuiesceError:
    """Return an error for the current step of a drill."""
    return DrillFailed(
        drill_id=job.id,
        snapshot_id=job.snapshot_id,
        repository=job.repository,
        step=job.step,
        detail=detail.rstrip("."),
    )


class RunningDrill:
    """A single attempt of a restore drill.

    `is_archiving_off` takes a cluster id, and returns whether that cluster is known to have no continuous backup.
    """

    def __init__(
        self,
        runner: JobRunner,
        timeouts: DrillTimeouts,
        repository: RepositoryHandle,
        cluster: TemporaryCluster,
        is_archiving_off: Callable[[str], Awaitable[bool]],
    ) -> None:
        self._runner = runner
        self._job = runner.job
        self._report = runner.job.drill
        self._assertions = assertions_from_messages(self._report.assertions)
        self._point = self._report.point if self._report.HasField("point") else None
        self._timeouts = timeouts
        self._repository = repository
        self._cluster = cluster
        self._is_archiving_off = is_archiving_off
        self._started_ms = clock_ms()

    async def run(self) -> Job:
        """Perform all steps, and return the result. The temporary cluster is removed even if this call is cancelled.

        Raises:
            QuiesceError: a step failed for a reason that does not prove the snapshot bad, such as a local problem.
        """
        try:
            manifest, has_archive = await self._run_step(DrillStep.CHOOSE, self._find_snapshot())
            self._report.origin.CopyFrom(build_origin(self._repository.name, manifest, self._point))
            await self._restore_and_check(manifest)
            # The snapshot counts as verified only once the result is stored in the repository.
            await self._store_result_in_repository(error=None)
            if has_archive and self._point is None:
                await self._test_archive(manifest)
        except SnapshotRejected as rejected:
            with warn_on_error("could not record a failed restore drill in the repository", QuiesceError):
                await self._store_result_in_repository(rejected.error)
            return build_failure(rejected.error)
        except JobCancelled as reason:
            return build_failure(build_step_error(self._job, str(reason)), cancelled=True)
        finally:
            await self._remove_temporary_cluster()
        return Job(state=JOB_STATE_SUCCEEDED)

    async def _restore_and_check(self, manifest: Manifest) -> None:
        """Restore the snapshot into a temporary node, and check its record counts, assertions and content id.

        Raises:
            SnapshotRejected: the snapshot is damaged, or the restored data differs from it.
            JobCancelled: the drill was cancelled before it reached a verdict.
            QuiesceError: a step failed for another reason.
        """
        cluster = self._cluster
        self._report.content_id = manifest.content_id
        self._report.bytes_raw = manifest.totals.bytes_raw

        protection = self._repository.expected_protection.to_message()
        address = self._repository.address_with_profile
        until = None if self._point is None else _find_replay_end(manifest, self._point)
        await self._run_step(DrillStep.START, cluster.start(manifest))
        try:
            restored = await self._run_step(
                DrillStep.RESTORE,
                cluster.restore(address, protection, manifest.snapshot_id, self._report_restore_progress, until),
            )
        except QuiesceError as error:
            if not isinstance(error, DamagedObject | DatabaseNotRestored | IndexNotRestored):
                raise
            raise SnapshotRejected(error) from error
        self._report.records = restored.records
        self._report.index_entries = restored.index_entries
        if until is not None and restored.point_manifest:
            manifest = decode_manifest(restored.point_manifest)

        expected_counts = {database.name: database.records for database in manifest.databases}
        actual_counts = await self._run_step(DrillStep.COUNT, cluster.count())
        self._reject_on_difference(find_count_mismatch(expected_counts, actual_counts))
        # A failed assertion is raised last, because the drill must still find out whether the snapshot is damaged.
        assertion_error = await self._check_assertions()

        await self._run_step(DrillStep.STOP, cluster.stop())
        check_result = await self._run_step(DrillStep.CHECK, cluster.check(self._report_progress))
        self._report.links = check_result.links
        self._report.dangling_links = check_result.dangling_links
        # The node computes the content id of a point in time last, so a broken connection can lose it.
        self._report.content_id = check_result.content_id if manifest.content_id == NO_DIGEST else manifest.content_id
        self._reject_on_difference(find_check_mismatch(self._report.content_id, expected_counts, check_result))
        if assertion_error is not None:
            # The snapshot is an exact copy of bad data, so the drill neither verifies nor rejects it.
            raise assertion_error

    async def _find_snapshot(self) -> tuple[Manifest, bool]:
        """Return the snapshot's manifest, and whether there is an archive to test with it."""
        with self._runner.outlast_outages(self._repository.location):
            manifest = await self._repository.find_manifest(self._job.snapshot_id)
            has_archive = manifest.complete and await self._repository.has_archive(manifest.timeline_id)
            return manifest, has_archive

    async def _test_archive(self, manifest: Manifest) -> None:
        """Verify the archived changes that lead up to the snapshot, and then restore the end of the archive."""
        task = ProofTask(
            self._repository.address_with_profile,
            self._repository.expected_protection,
            self._job.snapshot_id,
            is_archiving_off=await self._is_archiving_off(manifest.cluster_id),
        )
        result = await self._run_step(DrillStep.PROVE, self._cluster.prove_archive(task, self._report_proof_progress))
        self._report.proven_from_snapshot_id = result.base_id
        await self._run_step(DrillStep.REPLAY, self._restore_end(task, ResolvedTarget.FromString(result.end)))
        self._report.restored_end.MergeFromString(result.end)

    async def _restore_end(self, source: ProofTask, end: ResolvedTarget) -> None:
        """Test point-in-time recovery by restoring the end of the archive into a fresh temporary node.

        The node verifies the restored data against the archived checksums, and this method checks the record counts.
        """
        with self._runner.outlast_outages(self._repository.location):
            base = await self._repository.find_manifest(end.snapshot_id)
        if base.snapshot_id == source.snapshot_id and _find_replay_end(base, end) is None:
            # The archive ends exactly at the snapshot that this drill already restored.
            return

        await self._cluster.clean()
        await self._cluster.start(base)
        restored = await self._cluster.restore(
            source.repository,
            source.protection.to_message(),
            base.snapshot_id,
            self._report_restore_progress,
            until=end.position,
        )

        # `point_manifest` describes the state after the archived changes were applied to the base snapshot.
        expected = decode_manifest(restored.point_manifest) if restored.point_manifest else base
        expected_counts = {database.name: database.records for database in expected.databases}
        if difference := find_count_mismatch(expected_counts, await self._cluster.count()):
            raise build_step_error(self._job, f"at the end of the archive, {difference}")

    async def _check_assertions(self) -> QuiesceError | None:
        """Run the user's assertions, and return an error that describes the first failure, or None.

        The error is returned instead of raised, because the drill must still check whether the snapshot is damaged.
        """
        if not self._assertions:
            return None
        problems = await self._run_step(
            DrillStep.ASSERT, self._cluster.check_assertions(self._assertions, self._report_progress)
        )
        failures = [
            # Omit the query, because it can contain record values. This message goes to logs, to alerts, and to users
            # without the `read` right.
            f"assertion {number} on database `{assertion.database}`: {problem}"
            for number, (assertion, problem) in enumerate(zip(self._assertions, problems, strict=True), 1)
            if problem
        ]
        if not failures:
            return None
        detail = failures[0]
        if len(failures) > 1:
            detail += f". {len(failures)} of {len(problems)} assertions failed"
        return build_step_error(self._job, detail)

    def _reject_on_difference(self, difference: str) -> None:
        if difference:
            raise SnapshotRejected(build_step_error(self._job, difference))

    async def _store_result_in_repository(self, error: QuiesceError | None) -> None:
        if self._point is not None:
            return
        record = build_drill_record(self._job, error, self._started_ms)
        with self._runner.outlast_outages(self._repository.location):
            await self._run_step(DrillStep.RECORD, self._repository.put_drill_record(record))

    async def _remove_temporary_cluster(self) -> None:
        try:
            await self._run_step(DrillStep.CLEAN, self._cluster.clean())
        except QuiesceError as error:
            # Leftover files are removed before the next drill, and when a coordinator starts.
            log.warning("could not remove the files of a restore drill", id=self._job.id, error=error.message())
        except asyncio.CancelledError:
            await self._cluster.clean()
            raise

    async def _run_step[Result](self, step: DrillStep, work: Coroutine[Any, Any, Result]) -> Result:
        """Perform one step, and record its duration. Raises JobCancelled or a QuiesceError."""
        started_s = time.monotonic()
        timeout_s = self._timeouts.get_step_timeout_ms(step) / 1000
        log.info("restore drill", id=self._job.id, step=step, snapshot=self._job.snapshot_id)
        try:
            return await self._runner.run_step(step, work, timeout_s, cancellable=step not in _UNINTERRUPTIBLE_STEPS)
        except ChildFailed as error:
            raise build_step_error(self._job, str(error)) from error
        finally:
            self._report.parts.add(step=step, took_ms=int((time.monotonic() - started_s) * 1000))

    def _report_progress(self, done: int = 0, total: int = 0, unit: str = "entries") -> None:
        self._runner.report_progress()
        self._runner.publish_progress(StepProgress(done=done, total=total, unit=unit) if done or total else None)

    def _report_proof_progress(self, wait: RepositoryWait | None = None) -> None:
        self._runner.report_repository_wait(wait)
        self._report_progress()

    def _report_restore_progress(self, restore: RestoreProgress) -> None:
        self._runner.report_repository_wait(restore.repository_wait if restore.HasField("repository_wait") else None)
        if restore.step == RESTORE_STEP_INDEX:
            self._report_progress(restore.index_entries, unit="entries")
        elif restore.step == RESTORE_STEP_CHECK:
            self._report_progress(restore.records_checked, restore.records, "records")
        else:
            self._report_progress(restore.pages_done, restore.pages_total, "pages")


def _find_replay_end(base: Manifest, point: ResolvedTarget) -> changes_pb2.ChangePosition | None:
    """Return the position of a point, or None if its base snapshot is already there."""
    return None if point.position == ChangePosition(base.log_position.index).to_message() else point.position


def find_count_mismatch(expected: Mapping[str, int], actual: Mapping[str, int]) -> str:
    """Describe the first database whose record count differs from the snapshot, or return an empty string."""
    if missing := sorted(expected.keys() - actual.keys()):
        return f"database {missing[0]} is missing"
    if unexpected := sorted(actual.keys() - expected.keys()):
        return f"database {unexpected[0]} exists, but is not in the snapshot"
    for name, records in expected.items():
        if actual[name] != records:
            return f"database {name} has {actual[name]:,} records, but the snapshot has {records:,}"
    return ""


def find_check_mismatch(content_id: str, expected_counts: Mapping[str, int], check_result: DrillCheckResult) -> str:
    """Describe the first difference between the restored data and the snapshot, or return an empty string.

    Dangling links are not a failure, because OrientDB permits them. If the content ids match, every record is
    unchanged, so the original cluster had the same dangling links.
    """
    if check_result.finding_count:
        more = f", and {check_result.finding_count - 1} more" if check_result.finding_count > 1 else ""
        return f"{check_result.first_finding}{more}"
    if check_result.content_id != content_id:
        return f"the content id is {check_result.content_id}, but the snapshot has {content_id}"
    return find_count_mismatch(expected_counts, check_result.records)


def build_drill_record(job: Job, error: QuiesceError | None, started_ms: int) -> DrillRecord:
    """Build the drill result to store next to the snapshot. Without an `error`, it marks the snapshot verified."""
    drill = job.drill
    return DrillRecord(
        drill_id=job.id,
        snapshot_id=job.snapshot_id,
        content_id=drill.content_id,
        verified=error is None,
        started_ms=started_ms,
        ended_ms=max(clock_ms(), started_ms),
        parts={part.step: part.took_ms for part in drill.parts},
        records=drill.records,
        bytes_raw=drill.bytes_raw,
        index_entries=drill.index_entries,
        links=drill.links,
        dangling_links=drill.dangling_links,
        error=DrillError(error.reason, error.message()) if error else None,
        software=f"quiesce {__version__}",
    )
