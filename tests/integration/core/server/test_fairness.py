"""Every method of the protocol is admitted by its caller's share, and no caller can take the share of another."""

import asyncio
import socket
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack
from typing import Any

import grpc
import grpc.aio
import pytest
from google.protobuf import descriptor_pool, message_factory

from dev.harness.protocol import PUBLIC_PACKAGE, list_methods
from dev.harness.waiting import async_until
from quiesce.errors import FailedAfterChange, InvalidRequest, NotAllowed, NotAuthenticated, ServerOverloaded
from quiesce.limits import METADATA_HEADERS, UNAUTHENTICATED_CPU_PERCENT
from quiesce.rpc import from_rpc_error, open_channel
from quiesce.rpc.credentials import AUTHORIZATION, BEARER
from quiesce.v1.access_pb2 import RIGHT_COORDINATE, RIGHT_PUBLIC, ROLE_ADMIN, ROLE_BACKUP, ROLE_DEVELOPER
from quiesce.v1.records_pb2 import OpenViewRequest
from quiesce.v1.users_pb2 import User
from quiesce_core.schema.accounts import ALL_RIGHTS
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server import access, admission, receiving, server
from quiesce_core.server.access import Authorizer, Caller, get_required_right
from quiesce_core.server.calls import ConnectionCloser
from quiesce_core.server.server import RpcServer
from quiesce_core.server.shares import (
    OWN_WORK,
    PRINCIPAL,
    SOLE_USER,
    AdmissionController,
    CallerClass,
    Principal,
    ProcessorBudget,
    TurnQueue,
)
from tests.support.core.user_directory import FakeUserDirectory
from tests.support.e2e.frames import Connection, frame_message

CHECK = "/grpc.health.v1.Health/Check"
WATCH = "/grpc.health.v1.Health/Watch"
REFLECTION = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
GET = "/quiesce.v1.Records/Get"
OPEN_VIEW = "/quiesce.v1.Records/OpenView"
CALLERS = {name: Caller.from_user(User(name=name, roles=[ROLE_DEVELOPER])) for name in ("ada", "bob")}
CALLERS["daemon"] = Caller("daemon", ALL_RIGHTS)
STRANGER = Principal.from_address("127.0.0.1")


class EndlessServer(grpc.GenericRpcHandler):
    """A real server whose handlers never end, and whose cluster never answers about an unknown token."""

    def __init__(self, *, has_guard: bool = True) -> None:
        guard = Authorizer(lambda: b"")
        guard.users = FakeUserDirectory(self._ask_cluster, CALLERS)
        self.rpc = RpcServer("127.0.0.1:0", lambda: None, lambda: guard if has_guard else None)
        self.rpc.grpc.add_generic_rpc_handlers([self])
        self.pools = {pool.name: pool for pool in self.rpc.admission}
        self.running: list[Principal] = []
        self._channels = AsyncExitStack()

    async def __aenter__(self) -> EndlessServer:
        self.address = f"127.0.0.1:{await self.rpc.start([])}"
        self.channel = await self.connect()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._channels.aclose()
        await async_until(lambda: not any(pool.used for pool in self.pools.values()))
        await self.rpc.stop(0)

    async def connect(self) -> grpc.aio.Channel:
        return await self._channels.enter_async_context(open_channel(self.address))

    def call(self, method: str, token: str = "", request: bytes = b"", channel: Any = None) -> Any:
        metadata = ((AUTHORIZATION, BEARER + token),) if token else ()
        return (channel or self.channel).unary_stream(method)(request, metadata=metadata, timeout=60)

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        if not handler_call_details.method.startswith("/quiesce."):
            return None
        method = descriptor_pool.Default().FindMethodByName(handler_call_details.method[1:].replace("/", "."))
        shape = ("stream" if streams else "unary" for streams in (method.client_streaming, method.server_streaming))
        create = getattr(grpc, f"{'_'.join(shape)}_rpc_method_handler")
        return create(self._run, message_factory.GetMessageClass(method.input_type).FromString)

    async def _run(self, *_: object) -> None:
        self.running.append(PRINCIPAL.get())
        await asyncio.Event().wait()

    async def _ask_cluster(self, token: str, _confirmed: bool) -> Caller:
        if token == "revoked":
            raise NotAuthenticated(detail="the token is revoked")
        await asyncio.Event().wait()
        raise AssertionError


@pytest.fixture
async def endless(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[EndlessServer]:
    monkeypatch.setattr(server, "OPEN_CALLS", 32)
    monkeypatch.setattr(admission, "TOKEN_CHECKS", 8)
    async with EndlessServer() as running:
        yield running


async def read_error(call: Any) -> Exception:
    with pytest.raises(grpc.aio.AioRpcError) as failed:
        await call.read()
    return from_rpc_error(failed.value, addresses="a")


async def test_every_method_needs_a_slot_of_its_caller(endless: EndlessServer) -> None:
    """A new method is covered automatically. Its handler does not run, and the refusal names the principal."""
    pools = endless.pools["calls"], endless.pools["request_streams"]
    for pool in pools:
        pool.capacity = 0
    for method in (*list_methods(), CHECK, WATCH, REFLECTION):
        assert isinstance(await read_error(endless.call(method, "daemon")), ServerOverloaded), method
        principal = STRANGER if get_required_right(method) == RIGHT_PUBLIC else CALLERS["daemon"].principal
        assert [refused for pool in pools for refused in pool.refusals] == [principal], method
        for pool in pools:
            pool.refusals.clear()
    assert not endless.running


async def test_every_running_call_ends_when_its_user_loses_the_right(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(access, "REAUTHORIZE_INTERVAL_S", 0.001)
    async with EndlessServer() as endless:
        for method in list_methods(PUBLIC_PACKAGE):
            if get_required_right(method) == RIGHT_PUBLIC:
                continue
            monkeypatch.setitem(CALLERS, "eve", Caller("eve", ALL_RIGHTS - {RIGHT_COORDINATE}))
            endless.running.clear()
            call = endless.call(method, "eve")
            await async_until(lambda: endless.running)
            monkeypatch.setitem(CALLERS, "eve", Caller("eve", frozenset()))
            assert isinstance(await read_error(call), NotAllowed | FailedAfterChange), method


def test_no_request_looks_compressed() -> None:
    for name in list_methods():
        method = descriptor_pool.Default().FindMethodByName(name[1:].replace("/", "."))
        field = method.input_type.fields_by_number.get(15)
        assert field is None or field.type in (field.TYPE_MESSAGE, field.TYPE_STRING, field.TYPE_BYTES), name


@pytest.mark.parametrize(
    ("user", "expected"),
    [
        (User(roles=[ROLE_DEVELOPER]), CallerClass.USER),
        (User(roles=[ROLE_ADMIN], databases=["shop"]), CallerClass.USER),
        (User(roles=[ROLE_ADMIN]), CallerClass.ADMINISTRATOR),
        (User(roles=[ROLE_BACKUP]), CallerClass.ADMINISTRATOR),
        (User(name="coordinator"), CallerClass.USER),
    ],
)
def test_class_follows_from_the_rights(user: User, expected: CallerClass) -> None:
    assert Caller.from_user(user).principal.caller_class == expected


async def test_flooding_callers_leave_slots_for_other_callers(endless: EndlessServer) -> None:
    calls = endless.pools["calls"]
    flood = [endless.call(WATCH) for _ in range(40)]
    await async_until(lambda: calls.refusals[STRANGER] == 37)
    flood += [endless.call(GET, "ada") for _ in range(40)]
    await async_until(lambda: len(endless.running) + calls.refusals[CALLERS["ada"].principal] == 40)
    assert len(endless.running) > calls.capacity // 2
    flood += [endless.call(GET, name) for name in ("bob", "daemon")]
    await async_until(lambda: {principal.name for principal in endless.running} == CALLERS.keys())
    # Even from the address of the flood.
    assert await endless.call(CHECK, channel=await endless.connect()).read()


async def test_watch_of_a_load_balancer_outlasts_a_flood_on_another_connection(endless: EndlessServer) -> None:
    watch = endless.call(WATCH, channel=await endless.connect())
    await watch.read()
    _flood = [endless.call(WATCH) for _ in range(20)]
    await async_until(lambda: endless.pools["calls"].refusals[STRANGER] == 18)
    await endless.rpc.set_serving("", False)
    assert await watch.read()


async def test_unknown_tokens_count_as_unauthenticated(endless: EndlessServer) -> None:
    checks = endless.pools["token_checks"]
    _flood = [endless.call(GET, "made-up") for _ in range(20)]
    await async_until(lambda: checks.refusals[STRANGER] == 14)
    assert isinstance(await read_error(endless.call(GET, "revoked")), NotAuthenticated)
    _known = endless.call(GET, "ada")
    await async_until(lambda: endless.running)
    assert (checks.refusals.total(), endless.pools["calls"].used) == (15, 1)


async def test_missing_requests_of_one_user_do_not_delay_another(monkeypatch: pytest.MonkeyPatch) -> None:
    # They keep their slots during the whole test.
    monkeypatch.setattr(receiving, "LATE_AFTER_S", 600)
    async with EndlessServer() as endless:
        silent = []
        for _ in range(10):
            begin: Any = (await endless.connect()).stream_unary
            silent += [begin(GET)(metadata=((AUTHORIZATION, f"{BEARER}ada"),)) for _ in range(2)] + [begin(CHECK)()]
        await async_until(lambda: endless.pools["calls"].used == len(silent))
        _call = endless.call(GET, "bob")
        await async_until(lambda: endless.running)
        assert not endless.pools["receive_slots"].refusals


async def test_unauthenticated_request_has_a_short_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receiving, "LATE_AFTER_S", 0.01)
    monkeypatch.setattr(receiving, "UNAUTHENTICATED_REQUEST_S", 0.01)
    monkeypatch.setattr(receiving, "RECEIVE_TIMEOUT_S", 600)
    async with EndlessServer() as endless:
        begin: Any = endless.channel.stream_stream(CHECK)
        assert isinstance(await read_error(begin(timeout=30)), ServerOverloaded)


@pytest.mark.usefixtures("each_transport")
@pytest.mark.parametrize("ended_by", ["timeout", "eviction"])
async def test_unread_response_is_counted_until_its_connection_is_closed(
    monkeypatch: pytest.MonkeyPatch, ended_by: str
) -> None:
    monkeypatch.setattr(server, "OPEN_CALLS", 32)
    monkeypatch.setattr(admission, "STALL_S", 0.2 if ended_by == "timeout" else 600)
    monkeypatch.setattr(admission, "UNAUTHENTICATED_REQUEST_S", 1)
    async with (
        EndlessServer() as endless,
        Connection(endless.address, reads_responses=False) as attacker,
    ):
        for _ in range(3):
            await attacker.send(attacker.call(CHECK), frame_message(b""), end=True)
        if ended_by == "eviction":
            await async_until(lambda: endless.rpc.requests.get_method_counts("Health/Check").codes.get("OK") == 3)
            assert endless.pools["calls"].used == 3
            assert await endless.call(CHECK).read()
        await async_until(lambda: attacker.closed and not endless.pools["calls"].used)


@pytest.mark.usefixtures("each_transport")
@pytest.mark.parametrize("method", [CHECK, "/no.Such/Method"])
async def test_oversized_headers_close_only_their_connection(method: str) -> None:
    async with EndlessServer() as endless:
        watch = endless.call(WATCH)
        await watch.read()
        async with Connection(endless.address, acknowledges_settings=False) as attacker:
            # gRPC itself rejects a few of these calls at random.
            for _ in range(10):
                attacker.call(method, copies=3_000)
            await async_until(lambda: attacker.closed)

        # A proxy passes on such a call, so it must not cost the connection that the proxy's other clients use.
        headers = (("padding", ""),) * (METADATA_HEADERS + 1)
        call = endless.channel.unary_stream(method)(b"", metadata=headers)
        assert isinstance(await read_error(call), InvalidRequest)
        await endless.rpc.set_serving("", False)
        assert await watch.read()


async def test_connection_from_the_same_address_to_another_port_stays_open() -> None:
    with ExitStack() as cleanup:
        source_port = 0
        accepted = []
        for _ in range(2):
            listener = cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
            client = cleanup.enter_context(socket.socket())
            client.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            client.bind(("127.0.0.1", source_port))
            client.connect(listener.getsockname())
            _, source_port = client.getsockname()
            accepted.append(cleanup.enter_context(listener.accept()[0]))
        to_server, to_other_port = accepted

        closer = ConnectionCloser()
        _, closer.server_port = to_server.getsockname()
        closer.close_connection(f"ipv4:127.0.0.1:{source_port}")
        await asyncio.sleep(0)
        with pytest.raises(BrokenPipeError):
            to_server.send(b"x")
        assert to_other_port.send(b"x") == 1


@pytest.mark.parametrize(
    ("method", "token"), [(CHECK, ""), (GET, ""), (GET, "made-up"), (GET, "made.up.token"), ("/no.Such/Method", "")]
)
async def test_only_callers_without_a_known_token_wait_for_a_turn(
    monkeypatch: pytest.MonkeyPatch, method: str, token: str
) -> None:
    monkeypatch.setattr(ProcessorBudget, "charge", lambda *_: 600.0)
    async with EndlessServer() as endless:
        # This call uses up the budget.
        await endless.call(CHECK).read()
        monkeypatch.setattr(admission, "UNAUTHENTICATED_REQUEST_S", 0.01)
        assert isinstance(await read_error(endless.call(method, token)), ServerOverloaded)
        _known = endless.call(GET, "ada")
        await async_until(lambda: endless.running)


async def test_addresses_and_their_connections_take_turns_even_if_the_queue_is_full() -> None:
    turns = TurnQueue(AdmissionController("a").create_pool("waiting_calls", 64, unauthenticated_share=1))
    served: list[str] = []

    async def call(host: str, connection: str) -> None:
        await turns.wait_for_turn(Principal.from_address(host), connection, 60)
        served.append(connection)

    flood = [call("10.0.0.1", "flood") for _ in range(100)]
    results = await asyncio.gather(
        *flood, call("10.0.0.1", "neighbor"), call("10.0.0.2", "other"), return_exceptions=True
    )
    assert served[:4] == ["flood", "other", "neighbor", "flood"]
    assert isinstance(results[99], ServerOverloaded)


async def test_expensive_turns_get_only_their_share_of_the_time() -> None:
    turns = TurnQueue(AdmissionController("a").create_pool("waiting_calls", 1_000, unauthenticated_share=1))

    async def call() -> None:
        await turns.wait_for_turn(STRANGER, "flood", 60)
        end_s = time.thread_time() + 0.002
        while time.thread_time() < end_s:
            pass

    started_s = time.monotonic()
    await asyncio.gather(*(call() for _ in range(100)))
    # A lower bound holds on any machine. It leaves out the burst, and the last turns, whose pause delays nobody.
    assert time.monotonic() - started_s > 0.1 * 100 / UNAUTHENTICATED_CPU_PERCENT


async def test_without_certificates_only_the_coordinator_is_told_apart() -> None:
    async with EndlessServer(has_guard=False) as endless:
        requests = (OpenViewRequest(database=database).SerializeToString() for database in ("shop", SYSTEM))
        _calls = [endless.call(OPEN_VIEW, request=request) for request in requests]
        await async_until(lambda: set(endless.running) == {SOLE_USER, OWN_WORK})
