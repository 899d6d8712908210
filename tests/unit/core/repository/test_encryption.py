"""Encrypted repositories: what an attacker with access to the storage can learn and change, and the keys."""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from random import Random
from uuid import uuid4

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.errors import DamagedObject, InvalidRequest, RepositoryKeyRequired, RepositoryUnusable, UnknownSnapshot
from quiesce_cli.terminal.main import run
from quiesce_core.repository import DirectoryStore, Repository, open_repository
from quiesce_core.repository.keys import keys as repository_keys
from quiesce_core.repository.keys.encrypted import EncryptedStore, Keyring, MasterKey
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.maintenance.damage import report_damage
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from tests.support.nodes.snapshots import MemoryStore, build_sample_store, take_snapshot
from tests.support.repository.verification import verify_snapshot
from tests.support.sampling import sample

CLUSTER = generate_key()
RECOVERY = generate_key()


def build_store() -> MemoryStore:
    """Return a small store. One record cannot be compressed, so a change in its page is stored as a delta."""
    store = build_sample_store(pages=1, per_page=3)
    store.put(1, 3, 1, Random(1).randbytes(150))
    return store


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """The directory of an encrypted repository with two snapshots. The second one has a delta."""
    create_repository(str(tmp_path / "r"), {"cluster": CLUSTER, "recovery": RECOVERY}, 1)
    repository = opened(tmp_path / "r")
    store = build_store()
    take_snapshot(store, repository, "s1")
    store.put(1, 3, 0, b'{"name":"a text that nobody may read"}')
    assert take_snapshot(store, repository, "s2")[0].totals.delta_pages
    return tmp_path / "r"


def opened(root: Path) -> Repository:
    return open_repository(root, key=CLUSTER)


def open_as_new_process(root: Path) -> Repository:
    """Open a copy, because a process remembers the keys that it has opened at each location."""
    return opened(shutil.copytree(root, root.with_name(uuid4().hex), ignore=shutil.ignore_patterns(".*")))


def check_all(root: Path) -> None:
    for snapshot_id in ("s1", "s2"):
        verify_snapshot(opened(root), snapshot_id)


def test_nothing_in_the_storage_contains_a_record_or_the_digest_of_a_pack(root: Path) -> None:
    packs = [pack.digest for manifest in opened(root).list_snapshots() for pack in manifest.packs]
    stored = [str(path) + path.read_bytes().decode("latin-1") for path in root.rglob("*") if path.is_file()]
    assert packs
    assert not [text for text in stored if "nobody may read" in text or any(pack in text for pack in packs)]


def changes(objects: dict[Path, bytes]) -> Iterator[tuple[Path, bytes | None]]:
    """Yield each way to change one object: another byte, fewer bytes, no object, or the content of another object."""
    for path, data in objects.items():
        yield path, None
        for other in objects.values():
            if other != data:
                yield path, other
        for offset in sample(range(len(data)), 251):
            yield path, data[:offset]
            yield path, data[:offset] + bytes((data[offset] ^ 1 << offset % 8,)) + data[offset + 1 :]


def restored(root: Path) -> dict[str, list[bytes]]:
    """Return the records of all snapshots that can be restored."""
    repository = opened(root)
    found = {}
    for snapshot_id in ("s1", "s2"):
        with suppress(DamagedObject, UnknownSnapshot):
            point = RecoveryPoint(repository, repository.read_manifest(snapshot_id))
            found[snapshot_id] = [segment.raw for segment in point.read_segments(point.table.rows)]
    return found


@pytest.mark.timeout(1_200)
@pytest.mark.usefixtures("no_power_is_lost")
@pytest.mark.extended
def test_each_change_of_an_object_is_found_and_no_wrong_data_is_restored(root: Path) -> None:
    objects = {path: path.read_bytes() for path in sorted(root.rglob("?*.*"))}
    needed_to_open = {"format.json", opened(root).encrypted.keyring.slot}
    expected = restored(root)
    assert expected.keys() == {"s1", "s2"}
    keys = [data for path, data in objects.items() if path.parent.name == "keys"]
    for path, data in changes(objects):
        path.unlink() if data is None else path.write_bytes(data)
        name = str(path.relative_to(root))
        if name in needed_to_open:
            with pytest.raises((DamagedObject, RepositoryUnusable)):
                open_as_new_process(root)
        else:
            named = {damage.error.fields["object"] for damage in report_damage(opened(root), 1, 1).damages}
            # Nothing in the repository says which snapshots and which keys there should be.
            unknown = {"snapshots": [None], "keys": [None, *keys]}.get(path.parent.name, ())
            assert named == (set() if data in unknown else {name}), data
            left = restored(root)
            assert all(left[snapshot_id] == expected[snapshot_id] for snapshot_id in left)
        path.write_bytes(objects[path])
    assert report_damage(opened(root), 1, 1).damages == []


def test_replayed_key_slots_are_ignored_and_cannot_decrypt_new_snapshots(root: Path) -> None:
    """An interrupted rotation leaves old key slots behind, or an attacker puts them back."""
    before = {path.name: path.read_bytes() for path in root.glob("keys/*.json")}
    repository = opened(root)
    repository_keys.rotate_keys(repository.encrypted, repository.id, {"cluster": CLUSTER, "recovery": RECOVERY}, 2)
    new = list(root.glob("keys/*.json"))
    take_snapshot(build_sample_store(pages=2), opened(root), "s3")
    for number in range(9):
        for name, data in before.items():
            (root / "keys" / f"{number}{name}").write_bytes(data)
    assert len(opened(root).encrypted.keyring.master_keys) == 2
    check_all(root)
    verify_snapshot(opened(root), "s3")
    for path in new:
        path.unlink()
    check_all(root)
    assert "snapshots/s3.manifest" in {damage.name for damage in report_damage(opened(root), 1, 1).damages}


def test_a_damaged_key_does_not_affect_the_others(root: Path) -> None:
    for path in root.glob("keys/*.json"):
        data = path.read_bytes()
        path.write_bytes(data[:-20] + bytes((data[-20] ^ 1,)) + data[-19:])
        works = 0
        for key in (CLUSTER, RECOVERY):
            with suppress(RepositoryKeyRequired):
                works += bool(open_repository(root, key=key).id)
        assert works == 1
        path.write_bytes(data)


def test_a_forged_manifest_is_refused_without_a_key(root: Path, tmp_path: Path) -> None:
    forged = open_repository(tmp_path / "forged", create=True)
    take_snapshot(build_sample_store(pages=1), forged, "s3")
    (root / "snapshots/s3.manifest").write_bytes((tmp_path / "forged/snapshots/s3.manifest").read_bytes())
    with pytest.raises(DamagedObject, match="not encrypted with any of this repository's keys"):
        opened(root).read_manifest("s3")


def test_equal_content_is_stored_once(root: Path) -> None:
    before = {path: path.read_bytes() for path in root.rglob("*.pack")}
    store = build_store()
    manifest, counts = take_snapshot(store, opened(root), "s3")
    assert counts.pages_uploaded == 0
    assert {path: path.read_bytes() for path in root.rglob("*.pack")} == before
    assert manifest.packs


@pytest.mark.parametrize(
    ("key", "remedy"),
    [
        ("", "QUIESCE_KEY_FILE is not set"),
        ("QK" + "-ABCD" * 8, "no key in the file"),
        ("x" * 20, "no key in the file"),
    ],
)
def test_wrong_or_missing_key_is_refused_without_leaking_it(
    root: Path, key: str, remedy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("QUIESCE_KEY_FILE", raising=False)
    with pytest.raises(RepositoryKeyRequired, match=remedy) as caught:
        open_repository(root, key=key)
    assert not key or key not in caught.value.message()


def test_an_interrupted_creation_can_be_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real = DirectoryStore.put_if_absent

    def put_new(store: DirectoryStore, name: str, data: bytes) -> bool:
        if name == "format.json":
            raise KeyboardInterrupt
        return real(store, name, data)

    monkeypatch.setattr(DirectoryStore, "put_if_absent", put_new)
    with pytest.raises(KeyboardInterrupt):
        create_repository(str(tmp_path), {"cluster": CLUSTER}, 1)
    monkeypatch.undo()
    create_repository(str(tmp_path), {"cluster": CLUSTER, "recovery": RECOVERY}, 1)
    take_snapshot(build_sample_store(pages=1), opened(tmp_path), "s1")
    verify_snapshot(open_repository(tmp_path, key=RECOVERY), "s1")
    with pytest.raises(RepositoryUnusable, match="a repository already exists"):
        create_repository(str(tmp_path), {"cluster": CLUSTER}, 1)


@pytest.mark.extended
def test_key_commands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.chdir(tmp_path)
    assert run(["repository", "init", "r", "--key-file", "c.key"]) == 2
    assert run(["repository", "init", "r", "--key-file", "c.key", "--recovery-key-file", "r.key"]) == 0
    assert (tmp_path / "c.key").stat().st_mode & 0o777 == 0o600
    for options in ([], ["--key-file", "c.key", "--recovery-key-file", "r.key"]):
        assert run(["repository", "init", "r", *options]) == RepositoryUnusable.exit_code
    assert len(list(Path("r/keys").iterdir())) == 2
    assert run(["repository", "keys", "list", "r"]) == RepositoryKeyRequired.exit_code
    monkeypatch.setenv("QUIESCE_KEY_FILE", "c.key")
    take_snapshot(build_sample_store(pages=1), open_repository("r"), "s1")
    (tmp_path / "words").write_text("four words that people remember\n")
    assert run(["repository", "keys", "add", "r", "words", "--label", "ada"]) == 0
    assert run(["repository", "keys", "test", "r", "words"]) == 0
    assert run(["repository", "keys", "test", "r", "r.key"]) == 0
    capsys.readouterr()
    assert run(["repository", "keys", "list", "r"]) == 0
    listed = capsys.readouterr().out
    assert [label in listed for label in ("cluster", "recovery", "ada")] == [True] * 3
    assert run(["repository", "keys", "rotate", "r", "r.key", "--yes"]) == 0
    take_snapshot(build_sample_store(pages=2), open_repository("r"), "s2")
    assert run(["repository", "keys", "test", "r", "words"]) == RepositoryKeyRequired.exit_code
    for key in ("c.key", "r.key"):
        monkeypatch.setenv("QUIESCE_KEY_FILE", key)
        verify_snapshot(open_repository("r"), "s1")
        verify_snapshot(open_repository("r"), "s2")
    with pytest.raises(InvalidRequest, match="shorter than 12"):
        create_repository("x", {"cluster": "short"}, 1)


LENGTHS = st.sampled_from([0, 1, 65_535, 65_536, 65_537, 131_072, 200_000])


@given(LENGTHS, st.integers(0, 210_000), st.integers(0, 140_000))
def test_any_part_of_an_object_can_be_read(length: int, offset: int, count: int) -> None:
    data = os.urandom(length)
    store = build_in_memory_store()
    store.put_if_absent("packs/ab/" + "ab" * 32 + ".pack", data)
    [info] = store.list_objects("packs")
    assert (info.name, info.size) == ("packs/ab/" + "ab" * 32 + ".pack", length)
    assert store.get_range(info.name, offset, count) == data[offset : offset + count]
    assert store.get(info.name, length) == data


def test_range_of_a_replaced_object_is_read_with_its_new_header() -> None:
    store = build_in_memory_store()
    for data in (os.urandom(70_000), os.urandom(70_000)):
        store.inner.objects.clear()
        store.put_if_absent("a", data)
        assert store.get_range("a", 69_000, 10) == data[69_000:69_010]


@given(LENGTHS.filter(bool), st.integers(0, 1 << 30))
def test_a_shortened_object_is_refused(length: int, cut: int) -> None:
    store = build_in_memory_store()
    store.put_if_absent("a", os.urandom(length))
    stored: dict[str, bytes] = store.inner.objects
    stored["a"] = stored["a"][: cut % len(stored["a"])]
    reads: list[Callable[[], object]] = [lambda: store.get("a", length), lambda: store.get_range("a", 0, length)]
    for read in reads:
        with suppress(DamagedObject):
            assert read() == b""


class _MemoryObjectStore(DirectoryStore):
    def __init__(self) -> None:
        super().__init__(Path("/memory"))
        self.objects: dict[str, bytes] = {}

    def put_if_absent(self, name: str, data: bytes) -> bool:
        return self.objects.setdefault(name, data) is data

    def get(self, name: str, limit: int = 0) -> bytes:
        assert len(self.objects[name]) <= limit
        return self.objects[name]

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        return self.objects[name][offset : offset + length]

    def get_size(self, name: str) -> int:
        return len(self.objects[name])

    def list_objects(self, prefix: str):
        from quiesce_core.repository import ObjectInfo

        return iter([ObjectInfo(name, len(data)) for name, data in self.objects.items() if name.startswith(prefix)])


def build_in_memory_store() -> EncryptedStore:
    return EncryptedStore(_MemoryObjectStore(), Keyring("keys/a.json", (MasterKey(b"a" * 8, b"k" * 32),)))
