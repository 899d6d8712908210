"""A daemon buffers audit entries until the cluster has stored them."""

import asyncio
from types import SimpleNamespace

import pytest

from quiesce.errors import InvalidRequest, NoLeader
from quiesce.internal.v1.audit_log_pb2 import AppendAuditEntriesRequest
from quiesce.limits import AUDIT_PENDING_ENTRIES, AUDIT_REPEAT_S, AUDIT_SOURCES
from quiesce.v1.audit_pb2 import AuditEntry
from quiesce_core.server.audit import trail as audit_trail
from quiesce_core.server.audit.trail import NOT_RECORDED, REFUSED, AuditTrail
from tests.support.virtual_time import in_virtual_time


def refusal(source: str = "10.0.0.1") -> AuditEntry:
    return AuditEntry(source=source, call="Databases/Drop", result="NOT_AUTHENTICATED", count=1)


def everything(trail: AuditTrail) -> list[AuditEntry]:
    return [entry for part in iter(trail.pop_batch, []) for entry in part]


def test_equal_refusals_get_one_entry_per_minute() -> None:
    now = [0]
    trail = AuditTrail(lambda: now[0])
    counts = []
    for now[0] in range(60_000, 241_000, 1_000):
        trail.count_refusal(refusal())
        counts += [entry.count for entry in trail.pop_batch()]
    assert counts == [1, 60, 60, 60]


def test_a_flood_from_many_sources_takes_bounded_space() -> None:
    now_ms = 60_000
    trail = AuditTrail(lambda: now_ms)
    taken = []
    for number in range(10_000):
        trail.count_refusal(refusal(f"10.0.{number // 250}.{number % 250}"))
        if number % 100 == 0:
            taken += everything(trail)
    # Sending the first entries does not allow more sources in the same minute.
    assert len(taken + everything(trail)) == AUDIT_SOURCES + 1
    now_ms += 60_000
    assert [entry.count for entry in everything(trail)] == [10_000 - sum(entry.count for entry in taken)]


def test_entries_above_the_limit_are_counted() -> None:
    trail = AuditTrail(lambda: 60_000)
    for _ in range(AUDIT_PENDING_ENTRIES + 5):
        trail.add(AuditEntry(call="Databases/Create", result="OK", count=1))
    taken = everything(trail)
    assert len(taken) == AUDIT_PENDING_ENTRIES + 1
    assert (taken[-1].result, taken[-1].count) == (NOT_RECORDED, 5)
    assert REFUSED not in {entry.result for entry in taken}


def test_a_flood_of_one_user_hides_no_entry_of_another() -> None:
    trail = AuditTrail(lambda: 60_000)
    for number in range(AUDIT_PENDING_ENTRIES + 5):
        trail.add(AuditEntry(user="eve", result="OK", count=1))
        trail.count_refusal(AuditEntry(user="eve", source="a", subject={"name": str(number)}, count=1))
    trail.add(AuditEntry(user="ada", call="Databases/Drop", count=1))
    trail.count_refusal(AuditEntry(user="ada", source="a", call="Users/Create", count=1))
    taken = everything(trail)
    assert [entry.call for entry in taken if entry.user == "ada"] == ["Databases/Drop", "Users/Create"]
    assert sum(entry.count for entry in taken) == 2 * (AUDIT_PENDING_ENTRIES + 6)


def test_entries_that_were_sent_no_longer_count_against_their_user() -> None:
    trail = AuditTrail(lambda: 60_000)
    for user, count in (("ada", 2 * AUDIT_PENDING_ENTRIES), ("eve", AUDIT_PENDING_ENTRIES)):
        everything(trail)
        for _ in range(count):
            trail.add(AuditEntry(user=user, result="OK", count=1))
    trail.add(AuditEntry(user="ada", result="OK", count=1))
    assert [entry.result for entry in everything(trail) if entry.user == "ada"] == ["OK"]


@in_virtual_time
async def test_a_request_is_repeated_until_the_cluster_has_a_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    # Each attempt takes a day.
    monkeypatch.setattr(audit_trail, "time", SimpleNamespace(monotonic=lambda: len(sent) * 86_400))
    trail = AuditTrail(lambda: 60_000)
    sent = list[AppendAuditEntriesRequest]()
    done = asyncio.Event()

    async def send(request: AppendAuditEntriesRequest) -> None:
        sent.append(request)
        if len(sent) < 3:
            raise NoLeader
        if len(sent) == 4:
            raise InvalidRequest(detail="a bug")
        if len(sent) == 5:
            done.set()
        else:
            trail.add(AuditEntry(call="b", count=1))

    trail.add(AuditEntry(call="a", count=1))
    running = asyncio.create_task(trail.run(send))
    try:
        await asyncio.wait_for(done.wait(), 5)
    finally:
        running.cancel()
    assert [[entry.call for entry in request.entries] for request in sent] == [["a"], ["a"], ["a"], ["b"], [""]]
    assert len({request.id for request in sent}) == 3
    # The cluster would refuse the fourth request again and again. The next one says that an entry is missing.
    assert (sent[4].entries[0].result, sent[4].entries[0].count) == (NOT_RECORDED, 1)


@in_virtual_time
async def test_pending_entries_are_flushed_on_shutdown() -> None:
    trail = AuditTrail(lambda: 60_000)
    sent = list[AppendAuditEntriesRequest]()
    begun = asyncio.Event()

    async def send(request: AppendAuditEntriesRequest) -> None:
        sent.append(request)
        if len(sent) == 2:
            begun.set()
            await asyncio.Event().wait()

    trail.count_refusal(refusal())
    running = asyncio.create_task(trail.run(send))
    await asyncio.sleep(0)
    # These are equal to the first one, so they would wait for the next minute.
    trail.count_refusal(refusal())
    trail.count_refusal(refusal())
    trail.add(AuditEntry(call="Databases/Drop", count=1))
    await asyncio.wait_for(begun.wait(), 5)
    running.cancel()
    await asyncio.wait([running])
    assert sent[1].id == sent[2].id
    assert [entry.count for request in sent for entry in request.entries] == [1, 1, 1, 2]


def test_equal_reads_share_an_entry_and_others_get_their_own() -> None:
    now = [0]
    trail = AuditTrail(lambda: now[0])

    def read(user: str = "ada", database: str = "shop") -> bool:
        return trail.register_if_new(AuditEntry(user=user, subject={"database": database}))

    assert [read(), read(), read("bob"), read(database="blog")] == [True, False, True, True]
    now[0] = AUDIT_REPEAT_S * 1_000
    assert [read(), read()] == [True, False]
    assert all(read(database=str(number)) for number in range(2 * AUDIT_PENDING_ENTRIES))
    assert read(), "the memory is bounded, so the oldest read is forgotten"
