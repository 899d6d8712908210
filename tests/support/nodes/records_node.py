"""The service for records over a real store, without a log."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from quiesce.v1 import records_pb2
from quiesce.v1.records_pb2 import RecordId
from quiesce_core.server.measurements import ClientTraffic
from quiesce_core.server.role_guard import check_token_is_current
from quiesce_core.server.shares import AdmissionController
from quiesce_node.api.records import RecordsService
from quiesce_node.api.views import ReadScheduler
from quiesce_node.serving.calls import ClientCalls
from quiesce_node.serving.gate import CaughtUp, ServingGate
from quiesce_node.store import StoreView
from tests.support.nodes.entries import Replica

IDS = [RecordId(cluster=6, position=position) for position in range(2)]


class FakeCallContext:
    """The context of a call. It blocks in `write` while `reading` is not set."""

    def __init__(self, *, reading: bool = True, timeout_s: float = 5.0) -> None:
        self._timeout_s = timeout_s
        self.written: list[Any] = []
        self._done_callbacks: list[Callable[[Any], None]] = []
        self.answered = asyncio.Event()
        self.reading = asyncio.Event()
        if reading:
            self.reading.set()

    def time_remaining(self) -> float:
        return self._timeout_s

    def invocation_metadata(self) -> tuple[()]:
        return ()

    def peer(self) -> str:
        return "ipv4:127.0.0.1:50000"

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        self._done_callbacks.append(callback)

    def finish(self) -> None:
        """End the call, as gRPC does when the answer has been sent."""
        for callback in self._done_callbacks:
            callback(self)

    async def write(self, message: Any) -> None:
        self.written.append(message)
        self.answered.set()
        await self.reading.wait()


def new_scheduler(threads: ThreadPoolExecutor) -> ReadScheduler:
    """Return a scheduler that belongs to no node."""
    pools: Any = AdmissionController("a:2")
    return ReadScheduler(pools, threads)


class FakeRecordsNode:
    """A node that serves. `open_view` stands for a read barrier."""

    def __init__(self, replica: Replica, threads: ThreadPoolExecutor, *, stall_s: float = 60.0) -> None:
        self.replica = replica
        self.threads = threads
        self.gate = ServingGate(clock_ms=lambda: 0, monotonic=lambda: 0.0, grace_s=5.0)
        self.gate.step(CaughtUp(1))
        self.calls = ClientCalls(
            node_id=2,
            cluster_id="x",
            other_addresses=lambda: "a:1",
            gate=self.gate,
            has_leader=lambda: True,
            on_damage=lambda _: None,
            admission=AdmissionController("a:2"),
            max_scans=1,
        )
        reads: Any = self
        proposals: Any = None
        traffic = ClientTraffic()
        self.scheduler = ReadScheduler(self.calls, threads)
        self.service: Any = RecordsService(
            self.calls, reads, proposals, self.scheduler, traffic, scan_stall_s=stall_s, authorizer=None
        )

    async def open_view(self, *_: object, **_options: object) -> StoreView:
        return self.replica.state.store.open_view()

    def check_token_is_current(self) -> None:
        check_token_is_current(self.replica.state.store.state.replication)

    async def open_client_view(self) -> tuple[int, asyncio.Task[None]]:
        """Open a view. Return its id, and the call that holds it."""
        call = FakeCallContext()
        holding = asyncio.create_task(self.service.OpenView(records_pb2.OpenViewRequest(database="people"), call))
        answered = asyncio.create_task(call.answered.wait())
        await asyncio.wait({holding, answered}, return_when=asyncio.FIRST_COMPLETED)
        answered.cancel()
        if holding.done():
            await holding
        return call.written[0].view, holding

    async def count_records(self, view: int = 0) -> int:
        request = records_pb2.GetRequest(database="people", ids=IDS, view=view)
        return len((await self.service.Get(request, FakeCallContext())).records)

    async def scan(self, view: int, call: FakeCallContext) -> int:
        """Scan the records through a view, and return their number."""
        request = records_pb2.ScanRequest(database="people", cluster=6, view=view)
        await self.service.Scan(request, call)
        return sum(len(records_pb2.ScanResponse.FromString(one).records) for one in call.written)


class InlineExecutor(ThreadPoolExecutor):
    """Works in the calling thread, so that its clock, its signals and its virtual time apply to the work."""

    def submit(self, work: Callable[..., Any], /, *arguments: Any, **_: Any) -> Future[Any]:
        future = Future[Any]()
        future.set_result(work(*arguments))
        return future
