"""Drills with their client and policies, on the cluster in one process, by a clock that the test moves."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from coordinator.jobs.backup.model import ClockReading
from coordinator.jobs.drill.drills import HEARTBEAT_TIMEOUT_MS, RestoreDrills

from coordinator.api.policies import (
    DrillsService,
    PoliciesService,
    policy_to_message,
    spec_from_message,
)
from coordinator.jobs.drill.assertions import DrillAssertion
from coordinator.jobs.drill.drill import DrillOutcome, DrillTimeouts
from coordinator.policies.policies import BackupPolicy
from coordinator.policies.store import PolicyStore
from coordinator.state.scratch import ScratchDirectory
from coordinator.upkeep.scheduler import Scheduler
from quiesce import errors
from quiesce.client import AsyncDrills as Client
from quiesce.v1 import drill_pb2, drill_pb2_grpc, policy_pb2
from quiesce.v1.access_pb2 import ROLE_ADMIN, ROLE_OPERATOR, User
from quiesce.v1.policy_pb2 import GetPolicyRequest
from quiesce_core.repository import open_repository
from quiesce_core.repository.storage import format_manifest_name
from quiesce_core.repository.summary import read_verified_times
from quiesce_core.server.access import CALLER, Caller
from scripts.harness.waiting import async_until
from tests.support.cluster import InProcessCluster
from tests.support.cluster.network import MemoryServer
from tests.support.coordinator.drills import FakeTemporaryCluster, NoRuns, put_snapshot, release_file_locks
from tests.support.coordinator.parts import AnyRepositories, list_coordinator_tasks, new_repository
from tests.support.coordinator.specs import make_spec

HOUR = 3_600_000
START = 1_795_000_000_000 // HOUR * HOUR


class Coordinator:
    """The drills of one coordinator; `time_ms` is its clock for schedules, `owner` its place."""

    def __init__(self, cluster: InProcessCluster, repository: str, scratch: Path, owner: str = "here") -> None:
        self.cluster = cluster
        self.time_ms = START + 1
        self.repository = repository
        self.temporary = FakeTemporaryCluster()
        self.scratch = ScratchDirectory(scratch, "drill")
        numbers = iter(range(1, 1_000))
        self.drills = RestoreDrills(
            client=cluster.async_client,
            repositories=AnyRepositories(),
            scratch=self.scratch,
            make_cluster=lambda: self.temporary,
            timeouts=DrillTimeouts(),
            clock=lambda: ClockReading(int(asyncio.get_running_loop().time() * 1000), self.time_ms),
            new_id=lambda: f"drill-{next(numbers)}",
            owner=owner,
            check_is_leader=lambda: None,
        )
        self.policies = PolicyStore(cluster.async_client)
        self.scheduler = Scheduler(
            jobs=NoRuns(ready=True),
            drills=self.drills,
            policies=self.policies,
            clock=lambda: self.time_ms,
            locate=lambda name: name or repository,
            find_stall=lambda _: asyncio.sleep(0),
        )
        self.tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        await self.drills.make_ready()
        self.tasks.append(asyncio.create_task(self.scheduler.run()))

    def set_time(self, time_ms: int) -> None:
        self.time_ms = time_ms
        self.scheduler.wake()

    async def add(self, **changes: object) -> None:
        """Keep a policy that drills every hour, and has the snapshot s1."""
        policy = BackupPolicy.from_spec(make_spec("hourly", cron="0 0 1 1 *", drill={"every_ms": HOUR}), self.time_ms)
        await self.policies.add_policy(replace(policy, **{"last_snapshot_id": "s1", **changes}))  # type: ignore[arg-type]
        self.scheduler.wake()

    async def policy(self) -> BackupPolicy:
        return (await self.policies.find_policy("hourly")).value

    def verified(self) -> dict[str, int]:
        return read_verified_times(open_repository(self.repository), ["s1"])

    async def crash(self) -> None:
        """End all coordinators without cleaning up."""
        for task in list_coordinator_tasks():
            task.cancel()
        await asyncio.sleep(0)


@pytest.fixture
def repository(tmp_path: Path) -> str:
    location = new_repository(tmp_path)
    put_snapshot(location, "s1")
    return location


@pytest.fixture
async def coordinator(repository: str, tmp_path: Path) -> AsyncIterator[Coordinator]:
    made = Coordinator(InProcessCluster(), repository, tmp_path / "scratch")
    await made.start()
    yield made
    await made.drills.stop(4.0)
    for task in made.tasks:
        task.cancel()


@contextlib.asynccontextmanager
async def serving(coordinator: Coordinator) -> AsyncIterator[Client]:
    server = MemoryServer()
    service = DrillsService(
        drills=coordinator.drills,
        scheduler=coordinator.scheduler,
        locate=lambda name: name or coordinator.repository,
    )
    drill_pb2_grpc.add_DrillsServicer_to_server(service, server.grpc)
    async with Client(server.address) as client:
        try:
            yield client
        finally:
            server.close()


async def get_outcome(coordinator: Coordinator, drill_id: str) -> str:
    drill = await coordinator.drills.find(drill_id)
    return drill.outcome if drill else ""


async def wait_for_outcomes(coordinator: Coordinator, outcomes: list[str]) -> None:
    """Wait until the drills, the latest first, have come to these outcomes, and no policy waits for one."""

    async def have_ended() -> bool:
        actual = [str(drill.outcome) for drill in await coordinator.drills.list(0)]
        policies = [entry.value for entry in await coordinator.policies.load_all()]
        return actual == outcomes and not any(policy.drills and policy.drills.table.running for policy in policies)

    await async_until(have_ended, every_s=0.2)


async def test_drill_verifies_streams_progress_and_is_listed(coordinator: Coordinator) -> None:
    async with serving(coordinator) as client:
        answers = [answer async for answer in client.run()]
        last = answers[-1].drill
        assert (last.outcome, last.snapshot_id) == (drill_pb2.DRILL_OUTCOME_VERIFIED, "s1")
        assert (last.records, last.index_entries, last.links, last.dangling_links) == (10, 3, 4, 1)
        assert [part.step for part in last.parts][-1] == "clean"
        assert coordinator.temporary.calls == ["start", "restore", "count", "stop", "check", "clean"]
        assert [drill.id for drill in await client.list()] == [last.id]
        assert coordinator.verified() == {"s1": START + 1}


async def test_a_failed_drill_raises_its_error_and_unverifies_a_damaged_snapshot(
    coordinator: Coordinator,
) -> None:
    temporary = coordinator.temporary
    async with serving(coordinator) as client:
        _ = [answer async for answer in client.run("s1")]
        temporary.fail = {"start": errors.NoSpaceForDrill(snapshot_id="s1", needed="9", path="/", free="1")}
        with pytest.raises(errors.NoSpaceForDrill):
            _ = [answer async for answer in client.run("s1")]
        # The machine's fault, not the snapshot's.
        assert coordinator.verified()
        coordinator.time_ms += 1_000
        temporary.fail = {"restore": errors.DamagedObject(object="packs/aa", repository="r", detail="x")}
        with pytest.raises(errors.DamagedObject):
            _ = [answer async for answer in client.run("s1")]
        assert coordinator.verified() == {}
        temporary.fail = {}
        temporary.check_result = replace(temporary.check_result, content_id="another")
        with pytest.raises(errors.DrillFailed, match="content id is another"):
            _ = [answer async for answer in client.run("s1")]
        with pytest.raises(errors.UnknownSnapshot):
            _ = [answer async for answer in client.run("s9")]
        assert temporary.alive == 0


async def test_only_one_drill_runs_across_coordinators(
    coordinator: Coordinator, repository: str, tmp_path: Path
) -> None:
    coordinator.temporary.gate.clear()
    running = await coordinator.drills.start(repository, "s1")
    with pytest.raises(errors.DrillRunning) as refused:
        await coordinator.drills.start(repository, "s1")
    assert refused.value.fields["drill_id"] == running.drill.id
    other = Coordinator(coordinator.cluster, repository, tmp_path / "other", owner="there")
    await other.start()
    with pytest.raises(errors.DrillRunning):
        await other.drills.start(repository, "s1")
    # A coordinator that is silent for long counts as dead. If it still runs, it notices this, and stops its drill.
    other.time_ms += HEARTBEAT_TIMEOUT_MS + 1
    await other.drills.start(repository, "s1")
    running.recorder.record_state(running.drill)
    await async_until(lambda: not running.drill.running)
    assert running.drill.outcome is DrillOutcome.INTERRUPTED
    assert coordinator.temporary.alive == 0
    await other.drills.stop(4.0)
    for task in other.tasks:
        task.cancel()


async def test_policy_is_drilled_when_due_and_reports_verification_age(coordinator: Coordinator) -> None:
    await coordinator.add()
    message = policy_to_message(await coordinator.policy(), START + 1)
    assert not message.HasField("verified_age_ms")
    assert message.drill.next_ms == START + HOUR
    coordinator.set_time(START + HOUR - 1)
    await asyncio.sleep(0.1)
    assert await coordinator.drills.list(0) == []
    coordinator.set_time(START + HOUR + 5)
    await wait_for_outcomes(coordinator, ["verified"])
    message = policy_to_message(await coordinator.policy(), START + 2 * HOUR)
    assert message.last_verified_ms == START + HOUR + 5
    assert message.verified_age_ms == HOUR - 5
    assert not message.alarm
    coordinator.set_time(START + 2 * HOUR)
    await wait_for_outcomes(coordinator, ["verified", "verified"])


async def test_failed_drill_raises_alarm_until_next_success(coordinator: Coordinator) -> None:
    await coordinator.add()
    coordinator.temporary.fail = {"restore": errors.DamagedObject(object="packs/aa", repository="r", detail="x")}
    coordinator.set_time(START + HOUR)
    await wait_for_outcomes(coordinator, ["failed"])
    policy = await coordinator.policy()
    assert policy.alarm
    message = policy_to_message(policy, coordinator.time_ms)
    assert "packs/aa" in message.drill.last_error
    assert any("ALARM" in event.text for event in policy.events)
    # Its backups are not at fault.
    assert policy.backups.table.failures == 0
    coordinator.temporary.fail = {}
    coordinator.set_time(START + 2 * HOUR)
    await wait_for_outcomes(coordinator, ["verified", "failed"])
    assert not (await coordinator.policy()).alarm


async def test_manual_drill_counts_for_its_policy(coordinator: Coordinator) -> None:
    await coordinator.add(spec=make_spec("hourly", cron="0 0 1 1 *"), drills=None)
    async with serving(coordinator) as client:
        _ = [answer async for answer in client.run(policy="hourly")]
        await wait_for_outcomes(coordinator, ["verified"])
        assert policy_to_message(await coordinator.policy(), coordinator.time_ms).last_verified_ms
        with pytest.raises(errors.InvalidRequest):
            _ = [answer async for answer in client.run("s1", policy="hourly")]
        with pytest.raises(errors.UnknownPolicy):
            _ = [answer async for answer in client.run(policy="nobody")]


async def test_a_policy_without_snapshot_has_nothing_to_drill(coordinator: Coordinator) -> None:
    await coordinator.add(last_snapshot_id="")
    coordinator.set_time(START + HOUR)

    async def noted() -> bool:
        return any("no snapshot" in event.text for event in (await coordinator.policy()).events)

    await async_until(noted)
    policy = await coordinator.policy()
    assert policy.drills is not None
    assert not policy.drills.table.running
    assert not policy.alarm
    async with serving(coordinator) as client:
        with pytest.raises(errors.UnknownSnapshot):
            _ = [answer async for answer in client.run(policy="hourly")]


async def test_drill_of_crashed_coordinator_is_repeated_by_successor(
    coordinator: Coordinator, repository: str, tmp_path: Path
) -> None:
    await coordinator.add()
    coordinator.temporary.gate.clear()
    coordinator.set_time(START + HOUR)
    await asyncio.wait_for(coordinator.temporary.restoring.wait(), 10)
    left = coordinator.scratch.create()
    await coordinator.crash()
    release_file_locks(coordinator.scratch.path)

    following = Coordinator(coordinator.cluster, repository, coordinator.scratch.path)
    following.time_ms = START + HOUR + 10
    await following.start()
    assert not left.exists()

    async def policy_knows() -> bool:
        drills = (await following.policy()).drills
        return drills is not None and drills.table.retry_at_ms > 0

    await async_until(policy_knows)
    assert not (await following.policy()).alarm
    following.set_time(START + HOUR + 61_000)
    await wait_for_outcomes(following, ["verified", "interrupted"])
    await following.drills.stop(4.0)
    for task in following.tasks:
        task.cancel()


async def test_stopped_coordinator_cleans_up_and_records_interruption(
    coordinator: Coordinator, repository: str
) -> None:
    coordinator.temporary.gate.clear()
    running = await coordinator.drills.start(repository, "s1")
    await asyncio.wait_for(coordinator.temporary.restoring.wait(), 10)
    await coordinator.drills.stop(4.0)
    assert await get_outcome(coordinator, running.drill.id) == "interrupted"
    assert coordinator.temporary.alive == 0
    with pytest.raises(errors.Unavailable):
        await coordinator.drills.start(repository, "s1")


def test_drill_schedule_is_validated_like_backup_schedule() -> None:
    spec = policy_pb2.PolicySpec(name="n", schedule=policy_pb2.Schedule(every_ms=HOUR))
    assert spec_from_message(spec).drill is None
    spec.drill.schedule.cron = "30 4 * * 0"
    made = spec_from_message(spec)
    assert made.drill == DrillSpec(cron="30 4 * * 0")
    policy = BackupPolicy.from_spec(made, START)
    assert spec_from_message(policy_to_message(policy, START).spec) == made
    for bad in ({"cron": "at noon"}, {"every_ms": 5}, {}, {"every_ms": HOUR, "retries": 99}):
        with pytest.raises(errors.InvalidRequest):
            DrillSpec(**bad)  # type: ignore[arg-type]


async def test_ambiguous_latest_is_rejected_without_failed_drill(coordinator: Coordinator) -> None:
    repository = open_repository(coordinator.repository)
    manifest = repository.read_manifest("s1")
    repository.objects.delete(format_manifest_name("s1"))
    for cluster_id in ("one", "another"):
        repository.publish_manifest(
            msgspec.structs.replace(manifest, snapshot_id=cluster_id, cluster_id=cluster_id, cluster_name=cluster_id)
        )
    async with serving(coordinator) as client:
        with pytest.raises(errors.SeveralClusters):
            _ = [answer async for answer in client.run()]
        assert await client.list() == []
        # With a snapshot of this cluster, `latest` means its history.
        repository.publish_manifest(msgspec.structs.replace(manifest, snapshot_id="own", cluster_id="c1"))
        assert [answer async for answer in client.run()][-1].drill.snapshot_id == "own"


@pytest.mark.parametrize("owner", ["here", "standby"])
async def test_scheduler_finds_drill_of_dead_coordinator_ended(
    coordinator: Coordinator, repository: str, tmp_path: Path, owner: str
) -> None:
    standby = Coordinator(coordinator.cluster, repository, tmp_path / "standby", owner)
    await standby.drills.make_ready()
    coordinator.temporary.gate.clear()
    running = await coordinator.drills.start(repository, "s1")
    await asyncio.wait_for(coordinator.temporary.restoring.wait(), 10)
    await coordinator.crash()
    # The scheduler calls only `find`. `list` would hide the fault.
    assert (await standby.drills.find(running.drill.id)).running
    standby.time_ms += HEARTBEAT_TIMEOUT_MS + 1
    assert (await standby.drills.find(running.drill.id)).outcome == "interrupted"


@pytest.mark.parametrize(
    ("role", "databases", "query"),
    [(ROLE_OPERATOR, [], "hidden"), (ROLE_ADMIN, ["other"], "hidden"), (ROLE_ADMIN, ["shop"], "SELECT secret")],
)
async def test_only_readers_see_the_query_of_an_assertion(
    coordinator: Coordinator, role: int, databases: list[str], query: str
) -> None:
    assertions = (DrillAssertion("shop", "SELECT secret"),)
    await coordinator.add(spec=make_spec("hourly", cron="0 0 1 1 *", assertions=assertions))
    service = PoliciesService(
        policies=coordinator.policies, scheduler=coordinator.scheduler, clock=lambda: START, locate=str, lock_days=None
    )
    CALLER.set(Caller.from_user(User(roles=[role], databases=databases)))
    policy = await service.Get(GetPolicyRequest(name="hourly"), None)
    assert policy.spec.assertions[0].query == query
