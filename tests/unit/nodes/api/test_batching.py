"""Calls that carry several requests, and separate calls that are executed as one batch."""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from quiesce.errors import (
    DamagedStore,
    InvalidRequest,
    NodeOverloaded,
    NotLeader,
    SessionExpired,
    UnknownDatabase,
    UnknownRecord,
)
from quiesce.internal.v1.peer_pb2 import Command, Outcome
from quiesce.limits import BATCHED_REQUESTS, BATCHED_RESPONSE_BYTES, LARGE_RESPONSES, OPEN_BATCHED_REQUESTS
from quiesce.v1.access_pb2 import ROLE_ADMIN, ROLE_DEVELOPER
from quiesce.v1.records_pb2 import (
    READ_CONSISTENCY_STALE,
    CombineRequest,
    CombineResponse,
    GetRequest,
    GetResponse,
    LookupRequest,
    Operation,
    ReadConsistency,
    RecordId,
    WriteRequest,
)
from quiesce_core.schema.accounts import ROLE_RIGHTS
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.access import CALLER, Authorizer, Caller
from quiesce_core.server.calls import Context
from quiesce_core.server.measurements import ClientTraffic
from quiesce_core.server.shares import Pool
from quiesce_node.api.records import RecordsService
from quiesce_node.store import StoreView
from tests.support.nodes.entries import (
    Replica,
    alter,
    body,
    create,
    delete,
    extract_field,
    new_class,
    new_database,
    new_index,
    put,
    write,
)
from tests.support.nodes.records_node import FakeCallContext, FakeRecordsNode, InlineExecutor, new_scheduler
from tests.support.virtual_time import in_virtual_time

Part = CombineRequest.Part
# A stale read does not share a view with others.
GET = Part(get=GetRequest(consistency=READ_CONSISTENCY_STALE))
WRITE = Part(write=WriteRequest())


class StubRecordsService(RecordsService):
    """A fake follower whose reads block until the test releases them."""

    def __init__(self) -> None:
        nothing: Any = self
        with ThreadPoolExecutor(1) as threads:
            self.traffic = ClientTraffic()
            super().__init__(
                nothing, nothing, nothing, new_scheduler(threads), self.traffic, scan_stall_s=1.0, authorizer=None
            )
        self.may_end = asyncio.Event()
        self.limits: list[int] = []
        self.cancelled = 0

    async def execute_get(self, request: GetRequest, context: Context) -> GetResponse:
        self.limits.append(request.max_response_bytes)
        if request.database == "bug":
            raise ValueError("a bug")
        try:
            await self.may_end.wait()
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        return GetResponse(index=7)

    def check_cluster_id(self, context: Context) -> None:
        pass

    def check_accepts_writes(self) -> None:
        raise NotLeader(node_id=1, leader_address="b:2")

    def create_pool(self, name: str, capacity: int) -> Pool:
        return Pool(name, capacity, lambda _, detail: NodeOverloaded(node_id=1, detail=detail, retry_ms=100))

    def combine(self, *parts: Part, limit: int = 0) -> AsyncIterator[CombineResponse]:
        context: Any = FakeCallContext()
        return self.Combine(CombineRequest(parts=parts, max_response_bytes=limit), context)


async def test_each_part_responds_as_soon_as_it_finishes() -> None:
    service = StubRecordsService()
    answers = service.combine(GET, WRITE, GET)
    [refused] = (await anext(answers)).parts
    assert (refused.place, refused.error.reason, refused.error.retryable) == (1, "NOT_LEADER", True)
    assert refused.error.metadata["leader_address"] == "b:2"
    service.may_end.set()
    read = [part async for answer in answers for part in answer.parts]
    assert {(part.place, part.get.index) for part in read} == {(0, 7), (2, 7)}
    counted = {method: counts.codes for method, counts in service.traffic.requests}
    assert counted == {"Records/Get": {"OK": 2}, "Records/Write": {"UNAVAILABLE": 1}}


async def test_an_unexpected_error_of_one_part_does_not_end_the_others() -> None:
    service = StubRecordsService()
    answers = service.combine(GET, Part(get=GetRequest(database="bug", view=1)))
    [failed] = (await anext(answers)).parts
    assert (failed.place, failed.error.reason, failed.error.retryable) == (1, "QUIESCE_ERROR", False)
    service.may_end.set()
    assert [part.get.index async for answer in answers for part in answer.parts] == [7]


async def test_parts_share_response_size_limit() -> None:
    service = StubRecordsService()
    service.may_end.set()
    small = Part(get=GetRequest(max_response_bytes=50, min_index=1))
    assert len([answer async for answer in service.combine(GET, GET, GET, small, limit=4_000)]) > 0
    assert max(service.limits) <= 1_000
    assert min(service.limits) == 50


@in_virtual_time
async def test_cancelling_call_cancels_its_parts() -> None:
    service = StubRecordsService()
    call = asyncio.ensure_future(anext(service.combine(GET, GET)))
    await asyncio.sleep(0.01)
    call.cancel()
    await asyncio.wait({call})
    await asyncio.sleep(0)
    assert service.cancelled == 2
    # A call that its caller gave up counts too.
    now = int(time.monotonic())
    assert sum(service.traffic.reads.count_calls(range(now - 1, now + 1))) == 2
    assert service.traffic.requests.get_method_counts("Records/Get").codes == {"CANCELLED": 2}


async def count_response_parts(answers: AsyncIterator[CombineResponse]) -> int:
    return sum([len(answer.parts) async for answer in answers])


@pytest.mark.extended
async def test_the_number_of_parts_is_limited() -> None:
    service = StubRecordsService()
    for count in (0, BATCHED_REQUESTS + 1):
        with pytest.raises(InvalidRequest, match=f"{count} parts"):
            await anext(service.combine(*[GET] * count))
    # A single caller may take 7/8 of a pool.
    full = OPEN_BATCHED_REQUESTS * 7 // 8 // BATCHED_REQUESTS
    calls = [
        asyncio.ensure_future(count_response_parts(service.combine(*[GET] * BATCHED_REQUESTS))) for _ in range(full)
    ]
    await asyncio.sleep(0)
    with pytest.raises(NodeOverloaded):
        await anext(service.combine(GET))
    service.may_end.set()
    assert await asyncio.gather(*calls) == [BATCHED_REQUESTS] * full
    assert await count_response_parts(service.combine(GET)) == 1


async def test_batched_lookups_run_concurrently_and_are_not_truncated(tmp_path: Path) -> None:
    replica = Replica(tmp_path / "data")
    replica.apply_ok(new_database(), alter(new_class("Person"), new_index("Person", "name", kind="NOTUNIQUE")))
    replica.apply_ok(write(create("Person", name="Ada"), *[create("Person", name="Bob", text="x" * 10_000)] * 4))
    ada, bob = (
        Part(lookup=LookupRequest(database="people", index_name="Person.name", keys=[key]))
        for key in (b'["Ada"]', b'["Bob"]')
    )
    count = 2 * LARGE_RESPONSES
    with ThreadPoolExecutor(4) as threads:
        answers = FakeRecordsNode(replica, threads).service.Combine(
            CombineRequest(parts=[bob, *[ada] * count]), FakeCallContext()
        )
        parts = {part.place: part async for answer in answers for part in answer.parts}
    assert parts.pop(0).error.reason == "MAX_RESPONSE_BYTES_EXCEEDED"
    assert [len(part.lookup.matches) for part in parts.values()] == [1] * count


class FakeLog:
    """Applies the writes of one proposal as one entry. Stands for the reads and the proposals of a leader."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.proposed: list[int] = []
        self.barriers = 0
        # A test clears this event to keep barriers and proposals waiting.
        self.has_quorum = asyncio.Event()
        self.has_quorum.set()
        self.cancelled_waits = 0
        # The user on whose behalf each barrier or proposal was made.
        self.users: list[str] = []
        self.authorizer = Authorizer(lambda: b"")

    def check_accepts_writes(self) -> None:
        pass

    async def wait_for_session(self, session_id: int, context: Context) -> None:
        pass

    def list_local_zones(self, _writes: object) -> set[str]:
        return set()

    def check_session_owner(self, request: WriteRequest) -> None:
        if request.session_id:
            raise SessionExpired(session_id=request.session_id)

    async def propose_writes(self, writes: Sequence[bytes], **_: object) -> Sequence[Outcome]:
        self.proposed.append(len(writes))
        await self._wait_for_quorum()
        return self.replica(*(Command(write=WriteRequest.FromString(one)) for one in writes))

    async def open_view(self, consistency: ReadConsistency.ValueType, *_: object, **_options: object) -> StoreView:
        self.barriers += consistency != READ_CONSISTENCY_STALE
        await self._wait_for_quorum()
        return self.replica.state.store.open_view()

    async def _wait_for_quorum(self) -> None:
        if caller := CALLER.get():
            self.users.append(caller.name)
        try:
            await self.has_quorum.wait()
        except asyncio.CancelledError:
            self.cancelled_waits += 1
            raise


@pytest.fixture
def log(tmp_path: Path) -> FakeLog:
    replica = Replica(tmp_path / "data")
    replica.apply_ok(new_database(), alter(new_class("Person")))
    return FakeLog(replica)


def create_service(log: Any, threads: ThreadPoolExecutor) -> RecordsService:
    node = FakeRecordsNode(log.replica, threads)
    return RecordsService(
        node.calls, log, log, node.scheduler, ClientTraffic(), scan_stall_s=1.0, authorizer=log.authorizer
    )


async def execute_batch(log: FakeLog, *parts: Part, limit: int = 0) -> list[CombineResponse.Part]:
    """Return the answers in the order of the requests."""
    with ThreadPoolExecutor(1) as threads:
        service = create_service(log, threads)
        call: Any = FakeCallContext()
        found = service.Combine(CombineRequest(parts=parts, max_response_bytes=limit), call)
        parts_ = [part async for answer in found for part in answer.parts]
    assert sorted(part.place for part in parts_) == list(range(len(parts)))
    return sorted(parts_, key=lambda part: part.place)


@pytest.mark.parametrize("is_combined", [True, False], ids=["together", "alone"])
async def test_writes_without_operations_count_against_their_user(log: FakeLog, is_combined: bool) -> None:
    with (
        mock.patch.object(log, "check_session_owner"),
        mock.patch.object(log, "propose_writes", side_effect=log.propose_writes) as propose,
    ):
        for database in ("people", SYSTEM):
            request = WriteRequest(database=database, session_id=1, sequence=1)
            if is_combined:
                await execute_batch(log, Part(write=request))
            else:
                with pytest.raises(SessionExpired):
                    await create_service(log, InlineExecutor()).Write(request, FakeCallContext())
    flags = [(call.kwargs["may_use_reserve"], call.kwargs["is_control"]) for call in propose.call_args_list]
    assert flags == [(True, False), (True, True)]


async def test_small_writes_of_one_call_share_an_entry_and_have_their_own_outcomes(log: FakeLog) -> None:
    def part(*operations: Operation, database: str = "people") -> Part:
        return Part(write=WriteRequest(database=database, operations=operations))

    ada, bob, large = (create("Person", name=name) for name in ("Ada", "Bob", "x" * 10_000))
    of_another = Part(write=WriteRequest(database="people", operations=[ada], session_id=1, sequence=1))
    found = await execute_batch(
        log, part(ada), part(), part(large), part(delete(6, 70)), part(bob, bob), part(ada, database=""), of_another
    )
    assert sorted(log.proposed) == [1, 3]
    results = [one.error.reason for one in found]
    assert results == ["", "INVALID_REQUEST", "", "UNKNOWN_RECORD", "", "INVALID_REQUEST", "SESSION_EXPIRED"]
    assert found[3].error.metadata["rid"] == "#6:70"
    with log.replica.state.store.open_view() as view:
        for place, names in {0: ["Ada"], 2: ["x" * 10_000], 4: ["Bob", "Bob"]}.items():
            ids = [RecordId(cluster=one.cluster, position=one.position) for one in found[place].write.written]
            records = view.get("people", ids).records
            assert extract_field([record.body for record in records], "name") == names


async def test_a_put_needs_the_right_to_restore_and_is_audited(log: FakeLog) -> None:
    log.replica.apply_ok(write(create("Person")), write(delete(6, 0)))
    plain = Part(write=WriteRequest(database="people", operations=[create("Person")]))
    mixed = Part(write=WriteRequest(database="people", operations=[create("Person"), put(6, 0, body("Person"))]))
    for role, reason, audited in (
        (ROLE_DEVELOPER, "NOT_ALLOWED", ["NOT_ALLOWED"]),
        (ROLE_ADMIN, "", ["OK"]),
    ):
        CALLER.set(Caller("ada", ROLE_RIGHTS[role]))
        assert [part.error.reason for part in await execute_batch(log, plain, mixed)] == ["", reason]
        entries = log.authorizer.audit.pop_batch()
        assert [(entry.user, entry.call, entry.result) for entry in entries] == [
            ("ada", "Records/Put", result) for result in audited
        ]


async def test_small_reads_share_barrier_and_get_separate_responses(log: FakeLog) -> None:
    log.replica.apply_ok(write(*(create("Person", name=name) for name in ("Ada", "Bob", "x" * 40_000))))

    def part(*positions: int, **fields: Any) -> Part:
        ids = [RecordId(cluster=6, position=position) for position in positions]
        return Part(get=GetRequest(**{"database": "people", "ids": ids, **fields}))

    found = await execute_batch(
        log, part(0), part(1, 0, 9), part(2), part(0, database="x"), part(1, max_response_bytes=20)
    )
    assert log.barriers == 1
    assert [one.error.reason for one in found] == [
        "",
        "",
        "MAX_RESPONSE_BYTES_EXCEEDED",
        "UNKNOWN_DATABASE",
        "MAX_RESPONSE_BYTES_EXCEEDED",
    ]
    assert [extract_field([record.body for record in one.get.records], "name") for one in found[:2]] == [
        ["Ada"],
        ["Bob", "Ada"],
    ]
    assert [record.position for record in found[1].get.missing] == [9]
    # Many ids take long, so they are read alone.
    await execute_batch(log, part(*range(200)), part(*range(200)), part(0))
    assert log.barriers == 3


async def test_damaged_node_fails_all_batched_reads(log: FakeLog, monkeypatch: pytest.MonkeyPatch) -> None:
    def get(*_: object) -> None:
        raise DamagedStore(path="records", detail="a checksum does not match")

    monkeypatch.setattr(StoreView, "get", get)
    read = Part(get=GetRequest(database="people"))
    found = await execute_batch(log, read, read)
    assert [(one.error.reason, one.error.retryable) for one in found] == [("OUT_OF_SERVICE", True)] * 2


@pytest.fixture
def service(log: FakeLog, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The service of a leader that stores Ada at #6:0 and Bob at #6:1, with an index on their names."""
    # On a slow machine, a batch could run out of time, and its remaining reads would get barriers of their own.
    monkeypatch.setattr(StoreView, "limit_time", lambda *_: None)
    log.replica.apply_ok(alter(new_index("Person", "name", kind="NOTUNIQUE")))
    log.replica.apply_ok(write(create("Person", name="Ada"), create("Person", name="Bob")))
    return create_service(log, InlineExecutor())


def build_get(position: int, database: str = "people") -> GetRequest:
    return GetRequest(database=database, ids=[RecordId(cluster=6, position=position)])


def build_lookup(name: str) -> LookupRequest:
    return LookupRequest(database="people", index_name="Person.name", keys=[f'["{name}"]'.encode()])


def build_write(*operations: Operation) -> WriteRequest:
    return WriteRequest(database="people", operations=operations)


def extract_names(response: Any) -> list[Any]:
    """Return the names of the records in the response to a get, or to a lookup of one key."""
    records = response.records if isinstance(response, GetResponse) else response.matches[0].records
    return list(extract_field([record.body for record in records], "name"))


def start_call(service: Any, method: str, *, user: str = "ada", timeout_s: float = 5.0) -> asyncio.Task[Any]:
    """Start a small call that succeeds."""
    requests = {"Get": build_get(0), "Lookup": build_lookup("Ada"), "Write": build_write(create("Person"))}

    async def call() -> Any:
        CALLER.set(Caller(user, ROLE_RIGHTS[ROLE_DEVELOPER]))
        return await getattr(service, method)(requests[method], FakeCallContext(timeout_s=timeout_s))

    return asyncio.create_task(call())


each_batched_method = pytest.mark.parametrize("method", ["Get", "Lookup", "Write"])


async def test_concurrent_reads_share_a_barrier_and_have_their_own_outcomes(log: FakeLog, service: Any) -> None:
    ada, failed, bob = await asyncio.gather(
        service.Get(build_get(0), FakeCallContext()),
        service.Get(build_get(0, database="unknown"), FakeCallContext()),
        service.Lookup(build_lookup("Bob"), FakeCallContext()),
        return_exceptions=True,
    )
    assert log.barriers == 1
    assert extract_names(ada) == ["Ada"]
    assert isinstance(failed, UnknownDatabase)
    assert extract_names(bob) == ["Bob"]


async def test_concurrent_writes_share_a_proposal_and_have_their_own_outcomes(log: FakeLog, service: Any) -> None:
    requests = [
        build_write(create("Person", name="Cy")),
        build_write(),
        build_write(create("Person"), delete(6, 70)),
        build_write(create("Person", name="Di")),
    ]
    outcomes: list[Any] = await asyncio.gather(
        *(service.Write(request, FakeCallContext()) for request in requests), return_exceptions=True
    )
    cy, invalid, failed, di = outcomes
    assert log.proposed == [3]
    assert isinstance(invalid, InvalidRequest)
    assert isinstance(failed, UnknownRecord)
    for response, name in ((cy, "Cy"), (di, "Di")):
        (written,) = response.written
        assert extract_names(await service.Get(build_get(written.position), FakeCallContext())) == [name]


@each_batched_method
async def test_calls_of_different_users_never_share_a_batch(log: FakeLog, service: Any, method: str) -> None:
    await asyncio.gather(*(start_call(service, method, user=user) for user in ("ada", "bob", "ada", "bob")))
    assert sorted(log.users) == ["ada", "bob"]


@each_batched_method
async def test_calls_with_different_deadlines_never_share_a_batch(log: FakeLog, service: Any, method: str) -> None:
    await asyncio.gather(*(start_call(service, method, timeout_s=timeout_s) for timeout_s in (1, 5, 1, 5)))
    assert log.barriers + len(log.proposed) == 2


async def test_batch_of_calls_has_a_limited_size(log: FakeLog, service: Any) -> None:
    await asyncio.gather(*(start_call(service, "Write") for _ in range(BATCHED_REQUESTS + 2)))
    assert log.proposed == [BATCHED_REQUESTS, 2]


@each_batched_method
@in_virtual_time
async def test_cancelled_call_does_not_affect_its_batch(log: FakeLog, service: Any, method: str) -> None:
    log.has_quorum.clear()
    cancelled, *others = (start_call(service, method) for _ in range(3))
    await asyncio.sleep(0.01)
    cancelled.cancel()
    await asyncio.sleep(0.01)
    log.has_quorum.set()
    async with asyncio.timeout(1):
        responses = await asyncio.gather(*others)
    assert cancelled.cancelled()
    assert all(response.index for response in responses)
    assert log.barriers + len(log.proposed) == 1


async def test_write_that_is_cancelled_before_its_batch_starts_is_not_proposed(log: FakeLog, service: Any) -> None:
    cancelled, *others = (start_call(service, "Write") for _ in range(3))
    await asyncio.sleep(0)
    cancelled.cancel()
    await asyncio.gather(*others)
    assert log.proposed == [2]


@each_batched_method
@in_virtual_time
async def test_cancelling_all_calls_stops_their_batch(log: FakeLog, service: Any, method: str) -> None:
    log.has_quorum.clear()
    calls = [start_call(service, method) for _ in range(3)]
    for call in calls:
        await asyncio.sleep(0.01)
        assert log.cancelled_waits == 0
        call.cancel()
    await asyncio.sleep(0.01)
    assert log.cancelled_waits == 1


@pytest.mark.parametrize(("outage_s", "barriers_in_outage"), [(0.01, 1), (1, 2)], ids=["brief", "long"])
@in_virtual_time
async def test_reads_wait_briefly_for_the_previous_batch_but_never_use_its_barrier(
    log: FakeLog, service: Any, outage_s: float, barriers_in_outage: int
) -> None:
    log.has_quorum.clear()
    calls = [start_call(service, "Get") for _ in range(2)]
    for _ in range(3):
        await asyncio.sleep(0.001)
        calls.append(start_call(service, "Get"))
    await asyncio.sleep(outage_s)
    assert log.barriers == barriers_in_outage

    log.has_quorum.set()
    await asyncio.gather(*calls)
    assert log.barriers == 2


async def test_result_that_is_too_large_for_a_batch_arrives_whole(log: FakeLog, service: Any) -> None:
    text = "x" * BATCHED_RESPONSE_BYTES
    log.replica.apply_ok(write(*[create("Person", name="Cy", text=text)] * 3))
    large_get, large_lookup, small_get = await asyncio.gather(
        service.Get(build_get(2), FakeCallContext()),
        service.Lookup(build_lookup("Cy"), FakeCallContext()),
        service.Get(build_get(0), FakeCallContext()),
    )
    assert extract_field([record.body for record in large_get.records], "text") == [text]
    assert extract_names(large_lookup) == ["Cy"] * 3
    assert not large_lookup.matches[0].truncated
    assert extract_names(small_get) == ["Ada"]


@pytest.mark.usefixtures("service")
async def test_lookups_of_one_call_share_a_view(log: FakeLog) -> None:
    names = ["Ada", "Nobody", "Bob"]
    parts = await execute_batch(log, *(Part(lookup=build_lookup(name)) for name in names))
    assert log.barriers == 1
    assert [extract_names(part.lookup) for part in parts] == [["Ada"], [], ["Bob"]]
