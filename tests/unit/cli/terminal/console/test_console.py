"""CONNECT, CREATE DATABASE and DROP DATABASE: which cluster and database they are about, and what has no effect."""

import io
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.errors import (
    ConfirmationRequired,
    InvalidRequest,
    InvalidStatement,
    NoLeader,
    StatementNotSupported,
    UnknownDatabase,
)
from quiesce.records import RID, Document, Float, LinkBag, Long
from quiesce.sql.parsing.console_statements import Connect, CreateDatabase, DatabaseAddress, DropDatabase
from quiesce.sql.parsing.parser import ScriptStatement, parse_statement, split_script
from quiesce.sql.rows import ComputedRow, RecordRow
from quiesce.v1.databases_pb2 import Database
from quiesce_cli.terminal.console import session as sessions
from quiesce_cli.terminal.console.confirmation import is_destructive
from quiesce_cli.terminal.console.display import (
    format_record,
    format_record_json,
    format_result_table,
    format_table,
    row_to_json,
)
from quiesce_cli.terminal.console.interpreter import Interpreter
from quiesce_cli.terminal.console.prompt import find_next_keywords, is_input_complete, open_history
from quiesce_cli.terminal.console.session import ConsoleSession
from quiesce_cli.terminal.output import Output
from quiesce_core.records.display import format_cell


@pytest.mark.parametrize(
    ("text", "name", "cluster"),
    [
        ("CONNECT shop", "shop", ""),
        ("USE DATABASE shop", "shop", ""),
        ("CONNECT remote:db1/shop", "shop", "db1:7101"),
        ("connect REMOTE:db1:7201/shop/", "shop", "db1:7201"),
        ("CONNECT remote:db1;db2:7201/shop", "shop", "db1:7101,db2:7201"),
        ("CONNECT remote:[::1];[::1]:7201/shop", "shop", "[::1]:7101,[::1]:7201"),
        ("CONNECT 'remote:db1/shop'", "shop", "db1:7101"),
        ("CONNECT ENV remote:db1 root pw", "", "db1:7101"),
        ("CREATE DATABASE `shop`", "shop", ""),
        ("CREATE DATABASE remote:db1/shop", "shop", "db1:7101"),
        ("DROP DATABASE shop", "shop", ""),
        ("DROP DATABASE remote:db1/shop", "shop", "db1:7101"),
    ],
)
def test_database_address_is_parsed(text: str, name: str, cluster: str) -> None:
    [piece] = split_script(text)
    statement = parse_statement(piece.text)
    assert isinstance(statement, Connect | CreateDatabase | DropDatabase)
    assert statement.database is not None
    assert (statement.database.name, statement.database.cluster) == (name, cluster)


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("CONNECT shop", 0),
        ("CONNECT remote:db1/shop admin", 1),
        ("CONNECT remote:db1/shop admin 'a b'", 1),
        ("DROP DATABASE remote:db1/shop root pw", 1),
        ("CREATE DATABASE remote:db1/shop root pw plocal graph", 3),
        ("CREATE DATABASE shop memory", 1),
        ("CREATE DATABASE plocal:/data/shop admin admin", 2),
        ("CREATE DATABASE memory:shop", 1),
    ],
)
def test_ignored_options_are_reported(text: str, count: int) -> None:
    statement: Any = parse_statement(text)
    assert statement.database.name == "shop"
    assert len(statement.database.ignored_parts) == count
    assert "pw" not in str(statement.database.ignored_parts)


@pytest.mark.parametrize(
    "text",
    [
        "CONNECT plocal:/data/shop",
        "CONNECT memory:shop",
        "DROP DATABASE plocal:/data/shop",
        "CREATE DATABASE shop -restore=/tmp/x.zip",
        "CREATE DATABASE shop plocal USERS (admin IDENTIFIED BY 'x' ROLE admin)",
        "CREATE DATABASE shop IF NOT EXISTS",
        "DROP DATABASE shop IF EXISTS",
    ],
)
def test_unsupported_options_are_refused(text: str) -> None:
    with pytest.raises(StatementNotSupported):
        parse_statement(text)


@pytest.mark.parametrize(
    "text",
    [
        "CONNECT remote:db1",
        "CONNECT remote:/shop",
        "CONNECT remote:db1/a/b",
        "CONNECT remote:db1/shop?x=1",
        "CONNECT http://db1/shop",
        "CONNECT ENV remote:db1/shop root pw",
        "CONNECT shop admin pw more",
        "CREATE DATABASE shop admin pw plokal",
        "DROP DATABASE shop admin pw plocal",
    ],
)
def test_invalid_syntax_is_refused(text: str) -> None:
    with pytest.raises(InvalidStatement):
        parse_statement(text)


class FakeClient:
    """A client of one of two clusters, each with a database `shop`."""

    clusters: dict[str, set[str]]

    def __init__(self, cluster: str, **_options: object) -> None:
        self.cluster_id = cluster
        self._databases = self.clusters[cluster]
        self.closed = False

    def __enter__(self) -> FakeClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.closed = True

    @property
    def raw(self) -> FakeClient:
        return self

    def get_definition(self, name: str) -> Database:
        if name not in self._databases:
            raise UnknownDatabase(database=name)
        return Database(name=name)

    def create_database(self, name: str) -> Database:
        self._databases.add(name)
        return Database(name=name)

    def drop_database(self, name: str) -> None:
        self.get_definition(name)
        self._databases.remove(name)

    def list_databases(self) -> list[Database]:
        return [Database(name=name) for name in self._databases]


class Console:
    def __init__(self) -> None:
        self.session = ConsoleSession(FakeClient("here:1"), "here:1", "")
        self.out = io.StringIO()
        self.err = io.StringIO()
        self.output = Output(out=self.out, err=self.err)
        self.output.confirmed = True
        self._interpreter = Interpreter(self.session, self.output)

    def run(self, script: str) -> None:
        for piece in split_script(script):
            self._interpreter.run(parse_statement(piece.text))


@pytest.fixture
def console(monkeypatch: pytest.MonkeyPatch) -> Console:
    FakeClient.clusters = {"here:1": {"shop"}, "there:2": {"shop"}}
    monkeypatch.setattr(sessions, "Client", FakeClient)
    monkeypatch.setattr("quiesce_cli.terminal.console.interpreter.Client", FakeClient)
    monkeypatch.setattr("quiesce_cli.terminal.console.confirmation.Client", FakeClient)
    return Console()


def test_connect_switches_session_to_named_cluster(console: Console) -> None:
    before = console.session.client
    console.run("USE shop; CONNECT remote:there:2/shop admin secret; DROP DATABASE")
    assert FakeClient.clusters == {"here:1": {"shop"}, "there:2": set()}
    assert (console.session.cluster, console.session.database) == ("there:2", None)
    assert before.closed
    assert "Current database is: shop (cluster there:2)" in console.out.getvalue()
    assert "to log in, run `quiesce users login`" in console.err.getvalue()
    assert "secret" not in console.err.getvalue() + console.out.getvalue()


def test_a_connect_that_fails_changes_nothing(console: Console) -> None:
    console.run("USE shop")
    with pytest.raises(UnknownDatabase):
        console.run("CONNECT remote:there:2/nothing")
    assert (console.session.cluster, console.session.database) == ("here:1", "shop")
    assert not console.session.client.closed


def test_drop_on_another_cluster_keeps_session(console: Console) -> None:
    console.run("USE shop; DROP DATABASE remote:there:2/shop root pw")
    assert FakeClient.clusters == {"here:1": {"shop"}, "there:2": set()}
    assert (console.session.cluster, console.session.database) == ("here:1", "shop")
    console.run("DROP DATABASE remote:here:1/shop")
    assert console.session.database is None


def test_a_drop_that_cannot_tell_the_clusters_apart_drops_nothing(
    console: Console, monkeypatch: pytest.MonkeyPatch
) -> None:
    console.run("USE shop")

    def gone(_: str) -> Database:
        raise NoLeader

    monkeypatch.setattr(console.session.client, "get_definition", gone)
    with pytest.raises(NoLeader):
        console.run("DROP DATABASE remote:there:2/shop")
    assert FakeClient.clusters == {"here:1": {"shop"}, "there:2": {"shop"}}


def test_create_database_uses_named_cluster_and_opens_database(console: Console) -> None:
    console.run("CREATE DATABASE remote:there:2/crm root pw plocal; DROP DATABASE")
    console.run("CONNECT ENV remote:here:1; CREATE DATABASE crm")
    assert FakeClient.clusters == {"here:1": {"shop", "crm"}, "there:2": {"shop"}}


@pytest.mark.parametrize(
    "statement",
    [
        "CHECK DATABASE now",
        "BACKUP DATABASE x.zip -encrypt=1",
        "BACKUP DATABASE x.zip more",
        "EXPORT RECORD json indent:2",
        "EXPORT SCHEMA x -excludeAll",
        "CREATE INDEX City.name UNIQUE STRING",
    ],
)
def test_extra_words_of_other_commands_are_refused(console: Console, statement: str) -> None:
    console.run("USE shop")
    with pytest.raises((InvalidRequest, StatementNotSupported)):
        console.run(statement)


@pytest.mark.parametrize(
    ("statement", "destructive"),
    [
        ("DROP DATABASE", True),
        ("DROP CLASS City IF EXISTS", True),
        ("DROP PROPERTY City.name", True),
        ("DROP INDEX City.name", True),
        ("DROP CLUSTER city", True),
        ("TRUNCATE CLASS City", True),
        ("TRUNCATE RECORD #6:0", False),
        ("DELETE FROM City", True),
        ("DELETE VERTEX City LIMIT 10", True),
        ("DELETE FROM City WHERE name = 'Rome'", False),
        ("DELETE FROM #6:0", False),
        ("DELETE FROM (SELECT FROM City)", True),
        ("DELETE FROM (SELECT FROM City WHERE name = 'Rome')", False),
        ("DELETE EDGE FROM #6:0 TO #6:1", False),
        ("UPDATE City SET name = 'Rome'", True),
        ("UPDATE City SET name = 'Rome' WHERE name = 'Roma'", False),
        ("UPDATE #6:0 SET name = 'Rome'", False),
        ("SELECT FROM City", False),
        ("CREATE CLASS City", False),
    ],
)
def test_destructive_statements_are_detected(statement: str, destructive: bool) -> None:
    assert is_destructive(parse_statement(statement)) is destructive


def test_a_statement_that_is_not_confirmed_does_nothing(console: Console) -> None:
    console.output.confirmed = False
    with pytest.raises(ConfirmationRequired, match="deletes database `shop` with 0 records"):
        console.run("USE shop; DROP DATABASE")
    with pytest.raises(ConfirmationRequired, match="there:2"):
        console.run("DROP DATABASE remote:there:2/shop")
    assert FakeClient.clusters == {"here:1": {"shop"}, "there:2": {"shop"}}


def test_names_are_parsed_verbatim() -> None:
    assert parse_statement("USE `my shop`") == Connect(DatabaseAddress("my shop"))


def split_statement_texts(script: str) -> list[str]:
    return [piece.text for piece in split_script(script)]


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("", []),
        (" ;; \n ; ", []),
        ("LIST CLASSES", ["LIST CLASSES"]),
        ("LIST CLASSES; INFO;", ["LIST CLASSES", "INFO"]),
        ("LIST CLASSES\nINFO\n", ["LIST CLASSES", "INFO"]),
        ("SELECT\nFROM x\nWHERE a = 1\nSELECT FROM y", ["SELECT\nFROM x\nWHERE a = 1", "SELECT FROM y"]),
        # A statement continues in the next line if it is incomplete, or if that line does not begin a statement.
        ("UPDATE x\nSET a = 1\nLIMIT 2\nINFO", ["UPDATE x\nSET a = 1\nLIMIT 2", "INFO"]),
        ("CREATE EDGE E FROM #1:2 TO (\nSELECT FROM x\n)", ["CREATE EDGE E FROM #1:2 TO (\nSELECT FROM x\n)"]),
        ("SELECT 'a;\nSELECT b'; INFO", ["SELECT 'a;\nSELECT b'", "INFO"]),
        ('SELECT "it\'s; \\"" AS `a;b`', ['SELECT "it\'s; \\"" AS `a;b`']),
        ("-- one; two\n# three; 'four\n// five\nINFO -- six", ["INFO"]),
        ("/* ; \n ; */ INFO /* 'open", ["INFO"]),
        ("#12:3", ["#12:3"]),
        ("IMPORT DATABASE /a/b.gz -x=1\nINFO", ["IMPORT DATABASE /a/b.gz -x=1", "INFO"]),
        ("SELEKT 1\nINFO", ["SELEKT 1", "INFO"]),
    ],
)
def test_script_is_split_into_statements(script: str, expected: list[str]) -> None:
    assert split_statement_texts(script) == expected


def test_statement_start_position_is_tracked() -> None:
    found = list(split_script("INFO; LIST CLASSES\n\n  -- x\n  SELECT 1\n;  INFO"))
    assert found == [
        ScriptStatement("INFO", 1, 1),
        ScriptStatement("LIST CLASSES", 1, 7),
        ScriptStatement("SELECT 1", 5 - 1, 3),
        ScriptStatement("INFO", 5, 4),
    ]


@pytest.mark.extended
@given(st.text(alphabet="aS;'\"`\\\n-/*# #", max_size=40))
def test_splitting_preserves_script_text(script: str) -> None:
    found = list(split_script(script))
    for piece in found:
        line = script.split("\n")[piece.line - 1]
        # The reported position points to the statement's first character.
        assert line[piece.column - 1 :].startswith(piece.text.split("\n")[0][:1])
    assert len("".join(piece.text for piece in found)) <= len(script)


@pytest.mark.parametrize(
    ("text", "finished"),
    [
        ("", True),
        ("SELECT 1", True),
        ("SELECT", False),
        ("SELECT FROM", False),
        ("SELECT FROM;", True),
        ("INSERT INTO x", False),
        ("SELECT 'abc", False),
        ("SELECT (1", False),
        ("SELEKT", True),
        ("INFO; UPDATE x", False),
    ],
)
def test_enter_submits_only_complete_input(text: str, finished: bool) -> None:
    assert is_input_complete(text) is finished


def test_completion_finds_next_keywords() -> None:
    words, names = find_next_keywords("")
    assert {"SELECT", "CREATE", "LIST", "EXIT"} <= set(words)
    assert not names
    assert find_next_keywords("CREATE ")[0] == ["CLASS", "CLUSTER", "DATABASE", "EDGE", "INDEX", "PROPERTY", "VERTEX"]
    words, names = find_next_keywords("SELECT FROM ")
    assert names
    words, _ = find_next_keywords("SELECT FROM x WHERE a ")
    assert {"LIKE", "CONTAINS", "BETWEEN", "IN", "IS"} <= set(words)
    assert "DATABASES" in find_next_keywords("LIST ")[0]
    assert find_next_keywords("SELEKT ") == ([], False)


def test_table_is_formatted() -> None:
    rows = [["0", "Ada", "7"], ["1", "a\nb\x1b", "12345"]]
    drawn = format_table(["#", "NAME", ">COUNT"], rows, width=80, footer=["", "TOTAL", "9"])
    # Characters that would move the cursor are replaced.
    assert drawn.splitlines() == [
        "+----+----------+-----+",
        "|#   |NAME      |COUNT|",
        "+----+----------+-----+",
        "|0   |Ada       |    7|",
        r"|1   |a\nb\u001b|12345|",
        "+----+----------+-----+",
        "|    |TOTAL     |    9|",
        "+----+----------+-----+",
    ]


def test_wide_columns_are_cut() -> None:
    drawn = format_table(["#", "TEXT", "OTHER"], [["0", "x" * 500, "y" * 30]], width=60)
    assert {len(line) for line in drawn.splitlines()} <= set(range(50, 61))
    assert "..." in drawn
    # If no column can be truncated further, the line exceeds the requested width.
    assert len(format_table([str(n) for n in range(30)], [["1"] * 30], width=40).splitlines()[0]) == 30 * 5 + 1


def test_result_table_columns() -> None:
    record = RecordRow(RID(12, 3), 4, Document({"@class": "Person", "name": "Ada", "age": 36}))
    lines = format_result_table([record, ComputedRow({"name": "Bob", "extra": True})], 20, width=100).splitlines()
    assert lines[1] == "|#   |@RID |@CLASS|name|age |extra|"
    assert lines[3] == "|20  |#12:3|Person|Ada |36  |     |"
    assert lines[4] == "|21  |     |      |Bob |    |true |"
    assert format_result_table([ComputedRow({"a": 1})], 0, width=100).splitlines()[1] == "|#   |a   |"
    wide_row = ComputedRow({f"field_{number}": "a value" for number in range(20)})
    assert "|field_19|a value|" in format_result_table([wide_row], 0, width=80).splitlines()


def test_cells_are_formatted() -> None:
    assert format_cell(None) == ""
    assert format_cell(LinkBag([RID(1, 2), RID(1, 3)])) == "[#1:2,#1:3]"
    assert format_cell(list(range(11))) == "[11]"
    assert format_cell({"b", "a"}) == "[a,b]"
    assert format_cell(b"xyz") == "byte[3]"
    assert format_cell(Document({"@class": "At", "lat": 1.0})) == "At{lat:1.0}"
    assert format_cell(datetime(2020, 1, 2, 3, 4, 5, tzinfo=UTC)) == "2020-01-02 03:04:05"
    assert [format_cell(value) for value in (1e7, 1.5e-5, 123456.75, Float(0.1), Decimal("1.50"))] == [
        "1.0E7",
        "1.5E-5",
        "123456.75",
        "0.1",
        "1.50",
    ]


def test_records_as_text_and_json() -> None:
    fields = {"n": Long(7), "l": LinkBag([RID(1, 2)]), "d": Decimal("1.0")}
    record = RecordRow(RID(12, 3), 4, Document({"@class": "P", **fields}))
    assert format_record(record) == "P#12:3{n:7,l:[#1:2],d:1.0} v4"
    found = msgspec.json.decode(format_record_json(record))
    assert found == {"@rid": "#12:3", "@version": 4, "@class": "P", "n": 7, "l": ["#1:2"], "d": "1.0"}
    assert row_to_json(record)["fields"]["n"] == 7


def test_history_keeps_no_password(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    kept = ["CONNECT shop", "create database shop; SELECT 1"]
    history = open_history()
    for line in (*kept, "connect remote:db/shop root secret", "HELP;\nDROP  DATABASE shop root secret"):
        history.append_string(line)
    assert list(open_history().load_history_strings()) == kept[::-1]
