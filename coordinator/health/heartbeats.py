"""Calls the heartbeat URL of a policy after each of its snapshots.

The receiver, such as Healthchecks or Uptime Kuma, raises an alarm if the calls stop. So that alarm also comes if all
daemons are dead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import structlog

from coordinator.health.receiver import AlarmReceiver

log = structlog.get_logger("heartbeat")

# The pause before each attempt. There are few, because a late call would make the snapshot look newer than it is.
_ATTEMPT_PAUSES_S = (0.0, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0)


class Heartbeats:
    """Sends the heartbeats. `urls` has the addresses by the name of the policy; they may contain secrets."""

    def __init__(self, urls: Mapping[str, str]) -> None:
        self._urls = urls
        self._last_snapshot_ids: dict[str, str] = {}
        self._due_events = {policy_name: asyncio.Event() for policy_name in urls}

    def report_snapshot(self, policy_name: str, snapshot_id: str) -> None:
        """Start the heartbeat for a published snapshot, if its policy has a URL. This does not wait."""
        # A cluster that accepts no writes makes the scheduler find the same snapshot again and again.
        if policy_name in self._urls and self._last_snapshot_ids.get(policy_name) != snapshot_id:
            self._last_snapshot_ids[policy_name] = snapshot_id
            self._due_events[policy_name].set()

    async def run(self) -> None:
        """Send heartbeats until cancelled. A receiver that hangs delays only its own policy."""
        await asyncio.gather(*map(self._run_for_policy, self._urls))

    async def _run_for_policy(self, policy_name: str) -> None:
        receiver, is_due = AlarmReceiver(self._urls[policy_name]), self._due_events[policy_name]
        policy_log = log.bind(policy=policy_name, host=receiver.host)
        while True:
            await is_due.wait()
            for pause_s in _ATTEMPT_PAUSES_S:
                await asyncio.sleep(pause_s)
                is_due.clear()
                try:
                    await receiver.send()
                except OSError as error:
                    policy_log.warning("heartbeat failed", error=str(error))
                else:
                    policy_log.info("heartbeat sent")
                    break
