"""A cluster with TLS, and with a repository that is encrypted."""

import contextlib
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client, create
from quiesce.addresses import INTERNAL_PORT_OFFSET
from quiesce.errors import QuiesceError, WrongCertificate
from quiesce.rpc import tls
from quiesce_cli.terminal.main import run
from quiesce_core.base.durable_files import write_durably
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.server.certificates import create_authority, issue_certificate


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with an authority, and with one certificate that all daemons use."""
    directory = tmp_path_factory.mktemp("certificates")
    create_authority(directory)
    issue_certificate(directory, "daemon", directory / "daemon", days=1)
    return directory


@pytest.fixture(scope="module")
def cluster(certificates: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    options = {"certificates": str(certificates / "daemon")}
    key = directory / "key"
    key.write_text(generate_key())
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("QUIESCE_KEY_FILE", str(key))
        patch.setenv("QUIESCE_CERTIFICATES", str(certificates / "daemon"))
        cluster = Cluster(directory, node_options=options, coordinator_options=options)
        create_repository(str(cluster.repository), {"cluster": key.read_text()}, 1)
        with cluster:
            with cluster.client() as client:
                client.create_database("shop")
                client.database("shop").create_class("Person")
            yield cluster


@pytest.mark.long
def test_records_are_written_backed_up_and_restored_in_a_drill(cluster: Cluster) -> None:
    with cluster.client() as client:
        client.database("shop").write([create({"name": "Ada"}, class_name="Person")])
    with cluster.backups(timeout_s=60) as backups:
        backups.create().wait()
    with cluster.snapshots() as snapshots:
        assert [found.records for found in snapshots.list()] == [1]
    assert run(["drill", "latest", "--coordinator", cluster.coordinator_address]) == 0


def refused_with(cluster: Cluster, ca: str | Path, reason: str) -> bool:
    """Return whether a client gets an error that names this reason. It must get an error."""
    with Client(cluster.addresses, ca=ca, timeout=3) as client, pytest.raises(QuiesceError) as refusal:
        client.admin.members()
    return reason in str(refusal.value)


def test_clients_without_the_authority_are_refused_with_the_reason(cluster: Cluster, tmp_path: Path) -> None:
    create_authority(tmp_path)
    for authority, reason in (("", "set QUIESCE_CA"), (tmp_path / "ca.crt", "not issued by the trusted authority")):
        # Retry, because the client may time out before it has diagnosed the cause.
        until(partial(refused_with, cluster, authority, reason), 10, f"a client is refused: {reason}")


@pytest.mark.long
def test_a_node_with_the_certificate_of_another_authority_or_node_is_refused(cluster: Cluster, tmp_path: Path) -> None:
    create_authority(tmp_path)
    issue_certificate(tmp_path, "node-2", tmp_path / "node-2", days=1)
    issue_certificate(tmp_path, "daemon", tmp_path / "daemon", days=1)
    node = cluster.nodes[3]
    option = node.arguments.index("--certificates") + 1
    right = node.arguments[option]
    node.arguments[option] = str(tmp_path / "daemon")
    node.kill()
    node.start()
    until(lambda: "the peer's certificate was rejected" in node.log.read_text(), 30, "node 3 names the reason")
    node.kill()
    node.arguments[option] = str(tmp_path / "node-2")
    node.start()
    assert node.wait_for_failure() is WrongCertificate
    node.arguments[option] = right
    node.start()
    cluster.wait_until_serving()


def test_the_authority_and_all_certificates_are_replaced_without_a_failed_call(
    cluster: Cluster, certificates: Path
) -> None:
    stop = threading.Event()

    def work() -> int:
        calls = 0
        with cluster.client() as client:
            while not stop.is_set():
                client.database("shop").write([create({"n": calls}, class_name="Person")])
                with cluster.client() as other:
                    other.admin.members()
                calls += 1
        return calls

    with ThreadPoolExecutor() as pool:
        working = pool.submit(work)
        try:
            for step in (["rotate"], ["issue", "daemon"], ["rotate", "--finish"]):
                assert run(["certs", *step, "--directory", str(certificates)]) == 0
                # A plain copy empties the file first, and a new client would refuse it.
                write_durably(certificates / "daemon" / "ca.crt", (certificates / "ca.crt").read_bytes())
                time.sleep(1.5)
        finally:
            stop.set()
        assert working.result(60) > 0
    cluster.check_alive()
    host, port = cluster.members[1].split(":")
    # It contains only the new authority.
    context = ssl.create_default_context(cafile=str(certificates / "ca.crt"))
    context.load_cert_chain(certificates / "daemon" / "tls.crt", certificates / "daemon" / "tls.key")

    def accepts_new_certificate(at: int) -> bool:
        with (
            contextlib.suppress(OSError),
            socket.create_connection((host, at), 30) as plain,
            context.wrap_socket(plain, server_hostname=tls.DNS_NAME) as connection,
        ):
            if at == int(port):
                return True
            # A server that refuses the certificate of its client closes the connection after the handshake.
            connection.settimeout(0.3)
            try:
                connection.read()
            except TimeoutError:
                return True
        return False

    for at in (int(port), int(port) + INTERNAL_PORT_OFFSET):
        until(partial(accepts_new_certificate, at), 10, f"port {at} uses the new certificate")
