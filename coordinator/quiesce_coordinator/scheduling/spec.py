"""Validates, updates and decodes policy settings. They are stored as a `PolicySpec` message, after `normalize_spec`.

Policies are immutable but protobuf messages are not, so always copy a policy's settings before modifying them.
"""

import copy
import re
from collections.abc import Iterator
from typing import Any

from google.protobuf import json_format

from quiesce.errors import InvalidRequest
from quiesce.limits import DEFAULT_MAX_LOSS_PERCENT
from quiesce.text import DAY_MS, MAX_COUNT, MAX_DURATION_MS, MAX_SIZE_BYTES, format_exact_duration
from quiesce.v1 import backup_job_pb2, policies_pb2
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce_coordinator.scheduling.retention import keeps_all
from quiesce_coordinator.scheduling.timetable import RunRetry, Schedule
from quiesce_coordinator.scheduling.timing import Cron, FixedInterval, check_zone
from quiesce_core.base.paths import DEFAULT_REPOSITORY

_MAX_RETRIES = 20
_DEFAULT_RETRY_PAUSE_MS = 60_000
_MIN_RETRY_PAUSE_MS = 1_000
_MAX_REPOSITORIES = 8


def is_policy_name(text: str) -> bool:
    """Return whether a string is a valid policy name."""
    return re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}", text) is not None


def normalize_spec(requested: PolicySpec) -> PolicySpec:
    """Validate policy settings, and return a copy with the defaults filled in. Raises InvalidRequest."""
    spec = copy.deepcopy(requested)
    spec.DiscardUnknownFields()
    if spec.repository == DEFAULT_REPOSITORY:
        spec.repository = ""
    spec.copy_to[:] = [name or DEFAULT_REPOSITORY for name in spec.copy_to]
    spec.retention.minimum = spec.retention.minimum or 1
    spec.drain = spec.drain or backup_job_pb2.DRAIN_AUTO

    repositories = list_repository_names(spec)
    if not is_policy_name(spec.name):
        detail = f"`{spec.name}` is not a valid policy name; use 1 to 64 letters, digits, `_` and `-`"
        raise InvalidRequest(detail=detail)
    if len(repositories) > _MAX_REPOSITORIES:
        raise InvalidRequest(detail=f"a policy can use at most {_MAX_REPOSITORIES} repositories")
    if len(set(repositories)) < len(repositories):
        raise InvalidRequest(
            detail="a repository is listed twice. Use a different repository for the backups and for each copy"
        )
    for assertion in spec.assertions:
        if spec.databases and assertion.database not in spec.databases:
            raise InvalidRequest(
                detail=f"the policy has an assertion on database `{assertion.database}`, but does not back it up"
            )
    if spec.continuous_ms and spec.databases:
        raise InvalidRequest(
            detail="a policy with continuous backup cannot be limited to specific databases, because the archive "
            "covers all databases. Create a separate policy to back up individual databases"
        )

    _normalize_schedule(spec.schedule, "UTC", retries=3)
    if spec.HasField("drill"):
        # A damaged snapshot stays damaged, so by default a failed drill raises an alarm instead of being retried.
        _normalize_schedule(spec.drill.schedule, spec.schedule.zone, retries=0)
    return spec


def check_new_spec(spec: PolicySpec) -> None:
    """Apply the rules that normalized settings must meet to be saved. Raises InvalidRequest.

    They are not part of `normalize_spec`, because policies that were stored before a rule existed must stay readable.
    """
    if spec.retention.minimum > 1 and keeps_all(spec.retention):
        raise InvalidRequest(
            detail=f"keeping at least {spec.retention.minimum} snapshots has no effect without another retention rule, "
            "because all snapshots are kept. Add a rule such as `keep_last=`"
        )
    # Refuse the values that a policy file cannot express, so that every listed policy can be applied again.
    for field, count in spec.retention.ListFields():
        if not field.name.endswith("_ms") and count > MAX_COUNT:
            raise InvalidRequest(detail=f"`retention.{field.name}` must be at most {MAX_COUNT}, but is {count}")
    if spec.HasField("max_loss_percent") and not 1 <= spec.max_loss_percent <= 100:
        raise InvalidRequest(
            detail=f"`max_loss_percent` must be between 1 and 100, but is {spec.max_loss_percent}. To allow any loss "
            "of records, set it to 100"
        )
    if spec.rate_limit > MAX_SIZE_BYTES:
        raise InvalidRequest(detail=f"`rate_limit` must be less than 8 EiB, but is {spec.rate_limit}")
    periods_ms = {
        "schedule.every": spec.schedule.every_ms,
        "drill.schedule.every": spec.drill.schedule.every_ms,
        "retention.within": spec.retention.within_ms,
        "continuous": spec.continuous_ms,
    }
    for name, period_ms in periods_ms.items():
        if period_ms > MAX_DURATION_MS:
            raise InvalidRequest(detail=f"`{name}` must be at most {format_exact_duration(MAX_DURATION_MS)}")


def list_changed_fields(old: Any, new: Any) -> Iterator[str]:
    """Yield the paths of the fields in which two messages differ, such as `schedule.cron`."""
    for field in new.DESCRIPTOR.fields:
        old_value = getattr(old, field.name)
        new_value = getattr(new, field.name)
        if old_value == new_value:
            continue
        if field.message_type is None or field.is_repeated:
            yield field.name
        else:
            yield from (f"{field.name}.{path}" for path in list_changed_fields(old_value, new_value))


def _normalize_schedule(schedule: policies_pb2.Schedule, zone: str, *, retries: int) -> None:
    """Fill in a schedule's defaults in place, and validate it. `zone` and `retries` apply if it sets none."""
    schedule.zone = schedule.zone or zone
    schedule.retry_pause_ms = schedule.retry_pause_ms or _DEFAULT_RETRY_PAUSE_MS
    if not schedule.HasField("retries"):
        schedule.retries = retries
    schedule.overlap = schedule.overlap or policies_pb2.OVERLAP_SKIP
    schedule.missed = schedule.missed or policies_pb2.MISSED_RUN_ONCE

    if schedule.overlap not in policies_pb2.Overlap.values():
        raise InvalidRequest(detail=f"this coordinator does not support the `overlap` value {schedule.overlap}")
    if schedule.missed not in policies_pb2.Missed.values():
        raise InvalidRequest(detail=f"this coordinator does not support the `missed` value {schedule.missed}")
    if not schedule.cron and not schedule.every_ms:
        raise InvalidRequest(detail="a schedule needs either a cron expression or an interval")
    if schedule.retries > _MAX_RETRIES:
        raise InvalidRequest(detail=f"the number of retries must be at most {_MAX_RETRIES}, but is {schedule.retries}")
    if not _MIN_RETRY_PAUSE_MS <= schedule.retry_pause_ms <= DAY_MS:
        pause = format_exact_duration(schedule.retry_pause_ms)
        raise InvalidRequest(detail=f"the pause between retries must be between 1 second and 1 day, but is {pause}")
    if schedule.jitter_ms > DAY_MS:
        jitter = format_exact_duration(schedule.jitter_ms)
        raise InvalidRequest(detail=f"the jitter must be at most 1 day, but is {jitter}")
    # Even an interval schedule needs a valid time zone, because retention rules and messages use it.
    check_zone(schedule.zone)
    # Raises InvalidRequest if the expression or the interval is invalid.
    build_schedule(schedule, "")


def build_schedule(schedule: policies_pb2.Schedule, policy_name: str) -> Schedule:
    """Convert a schedule message to a `Schedule`. The policy name determines the jitter offset."""
    return Schedule(
        name=policy_name,
        timing=Cron(schedule.cron, schedule.zone) if schedule.cron else FixedInterval(schedule.every_ms),
        jitter_ms=schedule.jitter_ms,
        overlap=schedule.overlap,
        missed=schedule.missed,
        retry=RunRetry(attempts=schedule.retries, first_ms=schedule.retry_pause_ms),
    )


def list_repository_names(spec: PolicySpec) -> list[str]:
    """Return the repositories of a policy. Backups and drills use the first one, and the others get copies."""
    return [spec.repository or DEFAULT_REPOSITORY, *spec.copy_to]


def get_max_loss_percent(spec: PolicySpec) -> int:
    """Return the percentage of its records that a database may lose without an alarm."""
    return spec.max_loss_percent or DEFAULT_MAX_LOSS_PERCENT


def apply_spec_update(spec: PolicySpec, request: policies_pb2.UpdatePolicyRequest) -> PolicySpec:
    """Return a copy of `spec` in which the fields listed in the request's field mask are replaced.

    Raises:
        InvalidRequest: a path does not exist or cannot be changed, or a value is invalid.
    """
    message = copy.deepcopy(spec)
    new_spec = copy.deepcopy(request.spec)
    paths = request.fields.paths
    if not paths or "name" in paths or not request.fields.IsValidForDescriptor(new_spec.DESCRIPTOR):
        raise InvalidRequest(detail=f"`{', '.join(paths)}` cannot be changed in a policy")
    for path in paths:
        parent: Any = new_spec
        for name in path.split(".")[:-1]:
            parent = getattr(parent, name)
            # Mark the parent as present, or MergeMessage would skip a field that is reset to its default.
            parent.SetInParent()
    request.fields.MergeMessage(new_spec, message, replace_message_field=True, replace_repeated_field=True)
    return normalize_spec(message)


def decode_spec(fields: dict[str, Any]) -> PolicySpec:
    """Decode stored settings. They are validated again, because their time zone may not be installed on this machine.

    Raises:
        InvalidRequest, ValueError: the settings are invalid.
    """
    return normalize_spec(_parse_spec(fields))


def _parse_spec(fields: dict[str, Any]) -> PolicySpec:
    try:
        return json_format.ParseDict(fields, PolicySpec(), ignore_unknown_fields=True)
    except json_format.ParseError as error:
        raise ValueError(str(error)) from error


def upgrade_flat_spec(fields: dict[str, Any]) -> dict[str, Any]:
    """Convert the flat policy settings that versions before 0.3 stored in manifests to the JSON form of `PolicySpec`.

    This conversion must never be removed, because old snapshots must stay restorable.
    """

    def upgrade_schedule(flat: dict[str, Any]) -> dict[str, Any]:
        schedule: dict[str, Any] = {"zone": "UTC", **flat}
        for name in ("overlap", "missed"):
            if name in flat:
                # For example, `missed: run-once` becomes MISSED_RUN_ONCE.
                schedule[name] = f"{name}_{flat[name]}".upper().replace("-", "_")
        # A schedule has either a cron expression or an interval.
        unused_field = "every_ms" if flat.get("cron") else "cron"
        schedule[unused_field] = None
        return schedule

    repository, *copy_to = fields.get("repositories") or [""]
    retention = dict(fields.get("retention", {}))
    nested = fields | {
        "schedule": upgrade_schedule(fields),
        "drill": {"schedule": upgrade_schedule(dict(fields["drill"]))} if fields.get("drill") else None,
        "repository": repository,
        "copy_to": copy_to,
        "drain": f"drain_{fields.get('drain', 'auto')}".upper(),
        "retention": retention | {"keep_last": retention.get("last", 0)},
    }
    # Parsing removes the flat fields.
    return json_format.MessageToDict(_parse_spec(nested), preserving_proto_field_name=True)
