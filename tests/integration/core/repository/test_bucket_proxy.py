"""The answers that nginx gives itself when it stands in front of a bucket."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cluster import free_ports
from dev.harness.s3_server import S3Server
from quiesce.errors import QuiesceError, RepositoryUnreachable, RepositoryUnusable
from quiesce_core.base.paths import parse_repository_address
from quiesce_core.repository.storage.format_file import open_store
from quiesce_core.repository.storage.storage import ObjectStore
from tests.support.deployment.proxies import run_nginx
from tests.support.repository.timeouts import set_store_timeouts

pytestmark = pytest.mark.extended


@contextlib.contextmanager
def open_store_behind_nginx(
    s3: S3Server, directory: Path, rules: str = "proxy_set_header Host $http_host;"
) -> Iterator[ObjectStore]:
    [port] = free_ports(1)
    config = f"""server {{
        listen 127.0.0.1:{port};
        location / {{
            proxy_pass {s3.endpoint};
        }}
        {rules}
    }}"""
    with run_nginx(config, directory):
        yield open_store(parse_repository_address(s3.address(directory.name, f"http://127.0.0.1:{port}")))


def test_replaced_host_header_is_named(s3: S3Server, tmp_path: Path) -> None:
    with (
        open_store_behind_nginx(s3, tmp_path, rules="") as store,
        pytest.raises(RepositoryUnusable, match=r"proxy.*proxy_set_header Host"),
    ):
        store.put_if_absent("packs/small", b"x")


def test_default_size_limit_is_named(s3: S3Server, tmp_path: Path) -> None:
    with open_store_behind_nginx(s3, tmp_path) as store:
        assert store.put_if_absent("packs/small", b"x")
        with pytest.raises(RepositoryUnusable, match=r"proxy.* 413.*client_max_body_size") as caught:
            store.put_if_absent("packs/large", bytes(32 << 20))
    assert "credentials" not in str(caught.value)


@pytest.mark.parametrize(
    ("answer", "error", "message"),
    [
        ("return 401", RepositoryUnusable, "401.*proxy's access rules"),
        ("return 403", RepositoryUnusable, "403.*proxy's access rules"),
        ("return 404", RepositoryUnusable, "404.*proxy passes every path"),
        ("return 431", RepositoryUnusable, "431.*size of headers"),
        ("return 429", RepositoryUnreachable, "proxy.* 429.*rate limits"),
        ("return 502", RepositoryUnreachable, "502.*proxy could not reach"),
        ("return 503", RepositoryUnreachable, "503.*proxy's log"),
        ("return 504", RepositoryUnreachable, "504.*proxy_read_timeout"),
        ("default_type text/html; return 200 '<html>Welcome</html>'", RepositoryUnusable, "proxy returned a web page"),
    ],
)
def test_answer_of_the_proxy_is_explained(
    s3: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answer: str, error: type[QuiesceError], message: str
) -> None:
    set_store_timeouts(monkeypatch, outage_s=0.1, short_outage_s=0.1)
    with open_store_behind_nginx(s3, tmp_path, f"{answer};") as store:
        with pytest.raises(error, match=message):
            store.get("format.json")
        with pytest.raises(error, match=message):
            store.put_if_absent("packs/a", b"x")


def test_missing_object_is_recognized_if_the_proxy_replaces_error_pages(s3: S3Server, tmp_path: Path) -> None:
    rules = """
        proxy_set_header Host $http_host;
        proxy_intercept_errors on;
        error_page 404 /missing;
        location = /missing { return 404; }
    """
    with open_store_behind_nginx(s3, tmp_path, rules) as store, pytest.raises(FileNotFoundError):
        store.get("packs/missing")


def test_redirect_of_every_request_is_explained(s3: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    set_store_timeouts(monkeypatch, outage_s=0.1, short_outage_s=0.1)
    with open_store_behind_nginx(s3, tmp_path, "return 301 /login;") as store:
        with pytest.raises(RepositoryUnusable, match=r"proxy.* in a loop"):
            store.get("format.json")
        # Unlike a download, this listing goes through botocore, which takes a redirect for a wrong region.
        with pytest.raises(RepositoryUnusable, match=r"proxy.* 301"):
            store.list_archived_objects("packs")
