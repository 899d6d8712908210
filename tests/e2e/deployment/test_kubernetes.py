"""The manifests' own commands on this machine: a new cluster, lost volumes, a drained host, and more nodes."""

import contextlib
import os
import runpy
import shutil
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from urllib.request import urlopen

import pytest

from dev.harness.cluster import free_ports
from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from quiesce import Client
from quiesce.client import Coordinator
from quiesce.errors import DirectoryLost, MembershipChangeRefused, NodeRemoved
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED
from tests.support.deployment.kubernetes import (
    COORDINATORS,
    MANIFESTS,
    MEMBER_CHECK,
    NODE_SET,
    get_container,
    render_chart,
    resolve_process,
)
from tests.support.e2e.backup import SLOW
from tests.support.e2e.people import contents, make_database

# The node ids of the initial members.
FIRST = (1, 2, 3)


class Pods:
    """Processes with commands of the manifests. Addresses and paths become those of this machine."""

    def __init__(self, directory: Path) -> None:
        ports = free_ports(12)
        self.directory = directory
        self.coordinator, *nodes = (f"127.0.0.1:{port}" for port in ports[:6])
        self.metrics = dict(zip([self.coordinator, *nodes], ports[6:], strict=True))
        self.nodes = dict(enumerate(nodes, 1))
        self.running: dict[str, Daemon] = {}
        self.objects = render_chart("--set", "keySecret=")

    def localize_process(self, owner: tuple[str, str], name: str, address: str) -> tuple[list[str], dict[str, str]]:
        fields = {"metadata.name": name, "status.podIP": "127.0.0.1"}
        command, environment = resolve_process(self.objects, get_container(self.objects, owner), fields)
        here = {
            **{f"quiesce-{node - 1}.quiesce-nodes.quiesce.svc:7101": own for node, own in self.nodes.items()},
            "/etc/quiesce/": f"{MANIFESTS}/",
            "/etc/quiesce-certs": os.environ["QUIESCE_CERTIFICATES"],
            "0.0.0.0:7101": address,
            "0.0.0.0:7100": address,
            "127.0.0.1:7100": address,
            "0.0.0.0:9101": f"127.0.0.1:{self.metrics[address]}",
            "0.0.0.0:9100": f"127.0.0.1:{self.metrics[address]}",
            "s3://backups/shop": str(self.directory / "repository"),
        }

        def local(text: str) -> str:
            for there, replacement in here.items():
                text = text.replace(there, replacement)
            return text

        environment = os.environ | {variable: local(value) for variable, value in environment.items()}
        environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.defpath}"
        return [local(word) for word in command], environment

    def check_members(self, replicas: int) -> str:
        """Run the hook of a revision, and return its refusal."""
        self.objects[MEMBER_CHECK] = render_chart("--set", f"replicas={replicas}")[MEMBER_CHECK]
        return read_refusal(*self.localize_process(MEMBER_CHECK, "hook", self.coordinator), self.directory)

    def request_salvage(self, node: int) -> str:
        """Run the command of the guide in a pod, and return its refusal."""
        name = f"quiesce-{node - 1}"
        _, environment = self.localize_process(NODE_SET, name, self.nodes[node])
        return read_refusal(["python3", str(MANIFESTS / "request_salvage.py")], environment, self.directory / name)

    def start(self, owner: tuple[str, str], name: str, address: str) -> Daemon:
        (volume := self.directory / name).mkdir(exist_ok=True)
        command, environment = self.localize_process(owner, name, address)
        if command[0] == "python3":
            command = becomes(command[1], environment, volume)
        assert command[0] == "quiesce"
        daemon = Daemon(command[1:], self.directory / f"{name}.log", directory=volume, environment=environment)
        daemon.start()
        self.running[name] = daemon
        return daemon

    def start_node(self, node: int) -> Daemon:
        return self.start(NODE_SET, f"quiesce-{node - 1}", self.nodes[node])

    def client(self) -> Client:
        return Client(",".join(self.nodes[node] for node in FIRST), timeout=30)

    def wait_until_ready(self, *nodes: int) -> None:
        for node in nodes:
            until(partial(self.ready, NODE_SET, self.nodes[node]), 30, f"node {node} is ready")

    def ready(self, owner: tuple[str, str], address: str) -> bool:
        """Ask as the readiness probe of the manifest does."""
        path = get_container(self.objects, owner)["readinessProbe"]["httpGet"]["path"]
        with contextlib.suppress(OSError), urlopen(f"http://127.0.0.1:{self.metrics[address]}{path}", timeout=5):
            return True
        return False


def read_refusal(command: list[str], environment: dict[str, str], directory: Path) -> str:
    """Return a command's error output, or an empty string if it succeeds."""
    process = subprocess.run(
        command, env=environment, cwd=directory, capture_output=True, text=True, check=False, timeout=120
    )
    return f"exit code {process.returncode}: {process.stderr}" if process.returncode else ""


def becomes(script: str, environment: dict[str, str], directory: Path) -> list[str]:
    """Run a script with `os.execvp` stubbed out, and return the command that it would execute."""
    found: list[list[str]] = []
    with pytest.MonkeyPatch.context() as patch, contextlib.chdir(directory):
        for name, value in environment.items():
            patch.setenv(name, value)
        patch.setattr(os, "execvp", lambda _, command: found.append(command))
        runpy.run_path(script)
    return found[0]


@pytest.fixture
def pods(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pods]:
    """A cluster of three nodes and a coordinator, with some records."""
    made = Pods(tmp_path_factory.mktemp("pods"))
    (made.directory / "repository").mkdir()
    try:
        for node in FIRST:
            made.start_node(node)
        made.start(COORDINATORS, "quiesce-coordinator", made.coordinator)
        made.wait_until_ready(*FIRST)
        until(lambda: made.ready(COORDINATORS, made.coordinator), 30, "the coordinator is ready")
        with made.client() as client:
            make_database(client, 1_000)
        yield made
    finally:
        for daemon in made.running.values():
            daemon.kill()


@pytest.mark.long
def test_a_pod_that_lost_its_volume_gets_a_new_node(pods: Pods) -> None:
    volume, old, new = (pods.directory / name for name in ("quiesce-2", "old", "new"))
    with pods.client() as client:
        with pytest.raises(MembershipChangeRefused, match="node 3 is still running"):
            client.admin.add_node(0, pods.nodes[3])
        pods.running["quiesce-2"].kill()
        volume.rename(old)
        # The new node is killed at once, and starts again with the same new id.
        pods.start_node(3).kill()
        pods.start_node(3)
        pods.wait_until_ready(3)
        expected = [(1, False), (2, False), (4, False)]
        # Any node may answer, and it may be a moment behind.
        until(lambda: [(m.node_id, m.learner) for m in client.admin.members().members] == expected, 10, str(expected))
    # The lost volume comes back.
    pods.running["quiesce-2"].kill()
    volume.rename(new)
    old.rename(volume)
    assert pods.start_node(3).wait_for_failure() is NodeRemoved
    shutil.rmtree(volume)
    new.rename(volume)
    pods.start_node(3)
    pods.wait_until_ready(3)


@pytest.mark.long
def test_a_host_is_drained_during_the_backup_of_its_node(pods: Pods) -> None:
    """Kubernetes stops the pod, and starts it again elsewhere with its volume."""
    stopped = 0
    with Coordinator(pods.coordinator, timeout=30) as coordinator:
        for progress in coordinator.backups.create(rate_limit=SLOW).watch():
            if progress.step == "snapshot" and not stopped:
                stopped = coordinator.backups.get(progress.job_id).proto.backup.node_id
                (pod,) = (name for name in pods.running if (pods.directory / name / f"node-{stopped}").exists())
                assert pods.running[pod].stop() == 0
                pods.start_node(int(pod.rpartition("-")[2]) + 1)
    assert progress.proto.job.state == JOB_STATE_SUCCEEDED
    assert progress.proto.job.backup.node_id != stopped != 0
    pods.wait_until_ready(*FIRST)


@pytest.mark.long
def test_new_pods_become_voters_and_keep_their_pods(pods: Pods) -> None:
    """`replicas: 5` is all that an operator changes."""
    for node in (4, 5):
        pods.start_node(node)
    pods.wait_until_ready(4, 5)
    expected = {(address, False) for address in pods.nodes.values()}
    with pods.client() as client:
        until(lambda: {(m.address, m.learner) for m in client.admin.members().members} == expected, 10, "five voters")
        assert pods.check_members(5) == ""
        for node in (5, 4):
            assert f"node {node} at {pods.nodes[node]}. Nothing was changed" in pods.check_members(3)
            client.admin.remove_node(node)
    # A rollback must be possible while a bad revision keeps a node down.
    pods.running["quiesce-0"].stop()
    until(lambda: pods.check_members(3) == "", 10, "three pods are enough")
    for daemon in pods.running.values():
        daemon.kill()
    assert "Could not get the member list" in pods.check_members(3)


@pytest.mark.long
def test_survivor_of_a_lost_majority_is_salvaged(pods: Pods) -> None:
    with pods.client() as client:
        [database] = client.raw.list_databases()
        expected = contents(client, database.name)
        # Only the leader certainly has all writes.
        survivor = client.admin.members().leader_id
    lost_nodes = [node for node in FIRST if node != survivor]
    for node in lost_nodes:
        assert "has a quorum" in pods.request_salvage(survivor)
        pods.running[f"quiesce-{node - 1}"].kill()
        shutil.rmtree(pods.directory / f"quiesce-{node - 1}")
    until(lambda: pods.request_salvage(survivor) == "", 30, "the survivor has no leader")
    with pytest.raises(SystemExit, match="the-volumes-of-a-majority-are-lost"):
        pods.start_node(lost_nodes[0])

    pods.running[f"quiesce-{survivor - 1}"].stop()
    # Kubernetes may restart an empty pod just now. It finds no cluster, and waits for the initial members.
    early_pod = pods.start_node(lost_nodes[0])
    until(lambda: "waiting for all initial members" in early_pod.tail(), 30, "the empty pod waits")
    pods.start_node(survivor)
    pods.wait_until_ready(survivor)
    assert early_pod.wait_for_failure() is DirectoryLost
    for node in lost_nodes:
        pods.start_node(node)
    pods.wait_until_ready(*FIRST)
    with pods.client() as client:
        assert contents(client, database.name) == expected
        assert len(client.admin.members().ancestors) == 1
