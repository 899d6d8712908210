"""Clients of `quiesce web`: HTTP requests, and a browser."""

import base64
import http.client
import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from dev.harness.cli import quiesce
from dev.harness.daemon import Daemon
from dev.harness.paths import program
from dev.harness.waiting import PATIENCE, until
from quiesce.errors import UserExists
from tests.support.e2e.production import Production

SQL = "/command/shop/sql"
HEADERS = {"Authorization": f"Basic {base64.b64encode(b'ada:correct horse').decode()}"}


class Web:
    """A client of `quiesce web`, which opens a connection for each request."""

    def __init__(self, port: int, grpc_port: int = 0) -> None:
        self.port = port
        self.grpc_port = grpc_port

    def ask(self, method: str, path: str, body: Any = None, **headers: str) -> tuple[int, Any]:
        """Return the status and the content of the answer."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE * 60)
        text = body if body is None or isinstance(body, str | bytes) else json.dumps(body)
        connection.request(method, path, text, HEADERS | {name.replace("_", "-"): v for name, v in headers.items()})
        response = connection.getresponse()
        content = response.read()
        connection.close()
        return response.status, json.loads(content) if content else None

    def rows(self, statement: str) -> list[dict[str, Any]]:
        status, content = self.ask("POST", SQL, statement)
        assert status == 200, content
        return list(content["result"])


PASSWORD = "a password of the tests"
SECOND_POLICY = "weekly"
WAIT_MS = 90_000
# Collects the kinds of controls that the page has shown, and those that were used.
_TRACK_CONTROLS = """
const CONTROLS = "a, button, input, select, textarea, summary";
const describe = (control) => [
  control.closest("nav") ? control.getAttribute("href") : location.hash.split("/")[1] ?? "restore",
  control.parentElement.closest("[class]")?.className, control.tagName, control.name === "mode" ? control.value : "",
].join(" ");
const describeAnywhere = (control) => (control.tagName === "SUMMARY" || control.closest(".command, .log-in")
  ? `${control.parentElement.className} ${control.tagName} ${control.type}` : describe(control));
window.shownControls = new Set();
window.usedControls = new Set();
new MutationObserver(() => document.querySelectorAll(CONTROLS).forEach((control) => {
  control.kind ??= describeAnywhere(control);
  shownControls.add(control.kind);
})).observe(document, { childList: true, subtree: true });
for (const type of ["click", "input"]) {
  addEventListener(type, (event) => usedControls.add(event.target.closest(CONTROLS)?.kind), true);
}
"""


def build_patient_web_daemon(options: list[str], log: Path) -> Daemon:
    """Return `quiesce web` with longer timeouts, so that a large statement also finishes beside other tests."""
    code = f"from quiesce import limits\nlimits.HTTP_STATEMENT_S *= {PATIENCE}\nlimits.HTTP_REQUEST_S *= {PATIENCE}\n"
    daemon = Daemon(["web", *options], log)
    daemon.add_startup_code(code, log.with_name("web-startup"))
    return daemon


def wait_for_web(web: Daemon) -> None:
    """Wait until `quiesce web` has printed its address, which it does when all its ports are open."""
    until(lambda: "The status page is at" in web.log.read_text(), 60, "`quiesce web` listens")


@contextmanager
def running_web(address: str, log: Path, *options: str, environment: dict[str, str] | None = None) -> Iterator[None]:
    web = Daemon(["web", "--listen", address, *options], log, environment=environment)
    web.start()
    try:
        wait_for_web(web)
        yield
    finally:
        web.kill()


@contextmanager
def open_browser(*options: str) -> Iterator[Browser]:
    with sync_playwright() as playwright:
        chromium = program("chromium", "Debian's package chromium")
        yield playwright.chromium.launch(executable_path=chromium, args=["--no-sandbox", *options])


@contextmanager
def open_page(browser: Browser, url: str) -> Iterator[Page]:
    """Open a page with cookies of its own. An error in a script fails the test."""
    with browser.new_page(
        viewport={"width": 1280, "height": 720}, permissions=["clipboard-read", "clipboard-write"]
    ) as page:
        page.set_default_timeout(WAIT_MS)
        expect.set_options(timeout=WAIT_MS)
        script_errors: list[str] = []
        page.on("pageerror", lambda error: script_errors.append(str(error)))
        page.add_init_script(_TRACK_CONTROLS)
        page.goto(url)
        yield page
        assert script_errors == []


@pytest.fixture
def page(site: Production) -> Iterator[Page]:
    """The page before the log-in."""
    # Browsers offer the clipboard to every loopback address.
    address = f"{site.subnet}.1:2480"
    with (
        running_web(address, site.operator / "web.log", environment=dict(site.environment)),
        open_browser() as browser,
        open_page(browser, f"http://{address}/") as page,
    ):
        yield page
        take_screenshot(page, site, "last")


def create_user(site: Production, name: str, *options: str) -> None:
    """On a busy machine, the hash of the password may take so long that the answer is lost."""

    def try_create() -> bool:
        arguments = ("users", "create", name, *options, "--password-file", "-")
        answer = quiesce(*arguments, script=PASSWORD, environment=site.environment, timeout_s=120)
        return answer.code == 0 or answer.failure is UserExists

    until(try_create, 180, "the user exists", every_s=3)


def take_screenshot(page: Page, site: Production, name: str) -> None:
    page.screenshot(path=site.operator.parents[1] / "screenshots" / f"{name}.png")
    assert "`" not in page.locator("body").inner_text()


def submit_password(page: Page, password: str, user: str = "ada") -> None:
    page.get_by_label("User").fill(user)
    page.get_by_label("Password").fill(password)
    page.get_by_role("button", name="Log in").click()


def log_in(page: Page, user: str = "ada") -> None:
    """On a busy machine, an attempt may time out."""

    def try_log_in() -> bool:
        with page.expect_response(lambda response: response.request.method == "POST") as answer:
            submit_password(page, PASSWORD, user)
        return answer.value.ok

    until(try_log_in, 180, "the user is logged in", every_s=3)
