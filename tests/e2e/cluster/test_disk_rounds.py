"""A cluster can recover from full disks: backups work, nodes start, and writes resume after data is dropped.

DISK_ROUNDS sets how often a new cluster is filled. The rounds differ in disk, reserve and size of the writes.
"""

import os
import random
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client
from quiesce.limits import MEBIBYTE
from quiesce.v1.databases_pb2 import SchemaChange
from quiesce_core.base.paths import read_free_bytes
from tests.support.client.daemon_calls import connect_daemon_calls
from tests.support.e2e.small_disks import (
    BLOB_BYTES,
    create_blob_database,
    enlarge_disk,
    fill_disk,
    read_disk,
    run_on_small_disks,
    write_blobs,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

# The size of the disks in MiB, and the reserve. 1 GiB is the default of large disks; "" is the default of 5 %.
SETTINGS = ((60, ""), (64, "16MiB"), (80, ""), (80, "20MiB")) * 2 + ((1_850, "1GiB"), (400, "100MiB"))
ROUNDS = range(int(os.environ.get("DISK_ROUNDS", "4")))
# Enough for a copy of the store without `junk`, because `shop` holds at most 5 MiB.
STATE_TRANSFER_BYTES = 8 * MEBIBYTE


def back_up(cluster: Cluster, *options: str) -> None:
    answer = quiesce("backup", "--coordinator", cluster.coordinator_address, *options, timeout_s=180)
    assert answer.code == 0, answer.error


def has_refused_state_transfer(cluster: Cluster, node: int) -> bool:
    return "not enough free space for a checkpoint" in cluster.nodes[node].log.read_text()


def drop_and_await_writes(cluster: Cluster, client: Client, large_fillers: Sequence[Path] = ()) -> None:
    """Drop `junk`, and wait until every node serves and has free space.

    `large_fillers` are files of another program that take more than the drop frees. They are removed after the drop.
    """
    free_bytes = {filler: read_free_bytes(filler.parent) for filler in large_fillers}
    client.drop_database("junk")
    until(
        lambda: all(read_free_bytes(filler.parent) > free + 10 * MEBIBYTE for filler, free in free_bytes.items()),
        120,
        "the drop frees space below the reserve",
    )
    for filler in large_fillers:
        filler.unlink()

    def has_free_space(node: int) -> bool:
        cluster.check_alive()
        disk = read_disk(cluster, node, client)
        return not disk.full and not disk.dropped_bytes and disk.free_bytes > disk.reserve_bytes + 10 * MEBIBYTE

    until(lambda: all(map(has_free_space, cluster.nodes)), 120, "the drop frees space on every node")
    cluster.wait_until_serving()
    assert write_blobs(client, "shop", MEBIBYTE)


@pytest.mark.parametrize("number", ROUNDS)
def test_cluster_recovers_from_writing_until_refusal(tmp_path: Path, number: int) -> None:
    disk_mib, reserve = SETTINGS[number % len(SETTINGS)]
    rng = random.Random(number)
    disk_bytes = (disk_mib + rng.randrange(8)) * MEBIBYTE
    with run_on_small_disks(tmp_path, disk_bytes, reserve) as (cluster, disks), cluster.client() as client:
        for database in rng.sample(["shop", "junk"], 2):
            create_blob_database(client, database)
        acknowledged = {"shop": write_blobs(client, "shop", rng.choice([1, 5]) * MEBIBYTE), "junk": {}}

        def write_until_refused(batch_size: int) -> None:
            with cluster.client(timeout_s=5) as writer:
                acknowledged["junk"].update(write_blobs(writer, "junk", disk_bytes, batch_size=batch_size))

        with ThreadPoolExecutor() as pool:
            writers = pool.map(write_until_refused, rng.choice([[3], [1, 3, 10]]))
            back_up(cluster, "--database", "shop")
            list(writers)
        cluster.check_alive()
        assert all(read_free_bytes(disk) > 0 for disk in disks.values())

        cluster.kill()
        if rng.random() < 0.5:
            # Another program takes the rest. A node that has needed its ballast would have nothing left to remove.
            disks_with_ballast = [disk for disk in disks.values() if (disk / "ballast").exists()]
            assert len(disks_with_ballast) >= 2
            for disk in disks_with_ballast:
                fill_disk(disk, leave=0)
        for daemon in [*cluster.nodes.values(), cluster.coordinator]:
            daemon.start()
        until(lambda: all(cluster.status(node, client) for node in cluster.nodes), 60, "every node starts")
        for database, hashes in acknowledged.items():
            stored = {record.rid: hash(record.body) for record in client.database(database).scan()}
            assert hashes.items() <= stored.items()
        back_up(cluster, "--database", "shop")
        for node, disk in disks.items():
            # A node that has fallen behind the leader's log never applies the drop. It needs space for a second store,
            # as docs/runbooks/disk-full.md says.
            if has_refused_state_transfer(cluster, node):
                enlarge_disk(disk, STATE_TRANSFER_BYTES)
            # A restart normally frees the write-ahead log, but the sender of a state transfer had already flushed it.
            # On these tiny disks, the ballast file alone is smaller than the output of one compaction.
            elif "checkpoint created" in cluster.nodes[node].log.read_text():
                enlarge_disk(disk, MEBIBYTE)
        junk_bytes = len(acknowledged["junk"]) * BLOB_BYTES
        fillers = [filler for disk in disks.values() for filler in disk.glob("filler")]
        drop_and_await_writes(cluster, client, [filler for filler in fillers if filler.stat().st_size > junk_bytes])


def test_follower_with_smaller_disk_catches_up_after_drop(tmp_path: Path) -> None:
    with run_on_small_disks(tmp_path, 120 * MEBIBYTE) as (cluster, disks), cluster.client() as client:
        for database in ("shop", "junk"):
            create_blob_database(client, database)
        follower = cluster.followers()[0]
        fill_disk(disks[follower], leave=25 * MEBIBYTE)
        write_blobs(client, "junk", 50 * MEBIBYTE)
        assert read_disk(cluster, follower, client).full
        drop_and_await_writes(cluster, client)


def test_follower_behind_the_log_catches_up_after_its_disk_is_enlarged(tmp_path: Path) -> None:
    with run_on_small_disks(tmp_path, 60 * MEBIBYTE) as (cluster, disks), cluster.client(timeout_s=5) as client:
        for database in ("shop", "junk"):
            create_blob_database(client, database)
        write_blobs(client, "shop", 5 * MEBIBYTE)
        write_blobs(client, "junk", 30 * MEBIBYTE)
        follower = cluster.followers()[0]
        cluster.nodes[follower].kill()
        fill_disk(disks[follower], leave=2 * MEBIBYTE)
        # When their own disks fill up, the other nodes discard the log that the follower needs.
        write_blobs(client, "junk", 60 * MEBIBYTE)
        cluster.nodes[follower].start()
        until(lambda: has_refused_state_transfer(cluster, follower), 60, "the state transfer does not fit")

        enlarge_disk(disks[follower], STATE_TRANSFER_BYTES)
        drop_and_await_writes(cluster, client)


def test_drop_of_a_record_cluster_brings_writes_back(tmp_path: Path) -> None:
    with run_on_small_disks(tmp_path, 60 * MEBIBYTE) as (cluster, _), cluster.client(timeout_s=5) as client:
        for database in ("shop", "junk"):
            create_blob_database(client, database)
        write_blobs(client, "junk", 60 * MEBIBYTE)
        client.raw.alter_schema("junk", [SchemaChange(drop_cluster="blobs")], timeout_s=60)
        until(lambda: write_blobs(client, "shop", 10 * MEBIBYTE), 120, "writes are accepted again")


def test_command_removes_checkpoint_that_holds_dropped_data(tmp_path: Path) -> None:
    with run_on_small_disks(tmp_path, 100 * MEBIBYTE) as (cluster, disks), cluster.client() as client:
        create_blob_database(client, "junk")
        write_blobs(client, "junk", 15 * MEBIBYTE)
        daemon = connect_daemon_calls(client)
        lease = daemon.acquire_backup_lease(2, "tests", "a backup that hangs", 600, keep_serving=True)
        daemon.checkpoint(lease.epoch)
        client.drop_database("junk")

        def is_held() -> bool:
            disk = read_disk(cluster, 2, client)
            return not disk.dropped_bytes and [holder.name for holder in disk.holders] == [str(lease.epoch)]

        until(is_held, 60, "the node names the checkpoint")
        free_bytes = read_free_bytes(disks[2])
        assert "1 checkpoint." in quiesce("nodes", "release-space", "2", "--cluster", cluster.addresses).output
        until(lambda: read_free_bytes(disks[2]) > free_bytes + 10 * MEBIBYTE, 60, "the space is free")
