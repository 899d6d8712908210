"""Lets a background task sleep until something that it depends on has changed, so that an idle node does not poll.

A notification carries no data. The task reads the current state again, so several notifications can count as one:

    with subscribe(state.changed, consensus.leader_changed) as changes:
        while True:
            reconcile()
            await changes.wait()
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress


class Notifier:
    """Announces one kind of change to the tasks that have subscribed to it."""

    def __init__(self) -> None:
        # Replaced rather than modified, because other threads iterate over it.
        self.subscriptions: frozenset[Subscription] = frozenset()

    def notify(self) -> None:
        """Wake the subscribers. Call this after the change is visible. Any thread may call it, and it never blocks."""
        for subscription in self.subscriptions:
            subscription.wake()


class Subscription:
    """Remembers whether there was a notification since its task last waited, so that none is missed."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._event = asyncio.Event()
        # Spares the event loop a callback for each notification while the task is busy.
        self._is_notified = False

    def wake(self) -> None:
        """End the current or the next `wait`. Any thread may call this."""
        if not self._is_notified:
            self._is_notified = True
            # The task may have ended, and its event loop may be closed.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._event.set)

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait for a notification since the previous call, for at most `timeout_s`. It may also return early."""
        timer = None if timeout_s is None else self._loop.call_later(timeout_s, self._event.set)
        try:
            await self._event.wait()
        finally:
            if timer is not None:
                timer.cancel()
        self._event.clear()
        self._is_notified = False


@contextmanager
def subscribe(*notifiers: Notifier) -> Iterator[Subscription]:
    """Subscribe to `notifiers` during the block. Call this on the event loop, before reading what they announce."""
    subscription = Subscription()
    for notifier in notifiers:
        notifier.subscriptions |= {subscription}
    try:
        yield subscription
    finally:
        for notifier in notifiers:
            notifier.subscriptions -= {subscription}
