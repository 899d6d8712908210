"""A whole node in this process, with a real client: costly writes, and an apply that stands still."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest

from nodes.serving import gate
from nodes.state import ReplicatedState, user_work
from quiesce import AsyncClient, create
from quiesce.errors import BatchTooLarge
from quiesce.records import expect
from quiesce_core.schema import write_budget
from scripts.harness.waiting import async_until
from tests.support.nodes.whole_node import run_node


async def test_burst_is_throttled_and_stalled_node_is_not_ready(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_budget, "WRITE_WORK", 1_000_000)
    monkeypatch.setattr(user_work, "UNAPPLIED_WORK", 5_000_000)
    monkeypatch.setattr(gate, "APPLY_STALL_S", 0.3)
    apply_entries, apply_lock = ReplicatedState.apply, threading.Lock()

    def apply_under_lock(*arguments: Any, **options: Any) -> Any:
        with apply_lock:
            return apply_entries(*arguments, **options)

    monkeypatch.setattr(ReplicatedState, "apply", apply_under_lock)
    async with (
        run_node(tmp_path / "node", monkeypatch) as (node, address),
        AsyncClient(address, insecure=True, timeout_s=60) as client,
    ):
        await client.create_database("people")
        await client.create_class("people", "A")
        [(rid, _)] = await client.write("people", [create({"text": "x" * 100_000}, class_name="A")])

        # The library repeats the writes that the log has cut off. Each is applied once.
        small = [create({"text": "x" * 7_000}, class_name="A")]
        burst = [client.write("people", operations) for operations in [[expect(rid)] * 2, small] * 10]
        results = await asyncio.gather(*burst, return_exceptions=True)
        assert all(isinstance(result, BatchTooLarge) for result in results[::2])
        assert sorted(result[0].rid.position for result in results[1::2]) == list(range(1, 11))  # type: ignore[index]
        samples = [sample for metric in node.collect_metrics() for sample in metric.samples]
        assert any(sample.labels.get("code") == "RESOURCE_EXHAUSTED" for sample in samples)
        assert any(sample.name == "quiesce_apply_seconds_total" and sample.value for sample in samples)

        await async_until(node.is_ready)
        with apply_lock:
            waiting = asyncio.ensure_future(client.write("people", small))
            await async_until(lambda: not node.is_ready())
        await waiting
        await async_until(node.is_ready)
