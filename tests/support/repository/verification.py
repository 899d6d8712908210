"""The assertion that a snapshot is intact."""

from quiesce_core.repository import Repository
from quiesce_core.repository.snapshots.check import Depth, check_repository
from quiesce_core.repository.snapshots.names import find_snapshot
from quiesce_core.snapshot.manifest import Manifest


def verify_snapshot(repository: Repository, snapshot_id: str) -> Manifest:
    """Check all records of a snapshot, and return its manifest. Raises DamagedObject."""
    manifest = find_snapshot(repository, snapshot_id)
    check_repository(repository, Depth.RECORDS, [manifest])
    assert manifest.totals.records == sum(database.records for database in manifest.databases)
    return manifest
