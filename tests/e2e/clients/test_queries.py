"""SQL through the client: a query sees one state while others write, and leaves nothing behind on a node."""

import asyncio
import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import AsyncClient
from quiesce.errors import NoAnswer, OutOfService, QuiesceError, ScanStalled, UnknownClass, WrongParameters
from quiesce.records import Row, create, update
from quiesce.v1.node_pb2 import SERVING_STATE_DRAINED

pytestmark = [pytest.mark.usefixtures("fixed_window")]
# Enough accounts that a scan needs two messages.
ACCOUNTS = 3_000
TOTAL = 3_000_000
# 32 MB: many messages of a scan, so the node is still sending after the first row.
PEOPLE = 2_000
TEXT = "x" * 16_000
LAST = "SELECT FROM Person ORDER BY number DESC LIMIT 1"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    # Each node has a single scan slot, so a query that leaves its view open blocks all later ones.
    # On a busy machine, three queries read all rows within the grace period only if it is longer than usual.
    options = {"max-scans": "1", "drain-grace": "10s"}
    with Cluster(tmp_path_factory.mktemp("queries"), node_options=options) as running:
        with running.client() as client:
            client.create_database("bank")
            client.database("bank").command("CREATE CLASS Person")
            # In statements of 2 MB: on a busy machine, a write of 8 MB has taken longer than its deadline.
            for first in range(0, PEOPLE, 125):
                people = [{"number": number, "text": TEXT} for number in range(first, first + 125)]
                assert (
                    client.database("bank").command("INSERT INTO Person CONTENT :people", {"people": people}).count
                    == 125
                )
        yield running


class Accounts(threading.Thread):
    """Continuously transfers money between accounts. The balances always add up to TOTAL."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(daemon=True)
        self._cluster = cluster
        self._random = random.Random(1)
        self._amounts = [TOTAL // ACCOUNTS] * ACCOUNTS
        self.ended = threading.Event()
        self.transferred = threading.Event()
        with cluster.client() as client:
            bank = client.database("bank")
            for statement in (
                "CREATE CLASS Account",
                "CREATE PROPERTY Account.branch STRING",
                "CREATE INDEX Account.branch NOTUNIQUE",
                "CREATE CLASS Owner",
            ):
                bank.command(statement)
            self._rids = [
                record.rid
                for record in bank.write(
                    [create(self._account(place), class_name="Account") for place in range(ACCOUNTS)]
                )
            ]
            bank.write([create({"account": rid}, class_name="Owner") for rid in self._rids])

    def _account(self, place: int) -> dict[str, object]:
        # The branch changes with the amount, so that the index changes too.
        return {"@class": "Account", "amount": self._amounts[place], "branch": f"branch {self._amounts[place] % 4}"}

    def run(self) -> None:
        with self._cluster.client() as client:
            while not self.ended.is_set():
                one, other = self._random.sample(range(ACCOUNTS), 2)
                amount = self._random.randrange(1_000)
                self._amounts[one] -= amount
                self._amounts[other] += amount
                client.database("bank").write(
                    [update(self._rids[place], self._account(place)) for place in (one, other)]
                )
                self.transferred.set()
                # Otherwise the writes would take most of the processor from the queries.
                self.ended.wait(0.01)


@pytest.mark.long
def test_sum_is_constant_during_concurrent_transfers(cluster: Cluster) -> None:
    accounts = Accounts(cluster)
    accounts.start()
    branches = [f"branch {number}" for number in range(4)]
    try:
        with cluster.client() as client:
            for statement in (
                "SELECT sum(amount) AS total FROM Account WHERE :b IS NOT NULL",
                "SELECT sum(account.amount) AS total FROM Owner WHERE :b IS NOT NULL",
                "SELECT sum(amount) AS total FROM Account WHERE branch IN :b",
                "SELECT sum(rid.amount) AS total FROM index:Account.branch WHERE :b IS NOT NULL",
                "SELECT sum(amount) AS total FROM (SELECT expand(account) FROM Owner) WHERE branch IN :b",
                ("SELECT (SELECT sum(amount) AS s FROM Account)[0].s AS total FROM Owner WHERE :b IS NOT NULL LIMIT 1"),
            ):
                accounts.transferred.clear()
                [row] = client.database("bank").query(statement, {"b": branches})
                assert row["total"] == TOTAL, statement
                assert accounts.transferred.wait(20)
    finally:
        accounts.ended.set()
        accounts.join(20)


@pytest.mark.long
async def test_abandoned_query_leaves_no_view_open(cluster: Cluster) -> None:
    async with AsyncClient(cluster.addresses) as client:
        bank = client.database("bank")
        for delay_s in (0, 0.005, 0.01, 0.02, 0.05, 0.1):
            # Abandon one query after its first row, and cancel another before its first row.
            rows = bank.query("SELECT FROM Person")
            assert (await anext(rows))["number"] == 0
            await rows.aclose()
            sorted_rows = bank.query("SELECT FROM Person ORDER BY number DESC")
            sorting = asyncio.create_task(anext(sorted_rows))
            await asyncio.sleep(delay_s)
            if sorting.cancel():
                with pytest.raises(asyncio.CancelledError):
                    await sorting
            else:
                # A fast machine has finished the sort already.
                await sorted_rows.aclose()
        found = [row["number"] async for row in bank.query("SELECT FROM Person WHERE number > ?", [PEOPLE - 3])]
    assert found == [PEOPLE - 2, PEOPLE - 1]


@pytest.mark.long
def test_a_query_survives_the_drain_of_its_node(cluster: Cluster) -> None:
    node = cluster.followers()[0]
    with cluster.client() as client:
        # Each node has a single scan slot, so each node runs one of these queries.
        queries = [client.database("bank").query("SELECT number FROM Person") for _ in cluster.members]
        first = [next(rows)["number"] for rows in queries]
        lease = client.admin.acquire_lease(node, "test", "a query runs", 30)
        try:
            assert [number + sum(1 for _ in rows) for number, rows in zip(first, queries, strict=True)] == [
                PEOPLE - 1
            ] * len(queries)
            assert next(client.database("bank").query("SELECT count(*) AS n FROM Person"))["n"] == PEOPLE
        finally:
            client.admin.release_lease(lease.epoch)
    cluster.wait_until_serving()


def rest(rows: Iterator[Row]) -> int | QuiesceError:
    """Read the other rows of a query. Return their number, or the error with which it ends."""
    try:
        return sum(1 for _ in rows)
    except QuiesceError as error:
        return error


@pytest.mark.long
def test_a_drain_ends_a_query_that_takes_too_long(cluster: Cluster) -> None:
    node = cluster.followers()[0]
    with cluster.client() as client:
        queries = [client.database("bank").query("SELECT number FROM Person") for _ in cluster.members]
        assert [next(rows)["number"] for rows in queries] == [0, 0, 0]
        lease = client.admin.acquire_lease(node, "test", "a query runs", 60)
        # After the grace period.
        until(lambda: client.admin.status(cluster.members[node]).proto.serving == SERVING_STATE_DRAINED, 25, "drained")
        try:
            ends = [rest(rows) for rows in queries]
        finally:
            client.admin.release_lease(lease.epoch)
    [error] = [end for end in ends if isinstance(end, QuiesceError)]
    assert type(error) is OutOfService
    assert error.fields["node_id"] == str(node)
    assert [end for end in ends if end is not error] == [PEOPLE - 1] * 2
    cluster.wait_until_serving()


@pytest.mark.long
def test_node_crash_fails_only_queries_that_returned_rows(cluster: Cluster) -> None:
    node = cluster.followers()[0]
    with cluster.client(timeout_s=30) as client:
        queries = [client.database("bank").query("SELECT number FROM Person") for _ in cluster.members]
        assert [next(rows)["number"] for rows in queries] == [0, 0, 0]
        cluster.nodes[node].kill()
        ends = [rest(rows) for rows in queries]
        [error] = [end for end in ends if isinstance(end, QuiesceError)]
        assert type(error) is NoAnswer
        assert cluster.members[node] in error.message()
        assert [end for end in ends if end is not error] == [PEOPLE - 1] * 2
        cluster.nodes[node].start()
        cluster.wait_until_serving()

        # Each node now always has a query that sorts, and has delivered nothing yet.
        ended = threading.Event()

        def sort() -> set[int]:
            found = set()
            while not ended.is_set():
                found |= {
                    row["number"]
                    for row in client.database("bank").query("SELECT FROM Person ORDER BY number DESC LIMIT 1")
                }
            return found

        with ThreadPoolExecutor(4) as pool:
            sorting = [pool.submit(sort) for _ in range(4)]
            time.sleep(1)
            cluster.nodes[node].kill()
            time.sleep(1)
            ended.set()
            assert [one.result(60) for one in sorting] == [{PEOPLE - 1}] * 4
    cluster.nodes[node].start()
    cluster.wait_until_serving()


@pytest.mark.long
def test_slow_query_continues_and_stalled_query_ends(tmp_path: Path) -> None:
    options = {"scan-stall": "4s", "max-scans": "1"}
    with Cluster(tmp_path, size=1, node_options=options) as small, small.client(timeout_s=60) as client:
        client.create_database("bank")
        bank = client.database("bank")
        bank.command("CREATE CLASS Person")
        for _ in range(PEOPLE // 125):
            bank.write([create({"text": TEXT}, class_name="Person") for _ in range(125)])
        count = 0
        for count, _ in enumerate(bank.query("SELECT FROM Person"), 1):
            if count % 250 == 0:
                time.sleep(0.5)
        assert count == PEOPLE
        rows = bank.query("SELECT FROM Person")
        next(rows)
        # This query waits for the only scan slot, until the node aborts the stalled query.
        assert next(bank.query("SELECT count(*) AS n FROM Person"))["n"] == PEOPLE
        assert isinstance(rest(rows), ScanStalled)


def test_wrong_queries_get_typed_errors(cluster: Cluster) -> None:
    with cluster.client() as client:
        with pytest.raises(WrongParameters, match="`:name` has no value"):
            client.database("bank").query("SELECT FROM Person WHERE name = :name", {"nmae": "Ada"})
        with pytest.raises(UnknownClass):
            next(client.database("bank").query("SELECT FROM Nobody"))
