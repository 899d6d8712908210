"""Repositories store snapshots. They can be used without a cluster. docs/formats/repository.md describes the format.

`open_repository` returns a Repository, which lists, reads and publishes snapshots. `verify_snapshot` checks one.
Objects are never overwritten, and nothing is removed without the markers of `markers.py`, because other processes may
use it.
"""

from quiesce_core.repository.reader import SegmentReader, VerifyProgress, VerifyReport, verify_snapshot
from quiesce_core.repository.repository import Repository, open_repository
from quiesce_core.repository.storage import DirectoryStore, ObjectInfo, ObjectStore

__all__ = [
    "DirectoryStore",
    "ObjectInfo",
    "ObjectStore",
    "Repository",
    "SegmentReader",
    "VerifyProgress",
    "VerifyReport",
    "open_repository",
    "verify_snapshot",
]
