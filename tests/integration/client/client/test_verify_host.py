"""Where `verify_host` comes from, which authorities it trusts, and which servers get a saved token."""

import ssl
from pathlib import Path
from typing import Any

import pytest

from dev.harness.cluster import CREDENTIAL_VARIABLES
from quiesce import AsyncClient
from quiesce.contexts import ClusterContext, Contexts, get_contexts_path, read_contexts
from quiesce.errors import InvalidConfiguration, InvalidRequest, SecretWithoutTls
from quiesce.rpc.credentials import Credentials, find_default_credentials
from quiesce.rpc.tls import read_system_authorities
from quiesce_cli.context_file import write_contexts
from quiesce_cli.terminal import main
from quiesce_cli.terminal.commands.access import context as context_command
from quiesce_core.server.certificates import create_authority
from quiesce_core.server.daemon_certificate import find_command_credentials, get_daemon_credentials
from tests.support.company_certificates import create_root

SAVED_TOKEN = "saved token"


@pytest.fixture(autouse=True)
def ca(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The only authority that the system trusts. There are no other defaults."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    for name in (*CREDENTIAL_VARIABLES, "QUIESCE_VERIFY_HOST", "SSL_CERT_DIR"):
        monkeypatch.delenv(name, raising=False)
    authority = create_authority(tmp_path / "authority")
    monkeypatch.setenv("SSL_CERT_FILE", str(authority))
    return authority


def save_context(ca: Path | str = "", *, verify_host: bool = True) -> None:
    context = ClusterContext("db:443", "backup:443", ca=str(ca), token=SAVED_TOKEN, verify_host=verify_host)
    write_contexts(Contexts(contexts={"corp": context}))


@pytest.mark.parametrize(
    ("argument", "query", "variable", "expected"),
    [
        (None, "", "", True),
        (None, "", "false", False),
        (None, "verify_host=true", "false", True),
        (False, "verify_host=true", "true", False),
    ],
)
def test_precedence_is_argument_url_environment_context(
    ca: Path,
    monkeypatch: pytest.MonkeyPatch,
    argument: bool | None,
    query: str,
    variable: str,
    expected: bool,
) -> None:
    save_context(ca)
    monkeypatch.setenv("QUIESCE_VERIFY_HOST", variable)
    client = AsyncClient(f"quiesce://db:443?{query}", verify_host=argument)
    assert client.credentials == {"ca": ca, "token": SAVED_TOKEN, "insecure": False, "verify_host": expected}


def test_invalid_values_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    arguments: dict[str, Any] = {"verify_host": "false"}
    with pytest.raises(InvalidRequest, match="`verify_host` must be"):
        AsyncClient("db:443", **arguments)
    with pytest.raises(InvalidRequest, match="`verify_host` must be"):
        AsyncClient("db:443?verify_host=db")
    monkeypatch.setenv("QUIESCE_VERIFY_HOST", "ture")
    with pytest.raises(InvalidConfiguration, match="QUIESCE_VERIFY_HOST: `ture` is not a boolean"):
        AsyncClient("localhost")


def test_saved_token_goes_only_to_the_hosts_and_the_authority_of_its_context(ca: Path) -> None:
    save_context()
    assert AsyncClient("DB:443,backup:8443").credentials["token"] == SAVED_TOKEN
    assert AsyncClient("db:443,stranger:443").credentials["token"] == ""
    assert find_default_credentials("stranger:443", "corp")["token"] == ""
    assert AsyncClient("db:443", ca=ca, verify_host=True).credentials["token"] == ""
    with pytest.raises(SecretWithoutTls):
        AsyncClient("db:443", verify_host=False)

    save_context(ca, verify_host=False)
    assert AsyncClient("db:443", verify_host=True).credentials["token"] == SAVED_TOKEN
    assert AsyncClient("db:443,stranger:443", verify_host=True).credentials["token"] == ""
    assert AsyncClient("db:443", ca="", verify_host=True).credentials["token"] == ""


def test_updated_context_keeps_the_setting_but_drops_the_token_for_a_new_host(monkeypatch: pytest.MonkeyPatch) -> None:
    sent_tokens = []

    def record_token(_addresses: str, credentials: Credentials) -> str:
        sent_tokens.append(credentials["token"])
        return ""

    monkeypatch.setattr(context_command, "fetch_cluster_id", record_token)
    save_context()
    assert main.run(["context", "add", "corp", "--cluster", "db:8443"]) == 0
    assert main.run(["context", "add", "corp", "--cluster", "stranger:443"]) == 0
    assert sent_tokens == [SAVED_TOKEN, ""]
    assert read_contexts().find("corp") == ClusterContext("stranger:443", "backup:443", verify_host=True)
    # Without a CA file, turning the setting off would also turn TLS off.
    assert main.run(["context", "add", "corp", "--no-verify-host"]) == 2


@pytest.mark.parametrize("has_ca", [True, False])
def test_command_with_a_daemon_certificate_follows_the_context(
    ca: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_ca: bool
) -> None:
    directory = create_root(tmp_path / "pki").issue_leaf("node").install(tmp_path / "node")
    monkeypatch.setenv("QUIESCE_CERTIFICATES", str(directory))
    daemon_credentials = get_daemon_credentials()
    context_ca = str(ca) if has_ca else ""
    save_context(context_ca)
    expected = daemon_credentials | {"ca": context_ca, "verify_host": True}
    for context_name in ("corp", ""):
        assert find_command_credentials("db:443", context_name) == expected
    assert find_command_credentials("stranger:443", "corp") == daemon_credentials
    assert not get_daemon_credentials()["verify_host"]

    save_context(ca, verify_host=False)
    assert find_command_credentials("db:443") == daemon_credentials
    get_contexts_path().write_text("damaged")
    assert find_command_credentials("db:443") == daemon_credentials


def test_system_authorities_come_from_openssl(ca: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    installed = create_authority(tmp_path / "company").read_bytes().strip()
    directory = tmp_path / "certs"
    directory.mkdir()
    (directory / "0123abcd.0").write_bytes(installed)
    paths = ssl.get_default_verify_paths()._replace(openssl_cafile=str(ca), openssl_capath=str(directory))
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: paths)
    monkeypatch.delenv("SSL_CERT_FILE")
    assert read_system_authorities() == ca.read_bytes().strip() + b"\n" + installed

    monkeypatch.setenv("SSL_CERT_DIR", str(directory))
    assert read_system_authorities() == installed

    # gRPC would replace an empty list with its own.
    (directory / "0123abcd.0").unlink()
    with pytest.raises(InvalidConfiguration, match="none were found"):
        AsyncClient("db:443", verify_host=True)
