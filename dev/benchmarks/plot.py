"""Draws the rows that have a goal as SVG text. The plot follows the reader's light or dark mode."""

import math
from collections.abc import Sequence
from html import escape

from dev.benchmarks.estimates import Estimate, judge
from dev.benchmarks.summary import Case, Results, estimate_row, format_ratio, format_sizes, is_disturbed

_TITLE = "Ratios and their goals: further right is better"
_LEGEND = "Dot and line: the ratio and its 95 % interval. Vertical mark: the goal. Arrow: beyond the scale."
_WIDTH = 1_110
_TOP = 84
_LINE_HEIGHT = 21
# The logarithmic axis: its labels, and the x of the first and the last label.
_TICKS = (0.1, 0.3, 1, 3, 10, 30)
_LEFT = 650
_RIGHT = 970
# The background is part of the plot: a page may be dark while the browser prefers light, and the reverse.
_STYLE = """
svg{color:#1f2328}.paper{fill:#fff}.met{color:#0969da}.missed{color:#bc4c00}.undecided{color:#6e7781}
text{font:13px system-ui,-apple-system,"Segoe UI",Roboto,Helvetica,Arial,sans-serif}
text,circle{fill:currentColor}path{fill:none;stroke:currentColor;stroke-width:2}
.grid{stroke-width:1;opacity:.15}.parity{stroke-width:1;opacity:.6}.title{font-weight:600}.tick{text-anchor:middle}
@media(prefers-color-scheme:dark){
svg{color:#e6edf3}.paper{fill:#0d1117}.met{color:#4493f8}.missed{color:#f0883e}.undecided{color:#9198a1}}
"""


def draw_goals(cases: Sequence[Case], results: Results) -> str:
    """Return a plot with one line for each goal that was measured."""
    parts = []
    y = _TOP
    for case in cases:
        if not (result := results.get(case.name)):
            continue
        y += _LINE_HEIGHT
        parts.append(draw_text(14, y, case.title + (" (disturbed run)" if is_disturbed(result) else ""), "title"))
        for row in case.rows:
            if row.goal and (estimate := estimate_row(row, result)):
                y += _LINE_HEIGHT
                label = format_sizes(f"{row.text} / {row.reference}", result).replace("`", "")
                parts += [draw_text(26, y, label), *_draw_ratio(estimate, row.goal, y)]
    return draw_document(_TITLE, _WIDTH, y + _LINE_HEIGHT, [draw_text(14, 45, _LEGEND), *_draw_axis(y + 10), *parts])


def draw_document(title: str, width: int, height: int, parts: Sequence[str], extra_style: str = "") -> str:
    """Return an SVG document with a background, a title in its first line, and `parts`."""
    size = f'viewBox="0 0 {width} {height}" width="{width}" height="{height}"'
    head = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img">',
        f"<title>{escape(title)}</title>",
        f"<style>{_STYLE}{extra_style}</style>",
        '<rect class="paper" width="100%" height="100%" rx="8"/>',
        draw_text(14, 24, title, "title"),
    ]
    return "\n".join([*head, *parts, "</svg>\n"])


def _draw_axis(bottom: int) -> list[str]:
    parts = []
    for tick in _TICKS:
        x = _compute_x(tick)
        parts.append(draw_text(x, _TOP - 4, f"{tick:g}", "tick"))
        parts.append(f'<path class="{"parity" if tick == 1 else "grid"}" d="M{x} {_TOP + 8}V{bottom}"/>')
    return parts


def _draw_ratio(estimate: Estimate, goal: float, y: int) -> list[str]:
    verdict = judge(estimate, goal)
    x = _compute_x(estimate.value)
    parts = [f'<path d="M{_compute_x(goal)} {y - 7}v14"/>'] if _is_on_scale(goal) else []
    parts.append(f'<g class="{verdict.name.lower()}">')
    if estimate.interval:
        low, high = map(_compute_x, estimate.interval)
        parts.append(f'<path d="M{low} {y}H{high}"/>')
    if _is_on_scale(estimate.value):
        parts.append(f'<circle cx="{x}" cy="{y}" r="4"/>')
    else:
        tip = 6 if estimate.value > 1 else -6
        parts.append(f'<path d="M{x} {y - 5}l{tip} 5l{-tip} 5"/>')
    return [*parts, draw_text(_RIGHT + 16, y, f"{format_ratio(estimate.value)} {verdict.value}"), "</g>"]


def _is_on_scale(ratio: float) -> bool:
    return _TICKS[0] <= ratio <= _TICKS[-1]


def _compute_x(ratio: float) -> int:
    share = math.log(ratio / _TICKS[0], _TICKS[-1] / _TICKS[0])
    return round(_LEFT + (_RIGHT - _LEFT) * min(1, max(0, share)))


def draw_text(x: int, middle_y: int, text: str, style: str = "") -> str:
    """Return a line of text. `style` names its CSS classes."""
    attribute = f' class="{style}"' if style else ""
    return f'<text{attribute} x="{x}" y="{middle_y + 4}">{escape(text)}</text>'
