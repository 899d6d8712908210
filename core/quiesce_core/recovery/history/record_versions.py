"""Lists the versions of one record, by replaying its archived changes on top of snapshots."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from itertools import islice
from typing import NamedTuple

from quiesce.errors import (
    DatabaseNotInHistory,
)
from quiesce.records import RID, RawRecord, RecordKind
from quiesce.records.changes import ChangePosition
from quiesce.records.schema import Schema
from quiesce.v1.changes_pb2 import Change, ClusterChange, FieldLinks
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.history_pb2 import GetHistoryRequest, GetHistoryResponse, RecordVersion
from quiesce_core.records.display import ChangeTexts
from quiesce_core.records.lossless_json import quote_json_string
from quiesce_core.recovery.fields import FieldDifference, add_field_changes, compare_fields
from quiesce_core.recovery.versions import RecordReplay, is_link_change
from quiesce_core.repository.archive.history import (
    ChangeRange,
    ClusterHistory,
    HistoryPeriod,
    HistoryPosition,
)
from quiesce_core.repository.archive.search import (
    StatementFilter,
    list_statements,
    read_record_changes,
)
from quiesce_core.repository.archive.window import Timeline
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint, SnapshotDatabase
from quiesce_core.schema.security import find_security_classes
from quiesce_core.snapshot.manifest import Manifest

# Larger versions are returned without their body.
_MAX_BODY_BYTES = 8 << 10
# For a larger vertex, a link change is shown as archived, without comparing versions (docs/decisions/0199).
_MAX_COMPARED_VERTEX_BYTES = 1 << 10


def add_versions(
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
    database_id = find_database_id(history, selection)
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


def find_database_id(history: ClusterHistory, selection: StatementFilter) -> int:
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
        schema = Schema(Database())
        if (database := _open_database(replay.ranges[0].archive.repository, replay.snapshot, database_id)) is not None:
            check_definition(database.definition)
            schema = Schema(database.definition)
            record = next(map(RawRecord.from_proto, database.get_records([rid.parts])), None)
        follower = _RecordFollower(rid, record, schema, replay.snapshot.snapshot_id, check_definition)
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
            yield _describe_version(message, RecordVersion.EVENT_FOUND, None, record, schema)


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
        schema: the schema in that snapshot. Each version is shown in the time zone that the database had then.
        snapshot_id: the id of that snapshot, for error messages.
        check_definition: called with the database's definition after each schema change. It may raise an error.
    """

    def __init__(
        self,
        rid: RID,
        record: RawRecord | None,
        schema: Schema,
        snapshot_id: str,
        check_definition: Callable[[Database], None],
    ) -> None:
        self._check_definition = check_definition
        self._rid = rid
        self._schema = schema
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
        return _describe_transition(change, previous, self._build_visible_record(), self._schema)

    def _apply_schema_change(self, change: Change) -> RecordVersion | None:
        """Apply a change that may drop or publish the record's database or record cluster. Ignore any other change."""
        schema = change.schema
        self._check_definition(schema.definition)
        self._schema = Schema(schema.definition)
        is_dropped = schema.dropped or self._rid.cluster in schema.dropped_clusters
        is_published = schema.published or self._rid.cluster in schema.published_clusters
        if not (is_dropped or is_published):
            return None

        previous = self._build_visible_record()
        if is_dropped:
            self._replay.reset(None)
        self._awaits_publication = False
        return _describe_transition(change, previous, self._build_visible_record(), self._schema)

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


def _describe_transition(
    change: Change, previous: RawRecord | None, record: RawRecord | None, schema: Schema
) -> RecordVersion | None:
    """Return the version that a change produced, or None if the change did not affect the record."""
    if record is previous:
        return None
    if record is None:
        event = RecordVersion.EVENT_DELETED
    elif previous is None:
        event = RecordVersion.EVENT_CREATED
    else:
        event = RecordVersion.EVENT_UPDATED
    return _describe_version(_create_version_message(change), event, previous, record, schema)


def _describe_link_change(change: Change, columns: ClusterChange, row: int, replay: RecordReplay) -> RecordVersion:
    """Describe a version of a large vertex by its removed and added links. `replay` already includes the change.

    Comparing the whole vertex for each new edge would take quadratic time.
    """

    def format_links(field: FieldLinks, format_link: Callable[[str], str]) -> ChangeTexts:
        removed, added = (",".join(["…", *map(format_link, links)]) for links in (field.removed, field.added))
        return ChangeTexts(f"[{removed}]", f"[{added}]")

    message = _create_version_message(change)
    if columns.link_changes[row].previous_size <= _MAX_BODY_BYTES:
        _add_small_body(message, replay.build_record())
    message.event = RecordVersion.EVENT_UPDATED
    message.version = columns.versions[row]
    differences = [
        FieldDifference(field.name, format_links(field, quote_json_string), format_links(field, str))
        for field in columns.link_changes[row].fields
    ]
    add_field_changes(message, differences)
    return message


def _describe_version(
    message: RecordVersion,
    event: RecordVersion.Event.ValueType,
    previous: RawRecord | None,
    record: RawRecord | None,
    schema: Schema,
) -> RecordVersion:
    message.event = event
    if record is not None:
        message.version = record.version
        add_field_changes(message, compare_fields(previous, record, schema))
        _add_small_body(message, record)
    return message


def _add_small_body(message: RecordVersion, record: RawRecord | None) -> None:
    if record is not None and record.kind is RecordKind.DOCUMENT and len(record.body) <= _MAX_BODY_BYTES:
        message.body = record.body.decode(errors="replace")
