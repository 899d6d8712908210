"""Draws plots as SVG text: groups of bars. They follow the reader's light or dark mode."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from html import escape

WIDTH = 760
# The background is part of the plot: a page may be dark while the browser prefers light, and the reverse.
_LIGHT = ("#0969da", "#c2752a", "#7b6bb5", "#4d9584", "#6e7781", "#a8b1bb")
_DARK = ("#4493f8", "#dd9a52", "#a597dd", "#6fb8a6", "#9198a1", "#59636e")


def _colours(colours: Sequence[str]) -> str:
    return "".join(f".f{n}{{fill:{colour}}}" for n, colour in enumerate(colours))


_STYLE = f"""
text{{font:13px system-ui,-apple-system,"Segoe UI",Roboto,Helvetica,Arial,sans-serif;fill:#1f2328}}
.paper{{fill:#fff}}.title{{font-size:16px;font-weight:600}}.end{{text-anchor:end}}{_colours(_LIGHT)}
@media(prefers-color-scheme:dark){{text{{fill:#e6edf3}}.paper{{fill:#0d1117}}{_colours(_DARK)}}}
"""


@dataclass(frozen=True, slots=True)
class Bar:
    """One bar: its length in any unit, and the text at its end."""

    value: float
    text: str


def bars(title: str, names: Sequence[str], groups: Mapping[str, Mapping[str, Bar]]) -> str:
    """Return groups of horizontal bars, each with a bar for some of the names.

    The longest bar of each group has the full length. A name has the same colour in all plots with the same names.
    """
    left, full, thick = 250, WIDTH - 250 - 110, 17
    parts, y = [_legend({name: names.index(name) for group in groups.values() for name in group})], 76
    for label, group in groups.items():
        middle = y + len(group) * thick / 2
        parts.append(_text(left - 14, middle + 4, label, "end"))
        longest = max(bar.value for bar in group.values())
        for name, bar in group.items():
            width = max(2.0, full * bar.value / longest)
            parts.append(
                f'<rect class="f{names.index(name)}" x="{left}" y="{y}" width="{width:.1f}" height="{thick - 3}" '
                'rx="2"/>'
            )
            parts.append(_text(left + width + 7, y + 12, bar.text))
            y += thick
        y += 16
    texts = (
        f"{label}: {', '.join(f'{name} {bar.text}' for name, bar in group.items())}." for label, group in groups.items()
    )
    return _svg(title, " ".join(texts), y + 2, parts)


def _svg(title: str, description: str, height: float, parts: Sequence[str]) -> str:
    size = f'viewBox="0 0 {WIDTH} {height:.0f}" width="{WIDTH}" height="{height:.0f}"'
    head = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img" aria-labelledby="title description">',
        f'<title id="title">{escape(title)}</title>',
        f'<desc id="description">{escape(description)}</desc>',
        f"<style>{_STYLE}</style>",
        '<rect class="paper" width="100%" height="100%" rx="8"/>',
        _text(14, 28, title, "title"),
    ]
    return "\n".join([*head, *parts, "</svg>\n"])


def _legend(colours: Mapping[str, int]) -> str:
    parts, x = [], 14.0
    for name, number in colours.items():
        parts.append(f'<rect class="f{number}" x="{x:.0f}" y="43" width="12" height="12" rx="2"/>')
        parts.append(_text(x + 18, 54, name))
        x += 44 + 7 * len(name)
    return "\n".join(parts)


def _text(x: float, y: float, text: str, kind: str = "") -> str:
    style = f' class="{kind}"' if kind else ""
    return f'<text{style} x="{x:.1f}" y="{y:.1f}">{escape(text)}</text>'
