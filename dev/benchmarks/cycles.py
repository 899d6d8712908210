"""Measures what clients notice of a backup, in cycles.

In each cycle, clients send requests at a fixed rate, and there is one window of each kind, in random order. A window
is a backup, or a quiet time of the same length. The quiet kinds `baseline` and `control` are equal, so the distance of
their ratio from 1 is pure noise.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from itertools import permutations
from random import Random
from typing import NamedTuple

from dev.benchmarks.estimates import compute_pooled_p99, estimate_p99_ratio, find_slowest
from dev.benchmarks.load import Request, Target, send_at_rate
from dev.benchmarks.measure import Backup, Findings

# After a backup, so that its last effects are not in the next window. A node notices after 1 s that it has no clients.
SETTLE_S = 1.2
# A shorter window could be without any request.
_MIN_QUIET_S = 0.5
_QUIET_KINDS = ("baseline", "control")
# The kinds of windows by which the others are divided.
_REFERENCES = ("baseline", "undrained")


class Window(NamedTuple):
    """A period, in Unix seconds."""

    start_s: float
    end_s: float


class Rates(NamedTuple):
    """The requests per second that the clients send."""

    reads: int
    writes: int


@dataclass(slots=True)
class Recording:
    """The windows by kind, with one for each cycle, and the requests by operation: `reads` or `writes`."""

    windows: dict[str, list[Window]] = field(default_factory=lambda: defaultdict(list))
    requests: dict[str, list[Request]] = field(default_factory=lambda: defaultdict(list))

    def select_requests(self, operation: str, window: Window) -> list[Request]:
        """Return the requests that were due in a window, even if their answers came later."""
        return [request for request in self.requests[operation] if window.start_s <= request.due_s < window.end_s]

    def list_latencies_ms(self, operation: str, kind: str) -> list[list[float]]:
        """Return the latencies in the windows of one kind, with one list for each cycle."""
        blocks = [self.select_requests(operation, window) for window in self.windows[kind]]
        return [[request.latency_s * 1e3 for request in block] for block in blocks]


@dataclass(slots=True)
class Cycles:
    """Runs the cycles of one system. `backups` must have the kind `backup`, which sets the length of quiet windows."""

    rates: Rates
    backups: Mapping[str, Callable[[], Awaitable[Backup]]]
    recording: Recording = field(default_factory=Recording, init=False)
    # The duration of the latest backup of each kind.
    durations_s: dict[str, float] = field(default_factory=dict, init=False)
    _random: Random = field(default_factory=lambda: Random(1), init=False)

    async def warm_up(self) -> None:
        """Take a backup that is not measured. This must be done before the first cycle."""
        self.durations_s["backup"] = (await self.backups["backup"]()).seconds

    async def run_cycle(self, target: Target) -> None:
        """Add one window of each kind to the recording."""
        kinds = [*self.backups, *_QUIET_KINDS]
        self._random.shuffle(kinds)
        with (
            send_at_rate(target, "write", self.rates.writes) as writes,
            send_at_rate(target, "read", self.rates.reads) as reads,
        ):
            await asyncio.sleep(SETTLE_S)
            for kind in kinds:
                self.recording.windows[kind].append(await self._run_window(kind))
        self.recording.requests["writes"] += writes
        self.recording.requests["reads"] += reads

    async def _run_window(self, kind: str) -> Window:
        if kind in self.backups:
            backup = await self.backups[kind]()
            self.durations_s[kind] = backup.seconds
            await asyncio.sleep(SETTLE_S)
            return Window(backup.began_s, backup.began_s + backup.seconds)
        began_s = time.time()
        # As long as the last backup, because a p99 depends on the size of its sample.
        await asyncio.sleep(max(_MIN_QUIET_S, self.durations_s["backup"]))
        return Window(began_s, time.time())

    def add_durations(self, findings: Findings, subject: str) -> None:
        """Add how long the backups of the last cycle took."""
        findings.add(subject, **{f"{kind}_s": seconds for kind, seconds in self.durations_s.items()})


def add_p99_ratios(findings: Findings, subject: str, recording: Recording) -> None:
    """Add the pooled p99 of each operation in each kind of window, and its ratios to the references."""
    for operation in recording.requests:
        name = f"{subject} {operation}"
        latencies_ms = {kind: recording.list_latencies_ms(operation, kind) for kind in recording.windows}
        for kind, windows in recording.windows.items():
            requests = [request for window in windows for request in recording.select_requests(operation, window)]
            findings.add(
                f"{name} {kind}",
                p99_ms=compute_pooled_p99(latencies_ms[kind]),
                longest_ms=max(request.latency_s for request in requests) * 1e3,
                windows=len(windows),
                window_s=sum(window.end_s - window.start_s for window in windows) / len(windows),
                requests=len(requests),
                failed=sum(not request.succeeded for request in requests),
            )
        for kind, reference in permutations(recording.windows, 2):
            if reference not in _REFERENCES or kind == "baseline":
                continue
            compared_ms = latencies_ms[kind], latencies_ms[reference]
            denominator = f"{name} {reference} p99_ms"
            findings.ratios[f"{name} {kind} p99_ms / {denominator}"] = estimate_p99_ratio(*compared_ms)
            if reference == "baseline":
                slowest_ratio = estimate_p99_ratio(*compared_ms, summarize_numerators=find_slowest)
                findings.ratios[f"{name} {kind} longest_ms / {denominator}"] = slowest_ratio
