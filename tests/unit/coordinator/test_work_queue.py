"""The work queue of upkeep, in virtual time."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from itertools import product
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from structlog.testing import capture_logs

from quiesce.errors import NoLeader, RepositoryUnusable
from quiesce.text import clock_ms
from quiesce.v1.snapshots_pb2 import RepositoryStatus
from quiesce_coordinator.health.conditions import ConditionKind
from quiesce_coordinator.health.metrics import build_metrics
from quiesce_coordinator.health.state import HealthState
from quiesce_coordinator.scheduling.timetable import RunRetry
from quiesce_coordinator.upkeep.queue import (
    MAX_POSTPONED_MS,
    PLAN_INTERVAL_S,
    WorkItem,
    WorkPostponed,
    WorkQueue,
    postpone_on_error,
)
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind, WorkResult
from quiesce_core.repository.storage.link import get_link
from quiesce_core.server.shares import PRINCIPAL
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.health import NOW_MS, find_problems, make_policy
from tests.support.coordinator.parts import AnyRepositories, make_context
from tests.support.sampling import sample

KEY = WorkKey(WorkKind.CHECK, "a")
OTHER_KEY = WorkKey(WorkKind.CHECK, "b")


@contextlib.asynccontextmanager
async def leading(items: list[WorkItem], cluster: InProcessCluster | None = None) -> AsyncIterator[WorkQueue]:
    queue = WorkQueue(make_context(cluster or InProcessCluster(), AnyRepositories(), clock_ms))
    task = asyncio.create_task(queue.run([lambda *_: items]))
    try:
        await asyncio.sleep(1)
        yield queue
    finally:
        task.cancel()
        await asyncio.wait([task])


async def read_result(queue: WorkQueue) -> WorkResult:
    return (await queue.load_results()).get_worst(KEY)


async def test_back_off_doubles_until_the_inputs_change() -> None:
    items = [WorkItem(KEY, run := AsyncMock(side_effect=ValueError("bug")))]
    async with leading(items) as queue:
        await asyncio.sleep(60 + 120 + 200)
        assert await read_result(queue) == WorkResult(3, "ValueError('bug')")
        run.side_effect, items[0] = None, items[0]._replace(inputs=1)
        await asyncio.sleep(PLAN_INTERVAL_S)
        assert await read_result(queue) == WorkResult()


async def test_failure_outlasts_a_takeover_and_postponed_work() -> None:
    cluster = InProcessCluster()
    for error, failures in ((ValueError, 1), (WorkPostponed, 1), (ValueError, 2), (None, 0)):
        async with leading([WorkItem(KEY, AsyncMock(side_effect=error))], cluster) as queue:
            assert (await read_result(queue)).failures == failures


async def test_failure_is_stored_when_the_cluster_accepts_writes_again() -> None:
    cluster = InProcessCluster()
    cluster.fail["write"] = [NoLeader()] * 5
    async with leading([WorkItem(KEY, AsyncMock(side_effect=ValueError))], cluster) as queue:
        await asyncio.sleep(30)
        assert (await read_result(queue)).failures == 1


async def test_hanging_work_delays_no_other_and_requests_repeat_it_once() -> None:
    may_end = asyncio.Event()
    hanging = AsyncMock(side_effect=may_end.wait)
    other = AsyncMock()
    async with leading([WorkItem(KEY, hanging), WorkItem(OTHER_KEY, other, period_ms=10_000)]) as queue:
        for _ in range(3):
            queue.request(KEY.kind, KEY.repository)
            await asyncio.sleep(10)
        assert (hanging.call_count, other.call_count) == (1, 4)
        may_end.set()
        await queue.wait_idle()
        assert hanging.call_count == 2


async def test_endless_work_has_ended_before_it_starts_again() -> None:
    steps = []

    async def run() -> None:
        steps.append("start")
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(2.5 * PLAN_INTERVAL_S)
            steps.append("end")

    items = [WorkItem(KEY, run, is_endless=True)]
    async with leading(items):
        for planned in ([items[0]._replace(inputs=1)], [], items[:], items[:]):
            items[:] = planned
            await asyncio.sleep(PLAN_INTERVAL_S)
    assert steps == ["start", "end"] * 2


async def test_requested_work_does_not_run_as_the_caller() -> None:
    principals: list[Any] = []
    async with leading([WorkItem(KEY, AsyncMock(side_effect=lambda: principals.append(PRINCIPAL.get())))]) as queue:
        token = PRINCIPAL.set("ann")
        queue.request(KEY.kind)
        PRINCIPAL.reset(token)
        await queue.wait_idle()
    assert principals == [PRINCIPAL.get()] * 2


async def fail_while_postponing() -> None:
    with postpone_on_error():
        raise RepositoryUnusable(repository="a", detail="the cause")


# The step is no multiple of three, so the sample has each fault, with another kind of work each time.
@pytest.mark.extended
@pytest.mark.parametrize(("kind", "fault"), sample(product(WorkKind, ["error", "bug", "postponed"]), one_in=17))
async def test_all_work_that_keeps_failing_becomes_a_condition_and_a_metric(
    kind: WorkKind, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Virtual time is not free: the queue reads the cluster every five seconds.
    max_postponed_s = 30
    monkeypatch.setattr("quiesce_coordinator.upkeep.queue.MAX_POSTPONED_MS", max_postponed_s * 1000)
    run = {
        "error": AsyncMock(side_effect=RepositoryUnusable(repository="a", detail="the cause")),
        "bug": AsyncMock(side_effect=ValueError("the cause")),
        "postponed": AsyncMock(side_effect=fail_while_postponing),
    }[fault]
    async with leading([WorkItem(WorkKey(kind, "a", "p"), run, retry=RunRetry(max_ms=60_000))]) as queue:
        await asyncio.sleep(200 + (max_postponed_s if fault == "postponed" else 0))
        results = await queue.load_results()
        [condition] = find_problems(upkeep=results).values()
        assert condition.key == (ConditionKind.UPKEEP_FAILED, f"{kind.label}/p/a")
        assert "the cause" in condition.detail
        metrics = build_metrics(HealthState(now_ms=NOW_MS, upkeep=results), (), NOW_MS, leads=True)
        [failures] = (metric for metric in metrics if metric.name == "quiesce_upkeep_failures")
        assert [sample.labels["work"] for sample in failures.samples if sample.value] == [kind.label]
        run.side_effect = None
        await asyncio.sleep(70)
        assert not find_problems(upkeep=await queue.load_results())


async def test_unusable_repository_explains_the_failures_of_its_work() -> None:
    error = RepositoryUnusable(repository="a", detail="the cause")
    async with leading([WorkItem(WorkKey(WorkKind.GARBAGE, "a"), AsyncMock(side_effect=error))]) as queue:
        await asyncio.sleep(200)
        status = RepositoryStatus(name="a", error_reason=error.reason, error_fields=error.fields)
        conditions = find_problems(upkeep=await queue.load_results(), repositories=[status])
    assert [*conditions] == [ConditionKind.REPOSITORY_UNUSABLE]


@pytest.mark.extended
async def test_work_that_an_outage_of_the_cluster_postpones_has_not_failed() -> None:
    cluster = InProcessCluster()
    item = WorkItem(KEY, fail_while_postponing, retry=RunRetry(max_ms=60_000))
    async with leading([item], cluster) as queue:
        with patch.object(cluster.async_client.system, "read_state", side_effect=NoLeader):
            await asyncio.sleep(2 * MAX_POSTPONED_MS / 1000)
        await asyncio.sleep(30)
        assert await read_result(queue) == WorkResult()


async def test_unexpected_error_is_logged_with_its_stack() -> None:
    with capture_logs() as lines:
        async with leading([WorkItem(KEY, AsyncMock(side_effect=ValueError))]):
            pass
    assert [line["event"] for line in lines if line.get("exc_info")] == ["upkeep failed unexpectedly"]


@pytest.mark.parametrize("kind", [WorkKind.COPY_SNAPSHOTS, WorkKind.SCRUB])
async def test_outage_is_reported_while_the_request_is_still_repeated(kind: WorkKind) -> None:
    outage_ended = asyncio.Event()

    async def wait_for_bucket() -> None:
        with get_link("s3://offsite").track_problem("writing a pack", "the server answers 503", time.monotonic()):
            await outage_ended.wait()
        await asyncio.Event().wait()

    policies = [make_policy(copy_to=["s3://offsite"])]
    async with leading([WorkItem(WorkKey(kind, "s3://offsite", "p"), wait_for_bucket)]) as queue:
        await asyncio.sleep(30)
        [condition] = find_problems(upkeep=await queue.load_results(), policies=policies).values()
        assert "the server answers 503" in condition.detail
        outage_ended.set()
        await asyncio.sleep(2 * PLAN_INTERVAL_S)
        assert not find_problems(upkeep=await queue.load_results(), policies=policies)
