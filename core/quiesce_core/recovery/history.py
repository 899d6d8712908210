"""Implements `quiesce history`: lists the statements of a database, or the versions of a record, from an archive.

No running cluster is needed. Normally the coordinator calls `read_history` on behalf of a client. With
`--repository ADDRESS`, the CLI calls it directly.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import replace
from itertools import chain, islice, product
from typing import NamedTuple

from quiesce.errors import (
    ClassNotInHistory,
    DamagedObject,
    DatabaseNotInHistory,
    FileUnusable,
    InvalidRequest,
    NoArchive,
    SeveralClusters,
    UserNotInHistory,
)
from quiesce.limits import HISTORY_ENTRIES, HISTORY_NAMES, UNDO_STATEMENTS
from quiesce.records import RID, RawRecord, RecordKind
from quiesce.records.changes import ChangePosition, format_statement_ids
from quiesce.records.schema import Schema
from quiesce.text import format_time
from quiesce.v1.changes_pb2 import Change, ClusterChange
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.history_pb2 import GetHistoryRequest, GetHistoryResponse, RecordVersion, StatementSummary
from quiesce.v1.recovery_target_pb2 import RestorePoint
from quiesce_core.recovery.fields import FieldDifference, add_field_changes, compare_fields
from quiesce_core.recovery.periods import NamedState, check_period, choose_names_or_times, locate_name, resolve_period
from quiesce_core.recovery.schema.subclasses import SubclassHistory
from quiesce_core.recovery.versions import RecordReplay, is_link_change
from quiesce_core.repository.archive.archive import Archive, list_archived_timelines
from quiesce_core.repository.archive.history import (
    ChangeRange,
    ClusterHistory,
    HistoryPeriod,
    HistoryPosition,
    open_history,
)
from quiesce_core.repository.archive.lineage_rule import LineageRule
from quiesce_core.repository.archive.search import (
    ArchivedStatement,
    ChangedClass,
    StatementFilter,
    list_statements,
    read_record_changes,
    scan_history_backwards,
)
from quiesce_core.repository.archive.window import Timeline, compute_window
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.snapshots.names import SnapshotFilter, accept_any_snapshot
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint, SnapshotDatabase
from quiesce_core.repository.snapshots.users import read_user_table
from quiesce_core.schema.security import find_security_classes
from quiesce_core.snapshot.lineage import Lineage, format_selector, select_cluster_snapshots
from quiesce_core.snapshot.manifest import Manifest

_DEFAULT_LIMIT = 20
_MAX_GAP_WARNINGS = 10
# Larger versions are returned without their body.
_MAX_BODY_BYTES = 8 << 10
# For a larger vertex, a link change is shown as archived, without comparing versions (docs/decisions/0199).
_MAX_COMPARED_VERTEX_BYTES = 1 << 10


class CurrentNames(NamedTuple):
    """Whether the running cluster has the user and the class of a request's filters."""

    has_user: bool = False
    has_class: bool = False


_NO_CLUSTER = CurrentNames()


def open_only_history(repository: Repository, cluster: str) -> ClusterHistory:
    """Open a cluster's history: its own archive, preceded by the archives of the primaries that it replaced.

    For example, if standby B took over from primary A, the repository has two timelines, but only one
    history: A up to the takeover, then B. So this collects the timelines that match `cluster`, adds their
    successors, and removes the replaced ones. Exactly one must remain.

    `cluster` is a name or an id, and may be empty if the repository contains only one history. A name selects the
    newest primary. To see what a replaced primary wrote after the takeover, pass its id.

    Raises:
        NoArchive: no history matches.
        SeveralClusters: more than one history matches.
    """
    window = compute_window(repository)
    rule = LineageRule(window)
    manifests = window.manifests
    lineages = {manifest.timeline_id: Lineage.from_manifest(manifest) for manifest in manifests}
    takeovers = {timeline_id: lineage.list_takeovers() for timeline_id, lineage in lineages.items()}

    candidate_ids = set(list_archived_timelines(repository))
    if cluster in candidate_ids:
        candidate_ids = {cluster}
    elif cluster:
        candidate_ids &= {manifest.timeline_id for manifest in select_cluster_snapshots(manifests, cluster)}

    # Add the promoted standbys. Until a standby's first snapshot, only its promotion marker shows the takeover.
    for timeline_id in sorted(lineages):
        lineage = lineages[timeline_id]
        if (promotion := rule.find_end(window.get_timeline(timeline_id))) is not None:
            takeovers.setdefault(promotion.successor_id, [promotion.takeover, *lineage.list_takeovers()])
            if timeline_id in candidate_ids and cluster in ("", lineage.name):
                candidate_ids.add(promotion.successor_id)

    # A replaced primary is part of its successor's history, not an alternative to it.
    replaced_ids = {takeover.timeline_id for successor in candidate_ids for takeover in takeovers.get(successor, ())}
    candidate_ids -= replaced_ids
    if not candidate_ids:
        raise NoArchive(repository=repository.location)
    if len(candidate_ids) > 1:
        choices = ", or ".join(map(format_selector, sorted(candidate_ids)))
        raise SeveralClusters(repository=repository.location, clusters=choices)
    [timeline_id] = candidate_ids
    return open_history(Archive(repository, timeline_id), takeovers.get(timeline_id, ()), window)


def read_history(
    history: ClusterHistory,
    request: GetHistoryRequest,
    is_visible: SnapshotFilter = accept_any_snapshot,
    database_ids: Collection[int] | None = None,
    *,
    closes_security: bool = False,
    current: CurrentNames = _NO_CLUSTER,
) -> GetHistoryResponse:
    """Return the newest matching statements or, if the request specifies a record, its newest versions.

    `is_visible` is passed to `resolve_name`. With `database_ids`, other databases that had the name are left out.

    Raises:
        SecurityClassClosed: `closes_security` is set, and the record was in a security class at that time.
        InvalidRequest: the options are invalid or contradict each other, or a name belongs to another history.
        NoArchive: the repository contains no archived changes of the cluster.
        DatabaseNotInHistory: the database appears in no snapshot and in no statement.
        UserNotInHistory, ClassNotInHistory: the same for the user or the class, which is not in `current` either.
        UnknownSnapshot, AmbiguousLabel, OutsideRecoveryWindow: a name is unknown or ambiguous, or has expired.
        DamagedObject: a file is damaged, and no repository check has detected that yet.
    """
    _check_request(request)
    if not any(timeline.coverage.unbroken_spans for timeline in history.timelines):
        raise NoArchive(repository=history.repository.location)

    def locate(name: str) -> NamedState:
        state = locate_name(history, name, is_visible)
        if state is None:
            raise InvalidRequest(detail=f"`{name}` is not a part of this cluster's history. Pass a time instead")
        return state

    choose_names_or_times(history, request, is_visible)
    period = resolve_period(request, locate)
    response = GetHistoryResponse(
        warnings=describe_gaps(history, period),
        since_position=None if period.after is None else history.encode_position(period.after),
        until_position=None if period.until is None else history.encode_position(period.until),
    )
    if history.ends_at_promotion:
        response.warnings.append(
            "The writes since the promotion are not in this repository yet. The new primary will archive them once "
            "you update its policy with `--resume`."
        )
    limit = request.limit or _DEFAULT_LIMIT
    selection = StatementFilter(database=request.database, database_ids=database_ids, period=period)
    if request.HasField("record"):
        _add_versions(response, history, request, selection, limit, closes_security=closes_security)
    else:
        _add_statements(response, history, request, selection, limit)
    if not (response.statements or response.versions):
        _check_filter_names(history, request, selection, current)
    return response


def _check_filter_names(
    history: ClusterHistory, request: GetHistoryRequest, selection: StatementFilter, current: CurrentNames
) -> None:
    """Raise an error for a user or a class that never existed, so that a misspelt name does not look like idleness."""
    location = history.repository.location
    if request.user and not (current.has_user or _has_user(history, request.user)):
        raise UserNotInHistory(user=request.user, repository=location)
    if request.class_name and not current.has_class:
        subclasses = SubclassHistory(history, request.class_name)
        if not any(map(subclasses.ever_existed, _iterate_database_ids(history, selection))):
            raise ClassNotInHistory(class_name=request.class_name, database=request.database, repository=location)


def _has_user(history: ClusterHistory, name: str) -> bool:
    """Return whether a snapshot contains a user, or the archive shows a change by or to that user."""
    snapshots = [snapshot for timeline in history.timelines for snapshot in timeline.snapshots]
    by_user_table = {snapshot.user_table.digest: snapshot for snapshot in snapshots if snapshot.user_table}
    for snapshot in reversed(by_user_table.values()):
        # A user table that cannot be read must not keep the history from being read.
        with suppress(DamagedObject, FileUnusable):
            if any(account.user.name == name for account in read_user_table(history.repository, snapshot)):
                return True
    with closing(scan_history_backwards(history)) as changes:
        return any(name in (change.user, change.account.name) for _, change in changes)


def _iterate_database_ids(history: ClusterHistory, selection: StatementFilter) -> Iterator[int]:
    """Yield the id of each selected database that has had the name. The archive is read only after the snapshots."""
    snapshots = [snapshot for timeline in history.timelines for snapshot in timeline.snapshots]
    in_snapshots = ((database.name, database.id) for snapshot in reversed(snapshots) for database in snapshot.databases)
    seen_ids: set[int] = set()
    with closing(scan_history_backwards(history)) as changes:
        for name, database_id in chain(in_snapshots, ((change.database, change.database_id) for _, change in changes)):
            if name == selection.database and selection.includes_id(database_id) and database_id not in seen_ids:
                seen_ids.add(database_id)
                yield database_id


def _add_versions(
    response: GetHistoryResponse,
    history: ClusterHistory,
    request: GetHistoryRequest,
    selection: StatementFilter,
    limit: int,
    *,
    closes_security: bool,
) -> None:
    """Add the newest `limit` versions of the requested record to the response."""
    period = selection.period
    database_id = _find_database_id(history, selection)
    replays = _list_replays(history)

    def check_definition(definition: Database) -> None:
        if closes_security:
            find_security_classes(Schema(definition)).check_cluster(request.record.cluster)

    newest = _iterate_versions(replays, request, period, database_id, limit + 1, check_definition)
    versions = list(islice(newest, limit + 1))
    response.versions.extend(versions[:limit])
    response.more = len(versions) > limit
    if not _reaches_end(replays, history.timelines[-1]):
        response.warnings.append("The newest versions may be missing, because their base snapshot is not finished.")


def _add_statements(
    response: GetHistoryResponse,
    history: ClusterHistory,
    request: GetHistoryRequest,
    selection: StatementFilter,
    limit: int,
) -> None:
    """Add the newest `limit` matching statements to the response, and the restore points between them."""
    period = selection.period
    request_filter = replace(
        selection,
        user=request.user,
        class_name=request.class_name,
        list_subclasses=SubclassHistory(history, request.class_name).list_names if request.class_name else None,
        min_records=request.min_records,
    )
    # Fetch one extra statement to find out whether there are more.
    statements = list_statements(history, request_filter, limit + 1)
    if not statements:
        # This raises an error for an unknown database, so that a misspelt name does not look like an idle database.
        _find_database_id(history, replace(selection, period=HistoryPeriod()))
    listed_statements = statements[:limit]
    response.statements.extend(map(_explain_statement, listed_statements))
    response.more = len(statements) > limit

    # If older statements are left out, so are the restore points between them.
    oldest = min(statement.begin for statement in listed_statements).previous() if response.more else None
    response.restore_points.extend(islice(_iterate_restore_points(history, period, oldest), limit))


def _iterate_restore_points(
    history: ClusterHistory, period: HistoryPeriod, oldest: HistoryPosition | None
) -> Iterator[RestorePoint]:
    """Yield the restore points of a period, including those at its ends, from the newest back to `oldest`, if set."""
    for index, timeline in reversed(list(enumerate(history.timelines))):
        for point in reversed(timeline.list_restore_points()):
            position = HistoryPosition(index, point.position)
            if oldest is not None and position < oldest:
                return
            if position == period.after or period.contains(position, point.time_ms):
                yield timeline.describe_restore_point(point)


def _check_request(request: GetHistoryRequest) -> None:
    if not request.database:
        raise InvalidRequest(detail="the database name is missing")
    if request.limit > HISTORY_ENTRIES:
        raise InvalidRequest(detail=f"the limit must be at most {HISTORY_ENTRIES:,}, but is {request.limit:,}")
    check_period(request)
    if request.HasField("record") and (request.class_name or request.min_records):
        raise InvalidRequest(
            detail="`class_name=` and `min_records=` filter statements, so they do not apply to `record=`"
        )


def describe_gaps(history: ClusterHistory, period: HistoryPeriod) -> list[str]:
    """Return warnings about the times within a period that the archive does not cover."""
    warnings = [
        f"The changes from {format_time(gap.after_ms)} to {format_time(gap.until_ms)} are missing: {gap.gap}."
        for gap in history.list_gaps()
        if gap.until_ms >= period.since_ms and (period.until_ms is None or gap.after_ms <= period.until_ms)
    ][-_MAX_GAP_WARNINGS:]
    starts_ms = (span.after_ms for timeline in history.timelines for span in timeline.coverage.unbroken_spans)
    start_ms = next(starts_ms, 0)
    earliest_requested_ms = period.since_ms or period.until_ms
    if earliest_requested_ms and earliest_requested_ms < start_ms:
        warnings.insert(0, f"The archive begins at {format_time(start_ms)}.")
    return warnings


def _explain_statement(statement: ArchivedStatement) -> StatementSummary:
    """Return a statement's summary, including the details that only readers of the database may see."""
    summary = summarize_statement(statement)
    # Unary `+` removes zero counts: the dropped classes, whose records are not counted.
    largest_classes = (+statement.classes).most_common(HISTORY_NAMES)
    classes = {name: statement.class_details[name] for name, _ in largest_classes}
    more = "…" if len(statement.class_details) > len(classes) else ""
    summary.description = "; ".join(filter(None, (statement.schema_description, *_describe_classes(classes), more)))
    if statement.undoes:
        summary.description = f"undo of {format_statement_ids(statement.undoes)}: {summary.description}"
    elif statement.undoes_period:
        summary.description = f"undo of more than {UNDO_STATEMENTS:,} statements: {summary.description}"
    summary.fields.extend(f"{name}.{field}" for name, changed in classes.items() for field in changed.fields)
    return summary


def _describe_classes(classes: dict[str, ChangedClass]) -> Iterator[str]:
    """Yield phrases such as `deleted 3 Person` or `updated 2 Person (name, age)` for a statement's changes.

    Edges, and neighbours (vertices in which only edge fields changed), are labelled as such, because the count that
    SQL reports does not include them.
    """
    # The archive does not mark edge classes. Infer them: a vertex lists its edges of class X in `in_X` and `out_X`.
    class_by_edge_field = {}
    for name in filter(None, classes):
        label = "" if name == "E" else name
        class_by_edge_field[f"in_{label}"] = name
        class_by_edge_field[f"out_{label}"] = name
    edge_classes = {class_by_edge_field.get(field) for changed in classes.values() for field in changed.fields}

    names_with_edges_last = sorted(classes, key=lambda name: name in edge_classes)
    for action, name in product(("deleted", "created", "updated"), names_with_edges_last):
        count = getattr(classes[name], action)
        if not count:
            continue
        if action == "updated":
            remark = _describe_updated_fields(classes[name], edge_fields=set(class_by_edge_field))
        else:
            remark = "edges" if name in edge_classes else ""
        phrase = f"{action} {count:,} {name or 'without class'}"
        yield f"{phrase} ({remark})" if remark else phrase


def _describe_updated_fields(changed: ChangedClass, edge_fields: set[str]) -> str:
    names = list(changed.fields)
    if changed.may_have_more_fields:
        names.append("…")
    description = ", ".join(names)
    if changed.fields and edge_fields.issuperset(changed.fields):
        return f"neighbours: {description}"
    return description


def summarize_statement(statement: ArchivedStatement) -> StatementSummary:
    """Convert a statement to a protobuf summary, without its description and field names."""
    names = [name for name, _ in statement.classes.most_common() if name]
    return StatementSummary(
        id=statement.statement_id,
        user=statement.user,
        database=statement.database,
        first=statement.first.to_message(),
        last=statement.last.to_message(),
        first_ms=statement.first_ms,
        last_ms=statement.last_ms,
        created=statement.created,
        updated=statement.updated,
        deleted=statement.deleted,
        classes=names[:HISTORY_NAMES],
        more_classes=len(names[HISTORY_NAMES:]),
        changes_schema=statement.changes_schema,
        drops_records=statement.drops_records,
        irreversible=statement.is_irreversible,
    )


def _find_database_id(history: ClusterHistory, selection: StatementFilter) -> int:
    """Return the id of the last selected database that had the name, up to the end of the period.

    Raises:
        DatabaseNotInHistory: the name appears in no snapshot and in no statement.
    """
    name = selection.database
    period = selection.period
    replays = _list_replays(history)
    earlier = [replay for replay in replays if not period.ends_before(replay.start, replay.start_ms)]
    # Only the end of the period matters, because the database may have been idle during it.
    search_period = HistoryPeriod(until_ms=period.until_ms, until=period.until)
    database_id = None
    for replay in earlier or replays[:1]:
        for database in replay.snapshot.databases:
            if database.name == name and selection.includes_id(database.id):
                search_period = replace(search_period, after=replay.start)
                database_id = database.id

    # The database may have been created or replaced after that snapshot, so the newest statement takes precedence.
    for statement in list_statements(history, replace(selection, period=search_period), limit=1):
        database_id = statement.database_id
    if database_id is None:
        raise DatabaseNotInHistory(database=name, repository=history.repository.location)
    return database_id


class _Replay(NamedTuple):
    """A snapshot, and the changes that follow it up to the next snapshot or gap."""

    snapshot: Manifest
    # The position of the snapshot.
    start: HistoryPosition
    # One range for each timeline, beginning with the snapshot's timeline.
    ranges: list[ChangeRange]
    # Whether the previous replay leads up to this snapshot without a gap.
    is_continuation: bool

    @property
    def start_ms(self) -> int:
        return self.snapshot.log_position.time_ms


def _list_replays(history: ClusterHistory) -> list[_Replay]:
    """Split a history into replays, oldest first: each is a snapshot plus the changes up to the next snapshot or gap.

    Record versions can be reconstructed only within these replays, because a change needs a record to apply to.
    For example, with snapshots S1 to S3:

        S1 --a-- S2 --b-- (gap) --c-- S3 --d--    gives    S1+a, S2+b, S3+d

    Only S2+b is a "continuation", because S2 is in the same span as the replay before it. A replay can cross a
    takeover.
    """
    replays: list[_Replay] = []
    continues_across_takeover = False
    for index, timeline in enumerate(history.timelines):
        bases = [base for base in timeline.bases if base.span]
        previous_span = None
        if continues_across_takeover and not timeline.coverage.spans[0].gap:
            # Until its first snapshot, a promoted standby's changes build on the old primary's last snapshot.
            first_span = timeline.coverage.spans[0]
            snapshot_positions = [base.start for base in bases]
            until = min(first_span.until, timeline.takeover_position or first_span.until, *snapshot_positions)
            replays[-1].ranges.append(ChangeRange(timeline.archive, first_span.after, until))
            previous_span = first_span

        for base in bases:
            changes = ChangeRange(timeline.archive, base.start, base.end)
            is_continuation = base.span == previous_span
            start = HistoryPosition(index, base.start)
            replays.append(_Replay(base.snapshot, start, [changes], is_continuation=is_continuation))
            previous_span = base.span
        continues_across_takeover = _reaches_end(replays, timeline) and history.find_gap_after(index) is None
    return replays


def _reaches_end(replays: list[_Replay], timeline: Timeline) -> bool:
    """Return whether the last replay includes the newest changes of a timeline."""
    if not replays:
        return False
    last = replays[-1].ranges[-1]
    if last.archive is not timeline.archive:
        return False
    return last.until == (timeline.takeover_position or timeline.coverage.unbroken_spans[-1].until)


def _iterate_versions(
    replays: list[_Replay],
    request: GetHistoryRequest,
    period: HistoryPeriod,
    database_id: int,
    limit: int,
    check_definition: Callable[[Database], None],
) -> Iterator[RecordVersion]:
    """Yield the versions of `request.record` that match the requested period and user, newest first.

    Each replay (a snapshot and the changes after it) must be applied forwards, so its last `limit` versions are
    buffered and then reversed. Older replays are read only if the caller keeps iterating. `check_definition` receives
    every definition that the database had in a replay, before any of that replay's versions is yielded.
    """
    rid = RID.from_proto(request.record)
    for replay in reversed(replays):
        if period.ends_before(replay.start, replay.start_ms):
            continue
        record = None
        if (database := _open_database(replay.ranges[0].archive.repository, replay.snapshot, database_id)) is not None:
            check_definition(database.definition)
            record = next(map(RawRecord.from_proto, database.get_records([rid.parts])), None)
        follower = _RecordFollower(rid, record, replay.snapshot.snapshot_id, check_definition)
        versions: deque[RecordVersion] = deque(maxlen=limit)
        for index, change_range in enumerate(replay.ranges, replay.start.timeline_index):
            for version in follower.iterate_versions(read_record_changes([change_range], database_id, [rid.parts])):
                position = HistoryPosition(index, ChangePosition.from_message(version.position))
                if period.contains(position, version.time_ms) and request.user in ("", version.user):
                    versions.append(version)
        yield from reversed(versions)

        if period.begins_after(replay.start, replay.start_ms):
            return
        if record is not None and not replay.is_continuation and not request.user:
            # No earlier replay leads up to this snapshot, so the write that produced its version is unknown. Report
            # that version as "found". Its author is unknown too, so it never matches a user filter.
            message = RecordVersion(position=replay.start.position.to_message(), time_ms=replay.start_ms)
            yield _describe_version(message, RecordVersion.EVENT_FOUND, None, record)


def _open_database(repository: Repository, snapshot: Manifest, database_id: int) -> SnapshotDatabase | None:
    for database in snapshot.databases:
        if database.id == database_id:
            return RecoveryPoint(repository, snapshot, is_pinned=False).open_database(database.name)
    return None


class _RecordFollower:
    """Applies archived changes to one record, and describes each version that clients could see.

    Clients do not see every write. An import or a recovery first loads its records into a hidden database or record
    cluster, and then publishes them all with one schema change. For clients, that change creates the record.

    Args:
        rid: the id of the record.
        record: its state in the snapshot that the changes follow, or None if it did not exist.
        snapshot_id: the id of that snapshot, for error messages.
        check_definition: called with the database's definition after each schema change. It may raise an error.
    """

    def __init__(
        self, rid: RID, record: RawRecord | None, snapshot_id: str, check_definition: Callable[[Database], None]
    ) -> None:
        self._check_definition = check_definition
        self._rid = rid
        self._replay = RecordReplay(record, snapshot_id)
        self._awaits_publication = False

    def iterate_versions(self, changes: Iterable[Change]) -> Iterator[RecordVersion]:
        """Apply the changes in order, and yield the visible versions, oldest first."""
        for change in changes:
            columns, row = _find_row(change, self._rid)
            version = self._apply_schema_change(change) if columns is None else self._apply_write(change, columns, row)
            if version is not None:
                yield version

    def _apply_write(self, change: Change, columns: ClusterChange, row: int) -> RecordVersion | None:
        """Apply a change that writes the record. Return the new version, or None if clients see no difference."""
        if change.hidden or columns.hidden:
            self._replay.apply_row(columns, row)
            self._awaits_publication = True
            return None
        if _relinks_large_vertex(columns, row):
            # Only the links changed, and the vertex is too large to rebuild and compare for every such change.
            self._replay.apply_row(columns, row)
            return _describe_link_change(change, columns, row, self._replay)

        previous = self._build_visible_record()
        self._replay.apply_row(columns, row)
        self._awaits_publication = False
        return _describe_transition(change, previous, self._build_visible_record())

    def _apply_schema_change(self, change: Change) -> RecordVersion | None:
        """Apply a change that may drop or publish the record's database or record cluster. Ignore any other change."""
        schema = change.schema
        self._check_definition(schema.definition)
        is_dropped = schema.dropped or self._rid.cluster in schema.dropped_clusters
        is_published = schema.published or self._rid.cluster in schema.published_clusters
        if not (is_dropped or is_published):
            return None

        previous = self._build_visible_record()
        if is_dropped:
            self._replay.reset(None)
        self._awaits_publication = False
        return _describe_transition(change, previous, self._build_visible_record())

    def _build_visible_record(self) -> RawRecord | None:
        """Return the record that a client would read now, or None if it would find no record."""
        return None if self._awaits_publication else self._replay.build_record()


def _find_row(change: Change, rid: RID) -> tuple[ClusterChange | None, int]:
    """Return the columns and the row number of a record in a change, or `(None, 0)` if it is not in the change."""
    for columns in change.clusters:
        if columns.cluster == rid.cluster and rid.position in columns.positions:
            return columns, list(columns.positions).index(rid.position)
    return None, 0


def _relinks_large_vertex(columns: ClusterChange, row: int) -> bool:
    return is_link_change(columns, row) and columns.link_changes[row].previous_size > _MAX_COMPARED_VERTEX_BYTES


def _create_version_message(change: Change) -> RecordVersion:
    return RecordVersion(
        position=change.position, time_ms=change.time_ms, statement_id=change.statement_id, user=change.user
    )


def _describe_transition(change: Change, previous: RawRecord | None, record: RawRecord | None) -> RecordVersion | None:
    """Return the version that a change produced, or None if the change did not affect the record."""
    if record is previous:
        return None
    if record is None:
        event = RecordVersion.EVENT_DELETED
    elif previous is None:
        event = RecordVersion.EVENT_CREATED
    else:
        event = RecordVersion.EVENT_UPDATED
    return _describe_version(_create_version_message(change), event, previous, record)


def _describe_link_change(change: Change, columns: ClusterChange, row: int, replay: RecordReplay) -> RecordVersion:
    """Describe a version of a large vertex by its removed and added links. `replay` already includes the change.

    Comparing the whole vertex for each new edge would take quadratic time.
    """

    def format_links(links: Iterable[str]) -> bytes:
        return ("[…" + "".join(f',"{link}"' for link in links) + "]").encode()

    message = _create_version_message(change)
    if columns.link_changes[row].previous_size <= _MAX_BODY_BYTES:
        _add_small_body(message, replay.build_record())
    message.event = RecordVersion.EVENT_UPDATED
    message.version = columns.versions[row]
    differences = [
        FieldDifference(field.name, format_links(field.removed), format_links(field.added))
        for field in columns.link_changes[row].fields
    ]
    add_field_changes(message, differences)
    return message


def _describe_version(
    message: RecordVersion, event: RecordVersion.Event.ValueType, previous: RawRecord | None, record: RawRecord | None
) -> RecordVersion:
    message.event = event
    if record is not None:
        message.version = record.version
        add_field_changes(message, compare_fields(previous, record))
        _add_small_body(message, record)
    return message


def _add_small_body(message: RecordVersion, record: RawRecord | None) -> None:
    if record is not None and record.kind is RecordKind.DOCUMENT and len(record.body) <= _MAX_BODY_BYTES:
        message.body = record.body.decode(errors="replace")
