"""quiesce up: who is started, restarted and stopped when, and what its directory may hold."""

import asyncio
import json
import os
import random
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from nodes.offline.cluster_layout import ClusterLayout, build_layout, lock_cluster_directory, read_layout, write_layout
from quiesce.addresses import INTERNAL_PORT_OFFSET
from quiesce.errors import (
    AddressInUse,
    DirectoryInUse,
    DirectoryNotEmpty,
    FileUnusable,
    InvalidConfiguration,
    NodeRemoved,
)
from quiesce_tools.cli.commands.up import build_daemon_commands, check_addresses_free
from quiesce_tools.cli.main import run
from quiesce_tools.cli.supervisor import (
    HEALTHY_AFTER_S,
    INITIAL_BACKOFF_S,
    MAX_BACKOFF_S,
    STOP_FIRST_GRACE_S,
    STOP_TIMEOUT_S,
    ChildExited,
    ChildProcesses,
    KillChild,
    ReportChildKilled,
    ReportChildRestart,
    ReportFinalExit,
    StartChild,
    StopRequested,
    Supervisor,
    SupervisorTick,
    TerminateChild,
)
from tests.scenarios.cluster import free_port_range

# --- the supervisor's core


@pytest.fixture
def running() -> Supervisor:
    supervisor = Supervisor(["a", "b"])
    assert supervisor.step(SupervisorTick(), 0.0) == [StartChild("a"), StartChild("b")]
    return supervisor


def test_removed_node_is_not_restarted(running: Supervisor) -> None:
    assert running.step(ChildExited("a", NodeRemoved.exit_code), 5.0) == [ReportFinalExit("a", NodeRemoved.exit_code)]
    assert running.get_next_tick_s() is None
    assert running.step(SupervisorTick(), 500.0) == []
    assert running.step(StopRequested(), 501.0) == [TerminateChild("b")]
    running.step(ChildExited("b", 0), 502.0)
    assert running.ended


def test_exited_child_restarts_with_growing_backoff(running: Supervisor) -> None:
    now_s, delays = 0.0, []
    for _ in range(9):
        (said,) = running.step(ChildExited("a", 1), now_s)
        assert isinstance(said, ReportChildRestart)
        delays.append(said.delay_s)
        assert running.step(SupervisorTick(), now_s) == []
        now_s = running.get_next_tick_s() or 0.0
        assert running.step(SupervisorTick(), now_s) == [StartChild("a")]
    assert delays[:4] == [INITIAL_BACKOFF_S * 2**n for n in range(4)]
    assert delays[-1] == MAX_BACKOFF_S


def test_backoff_resets_after_healthy_run(running: Supervisor) -> None:
    for now_s in (0.0, 1.0):
        running.step(ChildExited("a", 1), now_s)
        running.step(SupervisorTick(), now_s + 1.0)
    assert running.step(ChildExited("a", -9), 2.0 + HEALTHY_AFTER_S) == [ReportChildRestart("a", -9, INITIAL_BACKOFF_S)]


def test_stop_waits_then_kills(running: Supervisor) -> None:
    assert running.step(StopRequested(), 5.0) == [TerminateChild("a"), TerminateChild("b")]
    assert running.step(ChildExited("a", 0), 6.0) == []
    assert running.get_next_tick_s() == 5.0 + STOP_TIMEOUT_S
    assert running.step(SupervisorTick(), 5.0 + STOP_TIMEOUT_S) == [ReportChildKilled("b"), KillChild("b")]
    assert not running.ended
    assert running.step(ChildExited("b", -9), 15.1) == []
    assert running.ended
    assert running.get_next_tick_s() is None


def test_second_stop_request_kills_immediately(running: Supervisor) -> None:
    running.step(StopRequested(), 5.0)
    assert running.step(StopRequested(), 5.1) == [KillChild("a"), KillChild("b")]


@pytest.fixture
def with_first() -> Supervisor:
    supervisor = Supervisor(["a", "first"], stop_first={"first"})
    supervisor.step(SupervisorTick(), 0.0)
    return supervisor


def test_remaining_children_stop_after_stop_first_child_exits(with_first: Supervisor) -> None:
    assert with_first.step(StopRequested(), 5.0) == [TerminateChild("first")]
    assert with_first.step(ChildExited("first", 0), 6.0) == [TerminateChild("a")]
    assert with_first.get_next_tick_s() == 6.0 + STOP_TIMEOUT_S
    with_first.step(ChildExited("a", 0), 6.5)
    assert with_first.ended


def test_remaining_children_stop_after_grace_period(with_first: Supervisor) -> None:
    with_first.step(StopRequested(), 5.0)
    due_s = with_first.get_next_tick_s()
    assert due_s == 5.0 + STOP_FIRST_GRACE_S
    assert with_first.step(SupervisorTick(), due_s) == [TerminateChild("a")]
    assert with_first.step(ChildExited("a", 0), due_s) == []
    assert with_first.step(SupervisorTick(), due_s + STOP_TIMEOUT_S) == [ReportChildKilled("first"), KillChild("first")]


def test_stop_first_child_is_skipped_if_not_running(with_first: Supervisor) -> None:
    with_first.step(ChildExited("first", 1), 1.0)
    assert with_first.step(StopRequested(), 1.1) == [TerminateChild("a")]


def test_stop_cancels_pending_restart(running: Supervisor) -> None:
    running.step(ChildExited("a", 1), 1.0)
    assert running.step(StopRequested(), 1.1) == [TerminateChild("b")]
    assert running.step(SupervisorTick(), 2.0) == []
    running.step(ChildExited("b", 0), 2.0)
    assert running.ended


@pytest.mark.parametrize("seed", range(50))
def test_supervisor_terminates_for_any_event_order(seed: int) -> None:
    chance, names = random.Random(seed), ["a", "b", "c"]
    supervisor, alive, now_s = Supervisor(names, chance.sample(names, chance.randrange(3))), set[str](), 0.0

    def step(event: ChildExited | StopRequested | SupervisorTick) -> None:
        for effect in supervisor.step(event, now_s):
            match effect:
                case StartChild(name):
                    assert name not in alive
                    assert not supervisor.stopping
                    alive.add(name)
                case TerminateChild(name) | KillChild(name):
                    assert name in alive

    step(SupervisorTick())
    for _ in range(60):
        now_s += chance.random() * 10
        step(SupervisorTick())
        if alive and chance.random() < 0.4:
            name = chance.choice(sorted(alive))
            alive.remove(name)
            step(ChildExited(name, chance.choice([0, 1, -9])))
        if chance.random() < 0.03:
            step(StopRequested())
    step(StopRequested())
    while alive:
        name = chance.choice(sorted(alive))
        alive.remove(name)
        step(ChildExited(name, -9))
    assert supervisor.ended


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
        "cluster_id": "c1",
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
        '{"cluster_id":"c","members":{"x":"h:1"},"coordinator":"h:1","repository":""}',
        '{"cluster_id":"c","members":{"1":"nonsense"},"coordinator":"h:1","repository":""}',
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
    assert "--nodes 5 contradicts the cluster in this directory, which has 2" in capsys.readouterr().err


# --- the processes


def build_child_command(program: str) -> list[str]:
    return [sys.executable, "-I", "-S", "-c", program]


def has_exited(pid: int) -> bool:
    try:
        status = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError:
        return True
    return status.rpartition(")")[2].split()[0] == "Z"


def wait_for(condition: object, seconds: float = 10.0) -> bool:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        if condition():  # type: ignore[operator]
            return True
        time.sleep(0.02)
    return False


async def test_children_are_restarted_and_stopped(tmp_path: Path) -> None:
    said: list[str] = []
    log = tmp_path / "sleeps.log"
    sleeps = build_child_command("import time; print('here', flush=True); time.sleep(60)")
    ends = build_child_command("print('my last words')")
    processes = ChildProcesses({"sleeps": sleeps, "ends": ends}, tmp_path, said.append)
    running = asyncio.create_task(processes.run())
    assert await asyncio.to_thread(wait_for, lambda: said and log.exists() and log.read_text() == "here\n")
    os.kill(processes.pids["sleeps"], signal.SIGKILL)
    assert await asyncio.to_thread(wait_for, lambda: log.read_text() == "here\nhere\n")
    again = processes.pids["sleeps"]
    processes.stop()
    await asyncio.wait_for(running, 20)
    assert said[0].startswith("ends ended with code 0; it restarts in 500 ms. Last line of its log: my last words")
    assert any("sleeps was killed by SIGKILL" in line for line in said)
    assert has_exited(again)


def test_children_die_with_their_parent_however_it_ends(tmp_path: Path) -> None:
    program = (
        "import asyncio, pathlib, sys\n"
        "from quiesce_tools.cli.supervisor import ChildProcesses\n"
        "child = [sys.executable, '-I', '-S', '-c', "
        "'import os, time; print(os.getpid(), flush=True); time.sleep(60)']\n"
        f"asyncio.run(ChildProcesses({{'c': child}}, pathlib.Path({str(tmp_path)!r}), print).run())\n"
    )
    with subprocess.Popen([sys.executable, "-c", program]) as parent:
        log = tmp_path / "c.log"
        assert wait_for(lambda: log.exists() and log.read_text().endswith("\n"))
        parent.kill()
    pid = int(log.read_text())
    assert wait_for(lambda: has_exited(pid))
