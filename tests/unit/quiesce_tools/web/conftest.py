"""The fake cluster of the tests for the client library."""

from tests.unit.quiesce.client.conftest import client, cluster

__all__ = ["client", "cluster"]
