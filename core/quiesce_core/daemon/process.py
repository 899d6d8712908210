"""Process-level support for daemons: startup and exit, logging, heap trimming, and systemd notifications."""

import asyncio
import contextlib
import ctypes
import faulthandler
import logging
import os
import re
import signal
import socket
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterator, MutableMapping
from pathlib import Path
from typing import Any, NoReturn

import structlog

from quiesce.durations import SLOW_POLL_S
from quiesce.text import escape_control_characters, escape_to_single_line
from quiesce_core.base import event_log
from quiesce_core.base.allocator import fix_mmap_threshold
from quiesce_core.base.rates import RateLimit
from quiesce_core.base.waiting import run_periodically
from quiesce_core.daemon.configuration import warn_of_unknown_variables
from quiesce_core.daemon.fork_server import fork_server
from quiesce_core.daemon.log_stream import call_on_recovery, count_lost_lines, flush_logs
from quiesce_core.repository.storage.protection import KEY_FILE_VARIABLE
from quiesce_core.server.access import AUDIT_EVENT
from quiesce_core.server.daemon_certificate import allow_plain_text, use_certificates
from quiesce_core.server.tls import check_own_certificate

# Use the descriptor directly, because a test may replace `sys.stderr` with an object that has none.
_STDERR = 2


def run_daemon_process(
    daemon: Callable[[], Coroutine[Any, Any, None]],
    certificates: Path | None,
    key_file: Path | None,
    new_loop: Callable[[], asyncio.AbstractEventLoop] | None = None,
    *,
    insecure: bool = False,
) -> None:
    """Set up this process's credentials, then run a daemon until it stops. The daemon's exceptions propagate.

    Args:
        daemon: the daemon's main coroutine function, which must handle SIGINT and SIGTERM itself.
        certificates: the certificate directory, or None to disable TLS.
        key_file: the file containing the repository keys, or None to use the environment's setting, if any.
        new_loop: the event loop factory. Defaults to asyncio's standard loop.
        insecure: allow connections to other machines without TLS.
    """
    # Other users of this machine must not read the records.
    os.umask(0o077)
    fork_server.start()
    # The first log line starts a thread, so nothing may be logged before the fork.
    warn_of_unknown_variables()
    # Dump all thread stacks if the process crashes, or if systemd aborts it because it hangs.
    faulthandler.enable(_STDERR)
    if insecure:
        allow_plain_text()
    if certificates is not None:
        use_certificates(certificates)
        check_own_certificate()
    if key_file is not None:
        # Use the environment, because snapshot workers and restore drill nodes need the keys too.
        os.environ[KEY_FILE_VARIABLE] = str(key_file)

    try:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(daemon())
    finally:
        # A signal during interpreter shutdown must not replace the exit code, because the service manager uses that
        # code to decide whether to restart the daemon.
        for signal_number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(signal_number, signal.SIG_IGN)
        fork_server.stop()


def restart_process() -> NoReturn:
    """Re-execute the current command in this process. As in a crash, nothing is shut down cleanly.

    The PID stays the same, so the service manager does not notice. Call this from the main thread, because the
    parent-death signal is set only on that thread.
    """
    fork_server.stop()
    flush_logs()
    os.execv(sys.executable, [sys.executable, "-P", "-m", "quiesce_cli", *sys.argv[1:]])  # noqa: S606


# The deadline of a shutdown. It is shorter than systemd's `TimeoutStopSec`, so that the log shows what hangs.
EXIT_TIMEOUT_S = 20.0


def schedule_forced_exit(extra_s: float = 0.0) -> None:
    """Start the deadline of the shutdown: force an exit with code 1 after EXIT_TIMEOUT_S and `extra_s`.

    A daemon calls this once, when it gets a stop signal or has failed. gRPC can hang while holding the GIL when its
    last connection closes (grpc/grpc#42247), and then no Python code can run. faulthandler's timer does not need the
    GIL, and also dumps all thread stacks.
    """
    faulthandler.dump_traceback_later(EXIT_TIMEOUT_S + extra_s, exit=True)


def configure_logs(*, log_format: str, level: str, **fields: object) -> None:
    """Configure process-wide logging to stderr. `log_format` is "console" or "json". Every line includes `fields`."""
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
        # With PYTHONUNBUFFERED, `print` writes the newline separately, so a kill could join two log lines.
        logger_factory=structlog.WriteLoggerFactory(file=sys.stderr),
        cache_logger_on_first_use=False,
    )
    event_log.set_sink(log_event, with_debug=level == "debug")
    call_on_recovery(lambda: event_log.warning("log lines were lost", total=count_lost_lines()))


def log_event(level: int, event: str, fields: dict[str, str]) -> None:
    """Write an event to the daemon's log on behalf of code that does not use structlog, such as the client library."""
    structlog.get_logger().log(level, event, **fields)


_BURST = 20
_INTERVAL_S = 10.0


class LogRateLimit:
    """A structlog processor that allows at most `burst` lines per event name within any interval.

    The event's next line reports the number of dropped lines in its `held_back` field.
    """

    def __init__(self, monotonic: Callable[[], float], burst: int = _BURST, interval_s: float = _INTERVAL_S) -> None:
        # Both are keyed by event name.
        self._limits = defaultdict[str, RateLimit](lambda: RateLimit(burst, interval_s, monotonic))
        self._dropped_lines = Counter[str]()

    def __call__(self, _logger: object, method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
        """Return the event, or raise DropEvent to discard it. Audit and debug events are never dropped."""
        if event.get("event") == AUDIT_EVENT or method == "debug":
            return event
        name = str(event.get("event"))
        if not self._limits[name].try_acquire():
            self._dropped_lines[name] += 1
            raise structlog.DropEvent
        if dropped_lines := self._dropped_lines.pop(name, 0):
            event["held_back"] = dropped_lines
        return event


def _escape_control_characters(
    _logger: object, _method: str, event: MutableMapping[str, Any]
) -> MutableMapping[str, Any]:
    """Escape characters that could control a terminal or forge a log line. JSON output is already escaped."""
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


# The first checks after growth are more frequent. Each of gRPC's threads has a heap of its own, and a flood can fill
# one after the other within a second.
_FAST_CHECKS = 16
_FAST_CHECK_INTERVAL_S = 0.2
# Trim only after this much growth. Releasing less is not worth the cost of allocating it again.
_GROWTH_BYTES = 48 << 20
# Memory that is still in use at that time, as during a flood, is freed later. So trim again after this many checks.
_FOLLOW_UP_CHECKS = (2, 4, 8, 16, 32, 64, 128)
_PROC_STATUS = Path("/proc/self/status")
_RESIDENT_KIB = re.compile(rb"^RssAnon:\s*(\d+)", re.MULTILINE)


class HeapTrimmer:
    """Returns freed memory to the operating system when heap fragmentation keeps glibc from doing so.

    A few hundred large requests can leave over a gigabyte unused. This class does nothing with other C libraries.
    """

    def __init__(self) -> None:
        library = ctypes.CDLL(None)
        self._trim: Callable[[int], int] | None = getattr(library, "malloc_trim", None)
        fix_mmap_threshold()

    def release_free_memory(self) -> None:
        """Trim the heap. This takes about 0.1 s per gigabyte, and does not hold the GIL."""
        if self._trim is not None:
            self._trim(0)

    async def run(self) -> None:
        """Trim the heap when resident memory has grown significantly, and a few times later. Runs until cancelled."""
        baseline_bytes = read_resident_bytes()
        checks_since_growth = _FOLLOW_UP_CHECKS[-1]
        while True:
            has_grown_recently = checks_since_growth < _FAST_CHECKS
            # The interval varies, because memory that has just grown is likely to grow further.
            await asyncio.sleep(_FAST_CHECK_INTERVAL_S if has_grown_recently else SLOW_POLL_S)
            current_bytes = read_resident_bytes()
            has_grown = current_bytes > baseline_bytes + _GROWTH_BYTES
            checks_since_growth = 0 if has_grown else checks_since_growth + 1
            if has_grown or checks_since_growth in _FOLLOW_UP_CHECKS:
                await asyncio.to_thread(self.release_free_memory)
                # The remaining memory is in use, so only further growth counts.
                current_bytes = baseline_bytes = read_resident_bytes()
            baseline_bytes = min(baseline_bytes, current_bytes or baseline_bytes)


def read_resident_bytes(status_file: Path = _PROC_STATUS) -> int:
    """Return this process's resident memory in bytes, excluding mapped files, or 0 if it is unavailable."""
    # Running out of file descriptors must not crash the daemon here.
    with contextlib.suppress(OSError):
        if match := _RESIDENT_KIB.search(status_file.read_bytes()):
            return int(match[1]) * 1024
    return 0


# The environment variable with systemd's notification socket, for units with `Type=notify` and `WatchdogSec=`.
# If it is unset, the functions below do nothing. Child processes must not inherit it.
NOTIFY_SOCKET = "NOTIFY_SOCKET"
# Ping several times per watchdog period, so that one late ping is harmless.
_PINGS_PER_PERIOD = 3


def notify_systemd(state: str) -> None:
    """Send an sd_notify(3) message, such as `STOPPING=1`."""
    if address := os.environ.get(NOTIFY_SOCKET):
        # Ignore errors, because the daemon does not depend on systemd.
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.sendto(state.encode(), address)


@contextlib.contextmanager
def report_ready_to_systemd(check_progress: Callable[[], Awaitable[object]] | None) -> Iterator[None]:
    """Report that the daemon is ready. Within the block, reset the watchdog each time `check_progress` returns.

    If `check_progress` or the event loop hangs, systemd kills and restarts the process. With None, only the
    event loop is watched.
    """
    notify_systemd("READY=1")
    watchdog_task = asyncio.create_task(_ping_watchdog(check_progress))
    try:
        yield
    finally:
        watchdog_task.cancel()


async def _ping_watchdog(check_progress: Callable[[], Awaitable[object]] | None) -> None:
    async def ping() -> None:
        if check_progress is not None:
            await check_progress()
        notify_systemd("WATCHDOG=1")

    if period_s := int(os.environ.get("WATCHDOG_USEC", "0")) / 1_000_000:
        await run_periodically(ping, period_s / _PINGS_PER_PERIOD)
