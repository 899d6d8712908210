"""Verifies that S3 object lock really protects a snapshot and its change files for the repository's lock period."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing

from quiesce.errors import RepositoryUnusable, SnapshotNotLocked
from quiesce.text import DAY_MS, format_time
from quiesce_core.repository.archive.window import compute_window, get_snapshot_position
from quiesce_core.repository.repository import Repository, list_format_and_key_objects, list_snapshot_objects
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.versions import BucketVersions
from quiesce_core.snapshot.manifest import Manifest


def check_locks(repository: Repository, manifest: Manifest, progress: Callable[[int, int], None]) -> int:
    """Verify the object lock on everything that a snapshot needs. Return the earliest expiry in Unix milliseconds.

    This includes the change files up to the next snapshot. `progress(done, total)` counts objects.

    Raises:
        SnapshotNotLocked: an object's lock expires before the end of the repository's lock period.
        RepositoryUnusable: the repository has no locks, or they cannot be read.
    """
    locking = repository.locking
    if locking is None:
        raise RepositoryUnusable(repository=repository.location, detail="it was created without --lock-days")
    if locking.bucket.bucket_time:
        detail = "only current locks can be checked. Remove `bucket-time` from the address"
        raise RepositoryUnusable(repository=repository.location, detail=detail)

    names = [
        storage.format_manifest_name(manifest.snapshot_id),
        *list_format_and_key_objects(repository),
        *list_snapshot_objects(manifest),
    ]
    period_ms = locking.days * DAY_MS
    required_until_ms = dict.fromkeys(map(repository.objects.to_stored_name, names), manifest.ended_ms + period_ms)
    # A change file is locked when it is written, which may be before the backup finishes.
    required_until_ms |= dict.fromkeys(_list_change_files(repository, manifest), manifest.started_ms + period_ms)

    expiries_ms: list[int] = []
    versions = BucketVersions(locking.bucket, locking.retry_limit)
    # Closing the iterator cancels the remaining requests after an error.
    with closing(versions.iter_lock_ends(list(required_until_ms))) as lock_ends:
        for name, until_ms in lock_ends:
            if until_ms < required_until_ms[name]:
                raise SnapshotNotLocked(
                    snapshot_id=manifest.snapshot_id,
                    repository=repository.location,
                    object=name,
                    until=format_time(until_ms) if until_ms else "now",
                    promised=format_time(required_until_ms[name]),
                )
            expiries_ms.append(until_ms)
            progress(len(expiries_ms), len(required_until_ms))
    return min(expiries_ms)


def _list_change_files(repository: Repository, manifest: Manifest) -> list[str]:
    """Return the names of the change files that a restore applies to this snapshot."""
    timeline = compute_window(repository).get_timeline(manifest.timeline_id)
    archive = timeline.archive
    until = next((base.end for base in timeline.bases if base.snapshot.snapshot_id == manifest.snapshot_id), None)
    if until is None:
        return []
    numbers = archive.find_files(get_snapshot_position(manifest), until)
    # Skip the newest file of the archive, because its writer may not have locked it yet.
    last_number = archive.find_last_number()
    return [archive.format_name(number) for number in numbers if number != last_number]
