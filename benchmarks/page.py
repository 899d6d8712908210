"""Writes the tables and plots of docs/benchmarks.md from the results in docs/benchmarks/.

`python -m benchmarks.page` writes them again without a measurement.
"""

from __future__ import annotations

import json
import statistics
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from benchmarks import plots
from benchmarks.report import format_table, spread_text
from benchmarks.request_rates import LOADS
from benchmarks.summary import GROUPS, NAMES, Results, format_sizes, format_value, render_summary

PAGE = Path(__file__).resolve().parent.parent / "docs" / "benchmarks.md"


def write_page(page: Path) -> None:
    """Write the page with the results in the directory of the same name, and the plots into this directory."""
    folder = page.with_suffix("")
    results = read_results(folder)
    page.write_text(render_page(PAGE.read_text(), results))
    for name, text in draw_plots(results).items():
        (folder / name).write_text(text)


def read_results(folder: Path) -> Results:
    """Return the results by name of their case. Files that older benchmarks have left have no samples."""
    paths = [folder / f"{group.case}.json" for group in GROUPS]
    stored = {path.stem: json.loads(path.read_text()) for path in paths if path.exists()}
    return {case: result for case, result in stored.items() if "samples" in result}


def render_page(page: str, results: Results) -> str:
    """Return the page with new text between the comments that begin and end a generated part."""
    parts = {"summary": render_summary(results), "conditions": _render_conditions(results)}
    for case, render in _DETAILS.items():
        parts[case] = render(results[case]) if case in results else "Not measured yet."
    for name, text in parts.items():
        begin, end = f"<!-- {name}: written by `make bench` -->\n", "\n<!-- end -->"
        before, rest = page.split(begin)
        page = before + begin + text + rest[rest.index(end) :]
    return page


def draw_plots(results: Results) -> dict[str, str]:
    """Return the plots as SVG, by name of their file."""
    drawn = {}
    for case, (title, subjects) in _PLOTS.items():
        if case in results:
            samples = results[case]["samples"]
            groups = {
                format_sizes(label, results[case]): {
                    name: _build_bar(fact, samples[f"{system} {fact}"])
                    for system, name in NAMES.items()
                    if f"{system} {fact}" in samples
                }
                for label, fact in subjects.items()
            }
            drawn[f"{case}.svg"] = plots.bars(title, list(NAMES.values()), groups)
    return drawn


def _build_bar(fact: str, values: Sequence[float]) -> plots.Bar:
    median = statistics.median(values)
    return plots.Bar(median, format_value(fact, median))


def _render_conditions(results: Results) -> str:
    rows = []
    for case, result in results.items():
        machine = result["machine"]
        fsync_ms = statistics.median(noise["fsync_ms"] for noise in result["noise"])
        hardware = f"{machine['cores']} cores, {machine['memory_gib']} GiB, fsync in {fsync_ms:.1f} ms"
        peers = ", ".join(f"{NAMES[peer]} {version}" for peer, version in result["versions"].items())
        rows.append([f"`{case}`", f"{hardware}, {machine['system']}, Python {machine['python']}", peers])
    return format_table(["case", "machine", "compared with"], rows)


def _render_samples(result: Results, subjects: Mapping[str, str], facts: Mapping[str, str]) -> str:
    """Return a table with a row for each subject that was measured, and a column for each fact."""

    def format_cell(name: str) -> str:
        values: Sequence[float] = result["samples"].get(name, ())
        return spread_text([value / 1e6 if name.endswith("_bytes") else value for value in values]) if values else ""

    rows = [
        [format_sizes(label, result), *(format_cell(f"{subject} {fact}") for fact in facts)]
        for subject, label in subjects.items()
    ]
    return format_table(["", *facts.values()], [row for row in rows if any(row[1:])])


def _link_plot(case: str) -> str:
    return f"![Plot: {_PLOTS[case][0]}](benchmarks/{case}.svg)\n\n"


def _render_requests(result: Results) -> str:
    subjects = {f"{system} {load}": f"{load}: {name}" for load in LOADS for system, name in NAMES.items()}
    facts = {
        "rate": "records per second",
        "p50_ms": "p50 of a call, ms",
        "p99_ms": "p99, ms",
        "generator_us": "processor time for a record: generator, µs",
        "servers_us": "all servers, µs",
        "failed": "failed calls",
    }
    return _link_plot("requests") + _render_samples(result, subjects, facts)


def _render_latencies(result: Results) -> str:
    kinds = {"baseline": "baseline", "control": "control", "backup": "backup", "undrained": "`--drain never`"}
    subjects = {
        f"{system} {operation} {kind}": f"{NAMES[system]}, {operation}: {label}"
        for system in ("quiesce", "etcd")
        for operation in ("writes", "reads")
        for kind, label in kinds.items()
    }
    facts = {
        "p99_ms": "p99, ms",
        "longest_ms": "longest, ms",
        "windows": "windows",
        "window_s": "seconds of each",
        "requests": "requests",
        "failed": "failed",
    }
    return _render_samples(result, subjects, facts)


def _render_backup_speeds(result: Results) -> str:
    sizes = {"small": "{small_records} records", "large": "{records} records", "indexed": "with a unique index"}
    subjects = {
        f"{system} {size}": f"{name}, {label}" for system, name in NAMES.items() for size, label in sizes.items()
    }
    facts = {
        "full_s": "full backup, s",
        "full_bytes": "MB",
        "changed_s": "after 1 % changed, s",
        "changed_bytes": "MB",
        "restore_s": "restore, s",
        "restart_s": "restart of a killed node, s",
        "memory_mib": "memory of a node, MiB",
    }
    return _link_plot("backup-speed") + _render_samples(result, subjects, facts)


def _render_uploads(result: Results) -> str:
    facts = {
        "full_bytes": "full backup, MB",
        "first_upload_bytes": "first upload",
        "mean_upload_bytes": "mean",
        "largest_upload_bytes": "largest",
        "first_download_bytes": "first download",
        "mean_download_bytes": "mean",
    }
    return _render_samples(result, {share: f"{share} changed" for share in ("0.1 %", "1 %")}, facts)


def _render_aged_restores(result: Results) -> str:
    subjects = {
        "near": "restore of the first snapshot, without delay",
        "first": "restore of the first snapshot",
        "few changes": "after {series_backups} backups with 100 changes each",
        "many changes": "after as many more, with 1 % each",
        "one record": "query for one record",
    }
    facts = {"wall_s": "seconds", "requests": "requests", "fetched_bytes": "fetched MB", "memory_mib": "memory, MiB"}
    return _render_samples(result, subjects, facts)


_DETAILS: dict[str, Callable[[Results], str]] = {
    "requests": _render_requests,
    "backup-latency": _render_latencies,
    "backup-speed": _render_backup_speeds,
    "scattered-changes": _render_uploads,
    "aged-restore": _render_aged_restores,
}
# The title, and the fact of each group of bars.
_PLOTS = {
    "requests": ("Records per second: longer is faster", {load: f"{load} rate" for load in LOADS}),
    "backup-speed": (
        "Backup and restore: shorter is faster",
        {
            "full backup, {records} records": "large full_s",
            "after 1 % changed": "large changed_s",
            "restore of one node": "large restore_s",
            "with a unique index": "indexed restore_s",
        },
    ),
}

if __name__ == "__main__":
    write_page(PAGE)
