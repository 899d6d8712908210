"""quiesce up: starting, restarting and stopping the daemons, and validating the cluster directory."""

import asyncio
import json
import os
import re
import signal
import socket
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from dev.harness.cluster import free_port_range
from dev.harness.waiting import async_until, until
from quiesce import models
from quiesce.addresses import INTERNAL_PORT_OFFSET
from quiesce.errors import (
    AddressInUse,
    DirectoryInUse,
    DirectoryNotEmpty,
    FileUnusable,
    InvalidConfiguration,
    NodeRemoved,
)
from quiesce.v1.access_pb2 import ROLE_ADMIN
from quiesce.v1.users_pb2 import User
from quiesce_cli.terminal.child_command import ChildCommand
from quiesce_cli.terminal.commands.cluster import up
from quiesce_cli.terminal.commands.cluster.up import build_daemon_commands, check_addresses_free
from quiesce_cli.terminal.doctor.support_bundle import redact_secrets
from quiesce_cli.terminal.main import run
from quiesce_cli.terminal.output import Output
from quiesce_cli.terminal.supervisor import COORDINATOR, HEALTHY_AFTER_S, Supervisor
from quiesce_node.offline.cluster_layout import (
    ClusterLayout,
    build_layout,
    lock_cluster_directory,
    read_layout,
    write_layout,
)
from tests.support.virtual_time import in_virtual_time

# --- the supervisor, in virtual time


class FakeChild:
    """A process that ends when a test says so, or at SIGKILL."""

    def __init__(self, name: str, events: list[str]) -> None:
        self.name = name
        self.events = events
        self.exit_code: asyncio.Future[int] = asyncio.Future()

    def record_event(self, event: str) -> None:
        self.events.append(f"{asyncio.get_running_loop().time():g} {event} {self.name}")

    def send_signal(self, signal_number: signal.Signals) -> None:
        self.record_event(signal_number.name)
        if signal_number == signal.SIGKILL:
            self.exit_code.set_result(-signal_number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    async def wait(self) -> int:
        return await self.exit_code

    def read_last_log_line(self) -> str:
        return "none"


class FakeHost:
    """Runs a supervisor of a node and a coordinator. `events` has the starts and signals, with their times."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, spawn_s: float = 0) -> None:
        self.children: dict[str, FakeChild] = {}
        self.events: list[str] = []
        self.messages: list[str] = []
        self.spawn_s = spawn_s
        monkeypatch.setattr(ChildCommand, "spawn", self.spawn)
        self.supervisor = Supervisor({name: [name] for name in ("node", COORDINATOR)}, Path(), self.messages.append)
        self.task = asyncio.create_task(self.supervisor.run())

    async def spawn(self, command: list[str], **_: object) -> FakeChild:
        await asyncio.sleep(self.spawn_s)
        child = self.children[command[0]] = FakeChild(command[0], self.events)
        child.record_event("start")
        return child

    async def end_child(self, name: str, code: int, *, after_s: float) -> None:
        await asyncio.sleep(after_s)
        self.children[name].exit_code.set_result(code)

    async def stop(self, *, after_s: float) -> None:
        await asyncio.sleep(after_s)
        self.supervisor.stop()


@in_virtual_time
async def test_backoff_grows_and_resets_after_healthy_run(monkeypatch: pytest.MonkeyPatch) -> None:
    host = FakeHost(monkeypatch)
    for after_s in (*[40] * 8, 40 + HEALTHY_AFTER_S):
        await host.end_child("node", 1, after_s=after_s)
    await asyncio.sleep(1)
    starts_s = [float(event.split()[0]) for event in host.events[2:]]
    # Jitter shortens each pause by at most half.
    for start_s, longest_s in zip(starts_s[:8], [0.5, 1, 2, 4, 8, 16, 30, 30], strict=True):
        assert 0.45 * longest_s <= start_s % 40 <= longest_s
    assert 420 < starts_s[8] <= 420.5


@in_virtual_time
async def test_removed_node_is_not_restarted(monkeypatch: pytest.MonkeyPatch) -> None:
    host = FakeHost(monkeypatch)
    await host.end_child("node", NodeRemoved.exit_code, after_s=1)
    await host.stop(after_s=99)
    await host.end_child(COORDINATOR, 0, after_s=1)
    await host.task
    assert host.events[2:] == ["100 SIGTERM coordinator"]
    assert host.messages == ["node exited with code 10, and will not restart. Last log line: none"]


@in_virtual_time
async def test_nodes_stop_after_coordinator_has_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    host = FakeHost(monkeypatch)
    await host.stop(after_s=1)
    await host.end_child(COORDINATOR, 0, after_s=1)
    await host.end_child("node", 0, after_s=1)
    await host.task
    assert (host.events[2:], host.messages) == (["1 SIGTERM coordinator", "2 SIGTERM node"], [])


@in_virtual_time
async def test_stop_waits_then_kills(monkeypatch: pytest.MonkeyPatch) -> None:
    host = FakeHost(monkeypatch)
    await host.stop(after_s=1)
    await host.task
    assert host.events[2:] == ["1 SIGTERM coordinator", "6 SIGTERM node", "16 SIGKILL node", "16 SIGKILL coordinator"]
    assert host.messages[0] == "node did not stop in time, and was killed"


@in_virtual_time
async def test_second_stop_request_kills_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    host = FakeHost(monkeypatch)
    await host.stop(after_s=1)
    await host.stop(after_s=1)
    await host.task
    assert host.events[2:] == ["1 SIGTERM coordinator", "2 SIGKILL node", "2 SIGKILL coordinator"]


@in_virtual_time
async def test_stop_cancels_pending_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    host = FakeHost(monkeypatch)
    await host.end_child(COORDINATOR, 1, after_s=1)
    # Even with jitter, the first pause is longer than this.
    await host.stop(after_s=0.125)
    await host.end_child("node", 0, after_s=1)
    await host.task
    assert host.events[2:] == ["1.125 SIGTERM node"]


@in_virtual_time
async def test_stop_reaches_children_that_are_starting(monkeypatch: pytest.MonkeyPatch) -> None:
    host = FakeHost(monkeypatch, spawn_s=2)
    await host.stop(after_s=1)
    await host.task
    assert {"2 SIGTERM node", "2 SIGTERM coordinator"} <= set(host.events)


# --- the directory


@pytest.fixture
def layout() -> ClusterLayout:
    return ClusterLayout("c1", {1: "127.0.0.1:7101", 2: "127.0.0.1:7102"}, "127.0.0.1:7100", "/snapshots")


def test_layout_round_trips(tmp_path: Path, layout: ClusterLayout) -> None:
    assert read_layout(tmp_path) is None
    assert read_layout(tmp_path / "missing") is None
    write_layout(tmp_path, layout)
    assert read_layout(tmp_path) == layout
    assert json.loads((tmp_path / "cluster.json").read_text()) == {
        "cluster_name": "c1",
        "members": {"1": "127.0.0.1:7101", "2": "127.0.0.1:7102"},
        "coordinator": "127.0.0.1:7100",
        "repository": "/snapshots",
    }


def test_without_certificates_the_daemons_may_listen_for_other_machines(tmp_path: Path) -> None:
    layout = build_layout(tmp_path, host="0.0.0.0", first_port=7100, nodes=3, repository="")  # noqa: S104
    assert all("--insecure" in command for command in build_daemon_commands(tmp_path, layout).values())
    assert not any("--insecure" in command for command in build_daemon_commands(tmp_path, layout, 0, tmp_path).values())


def test_new_layout_assigns_consecutive_ports(tmp_path: Path) -> None:
    made = build_layout(tmp_path, host="h", first_port=8000, nodes=2, repository="")
    assert made.members == {1: "h:8001", 2: "h:8002"}
    assert made.coordinator == "h:8000"
    assert made.repository == str(tmp_path / "repository")


def test_directory_of_a_killed_restore_names_the_remedy(tmp_path: Path) -> None:
    (tmp_path / "restore.unfinished").touch()
    (tmp_path / "node-1").mkdir()
    with pytest.raises(FileUnusable, match="repeat `quiesce restore`"):
        read_layout(tmp_path)


def test_directory_with_other_files_is_refused(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").touch()
    with pytest.raises(DirectoryNotEmpty):
        read_layout(tmp_path)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{",
        "[]",
        "{}",
        '{"cluster_name":"c","members":{"x":"h:1"},"coordinator":"h:1","repository":""}',
        '{"cluster_name":"c","members":{"1":"nonsense"},"coordinator":"h:1","repository":""}',
    ],
)
def test_damaged_cluster_file_is_reported(tmp_path: Path, text: str) -> None:
    (tmp_path / "cluster.json").write_text(text)
    with pytest.raises(FileUnusable, match=r"cluster\.json"):
        read_layout(tmp_path)


def test_directory_lock_is_exclusive(tmp_path: Path) -> None:
    with lock_cluster_directory(tmp_path), pytest.raises(DirectoryInUse), lock_cluster_directory(tmp_path):
        pass
    with lock_cluster_directory(tmp_path):
        pass


def test_occupied_port_is_reported_before_any_write(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    port = free_port_range(2)
    layout = ClusterLayout("c", {1: f"127.0.0.1:{port}"}, f"127.0.0.1:{port + 1}", "")
    with socket.create_server(("127.0.0.1", port + INTERNAL_PORT_OFFSET)), pytest.raises(AddressInUse):
        check_addresses_free(layout)
    with pytest.raises(AddressInUse):
        # The node would serve its metrics at the port of the coordinator.
        check_addresses_free(layout, port)
    with socket.create_server(("127.0.0.1", port)):
        with pytest.raises(AddressInUse):
            check_addresses_free(layout)
        directory = tmp_path / "new"
        assert run(["up", "--data", str(directory), "--first-port", str(port)]) == AddressInUse.exit_code
        assert not directory.exists()
    assert f"Cannot listen on 127.0.0.1:{port}" in capsys.readouterr().err


def test_options_that_contradict_existing_cluster_are_refused(
    tmp_path: Path, layout: ClusterLayout, capsys: pytest.CaptureFixture[str]
) -> None:
    write_layout(tmp_path, layout)
    assert run(["up", "--data", str(tmp_path), "--nodes", "5"]) == InvalidConfiguration.exit_code
    assert "was created with --nodes 2, which cannot be changed" in capsys.readouterr().err


def test_existing_cluster_gets_another_repository_and_keeps_it(
    tmp_path: Path, layout: ClusterLayout, monkeypatch: pytest.MonkeyPatch
) -> None:
    supervisor = Mock(return_value=Mock(run=AsyncMock()))
    monkeypatch.setattr(up, "Supervisor", supervisor)
    for name in ("check_addresses_free", "allow_plain_text"):
        monkeypatch.setattr(up, name, Mock())
    monkeypatch.setattr(os, "umask", Mock())
    write_layout(tmp_path, layout)
    for options in (["--repository", "s3://backups/shop"], []):
        assert run(["up", "--data", str(tmp_path), "--insecure", *options]) == 0
        assert "s3://backups/shop" in str(supervisor.call_args.args[0][COORDINATOR])


def replace_daemons(monkeypatch, users=()):
    """Let `quiesce up` end once it has created an administrator. Return the client that it calls."""
    client = AsyncMock()
    client.admin.members.return_value.cluster_id = "c1"
    client.users.list.return_value = [models.User.from_proto(user) for user in users]
    client.users.create_token.return_value = Mock(token="")
    monkeypatch.setattr(up, "AsyncClient", lambda *_, **__: nullcontext(client))
    monkeypatch.setattr(up, "Supervisor", lambda *_: Mock(run=lambda: async_until(lambda: client.users.create.called)))
    monkeypatch.setattr(up, "wait_until_ready", AsyncMock(return_value=1))
    for name in ("check_addresses_free", "use_certificates", "write_contexts"):
        monkeypatch.setattr(up, name, Mock())
    monkeypatch.setattr(os, "umask", Mock())
    return client


@pytest.mark.parametrize(
    ("users", "admin_name"),
    [
        ([], "admin"),
        ([User(name="admin", roles=[ROLE_ADMIN], locked=True)], "admin-2"),
        ([User(name="admin", roles=[ROLE_ADMIN], databases=["shop"]), User(name="admin-2")], "admin-3"),
    ],
)
def test_new_administrator_gets_a_free_name_and_a_password_that_bundles_redact(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    users: list[User],
    admin_name: str,
) -> None:
    client = replace_daemons(monkeypatch, users)
    monkeypatch.setattr(Output, "is_terminal", True)
    assert run(["up", "--data", str(tmp_path / "data")]) == 0
    password = client.users.create.call_args.kwargs["password"]
    output = capsys.readouterr().out
    assert client.users.create.call_args.args == client.users.create_token.call_args.args == (admin_name,)
    assert password in output
    assert password not in redact_secrets(output)


@pytest.mark.parametrize(("port", "option"), [(7100, ""), (7200, " --context local-7200")])
def test_cluster_on_other_ports_says_how_to_select_its_context(tmp_path, monkeypatch, capsys, port, option):
    replace_daemons(monkeypatch)
    assert run(["up", "--data", str(tmp_path / "data"), "--first-port", str(port)]) == 0
    output = capsys.readouterr().out
    assert f"  quiesce backup{option}\n" in output
    assert ("quiesce context use local-7200" in output) == bool(option)


def test_repositories_are_added_to_the_saved_ones(tmp_path, monkeypatch):
    for repositories in (f"tape={tmp_path}/tape,disk={tmp_path}/old", f"disk={tmp_path}/new,nas={tmp_path}/nas", ""):
        replace_daemons(monkeypatch)
        assert run(["up", "--data", str(tmp_path / "data"), "--repositories", repositories]) == 0
    expected = {"tape": f"{tmp_path}/tape", "disk": f"{tmp_path}/new", "nas": f"{tmp_path}/nas"}
    assert read_layout(tmp_path / "data").repositories == expected


# --- the processes


def build_child_command(program: str) -> list[str]:
    return [sys.executable, "-I", "-S", "-c", program]


def has_exited(pid: int) -> bool:
    try:
        status = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError:
        return True
    return status.rpartition(")")[2].split()[0] == "Z"


async def test_children_are_restarted_and_stopped(tmp_path: Path) -> None:
    said: list[str] = []
    log = tmp_path / "sleeps.log"
    sleeps = build_child_command("import time; print('here', flush=True); time.sleep(60)")
    ends = build_child_command("print('my last words')")
    processes = Supervisor({"sleeps": sleeps, "ends": ends}, tmp_path, said.append)
    running = asyncio.create_task(processes.run())
    await async_until(lambda: said and log.exists() and log.read_text() == "here\n")
    os.kill(processes.pids["sleeps"], signal.SIGKILL)
    await async_until(lambda: log.read_text() == "here\nhere\n")
    again = processes.pids["sleeps"]
    processes.stop()
    await asyncio.wait_for(running, 20)
    assert re.match(r"ends exited with code 0; restarting in \d+ ms. Last log line: my last words", said[0])
    assert any("sleeps was killed by SIGKILL" in line for line in said)
    assert has_exited(again)


@pytest.mark.extended
def test_children_die_with_their_parent_however_it_ends(tmp_path: Path) -> None:
    program = (
        "import asyncio, pathlib, sys\n"
        "from quiesce_cli.terminal.supervisor import Supervisor\n"
        "child = [sys.executable, '-I', '-S', '-c', "
        "'import os, time; print(os.getpid(), flush=True); time.sleep(60)']\n"
        f"asyncio.run(Supervisor({{'c': child}}, pathlib.Path({str(tmp_path)!r}), print).run())\n"
    )
    with subprocess.Popen([sys.executable, "-c", program]) as parent:
        log = tmp_path / "c.log"
        until(lambda: log.exists() and log.read_text().endswith("\n"))
        parent.kill()
    pid = int(log.read_text())
    until(lambda: has_exited(pid))


@pytest.mark.parametrize("host", ["::1", "[::1]"])
def test_ipv6_host_needs_no_brackets(tmp_path: Path, host: str) -> None:
    layout = build_layout(tmp_path, host=host, first_port=7100, nodes=1, repository="")
    assert layout.addresses == ["[::1]:7101", "[::1]:7100"]
    with pytest.raises(InvalidConfiguration, match="--host"):
        build_layout(tmp_path, host=f"{host},b", first_port=7100, nodes=1, repository="")
