"""Reads several repositories of one cluster side by side, so that `choose_point` can compare how far they reach.

Each may hold only a part of the backups: a copy lags behind its source, and a policy can move to another repository.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future, wait
from contextvars import copy_context
from dataclasses import dataclass, replace
from typing import NamedTuple

from quiesce.caching import cached_attribute
from quiesce.errors import ArchiveGap, ChangesNotArchived, DamagedObject, QuiesceError, RepositoryStalled
from quiesce.records.changes import ChangePosition
from quiesce_core.base.store_timeouts import get_store_timeouts
from quiesce_core.repository.archive.lineage_rule import SearchScope
from quiesce_core.repository.archive.search import scan_changes
from quiesce_core.repository.archive.window import RecoveryWindow, Timeline, compute_window, get_snapshot_position
from quiesce_core.repository.repository import Repository, rank_snapshot_by_age
from quiesce_core.repository.storage.gateway import ReadAbandoned, guard_reads, limit_retries
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Manifest

# A repository that may hang is passed as a function that opens it.
type RepositorySource = Repository | Callable[[], Repository]


@dataclass(eq=False)
class RepositoryCopy:
    """One of the repositories, with the name under which it is configured."""

    name: str
    repository: Repository

    @cached_attribute
    def window(self) -> RecoveryWindow:
        """What the repository can restore. It is read on first use, because a snapshot id alone does not need it."""
        return compute_window(self.repository)

    @property
    def end_ms(self) -> int:
        """The time of its newest data, of any cluster."""
        return max(map(_find_end_ms, self.window.timelines.values()), default=0)

    def find_end(self, timeline_id: str) -> ChangePosition:
        """Return the last position of a timeline that this repository has any evidence of."""
        timeline = self.window.timelines.get(timeline_id)
        return ChangePosition(0) if timeline is None else timeline.end

    def restrict_scope(self, scope: SearchScope) -> SearchScope | None:
        """Return this repository's part of a scope from `merge_windows`, or None if it has no snapshot in the scope."""

        def restrict(timelines: Iterable[Timeline]) -> list[Timeline]:
            restricted = []
            for merged in timelines:
                own = self.window.timelines.get(merged.id)
                if own is not None and own.snapshots:
                    restricted.append(own.end_at(merged.takeover, merged.successor_id) if merged.takeover else own)
            return restricted

        timelines = restrict(scope.timelines)
        predecessors = restrict(scope.predecessors)
        if timelines:
            return scope._replace(timelines=timelines, predecessors=predecessors)
        return scope._replace(timelines=predecessors, predecessors=()) if predecessors else None


class NewerCopy(NamedTuple):
    """A repository that has data which another one lacks, and the time up to which it reaches."""

    name: str
    end_ms: int
    # Whether that data includes archived changes, rather than only snapshots.
    is_archived: bool


def open_copies(
    sources: Mapping[str, RepositorySource], required_name: str
) -> tuple[list[RepositoryCopy], dict[str, QuiesceError]]:
    """Open all repositories in parallel. Return those that responded, in order, and the errors of the others by name.

    The repository `required_name`, if set, may take as long as it needs, and its errors are raised.
    """
    surveys = {name: _Survey(name, source) for name, source in sources.items() if name != required_name}
    copies = []
    failures = {}
    try:
        if required_name:
            copies.append(_open_copy(required_name, sources[required_name]))
        for name, survey in surveys.items():
            try:
                copies.append(survey.wait())
            except QuiesceError as error:
                failures[name] = error
    finally:
        for survey in surveys.values():
            survey.abandon()
    return copies, failures


def _open_copy(name: str, source: RepositorySource) -> RepositoryCopy:
    return RepositoryCopy(name, source() if callable(source) else source)


class _Survey:
    """Reads a repository's recovery window in a thread, which can be abandoned if it hangs.

    The timeout applies to each request and not to the total, because a large or distant repository is merely slow.
    """

    def __init__(self, name: str, source: RepositorySource) -> None:
        self._name = name
        self._silence_s = get_store_timeouts().comparison_s
        self._last_request_s = time.monotonic()
        self._is_abandoned = False
        self._result = Future[RepositoryCopy]()
        threading.Thread(target=copy_context().run, args=(self._read, source), name="survey", daemon=True).start()

    def wait(self) -> RepositoryCopy:
        """Return the repository. Raises RepositoryStalled if it is silent, or the error that reading it has caused."""
        while not self._result.done():
            remaining_s = self._last_request_s + self._silence_s - time.monotonic()
            if remaining_s <= 0:
                raise RepositoryStalled(repository=self._name, seconds=f"{self._silence_s:g}")
            wait([self._result], timeout=remaining_s)
        return self._result.result()

    def abandon(self) -> None:
        """Stop the thread before its next request."""
        self._is_abandoned = True

    def _read(self, source: RepositorySource) -> None:
        try:
            with limit_retries(self._silence_s), guard_reads(self._begin_request):
                copy = _open_copy(self._name, source)
                # Archives are read lazily. Do that here, where a hang is noticed.
                for timeline in copy.window.timelines.values():
                    timeline.list_times_ms()
        except BaseException as error:  # noqa: BLE001 - re-raised by the future
            self._result.set_exception(error)
        else:
            self._result.set_result(copy)

    def _begin_request(self) -> None:
        if self._is_abandoned:
            raise ReadAbandoned
        self._last_request_s = time.monotonic()


def merge_windows(copies: Sequence[RepositoryCopy]) -> RecoveryWindow:
    """Return everything that the repositories know together, so that the lineage rule can select one history.

    A merged timeline has the snapshots of all repositories, and the archive that reaches furthest. It must not be used
    to read data, because a restore reads one repository: see `RepositoryCopy.restrict_scope`.
    """
    windows = [copy.window for copy in copies]
    if len(windows) == 1:
        return windows[0]
    by_id = {manifest.snapshot_id: manifest for window in reversed(windows) for manifest in window.manifests}
    manifests = sorted(by_id.values(), key=rank_snapshot_by_age)
    intact_ids = {
        manifest.snapshot_id
        for window in windows
        for manifest in window.manifests
        if manifest.snapshot_id not in window.damaged_ids
    }
    damaged_ids = by_id.keys() - intact_ids
    damaged_manifests = {
        snapshot_id: damage
        for window in windows
        for snapshot_id, damage in window.damaged_manifests.items()
        if snapshot_id not in by_id
    }

    timelines = {}
    for timeline_id in sorted({timeline_id for window in windows for timeline_id in window.timelines}):
        parts = [window.timelines[timeline_id] for window in windows if timeline_id in window.timelines]
        furthest = max(parts, key=lambda part: part.coverage.spans[-1].until if part.coverage.spans else ())
        snapshots = [manifest for manifest in manifests if manifest.complete and manifest.timeline_id == timeline_id]
        snapshots.sort(key=get_snapshot_position)
        timelines[timeline_id] = replace(furthest, snapshots=snapshots, damaged_ids=damaged_ids)
    first, *others = (window.repository for window in windows)
    return RecoveryWindow(first, manifests, damaged_ids, damaged_manifests, timelines, other_repositories=others)


def find_newer_copy(
    copy: RepositoryCopy,
    others: Iterable[RepositoryCopy],
    snapshot: Manifest,
    *,
    with_descendants: bool,
    lineage: Lineage | None = None,
) -> NewerCopy | None:
    """Return the repository with the newest data that `copy` lacks in the history of a snapshot, or None.

    That history is the snapshot's timeline. `with_descendants` adds the later timelines with the same cluster name.
    A running cluster passes its `lineage`, because the trials that were restored from it do not continue its history.
    """
    newer = [
        NewerCopy(other.name, _find_end_ms(timeline), _has_archive_after(timeline, copy.find_end(timeline.id)))
        for other in others
        if other is not copy
        for timeline in other.window.timelines.values()
        if timeline.id == snapshot.timeline_id or (with_descendants and _continues(timeline, snapshot, lineage))
        if _has_data_after(timeline, copy.find_end(timeline.id))
    ]
    return max(newer, key=lambda candidate: candidate.end_ms, default=None)


def _continues(timeline: Timeline, snapshot: Manifest, lineage: Lineage | None) -> bool:
    if not timeline.snapshots or timeline.snapshots[-1].cluster_name != snapshot.cluster_name:
        return False
    last = timeline.snapshots[-1]
    if lineage is not None and last.cluster_id not in lineage.cluster_ids:
        return False
    was_rolled_back = snapshot.timeline_id in last.earlier_timelines
    return was_rolled_back or Lineage.from_manifest(last).descends_from(snapshot.cluster_id)


def _has_data_after(timeline: Timeline, position: ChangePosition) -> bool:
    """Return whether a timeline may contain changes after a position. The log of an idle cluster advances too."""
    end = timeline.end
    if end <= position:
        return False
    if any(span.after <= position and end <= span.until for span in timeline.coverage.unbroken_spans):
        with (
            contextlib.suppress(DamagedObject, ArchiveGap, ChangesNotArchived),
            contextlib.closing(scan_changes(timeline.archive, position, end)) as changes,
        ):
            return next(changes, None) is not None
    return True


def _has_archive_after(timeline: Timeline, position: ChangePosition) -> bool:
    return any(span.until > position for span in timeline.coverage.spans)


def _find_end_ms(timeline: Timeline) -> int:
    return max(timeline.list_times_ms(), default=0)
