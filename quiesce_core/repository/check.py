"""Checks a whole repository, and repairs it.

A check looks at every snapshot and every object that it needs, but reads only a part of the data. It starts after the
last pack of the previous check, in the order of their digests. So twenty checks of 5 % read all data once.
`verify_snapshot` reads one snapshot completely. A check records which objects are damaged or missing. The
coordinator reports them, new snapshots do not use them, and the next check reads them again. Of each change file, a
check reads the header. A group of change files takes its turn among the packs to be read completely.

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

import msgspec

from quiesce.errors import DamagedObject, ObjectArchived, RepositoryFull, RepositoryUnusable, UnknownSnapshot
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import archive_format, archive_upkeep, markers, storage
from quiesce_core.repository.archive import Archive, list_archived_clusters
from quiesce_core.repository.copying import copy_snapshot
from quiesce_core.repository.markers import MarkerStore
from quiesce_core.repository.pack_rebuild import rebuild_packs
from quiesce_core.repository.recovery_point import read_checked_table
from quiesce_core.repository.repository import Repository, list_snapshot_objects
from quiesce_core.repository.users import read_user_table
from quiesce_core.repository.window import RecoveryWindow
from quiesce_core.snapshot.containers import MAX_PACK_BYTES, compute_digest
from quiesce_core.snapshot.manifest import Manifest
from quiesce_core.snapshot.pages import MAX_TABLE_BYTES

_MIN_SCRUB_BYTES_PER_S = 4 << 20


class CheckCursor(msgspec.Struct, frozen=True):
    """How far a check has read: the digest of its last pack, or the name of a group. `at_ms`: Unix milliseconds."""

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
    # Packs that no snapshot needs. `quiesce snapshots collect` removes them after a grace period.
    unused_bytes: int
    # All records of all snapshots before compression, as if the snapshots shared nothing.
    raw_bytes: int
    read_bytes: int
    damages: list[ObjectDamage]
    change_files: int
    change_bytes: int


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
    damages: list[ObjectDamage] = []
    # Only these notes may be withdrawn. A later one may be about a snapshot that this check does not see.
    known_damaged = markers.read_damaged_objects(repository.objects)
    needed_sizes: dict[str, int] = {}
    needed_by: defaultdict[str, list[str]] = defaultdict(list)
    manifests = repository.list_snapshots(lambda error: damages.append(ObjectDamage(error.fields["object"], error, [])))
    # After the manifests. Otherwise the packs of a snapshot that is published meanwhile would seem to be missing.
    stored_packs = repository.list_packs()
    for manifest in manifests:
        for summary in manifest.packs:
            needed_sizes[summary.digest] = summary.size
            needed_by[summary.digest].append(manifest.snapshot_id)
        try:
            read_checked_table(repository, manifest)
        except DamagedObject as error:
            damages.append(
                ObjectDamage(storage.format_table_name(manifest.table.digest), error, [manifest.snapshot_id])
            )
    damages += _check_user_tables(repository, manifests)
    for pack, size in needed_sizes.items():
        if pack not in stored_packs or stored_packs[pack].size != size:
            detail = f"it has {stored_packs[pack].size} bytes, not {size}" if pack in stored_packs else "it is missing"
            name = storage.format_pack_name(pack)
            damages.append(ObjectDamage(name, repository.build_damage_error(name, detail), needed_by[pack]))
    damages += _check_key_slots(repository)
    complete_sizes = {
        pack: size for pack, size in needed_sizes.items() if pack in stored_packs and stored_packs[pack].size == size
    }
    for pack, archive_error in _find_archived_packs(repository, complete_sizes).items():
        damages.append(ObjectDamage(storage.format_pack_name(pack), archive_error, needed_by[pack]))
        del complete_sizes[pack]
    archives = [Archive(repository, cluster_id) for cluster_id in list_archived_clusters(repository)]
    archive_checks = {archive: archive_upkeep.check_archive(archive, known_damaged) for archive in archives}
    groups = {
        archive_format.format_group_name(archive.cluster_id, group): (archive, group)
        for archive, check in archive_checks.items()
        for group in check.bytes_by_group
    }
    group_sizes = {name: archive_checks[archive].bytes_by_group[group] for name, (archive, group) in groups.items()}

    def read_pack_or_group(key: str) -> None:
        if key in groups:
            archive_checks[groups[key][0]].damages.update(archive_upkeep.verify_group(*groups[key]))
            return
        name = storage.format_pack_name(key)
        try:
            repository.get_verified(name, key, complete_sizes[key])
        except DamagedObject as error:
            damages.append(ObjectDamage(name, error, needed_by[key]))

    recheck_packs = [pack for pack in complete_sizes if storage.format_pack_name(pack) in known_damaged]
    read_bytes = _read_next_data(
        repository, complete_sizes | group_sizes, recheck_packs, read_pack_or_group, read_fraction, now_ms, progress
    )
    for archive, check in archive_checks.items():
        for name, damage in archive_upkeep.drop_pruned_damage(archive, check.damages).items():
            damages.append(ObjectDamage(name, damage, [], archive.cluster_id))
    damaged_names = {
        damage.name
        for damage in damages
        if damage.archive or (damage.snapshots and not isinstance(damage.error, ObjectArchived))
    }
    with contextlib.suppress(RepositoryUnusable, RepositoryFull):
        markers.update_damaged_objects(repository.objects, damaged_names, known_damaged - damaged_names, now_ms)
    return CheckReport(
        snapshots=len(manifests),
        packs=len(stored_packs),
        stored_bytes=sum(info.size for info in stored_packs.values()),
        unused_bytes=sum(info.size for pack, info in stored_packs.items() if pack not in needed_sizes),
        raw_bytes=sum(manifest.totals.bytes_raw for manifest in manifests),
        read_bytes=read_bytes,
        damages=damages,
        change_files=sum(check.files for check in archive_checks.values()),
        change_bytes=sum(group_sizes.values()),
    )


def _read_next_data(
    repository: Repository,
    sizes: dict[str, int],
    recheck_keys: list[str],
    read: Callable[[str], None],
    read_fraction: float,
    now_ms: int,
    progress: Callable[[int, int], None],
) -> int:
    """Read `recheck_keys`, and the packs and groups in `sizes` whose turn it is. Return the number of bytes."""
    cursors = MarkerStore(repository.objects, CheckCursor, storage.CHECKS)
    selected_keys = _select_next_packs(sizes, cursors, read_fraction * sum(sizes.values()))
    next_keys = dict.fromkeys(key for key in selected_keys if key not in recheck_keys)
    read_bytes, selected_bytes = 0, sum(sizes[key] for key in (*recheck_keys, *next_keys))
    for key in (*recheck_keys, *next_keys):
        read(key)
        read_bytes += sizes[key]
        progress(read_bytes, selected_bytes)
        # A copy that can only be read can be checked, too. Then each check begins at the same place.
        with contextlib.suppress(RepositoryUnusable, RepositoryFull):
            if key in next_keys:
                _save_cursor(cursors, CheckCursor(key, now_ms))
    return read_bytes


def _check_key_slots(repository: Repository) -> list[ObjectDamage]:
    damages: list[ObjectDamage] = []
    if repository.encrypted:
        # Imported here, because the library takes time to load.
        from quiesce_core.repository.keys import read_key_slots

        read_key_slots(
            repository.encrypted.inner, lambda error: damages.append(ObjectDamage(error.fields["object"], error, []))
        )
    return damages


def _check_user_tables(repository: Repository, manifests: list[Manifest]) -> Iterator[ObjectDamage]:
    # Snapshots share a user table as long as no user changes.
    needed_by: defaultdict[str, list[Manifest]] = defaultdict(list)
    for manifest in manifests:
        if manifest.user_table is not None:
            needed_by[storage.format_user_table_name(manifest.user_table.digest)].append(manifest)
    for name, snapshots in needed_by.items():
        try:
            read_user_table(repository, snapshots[0])
        except DamagedObject as error:
            yield ObjectDamage(name, error, [snapshot.snapshot_id for snapshot in snapshots])


def _find_archived_packs(repository: Repository, packs: Iterable[str]) -> dict[str, ObjectArchived]:
    """Return those of the packs that are archived and not thawed, each with its error."""
    archived_names, errors = repository.objects.list_archived_objects(storage.PACKS), {}
    for pack in packs:
        if (name := storage.format_pack_name(pack)) in archived_names:
            try:
                repository.objects.get_range(name, 0, 1)
            except ObjectArchived as error:
                errors[pack] = error
            except (DamagedObject, FileNotFoundError):
                continue  # the other steps of a check find this
    return errors


def _select_next_packs(pack_sizes: dict[str, int], cursors: MarkerStore[CheckCursor], min_bytes: float) -> list[str]:
    """Return packs with at least `min_bytes` bytes, from the position of the latest check on."""
    last_pack = max(
        (marker.value for marker in cursors.read_all()), key=lambda cursor: cursor.at_ms, default=CheckCursor("", 0)
    ).last
    selected_packs: list[str] = []
    for pack in sorted(pack_sizes, key=lambda pack: (pack <= last_pack, pack)):
        if min_bytes <= 0:
            break
        selected_packs.append(pack)
        min_bytes -= pack_sizes[pack]
    return selected_packs


def _save_cursor(cursors: MarkerStore[CheckCursor], cursor: CheckCursor) -> None:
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
    objects = {name: entry for manifest in window.manifests for name, entry in list_snapshot_objects(manifest).items()}
    reads: dict[str, Callable[[], bytes]] = {
        name: partial(repository.get_verified, name, entry.digest, entry.size)
        for name, entry in objects.items()
        if is_due(name)
    }
    total_bytes = sum(entry.size for entry in objects.values())
    for timeline in list(window.timelines.values()):
        total_bytes += timeline.outline.listed_bytes
        for number in timeline.outline.numbers:
            if is_due(name := timeline.archive.format_name(number)):
                reads[name] = partial(_read_file_if_present, timeline.archive, number)
    # Twice the average rate lets a scrub catch up after a pause.
    throttle, damaged = Throttle(max(2_000 * total_bytes // period_ms, _MIN_SCRUB_BYTES_PER_S)), set[str]()
    for done, (name, read) in enumerate(reads.items()):
        progress(done, len(reads))
        try:
            throttle.consume(len(read()))
        except ObjectArchived:
            continue  # it is intact, but a restore must thaw it first
        except DamagedObject:
            damaged.add(name)
    intact = known_damaged & (reads.keys() - damaged)
    if has_changed := bool(intact or damaged - known_damaged):
        markers.update_damaged_objects(repository.objects, damaged, intact, until_ms)
    return has_changed


def _read_file_if_present(archive: Archive, number: int) -> bytes:
    try:
        return archive.read_file(number).data
    except DamagedObject:
        # A missing file needs no note: retention has just deleted it, or the window shows its loss.
        if archive.has_file(number):
            raise
        return b""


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
