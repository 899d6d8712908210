"""What an archive covers: its outline, and the summaries that make the outline cheap.

A summary describes a full group of change files. It can be built again, and no restore depends on it. If it is missing
or damaged, the headers of the files are read instead.

A month of steady writes gives 1,300 groups, and a coordinator needs the outline several times an hour. So each process
remembers the headers that it has read, and lists the groups that it has found complete only in turns.
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import msgspec
from msgspec.structs import replace

from quiesce.errors import DamagedObject
from quiesce.records.changes import ChangePosition
from quiesce_core.base.log_time import CLOCK_TOLERANCE_MS
from quiesce_core.repository import markers
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.archive import Archive, ArchiveEnd
from quiesce_core.repository.archive.archive_format import ArchiveSpan, ChangeFileHeader, SummaryHeader
from quiesce_core.repository.archive.clocks import merge_intervals
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.repository.storage.request_pool import run_ahead
from quiesce_core.repository.storage.storage import ObjectInfo

# If the changes of a group are longer without their bodies, its summary lacks them. Such a group has large files,
# so the number of requests no longer decides how long it takes to read them.
MAX_SUMMARY_BYTES = 8 << 20
# The memory that is reserved for the listing of a group. So 16 of them run at a time.
_LISTING_BYTES = 2 << 20
# Each outline lists this many of the groups that were complete before, and more if a round would otherwise take more
# than _MAX_TURNS outlines. A coordinator checks at least 48 times a day, so it notices a lost file within a day.
RELISTED_GROUPS = 32
_MAX_TURNS = 48
# Enough for the groups that have no summary yet.
_MAX_REMEMBERED_FILES = 5_000


class SummarizedFile(msgspec.Struct, frozen=True, array_like=True):
    """A change file in a summary: its number and span, and its encoded changes without their bodies."""

    number: int
    span: ArchiveSpan
    messages: list[bytes]


@dataclass(slots=True)
class ArchiveOutline:
    """The unbroken ranges and the gaps of an archive, in order. Missing and damaged files are gaps, too."""

    # The files that the archive should have, and those of them that are missing or damaged.
    numbers: range
    lost_numbers: list[range] = field(default_factory=list)
    # The files that name another file as the one before them.
    unchained_numbers: list[int] = field(default_factory=list)
    spans: list[ArchiveSpan] = field(default_factory=list)
    # The number of changes in each Unix minute that has any.
    changes_by_minute: Counter[int] = field(default_factory=Counter)
    # The digest of the last file, and the length of the files that were listed.
    digest: str = ""
    listed_bytes: int = 0

    @property
    def ranges(self) -> list[ArchiveSpan]:
        """The spans that have all their changes."""
        return [span for span in self.spans if not span.gap]

    @property
    def gaps(self) -> list[ArchiveSpan]:
        """The spans whose changes are lost."""
        return [span for span in self.spans if span.gap]

    def add_header(self, header: ChangeFileHeader | SummaryHeader) -> None:
        """Extend the outline by a file or a group. If files before it are absent, they become a gap."""
        if isinstance(header, SummaryHeader):
            numbers = archive_format.list_group_numbers(header.number)
            spans = header.spans
            digest = header.last
        else:
            numbers = range(header.number, header.number + 1)
            spans = [_get_span(header)]
            digest = header.digest
        if numbers.start != self.numbers.stop or (self.spans and header.previous != self.digest):
            if numbers.start == self.numbers.stop and header.previous:
                self.unchained_numbers.append(numbers.start)
            self.add_loss(numbers.start, spans[0].after, spans[0].after_ms)
        self.spans[-1:] = join_spans([*self.spans[-1:], *spans])
        self.changes_by_minute.update(header.changes_by_minute)
        self.numbers = range(self.numbers.start, numbers.stop)
        self.digest = digest

    def add_loss(self, next_number: int, until: ChangePosition, until_ms: int) -> None:
        """Extend the outline by a gap for the files before a number."""
        if lost := range(self.numbers.stop, next_number):
            reason = f"change file {lost[0]} is" if len(lost) == 1 else f"change files {lost[0]} to {lost[-1]} are"
            reason += " missing or damaged"
            self.lost_numbers.append(lost)
        else:
            reason = f"change file {next_number} does not follow the file before it"
        after, after_ms = (self.spans[-1].until, self.spans[-1].until_ms) if self.spans else (ChangePosition(0), 0)
        until = max(after, until)
        until_ms = max(after_ms, until_ms)
        self.spans.append(
            ArchiveSpan(after=after, after_ms=after_ms or until_ms, until=until, until_ms=until_ms, gap=reason)
        )
        self.numbers = range(self.numbers.start, next_number)
        self.digest = ""


def _get_span(header: ChangeFileHeader) -> ArchiveSpan:
    """Return the span of a file. Earlier versions recorded no clock jumps, but a time that is ahead reveals one."""
    span = header.span
    if span.skewed_ms is None and span.until_ms - header.written_ms > CLOCK_TOLERANCE_MS:
        return replace(span, skewed_ms=((min(span.after_ms, header.written_ms), span.until_ms),))
    return span


@dataclass(slots=True)
class _ArchiveMemory:
    """What this process has learned about one archive. Other threads use it at the same time.

    Headers are remembered by the entry of their object in a listing, and only if that entry has a version. So an object
    that was replaced is read again.
    """

    summaries: dict[ObjectInfo, SummaryHeader] = field(default_factory=dict)
    files: dict[ObjectInfo, ChangeFileHeader] = field(default_factory=dict)
    # The digests of the summaries whose groups had all their files. The group that was listed longest ago comes first.
    complete_groups: dict[int, str] = field(default_factory=dict)

    def select_skipped_groups(self, groups: Sequence[int], summaries: dict[int, SummaryHeader]) -> set[int]:
        """Return the complete groups whose turn has not come."""
        digests = {group: summaries[group].digest for group in groups if group in summaries}
        for group, digest in list(self.complete_groups.items()):
            if digests.get(group) != digest:
                self.complete_groups.pop(group, None)
        waiting = list(self.complete_groups)
        due_count = max(RELISTED_GROUPS, math.ceil(len(waiting) / _MAX_TURNS))
        # A lifecycle rule of the bucket deletes the oldest files first, so the oldest group is never skipped.
        return (digests.keys() & waiting[due_count:]).difference(groups[:1])

    def record_listing(self, group: int, summary: SummaryHeader | None) -> None:
        """Note that a group was listed, and that it matches this summary. None: it matches none."""
        self.complete_groups.pop(group, None)
        if summary is not None:
            self.complete_groups[group] = summary.digest


_MEMORIES: dict[tuple[str, Protection, str], _ArchiveMemory] = {}


def _get_memory(archive: Archive) -> _ArchiveMemory:
    key = archive.repository.location, archive.repository.protection, archive.timeline_id
    return _MEMORIES.setdefault(key, _ArchiveMemory())


def describe_archive(
    archive: Archive, damaged_names: Collection[str] | None = None, *, trust_summaries: bool = True
) -> ArchiveOutline:
    """Return the outline of an archive, from listings and headers. `damaged_names` default to the damage notes.

    It shows each file that is missing or has a wrong length. A changed byte may show only after a check has noted it.
    In an archive with more than RELISTED_GROUPS groups, a file that is lost after this process has listed it may show
    only in a later call. Without `trust_summaries`, this lists all groups and reads the headers of all files.
    """
    if damaged_names is None:
        damaged_names = markers.read_damaged_objects(archive.repository.objects)
    files = filter(None, map(archive_format.parse_change_file_name, damaged_names))
    damaged = {number for cluster_id, number in files if cluster_id == archive.timeline_id}
    first_group = archive.read_first_group()
    # These come before the listings, so that files which are written meanwhile do not look lost.
    recorded_end = archive.read_recorded_end(first_group)
    summaries = read_summary_headers(archive, first_group)
    first_number = archive_format.list_group_numbers(first_group).start
    outline = ArchiveOutline(range(first_number, first_number))
    groups = archive.list_groups(first_group)
    next_number = archive_format.list_group_numbers(max(summaries, default=-1)).stop
    memory = _get_memory(archive) if trust_summaries else _ArchiveMemory()
    skipped_groups = memory.select_skipped_groups(groups, summaries) - set(map(archive_format.get_group, damaged))
    requests = ((group, _LISTING_BYTES) for group in groups if group not in skipped_groups)
    listings = run_ahead(archive.list_file_objects, requests, archive.repository.location)
    read_files: deque[tuple[ObjectInfo, ChangeFileHeader]] = deque(maxlen=_MAX_REMEMBERED_FILES)
    has_new_loss = False
    for group in groups:
        summary = summaries.get(group) if trust_summaries else None
        if summary is not None and group in skipped_groups:
            outline.listed_bytes += summary.group_bytes
            outline.add_header(summary)
            continue
        infos = next(listings)
        next_number = max(next_number, max(infos, default=-1) + 1)
        group_bytes = sum(info.size for info in infos.values())
        outline.listed_bytes += group_bytes
        if summary is not None and summary.group_bytes == group_bytes and damaged.isdisjoint(infos):
            outline.add_header(summary)
            memory.record_listing(group, summary if all(info.version for info in infos.values()) else None)
            continue
        has_new_loss |= group in memory.complete_groups
        memory.record_listing(group, None)
        for header in _read_listed_headers(archive, infos, recorded_end, damaged, memory):
            outline.add_header(header)
            if (info := infos.get(header.number)) and info.version:
                read_files.append((info, header))
    listings.close()
    memory.files = dict(read_files)
    if has_new_loss and skipped_groups:
        # Whatever has damaged one group may have damaged others.
        memory.complete_groups.clear()
        return describe_archive(archive, damaged_names)
    # Files after the last readable one are lost if the recorded end, a summary or a listing shows that they existed.
    if recorded_end and recorded_end.number >= outline.numbers.stop:
        outline.add_loss(recorded_end.number + 1, recorded_end.position, recorded_end.time_ms)
    if next_number > outline.numbers.stop:
        # It is unknown where these files ended, so this gap has no length.
        outline.add_loss(next_number, ChangePosition(0), 0)
    # Files that retention has deleted meanwhile are not lost.
    was_pruned = outline.lost_numbers and archive.read_first_group() > first_group
    return describe_archive(archive, damaged_names, trust_summaries=trust_summaries) if was_pruned else outline


def _read_listed_headers(
    archive: Archive,
    infos: dict[int, ObjectInfo],
    recorded_end: ArchiveEnd | None,
    damaged: set[int],
    memory: _ArchiveMemory,
) -> list[ChangeFileHeader]:
    """Return the readable headers of the files in the listing of a group, in order, except the `damaged` numbers."""
    # A listing may lack a file that was written during it, and yet have the next one. That can only happen after the
    # recorded end, so those numbers are read too, without a known size.
    unlisted = range(max(recorded_end.number + 1, min(infos)), max(infos)) if recorded_end and infos else ()
    headers: list[ChangeFileHeader] = []
    unread_sizes: dict[int, int] = {}
    for number in sorted({*infos, *unlisted} - damaged):
        if number not in infos:
            unread_sizes[number] = 0
        elif (remembered := memory.files.get(infos[number])) is not None:
            headers.append(remembered)
        else:
            unread_sizes[number] = infos[number].size
    headers += (header for header in read_file_headers(archive, unread_sizes) if isinstance(header, ChangeFileHeader))
    return sorted(headers, key=lambda header: header.number)


def join_spans(spans: Iterable[ArchiveSpan]) -> list[ArchiveSpan]:
    """Return successive spans, with neighbours joined if both are unbroken, or gaps for the same reason."""
    joined: list[ArchiveSpan] = []
    for span in spans:
        if joined and (last := joined[-1]).gap == span.gap:
            joined[-1] = replace(
                last,
                until=span.until,
                until_ms=span.until_ms,
                checkpoints=last.checkpoints + span.checkpoints,
                clock_jumps=last.clock_jumps + span.clock_jumps,
                skewed_ms=tuple(merge_intervals((last.skewed_ms or ()) + (span.skewed_ms or ()))),
            )
        else:
            joined.append(span)
    return joined


def read_file_headers(archive: Archive, sizes: dict[int, int]) -> Iterator[ChangeFileHeader | DamagedObject]:
    """Yield the header or the damage of each file in the result of `Archive.list_files`."""

    def read_header(number: int) -> ChangeFileHeader | DamagedObject:
        try:
            return archive.read_file_header(number, sizes[number] or None)
        except DamagedObject as damage:
            return damage

    return run_ahead(read_header, ((number, 0) for number in sizes), archive.repository.location)


def read_summary_headers(archive: Archive, first_group: int = 0) -> dict[int, SummaryHeader]:
    """Return the headers of the summaries from a group on, as far as they can be read."""
    infos = archive.repository.objects.list_objects(f"{storage.SUMMARIES}/{archive.folder}")
    infos_by_group = {
        group: info for info in infos if (group := archive_format.parse_summary_group(info.name)) is not None
    }
    memory = _get_memory(archive)
    remembered = memory.summaries
    headers = {group: remembered[info] for group, info in infos_by_group.items() if info in remembered}

    def read_header(group: int) -> SummaryHeader | None:
        name = archive_format.format_summary_name(archive.timeline_id, group)
        with contextlib.suppress(DamagedObject):
            return archive.read_header(name, group, SummaryHeader, infos_by_group[group].size)
        return None

    requests = [(group, 0) for group in infos_by_group if group >= first_group and group not in headers]
    for header in filter(None, run_ahead(read_header, requests, archive.repository.location)):
        headers[header.number] = header
    memory.summaries = {
        info: headers[group] for group, info in infos_by_group.items() if group in headers and info.version
    }
    return {group: header for group, header in headers.items() if group >= first_group}


def read_summarized_files(archive: Archive, group: int) -> list[SummarizedFile] | None:
    """Return all files of a group from its summary. None: it is missing or damaged, or lacks the changes."""
    name = archive_format.format_summary_name(archive.timeline_id, group)
    try:
        header, data = archive.read_object(name, group, SummaryHeader)
        with archive.report_damage(name):
            files = archive_format.decode_frame(header, data, list[SummarizedFile])
    except DamagedObject:
        return None
    return files if [file.number for file in files] == list(archive_format.list_group_numbers(group)) else None


def summarize_full_groups(archive: Archive) -> int:
    """Write the summaries that are missing, and return their number. A group with a damaged file gets none.

    It may take minutes, because it reads the files of these groups. Several processes may do it at the same time.
    """
    groups = archive.list_groups(archive.read_first_group())[:-1]
    summarized = read_summary_headers(archive)
    count = 0
    for group in groups:
        if group not in summarized:
            with contextlib.suppress(DamagedObject):
                # Equal files give an equal summary, so it may replace a damaged one.
                name = archive_format.format_summary_name(archive.timeline_id, group)
                archive.repository.objects.replace(name, build_summary(archive, group))
                count += 1
    return count


def build_summary(archive: Archive, group: int) -> bytes:
    """Return the summary of a full group. Raises DamagedObject if one of its files is missing or damaged."""
    sizes = archive.list_files(group)
    headers = list[ChangeFileHeader]()
    for header in read_file_headers(archive, {n: sizes.get(n, 0) for n in archive_format.list_group_numbers(group)}):
        if isinstance(header, DamagedObject):
            raise header
        if headers:
            archive.check_chain(headers[-1], header)
        headers.append(header)
    files = _summarize_files(archive, headers)
    counts: Counter[int] = Counter()
    for header in headers:
        counts.update(header.changes_by_minute)
    return archive_format.encode_object(
        SummaryHeader,
        files,
        cluster_id=archive.timeline_id,
        number=group,
        previous=headers[0].previous,
        last=headers[-1].digest,
        group_bytes=sum(sizes.values()),
        spans=join_spans(map(_get_span, headers)),
        changes_by_minute=dict(counts),
    )[1]


def _summarize_files(archive: Archive, headers: Sequence[ChangeFileHeader]) -> list[SummarizedFile]:
    """Return the files with their changes, without the bodies. Return none if that exceeds MAX_SUMMARY_BYTES."""
    files = {header.number: SummarizedFile(header.number, header.span, []) for header in headers}
    numbers = [header.number for header in headers if header.changes_by_minute]
    total_bytes = 0
    with contextlib.closing(archive.run_for_files(archive.read_file, numbers)) as change_files:
        for file in change_files:
            for change in archive.decode_changes(file):
                for cluster in change.clusters:
                    cluster.ClearField("bodies")
                    cluster.ClearField("link_changes")
                change.ClearField("key_owners")
                if change.HasField("schema"):
                    change.schema.ClearField("definition")
                files[file.header.number].messages.append(message := change.SerializeToString())
                total_bytes += len(message)
                if total_bytes > MAX_SUMMARY_BYTES:
                    return []
    return list(files.values())
