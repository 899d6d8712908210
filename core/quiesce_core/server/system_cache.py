"""Keeps a coordinator's documents in memory, and validates them against a majority of the replicas.

Each node maintains a rolling checksum of every class in the `system` database. One call to a majority fetches all these
checksums (`SystemState`), and a class is scanned only if the cached records do not add up to its checksum. The cache
therefore needs no invalidation messages, and it notices other coordinators, rollbacks and damaged replicas alike.

**By default, every read validates the cache, and is linearizable.** Code that reads several things for one decision
does so inside `share_validation`. A fence must begin a block of its own, just before the action that it guards.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field

from quiesce.client import AsyncClient
from quiesce.client.raw import unpack_records
from quiesce.errors import NoMajorityAgrees, UnknownClass, UnknownDatabase
from quiesce.internal.v1.change_log_pb2 import SystemState
from quiesce.records import RID, RawRecord
from quiesce_core._native import record_hash
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.majority import MAX_COMPARISONS
from quiesce_core.snapshot.checksums import EMPTY_CHECKSUM, add_to_checksum

# A block that takes longer than this, for example because a repository is slow, validates the cache again.
_MAX_SHARED_S = 5.0
# A step may use what the previous step has read from the cluster, if that was at most this long ago.
RECENT_READ_S = 1.0


@dataclass
class _SharedValidation:
    # A validation that was requested after this monotonic time is recent enough.
    since_s: float
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


_SHARED_VALIDATION = ContextVar[_SharedValidation | None]("shared_validation", default=None)


@contextlib.contextmanager
def share_validation(max_age_s: float = 0.0) -> Iterator[None]:
    """Let all reads in the block share one validation, which may precede the block by up to `max_age_s`.

    The reads always include this coordinator's own writes, and the cause of any write conflict.
    """
    validation = _SharedValidation(time.monotonic() - max_age_s)
    token = _SHARED_VALIDATION.set(validation)
    try:
        yield
    finally:
        # Tasks that were created in the block have inherited it, and may run for days.
        validation.since_s = math.inf
        _SHARED_VALIDATION.reset(token)


class _CachedClass:
    """The records of one class, with their rolling checksum. See docs/formats/record.md."""

    def __init__(self, records: Iterable[RawRecord] = ()) -> None:
        self.records = {record.rid: record for record in records}
        self.checksum = add_to_checksum(EMPTY_CHECKSUM, sum(map(_hash_record, self.records.values())))
        # Whether the records are at least as new as the last validation, and whether a majority has vouched for them.
        self.is_current = False
        self.is_confirmed = False
        # Counts writes and validations. Either may be newer than a scan that is still running.
        self.generation = 0

    def replace_record(self, rid: RID, record: RawRecord | None) -> None:
        self.generation += 1
        old_record = self.records.get(rid)
        if record is None:
            self.records.pop(rid, None)
        elif old_record is None or old_record.version < record.version:
            self.records[rid] = record
        self.checksum = add_to_checksum(self.checksum, _hash_record(self.records.get(rid)) - _hash_record(old_record))


def _hash_record(record: RawRecord | None) -> int:
    if record is None:
        return 0
    return record_hash(record.rid.position, record.version.to_bytes(4) + bytes([record.kind]) + record.body)


async def scan_system_class(client: AsyncClient, name: str) -> list[RawRecord]:
    """Read the records of a class from any one node. A missing class is empty."""
    try:
        batches = client.raw.scan_packed(SYSTEM, class_name=name)
        return [record async for batch in batches for record in unpack_records(batch)]
    except UnknownDatabase, UnknownClass:
        return []


class SystemCache:
    """The cached classes of one cluster. `fetch_state` is `DaemonAdmin.get_system_state`."""

    def __init__(
        self, client: AsyncClient, fetch_state: Callable[[Sequence[str], str], Awaitable[SystemState]]
    ) -> None:
        self._client = client
        self._fetch_state = fetch_state
        self._classes: dict[str, _CachedClass] = {}
        self._state = SystemState()
        # When `_state` was requested, and when `invalidate` was last called, on the monotonic clock.
        self._validated_s = -math.inf
        self._invalidated_s = -math.inf

    def add_class(self, name: str) -> None:
        """Include a class in all further validations."""
        if name not in self._classes:
            self._classes[name] = _CachedClass()
            self.invalidate()

    def record_write(self, name: str, rid: RID, record: RawRecord | None) -> None:
        """Apply an acknowledged write of this coordinator. None stands for a deletion."""
        self._classes[name].replace_record(rid, record)

    def invalidate(self) -> None:
        """Make the next read validate the cache, because a write had a conflict or an unknown outcome."""
        self._invalidated_s = time.monotonic()

    async def read_state(self) -> SystemState:
        """Return the state that a majority has confirmed. Do not modify it.

        Raises:
            NoMajorityAgrees, Unavailable, NoLeader: see `MajorityReader.read`.
        """
        shared = _SHARED_VALIDATION.get()
        if shared is None or shared.since_s == math.inf:
            return await self._validate()
        since_s = max(shared.since_s, self._invalidated_s, time.monotonic() - _MAX_SHARED_S)
        async with shared.lock:
            return self._state if self._validated_s > since_s else await self._validate()

    async def read_records(self, name: str, *, needs_majority: bool) -> list[RawRecord]:
        """Return the records of a class. Without `needs_majority`, one node's scan is accepted if the cache is stale.

        Raises the same errors as `read_state`.
        """
        state = await self.read_state()
        # The client distributes scans round-robin, so a retry reads from another node.
        for _ in range(MAX_COMPARISONS):
            cached = self._classes[name]
            if cached.is_current and (cached.is_confirmed or not needs_majority):
                return list(cached.records.values())

            generation = cached.generation
            scanned = _CachedClass(await scan_system_class(self._client, name))
            scanned.is_current = self._classes[name] is cached and cached.generation == generation
            scanned.is_confirmed = scanned.checksum == state.checksums.get(name)
            self._classes[name] = scanned
            if scanned.is_confirmed or not needs_majority:
                return list(scanned.records.values())
            # Either a node is damaged, or a write came between the validation and the scan.
            state = await self._validate(required_class=name)
        raise NoMajorityAgrees(subject=f"the coordinator's documents of class {name}")

    async def _validate(self, required_class: str = "") -> SystemState:
        requested_s = time.monotonic()
        state = await self._fetch_state(list(self._classes), required_class)
        # A validation that was requested later may have finished first.
        if requested_s >= self._validated_s:
            self._state = state
            self._validated_s = requested_s
            for name, cached in self._classes.items():
                cached.generation += 1
                cached.is_current = cached.is_confirmed = cached.checksum == state.checksums.get(name)
        return self._state
