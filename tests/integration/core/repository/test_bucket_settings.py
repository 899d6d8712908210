"""Credentials, endpoints, proxies and certificates of buckets. Each rule is tried with both S3 libraries."""

import ipaddress
import json
import logging
import os
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
from botocore.session import get_session
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from dev.harness.s3_proxy import Proxy, running_proxy
from dev.harness.s3_server import KEY, SECRET, S3Server
from quiesce.errors import RepositoryUnusable
from quiesce_core.base.paths import parse_repository_address
from quiesce_core.repository import ObjectStore, open_repository
from quiesce_core.repository.repository import open_store
from quiesce_core.repository.storage import bucket_settings
from tests.support.repository.timeouts import set_store_timeouts

pytestmark = [pytest.mark.extended, pytest.mark.xdist_group("s3")]

CLOSED = "http://127.0.0.1:1"
KEYS = f"aws_access_key_id = {KEY}\naws_secret_access_key = {SECRET}\n"
ROLE = "arn:aws:iam::123456789012:role/backups"
Request = Callable[[ObjectStore], object]
REQUESTS: dict[str, Request] = {
    "obstore": lambda store: list(store.list_objects("packs")),
    "botocore": lambda store: store.list_archived_objects("packs"),
}


@pytest.fixture(autouse=True)
def home(s3: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A home directory of a machine without credentials."""
    for name in list(os.environ):
        if name.startswith(("AWS_", "SSL_CERT_")) or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", CLOSED)
    set_store_timeouts(monkeypatch, outage_s=0)
    monkeypatch.chdir(tmp_path)
    (tmp_path / ".aws").mkdir()
    return tmp_path


def configure(monkeypatch: pytest.MonkeyPatch, credentials: str = "", config: str = "", **variables: str) -> None:
    Path(".aws/credentials").write_text(credentials)
    Path(".aws/config").write_text(config)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


def connect(address: str) -> ObjectStore:
    return open_store(parse_repository_address(address))


def assert_works(address: str) -> None:
    for request in REQUESTS.values():
        request(connect(address))


def assert_fails(address: str, pattern: str) -> None:
    for request in REQUESTS.values():
        with pytest.raises(RepositoryUnusable, match=pattern) as caught:
            request(connect(address))
        assert SECRET not in caught.value.message()
        assert "hunter2" not in caught.value.message()


@pytest.mark.parametrize(
    ("option", "settings"),
    [
        ("", {"credentials": f"[other]\n{KEYS}", "AWS_PROFILE": "other"}),
        ("", {"config": f"[default]\n{KEYS}"}),
        ("", {"config": "[default]\ncredential_process = cat answer"}),
        ("", {"credentials": f"[default]\n{KEYS}", "AWS_ENDPOINT_URL_S3": CLOSED, "AWS_ENDPOINT_URL": CLOSED}),
        (
            "&profile=far",
            {
                "credentials": f"[far]\n{KEYS}",
                **dict.fromkeys(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"], "other\n"),
                "AWS_PROFILE": "unknown",
                "AWS_VIRTUAL_HOSTED_STYLE_REQUEST": "true",
            },
        ),
    ],
)
def test_credential_sources(s3: S3Server, monkeypatch: pytest.MonkeyPatch, option: str, settings: Any) -> None:
    Path("answer").write_text(json.dumps({"Version": 1, "AccessKeyId": KEY, "SecretAccessKey": SECRET}))
    configure(monkeypatch, **settings)
    assert_works(s3.address("x") + option)


def test_address_without_endpoint_uses_its_profile_then_the_environment(
    s3: S3Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = f"[default]\n{KEYS}[profile far]\n{KEYS}endpoint_url = {s3.endpoint}"
    configure(monkeypatch, config=config, AWS_ENDPOINT_URL=CLOSED)
    assert_works("s3://backups/x?profile=far")
    assert_fails("s3://backups/x", f"the server {CLOSED} did not respond")


def test_role_is_assumed_and_no_secret_is_logged(
    s3: S3Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    config = f"[default]\nrole_arn = {ROLE}\nsource_profile = base"
    configure(monkeypatch, f"[base]\n{KEYS}", config, AWS_ENDPOINT_URL_STS=s3.endpoint)
    with caplog.at_level(logging.DEBUG):
        assert_works(s3.address("x"))
    assert "SecretAccessKey" not in caplog.text


def test_web_identity_is_exchanged_and_renewed(s3: S3Server, proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    sts = get_session().create_client("sts", "us-east-1", None, True, None, s3.endpoint, KEY, SECRET)
    issued_keys: list[str] = []
    bodies: list[bytes] = []

    class TokenService(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
            credentials = sts.assume_role(RoleArn=ROLE, RoleSessionName="test", DurationSeconds=3600)["Credentials"]
            issued_keys.append(credentials["AccessKeyId"])
            elements = "".join(f"<{name}>{value}</{name}>" for name, value in credentials.items())
            result = "AssumeRoleWithWebIdentityResult"
            self.send_response_only(200)
            self.end_headers()
            self.wfile.write(f"<R><{result}><Credentials>{elements}</Credentials></{result}></R>".encode())

    with HTTPServer(("127.0.0.1", 0), TokenService) as service:
        threading.Thread(target=service.serve_forever, args=(0.01,), daemon=True).start()
        Path("token").write_text("first")
        endpoint = f"http://127.0.0.1:{service.server_port}"
        monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", "token")
        configure(monkeypatch, AWS_ROLE_ARN=ROLE, AWS_ENDPOINT_URL_STS=endpoint)
        monkeypatch.setattr(bucket_settings, "RELOAD_S", 0)
        assert_works(s3.address("x", proxy.endpoint))
        Path("token").write_text("second")
        proxy.expired_keys.update(issued_keys)
        assert_works(s3.address("x", proxy.endpoint))
        service.shutdown()
    assert [body.rpartition(b"WebIdentityToken=")[2].partition(b"&")[0] for body in bodies] == [b"first", b"second"]


@pytest.mark.parametrize(
    "send",
    [*REQUESTS.values(), lambda store: store.put_if_absent("packs/b", b"x"), lambda store: store.get_size("packs/a")],
)
def test_credentials_file_is_reloaded_after_a_rejection(
    s3: S3Server, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, send: Request
) -> None:
    prefix = os.urandom(8).hex()
    configure(monkeypatch, f"[default]\naws_access_key_id = old\naws_secret_access_key = old\n[direct]\n{KEYS}")
    connect(s3.address(prefix) + "&profile=direct").put_if_absent("packs/a", b"x")
    proxy.expired_keys.add("old")
    store = connect(s3.address(prefix, proxy.endpoint))
    with pytest.raises(RepositoryUnusable, match="from profile `default`"):
        send(store)
    configure(monkeypatch, f"[default]\n{KEYS}")
    send(store)


def test_malformed_credentials_file_does_not_fail_a_running_job(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bucket_settings, "RELOAD_S", 0)
    configure(monkeypatch, f"[default]\n{KEYS}")
    assert_works(s3.address("x"))
    configure(monkeypatch, "[defa")
    assert_works(s3.address("x"))


VARIABLES = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}


@pytest.mark.long
@pytest.mark.parametrize(
    ("settings", "pattern"),
    [
        ({}, "no credentials were found in .* metadata service"),
        ({"AWS_PROFILE": "typo"}, "no profile `typo`. Correct AWS_PROFILE"),
        ({"AWS_ACCESS_KEY_ID": KEY}, "are incomplete. Set AWS_SECRET_ACCESS_KEY"),
        ({**VARIABLES, "AWS_ACCESS_KEY_ID": f"{KEY}\n"}, "access key from AWS_ACCESS_KEY_ID .* line feed"),
        ({**VARIABLES, "AWS_SECRET_ACCESS_KEY": f"{SECRET}\n"}, "secret key from .* line feed"),
        ({**VARIABLES, "AWS_SESSION_TOKEN": "hunter2\n"}, "session token from .* line feed"),
        ({**VARIABLES, "AWS_SSE_KMS_KEY_ID": "hunter2\n"}, "AWS_SSE_KMS_KEY_ID contains a line feed"),
        ({**VARIABLES, "AWS_ACCESS_KEY_ID": "other"}, "does not recognize the access key from AWS_ACCESS_KEY_ID"),
        ({**VARIABLES, "AWS_SECRET_ACCESS_KEY": "hunter2"}, "secret key is wrong"),
        ({**VARIABLES, "AWS_SESSION_TOKEN": "hunter2"}, "rejected the session token"),
        ({**VARIABLES, "SSL_CERT_FILE": "missing"}, "SSL_CERT_FILE points to missing, which cannot be read"),
        ({**VARIABLES, "AWS_CA_BUNDLE": ".aws/config"}, "AWS_CA_BUNDLE .* contains no certificate"),
        ({**VARIABLES, "http_proxy": "http://ada:hunter2@127.0.0.1:1"}, "could not connect .* the proxy 127.0.0.1:1 "),
        ({**VARIABLES, "all_proxy": "socks5://ada:hunter2@host"}, "all_proxy must have the form"),
        ({"credentials": "aws_secret_access_key = hunter2"}, "credentials cannot be read as an AWS profile file"),
        (
            {"config": "[default]\ncredential_process = sh -c 'echo hunter2 >&2; exit 3'"},
            "`sh` failed with exit code 3",
        ),
        ({"config": "[default]\ncredential_process = echo hunter2"}, "cannot be read .JSONDecodeError"),
        ({"config": "[default]\ncredential_process = missing"}, "credentials from missing: No such file"),
        ({"AWS_ROLE_ARN": ROLE, "AWS_WEB_IDENTITY_TOKEN_FILE": "missing"}, "credentials from missing: No such file"),
    ],
)
def test_error_names_the_cause(s3: S3Server, monkeypatch: pytest.MonkeyPatch, settings: Any, pattern: str) -> None:
    configure(monkeypatch, **settings)
    assert_fails(s3.address("x"), pattern)


def test_invalid_encryption_variable_is_a_typed_error(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    configure(monkeypatch, **VARIABLES, AWS_SERVER_SIDE_ENCRYPTION="rot13")
    with pytest.raises(RepositoryUnusable, match="rot13"):
        open_repository(s3.address("x"))


def test_hanging_credential_process_is_killed(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bucket_settings, "PROCESS_TIMEOUT_S", 0.05)
    config = f"[default]\nrole_arn = {ROLE}\nsource_profile = base\n[profile base]\ncredential_process = sleep 999"
    configure(monkeypatch, config=config)
    assert_fails(s3.address("x"), "`sleep` timed out")


def test_hanging_credential_lookup_times_out(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bucket_settings, "SEARCH_TIMEOUT_S", 0.05)
    # This server accepts connections, and never answers.
    with HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as service:
        endpoint = f"http://127.0.0.1:{service.server_port}"
        configure(monkeypatch, AWS_EC2_METADATA_SERVICE_ENDPOINT=endpoint, AWS_METADATA_SERVICE_TIMEOUT="999")
        assert_fails(s3.address("x"), "credential lookup timed out")


@contextmanager
def running_https(s3: S3Server, *, is_authority: bool = False) -> Iterator[Proxy]:
    """Run a TLS proxy in front of the server, with a self-signed certificate in `trusted/server.crt`."""
    key = ec.generate_private_key(ec.SECP256R1())
    now = datetime.now(UTC)
    name = x509.Name.from_rfc4514_string("CN=s3")
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, now - timedelta(days=1), now + timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), False)
        .add_extension(x509.BasicConstraints(is_authority, None), True)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    Path("trusted").mkdir()
    Path("trusted/server.crt").write_bytes(certificate.public_bytes(pem))
    Path("key").write_bytes(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("trusted/server.crt", "key")
    with running_proxy(s3.endpoint, context) as front:
        yield front


@pytest.mark.parametrize(
    "settings",
    [
        {"AWS_CA_BUNDLE": "trusted/server.crt"},
        {"SSL_CERT_FILE": "trusted/server.crt"},
        {"SSL_CERT_DIR": "trusted"},
        {"config": "[default]\nca_bundle = trusted/server.crt", "HOME": "."},
    ],
)
def test_private_authority_is_trusted(s3: S3Server, monkeypatch: pytest.MonkeyPatch, settings: Any) -> None:
    with running_https(s3) as front:
        configure(monkeypatch, **VARIABLES)
        assert_fails(s3.address("x", front.endpoint), r"could not verify the certificate .*\(.+\)\. Set AWS_CA_BUNDLE")
        configure(monkeypatch, **settings)
        assert_works(s3.address("x", front.endpoint))


def test_private_authority_is_trusted_without_memfd_create(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """The builds of Python from conda lack this function."""
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with running_https(s3) as front:
        configure(monkeypatch, **VARIABLES, AWS_CA_BUNDLE="trusted/server.crt")
        assert_works(s3.address("x", front.endpoint))


def test_certificate_error_includes_the_reason(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    with running_https(s3, is_authority=True) as front:
        configure(monkeypatch, **VARIABLES, AWS_CA_BUNDLE="trusted/server.crt")
        with pytest.raises(RepositoryUnusable, match=r"CaUsedAsEndEntity.*CA:FALSE"):
            open_repository(s3.address("x", front.endpoint))


def test_proxy_is_used_unless_no_proxy_matches(s3: S3Server, proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    with running_https(s3) as front:
        address = s3.address("x", front.endpoint)
        configure(monkeypatch, **VARIABLES, AWS_CA_BUNDLE="trusted/server.crt", HTTPS_PROXY=proxy.endpoint)
        assert_fails(address, f"could not connect .* the proxy 127.0.0.1:{proxy.server_port} ")
        proxy.tunnel_ports.add(front.server_port)
        assert_works(address)
        proxy.tunnel_ports.clear()
        for exception in ("127.0.0.1", "example.com, 127.0.0.0/8", "*"):
            monkeypatch.setenv("no_proxy", exception)
            assert_works(address)
