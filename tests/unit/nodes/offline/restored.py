"""Backs up and restores real stores, without any daemon."""

from __future__ import annotations

import shutil
from pathlib import Path

from nodes.levels import LEVEL
from nodes.offline.restore import restore_into
from nodes.store import CheckpointReader
from nodes.worker.reuse import find_known
from nodes.worker.snapshot import SnapshotMaker, SnapshotRequest
from quiesce.repository import Repository
from quiesce.snapshot import Manifest, ManifestPosition
from quiesce.throttle import Throttle
from quiesce.v1.node_pb2 import ClusterLevel, RestoreExclusions
from tests.unit.nodes.state.entries import Replica, command


def new_replica(directory: Path, level: int = LEVEL) -> Replica:
    """Open the store in a node's directory, and raise its level."""
    replica = Replica(directory)
    replica.ok(command(raise_level=ClusterLevel(level=level, version="test")))
    return replica


def back_up(replica: Replica, repository: Repository, snapshot_id: str) -> Manifest:
    """Publish a snapshot of a replica. Earlier snapshots in the repository are its base."""
    checkpoint = replica.directory / "backed-up"
    replica.state.store.checkpoint(checkpoint)
    index, term = replica.state.applied
    position = ManifestPosition(term, index, 1_700_000_000_000, 5)
    with CheckpointReader(checkpoint) as reader:
        known = find_known(repository, "c1", position, [database.name for database in reader.databases()], print)
        maker = SnapshotMaker(reader, repository, known, Throttle(0), lambda _: None)
        manifest = maker.run(SnapshotRequest(snapshot_id, "c1", 1, position), started_ms=position.time_ms + index)
    shutil.rmtree(checkpoint)
    repository.publish_manifest(manifest)
    return manifest


def restored_replica(
    directory: Path, repository: Repository, snapshot_id: str, exclusions: RestoreExclusions | None = None
) -> Replica:
    """Restore a snapshot, and open the new store at the highest level."""
    restore_into(directory, repository, snapshot_id, 1, "c2", {1: "127.0.0.1:1"}, exclusions=exclusions)
    return new_replica(directory)
