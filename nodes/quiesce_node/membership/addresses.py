"""The addresses of the members: combines those in the configuration with the replicated membership.

The replicated membership is the authority. A configured address is preferred only if it is new in the configuration: an
operator enters it there after moving a machine while the cluster was down. The nodes use the new addresses to reach
each other until the cluster has replicated them. `AddressReconciler` proposes them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

import structlog

from quiesce import reasons
from quiesce.addresses import format_members
from quiesce.client.connections import ConnectionPool
from quiesce.errors import DeadlineExceeded, InvalidConfiguration, OutcomeUnknown, QuiesceError
from quiesce.internal.v1.peer_pb2 import Membership
from quiesce.rpc import methods_pb2 as rpc
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from quiesce_node.data_directory import NodeIdentity, write_identity
from quiesce_node.raft import Consensus
from quiesce_node.serving.proposals import Proposer
from quiesce_node.state import ReplicatedState

_log = structlog.get_logger("members")
_POLL_INTERVAL_S = 0.2
_PROPOSAL_TIMEOUT_S = 2.0
# After a refusal, the next attempt fails too until an operator changes something.
_REFUSAL_PAUSE_S = 10.0
Addresses = Mapping[int, str]


class AddressReconciler:
    """Knows the addresses of the members before consensus runs, and proposes the addresses that must be replicated.

    Raises:
        InvalidConfiguration: the configuration names other initial members than the data directory.
    """

    def __init__(
        self, identity: NodeIdentity, configured: Mapping[int, str], directory: Path, state: ReplicatedState
    ) -> None:
        self._identity = identity
        self._configured = configured
        self._directory = directory
        self._state = state
        membership = self._startup_membership = state.membership
        removed = membership is not None and identity.node_id in membership.removed
        if removed:
            # The node stopped before enough other nodes knew of its removal. Until they know, they may need its vote.
            _log.warning("this node was removed from the cluster; it stops when the other nodes confirm this")
        self.initial_members = (
            resolve_initial_members(identity, configured) if membership is None else dict(identity.members)
        )
        # New addresses that the cluster has not replicated yet.
        self.new_addresses = {} if membership is None else find_new_addresses(identity, configured, membership)
        if membership is not None and not removed and (unknown := find_unknown_members(configured, membership)):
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
                "the cluster uses another address for this node; if the node moved, run: "
                f"quiesce nodes address {node_id}={advertise}",
                advertise=advertise,
                address=replicated_addresses[node_id],
            )
        return advertise

    def record_removal(self) -> QuiesceError:
        """Record durably that this node was removed, for all later starts. Return the error to stop with.

        Raises:
            DiskFailed: the record could not be written.
        """
        self._identity = replace(self._identity, removed=True)
        write_identity(self._directory, self._identity)
        return reasons.node_removed(node_id=self._identity.node_id, cluster_id=self._identity.cluster_id)

    async def run(self, consensus: Consensus, proposals: Proposer) -> None:
        """Replicate the initial members and new addresses, until cancelled.

        Raises:
            DiskFailed: the data directory could not be written.
        """
        while (membership := self._state.membership) is None:
            if consensus.is_leader:
                await self._run_logging_errors(partial(self._propose_initial_members, proposals))
            await asyncio.sleep(_POLL_INTERVAL_S)
        if self._startup_membership is None:
            self._startup_membership = membership
            self.new_addresses = find_new_addresses(self._identity, self._configured, membership)
        if self.new_addresses:
            # The node may stop before it sees the move replicated. A return to the old addresses must count as new.
            self._persist_configured_members({})
        for node, address in self.new_addresses.items():
            # The link tries this address if the one in the membership fails.
            consensus.peers.record_contact(node, address)
        while self.new_addresses:
            if consensus.is_leader:
                await self._run_logging_errors(partial(self._propose_new_addresses, proposals))
            elif leader := consensus.peers.addresses.get(consensus.get_status().leader_id):
                await self._run_logging_errors(partial(self._request_address_changes, leader))
            await asyncio.sleep(_POLL_INTERVAL_S)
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
        await proposals.propose(timeout_s=_PROPOSAL_TIMEOUT_S, adopt_membership=Membership(nodes=nodes))
        _log.info("initial members recorded", members=format_members(self.initial_members))

    async def _propose_new_addresses(self, proposals: Proposer) -> None:
        nodes = [Membership.Node(node_id=node, address=address) for node, address in self.new_addresses.items()]
        await proposals.propose(timeout_s=_PROPOSAL_TIMEOUT_S, change_addresses=Membership(nodes=nodes))

    async def _request_address_changes(self, leader_address: str) -> None:
        """Ask the leader to change addresses: only the configuration of this node may have the new ones."""
        async with ConnectionPool(get_daemon_credentials(), cluster_id=self._identity.cluster_id) as connections:
            for node, address in self.new_addresses.items():
                call = rpc.Node.ChangeNodeAddress(node_id=node, address=address)
                await connections.call(leader_address, call, _PROPOSAL_TIMEOUT_S)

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
        InvalidConfiguration: the configuration names other nodes than the data directory.
    """
    if not configured or configured == identity.configured:
        return dict(identity.members)
    if configured.keys() != identity.members.keys():
        raise InvalidConfiguration(
            detail=f"members: they are {format_members(configured)}, but the initial members are "
            f"{format_members(identity.members)}; only their addresses may change here"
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

    If a member's address was changed in the cluster since the start, that change is preferred.
    """
    startup_addresses = _map_addresses(startup_membership)
    current_addresses = _map_addresses(current_membership)
    return {
        node: address
        for node, address in addresses.items()
        if node in current_addresses and current_addresses[node] == startup_addresses.get(node)
    }
