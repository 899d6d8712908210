"""What the console asks before a statement destroys data."""

import io

import click
import pytest

from quiesce import errors
from quiesce.errors import ConfirmationRequired, QuiesceError, UnknownIndex, UnknownRecordCluster
from quiesce.sql.parsing.parser import Statement, parse_statement
from quiesce.v1.databases_pb2 import ClassDefinition, Database, IndexDefinition, PropertyDefinition, RecordCluster
from quiesce_cli.terminal.console import interpreter
from quiesce_cli.terminal.console.confirmation import describe_statement_loss
from quiesce_cli.terminal.console.session import ConsoleSession
from quiesce_cli.terminal.output import Output
from tests.support.tools.output import Terminal

SHOP = Database(
    name="shop",
    clusters=[RecordCluster(id=9, name="city", records=1_200), RecordCluster(id=10, name="town", records=34)],
    classes=[
        ClassDefinition(name="City", cluster_ids=[9], properties=[PropertyDefinition(name="name", type="STRING")]),
        ClassDefinition(name="Town", cluster_ids=[10], super_classes=["City"]),
    ],
    indexes=[IndexDefinition(name="City.name", type="UNIQUE", class_name="City", maintained=True)],
)


class FakeClient:
    """A client whose cluster has one database."""

    @property
    def raw(self) -> FakeClient:
        return self

    def get_definition(self, name: str) -> Database:
        if name != SHOP.name:
            raise errors.UnknownDatabase(database=name)
        return SHOP


@pytest.fixture
def session() -> ConsoleSession:
    return ConsoleSession(FakeClient(), "here:1", "", database="shop")


@pytest.mark.parametrize(
    ("statement", "text"),
    [
        (
            "DROP DATABASE",
            (
                "This deletes database `shop` with 1,234 records in 2 classes. If a policy backs it up, the status "
                "will report `records-lost` until you accept the loss. The database is in cluster here:1."
            ),
        ),
        ("DROP CLASS Town", "This deletes class `Town` with 34 records."),
        ("DROP CLASS Village IF EXISTS", ""),
        ("DROP CLUSTER town", "This deletes record cluster `town` with 34 records."),
        ("DROP CLUSTER village IF EXISTS", ""),
        ("DROP INDEX City.name", "This deletes index `City.name`. The records are kept."),
        ("DROP INDEX City.size IF EXISTS", ""),
        ("TRUNCATE CLASS City POLYMORPHIC", "This deletes 1,234 records of class `City`."),
        ("TRUNCATE CLUSTER town", "This deletes 34 records of record cluster `town`."),
        ("DELETE FROM City", "This deletes 1,234 records of class `City`."),
        ("DELETE FROM City LIMIT 5", "This deletes up to 5 of 1,234 records of class `City`."),
        ("UPDATE cluster:town SET size = 1", "This changes 34 records of record cluster `town`."),
        ("DELETE FROM (SELECT FROM City)", "This deletes all records that the subquery returns."),
    ],
)
def test_confirmation_describes_the_loss(session: ConsoleSession, statement: str, text: str) -> None:
    assert describe_statement_loss(parse_statement(statement), session) == text


@pytest.mark.parametrize(
    ("statement", "error"),
    [
        ("DROP DATABASE town", errors.UnknownDatabase),
        ("DROP CLASS Village", errors.UnknownClass),
        ("DROP CLUSTER village", UnknownRecordCluster),
        ("DROP INDEX City.size", UnknownIndex),
        ("DROP PROPERTY City.size", errors.InvalidSchemaChange),
        ("DROP PROPERTY Village.size IF EXISTS", errors.UnknownClass),
        ("TRUNCATE CLASS Village", errors.UnknownClass),
        ("DELETE FROM Village", errors.UnknownClass),
        ("DELETE FROM (SELECT FROM Village)", errors.UnknownClass),
        ("UPDATE cluster:village SET size = 1", UnknownRecordCluster),
    ],
)
def test_missing_target_needs_no_confirmation(
    session: ConsoleSession, statement: str, error: type[QuiesceError]
) -> None:
    with pytest.raises(error):
        describe_statement_loss(parse_statement(statement), session)


@pytest.fixture
def executed(monkeypatch: pytest.MonkeyPatch) -> list[Statement]:
    """The statements that reached the interpreter."""
    found: list[Statement] = []
    monkeypatch.setattr(interpreter.Interpreter, "run", lambda _, statement: found.append(statement) or True)
    return found


SCRIPT = "CREATE CLASS Village; DROP CLASS Town\nDELETE FROM City;"


@pytest.mark.parametrize(("answer", "count"), [("y\n", 3), ("n\n", 0)])
def test_script_is_confirmed_once_before_it_runs(
    session: ConsoleSession, executed: list[Statement], monkeypatch: pytest.MonkeyPatch, answer: str, count: int
) -> None:
    terminal = Terminal()
    monkeypatch.setattr("sys.stdin", Terminal(answer))
    monkeypatch.setattr("sys.stderr", terminal)
    try:
        interpreter.run_script(SCRIPT, session, Output())
    except click.Abort:
        assert answer == "n\n"
    assert len(executed) == count
    said = terminal.getvalue()
    assert "Line 1 destroys data: `DROP CLASS Town`.\nLine 2 destroys data: `DELETE FROM City`.\n" in said
    assert said.count("Continue?") == 1


def test_a_script_without_a_terminal_stops_before_its_first_statement(
    session: ConsoleSession, executed: list[Statement]
) -> None:
    with pytest.raises(ConfirmationRequired, match="DROP CLASS Town"):
        interpreter.run_script(SCRIPT, session, Output(err=io.StringIO()))
    assert executed == []
    interpreter.run_script("CREATE CLASS Village; DELETE FROM City WHERE size = 1", session, Output(err=io.StringIO()))
    assert len(executed) == 2


def test_an_error_in_a_script_names_its_line(session: ConsoleSession) -> None:
    shown = io.StringIO()
    with pytest.raises(errors.UnknownClass):
        interpreter.run_script("USE shop\nINFO CLASS Village", session, Output(out=shown, err=shown))
    assert "line 2 failed" in shown.getvalue()
