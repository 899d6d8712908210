"""Starts the node of this pod.

If the volume has a node, the name of its directory contains the id. For an empty volume, the cluster gives the pod a
new id. If a member has the address of this pod, its volume was lost, and the new node replaces it.
"""

import os
import sys
from pathlib import Path

from quiesce import Client, QuiesceError
from quiesce_core.server.daemon_certificate import get_daemon_credentials

ADDRESS, FIRST = os.environ["QUIESCE_NODE_ADVERTISE"], os.environ["QUIESCE_CLUSTER"]


def identity() -> list[str]:
    """Return the options that say which node this is, and how it starts for the first time."""
    for file in Path().glob("node-*/identity.json"):
        return ["--node-id", file.parent.name.removeprefix("node-")]
    if has_leader():
        # Each attempt looks for a second whether the old node is still running.
        with Client(FIRST, timeout_s=30, **get_daemon_credentials()) as client:
            members = client.admin.add_node(0, ADDRESS).members
        (node_id,) = (member.node_id for member in members if member.address == ADDRESS)
        # The setting may still be there from a restore. This node gets its data from the cluster.
        os.environ.pop("QUIESCE_NODE_AWAIT_RESTORE", None)
        return ["--node-id", str(node_id), "--join", FIRST]
    # There is no cluster yet. If there is one that has no leader now, its nodes refuse this node.
    initial = {address: node_id for node_id, address in enumerate(FIRST.split(","), 1)}
    if ADDRESS not in initial:
        sys.exit("There is no cluster that this node could join.")
    text = ",".join(f"{node_id}={address}" for address, node_id in initial.items())
    return ["--node-id", str(initial[ADDRESS]), "--members", text]


def has_leader() -> bool:
    """Return whether there is a cluster that could accept this node."""
    # Unusable credentials must end the start, because they do not say that there is no cluster.
    with Client(FIRST, timeout_s=5, **get_daemon_credentials()) as client:
        try:
            statuses = client.admin.statuses(timeout_s=5)
        except QuiesceError:
            return False
    # One answer is not enough, because a node that has just started knows no leader yet.
    return any(status.leader_id for _, status in statuses if not isinstance(status, QuiesceError))


try:
    options = identity()
except QuiesceError as error:
    sys.exit(str(error))
os.execvp("quiesce", ["quiesce", "node", *options, "--data", f"node-{options[1]}"])  # noqa: S606
