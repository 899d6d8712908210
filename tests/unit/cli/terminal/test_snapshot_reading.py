"""`quiesce console --snapshot` and `quiesce snapshots diff` on a repository, without any cluster."""

import shutil
from pathlib import Path

import pytest

from quiesce.errors import ExitCode, RepositoryUnusable, SnapshotDeleted
from quiesce.sql.parsing.parser import parse_statement
from quiesce_cli.terminal.console.session import SnapshotSession
from quiesce_cli.terminal.main import run
from quiesce_cli.terminal.source.point import Source
from quiesce_core.repository import open_repository, removal
from quiesce_core.repository.removal import read_pin_reasons
from tests.support.nodes.entries import alter, create, delete, new_class, update, write
from tests.support.nodes.restored import back_up, new_replica
from tests.support.repository.points import fill_replica
from tests.support.tools.output import run_json


@pytest.fixture(scope="module")
def repository(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Between s1 and s2, Rome was changed, Oslo deleted, Bern written again, and Lima created."""
    directory: Path = tmp_path_factory.mktemp("snapshots")
    opened = open_repository(directory / "repository", create=True)
    replica = new_replica(directory / "node")
    cities = [{"name": name, "size": 1} for name in ("Rome", "Oslo", "Bern")]
    fill_replica(replica, {"shop": {"City": cities}, "blog": {"Post": [{"title": "Hello"}]}})
    back_up(replica, opened, "s1")
    operations = (
        update(6, 0, b'{"@class":"City","name":"Rome","size":"\\u001b[2J"}'),
        delete(6, 1),
        update(6, 2, b'{"@class":"City","size":1,"name":"Bern"}'),
        create("City", name="Lima"),
    )
    replica.apply_ok(write(*operations, database="shop"))
    replica.apply_ok(alter(new_class("Street"), database="shop"))
    back_up(replica, opened, "s2")
    replica.state.close()
    return opened.location


def test_console_queries_each_database_of_one_snapshot(repository: str, capsys: pytest.CaptureFixture[str]) -> None:
    script = "LET $c = SELECT FROM City WHERE name = 'Oslo'; SELECT name FROM $c; LIST DATABASES; LIST CLASSES;"
    arguments = (
        "--repository",
        repository,
        "--database",
        "shop",
        "-c",
        script,
        "-c",
        "CONNECT blog; BROWSE CLASS Post",
    )
    code, lines = run_json(capsys, "console", "--snapshot", "s1", *arguments)
    assert code == 0, lines
    assert [line["fields"] for line in lines if line["type"] == "row"] == [{"name": "Oslo"}, {"title": "Hello"}]
    assert ["blog", "shop"] in [line.get("databases") for line in lines]


@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        ("DELETE FROM City", "SNAPSHOT_READ_ONLY"),
        ("SELECT FROM City; DROP CLASS City", "SNAPSHOT_READ_ONLY"),
        ("BEGIN; INSERT INTO City SET a = 1; ROLLBACK", "SNAPSHOT_READ_ONLY"),
        ("DROP DATABASE remote:127.0.0.1:1/shop", "SNAPSHOT_READ_ONLY"),
        ("CREATE DATABASE new", "SNAPSHOT_READ_ONLY"),
        ("IMPORT DATABASE file", "SNAPSHOT_READ_ONLY"),
        ("RESTORE DATABASE file", "SNAPSHOT_READ_ONLY"),
        ("EXPORT DATABASE file", "STATEMENT_NOT_SUPPORTED"),
        ("CHECK DATABASE", "STATEMENT_NOT_SUPPORTED"),
        ("CONNECT remote:127.0.0.1:1/shop", "STATEMENT_NOT_SUPPORTED"),
        ("CONNECT missing", "DATABASE_NOT_IN_SNAPSHOT"),
        ("DISCONNECT; SELECT FROM City", "NO_DATABASE_CHOSEN"),
    ],
)
def test_console_refuses_before_it_asks_or_runs_anything(
    repository: str, capsys: pytest.CaptureFixture[str], statement: str, reason: str
) -> None:
    arguments = ("--snapshot", "latest", "--repository", repository, "--database", "shop", "-c", statement)
    _, lines = run_json(capsys, "console", *arguments)
    assert lines[-1]["reason"] == reason
    assert not [line for line in lines if line["type"] == "row"]


def test_console_pins_its_snapshot_while_it_is_open(repository: str) -> None:
    session = SnapshotSession(Source(repository), "shop")
    session.use_database("blog")
    assert list(read_pin_reasons(open_repository(repository), 0)) == ["s2"]
    session.close()
    assert not read_pin_reasons(open_repository(repository), 0)


def test_console_without_a_pin_names_the_deletion_of_its_snapshot(
    repository: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse_pin(*_: object, **__: object) -> None:
        raise RepositoryUnusable(repository="copy", detail="it is read-only")

    monkeypatch.setattr(removal, "pin_snapshot", refuse_pin)
    copy = shutil.copytree(repository, tmp_path / "copy")
    session = SnapshotSession(Source(str(copy), snapshot="s1"), "shop")
    for name in ("snapshots", "packs"):
        shutil.rmtree(copy / name)
    with pytest.raises(SnapshotDeleted):
        session.script.execute(parse_statement("SELECT FROM City"))
    session.close()


def test_diff_shows_counts_schema_records_and_fields(repository: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert (
        run(["snapshots", "diff", "s1", "latest", "--repository", repository, "--database", "shop", "--fields"]) == 11
    )
    assert capsys.readouterr().out.splitlines() == [
        "~ #6:0 City",
        "    size: 1 -> \\u001b[2J",
        "- #6:1 City",
        "    name: Oslo",
        "    size: 1",
        "+ #6:3 City",
        "    name: Lima",
        "+ class Street",
        "CLASS  BEFORE  AFTER  ADDED  REMOVED  CHANGED",
        "City        3      3      1        1        1",
        "Records: 1 added, 1 removed, 1 changed, 1 unchanged. Schema: 1 change.",
    ]


def test_diff_streams_json_and_its_exit_code_says_whether_anything_differs(
    repository: str, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = ("snapshots", "diff", "s1", "s2", "--repository", repository, "--records", "--database")
    code, lines = run_json(capsys, *arguments, "shop")
    assert code == ExitCode.DIFFERENT
    assert [(line["change"], line["rid"]) for line in lines if line["type"] == "record"] == [
        ("changed", "#6:0"),
        ("removed", "#6:1"),
        ("added", "#6:3"),
    ]
    code, lines = run_json(capsys, *arguments, "blog")
    assert (code, lines[-1]["equal"], lines[-1]["unchanged"], lines[-1]["after"]["snapshot"]) == (0, True, 1, "s2")
