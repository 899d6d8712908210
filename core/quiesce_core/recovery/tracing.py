"""Follows one record from just before the selected statements to the end of the archive, and says how to undo them.

The archive has no old values. They come from the version before each selected write. Later versions show who has
changed the same fields since. A write that was undone does not count, whether it is selected or not: so an interrupted
undo can run again. Nothing here does any I/O. See docs/decisions/0126.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from quiesce.records import RID, RawRecord
from quiesce.v1.changes_pb2 import ClusterChange, FieldLinks
from quiesce_core.recovery.fields import StoredField, compare_fields, read_fields, replace_fields
from quiesce_core.recovery.planning import LinkTask, RecordTask, Reversal
from quiesce_core.recovery.undo_ids import is_recovery, is_undo
from quiesce_core.recovery.versions import RecordReplay, is_link_change
from quiesce_core.recovery.vertices import GraphSchema, MutableVertex, is_record_id

# A trace keeps the first and the last changes of a field. The undo of a forgotten change counts as a later write.
_MAX_CHANGES = 64
# The existence of a record is traced like a field that has this value, or is missing.
_EXISTS = StoredField(b"true")

# The name of a bag, and a record that it lists.
BagLink = tuple[str, RID]


class VersionAuthor(NamedTuple):
    """The statement that has written a version."""

    statement_id: int
    is_selected: bool
    # If it is an undo: the statements that it reverts.
    undoes: frozenset[int]
    # It reverts only selected statements, or other earlier undos.
    is_earlier_undo: bool

    @property
    def restores_old_state(self) -> bool:
        """Whether the statement is an undo or a recovery."""
        return is_undo(self.statement_id) or is_recovery(self.statement_id)


class ArchivedWrite(NamedTuple):
    """One row of an archived change."""

    columns: ClusterChange
    row: int
    author: VersionAuthor
    # The last statement that dropped the record cluster before this write, if any.
    dropped_by: VersionAuthor | None


class _PendingRevert(NamedTuple):
    """What is left to undo in one field. A value is None if the field is missing."""

    # The value before the first selected write.
    original: StoredField | None
    # The last other statement that has changed the field since, or 0. Its value is kept unless the undo overwrites.
    writer: int = 0
    writer_value: StoredField | None = None


class _TracedChange(NamedTuple):
    statement_id: int
    is_selected: bool
    old_value_hash: int
    old_pending: _PendingRevert | None


@dataclass(slots=True)
class _FieldTrace:
    pending: _PendingRevert | None = None
    changes: list[_TracedChange] = field(default_factory=list)

    def add_change(
        self, old: StoredField | None, new: StoredField | None, author: VersionAuthor, *, is_covered: bool = False
    ) -> None:
        """Add a change. `is_covered`: a selected statement has created or deleted the record, and so each field."""
        change = _TracedChange(author.statement_id, author.is_selected, hash(old), self.pending)
        pending = self.pending or _PendingRevert(old)
        if author.is_selected:
            # A selected undo is undone like any statement, because it may have overwritten the work of others.
            self.pending = pending if pending.writer or new != pending.original else None
        elif (undone := self._find_undone_change(new, author)) is not None:
            self.pending = undone.old_pending
        elif self.pending or is_covered:
            self.pending = _PendingRevert(pending.original, author.statement_id, new)
        self.changes.append(change)
        if len(self.changes) > _MAX_CHANGES:
            # The undo of a whole script returns to its first change, so a change after another kind of author stays.
            kinds = [change.is_selected for change in self.changes]
            middle = _MAX_CHANGES // 2
            repetitions = (index for index in range(middle, _MAX_CHANGES) if kinds[index] == kinds[index - 1])
            del self.changes[next(repetitions, middle)]

    def _find_undone_change(self, new: StoredField | None, author: VersionAuthor) -> _TracedChange | None:
        """Return the oldest change that an undo has reverted. The value shows whether a conflict has stopped it."""
        undone = [change for change in self.changes if change.statement_id in author.undoes]
        if not undone:
            return None
        if len(undone) < len(self.changes):
            for change in undone:
                if change.old_value_hash == hash(new):
                    return change
        # The undo may also have reverted statements from before this trace, whose old values are not known here.
        return undone[0] if undone[0] is self.changes[0] else None


@dataclass(slots=True)
class _LinkTrace:
    """How often a bag had a link, and how many the selected and the other statements have added (or removed) since."""

    original: int
    by_selected: int = 0
    by_others: int = 0
    # What each statement has contributed to `by_selected`.
    shares: Counter[int] = field(default_factory=Counter)

    def add_change(self, added: int, author: VersionAuthor) -> None:
        share = added if author.is_selected or author.is_earlier_undo else self._count_reverted(added, author)
        if share:
            self.by_selected += share
            self.shares[author.statement_id] += share
        elif added > 0 and not author.restores_old_state:
            # A new link stays, even if others have removed the link of a selected statement before.
            self.by_others = max(self.by_others, -self.original)
        self.by_others += added - share

    def _count_reverted(self, added: int, author: VersionAuthor) -> int:
        """Return the part of a change with which another undo, or a recovery, reverts the selected statements."""
        if not author.restores_old_state:
            return 0
        sign = 1 if added > 0 else -1
        # A recovery names no statements, and neither does an undo in an older archive. They may revert any.
        reverted_ids = self.shares.keys() & author.undoes if author.undoes else self.shares.keys()
        revertible = -sign * sum(self.shares[statement_id] for statement_id in reverted_ids)
        # Parallel lightweight edges look the same. In doubt, the changes of others are reverted first.
        remaining = abs(added) - max(-sign * self.by_others, 0)
        return sign * max(min(revertible, remaining), 0)


@dataclass(slots=True)
class RecordTrace:
    """What the selected statements have done to a record, and what has happened since. Add all versions in order."""

    # The newest version so far. None: the record does not exist.
    current: RawRecord | None
    # The first and the last version that has existed, from just before the first selected write on.
    first: RawRecord | None = None
    latest: RawRecord | None = None
    # The first selected write has created the record.
    is_created: bool = False
    # An earlier run of this undo has deleted it, which also ends the selected updates.
    is_deleted_by_undo: bool = False
    # The last other statement that has written the record since, or 0.
    last_writer: int = 0
    existence: _FieldTrace = field(default_factory=_FieldTrace)
    # Without bags. A deleted record keeps the values of its fields here, because it may come back.
    fields: dict[str, _FieldTrace] = field(default_factory=dict)
    links: dict[BagLink, _LinkTrace] = field(default_factory=dict)

    def add_writes(self, writes: Iterable[ArchivedWrite], graph: GraphSchema, snapshot_id: str) -> None:
        """Add the next writes of the record. A series of link changes decodes the vertex only once.

        Raises:
            ChangesDoNotFit: a link change does not fit the previous version.
        """
        replay = RecordReplay(self.current, snapshot_id)
        bags = None
        for columns, row, author, dropped_by in writes:
            if is_link_change(columns, row):
                if self.first is None and not author.is_selected:
                    # The old state of a record is not loaded if the first selected write creates it again.
                    if self.current is not None:
                        replay.apply_row(columns, row)
                    continue
                if bags is None:
                    bags = self._read_plain_bags(graph)
                fields = columns.link_changes[row].fields
                if bags and all(links.name in bags for links in fields):
                    replay.apply_row(columns, row)
                    for links in fields:
                        self._trace_bag(bags[links.name], links, author)
                    continue
            self._catch_up(replay)
            if columns.created[row] and self.current is not None and dropped_by is not None:
                # A drop does not list its records, so only their recovery shows that they were gone.
                self.add_version(None, dropped_by, graph)
            replay.apply_row(columns, row)
            self.add_version(replay.build_record(), author, graph)
            bags = None
        self._catch_up(replay)

    def _read_plain_bags(self, graph: GraphSchema) -> dict[str, Counter[RID]]:
        """Return the bags in which a link change affects only `links`. Other changes need a comparison of versions."""
        if self.first is None or self.current is None or not graph.is_vertex(self.current):
            return {}
        vertex = MutableVertex(self.current, graph)
        return {name: bag for name, bag in vertex.bags.items() if vertex.bag_types[name] is not RID}

    def _trace_bag(self, bag: Counter[RID], change: FieldLinks, author: VersionAuthor) -> None:
        self._note_writer(author)
        differences = Counter(map(RID, change.added))
        differences.subtract(map(RID, change.removed))
        for target, added in differences.items():
            if added and is_record_id(target):
                self._trace_link((change.name, target), bag[target], added, author)
                bag[target] += added

    def _catch_up(self, replay: RecordReplay) -> None:
        """Store the result of the link changes that were traced without building their versions."""
        self.current = replay.build_record()
        if self.first is not None and self.current is not None:
            self.latest = self.current

    def add_version(self, version: RawRecord | None, author: VersionAuthor, graph: GraphSchema) -> None:
        """Add a version. None: the record was deleted."""
        previous = self.current
        self.current = version
        if self.first is None:
            if not author.is_selected:
                return
            self.first = self.latest = version if previous is None else previous
            self.is_created = previous is None
        self._note_writer(author)
        if previous is None or version is None:
            self._trace_existence(previous, version, author)
        if version is not None and self.latest is not None:
            # Bringing back what others had deleted is a creation, so the fields have no old values to revert to.
            if not (author.is_selected and previous is None and self._has_creation_to_undo()):
                self._trace_fields(self.latest, version, author, graph)
            self.latest = version
        if author.is_selected or self.links:
            old_links = count_links(previous, graph)
            new_links = count_links(version, graph)
            for link in {link for link, _ in old_links.items() ^ new_links.items()}:
                self._trace_link(link, old_links[link], new_links[link] - old_links[link], author)

    def _note_writer(self, author: VersionAuthor) -> None:
        if not (author.is_selected or author.is_earlier_undo):
            self.last_writer = author.statement_id

    def _trace_link(self, link: BagLink, old_count: int, added: int, author: VersionAuthor) -> None:
        if author.is_selected or link in self.links:
            self.links.setdefault(link, _LinkTrace(old_count)).add_change(added, author)

    def _has_creation_to_undo(self) -> bool:
        return self.existence.pending is not None and self.existence.pending.original is None

    def _trace_existence(self, previous: RawRecord | None, version: RawRecord | None, author: VersionAuthor) -> None:
        writer = next((revert.writer for revert in self._collect_reverts().values() if revert.writer), 0)
        if author.is_selected and version is None and self.existence.pending and writer:
            # A creation and a deletion do not cancel each other if that loses a write of others between them.
            self.existence.pending = _PendingRevert(self.existence.pending.original, writer, _EXISTS)
        self.existence.add_change(None if previous is None else _EXISTS, None if version is None else _EXISTS, author)
        self.is_deleted_by_undo = version is None and author.is_earlier_undo and not author.is_selected
        if self.is_created and previous is None and self.existence.pending is None:
            # The creation was undone, and all its updates with it. What others recover is later work.
            self.fields.clear()

    def _trace_fields(self, old: RawRecord, new: RawRecord, author: VersionAuthor, graph: GraphSchema) -> None:
        is_covered = self.existence.pending is not None
        if author.is_selected or is_covered:
            differences = graph.list_differences(old, new)
        else:
            differences = list(compare_fields(old, new, self.fields)) if self.fields else []
        if differences:
            old_fields = read_fields(old)
            new_fields = read_fields(new)
            for name, _, _ in differences:
                trace = self.fields.setdefault(name, _FieldTrace())
                trace.add_change(old_fields.get(name), new_fields.get(name), author, is_covered=is_covered)

    def _collect_reverts(self) -> dict[str, _PendingRevert]:
        return {name: trace.pending for name, trace in self.fields.items() if trace.pending}

    def build_record_task(self) -> RecordTask | None:
        """Return the task that undoes the selected statements in this record, apart from its bags. None: it is gone.

        A task may have nothing to revert. The old bags of a vertex still tell the names and the order for its edges.
        """
        existence = self.existence.pending
        reverts = self._collect_reverts()
        is_missing = self.current is None
        is_gone = (self.is_created or self.is_deleted_by_undo) and is_missing and existence is None
        if self.first is None or self.latest is None or is_gone:
            return None
        record = replace_fields(self.first, {name: revert.original for name, revert in reverts.items()})
        later_values = {name: revert.writer_value for name, revert in reverts.items() if revert.writer}
        is_deleted_since = is_missing and (existence is None or bool(existence.writer and not existence.writer_value))
        reversal = Reversal(
            latest=self.latest,
            field_writers={name: revert.writer for name, revert in reverts.items()},
            with_later_values=replace_fields(record, later_values) if later_values else None,
            existed=None if existence is None else existence.original is not None,
            puts_back=is_missing and not is_deleted_since,
            record_writer=self.last_writer if is_deleted_since else existence.writer if existence else 0,
        )
        return RecordTask(record, True, reversal)

    def build_link_tasks(self, rid: RID) -> list[LinkTask]:
        """Return the tasks that undo the selected statements in the bags of this record."""
        return [
            LinkTask(rid, *link, max(trace.original + trace.by_others, 0), at_most=trace.by_selected > 0)
            for link, trace in self.links.items()
            if trace.by_selected > 0 or trace.by_selected < 0 < trace.original + trace.by_others
        ]


def count_links(record: RawRecord | None, graph: GraphSchema) -> Counter[BagLink]:
    """Return how often the bags of a vertex have each link. Other records have none."""
    if record is None or not graph.is_vertex(record):
        return Counter()
    bags = MutableVertex(record, graph).bags
    return Counter({(name, target): count for name, bag in bags.items() for target, count in bag.items()})
