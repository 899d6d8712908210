"""Keeps the only initial member of a cluster from creating a second cluster after it has lost its disk.

The nodes that were added later are not in its configuration, so it has nobody to ask (compare bootstrap.py). It needs
two guards. Only a marker in the repository works while the other members are down or cut off. Only listening for their
calls works if the node has no repository, or has lost it with its disk. See docs/decisions/0017.
"""

import asyncio
import contextlib
from functools import partial

from quiesce.addresses import to_client_address
from quiesce.durations import POLL_S
from quiesce.errors import ClusterAlreadyExists, DirectoryLost, MembershipChangeRefused, QuiesceError, RepositoryMissing
from quiesce.text import clock_ms
from quiesce_core.base.paths import parse_repository_address
from quiesce_core.base.waiting import retry, subscribe
from quiesce_node.config import NodeConfig
from quiesce_node.raft.peer_link import MAX_RECONNECT_PAUSE_S
from quiesce_node.raft.transport import PeerServer
from quiesce_node.state import ReplicatedState

# Each member that can reach this node calls it in this time. The margin is for the TLS handshake.
LISTEN_S = MAX_RECONNECT_PAUSE_S + POLL_S
# Version 0.7.0 refuses to create a repository at a location that contains a marker.
_EARLY_MARKER_LEVEL = 6
_MAX_MARKER_PAUSE_S = 60.0


def is_sole_initial_member(config: NodeConfig) -> bool:
    """Return whether the configuration would let this node create an empty cluster by itself."""
    return len(config.members) == 1 and not config.await_restore


async def check_no_member_calls(config: NodeConfig, peer_server: PeerServer) -> None:
    """Listen briefly, and raise DirectoryLost if a node of a running cluster calls this node as one of its members."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(LISTEN_S):
            await peer_server.member_called.wait()
    if (caller := peer_server.last_member_call) is not None:
        raise DirectoryLost(
            node_id=config.node_id,
            cluster_id=caller.cluster_id,
            witness=caller.from_node_id,
            path=config.data,
            member_addresses=to_client_address(caller.from_address),
        )


async def check_no_members_recorded(config: NodeConfig) -> None:
    """Check that the configured repository does not know this cluster with further members.

    Raises:
        ClusterAlreadyExists: it does.
        QuiesceError: the repository or a marker cannot be read.
    """
    if config.repository and (addresses := await asyncio.to_thread(_read_member_addresses, config)):
        raise ClusterAlreadyExists(
            node_id=config.node_id,
            cluster_name=config.cluster_name,
            repository=config.repository,
            member_addresses=",".join(sorted(addresses)),
        )


async def record_first_member(config: NodeConfig, state: ReplicatedState, address: str, timeout_s: float) -> None:
    """Write the marker before the cluster grows for the first time. Its sole member is then necessarily the leader.

    Later changes do not wait, because a node must be replaceable while the repository is unreachable.

    Raises:
        MembershipChangeRefused: the marker could not be written.
    """
    membership = state.membership
    if not _keeps_marker(config) or membership is None or len(membership.nodes) > 1 or membership.removed:
        return
    from quiesce_core.repository.storage.waiting import limit_repository_wait, start_in_thread

    may_roll_back = state.level.held and state.level.level < _EARLY_MARKER_LEVEL
    write = partial(_write_marker, config, {to_client_address(address)}, may_roll_back=may_roll_back)
    try:
        async with limit_repository_wait(config.repository, timeout_s):
            await start_in_thread(write)
    except QuiesceError as error:
        detail = (
            f"node {config.node_id} must first record in its repository that the cluster grows, so that it does not "
            f"create a second cluster if it loses its disk ({error.message().removesuffix('.')})"
        )
        raise MembershipChangeRefused(detail=detail) from error


async def record_added_members(config: NodeConfig, state: ReplicatedState) -> None:
    """Keep the marker's addresses current, also if the cluster grew under version 0.7.0. Runs until cancelled."""
    if not _keeps_marker(config):
        await asyncio.Event().wait()
    from quiesce_core.repository.storage.waiting import start_in_thread

    def write_marker() -> None:
        _write_marker(config, addresses, may_roll_back=state.level.level < _EARLY_MARKER_LEVEL)

    recorded_addresses = set[str]()
    with subscribe(state.changed) as changes:
        while True:
            while (addresses := _list_other_addresses(config, state)) <= recorded_addresses:
                await changes.wait()
            write = partial(start_in_thread, write_marker)
            warning = "could not record the cluster's members in the repository"
            await retry(write, QuiesceError, max_pause_s=_MAX_MARKER_PAUSE_S, warning=warning)
            recorded_addresses |= addresses


def _keeps_marker(config: NodeConfig) -> bool:
    return is_sole_initial_member(config) and bool(config.repository and config.cluster_name)


def _list_other_addresses(config: NodeConfig, state: ReplicatedState) -> set[str]:
    membership = state.membership
    nodes = () if membership is None else membership.nodes
    return {to_client_address(node.address) for node in nodes if node.node_id != config.node_id}


def _read_member_addresses(config: NodeConfig) -> set[str]:
    # Imported lazily, because most nodes never open a repository in this process.
    from quiesce_core.repository import open_repository
    from quiesce_core.repository.markers import read_member_addresses
    from quiesce_core.repository.storage.format_file import open_store

    try:
        objects = open_repository(config.repository).objects
    except RepositoryMissing:
        # `needs_restore` has already refused a repository that must exist.
        objects = open_store(parse_repository_address(config.repository))
    return read_member_addresses(objects, config.cluster_name)


def _write_marker(config: NodeConfig, addresses: set[str], *, may_roll_back: bool) -> None:
    """Write the marker. If the first backup has yet to create the repository, leave the marker at its empty location.

    The node does not create the repository, because only the coordinator knows which locks it needs.
    """
    from quiesce_core.repository import open_repository
    from quiesce_core.repository.markers import add_member_addresses
    from quiesce_core.repository.storage.format_file import open_store
    from quiesce_core.repository.storage.protection import needs_encryption

    try:
        objects = open_repository(config.repository).objects
    except RepositoryMissing:
        location = parse_repository_address(config.repository)
        if may_roll_back or needs_encryption(location):
            raise
        objects = open_store(location)
        objects.check_initializable()
    add_member_addresses(objects, config.cluster_name, addresses, clock_ms())
