"""Which records go into which directories, columns and files."""

import json
import sys
from pathlib import Path
from typing import Any

import duckdb
import pytest

from quiesce.errors import ExitCode, QuiesceError, UnknownClass
from quiesce_cli.parquet import datasets, files
from quiesce_cli.terminal.main import run
from quiesce_core.schema.class_filter import ClassFilter, ExactNames
from tests.support.core.parquet_exports import ScannedDatabase, read_rows
from tests.support.repository.points import build_point


def test_odd_class_names_get_distinct_directories_inside_the_export(tmp_path: Path) -> None:
    names = ["a/b", "a_b", "a\\b", "..", "../up", "/etc", "_hidden", "x=1", "*", "城", "市", "no-class", "L" * 512]
    database = ScannedDatabase()
    for name in names:
        database.add_class(name, {}, [b"{}"])
    database.add_cluster([b"{}"])
    manifest = database.export(tmp_path / "out")
    assert [path.name for path in tmp_path.iterdir()] == ["out"]
    assert len({dataset.directory.lower() for dataset in manifest.datasets}) == len(names) + 1
    assert all(dataset.directory[0].isalnum() for dataset in manifest.datasets)
    rows = duckdb.sql(f"SELECT * FROM '{tmp_path}/out/*/*.parquet' ORDER BY _class").fetchall()
    assert [row[2:] for row in rows] == [(name, "{}") for name in (*sorted(names), None)]


def test_columns_differ_in_more_than_case_and_edges_have_both_ends(tmp_path: Path) -> None:
    fields = ["Name", "name", "name_2", "_RID", "a.b `c`", "IN"]
    body = json.dumps({"out": "#1:2", "in": "#3:4"} | {field: field for field in fields}).encode()
    database = ScannedDatabase().add_class("E", {}).add_class("Base", {"name": "STRING"}, extends=["E"])
    database.add_class("Knows", dict.fromkeys([*fields, "@class"], "STRING"), [body], extends=["Base"])
    report = database.export(tmp_path).datasets[-1]
    assert report.renamed_columns == {"Name": "Name_3", "_RID": "_RID_2", "IN": "IN_2"}
    assert report.super_classes == ["Base", "E"]
    columns = ", ".join(f'"{report.renamed_columns.get(field, field)}"' for field in ("out", "in", *fields, "_json"))
    rows = duckdb.sql(f"SELECT {columns} FROM '{tmp_path}/Knows/*.parquet'").fetchall()
    assert rows == [("#1:2", "#3:4", *fields, "{}")]
    assert duckdb.sql(f"SELECT count(name) FROM '{tmp_path}/Base/*.parquet'").fetchall() == [(0,)]


def test_limits_split_files_and_leave_properties_in_the_json(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "PARQUET_ROW_GROUP_BYTES", 1)
    monkeypatch.setattr(datasets, "PARQUET_COLUMNS", 1)
    bodies = [b'{"a":%d,"b":1}' % number for number in range(20)] + [b'{"a":"x"}']
    database = ScannedDatabase().add_class("A", {"a": "LONG", "b": "LONG"}, bodies).add_class("B", {}, [b"{}"])
    # The record clusters of a class need not be neighbours.
    database.definition.classes[0].cluster_ids.append(database.add_cluster([b'{"a":"y"}']))
    report = database.export(tmp_path).datasets[0]
    assert (report.records, len(report.files), report.properties_without_column) == (22, 3, 1)
    assert report.unfit_values == {"a": 2}
    assert [row["document"]["a"] for row in read_rows(tmp_path, "A")] == [*range(20), "x", "y"]
    assert read_rows(tmp_path, "A")[0]["_json"] == '{"b":1}'
    monkeypatch.setattr(files, "PARQUET_FILE_BYTES", 100)
    assert len(database.export(tmp_path).datasets[0].files) == 22


def test_selection_of_classes_and_missing_records(tmp_path: Path) -> None:
    database = ScannedDatabase().add_class("A", {}, [b"{}"]).add_class("B", {}, [b"{}"], extends=["A"])
    database.add_cluster([b"{}"])
    database.definition.clusters[database.add_cluster([b"{}"])].importing = True

    def count_records(**options: Any) -> dict[str | None, int]:
        manifest = database.export(tmp_path, classes=ClassFilter(**options))
        return {dataset.class_name: dataset.records for dataset in manifest.datasets}

    assert count_records(excluded=["a"]) == {None: 1}
    assert count_records(excluded=ExactNames({"a"})) == {"B": 1, None: 1}
    assert count_records(included=["a"]) == {"A": 1, "B": 1}
    assert count_records(included=["a"], excluded=["b"]) == {"A": 1}
    with pytest.raises(UnknownClass):
        count_records(included=["C"])
    assert sorted(path.name for path in tmp_path.iterdir()) == ["A", "_manifest.json"]
    del database.records[0]
    with pytest.raises(QuiesceError, match="2 records were exported, but 3 were expected"):
        count_records()


def test_command_exports_a_snapshot_and_refuses_what_it_cannot_do(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    point = build_point(tmp_path, {"shop": {"City": [{"name": "Rome"}], "Street": [{}]}})
    source = ["--format", "parquet", "--snapshot", "latest", "--repository", point.repository.location]
    command = ["export", "shop", str(tmp_path / "out"), *source]
    for options in (["--plain"], ["--only", "schema"], ["--include-cluster", "city"]):
        assert run([*command, *options]) == ExitCode.INVALID
    assert run(["export", "shop", "-", *source]) == ExitCode.INVALID
    assert run(["export", "shop", "s3://lake/shop", *source[2:]]) == ExitCode.INVALID
    assert run(["export", "shop", str(tmp_path / "shop.parquet"), *source[2:]]) == ExitCode.INVALID
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "pyarrow.parquet", None)
        assert run(command) == ExitCode.REFUSED
    assert "pip install pyarrow" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()
    assert run([*command, "--include-class", "city", "--output", "json"]) == 0
    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert (result["records"], result["source"]["snapshot"]) == (1, "s1")
    assert [row["document"] for row in read_rows(tmp_path / "out", "City")] == [{"@class": "City", "name": "Rome"}]
