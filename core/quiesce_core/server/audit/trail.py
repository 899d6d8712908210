"""Buffers a daemon's audit entries and sends them to the cluster.

`access.py` creates an entry for each audited call, `AuditTrail` sends the entries to the leader in the background, and
`nodes/quiesce_node/state/audit.py` appends them to the replicated audit log.

Calls never wait for their entry to be stored, or a cluster without a leader could not even reject a login in time. As
a result, if a daemon is killed, its last entries may exist only in its local log.
"""

import asyncio
import os
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass

import structlog

from quiesce.durations import PROBE_TIMEOUT_S
from quiesce.errors import DeadlineExceeded, OutcomeUnknown
from quiesce.internal.v1.audit_log_pb2 import AppendAuditEntriesRequest
from quiesce.limits import AUDIT_PENDING_ENTRIES, AUDIT_REPEAT_S, AUDIT_SOURCES
from quiesce.text import MINUTE_MS, clock_ms
from quiesce.v1.audit_pb2 import AUDIT_CHAIN_ACCESS, AuditEntry
from quiesce_core.base.waiting import Notifier, retry, run_periodically

# Result codes for summary entries, which count calls without giving their details.
NOT_RECORDED = "NOT_RECORDED"
REFUSED = "REFUSED"
_REQUEST_BYTES = 64 << 10
_POLL_S = 5.0
# Drop a request that the cluster keeps rejecting for this long, because it blocks all later entries. A leader that
# runs an older version rejects all requests until it is upgraded.
_MAX_REFUSED_S = 3_600.0
# These errors are not rejections, so they are retried indefinitely.
_TRANSIENT_ERRORS = (DeadlineExceeded, OutcomeUnknown)


@dataclass(slots=True)
class _Refusals:
    """Aggregates identical refusals. `sent_minute` is the Unix minute in which their last entry was sent."""

    pending_entry: AuditEntry | None = None
    sent_minute: int = 0


def _build_grouping_key(entry: AuditEntry) -> tuple[object, ...]:
    """Return the key under which identical calls are grouped. Its first element is the user."""
    return entry.user, entry.source, entry.call, entry.result, *sorted(entry.subject.items())


class AuditTrail:
    """A bounded queue of audit entries that are waiting to be sent to the cluster.

    Entries are lost if the daemon is killed, or if the queue overflows while the cluster has no leader. They still
    appear in the daemon's local log.

    At most one request is in flight, so a flood of audited calls makes the requests larger, not more frequent.
    """

    def __init__(self, now_ms: Callable[[], int] = clock_ms) -> None:
        self._log = structlog.get_logger("audit log")
        self._now_ms = now_ms
        self._entries: deque[AuditEntry] = deque()
        self._entry_counts: Counter[str] = Counter()
        self._refusals: dict[tuple[object, ...], _Refusals] = {}
        # The number of keys in `_refusals`, by user.
        self._refusal_kinds: Counter[str] = Counter()
        # When each kind of repeated call was last recorded, in Unix milliseconds, oldest first.
        self._recorded_ms: dict[tuple[object, ...], int] = {}
        # The request in flight.
        self._request: AppendAuditEntriesRequest | None = None
        self._added = Notifier()

    def add(self, entry: AuditEntry) -> None:
        """Queue an entry. On overflow, drop the busiest user's newest entry, and count it as NOT_RECORDED."""
        self._enqueue((entry,))
        self._added.notify()
        if len(self._entries) > AUDIT_PENDING_ENTRIES:
            [(user, _)] = self._entry_counts.most_common(1)
            offset = next(offset for offset, waiting in enumerate(reversed(self._entries), 1) if waiting.user == user)
            self.count_refusal(AuditEntry(user=user, result=NOT_RECORDED, count=self._entries[-offset].count))
            del self._entries[-offset]
            self._entry_counts[user] -= 1

    def _enqueue(self, entries: Iterable[AuditEntry]) -> None:
        for entry in entries:
            self._entries.append(entry)
            self._entry_counts[entry.user] += 1

    def register_if_new(self, entry: AuditEntry) -> bool:
        """Return True and remember this call, unless an identical call was recorded within AUDIT_REPEAT_S."""
        key = _build_grouping_key(entry)
        now_ms = self._now_ms()
        if key in self._recorded_ms and 0 <= now_ms - self._recorded_ms[key] < AUDIT_REPEAT_S * 1_000:
            return False
        self._recorded_ms.pop(key, None)
        self._recorded_ms[key] = now_ms
        if len(self._recorded_ms) > AUDIT_PENDING_ENTRIES:
            # Forgetting a call is safe, because it can only cause an extra entry.
            del self._recorded_ms[next(iter(self._recorded_ms))]
        return True

    def count_refusal(self, entry: AuditEntry) -> None:
        """Count a refused call. Identical refusals share one entry per minute, so callers cannot flood the log."""
        key = _build_grouping_key(entry)
        if entry.source and key not in self._refusals and self._refusal_kinds[entry.user] >= AUDIT_SOURCES:
            # This user has too many distinct refusals, so merge any further ones into one entry without details.
            entry = AuditEntry(user=entry.user, result=REFUSED, count=entry.count)
            key = _build_grouping_key(entry)
        refusals = self._refusals.get(key)
        if refusals is None:
            refusals = self._refusals[key] = _Refusals()
            self._refusal_kinds[entry.user] += 1
            self._added.notify()
        if refusals.pending_entry is None:
            entry.chain = AUDIT_CHAIN_ACCESS
            entry.time_ms = self._now_ms()
            refusals.pending_entry = entry
        else:
            refusals.pending_entry.count += entry.count

    def pop_batch(self) -> list[AuditEntry]:
        """Remove and return the next entries to send."""
        self._enqueue(self._pop_due_refusals(self._now_ms() // MINUTE_MS))
        batch = list[AuditEntry]()
        batch_bytes = 0
        while self._entries and batch_bytes < _REQUEST_BYTES:
            batch.append(self._entries.popleft())
            batch_bytes += batch[-1].ByteSize()
        self._entry_counts -= Counter(entry.user for entry in batch)
        return batch

    def _pop_due_refusals(self, minute: int) -> Iterator[AuditEntry]:
        """Yield the pending entry of each group not yet sent in this `minute`, and remove groups that are idle."""
        for key, refusals in list(self._refusals.items()):
            if refusals.sent_minute == minute:
                continue
            if refusals.pending_entry is None:
                del self._refusals[key]
                user = str(key[0])
                self._refusal_kinds -= Counter([user])
                continue
            yield refusals.pending_entry
            refusals.pending_entry = None
            refusals.sent_minute = minute

    async def run(self, send: Callable[[AppendAuditEntriesRequest], Awaitable[object]]) -> None:
        """Send the entries in order until cancelled, then make a brief attempt to flush the rest."""
        try:
            await run_periodically(lambda: self._flush_entries(send), _POLL_S, wake_on=[self._added])
        finally:
            # No group was sent in minute -1, so this flushes all pending refusals.
            self._enqueue(self._pop_due_refusals(minute=-1))
            with suppress(TimeoutError):
                async with asyncio.timeout(PROBE_TIMEOUT_S):
                    await self._flush_entries(send)

    async def _flush_entries(self, send: Callable[[AppendAuditEntriesRequest], Awaitable[object]]) -> None:
        while True:
            if self._request is None:
                if not (entries := self.pop_batch()):
                    return
                self._request = AppendAuditEntriesRequest(id=os.urandom(16), entries=entries)
            # After a cancellation, the next flush resends the same request id, because the cluster may have stored it.
            await self._send_with_retries(self._request, send)
            self._request = None

    async def _send_with_retries(
        self, request: AppendAuditEntriesRequest, send: Callable[[AppendAuditEntriesRequest], Awaitable[object]]
    ) -> None:
        """Send a batch of audit entries, retrying until it succeeds.

        Transient errors are retried indefinitely. After _MAX_REFUSED_S, any other error drops the batch, and queues a
        summary entry with the number of calls that were not recorded.
        """
        started_s = time.monotonic()

        def is_worth_retrying(error: Exception) -> bool:
            is_transient = isinstance(error, _TRANSIENT_ERRORS) or getattr(error, "retryable", False)
            return is_transient or time.monotonic() - started_s < _MAX_REFUSED_S

        try:
            await retry(
                lambda: send(request), Exception, when=is_worth_retrying, warning="audit entries not recorded yet"
            )
        except Exception:  # noqa: BLE001 — an audit failure must never stop the daemon
            self._log.exception("entries not recorded", entries=len(request.entries))
            lost_calls = sum(entry.count for entry in request.entries)
            self.count_refusal(AuditEntry(result=NOT_RECORDED, count=lost_calls))
