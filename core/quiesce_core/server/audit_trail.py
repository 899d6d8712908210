"""The entries of the audit log that a daemon has not sent to the cluster yet.

`access.py` makes an entry for each call that belongs into the log. `AuditTrail` sends the entries to the leader, in the
background. `nodes/quiesce_node/state/audit.py` adds them to the replicated state.

No call waits for its entry, because a cluster without a leader could then not even refuse a log-in in time. So if a
daemon is killed, its last entries may be only in its own log.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass

import structlog

from quiesce.errors import DeadlineExceeded, OutcomeUnknown
from quiesce.internal.v1.audit_log_pb2 import AppendAuditEntriesRequest
from quiesce.limits import AUDIT_PENDING_ENTRIES, AUDIT_REPEAT_S, AUDIT_SOURCES
from quiesce.text import clock_ms
from quiesce.v1.audit_pb2 import AUDIT_CHAIN_ACCESS, AuditEntry

# The results of entries that stand for calls without details.
NOT_RECORDED = "NOT_RECORDED"
REFUSED = "REFUSED"
_REQUEST_BYTES = 64 << 10
_MINUTE_MS = 60_000
_POLL_S = 5.0
_PAUSE_S = 1.0
# How long a daemon that stops tries to send the last entries.
_SHUTDOWN_FLUSH_S = 1.0
# A request is given up if the cluster refuses it for this long, because all later entries wait for it. A leader of an
# earlier version refuses all requests until it is upgraded.
_MAX_REFUSED_S = 3_600.0
# These errors are no refusals.
_TRANSIENT_ERRORS = (DeadlineExceeded, OutcomeUnknown)


@dataclass(slots=True)
class _Refusals:
    """Equal refusals. `sent_minute` is the minute in which the last entry for them was sent."""

    pending_entry: AuditEntry | None = None
    sent_minute: int = 0


def _identify_kind(entry: AuditEntry) -> tuple[object, ...]:
    """Return what equal calls have in common. The user comes first."""
    return entry.user, entry.source, entry.call, entry.result, *sorted(entry.subject.items())


class AuditTrail:
    """The entries that a daemon has not sent to the cluster yet.

    A call never waits for the cluster: it leaves its entry here. The memory is bounded. If the cluster has no leader
    for long, or if the daemon is killed, entries are lost. They are still in the daemon's own log.

    Only one request is on its way. So a flood of audited calls makes the requests larger, not more frequent.
    """

    def __init__(self, now_ms: Callable[[], int] = clock_ms) -> None:
        self._log = structlog.get_logger("audit log")
        self._now_ms = now_ms
        self._entries: deque[AuditEntry] = deque()
        self._entry_counts: Counter[str] = Counter()
        self._refusals: dict[tuple[object, ...], _Refusals] = {}
        # The number of keys in `_refusals`, by user.
        self._refusal_kinds: Counter[str] = Counter()
        # When each kind of repeated call got its last entry, in Unix milliseconds. The oldest comes first.
        self._recorded_ms: dict[tuple[object, ...], int] = {}
        # The request that is being sent.
        self._request: AppendAuditEntriesRequest | None = None
        self._added = asyncio.Event()

    def add(self, entry: AuditEntry) -> None:
        """Add an entry. If too many wait, the user with the most entries loses its newest one."""
        self._enqueue((entry,))
        self._added.set()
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

    def note_first_of_its_kind(self, entry: AuditEntry) -> bool:
        """Return whether a call needs an entry, because no equal call has got one within AUDIT_REPEAT_S."""
        key = _identify_kind(entry)
        now_ms = self._now_ms()
        if key in self._recorded_ms and 0 <= now_ms - self._recorded_ms[key] < AUDIT_REPEAT_S * 1_000:
            return False
        self._recorded_ms.pop(key, None)
        self._recorded_ms[key] = now_ms
        if len(self._recorded_ms) > AUDIT_PENDING_ENTRIES:
            # A call that is forgotten gets an entry too many, never one too few.
            del self._recorded_ms[next(iter(self._recorded_ms))]
        return True

    def count_refusal(self, entry: AuditEntry) -> None:
        """Add a refused call. Equal ones get one entry per minute, so that a caller cannot fill the log."""
        key = _identify_kind(entry)
        if entry.source and key not in self._refusals and self._refusal_kinds[entry.user] >= AUDIT_SOURCES:
            entry = AuditEntry(user=entry.user, result=REFUSED, count=entry.count)
            key = _identify_kind(entry)
        refusals = self._refusals.get(key)
        if refusals is None:
            refusals = self._refusals[key] = _Refusals()
            self._refusal_kinds[entry.user] += 1
            self._added.set()
        if refusals.pending_entry is None:
            entry.chain, entry.time_ms = AUDIT_CHAIN_ACCESS, self._now_ms()
            refusals.pending_entry = entry
        else:
            refusals.pending_entry.count += entry.count

    def pop_batch(self) -> list[AuditEntry]:
        """Remove and return the next entries to send."""
        self._enqueue(self._pop_due_refusals(self._now_ms() // _MINUTE_MS))
        batch = list[AuditEntry]()
        batch_bytes = 0
        while self._entries and batch_bytes < _REQUEST_BYTES:
            batch.append(self._entries.popleft())
            batch_bytes += batch[-1].ByteSize()
        self._entry_counts -= Counter(entry.user for entry in batch)
        return batch

    def _pop_due_refusals(self, minute: int) -> Iterator[AuditEntry]:
        for key, refusals in list(self._refusals.items()):
            if refusals.sent_minute == minute:
                continue
            if refusals.pending_entry is None:
                del self._refusals[key]
                self._refusal_kinds -= Counter((str(key[0]),))
                continue
            yield refusals.pending_entry
            refusals.pending_entry = None
            refusals.sent_minute = minute

    async def run(self, send: Callable[[AppendAuditEntriesRequest], Awaitable[object]]) -> None:
        """Send the entries with `send`, in their order, until cancelled. Then send what is left, if that is fast."""
        try:
            while True:
                self._added.clear()
                await self._flush_entries(send)
                with suppress(TimeoutError):
                    async with asyncio.timeout(_POLL_S):
                        await self._added.wait()
        finally:
            # Also the refusals of this minute.
            self._enqueue(self._pop_due_refusals(-1))
            with suppress(TimeoutError):
                async with asyncio.timeout(_SHUTDOWN_FLUSH_S):
                    await self._flush_entries(send)

    async def _flush_entries(self, send: Callable[[AppendAuditEntriesRequest], Awaitable[object]]) -> None:
        while True:
            if self._request is None:
                if not (entries := self.pop_batch()):
                    return
                self._request = AppendAuditEntriesRequest(id=os.urandom(16), entries=entries)
            # If this is cancelled, the next call repeats the same request, because the cluster may have it already.
            await self._send_with_retries(self._request, send)
            self._request = None

    async def _send_with_retries(
        self, request: AppendAuditEntriesRequest, send: Callable[[AppendAuditEntriesRequest], Awaitable[object]]
    ) -> None:
        started_s = time.monotonic()
        has_warned = False
        while True:
            try:
                await send(request)
                return
            except Exception as error:  # noqa: BLE001 — whatever it is, a daemon does not end for it
                is_transient = isinstance(error, _TRANSIENT_ERRORS) or getattr(error, "retryable", False)
                if not is_transient and time.monotonic() - started_s >= _MAX_REFUSED_S:
                    self._log.exception("entries not recorded", entries=len(request.entries))
                    self.count_refusal(
                        AuditEntry(result=NOT_RECORDED, count=sum(entry.count for entry in request.entries))
                    )
                    return
                if not has_warned:
                    self._log.warning("entries not recorded yet", entries=len(request.entries), error=str(error))
                has_warned = True
            await asyncio.sleep(_PAUSE_S)
