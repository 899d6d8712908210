"""A coordinator reads its documents from memory, but a stale cache never lets it publish or delete anything."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from quiesce import errors
from quiesce.internal.v1.change_log_pb2 import SystemState
from quiesce.v1.backup_job_pb2 import CreateBackupRequest
from quiesce.v1.jobs_pb2 import JOB_KIND_BACKUP, JOB_STATE_SUCCEEDED, Job
from quiesce_coordinator.cluster_state.document_classes import JsonDocumentClass
from quiesce_coordinator.cluster_state.documents import ConfirmedDocumentStore, DocumentStore
from quiesce_coordinator.cluster_state.job_store import JobStore
from quiesce_coordinator.cluster_state.standbys import StandbyRosterStore
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.repositories.known_repositories import KnownRepositories
from quiesce_coordinator.repositories.lineage import LINEAGE_DECISIONS, LineageChecker, LineageDecisions
from quiesce_coordinator.scheduling.store import PolicyStore
from quiesce_coordinator.upkeep.pruner import Pruner
from quiesce_core.base.unknown_fields.codec import TolerantCodec
from quiesce_core.repository import open_repository
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.server.system_cache import share_validation
from tests.support.cluster import InProcessCluster
from tests.support.cluster.backups import BackupCluster
from tests.support.cluster.network import Services
from tests.support.coordinator.parts import LeadingJobs, make_context, new_repository
from tests.support.coordinator.retention import HOUR, START, Coordinator

VIRTUAL_TIME = True
NOTES = JsonDocumentClass("Note", TolerantCodec(str), lambda _: "only")


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Counts the calls that reach any node, by method."""
    counts = Counter[str]()
    find_handler = Services.find_handler

    def count_call(services: Services, method: str) -> Any:
        counts[method.rpartition("/")[2]] += 1
        return find_handler(services, method)

    monkeypatch.setattr(Services, "find_handler", count_call)
    return counts


async def test_own_writes_need_no_scan(calls: Counter[str]) -> None:
    store = ConfirmedDocumentStore(InProcessCluster(size=3).async_client, NOTES)
    for text in ("created", "updated"):
        await store.store_single(text)
        assert await store.load_single() == text
    await store.remove(*await store.load_all())
    assert await store.load_all() == []
    assert "Scan" not in calls


async def test_only_reads_inside_the_block_share_a_validation() -> None:
    cluster = InProcessCluster(size=3)
    store, other_store = (ConfirmedDocumentStore(cluster.connect(), NOTES) for _ in range(2))
    await other_store.store_single("old")
    with share_validation():
        assert await store.load_single() == "old"
        await other_store.store_single("new")
        assert await store.load_single() == "old"
        outliving_task = asyncio.create_task(store.load_single())
    assert await outliving_task == "new"


async def test_conflict_ends_a_shared_validation() -> None:
    cluster = InProcessCluster(size=3)
    stores = [StandbyRosterStore(cluster.connect()) for _ in range(2)]
    with share_validation():
        for store, added in zip(stores * 2, (1, 10, 100, 1000), strict=True):
            await store.update_roster(lambda roster, added=added: roster.with_expected(roster.expected + added, 1))
    assert (await stores[0].load_roster()).expected == 1111


async def test_slow_scan_does_not_hide_an_own_write() -> None:
    cluster = InProcessCluster(size=3)
    entry = await write_note(cluster, "old")
    store = ConfirmedDocumentStore(cluster.async_client, NOTES)

    async def write_during_scan(_batch: bytes) -> None:
        cluster.hooks.clear()
        await store.compare_and_set(entry, "new")

    cluster.hooks["scan_packed_answer"] = write_during_scan
    with share_validation():
        await store.load_single()
        assert await store.load_single() == "new"


async def test_differing_class_blocks_neither_other_classes_nor_a_majority() -> None:
    cluster = InProcessCluster(size=3)
    await write_note(cluster, "text")

    def report_wrong_checksum(response: object) -> None:
        if isinstance(response, SystemState):
            response.checksums["Note"] = b"wrong"

    cluster.listeners[2].on_response = report_wrong_checksum
    store = ConfirmedDocumentStore(cluster.async_client, NOTES)
    assert await store.load_single() == "text"
    cluster.disconnect(3)
    assert await PolicyStore(cluster.async_client).load_policies() == []
    with pytest.raises(errors.NoMajorityAgrees):
        await store.load_single()


async def write_note(cluster: InProcessCluster, text: str) -> Any:
    store = DocumentStore(cluster.connect(), NOTES)
    await store.ensure_class()
    return await store.create(text)


# --- backups


@contextlib.asynccontextmanager
async def lead_after_one_backup(cluster: BackupCluster, repository: str) -> AsyncIterator[LeadingJobs]:
    """Yield a coordinator whose cache is warm."""
    repositories = Repositories(cluster.async_client, {"default": repository}, list_authority_fingerprints=list)
    leader = LeadingJobs(cluster, repositories=repositories, ttl_ms=3_600_000)
    leader.start()
    try:
        assert (await back_up(leader)).state == JOB_STATE_SUCCEEDED
        yield leader
    finally:
        await leader.die()


async def back_up(leader: LeadingJobs) -> Job:
    runner = await leader.start_backup(CreateBackupRequest(lease_ms=30_000), "")
    return [job async for job in runner.feed.subscribe()][-1]


async def test_backup_makes_at_most_thirty_calls(tmp_path: Path, calls: Counter[str]) -> None:
    async with lead_after_one_backup(BackupCluster(tmp_path), new_repository(tmp_path)) as leader:
        calls.clear()
        assert (await back_up(leader)).state == JOB_STATE_SUCCEEDED
        assert calls.total() <= 30, calls
        assert "Scan" not in calls


async def accept_another_repository(cluster: InProcessCluster, repository: str) -> None:
    await KnownRepositories(cluster.connect(), {}, {}).store_protection(repository, Protection("another"), accept=True)


async def record_divergence(cluster: InProcessCluster, repository: str) -> None:
    client = cluster.connect()
    await LineageChecker(client, JobStore(client, JOB_KIND_BACKUP)).record_divergence("c1", repository)


async def take_over_job(cluster: InProcessCluster, _repository: str) -> None:
    store = JobStore(cluster.connect(), JOB_KIND_BACKUP)
    entry, *_ = await store.list_newest_first()
    await store.compare_and_set(entry, Job(id=entry.value.id, attempts=2))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (accept_another_repository, errors.RepositoryChanged.reason),
        (record_divergence, errors.ArchiveDiverged.reason),
        (take_over_job, ""),
    ],
)
async def test_change_by_another_coordinator_stops_a_publication(tmp_path: Path, change: Any, reason: str) -> None:
    cluster = BackupCluster(tmp_path)
    repository = new_repository(tmp_path)
    async with lead_after_one_backup(cluster, repository) as leader:
        cluster.hooks["worker"] = lambda: change(cluster, repository)
        assert (await back_up(leader)).error.reason == reason
    assert len(open_repository(repository).list_snapshots()) == 1


# --- deletions


@pytest.mark.parametrize("change", ["nothing", "protection", "lineage", "leader"])
async def test_change_by_another_coordinator_stops_a_deletion(tmp_path: Path, change: str) -> None:
    cluster = InProcessCluster(size=3)
    repository = new_repository(tmp_path)
    coordinator = Coordinator(cluster, repository)
    await coordinator.add(keep_last=1)
    for number in range(2):
        coordinator.snapshot(f"s{number}", START + number * HOUR)
    check_is_leader = Mock()

    async def change_after_the_first_read() -> int:
        """The pruner asks for the cluster's clock after it has validated its cache, and before it plans."""
        if change == "protection":
            await accept_another_repository(cluster, repository)
        elif change == "lineage":
            lineage = DocumentStore(cluster.connect(), LINEAGE_DECISIONS)
            await lineage.store_single(LineageDecisions(abandoned_snapshots=frozenset({"s0"})))
        elif change == "leader":
            check_is_leader.side_effect = errors.CoordinatorNotLeader
        return 0

    repositories = Repositories(cluster.async_client, {"default": repository}, list_authority_fingerprints=list)
    context = make_context(cluster, repositories, lambda: coordinator.time_ms)
    pruner = Pruner(context, change_after_the_first_read, HOUR, check_is_leader)
    retention, _collection = pruner.plan(await context.policies.load_policies(), LineageDecisions())
    expected_error = {"protection": errors.RepositoryChanged, "leader": errors.CoordinatorNotLeader}.get(change)
    with pytest.raises(expected_error) if expected_error else contextlib.nullcontext():
        await retention.run()
    assert coordinator.snapshot_ids() == (["s1"] if change == "nothing" else ["s0", "s1"])
