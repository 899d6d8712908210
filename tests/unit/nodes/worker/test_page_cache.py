"""nodes/worker/priority.py: a worker drops the pages that it has read, and no others."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from nodes.worker.priority import CheckpointCache, find_uncached_ranges
from quiesce_core.repository import DirectoryStore

_PART = 8 << 20


@pytest.fixture
def table(tmp_path: Path) -> Path:
    """A table file of three parts. The node has read the middle one."""
    path = tmp_path / "000007.sst"
    path.write_bytes(os.urandom(3 * _PART))
    forget(path)
    if find_uncached_ranges(path) != [(0, 3 * _PART)]:
        pytest.skip("this file system keeps its pages in memory")
    read(path, _PART, 2 * _PART)
    return path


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
    gaps = find_uncached_ranges(table)
    assert gaps == [(0, _PART), (2 * _PART, _PART)]
    cache = CheckpointCache(table.parent)
    read(table, 0, 3 * _PART)
    cache.drop_pages_if_due(3 * _PART)
    assert find_uncached_ranges(table) == []
    # A large store is not read completely before the first pages go.
    cache.drop_pages_if_due(64 << 20)
    assert find_uncached_ranges(table) == gaps
    read(table, 0, 3 * _PART)
    cache.drop_pages_if_due(65 << 20)
    assert find_uncached_ranges(table) == []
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
