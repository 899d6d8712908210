"""Writes the table and the plot of docs/benchmarks.md from the results in docs/benchmarks/.

`python -m benchmarks.page` writes them again without a measurement.
"""

from __future__ import annotations

import json
import statistics
from pathlib import Path

from benchmarks.cases import CASES
from benchmarks.plot import draw_goals
from benchmarks.report import format_table
from benchmarks.summary import NAMES, Result, Results, render_summary

PAGE = Path(__file__).resolve().parent.parent / "docs" / "benchmarks.md"
PLOT_NAME = "goals.svg"


def write_page(page: Path) -> None:
    """Write the page with the results in the directory of the same name, and the plot into this directory."""
    folder = page.with_suffix("")
    results = read_results(folder)
    page.write_text(render_page(PAGE.read_text(), results))
    (folder / PLOT_NAME).write_text(draw_goals(CASES, results))


def read_results(folder: Path) -> Results:
    """Return the results by name of their case. Files that older benchmarks have left have no samples."""
    paths = [folder / f"{case.name}.json" for case in CASES]
    stored = {path.stem: json.loads(path.read_text()) for path in paths if path.exists()}
    return {case: result for case, result in stored.items() if "samples" in result}


def render_page(page: str, results: Results) -> str:
    """Return the page with new text between the comments that begin and end a generated part."""
    parts = {"summary": render_summary(CASES, results), "conditions": render_conditions(results)}
    for name, text in parts.items():
        begin, end = f"<!-- {name}: written by `make bench` -->\n", "\n<!-- end -->"
        before, rest = page.split(begin)
        page = before + begin + text + rest[rest.index(end) :]
    return page


def render_conditions(results: Results) -> str:
    """Return a table that says when and where each case ran, and what else used the processors."""
    header = ["case", "Quiesce", "machine", "steal time", "other programs", "compared with"]
    return format_table(header, [_list_conditions(case, result) for case, result in results.items()])


def _list_conditions(case: str, result: Result) -> list[str]:
    machine = result["machine"]
    fsync_ms = statistics.median(noise["fsync_ms"] for noise in result["noise"])
    hardware = f"{machine['cores']} cores, {machine['memory_gib']} GiB, fsync in {fsync_ms:.1f} ms"
    return [
        f"[`{case}`](benchmarks/{case}.json)",
        f"{machine['quiesce']}, {machine['date']}",
        f"{hardware}, {machine['system']}, Python {machine['python']}",
        f"{100 * result['steal']:.1f} %" if "steal" in result else "not recorded",
        f"{100 * max(noise['busy'] for noise in result['noise']):.0f} %",
        ", ".join(f"{NAMES[peer]} {version}" for peer, version in result["versions"].items()),
    ]


if __name__ == "__main__":
    write_page(PAGE)
