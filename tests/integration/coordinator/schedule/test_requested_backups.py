"""Backups that callers request beside each other and beside a schedule, on an in-process cluster."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from dev.harness.waiting import async_until
from quiesce import errors
from quiesce.client import AsyncCoordinator
from quiesce.v1.backup_job_pb2 import CreateBackupRequest
from quiesce.v1.policies_pb2 import OVERLAP_CANCEL, OVERLAP_SKIP, Overlap
from quiesce_coordinator.jobs.backup import queue
from quiesce_coordinator.jobs.backup.backup_handler import build_backup_job
from quiesce_core.repository import open_repository
from tests.support.cluster.backups import BackupCluster
from tests.support.coordinator.parts import new_repository
from tests.support.coordinator.policies import HOUR, START, Coordinator, list_job_ids, serving, wait_for_jobs

VIRTUAL_TIME = True
Running = tuple[Coordinator, AsyncCoordinator]


@pytest.fixture
def cluster(tmp_path: Path) -> BackupCluster:
    return BackupCluster(tmp_path)


@pytest.fixture
async def running(cluster: BackupCluster, tmp_path: Path) -> AsyncIterator[Running]:
    coordinator = Coordinator(cluster, new_repository(tmp_path))
    async with serving(coordinator) as client:
        yield coordinator, client


async def start_blocked_backup(cluster: BackupCluster, client: AsyncCoordinator, **options: Any) -> str:
    """Start a backup that keeps its turn until the test sets `worker_may_end`, and return its id."""
    cluster.worker_may_end.clear()
    job_id = (await client.backups.create(**options)).id
    await async_until(lambda: cluster.running_workers)
    return job_id


async def wait_until_queued(client: AsyncCoordinator, count: int) -> None:
    async def are_queued() -> bool:
        return count == sum(bool(job.proto.progress.waiting_for) for job in await client.backups.list())

    await async_until(are_queued)


def list_snapshots_in_order(coordinator: Coordinator) -> list[str]:
    """Return the label, or else the requester, of each snapshot in the order in which they were taken."""
    manifests = open_repository(coordinator.repositories.get("").location).list_snapshots()
    manifests.sort(key=lambda manifest: manifest.log_position.index)
    return [manifest.label or manifest.requested_by for manifest in manifests]


@pytest.mark.extended
async def test_request_waits_for_its_turn_and_says_what_it_waits_for(running: Running, cluster: BackupCluster) -> None:
    coordinator, client = running
    first_id = await start_blocked_backup(cluster, client, label="first")
    second = await client.backups.create(label="second")
    third = await client.backups.create(label="third")
    await wait_until_queued(client, 2)
    waiting = await client.backups.get(third.id)
    assert waiting.state == "queued"
    assert waiting.proto.progress.waiting_for == f"backup {first_id}, and 1 more in the queue"
    with pytest.raises(errors.BackupRunning):
        await client.backups.create(fail_if_busy=True)

    assert (await second.cancel()).state == "cancelled"
    assert (await client.backups.get(third.id)).proto.progress.waiting_for == f"backup {first_id}"
    cluster.worker_may_end.set()
    assert (await third.wait()).state == "succeeded"
    assert list_snapshots_in_order(coordinator) == ["first", "third"]
    assert (await (await client.backups.create(fail_if_busy=True)).wait()).state == "succeeded"


@pytest.mark.extended
async def test_schedule_and_users_take_turns_although_the_queue_is_full(
    running: Running, cluster: BackupCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue, "REQUESTED_BACKUPS_PER_USER", 3)
    monkeypatch.setattr(queue, "REQUESTED_BACKUPS", 5)
    coordinator, client = running

    async def request_backup(user: str) -> None:
        await coordinator.jobs.start(build_backup_job(CreateBackupRequest(), user))

    for name in ("a", "b"):
        await client.policies.create(name, every=3_600)
    cluster.worker_may_end.clear()
    await request_backup("ada")
    await async_until(lambda: cluster.running_workers)
    for user in ("ada", "ada", "grace", "grace"):
        await request_backup(user)
    for user in ("ada", "linus"):
        with pytest.raises(errors.BackupQueueFull):
            await request_backup(user)
    coordinator.at(START + HOUR)
    await wait_until_queued(client, 6)

    cluster.worker_may_end.set()
    await wait_for_jobs(coordinator, 7)
    assert list_snapshots_in_order(coordinator) == ["ada", "(schedule)", "grace", "(schedule)", "ada", "grace", "ada"]


@pytest.mark.extended
@pytest.mark.parametrize("overlap", [OVERLAP_SKIP, OVERLAP_CANCEL], ids=Overlap.Name)
async def test_run_that_waited_for_a_caller_costs_no_later_run(
    running: Running, cluster: BackupCluster, overlap: Overlap.ValueType
) -> None:
    coordinator, client = running
    await client.policies.create("hourly", every=3_600, overlap="skip" if overlap == OVERLAP_SKIP else "cancel")
    await start_blocked_backup(cluster, client, policy="hourly", label="slow")
    coordinator.at(START + HOUR)
    await wait_until_queued(client, 1)
    coordinator.at(START + 2 * HOUR)
    await asyncio.sleep(1)

    cluster.worker_may_end.set()
    await wait_for_jobs(coordinator, 3)
    assert list_snapshots_in_order(coordinator) == ["slow", "(schedule)", "(schedule)"]


@pytest.mark.extended
async def test_queue_survives_takeovers_and_each_request_gets_one_snapshot(
    cluster: BackupCluster, tmp_path: Path
) -> None:
    repository = new_repository(tmp_path)
    labels = ["first", "second", "third"]
    cluster.worker_may_end.clear()
    for _ in range(3):
        coordinator = Coordinator(cluster, repository)
        async with serving(coordinator) as client:
            for label in labels:
                await client.backups.create(label=label, request_id=label)
                await async_until(lambda: cluster.running_workers)
            await wait_until_queued(client, 2)
            await coordinator.die()

    cluster.worker_may_end.set()
    coordinator = Coordinator(cluster, repository)
    async with serving(coordinator) as client:
        await wait_for_jobs(coordinator, 3)
        attempts = {job.request_id: job.attempts for job in await client.backups.list()}
    assert list_snapshots_in_order(coordinator) == labels
    assert attempts == {"first": 4, "second": 1, "third": 1}, "waiting must not use up the limit on takeovers"


@pytest.mark.extended
async def test_policy_applies_to_a_request_but_does_not_make_it_scheduled(
    running: Running, cluster: BackupCluster
) -> None:
    coordinator, client = running
    for database in ("shop", "crm"):
        await cluster.async_client.create_database(database)
    await client.policies.create("p", every=3_600, databases=["shop"], drain="never", copy_to=["offsite"])
    for options in ({"databases": ["crm"]}, {"databases": ["shop", "crm"]}, {"repository": "offsite"}):
        with pytest.raises(errors.InvalidRequest, match="policy `p` backs up"):
            await client.backups.create(policy="p", **options)
    with pytest.raises(errors.UnknownPolicy):
        await client.backups.create(policy="missing")

    job = await (await client.backups.create(policy="p", repository="default", label="before-migration")).wait()
    manifest = open_repository(job.repository).read_manifest(job.snapshot_id)
    assert (manifest.policy, manifest.manual_run, manifest.requested_by) == ("p", True, "(anonymous)")
    assert [database.name for database in manifest.databases] == ["shop"]
    assert not cluster.drained
    assert "copied to offsite" in job.proto.backup.retention
    assert "kept for 14 d, then by the rules of policy p" in job.proto.backup.retention
    await async_until(lambda: coordinator.published)

    job = await (await client.backups.create()).wait()
    assert "kept until you delete it, and not copied" in job.proto.backup.retention


@pytest.mark.extended
async def test_snapshot_reaches_its_policy_although_the_coordinator_dies_first(
    cluster: BackupCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    repository = new_repository(tmp_path)
    first = Coordinator(cluster, repository)
    async with serving(first) as client:
        await client.policies.create("p", every=3_600)
        await asyncio.sleep(1)
        monkeypatch.setattr(first.scheduler, "wake", lambda: None)
        job = await (await client.backups.create(policy="p")).wait()
        assert not (await client.policies.get("p")).last_success
        await first.die()

    second = Coordinator(cluster, repository)
    async with serving(second) as client:
        await async_until(lambda: second.published)
        await asyncio.sleep(1)
        assert (await second.policies.find_policy("p")).value.last_snapshot_id == job.snapshot_id
        # A new policy with the same name does not inherit the success.
        await client.policies.delete("p")
        await client.policies.create("p", every=3_600)
        await asyncio.sleep(1)
        assert not (await client.policies.get("p")).last_success


@pytest.mark.extended
async def test_result_says_that_the_policy_was_deleted_during_the_wait(
    running: Running, cluster: BackupCluster
) -> None:
    _, client = running
    await client.policies.create("p", every=3_600)
    await start_blocked_backup(cluster, client)
    backup = await client.backups.create(policy="p")
    await wait_until_queued(client, 1)
    await client.policies.delete("p")
    cluster.worker_may_end.set()
    assert "policy p no longer exists" in (await backup.wait()).proto.backup.retention


async def test_failed_request_does_not_use_up_the_retries_of_the_schedule(running: Running) -> None:
    coordinator, client = running
    await client.policies.create("p", every=3_600, retry_pause=1)
    with pytest.raises(errors.UnknownNode):
        await (await client.backups.create(policy="p", node_id=99)).wait()
    coordinator.at(START + HOUR // 2)
    await asyncio.sleep(1)
    assert not (await client.policies.get("p")).failures
    assert len(await client.backups.list()) == 1


async def test_request_for_a_hanging_repository_does_not_delay_the_schedule(running: Running) -> None:
    coordinator, client = running
    coordinator.repositories.offsite_timeout = asyncio.Event()
    await client.policies.create("p", every=3_600)
    hanging = await client.backups.create(repository="offsite")
    coordinator.at(START + HOUR)
    await async_until(lambda: list_job_ids(coordinator))
    assert (await client.backups.get(hanging.id)).ended is None
    coordinator.repositories.offsite_timeout.set()
    with pytest.raises(errors.RepositoryStalled):
        await hanging.wait()


@pytest.mark.extended
@pytest.mark.parametrize("label", ["x" * 101, "two\nlines", " padded", "\x1b[2J"])
async def test_label_must_be_short_printable_text(running: Running, label: str) -> None:
    _, client = running
    with pytest.raises(errors.InvalidRequest, match="label"):
        await client.backups.create(label=label)
