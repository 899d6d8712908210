"""Opens repositories, and lists, reads and publishes their snapshots. None of this needs a running cluster.

A snapshot consists of packs, tables, and a manifest that references them. It becomes visible when the manifest is
published, which happens last, and only if all referenced objects exist and are not about to be garbage collected.

To guarantee that, a writer stores a claim marker and then reads the sweep markers, while a garbage collector stores
a sweep marker and then reads the claims and manifests. At least one of the two sees the other, no matter how long
either is suspended in between.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import os
import threading
import uuid
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import filterfalse
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from quiesce.errors import (
    DamagedObject,
    LeaseLost,
    RepositoryUnreachable,
    RepositoryUnusable,
    SnapshotExists,
    SnapshotObjectGone,
    UnknownSnapshot,
)
from quiesce.text import clock_ms
from quiesce_core.base.paths import Bucket, is_bucket_address, parse_repository_address, supports_versions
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
from quiesce_core.repository.storage.gateway import TrackedStore, ignore_read_guard
from quiesce_core.repository.storage.link import get_link
from quiesce_core.repository.storage.protection import (
    ANY_PROTECTION,
    KEY_FILE_VARIABLE,
    Protection,
    build_missing_repository_error,
    check_creatable,
    check_protection,
    compute_lock_period_ms,
    format_repair_command,
)
from quiesce_core.repository.storage.request_pool import RequestPool
from quiesce_core.repository.storage.storage import ObjectInfo, ObjectStore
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
    is_generated_snapshot_id,
    is_snapshot_id,
    is_withdrawal,
)
from quiesce_core.snapshot.pages import PageTable, decode_table, encode_table

if TYPE_CHECKING:
    from quiesce_core.repository.keys.encrypted import EncryptedStore
    from quiesce_core.repository.storage.versions import BucketVersions

# How many manifests are read in parallel, because each request to a bucket takes about 20 ms.
READ_AHEAD = 8
# Keyed by the listing entry, which includes the object's version. None means that the object is not a snapshot.
_ManifestCache = dict[ObjectInfo, Manifest | None]
# One cache per repository, so that a daemon does not download and decode all manifests for every backup and check.
_MANIFEST_CACHES: dict[tuple[str, Protection], _ManifestCache] = {}
# A nonce of this length is added to a content-addressed object that needs a different name.
NONCE_BYTES = 16
# From this cluster level on, no rollback leads to a version without the accounts key.
_ACCOUNTS_KEY_LEVEL = 6


class ObjectLockSettings(NamedTuple):
    """The object lock settings of a repository: its bucket, and for how many days new snapshots are locked."""

    bucket: Bucket
    days: int

    def open_versions(self) -> BucketVersions:
        """Return the interface to the bucket's locks and object versions."""
        # Imported lazily, because the S3 library is slow to load.
        from quiesce_core.repository.storage.versions import BucketVersions

        return BucketVersions(self.bucket)

    @ignore_read_guard()
    def lock(self, stored_names: Iterable[str], until_ms: int, on_locked: Callable[[], None] = lambda: None) -> None:
        """Lock objects, given their names in the bucket. Raises RepositoryUnusable if that fails."""
        self.open_versions().lock(stored_names, until_ms, on_locked)


def open_repository(
    address: str | Path,
    *,
    create: bool = False,
    expected: Protection = ANY_PROTECTION,
    key: str | KeyFile = "",
    has_waiting_clients: Callable[[], bool] = lambda: True,
    on_progress: Callable[[], None] = lambda: None,
    store: ObjectStore | None = None,
) -> Repository:
    """Open a repository: read its format file, verify its protection, and unlock it if it is encrypted.

    All readers and writers open repositories through this function, so the rules in protection.py apply to them
    all. If the format file is lost but `key` is a recovery kit, the kit's copy of the settings is used.

    Args:
        address: a path or URL (see `quiesce_core.base.paths`). A Path object is used without parsing.
        create: if no repository exists and no encryption is required, create one with the expected lock period.
        expected: the id, encryption and lock period that the repository must have.
        key: a key, a key file or a recovery kit. Defaults to the file specified by QUIESCE_KEY_FILE.
        has_waiting_clients: see `DirectoryStore`.
        on_progress: called after each storage operation, in the thread that performed it.
        store: replaces the store at `address`. Tests and benchmarks use it to observe requests.

    Raises:
        RepositoryKeyRequired: the repository is encrypted, and the key is missing or wrong.
        RepositoryNotEncrypted: a key is configured, but the repository is not encrypted.
        RepositoryChanged: the repository does not have the expected protection.
        UnsupportedAddress: the address is neither a directory nor a bucket URL.
        RepositoryMissing: there is no repository.
        RepositoryUnusable: its format is unknown, or the storage cannot be read.
        RepositoryFull: there is not enough free space to create one.
        DamagedObject: the format file is corrupt.
    """
    location = parse_repository_address(address) if isinstance(address, str) else address.absolute()
    if store is None:
        store = open_store(location, has_waiting_clients)
    objects = TrackedStore(store, on_progress)
    if expected.id:
        get_link(store.location).is_address_confirmed = True
    key_file = _load_key_file(key)

    format_from_kit = None
    try:
        protection, compression = parse_format_file(objects, objects.get(storage.FORMAT))
    except (FileNotFoundError, DamagedObject) as error:
        format_from_kit = _read_format_from_kit(objects, location, key_file)
        if format_from_kit is not None:
            protection, compression = format_from_kit
        elif isinstance(error, DamagedObject):
            raise
        else:
            protection, compression = _create_missing_repository(objects, location, expected, key_file, create=create)

    locking = None
    if protection.lock_days and supports_versions(location):
        locking = ObjectLockSettings(location, protection.lock_days)
    # Storage without object lock protects nothing, even if the format file was copied from a locked bucket.
    effective_protection = protection if locking else protection._replace(lock_days=0)
    # The format file is not signed, so anyone with write access could weaken it. If a recovery kit lists this
    # address, accept only the settings in the kit.
    kit_protections = key_file.kit.list_protections(location) if key_file.kit else []
    matches_kit = protection in kit_protections
    check_protection(location, effective_protection, expected, allow_plain=matches_kit)
    if kit_protections and not matches_kit:
        detail = (
            f"the recovery kit expects it to be {kit_protections[0]}, but it is {protection}. "
            "Find out who changed it. If the change is intended, write the kit again with --repository: "
            "see `quiesce repository kit write --help`"
        )
        raise RepositoryUnusable(repository=objects.location, detail=detail)
    if not protection.encrypted:
        return Repository(objects, protection.id, locking=locking, compression=compression)

    # Imported lazily, because the cryptography library is slow to load and workers should start quickly.
    from quiesce_core.repository.keys.encrypted import EncryptedStore
    from quiesce_core.repository.keys.keys import unlock_keyring

    keyring = unlock_keyring(objects, protection.id, key_file)
    if format_from_kit is not None:
        # The kit may be outdated, and new objects must not be encrypted with a master key that was rotated out.
        keyring = dataclasses.replace(keyring, read_only=True)
    encrypted = EncryptedStore(objects, keyring, lambda: unlock_keyring(objects, protection.id, _load_key_file(key)))
    return Repository(objects, protection.id, encrypted, locking, compression)


def _load_key_file(key: str | KeyFile) -> KeyFile:
    if isinstance(key, KeyFile):
        return key
    return KeyFile((key,)) if key else read_configured_key_file()


def _read_format_from_kit(objects: ObjectStore, location: Path | Bucket, key_file: KeyFile) -> FormatFile | None:
    """Return the kit's copy of a lost format file, or None unless `key_file` is a kit that lists this repository."""
    if key_file.kit is None:
        return None
    from quiesce_core.repository.keys.keys import identify_repository

    repository = identify_repository(objects, location, key_file.kit)
    return repository.format_file if repository else None


def _create_missing_repository(
    objects: ObjectStore, location: Path | Bucket, expected: Protection, key_file: KeyFile, *, create: bool
) -> FormatFile:
    """Handle a missing format file: create an unencrypted repository if that is allowed, or raise an error.

    Nothing is created if the address contains snapshots, or if the caller expects an existing repository's id.
    """
    has_snapshots = any(storage.parse_manifest_name(info.name) for info in objects.list_objects(storage.SNAPSHOTS))
    # Another process may have created the repository in the meantime.
    with contextlib.suppress(FileNotFoundError):
        return parse_format_file(objects, objects.get(storage.FORMAT))

    if has_snapshots:
        detail = (
            f"it contains snapshots, but `{storage.FORMAT}` is missing. Check whether the bucket has a lifecycle rule "
            f"that deletes old objects. To read the repository, set {KEY_FILE_VARIABLE} to its recovery kit. Then run "
            f"`{format_repair_command(objects.location)}` to recreate the file"
        )
        if key_file.kit or (key_file.problem and os.environ.get(KEY_FILE_VARIABLE)):
            key_problem = key_file.problem or "The specified kit does not list this repository"
            detail += f". {key_problem}"
        raise RepositoryUnusable(repository=objects.location, detail=detail)
    if not create or expected.id:
        # Otherwise a missing mount would make a backup create an empty repository on the wrong disk.
        raise build_missing_repository_error(location, expected) from None

    check_creatable(location, expected)
    if expected.lock_days:
        check_lockable(location)
    data = create_format_file(objects, FormatFile(Protection(uuid.uuid4().hex, lock_days=expected.lock_days)))
    return parse_format_file(objects, data)


class Repository:
    """An open repository. Instances are thread-safe."""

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
        # False for a snapshot file, whose snapshot cannot be deleted.
        self.needs_pins = True
        # The size of the packs, page tables and user tables that were written through this instance.
        self.uploaded_bytes = 0
        self._upload_count_lock = threading.Lock()

    @property
    def location(self) -> str:
        """The repository location, for display in messages."""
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
        """Return the manifests of all snapshots, oldest first.

        Raises:
            DamagedObject: a manifest is damaged. With `on_damage`, the error is passed to it and the manifest skipped.
        """
        return sorted(self.iter_manifests_newest_first(on_damage), key=rank_snapshot_by_age)

    def list_snapshot_ids(self) -> set[str]:
        """Return the ids of all snapshots, without reading their manifests."""
        names = (info.name for info in self.objects.list_objects(storage.SNAPSHOTS))
        return set(filter(None, map(storage.parse_manifest_name, names)))

    def iter_manifests_newest_first(
        self, on_damage: Callable[[DamagedObject], None] | None = None
    ) -> Iterator[Manifest]:
        """Yield the manifests newest first, by snapshot id (ids start with a timestamp).

        Manifests are read lazily in small batches, in parallel for a bucket. They are cached for the whole process
        by object version, so each is normally downloaded only once.

        Raises:
            DamagedObject: a manifest is damaged. If `on_damage` is set, it gets the error and the manifest is skipped.
        """
        listing = [
            info for info in self.objects.list_objects(storage.SNAPSHOTS) if storage.parse_manifest_name(info.name)
        ]
        listing.sort(key=_rank_manifest_by_age, reverse=True)

        # The cache is keyed by listing entry. `_read_listed_manifest` consults it, and the loop below fills it.
        cache = self._get_manifest_cache()
        for outdated in set(cache).difference(listing):
            cache.pop(outdated, None)
        shared_packs: dict[PackSummary, PackSummary] = {}
        pool = RequestPool(self._read_listed_manifest, READ_AHEAD, "manifests")

        def read_batch(batch: list[ObjectInfo]) -> Iterator[Manifest | DamagedObject | None]:
            # Files are read faster without threads.
            if not is_bucket_address(self.location):
                return map(self._read_listed_manifest, batch)
            futures = [pool.submit(info) for info in batch]
            return (pool.wait_for_result(future, self.location) for future in futures)

        # A backup usually needs only the newest manifest, so the first batch contains nothing else.
        batches = [listing[:1]]
        batches += [listing[start : start + READ_AHEAD] for start in range(1, len(listing), READ_AHEAD)]
        with contextlib.closing(pool):
            for batch in batches:
                for info, result in zip(batch, read_batch(batch), strict=True):
                    if isinstance(result, DamagedObject):
                        if on_damage is None:
                            raise result
                        on_damage(result)
                        continue
                    # None means that the snapshot was deleted since the listing, or was never published.
                    if result is not None and info not in cache:
                        # Snapshots have most packs in common, so sharing their summaries keeps the cache small.
                        _share_packs(result, shared_packs, cache)
                    # Without a version we could not detect a change to the object, so it is not cached.
                    manifest = cache.setdefault(info, result) if info.version else result
                    if manifest is not None:
                        yield manifest

    def evict_manifests(self, is_selected: Callable[[str], bool]) -> None:
        """Evict manifests from the cache by object name. Only a reread detects bit rot, as the version is unchanged."""
        cache = self._get_manifest_cache()
        for info in list(cache):
            if is_selected(info.name):
                cache.pop(info, None)

    def _get_manifest_cache(self) -> _ManifestCache:
        """Return this repository's cache. Other threads may modify it at any time, so iterate only over a copy."""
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
            DamagedObject: the manifest is corrupt, or belongs to another snapshot.
        """
        return self.read_manifest_bytes(snapshot_id)[0]

    def read_manifest_bytes(self, snapshot_id: str) -> tuple[Manifest, bytes]:
        """Return a snapshot's manifest, both decoded and as the original bytes.

        Raises:
            UnknownSnapshot: no snapshot has this id, or it was withdrawn before it could be published.
            DamagedObject: the manifest is corrupt, or belongs to another snapshot.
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
        """Drop the user table from a manifest, unless this repository or the accounts key encrypts the table.

        Anyone who can write to an unencrypted repository can forge its manifests. A forged manifest must not create
        users in a restore, or make a repair fetch a plaintext user table from an encrypted copy.
        """
        if manifest.user_table is not None and manifest.user_table.key_id:
            # Version 0.7.0 ignores such a table in an unencrypted repository, but misses it in an encrypted one.
            keeps_table = not self.encrypted or manifest.source.level >= _ACCOUNTS_KEY_LEVEL
        else:
            keeps_table = self.encrypted is not None
        return manifest if keeps_table else replace(manifest, user_table=None)

    def publish_manifest(self, manifest: Manifest, on_locked: Callable[[], None] = lambda: None) -> None:
        """Publish a snapshot atomically. All objects that the manifest references must already be stored.

        Publishing is idempotent, so the caller can retry after a lost response. `on_locked` is called after each
        object is locked, because locking a terabyte takes several minutes.

        Raises:
            SnapshotExists: another snapshot has this id.
            LeaseLost: another coordinator took over the job and withdrew the snapshot.
            SnapshotObjectGone: a referenced object is missing, or about to be deleted.
            RepositoryFull: there is not enough free space.
            RepositoryUnusable: the manifest could not be written.
        """
        publish_snapshot(self, manifest, clock_ms(), on_locked)

    def withdraw_snapshot(self, snapshot_id: str, reason: str) -> bool:
        """Ensure that this snapshot can never be published. Return False if it is already published.

        This writes a withdrawal under the manifest's name, which only one of the two can occupy.

        Raises:
            RepositoryFull: there is not enough free space.
            RepositoryUnusable: the withdrawal could not be written.
        """
        name = storage.format_manifest_name(snapshot_id)
        was_written = self.objects.put_if_absent(name, encode_withdrawal(snapshot_id, reason))
        if was_written or is_withdrawal(self.objects.get(name)):
            return True
        # The process that published the snapshot may have died before it locked the manifest.
        self.lock_manifest(snapshot_id)
        return False

    def lock_manifest(self, snapshot_id: str, since_ms: int | None = None) -> None:
        """Lock a published manifest, if the repository uses object lock."""
        self.lock_object(storage.format_manifest_name(snapshot_id), since_ms)

    def lock_object(self, name: str, since_ms: int | None = None) -> None:
        """Lock an object for the repository's lock period, if any, counted from `since_ms` or from now.

        Raises:
            RepositoryUnusable: the object could not be locked.
        """
        if self.locking is not None:
            until_ms = compute_lock_end_ms(since_ms or clock_ms(), self.locking.days)
            self.locking.lock([self.objects.to_stored_name(name)], until_ms)

    def read_table(self, manifest: SnapshotContent) -> PageTable:
        """Return the page table of a snapshot.

        Raises:
            DamagedObject: the page table is missing or corrupt.
        """
        name = storage.format_table_name(manifest.table.digest)
        data = self.get_verified(name, manifest.table.digest, manifest.table.size)
        try:
            return decode_table(data)
        except MalformedObject as error:
            raise self.build_damage_error(name, error) from error

    def put_table(self, table: PageTable, excluded_names: Collection[str] = ()) -> tuple[str, int]:
        """Store a page table, and return its digest and size. A nonce is added if needed to avoid `excluded_names`.

        Raises:
            RepositoryFull: there is not enough free space.
            RepositoryUnusable: the page table could not be written.
        """
        data = encode_table(table)
        name_digest = compute_digest(data).hex()
        while storage.format_table_name(name_digest) in excluded_names:
            data = encode_table(table, os.urandom(NONCE_BYTES))
            name_digest = compute_digest(data).hex()
        self.put_content_addressed(storage.format_table_name(name_digest), data)
        return name_digest, len(data)

    def put_pack(self, data: bytes, data_digest: bytes) -> None:
        """Store a pack, unless it exists and is undamaged. Raises the same errors as `put_table`."""
        self.put_content_addressed(storage.format_pack_name(data_digest.hex()), data)

    def put_content_addressed(self, name: str, data: bytes) -> None:
        """Store an object whose name is the digest of its content, unless it exists and is undamaged."""
        if not self.objects.put_if_absent(name, data):
            # Verify the existing object, because a damaged or archived copy must not become part of another snapshot.
            with contextlib.suppress(DamagedObject, FileNotFoundError):
                if self.objects.get(name, len(data)) == data:
                    return
            self.objects.replace(name, data)
        with self._upload_count_lock:
            self.uploaded_bytes += len(data)

    def replace_content_addressed(self, name: str, data: bytes) -> None:
        """Replace a damaged or missing object that snapshots need, and lock it like a new object.

        Raises:
            RepositoryFull, RepositoryUnusable: the object could not be written.
        """
        self.objects.replace(name, data)
        self.lock_object(name)

    def get_verified(self, name: str, expected_digest: str, size: int) -> bytes:
        """Read an entire object, and verify its size and digest.

        Raises:
            DamagedObject: the object is missing or corrupt.
        """
        try:
            data = self.objects.get(name, size)
        except FileNotFoundError:
            raise self.build_damage_error(name, "it is missing") from None
        if len(data) != size:
            raise self.build_damage_error(name, f"it is {len(data)} bytes long, not {size}")
        if compute_digest(data).hex() != expected_digest:
            raise self.build_damage_error(name, "its content does not match its digest")
        return data

    def list_packs(self) -> dict[str, ObjectInfo]:
        """Return all packs in the repository by digest."""
        packs = {}
        for info in self.objects.list_objects(storage.PACKS):
            digest = storage.parse_pack_name(info.name)
            if digest is not None:
                packs[digest] = info
        return packs

    def list_archived_objects(self) -> set[str]:
        """Return the names of the packs and page tables in an archive storage class, even if they are thawed."""
        return self.objects.list_archived_objects(storage.PACKS) | self.objects.list_archived_objects(storage.TABLES)

    def list_pack_sizes(self) -> dict[str, int]:
        """Return the size in bytes of each pack in the repository, by digest."""
        return {pack: info.size for pack, info in self.list_packs().items()}

    def read_pack_index(self, pack: str, size: int) -> list[PackEntry]:
        """Return the index at the end of a pack. The segments themselves are not checked.

        Raises:
            DamagedObject: the index is damaged, or the pack is missing.
        """
        name = storage.format_pack_name(pack)
        # Until it has the whole index, the parser returns how many bytes it needs from the end of the pack.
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
        """Reload the keys if they were rotated. Processes that keep a repository open for a long time must call this.

        Raises:
            RepositoryKeyRequired: the key of this process no longer opens the repository.
        """
        if self.encrypted:
            self.encrypted.reload_rotated_keys()

    def record_key_use(self, now_ms: int) -> None:
        """Record that this process's key decrypted a snapshot successfully, if the repository is encrypted."""
        if self.encrypted and not self.encrypted.keyring.read_only:
            from quiesce_core.repository.keys.keys import record_key_test

            record_key_test(self.encrypted.inner, self.encrypted.keyring.slot, now_ms)

    def build_damage_error(self, name: str, detail: object) -> DamagedObject:
        """Return a DamagedObject error that identifies the object by its name in the storage."""
        return DamagedObject(object=self.objects.to_stored_name(name), repository=self.location, detail=detail)


def _share_packs(manifest: Manifest, shared_packs: dict[PackSummary, PackSummary], cache: _ManifestCache) -> None:
    """Intern a manifest's pack summaries in `shared_packs`, which is seeded from `cache` on first use.

    Snapshots share most of their packs. Without interning, 720 snapshots of a terabyte would take 4 GB of memory.
    """
    if not shared_packs:
        cached = [other for other in list(cache.values()) if other is not None]
        shared_packs.update((pack, pack) for pack in _collect_packs(cached))
    manifest.packs[:] = map(shared_packs.setdefault, manifest.packs, manifest.packs, strict=True)


def _collect_packs(manifests: Iterable[SnapshotContent]) -> set[PackSummary]:
    packs: set[PackSummary] = set()
    for manifest in manifests:
        packs.update(manifest.packs)
    return packs


def list_objects_of_snapshots(
    manifests: Collection[SnapshotContent],
) -> dict[str, TableSummary | UserTableSummary | PackSummary]:
    """Return the union of `list_snapshot_objects` for many snapshots, much faster than calling it for each one."""
    objects: dict[str, TableSummary | UserTableSummary | PackSummary] = {}
    for manifest in manifests:
        objects.update(list_snapshot_tables(manifest))
    for pack in sorted(_collect_packs(manifests), key=lambda pack: (pack.digest, pack.size)):
        objects[storage.format_pack_name(pack.digest)] = pack
    return objects


def list_snapshot_objects(manifest: SnapshotContent) -> dict[str, TableSummary | UserTableSummary | PackSummary]:
    """Return the tables and packs that a snapshot needs, by object name."""
    return {
        **list_snapshot_tables(manifest),
        **{storage.format_pack_name(pack.digest): pack for pack in manifest.packs},
    }


def list_snapshot_tables(manifest: SnapshotContent) -> dict[str, TableSummary | UserTableSummary]:
    """Return a snapshot's page table, and its user table if it has one, by object name."""
    tables: dict[str, TableSummary | UserTableSummary] = {
        storage.format_table_name(manifest.table.digest): manifest.table
    }
    if manifest.user_table is not None:
        tables[get_user_table_name(manifest.user_table)] = manifest.user_table
    return tables


def get_user_table_name(summary: UserTableSummary) -> str:
    """Return the name of the object that a manifest's entry refers to."""
    return storage.format_user_table_name(summary.digest, has_accounts_key=bool(summary.key_id))


@ignore_read_guard()
def publish_snapshot(
    repository: Repository, manifest: Manifest, now_ms: int, on_locked: Callable[[], None] = lambda: None
) -> None:
    """Make a snapshot visible by writing its manifest. See `Repository.publish_manifest` for the errors.

    Until the manifest exists, a concurrent garbage collection may delete objects that it references. The steps are:

    1. Write a claim, which is a temporary marker that tells garbage collection to keep these objects.
    2. Check that all of them are still usable, and lock them if the repository uses object lock.
    3. Write the manifest, without overwriting anything.
    4. If the claim has disappeared in the meantime, repeat the check, and delete the manifest if it fails.
    """
    objects = repository.objects
    snapshot_id = manifest.snapshot_id
    object_names = list(list_snapshot_objects(manifest))
    name = storage.format_manifest_name(snapshot_id)
    data = encode_manifest(manifest)

    def build_gone_error(object_name: str) -> Exception:
        return SnapshotObjectGone(snapshot_id=snapshot_id, object=object_name, repository=repository.location)

    claims = markers.open_claims(objects)
    claim_name = claims.add(snapshot_id, markers.Claim(snapshot_id, markers.describe_process(), now_ms, object_names))
    try:
        unusable_name = find_unusable_object(repository, manifest)
        if unusable_name is not None:
            raise build_gone_error(unusable_name)
        if repository.locking is not None:
            _lock_snapshot_objects(repository, repository.locking, manifest, now_ms, on_locked)

        # An identical manifest is not a conflict: it means that this call is a retry.
        stored_data = data if objects.put_if_absent(name, data) else objects.get(name)
        if stored_data != data:
            # A withdrawal is a placeholder stored under the manifest's name, so that an abandoned backup attempt
            # cannot publish late.
            if is_withdrawal(stored_data):
                raise LeaseLost(epoch=manifest.log_position.epoch)
            raise SnapshotExists(snapshot_id=snapshot_id, repository=repository.location)

        if claims.read(claim_name) is None:
            # This process was suspended for so long that its claim was removed as abandoned, so check again.
            unusable_name = find_unusable_object(repository, manifest)
            if unusable_name is not None:
                objects.delete(name)
                raise build_gone_error(unusable_name)
        # A manifest's lock must not outlast the locks of its objects, because a renewal takes it as proof of them.
        repository.lock_manifest(snapshot_id, max(now_ms, manifest.ended_ms))
    finally:
        claims.remove(claim_name)
    # The manifest now protects the objects from garbage collection, so the backup's writer markers can go.
    markers.open_writers(objects).remove_all(snapshot_id)


def find_unusable_object(repository: Repository, manifest: SnapshotContent) -> str | None:
    """Return the name of one of a snapshot's objects that is missing, damaged or about to be deleted, or None."""
    # Read the sweeps first. If a sweep is already gone, the objects that it removed are found missing below.
    unusable_names = markers.find_unusable_objects(repository.objects)
    return min(ObjectListing(repository, unusable_names).find_missing(manifest), default=None)


class ObjectListing:
    """A listing of the packs and tables in a repository, for the cheapest kind of check (see `Depth.LISTING`).

    Create it after reading the manifests, or the objects of a snapshot published in between would appear to be
    missing. `unusable_names` are treated as missing, and default to the objects that are marked as damaged.
    """

    def __init__(self, repository: Repository, unusable_names: Collection[str] | None = None) -> None:
        objects = repository.objects
        self.unusable_names = markers.read_damaged_objects(objects) if unusable_names is None else unusable_names
        infos = (info for folder in (storage.PACKS, storage.TABLES) for info in objects.list_objects(folder))
        self.sizes = {info.name: info.size for info in infos}
        self._intact_packs: set[PackSummary] = set()

    def find_missing(self, snapshot: SnapshotContent) -> set[str]:
        """Return the objects of a snapshot that are missing, are unusable, or have the wrong size."""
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
        """Return whether all objects of a snapshot are present and usable."""
        return not self.find_missing(snapshot)


def compute_lock_end_ms(snapshot_ms: int, days: int) -> int:
    """Return when a snapshot's object locks expire: after `days`, rounded up to a multiple of a quarter of `days`.

    Rounding gives successive snapshots the same expiry, so that only the first of them has to extend the locks on
    the objects that they share. With 28 days, for example, those locks are renewed weekly.
    """
    period_ms = compute_lock_period_ms(days)
    quarter_ms = period_ms // 4
    earliest_end_ms = snapshot_ms + period_ms
    return -(-earliest_end_ms // quarter_ms) * quarter_ms


def _lock_snapshot_objects(
    repository: Repository, locking: ObjectLockSettings, manifest: Manifest, now_ms: int, on_locked: Callable[[], None]
) -> None:
    """Lock all objects that a snapshot needs, except for its manifest.

    Raises:
        RepositoryUnusable: an object could not be locked.
        SnapshotObjectGone: a reused pack was overwritten with other content.
    """
    until_ms = compute_lock_end_ms(max(now_ms, manifest.ended_ms), locking.days)
    names = {*list_snapshot_objects(manifest), *list_format_and_key_objects(repository)}
    base = _read_base(repository, manifest)
    if base is not None:
        reused_packs = set(base.packs).intersection(manifest.packs)
        rewritten_packs = _find_rewritten_packs(repository, base, reused_packs)
        _verify_rewritten_packs(repository, manifest, rewritten_packs, now_ms)
        # A rewritten pack may not be locked yet.
        if read_snapshot_lock_end_ms(locking, base) >= until_ms:
            names -= {storage.format_pack_name(pack.digest) for pack in reused_packs - rewritten_packs}
    locking.lock(map(repository.objects.to_stored_name, sorted(names)), until_ms, on_locked)


def list_format_and_key_objects(repository: Repository) -> Iterable[str]:
    """Return the objects without which no snapshot can be read: the format file, and the keys."""
    keys = (info.name for info in repository.objects.list_objects(storage.KEYS))
    return [storage.FORMAT, *(name for name in keys if name.endswith(".json"))]


def read_snapshot_lock_end_ms(locking: ObjectLockSettings, manifest: Manifest) -> int:
    """Return until when a snapshot's publication or its last renewal has locked it, in Unix milliseconds.

    Both lock the manifest last, so its lock stands for all objects of the snapshot. If that lock cannot be read, for
    example because the snapshot has just been deleted, assume that it was never renewed.
    """
    first_end_ms = compute_lock_end_ms(manifest.ended_ms, locking.days)
    try:
        renewed_end_ms = locking.open_versions().read_lock_end_ms(storage.format_manifest_name(manifest.snapshot_id))
    except RepositoryUnreachable:
        raise
    except RepositoryUnusable:
        return first_end_ms
    return max(first_end_ms, renewed_end_ms)


def _read_base(repository: Repository, manifest: Manifest) -> Manifest | None:
    try:
        return repository.read_manifest(manifest.base or "")
    except UnknownSnapshot, DamagedObject:
        return None


def _find_rewritten_packs(repository: Repository, base: Manifest, packs: set[PackSummary]) -> set[PackSummary]:
    """Return the packs that a repair or an intruder wrote after `base` was published, by the storage's clock."""
    base_name = storage.format_manifest_name(base.snapshot_id)
    manifest_infos = repository.objects.list_objects(storage.SNAPSHOTS)
    published_ms = next((info.modified_ms for info in manifest_infos if info.name == base_name), 0)
    newer_digests = {digest for digest, info in repository.list_packs().items() if info.modified_ms > published_ms}
    return {pack for pack in packs if pack.digest in newer_digests}


def _verify_rewritten_packs(repository: Repository, manifest: Manifest, packs: set[PackSummary], now_ms: int) -> None:
    """Raise SnapshotObjectGone if a pack has lost its content, so that an intruder's version is never locked."""
    damaged_names = set()
    for pack in packs:
        name = storage.format_pack_name(pack.digest)
        try:
            repository.get_verified(name, pack.digest, pack.size)
        except DamagedObject:
            damaged_names.add(name)
    if damaged_names:
        # The next attempt then uploads the data again.
        markers.add_damaged_objects(repository.objects, damaged_names, now_ms)
        raise SnapshotObjectGone(
            snapshot_id=manifest.snapshot_id, object=min(damaged_names), repository=repository.location
        )


def rank_snapshot_by_age(manifest: Manifest) -> tuple[int, int, int, str]:
    """Return the key that sorts snapshots oldest first."""
    return manifest.started_ms, manifest.log_position.term, manifest.log_position.index, manifest.snapshot_id


def _rank_manifest_by_age(info: ObjectInfo) -> tuple[str, int, str]:
    """Order manifests by id. Ids from the same second differ only in a random part, so use the file's time there."""
    snapshot_id = storage.parse_manifest_name(info.name) or ""
    time_part = snapshot_id.rpartition("-")[0] if is_generated_snapshot_id(snapshot_id) else info.name
    return time_part, info.modified_ms, info.name
