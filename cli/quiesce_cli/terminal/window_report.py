"""The recovery window of a repository, for people and for programs."""

from __future__ import annotations

from typing import Any

from quiesce.text import escape_to_single_line, format_amount, format_rfc3339
from quiesce_cli.terminal.formatting import format_periods
from quiesce_core.repository.archive.archive import format_restore_command
from quiesce_core.repository.archive.lineage_rule import LineageRule, describe_origin
from quiesce_core.repository.archive.window import RecoveryWindow, Timeline
from quiesce_core.snapshot.lineage import Lineage, build_id_selector


def describe_window(window: RecoveryWindow) -> tuple[dict[str, Any], list[str]]:
    """Return the JSON form and the lines of a window: each timeline, and then the damage."""
    rule = LineageRule(window)
    timelines = []
    lines = []
    for timeline in sorted(window.timelines.values(), key=lambda timeline: min(timeline.list_times_ms(), default=0)):
        if timeline.snapshots or timeline.outline.spans:
            result, timeline_lines = _describe_timeline(rule, timeline)
            timelines.append(result)
            lines += timeline_lines
    damage = [
        *(f"the manifest of snapshot {snapshot_id}" for snapshot_id in sorted(window.damaged_manifests)),
        *(f"objects of snapshot {snapshot_id}" for snapshot_id in sorted(window.damaged_ids)),
        *(
            f"{format_amount(sum(map(len, timeline.outline.lost_numbers)), 'change files')} of {timeline.id}"
            for timeline in window.timelines.values()
            if timeline.outline.lost_numbers
        ),
    ]
    lines += (f"Missing or damaged: {text}." for text in damage)
    return {"timelines": timelines, "damage": damage}, list(map(escape_to_single_line, lines))


def _describe_timeline(rule: LineageRule, whole: Timeline) -> tuple[dict[str, Any], list[str]]:
    window = rule.window
    timeline = rule.cut_timeline(whole)
    lineage = Lineage.from_manifest(timeline.snapshots[-1]) if timeline.snapshots else Lineage(timeline.id, "unknown")
    title = f"Cluster {lineage.name}, id {lineage.cluster_id}"
    title += f", {describe_origin(lineage.ancestors[0])}" if lineage.ancestors else ""
    title += ", before it was set back" if window.is_left(timeline) else ""
    lines = list(format_periods(timeline.list_periods(), "Recovery window"))
    if ids := [part.snapshot.snapshot_id for part in timeline.ranges if not part.span]:
        lines.append(f"Without later changes: {format_amount(len(ids), 'snapshots')}, the newest is {ids[-1]}.")
    if lost_end := whole.explain_lost_end():
        lines.append(f"The newest writes cannot be restored: {lost_end}.")
    last = timeline.ranges[-1] if timeline.ranges else None
    if restore_command := last and format_restore_command(window.repository, last.snapshot, last.end):
        lines.append(f"Last good state: {restore_command}")
    if (takeover := timeline.takeover) is not None:
        lines.append(f"Cluster {timeline.successor_id} took over at position {takeover.position}.")
        option = f"--source-cluster {build_id_selector(takeover.cluster_id)}"
        later = [period for period in whole.list_periods() if period.end_ms >= takeover.time_ms]
        if later:
            lines += format_periods(later, f"With {option}")
    result = {
        "id": timeline.id,
        "lineage": lineage,
        "set_back": window.is_left(timeline),
        "successor_id": timeline.successor_id,
        "periods": [
            {"start": format_rfc3339(period.start_ms), "end": format_rfc3339(period.end_ms), "gap": period.gap}
            for period in timeline.list_periods()
        ],
        "positions": [
            {"snapshot_id": part.snapshot.snapshot_id, "first": str(part.start), "last": str(part.end)}
            for part in timeline.ranges
        ],
        "lost_end": lost_end,
        "restore_command": restore_command,
    }
    return result, [f"{title}:", *(f"  {line}" for line in lines)]
