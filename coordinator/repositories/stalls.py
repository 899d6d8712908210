"""Notices repositories that hang: a dead mount reports no error, and its calls never return.

A call to a repository may take days, so its length says nothing. Instead, each operation of the storage has a deadline.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from quiesce_core.repository.storage.storage import ObjectInfo, ObjectStore, parse_content_digest
from quiesce_core.snapshot.containers import MAX_SEALED_BYTES

# A large object gets more time: as much as it needs at this rate.
_MIN_BYTES_PER_S = 64 << 10
# More time for an operation that visits all objects.
_FULL_SCAN_S = 600.0


@dataclass(frozen=True, slots=True, eq=False)
class _PendingOperation:
    location: str
    started_s: float
    deadline_s: float


class StallDetector:
    """The storage operations that have not returned. Each has `timeout_s` seconds. Any thread may use it."""

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._pending: set[_PendingOperation] = set()
        self._lock = threading.Lock()

    @contextlib.contextmanager
    def track_operation(self, location: str, extra_s: float = 0.0) -> Iterator[None]:
        """Count the block as one operation on the repository at `location`, which gets `extra_s` more seconds."""
        now_s = time.monotonic()
        operation = _PendingOperation(location, now_s, now_s + self.timeout_s + extra_s)
        with self._lock:
            self._pending.add(operation)
        try:
            yield
        finally:
            with self._lock:
                self._pending.remove(operation)

    def is_stalled(self, location: str, since_s: float = -math.inf) -> bool:
        """Return whether an operation that began after the monotonic time `since_s` has passed its deadline."""
        now_s = time.monotonic()
        with self._lock:
            return any(
                operation.location == location and operation.started_s >= since_s and operation.deadline_s <= now_s
                for operation in self._pending
            )


class TrackedStore:
    """An `ObjectStore` that reports each operation to a detector, as one on the repository at `location`."""

    def __init__(
        self, detector: StallDetector, location: str, inner: ObjectStore, on_progress: Callable[[], None] = lambda: None
    ) -> None:
        self._detector = detector
        self._tracked_location = location
        self._inner = inner
        self._on_progress = on_progress

    @contextlib.contextmanager
    def _track(self, extra_s: float = 0.0) -> Iterator[None]:
        with self._detector.track_operation(self._tracked_location, extra_s):
            yield
        self._on_progress()

    @property
    def location(self) -> str:
        """The location of the storage, as messages show it to users."""
        return self._inner.location

    def to_stored_name(self, name: str) -> str:
        """Return the name that an object has in the storage."""
        return self._inner.to_stored_name(name)

    def put_if_absent(self, name: str, data: bytes) -> bool:
        """Store an object. Return False if the name is taken."""
        with self._track(len(data) / _MIN_BYTES_PER_S):
            return self._inner.put_if_absent(name, data)

    def replace(self, name: str, data: bytes) -> None:
        """Store an object in the place of a damaged one."""
        with self._track(len(data) / _MIN_BYTES_PER_S):
            self._inner.replace(name, data)

    def get(self, name: str, limit: int = MAX_SEALED_BYTES) -> bytes:
        """Return a whole object of at most `limit` bytes."""
        # For packs and tables, the limit is their size. Other objects are much smaller than their limit.
        with self._track(limit / _MIN_BYTES_PER_S if parse_content_digest(name) else 0.0):
            return self._inner.get(name, limit)

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        """Return a part of an object."""
        with self._track(length / _MIN_BYTES_PER_S):
            return self._inner.get_range(name, offset, length)

    def get_size(self, name: str) -> int:
        """Return the length of an object."""
        with self._track():
            return self._inner.get_size(name)

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects below `prefix/`. The wait for each of them is one operation."""
        with self._track():
            infos = self._inner.list_objects(prefix)
        while True:
            with self._track():
                info = next(infos, None)
            if info is None:
                return
            yield info

    def list_folders(self, prefix: str) -> list[str]:
        """Return the names of the folders directly below `prefix/`."""
        with self._track():
            return self._inner.list_folders(prefix)

    def list_archived_objects(self, prefix: str) -> set[str]:
        """Return the names of the archived objects below `prefix/`."""
        with self._track(_FULL_SCAN_S):
            return self._inner.list_archived_objects(prefix)

    def delete(self, name: str) -> None:
        """Remove an object."""
        with self._track():
            self._inner.delete(name)

    def check_initializable(self) -> None:
        """Check that a new repository can begin here."""
        with self._track():
            self._inner.check_initializable()

    def check_writable(self) -> None:
        """Write something and remove it."""
        with self._track():
            self._inner.check_writable()

    def remove_stale_temp_files(self, now_s: float) -> None:
        """Remove the files that dead writers have left."""
        with self._track(_FULL_SCAN_S):
            self._inner.remove_stale_temp_files(now_s)

    def abort_writes(self) -> None:
        """Remove what this process is writing."""
        self._inner.abort_writes()
