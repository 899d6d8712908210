"""Fails if the cluster has a member that has no pod in the new revision. See docs/decisions/0178."""

import asyncio
import os
import sys

from quiesce import QuiesceError
from quiesce.client.connections import ConnectionPool
from quiesce.rpc import methods_pb2 as rpc
from quiesce.v1.node_pb2 import MemberList
from quiesce_core.server.daemon_certificate import get_daemon_credentials

# Of the pods that the new revision has.
ADDRESSES = os.environ["POD_ADDRESSES"].split(",")
# The network of a new pod may need some seconds.
ATTEMPTS = 5
REQUEST_TIMEOUT_S = 5
GUIDE = "docs/guide/kubernetes.md#if-helm-refuses"


async def fetch_members() -> MemberList:
    """Return the newest list of members. This needs no quorum, because a rollback may be the repair for an outage."""
    async with ConnectionPool(get_daemon_credentials()) as connections:
        for _ in range(ATTEMPTS):
            calls = (connections.call(address, rpc.Node.ListMembers(), REQUEST_TIMEOUT_S) for address in ADDRESSES)
            answers = await asyncio.gather(*calls, return_exceptions=True)
            if member_lists := [answer for answer in answers if isinstance(answer, MemberList)]:
                return max(member_lists, key=lambda member_list: member_list.applied_index)
            await asyncio.sleep(1)
    sys.exit(
        f"No node reports the members: {answers[0]} If you are sure that the cluster has at most {len(ADDRESSES)} "
        f"nodes, repeat the command with --no-hooks. See {GUIDE}"
    )


try:
    members = asyncio.run(fetch_members()).members
except QuiesceError as error:
    sys.exit(str(error))
# Learners count too, because they become voters by themselves.
if stranded := [f"node {member.node_id} at {member.address}" for member in members if member.address not in ADDRESSES]:
    sys.exit(
        f"replicas={len(ADDRESSES)} would stop members of the cluster: {', '.join(stranded)}. Nothing was changed. "
        f"Keep the current value of `replicas`, or first run `quiesce nodes remove` for these nodes. See {GUIDE}"
    )
print(f"All {len(members)} members keep their pods.")
