"""The Backups service with its client, on the cluster in one process and a real repository."""

import asyncio
import contextlib
import weakref
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from dev.harness.waiting import async_until
from quiesce import errors, models
from quiesce.client import AsyncCoordinator
from quiesce.client.coordinator.backups import AsyncBackups
from quiesce.client.coordinator.snapshots import AsyncSnapshots
from quiesce.errors import (
    BackupCancelled,
    BackupFailed,
    JobStillRunning,
    NodeCannotWrite,
    QuiesceError,
    RequestIdReused,
    UnknownJob,
    UnknownNode,
)
from quiesce.internal.v1.checkpoints_pb2 import SnapshotProgress
from quiesce.rpc.conversion import to_protos
from quiesce.text import clock_ms
from quiesce.v1 import backup_job_pb2, backups_pb2_grpc, jobs_pb2, jobs_pb2_grpc, snapshots_pb2_grpc
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED, JobProgress
from quiesce.v1.node_pb2 import RepositoryWait
from quiesce_cli.terminal.formatting import format_job
from quiesce_coordinator.api.jobs import BackupsService, JobsService
from quiesce_coordinator.jobs import manager
from quiesce_coordinator.jobs.backup.backup_handler import build_backup_job
from quiesce_coordinator.jobs.feed import BACKLOG, ProgressFeed
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_core.repository import open_repository
from tests.support.cluster.backups import BackupCluster
from tests.support.cluster.network import MemoryServer
from tests.support.coordinator.parts import LeadingJobs, make_pruner, make_snapshots_service, new_repository

pytestmark = pytest.mark.extended

VIRTUAL_TIME = True


class Coordinator:
    def __init__(self, cluster: BackupCluster, repository: str, name: str, address: str) -> None:
        self.cluster = cluster
        self.repository = repository
        self.address = address
        self.leading = LeadingJobs(cluster, name=name, address=address, repository=repository)
        self.jobs = self.leading.jobs
        places = {name: str(Path(repository).with_name(name)) for name in ("mount", "other")}
        self.leading.snapshots.configured = {"default": repository, **places}
        self.service = BackupsService(self.jobs, self.leading.backups, check_label=lambda _: None)
        self.snapshots: AsyncSnapshots


@contextlib.asynccontextmanager
async def serving(
    cluster: BackupCluster, repository: str, name: str = "one"
) -> AsyncIterator[tuple[Coordinator, AsyncBackups]]:
    server = MemoryServer()
    coordinator = Coordinator(cluster, repository, name, server.address)
    backups_pb2_grpc.add_BackupsServicer_to_server(coordinator.service, server.grpc)
    jobs_pb2_grpc.add_JobsServicer_to_server(JobsService(coordinator.jobs), server.grpc)
    service = make_snapshots_service(make_pruner(cluster, repository, clock_ms), repository, clock_ms)
    snapshots_pb2_grpc.add_SnapshotsServicer_to_server(service, server.grpc)
    coordinator.leading.start()
    # The first coordinator wins the election.
    await asyncio.sleep(0.1)
    async with (
        AsyncCoordinator(server.address) as client,
    ):
        coordinator.snapshots = client.snapshots
        try:
            yield coordinator, client.backups
        finally:
            await coordinator.leading.stop()
            server.close()


@pytest.fixture
def cluster(tmp_path: Path) -> BackupCluster:
    return BackupCluster(tmp_path)


@pytest.fixture
async def running(cluster: BackupCluster, tmp_path: Path) -> AsyncIterator[tuple[Coordinator, AsyncBackups]]:
    async with serving(cluster, new_repository(tmp_path)) as (coordinator, client):
        await coordinator.jobs.ready.wait()
        yield coordinator, client


async def collect(stream: AsyncIterator[models.JobProgress]) -> list[JobProgress]:
    return [progress.proto async for progress in stream]


async def back_up(client: AsyncBackups, **options: Any) -> jobs_pb2.Job:
    backup = await client.create(**options)
    return (await backup.wait()).proto


async def test_a_backup_from_end_to_end(running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster) -> None:
    coordinator, client = running
    with pytest.raises(errors.UnknownDatabase, match="atlantis"):
        await back_up(client, databases=["atlantis"])
    assert cluster.lease is None, "a node was drained unnecessarily"
    seen = await collect((await client.create()).watch())
    job = seen[-1].job
    assert job.state == jobs_pb2.JOB_STATE_SUCCEEDED
    assert job.backup.node_id in (2, 3)
    steps = list(dict.fromkeys(progress.step for progress in seen))
    wanted = ["acquire", "checkpoint", "snapshot", "fence", "publish", "release", "return", "done"]
    assert [step for step in steps if step in wanted] == wanted
    assert any(progress.progress.total for progress in seen)
    assert [s.id for s in await coordinator.snapshots.list()] == [job.snapshot_id]
    manifest = open_repository(coordinator.repository).read_manifest(job.snapshot_id)
    assert manifest.impact is not None
    assert [state["state"] for state in manifest.impact["states"]] == [
        "SERVING",
        "DRAINING",
        "DRAINED",
        "CATCHING_UP",
        "SERVING",
    ]
    assert (await coordinator.snapshots.get("latest")).proto.summary.id == job.snapshot_id
    assert (await coordinator.snapshots.verify(job.snapshot_id)).done
    assert cluster.lease is None
    assert cluster.list_checkpoints() == []
    assert [found.id for found in await client.list()] == [job.id]
    assert (await collect(client.watch(job.id)))[-1].job == job


async def test_a_job_is_shown_with_its_steps(running: tuple[Coordinator, AsyncBackups]) -> None:
    _, client = running
    last = await back_up(client)
    shown = (await client.get(last.id)).proto
    assert shown == last
    text = format_job(shown)
    assert text.startswith(f"Backup:       {last.id}, succeeded\n")
    assert all(event.text in text for event in last.events)
    with pytest.raises(UnknownJob):
        await client.get("none")


async def test_next_backup_uses_other_replica(running: tuple[Coordinator, AsyncBackups]) -> None:
    _, client = running
    nodes = [(await back_up(client)).backup.node_id for _ in range(3)]
    assert nodes == [2, 3, 2]


async def test_requested_leader_transfers_leadership_first(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster
) -> None:
    _, client = running
    job = await back_up(client, node_id=1)
    assert job.backup.node_id == 1
    assert cluster.leader() != 1


async def test_client_disconnect_does_not_end_job(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster
) -> None:
    _, client = running
    cluster.worker_may_end.clear()
    stream = (await client.create()).watch()
    job_id = (await anext(stream)).job_id
    await stream.aclose()
    await async_until(lambda: "take_snapshot" in cluster.calls)
    cluster.worker_may_end.set()
    assert (await collect(client.watch(job_id)))[-1].job.state == jobs_pb2.JOB_STATE_SUCCEEDED


async def test_backup_runs_although_its_handle_is_never_used(running: tuple[Coordinator, AsyncBackups]) -> None:
    coordinator, client = running
    await client.create()
    [job] = to_protos(await client.list())
    assert (await coordinator.leading.wait_for_end(job.id)).state == JOB_STATE_SUCCEEDED


async def test_handle_shows_progress_waits_again_after_a_timeout_and_cancels(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster
) -> None:
    _, client = running
    cluster.worker_may_end.clear()
    backup = await client.create()
    with pytest.raises(JobStillRunning):
        await backup.wait(timeout=2)
    current = (await backup.progress()).proto
    assert (current.job_id, current.step, current.progress.unit) == (backup.id, "snapshot", "pages")
    assert (await client.get(backup.id)).proto.progress.total == current.progress.total
    cancelled = (await backup.cancel()).proto
    assert cancelled.state == jobs_pb2.JOB_STATE_CANCELLED
    assert not cancelled.HasField("progress")
    with pytest.raises(BackupCancelled):
        await backup.wait()


async def test_stream_has_each_event_once_and_the_job_at_both_ends(running: tuple[Coordinator, AsyncBackups]) -> None:
    _, client = running
    updates = await collect((await client.create()).watch())
    assert [update for update in updates if update.HasField("job")] == [updates[0], updates[-1]]
    assert [event for update in updates for event in update.events] == list(updates[-1].job.events)


async def test_cancel_ends_job(running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster) -> None:
    coordinator, client = running
    cluster.worker_may_end.clear()
    creating = asyncio.create_task(back_up(client))
    await async_until(lambda: "take_snapshot" in cluster.calls)
    job = (await client.cancel((await client.list())[0].id)).proto
    assert job.state == jobs_pb2.JOB_STATE_CANCELLED
    assert cluster.lease is None
    await async_until(lambda: not cluster.running_workers)
    with pytest.raises(BackupCancelled):
        await creating
    assert await coordinator.snapshots.list() == []
    # Cancelling what has ended changes nothing.
    assert (await client.cancel(job.id)).state == "cancelled"


@pytest.mark.parametrize(
    ("call", "error", "raised"),
    [
        ("acquire_backup_lease", errors.InvalidRequest(detail="x"), errors.InvalidRequest),
        ("worker", errors.RepositoryFull(repository="r", detail="x"), errors.RepositoryFull),
        ("statuses", errors.WrongCluster(actual="a", expected="b"), BackupFailed),
    ],
)
async def test_failure_is_typed_and_releases_lease(
    running: tuple[Coordinator, AsyncBackups],
    cluster: BackupCluster,
    call: str,
    error: errors.QuiesceError,
    raised: type[QuiesceError],
) -> None:
    coordinator, client = running
    cluster.fail[call] = [error]
    with pytest.raises(raised):
        await back_up(client)
    assert cluster.lease is None
    assert await coordinator.snapshots.list() == []
    job = (await client.list())[0].proto
    assert job.state == jobs_pb2.JOB_STATE_FAILED
    assert job.error.reason == raised.reason
    with pytest.raises(raised):
        await collect(client.watch(job.id))


async def test_no_other_replica_waits_for_a_hanging_repository(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def time_out(_repository: object, *, create: bool) -> None:
        await asyncio.Event().wait()

    _, client = running
    cluster.hooks["worker"] = lambda: monkeypatch.setattr(RepositoryHandle, "check_writable", time_out)
    cluster.fail["worker"] = [errors.DeadlineExceeded(operation="The snapshot", seconds=120)]
    with pytest.raises(errors.RepositoryStalled):
        await back_up(client)
    assert cluster.calls["take_snapshot"] == 1


async def test_backup_replaces_a_removed_replica(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster
) -> None:
    _, client = running
    cluster.fail["acquire_backup_lease"] = [UnknownNode(node_id=2, known="1, 3")]
    job = await back_up(client)
    assert (job.state, job.backup.node_id) == (jobs_pb2.JOB_STATE_SUCCEEDED, 3)


async def test_backup_continues_on_another_replica(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster
) -> None:
    _, client = running
    cluster.fail["worker"] = [errors.Unavailable(addresses="n:2", seconds=1, detail="connection reset")]
    job = await back_up(client)
    assert job.state == jobs_pb2.JOB_STATE_SUCCEEDED
    assert cluster.drained == [2, 3]
    assert any("connection reset" in event.text for event in job.events)
    # It would be the turn of node 2, but its last backup failed. A preview says this, and drains no node.
    preview = await client.preview()
    assert [(one.node_id, one.eligible) for one in preview] == [(3, True), (2, True), (1, True)]
    assert "its last backup failed" in preview[1].reason
    assert cluster.lease is None
    assert (await back_up(client)).backup.node_id == 3
    with pytest.raises(UnknownNode):
        await client.preview(node_id=9)
    with pytest.raises(errors.UnknownDatabase):
        await client.preview(databases=["atlantis"])


@pytest.mark.parametrize(("wanted", "taken"), [(0, [2, 3]), (2, [2, 2])])
async def test_replica_that_died_at_log_position_is_not_awaited(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster, wanted: int, taken: list[int]
) -> None:
    _, client = running

    def lose_checkpoint(_position: object) -> None:
        del cluster.hooks["checkpoint_answer"]
        cluster.log.replicas[2].state.checkpoints.remove_all_except(None)

    cluster.hooks["checkpoint_answer"] = lose_checkpoint
    job = await back_up(client, node_id=wanted)
    assert job.state == jobs_pb2.JOB_STATE_SUCCEEDED
    assert cluster.drained == taken, "an explicitly requested node is retried"
    assert any("cannot find the checkpoint" in event.text for event in job.events)


async def test_retry_waits_for_healthy_cluster_then_reports_first_error(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster
) -> None:
    _, client = running
    cluster.worker_may_end.clear()
    creating = asyncio.create_task(back_up(client, drain="always"))
    await async_until(lambda: "take_snapshot" in cluster.calls)
    cluster.disconnect(2)
    cluster.fail["worker"] = [errors.Unavailable(addresses="n:2", seconds=1, detail="connection reset")]
    cluster.worker_may_end.set()
    with pytest.raises(BackupFailed, match="connection reset"):
        await creating
    assert cluster.lease is None
    assert cluster.drained == [2]


async def test_serving_replica_replaces_dead_replica(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster
) -> None:
    _, client = running
    cluster.worker_may_end.clear()
    creating = asyncio.create_task(back_up(client))
    await async_until(lambda: "take_snapshot" in cluster.calls)
    cluster.disconnect(2)
    cluster.fail["worker"] = [errors.Unavailable(addresses="n:2", seconds=1, detail="connection reset")]
    cluster.worker_may_end.set()
    job = await creating
    assert (job.state, job.backup.node_id, job.backup.drained) == (jobs_pb2.JOB_STATE_SUCCEEDED, 3, False)
    assert (cluster.drained, cluster.kept_serving) == ([2], [3])
    assert cluster.calls["checkpoint"] == 2, "each attempt has its own log position"


@pytest.mark.parametrize(
    "call", ["check_repository", "acquire_backup_lease", "acquire_backup_lease_answer", "checkpoint"]
)
async def test_replica_that_dies_before_its_checkpoint_is_replaced(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster, call: str
) -> None:
    _, client = running
    cluster.hooks[call] = lambda *_: cluster.disconnect(2)
    job = await back_up(client, lease=30)
    assert (job.backup.node_id, job.backup.drained, cluster.lease) == (3, False, None)


async def test_a_degraded_cluster_is_backed_up_without_draining(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster
) -> None:
    coordinator, client = running
    cluster.disconnect(3)
    with pytest.raises(errors.ClusterDegraded, match="node 3"):
        await back_up(client, drain="always")
    assert [one.drained for one in await client.preview()] == [False] * 3
    job = await back_up(client)
    assert (job.state, job.backup.node_id, job.backup.drained) == (jobs_pb2.JOB_STATE_SUCCEEDED, 2, False)
    assert "node 3 does not answer" in job.backup.drain_reason
    assert (list(job.backup.confirmed_nodes), job.backup.replicas) == ([1, 2], 3)
    assert (cluster.drained, cluster.kept_serving) == ([], [2])
    impact = open_repository(coordinator.repository).read_manifest(job.snapshot_id).impact
    assert impact is not None
    assert [impact[key] for key in ("drained", "drained_why", "replicas", "confirmed")] == [
        False,
        job.backup.drain_reason,
        3,
        2,
    ]


@pytest.mark.parametrize("drain", ["auto", "always", "never"])
async def test_backup_reads_the_node_in_maintenance_and_leaves_it_drained(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster, drain: str
) -> None:
    _, client = running
    admin = cluster.async_client.admin
    lease = await admin.acquire_lease(3, "ada", "new disk", 3600)
    job = await back_up(client, drain=drain)
    assert (job.backup.node_id, job.backup.drained, cluster.drained) == (3, True, [])
    assert job.backup.drain_reason == "node 3 is drained for ada: new disk"
    assert any(event.text == "node 3 stays drained for maintenance" for event in job.events)
    assert (await admin.status(3)).proto.maintenance_lease == lease.proto


@pytest.mark.parametrize(
    ("node_id", "drained", "reason"),
    [
        (2, True, "node 2 is drained for ada: new disk"),
        (3, False, "only one node can be drained, and node 3 is drained for ada: new disk"),
    ],
)
@pytest.mark.parametrize("moment", ["acquire_backup_lease", "checkpoint", "worker"])
async def test_backup_continues_when_maintenance_begins(
    running: tuple[Coordinator, AsyncBackups],
    cluster: BackupCluster,
    moment: str,
    node_id: int,
    drained: bool,
    reason: str,
) -> None:
    _, client = running
    admin = cluster.async_client.admin
    cluster.hooks[moment] = lambda *_: admin.acquire_lease(node_id, "ada", "new disk", 3600)
    job = await back_up(client)
    assert (job.attempts, job.backup.node_id, job.backup.drained, job.backup.drain_reason) == (1, 2, drained, reason)
    assert (await admin.members()).drained_node_id == node_id


@pytest.mark.parametrize("is_maintenance", [True, False])
async def test_backup_continues_when_an_operator_undrains_its_replica(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster, is_maintenance: bool
) -> None:
    _, client = running
    admin = cluster.async_client.admin
    if is_maintenance:
        await admin.acquire_lease(2, "ada", "new disk", 3600)

    async def undrain(*_: object) -> None:
        lease = cluster.replica.state.store.state.leases.draining
        assert lease is not None
        await admin.release_lease(lease.epoch)

    cluster.hooks["worker"] = undrain
    job = await back_up(client)
    assert (job.attempts, job.backup.node_id, job.backup.drained) == (1, 2, False)


async def test_backup_releases_the_lease_of_a_job_that_has_ended(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster
) -> None:
    _, client = running
    cluster.fail["release_backup_lease"] = [errors.InvalidRequest(detail="x")]
    await back_up(client, lease=3600, node_id=2)
    assert cluster.lease is not None
    job = await back_up(client, node_id=2)
    assert (job.attempts, job.backup.drained, cluster.lease) == (1, True, None)


async def test_backup_handles_degradation_seen_only_by_leader(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster
) -> None:
    _, client = running
    cluster.fail["acquire_backup_lease"] = [errors.ClusterDegraded(detail="node 3 is 99999 entries behind")]
    job = await back_up(client)
    assert (job.state, job.backup.drained) == (jobs_pb2.JOB_STATE_SUCCEEDED, False)
    assert "99999 entries behind" in job.backup.drain_reason


async def test_a_replica_serves_while_others_are_verified_and_the_snapshot_is_published(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, client = running
    is_publishing = asyncio.Event()
    may_publish = asyncio.Event()
    publish = RepositoryHandle.publish_draft

    async def hang(*arguments: Any) -> None:
        is_publishing.set()
        await may_publish.wait()
        await publish(*arguments)

    monkeypatch.setattr(RepositoryHandle, "publish_draft", hang)
    may_verify = asyncio.Event()
    cluster.hooks["compute_content_id"] = lambda *_: may_verify.wait()
    creating = asyncio.create_task(back_up(client))
    await async_until(lambda: cluster.lease is not None and cluster.lease.keep_serving)
    assert cluster.drained == [2]
    may_verify.set()
    await is_publishing.wait()
    assert cluster.lease is not None, "other backups are shut out"
    assert cluster.lease.keep_serving
    may_publish.set()
    assert (await creating).backup.drained


async def test_snapshot_under_lost_lease_is_not_published(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster
) -> None:
    coordinator, client = running
    cluster.worker_may_end.clear()
    creating = asyncio.create_task(back_up(client))
    await async_until(lambda: "take_snapshot" in cluster.calls)
    cluster.expire_lease()
    cluster.worker_may_end.set()
    job = await creating
    assert (job.state, cluster.calls["acquire_backup_lease"]) == (jobs_pb2.JOB_STATE_SUCCEEDED, 2), (
        "the job starts again under a new lease"
    )
    assert [summary.id for summary in await coordinator.snapshots.list()] == [job.snapshot_id]


async def test_job_fails_after_repeated_lease_loss(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster
) -> None:
    coordinator, client = running
    cluster.fail["checkpoint"] = [errors.LeaseLost(epoch=1)] * 3
    with pytest.raises(errors.LeaseLost):
        await back_up(client)
    assert len(cluster.drained) == 3
    assert cluster.lease is None
    assert await coordinator.snapshots.list() == []


async def test_lease_is_recovered_after_lost_drain_response(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster
) -> None:
    _, client = running
    cluster.fail["acquire_backup_lease_answer"] = [errors.OutcomeUnknown(detail="the connection broke")]
    assert (await back_up(client)).state == jobs_pb2.JOB_STATE_SUCCEEDED
    assert cluster.lease is None


async def test_a_repository_that_is_gone_is_not_replaced_by_an_empty_one(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster, tmp_path: Path
) -> None:
    _, client = running
    mount = tmp_path / "mount"
    await back_up(client, repository="mount")
    mount.rename(tmp_path / "elsewhere")
    mount.mkdir()
    drained = len(cluster.drained)
    with pytest.raises(errors.RepositoryMissing, match="file system is mounted"):
        await back_up(client, repository="mount")
    assert (len(cluster.drained), list(mount.iterdir())) == (drained, [])
    await back_up(client, repository="mount", create_repository=True)


async def test_a_node_that_cannot_write_to_the_repository_is_named_and_not_drained(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster
) -> None:
    _, client = running

    def check_mount(node_id: int, repository: str) -> None:
        if node_id in without_access:
            raise NodeCannotWrite(node_id=node_id, repository=repository, detail="not mounted")

    without_access = {2}
    cluster.hooks["check_repository"] = check_mount
    job = await back_up(client)
    assert (job.state, cluster.drained) == (jobs_pb2.JOB_STATE_SUCCEEDED, [3])
    assert "Node 2 cannot write to the repository" in format_job(job)
    with pytest.raises(NodeCannotWrite, match="Node 2"):
        await back_up(client, node_id=2)
    without_access = {1, 2, 3}
    with pytest.raises(NodeCannotWrite, match="not mounted"):
        await back_up(client)
    assert cluster.drained == [3]


async def test_a_node_that_cannot_reach_the_repository_is_avoided_but_not_blamed(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster
) -> None:
    _, client = running

    def check_link(node_id: int, repository: str) -> None:
        if node_id in cut_off:
            raise errors.RepositoryUnreachable(repository=repository, detail="connection refused")

    cut_off = {1, 2, 3}
    cluster.hooks["check_repository"] = check_link
    # The address of a new repository may be wrong for the nodes.
    with pytest.raises(NodeCannotWrite, match="connection refused"):
        await back_up(client)
    cut_off = {2}
    job = await back_up(client)
    assert (cluster.drained, job.backup.failed_nodes) == ([3], [])
    # For a known repository, the worker waits for the end of the outage.
    cut_off = {1, 2, 3}
    job = await back_up(client)
    assert (job.state, job.backup.failed_nodes) == (jobs_pb2.JOB_STATE_SUCCEEDED, [])


async def test_worker_is_waited_for_until_its_request_is_overdue(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def report_waits(*_: object, **__: object) -> AsyncIterator[SnapshotProgress]:
        for seconds in range(100):
            await asyncio.sleep(1)
            wait = RepositoryWait(operation="writing packs/a", problem="it hangs", is_overdue=seconds > 10)
            yield SnapshotProgress(repository_wait=wait)

    _, client = running
    monkeypatch.setattr(cluster.async_client.admin, "take_snapshot", report_waits)
    with pytest.raises(errors.RepositoryUnreachable, match="writing packs/a: it hangs"):
        await back_up(client)
    (job,) = to_protos(await client.list())
    assert (job.attempts, job.backup.failed_nodes) == (1, [])


async def test_repository_is_checked_before_drain(
    running: tuple[Coordinator, AsyncBackups], cluster: BackupCluster, tmp_path: Path
) -> None:
    _, client = running
    other = tmp_path / "other"
    other.mkdir()
    (other / "file").write_text("mine")
    with pytest.raises(errors.RepositoryUnusable):
        await back_up(client, repository="other")
    with pytest.raises(errors.WrongCluster):
        await back_up(client, cluster_id="another")
    assert cluster.drained == []


async def test_invalid_requests_are_rejected(running: tuple[Coordinator, AsyncBackups]) -> None:
    coordinator, client = running
    with pytest.raises(UnknownNode):
        await back_up(client, node_id=9)
    with pytest.raises(errors.InvalidRequest):
        await back_up(client, lease=0.005)
    with pytest.raises(UnknownJob):
        await collect(client.watch("nothing"))
    with pytest.raises(UnknownJob):
        await client.cancel("nothing")
    with pytest.raises(errors.UnknownSnapshot):
        await coordinator.snapshots.get("nothing")
    with pytest.raises(errors.UnknownSnapshot):
        await coordinator.snapshots.verify("nothing")


async def test_unreachable_cluster_is_reported(
    cluster: BackupCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manager, "READY_TIMEOUT_S", 0.05)
    cluster.fail["get_definition"] = [errors.NoAnswer(addresses="n:1", seconds=1, detail="refused")] * 50
    async with serving(cluster, new_repository(tmp_path)) as (coordinator, client):
        with pytest.raises(errors.NoAnswer, match="refused"):
            await back_up(client)
        assert await coordinator.snapshots.list() == []


async def test_watcher_follows_job_to_next_coordinator(cluster: BackupCluster, tmp_path: Path) -> None:
    cluster.worker_may_end.clear()
    full_flags: list[bool] = []
    cluster.hooks["take_snapshot"] = lambda _, request: full_flags.append(request.full)
    repository = new_repository(tmp_path)
    async with (
        serving(cluster, repository) as (one, _),
        serving(cluster, repository, "two") as (two, _),
        AsyncCoordinator(f"{one.address},{two.address}") as client,
    ):
        await one.jobs.ready.wait()
        creating = asyncio.create_task(back_up(client.backups, lease=60, full=True))
        await async_until(lambda: "take_snapshot" in cluster.calls)
        [left] = to_protos(await client.backups.list())
        await one.leading.stop()
        cluster.worker_may_end.set()
        job = await creating
    assert job.id == left.id
    assert job.state == jobs_pb2.JOB_STATE_SUCCEEDED
    assert len(cluster.drained) == 2
    assert full_flags == [True, True]
    assert cluster.lease is None


async def test_coordinator_stop_releases_lease(cluster: BackupCluster, tmp_path: Path) -> None:
    cluster.worker_may_end.clear()
    async with serving(cluster, new_repository(tmp_path)) as (coordinator, _):
        await coordinator.jobs.ready.wait()
        await coordinator.leading.start_backup(
            backup_job_pb2.CreateBackupRequest(lease_ms=60_000), coordinator.repository
        )
        await async_until(lambda: "take_snapshot" in cluster.calls)
        await coordinator.leading.stop()
        assert cluster.lease is None


async def test_a_request_that_is_sent_again_follows_the_same_job(cluster: BackupCluster, tmp_path: Path) -> None:
    repository = new_repository(tmp_path)
    request = backup_job_pb2.CreateBackupRequest(request_id="mine", rate_limit=7)
    async with serving(cluster, repository) as (one, _), serving(cluster, repository, "two") as (two, _):
        await one.jobs.ready.wait()
        cluster.worker_may_end.clear()
        first, again = await asyncio.gather(*(one.jobs.start(build_backup_job(request)) for _ in range(2)))
        assert first == again, "also if both arrive at the same moment"
        with pytest.raises(RequestIdReused):
            await one.jobs.start(build_backup_job(backup_job_pb2.CreateBackupRequest(request_id="mine")))
        await async_until(lambda: "take_snapshot" in cluster.calls)
        await one.leading.stop()
        await async_until(two.jobs.ready.is_set)
        taken_over = await two.jobs.start(build_backup_job(request))
        assert taken_over == first
        cluster.worker_may_end.set()
        assert (await two.leading.wait_for_end(first)).state == JOB_STATE_SUCCEEDED
        # The preparation is not repeated, so it cannot fail.
        two.leading.backups.prepare = AsyncMock(side_effect=errors.UnknownDatabase)
        assert await two.jobs.start(build_backup_job(request)) == first
    assert len(open_repository(repository).list_snapshots()) == 1


async def collect_feed(feed: ProgressFeed[int]) -> list[int]:
    return [item async for item in feed.subscribe()]


async def test_feed_subscribers_get_last_item_and_end() -> None:
    feed: ProgressFeed[int] = ProgressFeed()
    feed.publish(-1)
    early = [asyncio.create_task(collect_feed(feed)) for _ in range(2)]
    await asyncio.sleep(0)
    # Overflow the backlog before any subscriber reads.
    for item in range(BACKLOG * 3):
        feed.publish(item)
    feed.close()
    for seen in [await task for task in early] + [await collect_feed(feed)]:
        assert seen[-1] == BACKLOG * 3 - 1
        assert seen == sorted(seen)
        assert len(seen) <= BACKLOG + 1


async def test_feed_keeps_nothing_for_a_departed_subscriber() -> None:
    feed: ProgressFeed[set[int]] = ProgressFeed()
    feed.publish({1})
    following = feed.subscribe()
    assert await anext(following) == {1}
    await following.aclose()
    feed.publish(item := {2})
    reference = weakref.ref(item)
    feed.publish(item := {3})
    assert reference() is None
