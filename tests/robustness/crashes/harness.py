"""The cluster at which crashes are dealt, the clients that use it meanwhile, and what must hold after each death."""

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import TracebackType
from typing import Self

from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.errors import CoordinatorNotLeader, DeadlineExceeded, QuiesceError, Unavailable
from quiesce.rpc.conversion import to_protos
from quiesce.v1 import jobs_pb2, node_pb2
from quiesce_core.base.failpoints import ENVIRONMENT
from quiesce_core.base.leases import is_in_service
from tests.robustness.crashes.history import RecordingWriter, judge
from tests.support.e2e.people import make_database

LEASE_S = 5.0
# Beyond its lease, a replica gets this to be back.
MARGIN_S = 2.0
JOB_ENDS_S = 90.0
REACHED_S = 40.0
PEOPLE = 2_000
# Bytes read a second: a backup takes some seconds, and may be hit in its middle.
RATE = 400_000
# The limit of the change log. The writers need minutes to fill it.
CHANGE_LOG_BYTES = 2 << 20
BACKUP_REPLICA = 4


class InvariantViolated(Exception):
    """A promise was broken; the message says which."""


class CrashHarness:
    """A context manager: three nodes, coordinators, and writers that must not notice anything.

    `short_timeouts` speeds up the recovery from a crash, but it makes backups fail if other tests overload the machine.
    `with_learner` adds the node BACKUP_REPLICA.
    """

    def __init__(
        self,
        directory: Path,
        *,
        coordinators: int = 1,
        prefer: int = 0,
        small_change_log: bool = False,
        short_timeouts: bool = True,
        with_learner: bool = False,
    ) -> None:
        self.cluster = Cluster(
            directory,
            spare=1,
            coordinators=coordinators,
            node_options={"change-log-limit": str(CHANGE_LOG_BYTES)} if small_change_log else {},
            coordinator_options={"lease": f"{LEASE_S:g}s", "stall-timeout": "30s"} if short_timeouts else {},
            stable_leader=not short_timeouts,
        )
        for number, coordinator in enumerate(self.cluster.coordinators):
            coordinator.arguments += ["--spool-directory", str(directory / f"spool-{number}")]
        if prefer:
            self.cluster.nodes[prefer].arguments += ["--backup-priority", "10"]
        self._with_learner = with_learner
        self.writers: list[RecordingWriter] = []
        # The signal that ends a process at its point.
        self.signal = signal.SIGKILL
        self._judged: set[str] = set()
        self._open = contextlib.ExitStack()

    def __enter__(self) -> Self:
        self._open.enter_context(self.cluster)
        client = self._open.enter_context(self.cluster.client(timeout_s=30))
        make_database(client, PEOPLE)
        if self._with_learner:
            self.cluster.add_backup_replica(BACKUP_REPLICA)
        self.writers = [RecordingWriter(client, 1_000_000 * number) for number in (1, 2)]
        for writer in self.writers:
            writer.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for writer in self.writers:
            writer.ended.set()
        for writer in self.writers:
            writer.join(60)
        self._open.close()

    # --- processes

    def start(self, daemon: Daemon, point: str = "") -> None:
        """Start a process that is to die at a point."""
        if point:
            os.environ[ENVIRONMENT] = point if "@" in point else f"{point}:{self.signal.name}"
        try:
            daemon.start()
        finally:
            os.environ.pop(ENVIRONMENT, None)

    def restart(self, daemon: Daemon, point: str = "") -> None:
        """End a process in good order, and start it anew."""
        daemon.stop()
        self.start(daemon, point)

    def send_signal(self, daemon: Daemon) -> None:
        """Send `signal` to a process. After SIGTERM it still runs for a moment."""
        if self.signal is signal.SIGKILL:
            daemon.kill()
        else:
            os.kill(daemon.pid, self.signal)

    def last_words(self) -> str:
        """Return the ends of all logs, for the one who has to find out."""
        daemons = {f"node {node}": daemon for node, daemon in self.cluster.nodes.items()}
        daemons |= {f"coordinator {n}": daemon for n, daemon in enumerate(self.cluster.coordinators, 1)}
        return "\n".join(
            f"--- {name}{'' if daemon.running else f' (ended with {daemon.exit_code})'}\n{daemon.tail(25)}"
            for name, daemon in daemons.items()
        )

    # --- what is asked

    def leader(self) -> int:
        return self.cluster.leader()

    def status(self, node: int) -> node_pb2.NodeStatus | None:
        with self.cluster.client() as client:
            return self.cluster.status(node, client)

    def out(self) -> int:
        """Return the node that a backup has leased, or 0 if there is none."""
        statuses = [self.status(node) for node in self.cluster.nodes]
        return next((s.backup_lease.node_id for s in statuses if s is not None and s.HasField("backup_lease")), 0)

    def serves(self, node: int) -> bool:
        status = self.status(node)
        return status is not None and is_in_service(status)

    def all_serve(self) -> bool:
        return all(self.serves(node) for node in self.cluster.nodes)

    def answers(self) -> bool:
        """Say whether a coordinator leads."""
        with self.cluster.backups(timeout_s=5) as backups:
            try:
                backups.preview()
            except Unavailable, CoordinatorNotLeader, DeadlineExceeded:
                return False
            except QuiesceError:
                # It says why it would make no backup now.
                return True
        return True

    def jobs(self) -> list[jobs_pb2.Job]:
        """Return the jobs, the latest first; none where no coordinator answers."""
        with self.cluster.backups(timeout_s=5) as backups:
            try:
                return to_protos(backups.list())
            except QuiesceError:
                return []

    # --- what must hold

    def dead(self, daemon: Daemon, point: str) -> None:
        """See a process dead at the point that was meant."""
        self.expect(lambda: not daemon.running, REACHED_S, f"a death at {point}")
        if daemon.exit_code != (-signal.SIGKILL if self.signal is signal.SIGKILL else 0):
            raise InvariantViolated(f"it ended with {daemon.exit_code} instead of dying at {point}:\n{daemon.tail()}")

    def expect(self, true: Callable[[], object], within_s: float, what: str) -> float:
        """Wait for what must come to be, and return how long it took.

        Raises:
            InvariantViolated: it did not.
        """
        began = time.monotonic()
        try:
            until(true, within_s, what)
        except TimeoutError as error:
            raise InvariantViolated(str(error)) from None
        return time.monotonic() - began

    def ended(self, job_id: str) -> jobs_pb2.Job:
        """Wait until a job has come to its end by itself, and return it."""
        found: list[jobs_pb2.Job] = []

        def has() -> bool:
            found[:] = [job for job in self.jobs() if job.id == job_id and not is_unfinished(job)]
            return bool(found)

        self.expect(has, JOB_ENDS_S, f"job {job_id} at its end")
        return found[0]

    def back_up(self, node_id: int = 0) -> jobs_pb2.Job:
        """Make a backup that nothing disturbs, and see it succeed."""
        try:
            with self.cluster.backups() as backups:
                last = backups.create(node_id=node_id).wait().proto
        except QuiesceError as error:
            raise InvariantViolated(f"the next backup failed: {error.message()}") from error
        if last.state != jobs_pb2.JOB_STATE_SUCCEEDED:
            raise InvariantViolated(f"the next backup is {last}")
        return last

    def check_writers(self) -> None:
        """See that no call of a client has failed, and that there were any."""
        for writer in self.writers:
            if writer.failures:
                raise InvariantViolated(f"clients noticed: {writer.failures[:3]}")
            if not writer.created:
                raise InvariantViolated("no write was acknowledged: the run shows nothing")

    def check_repository(self) -> int:
        """Check that the snapshots are those of the jobs, and that each has the writes before its log position."""
        # Retention may have deleted the snapshots of a policy.
        required_ids = {job.snapshot_id for job in self._list_succeeded_jobs() if not job.policy}
        with self.cluster.snapshots() as snapshots:
            stored_ids = {summary.id for summary in snapshots.list()}
        # A scheduled backup may be running, and publishes its snapshot before its job ends.
        for job in filter(is_unfinished, self.jobs()):
            if job.snapshot_id in stored_ids:
                self.ended(job.id)
        allowed_ids = {job.snapshot_id for job in self._list_succeeded_jobs()}
        if not required_ids <= stored_ids <= allowed_ids:
            raise InvariantViolated(
                f"snapshots without a job: {sorted(stored_ids - allowed_ids)}; "
                f"missing snapshots: {sorted(required_ids - stored_ids)}"
            )
        for snapshot_id in sorted(stored_ids - self._judged):
            if complaints := judge(self.cluster.repository, snapshot_id, self.writers):
                raise InvariantViolated("; ".join(complaints[:5]))
            self._judged.add(snapshot_id)
        return len(stored_ids)

    def _list_succeeded_jobs(self) -> list[jobs_pb2.Job]:
        return [job for job in self.jobs() if job.state == jobs_pb2.JOB_STATE_SUCCEEDED]


@contextlib.contextmanager
def held_at(field: CrashHarness, daemon: Daemon, point: str, file: Path) -> Iterator[Callable[[], bool]]:
    """Restart a process so that it stops at a point, until the end of this context. Yield whether it has stopped."""
    field.restart(daemon, f"{point}@{file}")
    try:
        yield file.exists
    finally:
        file.unlink(missing_ok=True)
