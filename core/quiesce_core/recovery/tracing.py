"""Follows one record through the archive to work out how to undo statements in it. This module does no I/O.

The *selected* statements are the statements to undo. `undo.py` creates a `RecordTrace` for each record that they
wrote, and feeds it every write from just before them to the end of the archive. The archive stores only new values,
so the trace finds the old values by comparing consecutive versions. It then builds the tasks for `planning.py`.

For each field, the trace keeps a *pending revert*: the value before the selected statements, and the last other
statement that changed the field afterwards (the *writer*). For example, to undo statement S in `{a: 1, b: 1, c: 1}`:

    write                   pending revert of a    pending revert of b
    S: SET a = 2, b = 2     to 1                   to 1
    T: SET b = 3, c = 3     to 1                   to 1, writer T
    U: undo of T            to 1                   to 1
    V: undo of S            none                   none

If the archive ends after T, then `a` can be reverted, `b` conflicts with T, and `c` is not traced because S did not
change it. U removes the conflict, because an undo restores the pending revert from before the change that it reverts.
By the same rule, nothing is left to do after V. This is why an interrupted undo can simply be run again.

The existence of the record is traced like one more field. Bags (the edge lists of a vertex) are traced link by link
instead, so that a later edge does not conflict with the undo: see `_LinkTrace`, and docs/decisions/0126.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import msgspec

from quiesce.records import RID, RawRecord
from quiesce.v1.changes_pb2 import ClusterChange, FieldLinks
from quiesce_core.recovery.fields import StoredField, list_different_fields, read_fields, replace_fields
from quiesce_core.recovery.planning import EXISTENCE, LinkTask, RecordTask, Reversal
from quiesce_core.recovery.undo_ids import is_recovery, is_undo
from quiesce_core.recovery.versions import RecordReplay, is_link_change
from quiesce_core.recovery.vertices import GraphSchema, MutableVertex, is_record_id

# The maximum number of changes remembered per field. Beyond that, changes in the middle are forgotten, and an undo of
# a forgotten change is treated as an ordinary later write.
_MAX_CHANGES = 64
_MAX_SAME_VALUE_WRITERS = 16
# The value of the pseudo-field for the record's existence. The field is missing (None) while the record is missing.
_EXISTS = StoredField(b"true")

# The name of a bag, and a record that it lists.
BagLink = tuple[str, RID]


class VersionAuthor(NamedTuple):
    """The statement that wrote a version."""

    statement_id: int
    # Whether it is one of the statements to undo.
    is_selected: bool
    # Whether it is an undo that says which statements it reverts. Undos in older archives do not.
    is_declared_undo: bool
    # The statements that it reverts. Statements before the recovery point may be missing.
    undoes: frozenset[int]
    # Whether it is an undo of only selected statements or other such undos, for example an interrupted run.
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


class _PendingRevert(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What is left to undo in one field. A value is None if the field is missing."""

    # The value before the first selected write.
    original: StoredField | None
    # The last unselected statement that changed the field since, or 0. Its value is kept unless the undo overwrites.
    writer: int = 0
    writer_value: StoredField | None = None
    # The unselected statements that have since written the record without changing it.
    same_value_writers: tuple[int, ...] = ()


class _TracedChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One change of a field, with the state before it, so that a later undo of the change can be recognised."""

    statement_id: int
    is_selected: bool
    old_value_hash: int
    old_pending: _PendingRevert | None


class _FieldTrace(msgspec.Struct, array_like=True, gc=False):
    """The history of one field. `pending` is None if there is nothing to undo in it."""

    pending: _PendingRevert | None = None
    changes: list[_TracedChange] = msgspec.field(default_factory=list)

    def add_change(
        self, old: StoredField | None, new: StoredField | None, author: VersionAuthor, *, is_covered: bool = False
    ) -> None:
        """Record that `author` changed the field from `old` to `new`, and update the pending revert.

        `is_covered` is true if a selected statement created or deleted the record, which affects all its fields.
        """
        change = _TracedChange(author.statement_id, author.is_selected, hash(old), self.pending)
        pending = self.pending or _PendingRevert(original=old)
        if author.is_selected:
            # This includes a selected undo, which may have overwritten the work of others like any statement.
            is_back_at_original = not pending.writer and new == pending.original
            self.pending = None if is_back_at_original else pending
        elif (undone := self._find_undone_change(new, author)) is not None:
            # Continue as if the undone change had never happened.
            self.pending = undone.old_pending
        elif self.pending or is_covered:
            # A later write, which conflicts with the undo.
            self.pending = _PendingRevert(pending.original, writer=author.statement_id, writer_value=new)

        self.changes.append(change)
        if len(self.changes) > _MAX_CHANGES:
            self._forget_one_change()

    def add_same_value_write(self, statement_id: int) -> None:
        """Record that a later statement wrote the record without changing it. If there are many, some are forgotten."""
        if self.pending is not None and not self.pending.writer:
            writers = (*self.pending.same_value_writers[: _MAX_SAME_VALUE_WRITERS - 1], statement_id)
            self.pending = msgspec.structs.replace(self.pending, same_value_writers=writers)

    def _forget_one_change(self) -> None:
        """Remove a change from the middle of the history.

        If possible, keep the first change of each run of selected or unselected changes, because the undo of a whole
        script returns to the state before its first change.
        """
        middle = _MAX_CHANGES // 2
        for index in range(middle, _MAX_CHANGES):
            if self.changes[index].is_selected == self.changes[index - 1].is_selected:
                del self.changes[index]
                return
        del self.changes[middle]

    def _find_undone_change(self, new: StoredField | None, author: VersionAuthor) -> _TracedChange | None:
        """Return the oldest change that `author` reverted by writing `new`, or None if it reverted none."""
        undone = [change for change in self.changes if change.statement_id in author.undoes]
        if not undone:
            return None
        if len(undone) < len(self.changes):
            # A conflict with another change may have stopped the undo partway. The value shows how far back it got.
            for change in undone:
                if change.old_value_hash == hash(new):
                    return change
        # The undo may also have reverted statements from before this trace, whose old values are not known here.
        return undone[0] if undone[0] is self.changes[0] else None


class _LinkTrace(msgspec.Struct, array_like=True, gc=False):
    """The history of one link in one bag, as a count, because parallel lightweight edges repeat the same link.

    The undo aims for `original + by_others` occurrences. For example, if a link occurred twice, a selected statement
    removed both, and a later statement added one, then the undo raises the count from 1 to 3.
    """

    # The count before the first selected write.
    original: int
    # The net change by the selected statements that has not been reverted yet. Negative for removals.
    by_selected: int = 0
    # The net change by all other statements.
    by_others: int = 0
    # What each statement has contributed to `by_selected`.
    shares: dict[int, int] = msgspec.field(default_factory=dict)

    def add_change(self, added: int, author: VersionAuthor) -> None:
        """Split a change of the count between `by_selected` and `by_others`. `added` is negative for a removal."""
        counts_as_selected = author.is_selected or author.is_earlier_undo
        share = added if counts_as_selected else self._count_reverted(added, author)
        if share:
            self.by_selected += share
            self.shares[author.statement_id] = self.shares.get(author.statement_id, 0) + share
        elif added > 0 and not author.restores_old_state:
            # A new link must survive the undo, even if others previously removed a selected statement's link.
            self.by_others = max(self.by_others, -self.original)
        self.by_others += added - share

    def _count_reverted(self, added: int, author: VersionAuthor) -> int:
        """Return the part of `added` with which another undo or a recovery reverts the selected statements."""
        if not author.restores_old_state:
            return 0
        # Recoveries, and undos in older archives, do not list what they revert, so they may revert any statement.
        reverted_ids = author.undoes.intersection(self.shares) if author.is_declared_undo else self.shares.keys()
        # Only changes in the opposite direction can be reverted. Multiplying by `-sign` makes those positive.
        sign = 1 if added > 0 else -1
        revertible_selected = -sign * sum(self.shares[statement_id] for statement_id in reverted_ids)
        revertible_others = max(-sign * self.by_others, 0)
        # Parallel lightweight edges are indistinguishable, so assume that the changes of others are reverted first.
        remaining = abs(added) - revertible_others
        return sign * max(min(revertible_selected, remaining), 0)


class RecordTrace(msgspec.Struct, array_like=True, gc=False):
    """What the selected statements did to a record, and what happened to it afterwards.

    Add all writes in log order, and then build the tasks. Tracing starts at the first selected write. Earlier writes
    only update `current`.
    """

    # The newest version so far, or None if the record does not exist.
    current: RawRecord | None
    # The version before the first selected write, or the version that this write created. None until tracing starts.
    first: RawRecord | None = None
    # The newest version since tracing started. Unlike `current`, it is kept when the record is deleted.
    latest: RawRecord | None = None
    # Whether the first selected write created the record.
    is_created: bool = False
    # Whether an earlier run of this undo deleted the record, which leaves no selected updates to revert.
    is_deleted_by_undo: bool = False
    # The last unrelated statement that wrote the record since tracing started, or 0.
    last_writer: int = 0
    existence: _FieldTrace = msgspec.field(default_factory=_FieldTrace)
    # Excludes bags. These traces outlive a deletion of the record, because the record may come back.
    fields: dict[str, _FieldTrace] = msgspec.field(default_factory=dict)
    links: dict[BagLink, _LinkTrace] = msgspec.field(default_factory=dict)

    def add_writes(self, writes: Iterable[ArchivedWrite], graph: GraphSchema, snapshot_id: str) -> None:
        """Trace the next archived writes of the record, in log order.

        Normally each write is turned into a full version, which is compared with the previous version. But a popular
        vertex may have thousands of link changes (writes that only add or remove edges) in a row. These take a fast
        path that decodes the vertex only once.

        Raises:
            ChangesDoNotFit: a link change does not match the previous version. The error mentions `snapshot_id`.
        """
        replay = RecordReplay(self.current, snapshot_id)
        # The decoded edge lists of the vertex, cached during a run of link changes.
        bags = None
        for write in writes:
            if is_link_change(write.columns, write.row):
                if bags is None:
                    bags = self._read_plain_bags(graph)
                if self._try_add_link_change(write, replay, bags):
                    continue
            self._add_full_write(write, replay, graph)
            bags = None
        self._catch_up(replay)

    def _try_add_link_change(self, write: ArchivedWrite, replay: RecordReplay, bags: dict[str, Counter[RID]]) -> bool:
        """Trace a link change without building its version. If that is impossible, do nothing and return False."""
        if self.first is None and not write.author.is_selected:
            # Tracing has not started, so just keep the record up to date. It was not loaded at all if the first
            # selected write creates it again.
            if self.current is not None:
                replay.apply_row(write.columns, write.row)
            return True

        bag_changes = write.columns.link_changes[write.row].fields
        if not bags or any(change.name not in bags for change in bag_changes):
            return False
        replay.apply_row(write.columns, write.row)
        for change in bag_changes:
            self._trace_bag(bags[change.name], change, write.author)
        return True

    def _add_full_write(self, write: ArchivedWrite, replay: RecordReplay, graph: GraphSchema) -> None:
        """Build the version that a write produced, and trace it."""
        self._catch_up(replay)
        replay.apply_row(write.columns, write.row)
        self.add_version(replay.build_record(), write.author, graph)

    def _read_plain_bags(self, graph: GraphSchema) -> dict[str, Counter[RID]]:
        """Return the bags whose link changes affect only `links`, and so can be traced without comparing versions."""
        if self.first is None or self.current is None or not graph.is_vertex(self.current):
            return {}
        vertex = MutableVertex(self.current, graph)
        return {name: bag for name, bag in vertex.bags.items() if vertex.bag_types[name] is not RID}

    def _trace_bag(self, bag: Counter[RID], change: FieldLinks, author: VersionAuthor) -> None:
        """Trace the links that a change adds to and removes from a bag, and update `bag` accordingly."""
        self._update_last_writer(author)
        differences = Counter(map(RID, change.added))
        differences.subtract(map(RID, change.removed))
        for target, added in differences.items():
            if added and is_record_id(target):
                self._trace_link((change.name, target), bag[target], added, author)
                bag[target] += added

    def _catch_up(self, replay: RecordReplay) -> None:
        """Update `current` and `latest` with the link changes that were traced without building their versions."""
        self.current = replay.build_record()
        if self.first is not None and self.current is not None:
            self.latest = self.current

    def add_version(self, version: RawRecord | None, author: VersionAuthor, graph: GraphSchema) -> None:
        """Compare the next version with the previous one, and trace the changes in existence, fields and links.

        `version` is None if the record was deleted. Tracing starts at the first version written by a selected
        statement, that is, by a statement to undo.

        Three versions are kept: `first` is the record before that write (or as that write created it), `current`
        is the newest version or None, and `latest` is the newest version that was not a deletion.
        """
        previous = self.current
        self.current = version
        if self.first is None:
            if not author.is_selected:
                return
            self.first = version if previous is None else previous
            self.latest = self.first
            self.is_created = previous is None
        self._update_last_writer(author)

        if previous is None or version is None:
            self._trace_existence(previous, version, author)
        elif _is_same_value_write(previous, version, author, graph):
            for trace in (self.existence, *self.fields.values()):
                trace.add_same_value_write(author.statement_id)

        if version is not None and self.latest is not None:
            # Undoing a creation deletes the record, so its fields need no tracing. That also applies if the selected
            # statement brought back a record that another statement had deleted.
            is_selected_creation = author.is_selected and previous is None and self._has_creation_to_undo()
            if not is_selected_creation:
                self._trace_fields(self.latest, version, author, graph)
            self.latest = version

        # Edge changes by other statements matter only once a selected statement has changed some link.
        if (author.is_selected or self.links) and graph.may_differ_in_bags(previous, version):
            old_links = count_links(previous, graph)
            new_links = count_links(version, graph)
            changed_links = {link for link, _ in old_links.items() ^ new_links.items()}
            for link in changed_links:
                self._trace_link(link, old_links[link], new_links[link] - old_links[link], author)

    def _update_last_writer(self, author: VersionAuthor) -> None:
        if not (author.is_selected or author.is_earlier_undo):
            self.last_writer = author.statement_id

    def _trace_link(self, link: BagLink, old_count: int, added: int, author: VersionAuthor) -> None:
        if author.is_selected or link in self.links:
            self.links.setdefault(link, _LinkTrace(old_count)).add_change(added, author)

    def _has_creation_to_undo(self) -> bool:
        return self.existence.pending is not None and self.existence.pending.original is None

    def _trace_existence(self, previous: RawRecord | None, version: RawRecord | None, author: VersionAuthor) -> None:
        """Trace a creation (`previous` is None) or a deletion (`version` is None)."""
        writer = next((revert.writer for revert in self._collect_reverts().values() if revert.writer), 0)
        if author.is_selected and version is None and self.existence.pending and writer:
            # A selected creation and deletion must not cancel out if that would lose another write between them.
            self.existence.pending = _PendingRevert(self.existence.pending.original, writer, _EXISTS)

        old_state = None if previous is None else _EXISTS
        new_state = None if version is None else _EXISTS
        self.existence.add_change(old_state, new_state, author)
        self.is_deleted_by_undo = version is None and author.is_earlier_undo and not author.is_selected
        if self.is_created and previous is None and self.existence.pending is None:
            # The creation was already undone, including all updates. If others recover the record, that is later work.
            self.fields.clear()

    def _trace_fields(self, old: RawRecord, new: RawRecord, author: VersionAuthor, graph: GraphSchema) -> None:
        """Trace the fields that differ between two versions, as far as the selected statements affect them."""
        is_covered = self.existence.pending is not None
        if author.is_selected or is_covered:
            names = graph.list_differences(old, new)
        else:
            names = list_different_fields(old, new, self.fields) if self.fields else []
        if names:
            old_fields = read_fields(old)
            new_fields = read_fields(new)
            for name in names:
                trace = self.fields.setdefault(name, _FieldTrace())
                trace.add_change(old_fields.get(name), new_fields.get(name), author, is_covered=is_covered)

    def _collect_reverts(self) -> dict[str, _PendingRevert]:
        return {name: trace.pending for name, trace in self.fields.items() if trace.pending}

    def list_same_value_writers(self) -> Iterator[tuple[str, int]]:
        """Yield each field that remains to be reverted with each later statement that wrote the record unchanged."""
        for name, trace in ((EXISTENCE, self.existence), *self.fields.items()):
            if trace.pending is not None:
                yield from ((name, writer) for writer in trace.pending.same_value_writers)

    def build_record_task(self, may_have_assigned: Callable[[int, str], bool]) -> RecordTask | None:
        """Turn this record's traced history into an undo task: its old state, and the later writes that conflict.

        For example, the statement to undo changed `price` from 1 to 2, and statement S then set it to 3. The task
        contains the record with price 1 (the `original`), and notes that S (the `writer`) assigned 3 (the
        `writer_value`). A writer of 0 means that there was no later write. The record's existence is traced like a
        field, with the value None while the record is missing. Edge lists get separate tasks.
        `may_have_assigned` says whether a statement that wrote the record unchanged may have assigned a field.

        Returns None if the statements never wrote the record, or if it is missing and should stay missing. A task
        is returned even if it has nothing to revert, because a vertex's old edge lists determine the list names and
        the order of its recovered edges.
        """
        existence_revert = self.existence.pending
        is_missing = self.current is None
        stays_missing = is_missing and existence_revert is None and (self.is_created or self.is_deleted_by_undo)
        if self.first is None or self.latest is None or stays_missing:
            return None

        if existence_revert is None:
            existed = None  # no creation or deletion to undo
            existence_writer = 0
            is_deleted_by_others = is_missing
        else:
            existed = existence_revert.original is not None
            existence_writer = existence_revert.writer
            is_deleted_by_others = is_missing and existence_revert.writer != 0 and existence_revert.writer_value is None

        field_reverts = self._collect_reverts()
        old_record = replace_fields(self.first, {name: revert.original for name, revert in field_reverts.items()})
        later_values = {name: revert.writer_value for name, revert in field_reverts.items() if revert.writer}
        reversal = Reversal(
            latest=self.latest,
            field_writers={name: revert.writer for name, revert in field_reverts.items()},
            with_later_values=replace_fields(old_record, later_values) if later_values else None,
            existed=existed,
            puts_back=is_missing and not is_deleted_by_others,
            record_writer=self.last_writer if is_deleted_by_others else existence_writer,
            same_value_writers={
                name: writer for name, writer in self.list_same_value_writers() if may_have_assigned(writer, name)
            },
        )
        return RecordTask(old_record, selected=True, reversal=reversal)

    def build_link_tasks(self, rid: RID) -> list[LinkTask]:
        """Return the tasks that undo the selected statements in the bags of this record."""
        tasks = []
        for (bag, target), trace in self.links.items():
            wanted_count = max(trace.original + trace.by_others, 0)
            if trace.by_selected > 0:
                tasks.append(LinkTask(rid, bag, target, wanted_count, at_most=True))
            elif trace.by_selected < 0 and wanted_count > 0:
                tasks.append(LinkTask(rid, bag, target, wanted_count))
        return tasks


def _is_same_value_write(old: RawRecord, new: RawRecord, author: VersionAuthor, graph: GraphSchema) -> bool:
    """Return whether a client's later write has changed neither a field nor an edge."""
    if author.is_selected or author.restores_old_state:
        return False
    return not (graph.may_differ_in_bags(old, new) or list_different_fields(old, new))


def count_links(record: RawRecord | None, graph: GraphSchema) -> Counter[BagLink]:
    """Count the occurrences of each link in the bags of a vertex. The result is empty for any other record."""
    if record is None or not graph.is_vertex(record):
        return Counter()
    bags = MutableVertex(record, graph).bags
    return Counter({(name, target): count for name, bag in bags.items() for target, count in bag.items()})
