"""Reads the changes after a snapshot: first from the archive, and then from the cluster's change log.

Users recover right after a mistake, while the archive is still behind. The change log has the rest at once, and also
if the archiver is paused or stuck. Only the change files after the snapshot are read, or their summaries.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable

from quiesce.errors import ArchiveGap, ChangesDoNotFit, ChangesNotArchived
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.v1.changes_pb2 import Change
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.search import scan_changes
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.lineage import Lineage


class LaterChanges:
    """The changes that lead from a snapshot of this cluster, or of an ancestor, to the live data.

    The attributes are valid after `read`.

    Attributes:
        archived_until: how far the snapshot's repository can replay them.
        reaches_present: whether the newest changes of the cluster were read.
        is_complete: whether all changes from the snapshot to the present were read.
    """

    def __init__(self, client: DaemonClient, point: RecoveryPoint, lineage: Lineage) -> None:
        self._client = client
        self._snapshot = point.snapshot
        self._start = point.position
        self._archive = Archive(point.repository, point.snapshot.timeline_id)
        self._cluster_id = lineage.cluster_id
        self._ancestor = next((one for one in lineage.ancestors if one.cluster_id == point.snapshot.cluster_id), None)
        # Set if this cluster was promoted in place of the snapshot's cluster, whose history its change log continues.
        self._takeover = self._ancestor.takeover if self._ancestor and self._ancestor is lineage.ancestors[0] else None
        self.archived_until = point.position
        self.reaches_present = False
        self.is_complete = False

    async def read(self, visit: Callable[[Change], None], *, with_bodies: bool = False) -> None:
        """Call `visit` in a thread with each change, in log order. Without `with_bodies`, it may lack its bodies.

        Raises:
            DamagedObject: the change file after `archived_until` is damaged.
        """
        try:
            await asyncio.to_thread(self._read_archive, visit, with_bodies=with_bodies)
        except ArchiveGap, ChangesDoNotFit:
            return  # no later change can be replayed on this snapshot
        if self._ancestor is None or self._takeover is not None:
            await self._read_change_log(visit)

    def can_replay(self, position: ChangePosition) -> bool:
        """Return whether a recovery can reach a change once it is archived. It cannot replay across a promotion."""
        return self._takeover is None or position <= self.archived_until

    def _read_archive(self, visit: Callable[[Change], None], *, with_bodies: bool) -> None:
        archive = self._archive
        end = archive.read_end()
        if end is None:
            return
        until = end.position
        if (ancestor := self._ancestor) is not None:
            # This cluster never had what its ancestor wrote after they parted.
            until = min(until, ancestor.takeover.position if ancestor.takeover else ChangePosition(ancestor.index))
        if until <= self._start:
            return
        try:
            archive.check_base(self._snapshot)
        except ChangesNotArchived:
            return  # the archive begins after the snapshot

        read = Archive.read_changes if with_bodies else scan_changes
        with contextlib.closing(read(archive, self._start, until)) as changes:
            for change in changes:
                visit(self._add_definition(change))
                self.archived_until = ChangePosition.from_message(change.position)
        self.archived_until = until

    def _add_definition(self, change: Change) -> Change:
        """Return a schema change with its definition, which a summary omits. Other changes are returned as they are."""
        if not change.HasField("schema") or change.schema.dropped or change.schema.HasField("definition"):
            return change
        position = ChangePosition.from_message(change.position)
        [complete] = self._archive.read_changes(position.previous(), position, change.database_id)
        return complete

    async def _read_change_log(self, visit: Callable[[Change], None]) -> None:
        status = (await self._client.admin.get_change_log()).status
        enabled_at = ChangePosition.from_message(status.enabled_at)
        if not status.enabled or (self._takeover is None and enabled_at > self._start):
            return
        read_until = self.archived_until if self._takeover is None else enabled_at
        # The log may have been trimmed beyond the end of a copy that lags, or of a repository without an archive.
        after = max(read_until, ChangePosition.from_message(status.complete_after))
        last = ChangePosition.from_message(status.last)
        if after < last:
            token = WatchToken(self._cluster_id, after)
            async with contextlib.aclosing(self._client.admin.watch_all(token)) as responses:
                async for response in responses:
                    await asyncio.to_thread(_visit_all, response.changes, visit)
                    if WatchToken.from_message(response.token).position >= last:
                        break
        self.reaches_present = True
        reaches_takeover = self._takeover is None or self.archived_until == self._takeover.position
        self.is_complete = after == read_until and reaches_takeover


def _visit_all(changes: Iterable[Change], visit: Callable[[Change], None]) -> None:
    for change in changes:
        visit(change)
