"""Limits for requests, which apply before they are read, and for answers that wait to be sent."""

import asyncio
from collections.abc import AsyncIterator, Callable, Container, Mapping
from contextlib import AsyncExitStack
from types import SimpleNamespace
from typing import Any

import grpc
import grpc.aio
import pytest

from dev.harness.waiting import async_until
from quiesce.errors import (
    DeadlineExceeded,
    FailedAfterChange,
    InvalidRequest,
    MaxResponseBytesExceeded,
    NodeOverloaded,
    NoLeader,
    NotAllowed,
    NotAuthenticated,
    NotLeader,
    QuiesceError,
    RequestTooLarge,
    ServerOverloaded,
    Unavailable,
    UserThrottled,
)
from quiesce.limits import BATCH_OPERATIONS, CHANNEL_OPTIONS, MESSAGE_BYTES, REQUEST_BYTES, REQUEST_ELEMENTS
from quiesce.rpc import from_rpc_error, open_channel
from quiesce.rpc.credentials import AUTHORIZATION, BEARER
from quiesce.v1 import databases_pb2, databases_pb2_grpc, records_pb2, records_pb2_grpc
from quiesce.v1.access_pb2 import ROLE_BACKUP, ROLE_READER
from quiesce.v1.users_pb2 import User
from quiesce_core.server import access, admission, receiving
from quiesce_core.server.access import Caller
from quiesce_core.server.measurements import get_cancellation_code
from quiesce_core.server.server import RpcServer
from tests.support.core.user_directory import FakeUserDirectory

MIB = 1 << 20


class Records(records_pb2_grpc.RecordsServicer):
    def __init__(self) -> None:
        self.hold = asyncio.Event()
        self.hold.set()
        self.entered = 0
        self.answer_bytes = 10
        self.error: QuiesceError | None = None
        self.scanned = b""

    async def Get(self, request: records_pb2.GetRequest, context: Any) -> records_pb2.GetResponse:  # noqa: N802
        self.entered += 1
        await self.hold.wait()
        if self.error is not None:
            raise self.error
        return records_pb2.GetResponse(
            index=len(request.ids), records=[records_pb2.Record(body=bytes(self.answer_bytes))]
        )

    async def Write(self, request: records_pb2.WriteRequest, context: Any) -> records_pb2.WriteResponse:  # noqa: N802
        return records_pb2.WriteResponse(written=[{"position": 1 << 40}] * (self.answer_bytes // 8))

    async def Lookup(self, request: records_pb2.LookupRequest, context: Any) -> Any:  # noqa: N802
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "not offered")

    async def Scan(self, request: records_pb2.ScanRequest, context: Any) -> None:  # noqa: N802
        await context.write(self.scanned or records_pb2.ScanResponse(index=request.limit))

    async def ScanIndex(self, request: records_pb2.ScanIndexRequest, context: Any) -> AsyncIterator[Any]:  # noqa: N802
        self.entered += 1
        try:
            for _ in request.database:
                yield records_pb2.ScanIndexResponse(entries=[records_pb2.IndexEntry(key=bytes(self.answer_bytes))])
        finally:
            self.entered -= 1


class ServerFixture:
    def __init__(
        self,
        max_calls: int = 8,
        admit: Mapping[str, Callable[[Any], None]] | None = None,
        traffic: Mapping[str, Any] | None = None,
        packed: Container[str] = (),
    ) -> None:
        self.records = Records()
        self.server = RpcServer("127.0.0.1:0")
        calls = self.server.admission.create_pool("data_calls", max_calls, _refusal)
        self.intake = self.server.create_intake(calls, admit=admit, traffic=traffic, packed=packed)
        self.reader = self.server.pools.reader
        records_pb2_grpc.add_RecordsServicer_to_server(self.records, self.intake.as_server)

    async def __aenter__(self) -> ServerFixture:
        self.port = await self.server.start(["quiesce.v1.Records"])
        self.channel = open_channel(f"127.0.0.1:{self.port}")
        self.stub = records_pb2_grpc.RecordsStub(self.channel)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.records.hold.set()
        await self.channel.close()
        await self.server.stop(0)

    def reluctant_channel(self) -> grpc.aio.Channel:
        """Return a channel with a small, fixed receive window. A default channel may read megabytes ahead."""
        options = list((dict(CHANNEL_OPTIONS) | {"grpc.http2.lookahead_bytes": 64 << 10}).items())
        return grpc.aio.insecure_channel(f"127.0.0.1:{self.port}", options=options)

    async def empty(self) -> None:
        """Wait until no call is open."""
        await async_until(lambda: not any(pool.used for pool in self.server.admission))


def _refusal(_pool: object, detail: str) -> QuiesceError:
    return NodeOverloaded(node_id=1, detail=detail, retry_ms=100)


async def refusal(call: Any) -> QuiesceError:
    with pytest.raises(grpc.aio.AioRpcError) as failed:
        await call
    return from_rpc_error(failed.value, addresses="a")


def get(ids: int = 0) -> records_pb2.GetRequest:
    return records_pb2.GetRequest(database="d", ids=[records_pb2.RecordId()] * ids, max_response_bytes=MESSAGE_BYTES)


async def test_calls_within_limits_pass_unchanged() -> None:
    async with ServerFixture() as served:
        assert (await served.stub.Get(get(3))).index == 3
        [message] = [message async for message in served.stub.Scan(records_pb2.ScanRequest(limit=7))]
        assert message.index == 7
        entries = served.stub.ScanIndex(records_pb2.ScanIndexRequest(database="abc"))
        assert len([message async for message in entries]) == 3
        assert (await refusal(served.stub.Lookup(records_pb2.LookupRequest()))).reason == "INVALID_REQUEST"
        await served.empty()


class CatchAllHandler(grpc.GenericRpcHandler):
    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        async def refuse(_request: Any, _context: Any) -> None:
            raise NodeOverloaded(node_id=1, detail="busy", retry_ms=100)

        return grpc.unary_unary_rpc_method_handler(refuse)


@pytest.mark.parametrize(("remaining_s", "code"), [(0, "DEADLINE_EXCEEDED"), (5, "CANCELLED"), (None, "CANCELLED")])
def test_cancelled_call_is_counted_by_its_remaining_time(remaining_s: float | None, code: str) -> None:
    context: Any = SimpleNamespace(time_remaining=lambda: remaining_s)
    assert get_cancellation_code(context) == code


async def test_calls_are_counted_by_method_and_result() -> None:
    async with ServerFixture() as served:
        await served.stub.Get(get())
        assert [message async for message in served.stub.Scan(records_pb2.ScanRequest())]
        served.records.error = NotLeader(node_id=1, leader_address="")
        await refusal(served.stub.Get(get()))
        served.records.hold.clear()
        await refusal(served.stub.Get(get(), timeout=1))
        given_up = served.stub.Get(get())
        await async_until(lambda: served.records.entered == 4)
        given_up.cancel()
        await served.empty()
        # Callers can invent names of methods, and some services answer all of them.
        served.intake.add_generic_rpc_handlers((CatchAllHandler(),))
        await refusal(served.channel.unary_unary("/quiesce.v1.Records/Invented")(b""))
        await async_until(lambda: sum(dict(served.server.requests)["Records/Get"].codes.values()) == 4)
        counts = dict(served.server.requests)
    assert counts.keys() == {"Records/Get", "Records/Scan"}
    # A client cancels its call at its deadline. The server may receive that before its own deadline has passed.
    assert counts["Records/Get"].codes in (
        {"OK": 1, "UNAVAILABLE": 1, "DEADLINE_EXCEEDED": 1, "CANCELLED": 1},
        {"OK": 1, "UNAVAILABLE": 1, "CANCELLED": 2},
    )
    assert sum(counts["Records/Get"].buckets) == 4
    assert counts["Records/Get"].seconds > 0


async def test_serialized_response_is_sent_unchanged() -> None:
    async with ServerFixture(packed={"/quiesce.v1.Records/Scan"}) as served:
        served.records.scanned = records_pb2.ScanResponse(index=9).SerializeToString()
        [message] = [message async for message in served.stub.Scan(records_pb2.ScanRequest())]
        assert message.index == 9
        assert (await served.stub.Get(get(3))).index == 3


async def test_call_above_limit_is_refused_unread_until_slot_is_free() -> None:
    async with ServerFixture(max_calls=4) as served:
        served.records.hold.clear()
        waiting = [asyncio.ensure_future(served.stub.Get(get())) for _ in range(2)]
        await async_until(lambda: served.records.entered == 2)
        for call in (served.stub.Get(get()), _first(served.stub.Scan(records_pb2.ScanRequest()))):
            assert isinstance(await refusal(call), NodeOverloaded | UserThrottled)
        served.records.hold.set()
        await asyncio.gather(*waiting)
        await served.empty()
        assert (await served.stub.Get(get())).index == 0
        assert served.records.entered == 3


async def test_refused_call_ends_before_its_request_arrives() -> None:
    def admit(_: Any) -> None:
        raise NotLeader(node_id=1, leader_address="n:2")

    async with ServerFixture(admit={"/quiesce.v1.Records/Get": admit}) as served:
        send: Any = served.channel.stream_unary("/quiesce.v1.Records/Get")
        # The request message is never sent.
        assert isinstance(await refusal(send()), NotLeader)
        assert not served.records.entered
        [message] = [message async for message in served.stub.Scan(records_pb2.ScanRequest(limit=7))]
        assert message.index == 7
        await served.empty()


async def test_cancelled_call_frees_its_slot() -> None:
    async with ServerFixture(max_calls=1) as served:
        served.records.hold.clear()
        call = served.stub.Get(get())
        await async_until(lambda: served.records.entered == 1)
        call.cancel()
        await served.empty()


async def test_late_requests_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receiving, "LATE_AFTER_S", 0.05)
    monkeypatch.setattr(receiving, "LATE_REQUESTS", 4)
    async with ServerFixture(max_calls=10) as served:
        send: Any = served.channel.stream_unary("/quiesce.v1.Records/Get")
        # Calls whose request does not come.
        slow = [send() for _ in range(5)]
        await async_until(lambda: sum(call.done() for call in slow) >= 3)
        assert [type(await refusal(call)) for call in slow if call.done()] == [ServerOverloaded] * 3
        # They do not block small requests.
        assert (await served.stub.Get(get())).index == 0
        assert served.reader.late.used == 2
        for call in slow:
            call.cancel()
        await served.empty()


async def test_concurrent_reads_are_limited_by_receive_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receiving, "RECEIVE_SLOTS", 4)
    monkeypatch.setattr(receiving, "LATE_AFTER_S", 2.0)
    monkeypatch.setattr(receiving, "LATE_REQUESTS", 0)
    async with ServerFixture(max_calls=10) as served:
        send: Any = served.channel.stream_unary("/quiesce.v1.Records/Get")
        slow = [send() for _ in range(2)]
        await async_until(lambda: served.intake.calls.used == 2)
        small = asyncio.ensure_future(served.stub.Get(get(5)))
        await async_until(lambda: served.intake.calls.used == 3)
        await asyncio.sleep(0.05)
        assert not served.records.entered
        # The small request proceeds once the slow calls lose their slots.
        assert (await small).index == 5
        assert [type(await refusal(call)) for call in slow] == [ServerOverloaded] * 2
        await served.empty()


async def test_missing_request_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receiving, "LATE_AFTER_S", 0.02)
    monkeypatch.setattr(receiving, "RECEIVE_TIMEOUT_S", 0.1)
    async with ServerFixture() as served:
        send: Any = served.channel.stream_unary("/quiesce.v1.Records/Get")
        assert isinstance(await refusal(send()), ServerOverloaded)
        await served.empty()


async def test_stalled_connection_does_not_block_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receiving, "RECEIVE_SLOTS", 4)
    monkeypatch.setattr(receiving, "SLOT_TIMEOUT_S", 120)
    async with ServerFixture(max_calls=1_000) as served, open_channel(f"127.0.0.1:{served.port}") as other:
        send: Any = served.channel.stream_unary("/quiesce.v1.Records/Get")
        silent = [send() for _ in range(200)]
        await async_until(lambda: served.intake.calls.used + served.reader.late.refusals.total() >= 200)
        stub = records_pb2_grpc.RecordsStub(other)
        # Only the first call waits, until the stall is detected. Waiting for all 200 requests would take 25 s.
        async with asyncio.timeout(10):
            for _ in range(50):
                await stub.Get(get())
        for call in silent:
            call.cancel()
        await served.empty()


async def test_many_stalled_connections_do_not_block_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receiving, "LATE_AFTER_S", 0.05)
    async with ServerFixture(max_calls=100) as served, AsyncExitStack() as stack:
        silent = []
        for _ in range(20):
            channel = await stack.enter_async_context(open_channel(f"127.0.0.1:{served.port}"))
            send: Any = channel.stream_unary("/quiesce.v1.Records/Get")
            silent += [send() for _ in range(10)]
        await async_until(lambda: served.intake.calls.refusals)
        # More calls than the limit are open, and those of the connections with the most calls end.
        async with asyncio.timeout(5):
            assert (await served.stub.Get(get())).index == 0
        for call in silent:
            call.cancel()
        await served.empty()


async def test_call_is_refused_after_slot_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receiving, "RECEIVE_SLOTS", 1)
    monkeypatch.setattr(receiving, "SLOT_TIMEOUT_S", 0.05)
    monkeypatch.setattr(receiving, "LATE_AFTER_S", 60)
    async with ServerFixture() as served:
        send: Any = served.channel.stream_unary("/quiesce.v1.Records/Get")
        silent = send()
        await async_until(lambda: served.reader.prompt.used)
        assert isinstance(await refusal(served.stub.Get(get())), ServerOverloaded)
        silent.cancel()
        await served.empty()


async def test_a_request_is_measured_before_it_is_parsed() -> None:
    async with ServerFixture() as served:
        ids = [records_pb2.RecordId(cluster=32_767, position=1 << 62)] * 10_000
        assert (await served.stub.Get(records_pb2.GetRequest(database="d", ids=ids))).index == 10_000
        error = await refusal(served.stub.Get(records_pb2.GetRequest(database="d" * REQUEST_BYTES)))
        assert isinstance(error, RequestTooLarge)
        assert error.fields == {"method": "/quiesce.v1.Records/Get", "limit": str(REQUEST_BYTES), "unit": "bytes"}
        error = await refusal(served.stub.Get(records_pb2.GetRequest(database="d" * 5_000)))
        assert error.fields["unit"] == "characters in `database`"
        send: Any = served.channel.unary_unary("/quiesce.v1.Records/Get")
        assert isinstance(await refusal(send(b"\xff")), InvalidRequest)
        await served.empty()


@pytest.mark.parametrize("compression", [grpc.Compression.Gzip, grpc.Compression.Deflate])
async def test_compressed_request_is_refused_before_it_is_unpacked(compression: grpc.Compression) -> None:
    async with ServerFixture() as served:
        # Unpacked, it would be refused for its size.
        request = records_pb2.GetRequest(database="d" * 2 * REQUEST_BYTES)
        error = await refusal(served.stub.Get(request, compression=compression))
        assert isinstance(error, InvalidRequest)
        assert "is compressed" in error.message()


async def test_memory_of_open_requests_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "OPEN_REQUESTS_BYTES", 200_000)
    large = records_pb2.GetRequest(ids=[records_pb2.RecordId(position=1 << 62)] * 10_000)
    async with ServerFixture() as served:
        served.records.hold.clear()
        first = asyncio.ensure_future(served.stub.Get(large))
        await async_until(lambda: served.records.entered)
        assert isinstance(await refusal(served.stub.Get(large, timeout=30)), ServerOverloaded)
        served.records.hold.set()
        await first
        await served.empty()


def test_elements_are_counted_at_every_level() -> None:
    parse = admission.make_bounded_parser("/quiesce.v1.Records/Write", records_pb2.WriteRequest.FromString)
    many = REQUEST_ELEMENTS + 1
    bodies = records_pb2.Fill(bodies=[b""] * many)
    positions = records_pb2.Fill(positions=range(many))
    unknown = b"\x98\x06\x00" * many
    for request in (
        records_pb2.WriteRequest(operations=[records_pb2.Operation()] * many).SerializeToString(),
        records_pb2.WriteRequest(operations=[records_pb2.Operation(fill=bodies)]).SerializeToString(),
        records_pb2.WriteRequest(operations=[records_pb2.Operation(fill=positions)]).SerializeToString(),
        unknown,
    ):
        with pytest.raises(RequestTooLarge) as raised:
            parse(request)
        assert raised.value.fields["unit"] == "elements"


@pytest.mark.parametrize(
    "field",
    [b"\x18" + b"\x80" * 9 + b"\x02", b"\x9b\x06\x9c\x06", b"\x12\x0b\x18" + b"\x80" * 9 + b"\x02"],
    ids=["number above 64 bits", "group", "in an operation"],
)
def test_request_is_refused_if_its_elements_cannot_be_counted(field: bytes) -> None:
    records_pb2.WriteRequest.FromString(field)
    parse = admission.make_bounded_parser("/quiesce.v1.Records/Write", records_pb2.WriteRequest.FromString)
    with pytest.raises(InvalidRequest):
        parse(field + b"\x12\x00" * REQUEST_ELEMENTS)


def test_the_largest_batches_pass() -> None:
    parse = admission.make_bounded_parser("/quiesce.v1.Records/Write", records_pb2.WriteRequest.FromString)
    create = records_pb2.Create(class_name="C" * 100, kind=1, body=b"{" * 1_600, position=1 << 60)
    batch = records_pb2.WriteRequest(operations=[records_pb2.Operation(create=create)] * BATCH_OPERATIONS)
    assert parse(batch.SerializeToString()) == batch
    positions = [(1 << 62) + number for number in range(BATCH_OPERATIONS)]
    fill = records_pb2.Fill(positions=positions, versions=[1 << 30] * len(positions), bodies=[b"x" * 1_600] * 10_000)
    batch = records_pb2.WriteRequest(operations=[records_pb2.Operation(fill=fill)])
    assert parse(batch.SerializeToString()) == batch


async def test_calls_that_stream_requests_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "REQUEST_STREAMS", 4)
    async with ServerFixture() as served:
        begin: Any = served.channel.stream_stream("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo")
        streams = [begin() for _ in range(3)]
        async with asyncio.timeout(60):
            done, open_ = await asyncio.wait(
                [asyncio.ensure_future(one.read()) for one in streams], return_when="FIRST_COMPLETED"
            )
        assert (len(done), len(open_)) == (1, 2)
        assert isinstance(await refusal(done.pop()), ServerOverloaded)


async def test_call_without_request_is_refused() -> None:
    async with ServerFixture() as served:
        send: Any = served.channel.stream_unary("/quiesce.v1.Records/Get")
        call = send()
        await call.done_writing()
        assert isinstance(await refusal(call), InvalidRequest)


async def test_a_response_has_at_most_the_size_that_the_request_allows() -> None:
    async with ServerFixture() as served:
        served.records.answer_bytes = 4 * MIB
        for allowed in (0, 4 * MIB):
            error = await refusal(served.stub.Get(records_pb2.GetRequest(max_response_bytes=allowed)))
            assert isinstance(error, MaxResponseBytesExceeded)
        await served.stub.Get(records_pb2.GetRequest(max_response_bytes=5 * MIB))


async def test_unsent_response_bytes_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "IN_FLIGHT_RESPONSES_BYTES", 24 * MIB)
    async with ServerFixture(max_calls=100) as served, served.reluctant_channel() as channel:
        served.records.answer_bytes = 8 * MIB
        # Streams are read on demand, so these responses stay buffered on the server.
        stream: Any = channel.unary_stream(
            "/quiesce.v1.Records/Get", request_serializer=records_pb2.GetRequest.SerializeToString
        )
        waiting = []
        for ahead in range(2):
            waiting.append(stream(get()))
            await async_until(lambda: served.server.pools.response_bytes.used > (8 * ahead + 7) * MIB)  # noqa: B023 - awaited here
        for _ in range(4):
            assert isinstance(await refusal(stream(get()).read()), ServerOverloaded)
        # Small responses still succeed, and the large ones are released when the client reads them.
        served.records.answer_bytes = 10
        await served.stub.Get(get())
        for call in waiting:
            assert len(await call.read()) > 8 * MIB
        await served.empty()


async def test_change_whose_response_cannot_be_buffered_is_not_denied(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "IN_FLIGHT_RESPONSES_BYTES", 24 * MIB)
    async with ServerFixture(max_calls=100) as served, served.reluctant_channel() as channel:
        served.records.answer_bytes = 8 * MIB
        stream: Any = channel.unary_stream(
            "/quiesce.v1.Records/Get", request_serializer=records_pb2.GetRequest.SerializeToString
        )
        unread = [stream(get()) for _ in range(2)]
        await async_until(lambda: served.server.pools.response_bytes.used > 15 * MIB)
        served.records.answer_bytes = 3 * MIB
        assert isinstance(await refusal(served.stub.Write(records_pb2.WriteRequest())), FailedAfterChange)
        for call in unread:
            await call.read()


class RecordedCalls(list[float]):
    def record_calls(self, now_s: float) -> None:
        self.append(now_s)


async def test_client_traffic_excludes_refused_calls() -> None:
    counted = RecordedCalls()
    async with ServerFixture(max_calls=4, traffic={"/quiesce.v1.Records/Get": counted}) as served:
        await served.stub.Get(get())
        await served.stub.Scan(records_pb2.ScanRequest()).read()
        # A coordinator's calls to its own state do not count.
        await served.stub.Get(records_pb2.GetRequest(database="system"))
        assert len(counted) == 1
        served.records.error = NotLeader(node_id=1, leader_id=2, address="a")
        await refusal(served.stub.Get(get()))
        assert len(counted) == 1
        served.records.error = DeadlineExceeded(operation="it", seconds=1)
        await refusal(served.stub.Get(get()))
        # The server counts a failed call after it has sent the error.
        await async_until(lambda: len(counted) == 2)
        served.records.hold.clear()
        # A call that its caller gave up counts. A call that was refused at once does not.
        given_up = [served.stub.Get(get(), timeout=2) for _ in range(2)]
        await async_until(lambda: served.records.entered == 6)
        assert isinstance(await refusal(served.stub.Get(get())), NodeOverloaded | UserThrottled)
        for call in given_up:
            await refusal(call)
        await async_until(lambda: len(counted) == 4)
        served.records.hold.set()
        await served.empty()
        assert len(counted) == 4


async def _first(stream: Any) -> Any:
    return await stream.read()


# The large response does not fit into the caller's window, so the stream ends in the middle of its first write.
@pytest.mark.parametrize("response_bytes", [40 << 10, 2 * MIB])
@pytest.mark.timeout(60)
async def test_a_stream_ends_if_its_caller_reads_nothing(monkeypatch: pytest.MonkeyPatch, response_bytes: int) -> None:
    monkeypatch.setattr(admission, "STALL_S", 0.1)
    async with ServerFixture() as served, served.reluctant_channel() as channel:
        served.records.answer_bytes = response_bytes
        stream: Any = channel.unary_stream(
            "/quiesce.v1.Records/ScanIndex", request_serializer=records_pb2.ScanIndexRequest.SerializeToString
        )
        call = stream(records_pb2.ScanIndexRequest(database="abcdefgh"))
        await async_until(lambda: served.records.entered == 1)
        await async_until(lambda: served.records.entered == 0)

        async def read_all() -> None:
            while await call.read() is not grpc.aio.EOF:
                pass

        # The error must not claim that nothing was applied, because the stream may carry responses to writes.
        assert isinstance(await refusal(read_all()), DeadlineExceeded)


@pytest.mark.parametrize("change", ["nothing", "revoked", "cut off", "role", "databases", "more databases"])
async def test_a_stream_ends_if_its_user_loses_the_right_to_it(monkeypatch: pytest.MonkeyPatch, change: str) -> None:
    monkeypatch.setattr(access, "REAUTHORIZE_INTERVAL_S", 0.01)
    monkeypatch.setattr(access, "STREAM_GRACE_S", 0)
    user = User(name="ada", roles=[ROLE_READER])
    checks = 0
    if change == "more databases":
        user.databases[:] = ["shop"]

    async def find(*_: object) -> Caller:
        nonlocal checks
        checks += 1
        if checks == 3 and change == "revoked":
            raise NotAuthenticated(detail="the token is revoked")
        if checks == 3 and change == "cut off":
            raise NoLeader
        if checks == 3 and change == "role":
            user.roles[:] = [ROLE_BACKUP]
        if checks == 3 and change == "databases":
            user.databases[:] = ["other"]
        if checks == 3 and change == "more databases":
            user.databases[:] = ["shop", "other"]
        return Caller.from_user(user)

    class Endless(records_pb2_grpc.RecordsServicer):
        async def Scan(self, _: records_pb2.ScanRequest, context: Any) -> None:  # noqa: N802
            while True:
                await context.write(records_pb2.ScanResponse())
                await asyncio.sleep(0.001)

    guard = access.Authorizer(lambda: b"")
    guard.users = FakeUserDirectory(find)
    server = RpcServer("127.0.0.1:0", credentials=lambda: None, make_authorizer=lambda: guard)
    records_pb2_grpc.add_RecordsServicer_to_server(Endless(), server.grpc)
    async with open_channel(f"127.0.0.1:{await server.start([])}") as channel:
        metadata = ((AUTHORIZATION, f"{BEARER}token"),)
        stream: Any = records_pb2_grpc.RecordsStub(channel).Scan(records_pb2.ScanRequest(), metadata=metadata)

        error = None
        try:
            while await stream.read() is not grpc.aio.EOF and checks < 9:
                pass
        except grpc.aio.AioRpcError as failed:
            error = from_rpc_error(failed, addresses="")
    expected = {
        "nothing": type(None),
        "more databases": type(None),
        "revoked": NotAuthenticated,
        "cut off": NoLeader,
    }.get(change, NotAllowed)
    assert type(error) is expected
    await server.stop(0)
    await async_until(lambda: not guard.streams)


@pytest.mark.usefixtures("each_transport")
async def test_denied_calls_are_audited_with_their_request_if_it_arrives() -> None:
    async def find_reader(*_: object) -> Caller:
        return Caller.from_user(User(name="eve", roles=[ROLE_READER]))

    authorizer = access.Authorizer(lambda: b"")
    authorizer.users = FakeUserDirectory(find_reader)
    server = RpcServer("127.0.0.1:0", credentials=lambda: None, make_authorizer=lambda: authorizer)
    databases_pb2_grpc.add_DatabasesServicer_to_server(databases_pb2_grpc.DatabasesServicer(), server.grpc)
    metadata = ((AUTHORIZATION, f"{BEARER}token"),)
    async with open_channel(f"127.0.0.1:{await server.start([])}") as channel:
        drop: Any = channel.stream_unary("/quiesce.v1.Databases/Drop")
        request = databases_pb2.DropDatabaseRequest(name="shop").SerializeToString()
        assert isinstance(await refusal(drop([request], metadata=metadata)), NotAllowed)
        # The request is invalid, is missing, or never arrives.
        for requests in ([b"\xff"], [], None):
            assert isinstance(await refusal(drop(requests, metadata=metadata)), NotAllowed)
    await async_until(lambda: not any(pool.used for pool in server.admission))
    await server.stop(0)
    entries = [(entry.user, dict(entry.subject), entry.count) for entry in authorizer.audit.pop_batch()]
    assert entries == [("eve", {"name": "shop"}, 1), ("eve", {}, 3)]


async def test_unavailable_from_a_server_differs_from_a_lost_connection() -> None:
    async with ServerFixture() as served:
        served.records.error = Unavailable(addresses="a", seconds="1", detail="no node answered")
        server_error = await refusal(served.stub.Get(get()))
        await served.server.stop(0)
        connection_error = await refusal(served.stub.Get(get()))
    assert isinstance(server_error, Unavailable)
    assert isinstance(connection_error, Unavailable)
    assert (server_error.is_from_server, connection_error.is_from_server) == (True, False)
