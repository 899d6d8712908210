"""The protocol between a daemon and its child processes: one typed JSON value per line.

The daemon writes a task to the child's standard input, and may follow it with further instructions, called orders. The
task is never passed on the command line, where other users could read it. The child replies with a `ChildMessage` for
each report (progress or a result), and a final one with its outcome.

After a package upgrade, a daemon that has not been restarted launches children of the new version. New versions may
therefore add optional fields to tasks and reports, but must not remove or change any. The upgrade tests check this.
"""

import base64
import os
import threading
import time
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from quiesce.durations import POLL_S


class ChildLaunch(msgspec.Struct, frozen=True):
    """What a child needs before it reads its task. `ChildProgram` and `run_child` explain the fields."""

    name: str
    module: str
    function: str
    preloaded_modules: list[str]
    # Not strings, because the environment may contain invalid Unicode.
    environment: list[tuple[bytes, bytes]]
    memory_bytes: int
    # The daemon's soft and hard limits, which it may have raised since it started the fork server.
    open_files: tuple[int, int]
    nice: int
    shares_session: bool


class ChildReport(msgspec.Struct, tag="report"):
    """A value of the program's `report_type`."""

    value: msgspec.Raw


class ChildWarning(msgspec.Struct, tag="warning"):
    """A warning for the daemon to log."""

    text: str


class ChildEvent(msgspec.Struct, tag="event"):
    """An `event_log` event for the daemon to log."""

    level: int
    event: str
    fields: dict[str, str]


class ChildDone(msgspec.Struct, tag="done"):
    """The child's function returned normally."""


class ChildError(msgspec.Struct, tag="error"):
    """The child's function raised a QuiesceError."""

    reason: str
    fields: dict[str, str]


class ChildCrash(msgspec.Struct, tag="crash"):
    """An unexpected exception. `origin` gives its type and source line. `text` may contain record data."""

    origin: str
    text: str

    @classmethod
    def from_exception(cls, error: BaseException) -> ChildCrash:
        """Describe an exception. For an exception group, describe its first member."""
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        frame = traceback.extract_tb(error.__traceback__)[-1]
        return cls(f"{type(error).__name__} at {Path(frame.filename).name}:{frame.lineno}", f"{error!s:.300}")

    def __str__(self) -> str:
        return f"{self.origin}: {self.text}" if self.text else self.origin


ChildMessage = ChildReport | ChildWarning | ChildEvent | ChildDone | ChildError | ChildCrash


def encode_value(value: object) -> bytes:
    """Encode a value as JSON, with support for paths and protobuf messages."""
    return msgspec.json.encode(value, enc_hook=_encode_path_or_message)


def decode_value(data: bytes | msgspec.Raw, value_type: Any) -> Any:
    """Decode the output of `encode_value`. Raises msgspec.DecodeError."""
    return msgspec.json.decode(data, type=value_type, dec_hook=_decode_path_or_message)


def _encode_path_or_message(value: Any) -> bytes:
    return os.fsencode(value) if isinstance(value, Path) else value.SerializeToString()


def _decode_path_or_message(value_type: Any, text: str) -> Any:
    data = base64.b64decode(text)
    return Path(os.fsdecode(data)) if value_type is Path else value_type.FromString(data)


class Parent[Report]:
    """A child's connection to its daemon. Sending is thread-safe."""

    def __init__(self, orders: BinaryIO, messages: BinaryIO) -> None:
        self._orders = orders
        self._messages = messages
        self._lock = threading.Lock()
        self._next_progress_s = 0.0

    def report(self, report: Report) -> None:
        """Send a report, which also resets the daemon's inactivity timeout for this child."""
        self.send(ChildReport(msgspec.Raw(encode_value(report))))

    def is_progress_due(self) -> bool:
        """Return True at most four times per second, to keep progress reports cheap for the daemon."""
        if (now_s := time.monotonic()) < self._next_progress_s:
            return False
        self._next_progress_s = now_s + POLL_S
        return True

    def warn(self, text: str) -> None:
        """Ask the daemon to log a non-fatal problem."""
        self.send(ChildWarning(text))

    def send(self, message: ChildMessage) -> None:
        """Write a message to the daemon and flush it."""
        with self._lock:
            self._messages.write(encode_value(message) + b"\n")
            self._messages.flush()

    def iter_orders[Value](self, order_type: type[Value]) -> Iterator[Value]:
        """Yield the values that the daemon passes to `Child.send_order`. This blocks, so run it in its own thread."""
        return (decode_value(line, order_type) for line in self._orders)
