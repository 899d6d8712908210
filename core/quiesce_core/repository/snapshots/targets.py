"""Turns `latest`, or a recovery target such as a time, into a snapshot and a position. It reads no records.

A command resolves its target once, and gives the result to all nodes and attempts. See
docs/decisions/0125-a-target-becomes-one-position.md. archive/lineage_rule.py decides whose history is read.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import islice
from typing import Any

from quiesce import reasons
from quiesce.errors import DamagedObject, InvalidRequest, QuiesceError, UnknownSnapshot
from quiesce.records.changes import ChangePosition, format_statement_id
from quiesce.records.recovery_target import format_target
from quiesce.text import DAY_MS, clock_ms, format_exact_time, format_time
from quiesce.v1.changes_pb2 import ChangeLogStatus
from quiesce.v1.recovery_target_pb2 import RecoveryTarget, ResolvedTarget
from quiesce_core.repository.archive.archive import Archive, format_restore_command
from quiesce_core.repository.archive.history import StatementFilter, find_statements, list_statements, scan_changes
from quiesce_core.repository.archive.lineage_rule import MAX_IDLE_S, LineageRule, is_cluster_named
from quiesce_core.repository.archive.window import (
    RecoveryRange,
    RecoveryWindow,
    Timeline,
    compute_window,
    get_snapshot_position,
)
from quiesce_core.repository.repository import Repository
from quiesce_core.snapshot.lineage import (
    Lineage,
    build_id_selector,
    find_latest_snapshot,
    is_timeline_of,
    select_cluster_snapshots,
)
from quiesce_core.snapshot.manifest import LATEST, Manifest, Takeover, build_snapshot_id

_MAX_NAMED_STATEMENTS = 5


def find_point(
    repository: Repository, snapshot_id: str, source_cluster: str, target: RecoveryTarget | None, **options: Any
) -> tuple[Manifest, ResolvedTarget | None]:
    """Return the snapshot of a recovery point, and what its target means, if it has one.

    `resolve_target` describes the options and the errors.
    """
    if target is None:
        return find_snapshot(repository, snapshot_id, source_cluster), None
    point = resolve_target(repository, target, snapshot_id=snapshot_id, source_cluster=source_cluster, **options)
    return repository.read_manifest(point.snapshot_id), point


def find_snapshot(
    repository: Repository, snapshot_id: str, source_cluster: str = "", lineage: Lineage | None = None
) -> Manifest:
    """Return the manifest of a snapshot.

    Args:
        repository: has the snapshots.
        snapshot_id: its id, or `latest` for the newest snapshot that contains all databases of a cluster.
        source_cluster: the name of the snapshot's cluster, its id, or the beginning of that id.
        lineage: without `source_cluster`, `latest` means this cluster, or else its nearest ancestor with a snapshot.

    Raises:
        UnknownSnapshot: there is no such snapshot.
        SeveralClusters: `latest` is ambiguous, because there are several histories, or a successor has no snapshot.
        DamagedObject: the manifest is damaged. With `latest`, a manifest that may be newer is.
    """
    if snapshot_id != LATEST:
        manifest = repository.read_manifest(snapshot_id)
        if not select_cluster_snapshots([manifest], source_cluster):
            raise UnknownSnapshot(
                snapshot_id=f"{snapshot_id} of cluster {source_cluster}", repository=repository.location
            )
        return manifest
    window = compute_window(repository)
    rule = LineageRule(window)
    manifests = window.manifests
    is_named = is_cluster_named(manifests, source_cluster)
    own = [entry for entry in manifests if lineage and entry.complete and lineage.includes(entry)]
    if lineage and own and not source_cluster:
        manifests = own
        source_cluster = build_id_selector(min({entry.cluster_id for entry in own}, key=lineage.cluster_ids.index))
    elif not is_named:
        # If no snapshot remains, the check below names the successor.
        manifests = [entry for entry in manifests if not rule.is_after_takeover(entry)] or manifests
    # Ids begin with the time, so an old manifest cannot matter.
    complete_ids = (
        entry.snapshot_id for entry in select_cluster_snapshots(manifests, source_cluster) if entry.complete
    )
    if (damaged_id := max(window.damaged_manifests, default="")) > max(complete_ids, default=""):
        raise window.damaged_manifests[damaged_id]
    latest = find_latest_snapshot(manifests, source_cluster, repository.location)
    newest_timeline = rule.select_timelines(source_cluster)[0]
    if not is_named and (newest_timeline.takeover is not None or rule.is_after_takeover(latest, lineage)):
        raise rule.build_choice_error([newest_timeline])
    return latest


def resolve_target(
    repository: Repository,
    target: RecoveryTarget,
    *,
    snapshot_id: str = LATEST,
    source_cluster: str = "",
    lineage: Lineage | None = None,
    database: str = "",
    live_log: tuple[str, ChangeLogStatus] | None = None,
    on_wait: Callable[[str], None] | None = None,
) -> ResolvedTarget:
    """Return the snapshot and the position that a target means. `RecoveryPoint` reads that state.

    Args:
        repository: has the snapshots and the archives.
        target: the target.
        snapshot_id: the snapshot to begin with. `latest`: the newest undamaged one before the target.
        source_cluster: selects clusters, as in `find_snapshot`. An id also selects what a replaced cluster wrote later.
        lineage: without `source_cluster`, this cluster is meant, or else its ancestors.
        database: only its statements count, for the target and for warnings. Empty: those of all databases.
        live_log: the timeline and the change log of a running cluster. They tell that it was idle after its last file.
        on_wait: if given, a recent time waits for the next file of an idle cluster. It gets a message for the user.

    Raises:
        OutsideRecoveryWindow: the target cannot be restored. The error names the nearest points that can.
        SeveralClusters: the repository has several timelines, and the arguments choose none of them.
        UnknownSnapshot, DamagedObject, RepositoryUnusable: there is no snapshot, or something cannot be read.
        InvalidRequest: the target is empty.
    """
    kind = target.WhichOneof("kind")
    if kind is None or (kind == "end" and not target.end):
        raise InvalidRequest(detail="the target has no time, position, statement or end")
    if source_cluster:
        lineage = None
    if snapshot_id == LATEST:
        rule = LineageRule(compute_window(repository))
        timelines = [timeline for timeline in rule.list_history(lineage) if timeline.snapshots] if lineage else []
        if not timelines:
            lineage = None
            timelines = rule.select_timelines(source_cluster)
    else:
        snapshot = find_snapshot(repository, snapshot_id, source_cluster)
        if not snapshot.complete:
            raise UnknownSnapshot(snapshot_id="of all databases", repository=repository.location)
        if kind == "position":
            # The caller has resolved its target before. The reader notices if changes are missing.
            archive = Archive(repository, snapshot.timeline_id)
            return _describe_point(archive, snapshot, ChangePosition.from_message(target.position))
        timelines = [_open_snapshot_timeline(repository, snapshot, source_cluster, lineage)]
        rule = LineageRule(RecoveryWindow(repository, [snapshot], set(), {}, {timelines[0].id: timelines[0]}))
    newest = timelines[0]
    is_own = lineage is not None and is_timeline_of(newest.id, lineage.cluster_id)
    if target.end:
        point = _resolve_end(rule, newest, target, newest.id if is_own else source_cluster)
    elif (idle_point := _resolve_idle_time(newest, target.time_ms, live_log)) is not None:
        return idle_point
    else:
        if on_wait is not None and newest.takeover is None:
            _wait_for_time(newest, target.time_ms, on_wait)
        point = _resolve_in_history(rule, timelines, target, database, is_own=is_own)
    if snapshot_id == LATEST:
        _check_choice(rule, point, target, source_cluster, lineage)
    return point


def _open_snapshot_timeline(
    repository: Repository, snapshot: Manifest, source_cluster: str, lineage: Lineage | None
) -> Timeline:
    """Return the history after a snapshot. It counts even if it is damaged: `--without-database` restores the rest."""
    timeline = Timeline(Archive(repository, snapshot.timeline_id), [snapshot])
    if is_cluster_named([snapshot], source_cluster):
        return timeline
    rule = LineageRule.read_for_cluster(repository, snapshot.cluster_id)
    # A snapshot from before a takeover belongs to both histories, so only a later one names the replaced cluster.
    if rule.is_after_takeover(snapshot, lineage):
        return timeline
    rule.check_markers(snapshot.cluster_id)
    return rule.cut_timeline(timeline, lineage)


def _check_choice(
    rule: LineageRule, point: ResolvedTarget, target: RecoveryTarget, source_cluster: str, lineage: Lineage | None
) -> None:
    """Refuse a point, or add a warning to it, if a restored cluster and its ancestor may have run at the same time."""
    manifests = rule.window.manifests
    snapshot = next(entry for entry in reversed(manifests) if entry.cluster_id == point.cluster_id)
    if lineage is None:
        if not is_cluster_named(manifests, source_cluster):
            point.warnings.extend(rule.describe_idle_ancestors(snapshot))
        return
    number = lineage.cluster_ids.index(point.cluster_id)
    if number == 0:
        return
    ancestor = lineage.ancestors[number - 1]
    if ancestor.takeover is not None or point.position.index <= ancestor.index:
        return
    rule.check_markers(ancestor.cluster_id)
    rival_ids = {entry.cluster_id for entry in manifests if entry.cluster_name == snapshot.cluster_name}
    rival_ids.intersection_update(lineage.cluster_ids[:number])
    if target.time_ms and rival_ids and 0 < ancestor.end_index < point.position.index:
        detail = (
            f"it is outside the recovery window of cluster {min(rival_ids)}. Its ancestor continued after the restore. "
            f"For the state of the ancestor, use `--source-cluster {build_id_selector(ancestor.cluster_id)}`"
        )
        raise _build_window_error(rule.window.repository, target, detail)


def _resolve_in_history(
    rule: LineageRule, timelines: Sequence[Timeline], target: RecoveryTarget, database: str, *, is_own: bool
) -> ResolvedTarget:
    """Return the point of a time, a position or a statement. With `is_own`, the first timeline that has it wins."""
    window = rule.window
    repository = window.repository
    kind = target.WhichOneof("kind")
    matches: dict[Timeline, ResolvedTarget] = {}
    for timeline in timelines:
        # A writer can copy the id of an ancestor's statement, so the own cluster must not win then.
        is_decided = is_own and matches and kind != "before_statement"
        if not is_decided and (point := _resolve_in_timeline(timeline, target, database)) is not None:
            matches[timeline] = point
    if not matches and kind == "before_statement":
        scope = f" in database `{database}`" if database else ""
        detail = f"the archive has no statement with this id{scope}. A new statement needs a few seconds to get there"
        raise _build_window_error(repository, target, detail)
    if not matches:
        raise _build_window_error(repository, target, _describe_nearest(timelines, target))
    (timeline, point), *others = matches.items()
    # A cluster that was set back has used the positions of its earlier timeline again.
    if others or (kind == "position" and len(window.list_timelines(point.cluster_id)) > 1 and window.is_left(timeline)):
        raise rule.build_choice_error(timelines, {match: point.snapshot_id for match, point in matches.items()})
    point.warnings.extend(_describe_cut_statements(timeline, point, database))
    return point


def check_no_later_changes(snapshot: Manifest, end: ResolvedTarget) -> None:
    """Raise LaterChangesExist if a restore of `latest` would lose changes. `end` is the end after that snapshot."""
    if ChangePosition.from_message(end.position) > get_snapshot_position(snapshot):
        raise reasons.later_changes_exist(time=format_time(end.time_ms), snapshot_id=snapshot.snapshot_id)


def _resolve_end(rule: LineageRule, timeline: Timeline, target: RecoveryTarget, selector: str) -> ResolvedTarget:
    """Return the newest point. If no change follows the newest snapshot, its position is that of the snapshot."""
    window = rule.window
    repository = window.repository
    if timeline.takeover is not None:
        detail = "the promoted standby has no snapshot here yet, or the arguments exclude it"
        raise _build_window_error(repository, target, f"{detail}. {_describe_takeover(timeline, timeline.takeover)}")
    # To name a cluster means the cluster as it is now, without the timelines that it has left.
    siblings = window.list_timelines(timeline.snapshots[-1].cluster_id)
    rivals = [other for other in siblings if not (window.is_left(other) and (selector or not other.snapshots))]
    if rivals != [timeline] or timeline.list_foreign_snapshots():
        raise rule.build_choice_error(siblings)
    if reason := timeline.explain_lost_end() or _explain_hidden_end(window, timeline, selector):
        for last in timeline.ranges[-1:]:
            reason += (
                f". The last good position is of {format_time(last.end_ms)} (`--at {last.end}`): "
                f"`{format_restore_command(repository, last.snapshot, last.end)}`"
            )
        raise _build_window_error(repository, target, reason)
    last = timeline.ranges[-1]
    with (
        timeline.archive.explain_damage(last.snapshot),
        closing(scan_changes(timeline.archive, last.start, last.end)) as changes,
    ):
        position = last.start if next(changes, None) is None else last.end
    point = _describe_range_point(timeline, last, position, last.end_ms)
    if last.span is None:
        point.warnings.append(f"the repository has no archived changes after snapshot {point.snapshot_id}")
    if window.damaged_manifests:
        point.warnings.append(f"the manifest of snapshot {max(window.damaged_manifests)} is damaged, and is not used")
    return point


def _explain_hidden_end(window: RecoveryWindow, timeline: Timeline, selector: str) -> str:
    """Return why the repository may have a newer state than a timeline, in objects whose cluster is unknown."""
    last = timeline.ranges[-1]
    newest_id = max(last.snapshot.snapshot_id, build_snapshot_id(last.end_ms, -1) if last.span else "")
    if (damaged_id := max(window.damaged_manifests, default="")) > newest_id:
        return f"the manifest of snapshot {damaged_id} is damaged, and that snapshot may be newer"
    known = window.list_timelines(*Lineage.from_manifest(last.snapshot).cluster_ids, *last.snapshot.unrelated_clusters)
    for other in window.timelines.values() if selector in ("", last.snapshot.cluster_name) else ():
        if other in known or other.snapshots or not other.outline.spans:
            continue
        has_wrong_times = any(candidate.list_clock_gaps(with_downtime=False) for candidate in (timeline, other))
        if has_wrong_times or other.outline.spans[-1].until_ms > last.end_ms:
            return f"the archive of cluster {other.id} has no snapshot, and may be newer"
    return ""


def _resolve_idle_time(
    timeline: Timeline, time_ms: int, live_log: tuple[str, ChangeLogStatus] | None
) -> ResolvedTarget | None:
    """Return the end of the archive for a later time, if the cluster's change log shows that nothing has happened."""
    if live_log is None or live_log[0] != timeline.id or timeline.takeover is not None:
        return None
    change_log = live_log[1]
    for span in timeline.outline.spans[-1:]:
        is_idle = (
            span.until_ms <= time_ms < change_log.time_ms and ChangePosition.from_message(change_log.last) <= span.until
        )
        if is_idle and all(gap.end_ms < span.until_ms for gap in timeline.list_clock_gaps(with_downtime=False)):
            return resolve_position(timeline, span.until, time_ms)
    return None


def _wait_for_time(timeline: Timeline, time_ms: int, on_wait: Callable[[str], None]) -> None:
    """Wait until an archive has passed a recent time. In the repository, an idle cluster looks like a lost one."""
    outline = timeline.outline
    archive = timeline.archive
    end_ms = outline.spans[-1].until_ms if outline.spans else 0
    if end_ms <= time_ms <= clock_ms() and (wait_s := (end_ms - clock_ms()) / 1000 + MAX_IDLE_S) > 0:
        on_wait(
            f"The archive ends at {format_time(end_ms)}. Waiting up to {wait_s:.0f} s for its next file. "
            "If the cluster is lost, use `--at end`."
        )
        deadline_s = time.monotonic() + wait_s
        while outline.spans[-1].until_ms <= time_ms and time.monotonic() < deadline_s:
            number = outline.numbers.stop
            if not (archive.has_file(number) and timeline.add_file(archive.read_file_header(number))):
                time.sleep(1)


def _resolve_in_timeline(timeline: Timeline, target: RecoveryTarget, database: str) -> ResolvedTarget | None:
    """Return the point of a time, a position or a statement. None: this timeline cannot restore it."""
    if target.HasField("position"):
        return resolve_position(timeline, ChangePosition.from_message(target.position))
    if target.HasField("time_ms"):
        return _resolve_time(timeline, target.time_ms)
    statement = next(iter(find_statements(timeline, {target.before_statement}, database)), None)
    if statement is None:
        return None
    point = resolve_position(timeline, statement.first.previous(), statement.first_ms)
    if point is None:
        nearest = _describe_nearest([timeline], RecoveryTarget(position=statement.first.to_message()))
        detail = f"it began at {format_time(statement.first_ms)}, and {nearest}"
        raise _build_window_error(timeline.archive.repository, target, detail)
    return point


def _resolve_time(timeline: Timeline, time_ms: int) -> ResolvedTarget | None:
    parts = [part for part in timeline.ranges if part.start_ms <= time_ms <= part.end_ms]
    if not any(period.start_ms <= time_ms <= period.end_ms for period in timeline.list_restorable_times(parts)):
        return None
    # The archive has evidence about the clocks, and a single snapshot has none.
    part = max(reversed(parts), key=lambda part: part.span is not None)
    jumps = [jump for span in timeline.outline.spans for jump in span.clock_jumps]
    if part.span is None and any(jump.after_ms <= time_ms < jump.before_ms for jump in jumps):
        # The clocks showed this time twice, and the snapshot may be from when they were behind.
        return None
    point = _describe_range_point(timeline, part, _find_position(timeline.archive, part, time_ms), time_ms)
    if any(jump.is_certain for jump in jumps):
        point.warnings.append("the clocks of the nodes jumped within this archive. The time is as they showed it")
    return point


def _find_position(archive: Archive, part: RecoveryRange, time_ms: int) -> ChangePosition:
    # If the cluster was idle, the archive may begin with a later time than its first snapshot.
    if part.span is None or time_ms < part.span.after_ms:
        return part.start
    if time_ms >= part.span.until_ms:
        return part.end
    with archive.explain_damage(part.snapshot):
        return min(max(archive.find_position(time_ms), part.start), part.end)


def resolve_position(timeline: Timeline, position: ChangePosition, time_ms: int = 0) -> ResolvedTarget | None:
    """Return the point at a position, or None if a timeline cannot restore it. `time_ms` is its time, if known."""
    part = timeline.find_range(position)
    return None if part is None else _describe_range_point(timeline, part, position, time_ms)


def _describe_range_point(
    timeline: Timeline, part: RecoveryRange, position: ChangePosition, time_ms: int
) -> ResolvedTarget:
    point = _describe_point(timeline.archive, part.snapshot, position, time_ms)
    earlier = [other.snapshot.snapshot_id for other in timeline.list_joined_ranges(part) if other.start < part.start]
    point.fallback_snapshot_id = earlier[-1] if earlier else ""
    return point


def _describe_point(archive: Archive, base: Manifest, position: ChangePosition, time_ms: int = 0) -> ResolvedTarget:
    """Return a point. Without a time, it gets that of its last change."""
    if position < get_snapshot_position(base):
        raise InvalidRequest(detail=f"snapshot {base.snapshot_id} is from after log position {position}")
    if not time_ms:
        time_ms = base.log_position.time_ms
        with archive.explain_damage(base):
            for number in archive.find_files(max(position.previous(), get_snapshot_position(base)), position):
                file = archive.read_file(number)
                changes = archive.decode_changes(file)
                times = (
                    change.time_ms for change in changes if ChangePosition.from_message(change.position) <= position
                )
                time_ms = max(time_ms, file.header.span.after_ms, *times)
    return ResolvedTarget(
        snapshot_id=base.snapshot_id, cluster_id=base.cluster_id, position=position.to_message(), time_ms=time_ms
    )


def _describe_cut_statements(timeline: Timeline, point: ResolvedTarget, database: str) -> list[str]:
    """Return a warning for each statement that has written both before and after a point."""
    position = ChangePosition.from_message(point.position)
    selection = StatementFilter(database=database, since_ms=point.time_ms, until_ms=point.time_ms)
    try:
        statements = list_statements(timeline, selection, _MAX_NAMED_STATEMENTS)
    except DamagedObject as damage:
        return [f"the point may be inside a statement: object {damage.fields['object']} near it is damaged"]
    return [
        f"the point is inside statement {format_statement_id(statement.statement_id)} of database "
        f"`{statement.database}`, and has only some of its writes. For the state without them, use "
        f"`--before {format_statement_id(statement.statement_id)}`"
        for statement in statements
        if statement.first <= position < statement.last
    ]


def _describe_nearest(timelines: Sequence[Timeline], target: RecoveryTarget) -> str:
    """Return why a target is in no range, and the options that choose the nearest points."""
    position = ChangePosition.from_message(target.position)
    time_ms = target.time_ms
    reason = "no changes are archived. To turn that on, see `--continuous` in `quiesce policies update --help`"
    if any(timeline.outline.spans for timeline in timelines):
        reason = "it is outside the recovery window (see `quiesce status --help`)"
    points: list[tuple[int, ChangePosition]] = []
    for timeline in timelines:
        points += (end for part in timeline.ranges for end in ((part.start_ms, part.start), (part.end_ms, part.end)))
        for span, gap in zip(timeline.outline.gaps, timeline.list_gaps(), strict=True):
            if gap.start_ms <= time_ms <= gap.end_ms or span.after < position <= span.until:
                reason = (
                    f"the archive has a gap from {format_time(gap.start_ms)} to {format_time(gap.end_ms)} ({gap.gap})"
                )
        clock_gaps = timeline.list_clock_gaps() if time_ms else []
        for gap in clock_gaps:
            if gap.start_ms <= time_ms <= gap.end_ms:
                reason = (
                    f"from {format_time(gap.start_ms)} to {format_time(gap.end_ms)} {gap.gap}. Give a position, or use "
                    "`--before` with a statement (see `quiesce history --help`)"
                )
                points += (
                    (edge_ms, _find_position(timeline.archive, part, edge_ms))
                    for edge_ms in (gap.start_ms, gap.end_ms)
                    for part in timeline.ranges
                    if part.start_ms <= edge_ms <= part.end_ms
                )
    if abs(position.log_index * 1000 - clock_ms()) < 365 * DAY_MS:
        reason += f". If the number is a Unix time, write `@{position}`"
    earlier = [point for point in points if (point[0] <= time_ms if time_ms else point[1] < position)]
    nearest = (
        f"The nearest point {side} it is {format_exact_time(point[0])} (`--at {point[1]}`)"
        for side, point in (
            ("before", max(earlier, default=None)),
            ("after", min({*points} - {*earlier}, default=None)),
        )
        if point is not None
    )
    takeovers = (
        _describe_takeover(timeline, takeover)
        for timeline in timelines
        if (takeover := timeline.takeover) and (time_ms >= takeover.time_ms or position > takeover.position)
    )
    return ". ".join((reason, *nearest, *islice(takeovers, 1)))


def _describe_takeover(timeline: Timeline, takeover: Takeover) -> str:
    return (
        f"Cluster {timeline.successor_id} took over from cluster {takeover.cluster_id} at "
        f"{format_time(takeover.time_ms)} (position {takeover.position}). For a later state of the old primary, which "
        f"lacks the writes of its successor, use `--source-cluster {build_id_selector(takeover.cluster_id)}`"
    )


def _build_window_error(repository: Repository, target: RecoveryTarget, detail: str) -> QuiesceError:
    return reasons.outside_recovery_window(repository=repository.location, target=format_target(target), detail=detail)
