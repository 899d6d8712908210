"""Remembers the events that weakened the protection of the backups, so that they are reported even if they are undone.

Other conditions describe the present, and are derived from what the cluster stores. An intruder with a node's key can
write all of that. An incident therefore exists only in the memory of the coordinator that saw it: no request and no
stored document can acknowledge it, or mark it as sent. See docs/guide/monitoring.md#weakened-protection.

Any part of the coordinator can call `IncidentLog.report`. The health monitor shows the incidents as the condition
`protection-weakened`, and the webhook sends each of them.
"""

import secrets
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

import structlog

from quiesce.limits import STATUS_CONDITIONS
from quiesce.text import DAY_MS, clock_ms

log = structlog.get_logger("incidents")

# Long enough for an operator who looks at the status once a day.
SHOWN_MS = DAY_MS
MAX_INCIDENTS = STATUS_CONDITIONS
_OVERFLOW_SUBJECT = "more"


@dataclass(frozen=True, slots=True)
class Incident:
    """An event that weakened the protection. `HealthCondition` in conditions.proto documents the text fields."""

    subject: str
    summary: str
    remedy: str
    command: str = ""
    detail: str = ""
    # The webhook fills this in, because the labels of a sent alert must not change if the cluster is replaced.
    cluster_id: str = ""
    # Unix milliseconds.
    seen_ms: int = field(default_factory=clock_ms)
    # Lets a receiver tell this incident from an earlier one with the same subject.
    id: str = field(default_factory=lambda: secrets.token_hex(8))


@dataclass(slots=True)
class _Entry:
    incident: Incident
    # On the monotonic clock, so that a jump of the wall clock cannot end an incident.
    expires_s: float
    is_sent: bool = False


class IncidentLog:
    """The incidents that one coordinator process has seen. Use it only on the event loop.

    An incident is shown for a day, and for as long as the webhook has not accepted it.

    Args:
        has_webhook: whether incidents must be kept until they are sent.
        clock_s: returns the monotonic time in seconds.
    """

    def __init__(self, *, has_webhook: bool = False, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._has_webhook = has_webhook
        self._clock_s = clock_s
        # By incident id, oldest first.
        self._entries: dict[str, _Entry] = {}

    def report(self, incident: Incident) -> None:
        """Log an incident, show it in the status, and queue it for the webhook. Call this once for each event."""
        log.warning("protection weakened", subject=incident.subject, summary=incident.summary, detail=incident.detail)
        if len(self._entries) >= MAX_INCIDENTS and not self._drop_oldest_delivered():
            # A flood of incidents must not push out an earlier one that nobody has been told about.
            if any(unsent.subject == _OVERFLOW_SUBJECT for unsent in self.list_unsent()):
                return
            incident = Incident(
                _OVERFLOW_SUBJECT,
                "The protection was weakened more often than the coordinator can report.",
                'Search the log of the coordinator for "protection weakened".',
            )
        self._entries[incident.id] = _Entry(incident, self._clock_s() + SHOWN_MS / 1000)

    def list_shown(self) -> list[Incident]:
        """Return the incidents that the status shows, oldest first."""
        now_s = self._clock_s()
        return [entry.incident for entry in self._entries.values() if now_s < entry.expires_s or self._is_queued(entry)]

    def list_unsent(self) -> list[Incident]:
        """Return the incidents that the webhook has not accepted yet, oldest first."""
        return [entry.incident for entry in self._entries.values() if self._is_queued(entry)]

    def list_ended(self, *, is_stopping: bool = False) -> list[Incident]:
        """Return the sent incidents whose alerts must be resolved. A coordinator that stops forgets all of them."""
        now_s = self._clock_s()
        sent_entries = (entry for entry in self._entries.values() if entry.is_sent)
        return [entry.incident for entry in sent_entries if is_stopping or now_s >= entry.expires_s]

    def mark_delivered(self, sent: Collection[Incident], ended: Collection[Incident]) -> None:
        """Record that the webhook has accepted these results of `list_unsent` and `list_ended`."""
        for incident in sent:
            entry = self._entries[incident.id]
            entry.incident = incident
            entry.is_sent = True
        for incident in ended:
            self._entries.pop(incident.id, None)

    def _is_queued(self, entry: _Entry) -> bool:
        return self._has_webhook and not entry.is_sent

    def _drop_oldest_delivered(self) -> bool:
        """Forget the oldest incident that does not wait for the webhook, and return whether there was one."""
        for incident_id, entry in self._entries.items():
            if not self._is_queued(entry):
                del self._entries[incident_id]
                return True
        return False
