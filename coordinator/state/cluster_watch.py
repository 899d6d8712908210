"""Keeps the coordinator's list of members up to date, and notices if its cluster was replaced.

A client stays with the cluster id that it saw first. After a restore, a salvage or a new installation, a coordinator
that still runs would be refused for ever, and would neither make backups nor raise an alarm.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence

import structlog

from quiesce.client import AsyncClient
from quiesce.errors import QuiesceError
from quiesce.v1.node_pb2 import NodeStatus
from quiesce_core.snapshot.history import Lineage

log = structlog.get_logger()

MEMBERS_INTERVAL_S = 5.0
_STATUS_TIMEOUT_S = 2.0


async def watch_cluster_members(
    client: AsyncClient, addresses: Sequence[str], is_restoring: Callable[[], bool]
) -> None:
    """Refresh the members regularly, because all known members may be replaced between two backups.

    Return if a new cluster with the same name has replaced the old one at the configured `addresses`. While
    `is_restoring`, this continues: the first nodes of a restore form a cluster before the last node has its data.
    """
    lineage: Lineage | None = None
    member_addresses: list[str] = []
    while True:
        with contextlib.suppress(QuiesceError, TimeoutError):
            async with asyncio.timeout(MEMBERS_INTERVAL_S):
                response = await client.admin.members()
            lineage, member_addresses = (
                Lineage.from_member_list(response),
                [member.address for member in response.members],
            )
            await asyncio.sleep(MEMBERS_INTERVAL_S)
            continue
        if lineage is not None:
            statuses = await _fetch_statuses(client, [*addresses, *member_addresses])
            if (cluster_id := find_replacement_cluster(lineage, statuses)) and not is_restoring():
                log.warning("the cluster was replaced; starting again", old_id=lineage.cluster_id, new_id=cluster_id)
                return
        await asyncio.sleep(_STATUS_TIMEOUT_S)


def find_replacement_cluster(lineage: Lineage, statuses: Sequence[NodeStatus]) -> str:
    """Return the id of a cluster with the same name and a leader, if no node of the old one answers; otherwise ""."""
    if any(status.cluster_id == lineage.cluster_id for status in statuses):
        return ""
    return next(
        (status.cluster_id for status in statuses if status.cluster_name == lineage.name and status.leader_id), ""
    )


async def _fetch_statuses(client: AsyncClient, addresses: Sequence[str]) -> list[NodeStatus]:
    async def fetch_status(address: str) -> NodeStatus | None:
        with contextlib.suppress(QuiesceError):
            return await client.admin.status(address, timeout_s=_STATUS_TIMEOUT_S)
        return None

    return [status for status in await asyncio.gather(*map(fetch_status, set(addresses))) if status is not None]
