"""Computes the replicated membership after a command. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from quiesce import reasons
from quiesce.addresses import MAX_NODE_ID, parse_node_address, to_client_address, to_internal_address
from quiesce.errors import InvalidConfiguration, InvalidRequest, QuiesceError
from quiesce.v1.peer_pb2 import Membership, MembershipChange

MAX_VOTERS = 7
# Includes learners.
MAX_NODES = 9
_MAX_ADDRESS_LENGTH = 300


def list_voter_ids(membership: Membership) -> list[int]:
    """Return the ids of the voters, in ascending order."""
    return [node.node_id for node in membership.nodes if not node.learner]


def list_learner_ids(membership: Membership) -> list[int]:
    """Return the ids of the nodes that have no vote yet, in ascending order."""
    return [node.node_id for node in membership.nodes if node.learner]


def adopt_initial_members(membership: Membership | None, initial_members: Membership) -> Membership:
    """Return the replicated membership. If there is none yet, return the initial members, all with a vote.

    Raises:
        InvalidRequest: there are no initial members or too many, or one has an invalid id or address.
    """
    if membership is not None:
        return membership
    nodes = [_build_validated_node(node.node_id, node.address) for node in initial_members.nodes]
    ids = {node.node_id for node in nodes}
    if not 0 < len(nodes) == len(ids) <= MAX_NODES:
        raise InvalidRequest(
            detail=f"a cluster needs 1 to {MAX_NODES} initial members with different ids; "
            f"the request has {len(nodes)} members with {len(ids)} ids"
        )
    return _build_membership(nodes, ())


def apply_change(membership: Membership | None, change: MembershipChange) -> Membership:
    """Return the membership after one change.

    Raises:
        InvalidRequest: the change is empty or invalid.
        NodeIdTaken, UnknownNode, MembershipChangeRefused: the change conflicts with the current members.
    """
    membership = _require_membership(membership)
    kind = change.WhichOneof("change")
    if kind == "add":
        return _add_learner(membership, change.add)
    if kind == "promote":
        return _promote_learner(membership, change.promote)
    if kind == "remove":
        return _remove_member(membership, change.remove)
    raise InvalidRequest(detail="the change of the members is empty")


def change_addresses(membership: Membership | None, request: Membership) -> Membership:
    """Return the membership with new addresses. Either all are changed or none.

    Raises:
        InvalidRequest: an address is invalid, or the request has none.
        UnknownNode, MembershipChangeRefused: a node is not a member, or two nodes would have the same address.
    """
    membership = _require_membership(membership)
    if not request.nodes:
        raise InvalidRequest(detail="the address is missing")
    addresses = {node.node_id: node.address for node in membership.nodes}
    for node in request.nodes:
        _require_member(membership, node.node_id)
        addresses[node.node_id] = _build_validated_node(node.node_id, node.address).address
    return _build_membership(
        (
            Membership.Node(node_id=node.node_id, address=addresses[node.node_id], learner=node.learner)
            for node in membership.nodes
        ),
        membership.removed,
    )


def find_unused_node_id(membership: Membership | None) -> int:
    """Return an id that no node of this cluster ever had.

    Raises:
        MembershipChangeRefused: the cluster has not recorded its members yet.
    """
    membership = _require_membership(membership)
    return 1 + max(*(node.node_id for node in membership.nodes), *membership.removed, 0)


def build_unknown_node_error(membership: Membership, node_id: int) -> QuiesceError:
    """Return the error for an id that no member has."""
    return reasons.unknown_node(node_id=node_id, known=", ".join(str(node.node_id) for node in membership.nodes))


def _add_learner(membership: Membership, new_node: Membership.Node) -> Membership:
    node = _build_validated_node(new_node.node_id, new_node.address)
    node.learner = True
    if node.node_id in membership.removed:
        raise reasons.node_id_taken(node_id=node.node_id, detail="a node with this id was removed")
    for other in membership.nodes:
        if other.node_id == node.node_id:
            raise reasons.node_id_taken(node_id=node.node_id, detail=f"the member at {other.address} has this id")
    if len(membership.nodes) >= MAX_NODES:
        raise reasons.membership_change_refused(
            detail=f"a cluster has {MAX_NODES} nodes at most, learners among them, "
            f"and this one has {len(membership.nodes)}"
        )
    return _build_membership((*membership.nodes, node), membership.removed)


def _promote_learner(membership: Membership, node_id: int) -> Membership:
    member = _require_member(membership, node_id)
    if not member.learner:
        raise reasons.membership_change_refused(detail=f"node {node_id} already has a vote")
    voter_count = len(list_voter_ids(membership))
    if voter_count >= MAX_VOTERS:
        raise reasons.membership_change_refused(
            detail=f"a cluster has {MAX_VOTERS} voting nodes at most, and this one has {voter_count}; "
            f"node {node_id} stays a learner"
        )
    promoted = Membership.Node(node_id=node_id, address=member.address)
    return _build_membership(
        (promoted if node.node_id == node_id else node for node in membership.nodes), membership.removed
    )


def _remove_member(membership: Membership, node_id: int) -> Membership:
    _require_member(membership, node_id)
    if list_voter_ids(membership) == [node_id]:
        raise reasons.membership_change_refused(detail=f"node {node_id} is the only voting node")
    return _build_membership(
        (node for node in membership.nodes if node.node_id != node_id), (*membership.removed, node_id)
    )


def _require_membership(membership: Membership | None) -> Membership:
    if membership is None:
        raise reasons.membership_change_refused(
            detail="the cluster has not yet recorded its initial members; try again"
        )
    return membership


def _require_member(membership: Membership, node_id: int) -> Membership.Node:
    for node in membership.nodes:
        if node.node_id == node_id:
            return node
    raise build_unknown_node_error(membership, node_id)


def _build_validated_node(node_id: int, address: str) -> Membership.Node:
    if not 1 <= node_id <= MAX_NODE_ID:
        raise InvalidRequest(detail=f"{node_id} is not a node id; a node id is a whole number from 1")
    if len(address) > _MAX_ADDRESS_LENGTH:
        raise InvalidRequest(detail=f"an address has {len(address)} characters; the limit is {_MAX_ADDRESS_LENGTH}")
    try:
        parsed = parse_node_address(f"node {node_id}", address)
    except InvalidConfiguration as error:
        raise InvalidRequest(detail=error.fields["detail"]) from error
    return Membership.Node(node_id=node_id, address=parsed)


def _build_membership(nodes: Iterable[Membership.Node], removed_ids: Iterable[int]) -> Membership:
    """Return a membership in the order of the ids. Raises MembershipChangeRefused if two nodes share an address."""
    by_address: dict[str, int] = {}
    ordered = sorted(nodes, key=lambda node: node.node_id)
    for node in ordered:
        for address in (to_client_address(node.address), to_internal_address(node.address)):
            other_id = by_address.setdefault(address, node.node_id)
            if other_id != node.node_id:
                raise reasons.membership_change_refused(
                    detail=f"nodes {other_id} and {node.node_id} would have the same address, {address}"
                )
    return Membership(nodes=ordered, removed=sorted(removed_ids))
