"""Keeps a cluster from adding snapshots to the history of another one, until an operator has decided.

An empty cluster that was installed in the place of a lost one looks healthy, and so does one that was set back to an
old copy of its disks. Their snapshots must not take the place of those with the data. See docs/decisions/0087.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from coordinator.backup.model import BackupJob
from coordinator.repositories.access import RepositoryThreads
from coordinator.repositories.known_repositories import KnownRepositories
from coordinator.state.documents import DocumentStore, define_json_class
from coordinator.state.runs import RunHistory
from quiesce.client import AsyncClient
from quiesce.errors import HistoryConflict, InvalidRequest, SeveralClusters, UnknownSnapshot
from quiesce.v1.node_pb2 import NodeStatus
from quiesce_core.snapshot import Manifest
from quiesce_core.snapshot.history import Lineage, build_exact_selector, select_cluster_snapshots


class HistoryDecisions(msgspec.Struct, frozen=True):
    """What operators have decided about snapshots that this cluster cannot account for.

    Args:
        unrelated_clusters: ids of clusters that have the same name, and another history.
        abandoned_snapshots: ids of snapshots that this cluster made before it was set back to an earlier state.
        handed_over: by the id of another cluster, the log index up to which retention applies to its snapshots.
    """

    unrelated_clusters: frozenset[str] = frozenset()
    abandoned_snapshots: frozenset[str] = frozenset()
    handed_over: dict[str, int] = {}


_DECISIONS = define_json_class("History", HistoryDecisions, get_key=lambda _: "decisions")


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
        job_id, started_ms = impact.get("job_id"), impact.get("started_ms")
        is_recent = isinstance(started_ms, int) and started_ms > self.jobs_since_ms
        return is_recent and isinstance(job_id, str) and job_id not in self.job_ids


def find_conflicts(
    manifests: Sequence[Manifest], lineage: Lineage, log: OwnLog, decisions: HistoryDecisions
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
            return manifest.snapshot_id not in decisions.abandoned_snapshots and log.lacks_snapshot(manifest)
        is_known = manifest.cluster_id in accepted or lineage.descends_from(manifest.cluster_id)
        return Lineage.from_manifest(manifest).name == lineage.name and not is_known

    return list(filter(is_conflict, manifests))


def inherit_decisions(decisions: HistoryDecisions, manifests: Sequence[Manifest], lineage: Lineage) -> HistoryDecisions:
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
    """Compares repositories with the history of the cluster, and stores the decisions of operators.

    The methods raise the errors of the cluster and of the repository.
    """

    def __init__(self, client: AsyncClient, jobs: RunHistory[BackupJob], known_repositories: KnownRepositories) -> None:
        self._client = client
        self._jobs = jobs
        self._store = DocumentStore(client, _DECISIONS)
        self._threads = RepositoryThreads(known_repositories)

    async def load_decisions(self) -> HistoryDecisions:
        """Return what operators have decided."""
        return next((entry.value for entry in await self._store.load_all()), HistoryDecisions())

    async def check_history_conflicts(self, location: str, threads: RepositoryThreads | None = None) -> None:
        """Check that the cluster may add snapshots to a repository. Callers other than backups bring their `threads`.

        Raises:
            HistoryConflict: it has snapshots of this name from another history.
        """
        lineage, conflicts = await self._find_repository_conflicts(location, threads or self._threads)
        if not conflicts:
            return
        newest = max(conflicts, key=lambda manifest: (manifest.complete, manifest.log_position.time_ms))
        if newest.cluster_id == lineage.cluster_id:
            detail = "is ahead of its log: the cluster was set back to an earlier state"
        else:
            detail = f"is of another cluster with the same name, with the id {newest.cluster_id}"
        raise HistoryConflict(
            cluster_name=lineage.name,
            repository=location,
            snapshot_id=newest.snapshot_id,
            detail=detail,
            option=f"--repository {shlex.quote(location)}",
        )

    async def is_abandoned(self, manifest: Manifest) -> bool:
        """Return whether a snapshot is of a state from which this cluster, or an ancestor, was set back."""
        if manifest.snapshot_id in (await self.load_decisions()).abandoned_snapshots:
            return True
        is_own = manifest.cluster_id == (await self._fetch_lineage()).cluster_id
        return is_own and (await self._read_own_log()).lacks_snapshot(manifest)

    async def confirm_new_history(self, location: str, threads: RepositoryThreads, *, dry_run: bool) -> list[Manifest]:
        """Accept and return the snapshots that `check_history_conflicts` refuses. They are not changed."""
        lineage, conflicts = await self._find_repository_conflicts(location, threads)
        unrelated = {manifest.cluster_id for manifest in conflicts} - {lineage.cluster_id}
        abandoned = {manifest.snapshot_id for manifest in conflicts if manifest.cluster_id == lineage.cluster_id}
        if not dry_run:
            await self._update_decisions(
                lambda decisions: replace(
                    decisions,
                    unrelated_clusters=decisions.unrelated_clusters | unrelated,
                    abandoned_snapshots=decisions.abandoned_snapshots | abandoned,
                )
            )
        return conflicts

    async def find_other_cluster_snapshots(
        self, location: str, threads: RepositoryThreads, selector: str
    ) -> tuple[list[Manifest], bool]:
        """Return the snapshots of one other cluster, and whether all of them are in the history of this one.

        Raises:
            UnknownSnapshot: no other cluster with snapshots in the repository fits the selector.
            SeveralClusters: more than one does.
            InvalidRequest: the selector is empty.
        """
        if not selector:
            raise InvalidRequest(detail="the id of the other cluster is missing; `quiesce snapshots` shows the ids")
        manifests, lineage = await _read_manifests(location, threads), await self._fetch_lineage()
        others = [
            manifest
            for manifest in select_cluster_snapshots(manifests, selector)
            if manifest.cluster_id != lineage.cluster_id
        ]
        cluster_ids = sorted({manifest.cluster_id for manifest in others})
        if not cluster_ids:
            raise UnknownSnapshot(snapshot_id=f"of another cluster {selector}", repository=location)
        if len(cluster_ids) > 1:
            choices = ", or ".join(
                f"--cluster-id {build_exact_selector(manifests, cluster_id)}" for cluster_id in cluster_ids
            )
            raise SeveralClusters(repository=location, clusters=choices)
        return others, all(map(lineage.includes, others))

    async def adopt_snapshots(self, manifests: Sequence[Manifest]) -> None:
        """Let retention apply to these snapshots of one other cluster, but not to those that it makes later."""
        cluster_id, index = manifests[0].cluster_id, max(manifest.log_position.index for manifest in manifests)

        def add_handover(decisions: HistoryDecisions) -> HistoryDecisions:
            last_index = max(index, decisions.handed_over.get(cluster_id, 0))
            return replace(
                decisions,
                unrelated_clusters=decisions.unrelated_clusters | {cluster_id},
                handed_over={**decisions.handed_over, cluster_id: last_index},
            )

        await self._update_decisions(add_handover)

    async def build_manifest_fields(self) -> dict[str, object]:
        """Return the fields of a new manifest that say to which history it belongs."""
        lineage, decisions = await self._fetch_lineage(), await self.load_decisions()
        return {
            "cluster_name": lineage.name,
            "ancestors": list(lineage.ancestors),
            "unrelated_clusters": sorted(decisions.unrelated_clusters),
            "abandoned_snapshots": sorted(decisions.abandoned_snapshots),
        }

    async def _fetch_lineage(self) -> Lineage:
        return Lineage.from_member_list(await self._client.admin.members())

    async def _find_repository_conflicts(
        self, location: str, threads: RepositoryThreads
    ) -> tuple[Lineage, list[Manifest]]:
        # Read the repository first. Then the log that is read next has the jobs and positions of all own snapshots.
        manifests, lineage = await _read_manifests(location, threads), await self._fetch_lineage()
        decisions = await self._update_decisions(lambda stored: inherit_decisions(stored, manifests, lineage))
        return lineage, find_conflicts(manifests, lineage, await self._read_own_log(), decisions)

    async def _read_own_log(self) -> OwnLog:
        entries = await self._jobs.list_newest_first()
        statuses = [status for _, status in await self._client.admin.statuses() if isinstance(status, NodeStatus)]
        # If no node answers now, the jobs alone decide, and the next step of a backup reports the nodes.
        commit_index = max((status.commit_index for status in statuses), default=1 << 64)
        return OwnLog(
            commit_index, frozenset(entry.value.id for entry in entries), self._jobs.find_prune_horizon_ms(entries)
        )

    async def _update_decisions(self, change: Callable[[HistoryDecisions], HistoryDecisions]) -> HistoryDecisions:
        """Store a change. If another one is faster, this raises StaleVersion or DuplicateKey, and can be repeated."""
        entry = next(iter(await self._store.load_all()), None)
        before = entry.value if entry else HistoryDecisions()
        after = change(before)
        if after != before and entry is not None:
            await self._store.compare_and_set(entry, after)
        elif after != before:
            await self._store.ensure_class()
            await self._store.create(after)
        return after


async def _read_manifests(location: str, threads: RepositoryThreads) -> list[Manifest]:
    # The cluster of a damaged manifest is unknown. Backups must continue, because they repair the repository.
    return await threads.run_with_repository(location, lambda repository: repository.list_snapshots(lambda _: None))
