"""Takes the pictures of the status page for docs/guide/web.md.

$ quiesce up
$ quiesce policies create nightly --every 1d --continuous 1d    # then change some records
$ quiesce web
$ python scripts/screenshots.py http://127.0.0.1:2480 USER PASSWORD DATABASE "SELECT FROM V"

A new cluster has an empty calendar. So the picture of the first view shows an example of a month.
"""

import json
import re
import shutil
import sys
from datetime import date, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import quote

from playwright.sync_api import Page, Route, sync_playwright

IMAGES = Path(__file__).resolve().parent.parent / "docs" / "images"
MONTH = ["verified"] * 12 + ["failed", "made"] + ["verified"] * 7 + ["missed"] + ["verified"] * 7 + ["made"]


def with_month(route: Route) -> None:
    """Replace the days of the first policy by an example."""
    answer = route.fetch()
    content: dict[str, Any] = answer.json()
    today = date.today()  # noqa: DTZ011 - the page shows local days, too
    days = [today - timedelta(ago) for ago in reversed(range(len(MONTH)))]
    first = content["policies"][0]
    first["days"] = [
        {"date": day.isoformat(), "state": state, "runs": []} for day, state in zip(days, MONTH, strict=True)
    ]
    content["policies"] = [first]
    newest = content["newest"]
    content["restore_commands"][newest] = f"quiesce restore {newest} --repository /backups --data restored"
    route.fulfill(response=answer, body=json.dumps(content))


def take(page: Page, name: str, place: str, ready: str, height: int) -> None:
    page.set_viewport_size({"width": 1280, "height": height})
    page.evaluate("place => { location.hash = place }", f"#/{place}")
    page.locator(ready).first.wait_for()
    page.locator(".headline .first").filter(has_not_text="Asking the cluster").wait_for()
    page.wait_for_timeout(1_000)
    page.screenshot(path=IMAGES / f"status-{name}.png")


def main(address: str, user: str, password: str, database: str, statement: str) -> None:
    IMAGES.mkdir(exist_ok=True)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"])
        page = browser.new_page()
        page.route(re.compile(r"/status/backups\?"), with_month)
        page.goto(address)
        page.get_by_label("User").fill(user)
        page.get_by_label("Password").fill(password)
        page.get_by_role("button", name="Log in").click()
        take(page, "restore", "restore", ".days", 400)
        take(page, "history", f"history/{quote(database)}", ".history", 520)
        take(page, "nodes", "nodes", "tbody tr", 440)
        take(page, "cost", "cost", "canvas", 600)
        take(page, "snapshots", "snapshots", "tbody tr", 440)
        take(page, "data", f"data/{quote(database)}", "tbody tr", 440)
        take(page, "query", f"query/{quote(database)}/graph/{quote(statement)}", ".viewport canvas", 700)
        browser.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
