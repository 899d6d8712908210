"""Which snapshots belong to one lineage, and which of them is `latest`. See docs/decisions/0086.

An operator chooses the name of a cluster, and may use it again. The id is random, and stands for one life of a cluster.
A lineage is such a life, together with the lives from which it was restored, salvaged or promoted.
"""

from __future__ import annotations

import uuid
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING

from quiesce import reasons
from quiesce.errors import UnknownSnapshot
from quiesce.records.changes import ChangePosition
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_STANDBY, Replication
from quiesce_core.snapshot.manifest import MAX_ANCESTORS, Ancestor, Manifest, SnapshotState, Takeover

if TYPE_CHECKING:
    from quiesce.v1.node_pb2 import ClusterAncestor, MemberList
    from quiesce.v1.snapshot_records_pb2 import ReadableSnapshot
    from quiesce.v1.snapshots_pb2 import SnapshotSummary

# Selects by id alone, because the id of one cluster may be the name of another.
_ID_PREFIX = "id:"


def generate_cluster_id() -> str:
    """Return the id for a new life of a cluster."""
    return uuid.uuid4().hex


def generate_timeline_id(cluster_id: str) -> str:
    """Return the id for the lineage of a cluster after its disks were set back, as PostgreSQL has after a recovery."""
    return f"{cluster_id}_{uuid.uuid4().hex[:8]}"


def is_timeline_of(timeline_id: str, cluster_id: str) -> bool:
    """Return whether a timeline belongs to a cluster."""
    return cluster_id in (timeline_id, timeline_id.rpartition("_")[0])


def build_takeover(replication: Replication) -> Takeover:
    """Return where a standby takes over if it is promoted in this state, or where it took over."""
    source = replication.source
    position = replication.cursor.position
    return Takeover(source.cluster_id, source.timeline_id, position.index, position.number, replication.cursor.time_ms)


def _decode_ancestor(message: ClusterAncestor) -> Ancestor:
    takeover = None
    if message.HasField("takeover"):
        point = message.takeover
        position = point.position
        takeover = Takeover(message.cluster_id, point.timeline_id, position.index, position.number, point.time_ms)
    return Ancestor(message.cluster_id, message.index, message.end_index, takeover)


@dataclass(frozen=True, slots=True)
class Lineage:
    """One life of a cluster: its id, its name, and its ancestors, the nearest first."""

    cluster_id: str
    name: str
    ancestors: tuple[Ancestor, ...] = ()

    @classmethod
    def from_manifest(cls, manifest: SnapshotState) -> Lineage:
        """Return the lineage of the cluster that made a snapshot."""
        return cls(manifest.cluster_id, manifest.cluster_name, tuple(manifest.ancestors))

    @classmethod
    def from_member_list(cls, member_list: MemberList) -> Lineage:
        """Return the lineage that a node has reported."""
        ancestors = tuple(map(_decode_ancestor, member_list.ancestors))
        return cls(member_list.cluster_id, member_list.cluster_name, ancestors)

    def derive_successor(self, cluster_id: str, index: int, name: str = "", end_index: int = 0) -> Lineage:
        """Return the lineage of a new cluster that continues this one after a log index. By default the name stays."""
        ancestors = (Ancestor(self.cluster_id, index, end_index), *self.ancestors)
        return Lineage(cluster_id, name or self.name, ancestors[:MAX_ANCESTORS])

    def advance_ancestor(self, replication: Replication) -> Lineage:
        """Return the lineage with the position up to which the cluster has followed an ancestor as its standby."""
        cluster_id = replication.source.cluster_id
        index = ChangePosition.from_message(replication.cursor.position).last_whole_index
        has_taken_over = replication.role != CLUSTER_ROLE_STANDBY and not replication.source.staging
        advanced = Ancestor(cluster_id, index, index, build_takeover(replication) if has_taken_over else None)
        ancestors = (advanced if ancestor.cluster_id == cluster_id else ancestor for ancestor in self.ancestors)
        return Lineage(self.cluster_id, self.name, tuple(ancestors))

    @property
    def cluster_ids(self) -> tuple[str, ...]:
        """The id of this cluster, and then those of its ancestors."""
        return self.cluster_id, *(ancestor.cluster_id for ancestor in self.ancestors)

    def list_takeovers(self) -> list[Takeover]:
        """Return the promotions that led to this cluster since the last restore or salvage, the nearest first."""
        takeovers = []
        for ancestor in self.ancestors:
            if ancestor.takeover is None:
                break
            takeovers.append(ancestor.takeover)
        return takeovers

    def descends_from(self, cluster_id: str) -> bool:
        """Return whether a cluster is an ancestor of this one."""
        return any(ancestor.cluster_id == cluster_id for ancestor in self.ancestors)

    def includes(self, manifest: Manifest | SnapshotSummary | ReadableSnapshot) -> bool:
        """Return whether a snapshot is of this cluster, or of an ancestor up to the index at which it was left."""
        return manifest.cluster_id == self.cluster_id or any(
            ancestor.cluster_id == manifest.cluster_id and manifest.log_position.index <= ancestor.index
            for ancestor in self.ancestors
        )


def select_cluster_snapshots(manifests: Sequence[Manifest], selector: str) -> list[Manifest]:
    """Return the snapshots of the clusters that `selector` means: a name, an id, or the beginning of an id.

    An empty selector means all clusters. After the prefix `id:`, it means only that id.
    """
    if selector.startswith(_ID_PREFIX):
        return [manifest for manifest in manifests if manifest.cluster_id == selector.removeprefix(_ID_PREFIX)]
    if not selector:
        return list(manifests)
    ids = {manifest.cluster_id for manifest in manifests if selector in (manifest.cluster_id, manifest.cluster_name)}
    ids = ids or {manifest.cluster_id for manifest in manifests if manifest.cluster_id.startswith(selector)}
    return [manifest for manifest in manifests if manifest.cluster_id in ids]


def build_id_selector(cluster_id: str) -> str:
    """Return the selector that names a cluster by its id, in any repository."""
    return _ID_PREFIX + cluster_id


def build_exact_selector(manifests: Sequence[Manifest], cluster_id: str) -> str:
    """Return the selector that means this cluster and no other."""
    is_name = any(manifest.cluster_name == cluster_id != manifest.cluster_id for manifest in manifests)
    return build_id_selector(cluster_id) if is_name else cluster_id


def find_latest_snapshot(manifests: Sequence[Manifest], selector: str, repository: str) -> Manifest:
    """Return the newest snapshot of all databases, among those of the clusters that `select_cluster_snapshots` selects.

    Raises:
        SeveralClusters: the snapshots are not of one lineage. The error says how to choose each.
        UnknownSnapshot: no snapshot has all databases.
    """
    selected = select_cluster_snapshots(manifests, selector)
    abandoned_ids = {snapshot_id for manifest in selected for snapshot_id in manifest.abandoned_snapshots}
    left_ids = {timeline_id for manifest in selected for timeline_id in manifest.earlier_timelines}
    abandoned_ids.update(manifest.snapshot_id for manifest in selected if manifest.timeline_id in left_ids)
    current = sorted(
        (manifest for manifest in selected if manifest.snapshot_id not in abandoned_ids), key=_get_log_order_key
    )
    is_single_lineage = not current or any(
        all(map(lineage.includes, current)) for lineage in set(map(Lineage.from_manifest, current))
    )
    # The selector says that the user means the cluster as it is now, without the snapshots that it has abandoned.
    if not is_single_lineage or _find_reused_cluster_ids(current) or (len(current) < len(selected) and not selector):
        raise reasons.several_clusters(
            repository=repository, clusters=_format_lineage_choices(manifests, current, abandoned_ids)
        )
    complete = [manifest for manifest in current if manifest.complete]
    if not complete:
        text = "of all databases" + (f" of cluster {selector}" if selector else "")
        raise UnknownSnapshot(snapshot_id=text, repository=repository)
    # Descent comes first, because the log of a primary may overtake that of its standby.
    return max(reversed(complete), key=lambda manifest: len(manifest.ancestors))


def _get_log_order_key(manifest: Manifest) -> tuple[int, int, int, str]:
    # Log positions come first, because the clocks of two nodes may differ.
    return manifest.log_position.index, manifest.log_position.term, manifest.started_ms, manifest.snapshot_id


def _find_reused_cluster_ids(sorted_manifests: Sequence[Manifest]) -> set[str]:
    """Return the ids that are names, and have snapshots of different logs. In one log, log time never goes back."""
    # A snapshot with the full state has calendar time, which may go back.
    candidates = [m for m in sorted_manifests if m.cluster_id == m.cluster_name and not m.source.has_full_state]
    candidates.sort(key=lambda manifest: manifest.cluster_id)
    return {
        later.cluster_id
        for earlier, later in pairwise(candidates)
        if earlier.cluster_id == later.cluster_id and later.log_position.time_ms < earlier.log_position.time_ms
    }


def _format_lineage_choices(
    manifests: Sequence[Manifest], current_manifests: Sequence[Manifest], abandoned_ids: Collection[str]
) -> str:
    """Return what a user can type to get the newest snapshot of each lineage. `current_manifests` is in log order."""
    reused_ids = _find_reused_cluster_ids(current_manifests)
    choices = []
    for cluster_id, last in {manifest.cluster_id: manifest for manifest in current_manifests}.items():
        name = last.cluster_name
        if cluster_id in reused_ids:
            newest = max(
                (m for m in current_manifests if m.cluster_id == cluster_id), key=lambda m: m.log_position.time_ms
            )
            choices.append(f"snapshot {newest.snapshot_id} (the last by time; several clusters had the id {name})")
        else:
            selector = build_exact_selector(manifests, cluster_id)
            choices.append(f"--source-cluster {selector} (cluster {name}, newest snapshot {last.snapshot_id})")
    if abandoned_manifests := [manifest for manifest in manifests if manifest.snapshot_id in abandoned_ids]:
        choices.append(
            f"snapshot {max(abandoned_manifests, key=_get_log_order_key).snapshot_id} (its cluster was set back "
            "after it)"
        )
    return ", or ".join(choices)
