"""Backups under client load: the drain, the choice of replica, concurrent requests, and cancellation."""

import contextlib
import json
import os
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce.errors import (
    BackupCancelled,
    BackupRunning,
    InvalidRequest,
    NotAwaitingRestore,
    QuiesceError,
    UnknownJob,
    UnknownNode,
    UnknownRepository,
)
from quiesce.records import create
from quiesce.rpc.conversion import to_protos
from quiesce.v1 import jobs_pb2, node_pb2
from quiesce_core.daemon.children import BACKUP_NICE
from quiesce_core.repository import open_repository
from tests.support.e2e.backup import PEOPLE, SLOW, Backup, read_until, serving, wait_until_drainable
from tests.support.e2e.people import DATABASE, Writer, contents, make_database, person


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    with (
        Cluster(directory, repositories=["fresh"]) as running,
        running.client() as client,
    ):
        make_database(client, PEOPLE)
        wait_until_drainable(running)
        yield running
    for daemon in (*running.nodes.values(), running.coordinator):
        # gRPC logs this when it delays a fork, which blocks the daemon.
        assert "fork() handlers" not in daemon.log.read_text(errors="replace")


@pytest.mark.long
def test_no_client_fails_and_manifest_records_the_drain(cluster: Cluster) -> None:
    stop = threading.Event()
    failures = list[QuiesceError]()
    answered = list[int]()
    with cluster.client() as client:
        writer = Writer(client, first=10_000_000)
        reader = threading.Thread(target=read_until, args=(client, stop, failures, answered), daemon=True)
        writer.start()
        reader.start()
        backup = Backup(cluster, rate_limit=SLOW * 5)
        job = backup.end()
        stop.set()
        writer.end()
        reader.join(20)
        assert backup.error is None
        assert job.state == jobs_pb2.JOB_STATE_SUCCEEDED
        assert writer.failures == failures == []
        assert set(answered) == {100}
        assert writer.acknowledged
        writer.check(contents(client))
    steps = [step for step in dict.fromkeys(update.step for update in backup.seen) if step != "leadership"]
    assert steps[-7:] == ["checkpoint", "snapshot", "fence", "publish", "release", "return", "done"]
    assert job.backup.node_id != cluster.leader()
    with cluster.backups() as backups, cluster.snapshots() as snapshots:
        summary = snapshots.list()[-1]
        assert summary.id == job.snapshot_id == snapshots.get("latest").proto.summary.id
        assert summary.databases == [DATABASE]
        assert summary.records >= PEOPLE
        assert snapshots.verify(summary.id).done
        assert to_protos(backups.list(limit=1)) == [job]
        assert [progress.proto.job for progress in backups.watch(job.id)] == [job]
    impact = open_repository(cluster.repository).read_manifest(summary.id).impact
    assert impact is not None
    states = [state["state"] for state in impact["states"]]
    drained = states.index("DRAINING")
    assert states[drained : drained + 2] == ["DRAINING", "DRAINED"]
    # The drain ends before the snapshot is published. The publication does not wait until the replica has applied that
    # log entry, so the manifest may lack the later states.
    assert any("returns to service" in step["text"] for step in impact["steps"])
    times = [state["at_ms"] for state in impact["states"]]
    assert times == sorted(times)
    with cluster.client() as client:
        history = client.admin.status(job.backup.node_id).proto.state_changes
    assert [change.state for change in history][-2:] == [
        node_pb2.SERVING_STATE_CATCHING_UP,
        node_pb2.SERVING_STATE_SERVING,
    ]


@pytest.mark.long
def test_next_backup_uses_another_replica_and_requested_leader_steps_down(cluster: Cluster) -> None:
    first = Backup(cluster).end()
    second = Backup(cluster).end()
    assert first.backup.node_id != second.backup.node_id
    leader = cluster.leader()
    third = Backup(cluster, node_id=leader).end()
    assert third.state == jobs_pb2.JOB_STATE_SUCCEEDED
    assert third.backup.node_id == leader
    assert any(event.step == "leadership" or "is the leader" in event.text for event in third.events)


def test_excluded_node_is_backed_up_only_on_request(cluster: Cluster) -> None:
    alone, other = cluster.followers()
    daemon = cluster.nodes[alone]
    daemon.stop()
    daemon.arguments.append("--backup-priority=never")
    cluster.start()
    wait_until_drainable(cluster)
    leader = cluster.leader()
    preview = ("backup", "--dry-run", "--coordinator", cluster.coordinator_address)
    answer = quiesce(*preview, "--output", "json")
    assert answer.code == 0, answer.error
    found = json.loads(answer.output)
    assert found["node_id"] == other if leader != other else found["node_id"] != alone
    last = found["candidates"][-1]
    assert (last["node_id"], last["eligible"]) == (alone, False)
    assert "`never`" in last["reason"]
    lines = quiesce(*preview, "--node", str(alone)).output.splitlines()
    assert lines[1].split()[:2] == [str(alone), "used"]
    with cluster.backups() as backups:
        jobs = len(backups.list())
        assert Backup(cluster, node_id=alone).end().state == jobs_pb2.JOB_STATE_SUCCEEDED
        assert len(backups.list()) == jobs + 1
    assert quiesce(*preview, "--node", "9").failure is UnknownNode


def test_a_second_backup_is_refused_and_the_first_can_be_cancelled(cluster: Cluster) -> None:
    # Use an empty repository, because the default one already contains most pages.
    with cluster.backups() as backups, cluster.snapshots() as snapshots:
        # At this rate, the backup would take hours.
        first = Backup(cluster, rate_limit=1_000, repository="fresh", lease=6)
        job = first.wait_for("snapshot")
        began = time.monotonic()
        second = Backup(cluster, fail_if_busy=True)
        second.end()
        assert isinstance(second.error, BackupRunning)
        assert second.error.fields["job_id"] == job.id
        assert first.is_alive(), "the second backup must be refused immediately"
        # The backup takes longer than a lease without renewal.
        until(lambda: time.monotonic() - began > 7, 10, "more than a lease")
        assert first.is_alive()
        with cluster.client() as client:
            assert client.admin.status(job.backup.node_id).proto.backup_lease.epoch == job.backup.epoch
        cancelled = backups.cancel(job.id).proto
        assert cancelled.state == jobs_pb2.JOB_STATE_CANCELLED
        first.end()
        assert isinstance(first.error, BackupCancelled)
        until(serving(cluster, job.backup.node_id), 5, "the replica back in rotation")
        assert snapshots.list("fresh") == []
        with cluster.client() as client:
            until(lambda: not client.admin.status(job.backup.node_id).checkpoints, 5, "its checkpoint is deleted")


def test_invalid_requests_touch_no_node(cluster: Cluster, tmp_path: Path) -> None:
    with cluster.backups() as backups, cluster.snapshots() as snapshots:
        # Callers cannot make the daemons open other places than the repositories in the configuration.
        for place in ("nowhere", str(tmp_path), "s3://bucket/of-a-stranger"):
            with pytest.raises(UnknownRepository, match="default, fresh"):
                backups.create(repository=place).wait()
            with pytest.raises(UnknownRepository):
                snapshots.list(place)
            with pytest.raises(UnknownRepository):
                snapshots.restore("latest", cluster.members, repository=place)
        assert list(tmp_path.iterdir()) == []
        with pytest.raises(InvalidRequest):
            backups.create(lease=0.01).wait()
        with pytest.raises(UnknownJob):
            backups.cancel("job-of-nobody")
        latest = snapshots.list()[-1].id
        with pytest.raises(NotAwaitingRestore):
            snapshots.restore(latest, cluster.members)
        with pytest.raises(InvalidRequest):
            snapshots.restore(latest, {})
    with cluster.client() as client:
        assert all(serving(cluster, node)() for node in cluster.members)
        client.database(DATABASE).write([create(person(77_777_777), class_name="Person")])


@pytest.mark.long
def test_worker_is_not_starved_by_two_busy_processes(cluster: Cluster) -> None:
    wait_until_drainable(cluster)
    node_id = cluster.followers()[0]
    node = cluster.nodes[node_id]
    earlier_workers = node.log.read_text().count("snapshot worker started")
    backup = Backup(cluster, node_id=node_id, full=True, rate_limit=SLOW)
    until(lambda: node.find_children("snapshot worker"), 60, "the worker has started")
    (worker_pid,) = node.find_children("snapshot worker")

    def list_worker_threads() -> list[int]:
        return [int(path.name) for path in Path(f"/proc/{worker_pid}/task").iterdir()]

    # The worker lowers its priority before it starts a second thread.
    until(lambda: len(list_worker_threads()) > 1, 60, "the worker has started its threads")
    expected_nice = min(os.getpriority(os.PRIO_PROCESS, node.pid) + BACKUP_NICE, 19)
    core = {min(os.sched_getaffinity(0))}
    for thread_id in list_worker_threads():
        # A thread may exit meanwhile.
        with contextlib.suppress(ProcessLookupError):
            # With the idle policy, the worker would get less than 1 % of the core.
            assert os.sched_getscheduler(thread_id) == os.SCHED_BATCH
            assert os.getpriority(os.PRIO_PROCESS, thread_id) == expected_nice
            os.sched_setaffinity(thread_id, core)

    with contextlib.ExitStack() as cleanup:
        for _ in range(2):
            neighbour = cleanup.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"]))
            cleanup.callback(neighbour.kill)
            os.sched_setaffinity(neighbour.pid, core)
        assert backup.end().state == jobs_pb2.JOB_STATE_SUCCEEDED
    assert node.log.read_text().count("snapshot worker started") == earlier_workers + 1
