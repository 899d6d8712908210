"""Checks a whole snapshot: every byte of each of its objects, also in the parts of packs that it does not use.

This is the greatest depth of a check: see upkeep/check.py.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from quiesce.v1.snapshot_pb2 import VerifyProgress
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.repository.snapshots.targets import find_snapshot
from quiesce_core.repository.snapshots.users import read_user_table
from quiesce_core.snapshot.manifest import Manifest
from quiesce_core.snapshot.pages import DATABASE_PAGE


@dataclass(frozen=True, slots=True)
class VerifyReport:
    """The result of a check that found no damage."""

    manifest: Manifest
    segments: int
    records: int
    bytes_read: int


def verify_snapshot(
    repository: Repository, snapshot_id: str, progress: Callable[[VerifyProgress], None] | None = None
) -> VerifyReport:
    """Check a snapshot. `latest` is accepted as in `find_snapshot`.

    `progress` is called after each segment. It may raise an error to stop the check.

    Raises:
        UnknownSnapshot: no snapshot has this id.
        DamagedObject: an object is missing, or any byte of it was changed. The error names the object.
    """
    point = RecoveryPoint(repository, find_snapshot(repository, snapshot_id))
    read_user_table(repository, point.manifest)
    rows = point.table.rows
    for done, segment in enumerate(point.read_whole_packs(), 1):
        if segment.row.cluster == DATABASE_PAGE and segment.row.page:
            point.decode_key_owners(segment)
        if progress is not None:
            progress(VerifyProgress(pages_total=len(rows), pages_done=done, bytes_read=point.bytes_read))
    bytes_read = point.bytes_read
    for _ in point.open_databases(database.name for database in point.table.databases):
        pass  # a definition is checked when it is read
    return VerifyReport(point.manifest, len(rows), sum(row.records for row in rows), bytes_read)
