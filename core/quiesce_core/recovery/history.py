"""Answers `quiesce history` from an archive: the statements of a database, or the versions of a record.

It needs no cluster. The coordinator runs it for its callers, and the command runs it for `--repository ADDRESS`.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice, product
from typing import NamedTuple

from quiesce import reasons
from quiesce.errors import InvalidRequest
from quiesce.limits import HISTORY_ENTRIES, HISTORY_NAMES
from quiesce.records import RID, RawRecord, RecordKind
from quiesce.records.changes import format_statement_ids
from quiesce.text import format_time
from quiesce.v1.changes_pb2 import Change, ClusterChange
from quiesce.v1.history_pb2 import GetHistoryRequest, GetHistoryResponse, RecordVersion, StatementSummary
from quiesce_core.recovery.fields import FieldDifference, add_field_changes, compare_fields
from quiesce_core.recovery.versions import RecordReplay, is_link_change
from quiesce_core.repository.archive.archive import Archive, list_archived_timelines
from quiesce_core.repository.archive.chain import ArchiveChain, ChangeRange, Generation, open_chain
from quiesce_core.repository.archive.history import (
    ArchivedStatement,
    ChangedClass,
    StatementFilter,
    list_statements,
    read_record_changes,
)
from quiesce_core.repository.archive.lineage_rule import LineageRule
from quiesce_core.repository.archive.window import compute_window
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.snapshot.lineage import Lineage, select_cluster_snapshots
from quiesce_core.snapshot.manifest import Manifest

_DEFAULT_LIMIT = 20
_NAMED_GAPS = 10
_MAX_BODY_BYTES = 8 << 10
_MAX_COMPARED_VERTEX_BYTES = 1 << 10


def open_only_chain(repository: Repository, cluster: str) -> ArchiveChain:
    """Return the history of a cluster, given by its name or id. Empty: the only history in the repository.

    A name means the newest primary. Only its id shows what a replaced primary has written after the takeover.

    Raises:
        NoArchive, SeveralClusters: there is none, or there are several.
    """
    window = compute_window(repository)
    rule = LineageRule(window)
    manifests = window.manifests
    lineages = {manifest.timeline_id: Lineage.from_manifest(manifest) for manifest in manifests}
    takeovers = {timeline_id: lineage.list_takeovers() for timeline_id, lineage in lineages.items()}
    ids = set(list_archived_timelines(repository))
    if cluster in ids:
        ids = {cluster}
    elif cluster:
        ids &= {manifest.timeline_id for manifest in select_cluster_snapshots(manifests, cluster)}
    # Before the first snapshot of a promoted standby, only its marker shows the takeover.
    for timeline_id in sorted(lineages):
        lineage = lineages[timeline_id]
        if (end := rule.find_end(window.get_timeline(timeline_id))) is not None:
            takeovers.setdefault(end.successor_id, [end.takeover, *lineage.list_takeovers()])
            if timeline_id in ids and cluster in ("", lineage.name):
                ids.add(end.successor_id)
    ids -= {takeover.timeline_id for timeline_id in ids for takeover in takeovers.get(timeline_id, ())}
    if not ids:
        raise reasons.no_archive(repository=repository.location)
    if len(ids) > 1:
        choices = ", or ".join(f"--source-cluster {timeline_id}" for timeline_id in sorted(ids))
        raise reasons.several_clusters(repository=repository.location, clusters=choices)
    [timeline_id] = ids
    return open_chain(Archive(repository, timeline_id), takeovers.get(timeline_id, ()), window)


def read_history(chain: ArchiveChain, request: GetHistoryRequest, search_s: float = math.inf) -> GetHistoryResponse:
    """Return the newest statements or versions that a request selects.

    A search for statements ends after `search_s` seconds, with what it has found and a warning.

    Raises:
        InvalidRequest: the request contradicts itself.
        NoArchive: the repository has no changes of the cluster.
        DatabaseNotInHistory: no snapshot and no statement has the database.
        DamagedObject: a file is damaged, and no check has found that yet.
    """

    def is_time_over(reached_ms: int) -> bool:
        if is_over := time.monotonic() > deadline_s:
            response.warnings.append(
                f"The search took long, and went back only to {format_time(reached_ms)}. Use --until for earlier times."
            )
        return is_over

    _check_request(request)
    deadline_s = time.monotonic() + search_s
    if not any(generation.timeline.outline.ranges for generation in chain.generations):
        raise reasons.no_archive(repository=chain.repository.location)
    limit = request.limit or _DEFAULT_LIMIT
    response = GetHistoryResponse(warnings=describe_gaps(chain, request))
    if chain.ends_at_promotion:
        response.warnings.append(
            "The writes since the promotion are not in this repository yet. The new primary archives them after "
            "you have updated its policy with `--resume`."
        )
    selection = StatementFilter(
        request.database,
        request.user,
        request.class_name,
        request.since_ms,
        request.until_ms or None,
        request.min_records,
    )
    if request.HasField("record"):
        database_id = _find_database_id(chain, request)
        replays = _list_replays(chain)
        versions = list(islice(_iterate_versions(replays, request, database_id, limit + 1), limit + 1))
        response.versions.extend(versions[:limit])
        response.more = len(versions) > limit
        if not _reaches_end(replays, chain.generations[-1]):
            response.warnings.append("The newest versions may be missing, because their snapshot is not finished.")
    elif statements := list_statements(chain, selection, limit + 1, is_time_over):
        response.statements.extend(map(_explain_statement, statements[:limit]))
        response.more = len(statements) > limit
    else:
        # A misspelt name must not look like a quiet database.
        _find_database_id(chain, GetHistoryRequest(database=request.database))
    return response


def _check_request(request: GetHistoryRequest) -> None:
    if not request.database:
        raise InvalidRequest(detail="the database name is missing")
    if request.limit > HISTORY_ENTRIES:
        raise InvalidRequest(detail=f"the limit is {request.limit:,}, and can be at most {HISTORY_ENTRIES:,}")
    if 0 < request.until_ms < request.since_ms:
        raise InvalidRequest(detail="--since is later than --until")
    if request.HasField("record") and (request.class_name or request.min_records):
        raise InvalidRequest(detail="--class and --min-records select statements, so they do not apply to --record")


def describe_gaps(chain: ArchiveChain, request: GetHistoryRequest) -> list[str]:
    """Return a sentence for each time of a request whose changes the archive lacks."""
    warnings = [
        f"The changes from {format_time(gap.after_ms)} to {format_time(gap.until_ms)} are missing: {gap.gap}."
        for gap in chain.list_gaps()
        if gap.until_ms >= request.since_ms and not 0 < request.until_ms < gap.after_ms
    ][-_NAMED_GAPS:]
    starts_ms = (span.after_ms for generation in chain.generations for span in generation.timeline.outline.ranges)
    start_ms = next(starts_ms, 0)
    if 0 < (request.since_ms or request.until_ms) < start_ms:
        warnings.insert(0, f"The archive begins at {format_time(start_ms)}.")
    return warnings


def _explain_statement(statement: ArchivedStatement) -> StatementSummary:
    """Return a summary with the details that only a reader of the database may see."""
    summary = summarize_statement(statement)
    # `+` leaves out the dropped classes, whose records are not counted.
    classes = {name: statement.class_details[name] for name, _ in (+statement.classes).most_common(HISTORY_NAMES)}
    more = "…" if len(statement.class_details) > len(classes) else ""
    summary.description = "; ".join(filter(None, (statement.schema_description, *_describe_classes(classes), more)))
    if statement.undoes:
        summary.description = f"undo of {format_statement_ids(statement.undoes)}: {summary.description}"
    summary.fields.extend(f"{name}.{field}" for name, changed in classes.items() for field in changed.fields)
    return summary


def _describe_classes(classes: dict[str, ChangedClass]) -> Iterator[str]:
    """Yield texts such as `deleted 3 Person`. Edges and neighbours are marked, because SQL does not count them."""
    # A change does not say which classes are edges. But a vertex lists the edges of class X in `in_X` and `out_X`.
    edge_fields = {f"{side}_{'' if name == 'E' else name}": name for name in classes if name for side in ("in", "out")}
    edge_classes = {edge_fields.get(field) for changed in classes.values() for field in changed.fields}
    for action, name in product(("deleted", "created", "updated"), sorted(classes, key=edge_classes.__contains__)):
        changed = classes[name]
        remark = "edges" if name in edge_classes else ""
        if action == "updated":
            remark = ", ".join([*changed.fields, *["…"] * changed.may_have_more_fields])
            if changed.fields and edge_fields.keys() >= set(changed.fields):
                remark = f"neighbours: {remark}"
        if count := getattr(changed, action):
            yield f"{action} {count:,} {name or 'without class'}" + (f" ({remark})" if remark else "")


def summarize_statement(statement: ArchivedStatement) -> StatementSummary:
    """Return a statement as a message."""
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
    )


def _find_database_id(chain: ArchiveChain, request: GetHistoryRequest) -> int:
    """Return the id of the last database that had the name, up to the request's time."""
    snapshots = [part.snapshot for generation in chain.generations for part in generation.timeline.ranges if part.span]
    earlier = [snapshot for snapshot in snapshots if not 0 < request.until_ms < snapshot.log_position.time_ms]
    since_ms = 0
    database_id = None
    for snapshot in earlier or snapshots[:1]:
        for database in snapshot.databases:
            if database.name == request.database:
                since_ms = snapshot.log_position.time_ms
                database_id = database.id
    selection = StatementFilter(request.database, since_ms=since_ms, until_ms=request.until_ms or None)
    for statement in list_statements(chain, selection, 1):
        database_id = statement.database_id
    if database_id is None:
        raise reasons.database_not_in_history(database=request.database, repository=chain.repository.location)
    return database_id


class _Replay(NamedTuple):
    """A snapshot, and the changes up to the next snapshot or gap. `is_continuation`: an earlier replay leads to it."""

    snapshot: Manifest
    ranges: list[ChangeRange]
    is_continuation: bool


def _list_replays(chain: ArchiveChain) -> list[_Replay]:
    """Return the parts of a history in which the versions of records are known, the oldest first."""
    replays: list[_Replay] = []
    is_joined = False
    for number, generation in enumerate(chain.generations):
        timeline = generation.timeline
        parts = [part for part in timeline.ranges if part.span]
        previous_span = None
        if is_joined and not (first_span := timeline.outline.spans[0]).gap:
            # Up to its first snapshot, a promoted standby continues the last snapshot of the old primary.
            until = min(first_span.until, generation.end or first_span.until, *(part.start for part in parts))
            replays[-1].ranges.append(ChangeRange(timeline.archive, first_span.after, until))
            previous_span = first_span
        for part in parts:
            changes = ChangeRange(timeline.archive, part.start, part.end)
            replays.append(_Replay(part.snapshot, [changes], is_continuation=part.span == previous_span))
            previous_span = part.span
        is_joined = _reaches_end(replays, generation) and chain.find_gap_after(number) is None
    return replays


def _reaches_end(replays: list[_Replay], generation: Generation) -> bool:
    """Return whether the last replay has the newest changes of a generation."""
    if not replays or (last := replays[-1].ranges[-1]).archive is not generation.timeline.archive:
        return False
    return last.until == (generation.end or generation.timeline.outline.ranges[-1].until)


def _iterate_versions(
    replays: list[_Replay], request: GetHistoryRequest, database_id: int, limit: int
) -> Iterator[RecordVersion]:
    """Yield the selected versions of a record, the newest first. It reads only the ranges that it needs."""

    def is_selected(version: RecordVersion) -> bool:
        is_in_time = version.time_ms >= request.since_ms and not 0 < request.until_ms < version.time_ms
        return is_in_time and request.user in ("", version.user)

    rid = RID.from_proto(request.record)
    for snapshot, ranges, is_continuation in reversed(replays):
        archive, position, _ = ranges[0]
        if 0 < request.until_ms < snapshot.log_position.time_ms:
            continue
        record = _read_snapshot_record(archive.repository, snapshot, database_id, rid)
        changes = read_record_changes(ranges, database_id, [rid.parts])
        versions = _follow_record(rid, record, changes, snapshot.snapshot_id)
        yield from reversed(deque(filter(is_selected, versions), maxlen=limit))
        if snapshot.log_position.time_ms < request.since_ms:
            return
        if record is not None and not is_continuation and not request.user:
            message = RecordVersion(position=position.to_message(), time_ms=snapshot.log_position.time_ms)
            yield _describe_version(message, RecordVersion.EVENT_FOUND, None, record)


def _read_snapshot_record(repository: Repository, snapshot: Manifest, database_id: int, rid: RID) -> RawRecord | None:
    for database in snapshot.databases:
        if database.id == database_id:
            opened = RecoveryPoint(repository, snapshot, is_pinned=False).open_database(database.name)
            return next(map(RawRecord.from_proto, opened.get_records([rid.parts])), None)
    return None


def _follow_record(
    rid: RID, record: RawRecord | None, changes: Iterator[Change], snapshot_id: str
) -> Iterator[RecordVersion]:
    """Yield the versions after `record`. A record that an import or a recovery fills appears with its publication."""
    replay = RecordReplay(record, snapshot_id)
    is_hidden = False
    for change in changes:
        message = RecordVersion(
            position=change.position, time_ms=change.time_ms, statement_id=change.statement_id, user=change.user
        )
        columns, row = _find_row(change, rid)
        if columns is not None and (change.hidden or columns.hidden):
            replay.apply_row(columns, row)
            is_hidden = True
            continue
        if columns is not None and _relinks_large_vertex(columns, row):
            replay.apply_row(columns, row)
            if columns.link_changes[row].previous_size <= _MAX_BODY_BYTES:
                _add_small_body(message, replay.build_record())
            yield _describe_link_change(message, columns, row)
            continue
        previous = None if is_hidden else replay.build_record()
        if columns is not None:
            replay.apply_row(columns, row)
        elif change.schema.dropped or rid.cluster in change.schema.dropped_clusters:
            replay.reset(None)
        elif not (change.schema.published or rid.cluster in change.schema.published_clusters):
            continue
        is_hidden = False
        if (record := replay.build_record()) is not previous:
            event = RecordVersion.EVENT_CREATED if previous is None else RecordVersion.EVENT_UPDATED
            yield _describe_version(message, RecordVersion.EVENT_DELETED if record is None else event, previous, record)


def _find_row(change: Change, rid: RID) -> tuple[ClusterChange | None, int]:
    """Return the columns that contain a record, or None, and its row in them."""
    for columns in change.clusters:
        if columns.cluster == rid.cluster and rid.position in columns.positions:
            return columns, list(columns.positions).index(rid.position)
    return None, 0


def _relinks_large_vertex(columns: ClusterChange, row: int) -> bool:
    return is_link_change(columns, row) and columns.link_changes[row].previous_size > _MAX_COMPARED_VERTEX_BYTES


def _describe_link_change(message: RecordVersion, columns: ClusterChange, row: int) -> RecordVersion:
    """Show only the removed and added links, because comparing a large vertex for each edge takes quadratic time."""

    def format_links(links: Iterable[str]) -> bytes:
        return ("[…" + "".join(f',"{link}"' for link in links) + "]").encode()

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
