"""A repository: stored snapshots, which can be used without a cluster.

A manifest is published last, if all objects that it names exist and will stay. A writer first writes its claim and then
reads the sweeps. A collector first writes its sweep and then reads the claims and manifests. So at least one of the two
sees the other, even if one of them stands still for any time in between.
"""

from __future__ import annotations

import contextlib
import os
import re
import uuid
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from quiesce.errors import (
    DamagedObject,
    LeaseLost,
    RepositoryUnusable,
    SnapshotExists,
    SnapshotObjectGone,
    UnknownSnapshot,
)
from quiesce.paths import Bucket, repository_place
from quiesce.repository import notes, storage
from quiesce.repository.protection import (
    ANY_PROTECTION,
    Protection,
    check_creatable,
    check_protection,
    missing_repository,
)
from quiesce.repository.storage import DirectoryStore, ObjectInfo, ObjectStore
from quiesce.snapshot.containers import MalformedObject, PackEntry, digest, pack_index, seal, unseal
from quiesce.snapshot.history import find_latest, select_cluster
from quiesce.snapshot.manifest import (
    LATEST,
    Manifest,
    decode_manifest,
    encode_manifest,
    encode_withdrawal,
    is_snapshot_id,
    is_withdrawal,
)
from quiesce.snapshot.pages import PageTable, decode_table, encode_table
from quiesce.text import clock_ms

if TYPE_CHECKING:
    from quiesce.repository.encrypted import EncryptedStore

# Manifests are read in parallel, because a request to a bucket takes some 20 ms.
_READ_AHEAD = 8
# Manifests by the name and the version of their object. None: the object is no snapshot.
_Known = dict[tuple[str, str], Manifest | None]
# The manifests of the last listing, by repository. Otherwise a daemon would download all manifests
# again for each backup. Only buckets are cached, because only their objects have versions.
_KNOWN: dict[tuple[str, Protection], _Known] = {}
# The length of a nonce. With a nonce, an object with the same content gets another name.
NONCE_BYTES = 16
# The encryption that version 2 of the format has.
ENCRYPTION = "aes-256-gcm"
# A lock cannot be undone, so a typing error must not lock objects for a century.
MAX_LOCK_DAYS = 3_650
_REPOSITORY_ID = re.compile(r"[A-Za-z0-9_-]{1,128}")


class Locking(NamedTuple):
    """The locks of a repository: the bucket, and for how many days after a snapshot its objects are locked."""

    bucket: Bucket
    days: int


def open_repository(
    address: str | Path,
    *,
    create: bool = False,
    expected: Protection = ANY_PROTECTION,
    key: str = "",
    clients_wait: Callable[[], bool] = lambda: True,
) -> Repository:
    """Open a repository. With `create`, a repository is created if the place is empty.

    Every reader and writer opens repositories here, so the rules of protection.py apply to all of them.

    Args:
        address: an address as users write it, see `quiesce.paths`; or a Path, which is not parsed.
        create: create a plain repository with the expected locks if there is none, and no encryption is required.
        expected: the protection that the repository must have.
        key: a key of the repository, if it is encrypted. The default are those in the file that QUIESCE_KEY_FILE names.
        clients_wait: see `DirectoryStore`.

    Raises:
        RepositoryLocked: the repository is encrypted, and the key is missing or wrong.
        RepositoryNotEncrypted: a key is configured, and the repository is plain.
        RepositoryChanged: it does not have the expected protection.
        UnsupportedAddress: the address names neither a directory nor a place in a bucket.
        RepositoryMissing: there is no repository.
        RepositoryUnusable: its format is unknown, or the storage cannot be read.
        RepositoryFull: there is not enough free space to create one.
        DamagedObject: the format file of the repository was changed.
    """
    place = repository_place(address) if isinstance(address, str) else address.absolute()
    objects = open_store(place, clients_wait)
    try:
        data = objects.get(storage.FORMAT)
    except FileNotFoundError:
        if not create or expected.id:
            # If a mount is missing, a backup would create an empty repository on the wrong disk.
            raise missing_repository(place, expected) from None
        check_creatable(place, expected)
        if expected.lock_days:
            check_lockable(place)
        data = create_format(objects, Protection(uuid.uuid4().hex, lock_days=expected.lock_days))
    found = read_format(objects, data)
    locking = Locking(place, found.lock_days) if found.lock_days and isinstance(place, Bucket) else None
    # A directory locks nothing, even if its files were copied from a locked bucket.
    check_protection(place, found if locking else found._replace(lock_days=0), expected)
    if found.encrypted:
        # Imported here, because the library takes time to load, and a worker should start quickly.
        from quiesce.repository.encrypted import EncryptedStore
        from quiesce.repository.keys import configured_keys, unlock

        ring = unlock(objects, found.id, [key] if key else configured_keys(objects.location))
        return Repository(objects, found.id, EncryptedStore(objects, ring), locking)
    return Repository(objects, found.id, locking=locking)


def check_lockable(place: Path | Bucket) -> None:
    """Check that a storage can lock objects. Raises RepositoryUnusable otherwise."""
    if not isinstance(place, Bucket):
        raise RepositoryUnusable(repository=place, detail="only objects in a bucket can be locked")
    # Imported here, because the library takes time to load.
    from quiesce.repository.versions import BucketVersions

    BucketVersions(place).check_lockable()


def read_format(objects: ObjectStore, data: bytes) -> Protection:
    """Return the content of a format file."""
    try:
        found = unseal(data)
    except MalformedObject as error:
        raise DamagedObject(object=storage.FORMAT, repository=objects.location, detail=error) from error
    version, encryption, days = found.get("version"), found.get("encryption", ""), found.get("lock_days", 0)
    known = encryption in ("", ENCRYPTION) and type(days) is int and 0 <= days <= MAX_LOCK_DAYS
    if found.get("format") != _FORMAT_NAME or not known or version != (2 if encryption or days else 1):
        detail = (
            f"it has format {found.get('format')}, version {version} {encryption}; "
            f"this software knows {_FORMAT_NAME}, versions 1 and 2"
        )
        raise RepositoryUnusable(repository=objects.location, detail=detail)
    if not isinstance(found.get("id"), str) or not _REPOSITORY_ID.fullmatch(found["id"]):
        # An empty id would turn the cluster's expectation into a mere minimum.
        raise DamagedObject(object=storage.FORMAT, repository=objects.location, detail="it has no valid id")
    return Protection(found["id"], bool(encryption), days)


def open_store(place: Path | Bucket, clients_wait: Callable[[], bool] = lambda: True) -> ObjectStore:
    """Return the storage in a directory or in a bucket. `clients_wait`: see `DirectoryStore`."""
    if isinstance(place, Path):
        return DirectoryStore(place, clients_wait)
    # Most processes never use a bucket, and the libraries take time to load.
    if place.as_of:
        from quiesce.repository.versions import PastStore

        return PastStore(place)
    from quiesce.repository.bucket import BucketStore

    return BucketStore(place)


def create_format(objects: ObjectStore, wanted: Protection) -> bytes:
    """Write the format file of a new repository, and return the one that is there now."""
    objects.check_empty()
    options = {"encryption": ENCRYPTION if wanted.encrypted else "", "lock_days": wanted.lock_days}
    used = {key: value for key, value in options.items() if value}
    new = seal({"format": _FORMAT_NAME, "version": 2 if used else 1, **used, "id": wanted.id})
    objects.put_new(storage.FORMAT, new)
    if objects.put_new(storage.FORMAT, new):
        # Some servers ignore the condition. Two writers could then destroy each other's objects.
        detail = "its server overwrites objects instead of refusing to. It must support `If-None-Match: *`"
        raise RepositoryUnusable(repository=objects.location, detail=detail)
    return objects.get(storage.FORMAT)


class Repository:
    """An open repository. Several threads may use it at the same time."""

    def __init__(
        self,
        objects: ObjectStore,
        repository_id: str,
        encrypted: EncryptedStore | None = None,
        locking: Locking | None = None,
    ) -> None:
        self.objects = encrypted or objects
        self.id = repository_id
        self.encrypted = encrypted
        self.locking = locking
        self.protection = Protection(repository_id, encrypted is not None, locking.days if locking else 0)

    @property
    def location(self) -> str:
        """The location of the repository, as messages show it to users."""
        return self.objects.location

    def list_snapshots(self, on_damage: Callable[[DamagedObject], None] | None = None) -> list[Manifest]:
        """Return the manifests of all snapshots, the oldest first.

        Raises:
            DamagedObject: a manifest is damaged. If `on_damage` is given, it gets the error, and the list continues.
        """
        manifests = list(self.newest_first(on_damage))
        return sorted(manifests, key=lambda m: (m.started_ms, m.log_position.term, m.log_position.index, m.snapshot_id))

    def snapshot_ids(self) -> set[str]:
        """Return the ids of all snapshots, without reading their manifests."""
        names = (info.name for info in self.objects.list_objects(storage.SNAPSHOTS))
        return set(filter(None, map(storage.snapshot_of, names)))

    def newest_first(self, on_damage: Callable[[DamagedObject], None] | None = None) -> Iterator[Manifest]:
        """Yield the manifests by descending snapshot id: ids begin with the time. They are read as they are needed.

        Raises:
            DamagedObject: as in `list_snapshots`.
        """
        listed = [info for info in self.objects.list_objects(storage.SNAPSHOTS) if storage.snapshot_of(info.name)]
        listed.sort(key=lambda info: info.name, reverse=True)
        before, now = _KNOWN.get((self.location, self.protection), {}), {}
        # Snapshots share most of their packs. With separate objects, a thousand snapshots would take a gigabyte.
        packs = {pack: pack for manifest in before.values() if manifest is not None for pack in manifest.packs}
        with ThreadPoolExecutor(_READ_AHEAD, thread_name_prefix="manifests") as pool:
            # Only objects in buckets have a version. Files are read faster without threads.
            read_all = pool.map if listed and listed[0].version else map
            for start in range(0, len(listed), _READ_AHEAD):
                some = listed[start : start + _READ_AHEAD]
                for info, found in zip(some, read_all(partial(self._read_listed, before), some), strict=True):
                    if isinstance(found, DamagedObject):
                        if on_damage is None:
                            raise found
                        on_damage(found)
                        continue
                    if info.version:
                        now[info.name, info.version] = found
                    if found is not None:
                        found.packs[:] = [packs.setdefault(pack, pack) for pack in found.packs]
                        yield found
        _KNOWN[self.location, self.protection] = now

    def _read_listed(self, known: _Known, info: ObjectInfo) -> Manifest | DamagedObject | None:
        """Return the manifest in a listed object, the error if it is damaged, or None if there is no snapshot."""
        if (info.name, info.version) in known:
            return known[info.name, info.version]
        try:
            return self.read_manifest(storage.snapshot_of(info.name) or "")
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
        name = storage.manifest(snapshot_id)
        try:
            data = self.objects.get(name)
        except FileNotFoundError:
            raise UnknownSnapshot(snapshot_id=snapshot_id, repository=self.location) from None
        try:
            manifest = decode_manifest(data)
        except MalformedObject as error:
            if is_withdrawal(data):
                raise UnknownSnapshot(snapshot_id=snapshot_id, repository=self.location) from None
            raise self.damaged(name, error) from error
        if manifest.snapshot_id != snapshot_id:
            raise self.damaged(name, f"it is the manifest of snapshot {manifest.snapshot_id}")
        return manifest, data

    def find(self, snapshot_id: str, cluster_id: str = "") -> Manifest:
        """Return the manifest of a snapshot.

        Args:
            snapshot_id: its id, or `latest` for the newest snapshot that contains all databases of a cluster.
            cluster_id: the name of the snapshot's cluster, its id, or the beginning of that id. If it is empty,
                `latest` requires that all snapshots are of one history.

        Raises:
            UnknownSnapshot: there is no such snapshot.
            SeveralClusters: `latest` is ambiguous, because there are snapshots of several histories.
            DamagedObject: the manifest is damaged. With `latest`, any manifest is, because it might be the newest one.
        """
        if snapshot_id == LATEST:
            return find_latest(self.list_snapshots(), cluster_id, self.location)
        manifest = self.read_manifest(snapshot_id)
        if not select_cluster([manifest], cluster_id):
            raise UnknownSnapshot(snapshot_id=f"{snapshot_id} of cluster {cluster_id}", repository=self.location)
        return manifest

    def publish_manifest(self, manifest: Manifest) -> None:
        """Publish a snapshot atomically. The repository must already contain all objects that the manifest names.

        It is no error to publish the same manifest twice, because the answer to the first call may have been lost.

        Raises:
            SnapshotExists: another snapshot has this id.
            LeaseLost: another coordinator has taken the job over, and has withdrawn the snapshot.
            SnapshotObjectGone: an object that the manifest names is missing, or about to be removed.
            RepositoryFull: there is not enough free space.
            RepositoryUnusable: the manifest could not be written.
        """
        publish(self, manifest, clock_ms())

    def withdraw(self, snapshot_id: str, why: str) -> bool:
        """Ensure that this snapshot can never be published. Return False if it is already published.

        Raises:
            RepositoryFull: there is not enough free space.
            RepositoryUnusable: the withdrawal could not be written.
        """
        name = storage.manifest(snapshot_id)
        if self.objects.put_new(name, encode_withdrawal(snapshot_id, why)) or is_withdrawal(self.objects.get(name)):
            return True
        # The process that published the snapshot may have died before it locked the manifest.
        self.lock_manifest(snapshot_id)
        return False

    def lock_manifest(self, snapshot_id: str) -> None:
        """Lock a published manifest, if the repository has locks."""
        self._lock(storage.manifest(snapshot_id))

    def _lock(self, name: str) -> None:
        if self.locking is not None:
            from quiesce.repository.versions import lock_object

            lock_object(self.locking, self.objects.stored_name(name), clock_ms())

    def read_table(self, manifest: Manifest) -> PageTable:
        """Return the page table of a snapshot.

        Raises:
            DamagedObject: the page table is missing or was changed.
        """
        name = storage.table(manifest.table.digest)
        data = self.get_digested(name, manifest.table.digest, manifest.table.size)
        try:
            return decode_table(data)
        except MalformedObject as error:
            raise self.damaged(name, error) from error

    def put_table(self, table: PageTable, avoid: Collection[str] = ()) -> tuple[str, int]:
        """Store a page table, and return its digest and length. If its name is in `avoid`, it gets another name.

        Raises:
            RepositoryFull: there is not enough free space.
            RepositoryUnusable: the page table could not be written.
        """
        data = encode_table(table)
        while storage.table(name_digest := digest(data).hex()) in avoid:
            data = encode_table(table, os.urandom(NONCE_BYTES))
        self.put_digested(storage.table(name_digest), data)
        return name_digest, len(data)

    def put_pack(self, data: bytes, data_digest: bytes) -> bool:
        """Store a pack. Return False if it exists and is undamaged. Raises the same errors as `put_table`."""
        return self.put_digested(storage.pack(data_digest.hex()), data)

    def put_digested(self, name: str, data: bytes) -> bool:
        """Store an object whose name is the digest of its content. Return False if it exists and is undamaged."""
        if self.objects.put_new(name, data):
            return True
        # Compare the contents. A damaged copy must not become part of another snapshot.
        with contextlib.suppress(DamagedObject, FileNotFoundError):
            if self.objects.get(name, len(data)) == data:
                return False
        self.objects.replace(name, data)
        return True

    def replace_digested(self, name: str, data: bytes) -> None:
        """Replace a damaged or missing object that snapshots need. Lock it like a new one.

        Raises:
            RepositoryFull, RepositoryUnusable: the object could not be written.
        """
        self.objects.replace(name, data)
        self._lock(name)

    def get_digested(self, name: str, expected_digest: str, size: int) -> bytes:
        """Return a whole object whose digest is known.

        Raises:
            DamagedObject: the object is missing or was changed.
        """
        try:
            data = self.objects.get(name, size)
        except FileNotFoundError:
            raise self.damaged(name, "it is missing") from None
        if len(data) != size:
            raise self.damaged(name, f"it is {len(data)} bytes long, not {size}")
        if digest(data).hex() != expected_digest:
            raise self.damaged(name, "its bytes do not fit its digest")
        return data

    def packs(self) -> dict[str, ObjectInfo]:
        """Return all packs in the repository by their digests."""
        found = ((storage.pack_of(info.name), info) for info in self.objects.list_objects(storage.PACKS))
        return {pack: info for pack, info in found if pack is not None}

    def pack_sizes(self) -> dict[str, int]:
        """Return the lengths in bytes of all packs in the repository, by their digests."""
        return {pack: info.size for pack, info in self.packs().items()}

    def read_pack_index(self, pack: str, size: int) -> list[PackEntry]:
        """Return the index at the end of a pack. The segments themselves are not checked.

        Raises:
            DamagedObject: the index is damaged, or the pack is missing.
        """
        name = storage.pack(pack)
        index: list[PackEntry] | int = 0
        try:
            while isinstance(index, int):
                index = pack_index(size, self.objects.get_range(name, size - index, index))
        except MalformedObject as error:
            raise self.damaged(name, error) from error
        except FileNotFoundError:
            raise self.damaged(name, "it is missing") from None
        return index

    def key_worked(self, now_ms: int) -> None:
        """Record that the key of this process has opened snapshots, if the repository is encrypted."""
        if self.encrypted:
            from quiesce.repository.keys import record_test

            record_test(self.encrypted.inner, self.encrypted.ring.slot, now_ms)

    def damaged(self, name: str, detail: object) -> DamagedObject:
        """Return the error for an object of this repository."""
        return DamagedObject(object=self.objects.stored_name(name), repository=self.location, detail=detail)


def objects_of(manifest: Manifest) -> list[str]:
    """Return the names of all objects that a snapshot needs, without its manifest."""
    return [storage.table(manifest.table.digest), *(storage.pack(pack.digest) for pack in manifest.packs)]


def publish(repository: Repository, manifest: Manifest, now_ms: int) -> None:
    """Publish a snapshot atomically. `Repository.publish_manifest` describes the errors."""
    objects, named = repository.objects, objects_of(manifest)
    name, data = storage.manifest(manifest.snapshot_id), encode_manifest(manifest)
    # The beginning of this file explains the claim.
    claims, writers = notes.claims(objects), notes.writers(objects)
    claim = claims.add(manifest.snapshot_id, notes.Claim(manifest.snapshot_id, notes.who(), now_ms, named))
    try:
        gone = first_gone(repository, manifest)
        if gone is None:
            if repository.locking is not None:
                from quiesce.repository.versions import lock_objects

                lock_objects(repository, repository.locking, manifest, now_ms)
            if not objects.put_new(name, data) and (found := objects.get(name)) != data:
                if is_withdrawal(found):
                    raise LeaseLost(epoch=manifest.log_position.epoch)
                raise SnapshotExists(snapshot_id=manifest.snapshot_id, repository=repository.location)
            if claims.read(claim) is None and (gone := first_gone(repository, manifest)) is not None:
                # This process stood still for so long that its claim was removed as abandoned. It published too late.
                objects.delete(name)
        if gone is not None:
            raise SnapshotObjectGone(snapshot_id=manifest.snapshot_id, object=gone, repository=repository.location)
        repository.lock_manifest(manifest.snapshot_id)
    finally:
        claims.remove(claim)
    for writer, _ in writers.names(manifest.snapshot_id):
        writers.remove(writer)


def first_gone(repository: Repository, manifest: Manifest) -> str | None:
    """Return an object of a snapshot that is missing, damaged or about to be removed; None if all objects stay."""
    # Read the sweeps first. If a sweep is already gone, the objects that it removed are found missing below.
    unusable = notes.unusable(repository.objects)
    for name in objects_of(manifest):
        if name in unusable:
            return name
    return first_missing(repository, manifest, repository.pack_sizes())


def first_missing(repository: Repository, manifest: Manifest, sizes: dict[str, int]) -> str | None:
    """Return an object of a snapshot that is missing or has a wrong length. `sizes` are the lengths of all packs."""
    table = storage.table(manifest.table.digest)
    try:
        if repository.objects.size(table) != manifest.table.size:
            return table
    except FileNotFoundError:
        return table
    return next((storage.pack(p.digest) for p in manifest.packs if sizes.get(p.digest) != p.size), None)


_FORMAT_NAME = "quiesce-repository"
