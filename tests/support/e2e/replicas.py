"""Damages a replica silently, and shows what a backup then contains."""

import json
from pathlib import Path
from typing import Any

from dev.harness.cli import Answer, quiesce
from dev.harness.cluster import Cluster
from quiesce import RID
from quiesce_core.repository import open_repository
from quiesce_node.store import keys
from quiesce_node.store.engine import RECORDS, Engine
from quiesce_node.store.keys import RECORD
from quiesce_node.store.store import StoreFileSystem, find_current_directory


def restored_contents(cluster: Cluster, snapshot_id: str) -> dict[RID, tuple[int, bytes]]:
    target = cluster.directory / f"restored-{snapshot_id}"
    options = ("--repository", str(cluster.repository), "--data", str(target), "--nodes", "1")
    answer = quiesce("restore", snapshot_id, *options)
    assert answer.code == 0, answer.error
    [database] = open_repository(cluster.repository).read_manifest(snapshot_id).databases
    return read_restored_records(target, database.id)


def read_restored_records(directory: Path, database_id: int) -> dict[RID, tuple[int, bytes]]:
    """Return the version and the body of each record that `quiesce restore --data` has written for one node."""
    store = find_current_directory(next(directory.rglob("store")))
    assert store is not None
    rows = Engine(store, read_only=True).scan(RECORDS, *keys.get_database_range(database_id))
    return {RID(*keys.RECORD.unpack(key)[1:]): keys.split_record(value)[::2] for key, value in rows}


def ask_coordinator(cluster: Cluster, *arguments: str) -> Answer:
    return quiesce(*arguments, "--coordinator", cluster.coordinator_address)


def backup(cluster: Cluster, *options: str) -> tuple[Answer, dict[str, Any]]:
    answer = ask_coordinator(cluster, "--output", "json", "backup", *options)
    lines = [json.loads(line) for line in answer.output.splitlines()]
    return answer, lines[-1] if lines else {}


def flip_silently(cluster: Cluster, node: int, database_id: int, rid: RID) -> None:
    """Change one byte of a record in the store of a node, as RocksDB would write it: every checksum is right."""
    cluster.nodes[node].stop()
    directory = find_current_directory(cluster.data(node) / "store", StoreFileSystem())
    assert directory is not None
    engine = Engine(directory)
    key = RECORD.pack(database_id, rid.cluster, rid.position)
    value = engine.get(RECORDS, key)
    assert value is not None
    # The capital of its name.
    at = value.rindex(b"erson") - 1
    batch = engine.create_batch()
    engine.select_column_family(batch, RECORDS)
    batch.put(key, value[:at] + bytes([value[at] ^ 0x01]) + value[at + 1 :])
    engine.write(batch)
    engine.sync()
    engine.close()
    cluster.nodes[node].start()
