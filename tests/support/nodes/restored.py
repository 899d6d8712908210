"""Backs up and restores real stores, without any daemon."""

import shutil
from pathlib import Path

from quiesce.v1.node_pb2 import ClusterLevel, RestoreExclusions
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import Repository
from quiesce_core.snapshot.manifest import Manifest, ManifestPosition
from quiesce_node.levels import LEVEL
from quiesce_node.offline.restore import restore_node
from quiesce_node.store import CheckpointReader
from quiesce_node.worker.reuse import find_reusable_content
from quiesce_node.worker.snapshot import SnapshotBuilder, SnapshotRequest
from tests.support.nodes.entries import Replica, command


def new_replica(directory: Path) -> Replica:
    """Open the store in a node's directory, and raise its level."""
    replica = Replica(directory)
    replica.apply_ok(command(raise_level=ClusterLevel(level=LEVEL, version="test")))
    return replica


def back_up(
    replica: Replica,
    repository: Repository,
    snapshot_id: str,
    databases: tuple[str, ...] = (),
    time_ms: int = 1_700_000_000_000,
) -> Manifest:
    """Publish a snapshot of a replica. Earlier snapshots in the repository are its base."""
    checkpoint = replica.directory / "backed-up"
    replica.state.store.create_checkpoint(checkpoint)
    index, term = replica.state.applied
    position = ManifestPosition(term, index, time_ms, 5)
    with CheckpointReader(checkpoint) as reader:
        known = find_reusable_content(
            repository, "c1", position, [database.name for database in reader.list_databases()], print
        )
        maker = SnapshotBuilder(reader, repository, known, Throttle(0), lambda _: None)
        manifest = maker.run(
            SnapshotRequest(snapshot_id, "c1", 1, position, databases), started_ms=position.time_ms + index
        )
    shutil.rmtree(checkpoint)
    repository.publish_manifest(manifest)
    return manifest


def restore_replica(
    directory: Path, repository: Repository, snapshot_id: str, exclusions: RestoreExclusions | None = None
) -> Replica:
    """Restore a snapshot, and open the new store at the highest level."""
    restore_node(directory, repository, snapshot_id, 1, "c2", {1: "127.0.0.1:1"}, exclusions=exclusions)
    return new_replica(directory)
