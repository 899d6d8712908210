"""Describes a repository's recovery window, as text and as JSON."""

from typing import Any

from quiesce.text import escape_to_single_line, format_amount, format_rfc3339
from quiesce_cli.terminal.formatting import format_periods
from quiesce_core.repository.archive.archive import format_restore_command
from quiesce_core.repository.archive.lineage_rule import LineageRule, describe_origin
from quiesce_core.repository.archive.window import RecoveryWindow, Timeline
from quiesce_core.snapshot.lineage import Lineage, build_id_selector


def describe_window(window: RecoveryWindow) -> tuple[dict[str, Any], list[str]]:
    """Return the JSON form and the text lines for a repository's recovery window.

    Both list every non-empty timeline, oldest first, and then any missing or damaged objects.
    """
    rule = LineageRule(window)
    timelines = []
    lines = []
    for timeline in sorted(window.timelines.values(), key=lambda timeline: min(timeline.list_times_ms(), default=0)):
        if timeline.snapshots or timeline.coverage.spans:
            result, timeline_lines = _describe_timeline(rule, timeline)
            timelines.append(result)
            lines += timeline_lines

    damage = [f"the manifest of snapshot {snapshot_id}" for snapshot_id in sorted(window.damaged_manifests)]
    damage += [f"objects of snapshot {snapshot_id}" for snapshot_id in sorted(window.damaged_ids)]
    for timeline in window.timelines.values():
        if timeline.coverage.lost_numbers:
            lost_count = sum(map(len, timeline.coverage.lost_numbers))
            damage.append(f"{format_amount(lost_count, 'change files')} of {timeline.id}")
    lines += (f"Missing or damaged: {text}." for text in damage)
    return {"timelines": timelines, "damage": damage}, list(map(escape_to_single_line, lines))


def _describe_timeline(rule: LineageRule, full_timeline: Timeline) -> tuple[dict[str, Any], list[str]]:
    """Return the JSON form and the text lines that show what can be restored from one cluster's timeline.

    If a successor took over, commands read the timeline only up to the takeover by default, and `rule` applies that
    cutoff. Any later periods are listed separately.
    """
    window = rule.window
    timeline = rule.cut_timeline(full_timeline)
    lineage = Lineage.from_manifest(timeline.snapshots[-1]) if timeline.snapshots else Lineage(timeline.id, "unknown")
    was_rolled_back = window.is_abandoned(timeline)
    title = f"Cluster {lineage.name}, id {lineage.cluster_id}"
    if lineage.ancestors:
        title += f", {describe_origin(lineage.ancestors[0])}"
    if was_rolled_back:
        title += ", before it was rolled back"

    lines = list(format_periods(timeline.list_periods(), "Recovery window"))
    standalone_ids = [base.snapshot.snapshot_id for base in timeline.bases if not base.span]
    if standalone_ids:
        snapshots = format_amount(len(standalone_ids), "snapshots")
        lines.append(f"Without archived changes: {snapshots}, the newest is {standalone_ids[-1]}.")
    if lost_end := full_timeline.explain_lost_end():
        lines.append(f"The newest writes cannot be restored: {lost_end}.")
    restore_command = None
    if timeline.bases:
        last_base = timeline.bases[-1]
        restore_command = format_restore_command(window.repository, last_base.snapshot, last_base.end)
        lines.append(f"Last good state: {restore_command}")
    lines += _describe_takeover(timeline, full_timeline)

    result = {
        "id": timeline.id,
        "lineage": lineage,
        "set_back": was_rolled_back,
        "successor_id": timeline.successor_id,
        "periods": [
            {"start": format_rfc3339(period.start_ms), "end": format_rfc3339(period.end_ms), "gap": period.gap}
            for period in timeline.list_periods()
        ],
        "positions": [
            {
                "snapshot_id": base.snapshot.snapshot_id,
                "first": str(base.start),
                "last": str(base.end),
            }
            for base in timeline.bases
        ],
        "lost_end": lost_end,
        "restore_command": restore_command,
    }
    return result, [f"{title}:", *(f"  {line}" for line in lines)]


def _describe_takeover(timeline: Timeline, full_timeline: Timeline) -> list[str]:
    """Describe where a successor took over, if any, and the later periods that require `--source-cluster`."""
    takeover = timeline.takeover
    if takeover is None:
        return []
    option = f"--source-cluster {build_id_selector(takeover.cluster_id)}"
    later_periods = [period for period in full_timeline.list_periods() if period.end_ms >= takeover.time_ms]
    return [
        f"Cluster {timeline.successor_id} took over at position {takeover.position}.",
        *format_periods(later_periods, f"With {option}"),
    ]
