"""The requests that real nodes count for the chart of the status page."""

import itertools
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client
from quiesce.errors import QuiesceError
from quiesce.limits import REQUEST_RATE_S
from quiesce.records import create
from tests.support.e2e.backup import read_until
from tests.support.e2e.people import DATABASE, Writer, check_all, contents, make_database, person

# A scan needs several messages for these 5 MB.
RECORDS = 2_400
RECORD_BYTES = 2_000
_TURNS = itertools.count(1)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    with (
        Cluster(directory) as running,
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


def count_requests(client: Client, node: int) -> tuple[int, int]:
    """Return the reads and the writes that a node has served in the complete seconds since its start."""
    rate = client.admin.request_rate(node, REQUEST_RATE_S)
    return sum(rate.reads), sum(rate.writes)


def wait_for_complete_second() -> None:
    # The nodes share this machine's monotonic clock.
    second = int(time.monotonic())
    until(lambda: time.monotonic() > second + 1, 60, "the current second is complete")


@pytest.mark.long
def test_only_the_leader_counts_writes(cluster: Cluster) -> None:
    with load(cluster), cluster.client() as client:
        leader = cluster.leader()

        def has_enough_calls() -> bool:
            reads, writes = zip(*(count_requests(client, node) for node in cluster.members), strict=True)
            return bool(min(sum(reads), sum(writes)) > 50)

        until(has_enough_calls, 60, "the nodes report fifty writes and reads")
        if cluster.leader() == leader:
            # A follower refuses or forwards writes, and neither counts.
            assert [count_requests(client, node)[1] for node in cluster.members if node != leader] == [0, 0]


@pytest.mark.long
def test_scan_of_many_messages_counts_as_one_read(cluster: Cluster) -> None:
    with cluster.client() as client:

        def count_reads() -> int:
            wait_for_complete_second()
            return sum(count_requests(client, node)[0] for node in cluster.members)

        reads_before = count_reads()
        assert len(list(client.database(DATABASE).scan())) >= RECORDS
        assert count_reads() == reads_before + 1
