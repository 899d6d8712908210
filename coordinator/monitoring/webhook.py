"""Reports failed, missed and recovered backups and restore drills to a webhook.

Each policy stores what was last reported about it. So there is no queue that a restart could lose: while the receiver
does not answer, the leading coordinator repeats the current state of each policy. `find_due_notice` decides what to
report.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

import msgspec
import structlog

from coordinator.repositories.access import BackgroundThreads
from coordinator.schedule.policies import BackupPolicy, Notice, NoticeEvent, RunKind
from coordinator.schedule.scheduler import PolicyStore, run_periodically
from quiesce.errors import QuiesceError, UnknownPolicy
from quiesce.text import format_rfc3339
from quiesce_core.daemon.http_post import post_json

log = structlog.get_logger("webhook")

CHECK_INTERVAL_S = 10.0
# The pause after a failed request. It doubles each time, up to the maximum.
_PAUSE_S, _MAX_PAUSE_S = 10.0, 600.0
# Seconds without an answer, or without any data.
_RESPONSE_TIMEOUT_S = 10.0
# A backup that is later than this counts as missed. The alert QuiesceBackupMissing uses the same time.
MISSED_AFTER_MS = 6 * 3_600_000
# Reports in one request. The next request follows at once.
_MAX_REPORTS = 50


def find_due_notice(policy: BackupPolicy, kind: RunKind, now_ms: int) -> Notice | None:
    """Return what must be reported about the backups or drills of a policy. None: nothing new."""
    runs = policy.get_runs(kind)
    if runs is None:
        return None
    last_notice, failures, success_ms = runs.notice, runs.table.failures, runs.last_success_ms
    is_firing = last_notice.event in (NoticeEvent.FAILED, NoticeEvent.MISSED)
    since_ms = last_notice.since_ms if is_firing else now_ms
    if is_firing and success_ms != last_notice.last_success_ms:
        # If there is a new trouble already, it is reported after this.
        return Notice(NoticeEvent.RECOVERED, since_ms, success_ms)
    if failures > max(last_notice.failures, policy.get_schedule(kind).retry.attempts):
        return Notice(NoticeEvent.FAILED, since_ms, success_ms, failures)
    if not is_firing and policy.compute_overdue_ms(kind, now_ms) > MISSED_AFTER_MS:
        return Notice(NoticeEvent.MISSED, since_ms, success_ms, failures)
    return None


@dataclass(frozen=True, slots=True)
class WebhookReport:
    """A notice about the backups or drills of a policy."""

    policy: BackupPolicy
    kind: RunKind
    notice: Notice

    def mark_reported(self, policy: BackupPolicy) -> BackupPolicy:
        """Return the policy after the report. It may have changed since."""
        return policy.with_runs(self.kind, notice=self.notice)

    @property
    def text(self) -> str:
        """The report as a sentence."""
        name = self.policy.spec.name
        if self.notice.event == NoticeEvent.RECOVERED:
            return f"The {self.kind} of policy {name} has succeeded again"
        if self.notice.event == NoticeEvent.MISSED:
            return f"The {self.kind} of policy {name} has been due for more than {MISSED_AFTER_MS // 3_600_000} hours"
        runs = self.policy.get_runs(self.kind)
        return f"The {self.kind} of policy {name} has failed: {runs.last_error if runs else ''}"


def build_request_body(reports: Sequence[WebhookReport], cluster_id: str) -> dict[str, Any]:
    """Return the body of a request: that of Prometheus' Alertmanager, and the field `text` for chat systems."""
    alerts = [_build_alert(report, cluster_id) for report in reports]
    return {
        "version": "4",
        "receiver": "quiesce",
        "groupKey": cluster_id,
        "status": "firing" if any(alert["status"] == "firing" for alert in alerts) else "resolved",
        "text": "\n".join(report.text for report in reports),
        "truncatedAlerts": 0,
        "externalURL": "",
        "groupLabels": {"cluster": cluster_id},
        "commonLabels": {"cluster": cluster_id},
        "commonAnnotations": {},
        "alerts": alerts,
    }


def _build_alert(report: WebhookReport, cluster_id: str) -> dict[str, Any]:
    notice, kind = report.notice, report.kind
    # A receiver finds the alert that has ended by its labels, so they do not depend on the event.
    labels = {
        "alertname": "QuiesceBackup" if kind is RunKind.BACKUP else "QuiesceDrill",
        "cluster": cluster_id,
        "policy": report.policy.spec.name,
        "severity": "page",
    }
    resolved = notice.event == NoticeEvent.RECOVERED
    return {
        "status": "resolved" if resolved else "firing",
        "labels": labels,
        "annotations": {"event": notice.event, "summary": report.text},
        "startsAt": format_rfc3339(notice.since_ms),
        "endsAt": format_rfc3339(notice.last_success_ms) if resolved else "0001-01-01T00:00:00Z",
        "generatorURL": "",
        "fingerprint": hashlib.sha256(msgspec.json.encode(labels)).hexdigest()[:16],
    }


class Webhook:
    """Sends the reports. Only the leading coordinator runs it.

    Args:
        url: the address, which may contain a secret.
        policies: the policies of the cluster.
        cluster_id: returns the cluster's id, or None before the cluster was reached.
        clock: returns Unix milliseconds.
    """

    def __init__(
        self, url: str, *, policies: PolicyStore, cluster_id: Callable[[], str | None], clock: Callable[[], int]
    ) -> None:
        self._url = url
        # Without the path, which contains the secret.
        self._host = urlsplit(url).hostname
        self._policies = policies
        self._cluster_id = cluster_id
        self._clock = clock
        # At most one request at a time, even if the receiver sends its answer byte by byte.
        self._threads = BackgroundThreads(1)
        self._pause_s = _PAUSE_S

    async def send_due_reports(self) -> float:
        """Send the reports that are due. Return the seconds until the next check.

        Raises:
            QuiesceError: the cluster does not answer.
        """
        now_ms = self._clock()
        reports = [
            WebhookReport(entry.value, kind, notice)
            for entry in await self._policies.list_policies()
            for kind in RunKind
            if (notice := find_due_notice(entry.value, kind, now_ms)) is not None
        ]
        if not reports:
            return CHECK_INTERVAL_S
        batch = reports[:_MAX_REPORTS]
        body = msgspec.json.encode(build_request_body(batch, self._cluster_id() or ""))
        try:
            await self._threads.run("webhook", lambda: post_json(self._url, body, timeout_s=_RESPONSE_TIMEOUT_S))
            for report in batch:
                log.info("reported to the webhook", host=self._host, text=report.text)
                with contextlib.suppress(UnknownPolicy):
                    await self._policies.update_policy(report.policy.spec.name, report.mark_reported)
        except (OSError, QuiesceError) as error:
            log.warning("report to the webhook failed", host=self._host, reports=len(reports), error=str(error))
            pause_s, self._pause_s = self._pause_s, min(2 * self._pause_s, _MAX_PAUSE_S)
            return pause_s
        self._pause_s = _PAUSE_S
        return 0 if len(reports) > len(batch) else CHECK_INTERVAL_S

    async def run(self, ready: asyncio.Event) -> None:
        """Send reports until cancelled."""
        await ready.wait()
        await run_periodically(
            self.send_due_reports, asyncio.Event(), retry_s=CHECK_INTERVAL_S, on_error=_log_report_failure
        )


def _log_report_failure(error: QuiesceError) -> None:
    log.warning("nothing can be reported to the webhook", error=error.message())
