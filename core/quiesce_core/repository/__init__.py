"""Backup repositories: directories or buckets that store snapshots, and can be used without a running cluster.

`open_repository` returns a Repository, which lists and publishes snapshots. `RecoveryPoint` reads a snapshot, and
`check_repository` checks snapshots for damage. docs/formats/repository.md describes the format.

Other processes may use the repository at the same time. Therefore intact objects are never overwritten, and
deletions are announced first with a marker (see markers.py).

The subpackages, from the lowest layer up: storage/, keys/, archive/, snapshots/, maintenance/.
"""

from quiesce_core.repository.repository import Repository, open_repository
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.repository.storage.storage import DirectoryStore, ObjectInfo, ObjectStore

__all__ = [
    "DirectoryStore",
    "ObjectInfo",
    "ObjectStore",
    "RecoveryPoint",
    "Repository",
    "open_repository",
]
