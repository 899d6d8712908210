"""A node applies the same rules to a call, whether grpcio's completion queue or `grpc.aio` delivers it.

Every test runs against both transports. After each test, the fixture `leader` checks which transport served its calls,
and that the node has released everything that they held.
"""

import asyncio
import contextlib
import itertools
import os
import signal
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

import grpc
import pytest
from google.protobuf.descriptor_pool import Default
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest
from grpc_reflection.v1alpha.reflection_pb2_grpc import ServerReflectionStub

from dev.harness.cluster import Cluster
from dev.harness.waiting import async_until, until
from quiesce import RID, create
from quiesce.errors import QuiesceError
from quiesce.limits import LATE_REQUESTS, MESSAGE_BYTES, REQUEST_BYTES, REQUEST_ELEMENTS
from quiesce.records.decoding import decode_document
from quiesce.records.encoding import encode_key
from quiesce.rpc import from_rpc_error
from quiesce.rpc.leader_hints import LEADER_KEY
from quiesce.rpc.tls import DNS_NAME
from quiesce.v1 import records_pb2
from quiesce.v1.records_pb2 import CombineRequest, GetRequest, LookupRequest, RecordId, WriteRequest
from tests.support.e2e.metrics import read_pool_usage, scrape
from tests.support.e2e.people import make_database
from tests.support.nodes import entries

pytestmark = pytest.mark.timeout(180)
METHODS = ("Get", "Lookup", "Write", "Combine")
# Each user's role, and the only database that the user may access.
USERS = {"ada": ("writer", "north"), "bob": ("writer", "south"), "eve": ("reader", "north")}
PEOPLE = 20
LARGE_TEXT = "x" * 1_000_000
TIMEOUT_S = 60
MAX_REQUESTS = 400
# A later grpcio may rename this class. `grpc.aio` does not look it up by name, and continues to work.
BREAK_INTERFACE = "from grpc._cython import cygrpc; del cygrpc.CompletionQueue"
FALLBACK_WARNING = "completion queue is unusable"
_unused_numbers = itertools.count(1_000)


@dataclass
class ClusterWithUsers:
    """A cluster with users. In each database, `people` lists the record ids by the value of `number`."""

    cluster: Cluster
    uses_queue: bool
    tokens: dict[str, str] = field(default_factory=dict)
    people: dict[str, list[RID]] = field(default_factory=dict)

    def build_get(self, number: int = 0, database: str = "north", **fields: Any) -> GetRequest:
        rid = self.people[database][number]
        return GetRequest(database=database, ids=[RecordId(cluster=rid.cluster, position=rid.position)], **fields)

    def build_requests(self, database: str = "north") -> dict[str, Any]:
        """Return a valid request for each method."""
        return {
            "Get": self.build_get(database=database),
            "Lookup": build_lookup(0, database),
            "Write": build_write(database),
            "Combine": CombineRequest(parts=[CombineRequest.Part(get=self.build_get(database=database))]),
        }

    @contextlib.contextmanager
    def pause_followers(self) -> Iterator[None]:
        """Take the leader's quorum away, so that its reads and writes stay in flight during the block."""
        followers = [self.cluster.nodes[node] for node in self.cluster.followers()]
        for follower in followers:
            follower.pause()
        try:
            until(lambda: all(follower.is_paused for follower in followers), every_s=0.005)
            yield
        finally:
            for follower in followers:
                follower.resume()


def build_lookup(number: int, database: str = "north") -> LookupRequest:
    return LookupRequest(database=database, index_name="Person.number", keys=[encode_key([number])], limit=1)


def build_write(database: str = "north", *, number: int | None = None) -> WriteRequest:
    number = next(_unused_numbers) if number is None else number
    return WriteRequest(database=database, operations=[entries.create("Person", number=number)])


class NodeCaller:
    """Calls one node without the client library, which would combine and retry calls. An async context manager.

    Attributes:
        expected_calls: how many calls the node should have received, by method.
    """

    def __init__(self, site: ClusterWithUsers, node: int) -> None:
        self.site = site
        self.daemon = site.cluster.nodes[node]
        self.address = site.cluster.members[node]
        self.metrics = site.cluster.metrics[self.address]
        self.expected_calls = Counter[str]()
        self._earlier_calls = self._count_queue_calls()
        # The library's own channel would refuse to send an oversized request.
        credentials = grpc.ssl_channel_credentials(Path(os.environ["QUIESCE_CA"]).read_bytes())
        options = [("grpc.ssl_target_name_override", DNS_NAME), ("grpc.use_local_subchannel_pool", 1)]
        self._channel = grpc.aio.secure_channel(self.address, credentials, [*options, ("grpc.enable_http_proxy", 0)])

    async def __aenter__(self) -> Self:
        await asyncio.wait_for(self._channel.channel_ready(), TIMEOUT_S)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._channel.close()

    def start_call(self, method: str, user: str = "ada", timeout_s: float = TIMEOUT_S) -> Any:
        """Start a call, but do not send its request. A `user` that does not exist is sent as the token."""
        return self._bind(method, "stream_unary")(metadata=self._build_metadata(user), timeout=timeout_s)

    def send(self, method: str, request: Any, user: str = "ada", timeout_s: float = TIMEOUT_S) -> Any:
        """Start a call with a request, which is a message or bytes. For `Combine`, only the first response is read."""
        data = request if isinstance(request, bytes) else request.SerializeToString()
        return self._bind(method, "unary_unary")(data, metadata=self._build_metadata(user), timeout=timeout_s)

    def send_empty_request(self, path: str, token: str) -> Any:
        """Start a call of any method. The short timeout ends the streams that would otherwise stay open."""
        self.expected_calls[path.removeprefix("/quiesce.v1.Records/")] += 1
        method: Any = self._channel.unary_stream(path)
        return method(b"", metadata=self._build_metadata(token), timeout=3)

    async def list_methods(self) -> list[str]:
        """Return the paths of all methods that the node advertises through reflection."""
        stub = ServerReflectionStub(self._channel)
        call = stub.ServerReflectionInfo(
            [ServerReflectionRequest(list_services="")], metadata=self._build_metadata("ada")
        )
        (response,) = [response async for response in call]
        services = [Default().FindServiceByName(service.name) for service in response.list_services_response.service]
        return [f"/{service.full_name}/{method.name}" for service in services for method in service.methods]

    def _bind(self, method: str, kind: str) -> Any:
        self.expected_calls[method] += 1
        parse = getattr(records_pb2, f"{method}Response").FromString
        return getattr(self._channel, kind)(f"/quiesce.v1.Records/{method}", response_deserializer=parse)

    def _build_metadata(self, user: str) -> tuple[tuple[str, str], ...]:
        return (("authorization", f"Bearer {self.site.tokens.get(user, user)}"),) if user else ()

    def count_open_calls(self) -> float:
        return read_pool_usage(self.metrics).get("data_calls", 0)

    async def wait_for_open_calls(self, count: int) -> None:
        await async_until(lambda: self.count_open_calls() == count, description=f"the node has {count} open calls")

    def count_requests(self, method: str, code: str) -> float:
        return scrape(self.metrics).get("requests_total", {}).get(f"{code},Records/{method}", 0)

    def _count_queue_calls(self) -> Counter[str]:
        counts = scrape(self.metrics).get("completion_queue_calls_total", {})
        return Counter({method: int(counts.get(f"Records/{method}", 0)) for method in METHODS})

    def check_transport(self) -> None:
        """Check that the completion queue has delivered either every call or, if it is unusable, none."""
        expected_calls = Counter({method: self.expected_calls[method] for method in METHODS if self.site.uses_queue})
        assert self._count_queue_calls() - self._earlier_calls == expected_calls


async def get_outcome(call: Any) -> Any:
    """Return the response of a call, or its typed error."""
    try:
        return await call
    except grpc.RpcError as error:
        return from_rpc_error(error, addresses="the node")


async def get_reason(call: Any) -> str:
    """Return the reason of a call's error, or `OK`."""
    outcome = await get_outcome(call)
    return outcome.reason if isinstance(outcome, QuiesceError) else "OK"


def read_number(record: records_pb2.Record) -> int:
    return int(decode_document(record.body)["number"])


@pytest.fixture(scope="module", params=["completion-queue", pytest.param("grpc-aio", marks=pytest.mark.long)])
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWithUsers]:
    directory = tmp_path_factory.mktemp("transports")
    options = {"drain-grace": "2s", "max-requests": str(MAX_REQUESTS)}
    cluster = Cluster(directory, metrics=True, node_options=options)
    site = ClusterWithUsers(cluster, uses_queue=request.param == "completion-queue")
    try:
        # The coordinator is not started, because its calls would be counted too.
        for node in cluster.nodes.values():
            if not site.uses_queue:
                node.add_startup_code(BREAK_INTERFACE, directory / "startup")
            node.start()
        cluster.wait_until_serving()
        with cluster.client() as client:
            for database in ("north", "south"):
                site.people[database] = make_database(client, PEOPLE, database=database)
            large = create({"number": PEOPLE, "text": LARGE_TEXT}, class_name="Person")
            site.people["north"].append(client.database("north").write([large])[0].rid)
            for name, (role, database) in USERS.items():
                client.users.create(name, roles=[role], databases=[database])
                site.tokens[name] = client.users.create_token(name, description="a test").token
        yield site
    finally:
        cluster.kill()


@pytest.fixture
async def leader(site: ClusterWithUsers) -> AsyncIterator[NodeCaller]:
    for node in site.cluster.nodes.values():
        if not node.running:
            node.start()
    site.cluster.wait_until_serving()
    async with NodeCaller(site, site.cluster.leader()) as caller:
        # The node must know the tokens already when a test takes its quorum away.
        for user, (_, database) in USERS.items():
            await caller.send("Get", site.build_get(database=database), user)
        yield caller
        if caller.daemon.running:
            caller.check_transport()
            await async_until(lambda: not read_pool_usage(caller.metrics), description="all pools are empty")
    assert "Traceback" not in caller.daemon.log.read_text()


def test_node_reports_its_transport(site: ClusterWithUsers) -> None:
    for node, address in site.cluster.members.items():
        assert scrape(site.cluster.metrics[address])["completion_queue_used"][""] == site.uses_queue
        assert (FALLBACK_WARNING in site.cluster.nodes[node].log.read_text()) != site.uses_queue


async def test_each_method_checks_token_right_and_database(site: ClusterWithUsers, leader: NodeCaller) -> None:
    for method, request in site.build_requests().items():
        assert await get_reason(leader.send(method, request, user="")) == "NOT_AUTHENTICATED"
        assert await get_reason(leader.send(method, request, user="made-up")) == "NOT_AUTHENTICATED"
        assert await get_reason(leader.send(method, request, user="bob")) == "NOT_ALLOWED"
        assert await get_reason(leader.send(method, request, user="ada")) == "OK"
    assert await get_reason(leader.send("Write", build_write(), user="eve")) == "NOT_ALLOWED"
    combined_write = CombineRequest(parts=[CombineRequest.Part(write=build_write())])
    assert await get_reason(leader.send("Combine", combined_write, user="eve")) == "NOT_ALLOWED"


async def test_every_method_answers_an_empty_request(site: ClusterWithUsers, leader: NodeCaller) -> None:
    """A handler fails with UNKNOWN if it uses a part of gRPC's context that the completion queue does not provide."""
    paths = await leader.list_methods()
    assert {"/grpc.health.v1.Health/List", "/quiesce.v1.Records/Scan"} <= set(paths)
    # The role `writer` cannot disturb the cluster, and an empty request names no data to change.
    # However, an empty `RevokeTokens` request logs its caller out, so each call gets a token of its own.
    with site.cluster.client() as client:
        tokens = {path: client.users.create_token("ada", description=path).token for path in paths}
    calls = {path: leader.send_empty_request(path, token) for path, token in tokens.items()}
    codes = {path: await call.code() for path, call in calls.items()}
    assert not [path for path, code in codes.items() if code in (grpc.StatusCode.UNKNOWN, grpc.StatusCode.INTERNAL)]


async def test_concurrent_calls_keep_their_own_rights_and_results(site: ClusterWithUsers, leader: NodeCaller) -> None:
    calls = []
    for number, user, database in itertools.product(range(PEOPLE), [*USERS, ""], site.people):
        get = leader.send("Get", site.build_get(number, database), user)
        lookup = leader.send("Lookup", build_lookup(number, database), user)
        write = leader.send("Write", build_write(database), user)
        calls.append((number, user, database, get, lookup, write))

    written = set()
    for number, user, database, get, lookup, write in calls:
        if not user or USERS[user][1] != database:
            reasons = {await get_reason(call) for call in (get, lookup, write)}
            assert reasons == {"NOT_ALLOWED" if user else "NOT_AUTHENTICATED"}
            continue
        assert read_number((await get).records[0]) == number
        assert read_number((await lookup).matches[0].records[0]) == number
        if user == "eve":
            assert await get_reason(write) == "NOT_ALLOWED"
        else:
            (record,) = (await write).written
            written.add((database, record.cluster, record.position))
    assert len(written) == 2 * PEOPLE


async def test_concurrent_writes_cannot_use_the_session_of_another_user(
    site: ClusterWithUsers, leader: NodeCaller
) -> None:
    """The owner of a session is checked inside a batch, so this fails if a batch runs under the wrong identity."""
    sessions = {}
    for user in ("ada", "bob"):
        sessions[user] = (await leader.send("OpenSession", records_pb2.OpenSessionRequest(), user)).session_id

    calls = []
    for sequence, user, owner in itertools.product(range(1, 21), sessions, sessions):
        request = build_write(USERS[user][1])
        request.session_id = sessions[owner]
        request.sequence = sequence
        calls.append((user == owner, leader.send("Write", request, user)))
    for is_owner, call in calls:
        assert (await get_reason(call) == "OK") == is_owner


async def test_malformed_requests_are_rejected(leader: NodeCaller) -> None:
    for method in METHODS:
        for data in (b"\xff\xff\xff", b"\x1f\x8b compressed", b""):
            assert await get_reason(leader.send(method, data)) in ("INVALID_REQUEST", "NOT_ALLOWED"), (method, data)
        without_request = leader.start_call(method)
        await without_request.done_writing()
        assert await get_reason(without_request) == "INVALID_REQUEST"


async def test_oversized_requests_are_rejected(leader: NodeCaller) -> None:
    assert await get_reason(leader.send("Get", bytes(REQUEST_BYTES + 1))) == "REQUEST_TOO_LARGE"
    empty_operations = b"\x12\x00" * (REQUEST_ELEMENTS + 1)
    assert await get_reason(leader.send("Write", empty_operations)) == "REQUEST_TOO_LARGE"
    assert await leader.send("Write", bytes(MESSAGE_BYTES + 1)).code() is grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_invalid_requests_do_not_affect_concurrent_ones(site: ClusterWithUsers, leader: NodeCaller) -> None:
    unknown_index = LookupRequest(database="north", index_name="missing", keys=[encode_key([1])], limit=1)
    invalid_requests = [
        ("Get", b"\xff"),
        ("Get", site.build_get(max_response_bytes=1)),
        ("Lookup", unknown_index),
        ("Write", WriteRequest(database="north", operations=[records_pb2.Operation()])),
        # The state machine rejects this duplicate key, after the write has entered the log with the others.
        ("Write", build_write(number=0)),
    ]
    reasons_alone = [await get_reason(leader.send(*request)) for request in invalid_requests]
    assert "OK" not in reasons_alone

    valid_calls = []
    invalid_calls = []
    for request in invalid_requests * 4:
        valid_calls += [leader.send(*valid_request) for valid_request in site.build_requests().items()]
        invalid_calls.append(leader.send(*request))
    assert [await get_reason(call) for call in invalid_calls] == reasons_alone * 4
    assert {await get_reason(call) for call in valid_calls} == {"OK"}


async def test_large_result_among_small_ones_is_complete(site: ClusterWithUsers, leader: NodeCaller) -> None:
    numbers = [*range(PEOPLE), PEOPLE, *range(PEOPLE)]
    gets = [leader.send("Get", site.build_get(number)) for number in numbers]
    lookups = [leader.send("Lookup", build_lookup(number)) for number in numbers]
    found_by_id = [(await call).records[0] for call in gets]
    found_by_key = [(await call).matches[0].records[0] for call in lookups]
    assert found_by_id == found_by_key
    assert list(map(read_number, found_by_id)) == numbers
    assert decode_document(found_by_id[PEOPLE].body)["text"] == LARGE_TEXT


async def test_callers_that_never_send_a_request_are_evicted(site: ClusterWithUsers, leader: NodeCaller) -> None:
    silent_calls = [leader.start_call(method) for method in METHODS * 2]
    endings = [asyncio.ensure_future(get_reason(call)) for call in silent_calls]
    await async_until(lambda: sum(ending.done() for ending in endings) >= len(endings) - LATE_REQUESTS)
    assert {ending.result() for ending in endings if ending.done()} == {"SERVER_OVERLOADED"}
    assert leader.count_open_calls() > 0
    assert await get_reason(leader.send("Get", site.build_get(database="south"), "bob")) == "OK"
    for call in silent_calls:
        call.cancel()
    await asyncio.wait(endings)


async def test_request_may_arrive_after_its_call(site: ClusterWithUsers, leader: NodeCaller) -> None:
    call = leader.start_call("Get")
    await async_until(lambda: "late_requests" in read_pool_usage(leader.metrics))
    await call.write(site.build_get(3).SerializeToString())
    await call.done_writing()
    assert read_number((await call).records[0]) == 3


async def test_cancelled_calls_end_without_affecting_concurrent_ones(
    site: ClusterWithUsers, leader: NodeCaller
) -> None:
    earlier_cancellations = leader.count_requests("Write", "CANCELLED")
    with site.pause_followers():
        rounds = [[leader.send(*request) for request in site.build_requests().items()] for _ in range(10)]
        await leader.wait_for_open_calls(10 * len(METHODS))
        for call in itertools.chain(*rounds[::2]):
            call.cancel()
        await leader.wait_for_open_calls(5 * len(METHODS))
    assert {await get_reason(call) for call in itertools.chain(*rounds[1::2])} == {"OK"}
    assert leader.count_requests("Write", "CANCELLED") == earlier_cancellations + 5


async def test_deadline_ends_only_its_own_call(site: ClusterWithUsers, leader: NodeCaller) -> None:
    with site.pause_followers():
        hasty_calls = [leader.start_call("Get", timeout_s=0.5)]
        patient_calls = []
        for method in ("Get", "Lookup", "Write") * 5:
            hasty_calls.append(leader.send(method, site.build_requests()[method], timeout_s=0.5))
            patient_calls.append(leader.send(method, site.build_requests()[method]))
        assert "OK" not in {await get_reason(call) for call in hasty_calls}
        await leader.wait_for_open_calls(len(patient_calls))
    assert {await get_reason(call) for call in patient_calls} == {"OK"}


async def test_handler_knows_the_deadline(site: ClusterWithUsers, leader: NodeCaller) -> None:
    """The node reports the cause shortly before the deadline. gRPC's own error would have no trailing metadata."""
    call = leader.send("Get", site.build_get(min_index=1 << 40), timeout_s=3)
    assert "grpc-status-details-bin" in dict(tuple(await call.trailing_metadata()))


async def test_overload_by_one_user_is_refused_and_others_are_served(
    site: ClusterWithUsers, leader: NodeCaller
) -> None:
    # This read waits for a log index that the cluster never reaches.
    endless_read = site.build_get(min_index=1 << 40)
    calls = [leader.send("Get", endless_read) for _ in range(MAX_REQUESTS)]
    await async_until(lambda: leader.count_open_calls() + sum(call.done() for call in calls) == len(calls), every_s=0.1)

    assert {await get_reason(call) for call in calls if call.done()} == {"NODE_OVERLOADED"}
    for method, request in site.build_requests("south").items():
        assert await get_reason(leader.send(method, request, "bob")) == "OK"
    for call in calls:
        call.cancel()


async def test_follower_forwards_writes_with_the_rights_of_their_caller(
    site: ClusterWithUsers, leader: NodeCaller
) -> None:
    async with NodeCaller(site, site.cluster.followers()[0]) as follower:
        allowed = [follower.send("Write", build_write()) for _ in range(10)]
        forbidden = [follower.send("Write", build_write(), user) for user in ("bob", "eve")]
        duplicate = follower.send("Write", build_write(number=0))
        assert {await get_reason(call) for call in allowed} == {"OK"}
        assert {await get_reason(call) for call in forbidden} == {"NOT_ALLOWED"}
        assert await get_reason(duplicate) == "DUPLICATE_KEY"
        assert dict(tuple(await allowed[0].trailing_metadata()))[LEADER_KEY] == leader.address
        follower.check_transport()
    leader.expected_calls["Write"] += len(allowed) + 1


async def test_node_stops_cleanly_with_calls_in_flight(site: ClusterWithUsers, leader: NodeCaller) -> None:
    endless_calls = [leader.start_call("Write"), leader.send("Get", site.build_get(min_index=1 << 40))]
    writes = {number: build_write(number=number) for number in itertools.islice(_unused_numbers, 20)}
    with site.pause_followers():
        reads = [leader.send("Get", site.build_get()) for _ in range(20)]
        write_calls = [leader.send("Write", request) for request in writes.values()]
        await leader.wait_for_open_calls(len(endless_calls) + len(reads) + len(writes))
        leader.check_transport()
        os.kill(leader.daemon.pid, signal.SIGTERM)

    assert await asyncio.to_thread(leader.daemon.wait, TIMEOUT_S) == 0, leader.daemon.tail()
    assert "stopped" in leader.daemon.tail()
    assert "OK" not in {await get_reason(call) for call in endless_calls}
    # Calls that can finish get the time to do so.
    assert {await get_reason(call) for call in reads} == {"OK"}
    # A write that was not in the log before the leadership transfer is refused, because a node that is stopping does
    # not wait for the next leader. Its caller then knows that it was not applied.
    reasons = {number: await get_reason(call) for number, call in zip(writes, write_calls, strict=True)}
    assert set(reasons.values()) - {"NO_LEADER"} == {"OK"}
    with site.cluster.client() as client:
        stored_numbers = {row["number"] for row in client.database("north").query("SELECT number FROM Person")}
    assert stored_numbers & writes.keys() == {number for number, reason in reasons.items() if reason == "OK"}
