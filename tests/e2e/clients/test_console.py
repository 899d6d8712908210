"""The console against a real cluster: statements, scripts, wrong input, exit codes, Ctrl-C, and the prompt."""

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.paths import ROOT
from quiesce import RID, create, errors
from quiesce.errors import (
    CheckFailed,
    ConfirmationRequired,
    DatabaseNotEmpty,
    InvalidOption,
    InvalidTransaction,
    NoDatabaseChosen,
    NotAnExport,
    QuiesceError,
    UnreadableScript,
)
from quiesce_core.orientdb import ExportReader
from tests.support.e2e.console_scripts import console, run, to_console
from tests.support.e2e.people import make_database
from tests.support.terminal import PseudoTerminal

CLASSES = "CREATE CLASS Person EXTENDS V; CREATE PROPERTY Person.name STRING; CREATE CLASS Knows EXTENDS E;"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as running, running.client() as client:
        make_database(client, 2_000)
        yield running


def command(cluster: Cluster, *arguments: str) -> list[str]:
    return [sys.executable, "-m", "quiesce_cli", *to_console(cluster, *arguments)]


def rows(cluster: Cluster, statement: str, database: str) -> list[dict[str, object]]:
    """Return the rows of a query, as programs get them."""
    lines = map(json.loads, run(cluster, "--database", database, "--output", "json", "-c", statement).splitlines())
    return [line["fields"] for line in lines if line["type"] == "row"]


@pytest.mark.long
def test_script_runs_to_completion(cluster: Cluster, tmp_path: Path) -> None:
    script = tmp_path / "graph.sql"
    script.write_text(
        f"-- comments, lines and semicolons\nCREATE DATABASE graph\n{CLASSES}\n"
        "CREATE INDEX Person.name UNIQUE\n"
        "INSERT INTO Person (name)\n  VALUES ('Ada'), ('Bob'), ('Cleo; the \"third\"')\n"
        "CREATE EDGE Knows\n  FROM (SELECT FROM Person WHERE name = 'Ada')\n"
        "  TO (SELECT FROM Person WHERE name = 'Bob')\n"
        "UPDATE Person SET seen = true WHERE in('Knows').size() > 0;\n"
        "UPDATE Person SET seen = true UPSERT\n  RETURN AFTER name.toUpperCase()\n  WHERE name = 'Bob'\n"
    )
    output = run(cluster, str(script))
    assert "|BOB" in output
    assert "Created edge 'Knows#7:0{out:#6:0,in:#6:1} v1'" in output
    assert rows(cluster, "SELECT name, out().name AS knows, seen FROM Person ORDER BY name", "graph") == [
        {"name": "Ada", "knows": ["Bob"], "seen": None},
        {"name": "Bob", "knows": [], "seen": True},
        {"name": 'Cleo; the "third"', "knows": [], "seen": None},
    ]
    for script_text in ("LIST CLASSES\nINFO CLASS Person", "INFO", "LIST DATABASES; LIST INDEXES\nLIST CLUSTERS"):
        assert "Person" in run(cluster, "--database", "graph", script=script_text)
    assert "is consistent: 4 records, 4 links" in run(cluster, "--database", "graph", "-c", "CHECK DATABASE")
    assert "+ FETCH FROM INDEX Person.name" in run(
        cluster, "--database", "graph", "-c", "EXPLAIN SELECT FROM Person WHERE name = 'Ada'"
    )
    run(cluster, "--database", "graph", "-c", "DELETE VERTEX Person WHERE name = 'Bob'")
    assert rows(cluster, "SELECT out_Knows FROM Person WHERE name = 'Ada'", "graph") == [{"out_Knows": []}]
    run(cluster, "-c", "DROP DATABASE graph")


@pytest.mark.long
def test_edges_can_be_created_concurrently(cluster: Cluster) -> None:
    run(cluster, "-c", f"CREATE DATABASE rush; {CLASSES} INSERT INTO Person (name) VALUES ('hub'), ('a'), ('b'), ('c')")
    with cluster.client() as client, ThreadPoolExecutor(3) as pool:

        def edges(name: str) -> int:
            command = (
                "CREATE EDGE Knows FROM (SELECT FROM Person WHERE name = 'hub')"
                " TO (SELECT FROM Person WHERE name = :name)"
            )
            return sum(client.database("rush").command(command, {"name": name}).count for _ in range(3))

        assert list(pool.map(edges, "abc")) == [3, 3, 3]
    assert rows(cluster, "SELECT out().size() AS n, out_Knows.size() AS m FROM Person WHERE name = 'hub'", "rush") == [
        {"n": 9, "m": 9}
    ]
    assert rows(cluster, "SELECT count(*) AS n FROM Knows", "rush") == [{"n": 9}]
    assert "is consistent: 13 records, 36 links" in run(cluster, "--database", "rush", "-c", "CHECK DATABASE")
    run(cluster, "-c", "DROP DATABASE rush")


@pytest.mark.long
def test_new_properties_are_checked_against_stored_values(cluster: Cluster) -> None:
    run(cluster, "-c", "CREATE DATABASE types; CREATE CLASS Item; INSERT INTO Item SET price = 19.99")
    refused = console(cluster, "--database", "types", "-c", "CREATE PROPERTY Item.price INTEGER")
    assert refused.code == 4
    assert "does not fit 1 stored record (#6:0)" in refused.error
    output = run(cluster, "--database", "types", "-c", "CREATE PROPERTY Item.price DOUBLE (MAX 5)")
    assert "Warning: Property Item.price is violated by 1 stored record (#6:0)" in output
    output = run(cluster, "--database", "types", "--output", "json", "-c", "ALTER PROPERTY Item.price MAX 4")
    assert json.loads(output.splitlines()[-1])["violations"][0]["first_ids"] == ["#6:0"]
    run(cluster, "--database", "types", "-c", "ALTER PROPERTY Item.price TYPE INTEGER UNSAFE")
    run(cluster, "-c", "DROP DATABASE types")


def test_a_transaction_of_the_console_is_applied_completely_or_not_at_all(cluster: Cluster) -> None:
    pair = (
        "BEGIN\nLET a = CREATE VERTEX Person SET name = 'Ada'\nLET b = CREATE VERTEX Person SET name = 'Bob'\n"
        "CREATE EDGE Knows FROM $a TO $b\nSELECT out().name AS friends FROM $a\n"
    )
    printed = run(cluster, "-c", f"CREATE DATABASE pair; {CLASSES} {pair} ROLLBACK; {pair} COMMIT; CHECK DATABASE")
    assert printed.count("[Bob]") == 2
    assert "is consistent: 3 records" in printed
    for ending in ("", "USE people; COMMIT"):
        answer = console(cluster, "--database", "pair", "-c", pair + ending)
        assert answer.code == InvalidTransaction.exit_code, answer.error
    assert rows(cluster, "SELECT count(*) AS n FROM Person", "pair") == [{"n": 2}]
    run(cluster, "-c", "DROP DATABASE pair")


def test_check_reports_inconsistencies(cluster: Cluster) -> None:
    run(
        cluster, "-c", f"CREATE DATABASE bad; {CLASSES} INSERT INTO Person (name) VALUES ('a'), ('b');"
        "CREATE EDGE Knows FROM #6:0 TO #6:1; DELETE FROM #6:1 UNSAFE",
    )  # fmt: skip
    with cluster.client() as client:
        client.database("bad").write([create({"out": RID(6, 0)}, class_name="Knows", unsafe=True)])
    answer = console(cluster, "--database", "bad", "-c", "CHECK DATABASE")
    assert answer.failure is CheckFailed
    for problem in (
        "#7:0: `in` points to #6:1, which does not exist",
        "#7:1: vertex #6:0 does not link back to this edge",
        "#7:1: the edge of class `Knows` has no `in` link",
        "problems found: 3",
    ):
        assert problem in answer.error
    run(cluster, "-c", "DROP DATABASE bad")


@pytest.mark.long
def test_export_and_import_round_trip(cluster: Cluster, tmp_path: Path) -> None:
    target = tmp_path / "people.json.gz"
    run(cluster, "--database", "people", "-c", f"EXPORT DATABASE {target}")
    with ExportReader(target) as reader:
        assert reader is not None
    answer = console(cluster, "--database", "people", "-c", f"IMPORT DATABASE {target}")
    assert (answer.failure, "already contains records" in answer.error) == (DatabaseNotEmpty, True)
    run(cluster, "-c", f"CREATE DATABASE copy; IMPORT DATABASE {target}")
    assert rows(cluster, "SELECT count(*) AS n FROM Person", "copy") == [{"n": 2000}]
    # Merge a second copy, using OrientDB's option syntax. Its records get new ids.
    again = f"DROP INDEX Person.number; IMPORT DATABASE {target} -merge=true -includeIndexDefinitions=false"
    run(cluster, "--database", "copy", "-c", again)
    assert rows(cluster, "SELECT count(*) AS n FROM Person", "copy") == [{"n": 4000}]
    answer = console(cluster, "--database", "copy", "-c", f"IMPORT DATABASE {target} -marge=true")
    assert (answer.failure, "-marge=true" in answer.error) == (InvalidOption, True)
    # An import that fails leaves the database as it was.
    target.write_text("nothing")
    answer = console(cluster, "-c", f"CREATE DATABASE again; CREATE CLASS Mine; IMPORT DATABASE {target}")
    assert answer.failure is NotAnExport
    run(cluster, "-c", "USE again; INFO CLASS Mine; DROP DATABASE; DROP DATABASE copy")


def test_backup_runs_from_console(cluster: Cluster) -> None:
    answer = console(cluster, "--database", "people", "-c", "BACKUP DATABASE")
    assert answer.code == 0, answer.error
    assert "Retention" in answer.output


@pytest.mark.parametrize(
    ("statement", "error", "words"),
    [
        ("SELECT FORM Person", errors.InvalidStatement, "line 1, column 13: found `Person`"),
        (
            "SELECT name\n  FROM Person WHERE a ==",
            errors.InvalidStatement,
            "line 2, column 25: found `<end of statement>`",
        ),
        ("MATCH {as: a} RETURN a", errors.StatementNotSupported, "MATCH is not supported"),
        ("SELECT FROM (MATCH {as: a} RETURN a)", errors.StatementNotSupported, "MATCH is not supported"),
        ("SELECT shortestPath(1) FROM V", errors.StatementNotSupported, "shortestPath()"),
        ("RESTORE DATABASE", errors.InvalidRequest, "requires a file name"),
        ("SELECT FROM Ghost", errors.UnknownClass, "Ghost"),
        ("USE atlantis", errors.UnknownDatabase, "atlantis"),
        ("SELECT 1 / 0", errors.UnfitValue, "1 / 0"),
        ("LOAD RECORD #9:9999", errors.UnknownRecord, "#9:9999"),
        ("INSERT INTO Person SET number = 1", errors.DuplicateKey, "Person.number"),
        ("ALTER CLASS Person NAME Human", errors.StatementNotSupported, "ALTER CLASS NAME"),
        ("DROP DATABASE people2", errors.UnknownDatabase, "people2"),
        ("HELP frobnicate", errors.InvalidRequest, "FROBNICATE"),
    ],
)
def test_invalid_statements_report_errors(
    cluster: Cluster, statement: str, error: type[QuiesceError], words: str
) -> None:
    answer = console(cluster, "--database", "people", "-c", f"{statement}; CREATE CLASS Never")
    assert answer.failure is error, answer.error
    assert words in answer.error
    # The script stops at the first failed statement.
    with cluster.client() as client:
        assert "Never" not in [definition.name for definition in client.raw.get_definition("people").classes]


def test_unreadable_script_is_rejected(cluster: Cluster, tmp_path: Path) -> None:
    assert console(cluster, str(tmp_path / "none.sql")).failure is UnreadableScript
    (tmp_path / "latin.sql").write_bytes(b"SELECT '\xe4'")
    answer = console(cluster, str(tmp_path / "latin.sql"))
    assert (answer.failure, "byte 8" in answer.error) == (UnreadableScript, True)
    answer = console(cluster, script="SELECT FROM Person")
    assert answer.failure is NoDatabaseChosen


def test_a_destructive_script_without_yes_does_nothing_at_all(cluster: Cluster) -> None:
    answer = quiesce(
        *to_console(cluster, "--database", "people"), script="CREATE CLASS Never\nDROP CLASS Person UNSAFE"
    )
    assert answer.code == ConfirmationRequired.exit_code
    assert "Line 2 destroys data" in answer.error
    assert "Never" not in run(cluster, "--database", "people", "-c", "LIST CLASSES")


def test_connect_goes_to_the_address_that_it_names(cluster: Cluster) -> None:
    one, *others = cluster.addresses.split(",")
    script = f"CONNECT remote:{one};{others[0]}/people admin admin; SELECT count(*) AS n FROM Person; BACKUP DATABASE"
    nowhere = ("--cluster", "127.0.0.1:1", "--coordinator", cluster.coordinator_address)
    done = quiesce("console", *nowhere, "-c", script, timeout_s=120)
    assert done.code == 0, done.error
    assert f"Current database is: people (cluster {one})" in done.output
    assert "only: people" in done.output
    assert "to log in, run `quiesce users login`" in done.error


def test_syntax_error_names_its_position_in_script(cluster: Cluster) -> None:
    script = "LIST DATABASES;\n\n  /* a\n comment */ SELECT 1 AS x; SELECT FROM\n V WHERE (a = ;\n"
    answer = console(cluster, "--database", "people", script=script)
    assert answer.failure is errors.InvalidStatement
    assert "line 5, column 14" in answer.error


def test_ctrl_c_cancels_statement_and_reports_its_effect(cluster: Cluster) -> None:
    # Enough statements that the script is still running when the signal arrives.
    statements = "; ".join(["UPDATE Person SET seen = true"] * 200)
    process = subprocess.Popen(
        command(cluster, "--database", "people", "--yes", "-c", statements), cwd=ROOT, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True,
    )  # fmt: skip
    assert process.stdout
    # Wait until the first statement has finished.
    assert "Updated record(s) '2000'" in process.stdout.readline()
    process.send_signal(signal.SIGINT)
    _, said = process.communicate(timeout=60)
    assert "Traceback" not in said
    assert process.returncode == 130, said
    # There is nothing to report if the signal arrived before the statement's first write.
    assert not said.strip() or re.search(r"records changed: \d+", said)


def test_interactive_prompt_runs_statements(cluster: Cluster, tmp_path: Path) -> None:
    """Type statements as a person does, one of them over two lines, one of them wrong."""
    environment = {**os.environ, "TERM": "xterm", "XDG_STATE_HOME": str(tmp_path)}
    with closing(PseudoTerminal(command(cluster, "--database", "people"), environment)) as terminal:

        def enter(statement: str, expected: str) -> None:
            terminal.expect("db=people")
            terminal.type(f"{statement}\r")
            terminal.expect(expected)

        enter("SELECT count(*) AS many\rFROM Person WHERE\rnumber < 7", "1 item(s) found")
        enter("SELEKT 1", "found `SELEKT`")
        for answer, outcome in (("n\r", "Nothing was changed"), ("y\r", "Delete record(s) '2000'")):
            enter("DELETE FROM Person", "deletes 2,000 records of class `Person`")
            terminal.expect("[y/N]")
            terminal.type(answer)
            terminal.expect(outcome)
        enter("EXIT", "\n")
        assert terminal.process.wait(60) == 0
    history = tmp_path / "quiesce" / "console_history"
    assert "SELECT count(*) AS many" in history.read_text()
    assert history.stat().st_mode & 0o077 == 0
