"""What backups and restore drills have in common: a document for each run, and its progress for watchers.

`RunStore` keeps the documents of the latest runs, `RunRecorder` updates the document of a run in the background, and
`ProgressFeed` sends progress to all watchers.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Generic, Protocol, TypeVar

import structlog

from coordinator.state.documents import DocumentClass, DocumentStore, StoredDocument
from quiesce.client import AsyncClient
from quiesce.errors import QuiesceError, StaleVersion, UnknownRecord

log = structlog.get_logger()


class RecordedRun(Protocol):
    """A job or a drill, running or ended."""

    @property
    def id(self) -> str:
        """The unique id."""

    @property
    def started_ms(self) -> int:
        """The start time in Unix milliseconds."""

    @property
    def running(self) -> bool:
        """Whether the run has not ended."""


Value = TypeVar("Value", bound=RecordedRun)


class RunStore(DocumentStore[Value]):
    """Reads and writes the documents of one kind of run. `max_ended` is how many ended runs are kept."""

    def __init__(self, client: AsyncClient, document_class: DocumentClass[Value], *, max_ended: int) -> None:
        super().__init__(client, document_class)
        self._max_ended = max_ended

    async def list_newest_first(self) -> list[StoredDocument[Value]]:
        """Return all runs, newest first."""
        return sorted(await self.load_all(), key=lambda entry: (entry.value.started_ms, entry.value.id), reverse=True)

    async def find_run(self, run_id: str) -> Value | None:
        """Return one run, or None if the id is unknown."""
        # There are at most about a thousand documents, so a scan takes one call, as a lookup would.
        return next((entry.value for entry in await self.load_all() if entry.value.id == run_id), None)

    def find_prune_horizon_ms(self, entries: Sequence[StoredDocument[Value]]) -> int:
        """Return the start time after which `prune` has removed no run. `entries` must be sorted newest first."""
        ended = [entry.value for entry in entries if not entry.value.running]
        return ended[self._max_ended - 1].started_ms if len(ended) >= self._max_ended else 0

    async def prune(self, entries: Sequence[StoredDocument[Value]]) -> None:
        """Remove the ended runs beyond the number that is kept. Those at the start of `entries` stay."""
        for entry in [entry for entry in entries if not entry.value.running][self._max_ended :]:
            with contextlib.suppress(StaleVersion, UnknownRecord):
                await self.remove(entry)


class RunRecorder(Generic[Value]):
    """Keeps the document of one run up to date in the background, so that changes of the run never wait.

    Args:
        run_store: the documents of this kind of run.
        entry: the run's document.
        build_conflict_error: returns the error for `lost` if another process has changed the document.
        give_up_s: how long writes may fail before `lost` is set. The recorder continues to try even then.
    """

    RETRY_S = 0.5

    def __init__(
        self,
        run_store: RunStore[Value],
        entry: StoredDocument[Value],
        *,
        build_conflict_error: Callable[[Value, QuiesceError], QuiesceError],
        give_up_s: float = math.inf,
    ) -> None:
        self._run_store = run_store
        self._entry = entry
        self._build_conflict_error = build_conflict_error
        self._give_up_s = give_up_s
        self._latest_state = entry.value
        self._wake_event = asyncio.Event()
        self._progress = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._error: asyncio.Future[QuiesceError] = asyncio.get_running_loop().create_future()

    @property
    def lost(self) -> asyncio.Future[QuiesceError]:
        """Set when writes have failed for too long, or when another process has changed the document."""
        return self._error

    def start(self) -> None:
        """Start writing."""
        self._task = asyncio.create_task(self._run_write_loop())

    def record_state(self, value: Value) -> None:
        """Write a new state. It replaces a state that is not written yet."""
        self._latest_state = value
        self._wake_event.set()

    async def wait_final_state_written(self) -> None:
        """Wait until the final state is written, or until another process has changed the document."""
        if self._task is not None:
            await asyncio.shield(self._task)

    async def wait_latest_state_written(self) -> None:
        """Wait until the latest state is written.

        Raises:
            QuiesceError: another process has changed the document, or writes have failed for too long.
        """
        while self._latest_state is not self._entry.value:
            self._progress.clear()
            if self._error.done():
                raise self._error.result()
            await self._progress.wait()

    def stop(self) -> None:
        """Stop writing."""
        if self._task is not None:
            self._task.cancel()
        if not self._error.done():
            self._error.cancel()

    async def _run_write_loop(self) -> None:
        loop = asyncio.get_running_loop()
        failing_since: float | None = None
        while self._entry.value.running or self._latest_state is not self._entry.value:
            if self._latest_state is self._entry.value:
                self._wake_event.clear()
                await self._wake_event.wait()
                continue
            try:
                await self._run_store.compare_and_set(self._entry, self._latest_state)
                failing_since = None
                self._progress.set()
            except (StaleVersion, UnknownRecord) as error:
                self._set_error(self._build_conflict_error(self._latest_state, error))
                return
            except QuiesceError as error:
                failing_since = loop.time() if failing_since is None else failing_since
                if loop.time() - failing_since >= self._give_up_s:
                    self._set_error(error)
                await asyncio.sleep(self.RETRY_S)

    def _set_error(self, error: QuiesceError) -> None:
        if not self._error.done():
            log.warning("the state of a job cannot be recorded", of=self._latest_state.id, error=error.message())
            self._error.set_result(error)
            self._progress.set()


Item = TypeVar("Item")

# A watcher that reads slowly misses older items, but always gets the latest one.
BACKLOG = 64


class ProgressFeed(Generic[Item]):
    """Sends each item to all followers. A new follower starts with the latest item."""

    def __init__(self) -> None:
        self._latest: list[Item] = []
        self._subscribers: set[_FeedSubscriber[Item]] = set()
        self._closed = False

    def publish(self, item: Item) -> None:
        """Send an item to all followers without waiting for them."""
        self._latest = [item]
        for subscriber in self._subscribers:
            subscriber.items.append(item)
            subscriber.wake_event.set()

    def close(self) -> None:
        """End all iterations after the latest item."""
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


class _FeedSubscriber(Generic[Item]):
    def __init__(self, items: list[Item]) -> None:
        self.items: deque[Item] = deque(items, maxlen=BACKLOG)
        self.wake_event = asyncio.Event()
