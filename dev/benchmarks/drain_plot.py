"""Draws the result of the case `drain` as SVG text: the time of a backup, and the latencies with their controls."""

import statistics
from dataclasses import dataclass

from dev.benchmarks.drain import CPU_LAYOUT, RATES
from dev.benchmarks.plot import draw_document, draw_text
from dev.benchmarks.summary import Result, format_sizes, is_disturbed


@dataclass(frozen=True)
class _Bar:
    label: str
    system: str
    # The kind of window. It is also the CSS class of the bar.
    kind: str


_BACKUP_BARS = [
    _Bar("Quiesce, drained", "quiesce", "backup"),
    _Bar("Quiesce, not drained", "quiesce", "undrained"),
    _Bar("etcd, snapshot save", "etcd", "backup"),
]
_QUIET_BARS = [
    _Bar("Quiesce, no backup", "quiesce", "baseline"),
    _Bar("Quiesce, control", "quiesce", "control"),
    _Bar("etcd, no backup", "etcd", "baseline"),
    _Bar("etcd, control", "etcd", "control"),
]
_TITLE = f"A full backup of {{drain_records}} records, with {CPU_LAYOUT.description} for each node (shorter is better)"
_NOTES = [
    f"Three nodes on one machine with two cores, under {RATES.reads} reads and {RATES.writes} writes per second.",
    "A control is a second measurement without a backup. Its difference from the first shows the noise.",
]
_WIDTH = 720
_TOP = 58
_BARS_LEFT = 180
_LONGEST_BAR = 460
_BAR_HEIGHT = 15
_LINE_HEIGHT = 19
_GAP = 12
_STYLE = """\
.baseline,.control{fill:#afb8c1}.backup,.undrained{fill:#0969da}.note{color:#59636e}
@media(prefers-color-scheme:dark){.baseline,.control{fill:#59636e}.backup,.undrained{fill:#4493f8}.note{color:#9198a1}}
"""


def draw_drain(result: Result) -> str:
    """Return a bar chart of the layout with a CPU limit. What was not measured has no bar."""
    durations_s = _read_medians(result, _BACKUP_BARS, "{kind}_s")
    latency_bars = [*_BACKUP_BARS, *_QUIET_BARS]
    reads_ms = _read_medians(result, latency_bars, "reads {kind} p99_ms")
    writes_ms = _read_medians(result, latency_bars, "writes {kind} p99_ms")
    # Reads and writes share one scale.
    longest_ms = max(*reads_ms.values(), *writes_ms.values())
    panels = [
        ("Time of the backup", durations_s, max(durations_s.values()), "{:.1f} s"),
        ("p99 latency of reads", reads_ms, longest_ms, "{:.0f} ms"),
        ("p99 latency of writes", writes_ms, longest_ms, "{:.0f} ms"),
    ]

    parts = []
    y = _TOP
    for heading, values, full_scale, value_format in panels:
        parts.append(draw_text(14, y, heading, "title"))
        y += _LINE_HEIGHT
        for bar, value in values.items():
            parts += _draw_bar(bar, y, round(_LONGEST_BAR * value / full_scale), value_format.format(value))
            y += _LINE_HEIGHT
        y += _GAP
    for note in _NOTES:
        parts.append(draw_text(14, y, note, "note"))
        y += _LINE_HEIGHT

    title = format_sizes(_TITLE, result)
    if is_disturbed(result):
        title += ", in a disturbed run"
    return draw_document(title, _WIDTH, y, parts, _STYLE)


def _read_medians(result: Result, bars: list[_Bar], fact: str) -> dict[_Bar, float]:
    """Return the value of each bar that was measured. `fact` has a placeholder for the kind of window."""
    medians = {}
    for bar in bars:
        if samples := result["samples"].get(f"{CPU_LAYOUT.name} {bar.system} {fact.format(kind=bar.kind)}"):
            medians[bar] = statistics.median(samples)
    return medians


def _draw_bar(bar: _Bar, middle_y: int, width: int, value_text: str) -> list[str]:
    top = middle_y - _BAR_HEIGHT // 2
    return [
        draw_text(26, middle_y, bar.label),
        f'<rect class="{bar.kind}" x="{_BARS_LEFT}" y="{top}" width="{width}" height="{_BAR_HEIGHT}" rx="2"/>',
        draw_text(_BARS_LEFT + width + 6, middle_y, value_text),
    ]
