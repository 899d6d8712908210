"""Connects restore drills to the job manager. Only one drill runs at a time."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace

import structlog

from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.errors import DrillRunning, LevelTooLow, QuiesceError
from quiesce.v1.drill_job_pb2 import DrillReport
from quiesce.v1.drills_pb2 import RunDrillRequest
from quiesce.v1.jobs_pb2 import JOB_KIND_DRILL, Job
from quiesce_coordinator.cluster_state.change_log import fetch_change_log
from quiesce_coordinator.cluster_state.job_store import JobStore
from quiesce_coordinator.jobs.drill.drill import DrillStep, DrillTimeouts, RunningDrill, build_step_error
from quiesce_coordinator.jobs.drill.temporary_cluster import TemporaryCluster
from quiesce_coordinator.jobs.manager import JobHandler, generate_id
from quiesce_coordinator.jobs.runner import JobRunner
from quiesce_coordinator.jobs.scratch import ScratchDirectory
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.repositories.statements import StatementSearch
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.repository.snapshots.choice import PointRequest
from quiesce_core.repository.storage.gateway import limit_retries
from quiesce_core.server.calls import get_caller_timeout_s
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import LATEST, is_generated_snapshot_id

log = structlog.get_logger("drill")

# A drill that crashes every coordinator that runs it must not be retried forever.
MAX_ATTEMPTS = 5
# Below this cluster level, a coordinator of version 0.7.0 may take over, and would test the base snapshot of a point.
_POINT_LEVEL = 6
# The fields of `DrillReport` that say what to test. The others are results.
_REQUEST_FIELDS = ("assertions", "at", "point")


def build_drill_job(request: RunDrillRequest, user: str = "") -> Job:
    """Build a new drill job to pass to `JobManager.start`."""
    return Job(
        kind=JOB_KIND_DRILL,
        step=DrillStep.CHOOSE,
        repository=request.repository,
        snapshot_id=request.snapshot_id or LATEST,
        policy=request.policy,
        user=user,
        request_id=request.request_id,
        drill=DrillReport(assertions=request.assertions, at=request.at if request.HasField("at") else None),
    )


async def remove_drill_leftovers(scratch: ScratchDirectory) -> None:
    """Remove the drill files that a crashed coordinator left behind."""
    try:
        await asyncio.to_thread(scratch.remove_leftovers)
    except QuiesceError as error:
        # Drills will report this error.
        log.warning("the directory for restore drills cannot be used", error=error.message())


class DrillHandler(JobHandler):
    """Admits and runs drills. `make_cluster` creates a temporary cluster."""

    def __init__(
        self,
        client: DaemonClient,
        repositories: Repositories,
        statements: StatementSearch,
        make_cluster: Callable[[], TemporaryCluster],
        timeouts: DrillTimeouts,
    ) -> None:
        self.store = JobStore(client, JOB_KIND_DRILL)
        self._client = client
        self._repositories = repositories
        self._statements = statements
        self._make_cluster = make_cluster
        self._timeouts = timeouts

    async def prepare(self, job: Job) -> None:
        """Assign the job id, and choose the recovery point. `latest` prefers snapshots from this cluster's lineage.

        Raises:
            QuiesceError: see `choose_point`. Raising it before the job exists keeps it from counting as a failed drill.
            LevelTooLow: the drill is for a point in time, and a rollback is still possible.
        """
        job.id = job.id or f"drill-{generate_id()}"
        target = job.drill.at if job.drill.HasField("at") else None
        request = PointRequest(job.snapshot_id, target, policy=job.policy if target else "", repository=job.repository)
        repository = await self._statements.find_repository(request)
        job.repository = repository.location
        if target is None and is_generated_snapshot_id(job.snapshot_id):
            # If this snapshot is missing or damaged, that is the result of the drill.
            return
        members = (await self._client.admin.members()).proto
        request = replace(request, lineage=Lineage.from_member_list(members))
        if request.policy:
            # The job's repository comes from the policy, so the user has not named it.
            request = replace(request, repository="")
        # The scheduler calls this too, and must not wait for an outage to end.
        with limit_retries(get_caller_timeout_s()):
            chosen = await self._statements.choose_point(repository, request)
        job.snapshot_id = chosen.snapshot.snapshot_id
        if chosen.point is not None:
            if members.level.level < _POINT_LEVEL:
                raise LevelTooLow(level=members.level.level, needed=_POINT_LEVEL)
            job.drill.point.CopyFrom(chosen.point)

    def admit(self, job: Job, jobs: Sequence[Job]) -> None:  # noqa: ARG002
        """Raise DrillRunning if another drill is running."""
        for other in filter(is_unfinished, jobs):
            raise DrillRunning(drill_id=other.id, snapshot_id=other.snapshot_id)

    async def run(self, runner: JobRunner) -> Job:
        """Run the drill from its first step, discarding the report of any interrupted attempt."""
        job = runner.job
        if job.attempts > MAX_ATTEMPTS:
            raise build_step_error(job, f"the coordinator running it stopped {MAX_ATTEMPTS} times")
        for field, _ in job.drill.ListFields():
            if field.name not in _REQUEST_FIELDS:
                job.drill.ClearField(field.name)  # type: ignore[arg-type]
        repository = self._repositories.get(job.repository)
        drill = RunningDrill(runner, self._timeouts, repository, self._make_cluster(), self._is_archiving_off)
        return await drill.run()

    async def _is_archiving_off(self, cluster_id: str) -> bool:
        """Return whether `cluster_id` is this cluster, and its continuous backup is off."""
        # The answer only saves a wait, so the drill does not depend on it.
        with warn_on_error("could not find out whether continuous backup is on", QuiesceError):
            if cluster_id == self._client.cluster_id:
                return not (await fetch_change_log(self._client)).enabled
        return False
