"""Keeps the only initial member of a cluster from creating a second cluster after it has lost its disk.

The nodes that were added later are not in its configuration, so it has nobody to ask (compare bootstrap.py). It relies
on two other witnesses: running members keep calling its internal port, and a marker in the repository names the members
even while they are down. See docs/decisions/0017.
"""

import asyncio
import contextlib
from functools import partial

from quiesce.addresses import to_client_address
from quiesce.errors import ClusterAlreadyExists, DirectoryLost, QuiesceError, RepositoryMissing
from quiesce.text import clock_ms
from quiesce_core.base.waiting import retry, subscribe
from quiesce_node.config import NodeConfig
from quiesce_node.raft.transport import PeerServer
from quiesce_node.state import ReplicatedState

# A member repeats a rejected connection within 0.3 s (see `PeerLink`), so each one calls at least twice in this time.
LISTEN_S = 0.75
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


async def record_added_members(config: NodeConfig, state: ReplicatedState) -> None:
    """On the sole initial member, record all other members in the repository. Runs until cancelled.

    This does not hold up `quiesce nodes add`, because membership changes must work while the repository is unreachable.
    """
    if not (len(config.members) == 1 and config.repository and config.cluster_name):
        await asyncio.Event().wait()
    from quiesce_core.repository.storage.waiting import start_in_thread

    recorded_addresses = set[str]()
    with subscribe(state.changed) as changes:
        while True:
            while (addresses := _list_other_addresses(config, state)) <= recorded_addresses:
                await changes.wait()
            write = partial(_write_marker, config, addresses)
            warning = "could not record the cluster's members in the repository"
            await retry(partial(start_in_thread, write), QuiesceError, max_pause_s=_MAX_MARKER_PAUSE_S, warning=warning)
            recorded_addresses |= addresses


def _list_other_addresses(config: NodeConfig, state: ReplicatedState) -> set[str]:
    membership = state.membership
    nodes = () if membership is None else membership.nodes
    return {to_client_address(node.address) for node in nodes if node.node_id != config.node_id}


def _read_member_addresses(config: NodeConfig) -> set[str]:
    # Imported lazily, because most nodes never open a repository in this process.
    from quiesce_core.repository import open_repository
    from quiesce_core.repository.markers import read_member_addresses

    try:
        repository = open_repository(config.repository)
    except RepositoryMissing:
        # `needs_restore` has already refused a repository that must exist.
        return set()
    return read_member_addresses(repository.objects, config.cluster_name)


def _write_marker(config: NodeConfig, addresses: set[str]) -> None:
    from quiesce_core.repository import open_repository
    from quiesce_core.repository.markers import add_member_addresses

    # Never create it, because only the coordinator knows its protection, and whether it is just not mounted.
    repository = open_repository(config.repository)
    add_member_addresses(repository.objects, config.cluster_name, addresses, clock_ms())
