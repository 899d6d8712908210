"""An idle node sleeps. The test counts waits instead of timing them, so a busy machine can only lower the result."""

import time
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster
from dev.harness.waiting import until

pytestmark = pytest.mark.extended
# An idle node needs about 8. One more loop that polls five times a second exceeds the limit.
MAX_WAITS_PER_S = 12
# Each `asyncio.sleep`, `Event.wait` and `asyncio.to_thread` creates one future.
COUNT_WAITS = """
import uvloop
counter = open({path!r}, "ab", buffering=0)
create_future = uvloop.Loop.create_future

def create_counted_future(loop):
    counter.write(b".")
    return create_future(loop)

uvloop.Loop.create_future = create_counted_future
"""


def test_idle_node_does_not_poll(tmp_path: Path) -> None:
    """A single node has all the background tasks of a leader, but no heartbeats that would hide them."""
    counter = tmp_path / "waits"
    cluster = Cluster(tmp_path, size=1, node_options={"disk-reserve": "1MiB"})
    node = cluster.nodes[1]
    node.add_startup_code(COUNT_WAITS.format(path=str(counter)), tmp_path / "startup")
    rates: list[float] = []

    def is_idle() -> bool:
        started_s = time.monotonic()
        waits_before = counter.stat().st_size
        time.sleep(2)
        rates.append((counter.stat().st_size - waits_before) / (time.monotonic() - started_s))
        print(f"waits per second: {rates[-1]:.1f}")
        return 0 < rates[-1] <= MAX_WAITS_PER_S

    node.start()
    try:
        cluster.wait_until_serving()
        until(is_idle, 5, "the node stops polling")
    finally:
        node.kill()
