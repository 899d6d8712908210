"""Clients and commands behind an ingress: the setting `verify_host`, and the answers that a proxy gives itself."""

import json
import os
import secrets
from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest

from dev.harness.cli import quiesce, refused, user_environment
from dev.harness.cluster import Cluster, free_ports, set_variables
from dev.harness.waiting import ENDLESS_S
from quiesce import Client, create
from quiesce.client import Coordinator
from quiesce.errors import (
    NoAnswer,
    OutcomeUnknown,
    ProxyLimitExceeded,
    ProxyRefused,
    QuiesceError,
    Unavailable,
    UntrustedCertificate,
)
from quiesce.rpc.credentials import build_auth_metadata
from quiesce.v1.query_pb2 import SelectRequest
from quiesce.v1.query_pb2_grpc import QueryStub
from tests.support.company_certificates import CompanyCertificate, Profile, create_root
from tests.support.deployment.proxies import Nginx, ProxyAccess, run_haproxy, run_nginx
from tests.support.e2e.web import Web, running_web

pytestmark = pytest.mark.extended
PASSWORD = "correct horse"
# The nodes advertise 127.0.0.1. The certificate lacks that address, so a client fails if it verifies the wrong name.
ONLY_LOCALHOST = Profile(extensions={"subjectAltName": "DNS:localhost"})


@dataclass(frozen=True)
class Ingress(ProxyAccess):
    """Starts nginx in front of a cluster, with a certificate from an authority that the cluster does not know."""

    cluster: Cluster
    certificate: CompanyCertificate
    directory: Path

    def run(self, rules: str = "", protocol: str = "http2") -> AbstractContextManager[Nginx]:
        """Run nginx during the block, with `rules` in the `server` blocks of the nodes and the coordinator."""
        files = self.certificate.install(self.directory / "certificates")
        upstreams = {self.node_port: self.cluster.members[1], self.coordinator_port: self.cluster.coordinator_address}
        servers = [
            f"""server {{
                listen 127.0.0.1:{port} ssl {protocol};
                ssl_certificate {files}/tls.crt;
                ssl_certificate_key {files}/tls.key;
                location / {{ grpc_pass grpcs://{upstream}; }}
                {rules}
            }}"""
            for port, upstream in upstreams.items()
        ]
        return run_nginx("\n".join(servers), self.directory / "nginx")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    # The daemons must ignore the variable. If they read it, this invalid value would stop them.
    with (
        set_variables(QUIESCE_VERIFY_HOST="not for daemons"),
        Cluster(tmp_path_factory.mktemp("cluster"), size=1) as running,
    ):
        with running.client() as client:
            client.create_database("shop").create_class("Item")
            client.users.create("ada", roles=["admin"], password=PASSWORD)
        yield running


@pytest.fixture
def ingress(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Ingress:
    monkeypatch.delenv("QUIESCE_VERIFY_HOST")
    with cluster.client() as client:
        token = client.users.create_token("ada").token
    certificate = create_root(tmp_path / "pki").issue_intermediate("issuing").issue_leaf("ingress", ONLY_LOCALHOST)
    node_port, coordinator_port = free_ports(2)
    return Ingress(certificate.root.certificate, token, node_port, coordinator_port, cluster, certificate, tmp_path)


def count_items(cluster: Cluster, name: str) -> int:
    with cluster.client() as client:
        return len(list(client.database("shop").query("SELECT FROM Item WHERE name = ?", [name])))


def write_item(client: Client, name: str, size: int = 0) -> None:
    client.database("shop").write([create({"name": name, "text": "x" * size}, class_name="Item")])


@pytest.mark.long
def test_commands_and_the_web_server_trust_the_system_authorities(ingress: Ingress, tmp_path: Path) -> None:
    environment = user_environment()
    certificates = environment.pop("QUIESCE_CERTIFICATES")
    environment["XDG_CONFIG_HOME"] = str(tmp_path / "config")

    def run(*arguments: str, script: str = "") -> str:
        answer = quiesce(*arguments, script=script, environment=environment)
        assert answer.code == 0, answer.output + answer.error
        return answer.output

    with ingress.run():
        addresses = ["--cluster", ingress.node_address, "--coordinator", ingress.coordinator_address]
        run("context", "add", "corp", *addresses, "--verify-host")
        refused(quiesce("databases", environment=environment), UntrustedCertificate, "system's", "verify_host")

        environment["SSL_CERT_FILE"] = str(ingress.ca)
        with_certificate = environment | {"QUIESCE_CERTIFICATES": certificates}
        assert "shop" in quiesce("databases", "--context", "corp", environment=with_certificate).output
        run("users", "login", "ada", "--password-file", "-", script=PASSWORD)
        assert "shop" in run("databases")
        run("health", ingress.node_address)
        run("backup")
        assert len(json.loads(run("snapshots", "--output", "json"))["snapshots"]) == 1
        report = quiesce("doctor", environment=environment).output
        assert "All nodes are reachable" in report
        assert "A coordinator is available" in report
        assert json.loads(run("nodes", "--output", "json"))["nodes"][0]["serving"] == "serving"

        web_port, grpc_port = free_ports(2)
        options = ["--grpc", f"127.0.0.1:{grpc_port}"]
        with running_web(f"127.0.0.1:{web_port}", tmp_path / "web.log", *options, environment=environment):
            web = Web(web_port)
            assert web.rows("SELECT 1 AS n")[0]["n"] == 1
            # The web server has the context's token, and must not lend it to a caller without a password.
            assert web.ask("POST", "/command/shop/sql", "SELECT 1", Authorization="")[0] == 401
            daemon_metadata = build_auth_metadata(ingress.cluster.credentials)
            with grpc.insecure_channel(f"127.0.0.1:{grpc_port}") as channel, pytest.raises(grpc.RpcError) as refusal:
                list(QueryStub(channel).Select(SelectRequest(), metadata=daemon_metadata))
            assert refusal.value.code() is grpc.StatusCode.UNAUTHENTICATED
        run("users", "logout")


@pytest.mark.long
def test_wrong_name_or_authority_is_reported_at_once(ingress: Ingress, tmp_path: Path) -> None:
    other_ca = create_root(tmp_path / "other").certificate
    cases: list[tuple[str, dict[str, Any], str]] = [
        ("localhost", {"verify_host": False}, "not valid for the name `quiesce`"),
        ("127.0.0.1", {}, "not valid for the host name"),
        ("localhost", {"ca": other_ca}, "not issued by the trusted authority"),
        ("localhost", {"ca": other_ca, "verify_host": False}, "not issued by the trusted authority"),
        ("localhost", {"ca": ""}, "not issued by one of the system's authorities"),
    ]
    with ingress.run() as nginx:
        for host, changes, cause in cases:
            addresses = f"{host}:{ingress.node_port},{host}:{ingress.coordinator_port}"
            credentials = ingress.credentials | changes
            message = f"{cause}.*`verify_host`"
            with (
                Client(addresses, timeout=ENDLESS_S, **credentials) as client,
                pytest.raises(UntrustedCertificate, match=message),
            ):
                client.admin.members()
            with (
                Coordinator(addresses, timeout=ENDLESS_S, **credentials) as coordinator,
                pytest.raises(UntrustedCertificate, match=message),
            ):
                coordinator.backups.list()
        assert nginx.read_access_log() == ""


def test_name_that_nginx_rejects_is_reported_at_once(ingress: Ingress) -> None:
    credentials: dict[str, Any] = {**ingress.credentials, "verify_host": False}
    with (
        ingress.run("ssl_reject_handshake on;"),
        Client(ingress.node_address, timeout=ENDLESS_S, **credentials) as client,
        pytest.raises(UntrustedCertificate, match=r"no certificate for the name `quiesce`.*set `verify_host`"),
    ):
        client.admin.members()


def test_proxy_that_passes_tls_through_routes_by_the_host_name(ingress: Ingress, tmp_path: Path) -> None:
    config = f"""
defaults
    mode tcp
    timeout connect 5s
    timeout client 1m
    timeout server 1m
frontend ingress
    bind 127.0.0.1:{ingress.node_port}
    tcp-request inspect-delay 5s
    tcp-request content accept if {{ req_ssl_hello_type 1 }}
    use_backend quiesce if {{ req_ssl_sni localhost }}
backend quiesce
    server node-1 {ingress.cluster.members[1]}
"""
    url = f"quiesce://{ingress.node_address}?ca={os.environ['QUIESCE_CA']}&token={ingress.token}"
    with run_haproxy(config, tmp_path / "haproxy"):
        with Client(f"{url}&verify_host=true") as client:
            write_item(client, "routed")
        with Client(url, timeout=1) as client, pytest.raises(NoAnswer, match="routes by host name, set `verify_host`"):
            client.admin.members()


def test_write_above_the_default_limit_of_nginx_is_refused(ingress: Ingress) -> None:
    with ingress.run(), Client(ingress.node_address, timeout=ENDLESS_S, **ingress.credentials) as client:
        with pytest.raises(ProxyLimitExceeded, match=f"proxy at {ingress.node_address},.* 413.*client_max_body_size"):
            write_item(client, "large", size=2 << 20)
        write_item(client, "small")
    assert count_items(ingress.cluster, "large") == 0


def test_imports_above_the_default_limit_of_nginx_name_it(ingress: Ingress, tmp_path: Path) -> None:
    export = tmp_path / "export.json.gz"
    with ingress.cluster.client() as client:
        database = client.create_database("large")
        database.create_class("Item")
        # Even when compressed, 1.5 MB of random bytes exceed the limit of 1 MiB.
        database.write([create({"text": secrets.token_hex(1_500_000)}, class_name="Item")])
    assert quiesce("export", "large", str(export), "--cluster", ingress.cluster.addresses).code == 0

    with ingress.run():
        answer = quiesce("import", str(export), "--database", "copy", environment=ingress.environment)
        assert answer.code != 0
        assert "status 413" in answer.error
        with (
            Coordinator(ingress.coordinator_address, **ingress.credentials) as coordinator,
            pytest.raises(QuiesceError, match=r"proxy.*client_max_body_size"),
        ):
            coordinator.orientdb_files.import_file(export, database="uploaded")


@pytest.mark.long
@pytest.mark.parametrize(
    ("answer", "error", "message"),
    [
        ("return 301 /login", ProxyRefused, "301.*grpc_pass"),
        ("return 401", ProxyRefused, "401.*access rules"),
        ("return 403", ProxyRefused, "403.*access rules"),
        ("return 404", ProxyRefused, "404.*grpc_pass"),
        ("return 431", ProxyLimitExceeded, "431.*size of headers"),
        ("return 429", Unavailable, "proxy returned HTTP status 429.*rate"),
        ("return 502", Unavailable, "proxy returned HTTP status 502"),
        ("return 503", Unavailable, "proxy returned HTTP status 503"),
        ("return 504", Unavailable, "proxy returned HTTP status 504.*grpc_read_timeout"),
        ("return 444", Unavailable, "was reset.*proxy"),
        ("return 200", Unavailable, "empty response that is not gRPC.*grpc_pass"),
        ("return 200 '<html>Welcome</html>'", Unavailable, "not gRPC.*proxy"),
    ],
)
def test_answer_of_the_proxy_is_explained(
    ingress: Ingress, answer: str, error: type[QuiesceError], message: str
) -> None:
    with (
        ingress.run(f"{answer};"),
        Client(ingress.node_address, timeout=1, **ingress.credentials) as client,
        Coordinator(ingress.coordinator_address, **ingress.credentials) as coordinator,
    ):
        with pytest.raises(error, match=message):
            client.admin.members()
        with pytest.raises(error, match=message):
            coordinator.backups.list()


def test_proxy_without_http2_is_named(ingress: Ingress) -> None:
    with (
        ingress.run(protocol=""),
        Coordinator(ingress.coordinator_address, **ingress.credentials) as coordinator,
        pytest.raises(Unavailable, match=r"only with HTTP/1.*enable HTTP/2"),
    ):
        coordinator.backups.list()


def test_write_that_gets_502_has_an_unknown_outcome(ingress: Ingress) -> None:
    [closed_port] = free_ports(1)
    # nginx delivers a copy of the write to the node, but responds with the failure of the original.
    rules = f"""
        location = /quiesce.v1.Records/Write {{
            mirror /copy;
            grpc_pass 127.0.0.1:{closed_port};
        }}
        location = /copy {{
            rewrite ^ /quiesce.v1.Records/Write break;
            grpc_pass grpcs://{ingress.cluster.members[1]};
        }}"""
    with (
        ingress.run(rules),
        Client(ingress.node_address, timeout=3, **ingress.credentials) as client,
        pytest.raises(OutcomeUnknown, match="proxy returned HTTP status 502"),
    ):
        write_item(client, "unconfirmed")
    assert count_items(ingress.cluster, "unconfirmed") == 1
