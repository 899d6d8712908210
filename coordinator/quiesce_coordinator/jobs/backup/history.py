"""Derives from earlier backup jobs which nodes the next backup should avoid. Job lists must be sorted newest first."""

import itertools
from collections.abc import Collection, Sequence

from quiesce.v1.backup_job_pb2 import CreateBackupRequest
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED, Job
from quiesce.v1.node_pb2 import NodeStatus
from quiesce_coordinator.jobs.backup.replicas import ReplicaCriteria

FAILURE_PENALTY_MS = 24 * 3_600_000


def build_criteria(request: CreateBackupRequest, jobs: Sequence[Job], now_ms: int) -> ReplicaCriteria:
    """Return the criteria for choosing a replica, based on the request and on earlier jobs."""
    return ReplicaCriteria(
        request.node_id,
        last_used=next((job.backup.node_id for job in jobs if job.backup.node_id), 0),
        failed=find_recently_failed_nodes(jobs, now_ms),
        drain=request.drain,
    )


def find_recently_failed_nodes(jobs: Sequence[Job], now_ms: int) -> frozenset[int]:
    """Return the nodes whose last backup failed.

    Failures older than a day are ignored, because the node must be chosen again to show that it has recovered. A node
    that diverged from the majority is included until a later verification finds that it matches.
    """
    failed = set(find_diverged_nodes(jobs))
    # The newest job that involves a node decides, so older jobs are ignored for these nodes.
    decided_nodes = set(failed)
    for job in itertools.takewhile(lambda recent_job: recent_job.started_ms > now_ms - FAILURE_PENALTY_MS, jobs):
        failed.update(set(job.backup.failed_nodes) - decided_nodes)
        decided_nodes.update(job.backup.failed_nodes)
        if job.state == JOB_STATE_SUCCEEDED:
            decided_nodes.add(job.backup.node_id)
    return frozenset(failed)


def find_diverged_nodes(jobs: Sequence[Job], statuses: Collection[NodeStatus] = ()) -> frozenset[int]:
    """Return the nodes that had diverged at their last verification, unless their status shows a later repair."""
    diverged: set[int] = set()
    decided_nodes: set[int] = set()
    for job in jobs:
        decided_nodes.update(status.node_id for status in statuses if status.repair.store_replaced_ms > job.started_ms)
        diverged.update(set(job.backup.diverged_nodes) - decided_nodes)
        decided_nodes.update(job.backup.diverged_nodes, job.backup.confirmed_nodes)
    return frozenset(diverged)
