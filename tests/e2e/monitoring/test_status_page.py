"""Every control of the status page in a browser, with two databases, two policies and two repositories. Then faults.

The screenshots are in the directory `screenshots` of the test's temporary directory. Look at them after a change.
"""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

from dev.harness.waiting import until
from quiesce.text import format_size
from tests.support.e2e.production import (
    NAME,
    POLICY,
    Production,
    open_empty_site,
    turn_on_in_production,
    wait_for_site_archive,
)
from tests.support.e2e.web import SECOND_POLICY, create_user, log_in, page, submit_password, take_screenshot

__all__ = ["page"]
pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Production]:
    """Each database has a class that the other one lacks. The second policy writes to the second repository."""
    with open_empty_site(tmp_path) as site:
        site.create()
        with site.connect_application() as client:
            for database, statement in (
                ("orders", "CREATE CLASS Invoice"),
                ("orders", "UPDATE Person SET name = 'Buyer' WHERE number = 0"),
                ("people", "CREATE CLASS Friend EXTENDS V"),
                ("people", "CREATE CLASS Knows EXTENDS E"),
                ("people", "INSERT INTO Friend (name) VALUES ('Ada'), ('Bob')"),
                ("people", "CREATE EDGE Knows FROM (SELECT FROM V WHERE name = 'Ada') TO (SELECT FROM V SKIP 1)"),
            ):
                client.database(database).command(statement)
        create_user(site, "ada", "--role", "admin")
        site.run("policies", "create", SECOND_POLICY, "--every", "7d", "--repository", "offsite")
        # As the page says.
        site.environment["QUIESCE_KEY_FILE"] = str(site.kit)
        yield site


def open_view(page: Page, title: str) -> None:
    link = page.locator("nav").get_by_role("link", name=title)
    link.click()
    expect(link).to_have_attribute("aria-current", "page")


def get_headline(page: Page) -> Locator:
    return page.locator(".headline .first")


def paste_into_shell(page: Page, site: Production, parent: Locator, *, confirm: bool = False) -> str:
    """Copy a command with its button, run it in the operator's shell, and return its output.

    The shell has no terminal. With `confirm`, the question of the command is answered in advance.
    """
    parent.get_by_role("button", name="Copy").first.click()
    parent.get_by_role("button", name="Copied").wait_for()
    command = page.evaluate("navigator.clipboard.readText()")
    script = f'quiesce() {{ "{sys.executable}" -m quiesce_cli "$@"; }}\n{command}{" --yes" * confirm}'
    process = subprocess.run(
        ["sh", "-c", script], cwd=site.operator, env=site.environment, capture_output=True, text=True, check=False
    )
    assert process.returncode == 0, f"{command}\n{process.stderr}"
    return process.stdout


def test_every_control_works_and_each_fault_appears_once(site: Production, page: Page) -> None:
    snapshot_id = site.back_up()
    site.run_json("backup", "--policy", SECOND_POLICY)
    submit_password(page, "wrong")
    page.get_by_role("alert").wait_for()
    log_in(page)
    expect(page.locator("nav .cluster")).to_have_text(f"Cluster {NAME}")
    expect(page).to_have_title(re.compile(f"^{NAME} "))
    use_history_view(page)
    use_data_view(page)
    use_query_view(page)
    use_repositories_view(page, site)
    use_snapshots_view(page, snapshot_id)
    use_restore_view(page, site)
    use_backups_view(page, site)
    use_conditions(page, site)
    page.get_by_role("button", name="Log out").click()
    log_in(page)
    lose_repository(page, site)
    lose_daemons(page, site, snapshot_id)
    assert page.evaluate("[...shownControls].filter((kind) => !usedControls.has(kind))") == []


def test_time_line_shows_gaps_and_a_click_opens_its_time(site: Production, page: Page) -> None:
    turn_on_in_production(site)
    site.run("policies", "update", POLICY, "--no-continuous", "--yes")
    with site.connect_application() as client:
        until(lambda: not client.admin.status(f"{site.subnet}.1:7101").proto.change_log.enabled, 60, "the log is off")
        turn_on_in_production(site)
        client.database("orders").command("DELETE FROM Person WHERE number < 5")
    wait_for_site_archive(site)
    log_in(page)
    expect(get_headline(page)).to_contain_text("Yes, to any second from")
    timeline = page.get_by_role("region", name="Time line")
    line = timeline.locator(".line")
    for name, count in {"range": 2, "gap": 1, "snapshot": 2}.items():
        expect(line.locator(f".{name}")).to_have_count(count)
    # The log-in changes an account. It has its own bar if a new minute has begun since the DELETE.
    expect(line.locator(".bar")).not_to_have_count(0)
    expect(timeline).to_contain_text("continuous backup was off")
    timeline.get_by_role("radio", name="Day").check()
    line.hover()
    take_screenshot(page, site, "timeline")
    paste_into_shell(page, site, page.locator(".next"))
    assert list((site.operator / "restored").glob("node-*"))

    people = page.get_by_role("row", name=re.compile("^Person")).last.locator(".number")
    line.click(position={"x": 1, "y": 40})
    expect(page.get_by_text("Recovery point: log position")).to_be_visible()
    expect(people).to_have_text("20")
    page.mouse.move(0, 0)
    page.go_back()
    line.press("Enter")
    expect(people).to_have_text("15")

    create_user(site, "bob", "--role", "reader", "--database", "orders")
    page.get_by_role("button", name="Log out").click()
    log_in(page, "bob")
    open_view(page, "History")
    expect(page.get_by_role("row", name="application deleted 5 Person")).to_contain_text("quiesce undo")
    page.goto(f"{page.url}/people")
    expect(page.locator(".headline")).to_contain_text("needs the access right read in database people")


def test_snapshot_shows_what_differs_and_its_commands_recover_it(site: Production, page: Page) -> None:
    site.run("backup", "--policy", SECOND_POLICY)
    with site.connect_application() as client:
        for statement in (
            "UPDATE Person SET name = 'Oops' WHERE number < 3",
            "DELETE FROM Person WHERE number = 7",
            "INSERT INTO Person SET number = 100",
            "CREATE PROPERTY Person.age INTEGER",
            "DELETE VERTEX Friend WHERE name = 'Bob'",
        ):
            client.database("people").command(statement)
        client.drop_database("orders")
    create_user(site, "bob", "--role", "reader", "--database", "people")
    changes = page.get_by_role("region", name="Changes")
    databases = page.get_by_label("Database")
    verdict = changes.locator(".verdict")

    with page.expect_response("**/status/health") as health:
        log_in(page, "bob")
    assert "state-unknown" not in [condition["kind"] for condition in health.value.json()["conditions"]]
    expect(get_headline(page)).to_have_text("Permission denied.")
    expect(page.locator(".headline")).to_contain_text("needs the access right monitor")
    expect(page.locator("[data-status=bad]")).to_have_count(0)
    open_view(page, "Data")
    page.get_by_label("As of").select_option(index=1)
    expect(verdict).to_contain_text("3 records removed, 4 changed, 1 added. 1 change to the schema.")
    expect(databases.locator("option")).to_have_text(["people"])
    changes.get_by_role("button", name="Person").click()
    expect(changes.locator(".inside tbody tr").first).to_contain_text("name: Person 0 → Oops")
    changes.get_by_role("button", name="Recover #").first.click()
    take_screenshot(page, site, "snapshot-changes")
    paste_into_shell(page, site, changes.locator(".inside tbody"), confirm=True)
    page.reload()
    expect(verdict).to_contain_text("3 records removed, 3 changed")
    for class_name in ("Person", "Friend"):
        changes.get_by_role("button", name=class_name).click()
        paste_into_shell(page, site, changes.locator(".inside .remedy"), confirm=True)
    page.reload()
    expect(verdict).to_contain_text("0 records removed, 0 changed, 1 added.")

    page.get_by_role("link", name="Friend").click()
    page.get_by_role("link", name="Show it as a graph").click()
    expect(page.locator(".headline")).to_contain_text("2 vertices.")
    page.get_by_role("radio", name="Table").click()
    page.get_by_label("Query", exact=True).fill("SELECT count(*) AS people FROM Person")
    page.get_by_role("button", name="Run").click()
    page.get_by_role("cell", name="20", exact=True).wait_for()
    take_screenshot(page, site, "snapshot-query")
    snapshot_url = page.url
    page.get_by_label("As of").select_option(label="now")
    page.get_by_role("cell", name="21", exact=True).wait_for()
    page.goto(snapshot_url.replace("/people%40", "/orders%40"))
    expect(page.locator(".headline")).to_contain_text("needs the access right read in database orders")

    page.get_by_role("button", name="Log out").click()
    log_in(page)
    open_view(page, "Data")
    page.get_by_label("As of").select_option(index=1)
    verdict.wait_for()
    paste_into_shell(page, site, changes.locator(".remedy").last, confirm=True)
    page.reload()
    expect(verdict).to_contain_text("No differences.")
    databases.select_option(label="orders")
    expect(verdict).to_contain_text("Database orders does not currently exist in the cluster.")
    take_screenshot(page, site, "snapshot-dropped")
    paste_into_shell(page, site, changes, confirm=True)
    page.reload()
    expect(verdict).to_contain_text("No differences.")
    page.set_viewport_size({"width": 390, "height": 800})
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def use_history_view(page: Page) -> None:
    """test_page_history.py uses it with continuous backup."""
    open_view(page, "History")
    page.get_by_label("Database").select_option(label="people")
    page.get_by_label("User").fill("ada")
    # Leaving the field starts a search. That changes the headline, which would move the button away from a click.
    page.get_by_role("button", name="Refresh").press("Enter")
    expect(get_headline(page)).to_have_text("There is no history without continuous backup.")


def use_time_field(page: Page) -> None:
    page.get_by_label("Time", exact=True).fill("2020-01-01 10:00:01")
    page.keyboard.press("Enter")
    expect(page).to_have_url(re.compile("20(19|20)-"))
    page.go_back()


def use_data_view(page: Page) -> None:
    open_view(page, "Data")
    use_time_field(page)
    page.get_by_role("link", name="Invoice").wait_for()
    page.get_by_label("Database").select_option(label="people")
    page.get_by_role("link", name="Friend").click()
    expect(page.get_by_role("link", name="Invoice")).to_have_count(0)
    page.get_by_role("row", name=re.compile(r"^#.* Bob")).get_by_role("link").click()
    expect(get_headline(page)).to_have_text("1 vertex.")
    for link, answer in (("Query this class", "2 rows"), ("Show it as a graph", "2 vertices")):
        page.go_back()
        page.get_by_role("link", name=link).click()
        expect(get_headline(page)).to_contain_text(answer)
        expect(page.get_by_label("Database")).to_have_value("people")


def use_query_view(page: Page) -> None:
    def run_query(statement: str) -> None:
        page.get_by_label("Query", exact=True).fill(statement)
        page.get_by_role("button", name="Run").click()

    run_query("SELECT FROM Friend WHERE name = 'Ada'")
    expect(get_headline(page)).to_have_text("1 vertex.")
    page.get_by_role("combobox", name="Vertex").select_option(label="Ada")
    page.get_by_role("button", name="Knows: show 1").click()
    page.get_by_text("Choose one of 2").wait_for(state="attached")
    for mode, text in (("Explain", "FETCH FROM CLASS Friend"), ("JSON", '"name": "Ada"')):
        page.get_by_role("radio", name=mode).click()
        expect(page.locator("pre")).to_contain_text(text)
    page.get_by_role("radio", name="Table").click()
    page.get_by_role("cell", name="Ada").wait_for()
    expect(get_headline(page)).to_contain_text("1 row in")
    with page.expect_response("**/status/query/people"):
        page.get_by_role("button", name="Run").click()

    run_query("SELECT FROM Person WHERE number = 0")
    page.get_by_role("cell", name="Person 0").wait_for()
    page.get_by_label("Database").select_option(label="orders")
    page.get_by_role("cell", name="Buyer").wait_for()
    page.get_by_role("radio", name="Graph").click()
    expect(page.get_by_role("cell", name="Buyer")).to_have_count(0)
    page.go_back()
    page.get_by_role("cell", name=re.compile("^#")).get_by_role("link").click()
    page.locator(".graph").wait_for()
    run_query("SELECT FROM Friend")
    expect(get_headline(page)).to_have_text("The query failed.")
    use_time_field(page)
    open_view(page, "Query")


def use_repositories_view(page: Page, site: Production) -> None:
    stored_bytes = site.run_json("repository", "check", site.repository)["stored_bytes"]
    open_view(page, "Repositories")
    default, offsite = (page.locator("tbody tr").nth(index).get_by_role("cell") for index in (0, 1))
    today = re.compile("^today")
    protection = ["encrypted", "locked for 1 d"]
    expect(default).to_have_text(
        [format_size(stored_bytes), f"+{format_size(stored_bytes)} in 30 d", "1", today, *protection, POLICY, "–"]
    )
    copies = f"{POLICY}, from default: 1"
    expect(offsite).to_have_text(
        [re.compile("iB$"), re.compile("iB in 30 d$"), "2", today, *protection, SECOND_POLICY, copies]
    )
    expect(get_headline(page)).to_have_text("The newest snapshot is stored only in the offsite repository.")
    take_screenshot(page, site, "repositories")


def use_snapshots_view(page: Page, snapshot_id: str) -> None:
    open_view(page, "Snapshots")
    expect(page.get_by_role("row", name="default, offsite")).to_contain_text(POLICY)
    for policy in (SECOND_POLICY, POLICY):
        page.get_by_role("rowheader", name=policy).get_by_role("link").click()
        page.get_by_role("row", name=re.compile("^people 23 ")).wait_for()
    expect(page.locator(".inside code")).to_contain_text(snapshot_id)


def use_restore_view(page: Page, site: Production) -> None:
    open_view(page, "Restore")
    # The newest snapshot is only in the repository whose address has `&` and a profile.
    paste_into_shell(page, site, page.locator(".next"))
    assert list((site.operator / "restored").glob("node-*"))
    shutil.rmtree(site.operator / "restored")
    for calendar in (page.locator(".policy", has_text=policy) for policy in (POLICY, SECOND_POLICY)):
        calendar.get_by_role("radio").last.check()
        expect(calendar.locator(".command code")).to_contain_text("quiesce restore")


def use_backups_view(page: Page, site: Production) -> None:
    open_view(page, "Backups")
    expect(page.get_by_role("table", name="Schedules").get_by_role("rowheader")).to_have_text([POLICY, SECOND_POLICY])
    jobs = page.get_by_role("table", name="Jobs")
    slow_job = site.run_json("backup", "--full", "--rate-limit", "10B", "--detach")
    page.get_by_role("button", name="Cancel").click()
    expect(jobs.get_by_role("row", name=slow_job["id"])).to_contain_text("cancelled")
    page.get_by_label("Label").fill("from-the-page")
    page.get_by_label("Policy").select_option(POLICY)
    with page.expect_response("**/status/start-backup") as answer:
        page.get_by_role("button", name="Back up now").click()
    job_id = answer.value.json()["job_id"]
    expect(jobs.get_by_role("row", name=job_id)).to_contain_text("succeeded")
    expect(jobs.get_by_role("row", name=job_id)).to_contain_text("from-the-page")


def use_conditions(page: Page, site: Production) -> None:
    site.run("policies", "update", SECOND_POLICY, "--pause")
    condition = page.locator(".conditions details", has_text="is paused")
    condition.locator("summary").click()
    take_screenshot(page, site, "paused")
    paste_into_shell(page, site, condition)
    expect(condition).to_have_count(0)


def lose_repository(page: Page, site: Production) -> None:
    site.offsite_s3.kill()
    open_view(page, "Restore")
    expect(page.locator(".conditions summary", has_text="Repository offsite")).to_have_count(1)
    # Only the first policy has a snapshot in the other repository.
    for policy, state in ((SECOND_POLICY, "unknown"), (POLICY, "made")):
        expect(page.locator(".policy", has_text=policy).locator("label").last).to_have_attribute("data-status", state)
    expect(get_headline(page)).to_contain_text("Yes, to")
    assert page.locator("main").inner_text().count("offsite") == 1
    take_screenshot(page, site, "repository-lost")
    page.locator(".headline summary").click()
    expect(page.locator(".headline details p")).to_contain_text("Repository offsite")
    open_view(page, "Repositories")
    expect(page.get_by_role("row", name="offsite").last).to_contain_text("unknown")
    take_screenshot(page, site, "repository-lost-list")


def lose_daemons(page: Page, site: Production, snapshot_id: str) -> None:
    open_view(page, "Nodes")
    coordinators = page.get_by_role("table", name="Coordinators")
    expect(coordinators).to_contain_text("leader")
    expect(coordinators).to_contain_text("follower")
    site.hosts[f"{site.subnet}.3"].kill()
    expect(page.get_by_role("row", name=re.compile("^3 "))).to_contain_text("since today")
    expect(page.get_by_role("row", name="node 3 unreachable")).to_have_count(1)
    assert len(re.findall("Node 3", page.locator("main").inner_text())) == 1
    take_screenshot(page, site, "node-lost")

    site.kill()
    open_view(page, "Restore")
    expect(get_headline(page)).to_have_text("Currently unknown.")
    expect(page.locator("nav .cluster")).to_contain_text(NAME)
    take_screenshot(page, site, "site-lost")
    assert snapshot_id in paste_into_shell(page, site, page.locator("main > .command").first)
    page.set_viewport_size({"width": 390, "height": 800})
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
