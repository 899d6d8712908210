"""The Job of `bootstrap.recovery`: runs `quiesce restore` with these arguments as soon as all nodes answer.

Kubernetes may run a Job again, also after its work is done. So a cluster that is restored already is no error.
"""

import os
import sys
import time

from quiesce import Client, QuiesceError
from quiesce.v1.node_pb2 import SERVING_STATE_AWAITING_RESTORE
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from quiesce_core.snapshot.lineage import Lineage

ADDRESSES = os.environ["QUIESCE_CLUSTER"].split(",")
# For each attempt of the Job. The nodes may need new machines and volumes first.
START_TIMEOUT_S = 600
POLL_INTERVAL_S = 2
REMEDY = "See docs/guide/kubernetes.md#if-the-restore-fails"


def fetch_waiting_states(client: Client) -> dict[str, bool]:
    """Return for each node whether it waits for a restore. Raises Unavailable if a node does not answer."""
    statuses = {address: client.admin.status(address).proto for address in ADDRESSES}
    return {address: status.serving == SERVING_STATE_AWAITING_RESTORE for address, status in statuses.items()}


def needs_restore(client: Client) -> bool:
    """Return True if a node waits for a restore, and False if all form a restored cluster. Otherwise exit."""
    if any(fetch_waiting_states(client).values()):
        # If other nodes have data, the command finishes their restore, or refuses to change anything.
        return True
    if not Lineage.from_member_list(client.admin.members().proto).ancestors:
        sys.exit(f"The volumes have the data of a cluster that was never restored. Nothing was changed. {REMEDY}")
    return False


def wait_for_nodes() -> bool:
    """Return the result of `needs_restore` as soon as all nodes answer."""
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
    print("The volumes have the data of an earlier restore. Nothing was changed.")
