"""The process of a daemon: how it runs and ends, its logs, its memory, and its reports to systemd."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import faulthandler
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, MutableMapping
from pathlib import Path
from typing import Any, NoReturn

import structlog

from quiesce.text import escape_control_characters, escape_to_single_line
from quiesce_core.base import event_log
from quiesce_core.base.allocator import fix_mmap_threshold
from quiesce_core.repository.storage.protection import KEY_FILE_VARIABLE
from quiesce_core.server.access import AUDIT_EVENT
from quiesce_core.server.daemon_certificate import allow_plain_text, use_certificates
from quiesce_core.server.tls import check_own_certificate

# The file descriptor. A test may have replaced `sys.stderr` with an object that has none.
_STDERR = 2


def run_daemon_process(
    daemon: Callable[[], Coroutine[Any, Any, None]],
    certificates: Path | None,
    key_file: Path | None,
    new_loop: Callable[[], asyncio.AbstractEventLoop] | None = None,
    *,
    insecure: bool = False,
) -> None:
    """Run a daemon in this process until it ends. Raises its errors.

    Args:
        daemon: the daemon, which handles SIGINT and SIGTERM itself.
        certificates: the directory of the process' certificates; None: connections are not encrypted.
        key_file: the file with the keys of repositories; None: the environment names it, if there is one.
        new_loop: creates the event loop (default: the one of asyncio).
        insecure: without certificates, the daemon may call other machines.
    """
    # If the process crashes, or systemd aborts it because it hangs, show where each thread is.
    faulthandler.enable(_STDERR)
    if insecure:
        allow_plain_text()
    if certificates is not None:
        use_certificates(certificates)
        check_own_certificate()
    if key_file is not None:
        # Snapshot workers and the nodes of restore drills need the keys, too.
        os.environ[KEY_FILE_VARIABLE] = str(key_file)
    # Other users of this machine must not read the records.
    os.umask(0o077)
    try:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(daemon())
    finally:
        # The interpreter needs some time to exit. A signal during that time must not replace the exit code, which can
        # tell the service manager not to start the daemon again.
        for signal_number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(signal_number, signal.SIG_IGN)


def restart_process() -> NoReturn:
    """Run the same command again in this process. As in a crash, nothing is flushed or closed in order.

    The process keeps its id, so a service manager notices nothing. Call this on the main thread, because only that
    thread has the parent-death signal.
    """
    os.execv(sys.executable, [sys.executable, "-P", "-m", "quiesce_cli", *sys.argv[1:]])  # noqa: S606


# Seconds from the end of a daemon's work to the end of its process.
EXIT_TIMEOUT_S = 20.0


def schedule_forced_exit() -> None:
    """End the process with exit code 1 if it still exists after 20 seconds. A daemon calls this when its work is done.

    gRPC can hang when its last connection closes, with the interpreter lock held (grpc/grpc#42247). Then no Python code
    could end the process. This timer needs no lock, and prints where all threads hang.
    """
    faulthandler.dump_traceback_later(EXIT_TIMEOUT_S, exit=True)


def configure_logs(*, log_format: str, level: str, **fields: object) -> None:
    """Configure the logs of the whole process. `log_format` is "console" or "json". Every line contains `fields`."""
    renderers: list[structlog.typing.Processor] = (
        [structlog.processors.JSONRenderer()]
        if log_format == "json"
        else [_escape_control_characters, structlog.dev.ConsoleRenderer(colors=False)]
    )
    structlog.configure(
        processors=[
            LogRateLimit(time.monotonic),
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            _make_field_adder(fields),
            *renderers,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.getLevelNamesMapping()[level.upper()]),
        logger_factory=structlog.PrintLoggerFactory(file=sys.stderr),
        cache_logger_on_first_use=False,
    )
    event_log.set_sink(log_event, with_debug=level == "debug")


def log_event(level: int, event: str, fields: dict[str, str]) -> None:
    """Write an event of code that does not know structlog, such as the client library, in the format of the daemon."""
    structlog.get_logger().log(level, event, **fields)


_BURST = 20
_INTERVAL_S = 10.0


class LogRateLimit:
    """Passes at most `burst` lines of the same event in each interval. A later line reports how many were dropped.

    Args:
        monotonic: returns the time in seconds.
    """

    def __init__(self, monotonic: Callable[[], float], burst: int = _BURST, interval_s: float = _INTERVAL_S) -> None:
        self._monotonic = monotonic
        self._burst = burst
        self._interval_s = interval_s
        self._windows: dict[str, tuple[float, int]] = {}

    def __call__(self, _logger: object, method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
        """Return the line, or raise DropEvent to drop it. The audit log and the debug log stay complete."""
        if event.get("event") == AUDIT_EVENT or method == "debug":
            return event
        name = str(event.get("event"))
        now = self._monotonic()
        window_start_s, count = self._windows.get(name, (now, 0))
        if now - window_start_s >= self._interval_s:
            if count > self._burst:
                event["held_back"] = count - self._burst
            window_start_s = now
            count = 0
        self._windows[name] = (window_start_s, count + 1)
        if count >= self._burst:
            raise structlog.DropEvent
        return event


def _escape_control_characters(
    _logger: object, _method: str, event: MutableMapping[str, Any]
) -> MutableMapping[str, Any]:
    """Escape characters that could control a terminal or imitate another log line. JSON does this by itself."""
    for name, value in event.items():
        if isinstance(value, str):
            event[name] = escape_control_characters(value) if name == "exception" else escape_to_single_line(value)
        elif value is not None and not isinstance(value, int | float):
            event[name] = escape_to_single_line(str(value))
    return event


def _make_field_adder(fields: dict[str, object]) -> structlog.typing.Processor:
    def add_fields(_logger: object, _method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
        event.update(fields)
        return event

    return add_fields


_TRIM_CHECK_INTERVAL_S = 1.0
# The growth after which free memory is returned. It is not worth the cost to return less and allocate it again.
_GROWTH_BYTES = 48 << 20
_PROC_STATUS = Path("/proc/self/status")


class HeapTrimmer:
    """The memory that the process has freed, and that glibc keeps in pieces between used blocks.

    After a few hundred large requests this is more than a gigabyte. With another C library this class does nothing.
    """

    def __init__(self) -> None:
        library = ctypes.CDLL(None)
        self._trim: Callable[[int], int] | None = getattr(library, "malloc_trim", None)
        fix_mmap_threshold()

    def release_free_memory(self) -> None:
        """Return the free memory. This takes about 0.1 s per gigabyte, and does not hold the interpreter lock."""
        if self._trim is not None:
            self._trim(0)

    async def run(self) -> None:
        """Return the free memory whenever the process has grown. This runs until it is cancelled."""
        baseline_bytes = read_resident_bytes()
        while True:
            await asyncio.sleep(_TRIM_CHECK_INTERVAL_S)
            current_bytes = read_resident_bytes()
            if current_bytes > baseline_bytes + _GROWTH_BYTES:
                await asyncio.to_thread(self.release_free_memory)
                # The rest is in use, so look again only after further growth.
                current_bytes = baseline_bytes = read_resident_bytes()
            baseline_bytes = min(baseline_bytes, current_bytes or baseline_bytes)


def read_resident_bytes(status_file: Path = _PROC_STATUS) -> int:
    """Return the memory of this process in bytes, without mapped files; 0 if the system does not report it."""
    # The process may have no free file descriptor. That must not end it.
    with contextlib.suppress(OSError):
        for line in status_file.read_text().splitlines():
            if line.startswith("RssAnon:"):
                return int(line.split()[1]) * 1024
    return 0


# The socket of systemd, for units with `Type=notify_systemd` and `WatchdogSec=`. Child processes must not inherit it.
# Without it, the functions below do nothing.
NOTIFY_SOCKET = "NOTIFY_SOCKET"
# Reports for each period of the watchdog. One may be late.
_PINGS_PER_PERIOD = 3


def notify_systemd(state: str) -> None:
    """Send a message of sd_notify(3), such as `STOPPING=1`."""
    if address := os.environ.get(NOTIFY_SOCKET):
        # A daemon also works without systemd.
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.sendto(state.encode(), address)


@contextlib.contextmanager
def report_ready_to_systemd(
    check_progress: Callable[[], Awaitable[object]] = lambda: asyncio.sleep(0),
) -> Iterator[None]:
    """Report that the daemon is ready. Within the block, reset the watchdog each time `check_progress` returns.

    If `check_progress` does not return, or the event loop hangs, systemd ends the process and starts it again.
    """
    notify_systemd("READY=1")
    watchdog_task = asyncio.create_task(_ping_watchdog(check_progress))
    try:
        yield
    finally:
        watchdog_task.cancel()


async def _ping_watchdog(check_progress: Callable[[], Awaitable[object]]) -> None:
    period_s = int(os.environ.get("WATCHDOG_USEC", "0")) / 1_000_000
    while period_s:
        await check_progress()
        notify_systemd("WATCHDOG=1")
        await asyncio.sleep(period_s / _PINGS_PER_PERIOD)
