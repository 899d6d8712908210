"""The client routes and retries requests around faulty nodes, and never applies a write twice."""

import asyncio
import signal
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import Random
from typing import Any
from unittest.mock import Mock

import grpc
import pytest
from grpc.aio import AioRpcError, Metadata
from grpc_health.v1 import health_pb2_grpc

from dev.harness.waiting import async_until
from quiesce.client import AsyncClient, AsyncCoordinator, Client, discovery, writes
from quiesce.client import calls as calls_module
from quiesce.client import connections as connections_module
from quiesce.client.calls import MAX_READ_DELAY_S
from quiesce.client.connections import ConnectionPool
from quiesce.client.loop_thread import LoopThread, run_coroutine
from quiesce.client.results import WriteResult
from quiesce.errors import (
    AwaitingRestore,
    BatchTooLarge,
    ClientClosed,
    ClusterAwaitsRestore,
    CoordinatorNotLeader,
    DeadlineExceeded,
    EarlierWriteOpen,
    InvalidRequest,
    InvalidSchemaChange,
    NoAnswer,
    NodeOverloaded,
    NoLeader,
    NotApplied,
    OutcomeForgotten,
    OutcomeUnknown,
    OutOfService,
    QuiesceError,
    RecordTooLarge,
    SequenceReused,
    ServerOverloaded,
    SessionExpired,
    StaleVersion,
    Unavailable,
    WrongCluster,
)
from quiesce.limits import RECORD_BYTES
from quiesce.records import RID, create
from quiesce.v1 import jobs_pb2, jobs_pb2_grpc, node_pb2, policies_pb2, policies_pb2_grpc, records_pb2
from quiesce_core.server.server import RpcServer
from tests.support.client.scripted_servers import (
    Fault,
    NodeService,
    ScriptedServers,
    discover_routes,
    drop_response,
    freeze,
    hang,
    refuse,
)
from tests.support.sampling import examples

pytestmark = pytest.mark.extended

WRITE = [create({"a": 1}, class_name="P")]


def calls(cluster: ScriptedServers, method: str) -> list[int]:
    return [node.calls.count(method) for node in cluster.nodes]


async def test_finds_the_members_and_spreads_reads(cluster: ScriptedServers, client: AsyncClient) -> None:
    for _ in range(9):
        assert list(await client.database("d").get([RID(9, 1)])) == [RID(9, 1)]
    assert calls(cluster, "Get") == [3, 3, 3]
    assert client.cluster_id == "c1"


async def test_unreachable_seed_does_not_delay_discovery(
    cluster: ScriptedServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The probe of the first node neither completes nor times out, so a client that waited for it would fail."""
    monkeypatch.setattr(connections_module, "PROBE_TIMEOUT_S", 3_600)
    cluster.nodes[0].before["ListMembers"] = [hang(3_600)]
    async with AsyncClient(["127.0.0.1:1", *cluster.addresses]) as client:
        await client.database("d").get([])
        assert client.cluster_id == cluster.cluster_id


async def test_writes_go_to_the_leader_and_follow_it(cluster: ScriptedServers, client: AsyncClient) -> None:
    await client.database("d").write(WRITE)
    cluster.leader_id = 3
    await client.database("d").write(WRITE)
    assert calls(cluster, "Write") == [2, 0, 1]
    assert len(cluster.applied) == 2


async def test_reads_avoid_drained_node_until_it_serves_again(cluster: ScriptedServers, client: AsyncClient) -> None:
    await discover_routes(cluster, client)
    drained = cluster.nodes[1]
    error = OutOfService(node_id=2, detail="backup", others="1, 3")
    drained.before["Get"] = [refuse(error) for _ in range(100)]
    drained.serving = node_pb2.SERVING_STATE_DRAINED
    for _ in range(30):
        await client.database("d").get([])
    assert calls(cluster, "Get")[1] == 1
    drained.serving = node_pb2.SERVING_STATE_SERVING
    drained.before["Get"] = []

    async def read_reaches_the_node() -> bool:
        await client.database("d").get([])
        return calls(cluster, "Get")[1] > 1

    await async_until(read_reaches_the_node)


@pytest.mark.parametrize("fault", [refuse(NoLeader()), hang(1.2 * MAX_READ_DELAY_S)], ids=["no leader", "slow answer"])
async def test_serving_node_is_avoided_while_its_reads_are_late(
    cluster: ScriptedServers, client: AsyncClient, fault: Fault
) -> None:
    lagging = cluster.nodes[1]
    lagging.before["Get"] = [fault]
    lagging.read_delay_ms = 60_000

    async def read_and_count(method: str) -> int:
        await client.database("d").get([])
        return lagging.calls.count(method)

    async def was_probed(times: int) -> bool:
        return await read_and_count("GetStatus") >= times

    async def is_used_again() -> bool:
        return await read_and_count("Get") > reads_before

    await async_until(lambda: was_probed(2))
    reads_before = lagging.calls.count("Get")
    await async_until(lambda: was_probed(4))
    assert lagging.calls.count("Get") == reads_before
    lagging.read_delay_ms = 0
    await async_until(is_used_again)


async def test_write_with_lost_response_is_retried_and_applied_once(
    cluster: ScriptedServers, client: AsyncClient
) -> None:
    cluster.nodes[0].after["Write"] = [drop_response(), freeze, drop_response()]
    first = await client.database("d").write(WRITE)
    assert len(first) == len(cluster.applied) == 1
    await client.database("d").write(WRITE)
    assert [sequence for _, sequence in cluster.applied] == [1, 2]


async def test_hung_node_does_not_use_up_call_timeout(cluster: ScriptedServers, client: AsyncClient) -> None:
    await discover_routes(cluster, client)
    for node in cluster.nodes[:2]:
        node.before["Get"] = [hang() for _ in range(20)]
        node.before["GetStatus"] = [hang() for _ in range(20)]
    for _ in range(10):
        await client.database("d").get([])
    # Each hung node is tried once, and is then avoided.
    assert calls(cluster, "Get") == [1, 1, 10]


async def test_call_fails_over_from_dead_node(cluster: ScriptedServers, client: AsyncClient) -> None:
    await client.database("d").get([])
    await cluster.nodes[1].stop()
    for _ in range(10):
        await client.database("d").get([])


async def test_permanent_error_is_not_retried(cluster: ScriptedServers, client: AsyncClient) -> None:
    cluster.nodes[0].before["Write"] = [refuse(StaleVersion(rid="#1:1", actual=2, expected=1))]
    with pytest.raises(StaleVersion, match="version 2, not 1"):
        await client.database("d").write(WRITE)
    assert calls(cluster, "Write") == [1, 0, 0]


@pytest.mark.parametrize("method", ["ListMembers", "Get"])
async def test_call_fails_at_once_only_if_all_nodes_await_a_restore(
    cluster: ScriptedServers, client: AsyncClient, method: str
) -> None:
    for node in cluster.nodes:
        node.before[method] = [refuse(AwaitingRestore(node_id=1)) for _ in range(100)]
    with pytest.raises(ClusterAwaitsRestore, match="quiesce restore --at end"):
        await client.database("d").get([])
    cluster.nodes[0].before[method] = []
    await client.database("d").get([])


async def test_overloaded_call_is_retried(cluster: ScriptedServers, client: AsyncClient) -> None:
    cluster.nodes[0].before["Write"] = [refuse(NodeOverloaded(node_id=1, detail="busy", retry_ms=20)) for _ in range(3)]
    await client.database("d").write(WRITE)
    assert calls(cluster, "Write") == [4, 0, 0]


async def test_cluster_without_leader_raises_no_leader(cluster: ScriptedServers) -> None:
    cluster.leader_id = 0
    for node in cluster.nodes:
        node.before["OpenSession"] = [refuse(NoLeader()) for _ in range(100)]
    async with AsyncClient(cluster.addresses, timeout=6) as client:
        with pytest.raises(NoLeader):
            await client.database("d").write(WRITE)


async def test_call_fails_if_no_node_is_reachable() -> None:
    async with AsyncClient(["127.0.0.1:1"], timeout=3) as client:
        with pytest.raises(Unavailable, match=r"within 3 s: Connection refused"):
            await client.database("d").get([])


async def test_unsettled_write_raises_outcome_unknown(cluster: ScriptedServers) -> None:
    async with AsyncClient(cluster.addresses, timeout=0.6) as client:
        await client.database("d").write(WRITE, timeout=30)
        for node in cluster.nodes:
            node.after["Write"] = [drop_response() for _ in range(100)]
        with pytest.raises(OutcomeUnknown):
            await client.database("d").write(WRITE)


async def test_slow_read_times_out(cluster: ScriptedServers) -> None:
    for node in cluster.nodes:
        node.before["Get"] = [hang() for _ in range(100)]
    async with AsyncClient(cluster.addresses, timeout=0.3) as client:
        with pytest.raises(DeadlineExceeded):
            await client.database("d").get([])


async def test_expired_session_is_replaced_if_write_was_not_applied(cluster: ScriptedServers) -> None:
    # Use long timeouts for busy machines, because an attempt that times out may have been applied.
    async with AsyncClient(cluster.addresses, timeout=60) as client:
        await client.database("d").write(WRITE)
        cluster.expire_sessions()
        await asyncio.gather(*(client.database("d").write(WRITE) for _ in range(20)))
    assert len(cluster.applied) == len(set(cluster.applied)) == 21
    assert cluster.opened_sessions == 2


async def test_expired_session_after_lost_response_raises_outcome_unknown(
    cluster: ScriptedServers, client: AsyncClient
) -> None:
    cluster.nodes[0].after["Write"] = [drop_response()]
    cluster.nodes[0].before["Write"] = [hang(0), refuse(SessionExpired(session_id=1))]
    with pytest.raises(OutcomeUnknown):
        await client.database("d").write(WRITE)


async def test_many_writes_in_flight_are_each_applied_once(cluster: ScriptedServers) -> None:
    cluster.nodes[0].after["Write"] = [drop_response() if n % 3 == 0 else hang(0) for n in range(200)]
    # Long timeouts tolerate a busy machine. They cost no time, because these responses are dropped, not delayed.
    async with AsyncClient(cluster.addresses, timeout=60) as client:
        await asyncio.gather(*(client.database("d").write(WRITE) for _ in range(300)))
        assert sorted(sequence for _, sequence in cluster.applied) == list(range(1, 301))
        assert cluster.opened_sessions == 1
        # The next write acknowledges all earlier responses.
        await client.database("d").write(WRITE)
    assert cluster.last_write.acknowledged_through == 300


async def test_non_idempotent_change_is_not_retried_after_lost_response(
    cluster: ScriptedServers, client: AsyncClient
) -> None:
    cluster.nodes[0].after["Drop"] = [drop_response()]
    with pytest.raises(OutcomeUnknown):
        await client.drop_database("d")
    assert calls(cluster, "Drop") == [1, 0, 0]


async def test_create_database_is_retried_with_same_request_id(cluster: ScriptedServers, client: AsyncClient) -> None:
    cluster.nodes[0].after["Create"] = [drop_response()]
    assert (await client.raw.create_database("d")).request_id
    assert calls(cluster, "Create")[0] == 2


CREATIONS: list[tuple[str, dict[str, Any], dict[str, Any]]] = [
    ("create_class", {"name": "Person", "extends": "v", "properties": {"name": "string"}}, {"abstract": True}),
    ("create_class", {"name": "Person", "properties": {"name": "STRING"}}, {"properties": {"name": "DATE"}}),
    ("create_class", {"name": "Person", "extends": ["V", "E"]}, {"extends": "V"}),
    ("create_property", {"class_name": "V", "name": "born", "type": "date"}, {"mandatory": True}),
    ("create_index", {"class_name": "v", "fields": ["name"], "unique": True}, {"unique": False}),
    ("create_index", {"class_name": "V", "fields": ["a", "b"], "name": "both"}, {"fields": ["b", "a"]}),
]


@pytest.mark.parametrize(("method", "given", "other"), CREATIONS)
async def test_schema_creation_is_idempotent_and_never_replaces_definition(
    cluster: ScriptedServers, client: AsyncClient, method: str, given: dict[str, Any], other: dict[str, Any]
) -> None:
    cluster.nodes[0].after["AlterSchema"] = [drop_response()]
    await getattr(client.database("d"), method)(**given)
    made = cluster.schema.definition
    await getattr(client.database("d"), method)(**given)
    with pytest.raises(InvalidSchemaChange):
        await getattr(client.database("d"), method)(**{**given, **other})
    assert cluster.schema.definition == made


async def test_create_class_with_unique_index(cluster: ScriptedServers, client: AsyncClient) -> None:
    database = client.database("d")
    await database.create_class("Person", extends="V", properties={"name": "string", "born": "date"})
    await database.create_property("Person", "friend", "link", linked_class="Person", not_null=True)
    assert await database.create_index("Person", ["name", "born"], unique=True) == "Person.name_born"
    person = cluster.schema.get_class("Person")
    assert list(person.super_classes) == ["V"]
    assert [(one.name, one.type) for one in person.properties] == [
        ("name", "STRING"), ("born", "DATE"), ("friend", "LINK"),
    ]  # fmt: skip
    index = cluster.schema.get_queryable_index("Person.name_born")
    assert (index.type, [part.key_type for part in index.fields]) == ("UNIQUE", ["STRING", "DATE"])
    await database.drop_index("Person.name_born")
    await database.drop_class("Person")
    assert "person" not in cluster.schema.classes
    assert not cluster.schema.indexes


async def test_change_is_retried_if_certainly_not_applied(cluster: ScriptedServers) -> None:
    await cluster.nodes[0].stop()
    async with AsyncClient(cluster.addresses, timeout=30) as client:
        electing = asyncio.create_task(client.create_database("d"))
        await async_until(lambda: any(calls(cluster, "Create")))
        cluster.leader_id = 2
        assert (await electing).name == "d"


async def test_another_cluster_at_the_same_address_is_refused(cluster: ScriptedServers, client: AsyncClient) -> None:
    await client.database("d").get([])
    cluster.cluster_id = "c2"
    with pytest.raises(WrongCluster, match="cluster c2, but expected cluster c1"):
        await client.database("d").get([])


async def positions(client: AsyncClient, **options: bool) -> list[int]:
    return [record.rid.position async for record in client.database("d").scan(**options)]


async def test_scan_fails_over_before_first_batch(cluster: ScriptedServers, client: AsyncClient) -> None:
    for node in cluster.nodes[:2]:
        node.before["Scan"] = [drop_response()]
    assert await positions(client) == [0, 1, 2]


async def test_a_scan_that_breaks_midway_raises_unless_it_may_resume(
    cluster: ScriptedServers, client: AsyncClient
) -> None:
    for node in cluster.nodes:
        node.after["Scan"] = [drop_response()]
    with pytest.raises(Unavailable):
        await positions(client)
    cluster.min_indexes.clear()
    assert await positions(client, resume=True) == [0, 1, 2]
    # A resumed scan must not read an older state than the log index that the scripted nodes reported, 41.
    assert cluster.min_indexes[0] == 0
    assert set(cluster.min_indexes[1:]) == {41}


async def test_results_have_log_index(client: AsyncClient) -> None:
    assert (await client.database("d").get([RID(9, 1)], stale=True, min_index=1)).log_index == 1


async def test_stalled_scan_times_out(cluster: ScriptedServers) -> None:
    for node in cluster.nodes:
        node.after["Scan"] = [hang()]
    async with AsyncClient(cluster.addresses, timeout=0.3) as client:
        with pytest.raises(DeadlineExceeded):
            await positions(client)


async def test_closing_scan_cancels_its_call(cluster: ScriptedServers, client: AsyncClient) -> None:
    waiting = asyncio.Event()
    cancelled = asyncio.Event()

    async def wait_for_cancellation() -> None:
        waiting.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    for node in cluster.nodes:
        node.after["Scan"] = [wait_for_cancellation]
    records = client.database("d").scan()
    await anext(records)
    await async_until(waiting.is_set)
    assert not cancelled.is_set()
    await records.aclose()
    await async_until(cancelled.is_set)


async def test_closed_client_leaves_no_result_for_its_closed_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """Closing cancels WatchDrain. The loop of this test would find its result, in about one of five rounds."""

    async def wait_for_drain(*_: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(NodeService, "WatchDrain", wait_for_drain)
    cluster = ScriptedServers()
    await cluster.start()

    async def read_once() -> None:
        async with AsyncClient(cluster.addresses) as client:
            await client.database("d").get([])

    def count_late_results() -> Mock:
        # The log would also show late results for the loops of earlier tests.
        with asyncio.Runner() as runner:
            loop = runner.get_loop()
            runner.run(read_once())
        loop.call_soon_threadsafe = Mock()
        return loop.call_soon_threadsafe

    late_results = [await asyncio.to_thread(count_late_results) for _ in range(30)]
    await cluster.stop()
    assert not any(results.called for results in late_results)


async def test_oversized_write_is_refused_before_sending(client: AsyncClient) -> None:
    large = create(b"x" * (RECORD_BYTES + 1), class_name="P")
    database = client.database("d")
    with pytest.raises(RecordTooLarge, match=f"{RECORD_BYTES + 1} bytes"):
        await database.write([large])
    with pytest.raises(BatchTooLarge, match="bytes, and the limit is 16777216"):
        await database.write([create(b"x" * (6 << 20), class_name="P")] * 3)
    with pytest.raises(BatchTooLarge, match="operations"):
        await database.write(WRITE * 10_001)
    with pytest.raises(InvalidRequest):
        await database.write([])


@pytest.mark.parametrize("address", ["", "h:0", "h:70000", ":7101"])
def test_invalid_addresses_are_refused(address: str) -> None:
    with pytest.raises(InvalidRequest):
        AsyncClient([address])


async def test_the_blocking_client_is_used_by_many_threads(cluster: ScriptedServers) -> None:
    def work() -> None:
        threads = set(threading.enumerate())
        with Client(cluster.addresses, timeout=60) as client:
            with ThreadPoolExecutor(8) as pool:
                list(pool.map(lambda _: client.database("d").write(WRITE), range(50)))
            assert [record.rid.position for record in client.database("d").scan()] == [0, 1, 2]
            for _ in client.database("d").scan():
                break
            with pytest.raises(QuiesceError):
                client.database("d").write([])
        assert set(threading.enumerate()) <= threads
        client.close()
        with pytest.raises(ClientClosed):
            client.database("d").get([])

    await asyncio.to_thread(work)
    assert len(cluster.applied) == 50


# --- writes whose answer was lost


def check_late_copy_is_refused(cluster: ScriptedServers, sequence: int) -> None:
    """Deliver a delayed duplicate of an earlier write, and check that the cluster rejects it."""
    session_id = cluster.last_write.session_id
    with pytest.raises((SequenceReused, OutcomeForgotten)):
        cluster.write(
            records_pb2.WriteRequest(database="d", operations=WRITE, session_id=session_id, sequence=sequence)
        )


async def test_read_after_unknown_outcome_is_final_while_other_writes_are_open(cluster: ScriptedServers) -> None:
    leader = cluster.nodes[0]
    async with AsyncClient(cluster.addresses, timeout=60) as client:
        database = client.database("d")
        await database.write(WRITE)
        # The oldest open write keeps the cluster from forgetting those after it.
        cluster.held[2] = asyncio.Event()
        open_write = asyncio.create_task(database.write(WRITE))
        # Let the write allocate its sequence number.
        await asyncio.sleep(0)
        leader.before["Write"] = [hang() for _ in range(50)]
        with pytest.raises(OutcomeUnknown):
            await database.write(WRITE, timeout=0.5)
        with pytest.raises(EarlierWriteOpen):
            await database.get([], timeout=0.1)
        await database.get([], stale=True, timeout=30)
        leader.before["Write"] = []
        await database.get([])
        assert not open_write.done()
        check_late_copy_is_refused(cluster, 3)
        cluster.held[2].set()
        await open_write
        assert [sequence for _, sequence in cluster.applied] == [1, 2]


async def test_write_returns_outcome_found_by_settling(
    cluster: ScriptedServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writes, "SETTLE_TIME_FRACTION", 0.9)
    async with AsyncClient(cluster.addresses, timeout=10) as client:
        database = client.database("d")
        await database.write(WRITE)
        cluster.silent = "after"
        assert len(await database.write(WRITE)) == 1
        cluster.silent = "before"
        with pytest.raises(Unavailable, match="will not be applied later"):
            await database.write(WRITE)
        check_late_copy_is_refused(cluster, 3)
        assert [sequence for _, sequence in cluster.applied] == [1, 2]


async def test_a_cancelled_write_is_settled_before_the_next_call(cluster: ScriptedServers, client: AsyncClient) -> None:
    await client.database("d").write(WRITE)
    cluster.nodes[0].before["Write"] = [hang()]
    writing = asyncio.create_task(client.database("d").write(WRITE))
    await async_until(lambda: not cluster.nodes[0].before["Write"])
    writing.cancel()
    await asyncio.wait({writing})
    assert await positions(client) == [0, 1, 2]
    check_late_copy_is_refused(cluster, 2)


async def test_write_with_longer_timeout_outlasts_slow_session_opening(cluster: ScriptedServers) -> None:
    cluster.nodes[0].before["OpenSession"] = [freeze] * 3
    async with AsyncClient(cluster.addresses, timeout=0.5) as client:
        await client.database("d").write(WRITE, timeout=30)
    assert len(cluster.applied) == 1


async def test_reported_write_outcomes_are_correct_under_random_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    # A leader that hangs is asked again soon enough for a write that may take less than a second.
    monkeypatch.setattr(discovery, "POLL_S", 0.01)
    monkeypatch.setattr(writes, "SETTLE_TIME_FRACTION", 0.5)
    # Most of the time is timeouts, so all seeds run at once.
    clusters = [ScriptedServers() for _ in range(6)]
    outcomes = set[str]()
    try:
        await asyncio.gather(*(cluster.start() for cluster in clusters))
        async with asyncio.TaskGroup() as group:
            for seed, cluster in enumerate(clusters):
                group.create_task(write_with_faults(cluster, seed, outcomes))
    finally:
        await asyncio.gather(*(cluster.stop() for cluster in clusters))
    assert outcomes == {"applied", "not applied", "unknown"}


async def write_with_faults(cluster: ScriptedServers, seed: int, outcomes: set[str]) -> None:
    """Write while answers are lost, and check that each outcome is what the client says."""
    rng = Random(seed)
    leader = cluster.nodes[0]

    async def refuse_attempt() -> None:
        # `calls` keeps only the attempts that may have an effect.
        leader.calls.remove("Write")
        raise NoLeader

    async with AsyncClient(cluster.addresses, timeout=0.8) as client:
        database = client.database("d")
        await database.write(WRITE, timeout=30)
        # A busy machine needs more writes until each outcome has occurred.
        for sequence in range(2, 100):
            if sequence >= examples(60) and len(outcomes) == 3:
                break
            troubles = [drop_response(), freeze, refuse_attempt, hang(0)]
            leader.calls.clear()
            # In every third write, only the write itself gets no answer, and the client can settle it.
            most = 5 if sequence % 3 else 1
            leader.before["Write"] = rng.choices(troubles, k=rng.randrange(most))
            leader.after["Write"] = rng.choices(troubles[:2], k=rng.randrange(most))
            cluster.silent = rng.choice(["", "before", "after"]) if sequence % 3 else "before"
            try:
                await database.write(WRITE)
            except NotApplied:
                outcomes.add("not applied")
                leader.before["Write"] = leader.after["Write"] = []
                cluster.silent = ""
                # A copy that was on its way comes too late. There is no such copy if all attempts were refused.
                if "Write" in leader.calls:
                    check_late_copy_is_refused(cluster, sequence)
                assert sequence not in {number for _, number in cluster.applied}
            except OutcomeUnknown:
                outcomes.add("unknown")
                leader.before["Write"] = leader.after["Write"] = []
                cluster.silent = ""
                await database.get([], timeout=30)
            else:
                outcomes.add("applied")
                assert sequence in {number for _, number in cluster.applied}


class Stream:
    """A stream that takes a moment to clean up after cancellation, like a call to a node."""

    def __init__(self) -> None:
        self.closed = False

    async def numbers(self) -> AsyncIterator[int]:
        try:
            yield 1
            try:
                # The user presses Ctrl-C while waiting for the second item.
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
                await asyncio.sleep(60)
            finally:
                await asyncio.sleep(0.1)
        finally:
            self.closed = True


def test_ctrl_c_in_a_stream_closes_it() -> None:
    loop = LoopThread()
    stream = Stream()
    with pytest.raises(KeyboardInterrupt):
        list(loop.iterate(stream.numbers()))
    assert stream.closed
    loop.close()


class _Coordinator(jobs_pb2_grpc.JobsServicer, policies_pb2_grpc.PoliciesServicer):
    """A coordinator that answers, or stays silent. A silent one does not answer health checks either."""

    def __init__(self, *, silent: bool) -> None:
        self.silent = silent
        self.asked = 0
        # The number of upcoming calls to reject.
        self.refusals = 0
        self.refusal: QuiesceError = ServerOverloaded(address="n:1", detail="it is busy", retry_ms=100)

    async def _answer(self) -> None:
        self.asked += 1
        if self.silent:
            await asyncio.sleep(30)
        if self.refusals:
            self.refusals -= 1
            raise self.refusal

    async def List(self, request: object, context: object) -> jobs_pb2.ListJobsResponse:  # noqa: N802
        await self._answer()
        return jobs_pb2.ListJobsResponse(jobs=[jobs_pb2.Job(id="job-1")])

    async def Delete(self, request: object, context: object) -> policies_pb2.DeletePolicyResponse:  # noqa: N802
        await self._answer()
        return policies_pb2.DeletePolicyResponse()


class _SilentHealth(health_pb2_grpc.HealthServicer):
    async def Check(self, request: object, context: object) -> None:  # noqa: N802
        await asyncio.sleep(30)


@pytest.fixture
async def coordinators() -> AsyncIterator[tuple[str, list[_Coordinator]]]:
    found = [_Coordinator(silent=True), _Coordinator(silent=False)]
    servers = [RpcServer("127.0.0.1:0") for _ in found]
    ports = []
    for one, server in zip(found, servers, strict=True):
        if one.silent:
            health_pb2_grpc.add_HealthServicer_to_server(_SilentHealth(), server.grpc)
        jobs_pb2_grpc.add_JobsServicer_to_server(one, server.grpc)
        policies_pb2_grpc.add_PoliciesServicer_to_server(one, server.grpc)
        ports.append(await server.start([]))
    yield ",".join(f"127.0.0.1:{port}" for port in ports), found
    await asyncio.gather(*(server.stop(0) for server in servers))


async def test_client_fails_over_from_unresponsive_coordinator(coordinators: tuple[str, list[_Coordinator]]) -> None:
    addresses, (silent, other) = coordinators
    async with AsyncCoordinator(addresses) as client:
        for _ in range(3):
            assert [job.id for job in await client.backups.list()] == ["job-1"]
    assert (silent.asked, other.asked) == (1, 3)


async def test_services_share_the_leader_after_concurrent_failures(
    coordinators: tuple[str, list[_Coordinator]],
) -> None:
    addresses, (silent, other) = coordinators
    async with AsyncCoordinator(addresses) as client:
        await asyncio.gather(client.backups.list(), client.drills.list())
        await client.policies.delete("nightly")
    assert (silent.asked, other.asked) == (2, 3)


async def test_overloaded_coordinator_is_retried(coordinators: tuple[str, list[_Coordinator]]) -> None:
    addresses, (_, other) = coordinators
    other.refusals = 2
    async with AsyncCoordinator(addresses.split(",")[1]) as client:
        await client.policies.delete("nightly")
    assert (other.refusals, other.asked) == (0, 3)


async def test_client_returns_to_configured_coordinators_if_leader_is_gone(
    coordinators: tuple[str, list[_Coordinator]],
) -> None:
    """All coordinators have restarted with new addresses, behind one name. They still name their old leader."""
    addresses, (_, other) = coordinators
    other.refusals, other.refusal = 2, CoordinatorNotLeader(address="n:1", leader_address="127.0.0.1:1")
    async with AsyncCoordinator(addresses.split(",")[1]) as client:
        await client.policies.delete("nightly")
    assert (other.refusals, other.asked) == (0, 3)


async def test_non_idempotent_call_does_not_fail_over(
    coordinators: tuple[str, list[_Coordinator]],
) -> None:
    addresses, (silent, other) = coordinators
    async with AsyncCoordinator(addresses, timeout=2) as client:
        with pytest.raises(OutcomeUnknown):
            await client.policies.delete("nightly")
        assert (silent.asked, other.asked) == (1, 0)
        await client.policies.delete("nightly")
        assert (silent.asked, other.asked) == (1, 1)


class BrokenStream:
    """A stream whose server dies at once."""

    async def read(self) -> None:
        raise AioRpcError(grpc.StatusCode.UNAVAILABLE, Metadata(), Metadata(), details="Socket closed")

    def cancel(self) -> None:
        pass


async def test_broken_stream_reports_actual_wait_time() -> None:
    connections = ConnectionPool({"ca": "", "token": "", "insecure": True, "verify_host": False})
    responses = connections.read_stream(
        "a:1", lambda _: lambda *_, **__: BrokenStream(), None, "Watch", first_timeout_s=9000.0, idle_timeout_s=9000.0
    )
    with pytest.raises(Unavailable) as caught:
        await anext(responses)
    await connections.close()
    assert float(caught.value.fields["seconds"]) < 9000


@pytest.fixture
def eight_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls_module, "CLIENT_REQUESTS", 8)


@pytest.mark.usefixtures("eight_requests")
async def test_requests_wait_at_in_flight_limit(cluster: ScriptedServers, client: AsyncClient) -> None:
    database = client.database("d")
    await database.get([RID(9, 0)])
    await database.write(WRITE)
    answered = asyncio.Event()
    before = sum(calls(cluster, "Get"))
    for node in cluster.nodes:
        node.before["Get"] = [answered.wait] * 100
    reads = [asyncio.ensure_future(database.get([RID(9, position)])) for position in range(40)]
    await async_until(lambda: sum(calls(cluster, "Get")) >= before + 8)
    # Writes do not wait for reads. A read that cannot begin within its time says why.
    await database.write(WRITE)
    assert sum(calls(cluster, "Get")) == before + 8
    with pytest.raises(NoAnswer, match="earlier requests from this client"):
        await database.get([RID(9, 0)], timeout=0.1)
    answered.set()
    assert [list(found) for found in await asyncio.gather(*reads)] == [[RID(9, position)] for position in range(40)]


async def test_writes_beyond_session_window_proceed_despite_cancellations(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writes, "ClientSession", partial(writes.ClientSession, window=3))
    await client.database("d").write(WRITE)
    pending = [asyncio.ensure_future(client.database("d").write(WRITE)) for _ in range(60)]
    for number, write in enumerate(pending):
        if number % 4 == 3:
            await asyncio.sleep(0.001)
            write.cancel()
    async with asyncio.timeout(60):
        answers = await asyncio.gather(*pending, return_exceptions=True)
    assert all(isinstance(answer, asyncio.CancelledError | WriteResult) for answer in answers)
    assert sum(isinstance(answer, WriteResult) for answer in answers) >= 45


async def get_loop() -> asyncio.AbstractEventLoop:
    return asyncio.get_running_loop()


def test_a_closed_client_drops_the_late_result_of_a_cancelled_call() -> None:
    thread = LoopThread()
    results = list[str]()
    loop = thread.run(get_loop())
    thread.close()
    loop.call_soon_threadsafe(results.append, "late")
    assert not results


def test_finished_coroutine_drops_the_late_result_of_a_cancelled_call() -> None:
    results = list[str]()
    run_coroutine(get_loop()).call_soon_threadsafe(results.append, "late")
    assert not results


async def test_leader_whose_probes_fail_still_gets_writes(
    cluster: ScriptedServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calls_module, "ELECTION_WAIT_S", 0.1)
    leader = cluster.nodes[0]
    async with AsyncClient(cluster.addresses, timeout=10) as client:
        await discover_routes(cluster, client)
        leader.before["Write"] = [drop_response()]
        leader.before["GetStatus"] = [drop_response()] * 1_000
        await client.database("d").write([create({}, class_name="P")])
    assert len(cluster.applied) == 1
