"""Garbage collection: removes objects that no snapshot needs any more, and protects those of active writers.

Such objects are first listed, and removed only after they have been listed for the whole grace period. A collector may
die or stand still at any point, and several may run at the same time; see docs/formats/repository.md. `WriterLease`
announces the writer of a new snapshot, so that collectors spare what it uploads or reuses.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass

import msgspec

from quiesce.errors import DamagedObject, QuiesceError
from quiesce.v1.retention_pb2 import CollectGarbageResponse
from quiesce_core.base import event_log
from quiesce_core.repository import markers
from quiesce_core.repository.markers import Claim, DeletionMarker, MarkerStore, Sweep
from quiesce_core.repository.repository import NONCE_BYTES, Repository, list_objects_of_snapshots
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.deletion import Deleter
from quiesce_core.repository.storage.storage import ObjectInfo, ObjectStore
from quiesce_core.snapshot.containers import MalformedObject, PackBuilder, seal_json, unseal_json_as

# Longer than the upload of one object, the difference between clocks, and a restore that could not write a pin.
GRACE_MS = 24 * 3_600_000


@dataclass(frozen=True, slots=True)
class CollectionResult:
    """The result of a collection: objects and bytes that were removed, and those still in their grace period."""

    removed: tuple[str, ...] = ()
    removed_bytes: int = 0
    waiting: int = 0
    waiting_bytes: int = 0
    # Another collection was running, and this one left all work to it.
    superseded: bool = False

    def to_message(self) -> CollectGarbageResponse:
        """Return the result with the number of the removed objects in place of their names."""
        return CollectGarbageResponse(**asdict(self) | {"removed": len(self.removed)})


def collect_garbage(
    repository: Repository, now_ms: int, *, grace_ms: int = GRACE_MS, dry_run: bool = False
) -> CollectionResult:
    """List the unreferenced objects, and remove those that have been listed for `grace_ms` milliseconds.

    Raises:
        DamagedObject: a manifest or a note cannot be read, so the needed objects are unknown. Nothing was removed.
        ObjectsNotDeleted: the storage refuses to delete some objects. All other objects were removed.
    """
    objects = repository.objects
    infos = {
        info.name: info
        for prefix in (storage.PACKS, storage.TABLES)
        for info in objects.list_objects(prefix)
        if storage.parse_content_digest(info.name)
    }
    previous_list = read_newest_garbage_list(objects)
    writers = [marker for marker in markers.open_writers(objects).read_all() if marker.value.until_ms > now_ms]
    unreferenced_names = find_unreferenced(infos, _list_referenced_objects(repository))
    writer_ids = {writer.subject for writer in writers}
    uploaded_names = _find_running_uploads(objects, infos.values(), unreferenced_names, writer_ids)
    # Writers avoid listed objects. If those of a running backup were listed, the next one would upload them again.
    garbage_names = unreferenced_names - uploaded_names.difference(previous_list.objects)
    new_list = build_next_garbage_list(previous_list, garbage_names, now_ms)
    seen_list_numbers = [writer.value.seen for writer in writers]
    due_names = select_removable(new_list.objects, seen_list_numbers, now_ms=now_ms, grace_ms=grace_ms)
    removed: list[str] = sorted(due_names)
    event_log.debug(
        "garbage is selected",
        repository=repository.location,
        stored=len(infos),
        unreferenced=len(unreferenced_names),
        listed=len(new_list.objects),
        due=len(due_names),
        active_writers=len(seen_list_numbers),
        grace_ms=grace_ms,
    )
    if not dry_run:
        if new_list.objects != previous_list.objects and not write_garbage_list(objects, new_list):
            return CollectionResult(superseded=True)
        deleter = Deleter(objects)
        removed = _sweep_objects(repository, due_names, now_ms, deleter)
        _remove_stale_markers(repository, now_ms, deleter)
        deleter.raise_failures()
    waiting = unreferenced_names - set(removed)
    return CollectionResult(
        tuple(removed),
        sum(infos[name].size for name in removed),
        len(waiting),
        sum(infos[name].size for name in waiting),
    )


def _find_running_uploads(
    objects: ObjectStore, infos: Collection[ObjectInfo], unreferenced_names: set[str], writer_ids: set[str]
) -> set[str]:
    """Return the objects that these writers may have uploaded, or may have taken over from a failed backup."""
    if (started_ms := find_writer_start_ms(objects, writer_ids)) is None:
        return set()
    # A writer reuses the packs that were stored after those of the last snapshot before it.
    earlier_packs = (info for info in infos if storage.parse_pack_name(info.name) and info.modified_ms < started_ms)
    since_ms = max((info.modified_ms for info in earlier_packs if info.name not in unreferenced_names), default=0)
    return {info.name for info in infos if info.modified_ms >= since_ms}


def find_writer_start_ms(objects: ObjectStore, writer_ids: Collection[str]) -> int | None:
    """Return when the first of these writers began, by the clock of the storage; None if none of them has a note."""
    if not writer_ids:
        return None
    prefixes = tuple(f"{storage.WRITERS}/{writer_id}." for writer_id in writer_ids)
    notes = (note for note in objects.list_objects(storage.WRITERS) if note.name.startswith(prefixes))
    return min((note.modified_ms for note in notes), default=None)


def _list_referenced_objects(repository: Repository) -> list[Iterable[str]]:
    # Read the claims first. If a claim is already gone, its manifest has been published, or never will be.
    claimed: list[Iterable[str]] = [claim.value.objects for claim in markers.open_claims(repository.objects).read_all()]
    return [*claimed, list_objects_of_snapshots(repository.list_snapshots())]


def _sweep_objects(repository: Repository, due_names: set[str], now_ms: int, deleter: Deleter) -> list[str]:
    """Delete those of `due_names` that are still unreferenced, and return the names of the deleted objects."""
    if not due_names:
        return []
    sweeps = markers.open_sweeps(repository.objects)
    sweep_name = sweeps.add_removable("sweep", markers.Sweep(markers.describe_process(), now_ms, sorted(due_names)))
    removed: list[str] = []
    try:
        for name in sorted(find_unreferenced(due_names, _list_referenced_objects(repository))):
            if not sweeps.exists(sweep_name):
                # Another process considered this sweep abandoned. Writers may use these names again.
                event_log.debug("a sweep ends early, because another process has removed its note", note=sweep_name)
                return removed
            if deleter.delete(name):
                event_log.debug("an unused object is deleted", repository=repository.location, object=name)
                removed.append(name)
    except QuiesceError:
        with event_log.warn_on_error("the note of a failed sweep stays", QuiesceError):
            sweeps.remove(sweep_name)
        raise
    deleter.delete(sweep_name)
    return removed


def _remove_stale_markers(repository: Repository, now_ms: int, deleter: Deleter) -> None:
    for name in _iter_stale_markers(repository.objects, now_ms):
        event_log.debug("a stale note is removed", repository=repository.location, note=name)
        deleter.delete(name)


def _iter_stale_markers(objects: ObjectStore, now_ms: int) -> Iterator[str]:
    """Yield the names of old garbage lists, of the notes of dead processes, and of old ones about deleted snapshots."""
    for replaced_list in list_garbage_lists(objects)[:-1]:
        yield replaced_list.name
    writers = markers.open_writers(objects).read_all()
    # The expired notes of an active writer stay, because the oldest one shows when the writer began.
    active_ids = {writer.subject for writer in writers if writer.value.until_ms > now_ms}
    for writer in writers:
        if writer.subject not in active_ids:
            yield writer.name
    pins = markers.open_pins(objects)
    for name, _ in pins.list_names():
        try:
            stored_pin = pins.read(name)
        except DamagedObject:
            continue  # an unreadable pin protects its snapshot until a user removes it
        if stored_pin is not None and stored_pin.until_ms is not None and stored_pin.until_ms <= now_ms:
            yield name
    yield from _list_markers_until(markers.open_claims(objects), now_ms - ABANDONED_MS)
    yield from _list_markers_until(markers.open_sweeps(objects), now_ms - ABANDONED_MS)
    yield from _list_markers_until(markers.open_delete_intents(objects), now_ms - DELETE_INTENT_TTL_MS)
    yield from _iter_expired_tombstones(objects, now_ms)


def _iter_expired_tombstones(objects: ObjectStore, now_ms: int) -> Iterator[str]:
    """Yield the old notes about deleted snapshots. An hourly policy has 720 newer ones, which are not all read."""
    for name, tombstone in markers.open_tombstones(objects).iter_oldest_first():
        if tombstone.at_ms <= now_ms - ABANDONED_MS:
            yield name
        elif tombstone.at_ms <= now_ms:
            # Only a note from the past ends the search. A clock that was ahead must not keep all later notes.
            return


def _list_markers_until(
    marker_store: MarkerStore[Claim] | MarkerStore[Sweep] | MarkerStore[DeletionMarker], until_ms: int
) -> list[str]:
    return [marker.name for marker in marker_store.read_all() if marker.value.at_ms <= until_ms]


_READ_ATTEMPTS = 100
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


def find_unreferenced(stored_names: Iterable[str], references: Iterable[Iterable[str]]) -> set[str]:
    """Return the objects in `stored_names` to which nothing in `references` refers."""
    unreferenced_names = set(stored_names)
    for names in references:
        unreferenced_names.difference_update(names)
    return unreferenced_names


def build_next_garbage_list(
    previous_list: GarbageList, unreferenced_names: Collection[str], now_ms: int
) -> GarbageList:
    """Return the list after `previous_list`. `unreferenced_names` are the objects that are unreferenced now."""
    number = previous_list.number + 1
    candidates = {}
    for name in sorted(
        unreferenced_names, key=lambda object_name: (object_name not in previous_list.objects, object_name)
    )[:_MAX_LISTED]:
        previous_entry = previous_list.objects.get(name)
        # A time in the future was written by a clock that was wrong.
        candidates[name] = (
            GarbageObject(min(previous_entry.since_ms, now_ms), previous_entry.number)
            if previous_entry
            else GarbageObject(now_ms, number)
        )
    return GarbageList(number, now_ms, candidates)


def select_removable(
    candidates: Mapping[str, GarbageObject], seen_list_numbers: Iterable[int], *, now_ms: int, grace_ms: int
) -> set[str]:
    """Return the objects that may be removed.

    Each active writer has read a list before it chose the objects that it reuses. `seen_list_numbers` contains the
    numbers of these lists. An object that was listed later may have been chosen, so it must stay.
    """
    oldest_seen = min(seen_list_numbers, default=None)
    return {
        name
        for name, candidate in candidates.items()
        if candidate.since_ms <= now_ms - grace_ms and (oldest_seen is None or candidate.number <= oldest_seen)
    }


@dataclass(frozen=True, slots=True)
class GarbageListRef:
    """The name and the number of a stored garbage list."""

    name: str
    number: int


def list_garbage_lists(objects: ObjectStore) -> list[GarbageListRef]:
    """Return the stored lists, the newest last. Only the newest one counts."""
    refs = []
    for info in objects.list_objects(storage.GARBAGE):
        number = info.name.removeprefix(f"{storage.GARBAGE}/").removesuffix(".json")
        if number.isdigit():
            refs.append(GarbageListRef(info.name, int(number)))
    return sorted(refs, key=lambda ref: ref.number)


def read_newest_garbage_list(objects: ObjectStore) -> GarbageList:
    """Return the newest list.

    Raises:
        DamagedObject: the list cannot be read.
    """
    for _ in range(_READ_ATTEMPTS):
        refs = list_garbage_lists(objects)
        if not refs:
            return GarbageList(0, 0, {})
        try:
            return unseal_json_as(GarbageList, objects.get(refs[-1].name))
        except FileNotFoundError:
            continue  # a newer list has replaced it
        except MalformedObject as error:
            raise DamagedObject(object=refs[-1].name, repository=objects.location, detail=error) from error
    raise DamagedObject(
        object=storage.GARBAGE, repository=objects.location, detail="its lists kept changing while they were read"
    )


def write_garbage_list(objects: ObjectStore, garbage_list: GarbageList) -> bool:
    """Store a list. Return False if another collector has stored a list with this number."""
    return objects.put_if_absent(f"{storage.GARBAGE}/{garbage_list.number:012}.json", seal_json(garbage_list))


# A claim or a sweep of this age belongs to a dead process. A coordinator has seen a deletion long before.
ABANDONED_MS = 30 * 24 * 3_600_000
# Removing a snapshot takes seconds, so a removal of this age belongs to a dead process. Its note prevents pins.
DELETE_INTENT_TTL_MS = 24 * 3_600_000
# A writer counts as dead if it has not renewed its note for this long. This is longer than the upload of one object,
# and longer than the difference between clocks.
WRITER_TTL_MS = 24 * 3_600_000


@dataclass(frozen=True, slots=True)
class StoredPack:
    """A pack in the repository: its digest, and the number of bytes that were uploaded for it."""

    digest: bytes
    uploaded_bytes: int


class WriterLease:
    """An active writer. It begins before the first look at the packs, and ends after the snapshot is published.

    `writer_id` is the id of a backup job, or the id of the snapshot that a copy writes. All leases with the same id
    count as one writer, which began with the first of them. `clock` returns Unix milliseconds.
    """

    def __init__(self, repository: Repository, writer_id: str, clock: Callable[[], int]) -> None:
        self._markers = markers.open_writers(repository.objects)
        self._writer_id = writer_id
        self._clock = clock
        self._note_names: list[str] = []
        self._seen_list_number = read_newest_garbage_list(repository.objects).number
        self._renew_at_ms = self._write_marker()

    def renew_if_due(self) -> None:
        """Renew the announcement if it is time. Call this at least every few hours."""
        if self._clock() >= self._renew_at_ms:
            # The earlier notes stay. Otherwise a collector could list the old note only, and then find it removed.
            self._renew_at_ms = self._write_marker()

    def release(self) -> None:
        """End the announcement. Publishing a snapshot also ends the leases that have its id."""
        self._markers.remove_all(self._writer_id)

    def abandon(self) -> None:
        """End only this lease, after a failure. Another process with the same id may still be writing."""
        for name in self._note_names:
            self._markers.remove(name)

    def _write_marker(self) -> int:
        """Write a note, and return when the next one is due."""
        now_ms = self._clock()
        writer = markers.WriterMarker(
            self._writer_id, markers.describe_process(), now_ms, now_ms + WRITER_TTL_MS, self._seen_list_number
        )
        self._note_names.append(self._markers.add(self._writer_id, writer))
        return now_ms + WRITER_TTL_MS // 8


def unlist_recent_garbage(objects: ObjectStore, since_ms: int, now_ms: int) -> None:
    """Take the objects off the garbage list that were put on it since `since_ms`, so that a writer can reuse them.

    A writer that continues after an interruption calls this after it has a new lease, because its earlier lease may
    have expired. The next collection lists the real garbage again.

    Raises:
        DamagedObject: the list cannot be read.
    """
    # An unchanged list is written too. That stops a collector which has read the notes before the new lease began.
    _unlist_selected(objects, lambda _, entry: entry.since_ms >= since_ms, now_ms, write_unchanged=True)


def find_unreusable_objects(repository: Repository) -> frozenset[str]:
    """Return the objects that a new snapshot must not use: they are garbage, damaged, archived or being removed."""
    return frozenset(
        (
            *read_newest_garbage_list(repository.objects).objects,
            *markers.find_unusable_objects(repository.objects),
            *repository.list_archived_objects(),
        )
    )


def unlist_objects(objects: ObjectStore, names: Collection[str], now_ms: int) -> None:
    """Take objects off the garbage list, so that no collector deletes them while the caller has its `WriterLease`.

    Raises:
        DamagedObject: the list cannot be read.
    """
    _unlist_selected(objects, lambda name, _: name in names, now_ms, write_unchanged=False)


def _unlist_selected(
    objects: ObjectStore, is_selected: Callable[[str, GarbageObject], bool], now_ms: int, *, write_unchanged: bool
) -> None:
    for _ in range(_READ_ATTEMPTS):
        previous_list = read_newest_garbage_list(objects)
        others = {name: entry for name, entry in previous_list.objects.items() if not is_selected(name, entry)}
        if len(others) == len(previous_list.objects) and not write_unchanged:
            return
        if write_garbage_list(objects, GarbageList(previous_list.number + 1, now_ms, others)):
            return
    # This costs only time: a snapshot is never published without its objects.
    event_log.warning(
        "the garbage list kept changing, so some objects may be uploaded again", repository=objects.location
    )


def put_pack(repository: Repository, builder: PackBuilder, excluded_names: Collection[str]) -> StoredPack:
    """Store a pack. If its name is in `excluded_names`, it gets another name. Raises the errors of `put_table`."""
    data, data_digest = builder.finish()
    while storage.format_pack_name(data_digest.hex()) in excluded_names:
        builder.add_nonce(os.urandom(NONCE_BYTES))
        data, data_digest = builder.finish()
    return StoredPack(data_digest, len(data) if repository.put_pack(data, data_digest) else 0)
