"""RocksDB's own logs: every flipped bit is detected, but truncation by a crash is not reported as damage."""

import random
import shutil
from pathlib import Path

import pytest

from quiesce.errors import DamagedStore
from quiesce_node.store.engine import FAMILIES, META, Engine
from quiesce_node.store.rocksdb_files import check_manifest, compute_masked_crc32c, find_manifest, validate_log
from quiesce_node.store.store import CURRENT_FILE, Store, encode_current_file, find_current_directory


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A RocksDB directory as a killed node leaves it: tables, and a WAL with more."""
    directory = tmp_path_factory.mktemp("store") / "db"
    engine = Engine(directory)
    engine.create_change_family()
    for number in range(40):
        batch = engine.create_batch()
        for family in FAMILIES:
            engine.select_column_family(batch, family)
            batch[b"key %d" % number] = random.Random(number).randbytes(2_000)
        engine.write(batch)
        if number in (10, 20):
            engine.flush()
    engine.sync()
    copied = directory.with_name("killed")
    shutil.copytree(directory, copied)
    return copied


@pytest.fixture
def copy(store: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(store, tmp_path / "db"))


def wal(directory: Path) -> Path:
    return max(directory.glob("*.log"), key=lambda path: path.stat().st_size)


def test_checksum_matches_rocksdb() -> None:
    # The test vector of RFC 3720, masked.
    assert compute_masked_crc32c(b"123456789") == ((0xE3069283 >> 15 | 0xE3069283 << 17) + 0xA282EAD8) & 0xFFFFFFFF


def test_files_written_by_rocksdb_are_valid(store: Path) -> None:
    end = check_manifest(store)
    assert end is not None
    assert end.offset == find_manifest(store).stat().st_size
    data = wal(store).read_bytes()
    # The WAL spans several of RocksDB's 32 KiB blocks.
    assert len(data) > 5 * 32_768
    assert validate_log(data) == type(end)(validate_log(data).records, len(data))


def lengths(data: bytes) -> list[int]:
    """Return the offset of each record's length field."""
    found = []
    at = 0
    while at < len(data):
        # The 7-byte record header contains a checksum (4 bytes), the length (2) and the type (1).
        found.append(at + 4)
        at += 7 + int.from_bytes(data[at + 4 : at + 6], "little")
    return found


def test_manifest_bit_flips_are_detected_before_opening(copy: Path) -> None:
    manifest = find_manifest(copy)
    assert manifest is not None
    sound = manifest.read_bytes()
    bits = {bit for at in lengths(sound) for bit in range(8 * at, 8 * at + 16)} | set(range(0, 8 * len(sound), 11))
    for bit in sorted(bits):
        flipped = bytearray(sound)
        flipped[bit // 8] ^= 1 << bit % 8
        assert validate_log(bytes(flipped)).damage, f"bit {bit % 8} of byte {bit // 8}"
    flipped = bytearray(sound)
    # RocksDB takes a record that is too long for a torn one, and would miss the files of the last flush.
    flipped[lengths(sound)[-2] + 1] ^= 0x10
    manifest.write_bytes(flipped)
    with pytest.raises(DamagedStore, match=rf"{manifest.name}.* at byte"):
        Engine(copy)


def test_a_manifest_that_a_crash_cut_short_is_opened(copy: Path) -> None:
    manifest = find_manifest(copy)
    assert manifest is not None
    sound = manifest.read_bytes()
    for size in range(1, len(sound)):
        assert validate_log(sound[:size]).damage is None
    # Nothing depends on the torn last record, because the WAL that it would have made obsolete still exists.
    manifest.write_bytes(sound + sound[:5])
    Engine(copy).close()


def test_wal_bit_flips_are_detected(store: Path) -> None:
    sound = wal(store).read_bytes()
    rng = random.Random(7)
    for _ in range(12):
        bit = rng.randrange(8 * len(sound))
        flipped = bytearray(sound)
        flipped[bit // 8] ^= 1 << bit % 8
        assert validate_log(bytes(flipped)).damage, f"bit {bit % 8} of byte {bit // 8}"


def test_damaged_wal_rolls_store_back_but_invalidates_checkpoint(copy: Path, tmp_path: Path) -> None:
    path = wal(copy)
    damaged = bytearray(path.read_bytes())
    damaged[len(damaged) // 2] ^= 4
    path.write_bytes(damaged)
    with pytest.raises(DamagedStore):
        Engine(copy, read_only=True, strict_wal=True)
    engine = Engine(copy)
    there = [int(key.split()[1]) for key, _ in engine.scan(META, b"", b"\xff")]
    assert sorted(there) == list(range(len(there)))
    # Writes 0 to 20 were flushed to tables. The rest were only in the WAL.
    assert 20 < len(there) < 40
    for family in FAMILIES:
        assert sum(1 for _ in engine.scan(family, b"", b"\xff")) == len(there)
    engine.close()


@pytest.mark.parametrize("content", [b"", b"MANIFEST-000001", b"MANIFEST-000099\n", b"NANIFEST-000001\n"])
def test_damaged_current_does_not_create_empty_store(copy: Path, content: bytes) -> None:
    (copy / "CURRENT").write_bytes(content)
    with pytest.raises(DamagedStore, match="CURRENT"):
        Engine(copy)
    (copy / "CURRENT").unlink()
    with pytest.raises(DamagedStore, match="CURRENT is missing"):
        Engine(copy)
    assert list(copy.glob("*.sst"))


def test_current_file_round_trip(tmp_path: Path) -> None:
    (tmp_path / "store-12").mkdir()
    (tmp_path / CURRENT_FILE).write_bytes(encode_current_file("store-12"))
    assert find_current_directory(tmp_path) == tmp_path / "store-12"


def test_current_file_bit_flip_is_detected_and_removes_nothing(tmp_path: Path) -> None:
    for name in ("store-1", "store-2", "store-3", "store-7"):
        (tmp_path / name).mkdir()
    sound = encode_current_file("store-3")
    for bit in range(8 * len(sound)):
        flipped = bytearray(sound)
        flipped[bit // 8] ^= 1 << bit % 8
        (tmp_path / CURRENT_FILE).write_bytes(flipped)
        with pytest.raises(DamagedStore, match="CURRENT"):
            Store(tmp_path)
    assert len(list(tmp_path.iterdir())) == 5
