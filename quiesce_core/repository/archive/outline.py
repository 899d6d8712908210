"""What an archive covers: its outline, and the summaries that make the outline cheap.

A summary describes a full group of change files. It can be built again, and no restore depends on it. If it is missing
or damaged, the headers of the files are read instead.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import msgspec
from msgspec.structs import replace

from quiesce.errors import DamagedObject
from quiesce.records.changes import ChangePosition
from quiesce_core.base.log_time import CLOCK_TOLERANCE_MS
from quiesce_core.repository import markers
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.archive_format import ArchiveSpan, ChangeFileHeader, SummaryHeader
from quiesce_core.repository.archive.clocks import merge_intervals
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.request_pool import run_ahead

# If the changes of a group are longer without their bodies, its summary lacks them. Such a group has large files,
# so the number of requests no longer decides how long it takes to read them.
MAX_SUMMARY_BYTES = 8 << 20
# The memory that is reserved for the listing of a group. So 16 of them run at a time.
_LISTING_BYTES = 2 << 20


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
            numbers, spans, digest = archive_format.list_group_numbers(header.number), header.spans, header.last
        else:
            numbers, spans, digest = range(header.number, header.number + 1), [_get_span(header)], header.digest
        if numbers.start != self.numbers.stop or (self.spans and header.previous != self.digest):
            if numbers.start == self.numbers.stop and header.previous:
                self.unchained_numbers.append(numbers.start)
            self.add_loss(numbers.start, spans[0].after, spans[0].after_ms)
        self.spans[-1:] = join_spans([*self.spans[-1:], *spans])
        self.changes_by_minute.update(header.changes_by_minute)
        self.numbers, self.digest = range(self.numbers.start, numbers.stop), digest

    def add_loss(self, next_number: int, until: ChangePosition, until_ms: int) -> None:
        """Extend the outline by a gap for the files before a number."""
        if lost := range(self.numbers.stop, next_number):
            reason = f"change file {lost[0]} is" if len(lost) == 1 else f"change files {lost[0]} to {lost[-1]} are"
            reason += " missing or damaged"
            self.lost_numbers.append(lost)
        else:
            reason = f"change file {next_number} does not follow the file before it"
        after, after_ms = (self.spans[-1].until, self.spans[-1].until_ms) if self.spans else (ChangePosition(0), 0)
        until, until_ms = max(after, until), max(after_ms, until_ms)
        self.spans.append(
            ArchiveSpan(after=after, after_ms=after_ms or until_ms, until=until, until_ms=until_ms, gap=reason)
        )
        self.numbers, self.digest = range(self.numbers.start, next_number), ""


def _get_span(header: ChangeFileHeader) -> ArchiveSpan:
    """Return the span of a file. Earlier versions recorded no clock jumps, but a time that is ahead reveals one."""
    span = header.span
    if span.skewed_ms is None and span.until_ms - header.written_ms > CLOCK_TOLERANCE_MS:
        return replace(span, skewed_ms=((min(span.after_ms, header.written_ms), span.until_ms),))
    return span


def describe_archive(
    archive: Archive, damaged_names: Collection[str] | None = None, *, trust_summaries: bool = True
) -> ArchiveOutline:
    """Return the outline of an archive, from listings and headers. `damaged_names` default to the damage notes.

    It shows each file that is missing or has a wrong length. A changed byte may show only after a check has noted it.
    """
    if damaged_names is None:
        damaged_names = markers.read_damaged_objects(archive.repository.objects)
    files = filter(None, map(archive_format.parse_change_file_name, damaged_names))
    damaged = {number for cluster_id, number in files if cluster_id == archive.timeline_id}
    first_group = archive.read_first_group()
    # These come before the listings, so that files which are written meanwhile do not look lost.
    recorded_end, summaries = archive.read_recorded_end(first_group), read_summary_headers(archive, first_group)
    first_number = archive_format.list_group_numbers(first_group).start
    outline, groups = ArchiveOutline(range(first_number, first_number)), archive.list_groups(first_group)
    next_number = archive_format.list_group_numbers(max(summaries, default=-1)).stop
    listings = run_ahead(archive.list_files, ((group, _LISTING_BYTES) for group in groups), archive.repository.location)
    for group, sizes in zip(groups, listings, strict=True):
        next_number, group_bytes = max(next_number, max(sizes, default=-1) + 1), sum(sizes.values())
        outline.listed_bytes += group_bytes
        is_summarized = trust_summaries and group in summaries and summaries[group].group_bytes == group_bytes
        if is_summarized and damaged.isdisjoint(sizes):
            outline.add_header(summaries[group])
            continue
        # A listing may lack a file that was written during it, and yet have the next one. That can only happen
        # after the recorded end, so those numbers are read too, without a known size.
        unlisted = range(max(recorded_end.number + 1, min(sizes)), max(sizes)) if recorded_end and sizes else ()
        for header in read_file_headers(archive, {n: sizes.get(n, 0) for n in sorted({*sizes, *unlisted} - damaged)}):
            if isinstance(header, ChangeFileHeader):
                outline.add_header(header)
    # Files after the last readable one are lost if the recorded end, a summary or a listing shows that they existed.
    if recorded_end and recorded_end.number >= outline.numbers.stop:
        outline.add_loss(recorded_end.number + 1, recorded_end.position, recorded_end.time_ms)
    if next_number > outline.numbers.stop:
        # It is unknown where these files ended, so this gap has no length.
        outline.add_loss(next_number, ChangePosition(0), 0)
    # Files that retention has deleted meanwhile are not lost.
    was_pruned = outline.lost_numbers and archive.read_first_group() > first_group
    return describe_archive(archive, damaged_names, trust_summaries=trust_summaries) if was_pruned else outline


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
    sizes = {archive_format.parse_summary_group(info.name): info.size for info in infos}
    groups = (group for group in sizes if group is not None and group >= first_group)

    def read_header(group: int) -> SummaryHeader | None:
        name = archive_format.format_summary_name(archive.timeline_id, group)
        with contextlib.suppress(DamagedObject):
            return archive.read_header(name, group, SummaryHeader, sizes[group])
        return None

    headers = run_ahead(read_header, ((group, 0) for group in groups), archive.repository.location)
    return {header.number: header for header in headers if header is not None}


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
    summarized, count = read_summary_headers(archive), 0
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
    sizes, headers = archive.list_files(group), list[ChangeFileHeader]()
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
    numbers, total_bytes = [header.number for header in headers if header.changes_by_minute], 0
    with contextlib.closing(archive.run_for_files(archive.read_file, numbers)) as change_files:
        for file in change_files:
            for change in archive.decode_changes(file):
                for cluster in change.clusters:
                    cluster.ClearField("bodies")
                change.ClearField("key_owners")
                if change.HasField("schema"):
                    change.schema.ClearField("definition")
                files[file.header.number].messages.append(message := change.SerializeToString())
                total_bytes += len(message)
                if total_bytes > MAX_SUMMARY_BYTES:
                    return []
    return list(files.values())
