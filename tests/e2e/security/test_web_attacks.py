"""Callers who try to harm `quiesce web`, or to hide in the audit log. It runs as deployed: HTTPS, and no token."""

import base64
import contextlib
import http.client
import json
import os
import re
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import grpc
import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from playwright.sync_api import sync_playwright

from dev.harness.cli import quiesce, user_environment
from dev.harness.cluster import Cluster, free_ports
from dev.harness.daemon import Daemon
from dev.harness.paths import EXAMPLES, program
from dev.harness.waiting import until
from quiesce.errors import QuiesceError
from quiesce.limits import HTTP_CONNECTIONS, HTTP_IMPORTS_EXPORTS
from quiesce.rpc.conversion import to_protos
from quiesce.v1.audit_pb2 import AuditEntry
from quiesce.v1.query_pb2 import SelectRequest
from quiesce.v1.query_pb2_grpc import QueryStub
from quiesce_core.server.certificates import create_authority, issue_certificate
from quiesce_core.server.server import reserve_connection_limit
from tests.support.e2e.bystanders import DATABASE, Bystanders
from tests.support.e2e.web import wait_for_web
from tests.support.http_requests import FIELD_NAMES, JSON_VALUES, TEXTS, HttpRequest, generate_requests, list_routes

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
_PASSWORD = "correct horse"
_OWNER = "127.0.0.5"
_ATTACKER = "127.0.0.9"
_GENERATE_ONLY: dict[str, Any] = {"phases": [Phase.generate], "suppress_health_check": list(HealthCheck)}


def format_basic(user: str, password: str = _PASSWORD) -> str:
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


class AttackedSite:
    """A cluster with bystanders, and its web server."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.cluster = cluster
        self.bystanders = Bystanders(cluster)
        self.port, self.grpc_port = free_ports(2)
        self.authority = create_authority(directory)
        issue_certificate(directory, "web", directory / "web", days=60)
        self._context = ssl.create_default_context(cafile=self.authority)
        environment = user_environment() | {"QUIESCE_CA": os.environ["QUIESCE_CA"]}
        del environment["QUIESCE_CERTIFICATES"]
        arguments = [
            *("web", "--cluster", cluster.addresses, "--coordinator", cluster.coordinator_address),
            *("--listen", f"127.0.0.1:{self.port}", "--grpc", f"127.0.0.1:{self.grpc_port}"),
            *("--certificate", str(directory / "web" / "tls.crt"), "--key", str(directory / "web" / "tls.key")),
        ]
        self.web = Daemon(arguments, directory / "web.log", environment=environment)

    def create_user(self, name: str, role: Any, *databases: str) -> None:
        with self.cluster.client() as client:
            client.users.create(name, password=_PASSWORD, roles=[role], databases=databases)

    def connect(self, source: str = _OWNER) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection(
            "localhost", self.port, timeout=130, context=self._context, source_address=(source, 0)
        )

    def ask(
        self, method: str, path: str, body: str | bytes | None = None, source: str = _OWNER, **headers: str
    ) -> tuple[int, bytes]:
        with contextlib.closing(self.connect(source)) as connection:
            connection.request(method, path, body, {name.replace("_", "-"): value for name, value in headers.items()})
            response = connection.getresponse()
            return response.status, response.read()

    def open_page_session(self, user: str) -> str:
        with contextlib.closing(self.connect()) as connection:
            connection.request("POST", "/status/session", json.dumps({"user": user, "password": _PASSWORD}))
            return connection.getresponse().headers["Set-Cookie"].partition(";")[0]

    def begin_upload(self, path: str, sent_bytes: int, **headers: str) -> http.client.HTTPSConnection:
        """Send a part of a body."""
        connection = self.connect(_ATTACKER)
        connection.request("POST", path, b" " * sent_bytes, {"Content-Length": str(1 << 30), **headers})
        return connection

    def check_users_are_served(self, source: str = _OWNER) -> None:
        answer = self.ask("POST", f"/command/{DATABASE}/sql", "SELECT 1", source, Authorization=format_basic("bob"))
        assert answer[0] == 200, answer

    def wait_for_entry(self, user: str | None, call: str, **subject: str) -> AuditEntry:
        def find_entry() -> list[AuditEntry]:
            with self.cluster.client() as client:
                return [
                    entry
                    for entry in to_protos(client.audit.list_entries())
                    if user in (None, entry.user)
                    and entry.call == call
                    and subject.items() <= dict(entry.subject).items()
                ]

        return until(find_entry, 90, f"the audit log has {call} of {user}")[-1]


@pytest.fixture(scope="module")
def site(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[AttackedSite]:
    site = AttackedSite(cluster, tmp_path_factory.mktemp("web"))
    site.web.start()
    try:
        with cluster.client() as client:
            client.create_database("mine")
        site.create_user("root", "admin")
        site.create_user("bob", "reader", DATABASE)
        site.create_user("eve", "reader", "mine")
        site.create_user("dev", "developer", "mine")
        wait_for_web(site.web)
        yield site
    finally:
        site.web.kill()


@pytest.fixture(autouse=True)
def no_traceback(site: AttackedSite) -> Iterator[None]:
    offset = len(site.web.log.read_text())
    yield
    assert site.web.running
    assert "Traceback" not in (log := site.web.log.read_text()[offset:]), log


def test_a_guesser_gains_nothing_from_the_cache_and_does_not_lock_out_the_owner(site: AttackedSite) -> None:
    def guess(user: str, password: str) -> int:
        """Return the milliseconds that the guesser has to wait, or 0 if the password was checked."""
        headers = {"Authorization": format_basic(user, password), "X_Forwarded_For": f"192.0.2.{os.urandom(1)[0]}"}
        refusal = re.search(rb"after (\d+) ms", site.ask("GET", "/connect/mine", None, _ATTACKER, **headers)[1])
        return int(refusal[1]) if refusal else 0

    for user, has_session in (("cached", True), ("absent", False)):
        site.create_user(user, "reader")
        if has_session:
            site.open_page_session(user)
        until(lambda: guess(user, "wrong") > 6_000, 120, "the guesser is delayed", every_s=0.3)  # noqa: B023
        assert guess(user, _PASSWORD)
        assert site.ask("GET", "/connect/mine", Authorization=format_basic(user))[0] == 204
    assert site.wait_for_entry("absent", "Users/LogIn").source == f"{_OWNER} via 127.0.0.1"
    assert site.wait_for_entry("", "Users/LogIn", name="absent").source == f"{_ATTACKER} via 127.0.0.1"


def test_unauthenticated_callers_cannot_exhaust_web_server(site: AttackedSite) -> None:
    reserve_connection_limit()
    assert site.ask("GET", "/listDatabases")[0] == 401
    assert json.loads(site.ask("GET", "/listDatabases", Authorization=format_basic("eve"))[1])["databases"] == ["mine"]
    with contextlib.ExitStack() as attack, site.bystanders.unharmed():
        assert attack.enter_context(site.begin_upload("/status/session", 1 << 20).getresponse()).status == 413
        for _ in range(80):
            attack.callback(site.begin_upload("/status/session", 10_000).close)
        site.check_users_are_served()
        for _ in range(2 * HTTP_CONNECTIONS):
            attack.enter_context(socket.create_connection(("127.0.0.1", site.port), 60, (_ATTACKER, 0)))
        site.check_users_are_served()
        # Behind a proxy, users and attackers have the same address.
        site.check_users_are_served(_ATTACKER)
        assert len(list(Path(f"/proc/{site.web.pid}/fd").iterdir())) < HTTP_CONNECTIONS + 100


@pytest.mark.promise("P22", fault="costly queries through HTTP")
def test_query_cannot_exhaust_web_server_memory(site: AttackedSite) -> None:
    def read_peak_mib() -> int:
        status = Path(f"/proc/{site.web.pid}/status").read_text()
        return int(status.partition("VmHWM:")[2].split()[0]) >> 10

    # The engine accepts the text, but its sort key has four characters for each letter.
    statement = "SELECT 1 ORDER BY 'ᾂᾂ'" + ".replace('ᾂ', 'ᾂᾂᾂᾂᾂᾂᾂᾂᾂᾂ')" * 7
    with site.cluster.client() as client:
        token = client.users.create_token("eve").token
    credentials = grpc.ssl_channel_credentials(site.authority.read_bytes())
    before_mib = read_peak_mib()
    with grpc.secure_channel(f"localhost:{site.grpc_port}", credentials) as channel:
        answer = site.ask("POST", "/command/mine/sql", statement.encode(), Authorization=format_basic("eve"))
        assert b"256 MiB for one statement" in answer[1]
        request = SelectRequest(database="mine", statement=statement)
        with pytest.raises(grpc.RpcError, match="256 MiB for one statement"):
            list(QueryStub(channel).Select(request, metadata=(("authorization", f"Bearer {token}"),)))
    site.check_users_are_served()
    assert read_peak_mib() - before_mib < 400


def test_uploads_need_the_right_and_leave_room_for_the_administrator(site: AttackedSite) -> None:
    with contextlib.ExitStack() as attack, site.bystanders.unharmed():
        # The answer comes although the body never ends.
        refused = attack.enter_context(
            site.begin_upload("/import/mine", 9, Authorization=format_basic("eve")).getresponse()
        )
        assert b"needs the access right `schema`" in refused.read()
        assert site.ask("GET", "/connect/mine", Authorization=format_basic("dev"))[0] == 204
        for _ in range(2 * HTTP_IMPORTS_EXPORTS):
            attack.callback(site.begin_upload("/import/mine", 9, Authorization=format_basic("dev")).close)
        assert site.ask("POST", "/database/imported/plocal", Authorization=format_basic("root"))[0] == 200
        export = (EXAMPLES / "all-types-3.2.34.json.gz").read_bytes()
        assert site.ask("POST", "/import/imported", export, Authorization=format_basic("root"))[0] == 200
        assert site.ask("GET", f"/export/{DATABASE}", Authorization=format_basic("bob"))[0] == 200


def test_audit_log_records_changes_and_exports_and_resists_flooding(site: AttackedSite, tmp_path: Path) -> None:
    site.wait_for_entry(None, "Users/Create", name="dev", roles="developer", databases="mine")
    assert site.ask("GET", "/export/mine", Authorization=format_basic("eve"))[0] == 200
    exported = site.wait_for_entry("eve", "Records/Scan", database="mine", whole_database="true")
    assert exported.source == f"{_OWNER} via 127.0.0.1"
    assert site.ask("POST", "/command/mine/sql", "CREATE CLASS Secret", Authorization=format_basic("dev"))[0] == 200
    altered = site.wait_for_entry("dev", "Databases/AlterSchema", database="mine")
    assert ("Secret" in altered.subject["changes"], altered.source) == (True, exported.source)
    token = site.bystanders.create_user("leaked", ["developer"], database="loot")
    environment = user_environment() | {"QUIESCE_CA": os.environ["QUIESCE_CA"], "QUIESCE_TOKEN": token}
    del environment["QUIESCE_CERTIFICATES"]
    arguments = ("export", "loot", str(tmp_path / "loot.json.gz"), "--cluster", site.cluster.addresses)
    assert (answer := quiesce(*arguments, environment=environment)).code == 0, answer.error
    site.wait_for_entry("leaked", "Records/Scan", database="loot")
    with site.bystanders.connect(token) as client:
        for number in range(300):
            with pytest.raises(QuiesceError):
                client.drop_database(f"x{number}")
    site.wait_for_entry("leaked", "Databases/Drop")
    with site.cluster.client() as client:
        entries, _ = client.audit.verify()
    assert not [entry for entry in entries if entry.user == "leaked" and entry.chain == "calls"]


@pytest.fixture(scope="module")
def odd_database(site: AttackedSite) -> str:
    """A database with generated names and values, in vertices and edges. It has a snapshot."""
    root = format_basic("root")
    assert site.ask("POST", "/database/odd/plocal", Authorization=root)[0] == 200
    for statement in (
        "CREATE CLASS P EXTENDS V",
        "CREATE VERTEX V",
        "CREATE VERTEX P",
        "CREATE EDGE E FROM (SELECT FROM V) TO (SELECT FROM V)",
    ):
        assert site.ask("POST", "/command/odd/sql", statement, Authorization=root)[0] == 200

    @settings(max_examples=150, **_GENERATE_ONLY)
    @given(st.sampled_from("VE"), FIELD_NAMES, JSON_VALUES)
    def insert(class_name: str, name: str, value: str) -> None:
        # An edge without ends would be refused. #6:0 is the vertex of class P.
        ends = '"out":"#6:0","in":"#6:0",' if class_name == "E" else ""
        document = f'{{"@class":"{class_name}",{ends}{json.dumps(name)}:{value}}}'
        site.ask("POST", "/document/odd", document, Authorization=root)

    insert()
    with site.cluster.backups() as backups:
        backups.create().wait()
    return "odd"


def test_generated_addresses_and_fields_cause_no_script_error(site: AttackedSite, odd_database: str) -> None:
    views = ["restore", "backups", "nodes", "snapshots", "repositories", "data", "query"]
    sources = st.sampled_from([odd_database, f"{odd_database}@latest@default"])
    columns = st.builds(
        "SELECT {1} AS `{0}`, * FROM V".format, FIELD_NAMES, st.sampled_from(["1", "{'toString': 1}", "[]", "null"])
    )
    statements = st.sampled_from(["SELECT FROM V", "SELECT FROM E"]) | columns
    routes = st.one_of(
        st.tuples(st.just("query"), sources, st.sampled_from(["table", "graph", "json", "explain"]), statements),
        st.tuples(st.just("data"), sources | st.builds(f"{odd_database}@at:{{}}@default".format, TEXTS), st.just("V")),
        st.tuples(st.sampled_from(views) | FIELD_NAMES, TEXTS | FIELD_NAMES, TEXTS, TEXTS),
    )
    errors: list[str] = []
    with sync_playwright() as playwright:
        chromium = program("chromium", "Debian's package chromium")
        page = playwright.chromium.launch(executable_path=chromium, args=["--no-sandbox"]).new_page(
            ignore_https_errors=True
        )
        page.set_default_timeout(120_000)
        page.on("pageerror", lambda error: errors.append(f"{page.url[:300]}: {error}"))
        page.add_init_script(_COUNT_REQUESTS)
        page.goto(f"https://localhost:{site.port}/")
        page.get_by_label("User").fill("root")
        page.get_by_label("Password").fill(_PASSWORD)
        page.get_by_role("button", name="Log in").click()
        page.locator("nav").wait_for()

        def visit(route: tuple[str, ...]) -> None:
            page.evaluate(_VISIT, "#/" + "/".join(quote(part, safe="") for part in route))

        settings(max_examples=120, **_GENERATE_ONLY)(given(routes)(visit))()
        visit(("constructor",))
        visit(("query", odd_database, "table", "SELECT FROM V"))
        assert page.locator("tbody tr").count() > 10
    assert errors == []


_COUNT_REQUESTS = """
window.openRequests = 0;
const originalFetch = fetch;
window.fetch = async (...parts) => {
  openRequests++;
  try {
    const response = await originalFetch(...parts);
    await response.clone().text();
    return response;
  } finally {
    openRequests--;
  }
};
"""
# Opens an address, waits until the page is quiet, and chooses each vertex of a graph.
_VISIT = """async (hash) => {
  const pause = () => new Promise((resolve) => setTimeout(() => requestAnimationFrame(resolve), 20));
  location.hash = hash;
  for (let quiet = 0; quiet < 3; quiet = openRequests ? 0 : quiet + 1) await pause();
  const menu = document.querySelector(".graph select");
  for (const option of [...(menu?.options ?? [])].slice(1)) {
    menu.value = option.value;
    menu.dispatchEvent(new Event("change"));
    await new Promise((resolve) => setTimeout(resolve));
  }
}"""


def test_generated_requests_cause_no_traceback(site: AttackedSite, odd_database: str) -> None:
    statuses = set[int]()
    for route in list_routes():
        headers = {"Authorization": format_basic("root"), "Cookie": site.open_page_session("root")}
        has_body = route[0] in ("POST", "PUT", "PATCH")

        @settings(max_examples=150 if has_body and route[1] != "status/session" else 30, **_GENERATE_ONLY)
        @given(generate_requests(route, odd_database))
        def send(request: HttpRequest) -> None:
            statuses.add(site.ask(request.method, request.path, request.body, **headers | request.headers)[0])  # noqa: B023

        send()
    assert {200, 201, 204, 400, 401, 403, 404} <= statuses
