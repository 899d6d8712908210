"""Crashes at random moments, while backups are made one after another."""

import contextlib
import random
import threading
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from quiesce.errors import QuiesceError
from quiesce.v1 import jobs_pb2
from tests.robustness.crashes.harness import JOB_ENDS_S, LEASE_S, MARGIN_S, RATE, CrashHarness, InvariantViolated

# After so many crashes everything is let come to rest, and looked at.
ROUND = 20
# At least three daemons must restart, elect a leader, catch up, and continue a job.
REST_S = 60.0
_STOPPED = 0.2
# A backup waits so long for a complete cluster. After that it starts in any case.
WHOLE_S = 10.0


@dataclass(eq=False)
class BackupLoop(threading.Thread):
    """Makes one backup after another until `ended` is set."""

    field: CrashHarness
    ended: threading.Event = field(default_factory=threading.Event)

    def __post_init__(self) -> None:
        super().__init__(daemon=True)

    def run(self) -> None:
        while not self.ended.is_set():
            # Otherwise nearly all backups would be refused, because a process has just died.
            with contextlib.suppress(TimeoutError):
                until(lambda: self.ended.is_set() or self.field.all_serve(), WHOLE_S, "a whole cluster")
            if self.ended.is_set():
                return
            try:
                with self.field.cluster.backups(timeout_s=5) as backups:
                    backups.create(rate_limit=RATE).wait()
            except QuiesceError:
                # Whatever became of it, the job is judged by what the cluster says.
                time.sleep(0.3)


@dataclass(frozen=True, slots=True)
class QuiescentState:
    """What was there when everything had come to rest: crashes so far, jobs by how they ended, snapshots, seconds."""

    crashes: int
    jobs: Counter[str]
    snapshots: int
    rest_s: float


class RandomCrashes:
    """Kills, and now and then stops for some seconds, one node or coordinator after another."""

    def __init__(self, field: CrashHarness, rng: random.Random) -> None:
        self._field = field
        self._rng = rng
        self.dealt: Counter[str] = Counter()

    def rage(self, crashes: int) -> Iterator[QuiescentState]:
        """Deal so many crashes; yield whenever all that must hold was seen to hold.

        Raises:
            InvariantViolated: something does not.
        """
        done = 0
        while done < crashes:
            backups = BackupLoop(self._field)
            backups.start()
            for _ in range(min(ROUND, crashes - done)):
                self._one()
                done += 1
            backups.ended.set()
            yield self._rest(done, backups)

    def _one(self) -> None:
        field = self._field
        rng = self._rng
        daemons = {f"node {node}": daemon for node, daemon in field.cluster.nodes.items()}
        daemons |= {f"coordinator {n}": daemon for n, daemon in enumerate(field.cluster.coordinators, 1)}
        # One node at a time: the promise is what three can survive.
        name = rng.choice(["node", "coordinator"])
        name = rng.choice([one for one in daemons if one.startswith(name)])
        daemon: Daemon = daemons[name]
        time.sleep(rng.uniform(0.1, 3.0))
        self.dealt[name.partition(" ")[0]] += 1
        if rng.random() < _STOPPED:
            daemon.pause()
            time.sleep(rng.uniform(0.5, LEASE_S + 10.0))
            daemon.resume()
            return
        daemon.kill()
        time.sleep(rng.choice([0.0, rng.uniform(0, 1), rng.uniform(1, 12)]))
        daemon.start()

    def _rest(self, crashes: int, backups: BackupLoop) -> QuiescentState:
        field = self._field
        began = time.monotonic()
        # It may just be asking for one more.
        backups.join(JOB_ENDS_S)
        if backups.is_alive():
            raise InvariantViolated(f"whoever asked for a backup has no answer after {JOB_ENDS_S:g} s")
        field.expect(field.all_serve, REST_S, "every node serves")
        field.expect(field.answers, REST_S, "a coordinator answers")
        field.expect(lambda: not _running(field), JOB_ENDS_S, "every job at its end")
        field.expect(field.all_serve, LEASE_S + MARGIN_S, "every node serves when no job runs")
        took = time.monotonic() - began
        jobs = Counter(jobs_pb2.JobState.Name(job.state).removeprefix("JOB_STATE_").lower() for job in field.jobs())
        if not jobs:
            raise InvariantViolated("there are no jobs: the storm shows nothing")
        snapshots = field.check_repository()
        field.check_writers()
        return QuiescentState(crashes, jobs, snapshots, took)


def _running(field: CrashHarness) -> list[jobs_pb2.Job]:
    return [job for job in field.jobs() if job.state == jobs_pb2.JOB_STATE_RUNNING]
