"""Certificates and authorities are replaced while daemons and clients run."""

import shutil
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from quiesce.client import AsyncClient
from quiesce.client.connections import ConnectionPool
from quiesce.errors import FileUnusable, InvalidRequest, Unavailable, UntrustedCertificate
from quiesce.rpc import tls
from quiesce_cli.terminal.main import run
from quiesce_core.server import signed_tokens
from quiesce_core.server.certificates import (
    add_authority,
    create_authority,
    issue_certificate,
    read_certificate_info,
    read_daemon_expiry,
    remove_old_authority,
)
from quiesce_core.server.daemon_certificate import DaemonCertificate
from quiesce_core.server.server import RpcServer
from quiesce_core.server.tls import check_own_certificate, diagnose_own_certificate
from tests.support.authorities import change_authority_end


@pytest.fixture
def certificates(tmp_path: Path) -> Path:
    create_authority(tmp_path)
    issue_certificate(tmp_path, "node-2", tmp_path / "node-2", days=1)
    return tmp_path


async def test_changed_certificate_files_are_used_only_if_they_match(
    certificates: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls, "RELOAD_INTERVAL_S", -1)
    directory = certificates / "node-2"
    certificate = DaemonCertificate(directory)
    connections = ConnectionPool(certificate.credentials)
    first = connections.get_connection("a:1")
    token = certificate.get_signed_token()
    context = certificate.load_ssl_context(ssl.PROTOCOL_TLS_CLIENT)
    assert connections.get_connection("a:1") is first
    add_authority(certificates)
    both = (certificates / "ca.crt").read_bytes()
    key = (directory / "tls.key").read_bytes()
    # A copy has just begun.
    (directory / "ca.crt").write_bytes(b"")
    assert connections.get_connection("a:1") is first
    (directory / "ca.crt").write_bytes(both)
    assert connections.get_connection("a:1") is not first
    issue_certificate(certificates, "node-2", directory, days=1)
    new_key = (directory / "tls.key").read_bytes()
    (directory / "tls.key").write_bytes(key)
    assert (certificate.get_signed_token(), certificate.load_ssl_context(ssl.PROTOCOL_TLS_CLIENT)) == (
        token,
        context,
    )
    (directory / "tls.key").write_bytes(new_key)
    assert certificate.get_signed_token() != token
    assert certificate.load_ssl_context(ssl.PROTOCOL_TLS_CLIENT) is not context
    await connections.close()


def test_authority_without_certificate_is_completed_and_keeps_its_key(certificates: Path) -> None:
    key = (certificates / "ca.key").read_bytes()
    (certificates / "ca.crt").unlink()
    create_authority(certificates)
    issue_certificate(certificates, "node-3", certificates / "node-3", days=1)
    assert (certificates / "ca.key").read_bytes() == key


def test_interrupted_rotation_cannot_be_finished_with_the_old_key(certificates: Path) -> None:
    old_key = (certificates / "ca.key").read_bytes()
    add_authority(certificates)
    (certificates / "ca.key").rename(certificates / "ca.key.next")
    (certificates / "ca.key").write_bytes(old_key)
    with pytest.raises(InvalidRequest, match="interrupted"):
        remove_old_authority(certificates)
    add_authority(certificates)
    assert (certificates / "ca.key").read_bytes() != old_key


def test_the_old_authority_stays_until_all_certificates_are_replaced(certificates: Path) -> None:
    add_authority(certificates)
    with pytest.raises(InvalidRequest, match="Finish the current rotation first"):
        add_authority(certificates)
    with pytest.raises(InvalidRequest, match="node-2"):
        remove_old_authority(certificates)
    issue_certificate(certificates, "node-2", certificates / "node-2", days=1)
    remove_old_authority(certificates)
    assert (certificates / "ca.crt").read_text().count("BEGIN") == 1
    token = signed_tokens.sign_token(certificates / "node-2" / "tls.crt", certificates / "node-2" / "tls.key")
    assert signed_tokens.verify_token(token, (certificates / "ca.crt").read_bytes())[0] == "node-2"


@pytest.mark.parametrize("reason", ["", "expired", "untrusted authority"])
def test_daemon_logs_invalid_own_certificate_at_start(
    certificates: Path, monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    directory = certificates / "node-2"
    if reason == "expired":
        issue_certificate(certificates, "node-2", directory, days=0)
    elif reason:
        create_authority(certificates / "other")
        (directory / "ca.crt").write_bytes((certificates / "other" / "ca.crt").read_bytes())
    monkeypatch.setenv("QUIESCE_CERTIFICATES", str(directory))
    with capture_logs() as logs:
        check_own_certificate()
    assert [reason in line["reason"] for line in logs] == ([True] if reason else [])


def test_certificate_never_outlasts_its_authority(certificates: Path, capsys: pytest.CaptureFixture[str]) -> None:
    end = datetime.now(UTC).replace(microsecond=0) + timedelta(days=10)
    change_authority_end(certificates, end)
    assert run(["certs", "issue", "node-2", "--directory", str(certificates)]) == 0
    assert read_certificate_info(certificates / "node-2/tls.crt").expires == end
    assert "certs rotate" in capsys.readouterr().err


async def test_certificate_of_another_authority_is_not_reported_as_an_outage(
    certificates: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUIESCE_CERTIFICATES", str(certificates / "node-2"))
    other_authority = create_authority(certificates / "other")
    server = RpcServer("127.0.0.1:0")
    address = f"127.0.0.1:{await server.start([])}"
    async with AsyncClient(address, ca=other_authority, token="any", timeout=2) as client:  # noqa: S106
        with pytest.raises(UntrustedCertificate, match="not issued by the trusted authority") as caught:
            await client.admin.members()
    await server.stop(0)
    assert "is running" not in str(caught.value)


async def test_expired_authority_is_named_until_it_is_replaced(
    certificates: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = certificates / "node-2"
    change_authority_end(certificates, datetime.now(UTC) - timedelta(minutes=1))
    shutil.copy(certificates / "ca.crt", directory)
    with pytest.raises(FileUnusable, match=r"authority expired .* `quiesce certs rotate"):
        issue_certificate(certificates, "node-2", directory, days=365)
    monkeypatch.setenv("QUIESCE_CERTIFICATES", str(directory))
    assert diagnose_own_certificate().startswith("the certificate authority expired")
    server = RpcServer("127.0.0.1:0")
    address = f"127.0.0.1:{await server.start([])}"
    async with AsyncClient(address, ca=directory / "ca.crt", token="any") as client:  # noqa: S106
        with pytest.raises(Unavailable, match=r"the certificate authority in .* has expired"):
            await client.admin.status(address)
    await server.stop(0)

    # The old authority stays in the file during a rotation, but no longer counts.
    add_authority(certificates)
    issue_certificate(certificates, "node-2", directory, days=365)
    assert not read_daemon_expiry(directory).authority_ends_first
