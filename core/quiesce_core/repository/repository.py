"""A repository: stored snapshots, which can be used without a cluster.

A manifest is published last, if all objects that it names exist and will stay. A writer first writes its claim and then
reads the sweeps. A collector first writes its sweep and then reads the claims and manifests. So at least one of the two
sees the other, even if one of them stands still for any time in between.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import os
import uuid
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import filterfalse
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from quiesce import reasons
from quiesce.errors import DamagedObject, LeaseLost, RepositoryUnusable, UnknownSnapshot
from quiesce.text import DAY_MS, clock_ms
from quiesce_core.base.paths import Bucket, is_bucket_address, parse_repository_address, supports_versions
from quiesce_core.base.store_timeouts import RetryLimit
from quiesce_core.repository import markers
from quiesce_core.repository.keys.key_files import KeyFile, read_configured_key_file
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.format_file import (
    FormatFile,
    check_lockable,
    create_format_file,
    open_store,
    parse_format_file,
)
from quiesce_core.repository.storage.protection import (
    ANY_PROTECTION,
    KEY_FILE_VARIABLE,
    Protection,
    build_missing_repository_error,
    check_creatable,
    check_protection,
    format_repair_command,
)
from quiesce_core.repository.storage.request_pool import RequestPool
from quiesce_core.repository.storage.storage import ObjectInfo, ObjectStore
from quiesce_core.repository.storage.tracking import TrackedStore
from quiesce_core.snapshot.containers import (
    DEFAULT_COMPRESSION,
    Compression,
    MalformedObject,
    PackEntry,
    compute_digest,
    parse_pack_index,
)
from quiesce_core.snapshot.manifest import (
    Manifest,
    PackSummary,
    SnapshotContent,
    TableSummary,
    UserTableSummary,
    decode_manifest,
    encode_manifest,
    encode_withdrawal,
    is_snapshot_id,
    is_withdrawal,
)
from quiesce_core.snapshot.pages import PageTable, decode_table, encode_table

if TYPE_CHECKING:
    from quiesce_core.repository.keys.encrypted import EncryptedStore

# Manifests are read in parallel, because a request to a bucket takes some 20 ms.
READ_AHEAD = 8
# Manifests by the entry of their object in a listing, which includes its version. None: the object is no snapshot.
_ManifestCache = dict[ObjectInfo, Manifest | None]
# By repository. Otherwise a daemon would download and decode all manifests again for each backup and each check.
_MANIFEST_CACHES: dict[tuple[str, Protection], _ManifestCache] = {}
# The length of a nonce. With a nonce, an object with the same content gets another name.
NONCE_BYTES = 16


class ObjectLockSettings(NamedTuple):
    """The locks of a repository: the bucket, and for how many days after a snapshot its objects are locked."""

    bucket: Bucket
    days: int
    retry_limit: RetryLimit = RetryLimit.COMMAND

    def lock(self, stored_names: Iterable[str], until_ms: int, on_locked: Callable[[], None] = lambda: None) -> None:
        """Lock objects, given their names in the bucket. Raises RepositoryUnusable if that fails."""
        # Imported here, because the library takes time to load.
        from quiesce_core.repository.storage.versions import BucketVersions

        BucketVersions(self.bucket, self.retry_limit).lock(stored_names, until_ms, on_locked)


def open_repository(
    address: str | Path,
    *,
    create: bool = False,
    expected: Protection = ANY_PROTECTION,
    key: str | KeyFile = "",
    has_waiting_clients: Callable[[], bool] = lambda: True,
    retry_limit: RetryLimit = RetryLimit.COMMAND,
    on_progress: Callable[[], None] = lambda: None,
    wrap_store: Callable[[ObjectStore], ObjectStore] = lambda store: store,
) -> Repository:
    """Open a repository. With `create`, a repository is created if the place is empty.

    Every reader and writer opens repositories here, so the rules of protection.py apply to all of them.

    Args:
        address: an address as users write it, see `quiesce_core.base.paths`; or a Path, which is not parsed.
        create: create a plain repository with the expected locks if there is none, and no encryption is required.
        expected: the protection that the repository must have.
        key: a key of the repository, or a key file or recovery kit. The default is the file in QUIESCE_KEY_FILE.
        has_waiting_clients: see `DirectoryStore`.
        retry_limit: how long each request to a bucket is repeated.
        on_progress: called after each operation of the storage, in the thread that has made it.
        wrap_store: returns the storage to use, given the real one. Tests and benchmarks observe requests with it.

    Raises:
        RepositoryKeyRequired: the repository is encrypted, and the key is missing or wrong.
        RepositoryNotEncrypted: a key is configured, and the repository is plain.
        RepositoryChanged: it does not have the expected protection.
        UnsupportedAddress: the address names neither a directory nor a place in a bucket.
        RepositoryMissing: there is no repository.
        RepositoryUnusable: its format is unknown, or the storage cannot be read.
        RepositoryFull: there is not enough free space to create one.
        DamagedObject: the format file of the repository was changed.
    """
    location = parse_repository_address(address) if isinstance(address, str) else address.absolute()
    objects = TrackedStore(wrap_store(open_store(location, has_waiting_clients, retry_limit)), on_progress)

    def read_key_file() -> KeyFile:
        return key if isinstance(key, KeyFile) else KeyFile((key,)) if key else read_configured_key_file()

    key_file = read_key_file()
    has_format_file = True
    try:
        protection, compression = parse_format_file(objects, objects.get(storage.FORMAT))
    except (FileNotFoundError, DamagedObject) as error:
        if (lost_file := _read_format_from_kit(objects, location, key_file)) is not None:
            (protection, compression), has_format_file = lost_file, False
        elif isinstance(error, DamagedObject):
            raise
        else:
            protection, compression = _create_missing_repository(objects, location, expected, key_file, create=create)
    locking = (
        ObjectLockSettings(location, protection.lock_days, retry_limit)
        if protection.lock_days and supports_versions(location)
        else None
    )
    pinned = key_file.kit.list_protections(location) if key_file.kit else []
    # Other storage locks nothing, even if its objects were copied from a locked bucket.
    effective_protection = protection if locking else protection._replace(lock_days=0)
    check_protection(location, effective_protection, expected, allow_plain=protection in pinned)
    if pinned and protection not in pinned:
        detail = (
            f"the recovery kit says that it is {pinned[0]}, but it is {protection}. Find out who changed it. If the "
            "change is intended, write the kit again with --repository: see `quiesce repository kit write --help`"
        )
        raise RepositoryUnusable(repository=objects.location, detail=detail)
    if protection.encrypted:
        # Imported here, because the library takes time to load, and a worker should start quickly.
        from quiesce_core.repository.keys.encrypted import EncryptedStore
        from quiesce_core.repository.keys.keys import unlock_keyring

        keyring = unlock_keyring(objects, protection.id, key_file)
        if not has_format_file:
            keyring = dataclasses.replace(keyring, read_only=True)
        encrypted = EncryptedStore(objects, keyring, lambda: unlock_keyring(objects, protection.id, read_key_file()))
        return Repository(objects, protection.id, encrypted, locking, compression)
    return Repository(objects, protection.id, locking=locking, compression=compression)


def _read_format_from_kit(objects: ObjectStore, location: Path | Bucket, key_file: KeyFile) -> FormatFile | None:
    """Return what the lost format file of a repository said, if the key file is a kit that has this repository."""
    if key_file.kit is None:
        return None
    from quiesce_core.repository.keys.keys import identify_repository

    repository = identify_repository(objects, location, key_file.kit)
    return repository.format_file if repository else None


def _create_missing_repository(
    objects: ObjectStore, location: Path | Bucket, expected: Protection, key_file: KeyFile, *, create: bool
) -> FormatFile:
    """Create a plain repository at an address without a format file, if that is allowed. Otherwise raise the reason."""
    has_snapshots = any(storage.parse_manifest_name(info.name) for info in objects.list_objects(storage.SNAPSHOTS))
    # Another process may have created the repository in the meantime.
    with contextlib.suppress(FileNotFoundError):
        return parse_format_file(objects, objects.get(storage.FORMAT))
    if has_snapshots:
        detail = (
            f"it has snapshots, but `{storage.FORMAT}` is missing. Check whether the bucket has a rule that deletes "
            f"old objects. To read it, set {KEY_FILE_VARIABLE} to its recovery kit. Then "
            f"`{format_repair_command(objects.location)}` puts the file back"
        )
        if key_file.kit or (key_file.problem and os.environ.get(KEY_FILE_VARIABLE)):
            detail += f". {key_file.problem or 'The given kit does not have this repository'}"
        raise RepositoryUnusable(repository=objects.location, detail=detail)
    if not create or expected.id:
        # If a mount is missing, a backup would create an empty repository on the wrong disk.
        raise build_missing_repository_error(location, expected) from None
    check_creatable(location, expected)
    if expected.lock_days:
        check_lockable(location)
    data = create_format_file(objects, FormatFile(Protection(uuid.uuid4().hex, lock_days=expected.lock_days)))
    return parse_format_file(objects, data)


class Repository:
    """An open repository. Several threads may use it at the same time."""

    def __init__(
        self,
        objects: ObjectStore,
        repository_id: str,
        encrypted: EncryptedStore | None = None,
        locking: ObjectLockSettings | None = None,
        compression: Compression = DEFAULT_COMPRESSION,
    ) -> None:
        self.objects = encrypted or objects
        self.id = repository_id
        self.encrypted = encrypted
        self.locking = locking
        self.compression = compression
        self.protection = Protection(repository_id, encrypted is not None, locking.days if locking else 0)
        # False for a snapshot file: no process removes its snapshot.
        self.needs_pins = True

    @property
    def location(self) -> str:
        """The location of the repository, as messages show it to users."""
        return self.objects.location

    def wrap_store(self, wrap: Callable[[ObjectStore], ObjectStore]) -> Repository:
        """Return the same repository with `wrap` around its storage. The wrapper sees stored names and ciphertext."""
        wrapped = copy.copy(self)
        if self.encrypted is None:
            wrapped.objects = wrap(self.objects)
        else:
            wrapped.encrypted = copy.copy(self.encrypted)
            wrapped.encrypted.inner = wrap(self.encrypted.inner)
            wrapped.objects = wrapped.encrypted
        return wrapped

    def list_snapshots(self, on_damage: Callable[[DamagedObject], None] | None = None) -> list[Manifest]:
        """Return the manifests of all snapshots, the oldest first.

        Raises:
            DamagedObject: a manifest is damaged. If `on_damage` is given, it gets the error, and the list continues.
        """
        manifests = list(self.iter_manifests_newest_first(on_damage))
        return sorted(manifests, key=lambda m: (m.started_ms, m.log_position.term, m.log_position.index, m.snapshot_id))

    def list_snapshot_ids(self) -> set[str]:
        """Return the ids of all snapshots, without reading their manifests."""
        names = (info.name for info in self.objects.list_objects(storage.SNAPSHOTS))
        return set(filter(None, map(storage.parse_manifest_name, names)))

    def iter_manifests_newest_first(
        self, on_damage: Callable[[DamagedObject], None] | None = None
    ) -> Iterator[Manifest]:
        """Yield the manifests by descending snapshot id: ids begin with the time. They are read as they are needed.

        Raises:
            DamagedObject: as in `list_snapshots`.
        """
        infos = [
            info for info in self.objects.list_objects(storage.SNAPSHOTS) if storage.parse_manifest_name(info.name)
        ]
        infos.sort(key=lambda info: info.name, reverse=True)
        cache = self._get_manifest_cache()
        for outdated in set(cache).difference(infos):
            cache.pop(outdated, None)
        shared_packs: dict[PackSummary, PackSummary] = {}
        pool = RequestPool(self._read_listed_manifest, READ_AHEAD, "manifests")

        def read_batch(batch: list[ObjectInfo]) -> Iterator[Manifest | DamagedObject | None]:
            # Files are read faster without threads.
            if not is_bucket_address(self.location):
                return map(self._read_listed_manifest, batch)
            futures = [pool.submit(info) for info in batch]
            return (pool.wait_for_result(future, self.location) for future in futures)

        with contextlib.closing(pool):
            # A backup usually needs only the newest manifest, so that one is read alone.
            batches = [infos[:1], *(infos[start : start + READ_AHEAD] for start in range(1, len(infos), READ_AHEAD))]
            for batch in batches:
                for info, result in zip(batch, read_batch(batch), strict=True):
                    if isinstance(result, DamagedObject):
                        if on_damage is None:
                            raise result
                        on_damage(result)
                        continue
                    if result is not None and info not in cache:
                        _share_packs(result, shared_packs, cache)
                    manifest = cache.setdefault(info, result) if info.version else result
                    if manifest is not None:
                        yield manifest

    def evict_manifests(self, is_selected: Callable[[str], bool]) -> None:
        """Let the next listing read the manifests with these object names again. Bit rot changes no version."""
        cache = self._get_manifest_cache()
        for info in list(cache):
            if is_selected(info.name):
                cache.pop(info, None)

    def _get_manifest_cache(self) -> _ManifestCache:
        """Return the cache of this repository. Other threads change it at any time, so iterate only over a copy."""
        return _MANIFEST_CACHES.setdefault((self.location, self.protection), {})

    def _read_listed_manifest(self, info: ObjectInfo) -> Manifest | DamagedObject | None:
        """Return the manifest in a listed object, the error if it is damaged, or None if there is no snapshot."""
        with contextlib.suppress(KeyError):
            return self._get_manifest_cache()[info]
        try:
            return self.read_manifest(storage.parse_manifest_name(info.name) or "")
        except UnknownSnapshot:
            return None  # deleted since it was listed, or withdrawn
        except DamagedObject as damage:
            return damage

    def read_manifest(self, snapshot_id: str) -> Manifest:
        """Return the manifest of a snapshot.

        Raises:
            UnknownSnapshot: no snapshot has this id.
            DamagedObject: the manifest was changed, or belongs to another snapshot.
        """
        return self.read_manifest_bytes(snapshot_id)[0]

    def read_manifest_bytes(self, snapshot_id: str) -> tuple[Manifest, bytes]:
        """Return the manifest of a snapshot, and its bytes in the repository.

        Raises:
            UnknownSnapshot: no snapshot has this id.
            DamagedObject: the manifest was changed, or belongs to another snapshot.
        """
        if not is_snapshot_id(snapshot_id):
            raise UnknownSnapshot(snapshot_id=snapshot_id, repository=self.location)
        name = storage.format_manifest_name(snapshot_id)
        try:
            data = self.objects.get(name)
        except FileNotFoundError:
            raise UnknownSnapshot(snapshot_id=snapshot_id, repository=self.location) from None
        try:
            manifest = decode_manifest(data)
        except MalformedObject as error:
            if is_withdrawal(data):
                raise UnknownSnapshot(snapshot_id=snapshot_id, repository=self.location) from None
            raise self.build_damage_error(name, error) from error
        if manifest.snapshot_id != snapshot_id:
            raise self.build_damage_error(name, f"it is the manifest of snapshot {manifest.snapshot_id}")
        return self.adapt_manifest(manifest), data

    def adapt_manifest(self, manifest: Manifest) -> Manifest:
        """Return a manifest as it is valid in this repository: a plain one has no user table.

        Anyone who can write to a plain repository can forge its manifests. That must not create users in a restore, or
        make a repair fetch the user table from an encrypted copy.
        """
        return manifest if self.encrypted else replace(manifest, user_table=None)

    def publish_manifest(self, manifest: Manifest, on_locked: Callable[[], None] = lambda: None) -> None:
        """Publish a snapshot atomically. The repository must already contain all objects that the manifest names.

        It is no error to publish the same manifest twice, because the answer to the first call may have been lost.
        `on_locked` is called after the lock of each object. All locks take several minutes for a terabyte.

        Raises:
            SnapshotExists: another snapshot has this id.
            LeaseLost: another coordinator has taken the job over, and has withdrawn the snapshot.
            SnapshotObjectGone: an object that the manifest names is missing, or about to be removed.
            RepositoryFull: there is not enough free space.
            RepositoryUnusable: the manifest could not be written.
        """
        publish_snapshot(self, manifest, clock_ms(), on_locked)

    def withdraw_snapshot(self, snapshot_id: str, reason: str) -> bool:
        """Ensure that this snapshot can never be published. Return False if it is already published.

        Raises:
            RepositoryFull: there is not enough free space.
            RepositoryUnusable: the withdrawal could not be written.
        """
        name = storage.format_manifest_name(snapshot_id)
        if self.objects.put_if_absent(name, encode_withdrawal(snapshot_id, reason)) or is_withdrawal(
            self.objects.get(name)
        ):
            return True
        # The process that published the snapshot may have died before it locked the manifest.
        self.lock_manifest(snapshot_id)
        return False

    def lock_manifest(self, snapshot_id: str) -> None:
        """Lock a published manifest, if the repository has locks."""
        self.lock_object(storage.format_manifest_name(snapshot_id))

    def lock_object(self, name: str) -> None:
        """Lock an object from now on, if the repository has locks. Raises RepositoryUnusable if that fails."""
        if self.locking is not None:
            self.locking.lock([self.objects.to_stored_name(name)], compute_lock_end_ms(clock_ms(), self.locking.days))

    def read_table(self, manifest: SnapshotContent) -> PageTable:
        """Return the page table of a snapshot.

        Raises:
            DamagedObject: the page table is missing or was changed.
        """
        name = storage.format_table_name(manifest.table.digest)
        data = self.get_verified(name, manifest.table.digest, manifest.table.size)
        try:
            return decode_table(data)
        except MalformedObject as error:
            raise self.build_damage_error(name, error) from error

    def put_table(self, table: PageTable, excluded_names: Collection[str] = ()) -> tuple[str, int]:
        """Store a page table, and return its digest and length. It never gets one of `excluded_names`.

        Raises:
            RepositoryFull: there is not enough free space.
            RepositoryUnusable: the page table could not be written.
        """
        data = encode_table(table)
        while storage.format_table_name(name_digest := compute_digest(data).hex()) in excluded_names:
            data = encode_table(table, os.urandom(NONCE_BYTES))
        self.put_content_addressed(storage.format_table_name(name_digest), data)
        return name_digest, len(data)

    def put_pack(self, data: bytes, data_digest: bytes) -> bool:
        """Store a pack. Return False if it exists and is undamaged. Raises the same errors as `put_table`."""
        return self.put_content_addressed(storage.format_pack_name(data_digest.hex()), data)

    def put_content_addressed(self, name: str, data: bytes) -> bool:
        """Store an object whose name is the digest of its content. Return False if it exists and is undamaged."""
        if self.objects.put_if_absent(name, data):
            return True
        # Compare the contents. A damaged or archived copy must not become part of another snapshot.
        with contextlib.suppress(DamagedObject, FileNotFoundError):
            if self.objects.get(name, len(data)) == data:
                return False
        self.objects.replace(name, data)
        return True

    def replace_content_addressed(self, name: str, data: bytes) -> None:
        """Replace a damaged or missing object that snapshots need. Lock it like a new one.

        Raises:
            RepositoryFull, RepositoryUnusable: the object could not be written.
        """
        self.objects.replace(name, data)
        self.lock_object(name)

    def get_verified(self, name: str, expected_digest: str, size: int) -> bytes:
        """Return a whole object whose digest is known.

        Raises:
            DamagedObject: the object is missing or was changed.
        """
        try:
            data = self.objects.get(name, size)
        except FileNotFoundError:
            raise self.build_damage_error(name, "it is missing") from None
        if len(data) != size:
            raise self.build_damage_error(name, f"it is {len(data)} bytes long, not {size}")
        if compute_digest(data).hex() != expected_digest:
            raise self.build_damage_error(name, "its bytes do not fit its digest")
        return data

    def list_packs(self) -> dict[str, ObjectInfo]:
        """Return all packs in the repository by their digests."""
        digests_and_infos = (
            (storage.parse_pack_name(info.name), info) for info in self.objects.list_objects(storage.PACKS)
        )
        return {pack: info for pack, info in digests_and_infos if pack is not None}

    def list_archived_objects(self) -> set[str]:
        """Return the names of the packs and page tables in an archive class. Thawed ones count, too."""
        return self.objects.list_archived_objects(storage.PACKS) | self.objects.list_archived_objects(storage.TABLES)

    def list_pack_sizes(self) -> dict[str, int]:
        """Return the lengths in bytes of all packs in the repository, by their digests."""
        return {pack: info.size for pack, info in self.list_packs().items()}

    def read_pack_index(self, pack: str, size: int) -> list[PackEntry]:
        """Return the index at the end of a pack. The segments themselves are not checked.

        Raises:
            DamagedObject: the index is damaged, or the pack is missing.
        """
        name = storage.format_pack_name(pack)
        index: list[PackEntry] | int = 0
        try:
            while isinstance(index, int):
                index = parse_pack_index(size, self.objects.get_range(name, size - index, index))
        except MalformedObject as error:
            raise self.build_damage_error(name, error) from error
        except FileNotFoundError:
            raise self.build_damage_error(name, "it is missing") from None
        return index

    def reload_rotated_keys(self) -> None:
        """Read the keys again if they were rotated. A process that keeps a repository open for long needs this.

        Raises:
            RepositoryKeyRequired: the key of this process no longer opens the repository.
        """
        if self.encrypted:
            self.encrypted.reload_rotated_keys()

    def record_key_use(self, now_ms: int) -> None:
        """Record that the key of this process has opened snapshots, if the repository is encrypted."""
        if self.encrypted and not self.encrypted.keyring.read_only:
            from quiesce_core.repository.keys.keys import record_key_test

            record_key_test(self.encrypted.inner, self.encrypted.keyring.slot, now_ms)

    def build_damage_error(self, name: str, detail: object) -> DamagedObject:
        """Return the error for an object of this repository."""
        return DamagedObject(object=self.objects.to_stored_name(name), repository=self.location, detail=detail)


def _share_packs(manifest: Manifest, shared_packs: dict[PackSummary, PackSummary], cache: _ManifestCache) -> None:
    """Replace the packs in a new manifest by the equal objects of other manifests, which `shared_packs` collects.

    Snapshots share most of their packs. With separate objects, 720 snapshots of a terabyte would take 4 GB.
    """
    if not shared_packs:
        cached = [other for other in list(cache.values()) if other is not None]
        shared_packs.update((pack, pack) for pack in _collect_packs(cached))
    manifest.packs[:] = map(shared_packs.setdefault, manifest.packs, manifest.packs)


def _collect_packs(manifests: Iterable[SnapshotContent]) -> set[PackSummary]:
    packs: set[PackSummary] = set()
    for manifest in manifests:
        packs.update(manifest.packs)
    return packs


def list_objects_of_snapshots(
    manifests: Collection[SnapshotContent],
) -> dict[str, TableSummary | UserTableSummary | PackSummary]:
    """Return the union of `list_snapshot_objects` for many snapshots, much faster than a call for each of them."""
    objects: dict[str, TableSummary | UserTableSummary | PackSummary] = {}
    for manifest in manifests:
        objects.update(list_snapshot_tables(manifest))
    for pack in sorted(_collect_packs(manifests), key=lambda pack: (pack.digest, pack.size)):
        objects[storage.format_pack_name(pack.digest)] = pack
    return objects


def list_snapshot_objects(manifest: SnapshotContent) -> dict[str, TableSummary | UserTableSummary | PackSummary]:
    """Return all objects that a snapshot needs, without its manifest, by their names."""
    return {
        **list_snapshot_tables(manifest),
        **{storage.format_pack_name(pack.digest): pack for pack in manifest.packs},
    }


def list_snapshot_tables(manifest: SnapshotContent) -> dict[str, TableSummary | UserTableSummary]:
    """Return the page table of a snapshot, and its user table if it has one, by the names of their objects."""
    tables: dict[str, TableSummary | UserTableSummary] = {
        storage.format_table_name(manifest.table.digest): manifest.table
    }
    if manifest.user_table is not None:
        tables[storage.format_user_table_name(manifest.user_table.digest)] = manifest.user_table
    return tables


def publish_snapshot(
    repository: Repository, manifest: Manifest, now_ms: int, on_locked: Callable[[], None] = lambda: None
) -> None:
    """Publish a snapshot atomically. `Repository.publish_manifest` describes the errors."""
    objects = repository.objects
    object_names = list(list_snapshot_objects(manifest))
    name = storage.format_manifest_name(manifest.snapshot_id)
    data = encode_manifest(manifest)
    # The beginning of this file explains the claim.
    claims = markers.open_claims(objects)
    writers = markers.open_writers(objects)
    claim_name = claims.add(
        manifest.snapshot_id, markers.Claim(manifest.snapshot_id, markers.describe_process(), now_ms, object_names)
    )
    try:
        unusable_name = find_unusable_object(repository, manifest)
        if unusable_name is None:
            if repository.locking is not None:
                _lock_snapshot_objects(repository, repository.locking, manifest, now_ms, on_locked)
            if not objects.put_if_absent(name, data) and (existing_data := objects.get(name)) != data:
                if is_withdrawal(existing_data):
                    raise LeaseLost(epoch=manifest.log_position.epoch)
                raise reasons.snapshot_exists(snapshot_id=manifest.snapshot_id, repository=repository.location)
            if (
                claims.read(claim_name) is None
                and (unusable_name := find_unusable_object(repository, manifest)) is not None
            ):
                # This process stood still for so long that its claim was removed as abandoned. It published too late.
                objects.delete(name)
        if unusable_name is not None:
            raise reasons.snapshot_object_gone(
                snapshot_id=manifest.snapshot_id, object=unusable_name, repository=repository.location
            )
        repository.lock_manifest(manifest.snapshot_id)
    finally:
        claims.remove(claim_name)
    writers.remove_all(manifest.snapshot_id)


def find_unusable_object(repository: Repository, manifest: SnapshotContent) -> str | None:
    """Return an object of a snapshot that is missing, damaged or about to be removed; None if all objects stay."""
    # Read the sweeps first. If a sweep is already gone, the objects that it removed are found missing below.
    unusable_names = markers.find_unusable_objects(repository.objects)
    return min(ObjectListing(repository, unusable_names).find_missing(manifest), default=None)


class ObjectListing:
    """The packs and tables that a repository has now. This is the cheapest depth of a check: see `Depth.LISTING`.

    Create it after reading the manifests. Otherwise the objects of a snapshot that is published meanwhile would seem
    to be missing. `unusable_names` count as missing; the default is the objects with a damage note.
    """

    def __init__(self, repository: Repository, unusable_names: Collection[str] | None = None) -> None:
        objects = repository.objects
        self.unusable_names = markers.read_damaged_objects(objects) if unusable_names is None else unusable_names
        infos = (info for folder in (storage.PACKS, storage.TABLES) for info in objects.list_objects(folder))
        self.sizes = {info.name: info.size for info in infos}
        self._intact_packs: set[PackSummary] = set()

    def find_missing(self, snapshot: SnapshotContent) -> set[str]:
        """Return the objects of a snapshot that are missing, are unusable, or have a wrong length."""
        tables = list_snapshot_tables(snapshot)
        missing_names = {name for name, table in tables.items() if not self._has_object(name, table.size)}
        for pack in filterfalse(self._intact_packs.__contains__, snapshot.packs):
            name = storage.format_pack_name(pack.digest)
            if self._has_object(name, pack.size):
                self._intact_packs.add(pack)
            else:
                missing_names.add(name)
        return missing_names

    def _has_object(self, name: str, size: int) -> bool:
        return self.sizes.get(name) == size and name not in self.unusable_names

    def is_intact(self, snapshot: SnapshotContent) -> bool:
        """Return whether no object of a snapshot is missing."""
        return not self.find_missing(snapshot)


def compute_lock_end_ms(snapshot_ms: int, days: int) -> int:
    """Return until when the objects of a snapshot are locked: for `days`, and up to a quarter longer.

    The result is a multiple of this quarter. So the locks of successive snapshots mostly end at the same time, and only
    the first of them has to extend the lock of an object that they share.
    """
    quarter = days * DAY_MS // 4
    return -(-(snapshot_ms + days * DAY_MS) // quarter) * quarter


def _lock_snapshot_objects(
    repository: Repository, locking: ObjectLockSettings, manifest: Manifest, now_ms: int, on_locked: Callable[[], None]
) -> None:
    """Lock all objects that a snapshot needs, except for its manifest.

    Raises:
        RepositoryUnusable: an object could not be locked.
    """
    until_ms = compute_lock_end_ms(max(now_ms, manifest.ended_ms), locking.days)
    names = {*list_snapshot_objects(manifest), *list_format_and_key_objects(repository)} - _find_packs_locked_by_base(
        repository, locking, manifest, until_ms
    )
    locking.lock(map(repository.objects.to_stored_name, sorted(names)), until_ms, on_locked)


def list_format_and_key_objects(repository: Repository) -> Iterable[str]:
    """Return the objects without which no snapshot can be read: the format file, and the keys."""
    keys = (info.name for info in repository.objects.list_objects(storage.KEYS))
    return [storage.FORMAT, *(name for name in keys if name.endswith(".json"))]


def _find_packs_locked_by_base(
    repository: Repository, locking: ObjectLockSettings, manifest: Manifest, until_ms: int
) -> set[str]:
    """Return the packs that the base of a snapshot has already locked until this time, or longer."""
    try:
        base = repository.read_manifest(manifest.base or "")
    except (UnknownSnapshot, DamagedObject):
        return set()
    if compute_lock_end_ms(base.ended_ms, locking.days) < until_ms:
        return set()
    # A pack that was uploaded later replaces a damaged one, and is not locked yet.
    stored_packs = repository.list_packs()
    packs = (pack.digest for pack in base.packs if pack.digest in stored_packs)
    return {storage.format_pack_name(pack) for pack in packs if stored_packs[pack].modified_ms < base.ended_ms}
