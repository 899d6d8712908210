"""A whole node daemon in this process, with its ports and threads."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from dev.harness.cluster import free_ports
from dev.harness.waiting import async_until
from quiesce_node import daemon
from quiesce_node.config import parse_node_config
from quiesce_node.membership import sole_member


@contextlib.asynccontextmanager
async def run_node(directory: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[daemon.RunningNode, str]]:
    """Run a cluster of one node. Yield the node and its address."""
    monitor = daemon.NodeMonitor()
    address = f"127.0.0.1:{free_ports(1)[0]}"
    monkeypatch.setattr(daemon, "NodeMonitor", lambda: monitor)
    monkeypatch.setattr(daemon, "schedule_forced_exit", lambda: None)
    monkeypatch.setattr(sole_member, "LISTEN_S", 0)
    settings = {"node_id": 1, "data": directory, "listen": address, "members": f"1={address}", "disk_ballast": 0}
    running = asyncio.create_task(
        daemon.run_daemon(parse_node_config(settings | {"cluster_name": "c1", "insecure": True}))
    )
    try:
        await async_until(lambda: running.done() or monitor.is_ready())
        node = monitor.node
        assert node is not None
        yield node, address
    finally:
        running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await running
