"""Deletes many objects, and continues past those that the storage refuses to delete, as `rm -r` and restic do.

One immutable file, or one object under a legal hold, must not keep all other space from being freed.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator

from quiesce import reasons
from quiesce.errors import QuiesceError, RepositoryUnreachable, RepositoryUnusable, is_error
from quiesce_core.base import event_log
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.storage import ObjectStore

# A server may fail for one object only. But each such deletion is repeated for as long as an outage may last.
_MAX_OUTAGES_IN_ROW = 2


class Deleter:
    """Remembers the deletions that have failed, until `raise_failures` reports them. Any thread may use it."""

    def __init__(self, objects: ObjectStore) -> None:
        self._objects = objects
        self._lock = threading.Lock()
        self._failure_count = 0
        self._first_cause = ""
        self._outages_in_row = 0

    def delete(self, name: str) -> bool:
        """Delete an object. Return False if that has failed. Raises RepositoryUnusable if the whole storage fails."""
        is_deleted = False
        with self.defer_failure():
            self._objects.delete(name)
            is_deleted = True
        return is_deleted  # noqa: RET504 - the block may end early

    @contextlib.contextmanager
    def defer_failure(self) -> Iterator[None]:
        """Run a step that deletes something. Its failure is raised only if the whole storage fails."""
        try:
            yield
        except RepositoryUnusable as error:
            self._outages_in_row = self._outages_in_row + 1 if isinstance(error, RepositoryUnreachable) else 0
            if self._outages_in_row >= _MAX_OUTAGES_IN_ROW or not is_reachable(self._objects):
                raise
            self._record_failure(error)
        else:
            self._outages_in_row = 0

    def _record_failure(self, error: QuiesceError) -> None:
        count = 1
        if is_error(error, reasons.objects_not_deleted):
            count = int(error.fields["count"])
        else:
            event_log.warning("an object cannot be deleted", error=error.message())
        with self._lock:
            self._failure_count += count
            self._first_cause = self._first_cause or error.fields.get("detail") or error.message()

    def raise_failures(self) -> None:
        """Raise ObjectsNotDeleted if any deletion has failed."""
        if self._failure_count:
            raise reasons.objects_not_deleted(
                repository=self._objects.location, count=self._failure_count, detail=self._first_cause.rstrip(".")
            )


def is_reachable(objects: ObjectStore) -> bool:
    """Return whether a storage still works after an error, so that it makes sense to continue with other objects."""
    try:
        objects.get_size(storage.FORMAT)
    except (QuiesceError, FileNotFoundError):
        return False
    return True
