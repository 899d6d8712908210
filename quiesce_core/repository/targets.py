"""Turns a recovery target, such as a time, into a snapshot and a position. It reads no records.

A command resolves its target once, and gives the result to all nodes and attempts. See
docs/decisions/0125-a-target-becomes-one-position.md.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass

from quiesce.errors import (
    DamagedObject,
    InvalidRequest,
    LaterChangesExist,
    OutsideRecoveryWindow,
    SeveralClusters,
    UnknownSnapshot,
)
from quiesce.records.changes import ChangePosition, format_statement_id
from quiesce.records.recovery_target import format_target
from quiesce.text import format_duration, format_exact_time, format_time
from quiesce.v1.recovery_target_pb2 import RecoveryTarget, ResolvedTarget
from quiesce_core.repository.archive import Archive
from quiesce_core.repository.archive_format import ArchiveSpan
from quiesce_core.repository.archive_history import (
    StatementFilter,
    find_unique_statement,
    list_statements,
    scan_changes,
)
from quiesce_core.repository.archive_outline import (
    RecoveryRange,
    compute_window,
    get_snapshot_position,
    select_base_snapshots,
)
from quiesce_core.repository.repository import Repository
from quiesce_core.snapshot.history import Lineage, build_exact_selector, select_cluster_snapshots
from quiesce_core.snapshot.manifest import LATEST, Manifest

# If the times in a change file are further ahead of the archiver's clock, a time cannot choose a position.
MAX_CLOCK_LEAD_MS = 60_000
_MAX_NAMED_STATEMENTS = 5


def resolve_target(
    repository: Repository,
    target: RecoveryTarget,
    *,
    snapshot_id: str = LATEST,
    cluster_id: str = "",
    lineage: Lineage | None = None,
    database: str = "",
) -> ResolvedTarget:
    """Return the snapshot and the position that a target means. `RecoveryPoint` reads that state.

    Args:
        repository: has the snapshots and the archives.
        target: the target.
        snapshot_id: the snapshot to begin with. `latest`: the newest one before the target.
        cluster_id: selects clusters, as in `Repository.find_snapshot`.
        lineage: without `cluster_id`, this cluster is meant, or else its ancestors.
        database: only its statements count, for the target and for warnings. Empty: those of all databases.

    Raises:
        OutsideRecoveryWindow: the target cannot be restored. The error names the nearest points that can.
        SeveralClusters: the target has a meaning in several clusters.
        UnknownSnapshot, DamagedObject, RepositoryUnusable: there is no snapshot, or something cannot be read.
        InvalidRequest: the target is empty.
    """
    kind = target.WhichOneof("kind")
    if kind is None or (kind == "end" and not target.end):
        raise InvalidRequest(detail="the target has no time, position, statement or end")
    if snapshot_id != LATEST:
        manifests = [repository.find_snapshot(snapshot_id, cluster_id)]
        if kind == "position" and manifests[0].complete:
            # The caller has resolved its target before. The reader notices if changes are missing.
            timeline = _Timeline(Archive(repository, manifests[0].cluster_id), [], [])
            return timeline.describe(manifests[0], ChangePosition.from_message(target.position))
    else:
        # A damaged manifest might be the newest one. It cannot change the meaning of other targets.
        manifests = repository.list_snapshots(None if target.end else lambda _: None)
    lineages = _select_lineages(repository, manifests, cluster_id, lineage)
    timelines = [_read_timeline(Archive(repository, life.cluster_id), manifests) for life in lineages]
    prefers_first = lineage is not None and lineages[0].cluster_id == lineage.cluster_id
    if target.end:
        end_ms = timelines[0].ranges[-1].end_ms
        if not prefers_first and any(timeline.ranges[-1].end_ms > end_ms for timeline in timelines):
            raise _build_choice_error(repository, manifests, lineages)
        return timelines[0].resolve_end(target)
    matches: list[tuple[Lineage, _Timeline, ResolvedTarget]] = []
    for life, timeline in zip(lineages, timelines, strict=True):
        if not (prefers_first and matches) and (point := timeline.resolve(target, database)) is not None:
            matches.append((life, timeline, point))
    if not matches:
        raise _build_window_error(repository, target, _describe_nearest(timelines, target))
    if len(matches) > 1:
        raise _build_choice_error(repository, manifests, [life for life, _, _ in matches])
    [(_, timeline, point)] = matches
    point.warnings.extend(timeline.describe_cut_statements(point, database))
    return point


def check_no_later_changes(snapshot: Manifest, end: ResolvedTarget) -> None:
    """Raise LaterChangesExist if a restore of `latest` would lose changes. `end` is the end after that snapshot."""
    if ChangePosition.from_message(end.position) > get_snapshot_position(snapshot):
        raise LaterChangesExist(time=format_time(end.time_ms), snapshot_id=snapshot.snapshot_id)


def _select_lineages(
    repository: Repository, manifests: Sequence[Manifest], selector: str, own: Lineage | None
) -> list[Lineage]:
    """Return the clusters that a target may mean: one, and then its ancestors. Each has a snapshot to begin with."""
    selected = select_cluster_snapshots(manifests, selector)
    lineages = {
        cluster_id: Lineage.from_manifest(bases[-1])
        for cluster_id in sorted({manifest.cluster_id for manifest in selected})
        if (bases := select_base_snapshots(selected, cluster_id))
    }

    def list_history(youngest: Lineage) -> list[Lineage]:
        ids = (youngest.cluster_id, *(ancestor.cluster_id for ancestor in youngest.ancestors))
        return [lineages[cluster_id] for cluster_id in ids if cluster_id in lineages]

    if own is not None and not selector and (history := list_history(own)):
        return history
    if not lineages:
        text = "of all databases" + (f" of cluster {selector}" if selector else "")
        raise UnknownSnapshot(snapshot_id=text, repository=repository.location)
    history = max(map(list_history, lineages.values()), key=len)
    # A staging cluster descends from production, but does not continue it.
    if len(history) < len(lineages) or len({lineage.name for lineage in history}) > 1:
        raise _build_choice_error(repository, manifests, list(lineages.values()))
    return history


def _read_timeline(archive: Archive, manifests: Sequence[Manifest]) -> _Timeline:
    window = compute_window(archive, manifests)
    ranges, covered_ids = window.ranges, {base.snapshot_id for span in window.ranges for base in span.snapshots}
    for base in select_base_snapshots(manifests, archive.cluster_id):
        if base.snapshot_id not in covered_ids:
            position, time_ms = get_snapshot_position(base), base.log_position.time_ms
            ranges.append(RecoveryRange(position, time_ms, position, time_ms, [base]))
    return _Timeline(archive, sorted(ranges, key=lambda span: span.start), window.outline.gaps)


@dataclass(frozen=True, slots=True)
class _Timeline:
    """What one cluster can restore. A snapshot that no changes follow is a range of one position."""

    archive: Archive
    ranges: list[RecoveryRange]
    gaps: list[ArchiveSpan]

    def resolve_end(self, target: RecoveryTarget) -> ResolvedTarget:
        """Return the newest point. If no change follows the newest snapshot, its position is that of the snapshot."""
        last, repository = self.ranges[-1], self.archive.repository
        if gap := next((gap for gap in self.gaps if gap.after >= last.end or gap.until > last.end), None):
            detail = (
                f"{_describe_gap(gap)}, and no snapshot follows it. "
                f"To restore the last state before the gap, of {format_time(last.end_ms)}, use `--at {last.end}`"
            )
            raise _build_window_error(repository, target, detail)
        base = last.snapshots[-1]
        with closing(scan_changes(self.archive, get_snapshot_position(base), last.end)) as changes:
            position = get_snapshot_position(base) if next(changes, None) is None else last.end
        point = self.describe(base, position, last.end_ms)
        if last.start == last.end:
            point.warnings.append(f"the repository has no archived changes after snapshot {base.snapshot_id}")
        return point

    def resolve(self, target: RecoveryTarget, database: str) -> ResolvedTarget | None:
        """Return the point of a time, a position or a statement. None: this cluster cannot restore it."""
        if target.HasField("position"):
            return self._resolve_position(ChangePosition.from_message(target.position))
        if target.HasField("time_ms"):
            return self._resolve_time(target)
        statement = find_unique_statement(self.archive, target.before_statement, database)
        if statement is None:
            return None
        point = self._resolve_position(statement.first.previous(), statement.first_ms)
        if point is None:
            detail = f"it began at {format_time(statement.first_ms)}. " + _describe_nearest(
                [self], RecoveryTarget(position=statement.first.to_message())
            )
            raise _build_window_error(self.archive.repository, target, detail)
        return point

    def _resolve_time(self, target: RecoveryTarget) -> ResolvedTarget | None:
        time_ms = target.time_ms
        for span in reversed(self.ranges):
            if span.start_ms <= time_ms < span.idle_until_ms:
                return self.describe(span.snapshots[0], span.start, time_ms)
            # More changes with the time `end_ms` may follow.
            if span.start_ms <= time_ms < span.end_ms:
                position = min(max(self.archive.find_position(time_ms), span.start), span.end)
                self._check_clock(target, position, span)
                return self._resolve_position(position, time_ms)
            if span.start_ms == time_ms:
                return self.describe(span.snapshots[0], span.start)
        return None

    def _check_clock(self, target: RecoveryTarget, position: ChangePosition, span: RecoveryRange) -> None:
        for number in self.archive.find_files(max(position.previous(), span.start), position):
            header = self.archive.read_file(number).header
            if (lead_ms := header.span.until_ms - header.written_ms) > MAX_CLOCK_LEAD_MS:
                detail = (
                    f"the clocks of the nodes were {format_duration(lead_ms / 1000)} ahead of the archiver's then. By "
                    f"their clocks, it is log position {position}. Give a position, or use `--before` with a statement"
                )
                raise _build_window_error(self.archive.repository, target, detail)

    def _resolve_position(self, position: ChangePosition, time_ms: int = 0) -> ResolvedTarget | None:
        span = next((span for span in self.ranges if span.start <= position <= span.end), None)
        if span is None:
            return None
        base = [snapshot for snapshot in span.snapshots if get_snapshot_position(snapshot) <= position][-1]
        return self.describe(base, position, time_ms)

    def describe(self, base: Manifest, position: ChangePosition, time_ms: int = 0) -> ResolvedTarget:
        """Return a point. Without a time, it gets that of its last change."""
        if position < get_snapshot_position(base):
            raise InvalidRequest(detail=f"snapshot {base.snapshot_id} is from after log position {position}")
        if not time_ms:
            time_ms = base.log_position.time_ms
            for number in self.archive.find_files(max(position.previous(), get_snapshot_position(base)), position):
                file = self.archive.read_file(number)
                changes = self.archive.decode_changes(file)
                times = (
                    change.time_ms for change in changes if ChangePosition.from_message(change.position) <= position
                )
                time_ms = max(time_ms, file.header.span.after_ms, *times)
        return ResolvedTarget(
            snapshot_id=base.snapshot_id, cluster_id=base.cluster_id, position=position.to_message(), time_ms=time_ms
        )

    def describe_cut_statements(self, point: ResolvedTarget, database: str) -> list[str]:
        """Return a warning for each statement that has written both before and after a point."""
        position = ChangePosition.from_message(point.position)
        selection = StatementFilter(database=database, since_ms=point.time_ms, until_ms=point.time_ms)
        try:
            statements = list_statements(self.archive, selection, _MAX_NAMED_STATEMENTS)
        except DamagedObject as damage:
            return [f"the point may be inside a statement: object {damage.fields['object']} near it is damaged"]
        return [
            f"the point is inside statement {format_statement_id(statement.statement_id)} of database "
            f"`{statement.database}`, and has only some of its writes. For the state without them, use "
            f"`--before {format_statement_id(statement.statement_id)}`"
            for statement in statements
            if statement.first <= position < statement.last
        ]


def _describe_nearest(timelines: Sequence[_Timeline], target: RecoveryTarget) -> str:
    """Return why a target is in no range, and the options that choose the nearest points."""
    if target.HasField("before_statement"):
        return "the archive has no statement with this id. A new statement needs a few seconds to get there"
    ranges = [span for timeline in timelines for span in timeline.ranges]
    gaps = [gap for timeline in timelines for gap in timeline.gaps]
    is_before: Callable[[ChangePosition, int], bool] = (
        (lambda _, time_ms: time_ms <= target.time_ms)
        if target.HasField("time_ms")
        else (lambda position, _: position < ChangePosition.from_message(target.position))
    )
    inside = (gap for gap in gaps if is_before(gap.after, gap.after_ms) and not is_before(gap.until, gap.until_ms))
    if gap := next(inside, None):
        reason = _describe_gap(gap)
    elif gaps or any(span.start < span.end for span in ranges):
        reason = "it is outside the recovery window"
    else:
        reason = "no changes are archived. To turn that on, see `--continuous` in `quiesce policies update --help`"
    earlier = [(span.end_ms, span.end) for span in ranges if is_before(span.end, span.end_ms)]
    later = [(span.start_ms, span.start) for span in ranges if not is_before(span.start, span.start_ms)]
    nearest = (
        f"The nearest point {side} it is {format_exact_time(point[0])} (`--at {point[1]}`)"
        for side, point in (("before", max(earlier, default=None)), ("after", min(later, default=None)))
        if point is not None
    )
    return ". ".join((reason, *nearest))


def _describe_gap(gap: ArchiveSpan) -> str:
    return f"the archive has a gap from {format_time(gap.after_ms)} to {format_time(gap.until_ms)} ({gap.gap})"


def _build_window_error(repository: Repository, target: RecoveryTarget, detail: str) -> OutsideRecoveryWindow:
    return OutsideRecoveryWindow(repository=repository.location, target=format_target(target), detail=detail)


def _build_choice_error(
    repository: Repository, manifests: Sequence[Manifest], lineages: Sequence[Lineage]
) -> SeveralClusters:
    choices = (
        f"--cluster-id {build_exact_selector(manifests, lineage.cluster_id)} (cluster {lineage.name}, newest snapshot "
        f"{select_base_snapshots(manifests, lineage.cluster_id)[-1].snapshot_id})"
        for lineage in lineages
    )
    return SeveralClusters(repository=repository.location, clusters=", or ".join(choices))
