"""Sends the cluster's conditions to a webhook as alerts. See docs/decisions/0103.

Every coordinator sends alerts from its in-memory state, even if it is not the leader or cannot reach the cluster. The
cluster is only used to avoid duplicates: each coordinator stores its firing alerts there, in an "alert log".
Incidents never pass through the alert logs, because an intruder on a node can forge those. Each coordinator sends the
incidents that it saw, in requests of their own.
"""

import asyncio
import contextlib
import hashlib
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Any

import msgspec
import structlog

from quiesce.client import AsyncClient
from quiesce.durations import choose_pause_s
from quiesce.errors import QuiesceError
from quiesce.text import format_rfc3339
from quiesce_coordinator.cluster_state.document_classes import JsonDocumentClass
from quiesce_coordinator.cluster_state.documents import DocumentStore, StoredDocument
from quiesce_coordinator.health.alerts import Alert, AlertTracker, ClockReading, ConditionKey
from quiesce_coordinator.health.conditions import BLINDING_KINDS, Condition, ConditionKind
from quiesce_coordinator.health.monitor import HealthMonitor
from quiesce_coordinator.health.receiver import AlarmReceiver
from quiesce_coordinator.incidents import IncidentLog
from quiesce_core.base.unknown_fields.codec import TolerantCodec
from quiesce_core.base.unknown_fields.shapes import keyed_by
from quiesce_core.base.waiting import run_periodically

log = structlog.get_logger("webhook")

_CHECK_INTERVAL_S = 3.0
# An unreachable cluster delays an alert by at most this time, and an unreachable receiver delays a shutdown as much.
SYNC_TIMEOUT_S = 3.0
# Followers wait this much longer, so that the leader normally sends the alert.
FOLLOWER_DELAY_MS = 15_000
# If an alert log is not updated for this long, its coordinator is assumed to have stopped.
ORPHANED_AFTER_MS = 30_000
# The longest pause after a failed request. A request is repeated until it succeeds.
_MAX_PAUSE_S = 60.0
# The maximum number of alerts per request. The rest are sent after the next check.
_MAX_ALERTS = 50


@dataclass(frozen=True, slots=True)
class AlertLog:
    """One coordinator's firing alerts. It rewrites the document at every check to show that it is alive."""

    coordinator: str
    alerts: Annotated[tuple[Alert, ...], keyed_by("condition.kind", "condition.subject")]


ALERT_LOGS = JsonDocumentClass("AlertLog", TolerantCodec(AlertLog), get_key=lambda alert_log: alert_log.coordinator)


class _RetryTimer:
    """Delays the next request after a failure. Times are monotonic milliseconds."""

    def __init__(self) -> None:
        self.retry_at_ms = 0
        self._failures = 0

    def record_failure(self, now_ms: int) -> None:
        self.retry_at_ms = now_ms + round(choose_pause_s(self._failures, _MAX_PAUSE_S) * 1000)
        self._failures += 1

    def record_success(self) -> None:
        self._failures = 0


class Webhook:
    """Sends one coordinator's alerts. It survives a replacement of the cluster, so it can resolve the outage alerts.

    Args:
        url: the webhook URL, which may contain a secret.
        incidents: the events that this coordinator saw.
        coordinator: this coordinator's unique name, which is stable across restarts.
        clock: returns the current time.
    """

    def __init__(
        self, url: str, incidents: IncidentLog, *, coordinator: str, clock: Callable[[], ClockReading]
    ) -> None:
        self._receiver = AlarmReceiver(url)
        self._incidents = incidents
        self._coordinator = coordinator
        self._clock = clock
        self._tracker = AlertTracker(coordinator)
        self._has_loaded_own_log = False
        self._peer_alerts: list[Alert] = []
        # When each version of a peer's log was first seen, in monotonic milliseconds.
        self._peer_writes_ms: dict[tuple[str, int], int] = {}
        self._backoff = _RetryTimer()
        # A forged alert that the receiver rejects must not delay the incidents.
        self._incident_backoff = _RetryTimer()
        # The last known cluster id.
        self._cluster_id = ""

    async def run(self, monitor: HealthMonitor, client: AsyncClient, is_leader: Callable[[], bool]) -> None:
        """Send alerts until cancelled. On cancellation, a report in progress gets a few seconds to finish."""

        async def report_once() -> None:
            unchecked = monitor.state.unchecked_policies
            report = asyncio.create_task(
                self.report_conditions(monitor.conditions, client, is_leader=is_leader(), unchecked_policies=unchecked)
            )
            try:
                await asyncio.shield(report)
            except asyncio.CancelledError:
                # An alert that was sent but not stored in the alert log would never be resolved.
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(SYNC_TIMEOUT_S):
                        await report
                raise

        await monitor.refreshed.wait()
        await run_periodically(report_once, _CHECK_INTERVAL_S)

    async def report_conditions(
        self,
        conditions: Sequence[Condition],
        client: AsyncClient,
        *,
        is_leader: bool,
        unchecked_policies: Collection[str] = (),
    ) -> None:
        """Send the new incidents, and then the alerts that are due for the current conditions.

        Firing alerts are shared with the other coordinators through alert logs in the cluster, to avoid duplicates.
        Cluster and webhook errors are not raised. A later call retries a failed request, with exponential backoff.
        """
        self._cluster_id = client.cluster_id or self._cluster_id
        if self._clock().mono_ms >= self._incident_backoff.retry_at_ms:
            await self._report_incidents()
        conditions = [condition for condition in conditions if condition.kind != ConditionKind.PROTECTION_WEAKENED]

        is_synced = await self._try_sync_logs(client)
        # A follower delays new alerts so that the leader sends them first, which only helps if it can read the logs.
        # The tracker is updated even during a backoff, because it measures how long each condition has lasted.
        now = self._clock()
        alerts = self._tracker.find_due_alerts(
            conditions,
            now,
            cluster_id=client.cluster_id or "",
            peer_alerts=self._peer_alerts,
            unchecked_policies=unchecked_policies,
            delay_ms=FOLLOWER_DELAY_MS if is_synced and not is_leader else 0,
        )[:_MAX_ALERTS]
        if now.mono_ms < self._backoff.retry_at_ms:
            return

        # Remove resolved alerts from the log before sending them. Otherwise, after a crash in between, the next
        # coordinator would believe that they are still firing, and would stay silent if the condition came back.
        ended_keys = {alert.condition.key for alert in alerts if alert.is_resolved}
        if ended_keys and not await self._try_sync_logs(client, ended_keys):
            alerts = [alert for alert in alerts if not alert.is_resolved]
        if not alerts:
            return

        # If this coordinator cannot read the cluster, the message warns that it is based on the last known state.
        is_blind = any(condition.kind in BLINDING_KINDS for condition in conditions)
        body = build_request_body(alerts, client.cluster_id or "", self._coordinator, is_blind=is_blind)
        if await self._try_send(body, self._backoff):
            self._tracker.mark_sent(alerts)
            # Publish the sent alerts, so that the other coordinators do not repeat them.
            await self._try_sync_logs(client)

    async def _report_incidents(self, *, is_stopping: bool = False) -> None:
        """Send the new incidents without delay, and resolve the incidents that have left the status."""
        unsent = self._incidents.list_unsent()[:_MAX_ALERTS]
        ended = self._incidents.list_ended(is_stopping=is_stopping)[: _MAX_ALERTS - len(unsent)]
        if not unsent and not ended:
            return
        unsent = [replace(incident, cluster_id=self._cluster_id) for incident in unsent]
        now_ms = self._clock().unix_ms
        alerts = [
            self._tracker.build_incident_alert(incident, now_ms, is_resolved=incident in ended)
            for incident in (*unsent, *ended)
        ]
        body = build_request_body(alerts, self._cluster_id, self._coordinator, is_blind=False)
        if await self._try_send(body, self._incident_backoff):
            self._incidents.mark_delivered(unsent, ended)

    async def _try_send(self, body: dict[str, Any], backoff: _RetryTimer) -> bool:
        """Post a request, and return whether the receiver accepted it."""
        try:
            await self._receiver.send(msgspec.json.encode(body))
        except OSError as error:
            alert_count = len(body["alerts"])
            log.warning("report to the webhook failed", host=self._receiver.host, alerts=alert_count, error=str(error))
            backoff.record_failure(self._clock().mono_ms)
            return False
        log.info("reported to the webhook", host=self._receiver.host, text=body["text"])
        backoff.record_success()
        return True

    async def report_stop(self) -> None:
        """Report the incidents and resolve `wrong-cluster` at shutdown, because the next process knows neither."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SYNC_TIMEOUT_S):
                await self._report_incidents(is_stopping=True)
        if alerts := self._tracker.find_alerts_ended_by_stop(self._clock().unix_ms):
            body = build_request_body(alerts, alerts[0].labels["cluster"], self._coordinator, is_blind=False)
            with contextlib.suppress(OSError):
                async with asyncio.timeout(SYNC_TIMEOUT_S):
                    await self._receiver.send(msgspec.json.encode(body))

    async def _try_sync_logs(self, client: AsyncClient, ended_keys: Collection[ConditionKey] = ()) -> bool:
        """Call `_sync_logs` with a timeout, and return whether it succeeded."""
        try:
            async with asyncio.timeout(SYNC_TIMEOUT_S):
                await self._sync_logs(DocumentStore(client, ALERT_LOGS), ended_keys)
        except QuiesceError, TimeoutError:
            # The peers probably cannot write either, so do not count this time toward declaring their logs orphaned.
            self._peer_writes_ms.clear()
            return False
        return True

    async def _sync_logs(self, store: DocumentStore[AlertLog], ended_keys: Collection[ConditionKey]) -> None:
        """Exchange firing alerts with the other coordinators, so that only one of them reports each alert.

        Each coordinator keeps rewriting a document in the cluster (its log) that lists its firing alerts. The steps:

        1. Save the peers' alerts in `_peer_alerts`, so that they are not sent again from here.
        2. Adopt the alerts of peers that stopped writing their logs, so that those alerts are still resolved later.
        3. Write our own log without the resolved alerts in `ended_keys`, or delete it if it is empty.
        """
        peer_entries = {entry.value.coordinator: entry for entry in await store.load_all()}
        own_entry = peer_entries.pop(self._coordinator, None)
        if own_entry is not None and not self._has_loaded_own_log:
            # Recover the alerts that were firing before this coordinator restarted.
            self._tracker.adopt_alerts(own_entry.value.alerts)
        self._has_loaded_own_log = True

        self._peer_alerts = [alert for entry in peer_entries.values() for alert in entry.value.alerts]
        for entry in self._find_orphaned_logs(list(peer_entries.values())):
            # The removal succeeds for only one coordinator, so only one adopts the alerts.
            await store.remove(entry)
            self._tracker.adopt_alerts(entry.value.alerts)

        alerts = tuple(alert for alert in self._tracker.firing_alerts if alert.condition.key not in ended_keys)
        own_log = AlertLog(self._coordinator, alerts)
        if own_entry is not None and own_log.alerts:
            await store.compare_and_set(own_entry, own_log)
        elif own_entry is not None:
            await store.remove(own_entry)
        elif own_log.alerts:
            await store.ensure_class()
            await store.create(own_log)

    def _find_orphaned_logs(self, entries: Sequence[StoredDocument[AlertLog]]) -> list[StoredDocument[AlertLog]]:
        now_ms = self._clock().mono_ms
        versions = {(str(entry.rid), entry.version): entry for entry in entries}
        self._peer_writes_ms = {version: self._peer_writes_ms.get(version, now_ms) for version in versions}
        return [
            entry for version, entry in versions.items() if now_ms - self._peer_writes_ms[version] >= ORPHANED_AFTER_MS
        ]


def build_request_body(alerts: Sequence[Alert], cluster_id: str, coordinator: str, *, is_blind: bool) -> dict[str, Any]:
    """Build a webhook payload in Prometheus Alertmanager's format, with an extra `text` field for chat systems.

    If `is_blind` is set, the text points out that the coordinator cannot read the current state.
    """
    caveat = ", based on the last known state" if is_blind else ""
    heading = f"Quiesce coordinator {coordinator}{caveat}:"
    return {
        "version": "4",
        "receiver": "quiesce",
        "groupKey": cluster_id,
        "status": "resolved" if all(alert.is_resolved for alert in alerts) else "firing",
        "text": "\n".join([heading, *map(_format_alert, alerts)]),
        "truncatedAlerts": 0,
        "externalURL": "",
        "groupLabels": {"cluster": cluster_id},
        "commonLabels": {"cluster": cluster_id},
        "commonAnnotations": {"coordinator": coordinator},
        "alerts": [_build_alert_json(alert) for alert in alerts],
    }


def _format_alert(alert: Alert) -> str:
    condition = alert.condition
    if alert.is_resolved:
        # The end of an incident does not mean that the protection is back.
        prefix = "No longer shown" if condition.kind == ConditionKind.PROTECTION_WEAKENED else "Resolved"
        return f"{prefix}: {condition.summary}"
    detail = condition.detail.rstrip(".") + "." if condition.detail else ""
    command = f"`{condition.command}`" if condition.command else ""
    text = " ".join(filter(None, (condition.summary, detail, condition.remedy, command)))
    return f"{condition.severity.capitalize()}: {text}"


def _build_alert_json(alert: Alert) -> dict[str, Any]:
    condition = alert.condition
    return {
        "status": "resolved" if alert.is_resolved else "firing",
        "labels": alert.labels | {"severity": condition.severity},
        "annotations": {
            "summary": condition.summary,
            "detail": condition.detail,
            "remedy": condition.remedy,
            "command": condition.command,
        },
        "startsAt": format_rfc3339(alert.started_ms),
        "endsAt": format_rfc3339(alert.sent_ms) if alert.is_resolved else "0001-01-01T00:00:00Z",
        "generatorURL": "",
        # The fingerprint excludes the severity, which may change while the alert is firing.
        "fingerprint": hashlib.sha256(msgspec.json.encode(alert.labels, order="sorted")).hexdigest()[:16],
    }
