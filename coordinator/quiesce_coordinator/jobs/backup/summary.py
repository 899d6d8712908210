"""Records in a snapshot's manifest which job took it, and what that job did to its replica."""

from __future__ import annotations

from typing import Any

from quiesce.v1.jobs_pb2 import Job
from quiesce.v1.node_pb2 import NodeStatus, ServingState


def build_manifest_impact(job: Job, replica: NodeStatus) -> dict[str, Any]:
    """Return the manifest's `impact` section: the drain, the replica's serving states, and the job's events.

    `replica` is the status of the job's replica, which is empty if the replica is unreachable.
    """
    backup = job.backup
    return {
        "job_id": job.id,
        "node_id": backup.node_id,
        "epoch": backup.epoch,
        "attempt": job.attempts,
        "lease_ms": backup.request.lease_ms,
        "drained": backup.drained,
        "drained_why": backup.drain_reason,
        "replicas": backup.replicas,
        "confirmed": len(backup.confirmed_nodes),
        "started_ms": job.started_ms,
        "states": _list_serving_states(replica, job.started_ms),
        "steps": [{"step": event.step, "at_ms": event.at_ms, "text": event.text} for event in job.events],
    }


def _list_serving_states(status: NodeStatus, since_ms: int) -> list[dict[str, Any]]:
    # Start with the state that the node was in when the job began.
    first_index = max((i for i, change in enumerate(status.state_changes) if change.at_ms <= since_ms), default=0)
    return [
        {
            "state": ServingState.Name(change.state).removeprefix("SERVING_STATE_"),
            "at_ms": change.at_ms,
            "reason": change.reason,
        }
        for change in status.state_changes[first_index:]
    ]
