"""A coordinator stops the reads whose caller has left, finishes changes and jobs, and keeps slow streams alive."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.json_format import ParseDict
from google.protobuf.message_factory import GetMessageClass

from dev.harness import archiving
from dev.harness.cluster import Cluster, open_blocking_channel
from dev.harness.protocol import list_services
from dev.harness.s3_proxy import Proxy, running_proxy
from dev.harness.s3_server import running_s3
from dev.harness.waiting import until
from quiesce import Coordinator
from quiesce.errors import NoAnswer
from quiesce.rpc.credentials import build_auth_metadata
from quiesce.v1.backup_job_pb2 import CreateBackupRequest
from quiesce.v1.backups_pb2_grpc import BackupsStub
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED
from quiesce_coordinator.daemon import LEADERLESS_SERVICES, SERVICES

pytestmark = pytest.mark.xdist_group("abandoned calls")
DELAY_S = 0.15
METHODS = {
    f"{service.name}.{method.name}": method
    for service in list_services()
    if service.full_name in (*SERVICES, *LEADERLESS_SERVICES)
    for method in service.methods
}
READ_ONLY_METHODS = [
    name for name, method in METHODS.items() if method.GetOptions().idempotency_level == MethodOptions.NO_SIDE_EFFECTS
]


@dataclass
class ProxiedArchive:
    """A cluster with continuous backup to a bucket behind a proxy, and one snapshot of database `shop`."""

    cluster: Cluster
    proxy: Proxy
    coordinator: Coordinator
    channel: grpc.Channel
    snapshot_id: str

    def connect(self, timeout_s: float) -> Coordinator:
        return Coordinator(self.cluster.coordinator_address, timeout=timeout_s, **self.cluster.credentials)

    def start_call(self, method: MethodDescriptor, **fields: Any) -> Any:
        """Call a method without a deadline. Its request gets those of `fields` that it has."""
        request = ParseDict(fields, GetMessageClass(method.input_type)(), ignore_unknown_fields=True)
        # In gRPC's wire format a single response is a stream of one.
        send: Any = self.channel.unary_stream(f"/{method.containing_service.full_name}/{method.name}")
        return send(request.SerializeToString(), metadata=build_auth_metadata(self.cluster.credentials))

    def leave_during_request(self, method: MethodDescriptor, **fields: Any) -> None:
        """Call a method, and cancel the call as soon as the bucket gets a request."""
        earlier_count = len(self.proxy.requests)
        call = self.start_call(method, **fields)
        # A stream is not done until it has been read, so do not wait for that.
        deadline_s = time.monotonic() + 3 * DELAY_S
        while len(self.proxy.requests) == earlier_count and time.monotonic() < deadline_s:
            time.sleep(0.005)
        call.cancel()

    def list_further_reads(self) -> list[tuple[str, str]]:
        """Wait until the bucket gets no more requests, and return the read requests that it got meanwhile."""
        first = seen = len(self.proxy.requests)
        while True:
            time.sleep(3 * self.proxy.delay_s)
            if len(self.proxy.requests) == seen:
                return [request for request in self.proxy.requests[first:] if request[0] in ("GET", "HEAD")]
            seen = len(self.proxy.requests)


@pytest.fixture(scope="module")
def running_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxiedArchive]:
    with running_s3(tmp_path_factory.mktemp("s3")) as s3, running_proxy(s3.endpoint) as proxy:
        options = {"repository": s3.address("shop", proxy.endpoint)}
        with (
            Cluster(tmp_path_factory.mktemp("cluster"), size=1, coordinator_options=options) as cluster,
            Coordinator(cluster.coordinator_address, **cluster.credentials) as coordinator,
            open_blocking_channel(cluster.coordinator_address) as channel,
            cluster.client() as client,
        ):
            client.create_database("shop")
            archiving.turn_on(cluster)
            yield ProxiedArchive(cluster, proxy, coordinator, channel, coordinator.snapshots.list()[-1].id)


@pytest.fixture
def site(running_site: ProxiedArchive) -> ProxiedArchive:
    running_site.proxy.delay_s = DELAY_S
    return running_site


@pytest.mark.long
def test_abandoned_reads_stop_asking_the_bucket(site: ProxiedArchive) -> None:
    fields = {
        "snapshot_id": site.snapshot_id,
        "database": "shop",
        "policy": archiving.CONTINUOUS_POLICY,
        "name": archiving.CONTINUOUS_POLICY,
        "members": [{"node_id": 1, "address": "127.0.0.1:1"}],
        "with_window": True,
        "measure": True,
    }

    def count_further_reads(name: str) -> int:
        earlier_count = len(site.proxy.requests)
        site.leave_during_request(METHODS[name], **fields)
        return len(site.list_further_reads()) if len(site.proxy.requests) > earlier_count else 0

    site.list_further_reads()
    # The coordinator's own checks also use the bucket now and then, so each method gets several tries.
    continuing = [name for name in READ_ONLY_METHODS if all(count_further_reads(name) > 1 for _ in range(3))]
    # This method waits for a probe whose result the health monitor uses too.
    assert set(continuing) <= {"Snapshots.ListRepositories"}


def test_read_stops_at_its_deadline(site: ProxiedArchive) -> None:
    def count_further_reads() -> int:
        with site.connect(timeout_s=3 * DELAY_S) as coordinator, pytest.raises(NoAnswer):
            coordinator.snapshots.get("latest", with_window=True)
        return len(site.list_further_reads())

    assert any(count_further_reads() <= 2 for _ in range(3))


def test_abandoned_verification_removes_its_pin(site: ProxiedArchive) -> None:
    def has_pin_request(http_method: str) -> bool:
        return any(method == http_method and "/pins/" in path for method, path in site.proxy.requests)

    site.proxy.requests.clear()
    call = site.start_call(METHODS["Snapshots.Verify"], snapshot_id=site.snapshot_id)
    until(lambda: has_pin_request("PUT"), 30, "the pin", every_s=0.01)
    call.cancel()
    until(lambda: has_pin_request("DELETE"), 30, "the removal of the pin")


def test_stream_outlasts_a_step_that_is_slower_than_its_timeout(site: ProxiedArchive) -> None:
    site.proxy.delay_s = 2.0
    earlier_count = len(site.proxy.requests)

    def speed_up() -> None:
        until(lambda: len(site.proxy.requests) > earlier_count, 30, "the slow request")
        time.sleep(2.0)
        site.proxy.delay_s = 0.0

    with ThreadPoolExecutor(1) as pool, site.connect(timeout_s=1) as coordinator:
        pool.submit(speed_up)
        assert coordinator.retention.collect(dry_run=True).removed == 0


def test_change_finishes_after_its_caller_has_left(site: ProxiedArchive) -> None:
    site.list_further_reads()
    site.proxy.requests.clear()
    call = site.start_call(METHODS["Snapshots.Pin"], snapshot_id=site.snapshot_id, reason="legal hold")
    until(lambda: site.proxy.requests, 30, "the first request", every_s=0.01)
    call.cancel()
    site.proxy.delay_s = 0.0
    until(lambda: site.coordinator.snapshots.unpin(site.snapshot_id), 30, "the pin")


def test_job_finishes_after_its_callers_deadline(site: ProxiedArchive) -> None:
    metadata = build_auth_metadata(site.cluster.credentials)
    call = BackupsStub(site.channel).Create(CreateBackupRequest(), timeout=3, metadata=metadata)
    job_id = next(call).job_id
    with pytest.raises(grpc.RpcError):
        list(call)
    site.proxy.delay_s = 0.0
    *_, last_update = site.coordinator.backups.watch(job_id)
    assert last_update.proto.job.state == JOB_STATE_SUCCEEDED
