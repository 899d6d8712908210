"""The public URL of `quiesce web`. tests/e2e/clients/test_web_behind_proxy.py uses nginx and a browser."""

import pytest
from structlog.testing import capture_logs

from quiesce.client import AsyncClient
from quiesce.errors import InvalidConfiguration
from quiesce_cli.web.origins import PublicUrl
from quiesce_cli.web.server import ENDPOINTS, WebServer
from tests.support.tools.asgi import LOGGED_IN, send_request

ORIGIN = "https://db.example:8443"
BROWSER = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}


@pytest.fixture
async def server(client: AsyncClient) -> WebServer:
    return WebServer(client, "", "localhost:2480", public_url=PublicUrl.parse(f"{ORIGIN}/tools/quiesce"))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("HTTPS://DB.Example:443", "https://db.example/"),
        ("http://db.example:443/a/B", "http://db.example:443/a/B/"),
        ("http://[::1]:80/quiesce/", "http://[::1]/quiesce/"),
    ],
)
def test_public_url_is_written_as_browsers_write_it(text: str, expected: str) -> None:
    assert str(PublicUrl.parse(text)) == expected


@pytest.mark.parametrize(
    "text",
    [
        "db.example",
        "ftp://db.example",
        "https://",
        "https://db.example:x",
        "https://ada@db.example",
        "https://db.example/?a",
        "https://db.example/#a",
        "https://db.example/a;b",
        "https://db.example/../a",
        "https://db.example/status/",
        "https://db.example/query",
    ],
)
def test_unusable_public_url_is_refused(text: str) -> None:
    with pytest.raises(InvalidConfiguration, match="--public-url"):
        PublicUrl.parse(text, reserved_segments=ENDPOINTS)


@pytest.mark.extended
@pytest.mark.parametrize("host", ["127.0.0.1:2480", "db.example", "db.example:8443", "upstream_name", "web:2480"])
@pytest.mark.parametrize("prefix", ["", "/", "/tools/quiesce"])
async def test_requests_are_served_with_any_host_and_path_that_a_proxy_sends(
    server: WebServer, host: str, prefix: str
) -> None:
    headers = {"Host": host, "Origin": ORIGIN, "Sec-Fetch-Site": "same-origin"}
    connected = await send_request(server, "GET", f"{prefix}/connect/d", LOGGED_IN | headers)
    assert connected.status == 204
    assert connected.headers["set-cookie"].endswith("; Path=/tools/quiesce/; HttpOnly; SameSite=Strict; Secure")
    assert b"status/app.js" in (await send_request(server, "GET", prefix or "/", headers)).body


@pytest.mark.extended
@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "https://evil.example"},
        {"Origin": "https://db.example"},
        # Without TLS, anyone on the network could have forged the page.
        {"Origin": "http://db.example:8443", "Host": "db.example:8443"},
        {"Origin": "http://printer", "Host": "printer"},
        {"Origin": ORIGIN, "Sec-Fetch-Site": "same-site"},
        {"Host": "evil.example"},
        {"Host": "evil.example", "X-Forwarded-Host": "db.example:8443"},
        {"Origin": "https://evil.example", "X-Forwarded-Host": "evil.example", "X-Forwarded-Proto": "https"},
    ],
    ids=str,
)
async def test_other_sites_are_refused_and_logged(server: WebServer, headers: dict[str, str]) -> None:
    with capture_logs() as lines:
        answer = await send_request(server, "POST", "/tools/quiesce/command/d/sql", LOGGED_IN | headers, b"SELECT 1")
    assert answer.status == 403
    assert [(line["reason"], line["source"]) for line in lines] == [(answer.error, "127.0.0.1")]


async def test_refusal_page_names_the_remedy_and_escapes_the_request(server: WebServer) -> None:
    page = await send_request(server, "GET", "/<script>", BROWSER)
    assert page.headers["content-type"].startswith("text/html")
    assert f"&lt;script&gt;. Open the page at {ORIGIN}/tools/quiesce/".encode() in page.body
