"""Reads the changes after a snapshot: first from the archive, and then from the cluster's change log.

Users recover right after a mistake, while the archive is still behind. The change log has the rest at once, and also
if the archiver is paused or stuck. Only the change files after the snapshot are read, or their summaries. If continuous
backup writes to another repository, that one is opened only for changes that the change log no longer has.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from typing import NamedTuple

from quiesce.errors import ArchiveGap, ChangesDoNotFit, ChangesNotArchived
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.v1.changes_pb2 import Change
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.search import scan_changes
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.lineage import Lineage


class ArchiveRepository(NamedTuple):
    """The repository to which continuous backup writes. `open` is None if that is the snapshot's repository."""

    name: str
    open: Callable[[], Repository] | None


class LaterChanges:
    """The changes that lead from a snapshot of this cluster, or of an ancestor, to the live data.

    The attributes are valid after `read`.

    Attributes:
        archived_until: how far the snapshot's repository can replay them.
        continued_until: how far they were read in the repository of continuous backup, if that was needed.
        reaches_present: whether the newest changes of the cluster were read.
        is_complete: whether all changes from the snapshot to the present were read.
        has_unread: whether continuous backup has recorded changes that could not be read.
    """

    def __init__(
        self, client: DaemonClient, point: RecoveryPoint, lineage: Lineage, continuous: ArchiveRepository | None
    ) -> None:
        self._client = client
        self._snapshot = point.snapshot
        self._start = point.position
        self._repository = point.repository
        self._open_continuous = continuous.open if continuous else None
        self._cluster_id = lineage.cluster_id
        self._ancestor = next((one for one in lineage.ancestors if one.cluster_id == point.snapshot.cluster_id), None)
        # Set if this cluster was promoted in place of the snapshot's cluster, whose history its change log continues.
        self._takeover = self._ancestor.takeover if self._ancestor and self._ancestor is lineage.ancestors[0] else None
        self._read_until = point.position
        self._stops_at_gap = False
        self.archived_until = point.position
        self.continued_until: ChangePosition | None = None
        self.reaches_present = False
        self.is_complete = False
        self.has_unread = False

    async def read(self, visit: Callable[[Change], None], *, with_bodies: bool = False) -> None:
        """Call `visit` in a thread with each change, in log order. Without `with_bodies`, it may lack its bodies.

        Raises:
            DamagedObject: the next change file is damaged.
            RepositoryUnusable, RepositoryUnreachable: the repository of continuous backup is needed, but is unusable.
        """
        try:
            await asyncio.to_thread(self._read_archive, self._repository, visit, with_bodies=with_bodies)
        finally:
            self.archived_until = self._read_until
        if self._open_continuous is not None and not await self._is_rest_in_change_log():
            repository = await asyncio.to_thread(self._open_continuous)
            await asyncio.to_thread(self._read_archive, repository, visit, with_bodies=with_bodies)
            if self._read_until > self.archived_until:
                self.continued_until = self._read_until
        self.has_unread = self._stops_at_gap
        if self._ancestor is None or self._takeover is not None:
            await self._read_change_log(visit)

    def can_replay(self, position: ChangePosition) -> bool:
        """Return whether a recovery can reach a change once it is archived. It cannot replay across a promotion."""
        return self._takeover is None or position <= self._read_until

    def is_beyond_gap(self, position: ChangePosition) -> bool:
        """Return whether the archive of continuous backup has a gap between the snapshot and a change."""
        is_own_gap = self._open_continuous is None or self.continued_until is not None
        return self._stops_at_gap and is_own_gap and position > self._read_until

    async def _is_rest_in_change_log(self) -> bool:
        if self._ancestor is not None:
            return False
        status = (await self._client.admin.get_change_log()).status
        return status.enabled and ChangePosition.from_message(status.complete_after) <= self._read_until

    def _read_archive(self, repository: Repository, visit: Callable[[Change], None], *, with_bodies: bool) -> None:
        archive = Archive(repository, self._snapshot.timeline_id)
        end = archive.read_end()
        if end is None:
            return
        until = end.position
        if (ancestor := self._ancestor) is not None:
            # This cluster never had what its ancestor wrote after they parted.
            until = min(until, ancestor.takeover.position if ancestor.takeover else ChangePosition(ancestor.index))
        if until <= self._read_until:
            return

        read = Archive.read_changes if with_bodies else scan_changes
        try:
            if self._read_until == self._start:
                archive.check_base(self._snapshot)
            with contextlib.closing(read(archive, self._read_until, until)) as changes:
                for change in changes:
                    visit(_add_definition(archive, change))
                    self._read_until = ChangePosition.from_message(change.position)
        except ChangesNotArchived:
            return  # the archive begins later
        except ArchiveGap, ChangesDoNotFit:
            self._stops_at_gap = True
            return
        self._read_until = until
        self._stops_at_gap = False

    async def _read_change_log(self, visit: Callable[[Change], None]) -> None:
        status = (await self._client.admin.get_change_log()).status
        if not status.enabled:
            return
        enabled_at = ChangePosition.from_message(status.enabled_at)
        read_until = max(self._read_until, enabled_at) if self._takeover is None else enabled_at
        # The log may have been trimmed beyond the end of what the archives could provide.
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
        is_joined = self._read_until == (read_until if self._takeover is None else self._takeover.position)
        is_trimmed = read_until < min(after, last)
        self.is_complete = is_joined and not is_trimmed
        self.has_unread = is_trimmed or (self._stops_at_gap and not is_joined)


def _add_definition(archive: Archive, change: Change) -> Change:
    """Return a schema change with its definition, which a summary omits. Other changes are returned as they are."""
    if not change.HasField("schema") or change.schema.dropped or change.schema.HasField("definition"):
        return change
    position = ChangePosition.from_message(change.position)
    [complete] = archive.read_changes(position.previous(), position, change.database_id)
    return complete


def _visit_all(changes: Iterable[Change], visit: Callable[[Change], None]) -> None:
    for change in changes:
        visit(change)
