"""Follows one record from just before a statement to the end of the archive, and says how to undo the statement. Pure.

The archive has no old values. They come from the version before each write of the statement. Later versions show who
has changed the same fields since. A later statement that was itself undone does not count. See docs/decisions/0126.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from dataclasses import dataclass, field

from quiesce.records import RID, Record
from quiesce_core.recovery.fields import compare_fields, copy_fields
from quiesce_core.recovery.planning import LinkTask, RecordTask, Reversal
from quiesce_core.recovery.vertices import GraphSchema, MutableVertex

# The id of an undo ends with so many bits that depend on the undone statement. The others depend on the job.
_UNDONE_BITS = 40
# A field with so many later writers is a conflict, even if they are undone.
_MAX_WRITERS = 20

# The name of a bag, and a record that it lists.
BagLink = tuple[str, RID]


def derive_undo_id(statement_id: int, job_id: str) -> int:
    """Return the statement id for the writes of a job that undoes a statement. It is never 0."""
    return (_hash(job_id.encode(), 64 - _UNDONE_BITS) or 1) << _UNDONE_BITS | _mark_undone(statement_id)


def is_undo_of(candidate_id: int, statement_id: int) -> bool:
    """Return whether a statement is an undo of another one."""
    return candidate_id % (1 << _UNDONE_BITS) == _mark_undone(statement_id)


def _mark_undone(statement_id: int) -> int:
    return _hash(statement_id.to_bytes(8), _UNDONE_BITS)


def _hash(data: bytes, bits: int) -> int:
    return int.from_bytes(hashlib.blake2b(data, digest_size=bits // 8).digest())


@dataclass(slots=True)
class RecordTrace:
    """What a statement has done to a record, and what has happened to it since. Add all versions in their order."""

    # The newest version so far. None: the record does not exist.
    current: Record | None
    # The statement, its undos, the undos of these, and so on. Empty: the statement has not written the record yet.
    family: list[int] = field(default_factory=list)
    # These have the values of the changed fields before the statement and after it. None: the record was missing.
    before: Record | None = None
    after: Record | None = None
    # The fields that the statement has changed, without bags. Each has the statements that have changed it since.
    field_writers: dict[str, list[int]] = field(default_factory=dict)
    # The statements that have written the record since, in any field.
    record_writers: list[int] = field(default_factory=list)
    # One of these has deleted the record, and the record is still missing.
    is_deleted_since: bool = False
    # The links that the statement has added to bags (above 0) or removed, and how often each would be there without it.
    link_changes: dict[BagLink, int] = field(default_factory=dict)
    link_counts: dict[BagLink, int] = field(default_factory=dict)

    def add_own_version(self, version: Record | None, statement_id: int, graph: GraphSchema) -> None:
        """Add a version that the statement has written. None: it has deleted the record."""
        previous, self.current, self.is_deleted_since = self.current, version, False
        if is_first := not self.family:
            self.family, self.before, self.after = [statement_id], previous, version
        old_links, new_links = _count_links(previous, graph), _count_links(version, graph)
        for link in (old_links - new_links) + (new_links - old_links):
            self.link_counts.setdefault(link, old_links[link])
            self.link_changes[link] = self.link_changes.get(link, 0) + new_links[link] - old_links[link]
        if self.before is None or previous is None:
            self.after = version
        elif version is None:
            # The record comes back with all that other statements have written until now.
            own_names = {name for name, writers in self.field_writers.items() if not find_writer(writers)}
            names = [difference.name for difference in graph.list_differences(self.before, previous)]
            self.before = copy_fields(self.before, previous, [name for name in names if name not in own_names])
            self.after = None
        else:
            names = [difference.name for difference in graph.list_differences(previous, version)]
            new_names = [name for name in names if name not in self.field_writers]
            if not is_first:
                self.before = copy_fields(self.before, previous, new_names)
                self.after = copy_fields(self.after or version, version, names)
            self.field_writers.update({name: [] for name in new_names})

    def add_other_version(self, version: Record | None, statement_id: int, graph: GraphSchema) -> None:
        """Add a version that another statement has written. None: it has deleted the record."""
        previous, self.current, self.is_deleted_since = self.current, version, False
        if not self.family or statement_id in self.family[1:]:
            return
        if any(is_undo_of(statement_id, member) for member in self.family):
            self.family.append(statement_id)
            return
        _note_writer(self.record_writers, statement_id)
        self.is_deleted_since = version is None
        if self.field_writers:
            for difference in compare_fields(previous, version, self.field_writers):
                _note_writer(self.field_writers[difference.name], statement_id)
        if self.link_counts:
            old_links, new_links = _count_links(previous, graph), _count_links(version, graph)
            for link, count in self.link_counts.items():
                self.link_counts[link] = max(0, count + new_links[link] - old_links[link])

    def build_record_task(self) -> RecordTask | None:
        """Return the task that undoes the statement in this record, apart from its bags. None: there is none."""
        if self.after is None:
            # The record has come back before, and was deleted again on purpose. That is later work.
            stays_deleted = self.is_deleted_since and find_writer(self.record_writers)
            return None if self.before is None or stays_deleted else RecordTask(self.before, selected=True)
        if self.before is None:
            return RecordTask(self.after, True, Reversal(None, {}, find_writer(self.record_writers)))
        # Also without fields: the old bags of a vertex tell the names and the order for its edges.
        writers = {name: find_writer(writers) for name, writers in self.field_writers.items()}
        return RecordTask(self.before, True, Reversal(self.after.body if writers else b"", writers))

    def build_link_tasks(self, rid: RID) -> list[LinkTask]:
        """Return the tasks that undo the statement in the bags of this record."""
        return [
            LinkTask(rid, *link, self.link_counts[link], at_most=change > 0)
            for link, change in self.link_changes.items()
            if change > 0 or (change < 0 and self.link_counts[link])
        ]


def _note_writer(writers: list[int], statement_id: int) -> None:
    if statement_id not in writers and len(writers) < _MAX_WRITERS:
        writers.append(statement_id)


def find_writer(writers: list[int]) -> int:
    """Return the newest of some statements that is in effect, or 0. An undo and its statement cancel each other."""
    remaining = writers.copy()
    while remaining:
        writer = remaining.pop()
        undone = [earlier for earlier in remaining if is_undo_of(writer, earlier)]
        if not undone or len(writers) >= _MAX_WRITERS:
            return writer
        remaining.remove(undone[0])
    return 0


def _count_links(record: Record | None, graph: GraphSchema) -> Counter[BagLink]:
    if record is None or not graph.is_vertex(record):
        return Counter()
    bags = MutableVertex(record, graph).bags
    return Counter({(name, target): count for name, bag in bags.items() for target, count in bag.items()})
