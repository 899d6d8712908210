"""Writes without an answer, because the leader hangs: later reads of the same client show the final outcome."""

import asyncio
import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client
from quiesce.client.writes import ClientSession
from quiesce.errors import NotApplied, OutcomeUnknown, SequenceReused, Unavailable
from quiesce.records import create
from quiesce.text import clock_ms
from quiesce.v1 import records_pb2
from quiesce.v1.databases_pb2 import ClassDefinition, SchemaChange
from tests.support.e2e.raw import RawNode, typed

SHOP = "shop"
ROUNDS = 3


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path) as running, running.client() as client:
        client.create_database(SHOP)
        client.raw.alter_schema(SHOP, [SchemaChange(create_class=ClassDefinition(name="Order"))])
        yield running


def stored(client: Client, number: int) -> int:
    """Return the number of orders whose field `n` equals `number`."""
    return sum(order["n"] == number for order in client.database(SHOP).scan(class_name="Order"))


def arrive_late(cluster: Cluster, request: records_pb2.WriteRequest) -> None:
    """Send a duplicate of a request to the leader, as if the network had delayed it."""

    async def send() -> None:
        async with RawNode(cluster.members[cluster.leader()]) as leader:
            with contextlib.suppress(SequenceReused):
                await typed(leader.records.Write(request, timeout=10))

    asyncio.run(send())


def test_read_after_lost_response_shows_final_outcome(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[tuple[int, int]] = []
    allocate_sequence = ClientSession.allocate_sequence

    def record_sequence(session: ClientSession) -> int:
        sent.append((session.session_id, sequence := allocate_sequence(session)))
        return sequence

    monkeypatch.setattr(ClientSession, "allocate_sequence", record_sequence)
    with Client(cluster.addresses, timeout=30) as client, ThreadPoolExecutor(1) as other:
        client.database(SHOP).write([create({"n": 0}, class_name="Order")])
        unknown = 0
        for number in range(1, ROUNDS + 1):
            leader = cluster.nodes[cluster.leader()]
            sent.clear()
            leader.pause()
            # Keep an older write pending, so that the cluster must retain the outcomes of later sequence numbers.
            older = other.submit(client.database(SHOP).write, [create({"n": -number}, class_name="Order")], timeout=30)
            until(lambda: sent, 10, "the older write has its number", 0.001)
            operations = [create({"n": number}, class_name="Order")]
            try:
                client.database(SHOP).write(operations, timeout=0.5)
            except (OutcomeUnknown, Unavailable) as error:
                unknown += isinstance(error, OutcomeUnknown)
            finally:
                leader.resume()
            session_id, sequence = sent[-1]
            request = records_pb2.WriteRequest(
                database=SHOP, operations=operations, session_id=session_id, sequence=sequence
            )
            found = stored(client, number)
            arrive_late(cluster, request)
            assert stored(client, number) == found
            older.result()
            assert stored(client, -number) == 1
        assert unknown, "no answer was lost: the test shows nothing"


@pytest.mark.long
def test_applied_write_is_not_reported_as_unapplied_when_token_expires(cluster: Cluster) -> None:
    followers = [cluster.nodes[node] for node in cluster.followers()]
    with cluster.client() as admin, ThreadPoolExecutor(1) as other:
        admin.users.create("writer", roles=["writer"])
        token = admin.users.create_token("writer", ttl=8).proto
        with Client(cluster.addresses, token=token.token, timeout=60) as client:
            client.database(SHOP).write([create({"n": 0}, class_name="Order")])
            until(lambda: clock_ms() > token.info.expires_ms - 1_000, 30, "the token expires soon")
            for follower in followers:
                follower.pause()
            try:
                write = other.submit(client.database(SHOP).write, [create({"n": 1}, class_name="Order")])
                until(lambda: clock_ms() > token.info.expires_ms + 2_000, 30, "the first attempt has ended")
            finally:
                for follower in followers:
                    follower.resume()
            error = write.exception()
        assert not (isinstance(error, NotApplied) and stored(admin, 1)), error
