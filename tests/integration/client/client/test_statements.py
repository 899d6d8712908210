"""Queries when nodes fail or callers give up: they start again, or say why they cannot, and leave no view open."""

import asyncio
import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from dev.harness.waiting import async_until
from quiesce.client import AsyncClient, Client
from quiesce.client.sql.statements import StatementThread
from quiesce.errors import (
    DatabaseReplaced,
    DeadlineExceeded,
    InvalidRequest,
    NodeOverloaded,
    OutOfService,
    ScanStalled,
    ViewClosed,
    ViewUnreachable,
)
from tests.support.client.scripted_servers import ScriptedServers, hang, refuse

GONE = OutOfService(node_id=1, detail="a test", others="others")


async def wait_until_views_closed(cluster: ScriptedServers) -> None:
    """Wait until no node has an open view."""
    await async_until(lambda: not any(node.views for node in cluster.nodes), 5)


async def test_all_reads_of_a_query_go_to_one_node(cluster: ScriptedServers, client: AsyncClient) -> None:
    for _ in range(3):
        assert len([row async for row in client.database("d").query("SELECT @rid.x, @rid FROM P")]) == 3
    for node in cluster.nodes:
        assert [call for call in node.calls if call in ("OpenView", "Scan", "Get")].count("OpenView") == 1
        assert node.calls.count("Scan") == 1
    await wait_until_views_closed(cluster)


async def test_query_fails_over_before_first_row(cluster: ScriptedServers, client: AsyncClient) -> None:
    for node in cluster.nodes[:2]:
        node.before["Scan"] = [refuse(GONE)]
    assert len([row async for row in client.database("d").query("SELECT FROM P")]) == 3
    await wait_until_views_closed(cluster)


async def test_query_raises_node_error_after_first_row(cluster: ScriptedServers, client: AsyncClient) -> None:
    for node in cluster.nodes:
        # The second answer of the scan fails.
        node.after["Scan"] = [refuse(GONE)]
    rows = client.database("d").query("SELECT FROM P")
    with pytest.raises(OutOfService, match="a test"):
        _ = [row async for row in rows]
    assert sum(node.calls.count("Scan") for node in cluster.nodes) == 1
    await wait_until_views_closed(cluster)


@pytest.mark.parametrize("is_view_open", [True, False])
async def test_read_without_its_view_reports_the_cause(
    cluster: ScriptedServers, client: AsyncClient, is_view_open: bool
) -> None:
    for node in cluster.nodes:
        node.after["Scan"] = [refuse(ViewClosed(view=1, database="d"))]
        node.after["OpenView"] = [hang(3_600) if is_view_open else refuse(ScanStalled(seconds=60))]
    with pytest.raises(ViewUnreachable if is_view_open else ScanStalled):
        _ = [row async for row in client.database("d").query("SELECT FROM P")]
    await wait_until_views_closed(cluster)


async def test_overloaded_read_is_retried_in_same_view(cluster: ScriptedServers, client: AsyncClient) -> None:
    for node in cluster.nodes:
        node.before["Get"] = [refuse(NodeOverloaded(node_id=1, detail="busy", retry_ms=1))]
    assert len([row async for row in client.database("d").query("SELECT FROM #6:1")]) == 1
    assert sum(node.calls.count("OpenView") for node in cluster.nodes) == 1


async def test_a_cancelled_query_does_not_wait_for_its_read(cluster: ScriptedServers) -> None:
    for node in cluster.nodes:
        node.before["Get"] = [hang(600)]
    async with AsyncClient(cluster.addresses, timeout=600) as client:
        reading = asyncio.create_task(anext(client.database("d").query("SELECT FROM #6:1")))
        await async_until(lambda: any("Get" in node.calls for node in cluster.nodes))
        reading.cancel()
        with pytest.raises(asyncio.CancelledError):
            await reading
        await wait_until_views_closed(cluster)


async def test_a_query_can_be_cancelled_more_than_once(cluster: ScriptedServers, client: AsyncClient) -> None:
    for node in cluster.nodes:
        node.before["Get"] = [hang(600)]

    async def read() -> None:
        async with contextlib.aclosing(client.database("d").query("SELECT FROM #6:1")) as rows:
            await anext(rows)

    reading = asyncio.create_task(read())
    await async_until(lambda: any("Get" in node.calls for node in cluster.nodes))
    for _ in range(3):
        reading.cancel()
        await asyncio.sleep(0)
    with pytest.raises(asyncio.CancelledError):
        await reading
    await wait_until_views_closed(cluster)


@pytest.mark.extended
async def test_queries_beyond_view_limit_wait(cluster: ScriptedServers) -> None:
    for node in cluster.nodes:
        node.max_views = 5
    async with AsyncClient(cluster.addresses, timeout=90) as client:

        async def count() -> int:
            found = 0
            async for _ in client.database("d").query("SELECT FROM P"):
                found += 1
                await asyncio.sleep(0.01)
            return found

        # Queries that hold a view must still get threads while the others wait for a view.
        assert await asyncio.gather(*(count() for _ in range(60))) == [3] * 60


async def test_the_blocking_client_runs_the_same_statements(cluster: ScriptedServers) -> None:
    def use() -> None:
        with Client(cluster.addresses) as client:
            database = client.database("d")
            rows = database.query("SELECT FROM P")
            assert next(rows).version == 1
            rows.close()
            assert database.command("INSERT INTO P SET a = ?", [1]).count == 1
            with pytest.raises(InvalidRequest, match="use `command`"):
                database.query("INSERT INTO P SET a = 1")
            with pytest.raises(InvalidRequest, match="use `query`"):
                database.command("SELECT FROM P")

    await asyncio.to_thread(use)
    await wait_until_views_closed(cluster)


@pytest.mark.parametrize("script", ["INSERT INTO P SET a = 1", "BEGIN; INSERT INTO P SET a = 1; COMMIT RETRY 2"])
async def test_write_is_refused_if_the_database_was_replaced_after_its_view(
    cluster: ScriptedServers, client: AsyncClient, script: str
) -> None:
    leader = cluster.nodes[0]
    leader.before["Write"] = [cluster.replace_database]
    with pytest.raises(DatabaseReplaced):
        await client.database("d").command(script)
    assert not cluster.applied
    assert (await client.database("d").command(script)).count == len(cluster.applied) == 1


async def test_script_does_not_continue_in_a_replaced_database(cluster: ScriptedServers, client: AsyncClient) -> None:
    for node in cluster.nodes:
        node.after["Get"] = [cluster.replace_database]
    with pytest.raises(DatabaseReplaced):
        await client.database("d").command("LET a = SELECT FROM #6:1; INSERT INTO P SET friend = $a[0]")
    assert not cluster.applied


async def test_cancelled_statement_that_only_computes_frees_its_thread() -> None:
    started = threading.Event()
    test_ended = threading.Event()

    def compute_endlessly() -> None:
        started.set()
        while not test_ended.is_set():
            time.sleep(0.001)

    with ThreadPoolExecutor(1) as pool:
        try:
            running = asyncio.create_task(StatementThread(pool).run_statement(compute_endlessly))
            await async_until(started.is_set, 30)
            running.cancel()
            assert await asyncio.wait_for(StatementThread(pool).run_statement(lambda: "next"), 30) == "next"
        finally:
            test_ended.set()


@pytest.mark.parametrize("method", ["OpenView", "Scan"])
async def test_query_ends_at_its_own_timeout(cluster: ScriptedServers, client: AsyncClient, method: str) -> None:
    for node in cluster.nodes:
        node.before[method] = [hang(60)] * 10
    with pytest.raises(DeadlineExceeded, match=r"0\.5 s|500 ms"):
        await anext(client.database("d").query("SELECT FROM P", timeout=0.5))
    await wait_until_views_closed(cluster)
