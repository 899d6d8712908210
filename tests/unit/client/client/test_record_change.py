"""Database.change: its behavior under concurrent writes and lost responses."""

import asyncio
import time
from collections.abc import Callable, Iterable
from typing import Any

import pytest

from quiesce.client import GetResult
from quiesce.client.record_change import RecordChange
from quiesce.errors import (
    InvalidRequest,
    NoAnswer,
    NotApplied,
    OutcomeUnknown,
    QuiesceError,
    StaleVersion,
    UnknownRecord,
)
from quiesce.records import RID, Document, Record, RecordKind, encode_document
from quiesce.v1.records_pb2 import Operation
from tests.support.virtual_time import in_virtual_time

ADA = RID(9, 1)
Trouble = Callable[["SingleRecordClient"], None]


class SingleRecordClient:
    """A client of a cluster with one record. `troubles` happen to its writes, one after the other."""

    def __init__(self, **fields: object) -> None:
        self.name = "d"
        self.timeout_s = 10.0
        self.record: Record | None = Record.from_body(
            ADA, 1, RecordKind.DOCUMENT, encode_document({"@class": "Person", **fields})
        )
        self.troubles: list[Trouble] = []

    async def get(self, ids: Iterable[RID], timeout_s: float) -> GetResult:
        assert list(ids) == [ADA]
        assert 0 < timeout_s <= self.timeout_s
        return GetResult.from_records(1, [] if self.record is None else [self.record])

    async def update(self, operation: Operation, timeout_s: float) -> Record:
        assert 0 < timeout_s <= self.timeout_s
        if self.troubles:
            self.troubles.pop(0)(self)
        if self.record is None:
            raise UnknownRecord(rid=ADA, database="d")
        if self.record.version != operation.update.expected_version:
            raise StaleVersion(rid=ADA, actual=self.record.version, expected=operation.update.expected_version)
        self.put(operation.update.body)
        if self.troubles and self.troubles[0] is lose_response:
            self.troubles.pop(0)(self)
        return self.record

    def put(self, body: bytes) -> None:
        assert self.record is not None
        self.record = Record.from_body(ADA, self.record.version + 1, RecordKind.DOCUMENT, body)


def lose_response(_cluster: SingleRecordClient) -> None:
    raise OutcomeUnknown(detail="no answer")


def increment_concurrently(cluster: SingleRecordClient) -> None:
    assert cluster.record is not None
    cluster.put(encode_document({**cluster.record.document(), "count": cluster.record["count"] + 1}))


def delete_concurrently(cluster: SingleRecordClient) -> None:
    cluster.record = None


def do_nothing(_cluster: SingleRecordClient) -> None:
    pass


async def change(cluster: SingleRecordClient, function: Callable[[Document], Any]) -> Record:
    step = RecordChange(cluster, ADA, function, cluster.timeout_s)
    while step.record is None:
        await step.write_if_unchanged(step.function(await step.read_document()))
    return step.record


def count(document: Document) -> Document:
    document["count"] += 1
    return document


async def test_the_result_of_the_function_is_written() -> None:
    cluster = SingleRecordClient(count=1)
    changed = await change(cluster, count)
    assert changed == cluster.record
    assert (changed["count"], changed.version) == (2, 2)


async def test_a_result_without_class_keeps_the_class() -> None:
    assert (await change(SingleRecordClient(a=1), lambda _: {"a": 2})).document() == {"@class": "Person", "a": 2}


async def test_concurrent_changes_are_not_lost() -> None:
    cluster = SingleRecordClient(count=1)
    cluster.troubles = [increment_concurrently, increment_concurrently]
    assert (await change(cluster, count))["count"] == 4


@pytest.mark.parametrize("function", [lambda _: None, lambda document: document, lambda document: {**document}])
async def test_nothing_is_written_without_a_change(function: Callable[[Document], Any]) -> None:
    cluster = SingleRecordClient(count=1, price=1.0, at=[1, 2])
    assert (await change(cluster, function)).version == 1
    assert cluster.record is not None
    assert cluster.record.version == 1


async def test_another_type_of_an_equal_value_is_a_change() -> None:
    assert (await change(SingleRecordClient(price=1), lambda _: {"price": 1.0})).version == 2


async def test_in_place_change_that_returns_none_is_refused() -> None:
    cluster = SingleRecordClient(count=1)
    with pytest.raises(InvalidRequest, match="Return the document"):
        await change(cluster, lambda document: document.update(count=2))


async def test_record_deleted_before_or_during_change_raises_unknown_record() -> None:
    cluster = SingleRecordClient(count=1)
    cluster.troubles = [delete_concurrently]
    for _ in range(2):
        with pytest.raises(UnknownRecord):
            await change(cluster, count)


async def test_a_lost_write_that_was_not_applied_is_repeated() -> None:
    cluster = SingleRecordClient(count=1)
    cluster.troubles = [lose_response]
    assert (await change(cluster, count))["count"] == 2


@pytest.mark.parametrize("later", [do_nothing, increment_concurrently, delete_concurrently])
async def test_a_lost_write_that_may_be_applied_is_not_repeated(later: Trouble) -> None:
    cluster = SingleRecordClient(count=1)
    cluster.troubles = [do_nothing, lose_response]
    calls = 0

    def counting(document: Document) -> Document:
        nonlocal calls
        calls += 1
        return count(document)

    step = RecordChange(cluster, ADA, counting, cluster.timeout_s)
    await step.write_if_unchanged(step.function(await step.read_document()))
    later(cluster)
    with pytest.raises(OutcomeUnknown):
        await step.read_document()
    assert calls == 1


async def test_conflicts_end_with_the_timeout() -> None:
    cluster = SingleRecordClient(count=1)
    cluster.timeout_s = 0.05
    cluster.troubles = [increment_concurrently] * 1_000_000
    with pytest.raises(StaleVersion):
        await change(cluster, count)


class SlowClient(SingleRecordClient):
    """Each call takes `call_s`, and fails like the real client if its timeout is shorter."""

    call_s = 0.0

    async def get(self, ids: Iterable[RID], timeout_s: float) -> GetResult:
        await asyncio.sleep(min(timeout_s, self.call_s))
        if timeout_s < self.call_s:
            raise NoAnswer(addresses="a:1", seconds=timeout_s, detail="no answer")
        return await super().get(ids, timeout_s)

    async def update(self, operation: Operation, timeout_s: float) -> Record:
        await asyncio.sleep(min(timeout_s, self.call_s))
        if timeout_s < self.call_s:
            raise OutcomeUnknown(detail="no answer")
        return await super().update(operation, timeout_s)


@pytest.mark.parametrize("call_s", [0.3, 0.7, 0.9, 1.3, 2.4, 3.5])
@in_virtual_time
async def test_busy_record_ends_with_a_definite_conflict_that_recommends_sql(
    monkeypatch: pytest.MonkeyPatch, call_s: float
) -> None:
    monkeypatch.setattr("time.monotonic", asyncio.get_running_loop().time)
    cluster = SlowClient(count=1)
    cluster.call_s = call_s
    cluster.troubles = [increment_concurrently] * 100
    with pytest.raises(StaleVersion, match="UPDATE #9:1 SET"):
        await change(cluster, count)


@in_virtual_time
async def test_a_slow_function_writes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = SingleRecordClient(count=1)
    step = RecordChange(cluster, ADA, count, cluster.timeout_s)
    document = await step.read_document()
    later_s = time.monotonic() + 10
    monkeypatch.setattr(time, "monotonic", lambda: later_s)
    with pytest.raises(NotApplied, match="within 10 s"):
        await step.write_if_unchanged(count(document))


async def test_a_result_that_is_no_document_is_refused() -> None:
    with pytest.raises(QuiesceError, match="`function` must return a dict"):
        await change(SingleRecordClient(count=1), lambda _: 5)
