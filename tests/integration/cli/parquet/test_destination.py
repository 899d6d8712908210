"""An unfinished export never looks complete, even to a reader that only lists `*.parquet`."""

import contextlib
import errno
import itertools
import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import duckdb
import pytest

from dev.harness.s3_server import BucketServer
from quiesce.errors import FileExists, FileUnusable, NodeOverloaded
from quiesce_cli.parquet import destination, files
from quiesce_cli.parquet.destination import MANIFEST, ExportDestination
from quiesce_core.base.paths import parse_repository_address
from quiesce_core.repository.storage.bucket import BucketStore
from tests.support.core.parquet_exports import ScannedDatabase


@pytest.fixture(autouse=True)
def small_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each record gets a file."""
    monkeypatch.setattr(files, "PARQUET_ROW_GROUP_BYTES", 1)
    monkeypatch.setattr(files, "MAX_ROW_GROUPS", 1)
    monkeypatch.setattr(os, "fsync", lambda _: None)


def build_database(age: str, *class_names: str) -> ScannedDatabase:
    database = ScannedDatabase()
    for name in class_names:
        database.add_class(name, {"age": "STRING"}, [json.dumps({"age": age}).encode()] * 2)
    return database


def read_ages(directory: Path, pattern: str) -> list[str] | None:
    """Return what DuckDB reads, or None if it fails."""
    with contextlib.suppress(duckdb.Error):
        return [age for (age,) in duckdb.sql(f"SELECT age FROM '{directory}/{pattern}/*.parquet'").fetchall()]
    return None


def test_after_each_step_a_reader_gets_one_whole_export_or_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The state after a step is what a killed process leaves."""
    build_database("old", "A", "Dropped").export(tmp_path)
    states: list[dict[str, Any]] = []

    def observe(step: Callable[..., None]) -> Callable[..., None]:
        def observed_step(*arguments: Any, **options: Any) -> None:
            step(*arguments, **options)
            ages = {pattern: read_ages(tmp_path, pattern) for pattern in ("A", "B", "Dropped", "*")}
            states.append(ages | {MANIFEST: (tmp_path / MANIFEST).exists()})

        return observed_step

    monkeypatch.setattr(destination, "PARALLEL_REQUESTS", 1)
    for owner, name in ((Path, "write_bytes"), (Path, "unlink"), (destination, "write_user_file")):
        monkeypatch.setattr(owner, name, observe(getattr(owner, name)))
    build_database("new", "A", "B").export(tmp_path)
    assert states[-1] == {"A": ["new"] * 2, "B": ["new"] * 2, "Dropped": None, "*": ["new"] * 4, MANIFEST: True}
    for state in states[:-1]:
        assert not state[MANIFEST]
        assert state["*"] in (None, ["old"] * 4, ["new"] * 4)
        ages = [state[name] for name in ("A", "B", "Dropped") if state[name] is not None]
        assert all(len(dataset) == 2 for dataset in ages)
        assert len(set(itertools.chain(*ages))) <= 1
    assert sorted(path.name for path in tmp_path.iterdir()) == ["A", "B", MANIFEST]


def test_broken_scan_starts_again_and_a_full_disk_leaves_markers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    database = build_database("new", "A")
    database.failures = [NodeOverloaded(node_id=1, detail="", retry_ms=0)]
    assert database.export(tmp_path, overwrite=False).records == 2
    assert read_ages(tmp_path, "A") == ["new"] * 2
    with pytest.raises(FileExists):
        database.export(tmp_path, overwrite=False)

    def fill_disk(path: Path, data: bytes, write: Any = Path.write_bytes) -> None:
        if path.name.startswith("part-00001"):
            raise OSError(errno.ENOSPC, "No space left on device")
        write(path, data)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "write_bytes", fill_disk)
        with pytest.raises(FileUnusable, match="the disk is full"):
            database.export(tmp_path)
    assert read_ages(tmp_path, "A") is None
    database.export(tmp_path)
    assert read_ages(tmp_path, "A") == ["new"] * 2


@pytest.mark.parametrize("is_complete", [True, False])
def test_overwrite_frees_a_full_disk(is_complete: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def count_blocks() -> int:
        return sum(path.stat().st_size > 0 for path in tmp_path.rglob("*.*"))

    def write_to_small_disk(path: Path, data: bytes, write: Any = Path.write_bytes) -> None:
        write(path, b"")
        if count_blocks() >= disk_blocks:
            raise OSError(errno.ENOSPC, "No space left on device")
        write(path, data)

    build_database("old", "A", "B", "C", "D").export(tmp_path)
    disk_blocks = count_blocks()
    monkeypatch.setattr(destination, "PARALLEL_REQUESTS", 1)
    monkeypatch.setattr(Path, "write_bytes", write_to_small_disk)
    if not is_complete:
        with pytest.raises(FileUnusable, match="the disk is full"):
            build_database("large", "A", "B", "C", "D").export(tmp_path)
    build_database("new", "E").export(tmp_path)
    assert read_ages(tmp_path, "*") == ["new"] * 2


@pytest.mark.parametrize("name", ["notes.txt", "A/part-00000-3f-c000.snappy.parquet", "link", MANIFEST])
def test_export_never_deletes_unrelated_files(name: str, tmp_path: Path) -> None:
    database = build_database("old", "A")
    database.export(tmp_path / "out")
    if name == "link":
        (tmp_path / "out" / name).symlink_to(tmp_path)
    else:
        (tmp_path / "out" / name).write_text('{"mine": 1}')
    before = sorted(tmp_path.rglob("*"))
    with pytest.raises(FileUnusable, match=name):
        database.export(tmp_path / "out")
    assert sorted(tmp_path.rglob("*")) == before


def test_export_onto_a_file_says_that_it_needs_a_directory(tmp_path: Path) -> None:
    (tmp_path / "out").write_text("mine")
    with pytest.raises(FileUnusable, match="is a directory of files"):
        build_database("old", "A").export(tmp_path / "out")
    assert (tmp_path / "out").read_text() == "mine"


def check_two_exports(location: Any, list_names: Callable[[], set[str]]) -> None:
    paused = ExportDestination(location, overwrite=False)
    paused.begin(["A"])
    paused.store_part("A", 0, b"old")
    with pytest.raises(FileExists):
        ExportDestination(location, overwrite=False)
    [report] = build_database("new", "A").export(location).datasets
    with pytest.raises(FileUnusable, match="another process"):
        paused.store_part("A", 1, b"old")
    with pytest.raises(FileUnusable, match="another process"):
        paused.publish(b"{}")
    assert list_names() == {*report.files, MANIFEST}


def test_paused_export_adds_nothing_to_its_successor(tmp_path: Path) -> None:
    check_two_exports(tmp_path, lambda: {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*.*")})


@pytest.mark.long
def test_paused_export_adds_nothing_to_its_successor_in_a_bucket(bucket_server: BucketServer) -> None:
    bucket: Any = parse_repository_address(bucket_server.address("lake/shop"))
    check_two_exports(bucket, lambda: {info.name for info in BucketStore(bucket).list_objects("")})
    with pytest.raises(FileUnusable, match="missing"):
        ExportDestination(bucket._replace(name="missing"), overwrite=False)


def test_new_directory_is_private_and_a_prepared_one_keeps_its_mode(tmp_path: Path) -> None:
    (tmp_path / "shared").mkdir()
    (tmp_path / "shared").chmod(0o755)
    for name, mode in (("new", 0o700), ("shared", 0o755)):
        build_database("new", "A").export(tmp_path / name)
        assert (tmp_path / name).stat().st_mode & 0o777 == mode
