"""A call that a follower forwards is treated like a direct one. The callers use plain gRPC, and never retry."""

import asyncio
import base64
import itertools
import json
import os
import socket
import ssl
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message

from dev.harness.cluster import Cluster
from dev.harness.protocol import PUBLIC_PACKAGE, list_methods
from dev.harness.waiting import async_until, until
from quiesce import Client, create, errors
from quiesce.addresses import split_address
from quiesce.client.connections import CLUSTER_ID_KEY, ConnectionPool
from quiesce.rpc import from_rpc_error
from quiesce.rpc.credentials import AUTHORIZATION, BEARER, FORWARDED_FOR, Metadata
from quiesce.rpc.leader_hints import LEADER_KEY
from quiesce.rpc.method import SILENCE_KEY, Idempotency
from quiesce.v1.databases_pb2 import AlterSchemaRequest
from quiesce.v1.node_pb2 import AddNodeRequest
from quiesce.v1.records_pb2 import (
    RECORD_KIND_DOCUMENT,
    CombineRequest,
    GetRequest,
    Operation,
    Put,
    RecordId,
    WriteRequest,
)
from quiesce.v1.users_pb2 import LogInRequest, SetPasswordRequest, UpdateUserRequest
from quiesce_core.server.calls import PROOF_KEY
from quiesce_core.server.forwarding import FORWARDED_KEY, find_public_method
from quiesce_core.server.log_in_delays import FAILURES_WITHOUT_DELAY
from tests.support.e2e.frames import Connection, frame_message
from tests.support.e2e.grpcurl import create_token
from tests.support.e2e.people import DATABASE, contents, make_database, person
from tests.support.e2e.users import channel_to

NODE_SERVICES = ("Audit", "Changes", "Databases", "Node", "Records", "Users")
METHODS = [path for path in list_methods(PUBLIC_PACKAGE) if path.split("/")[1].rpartition(".")[2] in NODE_SERVICES]
# These change only the node that receives them.
LOCAL_CHANGES = {"/quiesce.v1.Node/ReleaseSpace", "/quiesce.v1.Node/ResolveTie"}
WRITE = "/quiesce.v1.Records/Write"
COMBINE = "/quiesce.v1.Records/Combine"
LOG_IN = "/quiesce.v1.Users/LogIn"
PASSWORD = "correct horse"
GUESS = "a wrong guess"
OK = "OK"
# The roles and the databases of each kind of user.
USERS: dict[str, tuple[list[str], list[str]]] = {
    "nobody": ([], []),
    "reader": (["reader"], []),
    "writer": (["writer"], []),
    "operator": (["operator"], []),
    "admin": (["admin"], []),
    "tenant": (["admin"], ["elsewhere"]),
}
_numbers = itertools.count()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as running:
        with running.client() as client:
            make_database(client)
        yield running


@dataclass(frozen=True)
class Answer:
    # OK, or the reason of the error.
    result: str
    responses: list[Any]
    # The address to which the call was forwarded, if any.
    leader: str | None


def find_method(path: str) -> MethodDescriptor:
    method: MethodDescriptor = descriptor_pool.Default().FindMethodByName(path[1:].replace("/", "."))
    return method


def send(channel: grpc.Channel, path: str, request: Message, token: str = "", metadata: Metadata = ()) -> Answer:
    """Make one call. Of a stream other than Combine, read only the first response, because it may never end."""
    method = find_method(path)
    parse = message_factory.GetMessageClass(method.output_type).FromString
    metadata += (("authorization", f"Bearer {token}"),) if token else ()
    stub: Any = channel.unary_stream(path, type(request).SerializeToString, parse)
    call = stub(request, metadata=metadata, timeout=30, wait_for_ready=True)
    result = OK
    responses = []
    try:
        if method.server_streaming and path != COMBINE:
            responses = [next(call)]
            call.cancel()
        else:
            responses = list(call)
    except grpc.RpcError as error:
        result = from_rpc_error(error, addresses="the node").reason
    return Answer(result, responses, dict(call.trailing_metadata() or ()).get(LEADER_KEY))


def build_write(number: int | None = None, **fields: Any) -> WriteRequest:
    number = next(_numbers) if number is None else number
    return WriteRequest(database=DATABASE, operations=[create(person(number), class_name="Person")], **fields)


def build_request(path: str) -> Message:
    """Return a request that is valid enough to reach the leader, but that does not disturb the cluster."""
    if path == WRITE:
        return build_write()
    if path == COMBINE:
        # A `put` needs more rights than its method, and is audited.
        put = Put(cluster=999, kind=RECORD_KIND_DOCUMENT, body=b"{}")
        writes = (build_write(), WriteRequest(database=DATABASE, operations=[Operation(put=put)]))
        return CombineRequest(parts=[CombineRequest.Part(write=write) for write in writes])

    request_type = find_method(path).input_type
    request: Message = message_factory.GetMessageClass(request_type)()
    name = f"name{next(_numbers)}"
    values = {"database": "absent", "name": name, "user": name, "node_id": 99, "to_node_id": 99, "ttl_ms": 60_000}
    for field in request_type.fields:
        if field.name in values and field.message_type is None:
            setattr(request, field.name, values[field.name])
    if isinstance(request, AddNodeRequest):
        # This id is taken.
        request.node_id = 1
    if isinstance(request, AlterSchemaRequest):
        request.changes.add().create_class.name = "Absent"
    if isinstance(request, UpdateUserRequest):
        request.fields.paths.append("locked")
    return request


def list_results(answer: Answer, path: str) -> list[str]:
    if path != COMBINE or answer.result != OK:
        return [answer.result]
    parts = sorted((part for response in answer.responses for part in response.parts), key=lambda part: part.place)
    return [part.error.reason or OK for part in parts]


@pytest.mark.long
@pytest.mark.promise("P28", fault="every method is called through a follower, by users with too few rights")
def test_forwarded_call_has_the_rights_and_the_audit_entry_of_a_direct_one(cluster: Cluster) -> None:
    leader = cluster.members[cluster.leader()]
    addresses = {"direct": leader, "forwarded": cluster.members[cluster.followers()[0]]}
    forwarded_methods = set()
    with ExitStack() as stack:
        client = stack.enter_context(cluster.client())
        channels = {route: stack.enter_context(channel_to(address)) for route, address in addresses.items()}
        for kind, (roles, databases) in USERS.items():
            tokens = {}
            for route in addresses:
                client.users.create(f"{kind}-{route}", roles=roles, databases=databases)
                tokens[route] = client.users.create_token(f"{kind}-{route}").token
            # A login ignores the token, and takes a third of a second.
            for path in (path for path in METHODS if path != LOG_IN or kind == "nobody"):
                direct, forwarded = (
                    send(channels[route], path, build_request(path), tokens[route]) for route in tokens
                )
                assert list_results(forwarded, path) == list_results(direct, path), (kind, path)
                assert direct.leader is None
                assert forwarded.leader in (None, leader)
                if forwarded.leader:
                    forwarded_methods.add(path)

        # Each node sends its entries in order, so the log is complete once it has this last refusal from both.
        last_token = create_token(cluster, "last", "reader")
        for route, path in zip(addresses, ("/quiesce.v1.Users/List", "/quiesce.v1.Users/Delete"), strict=True):
            assert send(channels[route], path, build_request(path), last_token).result == errors.NotAllowed.reason
        until(lambda: sum(entry.user == "last" for entry in client.audit.list_entries()) == 2, 30, "the audit log")
        audited: dict[str, Counter[tuple[str, str, str]]] = {route: Counter() for route in addresses}
        for entry in client.audit.list_entries():
            kind, _, route = entry.user.partition("-")
            if kind in USERS:
                audited[route][kind, entry.call, entry.result] += entry.proto.count

    assert audited["forwarded"] == audited["direct"]
    assert audited["forwarded"]["admin", "Users/Create", OK] == 1
    changes = {path for path in METHODS if is_change(path)}
    assert forwarded_methods == (changes - LOCAL_CHANGES) | {"/quiesce.v1.Users/List"}


def is_change(path: str) -> bool:
    method = find_public_method(path)
    return method is not None and method.idempotency is not Idempotency.READ_ONLY


def test_follower_reads_itself_and_forwards_the_writes_of_a_batch(cluster: Cluster) -> None:
    token = create_token(cluster, "batcher", "writer")
    number = next(_numbers)
    large = WriteRequest(database=DATABASE, operations=[create(person(-1, text="x" * 20_000), class_name="Person")])
    parts = [
        CombineRequest.Part(get=GetRequest(database="absent", ids=[RecordId(cluster=1)])),
        CombineRequest.Part(write=WriteRequest(database=DATABASE)),
        CombineRequest.Part(write=large),
        CombineRequest.Part(write=build_write(number)),
        CombineRequest.Part(write=build_write(number)),
    ]
    with channel_to(cluster.members[cluster.followers()[0]]) as follower:
        answer = send(follower, COMBINE, CombineRequest(parts=parts), token)

    assert list_results(answer, COMBINE) == ["UNKNOWN_DATABASE", "INVALID_REQUEST", OK, OK, "DUPLICATE_KEY"]


def test_session_applies_a_write_once_through_any_node(cluster: Cluster) -> None:
    token = create_token(cluster, "repeater", "writer")
    path = "/quiesce.v1.Records/OpenSession"
    with ExitStack() as stack:
        channels = [stack.enter_context(channel_to(address)) for address in cluster.members.values()]
        [session] = send(channels[0], path, build_request(path), token).responses
        write = build_write(session_id=session.session_id, sequence=1)
        answers = [send(channel, WRITE, write, token) for channel in channels]

    assert [answer.result for answer in answers] == [OK] * 3
    assert answers[0].responses[0].written == answers[1].responses[0].written == answers[2].responses[0].written


def test_follower_forwards_neither_twice_nor_for_another_cluster(cluster: Cluster) -> None:
    token = create_token(cluster, "hopper", "admin")
    with cluster.client() as client, channel_to(cluster.members[cluster.followers()[0]]) as follower:
        before = contents(client)
        for path in (WRITE, COMBINE, "/quiesce.v1.Users/Create"):
            for key, error in ((FORWARDED_KEY, errors.NotLeader), (CLUSTER_ID_KEY, errors.WrongCluster)):
                answer = send(follower, path, build_request(path), token, ((key, "1"),))
                assert set(list_results(answer, path)) == {error.reason}, (path, key)
        assert contents(client) == before


@contextmanager
def connect_from(source_host: str, address: str) -> Iterator[grpc.Channel]:
    """Open a channel through a relay, because gRPC cannot choose its own source address."""

    def copy_bytes(source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 16):
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def relay() -> None:
        incoming, _ = listener.accept()
        with incoming, socket.create_connection(split_address(address), source_address=(source_host, 0)) as outgoing:
            requests = threading.Thread(target=copy_bytes, args=(incoming, outgoing))
            requests.start()
            copy_bytes(outgoing, incoming)
            requests.join()

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as threads:
        listener.settimeout(30)
        threads.submit(relay)
        with channel_to(f"127.0.0.1:{listener.getsockname()[1]}") as channel:
            yield channel


@pytest.mark.long
@pytest.mark.promise("P28", fault="passwords are guessed through every node")
def test_nodes_share_one_allowance_of_guesses_that_locks_out_nobody_else(cluster: Cluster) -> None:
    with cluster.client() as client:
        client.users.create("victim", password=PASSWORD)
    leader = cluster.members[cluster.leader()]
    follower = cluster.members[cluster.followers()[0]]
    guess = LogInRequest(name="victim", password=GUESS)
    with ExitStack() as stack:
        attacker = [stack.enter_context(connect_from("127.0.0.66", address)) for address in (follower, leader)]
        # If each route had its own allowance, all of these would be checked.
        results = (send(channel, LOG_IN, guess).result for channel in attacker * (FAILURES_WITHOUT_DELAY + 1))
        assert errors.TooManyLogIns.reason in results

        # Guesses that claim to be forwarded for the victim's address still count against the attacker's.
        for number in range(FAILURES_WITHOUT_DELAY + 1):
            forged = ((FORWARDED_KEY, "1"), (FORWARDED_FOR, "127.0.0.77"), (PROOF_KEY, f"made.up.{number}"))
            assert send(attacker[-1], LOG_IN, guess, metadata=forged).result == errors.LogInFailed.reason
        victim = stack.enter_context(connect_from("127.0.0.77", follower))
        assert send(victim, LOG_IN, LogInRequest(name="victim", password=PASSWORD)).result == OK


def build_malformed_tokens() -> list[str]:
    """Return daemon tokens whose headers make the libraries raise unusual errors."""
    certificate = ssl.PEM_cert_to_DER_cert(Path(os.environ["QUIESCE_CA"]).read_text())
    # In DER, these bytes are the version field of an X.509 v3 certificate.
    invalid_version = certificate.replace(b"\xa0\x03\x02\x01\x02", b"\xa0\x03\x02\x01\x09")
    headers = (
        json.dumps({"alg": "ES256", "x5c": [base64.b64encode(invalid_version).decode()]}),
        json.dumps({"alg": "ES256", "crit": ["\ud800"]}),
        "[" * 5_000,
    )
    return [base64.urlsafe_b64encode(header.encode()).decode().rstrip("=") + ".e30.AAAA" for header in headers]


@pytest.mark.long
async def test_malformed_headers_cause_no_unexpected_error(cluster: Cluster) -> None:
    keys = (AUTHORIZATION, FORWARDED_FOR, PROOF_KEY, FORWARDED_KEY, SILENCE_KEY, CLUSTER_ID_KEY)
    # The surrogate becomes a byte that is not valid UTF-8.
    values = ("", "\x01", "a\nb", "\x00.\x00.\x00", "é.é.é", "²", "\udcff", "x" * 20_000, *build_malformed_tokens())
    follower = cluster.members[cluster.followers()[0]]
    # After a few failures, logins for this name are refused without hashing the password.
    request = frame_message(LogInRequest(name="nobody-has-this-name", password=GUESS).SerializeToString())
    targets = [(follower, LOG_IN), (follower, WRITE), (cluster.coordinator_address, "/quiesce.v1.Backups/Preview")]
    for address, method in targets:
        async with Connection(address, ca=os.environ["QUIESCE_CA"]) as connection:
            for key, prefix, value in itertools.product(keys, ("", BEARER), values):
                stream = connection.call(method, metadata={FORWARDED_FOR: "192.0.2.1", key: prefix + value})
                await connection.send(stream, request, end=True)
                await connection.end_of(stream, 60)
            assert not connection.closed

    for daemon in (*cluster.nodes.values(), cluster.coordinator):
        assert "Traceback" not in daemon.log.read_text(errors="replace"), daemon.tail(60)


def test_only_the_leader_checks_an_old_password(cluster: Cluster) -> None:
    with cluster.client() as client:
        client.users.create("robbed", password=PASSWORD)
        token = client.users.create_token("robbed").token
    guess = SetPasswordRequest(name="robbed", old_password=GUESS, password=PASSWORD)
    with channel_to(cluster.members[cluster.followers()[0]]) as follower:
        forwarded = send(follower, "/quiesce.v1.Users/SetPassword", guess, token)
        refused = send(follower, "/quiesce.v1.Users/SetPassword", guess, token, ((FORWARDED_KEY, "1"),))

    assert (forwarded.result, forwarded.leader) == (errors.LogInFailed.reason, cluster.members[cluster.leader()])
    assert refused.result == errors.NotLeader.reason


@pytest.mark.parametrize("concurrent_writes", [1, 8])
async def test_client_learns_the_leader_from_a_forwarded_write(cluster: Cluster, concurrent_writes: int) -> None:
    leader = cluster.members[await asyncio.to_thread(cluster.leader)]
    follower = next(address for address in cluster.members.values() if address != leader)
    hints = []
    async with ConnectionPool(cluster.credentials, on_forwarded=lambda *hint: hints.append(hint)) as connections:
        for address in (leader, follower):
            # Concurrent writes share a Combine call.
            writes = [build_write() for _ in range(concurrent_writes)]
            await asyncio.gather(
                *(
                    connections.send_unary(
                        connections.get_connection(address), lambda node: node.write, write, "write", 30
                    )
                    for write in writes
                )
            )
        await async_until(lambda: hints)

    assert hints == [(follower, leader)]


@pytest.mark.promise("P28", fault="the leadership is transferred again and again")
def test_writes_without_a_session_survive_leadership_transfers(cluster: Cluster) -> None:
    """A backup may transfer the leadership, so neither the old nor the new leader may fail a call because of it."""
    token = create_token(cluster, "steady", "writer")
    stop = threading.Event()

    def write_until_stopped(address: str, path: str) -> list[str]:
        results = []
        with channel_to(address) as channel:
            while not stop.is_set():
                write = build_write()
                request = write if path == WRITE else CombineRequest(parts=[CombineRequest.Part(write=write)])
                results += list_results(send(channel, path, request, token), path)
        return results

    def wait_for_writes(client: Client) -> None:
        target = len(contents(client)) + 30
        until(lambda: len(contents(client)) >= target, 30, "the writers make progress")

    with cluster.client() as client, ThreadPoolExecutor(6) as threads:
        records_before = len(contents(client))
        routes = itertools.product(cluster.members.values(), (WRITE, COMBINE))
        writers = [threads.submit(write_until_stopped, address, path) for address, path in routes]
        try:
            for _ in range(3):
                wait_for_writes(client)
                client.admin.transfer_leadership(cluster.followers()[0])
        finally:
            stop.set()
        results = [result for writer in writers for result in writer.result()]

        assert set(results) == {OK}
        assert len(contents(client)) == records_before + len(results)
