"""Completes and validates a backup request, and describes the request and its job for the manifest.

Every backup starts from a `CreateBackupRequest`, whether a caller or the scheduler sends it. A policy is validated
by building the request that it would send, so a policy that can be saved can also run.
"""

from typing import Any, NamedTuple

from google.protobuf.field_mask_pb2 import FieldMask

from quiesce.errors import InvalidRequest, LevelTooLow
from quiesce.limits import LABEL_KEEP_DAYS
from quiesce.text import DAY_MS, MAX_DURATION_MS, format_exact_duration
from quiesce.v1.backup_job_pb2 import TRIGGER_COORDINATOR, TRIGGER_SCHEDULE, CreateBackupRequest, Drain
from quiesce.v1.jobs_pb2 import Job
from quiesce.v1.node_pb2 import NodeStatus, ServingState
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce_coordinator.jobs.backup.cluster import survey_cluster
from quiesce_coordinator.jobs.backup.steps import MIN_LEASE_MS
from quiesce_coordinator.repositories.access import Repositories
from quiesce_core.base.leases import MAX_LEASE_MS
from quiesce_core.repository.snapshots.names import check_name
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.manifest import SCHEDULE_REQUESTER

# The backup options that a policy can set. They have the same name and type in both messages.
POLICY_OPTIONS = tuple(
    name for name in CreateBackupRequest.DESCRIPTOR.fields_by_name if name in PolicySpec.DESCRIPTOR.fields_by_name
)
_REQUESTER_BY_TRIGGER = {TRIGGER_SCHEDULE: SCHEDULE_REQUESTER, TRIGGER_COORDINATOR: "(coordinator)"}
# Below this cluster level, a rollback to version 0.7.0 is possible, whose retention ignores `keep_for_ms`.
_KEEP_FOR_LEVEL = 6


class JobPolicy(NamedTuple):
    """The settings and the state of the policy that a request names."""

    spec: PolicySpec
    paused: bool
    is_paused_since_restore: bool


def build_policy_request(spec: PolicySpec) -> CreateBackupRequest:
    """Return the request for a backup with exactly the settings of a policy."""
    options = {name: getattr(spec, name) for name in POLICY_OPTIONS}
    return CreateBackupRequest(policy=spec.name, **options)


def apply_policy(request: CreateBackupRequest, spec: PolicySpec, repositories: Repositories) -> None:
    """Fill in the options that a request leaves to its policy.

    Raises:
        InvalidRequest: the request specifies other databases or another repository. Retention and copies rely on the
            snapshots of a policy being interchangeable.
        UnknownRepository: a repository is not configured.
    """
    if request.repository:
        policy_repository = repositories.get(spec.repository)
        if repositories.get(request.repository).location != policy_repository.location:
            raise InvalidRequest(
                detail=f"policy `{spec.name}` backs up to repository `{policy_repository.name}`, not to "
                f"`{request.repository}`. Leave out either the repository or the policy"
            )
    if request.databases and set(request.databases) != set(spec.databases):
        raise InvalidRequest(
            detail=f"policy `{spec.name}` backs up {', '.join(spec.databases) or 'all databases'}, but the request "
            f"specifies {', '.join(request.databases)}. Leave out either the databases or the policy"
        )
    unset_options = [name for name in POLICY_OPTIONS if not getattr(request, name)]
    FieldMask(paths=unset_options).MergeMessage(build_policy_request(spec), request)


async def validate_request(request: CreateBackupRequest, client: DaemonClient, repositories: Repositories) -> None:
    """Check a request's options, before a replica is drained or a policy is saved.

    Raises:
        InvalidRequest, UnknownRepository, UnknownDatabase: an option is invalid.
        LevelTooLow: the cluster level does not allow `keep_for_ms`.
    """
    repositories.get(request.repository)
    if request.lease_ms and not MIN_LEASE_MS <= request.lease_ms <= MAX_LEASE_MS:
        limits = f"{format_exact_duration(MIN_LEASE_MS)} and {format_exact_duration(MAX_LEASE_MS)}"
        lease = format_exact_duration(request.lease_ms)
        raise InvalidRequest(detail=f"the lease must be between {limits}, but is {lease}")
    if request.drain not in Drain.values():
        raise InvalidRequest(detail=f"this coordinator does not support the `drain` value {request.drain}")
    if request.label:
        check_name(request.label, "label")
    if request.keep_for_ms > MAX_DURATION_MS:
        limit = format_exact_duration(MAX_DURATION_MS)
        raise InvalidRequest(detail=f"`keep_for_ms` is {request.keep_for_ms}, but the limit is {limit}")
    if request.keep_for_ms and (level := (await survey_cluster(client.admin)).cluster_level) < _KEEP_FOR_LEVEL:
        raise LevelTooLow(level=level, needed=_KEEP_FOR_LEVEL)
    if len(set(request.databases)) < len(request.databases):
        raise InvalidRequest(detail="a database is listed twice")
    for name in request.databases:
        await client.raw.get_definition(name)


def describe_retention(request: CreateBackupRequest, policy: JobPolicy | None) -> str:
    """Return how long the snapshot of a request will be kept, and where it will be copied to."""
    if policy is None:
        cause = f"policy {request.policy} no longer exists" if request.policy else "the request names no policy"
        expires = request.keep_for_ms and not request.policy
        duration = format_exact_duration(request.keep_for_ms)
        lifetime = f"deleted after {duration}" if expires else "kept until you delete it"
        return f"{lifetime}, and not copied, because {cause}"
    spec = policy.spec
    copies = f"copied to {', '.join(spec.copy_to)}" if spec.copy_to else "not copied"
    keep_for_ms = request.keep_for_ms or (LABEL_KEEP_DAYS * DAY_MS if request.label else 0)
    minimum_lifetime = f"kept for {format_exact_duration(keep_for_ms)}, then" if keep_for_ms else "kept"
    text = f"{minimum_lifetime} by the rules of policy {spec.name}, and {copies}"
    if policy.paused:
        text += ". The policy is paused, so nothing happens to the snapshot until it is resumed"
    return text


def get_requester(job: Job) -> str:
    """Return who requested a backup, as its snapshot records it."""
    return _REQUESTER_BY_TRIGGER.get(job.backup.trigger) or job.user or "(anonymous)"


def build_origin_fields(job: Job) -> dict[str, object]:
    """Return the fields of a manifest that record why the snapshot was taken."""
    return {
        "policy": job.policy,
        "manual_run": bool(job.policy) and job.backup.trigger != TRIGGER_SCHEDULE,
        "requested_by": job.backup.requested_by,
        "label": job.backup.request.label,
        "keep_for_ms": job.backup.request.keep_for_ms,
    }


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
