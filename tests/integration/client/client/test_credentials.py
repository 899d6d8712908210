"""Per-client credentials: what each client trusts and presents, and what it refuses to send without TLS."""

import ast
import asyncio
import inspect
from annotationlib import Format
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from dev.harness.paths import ROOT
from quiesce import AsyncClient, Client
from quiesce.client import Coordinator
from quiesce.client.blocking import cluster as blocking
from quiesce.client.blocking import coordinator as coordinator_blocking
from quiesce.client.coordinator import snapshot_records
from quiesce.contexts import ClusterContext, Contexts
from quiesce.errors import InvalidRequest, NoAnswer, PlainTextRefused, SecretWithoutTls, UntrustedCertificate
from quiesce.v1 import jobs_pb2, jobs_pb2_grpc, node_pb2, node_pb2_grpc
from quiesce_cli.context_file import write_contexts
from quiesce_core.server.certificates import create_authority, issue_certificate
from tests.support.client.scripted_servers import ScriptedServers

NAMES = vars(blocking) | vars(coordinator_blocking) | vars(snapshot_records)
CLASS_PAIRS = [
    (NAMES[name.removeprefix("Async")], cls)
    for name, cls in NAMES.items()
    if name.startswith("Async") and inspect.isclass(cls) and cls.__module__.startswith("quiesce.")
]
PUBLIC_PAIRS = [pair for pair in CLASS_PAIRS if pair[0] is not blocking.RawClient]
CLIENT_CLASSES = [cls for pair in CLASS_PAIRS for cls in pair if "token" in inspect.signature(cls).parameters]


@pytest.fixture(autouse=True)
def no_defaults(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    for name in ("QUIESCE_CERTIFICATES", "QUIESCE_CA", "QUIESCE_TOKEN", "QUIESCE_INSECURE"):
        monkeypatch.delenv(name, raising=False)


@dataclass
class TlsCluster(node_pb2_grpc.NodeServicer, jobs_pb2_grpc.JobsServicer):
    """A server with an authority of its own. It records the tokens of its calls."""

    name: str
    ca: Path
    address: str = ""
    authorizations: set[str] = field(default_factory=set)

    def _record_token(self, context: Any) -> None:
        self.authorizations.add(dict(context.invocation_metadata()).get("authorization", ""))

    async def ListMembers(self, request: Any, context: Any) -> node_pb2.MemberList:  # noqa: N802
        self._record_token(context)
        members = [node_pb2.Member(node_id=1, address=self.address)]
        return node_pb2.MemberList(members=members, leader_id=1, cluster_id=self.name)

    async def Get(self, request: Any, context: Any) -> jobs_pb2.Job:  # noqa: N802
        self._record_token(context)
        return jobs_pb2.Job(id=self.name)


@pytest.fixture
async def clusters(tmp_path: Path) -> AsyncIterator[list[TlsCluster]]:
    started = []
    servers = []
    for name in ("east", "west"):
        cluster, directory = TlsCluster(name, create_authority(tmp_path / name)), tmp_path / name / "node"
        issue_certificate(tmp_path / name, "node", directory, days=1)
        key_pair = (directory / "tls.key").read_bytes(), (directory / "tls.crt").read_bytes()
        server = grpc.aio.server()
        node_pb2_grpc.add_NodeServicer_to_server(cluster, server)
        jobs_pb2_grpc.add_JobsServicer_to_server(cluster, server)
        cluster.address = f"127.0.0.1:{server.add_secure_port('127.0.0.1:0', grpc.ssl_server_credentials([key_pair]))}"
        await server.start()
        started.append(cluster)
        servers.append(server)
    yield started
    for server in servers:
        await server.stop(0)


async def test_one_process_uses_two_clusters(clusters: list[TlsCluster], monkeypatch: pytest.MonkeyPatch) -> None:
    east, west = clusters
    monkeypatch.setenv("QUIESCE_CA", str(east.ca))
    monkeypatch.setenv("QUIESCE_TOKEN", "for east")

    def call_both() -> list[str]:
        with (
            Client(east.address) as east_client,
            Client(west.address, ca=str(west.ca), token=lambda: "for west") as west_client,
            Coordinator(west.address, **west_client.credentials) as coordinator,
        ):
            cluster_ids = [client.admin.members().cluster_id for client in (east_client, west_client, east_client)]
            return [*cluster_ids, coordinator.backups.get("any").id]

    assert await asyncio.to_thread(call_both) == ["east", "west", "east", "west"]
    assert (east.authorizations, west.authorizations) == ({"Bearer for east"}, {"Bearer for west"})
    async with AsyncClient(west.address, timeout=0.3) as client:
        # On a busy machine, the timeout can expire before the handshake has failed.
        with pytest.raises((UntrustedCertificate, NoAnswer)):
            await client.admin.members()
    assert west.authorizations == {"Bearer for west"}


async def test_localhost_uses_the_context_of_its_address(clusters: list[TlsCluster]) -> None:
    east, _ = clusters
    write_contexts(Contexts(contexts={"east": ClusterContext(east.address, "db:2", "", str(east.ca), "secret")}))
    async with AsyncClient(east.address.replace("127.0.0.1", "localhost"), timeout=10) as client:
        assert (await client.admin.members()).cluster_id == "east"
    assert east.authorizations == {"Bearer secret"}


@pytest.mark.parametrize(
    ("stored", "given", "matches"),
    [
        ("localhost:1", "127.0.0.1:1", True),
        ("[::1]:1", "LocalHost:1", True),
        ("0.0.0.0:1", "localhost:1", True),
        ("DB1:1", "db1:1", True),
        ("[fd00:0::1]:1", "[FD00::1]:1", True),
        ("127.0.0.1:1", "localhost:3", False),
        ("127.0.0.2:1", "localhost:1", False),
    ],
)
def test_context_is_found_by_any_spelling_of_its_address(
    stored: str, given: str, matches: bool, tmp_path: Path
) -> None:
    ca = create_authority(tmp_path / "east")
    write_contexts(Contexts(contexts={"east": ClusterContext(stored, "db:2", "", str(ca), "secret")}))
    assert AsyncClient(given).credentials["token"] == ("secret" if matches else "")


@pytest.mark.parametrize("source", ["environment", "context"])
def test_default_token_is_not_used_with_another_authority(
    source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca = create_authority(tmp_path / "east")
    other_ca = create_authority(tmp_path / "west")
    if source == "context":
        write_contexts(Contexts(contexts={"east": ClusterContext("db:1", "db:2", "", str(ca), "secret")}))
    else:
        monkeypatch.setenv("QUIESCE_CA", str(ca))
        monkeypatch.setenv("QUIESCE_TOKEN", "secret")
    assert AsyncClient("db:1").credentials == {"ca": ca, "token": "secret", "insecure": False, "verify_host": False}
    assert AsyncClient("db:1", ca=ca).credentials["token"] == "secret"
    assert AsyncClient("db:1", ca=other_ca).credentials["token"] == ""
    assert AsyncClient("db:1", token="").credentials["token"] == ""
    assert AsyncClient("db:1", insecure=True).credentials == {
        "ca": "",
        "token": "",
        "insecure": True,
        "verify_host": False,
    }


@pytest.mark.parametrize("client_class", CLIENT_CLASSES)
def test_every_client_refuses_a_secret_or_another_machine_without_tls(client_class: Any, tmp_path: Path) -> None:
    for insecure in (False, True):
        with pytest.raises(SecretWithoutTls):
            client_class("127.0.0.1:1", token="secret", insecure=insecure)  # noqa: S106
    with pytest.raises(PlainTextRefused, match="db:1"):
        client_class("127.0.0.1:1,db:1")
    for credentials in ({"insecure": True}, {"ca": create_authority(tmp_path), "token": "secret\n"}):
        closing = client_class("db:1", **credentials).close()
        if closing is not None:
            asyncio.run(closing)


@pytest.mark.parametrize(
    "credentials", [{"ca": b"PEM"}, {"token": b"secret"}, {"token": "sec\nret"}, {"insecure": "no"}]
)
def test_wrong_argument_is_named_but_not_shown(credentials: dict[str, Any]) -> None:
    with pytest.raises(InvalidRequest, match=f"`{next(iter(credentials))}` must") as refusal:
        AsyncClient("127.0.0.1:1", **credentials)
    assert "sec" not in str(refusal.value).replace("insecure", "")


async def test_a_secret_in_a_request_needs_tls() -> None:
    async with AsyncClient("127.0.0.1:1", timeout=0.1) as client:
        users = client.users
        password = "secret"
        for call in (
            users.log_in("ada", password),
            users.create("ada", password=password),
            users.set_password("ada", password),
            users.who_am_i("token"),
        ):
            with pytest.raises(SecretWithoutTls):
                await call


async def test_reported_address_of_another_machine_is_refused(cluster: ScriptedServers) -> None:
    async with AsyncClient(cluster.addresses[1], timeout=30) as client:
        cluster.nodes[0].address = "192.0.2.1:7101"
        member_list = await client.admin.members()
        with pytest.raises(PlainTextRefused, match=r"192\.0\.2\.1:7101"):
            await client.admin.status(member_list.members[0].address)


def test_context_without_tls_permits_plain_text_only_for_its_addresses() -> None:
    write_contexts(Contexts(contexts={"lab": ClusterContext("db:1", "db:2")}))
    assert AsyncClient("db:1").credentials["insecure"]
    assert not AsyncClient("127.0.0.1:7101").credentials["insecure"]
    with pytest.raises(PlainTextRefused):
        AsyncClient("other:1")


@pytest.mark.extended
def test_daemons_and_commands_pass_their_credentials() -> None:
    """A client's default credentials ignore both the daemon certificate and the `--context` option."""
    names = {client_class.__name__ for client_class in CLIENT_CLASSES}
    without_credentials = [
        f"{path.relative_to(ROOT)}:{call.lineno}"
        for directory in ("nodes", "coordinator", "core/quiesce_core", "cli", "deploy")
        for path in (ROOT / directory).rglob("*.py")
        if any(f"{name}(" in path.read_text() for name in names)
        for call in ast.walk(ast.parse(path.read_text()))
        if isinstance(call, ast.Call)
        and getattr(call.func, "id", "") in names
        and not any(keyword.arg in (None, "ca") for keyword in call.keywords)
    ]
    assert not without_credentials, "add **get_daemon_credentials() or **find_credentials(addresses)"


@pytest.mark.parametrize(("blocking_class", "async_class"), PUBLIC_PAIRS)
def test_blocking_form_has_the_methods_and_arguments_of_the_async_one(blocking_class: type, async_class: type) -> None:
    names = [name for name in dir(async_class) if not name.startswith("_") and callable(getattr(async_class, name))]
    for name in {*names, *(["__init__"] if async_class in CLIENT_CLASSES else [])} - {"aclose"}:
        method = getattr(blocking_class, name)
        signature = inspect.signature(method, annotation_format=Format.STRING)
        async_signature = inspect.signature(getattr(async_class, name), annotation_format=Format.STRING)
        async_parameters = str(async_signature.parameters)
        expected = async_parameters.replace("[AsyncTransaction], Awaitable[Result]", "[Transaction], Result")
        assert str(signature.parameters) == expected, name
        assert not inspect.iscoroutinefunction(method), name
        assert "Async" not in str(signature.return_annotation), name
