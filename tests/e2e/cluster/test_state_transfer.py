"""A state transfer finishes despite interruptions, elections and constant writes, and never copies damage."""

import base64
import json
import os
import random
import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from dev.harness.cli import Answer, quiesce
from dev.harness.cluster import Cluster
from dev.harness.links import LinkedCluster
from dev.harness.waiting import until
from quiesce import RID, Client
from quiesce.errors import QuiesceError
from quiesce.limits import MEBIBYTE
from quiesce.records import create, update
from quiesce.v1.node_pb2 import NodeStatus, StateTransferStatus
from tests.support.e2e.people import DATABASE, check_all, contents, hammer, make_database
from tests.support.e2e.replicas import flip_silently
from tests.support.nodes.damages import flip_bit

RATE = 1 << 20
ITEM_BYTES = 1_000
# The id that node 3 gets when it is replaced.
SUCCESSOR = 1003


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
        Cluster(tmp_path, spare=1, node_options=options) as cluster,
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


def create_items(client: Client, megabytes: int) -> list[RID]:
    """Create records that hardly compress."""
    items = client.create_database("items")
    batches = ([create(make_item(), class_name="V") for _ in range(MEBIBYTE // ITEM_BYTES)] for _ in range(megabytes))
    return [written.rid for batch in batches for written in items.write(batch)]


def make_item() -> bytes:
    return b'{"@class":"V","text":"%s"}' % base64.b64encode(os.urandom(ITEM_BYTES * 3 // 4))


@dataclass
class Updates:
    """The acknowledged updates: the last body of each record, and the size of all bodies."""

    bodies: dict[RID, bytes] = field(default_factory=dict)
    written_bytes: int = 0


@contextmanager
def updating_randomly(client: Client, rids: list[RID]) -> Iterator[Updates]:
    """Update random records, which makes RocksDB rewrite its tables. Any failed write fails the test."""
    updates = Updates()
    ended = threading.Event()

    def write_until_ended() -> None:
        while not ended.wait(0.1):
            batch = {rid: make_item() for rid in random.sample(rids, len(rids) // 400)}
            client.database("items").write([update(rid, body) for rid, body in batch.items()])
            updates.bodies.update(batch)
            updates.written_bytes += sum(map(len, batch.values()))

    with ThreadPoolExecutor(1) as executor:
        writer = executor.submit(write_until_ended)
        try:
            yield updates
        finally:
            ended.set()
        writer.result()


def check_updates(client: Client, node: int, updates: Updates) -> None:
    """Check that a node can lead, and that the cluster then has all updates."""
    client.admin.transfer_leadership(node)
    sample = random.sample(list(updates.bodies), min(len(updates.bodies), 500))
    stored = {rid: record.body for rid, record in client.database("items").get(sample).items()}
    assert stored == {rid: updates.bodies[rid] for rid in sample}


def wait_until_log_is_compacted(client: Client) -> None:
    """Wait until node 3, which is stopped, needs a state transfer. The nodes must retain 1 MiB of their logs."""

    def is_log_compacted() -> bool:
        client.database("items").write([create(make_item(), class_name="V")])
        return all(client.admin.status(node).log_bytes < 3 * MEBIBYTE for node in (1, 2))

    until(is_log_compacted, 60, "the log no longer contains what node 3 has missed")


def lose_disk(cluster: Cluster, node: int) -> None:
    cluster.nodes[node].kill()
    shutil.rmtree(cluster.data(node))
    cluster.nodes[node].start()
    cluster.wait_until_lost(node)


def replace_node(cluster: Cluster, node: int) -> Answer:
    """Run `quiesce nodes replace` until the new node is a voter."""
    answer = quiesce(
        "nodes", "replace", str(node), "--yes", "--wait", "2m", "--cluster", cluster.addresses, timeout_s=400
    )
    assert answer.code == 0, answer.error
    return answer


def wait_for_progress(cluster: Cluster, client: Client, observer: int, fraction: float) -> StateTransferStatus:
    """Wait until node `observer` knows of a transfer of which at least `fraction` has arrived."""

    def find_transfer() -> StateTransferStatus | None:
        transfers = (cluster.status(observer, client) or NodeStatus()).state_transfers
        return next((known for known in transfers if known.received_bytes > fraction * known.total_bytes), None)

    transfer = until(find_transfer, 200, f"{fraction:.0%} of the store has arrived")
    assert transfer is not None
    return transfer


def make_leader(client: Client, node: int) -> None:
    def is_leader() -> bool:
        with suppress(QuiesceError):
            return client.admin.transfer_leadership(node) == node
        return False

    until(is_leader, 60, f"node {node} leads")


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.promise("P27", fault="the leader changes three times while a node receives the store")
@pytest.mark.parametrize(
    ("megabytes", "transfer_s"),
    [(8, 12), (100, 60)],
)
def test_replacement_receives_one_store_despite_three_elections(
    tmp_path: Path, megabytes: int, transfer_s: int
) -> None:
    options = {"checkpoint-rate": f"{megabytes * MEBIBYTE // transfer_s}B", "log-format": "json"}
    with (
        LinkedCluster(tmp_path, node_options=options, stable_leader=False) as cluster,
        cluster.client(timeout_s=120) as client,
        ThreadPoolExecutor(1) as operator,
    ):
        rids = create_items(client, megabytes)
        lose_disk(cluster, 3)
        received_before = cluster.links.count_received_bytes(3)
        with updating_randomly(client, rids) as updates:
            replacement = operator.submit(replace_node, cluster, 3)
            transfer = wait_for_progress(cluster, client, 1, 0.0)
            sender = transfer.sender_id
            [other] = {1, 2} - {sender}
            make_leader(client, other)

            # With two voters, a pause of either one ends the leader's term.
            term = client.admin.status(sender).term
            cluster.nodes[other].pause()
            until(lambda: not client.admin.status(cluster.members[sender]).leader_id, 60, "the leader is missed")
            cluster.nodes[other].resume()
            make_leader(client, sender)
            make_leader(client, other)
            assert client.admin.status(other).term >= term + 2
            assert not logged(cluster, "checkpoint sent"), "all elections happened during the transfer"
            answer = replacement.result()

        received_bytes = cluster.links.count_received_bytes(3) - received_before
        assert received_bytes < 1.2 * (transfer.total_bytes + updates.written_bytes)
        assert len(logged(cluster, "checkpoint created")) == 1
        assert f"receiving the store from node {sender}: " in answer.error
        check_updates(client, SUCCESSOR, updates)


@pytest.mark.timeout(600)
@pytest.mark.long
@pytest.mark.promise("P27", fault="the node that is sending its store is killed")
@pytest.mark.parametrize("sender_returns", [True, False])
def test_transfer_restarts_after_its_sender_is_killed(tmp_path: Path, sender_returns: bool) -> None:
    options = {"checkpoint-rate": f"{RATE}B", "log-format": "json"}
    with (
        Cluster(tmp_path, size=3 if sender_returns else 5, node_options=options, stable_leader=False) as cluster,
        cluster.client(timeout_s=120) as client,
        ThreadPoolExecutor(1) as operator,
    ):
        rids = create_items(client, 6)
        lose_disk(cluster, 3)
        with updating_randomly(client, rids) as updates:
            replacement = operator.submit(replace_node, cluster, 3)
            sender = wait_for_progress(cluster, client, 1, 0.2).sender_id
            cluster.nodes[sender].kill()
            if sender_returns:
                cluster.nodes[sender].start()
            replacement.result()
        assert len(logged(cluster, "checkpoint sent")) == 1
        check_updates(client, SUCCESSOR, updates)


@pytest.mark.timeout(300)
@pytest.mark.long
@pytest.mark.promise("P27", fault="the sender of a state transfer is killed, and the quorum needs the receiver")
def test_receiver_does_not_wait_for_a_dead_sender_while_the_quorum_needs_it(tmp_path: Path) -> None:
    options = {"checkpoint-rate": f"{RATE}B", "log-retention": "1MiB", "log-format": "json"}
    with Cluster(tmp_path, node_options=options) as cluster, cluster.client(timeout_s=120) as client:
        cluster.nodes[3].stop()
        rids = create_items(client, 6)
        wait_until_log_is_compacted(client)
        cluster.nodes[3].start()
        sender = wait_for_progress(cluster, client, 1, 0.0).sender_id
        cluster.nodes[sender].kill()

        client.database("items").write([create(make_item(), class_name="V")])
        [restart] = logged(cluster, "the state transfer must start again")
        assert restart["cause"] == f"node {sender} was down, and the leader had no working quorum"
        assert len(client.database("items").get(rids[::10])) == len(rids[::10])


@pytest.mark.timeout(300)
@pytest.mark.long
@pytest.mark.promise("P24", fault="a received table is damaged while the receiver of a state transfer is down")
def test_table_that_was_damaged_during_a_restart_is_sent_again(tmp_path: Path) -> None:
    options = {"checkpoint-rate": f"{RATE}B", "log-retention": "1MiB", "log-format": "json"}
    with Cluster(tmp_path, node_options=options) as cluster, cluster.client(timeout_s=60) as client:
        cluster.nodes[3].stop()
        # The restart flushes the first table. The other records keep the transfer running after it has arrived.
        create_items(client, 2)
        cluster.nodes[1].stop()
        cluster.nodes[1].start()
        make_leader(client, 1)
        fill(client, 8)
        wait_until_log_is_compacted(client)
        cluster.nodes[3].start()
        [table, *_] = until(lambda: [*cluster.data(3).glob("raft/incoming/*/*.sst")], 200, "a table has arrived")
        cluster.nodes[3].kill()
        table_bytes = table.stat().st_size
        flip_bit(table, table_bytes * 4)
        cluster.nodes[3].start()

        [sent] = until(lambda: logged(cluster, "checkpoint sent"), 200, "the checkpoint is installed")
        assert sent["sent"] == table_bytes, "the last attempt sent only the damaged table"
        assert {offer["checkpoint"] for offer in logged(cluster, "checkpoint offered")} == {sent["checkpoint"]}
        cluster.wait_until_serving()


@pytest.mark.timeout(600)
@pytest.mark.long
def test_repair_receives_one_store_despite_elections(tmp_path: Path) -> None:
    options = {"checkpoint-rate": f"{RATE}B", "log-format": "json"}
    with (
        Cluster(tmp_path, node_options=options, stable_leader=False) as cluster,
        cluster.client(timeout_s=120) as client,
    ):
        rids = create_items(client, 10)
        cluster.nodes[3].stop()
        next(cluster.data(3).glob("store/*/MANIFEST-*")).unlink()
        cluster.nodes[3].start()
        with updating_randomly(client, rids) as updates:
            sender = wait_for_progress(cluster, client, 1, 0.0).sender_id
            [other] = {1, 2} - {sender}
            make_leader(client, other)
            cluster.nodes[other].kill()
            cluster.nodes[other].start()
            until(lambda: (status := cluster.status(3, client)) and status.repair.repairs, 200, "node 3 is repaired")
            cluster.wait_until_serving()
        assert len(logged(cluster, "checkpoint offered")) == 1
        check_updates(client, 3, updates)


@pytest.mark.timeout(600)
@pytest.mark.long
@pytest.mark.promise("P24", fault="the disk of a node under repair damages a table that has just arrived")
def test_repair_does_not_install_a_table_that_was_damaged_after_it_arrived(tmp_path: Path) -> None:
    options = {"checkpoint-rate": f"{RATE}B", "log-format": "json"}
    with Cluster(tmp_path, node_options=options) as cluster, cluster.client(timeout_s=60) as client:
        # The restart flushes the first table. The second table keeps the transfer running while the first is damaged.
        make_leader(client, 1)
        create_items(client, 2)
        cluster.nodes[1].stop()
        cluster.nodes[1].start()
        make_leader(client, 1)
        fill(client, 6)
        cluster.nodes[3].stop()
        next(cluster.data(3).glob("store/*/MANIFEST-*")).unlink()
        cluster.nodes[3].start()

        def list_received_tables() -> list[Path]:
            return [path for path in cluster.data(3).glob("raft/incoming/*/*.sst") if path.stat().st_size > MEBIBYTE]

        [table] = until(list_received_tables, 200, "the first table has arrived")
        flip_bit(table, table.stat().st_size * 4)

        until(lambda: (status := cluster.status(3, client)) and status.repair.repairs, 200, "node 3 is repaired")
        assert logged(cluster, "a received checkpoint is damaged, and was not installed")
        assert not client.admin.status(1).proto.scrub.damage, "the sender is not blamed for the receiver's disk"


def settle_tables(cluster: Cluster, client: Client) -> Path:
    """Make node 1 the leader, and return a large table that RocksDB will not rewrite after the next few flushes."""
    tables: list[Path] = []

    def has_just_compacted() -> bool:
        # Each restart flushes a table, and every fourth table starts a compaction.
        client.database("items").write([create(make_item(), class_name="V")])
        cluster.nodes[1].stop()
        cluster.nodes[1].start()
        make_leader(client, 1)
        tables.append(max(cluster.data(1).glob("store/*/*.sst"), key=lambda path: path.stat().st_size))
        return tables[-1] != tables[0]

    until(has_just_compacted, 120, "node 1 has compacted its tables")
    return tables[-1]


def wait_until_only_node_1_is_repaired(cluster: Cluster, client: Client) -> None:
    until(lambda: (status := cluster.status(1, client)) and status.repair.repairs, 100, "node 1 is repaired")
    cluster.wait_until_serving()
    for node in (2, 3):
        status = client.admin.status(cluster.members[node]).proto
        assert (list(status.repair.repairs), status.scrub.damage) == ([], "")


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.promise("P24", fault="a table of the leader is damaged, and a follower needs a copy of the store")
@pytest.mark.parametrize("event", ["replacement", "absence"])
def test_flipped_bit_on_the_leader_is_repaired_instead_of_copied(tmp_path: Path, event: str) -> None:
    options = {"log-retention": "1MiB", "log-format": "json"}
    with Cluster(tmp_path, node_options=options) as cluster, cluster.client(timeout_s=60) as client:
        cluster.nodes[3].stop()
        rids = create_items(client, 4)
        wait_until_log_is_compacted(client)
        table = settle_tables(cluster, client)
        flip_bit(table, table.stat().st_size * 4)

        if event == "replacement":
            lose_disk(cluster, 3)
            replace_node(cluster, 3)
        else:
            cluster.nodes[3].start()
        wait_until_only_node_1_is_repaired(cluster, client)
        assert logged(cluster, "a state transfer found damage in this node's store")
        assert len(client.database("items").get(rids[::10])) == len(rids[::10])


@pytest.mark.timeout(600)
@pytest.mark.long
@pytest.mark.promise(
    "P24", fault="a record of the leader is wrong although its block is intact, and a node is replaced"
)
def test_wrong_record_on_the_leader_is_repaired_instead_of_copied(tmp_path: Path) -> None:
    with Cluster(tmp_path, node_options={"log-format": "json"}) as cluster, cluster.client(timeout_s=60) as client:
        rids = make_database(client, 500)
        expected = contents(client)
        flip_silently(cluster, 1, client.raw.get_definition(DATABASE).id, rids[0])
        make_leader(client, 1)
        lose_disk(cluster, 3)
        replace_node(cluster, 3)
        wait_until_only_node_1_is_repaired(cluster, client)
        assert logged(cluster, "a received checkpoint is damaged, and was not installed")
        assert contents(client) == expected
