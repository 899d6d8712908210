"""The first table of docs/benchmarks.md: each ratio with its interval, its goal, and what limits its meaning."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from benchmarks.estimates import Estimate, Verdict, estimate_ratio, is_within_noise, judge
from benchmarks.report import format_table

# What `python -m benchmarks` has stored, by name of the case.
Results = Mapping[str, Any]
# If other programs use a greater share of the processors, they probably change a result.
BUSY = 0.1


class Ratio(Enum):
    """What a row divides."""

    # Times as fast: our rate by theirs, or their time by ours. Higher is better.
    RATES = auto()
    TIMES = auto()
    # Our cost by the other cost, as a factor or in percent. Lower is better.
    FACTOR = auto()
    PERCENT = auto()

    @property
    def is_speed(self) -> bool:
        return self in (Ratio.RATES, Ratio.TIMES)


@dataclass(frozen=True, slots=True)
class Row:
    """A comparison of two samples of a case. `text` may name sizes of the plan, such as {records}."""

    text: str
    ours: str
    theirs: str
    reference: str
    ratio: Ratio
    goal: float | None = None


@dataclass(frozen=True, slots=True)
class Group:
    """The rows of one case. `limits` says what they do not show."""

    case: str
    title: str
    rows: list[Row]
    limits: str


def _compare_bytes(text: str, share: str, fact: str, goal: float | None = None) -> Row:
    return Row(text, f"{share} {fact}_bytes", f"{share} full_bytes", "full backup", Ratio.PERCENT, goal)


def _compare_times(text: str, fact: str, peer: str, goal: float | None = None) -> Row:
    return Row(text, f"quiesce {fact}", f"{peer} {fact}", NAMES[peer], Ratio.TIMES, goal)


def _compare_rates(text: str, fact: str, peer: str, goal: float | None = None) -> Row:
    return Row(text, f"quiesce {fact}", f"{peer} {fact}", NAMES[peer], Ratio.RATES, goal)


def _compare_p99(text: str, requests: str, kind: str, goal: float | None = None) -> Row:
    return Row(text, f"{requests} {kind} p99_ms", f"{requests} baseline p99_ms", "no backup", Ratio.FACTOR, goal)


def _compare_statements(text: str, kind: str, goal: float | None = None) -> Row:
    return Row(text, f"quiesce {kind} processor_ms", f"orientdb {kind} processor_ms", "OrientDB", Ratio.FACTOR, goal)


def _compare_index_statements(text: str, kind: str) -> list[Row]:
    small, large = (f"quiesce {size} {kind} processor_ms" for size in ("small", "large"))
    return [
        _compare_statements(text, f"small {kind}", 5),
        _compare_statements("The same among {records} records", f"large {kind}", 5),
        Row("The same", large, small, "small database", Ratio.FACTOR, 2),
    ]


NAMES = {
    "quiesce": "Quiesce",
    "etcd": "etcd",
    "postgresql": "PostgreSQL",
    "orientdb": "OrientDB",
    "grpcio": "empty server",
    "limit": "one thread",
}
_AGED = "Restore after {series_backups} backups"
GROUPS = [
    Group(
        "scattered-changes",
        "Bytes after scattered changes",
        [
            _compare_bytes("Upload after 0.1 % changed", "0.1 %", "first_upload", 0.01),
            _compare_bytes("The same, mean of {series_backups} backups", "0.1 %", "mean_upload", 0.07),
            _compare_bytes("Download of these backups, mean", "0.1 %", "mean_download"),
            _compare_bytes("Upload after 1 % changed", "1 %", "first_upload", 0.03),
            _compare_bytes("The same, mean of {series_backups} backups", "1 %", "mean_upload", 0.2),
            _compare_bytes("Download of these backups, mean", "1 %", "mean_download"),
        ],
        "The database has {series_records} records, so that whole series can be repeated. Fewer bytes do not mean "
        "less time: a backup reads each page that has a changed record.",
    ),
    Group(
        "backup-speed",
        "Speed of backups and restores",
        [
            _compare_times("Full backup of {records} records", "large full_s", "etcd", 1.5),
            _compare_times("The same", "large full_s", "limit", 0.6),
            _compare_times("The same", "large full_s", "postgresql"),
            _compare_times("Full backup of {small_records} records", "small full_s", "etcd", 0.6),
            _compare_times("Backup after 1 % of {records} changed, scattered", "large changed_s", "postgresql"),
            _compare_times("Restore of one node, {records} records", "large restore_s", "postgresql", 1.0),
            _compare_times("The same", "large restore_s", "etcd"),
            _compare_times("The same with a unique index", "indexed restore_s", "postgresql"),
        ],
        "All data fits into memory, and the repository is on the same disk. pgBackRest uses one process, and much of "
        "its backup is a fixed wait for PostgreSQL. The one thread has its input in memory.",
    ),
    Group(
        "backup-latency",
        "Clients during a full backup",
        [
            _compare_p99("p99 of writes", "quiesce writes", "backup", 1.15),
            _compare_p99("The same with `--drain never`", "quiesce writes", "undrained"),
            _compare_p99("Control without a backup", "quiesce writes", "control"),
            _compare_p99("p99 of reads", "quiesce reads", "backup", 1.15),
            _compare_p99("The same with `--drain never`", "quiesce reads", "undrained"),
            _compare_p99("Control without a backup", "quiesce reads", "control"),
            _compare_p99("etcd: p99 of writes during its snapshot", "etcd writes", "backup"),
            _compare_p99("etcd: control without a snapshot", "etcd writes", "control"),
        ],
        "The load is light. All replicas share the processors and the disk, so a drained replica still competes with "
        "the others.",
    ),
    Group(
        "requests",
        "Reads and writes",
        [
            _compare_rates("Single reads", "single reads rate", "etcd"),
            _compare_rates("The same", "single reads rate", "grpcio", 0.85),
            _compare_rates("Single writes", "single writes rate", "etcd"),
            _compare_rates("The same", "single writes rate", "grpcio", 0.85),
            _compare_rates("Records read in batches of 100", "batch reads rate", "etcd", 1.0),
            _compare_rates("Records written in batches of 100", "batch writes rate", "etcd", 1.0),
            _compare_rates("The same with a unique index", "unique writes rate", "etcd"),
        ],
        "The empty server is the floor of grpcio: one process that does no work. Reads go to three nodes, so more "
        "cores would help them. The load generator shares the cores with the servers.",
    ),
    Group(
        "aged-restore",
        "An aged repository in a distant bucket",
        [
            Row(f"{_AGED} with 100 changes each", "few changes wall_s", "first wall_s", "first", Ratio.FACTOR, 1.5),
            Row("After as many more, with 1 % each", "many changes wall_s", "first wall_s", "first", Ratio.FACTOR),
            Row("Restore of the first snapshot", "first wall_s", "near wall_s", "no delay", Ratio.FACTOR),
            Row(
                "Bytes for one record",
                "one record fetched_bytes",
                "snapshot stored_bytes",
                "snapshot",
                Ratio.PERCENT,
                0.01,
            ),
        ],
        "Each request waits 30 ms, but the bandwidth is not limited. The bucket uses the same cores.",
    ),
    Group(
        "sql",
        "Processor time of SQL statements",
        [
            _compare_statements("One of {small_records} records by its key", "small point"),
            *_compare_index_statements("Range of 100 keys", "range"),
            *_compare_index_statements("ORDER BY an indexed field, LIMIT 10", "order"),
            *_compare_index_statements("Prefix of a composite key, 100 rows", "prefix"),
            *_compare_index_statements("Two keys with OR", "or"),
            _compare_statements("Scan with a condition", "small scan"),
            _compare_statements("GROUP BY", "small group"),
            _compare_statements("Two hops to 100 ends", "small hops"),
            _compare_statements("CREATE EDGE between small vertices", "small edge"),
            _compare_statements("CREATE EDGE from a vertex with edges to a tenth of all", "small hub"),
        ],
        "One client sends one statement at a time over HTTP. Quiesce counts `quiesce web` and three nodes, with their "
        "idle work in that time. OrientDB is one server without replicas.",
    ),
    Group(
        "orientdb",
        "Import and export",
        [
            _compare_rates("Records imported from a file", "import_rate", "orientdb", 6),
            _compare_rates("Records exported to a file", "export_rate", "orientdb"),
        ],
        "Quiesce writes three replicas with fsync. OrientDB writes one copy.",
    ),
]


def estimate_row(row: Row, result: Results) -> Estimate | None:
    """Return the ratio of a row. None: the result lacks one of its samples."""
    if row.ours in result["ratios"]:
        value, interval = result["ratios"][row.ours]
        return Estimate(value, interval and tuple(interval))
    ours, theirs = result["samples"].get(row.ours), result["samples"].get(row.theirs)
    if not ours or not theirs:
        return None
    return estimate_ratio(theirs, ours) if row.ratio is Ratio.TIMES else estimate_ratio(ours, theirs)


def format_value(name: str, value: float) -> str:
    """Return a value with three digits, and with the unit that ends the name of its sample."""
    unit = name.replace(" ", "_").rpartition("_")[2]
    if unit == "bytes":
        value, unit = (value / 1e6, "MB") if value >= 1e6 else (value / 1e3, "kB")
    return f"{float(f'{value:.3g}'):,.12g}" + ("/s" if unit == "rate" else f" {unit}")


def format_sizes(text: str, result: Results) -> str:
    """Put the sizes with which a result was measured into a text."""
    return text.format_map({name: f"{size:,}" for name, size in result["sizes"].items()})


def render_summary(results: Results) -> str:
    """Return the count of the goals, and a table for each case."""
    verdicts = [
        _judge_row(row, estimate_row(row, results[group.case]) if group.case in results else None)
        for group in GROUPS
        for row in group.rows
        if row.goal
    ]
    counts = ", ".join(f"{verdicts.count(verdict)} {verdict.value}" for verdict in Verdict)
    parts = [f"**Of {len(verdicts)} goals: {counts}, {verdicts.count(None)} not measured.**"]
    for group in GROUPS:
        parts.append(f"### {group.title}")
        if group.case in results:
            parts += _render_group(group, results[group.case])
        else:
            parts.append(f"Not measured yet: `make bench CASES={group.case}`.")
    return "\n\n".join(parts)


def _render_group(group: Group, result: Results) -> list[str]:
    header = ["", "measured", "compared with", "ratio (95 % interval)", "goal", "result"]
    parts = [format_table(header, [_render_row(row, result) for row in group.rows])]
    if noisy := _list_noisy_effects(result):
        parts.append(
            f"**The control is as noisy as the effect** for: {'; '.join(noisy)}. There, this run cannot tell a backup "
            "from no backup. Only the upper end of the interval is a result."
        )
    if failed := sum(sum(values) for name, values in result["samples"].items() if name.endswith(" failed")):
        parts.append(f"**{failed:,.0f} requests failed.** The details below show which.")
    if any(noise["busy"] > BUSY for noise in result["noise"]):
        parts.append("**These figures are rough**: other programs used the machine at the same time.")
    machine = result["machine"]
    return [*parts, f"Quiesce {machine['quiesce']}, {machine['date']}. Limits: {format_sizes(group.limits, result)}"]


def _render_row(row: Row, result: Results) -> list[str]:
    text, estimate = format_sizes(row.text, result), estimate_row(row, result)
    goal = f"{'≥' if row.ratio.is_speed else '≤'} {_format_ratio(row, row.goal, 'g')}" if row.goal else ""
    if estimate is None:
        return [text, "", row.reference, "", goal, "not measured"]
    ours, theirs = (format_value(name, statistics.median(result["samples"][name])) for name in (row.ours, row.theirs))
    interval = " to ".join(_format_ratio(row, end) for end in estimate.interval or ()) or "too few rounds"
    ratio = f"**{_format_ratio(row, estimate.value)}** ({interval})"
    return [text, ours, f"{row.reference}: {theirs}", ratio, goal, _describe_outcome(row, estimate)]


def _format_ratio(row: Row, value: float, style: str = ".2f") -> str:
    return f"{100 * value:{style}} %" if row.ratio is Ratio.PERCENT else f"{value:{style}}"


def _judge_row(row: Row, estimate: Estimate | None) -> Verdict | None:
    return judge(estimate, row.goal, higher_is_better=row.ratio.is_speed) if estimate and row.goal else None


def _describe_outcome(row: Row, estimate: Estimate) -> str:
    """Say whether Quiesce is slower, also if it meets the goal. Losses are bold."""
    words = []
    if row.ratio.is_speed:
        # A missing interval must not hide a loss.
        ends = estimate.interval or (estimate.value, estimate.value)
        speed = judge(Estimate(estimate.value, ends), 1.0, higher_is_better=True)
        words.append({Verdict.MET: "faster", Verdict.MISSED: "**slower**"}.get(speed, "no difference shown"))
    if verdict := _judge_row(row, estimate):
        words.append("**goal missed**" if verdict is Verdict.MISSED else f"goal {verdict.value}")
    return ", ".join(words)


def _list_noisy_effects(result: Results) -> list[str]:
    """Name the p99 ratios that the control of the same requests could have given, too."""
    labels = {"backup": "during a backup", "undrained": "with `--drain never`"}
    noisy = []
    for name, effect in result["ratios"].items():
        system, operation, kind, fact = name.split()
        control = result["ratios"][f"{system} {operation} control {fact}"]
        if kind in labels and is_within_noise(Estimate(*effect), Estimate(*control)):
            noisy.append(f"{operation} of {NAMES[system]} {labels[kind]}")
    return noisy
