"""Limits how much work one user can queue up in the Raft log. See docs/decisions/0127.

The cost of a write is only known once it is applied: a 20-byte request can delete a record with 100,000 index keys. A
leader that merely delayed proposals would find out too late, with hours of work already in the log. Instead, the state
machine keeps a running total of each user's work, and the leader stamps each write with a `work_limit`. If the user's
total has reached that limit by the time the write is applied, the write is rejected without doing any work.
"""

from quiesce.errors import UserThrottled
from quiesce.internal.v1.peer_pb2 import Command
from quiesce.limits import UNAPPLIED_WORK
from quiesce_node.state.pending import PendingChanges
from quiesce_node.store import keys
from quiesce_node.store.engine import META

# Cheaper writes are not counted, which avoids writing an extra key. The limit on pending proposals bounds their work.
MIN_COUNTED_WORK = 100_000
_RETRY_MS = 100


class UserWork:
    """The running total of work units that each user's writes have consumed. Only differences are meaningful."""

    def __init__(self, pending: PendingChanges) -> None:
        self._pending = pending
        rows = pending.engine.scan(META, keys.WORK_PREFIX, keys.get_prefix_end(keys.WORK_PREFIX))
        self._totals: dict[str, int] = {
            key.removeprefix(keys.WORK_PREFIX).decode(): keys.unpack_value(keys.WORK_VALUE, value)[0]
            for key, value in rows
        }

    def compute_limit(self, user: str) -> int:
        """Return the `work_limit` for a write that is proposed now. Any thread may call this."""
        return self._totals.get(user, 0) + UNAPPLIED_WORK

    def check_limit(self, command: Command) -> None:
        """Raise UserThrottled if the user's earlier writes have used up this write's `work_limit`, unless that is 0."""
        if 0 < command.work_limit <= self._totals.get(command.user, 0):
            raise UserThrottled(retry_ms=_RETRY_MS)

    def add_work(self, command: Command, work: int) -> None:
        """Add a write's work to its user's total, whether or not the write succeeded."""
        if work >= MIN_COUNTED_WORK and command.work_limit:
            total = self._totals[command.user] = self._totals.get(command.user, 0) + work
            self._pending.put(META, keys.WORK_PREFIX + command.user.encode(), keys.WORK_VALUE.pack(total))

    def remove_user(self, user: str) -> None:
        """Delete a user's total."""
        if self._totals.pop(user, None) is not None:
            self._pending.put(META, keys.WORK_PREFIX + user.encode(), None)
