"""Transactions and temporary ids on a real cluster."""

import asyncio
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from dev.harness.cluster import Cluster
from quiesce import AsyncClient, Client
from quiesce.client import WriteResult
from quiesce.client.raw import AsyncRawClient
from quiesce.errors import DatabaseReplaced, InvalidTransaction, QuiesceError, StaleVersion, TransactionAborted
from quiesce.records import RID
from quiesce.sql.parsing.parser import parse_statement
from quiesce.v1.records_pb2 import Operation
from quiesce_cli.terminal.console.session import ConsoleSession

CLIENTS = 8


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with cluster.client() as client:
        client.create_database("graph")
        yield client
        client.drop_database("graph")


def count_records(client: Client, class_name: str) -> int:
    return int(next(client.database("graph").query(f"SELECT count(*) AS n FROM {class_name}"))["n"])


def test_a_block_commits_at_its_end_and_rolls_back_after_an_error(client: Client) -> None:
    graph = client.database("graph")
    for statement in ("CREATE PROPERTY V.name STRING", "CREATE INDEX V.name UNIQUE"):
        graph.command(statement)
    with graph.transaction() as tx:
        ada, bob = tx.command("INSERT INTO V (name) VALUES ('Ada'), ('Bob')").records
        temporary_id = ada.rid
        tx.command("CREATE EDGE FROM :ada TO (SELECT FROM V WHERE name = 'Bob')", {"ada": ada})
        assert [row["name"] for row in tx.query("SELECT expand(out()) FROM V")] == ["Bob"]
        assert count_records(client, "V") == 0
    assert temporary_id is not None
    assert tx.get_final_id(temporary_id) == ada.rid != temporary_id
    assert [row.rid for row in graph.query("SELECT expand(out()) FROM :ada", {"ada": ada})] == [bob.rid]
    with pytest.raises(InvalidTransaction):
        tx.command("DELETE VERTEX V")

    def delete_all(interference: str) -> None:
        with graph.transaction() as tx:
            assert tx.command("DELETE VERTEX V").count == 2
            graph.command(interference)

    with pytest.raises(StaleVersion):
        delete_all("UPDATE E SET seen = true")
    with pytest.raises(QuiesceError, match="Nothing"):
        delete_all("UPDATE Nothing SET seen = true")
    assert (count_records(client, "V"), count_records(client, "E")) == (2, 1)


def test_transaction_does_not_commit_to_recreated_database(client: Client) -> None:
    graph = client.database("graph")

    def overwrite_after_replacement() -> None:
        with graph.transaction() as tx:
            tx.command("UPDATE V SET name = 'overwritten'")
            client.drop_database("graph")
            client.create_database("graph")
            # It has the id and the version of the record that the transaction has read.
            graph.command("CREATE VERTEX SET name = 'new'")

    graph.command("CREATE VERTEX SET name = 'old'")
    with pytest.raises(DatabaseReplaced):
        overwrite_after_replacement()
    assert [row["name"] for row in graph.query("SELECT FROM V")] == ["new"]


def test_console_uses_recreated_database_unless_it_has_variables(cluster: Cluster, client: Client) -> None:
    console = ConsoleSession(client, cluster.addresses, "", database="graph")

    def run_and_replace_database(text: str) -> None:
        console.script.execute(parse_statement(text))
        client.drop_database("graph")
        client.create_database("graph")

    run_and_replace_database("CREATE VERTEX")
    run_and_replace_database("LET a = CREATE VERTEX")
    with pytest.raises(DatabaseReplaced):
        run_and_replace_database("DELETE VERTEX $a")
    console.use_database("graph")
    run_and_replace_database("CREATE VERTEX")


async def test_an_asynchronous_block_commits_unless_it_is_cancelled(cluster: Cluster, client: Client) -> None:
    inserted = asyncio.Event()

    async def insert(async_client: AsyncClient, *, hangs: bool) -> None:
        async with async_client.database("graph").transaction() as tx:
            await tx.command("CREATE VERTEX SET n = ?", [1])
            assert [row["n"] async for row in tx.query("SELECT n FROM V")] == [1]
            inserted.set()
            if hangs:
                await asyncio.Event().wait()

    async with AsyncClient(cluster.addresses, timeout=30) as async_client:
        hanging = asyncio.create_task(insert(async_client, hangs=True))
        await asyncio.wait_for(inserted.wait(), 60)
        hanging.cancel()
        await insert(async_client, hangs=False)
    assert count_records(client, "V") == 1


@pytest.mark.parametrize("edges", [40, pytest.param(1_000, marks=pytest.mark.long)])
def test_writers_of_unrelated_edges_never_conflict(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch, edges: int
) -> None:
    vertices = client.database("graph").command(f"INSERT INTO V (n) VALUES {', '.join(['(1)'] * 2 * CLIENTS)}").records
    write = AsyncRawClient.write
    sent_writes = []

    async def count_write(
        self: AsyncRawClient, database: str, operations: Sequence[Operation], **options: Any
    ) -> WriteResult:
        sent_writes.append(operations)
        return await write(self, database, operations, **options)

    monkeypatch.setattr(AsyncRawClient, "write", count_write)

    def create_edges(number: int) -> list[RID | None]:
        ends = vertices[2 * number : 2 * number + 2]
        with cluster.client() as own_client:
            results = [
                own_client.database("graph").command("CREATE EDGE FROM ? TO ?", ends) for _ in range(edges // CLIENTS)
            ]
        return [result.records[0].rid for result in results]

    with ThreadPoolExecutor(CLIENTS) as pool:
        created = list(pool.map(create_edges, range(CLIENTS)))
    assert len(sent_writes) == count_records(client, "E") == edges
    stored = [row.get("out_") or row["in_"] for row in client.database("graph").query("SELECT FROM V")]
    assert stored[::2] == stored[1::2] == created


@pytest.mark.long
def test_a_vertex_with_more_edges_than_one_write_holds_is_deleted(client: Client) -> None:
    graph = client.database("graph")
    [hub] = graph.command("CREATE VERTEX").records
    for _ in range(12):
        leaves = graph.command("INSERT INTO V CONTENT :leaves", {"leaves": [{}] * 500}).records
        graph.command("CREATE EDGE FROM :hub TO :leaves", {"hub": hub, "leaves": list(leaves)})
    result = graph.command("DELETE VERTEX :hub", {"hub": hub})
    assert (result.count, result.batches, count_records(client, "E")) == (1, 2, 0)
    assert not list(graph.query("SELECT FROM V WHERE in_.size() > 0"))


@pytest.mark.long
def test_a_transaction_does_not_outlive_its_view(tmp_path: Path) -> None:
    with Cluster(tmp_path, stable_leader=False) as cluster, cluster.client() as client:
        client.create_database("graph")

        def insert_during_restart() -> None:
            with client.database("graph").transaction() as tx:
                tx.command("CREATE VERTEX")
                cluster.kill()
                cluster.start()

        with pytest.raises(TransactionAborted):
            insert_during_restart()
        assert count_records(client, "V") == 0


@pytest.mark.long
@pytest.mark.parametrize("next_statement", [None, "UPDATE V SET n = 2"])
def test_a_transaction_whose_view_has_expired_writes_nothing(tmp_path: Path, next_statement: str | None) -> None:
    options = {"scan-stall": "1s", "max-scans": "1"}
    with Cluster(tmp_path, size=1, node_options=options) as cluster, cluster.client(timeout_s=60) as client:
        client.create_database("graph")

        def insert_and_wait() -> None:
            with client.database("graph").transaction() as tx:
                tx.command("CREATE VERTEX SET n = 1")
                # The node admits this query after the view of the transaction has ended.
                count_records(client, "V")
                if next_statement:
                    tx.command(next_statement)

        with pytest.raises(TransactionAborted):
            insert_and_wait()
        assert count_records(client, "V") == 0
