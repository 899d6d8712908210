"""Delta encoding: stores only those records of a segment that changed since its base, an older full segment.

The worker does not download the base, but only its signature, a small summary of the base's record versions. A delta
never refers to another delta, so deltas grow with each backup until the segment is stored in full again. See
docs/decisions/0137-deltas.md.
"""

from collections import deque
from collections.abc import Generator, Mapping, Sequence
from typing import NamedTuple

from quiesce.errors import DamagedObject, SnapshotUnreadable
from quiesce_core.snapshot.containers import (
    Compression,
    MalformedObject,
    compress,
    compress_delta,
    compress_signature,
    decompress,
    decompress_signature,
)
from quiesce_core.snapshot.pages import SEGMENT_BYTES, DeltaBase, SegmentRow
from quiesce_node.worker.reuse import BaseSnapshot

# The maximum size of a delta, relative to a full frame. It limits the extra data that a restore must download.
_MAX_DELTA_FRACTION = 0.5


class VersionReused(Exception):
    """A record changed without getting a new version, so no delta against the base snapshot can be trusted."""


class SignedBase(NamedTuple):
    """The base for a delta: a row of the base snapshot, plus the pack digest and signature of its full segment."""

    row: SegmentRow
    pack: bytes
    signature: bytes


class EncodedSegment(NamedTuple):
    """A compressed segment. A delta has a `base`, and a full frame may have a compressed `signature`."""

    frame: bytes
    base: SignedBase | None = None
    signature: bytes = b""


def encode_segment(
    raw: bytes, digest: bytes, records: int, compression: Compression, base: SignedBase | None
) -> EncodedSegment:
    """Compress a segment (a run of records), as a delta if that saves enough space, and otherwise in full.

    A delta contains only the records that changed since `base`, a full copy of the segment in an earlier backup. They
    are found using the base's signature, a small summary of its record versions. A full copy normally gets its own
    signature, for use as a base by later backups. `digest` and `records` are the hash and record count of `raw`.

    Raises:
        VersionReused: the hashes in the signature show that the delta would miss a change.
        SnapshotUnreadable: decoding the delta does not reproduce the segment.
    """
    # An oversized segment consists of a single large record. Deltas store entire records, so they would save nothing.
    if not records or len(raw) > SEGMENT_BYTES:
        return EncodedSegment(compress(raw, compression))

    if base is not None:
        row = base.row
        base_frame = base.row.full_frame
        frame = compress_delta(raw, base.signature, base_frame.digest)
        if frame is None:
            raise VersionReused(
                f"a record in page {row.page} of record cluster {row.cluster} changed without a new version"
            )
        # Estimate the full frame's size from the base's compression ratio, to avoid compressing the entire segment.
        max_delta_bytes = _MAX_DELTA_FRACTION * len(raw) * base_frame.stored_length / base_frame.raw_length
        if len(frame) <= max_delta_bytes:
            # Verify the round trip without downloading the base. Decoding takes only the unchanged records from the
            # base, and `raw` contains those too, so it can stand in.
            if decompress(frame, len(raw), raw) != raw:
                raise SnapshotUnreadable(object="delta", detail="it does not decode to the original data")
            return EncodedSegment(frame, base)
    return EncodedSegment(compress(raw, compression), signature=compress_signature(raw, digest))


def _is_base_exhausted(base: DeltaBase) -> bool:
    """Return whether the deltas uploaded for a base have together cost about as much as a new base would.

    The threshold is jittered between half and twice the base's size, using its digest. Otherwise, pages that change at
    the same rate would all be stored in full by the same backup.
    """
    return base.delta_bytes >= base.stored_length * (0.5 + 1.5 * base.digest[0] / 255)


class SignatureFetcher:
    """Prefetches the base signatures for changed pages, using few requests.

    Args:
        pages: maps each changed page, as (database number, record cluster, page), to its rows in the base snapshot.
            It must be in page table order.

    Attributes:
        damaged_packs: maps the digest of each pack with a damaged signature to the error.
    """

    def __init__(self, snapshot: BaseSnapshot, pages: Mapping[tuple[int, int, int], Sequence[SegmentRow]]) -> None:
        self._snapshot = snapshot
        self.damaged_packs: dict[bytes, DamagedObject] = {}
        # The (page, row) pairs whose signatures have not been consumed yet. `_frames` yields them in the same order.
        self._due = deque((page, row) for page, rows in pages.items() for row in rows if self._can_be_base(row))
        self._frames = self._fetch_due_frames()

    def fetch_bases(self, page: tuple[int, int, int]) -> dict[int, SignedBase]:
        """Return a page's delta bases by segment number. Pages must be requested in page table order.

        Raises:
            RepositoryUnusable: the storage failed or is unreachable.
        """
        bases = {}
        while self._due and self._due[0][0] <= page:
            row_page, row = self._due.popleft()
            try:
                signature = self._read_next_signature(row)
            except DamagedObject as damage:
                self._skip_pack(self._get_pack(row), damage)
                continue
            if row_page == page:
                bases[row.segment] = SignedBase(row, self._get_pack(row), signature)
        return bases

    def close(self) -> None:
        """Cancel the downloads that have not started yet."""
        self._frames.close()

    def _can_be_base(self, row: SegmentRow) -> bool:
        is_usable = row.signature is not None and self._get_pack(row) in self._snapshot.usable_packs
        return is_usable and not _is_base_exhausted(row.full_frame)

    def _fetch_due_frames(self) -> Generator[bytes]:
        return self._snapshot.fetcher.fetch_frames(row.stored_frames[-1] for _, row in list(self._due))

    def _read_next_signature(self, row: SegmentRow) -> bytes:
        try:
            return decompress_signature(next(self._frames))
        except MalformedObject as error:
            raise self._snapshot.fetcher.build_frame_error(row.stored_frames[-1], error) from error

    def _skip_pack(self, pack: bytes, damage: DamagedObject) -> None:
        """Record a pack as damaged, and restart the prefetch without it."""
        self.close()
        self.damaged_packs[pack] = damage
        self._due = deque((page, row) for page, row in self._due if self._get_pack(row) != pack)
        self._frames = self._fetch_due_frames()

    def _get_pack(self, row: SegmentRow) -> bytes:
        return self._snapshot.table.packs[row.frames[0].pack]
