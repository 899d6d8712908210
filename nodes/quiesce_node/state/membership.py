"""The rules for membership changes: adding, promoting, removing and replacing nodes, and changing their settings.

The functions return a new `Membership` and never modify their arguments. Node ids are never reused, so a membership
also lists the removed nodes. A membership of None means that the initial members have not been replicated yet.
"""

import copy
from collections.abc import Iterable

from quiesce.addresses import MAX_NODE_ID, SUCCESSOR_ID_STEP, parse_node_address, to_client_address, to_internal_address
from quiesce.errors import (
    InvalidConfiguration,
    InvalidRequest,
    MembershipChangeRefused,
    NodeIdTaken,
    QuiesceError,
    UnknownNode,
)
from quiesce.internal.v1.peer_pb2 import Membership, MembershipChange
from quiesce.v1.node_pb2 import NodeReplacement, SetBackupReplicaRequest

MAX_VOTERS = 7
# Includes learners.
MAX_NODES = 9
_MAX_ADDRESS_LENGTH = 300


def list_voter_ids(membership: Membership) -> list[int]:
    """Return the ids of the voters, in ascending order."""
    return [node.node_id for node in membership.nodes if not node.learner]


def list_learner_ids(membership: Membership) -> list[int]:
    """Return the ids of the learners (non-voting members), in ascending order."""
    return [node.node_id for node in membership.nodes if node.learner]


def is_learner(membership: Membership | None, node_id: int) -> bool:
    """Return whether a node is a member without a vote."""
    return membership is not None and node_id in list_learner_ids(membership)


def is_backup_replica(membership: Membership | None, node_id: int) -> bool:
    """Return whether a node is a learner that an operator has reserved for backups."""
    return membership is not None and any(node.node_id == node_id and node.backup_replica for node in membership.nodes)


def adopt_initial_members(membership: Membership | None, initial_members: Membership) -> Membership:
    """Return the existing membership or, if there is none yet, a new one in which all initial members are voters.

    Raises:
        InvalidRequest: there are no initial members or too many, or one has an invalid id or address.
    """
    if membership is not None:
        return membership
    nodes = [_build_validated_node(node.node_id, node.address) for node in initial_members.nodes]
    ids = {node.node_id for node in nodes}
    if not 0 < len(nodes) == len(ids) <= MAX_NODES:
        raise InvalidRequest(
            detail=f"a cluster needs 1 to {MAX_NODES} initial members with unique ids, "
            f"but the request lists {len(nodes)} members with {len(ids)} distinct ids"
        )
    return _build_membership(nodes, Membership())


def apply_change(membership: Membership | None, change: MembershipChange) -> Membership:
    """Return the membership after one change.

    Raises:
        InvalidRequest: the change is empty or invalid.
        NodeIdTaken, UnknownNode, MembershipChangeRefused: the change conflicts with the current members.
    """
    membership = _require_membership(membership)
    changed = _change_members(membership, change)
    if change.HasField("replacement") and find_replacement(membership, change.replacement.node_id) is None:
        changed.replacements.append(change.replacement)
    return changed


def _change_members(membership: Membership, change: MembershipChange) -> Membership:
    kind = change.WhichOneof("change")
    if kind == "add":
        return _add_learner(membership, change.add)
    if kind == "promote":
        return _promote_learner(membership, change.promote)
    if kind == "remove":
        return _remove_member(membership, change.remove)
    raise InvalidRequest(detail="the membership change is empty")


def change_addresses(membership: Membership | None, request: Membership) -> Membership:
    """Return the membership with the new addresses of the nodes in `request`. Other nodes keep their addresses.

    Raises:
        InvalidRequest: an address is invalid, or the request has none.
        UnknownNode, MembershipChangeRefused: a node is not a member, or two nodes would have the same address.
    """
    membership = _require_membership(membership)
    if not request.nodes:
        raise InvalidRequest(detail="the address is missing")
    changed = copy.deepcopy(membership)
    for node in request.nodes:
        member = _require_member(changed, node.node_id)
        member.address = _build_validated_node(node.node_id, node.address).address
    return _build_membership(changed.nodes, membership)


def set_backup_replica(membership: Membership | None, request: SetBackupReplicaRequest) -> Membership:
    """Return the membership in which a learner is marked as a backup replica, or no longer has that mark.

    Raises:
        UnknownNode, MembershipChangeRefused: the node is not a member, is a voter, or is about to become a voter.
    """
    changed = copy.deepcopy(_require_membership(membership))
    member = _require_member(changed, request.node_id)
    if request.enabled and (not member.learner or succeeds_voter(changed, member.node_id)):
        role = "replaces a voter" if member.learner else "is a voter"
        raise MembershipChangeRefused(
            detail=f"node {member.node_id} {role}, but only a learner can be a backup replica. To add a learner, "
            "see `quiesce nodes add --help`"
        )
    member.backup_replica = request.enabled
    return changed


def find_unused_node_id(membership: Membership | None) -> int:
    """Return a node id that has never been used in this cluster.

    Raises:
        MembershipChangeRefused: the cluster has not recorded its members yet.
    """
    return 1 + max(_collect_used_ids(_require_membership(membership)))


def find_replacement(membership: Membership, node_id: int) -> NodeReplacement | None:
    """Return the recorded replacement of a node, or None."""
    return next((replacement for replacement in membership.replacements if replacement.node_id == node_id), None)


def succeeds_voter(membership: Membership, node_id: int) -> bool:
    """Return whether a node has replaced a voter, and must therefore become a voter itself."""
    return any(
        replacement.successor_id == node_id and not replacement.remains_learner
        for replacement in membership.replacements
    )


def plan_replacement(membership: Membership | None, node_id: int, address: str) -> list[MembershipChange]:
    """Return the membership changes that are still needed to replace a node: remove it, then add its successor.

    Changes that were already made are omitted, so an interrupted replacement can be resumed. `address` is the
    successor's address. If it is empty, the successor takes over the old node's address.

    Raises:
        UnknownNode, InvalidRequest, MembershipChangeRefused: one of the changes would be refused.
    """
    membership = _require_membership(membership)
    replacement = find_replacement(membership, node_id) or _choose_successor(membership, node_id, address)
    if address and _build_validated_node(node_id, address).address != replacement.address:
        raise MembershipChangeRefused(
            detail=f"node {node_id} already has a successor at {replacement.address}. To choose another address, "
            f"run `quiesce nodes replace {replacement.successor_id} --address {address}`"
        )

    member_ids = [node.node_id for node in membership.nodes]
    changes = []
    if node_id in member_ids:
        changes.append(MembershipChange(remove=node_id, replacement=replacement))
    if replacement.successor_id not in (*member_ids, *membership.removed):
        successor = Membership.Node(
            node_id=replacement.successor_id,
            address=replacement.address,
            learner=True,
            backup_replica=replacement.backup_replica,
        )
        changes.append(MembershipChange(add=successor, replacement=replacement))

    # Validate with a dry run, because the node must not be removed if its successor cannot be added.
    for change in changes:
        membership = apply_change(membership, change)
    return changes


def _choose_successor(membership: Membership, node_id: int, address: str) -> NodeReplacement:
    remains_learner = False
    if node_id not in membership.removed:
        member = _require_member(membership, node_id)
        address = address or member.address
        # A voter's successor may be lost before its promotion. The next successor then inherits the vote.
        remains_learner = member.learner and not succeeds_voter(membership, node_id)
    elif not address:
        raise MembershipChangeRefused(
            detail=f"node {node_id} was removed, so its address is no longer known. Specify it with --address"
        )
    used_ids = _collect_used_ids(membership)
    successor_id = node_id
    while successor_id in used_ids:
        successor_id += SUCCESSOR_ID_STEP
    successor = _build_validated_node(successor_id, address)
    return NodeReplacement(
        node_id=node_id,
        successor_id=successor_id,
        address=successor.address,
        remains_learner=remains_learner,
        backup_replica=is_backup_replica(membership, node_id),
    )


def _collect_used_ids(membership: Membership) -> set[int]:
    successor_ids = (replacement.successor_id for replacement in membership.replacements)
    return {*(node.node_id for node in membership.nodes), *membership.removed, *successor_ids}


def build_unknown_node_error(membership: Membership, node_id: int) -> QuiesceError:
    """Return the error for a node id that is not a member."""
    return UnknownNode(node_id=node_id, known=", ".join(str(node.node_id) for node in membership.nodes))


def _add_learner(membership: Membership, new_node: Membership.Node) -> Membership:
    node = _build_validated_node(new_node.node_id, new_node.address)
    node.learner = True
    node.backup_replica = new_node.backup_replica
    if node.node_id in membership.removed:
        raise NodeIdTaken(node_id=node.node_id, detail="a node with this id was removed")
    for other in membership.nodes:
        if other.node_id == node.node_id:
            raise NodeIdTaken(node_id=node.node_id, detail=f"it belongs to the member at {other.address}")
    if len(membership.nodes) >= MAX_NODES:
        raise MembershipChangeRefused(
            detail=f"a cluster can have at most {MAX_NODES} nodes, including learners, "
            f"and this cluster already has {len(membership.nodes)}"
        )
    return _build_membership((*membership.nodes, node), membership)


def _promote_learner(membership: Membership, node_id: int) -> Membership:
    member = _require_member(membership, node_id)
    if not member.learner:
        raise MembershipChangeRefused(detail=f"node {node_id} is already a voter")
    if member.backup_replica:
        raise MembershipChangeRefused(
            detail=f"node {node_id} is a backup replica, which cannot vote. "
            f"First run `quiesce nodes backup-replica {node_id} --off`"
        )
    voter_count = len(list_voter_ids(membership))
    if voter_count >= MAX_VOTERS:
        raise MembershipChangeRefused(
            detail=f"a cluster can have at most {MAX_VOTERS} voting nodes, and this cluster already has {voter_count}, "
            f"so node {node_id} remains a learner"
        )
    promoted = Membership.Node(node_id=node_id, address=member.address)
    return _build_membership((promoted if node.node_id == node_id else node for node in membership.nodes), membership)


def _remove_member(membership: Membership, node_id: int) -> Membership:
    _require_member(membership, node_id)
    if list_voter_ids(membership) == [node_id]:
        raise MembershipChangeRefused(detail=f"node {node_id} is the only voting node")
    return _build_membership(
        (node for node in membership.nodes if node.node_id != node_id), membership, removed_ids=[node_id]
    )


def _require_membership(membership: Membership | None) -> Membership:
    if membership is None:
        raise MembershipChangeRefused(detail="the cluster has not yet recorded its initial members; try again")
    return membership


def _require_member(membership: Membership, node_id: int) -> Membership.Node:
    for node in membership.nodes:
        if node.node_id == node_id:
            return node
    raise build_unknown_node_error(membership, node_id)


def _build_validated_node(node_id: int, address: str) -> Membership.Node:
    if not 1 <= node_id <= MAX_NODE_ID:
        raise InvalidRequest(detail=f"node id {node_id} is out of range; it must be between 1 and {MAX_NODE_ID}")
    if len(address) > _MAX_ADDRESS_LENGTH:
        raise InvalidRequest(
            detail=f"the address is {len(address)} characters long; the limit is {_MAX_ADDRESS_LENGTH}"
        )
    try:
        parsed = parse_node_address(f"node {node_id}", address)
    except InvalidConfiguration as error:
        raise InvalidRequest(detail=error.fields["detail"]) from error
    return Membership.Node(node_id=node_id, address=parsed)


def _build_membership(
    nodes: Iterable[Membership.Node], previous: Membership, removed_ids: Iterable[int] = ()
) -> Membership:
    """Return a membership sorted by node id. Raises MembershipChangeRefused if two nodes share an address."""
    by_address: dict[str, int] = {}
    ordered = sorted(nodes, key=lambda node: node.node_id)
    for node in ordered:
        for address in (to_client_address(node.address), to_internal_address(node.address)):
            other_id = by_address.setdefault(address, node.node_id)
            if other_id != node.node_id:
                raise MembershipChangeRefused(
                    detail=f"nodes {other_id} and {node.node_id} would have the same address, {address}"
                )
    return Membership(
        nodes=ordered, removed=sorted([*previous.removed, *removed_ids]), replacements=previous.replacements
    )
