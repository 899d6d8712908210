"""A backup that gives way to clients, and a worker whose rate changes while it runs; on real processes under load."""

from __future__ import annotations

import itertools
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from quiesce.errors import InvalidConfiguration, InvalidRequest, LeaseLost, QuiesceError
from quiesce.records import create
from quiesce.v1 import backup_pb2
from quiesce.v1.node_pb2 import SnapshotProgress
from quiesce_core.repository import open_repository
from scripts.harness.cli import quiesce
from scripts.harness.cluster import STABLE_LEADER, Cluster
from scripts.harness.waiting import until
from tests.support.e2e.backup import Backup, read_until
from tests.support.e2e.people import DATABASE, Writer, check_all, contents, make_database, person

# 5 MB of records: two seconds and more at the limit below.
RECORDS, RECORD_BYTES = 2_400, 2_000
LIMIT = 2_000_000
# The lowest rate in coordinator/backup/pacing.py, as documented.
FLOOR = 1 << 20
_TURNS = itertools.count(1)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    with (
        Cluster(directory, node_options=STABLE_LEADER, repositories=["tight", "free", "slow"]) as running,
        running.client() as client,
    ):
        make_database(client)
        text = "x" * RECORD_BYTES
        for first in range(0, RECORDS, 200):
            people = [create(person(n, text=text), class_name="Person") for n in range(first, first + 200)]
            client.write(DATABASE, people)
        yield running


@contextmanager
def load(cluster: Cluster) -> Iterator[None]:
    """Write and read continuously. No call may fail, and no acknowledged write may be lost."""
    stop, failures, answered = threading.Event(), list[QuiesceError](), list[int]()
    with cluster.client() as client:
        # Numbers are unique, also from one test to the next.
        writers = [Writer(client, first=1_000_000 * next(_TURNS)) for _ in range(3)]
        for writer in writers:
            writer.start()
        reader = threading.Thread(target=read_until, args=(client, stop, failures, answered), daemon=True)
        reader.start()
        until(lambda: all(writer.acknowledged for writer in writers), 30, "every writer writes")
        try:
            yield
        finally:
            stop.set()
            for writer in writers:
                writer.end()
            reader.join(20)
        assert [writer.failures for writer in writers] == [[]] * 3
        assert failures == []
        check_all(writers, contents(client))


@pytest.mark.long
def test_a_backup_with_an_impossible_budget_succeeds_at_the_lowest_rate(cluster: Cluster) -> None:
    with load(cluster):
        tight = Backup(cluster, latency_budget_ms=1, rate_limit=LIMIT, repository="tight").end(100)
        # Calls are counted by whole seconds. The limit makes the backup last that long on any machine.
        free = Backup(cluster, rate_limit=LIMIT, repository="free").end(100)
    assert tight.state == free.state == backup_pb2.JOB_STATE_SUCCEEDED
    assert (tight.clients.budget_ms, tight.clients.max_rate) == (1, LIMIT)
    assert (tight.clients.min_rate, tight.clients.last_rate) == (FLOOR, FLOOR)
    assert tight.clients.over_budget_ms > 0
    assert tight.clients.before.writes > 0
    assert tight.clients.during.writes > 0
    assert tight.clients.during.reads > 0
    texts = [event.text for event in tight.events]
    assert sum("the backup reads more slowly" in text for text in texts) == 1
    assert sum(text.startswith("before the backup, clients already waited ") for text in texts) == 1
    assert sum("over the budget of 1 ms for" in text for text in texts) == 1
    # Without one it is only counted.
    assert free.clients.during.writes > 0
    assert free.clients.max_rate == free.clients.over_budget_ms == 0
    assert not any("budget" in event.text for event in free.events)

    impact = open_repository(cluster.directory / "tight").read_manifest(tight.snapshot_id).impact
    assert impact is not None
    assert impact["clients"]["during"]["writes"]["calls"] == tight.clients.during.writes
    shown = quiesce("snapshots", "show", "latest", "--repository", str(cluster.directory / "tight"))
    assert "Budget:       p99 1 ms, exceeded for " in shown.output
    assert "read rate 1.0 MiB/s to 1.9 MiB/s" in shown.output
    job = quiesce("jobs", "show", tight.id, "--coordinator", cluster.coordinator_address, "--output", "json")
    assert json.loads(job.output)["clients"]["min_rate"] == FLOOR


@pytest.mark.long
def test_node_reports_client_latency(cluster: Cluster) -> None:
    with load(cluster), cluster.client() as client:
        leader = cluster.leader()
        since = {node: client.admin.get_client_latency(node).second for node in cluster.members}
        writes = dict.fromkeys(cluster.members, 0)
        reads = dict.fromkeys(cluster.members, 0)

        def told() -> bool:
            for node, known in since.items():
                answer = client.admin.get_client_latency(node, since=known)
                assert answer.second >= known
                since[node] = answer.second
                writes[node] += sum(answer.writes.calls)
                reads[node] += sum(answer.reads.calls)
                assert answer.writes.p50_us <= answer.writes.p99_us
            return sum(writes.values()) > 50 and sum(reads.values()) > 50

        until(told, 60, "the nodes tell of fifty writes and reads")
        if cluster.leader() == leader:
            # A follower refuses writes, and refusals are none.
            assert [writes[node] for node in cluster.members if node != leader] == [0, 0]


def test_scan_of_many_messages_counts_as_one_read(cluster: Cluster) -> None:
    with cluster.client() as client:
        since = {node: client.admin.get_client_latency(node).second + 1 for node in cluster.members}

        def wait_for_seconds(seconds: dict[int, int]) -> None:
            until(
                lambda: all(client.admin.get_client_latency(node).second >= seconds[node] for node in seconds),
                60,
                "the seconds are complete",
            )

        wait_for_seconds(since)
        assert len(list(client.scan(DATABASE))) >= RECORDS
        wait_for_seconds({node: client.admin.get_client_latency(node).second + 1 for node in since})
        assert sum(sum(client.admin.get_client_latency(node, since=since[node]).reads.calls) for node in since) == 1


def test_rate_change_applies_immediately_and_only_from_lease_holder(cluster: Cluster) -> None:
    # At this rate the first page alone would take half an hour.
    backup = Backup(cluster, rate_limit=1_000, repository="slow")
    job = backup.wait_for("snapshot")
    with cluster.client() as client:
        for node in cluster.members:
            for epoch, fence in ((job.epoch - 1, 0), (job.epoch, job.epoch + 1), (job.epoch + 1, 0)):
                with pytest.raises(LeaseLost):
                    client.admin.set_worker_rate(node, epoch, 5, fence=fence)
        until(lambda: backup.seen[-1].snapshot.phase == SnapshotProgress.PHASE_UPLOADING, 30, "the worker reads")
        assert client.admin.set_worker_rate(job.node_id, job.epoch, 0) == 1
        # Nodes that verify may have no worker yet. It gets the rate when it starts.
        for node in cluster.members:
            assert client.admin.set_worker_rate(node, job.epoch, 0, fence=job.epoch) <= 1
    ended = backup.end(60)
    assert ended.state == backup_pb2.JOB_STATE_SUCCEEDED
    manifest = open_repository(cluster.directory / "slow").read_manifest(ended.snapshot_id)
    assert manifest.replica_content_ids is not None
    assert len(manifest.replica_content_ids) == 3


@pytest.mark.parametrize(
    "text",
    [
        "0ms",
        "2m",
        *(pytest.param(text, marks=pytest.mark.long) for text in ("-50ms", "0s", "50", "soon", "0.2ms", "ms", "")),
    ],
)
def test_invalid_budget_is_rejected_before_backup_starts(cluster: Cluster, text: str) -> None:
    address = ("--coordinator", cluster.coordinator_address)
    answer = quiesce("backup", f"--latency-budget={text}", *address)
    assert (answer.code, answer.output) == (2, "")
    assert "--latency-budget" in answer.error
    answer = quiesce("policies", "create", "p", "--every", "1h", f"--latency-budget={text}", *address)
    assert (answer.code, answer.output) == (2, "")
    if text:
        answer = quiesce("coordinator", f"--latency-budget={text}")
        assert answer.failure is InvalidConfiguration
        assert "latency_budget" in answer.error


@pytest.mark.long
def test_policy_accepts_latency_budget(cluster: Cluster) -> None:
    address = ("--coordinator", cluster.coordinator_address)
    made = quiesce("policies", "create", "gentle", "--cron", "@yearly", "--latency-budget", "1ms", *address)
    assert made.code == 0, made.error
    assert "p99 1 ms\n" in quiesce("policies", "show", "gentle", *address).output
    assert quiesce("policies", "run", "gentle", *address).code == 0
    with cluster.backups() as backups:

        def ended() -> bool:
            jobs = [job for job in backups.list() if job.policy == "gentle"]
            return bool(jobs) and jobs[0].state != backup_pb2.JOB_STATE_RUNNING

        until(ended, 90, "the run has ended")
        [job] = [job for job in backups.list() if job.policy == "gentle"]
        assert (job.state, job.clients.budget_ms) == (backup_pb2.JOB_STATE_SUCCEEDED, 1)
        with pytest.raises(InvalidRequest):
            list(backups.create(latency_budget_ms=60_001))
    assert (
        json.loads(quiesce("policies", "show", "gentle", "--output", "json", *address).output)["latency_budget_ms"] == 1
    )
    assert quiesce("policies", "delete", "gentle", "--yes", *address).code == 0
