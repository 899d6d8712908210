"""Notes the damage that checks find, and repairs it.

Reading all data is expensive, so each check reads a sample: `report_damage`, for the command, continues after the
previous run, and `scrub_repository`, for the coordinator, follows the clock. Both note which objects are damaged or
missing. The coordinator reports these objects, new snapshots do not use them, and the next check reads them again.

A repair replaces damaged and missing objects by equal ones. The name of a pack or a page table is the digest of its
content. So the content may come from anywhere: from another repository, or from segments in other packs. Nothing is
deleted.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import chain

import msgspec

from quiesce import reasons
from quiesce.errors import DamagedObject, ObjectArchived, RepositoryFull, RepositoryUnusable, UnknownSnapshot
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


def report_damage(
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
    change_files = read_bytes = 0

    def read_sample(needed: Iterator[NeededObject], findings: RepositoryFindings) -> None:
        nonlocal change_files, read_bytes
        # Read the objects that may be damaged, and then those whose turn it is. The tables have just been read.
        objects = {entry.name: entry for entry in needed if not entry.name.startswith(storage.TABLES)}
        change_files = sum(bool(entry.archive) for entry in objects.values())
        suspect_names = (known_damaged | findings.missing_names) & objects.keys()
        cursors = MarkerStore(repository.objects, CheckCursor, storage.CHECKS)
        due = _select_next_objects(objects, cursors, read_fraction)
        selected = [*(objects[name] for name in sorted(suspect_names - due.keys())), *due.values()]
        selected_bytes = sum(entry.size for entry in selected)
        requests = ((entry, entry.size) for entry in selected)
        for count, entry in enumerate(run_ahead(findings.read_data, requests, repository.location), 1):
            progress(read_bytes := read_bytes + entry.size, selected_bytes)
            # A cursor after each small change file would cost more than reading the file.
            if entry.name in due and (not entry.archive or (len(selected) - count) % archive_format.GROUP_FILES == 0):
                # A copy that can only be read can be checked, too. Then each check begins at the same place.
                with event_log.warn_on_error("a check cannot store its position", RepositoryUnusable, RepositoryFull):
                    cursors.replace("check", CheckCursor(entry.name, now_ms))

    depth = Depth.LISTING | Depth.METADATA | Depth.DATA
    findings = check_repository(repository, depth, window.manifests, window.timelines.values(), read_sample=read_sample)
    with event_log.warn_on_error("a check cannot note the damage", RepositoryUnusable, RepositoryFull):
        _note_damage(repository, findings, known_damaged, now_ms)
    return _build_report(window, findings, change_files, read_bytes)


def _note_damage(repository: Repository, findings: RepositoryFindings, rechecked_names: set[str], now_ms: int) -> bool:
    """Note the damage in the repository. Return whether the notes changed.

    `rechecked_names` had a note before. Those that this check has not found damaged lose it.
    """
    # An archived object is intact, although a restore must thaw it first.
    damaged = {name for name, (error, _) in findings.errors.items() if not isinstance(error, ObjectArchived)}
    if damaged or rechecked_names:
        markers.update_damaged_objects(repository.objects, damaged, rechecked_names - damaged, now_ms)
    return damaged != rechecked_names


def _build_report(
    window: RecoveryWindow, findings: RepositoryFindings, change_files: int, read_bytes: int
) -> CheckReport:
    snapshots_by_object: dict[str, list[str]] = {}
    for manifest in window.manifests if findings.errors else ():
        for name in list_snapshot_objects(manifest).keys() & findings.errors.keys():
            snapshots_by_object.setdefault(name, []).append(manifest.snapshot_id)
    needed_objects = list_objects_of_snapshots(window.manifests)
    manifest_sizes = [info.size for info in window.repository.objects.list_objects(storage.SNAPSHOTS)]
    pack_sizes = {name: size for name, size in findings.sizes.items() if storage.parse_pack_name(name)}
    lengths = {name: segments.values() for name, segments in findings.used_segments.items()}
    used_bytes = {name: compute_pack_size([stored for _, stored in lengths[name]]) for name in lengths}
    change_bytes = sum(timeline.outline.listed_bytes for timeline in window.timelines.values())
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
    # Manifests and keys need no notes, because each reader checks them.
    errors = list(window.damaged_manifests.values())
    if window.repository.encrypted:
        # Imported here, because the library takes time to load.
        from quiesce_core.repository.keys.keys import read_key_slots

        read_key_slots(window.repository.encrypted.inner, errors.append)
    yield from (ObjectDamage(error.fields["object"], error, []) for error in errors)
    for name, (error, archive) in sorted(findings.errors.items()):
        if archive and not isinstance(error, ObjectArchived):
            # The usual remedy does not help, because no other snapshot contains the times of a change file.
            yield ObjectDamage(name, reasons.archive_object_damaged(**error.fields), [], archive)
        else:
            yield ObjectDamage(name, error, snapshots_by_object.get(name, []), archive)


def _select_next_objects(
    objects: dict[str, NeededObject], cursors: MarkerStore[CheckCursor], fraction: float
) -> dict[str, NeededObject]:
    """Return objects with at least a fraction of all bytes, from the position of the latest check on."""
    _, last_name = max(((marker.value.at_ms, marker.value.last) for marker in cursors.read_all()), default=(0, ""))
    selected = {}
    min_bytes = fraction * sum(entry.size for entry in objects.values())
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
    due: list[NeededObject] = []

    def is_due(name: str) -> bool:
        turn_ms = zlib.crc32(name.encode()) * period_ms >> 32
        return (turn_ms - since_ms) % period_ms < until_ms - since_ms or name in known_damaged

    def read_sample(needed: Iterator[NeededObject], findings: RepositoryFindings) -> None:
        total_bytes = 0
        for entry in needed:
            total_bytes += entry.size
            if is_due(entry.name):
                due.append(entry)
        # Twice the average rate lets a scrub catch up after a pause.
        throttle = Throttle(max(2_000 * total_bytes // period_ms, _MIN_SCRUB_BYTES_PER_S))
        for done, entry in enumerate(due):
            progress(done, len(due))
            throttle.consume(entry.size)
            findings.read_data(entry)

    repository.evict_manifests(is_due)
    timelines = list(window.timelines.values())
    findings = check_repository(repository, Depth.DATA, window.manifests, timelines, read_sample=read_sample)
    return _note_damage(repository, findings, known_damaged & {entry.name for entry in due}, until_ms)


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
    """Check a repository as `report_damage` does, and replace the damaged objects.

    `source` is another repository that may have the same snapshots and change files.

    Raises:
        RepositoryFull, RepositoryUnusable: an object could not be written.
    """
    repaired_manifests = _replace_manifests(repository, source) if source else []
    # Snapshots share objects, so the same one can be reported twice.
    damages_by_name = {
        damage.name: damage for damage in report_damage(repository, read_fraction, now_ms, progress).damages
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
    remaining_damages = report_damage(repository, 0, now_ms).damages if damages_by_name else []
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
