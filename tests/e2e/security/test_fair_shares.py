"""Unauthenticated and restricted callers try to exhaust every port. Other users, commands and backups keep working.

The attacks come from the same address as the bystanders, which is the harder case.
"""

import contextlib
import resource
import secrets
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster, open_blocking_channel
from dev.harness.waiting import until
from quiesce.addresses import split_address, to_internal_address
from quiesce.errors import InvalidRequest
from quiesce.limits import MEBIBYTE, OPEN_CALLS, PEER_CONNECTIONS
from quiesce.rpc import from_rpc_error
from quiesce.v1.records_pb2 import OpenViewRequest
from quiesce.v1.users_pb2 import LogInRequest
from quiesce_core.daemon.process import read_resident_bytes
from tests.support.e2e.bystanders import Bystanders
from tests.support.e2e.metrics import scrape

pytestmark = [pytest.mark.xdist_group("floods"), pytest.mark.timeout(300)]
CHECK = "/grpc.health.v1.Health/Check"
WATCH = "/grpc.health.v1.Health/Watch"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    # Leaked views must last for the whole test.
    options = {"scan-stall": "10m"}
    with Cluster(tmp_path_factory.mktemp("shares"), metrics=True, node_options=options) as running:
        yield running


@pytest.fixture(scope="module")
def bystanders(cluster: Cluster) -> Bystanders:
    return Bystanders(cluster)


@pytest.fixture
def held() -> Iterator[contextlib.ExitStack]:
    """The connections of an attack."""
    with contextlib.ExitStack() as stack:
        yield stack


def count_refusals(cluster: Cluster, address: str, labels: str) -> float:
    """Return the refusals of a daemon for `CALLER,CLASS,POOL`."""
    return scrape(cluster.metrics[address], 30).get("admission_refused_total", {}).get(labels, 0)


def wait_for_refusals(cluster: Cluster, address: str, labels: str, count: int = 1) -> None:
    until(lambda: count_refusals(cluster, address, labels) >= count, 120, f"{address} refuses {labels}")


@contextlib.contextmanager
def repeated(attack: Callable[[], object], pause_s: float) -> Iterator[None]:
    """Repeat an attack while the block runs."""
    stop = threading.Event()

    def repeat() -> None:
        while not stop.wait(pause_s):
            attack()

    with ThreadPoolExecutor(1) as threads:
        running = threads.submit(repeat)
        try:
            yield
        finally:
            stop.set()
        running.result()


@pytest.mark.promise("P22", fault="thousands of idle connections")
@pytest.mark.long
def test_idle_connections_to_internal_port_harm_no_other_user(
    cluster: Cluster, bystanders: Bystanders, held: contextlib.ExitStack
) -> None:
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard_limit, 16_384), hard_limit))

    def connect(address: str) -> None:
        with contextlib.suppress(OSError):
            held.enter_context(socket.create_connection(split_address(to_internal_address(address)), 30))

    # The nodes close idle connections after a few seconds, so the attacker keeps opening new ones.
    with repeated(lambda: list(map(connect, cluster.members.values())), 0.1), bystanders.unharmed():
        for node, address in cluster.members.items():
            files = Path(f"/proc/{cluster.nodes[node].pid}/fd")
            before = len(list(files.iterdir()))
            for _ in range(1_000):
                connect(address)
            wait_for_refusals(cluster, address, "127.0.0.1,unauthenticated,internal_connections", 500)
            assert len(list(files.iterdir())) < before + PEER_CONNECTIONS
        # A node that starts during the attack reaches the others.
        cluster.nodes[cluster.followers()[0]].stop()
        cluster.start()


@pytest.mark.long
@pytest.mark.promise("P22", fault="thousands of open calls")
def test_unauthenticated_health_watches_harm_no_other_user(
    cluster: Cluster, bystanders: Bystanders, held: contextlib.ExitStack
) -> None:
    addresses = (cluster.members[cluster.leader()], cluster.coordinator_address)
    watches = []
    with bystanders.unharmed():
        for address in addresses:
            for connections in range(1, 10):
                watch: Any = held.enter_context(open_blocking_channel(address)).unary_stream(WATCH)
                for _ in range(10):
                    watches += [watch(b"") for _ in range(50)]
                    # This attack holds calls. A flood that is faster than the server delays all callers: see limits.md.
                    with contextlib.suppress(grpc.RpcError):
                        next(watches[-1])
                wait_for_refusals(
                    cluster, address, "127.0.0.1,unauthenticated,calls", connections * 500 - OPEN_CALLS // 8
                )
            answer = quiesce("health", address)
            assert answer.code == 0, answer.error


@pytest.mark.long
@pytest.mark.promise("P22", fault="four readers leak views")
def test_leaked_views_harm_no_other_user(cluster: Cluster, bystanders: Bystanders, held: contextlib.ExitStack) -> None:
    """One reader cannot take all view slots, so three more readers take the rest."""
    views = []
    with bystanders.unharmed():
        for name in ("reader1", "reader2", "reader3", "reader4"):
            metadata = (("authorization", f"Bearer {bystanders.create_user(name, ['reader'], database=name)}"),)
            request = OpenViewRequest(database=name).SerializeToString()
            for address in cluster.members.values():
                channel = held.enter_context(open_blocking_channel(address))
                open_view: Any = channel.unary_stream("/quiesce.v1.Records/OpenView")
                for _ in range(64):
                    views.append(open_view(request, metadata=metadata))
                    with contextlib.suppress(grpc.RpcError):
                        next(views[-1])
                assert count_refusals(cluster, address, f"{name},user,views")
        for address in cluster.members.values():
            assert scrape(cluster.metrics[address])["admission_used"]["user,views"] >= 48


@pytest.mark.long
def test_compressed_requests_are_rejected(cluster: Cluster, bystanders: Bystanders, held: contextlib.ExitStack) -> None:
    check: Any = held.enter_context(open_blocking_channel(cluster.members[cluster.leader()])).unary_unary(CHECK)

    def send() -> None:
        with pytest.raises(grpc.RpcError) as refused:
            check(bytes(23 * MEBIBYTE), compression=grpc.Compression.Gzip, timeout=60)
        error = from_rpc_error(refused.value, addresses="the leader")
        assert isinstance(error, InvalidRequest)
        assert "is compressed" in error.message()

    send()
    with repeated(send, 1), bystanders.unharmed():
        pass


@pytest.mark.long
def test_cancelled_logins_use_bounded_memory(
    cluster: Cluster, bystanders: Bystanders, held: contextlib.ExitStack
) -> None:
    leader = cluster.leader()
    log_in: Any = held.enter_context(open_blocking_channel(cluster.members[leader])).unary_unary(
        "/quiesce.v1.Users/LogIn"
    )
    status_file = Path(f"/proc/{cluster.nodes[leader].pid}/status")
    resident_bytes = [read_resident_bytes(status_file)]
    password = secrets.token_hex(8)

    def hang_up() -> None:
        request = LogInRequest(name=secrets.token_hex(5), password=password)
        with contextlib.suppress(grpc.RpcError):
            log_in(request.SerializeToString(), timeout=0.05)
        resident_bytes.append(read_resident_bytes(status_file))

    with repeated(hang_up, 0), bystanders.unharmed(), cluster.client(timeout_s=120) as client:
        until(lambda: len(resident_bytes) > 40, 120, "the stranger has hung up many times")
        client.users.create("ada", password=password)
        assert client.users.log_in("ada", password).token
    # Two concurrent password hashes use 128 MiB.
    assert max(resident_bytes) - resident_bytes[0] < 192 * MEBIBYTE
