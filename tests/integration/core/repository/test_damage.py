"""Damaged or hostile repositories: each reader gets an error that names the object, and never hangs."""

import json
import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import lz4.frame
import msgspec
import pytest

from quiesce.errors import DamagedObject, QuiesceError, RepositoryUnusable
from quiesce.text import clock_ms
from quiesce_core.repository import RecoveryPoint, Repository, open_repository
from quiesce_core.repository.maintenance.garbage import collect_garbage
from quiesce_core.repository.maintenance.summary import read_verified_times, summarise_all_snapshots
from quiesce_core.repository.removal import pin_snapshot, pin_while_reading, read_pin_reasons, remove_snapshot
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.containers import compute_digest, seal_json
from quiesce_core.snapshot.manifest import Manifest, encode_manifest
from quiesce_core.snapshot.pages import MAX_TABLE_BYTES, DeltaBase, PageTable
from quiesce_node.offline.restore import restore_node
from tests.support.nodes.snapshots import build_sample_store, take_snapshot, take_snapshot_with_delta
from tests.support.repository.verification import verify_snapshot

GIBIBYTE = 1 << 30
pytestmark = pytest.mark.usefixtures("no_power_is_lost")


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    """A repository with the intact snapshot `good`."""
    opened = open_repository(tmp_path / "repository", create=True)
    take_snapshot_with_delta(build_sample_store(pages=1), opened, "good")
    return opened


def to_device(path: Path) -> None:
    path.symlink_to("/dev/zero")


def bound_socket(path: Path) -> None:
    folder = os.open(path.parent, os.O_RDONLY)
    with socket.socket(socket.AF_UNIX) as listening:
        # The name of a socket has at most 108 bytes.
        listening.bind(f"/proc/self/fd/{folder}/{path.name}")
    os.close(folder)


def sparse(path: Path) -> None:
    with path.open("wb") as file:
        file.truncate(64 * GIBIBYTE)


FILES: list[Callable[[Path], None]] = [to_device, os.mkfifo, bound_socket, Path.mkdir, sparse]


def changed(**fields: Any) -> Callable[[Path], None]:
    """Return a function that writes the manifest of `good` with changed fields and a valid checksum."""

    def write(path: Path) -> None:
        document = json.loads((path.parent / "good.manifest").read_bytes())
        document.pop("checksum")
        path.write_bytes(seal_json({**document, "snapshot_id": "bad", **fields}))

    return write


def with_surrogate(path: Path) -> None:
    changed(cluster_id="surrogate")(path)
    path.write_bytes(reseal(path.read_bytes().replace(b"surrogate", rb"\ud800")))


MANIFESTS = [
    changed(log_position={"term": 1, "index": 10**30, "time_ms": 0, "epoch": 1}),
    changed(log_position={"term": 1, "index": -1, "time_ms": 0, "epoch": 1}),
    changed(started_ms=10**18),
    changed(node_id=1 << 70),
    with_surrogate,
    changed(policy="x" * 100_000),
    changed(replica_content_ids={"node": "c0ffee"}),
    changed(table={"digest": "../../../../etc/passwd", "size": 10, "rows": 1}),
    changed(table={"digest": "ab" * 32, "size": GIBIBYTE, "rows": 1}),
    changed(packs=[{"digest": "/etc/passwd", "size": 10}]),
    changed(packs=[{"digest": "ab" * 32, "size": GIBIBYTE}]),
    lambda path: path.write_bytes(nested(100_000)),
]


def nested(levels: int) -> bytes:
    text = seal_json({"impact": 0})
    return reseal(text.replace(b'"impact":0', b'"impact":' + b"[" * levels + b"]" * levels))


def reseal(text: bytes) -> bytes:
    start = len(b'{"checksum":"')
    blank = text[:start] + b"0" * 64 + text[start + 64 :]
    return blank[:start] + compute_digest(blank).hex().encode() + blank[start + 64 :]


# A directory is not listed as an object.
@pytest.mark.extended
@pytest.mark.parametrize("make", [*(make for make in FILES if make is not Path.mkdir), *MANIFESTS])
def test_bad_manifest_is_listed_as_damaged_and_others_stay_readable(
    repository: Repository, tmp_path: Path, make: Callable[[Path], object]
) -> None:
    make(Path(repository.location) / storage.format_manifest_name("bad"))
    bad, good = summarise_all_snapshots(repository)
    assert (bad.id, good.id) == ("bad", "good")
    assert bad.damage
    assert not good.damage
    with pytest.raises(DamagedObject) as caught:
        repository.read_manifest("bad")
    assert caught.value.fields["object"] == storage.format_manifest_name("bad")
    assert len(caught.value.message()) < 1_000
    # The objects that it needs are unknown.
    with pytest.raises(DamagedObject, match=r"snapshots/bad\.manifest"):
        collect_garbage(repository, clock_ms())
    restore_node(tmp_path / "node", repository, "good", 1, "c2", {1: "127.0.0.1:1"})
    verify_snapshot(repository, "good")
    remove_snapshot(repository, "bad", lambda _: None, now_ms=clock_ms())
    assert [one.id for one in summarise_all_snapshots(repository)] == ["good"]


def with_table(repository: Repository, data: bytes) -> Manifest:
    """Publish the snapshot `bad` with another page table."""
    name = compute_digest(data).hex()
    repository.put_content_addressed(storage.format_table_name(name), data)
    manifest = repository.read_manifest("good")
    table = msgspec.structs.replace(manifest.table, digest=name, size=len(data))
    bad = msgspec.structs.replace(manifest, snapshot_id="bad", table=table)
    repository.objects.put_if_absent(storage.format_manifest_name("bad"), encode_manifest(bad))
    return bad


def table_of(repository: Repository, **fields: Any) -> bytes:
    """Return the table of `good` with another last row."""
    table = repository.read_table(repository.read_manifest("good"))
    rows = [*table.rows[:-1], msgspec.structs.replace(table.rows[-1], **fields)]
    return packed(msgspec.msgpack.encode(PageTable(table.databases, table.packs, rows)))


def table_with_base(repository: Repository, **fields: Any) -> bytes:
    """Return the table of `good` with a base for its last row."""
    return table_of(repository, base=msgspec.structs.replace(DeltaBase(bytes(32), 9, 0, 4, 9, 0), **fields))


def packed(raw: bytes) -> bytes:
    frame: bytes = lz4.frame.compress(raw, content_checksum=True)
    return b"QPT\x02" + frame


@pytest.mark.long
@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda _: packed(bytes(MAX_TABLE_BYTES + 1)), marks=pytest.mark.extended),
        lambda _: packed(b"\x91" * 100_000),
        lambda _: packed(b"\x93\x90\x90\xdd\xff\xff\xff\xff"),
        lambda good: table_of(good, cluster=1 << 40),
        lambda good: table_of(good, page=1 << 60),
        lambda good: table_of(good, records=1 << 40),
        lambda good: table_of(good, raw_length=GIBIBYTE),
        lambda good: table_of(good, offset=GIBIBYTE),
        lambda good: table_of(good, stored_length=GIBIBYTE),
        lambda good: table_of(good, stamp=1 << 63),
        lambda good: table_of(good, digest=b""),
        lambda good: table_with_base(good, pack=2),
        lambda good: table_with_base(good, offset=-1),
        lambda good: table_with_base(good, raw_length=GIBIBYTE),
        lambda good: table_with_base(good, raw_length=0),
        lambda good: table_with_base(good, stored_length=GIBIBYTE),
        lambda good: b"QPT\x01" + table_of(good)[4:],
    ],
)
def test_error_names_bad_page_table(
    repository: Repository, tmp_path: Path, make: Callable[[Repository], bytes]
) -> None:
    bad = with_table(repository, make(repository))
    for read in (
        lambda: verify_snapshot(repository, "bad"),
        lambda: restore_node(tmp_path / "node", repository, "bad", 1, "c2", {1: "127.0.0.1:1"}),
    ):
        with pytest.raises(DamagedObject) as caught:
            read()
        assert caught.value.fields["object"] == storage.format_table_name(bad.table.digest)
    # A worker leaves it out, and makes the next snapshot without it.
    warnings: list[str] = []
    take_snapshot(build_sample_store(pages=2), repository, "next", warnings=warnings)
    verify_snapshot(repository, "next")


@pytest.mark.parametrize("make", FILES)
def test_error_names_bad_pack(repository: Repository, make: Callable[[Path], None]) -> None:
    [pack, *_] = repository.read_manifest("good").packs
    path = Path(repository.location) / storage.format_pack_name(pack.digest)
    path.unlink()
    make(path)
    with pytest.raises(DamagedObject, match=pack.digest):
        verify_snapshot(repository, "good")
    with pytest.raises(DamagedObject, match=pack.digest):
        repository.read_pack_index(pack.digest, repository.objects.get_size(storage.format_pack_name(pack.digest)))


@pytest.mark.parametrize("make", FILES)
def test_damaged_markers_and_drill_records_are_reported_and_do_not_block_reads(
    repository: Repository, make: Callable[[Path], None]
) -> None:
    root = Path(repository.location)
    now_ms = clock_ms()
    for name in ("pins/good.x.json", "removals/good.x.json", "claims/good.x.json", "verified/good/x.drill"):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        make(root / name)
    damages: list[DamagedObject] = []
    assert read_verified_times(repository, ["good"], damages.append) == {}
    # A directory is not listed as a drill record.
    assert [one.fields["object"] for one in damages] == ["verified/good/x.drill"] * (make is not Path.mkdir)
    if make is not Path.mkdir:
        assert "cannot be read" in read_pin_reasons(repository, now_ms)["good"]
        with pytest.raises(DamagedObject, match="claims/good"):
            collect_garbage(repository, now_ms)
        with pytest.raises(DamagedObject, match="removals/good"):
            pin_snapshot(repository, "good", "a test", owner="me", now_ms=now_ms)
    # Reading continues, with a warning.
    warnings: list[QuiesceError] = []
    with pin_while_reading(repository, "good", "a test", on_pin_failure=warnings.append):
        verify_snapshot(repository, "good")
    assert len(warnings) == (make is not Path.mkdir)


def test_symlinks_cannot_escape_repository(repository: Repository, tmp_path: Path) -> None:
    outside = tmp_path / "documents"
    outside.mkdir()
    (outside / "thesis").write_text("x")
    root = Path(repository.location)
    (root / "verified").mkdir()
    (root / "verified" / "good").symlink_to(outside)
    (root / "packs" / "loop").symlink_to(root)
    summarise_all_snapshots(repository)
    assert all(
        name.count("/") == 2 for name, *_ in repository.objects.list_objects(storage.PACKS) if "loop" not in name
    )
    with pytest.raises(DamagedObject, match="symbolic link"):
        remove_snapshot(repository, "good", lambda _: None, now_ms=clock_ms())
    assert (outside / "thesis").exists()
    with pytest.raises(DamagedObject, match="not a valid object name"):
        repository.objects.get("snapshots/../../documents/thesis")
    with pytest.raises(RepositoryUnusable, match="symbolic link"):
        repository.objects.put_if_absent("verified/good/x.drill", b"")


def test_listing_limits_file_count_and_depth(repository: Repository, monkeypatch: pytest.MonkeyPatch) -> None:
    root = Path(repository.location)
    deep = root / "packs"
    for _ in range(100):
        deep /= "a"
        deep.mkdir()
    (deep / "x.pack").touch()
    (root / "snapshots" / "evil\x1b[2J.manifest").touch()
    assert len(repository.list_pack_sizes()) == len(repository.read_manifest("good").packs)
    assert [one.snapshot_id for one in repository.list_snapshots()] == ["good"]
    monkeypatch.setattr(storage, "MAX_LISTED_OBJECTS", 10)
    for number in range(10):
        (root / "snapshots" / f"x{number}").touch()
    with pytest.raises(RepositoryUnusable, match="more than 10 files"):
        repository.list_snapshots()
    verify_snapshot(repository, "good")


def test_oversized_database_definition_is_reported_as_damaged(repository: Repository) -> None:
    point = RecoveryPoint(repository, repository.read_manifest("good"))
    first = point.table.rows[0]
    point.table.rows[:] = [msgspec.structs.replace(first, segment=n, raw_length=60 << 20) for n in range(1000)]
    with pytest.raises(DamagedObject, match="the limit is"):
        point.open_database("atlas")
