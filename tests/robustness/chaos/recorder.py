"""The observations of a run: counts, times of acknowledged writes, log indexes and violations."""

import asyncio
import time
from collections import Counter, defaultdict
from pathlib import Path
from typing import TextIO

from tests.robustness.chaos.history import Operation


class Recorder:
    """Records the observations with one clock: nanoseconds since the run began."""

    def __init__(self, log: Path) -> None:
        self._began = time.monotonic_ns()
        self._log: TextIO = log.open("w", buffering=1)
        # By kind of operation and outcome ("ok", "refused", "failed" or "unknown").
        self.counts: Counter[tuple[str, str]] = Counter()
        # Times of acknowledged writes, in seconds.
        self.acknowledged: list[float] = []
        # When each backup began and ended whose snapshot was restored and checked, in seconds.
        self.checked_backups: list[tuple[float, float]] = []
        # How many of these backups have read the backup replica.
        self.learner_backups = 0
        # Why the other backups failed.
        self.backup_failures: Counter[str] = Counter()
        # The greatest log index in any answer. A request that begins now must get at least this index.
        self.floor = 0
        # By client: writes with an unknown outcome that the client settles before its next call ends.
        self.unsettled: defaultdict[str, list[Operation]] = defaultdict(list)
        self.violations: list[str] = []
        self.violated = asyncio.Event()
        self._said: set[str] = set()

    def now(self) -> int:
        return time.monotonic_ns() - self._began

    def seconds(self) -> float:
        return self.now() / 1e9

    def note(self, text: str) -> None:
        """Write a line to the log of the run."""
        self._log.write(f"{self.seconds():8.3f}  {text}\n")

    def count(self, kind: str, outcome: str, *, changed: bool = False) -> None:
        self.counts[kind, outcome] += 1
        if changed:
            self.acknowledged.append(self.seconds())

    def violate(self, text: str) -> None:
        if text in self._said:
            return
        self._said.add(text)
        self.note(f"VIOLATION: {text}")
        self.violations.append(f"at {self.seconds():.3f} s: {text}")
        self.violated.set()

    def saw(self, who: str, asked_at_floor: int, index: int, *, write: bool = False) -> None:
        """Check the log index of an answer. `asked_at_floor` is the value of `floor` when the request was sent.

        A read must see every write that was acknowledged before the read began, and everything that an earlier read
        saw. A write must get an index after all of them.
        """
        if index < asked_at_floor or (write and index == asked_at_floor):
            what = "a write got" if write else "a read was answered from"
            self.violate(f"{who}: {what} index {index}, and {asked_at_floor} had been seen before it was asked for")
        self.floor = max(self.floor, index)

    def write_histories(self, path: Path, histories: dict[str, list[Operation]]) -> None:
        with path.open("w") as out:
            for key in sorted(histories):
                for operation in sorted(histories[key], key=lambda op: op.invoked):
                    out.write(f"{operation}\n")
