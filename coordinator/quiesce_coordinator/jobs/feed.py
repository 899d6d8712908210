"""Broadcasts the progress of a job to any number of subscribers, without ever blocking the job."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator

# The queue length per subscriber. A slow subscriber misses older items, but always receives the latest one.
BACKLOG = 64


class ProgressFeed[Item]:
    """Sends each item to all subscribers. A new subscriber starts with the latest item."""

    def __init__(self) -> None:
        self._latest: list[Item] = []
        self._subscribers: set[_FeedSubscriber[Item]] = set()
        self._closed = False

    def publish(self, item: Item) -> None:
        """Send an item to all subscribers without waiting for them."""
        self._latest = [item]
        for subscriber in self._subscribers:
            subscriber.items.append(item)
            subscriber.wake_event.set()

    def close(self) -> None:
        """Close the feed. Subscribers still receive the items that are already queued."""
        self._closed = True
        for subscriber in self._subscribers:
            subscriber.wake_event.set()

    async def subscribe(self) -> AsyncIterator[Item]:
        """Yield the latest item and all later ones, until the feed is closed."""
        subscriber: _FeedSubscriber[Item] = _FeedSubscriber(self._latest)
        self._subscribers.add(subscriber)
        try:
            while True:
                while subscriber.items:
                    yield subscriber.items.popleft()
                if self._closed:
                    return
                subscriber.wake_event.clear()
                await subscriber.wake_event.wait()
        finally:
            self._subscribers.discard(subscriber)


class _FeedSubscriber[Item]:
    def __init__(self, items: list[Item]) -> None:
        self.items: deque[Item] = deque(items, maxlen=BACKLOG)
        self.wake_event = asyncio.Event()
