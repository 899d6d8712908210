"""The process of a daemon: its exit code is final, and memory that was freed goes back to the system."""

import asyncio
import contextlib
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from prometheus_client import Metric

from quiesce.errors import AddressInUse
from quiesce.limits import METRICS_REQUEST_BYTES
from quiesce_coordinator.health.receiver import AlarmReceiver
from quiesce_core.daemon import metrics, process
from quiesce_core.daemon.metrics import build_request_metrics, build_unlabeled_gauge, serve_metrics
from quiesce_core.daemon.process import HeapTrimmer, read_resident_bytes
from quiesce_core.server.measurements import RequestCounts
from tests.support.e2e.metrics import scrape
from tests.support.virtual_time import in_virtual_time

pytestmark = pytest.mark.extended

MIB = 1 << 20

_ENDS_AND_GETS_SIGNALS = """
import os, signal, sys
from quiesce_core.daemon.process import run_daemon_process

async def daemon():
    pass

run_daemon_process(daemon, None, None)
for number in (signal.SIGINT, signal.SIGTERM):
    os.kill(os.getpid(), number)
sys.exit(10)
"""


def test_a_signal_after_the_end_does_not_replace_the_exit_code() -> None:
    assert subprocess.run([sys.executable, "-c", _ENDS_AND_GETS_SIGNALS], check=False, timeout=60).returncode == 10


def test_daemon_does_not_import_rich() -> None:
    # `speed_up_imports` cannot prevent it after structlog was imported.
    imports = "import sys; from quiesce_cli.terminal.commands.cluster import node, coordinator"
    code = f"{imports}; sys.exit('structlog' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False, timeout=60).returncode == 0


_HANGS_WITH_THE_INTERPRETER_LOCK = """
import ctypes
from quiesce_core.daemon import process

process.EXIT_TIMEOUT_S = 0.1
process.schedule_forced_exit()
ctypes.PyDLL(None).sleep(60)
"""


def test_process_that_hangs_at_exit_is_forced_to_exit() -> None:
    arguments = [sys.executable, "-c", _HANGS_WITH_THE_INTERPRETER_LOCK]
    ended = subprocess.run(arguments, check=False, timeout=40, capture_output=True, text=True)
    assert ended.returncode == 1
    assert "Timeout" in ended.stderr


def test_resident_bytes(tmp_path: Path) -> None:
    (tmp_path / "status").write_text("VmRSS:\t  99 kB\nRssAnon:\t  12 kB\nRssFile:\t 7 kB\n")
    assert read_resident_bytes(tmp_path / "status") == 12 * 1024
    assert read_resident_bytes(tmp_path / "none") == 0


@pytest.mark.skipif(sys.platform != "linux", reason="reading resident memory requires Linux")
def test_fragmented_free_memory_is_released() -> None:
    free = HeapTrimmer()
    # These blocks are too small to be returned to the system automatically. Every hundredth block stays in use.
    blocks = [bytearray(4 * 1024) for _ in range(30_000)]
    full = read_resident_bytes()
    kept = blocks[::100]
    del blocks
    free.release_free_memory()
    assert read_resident_bytes() < full - 60 * MIB
    assert len(kept) == 300


@pytest.mark.parametrize(
    ("sizes_mib", "release_count"),
    [
        # The size is read again after each release. Memory is released at 149 MiB, at 200, and at 180 (up from 120).
        ([100, 100, 140, 149, 100, 200, 190, 120, 180, 130], 3),
        ([100, *[140] * 300], 0),
        # The memory is still in use when it has grown, so it is released again at increasing intervals.
        ([100, *[400] * 300], 8),
    ],
)
@in_virtual_time
async def test_memory_is_released_only_after_growth(
    monkeypatch: pytest.MonkeyPatch, sizes_mib: list[int], release_count: int
) -> None:
    given_back: list[int] = []
    sizes = iter(sizes_mib)
    over = asyncio.Event()

    def held() -> int:
        size = next(sizes, None)
        if size is None:
            over.set()
            return 0
        return size * MIB

    free = HeapTrimmer()
    monkeypatch.setattr(process, "read_resident_bytes", held)
    monkeypatch.setattr(free, "release_free_memory", lambda: given_back.append(1))
    running = asyncio.create_task(free.run())
    async with asyncio.timeout(600):
        await over.wait()
    running.cancel()
    assert len(given_back) == release_count


async def test_metrics_port_rejects_large_requests() -> None:
    async def collect() -> list[Metric]:
        return []

    def probe(port: int, padding_bytes: int) -> int:
        request = urllib.request.Request(f"http://127.0.0.1:{port}/livez", headers={"padding": "x" * padding_bytes})
        with urllib.request.urlopen(request, timeout=30) as response:  # noqa: S310
            return int(response.status)

    with serve_metrics("127.0.0.1:0", collect, lambda: True) as port:
        assert await asyncio.to_thread(probe, port, METRICS_REQUEST_BYTES // 2) == 200
        with pytest.raises(OSError):  # noqa: PT011 - the connection is closed or reset
            await asyncio.to_thread(probe, port, METRICS_REQUEST_BYTES)


async def test_each_scrape_collects_fresh_metrics_on_event_loop() -> None:
    asked = 0

    async def collect() -> list[Metric]:
        nonlocal asked
        asked += 1
        return [build_unlabeled_gauge("asked", "How often.", asked)]

    with serve_metrics("127.0.0.1:0", collect, lambda: True) as port:
        for count in (1, 2):
            assert (await asyncio.to_thread(scrape, f"127.0.0.1:{port}"))["asked"] == {"": count}
        with pytest.raises(AddressInUse), serve_metrics(f"127.0.0.1:{port}", collect, lambda: True):
            pass
    with serve_metrics("", collect, lambda: True) as port:
        assert port == 0


def test_requests_are_shown_as_a_counter_and_a_histogram() -> None:
    requests = RequestCounts()
    requests.get_method_counts("Records/Get").count_requests("OK", 0.001, 3)
    requests.get_method_counts("Records/Get").count_requests("UNAVAILABLE", 20)
    shown = {
        (sample.name, *sample.labels.values()): sample.value
        for metric in build_request_metrics(requests)
        for sample in metric.samples
    }
    assert shown["quiesce_requests_total", "Records/Get", "OK"] == 3
    buckets = [shown["quiesce_request_duration_seconds_bucket", "Records/Get", bound] for bound in ("0.001", "+Inf")]
    assert buckets == [3, 4]
    assert shown["quiesce_request_duration_seconds_count", "Records/Get"] == 4
    assert shown["quiesce_request_duration_seconds_sum", "Records/Get"] == pytest.approx(20.003)


async def test_post_errors_contain_no_secret() -> None:
    with pytest.raises(OSError, match="InvalidURL") as refused:
        await AlarmReceiver("http://127.0.0.1:9/a secret").send(b"")
    assert "secret" not in str(refused.value)


async def test_probes_report_liveness_and_readiness() -> None:
    ready = False

    async def collect() -> list[Metric]:
        return []

    def probe(port: int, path: str) -> int:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=10) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as error:
            return error.code

    with serve_metrics("127.0.0.1:0", collect, lambda: ready) as port:
        assert await asyncio.to_thread(probe, port, "/livez") == 200
        assert await asyncio.to_thread(probe, port, "/readyz") == 503
        ready = True
        assert await asyncio.to_thread(probe, port, "/readyz") == 200
    # A coordinator starts again in the same process if its cluster is replaced.
    with serve_metrics(f"127.0.0.1:{port}", collect, lambda: True):
        assert await asyncio.to_thread(probe, port, "/livez") == 200


async def test_collect_timeout_fails_scrape(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics, "COLLECT_TIMEOUT_S", 0.1)

    async def never() -> list[Metric]:
        await asyncio.Event().wait()
        return []

    with serve_metrics("127.0.0.1:0", never, lambda: True) as port, pytest.raises((urllib.error.HTTPError, OSError)):
        await asyncio.to_thread(scrape, f"127.0.0.1:{port}")


async def test_idle_connections_do_not_block_scrapes() -> None:
    async def collect() -> list[Metric]:
        return [build_unlabeled_gauge("one", "One.", 1)]

    with serve_metrics("127.0.0.1:0", collect, lambda: True) as port, contextlib.ExitStack() as idle:
        connections = [idle.enter_context(socket.create_connection(("127.0.0.1", port))) for _ in range(120)]
        for connection in connections:
            # An incomplete request must not block scrapes either.
            with contextlib.suppress(OSError):
                connection.sendall(b"GET /readyz HTTP/1.1\r\n")
        shown = await asyncio.to_thread(scrape, f"127.0.0.1:{port}")
        assert shown["one"] == {"": 1}
        # Of the 121 connections, including the scrape, only 98 may stay open.
        assert list(shown["admission_refused_total"].values()) == [121 - 98]
        # The oldest ones are closed, not only forgotten.
        connections[0].settimeout(5)
        with contextlib.suppress(ConnectionResetError):
            assert await asyncio.to_thread(connections[0].recv, 1) == b""


def test_unreadable_memory_status_is_no_error(tmp_path: Path) -> None:
    """This check must not crash the node if unauthenticated callers use up all file descriptors."""
    assert read_resident_bytes(tmp_path) == 0


def test_connection_limit_reserves_file_descriptors() -> None:
    # In another process, because a hard limit cannot be raised again.
    program = """
import os, resource
from quiesce_core.server.server import reserve_connection_limit
for limits in ((1024, resource.getrlimit(resource.RLIMIT_NOFILE)[1]), (1024, 1024), (600, 600)):
    if not os.fork():
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        print(reserve_connection_limit(), reserve_connection_limit(), flush=True)
        os._exit(0)
    os.wait()
"""
    printed = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60)
    assert printed.splitlines() == ["2048 2048", "256 256", "150 150"]
