"""Backup policies and their client, on an in-process cluster with a fake clock."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

from dev.harness.waiting import async_until
from quiesce import errors, models
from quiesce.client.coordinator.policies import AsyncPolicies
from quiesce.errors import InvalidRequest, PolicyExists, UnknownPolicy, UnknownRepository
from quiesce.records import create, decode_document, encode_document
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.conversion import to_datetime, to_protos
from quiesce.v1 import jobs_pb2, policies_pb2
from quiesce_coordinator.scheduling.policies import BackupPolicy, PolicyRuns
from quiesce_coordinator.scheduling.spec import normalize_spec
from quiesce_coordinator.scheduling.store import POLICIES, PolicyStore
from quiesce_coordinator.scheduling.timetable import Timetable
from quiesce_coordinator.scheduling.timing import Cron
from quiesce_core.snapshot.manifest import PolicyDocument
from tests.support.cluster.backups import BackupCluster
from tests.support.coordinator.parts import AnyRepositories, make_draft, new_repository
from tests.support.coordinator.policies import HOUR, MINUTE, START, Coordinator, list_job_ids, serving, wait_for_jobs
from tests.support.coordinator.specs import make_spec

pytestmark = pytest.mark.extended

VIRTUAL_TIME = True


async def create_from_spec(client: AsyncPolicies, spec: policies_pb2.PolicySpec) -> models.Policy:
    """Send any message, as a client in another language can."""
    return models.Policy.from_proto(await client._call(rpc.Policies.Create(spec=spec)))  # noqa: SLF001


async def update_from_spec(
    client: AsyncPolicies, name: str, spec: policies_pb2.PolicySpec, paths: list[str]
) -> models.Policy:
    return models.Policy.from_proto(
        await client._call(rpc.Policies.Update(name=name, spec=spec, fields={"paths": paths}, confirm=True))  # noqa: SLF001
    )


def make_policy_spec(name: str = "hourly", **fields: object) -> policies_pb2.PolicySpec:
    retry_pause_ms = fields.pop("retry_pause_ms", 0)
    schedule = policies_pb2.Schedule(every_ms=HOUR, retry_pause_ms=retry_pause_ms, **fields)
    return policies_pb2.PolicySpec(name=name, schedule=schedule)


@pytest.fixture
def cluster(tmp_path: Path) -> BackupCluster:
    return BackupCluster(tmp_path)


@pytest.fixture
async def running(cluster: BackupCluster, tmp_path: Path) -> AsyncIterator[tuple[Coordinator, AsyncPolicies]]:
    coordinator = Coordinator(cluster, new_repository(tmp_path))
    async with serving(coordinator) as client:
        yield coordinator, client.policies


async def test_a_run_starts_when_it_is_due_and_not_before(running: tuple[Coordinator, AsyncPolicies]) -> None:
    coordinator, client = running
    created = (await create_from_spec(client, make_policy_spec())).proto
    assert created.next_ms == START + HOUR
    coordinator.at(START + HOUR - 1)
    await asyncio.sleep(0.1)
    assert await list_job_ids(coordinator) == []
    coordinator.at(START + HOUR + 5)
    [job] = await wait_for_jobs(coordinator, 1)
    found = (await client.get("hourly")).proto
    assert found.job_id == job
    assert (await coordinator.jobs.find_job(job)).policy == "hourly"
    assert found.last_success_ms > 0
    assert found.next_ms == START + 2 * HOUR
    assert found.events[0].text == "created"
    assert "snapshot" in found.events[-1].text
    assert [one.at_ms for one in to_protos(await client.list_next_runs(count=2))] == [
        START + 2 * HOUR,
        START + 3 * HOUR,
    ]
    # Runs of the past, but none from before the policy was created.
    assert [one.at_ms for one in to_protos(await client.list_next_runs(count=2, since=to_datetime(1)))] == [
        START + HOUR,
        START + 2 * HOUR,
    ]
    # The next scheduled run uses the other replica.
    coordinator.at(START + 2 * HOUR)
    assert len(await wait_for_jobs(coordinator, 2)) == 2
    assert coordinator.cluster.drained == [2, 3]


async def test_invalid_policies_are_rejected(running: tuple[Coordinator, AsyncPolicies]) -> None:
    _, client = running
    await create_from_spec(client, make_policy_spec())
    with pytest.raises(PolicyExists):
        await create_from_spec(client, make_policy_spec())
    for wrong in (
        policies_pb2.PolicySpec(name="no schedule"),
        policies_pb2.PolicySpec(name="a", schedule=policies_pb2.Schedule()),
        policies_pb2.PolicySpec(name="a", schedule=policies_pb2.Schedule(cron="at noon")),
        policies_pb2.PolicySpec(name="a", schedule=policies_pb2.Schedule(cron="0 2 * * *", zone="Mars/Base")),
        policies_pb2.PolicySpec(name="a", schedule=policies_pb2.Schedule(every_ms=10)),
        make_policy_spec("a", retries=99),
        make_policy_spec("a", zone="Mars/Base"),
        make_policy_spec("a/b"),
        make_policy_spec(""),
    ):
        with pytest.raises(errors.InvalidRequest):
            await create_from_spec(client, wrong)
    pause = partial(client.update, paused=True)
    resume = partial(client.update, paused=False)
    for call in (client.get, pause, resume, client.delete, client.list_next_runs):
        with pytest.raises(UnknownPolicy):
            await call("nobody")
    assert [policy.spec.name for policy in to_protos(await client.list())] == ["hourly"]
    await client.delete("hourly")
    assert await client.list() == []


def test_midnight_means_daily() -> None:
    message = policies_pb2.PolicySpec(name="a", schedule=policies_pb2.Schedule(cron="@midnight"))
    assert Cron(normalize_spec(message).schedule.cron).fields == Cron("@daily").fields


async def test_update_changes_and_resumes_together_or_not_at_all(running: tuple[Coordinator, AsyncPolicies]) -> None:
    _, client = running
    await create_from_spec(client, make_policy_spec())
    await client.update("hourly", paused=True)
    with pytest.raises(UnknownRepository):
        await client.update("hourly", paused=False, copy_to=["nowhere"])
    assert (await client.update("hourly", keep_last=2, confirm=True)).paused
    policy = await client.update("hourly", paused=False, keep_last=3)
    assert (policy.paused, policy.retention.keep_last) == (False, 3)


async def test_paused_policy_starts_no_runs_and_does_not_catch_up(running: tuple[Coordinator, AsyncPolicies]) -> None:
    coordinator, client = running
    await create_from_spec(client, make_policy_spec())
    assert (await client.update("hourly", paused=True)).proto.next_ms == 0
    coordinator.at(START + 5 * HOUR + 1)
    await asyncio.sleep(0.1)
    assert await client.list_next_runs() == []
    assert (await client.update("hourly", paused=False)).proto.next_ms == START + 6 * HOUR
    await asyncio.sleep(0.1)
    assert await list_job_ids(coordinator) == []
    coordinator.at(START + 6 * HOUR)
    await wait_for_jobs(coordinator, 1)


async def test_due_run_waits_for_an_extra_run(
    running: tuple[Coordinator, AsyncPolicies], cluster: BackupCluster
) -> None:
    coordinator, client = running
    await create_from_spec(client, make_policy_spec(overlap=policies_pb2.OVERLAP_WAIT))
    cluster.worker_may_end.clear()
    job = await coordinator.start_extra_run("hourly")
    await async_until(lambda: cluster.drained)
    coordinator.at(START + HOUR)
    await asyncio.sleep(0.1)
    assert len(cluster.drained) == 1
    cluster.worker_may_end.set()
    assert job in await wait_for_jobs(coordinator, 2)


async def test_overlap_cancel_cancels_running_backup(
    running: tuple[Coordinator, AsyncPolicies], cluster: BackupCluster
) -> None:
    coordinator, client = running
    await create_from_spec(client, make_policy_spec(overlap=policies_pb2.OVERLAP_CANCEL))
    cluster.worker_may_end.clear()
    first = await coordinator.start_extra_run("hourly")
    await async_until(lambda: cluster.drained)
    coordinator.at(START + HOUR)
    await async_until(lambda: len(cluster.drained) == 2)
    cluster.worker_may_end.set()
    await wait_for_jobs(coordinator, 1)
    assert await list_job_ids(coordinator, "cancelled") == [first]


async def test_failed_run_is_retried_then_alarms_until_success(
    running: tuple[Coordinator, AsyncPolicies], cluster: BackupCluster
) -> None:
    coordinator, client = running
    await create_from_spec(client, make_policy_spec(retries=1, retry_pause_ms=MINUTE))
    damaged = errors.DamagedObject(object="packs/1", repository="r", detail="its bytes do not fit its digest")
    cluster.fail["worker"] = [damaged] * 2
    published = coordinator.published
    coordinator.at(START + HOUR)
    await wait_for_jobs(coordinator, 1, "failed")
    policy = (await client.get("hourly")).proto
    assert (policy.failures, policy.alarm) == (1, False)
    assert "packs/1" in policy.last_error
    coordinator.at(START + HOUR + MINUTE)
    await wait_for_jobs(coordinator, 2, "failed")
    policy = (await client.get("hourly")).proto
    assert (policy.failures, policy.alarm) == (2, True)
    assert any(event.text.startswith("ALARM: ") and "consecutive failures: 2)" in event.text for event in policy.events)
    # No further attempt, until the next run.
    coordinator.at(START + HOUR + 30 * MINUTE)
    await asyncio.sleep(0.1)
    assert len(await list_job_ids(coordinator, "failed")) == 2
    assert published == []
    coordinator.at(START + 2 * HOUR)
    await wait_for_jobs(coordinator, 1)
    policy = (await client.get("hourly")).proto
    assert (policy.failures, policy.alarm, policy.last_error) == (0, False, "")
    assert published == ["hourly"]


async def test_a_run_that_cannot_begin_fails(
    running: tuple[Coordinator, AsyncPolicies], cluster: BackupCluster
) -> None:
    coordinator, client = running
    # A run that can never succeed counts as failed.
    wrong = make_policy_spec("wrong")
    wrong.databases.append("atlantis")
    await cluster.async_client.create_database("atlantis")
    await create_from_spec(client, wrong)
    cluster.drop_database("atlantis")
    await coordinator.start_extra_run("wrong")

    async def refused() -> bool:
        return "atlantis" in (await client.get("wrong")).last_error

    await async_until(refused)


async def test_policies_take_turns(running: tuple[Coordinator, AsyncPolicies], cluster: BackupCluster) -> None:
    coordinator, client = running
    cluster.worker_may_end.clear()
    for name in ("a", "b"):
        await create_from_spec(client, make_policy_spec(name))
    await coordinator.start_extra_run("a")
    await async_until(lambda: cluster.drained)
    # The id of a run contains its time.
    coordinator.at(START + MINUTE)
    for name in ("a", "b"):
        await coordinator.start_extra_run(name)
    cluster.worker_may_end.set()
    await wait_for_jobs(coordinator, 3)
    assert [job.policy for job in await coordinator.jobs.list_jobs()] == ["a", "b", "a"]


async def test_repository_that_leaves_the_configuration_does_not_stop_other_policies(
    running: tuple[Coordinator, AsyncPolicies], cluster: BackupCluster
) -> None:
    coordinator, client = running
    cluster.worker_may_end.clear()
    for name in ("a", "b"):
        await create_from_spec(client, make_policy_spec(name))
    await coordinator.start_extra_run("a")
    await async_until(lambda: cluster.drained)
    # As after a takeover by a coordinator with other repositories.
    await coordinator.policies.update_policy(
        "a", lambda policy: replace(policy, spec=make_spec("a", every_ms=HOUR, repository="unknown"))
    )
    await coordinator.start_extra_run("b")
    cluster.worker_may_end.set()
    await wait_for_jobs(coordinator, 2)


async def test_policy_with_unknown_time_zone_is_named(cluster: BackupCluster) -> None:
    store = PolicyStore(cluster.async_client)
    spec = make_spec(name="p", every_ms=HOUR)
    await store.put(None, BackupPolicy.from_spec(spec, START))
    [entry] = await store.list_policies()
    entry.value.spec.schedule.zone = "Lost/Zone"
    await store.compare_and_set(entry, entry.value)
    assert await store.list_policies() == []
    assert "Lost/Zone" in store.unreadable["p"]


async def test_hanging_repository_does_not_delay_other_policies(running: tuple[Coordinator, AsyncPolicies]) -> None:
    coordinator, client = running
    coordinator.repositories.offsite_timeout = asyncio.Event()
    hanging = make_policy_spec("a")
    hanging.repository = "offsite"
    for spec in (hanging, make_policy_spec("b")):
        await create_from_spec(client, spec)
        await coordinator.start_extra_run(spec.name)
    await async_until(lambda: list_job_ids(coordinator, "succeeded"))
    assert [job.policy for job in await coordinator.jobs.list_jobs() if job.ended_ms] == ["b"]
    coordinator.repositories.offsite_timeout.set()
    await wait_for_jobs(coordinator, 1, "failed")
    assert "has not responded" in (await client.get("a")).last_error


@pytest.mark.parametrize("died", ["before the job began", "during the job", "after the job had ended"])
async def test_next_coordinator_continues_run(
    cluster: BackupCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, died: str
) -> None:
    repository = new_repository(tmp_path)
    first = Coordinator(cluster, repository)
    if died == "before the job began":

        async def never(*_: object, **__: object) -> None:
            await asyncio.Event().wait()

        monkeypatch.setattr(first.jobs, "start", never)
    elif died == "during the job":
        cluster.worker_may_end.clear()
    async with serving(first) as services:
        client = services.policies
        await create_from_spec(client, make_policy_spec(retry_pause_ms=MINUTE))
        if died == "after the job had ended":
            # The scheduler is not notified that the job finished.
            monkeypatch.setattr(first.scheduler, "wake", lambda: None)
        first.at(START + HOUR)

        async def begun() -> bool:
            return (await client.get("hourly")).running

        async def ended() -> bool:
            return bool(await list_job_ids(first))

        await async_until(begun)
        if died == "during the job":
            await async_until(lambda: cluster.drained)
        elif died == "after the job had ended":
            await async_until(ended)
        assert await begun()
        await first.die()
    cluster.worker_may_end.set()
    second = Coordinator(cluster, repository)
    second.time_ms = START + HOUR + 10
    async with serving(second) as services:
        client = services.policies
        await wait_for_jobs(second, 1)
        assert len(cluster.drained) == (2 if died == "during the job" else 1)
        policy = (await client.get("hourly")).proto
        assert not policy.running
        assert policy.last_success_ms
        assert len(await list_job_ids(second)) == 1


async def test_two_coordinators_start_each_run_once(cluster: BackupCluster, tmp_path: Path) -> None:
    repository = new_repository(tmp_path)
    one = Coordinator(cluster, repository)
    other = Coordinator(cluster, repository, "other")
    async with serving(one) as services, serving(other, leads=False):
        client = services.policies
        await create_from_spec(client, make_policy_spec())
        for hour in range(1, 4):
            for coordinator in (one, other):
                coordinator.at(START + hour * HOUR)
            await wait_for_jobs(one, hour)
        assert await list_job_ids(one, "failed") == []


async def test_slow_coordinator_does_not_start_duplicate_run(
    cluster: BackupCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    repository = new_repository(tmp_path)
    # The second takes the lease at once, because it has the same name. The first must not notice that by a renewal.
    slow, other = (Coordinator(cluster, repository, ttl_ms=HOUR) for _ in range(2))
    start = slow.jobs.start
    go_on = asyncio.Event()
    came = asyncio.Event()

    async def late(*args: Any, **more: Any) -> object:
        await go_on.wait()
        try:
            return await start(*args, **more)
        finally:
            came.set()

    monkeypatch.setattr(slow.jobs, "start", late)
    cluster.worker_may_end.clear()
    async with serving(slow) as services, serving(other):
        client = services.policies
        await create_from_spec(client, make_policy_spec(retries=0))
        slow.at(START + HOUR)

        async def decided() -> bool:
            return (await client.get("hourly")).running

        await async_until(decided)
        other.at(START + HOUR)
        await async_until(lambda: cluster.drained)
        go_on.set()
        await came.wait()
        cluster.worker_may_end.set()
        await wait_for_jobs(other, 1)
        policy = await client.get("hourly")
        assert (policy.failures, policy.last_error) == (0, "")
        assert not any("failed" in event.text for event in policy.events)


async def test_an_update_changes_one_setting_and_keeps_the_rest(
    running: tuple[Coordinator, AsyncPolicies], cluster: BackupCluster
) -> None:
    coordinator, client = running
    await cluster.async_client.create_database("shop")
    spec = make_policy_spec(zone="Europe/Berlin", retries=7)
    spec.retention.daily = 3
    await create_from_spec(client, spec)
    coordinator.at(START + HOUR)
    await wait_for_jobs(coordinator, 1)
    before = (await client.get("hourly")).proto
    change = policies_pb2.PolicySpec(rate_limit=5)
    after = (await update_from_spec(client, "hourly", change, ["rate_limit"])).proto
    assert (after.spec.rate_limit, after.last_success_ms, after.job_id) == (5, before.last_success_ms, before.job_id)
    assert [event.text for event in after.events] == [*(one.text for one in before.events), "changed: rate_limit"]
    after.spec.rate_limit = 0
    assert after.spec == before.spec
    # Unset fields return to their defaults, and a cron schedule replaces the interval.
    change = policies_pb2.PolicySpec(schedule=policies_pb2.Schedule(cron="0 3 * * *"))
    changed = (
        await update_from_spec(client, "hourly", change, ["schedule.cron", "schedule.retries", "retention.daily"])
    ).proto
    schedule = changed.spec.schedule
    assert (schedule.cron, schedule.every_ms, schedule.zone) == ("0 3 * * *", 0, "Europe/Berlin")
    assert (schedule.retries, changed.spec.retention.daily) == (3, 0)


async def test_concurrent_updates_are_all_applied(
    running: tuple[Coordinator, AsyncPolicies], cluster: BackupCluster
) -> None:
    _, client = running
    await cluster.async_client.create_database("shop")
    named = make_policy_spec()
    named.databases.append("shop")
    await create_from_spec(client, named)
    # Make all updates read the policy before any of them writes it.
    cluster.hooks["get_definition"] = lambda _: asyncio.sleep(0.05)
    spec = policies_pb2.PolicySpec(rate_limit=5, lease_ms=60_000)
    spec.retention.daily = 4
    paths = ["rate_limit", "lease_ms", "retention.daily"]
    await asyncio.gather(*(update_from_spec(client, "hourly", spec, [path]) for path in paths))
    found = (await client.get("hourly")).proto.spec
    assert (found.rate_limit, found.lease_ms, found.retention.daily) == (5, 60_000, 4)


async def test_schedule_change_causes_no_missed_runs(running: tuple[Coordinator, AsyncPolicies]) -> None:
    coordinator, client = running
    await create_from_spec(
        client, policies_pb2.PolicySpec(name="daily", schedule=policies_pb2.Schedule(every_ms=24 * HOUR))
    )
    coordinator.time_ms = START + 5 * HOUR + 1
    change = policies_pb2.PolicySpec(schedule=policies_pb2.Schedule(every_ms=HOUR))
    assert (await update_from_spec(client, "daily", change, ["schedule.every_ms"])).proto.next_ms == START + 6 * HOUR
    await asyncio.sleep(0.2)
    assert await coordinator.jobs.list_jobs() == []


async def test_policy_must_name_existing_databases_and_repositories(
    running: tuple[Coordinator, AsyncPolicies], cluster: BackupCluster
) -> None:
    coordinator, client = running
    spec = make_policy_spec()
    spec.databases.append("shop")
    with pytest.raises(errors.UnknownDatabase):
        await create_from_spec(client, spec)
    await cluster.async_client.create_database("shop")
    await create_from_spec(client, spec)
    own = coordinator.repositories.get("").location
    for change, path, error in [
        (policies_pb2.PolicySpec(databases=["shop", "gone"]), "databases", errors.UnknownDatabase),
        (policies_pb2.PolicySpec(repository="/of/a/stranger"), "repository", UnknownRepository),
        (policies_pb2.PolicySpec(copy_to=["offsite", "nowhere"]), "copy_to", UnknownRepository),
        (policies_pb2.PolicySpec(copy_to=["default"]), "copy_to", errors.InvalidRequest),
        (policies_pb2.PolicySpec(copy_to=[own]), "copy_to", errors.InvalidRequest),
        (policies_pb2.PolicySpec(name="other"), "name", errors.InvalidRequest),
        (policies_pb2.PolicySpec(), "nothing", errors.InvalidRequest),
        (policies_pb2.PolicySpec(), "databases.x", errors.InvalidRequest),
        (policies_pb2.PolicySpec(), "schedule.every_ms", errors.InvalidRequest),
    ]:
        with pytest.raises(error):
            await update_from_spec(client, "hourly", change, [path])
    with pytest.raises(errors.InvalidRequest):
        await update_from_spec(client, "hourly", policies_pb2.PolicySpec(), [])
    with pytest.raises(UnknownPolicy):
        await update_from_spec(client, "daily", policies_pb2.PolicySpec(), ["databases"])
    assert (await client.get("hourly")).proto.spec.databases == ["shop"]


async def test_a_restored_cluster_has_the_policies_paused(
    running: tuple[Coordinator, AsyncPolicies], tmp_path: Path
) -> None:
    _, client = running
    spec = make_policy_spec()
    spec.drill.schedule.every_ms = HOUR
    await create_from_spec(client, spec)
    documents = await running[0].policies.build_manifest_documents()
    restored = BackupCluster(tmp_path / "restored")
    coordinator = Coordinator(restored, new_repository(tmp_path / "other"))
    await coordinator.policies.ensure_class()
    await restored.async_client.database("system").write(
        [create(msgspec.structs.asdict(one), class_name="Policy") for one in documents]
    )
    async with serving(coordinator) as services:
        other = services.policies
        [found] = to_protos(await other.list())
        assert (found.spec, found.paused, found.next_ms) == ((await client.get("hourly")).proto.spec, True, 0)
        coordinator.at(START + 5 * HOUR)
        await asyncio.sleep(0.1)
        assert await coordinator.jobs.list_jobs() == []
        assert (await other.update("hourly", paused=False)).proto.next_ms == START + 6 * HOUR
        coordinator.at(START + 6 * HOUR)
        assert len(await wait_for_jobs(coordinator, 1)) == 1


async def test_the_manifest_has_the_policies(tmp_path: Path) -> None:
    location = new_repository(tmp_path)
    policies = [PolicyDocument("nightly", "{}")]

    async def known() -> list[PolicyDocument]:
        return policies

    async def unknown() -> list[PolicyDocument]:
        raise errors.NoLeader

    for snapshot_id, ask, expected in (("one", known, policies), ("two", unknown, None)):
        snapshots = AnyRepositories(load_policies=ask).get(location)
        await snapshots.publish_draft(make_draft(location, snapshot_id, 2, 5), 5, {}, {})
        assert (await snapshots.find_manifest(snapshot_id)).policies == expected


def test_policy_of_an_old_manifest_is_read() -> None:
    common: dict[str, Any] = {
        "name": "nightly", "cron": "30 2 * * *", "zone": "Europe/Berlin", "jitter_ms": 5, "retries": 0,
        "retry_pause_ms": 2_000, "databases": ["a"], "rate_limit": 7, "lease_ms": 9_000,
        "assertions": [{"database": "a", "query": "SELECT true"}],
    }  # fmt: skip
    flat = common | {
        "every_ms": 0, "overlap": "wait", "missed": "skip", "drain": "never", "latency_budget_ms": 50,
        "repositories": ["offsite", ""], "retention": {"last": 3, "daily": 4, "minimum": 2, "zone": "UTC"},
        "drill": {"cron": "", "every_ms": HOUR, "missed": "run-once"},
    }  # fmt: skip
    stored = {"spec": flat, "backups": {"table": {"decided_ms": 0, "paused": True}}, "retained_ms": 0}
    assert POLICIES.decode({"policy": msgspec.json.encode(stored).decode()}).spec == make_spec(
        overlap="OVERLAP_WAIT", missed="MISSED_SKIP", drain="DRAIN_NEVER", repository="offsite", copy_to=["default"],
        retention={"keep_last": 3, "daily": 4, "minimum": 2}, drill={"every_ms": HOUR, "zone": "UTC"}, **common,
    )  # fmt: skip


def test_policy_round_trips_through_its_document() -> None:
    spec = make_spec(
        "nightly",
        cron="30 2 * * *",
        zone="Europe/Berlin",
        overlap=policies_pb2.OVERLAP_CANCEL,
        missed=policies_pb2.MISSED_SKIP,
        retries=0,
        databases=("a", "b"),
        lease_ms=60_000,
    )
    policy = BackupPolicy(spec, PolicyRuns(Timetable(decided_ms=START, running=True), "job", START, "why"))
    policy = policy.with_event(START, "created")
    assert POLICIES.decode(decode_document(encode_document(POLICIES.encode(policy)))) == policy
    for text in ("", "{}", '{"spec": {"name": "a", "cron": "at noon"}, "backups": {"table": {"decided_ms": 0}}}'):
        with pytest.raises((ValueError, InvalidRequest), match=r"truncated|spec|cron"):
            POLICIES.decode({"@class": "Policy", "name": "x", "policy": text})


def test_policy_history_is_bounded_and_deduplicated() -> None:
    policy = BackupPolicy.from_spec(make_spec("a", every_ms=HOUR), 0)
    for number in range(200):
        policy = policy.with_event(number, f"{number // 2}")
    assert len(policy.events) == 50
    assert policy.events[-1].text == "99"
    assert jobs_pb2.Job(policy="a").policy == "a"


async def test_keywords_change_and_reset_only_their_settings(running: tuple[Coordinator, AsyncPolicies]) -> None:
    _, client = running
    await client.create("p", cron="@daily", keep_daily=7, keep_last=3, drill_cron="@weekly", retries=0)
    policy = await client.update(
        "p", every=timedelta(hours=2), cron=None, keep_last=None, drill_cron=None, confirm=True
    )
    assert (policy["schedule"].every, policy["schedule"].retries, policy.drill) == (timedelta(hours=2), 0, None)
    assert (policy["retention"].daily, policy["retention"].keep_last) == (7, 0)
