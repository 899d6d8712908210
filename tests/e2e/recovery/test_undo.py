"""History and undo in a production setup: rights, concurrent clients, a takeover, auditing, and later backups."""

import json
from typing import Any

import pytest

from dev.harness.cli import refused
from dev.harness.waiting import until
from quiesce import Client, create
from quiesce.errors import (
    ChangeLogOff,
    ConfirmationRequired,
    InvalidRequest,
    NotAllowed,
    UndoConflict,
    UndoInSelection,
    UndoSchemaConflict,
    UnknownStatement,
)
from quiesce_core.base import failpoints
from tests.support.e2e.people import LONG_PAUSE_S, advanced, check_all, contents, hammer, person
from tests.support.e2e.production import Production, turn_on_in_production
from tests.support.e2e.site_data import DATABASE, create_token, read_documents

pytestmark = pytest.mark.timeout(1_800)
HISTORY = ("history", "--database", DATABASE)
# An UPDATE of these takes three writes, and its undo two.
PEOPLE = 1_200


def find_last_statement(site: Production, *filters: str) -> Any:
    return site.run_json(*HISTORY, *filters)["statements"][-1]


@pytest.mark.long
@pytest.mark.promise("P20")
def test_history_and_undo_respect_rights_and_are_audited(production: Production) -> None:
    turn_on_in_production(production)
    with production.connect_application() as client:
        client.database(DATABASE).write([create(person(number), class_name="Person") for number in range(20, PEOPLE)])
        check_wrong_update(production, client)


@pytest.mark.long
@pytest.mark.promise("P20", fault="the coordinator is killed between two steps")
def test_history_and_undo_succeed_under_concurrent_writes(production: Production) -> None:
    site = production
    refused(site.try_run(*HISTORY), ChangeLogOff, "--continuous")
    refused(site.try_run("undo", "1" * 16, "--yes"), ChangeLogOff, "--continuous")
    turn_on_in_production(site)
    with site.connect_application() as client:
        writers = hammer(client, 1, LONG_PAUSE_S)
        client.database(DATABASE).write([create(person(number), class_name="Person") for number in range(20, PEOPLE)])
        check_wrong_update(site, client)
        check_script(site, client)
        check_repeated_undo_by_time(site, client)
        check_takeover(site, client)
        check_dropped_class(site, client)
        advanced(writers)
        writers[0].end()
        assert not writers[0].failures
        check_all(writers, contents(client))

        # A backup compares the checksums of all replicas, and the archive must give the same records.
        site.restart()
        site.back_up()
        site.run("recover", "--at", "end", "--database", DATABASE, "--as", "copy", "--yes")
        assert contents(client, "copy") == contents(client, DATABASE)


@pytest.mark.long
def test_command_lists_conflicts_and_violations(production):
    def run_sql(*statements):
        production.run("console", "--database", DATABASE, "--yes", "-c", "; ".join(statements))

    turn_on_in_production(production)
    notes = ["CREATE CLASS Note", "INSERT INTO Note SET n = 1"]
    run_sql(*notes, "CREATE CLASS Item", "CREATE PROPERTY Item.name STRING (MANDATORY)")
    run_sql("CREATE PROPERTY Item.n INTEGER", "CREATE INDEX Item.n UNIQUE", "INSERT INTO Item SET n = 7, name = 'tea'")
    production.run("restore-points", "create", "before-v2")
    run_sql("DROP CLASS Note", *notes, "DROP INDEX Item.n", "CREATE INDEX Item.n NOTUNIQUE", "DROP PROPERTY Item.name")
    production.run("restore-points", "create", "after-v2")
    run_sql("INSERT INTO Note SET n = 2", "INSERT INTO Item SET n = 7")

    undo = ("undo", "--since", "before-v2", "--until", "after-v2", "--database", DATABASE)
    failure = production.try_run(*undo, "--dry-run")
    refused(failure, UndoSchemaConflict, "--on-conflict skip")
    assert "have the same key in the unique index `Item.n`" in failure.output

    lines = production.run(*undo, "--on-conflict", "skip", "--dry-run", "--output", "json").splitlines()
    assert sum("lacks the mandatory property Item.name" in json.dumps(json.loads(line)) for line in lines) == 2
    result = production.run(*undo, "--on-conflict", "skip", "--yes")
    assert "class Note stays as it is" in result
    assert "Item  it lacks the mandatory property Item.name" in result
    with production.connect_application() as client:
        assert [row["n"] for row in client.database(DATABASE).query("SELECT FROM Note")] == [1, 2]


def check_wrong_update(site: Production, client: Client) -> None:
    operator = create_token(site, "olga", "operator")
    site.run("users", "create", "pat", "--no-password", "--role=operator", "--role=reader", "--database=people")
    stranger = {"QUIESCE_TOKEN": site.run("users", "tokens", "create", "pat").strip()}
    expected = read_documents(client, "Person")
    first, second, *_ = expected
    database = client.database(DATABASE)
    database.command("UPDATE Person SET name = 'secret'")
    database.command(f"UPDATE {first} SET later = 1")
    database.command(f"UPDATE {second} SET name = 'corrected'")
    expected[first]["later"] = 1
    expected[second]["name"] = "corrected"

    # The archive cannot have all of these writes yet.
    wrong = find_last_statement(site, "--min-records", "1000", "--since", "10 minutes ago")
    assert (wrong["user"], wrong["updated"], wrong["classes"]) == ("application", PEOPLE, ["Person"])
    direct = ("--min-records", "1000", "--repository", site.repository, "--output", "json")
    assert json.loads(site.run(*HISTORY, *direct, QUIESCE_KEY_FILE=str(site.kit)))["statements"][-1] == wrong
    assert "secret -> corrected" in site.run(*HISTORY, "--record", str(second))
    for token in (operator, stranger):
        refused(site.try_run(*HISTORY, **token), NotAllowed, "read")
    refused(site.try_run("undo", wrong["id"], "--dry-run", **stranger), UnknownStatement)
    refused(site.try_run("backup", **stranger), NotAllowed, "in all databases")
    refused(site.try_run("undo", wrong["id"], "--yes", QUIESCE_TOKEN=site.application_token), NotAllowed, "restore")
    refused(site.try_run("undo", wrong["id"], "--yes"), UndoConflict, str(second), "`name`")
    refused(site.try_run("undo", wrong["id"], "--yes", "--detach"), UndoConflict)
    undo = ("undo", wrong["id"], "--on-conflict", "skip")
    refused(site.try_run(*undo), ConfirmationRequired, "1,199 reverted")

    # An operator can undo, but learns nothing about the values.
    answer = site.try_run(*undo, "--yes", **operator)
    assert answer.code == 0, answer.error
    assert "secret" not in answer.output + answer.error
    assert read_documents(client, "Person") == expected
    own = find_last_statement(site)
    assert (own["id"], own["user"], own["updated"]) == (answer.output.split()[-1], "olga", PEOPLE - 1)

    def list_audited_jobs() -> list[tuple[str, str]]:
        entries = json.loads(site.run("users", "audit", "--call", "Recoveries/Job", "--output", "json"))["entries"]
        return [(entry["user"], entry["subject"]["undo"]) for entry in entries]

    until(lambda: ("olga", wrong["id"]) in list_audited_jobs(), 30, "the audit log has the undo")
    # With --yes there is no dry run, so a job has found the conflict.
    assert [statement for _, statement in list_audited_jobs()] == [wrong["id"]] * 2


def check_script(site: Production, client: Client) -> None:
    """The application also writes to another database meanwhile."""
    old = read_documents(client, "Person")
    client.database(DATABASE).command("UPDATE Person SET name = 'wrong' WHERE number < 5")
    undo = ("undo", "--user", "application", "--since", f"@{find_last_statement(site)['first_ms'] / 1000:.3f}", "--yes")
    client.database(DATABASE).command("DELETE FROM Person WHERE number < 3")
    refused(site.try_run(*undo), InvalidRequest, "--database")
    assert len(site.run_json(*undo, "--database", DATABASE)["recovery"]["request"]["undo"]["resolved"]["ids"]) == 2
    assert read_documents(client, "Person") == old


def check_repeated_undo_by_time(site: Production, client: Client) -> None:
    """A user undoes their own mistake with `--since`, and repeats the command when only the undo is in the range."""
    old = read_documents(client, "Person")
    site.run("console", "--database", DATABASE, "-c", "UPDATE Person SET name = 'wrong' WHERE number < 5")
    wrong = find_last_statement(site)
    undo = ("undo", "--user", wrong["user"], "--database", DATABASE, "--yes", "--since")
    site.run(*undo, f"@{wrong['first_ms'] / 1000:.3f}")
    refused(site.try_run(*undo, f"@{(wrong['last_ms'] + 10) / 1000:.3f}"), UndoInSelection, wrong["id"])
    # An application must not be able to hide its writes from such a selection.
    with pytest.raises(NotAllowed, match="restore"):
        client.raw.write(DATABASE, [create(person(-1), class_name="Person")], undoes=[1])
    assert read_documents(client, "Person") == old


def check_takeover(site: Production, client: Client) -> None:
    """The second coordinator finishes an undo after the first one dies. The undo is still a single statement."""
    old = read_documents(client, "Person")
    paused = site.operator / "paused"
    first_host, second_host = (host for host in site.hosts.values() if "coordinator" in host.daemons)
    first = first_host.daemons["coordinator"]
    second = second_host.daemons["coordinator"]
    first.kill()
    second.kill()
    client.database(DATABASE).command("DELETE FROM Person")
    first_host.environment[failpoints.ENVIRONMENT] = f"recovery.part.write.after@{paused}"
    first.start()
    del first_host.environment[failpoints.ENVIRONMENT]
    site.wait_for_coordinator()
    until(lambda: find_last_statement(site)["deleted"] == PEOPLE, 120, "the new archiver has the statement")
    job = site.run_json("undo", find_last_statement(site)["id"], "--yes", "--detach")
    until(paused.exists, 120, "the first step is written")
    first.kill()
    assert 0 < len(read_documents(client, "Person")) < PEOPLE
    site.start(second)
    site.wait_for_coordinator()
    job = site.run_json("jobs", "show", "--watch", job["id"])
    assert job["state"] == "succeeded"
    assert job["attempts"] >= 2
    assert read_documents(client, "Person") == old
    redo = site.run_json("undo", job["recovery"]["report"]["statement_id"], "--yes")
    assert not read_documents(client, "Person")
    site.run("undo", redo["recovery"]["report"]["statement_id"], "--yes")
    assert read_documents(client, "Person") == old


def check_dropped_class(site: Production, client: Client) -> None:
    old = read_documents(client, "Person")
    client.database(DATABASE).drop_class("Person")
    site.run("undo", find_last_statement(site, "--class", "Person")["id"], "--yes")
    assert read_documents(client, "Person") == old
