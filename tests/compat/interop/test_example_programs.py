"""The Go and Java examples build from the proto files alone and work with the default gRPC settings."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from dev.harness.cluster import Cluster, free_ports
from dev.harness.daemon import Daemon
from dev.harness.paths import ROOT, skip_for_missing_tool
from quiesce.errors import WrongCluster
from quiesce.rpc.error_status import to_grpc_status
from quiesce.v1.node_pb2 import MemberList
from tests.support.e2e.web import wait_for_web
from tests.support.pages.readers import open_local_reader

BUILD_S = 600
RUN_S = 90


@pytest.fixture(autouse=True)
def quiet_jvm(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pass the JVM's options through Maven's variable, because Java prints its own in the example's output."""
    monkeypatch.setenv("MAVEN_OPTS", os.environ["JDK_JAVA_OPTIONS"], prepend=" ")
    monkeypatch.delenv("JDK_JAVA_OPTIONS")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path / "cluster") as cluster:
        yield cluster


def commands(language: str, *, until: str) -> str:
    """Return the commands with which the guide builds the programs in one language."""
    page = (ROOT / "docs/guide/grpc.md").read_text()
    [block] = re.findall(rf"^```sh\ncd examples/{language}\n(.*?)^{until}", page, re.MULTILINE | re.DOTALL)
    return str(block)


class ExampleProject:
    """A copy of one language's examples, with no other part of Quiesce except the proto files."""

    def __init__(self, directory: Path, language: str, tool: str) -> None:
        if shutil.which(tool) is None:
            skip_for_missing_tool(f"{tool} not found: it builds the programs in {language}")
        self.directory = directory / "examples" / language
        generated = shutil.ignore_patterns("quiesce", "target")
        shutil.copytree(ROOT / "examples" / language, self.directory, ignore=generated)
        shutil.copytree(ROOT / "proto", directory / "proto")
        self.environment = dict(os.environ)

    def fetch(self, *command: str) -> None:
        """Fetch what the programs depend on. Without a network, the test is skipped."""
        ended = self._run(command)
        if ended.returncode:
            skip_for_missing_tool(f"`{' '.join(command)}` failed: {(ended.stdout + ended.stderr)[-500:]}")

    def build(self, *command: str) -> None:
        """Run a command that must succeed."""
        ended = self._run(command)
        assert ended.returncode == 0, (ended.stdout + ended.stderr)[-4_000:]

    def _run(self, command: tuple[str, ...]) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            command,
            cwd=self.directory,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=BUILD_S,
            check=False,
        )


def output(program: subprocess.Popen[str]) -> Iterator[str]:
    """Yield the lines that a program prints. It must end without an error."""
    assert program.stdout is not None
    try:
        for line in program.stdout:
            # Maven prints escape codes for colours, even if its output is not a terminal.
            if text := re.sub(r"\x1b\[\d*m", "", line.rstrip("\n")):
                yield text
        assert program.wait(RUN_S) == 0
    finally:
        program.kill()


def start(*command: str, directory: Path) -> subprocess.Popen[str]:
    limited = ["timeout", str(RUN_S), *command]
    return subprocess.Popen(limited, cwd=directory, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def check_restore_is_noticed(build_command: Callable[[str], list[str]], directory: Path) -> None:
    """Run a program against a node whose cluster gets a new id after the first call."""
    sent_ids = []

    def create_database(_request: bytes, context: grpc.ServicerContext) -> None:
        sent_ids.append(dict(context.invocation_metadata()).get("quiesce-cluster-id"))
        context.abort_with_status(to_grpc_status(WrongCluster(actual="restored", expected="original")))

    methods = {
        "quiesce.v1.Node": ("ListMembers", lambda *_: MemberList(cluster_id="original").SerializeToString()),
        "quiesce.v1.Databases": ("Create", create_database),
    }
    handlers = [
        grpc.method_handlers_generic_handler(service, {name: grpc.unary_unary_rpc_method_handler(handle)})
        for service, (name, handle) in methods.items()
    ]
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, handlers)
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        with start(*build_command(address), directory=directory) as program:
            printed, _ = program.communicate()
        server.stop(None).wait()
    assert (sent_ids, program.returncode) == (["original"], 1), printed


def check_backup_in_go(executable: Path, directory: Path) -> None:
    """Run the program of docs/guide/grpc.md against `quiesce up`, with TLS and a token."""
    directory.mkdir()
    with open_local_reader(directory, up=True) as reader:
        reader.run("quiesce users create script --role backup --no-password")
        reader.run("export QUIESCE_TOKEN=$(quiesce users tokens create script)")
        printed = reader.run(f"{executable} quiesce-data/certs/ca.crt 127.0.0.1:7100")
        [snapshot_id] = re.findall(r"(?m)^snapshot: (\d{8}T\S+)$", printed)
        assert snapshot_id in reader.run("quiesce snapshots")


@pytest.mark.long
@pytest.mark.timeout(BUILD_S + 4 * RUN_S)
def test_programs_in_go(cluster: Cluster, tmp_path: Path) -> None:
    workshop = ExampleProject(tmp_path, "go", "go")
    workshop.fetch("go", "mod", "download")
    tools = tmp_path / "tools"
    workshop.environment |= {
        "GOBIN": str(tools),
        "PATH": os.pathsep.join((str(tools), str(Path(sys.executable).parent), os.environ["PATH"])),
    }
    workshop.build("bash", "-e", "-c", commands("go", until="go run"))
    workshop.build("go", "vet", "./...")
    workshop.build("go", "install", "./...")

    check_restore_is_noticed(lambda node: [str(tools / "essentials"), node, node], tmp_path)
    check_backup_in_go(tools / "backup", tmp_path / "default-cluster")

    follower = cluster.members[cluster.followers()[0]]
    first = start(str(tools / "first"), follower, directory=tmp_path)
    assert list(output(first)) == ['#6:0 {"@class": "Person", "name": "Ada"}']
    batch = start(str(tools / "batch"), follower, directory=tmp_path)
    assert list(output(batch)) == ["read: 100", "combined: [written UNKNOWN_CLASS written]"]

    http, port = free_ports(2)
    web = ["web", "--cluster", cluster.addresses, "--listen", f"127.0.0.1:{http}", "--grpc", f"127.0.0.1:{port}"]
    daemon = Daemon(web, tmp_path / "web.log")
    daemon.start()
    wait_for_web(daemon)
    query = start(str(tools / "query"), f"127.0.0.1:{port}", directory=tmp_path)
    assert list(output(query)) == ['{"name":"Earth","moons":1}', '{"name":"Mars","moons":2}']
    assert daemon.stop() == 0

    # The program writes 200 records, one for each year from 1801 to 2000. The leader is killed after the 50th.
    essentials = start(str(tools / "essentials"), cluster.addresses, cluster.coordinator_address, directory=tmp_path)
    said = []
    for line in output(essentials):
        said.append(line)
        if line == "written: 1850":
            # The next write gets no answer, or waits for the election.
            cluster.nodes[cluster.leader()].kill()
    assert said[:200] == [f"written: {year}" for year in range(1801, 2001)]
    assert said[200:203] == [
        'refused: DUPLICATE_KEY, key "Ada 1815"',
        'found: {"@class":"Person","born":1815,"name":"Ada 1815"}',
        "records: 200",
    ]
    assert any(line.startswith("backup: done") for line in said)
    with cluster.snapshots() as snapshots:
        assert [f"snapshot: {summary.id}" for summary in snapshots.list()] == [said[-2]]
    assert said[-1] == "second backup: BACKUP_CANCELLED"


@pytest.mark.timeout(BUILD_S + 2 * RUN_S)
@pytest.mark.long
def test_program_in_java(cluster: Cluster, tmp_path: Path) -> None:
    workshop = ExampleProject(tmp_path, "java", "mvn")
    workshop.fetch("mvn", "-q", "-B", "dependency:resolve")
    workshop.build("bash", "-e", "-c", commands("java", until="mvn exec:java"))
    check_restore_is_noticed(
        lambda node: ["mvn", "-q", "-B", "exec:java", f"-Dexec.args={node} {node}"], workshop.directory
    )
    # The first node in the list is down.
    cluster.nodes[1].kill()
    arguments = f"-Dexec.args={cluster.addresses} {cluster.coordinator_address}"
    said = list(output(start("mvn", "-q", "-B", "exec:java", arguments, directory=workshop.directory)))
    assert said[:3] == ["refused: DUPLICATE_KEY", 'found: {"@class": "Person", "name": "Ada"}', "records: 2"]
    assert said[-1].startswith("backup: done ")
