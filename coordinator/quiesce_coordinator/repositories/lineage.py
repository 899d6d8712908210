"""Keeps a cluster from adding snapshots to the lineage of another one, until an operator has decided.

An empty cluster that was installed in the place of a lost one looks healthy, and so does one that was set back to an
old copy of its disks. Their snapshots must not take the place of those with the data. See docs/decisions/0086.
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from quiesce import reasons
from quiesce.errors import ArchiveDiverged, DamagedObject, InvalidRequest, UnknownSnapshot
from quiesce.v1.jobs_pb2 import Job
from quiesce_coordinator.cluster_state.change_log import fetch_change_log, has_diverged
from quiesce_coordinator.cluster_state.documents import (
    ConfirmedDocumentStore,
    DocumentStore,
    define_json_class,
    retry_on_conflict,
)
from quiesce_coordinator.cluster_state.job_store import JobStore, define_job_class, sort_newest_first
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.lineage_rule import LineageRule
from quiesce_core.repository.archive.window import RecoveryWindow, compute_window
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.lineage import (
    Lineage,
    build_exact_selector,
    generate_timeline_id,
    is_timeline_of,
    select_cluster_snapshots,
)
from quiesce_core.snapshot.manifest import Manifest


class WindowMark(msgspec.Struct, frozen=True):
    """A log index, and its time among the changes in Unix milliseconds."""

    index: int = 0
    time_ms: int = 0


class LineageDecisions(msgspec.Struct, frozen=True):
    """What operators have decided about snapshots that this cluster cannot account for.

    Args:
        unrelated_clusters: ids of clusters that have the same name, and another lineage.
        abandoned_snapshots: ids of snapshots that this cluster made before it was set back to an earlier state.
        handed_over: by the id of another cluster, the log index up to which retention applies to its snapshots.
        timeline: the timeline that began with the last confirmation after the cluster was set back.
        earlier_timelines: the timelines that it has left.
        diverged: by timeline, the repository whose archive has diverged. The evidence may be trimmed, so it is stored.
        accepted_losses: by repository, up to where its recovery window may be shorter than its policy says.
    """

    unrelated_clusters: frozenset[str] = frozenset()
    abandoned_snapshots: frozenset[str] = frozenset()
    handed_over: dict[str, int] = {}
    timeline: str = ""
    earlier_timelines: frozenset[str] = frozenset()
    diverged: dict[str, str] = {}
    accepted_losses: dict[str, WindowMark] = {}

    def get_timeline_id(self, cluster_id: str) -> str:
        """Return the present timeline of the cluster. A salvaged cluster has this document from its ancestor."""
        return self.timeline if self.timeline and is_timeline_of(self.timeline, cluster_id) else cluster_id

    def list_strangers(self, window: RecoveryWindow, lineage: Lineage) -> list[Manifest]:
        """Return those of `LineageRule.list_strangers` that no operator has accepted."""
        strangers = LineageRule(window).list_strangers(lineage)
        return [entry for entry in strangers if entry.cluster_id not in self.unrelated_clusters]


_DECISIONS = define_json_class("Lineage", LineageDecisions, get_key=lambda _: "decisions")


@dataclass(frozen=True, slots=True)
class OwnLog:
    """What the cluster knows of its own past: its last committed index, and its backup jobs.

    Jobs that started before `jobs_since_ms`, in Unix milliseconds, may have been deleted.
    """

    commit_index: int
    job_ids: frozenset[str]
    jobs_since_ms: int = 0

    def lacks_snapshot(self, manifest: Manifest) -> bool:
        """Return whether a snapshot with the id of this cluster is of a state that the cluster never had."""
        if manifest.log_position.index > self.commit_index:
            return True
        # A log that was set back soon passes the index again. But a job enters the log before its checkpoint does.
        impact = manifest.impact or {}
        job_id = impact.get("job_id")
        started_ms = impact.get("started_ms")
        is_recent = isinstance(started_ms, int) and started_ms > self.jobs_since_ms
        return is_recent and isinstance(job_id, str) and job_id not in self.job_ids


def find_conflicts(
    manifests: Sequence[Manifest], lineage: Lineage, log: OwnLog, decisions: LineageDecisions
) -> list[Manifest]:
    """Return the snapshots about which an operator must decide before the cluster adds its own."""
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
    """Add what was confirmed for the ancestors, so that a restore does not ask the operator again."""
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
    """Compares repositories with the lineage of the cluster, and stores the decisions of operators.

    The methods raise the errors of the cluster and of the repository.
    """

    def __init__(self, client: DaemonClient, jobs: JobStore) -> None:
        self._client = client
        self._jobs = jobs
        self._confirmed_jobs = ConfirmedDocumentStore(client, define_job_class(jobs.kind))
        self._store = ConfirmedDocumentStore(client, _DECISIONS)

    async def load_decisions(self) -> LineageDecisions:
        """Return what operators have decided."""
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
        """Return the address of the repository whose archive is known to have diverged, or an empty text."""
        decisions = await self.load_decisions()
        return decisions.diverged.get(decisions.get_timeline_id(self._client.cluster_id or ""), "")

    async def record_divergence(self, timeline_id: str, location: str) -> None:
        """Refuse all backups until an operator has confirmed a new lineage."""
        await self._update_decisions(lambda decisions: replace(decisions, diverged={timeline_id: location}))

    async def check_archive(self, repository: RepositoryHandle, on_progress: Callable[[], None] = lambda: None) -> str:
        """Return the present timeline. Raise ArchiveDiverged if its archive has other changes than the cluster."""
        timeline_id = await self.fetch_timeline_id()
        run = repository.run_blocking
        archive = await repository.run(lambda opened: Archive(opened, timeline_id), on_progress=on_progress)
        # An archive that cannot be read must not stop the backups, which are then the only protection.
        with contextlib.suppress(DamagedObject):
            if (end := await repository.run_blocking(archive.read_end)) is not None:
                change_log = await fetch_change_log(self._client)
                if await has_diverged(self._client, self._client.cluster_id or "", change_log, archive, end, run):
                    await self.record_divergence(timeline_id, repository.location)
                    raise ArchiveDiverged(repository=repository.location)
        return timeline_id

    async def check_lineage_conflicts(
        self, repository: RepositoryHandle, on_progress: Callable[[], None] = lambda: None
    ) -> None:
        """Check that the cluster may add snapshots to a repository.

        This reads all manifests. Other threads call `on_progress` whenever the repository has answered.

        Raises:
            LineageConflict: it has snapshots of this name from another lineage.
            ArchiveDiverged: an archive has changes that the cluster lacks.
        """
        await self.check_archive(repository, on_progress)
        lineage, conflicts = await self._find_repository_conflicts(repository, on_progress)
        if not conflicts:
            return
        newest = max(conflicts, key=lambda manifest: (manifest.complete, manifest.log_position.time_ms))
        if newest.cluster_id == lineage.cluster_id:
            detail = "is ahead of its log: the cluster was set back to an earlier state"
        else:
            detail = f"is of another cluster with the same name, with the id {newest.cluster_id}"
        raise reasons.lineage_conflict(
            cluster_name=lineage.name,
            repository=repository.location,
            snapshot_id=newest.snapshot_id,
            detail=detail,
            option=f"--repository {shlex.quote(repository.location)}",
        )

    async def is_abandoned(self, manifest: Manifest, *, with_changes: bool) -> bool:
        """Return whether this cluster, or an ancestor, was set back from a snapshot, or from the changes after it."""
        decisions = await self.load_decisions()
        is_left = manifest.timeline_id in decisions.earlier_timelines or manifest.timeline_id in decisions.diverged
        if manifest.snapshot_id in decisions.abandoned_snapshots or (with_changes and is_left):
            return True
        is_own = manifest.cluster_id == (await self.fetch_lineage()).cluster_id
        return is_own and (await self._read_own_log([manifest])).lacks_snapshot(manifest)

    async def confirm_new_lineage(self, repository: RepositoryHandle, *, dry_run: bool) -> tuple[list[Manifest], bool]:
        """Accept what `check_lineage_conflicts` refuses, and the strangers. Nothing in the repository is changed.

        Return these snapshots, and whether an archive has diverged.
        """
        with contextlib.suppress(ArchiveDiverged):
            await self.check_archive(repository)
        lineage, conflicts = await self._find_repository_conflicts(repository)
        window = await repository.run(compute_window)
        known = await self.load_decisions()
        conflicts += await repository.run_blocking(lambda: known.list_strangers(window, lineage))
        unrelated = {manifest.cluster_id for manifest in conflicts} - {lineage.cluster_id}
        abandoned = {manifest.snapshot_id for manifest in conflicts if manifest.cluster_id == lineage.cluster_id}
        left_id = known.get_timeline_id(lineage.cluster_id)

        def add_confirmation(decisions: LineageDecisions) -> LineageDecisions:
            if abandoned or left_id in decisions.diverged:
                stored_ids = (timeline.id for timeline in window.list_timelines(lineage.cluster_id))
                timeline_id = generate_timeline_id(lineage.cluster_id)
                left_ids = decisions.earlier_timelines | {left_id, *stored_ids}
                decisions = replace(decisions, timeline=timeline_id, earlier_timelines=left_ids, diverged={})
            return replace(
                decisions,
                unrelated_clusters=decisions.unrelated_clusters | unrelated,
                abandoned_snapshots=decisions.abandoned_snapshots | abandoned,
            )

        if not dry_run:
            await self._update_decisions(add_confirmation)
        return conflicts, left_id in known.diverged

    async def accept_window_loss(self, location: str) -> None:
        """Let a repository's window count as young again, so that the times which it has lost raise no alarm."""
        change_log = await fetch_change_log(self._client)
        accepted = {location: WindowMark(change_log.last.index, change_log.time_ms)}
        await self._update_decisions(lambda old: replace(old, accepted_losses=old.accepted_losses | accepted))

    async def find_other_cluster_snapshots(
        self, repository: RepositoryHandle, selector: str
    ) -> tuple[list[Manifest], bool]:
        """Return the snapshots of one other cluster, and whether all of them are in the lineage of this one.

        Raises:
            UnknownSnapshot: no other cluster with snapshots in the repository fits the selector.
            SeveralClusters: more than one does.
            InvalidRequest: the selector is empty.
        """
        if not selector:
            raise InvalidRequest(detail="the id of the other cluster is missing; `quiesce snapshots` shows the ids")
        manifests = await _read_manifests(repository)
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
                f"--source-cluster {build_exact_selector(manifests, cluster_id)}" for cluster_id in cluster_ids
            )
            raise reasons.several_clusters(repository=repository.location, clusters=choices)
        return others, all(map(lineage.includes, others))

    async def adopt_snapshots(self, manifests: Sequence[Manifest]) -> None:
        """Let retention apply to these snapshots of one other cluster, but not to those that it makes later."""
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
        """Return the fields of a new manifest that say to which lineage it belongs."""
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

    async def _find_repository_conflicts(
        self, repository: RepositoryHandle, on_progress: Callable[[], None] = lambda: None
    ) -> tuple[Lineage, list[Manifest]]:
        # Read the repository first. Then the log that is read next has the jobs and positions of all own snapshots.
        manifests = await _read_manifests(repository, on_progress)
        lineage = await self.fetch_lineage()
        decisions = await self._update_decisions(lambda stored: inherit_decisions(stored, manifests, lineage))
        own_manifests = [manifest for manifest in manifests if manifest.cluster_id == lineage.cluster_id]
        return lineage, find_conflicts(manifests, lineage, await self._read_own_log(own_manifests), decisions)

    async def _read_own_log(self, own_manifests: Sequence[Manifest]) -> OwnLog:
        """Return what the cluster knows of its past. If one replica lacks the job of a snapshot, a majority decides."""
        log = await self._read_own_log_from(self._jobs)
        if any(map(log.lacks_snapshot, own_manifests)):
            return await self._read_own_log_from(self._confirmed_jobs)
        return log

    async def _read_own_log_from(self, jobs: DocumentStore[Job]) -> OwnLog:
        entries = sort_newest_first(await jobs.load_all())
        commit_index = (await self._client.admin.get_change_log()).log_end.position.index
        return OwnLog(
            commit_index, frozenset(entry.value.id for entry in entries), self._jobs.find_prune_horizon_ms(entries)
        )

    async def _update_decisions(self, change: Callable[[LineageDecisions], LineageDecisions]) -> LineageDecisions:
        """Store a change. The archiver, a backup and a copy may all notice the same thing at the same time."""
        return await retry_on_conflict(lambda: self._try_update_decisions(change))

    async def _try_update_decisions(self, change: Callable[[LineageDecisions], LineageDecisions]) -> LineageDecisions:
        entry = next(iter(await self._store.load_all()), None)
        before = entry.value if entry else LineageDecisions()
        after = change(before)
        if after != before:
            await self._store.put(entry, after)
        return after


async def _read_manifests(
    repository: RepositoryHandle, on_progress: Callable[[], None] = lambda: None
) -> list[Manifest]:
    # The cluster of a damaged manifest is unknown. Backups must continue, because they repair the repository.
    return await repository.run(lambda opened: opened.list_snapshots(lambda _: None), on_progress=on_progress)
