"""Notes: small sealed objects by which the processes that use a repository coordinate their work.

Each note is written once, by its owner. docs/formats/repository.md, "Who works at the same time", describes the formats
and the rules.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Generic, TypeVar

import msgspec

from quiesce.errors import DamagedObject
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.storage import ObjectStore
from quiesce_core.snapshot.containers import MalformedObject, seal_json, unseal_json_as

_SUFFIX = ".json"


class Pin(msgspec.Struct, frozen=True):
    """Protects a snapshot from removal.

    With `until_ms` None, a user has set the pin, and it holds until a user removes it. Other pins belong to a restore
    or a check, and end by themselves.
    """

    snapshot_id: str
    reason: str
    by: str
    at_ms: int
    until_ms: int | None = None


class WriterMarker(msgspec.Struct, frozen=True):
    """A snapshot is being written. `seen` is the number of the garbage list that the writer read before it began.

    For a backup, `snapshot_id` is the id of the job, because each attempt of the job has another snapshot id.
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
    """The manifest of a snapshot is about to be removed."""

    snapshot_id: str
    by: str
    at_ms: int


class Sweep(msgspec.Struct, frozen=True):
    """These objects are about to be removed, unless a manifest or a claim refers to them."""

    by: str
    at_ms: int
    objects: list[str]


class DamageNote(msgspec.Struct, frozen=True):
    """A check or a backup has found these objects damaged or missing. New snapshots must not use them."""

    by: str
    at_ms: int
    objects: list[str]


class ArchiveStart(msgspec.Struct, frozen=True):
    """An archive begins with this group of change files. The groups before it are deleted, or about to be."""

    group: int
    by: str
    at_ms: int


Marker = TypeVar("Marker", bound=msgspec.Struct)


@dataclass(frozen=True, slots=True)
class StoredMarker(Generic[Marker]):
    """A note with the name of its object and its subject, such as a snapshot id."""

    name: str
    subject: str
    value: Marker


class MarkerStore(Generic[Marker]):
    """The notes of one kind. Their objects are below `prefix`."""

    def __init__(self, objects: ObjectStore, marker_type: type[Marker], prefix: str) -> None:
        self._objects = objects
        self._marker_type = marker_type
        self._prefix = prefix

    def add(self, subject: str, marker: Marker) -> str:
        """Write a note durably under a unique name, and return the name."""
        name = f"{self._prefix}/{subject}.{os.urandom(8).hex()}{_SUFFIX}"
        self._objects.put_if_absent(name, seal_json(marker))
        return name

    def add_removable(self, subject: str, marker: Marker) -> str:
        """Like `add`, for a note of a deletion that is tried again and again until it succeeds.

        If the storage deletes nothing, each attempt would leave a note, and other processes must read them all. So if
        an earlier note remains, a note with a fixed name first proves that notes can be removed.
        """
        if self.list_names(subject):
            probe_name = f"{self._prefix}/{subject}.probe{_SUFFIX}"
            self._objects.put_if_absent(probe_name, seal_json(marker))
            self.remove(probe_name)
        return self.add(subject, marker)

    def replace(self, subject: str, marker: Marker) -> None:
        """Write a note, and then remove the earlier notes about its subject."""
        old_names = self.list_names(subject)
        self.add(subject, marker)
        for name, _ in old_names:
            self.remove(name)

    def list_names(self, subject: str = "") -> list[tuple[str, str]]:
        """Return (name, subject) of all notes, or only of those about `subject`. This reads no notes."""
        names = []
        for info in self._objects.list_objects(self._prefix):
            marker_subject = info.name.removeprefix(f"{self._prefix}/").partition(".")[0]
            if info.name.endswith(_SUFFIX) and subject in ("", marker_subject):
                names.append((info.name, marker_subject))
        return names

    def read_all(self, subject: str = "") -> list[StoredMarker[Marker]]:
        """Return the notes about a subject, or all.

        Raises:
            DamagedObject: a note cannot be read, so its meaning is unknown.
        """
        entries = ((name, marker_subject, self.read(name)) for name, marker_subject in self.list_names(subject))
        return [
            StoredMarker(name, marker_subject, marker) for name, marker_subject, marker in entries if marker is not None
        ]

    def iter_oldest_first(self) -> Iterator[tuple[str, Marker]]:
        """Yield (name, note) in the order in which the storage got the notes. They are read as they are needed.

        Raises:
            DamagedObject: a note cannot be read.
        """
        for info in sorted(self._objects.list_objects(self._prefix), key=lambda info: info.modified_ms):
            if info.name.endswith(_SUFFIX) and (marker := self.read(info.name)) is not None:
                yield info.name, marker

    def read(self, name: str) -> Marker | None:
        """Return a note; None if it has been removed.

        Raises:
            DamagedObject: the note cannot be read.
        """
        try:
            return unseal_json_as(self._marker_type, self._objects.get(name))
        except FileNotFoundError:
            return None
        except MalformedObject as error:
            raise DamagedObject(object=name, repository=self._objects.location, detail=error) from error

    def exists(self, name: str) -> bool:
        """Return whether a note is still there. This does not read it."""
        try:
            self._objects.get_size(name)
        except FileNotFoundError:
            return False
        return True

    def remove(self, name: str) -> None:
        """Remove a note. It is no error if the note is already gone."""
        self._objects.delete(name)

    def remove_all(self, subject: str) -> None:
        """Remove all notes about a subject."""
        for name, _ in self.list_names(subject):
            self.remove(name)


def open_pins(objects: ObjectStore) -> MarkerStore[Pin]:
    """Return the pins of a repository."""
    return MarkerStore(objects, Pin, storage.PINS)


def open_writers(objects: ObjectStore) -> MarkerStore[WriterMarker]:
    """Return the notes of the active writers."""
    return MarkerStore(objects, WriterMarker, storage.WRITERS)


def open_claims(objects: ObjectStore) -> MarkerStore[Claim]:
    """Return the claims of manifests that are about to be published."""
    return MarkerStore(objects, Claim, storage.CLAIMS)


def open_delete_intents(objects: ObjectStore) -> MarkerStore[DeletionMarker]:
    """Return the notes about snapshots that are about to be removed."""
    return MarkerStore(objects, DeletionMarker, storage.DELETE_INTENTS)


def open_tombstones(objects: ObjectStore) -> MarkerStore[DeletionMarker]:
    """Return the notes about snapshots that were deleted. All other snapshots that disappear are lost."""
    return MarkerStore(objects, DeletionMarker, storage.TOMBSTONES)


def find_deleted_snapshots(objects: ObjectStore, snapshot_ids: Collection[str]) -> set[str]:
    """Return which of these snapshots Quiesce has deleted.

    The notes are read, because encryption does not keep an attacker from creating an object with the right name.
    """
    tombstones = open_tombstones(objects)
    deleted_ids = set[str]()
    for name, snapshot_id in tombstones.list_names():
        with contextlib.suppress(DamagedObject):
            if snapshot_id in snapshot_ids and tombstones.read(name) is not None:
                deleted_ids.add(snapshot_id)
    return deleted_ids


def open_archive_starts(objects: ObjectStore, folder: str) -> MarkerStore[ArchiveStart]:
    """Return the notes about the beginning of the archive in a cluster's folder. The highest group counts."""
    return MarkerStore(objects, ArchiveStart, f"{storage.ARCHIVE_STARTS}/{folder}")


def open_sweeps(objects: ObjectStore) -> MarkerStore[Sweep]:
    """Return the notes about objects that are about to be removed."""
    return MarkerStore(objects, Sweep, storage.SWEEPS)


def find_unusable_objects(objects: ObjectStore) -> set[str]:
    """Return the objects that a new snapshot must not use: they are about to be removed, or damaged.

    Raises:
        DamagedObject: the note about a removal cannot be read.
    """
    return {name for sweep in open_sweeps(objects).read_all() for name in sweep.value.objects} | read_damaged_objects(
        objects
    )


def read_damaged_objects(objects: ObjectStore) -> set[str]:
    """Return the objects that are known to be damaged. Notes that cannot be read are ignored."""
    store = MarkerStore(objects, DamageNote, storage.DAMAGED)
    damaged_names: set[str] = set()
    for name, _ in store.list_names():
        with contextlib.suppress(DamagedObject):
            marker = store.read(name)
            damaged_names.update(marker.objects if marker else ())
    return damaged_names


def add_damaged_objects(objects: ObjectStore, damaged_names: set[str], now_ms: int) -> None:
    """Record that these objects are damaged. This removes no note, because a node may lack the right to do that."""
    if damaged_names and (new_names := damaged_names - read_damaged_objects(objects)):
        note = DamageNote(describe_process(), now_ms, sorted(new_names))
        MarkerStore(objects, DamageNote, storage.DAMAGED).add("damage", note)


def update_damaged_objects(
    objects: ObjectStore, damaged_names: Collection[str], intact_names: Collection[str], now_ms: int
) -> None:
    """Record that `damaged_names` are damaged, and that `intact_names` are intact or no longer needed."""
    store = MarkerStore(objects, DamageNote, storage.DAMAGED)
    # Read the names first. So a note that another process writes now is not lost.
    old_markers = store.list_names()
    old_damaged = read_damaged_objects(objects)
    new_damaged = old_damaged.union(damaged_names).difference(intact_names)
    if new_damaged == old_damaged:
        return
    if new_damaged:
        store.add("damage", DamageNote(describe_process(), now_ms, sorted(new_damaged)))
    for name, _ in old_markers:
        store.remove(name)


def describe_process() -> str:
    """Return the name of this process for its notes. Only people read it."""
    return f"process {os.getpid()} on {os.uname().nodename}"
