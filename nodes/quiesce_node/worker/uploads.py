"""Fills packs with compressed segments, and uploads several packs at a time."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from itertools import count

from quiesce_core.repository.storage.request_pool import RequestPool
from quiesce_core.snapshot.containers import PACK_BYTES, PackBuilder

# A pack of deltas is filled beside a pack of full segments. It is smaller, to save memory.
_DELTA_PACK_BYTES = 8 << 20
# A bucket gets only one upload until its rate is known, so the first pack is small.
_FIRST_PACK_BYTES = 1 << 20
# Enough for a write to a local disk to end, so that it leaves no temporary file. A worker has two seconds to stop.
_CLOSE_WAIT_S = 0.5


class PackUploader:
    """Uploads up to `parallel_uploads` packs at a time. They may end in any order.

    `store_pack` stores a pack and returns its digest. Besides the packs that are being uploaded, two packs are in
    memory while they are filled: one for full segments, and one for deltas. The next backup replaces most deltas,
    while full segments stay for long. With a single upload, one more pack may wait for its turn.
    """

    def __init__(self, store_pack: Callable[[PackBuilder], bytes], parallel_uploads: int) -> None:
        self._pool = RequestPool(store_pack, parallel_uploads, "upload")
        self._parallel_uploads = parallel_uploads
        self._max_pending = max(parallel_uploads, 2)
        self._numbers = count()
        # The packs that are being filled, with their numbers: one for deltas (True), and one for full segments.
        self._builders: dict[bool, tuple[int, PackBuilder]] = {}
        # The numbers of the packs that are not stored yet, and the digests of the stored packs by their numbers.
        self._pending: dict[Future[bytes], int] = {}
        self._digests: dict[int, bytes] = {}
        # The results of `PackBuilder.place_signatures`, by the number of the pack.
        self.signatures: dict[bytes | int, dict[int, tuple[int, int]]] = {}

    def add_frame(
        self, digest: bytes, frame: bytes, raw_length: int, signature: bytes = b"", *, is_delta: bool
    ) -> tuple[int, int]:
        """Add a compressed segment to a pack. Return the number of the pack, and the offset in it.

        Raises:
            RepositoryFull, RepositoryUnusable, DamagedObject: an earlier pack could not be stored.
        """
        if is_delta in self._builders and not self._builders[is_delta][1].has_space_for(frame):
            self._submit_pack(*self._builders.pop(is_delta))
        if is_delta not in self._builders:
            self._builders[is_delta] = next(self._numbers), PackBuilder()
        number, builder = self._builders[is_delta]
        offset = builder.add(digest, frame, raw_length, signature)
        if builder.size >= self._choose_pack_bytes(is_delta=is_delta):
            self._submit_pack(*self._builders.pop(is_delta))
        return number, offset

    def finish(self) -> dict[int, bytes]:
        """Return the digests of all packs, by number, after they are stored. Raises the errors of `add_frame`."""
        while self._builders:
            self._submit_pack(*self._builders.popitem()[1])
        self._wait_for_uploads(max_pending=0)
        return self._digests

    def close(self) -> None:
        """Stop, without waiting for a long upload. Its pack is either stored completely or not at all."""
        self._pool.close()
        wait(self._pending, _CLOSE_WAIT_S)

    def _choose_pack_bytes(self, *, is_delta: bool) -> int:
        """Return the size at which the pack that is being filled is uploaded.

        The first packs for parallel uploads grow in equal steps. Packs of equal size would begin and end together, and
        a crash just before their end would lose all of them. With staggered uploads, it loses about half as much.
        """
        full_bytes = _DELTA_PACK_BYTES if is_delta else PACK_BYTES
        if self._parallel_uploads == 1:
            return full_bytes
        submitted_count = len(self._digests) + len(self._pending)
        return min(max(PACK_BYTES * submitted_count // self._parallel_uploads, _FIRST_PACK_BYTES), full_bytes)

    def _submit_pack(self, number: int, builder: PackBuilder) -> None:
        self.signatures[number] = builder.place_signatures()
        self._wait_for_uploads(self._max_pending - 1)
        self._pending[self._pool.submit(builder)] = number

    def _wait_for_uploads(self, max_pending: int) -> None:
        """Wait until at most `max_pending` uploads are left. The store limits the time of each one."""
        while len(self._pending) > max_pending:
            for upload in wait(self._pending, return_when=FIRST_COMPLETED).done:
                number = self._pending.pop(upload)
                self._digests[number] = upload.result()
