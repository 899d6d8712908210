"""A record page at a recovery point: its segments in the snapshot, and the archived changes to merge into them.

`RecoveryPoint.list_record_pages` describes the pages without reading them. A description can be pickled, so that the
workers of a restore merge pages with the same code as all other readers.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import count, groupby, islice
from operator import attrgetter

import msgspec

from quiesce.errors import ChangesDoNotFit
from quiesce_core._native import segment_checksum
from quiesce_core.repository.snapshots.changed_pages import ChangedPage
from quiesce_core.repository.snapshots.pack_reads import Segment
from quiesce_core.snapshot.pages import SegmentRow, describe_segment


class PointPage(msgspec.Struct, frozen=True, gc=False):
    """A page that has records in the snapshot, or archived changes, or both."""

    database_id: int
    cluster: int
    number: int
    # The page's rows in the snapshot's page table.
    rows: list[SegmentRow]
    changes: ChangedPage | None

    def estimate_bytes(self) -> int:
        """Return an upper bound for the size of the page's records."""
        return sum(row.raw_length for row in self.rows) + (self.changes.size_bytes if self.changes else 0)

    def visit_segments(
        self, snapshot_segments: Iterator[Segment], visit: Callable[[SegmentRow, bytes], None], snapshot_id: str
    ) -> None:
        """Pass the row and the content of each segment at the recovery point to `visit`.

        A page can hold gigabytes, so its segments are streamed. The rows of a changed page have no location in a pack.

        Args:
            snapshot_segments: must continue with the segments of `rows`, which are consumed.
            visit: is not called if the changes have deleted all records of the page.
            snapshot_id: for error messages.

        Raises:
            ChangesDoNotFit: a change is malformed, or a link change cannot be applied to its vertex.
        """
        old_segments = islice(snapshot_segments, len(self.rows))
        if self.changes is None:
            for segment in old_segments:
                visit(segment.row, segment.raw)
            return

        segment_numbers = count()

        def visit_merged(raw: bytes) -> None:
            checksum = segment_checksum(self.number, raw)
            visit(describe_segment(self.cluster, self.number, next(segment_numbers), raw, checksum), raw)

        try:
            self.changes.merge(self.number, (segment.raw for segment in old_segments), visit_merged)
        except ValueError as error:
            raise ChangesDoNotFit(snapshot_id=snapshot_id, detail=error) from error


def join_record_pages(
    database_id: int, record_rows: Iterable[SegmentRow], changes: dict[tuple[int, int], ChangedPage]
) -> list[PointPage]:
    """Pair a snapshot's rows with the changes, which are keyed by record cluster and page number, in key order."""
    rows_by_page = {page: list(rows) for page, rows in groupby(record_rows, attrgetter("cluster", "page"))}
    return [
        PointPage(database_id, cluster, page, rows_by_page.get((cluster, page), []), changes.get((cluster, page)))
        for cluster, page in sorted(rows_by_page | changes)
    ]
