"""Asks a bucket whether a snapshot and its change files are locked for as long as their repository promises."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing

from quiesce import reasons
from quiesce.errors import RepositoryUnusable
from quiesce.text import DAY_MS, format_time
from quiesce_core.repository.archive.window import compute_window, get_snapshot_position
from quiesce_core.repository.repository import Repository, list_format_and_key_objects, list_snapshot_objects
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.versions import BucketVersions
from quiesce_core.snapshot.manifest import Manifest


def check_locks(repository: Repository, manifest: Manifest, progress: Callable[[int, int], None]) -> int:
    """Read the locks of all objects of a snapshot, and return when the first of them ends, in Unix milliseconds.

    The change files up to the next snapshot count as its objects.
    `progress` gets the number of objects done, and their total.

    Raises:
        SnapshotNotLocked: an object is not locked for as long as the repository promises.
        RepositoryUnusable: the repository has no locks, or they cannot be read.
    """
    locking = repository.locking
    if locking is None or locking.bucket.bucket_time:
        detail = "it was created without --lock-days" if locking is None else "only the present locks can be read"
        raise RepositoryUnusable(repository=repository.location, detail=detail)
    names = [
        storage.format_manifest_name(manifest.snapshot_id),
        *list_format_and_key_objects(repository),
        *list_snapshot_objects(manifest),
    ]
    promises_ms = dict.fromkeys(
        map(repository.objects.to_stored_name, names), manifest.ended_ms + locking.days * DAY_MS
    )
    # A change file is locked when it is written, and that may be before the backup ends.
    promises_ms |= dict.fromkeys(_list_change_files(repository, manifest), manifest.started_ms + locking.days * DAY_MS)
    ends_ms: list[int] = []
    # After an error, this stops the remaining requests.
    with closing(BucketVersions(locking.bucket, locking.retry_limit).iter_lock_ends(list(promises_ms))) as lock_ends:
        for name, until_ms in lock_ends:
            if until_ms < promises_ms[name]:
                raise reasons.snapshot_not_locked(
                    snapshot_id=manifest.snapshot_id,
                    repository=repository.location,
                    object=name,
                    until=format_time(until_ms) if until_ms else "now",
                    promised=format_time(promises_ms[name]),
                )
            ends_ms.append(until_ms)
            progress(len(ends_ms), len(promises_ms))
    return min(ends_ms)


def _list_change_files(repository: Repository, manifest: Manifest) -> list[str]:
    """Return the names of the change files that a restore applies to this snapshot."""
    timeline = compute_window(repository).get_timeline(manifest.timeline_id)
    archive = timeline.archive
    until = next((part.end for part in timeline.ranges if part.snapshot.snapshot_id == manifest.snapshot_id), None)
    if until is None:
        return []
    # The writer of the last file may be about to lock it.
    numbers = archive.find_files(get_snapshot_position(manifest), until)
    last_number = archive.find_last_number()
    return [archive.format_name(number) for number in numbers if number != last_number]
