"""The status page and OrientDB's HTTP interface behind real nginx, in a real browser."""

import base64
import contextlib
import json
import ssl
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from dev.harness.cluster import Cluster, free_ports
from quiesce_core.server.certificates import create_authority, issue_certificate
from tests.support.deployment.proxies import run_nginx
from tests.support.e2e.web import PASSWORD, WAIT_MS, open_browser, running_web, submit_password

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]

# nginx sends the name of the upstream as `Host`. It refuses bodies above 1 KiB, so that a test can exceed the limit.
NGINX_SITE = """
upstream quiesce_web {{ server {web_address}; }}
server {{
    listen 127.0.0.1:{port} {ssl};
    ssl_certificate {certificates}/tls.crt;
    ssl_certificate_key {certificates}/tls.key;
    client_max_body_size 1k;
    {locations}
}}
"""
AT_ROOT = "location / { proxy_pass http://quiesce_web; }"
KEEPS_PREFIX = "location /quiesce { proxy_pass http://quiesce_web; }"
REMOVES_PREFIX = "location /quiesce/ { proxy_pass http://quiesce_web/; }"
# nginx turns /quiesce into /, and /quiesce/ into //.
REMOVES_PREFIX_WITHOUT_SLASH = "location /quiesce { proxy_pass http://quiesce_web/; }"
# Chromium resolves this name to the loopback address, but does not treat it as secure, as it would `localhost`.
HOST = "db.corp.test"


@dataclass(frozen=True)
class ProxiedSite:
    """nginx with `quiesce web` behind it, and a page of the browser. Closing `web` stops only the web server."""

    port: int
    origin: str
    page: Page
    web: contextlib.ExitStack
    web_log: Path

    def log_in(self, path: str) -> None:
        self.page.goto(self.origin + path)
        submit_password(self.page, PASSWORD)

    def run_query(self, statement: str) -> None:
        self.page.get_by_role("link", name="Query").click()
        self.page.locator("[name=statement]").fill(statement)
        self.page.get_by_role("button", name="Run").click()

    def expect_text(self, text: str) -> None:
        expect(self.page.get_by_text(text).first).to_be_visible(timeout=WAIT_MS)


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with open_browser("--host-resolver-rules=MAP *.test 127.0.0.1", "--no-proxy-server") as browser:
        yield browser


@pytest.fixture(scope="module")
def shop(cluster: Cluster) -> Cluster:
    with cluster.client() as client:
        client.users.create("ada", password=PASSWORD, roles=["developer", "monitor"])
        client.create_database("shop")
    return cluster


@dataclass(frozen=True)
class SiteFactory:
    cluster: Cluster
    browser: Browser
    directory: Path
    cleanup: contextlib.ExitStack

    def start(self, locations: str, public_url: str, *, scheme: str = "https") -> ProxiedSite:
        """Start the servers. In `public_url`, `{port}` stands for the port of nginx."""
        web_port, port = free_ports(2)
        web_address = f"127.0.0.1:{web_port}"
        web_log = self.directory / "web.log"
        options = ["--cluster", self.cluster.addresses, "--public-url", public_url.format(port=port)]
        web = self.cleanup.enter_context(contextlib.ExitStack())
        web.enter_context(running_web(web_address, web_log, *options))

        certificates = self.directory / "nginx-certificate"
        create_authority(self.directory)
        issue_certificate(self.directory, "nginx", certificates, days=1, hosts=["127.0.0.1"])
        config = NGINX_SITE.format(
            web_address=web_address,
            port=port,
            ssl="ssl" if scheme == "https" else "",
            certificates=certificates,
            locations=locations,
        )
        self.cleanup.enter_context(run_nginx(config, self.directory / "nginx"))
        page = self.cleanup.enter_context(self.browser.new_page(ignore_https_errors=True))
        page.set_default_timeout(WAIT_MS)
        return ProxiedSite(port, f"{scheme}://{HOST}:{port}", page, web, web_log)


@pytest.fixture
def sites(shop: Cluster, browser: Browser, tmp_path: Path) -> Iterator[SiteFactory]:
    with contextlib.ExitStack() as cleanup:
        yield SiteFactory(shop, browser, tmp_path, cleanup)


@pytest.mark.long
@pytest.mark.parametrize(
    ("locations", "scheme", "path"),
    [
        (AT_ROOT, "http", ""),
        (KEEPS_PREFIX, "https", "/quiesce"),
        (REMOVES_PREFIX, "https", "/quiesce"),
        (REMOVES_PREFIX_WITHOUT_SLASH, "http", "/quiesce"),
    ],
    ids=["at root", "keeps prefix", "removes prefix", "removes prefix without slash"],
)
def test_page_and_interface_work(sites: SiteFactory, locations: str, scheme: str, path: str) -> None:
    site = sites.start(locations, f"{scheme}://{HOST}:{{port}}{path}", scheme=scheme)
    site.log_in(path)
    site.run_query("SELECT 4000 + 321 AS total")
    site.expect_text("4321")
    (cookie,) = site.page.context.cookies()
    assert (cookie["path"], cookie["secure"]) == (f"{path}/status", scheme == "https")
    assert "refused" not in site.web_log.read_text()

    context = ssl.create_default_context(cafile=sites.directory / "ca.crt")
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}),
        urllib.request.HTTPSHandler(context=context),
        urllib.request.HTTPCookieProcessor(),
    )
    url = f"{scheme}://127.0.0.1:{site.port}{path}"
    login = base64.b64encode(f"ada:{PASSWORD}".encode()).decode()
    opener.addheaders = [("Authorization", f"Basic {login}")]
    opener.open(f"{url}/connect/shop", timeout=60).close()
    # This request has no password, so it depends on the session cookie.
    opener.addheaders = []
    with opener.open(f"{url}/query/shop/sql/SELECT+7+AS+n", timeout=60) as response:
        assert json.load(response)["result"] == [{"n": 7}]


@pytest.mark.long
@pytest.mark.parametrize("public_url", ["", "https://other.corp.test/quiesce/"])
def test_login_with_missing_or_wrong_setting_names_it(sites: SiteFactory, public_url: str) -> None:
    site = sites.start(REMOVES_PREFIX.replace("; }", "; proxy_set_header Host 127.0.0.1; }"), public_url)
    site.log_in("/quiesce/")
    site.expect_text("--public-url")
    assert f"this request comes from `{site.origin}`" in site.web_log.read_text()


@pytest.mark.long
@pytest.mark.parametrize(
    ("public_url", "reason"), [("", "Host `quiesce_web` is not allowed"), (f"https://{HOST}/", "Command not found")]
)
def test_refused_page_names_the_setting(sites: SiteFactory, public_url: str, reason: str) -> None:
    site = sites.start(KEEPS_PREFIX, public_url)
    site.page.goto(f"{site.origin}/quiesce/")
    site.expect_text("--public-url")
    assert reason in site.web_log.read_text()


@pytest.mark.long
def test_lost_cookie_is_explained(sites: SiteFactory) -> None:
    site = sites.start(f"proxy_hide_header Set-Cookie; {AT_ROOT}", f"https://{HOST}:{{port}}")
    site.log_in("/")
    site.expect_text("the session cookie did not come back")
    assert "the session cookie did not come back" in site.web_log.read_text()


def test_page_without_its_scripts_is_not_blank(sites: SiteFactory) -> None:
    site = sites.start(f"{AT_ROOT} location ~ js$ {{ return 404; }}", f"https://{HOST}:{{port}}")
    site.page.goto(site.origin)
    site.expect_text("has not loaded its scripts")


@pytest.mark.long
def test_answers_of_the_proxy_are_shown_as_such(sites: SiteFactory) -> None:
    site = sites.start(AT_ROOT, f"https://{HOST}:{{port}}")
    site.log_in("/")
    site.run_query(f"SELECT '{'x' * 2000}'")
    site.expect_text("client_max_body_size")
    site.page.get_by_role("link", name="Nodes").click()
    site.web.close()
    expect(site.page.locator(".headline .first")).to_contain_text("answered with HTTP status 502", timeout=WAIT_MS)


@pytest.mark.long
def test_other_name_of_the_proxy_cannot_log_in(sites: SiteFactory) -> None:
    site = sites.start(AT_ROOT, f"https://{HOST}:{{port}}")
    site.page.goto(f"https://rebound.test:{site.port}/")
    submit_password(site.page, PASSWORD)
    site.expect_text("Cross-site requests are not allowed")
