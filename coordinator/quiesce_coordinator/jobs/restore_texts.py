"""Messages about a restore that finished on only some of the nodes, shared by errors, conditions and commands.

They are separate from restore.py, because `quiesce status` needs them and must not import the repository code.
"""

import shlex
from collections.abc import Collection

from quiesce.records.changes import ChangePosition
from quiesce.v1.node_pb2 import RestoreNodeRequest


def describe_partial_cluster(finished_ids: Collection[int], member_count: int) -> str:
    """Describe which nodes finished a restore, and whether they form a quorum."""
    ids = ", ".join(map(str, sorted(finished_ids)))
    finished = f"Node {ids} has finished" if len(finished_ids) == 1 else f"Nodes {ids} have finished"
    if 2 * len(finished_ids) > member_count:
        return f"{finished}. That is a quorum, so the new cluster is serving and may have accepted writes"
    return (
        f"{finished}. That is not a quorum of the {member_count} nodes, "
        "so the new cluster is unavailable until more nodes join"
    )


def format_finish_command(request: RestoreNodeRequest) -> str:
    """Return the `quiesce restore` command that repeats `request` on the remaining nodes."""
    words = ["quiesce", "restore", request.snapshot_id]
    if until := ChangePosition.from_until(request):
        words += ["--at", str(until)]
    if request.repository_name:
        words += ["--repository", request.repository_name]
    for name in request.exclusions.databases:
        words += ["--without-database", name]
    for name in request.exclusions.indexes:
        words += ["--without-index", name]
    if request.exclusions.staging:
        words.append("--staging")
    elif request.exclusions.users:
        words.append("--without-users")
    if request.exclusions.revocations:
        words.append("--without-revocations")
    if request.HasField("standby"):
        words.append("--standby")
    return shlex.join(words)
