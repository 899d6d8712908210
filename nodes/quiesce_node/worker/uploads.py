"""Collects a snapshot's compressed segments into packs, and uploads several packs in parallel."""

from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from itertools import count
from typing import NamedTuple

from quiesce_core.repository.storage.request_pool import RequestPool
from quiesce_core.snapshot.containers import PACK_BYTES, PackBuilder

# A pack of deltas is filled at the same time as a pack of full segments, so it is kept smaller to save memory.
_DELTA_PACK_BYTES = 8 << 20
# Uploads to a bucket run one at a time until its bandwidth has been measured, so the first pack is small.
_FIRST_PACK_BYTES = 1 << 20
# Long enough for a local write to finish and leave no temporary file, but within a worker's two seconds to stop.
_CLOSE_WAIT_S = 0.5


class _OpenPack(NamedTuple):
    """A pack that is still being filled. Its sequence number identifies it until its digest is known."""

    number: int
    builder: PackBuilder


class PackUploader:
    """Uploads up to `parallel_uploads` packs at a time. The uploads may finish in any order.

    `store_pack` uploads a pack and returns its digest. Deltas and full segments go into separate packs, because the
    next backup replaces most deltas, whereas full segments are long-lived. These two open packs are held in memory in
    addition to the running uploads. If `parallel_uploads` is 1, one more pack may be queued.
    """

    def __init__(self, store_pack: Callable[[PackBuilder], bytes], parallel_uploads: int) -> None:
        self._pool = RequestPool(store_pack, parallel_uploads, "upload")
        self._parallel_uploads = parallel_uploads
        self._max_pending = max(parallel_uploads, 2)
        self._numbers = count()
        # The key is True for the pack of deltas, and False for the pack of full segments.
        self._open_packs: dict[bool, _OpenPack] = {}
        # Maps each unfinished upload to its pack number.
        self._pending: dict[Future[bytes], int] = {}
        # Maps the number of each uploaded pack to its digest.
        self._digests: dict[int, bytes] = {}
        # The results of `PackBuilder.place_signatures`, by pack number.
        self.signatures: dict[bytes | int, dict[int, tuple[int, int]]] = {}

    def add_frame(
        self, digest: bytes, frame: bytes, raw_length: int, signature: bytes = b"", *, is_delta: bool
    ) -> tuple[int, int]:
        """Add a compressed segment to a pack, and upload the pack if it is full. Return (pack number, offset).

        Raises:
            RepositoryFull, RepositoryUnusable, DamagedObject: an earlier pack could not be stored.
        """
        if is_delta in self._open_packs and not self._open_packs[is_delta].builder.has_space_for(frame):
            self._submit_pack(self._open_packs.pop(is_delta))
        if is_delta not in self._open_packs:
            self._open_packs[is_delta] = _OpenPack(next(self._numbers), PackBuilder())

        number, builder = self._open_packs[is_delta]
        offset = builder.add(digest, frame, raw_length, signature)
        if builder.size >= self._choose_pack_bytes(is_delta=is_delta):
            self._submit_pack(self._open_packs.pop(is_delta))
        return number, offset

    def finish(self) -> dict[int, bytes]:
        """Upload the remaining packs, and return all pack digests by number. Raises the same errors as `add_frame`."""
        while self._open_packs:
            _, pack = self._open_packs.popitem()
            self._submit_pack(pack)
        self._wait_for_uploads(max_pending=0)
        return self._digests

    def close(self) -> None:
        """Stop without waiting for slow uploads. Each pack is stored either completely or not at all."""
        self._pool.close()
        wait(self._pending, _CLOSE_WAIT_S)

    def _choose_pack_bytes(self, *, is_delta: bool) -> int:
        """Return the size at which the open pack counts as full.

        With parallel uploads, the first packs grow in equal steps, to stagger the uploads. Equally sized packs would
        finish together, and a crash just before that would lose all of them. Staggering roughly halves the loss.
        """
        full_bytes = _DELTA_PACK_BYTES if is_delta else PACK_BYTES
        if self._parallel_uploads == 1:
            return full_bytes
        submitted_count = len(self._digests) + len(self._pending)
        staggered_bytes = PACK_BYTES * submitted_count // self._parallel_uploads
        return min(max(staggered_bytes, _FIRST_PACK_BYTES), full_bytes)

    def _submit_pack(self, pack: _OpenPack) -> None:
        self.signatures[pack.number] = pack.builder.place_signatures()
        self._wait_for_uploads(self._max_pending - 1)
        self._pending[self._pool.submit(pack.builder)] = pack.number

    def _wait_for_uploads(self, max_pending: int) -> None:
        """Wait until at most `max_pending` uploads remain. The object store enforces a timeout on each upload."""
        while len(self._pending) > max_pending:
            for upload in wait(self._pending, return_when=FIRST_COMPLETED).done:
                number = self._pending.pop(upload)
                self._digests[number] = upload.result()
