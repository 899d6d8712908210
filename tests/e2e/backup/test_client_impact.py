"""The report of what a backup cost clients, on real processes under load."""

from __future__ import annotations

import itertools
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import STABLE_LEADER, Cluster
from dev.harness.waiting import until
from quiesce.errors import QuiesceError
from quiesce.records import create
from quiesce.v1 import jobs_pb2
from tests.support.client.daemon_calls import connect_daemon_calls
from tests.support.e2e.backup import Backup, read_until
from tests.support.e2e.people import DATABASE, Writer, check_all, contents, make_database, person

# 5 MB of records: a backup takes over two seconds at LIMIT bytes per second.
RECORDS = 2_400
RECORD_BYTES = 2_000
LIMIT = 2_000_000
_TURNS = itertools.count(1)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    with (
        Cluster(directory, node_options=STABLE_LEADER) as running,
        running.client() as client,
    ):
        make_database(client)
        text = "x" * RECORD_BYTES
        for first in range(0, RECORDS, 200):
            people = [create(person(n, text=text), class_name="Person") for n in range(first, first + 200)]
            client.database(DATABASE).write(people)
        yield running


@contextmanager
def load(cluster: Cluster) -> Iterator[None]:
    """Write and read continuously. No call may fail, and no acknowledged write may be lost."""
    stop = threading.Event()
    failures = list[QuiesceError]()
    answered = list[int]()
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
def test_backup_reports_client_latency(cluster: Cluster) -> None:
    with load(cluster):
        # Calls are counted by whole seconds. The limit makes the backup last that long on any machine.
        job = Backup(cluster, rate_limit=LIMIT).end(100)
    assert job.state == jobs_pb2.JOB_STATE_SUCCEEDED
    during = job.backup.clients.during
    assert min(during.writes, during.reads) > 0
    assert job.backup.clients.HasField("before")
    with cluster.backups() as backups:
        assert any(point.writes_p99_us for point in backups.get(job.id).proto.backup.clients.timeline)
    shown = quiesce("snapshots", "show", "latest", "--repository", str(cluster.repository))
    assert f"in {during.writes:,} calls" in shown.output
    shown = quiesce("jobs", "show", job.id, "--coordinator", cluster.coordinator_address, "--output", "json")
    assert json.loads(shown.output)["backup"]["clients"]["during"]["writes"] == during.writes


@pytest.mark.long
def test_node_reports_client_latency(cluster: Cluster) -> None:
    with load(cluster), cluster.client() as client:
        leader = cluster.leader()
        daemon = connect_daemon_calls(client)
        since = {node: daemon.get_client_latency(node).second for node in cluster.members}
        writes = dict.fromkeys(cluster.members, 0)
        reads = dict.fromkeys(cluster.members, 0)

        def has_enough_calls() -> bool:
            for node, known in since.items():
                answer = daemon.get_client_latency(node, since=known)
                assert answer.second >= known
                since[node] = answer.second
                writes[node] += sum(answer.writes.calls)
                reads[node] += sum(answer.reads.calls)
                assert len(answer.writes.upper_us) == len(answer.writes.calls)
            return sum(writes.values()) > 50 and sum(reads.values()) > 50

        until(has_enough_calls, 60, "the nodes report fifty writes and reads")
        if cluster.leader() == leader:
            # A follower refuses writes, and refused calls are not counted.
            assert [writes[node] for node in cluster.members if node != leader] == [0, 0]


def test_scan_of_many_messages_counts_as_one_read(cluster: Cluster) -> None:
    with cluster.client() as client:
        daemon = connect_daemon_calls(client)
        since = {node: daemon.get_client_latency(node).second + 1 for node in cluster.members}

        def wait_for_seconds(seconds: dict[int, int]) -> None:
            until(
                lambda: all(daemon.get_client_latency(node).second >= seconds[node] for node in seconds),
                60,
                "the seconds are complete",
            )

        wait_for_seconds(since)
        assert len(list(client.database(DATABASE).scan())) >= RECORDS
        wait_for_seconds({node: daemon.get_client_latency(node).second + 1 for node in since})
        assert sum(sum(daemon.get_client_latency(node, since=since[node]).reads.calls) for node in since) == 1
