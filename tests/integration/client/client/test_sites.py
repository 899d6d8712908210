"""A client with the addresses of several clusters: which one it chooses, and how failover affects its calls."""

import asyncio
import contextlib
from itertools import permutations
from typing import Any

import pytest

from dev.harness.waiting import async_until
from quiesce import RID, AsyncClient, Client, create
from quiesce.client import sites
from quiesce.errors import (
    ClusterReplaced,
    FailedAfterChange,
    NoAnswer,
    OutcomeUnknown,
    PartlyApplied,
    ReadOnlyCluster,
    TransactionAborted,
)
from quiesce.v1.node_pb2 import MemberList
from quiesce.v1.records_pb2 import WriteResponse
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Ancestor, Takeover
from tests.support.cluster import InProcessCluster
from tests.support.nodes import entries
from tests.support.nodes.changes import set_change_log
from tests.support.nodes.standby import demote

pytestmark = pytest.mark.promise("P21")
WRITE = [create({}, class_name="P")]


def describe(cluster_id: str, replaced: str = "", restored: str = "", **fields: Any) -> MemberList:
    """Return the answer of a cluster. Each letter is the id of an ancestor."""
    defaults: dict[str, Any] = {"leader_id": 1, "members": [{"address": cluster_id}]}
    answer = MemberList(cluster_id=cluster_id, **defaults | fields)
    for ancestor in restored + replaced:
        answer.ancestors.add(cluster_id=ancestor, takeover={} if ancestor in replaced else None)
    return answer


A = describe("A")
B = describe("B", "A")
C = describe("C", "BA")
DEMOTED = describe("A", demoted=True)
STANDBY = describe("B", restored="A", standby=True, primary_id="A")
TRIAL = describe("T", restored="A")


@pytest.mark.parametrize(
    ("clusters", "expected"),
    [
        pytest.param([A, STANDBY, TRIAL], "A", id="primary"),
        pytest.param([DEMOTED, STANDBY, TRIAL], "A", id="during a switchover"),
        pytest.param([A, B, C], "C", id="unfenced old primaries"),
        pytest.param([B, TRIAL], "B", id="trial of the old primary"),
        pytest.param([STANDBY, describe("R", restored="A")], "R", id="restored primary"),
        pytest.param([describe("A", leader_id=0), describe("S", restored="A", members=A.members)], "S", id="salvage"),
    ],
)
def test_first_cluster_does_not_depend_on_the_order(clusters: list[MemberList], expected: str) -> None:
    assert {sites.choose_first_cluster(order).cluster_id for order in permutations(clusters)} == {expected}


@pytest.mark.parametrize(
    ("current_id", "clusters", "expected"),
    [
        pytest.param("A", [A, B], B, id="unfenced"),
        pytest.param("A", [C], C, id="two promotions"),
        pytest.param("A", [DEMOTED, STANDBY, TRIAL], None, id="not promoted"),
        pytest.param("A", [describe("T", "A", restored="B")], None, id="trial of the successor"),
        pytest.param("B", [A], None, id="ancestor"),
        pytest.param("B", [describe("D", "A")], None, id="sibling"),
        pytest.param(
            "B", [A, describe("B", restored="A", standby=True, primary_id="A", leader_id=0)], None, id="isolated node"
        ),
        pytest.param("B", [A, STANDBY], A, id="began on the standby"),
        pytest.param("T", [A, describe("T", restored="A", standby=True)], None, id="began on a staging standby"),
    ],
)
def test_client_moves_only_along_promotions(
    current_id: str, clusters: list[MemberList], expected: MemberList | None
) -> None:
    assert sites.choose_next_cluster(current_id, clusters) == expected


class TwoSites:
    """Two clusters with the same schema. The successor is unreachable until `promote`."""

    def __init__(self) -> None:
        self.old = InProcessCluster()
        self.new = InProcessCluster()
        self.new.lineage = Lineage("c2", "c1", (Ancestor("c1", 1, takeover=Takeover("c1", "c1", 1, 0, 0)),))
        self.new.listeners[1].is_reachable = False
        self.addresses = [self.old.addresses, self.new.addresses]
        for cluster in (self.old, self.new):
            cluster.apply(entries.new_database("d"), entries.alter(entries.new_class("P"), database="d"))
            cluster.apply(set_change_log())

    def promote(self) -> None:
        self.new.listeners[1].is_reachable = True

    def switch_over(self) -> None:
        self.old.apply(demote("c2"))
        self.promote()

    def fail_over(self) -> None:
        self.old.listeners[1].is_reachable = False
        self.promote()

    def connect(self, **options: Any) -> AsyncClient:
        return AsyncClient(self.addresses, insecure=True, **options)

    def count_records(self) -> list[int]:
        return [len(cluster.databases["d"].records) for cluster in (self.old, self.new)]


@pytest.fixture
def two() -> TwoSites:
    return TwoSites()


@pytest.mark.parametrize("event", ["switch_over", "fail_over"])
async def test_calls_that_were_not_applied_continue_on_the_new_primary(two: TwoSites, event: str) -> None:
    async with two.connect() as client:
        database = client.database("d")
        for _ in range(20):
            written = await database.write(WRITE)
        getattr(two, event)()
        writes = [database.write(WRITE) for _ in range(5)]
        await asyncio.gather(*writes, database.create_class("Q"), database.get([]))
        await database.get([], stale=True, min_index=written.log_index)
    assert two.count_records() == [20, 5]


async def test_write_without_an_answer_is_not_resent(two: TwoSites) -> None:
    def lose_site(response: object) -> None:
        if isinstance(response, WriteResponse):
            two.fail_over()
            raise OutcomeUnknown(detail="lost")

    two.old.listeners[1].on_response = lose_site
    async with two.connect() as client:
        with pytest.raises(OutcomeUnknown):
            await client.database("d").write(WRITE)
        assert two.count_records() == [1, 0]
        await client.database("d").write(WRITE)
    assert two.count_records() == [1, 1]


async def test_write_waits_for_the_end_of_a_demotion(two: TwoSites) -> None:
    async with two.connect() as client:
        database = client.database("d")
        await database.write(WRITE)
        demoted = two.old.apply(demote())
        waiting = asyncio.create_task(database.write(WRITE))
        with pytest.raises(ReadOnlyCluster):
            await database.write(WRITE, timeout=1)
        two.old.apply(entries.command(change_role={"cancel_demotion": demoted.replication}))
        await waiting
    assert two.count_records() == [2, 0]


async def test_administration_stays_with_its_cluster(two: TwoSites) -> None:
    async with two.connect() as client, two.connect(follow_primary=False) as pinned:
        await client.database("d").get([])
        await pinned.database("d").get([])
        two.fail_over()
        with pytest.raises(ClusterReplaced):
            await client.admin.hold_level(True)
        with pytest.raises(NoAnswer):
            await pinned.database("d").get([], timeout=0.5)


async def test_watch_leaves_an_unfenced_primary(two: TwoSites, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sites, "SEARCH_INTERVAL_S", 0.05)
    async with two.connect() as client, contextlib.aclosing(client.database("d").watch(progress=True)) as events:
        token = (await anext(events)).token
        two.promote()
        await async_until(lambda: client.cluster_id == "c2")
        with pytest.raises(ClusterReplaced):
            await anext(events)
        with pytest.raises(ClusterReplaced):
            await anext(client.database("d").watch(after=token))


async def test_replaced_cluster_refuses_reads_and_ends_watches_after_the_last_write(two: TwoSites) -> None:
    async with two.old.connect() as client:
        database = client.database("d")
        scan = database.scan()
        assert not [record async for record in scan]
        [written] = await database.write(WRITE)
        two.switch_over()
        events = database.watch(after=scan.watch_token)
        assert (await anext(events)).records[0].rid == written.rid
        results = await asyncio.gather(
            anext(events),
            database.get([written.rid]),
            database.get([RID(0, 0)]),
            database.lookup("P.n", [[1]]),
            client.raw.get_definition("d"),
            client.raw.list_databases(),
            anext(database.scan()),
            anext(database.query("SELECT FROM P")),
            return_exceptions=True,
        )
        assert {type(result) for result in results} == {ClusterReplaced}
        assert await database.get([written.rid], stale=True)


@pytest.mark.parametrize("statement", ["INSERT INTO P SET n = 1", "BEGIN; INSERT INTO P SET n = 1; COMMIT"])
async def test_refused_statement_runs_again(two: TwoSites, statement: str) -> None:
    async with two.connect() as client:
        await client.database("d").get([])
        two.old.apply(demote())
        two.promote()
        await client.database("d").command(statement)
    assert two.count_records() == [0, 1]


def test_transaction_does_not_commit_on_another_cluster(two: TwoSites) -> None:
    with Client(two.addresses, insecure=True) as client, contextlib.ExitStack() as block:
        block.enter_context(client.database("d").transaction()).command("INSERT INTO P SET n = 1")
        two.switch_over()
        with pytest.raises(TransactionAborted):
            block.close()
    assert two.count_records() == [0, 0]


async def test_statement_does_not_continue_after_batches_that_may_be_lost(two: TwoSites) -> None:
    def switch_after_first_batch(response: object) -> None:
        if isinstance(response, WriteResponse):
            two.switch_over()

    for cluster in (two.old, two.new):
        cluster.apply(entries.write(*WRITE * 600, database="d"))
    two.old.listeners[1].on_response = switch_after_first_batch
    async with two.connect() as client:
        with pytest.raises(PartlyApplied):
            await client.database("d").command("DELETE FROM P")
    assert two.count_records() == [100, 600]


async def test_script_does_not_continue_after_a_statement_that_may_be_lost(two: TwoSites) -> None:
    def switch_after_first_write(response: object) -> None:
        if isinstance(response, WriteResponse):
            two.switch_over()

    two.old.listeners[1].on_response = switch_after_first_write
    async with two.connect() as client:
        with pytest.raises(FailedAfterChange):
            await client.database("d").command("LET first = INSERT INTO P SET n = 1; INSERT INTO P SET n = 2")
    assert two.count_records() == [1, 0]


async def test_watch_delivers_no_late_write_of_an_unfenced_primary(
    two: TwoSites, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sites, "SEARCH_INTERVAL_S", 0.05)
    async with two.connect() as client, contextlib.aclosing(client.database("d").watch(progress=True)) as events:
        await anext(events)
        two.promote()
        two.old.apply(entries.write(*WRITE, database="d"))
        await async_until(lambda: client.cluster_id == "c2")
        with pytest.raises(ClusterReplaced):
            await anext(events)
