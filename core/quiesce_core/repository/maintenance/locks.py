"""Keeps the S3 object locks of a repository in force: renews them, verifies them, and finds deleted snapshots.

Everything that a repository still contains is kept, because retention releases a snapshot by deleting it. A renewal
therefore needs no policy. It extends the locks to the expiry that a new snapshot would get, which advances four times
in each lock period. See docs/formats/repository.md, "Locks".

An intruder can hide a locked version behind a newer version or a delete marker. Locks are therefore renewed by version
id, and only on a version with the original content.
"""

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import timedelta
from itertools import count, takewhile
from typing import NamedTuple

from quiesce.errors import DamagedObject, RepositoryUnusable, SnapshotNotLocked, UnknownSnapshot
from quiesce.text import clock_ms, format_time
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.archive_format import MAX_FILE_BYTES
from quiesce_core.repository.archive.window import compute_window, get_snapshot_position
from quiesce_core.repository.markers import Pin, open_pins
from quiesce_core.repository.removal import has_snapshot, list_active_pins
from quiesce_core.repository.repository import (
    ObjectLockSettings,
    Repository,
    list_format_and_key_objects,
    list_objects_of_snapshots,
    list_snapshot_objects,
    rank_snapshot_by_age,
)
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.protection import compute_min_lock_ms
from quiesce_core.repository.storage.versions import ObjectVersion, VersionStore
from quiesce_core.snapshot.containers import MAX_SEALED_BYTES, compute_digest
from quiesce_core.snapshot.manifest import Manifest

# A coordinator that starts examines the deletions of this period, which may have happened while it was down.
_RECENT_DELETIONS = timedelta(days=1)
# The versions and delete markers of one object, newest first.
History = Sequence[ObjectVersion]


def check_locks(repository: Repository, manifest: Manifest, now_ms: int, progress: Callable[[int, int], None]) -> int:
    """Verify the object lock on everything that a snapshot needs. Return the earliest expiry in Unix milliseconds.

    This includes the change files up to the next snapshot. `progress(done, total)` counts objects.

    Raises:
        SnapshotNotLocked: an object's lock expires less than half a lock period after `now_ms`.
        RepositoryUnusable: the repository has no locks, or they cannot be read.
    """
    locking = _get_locking(repository)
    names = [
        storage.format_manifest_name(manifest.snapshot_id),
        *list_format_and_key_objects(repository),
        *list_snapshot_objects(manifest),
        *_list_change_files(repository, manifest),
    ]
    stored_names = list(map(repository.objects.to_stored_name, names))
    required_until_ms = now_ms + compute_min_lock_ms(locking.days)

    expiries_ms: list[int] = []
    # Closing the iterator cancels the remaining requests after an error.
    with contextlib.closing(locking.open_versions().iter_lock_ends(stored_names)) as lock_ends:
        for name, until_ms in lock_ends:
            if until_ms < required_until_ms:
                raise SnapshotNotLocked(
                    snapshot_id=manifest.snapshot_id,
                    repository=repository.location,
                    object=name,
                    until=format_time(until_ms) if until_ms else "now",
                    promised=format_time(required_until_ms),
                )
            expiries_ms.append(until_ms)
            progress(len(expiries_ms), len(names))
    return min(expiries_ms)


def _get_locking(repository: Repository) -> ObjectLockSettings:
    locking = repository.locking
    if locking is None:
        raise RepositoryUnusable(repository=repository.location, detail="it was created without --lock-days")
    if locking.bucket.bucket_time:
        detail = "only current locks can be checked. Remove `bucket-time` from the address"
        raise RepositoryUnusable(repository=repository.location, detail=detail)
    return locking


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


class LockRenewal:
    """One round of renewals, which extends the locks on everything that a repository keeps to the same expiry.

    After an error, call `run` again. It skips the objects that this instance has already renewed.

    Args:
        until_ms: the new expiry, from `compute_lock_end_ms`.
        resumes: skip each snapshot and each group of change files that another process has finished. That is known
            from the lock of one object, which an intruder can extend too. A daemon therefore resumes only its first
            round.

    Attributes:
        replaced_names: the stored names of the objects whose current version does not have the original content.
    """

    def __init__(self, until_ms: int, *, resumes: bool) -> None:
        self.until_ms = until_ms
        self.replaced_names: set[str] = set()
        self._resumes = resumes
        # By stored name. A group of change files is represented by its folder, because the files are numerous.
        self._renewed_names: set[str] = set()

    def run(
        self,
        repository: Repository,
        progress: Callable[[int, int], None] = lambda _done, _total: None,
        missing_ids: Collection[str] = (),
    ) -> None:
        """Renew the locks. The oldest snapshot comes last, so its lock shows when the last round was completed.

        `progress(done, 0)` is called for each version that is locked or read. `missing_ids` are snapshots that
        disappeared without a tombstone. They are renewed behind their delete markers, so that they can be recovered.

        Raises:
            RepositoryUnusable: the repository has no locks, or a request failed.
        """
        steps = count(1)
        bucket = _LockedBucket(repository, self.replaced_names, on_progress=lambda: progress(next(steps), 0))
        # Read the manifests first. If one of them is a forgery, the listing then shows it as a second version.
        current_manifests = repository.list_snapshots(on_damage=lambda _: None)
        snapshots = bucket.read_snapshots(bucket.list_manifest_histories(), current_manifests, missing_ids)
        if not snapshots:
            return
        manifests = [snapshot.manifest for snapshot in snapshots]
        self._lock(bucket, bucket.list_small_objects())
        for timeline_id in sorted({manifest.timeline_id for manifest in manifests}):
            self._renew_archive(bucket, Archive(repository, timeline_id))

        originals = bucket.find_packs_and_tables(manifests)
        unfinished = []
        for snapshot in snapshots:
            if self._is_finished(bucket, snapshot.version):
                for name in list_snapshot_objects(snapshot.manifest):
                    originals.pop(name, None)
            else:
                unfinished.append(snapshot)

        for manifest, version in reversed(unfinished):
            # A round can take hours, and retention may have released the snapshot in the meantime.
            if manifest.snapshot_id not in missing_ids and not has_snapshot(repository, manifest.snapshot_id):
                continue
            self._lock(bucket, (originals[name] for name in list_snapshot_objects(manifest) if name in originals))
            self._lock(bucket, [version])

    def _renew_archive(self, bucket: _LockedBucket, archive: Archive) -> None:
        """Renew the change files that retention has not pruned, one group at a time."""
        folders = bucket.versions.list_folders(f"{storage.CHANGES}/{archive.folder}")
        groups = sorted(group for group in map(archive_format.parse_group_name, folders) if group is not None)
        first_group = archive.read_first_group()
        for group in groups:
            folder = archive_format.format_group_name(archive.timeline_id, group)
            if group < first_group or folder in self._renewed_names:
                continue
            files = bucket.find_change_files(folder)
            # Read the start after the listing, because pruning moves it before it deletes any file.
            first_group = archive.read_first_group()
            if group < first_group or not files:
                continue
            # The first file comes last. The last file would prove nothing, because its writer may just have locked it.
            if not self._is_finished(bucket, files[0]):
                self._lock(bucket, files[1:])
                self._lock(bucket, files[:1])
            self._renewed_names.difference_update(file.name for file in files)
            self._renewed_names.add(folder)

    def _is_finished(self, bucket: _LockedBucket, last_version: ObjectVersion) -> bool:
        """Return whether a snapshot or a group is renewed, given the version that a renewal locks last."""
        if last_version.name in self._renewed_names:
            return True
        return self._resumes and bucket.versions.read_lock_end_ms(last_version.name, last_version.id) >= self.until_ms

    def _lock(self, bucket: _LockedBucket, versions: Iterable[ObjectVersion]) -> None:
        def record_lock(version: ObjectVersion) -> None:
            self._renewed_names.add(version.name)
            bucket.on_progress()

        due_versions = [version for version in versions if version.name not in self._renewed_names]
        bucket.versions.lock_versions(due_versions, self.until_ms, record_lock)


class RecentDeletions(NamedTuple):
    """The snapshots that were recently hidden behind delete markers, and their pins that were recently removed."""

    manifests: list[Manifest]
    pins: list[Pin]


def read_recent_deletions(repository: Repository, is_relevant: Callable[[Manifest, int], bool]) -> RecentDeletions:
    """Return what was deleted in the last day of activity in a locked repository. Raises RepositoryUnusable.

    `is_relevant` selects snapshots, given the manifest and the bucket's time of the deletion in Unix milliseconds.
    """
    bucket = _LockedBucket(repository, replaced_names=set())
    histories = bucket.list_manifest_histories()
    if not histories:
        return RecentDeletions([], [])
    # Compare only times from the bucket's clock.
    since = max(history[0].modified for history in histories) - _RECENT_DELETIONS

    def is_recent_deletion(history: History) -> bool:
        return history[0].is_delete_marker and history[0].modified >= since

    manifests = []
    for history in filter(is_recent_deletion, histories):
        snapshot = bucket.read_snapshot(history)
        deleted_ms = int(1000 * history[0].modified.timestamp())
        if snapshot is not None and is_relevant(snapshot.manifest, deleted_ms):
            manifests.append(snapshot.manifest)
    pin_prefixes = tuple(f"{storage.PINS}/{manifest.snapshot_id}." for manifest in manifests)
    pin_histories = bucket.versions.list_histories(storage.PINS, lambda name: name.startswith(pin_prefixes))
    pins = map(bucket.read_pin, filter(is_recent_deletion, pin_histories.values()))
    return RecentDeletions(manifests, [pin for pin in pins if pin is not None])


class _OriginalSnapshot(NamedTuple):
    """A snapshot's manifest as it was published, and the version that contains it."""

    manifest: Manifest
    version: ObjectVersion


class _LockedBucket:
    """Finds the original versions of a repository's objects, and adds the replaced objects to `replaced_names`."""

    def __init__(
        self,
        repository: Repository,
        replaced_names: set[str],
        on_progress: Callable[[], None] = lambda: None,
    ) -> None:
        self._repository = repository
        self._replaced_names = replaced_names
        self._locking = _get_locking(repository)
        self.versions = self._locking.open_versions()
        self.on_progress = on_progress

    def list_manifest_histories(self) -> Collection[History]:
        """Return the history of each manifest, including the deleted manifests."""
        return self.versions.list_histories(storage.SNAPSHOTS, storage.parse_manifest_name).values()

    def read_snapshots(
        self, histories: Iterable[History], current_manifests: Iterable[Manifest], missing_ids: Collection[str]
    ) -> list[_OriginalSnapshot]:
        """Return the visible snapshots, and the hidden snapshots in `missing_ids`, oldest first."""
        manifests_by_id = {manifest.snapshot_id: manifest for manifest in current_manifests}
        snapshots = []
        for history in histories:
            snapshot_id = storage.parse_manifest_name(history[0].name)
            if history[0].is_delete_marker and snapshot_id not in missing_ids:
                continue
            if len(history) == 1 and snapshot_id in manifests_by_id:
                snapshots.append(_OriginalSnapshot(manifests_by_id[snapshot_id], history[0]))
            elif (snapshot := self.read_snapshot(history)) is not None:
                snapshots.append(snapshot)
        return sorted(snapshots, key=lambda snapshot: rank_snapshot_by_age(snapshot.manifest))

    def read_snapshot(self, history: History) -> _OriginalSnapshot | None:
        """Return the original of a manifest, or None if it is damaged or only a withdrawal."""
        name = history[0].name
        version = self._find_original(name, history)
        if version is None:
            return None
        try:
            manifest = self._open_version(version).read_manifest(storage.parse_manifest_name(name) or "")
        except DamagedObject, UnknownSnapshot:
            return None
        return _OriginalSnapshot(manifest, version)

    def read_pin(self, history: History) -> Pin | None:
        """Return the original of a pin, or None if it is damaged."""
        version = self._find_original(history[0].name, history)
        if version is None:
            return None
        try:
            return open_pins(self._open_version(version).objects).read(version.name)
        except DamagedObject:
            return None

    def list_small_objects(self) -> Iterator[ObjectVersion]:
        """Yield the format file, the keys, the users' pins, and the objects that explain archives and names."""
        objects = self._repository.objects
        names = set(list_format_and_key_objects(self._repository))
        pins = list_active_pins(self._repository, clock_ms())
        names.update(pin.name for pin in pins if pin.value.until_ms is None)
        for folder in (storage.ARCHIVE_STARTS, storage.PROMOTIONS, storage.NAMES):
            names.update(info.name for info in objects.list_objects(folder))

        for folder in sorted({name.partition("/")[0] for name in names}):
            for name, history in self.versions.list_histories(folder, names.__contains__).items():
                # After a deletion, these names can be used again for other content, such as a new key.
                since_deletion = list(takewhile(lambda version: not version.is_delete_marker, history))
                if (version := self._find_original(name, since_deletion)) is not None:
                    yield version

    def find_packs_and_tables(self, manifests: Collection[Manifest]) -> dict[str, ObjectVersion]:
        """Return the original version of each pack and table that the snapshots need, by object name."""
        to_stored_name = self._repository.objects.to_stored_name
        summaries = list_objects_of_snapshots(manifests)
        names = {to_stored_name(name): name for name in summaries}
        originals = {}
        for folder in (storage.PACKS, storage.TABLES):
            for stored_name, history in self.versions.list_histories(folder, names.__contains__).items():
                name = names[stored_name]
                if (version := self._find_original(name, history, summaries[name].size)) is not None:
                    originals[name] = version
        return originals

    def find_change_files(self, folder: str) -> list[ObjectVersion]:
        """Return the original versions of the change files in the folder of a group, in order."""
        histories = self.versions.list_histories(folder, archive_format.parse_change_file_name)
        originals = (self._find_original(name, histories[name], MAX_FILE_BYTES) for name in sorted(histories))
        return [version for version in originals if version is not None]

    def _find_original(self, name: str, history: History, max_bytes: int = MAX_SEALED_BYTES) -> ObjectVersion | None:
        """Return the version to renew, or None if no version has the original content.

        A repair, or a new upload after a deletion, writes the original content again. Readers then use that newer
        version, so it takes the place of the first one.
        """
        versions = [version for version in history if not version.is_delete_marker]
        if not versions:
            return None
        newest = versions[0]
        if newest.e_tag == versions[-1].e_tag:
            return newest

        # The ETags of equal content differ after a key rotation, and if the server encrypts the objects.
        original_digest = storage.parse_content_digest(name)
        original = None
        for version in reversed(versions):
            digest = self._read_digest(name, version, max_bytes)
            if digest is not None and original_digest in (None, digest):
                original_digest = digest
                original = version
                break
        if original is newest:
            return newest
        if original is not None and self._read_digest(name, newest, max_bytes) == original_digest:
            return newest
        self._replaced_names.add(newest.name)
        return original

    def _read_digest(self, name: str, version: ObjectVersion, max_bytes: int) -> str | None:
        """Return the digest of a version's plaintext, or None if it cannot be decrypted or is too large."""
        self.on_progress()
        reader = self._open_version(version)
        is_plaintext = name.partition("/")[0] in (storage.FORMAT, storage.KEYS)
        objects = reader.encrypted.inner if reader.encrypted and is_plaintext else reader.objects
        try:
            return compute_digest(objects.get(name, max_bytes)).hex()
        except DamagedObject:
            return None

    def _open_version(self, version: ObjectVersion) -> Repository:
        return self._repository.wrap_store(lambda _: VersionStore(self._locking.bucket, version))
