"""A Parquet export shows one state of a database: also while clients write, and at a time between snapshots."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import duckdb
import pytest

from dev.harness.archiving import turn_on, wait_until_restorable
from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import RID, Client
from quiesce.records import create, update
from quiesce.text import clock_ms, format_rfc3339

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
DATABASE = "bank"
CLASSES = ("Debit", "Credit")
# In each class. Their scan needs many messages, so writes can come between them.
RECORD_COUNT = 2_000


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path / "cluster", size=1) as running:
        yield running


def create_accounts(client: Client) -> dict[str, RID]:
    """Create records with the amount 0, and return the first one of each class."""
    client.create_database(DATABASE)
    first_rids = {}
    for name in CLASSES:
        database = client.database(DATABASE)
        database.command(f"CREATE CLASS {name}")
        database.command(f"CREATE PROPERTY {name}.amount INTEGER")
        operations = [create({"amount": 0, "note": "x" * 2_000}, class_name=name)] * RECORD_COUNT
        first_rids[name] = database.write(operations)[0].rid
    return first_rids


def set_amounts(client: Client, rids: dict[str, RID], amount: int) -> None:
    """Change both classes in one transaction."""
    client.database(DATABASE).write([update(rid, {"@class": name, "amount": amount}) for name, rid in rids.items()])


def export_amount(directory: Path, *source: str) -> int:
    """Export the database, and return the sum that DuckDB finds in each of the classes."""
    answer = quiesce("export", DATABASE, str(directory), "--format", "parquet", *source, timeout_s=200)
    assert not answer.code, answer.error
    query = "SELECT count(*), sum(amount) FROM read_parquet(?)"
    debit, credit = (duckdb.execute(query, [f"{directory}/{name}/*.parquet"]).fetchall()[0] for name in CLASSES)
    assert debit == credit == (RECORD_COUNT, debit[1])
    return int(debit[1])


def test_export_under_writes_has_whole_transactions(node: Cluster, tmp_path: Path) -> None:
    with node.client(timeout_s=120) as client, ThreadPoolExecutor(1) as threads:
        rids = create_accounts(client)
        ended = threading.Event()
        confirmed = [0]

        def write_until_ended() -> None:
            while not ended.is_set():
                set_amounts(client, rids, confirmed[0] + 1)
                confirmed[0] += 1

        writer = threads.submit(write_until_ended)
        try:
            earliest = until(lambda: confirmed[0], 120, "the first write is confirmed")
            amount = export_amount(tmp_path / "lake", "--cluster", node.addresses)
        finally:
            ended.set()
            writer.result()
        assert earliest <= amount <= confirmed[0]


def test_export_at_a_time_has_the_changes_until_then(node: Cluster, tmp_path: Path) -> None:
    with node.client(timeout_s=120) as client:
        rids = create_accounts(client)
        turn_on(node)
        set_amounts(client, rids, 1)
        # A whole second between the two changes.
        between_ms = (clock_ms() // 1_000 + 1) * 1_000
        until(lambda: clock_ms() > between_ms + 1_000, 60, "that second is over")
        set_amounts(client, rids, 2)
    wait_until_restorable(node)
    between = str(format_rfc3339(between_ms))
    assert export_amount(tmp_path / "between", "--at", between, "--coordinator", node.coordinator_address) == 1
    assert export_amount(tmp_path / "end", "--at", "end", "--repository", str(node.repository)) == 2
