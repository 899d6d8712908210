"""Garbage collection: removes objects that no snapshot needs any more, and protects those of active writers.

Such objects are first listed, and removed only after they have been listed for the whole grace period. A collector may
die or stand still at any point, and several may run at the same time; see docs/formats/repository.md. `Writing`
announces the writer of a new snapshot, and finds the objects that it must not reuse.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass

import msgspec

from quiesce.errors import DamagedObject, QuiesceError
from quiesce.repository import notes, storage
from quiesce.repository.notes import Claim, Notes, Removal, Sweep
from quiesce.repository.repository import NONCE_BYTES, Repository, objects_of
from quiesce.repository.storage import ObjectStore
from quiesce.snapshot.containers import MalformedObject, PackBuilder, seal, unseal_as

# Longer than the upload of one object, the difference between clocks, and a restore that could not write a pin.
GRACE_MS = 24 * 3_600_000


@dataclass(frozen=True, slots=True)
class Collected:
    """The result of a collection: objects and bytes that were removed, and those still in their grace period."""

    removed: tuple[str, ...] = ()
    removed_bytes: int = 0
    waiting: int = 0
    waiting_bytes: int = 0
    # Another collection was running, and this one left all work to it.
    superseded: bool = False


def collect(repository: Repository, now_ms: int, *, grace_ms: int = GRACE_MS, dry_run: bool = False) -> Collected:
    """List the unreferenced objects, and remove those that have been listed for `grace_ms` milliseconds.

    Raises:
        DamagedObject: a manifest or a note cannot be read, so the needed objects are unknown. Nothing was removed.
    """
    objects = repository.objects
    sizes = {
        info.name: info.size
        for prefix in (storage.PACKS, storage.TABLES)
        for info in objects.list_objects(prefix)
        if storage.content_digest(info.name)
    }
    before = newest_list(objects)
    writers = [w.value for w in notes.writers(objects).all()]
    found = unreferenced(sizes, _named(repository))
    new = next_list(before, found, now_ms)
    seen = [writer.seen for writer in writers if writer.until_ms > now_ms]
    due = removable(new.objects, seen, now_ms=now_ms, grace_ms=grace_ms)
    removed: list[str] = sorted(due)
    if not dry_run:
        if new.objects != before.objects and not write_list(objects, new):
            return Collected(superseded=True)
        removed = _sweep(repository, due, now_ms)
        _tidy(repository, now_ms)
    waiting = found - set(removed)
    return Collected(
        tuple(removed), sum(sizes[name] for name in removed), len(waiting), sum(sizes[name] for name in waiting)
    )


def _named(repository: Repository) -> list[Iterable[str]]:
    # Read the claims first. If a claim is already gone, its manifest has been published, or never will be.
    claimed: list[Iterable[str]] = [claim.value.objects for claim in notes.claims(repository.objects).all()]
    return [*claimed, *map(objects_of, repository.list_snapshots())]


def _sweep(repository: Repository, due: set[str], now_ms: int) -> list[str]:
    if not due:
        return []
    objects, sweeps = repository.objects, notes.sweeps(repository.objects)
    sweep = sweeps.add("sweep", notes.Sweep(notes.who(), now_ms, sorted(due)))
    try:
        free = unreferenced(due, _named(repository))
    except QuiesceError:
        sweeps.remove(sweep)
        raise
    removed: list[str] = []
    for name in sorted(free):
        if not sweeps.exists(sweep):
            # Another process considered this sweep abandoned. Writers may use these names again.
            return removed
        objects.delete(name)
        removed.append(name)
    sweeps.remove(sweep)
    return removed


def _tidy(repository: Repository, now_ms: int) -> None:
    """Remove the notes of dead processes, and old ones about deleted snapshots."""
    objects = repository.objects
    for writer in notes.writers(objects).all():
        if writer.value.until_ms <= now_ms:
            notes.writers(objects).remove(writer.name)
    for pin in notes.pins(objects).names():
        try:
            found = notes.pins(objects).read(pin[0])
        except DamagedObject:
            continue  # an unreadable pin protects its snapshot until a user removes it
        if found is not None and found.until_ms is not None and found.until_ms <= now_ms:
            notes.pins(objects).remove(pin[0])
    _remove_until(notes.claims(objects), now_ms - ABANDONED_MS)
    _remove_until(notes.sweeps(objects), now_ms - ABANDONED_MS)
    _remove_until(notes.removals(objects), now_ms - GIVEN_UP_MS)
    _remove_until(notes.deletions(objects), now_ms - ABANDONED_MS)


def _remove_until(found: Notes[Claim] | Notes[Sweep] | Notes[Removal], until_ms: int) -> None:
    for note in found.all():
        if note.value.at_ms <= until_ms:
            found.remove(note.name)


_TRIES = 100
# This keeps a list below the length that readers accept. The remaining objects are listed later.
_MAX_LISTED = 100_000


class GarbageObject(msgspec.Struct, frozen=True):
    """An unreferenced object, with the time and the number of the first list that contains it."""

    since_ms: int
    number: int


class GarbageList(msgspec.Struct, frozen=True):
    """The unreferenced objects. Only the list with the highest number counts. 0: there is no list yet."""

    number: int
    at_ms: int
    objects: dict[str, GarbageObject]


def unreferenced(there: Iterable[str], named: Iterable[Iterable[str]]) -> set[str]:
    """Return the objects in `there` to which nothing in `named` refers."""
    found = set(there)
    for names in named:
        found.difference_update(names)
    return found


def next_list(before: GarbageList, found: Collection[str], now_ms: int) -> GarbageList:
    """Return the list after `before`. `found` are the objects that are unreferenced now."""
    number = before.number + 1
    candidates = {}
    for name in sorted(found, key=lambda one: (one not in before.objects, one))[:_MAX_LISTED]:
        known = before.objects.get(name)
        # A time in the future was written by a clock that was wrong.
        candidates[name] = (
            GarbageObject(min(known.since_ms, now_ms), known.number) if known else GarbageObject(now_ms, number)
        )
    return GarbageList(number, now_ms, candidates)


def removable(candidates: Mapping[str, GarbageObject], seen: Iterable[int], *, now_ms: int, grace_ms: int) -> set[str]:
    """Return the objects that may be removed.

    Each active writer has read a list before it chose the objects that it reuses. `seen` contains the numbers of these
    lists. An object that was listed later may have been chosen, so it must stay.
    """
    last = min(seen, default=None)
    return {
        name
        for name, one in candidates.items()
        if one.since_ms <= now_ms - grace_ms and (last is None or one.number <= last)
    }


@dataclass(frozen=True, slots=True)
class ListObject:
    """The name and the number of a stored garbage list."""

    name: str
    number: int


def list_objects(objects: ObjectStore) -> list[ListObject]:
    """Return the stored lists, the newest last. Only the newest one counts."""
    found = []
    for info in objects.list_objects(storage.GARBAGE):
        number = info.name.removeprefix(f"{storage.GARBAGE}/").removesuffix(".json")
        if number.isdigit():
            found.append(ListObject(info.name, int(number)))
    return sorted(found, key=lambda one: one.number)


def newest_list(objects: ObjectStore) -> GarbageList:
    """Return the newest list.

    Raises:
        DamagedObject: the list cannot be read.
    """
    for _ in range(_TRIES):
        there = list_objects(objects)
        if not there:
            return GarbageList(0, 0, {})
        try:
            return unseal_as(GarbageList, objects.get(there[-1].name))
        except FileNotFoundError:
            continue  # a newer list has replaced it
        except MalformedObject as error:
            raise DamagedObject(object=there[-1].name, repository=objects.location, detail=error) from error
    raise DamagedObject(
        object=storage.GARBAGE, repository=objects.location, detail="its lists kept changing while they were read"
    )


def write_list(objects: ObjectStore, new: GarbageList) -> bool:
    """Store a list and remove the older ones. Return False if another collector has stored a list with this number."""
    name = f"{storage.GARBAGE}/{new.number:012}.json"
    if not objects.put_new(name, seal(new)):
        return False
    for old in list_objects(objects):
        if old.number < new.number:
            objects.delete(old.name)
    return True


# A claim or a sweep of this age belongs to a dead process. A coordinator has seen a deletion long before.
ABANDONED_MS = 30 * 24 * 3_600_000
# Removing a snapshot takes seconds, so a removal of this age belongs to a dead process. Its note prevents pins.
GIVEN_UP_MS = 24 * 3_600_000
# A writer counts as dead if it has not renewed its note for this long. This is longer than one page takes, and longer
# than the difference between clocks.
WRITER_MS = 24 * 3_600_000


@dataclass(frozen=True, slots=True)
class StoredPack:
    """A pack in the repository: its digest, and the number of bytes that were uploaded for it."""

    digest: bytes
    uploaded: int


class Writing:
    """An active writer. It begins before the first look at the repository, and ends when the snapshot is published."""

    def __init__(self, repository: Repository, snapshot_id: str, clock: Callable[[], int]) -> None:
        """Announce the writer, and then read which objects are being removed. `clock` returns Unix milliseconds."""
        self._notes = notes.writers(repository.objects)
        self._snapshot_id = snapshot_id
        self._clock = clock
        self._seen = newest_list(repository.objects).number
        self._name, self._renew_ms = self._announce()
        self.avoid = going_away(repository)

    def keep(self) -> None:
        """Renew the announcement if it is time. Call this often."""
        if self._clock() >= self._renew_ms:
            before = self._name
            self._name, self._renew_ms = self._announce()
            self._notes.remove(before)

    def give_up(self) -> None:
        """End the announcement, because there will be no snapshot. Publishing the snapshot also ends it."""
        self._notes.remove(self._name)

    def _announce(self) -> tuple[str, int]:
        now_ms = self._clock()
        writer = notes.Writer(self._snapshot_id, notes.who(), now_ms, now_ms + WRITER_MS, self._seen)
        return self._notes.add(self._snapshot_id, writer), now_ms + WRITER_MS // 8


def going_away(repository: Repository) -> frozenset[str]:
    """Return the objects that a new snapshot must not use: they are garbage, damaged or being removed."""
    return frozenset((*newest_list(repository.objects).objects, *notes.unusable(repository.objects)))


def put_pack(repository: Repository, builder: PackBuilder, avoid: Collection[str]) -> StoredPack:
    """Store a pack. If its name is in `avoid`, it gets another name. Raises the errors of `put_table`."""
    data, data_digest = builder.finish()
    while storage.pack(data_digest.hex()) in avoid:
        builder.vary(os.urandom(NONCE_BYTES))
        data, data_digest = builder.finish()
    return StoredPack(data_digest, len(data) if repository.put_pack(data, data_digest) else 0)
