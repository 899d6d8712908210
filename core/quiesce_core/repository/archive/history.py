"""Finds statements, and the changes of single records, in archives. Summaries save most requests."""

from __future__ import annotations

import heapq
import struct
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from itertools import groupby
from shlex import quote
from typing import NamedTuple

from quiesce import reasons
from quiesce.limits import HISTORY_NAMES
from quiesce.records.changes import (
    ChangePosition,
    derive_statement_id,
    describe_schema_change,
    format_statement_id,
    get_statement_hour_ms,
)
from quiesce.text import format_time
from quiesce.v1.changes_pb2 import Change, ClusterChange
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.archive import Archive, select_changes
from quiesce_core.repository.archive.archive_format import ArchiveSpan
from quiesce_core.repository.archive.chain import ArchiveChain, ChainPosition, ChangeRange, Generation
from quiesce_core.repository.archive.outline import read_summarized_files
from quiesce_core.repository.archive.window import Timeline

# Nothing marks the first write of a statement. So a search continues for this long before the earliest write that it
# has found. A list needs less, because it only shows numbers.
MAX_STATEMENT_PAUSE_MS = 3_600_000
_MAX_LISTED_PAUSE_MS = 60_000
# If more statements come between two writes of one, a list shows it in two parts.
_MAX_OPEN_STATEMENTS = 100_000
_NAMED_CHOICES = 5


@dataclass(slots=True)
class ChangedClass:
    """The numbers of records that a statement has changed in one class, and the fields of the updated ones."""

    created: int = 0
    updated: int = 0
    deleted: int = 0
    fields: tuple[str, ...] = ()
    may_have_more_fields: bool = False


@dataclass(slots=True)
class ArchivedStatement:
    """What a statement has changed. `database` is the name after its last change. Times are Unix milliseconds.

    A record counts once for each write that has changed it.
    """

    statement_id: int
    user: str
    database_id: int
    database: str
    first: ChangePosition
    first_ms: int
    last: ChangePosition
    last_ms: int
    # The generations of an `ArchiveChain` to whose logs `first` and `last` belong.
    first_generation: int = 0
    last_generation: int = 0
    writes: int = 0
    created: int = 0
    updated: int = 0
    deleted: int = 0
    # The number of changed records by class. The key is empty for record clusters without a class.
    classes: Counter[str] = field(default_factory=Counter)
    class_details: dict[str, ChangedClass] = field(default_factory=dict)
    # Whether it has changed the definition, the name or the existence of the database, and how.
    changes_schema: bool = False
    schema_description: str = ""
    # Whether it has dropped the database, or record clusters. Their classes are in `classes`, with no records.
    drops_records: bool = False
    # If it is an undo: the statements that it reverts.
    undoes: tuple[int, ...] = ()

    @property
    def begin(self) -> ChainPosition:
        """The place of its first write in the history."""
        return ChainPosition(self.first_generation, self.first)

    @property
    def end(self) -> ChainPosition:
        """The place of its last write in the history."""
        return ChainPosition(self.last_generation, self.last)

    @property
    def records(self) -> int:
        """The number of changed records."""
        return self.created + self.updated + self.deleted

    @classmethod
    def from_last_change(cls, change: Change, generation: int) -> ArchivedStatement:
        """Return a statement to which `add_earlier_change` adds this change, and then the others."""
        position = ChangePosition.from_message(change.position)
        time_ms = change.time_ms
        return cls(
            change.statement_id,
            change.user,
            change.database_id,
            change.database,
            position,
            time_ms,
            position,
            time_ms,
            last_generation=generation,
        )

    def add_earlier_change(self, change: Change, generation: int) -> None:
        """Count a change that is before all others."""
        self.first = ChangePosition.from_message(change.position)
        self.first_ms = change.time_ms
        self.first_generation = generation
        self.undoes = self.undoes or tuple(change.undoes)
        self.writes += 1
        if change.HasField("schema"):
            self.changes_schema, self.schema_description = True, describe_schema_change(change.schema)
            self.drops_records |= change.schema.dropped or bool(change.schema.dropped_clusters)
            self.classes.update(dict.fromkeys(change.schema.dropped_from_classes, 0))
        for cluster in change.clusters:
            if not cluster.hidden:
                count = len(cluster.positions)
                created = sum(cluster.created)
                deleted = list(cluster.kinds).count(0)
                self.created += created
                self.deleted += deleted
                self.updated += count - created - deleted
                self.classes[cluster.class_name] += count
                changed = self.class_details.setdefault(cluster.class_name, ChangedClass())
                changed.created += created
                changed.deleted += deleted
                changed.updated += count - created - deleted
        for updated in change.updated_fields:
            changed = self.class_details.setdefault(updated.class_name, ChangedClass())
            names = sorted({*changed.fields, *updated.names})
            changed.fields = tuple(names[:HISTORY_NAMES])
            changed.may_have_more_fields |= updated.incomplete or len(names) > HISTORY_NAMES


@dataclass(frozen=True, slots=True)
class StatementFilter:
    """Which statements to list. Empty values select all. Times are Unix milliseconds.

    `database` is the name that it had at the time. A statement is between two times if one of its writes may be.
    """

    database: str = ""
    user: str = ""
    class_name: str = ""
    since_ms: int = 0
    until_ms: int | None = None
    min_records: int = 0

    def matches(self, statement: ArchivedStatement) -> bool:
        """Return whether a statement of the right database and user is selected."""
        return (
            statement.records >= self.min_records
            and statement.last_ms >= self.since_ms
            and (self.until_ms is None or statement.first_ms <= self.until_ms)
            and (not self.class_name or self.class_name.lower() in map(str.lower, statement.classes))
        )


class _ScannedFile(NamedTuple):
    """A change file and its encoded changes. If they come from a summary, they have no bodies."""

    number: int
    span: ArchiveSpan
    messages: list[bytes]
    is_summarized: bool


def _scan_files(archive: Archive, numbers: range) -> Generator[_ScannedFile]:
    """Yield files forwards or backwards, from the summaries of their groups if these have the changes."""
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


class _ChainFile(NamedTuple):
    """A change file of a history: its generation, its span, and its changes from the newest to the oldest."""

    generation: int
    span: ArchiveSpan
    changes: Iterator[Change]


def _scan_backwards(
    source: ArchiveChain | Timeline, until_ms: int | None = None, containing: bytes = b""
) -> Generator[_ChainFile]:
    """Yield the files from a time or from the end back to the beginning, without those in gaps.

    Only the changes whose encoding has the bytes `containing` are decoded.
    """
    generations = source.generations if isinstance(source, ArchiveChain) else [Generation(source)]
    for number, generation in reversed(list(enumerate(generations))):
        archive = generation.timeline.archive
        for span in reversed(generation.list_spans()):
            if span.gap or (until_ms is not None and until_ms < span.after_ms):
                continue
            until = span.until if until_ms is None or span.until_ms <= until_ms else archive.find_position(until_ms)
            numbers = archive.find_files(span.after, min(until, generation.end or until))
            with closing(_scan_files(archive, numbers[::-1])) as files:
                for file in files:
                    messages = [message for message in reversed(file.messages) if containing in message]
                    changes = _decode_changes(archive, file.number, messages)
                    changes = select_changes(changes, file.span, span.after, generation.end, None)
                    yield _ChainFile(number, file.span, changes)


def list_statements(
    source: ArchiveChain | Timeline,
    selection: StatementFilter,
    limit: int,
    should_stop: Callable[[int], bool] = lambda _: False,
) -> list[ArchivedStatement]:
    """Return the newest `limit` statements that the filter selects, the newest first.

    Hidden changes are left out. So are the changes in gaps.
    `should_stop` gets the time that the search has reached, and can end it there.

    Raises:
        DamagedObject: a file is damaged, and no check has found that yet.
    """
    # In the order of their earliest writes so far. The scan goes backwards, so the first entry has paused longest.
    open_statements: OrderedDict[tuple[int, str, int], ArchivedStatement] = OrderedDict()
    newest: list[tuple[ChainPosition, int, ArchivedStatement]] = []

    def may_be_listed(last: ChainPosition, last_ms: int) -> bool:
        return last_ms >= selection.since_ms and (len(newest) < limit or (limit > 0 and last >= newest[0][0]))

    def close_statements(before_ms: float) -> None:
        while open_statements and (
            len(open_statements) > _MAX_OPEN_STATEMENTS
            or next(iter(open_statements.values())).first_ms - _MAX_LISTED_PAUSE_MS > before_ms
        ):
            statement = open_statements.popitem(last=False)[1]
            if selection.matches(statement):
                entry = statement.end, statement.database_id, statement
                (heapq.heappush if len(newest) < limit else heapq.heappushpop)(newest, entry)

    start_ms = None if selection.until_ms is None else selection.until_ms + _MAX_LISTED_PAUSE_MS
    with closing(_scan_backwards(source, start_ms)) as files:
        for file in files:
            for change in file.changes:
                if change.hidden or selection.database not in ("", change.database):
                    continue
                if selection.user not in ("", change.user):
                    continue
                key = change.statement_id, change.user, change.database_id
                if key in open_statements:
                    open_statements.move_to_end(key)
                elif may_be_listed(
                    ChainPosition(file.generation, ChangePosition.from_message(change.position)), change.time_ms
                ):
                    open_statements[key] = ArchivedStatement.from_last_change(change, file.generation)
                else:
                    continue
                open_statements[key].add_earlier_change(change, file.generation)
                close_statements(change.time_ms)
            close_statements(file.span.after_ms)
            reached = ChainPosition(file.generation, file.span.after)
            is_complete = not open_statements and not may_be_listed(reached, file.span.after_ms)
            if is_complete or should_stop(file.span.after_ms):
                break
    close_statements(float("-inf"))
    return [statement for _, _, statement in sorted(newest, reverse=True)]


def find_statements(
    source: ArchiveChain | Timeline,
    ids: set[int],
    database: str = "",
    is_selected: Callable[[Change], bool] = lambda _: True,
) -> list[ArchivedStatement]:
    """Return the statements with some ids among the selected changes of a database (empty: of all), the oldest first.

    If one begins or ends near a gap or an end of the archive, it may have more writes.

    Raises:
        AmbiguousStatement: several statements have one id. Any writer can copy an id, or predict a derived one.
        DamagedObject: a file is damaged, and no check has found that yet.
    """
    by_id: dict[int, dict[tuple[str, int, int | None], ArchivedStatement]] = {}
    for generation, change in _scan_statement_changes(source, ids):
        if not change.hidden and database in ("", change.database) and is_selected(change):
            # A command without an id is a whole statement, so not even its own user can add writes to it.
            # In older archives, another generation derives the same id if it has a command at the same position.
            origin = change.user, change.database_id, generation if _has_derived_id(change) else None
            by_origin = by_id.setdefault(change.statement_id, {})
            statement = by_origin.setdefault(origin, ArchivedStatement.from_last_change(change, generation))
            statement.add_earlier_change(change, generation)
    statements = (_get_only_statement(list(by_origin.values())) for by_origin in by_id.values())
    return sorted(statements, key=lambda statement: statement.begin)


def _get_only_statement(statements: list[ArchivedStatement]) -> ArchivedStatement:
    # A replacement changes two databases at one position. The one that gets the name comes first.
    if len({statement.begin for statement in statements}) > 1:
        choices = (
            f"`--database {quote(statement.database)} --user {quote(statement.user)}` "
            f"of {format_time(statement.first_ms)} (`--at {statement.first.previous()}`)"
            for statement in statements[:_NAMED_CHOICES]
        )
        raise reasons.ambiguous_statement(
            statement=format_statement_id(statements[0].statement_id), choices="; ".join(choices)
        )
    return statements[0]


def _scan_statement_changes(source: ArchiveChain | Timeline, ids: set[int]) -> Iterator[tuple[int, Change]]:
    """Yield the changes with some ids backwards, each after the number of its generation.

    The search ends MAX_STATEMENT_PAUSE_MS before each id was created or first used. If it ended near the newest use, a
    later copy of the id would hide the original. So it reads the whole archive if an id has no plausible time.
    """
    # Protocol Buffers store the id in these bytes. Looking for them is much faster than decoding each change.
    id_bytes = struct.pack("<Q", *ids) if len(ids) == 1 else b""
    created_ms = {statement_id: get_statement_hour_ms(statement_id) for statement_id in ids}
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
                    yield file.generation, change


def _has_derived_id(change: Change) -> bool:
    position = ChangePosition.from_message(change.position)
    return change.statement_id in (derive_statement_id(*position, change.time_ms), derive_statement_id(*position))


def scan_changes(
    archive: Archive, after: ChangePosition, until: ChangePosition | None = None, database_id: int | None = None
) -> Generator[Change]:
    """Like `Archive.read_changes`, but faster. A change may lack its bodies, key owners and new definition."""
    with closing(_scan_files(archive, archive.find_files(after, until))) as files:
        for file in files:
            archive.refuse_gap(file.span)
            changes = _decode_changes(archive, file.number, file.messages)
            yield from select_changes(changes, file.span, after, until, database_id)


def read_record_changes(
    ranges: Iterable[ChangeRange], database_id: int, record_ids: Collection[tuple[int, int]]
) -> Generator[Change]:
    """Yield the changes of a database that have one of these records, change its definition, or begin an undo.

    A record id is (record cluster, position). The changes are whole, so they may have other records, too.

    Raises:
        ChangesNotArchived, ArchiveGap, DamagedObject: as in `Archive.read_changes`.
    """
    positions: dict[int, set[int]] = {}
    for cluster_id, position in record_ids:
        positions.setdefault(cluster_id, set()).add(position)

    def has_record(cluster: ClusterChange) -> bool:
        return cluster.cluster in positions and not positions[cluster.cluster].isdisjoint(cluster.positions)

    def is_wanted(change: Change) -> bool:
        return change.HasField("schema") or bool(change.undoes) or any(map(has_record, change.clusters))

    for changes in ranges:
        yield from _read_wanted_changes(changes, database_id, is_wanted)


def _read_wanted_changes(
    change_range: ChangeRange, database_id: int, is_wanted: Callable[[Change], bool]
) -> Generator[Change]:
    """Yield whole changes in order. Where a summary exists, only the files with a wanted change are read."""
    archive, after, until = change_range

    def select(span: ArchiveSpan, changes: Iterator[Change]) -> Iterator[Change]:
        return filter(is_wanted, select_changes(changes, span, after, until, database_id))

    with closing(_scan_files(archive, archive.find_files(after, until))) as files:
        for is_summarized, run in groupby(files, lambda file: file.is_summarized):
            numbers = []
            for file in run:
                archive.refuse_gap(file.span)
                changes = select(file.span, _decode_changes(archive, file.number, file.messages))
                if not is_summarized:
                    yield from changes
                elif next(changes, None) is not None:
                    numbers.append(file.number)
            with closing(archive.run_for_files(archive.read_file, numbers)) as whole_files:
                for whole_file in whole_files:
                    yield from select(whole_file.header.span, archive.decode_changes(whole_file))
