"""Decides what a restore loads: the repository, the snapshot, the log position, the users and the exclusions.

Every restore is planned here, whether a command writes local directories or a coordinator fills waiting nodes. The
decision is made once for all nodes, because the replicas must be identical. Planning changes nothing.
"""

import copy
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace

import msgspec

from quiesce.errors import (
    DamagedObject,
    InvalidRequest,
    LaterChangesExist,
    OutsideRecoveryWindow,
    SeveralClusters,
    SiteIsStandby,
    StagingSharesAuthority,
    UnknownSnapshot,
)
from quiesce.limits import REVOKED_ACCESS_BYTES
from quiesce.records.changes import ChangePosition
from quiesce.text import format_time
from quiesce.v1.node_pb2 import NodeStatus, RestoreExclusions, RestoreNodeRequest, RestorePlan, RevokedAccess
from quiesce.v1.recovery_target_pb2 import RecoveryTarget, ResolvedTarget
from quiesce.v1.snapshots_pb2 import RestoreSnapshotRequest
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.window import get_snapshot_position
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.snapshots.choice import ChosenPoint, PointRequest, choose_point
from quiesce_core.repository.snapshots.copies import NewerCopy, RepositorySource
from quiesce_core.repository.snapshots.revocations import find_revoked_access
from quiesce_core.repository.snapshots.targets import resolve_target
from quiesce_core.repository.snapshots.users import lacks_accounts_key
from quiesce_core.snapshot.manifest import LATEST, Manifest, PolicyDocument, encode_manifest
from quiesce_core.snapshot.origin import build_origin

_END = RecoveryTarget(end=True)
# Nodes that support only a lower level ignore `RestoreExclusions.revoked_access`.
_REVOCATION_LEVEL = 6


@dataclass(frozen=True, slots=True)
class PlannedRestore:
    """The data that every node of the new cluster loads."""

    repository: Repository
    snapshot: Manifest
    # What the recovery target resolved to, or None if only the snapshot was requested.
    point: ResolvedTarget | None
    exclusions: RestoreExclusions
    # The snapshot was chosen by its id, although changes were archived after it.
    omits_later_changes: bool = False
    # See `ChosenPoint`. The name is empty for a snapshot file.
    repository_name: str = ""
    newer_copy: NewerCopy | None = None

    @property
    def until(self) -> ChangePosition | None:
        """The position up to which archived changes are replayed, or None if the snapshot is already there."""
        if self.point is None:
            return None
        position = ChangePosition.from_message(self.point.position)
        return None if position == get_snapshot_position(self.snapshot) else position

    @property
    def with_users(self) -> bool:
        """Whether the new cluster gets the users of the old one."""
        return self.snapshot.user_table is not None and not self.exclusions.users

    def to_message(self) -> RestorePlan:
        """Return the plan as callers see it."""
        return RestorePlan(
            snapshot_id=self.snapshot.snapshot_id,
            point=self.point,
            origin=build_origin(self.repository_name or self.repository.location, self.snapshot, self.point),
            manifest=encode_description(self.snapshot),
            protection=self.repository.protection.to_message(),
            with_users=self.with_users,
            staging=self.exclusions.staging,
            omits_later_changes=self.omits_later_changes,
            newer_repository=self.newer_copy.name if self.newer_copy else "",
            newer_repository_end_ms=self.newer_copy.end_ms if self.newer_copy else 0,
            revoked_access=self.exclusions.revoked_access,
        )


def plan_restore(
    repositories: Mapping[str, RepositorySource],
    request: RestoreSnapshotRequest,
    *,
    nodes: Collection[NodeStatus],
    earlier: RestoreNodeRequest | None,
    on_wait: Callable[[str], None] | None = None,
) -> PlannedRestore:
    """Resolve a request to one recovery point, and check that the point suits the request.

    Args:
        repositories: see `choose_point`.
        request: what to restore. Its `repository` is empty or a key of `repositories`. Its `members` are not used.
        nodes: the running nodes that will load the data. Empty for a restore into directories.
        earlier: the request of an interrupted restore that some nodes of the new cluster have already finished.
        on_wait: see `resolve_target`.

    Raises:
        LaterChangesExist: `latest` would lose the changes that were archived after the snapshot.
        InvalidRequest: an exclusion is malformed, a node is too old, or the snapshot cannot be the base of a standby.
        StagingSharesAuthority: certificates of the snapshot's cluster would be valid in a staging cluster.
        SiteIsStandby: the request would create a primary on nodes that are configured as a standby.
        The errors of `choose_point`.
    """
    for node in nodes:
        # Refuse rather than assume `--standby`, which would replay the changes that a restore to a time leaves out.
        if node.standby and not request.standby:
            raise SiteIsStandby(node_id=node.node_id)
    point_request = build_point_request(request, on_wait)
    if earlier is not None:
        point_request = _pin_to_earlier_point(repositories, point_request, earlier, is_standby=request.standby)
    # A standby keeps following the archive, so by default it starts at the latest archived change.
    implies_end = request.standby and point_request.target is None and earlier is None
    if implies_end and (point_request.name == LATEST or choose_point(repositories, point_request).point is None):
        point_request = replace(point_request, target=_END)

    chosen = choose_point(repositories, point_request)
    plan = replace(
        plan_snapshot_restore(chosen.repository, chosen.snapshot, request, nodes),
        point=chosen.point,
        repository_name=chosen.repository_name,
    )
    if request.standby:
        # The standby does not stop at this point, so a lag of its repository loses nothing.
        _check_standby_base(plan)
    elif earlier is None:
        omits_later_changes = chosen.point is None and _find_later_changes(chosen, point_request)
        plan = replace(plan, omits_later_changes=omits_later_changes, newer_copy=chosen.newer_copy)

    # A standby needs no such list, because it goes on to apply all later changes.
    if plan.with_users and not request.standby and not plan.exclusions.revocations:
        plan.exclusions.revoked_access.CopyFrom(_choose_revoked_access(plan, nodes, earlier))
    return plan


def build_point_request(request: RestoreSnapshotRequest, on_wait: Callable[[str], None] | None = None) -> PointRequest:
    """Return the part of a restore request that selects the recovery point."""
    return PointRequest(
        request.snapshot_id,
        request.at if request.HasField("at") else None,
        request.source_cluster,
        request.policy,
        request.repository,
        on_wait=on_wait,
    )


def plan_snapshot_restore(
    repository: Repository, snapshot: Manifest, request: RestoreSnapshotRequest, nodes: Collection[NodeStatus]
) -> PlannedRestore:
    """Plan the restore of exactly this snapshot, such as the one in a snapshot file. See `plan_restore`."""
    for index in request.exclusions.indexes:
        if "/" not in index:
            raise InvalidRequest(
                detail=f"an excluded index must have the form DATABASE/INDEX, such as shop/Person.name, not `{index}`"
            )

    # A staging cluster shares neither users nor a certificate authority with the original.
    staging = request.staging or request.exclusions.staging or any(node.staging for node in nodes)
    for node in nodes:
        if staging and not set(node.authority_fingerprints).isdisjoint(snapshot.authority_fingerprints):
            raise StagingSharesAuthority(node_id=node.node_id, cluster=snapshot.cluster_name)
    exclusions = RestoreExclusions(
        databases=request.exclusions.databases,
        indexes=request.exclusions.indexes,
        users=request.exclusions.users or staging or lacks_accounts_key(snapshot),
        staging=staging,
        revocations=request.exclusions.revocations,
    )
    return PlannedRestore(repository, snapshot, point=None, exclusions=exclusions)


def encode_description(manifest: Manifest) -> bytes:
    """Encode a manifest for the caller of a restore, without the lists that grow with the repository.

    Policies are reduced to their names, because their assertions can contain record values from any database.
    """
    policies = manifest.policies and [PolicyDocument(policy.name, "{}") for policy in manifest.policies]
    description = msgspec.structs.replace(
        manifest, packs=[], policies=policies, repositories=[], unrelated_clusters=[], abandoned_snapshots=[]
    )
    return encode_manifest(description)


def _choose_revoked_access(
    plan: PlannedRestore, nodes: Collection[NodeStatus], earlier: RestoreNodeRequest | None
) -> RevokedAccess:
    """Return the later revocations. An interrupted restore keeps its own, because all nodes need the same users."""
    if earlier is None:
        revoked = find_revoked_access(plan.repository, plan.snapshot, plan.until)
    else:
        revoked = copy.deepcopy(earlier.exclusions.revoked_access)
        revoked.is_current = False
    if revoked.ByteSize() > REVOKED_ACCESS_BYTES:
        raise InvalidRequest(
            detail=f"the later revocations of {len(revoked.users)} users exceed the limit of {REVOKED_ACCESS_BYTES} "
            "bytes. Restore a later point, or add `exclude_users=True`"
        )
    for node in nodes:
        if revoked.users and node.supported_level < _REVOCATION_LEVEL:
            raise InvalidRequest(
                detail=f"node {node.node_id} runs version {node.version}, which would restore access that was revoked "
                "later. Upgrade the node, or add `exclude_revocations=True`"
            )
    return revoked


def _pin_to_earlier_point(
    repositories: Mapping[str, RepositorySource],
    point_request: PointRequest,
    earlier: RestoreNodeRequest,
    *,
    is_standby: bool,
) -> PointRequest:
    """Replace `latest`, a label, `end` or a relative time with the recovery point that the interrupted restore used.

    These may have moved since, but all nodes must start from the same data. An explicit id or an absolute target is
    kept, so that the caller gets an error if it selects a different point.
    """
    target = point_request.target
    if point_request.name != LATEST:
        # The name counts if it matches the earlier snapshot, even if it also matches snapshots that were taken since.
        by_name = replace(
            point_request, target=None, is_visible=lambda manifest: manifest.snapshot_id == earlier.snapshot_id
        )
        try:
            named = choose_point(repositories, by_name)
        except UnknownSnapshot:
            return point_request
        if named.point is not None and target is None:
            target = RecoveryTarget(name=point_request.name)
        elif named.snapshot.snapshot_id != earlier.snapshot_id:
            return point_request

    has_moved = (point_request.name == LATEST or is_standby) if target is None else (target.end or target.relative)
    if has_moved:
        target = RecoveryTarget(position=earlier.until) if earlier.HasField("until") else None
    # The snapshot may belong to an ancestor of the requested cluster, or to another policy.
    return replace(point_request, name=earlier.snapshot_id, target=target, source_cluster="", policy="")


def _find_later_changes(chosen: ChosenPoint, point_request: PointRequest) -> bool:
    """Return whether changes may have been archived after a snapshot that the caller chose by its id.

    For `latest`, raise an error instead, because that caller expects to lose nothing.
    """
    snapshot = chosen.snapshot
    if not snapshot.complete:
        return False
    is_latest = point_request.name == LATEST
    newer = chosen.newer_copy if chosen.could_mean_newer_copy else None
    # A caller who names a policy expects that other policies have newer snapshots.
    if is_latest and newer is not None and (newer.is_archived or not point_request.policy):
        raise LaterChangesExist(time=format_time(newer.end_ms), snapshot_id=snapshot.snapshot_id)
    try:
        end = resolve_target(
            chosen.repository, _END, snapshot_id=snapshot.snapshot_id, source_cluster=point_request.source_cluster
        )
    except OutsideRecoveryWindow, SeveralClusters, DamagedObject:
        if is_latest:
            raise
        return True

    has_later_changes = ChangePosition.from_message(end.position) > get_snapshot_position(snapshot)
    if has_later_changes and is_latest:
        raise LaterChangesExist(time=format_time(end.time_ms), snapshot_id=snapshot.snapshot_id)
    return has_later_changes


def _check_standby_base(plan: PlannedRestore) -> None:
    """Check that a standby can be created from the planned data.

    Raises:
        InvalidRequest: the standby would be missing a database or an index, or there is no archive.
        ChangesNotArchived, ChangesDoNotFit: the archive does not continue the snapshot.
    """
    if plan.exclusions.databases or plan.exclusions.indexes or not plan.snapshot.complete:
        raise InvalidRequest(
            detail="a standby needs a snapshot of all databases, and cannot exclude databases or indexes"
        )
    archive = Archive(plan.repository, plan.snapshot.timeline_id)
    if archive.find_last_number() is None:
        raise InvalidRequest(
            detail=f"repository {plan.repository.location} has no archive for a standby to follow. Turn on continuous "
            "backup on the primary: see `--continuous` in `quiesce policies update --help`"
        )
    archive.check_base(plan.snapshot)
