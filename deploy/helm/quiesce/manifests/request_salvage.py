"""Requests a salvage of this container's node after the quorum is lost.

A salvage requires the node to be stopped, but stopping the node also stops its container. This script therefore only
creates a signal file, like PostgreSQL's `recovery.signal`, and start_node.py runs the salvage at the next start.
"""

import os
import sys
from pathlib import Path

from quiesce import Client, QuiesceError
from quiesce_core.server.daemon_certificate import get_daemon_credentials

ADDRESS = os.environ["QUIESCE_NODE_ADVERTISE"]
INITIAL_ADDRESSES = os.environ["QUIESCE_CLUSTER"].split(",")


def check_salvage_needed(client: Client) -> None:
    """Exit unless the quorum is lost, and this node is the best survivor. Raises QuiesceError."""
    cluster_id = client.admin.status(ADDRESS).cluster_id
    answers = client.admin.statuses(timeout=5)
    statuses = [status for _, status in answers if not isinstance(status, QuiesceError)]
    survivors = [status for status in statuses if status.cluster_id == cluster_id]
    voter_ids = {member.node_id for member, _ in answers if not member.learner}
    has_quorum = 2 * sum(status.node_id in voter_ids for status in survivors) > len(voter_ids)
    # Also check for a leader of another cluster, which may be a survivor that was already salvaged.
    if has_quorum or any(status.leader_id for status in statuses):
        sys.exit("The cluster has a quorum, so a salvage is not needed. See `quiesce nodes`.")
    # The survivor must be an initial member, because empty pods contact only those addresses.
    candidates = [
        status
        for status in survivors
        if status.address in INITIAL_ADDRESSES and status.node_id not in status.diverged_nodes
    ]
    if not candidates:
        sys.exit("None of the first three nodes has intact data. See docs/guide/kubernetes.md#all-volumes-are-lost")
    best_survivor = max(candidates, key=lambda status: (status.commit_index, status.node_id))
    if best_survivor.address != ADDRESS:
        sys.exit(f"The best survivor is {best_survivor.address}. Run this command there.")


try:
    with Client(ADDRESS, **get_daemon_credentials()) as client:
        check_salvage_needed(client)
except QuiesceError as error:
    sys.exit(str(error))
Path("salvage.signal").touch()
print(
    "Restart this container within 10 minutes. Its node will then form a new cluster, and any writes that never "
    "reached this node will be lost. To cancel, delete the file salvage.signal."
)
