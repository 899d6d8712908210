"""Small requests that share a call."""

import asyncio

import pytest

from dev.harness.waiting import async_until
from quiesce.client import AsyncClient, batching
from quiesce.records import RID, create
from tests.support.client.scripted_servers import ScriptedServers


async def test_concurrent_requests_are_batched_and_get_own_responses(
    cluster: ScriptedServers, client: AsyncClient
) -> None:
    database = client.database("d")
    await database.get([RID(9, 0)])
    await database.write([create({}, class_name="P")])
    assert sum(node.calls.count("Combine") for node in cluster.nodes) == 0
    rids = [RID(9, position) for position in range(60)]
    found = await asyncio.gather(*(database.get([rid]) for rid in rids))
    assert [list(one) for one in found] == [[rid] for rid in rids]
    # At most two calls to each of the three nodes.
    assert 0 < sum(node.calls.count("Combine") for node in cluster.nodes) <= 6


async def test_requests_are_batched_while_earlier_call_is_in_flight(
    cluster: ScriptedServers, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batching, "LINGER_S", 30.0)
    await client.database("d").get([RID(9, 0)])
    answered = asyncio.Event()
    for node in cluster.nodes:
        node.calls.clear()
        node.before["Get"] = [answered.wait]
    reads = []
    for position in range(4):
        reads.append(asyncio.ensure_future(client.database("d").get([RID(9, position)])))
        await async_until(lambda: any("Get" in node.calls for node in cluster.nodes))
        await asyncio.sleep(0.02)
    assert [call for node in cluster.nodes for call in node.calls if call in ("Get", "Combine")] == ["Get"]
    answered.set()
    assert [list(found) for found in await asyncio.gather(*reads)] == [[RID(9, position)] for position in range(4)]
    assert sum(node.calls.count("Combine") for node in cluster.nodes) == 1


async def test_hung_node_delays_only_one_further_request(
    cluster: ScriptedServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    reached = asyncio.Event()

    async def hang_once() -> None:
        if not reached.is_set():
            reached.set()
            await asyncio.sleep(60)

    async with AsyncClient(cluster.addresses, timeout=60) as client:
        database = client.database("d")
        await database.get([RID(9, 0)])
        for node in cluster.nodes:
            node.before["Get"] = [hang_once] * 2
        first = asyncio.ensure_future(database.get([RID(9, 0)]))
        async with asyncio.timeout(25):
            await reached.wait()
            monkeypatch.setattr(batching, "LINGER_S", 0.1)
            await database.get([RID(9, 1)])
            # Only the first read after the hang waits for the linger time.
            monkeypatch.setattr(batching, "LINGER_S", 60.0)
            for _ in range(3):
                await database.get([RID(9, 1)])
        assert not first.done()
        first.cancel()


async def test_hung_request_does_not_delay_its_batch(cluster: ScriptedServers, client: AsyncClient) -> None:
    first = await client.database("d").write([create({}, class_name="P")])
    may_continue = asyncio.Event()
    cluster.nodes[0].before["Write"] = [may_continue.wait]
    writes = [asyncio.ensure_future(client.database("d").write([create({}, class_name="P")])) for _ in range(10)]
    ended, waiting = await asyncio.wait(writes, return_when=asyncio.FIRST_COMPLETED)
    assert ended
    assert waiting
    may_continue.set()
    answers = await asyncio.gather(*writes)
    assert sorted(answer.log_index - first.log_index for answer in answers) == list(range(1, 11))
    assert len(cluster.applied) == 11


async def test_batch_with_missing_responses_is_retried_at_once(cluster: ScriptedServers) -> None:
    async with AsyncClient(cluster.addresses, timeout=30) as client:
        await client.database("d").write([create({}, class_name="P")])
        cluster.nodes[0].dropped = 3
        async with asyncio.timeout(25):
            await asyncio.gather(*(client.database("d").write([create({}, class_name="P")]) for _ in range(10)))
    assert cluster.nodes[0].dropped == 0
    assert len(cluster.applied) == 11


async def test_unbatched_request_is_cancelled_with_its_caller(cluster: ScriptedServers) -> None:
    reached = asyncio.Event()
    ended = asyncio.Event()

    async def wait() -> None:
        reached.set()
        try:
            await asyncio.sleep(30)
        finally:
            ended.set()

    async with AsyncClient(cluster.addresses, timeout=30) as client:
        await client.database("d").get([RID(9, 0)])
        for node in cluster.nodes:
            node.before["Get"] = [wait]
        reading = asyncio.ensure_future(client.database("d").get([RID(9, 0)]))
        await async_until(reached.is_set)
        reading.cancel()
        async with asyncio.timeout(25):
            await ended.wait()
