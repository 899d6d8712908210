"""The settings of policies, in few words."""

from typing import Any

from quiesce.v1.policies_pb2 import PolicySpec, Schedule
from quiesce_coordinator.scheduling.spec import normalize_spec


def make_spec(name: str = "nightly", *, drill: dict[str, Any] | None = None, **fields: Any) -> PolicySpec:
    """Return normalized settings. `fields` are those of the policy and of its schedule, `drill` is a schedule."""
    schedule = {key: fields.pop(key) for key in list(fields) if key in Schedule.DESCRIPTOR.fields_by_name}
    drills: Any = None if drill is None else {"schedule": drill}
    return normalize_spec(PolicySpec(name=name, schedule=Schedule(**schedule), drill=drills, **fields))


def make_rules(zone: str = "", continuous_ms: int = 0, **rules: int) -> PolicySpec:
    """Return the settings of the policy `nightly` with these retention rules."""
    return make_spec(every_ms=3_600_000, zone=zone, continuous_ms=continuous_ms, retention=rules)
