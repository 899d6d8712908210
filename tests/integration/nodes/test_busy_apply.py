"""An in-process node with a real client, under expensive writes and with a stalled apply thread."""

import asyncio
import threading
from pathlib import Path
from typing import Any
from unittest import mock

import grpc.aio
import pytest

from dev.harness.waiting import async_until
from quiesce import AsyncClient, create
from quiesce.errors import BatchTooLarge, DeadlineExceeded, SequenceReused
from quiesce.records import expect
from quiesce.rpc import from_rpc_error, open_channel
from quiesce.v1.records_pb2 import OpenSessionRequest, WriteRequest, WriteResponse
from quiesce.v1.records_pb2_grpc import RecordsStub
from quiesce_core.schema import write_budget
from quiesce_node.raft import Consensus
from quiesce_node.serving import readiness
from quiesce_node.state import ReplicatedState, user_work
from tests.support.nodes.whole_node import run_node


@pytest.fixture
def apply_lock(monkeypatch: pytest.MonkeyPatch) -> threading.Lock:
    """While a test holds this lock, the node applies nothing."""
    apply_entries = ReplicatedState.apply
    lock = threading.Lock()

    def apply_under_lock(*arguments: Any, **options: Any) -> Any:
        with lock:
            return apply_entries(*arguments, **options)

    monkeypatch.setattr(ReplicatedState, "apply", apply_under_lock)
    return lock


async def test_burst_is_throttled_and_stalled_node_is_not_ready(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, apply_lock: threading.Lock
) -> None:
    monkeypatch.setattr(write_budget, "WRITE_WORK", 1_000_000)
    monkeypatch.setattr(user_work, "UNAPPLIED_WORK", 5_000_000)
    for name in ("NOT_READY_AFTER_S", "READY_AFTER_S", "IDLE_BARRIER_INTERVAL_S"):
        monkeypatch.setattr(readiness, name, 0.2)
    monkeypatch.setattr(readiness, "LEADERLESS_ELECTION_TIMEOUTS", 0)
    async with (
        run_node(tmp_path / "node", monkeypatch) as (node, address),
        AsyncClient(address, insecure=True, timeout=60) as client,
    ):
        await client.create_database("people")
        people = client.database("people")
        await people.create_class("A")
        [written] = await people.write([create({"text": "x" * 100_000}, class_name="A")])
        rid = written.rid

        # The library repeats the writes that the log has cut off. Each is applied once.
        small = [create({"text": "x" * 7_000}, class_name="A")]
        burst = [people.write(operations) for operations in [[expect(rid)] * 2, small] * 10]
        results = await asyncio.gather(*burst, return_exceptions=True)
        assert all(isinstance(result, BatchTooLarge) for result in results[::2])
        assert sorted(result[0].rid.position for result in results[1::2]) == list(range(1, 11))
        samples = [sample for metric in node.collect_metrics() for sample in metric.samples]
        assert any(sample.labels.get("code") == "RESOURCE_EXHAUSTED" for sample in samples)
        assert any(sample.name == "quiesce_apply_seconds_total" and sample.value for sample in samples)

        await async_until(node.is_ready)
        with apply_lock:
            waiting = asyncio.ensure_future(people.write(small))
            await async_until(lambda: not node.is_ready())
        await waiting
        await async_until(node.is_ready)


async def test_retries_of_a_large_write_do_not_enter_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, apply_lock: threading.Lock
) -> None:
    async with (
        run_node(tmp_path / "node", monkeypatch) as (_, address),
        AsyncClient(address, insecure=True, timeout=60) as client,
        open_channel(address) as channel,
    ):
        await client.create_database("people")
        await client.database("people").create_class("A")
        stub = RecordsStub(channel)
        session = await stub.OpenSession(OpenSessionRequest(), timeout=60)
        propose_writes = mock.create_autospec(Consensus.propose_writes, side_effect=Consensus.propose_writes)
        monkeypatch.setattr(Consensus, "propose_writes", propose_writes)

        async def write(letter: str, timeout_s: float = 60) -> WriteResponse:
            operations = [create({"text": letter * 100_000}, class_name="A")]
            request = WriteRequest(database="people", session_id=session.session_id, sequence=1, operations=operations)
            try:
                response: WriteResponse = await stub.Write(request, timeout=timeout_s)
            except grpc.aio.AioRpcError as error:
                raise from_rpc_error(error, addresses=address) from None
            return response

        with apply_lock:
            first_attempt = asyncio.create_task(write("x"))
            await async_until(lambda: propose_writes.called)
            first_attempt.cancel()
            with pytest.raises(DeadlineExceeded):
                await write("x", timeout_s=0.5)
            last_attempt = asyncio.create_task(write("x"))
        outcome = await last_attempt
        assert len(outcome.written) == 1
        assert await write("x") == outcome
        with pytest.raises(SequenceReused):
            await write("y")
        assert propose_writes.call_count == 1
