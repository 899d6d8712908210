"""RocksDB is closed on every error path, even while the exception and its frames still exist."""

from pathlib import Path

import pytest

from quiesce.errors import DamagedStore, DiskFailed
from quiesce_node.store import CheckpointReader, Store, keys
from quiesce_node.store.engine import META, Engine
from tests.support.nodes.directories import list_open_files


def create_unreadable_store(directory: Path) -> None:
    engine = Engine(directory)
    batch = engine.create_batch()
    engine.add_changes(batch, {META: {keys.FORMAT: b"unknown", keys.APPLIED: b"x"}})
    engine.write(batch)
    engine.close()


def test_close_ends_unfinished_scans(tmp_path: Path) -> None:
    create_unreadable_store(tmp_path)
    engine = Engine(tmp_path)
    scan = engine.scan(META, b"", b"\xff")
    next(scan)
    assert list_open_files(tmp_path) != []
    engine.close()
    assert list_open_files(tmp_path) == []


def test_failed_open_closes_engine(tmp_path: Path) -> None:
    create_unreadable_store(tmp_path / "store-1")
    with pytest.raises(DamagedStore) as store_failure:
        Store(tmp_path)
    with pytest.raises(DamagedStore) as reader_failure:
        CheckpointReader(tmp_path / "store-1")
    assert list_open_files(tmp_path) == [], (store_failure, reader_failure)


def test_refused_checkpoint_is_closed(tmp_path: Path) -> None:
    store = Store(tmp_path / "store")
    create_unreadable_store(tmp_path / "checkpoint")
    with pytest.raises(DamagedStore) as failure:
        store.replace_with_checkpoint(tmp_path / "checkpoint")
    store.close()
    assert list_open_files(tmp_path) == [], failure


def test_failed_sync_still_closes_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_sync(_: Engine) -> None:
        raise DiskFailed

    store = Store(tmp_path)
    monkeypatch.setattr(Engine, "sync", fail_sync)
    with pytest.raises(DiskFailed):
        store.close()
    assert list_open_files(tmp_path) == []
