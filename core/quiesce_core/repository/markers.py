"""Markers: small JSON objects with a checksum, through which the processes that share a repository coordinate.

A repository has no mutual exclusion, and any process may crash or be suspended. Conflicting actions therefore
follow the rule "announce, then check": each process first writes a marker for its own action, and then reads the
markers of the others. At least one of them sees the conflict, regardless of their clocks.

A marker is written once by its owner and never modified. `by` identifies the owner, and times are Unix
milliseconds. docs/formats/repository.md describes the formats and the protocol.
"""

import contextlib
import os
from collections.abc import Collection, Iterator
from dataclasses import dataclass

import msgspec

from quiesce.errors import DamagedObject
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.storage import ObjectStore
from quiesce_core.snapshot.containers import MalformedObject, seal_json, unseal_json_as

_SUFFIX = ".json"


class PinnedLoss(msgspec.Struct, frozen=True):
    """A database had `records` records, and a policy's snapshot at this log index showed that many of them are lost."""

    policy: str
    database: str
    records: int
    timeline_id: str
    log_index: int


class Baseline(msgspec.Struct, frozen=True):
    """The loss for which `snapshot_id` was pinned is closed. Snapshots before this log index are no longer compared."""

    database: str
    snapshot_id: str
    timeline_id: str
    log_index: int


class Pin(msgspec.Struct, frozen=True):
    """Protects a snapshot from removal.

    If `until_ms` is None, a user set the pin, and it remains until a user removes it. Otherwise it belongs to a
    reader, such as a restore or a check, and expires automatically. `loss` is set if a coordinator pinned the last
    good snapshot before a loss of records. Such a pin counts as a user's pin.
    """

    snapshot_id: str
    reason: str
    by: str
    at_ms: int
    until_ms: int | None = None
    loss: PinnedLoss | None = None


class WriterMarker(msgspec.Struct, frozen=True):
    """A snapshot is being written. `seen` is the number of the garbage list that the writer read before it began.

    For a backup, `snapshot_id` holds the job id, because each attempt of the job uses a different snapshot id.
    """

    snapshot_id: str
    by: str
    at_ms: int
    until_ms: int
    seen: int


class Claim(msgspec.Struct, frozen=True):
    """A manifest that refers to these objects is about to be published."""

    snapshot_id: str
    by: str
    at_ms: int
    objects: list[str]


class DeletionMarker(msgspec.Struct, frozen=True):
    """A snapshot is about to be deleted (a delete intent), or was deliberately deleted (a tombstone)."""

    snapshot_id: str
    by: str
    at_ms: int


class Sweep(msgspec.Struct, frozen=True):
    """These objects are about to be removed, unless a manifest or a claim refers to them."""

    by: str
    at_ms: int
    objects: list[str]


class DamageMarker(msgspec.Struct, frozen=True):
    """A check or a backup found these objects damaged or missing. New snapshots must not use them."""

    by: str
    at_ms: int
    objects: list[str]


class ArchiveStart(msgspec.Struct, frozen=True):
    """An archive begins with this group of change files. The groups before it are deleted, or about to be."""

    group: int
    by: str
    at_ms: int


class MembersMarker(msgspec.Struct, frozen=True):
    """A cluster with a single initial member has gained members at these client addresses."""

    addresses: list[str]
    by: str
    at_ms: int


@dataclass(frozen=True, slots=True)
class StoredMarker[Marker: msgspec.Struct]:
    """A marker with its object name and its subject, such as a snapshot id."""

    name: str
    subject: str
    value: Marker


class MarkerStore[Marker: msgspec.Struct]:
    """Reads and writes the markers of one kind, which are stored as `<prefix>/<subject>.<random>.json`."""

    def __init__(self, objects: ObjectStore, marker_type: type[Marker], prefix: str) -> None:
        self._objects = objects
        self._marker_type = marker_type
        self._prefix = prefix

    def add(self, subject: str, marker: Marker) -> str:
        """Durably write a marker under a unique name, and return the name."""
        name = f"{self._prefix}/{subject}.{os.urandom(8).hex()}{_SUFFIX}"
        self._objects.put_if_absent(name, seal_json(marker))
        return name

    def add_removable(self, subject: str, marker: Marker) -> str:
        """Like `add`, for a marker that announces a deletion which is retried until it succeeds.

        If the storage refuses all deletions, every attempt would leave another marker for other processes to read.
        So if an earlier marker still exists, first write and delete a probe with a fixed name, and fail if that fails.
        """
        if self.list_names(subject):
            probe_name = f"{self._prefix}/{subject}.probe{_SUFFIX}"
            self._objects.put_if_absent(probe_name, seal_json(marker))
            self.remove(probe_name)
        return self.add(subject, marker)

    def replace(self, subject: str, marker: Marker) -> None:
        """Write a marker, and then remove the earlier markers with the same subject."""
        old_names = self.list_names(subject)
        self.add(subject, marker)
        for name, _ in old_names:
            self.remove(name)

    def list_names(self, subject: str = "") -> list[tuple[str, str]]:
        """Return (name, subject) for all markers, or only for `subject`, without reading their contents."""
        names = []
        for info in self._objects.list_objects(self._prefix):
            marker_subject = info.name.removeprefix(f"{self._prefix}/").partition(".")[0]
            if info.name.endswith(_SUFFIX) and subject in ("", marker_subject):
                names.append((info.name, marker_subject))
        return names

    def read_all(self, subject: str = "") -> list[StoredMarker[Marker]]:
        """Return all markers, or only the markers for `subject`.

        Raises:
            DamagedObject: a marker cannot be read, so its meaning is unknown.
        """
        stored_markers = []
        for name, marker_subject in self.list_names(subject):
            marker = self.read(name)
            if marker is not None:
                stored_markers.append(StoredMarker(name, marker_subject, marker))
        return stored_markers

    def read_intact(self, subject: str = "") -> list[StoredMarker[Marker]]:
        """Like `read_all`, but skip the markers that cannot be read."""
        stored_markers = []
        for name, marker_subject in self.list_names(subject):
            with contextlib.suppress(DamagedObject):
                if (marker := self.read(name)) is not None:
                    stored_markers.append(StoredMarker(name, marker_subject, marker))
        return stored_markers

    def iter_oldest_first(self) -> Iterator[tuple[str, Marker]]:
        """Yield (name, marker) in order of the storage's modification time, reading each marker lazily.

        Raises:
            DamagedObject: a marker cannot be read.
        """
        for info in sorted(self._objects.list_objects(self._prefix), key=lambda info: info.modified_ms):
            if info.name.endswith(_SUFFIX) and (marker := self.read(info.name)) is not None:
                yield info.name, marker

    def read(self, name: str) -> Marker | None:
        """Return a marker, or None if it has been removed.

        Raises:
            DamagedObject: the marker cannot be read.
        """
        try:
            return unseal_json_as(self._marker_type, self._objects.get(name))
        except FileNotFoundError:
            return None
        except MalformedObject as error:
            raise DamagedObject(object=name, repository=self._objects.location, detail=error) from error

    def exists(self, name: str) -> bool:
        """Return whether a marker still exists, without reading it."""
        try:
            self._objects.get_size(name)
        except FileNotFoundError:
            return False
        return True

    def remove(self, name: str) -> None:
        """Remove a marker, if it still exists."""
        self._objects.delete(name)

    def remove_all(self, subject: str) -> None:
        """Remove all markers for a subject."""
        for name, _ in self.list_names(subject):
            self.remove(name)


def open_pins(objects: ObjectStore) -> MarkerStore[Pin]:
    """Return the pins of a repository."""
    return MarkerStore(objects, Pin, storage.PINS)


def open_baselines(objects: ObjectStore) -> MarkerStore[Baseline]:
    """Return the markers for closed losses of records. Their subject is the name of the policy."""
    return MarkerStore(objects, Baseline, storage.BASELINES)


def read_baselines(objects: ObjectStore, policy: str) -> list[Baseline]:
    """Return a policy's baselines. Unreadable markers are ignored, which at worst reports a loss again."""
    return [marker.value for marker in open_baselines(objects).read_intact(policy)]


def open_writers(objects: ObjectStore) -> MarkerStore[WriterMarker]:
    """Return the markers of running backups and copies."""
    return MarkerStore(objects, WriterMarker, storage.WRITERS)


def open_claims(objects: ObjectStore) -> MarkerStore[Claim]:
    """Return the claims of manifests that are about to be published."""
    return MarkerStore(objects, Claim, storage.CLAIMS)


def open_delete_intents(objects: ObjectStore) -> MarkerStore[DeletionMarker]:
    """Return the markers for snapshots that are about to be deleted."""
    return MarkerStore(objects, DeletionMarker, storage.DELETE_INTENTS)


def open_tombstones(objects: ObjectStore) -> MarkerStore[DeletionMarker]:
    """Return the markers for deleted snapshots. A snapshot that disappears without a tombstone is considered lost."""
    return MarkerStore(objects, DeletionMarker, storage.TOMBSTONES)


def find_deleted_snapshots(objects: ObjectStore, snapshot_ids: Collection[str]) -> set[str]:
    """Return which of these snapshots Quiesce has deleted.

    The tombstones are read and not just listed, because an attacker can create an object with the right name even
    in an encrypted repository.
    """
    tombstones = open_tombstones(objects)
    deleted_ids = set[str]()
    for name, snapshot_id in tombstones.list_names():
        with contextlib.suppress(DamagedObject):
            if snapshot_id in snapshot_ids and tombstones.read(name) is not None:
                deleted_ids.add(snapshot_id)
    return deleted_ids


def open_archive_starts(objects: ObjectStore, folder: str) -> MarkerStore[ArchiveStart]:
    """Return the markers that record where the archive in `folder` starts. The highest group takes precedence."""
    return MarkerStore(objects, ArchiveStart, f"{storage.ARCHIVE_STARTS}/{folder}")


def open_sweeps(objects: ObjectStore) -> MarkerStore[Sweep]:
    """Return the markers for objects that garbage collection is about to delete."""
    return MarkerStore(objects, Sweep, storage.SWEEPS)


def find_unusable_objects(objects: ObjectStore) -> set[str]:
    """Return the objects that a new snapshot must not use: they are about to be removed, or damaged.

    Raises:
        DamagedObject: a sweep marker cannot be read.
    """
    swept_names = {name for sweep in open_sweeps(objects).read_all() for name in sweep.value.objects}
    return swept_names | read_damaged_objects(objects)


def read_damaged_objects(objects: ObjectStore) -> set[str]:
    """Return the objects that are marked as damaged. Unreadable markers are ignored."""
    store = MarkerStore(objects, DamageMarker, storage.DAMAGED)
    return {name for marker in store.read_intact() for name in marker.value.objects}


def add_damaged_objects(objects: ObjectStore, damaged_names: set[str], now_ms: int) -> None:
    """Mark objects as damaged. This never removes a marker, because a node may not have permission to delete."""
    if not damaged_names:
        return
    new_names = damaged_names - read_damaged_objects(objects)
    if new_names:
        marker = DamageMarker(describe_process(), now_ms, sorted(new_names))
        MarkerStore(objects, DamageMarker, storage.DAMAGED).add("damage", marker)


def update_damaged_objects(
    objects: ObjectStore, damaged_names: Collection[str], intact_names: Collection[str], now_ms: int
) -> None:
    """Record that `damaged_names` are damaged, and that `intact_names` are intact or no longer needed."""
    store = MarkerStore(objects, DamageMarker, storage.DAMAGED)
    # List the markers to remove before reading their contents, so that a concurrently written marker is not lost.
    old_markers = store.list_names()
    old_damaged = read_damaged_objects(objects)
    new_damaged = old_damaged.union(damaged_names).difference(intact_names)
    if new_damaged == old_damaged:
        return
    if new_damaged:
        store.add("damage", DamageMarker(describe_process(), now_ms, sorted(new_damaged)))
    for name, _ in old_markers:
        store.remove(name)


def read_member_addresses(objects: ObjectStore, cluster_name: str) -> set[str]:
    """Return the addresses of all nodes that were ever added to a cluster with a single initial member.

    Raises:
        DamagedObject: there are markers, but none can be read.
    """
    store = MarkerStore(objects, MembersMarker, storage.MEMBERS)
    # An encrypted repository cannot read a marker that was written before its creation.
    markers = store.read_intact(cluster_name) or store.read_all(cluster_name)
    return {address for marker in markers for address in marker.value.addresses}


def add_member_addresses(objects: ObjectStore, cluster_name: str, addresses: set[str], now_ms: int) -> None:
    """Record the addresses of added nodes. This never removes a marker, because a node may not be allowed to delete."""
    store = MarkerStore(objects, MembersMarker, storage.MEMBERS)
    known_addresses = {address for marker in store.read_intact(cluster_name) for address in marker.value.addresses}
    if not addresses <= known_addresses:
        store.add(cluster_name, MembersMarker(sorted(addresses), describe_process(), now_ms))


def describe_process() -> str:
    """Describe this process for the `by` field of its markers. The description is informational only."""
    return f"process {os.getpid()} on {os.uname().nodename}"
