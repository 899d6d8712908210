"""`quiesce up`: children are restarted, stopped with it in order, and none outlives it."""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cli import quiesce, user_environment
from dev.harness.cluster import free_port_range, without_test_certificate
from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from quiesce import Client
from quiesce.client.admin import to_status_protos
from quiesce.contexts import ClusterContext, Contexts
from quiesce.errors import DirectoryInUse
from quiesce.v1.node_pb2 import NodeStatus
from quiesce_cli.context_file import write_contexts
from quiesce_core.server.certificates import create_authority
from tests.compat.upgrade.old_archives import ARCHIVES

READY_WITHIN_S = 60.0


@pytest.fixture
def up(tmp_path: Path) -> Iterator[Daemon]:
    options = ["--data", str(tmp_path / "cluster"), "--first-port", str(free_port_range(4)), "--output", "json"]
    daemon = Daemon(["up", *options], tmp_path / "up.log")
    yield daemon
    daemon.kill()


def gone(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except FileNotFoundError, ProcessLookupError:
        return True


def all_gone(pids: dict[str, int]) -> bool:
    return all(map(gone, pids.values()))


def all_answer(client: Client) -> bool:
    return all(isinstance(status, NodeStatus) for _, status in to_status_protos(client.admin.statuses()))


@pytest.fixture(autouse=True)
def new_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Let everything use the context that the command writes."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    with without_test_certificate():
        yield


@pytest.mark.long
def test_cluster_starts_and_stops_with_up_command(tmp_path: Path, up: Daemon) -> None:
    directory = tmp_path / "cluster"
    up.start()
    first = up.wait_for_result()
    assert sorted(first["pids"]) == ["coordinator", "node-1", "node-2", "node-3"]
    members = list(first["members"].values())

    second = subprocess.run([sys.executable, "-m", "quiesce_cli", *up.arguments], capture_output=True, check=False)
    assert second.returncode == DirectoryInUse.exit_code

    with Client(members, timeout=20) as client:
        client.create_database("kept")
        os.kill(first["pids"]["node-2"], signal.SIGKILL)
        until(lambda: "node-2 was killed by SIGKILL; restarting" in up.tail())
        until(lambda: all_answer(client), READY_WITHIN_S, "node 2 answers again")

    os.kill(up.pid, signal.SIGINT)
    assert up.wait(60) == 0
    assert all_gone(first["pids"])
    assert not [path for path in (directory, *directory.rglob("*")) if path.stat().st_mode & 0o077]

    # A second start reuses the cluster. Killing `quiesce up` leaves no child process running.
    up.log.unlink()
    up.start()
    again = up.wait_for_result()
    assert again["cluster_id"] == first["cluster_id"]
    with Client(members, timeout=20) as client:
        assert [database.name for database in client.raw.list_databases()] == ["kept"]
    up.kill()
    until(lambda: all_gone(again["pids"]), 10, "its children are gone")


@pytest.mark.long
def test_trial_restore_lets_its_operator_in_without_a_password(tmp_path: Path) -> None:
    """The backup has users but no `admin`, and the current context has the same addresses with another authority."""
    shutil.unpack_archive(max(ARCHIVES.glob("continuous-*")), tmp_path)
    environment = user_environment() | {"QUIESCE_KEY_FILE": str(tmp_path / "recovery.key")}
    data = tmp_path / "restored"
    port = free_port_range(2)
    options = (f"--repository={tmp_path / 'repository'}", f"--data={data}", "--nodes=1", f"--first-port={port}")
    answer = quiesce("restore", "--at=end", *options, environment=environment)
    assert answer.code == 0, answer.error
    other_authority = create_authority(tmp_path / "production")
    production = ClusterContext(f"127.0.0.1:{port + 1}", f"127.0.0.1:{port}", ca=str(other_authority))
    write_contexts(Contexts("shop", {"shop": production}))
    daemon = Daemon(["up", f"--data={data}"], tmp_path / "up.log")
    daemon.start()
    try:
        until(lambda: "Press Ctrl-C" in daemon.log.read_text(), READY_WITHIN_S, "the cluster is ready")
        commands = re.findall(r"(?m)^  quiesce (.*)", daemon.log.read_text())
        assert commands
        for command in commands:
            answer = quiesce(*command.split())
            assert answer.code == 0, answer.error
    finally:
        daemon.kill()
