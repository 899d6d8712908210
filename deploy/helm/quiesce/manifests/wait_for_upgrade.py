"""Delays a coordinator's start while any node runs an older version, because nodes must be upgraded first.

Unreachable nodes are ignored, because a restore needs the coordinator to start without a cluster. Kubernetes upgrades
the lowest-numbered pods last, so it is enough to check the initial members.
"""

import os
import re
import sys
import time

from quiesce import Client, QuiesceError, __version__
from quiesce_core.server.daemon_certificate import get_daemon_credentials

ADDRESSES = os.environ["QUIESCE_CLUSTER"].split(",")
POLL_INTERVAL_S = 5
# Matches `progressDeadlineSeconds`. After the timeout, the pod shows an error, and Kubernetes reruns this script.
TIMEOUT_S = 3600


def parse_version(text: str) -> list[int]:
    """Return the first three numbers of a version."""
    return [int(number) for number in re.findall(r"\d+", text)[:3]]


def is_outdated(client: Client, address: str) -> bool:
    """Return whether a node is reachable and runs an older version than this pod."""
    try:
        return parse_version(client.admin.status(address, timeout=2).version) < parse_version(__version__)
    except QuiesceError:
        return False


deadline_s = time.monotonic() + TIMEOUT_S
with Client(ADDRESSES, **get_daemon_credentials()) as client:
    while outdated_addresses := [address for address in ADDRESSES if is_outdated(client, address)]:
        if time.monotonic() > deadline_s:
            sys.exit(
                f"Timed out after {TIMEOUT_S} s waiting for version {__version__} on {', '.join(outdated_addresses)}. "
                "Check `kubectl rollout status statefulset quiesce`, and finish or roll back the node upgrade."
            )
        print(f"Waiting for version {__version__} on {', '.join(outdated_addresses)}.", flush=True)
        time.sleep(POLL_INTERVAL_S)
