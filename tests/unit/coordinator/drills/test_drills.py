"""Restore drills with their client and policies, on an in-process cluster with a fake clock."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from dev.harness.archives import make_change, publish_empty_snapshot, write_archive
from dev.harness.waiting import async_until
from quiesce import errors
from quiesce.client import AsyncCoordinator
from quiesce.client.coordinator.backups import AsyncDrills
from quiesce.client.coordinator.calls import remove_version_mark
from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.records.changes import ChangePosition
from quiesce.v1 import drills_pb2_grpc, jobs_pb2_grpc
from quiesce.v1.access_pb2 import ROLE_ADMIN, ROLE_OPERATOR
from quiesce.v1.drill_job_pb2 import Assertion
from quiesce.v1.drills_pb2 import RunDrillRequest
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED, Job
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce.v1.policies_pb2 import GetPolicyRequest
from quiesce.v1.users_pb2 import User
from quiesce_cli.json_forms import format_enum
from quiesce_coordinator.api.jobs import DrillsService, JobsService
from quiesce_coordinator.api.policies import PoliciesService, policy_to_message
from quiesce_coordinator.jobs.drill.drill import DrillTimeouts
from quiesce_coordinator.jobs.drill.drill_handler import DrillHandler, build_drill_job
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.scheduling.scheduler import Scheduler
from quiesce_coordinator.upkeep.queue import WorkQueue
from quiesce_coordinator.upkeep.results import UpkeepResults
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.maintenance.summary import read_verified_times
from quiesce_core.repository.storage.storage import format_manifest_name
from quiesce_core.server.access import CALLER, Caller
from tests.support.cluster import CLUSTER_ID, InProcessCluster
from tests.support.cluster.network import MemoryServer
from tests.support.coordinator.drills import SNAPSHOT_INDEX, FakeTemporaryCluster, put_snapshot
from tests.support.coordinator.parts import (
    AnyRepositories,
    LeadingJobs,
    make_context,
    make_statement_search,
    new_repository,
)
from tests.support.coordinator.specs import make_spec
from tests.support.nodes.changes import set_change_log
from tests.support.nodes.entries import command

HOUR = 3_600_000
START = 1_795_000_000_000 // HOUR * HOUR


class Coordinator:
    """The drills of one coordinator; `time_ms` is its clock for schedules."""

    def __init__(self, cluster: InProcessCluster, repository: str, name: str = "one") -> None:
        self.cluster = cluster
        self.time_ms = START + 1
        self.repository = repository
        self.temporary = FakeTemporaryCluster()
        self.context = make_context(cluster, AnyRepositories(repository), lambda: self.time_ms)
        handler = DrillHandler(
            cluster.async_client,
            self.context.repositories,
            make_statement_search(cluster, self.context.repositories),
            lambda: self.temporary,
            DrillTimeouts(),
        )
        self.leading = LeadingJobs(cluster, name=name, other_handlers=[handler])
        self.jobs, self.policies = self.leading.jobs, self.context.policies
        self.scheduler = Scheduler(
            self.context.policies, self.context.repositories, self.jobs, self.context.clock, lambda *_: None
        )

    async def start_drill(self) -> str:
        return await self.jobs.start(build_drill_job(RunDrillRequest(snapshot_id="s1")))

    async def start(self) -> None:
        self.leading.start(self.scheduler.run)
        await self.jobs.ready.wait()

    def set_time(self, time_ms: int) -> None:
        self.time_ms = time_ms
        self.scheduler.wake()

    async def add(self, **changes: object) -> None:
        """Keep a policy that drills every hour, and has the snapshot s1."""
        policy = BackupPolicy.from_spec(make_spec("hourly", cron="0 0 1 1 *", drill={"every_ms": HOUR}), self.time_ms)
        await self.policies.put(None, replace(policy, **{"last_snapshot_id": "s1", **changes}))
        self.scheduler.wake()

    async def policy(self) -> BackupPolicy:
        return (await self.policies.find_policy("hourly")).value

    def verified(self) -> dict[str, int]:
        return read_verified_times(open_repository(self.repository), ["s1"])


@pytest.fixture
def repository(tmp_path: Path) -> str:
    location = new_repository(tmp_path)
    put_snapshot(location, "s1")
    return location


@pytest.fixture
async def coordinator(repository: str) -> AsyncIterator[Coordinator]:
    made = Coordinator(InProcessCluster(), repository)
    await made.start()
    yield made
    await made.leading.stop()


@contextlib.asynccontextmanager
async def serving(coordinator: Coordinator) -> AsyncIterator[AsyncDrills]:
    server = MemoryServer()

    class ForwardedDrills(DrillsService):
        def Run(self, request, context):  # noqa: N802
            # The forwarder does this in a whole coordinator.
            remove_version_mark(request)
            return super().Run(request, context)

    service = ForwardedDrills(coordinator.jobs, coordinator.scheduler)
    jobs_pb2_grpc.add_JobsServicer_to_server(JobsService(coordinator.jobs), server.grpc)
    drills_pb2_grpc.add_DrillsServicer_to_server(service, server.grpc)
    async with AsyncCoordinator(server.address) as client:
        try:
            yield client.drills
        finally:
            server.close()


async def wait_for_outcomes(coordinator: Coordinator, outcomes: list[str]) -> None:
    """Wait until the drills, the latest first, have come to these outcomes, and no policy waits for one."""

    async def have_ended() -> bool:
        actual = [format_enum(drill, "state") for drill in await coordinator.jobs.list_jobs()]
        policies = [entry.value for entry in await coordinator.policies.load_all()]
        return actual == outcomes and not any(policy.drills and policy.drills.table.running for policy in policies)

    await async_until(have_ended, every_s=0.2)


async def run_drill(client: AsyncDrills, snapshot_id: str = "", policy: str = "") -> Job:
    drill = await client.run(snapshot_id, policy=policy)
    return (await drill.wait()).proto


async def test_drill_verifies_its_snapshot_and_is_listed(coordinator: Coordinator) -> None:
    async with serving(coordinator) as client:
        last = await run_drill(client)
        assert (last.state, last.snapshot_id) == (JOB_STATE_SUCCEEDED, "s1")
        assert (last.drill.records, last.drill.index_entries, last.drill.links, last.drill.dangling_links) == (
            10,
            3,
            4,
            1,
        )
        assert [part.step for part in last.drill.parts][-1] == "clean"
        assert coordinator.temporary.calls == ["start", "restore", "count", "stop", "check", "clean"]
        assert [drill.id for drill in await client.list()] == [last.id]
        assert last.started_ms <= coordinator.verified()["s1"] <= last.ended_ms


async def test_a_failed_drill_raises_its_error_and_unverifies_a_damaged_snapshot(
    coordinator: Coordinator,
) -> None:
    temporary = coordinator.temporary
    async with serving(coordinator) as client:
        await run_drill(client, "s1")
        temporary.fail = {"start": errors.NoSpaceForDrill(snapshot_id="s1", needed="9", path="/", free="1")}
        with pytest.raises(errors.NoSpaceForDrill):
            await run_drill(client, "s1")
        # The machine's fault, not the snapshot's.
        assert coordinator.verified()
        await asyncio.sleep(1)
        temporary.fail = {"restore": errors.DamagedObject(object="packs/aa", repository="r", detail="x")}
        with pytest.raises(errors.DamagedObject):
            await run_drill(client, "s1")
        assert coordinator.verified() == {}
        temporary.fail = {}
        temporary.check_result = replace(temporary.check_result, content_id="another")
        with pytest.raises(errors.DrillFailed, match="content id is another"):
            await run_drill(client, "s1")
        with pytest.raises(errors.UnknownSnapshot):
            await run_drill(client, "s9")
        assert temporary.alive == 0


@pytest.mark.extended
@pytest.mark.parametrize(
    ("cluster_id", "has_continuous_backup", "should_wait"),
    [
        pytest.param(CLUSTER_ID, True, True, id="this cluster still archives"),
        pytest.param(CLUSTER_ID, False, False, id="this cluster has stopped archiving"),
        pytest.param("another", False, True, id="another cluster may still archive"),
    ],
)
async def test_drill_waits_for_the_archive_unless_its_cluster_has_stopped_archiving(
    coordinator: Coordinator, repository: str, cluster_id: str, *, has_continuous_backup: bool, should_wait: bool
) -> None:
    put_snapshot(repository, "s2", cluster_id)
    Archive(open_repository(repository), cluster_id).start(ChangePosition(SNAPSHOT_INDEX), START)
    coordinator.cluster.apply(set_change_log(enabled=has_continuous_backup))
    async with serving(coordinator) as client:
        await run_drill(client, "s2")
    # The replay tests show that `prove_snapshot` waits unless this field is set.
    [task] = coordinator.temporary.proof_tasks
    assert task.is_archiving_off is not should_wait


async def test_only_one_drill_runs_across_coordinators(coordinator: Coordinator, repository: str) -> None:
    coordinator.temporary.gate.clear()
    drill_id = await coordinator.start_drill()
    with pytest.raises(errors.DrillRunning, match=drill_id):
        await coordinator.start_drill()
    other = Coordinator(coordinator.cluster, repository, "two")
    other.leading.start()
    with pytest.raises(errors.CoordinatorNotLeader):
        await other.start_drill()


async def test_policy_is_drilled_when_due_and_reports_verification_age(coordinator: Coordinator) -> None:
    await coordinator.add()
    message = policy_to_message(await coordinator.policy(), UpkeepResults(), START + 1)
    assert not message.HasField("verified_age_ms")
    assert message.drill.next_ms == START + HOUR
    coordinator.set_time(START + HOUR - 1)
    await asyncio.sleep(0.1)
    assert await coordinator.jobs.list_jobs() == []
    coordinator.set_time(START + HOUR + 5)
    await wait_for_outcomes(coordinator, ["succeeded"])
    [drill] = await coordinator.jobs.list_jobs()
    message = policy_to_message(await coordinator.policy(), UpkeepResults(), drill.ended_ms + HOUR - 5)
    assert message.last_verified_ms == drill.ended_ms
    assert message.verified_age_ms == HOUR - 5
    assert not message.alarm
    coordinator.set_time(START + 2 * HOUR)
    await wait_for_outcomes(coordinator, ["succeeded", "succeeded"])


async def test_failed_drill_raises_alarm_until_next_success(coordinator: Coordinator) -> None:
    await coordinator.add()
    coordinator.temporary.fail = {"restore": errors.DamagedObject(object="packs/aa", repository="r", detail="x")}
    coordinator.set_time(START + HOUR)
    await wait_for_outcomes(coordinator, ["failed"])
    policy = await coordinator.policy()
    assert policy_to_message(policy, UpkeepResults(), START).alarm
    message = policy_to_message(policy, UpkeepResults(), coordinator.time_ms)
    assert "packs/aa" in message.drill.last_error
    assert any("ALARM" in event.text for event in policy.events)
    # Its backups are not at fault.
    assert policy.backups.table.failures == 0
    coordinator.temporary.fail = {}
    coordinator.set_time(START + 2 * HOUR)
    await wait_for_outcomes(coordinator, ["succeeded", "failed"])
    assert not policy_to_message((await coordinator.policy()), UpkeepResults(), START).alarm


async def test_manual_drill_counts_for_its_policy(coordinator: Coordinator) -> None:
    await coordinator.add(spec=make_spec("hourly", cron="0 0 1 1 *"), drills=None)
    async with serving(coordinator) as client:
        await run_drill(client, policy="hourly")
        await wait_for_outcomes(coordinator, ["succeeded"])
        assert policy_to_message(await coordinator.policy(), UpkeepResults(), coordinator.time_ms).last_verified_ms
        with pytest.raises(errors.InvalidRequest):
            await run_drill(client, "s1", policy="hourly")
        with pytest.raises(errors.UnknownPolicy):
            await run_drill(client, policy="nobody")


async def test_drill_of_a_point_in_time_verifies_no_snapshot(coordinator: Coordinator, repository: str) -> None:
    opened = open_repository(repository)
    publish_empty_snapshot(opened, CLUSTER_ID, 1, policy="hourly")
    write_archive(opened, CLUSTER_ID, [make_change(2), make_change(3)], after=ChangePosition(1))
    coordinator.temporary.counts = {}
    coordinator.temporary.check_result = replace(coordinator.temporary.check_result, records={})
    spec = make_spec("hourly", cron="0 0 1 1 *", assertions=[Assertion(database="people", query="SELECT true")])
    await coordinator.add(spec=spec, drills=None)
    async with serving(coordinator) as client:
        coordinator.cluster.apply(command(raise_level=ClusterLevel(level=5, version="test")))
        with pytest.raises(errors.LevelTooLow):
            await client.run(at="2")
        coordinator.cluster.apply(command(raise_level=ClusterLevel(level=6, version="test")))
        for policy in ("", "hourly"):
            job = (await (await client.run(at="2", policy=policy)).wait()).proto
            assert job.drill.origin.position == coordinator.temporary.until == ChangePosition(2).to_message()
            assert ("assert" in coordinator.temporary.calls) is bool(policy)
        with pytest.raises(errors.OutsideRecoveryWindow):
            await client.run(at="9")
        await coordinator.add(spec=make_spec("unused", cron="0 0 1 1 *"), drills=None)
        with pytest.raises(errors.UnknownSnapshot, match="of policy unused"):
            await client.run(at="2", policy="unused")
    assert not read_verified_times(opened, [job.snapshot_id])
    assert (await coordinator.policy()).drills is None


async def test_a_policy_without_snapshot_has_nothing_to_drill(coordinator: Coordinator) -> None:
    await coordinator.add(last_snapshot_id="")
    coordinator.set_time(START + HOUR)

    async def noted() -> bool:
        return any("no snapshot" in event.text for event in (await coordinator.policy()).events)

    await async_until(noted)
    policy = await coordinator.policy()
    assert policy.drills is not None
    assert not policy.drills.table.running
    assert not policy_to_message(policy, UpkeepResults(), START).alarm
    async with serving(coordinator) as client:
        with pytest.raises(errors.UnknownSnapshot):
            await run_drill(client, policy="hourly")


@pytest.mark.parametrize("name", ["one", "standby"])
async def test_drill_of_crashed_coordinator_is_repeated_by_successor(
    coordinator: Coordinator, repository: str, name: str
) -> None:
    await coordinator.add()
    coordinator.temporary.gate.clear()
    coordinator.set_time(START + HOUR)
    await coordinator.temporary.restoring.wait()
    await coordinator.leading.die()
    following = Coordinator(coordinator.cluster, repository, name)
    following.time_ms = START + HOUR + 10
    await following.start()
    # Do not list the jobs yet, because that could hide that the leader missed the orphaned drill.
    await async_until(following.verified)
    await wait_for_outcomes(following, ["succeeded"])
    assert not policy_to_message((await following.policy()), UpkeepResults(), START).alarm


async def test_stopped_coordinator_cleans_up_and_leaves_its_drill(coordinator: Coordinator) -> None:
    coordinator.temporary.gate.clear()
    drill_id = await coordinator.start_drill()
    await coordinator.temporary.restoring.wait()
    await coordinator.jobs.stop(4.0)
    assert is_unfinished(await coordinator.jobs.find_job(drill_id))
    assert coordinator.temporary.alive == 0
    # With this error, the call is forwarded to the next leader.
    with pytest.raises(errors.CoordinatorNotLeader):
        await coordinator.start_drill()


def test_drill_schedule_is_validated_like_backup_schedule() -> None:
    assert not make_spec(every_ms=HOUR).HasField("drill")
    assert make_spec(every_ms=HOUR, drill={"cron": "30 4 * * 0"}).drill.schedule.cron == "30 4 * * 0"
    for bad in ({"cron": "at noon"}, {"every_ms": 5}, {}, {"every_ms": HOUR, "retries": 99}):
        with pytest.raises(errors.InvalidRequest):
            make_spec(every_ms=HOUR, drill=bad)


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
            await run_drill(client)
        assert await client.list() == []
        # With a snapshot of this cluster, `latest` means its history.
        repository.publish_manifest(msgspec.structs.replace(manifest, snapshot_id="own", cluster_id="c1"))
        assert (await run_drill(client)).snapshot_id == "own"


@pytest.mark.parametrize(
    ("role", "databases", "queries"),
    [(ROLE_OPERATOR, [], ["hidden"]), (ROLE_ADMIN, ["other"], []), (ROLE_ADMIN, ["shop"], ["SELECT secret"])],
)
async def test_only_readers_see_the_query_of_an_assertion(
    coordinator: Coordinator, role: int, databases: list[str], queries: list[str]
) -> None:
    assertions = (Assertion(database="shop", query="SELECT secret"),)
    await coordinator.add(spec=make_spec("hourly", cron="0 0 1 1 *", assertions=assertions))
    service = PoliciesService(
        coordinator.context, WorkQueue(coordinator.context), coordinator.scheduler, admit=nullcontext
    )
    CALLER.set(Caller.from_user(User(roles=[role], databases=databases)))
    policy = await service.Get(GetPolicyRequest(name="hourly"), None)
    assert [assertion.query for assertion in policy.spec.assertions] == queries
