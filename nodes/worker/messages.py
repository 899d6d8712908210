"""The messages between the daemon and a worker: one JSON object per line.

The worker writes to its standard output:

* `{"type": "progress", …}`, at most five times per second;
* `{"type": "warning", "text"}`;
* at the end `{"type": "done", …, "manifest": "…"}`, with `"content_id"` instead of the manifest for a verification, or
  with the fields of a `ScrubReport`; or `{"type": "error", "reason", "fields"}`.

The daemon writes orders to the worker's standard input. The last one of each kind counts:

* `{"rate_limit": 1000000}` sets the maximum bytes read per second; 0: no limit;
* `{"has_clients": false}` ends the pauses that protect clients, and `true` resumes them. A worker begins with pauses.

After an upgrade of the package, a node that was not restarted yet starts workers of the new version. So later versions
may add optional arguments and fields, but must not remove or change any. `make upgrade` tests this.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any, TextIO

from nodes.worker.priority import YieldingThrottle
from quiesce.errors import QuiesceError, build_error_from_reason
from quiesce.v1.node_pb2 import SnapshotProgress
from quiesce.v1.verify_pb2 import ContentIdProgress

_INTERVAL_S = 0.2


@dataclass(slots=True)
class SnapshotCounts:
    """The progress of a snapshot. The names and meanings are those of SnapshotProgress and ContentIdProgress."""

    pages_total: int = 0
    pages_done: int = 0
    pages_reused: int = 0
    pages_matched: int = 0
    pages_uploaded: int = 0
    bytes_read: int = 0
    bytes_uploaded: int = 0
    bytes_downloaded: int = 0
    records: int = 0
    checksum: str = ""
    definitions_digest: str = ""
    reread_reason: str = ""
    diverged: bool = False

    def reset_pages(self) -> None:
        """Count pages and records from 0, because the pages are visited again. The bytes keep adding up."""
        self.pages_done = self.pages_reused = self.pages_matched = self.pages_uploaded = self.records = 0


class WorkerReporter:
    """Writes the messages."""

    def __init__(self, out: TextIO, clock: Callable[[], float] = time.monotonic) -> None:
        self._out = out
        self._clock = clock
        self._next_report_s = clock()

    def report_progress(self, counts: SnapshotCounts) -> None:
        """Write the progress, unless it was written a moment ago."""
        now = self._clock()
        if now >= self._next_report_s:
            self._next_report_s = now + _INTERVAL_S
            self._write_message({"type": "progress", **asdict(counts)})

    def report_warning(self, text: str) -> None:
        """Write a warning about a problem that does not stop the snapshot."""
        self._write_message({"type": "warning", "text": text})

    def report_manifest(self, counts: SnapshotCounts, manifest: bytes) -> None:
        """Write the final message with the draft of the manifest. The line may be long."""
        self.report_result({**asdict(counts), "manifest": manifest.decode()})

    def report_content_id(self, counts: SnapshotCounts, content_id: str) -> None:
        """Write the final message with the content id of the checkpoint."""
        self.report_result({**asdict(counts), "content_id": content_id})

    def report_result(self, fields: dict[str, object]) -> None:
        """Write the final message."""
        self._write_message({"type": "done", **fields})

    def report_error(self, error: QuiesceError) -> None:
        """Write the final message for a failure."""
        self._write_message({"type": "error", "reason": error.reason(), "fields": error.fields})

    def _write_message(self, message: dict[str, object]) -> None:
        self._out.write(json.dumps(message) + "\n")
        self._out.flush()


def parse_snapshot_line(line: bytes | str) -> SnapshotProgress | QuiesceError | str:
    """Decode a message for the daemon: progress, the final error, or a warning.

    Raises:
        ValueError: the line is not a message of the worker.
    """
    message = decode_message(line)
    if isinstance(message, QuiesceError | str):
        return message
    phase = SnapshotProgress.Phase.PHASE_UPLOADING
    if message["type"] == "done":
        phase = SnapshotProgress.Phase.PHASE_DONE
    elif not message["pages_total"]:
        phase = SnapshotProgress.Phase.PHASE_SCANNING
    return SnapshotProgress(
        phase=phase,
        pages_total=message["pages_total"],
        pages_done=message["pages_done"],
        pages_reused=message["pages_reused"] + message["pages_matched"],
        bytes_read=message["bytes_read"],
        bytes_uploaded=message["bytes_uploaded"],
        bytes_downloaded=message.get("bytes_downloaded", 0),
        records=message["records"],
        manifest_draft=message.get("manifest", "").encode(),
        definitions_digest=message.get("definitions_digest", ""),
    )


def parse_content_id_line(line: bytes | str) -> ContentIdProgress | QuiesceError | str:
    """Decode a message of a verification worker, like `parse_snapshot_line`.

    Raises:
        ValueError: the line is not a message of the worker.
    """
    message = decode_message(line)
    if isinstance(message, QuiesceError | str):
        return message
    return ContentIdProgress(
        pages_total=message["pages_total"],
        pages_done=message["pages_done"],
        bytes_read=message["bytes_read"],
        records=message["records"],
        content_id=message.get("content_id", ""),
        checksum=message.get("checksum", ""),
        definitions_digest=message.get("definitions_digest", ""),
        diverged=message.get("diverged", False),
    )


def decode_message(line: bytes | str) -> dict[str, Any] | QuiesceError | str:
    """Return the fields of a report, an error, or a warning. Raises ValueError if the line is no message."""
    message = json.loads(line)
    match message.get("type") if isinstance(message, dict) else None:
        case "progress" | "done":
            return dict(message)
        case "error":
            return build_error_from_reason(message["reason"], message["fields"])
        case "warning":
            return str(message["text"])
        case _:
            raise ValueError(f"not a line of the snapshot worker: {line[:200]!r}")


_MAX_LINE_BYTES = 1_000


def encode_order(**order: int) -> bytes:
    """Return the line for an order."""
    return json.dumps(order).encode() + b"\n"


class OrderReader:
    """Splits the input of a worker into lines, and passes the orders to its throttle. Other lines are ignored."""

    def __init__(self, throttle: YieldingThrottle) -> None:
        self._throttle = throttle
        self._partial_line = b""

    def feed(self, chunk: bytes) -> None:
        """Process input."""
        *lines, self._partial_line = (self._partial_line + chunk).split(b"\n")
        self._partial_line = self._partial_line[:_MAX_LINE_BYTES]
        for line in lines:
            with contextlib.suppress(ValueError):
                match json.loads(line):
                    case {"rate_limit": int(rate_limit)} if rate_limit >= 0:
                        self._throttle.set_rate(rate_limit)
                    case {"has_clients": bool(has_clients)}:
                        self._throttle.has_clients = has_clients
