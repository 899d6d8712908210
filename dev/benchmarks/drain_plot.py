"""Draws the result of the case `drain` as SVG text: the p99 latency with and without a backup, beside etcd's."""

from __future__ import annotations

import statistics

from dev.benchmarks.drain import CPU_LAYOUT
from dev.benchmarks.plot import draw_document, draw_text
from dev.benchmarks.summary import Result, is_disturbed

_TITLE = "Client latency during a full backup (p99, shorter is better)"
_OPERATIONS = {"reads": "Reads", "writes": "Writes"}
_SYSTEMS = {"quiesce": "Quiesce", "etcd": "etcd"}
# The kinds of windows, which are also the CSS classes of their bars.
_KINDS = {"baseline": "no backup", "backup": "during a backup"}
_WIDTH = 680
_TOP = 72
_BARS_LEFT = 150
_LONGEST_BAR = 460
_BAR_HEIGHT = 16
_BAR_STEP = 19
_GAP = 12
_STYLE = """\
.baseline{fill:#afb8c1}.backup{fill:#0969da}.note{color:#59636e}
@media(prefers-color-scheme:dark){.baseline{fill:#59636e}.backup{fill:#4493f8}.note{color:#9198a1}}
"""


def draw_drain(result: Result) -> str:
    """Return a bar chart of the layout with a CPU limit. A system that was not measured has no bars."""
    systems = [system for system in _SYSTEMS if f"{CPU_LAYOUT.name} {system} backup_s" in result["samples"]]
    p99s_ms = {
        (operation, system, kind): statistics.median(
            result["samples"][f"{CPU_LAYOUT.name} {system} {operation} {kind} p99_ms"]
        )
        for operation in _OPERATIONS
        for system in systems
        for kind in _KINDS
    }
    pixels_per_ms = _LONGEST_BAR / max(p99s_ms.values())
    parts = _draw_legend()
    y = _TOP
    for operation, heading in _OPERATIONS.items():
        parts.append(draw_text(14, y + _BAR_STEP, heading, "title"))
        for system in systems:
            parts.append(draw_text(84, y + _BAR_STEP, _SYSTEMS[system]))
            for kind in _KINDS:
                p99_ms = p99s_ms[operation, system, kind]
                parts += _draw_bar(_BARS_LEFT, y, round(p99_ms * pixels_per_ms), kind, f"{p99_ms:.0f} ms")
                y += _BAR_STEP
            y += _GAP
        y += _GAP
    note = f"Three nodes on one machine, each limited to {CPU_LAYOUT.description}. The backup reads a follower."
    parts.append(draw_text(14, y, note, "note"))
    title = f"{_TITLE}, in a disturbed run" if is_disturbed(result) else _TITLE
    return draw_document(title, _WIDTH, y + 20, parts, _STYLE)


def _draw_legend() -> list[str]:
    parts = []
    for number, (kind, label) in enumerate(_KINDS.items()):
        parts += _draw_bar(_BARS_LEFT + 120 * number, 42, _BAR_HEIGHT, kind, label)
    return parts


def _draw_bar(x: int, y: int, width: int, kind: str, label: str) -> list[str]:
    return [
        f'<rect class="{kind}" x="{x}" y="{y}" width="{width}" height="{_BAR_HEIGHT}" rx="2"/>',
        draw_text(x + width + 6, y + _BAR_HEIGHT // 2, label),
    ]
