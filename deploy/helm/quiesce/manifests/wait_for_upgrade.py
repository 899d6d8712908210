"""Delays a coordinator while a node runs an older version, because nodes are upgraded first.

A node that does not answer is ignored: the coordinator must also start without a cluster, for a restore. Kubernetes
upgrades the first pods last, so it is enough to ask them.
"""

import os
import re
import sys
import time

from quiesce import Client, QuiesceError, __version__
from quiesce_core.server.daemon_certificate import get_daemon_credentials

ADDRESSES = os.environ["QUIESCE_CLUSTER"].split(",")
POLL_INTERVAL_S = 5
# As `progressDeadlineSeconds`. The pod then shows an error, and Kubernetes runs this script again.
TIMEOUT_S = 3600


def parse_version(text: str) -> list[int]:
    """Return the first three numbers of a version."""
    return [int(number) for number in re.findall(r"\d+", text)[:3]]


def is_outdated(client: Client, address: str) -> bool:
    """Return whether a node answers, and has an older version than this pod."""
    try:
        return parse_version(client.admin.status(address, timeout=2).version) < parse_version(__version__)
    except QuiesceError:
        return False


deadline_s = time.monotonic() + TIMEOUT_S
with Client(ADDRESSES, **get_daemon_credentials()) as client:
    while outdated_addresses := [address for address in ADDRESSES if is_outdated(client, address)]:
        if time.monotonic() > deadline_s:
            sys.exit(
                f"After {TIMEOUT_S} s, {', '.join(outdated_addresses)} still run a version before {__version__}. "
                "See `kubectl rollout status statefulset quiesce`. Finish the upgrade of the nodes, or roll it back."
            )
        print(f"Waiting for version {__version__} on {', '.join(outdated_addresses)}.", flush=True)
        time.sleep(POLL_INTERVAL_S)
