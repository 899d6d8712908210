"""Decides which conditions a coordinator must report to the webhook now. Pure. See docs/decisions/0103."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from quiesce.text import DAY_MS, clock_ms
from quiesce_coordinator.health.conditions import BLINDING_KINDS, Condition, ConditionKind, Severity

# A condition is reported after it has lasted this long, so that a restart or an election wakes no operator.
HOLD_MS = 30_000
# These kinds have waited already, and one of them has a deadline.
_IMMEDIATE_KINDS = (ConditionKind.SNAPSHOT_TOO_OLD, ConditionKind.BACKUP_FAILED, ConditionKind.DRILL_FAILED)
# A condition has ended after it was absent this long. So one that comes and goes is reported, and only once.
RESOLVE_MS = 15_000
REPEAT_MS = DAY_MS

ConditionKey = tuple[str, str]


class ClockReading(NamedTuple):
    """A point in time. Decisions use `mono_ms`, because it never jumps. `unix_ms` is for display."""

    mono_ms: int
    unix_ms: int


def read_clocks() -> ClockReading:
    """Return the current time."""
    return ClockReading(time.monotonic_ns() // 1_000_000, clock_ms())


@dataclass(frozen=True, slots=True)
class Alert:
    """A condition as it is reported. Times are Unix milliseconds."""

    condition: Condition
    # A receiver finds the alert that has ended by its labels. So they stay, even if the cluster gets a new id.
    labels: dict[str, str]
    started_ms: int
    sent_ms: int
    is_resolved: bool = False


@dataclass(slots=True)
class _Sighting:
    """When a condition was seen first and last with one severity, in monotonic milliseconds."""

    first_ms: int
    last_ms: int


class AlertTracker:
    """What one coordinator has seen and reported. `coordinator` is its name."""

    def __init__(self, coordinator: str) -> None:
        self._coordinator = coordinator
        self._sightings: dict[tuple[ConditionKey, Severity], _Sighting] = {}
        self._firing: dict[ConditionKey, Alert] = {}

    @property
    def firing_alerts(self) -> tuple[Alert, ...]:
        """The alerts whose end this coordinator must report."""
        return tuple(self._firing.values())

    def adopt_alerts(self, alerts: Iterable[Alert]) -> None:
        """Take over the alerts of a coordinator that has ended."""
        for alert in alerts:
            self._firing.setdefault(alert.condition.key, alert)

    def mark_sent(self, alerts: Iterable[Alert]) -> None:
        """Record that the receiver has accepted these results of `find_due_alerts`."""
        for alert in alerts:
            if alert.is_resolved:
                del self._firing[alert.condition.key]
            else:
                self._firing[alert.condition.key] = alert

    def find_due_alerts(
        self,
        conditions: Sequence[Condition],
        now: ClockReading,
        *,
        cluster_id: str,
        peer_alerts: Iterable[Alert] = (),
        delay_ms: int = 0,
    ) -> list[Alert]:
        """Record the current conditions. Return the alerts that begin, change their severity, repeat, or end.

        Args:
            conditions: all conditions that this coordinator sees now.
            now: the time.
            cluster_id: for the labels. Empty: unknown.
            peer_alerts: what other coordinators have reported. It is not reported again.
            delay_ms: the time that another coordinator gets to report a condition first.
        """
        self._record_sightings(conditions, now.mono_ms)
        peer_severities = {alert.condition.key: alert.condition.severity for alert in peer_alerts}
        due_alerts = []
        for condition in conditions:
            sighting = self._sightings[condition.key, condition.severity]
            alert = self._firing.get(condition.key)
            is_covered = peer_severities.get(condition.key) in (condition.severity, Severity.ERROR)
            if alert is None and is_covered and condition.kind not in BLINDING_KINDS:
                # The peer may see the end first. That must not start the alert here.
                sighting.first_ms = now.mono_ms
                continue
            hold_ms = (0 if condition.kind in _IMMEDIATE_KINDS else HOLD_MS) + (delay_ms if alert is None else 0)
            if now.mono_ms - sighting.first_ms < hold_ms:
                continue
            if alert is None:
                labels = self._build_labels(condition, cluster_id)
                due_alerts.append(Alert(condition, labels, condition.since_ms or now.unix_ms, now.unix_ms))
            elif self._has_severity_changed(alert, condition) or abs(now.unix_ms - alert.sent_ms) >= REPEAT_MS:
                due_alerts.append(replace(alert, condition=condition, sent_ms=now.unix_ms))
        return due_alerts + self._find_resolved_alerts(now.unix_ms)

    def find_alerts_ended_by_stop(self, now_ms: int) -> list[Alert]:
        """Return the alerts that end with this process, because it is the process that expects another cluster."""
        if (ConditionKind.WRONG_CLUSTER, "") not in self._firing:
            return []
        return [
            replace(alert, is_resolved=True, sent_ms=now_ms)
            for alert in self._firing.values()
            if alert.condition.kind in BLINDING_KINDS
        ]

    def _record_sightings(self, conditions: Sequence[Condition], now_ms: int) -> None:
        for condition in conditions:
            self._sightings.setdefault((condition.key, condition.severity), _Sighting(now_ms, now_ms)).last_ms = now_ms
        self._sightings = {
            key: sighting for key, sighting in self._sightings.items() if now_ms - sighting.last_ms < RESOLVE_MS
        }

    def _has_severity_changed(self, alert: Alert, condition: Condition) -> bool:
        if alert.condition.severity is Severity.ERROR:
            return (condition.key, Severity.ERROR) not in self._sightings
        return condition.severity is Severity.ERROR

    def _find_resolved_alerts(self, now_ms: int) -> list[Alert]:
        present_keys = {key for key, _ in self._sightings}
        if any(kind in BLINDING_KINDS for kind, _ in present_keys):
            # A condition may be absent only because it cannot be determined.
            return []
        # The same is true for the disk and the certificate of a node that is down.
        return [
            replace(alert, is_resolved=True, sent_ms=now_ms)
            for key, alert in self._firing.items()
            if key not in present_keys and (ConditionKind.NODE_DOWN, alert.condition.subject) not in present_keys
        ]

    def _build_labels(self, condition: Condition, cluster_id: str) -> dict[str, str]:
        labels = {
            "alertname": "Quiesce" + condition.kind.title().replace("-", ""),
            "cluster": cluster_id,
            "kind": str(condition.kind),
            "subject": condition.subject,
        }
        # If one coordinator reaches the cluster again, the alert of the other one must not end.
        return labels | {"coordinator": self._coordinator} if condition.kind in BLINDING_KINDS else labels
