"""P10: `quiesce export`: each command of the guide works, and each file can be imported again."""

import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cli import quiesce, user_environment
from dev.harness.cluster import Cluster
from dev.harness.paths import EXAMPLES, ROOT, WORLD
from quiesce.errors import FileUnusable, InvalidOption, UnknownClass
from quiesce_core.orientdb import survey_export

GUIDE = ROOT / "docs" / "guide" / "orientdb.md"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    template = EXAMPLES / "orient-3.2-template.json"
    with Cluster(tmp_path_factory.mktemp("cluster"), size=1) as running:
        airports = ("--include-class=Airport", "--include-class=Country")
        for name, file, options in (("petshop", template, ()), ("world", WORLD, airports)):
            answer = quiesce("import", str(file), "--database", name, *options, "--cluster", running.addresses)
            assert answer.code == 0, answer.error
        yield running


def commands() -> list[str]:
    section = GUIDE.read_text().split("\n## Export\n")[1].split("\n## ")[0]
    return re.findall(r"^\$ (.+)", section, re.MULTILINE)


@pytest.mark.long
def test_guide_commands_produce_importable_files(cluster: Cluster, tmp_path: Path) -> None:
    found = commands()
    assert len(found) >= 8
    (tmp_path / "password.txt").write_text("correct horse\n")
    for number, line in enumerate(found):
        before = set(tmp_path.rglob("*"))
        program, *arguments = shlex.split(line, comments=True)
        assert program == "quiesce"
        done = quiesce(*arguments, "--cluster", cluster.addresses, timeout_s=120, directory=tmp_path)
        assert done.code == 0, f"{line}\n{done.error}"
        [made] = set(tmp_path.rglob("*")) - before
        name = f"again{number}"
        answer = quiesce("import", str(made), "--database", name, "--cluster", cluster.addresses, timeout_s=120)
        assert answer.code == 0, f"{line}\n{answer.error}"
    assert {one.name for one in tmp_path.iterdir()} >= {"petshop.json.gz", "x.json", "schema.json", "old.json.gz"}


def shell(cluster: Cluster, line: str, where: Path) -> tuple[int, str, str]:
    """Run a line in bash. `quiesce` is the program of this project, with this cluster."""
    (where / "quiesce").write_text(
        f'#!/bin/sh\nexec {sys.executable} -m quiesce_cli "$@" --cluster {cluster.addresses}\n'
    )
    (where / "quiesce").chmod(0o755)
    paths = {**user_environment(), "PATH": f"{where}:/usr/bin:/bin", "PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        ["bash", "-o", "pipefail", "-c", line],
        cwd=where, env=paths, capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip
    return done.returncode, done.stdout, done.stderr


@pytest.mark.long
def test_export_can_be_piped_into_import(cluster: Cluster, tmp_path: Path) -> None:
    line = "quiesce export petshop - {} | quiesce import - --database {}"
    for name, option in (("packed", ""), ("plain", "--plain")):
        code, out, err = shell(cluster, line.format(option, name), tmp_path)
        assert code == 0, err
        # Only the import writes to standard output.
        assert out.startswith(f"Database `{name}` was imported: 13 records")
        assert "Export of database completed." in err
    code, _, err = shell(cluster, line.format("--include-class Dgo", "broken"), tmp_path)
    assert code != 0
    assert "standard input is truncated: unexpected end of file at byte 0" in err


@pytest.mark.long
def test_unwritable_standard_output_fails_export(cluster: Cluster, tmp_path: Path) -> None:
    code, _, err = shell(cluster, "quiesce export world - > /dev/full", tmp_path)
    assert code == FileUnusable.exit_code
    assert "the disk is full" in err.splitlines()[-1]
    # The reader ends after ten bytes.
    code, _, err = shell(cluster, "quiesce export world - | head -c 10 > /dev/null", tmp_path)
    assert code == 141
    assert not re.search("Traceback|Error|Exception|quiesce: ", err)
    # `script` gives the command a terminal.
    code, out, err = shell(cluster, "script -qec 'quiesce export petshop -' /dev/null", tmp_path)
    assert "Refusing to write compressed data to a terminal" in out + err


def test_export_targets_older_engine_version(cluster: Cluster, tmp_path: Path) -> None:
    version = ("--orientdb-version", "2.2", "--cluster", cluster.addresses)
    answer = quiesce("export", "world", str(tmp_path / "w"), *version, timeout_s=120)
    assert answer.code == 0, answer.error
    assert "- Exporting cluster 'country' (records=126) -> ..........OK" in answer.error.splitlines()
    # OrientDB 2.2 assigns record cluster ids 4 to 6 differently. The record count stays the same.
    there = survey_export(tmp_path / "w.json.gz")
    assert there.records == 8_136
    moved = {one.id for one in there.clusters if one.name == "orole"}
    assert moved == {4}


def test_unknown_class_or_section_is_rejected(cluster: Cluster, tmp_path: Path) -> None:
    for error, options in ((UnknownClass, ["--include-class", "Dgo"]), (InvalidOption, ["--only", "record"])):
        answer = quiesce("export", "petshop", str(tmp_path / "x"), *options, "--cluster", cluster.addresses)
        assert answer.failure is error
    assert list(tmp_path.iterdir()) == []
