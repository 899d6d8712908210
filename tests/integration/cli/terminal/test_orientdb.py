"""Import, export and diff-exports, including the output lines that imitate OrientDB's console."""

import asyncio
import gzip
import io
import json
import os
import re
import signal
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from dev.harness.paths import EXAMPLES, ROOT
from quiesce.errors import ExportsDiffer, FileUnusable, MalformedExport, NoLeader, TruncatedExport, UnfitRecordInExport
from quiesce.v1.databases_pb2 import SchemaChange
from quiesce_cli.terminal.commands.data import import_
from quiesce_cli.terminal.commands.data.export import ExportProgressPrinter, format_progress_dots
from quiesce_cli.terminal.commands.data.import_ import ImportProgressPrinter, print_import_report
from quiesce_cli.terminal.main import run
from quiesce_cli.terminal.output import Output
from quiesce_core.orientdb import ExportOptions, export_database, import_database, parse_export_options
from tests.support.cluster import InProcessCluster
from tests.support.core.export_builder import build_record_json, write_export
from tests.support.core.sample_database import add_database

TEMPLATE = EXAMPLES / "orient-3.2-template.json"
NO_CLUSTER = ("--cluster", "127.0.0.1:1", "--timeout", "1s")


async def test_export_prints_lines_of_orientdb_manual(tmp_path: Path) -> None:
    """An export prints the lines of the page `Export and Import` in the same order, and nothing in between."""
    err = io.StringIO()
    output = Output(out=io.StringIO(), err=err)
    cluster = InProcessCluster()
    path = TEMPLATE
    with ExitStack() as stack:
        await import_database(cluster.async_client, path, "shop", progress=ImportProgressPrinter(output, stack, path))
    said = strip_progress_lines(err)
    assert said[0] == "Importing records..."
    assert all(re.fullmatch(r"- Imported records into the cluster '\w+': \d+ records", line) for line in said[1:])
    assert "- Imported records into the cluster 'person': 2 records" in said

    err = io.StringIO()
    with ExitStack() as stack:
        shown = ExportProgressPrinter(Output(err=err), stack, "/temp/petshop.export", ExportOptions())
        await export_database(cluster.async_client.raw, "shop", tmp_path / "x.gz", progress=shown)
    said = err.getvalue().splitlines()
    assert said[:6] == [
        "Exporting current database to: /temp/petshop.export...",
        "",
        "Exporting database info...OK",
        "Exporting dictionary...OK",
        "Exporting schema...OK",
        "Exporting clusters...",
    ]
    assert all(re.fullmatch(r"- Exporting cluster '\w+' \(records=\d+\) -> \.*OK", line) for line in said[6:])
    assert "- Exporting cluster 'person' (records=2) -> OK" in said


def strip_progress_lines(text: io.StringIO) -> list[str]:
    return [line for line in text.getvalue().splitlines() if not re.match(r"(Check|Import): ", line)]


def test_excluded_sections_print_no_line() -> None:
    err = io.StringIO()
    with ExitStack() as stack:
        options = parse_export_options("-excludeAll -includeInfo=true")
        ExportProgressPrinter(Output(err=err), stack, "x", options).on_scan_started(5)
    assert err.getvalue() == "Exporting current database to: x...\n\nExporting database info...OK\n"


@pytest.mark.parametrize(
    ("records", "printed"), [(0, 0), (10, 0), (11, 11), (19, 19), (20, 10), (100, 10), (1000, 10), (17_003, 10)]
)
def test_a_dot_for_each_tenth_of_the_records(records: int, printed: int) -> None:
    def engine(total: int) -> int:
        # ODatabaseExport.exportRecord, one record after the other.
        return sum((number + 1) % (total // 10) == 0 for number in range(1, total + 1)) if total > 10 else 0

    assert len(format_progress_dots(records)) == engine(records) == printed


class Stdin:
    """Standard input with the given bytes."""

    def __init__(self, data: bytes) -> None:
        self.buffer = io.BytesIO(data)


@pytest.mark.parametrize("packed", [False, True])
def test_an_import_reads_standard_input(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], *, packed: bool
) -> None:
    data = (EXAMPLES / "orient-3.2-template.json").read_bytes()
    for given, code in ((data, 0), (data[:3000], TruncatedExport.exit_code)):
        monkeypatch.setattr("sys.stdin", Stdin(gzip.compress(given) if packed else given))
        assert run(["import", "-", "--database", "x", "--dry-run", *NO_CLUSTER]) == code
    out, err = capsys.readouterr()
    assert "13 records" in out
    assert "standard input is truncated: unexpected end of file at byte 3000" in err


def test_standard_input_does_not_fill_the_disk(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.stdin", Stdin(b"{}"))
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_bavail=99_999, f_frsize=4096, f_blocks=1 << 30))
    assert run(["import", "-", "--database", "x", "--dry-run"]) == FileUnusable.exit_code
    assert "set TMPDIR" in capsys.readouterr().err


@pytest.mark.parametrize("option", ["--merge", "--replace-empty"])
@pytest.mark.parametrize(
    ("interrupts", "fails", "says"),
    [
        (1, False, "The import into `x` is complete."),
        (1, True, "Nothing was imported."),
        (2, False, "The import may have completed."),
    ],
)
def test_interrupted_import_reports_its_outcome(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    option: str,
    interrupts: int,
    fails: bool,
    says: str,
) -> None:
    async def interrupt_last_step(_database: str, changes: Sequence[SchemaChange] | None = None) -> None:
        """Press Ctrl-C while the last step of the import is in flight."""
        if changes is None or any(change.HasField("publish_cluster") for change in changes):
            for _ in range(interrupts):
                signal.raise_signal(signal.SIGTERM)
                # The loop handles the signal in one of its next rounds.
                await asyncio.sleep(0.05)
            if fails:
                raise NoLeader

    cluster = InProcessCluster()
    add_database(cluster, "x", [], [])
    cluster.hooks = {"alter_schema": interrupt_last_step, "publish_database": interrupt_last_step}
    monkeypatch.setattr(import_, "AsyncClient", lambda *_, **__: cluster.connect())
    path = write_export(tmp_path / "x.json", build_record_json(14, 0, code="one"))
    assert run(["import", str(path), "--database", "x", option]) == 130
    assert f"Interrupted. {says}" in capsys.readouterr().err
    if interrupts == 1:
        assert bool(cluster.databases["x"].records) is not fails
        assert list(cluster.databases) == ["x"]


def test_a_dry_run_reports_and_then_fails(capsys: pytest.CaptureFixture[str]) -> None:
    path = ROOT / "tests" / "compat" / "interop" / "cases" / "empty-text-in-integer-index.json"
    arguments = ["import", str(path), "--database", "x", "--dry-run", *NO_CLUSTER, "--output", "json"]
    assert run(arguments) == UnfitRecordInExport.exit_code
    out, err = capsys.readouterr()
    assert json.loads(out.splitlines()[-1])["error"] == json.loads(err)["reason"] == "UNFIT_RECORD_IN_EXPORT"


async def test_transfer_progress_as_json(tmp_path: Path) -> None:
    out = io.StringIO()
    output = Output(output_format="json", out=out, err=out)
    cluster = InProcessCluster()
    with ExitStack() as stack:
        path = TEMPLATE
        report = await import_database(
            cluster.async_client, path, "shop", progress=ImportProgressPrinter(output, stack, path)
        )
    print_import_report(output, report.to_json())
    lines = [json.loads(line) for line in out.getvalue().splitlines()]
    assert {line["type"] for line in lines} == {"message", "progress", "result"}
    assert {"cluster": "person", "records": 2}.items() <= next(
        one for one in lines if "cluster" in one and one["cluster"] == "person"
    ).items()
    assert lines[-1]["records"] == 13
    assert lines[-1]["dangling_listed"] == []


def write_records(path: Path, records: list[dict[str, object]]) -> str:
    whole = [{"@type": "d", "@version": 1} | one for one in records]
    schema = {"classes": [{"name": "A", "default-cluster-id": 9, "cluster-ids": [9]}]}
    clusters = [{"name": "a", "id": 9}]
    path.write_text(json.dumps({"clusters": clusters, "schema": schema, "records": whole}))
    return str(path)


@pytest.fixture
def files(tmp_path: Path) -> tuple[str, str]:
    left = [{"@rid": f"#9:{n}", "@class": "A", "n": n} for n in range(5)]
    right = [
        left[0] | {"@version": 3},
        {"n": 1, "@rid": "#9:1", "@class": "A"},
        left[2] | {"n": 7, "@fieldTypes": "n=l"},
        left[4],
    ]
    return write_records(tmp_path / "left.json", left), write_records(tmp_path / "right.json", right)


def test_diff_prints_each_difference(files: tuple[str, str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["databases", "diff-exports", *files]) == ExportsDiffer.exit_code
    out, err = capsys.readouterr()
    assert out.splitlines() == [
        "record #9:0: @version: 1 | 3",
        "record #9:2: n: 2 | 7 (l)",
        "record #9:3 is only on the left",
        "2 equal records; 3 differences.",
    ]
    assert "differences found: 3" in err


def test_diff_honours_ignore_versions_and_limit(files: tuple[str, str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["databases", "diff-exports", *files, "--ignore-versions", "--limit", "1"]) == ExportsDiffer.exit_code
    assert capsys.readouterr().out.splitlines() == [
        "record #9:2: n: 2 | 7 (l)",
        "3 equal records; 2 differences, 1 of them shown.",
    ]


def test_diff_prints_json(files: tuple[str, str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["databases", "diff-exports", *files, "--limit", "0", "--output", "json"]) == ExportsDiffer.exit_code
    out, err = capsys.readouterr()
    lines = [json.loads(line) for line in out.splitlines()]
    assert lines[1] == {
        "type": "difference", "what": "record", "name": "#9:2", "path": "n", "left": "2", "right": "7 (l)",
    }  # fmt: skip
    assert lines[-1] == {"type": "result", "equal_records": 2, "differences": 3, "by_what": {"record": 3}}
    assert json.loads(err)["reason"] == "EXPORTS_DIFFER"


def test_diff_of_equal_files_succeeds(files: tuple[str, str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["databases", "diff-exports", files[0], files[0]]) == 0
    assert capsys.readouterr().out == "5 equal records; 0 differences.\n"


def test_diff_refuses_file_that_is_no_export(files: tuple[str, str], tmp_path: Path) -> None:
    (tmp_path / "bad").write_text("[]")
    assert run(["databases", "diff-exports", files[0], str(tmp_path / "bad")]) == MalformedExport.exit_code
