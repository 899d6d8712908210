"""A cluster, a repository, and coordinators that die or stand still: everything that can go wrong around one job."""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Callable
from dataclasses import replace

from coordinator.jobs.backup import effects as e
from coordinator.jobs.backup import effects as h
from coordinator.jobs.backup.machine import begin_job, compute_wake_ms, resume_job, step_job
from coordinator.jobs.backup.model import (
    BackupJob,
    BackupRequest,
    BackupStep,
    ClockReading,
    JobFailure,
    JobOutcome,
    JobTimeouts,
    SnapshotPosition,
    is_lease_of_job,
)
from coordinator.jobs.backup.replicas import ClusterSurvey, CurrentLease, ReplicaStatus
from coordinator.jobs.backup.transitions import LEASE_HOLDING_STEPS
from quiesce import errors

POLICY = JobTimeouts(lease_ms=3_000, stall_ms=5_000, drain_ms=5_000)
REASONS: list[errors.QuiesceError] = [
    errors.Unavailable(addresses="a", seconds=1, detail="x"),
    errors.DeadlineExceeded(operation="x", seconds=1),
    errors.LeaseLost(epoch=1),
    errors.NoLeader(),
    errors.SnapshotWorkerFailed(node_id=1, code=1, detail="x"),
    errors.NoCheckpoint(node_id=1, epoch=1),
    errors.RepositoryFull(repository="r", detail="x"),
    errors.QuiesceError(detail="x"),
]


class World:
    """A cluster, a repository and everything that can go wrong between them and a job."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.now = 1_000
        self.queue: list[tuple[int, int, Callable[[], None]]] = []
        self.order = itertools.count()
        self.leader = 1
        self.lease: CurrentLease | None = None
        self.epochs = itertools.count(100)
        self.granted: set[int] = set()
        self.told: set[int] = set()
        self.released: set[int] = set()
        self.release_by_owner = False
        self.renewed: dict[int, int] = {}
        # Coordinators one after another; effect ids are those of one of them.
        self.generation = 0
        self.asked: dict[tuple[int, int], e.BackupEffect] = {}
        self.aborted: set[tuple[int, int]] = set()
        self.fence = 0
        # The content of the manifest file, by snapshot id.
        self.names: dict[str, str] = {}
        # The probability of a failure depends on the seed.
        self.trouble = self.random.choice([0.0, 0.02, 0.1, 0.4])
        request = BackupRequest("job", "repo", node_id=self.random.choice([0, 0, 0, 1, 2]))
        self.job, wanted = begin_job(request, POLICY, self.moment())
        # The job in the journal. It may be older than `job`, except before a manifest is published.
        self.recorded = self.job
        self.carry_out(wanted, None)
        self.deaths = 0
        for _ in range(self.random.choice([0, 0, 1, 2, 30])):
            self.later(self.random.randrange(20_000), self.die)
        if self.random.random() < 0.3:
            self.later(self.random.randrange(60_000), lambda: self.tell(h.CancelRequested()))
        if self.random.random() < 0.1:
            self.later(
                self.random.randrange(20_000),
                lambda: self.tell(h.RecordingFailed(JobFailure.from_error(errors.NoLeader()))),
            )
        if self.random.random() < 0.2:
            self.later(self.random.randrange(30_000), self.take_lease_away)

    def moment(self) -> ClockReading:
        # The wall clock jumps about; nothing may depend on it.
        return ClockReading(self.now, 1_700_000_000_000 + self.now + self.random.randrange(-5_000, 5_000))

    def later(self, delay: int, action: Callable[[], None]) -> None:
        heapq.heappush(self.queue, (self.now + delay, next(self.order), action))

    def die(self) -> None:
        """The coordinator dies or hangs. Soon another one continues with the recorded job."""
        if not self.job.running and not self.recorded.running:
            return
        self.generation += 1
        self.deaths += 1
        self.job = self.recorded
        generation = self.generation
        self.now += self.random.choice([1, 500, 5_000])

        def go_on() -> None:
            if generation == self.generation and self.recorded.running:
                self.job, wanted = resume_job(self.recorded, self.moment())
                self.recorded = self.job
                self.carry_out(wanted, None)

        go_on()

    @property
    def interrupted(self) -> bool:
        """Whether the job was left and resumed: its coordinator died, or stood still."""
        return self.deaths > 0 or self.job.resumed > 0

    def take_lease_away(self) -> None:
        self.lease = None

    def held(self) -> CurrentLease | None:
        if self.lease is not None and self.now >= self.lease.expires_ms:
            self.lease = None
        return self.lease

    # --- what the job asks for

    def carry_out(self, wanted: list[e.BackupEffect], because: h.JobInput | None) -> None:
        for effect in wanted:
            if isinstance(effect, e.Abort):
                self.aborted.add((self.generation, effect.effect_id))
                continue
            by = self.generation, self.job.fence if effect.epoch == self.job.epoch else 0
            assert (self.generation, effect.effect_id) not in self.asked, "an effect id is used once"
            self.asked[self.generation, effect.effect_id] = effect
            self.check(effect, because)
            self.later(self.delay(), lambda effect=effect, by=by: self.arrive(effect, *by))  # type: ignore[misc]

    def check(self, effect: e.BackupEffect, because: h.JobInput | None) -> None:
        stray = isinstance(effect, e.ReleaseLease) and effect.epoch != self.job.epoch
        assert stray or effect.epoch == self.job.epoch, "effects carry the epoch"
        if isinstance(effect, e.AcquireLease):
            assert self.interrupted or self.told <= self.released, "a second lease is asked for while one is held"
            assert self.job.node_id == effect.node_id
        if isinstance(effect, e.ReleaseLease):
            self.released.add(effect.epoch)
            self.release_by_owner |= effect.epoch == 0
        if isinstance(effect, e.Publish):
            assert isinstance(because, h.LeaseRenewed), "published without a renewal just before"
            assert self.renewed.get(because.effect_id) == effect.epoch, "published under another epoch"
            assert effect.draft == self.job.snapshot_id.encode()
            # It is recorded first: who takes over knows that it may have happened.
            self.recorded = self.job

    def delay(self) -> int:
        if self.random.random() < self.trouble / 4:
            return self.random.randrange(40_000)
        return self.random.randrange(1, 120)

    def arrive(self, effect: e.BackupEffect, generation: int, fence: int) -> None:
        """The effect reaches the world, unless it was aborted in time; its answer travels back, if there is anyone."""
        if (generation, effect.effect_id) in self.aborted and self.random.random() < 0.7:
            return
        refuse = self.random.random() < self.trouble / 2
        acted = self.answer(effect, generation, fence) if not refuse or self.random.random() < 0.5 else None
        answer: h.EffectResponse | None = acted
        if refuse:
            # Some failures say that nothing was published, and are believed.
            reasons = REASONS if acted is None or not isinstance(effect, e.Publish) else REASONS[:2]
            answer = h.EffectFailed(effect.effect_id, JobFailure.from_error(self.random.choice(reasons)))
        if answer is None or self.random.random() < self.trouble / 8:
            return
        self.later(self.delay(), lambda: self.tell(answer, generation))
        if self.random.random() < self.trouble:
            self.later(self.delay(), lambda: self.tell(answer, generation))

    def holds(self, epoch: int, fence: int) -> bool:
        held = self.held()
        return held is not None and held.epoch == epoch and (fence or epoch) == (self.fence or epoch)

    def answer(self, effect: e.BackupEffect, generation: int, fence: int) -> h.EffectResponse | None:  # noqa: C901
        effect_id = effect.effect_id
        lost = h.EffectFailed(effect_id, JobFailure.from_error(errors.LeaseLost(epoch=effect.epoch)))
        match effect:
            case e.FindLease(job_id=job_id):
                held = self.held()
                ours = held if held is not None and is_lease_of_job(held.owner, job_id) else None
                fresh = f"fresh-{generation}-{effect_id}"
                if ours is None:
                    return h.LeaseFound(effect_id, 0, 0, fresh)
                return h.LeaseFound(effect_id, ours.epoch, ours.node_id, fresh, ours.keep_serving)
            case e.TakeOver(owner=owner, ttl_ms=ttl_ms):
                held = self.held()
                if held is None or held.epoch != effect.epoch:
                    return lost
                self.lease = replace(held, owner=owner, expires_ms=self.now + ttl_ms)
                self.fence = next(self.epochs)
                return h.LeaseTakenOver(effect_id, self.fence)
            case e.Withdraw(snapshot_id=snapshot_id):
                found = self.names.setdefault(snapshot_id, "withdrawn")
                return h.PublicationSettled(effect_id, found == "published", f"fresh-{generation}-{effect_id}")
            case e.CheckRepository():
                return h.RepositoryReady(effect_id)
            case e.SurveyCluster():
                down = self.random.random() < self.trouble / 2
                passing = down and self.random.random() < 0.5
                replicas = tuple(
                    ReplicaStatus(n, healthy=not (down and n == 2), serving=True, transient=passing and n == 2)
                    for n in (1, 2, 3)
                )
                held = self.held()
                if held is not None and is_lease_of_job(held.owner, "job"):
                    replicas = tuple(
                        replace(one, serving=one.serving and (held.keep_serving or one.node_id != held.node_id))
                        for one in replicas
                    )
                    held = held if effect.epoch == 0 else None
                return h.ClusterSurveyed(
                    effect_id, ClusterSurvey("c", self.leader, replicas, held), f"snapshot-{effect_id}"
                )
            case e.TransferLeadership():
                self.leader = self.random.choice([1, 2, 3])
                return h.LeadershipTransferred(effect_id, self.leader)
            case e.AcquireLease(node_id=node_id, owner=owner, reason=reason, ttl_ms=ttl_ms):
                if (held := self.held()) is not None and not is_lease_of_job(held.owner, "job"):
                    return h.EffectFailed(effect_id, JobFailure.from_error(errors.LeaseInUse(owner="other")))
                if held is not None and generation < self.generation:
                    return None
                self.fence = 0
                epoch, serving = next(self.epochs), effect.keep_serving
                self.lease = CurrentLease(node_id, owner, reason, self.now + ttl_ms, epoch, keep_serving=serving)
                self.granted.add(self.lease.epoch)
                return h.LeaseAcquired(effect_id, self.lease.epoch)
            case e.RenewLease(ttl_ms=ttl_ms):
                held = self.held()
                if held is None or not self.holds(effect.epoch, fence):
                    return lost
                assert generation == self.generation or not self.taken_over(), "one that was taken over from renews"
                keep_serving = held.keep_serving or effect.keep_serving
                self.lease = replace(held, expires_ms=self.now + ttl_ms, keep_serving=keep_serving)
                self.renewed[effect_id] = effect.epoch
                return h.LeaseRenewed(effect_id)
            case e.MoveLease(node_id=node_id, ttl_ms=ttl_ms):
                held = self.held()
                if held is None or not self.holds(effect.epoch, fence):
                    return lost
                assert generation == self.generation or not self.taken_over(), "one that was taken over from moves"
                until, serving = self.now + ttl_ms, effect.keep_serving
                self.lease = replace(held, node_id=node_id, expires_ms=until, keep_serving=serving)
                return h.LeaseMoved(effect_id, node_id)
            case e.ReleaseLease(owner=owner):
                held = self.held()
                if held is not None and held.epoch == effect.epoch and not self.holds(effect.epoch, fence):
                    return lost
                if held is not None and (held.epoch == effect.epoch or (effect.epoch == 0 and held.owner == owner)):
                    assert generation == self.generation or not self.taken_over(), (
                        "one that was taken over from gives back"
                    )
                    self.lease = None
                return h.LeaseReleased(effect_id)
            case e.AwaitDrained():
                held = self.held()
                return h.ReplicaDrained(effect_id) if held is not None and not held.keep_serving else None
            case e.ProposeCheckpoint():
                return (
                    h.CheckpointProposed(effect_id, SnapshotPosition(1, 2, 3))
                    if self.holds(effect.epoch, fence)
                    else lost
                )
            case e.AwaitCheckpoint():
                return h.CheckpointReady(effect_id)
            case e.TakeSnapshot(snapshot_id=snapshot_id):
                for _ in range(self.random.randrange(5)):
                    self.later(self.random.randrange(4_000), lambda: self.tell(h.StepProgressed(effect_id), generation))
                taken = h.SnapshotUploaded(effect_id, snapshot_id.encode(), content_id="c")
                read_ms = self.random.randrange(8_000)
                if self.random.random() < 0.8:
                    self.later(read_ms, lambda: self.tell(h.CheckpointRead(effect_id), generation))
                # The other replicas may take longer.
                wait_ms = self.random.choice([0, 0, 2_000])
                self.later(read_ms + wait_ms, lambda: self.tell(taken, generation))
                return h.StepProgressed(effect_id)
            case e.Publish(draft=draft):
                held = self.held()
                assert held is None or held.keep_serving or generation < self.generation, "drained while it publishes"
                if self.names.setdefault(draft.decode(), "published") == "withdrawn":
                    return lost
                assert list(self.names.values()).count("published") == 1, "published twice"
                return h.SnapshotPublished(effect_id)
            case e.AwaitServing():
                return h.ReplicaServing(effect_id)
        raise AssertionError(effect)

    # --- what the job hears

    def taken_over(self) -> bool:
        """Whether the present coordinator has the lease for its own."""
        return self.job.lease is not None

    @property
    def published(self) -> int:
        return list(self.names.values()).count("published")

    def tell(self, received: h.JobInput, generation: int | None = None) -> None:
        if generation is not None and generation != self.generation:
            return
        before = self.job
        if isinstance(received, h.LeaseAcquired):
            self.told.add(received.epoch)
        self.job, wanted = step_job(before, received, self.moment())
        self.carry_out(wanted, received)
        if self.random.random() < 0.7 or not self.job.running:
            self.recorded = self.job
        self.invariants(before)

    def invariants(self, before: BackupJob) -> None:
        job = self.job
        times = [event.at_ms for event in job.events]
        assert times == sorted(times), "history out of order"
        assert job.events[: len(before.events)] == before.events, "history was rewritten"
        assert job.lease is None or job.step in LEASE_HOLDING_STEPS
        assert job.lease is None or job.lease.epoch == job.epoch
        assert job.attempt <= POLICY.attempts
        assert before.running or job.step is BackupStep.DONE, "a job that ended came back"
        if job.lease is not None and not job.keep_serving and job.step in LEASE_HOLDING_STEPS:
            # A tick may be late, and what it asks for takes its time.
            assert self.now - job.progress_at <= POLICY.lease_ms + 1_000, "kept drained for a job that does not get on"
        if not job.running:
            assert job.verdict is not None
            assert (job.failure is None) == (job.verdict is JobOutcome.SUCCEEDED)
            assert job.verdict is not JobOutcome.SUCCEEDED or self.published == 1

    def run(self) -> None:
        give_up = self.now + 600_000
        while self.queue or self.job.running:
            wake = compute_wake_ms(self.job) if self.job.running else None
            if self.queue and (wake is None or self.queue[0][0] <= wake):
                at, _, action = heapq.heappop(self.queue)
                self.now = max(self.now, at)
                action()
            elif wake is not None:
                self.now = max(self.now, wake + self.random.choice([0, 0, 3, 700]))
                before = self.job
                self.tell(h.TimePassed())
                assert self.job != before, "a tick that changes nothing would be asked for again at once"
            assert self.now < give_up, "the job does not end"
        uncertain = any("it is unknown whether" in event.text for event in self.job.events)
        if self.published and not uncertain:
            assert self.job.verdict is JobOutcome.SUCCEEDED, "a snapshot is there of a job that has not made it"
        if self.interrupted:
            # A lease of a dead coordinator expires by itself.
            return
        assert self.told <= self.released, "a lease was granted and never given back"
        assert self.granted <= self.told | self.released or self.release_by_owner, "a lease was forgotten"
