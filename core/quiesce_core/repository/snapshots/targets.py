"""Resolves what a user asks to restore (a name, a time, a position, a statement or `end`) to a recovery point.

The result is a base snapshot and a log position; the snapshot's records are not read. A command resolves its target
once, and passes the result to every node and every retry (docs/decisions/0125-a-target-becomes-one-position.md).

A repository may contain several timelines (docs/formats/archive.md, "Terms"), and archive/lineage_rule.py decides which
of them are searched. An ambiguous target is an error, never a guess. Commands come here through choice.py.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import NamedTuple

from quiesce.durations import SLOW_POLL_S
from quiesce.errors import (
    DamagedObject,
    InvalidRequest,
    NotASnapshot,
    OutsideRecoveryWindow,
    QuiesceError,
    UnknownSnapshot,
)
from quiesce.records.changes import ChangePosition, format_statement_id
from quiesce.records.recovery_target import format_target
from quiesce.text import DAY_MS, clock_ms, format_exact_time, format_time
from quiesce.v1.changes_pb2 import ChangeLogStatus
from quiesce.v1.recovery_target_pb2 import RecoveryTarget, ResolvedTarget
from quiesce_core.repository.archive.archive import Archive, format_restore_command
from quiesce_core.repository.archive.history import HistoryPeriod
from quiesce_core.repository.archive.lineage_rule import (
    MAX_IDLE_S,
    LineageRule,
    SearchScope,
    is_cluster_selected_by_id,
    select_cluster_scope,
)
from quiesce_core.repository.archive.search import StatementFilter, find_statements, list_statements, scan_changes
from quiesce_core.repository.archive.window import (
    Period,
    RecoveryBase,
    RecoveryWindow,
    Timeline,
    compute_window,
    get_snapshot_position,
)
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.snapshots.names import (
    NamedRestorePoint,
    find_restore_point,
    find_snapshot,
)
from quiesce_core.snapshot.lineage import (
    Lineage,
    build_id_selector,
    format_selector,
)
from quiesce_core.snapshot.manifest import LATEST, Manifest, Takeover, build_snapshot_id, may_be_newer

_MAX_NAMED_STATEMENTS = 5


class _Boundary(NamedTuple):
    """A point at the edge of a restorable period, which an error can suggest as an alternative target."""

    time_ms: int
    position: ChangePosition


def check_is_snapshot(name: str, point: ResolvedTarget | None) -> None:
    """Raise NotASnapshot if `choose_point` found a point without a target, because `name` is a restore point."""
    if point is not None:
        raise NotASnapshot(name=name, position=ChangePosition.from_message(point.position))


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
    scope: SearchScope | None = None,
) -> ResolvedTarget:
    """Resolve a recovery target to a base snapshot and a log position, which `RecoveryPoint` can then read.

    Args:
        repository: contains the snapshots and the archives.
        target: a time, a position, a restore point, the moment before a statement, or the end of the archive.
        snapshot_id: the base snapshot. `latest` selects the newest intact snapshot before the target.
        source_cluster: a cluster name or id. An id also gives access to what the cluster wrote after it was replaced.
        lineage: the calling cluster and its ancestors, which are searched if there is no `source_cluster`.
        database: if set, only this database's statements are considered, for the target and for warnings.
        live_log: the timeline id and change log status of a running cluster. They can prove that it has been idle
            since its last change file, so that a later time resolves to the end of the archive.
        on_wait: if set, a time just past the end of the archive waits for the next change file. The callback
            receives a message for the user.
        scope: with `latest`, the timelines to search, if the caller has already selected them.

    Raises:
        OutsideRecoveryWindow: the target cannot be restored. The error suggests the nearest points that can.
        UnknownTarget: there is no restore point with the target's name.
        SeveralClusters: the repository contains several timelines, and the arguments do not select one.
        UnknownSnapshot, DamagedObject, RepositoryUnusable: there is no snapshot, or something cannot be read.
        InvalidRequest: the target is empty.
    """
    kind = target.WhichOneof("kind")
    if kind is None or (kind == "end" and not target.end):
        raise InvalidRequest(detail="the target must specify a time, a position, a restore point, a statement or `end`")
    if source_cluster:
        lineage = None
    if kind == "name":
        return _resolve_named_target(repository, target, snapshot_id, source_cluster, lineage, database)

    # Step 1: decide which timelines to search.
    if snapshot_id == LATEST:
        scope = scope or select_cluster_scope(compute_window(repository), source_cluster, lineage)
    else:
        snapshot = _find_complete_snapshot(repository, snapshot_id, source_cluster)
        if kind == "position":
            # A snapshot and a position are an already resolved target. The reader detects any missing changes.
            archive = Archive(repository, snapshot.timeline_id)
            return _describe_point(archive, snapshot, ChangePosition.from_message(target.position))
        scope = _select_snapshot_scope(repository, snapshot, source_cluster, lineage)

    # Step 2: find the target in those timelines.
    newest = scope.timelines[0]
    if target.end:
        # If the newest timeline is the caller's own, treat it as selected by id, so that the archives of other
        # clusters cannot make its end ambiguous.
        selector = newest.id if scope.is_own else source_cluster
        point = _resolve_end(scope.rule, newest, target, selector)
    else:
        # `time_ms` is 0 for a position or a statement, so the idle check and the wait affect only time targets.
        idle_point = _resolve_idle_time(newest, target.time_ms, live_log)
        if idle_point is not None:
            return idle_point
        if on_wait is not None and newest.takeover is None:
            _wait_for_time(newest, target.time_ms, on_wait)
        point = _resolve_in_history(scope, target, database)

    # Step 3: unless the user chose the snapshot, make sure that they cannot have meant a related cluster.
    if snapshot_id == LATEST:
        _check_ancestor_overlap(scope.rule, point, target, source_cluster, scope.lineage)
    return point


def _resolve_named_target(
    repository: Repository,
    target: RecoveryTarget,
    snapshot_id: str,
    source_cluster: str,
    lineage: Lineage | None,
    database: str,
) -> ResolvedTarget:
    """Resolve the name of a restore point, on top of the snapshot `snapshot_id` unless that is `latest`."""
    base = None if snapshot_id == LATEST else _find_complete_snapshot(repository, snapshot_id, source_cluster)
    if base is not None:
        source_cluster = build_id_selector(base.cluster_id)
    named = find_restore_point(repository, target.name, source_cluster, lineage)
    if base is None:
        return resolve_restore_point(named, database)
    if base.timeline_id != named.timeline.id:
        raise _build_window_error(repository, target, f"snapshot {base.snapshot_id} belongs to another timeline")
    return _describe_point(named.timeline.archive, base, named.position, named.time_ms)


def resolve_restore_point(named: NamedRestorePoint, database: str) -> ResolvedTarget:
    """Return the point of a restore point. Its warnings are limited to `database`, if that is set."""
    point = _describe_point_with_fallback(named.timeline, named.base, named.position, named.time_ms)
    point.warnings.extend(_describe_cut_statements(named.timeline, point, database))
    return point


def _find_complete_snapshot(repository: Repository, snapshot_id: str, source_cluster: str) -> Manifest:
    """Return a snapshot that changes can be applied to, which requires that it contains all databases."""
    snapshot = find_snapshot(repository, snapshot_id, source_cluster)
    if not snapshot.complete:
        raise UnknownSnapshot(snapshot_id="of all databases", repository=repository.location)
    return snapshot


def _select_snapshot_scope(
    repository: Repository, snapshot: Manifest, source_cluster: str, lineage: Lineage | None
) -> SearchScope:
    """Return a scope that consists of one snapshot and the changes after it."""
    timeline = _open_snapshot_timeline(repository, snapshot, source_cluster, lineage)
    window = RecoveryWindow(
        repository, [snapshot], damaged_ids=set(), damaged_manifests={}, timelines={timeline.id: timeline}
    )
    return SearchScope(LineageRule(window), [timeline], lineage)


def _open_snapshot_timeline(
    repository: Repository, snapshot: Manifest, source_cluster: str, lineage: Lineage | None
) -> Timeline:
    """Return the timeline after a snapshot, cut off at a takeover unless the user asked for the replaced cluster.

    The snapshot is accepted even if it is damaged, because `--without-database` can still restore the intact parts.
    """
    timeline = Timeline(Archive(repository, snapshot.timeline_id), [snapshot])
    if is_cluster_selected_by_id([snapshot], source_cluster):
        return timeline
    rule = LineageRule.read_for_cluster(repository, snapshot.cluster_id)
    # A snapshot from before the takeover belongs to both histories. Only a later one implies the replaced cluster.
    if rule.is_after_takeover(snapshot, lineage):
        return timeline
    rule.refuse_invalid_promotion_markers(snapshot.cluster_id)
    return rule.cut_timeline(timeline, lineage)


def _check_ancestor_overlap(
    rule: LineageRule, point: ResolvedTarget, target: RecoveryTarget, source_cluster: str, lineage: Lineage | None
) -> None:
    """Guard against restoring the wrong cluster's data when a cluster and its ancestor ran at the same time.

    Suppose that cluster B was restored from A at 10:00 under the same name, and A kept running. If B asks for 10:05
    and that is outside its own recovery window, `point` may resolve to A's later writes, which B never had. This
    function rejects such a time target.

    `lineage` is the calling cluster followed by its ancestors (B, A). Without it, a possible trial is refused.
    """
    manifests = rule.window.manifests
    snapshot = next(manifest for manifest in reversed(manifests) if manifest.cluster_id == point.cluster_id)
    if lineage is None:
        rule.refuse_possible_trial(point.cluster_id, source_cluster)
        return

    lineage_index = lineage.cluster_ids.index(point.cluster_id)
    if lineage_index == 0:
        return  # the point belongs to the calling cluster itself
    ancestor = lineage.ancestors[lineage_index - 1]
    is_inherited = ancestor.takeover is not None or point.position.index <= ancestor.index
    if is_inherited:
        return  # the descendant took over from this ancestor, or was restored from this point or a later one

    rule.refuse_invalid_promotion_markers(ancestor.cluster_id)
    same_name_ids = {manifest.cluster_id for manifest in manifests if manifest.cluster_name == snapshot.cluster_name}
    descendant_ids = same_name_ids.intersection(lineage.cluster_ids[:lineage_index])
    # `end_index` is where the ancestor's log ended at the time of the restore, or 0 if that is unknown.
    was_written_after_restore = 0 < ancestor.end_index < point.position.index
    if target.time_ms and descendant_ids and was_written_after_restore:
        detail = (
            f"it is outside the recovery window of cluster {min(descendant_ids)}. Its ancestor kept running after the "
            f"restore. To read the ancestor's data, use {format_selector(build_id_selector(ancestor.cluster_id))}"
        )
        raise _build_window_error(rule.window.repository, target, detail)


def _resolve_in_history(scope: SearchScope, target: RecoveryTarget, database: str) -> ResolvedTarget:
    """Resolve a time, position or statement in the timelines of `scope`, and fail unless exactly one matches.

    When a cluster searches its own history for a time or a position, the newest matching timeline wins.
    """
    window = scope.rule.window
    kind = target.WhichOneof("kind")
    # A statement is looked up in all timelines. Clients choose statement ids, so a newer match may merely be reusing
    # the id of the statement that the user means.
    first_match_wins = scope.is_own and kind != "before_statement"
    matches: dict[Timeline, ResolvedTarget] = {}
    for timeline in scope.searched:
        if matches and timeline in scope.predecessors:
            break
        candidate = _resolve_in_timeline(timeline, target, database)
        if candidate is not None:
            matches[timeline] = candidate
            if first_match_wins:
                break

    if not matches:
        if kind == "before_statement":
            where = f" in database `{database}`" if database else ""
            detail = f"the archive contains no statement with this id{where}. New statements appear after a few seconds"
        else:
            detail = _describe_nearest(scope.searched, target)
        raise _build_window_error(scope.timelines[0].archive.repository, target, detail)

    timeline, point = next(iter(matches.items()))
    # A cluster that was rolled back reuses the positions of its abandoned timeline, which makes them ambiguous.
    may_be_reused_position = (
        kind == "position" and len(window.list_timelines(point.cluster_id)) > 1 and window.is_abandoned(timeline)
    )
    if len(matches) > 1 or may_be_reused_position:
        base_ids = {match: resolved.snapshot_id for match, resolved in matches.items()}
        raise scope.rule.build_choice_error(scope.timelines, base_ids)
    point.warnings.extend(_describe_cut_statements(timeline, point, database))
    return point


def _resolve_end(rule: LineageRule, timeline: Timeline, target: RecoveryTarget, selector: str) -> ResolvedTarget:
    """Resolve the target `end` to the newest restorable point of a timeline.

    A user who asks for `end` expects to lose nothing, so fail if newer data may exist: a standby took over, another
    timeline may be the current one, or the newest changes are lost or cannot be attributed to a cluster.

    `selector` is the cluster name or id that the caller asked for, if any. `target` is only used in errors.
    """
    window = rule.window
    repository = timeline.archive.repository
    if timeline.takeover is not None:
        detail = "the promoted standby has no snapshot in this repository yet, or the arguments exclude it"
        raise _build_window_error(repository, target, f"{detail}. {_describe_takeover(timeline, timeline.takeover)}")
    _check_only_timeline(rule, timeline, selector)

    reason = timeline.explain_lost_end() or _explain_hidden_end(window, timeline, selector)
    if reason:
        if timeline.bases:
            last = timeline.bases[-1]
            reason += (
                f'. The last good position is from {format_time(last.end_ms)} (`at="{last.end}"`). To restore it, run '
                f"`{format_restore_command(repository, last.snapshot, last.end)}`"
            )
        raise _build_window_error(repository, target, reason)

    last = timeline.bases[-1]
    with (
        timeline.archive.explain_damage(last.snapshot),
        closing(scan_changes(timeline.archive, last.start, last.end)) as changes,
    ):
        has_changes_after_snapshot = next(changes, None) is not None
    # Without changes, the snapshot already is the final state, and its own position needs no replay.
    position = last.end if has_changes_after_snapshot else last.start
    point = _describe_point_with_fallback(timeline, last, position, last.end_ms)
    has_archive = last.span is not None
    if not has_archive:
        point.warnings.append(f"the repository has no archived changes after snapshot {point.snapshot_id}")
    if window.damaged_manifests:
        point.warnings.append(f"the manifest of snapshot {max(window.damaged_manifests)} is damaged, and is not used")
    return point


def _check_only_timeline(rule: LineageRule, timeline: Timeline, selector: str) -> None:
    """Raise SeveralClusters if the cluster was rolled back, and `end` could also refer to another of its timelines."""
    siblings = rule.window.list_timelines(timeline.snapshots[-1].cluster_id)
    if selector:
        # Selecting a cluster means the cluster as it is now, without the timelines that it has abandoned.
        candidates = [other for other in siblings if not rule.window.is_abandoned(other)]
    else:
        candidates = [other for other in siblings if not rule.window.is_abandoned(other) or other.snapshots]
    if [candidate.id for candidate in candidates] != [timeline.id] or timeline.list_foreign_snapshots():
        raise rule.build_choice_error(siblings)


def _explain_hidden_end(window: RecoveryWindow, timeline: Timeline, selector: str) -> str:
    """Explain why the repository may contain data newer than `timeline`, or return an empty string.

    Such data would be in objects that cannot be attributed to a cluster: a snapshot with a damaged manifest, or an
    archive that has no snapshot.
    """
    last = timeline.bases[-1]
    # Snapshot ids sort by time, so turn the end of the archive into an id for the comparison.
    archive_end_id = build_snapshot_id(last.end_ms, -1) if last.span else ""
    damaged_id = max(window.damaged_manifests, default="")
    if may_be_newer(damaged_id, last.snapshot.snapshot_id) and damaged_id > archive_end_id:
        return f"the manifest of snapshot {damaged_id} is damaged, and that snapshot may be newer"

    is_selected_by_id = selector not in ("", last.snapshot.cluster_name)
    if is_selected_by_id:
        return ""
    known = window.list_timelines(*Lineage.from_manifest(last.snapshot).cluster_ids, *last.snapshot.unrelated_clusters)
    for other in window.timelines.values():
        if other in known or other.snapshots or not other.coverage.spans:
            continue
        has_wrong_times = any(candidate.list_clock_errors() for candidate in (timeline, other))
        if has_wrong_times or other.coverage.spans[-1].until_ms > last.end_ms:
            return f"the archive of cluster {other.id} has no snapshot, and may be newer"
    return ""


def _resolve_idle_time(
    timeline: Timeline, time_ms: int, live_log: tuple[str, ChangeLogStatus] | None
) -> ResolvedTarget | None:
    """Resolve a time past the end of the archive, if the live change log proves that nothing has changed since."""
    if live_log is None:
        return None
    live_timeline_id, change_log = live_log
    if live_timeline_id != timeline.id or timeline.takeover is not None or not timeline.coverage.spans:
        return None

    span = timeline.coverage.spans[-1]
    is_between_end_and_now = span.until_ms <= time_ms < change_log.time_ms
    is_fully_archived = ChangePosition.from_message(change_log.last) <= span.until
    if not (is_between_end_and_now and is_fully_archived):
        return None
    if any(gap.end_ms >= span.until_ms for gap in timeline.list_clock_errors()):
        return None  # the clocks cannot be trusted at the end of the archive
    return resolve_position(timeline, span.until, time_ms)


def _wait_for_time(timeline: Timeline, time_ms: int, on_wait: Callable[[str], None]) -> None:
    """If `time_ms` is in the past but not archived yet, poll for new change files and add them to `timeline`.

    From the repository alone, an idle cluster looks the same as a lost one. But even an idle cluster writes a file
    within MAX_IDLE_S of the previous one, so the wait stops after that time.
    """
    coverage = timeline.coverage
    archive = timeline.archive
    end_ms = coverage.spans[-1].until_ms if coverage.spans else 0
    if not end_ms <= time_ms <= clock_ms():
        return
    wait_s = MAX_IDLE_S - (clock_ms() - end_ms) / 1000
    if wait_s <= 0:
        return

    on_wait(
        f"The archive ends at {format_time(end_ms)}. Waiting up to {wait_s:.0f} s for the next change file. "
        "If the cluster is lost, use `--at end`."
    )
    deadline_s = time.monotonic() + wait_s
    while coverage.spans[-1].until_ms <= time_ms and time.monotonic() < deadline_s:
        next_number = coverage.numbers.stop
        was_extended = archive.has_file(next_number) and timeline.add_file(archive.read_file_header(next_number))
        if not was_extended:
            # This cannot use `poll_until`, because it runs without an event loop.
            time.sleep(SLOW_POLL_S)


def _resolve_in_timeline(timeline: Timeline, target: RecoveryTarget, database: str) -> ResolvedTarget | None:
    """Resolve a time, position or statement in one timeline. Return None if the timeline cannot restore it."""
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
    """Resolve a time in one timeline. Return None if it is not covered, or if the clocks were unreliable then."""
    bases = [base for base in timeline.bases if base.start_ms <= time_ms <= base.end_ms]
    if not any(period.start_ms <= time_ms <= period.end_ms for period in timeline.list_restorable_times(bases)):
        return None
    # Prefer the newest snapshot with archived changes, because unlike a lone snapshot, the archive records clock jumps.
    base = max(reversed(bases), key=lambda base: base.span is not None)
    jumps = [jump for span in timeline.coverage.spans for jump in span.clock_jumps]
    if base.span is None and any(jump.after_ms <= time_ms < jump.before_ms for jump in jumps):
        # The clocks passed this time twice, and the snapshot may date from when they were behind.
        return None
    point = _describe_point_with_fallback(timeline, base, _find_position(timeline.archive, base, time_ms), time_ms)
    if any(jump.is_certain for jump in jumps):
        point.warnings.append("the node clocks jumped within this archive, so its timestamps may differ from real time")
    return point


def _find_position(archive: Archive, base: RecoveryBase, time_ms: int) -> ChangePosition:
    """Return the position at a time, clamped to what can be restored from `base`."""
    # If the cluster was idle, the archive may start later than its first snapshot.
    if base.span is None or time_ms < base.span.after_ms:
        return base.start
    if time_ms >= base.span.until_ms:
        return base.end
    with archive.explain_damage(base.snapshot):
        return min(max(archive.find_position(time_ms), base.start), base.end)


def resolve_position(timeline: Timeline, position: ChangePosition, time_ms: int = 0) -> ResolvedTarget | None:
    """Return the point at a position, or None if a timeline cannot restore it. `time_ms` is its time, if known."""
    base = timeline.find_base(position)
    return None if base is None else _describe_point_with_fallback(timeline, base, position, time_ms)


def _describe_point_with_fallback(
    timeline: Timeline, base: RecoveryBase, position: ChangePosition, time_ms: int
) -> ResolvedTarget:
    """Like `_describe_point`, but also record the previous snapshot that can reach the position, as a fallback."""
    snapshot = base.snapshot
    earlier = [other.snapshot for other in timeline.list_joined_bases(base) if other.start < base.start]
    while earlier and position > base.start and snapshot.source.may_lack_key_owners:
        # The changes after an earlier snapshot contain the missing owners.
        snapshot = earlier.pop()
    point = _describe_point(timeline.archive, snapshot, position, time_ms)
    point.fallback_snapshot_id = earlier[-1].snapshot_id if earlier else ""
    return point


def _describe_point(archive: Archive, snapshot: Manifest, position: ChangePosition, time_ms: int = 0) -> ResolvedTarget:
    """Build the resolved target for a position. If `time_ms` is 0, look up the time of the last change up to it."""
    if position < get_snapshot_position(snapshot):
        raise InvalidRequest(detail=f"snapshot {snapshot.snapshot_id} was taken after log position {position}")
    if not time_ms:
        time_ms = snapshot.log_position.time_ms
        with archive.explain_damage(snapshot):
            for number in archive.find_files(max(position.previous(), get_snapshot_position(snapshot)), position):
                file = archive.read_file(number)
                time_ms = max(time_ms, file.header.span.after_ms)
                for change in archive.decode_changes(file):
                    if ChangePosition.from_message(change.position) <= position:
                        time_ms = max(time_ms, change.time_ms)
    return ResolvedTarget(
        snapshot_id=snapshot.snapshot_id,
        cluster_id=snapshot.cluster_id,
        position=position.to_message(),
        time_ms=time_ms,
    )


def _describe_cut_statements(timeline: Timeline, point: ResolvedTarget, database: str) -> list[str]:
    """Return a warning for each statement that wrote both before and after a point, and so is only partly included."""
    position = ChangePosition.from_message(point.position)
    selection = StatementFilter(database=database, period=HistoryPeriod(since_ms=point.time_ms, until_ms=point.time_ms))
    try:
        statements = list_statements(timeline, selection, _MAX_NAMED_STATEMENTS)
    except DamagedObject as damage:
        return [f"the point may be inside a statement. This cannot be checked, as {damage.fields['object']} is damaged"]
    return [
        f"the point is inside statement {format_statement_id(statement.statement_id)} of database "
        f"`{statement.database}`, and includes only some of its writes. To exclude the whole statement, use "
        f"`--before {format_statement_id(statement.statement_id)}`"
        for statement in statements
        if statement.first <= position < statement.last
    ]


def _describe_nearest(timelines: Sequence[Timeline], target: RecoveryTarget) -> str:
    """Build the error detail for a time or position that cannot be restored: why, and the nearest points that can."""
    # Only one of these two is set. The other is zero.
    position = ChangePosition.from_message(target.position)
    time_ms = target.time_ms

    sentences = [_explain_unrestorable(timelines, position, time_ms)]
    looks_like_unix_time = abs(position.log_index * 1000 - clock_ms()) < 365 * DAY_MS
    if looks_like_unix_time:
        sentences.append(f"If the number is a Unix time, write `@{position}`")

    boundaries = {boundary for timeline in timelines for boundary in _list_boundaries(timeline, time_ms)}
    if time_ms:
        earlier = {boundary for boundary in boundaries if boundary.time_ms <= time_ms}
    else:
        earlier = {boundary for boundary in boundaries if boundary.position < position}
    later = boundaries - earlier
    if earlier:
        sentences.append(f"The nearest point before it is {_format_boundary(max(earlier))}")
    if later:
        sentences.append(f"The nearest point after it is {_format_boundary(min(later))}")

    for timeline in timelines:
        takeover = timeline.takeover
        if takeover and (time_ms >= takeover.time_ms or position > takeover.position):
            sentences.append(_describe_takeover(timeline, takeover))
            break
    return ". ".join(sentences)


def _explain_unrestorable(timelines: Sequence[Timeline], position: ChangePosition, time_ms: int) -> str:
    """Return why a position, or a time if `time_ms` is set, cannot be restored. A gap overrides the generic reason."""
    if any(timeline.coverage.spans for timeline in timelines):
        reason = "it is outside the recovery window (see `quiesce status --help`)"
    else:
        reason = "no changes are archived. To enable archiving, see `--continuous` in `quiesce policies update --help`"

    for timeline in timelines:
        for span, gap in zip(timeline.coverage.gaps, timeline.list_gaps(), strict=True):
            if gap.start_ms <= time_ms <= gap.end_ms or span.after < position <= span.until:
                reason = (
                    f"the archive has a gap from {format_time(gap.start_ms)} to {format_time(gap.end_ms)} ({gap.gap})"
                )
        for gap in _list_clock_gaps_at(timeline, time_ms):
            reason = (
                f"from {format_time(gap.start_ms)} to {format_time(gap.end_ms)} {gap.gap}. Specify a log position, or "
                "use `--before` with a statement (see `quiesce history --help`)"
            )
    return reason


def _list_boundaries(timeline: Timeline, time_ms: int) -> list[_Boundary]:
    """Return both ends of what each base snapshot restores, and of each clock gap around `time_ms`."""
    boundaries = []
    for base in timeline.bases:
        boundaries += [_Boundary(base.start_ms, base.start), _Boundary(base.end_ms, base.end)]
    for gap in _list_clock_gaps_at(timeline, time_ms):
        for edge_ms in (gap.start_ms, gap.end_ms):
            bases = [base for base in timeline.bases if base.start_ms <= edge_ms <= base.end_ms]
            boundaries += [_Boundary(edge_ms, _find_position(timeline.archive, base, edge_ms)) for base in bases]
    return boundaries


def _list_clock_gaps_at(timeline: Timeline, time_ms: int) -> list[Period]:
    if not time_ms:
        return []
    return [gap for gap in timeline.list_clock_gaps() if gap.start_ms <= time_ms <= gap.end_ms]


def _format_boundary(boundary: _Boundary) -> str:
    return f'{format_exact_time(boundary.time_ms)} (`at="{boundary.position}"`)'


def _describe_takeover(timeline: Timeline, takeover: Takeover) -> str:
    return (
        f"Cluster {timeline.successor_id} took over from cluster {takeover.cluster_id} at "
        f"{format_time(takeover.time_ms)} (position {takeover.position}). For a later state of the old primary, "
        f"without its successor's writes, use {format_selector(build_id_selector(takeover.cluster_id))}"
    )


def _build_window_error(repository: Repository, target: RecoveryTarget, detail: str) -> QuiesceError:
    return OutsideRecoveryWindow(repository=repository.location, target=format_target(target), detail=detail)
