"""Packs are uploaded in parallel, with bounded memory."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue

import pytest

from dev.harness.waiting import until
from quiesce.errors import RepositoryFull
from quiesce_core.snapshot.containers import PACK_BYTES, PackBuilder
from quiesce_node.worker.uploads import PackUploader

FRAME = bytes(1 << 20)
PARALLEL = 6


def add_frames(uploader: PackUploader, count: int) -> None:
    for _ in range(count):
        uploader.add_frame(os.urandom(32), FRAME, len(FRAME), is_delta=False)


def test_hanging_upload_blocks_neither_the_others_nor_the_end() -> None:
    resumed = threading.Event()
    sizes: SimpleQueue[int] = SimpleQueue()

    def store(builder: PackBuilder) -> bytes:
        if len(builder) == 1:
            resumed.wait()
        sizes.put(builder.size)
        return bytes(32)

    uploader = PackUploader(store, PARALLEL)
    try:
        add_frames(uploader, 3 * PARALLEL * PACK_BYTES // len(FRAME))
        until(lambda: sizes.qsize() > 2 * PARALLEL, 30, "the other packs are stored")
        uploader.close()
    finally:
        resumed.set()


def test_parallel_uploads_are_bounded_and_staggered() -> None:
    resumed = threading.Event()
    sizes: list[int] = []
    added_count = 0

    def store(builder: PackBuilder) -> bytes:
        sizes.append(builder.size >> 20)
        resumed.wait()
        return bytes(32)

    def fill() -> dict[int, bytes]:
        nonlocal added_count
        for _ in range(400):
            add_frames(uploader, 1)
            added_count += 1
        return uploader.finish()

    uploader = PackUploader(store, PARALLEL)
    with ThreadPoolExecutor(1) as thread:
        filled = thread.submit(fill)
        try:
            until(lambda: len(sizes) == PARALLEL, 30, "all uploads have begun")
            # The first pack is 1 MiB. The others grow in steps of PACK_BYTES / PARALLEL (32 / 6 MiB), rounded up.
            assert sorted(sizes) == [1, 6, 11, 16, 22, 27]
            with pytest.raises(TimeoutError):
                filled.result(0.2)
            assert added_count <= sum(sizes) + PACK_BYTES // len(FRAME)
        finally:
            resumed.set()
        assert sorted(filled.result()) == list(range(len(sizes)))
    uploader.close()


def test_failed_upload_is_raised_while_another_one_hangs() -> None:
    resumed = threading.Event()

    def store(builder: PackBuilder) -> bytes:
        if len(builder) > 1:
            raise RepositoryFull(repository="bucket", detail="quota")
        resumed.wait()
        return bytes(32)

    uploader = PackUploader(store, PARALLEL)
    add_frames(uploader, 3)
    with pytest.raises(RepositoryFull):
        uploader.finish()
    resumed.set()
    uploader.close()
