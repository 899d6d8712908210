"""Clients and commands on a machine that reaches the cluster only through a forwarded port or a TCP load balancer."""

import base64
import contextlib
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from dev.harness.cli import token_environment, user_environment
from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from dev.harness.paths import ROOT, program
from dev.harness.tunnels import IsolatedHost, Tunnel
from dev.harness.waiting import until
from quiesce.addresses import split_address
from quiesce.errors import ExitCode
from tests.support.e2e.backup import PEOPLE, find_leading_coordinator
from tests.support.e2e.grpcurl import create_token
from tests.support.e2e.people import DATABASE, make_database
from tests.support.e2e.web import wait_for_web
from tests.support.pages.steps import program as collect_examples

pytestmark = pytest.mark.timeout(600)
# The addresses that the client guide uses.
NODE = "127.0.0.1:7101"
COORDINATOR = "127.0.0.1:7100"
# Evaluates each line of its input, and prints the result or the name of the error.
SHELL = f"""
import json, sys
from quiesce import Client, create
from quiesce.errors import QuiesceError

client = Client("{NODE}", timeout=60)
people = client.database("{DATABASE}")
for line in sys.stdin:
    try:
        result = eval(line)
    except QuiesceError as error:
        result = f"{{error.name}}: {{error.message()}}"
    print(json.dumps(result, default=str), flush=True)
"""
PASSWORD = "a password of the tests"
WRITE = "len(people.write([create({'name': 'Ada'}, class_name='Visitor')]))"


@dataclass
class Laptop:
    """A machine without a route to the cluster. `tunnel` leads to the nodes."""

    host: IsolatedHost
    tunnel: Tunnel
    environment: dict[str, str]

    def run(self, *command: str, script: str = "", exit_code: int = 0) -> str:
        """Run a program that must end with `exit_code`, and return what it prints."""
        result = subprocess.run(
            [*self.host.wrapper, *command],
            env=self.environment,
            input=script,
            capture_output=True,
            text=True,
            timeout=300,
        )
        assert result.returncode == exit_code, result.stdout + result.stderr
        return result.stdout + result.stderr

    def quiesce(self, *arguments: str, exit_code: int = 0) -> str:
        return self.run(sys.executable, "-m", "quiesce_cli", *arguments, exit_code=exit_code)

    def list_node_states(self) -> dict[int, str]:
        nodes = json.loads(self.quiesce("nodes", "--output", "json"))["nodes"]
        return {node["node_id"]: node["serving"] for node in nodes}

    def write_with_grpcurl(self) -> None:
        command = [program("grpcurl", "conda-forge's package grpcurl"), "-cacert", self.environment["QUIESCE_CA"]]
        command += ["-H", f"authorization: Bearer {self.environment['QUIESCE_TOKEN']}"]
        body = base64.b64encode(b'{"@class":"Visitor"}').decode()
        create = {"class_name": "Visitor", "kind": "RECORD_KIND_DOCUMENT", "body": body}
        request = {"database": DATABASE, "operations": [{"create": create}]}
        assert "written" in self.run(*command, "-d", json.dumps(request), NODE, "quiesce.v1.Records/Write")

    @contextlib.contextmanager
    def open_shell(self) -> Iterator[PythonShell]:
        command = [*self.host.wrapper, sys.executable, "-c", SHELL]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, env=self.environment, stdin=pipe, stdout=pipe, text=True) as process:
            try:
                yield PythonShell(process)
            finally:
                process.kill()


@dataclass
class PythonShell:
    """A process that keeps one client open."""

    process: subprocess.Popen[str]

    def evaluate(self, expression: str) -> Any:
        assert self.process.stdout
        print(expression, file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), coordinators=2) as running:
        with running.client() as client:
            make_database(client, PEOPLE)
            client.database(DATABASE).create_class("Visitor")
        yield running


@pytest.fixture(scope="module")
def environment(cluster: Cluster) -> dict[str, str]:
    """The settings of an administrator who has a token, but no daemon's certificate."""
    environment = token_environment(os.environ["QUIESCE_CA"], create_token(cluster, "ada", "admin"))
    return environment | {"QUIESCE_CLUSTER": NODE, "QUIESCE_COORDINATOR": COORDINATOR}


@pytest.fixture
def laptop(cluster: Cluster, host: IsolatedHost, environment: dict[str, str]) -> Laptop:
    """One port is forwarded to a follower, and one to the coordinator that does not lead."""
    cluster.start()
    coordinators = cluster.coordinator_address.split(",")
    host.forward(split_address(COORDINATOR)[1], [coordinators[1 - find_leading_coordinator(cluster)]])
    tunnel = host.forward(split_address(NODE)[1], [cluster.members[cluster.followers()[0]]])
    return Laptop(host, tunnel, environment)


def balance_over_all_nodes(cluster: Cluster, laptop: Laptop) -> None:
    laptop.tunnel.targets = list(cluster.members.values())


def get_port(cluster: Cluster, node: int) -> int:
    return split_address(cluster.members[node])[1]


def find_connected_node(cluster: Cluster, laptop: Laptop) -> int:
    """Return the node that has received the latest connection."""
    return next(node for node, address in cluster.members.items() if address == laptop.tunnel.chosen_targets[-1])


@pytest.mark.long
@pytest.mark.promise("P28", fault="the client has no route to any node, during a backup and a change of leader")
@pytest.mark.parametrize("is_balanced", [False, True], ids=["forwarded port", "load balancer"])
def test_client_guide_and_grpcurl_work_during_a_backup_and_after_a_change_of_leader(
    cluster: Cluster, laptop: Laptop, is_balanced: bool
) -> None:
    if is_balanced:
        balance_over_all_nodes(cluster, laptop)
    examples = collect_examples((ROOT / "docs/guide/client.md").read_text())
    with cluster.client() as client, cluster.backups() as backups, laptop.open_shell() as shell:
        assert shell.evaluate(WRITE) == 1
        client.admin.transfer_leadership(cluster.followers()[1])
        assert shell.evaluate(WRITE) == 1

        earlier_jobs = len(backups.list())
        slow_backup = backups.create(rate_limit=1_000, full=True)
        with ThreadPoolExecutor() as pool:
            try:
                until(lambda: client.admin.members().drained_node_id, 60, "a node is drained")
                laptop.write_with_grpcurl()
                session = pool.submit(laptop.run, sys.executable, "-i", "-q", script=f"{examples.text}\n\n")
                until(lambda: session.done() or len(backups.list()) > earlier_jobs + 1, 120, "the guide's backup waits")
            finally:
                slow_backup.cancel()
        client.drop_database("shop")
    assert "Traceback" not in session.result(), session.result()
    assert not examples.missing(session.result()), session.result()


@pytest.fixture
def misrouted_laptop(cluster: Cluster, laptop: Laptop, tmp_path: Path) -> Iterator[Laptop]:
    """One advertised address belongs to another cluster, one drops packets, and one leads to the wrong node."""
    tunnel_node, other_follower = cluster.followers()
    with Cluster(tmp_path / "stranger", size=1) as stranger:
        laptop.host.forward(get_port(cluster, cluster.leader()), [stranger.members[1]])
        laptop.host.drop_packets(get_port(cluster, other_follower))
        laptop.host.forward(get_port(cluster, tunnel_node), [cluster.members[other_follower]])
        yield laptop
        with stranger.client() as client:
            assert client.list_databases() == []


@pytest.mark.long
def test_commands_see_every_node_although_its_address_leads_elsewhere(
    cluster: Cluster, misrouted_laptop: Laptop
) -> None:
    assert misrouted_laptop.list_node_states() == dict.fromkeys(cluster.members, "serving")
    # The cluster needs attention because it has no backup policy.
    diagnosis = misrouted_laptop.quiesce("doctor", exit_code=ExitCode.ATTENTION)
    assert "All nodes are reachable" in diagnosis
    assert "unreachable" not in diagnosis
    assert "ada" in misrouted_laptop.quiesce("users", "list")


@pytest.mark.long
def test_commands_work_although_the_advertised_addresses_lead_elsewhere(
    cluster: Cluster, misrouted_laptop: Laptop, tmp_path: Path
) -> None:
    run_command = misrouted_laptop.quiesce
    # Without a coordinator, the command judges the nodes by itself.
    status = run_command("status", "--coordinator", "127.0.0.1:1", exit_code=ExitCode.ATTENTION)
    assert "3 nodes" in status
    assert not re.search(r"Node \d at", status)

    other_follower = str(cluster.followers()[1])
    run_command("nodes", "drain", other_follower, "--for", "1m")
    assert "returning to service" in run_command("nodes", "undrain", other_follower)

    export = str(tmp_path / "people.json.gz")
    run_command("export", DATABASE, export)
    run_command("import", export, "--database", "copy")
    assert str(PEOPLE) in run_command("console", "--database", "copy", "-c", "SELECT count(*) FROM Person")
    run_command("backup")


def test_call_about_a_node_is_answered_by_that_node(cluster: Cluster, laptop: Laptop) -> None:
    balance_over_all_nodes(cluster, laptop)
    with cluster.client() as client, laptop.open_shell() as shell:
        assert shell.evaluate("[client.admin.status(node).node_id for node in (1, 2, 3)]") == [1, 2, 3]
        assert shell.evaluate("client.audit.verify()[1]") == []

        assert shell.evaluate("[client.admin.release_space(node).checkpoints for node in (1, 2, 3)]") == [0, 0, 0]

        connected_node = find_connected_node(cluster, laptop)
        dead_node = next(node for node in cluster.followers() if node != connected_node)
        cluster.nodes[dead_node].kill()
        for method in ("status", "release_space"):
            failure = shell.evaluate(f"client.admin.{method}({dead_node})")
            assert failure.startswith(f"NodeUnreachable: Node {connected_node} cannot reach node {dead_node}")
        assert client.admin.status(connected_node).serving == "serving"
    laptop.tunnel.targets = [cluster.members[connected_node]]
    states = laptop.list_node_states()
    assert [node for node, state in states.items() if state != "serving"] == [dead_node]


@pytest.mark.promise("P28", fault="the node behind a load balancer is drained or hangs")
def test_client_leaves_a_node_that_the_load_balancer_chose_badly(cluster: Cluster, laptop: Laptop) -> None:
    first, second = cluster.followers()
    with cluster.client() as client, laptop.open_shell() as shell:
        assert shell.evaluate(WRITE) == 1
        laptop.tunnel.targets = [cluster.members[first], cluster.members[second]]

        lease = client.admin.acquire_lease(first, "ada", "new disk", 600)
        until(lambda: client.admin.status(first).serving == "drained", 30, "the node is drained")
        assert shell.evaluate("len(list(people.query('SELECT FROM Person LIMIT 3')))") == 3
        client.admin.release_lease(lease.epoch)
        cluster.wait_until_serving()

        cluster.nodes[second].pause()
        try:
            assert shell.evaluate(WRITE) == 1
        finally:
            cluster.nodes[second].resume()


@pytest.mark.long
def test_restore_needs_only_one_node_and_one_coordinator(cluster: Cluster, host: IsolatedHost, tmp_path: Path) -> None:
    with cluster.backups() as backups:
        snapshot_id = backups.create().wait().snapshot_id
    with Cluster(tmp_path, await_restore=True, coordinator_options={"repository": str(cluster.repository)}) as new:
        host.forward(split_address(COORDINATOR)[1], [new.coordinator_address])
        tunnel = host.forward(split_address(NODE)[1], [new.members[2]])
        laptop = Laptop(host, tunnel, user_environment())
        members = [f"--member={node}={address}" for node, address in new.members.items()]
        output = laptop.quiesce("restore", snapshot_id, *members, "--cluster", NODE, "--coordinator", COORDINATOR)
        assert "Waiting for" not in output
        with new.client() as client:
            assert DATABASE in [database.name for database in client.list_databases()]


@pytest.mark.long
def test_status_page_shows_every_node(cluster: Cluster, laptop: Laptop, tmp_path: Path) -> None:
    with cluster.client() as client:
        client.users.create("grace", password=PASSWORD, roles=["admin"])
    web = Daemon(["web"], tmp_path / "web.log", through=laptop.host.wrapper, environment=laptop.environment)
    fetch_nodes = f"""
import json, urllib.request
browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
log_in = json.dumps(dict(user="grace", password="{PASSWORD}")).encode()
headers = {{"Content-Type": "application/json"}}
browser.open(urllib.request.Request("http://127.0.0.1:2480/status/session", log_in, headers))
print(browser.open("http://127.0.0.1:2480/status/nodes").read())
"""
    web.start()
    try:
        wait_for_web(web)
        assert f"All {len(cluster.members)} nodes are serving" in laptop.run(sys.executable, "-c", fetch_nodes)
    finally:
        web.kill()
