"""The status page of a small cluster with continuous backup, on a desktop and on a phone.

The screenshots are in the test's temporary directory. Look at them after a change.
"""

import contextlib
import re
import shlex
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from dev.harness.cluster import free_ports, without_test_certificate
from tests.support.e2e.shop import Shop, open_shop
from tests.support.e2e.web import open_browser, running_web

_STATEMENTS = (
    "CREATE CLASS Person EXTENDS V",
    "CREATE CLASS Knows EXTENDS E",
    "INSERT INTO Person (name, age) VALUES ('Ada', 36), ('Bob', 41), ('Cy', 29)",
    "CREATE EDGE Knows FROM (SELECT FROM Person LIMIT 1) TO (SELECT FROM Person SKIP 1)",
    "DELETE VERTEX Person WHERE name = 'Ada'",
    "DROP CLASS Row",
    "UPDATE Person SET age = 0",
)
_LIST_CUT_ELEMENTS = """[...document.querySelectorAll("html, .scroll, .command code")]
  .filter((element) => element.scrollWidth > element.clientWidth).map((element) => element.innerText)"""


@pytest.mark.long
@pytest.mark.timeout(400)
def test_page_shows_the_history_and_cuts_nothing_off(tmp_path: Path) -> None:
    with without_test_certificate(), open_shop(tmp_path) as shop, contextlib.ExitStack() as stack:
        address = f"127.0.0.1:{free_ports(1)[0]}"
        daemons = ["--cluster", shop.cluster.addresses, "--coordinator", shop.cluster.coordinator_address]
        stack.enter_context(running_web(address, tmp_path / "web.log", *daemons))
        with shop.cluster.client() as client:
            for statement in _STATEMENTS:
                client.database("shop").command(statement)
            client.create_database("added_later")
        page = stack.enter_context(open_browser()).new_page(locale="en-US")
        script_errors: list[object] = []
        page.on("pageerror", lambda error: script_errors.append(error))
        page.set_default_timeout(60_000)
        expect.set_options(timeout=60_000)
        page.goto(f"http://{address}/#/history")
        use_history(page, shop, tmp_path)
        use_time_line(page, tmp_path)
        use_restore_point(page, shop, tmp_path)
        for view in ("Nodes", "Snapshots", "Repositories"):
            page.locator("nav").get_by_role("link", name=view).click()
            expect(page).to_have_title(re.compile(view))
            check_layout(page, tmp_path / view)
        expect(page.locator(".headline")).to_have_attribute("data-level", "warn")
        assert not script_errors


def check_layout(page: Page, screenshot: Path) -> None:
    page.locator("tbody tr").first.wait_for()
    for width in (390, 1280):
        page.set_viewport_size({"width": width, "height": 520})
        page.screenshot(path=f"{screenshot}-{width}.png", full_page=True)
        assert not page.evaluate(_LIST_CUT_ELEMENTS)


def use_restore_point(page: Page, shop: Shop, directory: Path) -> None:
    shop.run("restore-points", "create", "before-cleanup")
    shop.run("console", "--database", "shop", "-c", "DELETE VERTEX Person WHERE name = 'Bob'", "--yes")
    link = page.get_by_role("link", name="before-cleanup")
    page.locator("nav").get_by_role("link", name="Restore").click()
    expect(link).to_be_visible()
    check_layout(page, directory / "Restore points")
    page.locator("nav").get_by_role("link", name="History").click()
    page.get_by_label("Database").select_option("shop")
    expect(link).to_have_attribute("href", re.compile("shop"))
    link.click()
    expect(page.locator("main")).to_contain_text("1 record removed")


def use_history(page: Page, shop: Shop, directory: Path) -> None:
    page.get_by_label("Database").select_option("shop")
    expect(rows := page.locator("tbody tr")).to_have_count(len(_STATEMENTS))
    check_layout(page, directory / "History")
    for description in ("updated 2 Person (age)", "drop class Row"):
        shop.run(*shlex.split(rows.filter(has_text=description).locator("code").inner_text())[1:], "--yes")
    page.get_by_role("button", name="Refresh").click()
    expect(rows.filter(has_text="updated 2 Person (age)")).to_have_count(2)
    expect(rows.filter(has_text="create class Row")).to_have_count(1)
    for label, text, count in (
        ("Minimum records", "4", 2),
        ("Until", "2020-01-01 21:00", 0),
        ("Until", "", 2),
        ("Until", "1 month ago", 0),
    ):
        with page.expect_response("**/status/history/*"):
            page.get_by_label(label).fill(text)
            page.keyboard.press("Enter")
        expect(page.locator(".headline")).to_contain_text("The newest" if count else "no matching statements")
        expect(rows).to_have_count(count)
    page.get_by_label("User").fill("misspelt")
    page.keyboard.press("Enter")
    expect(page.locator(".headline")).to_contain_text("There is no user")


def use_time_line(page: Page, directory: Path) -> None:
    page.locator("nav").get_by_role("link", name="Restore").click()
    expect(page.locator(".peak")).to_contain_text("Peak changes per 1 min")
    expect(page.locator(".ticks")).to_contain_text(re.compile(r"\d\d:\d\d"))
    expect(page.locator(".days label").first).to_contain_text(re.compile("[A-Z][a-z]{2}"))
    check_layout(page, directory / "Restore")
    page.locator(".line").click(position={"x": 0, "y": 40})
    expect(page.locator(".verdict")).to_be_visible()
    expect(page.get_by_label("Database")).to_have_value("shop")
    expect(page.get_by_label("Time", exact=True)).to_have_value(re.compile(r"^\d{4}-\d\d-\d\d \d\d:"))
    check_layout(page, directory / "Data")
    page.get_by_label("Database").select_option("added_later")
    expect(page.locator(".headline")).to_have_attribute("data-level", "note")
