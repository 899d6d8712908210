"""Calls to one node without routing or retries."""

from collections.abc import Iterable, Sequence
from random import Random

from quiesce import RID
from quiesce.client.connections import ConnectionPool
from quiesce.rpc import methods_pb2 as rpc
from quiesce.v1 import node_pb2, records_pb2
from quiesce.v1.records_pb2 import (
    GetResponse,
    LookupResponse,
    OpenSessionResponse,
    ReadConsistency,
    ScanResponse,
    WriteRequest,
    WriteResponse,
)
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from tests.robustness.chaos.nodes import Nodes

STALE = records_pb2.READ_CONSISTENCY_STALE
LINEARIZABLE = records_pb2.READ_CONSISTENCY_LINEARIZABLE


class RawClient:
    """A client that chooses the node for each call. All calls raise QuiesceError."""

    def __init__(self, nodes: Nodes, random: Random) -> None:
        self._nodes = nodes
        self._addresses = nodes.addresses
        self._random = random
        self._connections = ConnectionPool(get_daemon_credentials())

    async def close(self) -> None:
        await self._connections.close()

    def any_node(self) -> int:
        return self._random.choice(self._nodes.ids)

    async def status(self, node: int, timeout_s: float = 1.0) -> node_pb2.NodeStatus:
        address = self._addresses[node]
        request = node_pb2.GetStatusRequest()
        return await self._connections.call(address, rpc.Node.GetStatus.with_request(request), timeout_s)

    async def transfer(self, leader: int, to: int, timeout_s: float = 5.0) -> int:
        address = self._addresses[leader]
        request = node_pb2.TransferLeadershipRequest(to_node_id=to)
        answer = await self._connections.call(address, rpc.Node.TransferLeadership.with_request(request), timeout_s)
        return answer.leader_id

    async def get(
        self,
        node: int,
        database: str,
        ids: Iterable[RID],
        consistency: ReadConsistency.ValueType,
        timeout_s: float = 2.0,
    ) -> GetResponse:
        address = self._addresses[node]
        request = records_pb2.GetRequest(
            database=database, ids=[rid.to_proto() for rid in ids], consistency=consistency
        )
        return await self._connections.call(address, rpc.Records.Get.with_request(request), timeout_s)

    async def lookup(self, node: int, database: str, index: str, key: bytes, timeout_s: float = 2.0) -> LookupResponse:
        address = self._addresses[node]
        request = records_pb2.LookupRequest(database=database, index_name=index, keys=[key], consistency=LINEARIZABLE)
        return await self._connections.call(address, rpc.Records.Lookup.with_request(request), timeout_s)

    async def write(self, node: int, request: WriteRequest, timeout_s: float = 3.0) -> WriteResponse:
        address = self._addresses[node]
        return await self._connections.call(address, rpc.Records.Write.with_request(request), timeout_s)

    async def open_session(self, node: int, timeout_s: float = 3.0) -> OpenSessionResponse:
        address = self._addresses[node]
        request = records_pb2.OpenSessionRequest(client="chaos")
        return await self._connections.call(address, rpc.Records.OpenSession.with_request(request), timeout_s)

    async def scan(
        self, node: int, database: str, consistency: ReadConsistency.ValueType, timeout_s: float = 5.0
    ) -> Sequence[ScanResponse]:
        address = self._addresses[node]
        request = records_pb2.ScanRequest(database=database, whole_database=True, consistency=consistency)
        batches = self._connections.stream(address, rpc.Records.Scan.with_request(request), timeout_s)
        return [batch async for batch in batches]
