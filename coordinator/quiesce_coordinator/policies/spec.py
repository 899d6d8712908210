"""The settings of a policy. They are stored as the message `PolicySpec`, after `normalize_spec`. Pure.

Messages are mutable, so never change the settings of a policy in place.
"""

from __future__ import annotations

import copy
import math
import re
from typing import Any

from google.protobuf import json_format

from quiesce.errors import InvalidRequest
from quiesce.text import DAY_MS, format_exact_duration
from quiesce.v1 import backup_job_pb2, policies_pb2
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce_coordinator.policies.retention import PERIOD_RULES, keeps_all
from quiesce_coordinator.policies.timetable import RunRetry, Schedule
from quiesce_coordinator.policies.timing import Cron, FixedInterval, check_zone
from quiesce_core.base.paths import DEFAULT_REPOSITORY

# Over this many runs, the mean interval of a schedule is computed.
_SAMPLED_RUNS = 12
_MAX_RETRIES = 20
_MAX_REPOSITORIES = 8


def is_policy_name(text: str) -> bool:
    """Return whether a policy can have this name."""
    return re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}", text) is not None


def normalize_spec(requested: PolicySpec) -> PolicySpec:
    """Return a copy of the settings with defaults for missing values. Raises InvalidRequest, which names the value."""
    spec = copy.deepcopy(requested)
    spec.DiscardUnknownFields()
    if spec.repository == DEFAULT_REPOSITORY:
        spec.repository = ""
    spec.copy_to[:] = [name or DEFAULT_REPOSITORY for name in spec.copy_to]
    spec.retention.minimum = spec.retention.minimum or 1
    spec.drain = spec.drain or backup_job_pb2.DRAIN_AUTO
    repositories = list_repository_names(spec)
    if spec.drain not in backup_job_pb2.Drain.values():
        raise InvalidRequest(detail=f"drain is {spec.drain}, a value that this coordinator does not know")
    if not is_policy_name(spec.name):
        detail = f"`{spec.name}` is not a valid policy name; use 1 to 64 letters, digits, `_` and `-`"
        raise InvalidRequest(detail=detail)
    if len(repositories) > _MAX_REPOSITORIES:
        raise InvalidRequest(detail=f"a policy has {_MAX_REPOSITORIES} repositories at most")
    if len(set(repositories)) < len(repositories):
        raise InvalidRequest(detail="a repository is named twice. The copies need another one than the backups")
    for assertion in spec.assertions:
        if spec.databases and assertion.database not in spec.databases:
            raise InvalidRequest(
                detail=f"the policy has an assertion on `{assertion.database}`, but does not back it up"
            )
    if spec.continuous_ms and spec.databases:
        raise InvalidRequest(
            detail="continuous backup archives the changes of all databases, so its policy cannot select some. "
            "Use another policy for those"
        )
    _normalize_schedule(spec.schedule, "UTC", retries=3)
    if spec.HasField("drill"):
        # A damaged snapshot is still damaged a minute later, so the first failure should raise an alarm at once.
        _normalize_schedule(spec.drill.schedule, spec.schedule.zone, retries=0)
    return spec


def _normalize_schedule(schedule: policies_pb2.Schedule, zone: str, *, retries: int) -> None:
    """Complete and check a schedule in place. `zone` and `retries` are defaults."""
    schedule.zone = schedule.zone or zone
    schedule.retry_pause_ms = schedule.retry_pause_ms or 60_000
    if not schedule.HasField("retries"):
        schedule.retries = retries
    if schedule.overlap not in (policies_pb2.OVERLAP_WAIT, policies_pb2.OVERLAP_CANCEL):
        schedule.overlap = policies_pb2.OVERLAP_SKIP
    if schedule.missed != policies_pb2.MISSED_SKIP:
        schedule.missed = policies_pb2.MISSED_RUN_ONCE
    if not schedule.cron and not schedule.every_ms:
        raise InvalidRequest(detail="a schedule needs either a cron expression or an interval")
    if schedule.retries > _MAX_RETRIES:
        raise InvalidRequest(detail=f"{schedule.retries} retries are more than {_MAX_RETRIES}")
    if not 1_000 <= schedule.retry_pause_ms <= DAY_MS:
        pause = format_exact_duration(schedule.retry_pause_ms)
        raise InvalidRequest(detail=f"a pause of {pause} is not between 1 s and a day")
    if schedule.jitter_ms > DAY_MS:
        raise InvalidRequest(detail=f"a jitter of {format_exact_duration(schedule.jitter_ms)} is longer than a day")
    # Retention rules and messages use the time zone, also with an interval.
    check_zone(schedule.zone)
    # Raises InvalidRequest if the expression or the interval is invalid.
    build_schedule(schedule, "")


def build_schedule(schedule: policies_pb2.Schedule, policy_name: str) -> Schedule:
    """Return the schedule for a policy with this name."""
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


def estimate_retention_ms(spec: PolicySpec, now_ms: int) -> float:
    """Return for how long the retention rules can keep a snapshot. Without rules, this is infinite."""
    if keeps_all(spec.retention):
        return math.inf
    schedule = build_schedule(spec.schedule, spec.name)
    first_ms = at_ms = schedule.find_next_ms(now_ms)
    for _ in range(_SAMPLED_RUNS):
        at_ms = schedule.find_next_ms(at_ms)
    interval_ms = (at_ms - first_ms) / _SAMPLED_RUNS
    count_rules = [(spec.retention.keep_last, 0), (spec.retention.minimum, 0)]
    count_rules += [(getattr(spec.retention, name), period_ms) for name, period_ms, _ in PERIOD_RULES]
    # A rule counts only periods with a snapshot. So 24 hourly snapshots of a nightly policy last for 24 days.
    periods_ms = [count * max(period_ms, interval_ms) for count, period_ms in count_rules]
    # The recovery window needs a snapshot from before its beginning.
    return max(spec.retention.within_ms, spec.continuous_ms and spec.continuous_ms + interval_ms, *periods_ms)


def apply_spec_update(spec: PolicySpec, request: policies_pb2.UpdatePolicyRequest) -> PolicySpec:
    """Return the settings with the changes of a request.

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
            # Set the parent message. Otherwise MergeMessage would skip a field that returns to its default.
            parent.SetInParent()
    request.fields.MergeMessage(new_spec, message, True, True)
    return normalize_spec(message)


def decode_spec(fields: dict[str, Any]) -> PolicySpec:
    """Return stored settings. They are checked again, because this machine may lack their time zone.

    Raises:
        InvalidRequest, ValueError: they are invalid.
    """
    if "schedule" not in fields:
        fields = _upgrade_flat_spec(fields)
    try:
        return normalize_spec(json_format.ParseDict(fields, PolicySpec(), ignore_unknown_fields=True))
    except json_format.ParseError as error:
        raise ValueError(str(error)) from error


def _upgrade_flat_spec(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the message's JSON for the settings in a manifest from before 0.3, which must restore for ever."""

    def upgrade_schedule(flat: dict[str, Any]) -> dict[str, Any]:
        enums: dict[str, str] = {
            name: f"{name}_{flat[name]}".upper().replace("-", "_") for name in ("overlap", "missed") if name in flat
        }
        return {"zone": "UTC", **flat, **enums, "every_ms" if flat.get("cron") else "cron": None}

    repository, *copy_to = fields.get("repositories") or [""]
    retention = dict(fields.get("retention", {}))
    return fields | {
        "schedule": upgrade_schedule(fields),
        "drill": {"schedule": upgrade_schedule(dict(fields["drill"]))} if fields.get("drill") else None,
        "repository": repository,
        "copy_to": copy_to,
        "drain": f"drain_{fields.get('drain', 'auto')}".upper(),
        "retention": retention | {"keep_last": retention.get("last", 0)},
    }
