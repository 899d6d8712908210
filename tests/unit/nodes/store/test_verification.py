"""The verification of a store's files finds a flipped bit in any block, and no damage in intact files."""

import random
from contextlib import closing
from pathlib import Path

import pytest

from quiesce.errors import DamagedStore, DiskFailed
from quiesce_node.store.checkpoint import PendingCheckpoint
from quiesce_node.store.engine import RECORDS, Engine
from quiesce_node.store.verification import verify_store_file

# The unused bytes in the footer of a small table, counted from the end of the file. RocksDB ignores them.
FOOTER_PADDING = range(-53 + 5, -12)


def create_checkpoint(root: Path, records: int) -> Path:
    """Return a checkpoint whose largest table has data, index, filter and metadata blocks."""
    rng = random.Random(1)
    with closing(Engine(root / "store")) as engine:
        batch = engine.create_batch()
        engine.delete_range(batch, RECORDS, b"x", b"y")
        engine.add_changes(batch, {RECORDS: {b"k%09d" % number: rng.randbytes(40) for number in range(records)}})
        engine.write(batch)
        engine.flush()
        PendingCheckpoint(engine.directory, root / "checkpoint").complete()
    return root / "checkpoint"


def is_flip_found(path: Path, offset: int) -> bool:
    with path.open("r+b", buffering=0) as file:
        file.seek(offset)
        [original] = file.read(1)
        file.seek(offset)
        file.write(bytes([original ^ 1]))
        try:
            verify_store_file(path)
        except DamagedStore:
            return True
        finally:
            file.seek(offset)
            file.write(bytes([original]))
    return False


@pytest.mark.parametrize("records", [0, 1, 100_000])
def test_intact_files_pass(tmp_path, records):
    for path in create_checkpoint(tmp_path, records).iterdir():
        verify_store_file(path)


@pytest.mark.extended
@pytest.mark.parametrize(("records", "stride"), [(10, 1), (20_000, 997)])
def test_flipped_bit_in_any_block_of_a_table_is_found(tmp_path, records, stride):
    table = max(create_checkpoint(tmp_path, records).glob("*.sst"), key=lambda path: path.stat().st_size)
    size = table.stat().st_size
    offsets = [offset for offset in range(0, size, stride) if offset - size not in FOOTER_PADDING]
    assert [offset for offset in offsets if not is_flip_found(table, offset)] == []


def test_flipped_bit_in_the_manifest_is_found(tmp_path):
    [manifest] = create_checkpoint(tmp_path, 10).glob("MANIFEST-*")
    assert is_flip_found(manifest, manifest.stat().st_size // 2)


def test_truncated_table_is_damaged(tmp_path):
    table = next(create_checkpoint(tmp_path, 10).glob("*.sst"))
    for size in (table.stat().st_size - 1, 10, 0):
        table.write_bytes(table.read_bytes()[:size])
        with pytest.raises(DamagedStore):
            verify_store_file(table)


def test_failure_to_open_a_table_is_not_damage(tmp_path):
    with pytest.raises(DiskFailed):
        verify_store_file(tmp_path / "000001.sst")
