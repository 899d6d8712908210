"""A primary and its standby, with one node each and a repository in a directory."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.archiving import turn_on
from dev.harness.cluster import Cluster
from dev.harness.standby import open_standby
from tests.support.e2e.people import make_database


@pytest.fixture
def primary(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path / "primary", size=1) as cluster:
        with cluster.client() as client:
            make_database(client, 20)
        turn_on(cluster)
        yield cluster


@pytest.fixture
def standby(tmp_path: Path, primary: Cluster) -> Iterator[Cluster]:
    with open_standby(tmp_path / "standby", str(primary.repository), size=1, metrics=True) as cluster:
        yield cluster
