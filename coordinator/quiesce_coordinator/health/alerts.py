"""Decides when a coordinator sends a condition to the webhook. See docs/decisions/0103.

An alert is a condition that was sent. It is "firing" until a second notification marks it as resolved. This module
debounces conditions and suppresses duplicates between coordinators. `webhook.py` does all I/O.
"""

import time
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from quiesce.text import DAY_MS, clock_ms
from quiesce_coordinator.health.conditions import BLINDING_KINDS, Condition, ConditionKind, Severity
from quiesce_coordinator.incidents import Incident

# A condition must last this long before it fires, so that a restart or an election does not wake an operator.
HOLD_MS = 30_000
# These kinds fire immediately, because they already include a delay, and `snapshot-too-old` has a delivery deadline.
_IMMEDIATE_KINDS = (ConditionKind.SNAPSHOT_TOO_OLD, ConditionKind.BACKUP_FAILED, ConditionKind.DRILL_FAILED)
# A condition must be absent this long to be resolved, so that a flapping condition fires exactly once.
RESOLVE_MS = 15_000
REPEAT_MS = DAY_MS
# An intruder on a node can forge a peer's claim to have sent an alert. A coordinator therefore sends a lasting alert
# itself after this time, which is short compared with the shortest lock period, one day.
MAX_PEER_TRUST_MS = DAY_MS // 24

# The kind and the subject of a condition.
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
    """A condition as it is sent to the webhook. Times are Unix milliseconds."""

    condition: Condition
    # Receivers match a resolved alert by its labels, so the labels must not change, even if the cluster id does.
    labels: dict[str, str]
    started_ms: int
    sent_ms: int
    is_resolved: bool = False


@dataclass(slots=True)
class _Sighting:
    """When a condition was first and last seen with a given severity, in monotonic milliseconds."""

    first_ms: int
    last_ms: int
    # Until this time, an alert log's claim that the condition was reported is believed.
    trusted_until_ms: int


class AlertTracker:
    """Tracks the conditions that one coordinator saw and the alerts that it sent. `coordinator` is its name."""

    def __init__(self, coordinator: str) -> None:
        self._coordinator = coordinator
        self._sightings: dict[tuple[ConditionKey, Severity], _Sighting] = {}
        self._firing: dict[ConditionKey, Alert] = {}
        # The firing alerts that were taken from an alert log, and that this process has not sent itself.
        self._adopted_keys: set[ConditionKey] = set()

    @property
    def firing_alerts(self) -> tuple[Alert, ...]:
        """The alerts that this coordinator is responsible for resolving."""
        return tuple(self._firing.values())

    def adopt_alerts(self, alerts: Iterable[Alert]) -> None:
        """Take over the firing alerts of a coordinator that has stopped."""
        for alert in alerts:
            # No coordinator stores the alert of an incident. A forged one would be resolved, and so end the real alert.
            is_incident = ConditionKind.PROTECTION_WEAKENED in (alert.condition.kind, alert.labels.get("kind"))
            if not is_incident and alert.condition.key not in self._firing:
                self._firing[alert.condition.key] = alert
                self._adopted_keys.add(alert.condition.key)

    def mark_sent(self, alerts: Iterable[Alert]) -> None:
        """Record that the receiver accepted these alerts, which `find_due_alerts` returned."""
        for alert in alerts:
            self._adopted_keys.discard(alert.condition.key)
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
        unchecked_policies: Collection[str] = (),
        delay_ms: int = 0,
    ) -> list[Alert]:
        """Record the current conditions, and return the alerts that must be sent now.

        A condition must last for a hold time before it fires, so that brief problems alert no one. A firing alert is
        sent again when its severity changes, once a day as a reminder, and when it is resolved. Call `mark_sent`
        after delivering the alerts.

        Args:
            conditions: all conditions that this coordinator currently sees.
            now: the current time.
            cluster_id: goes into the labels. Empty if unknown.
            peer_alerts: the alerts that other coordinators have sent, which are not sent again for MAX_PEER_TRUST_MS.
            unchecked_policies: the policies whose losses of records are unknown, and therefore not resolved.
            delay_ms: extra hold time for new alerts, which lets another coordinator send them first.
        """
        self._record_sightings(conditions, now.mono_ms)
        peer_severities = {alert.condition.key: alert.condition.severity for alert in peer_alerts}
        due_alerts = []
        for condition in conditions:
            sighting = self._sightings[condition.key, condition.severity]
            alert = self._firing.get(condition.key)
            # A peer's error alert also covers a warning for the same condition.
            is_sent_by_peer = peer_severities.get(condition.key) in (condition.severity, Severity.ERROR)
            # Each coordinator reports its own inability to read the cluster, even if a peer has the same problem.
            is_own_read_failure = condition.kind in BLINDING_KINDS
            is_trusting = now.mono_ms < sighting.trusted_until_ms
            if not is_trusting and condition.key in self._adopted_keys:
                alert = None
            if alert is None and is_sent_by_peer and is_trusting and not is_own_read_failure:
                # Restart the hold time. Otherwise the alert would fire here if the peer resolved it a moment earlier.
                sighting.first_ms = now.mono_ms
                continue

            hold_ms = 0 if condition.kind in _IMMEDIATE_KINDS else HOLD_MS
            if alert is None:
                hold_ms += delay_ms
            if now.mono_ms - sighting.first_ms < hold_ms:
                continue

            if alert is None:
                labels = self._build_labels(condition, cluster_id)
                started_ms = condition.since_ms or now.unix_ms
                due_alerts.append(Alert(condition, labels, started_ms=started_ms, sent_ms=now.unix_ms))
            elif self._has_severity_changed(alert, condition) or abs(now.unix_ms - alert.sent_ms) >= REPEAT_MS:
                due_alerts.append(replace(alert, condition=condition, sent_ms=now.unix_ms))
        return due_alerts + self._find_resolved_alerts(now.unix_ms, unchecked_policies)

    def build_incident_alert(self, incident: Incident, now_ms: int, *, is_resolved: bool) -> Alert:
        """Return the alert for an incident. It is not tracked here, because `IncidentLog` knows what was sent."""
        condition = Condition.from_incident(incident)
        labels = self._build_labels(condition, incident.cluster_id)
        labels |= {"coordinator": self._coordinator, "incident": incident.id}
        return Alert(condition, labels, started_ms=incident.seen_ms, sent_ms=now_ms, is_resolved=is_resolved)

    def find_alerts_ended_by_stop(self, now_ms: int) -> list[Alert]:
        """Return the alerts that a shutdown resolves: all of them during `wrong-cluster`, and otherwise none.

        The alerts are stored in the cluster that this process is bound to. The next process uses the other cluster,
        so it could never resolve them. It fires the conditions that it sees there.
        """
        if (ConditionKind.WRONG_CLUSTER, "") not in self._firing:
            return []
        return [replace(alert, is_resolved=True, sent_ms=now_ms) for alert in self._firing.values()]

    def _record_sightings(self, conditions: Sequence[Condition], now_ms: int) -> None:
        for condition in conditions:
            new_sighting = _Sighting(now_ms, now_ms, trusted_until_ms=now_ms + MAX_PEER_TRUST_MS)
            sighting = self._sightings.setdefault((condition.key, condition.severity), new_sighting)
            sighting.last_ms = now_ms
        self._sightings = {
            key: sighting for key, sighting in self._sightings.items() if now_ms - sighting.last_ms < RESOLVE_MS
        }

    def _has_severity_changed(self, alert: Alert, condition: Condition) -> bool:
        if alert.condition.severity is Severity.ERROR:
            return (condition.key, Severity.ERROR) not in self._sightings
        return condition.severity is Severity.ERROR

    def _find_resolved_alerts(self, now_ms: int, unchecked_policies: Collection[str]) -> list[Alert]:
        present_keys = {key for key, _ in self._sightings}
        if any(kind in BLINDING_KINDS for kind, _ in present_keys):
            # The state is unknown, so the absence of a condition does not mean that it is resolved.
            return []
        # A loss of records is unknown until the policy's repository has been checked, for example after a move.
        present_keys.update(
            (kind, subject)
            for kind, subject in self._firing
            if kind == ConditionKind.RECORDS_LOST and subject.partition("/")[0] in unchecked_policies
        )
        # Likewise, keep the disk and certificate alerts of a node while that node is down.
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
        if condition.kind in BLINDING_KINDS:
            # One coordinator reaching the cluster again must not resolve another coordinator's alert.
            labels["coordinator"] = self._coordinator
        return labels
