"""A store either opens with the same prefix of its writes in all column families, or is refused."""

import os
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from quiesce.errors import DamagedStore
from quiesce_node.store.engine import FAMILIES, META, RECORDS, Engine, KeyRange
from quiesce_node.store.keys import APPLIED, get_prefix_end
from quiesce_node.store.rocksdb_files import validate_log

pytestmark = pytest.mark.promise("P24")
_WRITES = 12


@pytest.fixture(scope="module")
def stores(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The stores `stopped` and `killed`. The killed one has three WALs, and column families flushed at other times."""
    directory = tmp_path_factory.mktemp("stores")
    with closing(Engine(directory / "stopped")) as engine:
        engine.create_change_family()
        for number in range(_WRITES):
            batch = engine.create_batch()
            engine.add_changes(batch, {family: {bytes([number]): b""} for family in FAMILIES})
            engine.write(batch)
            if number == 2:
                engine.flush()
            elif number in (5, 8):
                engine.compact_range(KeyRange(RECORDS, b"", b"\xff"))
        shutil.copytree(directory / "stopped", directory / "killed")
    return directory


def count_writes(directory: Path) -> int | None:
    """Return how many writes a store has, or None if it is refused."""
    try:
        engine = Engine(directory, read_only=True)
    except DamagedStore:
        return None
    with closing(engine):
        contents = {b"".join(key for key, _ in engine.scan(family, b"", get_prefix_end(b""))) for family in FAMILIES}
    [content] = contents
    assert content == bytes(range(len(content))), "a write in the middle is missing"
    return len(content)


def shorten_record_by_record(path: Path) -> Iterator[None]:
    while content := path.read_bytes():
        os.truncate(path, validate_log(content[:-1]).offset)
        yield


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "pattern"), [("stopped", "MANIFEST-*"), ("killed", "MANIFEST-*"), ("killed", "*.log")]
)
def test_shortened_file_never_gives_a_mixed_state(stores: Path, tmp_path: Path, name: str, pattern: str) -> None:
    store = shutil.copytree(stores / name, tmp_path / "store")
    assert count_writes(store) == _WRITES
    counts = []
    for path in list(store.glob(pattern)):
        counts += [count_writes(store) for _ in shorten_record_by_record(path)]
        shutil.copy(stores / name / path.name, path)
    assert None in counts


def test_unsynced_tail_is_no_damage(stores: Path, tmp_path: Path) -> None:
    store = shutil.copytree(stores / "killed", tmp_path / "store")
    # The newest WAL contains the last three of the 12 writes.
    assert [count_writes(store) for _ in shorten_record_by_record(max(store.glob("*.log")))] == [11, 10, 9]


@pytest.mark.parametrize("is_flushed", [False, True])
@pytest.mark.parametrize("read_only", [False, True])
def test_wal_with_the_content_of_an_older_one_is_refused(tmp_path: Path, is_flushed: bool, read_only: bool) -> None:
    with closing(Engine(tmp_path / "running")) as engine:
        for number in range(4):
            batch = engine.create_batch()
            engine.add_changes(batch, {RECORDS: {b"key": bytes([number])}, META: {APPLIED: bytes([number])}})
            engine.write(batch)
            if number == 0:
                stale_content = max(engine.directory.glob("*.log")).read_bytes()
            elif number == 2 and is_flushed:
                engine.flush()
            elif number == 2:
                engine.compact_range(KeyRange(RECORDS, b"", b"\xff"))
        store = shutil.copytree(engine.directory, tmp_path / "killed")
    max(store.glob("*.log")).write_bytes(stale_content)
    with pytest.raises(DamagedStore, match="older"):
        Engine(store, read_only=read_only)
