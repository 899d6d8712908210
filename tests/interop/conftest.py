"""A running OrientDB for the tests beside this, which are skipped where it cannot run."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.interop.engine import OrientDbEngine
from tests.interop.jars import EngineUnavailable
from tests.interop.round_trip import RoundTripRunner
from tests.paths import skip_for_missing_tool
from tests.scenarios.cluster import Cluster


@pytest.fixture(scope="session")
def engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OrientDbEngine]:
    try:
        running = OrientDbEngine(tmp_path_factory.mktemp("orientdb"))
    except EngineUnavailable as error:
        skip_for_missing_tool(str(error))
    with running:
        yield running


@pytest.fixture(scope="session")
def passages(engine: OrientDbEngine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RoundTripRunner]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield RoundTripRunner(cluster, engine, tmp_path_factory.mktemp("files"))
