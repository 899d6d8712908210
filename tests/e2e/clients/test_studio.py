"""The status page, and OrientDB Studio, unmodified, in a real browser on a Quiesce cluster."""

from __future__ import annotations

import http.server
import re
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from dev.harness.cluster import Cluster, free_ports
from dev.harness.daemon import Daemon
from dev.harness.paths import ROOT, program, skip_for_missing_tool
from dev.harness.waiting import until
from tests.support.e2e.web import wait_for_web

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page, Route

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
GUIDE = ROOT / "docs" / "guide" / "orientdb.md"
FETCH_S = 240
# Studio is a script of 13 MB. With many other processes, its start has taken more than half a minute.
PAGE_MS = 120_000
PASSWORD = "correct horse"
# Studio asks for this on its own. The test answers, so that no request leaves the machine.
NEWS = re.compile(r"https://orientdb\.com/studio-news")


@pytest.fixture(scope="module")
def studio(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The archive of Studio, fetched with the command of the guide."""
    command = re.search(r"^mvn .*$", GUIDE.read_text(), re.MULTILINE)
    assert command is not None
    program("mvn", "Maven")
    directory = tmp_path_factory.mktemp("studio")
    done = subprocess.run(
        command[0].split(), cwd=directory, timeout=FETCH_S, capture_output=True, text=True, check=False
    )
    found = list(directory.glob("orientdb-studio-*.zip"))
    if not found:
        skip_for_missing_tool(f"Maven cannot fetch OrientDB Studio: {done.stdout[-500:]}")
    return found[0]


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    from playwright.sync_api import sync_playwright

    chromium = program("chromium", "Debian's package chromium")
    with sync_playwright() as running:
        # Without its sandbox, because containers often do not allow one.
        options = ["--no-sandbox", "--disable-background-networking"]
        browser = running.chromium.launch(executable_path=chromium, args=options)
        yield browser
        browser.close()


@pytest.fixture(scope="module")
def shop(cluster: Cluster) -> Cluster:
    """The cluster with the database `shop`, which has two persons who know each other."""
    with cluster.client() as client:
        client.users.create("ada", password=PASSWORD, roles=["developer", "monitor"])
        client.create_database("shop")
        for statement in (
            "CREATE CLASS Person EXTENDS V",
            "CREATE PROPERTY Person.name STRING",
            "CREATE CLASS Knows EXTENDS E",
            "INSERT INTO Person (name, born) VALUES ('Ada', 1815), ('Bob', 1900)",
            "CREATE EDGE Knows FROM (SELECT FROM Person WHERE name = 'Ada') TO (SELECT FROM Person WHERE name = 'Bob')",
        ):
            client.database("shop").command(statement)
    return cluster


def serve_web(cluster: Cluster, directory: Path, *options: str) -> Iterator[str]:
    """Run `quiesce web`, and yield its address."""
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    log = directory / "web.log"
    addresses = ["--cluster", cluster.addresses, "--coordinator", cluster.coordinator_address]
    web = Daemon(["web", "--listen", listen, *addresses, *options], log)
    web.start()
    wait_for_web(web)
    yield f"http://{listen}"
    assert web.stop() == 0, web.tail()


@pytest.fixture(scope="module")
def address(shop: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    yield from serve_web(shop, tmp_path_factory.mktemp("web"))


@pytest.fixture(scope="module")
def studio_address(studio: Path, shop: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    yield from serve_web(shop, tmp_path_factory.mktemp("web"), "--studio", str(studio))


@pytest.fixture(scope="module")
def page(browser: Browser, studio_address: str) -> Iterator[Page]:
    """Studio after the log-in. The page is shared, because it takes long to load.

    Requests to other hosts fail the last test.
    """
    page = browser.new_page(viewport={"width": 1400, "height": 900})
    page.set_default_timeout(PAGE_MS)
    foreign: list[str] = []
    page.on("request", lambda request: None if request.url.startswith(studio_address) else foreign.append(request.url))
    page.route(NEWS, lambda route: route.fulfill(body=""))
    page.goto(f"{studio_address}/studio/")
    page.locator("[ng-model=database]").select_option(label="shop")
    page.locator("[ng-model=username]").fill("ada")
    page.locator("[ng-model=password]").fill(PASSWORD)
    page.get_by_role("button", name="Connect").click()
    page.wait_for_url("**/database/shop/browse")
    # At the first log-in, Studio creates its class, and loads everything again.
    page.wait_for_load_state("networkidle")
    yield page
    page.close()
    assert [url for url in foreign if not NEWS.match(url) and not url.startswith("data:")] == []


@pytest.fixture
def status(browser: Browser, address: str) -> Iterator[Page]:
    """The status page after the log-in. Errors in its console and requests to other hosts fail the test."""
    page = browser.new_page(viewport={"width": 1280, "height": 820})
    page.set_default_timeout(PAGE_MS)
    troubles: list[str] = []
    page.on("console", lambda message: troubles.append(message.text) if message.type in ("error", "warning") else None)
    page.on("pageerror", lambda error: troubles.append(str(error)))
    page.on("request", lambda request: None if request.url.startswith(address) else troubles.append(request.url))
    page.goto(address)
    page.get_by_label("User").fill("ada")
    page.get_by_label("Password").fill(PASSWORD)
    page.get_by_role("button", name="Log in").click()
    yield page
    page.close()
    assert troubles == []


def continue_later(route: Route) -> None:
    time.sleep(0.5)
    route.continue_()


@pytest.mark.long
def test_each_status_page_view_responds_during_backup(status: Page, address: str, cluster: Cluster) -> None:
    """The rate of the second backup makes it last until it is cancelled."""

    def open_view(name: str) -> None:
        status.get_by_role("link", name=name).first.click()

    with cluster.backups() as backups, cluster.client() as client:
        first = backups.create().wait()
        job = backups.create(rate_limit=10)
        until(lambda: backups.get(job.id).step == "snapshot", 30, "the backup reads a drained replica")
        client.database("shop").command("CREATE CLASS Visit")
        for number in range(5):
            client.database("shop").command(f"INSERT INTO Visit SET number = {number}")
        status.reload()
        status.get_by_text("Yes, to today").wait_for()
        assert first.snapshot_id in status.locator(".next code").inner_text()
        open_view("Nodes")
        status.get_by_text(f"is drained: snapshot {backups.get(job.id).snapshot_id}").wait_for()
        open_view("Backups")
        status.get_by_text("Step snapshot").wait_for()
        status.locator(".chart canvas").wait_for()
        open_view("Snapshots")
        status.get_by_role("link", name="today").click()
        status.get_by_role("row", name=re.compile("^shop 3 ")).wait_for()
        backups.cancel(job.id)
        open_view("Nodes")
        status.get_by_text("All 3 nodes are serving clients").wait_for()
    open_view("Data")
    status.get_by_role("link", name="Person").click()
    status.get_by_role("cell", name="Ada", exact=True).wait_for()
    # A user may be faster than the list of databases.
    status.route("**/status/databases", continue_later)
    open_view("Query")
    status.get_by_label("Query", exact=True).fill("SELECT FROM Person WHERE name = 'Ada'")
    status.keyboard.press("Control+Enter")
    status.get_by_text(re.compile("^1 row in")).wait_for()
    status.get_by_role("radio", name="Graph").check()
    status.get_by_role("combobox", name="Vertex").select_option("Ada")
    status.get_by_role("button", name="Knows: show 1").click()
    status.get_by_text("Choose one of 2").wait_for(state="attached")
    status.get_by_role("radio", name="Explain").check()
    status.get_by_text("FETCH FROM CLASS Person").wait_for()
    change = status.request.post(f"{address}/status/query/shop", data={"command": "DELETE VERTEX Person"})
    assert (change.status, "non idempotent" in change.text()) == (400, True)


def query(page: Page, text: str) -> None:
    page.locator(".CodeMirror").first.click()
    page.keyboard.press("Control+A")
    page.keyboard.type(text)
    page.keyboard.press("Control+Enter")


def test_studio_edits_record_from_query_result(page: Page, cluster: Cluster) -> None:
    query(page, "SELECT FROM Person ORDER BY name")
    page.get_by_role("link", name=re.compile(r"^#\d+:0$")).first.click()
    name = page.locator("textarea").first
    name.wait_for()
    assert name.input_value() == "Ada"
    name.fill("Ada Lovelace")
    page.get_by_text("Save", exact=True).first.click()

    def saved() -> list[object]:
        with cluster.client() as client:
            return [
                dict(row)
                for row in client.database("shop").query("SELECT name, born FROM Person WHERE name LIKE 'Ada L%'")
            ]

    until(saved, 30, "the record is saved")
    # The other field is unchanged, and the vertex still has its edge.
    assert saved() == [{"name": "Ada Lovelace", "born": 1815}]
    with cluster.client() as client:
        assert [
            row["n"] for row in client.database("shop").query("SELECT out().size() AS n FROM Person ORDER BY n")
        ] == [0, 1]


def test_the_schema_is_shown(page: Page, studio_address: str) -> None:
    page.goto(f"{studio_address}/studio/index.html#/database/shop/schema")
    page.get_by_role("cell", name="Person", exact=True).first.wait_for()
    page.get_by_role("cell", name="Knows", exact=True).first.wait_for()


def test_studio_graph_expands_neighbours_of_vertex(page: Page, studio_address: str) -> None:
    page.goto(f"{studio_address}/studio/index.html#/database/shop/graph")
    # Studio fails if a query is faster than its own start.
    page.locator(".graph-container svg").wait_for()
    query(page, "SELECT FROM Person WHERE name = 'Bob'")
    vertex = page.locator("g.vertex")
    vertex.first.wait_for()
    assert vertex.count() == 1
    vertex.first.dblclick()
    vertex.nth(1).wait_for()


def test_cross_site_command_is_refused(browser: Browser, address: str, cluster: Cluster) -> None:
    """A browser sends such a request without asking the server first, because its body is plain text."""

    class ForeignPage(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"<title>Another site</title>")

        def log_message(self, *_: object) -> None:
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), ForeignPage) as site:
        threading.Thread(target=site.serve_forever, daemon=True).start()
        page = browser.new_page()
        page.goto(f"http://localhost:{site.server_port}")
        send = "url => fetch(url, {method: 'POST', mode: 'no-cors', body: 'DROP CLASS Person UNSAFE'}).then(() => 1)"
        with page.expect_response("**/command/shop/sql") as answer:
            page.evaluate(send, f"{address}/command/shop/sql")
        assert answer.value.status == 403
        page.close()
        site.shutdown()
    with cluster.client() as client:
        assert "Person" in {one.name for one in client.raw.get_definition("shop").classes}
