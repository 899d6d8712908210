"""Stops a cluster from backing up into a history that is not its own, until an operator confirms it.

A cluster looks healthy even if it was reinstalled empty after a loss, or rolled back to an old copy of its disks. Its
new snapshots must not displace the ones that contain the real data. See docs/decisions/0086.

Confirming a rollback with `quiesce snapshots accept-loss` starts a new timeline. See docs/formats/archive.md, "Terms".
"""

import contextlib
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from quiesce.errors import (
    ArchiveDiverged,
    DamagedObject,
    InvalidRequest,
    LineageConflict,
    SeveralClusters,
    UnknownSnapshot,
)
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED, Job
from quiesce_coordinator.cluster_state.change_log import fetch_change_log, has_diverged
from quiesce_coordinator.cluster_state.document_classes import JsonDocumentClass
from quiesce_coordinator.cluster_state.documents import (
    ConfirmedDocumentStore,
    DocumentStore,
    retry_on_conflict,
)
from quiesce_coordinator.cluster_state.job_store import JOB_CLASSES, JobStore, sort_newest_first
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_core.base.unknown_fields.codec import TolerantCodec
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.lineage_rule import LineageRule
from quiesce_core.repository.archive.window import RecoveryWindow, compute_window
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.server.system_cache import share_validation
from quiesce_core.snapshot.lineage import (
    Lineage,
    build_exact_selector,
    format_selector,
    generate_timeline_id,
    is_timeline_of,
    select_cluster_snapshots,
)
from quiesce_core.snapshot.manifest import Manifest


class WindowMark(msgspec.Struct, frozen=True):
    """A point in a recovery window: a log index and its change timestamp in Unix milliseconds."""

    index: int = 0
    time_ms: int = 0


class LineageDecisions(msgspec.Struct, frozen=True):
    """Operators' decisions about snapshots that are not part of this cluster's history.

    Args:
        unrelated_clusters: the ids of clusters with the same name but a different lineage.
        abandoned_snapshots: the ids of snapshots that this cluster made before it was rolled back.
        handed_over: for each other cluster id, the log index up to which our retention applies to its snapshots.
        timeline: the timeline that started when the last rollback was confirmed.
        earlier_timelines: the timelines that the cluster has abandoned.
        diverged: for each timeline, the repository whose archive has diverged from the cluster. This is stored
            because the evidence may be trimmed from the change log.
        accepted_losses: for each repository, the point up to which losses in the recovery window are accepted.
        forked_timeline: a timeline whose archive has different files in two repositories, although the cluster was not
            rolled back. Backups continue, but change files can be copied again only on a new timeline.
    """

    unrelated_clusters: frozenset[str] = frozenset()
    abandoned_snapshots: frozenset[str] = frozenset()
    handed_over: dict[str, int] = {}
    timeline: str = ""
    earlier_timelines: frozenset[str] = frozenset()
    diverged: dict[str, str] = {}
    accepted_losses: dict[str, WindowMark] = {}
    forked_timeline: str = ""

    def get_timeline_id(self, cluster_id: str) -> str:
        """Return the cluster's current timeline, ignoring one that a salvaged cluster inherited from its ancestor."""
        return self.timeline if self.timeline and is_timeline_of(self.timeline, cluster_id) else cluster_id

    def list_unaccepted_snapshots(self, window: RecoveryWindow, lineage: Lineage) -> list[Manifest]:
        """Return the snapshots of related clusters that ran in parallel with this one and are not accepted yet."""
        snapshots = LineageRule(window).list_rival_snapshots(lineage)
        return [snapshot for snapshot in snapshots if snapshot.cluster_id not in self.unrelated_clusters]


LINEAGE_DECISIONS = JsonDocumentClass("Lineage", TolerantCodec(LineageDecisions), get_key=lambda _: "decisions")


@dataclass(frozen=True, slots=True)
class OwnLog:
    """The cluster's evidence of its own history: its applied index and the ids of its backup jobs.

    Jobs that started before `jobs_since_ms`, in Unix milliseconds, may have been deleted.
    """

    applied_index: int
    job_ids: frozenset[str]
    jobs_since_ms: int = 0

    def lacks_snapshot(self, manifest: Manifest) -> bool:
        """Return whether one of this cluster's snapshots is missing from its history, which indicates a rollback."""
        if manifest.log_position.index > self.applied_index:
            return True
        # A rolled-back log soon grows past that index again. But a backup job is committed before its checkpoint, so
        # a missing job also reveals the rollback.
        impact = manifest.impact or {}
        job_id = impact.get("job_id")
        started_ms = impact.get("started_ms")
        is_recent = isinstance(started_ms, int) and started_ms > self.jobs_since_ms
        return is_recent and isinstance(job_id, str) and job_id not in self.job_ids


def find_conflicts(
    manifests: Sequence[Manifest], lineage: Lineage, log: OwnLog, decisions: LineageDecisions
) -> list[Manifest]:
    """Return the snapshots that block new backups until an operator accepts them.

    A snapshot conflicts if this cluster made it and was then rolled back, or if it comes from a cluster with the same
    name that is neither an ancestor nor a descendant. Snapshots that `decisions` already covers are left out.
    """
    descendants = {
        manifest.cluster_id
        for manifest in manifests
        if Lineage.from_manifest(manifest).descends_from(lineage.cluster_id)
    }
    accepted = {*descendants, *decisions.unrelated_clusters}

    def is_conflict(manifest: Manifest) -> bool:
        if manifest.cluster_id == lineage.cluster_id:
            is_decided = (
                manifest.snapshot_id in decisions.abandoned_snapshots
                or manifest.timeline_id in decisions.earlier_timelines
            )
            return not is_decided and log.lacks_snapshot(manifest)
        is_known = manifest.cluster_id in accepted or lineage.descends_from(manifest.cluster_id)
        return manifest.cluster_name == lineage.name and not is_known

    return list(filter(is_conflict, manifests))


def inherit_decisions(decisions: LineageDecisions, manifests: Sequence[Manifest], lineage: Lineage) -> LineageDecisions:
    """Add the decisions from the ancestors' manifests, so that the operator is not asked again after a restore."""
    ancestor_manifests = [
        manifest for manifest in manifests if manifest.cluster_id != lineage.cluster_id and lineage.includes(manifest)
    ]
    return replace(
        decisions,
        unrelated_clusters=decisions.unrelated_clusters.union(
            *(manifest.unrelated_clusters for manifest in ancestor_manifests)
        ),
        abandoned_snapshots=decisions.abandoned_snapshots.union(
            *(manifest.abandoned_snapshots for manifest in ancestor_manifests)
        ),
    )


class LineageChecker:
    """Compares repositories with the cluster's lineage, and stores the operators' decisions.

    All methods propagate cluster and repository errors.
    """

    def __init__(self, client: DaemonClient, jobs: JobStore) -> None:
        self._client = client
        self._jobs = jobs
        self._confirmed_jobs = ConfirmedDocumentStore(client, JOB_CLASSES[jobs.kind])
        self._store = ConfirmedDocumentStore(client, LINEAGE_DECISIONS)

    async def load_decisions(self) -> LineageDecisions:
        """Read the operators' decisions from the cluster."""
        return await self._store.load_single() or LineageDecisions()

    async def fetch_timeline_id(self) -> str:
        """Return the timeline to which the cluster adds snapshots and changes. Raises ArchiveDiverged."""
        return self._get_usable_timeline_id(await self.load_decisions())

    def _get_usable_timeline_id(self, decisions: LineageDecisions) -> str:
        timeline_id = decisions.get_timeline_id(self._client.cluster_id or "")
        if location := decisions.diverged.get(timeline_id):
            raise ArchiveDiverged(repository=location)
        return timeline_id

    async def load_diverged_location(self) -> str:
        """Return the address of the repository whose archive is known to have diverged, or an empty string."""
        decisions = await self.load_decisions()
        return decisions.diverged.get(decisions.get_timeline_id(self._client.cluster_id or ""), "")

    async def record_divergence(self, timeline_id: str, location: str) -> None:
        """Record that an archive has diverged, which blocks all backups until an operator confirms a new lineage."""
        await self._update_decisions(lambda decisions: replace(decisions, diverged={timeline_id: location}))

    async def record_fork(self, timeline_id: str) -> None:
        """Record that a timeline's archive has forked, so that an operator can start a new timeline."""
        await self._update_decisions(lambda decisions: replace(decisions, forked_timeline=timeline_id))

    async def has_forked(self) -> bool:
        """Return whether the archive of the current timeline is known to have forked."""
        decisions = await self.load_decisions()
        return decisions.forked_timeline == decisions.get_timeline_id(self._client.cluster_id or "")

    async def check_archive(self, repository: RepositoryHandle, on_progress: Callable[[], None] = lambda: None) -> str:
        """Return the current timeline id. Raise ArchiveDiverged if its archive does not match the cluster's changes."""
        timeline_id = await self.fetch_timeline_id()
        if await self._has_archive_diverged(repository, timeline_id, on_progress):
            await self.record_divergence(timeline_id, repository.location)
            raise ArchiveDiverged(repository=repository.location)
        return timeline_id

    async def _has_archive_diverged(
        self, repository: RepositoryHandle, timeline_id: str, on_progress: Callable[[], None] = lambda: None
    ) -> bool:
        """Compare a timeline's archive with the cluster's changes, without recording the result."""
        run = repository.run_blocking
        archive = await repository.run(lambda opened: Archive(opened, timeline_id), on_progress=on_progress)
        # A damaged archive must not block snapshots, because they are then the only protection left.
        with contextlib.suppress(DamagedObject):
            if (end := await repository.run_blocking(archive.read_end)) is not None:
                change_log = await fetch_change_log(self._client)
                return await has_diverged(self._client, self._client.cluster_id or "", change_log, archive, end, run)
        return False

    async def check_lineage_conflicts(
        self, repository: RepositoryHandle, on_progress: Callable[[], None] = lambda: None
    ) -> None:
        """Check that the cluster may add snapshots to a repository.

        This reads all manifests. `on_progress` is called from other threads after each repository operation.

        Raises:
            LineageConflict: the repository contains snapshots with this cluster name but a different history.
            ArchiveDiverged: an archive contains changes that are missing from the cluster.
        """
        await self.check_archive(repository, on_progress)
        lineage, conflicts = await self._find_repository_conflicts(repository, on_progress)
        if not conflicts:
            return

        # The error suggests restoring this snapshot, so prefer one that contains all databases.
        newest = max(conflicts, key=lambda manifest: (manifest.complete, manifest.log_position.time_ms))
        if newest.cluster_id == lineage.cluster_id:
            detail = "is ahead of the cluster's log, which means that the cluster was rolled back"
        else:
            detail = f"belongs to another cluster with the same name (id {newest.cluster_id})"
        raise LineageConflict(
            cluster_name=lineage.name,
            repository=repository.location,
            snapshot_id=newest.snapshot_id,
            detail=detail,
            option=f"--repository {shlex.quote(repository.location)}",
        )

    async def is_abandoned(self, manifest: Manifest, *, with_changes: bool) -> bool:
        """Return whether a rollback removed a snapshot from the history of this cluster or an ancestor.

        With `with_changes`, also return True if the rollback only affects the changes archived after the snapshot.
        """
        decisions = await self.load_decisions()
        is_left = manifest.timeline_id in decisions.earlier_timelines or manifest.timeline_id in decisions.diverged
        if manifest.snapshot_id in decisions.abandoned_snapshots or (with_changes and is_left):
            return True
        is_own = manifest.cluster_id == (await self.fetch_lineage()).cluster_id
        return is_own and (await self._read_own_log([manifest])).lacks_snapshot(manifest)

    async def confirm_new_lineage(self, repository: RepositoryHandle, *, dry_run: bool) -> tuple[list[Manifest], bool]:
        """Let backups continue after an operator accepts that a repository holds data that this cluster does not have.

        This is part of `quiesce snapshots accept-loss`. Until then, such data blocks backups, so that new snapshots
        cannot displace it. There are two cases:

        * Another cluster made the snapshots. It is marked as unrelated, so that its snapshots no longer conflict.
        * This cluster was rolled back, and lost writes that its snapshots or its archive contain. Those snapshots are
          marked as abandoned, and a new timeline starts, so that the two histories never mix.

        A new timeline also starts if the archive has forked; see `record_fork`.

        The decision is stored in the cluster, unless `dry_run` is set. The repository is never modified.

        Returns:
            The accepted snapshots, and whether an archive contained changes that the cluster has lost.
        """
        lineage, conflicts = await self._find_repository_conflicts(repository)
        window = await repository.run(compute_window)
        old_decisions = await self.load_decisions()
        # Also accept snapshots of related clusters that ran in parallel with this one. These only cause a warning.
        rivals = await repository.run_blocking(lambda: old_decisions.list_unaccepted_snapshots(window, lineage))
        conflicts += rivals

        other_cluster_ids = {manifest.cluster_id for manifest in conflicts} - {lineage.cluster_id}
        abandoned_ids = {manifest.snapshot_id for manifest in conflicts if manifest.cluster_id == lineage.cluster_id}
        old_timeline_id = old_decisions.get_timeline_id(lineage.cluster_id)
        is_recorded = old_timeline_id in old_decisions.diverged
        has_archive_diverged = is_recorded or await self._has_archive_diverged(repository, old_timeline_id)

        def add_confirmation(decisions: LineageDecisions) -> LineageDecisions:
            """Return the updated decisions. After a write conflict, this is called again with the latest ones."""
            # A concurrent confirmation may have left the diverged timeline already.
            is_on_diverged = has_archive_diverged and decisions.get_timeline_id(lineage.cluster_id) == old_timeline_id
            was_rolled_back = bool(abandoned_ids) or is_on_diverged or old_timeline_id in decisions.diverged
            if was_rolled_back or decisions.forked_timeline == decisions.get_timeline_id(lineage.cluster_id):
                repository_timeline_ids = (timeline.id for timeline in window.list_timelines(lineage.cluster_id))
                new_timeline_id = generate_timeline_id(lineage.cluster_id)
                earlier_ids = decisions.earlier_timelines | {old_timeline_id, *repository_timeline_ids}
                decisions = replace(decisions, timeline=new_timeline_id, earlier_timelines=earlier_ids, diverged={})
            return replace(
                decisions,
                unrelated_clusters=decisions.unrelated_clusters | other_cluster_ids,
                abandoned_snapshots=decisions.abandoned_snapshots | abandoned_ids,
            )

        if not dry_run:
            await self._update_decisions(add_confirmation)
        return conflicts, has_archive_diverged

    async def accept_window_loss(self, location: str) -> None:
        """Accept all losses in a repository's recovery window up to now, so that they no longer raise an alarm."""
        change_log = await fetch_change_log(self._client)
        accepted = {location: WindowMark(change_log.last.index, change_log.time_ms)}
        await self._update_decisions(lambda old: replace(old, accepted_losses=old.accepted_losses | accepted))

    async def find_other_cluster_snapshots(
        self, repository: RepositoryHandle, selector: str
    ) -> tuple[list[Manifest], bool]:
        """Return the snapshots of the other cluster that `selector` identifies by name or id.

        The second result is True if all of these snapshots are part of this cluster's lineage.

        Raises:
            UnknownSnapshot: the selector matches no other cluster in the repository.
            SeveralClusters: the selector matches more than one.
            InvalidRequest: the selector is empty.
        """
        if not selector:
            raise InvalidRequest(detail="the other cluster's id is required; run `quiesce snapshots` to list the ids")
        manifests = await read_manifests(repository)
        lineage = await self.fetch_lineage()
        others = [
            manifest
            for manifest in select_cluster_snapshots(manifests, selector)
            if manifest.cluster_id != lineage.cluster_id
        ]
        cluster_ids = sorted({manifest.cluster_id for manifest in others})
        if not cluster_ids:
            raise UnknownSnapshot(snapshot_id=f"of another cluster {selector}", repository=repository.location)
        if len(cluster_ids) > 1:
            choices = ", or ".join(
                format_selector(build_exact_selector(manifests, cluster_id)) for cluster_id in cluster_ids
            )
            raise SeveralClusters(repository=repository.location, clusters=choices)
        return others, all(map(lineage.includes, others))

    async def adopt_snapshots(self, manifests: Sequence[Manifest]) -> None:
        """Put these snapshots of another cluster under our retention rules. Its later snapshots are not affected."""
        cluster_id = manifests[0].cluster_id
        index = max(manifest.log_position.index for manifest in manifests)

        def add_handover(decisions: LineageDecisions) -> LineageDecisions:
            last_index = max(index, decisions.handed_over.get(cluster_id, 0))
            return replace(
                decisions,
                unrelated_clusters=decisions.unrelated_clusters | {cluster_id},
                handed_over={**decisions.handed_over, cluster_id: last_index},
            )

        await self._update_decisions(add_handover)

    async def build_manifest_fields(self) -> dict[str, object]:
        """Return the fields that identify the lineage in a new manifest."""
        lineage = await self.fetch_lineage()
        decisions = await self.load_decisions()
        return {
            "cluster_name": lineage.name,
            "timeline": self._get_usable_timeline_id(decisions),
            "earlier_timelines": sorted(decisions.earlier_timelines),
            "ancestors": list(lineage.ancestors),
            "unrelated_clusters": sorted(decisions.unrelated_clusters),
            "abandoned_snapshots": sorted(decisions.abandoned_snapshots),
        }

    async def fetch_lineage(self) -> Lineage:
        """Return the id, the name and the ancestors of the cluster."""
        return Lineage.from_member_list((await self._client.admin.members()).proto)

    async def has_backed_up_to(self, location: str) -> bool:
        """Return whether the cluster's job history contains a successful backup to a repository."""
        jobs = (entry.value for entry in await self._jobs.load_all())
        return any(job.repository == location and job.state == JOB_STATE_SUCCEEDED for job in jobs)

    async def _find_repository_conflicts(
        self, repository: RepositoryHandle, on_progress: Callable[[], None] = lambda: None
    ) -> tuple[Lineage, list[Manifest]]:
        # Read the repository before the log, so that a current log includes the job and position of every snapshot.
        manifests = await read_manifests(repository, on_progress)
        lineage = await self.fetch_lineage()
        decisions = await self._update_decisions(lambda stored: inherit_decisions(stored, manifests, lineage))
        own_manifests = [manifest for manifest in manifests if manifest.cluster_id == lineage.cluster_id]
        return lineage, find_conflicts(manifests, lineage, await self._read_own_log(own_manifests), decisions)

    async def _read_own_log(self, own_manifests: Sequence[Manifest]) -> OwnLog:
        """Read the applied index and the backup jobs. If they suggest a rollback, confirm it with a majority read."""
        log = await self._read_own_log_from(self._jobs)
        if any(map(log.lacks_snapshot, own_manifests)):
            # The validation that the caller shares may be older than the newest snapshot.
            with share_validation():
                return await self._read_own_log_from(self._confirmed_jobs)
        return log

    async def _read_own_log_from(self, jobs: DocumentStore[Job]) -> OwnLog:
        entries = sort_newest_first(await jobs.load_all())
        applied_index = (await self._client.system.read_state()).applied_index
        return OwnLog(
            applied_index=applied_index,
            job_ids=frozenset(entry.value.id for entry in entries),
            jobs_since_ms=self._jobs.find_prune_horizon_ms(entries),
        )

    async def _update_decisions(self, change: Callable[[LineageDecisions], LineageDecisions]) -> LineageDecisions:
        """Apply `change` to the stored decisions. Retry on conflict, because the archiver, backups and copies race."""
        return await retry_on_conflict(lambda: self._try_update_decisions(change))

    async def _try_update_decisions(self, change: Callable[[LineageDecisions], LineageDecisions]) -> LineageDecisions:
        entry = next(iter(await self._store.load_all()), None)
        before = entry.value if entry else LineageDecisions()
        after = change(before)
        if after != before:
            await self._store.put(entry, after)
        return after


async def read_manifests(
    repository: RepositoryHandle, on_progress: Callable[[], None] = lambda: None
) -> list[Manifest]:
    """Return the readable manifests. A damaged one must not stop backups, because they repair the repository."""
    return await repository.run(lambda opened: opened.list_snapshots(lambda _: None), on_progress=on_progress)
