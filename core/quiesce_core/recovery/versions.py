"""Rebuilds the successive versions of one record from archived changes, for the history and for undo.

A row of a change contains a full record, a deletion, or a *link change*, which describes how the edge lists of a
vertex differ from the previous version. See docs/decisions/0199.
"""

from quiesce.errors import ChangesDoNotFit
from quiesce.records import RID, RawRecord, RecordKind
from quiesce.records.changes import LINK_CHANGE_KIND, apply_link_change, get_link_change
from quiesce.v1.changes_pb2 import ClusterChange


class RecordReplay:
    """Applies changes to one record in order. Consecutive link changes edit a single buffer, without copying it.

    Args:
        record: the record before the first change, or None if it does not exist.
        snapshot_id: the snapshot that the changes follow, for error messages.
    """

    def __init__(self, record: RawRecord | None, snapshot_id: str) -> None:
        self._record = record
        self._snapshot_id = snapshot_id
        # The result of the link changes since `_record`. The body is None if there were none.
        self._relinked_body: bytearray | None = None
        self._relinked_version = 0

    def apply_row(self, columns: ClusterChange, row: int) -> None:
        """Apply the next change of the record. Raises ChangesDoNotFit."""
        rid = RID(columns.cluster, columns.positions[row]) if self._record is None else self._record.rid
        kind = columns.kinds[row]
        version = columns.versions[row]
        if kind != LINK_CHANGE_KIND:
            # Kind 0 marks a deletion.
            self.reset(RawRecord(rid, version, RecordKind(kind), columns.bodies[row]) if kind else None)
            return
        if self._relinked_body is None:
            self._relinked_body = bytearray(self._record.body if self._record else b"")
        try:
            apply_link_change(self._relinked_body, get_link_change(columns, row))
        except ValueError as error:
            raise ChangesDoNotFit(snapshot_id=self._snapshot_id, detail=f"at {rid}, {error}") from error
        self._relinked_version = version

    def reset(self, record: RawRecord | None) -> None:
        """Replace the record. None deletes it."""
        self._record = record
        self._relinked_body = None

    def build_record(self) -> RawRecord | None:
        """Return the current version, or None if there is no record. The object is the same until the next change."""
        if self._record is not None and self._relinked_body is not None:
            self.reset(
                RawRecord(self._record.rid, self._relinked_version, self._record.kind, bytes(self._relinked_body))
            )
        return self._record


def is_link_change(columns: ClusterChange, row: int) -> bool:
    """Return whether a row contains a link change."""
    return columns.kinds[row] == LINK_CHANGE_KIND and row < len(columns.link_changes)
