"""Searches archives for statements, and for the changes of individual records.

A statement consists of one or more changes with the same statement id, which may be interleaved with the changes of
other statements. Searches for statements scan backwards from the newest change. Where possible, they read the summary
of a group instead of its change files, which saves most requests: see coverage.py.
"""

import heapq
import struct
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field, replace
from itertools import groupby
from shlex import quote
from typing import NamedTuple

from quiesce.errors import AmbiguousStatement
from quiesce.limits import HISTORY_NAMES
from quiesce.records.changes import (
    ChangePosition,
    derive_statement_id,
    describe_schema_change,
    format_statement_id,
    get_statement_hour_ms,
)
from quiesce.text import format_time
from quiesce.unicode import to_lower_case
from quiesce.v1.changes_pb2 import AccountChange, Change, ClusterChange, DefinitionChange
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.archive import Archive, select_changes
from quiesce_core.repository.archive.archive_format import ArchiveSpan
from quiesce_core.repository.archive.coverage import read_summarized_files
from quiesce_core.repository.archive.history import ChangeRange, ClusterHistory, HistoryPeriod, HistoryPosition
from quiesce_core.repository.archive.record_counts import ClusterCounter, RecordCounts
from quiesce_core.repository.archive.window import Timeline

# Nothing marks the first write of a statement, so a search continues this far beyond the earliest write found.
MAX_STATEMENT_PAUSE_MS = 3_600_000
# A listing can use a shorter margin, because it only displays counts.
_MAX_LISTED_PAUSE_MS = 60_000
# If more statements than this come between two writes of one statement, a listing shows that statement in two parts.
_MAX_OPEN_STATEMENTS = 100_000
# The number of candidates that an AmbiguousStatement error lists.
_NAMED_CHOICES = 5
# Long enough for the edits of any single schema change.
_SCHEMA_DESCRIPTION_CHARACTERS = 2_100


@dataclass(slots=True)
class ChangedClass:
    """How many records of one class a statement changed, and which fields it updated."""

    created: int = 0
    updated: int = 0
    deleted: int = 0
    fields: tuple[str, ...] = ()
    may_have_more_fields: bool = False


@dataclass(slots=True)
class ArchivedStatement:
    """A summary of what one statement changed. Each record counts once: see record_counts.py.

    `database` is the database name as of the statement's last change. Times are Unix milliseconds.
    """

    statement_id: int
    user: str
    database_id: int
    database: str
    first: ChangePosition
    first_ms: int
    last: ChangePosition
    last_ms: int
    # The indexes in `ClusterHistory.timelines` of the timelines that contain `first` and `last`.
    first_timeline_index: int = 0
    last_timeline_index: int = 0
    writes: int = 0
    created: int = 0
    updated: int = 0
    deleted: int = 0
    # The number of changed records by class. The key is empty for record clusters without a class.
    classes: Counter[str] = field(default_factory=Counter)
    class_details: dict[str, ChangedClass] = field(default_factory=dict)
    # Whether it changed the schema, or created, renamed or dropped the database.
    changes_schema: bool = False
    schema_description: str = ""
    # Whether it dropped the database or record clusters. Below cluster level 6, their classes have a count of 0.
    drops_records: bool = False
    # Whether it imported records, or created, renamed or dropped the database.
    is_irreversible: bool = False
    # If it is an undo: the statements that it reverts.
    undoes: tuple[int, ...] = ()
    # If it is an undo of too many statements to list them.
    undoes_period: bool = False
    # By record cluster. Needed only while changes are added.
    counters: dict[int, ClusterCounter] = field(default_factory=dict, compare=False, repr=False)

    @property
    def begin(self) -> HistoryPosition:
        """The position of its first write in the history."""
        return HistoryPosition(self.first_timeline_index, self.first)

    @property
    def end(self) -> HistoryPosition:
        """The position of its last write in the history."""
        return HistoryPosition(self.last_timeline_index, self.last)

    @property
    def records(self) -> int:
        """The number of changed records."""
        return self.created + self.updated + self.deleted

    @classmethod
    def from_last_change(cls, change: Change, timeline_index: int) -> ArchivedStatement:
        """Return an empty summary that ends at `change`. Then add all changes, including this one, newest first."""
        position = ChangePosition.from_message(change.position)
        return cls(
            statement_id=change.statement_id,
            user=change.user,
            database_id=change.database_id,
            database=change.database,
            first=position,
            first_ms=change.time_ms,
            last=position,
            last_ms=change.time_ms,
            first_timeline_index=timeline_index,
            last_timeline_index=timeline_index,
        )

    def add_earlier_change(self, change: Change, timeline_index: int) -> None:
        """Add a change to the statement's totals. It must be older than all changes added so far."""
        self.first = ChangePosition.from_message(change.position)
        self.first_ms = change.time_ms
        self.first_timeline_index = timeline_index
        self.undoes = self.undoes or tuple(change.undoes)
        self.undoes_period |= change.HasField("undoes_period")
        self.writes += 1
        if change.HasField("schema"):
            self.changes_schema = True
            self.is_irreversible |= bool(describe_irreversible(change))
            # An undo changes the schema in several steps.
            descriptions = filter(None, (describe_schema_change(change.schema), self.schema_description))
            self.schema_description = "; ".join(descriptions)
            if len(self.schema_description) > _SCHEMA_DESCRIPTION_CHARACTERS:
                self.schema_description = self.schema_description[:_SCHEMA_DESCRIPTION_CHARACTERS] + "…"
            self.drops_records |= change.schema.dropped or bool(change.schema.dropped_clusters)
            self._count_dropped_records(change.schema)

        for columns in change.clusters:
            # A hidden record cluster is still being loaded by an import, merge or recovery, so clients see no change.
            if not columns.hidden:
                counter = self.counters.setdefault(columns.cluster, ClusterCounter())
                self._add_counts(columns.class_name, counter.add_earlier_write(columns))

        for updated in change.updated_fields:
            changed = self.class_details.setdefault(updated.class_name, ChangedClass())
            names = sorted({*changed.fields, *updated.names})
            changed.fields = tuple(names[:HISTORY_NAMES])
            changed.may_have_more_fields |= updated.incomplete or len(names) > HISTORY_NAMES

    def _count_dropped_records(self, schema: DefinitionChange) -> None:
        # List the classes that lost record clusters, even if they were empty or their records were not counted.
        self.classes.update(dict.fromkeys(schema.dropped_from_classes, 0))
        for dropped in schema.dropped_records:
            self._add_counts(dropped.class_name, RecordCounts(created=0, updated=0, deleted=dropped.records))
        if schema.dropped_records:
            self.counters |= {cluster: ClusterCounter(is_dropped=True) for cluster in schema.dropped_clusters}

    def _add_counts(self, class_name: str, counts: RecordCounts) -> None:
        self.classes[class_name] += sum(counts)
        for totals in (self, self.class_details.setdefault(class_name, ChangedClass())):
            totals.created += counts.created
            totals.updated += counts.updated
            totals.deleted += counts.deleted


@dataclass(frozen=True, slots=True)
class StatementFilter:
    """Criteria for listing statements. An empty value matches everything.

    `database` is the database name at the time of the statement. A statement matches `period` if the time from its
    first to its last write overlaps that period.
    """

    database: str = ""
    user: str = ""
    class_name: str = ""
    period: HistoryPeriod = field(default_factory=HistoryPeriod)
    min_records: int = 0
    # Returns the lower-case names of the subclasses that `class_name` had at the time of a statement.
    list_subclasses: Callable[[ArchivedStatement], frozenset[str]] | None = None
    # If set, only the databases with these ids match.
    database_ids: Collection[int] | None = None

    def matches(self, statement: ArchivedStatement) -> bool:
        """Return whether a statement matches all criteria except `database` and `user`, which the caller checks."""
        return (
            statement.records >= self.min_records
            and self.includes_id(statement.database_id)
            and not self.period.begins_after(statement.end, statement.last_ms)
            and not self.period.ends_before(statement.begin, statement.first_ms)
            and (not self.class_name or self._changes_class(statement))
        )

    def includes_id(self, database_id: int) -> bool:
        """Return whether a database id matches."""
        return self.database_ids is None or database_id in self.database_ids

    def _changes_class(self, statement: ArchivedStatement) -> bool:
        changed = set(map(to_lower_case, statement.classes))
        if to_lower_case(self.class_name) in changed:
            return True
        return bool(changed and self.list_subclasses and changed & self.list_subclasses(statement))


class _ScannedFile(NamedTuple):
    """A change file and its encoded changes. If they come from a summary, they have no bodies."""

    number: int
    span: ArchiveSpan
    messages: list[bytes]
    is_summarized: bool


def _scan_files(archive: Archive, numbers: range) -> Generator[_ScannedFile]:
    """Yield files in the order of `numbers`, using a group's summary instead of its files if it has the changes."""
    for group, members in groupby(numbers, archive_format.get_group):
        selected = list(members)
        if summarized := read_summarized_files(archive, group):
            for number in selected:
                file = summarized[number - summarized[0].number]
                yield _ScannedFile(number, file.span, file.messages, is_summarized=True)
            continue
        with closing(archive.read_files(range(selected[0], selected[-1] + numbers.step, numbers.step))) as files:
            for change_file in files:
                with archive.report_damage(archive.format_name(change_file.header.number)):
                    messages = change_file.decode_messages()
                yield _ScannedFile(change_file.header.number, change_file.header.span, messages, is_summarized=False)


def _decode_changes(archive: Archive, number: int, messages: list[bytes]) -> Iterator[Change]:
    with archive.report_damage(archive.format_name(number)):
        yield from archive_format.decode_changes(messages)


class _HistoryFile(NamedTuple):
    """A change file in a history. Its changes are in reverse order, newest first."""

    timeline_index: int
    span: ArchiveSpan
    changes: Iterator[Change]


def _scan_backwards(
    source: ClusterHistory | Timeline,
    until_ms: int | None = None,
    containing: bytes = b"",
    after: HistoryPosition | None = None,
    including: HistoryPosition | None = None,
) -> Generator[_HistoryFile]:
    """Yield the change files newest first, starting at `until_ms` or at the end of the history. Gaps are skipped.

    `containing` is a fast prefilter: only changes whose serialized form contains these bytes are decoded.
    The scan starts no earlier than `including`, even if the clocks were set back before that position.
    It ends at `after`, or else at the beginning of the history.
    """
    # A single timeline is searched beyond its takeover, so that the caller can explain why a later statement is
    # outside the recovery window.
    timelines = source.timelines if isinstance(source, ClusterHistory) else [replace(source, takeover=None)]
    for timeline_index, timeline in reversed(list(enumerate(timelines))):
        archive = timeline.archive
        end = timeline.takeover_position
        for span in reversed(timeline.list_spans_until_takeover()):
            if after is not None and HistoryPosition(timeline_index, span.until) <= after:
                return
            if span.gap:
                continue
            start = span.after
            if after is not None and after.timeline_index == timeline_index:
                start = max(start, after.position)
            until = _find_position_in_span(archive, span, until_ms)
            if including is not None and including > HistoryPosition(timeline_index, until):
                until = min(including, HistoryPosition(timeline_index, span.until)).position
            numbers = archive.find_files(start, min(until, end or until))
            with closing(_scan_files(archive, numbers[::-1])) as files:
                for file in files:
                    messages = [message for message in reversed(file.messages) if containing in message]
                    changes = _decode_changes(archive, file.number, messages)
                    changes = select_changes(changes, file.span, start, end, database_id=None)
                    yield _HistoryFile(timeline_index, file.span, changes)


def _find_position_in_span(archive: Archive, span: ArchiveSpan, time_ms: int | None) -> ChangePosition:
    """Return the position at a time, or the nearest end of the span. None stands for the end."""
    if time_ms is None or time_ms >= span.until_ms:
        return span.until
    if time_ms < span.after_ms:
        return span.after
    return archive.find_position(time_ms)


def scan_history_backwards(
    history: ClusterHistory, after: HistoryPosition | None = None, *, with_accounts: bool = False
) -> Generator[tuple[HistoryPosition, Change]]:
    """Yield the visible changes after a position (default: all), newest first, with their positions.

    As in `scan_changes`, bodies and definitions may be omitted. Gaps are skipped. The changes of user accounts are
    hidden, unless `with_accounts` is set.
    """
    with closing(_scan_backwards(history, after=after)) as files:
        for file in files:
            for change in file.changes:
                if not change.hidden or (with_accounts and change.HasField("account")):
                    yield HistoryPosition(file.timeline_index, ChangePosition.from_message(change.position)), change


def describe_irreversible(change: Change) -> str:
    """Return why a change cannot be undone, or an empty string if it can."""
    schema = change.schema
    if schema.created:
        return "it created the database"
    if schema.dropped:
        return "it dropped the database"
    if schema.published:
        return "it imported or recovered the database"
    if schema.former_name:
        return "it renamed the database"
    if schema.published_clusters:
        return "it imported records"
    return ""


def starts_undo(change: Change) -> bool:
    """Return whether a change says which statements it reverts, as the first change of each attempt of an undo does."""
    return bool(change.undoes) or change.HasField("undoes_period")


def list_statements(
    source: ClusterHistory | Timeline, selection: StatementFilter, limit: int
) -> list[ArchivedStatement]:
    """Return the newest `limit` statements that match the filter, newest first.

    The archive is scanned backwards until older changes can no longer affect the result. Hidden changes and gaps are
    skipped.

    Raises:
        DamagedObject: a file is damaged, and no repository check has detected that yet.
    """
    collector = _StatementCollector(selection, limit)
    # Start a little after the requested period, because a statement in it may have later writes.
    period = selection.period
    start_ms = None if period.until_ms is None else period.until_ms + _MAX_LISTED_PAUSE_MS
    with closing(_scan_backwards(source, start_ms, including=period.until)) as files:
        for file in files:
            collector.add_file(file)
            if collector.is_done_after(file):
                break
    return collector.finish()


class _RankedStatement(NamedTuple):
    """A heap entry that orders statements by their last write. `database_id` breaks ties."""

    end: HistoryPosition
    database_id: int
    statement: ArchivedStatement


class _StatementCollector:
    """Groups the changes of a backward scan into statements, and keeps the newest `limit` matching statements.

    A statement is *open* from the moment that the scan finds its last write, because earlier writes may follow. It is
    *closed* once the scan has gone back another _MAX_LISTED_PAUSE_MS without finding any. Only then are its totals
    final, so that it can be tested against the filter.
    """

    def __init__(self, selection: StatementFilter, limit: int) -> None:
        self._selection = selection
        self._limit = limit
        # Keyed by (statement id, user, database id). The statement that the scan saw least recently comes first.
        self._open: OrderedDict[tuple[int, str, int], ArchivedStatement] = OrderedDict()
        # The closed statements that match, as a min-heap, so the oldest is evicted first.
        self._results: list[_RankedStatement] = []

    def add_file(self, file: _HistoryFile) -> None:
        """Add the changes of the next older file."""
        database = self._selection.database
        user = self._selection.user
        for change in file.changes:
            if change.hidden or database not in ("", change.database) or user not in ("", change.user):
                continue
            key = change.statement_id, change.user, change.database_id
            if key in self._open:
                self._open.move_to_end(key)
            else:
                position = HistoryPosition(file.timeline_index, ChangePosition.from_message(change.position))
                if not self._can_enter_results(position, change.time_ms):
                    continue
                self._open[key] = ArchivedStatement.from_last_change(change, file.timeline_index)
            self._open[key].add_earlier_change(change, file.timeline_index)
            self._close_statements(reached_ms=change.time_ms)
        self._close_statements(reached_ms=file.span.after_ms)

    def is_done_after(self, file: _HistoryFile) -> bool:
        """Return whether the files older than `file` can no longer affect the result."""
        reached = HistoryPosition(file.timeline_index, file.span.after)
        return not self._open and not self._can_enter_results(reached, file.span.after_ms)

    def finish(self) -> list[ArchivedStatement]:
        """Close all statements, and return the result, newest first."""
        self._close_statements(reached_ms=float("-inf"))
        return [entry.statement for entry in sorted(self._results, reverse=True)]

    def _can_enter_results(self, last: HistoryPosition, last_ms: int) -> bool:
        """Return whether a statement whose last write is at this position and time is recent enough to be listed."""
        if self._selection.period.begins_after(last, last_ms) or self._limit <= 0:
            return False
        return len(self._results) < self._limit or last >= self._results[0].end

    def _close_statements(self, reached_ms: float) -> None:
        """Close the statements that the scan has left behind, and any in excess of _MAX_OPEN_STATEMENTS."""
        while self._open:
            statement = next(iter(self._open.values()))
            may_have_earlier_writes = statement.first_ms - _MAX_LISTED_PAUSE_MS <= reached_ms
            if may_have_earlier_writes and len(self._open) <= _MAX_OPEN_STATEMENTS:
                return
            self._open.popitem(last=False)
            statement.counters.clear()
            if self._selection.matches(statement):
                entry = _RankedStatement(statement.end, statement.database_id, statement)
                if len(self._results) < self._limit:
                    heapq.heappush(self._results, entry)
                else:
                    heapq.heappushpop(self._results, entry)


def find_statements(
    source: ClusterHistory | Timeline,
    ids: set[int],
    database: str = "",
    is_selected: Callable[[Change], bool] = lambda _: True,
) -> list[ArchivedStatement]:
    """Look up statements by id, and return those that were found, oldest first.

    Only changes in `database` (if given) that pass `is_selected` are considered. A statement near a gap or near either
    end of the archive may have more writes than were found.

    Raises:
        AmbiguousStatement: several statements share an id. Any client can copy an id, or predict a derived id.
        DamagedObject: a file is damaged, and no repository check has detected that yet.
    """
    # For each id, one statement per origin. Changes of different origins cannot belong to the same statement.
    by_id: dict[int, dict[tuple[str, int, int | None], ArchivedStatement]] = {}
    for timeline_index, change in _scan_statement_changes(source, ids):
        if not change.hidden and database in ("", change.database) and is_selected(change):
            # A command sent without an id gets one derived from its position. It is a complete statement, so even
            # its own user cannot add writes to it. In older archives, two timelines can derive the same id.
            derived_in_timeline = timeline_index if _has_derived_id(change) else None
            origin = change.user, change.database_id, derived_in_timeline
            by_origin = by_id.setdefault(change.statement_id, {})
            statement = by_origin.setdefault(origin, ArchivedStatement.from_last_change(change, timeline_index))
            statement.add_earlier_change(change, timeline_index)
    statements = (_get_only_statement(list(by_origin.values())) for by_origin in by_id.values())
    return sorted(statements, key=lambda statement: statement.begin)


def _get_only_statement(statements: list[ArchivedStatement]) -> ArchivedStatement:
    # Replacing a database changes two databases at one position, which is not ambiguous. The database that receives
    # the name comes first.
    if len({statement.begin for statement in statements}) > 1:
        choices = (
            f"`--database {quote(statement.database)} --user {quote(statement.user)}` "
            f"at {format_time(statement.first_ms)} (`--at {statement.first.previous()}`)"
            for statement in statements[:_NAMED_CHOICES]
        )
        raise AmbiguousStatement(statement=format_statement_id(statements[0].statement_id), choices="; ".join(choices))
    return statements[0]


def _scan_statement_changes(source: ClusterHistory | Timeline, ids: set[int]) -> Iterator[tuple[int, Change]]:
    """Yield `(timeline_index, change)` for each change with one of the statement ids, newest first.

    An id encodes the hour of its creation. The scan continues until it is MAX_STATEMENT_PAUSE_MS before the creation
    and the first use of every id, because stopping near the newest use would let a later copy of an id hide the
    original. If an id is not found, or encodes an implausible time, the whole archive is read.
    """
    # Searching for the protobuf encoding of a single id is much faster than decoding each change.
    id_bytes = struct.pack("<Q", *ids) if len(ids) == 1 else b""
    created_ms = {statement_id: get_statement_hour_ms(statement_id) for statement_id in ids}
    # The time at which each statement may have begun, or 0 while that is unknown.
    begin_ms = dict.fromkeys(ids, 0)
    with closing(_scan_backwards(source, containing=id_bytes)) as files:
        for file in files:
            if all(file.span.until_ms < time_ms - MAX_STATEMENT_PAUSE_MS for time_ms in begin_ms.values()):
                break
            for change in file.changes:
                if (statement_id := change.statement_id) in ids:
                    if _has_derived_id(change):
                        created_ms[statement_id] = change.time_ms
                    is_plausible = created_ms[statement_id] <= change.time_ms + MAX_STATEMENT_PAUSE_MS
                    begin_ms[statement_id] = min(created_ms[statement_id], change.time_ms) if is_plausible else 0
                    yield file.timeline_index, change


def _has_derived_id(change: Change) -> bool:
    """Return whether the statement id was derived from the log position, in the current or the older way."""
    position = ChangePosition.from_message(change.position)
    return change.statement_id in (derive_statement_id(*position, change.time_ms), derive_statement_id(*position))


def scan_changes(
    archive: Archive, after: ChangePosition, until: ChangePosition | None = None, database_id: int | None = None
) -> Generator[Change]:
    """Like `Archive.read_changes`, but faster, because bodies, key owners and schema definitions may be omitted."""
    with closing(_scan_files(archive, archive.find_files(after, until))) as files:
        for file in files:
            archive.refuse_gap(file.span)
            changes = _decode_changes(archive, file.number, file.messages)
            yield from select_changes(changes, file.span, after, until, database_id)


def read_account_changes(change_range: ChangeRange) -> Generator[AccountChange]:
    """Yield the changes to users in log order, with their secrets. Raises the same errors as `Archive.read_changes`."""
    archive, after, until = change_range

    def select(span: ArchiveSpan, changes: Iterator[Change]) -> Iterator[AccountChange]:
        selected = select_changes(changes, span, after, until, database_id=None)
        return (change.account for change in selected if change.HasField("account"))

    with closing(_scan_files(archive, archive.find_files(after, until))) as files:
        for file in files:
            archive.refuse_gap(file.span)
            if next(select(file.span, _decode_changes(archive, file.number, file.messages)), None) is not None:
                yield from select(file.span, archive.decode_with_secrets(archive.read_file(file.number)))


def read_record_changes(
    ranges: Iterable[ChangeRange], database_id: int, record_ids: Collection[tuple[int, int]]
) -> Generator[Change]:
    """Yield the changes of a database that write one of the records, change the schema, or begin an undo.

    A record id is `(record cluster, position)`. The changes are complete, so they may also contain other records.

    Raises:
        ChangesNotArchived, ArchiveGap, DamagedObject: as in `Archive.read_changes`.
    """
    positions: dict[int, set[int]] = {}
    for cluster_id, position in record_ids:
        positions.setdefault(cluster_id, set()).add(position)

    def has_record(cluster: ClusterChange) -> bool:
        return cluster.cluster in positions and not positions[cluster.cluster].isdisjoint(cluster.positions)

    def is_wanted(change: Change) -> bool:
        return change.HasField("schema") or starts_undo(change) or any(map(has_record, change.clusters))

    for change_range in ranges:
        yield from _read_wanted_changes(change_range, database_id, is_wanted)


def _read_wanted_changes(
    change_range: ChangeRange, database_id: int, is_wanted: Callable[[Change], bool]
) -> Generator[Change]:
    """Yield the wanted changes of a database in log order, including their record bodies.

    A summary lists the changes of many files, but without bodies. Where one exists, it serves as an index: only the
    files that contain a wanted change are downloaded.
    """
    archive, after, until = change_range

    def select(span: ArchiveSpan, changes: Iterator[Change]) -> Iterator[Change]:
        return filter(is_wanted, select_changes(changes, span, after, until, database_id))

    with closing(_scan_files(archive, archive.find_files(after, until))) as files:
        for is_summarized, run in groupby(files, lambda file: file.is_summarized):
            numbers_to_fetch = []
            for file in run:
                archive.refuse_gap(file.span)
                changes = select(file.span, _decode_changes(archive, file.number, file.messages))
                if not is_summarized:
                    yield from changes
                elif next(changes, None) is not None:
                    numbers_to_fetch.append(file.number)
            with closing(archive.run_for_files(archive.read_file, numbers_to_fetch)) as whole_files:
                for whole_file in whole_files:
                    yield from select(whole_file.header.span, archive.decode_changes(whole_file))
