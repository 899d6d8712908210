"""Repairs, copies and prunes the archives of continuous backup. Every operation is safe to retry after a crash.

Pruning deletes whole groups of change files. A start marker records the first group that is still retained, so that
pruned files are not mistaken for lost ones. See docs/formats/archive.md.
"""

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
from quiesce_core.repository.archive.coverage import (
    build_summary,
    compute_coverage,
    read_summary_headers,
    summarize_full_groups,
)
from quiesce_core.repository.archive.window import RecoveryWindow, Timeline, get_snapshot_position
from quiesce_core.repository.name_uses import record_restore_points
from quiesce_core.repository.removal import has_snapshot, list_active_pins
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.deletion import Deleter
from quiesce_core.repository.storage.request_pool import run_ahead
from quiesce_core.repository.storage.storage import ObjectInfo

# If an archive gets no new file for this long, assume that no archiver is still waiting for its first snapshot.
ORPHANED_ARCHIVE_MS = 7 * DAY_MS


def _read_intact_files(archive: Archive, numbers: range, throttle: Throttle | None) -> Iterator[ChangeFile]:
    """Yield the change files with these numbers in order, skipping missing and damaged files."""

    def read_file(number: int) -> ChangeFile | None:
        with contextlib.suppress(DamagedObject):
            return archive.read_file(number)
        return None

    for file in filter(None, run_ahead(read_file, archive.list_range(numbers), archive.repository.location)):
        if throttle is not None:
            throttle.consume(len(file.data))
        yield file


def repair_archive(archive: Archive, source: Archive | None, damaged_names: Collection[str]) -> None:
    """Replace damaged and missing change files with copies from `source`, and rebuild damaged summaries."""
    if source is not None:
        fill_holes(source, archive, compute_coverage(archive, damaged_names).lost_numbers)
    for name in damaged_names:
        group = archive_format.parse_summary_group(name)
        if group is not None and name == archive_format.format_summary_name(archive.timeline_id, group):
            with contextlib.suppress(DamagedObject):
                archive.repository.objects.replace(name, build_summary(archive, group))


def fill_holes(source: Archive, target: Archive, holes: Iterable[range], throttle: Throttle | None = None) -> int:
    """Copy the lost files with the numbers in `holes` from `source`, where available. Return the number copied."""
    names = []
    for hole in holes:
        # Never splice in files from a different timeline.
        if any(_files_differ(source, target, neighbour) for neighbour in (hole.start - 1, hole.stop)):
            continue
        target.reload_and_lock_keys()
        for file in _read_intact_files(source, hole, throttle):
            target.replace_file(file)
            names.append(target.format_name(file.header.number))
    if names:
        markers.update_damaged_objects(
            target.repository.objects, damaged_names=(), intact_names=names, now_ms=clock_ms()
        )
        summarize_full_groups(target)
    return len(names)


def _files_differ(source: Archive, target: Archive, number: int) -> bool:
    """Return whether two archives store different files under this number, meaning that their timelines differ."""
    try:
        return number >= 0 and source.read_file_header(number).digest != target.read_file_header(number).digest
    except DamagedObject:
        return False


def list_archive_objects(repository: Repository) -> Iterator[ObjectInfo]:
    """Yield the size and the time of all change files.

    A group that has a summary is not listed, but yields one entry for its folder, with the time of its last change.
    """
    for timeline_id in list_archived_timelines(repository):
        archive = Archive(repository, timeline_id)
        summaries = read_summary_headers(archive)
        for group in archive.list_groups():
            if summary := summaries.get(group):
                last_change_ms = max((span.until_ms for span in summary.spans), default=0)
                folder = archive_format.format_group_name(timeline_id, group)
                yield ObjectInfo(folder, summary.group_bytes, last_change_ms)
            else:
                yield from archive.list_file_objects(group).values()


class ArchiveCopy(NamedTuple):
    """The number of files copied, and the position that both archives now reach (None if the source is empty)."""

    files: int
    position: ChangePosition | None


def copy_archive(
    source: Archive,
    target: Archive,
    progress: Callable[[int, int], None] = lambda _done, _total: None,
    throttle: Throttle | None = None,
) -> ArchiveCopy:
    """Bring the target archive up to date by appending the source's newer files, in order and with their numbers.

    `progress(done, total)` is called after each file.

    Raises:
        DamagedObject: a source file is missing or damaged. The others are still copied, so the target has a gap.
        ArchiveDiverged: the archives share a prefix and then differ, which means that the source was rolled back.
        RepositoryUnusable: the target contains different change files for this cluster, or a repository failed.
    """
    first_group = source.read_first_group()
    source_end = source.read_end()
    target_end = target.read_end()
    if source_end is None:
        return ArchiveCopy(0, None)

    first_number = archive_format.list_group_numbers(first_group).start
    if target_end is None:
        _begin_empty_archive(target, first_group)
    else:
        _check_same_archive(source, target, source_end, target_end)
        first_number = max(first_number, target_end.number + 1)
    numbers = range(first_number, source_end.number + 1)
    if not numbers:
        return ArchiveCopy(0, source_end.position)

    target.reload_and_lock_keys()
    # The previous copy may have crashed before it applied the object lock to its last file.
    if target_end is not None and target.has_file(target_end.number):
        target.lock_file(target_end.number)
    copied = set[int]()
    for file in _read_intact_files(source, numbers, throttle):
        if not target.put_file(file):
            # Another process is copying concurrently. If its file differs, the next copy or check reports that.
            target.lock_file(file.header.number)
        copied.add(file.header.number)
        progress(len(copied), len(numbers))

    # Record the end even if the last files are lost. Otherwise a restore from the copy would silently stop short.
    target.record_end(source_end)
    previous_last_group = archive_format.get_group(max(first_number - 1, 0))
    if archive_format.get_group(source_end.number) > previous_last_group:
        summarize_full_groups(target)

    lost_number = next((number for number in numbers if number not in copied), None)
    if lost_number is not None:
        raise source.repository.build_damage_error(source.format_name(lost_number), "it is missing, or cannot be read")
    return ArchiveCopy(len(copied), source_end.position)


def _begin_empty_archive(archive: Archive, first_group: int) -> None:
    """Make an empty archive start at `first_group`, replacing any start marker left by earlier pruning."""
    if (old_group := archive.read_first_group()) == first_group:
        return
    prune_archive(archive, old_group, clock_ms())
    starts = markers.open_archive_starts(archive.repository.objects, archive.folder)
    old_names = [name for name, _ in starts.list_names()]
    _write_start(archive, first_group, clock_ms())
    for name in old_names:
        starts.remove(name)


def _check_same_archive(source: Archive, target: Archive, source_end: ArchiveEnd, target_end: ArchiveEnd) -> None:
    """Check that one archive is a continuation of the other. See `copy_archive` for the errors."""
    last_common = min(source_end.number, target_end.number)
    # Retention may have deleted that file, so also compare positions: of two copies of an archive, the shorter
    # cannot contain later changes.
    shorter_source_is_ahead = (
        source_end.number == last_common and source_end.position > target_end.position and bool(target_end.digest)
    )
    if not _files_differ(source, target, last_common) and not shorter_source_is_ahead:
        return

    location = target.repository.location
    first_common_group = max(source.read_first_group(), target.read_first_group())
    first_common = archive_format.list_group_numbers(first_common_group).start
    if first_common < last_common and not _files_differ(source, target, first_common):
        raise ArchiveDiverged(repository=location)
    detail = (
        f"its change file {last_common} differs from the one in {source.repository.location}. "
        "Copy to another repository"
    )
    raise RepositoryUnusable(repository=location, detail=detail)


def find_first_needed_group(archive: Archive, position: ChangePosition) -> int:
    """Return the first group that contains the checkpoint at `position` or later changes, at most the last group."""
    groups = archive.list_groups()

    def begins_later(index: int) -> bool:
        for group in groups[index:]:
            # If the first file of this group is unreadable, fall back to the next group.
            with contextlib.suppress(DamagedObject):
                header = archive.read_file_header(archive_format.list_group_numbers(group).start)
                return header.span.after.log_index >= position.log_index
        return True

    earlier_count = bisect_left(range(len(groups)), True, key=begins_later)
    return groups[earlier_count - 1] if earlier_count else 0


def prune_archive(archive: Archive, first_group: int, now_ms: int) -> int:
    """Delete the groups of change files before `first_group`, oldest first. Return the number of files deleted.

    A reader that has pinned a snapshot may replay the groups after it, so they are kept. The start marker tells
    readers which group is the first. To avoid a race, this function writes the new marker and then rereads the pins,
    while a reader writes its pin and then reads the marker. A reader therefore either fails before it has done any
    work, or is not disturbed.

    Raises:
        ObjectsNotDeleted: the storage refused to delete some objects. All other files were deleted.
    """
    first_group = min(first_group, _find_first_pinned_group(archive, now_ms, default=first_group))
    groups = {group for group in archive.list_groups() if group < first_group and archive.list_files(group)}
    # Also clean up groups of which only the end markers remain.
    groups |= {group for group in archive.list_groups(0, storage.ARCHIVE_ENDS) if group < first_group}
    if not groups:
        return 0

    objects = archive.repository.objects
    starts = markers.open_archive_starts(objects, archive.folder)
    earlier_starts = starts.list_names()
    start_name = _write_start(archive, first_group, now_ms)
    hit_failpoint("archive.prune.announced")
    if _find_first_pinned_group(archive, now_ms, first_group) < first_group:
        event_log.debug("not pruning an archive, because a reader has pinned a snapshot", archive=archive.folder)
        starts.remove(start_name)
        return 0

    deleter = Deleter(objects)
    deleted = sum(_delete_group(archive, group, deleter) for group in sorted(groups))
    # Remove the superseded start markers, including any that a failed attempt left for the same group.
    for name, group_text in earlier_starts:
        if group_text.isdecimal() and int(group_text) <= first_group:
            deleter.delete(name)
    deleter.raise_failures()
    return deleted


def _delete_group(archive: Archive, group: int, deleter: Deleter) -> int:
    """Delete the objects of a group, and return the number of deleted change files."""
    # Delete the summary first, because a summary without its files would be reported as data loss.
    if not deleter.delete(archive_format.format_summary_name(archive.timeline_id, group)):
        return 0
    file_names = list(map(archive.format_name, archive.list_files(group)))
    end_names = [name for name, _ in archive.open_end_markers(group).list_names()]
    requests = ((name, 0) for name in (*file_names, *end_names))
    outcomes = list(run_ahead(deleter.delete, requests, archive.repository.location))
    deleted = sum(outcomes[: len(file_names)])
    event_log.debug("deleted a group of change files", archive=archive.folder, group=group, files=deleted)
    return deleted


def _write_start(archive: Archive, group: int, now_ms: int) -> str:
    starts = markers.open_archive_starts(archive.repository.objects, archive.folder)
    return starts.add_removable(str(group), markers.ArchiveStart(group, markers.describe_process(), now_ms))


def _find_first_pinned_group(archive: Archive, now_ms: int, default: int) -> int:
    """Return the first group that an active reader may need. User pins are ignored: they keep only the snapshot."""
    positions = []
    for pin in list_active_pins(archive.repository, now_ms):
        if pin.value.until_ms is not None and has_snapshot(archive.repository, pin.subject):
            manifest = archive.repository.read_manifest(pin.subject)
            if manifest.timeline_id == archive.timeline_id:
                positions.append(get_snapshot_position(manifest))
    return find_first_needed_group(archive, min(positions)) if positions else default


def delete_orphaned_archives(window: RecoveryWindow, cluster_ids: Collection[str], live_id: str, now_ms: int) -> int:
    """Delete the archives of these clusters that can never be restored again. Return the number of files deleted.

    Changes can be restored only on top of a snapshot. Suppose that continuous backup is turned off, and retention later
    deletes the last snapshot from that time. The change files are then useless, but nothing else would delete them.

    The archive of timeline `live_id` is still being written, so it is always kept, regardless of the clock.

    Raises:
        ObjectsNotDeleted: the storage refused to delete some objects. All other files were deleted.
    """
    if window.damaged_manifests:
        # The damaged snapshot may yet be repaired, and we cannot tell which archive it needs.
        return 0

    deleted = 0
    deleter = Deleter(window.repository.objects)
    for timeline in window.list_timelines(*cluster_ids):
        if timeline.id == live_id:
            continue
        is_empty = not timeline.coverage.spans
        with deleter.defer_failure():
            if is_empty:
                deleted += _finish_interrupted_deletion(timeline.archive, now_ms)
            elif _is_orphaned(timeline, now_ms):
                record_restore_points(window, timeline, cluster_ids)
                deleted += _delete_whole_archive(timeline, now_ms)
    deleter.raise_failures()
    return deleted


def _is_orphaned(timeline: Timeline, now_ms: int) -> bool:
    """Return whether a non-empty archive has stopped growing, and no snapshot lies between its start and its end."""
    first_span = timeline.coverage.spans[0]
    last_span = timeline.coverage.spans[-1]
    has_stopped = now_ms - last_span.until_ms >= ORPHANED_ARCHIVE_MS
    snapshot_positions = map(get_snapshot_position, timeline.snapshots)
    return has_stopped and not any(first_span.after <= position <= last_span.until for position in snapshot_positions)


def _delete_whole_archive(timeline: Timeline, now_ms: int) -> int:
    """Prune an archive up to and including its last file, and return the number of files deleted."""
    event_log.debug("found an orphaned archive: it has ended and has no snapshot", archive=timeline.archive.folder)
    last_group = archive_format.get_group(timeline.coverage.numbers[-1])
    return prune_archive(timeline.archive, first_group=last_group + 1, now_ms=now_ms)


def _finish_interrupted_deletion(archive: Archive, now_ms: int) -> int:
    """Delete any files before the start of an archive, and return their number.

    A deletion first moves the start marker past the last file. If it crashes then, the archive looks empty to readers,
    but its files still exist.
    """
    return prune_archive(archive, archive.read_first_group(), now_ms)
