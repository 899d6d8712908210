"""Notes: small sealed objects by which the processes that use a repository coordinate their work.

Each note is written once, by its owner. docs/formats/repository.md, "Who works at the same time", describes the formats
and the rules.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection
from dataclasses import dataclass
from typing import Generic, TypeVar

import msgspec

from quiesce.errors import DamagedObject
from quiesce.repository import storage
from quiesce.repository.storage import ObjectStore
from quiesce.snapshot.containers import MalformedObject, seal, unseal_as

_END = ".json"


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


class Writer(msgspec.Struct, frozen=True):
    """A snapshot is being written. `seen` is the number of the garbage list that the writer read before it began."""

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


class Removal(msgspec.Struct, frozen=True):
    """The manifest of a snapshot is about to be removed."""

    snapshot_id: str
    by: str
    at_ms: int


class Sweep(msgspec.Struct, frozen=True):
    """These objects are about to be removed, unless a manifest or a claim refers to them."""

    by: str
    at_ms: int
    objects: list[str]


class DamagedPacks(msgspec.Struct, frozen=True):
    """A check has found these objects damaged, and they are not repaired yet. New snapshots must not use them."""

    by: str
    at_ms: int
    objects: list[str]


Note = TypeVar("Note", bound=msgspec.Struct)


@dataclass(frozen=True, slots=True)
class Noted(Generic[Note]):
    """A note with the name of its object and its subject, such as a snapshot id."""

    name: str
    subject: str
    value: Note


class Notes(Generic[Note]):
    """The notes of one kind. Their objects are below `prefix`."""

    def __init__(self, objects: ObjectStore, kind: type[Note], prefix: str) -> None:
        self._objects = objects
        self._kind = kind
        self._prefix = prefix

    def add(self, subject: str, value: Note) -> str:
        """Write a note durably under a unique name, and return the name."""
        name = f"{self._prefix}/{subject}.{os.urandom(8).hex()}{_END}"
        self._objects.put_new(name, seal(value))
        return name

    def names(self, subject: str = "") -> list[tuple[str, str]]:
        """Return (name, subject) of all notes, or only of those about `subject`. This reads no notes."""
        found = []
        for info in self._objects.list_objects(self._prefix):
            about = info.name.removeprefix(f"{self._prefix}/").partition(".")[0]
            if info.name.endswith(_END) and subject in ("", about):
                found.append((info.name, about))
        return found

    def all(self, subject: str = "") -> list[Noted[Note]]:
        """Return the notes about a subject, or all.

        Raises:
            DamagedObject: a note cannot be read, so its meaning is unknown.
        """
        read = ((name, about, self.read(name)) for name, about in self.names(subject))
        return [Noted(name, about, value) for name, about, value in read if value is not None]

    def read(self, name: str) -> Note | None:
        """Return a note; None if it has been removed.

        Raises:
            DamagedObject: the note cannot be read.
        """
        try:
            return unseal_as(self._kind, self._objects.get(name))
        except FileNotFoundError:
            return None
        except MalformedObject as error:
            raise DamagedObject(object=name, repository=self._objects.location, detail=error) from error

    def exists(self, name: str) -> bool:
        """Return whether a note is still there. This does not read it."""
        try:
            self._objects.size(name)
        except FileNotFoundError:
            return False
        return True

    def remove(self, name: str) -> None:
        """Remove a note. It is no error if the note is already gone."""
        self._objects.delete(name)


def pins(objects: ObjectStore) -> Notes[Pin]:
    """Return the pins of a repository."""
    return Notes(objects, Pin, storage.PINS)


def writers(objects: ObjectStore) -> Notes[Writer]:
    """Return the notes of the active writers."""
    return Notes(objects, Writer, storage.WRITERS)


def claims(objects: ObjectStore) -> Notes[Claim]:
    """Return the claims of manifests that are about to be published."""
    return Notes(objects, Claim, storage.CLAIMS)


def removals(objects: ObjectStore) -> Notes[Removal]:
    """Return the notes about snapshots that are about to be removed."""
    return Notes(objects, Removal, storage.REMOVALS)


def deletions(objects: ObjectStore) -> Notes[Removal]:
    """Return the notes about snapshots that were deleted. All other snapshots that disappear are lost."""
    return Notes(objects, Removal, storage.DELETIONS)


def deleted(objects: ObjectStore, snapshot_ids: Collection[str]) -> set[str]:
    """Return which of these snapshots Quiesce has deleted.

    The notes are read, because encryption does not keep an attacker from creating an object with the right name.
    """
    notes, confirmed = deletions(objects), set[str]()
    for name, snapshot_id in notes.names():
        with contextlib.suppress(DamagedObject):
            if snapshot_id in snapshot_ids and notes.read(name) is not None:
                confirmed.add(snapshot_id)
    return confirmed


def sweeps(objects: ObjectStore) -> Notes[Sweep]:
    """Return the notes about objects that are about to be removed."""
    return Notes(objects, Sweep, storage.SWEEPS)


def unusable(objects: ObjectStore) -> set[str]:
    """Return the objects that a new snapshot must not use: they are about to be removed, or damaged.

    Raises:
        DamagedObject: the note about a removal cannot be read.
    """
    return {name for sweep in sweeps(objects).all() for name in sweep.value.objects} | damaged(objects)


def damaged(objects: ObjectStore) -> set[str]:
    """Return the objects that are known to be damaged. Notes that cannot be read are ignored."""
    notes = Notes(objects, DamagedPacks, storage.DAMAGED)
    found: set[str] = set()
    for name, _ in notes.names():
        with contextlib.suppress(DamagedObject):
            note = notes.read(name)
            found.update(note.objects if note else ())
    return found


def set_damaged(objects: ObjectStore, found: Collection[str], sound: Collection[str], now_ms: int) -> None:
    """Record that the objects in `found` are damaged, and that those in `sound` are not, or are no longer needed."""
    notes = Notes(objects, DamagedPacks, storage.DAMAGED)
    # Read the names first. So a note that another process writes now is not lost.
    names, before = notes.names(), damaged(objects)
    after = before.union(found).difference(sound)
    if after == before:
        return
    if after:
        notes.add("damage", DamagedPacks(who(), now_ms, sorted(after)))
    for name, _ in names:
        notes.remove(name)


def who() -> str:
    """Return the name of this process for its notes. Only people read it."""
    return f"process {os.getpid()} on {os.uname().nodename}"
