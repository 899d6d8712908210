"""Counts the Python calls of one read and one write, because each new check is too cheap to show in a benchmark.

The node is a whole daemon with TLS, and the caller has the token of a user. The Python client has limits of its own.
If a limit is exceeded, make the common case cheaper. Raise the limit only after `make bench CASES=secure-requests`.
"""

import asyncio
import itertools
import statistics
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import FrameType

import pytest

from dev.harness.cluster import open_blocking_channel, use_test_certificate, without_test_certificate
from quiesce import RID, AsyncClient, Client, create
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT, Create, GetRequest, Operation, WriteRequest
from quiesce.v1.records_pb2_grpc import RecordsStub
from tests.support.client.scripted_servers import ScriptedServers, cluster
from tests.support.nodes.whole_node import run_node

__all__ = ["cluster"]

# About 5 % above the counts on Python 3.14.
MAX_CALLS = {"read": 206, "read of 100 records": 404, "write": 323}
MAX_CLIENT_CALLS = {"read": 192, "write": 204}
PACKAGES = {"quiesce_node", "quiesce", "quiesce_core"}
# These functions look for events. How often they run depends on when the events arrive, and thus on the machine's load.
POLLING_FUNCTIONS = {
    "ClientLoop.time",
    "CompletionQueueServer._run_iteration",
    "CompletionQueueServer._wait_for_events",
    "CompletionQueueServer.handle_waiting_events",
}
# The log's clock is synchronized at intervals, so the slower the machine, the more of the writes call these.
PERIODIC_FUNCTIONS = {"LogClock.observe", "PeerClocks.get_quorum_time_ms", "Peers.get_quorum_time_ms"}
REPETITIONS = 100


@pytest.fixture
def calls() -> Iterator[list[str]]:
    """The Python functions that start or resume in this thread and in new ones: ours, and those that ours call.

    The polling functions, and the functions that they call directly, are left out.
    """
    names: list[str] = []

    def record_call(frame: FrameType, event: str, _: object) -> None:
        if event != "call":
            return
        frames = (frame, frame.f_back)
        if any(map(is_product_frame, frames)) and not any(map(is_polling_frame, frames)):
            names.append(frame.f_code.co_qualname)

    threading.setprofile(record_call)
    sys.setprofile(record_call)
    yield names
    sys.setprofile(None)
    threading.setprofile(None)


def is_product_frame(frame: FrameType | None) -> bool:
    return frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] in PACKAGES


def is_polling_frame(frame: FrameType | None) -> bool:
    return frame is not None and frame.f_code.co_qualname in POLLING_FUNCTIONS


def count_calls(send: Callable[[], object], calls: list[str]) -> Counter[str]:
    """Return how often one request calls each function, without the calls that the node's timers make meanwhile.

    On a busy machine, some timer fires during almost every repetition, but rarely the same one during most. The calls
    that follow the response may also slip into the next repetition. The median of each function ignores both.
    """
    calls.clear()
    boundaries = [0]
    for _ in range(REPETITIONS):
        send()
        boundaries.append(len(calls))
    samples = [Counter(calls[start:end]) for start, end in itertools.pairwise(boundaries)]
    functions = {function for sample in samples for function in sample} - PERIODIC_FUNCTIONS
    counts = {function: statistics.median_low(sample[function] for sample in samples) for function in functions}
    return +Counter(counts)


@pytest.mark.extended
async def test_python_calls_of_read_and_write_are_bounded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, calls: list[str]
) -> None:
    with without_test_certificate():
        use_test_certificate(tmp_path / "certificates")
        async with run_node(tmp_path / "node", monkeypatch) as (_, address):
            async with AsyncClient(address, timeout=60) as client:
                await client.create_database("people")
                await client.database("people").create_class("A")
                written = await client.database("people").write([create({}, class_name="A")] * 100)
                await client.users.create("ada", roles=["writer"])
                token = (await client.users.create_token("ada")).token
            ids = [record.rid.to_proto() for record in written]
            operation = Operation(create=Create(class_name="A", kind=RECORD_KIND_DOCUMENT, body=b'{"@class":"A"}'))
            with open_blocking_channel(address) as channel:
                stub = RecordsStub(channel)
                requests: dict[str, Callable[..., object]] = {
                    "read": partial(stub.Get, GetRequest(database="people", ids=ids[:1])),
                    "read of 100 records": partial(stub.Get, GetRequest(database="people", ids=ids)),
                    "write": partial(stub.Write, WriteRequest(database="people", operations=[operation])),
                }
                for name, request in requests.items():
                    send = partial(request, metadata=(("authorization", f"Bearer {token}"),), timeout=60)
                    counts = await asyncio.to_thread(count_calls, send, calls)
                    assert MAX_CALLS[name] / 2 < counts.total() <= MAX_CALLS[name], f"{name}: {counts}"


@pytest.mark.extended
async def test_python_calls_of_the_client_are_bounded(cluster: ScriptedServers, calls: list[str]) -> None:
    def check_client() -> None:
        with Client(cluster.addresses, timeout=60) as client:
            database = client.database("d")
            requests: dict[str, Callable[[], object]] = {
                "read": partial(database.get_one, RID(9, 0)),
                "write": partial(database.write, [create({}, class_name="P")]),
            }
            for name, send in requests.items():
                counts = count_calls(send, calls)
                assert MAX_CLIENT_CALLS[name] / 2 < counts.total() <= MAX_CLIENT_CALLS[name], f"{name}: {counts}"

    # The scripted servers run in this thread, and their calls must not count.
    sys.setprofile(None)
    await asyncio.to_thread(check_client)
