"""No request fails because of a backup, whichever client sends it. New work avoids the drained node."""

import base64
import contextlib
import gzip
import itertools
import json
import secrets
import socket
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from http.client import HTTPResponse
from typing import Any

import grpc
import pytest

from dev.harness.cluster import Cluster, free_ports
from dev.harness.paths import ROOT
from dev.harness.waiting import until
from quiesce import RID, Client
from quiesce.addresses import split_address
from quiesce.client import discovery
from quiesce.client.sql.statements import ClientDatabase
from quiesce.errors import OutOfService
from quiesce.records import create
from quiesce.rpc import from_rpc_error
from quiesce.rpc.credentials import AUTHORIZATION, BEARER
from quiesce.v1 import audit_pb2, databases_pb2, jobs_pb2, query_pb2, records_pb2
from quiesce.v1.audit_pb2_grpc import AuditStub
from quiesce.v1.databases_pb2_grpc import DatabasesStub
from quiesce.v1.node_pb2 import SERVING_STATE_DRAINED
from quiesce.v1.query_pb2_grpc import QueryStub
from quiesce.v1.records_pb2_grpc import RecordsStub
from tests.support.client.daemon_calls import connect_daemon_calls
from tests.support.deployment.proxies import HAProxy, run_haproxy
from tests.support.e2e.backup import Backup, wait_until_drainable
from tests.support.e2e.metrics import scrape
from tests.support.e2e.raw import blocking_channel
from tests.support.e2e.web import build_patient_web_daemon, wait_for_web

pytestmark = [pytest.mark.timeout(600)]
# The database of the clients. Complete backups are of EMPTY, so that they are short.
SHOP = "shop"
EMPTY = "empty"
ITEMS = 2_500
PASSWORD = secrets.token_hex(8)
FIRST_ITEM = records_pb2.GetRequest(database=SHOP, ids=[records_pb2.RecordId(cluster=6, position=0)])
ROUND_ROBIN: dict[str, Any] = {"loadBalancingConfig": [{"round_robin": {}}]}
HEALTH_CHECK = {"healthCheckConfig": {"serviceName": "quiesce.v1.Records"}}
BACKOFF = {"maxAttempts": 4, "initialBackoff": "0.01s", "maxBackoff": "0.1s", "backoffMultiplier": 2}
RETRY = {"methodConfig": [{"name": [{}], "retryPolicy": {**BACKOFF, "retryableStatusCodes": ["UNAVAILABLE"]}}]}


def fill_class(client: Client, database: str, class_name: str, records: int, text_bytes: int) -> None:
    """Create a class with records whose text is random, so that compression does not shrink them."""
    client.database(database).create_class(class_name)
    for _ in range(records // 250):
        bodies = [{"n": 0, "text": secrets.token_hex(text_bytes // 2)} for _ in range(250)]
        client.database(database).write([create(body, class_name=class_name) for body in bodies])


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    # With this grace period, a drain that ends reads does so at once. Paused readers must outlast a slow machine.
    options = {"drain-grace": "10ms", "scan-stall": "10min"}
    with Cluster(tmp_path_factory.mktemp("unnoticed"), metrics=True, node_options=options) as running:
        with running.client() as client:
            client.create_database(EMPTY)
            client.create_database(SHOP)
            fill_class(client, SHOP, "Item", ITEMS, 200)
            client.database(SHOP).create_class("Sale")
        yield running


@dataclass(frozen=True)
class Web:
    """The ports of `quiesce web`, and a token for its gRPC port."""

    http_port: int
    grpc_port: int
    token: str

    def open(self, path: str, body: str | None = None) -> HTTPResponse:
        headers = {"Authorization": f"Basic {base64.b64encode(f'ada:{PASSWORD}'.encode()).decode()}"}
        url = f"http://127.0.0.1:{self.http_port}/{path}"
        try:
            response: HTTPResponse = urllib.request.urlopen(
                urllib.request.Request(url, body.encode() if body else None, headers), timeout=300
            )
        except urllib.error.HTTPError as error:
            raise AssertionError(f"{url}: {error.code} {error.read().decode()}") from None
        return response

    def fetch(self, path: str, body: str | None = None) -> Any:
        with self.open(path, body) as response:
            return json.load(response)


@pytest.fixture(scope="module")
def web(cluster: Cluster) -> Iterator[Web]:
    http_port, grpc_port = free_ports(2)
    with cluster.client() as client:
        client.users.create("ada", password=PASSWORD, roles=["developer"])
        token = client.users.create_token("ada").token
    listen = ["--listen", f"127.0.0.1:{http_port}", "--grpc", f"127.0.0.1:{grpc_port}"]
    daemon = build_patient_web_daemon(["--cluster", cluster.addresses, *listen], cluster.directory / "web.log")
    daemon.start()
    wait_for_web(daemon)
    yield Web(http_port, grpc_port, token)
    daemon.stop()


@pytest.fixture(scope="module")
def haproxy_address() -> str:
    return f"127.0.0.1:{free_ports(1)[0]}"


@pytest.fixture(scope="module")
def haproxy(cluster: Cluster, haproxy_address: str) -> Iterator[HAProxy]:
    """HAProxy with the configuration in deploy/. Only the ports differ."""
    config = (ROOT / "deploy/haproxy/haproxy.cfg").read_text().replace(":7110", haproxy_address)
    for node, address in cluster.members.items():
        metrics_port = cluster.metrics[address].rpartition(":")[2]
        config = config.replace(f"127.0.0.1:710{node} port 720{node}", f"{address} port {metrics_port}")
    with run_haproxy(config, cluster.directory / "haproxy") as running:
        yield running


def back_up(cluster: Cluster, node_id: int = 0) -> jobs_pb2.Job:
    """Make a complete backup that drains its replica."""
    wait_until_drainable(cluster)
    backup = Backup(cluster, node_id=node_id, databases=[EMPTY])
    job = backup.end()
    assert (backup.error, job.state, job.backup.drained) == (None, jobs_pb2.JOB_STATE_SUCCEEDED, True)
    return job


@contextlib.contextmanager
def slow_backup(cluster: Cluster, node_id: int) -> Iterator[Backup]:
    """Keep a node (0: any) drained by a backup that would take very long."""
    wait_until_drainable(cluster)
    backup = Backup(cluster, node_id=node_id, rate_limit=1_000)
    job = backup.wait_for("snapshot")
    try:
        assert job.backup.drained
        yield backup
    finally:
        with cluster.backups() as backups:
            backups.cancel(job.id)
        backup.end()
        cluster.wait_until_serving()


@contextlib.contextmanager
def repeating(requests: Mapping[str, Callable[[], object]]) -> Iterator[None]:
    """Repeat each request in a thread of its own during the block. Fail if any of them fails once."""
    ended = threading.Event()

    def repeat(request: Callable[[], object]) -> None:
        while not ended.wait(0.05):
            request()

    for request in requests.values():
        request()
    with ThreadPoolExecutor(len(requests)) as pool:
        futures = {name: pool.submit(repeat, request) for name, request in requests.items()}
        try:
            yield
        finally:
            ended.set()
    assert {name: future.exception() for name, future in futures.items() if future.exception()} == {}


def plain_reads(stack: contextlib.ExitStack, target: str, config: Mapping[str, Any]) -> Callable[[], object]:
    """Return a function that reads through three gRPC channels in turn, without the library."""
    channels = [stack.enter_context(blocking_channel(target, service_config=config)) for _ in range(3)]
    stubs = itertools.cycle(map(RecordsStub, channels))
    return lambda: next(stubs).Get(FIRST_ITEM, timeout=30)


def reads_of_one_node(stack: contextlib.ExitStack, address: str, client: Client) -> Callable[[], None]:
    """Return a function that writes a record, and then sends each kind of read to one node, without the library."""
    channel = stack.enter_context(blocking_channel(address))
    records = RecordsStub(channel)
    databases = DatabasesStub(channel)
    audit = AuditStub(channel)

    def read() -> None:
        rid = client.database(SHOP).write([create({}, class_name="Sale")])[0].rid
        get = records_pb2.GetRequest(database=SHOP, ids=[rid.to_proto()])
        assert records.Get(get, timeout=30).records, "an acknowledged write is missing"
        [combined] = records.Combine(
            records_pb2.CombineRequest(parts=[records_pb2.CombineRequest.Part(get=get)]), timeout=30
        )
        assert combined.parts[0].get.records
        assert list(records.Scan(records_pb2.ScanRequest(database=SHOP, cluster=6, limit=1), timeout=30))
        view = records.OpenView(records_pb2.OpenViewRequest(database=SHOP), timeout=30)
        get.view = next(view).view
        assert records.Get(get, timeout=30).records
        view.cancel()
        databases.Get(databases_pb2.GetDatabaseRequest(name=SHOP), timeout=30)
        databases.List(databases_pb2.ListDatabasesRequest(), timeout=30)
        audit.List(audit_pb2.ListAuditEntriesRequest(chain=audit_pb2.AUDIT_CHAIN_CALLS, before=1), timeout=30)

    return read


@pytest.mark.parametrize("role", ["follower", pytest.param("leader", marks=pytest.mark.long)])
@pytest.mark.promise("P2")
def test_short_requests_succeed_during_a_backup(cluster: Cluster, web: Web, role: str) -> None:
    leader = cluster.leader()
    follower = cluster.followers()[0]
    with contextlib.ExitStack() as stack:
        client = stack.enter_context(cluster.client())
        all_nodes = f"ipv4:{cluster.addresses}"
        requests = {
            "library get": lambda: client.database(SHOP).get([RID(6, 0)]),
            "HTTP get": lambda: web.fetch(f"document/{SHOP}/6:0"),
            "HTTP insert": lambda: web.fetch(f"command/{SHOP}/sql", "INSERT INTO Sale SET n = 1"),
            "round robin": plain_reads(stack, all_nodes, ROUND_ROBIN),
            "round robin, health check": plain_reads(stack, all_nodes, ROUND_ROBIN | HEALTH_CHECK),
            "follower": reads_of_one_node(stack, cluster.members[follower], client),
            "leader": reads_of_one_node(stack, cluster.members[leader], client),
        }
        with repeating(requests):
            back_up(cluster, leader if role == "leader" else follower)


@pytest.mark.promise("P2")
def test_haproxy_keeps_old_connections_and_sends_new_ones_elsewhere(
    cluster: Cluster, haproxy: HAProxy, haproxy_address: str
) -> None:
    node = cluster.followers()[0]
    haproxy.wait_until_up(set(cluster.members))
    with contextlib.ExitStack() as stack:
        requests = {
            "plain": plain_reads(stack, haproxy_address, {}),
            "retry": plain_reads(stack, haproxy_address, RETRY),
        }
        for request in [*requests.values()] * 3:
            request()
        connections = haproxy.fetch_servers()[node]["stot"]
        assert int(connections) > 0
        with repeating(requests), slow_backup(cluster, node):
            haproxy.wait_until_up(set(cluster.members) - {node})
            read_on_new_connections = plain_reads(stack, haproxy_address, {})
            for request in [read_on_new_connections, *requests.values()] * 3:
                request()
            assert haproxy.fetch_servers()[node]["stot"] == connections


@pytest.mark.long
def test_haproxy_limits_the_connections_of_one_address(
    cluster: Cluster, haproxy: HAProxy, haproxy_address: str
) -> None:
    def count_connections() -> int:
        return sum(int(row["stot"]) for row in haproxy.fetch_servers().values())

    haproxy.wait_until_up(set(cluster.members))
    limit = 200  # connections per source address, from haproxy.cfg
    before = count_connections()
    with contextlib.ExitStack() as stack:
        connect = partial(socket.create_connection, split_address(haproxy_address), 30, ("127.0.0.9", 0))
        for _ in range(limit):
            stack.enter_context(connect())
        until(lambda: count_connections() == before + limit, 30, "the nodes accept the connections")
        for _ in range(50):
            with contextlib.suppress(ConnectionError), connect() as refused:
                assert refused.recv(1) == b""
        assert count_connections() == before + limit
        plain_reads(stack, haproxy_address, {})()


def count_client_calls(cluster: Cluster, node: int) -> float:
    """Return the number of calls for records and databases that a node has answered or refused."""
    counts = scrape(cluster.metrics[cluster.members[node]])["requests_total"]
    return sum(count for labels, count in counts.items() if "Records/" in labels or "Databases/" in labels)


@pytest.mark.promise("P2")
def test_library_sends_no_new_call_to_the_drained_node(
    cluster: Cluster, web: Web, monkeypatch: pytest.MonkeyPatch
) -> None:
    def work(client: Client) -> None:
        shop = client.database(SHOP)
        for _ in cluster.members:
            shop.get([RID(6, 0)])
        for _ in cluster.members:
            list(shop.query("SELECT FROM Item LIMIT 1"))
        shop.write([create({}, class_name="Sale")])

    node = cluster.followers()[0]
    with cluster.client() as active, cluster.client() as idle, cluster.client() as fresh:
        with monkeypatch.context() as patch:
            # This client stops following drains at once.
            patch.setattr(discovery, "IDLE_S", 0.0)
            work(idle)
        work(active)
        web.fetch(f"document/{SHOP}/6:0")
        with slow_backup(cluster, node):
            before = count_client_calls(cluster, node)
            for client in (active, idle, fresh):
                work(client)
            for _ in cluster.members:
                web.fetch(f"document/{SHOP}/6:0")
            assert count_client_calls(cluster, node) == before
        until(
            lambda: active.database(SHOP).get([RID(6, 0)]) and count_client_calls(cluster, node) > before,
            10,
            "it gets calls",
        )


def wait_for_long_read(cluster: Cluster, client: Client) -> int:
    """Return the node that has a long read."""

    def busy_nodes() -> list[int]:
        return [node for node in cluster.members if client.admin.status(node).long_reads]

    return until(busy_nodes, 20, "a long read")[0]


@pytest.mark.promise("P2")
def test_update_finishes_on_the_drained_node(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    backed_up = threading.Event()
    write = ClientDatabase.write_records

    def write_and_pause(database: ClientDatabase, *arguments: Any, **options: Any) -> Any:
        written = write(database, *arguments, **options)
        backed_up.wait(120)
        return written

    monkeypatch.setattr(ClientDatabase, "write_records", write_and_pause)
    with cluster.client() as client, ThreadPoolExecutor(1) as pool:
        update = pool.submit(client.database(SHOP).command, "UPDATE Item SET n = n + 1")
        try:
            node = wait_for_long_read(cluster, client)
            with cluster.backups() as backups:
                assert backups.preview()[0].node_id != node
            back_up(cluster, node)
            assert client.admin.status(node).long_reads == 1
        finally:
            backed_up.set()
        assert update.result().count == ITEMS


@pytest.mark.promise("P2")
@pytest.mark.long
def test_slow_readers_finish_on_the_drained_node(cluster: Cluster, web: Web) -> None:
    # More than the buffers of gRPC and TCP hold.
    records = 5_000
    with cluster.client() as client, contextlib.ExitStack() as stack:
        client.create_database("large")
        fill_class(client, "large", "Page", records, 16_000)
        channel = stack.enter_context(grpc.insecure_channel(f"127.0.0.1:{web.grpc_port}"))
        select = query_pb2.SelectRequest(database="large", statement="SELECT FROM Page")
        batches = QueryStub(channel).Select(select, metadata=((AUTHORIZATION, f"{BEARER}{web.token}"),))
        command = [sys.executable, "-m", "quiesce_cli", "export", "large", "-", "--cluster", cluster.addresses]
        export = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        readers: dict[str, Iterator[object]] = {
            "scan": iter(client.database("large").scan(class_name="Page")),
            "query": client.database("large").query("SELECT FROM Page"),
            "Query/Select": (row for batch in batches for row in batch.rows),
            "quiesce export": exported_pages(export.stdout),
            "HTTP export": exported_pages(stack.enter_context(web.open("export/large"))),
        }
        for reader in readers.values():
            next(reader)
        until(lambda: sum(client.admin.status(n).long_reads for n in cluster.members) == len(readers), 20, "all read")
        for node in cluster.members:
            back_up(cluster, node)
        assert sum(client.admin.status(node).long_reads for node in cluster.members) == len(readers)
        assert {name: 1 + sum(1 for _ in reader) for name, reader in readers.items()} == dict.fromkeys(readers, records)
        assert export.wait(60) == 0
        client.drop_database("large")


def exported_pages(stream: Any) -> Iterator[object]:
    """Yield one item after the beginning of an export has arrived, and then one for each further record of Page."""
    beginning = stream.read(100_000)
    yield None
    content = beginning + stream.read()
    export = json.loads(gzip.decompress(content) if content.startswith(b"\x1f\x8b") else content)
    yield from [record for record in export["records"] if record.get("@class") == "Page"][1:]


@pytest.mark.long
@pytest.mark.promise("P2")
def test_large_statements_finish_on_the_drained_node(cluster: Cluster, web: Web) -> None:
    records = 60_000
    with cluster.client() as client, ThreadPoolExecutor(1) as pool:
        client.create_database("many")
        fill_class(client, "many", "Row", records, 600)
        statements: list[Callable[[], int]] = [
            lambda: client.database("many").command("UPDATE Row SET n = n + 1").count,
            lambda: web.fetch("command/many/sql", "UPDATE Row SET n = n + 1")["result"][0]["count"],
            lambda: client.database("many").command("DELETE FROM Row WHERE n = 2").count,
        ]
        for statement in statements:
            count = pool.submit(statement)
            with slow_backup(cluster, wait_for_long_read(cluster, client)):
                assert count.result() == records


@pytest.mark.long
@pytest.mark.promise("P2", fault="the drained node stops")
def test_drain_stays_soft_if_the_node_stops_and_another_continues(cluster: Cluster) -> None:
    followers = set(cluster.followers())
    with cluster.client() as client, slow_backup(cluster, 0) as backup, contextlib.ExitStack() as stack:
        first = backup.fetch_job().backup.node_id
        [second] = followers - {first}
        read = reads_of_one_node(stack, cluster.members[second], client)
        with repeating({"second": read}):
            assert cluster.nodes[first].stop() == 0
            cluster.nodes[first].start()
            until(lambda: backup.fetch_job().backup.node_id == second, 30, "the next attempt")
            backup.wait_for("snapshot")
            read()


def test_drained_leader_serves_and_only_operator_drain_rejects(cluster: Cluster) -> None:
    node = cluster.leader()
    with cluster.client() as client, contextlib.ExitStack() as stack:
        read = reads_of_one_node(stack, cluster.members[node], client)
        with repeating({"leader": read}):
            daemon = connect_daemon_calls(client)
            lease = daemon.acquire_backup_lease(node, "test", "a soft drain of the leader", 60)
            until(lambda: cluster.leader() not in (0, node), 20, "another node leads")
            read()
            daemon.release_backup_lease(lease.epoch)
            cluster.wait_until_serving()

        lease = client.admin.acquire_lease(node, "operator", "new disk", 60).proto
        until(lambda: client.admin.status(node).proto.serving == SERVING_STATE_DRAINED, 10, "drained")
        with pytest.raises(grpc.RpcError) as refused:
            read()
        assert isinstance(from_rpc_error(refused.value, addresses=""), OutOfService)
        client.admin.release_lease(lease.epoch)
    cluster.wait_until_serving()
