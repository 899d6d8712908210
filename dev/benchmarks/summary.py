"""The table of docs/benchmarks/results.md: each ratio with its interval, its goal and its verdict.

`cases.py` has the rows.
"""

import statistics
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import Any

from dev.benchmarks.estimates import Estimate, Verdict, estimate_ratio, is_within_noise, judge
from dev.benchmarks.measure import Findings, Plan
from dev.benchmarks.report import format_table

# What `python -m dev.benchmarks` has stored for one case, and the same by name of the case.
Result = Mapping[str, Any]
Results = Mapping[str, Result]
# A run is disturbed if other programs, or the host of a virtual machine, take a greater share of the processors.
MAX_BUSY = 0.1
MAX_STEAL = 0.05
NAMES = {"etcd": "etcd", "postgresql": "PostgreSQL", "orientdb": "OrientDB", "restic": "restic"}
_HEADER = ["", "Quiesce", "compared with", "ratio (95 % interval)", "goal", "result"]


@dataclass(frozen=True, slots=True)
class Row:
    """A comparison of two samples of a case. Its ratio is above 1 if `ours` is better than `theirs`."""

    # May name sizes of the plan, such as {records}.
    text: str
    # Names of samples. Each ends with its unit, such as `_s`, `_ms`, `_bytes` or `rate`.
    ours: str
    # None: the row shows only our figure, and has no ratio.
    theirs: str | None = None
    # What the table calls `theirs`. It may name sizes too.
    reference: str = ""
    # The lowest ratio that meets the goal.
    goal: float | None = None
    _: KW_ONLY
    # More is better. Otherwise the samples are costs, such as seconds or bytes.
    is_rate: bool = False
    # A sample that differs from `theirs` only by noise.
    control: str | None = None


@dataclass(frozen=True, slots=True)
class Case:
    """A measurement, and its rows in the table."""

    name: str
    title: str
    measure: Callable[[Plan, Path], Findings | Coroutine[None, None, Findings]]
    _: KW_ONLY
    rows: Sequence[Row]
    # An estimate for two idle cores.
    minutes: int
    peers: Sequence[str] = ()
    needs_load_generator: bool = False


def estimate_row(row: Row, result: Result | None) -> Estimate | None:
    """Return the ratio of a row. None: it was not measured, or compares nothing."""
    estimate = _divide_samples(row.ours, row.theirs, result) if result and row.theirs else None
    return estimate.invert() if estimate and not row.is_rate else estimate


def _divide_samples(numerator: str, denominator: str, result: Result) -> Estimate | None:
    if stored := result["ratios"].get(f"{numerator} / {denominator}"):
        value, interval = stored
        return Estimate(value, interval and tuple(interval))
    above = result["samples"].get(numerator)
    below = result["samples"].get(denominator)
    return estimate_ratio(above, below) if above and below else None


def is_disturbed(result: Result) -> bool:
    """Return whether the case lacked a part of the processors."""
    return result["steal"] > MAX_STEAL or any(noise["busy"] > MAX_BUSY for noise in result["noise"])


def format_sizes(text: str, result: Result) -> str:
    """Put the sizes with which a result was measured into a text."""
    return text.format_map({name: f"{size:,}" for name, size in result["sizes"].items()})


def format_ratio(ratio: float) -> str:
    """Return a ratio with two decimals, or fewer if it is large."""
    decimals = 0 if ratio >= 100 else 1 if ratio >= 10 else 2
    return f"{ratio:,.{decimals}f}"


def render_summary(cases: Sequence[Case], results: Results) -> str:
    """Return the count of the goals, and one table with the rows of all cases."""
    lines: list[list[str]] = []
    verdicts: list[Verdict | None] = []
    for case in cases:
        result = results.get(case.name)
        lines.append([f"**{case.title}**", "", "", "", "", _describe_run(result)])
        for row in case.rows:
            estimate = estimate_row(row, result)
            if row.goal:
                verdicts.append(judge(estimate, row.goal) if estimate else None)
            if result:
                lines.append(_render_row(row, estimate, result))
    counts = ", ".join(f"{verdicts.count(verdict)} {verdict.value}" for verdict in Verdict)
    headline = f"**Of {len(verdicts)} goals: {counts}, {verdicts.count(None)} not measured.**"
    return f"{headline}\n\n{format_table(_HEADER, lines)}"


def _describe_run(result: Result | None) -> str:
    if result is None:
        return "not measured"
    warnings = ["**disturbed run**"] if is_disturbed(result) else []
    if failed := sum(sum(values) for name, values in result["samples"].items() if name.endswith(" failed")):
        warnings.append(f"**{failed:,.0f} requests failed**")
    return ", ".join(warnings)


def _render_row(row: Row, estimate: Estimate | None, result: Result) -> list[str]:
    text = format_sizes(row.text, result)
    reference = format_sizes(row.reference, result)
    goal = format_ratio(row.goal) if row.goal else ""
    if row.theirs is None and row.ours in result["samples"]:
        return [text, format_median(row.ours, result), "", "", "", ""]
    if estimate is None:
        return [text, "", reference, "", goal, "not measured"]
    ours, theirs = (format_median(name, result) for name in (row.ours, row.theirs))
    interval = " to ".join(map(format_ratio, estimate.interval or ())) or "too few rounds"
    ratio = f"**{format_ratio(estimate.value)}** ({interval})"
    return [text, ours, f"{reference}: {theirs}", ratio, goal, _describe_outcome(row, estimate, result)]


def format_median(name: str, result: Result) -> str:
    """Return the median of a sample with three digits, and with the unit that ends its name."""
    value = statistics.median(result["samples"][name])
    unit = name.replace(" ", "_").rpartition("_")[2]
    if unit == "bytes":
        value, unit = (value / 1e6, "MB") if value >= 1e6 else (value / 1e3, "kB")
    return f"{float(f'{value:.3g}'):,.12g}" + ("/s" if unit == "rate" else f" {unit}")


def _describe_outcome(row: Row, estimate: Estimate, result: Result) -> str:
    words = []
    if row.goal:
        verdict = judge(estimate, row.goal)
        words.append("**missed**" if verdict is Verdict.MISSED else verdict.value)
    control = _divide_samples(row.control, row.theirs, result) if row.control else None
    if control and is_within_noise(estimate, control):
        words.append("within the noise")
    return ", ".join(words)
