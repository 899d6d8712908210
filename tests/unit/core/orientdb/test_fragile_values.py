"""A dry run counts the values that OrientDB's own import changes, or at which it stops."""

import json
from pathlib import Path

import pytest

from quiesce_cli.terminal.main import run
from quiesce_core.orientdb import ImportOptions, import_database
from tests.support.cluster import InProcessCluster
from tests.support.core.export_builder import build_record_json, write_export

BYTES = "bytes below -99, which stop the import"
LINKS = "texts like a record id, which become links"


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ('"a":"#14:0","b":"#14:1"', {LINKS: 2}),
        ('"a":-100,"@fieldTypes":"a=b"', {BYTES: 1}),
        ('"a":[{"key":{"@type":"d","b":-128,"@fieldTypes":"b=b"}}]', {BYTES: 1}),
        ('"a":"","@fieldTypes":"a=b"', {"empty binaries, which become null": 1}),
        ('"a":"NaNd","b":"-Infinityf","@fieldTypes":"a=d,b=f"', {"NaN and infinities, which become null": 2}),
        ('"a":["#14:0",7]', {"lists that begin with a text like a record id, which stop the import": 1}),
        ('"a":["#14:0",null],"b":[7,"#14:0"],"c":[]', {}),
        ('"a":-99,"b":"#14:0","c":"","d":-100,"e":"NaN","@fieldTypes":"a=b,b=x"', {}),
    ],
)
async def test_dry_run_counts_fragile_values(tmp_path: Path, fields: str, expected: dict[str, int]) -> None:
    blob = '{"@rid":"#14:1","@type":"b","value":"AA=="}'
    path = write_export(tmp_path / "x.json", f'{{"@rid":"#14:0","@class":"A",{fields}}}', blob)
    report = await import_database(None, path, "x", ImportOptions(dry_run=True))
    assert (report.fragile_values, report.error) == (expected, None)


def test_command_prints_the_counts(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = write_export(tmp_path / "x.json", build_record_json(14, 0, text="#14:0"))
    arguments = ["import", str(path), "--database", "x", "--dry-run", "--cluster", InProcessCluster().addresses]
    assert run(arguments) == 0
    assert f"OrientDB's own import does not:\n  {LINKS}: 1\n" in capsys.readouterr().out
    assert run([*arguments, "--output", "json"]) == 0
    assert json.loads(capsys.readouterr().out.splitlines()[-1])["fragile_values"] == {LINKS: 1}
