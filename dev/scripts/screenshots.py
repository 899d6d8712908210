"""Takes the pictures in docs/images from a real cluster: `python -m dev.scripts.screenshots MINUTES`.

It writes for so many minutes, each of which is one bar of the time line.
The same views at the width of a phone go to build/screenshots.
"""

import os
import shlex
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from playwright.sync_api import Page, sync_playwright

from dev.harness.cli import quiesce
from dev.harness.daemon import Daemon
from dev.harness.paths import EXAMPLES, ROOT
from quiesce import RID, Client
from quiesce.client.blocking.cluster import Database
from quiesce.records import create

_FOLDERS_BY_WIDTH = {1100: ROOT / "docs" / "images", 390: ROOT / "build" / "screenshots"}
_READS_PER_S = 60
_WRITES_PER_S = 20


def run(command: str) -> None:
    answer = quiesce(*shlex.split(command), timeout_s=120)
    if answer.code:
        raise SystemExit(answer.error)


def write_for(duration_s: float) -> None:
    end_s = time.monotonic() + duration_s
    while time.monotonic() < end_s:
        run("console --database world --yes -c 'UPDATE Airport SET seen = sysdate() LIMIT 100'")
        time.sleep(3)


@contextmanager
def send_requests(rate_per_s: float, send: Callable[[Database, RID], object]) -> Iterator[None]:
    """Call `send` with a record at a steady rate during the block, for the chart of the request rates."""
    stop = threading.Event()

    def send_until_stopped() -> None:
        with Client("127.0.0.1:7101") as client:
            database = client.database("world")
            rid = next(iter(database.scan(class_name="Airport"))).rid
            # A fixed schedule keeps the total rate level, so that the chart shows only which node serves the requests.
            next_request_s = time.monotonic()
            while not stop.wait(next_request_s - time.monotonic()):
                send(database, rid)
                next_request_s += 1 / rate_per_s

    sender = threading.Thread(target=send_until_stopped)
    sender.start()
    try:
        yield
    finally:
        stop.set()
        sender.join()


def take_picture(page: Page, name: str, last_element: str) -> None:
    """Take the page down to the end of an element, so that no row is cut."""
    # Otherwise the link under the pointer is highlighted.
    page.mouse.move(0, 0)
    for width, folder in _FOLDERS_BY_WIDTH.items():
        page.set_viewport_size({"width": width, "height": 900})
        page.wait_for_timeout(1_000)
        bottom = page.locator(last_element).first.evaluate("element => element.getBoundingClientRect().bottom")
        # The menu needs this height.
        page.set_viewport_size({"width": width, "height": max(500, int(bottom) + 16)})
        page.screenshot(path=folder / f"status-{name}.png")


def take_rotation_picture(page: Page) -> None:
    """Take only the chart of the Backups view, after a backup has drained a node and returned it to service."""
    page.set_viewport_size({"width": 1100, "height": 900})
    # The chart begins 30 seconds before the backup, and the rate limit makes the backup last long enough to see.
    page.wait_for_timeout(32_000)
    run("backup --full --rate-limit 1500k")
    page.wait_for_timeout(25_000)
    box = page.locator(".traffic").evaluate("element => element.getBoundingClientRect().toJSON()")
    page.screenshot(
        path=ROOT / "docs" / "images" / "status-rotation.png",
        clip={"x": box["x"] - 16, "y": box["y"] - 16, "width": box["width"] + 32, "height": box["height"] + 24},
    )


def main(minutes: float) -> None:
    with (
        tempfile.TemporaryDirectory(prefix="quiesce-") as directory,
        sync_playwright() as playwright,
        ExitStack() as stack,
    ):
        os.environ["XDG_CONFIG_HOME"] = directory

        def start(*arguments: str) -> Daemon:
            daemon = Daemon(arguments, Path(directory, f"{arguments[0]}.log"), directory=Path(directory))
            daemon.start()
            stack.callback(daemon.stop)
            return daemon

        access = start("up", "--output", "json").wait_for_result()
        start("web")
        run(f"import {shlex.quote(str(EXAMPLES / 'world-3.2.49.json.gz'))} --database world")
        run("policies create nightly --every 1d --continuous 7d")
        write_for(40 * minutes)
        run("backup --policy nightly")
        run("drill --policy nightly")
        write_for(20 * minutes)

        page = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"]).new_page()
        page.goto("http://127.0.0.1:2480")
        page.get_by_label("User").fill(access["user"])
        page.get_by_label("Password").fill(access["password"])
        page.get_by_role("button", name="Log in").click()
        page.locator(".timeline .line").wait_for()
        take_picture(page, "timeline", ".timeline")

        run("console --database world -c 'CREATE CLASS Visit'")
        stack.enter_context(send_requests(_READS_PER_S, lambda database, rid: database.get([rid])))
        stack.enter_context(
            send_requests(
                _WRITES_PER_S, lambda database, rid: database.write([create({"to": rid}, class_name="Visit")])
            )
        )
        page.get_by_role("link", name="Backups").click()
        take_rotation_picture(page)

        page.wait_for_timeout(10_000)
        # The rate limit keeps the node drained for long enough.
        start("backup", "--full", "--rate-limit", "400k")
        page.wait_for_function("() => document.querySelector('progress')?.value >= 40", timeout=120_000)
        take_picture(page, "backups", "[aria-label=Schedules]")

        page.get_by_role("link", name="Nodes").click()
        page.locator("tbody").first.get_by_text("drained").first.wait_for()
        take_picture(page, "nodes", "table >> nth=2")


if __name__ == "__main__":
    main(float(sys.argv[1]))
