"""What all scenario tests share."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from quiesce import Client
from quiesce.limits import CHANNEL_OPTIONS
from scripts.harness.cluster import STABLE_LEADER, Cluster, use_test_certificate
from scripts.harness.daemon import Daemon
from scripts.harness.launcher import Launcher
from tests.support.e2e.people import DATABASE, make_database
from tests.support.e2e.production import Production, open_empty_site

PATIENT_OPTIONS = [*CHANNEL_OPTIONS, ("grpc.min_reconnect_backoff_ms", 4_000)]
# These files take longest, so they start first. Otherwise one of them would run alone at the end.
FIRST = (
    "test_console.py",
    "test_queries.py",
    "test_replica_verification.py",
    "test_backup_availability.py",
    "test_backup_crashes.py",
    "test_drills.py",
    "test_hostile_requests.py",
    "test_transfers.py",
    "test_backup_drain.py",
    "test_backup_quorum.py",
    "test_security.py",
    "test_tls.py",
    "test_coordinator_failover.py",
    "test_node_daemon.py",
    "test_web.py",
    "test_snapshot_content.py",
)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: FIRST.index(item.path.name) if item.path.name in FIRST else len(FIRST))


@pytest.fixture(scope="session", autouse=True)
def identity(tmp_path_factory: pytest.TempPathFactory) -> None:
    """All daemons use TLS, and the tests present a certificate that gives them all rights."""
    use_test_certificate(tmp_path_factory.mktemp("certificates"))


@pytest.fixture(scope="session", autouse=True)
def launcher() -> Iterator[None]:
    """Daemons and commands start from a process that has imported their modules."""
    Daemon.launcher = Launcher()
    yield
    Daemon.launcher.close()
    Daemon.launcher = None


@pytest.fixture(scope="session", autouse=True)
def patient_connections() -> Iterator[None]:
    """Tests make many single calls on new connections. On a busy machine, the usual second to connect is too short."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("quiesce.rpc.channel.CHANNEL_OPTIONS", PATIENT_OPTIONS)
        yield


@pytest.fixture
def fixed_window(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that stops reading a stream receives at most 64 KiB more of it.

    Otherwise gRPC enlarges the window by the bandwidth that it measures, and may receive a whole scan in advance.
    """
    options = [*PATIENT_OPTIONS, ("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 64 << 10)]
    monkeypatch.setattr("quiesce.rpc.channel.CHANNEL_OPTIONS", options)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes and a coordinator, for modules without a cluster of their own."""
    with Cluster(tmp_path_factory.mktemp("cluster"), node_options=STABLE_LEADER) as running:
        yield running


@pytest.fixture
def production(tmp_path: Path) -> Iterator[Production]:
    """A running cluster from `quiesce init`, with every feature switched on."""
    with open_empty_site(tmp_path) as site:
        site.create()
        yield site


@pytest.fixture
def people(cluster: Cluster) -> Iterator[Client]:
    """A client of the cluster, whose nodes all serve. The database of people is new, and empty."""
    cluster.start()
    with cluster.client() as client:
        make_database(client)
        yield client
        client.drop_database(DATABASE)
