"""Registers every store operation with its `Link`, so that other threads can see what the process is waiting for.

A repository call may legitimately take days, so its total duration cannot reveal a hang. But a single operation
that does not return indicates a dead mount, which never reports an error.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager

from quiesce_core.base.store_timeouts import get_store_timeouts
from quiesce_core.repository.storage.abandonment import check_read_wanted, guard_reads
from quiesce_core.repository.storage.link import get_link
from quiesce_core.repository.storage.storage import ObjectInfo, ObjectStore, parse_content_digest
from quiesce_core.snapshot.containers import MAX_SEALED_BYTES

# The extra time allowed for an operation that visits all objects.
_FULL_SCAN_S = 600.0
_LISTING_BATCH = 100


class TrackedStore:
    """An `ObjectStore` wrapper that tracks each operation of `inner`, and calls `on_progress` when one succeeds."""

    def __init__(self, inner: ObjectStore, on_progress: Callable[[], None] = lambda: None) -> None:
        self._link = get_link(inner.location)
        self._inner = inner
        self._on_progress = on_progress

    @contextlib.contextmanager
    def _track(self, operation: str, *, size: int = 0, extra_s: float = 0.0) -> Iterator[None]:
        with self._link.track_request(operation, size / get_store_timeouts().min_bytes_per_s + extra_s):
            yield
        self._on_progress()

    def _track_read(self, operation: str, *, size: int = 0, extra_s: float = 0.0) -> AbstractContextManager[None]:
        check_read_wanted()
        return self._track(operation, size=size, extra_s=extra_s)

    @contextlib.contextmanager
    def _track_change(self, operation: str, *, size: int = 0, extra_s: float = 0.0) -> Iterator[None]:
        # An abandoned read must still be able to clean up.
        with guard_reads(None), self._track(operation, size=size, extra_s=extra_s):
            yield

    @property
    def location(self) -> str:
        """The storage location, for display in messages."""
        return self._inner.location

    def to_stored_name(self, name: str) -> str:
        """Return the name under which an object is actually stored."""
        return self._inner.to_stored_name(name)

    def put_if_absent(self, name: str, data: bytes) -> bool:
        """Store an object. Return False if the name is taken."""
        with self._track_change(f"writing {name}", size=len(data)):
            return self._inner.put_if_absent(name, data)

    def replace(self, name: str, data: bytes) -> None:
        """Store an object, overwriting a damaged one."""
        with self._track_change(f"writing {name}", size=len(data)):
            self._inner.replace(name, data)

    def get(self, name: str, limit: int = MAX_SEALED_BYTES) -> bytes:
        """Return a whole object of at most `limit` bytes."""
        # For packs and tables, the limit is their size. Other objects are much smaller than their limit.
        with self._track_read(f"reading {name}", size=limit if parse_content_digest(name) else 0):
            return self._inner.get(name, limit)

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        """Return a byte range of an object."""
        with self._track_read(f"reading {name}", size=length):
            return self._inner.get_range(name, offset, length)

    def get_size(self, name: str) -> int:
        """Return the length of an object."""
        with self._track_read(f"reading {name}"):
            return self._inner.get_size(name)

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects under `prefix/`. Each batch of results is tracked as a separate operation."""
        with self._track_read(f"listing {prefix}"):
            infos = self._inner.list_objects(prefix)
        while True:
            with self._track_read(f"listing {prefix}"):
                batch = list(itertools.islice(infos, _LISTING_BATCH))
            yield from batch
            if len(batch) < _LISTING_BATCH:
                return

    def list_folders(self, prefix: str) -> list[str]:
        """Return the names of the folders directly below `prefix/`."""
        with self._track_read(f"listing {prefix}"):
            return self._inner.list_folders(prefix)

    def list_archived_objects(self, prefix: str) -> set[str]:
        """Return the names of the archived objects below `prefix/`."""
        with self._track_read(f"listing {prefix}", extra_s=_FULL_SCAN_S):
            return self._inner.list_archived_objects(prefix)

    def delete(self, name: str) -> None:
        """Remove an object."""
        with self._track_change(f"removing {name}"):
            self._inner.delete(name)

    def check_initializable(self) -> None:
        """Check that a new repository can be created here."""
        with self._track_change("checking that it is empty"):
            self._inner.check_initializable()

    def check_writable(self) -> None:
        """Check write access by creating and deleting a probe object."""
        with self._track_change("a test write"):
            self._inner.check_writable()

    def remove_stale_temp_files(self, now_s: float) -> None:
        """Remove temporary files left behind by crashed writers."""
        with self._track_change("removing temporary files", extra_s=_FULL_SCAN_S):
            self._inner.remove_stale_temp_files(now_s)

    def abort_writes(self) -> None:
        """Discard this process's unfinished writes."""
        self._inner.abort_writes()
