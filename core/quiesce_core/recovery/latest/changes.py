"""Reads the changes after a snapshot: from the archives of each cluster in the lineage, and then from the change log.

Users recover right after a mistake, while the archive is still behind. The change log has the rest at once, and also
if the archiver is paused or stuck. Only the change files after the snapshot are read, or their summaries. Another
repository is opened only for changes that neither the snapshot's repository nor the change log has.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from quiesce.errors import (
    ArchiveGap,
    ChangesDoNotFit,
    ChangesNotArchived,
    DamagedObject,
    QuiesceError,
    RepositoryUnusable,
)
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.v1.changes_pb2 import Change
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.coverage import compute_coverage
from quiesce_core.repository.archive.search import scan_changes
from quiesce_core.repository.archive.window import compute_window, get_snapshot_position
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Manifest

REPOSITORY_ERRORS = (DamagedObject, RepositoryUnusable)
_LOG_START = ChangePosition(0)


class ArchiveRepository(NamedTuple):
    """A repository that may contain archives. `is_continuous` is true if continuous backup writes to it now."""

    name: str
    open: Callable[[], Repository]
    is_continuous: bool = False


class Gap(NamedTuple):
    """Changes that were not read. `until` is None if they reach the present.

    `cause` says why changes that continuous backup has recorded are unreadable. It is empty if none were recorded.
    """

    after: ChangePosition
    until: ChangePosition | None
    cause: str


class Stretch(NamedTuple):
    """The part of one cluster's log that leads from the snapshot to the live data.

    `until` is None for the running cluster. Continuous backup is known to have recorded the changes after
    `recorded_after`, even if no archive has them now.
    """

    cluster_id: str
    after: ChangePosition
    until: ChangePosition | None
    recorded_after: ChangePosition | None = None


def list_stretches(snapshot: Manifest, lineage: Lineage) -> list[Stretch]:
    """Return one stretch for each cluster, from the snapshot's cluster to the running one."""
    stretches = []
    after = get_snapshot_position(snapshot)
    for ancestor in reversed(lineage.ancestors[: lineage.cluster_ids.index(snapshot.cluster_id)]):
        # The descendant never had what its ancestor wrote after they parted.
        if takeover := ancestor.takeover:
            stretches.append(Stretch(ancestor.cluster_id, after, takeover.position, takeover.position.previous()))
        else:
            stretches.append(Stretch(ancestor.cluster_id, after, ChangePosition(ancestor.index)))
        after = _LOG_START
    return [*stretches, Stretch(lineage.cluster_id, after, None)]


def find_timeline_id(repository: Repository, cluster_id: str, snapshot: Manifest) -> str:
    """Return the timeline in which a cluster continues the history of a snapshot."""
    if cluster_id == snapshot.cluster_id:
        return snapshot.timeline_id
    return next((timeline.id for timeline in compute_window(repository).list_timelines(cluster_id)), cluster_id)


class _OpenArchive:
    """One cluster's archive in one repository. Each failed read shows better which parts of it are readable.

    It assumes at first that there is no gap, because finding the gaps takes a request for each group of files.
    """

    def __init__(self, repository: ArchiveRepository, cluster_id: str, snapshot: Manifest) -> None:
        # The bounds of the archived changes, and of each readable part of them.
        self._start = _LOG_START
        self._end: ChangePosition | None = None
        self.readable: list[tuple[ChangePosition, ChangePosition]] = []
        self._failure = f"repository {repository.name} cannot be read"
        self._damaged_names: set[str] | None = None
        with contextlib.suppress(ChangesDoNotFit, *REPOSITORY_ERRORS):
            opened = repository.open()
            self.archive = Archive(opened, find_timeline_id(opened, cluster_id, snapshot))
            end = self.archive.read_end()
            self._end = end.position if end else _LOG_START
            self._failure = "the archive has a gap"
            if end and cluster_id == snapshot.cluster_id:
                with contextlib.suppress(ChangesNotArchived, DamagedObject):
                    self.archive.check_base(snapshot)
            self.readable = [(self._start, self._end)]

    def explain_gap(self, after: ChangePosition) -> str:
        """Return why the changes after a position were not read here, or "" if the archive never had them."""
        return self._failure if self._end is None or self._start <= after < self._end else ""

    def find_readable(self, error: QuiesceError) -> None:
        """Correct `readable`, because reading a part of it has failed."""
        damaged_names = set()
        if isinstance(error, DamagedObject):
            damaged_names.add(error.fields["object"])
            self._failure = f"{error.fields['object']} is damaged"
        if self._damaged_names is not None and damaged_names <= self._damaged_names:
            self.readable = []  # the coverage would be as wrong as before
            return
        self._damaged_names = damaged_names.union(self._damaged_names or ())
        coverage = compute_coverage(self.archive, self._damaged_names)
        self.readable = [(span.after, span.until) for span in coverage.unbroken_spans]
        # Unless retention has deleted its first files, the archive never had the changes before them.
        if coverage.spans and not coverage.numbers.start:
            self._start = coverage.spans[0].after


class LaterChanges:
    """The changes that lead from a snapshot of this cluster, or of an ancestor, to the live data.

    The first of `repositories` contains the snapshot. `visit` is called in a thread with each change and each gap, in
    log order. Without `with_bodies`, a change may lack its bodies.
    """

    def __init__(
        self,
        snapshot: Manifest,
        repositories: Sequence[ArchiveRepository],
        visit: Callable[[Change | Gap], None],
        *,
        with_bodies: bool,
    ) -> None:
        self._snapshot = snapshot
        self._repositories = repositories
        self._visit = visit
        self._with_bodies = with_bodies

    async def read(self, client: DaemonClient, lineage: Lineage) -> None:
        """Visit everything up to the present."""
        *inherited, own = list_stretches(self._snapshot, lineage)
        for stretch in inherited:
            await asyncio.to_thread(self._read_archives, stretch, self._repositories)

        first, *others = self._repositories
        repositories = [first, *(other for other in others if other.is_continuous)]
        status = (await client.admin.get_change_log()).status
        while True:
            log_start = ChangePosition.from_message(status.complete_after) if status.enabled else None
            if status.enabled:
                own = own._replace(recorded_after=ChangePosition.from_message(status.enabled_at))
            own = own._replace(after=await asyncio.to_thread(self._read_archives, own, repositories, log_start))
            if not status.enabled:
                return
            # The change log may have been trimmed while the archives were read.
            status = (await client.admin.get_change_log()).status
            if status.enabled and ChangePosition.from_message(status.complete_after) <= own.after:
                last = ChangePosition.from_message(status.last)
                await self._read_change_log(client, lineage.cluster_id, own.after, last)
                return

    def _read_archives(
        self, stretch: Stretch, repositories: Sequence[ArchiveRepository], log_start: ChangePosition | None = None
    ) -> ChangePosition:
        """Visit a stretch, and return where that has ended. The change log has everything after `log_start`."""
        archives: list[_OpenArchive] = []
        position = stretch.after
        while stretch.until is None or position < stretch.until:
            parts = [(archive, after, until) for archive in archives for after, until in archive.readable]
            is_in_log = log_start is not None and log_start <= position
            if part := next(((archive, until) for archive, after, until in parts if after <= position < until), None):
                archive, until = part
                position = self._read_part(archive, position, min(until, stretch.until or until))
            elif is_in_log and archives:
                break
            elif len(archives) < len(repositories):
                archives.append(_OpenArchive(repositories[len(archives)], stretch.cluster_id, self._snapshot))
            else:
                starts = [after for _, after, _ in parts if after > position]
                gap_end = min(filter(None, [*starts, stretch.until, log_start]), default=None)
                causes = [archive.explain_gap(position) for archive in archives]
                if stretch.recorded_after and gap_end and stretch.recorded_after < gap_end:
                    causes.append("no archive has them")
                self._visit(Gap(position, gap_end, next(filter(None, causes), "")))
                if gap_end is None:
                    break
                position = gap_end
        return position

    def _read_part(self, opened: _OpenArchive, after: ChangePosition, until: ChangePosition) -> ChangePosition:
        """Visit the changes between two positions, and return the position that was reached."""
        read = Archive.read_changes if self._with_bodies else scan_changes
        try:
            with contextlib.closing(read(opened.archive, after, until)) as changes:
                for change in changes:
                    self._visit(_add_definition(opened.archive, change))
                    after = ChangePosition.from_message(change.position)
        except (ArchiveGap, ChangesNotArchived, DamagedObject) as error:
            opened.find_readable(error)
            return after
        return until

    async def _read_change_log(
        self, client: DaemonClient, cluster_id: str, after: ChangePosition, last: ChangePosition
    ) -> None:
        if after < last:
            async with contextlib.aclosing(client.admin.watch_all(WatchToken(cluster_id, after))) as responses:
                async for response in responses:
                    await asyncio.to_thread(self._visit_all, response.changes)
                    if WatchToken.from_message(response.token).position >= last:
                        break

    def _visit_all(self, changes: Iterable[Change]) -> None:
        for change in changes:
            self._visit(change)


def _add_definition(archive: Archive, change: Change) -> Change:
    """Return a schema change with its definition, which a summary omits. Other changes are returned as they are."""
    if not change.HasField("schema") or change.schema.dropped or change.schema.HasField("definition"):
        return change
    position = ChangePosition.from_message(change.position)
    [complete] = archive.read_changes(position.previous(), position, change.database_id)
    return complete
