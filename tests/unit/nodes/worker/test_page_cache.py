"""nodes/quiesce_node/worker/priority.py: a worker drops the pages that it has read, and no others.

The kernel may evict a page at any time, also while memory is free. So no test expects an unlocked page to stay cached.
"""

import ctypes
import mmap
import os
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from quiesce_core.repository import DirectoryStore
from quiesce_node.worker.priority import CheckpointCache, find_uncached_ranges

pytestmark = pytest.mark.disk
_PART = 8 << 20
# The smallest default of RLIMIT_MEMLOCK.
_LOCKED_BYTES = 64 << 10


@pytest.fixture
def table(tmp_path: Path) -> Iterator[Path]:
    """A table file of three parts. Only the start of the second part is cached, as if the node had read it."""
    path = tmp_path / "000007.sst"
    path.write_bytes(os.urandom(3 * _PART))
    forget(path)
    if find_uncached_ranges(path) != [(0, 3 * _PART)]:
        pytest.skip("this file system keeps its pages in memory")
    with path.open("r+b") as file, mmap.mmap(file.fileno(), _LOCKED_BYTES, offset=_PART) as pages:
        # Without this, the system reads ahead.
        pages.madvise(mmap.MADV_RANDOM)
        assert ctypes.CDLL(None).mlock(ctypes.byref(ctypes.c_char.from_buffer(pages)), _LOCKED_BYTES) == 0
        yield path


def forget(path: Path) -> None:
    with path.open("rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def read(path: Path, begin: int, end: int) -> None:
    with path.open("rb", buffering=0) as file:
        # Without this, the system reads ahead.
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        file.seek(begin)
        while file.tell() < end:
            file.read(1 << 20)


def test_only_pages_cached_by_worker_are_dropped(table: Path) -> None:
    gaps = [(0, _PART), (_PART + _LOCKED_BYTES, 2 * _PART - _LOCKED_BYTES)]
    assert find_uncached_ranges(table) == gaps
    cache = CheckpointCache(table.parent)
    # Pages are dropped after every 64 MiB read, so a large store does not fill the cache first.
    for bytes_read, dropped_ranges in ((3 * _PART, []), (64 << 20, gaps), (65 << 20, [])):
        with mock.patch("os.posix_fadvise", wraps=os.posix_fadvise) as advise:
            cache.drop_pages_if_due(bytes_read)
        assert [call.args[1:3] for call in advise.call_args_list] == dropped_ranges
    read(table, 0, 3 * _PART)
    cache.drop_pages()
    assert find_uncached_ranges(table) == gaps


def test_removed_checkpoint_is_not_an_error(table: Path) -> None:
    cache = CheckpointCache(table.parent)
    table.unlink()
    cache.drop_pages()
    CheckpointCache(table.parent / "nothing").drop_pages()


def test_objects_of_a_repository_do_not_stay_in_the_page_cache(table: Path) -> None:
    store = DirectoryStore(table.parent)
    assert store.put_if_absent("packs/aa/x.pack", os.urandom(_PART))
    assert find_uncached_ranges(table.parent / "packs/aa/x.pack") == [(0, _PART)]
