"""The messages between the daemon and a worker: one JSON object per line.

The worker writes to its standard output:

* `{"type": "progress", …}`, at most five times per second;
* `{"type": "warning", "text"}`;
* at the end `{"type": "done", …, "manifest": "…"}`, with `"content_id"` instead of the manifest for a verification, or
  `{"type": "error", "reason", "fields"}`.

The daemon writes to the worker's standard input: `{"rate_limit": 1000000}` sets the maximum bytes read per second; 0:
no limit. The last order counts.

After an upgrade of the package, a node that was not restarted yet starts workers of the new version. So later versions
may add optional arguments and fields, but must not remove or change any. `make upgrade` tests this.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any, TextIO

from quiesce.errors import QuiesceError, from_reason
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
    records: int = 0
    checksum: str = ""
    reread_why: str = ""
    diverged: bool = False

    def restart(self, why: str) -> None:
        """Count pages and records from 0, because all records are read again. The bytes keep adding up."""
        self.pages_done = self.pages_reused = self.pages_matched = self.pages_uploaded = self.records = 0
        self.reread_why = why


class ProgressLines:
    """Writes the messages."""

    def __init__(self, out: TextIO, clock: Callable[[], float] = time.monotonic) -> None:
        self._out = out
        self._clock = clock
        self._next = clock()

    def progress(self, counts: SnapshotCounts) -> None:
        """Write the progress, unless it was written a moment ago."""
        now = self._clock()
        if now >= self._next:
            self._next = now + _INTERVAL_S
            self._write({"type": "progress", **asdict(counts)})

    def warning(self, text: str) -> None:
        """Write a warning about a problem that does not stop the snapshot."""
        self._write({"type": "warning", "text": text})

    def done(self, counts: SnapshotCounts, manifest: bytes) -> None:
        """Write the final message with the draft of the manifest. The line may be long."""
        self._write({"type": "done", **asdict(counts), "manifest": manifest.decode()})

    def verified_content(self, counts: SnapshotCounts, content_id: str) -> None:
        """Write the final message with the content id of the checkpoint."""
        self._write({"type": "done", **asdict(counts), "content_id": content_id})

    def error(self, error: QuiesceError) -> None:
        """Write the final message for a failure."""
        self._write({"type": "error", "reason": error.reason(), "fields": error.fields})

    def _write(self, line: dict[str, object]) -> None:
        self._out.write(json.dumps(line) + "\n")
        self._out.flush()


def parse_line(line: bytes | str) -> SnapshotProgress | QuiesceError | str:
    """Decode a message for the daemon: progress, the final error, or a warning.

    Raises:
        ValueError: the line is not a message of the worker.
    """
    found = _parsed(line)
    if isinstance(found, QuiesceError | str):
        return found
    phase = SnapshotProgress.Phase.PHASE_UPLOADING
    if found["type"] == "done":
        phase = SnapshotProgress.Phase.PHASE_DONE
    elif not found["pages_total"]:
        phase = SnapshotProgress.Phase.PHASE_SCANNING
    return SnapshotProgress(
        phase=phase,
        pages_total=found["pages_total"],
        pages_done=found["pages_done"],
        pages_reused=found["pages_reused"] + found["pages_matched"],
        bytes_read=found["bytes_read"],
        bytes_uploaded=found["bytes_uploaded"],
        records=found["records"],
        manifest_draft=found.get("manifest", "").encode(),
    )


def parse_content_id_line(line: bytes | str) -> ContentIdProgress | QuiesceError | str:
    """Decode a message of a verification worker, like `parse_line`.

    Raises:
        ValueError: the line is not a message of the worker.
    """
    found = _parsed(line)
    if isinstance(found, QuiesceError | str):
        return found
    return ContentIdProgress(
        pages_total=found["pages_total"],
        pages_done=found["pages_done"],
        pages_reused=found["pages_reused"],
        bytes_read=found["bytes_read"],
        records=found["records"],
        content_id=found.get("content_id", ""),
        checksum=found.get("checksum", ""),
        reread_why=found.get("reread_why", ""),
        diverged=found.get("diverged", False),
    )


def _parsed(line: bytes | str) -> dict[str, Any] | QuiesceError | str:
    found = json.loads(line)
    match found.get("type") if isinstance(found, dict) else None:
        case "progress" | "done":
            return dict(found)
        case "error":
            return from_reason(found["reason"], found["fields"])
        case "warning":
            return str(found["text"])
        case _:
            raise ValueError(f"not a line of the snapshot worker: {line[:200]!r}")


_LONGEST = 1_000


def order(rate_limit: int) -> bytes:
    """Return the line for an order."""
    return json.dumps({"rate_limit": rate_limit}).encode() + b"\n"


class Orders:
    """Splits the input into lines, and calls `change_rate` with each rate. Other lines are ignored."""

    def __init__(self, change_rate: Callable[[int], None]) -> None:
        self._change_rate = change_rate
        self._begun = b""

    def feed(self, read: bytes) -> None:
        """Process input."""
        *lines, self._begun = (self._begun + read).split(b"\n")
        self._begun = self._begun[:_LONGEST]
        for line in lines:
            rate_limit = _rate_limit(line)
            if rate_limit is not None:
                self._change_rate(rate_limit)


def _rate_limit(line: bytes) -> int | None:
    try:
        found = json.loads(line)
    except ValueError:
        return None
    rate_limit = found.get("rate_limit") if isinstance(found, dict) else None
    return rate_limit if isinstance(rate_limit, int) and rate_limit >= 0 else None
