"""Repairs, copies and prunes the archive of a cluster. Each step can be repeated after a crash."""

from __future__ import annotations

import contextlib
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple

from quiesce.errors import ArchiveDiverged, DamagedObject, RepositoryUnusable
from quiesce.records.changes import ChangePosition
from quiesce.text import DAY_MS, clock_ms
from quiesce_core.base import event_log
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import markers
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.archive import Archive, ArchiveEnd, list_archived_timelines
from quiesce_core.repository.archive.archive_format import ChangeFile
from quiesce_core.repository.archive.outline import (
    build_summary,
    describe_archive,
    read_summary_headers,
    summarize_full_groups,
)
from quiesce_core.repository.archive.window import RecoveryWindow, get_snapshot_position
from quiesce_core.repository.removal import has_snapshot, list_active_pins
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.deletion import Deleter
from quiesce_core.repository.storage.request_pool import run_ahead

# An archive without a new file for this long has no archiver that waits for its first snapshot.
ABANDONED_ARCHIVE_MS = 7 * DAY_MS


def _read_intact_files(archive: Archive, numbers: range, throttle: Throttle | None) -> Iterator[ChangeFile]:
    """Yield those of these files that exist and are undamaged, in order."""

    def read_file(number: int) -> ChangeFile | None:
        with contextlib.suppress(DamagedObject):
            return archive.read_file(number)
        return None

    for file in filter(None, run_ahead(read_file, archive.list_range(numbers), archive.repository.location)):
        if throttle is not None:
            throttle.consume(len(file.data))
        yield file


def repair_archive(archive: Archive, source: Archive | None, damaged_names: Collection[str]) -> None:
    """Replace damaged and missing files by those of another repository, if it has them. Build summaries again."""
    if source is not None:
        fill_holes(source, archive, describe_archive(archive, damaged_names).lost_numbers)
    for name in damaged_names:
        group = archive_format.parse_summary_group(name)
        if group is not None and name == archive_format.format_summary_name(archive.timeline_id, group):
            with contextlib.suppress(DamagedObject):
                archive.repository.objects.replace(name, build_summary(archive, group))


def fill_holes(source: Archive, target: Archive, holes: Iterable[range], throttle: Throttle | None = None) -> int:
    """Replace lost files by those of another repository, as far as it has them. Return their number."""
    names = []
    for hole in holes:
        if any(_has_other_file(source, target, neighbour) for neighbour in (hole.start - 1, hole.stop)):
            continue
        target.prepare_keys()
        for file in _read_intact_files(source, hole, throttle):
            target.replace_file(file)
            names.append(target.format_name(file.header.number))
    if names:
        markers.update_damaged_objects(target.repository.objects, (), names, clock_ms())
        summarize_full_groups(target)
    return len(names)


def _has_other_file(source: Archive, target: Archive, number: int) -> bool:
    """Return whether two archives have different files under one number. They are then of different timelines."""
    try:
        return number >= 0 and source.read_file_header(number).digest != target.read_file_header(number).digest
    except DamagedObject:
        return False


def measure_archive_bytes(repository: Repository) -> int:
    """Return the size of all change files. Only the groups without a summary are listed."""
    total = 0
    for archive in (Archive(repository, timeline_id) for timeline_id in list_archived_timelines(repository)):
        summaries = read_summary_headers(archive)
        for group in archive.list_groups():
            total += summaries[group].group_bytes if group in summaries else sum(archive.list_files(group).values())
    return total


class ArchiveCopy(NamedTuple):
    """The number of copied files, and the position that both archives have reached; None: the source is empty."""

    files: int
    position: ChangePosition | None


def copy_archive(
    source: Archive,
    target: Archive,
    progress: Callable[[int, int], None] = lambda _done, _total: None,
    throttle: Throttle | None = None,
) -> ArchiveCopy:
    """Copy the files after the last one of the target, in order and under the same numbers.

    After each file, `progress` gets the number of files done, and their total.

    Raises:
        DamagedObject: a file of the source is missing or damaged. The others are copied, so the target has a gap.
        ArchiveDiverged: the two archives begin alike, and then differ. So the source was set back.
        RepositoryUnusable: the target has other change files of this cluster, or a repository cannot be used.
    """
    first_group = source.read_first_group()
    source_end = source.read_end()
    end = target.read_end()
    if source_end is None:
        return ArchiveCopy(0, None)
    if end is None:
        _begin_empty_archive(target, first_group)
    else:
        _check_same_chain(source, target, source_end, end)
    start = max(archive_format.list_group_numbers(first_group).start, end.number + 1 if end else 0)
    numbers = range(start, source_end.number + 1)
    copied = set[int]()
    if numbers:
        target.prepare_keys()
        # An earlier copy may have died before it locked its last file.
        if end is not None and target.has_file(end.number):
            target.lock_file(end.number)
        for file in _read_intact_files(source, numbers, throttle):
            if not target.put_file(file):
                # Another process copies, too. If its file differs, the next copy or check reports that.
                target.lock_file(file.header.number)
            copied.add(file.header.number)
            progress(len(copied), len(numbers))
        # Also if the last files are lost. Otherwise a restore from the copy would stop short in silence.
        target.record_end(source_end)
        if archive_format.get_group(source_end.number) > archive_format.get_group(max(start - 1, 0)):
            summarize_full_groups(target)
    for number in (number for number in numbers if number not in copied):
        raise source.repository.build_damage_error(source.format_name(number), "it is missing, or cannot be read")
    return ArchiveCopy(len(copied), source_end.position)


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


def _check_same_chain(source: Archive, target: Archive, source_end: ArchiveEnd, target_end: ArchiveEnd) -> None:
    """Check that one of two archives continues the other one. `copy_archive` has the errors."""
    number = min(source_end.number, target_end.number)
    location = target.repository.location
    # Retention may have deleted that number. But in one chain, fewer files cannot have later changes.
    has_later_changes = source_end.number == number and source_end.position > target_end.position and target_end.digest
    if _has_other_file(source, target, number) or has_later_changes:
        first = archive_format.list_group_numbers(max(source.read_first_group(), target.read_first_group())).start
        if first < number and not _has_other_file(source, target, first):
            raise ArchiveDiverged(repository=location)
        detail = f"its change file {number} is not that of {source.repository.location}. Copy to another repository"
        raise RepositoryUnusable(repository=location, detail=detail)


def find_first_needed_group(archive: Archive, position: ChangePosition) -> int:
    """Return the first group that has the checkpoint at a position, or later changes. The last group always counts."""
    groups = archive.list_groups()

    def begins_later(index: int) -> bool:
        for group in groups[index:]:
            # If this file cannot be read, a later group decides.
            with contextlib.suppress(DamagedObject):
                header = archive.read_file_header(archive_format.list_group_numbers(group).start)
                return header.span.after.log_index >= position.log_index
        return True

    earlier_count = bisect_left(range(len(groups)), True, key=begins_later)
    return groups[earlier_count - 1] if earlier_count else 0


def prune_archive(archive: Archive, first_group: int, now_ms: int) -> int:
    """Delete the groups before `first_group`, the oldest first. Return the number of deleted files.

    The groups after a snapshot that is being read stay. This writes the new beginning and then reads the pins. A reader
    writes its pin and then reads the beginning. So a reader fails before it has done any work, or is not disturbed.

    Raises:
        ObjectsNotDeleted: the storage refuses to delete some objects. All other files were deleted.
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
    earlier_starts = starts.list_names()
    start_name = _write_start(archive, first_group, now_ms)
    hit_failpoint("archive.prune.announced")
    if _find_first_pinned_group(archive, now_ms, first_group) < first_group:
        event_log.debug("an archive is not pruned, because a reader has pinned a snapshot", archive=archive.folder)
        starts.remove(start_name)
        return 0
    deleter = Deleter(objects)
    deleted = sum(_delete_group(archive, group, deleter) for group in groups)
    # An attempt that has failed has left a note with the same group.
    for name, group_text in earlier_starts:
        if group_text.isdecimal() and int(group_text) <= first_group:
            deleter.delete(name)
    deleter.raise_failures()
    return deleted


def _delete_group(archive: Archive, group: int, deleter: Deleter) -> int:
    """Delete the objects of a group, and return the number of deleted change files."""
    # A summary without its files would look like a loss.
    if not deleter.delete(archive_format.format_summary_name(archive.timeline_id, group)):
        return 0
    file_names = list(map(archive.format_name, archive.list_files(group)))
    end_names = [name for name, _ in archive.open_end_markers(group).list_names()]
    requests = ((name, 0) for name in (*file_names, *end_names))
    outcomes = list(run_ahead(deleter.delete, requests, archive.repository.location))
    deleted = sum(outcomes[: len(file_names)])
    event_log.debug("a group of change files is deleted", archive=archive.folder, group=group, files=deleted)
    return deleted


def _write_start(archive: Archive, group: int, now_ms: int) -> str:
    starts = markers.open_archive_starts(archive.repository.objects, archive.folder)
    return starts.add_removable(str(group), markers.ArchiveStart(group, markers.describe_process(), now_ms))


def _find_first_pinned_group(archive: Archive, now_ms: int, default: int) -> int:
    """Return the first group that a reader of a snapshot may need. The pin of a user keeps only the snapshot."""
    positions = []
    for pin in list_active_pins(archive.repository, now_ms):
        if pin.value.until_ms is not None and has_snapshot(archive.repository, pin.subject):
            manifest = archive.repository.read_manifest(pin.subject)
            if manifest.timeline_id == archive.timeline_id:
                positions.append(get_snapshot_position(manifest))
    return find_first_needed_group(archive, min(positions)) if positions else default


def delete_abandoned_archives(window: RecoveryWindow, cluster_ids: Collection[str], live_id: str, now_ms: int) -> int:
    """Delete those archives of these clusters that have ended, and in which no snapshot lies any more.

    The timeline `live_id` stays, whatever the clock says. Return the number of deleted files.

    Raises:
        ObjectsNotDeleted: the storage refuses to delete some objects. All other files were deleted.
    """
    deleted = 0
    deleter = Deleter(window.repository.objects)
    # In doubt the files stay, because a damaged snapshot can be repaired.
    for timeline in () if window.damaged_manifests else window.list_timelines(*cluster_ids):
        if timeline.id == live_id:
            continue
        archive = timeline.archive
        spans = timeline.outline.spans
        with deleter.defer_failure():
            if not spans:
                # An earlier deletion may have stopped after its announcement.
                deleted += prune_archive(archive, archive.read_first_group(), now_ms)
            elif now_ms - spans[-1].until_ms >= ABANDONED_ARCHIVE_MS and not any(
                spans[0].after <= get_snapshot_position(snapshot) <= spans[-1].until for snapshot in timeline.snapshots
            ):
                event_log.debug("an archive is abandoned: it has ended, and has no snapshot", archive=archive.folder)
                deleted += prune_archive(archive, archive_format.get_group(timeline.outline.numbers[-1]) + 1, now_ms)
    deleter.raise_failures()
    return deleted
