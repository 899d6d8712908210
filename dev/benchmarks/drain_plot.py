"""Draws the result of the case `drain` as SVG text: latency over time, with the backup shaded.

There is one row of panels for each layout, and one column for each way to take a backup. All panels have the same
latency axis, and those of a row have the same time axis.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from dev.benchmarks.drain import LAYOUTS, Layout
from dev.benchmarks.measure import Timeline
from dev.benchmarks.plot import draw_document, draw_text
from dev.benchmarks.summary import Result, format_median, is_disturbed

_TITLE = "Latency of clients during a full backup"
_WIDTH = 800
_HEADER_HEIGHT = 70
_ROW_HEIGHT = 250
_LEFT = 66
_COLUMN_WIDTH = 244
_PANEL_WIDTH = 228
_PANEL_HEIGHT = 126
# The logarithmic axis. Values outside of it are drawn at its ends.
_TICKS_MS = {1: "1 ms", 10: "10 ms", 100: "100 ms", 1000: "1 s"}
_STYLE = """\
.reads{color:#0969da}.writes{color:#bc4c00}.note{color:#59636e}.shade{fill:currentColor;opacity:.1}
.line{stroke-width:1.3;stroke-linejoin:round}.label{text-anchor:end}
@media(prefers-color-scheme:dark){.reads{color:#4493f8}.writes{color:#f0883e}.note{color:#9198a1}.shade{opacity:.15}}
"""


@dataclass(frozen=True, slots=True)
class _Column:
    title: str
    system: str
    kind: str


_COLUMNS = (
    _Column("Quiesce with the drain", "quiesce", "backup"),
    _Column("Quiesce with --drain never", "quiesce", "undrained"),
    _Column("etcd with snapshot save", "etcd", "backup"),
)


@dataclass(frozen=True, slots=True)
class _Panel:
    """The position of a panel in pixels, and the period that it shows."""

    left: int
    top: int
    start_s: float
    end_s: float

    def compute_x(self, time_s: float) -> int:
        return round(self.left + _PANEL_WIDTH * (time_s - self.start_s) / (self.end_s - self.start_s))

    def compute_y(self, latency_ms: float) -> int:
        lowest_ms = min(_TICKS_MS)
        share = math.log(max(latency_ms, lowest_ms) / lowest_ms, max(_TICKS_MS) / lowest_ms)
        return round(self.top + _PANEL_HEIGHT * (1 - min(share, 1)))


def draw_drain(result: Result) -> str:
    """Return the plot. A system that was not measured has no panels."""
    parts = _draw_legend()
    for number, layout in enumerate(LAYOUTS):
        parts += _draw_row(result, layout, _HEADER_HEIGHT + number * _ROW_HEIGHT)
    height = _HEADER_HEIGHT + len(LAYOUTS) * _ROW_HEIGHT + 16
    min_backups = result["sizes"]["cycles"]
    note = f"Each panel shows the median of at least {min_backups} backups, with the slowest request of every 0.1 s."
    parts.append(draw_text(14, height - 16, f"{note} The p99 covers all.", "note"))
    title = f"{_TITLE} (disturbed run)" if is_disturbed(result) else _TITLE
    return draw_document(title, _WIDTH, height, parts, _STYLE)


def _draw_legend() -> list[str]:
    return [
        '<path class="reads" d="M14 46h20"/>',
        draw_text(40, 46, "reads"),
        '<path class="writes" d="M94 46h20"/>',
        draw_text(120, 46, "writes"),
        '<rect class="shade" x="178" y="39" width="20" height="14"/>',
        draw_text(204, 46, "the backup runs"),
    ]


def _draw_row(result: Result, layout: Layout, top: int) -> list[str]:
    timelines = {
        column: Timeline(**stored)
        for column in _COLUMNS
        if (stored := result["timelines"].get(f"{layout.name} {column.system} {column.kind}"))
    }
    start_s = min(timeline.start_s for timeline in timelines.values())
    # The margin after the longest backup is as long as the margin before it.
    end_s = max(timeline.backup_s for timeline in timelines.values()) - start_s
    parts = [draw_text(14, top + 8, f"Each node is limited to {layout.description}", "title")]
    for number, (column, timeline) in enumerate(timelines.items()):
        panel = _Panel(_LEFT + number * _COLUMN_WIDTH, top + 46, start_s, end_s)
        parts.append(draw_text(panel.left, top + 32, column.title))
        parts += _draw_axes(panel, has_labels=number == 0)
        parts += _draw_timeline(panel, timeline)
        for line, operation in enumerate(("reads", "writes")):
            name = f"{layout.name} {column.system} {operation}"
            during = format_median(f"{name} {column.kind} p99_ms", result)
            without = format_median(f"{name} baseline p99_ms", result)
            y = panel.top + _PANEL_HEIGHT + 32 + 17 * line
            parts.append(draw_text(panel.left, y, f"p99 {during}, no backup {without}", operation))
    return parts


def _draw_axes(panel: _Panel, *, has_labels: bool) -> list[str]:
    parts = []
    for latency_ms, label in _TICKS_MS.items():
        y = panel.compute_y(latency_ms)
        parts.append(f'<path class="grid" d="M{panel.left} {y}h{_PANEL_WIDTH}"/>')
        if has_labels:
            parts.append(draw_text(panel.left - 6, y, label, "label note"))
    seconds = range(0, math.ceil(panel.end_s - 0.5), math.ceil(panel.end_s / 5))
    y = panel.top + _PANEL_HEIGHT + 11
    return parts + [draw_text(panel.compute_x(second), y, f"{second} s", "tick note") for second in seconds]


def _draw_timeline(panel: _Panel, timeline: Timeline) -> list[str]:
    left = panel.compute_x(0)
    width = panel.compute_x(timeline.backup_s) - left
    parts = [f'<rect class="shade" x="{left}" y="{panel.top}" width="{width}" height="{_PANEL_HEIGHT}"/>']
    for operation, latencies_ms in timeline.slowest_ms.items():
        points = [
            f"{panel.compute_x(timeline.start_s + (step + 0.5) * timeline.step_s)} {panel.compute_y(latency_ms)}"
            for step, latency_ms in enumerate(latencies_ms)
            if latency_ms is not None
        ]
        parts.append(f'<path class="line {operation}" d="M{" ".join(points)}"/>')
    return parts
