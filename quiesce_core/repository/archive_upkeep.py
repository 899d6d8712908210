"""Checks, repairs, copies and prunes the archive of a cluster. Each step can be repeated after a crash."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from quiesce.errors import DamagedObject, RepositoryUnusable
from quiesce.records.changes import ChangePosition
from quiesce.text import DAY_MS, clock_ms
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import archive_format, markers, storage
from quiesce_core.repository.archive import Archive, ArchiveEnd
from quiesce_core.repository.archive_format import ChangeFile, ChangeFileHeader, SummaryHeader
from quiesce_core.repository.archive_outline import (
    build_summary,
    describe_archive,
    read_file_headers,
    read_summary_headers,
    summarize_full_groups,
)
from quiesce_core.repository.removal import has_snapshot, list_active_pins
from quiesce_core.repository.request_pool import run_ahead
from quiesce_core.repository.window import RecoveryWindow, get_snapshot_position

# An archive without a new file for this long has no archiver that waits for its first snapshot.
ABANDONED_ARCHIVE_MS = 7 * DAY_MS


@dataclass(slots=True)
class ArchiveCheck:
    """The files of an archive, and their damage. Of a row of missing files, only the first one is named."""

    files: int = 0
    bytes_by_group: dict[int, int] = field(default_factory=dict)
    # By the name of the object.
    damages: dict[str, DamagedObject] = field(default_factory=dict)


def check_archive(archive: Archive, known_damaged: Collection[str]) -> ArchiveCheck:
    """Check the header and the length of each file, and their chain. `known_damaged` objects are read completely."""
    check, first_group = ArchiveCheck(), archive.read_first_group()
    recorded_end = archive.read_recorded_end(first_group)
    summarized = set(archive.list_summarized_groups(first_group))
    groups = sorted(summarized.union(archive.list_groups(first_group)))
    next_number, previous = archive_format.list_group_numbers(first_group).start, None

    def report_missing(end: int) -> None:
        if next_number < end:
            name, others = archive.format_name(next_number), end - next_number - 1
            detail = "it is missing" + (f", and so are the next {others:,} files" if others else "")
            check.damages[name] = archive.repository.build_damage_error(name, detail)

    for group in groups:
        # A listing may lack a file that was written during it, and yet have the next one. The second listing has both.
        last_number = max(archive.list_files(group), default=-1)
        sizes = {number: size for number, size in archive.list_files(group).items() if number <= last_number}
        check.files += len(sizes)
        check.bytes_by_group[group] = sum(sizes.values())
        for number, header in zip(sizes, read_file_headers(archive, sizes), strict=True):
            report_missing(number)
            name = archive.format_name(number)
            try:
                if isinstance(header, DamagedObject):
                    raise header
                # Without `previous`, the archiver has continued after a damaged file. That is a gap.
                if previous is not None and previous.number == number - 1 and header.previous:
                    archive.check_chain(previous, header)
                if name in known_damaged:
                    archive.read_file(number)
            except DamagedObject as damage:
                check.damages[name] = damage
            next_number, previous = number + 1, header if isinstance(header, ChangeFileHeader) else None
        if (name := archive_format.format_summary_name(archive.cluster_id, group)) in known_damaged:
            check.damages.update(_verify_summary(archive, name, group))
        if group in summarized and next_number < (end := archive_format.list_group_numbers(group).stop):
            if len(archive.list_files(group)) == len(sizes):
                report_missing(end)
            next_number = end
    report_missing(recorded_end.number + 1 if recorded_end else 0)
    return check


def verify_group(archive: Archive, group: int) -> dict[str, DamagedObject]:
    """Read every byte of the files of a group and of its summary. Return the damage by the name of the object."""
    damages = {
        archive.format_name(number): file
        for number, file in _read_files_or_damage(archive, archive.list_files(group))
        if isinstance(file, DamagedObject)
    }
    return damages | _verify_summary(archive, archive_format.format_summary_name(archive.cluster_id, group), group)


def _verify_summary(archive: Archive, name: str, group: int) -> dict[str, DamagedObject]:
    try:
        archive.repository.objects.get_size(name)
        archive.read_object(name, group, SummaryHeader)
    except FileNotFoundError:
        pass  # it is not written yet, and nothing depends on it
    except DamagedObject as damage:
        return {name: damage}
    return {}


def drop_pruned_damage(archive: Archive, damages: dict[str, DamagedObject]) -> dict[str, DamagedObject]:
    """Return the damage without the objects that retention has deleted during a check."""
    first_group = archive.read_first_group()
    return {name: damage for name, damage in damages.items() if _parse_group(name) >= first_group}


def _parse_group(name: str) -> int:
    file = archive_format.parse_change_file_name(name)
    return archive_format.get_group(file[1]) if file else archive_format.parse_summary_group(name) or 0


def _read_files_or_damage(archive: Archive, sizes: dict[int, int]) -> Iterator[tuple[int, ChangeFile | DamagedObject]]:
    def read_file(number: int) -> tuple[int, ChangeFile | DamagedObject]:
        try:
            return number, archive.read_file(number)
        except DamagedObject as damage:
            return number, damage

    return run_ahead(read_file, sizes.items(), archive.repository.location)


def repair_archive(archive: Archive, source: Archive | None, damaged_names: Collection[str]) -> None:
    """Replace damaged and missing files by those of another repository, if it has them. Build summaries again."""
    if source is not None:
        fill_holes(source, archive, describe_archive(archive, damaged_names).lost_numbers)
    for name in damaged_names:
        group = archive_format.parse_summary_group(name)
        if group is not None and name == archive_format.format_summary_name(archive.cluster_id, group):
            with contextlib.suppress(DamagedObject):
                archive.repository.objects.replace(name, build_summary(archive, group))


def fill_holes(source: Archive, target: Archive, holes: Iterable[range], throttle: Throttle | None = None) -> int:
    """Replace lost files by those of another repository, as far as it has them. Return their number."""
    names = []
    for hole in holes:
        if any(_has_other_file(source, target, neighbour) for neighbour in (hole.start - 1, hole.stop)):
            continue
        target.prepare_keys()
        for group in source.list_groups(archive_format.get_group(hole.start)):
            if group > archive_format.get_group(hole[-1]):
                break
            sizes = {number: size for number, size in source.list_files(group).items() if number in hole}
            for number, file in _read_files_or_damage(source, sizes):
                if isinstance(file, ChangeFile):
                    (throttle or Throttle(0)).consume(len(file.data))
                    target.replace_file(file)
                    names.append(target.format_name(number))
    if names:
        markers.update_damaged_objects(target.repository.objects, (), names, clock_ms())
        summarize_full_groups(target)
    return len(names)


def _has_other_file(source: Archive, target: Archive, number: int) -> bool:
    """Return whether two archives have different files under one number. They are then of different histories."""
    try:
        return number >= 0 and source.read_file_header(number).digest != target.read_file_header(number).digest
    except DamagedObject:
        return False


def measure_archive(archive: Archive) -> tuple[int, int]:
    """Return the number of change files, and their bytes. Only the groups without a summary are listed."""
    groups = archive.list_groups()
    summaries, files, stored_bytes = read_summary_headers(archive), 0, 0
    for group in groups:
        sizes = {} if group in summaries else archive.list_files(group)
        files += archive_format.GROUP_FILES if group in summaries else len(sizes)
        stored_bytes += summaries[group].group_bytes if group in summaries else sum(sizes.values())
    return files, stored_bytes


class ArchiveCopy(NamedTuple):
    """The number of copied files, and the position that the target has reached; None: it has no files."""

    files: int
    position: ChangePosition | None


def copy_archive(
    source: Archive,
    target: Archive,
    progress: Callable[[int, int], None] = lambda _done, _total: None,
    throttle: Throttle | None = None,
) -> ArchiveCopy:
    """Copy the files after the last one of the target, in order and under the same numbers.

    After each file, `progress` gets the number of groups done, and their total.

    Raises:
        DamagedObject: a file of the source is missing or damaged. The others are copied, so the target has a gap.
        RepositoryUnusable: the target has other change files of this cluster, or a repository cannot be used.
    """
    first_group, source_end, end = source.read_first_group(), source.read_end(), target.read_end()
    if end is None:
        _begin_empty_archive(target, first_group)
    start = max(archive_format.list_group_numbers(first_group).start, end.number + 1 if end else 0)
    groups, copied, damage = source.list_groups(archive_format.get_group(start)), 0, None
    for file in _read_files_from(source, groups, start):
        if isinstance(file, DamagedObject):
            damage = damage or file
            continue
        if not copied:
            _prepare_target(source, target, end, file.header)
        if throttle is not None:
            throttle.consume(len(file.data))
        if not target.put_file(file):
            # Another process copies, too. If its file differs, the next copy or check reports that.
            target.lock_file(file.header.number)
        end, copied = ArchiveEnd.from_header(file.header), copied + 1
        progress(archive_format.get_group(end.number) - groups[0], groups[-1] - groups[0] + 1)
    if source_end and source_end.digest and source_end.number > (end.number if end else -1):
        # The copy must know that its last files are lost. Otherwise a restore from it would stop short in silence.
        end = source_end
        damage = damage or source.repository.build_damage_error(source.format_name(end.number), "it is missing")
    if end and end.number >= start:
        target.record_end(end)
    if copied and end and archive_format.get_group(end.number) > archive_format.get_group(max(start - 1, 0)):
        summarize_full_groups(target)
    if damage is not None:
        raise damage
    # A source with fewer files and later changes has another chain. Otherwise each copy would succeed, and do nothing.
    if end and source_end and source_end.number <= end.number and source_end.position > end.position:
        raise _build_other_chain_error(source, target, source_end.number)
    return ArchiveCopy(copied, end.position if end else None)


def _begin_empty_archive(archive: Archive, first_group: int) -> None:
    """Let an archive without files begin with a group, even if retention has deleted its earlier files."""
    if (old_group := archive.read_first_group()) == first_group:
        return
    prune_archive(archive, old_group, clock_ms())
    starts = markers.open_archive_starts(archive.repository.objects, archive.folder)
    old_names = [name for name, _ in starts.list_names()]
    _write_start(archive, first_group, clock_ms())
    for name in old_names:
        starts.remove(name)


def _build_other_chain_error(source: Archive, target: Archive, number: int) -> RepositoryUnusable:
    detail = f"its change file {number} is not that of {source.repository.location}. Copy to another repository"
    return RepositoryUnusable(repository=target.repository.location, detail=detail)


def _read_files_from(archive: Archive, groups: list[int], next_number: int) -> Iterator[ChangeFile | DamagedObject]:
    """Yield all files from a number on, and the damage between them."""
    for group in groups:
        sizes = archive.list_files(group)
        if sizes and next_number < (group_start := archive_format.list_group_numbers(group).start):
            yield archive.repository.build_damage_error(archive.format_name(next_number), "it is missing")
            next_number = group_start
        # A listing may lack a file that was written during it, so each number is tried.
        numbers = range(next_number, max(sizes, default=-1) + 1)
        for number, file in _read_files_or_damage(archive, {number: sizes.get(number, 0) for number in numbers}):
            next_number = number + 1
            yield file


def _prepare_target(source: Archive, target: Archive, end: ArchiveEnd | None, header: ChangeFileHeader) -> None:
    """Check that the target can get the file with this header."""
    target.prepare_keys()
    if end is None:
        return
    if header.number == end.number + 1 and end.digest and header.previous not in ("", end.digest):
        raise _build_other_chain_error(source, target, end.number)
    # An earlier copy may have died before it locked its last file.
    target.lock_file(end.number)


def find_first_needed_group(archive: Archive, position: ChangePosition) -> int:
    """Return the first group that has the checkpoint at a position, or later changes. The last group always counts."""
    needed_group = 0
    for group in archive.list_groups():
        number = archive_format.list_group_numbers(group).start
        # If this file cannot be read, a later group decides.
        with contextlib.suppress(DamagedObject):
            if archive.read_file_header(number).span.after.log_index >= position.log_index:
                break
            needed_group = group
    return needed_group


def prune_archive(archive: Archive, first_group: int, now_ms: int) -> int:
    """Delete the groups before `first_group`, the oldest first. Return the number of deleted files.

    The groups after a snapshot that is being read stay. This writes the new beginning and then reads the pins. A reader
    writes its pin and then reads the beginning. So a reader fails before it has done any work, or is not disturbed.
    """
    first_group = min(first_group, _find_first_pinned_group(archive, now_ms, first_group))
    groups = [group for group in archive.list_groups() if group < first_group and archive.list_files(group)]
    groups = sorted(
        {*groups, *(group for group in archive.list_groups(0, storage.ARCHIVE_ENDS) if group < first_group)}
    )
    if not groups:
        return 0
    objects = archive.repository.objects
    starts = markers.open_archive_starts(objects, archive.folder)
    start_name = _write_start(archive, first_group, now_ms)
    hit_failpoint("archive.prune.announced")
    if _find_first_pinned_group(archive, now_ms, first_group) < first_group:
        starts.remove(start_name)
        return 0
    deleted = 0
    for group in groups:
        # A summary without its files would look like a loss.
        objects.delete(archive_format.format_summary_name(archive.cluster_id, group))
        names = list(map(archive.format_name, archive.list_files(group)))
        deleted += len(names)
        names += (name for name, _ in archive.open_end_markers(group).list_names())
        list(run_ahead(objects.delete, ((name, 0) for name in names), archive.repository.location))
    for name, group_text in starts.list_names():
        if group_text.isdecimal() and int(group_text) < first_group:
            starts.remove(name)
    return deleted


def _write_start(archive: Archive, group: int, now_ms: int) -> str:
    starts = markers.open_archive_starts(archive.repository.objects, archive.folder)
    return starts.add(str(group), markers.ArchiveStart(group, markers.describe_process(), now_ms))


def _find_first_pinned_group(archive: Archive, now_ms: int, default: int) -> int:
    """Return the first group that a reader of a snapshot may need. The pin of a user keeps only the snapshot."""
    positions = []
    for pin in list_active_pins(archive.repository, now_ms):
        if pin.value.until_ms is not None and has_snapshot(archive.repository, pin.subject):
            manifest = archive.repository.read_manifest(pin.subject)
            if manifest.timeline_id == archive.cluster_id:
                positions.append(get_snapshot_position(manifest))
    return find_first_needed_group(archive, min(positions)) if positions else default


def delete_abandoned_archives(window: RecoveryWindow, cluster_ids: Collection[str], live_id: str, now_ms: int) -> int:
    """Delete those archives of these clusters that have ended, and in which no snapshot lies any more.

    The timeline `live_id` stays, whatever the clock says. Return the number of deleted files.
    """
    deleted = 0
    # In doubt the files stay, because a damaged snapshot can be repaired.
    for timeline in () if window.damaged_manifests else window.list_timelines(*cluster_ids):
        if timeline.id == live_id:
            continue
        archive, spans = timeline.archive, timeline.outline.spans
        if not spans:
            # An earlier deletion may have stopped after its announcement.
            deleted += prune_archive(archive, archive.read_first_group(), now_ms)
        elif now_ms - spans[-1].until_ms >= ABANDONED_ARCHIVE_MS and not any(
            spans[0].after <= get_snapshot_position(snapshot) <= spans[-1].until for snapshot in timeline.snapshots
        ):
            deleted += prune_archive(archive, archive_format.get_group(timeline.outline.numbers[-1]) + 1, now_ms)
    return deleted
