"""What an archive covers: its outline, the recovery window, and the summaries that make both cheap.

A summary describes a full group of change files. It can be built again, and no restore depends on it. If it is missing
or damaged, the headers of the files are read instead.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from quiesce.errors import DamagedObject
from quiesce.records.changes import ChangePosition
from quiesce_core.repository import archive_format, markers, storage
from quiesce_core.repository.archive import Archive
from quiesce_core.repository.archive_format import ArchiveSpan, ChangeFileHeader, SummaryHeader
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.request_pool import run_ahead
from quiesce_core.snapshot.manifest import Manifest

# If the changes of a group are longer without their bodies, its summary lacks them. Such a group has large files,
# so the number of requests no longer decides how long it takes to read them.
MAX_SUMMARY_BYTES = 8 << 20


class SummarizedFile(msgspec.Struct, frozen=True, array_like=True):
    """A change file in a summary: its number and span, and its encoded changes without their bodies."""

    number: int
    span: ArchiveSpan
    messages: list[bytes]


@dataclass(frozen=True, slots=True)
class ArchiveOutline:
    """The unbroken ranges and the gaps of an archive, each in order. Missing and damaged files are gaps, too.

    `changes_by_minute` has the number of changes in each Unix minute that has any.
    """

    ranges: list[ArchiveSpan]
    gaps: list[ArchiveSpan]
    changes_by_minute: dict[int, int]


class RecoveryRange(NamedTuple):
    """Each position from `start` to `end` can be restored. Times are Unix milliseconds.

    `snapshots` are the complete snapshots in the range, the oldest first. The range starts with the first of them.
    """

    start: ChangePosition
    start_ms: int
    end: ChangePosition
    end_ms: int
    snapshots: list[Manifest]
    # No change is earlier. If the cluster was idle, the archive may begin with a later time than its first snapshot.
    idle_until_ms: int = 0


class SnapshotPeriod(NamedTuple):
    """A snapshot, and the end of the recovery points that begin with it: the next snapshot, or the end of its range."""

    snapshot: Manifest
    end: ChangePosition
    end_ms: int
    # No earlier snapshot is in its range, so these points need this one.
    is_first: bool


@dataclass(frozen=True, slots=True)
class RecoveryWindow:
    """The recovery points of a cluster in a repository: the ranges in order, and the outline with the named gaps."""

    ranges: list[RecoveryRange]
    outline: ArchiveOutline

    def list_periods(self) -> list[SnapshotPeriod]:
        """Return the period of each snapshot in the ranges, in order."""
        periods = []
        for part in self.ranges:
            ends = [(get_snapshot_position(later), later.log_position.time_ms) for later in part.snapshots[1:]]
            for snapshot, end in zip(part.snapshots, [*ends, (part.end, part.end_ms)], strict=True):
                periods.append(SnapshotPeriod(snapshot, *end, is_first=snapshot is part.snapshots[0]))
        return periods


def compute_window(archive: Archive, manifests: Sequence[Manifest] | None = None) -> RecoveryWindow:
    """Return the ranges that a complete snapshot and unbroken changes cover. `manifests`: all, if they are at hand."""
    if manifests is None:
        manifests = archive.repository.list_snapshots(lambda _: None)
    return build_window(describe_archive(archive), select_base_snapshots(manifests, archive.cluster_id))


def find_sole_base_end_ms(repository: Repository, manifest: Manifest) -> int:
    """Return up to which Unix milliseconds the times after a snapshot cannot be restored without it. 0: none."""
    for period in compute_window(Archive(repository, manifest.cluster_id)).list_periods():
        if period.is_first and period.snapshot.snapshot_id == manifest.snapshot_id:
            return period.end_ms
    return 0


def select_base_snapshots(manifests: Sequence[Manifest], cluster_id: str) -> list[Manifest]:
    """Return the snapshots to which the changes of a cluster can be applied, in the order of the log."""
    own = [manifest for manifest in manifests if manifest.cluster_id == cluster_id]
    abandoned_ids = {snapshot_id for manifest in own for snapshot_id in manifest.abandoned_snapshots}
    bases = (manifest for manifest in own if manifest.complete and manifest.snapshot_id not in abandoned_ids)
    return sorted(bases, key=get_snapshot_position)


def build_window(outline: ArchiveOutline, bases: Sequence[Manifest]) -> RecoveryWindow:
    """Return the window of an outline and the result of `select_base_snapshots`."""
    ranges = []
    for span in outline.ranges:
        if snapshots := [base for base in bases if span.after <= get_snapshot_position(base) <= span.until]:
            start, start_ms = get_snapshot_position(snapshots[0]), snapshots[0].log_position.time_ms
            end_ms = max(span.until_ms, start_ms)
            ranges.append(RecoveryRange(start, start_ms, span.until, end_ms, snapshots, span.after_ms))
    return RecoveryWindow(ranges, outline)


def get_snapshot_position(manifest: Manifest) -> ChangePosition:
    """Return the position of a snapshot. It has the effects of all changes up to there."""
    return ChangePosition(manifest.log_position.index)


class _Link(NamedTuple):
    """A file, or a group of files, as a part of the chain."""

    numbers: range
    previous: str
    digest: str
    spans: list[ArchiveSpan]
    changes_by_minute: dict[int, int]


def describe_archive(archive: Archive) -> ArchiveOutline:
    """Return the outline of an archive. It reads only headers, and for a summarized group only that of its summary.

    So damage in older files shows only after `check_repository` has found it. Readers of changes always notice it.
    """
    first_group = archive.read_first_group()
    spans: list[ArchiveSpan] = []
    counts: Counter[int] = Counter()
    next_number, digest = archive_format.list_group_numbers(first_group).start, ""
    for link in _read_links(archive, first_group):
        if link.numbers.start != next_number or (spans and link.previous != digest):
            spans.append(_build_damage_gap(spans[-1] if spans else None, link, next_number))
        spans += link.spans
        counts.update(link.changes_by_minute)
        next_number, digest = link.numbers.stop, link.digest
    spans = join_spans(spans)
    return ArchiveOutline([span for span in spans if not span.gap], [span for span in spans if span.gap], dict(counts))


def _build_damage_gap(earlier: ArchiveSpan | None, link: _Link, expected_number: int) -> ArchiveSpan:
    first, last = expected_number, link.numbers.start - 1
    if first > last:
        reason = f"change file {first} does not follow the file before it"
    else:
        reason = f"change file {first} is" if first == last else f"change files {first} to {last} are"
        reason += " missing or damaged"
    later = link.spans[0] if link.spans else None
    after, after_ms = (earlier.until, earlier.until_ms) if earlier else (ChangePosition(0), 0)
    until, until_ms = (later.after, later.after_ms) if later else (after, after_ms)
    if earlier is None:
        after, after_ms = until, until_ms
    return ArchiveSpan(after=after, after_ms=after_ms, until=until, until_ms=until_ms, gap=reason)


def join_spans(spans: Iterable[ArchiveSpan]) -> list[ArchiveSpan]:
    """Return successive spans, with neighbours joined if both are unbroken, or gaps for the same reason."""
    joined: list[ArchiveSpan] = []
    for span in spans:
        if joined and joined[-1].gap == span.gap:
            joined[-1] = replace(joined[-1], until=span.until, until_ms=span.until_ms)
        else:
            joined.append(span)
    return joined


def _read_links(archive: Archive, first_group: int) -> Iterator[_Link]:
    """Yield the undamaged parts of the chain. If the last files are damaged or lost, an empty link ends it."""
    # In this order, a group that has just got its summary does not look lost.
    summarized_groups, groups = archive.list_summarized_groups(first_group), archive.list_groups(first_group)
    damaged_names = map(archive_format.parse_change_file_name, markers.read_damaged_objects(archive.repository.objects))
    damaged = {name[1] for name in damaged_names if name is not None and name[0] == archive.cluster_id}
    damaged_groups = set(map(archive_format.get_group, damaged))
    summaries = read_summary_headers(archive, [group for group in groups if group not in damaged_groups])
    listed_end = readable_end = 0
    for group in groups:
        if summary := summaries.get(group):
            numbers = archive_format.list_group_numbers(group)
            readable_end = numbers.stop
            yield _Link(numbers, summary.previous, summary.last, summary.spans, summary.changes_by_minute)
            continue
        sizes = archive.list_files(group)
        listed_end = max(sizes, default=listed_end - 1) + 1
        for header in read_file_headers(archive, sizes):
            if isinstance(header, ChangeFileHeader) and header.number not in damaged:
                readable_end = header.number + 1
                numbers = range(header.number, readable_end)
                yield _Link(numbers, header.previous, header.digest, [header.span], header.changes_by_minute)
    if summarized_groups:
        listed_end = max(listed_end, archive_format.list_group_numbers(summarized_groups[-1]).stop)
    if listed_end > readable_end:
        yield _Link(range(listed_end, listed_end), "", "", [], {})


def read_file_headers(archive: Archive, sizes: dict[int, int]) -> Iterator[ChangeFileHeader | DamagedObject]:
    """Yield the header or the damage of each file in the result of `Archive.list_files`."""

    def read_header(number: int) -> ChangeFileHeader | DamagedObject:
        try:
            return archive.read_header(archive.format_name(number), number, ChangeFileHeader, sizes[number])
        except DamagedObject as damage:
            return damage

    return run_ahead(read_header, ((number, 0) for number in sizes), archive.repository.location)


def read_summary_headers(archive: Archive, groups: Iterable[int]) -> dict[int, SummaryHeader]:
    """Return the headers of the summaries of groups, as far as they exist and can be read."""
    infos = archive.repository.objects.list_objects(f"{storage.SUMMARIES}/{archive.folder}")
    sizes = {info.name: info.size for info in infos}

    def read_header(group: int) -> SummaryHeader | None:
        name = archive_format.format_summary_name(archive.cluster_id, group)
        with contextlib.suppress(DamagedObject):
            return archive.read_header(name, group, SummaryHeader, sizes[name]) if name in sizes else None
        return None

    headers = run_ahead(read_header, ((group, 0) for group in groups), archive.repository.location)
    return {header.number: header for header in headers if header is not None}


def read_summarized_files(archive: Archive, group: int) -> list[SummarizedFile] | None:
    """Return all files of a group from its summary. None: it is missing or damaged, or lacks the changes."""
    name = archive_format.format_summary_name(archive.cluster_id, group)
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
    summarized, count = read_summary_headers(archive, groups), 0
    for group in groups:
        if group not in summarized:
            with contextlib.suppress(DamagedObject):
                # Equal files give an equal summary, so it may replace a damaged one.
                name = archive_format.format_summary_name(archive.cluster_id, group)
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
        cluster_id=archive.cluster_id,
        number=group,
        previous=headers[0].previous,
        last=headers[-1].digest,
        group_bytes=sum(sizes.values()),
        spans=join_spans(header.span for header in headers),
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
