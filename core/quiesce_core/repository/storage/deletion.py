"""Bulk deletion that continues when the storage refuses to delete individual objects, as `rm -r` and restic do.

One immutable file, or one object under a legal hold, must not prevent all other space from being freed.
"""

import contextlib
import threading
from collections.abc import Iterator

from quiesce.errors import ObjectsNotDeleted, QuiesceError, RepositoryUnreachable, RepositoryUnusable
from quiesce_core.base import event_log
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.storage import ObjectStore

# What looks like an outage may affect only one object. But each costs the full retry period, so give up soon.
_MAX_OUTAGES_IN_ROW = 2


class Deleter:
    """Deletes objects, and collects failures until `raise_failures` reports them. Any thread may use it."""

    def __init__(self, objects: ObjectStore) -> None:
        self._objects = objects
        self._lock = threading.Lock()
        self._failure_count = 0
        self._first_cause = ""
        self._outages_in_row = 0

    def delete(self, name: str) -> bool:
        """Delete an object, and return whether that worked. Raises RepositoryUnusable if the whole storage is down."""
        is_deleted = False
        with self.defer_failure():
            self._objects.delete(name)
            is_deleted = True
        return is_deleted  # noqa: RET504 - the block may end early

    @contextlib.contextmanager
    def defer_failure(self) -> Iterator[None]:
        """Record a failed deletion in the `with` block for later. Raise immediately if the whole storage is down."""
        try:
            yield
        except RepositoryUnusable as error:
            if isinstance(error, RepositoryUnreachable):
                self._outages_in_row += 1
            else:
                self._outages_in_row = 0
            if self._outages_in_row >= _MAX_OUTAGES_IN_ROW or not is_reachable(self._objects):
                raise
            self._record_failure(error)
        else:
            self._outages_in_row = 0

    def _record_failure(self, error: QuiesceError) -> None:
        count = 1
        if isinstance(error, ObjectsNotDeleted):
            count = int(error.fields["count"])
        else:
            event_log.warning("could not delete an object", error=error.message())
        with self._lock:
            self._failure_count += count
            self._first_cause = self._first_cause or error.fields.get("detail") or error.message()

    def raise_failures(self) -> None:
        """Raise ObjectsNotDeleted if any deletion failed."""
        if self._failure_count:
            raise ObjectsNotDeleted(
                repository=self._objects.location, count=self._failure_count, detail=self._first_cause.rstrip(".")
            )


def is_reachable(objects: ObjectStore) -> bool:
    """Return whether the store still responds after an error, so that it is worth continuing with other objects."""
    try:
        objects.get_size(storage.FORMAT)
    except QuiesceError, FileNotFoundError:
        return False
    return True
