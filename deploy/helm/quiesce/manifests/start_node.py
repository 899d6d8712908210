"""The entry point of a node container, on Kubernetes or Compose. The working directory is the container's volume.

If the volume already contains a node, its id is taken from the name of the data directory. If the volume is empty and
a cluster is running, the cluster assigns a new id. An existing member with this container's address must have lost its
volume, so the new node replaces it.
"""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

from quiesce import Client, QuiesceError
from quiesce.models import NodeStatus
from quiesce_core.base.durable_files import sync_directory
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from quiesce_node.data_directory import DataDirectory

ADDRESS = os.environ["QUIESCE_NODE_ADVERTISE"]
INITIAL_ADDRESSES = os.environ["QUIESCE_CLUSTER"]
VOLUME = Path()
# Created by request_salvage.py. It expires, so that a forgotten request cannot split the cluster at a later restart.
SALVAGE_REQUEST = VOLUME / "salvage.signal"
SALVAGE_REQUEST_TTL_S = 600


def find_node_id(prefix: str) -> str | None:
    """Return the id in the name of a complete data directory, such as `node-7`."""
    for directory in VOLUME.glob(f"{prefix}*"):
        # The daemon restores a lost identity from its copy.
        if (directory / "identity.json").exists() or DataDirectory(directory).read_identity_copy() is not None:
            return directory.name.removeprefix(prefix)
    return None


def consume_salvage_request() -> bool:
    """Delete any salvage request, so that it is attempted only once, and return whether it was still valid."""
    if not SALVAGE_REQUEST.exists():
        return False
    is_valid = abs(time.time() - SALVAGE_REQUEST.stat().st_mtime) < SALVAGE_REQUEST_TTL_S
    SALVAGE_REQUEST.unlink()
    sync_directory(VOLUME)
    if not is_valid:
        print(f"The salvage request is ignored, because it is more than {SALVAGE_REQUEST_TTL_S} s old.", flush=True)
    return is_valid


def salvage_node(node_id: str) -> None:
    """Create a new cluster in `salvaged-ID`, and move the old data directory aside if that succeeds."""
    source = VOLUME / f"node-{node_id}"
    target = VOLUME / f"salvaged-{node_id}"
    shutil.rmtree(target, ignore_errors=True)
    # Discard the command's output, because its instructions for starting the node manually do not apply here.
    command = ["quiesce", "nodes", "salvage", str(source), "--data", str(target), "--yes"]
    if subprocess.run(command, stdout=subprocess.DEVNULL, check=False).returncode:
        print("The salvage failed. Starting the node with its data unchanged.", flush=True)
        return
    old_directory = source.rename(VOLUME / f"before-salvage-{time.time():.0f}")
    sync_directory(VOLUME)
    print(f"Salvaged the node. Its old data was moved to {old_directory}.", flush=True)


def prepare_volume() -> str | None:
    """Run a requested salvage. Return the id of the volume's node, or None if the volume is empty."""
    if consume_salvage_request() and (node_id := find_node_id("node-")):
        salvage_node(node_id)
    # Check this on every start, because the volume would look empty after a crash between the two renames.
    if not find_node_id("node-") and (node_id := find_node_id("salvaged-")):
        (VOLUME / f"salvaged-{node_id}").rename(VOLUME / f"node-{node_id}")
        sync_directory(VOLUME)
    return find_node_id("node-")


def fetch_statuses() -> list[NodeStatus]:
    """Return the statuses of the members that respond, or an empty list if there is no cluster."""
    # Load the credentials outside the `try`, so that invalid credentials are not mistaken for a missing cluster.
    with Client(INITIAL_ADDRESSES, timeout=5, **get_daemon_credentials()) as client:
        try:
            statuses = client.admin.statuses(timeout=5)
        except QuiesceError:
            return []
    return [status for _, status in statuses if not isinstance(status, QuiesceError)]


def has_unfinished_restore(statuses: list[NodeStatus]) -> bool:
    """Return whether the other nodes have finished a restore that was interrupted on this volume."""
    cluster_ids = {status.cluster_id for status in statuses}
    directories = map(DataDirectory, VOLUME.glob("node-*"))
    return any(cluster_ids.intersection(directory.read_prepared_cluster_ids()) for directory in directories)


def choose_node_options() -> list[str]:
    """Return the options for `quiesce node`, beginning with `--node-id ID`. May also change environment variables.

    A volume with data keeps its node. With an empty volume, the node resumes an interrupted restore, joins the running
    cluster, or starts as an initial member. The script exits if a cluster exists but has no leader to add the node.
    """
    if node_id := prepare_volume():
        return ["--node-id", node_id]
    statuses = fetch_statuses()
    if has_unfinished_restore(statuses):
        # The node keeps its id and its downloads, and waits until the restore is repeated.
        os.environ["QUIESCE_NODE_AWAIT_RESTORE"] = "true"
        return build_initial_member_options()
    # Check all members, because one that has just started does not know the leader yet.
    if any(status.leader_id for status in statuses):
        # Use a long timeout, because each attempt spends a second checking whether the old node is still running.
        with Client(INITIAL_ADDRESSES, timeout=30, **get_daemon_credentials()) as client:
            members = client.admin.add_node(0, ADDRESS).members
        (new_id,) = (member.node_id for member in members if member.address == ADDRESS)
        # This setting may be left over from a restore, but a joining node gets its data from the cluster.
        os.environ.pop("QUIESCE_NODE_AWAIT_RESTORE", None)
        return ["--node-id", str(new_id), "--join", INITIAL_ADDRESSES]
    if survivors := [status.address for status in statuses if status.cluster_id]:
        sys.exit(
            f"This volume is empty, and the cluster has no leader that could add a node. Nodes with data: "
            f"{', '.join(survivors)}. Start the other nodes. If their volumes are lost, see "
            "docs/guide/kubernetes.md#the-volumes-of-a-majority-are-lost"
        )
    # Assume that there is no cluster yet. If it is merely unreachable, its members will reject this node later.
    return build_initial_member_options()


def build_initial_member_options() -> list[str]:
    """Return the options for a node that is one of the initial members of its cluster."""
    initial_ids = {address: number for number, address in enumerate(INITIAL_ADDRESSES.split(","), 1)}
    if ADDRESS not in initial_ids:
        sys.exit(f"There is no cluster for this node to join. First start or restore {INITIAL_ADDRESSES}.")
    members_text = ",".join(f"{number}={address}" for address, number in initial_ids.items())
    # If the cluster turns out to exist, the node must exit, so that this script runs again and replaces it.
    os.environ["QUIESCE_NODE_EXIT_IF_LOST"] = "true"
    return ["--node-id", str(initial_ids[ADDRESS]), "--members", members_text]


try:
    options = choose_node_options()
except QuiesceError as error:
    sys.exit(str(error))
os.execvp("quiesce", ["quiesce", "node", *options, "--data", f"node-{options[1]}"])  # noqa: S606
