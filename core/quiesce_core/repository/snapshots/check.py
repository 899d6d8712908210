"""Checks a repository for damage by following manifests to their tables and packs. The check never writes.

Callers choose how much is read with a `Depth`:

| caller                                  | depth                                    |
|-----------------------------------------|------------------------------------------|
| a copy, for its target                  | LISTING                                  |
| `repository check`, `repository repair` | LISTING, METADATA and DATA               |
| the coordinator's scheduled check       | DATA; its recovery window has a listing  |
| `check --snapshot`, a new snapshot file | RECORDS                                  |

maintenance/damage.py records and repairs the damage that a check finds.
"""

import contextlib
import enum
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import NamedTuple

from quiesce.errors import ChangesNotArchived, DamagedObject
from quiesce.v1.snapshots_pb2 import VerifyProgress
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.archive_format import SummaryHeader
from quiesce_core.repository.archive.clocks import subtract_intervals
from quiesce_core.repository.archive.coverage import compute_coverage
from quiesce_core.repository.archive.window import Timeline
from quiesce_core.repository.repository import ObjectListing, Repository, get_user_table_name, list_objects_of_snapshots
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.repository.snapshots.users import verify_user_table
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.manifest import Manifest
from quiesce_core.snapshot.pages import DATABASE_PAGE, PageTable


class Depth(enum.Flag):
    """How thoroughly a check reads the repository, from cheapest to most expensive.

    Combine depths with `|`. The other depths do not imply LISTING, which costs as much for one snapshot as for all.
    """

    # Every pack and table exists, has the right size, and is not marked as damaged.
    LISTING = enum.auto()
    # The tables match their manifests, and the change file headers form a chain.
    METADATA = enum.auto()
    # The content of each object matches its digest.
    DATA = enum.auto()
    # Every byte of the tables and packs is read, even if unused, and every page decodes and matches its checksum.
    RECORDS = enum.auto()


class NeededObject(NamedTuple):
    """An object that a restore may need. Calling `read` verifies all its bytes, and may raise DamagedObject."""

    name: str
    # For a change file, this is the average file size in its archive.
    size: int
    read: Callable[[], object]
    # The timeline id, if the object is part of an archive.
    archive: str = ""


class RepositoryFindings:
    """The results of a check. With `raises_damage`, the first damage is raised instead of collected."""

    def __init__(self, *, raises_damage: bool) -> None:
        self._raises_damage = raises_damage
        # By object name: the first error, and the timeline id if the object is part of an archive.
        self.errors: dict[str, tuple[DamagedObject, str]] = {}
        # LISTING: the sizes of all packs and tables, and which of the needed objects are missing or unusable.
        self.sizes: dict[str, int] = {}
        self.missing_names: set[str] = set()
        # METADATA: the (raw, stored) length of each segment in use, by pack name and offset.
        self.used_segments: defaultdict[str, dict[int, tuple[int, int]]] = defaultdict(dict)
        # RECORDS: the pages and bytes that were read.
        self.pages = 0
        self.page_bytes = 0

    @contextlib.contextmanager
    def collect_damage(self, name: str, archive: str = "") -> Iterator[None]:
        """Catch a DamagedObject raised in the `with` block, and record it for the object `name`."""
        try:
            yield
        except DamagedObject as error:
            if self._raises_damage:
                raise
            # The traceback would keep the bytes of the object in memory.
            self.errors.setdefault(name, (error.with_traceback(None), archive))

    def read_data(self, entry: NeededObject) -> NeededObject:
        """Verify an object's content, record any damage, and return `entry`. This method is thread-safe."""
        with self.collect_damage(entry.name, entry.archive):
            entry.read()
        return entry


def _read_all(objects: Iterator[NeededObject], findings: RepositoryFindings) -> None:
    for entry in objects:
        findings.read_data(entry)


def check_repository(
    repository: Repository,
    depth: Depth,
    snapshots: Sequence[Manifest],
    timelines: Collection[Timeline] = (),
    *,
    read_sample: Callable[[Iterator[NeededObject], RepositoryFindings], None] = _read_all,
    on_page: Callable[[VerifyProgress], None] = lambda _: None,
) -> RepositoryFindings:
    """Check the objects that these snapshots and archives need.

    Args:
        repository: may be read-only.
        depth: flags for the checks to run. LISTING finds missing objects, METADATA verifies tables and archive
            headers, DATA verifies the content of objects, and RECORDS decodes every record.
        snapshots: the manifests to check. They do not have to be published yet.
        timelines: the timelines whose archives the METADATA and DATA checks cover.
        read_sample: runs the DATA check. It receives all needed objects, and calls `findings.read_data` for the
            ones that it selects, at its own pace. The default reads everything.
        on_page: called after each segment of the RECORDS check. It may raise an error to cancel the check.

    Raises:
        DamagedObject: with RECORDS, for the first damaged object. Other depths continue, and return all damage.
    """
    findings = RepositoryFindings(raises_damage=Depth.RECORDS in depth)
    if Depth.LISTING in depth:
        listing = ObjectListing(repository)
        findings.sizes = listing.sizes
        findings.missing_names.update(*map(listing.find_missing, snapshots))
    if depth & (Depth.METADATA | Depth.RECORDS):
        for manifest in snapshots:
            point = _verify_tables(repository, manifest, findings)
            if point and Depth.METADATA in depth:
                _count_segments(point.table, findings)
            if point and Depth.RECORDS in depth:
                _verify_records(point, findings, on_page)
    if Depth.METADATA in depth:
        _report_unthawed_packs(repository, snapshots, findings)
        for timeline in timelines:
            _verify_archive_headers(timeline, findings)
    if Depth.DATA in depth:
        read_sample(_list_needed_objects(repository, snapshots, timelines), findings)
    return findings


def _verify_tables(repository: Repository, manifest: Manifest, findings: RepositoryFindings) -> RecoveryPoint | None:
    """Verify the page table and the user table. Return the opened snapshot, or None if the page table is damaged."""
    point = None
    with findings.collect_damage(storage.format_table_name(manifest.table.digest)):
        point = RecoveryPoint(repository, manifest)
    if manifest.user_table is not None:
        with findings.collect_damage(get_user_table_name(manifest.user_table)):
            verify_user_table(repository, manifest)
    return point


def _verify_records(
    point: RecoveryPoint, findings: RepositoryFindings, on_page: Callable[[VerifyProgress], None]
) -> None:
    rows = point.table.rows
    for done, segment in enumerate(point.read_whole_packs(), 1):
        if segment.row.cluster == DATABASE_PAGE and segment.row.page:
            point.decode_key_owners(segment)
        on_page(VerifyProgress(pages_total=len(rows), pages_done=done, bytes_read=point.bytes_read))
    findings.pages += len(rows)
    findings.page_bytes += point.bytes_read
    for _ in point.open_databases(database.name for database in point.table.databases):
        pass  # a definition is checked when it is read


def _report_unthawed_packs(repository: Repository, snapshots: Sequence[Manifest], findings: RepositoryFindings) -> None:
    """Record an error for each needed pack that is in an archive storage class and has not been thawed."""
    needed_names = list_objects_of_snapshots(snapshots)
    for name in repository.objects.list_archived_objects(storage.PACKS).intersection(needed_names):
        # Missing packs are reported by the LISTING check.
        with findings.collect_damage(name), contextlib.suppress(FileNotFoundError):
            repository.objects.get_range(name, 0, 1)


def _count_segments(table: PageTable, findings: RepositoryFindings) -> None:
    segments = [findings.used_segments[storage.format_pack_name(pack.hex())] for pack in table.packs]
    for row in table.rows:
        for frame in row.stored_frames:
            segments[frame.pack][frame.offset] = frame.raw_length, frame.stored_length


def _verify_archive_headers(timeline: Timeline, findings: RepositoryFindings) -> None:
    """Verify all change file headers and group summaries. A run of missing files is reported once, under its first."""
    archive = timeline.archive
    coverage = compute_coverage(archive, (), trust_summaries=False)
    timeline.coverages[timeline.id] = coverage

    details = dict.fromkeys(coverage.unchained_numbers, "it or the file before it was replaced")
    for lost in coverage.lost_numbers:
        others = f", and so are the next {len(lost) - 1:,} files" if len(lost) > 1 else ""
        details[lost.start] = f"it is missing{others}"
        details |= {number: "its header or its length is wrong" for number, _ in archive.list_range(lost)}
    for number, detail in details.items():
        name = archive.format_name(number)
        findings.errors[name] = archive.repository.build_damage_error(name, detail), timeline.id

    for group in archive.list_summarized_groups(archive_format.get_group(coverage.numbers.start)):
        name = archive_format.format_summary_name(timeline.id, group)
        with findings.collect_damage(name, timeline.id):
            archive.read_object(name, group, SummaryHeader)
        if name in findings.errors and group < archive.read_first_group():
            del findings.errors[name]  # retention has just deleted it


def _list_needed_objects(
    repository: Repository, snapshots: Sequence[Manifest], timelines: Collection[Timeline]
) -> Iterator[NeededObject]:
    """Yield the packs, tables and change files that a restore may need."""
    for name, entry in list_objects_of_snapshots(snapshots).items():
        yield NeededObject(name, entry.size, partial(repository.get_verified, name, entry.digest, entry.size))
    for timeline in timelines:
        archive = timeline.archive
        coverage = timeline.coverage
        # Of the lost files, skip the missing ones. Files that exist are read, so that they can be unmarked if intact.
        holes = [(hole[0], hole[-1]) for hole in coverage.lost_numbers]
        intact_runs = subtract_intervals((coverage.numbers.start, coverage.numbers.stop - 1), holes)
        intact_ranges = [range(first, last + 1) for first, last in intact_runs]
        damaged_numbers = (number for hole in coverage.lost_numbers for number, _ in archive.list_range(hole))
        for number in chain(damaged_numbers, *intact_ranges):
            size = coverage.listed_bytes // len(coverage.numbers) or 1
            read = partial(_read_change_file, archive, number)
            yield NeededObject(archive.format_name(number), size, read, timeline.id)


def _read_change_file(archive: Archive, number: int) -> None:
    # Retention may have just deleted the file.
    with contextlib.suppress(ChangesNotArchived):
        archive.read_unpruned_file(number)
