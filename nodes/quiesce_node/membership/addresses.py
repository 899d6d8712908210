"""Reconciles the member addresses in a node's configuration with the replicated membership.

The replicated membership is authoritative. A configured address takes precedence only if the configuration was edited,
which an operator does after moving a machine while the cluster was down. The nodes then reach each other at the new
addresses, and `AddressReconciler` proposes these addresses until the cluster has replicated them.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

import structlog

from quiesce.addresses import format_members
from quiesce.client.connections import ConnectionPool
from quiesce.durations import POLL_S, QUICK_TIMEOUT_S
from quiesce.errors import DeadlineExceeded, InvalidConfiguration, NodeRemoved, OutcomeUnknown, QuiesceError
from quiesce.internal.v1.peer_pb2 import Membership
from quiesce.limits import NAME_LOOKUP_S
from quiesce.rpc import methods_pb2 as rpc
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from quiesce_node.data_directory import NodeIdentity, write_identity
from quiesce_node.raft import Consensus
from quiesce_node.serving.proposals import Proposer
from quiesce_node.state import ReplicatedState

_log = structlog.get_logger("members")
# Retry slowly after a rejection, because every attempt will fail until an operator intervenes.
_REFUSAL_PAUSE_S = 10.0
Addresses = Mapping[int, str]


class AddressReconciler:
    """Provides the member addresses before Raft starts, and later proposes any that must be replicated.

    Raises:
        InvalidConfiguration: the initial members in the configuration do not match the data directory.
    """

    def __init__(
        self, identity: NodeIdentity, configured: Mapping[int, str], directory: Path, state: ReplicatedState
    ) -> None:
        """Compare the `configured` addresses, by node id, with the replicated membership, and log the differences.

        The membership is None until the cluster has replicated one. In that case, `run` compares them later.
        """
        self._identity = identity
        self._configured = configured
        self._directory = directory
        self._state = state
        membership = state.membership
        self._startup_membership = membership
        # Newly configured addresses that the cluster has not replicated yet.
        self.new_addresses: dict[int, str] = {}
        if membership is None:
            self.initial_members = resolve_initial_members(identity, configured)
            return

        self.initial_members = dict(identity.members)
        self.new_addresses = find_new_addresses(identity, configured, membership)
        if identity.node_id in membership.removed:
            # The node stopped before enough peers learned of its removal. Until they do, they may need its vote.
            _log.warning("this node was removed from the cluster; it will stop once the other nodes confirm this")
        elif unknown := find_unknown_members(configured, membership):
            _log.warning(
                "the configuration lists nodes that are not members; to add them, see `quiesce nodes add --help`",
                ids=unknown,
            )
        if self.new_addresses:
            _log.info("new addresses", members=format_members(self.new_addresses))

    def choose_own_address(self, advertise: str) -> str:
        """Return the address that this node reports to its peers."""
        node_id = self._identity.node_id
        replicated_addresses = _map_addresses(self._startup_membership or Membership())
        if self._configured:
            return self.new_addresses.get(node_id) or replicated_addresses.get(node_id) or advertise
        if replicated_addresses.get(node_id, advertise) != advertise:
            _log.warning(
                "the cluster uses a different address for this node; if the node moved, run: "
                f"quiesce nodes address {node_id}={advertise}",
                advertise=advertise,
                address=replicated_addresses[node_id],
            )
        return advertise

    def record_removal(self) -> QuiesceError:
        """Persist that this node was removed, so that it never starts again. Return the error to exit with.

        Raises:
            DiskFailed: the record could not be written.
        """
        self._identity = replace(self._identity, removed=True)
        write_identity(self._directory, self._identity)
        return NodeRemoved(node_id=self._identity.node_id, cluster_id=self._identity.cluster_id)

    async def run(self, consensus: Consensus, proposals: Proposer) -> None:
        """Replicate the initial members and any newly configured addresses, then wait until cancelled.

        An operator who moves a machine while the cluster is down edits its address in the configuration. This task
        copies such edits into the replicated membership: the leader proposes them, and a follower asks the leader.
        Finally it saves the configured addresses, against which the next startup detects further edits.

        It never returns, because the node shuts down as soon as any background task exits.

        Raises:
            DiskFailed: the data directory could not be written.
        """
        while (membership := self._state.membership) is None:
            if consensus.is_leader:
                await self._run_logging_errors(partial(self._propose_initial_members, proposals))
            # This polls, because a failed attempt must be repeated even if nothing changes.
            await asyncio.sleep(POLL_S)
        if self._startup_membership is None:
            self._startup_membership = membership
            self.new_addresses = find_new_addresses(self._identity, self._configured, membership)

        if self.new_addresses:
            # The node may stop before it sees the change replicated. Forget the old configuration, so that reverting
            # to it is also detected as a change.
            self._persist_configured_members({})
        for node, address in self.new_addresses.items():
            # The link tries this address if the one in the membership fails.
            consensus.peers.record_contact(node, address)

        while self.new_addresses:
            if consensus.is_leader:
                await self._run_logging_errors(partial(self._propose_new_addresses, proposals))
            elif leader := consensus.peers.addresses.get(consensus.get_status().leader_id):
                await self._run_logging_errors(partial(self._request_address_changes, leader))
            # This polls, because a failed attempt must be repeated even if nothing changes.
            await asyncio.sleep(POLL_S)
            self.new_addresses = find_unreplicated_addresses(
                self.new_addresses, self._startup_membership, self._state.membership or membership
            )
        self._persist_configured_members(self._configured)
        await asyncio.Event().wait()

    async def _run_logging_errors(self, operation: Callable[[], Awaitable[object]]) -> None:
        try:
            await operation()
        except QuiesceError as error:
            if error.retryable or isinstance(error, DeadlineExceeded | OutcomeUnknown):
                _log.info("members not recorded yet", error=str(error))
            else:
                _log.warning("the cluster refused the members in the configuration", error=str(error))
                await asyncio.sleep(_REFUSAL_PAUSE_S)

    async def _propose_initial_members(self, proposals: Proposer) -> None:
        nodes = [Membership.Node(node_id=node, address=address) for node, address in self.initial_members.items()]
        await proposals.propose(timeout_s=QUICK_TIMEOUT_S, adopt_membership=Membership(nodes=nodes))
        _log.info("initial members recorded", members=format_members(self.initial_members))

    async def _propose_new_addresses(self, proposals: Proposer) -> None:
        nodes = [Membership.Node(node_id=node, address=address) for node, address in self.new_addresses.items()]
        await proposals.propose(timeout_s=QUICK_TIMEOUT_S, change_addresses=Membership(nodes=nodes))

    async def _request_address_changes(self, leader_address: str) -> None:
        """Ask the leader to change the addresses, because its own configuration may not contain them."""
        async with ConnectionPool(get_daemon_credentials(), cluster_id=self._identity.cluster_id) as connections:
            for node, address in self.new_addresses.items():
                call = rpc.Node.ChangeNodeAddress(node_id=node, address=address)
                await connections.call(leader_address, call, NAME_LOOKUP_S + QUICK_TIMEOUT_S)

    def _persist_configured_members(self, members: Addresses) -> None:
        if self._configured and members != self._identity.configured:
            self._identity = replace(self._identity, configured=dict(members))
            # Write on the event loop, as `record_removal` does. Otherwise one write could undo the other.
            write_identity(self._directory, self._identity)


def _map_addresses(membership: Membership) -> dict[int, str]:
    return {node.node_id: node.address for node in membership.nodes}


def resolve_initial_members(identity: NodeIdentity, configured: Addresses) -> dict[int, str]:
    """Return the address of each initial member, used until a membership is replicated.

    Raises:
        InvalidConfiguration: the node ids in the configuration do not match the data directory.
    """
    if not configured or configured == identity.configured:
        return dict(identity.members)
    if configured.keys() != identity.members.keys():
        raise InvalidConfiguration(
            detail=f"members: {format_members(configured)} does not match the cluster's initial members, "
            f"{format_members(identity.members)}. This setting can only change their addresses"
        )
    return dict(configured)


def find_new_addresses(identity: NodeIdentity, configured: Addresses, membership: Membership) -> dict[int, str]:
    """Return the addresses that are new in the configuration and differ from the replicated ones."""
    if configured == identity.configured:
        return {}
    replicated_addresses = _map_addresses(membership)
    return {node: address for node, address in configured.items() if replicated_addresses.get(node, address) != address}


def find_unknown_members(configured: Addresses, membership: Membership) -> list[int]:
    """Return the configured ids that are not members. The configuration cannot add members."""
    return sorted(configured.keys() - {node.node_id for node in membership.nodes})


def find_unreplicated_addresses(
    addresses: Addresses, startup_membership: Membership, current_membership: Membership
) -> dict[int, str]:
    """Return the new addresses that the cluster has not replicated yet.

    A member is skipped if its replicated address has changed since startup, because that change takes precedence.
    """
    startup_addresses = _map_addresses(startup_membership)
    current_addresses = _map_addresses(current_membership)
    return {
        node: address
        for node, address in addresses.items()
        if node in current_addresses and current_addresses[node] == startup_addresses.get(node)
    }
