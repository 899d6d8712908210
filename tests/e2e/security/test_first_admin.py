"""The administrator from `quiesce init` is an ordinary user, and the holder of the cluster's keys can always get in."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from dev.harness.cli import refused
from dev.harness.protocol import INTERNAL_PACKAGE, list_methods
from dev.harness.waiting import until
from quiesce.errors import ConfirmationRequired, LastAdministrator, NotAuthenticated
from tests.support.e2e.production import NAME, Production, open_empty_site

pytestmark = [pytest.mark.promise("P14"), pytest.mark.timeout(400)]
# The commands run on the operator's machine, where `quiesce init` left the certificates of all daemons.
NODE_CERTIFICATE = {"QUIESCE_CERTIFICATES": f"{NAME}/certs/node-1"}


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Production]:
    """A cluster from `quiesce init` with one host."""
    with open_empty_site(tmp_path) as site:
        site.run("init", NAME, *site.format_host_options(1), "--repository", str(tmp_path / "backups"))
        site.deploy(NAME)
        yield site


def read_context(site: Production) -> dict[str, Any]:
    context: dict[str, Any] = json.loads((site.operator / "quiesce/contexts.json").read_text())["contexts"][NAME]
    return context


def list_user_names(site: Production, **variables: str) -> list[str]:
    return [user["name"] for user in json.loads(site.run("users", "--output", "json", **variables))["users"]]


def call_with_header(site: Production, address: str, method: str, authorization: str) -> grpc.RpcError:
    """Send an empty request as a generic gRPC client would, and return the error."""
    credentials = grpc.ssl_channel_credentials(Path(read_context(site)["ca"]).read_bytes())
    with grpc.secure_channel(address, credentials) as channel:
        call: grpc.UnaryStreamMultiCallable[bytes, bytes] = channel.unary_stream(method)
        with pytest.raises(grpc.RpcError) as failure:
            list(call(b"", metadata=(("authorization", authorization),), timeout=30))
    return failure.value


def check_token_is_no_daemon(site: Production) -> None:
    context = read_context(site)
    methods = list_methods(INTERNAL_PACKAGE)
    assert "/quiesce.internal.v1.AuditLog/Append" in methods
    for method in methods:
        error = call_with_header(site, context["cluster"], method, f"Bearer {context['token']}")
        assert error.code() == grpc.StatusCode.PERMISSION_DENIED, method


def test_first_admin_is_listed_is_no_daemon_and_stays_deleted(site: Production) -> None:
    assert list_user_names(site) == ["first-admin"]
    token = read_context(site)["token"]
    assert not any(token.encode() in file.read_bytes() for file in (site.operator / NAME).rglob("*") if file.is_file())
    check_token_is_no_daemon(site)

    without_scheme = call_with_header(site, read_context(site)["cluster"], "/quiesce.v1.Users/List", token)
    assert "authorization: Bearer TOKEN" in str(without_scheme.details())
    assert token not in str(without_scheme.details())

    refused(site.try_run("users", "delete", "first-admin", "--yes"), LastAdministrator)
    site.run("users", "delete", "first-admin", "--yes", **NODE_CERTIFICATE)
    site.kill()
    site.start(site.nodes[1])
    # This write is applied after anything that the restarted leader proposes by itself.
    site.run("users", "create", "ada", "--no-password", **NODE_CERTIFICATE)
    assert list_user_names(site, **NODE_CERTIFICATE) == ["ada"]
    refused(site.try_run("users"), NotAuthenticated)


@pytest.mark.long
def test_revocation_that_locks_everyone_out_needs_confirmation(site: Production) -> None:
    [token] = site.run_json("users", "tokens")["tokens"]
    revoke_all = ("users", "tokens", "revoke", "--user", "first-admin")
    for command in (revoke_all, ("users", "tokens", "revoke", token["id"]), ("users", "logout")):
        answer = site.try_run(*command)
        refused(answer, ConfirmationRequired)
        assert "QUIESCE_CERTIFICATES" in answer.error
    site.run(*revoke_all, "--yes")
    refused(site.try_run("users"), NotAuthenticated)

    # Once an administrator has a password, no confirmation is needed.
    password_file = site.operator / "password"
    password_file.write_text("correct horse")
    site.run("users", "create", "ada", "--role", "admin", "--password-file", str(password_file), **NODE_CERTIFICATE)
    site.run("users", "login", "ada", "--password-file", str(password_file))
    site.run("users", "tokens", "revoke", "--user", "ada")


@pytest.mark.long
def test_key_holder_restores_lost_disks_without_reviving_the_revoked_token(site: Production) -> None:
    revoked_token = read_context(site)["token"]
    site.wait_for_coordinator()
    site.run("backup")
    site.run("users", "tokens", "revoke", "--user", "first-admin", "--yes")
    site.kill()
    [host] = site.hosts.values()
    shutil.rmtree(host.data)
    site.start()
    until(lambda: "waiting for a snapshot" in site.nodes[1].log.read_text(), 30, "the node awaits a restore")

    restore = ("restore", "latest", "--without-users")
    assert site.try_run(*restore, QUIESCE_TOKEN=revoked_token).code != 0
    site.run(*restore)
    assert list_user_names(site) == ["restore-admin"]
    check_token_is_no_daemon(site)
    refused(site.try_run("users", QUIESCE_TOKEN=revoked_token), NotAuthenticated)
