"""Copies snapshots from one repository to another. Only missing objects are transferred.

Both repositories keep their own keys: an object is decrypted after it was read, and encrypted again for the target. A
plain target does not get the user table.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection

from msgspec.structs import replace

from quiesce import reasons
from quiesce.errors import DamagedObject, QuiesceError, RepositoryMissing, UnknownSnapshot, is_error, suppress_errors
from quiesce.text import clock_ms
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import markers
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.window import RecoveryWindow
from quiesce_core.repository.removal import pin_while_reading
from quiesce_core.repository.repository import Repository, list_snapshot_objects, list_snapshot_tables, open_repository
from quiesce_core.repository.snapshots.check import Depth, check_repository
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.protection import ANY_PROTECTION, Protection
from quiesce_core.repository.upkeep.archive_upkeep import fill_holes
from quiesce_core.repository.upkeep.garbage import WriterLease
from quiesce_core.snapshot.manifest import Manifest, encode_manifest

# A collection in the target may remove an object that the copy has just found there. Then the object is copied again.
_ATTEMPTS, _PAUSE_S = 5, 1.0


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
    once.

    Raises:
        SnapshotExists: the target has another snapshot with this id.
        UnknownSnapshot, SnapshotBeingRemoved: the snapshot is no longer in the source.
        DamagedObject: an object of the source is damaged. The target does not get the snapshot.
        RepositoryFull, RepositoryUnusable: the target cannot be written.
    """
    snapshot_id, manifest_damaged, is_published = manifest.snapshot_id, False, False
    manifest = target.adapt_manifest(manifest)
    try:
        if _is_same_snapshot(existing := target.read_manifest(snapshot_id), manifest):
            if not check_repository(target, Depth.LISTING, [existing]).missing_names:
                _copy_drills(source, target, snapshot_id)
                return False
            manifest, is_published = existing, True
    except UnknownSnapshot:
        pass
    except DamagedObject:
        manifest_damaged = True
    # If a copy was killed, it has left temporary files.
    target.objects.remove_stale_temp_files(time.time())
    with pin_while_reading(source, snapshot_id, "it is being copied", on_pin_failure=lambda _: None):
        writer_lease = WriterLease(target, snapshot_id, clock_ms)
        try:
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
            writer_lease.release()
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
        with suppress_errors(UnknownSnapshot, reasons.snapshot_being_removed, DamagedObject):
            count += copy_snapshot(source, copy.repository, source.read_manifest(snapshot_id), progress, throttle)
    return count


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

    def copy_object(name: str, digest: str, size: int) -> None:
        # A thawed object can be read now, but only for some days. After a repair, no publication locks the objects.
        store = (
            target.replace_content_addressed if is_repair or name in archived_names else target.put_content_addressed
        )
        store(name, source.get_verified(name, digest, size))

    for name, table in list_snapshot_tables(manifest).items():
        copy_object(name, table.digest, table.size)
    for done, pack in enumerate(manifest.packs, 1):
        writer_lease.renew_if_due()
        name = storage.format_pack_name(pack.digest)
        if name in missing_names or name in archived_names:
            throttle.consume(pack.size)
            copy_object(name, pack.digest, pack.size)
        progress(done + 1, len(manifest.packs) + 1)
    markers.update_damaged_objects(target.objects, (), list_snapshot_objects(manifest), clock_ms())


def _copy_drills(source: Repository, target: Repository, snapshot_id: str) -> None:
    folder = f"{storage.DRILLS}/{snapshot_id}"
    target_names = {info.name for info in target.objects.list_objects(folder)}
    for info in list(source.objects.list_objects(folder)):
        if info.name not in target_names:
            target.objects.put_if_absent(info.name, source.objects.get(info.name))
