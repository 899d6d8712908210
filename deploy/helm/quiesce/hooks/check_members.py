"""A Helm hook that fails if the new revision would leave a cluster member without a pod.

Without it, an upgrade that accidentally resets `replicas` would stop voters. The check takes no lock, so it misses a
pod that joins in the seconds between the check and the upgrade.
"""

import asyncio
import os
import sys

from quiesce import QuiesceError
from quiesce.client.connections import ConnectionPool
from quiesce.rpc import methods_pb2 as rpc
from quiesce.v1.node_pb2 import MemberList
from quiesce_core.server.daemon_certificate import get_daemon_credentials

# The addresses of the pods in the new revision.
ADDRESSES = os.environ["POD_ADDRESSES"].split(",")
# A new pod's network may take a few seconds to come up.
ATTEMPTS = 5
REQUEST_TIMEOUT_S = 5
GUIDE = "docs/guide/kubernetes.md#if-helm-refuses"


async def fetch_members() -> MemberList:
    """Return the most recent member list. No quorum is required, because a rollback may be needed to fix an outage."""
    async with ConnectionPool(get_daemon_credentials()) as connections:
        for _ in range(ATTEMPTS):
            calls = (connections.call(address, rpc.Node.ListMembers(), REQUEST_TIMEOUT_S) for address in ADDRESSES)
            answers = await asyncio.gather(*calls, return_exceptions=True)
            if member_lists := [answer for answer in answers if isinstance(answer, MemberList)]:
                return max(member_lists, key=lambda member_list: member_list.applied_index)
            await asyncio.sleep(1)
    sys.exit(
        f"Could not get the member list from any node: {answers[0]} If you are sure that the cluster has at most "
        f"{len(ADDRESSES)} nodes, run the command again with --no-hooks. See {GUIDE}"
    )


try:
    members = asyncio.run(fetch_members()).members
except QuiesceError as error:
    sys.exit(str(error))
# Include learners, because they are promoted to voters automatically.
stranded = [f"node {member.node_id} at {member.address}" for member in members if member.address not in ADDRESSES]
if stranded:
    sys.exit(
        f"replicas={len(ADDRESSES)} would stop members of the cluster: {', '.join(stranded)}. Nothing was changed. "
        f"Keep the current value of `replicas`, or first run `quiesce nodes remove` for these nodes. See {GUIDE}"
    )
print(f"All {len(members)} members keep their pods.")
