"""Computes which parts of the log an archive covers, and where it has gaps. Start with `compute_coverage`.

To avoid reading the header of every change file, each full group of 1,000 files gets a summary object. Summaries can
be rebuilt, and no restore depends on them. If a summary is missing or damaged, the file headers are read instead.

A month of steady writes produces 1,300 groups, and a coordinator needs the coverage several times an hour. Each process
therefore caches the headers that it has read. Groups that it found complete are listed again only in rotation.
"""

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

# If a group's changes exceed this size even without their bodies, the summary omits them. Such a group has large
# files, so its read time is not dominated by the number of requests anyway.
MAX_SUMMARY_BYTES = 8 << 20
# The memory reserved for listing one group, which allows 16 concurrent listings.
_LISTING_BYTES = 2 << 20
# Each scan lists this many complete groups again, or more if a full rotation would otherwise take more than
# _MAX_TURNS scans. A coordinator checks at least 48 times a day, so it detects a lost file within a day.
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
class ArchiveCoverage:
    """The spans of an archive, in order, including its gaps. Missing and damaged files are gaps, too."""

    # The file numbers that the archive should contain, and the ranges among them that are missing or damaged.
    numbers: range
    lost_numbers: list[range] = field(default_factory=list)
    # The files whose `previous` digest does not match the file before them.
    unchained_numbers: list[int] = field(default_factory=list)
    spans: list[ArchiveSpan] = field(default_factory=list)
    # The number of changes in each Unix minute that has any.
    changes_by_minute: Counter[int] = field(default_factory=Counter)
    # The digest of the last file.
    digest: str = ""
    # The total size of the listed files.
    listed_bytes: int = 0

    @property
    def unbroken_spans(self) -> list[ArchiveSpan]:
        """The spans whose changes are all present."""
        return [span for span in self.spans if not span.gap]

    @property
    def gaps(self) -> list[ArchiveSpan]:
        """The spans whose changes are lost."""
        return [span for span in self.spans if span.gap]

    def add_header(self, header: ChangeFileHeader | SummaryHeader) -> None:
        """Extend the coverage by one change file, or by a whole group of files given its summary.

        Files are numbered consecutively, and each stores its predecessor's digest in `previous`. If a number is
        skipped or that digest does not match, a gap is inserted first.
        """
        if isinstance(header, SummaryHeader):
            numbers = archive_format.list_group_numbers(header.number)
            spans = header.spans
            digest = header.last
        else:
            numbers = range(header.number, header.number + 1)
            spans = [_get_span(header)]
            digest = header.digest

        is_next_number = numbers.start == self.numbers.stop
        breaks_chain = bool(self.spans) and header.previous != self.digest
        if not is_next_number or breaks_chain:
            # A mismatch means that a file was replaced, unless `previous` is empty: a writer leaves it empty on
            # purpose when it continues after a damaged file.
            if is_next_number and header.previous:
                self.unchained_numbers.append(numbers.start)
            self.add_loss(numbers.start, spans[0].after, spans[0].after_ms)

        # Merge the new spans into the last one where possible.
        self.spans[-1:] = join_spans([*self.spans[-1:], *spans])
        self.changes_by_minute.update(header.changes_by_minute)
        self.numbers = range(self.numbers.start, numbers.stop)
        self.digest = digest

    def add_loss(self, next_number: int, until: ChangePosition, until_ms: int) -> None:
        """Append a gap that reaches `until`, for the files from the current end up to, but excluding, `next_number`.

        If there are no such files, the gap marks a break in the chain of digests that links consecutive files.
        """
        if lost := range(self.numbers.stop, next_number):
            reason = f"change file {lost[0]} is" if len(lost) == 1 else f"change files {lost[0]} to {lost[-1]} are"
            reason += " missing or damaged"
            self.lost_numbers.append(lost)
        else:
            reason = f"change file {next_number} does not follow the file before it"

        if self.spans:
            after = self.spans[-1].until
            after_ms = self.spans[-1].until_ms
        else:
            # The first files are lost, so the start is unknown. The gap covers all earlier positions, but no time.
            after = ChangePosition(0)
            after_ms = 0
        until = max(after, until)
        until_ms = max(after_ms, until_ms)
        self.spans.append(
            ArchiveSpan(after=after, after_ms=after_ms or until_ms, until=until, until_ms=until_ms, gap=reason)
        )
        self.numbers = range(self.numbers.start, next_number)
        self.digest = ""  # the digest of a lost file is unknown


def _get_span(header: ChangeFileHeader) -> ArchiveSpan:
    """Return a file's span. If it was stored without `skewed_ms`, infer skew from an end in the future."""
    span = header.span
    if span.skewed_ms is None and span.until_ms - header.written_ms > CLOCK_TOLERANCE_MS:
        return replace(span, skewed_ms=((min(span.after_ms, header.written_ms), span.until_ms),))
    return span


@dataclass(slots=True)
class _ArchiveMemory:
    """This process's cache for one archive, which is shared between threads.

    Headers are keyed by the object's listing entry, and are cached only if that entry includes a version. An object
    that was replaced is therefore read again.
    """

    summaries: dict[ObjectInfo, SummaryHeader] = field(default_factory=dict)
    files: dict[ObjectInfo, ChangeFileHeader] = field(default_factory=dict)
    # The summary digest of each group that had all its files when it was last listed. Least recently listed first.
    complete_groups: dict[int, str] = field(default_factory=dict)

    def select_skipped_groups(self, groups: Sequence[int], summaries: dict[int, SummaryHeader]) -> set[int]:
        """Return the complete groups that are not due to be listed again yet."""
        digests = {group: summaries[group].digest for group in groups if group in summaries}
        for group, digest in list(self.complete_groups.items()):
            if digests.get(group) != digest:
                self.complete_groups.pop(group, None)
        waiting = list(self.complete_groups)
        due_count = max(RELISTED_GROUPS, math.ceil(len(waiting) / _MAX_TURNS))
        # Never skip the oldest group, because a bucket lifecycle rule would delete the oldest files first.
        return (digests.keys() & waiting[due_count:]).difference(groups[:1])

    def record_listing(self, group: int, summary: SummaryHeader | None) -> None:
        """Record that a group was just listed. Pass its summary if the listing matched it, and None otherwise."""
        self.complete_groups.pop(group, None)
        if summary is not None:
            self.complete_groups[group] = summary.digest


_MEMORIES: dict[tuple[str, Protection, str], _ArchiveMemory] = {}


def _get_memory(archive: Archive) -> _ArchiveMemory:
    key = archive.repository.location, archive.repository.protection, archive.timeline_id
    return _MEMORIES.setdefault(key, _ArchiveMemory())


def compute_coverage(
    archive: Archive, damaged_names: Collection[str] | None = None, *, trust_summaries: bool = True
) -> ArchiveCoverage:
    """Compute which parts of the log an archive covers and where it has gaps, using only listings and headers.

    Files that are missing or have the wrong size become gaps. Other corruption may be visible only through
    `damaged_names`, which defaults to the objects that repository checks marked as damaged.

    Change files are stored in groups, and each full group has a summary object. To save requests, the process
    remembers which groups were complete, and each call lists only RELISTED_GROUPS of them again, in rotation. A newly
    lost file may therefore show up only in a later call. Pass `trust_summaries=False` to list every group and read
    every file header.
    """
    if damaged_names is None:
        damaged_names = markers.read_damaged_objects(archive.repository.objects)
    damaged_files = filter(None, map(archive_format.parse_change_file_name, damaged_names))
    damaged_numbers = {number for timeline_id, number in damaged_files if timeline_id == archive.timeline_id}
    memory = _get_memory(archive) if trust_summaries else _ArchiveMemory()
    first_group = archive.read_first_group()

    scan = _CoverageScan(archive, first_group, damaged_numbers, memory)
    scan.add_groups(trust_summaries=trust_summaries)
    if scan.has_new_loss and scan.has_skipped_groups:
        # Whatever damaged one group may have damaged the skipped groups too, so start again and list them all.
        memory.complete_groups.clear()
        return compute_coverage(archive, damaged_names)

    coverage = scan.finish()
    if coverage.lost_numbers and archive.read_first_group() > first_group:
        # Retention deleted files during the scan. Start again, so that they are not reported as lost.
        return compute_coverage(archive, damaged_names, trust_summaries=trust_summaries)
    return coverage


class _CoverageScan:
    """One pass over an archive to compute its coverage: call `add_groups`, and then `finish`."""

    def __init__(self, archive: Archive, first_group: int, damaged_numbers: set[int], memory: _ArchiveMemory) -> None:
        self._archive = archive
        self._damaged_numbers = damaged_numbers
        self._memory = memory
        # Read the end and the summaries before any listing, so that files written in between do not look lost.
        self._recorded_end = archive.read_recorded_end(first_group)
        self._summaries = read_summary_headers(archive, first_group)
        self._groups = archive.list_groups(first_group)
        first_number = archive_format.list_group_numbers(first_group).start
        self._coverage = ArchiveCoverage(range(first_number, first_number))
        # One more than the highest file number that appears in a summary or a listing.
        self._next_number = archive_format.list_group_numbers(max(self._summaries, default=-1)).stop
        self._headers_to_cache: deque[tuple[ObjectInfo, ChangeFileHeader]] = deque(maxlen=_MAX_REMEMBERED_FILES)
        self.has_skipped_groups = False
        # Whether a group that used to be complete no longer is.
        self.has_new_loss = False

    def add_groups(self, *, trust_summaries: bool) -> None:
        """Add all groups in order. A complete group that was listed recently is taken from its summary alone."""
        skipped_groups = self._memory.select_skipped_groups(self._groups, self._summaries)
        skipped_groups -= set(map(archive_format.get_group, self._damaged_numbers))
        self.has_skipped_groups = bool(skipped_groups)

        requests = ((group, _LISTING_BYTES) for group in self._groups if group not in skipped_groups)
        listings = run_ahead(self._archive.list_file_objects, requests, self._archive.repository.location)
        for group in self._groups:
            summary = self._summaries.get(group) if trust_summaries else None
            if summary is not None and group in skipped_groups:
                self._coverage.listed_bytes += summary.group_bytes
                self._coverage.add_header(summary)
            else:
                self._add_listed_group(group, next(listings), summary)
        listings.close()
        self._memory.files = dict(self._headers_to_cache)

    def _add_listed_group(self, group: int, infos: dict[int, ObjectInfo], summary: SummaryHeader | None) -> None:
        """Add a group from its summary if that matches the listing `infos`, and otherwise from its file headers."""
        memory = self._memory
        self._next_number = max(self._next_number, max(infos, default=-1) + 1)
        group_bytes = sum(info.size for info in infos.values())
        self._coverage.listed_bytes += group_bytes
        if summary is not None and summary.group_bytes == group_bytes and self._damaged_numbers.isdisjoint(infos):
            self._coverage.add_header(summary)
            is_cacheable = all(info.version for info in infos.values())
            memory.record_listing(group, summary if is_cacheable else None)
            return

        self.has_new_loss |= group in memory.complete_groups
        memory.record_listing(group, None)
        for header in _read_listed_headers(self._archive, infos, self._recorded_end, self._damaged_numbers, memory):
            self._coverage.add_header(header)
            if (info := infos.get(header.number)) and info.version:
                self._headers_to_cache.append((info, header))

    def finish(self) -> ArchiveCoverage:
        """Return the coverage, with a gap for any files that are known to have existed after the last readable file."""
        coverage = self._coverage
        recorded_end = self._recorded_end
        if recorded_end and recorded_end.number >= coverage.numbers.stop:
            coverage.add_loss(recorded_end.number + 1, recorded_end.position, recorded_end.time_ms)
        if self._next_number > coverage.numbers.stop:
            # It is unknown where these files ended, so this gap has zero length.
            coverage.add_loss(self._next_number, ChangePosition(0), 0)
        return coverage


def _read_listed_headers(
    archive: Archive,
    infos: dict[int, ObjectInfo],
    recorded_end: ArchiveEnd | None,
    damaged: set[int],
    memory: _ArchiveMemory,
) -> list[ChangeFileHeader]:
    """Return the readable file headers of one group in order, from the cache where possible.

    `infos` is the group's listing, keyed by file number. The numbers in `damaged` are skipped.
    """
    # A listing may miss a file that was written while it ran, and yet include the next file. The files up to the
    # writer's end marker (`recorded_end`) already existed, so only unlisted numbers after it are worth trying.
    possibly_missed_numbers = range(0)
    if recorded_end and infos:
        possibly_missed_numbers = range(max(recorded_end.number + 1, min(infos)), max(infos))

    headers: list[ChangeFileHeader] = []
    unread_sizes: dict[int, int] = {}
    for number in sorted({*infos, *possibly_missed_numbers} - damaged):
        if number not in infos:
            unread_sizes[number] = 0  # size unknown
        elif (cached_header := memory.files.get(infos[number])) is not None:
            headers.append(cached_header)
        else:
            unread_sizes[number] = infos[number].size
    headers += (header for header in read_file_headers(archive, unread_sizes) if isinstance(header, ChangeFileHeader))
    return sorted(headers, key=lambda header: header.number)


def join_spans(spans: Iterable[ArchiveSpan]) -> list[ArchiveSpan]:
    """Merge adjacent spans if neither is a gap, or if both are gaps for the same reason."""
    joined: list[ArchiveSpan] = []
    for span in spans:
        if joined and (last := joined[-1]).gap == span.gap:
            joined[-1] = replace(
                last,
                until=span.until,
                until_ms=span.until_ms,
                checkpoints=last.checkpoints + span.checkpoints,
                restore_points=last.restore_points + span.restore_points,
                clock_jumps=last.clock_jumps + span.clock_jumps,
                skewed_ms=tuple(merge_intervals((last.skewed_ms or ()) + (span.skewed_ms or ()))),
            )
        else:
            joined.append(span)
    return joined


def read_file_headers(archive: Archive, sizes: dict[int, int]) -> Iterator[ChangeFileHeader | DamagedObject]:
    """Yield the header, or else the error, for each file in `sizes`, which maps numbers to sizes (0 if unknown)."""

    def read_header(number: int) -> ChangeFileHeader | DamagedObject:
        try:
            return archive.read_file_header(number, sizes[number] or None)
        except DamagedObject as damage:
            return damage

    return run_ahead(read_header, ((number, 0) for number in sizes), archive.repository.location)


def read_summary_headers(archive: Archive, first_group: int = 0) -> dict[int, SummaryHeader]:
    """Return the readable summary headers from `first_group` on, by group number.

    A summary is one object that describes a full group of consecutive change files. Headers are cached by object
    version, so only new or modified summaries are read. A summary that omits restore points counts as missing, so that
    readers use the file headers, and `summarize_full_groups` replaces it.
    """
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

    # Each request is (group, size in bytes). A size of 0 exempts headers from the read-ahead's byte limit.
    requests = [(group, 0) for group in infos_by_group if group >= first_group and group not in headers]
    for header in filter(None, run_ahead(read_header, requests, archive.repository.location)):
        headers[header.number] = header

    memory.summaries = {
        info: headers[group] for group, info in infos_by_group.items() if group in headers and info.version
    }
    return {
        group: header
        for group, header in headers.items()
        if group >= first_group and not any(span.omits_restore_points for span in header.spans)
    }


def read_summarized_files(archive: Archive, group: int) -> list[SummarizedFile] | None:
    """Return a group's files from its summary, or None if the summary is missing, damaged, or omits the changes."""
    name = archive_format.format_summary_name(archive.timeline_id, group)
    try:
        header, data = archive.read_object(name, group, SummaryHeader)
        with archive.report_damage(name):
            files = archive_format.decode_frame(header, data, list[SummarizedFile])
    except DamagedObject:
        return None
    return files if [file.number for file in files] == list(archive_format.list_group_numbers(group)) else None


def summarize_full_groups(archive: Archive) -> int:
    """Write the missing summaries, and return how many were written. A group with a damaged file is skipped.

    This may take minutes, because it reads the files of those groups. Several processes may run it concurrently.
    """
    groups = archive.list_groups(archive.read_first_group())[:-1]
    summarized = read_summary_headers(archive)
    count = 0
    for group in groups:
        if group not in summarized:
            with contextlib.suppress(DamagedObject):
                # Overwriting is safe, even over a damaged summary, because the same files produce the same summary.
                name = archive_format.format_summary_name(archive.timeline_id, group)
                archive.repository.objects.replace(name, build_summary(archive, group))
                count += 1
    return count


def build_summary(archive: Archive, group: int) -> bytes:
    """Verify a full group of change files, and return its encoded summary. Raises DamagedObject for a bad file."""
    sizes = archive.list_files(group)
    # Include the numbers that the listing lacks, so that a missing file causes an error.
    all_sizes = {number: sizes.get(number, 0) for number in archive_format.list_group_numbers(group)}
    headers: list[ChangeFileHeader] = []
    for header in read_file_headers(archive, all_sizes):
        if isinstance(header, DamagedObject):
            raise header
        if headers:
            archive.check_chain(headers[-1], header)
        headers.append(header)

    files = _summarize_files(archive, headers)
    counts: Counter[int] = Counter()
    for header in headers:
        counts.update(header.changes_by_minute)
    _, data = archive_format.encode_object(
        SummaryHeader,
        files,
        timeline_id=archive.timeline_id,
        number=group,
        previous=headers[0].previous,
        last=headers[-1].digest,
        group_bytes=sum(sizes.values()),
        spans=join_spans(map(_get_span, headers)),
        changes_by_minute=dict(counts),
    )
    return data


def _summarize_files(archive: Archive, headers: Sequence[ChangeFileHeader]) -> list[SummarizedFile]:
    """Return the files with their changes stripped of bodies, or an empty list if they exceed MAX_SUMMARY_BYTES."""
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
                if change.HasField("account"):
                    change.account.ClearField("secret")
                message = change.SerializeToString()
                files[file.header.number].messages.append(message)
                total_bytes += len(message)
                if total_bytes > MAX_SUMMARY_BYTES:
                    return []
    return list(files.values())
