"""The new node's side of joining a running cluster.

The node polls the members until it has been added as a learner. It then starts with an empty store, and receives its
data from the leader. After that, it can ask to be promoted to a voter (`become_voter`).
"""

import asyncio
import time
from collections.abc import Iterable

import structlog

from quiesce.addresses import format_members, parse_node_address, to_client_address
from quiesce.client.connections import ConnectionPool
from quiesce.durations import POLL_S, QUICK_TIMEOUT_S, WARNING_INTERVAL_S
from quiesce.errors import (
    DirectoryLost,
    InvalidConfiguration,
    NodeIdTaken,
    NodeRemoved,
    PeersUnreachable,
    QuiesceError,
    WrongCluster,
)
from quiesce.limits import NAME_LOOKUP_S
from quiesce.rpc import methods_pb2 as rpc
from quiesce.tasks import ask_all
from quiesce.v1 import node_pb2
from quiesce_core.base.waiting import retry, run_until_first_completes, subscribe
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.lineage import Lineage
from quiesce_node.config import NodeConfig
from quiesce_node.data_directory import DataDirectory, NodeIdentity, write_identity
from quiesce_node.levels import check_level_supported
from quiesce_node.raft import initialise_log
from quiesce_node.state import ReplicatedState, membership

_log = structlog.get_logger("join")


def check_join_config(config: NodeConfig) -> None:
    """Check the configuration of a joining node.

    Raises:
        InvalidConfiguration: `join` conflicts with another setting, or lists only this node.
    """
    for key, is_set in (("members", bool(config.members)), ("await_restore", config.await_restore)):
        if is_set:
            raise InvalidConfiguration(detail=f"join: cannot be used together with {key}; remove one of them")
    if set(config.join) == {to_client_address(config.advertise)}:
        raise InvalidConfiguration(
            detail=f"join: {config.join[0]} is this node's own address; specify the address of an existing member"
        )


def build_identity_if_added(config: NodeConfig, member_list: node_pb2.MemberList) -> NodeIdentity | None:
    """Return the joining node's identity if `member_list` shows it as a new learner, or None if it must keep waiting.

    Only the leader's list is accepted. It includes each node's replication progress, and other members may not have
    applied the change yet.

    Raises:
        WrongCluster: the list is not from the configured cluster.
        NodeRemoved: the id belonged to a member that was removed.
        NodeBelowLevel: the cluster needs a newer version of this program.
        DirectoryLost: a node with this id and address has already participated in the cluster.
        NodeIdTaken: a node at a different address is already using this id.
        InvalidConfiguration: the node was added with a different address.
    """
    lineage = Lineage.from_member_list(member_list)
    if config.cluster_name not in ("", lineage.name, lineage.cluster_id):
        raise WrongCluster(actual=lineage.name, expected=config.cluster_name)
    if config.node_id in member_list.removed_node_ids:
        raise NodeRemoved(node_id=config.node_id, cluster_id=member_list.cluster_id)
    check_level_supported(member_list.level)

    members = {member.node_id: member for member in member_list.members}
    own_member = members.get(config.node_id)
    is_from_leader = any(member.HasField("match_index") for member in members.values())
    if own_member is None or not is_from_leader:
        return None

    has_participated = not own_member.learner or own_member.match_index > 0
    if has_participated:
        if own_member.address != to_client_address(config.advertise):
            detail = f"the node at {own_member.address} is already part of the cluster"
            raise NodeIdTaken(node_id=config.node_id, detail=detail)
        # The node has lost entries that it acknowledged, and the leader relies on them.
        raise DirectoryLost(
            node_id=config.node_id, cluster_id=lineage.name, witness=member_list.leader_id, path=config.data
        )

    addresses = {
        node: parse_node_address(f"node {node}", f"{member.address}@{member.internal_port}")
        for node, member in members.items()
    }
    added_address = addresses[config.node_id]
    if added_address != config.advertise:
        raise InvalidConfiguration(
            detail=f"advertise: the value is {config.advertise}, but node {config.node_id} was added at "
            f"{added_address}. "
            f"Start it with --advertise {added_address}, or run: "
            f"quiesce nodes address {config.node_id}={config.advertise}"
        )
    return NodeIdentity.from_lineage(config.node_id, lineage, addresses)


async def join_cluster(config: NodeConfig, data: DataDirectory, stop: asyncio.Event) -> NodeIdentity | None:
    """Wait until the node has been added to the cluster, then initialize its data directory.

    Return its identity, or None if `stop` is set first. After a crash, the directory is simply initialized again,
    because no other node relies on its contents yet.

    Raises:
        PeersUnreachable: there was no leader within the required time.
        WrongCluster, NodeRemoved, NodeBelowLevel, DirectoryLost, NodeIdTaken, InvalidConfiguration: it cannot join.
        DirectoryNotEmpty: the data directory is not empty.
        DiskFailed: a disk operation failed.
    """
    identity = await run_until_first_completes(_wait_until_added(config), stop.wait())
    if identity is not None:
        create_joined_node(data, identity)
    return identity


def create_joined_node(data: DataDirectory, identity: NodeIdentity) -> None:
    """Create a node that gets all its data from the leader. Raises DirectoryNotEmpty or DiskFailed."""
    data.begin_initialization()
    # An empty log at index 0 precedes every cluster's log. This makes the leader send a checkpoint, which also lists
    # the voters.
    initialise_log(data.raft, index=0, term=0, voters=())
    write_identity(data.path, identity)
    data.finish_initialization()
    _log.info("joined", cluster_id=identity.cluster_id, members=format_members(identity.members))


async def _wait_until_added(config: NodeConfig) -> NodeIdentity:
    """Poll the cluster until the leader lists this node as a new learner, and return the node's identity.

    Polling starts with the `join` addresses, and extends to every member that they report.

    Raises:
        InvalidConfiguration: the addresses belong to different clusters.
        PeersUnreachable: no member reported a leader within `require_leader_within`.
        QuiesceError: the node cannot join; see `build_identity_if_added`.
    """
    started_at = warned_at = time.monotonic()
    own_address = to_client_address(config.advertise)
    addresses = [address for address in config.join if address != own_address]
    had_leader = False
    _log.info("joining", asking=", ".join(addresses), node=f"{config.node_id}={config.advertise}")
    async with ConnectionPool(get_daemon_credentials()) as connections:
        while True:
            responses, errors = await fetch_member_lists(connections, addresses)
            cluster_ids = {response.cluster_id for response in responses}
            if len(cluster_ids) > 1:
                raise InvalidConfiguration(
                    detail=f"join: the nodes belong to different clusters: {', '.join(cluster_ids)}"
                )
            for response in responses:
                had_leader = had_leader or bool(response.leader_id)
                if (identity := build_identity_if_added(config, response)) is not None:
                    return identity

            # The leader may be a member that is not listed in the configuration.
            member_addresses = (member.address for response in responses for member in response.members)
            addresses = [
                address for address in dict.fromkeys([*config.join, *member_addresses]) if address != own_address
            ]

            now = time.monotonic()
            if config.require_leader_within and not had_leader and now - started_at >= config.require_leader_within:
                raise PeersUnreachable(members=", ".join(config.join), seconds=f"{config.require_leader_within:g}")
            if now - warned_at >= WARNING_INTERVAL_S:
                warned_at = now
                _log.warning("still waiting to join", **_describe_wait_reason(config, responses, errors))
            # There is no backoff, because an operator is waiting for the node to join.
            await asyncio.sleep(POLL_S)


async def fetch_member_lists(
    connections: ConnectionPool, addresses: Iterable[str], *, is_polling: bool = True
) -> tuple[list[node_pb2.MemberList], list[QuiesceError]]:
    """Request the member list from all addresses concurrently. Return the responses and the errors.

    A caller that polls need not wait for a slow DNS lookup, because the lookup continues until the next round.
    """
    timeout_s = QUICK_TIMEOUT_S if is_polling else NAME_LOOKUP_S + QUICK_TIMEOUT_S
    answers = await ask_all(addresses, lambda address: connections.call(address, rpc.Node.ListMembers(), timeout_s))
    responses = [answer for answer in answers.values() if isinstance(answer, node_pb2.MemberList)]
    return responses, [error for error in answers.values() if isinstance(error, QuiesceError)]


def should_vote(config: NodeConfig, state: ReplicatedState) -> bool:
    """Return whether `promote` is set, or this node has replaced a voter. May be called from any thread."""
    current = state.membership
    return config.promote or (current is not None and membership.succeeds_voter(current, config.node_id))


async def become_voter(config: NodeConfig, state: ReplicatedState, addresses: Iterable[str]) -> None:
    """Keep asking the leader to promote this node until it is a voter, unless it should remain a learner."""
    node_id = config.node_id
    # A successor learns which role it inherits only from the membership, which arrives with its data.
    with subscribe(state.changed) as changes:
        while not (config.promote or _is_member(node_id, state)):
            await changes.wait()
    if not should_vote(config, state):
        return

    async def request_promotion() -> None:
        if not is_voter(node_id, state):
            await client.admin.promote_node(node_id)

    async with DaemonClient(list(addresses)) as client:
        try:
            # A refusal is normal while the node catches up, so only one that lasts is logged.
            await retry(request_promotion, QuiesceError, timeout_s=WARNING_INTERVAL_S)
        except QuiesceError:
            await retry(request_promotion, QuiesceError, warning="still waiting to become a voter")


def _is_member(node_id: int, state: ReplicatedState) -> bool:
    current = state.membership
    return current is not None and any(node.node_id == node_id for node in current.nodes)


def is_voter(node_id: int, state: ReplicatedState) -> bool:
    """Return whether a node is a voter in the locally applied membership. May be called from any thread."""
    replicated_membership = state.membership
    return replicated_membership is not None and node_id in membership.list_voter_ids(replicated_membership)


def _describe_wait_reason(
    config: NodeConfig, responses: list[node_pb2.MemberList], errors: list[QuiesceError]
) -> dict[str, str]:
    """Return log fields that explain what the node is waiting for."""
    if not responses:
        return {"until": "a member responds", "error": str(errors[0]) if errors else "no member was contacted"}
    if not any(response.leader_id for response in responses):
        return {"until": "the cluster has a leader"}
    return {"until": f"the node is added: quiesce nodes add {config.node_id}={config.advertise}"}
