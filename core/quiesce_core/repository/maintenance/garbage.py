"""Garbage collection: deletes the packs and tables that no snapshot references.

An unreferenced object is not necessarily garbage, because a running backup or copy (a "writer") publishes its
manifest last. These mechanisms protect its objects:

* An unreferenced object is first put on the numbered garbage list, and deleted only after a grace period.
* Writers do not reuse objects that are on the list.
* Each writer holds a `WriterRegistration`, which records the list that it has seen. Objects that are listed later are
  kept until the registration is released or expires.
* Objects that an active writer may have uploaded are not added to the list.
* A collector writes a sweep marker before it deletes, and a writer writes a claim marker before it publishes. Each
  then reads the other kind of marker, so at least one of them notices a conflict.

A collector may crash or be suspended at any point, and several may run concurrently. docs/formats/repository.md
explains why this is safe.
"""

import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass

import msgspec

from quiesce.errors import DamagedObject, QuiesceError
from quiesce.v1.retention_pb2 import CollectGarbageResponse
from quiesce_core.base import event_log
from quiesce_core.repository import markers
from quiesce_core.repository.markers import Claim, DeletionMarker, MarkerStore, Sweep
from quiesce_core.repository.removal import list_obsolete_baselines
from quiesce_core.repository.repository import NONCE_BYTES, Repository, list_objects_of_snapshots
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.deletion import Deleter
from quiesce_core.repository.storage.storage import ObjectInfo, ObjectStore
from quiesce_core.snapshot.containers import MalformedObject, PackBuilder, seal_json, unseal_json_as

# Must exceed the upload time of one object, the clock skew, and the duration of a restore that cannot write a pin.
GRACE_MS = 24 * 3_600_000


@dataclass(frozen=True, slots=True)
class CollectionResult:
    """The result of a collection: objects and bytes that were removed, and those still in their grace period."""

    removed: tuple[str, ...] = ()
    removed_bytes: int = 0
    waiting: int = 0
    waiting_bytes: int = 0
    # True if this run did nothing, because a concurrent collection wrote the next garbage list first.
    superseded: bool = False

    def to_message(self) -> CollectGarbageResponse:
        """Convert to a response, which contains the number of removed objects instead of their names."""
        fields = asdict(self)
        fields["removed"] = len(self.removed)
        return CollectGarbageResponse(**fields)


def collect_garbage(
    repository: Repository, now_ms: int, *, grace_ms: int = GRACE_MS, dry_run: bool = False
) -> CollectionResult:
    """Put unreferenced objects on the garbage list, and delete the objects that have been on it for `grace_ms`.

    Deletion takes two phases, because a writer (a running backup or copy) publishes its manifest last, so the objects
    that it needs may look unreferenced. The garbage list tells writers which objects not to reuse. An object is
    deleted only after the grace period, and once every active writer has read a list that contains it.

    Stale markers are deleted too. With `dry_run`, nothing is changed, and the result shows what would be deleted.

    Raises:
        DamagedObject: a manifest or marker is unreadable, so the needed objects are unknown. Nothing was removed.
        ObjectsNotDeleted: the storage refused to delete some objects. All other objects were removed.
    """
    objects = repository.objects
    stored_objects = _list_packs_and_tables(objects)
    previous_list = read_newest_garbage_list(objects)
    active_writers = [marker for marker in markers.open_writers(objects).read_all() if marker.value.until_ms > now_ms]
    unreferenced_names = find_unreferenced(stored_objects, _list_referenced_objects(repository))

    writer_ids = {writer.subject for writer in active_writers}
    uploaded_names = _find_running_uploads(objects, stored_objects.values(), unreferenced_names, writer_ids)
    # Do not list the uploads of running backups: writers avoid listed objects, and would upload the data again.
    garbage_names = unreferenced_names - uploaded_names.difference(previous_list.objects)
    new_list = build_next_garbage_list(previous_list, garbage_names, now_ms)
    seen_list_numbers = [writer.value.seen for writer in active_writers]
    deletable_names = select_removable(new_list.objects, seen_list_numbers, now_ms=now_ms, grace_ms=grace_ms)
    event_log.debug(
        "garbage selected",
        repository=repository.location,
        stored=len(stored_objects),
        unreferenced=len(unreferenced_names),
        listed=len(new_list.objects),
        due=len(deletable_names),
        active_writers=len(seen_list_numbers),
        grace_ms=grace_ms,
    )

    if dry_run:
        removed = sorted(deletable_names)
    else:
        list_changed = new_list.objects != previous_list.objects
        if list_changed and not write_garbage_list(objects, new_list):
            # A concurrent collector stored the next list first, so leave the deletions to it.
            return CollectionResult(superseded=True)
        deleter = Deleter(objects)
        removed = _sweep_objects(repository, deletable_names, now_ms, deleter)
        _remove_stale_markers(repository, now_ms, deleter)
        deleter.raise_failures()

    waiting = unreferenced_names - set(removed)
    return CollectionResult(
        removed=tuple(removed),
        removed_bytes=sum(stored_objects[name].size for name in removed),
        waiting=len(waiting),
        waiting_bytes=sum(stored_objects[name].size for name in waiting),
    )


def _list_packs_and_tables(objects: ObjectStore) -> dict[str, ObjectInfo]:
    infos = {}
    for prefix in (storage.PACKS, storage.TABLES):
        for info in objects.list_objects(prefix):
            if storage.parse_content_digest(info.name):
                infos[info.name] = info
    return infos


def _find_running_uploads(
    objects: ObjectStore, infos: Collection[ObjectInfo], unreferenced_names: set[str], writer_ids: set[str]
) -> set[str]:
    """Return the objects that these writers may have uploaded, or may be reusing from a failed backup."""
    if (started_ms := find_writer_start_ms(objects, writer_ids)) is None:
        return set()
    # A writer reuses any pack stored since the previous snapshot, so go back to the last referenced pack before it.
    earlier_packs = (info for info in infos if storage.parse_pack_name(info.name) and info.modified_ms < started_ms)
    since_ms = max((info.modified_ms for info in earlier_packs if info.name not in unreferenced_names), default=0)
    return {info.name for info in infos if info.modified_ms >= since_ms}


def find_writer_start_ms(objects: ObjectStore, writer_ids: Collection[str]) -> int | None:
    """Return when the first of these writers started, by the storage's clock, or None if they have no markers."""
    if not writer_ids:
        return None
    prefixes = tuple(f"{storage.WRITERS}/{writer_id}." for writer_id in writer_ids)
    writer_markers = (info for info in objects.list_objects(storage.WRITERS) if info.name.startswith(prefixes))
    return min((info.modified_ms for info in writer_markers), default=None)


def _list_referenced_objects(repository: Repository) -> list[Iterable[str]]:
    # Read the claims first. If a claim is already gone, its manifest has been published, or never will be.
    claimed: list[Iterable[str]] = [claim.value.objects for claim in markers.open_claims(repository.objects).read_all()]
    return [*claimed, list_objects_of_snapshots(repository.list_snapshots())]


def _sweep_objects(repository: Repository, due_names: set[str], now_ms: int, deleter: Deleter) -> list[str]:
    """Delete the objects in `due_names` that are still unreferenced, and return their names.

    The deletion is announced with a sweep marker before the references are read again. A backup does the reverse
    before it publishes: it references its objects in a claim marker, and then reads the sweep markers. So either
    the backup sees this sweep and does not publish, or its objects count as referenced here.
    """
    if not due_names:
        return []
    sweeps = markers.open_sweeps(repository.objects)
    sweep_name = sweeps.add_removable("sweep", markers.Sweep(markers.describe_process(), now_ms, sorted(due_names)))
    removed: list[str] = []
    try:
        for name in sorted(find_unreferenced(due_names, _list_referenced_objects(repository))):
            if not sweeps.exists(sweep_name):
                # Another process considered this sweep abandoned. Writers may use these names again.
                event_log.debug("stopping the sweep, because another process removed its marker", marker=sweep_name)
                return removed
            if deleter.delete(name):
                event_log.debug("deleted an unused object", repository=repository.location, object=name)
                removed.append(name)
    except QuiesceError:
        with event_log.warn_on_error("could not remove the marker of a failed sweep", QuiesceError):
            sweeps.remove(sweep_name)
        raise
    deleter.delete(sweep_name)
    return removed


def _remove_stale_markers(repository: Repository, now_ms: int, deleter: Deleter) -> None:
    for name in _iter_stale_markers(repository, now_ms):
        event_log.debug("removing a stale marker", repository=repository.location, marker=name)
        deleter.delete(name)


def _iter_stale_markers(repository: Repository, now_ms: int) -> Iterator[str]:
    """Yield the names of superseded garbage lists, expired or abandoned markers, old tombstones and baselines.

    Markers are small objects that announce work in progress, and a crash leaves them behind: a backup or copy
    (writer), the publishing of a snapshot (claim), and the deletion of garbage (sweep) or a snapshot (delete intent).
    """
    objects = repository.objects
    for replaced_list in list_garbage_lists(objects)[:-1]:
        yield replaced_list.name

    writers = markers.open_writers(objects).read_all()
    # Keep even the expired markers of an active writer, because the oldest one records when the writer started.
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
    yield from list_obsolete_baselines(repository)


def _iter_expired_tombstones(objects: ObjectStore, now_ms: int) -> Iterator[str]:
    """Yield the names of expired tombstones. Stop early, because an hourly policy leaves 720 unexpired ones."""
    for name, tombstone in markers.open_tombstones(objects).iter_oldest_first():
        if tombstone.at_ms <= now_ms - ABANDONED_MS:
            yield name
        elif tombstone.at_ms <= now_ms:
            # A tombstone from the future does not stop the search, or a fast clock would retain all later ones.
            return


def _list_markers_until(
    marker_store: MarkerStore[Claim] | MarkerStore[Sweep] | MarkerStore[DeletionMarker], until_ms: int
) -> list[str]:
    return [marker.name for marker in marker_store.read_all() if marker.value.at_ms <= until_ms]


_READ_ATTEMPTS = 100
# Keeps the garbage list below the size that readers accept. Later collections list the remaining objects.
_MAX_LISTED = 100_000


class GarbageObject(msgspec.Struct, frozen=True):
    """An unreferenced object, with the time and the number of the first list that contains it."""

    since_ms: int
    number: int


class GarbageList(msgspec.Struct, frozen=True):
    """The unreferenced objects. Only the list with the highest number is valid. Number 0 means no list exists yet."""

    number: int
    at_ms: int
    objects: dict[str, GarbageObject]


def find_unreferenced(stored_names: Iterable[str], references: Iterable[Iterable[str]]) -> set[str]:
    """Return the names in `stored_names` that appear in none of the `references`."""
    unreferenced_names = set(stored_names)
    for names in references:
        unreferenced_names.difference_update(names)
    return unreferenced_names


def build_next_garbage_list(
    previous_list: GarbageList, unreferenced_names: Collection[str], now_ms: int
) -> GarbageList:
    """Build the next garbage list. An object that was already listed keeps its original time and list number."""
    number = previous_list.number + 1
    # Already listed objects come first, so that truncating the list does not restart their grace period.
    names = sorted(unreferenced_names, key=lambda name: (name not in previous_list.objects, name))
    candidates = {}
    for name in names[:_MAX_LISTED]:
        previous_entry = previous_list.objects.get(name)
        if previous_entry is None:
            candidates[name] = GarbageObject(now_ms, number)
        else:
            # Clamp a time in the future, which can only come from a wrong clock.
            candidates[name] = GarbageObject(min(previous_entry.since_ms, now_ms), previous_entry.number)
    return GarbageList(number, now_ms, candidates)


def select_removable(
    candidates: Mapping[str, GarbageObject], seen_list_numbers: Iterable[int], *, now_ms: int, grace_ms: int
) -> set[str]:
    """Return the listed objects whose grace period is over, and that no active writer can be reusing.

    Each writer reads the garbage list before it chooses which objects to reuse. `seen_list_numbers` are the lists
    that the active writers read. An object that was first listed later may have been chosen, so it must be kept.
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
    """Return the stored garbage lists, newest last. Only the newest is valid."""
    refs = []
    for info in objects.list_objects(storage.GARBAGE):
        number = info.name.removeprefix(f"{storage.GARBAGE}/").removesuffix(".json")
        if number.isdigit():
            refs.append(GarbageListRef(info.name, int(number)))
    return sorted(refs, key=lambda ref: ref.number)


def read_newest_garbage_list(objects: ObjectStore) -> GarbageList:
    """Return the current garbage list, or an empty list with number 0 if none is stored.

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
        object=storage.GARBAGE,
        repository=objects.location,
        detail="the garbage list kept changing while it was being read",
    )


def write_garbage_list(objects: ObjectStore, garbage_list: GarbageList) -> bool:
    """Store a list. Return False if another collector has stored a list with this number."""
    return objects.put_if_absent(f"{storage.GARBAGE}/{garbage_list.number:012}.json", seal_json(garbage_list))


# A claim or sweep this old belongs to a dead process. Tombstones are kept this long for coordinators to see.
ABANDONED_MS = 30 * 24 * 3_600_000
# Deleting a snapshot takes seconds, so a delete intent this old belongs to a dead process. It blocks new pins.
DELETE_INTENT_TTL_MS = 24 * 3_600_000
# A writer is considered dead if it has not renewed its marker for this long. This must exceed both the upload time
# of one object and the clock skew.
WRITER_TTL_MS = 24 * 3_600_000


class WriterRegistration:
    """Announces a running backup or copy, so that garbage collection keeps the objects that it uploads or reuses.

    Register before listing any packs, and stay registered until the snapshot is published. `writer_id` is the id
    of the backup job, or of the snapshot being copied. Registrations that share an id are treated as one writer, which
    started with the earliest registration. `clock` returns Unix milliseconds.
    """

    def __init__(self, repository: Repository, writer_id: str, clock: Callable[[], int]) -> None:
        self._markers = markers.open_writers(repository.objects)
        self._writer_id = writer_id
        self._clock = clock
        self._marker_names: list[str] = []
        self._seen_list_number = read_newest_garbage_list(repository.objects).number
        self._renew_at_ms = self._write_marker()

    def renew_if_due(self) -> None:
        """Renew the registration if it is due. Call this at least every few hours."""
        if self._clock() >= self._renew_at_ms:
            # Keep the earlier markers. Otherwise a collector could list only the old marker, and then find it gone.
            self._renew_at_ms = self._write_marker()

    def release(self) -> None:
        """Release all registrations with this writer id. Publishing a snapshot does the same for the snapshot's id."""
        self._markers.remove_all(self._writer_id)

    def abandon(self) -> None:
        """Release only this registration, after a failure. Another process with the same id may still be writing."""
        for name in self._marker_names:
            self._markers.remove(name)

    def _write_marker(self) -> int:
        """Write a writer marker, and return when the next renewal is due."""
        now_ms = self._clock()
        writer = markers.WriterMarker(
            snapshot_id=self._writer_id,
            by=markers.describe_process(),
            at_ms=now_ms,
            until_ms=now_ms + WRITER_TTL_MS,
            seen=self._seen_list_number,
        )
        self._marker_names.append(self._markers.add(self._writer_id, writer))
        return now_ms + WRITER_TTL_MS // 8


def unlist_recent_garbage(objects: ObjectStore, since_ms: int, now_ms: int) -> None:
    """Take the objects listed since `since_ms` off the garbage list, so that a writer can reuse them.

    A writer that resumes after an interruption calls this once it has registered again, because its registration may
    have expired. The next collection lists the actual garbage again.

    Raises:
        DamagedObject: the list cannot be read.
    """
    # Write the list even if it is unchanged, to stop a collector that read the markers before the writer registered.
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
    """Take objects off the garbage list, so that no collector deletes them while the caller is a registered writer.

    Raises:
        DamagedObject: the list cannot be read.
    """
    _unlist_selected(objects, lambda name, _: name in names, now_ms, write_unchanged=False)


def _unlist_selected(
    objects: ObjectStore, is_selected: Callable[[str, GarbageObject], bool], now_ms: int, *, write_unchanged: bool
) -> None:
    """Write a new garbage list without the selected objects, retrying if another process writes a list first."""
    for _ in range(_READ_ATTEMPTS):
        previous_list = read_newest_garbage_list(objects)
        others = {name: entry for name, entry in previous_list.objects.items() if not is_selected(name, entry)}
        if len(others) == len(previous_list.objects) and not write_unchanged:
            return
        if write_garbage_list(objects, GarbageList(previous_list.number + 1, now_ms, others)):
            return
    # Giving up only costs time, because a snapshot is never published without its objects.
    event_log.warning(
        "the garbage list kept changing, so some objects may be uploaded again", repository=objects.location
    )


def put_pack(repository: Repository, builder: PackBuilder, excluded_names: Collection[str]) -> bytes:
    """Store a pack and return its digest. A nonce is added to avoid `excluded_names`. For errors, see `put_table`."""
    data, data_digest = builder.finish()
    while storage.format_pack_name(data_digest.hex()) in excluded_names:
        builder.add_nonce(os.urandom(NONCE_BYTES))
        data, data_digest = builder.finish()
    repository.put_pack(data, data_digest)
    return data_digest
