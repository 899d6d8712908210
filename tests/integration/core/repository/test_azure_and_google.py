"""What is different in Azure and Google Cloud: credentials, locks and the archive tier."""

import json
import os
import traceback
from collections.abc import Iterator, Mapping
from email.utils import formatdate
from pathlib import Path

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from dev.harness.cloud_servers import AzureServer, HttpAnswer, serving_http
from quiesce.errors import ObjectArchived, RepositoryMissing, RepositoryUnusable, UnsupportedAddress
from quiesce_core.base.paths import build_past_address, parse_repository_address
from quiesce_core.repository import ObjectStore, open_repository
from quiesce_core.repository.keys.keys import create_repository
from quiesce_core.repository.keys.kit_file import is_same_location
from quiesce_core.repository.maintenance.copying import open_copy_target
from quiesce_core.repository.maintenance.damage import report_damage
from quiesce_core.repository.repository import list_snapshot_objects
from quiesce_core.repository.storage.format_file import FormatFile, create_format_file, open_store
from quiesce_core.repository.storage.protection import Protection
from tests.support.nodes.snapshots import build_sample_store, take_snapshot
from tests.support.repository.contents import read_live_records, read_snapshot_records

pytestmark = [pytest.mark.extended, pytest.mark.xdist_group("s3"), pytest.mark.usefixtures("fast_retries")]

CLOSED = "http://127.0.0.1:1"
APPLICATION = {"AZURE_CLIENT_ID": "client", "AZURE_TENANT_ID": "tenant"}
WORKLOAD_IDENTITY = {**APPLICATION, "AZURE_FEDERATED_TOKEN_FILE": "assertion"}


def connect(address: str) -> ObjectStore:
    return open_store(parse_repository_address(address))


class FakeCloud:
    """The token services of both providers, and a bucket in which each object contains the reader's token."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.host = ""
        self.token_status = 200
        self.token_requests: list[str] = []
        self.revoked_token = ""
        self._monkeypatch = monkeypatch

    def respond(self, _method: str, path: str, headers: Mapping[str, str], body: bytes) -> HttpAnswer:
        if "/token" in path:
            self.token_requests.append(f"{path} {body.decode()}")
            # Each token expires immediately.
            answer = {"access_token": f"token-{len(self.token_requests)}", "expires_in": 0, "expires_on": "0"}
            return HttpAnswer(self.token_status, json.dumps(answer).encode())
        token = headers.get("authorization", "").removeprefix("Bearer ")
        status = 401 if token == self.revoked_token else 200
        return HttpAnswer(status, token.encode(), {"etag": "1", "last-modified": formatdate(usegmt=True)})

    def connect(self, scheme: str, variables: Mapping[str, str], endpoint: str = "") -> ObjectStore:
        for name, value in variables.items():
            self._monkeypatch.setenv(name, value)
        account = "&account=shop" if scheme == "az" else ""
        return connect(f"{scheme}://bucket/{os.urandom(8).hex()}?endpoint={endpoint or 'http://' + self.host}{account}")


@pytest.fixture
def cloud(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeCloud]:
    """A machine without credentials, whose metadata services point to `FakeCloud`."""
    for name in list(os.environ):
        if name.startswith(("AZURE_", "GOOGLE_", "IDENTITY_")) or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    Path("assertion").write_text("from-kubernetes")
    fake = FakeCloud(monkeypatch)
    with serving_http(fake.respond) as fake.host:
        monkeypatch.setenv("GCE_METADATA_HOST", fake.host)
        monkeypatch.setenv("GCE_METADATA_IP", fake.host)
        monkeypatch.setenv("AZURE_AUTHORITY_HOST", f"http://{fake.host}")
        monkeypatch.setenv("AZURE_MSI_ENDPOINT", f"http://{fake.host}/managed/token")
        yield fake


IDENTITIES = [
    ("az", WORKLOAD_IDENTITY, "client_assertion=from-kubernetes"),
    ("az", {**WORKLOAD_IDENTITY, "AZURE_CLIENT_SECRET": "hunter2"}, "client_secret=hunter2"),
    ("az", {"AZURE_STORAGE_KEY": ""}, "/managed/token"),
    ("gs", {}, "/computeMetadata/"),
]


@pytest.mark.parametrize(("scheme", "variables", "proof"), IDENTITIES)
def test_identity_gets_and_renews_tokens(cloud: FakeCloud, scheme: str, variables: dict[str, str], proof: str) -> None:
    store = cloud.connect(scheme, variables)
    assert [store.get("a"), store.get("a")] == [b"token-1", b"token-2"]
    assert proof in cloud.token_requests[0]


@pytest.mark.parametrize(("scheme", "variables"), [identity[:2] for identity in IDENTITIES])
def test_token_service_404_is_not_treated_as_a_missing_object(
    cloud: FakeCloud, scheme: str, variables: dict[str, str]
) -> None:
    cloud.token_status = 404
    with pytest.raises(RepositoryUnusable, match=r"could not obtain a token for .* \(404\)"):
        cloud.connect(scheme, variables).get("a")


@pytest.mark.parametrize("file", ["key.json", ".config/gcloud/application_default_credentials.json"])
def test_replaced_google_key_needs_no_restart(cloud: FakeCloud, file: str) -> None:
    key = rsa.generate_private_key(65_537, 2_048)
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    store = cloud.connect("gs", {"GOOGLE_APPLICATION_CREDENTIALS": file} if file == "key.json" else {})
    Path(file).parent.mkdir(parents=True, exist_ok=True)
    for account in ("old", "new"):
        content = {"type": "service_account", "private_key": pem, "private_key_id": "1", "client_email": account}
        Path(file).write_text(json.dumps(content))
        token = store.get("a").decode()
        assert jwt.decode(token, jwt.Key.load(key.public_key(), "RS256"), ["RS256"])["iss"] == account
        cloud.revoked_token = token


@pytest.mark.parametrize(
    ("scheme", "variables", "pattern"),
    [
        ("az", {"AZURE_STORAGE_KEY": "hunter2!"}, "AZURE_STORAGE_KEY are malformed"),
        ("az", {"AZURE_STORAGE_TOKEN": "hunter2\n"}, "line feed"),
        ("az", {"AZURE_CLIENT_SECRET": "hunter2"}, "incomplete.*AZURE_TENANT_ID"),
        (
            "az",
            {**APPLICATION, "AZURE_FEDERATED_TOKEN_FILE": "missing"},
            "could not obtain a token for AZURE_FEDERATED_TOKEN_FILE",
        ),
        ("az", {"AZURE_STORAGE_SAS_TOKEN": "sv=1&sig=hunter2"}, "did not respond"),
        ("gs", {"GOOGLE_APPLICATION_CREDENTIALS": '{"private_key": "hunter2"}'}, "must point to a readable key file"),
        ("gs", {"GOOGLE_APPLICATION_CREDENTIALS": "quoted"}, "malformed"),
        ("gs", {"GOOGLE_APPLICATION_CREDENTIALS": "federation"}, "`external_account` are not supported"),
    ],
)
def test_failure_shows_no_secret_and_tries_no_other_identity(
    cloud: FakeCloud, scheme: str, variables: dict[str, str], pattern: str
) -> None:
    Path("quoted").write_text('"hunter2"')
    Path("federation").write_text('{"type": "external_account"}')
    store = cloud.connect(scheme, variables, CLOSED)
    for operation in (store.get, store.delete, store.list_folders):
        with pytest.raises(RepositoryUnusable, match=pattern) as caught:
            operation("a")
        assert "hunter2" not in "".join(traceback.format_exception(caught.value))
    assert cloud.token_requests == []


@pytest.mark.parametrize("scheme", ["az", "gs"])
def test_variables_cannot_redirect_an_address(cloud: FakeCloud, scheme: str) -> None:
    variables = dict.fromkeys(("AZURE_STORAGE_ENDPOINT", "AZURITE_BLOB_STORAGE_URL", "GOOGLE_BASE_URL"), CLOSED)
    variables |= dict.fromkeys(("AZURE_STORAGE_USE_EMULATOR", "AZURE_SKIP_SIGNATURE", "GOOGLE_SKIP_SIGNATURE"), "true")
    assert cloud.connect(scheme, variables).get("a") == b"token-1"


@pytest.mark.parametrize("scheme", ["az", "gs"])
def test_bucket_uses_proxy_while_metadata_service_is_exempt(cloud: FakeCloud, scheme: str) -> None:
    variables = {"http_proxy": f"http://{cloud.host}", "no_proxy": "127.0.0.1"}
    assert cloud.connect(scheme, variables, "http://127.0.0.2:1").get("a") == b"token-1"
    # A request to a proxy begins with the scheme.
    assert cloud.token_requests[0].startswith("/")


def test_sas_token_permissions_are_enforced(azure: AzureServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("AZURE_STORAGE_KEY")
    monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", azure.create_sas("rcwdl"))
    open_repository(azure.address("sas"), create=True).objects.check_writable()
    monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", azure.create_sas("rl"))
    store = open_repository(azure.address("sas")).objects
    with pytest.raises(RepositoryUnusable, match="denied access to the credentials from AZURE_STORAGE_SAS_TOKEN"):
        store.check_writable()
    with pytest.raises(RepositoryUnusable, match="AZURE_STORAGE_SAS_TOKEN"):
        store.delete("format.json")


@pytest.mark.parametrize("provider", ["azure", "google"])
def test_locks_are_refused_and_never_claimed(provider: str, request: pytest.FixtureRequest) -> None:
    address = request.getfixturevalue(provider).address("locks")
    with pytest.raises(RepositoryUnusable, match="without --lock-days"):
        create_repository(address, {}, 1, lock_days=7)
    with pytest.raises(RepositoryMissing, match="To create it without locks"):
        open_copy_target(address, 7, create=True, remedy="")
    with pytest.raises(UnsupportedAddress, match="requires an S3 bucket"):
        build_past_address(address, "2026-12-20T10:00:00Z")
    # Another tool has copied the objects of a locked repository.
    create_format_file(connect(address), FormatFile(Protection("copied", lock_days=7)))
    assert open_repository(address).protection == Protection("copied")


def test_kit_distinguishes_providers_and_accounts() -> None:
    addresses = ("s3://box/a", "gs://box/a", "az://box/a?account=one", "az://box/a?account=two")
    locations = list(map(parse_repository_address, addresses))
    for location in locations:
        assert [other for other in locations if is_same_location(location, other)] == [location]


def test_archived_blobs_are_reported_and_not_reused(azure: AzureServer) -> None:
    store = build_sample_store(pages=1)
    repository = open_repository(azure.address("tiers"), create=True)
    names = set(list_snapshot_objects(take_snapshot(store, repository, "s1")[0]))
    for name in names:
        azure.set_tier(f"tiers/{name}", "Archive")
    with pytest.raises(ObjectArchived, match=r"az storage blob set-tier .* --name tiers/tables/"):
        read_snapshot_records(repository, "s1")
    assert {damage.name for damage in report_damage(repository, 0, 1).damages} == names
    take_snapshot(store, repository, "s2")
    assert read_snapshot_records(repository, "s2") == read_live_records(store)
