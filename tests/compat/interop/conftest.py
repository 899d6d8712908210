"""A running OrientDB for the tests beside this, which are skipped where it cannot run."""

import contextlib
from collections.abc import Iterator

import pytest

from dev.harness.cluster import Cluster, set_variables
from dev.harness.daemon import Daemon
from dev.harness.launcher import Launcher
from dev.harness.orientdb.engine import OrientDbEngine
from dev.harness.orientdb.jars import EngineUnavailable
from dev.harness.paths import skip_for_missing_tool
from tests.compat.interop.round_trip import RoundTripRunner


@pytest.fixture(scope="session", autouse=True)
def quick_jvm() -> Iterator[None]:
    """These JVMs end before their optimizing compiler pays off. The benchmarks keep that compiler."""
    with set_variables(JDK_JAVA_OPTIONS="-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"):
        yield


@pytest.fixture(scope="package", autouse=True)
def forked_starts() -> Iterator[None]:
    """Daemons and commands start from a process that has imported their modules."""
    with contextlib.closing(Launcher()) as Daemon.launcher:
        yield
    Daemon.launcher = None


@pytest.fixture(scope="session")
def engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OrientDbEngine]:
    try:
        running = OrientDbEngine(tmp_path_factory.mktemp("orientdb"))
    except EngineUnavailable as error:
        skip_for_missing_tool(str(error))
    with running:
        yield running


@pytest.fixture(scope="package")
def passages(engine: OrientDbEngine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RoundTripRunner]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield RoundTripRunner(cluster, engine, tmp_path_factory.mktemp("files"))
