"""Stores a changed segment as a delta: the records that have another version than in its base, an older full segment.

The worker downloads only the signature of the base. A delta never refers to another delta, so deltas grow with each
backup until the segment is stored in full again: docs/decisions/0137-deltas.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Mapping, Sequence
from typing import NamedTuple

from quiesce import reasons
from quiesce.errors import DamagedObject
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

# A delta has at most this part of the size of a full frame. So a restore fetches little more than without deltas.
_MAX_DELTA_FRACTION = 0.5


class VersionReused(Exception):
    """A record has changed without a new version. So no delta against the base snapshot can be trusted."""


class SignedBase(NamedTuple):
    """A row of the base snapshot, with the digest of the pack and the signature of its full segment."""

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
    """Return a segment as a delta if that saves enough, and otherwise as a full frame.

    Raises:
        VersionReused: the hashes in the signature show that the delta would miss a change.
        SnapshotUnreadable: readers would get another segment from the delta.
    """
    # Only a single large record makes a longer segment. A delta has whole records, so it would save nothing.
    if not records or len(raw) > SEGMENT_BYTES:
        return EncodedSegment(compress(raw, compression))
    if base is not None:
        row = base.row
        full = base.row.full_frame
        if (frame := compress_delta(raw, base.signature, full.digest)) is None:
            raise VersionReused(
                f"a record in page {row.page} of record cluster {row.cluster} has changed without a new version"
            )
        # The size of a full frame is estimated, because its compression is the work that a delta saves.
        if len(frame) <= _MAX_DELTA_FRACTION * len(raw) * full.stored_length / full.raw_length:
            # The segment can stand in for its base, because both have the records that the delta leaves out.
            if decompress(frame, len(raw), raw) != raw:
                raise reasons.snapshot_unreadable(object="delta", detail="it changes when it is read")
            return EncodedSegment(frame, base)
    return EncodedSegment(compress(raw, compression), signature=compress_signature(raw, digest))


def _is_base_exhausted(base: DeltaBase) -> bool:
    """Return whether the deltas of a base have cost about as much as a new base.

    The limit is between a half and twice its size, by its digest. So the pages that change at the same rate are not all
    stored in full by the same backup.
    """
    return base.delta_bytes >= base.stored_length * (0.5 + 1.5 * base.digest[0] / 255)


class SignatureFetcher:
    """Downloads the signatures for changed pages, with few requests and ahead of the consumer.

    `pages` has their rows in the base snapshot, by (database number, cluster, page), in the order of the page table.
    `damaged_packs` has the errors of the packs with damaged signatures, by their digests.
    """

    def __init__(self, snapshot: BaseSnapshot, pages: Mapping[tuple[int, int, int], Sequence[SegmentRow]]) -> None:
        self._snapshot = snapshot
        self.damaged_packs: dict[bytes, DamagedObject] = {}
        self._due = deque((page, row) for page, rows in pages.items() for row in rows if self._can_be_base(row))
        self._frames = self._fetch_due_frames()

    def fetch_bases(self, page: tuple[int, int, int]) -> dict[int, SignedBase]:
        """Return the bases of a page, by the number of their segment. Call it in the order of the page table.

        Raises:
            RepositoryUnusable: the storage fails, or does not answer.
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
        """Drop the requests that have not begun."""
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
        self.close()
        self.damaged_packs[pack] = damage
        self._due = deque((page, row) for page, row in self._due if self._get_pack(row) != pack)
        self._frames = self._fetch_due_frames()

    def _get_pack(self, row: SegmentRow) -> bytes:
        return self._snapshot.table.packs[row.frames[0].pack]
