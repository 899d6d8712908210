"""Bounds the work of one user's writes that are in the log, but not applied yet. See docs/decisions/0127.

Only the apply shows what a write costs: twenty bytes may delete a record with 100,000 keys. So a leader that only
delays proposals would learn too late, with hours of work in the log. Instead the state counts the work of each user,
and each write says up to which count it may be applied. A write that comes later is refused without any work.
"""

from __future__ import annotations

from quiesce import reasons
from quiesce.internal.v1.peer_pb2 import Command
from quiesce.limits import UNAPPLIED_WORK
from quiesce_node.state.pending import PendingChanges
from quiesce_node.store import keys
from quiesce_node.store.engine import META

# Cheaper writes are not counted, which saves a key in the store. The limit of waiting proposals bounds their work.
MIN_COUNTED_WORK = 100_000
_RETRY_MS = 100


class UserWork:
    """The units of work that the writes of each user have needed so far. Only differences have a meaning."""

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
        """Check that the user's earlier writes have not used up the `work_limit` of a write.

        Raises:
            UserThrottled: they have.
        """
        if 0 < command.work_limit <= self._totals.get(command.user, 0):
            raise reasons.user_throttled(retry_ms=_RETRY_MS)

    def add_work(self, command: Command, work: int) -> None:
        """Count the work of a write, whether it has succeeded or not."""
        if work >= MIN_COUNTED_WORK and command.work_limit:
            total = self._totals[command.user] = self._totals.get(command.user, 0) + work
            self._pending.put(META, keys.WORK_PREFIX + command.user.encode(), keys.WORK_VALUE.pack(total))

    def remove_user(self, user: str) -> None:
        """Delete the count of a user."""
        if self._totals.pop(user, None) is not None:
            self._pending.put(META, keys.WORK_PREFIX + user.encode(), None)
