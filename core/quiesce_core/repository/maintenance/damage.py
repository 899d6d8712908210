"""Finds damaged objects in a repository, records them in damage markers, and repairs them.

Reading all data is expensive, so each check reads only a sample. `report_damage`, which the command line uses,
continues where its previous run stopped. `scrub_repository`, which the coordinator uses, selects objects by time.
Both record damaged and missing objects in damage markers. The coordinator reports the marked objects, new
snapshots avoid them, and the next check reads them again.

A repair replaces these objects with identical copies, and deletes nothing. Packs and page tables are named after
their content digest, so a replacement can safely come from anywhere: from another repository, or from segments in
other packs.
"""

import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import chain

import msgspec

from quiesce.errors import (
    ArchiveObjectDamaged,
    DamagedObject,
    ObjectArchived,
    RepositoryFull,
    RepositoryUnusable,
    UnknownSnapshot,
)
from quiesce_core.base import event_log
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import markers
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.window import RecoveryWindow, compute_window
from quiesce_core.repository.maintenance import archive_upkeep
from quiesce_core.repository.maintenance.copying import copy_snapshot
from quiesce_core.repository.maintenance.pack_rebuild import rebuild_packs
from quiesce_core.repository.markers import MarkerStore
from quiesce_core.repository.repository import Repository, list_objects_of_snapshots, list_snapshot_objects
from quiesce_core.repository.snapshots.check import Depth, NeededObject, RepositoryFindings, check_repository
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.request_pool import run_ahead
from quiesce_core.snapshot.containers import MAX_PACK_BYTES, compute_digest, compute_pack_size
from quiesce_core.snapshot.pages import MAX_TABLE_BYTES

_MIN_SCRUB_BYTES_PER_S = 4 << 20


class CheckCursor(msgspec.Struct, frozen=True):
    """Where a check stopped: `last` is the name of the last object that it read. `at_ms` is in Unix milliseconds."""

    last: str
    at_ms: int


@dataclass(frozen=True, slots=True)
class ObjectDamage:
    """A damaged or missing object, and the snapshots that need it. `name` is the unencrypted object name."""

    name: str
    error: DamagedObject
    snapshots: list[str]
    # The id of the archive that the object belongs to, if any.
    archive: str = ""


@dataclass(frozen=True, slots=True)
class CheckReport:
    """The result of a check, with storage statistics. Sizes are in bytes."""

    snapshots: int
    # Packs, tables, manifests and change files.
    objects: int
    stored_bytes: int
    # The total size of the records if every snapshot were restored.
    raw_bytes: int
    # The deduplicated size of the records, before and after compression. Delta encoding counts as compression.
    unique_bytes: int
    compressed_bytes: int
    # Space that no snapshot needs, including the unused parts of packs that are still referenced.
    unused_bytes: int
    # Only the entirely unreferenced packs. Garbage collection deletes them after a grace period.
    garbage_bytes: int
    change_files: int
    change_bytes: int
    read_bytes: int
    damages: list[ObjectDamage]


def report_damage(
    repository: Repository,
    read_fraction: float,
    now_ms: int,
    progress: Callable[[int, int], None] = lambda _done, _total: None,
) -> CheckReport:
    """Check that all needed objects exist, verify all metadata and a sample of the data, and mark any damage.

    `read_fraction` (0 to 1) is the share of the packs and change files to read. They are read in name order from
    a cursor stored in the repository, so twenty checks of 5% read all data once. Objects that are already
    suspected of damage are always read. `progress(done, total)` counts bytes.
    """
    # Only objects that are marked as damaged now may be unmarked afterwards. A marker that another process adds in
    # the meantime may concern a new snapshot, which this check does not cover.
    known_damaged = markers.read_damaged_objects(repository.objects)
    window = compute_window(repository)
    change_files = 0
    read_bytes = 0

    def read_sample(needed: Iterator[NeededObject], findings: RepositoryFindings) -> None:
        """Verify the suspect objects and the next `read_fraction` of `needed`, saving a cursor for the next check.

        `findings.read_data` verifies one object and records any damage. `entry.archive` is set only for change files.
        """
        nonlocal change_files, read_bytes
        # Skip the tables, because the metadata check has just read them.
        objects = {entry.name: entry for entry in needed if not entry.name.startswith(storage.TABLES)}
        change_files = sum(bool(entry.archive) for entry in objects.values())
        suspect_names = (known_damaged | findings.missing_names) & objects.keys()
        cursors = MarkerStore(repository.objects, CheckCursor, storage.CHECKS)
        sample = _select_next_objects(objects, cursors, read_fraction)
        objects_to_read = [objects[name] for name in sorted(suspect_names - sample.keys())]
        objects_to_read += sample.values()
        bytes_to_read = sum(entry.size for entry in objects_to_read)

        requests = ((entry, entry.size) for entry in objects_to_read)
        for count, entry in enumerate(run_ahead(findings.read_data, requests, repository.location), 1):
            read_bytes += entry.size
            progress(read_bytes, bytes_to_read)
            # Change files are small, so saving the cursor after each one would cost more than reading it.
            remaining = len(objects_to_read) - count
            is_worth_saving = not entry.archive or remaining % archive_format.GROUP_FILES == 0
            if entry.name in sample and is_worth_saving:
                # A read-only repository can still be checked, but every check then starts at the same object.
                with event_log.warn_on_error(
                    "could not store the position of a check", RepositoryUnusable, RepositoryFull
                ):
                    cursors.replace("check", CheckCursor(entry.name, now_ms))

    depth = Depth.LISTING | Depth.METADATA | Depth.DATA
    findings = check_repository(repository, depth, window.manifests, window.timelines.values(), read_sample=read_sample)
    with event_log.warn_on_error("could not write a damage marker", RepositoryUnusable, RepositoryFull):
        _mark_damage(repository, findings, known_damaged, now_ms)
    return _build_report(window, findings, change_files, read_bytes)


def _mark_damage(repository: Repository, findings: RepositoryFindings, rechecked_names: set[str], now_ms: int) -> bool:
    """Update the damage markers from the findings of a check. Return whether they changed.

    `rechecked_names` were marked before the check. They are unmarked unless it found them damaged again.
    """
    # An object in an archive storage class is intact, although it must be thawed before a restore.
    damaged = {name for name, (error, _) in findings.errors.items() if not isinstance(error, ObjectArchived)}
    if damaged or rechecked_names:
        markers.update_damaged_objects(repository.objects, damaged, rechecked_names - damaged, now_ms)
    return damaged != rechecked_names


def _build_report(
    window: RecoveryWindow, findings: RepositoryFindings, change_files: int, read_bytes: int
) -> CheckReport:
    """Compute the storage statistics from a check's findings, and list which snapshots each damaged object affects.

    Snapshots share compressed segments, which are stored together in packs. The sizes show what each step saves:
    `raw_bytes` counts every snapshot in full, `unique_bytes` counts each segment once, and `compressed_bytes` is
    their stored size. `unused_bytes` is the space in packs that no snapshot uses, of which `garbage_bytes` is in
    entirely unreferenced packs.
    """
    snapshots_by_object: dict[str, list[str]] = {}
    if findings.errors:
        for manifest in window.manifests:
            for name in list_snapshot_objects(manifest).keys() & findings.errors.keys():
                snapshots_by_object.setdefault(name, []).append(manifest.snapshot_id)

    needed_objects = list_objects_of_snapshots(window.manifests)
    manifest_sizes = [info.size for info in window.repository.objects.list_objects(storage.SNAPSHOTS)]
    pack_sizes = {name: size for name, size in findings.sizes.items() if storage.parse_pack_name(name)}
    # For each pack, the (raw, stored) lengths of the segments that snapshots still use.
    lengths = {name: segments.values() for name, segments in findings.used_segments.items()}
    used_bytes = {name: compute_pack_size([stored for _, stored in lengths[name]]) for name in lengths}
    change_bytes = sum(timeline.coverage.listed_bytes for timeline in window.timelines.values())
    return CheckReport(
        snapshots=len(window.manifests),
        objects=len(findings.sizes) + len(manifest_sizes) + change_files,
        stored_bytes=sum(findings.sizes.values()) + sum(manifest_sizes) + change_bytes,
        raw_bytes=sum(manifest.totals.bytes_raw for manifest in window.manifests),
        unique_bytes=sum(raw for raw, _ in chain(*lengths.values())),
        compressed_bytes=sum(stored for _, stored in chain(*lengths.values())),
        unused_bytes=sum(max(size - used_bytes.get(name, 0), 0) for name, size in pack_sizes.items()),
        garbage_bytes=sum(size for name, size in pack_sizes.items() if name not in needed_objects),
        change_files=change_files,
        change_bytes=change_bytes,
        read_bytes=read_bytes,
        damages=list(_list_damages(window, findings, snapshots_by_object)),
    )


def _list_damages(
    window: RecoveryWindow, findings: RepositoryFindings, snapshots_by_object: dict[str, list[str]]
) -> Iterator[ObjectDamage]:
    """Yield the damaged manifests and key slots, followed by the damaged objects in `findings`."""
    # Manifests and key slots need no damage markers, because every reader verifies them.
    errors = list(window.damaged_manifests.values())
    if window.repository.encrypted:
        # Imported lazily, because the cryptography library is slow to load.
        from quiesce_core.repository.keys.keys import read_key_slots

        read_key_slots(window.repository.encrypted.inner, errors.append)
    yield from (ObjectDamage(error.fields["object"], error, []) for error in errors)
    for name, (error, archive) in sorted(findings.errors.items()):
        if archive and not isinstance(error, ObjectArchived):
            # The usual hint to restore another snapshot does not apply: none covers the period of a change file.
            yield ObjectDamage(name, ArchiveObjectDamaged(**error.fields), [], archive)
        else:
            yield ObjectDamage(name, error, snapshots_by_object.get(name, []), archive)


def _select_next_objects(
    objects: dict[str, NeededObject], cursors: MarkerStore[CheckCursor], fraction: float
) -> dict[str, NeededObject]:
    """Select at least `fraction` of all bytes, in name order, starting after the newest cursor and wrapping around."""
    _, last_name = max(((marker.value.at_ms, marker.value.last) for marker in cursors.read_all()), default=(0, ""))
    selected = {}
    remaining_bytes = fraction * sum(entry.size for entry in objects.values())
    for name in sorted(objects, key=lambda name: (name <= last_name, name)):
        if remaining_bytes <= 0:
            break
        selected[name] = objects[name]
        remaining_bytes -= objects[name].size
    return selected


def scrub_repository(window: RecoveryWindow, since_ms: int, until_ms: int, period_ms: int) -> bool:
    """Verify the objects that are due between two Unix times. Return whether the damage markers changed.

    A hash of its name assigns each object a fixed offset within `period_ms`, so it is read once per period even as
    other objects are added and deleted. Objects already marked as damaged are read on every call. Reads are
    throttled.
    """
    repository = window.repository
    known_damaged = markers.read_damaged_objects(repository.objects)
    due: list[NeededObject] = []

    def is_due(name: str) -> bool:
        # Scale the 32-bit hash to the length of the period.
        offset_ms = (zlib.crc32(name.encode()) * period_ms) >> 32
        due_after_ms = (offset_ms - since_ms) % period_ms
        return due_after_ms < until_ms - since_ms or name in known_damaged

    def read_sample(needed: Iterator[NeededObject], findings: RepositoryFindings) -> None:
        total_bytes = 0
        for entry in needed:
            total_bytes += entry.size
            if is_due(entry.name):
                due.append(entry)
        # Allow twice the average rate, so that the scrub can catch up after a pause.
        bytes_per_s = 2 * total_bytes * 1_000 // period_ms
        throttle = Throttle(max(bytes_per_s, _MIN_SCRUB_BYTES_PER_S))
        for entry in due:
            throttle.consume(entry.size)
            findings.read_data(entry)

    # Manifests are verified whenever they are loaded, so evicting them from the cache is enough.
    repository.evict_manifests(is_due)
    timelines = list(window.timelines.values())
    findings = check_repository(repository, Depth.DATA, window.manifests, timelines, read_sample=read_sample)
    rechecked_names = known_damaged & {entry.name for entry in due}
    return _mark_damage(repository, findings, rechecked_names, until_ms)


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
    """Find damage with `report_damage`, replace the damaged objects, and check again to see what remains.

    Replacements come from `source`, another repository that may contain the same snapshots and change files.
    Packs that are not available there are rebuilt from segments in other packs, if possible.

    Raises:
        RepositoryFull, RepositoryUnusable: an object could not be written.
    """
    repaired_manifests = _replace_manifests(repository, source) if source else []
    damages = report_damage(repository, read_fraction, now_ms, progress).damages
    # Snapshots share objects, so an object can be reported twice.
    damages_by_name = {damage.name: damage for damage in damages}

    damaged_archives = {damage.archive for damage in damages_by_name.values() if damage.archive}
    for timeline_id in damaged_archives:
        source_archive = Archive(source, timeline_id) if source else None
        archive_upkeep.repair_archive(Archive(repository, timeline_id), source_archive, damages_by_name)

    lost_packs = []
    for name, damage in damages_by_name.items():
        if damage.archive:
            continue  # part of an archive, and so already handled above
        data = _fetch_intact_object(source, name) if source else None
        if data:
            repository.replace_content_addressed(name, data)
        elif pack := storage.parse_pack_name(name):
            lost_packs.append(pack)
    rebuild_packs(repository, lost_packs)

    # Even with a fraction of 0, this rereads the objects that the first check marked as damaged.
    remaining_damages = report_damage(repository, 0, now_ms).damages if damages_by_name else []
    repaired_objects = damages_by_name.keys() - {damage.name for damage in remaining_damages}
    return RepairReport([*repaired_manifests, *repaired_objects], remaining_damages)


def _replace_manifests(repository: Repository, source: Repository) -> list[str]:
    """Copy each snapshot with a damaged manifest from `source`. Return the names of the repaired manifests."""
    damaged_names: list[str] = []
    repository.list_snapshots(lambda error: damaged_names.append(error.fields["object"]))
    repaired_names = []
    for name in damaged_names:
        try:
            manifest = source.read_manifest(storage.parse_manifest_name(name) or "")
            copy_snapshot(source, repository, manifest)
        except UnknownSnapshot, DamagedObject:
            continue  # the check that follows reports this manifest
        repaired_names.append(name)
    return repaired_names


def _fetch_intact_object(source: Repository, name: str) -> bytes | None:
    """Return an undamaged copy of a pack or a table, or None."""
    try:
        data = source.objects.get(name, max(MAX_PACK_BYTES, MAX_TABLE_BYTES))
    except FileNotFoundError, DamagedObject:
        return None
    return data if compute_digest(data).hex() == storage.parse_content_digest(name) else None
