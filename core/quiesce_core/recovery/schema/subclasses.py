"""Finds the subclasses that a class had when a statement ran, because an archived change names only its own class."""

from bisect import bisect_right
from collections.abc import Iterator
from typing import NamedTuple

from quiesce.records.changes import ChangePosition
from quiesce.records.schema import Schema
from quiesce.v1.databases_pb2 import Database
from quiesce_core.repository.archive.history import ChangeRange, ClusterHistory, HistoryPosition
from quiesce_core.repository.archive.search import ArchivedStatement, read_record_changes
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint

_NO_CLASSES: frozenset[str] = frozenset()
_BEGINNING = HistoryPosition(0, ChangePosition(0, 0))


class _Family(NamedTuple):
    """The lower-case names of the class and its subclasses, from a position on."""

    since: HistoryPosition
    names: frozenset[str]


class SubclassHistory:
    """The subclasses of one class throughout a history.

    The snapshots divide the history into "sections". A section is read only when a statement in it needs it, so a
    listing of recent statements does not read the whole archive.
    """

    def __init__(self, history: ClusterHistory, class_name: str) -> None:
        self._history = history
        self._class_name = class_name
        bases = [(index, base) for index, timeline in enumerate(history.timelines) for base in timeline.bases]
        # Each section's start, and the snapshot there. The first section precedes all snapshots.
        self._starts = [_BEGINNING, *(HistoryPosition(index, base.start) for index, base in bases)]
        self._snapshots = [None, *(base.snapshot for _, base in bases), None]
        # Keyed by (section, database id).
        self._families: dict[tuple[int, int], list[_Family]] = {}

    def list_names(self, statement: ArchivedStatement) -> frozenset[str]:
        """Return the lower-case names of the class and its subclasses, just before or during a statement."""
        before = statement.begin.previous()
        families: list[_Family] = []
        for section in range(bisect_right(self._starts, before) - 1, bisect_right(self._starts, statement.end)):
            families += self._list_families(section, statement.database_id)

        names = _NO_CLASSES
        for family in families:
            if family.since <= before:
                names = family.names
            elif family.since <= statement.end:
                names |= family.names
        return names

    def ever_existed(self, database_id: int) -> bool:
        """Return whether a database had the class at any time in the history."""
        sections = reversed(range(len(self._starts)))
        return any(family.names for section in sections for family in self._list_families(section, database_id))

    def _list_families(self, section: int, database_id: int) -> list[_Family]:
        key = section, database_id
        if key not in self._families:
            self._families[key] = list(self._read_section(*key))
        return self._families[key]

    def _read_section(self, section: int, database_id: int) -> Iterator[_Family]:
        """Yield the family at the start of a section, and after each schema change or gap in it."""
        start = self._starts[section]
        end = self._starts[section + 1] if section + 1 < len(self._starts) else None
        # Where the schema is unknown, before the first snapshot and after a gap, the next snapshot is the best guess.
        names = self._read_snapshot(section or 1, database_id)
        yield _Family(start, names)

        for index, timeline in enumerate(self._history.timelines):
            for span in timeline.list_spans_until_takeover():
                after = max(start, HistoryPosition(index, span.after))
                until = HistoryPosition(index, min(span.until, timeline.takeover_position or span.until))
                until = min(until, end or until)
                if after >= until:
                    continue
                if span.gap:
                    names |= self._read_snapshot(section + 1, database_id)
                    yield _Family(until, names)
                    continue
                changes = ChangeRange(timeline.archive, after.position, until.position)
                for change in read_record_changes([changes], database_id, record_ids=()):
                    if change.HasField("schema"):
                        names = self._list_family(change.schema.definition)
                        yield _Family(HistoryPosition(index, ChangePosition.from_message(change.position)), names)

    def _read_snapshot(self, section: int, database_id: int) -> frozenset[str]:
        """Return the family in the snapshot at the start of a section, if there is one that contains the database."""
        snapshot = self._snapshots[section]
        if snapshot is None:
            return _NO_CLASSES
        for database in snapshot.databases:
            if database.id == database_id:
                point = RecoveryPoint(self._history.repository, snapshot, is_pinned=False)
                return self._list_family(point.open_database(database.name).definition)
        return _NO_CLASSES

    def _list_family(self, definition: Database) -> frozenset[str]:
        return Schema(definition).get_subclass_names(self._class_name)
