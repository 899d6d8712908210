"""Repositories store snapshots. They can be used without a cluster. docs/formats/repository.md describes the format.

`open_repository` returns a Repository, which lists and publishes snapshots. `RecoveryPoint` reads one, and
`check_repository` checks them. Objects are never overwritten, and nothing is removed without the markers of
`markers.py`, because other processes may use it.

The folders, from the bottom up: storage/, keys/, archive/, snapshots/, maintenance/.
"""

from quiesce_core.base.store_timeouts import RetryLimit
from quiesce_core.repository.repository import Repository, open_repository
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.repository.storage.storage import DirectoryStore, ObjectInfo, ObjectStore

__all__ = [
    "DirectoryStore",
    "ObjectInfo",
    "ObjectStore",
    "RecoveryPoint",
    "Repository",
    "RetryLimit",
    "open_repository",
]
