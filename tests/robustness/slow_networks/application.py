"""An application that keeps writing, and remembers each confirmed write. Its list of writes is the model."""

import base64
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random

from quiesce import RID, Client
from quiesce.records import create, delete, update

DATABASE = "shop"
_CLASS = "Item"
_BULK_RECORD_BYTES = 2_000
_SMALL_RECORD_BYTES = 30
_BATCH_RECORDS = 250
# The archiver writes a change file every two seconds, so it always has something to upload.
_WRITE_PAUSE_S = 1.0

# The text of each record.
Contents = dict[RID, str]


@dataclass(frozen=True)
class _Write:
    log_index: int
    # None: the record was deleted.
    texts: dict[RID, str | None]


class Application:
    """Writes records whose texts do not compress. Several threads may use it."""

    def __init__(self, client: Client, seed: int) -> None:
        self._client = client
        self._random = Random(seed)
        self._lock = threading.Lock()
        self._writes: list[_Write] = []
        self._bulk_rids: list[RID] = []
        client.create_database(DATABASE)
        client.database(DATABASE).create_class(_CLASS)
        self._create_records(1, _SMALL_RECORD_BYTES)

    @property
    def log_indexes(self) -> list[int]:
        """The log index of each confirmed write."""
        with self._lock:
            return [write.log_index for write in self._writes]

    def compute_contents(self, log_index: int) -> Contents:
        """Return what the database contained at a log index."""
        texts: dict[RID, str | None] = {}
        # The lock waits for a write that is committed, but not yet confirmed.
        with self._lock:
            for write in self._writes:
                if write.log_index <= log_index:
                    texts |= write.texts
        return {rid: text for rid, text in texts.items() if text is not None}

    def load(self, data_bytes: int) -> None:
        """Add records that have this size after compression."""
        for _ in range(data_bytes // (_BATCH_RECORDS * _BULK_RECORD_BYTES)):
            self._bulk_rids += self._create_records(_BATCH_RECORDS, _BULK_RECORD_BYTES)

    def change_loaded_records(self, share: float) -> None:
        """Give new texts to a share of the records of `load`."""
        rids = self._random.sample(self._bulk_rids, round(share * len(self._bulk_rids)))
        for first in range(0, len(rids), _BATCH_RECORDS):
            self._update_records(rids[first : first + _BATCH_RECORDS], _BULK_RECORD_BYTES)

    @contextmanager
    def keep_writing(self) -> Iterator[None]:
        """Create, update and delete small records during the block. Raises the error of a write that has failed."""
        ended = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            writing = pool.submit(self._write_until, ended)
            try:
                yield
            finally:
                ended.set()
            writing.result()

    def _write_until(self, ended: threading.Event) -> None:
        rids: list[RID] = []
        while not ended.wait(_WRITE_PAUSE_S):
            choice = self._random.random()
            if choice < 0.5 or not rids:
                rids += self._create_records(2, _SMALL_RECORD_BYTES)
            elif choice < 0.8:
                self._update_records([self._random.choice(rids)], _SMALL_RECORD_BYTES)
            else:
                self._delete_record(rids.pop(self._random.randrange(len(rids))))

    def _create_records(self, count: int, size: int) -> list[RID]:
        texts = [self._draw_text(size) for _ in range(count)]
        with self._lock:
            result = self._client.database(DATABASE).write(
                [create({"text": text}, class_name=_CLASS) for text in texts]
            )
            rids = [record.rid for record in result]
            self._writes.append(_Write(result.log_index, dict(zip(rids, texts, strict=True))))
        return rids

    def _update_records(self, rids: Sequence[RID], size: int) -> None:
        texts: dict[RID, str | None] = {rid: self._draw_text(size) for rid in rids}
        operations = [update(rid, {"@class": _CLASS, "text": text}) for rid, text in texts.items()]
        with self._lock:
            self._writes.append(_Write(self._client.database(DATABASE).write(operations).log_index, texts))

    def _delete_record(self, rid: RID) -> None:
        with self._lock:
            self._writes.append(_Write(self._client.database(DATABASE).write([delete(rid)]).log_index, {rid: None}))

    def _draw_text(self, size: int) -> str:
        return base64.b64encode(self._random.randbytes(size)).decode()
