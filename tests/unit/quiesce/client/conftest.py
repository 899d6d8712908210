"""A fake cluster and its client."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from quiesce.client import AsyncClient
from tests.support.client.fake_node import FakeCluster


@pytest.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    cluster = FakeCluster()
    await cluster.start()
    yield cluster
    await cluster.stop()


@pytest.fixture
async def client(cluster: FakeCluster) -> AsyncIterator[AsyncClient]:
    """A client that gives up no attempt only because the machine is busy."""
    async with AsyncClient(cluster.addresses[:1], timeout_s=60, attempt_timeout_s=20) as client:
        yield client


@pytest.fixture
async def impatient(cluster: FakeCluster) -> AsyncIterator[AsyncClient]:
    """A client that soon gives up an attempt at a node that hangs."""
    async with AsyncClient(cluster.addresses[:1], timeout_s=60, attempt_timeout_s=2) as client:
        yield client
