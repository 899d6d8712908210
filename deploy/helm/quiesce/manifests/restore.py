"""The `bootstrap.recovery` Job: waits until all nodes respond, then passes its arguments to `quiesce restore`.

Kubernetes may rerun a Job even after it has succeeded, so it is not an error if the cluster is already restored.
"""

import os
import sys
import time

from quiesce import Client, QuiesceError
from quiesce.v1.node_pb2 import SERVING_STATE_AWAITING_RESTORE
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from quiesce_core.snapshot.lineage import Lineage

ADDRESSES = os.environ["QUIESCE_CLUSTER"].split(",")
# Applies to each attempt of the Job. Machines and volumes may have to be provisioned before the nodes can start.
START_TIMEOUT_S = 600
POLL_INTERVAL_S = 2
REMEDY = "See docs/guide/kubernetes.md#if-the-restore-fails"


def fetch_waiting_states(client: Client) -> dict[str, bool]:
    """Return whether each node is waiting for a restore. Raises Unavailable if a node does not respond."""
    statuses = {address: client.admin.status(address).proto for address in ADDRESSES}
    return {address: status.serving == SERVING_STATE_AWAITING_RESTORE for address, status in statuses.items()}


def needs_restore(client: Client) -> bool:
    """Return True if any node is waiting for a restore, or False if the cluster is already restored. Otherwise exit."""
    if any(fetch_waiting_states(client).values()):
        # If other nodes already have data, `quiesce restore` either finishes that restore or changes nothing.
        return True
    if not Lineage.from_member_list(client.admin.members().proto).ancestors:
        sys.exit(f"The volumes contain data from a cluster that was never restored. Nothing was changed. {REMEDY}")
    return False


def wait_for_nodes() -> bool:
    """Wait until all nodes respond, and return whether a restore is needed."""
    deadline = time.monotonic() + START_TIMEOUT_S
    with Client(ADDRESSES, timeout=5, **get_daemon_credentials()) as client:
        while True:
            try:
                return needs_restore(client)
            except QuiesceError as error:
                if time.monotonic() > deadline:
                    sys.exit(f"{error} {REMEDY}")
                print(f"Waiting for the nodes: {error}", flush=True)
                time.sleep(POLL_INTERVAL_S)


if wait_for_nodes():
    os.execvp("quiesce", ["quiesce", "restore", *sys.argv[1:]])  # noqa: S606
else:
    print("The volumes already contain data from an earlier restore. Nothing was changed.")
