"""Scripted gRPC servers, for answers that a real node cannot be made to give: lost, late, or any refusal at any step.

They implement no rule of the store. Reads return fixed records. Sessions, writes and schema changes go to the real
state machine, so that a test can see what a client's retries have applied.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from random import Random
from typing import Any

import grpc.aio
import pytest

from dev.harness.waiting import async_until
from quiesce.client import AsyncClient
from quiesce.errors import NodeOverloaded, NotLeader, QuiesceError, WrongCluster, build_error_from_reason
from quiesce.internal.v1 import checkpoints_pb2, checkpoints_pb2_grpc
from quiesce.internal.v1.peer_pb2 import Command, Outcome
from quiesce.v1 import databases_pb2, databases_pb2_grpc, node_pb2, node_pb2_grpc, records_pb2, records_pb2_grpc
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.server.server import RpcServer
from quiesce_node.state import OFFLINE_HOOKS, ReplicatedState
from quiesce_node.state.sessions import EXPIRES_AFTER_MS
from tests.robustness.simulation.disk import SimulatedDisk
from tests.robustness.simulation.files import SimulatedFileSystem
from tests.support.nodes import entries

# The record cluster of the class `P` in the database `d`.
RECORD_CLUSTER = 6
Fault = Callable[[], Awaitable[None]]


class ScriptedServers:
    """The members, their leader, and the one state machine that they share."""

    def __init__(self) -> None:
        self.nodes: list[ScriptedNode] = []
        self.leader_id = 1
        self.cluster_id = "c1"
        self.opened_sessions = 0
        # What was applied, in order: (session, sequence).
        self.applied: list[tuple[int, int]] = []
        self.last_write = records_pb2.WriteRequest()
        # Writes with operations get no answer: "before" they are applied, or "after" it.
        self.silent = ""
        # Writes that wait, by sequence, however often they are sent.
        self.held: dict[int, asyncio.Event] = {}
        # What scans asked for.
        self.min_indexes: list[int] = []
        root = Path("/node")
        self._state = ReplicatedState(root, 1, SimulatedFileSystem(SimulatedDisk(root, Random(0))), hooks=OFFLINE_HOOKS)
        self._create_database()

    @property
    def schema(self) -> CompiledSchema:
        return self._state.store.state.databases["d"]

    @property
    def addresses(self) -> list[str]:
        return [node.address for node in self.nodes]

    async def start(self, count: int = 3) -> None:
        for node_id in range(1, count + 1):
            node = ScriptedNode(self, node_id)
            await node.start()
            self.nodes.append(node)

    async def stop(self) -> None:
        await asyncio.gather(*(node.stop() for node in self.nodes))

    def apply(self, command: Command) -> Outcome:
        [(_, outcome)] = self._state.apply([entries.entry(self._state.applied[0] + 1, command)])
        if outcome.HasField("failure"):
            raise build_error_from_reason(outcome.failure.reason, dict(outcome.failure.fields))
        return outcome

    def write(self, request: records_pb2.WriteRequest) -> records_pb2.WriteResponse:
        self.last_write = request
        response = self.apply(Command(write=request)).write
        # The answer to a repeated request has the index of the first one.
        if response.written and response.index == self._state.applied[0]:
            self.applied.append((request.session_id, request.sequence))
        return response

    def alter(self, changes: Sequence[databases_pb2.SchemaChange]) -> databases_pb2.Database:
        self.apply(entries.alter(*changes, database="d"))
        return self.schema.definition

    def expire_sessions(self) -> None:
        self.apply(entries.tick(2 * EXPIRES_AFTER_MS))

    async def replace_database(self) -> None:
        self.apply(Command(drop_database={"name": "d"}))
        self._create_database()

    def _create_database(self) -> None:
        self.apply(entries.new_database("d"))
        self.alter([entries.new_class("P")])


class ScriptedNode:
    """One node. `before[method]` and `after[method]` hold the faults of the next calls, around their effect."""

    def __init__(self, cluster: ScriptedServers, node_id: int) -> None:
        self.cluster = cluster
        self.node_id = node_id
        self.calls: list[str] = []
        self.before: dict[str, list[Fault]] = {}
        self.after: dict[str, list[Fault]] = {}
        self.serving = node_pb2.SERVING_STATE_SERVING
        self.read_delay_ms = 0
        self.batches = 3
        # The node answers no probe while a call is in the fault `freeze`.
        self.frozen_calls = 0
        # How many answers `Combine` leaves out next.
        self.dropped = 0
        # Views that are open, and how many there may be.
        self.views = 0
        self.max_views = 1_000
        self._server: RpcServer | None = None
        self.address = "127.0.0.1:0"
        # Replaces `address` in the member list.
        self.advertised_address = ""

    async def start(self) -> None:
        server = RpcServer(self.address)
        records_pb2_grpc.add_RecordsServicer_to_server(_Records(self), server.grpc)
        node_pb2_grpc.add_NodeServicer_to_server(NodeService(self), server.grpc)
        databases_pb2_grpc.add_DatabasesServicer_to_server(_Databases(self), server.grpc)
        checkpoints_pb2_grpc.add_CheckpointsServicer_to_server(_Checkpoints(), server.grpc)
        self.address = f"127.0.0.1:{await server.start([])}"
        self._server = server

    async def stop(self) -> None:
        if self._server is not None:
            server = self._server
            self._server = None
            await server.stop(0)

    async def enter(self, method: str, context: Any) -> None:
        self.calls.append(method)
        sent = dict(context.invocation_metadata() or ()).get("quiesce-cluster-id")
        if sent is not None and sent != self.cluster.cluster_id:
            raise WrongCluster(actual=self.cluster.cluster_id, expected=sent)
        if faults := self.before.get(method):
            await self._run_fault(faults.pop(0))

    async def leave(self, method: str) -> None:
        if faults := self.after.get(method):
            await self._run_fault(faults.pop(0))

    async def _run_fault(self, fault: Fault) -> None:
        self.frozen_calls += fault is freeze
        try:
            await fault()
        finally:
            self.frozen_calls -= fault is freeze

    def lead(self) -> None:
        if self.cluster.leader_id != self.node_id:
            leader = next((n.address for n in self.cluster.nodes if n.node_id == self.cluster.leader_id), "")
            raise NotLeader(node_id=self.node_id, leader_address=leader)


async def discover_routes(cluster: ScriptedServers, client: AsyncClient) -> None:
    """Wait until the client has found that it can reach every node, and forget the calls that this took."""

    async def has_read_everywhere() -> bool:
        await client.database("d").get([])
        return all("Get" in node.calls for node in cluster.nodes)

    await async_until(has_read_everywhere)
    for node in cluster.nodes:
        node.calls.clear()


def refuse(error: QuiesceError) -> Fault:
    async def fault() -> None:
        raise error

    return fault


def hang(seconds: float = 30.0) -> Fault:
    async def fault() -> None:
        await asyncio.sleep(seconds)

    return fault


async def freeze() -> None:
    """Like `hang`, but the node also stops answering probes until the client has left."""
    await asyncio.sleep(30)


def drop_response(context_error: str = "the connection broke") -> Fault:
    """The answer never arrives; the client sees a bare UNAVAILABLE, as when a connection breaks."""

    async def fault() -> None:
        raise _ResponseLost(context_error)

    return fault


class _ResponseLost(Exception):
    pass


class _Services:
    def __init__(self, node: ScriptedNode) -> None:
        self._node = node

    async def _unary(self, method: str, context: Any, work: Callable[[], Any]) -> Any:
        node = self._node
        try:
            await node.enter(method, context)
            answer = work()
            await node.leave(method)
        except _ResponseLost as lost:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(lost))
        return answer


class _Records(_Services, records_pb2_grpc.RecordsServicer):
    async def Get(self, request: records_pb2.GetRequest, context: Any) -> records_pb2.GetResponse:  # noqa: N802
        records = [
            records_pb2.Record(cluster=i.cluster, position=i.position, version=1, kind=1, body=b"{}")
            for i in request.ids
        ]
        return await self._unary("Get", context, lambda: records_pb2.GetResponse(index=1, records=records))

    async def Write(self, request: records_pb2.WriteRequest, context: Any) -> records_pb2.WriteResponse:  # noqa: N802
        def work() -> records_pb2.WriteResponse:
            self._node.lead()
            return self._node.cluster.write(request)

        silent = self._node.cluster.silent if request.operations else ""
        if request.operations and (held := self._node.cluster.held.get(request.sequence)):
            await held.wait()
        if silent == "before":
            await asyncio.sleep(30)
        answer = await self._unary("Write", context, work)
        if silent == "after":
            await asyncio.sleep(30)
        return answer

    async def Combine(self, request: Any, context: Any) -> AsyncIterator[Any]:  # noqa: N802
        self._node.calls.append("Combine")

        async def part(place: int, kind: str, one: Any) -> records_pb2.CombineResponse:
            answer = records_pb2.CombineResponse.Part(place=place)
            try:
                found = await {"get": self.Get, "write": self.Write}[kind](one, context)
                getattr(answer, kind).CopyFrom(found)
            except QuiesceError as error:
                answer.error.CopyFrom(records_pb2.Error(reason=error.reason, metadata=error.fields))
            return records_pb2.CombineResponse(parts=[answer])

        kinds = [(place, one.WhichOneof("request"), one) for place, one in enumerate(request.parts)]
        tasks = [asyncio.create_task(part(place, kind, getattr(one, kind))) for place, kind, one in kinds]
        # Parts continue after the call has broken. Without this, their errors are logged during a later test.
        asyncio.gather(*tasks, return_exceptions=True)
        for answer in asyncio.as_completed(tasks):
            found = await answer
            if self._node.dropped:
                self._node.dropped -= 1
            else:
                yield found

    async def OpenSession(self, request: Any, context: Any) -> records_pb2.OpenSessionResponse:  # noqa: N802
        def work() -> records_pb2.OpenSessionResponse:
            self._node.lead()
            self._node.cluster.opened_sessions += 1
            return self._node.cluster.apply(Command(open_session=request)).open_session

        return await self._unary("OpenSession", context, work)

    async def Scan(self, request: records_pb2.ScanRequest, context: Any) -> AsyncIterator[Any]:  # noqa: N802
        node = self._node
        try:
            await node.enter("Scan", context)
            node.cluster.min_indexes.append(request.min_index)
            first = request.after.position + 1 if request.HasField("after") else 0
            for position in range(first, node.batches):
                record = records_pb2.Record(cluster=RECORD_CLUSTER, position=position, version=1, kind=1, body=b"{}")
                yield records_pb2.ScanResponse(index=41, records=[record])
                await node.leave("Scan")
        except _ResponseLost as lost:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(lost))

    async def OpenView(self, request: records_pb2.OpenViewRequest, context: Any) -> AsyncIterator[Any]:  # noqa: N802
        await self._node.enter("OpenView", context)
        if self._node.views == self._node.max_views:
            raise NodeOverloaded(node_id=self._node.node_id, detail="busy", retry_ms=10)
        database = self._node.cluster.schema.definition
        self._node.views += 1
        try:
            yield records_pb2.OpenViewResponse(index=41, view=self._node.node_id, database=database)
            await self._node.leave("OpenView")
            await asyncio.sleep(60)
        finally:
            self._node.views -= 1


class _Checkpoints(checkpoints_pb2_grpc.CheckpointsServicer):
    async def CheckRepository(self, request: Any, context: Any) -> Any:  # noqa: N802
        return checkpoints_pb2.CheckRepositoryResponse()


class _Databases(_Services, databases_pb2_grpc.DatabasesServicer):
    async def Create(self, request: Any, context: Any) -> databases_pb2.Database:  # noqa: N802
        def work() -> databases_pb2.Database:
            self._node.lead()
            return databases_pb2.Database(name=request.name, request_id=request.request_id)

        return await self._unary("Create", context, work)

    async def Drop(self, _request: Any, context: Any) -> databases_pb2.DropDatabaseResponse:  # noqa: N802
        return await self._unary("Drop", context, databases_pb2.DropDatabaseResponse)

    async def AlterSchema(self, request: Any, context: Any) -> databases_pb2.Database:  # noqa: N802
        return await self._unary("AlterSchema", context, lambda: self._node.cluster.alter(request.changes))

    async def Get(self, _request: Any, context: Any) -> databases_pb2.Database:  # noqa: N802
        return await self._unary("GetDatabase", context, lambda: self._node.cluster.schema.definition)


class NodeService(_Services, node_pb2_grpc.NodeServicer):
    async def ListMembers(self, request: Any, context: Any) -> node_pb2.MemberList:  # noqa: N802
        cluster = self._node.cluster
        members = [
            node_pb2.Member(node_id=node.node_id, address=node.advertised_address or node.address)
            for node in cluster.nodes
        ]
        answer = node_pb2.MemberList(members=members, leader_id=cluster.leader_id, cluster_id=cluster.cluster_id)
        return await self._unary("ListMembers", context, lambda: answer)

    async def GetStatus(self, request: Any, context: Any) -> node_pb2.NodeStatus:  # noqa: N802
        await async_until(lambda: not self._node.frozen_calls)
        leader_id = self._node.cluster.leader_id
        status = node_pb2.NodeStatus(node_id=self._node.node_id, serving=self._node.serving, leader_id=leader_id)
        status.readiness.read_delay_ms = self._node.read_delay_ms
        return await self._unary("GetStatus", context, lambda: status)


@pytest.fixture
async def cluster() -> AsyncIterator[ScriptedServers]:
    cluster = ScriptedServers()
    await cluster.start()
    yield cluster
    await cluster.stop()


@pytest.fixture
async def client(cluster: ScriptedServers) -> AsyncIterator[AsyncClient]:
    """A client whose calls do not time out on a busy machine."""
    async with AsyncClient(cluster.addresses[:1], timeout=60) as client:
        yield client
