"""The recovery window of a repository, for people and for programs."""

from __future__ import annotations

from typing import Any

from quiesce.text import escape_to_single_line, format_amount, format_rfc3339
from quiesce_core.repository.archive.archive import format_restore_command
from quiesce_core.repository.archive.window import RecoveryWindow, Timeline
from quiesce_core.snapshot.lineage import Lineage
from quiesce_tools.cli.formatting import format_periods


def describe_window(window: RecoveryWindow) -> tuple[dict[str, Any], list[str]]:
    """Return the JSON form and the lines of a window: each timeline, and then the damage."""
    json_forms, lines = [], []
    for timeline in sorted(window.timelines.values(), key=lambda timeline: min(timeline.list_times_ms(), default=0)):
        if timeline.snapshots or timeline.outline.spans:
            json_forms.append(json_form := _timeline_to_json(window, timeline))
            lines += _format_timeline(json_form, timeline)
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
    return {"timelines": json_forms, "damage": damage}, list(map(escape_to_single_line, lines))


def _timeline_to_json(window: RecoveryWindow, timeline: Timeline) -> dict[str, Any]:
    lineage = Lineage.from_manifest(timeline.snapshots[-1]) if timeline.snapshots else Lineage(timeline.id, "unknown")
    periods = [
        (period.gap, {"start": format_rfc3339(period.start_ms), "end": format_rfc3339(period.end_ms)})
        for period in timeline.list_periods()
    ]
    last = timeline.ranges[-1] if timeline.ranges else None
    return {
        "cluster_name": lineage.name,
        "cluster_id": lineage.cluster_id,
        "timeline": timeline.id,
        "restored_from": lineage.ancestors[0].cluster_id if lineage.ancestors else None,
        "set_back": window.is_left(timeline),
        "window": [times for gap, times in periods if not gap],
        "gaps": [times | {"reason": gap} for gap, times in periods if gap],
        "positions": [
            {"snapshot_id": part.snapshot.snapshot_id, "first": str(part.start), "last": str(part.end)}
            for part in timeline.ranges
        ],
        "lost_end": timeline.explain_lost_end() or None,
        "restore_command": last and format_restore_command(window.repository, last.snapshot, last.end),
    }


def _format_timeline(json_form: dict[str, Any], timeline: Timeline) -> list[str]:
    title = f"Cluster {json_form['cluster_name']}, id {json_form['cluster_id']}"
    title += f", restored from {json_form['restored_from']}" if json_form["restored_from"] else ""
    lines = list(format_periods(timeline.list_periods(), "Recovery window"))
    if single_ids := [part.snapshot.snapshot_id for part in timeline.ranges if not part.span]:
        lines.append(
            f"Without later changes: {format_amount(len(single_ids), 'snapshots')}, the newest is {single_ids[-1]}."
        )
    if json_form["lost_end"]:
        lines.append(f"The newest writes cannot be restored: {json_form['lost_end']}.")
    if json_form["restore_command"]:
        lines.append(f"Last good state: {json_form['restore_command']}")
    return [f"{title}{', before it was set back' if json_form['set_back'] else ''}:", *(f"  {line}" for line in lines)]
