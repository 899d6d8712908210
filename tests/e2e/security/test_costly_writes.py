"""Expensive writes cannot stall the cluster, and a node that stops applying its log reports that it is not ready."""

import contextlib
import threading
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from dev.harness.cluster import Cluster, open_blocking_channel
from dev.harness.waiting import until
from quiesce import Client, create, update
from quiesce.errors import BatchTooLarge, QuiesceError
from quiesce.limits import BATCH_OPERATIONS, BATCHED_REQUESTS
from quiesce.records import expect
from quiesce.v1.records_pb2 import CombineRequest, OpenSessionRequest, WriteRequest
from quiesce.v1.records_pb2_grpc import RecordsStub
from quiesce_core.base.failpoints import ENVIRONMENT
from tests.support.e2e.bystanders import Bystanders
from tests.support.e2e.metrics import value
from tests.support.e2e.users import channel_to
from tests.support.nodes import entries

pytestmark = [pytest.mark.xdist_group("floods"), pytest.mark.timeout(600)]


@contextlib.contextmanager
def flood(send: Callable[[], object], callers: int) -> Iterator[Counter[str]]:
    """Send a request from many threads during the block. Yield the numbers of the results."""
    results = Counter[str]()
    stop = threading.Event()

    def write_until_stopped() -> None:
        while not stop.is_set():
            try:
                send()
                results["ok"] += 1
            except QuiesceError as error:
                results[error.name] += 1

    with ThreadPoolExecutor(callers) as threads:
        writers = [threads.submit(write_until_stopped) for _ in range(callers)]
        try:
            yield results
        finally:
            stop.set()
        for writer in writers:
            writer.result()


@pytest.fixture(params=[1, pytest.param(3, marks=pytest.mark.long)], ids=["one-node", "three-nodes"])
def bystanders(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Bystanders]:
    """Each node needs about a third of a processor. With less, a single allowed write outlasts the timeouts."""
    with Cluster(tmp_path, size=request.param, metrics=True) as cluster:
        yield Bystanders(cluster)


@pytest.fixture
def flooder(bystanders: Bystanders) -> Iterator[Client]:
    """A writer who is limited to the database `mine`."""
    token = bystanders.create_user("flooder", ["writer"], database="mine")
    with bystanders.cluster.client() as owner:
        mine = owner.database("mine")
        mine.create_class("Large")
        mine.create_class("Tagged")
        mine.command("CREATE PROPERTY Tagged.tags EMBEDDEDLIST STRING")
        mine.command("CREATE INDEX Tagged.tags NOTUNIQUE")
    with bystanders.connect(token, timeout_s=120) as client:
        yield client


@pytest.mark.long
@pytest.mark.promise("P13", fault="costly writes")
def test_expectations_on_a_large_record_harm_no_other_user(bystanders: Bystanders, flooder: Client) -> None:
    large = flooder.database("mine").write([create({"text": "x" * 8_000_000}, class_name="Large")])[0].rid
    with pytest.raises(BatchTooLarge, match="units of work"):
        flooder.database("mine").write([expect(large)] * BATCH_OPERATIONS)
    # These are small enough to share a call, and a log entry.
    send = partial(flooder.database("mine").write, [expect(large)] * 100, timeout=15)
    with flood(send, callers=64) as results, bystanders.unharmed():
        until(lambda: results["BatchTooLarge"] >= 3, 120, "the flood has begun")


@pytest.mark.long
@pytest.mark.promise("P22", fault="a flood of costly writes")
def test_flood_of_costly_writes_harms_no_other_user(bystanders: Bystanders, flooder: Client) -> None:
    document = {"@class": "Tagged", "tags": [str(number) for number in range(100_000)]}
    tagged = flooder.database("mine").write([create(document)])[0].rid
    send = partial(flooder.raw.write, "mine", [update(tagged, document)], timeout_s=15)
    with flood(send, callers=16) as results, bystanders.unharmed():
        until(lambda: results["ok"] >= 3, 120, "the flood has begun")

    def sum_metric(name: str, user: str) -> float:
        cluster = bystanders.cluster
        samples = (value(cluster.metrics[address], name, user) for address in cluster.members.values())
        return sum(sample for sample in samples if sample > 0)

    for name in ("apply_seconds_total", "apply_delay_seconds_total"):
        assert sum_metric(name, "flooder") > sum_metric(name, "bystander")


@pytest.mark.long
def test_repeated_requests_for_a_large_outcome_harm_no_other_user(bystanders: Bystanders) -> None:
    token = bystanders.create_user("repeater", ["writer"], database="mine")
    cluster = bystanders.cluster
    metadata = (("authorization", f"Bearer {token}"),)
    reasons = Counter[str]()
    with channel_to(cluster.members[cluster.leader()]) as channel:
        records = RecordsStub(channel)
        session_id = records.OpenSession(OpenSessionRequest(), metadata=metadata, timeout=60).session_id
        empty = WriteRequest(database="mine", session_id=session_id, sequence=1)
        large = WriteRequest(operations=[entries.create("V")] * BATCH_OPERATIONS)
        large.MergeFrom(empty)
        records.Write(large, metadata=metadata, timeout=60)
        repetitions = CombineRequest(parts=[CombineRequest.Part(write=empty)] * BATCHED_REQUESTS)

        def send() -> None:
            with contextlib.suppress(grpc.RpcError):
                for response in records.Combine(repetitions, metadata=metadata, timeout=15):
                    reasons.update(part.error.reason for part in response.parts)

        with flood(send, callers=32), bystanders.unharmed():
            until(lambda: reasons["USER_THROTTLED"], 120, "the repetitions are throttled")


def probe(address: str, path: str) -> int:
    try:
        with urllib.request.urlopen(f"http://{address}{path}", timeout=30) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        with error:
            return error.code


@pytest.mark.long
def test_node_with_a_stalled_apply_is_alive_but_not_ready(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    held = tmp_path / "held"
    monkeypatch.setenv(ENVIRONMENT, f"node.checkpoint.applied@{held}")
    with (
        Cluster(tmp_path, size=1, metrics=True) as cluster,
        cluster.backups(timeout_s=120) as backups,
        open_blocking_channel(cluster.members[1]) as channel,
        ThreadPoolExecutor(1) as threads,
    ):
        metrics = cluster.metrics[cluster.members[1]]

        def is_healthy() -> bool:
            request = health_pb2.HealthCheckRequest(service="quiesce.v1.Records")
            status = health_pb2_grpc.HealthStub(channel).Check(request, timeout=30).status
            return bool(status == health_pb2.HealthCheckResponse.SERVING)

        # The only node keeps serving during its backup.
        threads.submit(lambda: backups.create().wait().proto)
        until(held.exists, 60, "the apply stands still")
        until(lambda: probe(metrics, "/readyz") == 503 and not is_healthy(), 50, "the node is not ready")
        assert probe(metrics, "/livez") == 200
        assert "it is behind in applying the log" in cluster.nodes[1].tail(200)
        held.unlink()
        until(lambda: probe(metrics, "/readyz") == 200 and is_healthy(), 60, "the node is ready again")
