"""What a daemon and its child send each other: one typed value in each line, as JSON.

The daemon writes the task to the child's standard input, and may add orders later. A task is never an argument, because
other users of the machine can read arguments. The child writes a `ChildMessage` for each report, and one for its end.

After an upgrade of the package, a daemon that was not restarted yet starts children of the new version. So later
versions may add optional fields to tasks and reports, but must not remove or change any.
`make test-upgrade` tests this.
"""

from __future__ import annotations

import base64
import os
import threading
import time
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO, Generic, TypeVar

import msgspec

Report = TypeVar("Report")
Value = TypeVar("Value")
_PROGRESS_INTERVAL_S = 0.2


class ChildReport(msgspec.Struct, tag="report"):
    """A value of the program's `report_type`."""

    value: msgspec.Raw


class ChildWarning(msgspec.Struct, tag="warning"):
    """A line for the log of the daemon."""

    text: str


class ChildEvent(msgspec.Struct, tag="event"):
    """An event of `event_log`, for the log of the daemon."""

    level: int
    event: str
    fields: dict[str, str]


class ChildDone(msgspec.Struct, tag="done"):
    """The function has returned."""


class ChildError(msgspec.Struct, tag="error"):
    """The function has raised a QuiesceError."""

    reason: str
    fields: dict[str, str]


class ChildCrash(msgspec.Struct, tag="crash"):
    """The function has raised another exception. `origin` has its type and source line. `text` may quote records."""

    origin: str
    text: str

    @classmethod
    def from_exception(cls, error: BaseException) -> ChildCrash:
        """Describe an exception, or the first one of a group."""
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        frame = traceback.extract_tb(error.__traceback__)[-1]
        return cls(f"{type(error).__name__} at {Path(frame.filename).name}:{frame.lineno}", f"{error!s:.300}")

    def __str__(self) -> str:
        return f"{self.origin}: {self.text}" if self.text else self.origin


ChildMessage = ChildReport | ChildWarning | ChildEvent | ChildDone | ChildError | ChildCrash


def encode_value(value: object) -> bytes:
    """Return a value as JSON. It may contain paths, and messages of the protocol."""
    return msgspec.json.encode(value, enc_hook=_encode_path_or_message)


def decode_value(data: bytes | msgspec.Raw, value_type: Any) -> Any:
    """Return the value that `encode_value` has encoded. Raises msgspec.DecodeError."""
    return msgspec.json.decode(data, type=value_type, dec_hook=_decode_path_or_message)


def _encode_path_or_message(value: Any) -> bytes:
    return os.fsencode(value) if isinstance(value, Path) else value.SerializeToString()


def _decode_path_or_message(value_type: Any, text: str) -> Any:
    data = base64.b64decode(text)
    return Path(os.fsdecode(data)) if value_type is Path else value_type.FromString(data)


class Parent(Generic[Report]):
    """The daemon, as the function of a child sees it. Any thread may send."""

    def __init__(self, orders: BinaryIO, messages: BinaryIO) -> None:
        self._orders = orders
        self._messages = messages
        self._lock = threading.Lock()
        self._next_progress_s = 0.0

    def report(self, report: Report) -> None:
        """Send a report. Each one also moves the deadline for silence."""
        self.send(ChildReport(msgspec.Raw(encode_value(report))))

    def is_progress_due(self) -> bool:
        """Return True at most five times per second, so that reports of progress cost the daemon little."""
        if (now_s := time.monotonic()) < self._next_progress_s:
            return False
        self._next_progress_s = now_s + _PROGRESS_INTERVAL_S
        return True

    def warn(self, text: str) -> None:
        """Have the daemon log a problem that does not stop the work."""
        self.send(ChildWarning(text))

    def send(self, message: ChildMessage) -> None:
        """Send any message."""
        with self._lock:
            self._messages.write(encode_value(message) + b"\n")
            self._messages.flush()

    def iter_orders(self, order_type: type[Value]) -> Iterator[Value]:
        """Yield what the daemon passes to `Child.send_order`. This blocks, so it needs a thread."""
        return (decode_value(line, order_type) for line in self._orders)
