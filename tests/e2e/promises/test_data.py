"""The promises about getting data back, and about what the status says of it."""

import contextlib
import json
from concurrent.futures import ThreadPoolExecutor, wait
from random import Random

import pytest

from dev.harness.cli import refused
from dev.harness.waiting import until
from quiesce import Client
from quiesce.errors import LatestLosesWrites, NotAllowed, OutsideRecoveryWindow, UndoConflict
from quiesce.records.changes import format_statement_id
from quiesce.text import clock_ms, format_exact_time
from tests.robustness.graphs.scenario import CheckedDatabase
from tests.support.e2e.people import contents
from tests.support.e2e.production import Production, turn_on_in_production, wait_for_site_archive


@pytest.fixture(scope="module", autouse=True)
def continuous_backup(site: Production) -> None:
    turn_on_in_production(site)


def read_field(application: Client, database: str, field: str) -> list[object]:
    return [record.get(field) for record in application.database(database).scan(class_name="Person")]


@pytest.mark.promise("P16")
def test_one_record_is_read_from_a_snapshot_and_recovered(site: Production, application: Client) -> None:
    wanted, other, *_ = application.database("orders").scan(class_name="Person")
    application.database("orders").command(f"DELETE FROM [{wanted.rid}, {other.rid}]")
    query = ("--database", "orders", "-c", f"SELECT name FROM {wanted.rid}")
    assert str(wanted["name"]) in site.run("console", "--snapshot", "latest", *query)

    site.run("recover", "latest", "--database", "orders", "--record", str(wanted.rid), "--yes")
    records = contents(application, "orders")
    assert records[wanted.rid][1] == wanted.body
    assert other.rid not in records


@pytest.mark.promise("P25")
def test_concurrent_graph_changes_equal_the_model(site: Production, application: Client, database: str) -> None:
    with contextlib.closing(CheckedDatabase(site, application.database(database), Random(1))) as graph:
        for _ in range(5):
            graph.run_actions()


@pytest.mark.promise("P17")
def test_time_between_two_writes_restores_exactly(site: Production, application: Client, database: str) -> None:
    application.database(database).command("UPDATE Person SET name = 'good' WHERE number < 5")
    good_time = format_exact_time(clock_ms())
    good_records = contents(application, database)
    wait_for_site_archive(site)
    application.database(database).command("DELETE FROM Person WHERE number > 2")

    site.run("recover", "--at", good_time, "--database", database, "--as", "past", "--yes")
    assert contents(application, "past") == good_records
    refused(site.try_run("snapshots", "diff", "--at", "1 day ago", "--database", database), OutsideRecoveryWindow)


@pytest.mark.promise("P32", fault="a record is inserted and deleted after the snapshot")
def test_latest_is_refused_if_it_leaves_out_newer_data(site: Production, application: Client) -> None:
    orders = application.database("orders")
    orders.command("INSERT INTO Person SET name = 'newer', number = 1000")
    [mistake] = orders.command("DELETE FROM Person WHERE name = 'newer'").statement_ids

    selection = ("--database", "orders", "--class", "Person", "--where", "name = 'newer'", "--yes")
    refused(site.try_run("recover", "latest", *selection), LatestLosesWrites)
    site.run("recover", "--before", format_statement_id(mistake), *selection)
    assert "newer" in read_field(application, "orders", "name")


@pytest.mark.promise("P29")
def test_restore_point_is_in_the_bucket_on_return(site: Production, application: Client, database: str) -> None:
    application.database(database).command("UPDATE Person SET name = 'marked'")
    site.run("restore-points", "create", "before-migration")
    application.database(database).command("DELETE FROM Person WHERE number > 2")

    query = ("--database", database, "-c", "SELECT count(*) AS n FROM Person WHERE name = 'marked'", "--output", "json")
    bucket = ("--repository", site.repository, "--key-file", str(site.kit))
    assert '"n":20' in site.run("console", "--at", "before-migration", *bucket, *query).replace(" ", "")

    # An application may wait for its writes, but only users who may take backups can add names.
    as_application = {"QUIESCE_TOKEN": site.application_token}
    refused(site.try_run("restore-points", "create", "another", **as_application), NotAllowed)
    site.run("restore-points", "create", **as_application)
    assert '"n":3' in site.run("console", "--at", "end", *bucket, *query).replace(" ", "")


@pytest.mark.promise("P20")
def test_undo_keeps_later_writes_and_names_conflicts(site: Production, application: Client, database: str) -> None:
    names = read_field(application, database, "name")
    handle = application.database(database)
    [mistake] = handle.command("UPDATE Person SET name = 'wrong'").statement_ids
    handle.command("UPDATE Person SET name = 'corrected' WHERE number = 0")
    handle.command("UPDATE Person SET visits = 0")
    undo = ("undo", format_statement_id(mistake), "--yes")
    refused(site.try_run(*undo), UndoConflict, "`name`")

    visits = [0] * len(names)
    with ThreadPoolExecutor(1) as threads:
        undoing = threads.submit(site.run, *undo, "--on-conflict", "skip", "--allow-steps")
        while not wait([undoing], 0.05).done:
            number = sum(visits) % len(visits)
            handle.command("UPDATE Person SET visits += 1 WHERE number = ?", [number])
            visits[number] += 1
        undoing.result()
    assert read_field(application, database, "name") == ["corrected", *names[1:]]
    assert read_field(application, database, "visits") == visits


@pytest.mark.promise("P19", fault="a node is killed")
def test_status_and_doctor_report_a_fault_and_its_end(site: Production) -> None:
    def read_reports() -> list[bool]:
        checks = json.loads(site.try_run("doctor", "--output", "json").output)["checks"]
        return [
            ("node-down", "3") in {(entry["kind"], entry["subject"]) for entry in entries}
            for entries in (site.read_status()["conditions"], checks)
        ]

    site.nodes[3].kill()
    try:
        until(lambda: all(read_reports()), 30, "both report the node")
    finally:
        site.start(site.nodes[3])
    until(lambda: not any(read_reports()), 30, "both report its return")
