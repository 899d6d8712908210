"""Keeps the coordinator's member list up to date, and detects when its cluster was restored or salvaged.

A restore or salvage creates a cluster with a new id, but a client stays bound to the first cluster id that it saw. The
coordinator switches to the new cluster only if it descends from the old one. An unrelated cluster may be an empty
installation or the result of a wrong address, so an operator must decide.
"""

import asyncio
import contextlib
from collections.abc import Callable, Sequence

import structlog

from quiesce.client import AsyncClient
from quiesce.durations import NODE_STATUS_TIMEOUT_S, QUICK_TIMEOUT_S, SLOW_POLL_S
from quiesce.errors import CoordinatorNotLeader, QuiesceError, WrongCluster
from quiesce.tasks import ask_all
from quiesce.v1.node_pb2 import MemberList, NodeStatus
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.lineage import Lineage

log = structlog.get_logger()


async def watch_cluster_members(
    client: DaemonClient,
    addresses: Sequence[str],
    is_restoring: Callable[[], bool],
    on_members: Callable[[MemberList], None],
) -> None:
    """Wait until this cluster is replaced by one that was restored or salvaged from it, so the caller can restart.

    While the cluster responds, poll its member list. This also keeps the client's addresses current, since all members
    may be replaced between two backups. When a poll fails, check which cluster is now running at `addresses`. Return
    if it descends from this one. If it is unrelated, log an error once and keep waiting.

    Never return while `is_restoring()` is true, because the first nodes of a restore form a cluster before the last
    node has loaded its data.
    """
    member_addresses: set[str] = set()
    last_logged_id = ""
    while True:
        with contextlib.suppress(QuiesceError, TimeoutError):
            async with asyncio.timeout(NODE_STATUS_TIMEOUT_S):
                member_list = await client.admin.list_recent_members()
            member_addresses = {member.address for member in member_list.members}
            on_members(member_list)
            # This is not `run_periodically`, because it ends when the cluster was replaced.
            await asyncio.sleep(SLOW_POLL_S)
            continue

        # The poll failed, so check whether a different cluster is now running at the configured addresses.
        old_id = client.cluster_id or ""
        replacement = await _fetch_replacement_lineage(client, old_id, addresses, member_addresses) if old_id else None
        if replacement is not None and not is_restoring():
            if replacement.descends_from(old_id):
                log.warning("the cluster was replaced; restarting", old_id=old_id, new_id=replacement.cluster_id)
                return
            if replacement.cluster_id != last_logged_id:
                last_logged_id = replacement.cluster_id
                error = WrongCluster(actual=last_logged_id, expected=old_id)
                log.error("ignoring an unrelated cluster at the configured addresses", error=error.message())
        # This pause is longer, because the search asks every address.
        await asyncio.sleep(QUICK_TIMEOUT_S)


async def translate_wrong_cluster(
    client: AsyncClient, addresses: Sequence[str], own_address: str, error: QuiesceError
) -> QuiesceError:
    """Replace WrongCluster with a retryable error if the coordinator is about to switch to a restored cluster.

    `watch_cluster_members` takes a few seconds to detect a restore, but a script sends its next command immediately.
    Any other error is returned unchanged.
    """
    old_id = client.cluster_id
    if isinstance(error, WrongCluster) and old_id and error.fields.get("expected") == old_id:
        lineage = await _fetch_lineage(client, addresses)
        if lineage is not None and lineage.cluster_id != old_id and lineage.descends_from(old_id):
            return CoordinatorNotLeader(address=own_address, leader_address=None)
    return error


def find_replacement_cluster(old_id: str, statuses: Sequence[NodeStatus], member_statuses: Sequence[NodeStatus]) -> str:
    """Return the id of the cluster that replaced `old_id`, or an empty string if there is no clear replacement.

    The nodes at the configured addresses (`statuses`) must all be in one cluster that has a leader. Neither they nor
    the other former members (`member_statuses`) may still be in the old cluster.
    """
    cluster_ids = {status.cluster_id for status in statuses} - {""}
    if len(cluster_ids) != 1 or any(status.cluster_id == old_id for status in (*statuses, *member_statuses)):
        return ""
    return cluster_ids.pop() if any(status.leader_id for status in statuses) else ""


async def _fetch_replacement_lineage(
    client: AsyncClient, old_id: str, addresses: Sequence[str], member_addresses: set[str]
) -> Lineage | None:
    statuses, member_statuses = await asyncio.gather(
        _fetch_statuses(client, set(addresses)), _fetch_statuses(client, member_addresses.difference(addresses))
    )
    new_id = find_replacement_cluster(old_id, statuses, member_statuses)
    lineage = await _fetch_lineage(client, addresses) if new_id else None
    return lineage if lineage is not None and lineage.cluster_id == new_id else None


async def _fetch_lineage(client: AsyncClient, addresses: Sequence[str]) -> Lineage | None:
    # Use a new client, because the existing one is bound to the old cluster id and would be rejected.
    with contextlib.suppress(QuiesceError):
        async with AsyncClient(addresses, timeout=QUICK_TIMEOUT_S, **client.credentials) as new_client:
            return Lineage.from_member_list((await new_client.admin.members()).proto)
    return None


async def _fetch_statuses(client: AsyncClient, addresses: set[str]) -> list[NodeStatus]:
    statuses = await ask_all(addresses, lambda address: client.admin.status(address, timeout=QUICK_TIMEOUT_S))
    return [status.proto for status in statuses.values() if not isinstance(status, QuiesceError)]
