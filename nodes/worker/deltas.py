"""Stores a changed segment as a delta: its difference to an older segment of the same page, which is stored in full.

The worker downloads that base and checks it. A delta never refers to another delta, so deltas grow with each backup
until the segment is stored in full again: docs/decisions/0137-deltas.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from concurrent.futures import Future
from contextlib import closing
from typing import NamedTuple

from msgspec.structs import replace

from nodes.worker.reuse import BaseSnapshot
from quiesce import reasons
from quiesce.errors import DamagedObject
from quiesce_core.repository.storage.request_pool import RequestPool
from quiesce_core.snapshot.containers import Compression, compress, compress_delta, decompress
from quiesce_core.snapshot.pages import SEGMENT_BYTES, DeltaBase

# The bases of so many bytes of segments are fetched together. A request for each would be slow with a distant bucket.
BATCH_BYTES = 8 << 20
# One batch is fetched while the other is compressed.
PARALLEL_BATCHES = 2
# A delta has at most this part of the size of a full frame. So a restore fetches little more than without deltas.
_MAX_DELTA_FRACTION = 0.5


class EncodedSegment(NamedTuple):
    """A compressed segment. A delta has a `base`, which is in the pack with the digest `base_pack`."""

    frame: bytes
    base: DeltaBase | None = None
    base_pack: bytes = b""


def _is_base_exhausted(base: DeltaBase) -> bool:
    """Return whether the deltas of a base have cost about as much as a new base.

    The limit is between a half and twice its size, by its digest. So the pages that change at the same rate are not all
    stored in full by the same backup.
    """
    return base.delta_bytes >= base.stored_length * (0.5 + 1.5 * base.digest[0] / 255)


class _Task(NamedTuple):
    raw: bytes
    base: DeltaBase
    result: Future[EncodedSegment]


class DeltaEncoder:
    """Compresses segments against those of an earlier snapshot, in batches and in other threads.

    If the base is damaged, or the delta saves little, the result is a full frame with this `compression`.
    `damaged_packs` has the errors of the packs with damaged bases, by their digests.
    """

    def __init__(self, snapshot: BaseSnapshot, compression: Compression) -> None:
        self._snapshot = snapshot
        self._compression = compression
        self._pool = RequestPool(self._run_batch, PARALLEL_BATCHES, "deltas")
        self._batch: list[_Task] = []
        self._batch_bytes = 0
        self.damaged_packs: dict[bytes, DamagedObject] = {}

    def submit(self, segment_key: tuple[str, int, int, int], raw: bytes) -> Future[EncodedSegment] | None:
        """Add a segment to the next batch. Return None if it has no base, or should get a new one.

        `segment_key` is (database name, cluster, page, segment). The result raises RepositoryUnusable if the storage
        fails, or does not answer.
        """
        base = self._snapshot.find_delta_base(*segment_key)
        # Only a single large record makes a longer segment. Its delta would exceed the memory of a worker.
        if base is None or max(len(raw), base.raw_length) > SEGMENT_BYTES or _is_base_exhausted(base):
            return None
        task = _Task(raw, base, Future())
        self._batch.append(task)
        self._batch_bytes += max(len(raw), base.stored_length)
        if self._batch_bytes >= BATCH_BYTES:
            self.start_batch()
        return task.result

    def is_waiting(self, result: Future[EncodedSegment]) -> bool:
        """Return whether this is the first result of the next batch. It does not arrive before `start_batch`."""
        return bool(self._batch) and self._batch[0].result is result

    def start_batch(self) -> None:
        """Start the next batch, even if it is not full."""
        if self._batch:
            self._pool.submit(self._batch)
        self._batch, self._batch_bytes = [], 0

    def close(self) -> None:
        """Drop the batches that have not begun."""
        self._pool.close()

    def _run_batch(self, batch: list[_Task]) -> None:
        try:
            base_frames = self._fetch_bases(task.base for task in batch)
            for raw, base, result in batch:
                delta = self._encode_delta(raw, base, base_frames[base]) if base in base_frames else None
                result.set_result(delta or EncodedSegment(compress(raw, self._compression)))
        except BaseException as error:  # noqa: BLE001 - the consumer raises it
            for task in batch:
                if not task.result.done():
                    task.result.set_exception(error)

    def _fetch_bases(self, bases: Iterable[DeltaBase]) -> dict[DeltaBase, bytes]:
        """Return the frames of the bases, except of those in damaged packs."""
        frames: dict[DeltaBase, bytes] = {}
        missing = list(bases)
        while missing := [base for base in missing if self._get_pack(base) not in self.damaged_packs]:
            with closing(self._snapshot.fetcher.fetch_frames(missing)) as fetched:
                for base in missing:
                    try:
                        frames[base] = next(fetched)
                    except DamagedObject as damage:
                        self.damaged_packs.setdefault(self._get_pack(base), damage)
                        break
            missing = [base for base in missing if base not in frames]
        return frames

    def _encode_delta(self, raw: bytes, base: DeltaBase, base_frame: bytes) -> EncodedSegment | None:
        try:
            base_raw = self._snapshot.fetcher.unpack_frame(base, base_frame)
        except DamagedObject as damage:
            self.damaged_packs.setdefault(self._get_pack(base), damage)
            return None
        frame = compress_delta(raw, base_raw)
        # The size of a full frame is estimated. To compress each segment twice would double the time.
        if len(frame) > _MAX_DELTA_FRACTION * len(raw) * base.stored_length / base.raw_length:
            return None
        if decompress(frame, len(raw), base_raw) != raw:
            raise reasons.snapshot_unreadable(object="delta", detail="it changes when it is read")
        return EncodedSegment(frame, replace(base, delta_bytes=base.delta_bytes + len(frame)), self._get_pack(base))

    def _get_pack(self, base: DeltaBase) -> bytes:
        return self._snapshot.table.packs[base.pack]
