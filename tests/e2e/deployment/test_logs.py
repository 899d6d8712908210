"""A log that is full, closed or stalled costs only log lines, and SIGHUP stops nothing."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster, free_port_range, free_ports
from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from quiesce.errors import ExitCode
from quiesce_core.base import failpoints
from quiesce_core.daemon.log_stream import QUEUE_BYTES
from quiesce_node.offline.cluster_layout import build_layout, write_layout
from tests.support.deployment.hosts import build_redirection, run_through, start_through
from tests.support.e2e.metrics import value

_LOST_LINES = "log_lines_lost_total"
_FULL = build_redirection(">/dev/full 2>&1")


def fill_pipe(descriptor: int) -> None:
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(descriptor, b"\n" * 4096)


@contextlib.contextmanager
def open_stalled_pipe(path: Path) -> Iterator[int]:
    """Yield the reading end of a named pipe that is full."""
    os.mkfifo(path)
    descriptor = os.open(path, os.O_RDWR | os.O_NONBLOCK)
    try:
        fill_pipe(descriptor)
        yield descriptor
    finally:
        os.close(descriptor)


def write_and_back_up(cluster: Cluster, database: str) -> None:
    with cluster.client() as client, cluster.backups() as backups:
        client.create_database(database)
        assert backups.create().wait().snapshot_id
    cluster.check_alive()


@pytest.mark.long
@pytest.mark.parametrize("redirection", [">/dev/full 2>&1", "<&- >&- 2>&-"], ids=["full", "closed"])
def test_daemons_work_and_count_lines_if_no_line_can_be_written(tmp_path: Path, redirection: str) -> None:
    cluster = Cluster(tmp_path, size=1, metrics=True)
    start_through(cluster, build_redirection(redirection), build_redirection(redirection))
    with cluster:
        write_and_back_up(cluster, "shop")
        assert all(value(address, _LOST_LINES) > 0 for address in cluster.metrics.values())
    assert (cluster.nodes[1].exit_code, cluster.coordinator.exit_code) == (0, 0)


@pytest.mark.long
def test_daemons_work_and_stop_if_the_reader_stalls_and_then_exits(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, size=1, metrics=True)
    wrapper = build_redirection(">{} 2>&1", tmp_path / "pipe")
    start_through(cluster, wrapper, wrapper)
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.stop)
        with open_stalled_pipe(tmp_path / "pipe"):
            cluster.start()
            write_and_back_up(cluster, "stalled")
            assert cluster.coordinator.stop() == 0
            cluster.start()
        write_and_back_up(cluster, "closed")
        assert all(value(address, _LOST_LINES) > 0 for address in cluster.metrics.values())


# Writes twice as much as the queue holds, directly to the descriptor too, and exits after a line on standard input.
_FLOOD = f"""
import contextlib, os, sys
from quiesce_core.daemon.log_stream import count_lost_lines, detach_standard_streams
from quiesce_core.daemon.process import configure_logs
detach_standard_streams()
configure_logs(log_format="json", level="info")
for number in range({QUEUE_BYTES} // 512):
    print(f"{{number:<1023}}", file=sys.stderr)
with contextlib.suppress(BlockingIOError):
    os.write(2, b"\\n" * {QUEUE_BYTES})
print(count_lost_lines())
input()
"""


@pytest.mark.parametrize("kind", ["pipe", "socket"])
def test_stalled_log_keeps_the_newest_lines_and_reports_the_loss(kind: str) -> None:
    reader, writer = os.pipe() if kind == "pipe" else (end.detach() for end in socket.socketpair())
    os.set_blocking(writer, False)
    fill_pipe(writer)
    os.set_blocking(writer, True)
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", _FLOOD], stdin=pipe, stdout=pipe, stderr=writer) as process:
        os.close(writer)
        assert process.stdin is not None
        assert process.stdout is not None
        lost_lines = int(process.stdout.readline())
        process.stdin.write(b"\n")
        process.stdin.flush()
        with os.fdopen(reader) as log:
            *lines, report = filter(str.strip, log)
    assert lost_lines > 0
    assert int(lines[-1]) == QUEUE_BYTES // 512 - 1
    assert len(lines) + int(json.loads(report)["total"]) == QUEUE_BYTES // 512


# Fills the log's disk in the middle of a line, and frees the space again.
_FILL_DISK = """
import os, sys
from quiesce_core.daemon.log_stream import count_lost_lines, detach_standard_streams, flush_logs
detach_standard_streams()
print("x" * 8192, file=sys.stderr)
flush_logs()
os.remove("filler")
print("next line", file=sys.stderr)
flush_logs()
print(count_lost_lines(), open("log").read().splitlines()[-1])
"""


def test_log_continues_on_a_new_line_when_the_disk_has_space_again(tmp_path: Path) -> None:
    script = 'mount -t tmpfs -o size=8k tmpfs "$0" && cd "$0" && echo >filler && exec "$@" 2>log'
    command = ["unshare", "--mount", "sh", "-c", script, str(tmp_path), sys.executable, "-c", _FILL_DISK]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    if process.stderr:
        pytest.skip("mounting a small file system is not allowed here")
    assert process.stdout == "1 next line\n"


def test_fatal_error_is_logged_and_a_stalled_log_does_not_block_the_exit(tmp_path: Path) -> None:
    arguments = ("--output", "text", "node", "--config", tmp_path / "missing.toml")
    answer = run_through((), *arguments)
    assert answer.code == ExitCode.INVALID
    assert "missing.toml" in answer.error
    with open_stalled_pipe(tmp_path / "pipe"):
        assert run_through(build_redirection("2>{}", tmp_path / "pipe"), *arguments).code == ExitCode.INVALID


def test_sighup_stops_neither_daemons_nor_a_running_backup(tmp_path: Path) -> None:
    paused = tmp_path / "paused"
    cluster = Cluster(tmp_path, size=1)
    node = cluster.nodes[1]
    node.environment = {**os.environ, failpoints.ENVIRONMENT: f"repository.tables.written@{paused}"}
    with cluster, cluster.client() as client, cluster.backups() as backups:
        client.create_database("shop").command("CREATE CLASS Item")
        client.database("shop").command("INSERT INTO Item SET name = 'Ada'")
        job = backups.create()
        until(paused.exists, 30, "the worker uploads")
        fork_server = node.find_children("fork server")[0]
        workers = Path(f"/proc/{fork_server}/task/{fork_server}/children").read_text().split()
        assert workers
        for pid in (node.pid, cluster.coordinator.pid, fork_server, *map(int, workers)):
            os.kill(pid, signal.SIGHUP)
        paused.unlink()
        assert job.wait().snapshot_id
        assert node.find_children("fork server") == [fork_server]
        assert "ended without a result" not in node.log.read_text()
    assert (node.exit_code, cluster.coordinator.exit_code) == (0, 0)


@pytest.mark.long
def test_up_and_web_outlive_a_full_log_and_sighup(tmp_path: Path) -> None:
    port = free_port_range(2)
    (web_port,) = free_ports(1)
    logs = tmp_path / "data" / "logs"
    logs.parent.mkdir()
    write_layout(logs.parent, build_layout(logs.parent, host="127.0.0.1", first_port=port, nodes=1, repository=""))
    # One log cannot be written, and the other cannot be opened.
    (logs / "coordinator.log").mkdir(parents=True)
    (logs / "node-1.log").symlink_to("/dev/full")
    environment = {name: text for name, text in os.environ.items() if not name.startswith("QUIESCE")}
    environment["XDG_CONFIG_HOME"] = str(tmp_path)
    up_options = ["--data", str(logs.parent), "--insecure"]
    web_options = ["--listen", f"127.0.0.1:{web_port}", "--cluster", f"127.0.0.1:{port + 1}"]
    daemons = [
        Daemon(arguments, tmp_path / "log", through=_FULL, environment=environment)
        for arguments in (["up", *up_options], ["web", *web_options])
    ]

    def lists_databases() -> bool:
        url = f"http://127.0.0.1:{web_port}/listDatabases"
        with contextlib.suppress(OSError), urllib.request.urlopen(url, timeout=10):
            return True
        return False

    with contextlib.ExitStack() as stack:
        for daemon in daemons:
            daemon.start()
            stack.callback(daemon.stop)
        until(lambda: list(tmp_path.glob("quiesce/*")), 30, "`up` saves its context")
        until(lists_databases, 30, "the web server answers")
        for daemon in daemons:
            os.kill(daemon.pid, signal.SIGHUP)
        assert lists_databases()
    assert [daemon.exit_code for daemon in daemons] == [0, 0]
