"""Requests that `quiesce web` refuses, its log-in and its sessions."""

import asyncio
import contextlib
import json
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from dev.harness.waiting import async_until
from quiesce.client import AsyncClient
from quiesce.client.access import AsyncUsers
from quiesce.client.raw import AsyncRawClient
from quiesce.errors import FileUnusable, NotAllowed, RequestTooLarge, UnknownDatabase
from quiesce.limits import HTTP_BODY_BYTES, HTTP_SESSION_S, HTTP_SESSIONS
from quiesce.v1.conditions_pb2 import HealthReport
from quiesce.v1.databases_pb2 import Database
from quiesce_cli.web import requests
from quiesce_cli.web.authentication import Authenticator
from quiesce_cli.web.files import Studio
from quiesce_cli.web.requests import WebSession
from quiesce_cli.web.server import WebServer
from quiesce_cli.web.sessions import WebSessions
from quiesce_core.server.certificates import create_authority
from quiesce_core.server.shares import SOLE_USER
from tests.support.client.scripted_servers import ScriptedServers
from tests.support.tools.asgi import LOGGED_IN, send_request

pytestmark = pytest.mark.extended

FOREIGN = [
    {"Origin": "http://evil.example"},
    {"Origin": "null"},
    # Another port of the same machine belongs to another program.
    {"Origin": "http://localhost:3000"},
    {"Sec-Fetch-Site": "cross-site"},
    {"Sec-Fetch-Site": "same-site"},
    # DNS rebinding: the attacker's host name resolves to this server.
    {"Host": "evil.example:2480", "Origin": "http://evil.example:2480", "Sec-Fetch-Site": "same-origin"},
    {"Host": ""},
]
OWN = [
    {},
    {"Origin": "http://localhost:2480", "Sec-Fetch-Site": "same-origin"},
    {"Host": "127.0.0.1:2480", "Origin": "http://127.0.0.1:2480"},
    {"Host": "[::1]:2480"},
    {"Host": "db.example", "Origin": "https://db.example"},
    # The user has typed the address.
    {"Sec-Fetch-Site": "none"},
]


@pytest.fixture
async def server(client: AsyncClient) -> WebServer:
    return WebServer(client, "", "localhost:2480", names=frozenset({"db.example"}))


@pytest.mark.parametrize("headers", FOREIGN, ids=str)
async def test_cross_origin_requests_are_refused(server: WebServer, headers: dict[str, str]) -> None:
    drop = await send_request(server, "POST", "/command/d/sql", LOGGED_IN | headers, b"DROP CLASS P UNSAFE")
    assert drop.status == 403
    assert drop.error
    assert (await send_request(server, "GET", "/server/version", headers)).status == 403


@pytest.mark.parametrize("headers", OWN, ids=str)
async def test_same_origin_requests_are_served(server: WebServer, headers: dict[str, str]) -> None:
    assert (await send_request(server, "GET", "/server/version", headers)).body == b"3.2.27"
    assert (await send_request(server, "GET", "/connect/d", LOGGED_IN | headers)).status == 204


async def test_a_session_belongs_to_one_database_and_ends(server: WebServer) -> None:
    connected = await send_request(server, "GET", "/connect/d", LOGGED_IN)
    cookie = {"Cookie": connected.headers["set-cookie"].partition(";")[0]}
    assert (await send_request(server, "GET", "/database/d", cookie)).json["currentUser"] == "ada"
    assert (await send_request(server, "GET", "/database/other", cookie)).status == 401
    other = {"Authorization": "Basic Ym9iOng="}
    assert (await send_request(server, "GET", "/database/d", cookie | other)).json["currentUser"] == "bob"
    left = await send_request(server, "GET", "/disconnect", cookie)
    assert (left.status, left.error) == (401, "Logged out")
    assert left.headers["set-cookie"].startswith("OSESSIONID=-;")
    assert (await send_request(server, "GET", "/database/d", cookie)).status == 401


@pytest.mark.parametrize("given", ["", "Basic !", "Basic YWRh", "Basic OnNlY3JldA==", "Bearer x", "Basic /w=="])
async def test_without_name_and_password_there_is_no_session(server: WebServer, given: str) -> None:
    answer = await send_request(server, "GET", "/connect/d", {"Authorization": given})
    assert answer.status == 401
    assert answer.headers["www-authenticate"] == 'Basic realm="OrientDB db-d"'
    script = {"Authorization": given, "X-Requested-With": "XMLHttpRequest"}
    assert "www-authenticate" not in (await send_request(server, "GET", "/connect/d", script)).headers


async def test_response_does_not_reveal_whether_a_database_exists(
    server: WebServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def no_database(_: AsyncClient, name: str) -> Database:
        raise UnknownDatabase(database=name)

    monkeypatch.setattr(AsyncRawClient, "get_definition", no_database)
    unknown = await send_request(server, "GET", "/connect/unknown", LOGGED_IN)
    assert (unknown.status, unknown.error) == (401, "401 Unauthorized.")


@pytest.mark.parametrize(
    ("method", "path"), [("GET", "/nothing/at/all"), ("GET", "/connect"), ("PUT", "/command/d/sql"), ("POST", "/")]
)
async def test_unknown_paths(server: WebServer, method: str, path: str) -> None:
    answer = await send_request(server, method, path, LOGGED_IN)
    assert (answer.status, answer.error) == (405, f"Command not found: {path.strip('/')}")


async def test_plus_means_a_space_only_in_encoded_statements(server: WebServer) -> None:
    encoded = "SELECT+'a+b%2Bc'+AS+s"
    form = LOGGED_IN | {"Content-Type": "application/x-www-form-urlencoded"}
    answers = [
        await send_request(server, "GET", f"/query/d/sql/{encoded}", LOGGED_IN),
        await send_request(server, "POST", f"/command/d/sql/{encoded}", LOGGED_IN),
        await send_request(server, "POST", "/command/d/sql", form, encoded.encode()),
        await send_request(server, "POST", "/command/d/sql", form, b"SELECT 'a b+c' AS s"),
    ]
    assert [answer.json["result"] for answer in answers] == [[{"s": "a b+c"}]] * 4


async def test_status_page_has_a_strict_content_security_policy(server: WebServer) -> None:
    page = await send_request(server, "GET", "/")
    assert "default-src 'none'" in page.headers["content-security-policy"]
    assert "unsafe" not in page.headers["content-security-policy"]
    assert b"status/app.js" in page.body
    known = {"If-None-Match": page.headers["etag"]}
    assert (await send_request(server, "GET", "/", known)).status == 304
    # A link of another site may lead to the page, but not to its data.
    link = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}
    assert (await send_request(server, "GET", "/", link)).status == 200
    assert (await send_request(server, "GET", "/status/session", link)).status == 403


async def test_the_status_page_works_without_a_coordinator(server: WebServer) -> None:
    for path in ("backups", "jobs", "job", "retention"):
        assert "--coordinator" in (await send_request(server, "GET", f"/status/{path}")).json["answer"]["parts"][0]
    start = await send_request(server, "POST", "/status/start-backup", {"Content-Type": "application/json"})
    assert start.status == 400
    assert "--coordinator" in start.json["message"]
    assert (await send_request(server, "GET", "/status/database/d")).status == 200
    assert (await send_request(server, "GET", "/status/unknown")).status == 404


async def test_time_fields_are_parsed_in_the_zone_of_the_browser(server: WebServer) -> None:
    answer = await send_request(server, "GET", "/status/time?text=2027-01-08_10-15&zone=Asia/Tokyo")
    assert answer.json == {"time_ms": 1_799_370_900_000}
    refusal = await send_request(server, "GET", "/status/time?text=2027-02-31&zone=UTC")
    assert refusal.status == 400
    assert "28 days" in refusal.json["message"]


async def test_a_missing_right_to_monitor_is_no_condition(server: WebServer, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fetch_health(*_: object, **__: object) -> tuple[HealthReport, SimpleNamespace]:
        report = HealthReport(conditions=[{"kind": "state-unknown"}, {"kind": "node-down"}])
        return report, SimpleNamespace(read_error=NotAllowed(user="bob", right="monitor"))

    monkeypatch.setattr("quiesce_cli.web.status.fetch_health", fetch_health)
    conditions = (await send_request(server, "GET", "/status/health")).json["conditions"]
    assert [condition["kind"] for condition in conditions] == ["node-down"]


async def test_the_status_page_has_its_own_session(
    client: AsyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = WebServer(AsyncClient("localhost:1", ca=create_authority(tmp_path)), "", "localhost:2480")
    monkeypatch.setattr(Authenticator, "log_in", lambda *_: asyncio.sleep(0, WebSession("ada", "", client)))
    assert (await send_request(server, "GET", "/status/nodes")).status == 401
    database = await send_request(server, "GET", "/connect/d", LOGGED_IN)
    stolen = database.headers["set-cookie"].partition(";")[0].replace("OSESSIONID", "QUIESCE")
    assert (await send_request(server, "GET", "/status/session", {"Cookie": stolen})).json["user"] is None
    empty = await send_request(server, "POST", "/status/session", body=b"{}")
    assert (empty.status, empty.json["reason"]) == (400, "INVALID_REQUEST")
    password = b'{"user": "ada", "password": "secret"}'
    begun = await send_request(server, "POST", "/status/session", {"Cookie": "QUIESCE=chosen-by-another"}, password)
    assert "chosen-by-another" not in begun.headers["set-cookie"]
    cookie = {"Cookie": begun.headers["set-cookie"].partition(";")[0]}
    session = (await send_request(server, "GET", "/status/session", cookie)).json
    assert session == {"user": "ada", "studio": False, "codes": False}
    assert (await send_request(server, "GET", "/connect/d", cookie)).status == 401
    await send_request(server, "DELETE", "/status/session", cookie)
    assert (await send_request(server, "GET", "/status/session", cookie)).json["user"] is None
    https = await send_request(server, "POST", "/status/session", body=password, scheme="https")
    assert https.headers["set-cookie"].endswith("; Secure")


async def test_internal_error_shows_no_details(server: WebServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AsyncRawClient, "list_databases", lambda _: 1 / 0)
    answer = await send_request(server, "GET", "/listDatabases")
    assert answer.status == 500
    assert "`quiesce web` log" in answer.error
    assert "division" not in answer.error


async def test_a_large_body_is_refused(server: WebServer) -> None:
    answer = await send_request(server, "POST", "/command/d/sql", LOGGED_IN, b" " * (HTTP_BODY_BYTES + 1))
    assert answer.status == 413
    assert str(RequestTooLarge(method="/command/d/sql", limit=8, unit="MiB")) in answer.error


async def test_the_memory_of_all_requests_is_limited(server: WebServer) -> None:
    memory = server.capacity.memory
    with memory.acquire(SOLE_USER, memory.capacity * 3 // 4):
        assert (await send_request(server, "POST", "/command/d/sql", LOGGED_IN, b"x" * (1 << 20))).status == 503
        assert (await send_request(server, "POST", "/command/d/sql", LOGGED_IN, b"SELECT 1")).status == 200
    assert (memory.used, server.capacity.requests.used, server.capacity.statements.used) == (0, 0, 0)


async def test_a_large_response_is_refused(server: WebServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "HTTP_RESPONSE_BYTES", 100)
    answer = await send_request(server, "POST", "/command/d/sql", LOGGED_IN, b"SELECT FROM P")
    assert answer.status == 500
    assert "add a LIMIT" in answer.error


async def test_a_statement_has_a_time_limit(server: WebServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "HTTP_STATEMENT_S", 0)
    answer = await send_request(server, "POST", "/command/d/sql", LOGGED_IN, b"SELECT FROM P")
    assert answer.status == 500
    assert "did not finish" in answer.error


@pytest.mark.parametrize(("text", "ends"), [("SELECT FROM P", True), ("INSERT INTO P SET x = 1", False)])
async def test_query_is_cancelled_when_its_client_disconnects(
    server: WebServer, cluster: ScriptedServers, text: str, ends: bool
) -> None:
    held = asyncio.Event()
    for node in cluster.nodes:
        node.before["Scan"] = node.before["Write"] = [held.wait] * 5
    leaves = asyncio.Event()
    asking = asyncio.create_task(send_request(server, "POST", "/command/d/sql", LOGGED_IN, text.encode(), leaves))
    await async_until(lambda: any({"Scan", "Write"} & set(node.calls) for node in cluster.nodes))
    leaves.set()
    done, _ = await asyncio.wait({asking}, timeout=60 if ends else 0.3)
    assert bool(done) is ends
    held.set()
    assert (await asking).status == (0 if ends else 200)


def test_sessions_expire_and_their_number_is_limited(client: AsyncClient) -> None:
    now = 0.0
    sessions = WebSessions(lambda: now)
    first, second = (sessions.add(WebSession("ada", "d", client)) for _ in range(2))
    now = HTTP_SESSION_S - 1
    assert sessions.find(first)
    now += 2
    assert sessions.find(second) is None
    assert sessions.find(first)
    other = sessions.add(WebSession("bob", "d", client))
    for _ in range(HTTP_SESSIONS):
        sessions.add(WebSession("ada", "d", client))
    assert sessions.find(first) is None
    # A user pushes out only its own sessions.
    assert sessions.find(other)


async def test_a_token_is_revoked_after_the_last_session_and_request(monkeypatch: pytest.MonkeyPatch) -> None:
    revoked = []

    async def revoke(users: AsyncUsers) -> None:
        revoked.append(users)

    monkeypatch.setattr(AsyncUsers, "revoke_tokens", revoke)
    now = 0.0
    sessions = WebSessions(lambda: now)
    client = AsyncClient("localhost:1")
    with contextlib.ExitStack() as request:
        sessions.add_login(login := WebSession("ada", "", client), "secret")
        sessions.retain_client(client, request)
        first, _ = (sessions.add(WebSession("ada", "d", client)) for _ in range(2))
        sessions.end_session(first)
        now = HTTP_SESSION_S + 1
        sessions.expire_sessions()
        assert sessions.find_login("ada", "secret") is login
        await sessions.close(1)
        assert not revoked
    assert sessions.find_login("ada", "secret") is None
    await sessions.close(1)
    assert revoked == [client.users]


async def test_studio_is_served_from_its_archive(client: AsyncClient, tmp_path: Path) -> None:
    archive = tmp_path / "studio.zip"
    with zipfile.ZipFile(archive, "w") as files:
        files.writestr("www/index.html", "<html>")
    server = WebServer(client, "", "localhost:2480", studio=Studio(archive))
    assert (await send_request(server, "GET", "/studio")).headers["location"] == "/studio/index.html"
    # A link of another site may lead here, but no other site may show the page in a frame.
    link = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}
    page = await send_request(server, "GET", "/studio/index.html", link)
    assert (page.status, page.body, page.headers["x-frame-options"]) == (200, b"<html>", "DENY")
    assert page.headers["content-type"].startswith("text/html")
    assert (await send_request(server, "GET", "/studio/../plugin.json")).status == 404
    assert (await send_request(server, "GET", "/listDatabases", link)).status == 403


def test_invalid_studio_archive_is_refused(tmp_path: Path) -> None:
    other = tmp_path / "other.zip"
    other.write_bytes(b"x")
    with pytest.raises(FileUnusable):
        Studio(other)
    with zipfile.ZipFile(other, "w") as files:
        files.writestr("README", "x")
    with pytest.raises(FileUnusable, match="not an OrientDB Studio archive"):
        Studio(other)


async def test_batch_failure_after_a_change_reports_the_change(server: WebServer, cluster: ScriptedServers) -> None:
    steps = [
        {"type": "cmd", "command": "INSERT INTO P SET n = 1"},
        {"type": "cmd", "command": "INSERT INTO Nothing SET n = 1"},
    ]
    answer = await send_request(server, "POST", "/batch/d", LOGGED_IN, json.dumps({"operations": steps}).encode())
    assert (answer.status, len(cluster.applied)) == (500, 1)
    assert "The database was changed" in answer.error
