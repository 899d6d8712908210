"""The status page's Backups view: schedules, recent jobs, and the buttons that start and cancel a backup.

The buttons call the coordinator with the logged-in user's token, so the coordinator checks the user's rights and writes
the audit log, just as it does for `quiesce backup`. This process only decides whether to show the buttons.
"""

import asyncio
from typing import Any

import msgspec

from quiesce.client import AsyncClient, AsyncCoordinator
from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.errors import DeadlineExceeded, InvalidDocument, InvalidRequest, NotAllowed
from quiesce.limits import REQUESTED_BACKUPS, STATUS_POLICIES, STATUS_RECENT_JOBS, STATUS_REQUEST_S
from quiesce.rpc.conversion import to_protos
from quiesce.rpc.credentials import uses_tls
from quiesce.unicode import to_lower_case
from quiesce.v1.access_pb2 import RIGHT_BACKUP, RIGHT_CANCEL, Right
from quiesce.v1.jobs_pb2 import JOB_STATE_QUEUED, Job
from quiesce.v1.policies_pb2 import Policy
from quiesce_cli.json_forms import format_enum
from quiesce_cli.schedule_text import format_schedule
from quiesce_cli.web.headlines import build_jobs_headline
from quiesce_cli.web.record_json import decode_submitted_json
from quiesce_cli.web.requests import WebRequest
from quiesce_core.server.access import Caller


class _BackupForm(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    label: str = ""
    policy: str = ""


async def fetch_jobs(client: AsyncClient, coordinator: AsyncCoordinator) -> dict[str, Any]:
    """Return the schedules, the recent backups, and whether the clients' user may start or cancel a backup."""
    policy_models, jobs, caller = await asyncio.gather(
        coordinator.policies.list(), list_recent_backups(coordinator, STATUS_RECENT_JOBS), _fetch_caller(client)
    )
    policies = to_protos(policy_models)
    return {
        "answer": build_jobs_headline(jobs, policies),
        "schedules": [_describe_schedule(policy) for policy in policies[:STATUS_POLICIES]],
        "hidden": max(len(policies) - STATUS_POLICIES, 0),
        "jobs": [_describe_job(job) for job in jobs],
        "may_start": _has_rights(caller, RIGHT_BACKUP),
        "may_cancel": _has_rights(caller, RIGHT_BACKUP, RIGHT_CANCEL),
    }


async def list_recent_backups(coordinator: AsyncCoordinator, count: int) -> list[Job]:
    """Return the latest backups, newest first: up to `count` of them, not counting those that are queued."""
    jobs = to_protos(await coordinator.backups.list(limit=count))
    if len(jobs) < count or not any(job.state == JOB_STATE_QUEUED for job in jobs):
        return jobs
    # A long queue would hide the running backup and the finished ones.
    jobs = to_protos(await coordinator.backups.list(limit=count + REQUESTED_BACKUPS))
    return jobs[: count + sum(map(is_unfinished, jobs))]


async def start_backup(request: WebRequest, coordinator: AsyncCoordinator) -> dict[str, Any]:
    """Start a backup with the optional `label` and `policy` of the request's body, and return its job id.

    Raises:
        InvalidRequest: the body is not a JSON object with these fields.
        NotAllowed: the user does not have the `backup` right.
        BackupRunning: too many backups are queued.
        QuiesceError: any other error from `Backups.Create`.
    """
    _require_json(request)
    try:
        form = await request.parse_body(lambda body: decode_submitted_json(body, _BackupForm))
    except InvalidDocument:
        raise InvalidRequest(detail="the body must be a JSON object, with at most a `label` and a `policy`") from None
    try:
        async with asyncio.timeout(STATUS_REQUEST_S):
            job = await coordinator.backups.create(label=form.label, policy=form.policy)
    except TimeoutError:
        raise DeadlineExceeded(operation="The request to start a backup", seconds=STATUS_REQUEST_S) from None
    return {"job_id": job.id}


async def cancel_backup(request: WebRequest, coordinator: AsyncCoordinator) -> dict[str, Any]:
    """Cancel the backup whose job id is in the path. Return its final state, because it may have succeeded first.

    Raises:
        NotAllowed: the user does not have both the `backup` and `cancel` rights.
        UnknownJob: no backup has this id.
    """
    _require_json(request)
    job = (await coordinator.backups.cancel(request.get_path_argument(1))).proto
    return {"state": format_enum(job, "state")}


def _require_json(request: WebRequest) -> None:
    """Require the JSON content type, as a defense against cross-site request forgery (CSRF).

    The server already rejects cross-site requests based on `Origin` and `Sec-Fetch-Site`. However, an old browser or a
    proxy may omit both headers, and a cluster without users requires no cookie. Another site can send this content type
    only after a CORS preflight, which this server never allows.
    """
    media_type = to_lower_case(request.headers.get("content-type", "").partition(";")[0].strip())
    if media_type != "application/json":
        raise InvalidRequest(detail="this request needs the header `Content-Type: application/json`")


async def _fetch_caller(client: AsyncClient) -> Caller | None:
    """Return the client's user with its current rights, or None if the cluster has no users and allows everything."""
    if not uses_tls(client.credentials):
        return None
    return Caller.from_user((await client.users.who_am_i()).proto)


def _has_rights(caller: Caller | None, *rights: Right.ValueType) -> bool:
    if caller is None:
        return True
    try:
        for right in rights:
            caller.require_right(right)
    except NotAllowed:
        return False
    return True


def _describe_schedule(policy: Policy) -> dict[str, Any]:
    return {
        "name": policy.spec.name,
        "timing": format_schedule(policy.spec.schedule),
        "paused": policy.paused,
        "next_ms": policy.next_ms,
        "last_success_ms": policy.last_success_ms,
        "failures": policy.failures,
    }


def _describe_job(job: Job) -> dict[str, Any]:
    return {
        "id": job.id,
        "state": format_enum(job, "state"),
        "policy": job.policy,
        "requested_by": job.backup.requested_by,
        "label": job.backup.request.label,
        "label_ambiguous": job.backup.label_ambiguous,
        "waiting_for": job.progress.waiting_for,
        "started_ms": job.started_ms,
        "ended_ms": job.ended_ms,
        "node_id": job.backup.node_id,
        "drained": job.backup.drained,
        "snapshot_id": job.snapshot_id,
        "error": job.error.message,
    }
