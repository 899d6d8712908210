"""Asks a bucket whether a snapshot is locked for as long as its repository promises."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing

from quiesce.errors import RepositoryUnusable, SnapshotNotLocked
from quiesce.text import DAY_MS, format_time
from quiesce_core.repository import storage
from quiesce_core.repository.repository import Repository, list_format_and_key_objects, list_snapshot_objects
from quiesce_core.repository.versions import BucketVersions
from quiesce_core.snapshot.manifest import Manifest


def check_locks(repository: Repository, manifest: Manifest, progress: Callable[[int, int], None]) -> int:
    """Read the locks of all objects of a snapshot, and return when the first of them ends, in Unix milliseconds.

    `progress` gets the number of objects done, and their total.

    Raises:
        SnapshotNotLocked: an object is not locked for as long as the repository promises.
        RepositoryUnusable: the repository has no locks, or they cannot be read.
    """
    locking = repository.locking
    if locking is None or locking.bucket.bucket_time:
        detail = "it was created without --lock-days" if locking is None else "only the present locks can be read"
        raise RepositoryUnusable(repository=repository.location, detail=detail)
    promised_ms = manifest.ended_ms + locking.days * DAY_MS
    names = [
        storage.format_manifest_name(manifest.snapshot_id),
        *list_format_and_key_objects(repository),
        *list_snapshot_objects(manifest),
    ]
    ends_ms: list[int] = []
    stored_names = [repository.objects.to_stored_name(name) for name in names]
    # After an error, this stops the remaining requests.
    with closing(BucketVersions(locking.bucket).iter_lock_ends(stored_names)) as lock_ends:
        for name, until_ms in lock_ends:
            if until_ms < promised_ms:
                raise SnapshotNotLocked(
                    snapshot_id=manifest.snapshot_id,
                    repository=repository.location,
                    object=name,
                    until=format_time(until_ms) if until_ms else "now",
                    promised=format_time(promised_ms),
                )
            ends_ms.append(until_ms)
            progress(len(ends_ms), len(names))
    return min(ends_ms)
