"""Fixtures shared by all end-to-end tests."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster, use_test_certificate, without_test_certificate
from dev.harness.daemon import Daemon
from dev.harness.launcher import Launcher
from quiesce import Client
from quiesce.limits import CHANNEL_OPTIONS
from tests.support.e2e.people import DATABASE, make_database
from tests.support.e2e.production import Production, open_empty_site

PATIENT_OPTIONS = [*CHANNEL_OPTIONS, ("grpc.min_reconnect_backoff_ms", 4_000)]


@pytest.fixture(scope="session")
def launcher() -> Iterator[Launcher]:
    with contextlib.closing(Launcher()) as running:
        yield running


# Not for the session, because the same process also runs other kinds of tests.
@pytest.fixture(scope="module", autouse=True)
def identity(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """All daemons use TLS, and the tests present a certificate that gives them all rights."""
    with without_test_certificate():
        use_test_certificate(tmp_path_factory.mktemp("certificates"))
        yield


@pytest.fixture(scope="module", autouse=True)
def forked_starts(launcher: Launcher) -> Iterator[None]:
    """Daemons and commands start from a process that has imported their modules."""
    Daemon.launcher = launcher
    yield
    Daemon.launcher = None


@pytest.fixture(scope="module", autouse=True)
def patient_connections() -> Iterator[None]:
    """Tests make many single calls on new connections. On a busy machine, the usual second to connect is too short."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("quiesce.rpc.channel.CHANNEL_OPTIONS", PATIENT_OPTIONS)
        yield


@pytest.fixture
def fixed_window(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that stops reading a stream receives at most 64 KiB more of it.

    With the default window, it may receive a whole scan in advance.
    """
    # gRPC uses the first value of a repeated option.
    options = [("grpc.http2.lookahead_bytes", 64 << 10), *PATIENT_OPTIONS]
    monkeypatch.setattr("quiesce.rpc.channel.CHANNEL_OPTIONS", options)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes and a coordinator, for modules without a cluster of their own."""
    with Cluster(tmp_path_factory.mktemp("cluster")) as running:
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
