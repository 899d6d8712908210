"""Copies snapshots from one repository to another. Only missing objects are transferred.

Both repositories keep their own keys: an object is decrypted after it was read, and encrypted again for the target. A
plain target does not get the user table.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future
from typing import NamedTuple

from msgspec.structs import replace

from quiesce import reasons
from quiesce.errors import (
    DamagedObject,
    QuiesceError,
    RepositoryMissing,
    RepositoryUnusable,
    UnknownSnapshot,
    is_error,
)
from quiesce.text import clock_ms
from quiesce_core.base import event_log
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import markers
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.window import RecoveryWindow
from quiesce_core.repository.maintenance.archive_upkeep import fill_holes
from quiesce_core.repository.maintenance.garbage import WriterLease, unlist_objects
from quiesce_core.repository.removal import pin_while_reading
from quiesce_core.repository.repository import Repository, list_snapshot_objects, list_snapshot_tables, open_repository
from quiesce_core.repository.snapshots.check import Depth, check_repository
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.link import Channel, get_link
from quiesce_core.repository.storage.protection import ANY_PROTECTION, Protection
from quiesce_core.repository.storage.request_pool import RequestPool
from quiesce_core.snapshot.manifest import Manifest, encode_manifest

# A collection in the target may remove an object that the copy has just found there. Then the object is copied again.
_ATTEMPTS = 5
_PAUSE_S = 1.0
# The errors of `copy_snapshot` after which other snapshots can still be copied.
SNAPSHOT_ERRORS = (DamagedObject, reasons.snapshot_exists, reasons.object_not_copied)


class _StoredObject(NamedTuple):
    name: str
    digest: str
    size: int


def open_copy_target(
    address: str,
    lock_days: int,
    *,
    create: bool,
    remedy: str,
    expected: Protection = ANY_PROTECTION,
    opener: Callable[..., Repository] = open_repository,
) -> Repository:
    """Open the repository that receives copies.

    Encryption needs no check here. An encrypted source needs a key, and with a key `open_repository` refuses a plain
    target.

    Args:
        address: its address.
        lock_days: the locks of the source, which the target needs too; 0 if the operator allows shorter locks.
        create: create it with these locks if it is missing.
        remedy: how the operator can allow shorter locks, for the error.
        expected: what the cluster remembers about it.
        opener: opens it, with the arguments of `open_repository`.

    Raises:
        CopyLessProtected: the target has shorter locks.
        RepositoryUnusable: as in `open_repository`.
    """
    try:
        target = opener(address, expected=expected)
    except RepositoryMissing:
        inherited_protection = expected._replace(lock_days=max(expected.lock_days, lock_days))
        target = opener(address, create=create, expected=inherited_protection)
    if target.protection.lock_days < lock_days:
        raise reasons.copy_less_protected(
            repository=address, actual=target.protection.lock_days, expected=lock_days, remedy=remedy
        )
    return target


def copy_snapshot(
    source: Repository,
    target: Repository,
    manifest: Manifest,
    progress: Callable[[int, int], None],
    throttle: Throttle | None = None,
) -> bool:
    """Copy a snapshot with the results of its restore drills. Return False if the target has all of it already.

    A damaged manifest in the target is replaced, and so are packs that are known to be damaged, or are archived.

    `progress` gets the number of objects done, and their total. After a failure, the call can be repeated. It continues
    with the missing objects. `throttle` applies to the bytes of the packs, on average: each pack is transferred at
    once. To or from a bucket, up to six packs are transferred at a time.

    Raises:
        SnapshotExists: the target has another snapshot with this id.
        UnknownSnapshot, SnapshotBeingRemoved: the snapshot is no longer in the source.
        DamagedObject: an object of the source is damaged. The target does not get the snapshot.
        ObjectNotCopied: a repository refuses to read or write an object. The target does not get the snapshot.
        RepositoryFull, RepositoryUnusable: the target cannot be written.
    """
    snapshot_id = manifest.snapshot_id
    manifest_damaged = False
    is_published = False
    manifest = target.adapt_manifest(manifest)
    try:
        if _is_same_snapshot(existing := target.read_manifest(snapshot_id), manifest):
            if not check_repository(target, Depth.LISTING, [existing]).missing_names:
                _copy_drills(source, target, snapshot_id)
                return False
            manifest = existing
            is_published = True
    except UnknownSnapshot:
        pass
    except DamagedObject:
        manifest_damaged = True
    # If a copy was killed, it has left temporary files.
    target.objects.remove_stale_temp_files(time.time())
    with pin_while_reading(source, snapshot_id, "it is being copied", on_pin_failure=_log_missing_pin):
        writer_lease = WriterLease(target, snapshot_id, clock_ms)
        try:
            # A collector may have listed what an interrupted copy has uploaded, and would delete it during this copy.
            unlist_objects(target.objects, set(list_snapshot_objects(manifest)), clock_ms())
            for attempt in range(_ATTEMPTS):
                _copy_objects(
                    source, target, manifest, writer_lease, progress, throttle or Throttle(0), is_repair=is_published
                )
                if is_published:
                    # Its manifest may have the bytes of an earlier version, so it cannot be published again.
                    writer_lease.release()
                    break
                if manifest_damaged:
                    target.objects.delete(storage.format_manifest_name(snapshot_id))
                    manifest_damaged = False
                try:
                    target.publish_manifest(manifest)
                    break
                except QuiesceError as error:
                    if not is_error(error, reasons.snapshot_object_gone) or attempt == _ATTEMPTS - 1:
                        raise
                    time.sleep(_PAUSE_S)
        except BaseException:
            with event_log.warn_on_error("the note of a failed copy stays until it expires", QuiesceError):
                writer_lease.abandon()
            raise
        _copy_drills(source, target, snapshot_id)
    return True


def heal_copy(
    source: Repository,
    copy: RecoveryWindow,
    vanished_ids: Collection[str],
    progress: Callable[[int, int], None],
    throttle: Throttle,
) -> int:
    """Replace what the window of a copy shows as lost, as far as the source has it. Return how many repairs were made.

    `vanished_ids` are the snapshots that the copy has lost completely. `progress` may raise an error to stop.
    """
    count = 0
    for timeline in list(copy.timelines.values()):
        archives = Archive(source, timeline.id), Archive(copy.repository, timeline.id)
        count += fill_holes(*archives, timeline.outline.lost_numbers, throttle)
    for snapshot_id in sorted({*copy.damaged_ids, *copy.damaged_manifests, *vanished_ids}, reverse=True):
        # The next window of the copy reports what stays damaged.
        try:
            count += copy_snapshot(source, copy.repository, source.read_manifest(snapshot_id), progress, throttle)
        except QuiesceError as error:
            if not is_error(error, UnknownSnapshot, reasons.snapshot_being_removed, *SNAPSHOT_ERRORS):
                raise
            event_log.warning("a copy of a snapshot is not repaired", snapshot=snapshot_id, error=error.message())
    return count


def _log_missing_pin(error: QuiesceError) -> None:
    # This is normal for a source that is read-only.
    event_log.debug("a snapshot is copied without a pin", error=error.message())


def _is_same_snapshot(first: Manifest, second: Manifest) -> bool:
    # One of them may have come through a plain repository.
    return encode_manifest(replace(first, user_table=None)) == encode_manifest(replace(second, user_table=None))


def _copy_objects(
    source: Repository,
    target: Repository,
    manifest: Manifest,
    writer_lease: WriterLease,
    progress: Callable[[int, int], None],
    throttle: Throttle,
    *,
    is_repair: bool,
) -> None:
    missing_names = check_repository(target, Depth.LISTING, [manifest]).missing_names
    archived_names = target.list_archived_objects()
    source_link = get_link(source.location)
    target_link = get_link(target.location)
    max_parallel = max(source_link.max_parallel_uploads, target_link.max_parallel_uploads)
    # A directory gets one object at a time, also if several come from a bucket.
    upload_slots = threading.Semaphore(target_link.max_parallel_uploads)
    # A bucket admits only the downloads of ranges, because it does not know the size of a whole object in advance.
    downloads = Channel(min_window_bytes=0)

    def copy_object(wanted: _StoredObject) -> None:
        # A thawed object can be read now, but only for some days. After a repair, no publication locks the objects.
        must_replace = is_repair or wanted.name in archived_names
        store = target.replace_content_addressed if must_replace else target.put_content_addressed
        with _attribute_refusal(wanted.name):
            with downloads.join_queue(wanted.size) as ticket, downloads.admit_transfer(ticket, wanted.size):
                data = source.get_verified(wanted.name, wanted.digest, wanted.size)
            with upload_slots:
                store(wanted.name, data)

    def choose_parallel_count(size: int) -> int:
        """Return how many objects may be in memory. On a slow link, only one waits for the running uploads."""
        if not target_link.is_bucket:
            return max_parallel
        return min(target_link.uploads.count_admitted(size, max_parallel) + 1, max_parallel)

    packs = [_StoredObject(storage.format_pack_name(pack.digest), pack.digest, pack.size) for pack in manifest.packs]
    wanted_packs = [pack for pack in packs if pack.name in missing_names or pack.name in archived_names]
    tables = [_StoredObject(name, table.digest, table.size) for name, table in list_snapshot_tables(manifest).items()]
    event_log.debug(
        "a snapshot is copied",
        snapshot=manifest.snapshot_id,
        to=target.location,
        packs=len(packs),
        missing_packs=len(wanted_packs),
    )
    total = len(packs) + len(tables)
    done = len(packs) - len(wanted_packs)
    pool = RequestPool(copy_object, max_parallel, "copy")
    pending: set[Future[None]] = set()

    def wait_for_copies(max_pending: int) -> None:
        nonlocal done
        while len(pending) > max_pending:
            for ended in pool.wait_for_any(pending, source.location, target.location):
                pending.remove(ended)
                ended.result()
                done += 1
            writer_lease.renew_if_due()
            progress(done, total)

    with contextlib.closing(pool):
        # The tables come last, because each attempt sends them, to compare them with those in the target.
        for wanted in (*wanted_packs, *tables):
            wait_for_copies(choose_parallel_count(wanted.size) - 1)
            if wanted not in tables:
                throttle.consume(wanted.size)
            pending.add(pool.submit(wanted))
        wait_for_copies(0)
    markers.update_damaged_objects(target.objects, (), list_snapshot_objects(manifest), clock_ms())


@contextlib.contextmanager
def _attribute_refusal(name: str) -> Iterator[None]:
    """Turn the refusal of a request into ObjectNotCopied. Other errors concern a whole repository, or have a remedy."""
    try:
        yield
    except RepositoryUnusable as error:
        if error.reason != RepositoryUnusable.reason:
            raise
        repository, detail = error.fields["repository"], error.fields["detail"]
        raise reasons.object_not_copied(object=name, repository=repository, detail=detail) from error


def _copy_drills(source: Repository, target: Repository, snapshot_id: str) -> None:
    folder = f"{storage.DRILLS}/{snapshot_id}"
    target_names = {info.name for info in target.objects.list_objects(folder)}
    for info in list(source.objects.list_objects(folder)):
        if info.name not in target_names:
            # The snapshot is whole without this record.
            with event_log.warn_on_error("the record of a drill is not copied", DamagedObject, FileNotFoundError):
                target.objects.put_if_absent(info.name, source.objects.get(info.name))
