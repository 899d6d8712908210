"""Deletes the change files that the recovery window no longer needs. `planning.py` keeps its snapshots."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from quiesce.errors import DamagedObject
from quiesce.text import DAY_MS
from quiesce_core.repository import Repository, archive_format
from quiesce_core.repository.archive import Archive, list_archived_clusters
from quiesce_core.repository.archive_outline import (
    compute_window,
    get_snapshot_position,
    select_base_snapshots,
)
from quiesce_core.repository.archive_upkeep import find_first_needed_group, prune_archive
from quiesce_core.repository.removal import select_intact_snapshots
from quiesce_core.snapshot import Manifest

# An archive without a new file for this long has no archiver that waits for its first snapshot.
ABANDONED_ARCHIVE_MS = 7 * DAY_MS


def prune_before_window(archive: Archive, snapshots: Sequence[Manifest], window_start_ms: int, now_ms: int) -> int:
    """Delete the groups that are older than the window, and than the snapshot from which its first time is restored.

    `snapshots` are those of the policy. Return the number of deleted files. Without a usable snapshot, all files stay.
    """
    bases = select_intact_snapshots(archive.repository, select_base_snapshots(snapshots, archive.cluster_id))
    if not bases:
        return 0
    base = next((base for base in reversed(bases) if base.log_position.time_ms <= window_start_ms), bases[0])
    return prune_archive(
        archive, find_first_needed_group(archive, get_snapshot_position(base), window_start_ms), now_ms
    )


def delete_abandoned_archives(repository: Repository, cluster_ids: Collection[str], now_ms: int) -> int:
    """Delete those archives of these clusters that have ended, and with which no snapshot can be restored any more.

    Return the number of deleted files.
    """
    deleted = 0
    for cluster_id in set(cluster_ids).intersection(list_archived_clusters(repository)):
        archive = Archive(repository, cluster_id)
        try:
            end = archive.read_end()
            if end is None or now_ms - max(end.written_ms, end.time_ms) < ABANDONED_ARCHIVE_MS:
                continue
            if compute_window(archive, repository.list_snapshots()).ranges:
                continue
        except DamagedObject:
            continue  # in doubt, the files stay
        deleted += prune_archive(archive, archive_format.get_group(end.number) + 1, now_ms)
    return deleted
