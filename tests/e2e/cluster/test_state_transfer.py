"""A new node gets the checkpoint of the leader, even if the transfer is interrupted. No write fails."""

from __future__ import annotations

import base64
import json
import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from dev.harness.cluster import STABLE_LEADER, Cluster
from dev.harness.waiting import until
from quiesce import RID, Client
from quiesce.records import create, update
from tests.support.e2e.people import check_all, contents, hammer, make_database

RATE = 1 << 20
# On a fast machine the log lasts a second, so even a transfer that gains in each round needs 40 of them.
MAX_ROUNDS = 200


def fill(client: Client, megabytes: int) -> None:
    """Write incompressible records."""
    client.create_database("ballast")
    for _ in range(megabytes):
        bodies = [base64.b85encode(os.urandom(8_000)).decode() for _ in range(100)]
        client.database("ballast").write([create({"text": body}, class_name="V") for body in bodies], timeout=30)


def logged(cluster: Cluster, event: str) -> list[dict[str, Any]]:
    """Return the log entries of all nodes for `event`, in chronological order."""
    found = []
    for node in cluster.nodes:
        log = cluster.directory / f"node-{node}.log"
        lines = log.read_text(errors="replace").splitlines() if log.exists() else []
        found += [json.loads(line) for line in lines if f'"{event}"' in line]
    return sorted(found, key=lambda entry: entry["timestamp"])


def there(cluster: Cluster, node: int) -> int:
    """Return the bytes that have arrived at a node."""
    incoming = cluster.data(node) / "raft" / "incoming"
    return sum(path.stat().st_size for path in incoming.glob("*/*") if path.exists())


@pytest.mark.timeout(240)
@pytest.mark.long
def test_state_transfer_resumes_after_two_interruptions(tmp_path: Path) -> None:
    options = {"checkpoint-rate": f"{RATE}B", "log-format": "json"}
    with (
        Cluster(tmp_path, spare=1, node_options=options | STABLE_LEADER) as cluster,
        cluster.client(timeout_s=30) as client,
    ):
        make_database(client)
        fill(client, 8)
        # A follower's machine is lost, and a new node replaces it.
        lost = cluster.followers()[0]
        cluster.nodes[lost].kill()
        writers = hammer(client, count=2)
        joiner = cluster.joiner(4)
        client.admin.add_node(4, cluster.members[4])
        joiner.start()
        until(lambda: there(cluster, 4) > 2 << 20, 60, "a part has arrived")
        # Interrupt the transfer twice: kill the new node, then pause it until the connection times out.
        joiner.kill()
        before = there(cluster, 4)
        joiner.start()
        until(lambda: there(cluster, 4) > before + (2 << 20), 60, "it goes on")
        joiner.pause()
        until(lambda: len(logged(cluster, "checkpoint not sent")) >= 2, 60, "the sender has given up")
        joiner.resume()
        cluster.promote(4, client, timeout_s=120)
        for writer in writers:
            writer.end()
        assert [writer.failures for writer in writers] == [[]] * len(writers)
        offers = logged(cluster, "checkpoint offered")
        sent = logged(cluster, "checkpoint sent")
        assert len(logged(cluster, "checkpoint created")) == len(sent) == 1
        assert len(offers) >= 3
        # No data was sent twice.
        assert offers[1]["received_bytes"] == before
        assert offers[-1]["received_bytes"] > before + (2 << 20)
        assert sent[0]["sent"] == sent[0]["bytes"] - offers[-1]["received_bytes"]
        # The remaining nodes have all acknowledged writes.
        client.admin.remove_node(lost)
        check_all(writers, contents(client))


def create_items(client: Client, count: int) -> list[RID]:
    """Create records of about 100 bytes that hardly compress."""
    client.create_database("items")
    batches = ([create(make_item(), class_name="V") for _ in range(5_000)] for _ in range(count // 5_000))
    return [written.rid for batch in batches for written in client.database("items").write(batch)]


def make_item() -> bytes:
    return b'{"@class":"V","text":"%s"}' % base64.b64encode(os.urandom(57))


@pytest.mark.timeout(3600)
@pytest.mark.long
@pytest.mark.parametrize("records", [50_000, 1_000_000])
def test_node_is_replaced_although_writes_are_faster_than_the_transfer(tmp_path: Path, records: int) -> None:
    # The store alone takes 15 to 40 s. Scattered updates make RocksDB rewrite all of it after a few checkpoints.
    log_bytes = max(1 << 20, 4 * records)
    options = {
        "checkpoint-rate": f"{max(1 << 18, 2 * records)}B",
        "log-retention": str(log_bytes),
        "log-format": "json",
    }
    with (
        Cluster(tmp_path, spare=1, node_options=options | STABLE_LEADER) as cluster,
        cluster.client(timeout_s=120) as client,
        ThreadPoolExecutor(1) as executor,
    ):
        rids = create_items(client, records)
        bodies = {}
        ended = threading.Event()
        # It fills the log quickly even on a slow machine, and does not make the store larger.
        padding = update(rids[0], {"@class": "V", "text": "x" * (log_bytes // 16)})
        lost, successor = cluster.followers()

        def write_until_ended() -> None:
            while not ended.is_set():
                batch = {rid: make_item() for rid in random.sample(rids[1:], 200)}
                client.database("items").write([padding, *(update(rid, body) for rid, body in batch.items())])
                bodies.update(batch)

        def count_rounds() -> int:
            if writer.done():
                writer.result()
            sizes = [client.admin.status(cluster.members[node]).log_bytes for node in (first_leader, successor)]
            assert max(sizes) < 4 * log_bytes
            return len(logged(cluster, "checkpoint superseded"))

        def has_ended_or_is_outpaced() -> bool:
            assert count_rounds() <= MAX_ROUNDS, "the transfer repeats for ever, and names no obstacle"
            transfers = client.admin.status(cluster.members[successor]).state_transfers
            if any("outpace" in transfer.obstacle for transfer in transfers):
                # The remedy is to pause the writes.
                ended.set()
            return ended.is_set() or bool(logged(cluster, "checkpoint sent"))

        first_leader = cluster.leader()
        cluster.nodes[lost].kill()
        joiner = cluster.joiner(4)
        client.admin.add_node(4, cluster.members[4])
        writer = executor.submit(write_until_ended)
        try:
            joiner.start()
            until(lambda: count_rounds() >= 1, 600, "the log has overtaken a checkpoint")
            client.admin.transfer_leadership(successor)
            until(has_ended_or_is_outpaced, 1800, "the transfer ends, or says why it cannot")
            cluster.promote(4, client, timeout_s=600)
        finally:
            ended.set()
        writer.result()
        # Only the new node makes a majority with the leader now.
        client.admin.remove_node(lost)
        cluster.nodes[first_leader].kill()
        client.admin.transfer_leadership(4)
        sample = random.sample(list(bodies), 1_000)
        assert {rid: record.body for rid, record in client.database("items").get(sample).items()} == {
            rid: bodies[rid] for rid in sample
        }
