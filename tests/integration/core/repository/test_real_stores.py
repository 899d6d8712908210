"""Quirks of real object stores: virtual-hosted addresses, keys left by other tools, and SAS tokens that expire."""

import http.client
import os
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from urllib.parse import parse_qs, quote, urlsplit

import pytest

from dev.harness.cloud_servers import AzureServer, GoogleServer, HttpAnswer, serving_http
from dev.harness.s3_server import BUCKET, DOMAIN, S3Server
from quiesce.errors import RepositoryUnusable, UnsupportedAddress
from quiesce_core.base.paths import parse_repository_address
from quiesce_core.repository import open_repository
from quiesce_core.repository.maintenance.garbage import collect_garbage
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.sas_token import SAS_FILE_VARIABLE, parse_sas_expiry_ms
from tests.support.nodes.snapshots import build_sample_store, take_snapshot
from tests.support.repository.verification import verify_snapshot

pytestmark = [pytest.mark.extended, pytest.mark.xdist_group("s3")]
FOREIGN_KEYS = ["packs//x", "snapshots//x", "packs/ab/../x", "tables/./x", "changes//x", "/x", "writers/\x01x"]
FOLDER_MARKERS = ["", "packs/", "snapshots/lost.manifest/", "garbage/000000000099.json/"]


class Gateway:
    """A server in front of MinIO, which accepts every address style, but no key with an empty part."""

    def __init__(self, upstream: str) -> None:
        self.upstream = urlsplit(upstream).netloc
        self.endpoint = ""
        self.refuses_path_style = False
        self.foreign_keys: list[str] = []

    def respond(self, method: str, path: str, headers: Mapping[str, str], body: bytes) -> HttpAnswer:
        if self.refuses_path_style and not headers["host"].startswith(f"{BUCKET}."):
            return HttpAnswer(403, b"<Error><Code>SecondLevelDomainForbidden</Code></Error>")
        with closing(http.client.HTTPConnection(self.upstream, timeout=60)) as connection:
            connection.request(method, path, body, headers)
            answer = connection.getresponse()
            data = answer.read()
            answer_headers = {name.lower(): value for name, value in answer.getheaders()}
        if "list-type" in (query := parse_qs(urlsplit(path).query)):
            data = data.replace(b"</ListBucketResult>", self._format_entries(query) + b"</ListBucketResult>")
            answer_headers.pop("content-length", None)
        return HttpAnswer(answer.status, data, answer_headers)

    def _format_entries(self, query: dict[str, list[str]]) -> bytes:
        [prefix] = query["prefix"]
        entries = ""
        for key in (key for key in self.foreign_keys if key.startswith(prefix)):
            folder, slash, _ = key.removeprefix(prefix).partition("/")
            is_folder = bool(slash) and "delimiter" in query
            name = f"{prefix}{folder}/" if is_folder else key
            name = quote(name) if "encoding-type" in query else name.replace("\x01", "&#x1;")
            details = '<LastModified>2026-01-01T00:00:00Z</LastModified><ETag>"e"</ETag><Size>0</Size>'
            if is_folder:
                entries += f"<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>"
            else:
                entries += f"<Contents><Key>{name}</Key>{details}</Contents>"
        return entries.encode()


@pytest.fixture
def gateway(s3: S3Server) -> Iterator[Gateway]:
    server = Gateway(s3.endpoint)
    with serving_http(server.respond) as host:
        server.endpoint = f"http://{host}"
        yield server


def use_repository(address: str) -> None:
    """Create a repository, back up twice, collect its garbage, and verify it."""
    repository = open_repository(address, create=True)
    store = build_sample_store(pages=1)
    for snapshot_id in ("s0", "s1"):
        take_snapshot(store, repository, snapshot_id)
    assert not collect_garbage(repository, 1, grace_ms=0).removed
    assert repository.list_snapshot_ids() == {"s0", "s1"}
    verify_snapshot(repository, "s1")
    repository.objects.put_if_absent(f"{storage.CHANGES}/c1/0/file", b"changes")
    assert repository.objects.list_folders(storage.CHANGES) == ["c1"]


@pytest.mark.usefixtures("s3")
def test_store_that_refuses_the_path_style_works_with_the_remedy_of_the_error(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    # No name server knows the host of the bucket, but a proxy needs none.
    monkeypatch.setenv("http_proxy", gateway.endpoint)
    monkeypatch.setenv("no_proxy", "")
    gateway.refuses_path_style = True
    address = f"s3://{BUCKET}/{os.urandom(8).hex()}?endpoint=http://{DOMAIN}"
    with pytest.raises(RepositoryUnusable, match="Add `addressing-style=virtual` to the address"):
        open_repository(address, create=True)
    # Each backup also uses botocore, to look for archived packs.
    use_repository(f"{address}&addressing-style=virtual")


@pytest.mark.parametrize(
    "address",
    [
        "s3://backups/shop?addressing-style=dns",
        "s3://backups/shop?endpoint=http://127.0.0.1:9000&addressing-style=virtual",
        "s3://my.backups/shop?addressing-style=virtual",
        "gs://backups/shop?addressing-style=virtual",
    ],
)
def test_address_that_gives_no_virtual_host_is_refused(address: str) -> None:
    with pytest.raises(UnsupportedAddress):
        parse_repository_address(address)


@pytest.mark.parametrize("keys", [FOREIGN_KEYS, FOLDER_MARKERS], ids=["foreign keys", "folder markers"])
def test_foreign_object_keys_are_ignored_in_s3(s3: S3Server, gateway: Gateway, keys: list[str]) -> None:
    prefix = os.urandom(8).hex()
    gateway.foreign_keys = [f"{prefix}/{key}" for key in keys]
    use_repository(s3.address(prefix, gateway.endpoint))


def test_foreign_object_keys_are_ignored_in_google_cloud(google: GoogleServer) -> None:
    prefix = os.urandom(8).hex()
    for key in ("packs//x", "snapshots//x", "tables/zz//x", "changes//x"):
        google.put_raw_key(f"{prefix}/{key}")
    use_repository(google.address(prefix))


def test_expired_sas_token_is_named_and_replaced_without_a_restart(
    azure: AzureServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("AZURE_STORAGE_KEY")
    monkeypatch.setenv(SAS_FILE_VARIABLE, str(token_file := tmp_path / "sas"))
    token_file.write_text(azure.create_sas("rcwdl", expiry="2020-01-01T00:00:00Z"))
    with pytest.raises(RepositoryUnusable, match=r"SAS token .* expired at 20"):
        open_repository(azure.address("renewed"), create=True)
    token_file.write_text(f"?{azure.create_sas('rcwdl')}\n")
    open_repository(azure.address("renewed"), create=True).objects.check_writable()


@pytest.mark.parametrize(
    ("token", "expires_s"),
    [
        ("sv=1&se=1970-01-02T00%3A00%3A00Z&sig=x", 86_400),
        ("?se=1970-01-02", 86_400),
        ("se=1970-01-03T00:00Z&ske=1970-01-02T00:00:00.0000000Z", 86_400),
        ("si=policy&sig=x", 0),
        ("se=soon", 0),
    ],
)
def test_expiry_of_a_sas_token_is_read_in_all_its_forms(token: str, expires_s: int) -> None:
    assert parse_sas_expiry_ms(token) == 1000 * expires_s
