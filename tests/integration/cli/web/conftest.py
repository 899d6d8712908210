"""Scripted servers, and a client of them."""

from tests.support.client.scripted_servers import client, cluster

__all__ = ["client", "cluster"]
