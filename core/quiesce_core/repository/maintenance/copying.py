"""Copies snapshots from one repository to another. Only missing objects are transferred.

Each repository keeps its own keys, so objects are decrypted when they are read, and re-encrypted for the target.
A user table is copied to an unencrypted target only if the accounts key encrypts it.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future
from typing import NamedTuple

from msgspec.structs import replace

from quiesce.durations import SLOW_POLL_S
from quiesce.errors import (
    CopyLessProtected,
    DamagedObject,
    ObjectNotCopied,
    QuiesceError,
    RepositoryMissing,
    RepositoryUnusable,
    SnapshotBeingRemoved,
    SnapshotExists,
    SnapshotObjectGone,
    UnknownSnapshot,
)
from quiesce.text import clock_ms
from quiesce_core.base import event_log
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import markers
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.window import RecoveryWindow
from quiesce_core.repository.maintenance.archive_upkeep import fill_holes
from quiesce_core.repository.maintenance.garbage import WriterRegistration, unlist_objects
from quiesce_core.repository.name_uses import list_name_uses, record_name_uses
from quiesce_core.repository.removal import has_snapshot, pin_while_reading
from quiesce_core.repository.repository import Repository, list_snapshot_objects, list_snapshot_tables, open_repository
from quiesce_core.repository.snapshots.check import Depth, check_repository
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.gateway import ignore_read_guard
from quiesce_core.repository.storage.link import Channel, get_link
from quiesce_core.repository.storage.protection import ANY_PROTECTION, Protection
from quiesce_core.repository.storage.request_pool import RequestPool
from quiesce_core.snapshot.manifest import Manifest, encode_manifest

# Garbage collection in the target may delete an object that the copy has just found there. The copy then retries.
_ATTEMPTS = 5
# Errors from `copy_snapshot` that affect only one snapshot, so the caller can continue with the others.
SNAPSHOT_ERRORS = (DamagedObject, SnapshotExists, ObjectNotCopied)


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
    """Open the target repository of a copy, and check that it locks objects for at least as long as the source.

    Encryption does not have to be checked here: an encrypted source requires a key, and once a key is configured,
    `open_repository` rejects an unencrypted target.

    Args:
        address: a directory path or a bucket URL.
        lock_days: the object lock period of the source, or 0 if the operator allows a shorter period.
        create: if the target does not exist, create it with this lock period.
        remedy: a hint for the error message, on how to allow a shorter period.
        expected: the protection that the cluster has recorded for the target.
        opener: `open_repository`, or a function with the same signature.

    Raises:
        CopyLessProtected: the target has a shorter lock period.
        RepositoryUnusable: as in `open_repository`.
    """
    try:
        target = opener(address, expected=expected)
    except RepositoryMissing:
        inherited_protection = expected._replace(lock_days=max(expected.lock_days, lock_days))
        target = opener(address, create=create, expected=inherited_protection)
    if target.protection.lock_days < lock_days:
        raise CopyLessProtected(
            repository=address, actual=target.protection.lock_days, expected=lock_days, remedy=remedy
        )
    return target


def copy_snapshot(
    source: Repository,
    target: Repository,
    manifest: Manifest,
    progress: Callable[[int, int], None] = lambda _done, _total: None,
    throttle: Throttle | None = None,
) -> bool:
    """Copy a snapshot and its drill records. Return False if the target already contained the intact snapshot.

    This also repairs an existing copy: it replaces a damaged manifest, and packs that are missing, known to be
    damaged, or in an archive storage class. A retry after a failure transfers only what is still missing.

    `progress(done, total)` counts objects. `throttle` limits the average bandwidth of packs, but each pack is sent
    at full speed. If either repository is a bucket, up to six packs are transferred in parallel.

    Raises:
        SnapshotExists: the target contains a different snapshot with this id.
        UnknownSnapshot, SnapshotBeingRemoved: the snapshot is no longer in the source.
        DamagedObject: a source object is damaged. The snapshot is not published in the target.
        ObjectNotCopied: a repository refused to read or write an object. The snapshot is not published.
        RepositoryFull, RepositoryUnusable: the target cannot be written.
    """
    snapshot_id = manifest.snapshot_id
    if manifest.label:
        # This comes first, or the snapshot could appear in the target as the only one with its label.
        manifests = [manifest] if has_snapshot(target, snapshot_id) else source.list_snapshots(on_damage=lambda _: None)
        record_name_uses(target, manifest.label, list_name_uses(source, manifest.label, manifests))
    # This drops a user table that would be plaintext in the target.
    manifest = target.adapt_manifest(manifest)
    manifest_damaged = False
    is_already_published = False
    try:
        existing = target.read_manifest(snapshot_id)
        if _is_same_snapshot(existing, manifest):
            if not check_repository(target, Depth.LISTING, [existing]).missing_names:
                _copy_drills(source, target, snapshot_id)
                return False
            manifest = existing
            is_already_published = True
    except UnknownSnapshot:
        pass
    except DamagedObject:
        manifest_damaged = True

    def copy_objects(registration: WriterRegistration) -> None:
        _copy_objects(
            source, target, manifest, registration, progress, throttle or Throttle(0), is_repair=is_already_published
        )

    # A copy that was killed leaves temporary files behind.
    with event_log.warn_on_error("could not remove temporary files", RepositoryUnusable, DamagedObject):
        target.objects.remove_stale_temp_files(time.time())
    with pin_while_reading(source, snapshot_id, "it is being copied", on_pin_failure=_log_missing_pin):
        # The registration is a marker in the target that keeps garbage collection away from the uploads. Publishing the
        # snapshot releases it.
        registration = WriterRegistration(target, snapshot_id, clock_ms)
        try:
            # The uploads of an interrupted copy may be on the garbage list, and could be deleted during this copy.
            unlist_objects(target.objects, set(list_snapshot_objects(manifest)), clock_ms())
            copy_objects(registration)
            if is_already_published:
                # Publishing again could fail, because an older version may have encoded the manifest differently.
                registration.release()
            else:
                if manifest_damaged:
                    target.objects.delete(storage.format_manifest_name(snapshot_id))
                _publish_copy(target, manifest, copy_again=lambda: copy_objects(registration))
        except BaseException:
            with event_log.warn_on_error("could not remove the marker of a failed copy", QuiesceError):
                registration.abandon()
            raise
        _copy_drills(source, target, snapshot_id)
    return True


def _publish_copy(target: Repository, manifest: Manifest, copy_again: Callable[[], None]) -> None:
    """Publish a copied snapshot. If one of its objects is gone from the target, call `copy_again` and retry."""
    for attempt in range(1, _ATTEMPTS + 1):
        try:
            target.publish_manifest(manifest)
            break
        except QuiesceError as error:
            if not isinstance(error, SnapshotObjectGone) or attempt == _ATTEMPTS:
                raise
        # This cannot use `retry`, because a copy runs in a thread.
        time.sleep(SLOW_POLL_S)
        copy_again()


def heal_copy(source: Repository, copy: RecoveryWindow, vanished_ids: Collection[str], throttle: Throttle) -> int:
    """Repair a copy repository from `source` where possible. Return the number of files and snapshots repaired.

    `copy` is the recovery window of the copy, which lists its lost change files and damaged snapshots.
    `vanished_ids` are the snapshots that have disappeared from it entirely.
    """
    count = 0
    for timeline in list(copy.timelines.values()):
        source_archive = Archive(source, timeline.id)
        target_archive = Archive(copy.repository, timeline.id)
        count += fill_holes(source_archive, target_archive, timeline.coverage.lost_numbers, throttle)

    for snapshot_id in sorted({*copy.damaged_ids, *copy.damaged_manifests, *vanished_ids}, reverse=True):
        # A snapshot that cannot be repaired is skipped. It is reported again when the window is next computed.
        try:
            count += copy_snapshot(source, copy.repository, source.read_manifest(snapshot_id), throttle=throttle)
        except QuiesceError as error:
            if not isinstance(error, (UnknownSnapshot, SnapshotBeingRemoved, *SNAPSHOT_ERRORS)):
                raise
            event_log.warning("could not repair a snapshot copy", snapshot=snapshot_id, error=error.message())
    return count


def _log_missing_pin(error: QuiesceError) -> None:
    # Expected for a read-only source, so this is not a warning.
    event_log.debug("copying a snapshot without a pin", error=error.message())


def _is_same_snapshot(first: Manifest, second: Manifest) -> bool:
    # Ignore the user table, which a snapshot can lose when it is copied through an unencrypted repository.
    return encode_manifest(replace(first, user_table=None)) == encode_manifest(replace(second, user_table=None))


def _copy_objects(
    source: Repository,
    target: Repository,
    manifest: Manifest,
    registration: WriterRegistration,
    progress: Callable[[int, int], None],
    throttle: Throttle,
    *,
    is_repair: bool,
) -> None:
    """Copy a snapshot's packs (record data) and tables (metadata) to the target, but not its manifest.

    1. Select the packs that are missing, damaged or in an archive storage class in the target, and all tables.
    2. Download, verify and upload each on a thread pool. Only a few are in flight, because each is held in memory.
       Meanwhile, renew `registration`, which protects the uploads from garbage collection.
    3. Remove the snapshot's objects from the target's damage markers.

    `is_repair` means that the target already has the manifest.
    """
    missing_names = check_repository(target, Depth.LISTING, [manifest]).missing_names
    archived_names = target.list_archived_objects()
    packs = [_StoredObject(storage.format_pack_name(pack.digest), pack.digest, pack.size) for pack in manifest.packs]
    wanted_packs = [pack for pack in packs if pack.name in missing_names or pack.name in archived_names]
    tables = [_StoredObject(name, table.digest, table.size) for name, table in list_snapshot_tables(manifest).items()]
    event_log.debug(
        "copying a snapshot",
        snapshot=manifest.snapshot_id,
        to=target.location,
        packs=len(packs),
        missing_packs=len(wanted_packs),
    )

    total = len(packs) + len(tables)

    def report_progress(copied_count: int) -> None:
        registration.renew_if_due()
        progress(len(packs) - len(wanted_packs) + copied_count, total)

    # Overwrite an archived object even if it is readable now, because it stays thawed for only a few days.
    # Replacing also applies the object lock, which a repair needs because it does not publish afterwards.
    replaced_names = list_snapshot_objects(manifest) if is_repair else archived_names
    with contextlib.closing(_ObjectCopier(source, target, frozenset(replaced_names), report_progress)) as copier:
        for pack in wanted_packs:
            copier.wait_for_memory(pack.size)
            throttle.consume(pack.size)
            copier.start_copy(pack)
        # Tables come last, because every attempt resends them to compare them with the target's copies.
        for table in tables:
            copier.wait_for_memory(table.size)
            copier.start_copy(table)
        copier.wait_for_copies(max_pending=0)
    markers.update_damaged_objects(
        target.objects, damaged_names=(), intact_names=list_snapshot_objects(manifest), now_ms=clock_ms()
    )


class _ObjectCopier:
    """Downloads, verifies and uploads objects on a thread pool, within the limits of the links to both repositories.

    Objects in `replaced_names` overwrite those in the target. `on_progress` gets the number of finished copies.
    """

    def __init__(
        self, source: Repository, target: Repository, replaced_names: frozenset[str], on_progress: Callable[[int], None]
    ) -> None:
        self._source = source
        self._target = target
        self._replaced_names = replaced_names
        self._on_progress = on_progress
        self._target_link = get_link(target.location)
        self._max_parallel = max(get_link(source.location).max_parallel_uploads, self._target_link.max_parallel_uploads)
        # Write to a directory one object at a time, even if several are downloaded from a bucket in parallel.
        self._upload_slots = threading.Semaphore(self._target_link.max_parallel_uploads)
        # Limit the bytes being downloaded at one time. The bucket store cannot do that for whole objects, because it
        # does not know their sizes in advance, but the manifest lists them.
        self._downloads = Channel(min_window_bytes=0)
        self._pool = RequestPool(self._copy_object, self._max_parallel, "copy")
        self._pending: set[Future[None]] = set()
        self._copied_count = 0

    def wait_for_memory(self, size: int) -> None:
        """Wait until another object may be held in memory: as many as the link uploads in parallel, plus one."""
        max_objects = self._max_parallel
        if self._target_link.is_bucket:
            max_objects = min(self._target_link.uploads.count_admitted(size, max_objects) + 1, max_objects)
        self.wait_for_copies(max_pending=max_objects - 1)

    def start_copy(self, stored: _StoredObject) -> None:
        self._pending.add(self._pool.submit(stored))

    def wait_for_copies(self, max_pending: int) -> None:
        while len(self._pending) > max_pending:
            for future in self._pool.wait_for_any(self._pending, self._source.location, self._target.location):
                self._pending.remove(future)
                future.result()
                self._copied_count += 1
            self._on_progress(self._copied_count)

    def close(self) -> None:
        self._pool.close()

    def _copy_object(self, stored: _StoredObject) -> None:
        with _blame_errors_on_object(stored.name):
            with self._downloads.join_queue(stored.size) as ticket, self._downloads.admit_transfer(ticket, stored.size):
                data = self._source.get_verified(stored.name, stored.digest, stored.size)
            with self._upload_slots:
                if stored.name in self._replaced_names:
                    self._target.replace_content_addressed(stored.name, data)
                else:
                    self._target.put_content_addressed(stored.name, data)


@contextlib.contextmanager
def _blame_errors_on_object(name: str) -> Iterator[None]:
    """Convert a generic RepositoryUnusable into ObjectNotCopied for the object `name`.

    More specific errors pass through, because they affect the whole repository or have their own remedy.
    """
    try:
        yield
    except RepositoryUnusable as error:
        if error.reason != RepositoryUnusable.reason:
            raise
        repository = error.fields["repository"]
        detail = error.fields["detail"]
        raise ObjectNotCopied(object=name, repository=repository, detail=detail) from error


@ignore_read_guard()
def _copy_drills(source: Repository, target: Repository, snapshot_id: str) -> None:
    """Copy a snapshot's drill records. This must finish, because no later repair looks at an intact snapshot."""
    folder = f"{storage.DRILLS}/{snapshot_id}"
    target_names = {info.name for info in target.objects.list_objects(folder)}
    for info in list(source.objects.list_objects(folder)):
        if info.name not in target_names:
            # The snapshot can be restored without this record.
            with event_log.warn_on_error("could not copy a drill record", DamagedObject, FileNotFoundError):
                target.objects.put_if_absent(info.name, source.objects.get(info.name))
