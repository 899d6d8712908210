"""One death at one point, and all that must hold after it."""

import contextlib
import signal
import time
from dataclasses import dataclass
from pathlib import Path

from quiesce.errors import QuiesceError
from quiesce.v1 import jobs_pb2
from quiesce.v1.jobs_pb2 import JobState
from quiesce_coordinator.cluster_state.leadership import TTL_MS
from tests.robustness.crashes.archive_crashes import VICTIMS as ARCHIVE_VICTIMS
from tests.robustness.crashes.archive_crashes import ArchiveCrashes
from tests.robustness.crashes.crash_points import ARCHIVE_DRILL_POINTS, BEFORE_CHOICE_POINTS
from tests.robustness.crashes.harness import (
    JOB_ENDS_S,
    LEASE_S,
    MARGIN_S,
    RATE,
    REACHED_S,
    CrashHarness,
    InvariantViolated,
    held_at,
)
from tests.robustness.crashes.maintenance_crashes import MaintenanceCrashes
from tests.robustness.crashes.recovery_crashes import UNDO, RecoveryCrashes
from tests.robustness.crashes.recovery_crashes import VICTIMS as RECOVERY_VICTIMS
from tests.support.e2e.backup import Backup

COORDINATOR = "coordinator"
REPLICA = "replica"
ITSELF = "replica itself"
TWICE = "coordinator twice"
# The replica dies, and then the coordinator that releases its lease.
RETRYING = "both, in a retry"
DEGRADED = "with a node down"
QUEUED = "with a queue"
RETENTION = "in retention"
DRILL = "in a drill"
# The coordinator stands still (SIGSTOP) and continues after so many seconds: while the replica's lease still runs,
# after that lease has ended, and after the coordinator's own lease has ended too.
STOPPED = {"stopped briefly": 2.0, "stopped past lease": LEASE_S + 3.0, "stopped past lead": TTL_MS / 1000 + 3.0}
# It stands still, and another coordinator continues its job.
REPLACED = "stopped, replaced"
# A node that was killed has to start, and to catch up.
RESTART_S = 15.0


@dataclass(frozen=True, slots=True)
class CrashCase:
    """The process that dies, and the point at which it dies. With `named`, the backup names its replica.

    With `on_learner`, the cluster has a backup replica.
    """

    point: str
    victim: str
    stop_signal: signal.Signals = signal.SIGKILL
    named: bool = False
    on_learner: bool = False

    def __str__(self) -> str:
        return f"{self.label} at {self.point}"

    @property
    def label(self) -> str:
        """The victim, and how it ends."""
        remarks = {"SIGTERM": self.stop_signal is signal.SIGTERM, "named": self.named, "learner": self.on_learner}
        return ", ".join([self.victim, *(remark for remark, applies in remarks.items() if applies)])

    @property
    def must_succeed(self) -> bool:
        """Whether the job must succeed. After SIGTERM it must, unless it may also fail after SIGKILL."""
        # A request is refused if the replica that it names is down.
        is_refused = self.named and self.victim == REPLICA and self.point in BEFORE_CHOICE_POINTS
        return self.stop_signal is signal.SIGTERM and not is_refused


@dataclass(frozen=True, slots=True)
class CrashResult:
    """The result of a death: how the job ended, and after how many seconds the replica served again."""

    case: CrashCase
    state: str
    attempts: int
    back_s: float


class CrashInjector:
    """Deals crashes at one field, one after another; `preferred` is the node that backups take."""

    def __init__(self, field: CrashHarness, preferred: int, scratch: Path) -> None:
        self._field = field
        self._preferred = preferred
        # The replica that the backup of the current case names; 0: none.
        self._named_node = 0
        self._file = scratch / "reached"
        # It runs only where a case needs it.
        field.cluster.coordinators[1].stop()
        self._keeping = MaintenanceCrashes(field, scratch)
        self._archive = ArchiveCrashes(field, self._file)
        self._recoveries = RecoveryCrashes(field, self._file, self._archive.turn_on)

    def deal(self, case: CrashCase) -> CrashResult:
        """Have one die, and see what must hold.

        Raises:
            InvariantViolated: something does not.
        """
        field = self._field
        field.expect(field.all_serve, 60, "every node serves before the next death")
        # A backup does not choose the leader.
        if field.leader() == self._preferred:
            with field.cluster.client() as client:
                client.admin.transfer_leadership(0)
        if case.on_learner:
            field.cluster.wait_until_preferred(self._preferred)
        field.signal = case.stop_signal
        self._named_node = self._preferred if case.named else 0
        if case.victim in ARCHIVE_VICTIMS:
            self._archive.deal(case.point, case.victim)
            return CrashResult(case, "archived", 1, 0.0)
        if case.point in ARCHIVE_DRILL_POINTS:
            self._archive.turn_on()
        elif not case.point.startswith(UNDO):
            self._archive.turn_off()
        if case.victim in RECOVERY_VICTIMS:
            recovery = self._recoveries.deal(case.point, case.victim)
            state = JobState.Name(recovery.state).removeprefix("JOB_STATE_").lower()
            return CrashResult(case, state, recovery.attempts, 0.0)
        before = {job.id for job in field.jobs()}
        back_s = {
            COORDINATOR: self._kill_coordinator,
            TWICE: self._kill_coordinator_twice,
            RETRYING: self._kill_both,
            DEGRADED: self._kill_coordinator_of_a_degraded_cluster,
            QUEUED: self._kill_coordinator_with_a_queued_backup,
            REPLICA: self._kill_replica,
            ITSELF: self._replica_dies,
            RETENTION: self._keeping.dies_removing,
            DRILL: self._keeping.dies_drilling,
            REPLACED: self._replace_coordinator,
            **dict.fromkeys(STOPPED, lambda point: self._stop_coordinator(point, STOPPED[case.victim])),
        }[case.victim](case.point)
        field.expect(field.answers, 60, "a coordinator answers after it")
        new = [job for job in field.jobs() if job.id not in before]
        if not new and case.victim != DRILL:
            raise InvariantViolated("the backup left no job")
        job = field.ended(new[0].id) if new else jobs_pb2.Job(state=jobs_pb2.JOB_STATE_SUCCEEDED)
        field.expect(field.all_serve, RESTART_S + LEASE_S + MARGIN_S, "every node serves again")
        if case.must_succeed and job.state != jobs_pb2.JOB_STATE_SUCCEEDED:
            raise InvariantViolated(f"a stop has ended the backup: {job}")
        if case.on_learner:
            self._check_learner_backup(case, job)
            field.cluster.wait_until_preferred(self._preferred)
        # After a failure, the preferred node is the first choice again only when a backup has succeeded on it.
        field.back_up(self._preferred if field.leader() != self._preferred else 0)
        field.check_repository()
        field.check_writers()
        return CrashResult(
            case, jobs_pb2.JobState.Name(job.state).removeprefix("JOB_STATE_").lower(), job.attempts, back_s
        )

    def _check_learner_backup(self, case: CrashCase, job: jobs_pb2.Job) -> None:
        """Check that the job has succeeded, and has read a voter only after the learner died, and with a reason."""
        if job.state != jobs_pb2.JOB_STATE_SUCCEEDED:
            raise InvariantViolated(f"a crash has ended a backup that could have continued: {job}")
        if job.backup.node_id == self._preferred:
            return
        has_learner_died = case.victim in (REPLICA, ITSELF, RETRYING)
        if not (has_learner_died and job.backup.fallback_reason):
            raise InvariantViolated(f"the backup has read a voter without a reason: {job}")

    def _kill_coordinator(self, point: str) -> float:
        coordinator = self._field.cluster.coordinator
        self._field.restart(coordinator, point)
        backup = self._begin()
        self._field.dead(coordinator, point)
        took = self._back()
        self._field.start(coordinator)
        backup.end(120)
        return took

    def _kill_coordinator_twice(self, point: str) -> float:
        coordinator = self._field.cluster.coordinator
        first_point = "repository.snapshots.written" if ".settle." in point else "backup.snapshot.before"
        self._field.restart(coordinator, first_point)
        backup = self._begin()
        self._field.dead(coordinator, first_point)
        # At once: while its lease still holds.
        self._field.start(coordinator, point)
        self._field.dead(coordinator, point)
        took = self._back()
        self._field.start(coordinator)
        backup.end(120)
        return took

    def _kill_coordinator_of_a_degraded_cluster(self, point: str) -> float:
        """Kill the coordinator while it backs up a serving replica: the backup succeeds, and no node is drained."""
        field = self._field
        coordinator = self._field.cluster.coordinator
        down = next(node for node in field.cluster.followers() if node != self._preferred)
        field.cluster.nodes[down].kill()
        try:
            field.restart(coordinator, point)
            backup = self._begin()
            field.dead(coordinator, point)
            if not field.serves(self._preferred):
                raise InvariantViolated("the replica does not serve, although a node is down")
            field.start(coordinator)
            job = backup.end(120)
            if job.state != jobs_pb2.JOB_STATE_SUCCEEDED or job.backup.drained:
                raise InvariantViolated(f"the backup of a degraded cluster: {backup.error or job}")
        finally:
            field.start(field.cluster.nodes[down])
        return 0.0

    def _kill_coordinator_with_a_queued_backup(self, point: str) -> float:
        """Kill the coordinator while one backup runs and another waits for it. Both must succeed after the restart."""
        field = self._field
        coordinator = field.cluster.coordinator
        field.restart(coordinator, point)
        running = self._begin()
        running.wait_for("snapshot")
        queued = self._begin()
        field.dead(coordinator, point)
        took = self._back()
        field.start(coordinator)
        self._succeeds(running)
        self._succeeds(queued)
        return took

    def _stop_coordinator(self, point: str, stopped_s: float) -> float:
        """Stop the coordinator for some seconds."""
        field = self._field
        coordinator = self._field.cluster.coordinator
        with held_at(field, coordinator, point, self._file) as reached:
            backup = self._begin()
            field.expect(reached, REACHED_S, f"the coordinator at {point}")
            coordinator.pause()
        stopped = time.monotonic()
        try:
            took = self._back() if stopped_s > LEASE_S else 0.0
            time.sleep(max(0.0, stopped + stopped_s - time.monotonic()))
        finally:
            coordinator.resume()
        self._succeeds(backup)
        return took

    def _replace_coordinator(self, point: str) -> float:
        """Stop the coordinator until another one has ended its job: the first one must change nothing after that."""
        field, (stopped, other) = self._field, self._field.cluster.coordinators
        try:
            with held_at(field, stopped, point, self._file) as reached:
                field.expect(field.answers, 30, "a coordinator answers")
                field.start(other)
                backup = self._begin()
                field.expect(reached, REACHED_S, f"the coordinator at {point}")
                stopped.pause()
            self._succeeds(backup)
            snapshots = field.check_repository()
            stopped.resume()
            time.sleep(LEASE_S)
            if field.check_repository() != snapshots or not field.all_serve():
                raise InvariantViolated("the coordinator that was replaced changed something when it continued")
        finally:
            stopped.resume()
            other.stop()
        return 0.0

    def _succeeds(self, backup: Backup) -> None:
        """Check that a backup succeeds, and that the waiting client gets this result."""
        backup.end(120)
        if backup.error is not None or backup.job.state != jobs_pb2.JOB_STATE_SUCCEEDED:
            raise InvariantViolated(f"the client that waited for the backup was told: {backup.error or backup.job}")

    def _kill_both(self, point: str) -> float:
        field = self._field
        coordinator = self._field.cluster.coordinator
        field.restart(coordinator, point)
        backup = self._begin()
        job_id = backup.wait_for("snapshot").id
        node = field.out()
        field.send_signal(field.cluster.nodes[node])
        field.dead(field.cluster.nodes[node], point)
        field.start(field.cluster.nodes[node])
        field.dead(coordinator, point)
        took = self._back()
        field.start(coordinator)
        backup.end(120)
        if field.ended(job_id).state != jobs_pb2.JOB_STATE_SUCCEEDED:
            raise InvariantViolated(f"job {job_id} was not gone on with")
        return took

    def _kill_replica(self, point: str) -> float:
        field = self._field
        with held_at(field, field.cluster.coordinator, point, self._file) as reached:
            backup = self._begin()
            field.expect(reached, REACHED_S, f"the coordinator at {point}")
            # If none is drained, the one that would be.
            node = field.out() or self._preferred
            field.send_signal(field.cluster.nodes[node])
        field.dead(field.cluster.nodes[node], point)
        field.start(field.cluster.nodes[node])
        return self._back_after(backup, node)

    def _replica_dies(self, point: str) -> float:
        field = self._field
        replica = self._field.cluster.nodes[self._preferred]
        is_in_worker = point.startswith("repository.")
        stops_node_of_worker = is_in_worker and field.signal is signal.SIGTERM
        field.restart(replica, f"{point}@{self._file}" if stops_node_of_worker else point)
        field.expect(field.all_serve, RESTART_S, "the replica serves before it dies")
        field.expect(self._would_use_preferred, RESTART_S, "a backup would use the replica")
        backup = self._begin()
        if stops_node_of_worker:
            field.expect(self._file.exists, REACHED_S, f"the worker at {point}")
            field.send_signal(replica)
            field.dead(replica, point)
            self._file.unlink()
            field.start(replica)
        elif is_in_worker:
            # Only the worker dies. The next worker of this node would die at the same point.
            field.expect(lambda: not backup.is_alive(), REACHED_S, f"the end of a job whose worker died at {point}")
            field.restart(replica)
        else:
            self._field.dead(replica, point)
            field.start(replica)
        return self._back_after(backup, self._preferred)

    def _would_use_preferred(self) -> bool:
        """Ask the coordinator, because it reconnects to a restarted node a moment after the node serves."""
        with self._field.cluster.backups() as backups, contextlib.suppress(QuiesceError):
            eligible_ids = [candidate.node_id for candidate in backups.preview() if candidate.eligible]
            return self._preferred in (eligible_ids if self._named_node else eligible_ids[:1])
        return False

    def _back_after(self, backup: Backup, node: int) -> float:
        """See the replica back: the job may have it once more, but not longer than it runs."""
        began = time.monotonic()
        self._field.expect(
            lambda: self._field.serves(node) or not backup.is_alive(), JOB_ENDS_S, "the replica, or the end"
        )
        self._field.expect(lambda: self._field.serves(node), RESTART_S + LEASE_S + MARGIN_S, "the replica back")
        took = time.monotonic() - began
        backup.end(120)
        return took

    def _begin(self) -> Backup:
        self._field.expect(self._field.answers, 30, "a coordinator answers")
        return Backup(self._field.cluster, rate_limit=RATE, node_id=self._named_node)

    def _back(self) -> float:
        """See the replica serve again by itself, without help."""
        died = time.monotonic()
        self._field.expect(self._field.all_serve, LEASE_S + MARGIN_S, "the replica back within its lease")
        return time.monotonic() - died
