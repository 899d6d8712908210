"""Costly patterns and uncountable requests harm no other user, and a node that is cut off stops trusting tokens."""

import itertools
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import grpc
import pytest

from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client, create
from quiesce.errors import InvalidSchemaChange
from quiesce.rpc.credentials import build_auth_metadata
from quiesce.v1.databases_pb2 import CreateProperty, PropertyDefinition, SchemaChange
from quiesce.v1.records_pb2 import READ_CONSISTENCY_STALE, CombineRequest, GetRequest, OpenViewRequest, WriteRequest
from quiesce.v1.records_pb2_grpc import RecordsStub
from quiesce.v1.users_pb2 import WhoAmIRequest
from quiesce.v1.users_pb2_grpc import UsersStub
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from tests.support.e2e.bystanders import Bystanders
from tests.support.e2e.users import channel_to, refusal

# Each took 15 s to compile.
_WIDE_RANGES = "(?iu)[" + " -\U0010ffff" * 1_360 + "]"


@pytest.fixture(scope="module")
def bystanders(cluster: Cluster) -> Bystanders:
    return Bystanders(cluster)


def declare(client: Client, class_name: str, regexps: list[str]) -> None:
    properties = [
        PropertyDefinition(name=f"p{number}", type="STRING", regexp=text) for number, text in enumerate(regexps)
    ]
    changes = [
        SchemaChange(create_property=CreateProperty(class_name=class_name, property=item)) for item in properties
    ]
    client.raw.alter_schema("attacked", changes)


@pytest.mark.long
@pytest.mark.promise("P13", fault="costly patterns and requests")
def test_costly_patterns_and_uncountable_requests_harm_no_other_user(cluster: Cluster, bystanders: Bystanders) -> None:
    token = bystanders.create_user("attacker", ["developer"], database="attacked")
    stop = threading.Event()
    uncountable = b"\x18" + b"\x80" * 9 + b"\x02" + b"\x12\x00" * 12_000_000
    with bystanders.connect(token) as attacker, channel_to(cluster.members[cluster.leader()]) as leader:
        write: Any = leader.unary_unary("/quiesce.v1.Records/Write")

        def attack() -> None:
            while not stop.wait(0.5):
                with pytest.raises(InvalidSchemaChange, match="steps to compile"):
                    declare(attacker, "E", [_WIDE_RANGES + os.urandom(4).hex() for _ in range(500)])
                with pytest.raises(grpc.RpcError, match="could not decode the request"):
                    write(uncountable, metadata=[("authorization", f"Bearer {token}")], timeout=60)

        with ThreadPoolExecutor(1) as threads:
            attacking = threads.submit(attack)
            try:
                with bystanders.unharmed():
                    declare(attacker, "V", [_WIDE_RANGES + str(number) for number in range(10)])
                    attacker.database("attacked").write([create({"p0": "x0"}, class_name="V")])
            finally:
                stop.set()
            attacking.result()
    for node in cluster.nodes.values():
        node.kill()
        node.start()
    cluster.wait_until_serving()
    with bystanders.connect(token) as attacker:
        attacker.database("attacked").write([create({"p0": "x0"}, class_name="V")])


@pytest.mark.long
def test_node_that_is_cut_off_ends_the_reads_of_users(cluster: Cluster, bystanders: Bystanders) -> None:
    token = bystanders.create_user("leaked", ["reader"], database="secrets")
    metadata = (("authorization", f"Bearer {token}"),)
    node_id = cluster.leader()
    request = OpenViewRequest(database="secrets", consistency=READ_CONSISTENCY_STALE)
    others = [node for other_id, node in cluster.nodes.items() if other_id != node_id]
    with channel_to(cluster.members[node_id]) as channel:
        who_am_i: Any = partial(UsersStub(channel).WhoAmI, metadata=build_auth_metadata(get_daemon_credentials()))
        view: Any = RecordsStub(channel).OpenView(request, metadata=metadata, timeout=120)
        read_in_view = GetRequest(database="secrets", view=next(view).view)
        for node in others:
            node.pause()
        try:
            until(
                lambda: refusal(channel, "/quiesce.v1.Records/Get", token) is grpc.StatusCode.UNAVAILABLE,
                60,
                "the node distrusts the token",
            )
            # The stream stays open during its grace period, but the view returns no records.
            assert view.is_active()
            with pytest.raises(grpc.RpcError, match="no leader"):
                RecordsStub(channel).Get(read_in_view, metadata=metadata, timeout=60)
            with pytest.raises(grpc.RpcError, match="no leader"):
                next(RecordsStub(channel).OpenView(request, metadata=metadata, timeout=60))
            # A coordinator asks in this way.
            with pytest.raises(grpc.RpcError, match="no leader"):
                who_am_i(WhoAmIRequest(token=token, confirmed=True), timeout=60)
            assert who_am_i(WhoAmIRequest(token=token), timeout=60).name == "leaked"
            assert refusal(channel, "/quiesce.v1.Node/GetStatus", token) is None
        finally:
            for node in others:
                node.resume()
        until(
            lambda: refusal(channel, "/quiesce.v1.Records/Get", token) is grpc.StatusCode.INVALID_ARGUMENT,
            60,
            "the node accepts the token again",
        )


@pytest.mark.long
def test_user_cannot_close_the_session_that_another_is_opening(cluster: Cluster, bystanders: Bystanders) -> None:
    metadata = (("authorization", f"Bearer {bystanders.create_user('guesser', ['writer'], database='guessed')}"),)
    victim_token = bystanders.create_user("victim", ["writer"], database="wanted")
    stop = threading.Event()
    with channel_to(cluster.members[cluster.leader()]) as leader:
        records: Any = RecordsStub(leader)

        def close_next_sessions() -> None:
            request = CombineRequest()
            while not stop.is_set():
                index = records.Get(GetRequest(database="guessed"), metadata=metadata, timeout=60).index
                del request.parts[:]
                for guess in itertools.product(range(index + 1, index + 5), range(2)):
                    request.parts.add().write.CopyFrom(
                        WriteRequest(
                            database="guessed",
                            session_id=(guess[0] << 16) + guess[1],
                            sequence=1 << 60,
                            acknowledged_through=(1 << 60) - 1,
                        )
                    )
                list(records.Combine(request, metadata=metadata, timeout=60))

        with ThreadPoolExecutor(3) as threads:
            attacks = [threads.submit(close_next_sessions) for _ in range(3)]
            try:
                for _ in range(30):
                    with bystanders.connect(victim_token) as victim:
                        for _ in range(2):
                            victim.database("wanted").write([create({}, class_name="V")])
            finally:
                stop.set()
            for attack in attacks:
                attack.result()
