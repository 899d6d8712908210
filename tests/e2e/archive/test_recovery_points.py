"""Times between snapshots, on the production fixture: every command that reads one, and the loss of the site."""

import shlex
import threading
import time
from typing import NamedTuple

import pytest
from playwright.sync_api import Page, expect

from dev.harness.cli import refused
from dev.harness.waiting import until
from quiesce import Client
from quiesce.errors import DatabasesDiffer, LaterChangesExist, NotAllowed, OutsideRecoveryWindow, QuiesceError
from quiesce.records import create
from quiesce.records.changes import ChangePosition, format_statement_id
from quiesce.text import clock_ms, format_rfc3339
from tests.support.e2e.people import DATABASE, contents, person
from tests.support.e2e.production import NAME, POLICY, Production, turn_on_in_production, wait_for_site_archive
from tests.support.e2e.web import create_user, log_in, page  # noqa: F401

pytestmark = pytest.mark.timeout(900)
# The promise of continuous backup: a lost site costs at most the writes of this time.
MAX_LOSS_S = 5.0


@pytest.fixture
def site(production: Production) -> Production:
    turn_on_in_production(production)
    return production


@pytest.mark.long
@pytest.mark.promise("P17")
def test_commands_and_page_read_a_time_between_snapshots(site: Production, page: Page) -> None:  # noqa: F811
    with site.connect_application() as client:
        client.database(DATABASE).command("UPDATE Person SET name = 'Good' WHERE number < 5")
        good = contents(client)
        good_time = str(format_rfc3339(clock_ms()))
        events = client.database(DATABASE).watch(progress=True)
        next(events)
        client.database(DATABASE).command("UPDATE Person SET name = 'Wrong'")
        statement = format_statement_id(next(event for event in events if not event.is_progress).statement_id)
        client.database("orders").command("CREATE CLASS Later")
    wait_for_site_archive(site)

    query = ("--database", DATABASE, "-c", "SELECT count(*) AS good FROM Person WHERE name = 'Good'")
    for target, count in ((("--at", good_time), 5), (("--before", statement), 5), (("--at", "end"), 0)):
        assert f'"good":{count}' in site.run("console", *target, *query, "--output", "json").replace(" ", "")
    refused(site.try_run("console", "--at", "1 day ago", *query), OutsideRecoveryWindow)
    refused(site.try_run("snapshots", "diff", "--at", good_time, "--database", DATABASE), DatabasesDiffer)
    site.run("export", DATABASE, "good.json", "--plain", "--before", statement)
    assert (site.operator / "good.json").read_text().count('"Good"') == 5
    site.run("users", "create", "clerk", "--role", "reader", "--database", "orders", "--no-password")
    clerk_token = site.run("users", "tokens", "create", "clerk").strip()
    refused(site.try_run("console", "--at", "end", *query, QUIESCE_TOKEN=clerk_token), NotAllowed)
    # A reader of one database needs no further right to compare it through the archive.
    diff = site.try_run("snapshots", "diff", "--at", good_time, "--database", "orders", QUIESCE_TOKEN=clerk_token)
    refused(diff, DatabasesDiffer)
    assert "Comparing only what changed" in diff.output + diff.error

    create_user(site, "ada", "--role", "admin")
    log_in(page)
    page.goto(f"{page.url.partition('#')[0]}#/data/{DATABASE}%40at%3A{good_time}%40default")
    expect(page.locator("main")).to_contain_text("0 records removed, 20 changed")
    expect(page.locator("main")).to_contain_text("Comparing only what changed")
    expect(page.locator("main")).to_contain_text("quiesce recover --at ")
    page.get_by_label("Time", exact=True).fill("2020-01-01 10:00:01")
    page.keyboard.press("Enter")
    expect(page.locator(".headline")).to_contain_text("The nearest point after it")

    site.run("recover", "--at", good_time, "--database", DATABASE, "--as", "copy", "--yes")
    part = ("--class", "Person", "--on-conflict", "overwrite", "--yes")
    job = site.run_json("recover", "--before", statement, "--database", DATABASE, *part)
    assert job["recovery"]["report"]["records"] == 20
    site.run("snapshots", "diff", "--at", good_time, "--database", DATABASE)
    with site.connect_application() as client:
        assert contents(client, "copy") == good
        first = site.run_json("snapshots", "show", "latest")["id"]
        second = site.back_up()
        client.database(DATABASE).command("DELETE FROM Person WHERE number = 0")
    wait_for_site_archive(site)
    drill = site.run_json("drill", second)["drill"]
    assert drill["proven_from_snapshot_id"] == first
    assert drill["restored_end"]["snapshot_id"] == second


class ConfirmedWrite(NamedTuple):
    """A transaction that has created the people `number` and `-number`."""

    number: int
    log_index: int
    confirmed_s: float


def write_pairs(client: Client, first: int, confirmed: list[ConfirmedWrite], lost: threading.Event) -> None:
    for number in range(first, first + 1_000_000):
        try:
            result = client.database(DATABASE).write(
                [create(person(n), class_name="Person") for n in (number, -number)]
            )
        except QuiesceError:
            pass
        else:
            confirmed.append(ConfirmedWrite(number, result.log_index, time.monotonic()))
        if lost.wait(0.02):
            return


@pytest.mark.promise("P15", "P17", fault="the site is lost under load")
@pytest.mark.long
def test_loss_of_all_machines_under_load_costs_only_seconds(site: Production) -> None:
    confirmed = list[ConfirmedWrite]()
    lost = threading.Event()
    with site.connect_application() as client:
        for first in (1_000_000, 2_000_000, 3_000_000):
            threading.Thread(target=write_pairs, args=(client, first, confirmed, lost), daemon=True).start()
        until(lambda: confirmed and time.monotonic() - confirmed[0].confirmed_s > 2 * MAX_LOSS_S, 120, "clients write")
        reported = ChangePosition.parse(
            until(lambda: site.read_status()["archive"], 120, "the status is known")["archived"]
        )
        lost_s = time.monotonic()
        site.lose_site()
        lost.set()

    restore = site.run_json("init", "--from-kit", str(site.kit), *site.format_host_options(4, 5, 6))["next_command"]
    site.deploy(NAME)
    refused(site.try_run("restore", "latest"), LaterChangesExist)
    plan, result = (site.run_json(*shlex.split(restore)[1:], *options) for options in (["--dry-run"], []))
    assert plan["records"] == result["records"]
    assert ChangePosition.parse(result["point"]["position"]) >= reported
    with site.connect_application(4, 5, 6) as client:
        database = client.database(DATABASE)
        numbers = {row["number"] for row in database.query("SELECT number FROM Person WHERE number > 20")}
        halves = {-row["number"] for row in database.query("SELECT number FROM Person WHERE number < 0")}
        assert numbers == halves
        missing = [write for write in confirmed if write.number not in numbers]
        assert len(missing) < len(confirmed)
        assert not [write for write in missing if ChangePosition(write.log_index) <= reported]
        assert not [write for write in missing if write.confirmed_s < lost_s - MAX_LOSS_S]

        # The new cluster continues the time line, and both of its parts can be read.
        site.run("policies", "update", POLICY, "--resume")
        wait_for_site_archive(site)
        database.write([create(person(999), class_name="Person")])
    wait_for_site_archive(site)
    site.run("snapshots", "diff", "--at", "end", "--database", DATABASE)
    old_end = site.try_run("snapshots", "diff", "--at", result["point"]["position"], "--database", DATABASE)
    assert "1 added, 0 removed, 0 changed" in old_end.output
    options = ("--repository", site.repository, "--data", "again", "--nodes", "1", "--output", "json")
    # The new cluster started so soon after the old one's last change file that it could be a trial.
    options += ("--source-cluster", site.read_status()["cluster_id"])
    assert f"{result['records'] + 1}" in site.run("restore", "--at", "end", *options, QUIESCE_KEY_FILE=str(site.kit))
