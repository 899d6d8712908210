"""Checks a whole repository, and repairs it.

A check looks at every snapshot and every object that it needs, but reads only a part of the data. It starts after the
last pack of the previous check, in the order of their digests. So twenty checks of 5 % read all data once.
`verify_snapshot` reads one snapshot completely. A check records which objects are damaged or missing. The
coordinator reports them, new snapshots do not use them, and the next check reads them again. Of each change file, a
check reads the header. Change files take their turn among the packs to be read completely.

The coordinator scrubs instead: the recovery window shows what is missing, and `scrub_repository` reads the bytes.

A repair replaces damaged and missing objects by equal ones. The name of a pack or a page table is the digest of its
content. So the content may come from anywhere: from another repository, or from segments in other packs. Nothing is
deleted.
"""

from __future__ import annotations

import contextlib
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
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
from quiesce_core.repository.repository import Repository, list_snapshot_objects, list_snapshot_tables
from quiesce_core.repository.snapshots.recovery_point import read_checked_table
from quiesce_core.repository.snapshots.users import read_user_table
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.request_pool import run_ahead
from quiesce_core.repository.upkeep import archive_upkeep
from quiesce_core.repository.upkeep.copying import copy_snapshot
from quiesce_core.repository.upkeep.pack_rebuild import rebuild_packs
from quiesce_core.snapshot.containers import MAX_PACK_BYTES, compute_digest
from quiesce_core.snapshot.pages import MAX_TABLE_BYTES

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
    """The result of a check. Sizes are in bytes."""

    snapshots: int
    packs: int
    stored_bytes: int
    # Packs that no snapshot needs. `quiesce snapshots prune` removes them after a grace period.
    unused_bytes: int
    # All records of all snapshots before compression, as if the snapshots shared nothing.
    raw_bytes: int
    read_bytes: int
    damages: list[ObjectDamage]
    change_files: int
    change_bytes: int


class _NeededObject(NamedTuple):
    """An object that a restore may need. `read` reads and checks all its bytes, and raises DamagedObject."""

    name: str
    # For a change file, the average of its archive.
    size: int
    read: Callable[[], object]
    # The timeline, if the object belongs to its archive.
    archive: str = ""


def _find_damage(read: Callable[[], object]) -> DamagedObject | None:
    try:
        read()
    except DamagedObject as damage:
        return damage
    return None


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


def check_repository(
    repository: Repository,
    read_fraction: float,
    now_ms: int,
    progress: Callable[[int, int], None] = lambda _done, _total: None,
) -> CheckReport:
    """Check all manifests and tables, the lengths of all packs, the chains of change files, and some of the data.

    Args:
        repository: the repository.
        read_fraction: how much of the data is read, from 0 to 1.
        now_ms: Unix milliseconds.
        progress: gets the number of bytes that were read, and the number that will be read.
    """
    # Only these notes may be withdrawn. A later one may be about a snapshot that this check does not see.
    known_damaged = markers.read_damaged_objects(repository.objects)
    window, errors = compute_window(repository), dict[str, DamagedObject]()
    # After the manifests. Otherwise the packs of a snapshot that is published meanwhile would seem to be missing.
    pack_sizes = {info.name: info.size for info in repository.list_packs().values()}
    needed_by: defaultdict[str, list[str]] = defaultdict(list)
    for manifest in window.manifests:
        for name in list_snapshot_objects(manifest):
            needed_by[name].append(manifest.snapshot_id)
        for name, read in zip(list_snapshot_tables(manifest), (read_checked_table, read_user_table), strict=False):
            if damage := _find_damage(partial(read, repository, manifest)):
                errors[name] = damage
    errors |= _find_archived_packs(repository, needed_by)
    damages = [damage for timeline in window.timelines.values() for damage in _check_archive(timeline)]
    objects = {
        entry.name: entry
        for entry in _list_needed_objects(window)
        if not (entry.name in errors or entry.name.startswith(storage.TABLES))
    }
    suspect_names = known_damaged | {
        name for name in needed_by.keys() & objects if pack_sizes.get(name) != objects[name].size
    }
    cursors = MarkerStore(repository.objects, CheckCursor, storage.CHECKS)
    due = _select_next_objects(objects, cursors, read_fraction)
    selected = [*(objects[name] for name in sorted((suspect_names & objects.keys()) - due.keys())), *due.values()]
    read_bytes, selected_bytes = 0, sum(entry.size for entry in selected)
    results = run_ahead(_find_damage, ((entry.read, entry.size) for entry in selected), repository.location)
    for count, (entry, damage) in enumerate(zip(selected, results, strict=True), 1):
        if damage is not None and all(entry.name != known.name for known in damages):
            damages.append(ObjectDamage(entry.name, damage, needed_by[entry.name], entry.archive))
        progress(read_bytes := read_bytes + entry.size, selected_bytes)
        if entry.name in due and (not entry.archive or (len(selected) - count) % archive_format.GROUP_FILES == 0):
            _save_cursor(cursors, CheckCursor(entry.name, now_ms))
    damages[:0] = (ObjectDamage(name, error, needed_by[name]) for name, error in errors.items())
    damaged_names = {
        damage.name for damage in damages if damage.archive or not isinstance(damage.error, ObjectArchived)
    }
    with contextlib.suppress(RepositoryUnusable, RepositoryFull):
        markers.update_damaged_objects(repository.objects, damaged_names, known_damaged - damaged_names, now_ms)
    damages[:0] = (ObjectDamage(error.fields["object"], error, []) for error in window.damaged_manifests.values())
    return CheckReport(
        snapshots=len(window.manifests),
        packs=len(pack_sizes),
        stored_bytes=sum(pack_sizes.values()),
        unused_bytes=sum(size for name, size in pack_sizes.items() if name not in needed_by),
        raw_bytes=sum(manifest.totals.bytes_raw for manifest in window.manifests),
        read_bytes=read_bytes,
        damages=damages + _check_key_slots(repository),
        change_files=sum(bool(entry.archive) for entry in objects.values()),
        change_bytes=sum(timeline.outline.listed_bytes for timeline in window.timelines.values()),
    )


def _check_archive(timeline: Timeline) -> Iterator[ObjectDamage]:
    """Read the header of each change file, and the summaries. Of a row of missing files, name the first."""
    archive = timeline.archive
    timeline.outline = outline = describe_archive(archive, (), trust_summaries=False)
    details = dict.fromkeys(outline.unchained_numbers, "it or the file before it was replaced")
    for lost in outline.lost_numbers:
        others = f", and so are the next {len(lost) - 1:,} files" if len(lost) > 1 else ""
        details[lost.start] = f"it is missing{others}"
        details |= {number: "its header or its length is wrong" for number, _ in archive.list_range(lost)}
    for number, detail in sorted(details.items()):
        name = archive.format_name(number)
        yield ObjectDamage(name, archive.repository.build_damage_error(name, detail), [], timeline.id)
    for group in archive.list_summarized_groups(archive_format.get_group(outline.numbers.start)):
        name = archive_format.format_summary_name(timeline.id, group)
        damage = _find_damage(partial(archive.read_object, name, group, SummaryHeader))
        if damage is not None and group >= archive.read_first_group():
            yield ObjectDamage(name, damage, [], timeline.id)


def _check_key_slots(repository: Repository) -> list[ObjectDamage]:
    damages: list[ObjectDamage] = []
    if repository.encrypted:
        # Imported here, because the library takes time to load.
        from quiesce_core.repository.keys.keys import read_key_slots

        read_key_slots(
            repository.encrypted.inner, lambda error: damages.append(ObjectDamage(error.fields["object"], error, []))
        )
    return damages


def _find_archived_packs(repository: Repository, names: Iterable[str]) -> dict[str, ObjectArchived]:
    """Return those of the packs that are archived and not thawed, each with its error."""
    errors = {}
    for name in sorted(repository.objects.list_archived_objects(storage.PACKS).intersection(names)):
        try:
            repository.objects.get_range(name, 0, 1)
        except ObjectArchived as error:
            errors[name] = error
        except (DamagedObject, FileNotFoundError):
            continue  # the other steps of a check find this
    return errors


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


def _save_cursor(cursors: MarkerStore[CheckCursor], cursor: CheckCursor) -> None:
    # A copy that can only be read can be checked, too. Then each check begins at the same place.
    with contextlib.suppress(RepositoryUnusable, RepositoryFull):
        old_names = cursors.list_names()
        cursors.add("check", cursor)
        for name, _ in old_names:
            cursors.remove(name)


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
    throttle, damaged = Throttle(max(2_000 * total_bytes // period_ms, _MIN_SCRUB_BYTES_PER_S)), set[str]()
    for done, entry in enumerate(due):
        progress(done, len(due))
        throttle.consume(entry.size)
        # An archived object is intact, although a restore must thaw it first.
        if (damage := _find_damage(entry.read)) and not isinstance(damage, ObjectArchived):
            damaged.add(entry.name)
    intact = known_damaged & ({entry.name for entry in due} - damaged)
    if has_changed := bool(intact or damaged - known_damaged):
        markers.update_damaged_objects(repository.objects, damaged, intact, until_ms)
    return has_changed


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
