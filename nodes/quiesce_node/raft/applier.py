"""The applier thread, which applies committed entries to the state machine in log order.

The Raft thread submits entries to a queue, so that a slow apply does not delay heartbeats or log writes. Each command
produces an outcome (its result or failure), which the applier reports through a callback on its own thread.
`StateMachine` is the interface that the replicated state implements.
"""

import queue
import threading
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, Protocol

import structlog
from msgspec import Struct

from quiesce.durations import STOP_TIMEOUT_S
from quiesce.errors import DamagedStore
from quiesce.internal.v1.peer_pb2 import Membership, Outcome, TermHistory
from quiesce_node.raft.timing import OperationTimer


class CommittedEntry(Struct, frozen=True):
    """An entry that is on disk on a majority of the nodes.

    `data` is an encoded LogEntry, empty for Raft's own entries.
    """

    index: int
    term: int
    data: bytes
    # The entry's only command changes the membership. Such an entry is applied alone.
    changes_members: bool = False


@dataclass(frozen=True, slots=True)
class CheckpointMetadata:
    """A checkpoint's log position, and the membership at that position (None if none was replicated yet)."""

    index: int
    term: int
    membership: Membership | None


class StateMachine(Protocol):
    """The replicated state. Only the applier thread changes it, through `apply` and `install_checkpoint`."""

    @property
    def applied(self) -> tuple[int, int]:
        """(index, term) of the last applied entry, (0, 0) for an empty state. At start it is read from disk."""
        ...

    @property
    def membership(self) -> Membership | None:
        """The membership as of the last applied entry, or None if none is replicated yet.

        The returned object is never modified. Each change creates a new one.
        """
        ...

    @property
    def term_history(self) -> TermHistory:
        """The terms of the applied entries. Any thread may read it."""
        ...

    def apply(
        self, entries: Sequence[CommittedEntry], awaited_ids: Container[int] | None, /
    ) -> list[tuple[int, Outcome]]:
        """Apply entries in order. Return (proposal_id, outcome) for their commands, in order.

        Outcomes are only required for the proposals in `awaited_ids`, or for all proposals if it is None.
        """
        ...

    def create_checkpoint(self, directory: Path) -> CheckpointMetadata:
        """Write the whole state to `directory`, which must not exist, and return its log position. Thread-safe."""
        ...

    def install_checkpoint(self, directory: Path) -> None:
        """Replace the whole state with a checkpoint. The change is durable and atomic, even through a crash.

        Raises:
            DamagedStore: the checkpoint is not valid. The state is unchanged.
        """
        ...

    def sync_applied_entries(self) -> int:
        """Make the applied entries durable, and return the index up to which the log may drop them. Thread-safe."""
        ...


Outcomes = Sequence[tuple[int, Outcome]]
# Called with (applied index, membership as of that index, outcomes to report afterwards).
OnMembership = Callable[[int, Membership | None, Outcomes], None]
_NEVER = 1 << 64
# Queued batches are merged up to this size, because the fixed cost of a store write outweighs its cost per byte.
MERGED_BYTES = 1 << 20
_log = structlog.get_logger("raft")


class _EntryBatch(NamedTuple):
    entries: Sequence[CommittedEntry]
    size: int


# A callable is run between batches. None stops the thread.
_QueueItem = _EntryBatch | Callable[[], None] | None


class Applier:
    """Applies entries in order on its own thread, and reports their outcomes through callbacks on that thread.

    Args:
        applied: the index of the last entry that `state` has already applied.
        max_bytes: the queue size limit. Callers must check `can_accept_entries` before they submit.
        on_membership: called instead of `on_outcomes` when the membership may have changed.
        wake: wakes the Raft thread when it is waiting for queue capacity or for an index to be applied.
        run_in_background: runs a function on a worker thread. An exception from the function is fatal.
        awaited_ids: the proposals that have a waiting caller, or None to report all outcomes. Another thread may
            modify it.
    """

    def __init__(
        self,
        state: StateMachine,
        applied: int,
        *,
        max_bytes: int,
        on_outcomes: Callable[[Outcomes], None],
        on_membership: OnMembership,
        wake: Callable[[], None],
        on_fatal: Callable[[BaseException], None],
        run_in_background: Callable[[Callable[[], None]], None],
        awaited_ids: Container[int] | None = None,
    ) -> None:
        """Set up the queue through which the Raft thread passes committed entries to the applier thread."""
        self._state = state
        # The proposals whose outcomes a caller is waiting for, or None to report all outcomes.
        self._awaited_ids = awaited_ids
        # The last applied index. Only the applier thread writes it.
        self.applied = applied
        self.timer = OperationTimer()
        self._max_bytes = max_bytes
        self._on_outcomes = on_outcomes
        self._on_membership = on_membership
        self._membership = state.membership
        self._wake = wake
        self._on_fatal = on_fatal
        self._run_in_background = run_in_background
        self._queue: queue.SimpleQueue[_QueueItem] = queue.SimpleQueue()
        # Holds at most one item, which was dequeued but could not be merged into the current batch.
        self._deferred: list[_QueueItem] = []
        # Running totals. Their difference is the backlog, which `max_bytes` limits.
        self._submitted_bytes = 0
        self.applied_bytes = 0
        # Call `wake` once this index is applied.
        self._wake_index = _NEVER
        # Whether the Raft thread is waiting for the backlog to shrink.
        self._capacity_awaited = False
        # Set by `start`. Tests that call `process_next_item` directly have no thread.
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the thread."""
        self._thread = threading.Thread(target=self._run_apply_loop, name="quiesce-applier", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Apply everything that was submitted, then stop the thread. Gives up after a timeout if the store hangs."""
        self._queue.put(None)
        if self._thread is not None:
            self._thread.join(STOP_TIMEOUT_S)

    def can_accept_entries(self) -> bool:
        """Return whether more entries may be submitted. If not, `wake` is called as soon as they may."""
        if self._submitted_bytes - self.applied_bytes < self._max_bytes:
            return True
        self._capacity_awaited = True
        # The applier may have finished the last batch just before the flag was set.
        return self._submitted_bytes == self.applied_bytes

    def submit(self, entries: Sequence[CommittedEntry], size_bytes: int) -> None:
        """Queue the next committed entries, whose total size is `size_bytes`. Called on the Raft thread."""
        self._submitted_bytes += size_bytes
        self._queue.put(_EntryBatch(entries, size_bytes))

    def install_checkpoint(self, directory: Path, on_done: Callable[[bool], None]) -> None:
        """Queue a checkpoint to replace the state. The applier thread calls `on_done` with whether it was valid."""

        def install_and_report() -> None:
            try:
                self._state.install_checkpoint(directory)
            except DamagedStore as error:
                # The damage probably comes from the sender's disk, and must not take this node out of service too.
                _log.error("a received checkpoint is damaged, and was not installed", detail=error.fields["detail"])
                on_done(False)
                return
            self.applied = max(self.applied, self._state.applied[0])
            self._report_membership(())
            on_done(True)

        self._queue.put(install_and_report)

    def request_sync(self, on_synced: Callable[[int], None]) -> None:
        """Apply the queued entries, and make them durable. A worker thread then calls `on_synced` with the last index.

        The applier continues during the sync, so the state may be far ahead of that index, or even be replaced.
        """

        def sync_and_report() -> None:
            on_synced(self._state.sync_applied_entries())

        self._queue.put(lambda: self._run_in_background(sync_and_report))

    def wake_when_applied(self, index: int | None) -> None:
        """Request a wake-up as soon as `index` is applied. None cancels the request."""
        self._wake_index = _NEVER if index is None else index

    @property
    def idle(self) -> bool:
        """Whether the queue is empty, so that `process_next_item` would block."""
        return not self._deferred and self._queue.empty()

    def process_next_item(self) -> bool:
        """Process the next item, blocking until there is one. Return False on stop.

        After an exception the state may be half changed, so the process must not continue.
        """
        item = self._deferred.pop() if self._deferred else self._queue.get()
        if isinstance(item, _EntryBatch):
            self._apply_queued_batches(item)
        elif item is not None:
            item()
        return item is not None

    def _run_apply_loop(self) -> None:
        try:
            while self.process_next_item():
                pass
        except BaseException as error:  # noqa: BLE001 - an entry may be half applied, so the process must exit
            self._on_fatal(error)

    def _apply_queued_batches(self, batch: _EntryBatch) -> None:
        """Merge `batch` with the batches queued behind it, apply them, and wake the Raft thread if it is waiting."""
        entries = list(batch.entries)
        size = batch.size
        while size < MERGED_BYTES and not self._queue.empty():
            item = self._queue.get()
            if not isinstance(item, _EntryBatch):
                # Other work must keep its place in the order, so it runs right after this batch.
                self._deferred.append(item)
                break
            entries.extend(item.entries)
            size += item.size

        if entries[0].index <= self.applied:
            # A checkpoint that was installed in the meantime contains these entries already.
            entries = [entry for entry in entries if entry.index > self.applied]
        if entries:
            if entries[0].index != self.applied + 1:
                raise AssertionError(f"entry {entries[0].index} was to be applied after entry {self.applied}")
            # A membership change is applied alone, so that the membership is known exactly as of its index.
            start = 0
            for position, entry in enumerate(entries):
                if entry.changes_members:
                    if start < position:
                        self._apply_entries(entries[start:position])
                    self._apply_entries([entry])
                    start = position + 1
            if start < len(entries):
                self._apply_entries(entries[start:])

        self.applied_bytes += size
        if self.applied >= self._wake_index or self._capacity_awaited:
            self._capacity_awaited = False
            self._wake()

    def _apply_entries(self, entries: Sequence[CommittedEntry]) -> None:
        with self.timer.measure():
            outcomes = self._state.apply(entries, self._awaited_ids)
        self.applied = entries[-1].index
        if entries[0].changes_members or self._state.membership is not self._membership:
            self._report_membership(outcomes)
        elif outcomes:
            self._on_outcomes(outcomes)

    def _report_membership(self, outcomes: Outcomes) -> None:
        self._membership = self._state.membership
        self._on_membership(self.applied, self._membership, outcomes)
