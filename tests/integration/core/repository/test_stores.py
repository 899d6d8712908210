"""How a directory implements the contract in test_store_contract.py."""

import errno
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from dev.harness.archives import make_change, write_archive
from quiesce.errors import RepositoryFull, RepositoryUnusable
from quiesce_core.repository import DirectoryStore, open_repository
from quiesce_core.repository.maintenance.archive_upkeep import prune_archive
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.storage import TEMP_FILE_GRACE_S
from tests.support.e2e.small_disks import use_all_space


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore(tmp_path / "made" / "by" / "it")


def files(root: Path) -> list[str]:
    return sorted(str(path.relative_to(root)) for path in root.rglob("*") if path.is_file())


def test_put_works_without_hard_links(store: DirectoryStore, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EPERM, "no links here")

    monkeypatch.setattr(os, "link", refuse)
    assert store.put_if_absent("a", b"first")
    assert not store.put_if_absent("a", b"second")
    assert store.get("a") == b"first"
    assert files(store.root) == ["a"]


def test_only_the_owner_and_a_group_that_is_allowed_can_read(tmp_path: Path) -> None:
    modes = {}
    for name, mode in (("private", None), ("shared", 0o2770)):
        root = tmp_path / name
        if mode is not None:
            root.mkdir()
            root.chmod(mode)
        DirectoryStore(root).put_if_absent("packs/ab/object", b"x")
        places = (root, root / "packs", root / "packs/ab", root / "packs/ab/object")
        modes[name] = [oct(place.stat().st_mode & 0o7777) for place in places]
    assert modes == {"private": ["0o700"] * 3 + ["0o600"], "shared": ["0o2770"] * 3 + ["0o660"]}


SYNC_DIRECTORY = "quiesce_core.base.durable_files.fsync"


@pytest.mark.parametrize("step", ["os.write", "os.fsync", "os.link", SYNC_DIRECTORY])
@pytest.mark.parametrize(
    ("code", "error"),
    [
        (errno.ENOSPC, RepositoryFull),
        (errno.EDQUOT, RepositoryFull),
        (errno.EROFS, RepositoryUnusable),
        (errno.EACCES, RepositoryUnusable),
        (errno.EIO, RepositoryUnusable),
    ],
)
def test_a_step_that_fails_leaves_no_object(
    store: DirectoryStore, monkeypatch: pytest.MonkeyPatch, step: str, code: int, error: type[Exception]
) -> None:
    store.put_if_absent("a/before", b"x")

    def fail(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(step, fail)
    with pytest.raises(error, match=os.strerror(code)):
        store.put_if_absent("a/object", b"data")
    monkeypatch.undo()
    # If only the directory fsync fails, the object is already linked and intact, and a retry is harmless.
    assert files(store.root) == (["a/before", "a/object"] if step == SYNC_DIRECTORY else ["a/before"])
    store.put_if_absent("a/object", b"data")
    assert store.get("a/object") == b"data"


def test_crash_before_rename_leaves_no_object(store: DirectoryStore) -> None:
    script = (
        "import os, sys; from pathlib import Path; from quiesce_core.repository import DirectoryStore\n"
        "os.link = lambda part, path: os.kill(os.getpid(), 9)\n"
        "DirectoryStore(Path(sys.argv[1])).put_if_absent('a/object', b'data')"
    )
    died = subprocess.run([sys.executable, "-c", script, str(store.root)], check=False)
    assert died.returncode == -signal.SIGKILL
    assert list(store.list_objects("a")) == []
    (part,) = files(store.root)
    now = (store.root / part).stat().st_mtime
    store.remove_stale_temp_files(now + TEMP_FILE_GRACE_S - 1)
    assert files(store.root) == [part]
    store.remove_stale_temp_files(now + TEMP_FILE_GRACE_S + 1)
    assert files(store.root) == []


def test_file_instead_of_directory_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("x")
    with pytest.raises(RepositoryUnusable, match="Not a directory"):
        open_repository(tmp_path / "file" / "below", create=True)
    with pytest.raises(RepositoryUnusable):
        open_repository(tmp_path / "file", create=True)


@pytest.mark.skipif(os.geteuid() == 0, reason="permissions do not apply to root")
def test_read_only_directory_is_refused(tmp_path: Path) -> None:
    tmp_path.chmod(0o500)
    with pytest.raises(RepositoryUnusable, match="Permission denied"):
        open_repository(tmp_path / "repository", create=True)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    mounted = tmp_path / "small"
    mounted.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(mounted)]
    if os.geteuid() != 0 or subprocess.run(command, check=False, capture_output=True).returncode != 0:
        pytest.skip("needs root, and the right to mount a tmpfs of 1 MiB")
    yield mounted
    subprocess.run(["umount", str(mounted)], check=True)


def test_full_disk_is_reported_and_leaves_no_partial_object(small_disk: Path) -> None:
    repository = open_repository(small_disk, create=True)
    with pytest.raises(RepositoryFull, match="No space left"):
        repository.objects.put_if_absent("packs/ab/object", bytes(2 << 20))
    assert files(small_disk) == [storage.BALLAST_FILE, "format.json"]
    assert repository.objects.put_if_absent("packs/ab/object", b"fits")


@pytest.mark.usefixtures("small_groups")
def test_archive_is_pruned_without_a_free_byte(small_disk: Path) -> None:
    archive = write_archive(open_repository(small_disk, create=True), "c0ffee", list(map(make_change, range(1, 50))))
    for first_group in (1, 2):
        use_all_space(small_disk)
        with pytest.raises(RepositoryFull):
            write_archive(archive.repository, "c0ffee", [make_change(50)])
        assert prune_archive(archive, first_group, 0)


def test_data_and_name_are_synced_in_order_before_return(
    store: DirectoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.put_if_absent("a/before", b"x")
    steps: list[str] = []
    real_fsync = os.fsync
    real_link = os.link

    def fsync(descriptor: int) -> None:
        steps.append("fsync " + Path(f"/proc/self/fd/{descriptor}").readlink().suffix)
        real_fsync(descriptor)

    def link(part: Path, path: Path) -> None:
        steps.append("link")
        real_link(part, path)

    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(os, "link", link)
    store.put_if_absent("a/object", b"data")
    assert steps[:2] == ["fsync .part", "link"]
    assert "fsync " in steps[2:]
    steps.clear()
    # The second writer must not answer before the name of the first one's file is on the disk.
    store.put_if_absent("a/object", b"data")
    assert "fsync " in steps[2:]


def test_a_large_object_is_synced_in_parts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lengths = []
    monkeypatch.setattr(storage.os, "fsync", lambda descriptor: lengths.append(os.fstat(descriptor).st_size))
    data = os.urandom((2 << 20) + 5)
    DirectoryStore(tmp_path).put_if_absent("large", data)
    assert len(data) in lengths
    assert all(after - before <= 1 << 20 for before, after in pairwise([0, *lengths]))
    assert (tmp_path / "large").read_bytes() == data


@pytest.mark.parametrize("clients_wait", [True, False])
def test_a_large_object_is_written_with_pauses_while_clients_wait(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clients_wait: bool
) -> None:
    pauses: list[float] = []
    syncs: list[int] = []
    monkeypatch.setattr(storage.time, "sleep", pauses.append)
    monkeypatch.setattr(storage.os, "fsync", syncs.append)
    DirectoryStore(tmp_path, lambda: clients_wait).put_if_absent("large", bytes(2 << 20))
    assert bool(pauses) is clients_wait
    assert (len(syncs) > 4) is clients_wait, "without clients, the parts are larger"
