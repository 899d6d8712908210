"""The view Backups of the status page and its two buttons, with TLS, users and two coordinators.

`quiesce web` has the certificate of a daemon here, so it would be allowed everything if it used its own rights.
"""

import contextlib
import http.client
import json
import re
import threading
from collections.abc import Iterator
from http import HTTPStatus
from typing import Any

import pytest
from playwright.sync_api import Browser, Locator, Page, expect

from dev.harness.cluster import Cluster, free_ports, without_test_certificate
from dev.harness.waiting import until
from quiesce.client import Coordinator
from quiesce.errors import BackupQueueFull, QuiesceError
from quiesce.limits import REQUESTED_BACKUPS_PER_USER
from quiesce.records import create
from quiesce.rpc.conversion import to_protos
from quiesce.v1.audit_pb2 import AuditEntry
from quiesce.v1.databases_pb2 import ClassDefinition, SchemaChange
from quiesce.v1.jobs_pb2 import JOB_STATE_CANCELLED, JOB_STATE_RUNNING, JOB_STATE_SUCCEEDED, Job
from quiesce_cli.json_forms import to_json_form
from quiesce_coordinator.jobs.backup.steps import BackupStep
from tests.robustness.crashes.history import RecordingWriter
from tests.support.e2e.backup import read_until
from tests.support.e2e.people import DATABASE, make_database
from tests.support.e2e.web import PASSWORD, log_in, open_browser, open_page, running_web
from tests.support.http_receiver import running_receiver

# Each class has a page of its own. At this rate limit, a backup reads one in two seconds, and lasts for five minutes.
CLASSES = 150
RECORD_BYTES = 6_000
SLOW_BYTES_PER_S = 3_000
JSON = {"Content-Type": "application/json"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with (
        Cluster(tmp_path_factory.mktemp("cluster"), coordinators=2) as running,
        running.client() as client,
        Coordinator(running.coordinator_address, **running.credentials) as coordinator,
    ):
        make_database(client, people=5)
        names = [f"Class{number}" for number in range(CLASSES)]
        client.raw.alter_schema(DATABASE, [SchemaChange(create_class=ClassDefinition(name=name)) for name in names])
        client.database(DATABASE).write([create({"text": "x" * RECORD_BYTES}, class_name=name) for name in names])
        client.users.create("ada", password=PASSWORD, roles=["backup"])
        client.users.create("monitor", password=PASSWORD, roles=["monitor"])
        client.users.create("limited", password=PASSWORD, roles=["operator"], databases=[DATABASE])
        client.users.create("reader", password=PASSWORD, roles=["reader"])
        coordinator.policies.create("leap-day", cron="30 2 29 2 *")
        yield running


@contextlib.contextmanager
def serve_page(cluster: Cluster) -> Iterator[str]:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    options = ("--cluster", cluster.addresses, "--coordinator", cluster.coordinator_address)
    with running_web(address, cluster.directory / "web.log", *options):
        yield address


@pytest.fixture(scope="module")
def address(cluster: Cluster) -> Iterator[str]:
    with serve_page(cluster) as address:
        yield address


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with open_browser() as browser:
        yield browser


@pytest.fixture
def page(browser: Browser, address: str) -> Iterator[Page]:
    with open_page(browser, f"http://{address}/#/backups") as page:
        yield page


def connect_as_page_user(cluster: Cluster) -> Coordinator:
    with cluster.client() as client:
        credentials = cluster.credentials.copy()
        credentials["token"] = client.users.create_token("ada").token
    return Coordinator(cluster.coordinator_address, **credentials)


@contextlib.contextmanager
def slow_backup(cluster: Cluster) -> Iterator[Job]:
    """Run a backup as the page's user during the block, and provide it when it is in the step `snapshot`."""
    with connect_as_page_user(cluster) as coordinator:
        backups = coordinator.backups
        job = backups.create(rate_limit=SLOW_BYTES_PER_S, full=True)
        try:
            until(lambda: backups.get(job.id).step == "snapshot", 60, "the backup reads its replica")
            yield backups.get(job.id).proto
        finally:
            job.cancel()


@contextlib.contextmanager
def read_and_write_load(cluster: Cluster) -> Iterator[None]:
    stop = threading.Event()
    failures: list[QuiesceError] = []
    with cluster.client() as client:
        reader = threading.Thread(target=read_until, args=(client, stop, failures, []))
        writer = RecordingWriter(client, first=1_000)
        reader.start()
        writer.start()
        try:
            yield
        finally:
            stop.set()
            writer.ended.set()
            reader.join()
            writer.join()
    assert failures == []
    assert writer.failures == []


def list_backups(cluster: Cluster) -> list[Job]:
    with cluster.backups() as backups:
        return to_protos(backups.list())


def wait_for_audit_entry(cluster: Cluster, user: str, call: str) -> AuditEntry:
    with cluster.client() as client:

        def find_entries() -> list[AuditEntry]:
            return [
                entry for entry in to_protos(client.audit.list_entries()) if entry.user == user and entry.call == call
            ]

        return until(find_entries, 90, f"the audit log has {call} of {user}")[-1]


def send(address: str, method: str, path: str, headers: dict[str, str]) -> tuple[int, Any]:
    """Send exactly these headers, which a browser would not do."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        connection.request(method, f"/status/{path}", "{}" if method == "POST" else None, headers)
        response = connection.getresponse()
        return response.status, json.loads(response.read())


def get_cookie(page: Page) -> dict[str, str]:
    [cookie] = page.context.cookies()
    return {"Cookie": f"{cookie['name']}={cookie['value']}"}


def get_reads_cell(page: Page, node_id: int) -> Locator:
    traffic = page.get_by_role("region", name="Requests per second")
    return traffic.get_by_role("row", name=f"Node {node_id}").get_by_role("cell").nth(1)


@pytest.mark.long
def test_double_click_on_back_up_now_makes_one_audited_snapshot(cluster: Cluster, page: Page) -> None:
    earlier_jobs = list_backups(cluster)
    starts: list[str] = []
    page.on("request", lambda request: starts.append(request.url) if "start-backup" in request.url else None)
    log_in(page)
    schedule = page.get_by_role("table", name="Schedules").get_by_role("row", name="leap-day")
    expect(schedule).to_contain_text(re.compile(r"30 2 29 2 \* UTC.*2[89] Feb"))

    with page.expect_response("**/status/start-backup") as answer:
        page.get_by_role("button", name="Back up now").dblclick()
    job_id = answer.value.json()["job_id"]
    row = page.get_by_role("table", name="Jobs").get_by_role("row", name=job_id)
    expect(row).to_contain_text("succeeded")
    expect(page.get_by_role("button", name="Back up now")).to_be_enabled()

    job, *other_jobs = list_backups(cluster)
    assert (job.id, job.state) == (job_id, JOB_STATE_SUCCEEDED)
    assert len(starts) == 1
    assert len(other_jobs) == len(earlier_jobs)
    entry = wait_for_audit_entry(cluster, "ada", "Backups/Create")
    assert entry.result in ("STARTED", "OK")
    assert entry.subject["job_id"] == job_id
    # The browser, `quiesce web`, and perhaps a coordinator that has forwarded the call to the leader.
    assert entry.source.split(" via ") in (["127.0.0.1"] * 2, ["127.0.0.1"] * 3)
    expect(row).to_contain_text(job.snapshot_id)
    page.get_by_role("link", name="Snapshots").click()
    expect(page.get_by_role("rowheader", name=job.snapshot_id)).to_be_visible()


@pytest.mark.long
def test_back_up_now_takes_a_label_and_a_policy(cluster: Cluster, page: Page) -> None:
    log_in(page)
    page.get_by_label("Label").fill("latest")
    page.get_by_role("button", name="Back up now").click()
    expect(page.locator(".headline").get_by_role("alert")).to_contain_text("latest")

    label = "x" * 100
    page.get_by_label("Label").fill(label)
    page.get_by_label("Policy").select_option("leap-day")
    page.get_by_role("button", name="Back up now").click()
    row = page.get_by_role("table", name="Jobs").get_by_role("row", name=label)
    expect(row).to_contain_text("succeeded")
    expect(row).to_contain_text("leap-day, by ada")
    expect(page.get_by_label("Label")).to_be_empty()
    job = list_backups(cluster)[0]
    assert (job.policy, job.backup.request.label) == ("leap-day", label)

    page.set_viewport_size({"width": 1280, "height": 800})
    page.get_by_role("link", name="Snapshots").click()
    expect(page.get_by_role("rowheader", name=label)).to_be_visible()
    expect(page.get_by_role("columnheader", name="After the next backup")).to_be_in_viewport(ratio=1)


@pytest.mark.long
def test_page_shows_progress_and_drain_and_cancels_the_backup(cluster: Cluster, page: Page) -> None:
    """The README's picture shows the same: one node serves nothing, and the others serve reads and writes."""
    with read_and_write_load(cluster), cluster.client() as client:
        for node_id in cluster.members:
            until(lambda: any(client.admin.request_rate(node_id).reads), 60, "each node serves reads")  # noqa: B023
        with slow_backup(cluster) as job:
            drained_node = job.backup.node_id
            until(lambda: not any(client.admin.request_rate(drained_node, 2).reads), 60, "the load has left")
            # The page is opened in the middle of the backup, and still has the time before it.
            with page.expect_request("**/status/traffic?since_ms=*") as traffic:
                log_in(page)

            def has_load_and_then_none() -> bool:
                nodes = page.request.get(traffic.value.url).json().get("nodes", [])
                rates: list[float | None] = next(
                    (node["rates"] for node in nodes if node["node_id"] == drained_node), []
                )
                return any(rates) and rates[-1] == 0

            until(has_load_and_then_none, 60, "the line of the drained node falls to zero")
            expect(page.locator(".traffic canvas")).to_be_visible()
            expect(get_reads_cell(page, drained_node)).to_have_text("0")
            expect(page.get_by_role("row", name=f"Node {drained_node} drained")).to_be_visible()
            for node_id in cluster.members.keys() - {drained_node}:
                expect(get_reads_cell(page, node_id)).to_have_text(re.compile("^[1-9]"))
            leader_row = page.get_by_role("row", name=f"Node {cluster.leader()} (leader)")
            expect(leader_row.get_by_role("cell").last).to_have_text(re.compile("^[1-9]"))

            running = page.get_by_role("region", name="Running backup")
            expect(running).to_contain_text("Step snapshot")
            expect(running).to_contain_text(re.compile(r"\d+ %\s*about .+ left\s*\d+ of \d+ pages"))
            assert running.get_by_role("progressbar").evaluate("bar => bar.position") < 1
            expect(page.get_by_role("button", name="Back up now")).to_be_disabled()
            page.set_viewport_size({"width": 390, "height": 800})
            until(lambda: page.evaluate("document.documentElement.scrollWidth <= innerWidth"), 30, "the page fits")

            running.get_by_role("button", name="Cancel").click()
            expect(page.get_by_role("row", name=job.id)).to_contain_text("cancelled")
            expect(running).to_have_count(0)
            assert list_backups(cluster)[0].state == JOB_STATE_CANCELLED
        expect(get_reads_cell(page, drained_node)).to_have_text(re.compile("^[1-9]"))
    entry = wait_for_audit_entry(cluster, "ada", "Jobs/Cancel")
    assert (entry.result, entry.subject["job_id"]) == ("OK", job.id)


@pytest.mark.long
def test_step_without_measurable_progress_has_no_bar(cluster: Cluster, page: Page) -> None:
    with slow_backup(cluster) as job:
        # Such steps take milliseconds, so the page gets one in place of the real step.
        job.step = BackupStep.PUBLISH
        job.backup.step_description = BackupStep.PUBLISH.description
        job.ClearField("progress")
        page.route(f"**/status/job/{job.id}", lambda route: route.fulfill(json={"job": to_json_form(job)}))
        log_in(page)
        running = page.get_by_role("region", name="Running backup")
        expect(running).to_contain_text("Step publish: writing the manifest")
        expect(running.get_by_role("progressbar")).to_have_count(0)
        expect(running).not_to_contain_text("%")


@pytest.mark.long
def test_page_shows_why_the_coordinator_refuses_a_backup(cluster: Cluster, page: Page) -> None:
    with page.expect_response("**/status/jobs") as idle:
        log_in(page)
    # The page does not learn of the other backups before the click.
    idle_jobs = idle.value.json()
    page.route("**/status/jobs", lambda route: route.fulfill(json=idle_jobs))
    with slow_backup(cluster), connect_as_page_user(cluster) as coordinator, contextlib.ExitStack() as queued_jobs:
        for _ in range(REQUESTED_BACKUPS_PER_USER - 1):
            queued_jobs.callback(coordinator.backups.create().cancel)
        page.get_by_role("button", name="Back up now").click()
        refusal = BackupQueueFull(owner="user `ada`", limit=REQUESTED_BACKUPS_PER_USER)
        expect(page.locator(".headline").get_by_role("alert")).to_contain_text(refusal.message().replace("`", ""))


@pytest.mark.long
@pytest.mark.parametrize("user", ["monitor", "limited"])
def test_user_without_the_right_has_no_buttons_and_is_refused(
    cluster: Cluster, address: str, page: Page, user: str
) -> None:
    """An operator who is limited to some databases may not back up, although the role has the right."""
    with slow_backup(cluster) as job:
        log_in(page, user)
        expect(page.get_by_role("region", name="Running backup")).to_contain_text("Step snapshot")
        expect(page.locator("main").get_by_role("button", name=re.compile("Back up|Cancel"))).to_have_count(0)
        for path in ("start-backup", f"cancel-backup/{job.id}"):
            status, error = send(address, "POST", path, get_cookie(page) | JSON)
            assert (status, error["reason"]) == (HTTPStatus.FORBIDDEN, "NOT_ALLOWED")
        assert list_backups(cluster)[0].state == JOB_STATE_RUNNING
    assert wait_for_audit_entry(cluster, user, "Backups/Create").result == "NOT_ALLOWED"


@pytest.mark.long
def test_reader_sees_neither_jobs_nor_request_rates(address: str, page: Page) -> None:
    log_in(page, "reader")
    expect(page.locator(".headline")).to_contain_text("needs the access right monitor")
    assert send(address, "GET", "traffic", get_cookie(page))[0] == HTTPStatus.FORBIDDEN


@pytest.mark.long
def test_forged_requests_neither_start_nor_cancel_a_backup(cluster: Cluster, address: str, page: Page) -> None:
    log_in(page)
    cookie = get_cookie(page)
    forgeries = [
        (cookie | JSON | {"Origin": "http://evil.example"}, HTTPStatus.FORBIDDEN),
        (cookie | JSON | {"Sec-Fetch-Site": "cross-site"}, HTTPStatus.FORBIDDEN),
        (cookie | JSON | {"Host": "evil.example"}, HTTPStatus.FORBIDDEN),
        # A form in an old browser, which does not say where it comes from.
        (cookie | {"Content-Type": "text/plain; application/json"}, HTTPStatus.BAD_REQUEST),
        (cookie, HTTPStatus.BAD_REQUEST),
        (JSON, HTTPStatus.UNAUTHORIZED),
    ]

    def check_refusals(path: str) -> None:
        jobs_before = [(job.id, job.state) for job in list_backups(cluster)]
        for headers, status in forgeries:
            assert send(address, "POST", path, headers)[0] == status, headers
        assert send(address, "GET", path, cookie | JSON)[0] == HTTPStatus.NOT_FOUND
        assert [(job.id, job.state) for job in list_backups(cluster)] == jobs_before

    check_refusals("start-backup")
    with slow_backup(cluster) as job:
        check_refusals(f"cancel-backup/{job.id}")


@pytest.mark.long
def test_cross_site_form_cannot_start_a_backup_without_authentication(
    browser: Browser, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """Such a cluster needs no cookie, so `SameSite` does not protect it."""
    with (
        without_test_certificate(),
        Cluster(tmp_path_factory.mktemp("open"), size=1) as cluster,
        serve_page(cluster) as address,
        running_receiver() as other_site,
        open_page(browser, f"http://{address}/#/backups") as page,
    ):
        page.get_by_role("button", name="Back up now").click()
        expect(page.get_by_role("table", name="Jobs")).to_contain_text("succeeded")

        url = f"http://{address}/status/start-backup"
        page.goto(other_site.url)
        page.set_content(f'<form method="post" enctype="text/plain" action="{url}"><button>Win</button></form>')
        with page.expect_response(url) as answer:
            page.get_by_role("button", name="Win").click()
        assert answer.value.status == HTTPStatus.FORBIDDEN
        assert len(list_backups(cluster)) == 1


@pytest.mark.long
def test_label_names_a_snapshot_in_the_address_of_a_view(cluster: Cluster, address: str, page: Page) -> None:
    with cluster.client() as client, cluster.backups() as backups:
        client.users.create("analyst", password=PASSWORD, roles=["monitor", "reader"])
        snapshot_id = backups.create(label="ada@release/1.2").wait().snapshot_id
        for _ in range(2):
            backups.create(label="shared").wait()
        client.database(DATABASE).command("DELETE FROM Person WHERE number = 0")
    log_in(page, "analyst")

    page.goto(f"http://{address}/#/snapshots/ada%40release%2F1.2")
    expect(page.locator("a[aria-expanded=true] ~ code.id")).to_have_text(snapshot_id)
    page.goto(f"http://{address}/#/snapshots/shared")
    expect(page.get_by_role("alert")).to_contain_text("2 snapshots have had it")

    page.goto(f"http://{address}/#/data/{DATABASE}%40ada%40release%2F1.2%40default")
    changes = page.get_by_role("region", name="Changes")
    expect(changes).to_contain_text("1 record removed")
    expect(page.get_by_text(f"Recovery point: snapshot {snapshot_id}")).to_contain_text("repository default")
    expect(changes).to_contain_text("Comparing all records with the live database, because continuous backup is off.")
    # The label could become ambiguous before the user runs the command.
    expect(changes).to_contain_text(f"quiesce recover {snapshot_id} ")
    expect(page.get_by_label("As of")).to_contain_text("(ada@release/1.2)")

    # A headline that repeats a long name or address must still fit on a phone.
    unknown_label = "w" * 80
    page.set_viewport_size({"width": 390, "height": 800})
    page.goto(f"http://{address}/#/data/{DATABASE}%40{unknown_label}%40default")
    expect(page.locator(".headline .first")).to_contain_text(unknown_label)
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
