"""Unauthenticated callers and users without rights can do nothing, whichever method they call."""

import json
import os
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

import grpc
import pytest
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from dev.harness.protocol import list_methods
from dev.harness.waiting import until
from quiesce import Client, create
from quiesce.errors import DuplicateKey, LogInFailed, NotAllowed, NotAuthenticated, QuiesceError, TooManyLogIns
from quiesce.rpc.conversion import to_protos
from quiesce.v1.access_pb2 import RIGHT_CONNECT, RIGHT_PUBLIC
from quiesce.v1.audit_pb2 import AuditEntry
from quiesce_core.server.access import get_required_right
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from tests.support.e2e.people import contents, make_database
from tests.support.e2e.users import COORDINATOR_SERVICES, channel_to, refusal

PASSWORD = "correct horse"


@pytest.fixture(scope="module")
def nobody(cluster: Cluster) -> Iterator[str]:
    """The token of a user without roles."""
    with cluster.client() as client:
        make_database(client)
        client.users.create("nobody", password=PASSWORD)
        yield client.users.log_in("nobody", PASSWORD).token


@pytest.mark.promise("P14", fault="calls without a token or a right")
def test_every_method_refuses_unauthenticated_and_unauthorized_callers(cluster: Cluster, nobody: str) -> None:
    with (
        cluster.client() as client,
        channel_to(cluster.coordinator_address) as coordinator,
        channel_to(cluster.members[cluster.leader()]) as leader,
    ):
        before = contents(client)
        for method in list_methods():
            # `quiesce web` offers the service Query. It passes the token on to the nodes.
            if get_required_right(method) == RIGHT_PUBLIC or ".Query/" in method:
                continue
            channel = coordinator if method.split("/")[1].rpartition(".")[2] in COORDINATOR_SERVICES else leader
            for wrong in ("", "made-up"):
                assert refusal(channel, method, wrong) is grpc.StatusCode.UNAUTHENTICATED, method
            if get_required_right(method) != RIGHT_CONNECT:
                assert refusal(channel, method, nobody) is grpc.StatusCode.PERMISSION_DENIED, method
        assert contents(client) == before


def test_reflection_lists_only_the_services_for_users(cluster: Cluster, nobody: str) -> None:
    of_node = ("Audit", "Changes", "Databases", "Node", "Records", "Users")
    for address, expected in (
        (cluster.members[cluster.leader()], of_node),
        (cluster.coordinator_address, COORDINATOR_SERVICES),
    ):
        with channel_to(address) as channel:
            # This is the request of `grpcurl list`.
            [response] = reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo(
                iter([reflection_pb2.ServerReflectionRequest(list_services="*")]),
                metadata=[("authorization", f"Bearer {nobody}")],
                timeout=30,
            )
        listed = {service.name for service in response.list_services_response.service}
        standard = {"grpc.health.v1.Health", "grpc.reflection.v1alpha.ServerReflection"}
        assert listed == standard | {f"quiesce.v1.{name}" for name in expected}


def test_file_with_a_new_token_is_private(cluster: Cluster, nobody: str, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.touch()
    file.chmod(0o644)
    command = Daemon(["users", "tokens", "create", "nobody", "--cluster", cluster.addresses], file)
    command.start()
    assert command.wait(60) == 0, file.read_text()
    assert file.stat().st_mode & 0o777 == 0o600


@pytest.mark.promise("P14", fault="calls with a revoked token")
def test_revoked_token_is_refused_everywhere(cluster: Cluster) -> None:
    with cluster.client() as client:
        client.users.create("ada", password=PASSWORD, roles=["writer"])
        token = client.users.log_in("ada", PASSWORD).token
        with Client(cluster.addresses, token=token) as ada:
            ada.list_databases()
            client.users.revoke_tokens("ada")

            def refused() -> bool:
                """Return whether the next node in the client's rotation rejects the token."""
                try:
                    ada.users.who_am_i()
                except NotAuthenticated:
                    return True
                return False

            until(lambda: all(refused() for _ in range(6)), 10, "all nodes refuse the token")


@pytest.mark.long
def test_a_user_keeps_its_limits_through_a_restart(cluster: Cluster) -> None:
    def has_creation(entries: Iterable[AuditEntry]) -> bool:
        return any(entry.call == "Databases/Create" and entry.subject.get("name") == "shop" for entry in entries)

    with cluster.client() as client:
        client.create_database("shop")
        client.database("shop").create_class("Person")
        client.users.create("web", roles=["reader"], databases=["shop"])
        token = client.users.create_token("web", description="a test").token
        # A node sends its entries to the log in the background.
        until(lambda: has_creation(to_protos(client.audit.list_entries())), 10, "the audit log has the new database")
    for node in cluster.nodes.values():
        node.kill()
        node.start()
    cluster.wait_until_serving()
    with cluster.client() as client:
        # The audit log survives too.
        entries, silent = client.audit.verify()
        assert not silent
        assert has_creation(to_protos(entries))
    with Client(cluster.addresses, token=token) as web:
        assert list(web.database("shop").scan(class_name="Person")) == []
        with pytest.raises(NotAllowed, match="write"):
            web.database("shop").write([create({"name": "Ada"}, class_name="Person")])


@pytest.mark.long
def test_password_guessing_is_throttled(cluster: Cluster) -> None:
    # On a busy machine the hash of a password takes seconds.
    with (
        Client(cluster.addresses, timeout=60, **get_daemon_credentials()) as client,
        cluster.client(timeout_s=3) as guesser,
    ):
        client.users.create("mallory", password=PASSWORD)
        with pytest.raises(LogInFailed):
            client.users.log_in("mallory", "a guess")

        def is_throttled() -> bool:
            # The client repeats an attempt that came too early, until its time is over.
            with pytest.raises(QuiesceError) as refusal:
                guesser.users.log_in("mallory", "a guess")
            return type(refusal.value) is TooManyLogIns

        until(is_throttled, 90, "the guesses are throttled")

        def recorded() -> bool:
            return any(
                entry.call == "Users/LogIn" and entry.subject.get("name") == "mallory"
                for entry in client.audit.list_entries()
            )

        until(recorded, 20, "the refused log-ins are in the audit log")


def test_a_support_bundle_has_no_secrets_and_no_data(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The secrets are in all places where the command could meet them. One node does not answer."""
    certificates = Path(os.environ["QUIESCE_CERTIFICATES"])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "canary-of-the-bucket")
    with cluster.client() as client:
        make_database(client, database="secret")
        client.database("secret").write([create({"number": 1, "name": "canary-in-a-record"}, class_name="Person")])
        with pytest.raises(DuplicateKey):
            client.database("secret").write([create({"number": 1, "name": "canary-again"}, class_name="Person")])
        client.users.create("eve", password="canary-password", roles=["writer"])  # noqa: S106
        token = client.users.log_in("eve", "canary-password").token
    with cluster.backups() as backups:
        backups.create().wait()
    node = tmp_path / "node.toml"
    node.write_text(
        f'# password: canary-comment\nnode_id = 1\ndata = "{cluster.data(1)}"\nlisten = "{cluster.members[1]}"\n'
        f'members = "{",".join(f"{n}={a}" for n, a in cluster.members.items())}"\ncertificates = "{certificates}"\n'
    )
    wrong = tmp_path / "coordinator.toml"
    wrong.write_text('repository = "s3://key:canary-in-an-address@bucket/shop"\n')
    log = tmp_path / "proxy.log"
    log.write_text(f"Authorization: Bearer {token}\n{(certificates / 'tls.key').read_text()}\nlast line")
    same_name_log = tmp_path / "other-host" / "proxy.log"
    same_name_log.parent.mkdir()
    same_name_log.write_text("other proxy")
    silent = next(node for node in cluster.followers() if node != 1)
    cluster.nodes[silent].kill()

    bundle = tmp_path / "shop.tar.gz"
    options = ["--config", str(node), "--config", str(wrong)]
    options += [f"--log={path}" for path in (cluster.directory, log, same_name_log)]
    answer = quiesce("support-bundle", str(bundle), *options, "--coordinator", cluster.coordinator_address)
    assert answer.code == 0, answer.error
    shutil.unpack_archive(bundle, tmp_path / "unpacked", "gztar")
    root = tmp_path / "unpacked/quiesce-support"
    texts = {str(path.relative_to(root)): path.read_text() for path in root.rglob("*") if path.is_file()}
    key = (certificates / "tls.key").read_text().splitlines()[1]
    for name, text in texts.items():
        assert not any(secret in text for secret in ("canary", token, key)), name
    assert f"Node {silent} at {cluster.members[silent]} is unreachable" in texts["doctor.txt"]
    assert f"nodes/{silent}.json" in texts["missing.json"]
    assert "last line" in texts["logs/proxy.log"]
    assert any("other proxy" in text for text in texts.values())
    assert "listening" in texts["logs/node-1.log"]
    assert json.loads(texts["configuration/node-1.json"])["data"] == str(cluster.data(1))
    assert {"nodes/1.json", "backups.json", "policies.json", "host.txt"} <= set(texts)
