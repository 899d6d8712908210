"""Determines which snapshots belong to one lineage, and which of them is `latest`. See docs/decisions/0086.

A cluster name is chosen by an operator, and may be reused, so only the random cluster id identifies a cluster.
docs/formats/archive.md, "Terms", defines lineages and timelines. A *selector* is the value of `--source-cluster`.
"""

from __future__ import annotations

import uuid
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, Protocol

from quiesce.errors import SeveralClusters, UnknownSnapshot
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
    """Return a random id for a new cluster."""
    return uuid.uuid4().hex


def generate_timeline_id(cluster_id: str) -> str:
    """Return a new timeline id for a cluster whose disks were rolled back, as PostgreSQL does after a recovery."""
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
    """A cluster's id, its name, and its ancestors, nearest first."""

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

    def derive_descendant(self, cluster_id: str, index: int, name: str = "", end_index: int = 0) -> Lineage:
        """Return the lineage of a new cluster that continues this cluster after `index`, by default under its name."""
        ancestors = (Ancestor(self.cluster_id, index, end_index), *self.ancestors)
        return Lineage(cluster_id, name or self.name, ancestors[:MAX_ANCESTORS])

    def advance_ancestor(self, replication: Replication) -> Lineage:
        """Return the lineage, updated with how far this cluster has followed its primary as a standby."""
        cluster_id = replication.source.cluster_id
        index = ChangePosition.from_message(replication.cursor.position).last_whole_index
        has_taken_over = replication.role != CLUSTER_ROLE_STANDBY and not replication.source.staging
        takeover = build_takeover(replication) if has_taken_over else None
        advanced = Ancestor(cluster_id, index, end_index=index, takeover=takeover)
        ancestors = (advanced if ancestor.cluster_id == cluster_id else ancestor for ancestor in self.ancestors)
        return Lineage(self.cluster_id, self.name, tuple(ancestors))

    @property
    def cluster_ids(self) -> tuple[str, ...]:
        """This cluster's id, followed by its ancestors' ids."""
        return self.cluster_id, *(ancestor.cluster_id for ancestor in self.ancestors)

    def list_takeovers(self) -> list[Takeover]:
        """Return the promotions that led to this cluster since the last restore or salvage, newest first."""
        takeovers = []
        for ancestor in self.ancestors:
            if ancestor.takeover is None:
                break
            takeovers.append(ancestor.takeover)
        return takeovers

    def list_originals(self) -> tuple[str, ...]:
        """Return the ids of the ancestors that may still be running, because only a restore separates them from it.

        A promotion replaces all earlier clusters. A salvage replaces one, so a salvaged trial remains a trial.
        """
        for number, ancestor in enumerate(self.ancestors, 1):
            if ancestor.takeover is not None:
                break
            if not ancestor.is_salvaged:
                return self.cluster_ids[number:]
        return ()

    def descends_from(self, cluster_id: str) -> bool:
        """Return whether a cluster is an ancestor of this one."""
        return any(ancestor.cluster_id == cluster_id for ancestor in self.ancestors)

    def includes(self, manifest: Manifest | SnapshotSummary | ReadableSnapshot) -> bool:
        """Return whether a snapshot was taken by this cluster, or by an ancestor before this lineage branched off."""
        return manifest.cluster_id == self.cluster_id or any(
            ancestor.cluster_id == manifest.cluster_id and manifest.log_position.index <= ancestor.index
            for ancestor in self.ancestors
        )


class _OfCluster(Protocol):
    """A manifest, or the use of a name."""

    @property
    def cluster_id(self) -> str: ...

    @property
    def cluster_name(self) -> str: ...


def select_cluster_ids(items: Sequence[_OfCluster], selector: str) -> set[str]:
    """Return the ids of the clusters that match `selector`, which is a name, an id, or an id prefix.

    An empty selector matches all clusters. `id:ID` matches only that exact id.
    """
    if selector.startswith(_ID_PREFIX):
        return {selector.removeprefix(_ID_PREFIX)}
    ids = {item.cluster_id for item in items if selector and selector in (item.cluster_id, item.cluster_name)}
    return ids or {item.cluster_id for item in items if item.cluster_id.startswith(selector)}


def select_cluster_snapshots(manifests: Sequence[Manifest], selector: str) -> list[Manifest]:
    """Return the snapshots of the clusters that match `selector`; see `select_cluster_ids`."""
    ids = select_cluster_ids(manifests, selector)
    return [manifest for manifest in manifests if manifest.cluster_id in ids]


def format_selector(selector: str) -> str:
    """Return the argument that selects a cluster, for use in an error."""
    return f'`source_cluster="{selector}"`'


def build_id_selector(cluster_id: str) -> str:
    """Return a selector that matches a cluster only by id, in any repository."""
    return _ID_PREFIX + cluster_id


def build_exact_selector(manifests: Sequence[Manifest], cluster_id: str) -> str:
    """Return a selector that matches only this cluster: its id, with `id:` if another cluster has that as its name."""
    is_name_of_other = any(
        manifest.cluster_name == cluster_id and manifest.cluster_id != cluster_id for manifest in manifests
    )
    return build_id_selector(cluster_id) if is_name_of_other else cluster_id


def can_be_latest(manifest: Manifest, policy: str) -> bool:
    """Return whether a snapshot contains all databases or, if `policy` is set, belongs to that policy."""
    return manifest.policy == policy if policy else manifest.complete


def find_latest_snapshot(manifests: Sequence[Manifest], selector: str, repository: str, policy: str = "") -> Manifest:
    """Resolve `latest`: return the newest snapshot that `can_be_latest`, among the clusters that match `selector`.

    Raises:
        SeveralClusters: the snapshots belong to more than one lineage. The error explains how to choose one.
        UnknownSnapshot: there is no such snapshot.
    """
    selected = select_cluster_snapshots(manifests, selector)
    abandoned_ids = _collect_abandoned_ids(selected)
    current = [manifest for manifest in selected if manifest.snapshot_id not in abandoned_ids]
    current.sort(key=_get_log_order_key)

    lineages = set(map(Lineage.from_manifest, current))
    is_single_lineage = not current or any(all(map(lineage.includes, current)) for lineage in lineages)
    # Only an explicit selector confirms that the user wants the cluster as it is now, and not an abandoned snapshot.
    may_want_abandoned = len(current) < len(selected) and not selector
    if not is_single_lineage or _find_reused_cluster_ids(current) or may_want_abandoned:
        choices = _format_lineage_choices(manifests, current, abandoned_ids)
        raise SeveralClusters(repository=repository, clusters=choices)

    candidates = [manifest for manifest in current if can_be_latest(manifest, policy)]
    if not candidates:
        description = f"of policy {policy}" if policy else "of all databases"
        if selector:
            description += f" of cluster {selector}"
        raise UnknownSnapshot(snapshot_id=description, repository=repository)
    # Take the last snapshot of the youngest descendant, because a primary's log index may overtake its standby's.
    return max(reversed(candidates), key=lambda manifest: len(manifest.ancestors))


def _collect_abandoned_ids(manifests: Sequence[Manifest]) -> set[str]:
    """Return the ids of the snapshots that were abandoned when their cluster was rolled back to an earlier state."""
    abandoned_ids = {snapshot_id for manifest in manifests for snapshot_id in manifest.abandoned_snapshots}
    earlier_timelines = {timeline_id for manifest in manifests for timeline_id in manifest.earlier_timelines}
    abandoned_ids.update(manifest.snapshot_id for manifest in manifests if manifest.timeline_id in earlier_timelines)
    return abandoned_ids


def _get_log_order_key(manifest: Manifest) -> tuple[int, int, int, str]:
    # Log positions come first, because the clocks of two nodes may differ.
    return manifest.log_position.index, manifest.log_position.term, manifest.started_ms, manifest.snapshot_id


def _find_reused_cluster_ids(sorted_manifests: Sequence[Manifest]) -> set[str]:
    """Return the ids that several clusters have used. In manifests of 0.1 and 0.2, the id is the name.

    Within one log, log time never decreases. A decrease in `sorted_manifests`, which is in log order, proves reuse.
    """
    # Skip snapshots with the full state, because they record wall-clock time, which may decrease.
    candidates = [
        manifest
        for manifest in sorted_manifests
        if manifest.cluster_id == manifest.cluster_name and not manifest.source.has_full_state
    ]
    candidates.sort(key=lambda manifest: manifest.cluster_id)
    return {
        later.cluster_id
        for earlier, later in pairwise(candidates)
        if earlier.cluster_id == later.cluster_id and later.log_position.time_ms < earlier.log_position.time_ms
    }


def _format_lineage_choices(
    manifests: Sequence[Manifest], current_manifests: Sequence[Manifest], abandoned_ids: Collection[str]
) -> str:
    """List the arguments that select the newest snapshot of each lineage. `current_manifests` must be in log order."""
    reused_ids = _find_reused_cluster_ids(current_manifests)
    choices = []
    last_by_cluster = {manifest.cluster_id: manifest for manifest in current_manifests}
    for cluster_id, last in last_by_cluster.items():
        name = last.cluster_name
        if cluster_id in reused_ids:
            with_same_id = [manifest for manifest in current_manifests if manifest.cluster_id == cluster_id]
            newest = max(with_same_id, key=lambda manifest: manifest.log_position.time_ms)
            choices.append(f"snapshot {newest.snapshot_id} (the most recent; several clusters had the id {name})")
        else:
            selector = build_exact_selector(manifests, cluster_id)
            choices.append(f"{format_selector(selector)} (cluster {name}, newest snapshot {last.snapshot_id})")
    if abandoned_manifests := [manifest for manifest in manifests if manifest.snapshot_id in abandoned_ids]:
        last_abandoned = max(abandoned_manifests, key=_get_log_order_key)
        choices.append(f"snapshot {last_abandoned.snapshot_id} (taken before its cluster was rolled back)")
    return ", or ".join(choices)
