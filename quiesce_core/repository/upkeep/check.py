"""Checks a whole repository, and repairs it.

A check has these depths, the cheapest first:

1. Listing: each object exists with the right length (`ObjectListing`). The recovery window, publications, copies,
   retention and the dry run of a restore stop here.
2. Metadata: the tables fit their manifests, and the headers of the change files form a chain.
3. Data: the bytes of an object fit its digest. Each run reads only a part of the objects.
4. Records: each page of one snapshot is decoded, and fits its checksum (`verify_snapshot`).

`check_repository` is the command, with the depths 1 to 3. The coordinator has depth 1 from the recovery window, and
adds depth 3 with `scrub_repository`. Both note which objects are damaged or missing. The coordinator reports these
objects, new snapshots do not use them, and the next check reads them again.

A repair replaces damaged and missing objects by equal ones. The name of a pack or a page table is the digest of its
content. So the content may come from anywhere: from another repository, or from segments in other packs. Nothing is
deleted.
"""

from __future__ import annotations

import contextlib
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import chain
from typing import NamedTuple

import msgspec

from quiesce import reasons
from quiesce.errors import (
    DamagedObject,
    ObjectArchived,
    RepositoryFull,
    RepositoryUnusable,
    UnknownSnapshot,
    suppress_errors,
)
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import markers
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.archive_format import SummaryHeader
from quiesce_core.repository.archive.clocks import subtract_intervals
from quiesce_core.repository.archive.outline import describe_archive
from quiesce_core.repository.archive.window import RecoveryWindow, Timeline, compute_window
from quiesce_core.repository.markers import MarkerStore
from quiesce_core.repository.repository import ObjectListing, Repository, list_snapshot_objects
from quiesce_core.repository.snapshots.recovery_point import read_checked_table
from quiesce_core.repository.snapshots.users import read_user_table
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.request_pool import run_ahead
from quiesce_core.repository.upkeep import archive_upkeep
from quiesce_core.repository.upkeep.copying import copy_snapshot
from quiesce_core.repository.upkeep.pack_rebuild import rebuild_packs
from quiesce_core.snapshot.containers import MAX_PACK_BYTES, compute_digest, compute_pack_size
from quiesce_core.snapshot.pages import MAX_TABLE_BYTES, PageTable

_MIN_SCRUB_BYTES_PER_S = 4 << 20


class CheckCursor(msgspec.Struct, frozen=True):
    """How far a check has read: the name of its last object. `at_ms`: Unix milliseconds."""

    last: str
    at_ms: int


@dataclass(frozen=True, slots=True)
class ObjectDamage:
    """A damaged or missing object, and the snapshots that need it. `name` is its name before the encryption."""

    name: str
    error: DamagedObject
    snapshots: list[str]
    # The cluster, if the object belongs to its archive.
    archive: str = ""


@dataclass(frozen=True, slots=True)
class CheckReport:
    """The result of a check, and what the repository stores. Sizes are in bytes."""

    snapshots: int
    # Packs, tables, manifests and change files.
    objects: int
    stored_bytes: int
    # The records of all snapshots, as if each was restored.
    raw_bytes: int
    # The records without repetitions: before compression, and after it. Deltas count as compression.
    unique_bytes: int
    compressed_bytes: int
    # What no snapshot needs: whole packs, and parts of packs.
    unused_bytes: int
    # Only the whole packs. Garbage collection removes them after a grace period.
    garbage_bytes: int
    change_files: int
    change_bytes: int
    read_bytes: int
    damages: list[ObjectDamage]


class _NeededObject(NamedTuple):
    """An object that a restore may need. `read` reads and checks all its bytes, and raises DamagedObject."""

    name: str
    # For a change file, the average of its archive.
    size: int
    read: Callable[[], object]
    # The timeline, if the object belongs to its archive.
    archive: str = ""


def _list_needed_objects(window: RecoveryWindow) -> Iterator[_NeededObject]:
    """Yield the packs, tables and change files of a window."""
    entries = {name: entry for manifest in window.manifests for name, entry in list_snapshot_objects(manifest).items()}
    for name, entry in entries.items():
        yield _NeededObject(name, entry.size, partial(window.repository.get_verified, name, entry.digest, entry.size))
    for timeline in list(window.timelines.values()):
        archive, outline = timeline.archive, timeline.outline
        # A missing file needs no read and no note, but a damaged one must be read to withdraw its note.
        lost = [(hole[0], hole[-1]) for hole in outline.lost_numbers]
        runs = subtract_intervals((outline.numbers.start, outline.numbers.stop - 1), lost)
        damaged = (number for hole in outline.lost_numbers for number, _ in archive.list_range(hole))
        for number in chain(damaged, *(range(first, last + 1) for first, last in runs)):
            size, read = outline.listed_bytes // len(outline.numbers) or 1, partial(_read_change_file, archive, number)
            yield _NeededObject(archive.format_name(number), size, read, timeline.id)


def _read_change_file(archive: Archive, number: int) -> None:
    # Retention may just have deleted it.
    with suppress_errors(reasons.changes_not_archived):
        archive.read_unpruned_file(number)


class _Check:
    """The steps of a check of one recovery window, and the damage that they have found."""

    def __init__(self, window: RecoveryWindow) -> None:
        self._window = window
        self._repository = window.repository
        # By the name of the object: its first error, and its timeline if it belongs to an archive.
        self._errors: dict[str, tuple[DamagedObject, str]] = {}
        # The raw and the stored length of each segment that a table names, by the name of its pack and its offset.
        self._used_segments: defaultdict[str, dict[int, tuple[int, int]]] = defaultdict(dict)

    @contextlib.contextmanager
    def _collect_damage(self, name: str, archive: str = "") -> Iterator[None]:
        try:
            yield
        except DamagedObject as error:
            # The traceback would keep the bytes of the object in memory.
            self._errors.setdefault(name, (error.with_traceback(None), archive))

    @cached_property
    def _snapshots_by_object(self) -> dict[str, list[str]]:
        snapshot_ids: dict[str, list[str]] = {}
        for manifest in self._window.manifests:
            for name in list_snapshot_objects(manifest):
                snapshot_ids.setdefault(name, []).append(manifest.snapshot_id)
        return snapshot_ids

    def read_metadata(self) -> None:
        """Read all tables, and the headers of all change files. Find the packs that are archived and not thawed."""
        repository = self._repository
        for manifest in self._window.manifests:
            with self._collect_damage(storage.format_table_name(manifest.table.digest)):
                self._count_segments(read_checked_table(repository, manifest))
            if manifest.user_table is not None:
                with self._collect_damage(storage.format_user_table_name(manifest.user_table.digest)):
                    read_user_table(repository, manifest)
        for name in repository.objects.list_archived_objects(storage.PACKS).intersection(self._snapshots_by_object):
            # The listing shows the packs that are missing.
            with self._collect_damage(name), contextlib.suppress(FileNotFoundError):
                repository.objects.get_range(name, 0, 1)
        for timeline in self._window.timelines.values():
            self._read_headers(timeline)

    def _count_segments(self, table: PageTable) -> None:
        segments = [self._used_segments[storage.format_pack_name(pack.hex())] for pack in table.packs]
        for frame in (frame for row in table.rows for frame in row.frames):
            segments[frame.pack][frame.offset] = frame.raw_length, frame.stored_length

    def _read_headers(self, timeline: Timeline) -> None:
        """Read the header of each change file, and the summaries. Of a row of missing files, name the first."""
        archive = timeline.archive
        timeline.outline = outline = describe_archive(archive, (), trust_summaries=False)
        details = dict.fromkeys(outline.unchained_numbers, "it or the file before it was replaced")
        for lost in outline.lost_numbers:
            others = f", and so are the next {len(lost) - 1:,} files" if len(lost) > 1 else ""
            details[lost.start] = f"it is missing{others}"
            details |= {number: "its header or its length is wrong" for number, _ in archive.list_range(lost)}
        for number, detail in details.items():
            name = archive.format_name(number)
            self._errors[name] = self._repository.build_damage_error(name, detail), timeline.id
        for group in archive.list_summarized_groups(archive_format.get_group(outline.numbers.start)):
            name = archive_format.format_summary_name(timeline.id, group)
            with self._collect_damage(name, timeline.id):
                archive.read_object(name, group, SummaryHeader)
            if name in self._errors and group < archive.read_first_group():
                del self._errors[name]  # retention has just deleted it

    def read_data(self, entry: _NeededObject) -> _NeededObject:
        """Read all bytes of an object, and return `entry`. Several threads may call this at the same time."""
        with self._collect_damage(entry.name, entry.archive):
            entry.read()
        return entry

    def note_damage(self, rechecked_names: set[str], now_ms: int) -> bool:
        """Note the damage in the repository. Return whether the notes changed.

        `rechecked_names` had a note before. Those that this check has not found damaged lose it.
        """
        # An archived object is intact, although a restore must thaw it first.
        damaged = {name for name, (error, _) in self._errors.items() if not isinstance(error, ObjectArchived)}
        if damaged or rechecked_names:
            markers.update_damaged_objects(self._repository.objects, damaged, rechecked_names - damaged, now_ms)
        return damaged != rechecked_names

    def build_report(self, listing: ObjectListing, change_files: int, read_bytes: int) -> CheckReport:
        """Return the sizes and the damage, after `read_metadata`."""
        window = self._window
        manifest_sizes = [info.size for info in self._repository.objects.list_objects(storage.SNAPSHOTS)]
        pack_sizes = {name: size for name, size in listing.sizes.items() if storage.parse_pack_name(name)}
        lengths = {name: segments.values() for name, segments in self._used_segments.items()}
        used_bytes = {name: compute_pack_size([stored for _, stored in lengths[name]]) for name in lengths}
        change_bytes = sum(timeline.outline.listed_bytes for timeline in window.timelines.values())
        return CheckReport(
            snapshots=len(window.manifests),
            objects=len(listing.sizes) + len(manifest_sizes) + change_files,
            stored_bytes=sum(listing.sizes.values()) + sum(manifest_sizes) + change_bytes,
            raw_bytes=sum(manifest.totals.bytes_raw for manifest in window.manifests),
            unique_bytes=sum(raw for raw, _ in chain(*lengths.values())),
            compressed_bytes=sum(stored for _, stored in chain(*lengths.values())),
            unused_bytes=sum(max(size - used_bytes.get(name, 0), 0) for name, size in pack_sizes.items()),
            garbage_bytes=sum(size for name, size in pack_sizes.items() if name not in self._snapshots_by_object),
            change_files=change_files,
            change_bytes=change_bytes,
            read_bytes=read_bytes,
            damages=list(self._list_damages()),
        )

    def _list_damages(self) -> Iterator[ObjectDamage]:
        # Manifests and keys need no notes, because each reader checks them.
        errors = list(self._window.damaged_manifests.values())
        if self._repository.encrypted:
            # Imported here, because the library takes time to load.
            from quiesce_core.repository.keys.keys import read_key_slots

            read_key_slots(self._repository.encrypted.inner, errors.append)
        yield from (ObjectDamage(error.fields["object"], error, []) for error in errors)
        for name, (error, archive) in sorted(self._errors.items()):
            yield ObjectDamage(name, error, self._snapshots_by_object.get(name, []), archive)


def check_repository(
    repository: Repository,
    read_fraction: float,
    now_ms: int,
    progress: Callable[[int, int], None] = lambda _done, _total: None,
) -> CheckReport:
    """Check the listing, all metadata, and some of the data.

    Args:
        repository: the repository.
        read_fraction: how much of the packs and change files is read, from 0 to 1. A check starts after the last object
            of the previous check, in the order of their names. So twenty checks of 5 % read all data once.
        now_ms: Unix milliseconds.
        progress: gets the number of bytes that were read, and the number that will be read.
    """
    # Only these notes may be withdrawn. A later one may be about a snapshot that this check does not see.
    known_damaged = markers.read_damaged_objects(repository.objects)
    window = compute_window(repository)
    listing = ObjectListing(repository, known_damaged)
    check = _Check(window)
    check.read_metadata()

    # Read the objects that may be damaged, and then those whose turn it is. The tables have just been read.
    objects = {entry.name: entry for entry in _list_needed_objects(window) if not entry.name.startswith(storage.TABLES)}
    suspect_names = known_damaged.union(*map(listing.find_missing, window.manifests)) & objects.keys()
    cursors = MarkerStore(repository.objects, CheckCursor, storage.CHECKS)
    due = _select_next_objects(objects, cursors, read_fraction)
    selected = [*(objects[name] for name in sorted(suspect_names - due.keys())), *due.values()]
    read_bytes, selected_bytes = 0, sum(entry.size for entry in selected)
    requests = ((entry, entry.size) for entry in selected)
    for count, entry in enumerate(run_ahead(check.read_data, requests, repository.location), 1):
        progress(read_bytes := read_bytes + entry.size, selected_bytes)
        # A cursor after each small change file would cost more than reading the file.
        if entry.name in due and (not entry.archive or (len(selected) - count) % archive_format.GROUP_FILES == 0):
            # A copy that can only be read can be checked, too. Then each check begins at the same place.
            with contextlib.suppress(RepositoryUnusable, RepositoryFull):
                cursors.replace("check", CheckCursor(entry.name, now_ms))

    with contextlib.suppress(RepositoryUnusable, RepositoryFull):
        check.note_damage(known_damaged, now_ms)
    return check.build_report(listing, sum(bool(entry.archive) for entry in objects.values()), read_bytes)


def _select_next_objects(
    objects: dict[str, _NeededObject], cursors: MarkerStore[CheckCursor], fraction: float
) -> dict[str, _NeededObject]:
    """Return objects with at least a fraction of all bytes, from the position of the latest check on."""
    _, last_name = max(((marker.value.at_ms, marker.value.last) for marker in cursors.read_all()), default=(0, ""))
    selected, min_bytes = {}, fraction * sum(entry.size for entry in objects.values())
    for name in sorted(objects, key=lambda name: (name <= last_name, name)):
        if min_bytes <= 0:
            break
        selected[name] = objects[name]
        min_bytes -= objects[name].size
    return selected


def scrub_repository(
    window: RecoveryWindow, since_ms: int, until_ms: int, period_ms: int, progress: Callable[[int, int], None]
) -> bool:
    """Read the objects whose turn is between two Unix times, and note their damage. Return whether the notes changed.

    The name of an object gives it one time in each `period_ms`. So each object is read once in a period, however
    others come and go. Objects with a damage note are read each time. `progress` may raise an error to stop.
    """
    repository = window.repository
    known_damaged = markers.read_damaged_objects(repository.objects)

    def is_due(name: str) -> bool:
        turn_ms = zlib.crc32(name.encode()) * period_ms >> 32
        return (turn_ms - since_ms) % period_ms < until_ms - since_ms or name in known_damaged

    repository.evict_manifests(is_due)
    due, total_bytes = list[_NeededObject](), 0
    for entry in _list_needed_objects(window):
        total_bytes += entry.size
        if is_due(entry.name):
            due.append(entry)
    # Twice the average rate lets a scrub catch up after a pause.
    throttle = Throttle(max(2_000 * total_bytes // period_ms, _MIN_SCRUB_BYTES_PER_S))
    check = _Check(window)
    for done, entry in enumerate(due):
        progress(done, len(due))
        throttle.consume(entry.size)
        check.read_data(entry)
    return check.note_damage(known_damaged & {entry.name for entry in due}, until_ms)


@dataclass(frozen=True, slots=True)
class RepairReport:
    """The result of a repair: the names of the repaired objects, and the damage that is left."""

    repaired: list[str]
    remaining_damages: list[ObjectDamage]


def repair_repository(
    repository: Repository,
    source: Repository | None,
    read_fraction: float,
    now_ms: int,
    progress: Callable[[int, int], None] = lambda _done, _total: None,
) -> RepairReport:
    """Check a repository as `check_repository` does, and replace the damaged objects.

    `source` is another repository that may have the same snapshots and change files.

    Raises:
        RepositoryFull, RepositoryUnusable: an object could not be written.
    """
    repaired_manifests = _replace_manifests(repository, source) if source else []
    # Snapshots share objects, so the same one can be reported twice.
    damages_by_name = {
        damage.name: damage for damage in check_repository(repository, read_fraction, now_ms, progress).damages
    }
    for cluster_id in {damage.archive for damage in damages_by_name.values()} - {""}:
        source_archive = Archive(source, cluster_id) if source else None
        archive_upkeep.repair_archive(Archive(repository, cluster_id), source_archive, damages_by_name)
    lost_packs = []
    for name in (damage.name for damage in damages_by_name.values() if not damage.archive):
        if source and (data := _fetch_intact_object(source, name)):
            repository.replace_content_addressed(name, data)
        elif pack := storage.parse_pack_name(name):
            lost_packs.append(pack)
    rebuild_packs(repository, lost_packs)
    # This check also reads the packs again that the first one has found damaged.
    remaining_damages = check_repository(repository, 0, now_ms).damages if damages_by_name else []
    return RepairReport(
        [*repaired_manifests, *damages_by_name.keys() - {damage.name for damage in remaining_damages}],
        remaining_damages,
    )


def _replace_manifests(repository: Repository, source: Repository) -> list[str]:
    """Copy the snapshots with damaged manifests again, and return the names of these manifests."""
    damaged_names: list[str] = []
    repository.list_snapshots(lambda error: damaged_names.append(error.fields["object"]))
    repaired_names = []
    for name in damaged_names:
        try:
            manifest = source.read_manifest(storage.parse_manifest_name(name) or "")
            copy_snapshot(source, repository, manifest, lambda _done, _total: None)
        except (UnknownSnapshot, DamagedObject):
            continue  # the check reports the manifest
        repaired_names.append(name)
    return repaired_names


def _fetch_intact_object(source: Repository, name: str) -> bytes | None:
    """Return an undamaged copy of a pack or a table, or None."""
    try:
        data = source.objects.get(name, max(MAX_PACK_BYTES, MAX_TABLE_BYTES))
    except (FileNotFoundError, DamagedObject):
        return None
    return data if compute_digest(data).hex() == storage.parse_content_digest(name) else None
