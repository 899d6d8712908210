"""What the cases share: their sizes, their findings, a closed loop, and the noise of the machine."""

import asyncio
import os
import shutil
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import click

from dev.benchmarks.estimates import Estimate

OPERATION_TIMEOUT_S = 60.0
_PROCESSOR_STAT = Path("/proc/stat")


class ProgramMissing(Exception):
    """A program that a case needs is not installed. The message says how to install it."""


@dataclass(frozen=True, slots=True)
class Plan:
    """How much the cases measure, and beside which systems."""

    peers: Sequence[str] = ()
    # The directory for profiles of the leader. None: take no profiles.
    profiles: Path | None = None
    records: int = 1_000_000
    small_records: int = 100_000
    medium_records: int = 500_000
    huge_records: int = 2_000_000
    # Under the limits of the case `drain`, a backup takes several times as long.
    drain_records: int = 200_000
    # The size of the small database on which restore points, undo and diff are measured. The case `large-undo` updates
    # all of its records.
    undo_records: int = 200_000
    # The size of the large database. The same operations should take hardly longer there.
    preloaded_records: int = 20_000_000
    # The records that single requests read.
    request_records: int = 10_000
    rounds: int = 5
    # For rounds that take more than a minute.
    long_rounds: int = 3
    # The measured time of each load. Single requests have many loads, which take turns more often.
    load_s: float = 2.5
    single_load_s: float = 1.5
    # The backups of each kind whose latencies are pooled.
    cycles: int = 10
    # A series of incremental backups.
    series_backups: int = 30
    series_records: int = 200_000
    # The data that crosses the link to a distant bucket.
    fast_link_mb: int = 500
    # As many as a store of a terabyte has.
    table_files: int = 10_000


# Shows that the cases run. Its figures mean nothing.
TRIAL = Plan(
    records=4_000, small_records=1_000, drain_records=40_000, rounds=2, long_rounds=2, load_s=1, cycles=2,
    series_backups=2, series_records=3_000, fast_link_mb=20, medium_records=2_000, huge_records=4_000,
    request_records=1_000, undo_records=1_000, preloaded_records=4_000, table_files=100,
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Findings:
    """What a case has measured. Each name in `samples` has one value for each round.

    `ratios` has the estimates that do not follow from rounds, under the names "NUMERATOR / DENOMINATOR".
    """

    samples: dict[str, list[float]] = field(default_factory=dict)
    ratios: dict[str, Estimate] = field(default_factory=dict)
    # Facts about the machine that only this case depends on.
    notes: list[str] = field(default_factory=list)

    def add(self, subject: str, **facts: float) -> None:
        """Add the values of one round under the names "SUBJECT FACT", and print them."""
        for fact, value in facts.items():
            self.samples.setdefault(f"{subject} {fact}", []).append(value)
        click.echo(f"  {subject}: {', '.join(f'{fact} {value:.4g}' for fact, value in facts.items())}", err=True)


class Backup(NamedTuple):
    """A backup of any system: its name there, its start in Unix seconds, its duration, and the bytes that it added."""

    name: str
    began_s: float
    seconds: float
    stored_bytes: int


@contextmanager
def fresh_directory(parent: Path) -> Iterator[Path]:
    """Yield an empty directory, and delete it afterwards."""
    fresh = Path(tempfile.mkdtemp(prefix="run-", dir=parent)).absolute()
    # PostgreSQL runs as another user.
    fresh.chmod(0o755)
    try:
        yield fresh
    finally:
        shutil.rmtree(fresh, ignore_errors=True)


@dataclass(frozen=True, slots=True)
class Run:
    """One run of one system. `amount` is what was done in `seconds`: records, bytes, calls."""

    seconds: float
    amount: float
    # Seconds, unsorted; empty where the run is one operation.
    latencies: Sequence[float] = ()
    facts: dict[str, float] = field(default_factory=dict)

    @property
    def rate(self) -> float:
        return self.amount / self.seconds

    def percentile(self, share: float) -> float:
        """Return the latency that `share` of the operations did not exceed, in seconds."""
        ordered = sorted(self.latencies)
        return ordered[min(len(ordered) - 1, int(share * len(ordered)))]


async def closed_loop(
    operation: Callable[[int], Awaitable[object]], *, count: int, in_flight: int, amount_each: float = 1.0
) -> Run:
    """Call `operation` with 0 to `count` - 1, `in_flight` at a time, each with a deadline; an error ends the run."""
    latencies: list[float] = []
    numbers = iter(range(count))

    async def worker() -> None:
        for number in numbers:
            started = time.perf_counter()
            await asyncio.wait_for(operation(number), OPERATION_TIMEOUT_S)
            latencies.append(time.perf_counter() - started)

    started = time.perf_counter()
    async with asyncio.TaskGroup() as group:
        for _ in range(min(in_flight, count)):
            group.create_task(worker())
    return Run(time.perf_counter() - started, count * amount_each, latencies)


def cpu_seconds(pids: Iterable[int], *, with_exited_children: bool = False) -> float:
    """Return the processor time that these processes have used so far; 0 where the system does not tell."""
    ticks = 0
    for pid in pids:
        stat = Path(f"/proc/{pid}/stat")
        if stat.exists():
            # Behind the name, which may hold spaces: utime and stime are the 12th and 13th fields.
            fields = stat.read_text().rpartition(")")[2].split()
            ticks += int(fields[11]) + int(fields[12])
            if with_exited_children:
                ticks += int(fields[13]) + int(fields[14])
    return ticks / os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True, slots=True)
class Noise:
    """The state of the machine before a run: a busy machine needs more time for the same work."""

    spin_ms: float
    fsync_ms: float
    # The share of all processors that other programs use.
    busy: float


def machine_noise(directory: Path) -> Noise:
    """Measure the load by other programs, a fixed loop, and the fsync of a 4 KiB append (medians)."""
    before = read_processor_ticks()
    time.sleep(0.5)
    busy = measure_processor_shares(before).busy
    spins = []
    for _ in range(5):
        started = time.perf_counter()
        count = 0
        for number in range(200_000):
            count += number & 7
        spins.append(time.perf_counter() - started)
    path = directory / "noise"
    syncs = []
    with path.open("ab", buffering=0) as file:
        for _ in range(30):
            file.write(b"\0" * 4096)
            started = time.perf_counter()
            os.fdatasync(file.fileno())
            syncs.append(time.perf_counter() - started)
    path.unlink()
    return Noise(statistics.median(spins) * 1e3, statistics.median(syncs) * 1e3, busy)


class ProcessorShares(NamedTuple):
    """Shares of the time of all processors: what programs used, and what the host of a virtual machine took."""

    busy: float
    steal: float


def read_processor_ticks(stat: Path = _PROCESSOR_STAT) -> list[int]:
    """Return the eight counters of all processors, from `user` to `steal`; zeros if the system does not report them."""
    return [int(word) for word in stat.read_text().split()[1:9]] if stat.exists() else [0] * 8


def measure_processor_shares(before: Sequence[int], stat: Path = _PROCESSOR_STAT) -> ProcessorShares:
    """Return the shares of the time since `read_processor_ticks` returned `before`."""
    ticks = [now - then for now, then in zip(read_processor_ticks(stat), before, strict=True)]
    user, nice, system, _idle, _iowait, irq, softirq, steal = ticks
    total = sum(ticks) or 1
    return ProcessorShares((user + nice + system + irq + softirq) / total, steal / total)
