"""Decides which fields a later write may have set to the values that they already had. This module does no I/O.

The archive stores the effect of a write, not its assignments. If a write changes one field, nothing shows whether it
also assigned others. But a write that changes nothing at all has still assigned something, perhaps the very value that
the undo would revert. It is a conflict in every field, unless the statement's other records show what it assigns. A
field whose value the undone statements removed is never such a conflict.
"""

from collections.abc import Iterable

from quiesce.records import RecordKind
from quiesce.v1.changes_pb2 import Change
from quiesce_core.recovery.fields import split_body
from quiesce_core.recovery.planning import EXISTENCE


class SameValueStatements:
    """The later statements that wrote a traced record without changing it.

    Attributes:
        ids: these statements. The caller adds them, and passes their writes first to `check_write`, and then to
            `read_statements`.
    """

    def __init__(self) -> None:
        self.ids: set[int] = set()
        self._mixed_ids: set[int] = set()
        # The fields that each statement has assigned. It has no entry if they are unknown.
        self._assigned_names: dict[int, set[str]] = {}

    def check_write(self, change: Change) -> None:
        """Find out from its bodies whether a write is a transaction that does different things to its records."""
        if change.statement_id in self.ids and not _assigns_common_value(change):
            self._mixed_ids.add(change.statement_id)

    def read_statements(self, changes: Iterable[Change]) -> None:
        """Collect the fields that the statements changed in other records. The changes need no bodies."""
        for change in changes:
            if change.statement_id not in self.ids:
                continue
            # Only an UPDATE takes several writes, and it assigns the same fields in all of them.
            if change.statement_continues:
                self._mixed_ids.discard(change.statement_id)
            # A large write lists only the fields of its first records, which is enough for the same reason.
            for updated in change.updated_fields:
                self._assigned_names.setdefault(change.statement_id, set()).update(updated.names)
        for statement_id in self._mixed_ids:
            self._assigned_names.pop(statement_id, None)

    def dismiss(self, statement_ids: Iterable[int]) -> None:
        """Ignore these statements, because they were undone."""
        self.ids.difference_update(statement_ids)

    def may_have_assigned(self, statement_id: int, field_name: str) -> bool:
        """Return whether a statement may have assigned a field. Any write counts for the record's EXISTENCE."""
        if statement_id not in self.ids:
            return False
        names = self._assigned_names.get(statement_id)
        return field_name == EXISTENCE or not names or field_name in names


def _assigns_common_value(change: Change) -> bool:
    """Return whether a write only updates documents, and leaves a field that it changed equal in all of them."""
    if any(any(columns.created) or set(columns.kinds) != {RecordKind.DOCUMENT} for columns in change.clusters):
        return False
    names = {name for updated in change.updated_fields for name in updated.names}
    bodies = (body for columns in change.clusters for body in columns.bodies)
    first_fields = split_body(next(bodies))
    for body in bodies:
        fields = split_body(body)
        names = {name for name in names if fields.get(name) == first_fields.get(name)}
        if not names:
            break
    return bool(names)
