"""Opens a cluster's history, answers a request for it, and describes its statements."""

from collections.abc import Collection, Iterator
from dataclasses import replace
from itertools import islice, product

from quiesce.errors import (
    InvalidRequest,
    NoArchive,
    SeveralClusters,
)
from quiesce.limits import HISTORY_ENTRIES, HISTORY_NAMES, UNDO_STATEMENTS
from quiesce.records.changes import format_statement_ids
from quiesce.text import format_time
from quiesce.v1.history_pb2 import GetHistoryRequest, GetHistoryResponse, StatementSummary
from quiesce.v1.recovery_target_pb2 import RestorePoint
from quiesce_core.recovery.history.filter_names import CurrentNames, check_filter_names
from quiesce_core.recovery.history.record_versions import add_versions, find_database_id
from quiesce_core.recovery.periods import NamedState, check_period, choose_names_or_times, locate_name, resolve_period
from quiesce_core.recovery.schema.subclasses import SubclassHistory
from quiesce_core.repository.archive.archive import Archive, list_archived_timelines
from quiesce_core.repository.archive.history import (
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
)
from quiesce_core.repository.archive.window import compute_window
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.snapshots.names import SnapshotFilter, accept_any_snapshot
from quiesce_core.snapshot.lineage import Lineage, format_selector, select_cluster_snapshots

_DEFAULT_LIMIT = 20
_MAX_GAP_WARNINGS = 10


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
        add_versions(response, history, request, selection, limit, closes_security=closes_security)
    else:
        _add_statements(response, history, request, selection, limit)
    if not (response.statements or response.versions):
        check_filter_names(history, request, selection, current)
    return response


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
        find_database_id(history, replace(selection, period=HistoryPeriod()))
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
    # Unary `+` removes zero counts: the dropped classes that were empty, or whose records were not counted.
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
