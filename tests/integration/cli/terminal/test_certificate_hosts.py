"""Certificates are valid for the hosts of their daemons, so that a standard gRPC client needs no name override."""

import asyncio
import os
import socket
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from dev.harness.cluster import free_port_range
from quiesce.addresses import join_address
from quiesce.errors import InvalidRequest
from quiesce_cli.helm_release import write_release_files
from quiesce_cli.host_directories import ClusterPlan
from quiesce_cli.terminal.commands.cluster import up
from quiesce_cli.terminal.main import run
from quiesce_core.base.network import list_listener_hosts
from quiesce_core.repository.keys.kit_file import KitAlarms
from quiesce_core.server.certificates import create_authority

LOOPBACK = ["localhost", "127.0.0.1", "::1"]


@pytest.fixture(autouse=True)
def operator_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))


async def select_accepted_hosts(authority: bytes, key: bytes, certificate: bytes, hosts: list[str]) -> list[str]:
    """Serve a certificate, and return the hosts for which gRPC's client accepts it."""
    server = grpc.aio.server()
    health_pb2_grpc.add_HealthServicer_to_server(health.aio.HealthServicer(), server)
    port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(key, certificate)]))
    await server.start()

    async def is_accepted(host: str) -> bool:
        # These hosts do not exist. The option makes the client check one as if it had connected to it.
        options = [("grpc.ssl_target_name_override", join_address(host, port)), ("grpc.enable_http_proxy", 0)]
        credentials = grpc.ssl_channel_credentials(authority)
        async with grpc.aio.secure_channel(f"127.0.0.1:{port}", credentials, options) as channel:
            try:
                await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=30)
            except grpc.aio.AioRpcError:
                return False
        return True

    try:
        return [host for host in hosts if await is_accepted(host)]
    finally:
        await server.stop(0)


def check_hosts(directory: str, accepted: list[str], refused: list[str]) -> None:
    authority, key, certificate = (Path(directory, name).read_bytes() for name in ("ca.crt", "tls.key", "tls.crt"))
    assert asyncio.run(select_accepted_hosts(authority, key, certificate, accepted + refused)) == accepted


def test_init_certifies_each_host_and_renewals_keep_it() -> None:
    hosts = ["--host=DB1.example.com", "--host=10.0.0.2:8101", "--host=[fd00::3]"]
    assert run(["init", "shop", *hosts, "--repository=./backups"]) == 0
    for daemon in ("node-1", "coordinator-1"):
        check_hosts(f"shop/DB1.example.com/certs/{daemon}", ["db1.example.com", *LOOPBACK], ["10.0.0.2"])
    check_hosts("shop/fd00--3/certs/node-3", ["fd00::3"], ["db1.example.com"])

    for command in ("rotate", "issue node-1 node-2 node-3 coordinator-1 coordinator-2", "rotate --finish"):
        assert run(["certs", *command.split(), "--directory=shop/certs"]) == 0
    check_hosts("shop/certs/node-1", ["db1.example.com", *LOOPBACK], ["10.0.0.2"])
    check_hosts("shop/certs/coordinator-2", ["10.0.0.2"], ["db1.example.com"])

    assert run(["certs", "issue", "coordinator-2", "--host=backups.example.com", "--directory=shop/certs"]) == 0
    check_hosts("shop/certs/coordinator-2", ["10.0.0.2", "backups.example.com"], [])


def test_certificate_for_kubernetes_is_valid_for_the_services(tmp_path: Path) -> None:
    create_authority(tmp_path / "certs")
    write_release_files(tmp_path, ClusterPlan("shop", [], {"default": "s3://backups/shop"}, [], KitAlarms()), "", "")
    services = [
        "quiesce.quiesce.svc",
        "quiesce-coordinator",
        "quiesce-coordinator.quiesce.svc.cluster.local",
        "quiesce-2.quiesce-nodes.quiesce.svc",
    ]
    check_hosts("certs/daemon", [*services, *LOOPBACK], ["other.quiesce.svc"])


def test_up_certifies_its_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(up, "Supervisor", Mock(return_value=Mock(run=AsyncMock())))
    monkeypatch.setattr(up, "use_certificates", Mock())
    monkeypatch.setattr(os, "umask", Mock())
    assert run(["up", "--data=data", "--nodes=1", "--host=127.0.0.9", f"--first-port={free_port_range(2)}"]) == 0
    for daemon in ("node-1", "coordinator"):
        check_hosts(f"data/certs/{daemon}", ["127.0.0.9", *LOOPBACK], ["127.0.0.8"])


def test_wildcard_address_stands_for_the_name_and_addresses_of_the_machine() -> None:
    assert {socket.gethostname(), "127.0.0.1"} <= set(list_listener_hosts("0.0.0.0"))  # noqa: S104
    assert list_listener_hosts("10.0.0.1") == ["10.0.0.1"]


@pytest.mark.parametrize("host", ["db1:7101", "db1,db2", "https://db1", "", "a..b"])
def test_malformed_host_is_refused(host: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["certs", "init"]) == 0
    assert run(["certs", "issue", "node-1", f"--host={host}"]) == InvalidRequest.exit_code
    assert f"`{host}` is neither" in capsys.readouterr().err
    assert not Path("certs/node-1").exists()
