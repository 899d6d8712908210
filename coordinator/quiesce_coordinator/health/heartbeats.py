"""Sends heartbeats: one after each snapshot of a policy, and periodic ones from a healthy standby.

The receiver, such as Healthchecks or Uptime Kuma, raises an alarm when the heartbeats stop. Unlike the webhook, this
works even if all daemons are down.
"""

import asyncio
import contextlib
from collections.abc import Mapping

import structlog

from quiesce_coordinator.health.receiver import AlarmReceiver
from quiesce_core.base.waiting import retry

log = structlog.get_logger("heartbeat")

# Retries end after this time, because a late heartbeat makes a snapshot look newer than it is.
_MAX_DELAY_S = 120.0


class Heartbeats:
    """Sends heartbeats in the background. `urls` is keyed by policy name. All URLs may contain secrets."""

    def __init__(self, urls: Mapping[str, str], standby_url: str = "") -> None:
        self._urls = urls
        self._standby_url = standby_url
        self._is_standby_due = asyncio.Event()
        self._last_snapshot_ids: dict[str, str] = {}
        self._due_events = {policy_name: asyncio.Event() for policy_name in urls}

    def report_snapshot(self, policy_name: str, snapshot_id: str) -> None:
        """Queue a heartbeat for a published snapshot, if its policy has a URL."""
        # While the cluster cannot accept writes, the scheduler reports the same snapshot repeatedly.
        if policy_name in self._urls and self._last_snapshot_ids.get(policy_name) != snapshot_id:
            self._last_snapshot_ids[policy_name] = snapshot_id
            self._due_events[policy_name].set()

    def report_standby(self) -> None:
        """Queue a heartbeat for a healthy standby."""
        self._is_standby_due.set()

    async def run(self) -> None:
        """Send heartbeats until cancelled. A receiver that hangs delays only its own heartbeat."""
        senders = [_send_when_due(url, self._due_events[name], policy=name) for name, url in self._urls.items()]
        if self._standby_url:
            senders.append(_send_when_due(self._standby_url, self._is_standby_due, role="standby"))
        await asyncio.gather(*senders)


async def _send_when_due(url: str, is_due: asyncio.Event, **log_fields: str) -> None:
    receiver = AlarmReceiver(url)

    async def send() -> None:
        is_due.clear()
        await receiver.send()
        log.info("heartbeat sent", host=receiver.host, **log_fields)

    while True:
        await is_due.wait()
        with contextlib.suppress(OSError):
            await retry(
                send,
                OSError,
                max_pause_s=_MAX_DELAY_S / 2,
                timeout_s=_MAX_DELAY_S,
                warning="heartbeat failed",
                log_fields={"host": receiver.host, **log_fields},
            )
