"""A company's set-up: certificates from an intermediate authority, and the proxies of docs/guide/proxies.md.

The daemons' certificates have only the name `quiesce`, and clients verify the host that they dial. A client therefore
cannot use the nodes' own addresses, and every call passes through a proxy.
"""

import contextlib
import itertools
import json
import re
import secrets
import shutil
import ssl
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

import grpc
import pytest
import yaml
from cryptography import x509
from playwright.sync_api import expect

from dev.harness import archiving
from dev.harness.cli import Answer, quiesce
from dev.harness.cluster import Cluster, free_ports, set_variables
from dev.harness.paths import ROOT
from dev.harness.waiting import until
from quiesce import Client, Coordinator, Database, Transaction, create
from quiesce.addresses import split_address
from quiesce.client.connections import ROUTING_KEY
from quiesce.client.coordinator.snapshot_records import ServedDatabase
from quiesce.durations import PROBE_TIMEOUT_S
from quiesce.errors import CertificateRejected, NoAnswer, TransactionAborted, ViewMisrouted, ViewUnreachable
from quiesce.v1.node_pb2 import GetStatusRequest, NodeStatus
from quiesce.v1.node_pb2_grpc import NodeStub
from quiesce_core.server.access import generate_token
from quiesce_core.server.signed_tokens import sign_token
from tests.support.company_certificates import CompanyCertificate, Profile, create_root
from tests.support.deployment.kubernetes import render_chart
from tests.support.deployment.proxies import Nginx, ProxyAccess, run_haproxy, run_nginx
from tests.support.e2e.backup import Backup, find_leading_coordinator, wait_until_drainable
from tests.support.e2e.grpcurl import GrpcurlCall, create_token
from tests.support.e2e.people import DATABASE, contents, make_database
from tests.support.e2e.web import PASSWORD, log_in, open_browser, running_web

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]
GUIDE = (ROOT / "docs/guide/proxies.md").read_text()
PEOPLE = 1_000
TEXTS = 16
# The client reads this query's records from a view.
COUNT = "SELECT count(*) AS people FROM Person WHERE name LIKE 'Person%'"
DAEMON_PROFILE = Profile(extensions={"subjectAltName": "DNS:quiesce"})


def read_guide_block(language: str) -> str:
    return str(re.findall(rf"(?ms)^```{language}\n(.*?)^```", GUIDE)[0])


@dataclass(frozen=True)
class Company:
    """The authorities, and the directories with the certificates of the daemons and of the proxies."""

    root: CompanyCertificate
    daemon_directory: Path
    proxy_directory: Path

    def issue_certificates(self, intermediate_name: str) -> None:
        """Create a new intermediate authority, and replace all certificates with ones that it has issued."""
        intermediate = self.root.issue_intermediate(intermediate_name)
        intermediate.issue_leaf("daemons", DAEMON_PROFILE).install(self.daemon_directory)
        directory = intermediate.issue_leaf("proxy", dns_names=[]).install(self.proxy_directory)
        chain = (directory / "tls.crt").read_text()
        key = (directory / "tls.key").read_text()
        for name, content in {"db.crt": chain, "db.key": key, "db.pem": chain + key}.items():
            (directory / name).write_text(content)


@dataclass(frozen=True)
class CompanyAccess(ProxyAccess):
    """An administrator's access to a proxy that has the guide's configuration."""

    company: Company
    page_port: int
    # The port of `quiesce web` behind the proxy.
    web_port: int

    def connect(self) -> Client:
        return Client(self.node_address, timeout=30, **self.credentials)

    def connect_coordinator(self) -> Coordinator:
        return Coordinator(self.coordinator_address, **self.credentials)

    def run(self, *arguments: str, **variables: str) -> str:
        """Run a `quiesce` command that must succeed, and return its output."""
        answer = self.try_run(*arguments, **variables)
        assert answer.code == 0, answer.output + answer.error
        return answer.output

    def try_run(self, *arguments: str, **variables: str) -> Answer:
        return quiesce(*arguments, environment=self.environment | variables)

    def build_config(self, proxy: str, cluster: Cluster) -> str:
        """Return the guide's configuration of `nginx` or `haproxy`. Only addresses and paths differ."""
        replacements = {f"10.0.0.{node}:7101": address for node, address in cluster.members.items()}
        for number, address in enumerate(cluster.coordinator_address.split(","), 1):
            replacements[f"10.0.0.{number}:7100"] = address
        replacements[f"/etc/{proxy}/tls"] = str(self.company.proxy_directory)
        ports = {7101: self.node_port, 7100: self.coordinator_port, 443: self.page_port, 2480: self.web_port}
        replacements |= {str(shown_port): str(port) for shown_port, port in ports.items()}
        pattern = "|".join(map(re.escape, replacements))
        return re.sub(pattern, lambda match: replacements[match[0]], read_guide_block(proxy))


def allocate_access(company: Company, token: str) -> CompanyAccess:
    """Choose the ports for a proxy that is not running yet."""
    node_port, coordinator_port, page_port, web_port = free_ports(4)
    return CompanyAccess(company.root.certificate, token, node_port, coordinator_port, company, page_port, web_port)


@pytest.fixture(scope="module")
def company(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Company]:
    """Give the daemons and the tests a company's certificate in place of the usual one."""
    directory = tmp_path_factory.mktemp("company")
    company = Company(create_root(directory / "pki"), directory / "daemons", directory / "proxy")
    company.issue_certificates("Issuing CA 1")
    with set_variables(
        QUIESCE_CERTIFICATES=str(company.daemon_directory),
        QUIESCE_CA=str(company.root.certificate),
        QUIESCE_TOKEN=sign_token(company.daemon_directory / "tls.crt", company.daemon_directory / "tls.key"),
    ):
        yield company


@pytest.fixture(scope="module")
def cluster(company: Company, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), coordinators=2) as running:
        with running.client() as client:
            make_database(client, PEOPLE)
            client.database(DATABASE).create_class("Visit")
            client.users.create("ada", password=PASSWORD, roles=["admin"])
        # A watch needs continuous backup.
        archiving.turn_on(running)
        yield running


@pytest.fixture
def access(company: Company, cluster: Cluster) -> CompanyAccess:
    """Ports on which no proxy listens yet. All daemons are running."""
    cluster.start()
    with cluster.client() as client:
        return allocate_access(company, client.users.create_token("ada").token)


@pytest.fixture
def nginx(access: CompanyAccess, cluster: Cluster, tmp_path: Path) -> Iterator[Nginx]:
    with run_nginx(access.build_config("nginx", cluster), tmp_path / "nginx") as running:
        yield running


@pytest.fixture(params=["nginx", "haproxy"])
def proxy(request: pytest.FixtureRequest, access: CompanyAccess, cluster: Cluster, tmp_path: Path) -> Iterator[str]:
    """Runs each proxy in turn on the ports of `access`, and returns its name."""
    with run_proxy(request.param, access.build_config(request.param, cluster), tmp_path):
        yield request.param


def run_proxy(name: str, config: str, directory: Path) -> contextlib.AbstractContextManager[object]:
    return run_nginx(config, directory / name) if name == "nginx" else run_haproxy(config, directory / name)


def count_people(database: Database | ServedDatabase | Transaction) -> int:
    [row] = database.query(COUNT)
    return int(row["people"])


def record_visit(transaction: Transaction) -> None:
    transaction.command("INSERT INTO Visit SET people = ?", [count_people(transaction)])
    transaction.command("UPDATE Person SET seen = true WHERE number = 1")


def create_large_database(client: Client, name: str) -> Database:
    """Create a database that exceeds nginx's default request size and an upload's window, even when compressed."""
    database = client.create_database(name)
    database.create_class("Text")
    database.write([create({"text": secrets.token_hex(300_000)}, class_name="Text") for _ in range(TEXTS)])
    return database


def list_view_holders(cluster: Cluster) -> list[int]:
    """Return the running nodes that have had a view open for some time."""
    with cluster.client() as client:
        running = [node for node, daemon in cluster.nodes.items() if daemon.running]
        return [node for node in running if client.admin.status(node).long_reads]


def fetch_issuers(cluster: Cluster) -> set[str]:
    """Return the issuers of the certificates that the nodes and the coordinators present."""
    addresses = [*cluster.members.values(), *cluster.coordinator_address.split(",")]
    certificates = [ssl.get_server_certificate(split_address(address), timeout=30) for address in addresses]
    return {x509.load_pem_x509_certificate(pem.encode()).issuer.rfc4514_string() for pem in certificates}


@pytest.mark.long
@pytest.mark.promise("P28")
def test_company_runs_backs_up_and_restores_a_cluster(
    company: Company, cluster: Cluster, access: CompanyAccess, nginx: Nginx, tmp_path: Path
) -> None:
    behind_haproxy = allocate_access(company, access.token)
    with (
        run_haproxy(behind_haproxy.build_config("haproxy", cluster), tmp_path / "haproxy"),
        access.connect() as nginx_client,
        behind_haproxy.connect() as haproxy_client,
        access.connect_coordinator() as coordinator,
    ):
        access.run("policies", "create", "often", "--every", "1m", "--keep-last", "9")
        databases = [nginx_client.database(DATABASE), haproxy_client.database(DATABASE)]
        watches = [database.watch(after=next(database.watch(progress=True)).token) for database in databases]

        def work_through_both_proxies() -> str:
            """Run a transaction, watch it, and request a backup through each proxy. Return the last snapshot's id."""
            for database, route in zip(databases, (access, behind_haproxy), strict=True):
                database.run_transaction(record_visit)
                for watch in watches:
                    assert "Visit" in {changed.class_name for changed in next(watch).records}
                call = GrpcurlCall(cluster, route.coordinator_address, route.token, "quiesce.v1.Backups/Create", {})
                job = call.wait_for_success()
            return str(job["snapshot_id"])

        work_through_both_proxies()
        company.issue_certificates("Issuing CA 2")
        nginx.reload()
        until(lambda: fetch_issuers(cluster) == {"CN=Issuing CA 2"}, 20, "all daemons use the new intermediate")
        jobs_before = {job.id for job in coordinator.backups.list()}
        access.run("backup")
        snapshot_id = work_through_both_proxies()
        expected_records = contents(nginx_client)
        check_page(access, cluster, tmp_path)

        def has_scheduled_backup() -> bool:
            new_jobs = [job for job in coordinator.backups.list() if job.id not in jobs_before]
            return any(job.policy == "often" and job.state == "succeeded" for job in new_jobs)

        until(has_scheduled_backup, 60, "the schedule takes a backup with the new certificates")
        access.run("policies", "update", "often", "--every", "7d", "--yes")
        assert [job.error for job in coordinator.backups.list() if job.state == "failed"] == []

    cluster.stop()
    check_restore(company, cluster.repository, snapshot_id, expected_records, tmp_path)


def check_page(access: CompanyAccess, cluster: Cluster, directory: Path) -> None:
    url = f"https://localhost:{access.page_port}/quiesce/"
    options = ["--public-url", url, "--cluster", cluster.addresses, "--coordinator", cluster.coordinator_address]
    with running_web(f"127.0.0.1:{access.web_port}", directory / "web.log", *options), open_browser() as browser:
        # The browser does not know the company's root.
        page = browser.new_page(ignore_https_errors=True)
        page.goto(url)
        log_in(page)
        expect(page.locator("nav .cluster")).to_contain_text(cluster.name, timeout=60_000)


def check_restore(
    company: Company, repository: Path, snapshot_id: str, expected_records: object, directory: Path
) -> None:
    """Restore into waiting nodes through nginx, and read the records through HAProxy."""
    # The old cluster goes on using its repository in later tests.
    options = {"repository": str(shutil.copytree(repository, directory / "repository"))}
    new = Cluster(directory / "new", coordinators=2, await_restore=True, coordinator_options=options)
    members = ",".join(f"{node}={address}" for node, address in new.members.items())
    for daemon in new.nodes.values():
        daemon.arguments += ["--members", members]
    with new:
        new.wait_until_awaiting_restore()
        access = allocate_access(company, token="")
        with run_nginx(access.build_config("nginx", new), directory / "new-nginx"):
            # Waiting nodes have no users.
            refusal = access.try_run("restore", snapshot_id, QUIESCE_TOKEN=generate_token())
            assert "set QUIESCE_CERTIFICATES" in refusal.error
            access.run("restore", snapshot_id, QUIESCE_CERTIFICATES=str(company.daemon_directory))
        new.wait_until_serving()
        access = replace(access, token=create_token(new, "grace", "admin"))
        with (
            run_haproxy(access.build_config("haproxy", new), directory / "new-haproxy"),
            access.connect() as client,
        ):
            assert contents(client) == expected_records


def test_certificate_of_the_proxy_grants_no_rights(company: Company, cluster: Cluster) -> None:
    """It comes from the same intermediate as the daemons' certificate, but lacks the name `quiesce`."""
    cluster.start()
    token = sign_token(company.proxy_directory / "tls.crt", company.proxy_directory / "tls.key")
    ca = company.root.certificate
    cause = "does not contain the DNS name `quiesce`"
    with Client(cluster.addresses, ca=ca, token=token) as client, pytest.raises(CertificateRejected, match=cause):
        client.list_databases()
    with (
        Coordinator(cluster.coordinator_address, ca=ca, token=token) as coordinator,
        pytest.raises(CertificateRejected, match=cause),
    ):
        coordinator.backups.list()


@pytest.mark.long
@pytest.mark.promise("P28")
def test_commands_work_through_a_proxy(proxy: str, access: CompanyAccess, tmp_path: Path) -> None:
    nodes = json.loads(access.run("nodes", "--output", "json"))["nodes"]
    assert [node["serving"] for node in nodes] == ["serving"] * 3

    with access.connect() as client:
        assert client.users.log_in("ada", PASSWORD).token
        create_large_database(client, proxy)
    export = str(tmp_path / "export.json.gz")
    with access.connect_coordinator() as coordinator:
        coordinator.orientdb_files.export_file(proxy, export)
    access.run("import", export, "--database", f"{proxy}_copy", "--via-coordinator")
    with access.connect() as client:
        assert len(list(client.database(f"{proxy}_copy").scan(class_name="Text"))) == TEXTS

    access.run("backup")
    with access.connect_coordinator() as coordinator:
        assert count_people(coordinator.snapshot_records.open("latest", DATABASE)) == PEOPLE
    access.run("recover", "latest", "--database", proxy, "--as", f"{proxy}_recovered", "--yes")
    for command in ("status", "doctor"):
        access.run(command)


@pytest.mark.long
@pytest.mark.usefixtures("proxy")
def test_calls_are_spread_with_and_without_a_routing_key(access: CompanyAccess, cluster: Cluster) -> None:
    with access.connect() as client:
        seen_nodes = set()

        def has_reached_all_nodes() -> bool:
            count_people(client.database(DATABASE))
            # A call to an address uses the key of the latest query.
            seen_nodes.add(client.admin.status(access.node_address).node_id)
            return seen_nodes == set(cluster.members)

        until(has_reached_all_nodes, 10, "the client has used every node")

    credentials = grpc.ssl_channel_credentials(access.ca.read_bytes())
    with grpc.secure_channel(access.node_address, credentials) as channel:
        metadata = (("authorization", f"Bearer {access.token}"),)
        statuses = [NodeStub(channel).GetStatus(GetStatusRequest(), metadata=metadata, timeout=30) for _ in range(12)]
    assert {status.node_id for status in statuses} == set(cluster.members)


@pytest.mark.long
@pytest.mark.usefixtures("proxy")
def test_concurrent_transactions_do_not_block_their_own_reads(access: CompanyAccess) -> None:
    # This exceeds both a proxy's default limit of calls on one connection, and the number of views on one node.
    transaction_count = 130
    with access.connect() as client, contextlib.ExitStack() as stack:
        for _ in range(transaction_count):
            transaction = stack.enter_context(client.database(DATABASE).transaction())
            assert len(list(transaction.query("SELECT FROM Person WHERE number = 1"))) == 1


@pytest.mark.long
@pytest.mark.promise("P2", "P28")
@pytest.mark.usefixtures("proxy")
def test_transaction_continues_while_its_node_is_backed_up(access: CompanyAccess, cluster: Cluster) -> None:
    with access.connect() as client, client.database(DATABASE).transaction() as transaction:
        count_people(transaction)
        [node] = until(lambda: list_view_holders(cluster), 20, "a node has the view")
        wait_until_drainable(cluster)
        backup = Backup(cluster, node_id=node)
        while backup.is_alive():
            assert count_people(transaction) == PEOPLE
        assert backup.end().backup.drained


@pytest.mark.promise("P28", fault="the proxy does not hash")
@pytest.mark.parametrize("name", ["nginx", "haproxy"])
def test_proxy_that_does_not_hash_is_named(name: str, access: CompanyAccess, cluster: Cluster, tmp_path: Path) -> None:
    config = re.sub(r"(?m)^ *(hash |balance |hash-type ).*$", "", access.build_config(name, cluster))
    with run_proxy(name, config, tmp_path), access.connect() as client:
        database = client.database(DATABASE)
        database.write([create({}, class_name="Visit")])
        with pytest.raises(ViewMisrouted, match="hash on the `quiesce-routing-key` header"):
            database.run_transaction(lambda transaction: [count_people(transaction) for _ in range(10)])


@pytest.mark.promise("P28", fault="a node behind the proxy is killed, and returns")
@pytest.mark.long
@pytest.mark.usefixtures("proxy")
def test_restart_of_a_node_is_not_blamed_on_the_proxy(access: CompanyAccess, cluster: Cluster) -> None:
    victim = cluster.nodes[cluster.followers()[0]]

    @contextlib.contextmanager
    def open_transactions() -> Iterator[list[Transaction]]:
        """Open transactions with separate clients, so that the views are spread over the nodes."""
        with contextlib.ExitStack() as stack:
            clients = [stack.enter_context(access.connect()) for _ in range(30)]
            transactions = [client.database(DATABASE).transaction().__enter__() for client in clients]
            # A view can be lost already, because HAProxy moves keys again when its health check notices a dead node.
            collect_abort_causes(transactions)
            yield transactions

    def collect_abort_causes(transactions: list[Transaction]) -> set[type]:
        """Return the classes of the errors that have aborted transactions."""
        causes: set[type] = set()
        for transaction in transactions:
            try:
                count_people(transaction)
            except TransactionAborted as error:
                causes.add(type(error.__cause__))
        return causes

    with open_transactions() as transactions:
        victim.kill()
        assert collect_abort_causes(transactions) == {NoAnswer}
    with open_transactions() as transactions:
        cluster.start()
        causes = until(lambda: collect_abort_causes(transactions), 20, "the proxy uses the node again")
        assert causes == {ViewUnreachable}


@pytest.mark.long
@pytest.mark.promise("P28", fault="a node behind the proxy is killed during writes and watches")
@pytest.mark.usefixtures("proxy")
def test_writes_and_watches_continue_on_another_node(access: CompanyAccess, cluster: Cluster) -> None:
    with contextlib.ExitStack() as stack:
        # Each watch has a client of its own, so that the watches are spread over the nodes.
        databases = [stack.enter_context(access.connect()).database(DATABASE) for _ in range(12)]
        watches = [database.watch(progress=True) for database in databases]
        for watch in watches:
            next(watch)
        cluster.nodes[cluster.followers()[0]].kill()
        written_ids = [database.write([create({}, class_name="Visit")])[0].rid for database in databases]
        for watch in watches:
            watched_ids = (changed.rid for event in watch for changed in event.records)
            assert list(itertools.islice(watched_ids, len(written_ids))) == written_ids


@pytest.mark.promise("P28", fault="a node and a coordinator behind the proxy hang")
@pytest.mark.long
@pytest.mark.usefixtures("proxy")
def test_calls_leave_a_daemon_that_hangs(access: CompanyAccess, cluster: Cluster) -> None:
    node = cluster.nodes[cluster.followers()[0]]
    standby = cluster.coordinators[1 - find_leading_coordinator(cluster)]
    with access.connect() as client, contextlib.ExitStack() as stack:
        coordinators = [stack.enter_context(access.connect_coordinator()) for _ in range(4)]

        def call_all() -> None:
            for _ in range(20):
                client.database(DATABASE).lookup("Person.number", [[1]])
            for coordinator in coordinators:
                coordinator.policies.list()

        call_all()
        for daemon in (node, standby):
            daemon.pause()
            stack.callback(daemon.resume)
        call_all()


@pytest.mark.promise("P28", fault="a node hangs with a call, and the proxy notices")
@pytest.mark.usefixtures("proxy")
def test_probe_does_not_succeed_while_a_call_with_its_key_hangs(access: CompanyAccess, cluster: Cluster) -> None:
    """A client waits for as long as its probes are answered, so they must not go to another node than its call."""
    follower = cluster.followers()[0]
    credentials = grpc.ssl_channel_credentials(access.ca.read_bytes())
    with grpc.secure_channel(access.node_address, credentials) as channel, contextlib.ExitStack() as stack:

        def start_call(key: str, timeout_s: float) -> grpc.Future[NodeStatus]:
            metadata = (("authorization", f"Bearer {access.token}"), (ROUTING_KEY, key))
            return NodeStub(channel).GetStatus.future(GetStatusRequest(), metadata=metadata, timeout=timeout_s)

        keys = map(str, itertools.count())
        key = next(key for key in keys if start_call(key, 30).result().node_id == follower)
        cluster.nodes[follower].pause()
        stack.callback(cluster.nodes[follower].resume)
        hanging_call = start_call(key, 120)

        # Once the proxy has passed a later call with the same key to another node, it knows that the follower hangs.
        until(lambda: start_call(key, 5).exception() is None, 20, "the proxy turns to another node")

        # A proxy can free the client in two ways. nginx still tries the follower first, so the probe times out, and
        # the client gives up the call. HAProxy passes the probe to another node, so it must end the call itself.
        probe = start_call(key, PROBE_TIMEOUT_S)
        if probe.exception() is None:
            until(hanging_call.done, 5, "the proxy ends the call that hangs")


@pytest.mark.promise("P28", fault="the proxy closes its connections after a few calls")
def test_work_continues_on_new_connections(access: CompanyAccess, cluster: Cluster, tmp_path: Path) -> None:
    guide_config = access.build_config("nginx", cluster)
    config = re.sub(r"keepalive_requests \d+", "keepalive_requests 20", guide_config)
    assert config != guide_config
    with run_nginx(config, tmp_path), access.connect() as client, ThreadPoolExecutor(4) as pool:

        def read_in_transaction(_: int) -> None:
            with client.database(DATABASE).transaction() as transaction:
                for number in range(30):
                    assert len(list(transaction.query("SELECT FROM Person WHERE number = ?", [number]))) == 1

        list(pool.map(read_in_transaction, range(8)))


@pytest.mark.promise("P28", fault="the proxy restarts")
@pytest.mark.long
@pytest.mark.usefixtures("fixed_window")
def test_scan_and_queued_job_continue_after_a_restart_of_the_proxy(
    access: CompanyAccess, cluster: Cluster, tmp_path: Path
) -> None:
    config = access.build_config("nginx", cluster)
    timeout_s = 4
    with (
        access.connect() as client,
        Coordinator(access.coordinator_address, timeout=timeout_s, **access.credentials) as coordinator,
        ThreadPoolExecutor(1) as pool,
    ):
        with run_nginx(config, tmp_path):
            texts = create_large_database(client, "scanned")
            scan = texts.scan(class_name="Text", resume=True)
            next(scan)
            slow_backup = coordinator.backups.create(rate_limit=1_000, full=True)
            queued_backup = pool.submit(coordinator.backups.create(databases=[DATABASE]).wait)
            # The queued job sends only keepalives for longer than the timeout.
            time.sleep(timeout_s + 1)
        with run_nginx(config, tmp_path):
            assert 1 + len(list(scan)) == TEXTS
            with cluster.backups() as backups:
                backups.cancel(slow_backup.id)
            assert queued_backup.result().state == "succeeded"


def test_ingress_leads_to_services_that_keep_a_drained_node() -> None:
    ingress = yaml.safe_load(read_guide_block("yaml"))
    objects = render_chart()
    for rule in ingress["spec"]["rules"]:
        [path] = rule["http"]["paths"]
        backend = path["backend"]["service"]
        service = objects["Service", backend["name"]]["spec"]
        assert service["publishNotReadyAddresses"]
        assert backend["port"]["name"] in [port["name"] for port in service["ports"]]
