"""Proves that a snapshot and the archived changes after it give the next snapshot.

The two share no input: a worker has read the next snapshot from a replica's store, and the changes come from the
change log. A drill runs the proof in a child process, because it merges all changed records.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import msgspec

from quiesce import reasons
from quiesce.errors import QuiesceError, is_error
from quiesce.records.changes import ChangePosition
from quiesce.v1.node_pb2 import RepositoryWait
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_core.base.paths import resolve_shared_repository
from quiesce_core.base.store_timeouts import RetryLimit
from quiesce_core.daemon.child_protocol import Parent
from quiesce_core.daemon.children import ChildProgram
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.window import compute_window, get_snapshot_position
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint, pin_base_snapshot, read_checked_table
from quiesce_core.repository.snapshots.targets import resolve_target
from quiesce_core.repository.storage.link import report_bucket_waits
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.snapshot.lineage import build_exact_selector
from quiesce_core.snapshot.manifest import Manifest

# A drill may begin before the archive has reached its snapshot. It waits this long for the missing changes.
ARCHIVE_WAIT_S = 90.0
_POLL_S = 1.0
# An archive that ends longer before a snapshot has stopped.
_MAX_IDLE_MS = 600_000


class ProofTask(msgspec.Struct, frozen=True):
    """The input of the child process."""

    repository: str
    protection: Protection
    snapshot_id: str


class ProofResult(msgspec.Struct, frozen=True):
    """The result of `prove_snapshot`, and the encoded `ResolvedTarget` of the archive's end. Empty: progress."""

    base_id: str = ""
    end: bytes = b""
    repository_wait: RepositoryWait | None = None


PROOF = ChildProgram("proof", f"{__name__}:prove_archive", ProofResult)


def prove_snapshot(repository: Repository, snapshot: Manifest, on_progress: Callable[[], None]) -> str:
    """Compare a snapshot with the one before it and the changes between them. Return the id of that earlier snapshot.

    The result is empty if nothing can be proved: it is the first snapshot of the archive or after a gap, or the archive
    does not reach it.

    Raises:
        ChangesDoNotFit: the two states differ.
        The errors of `RecoveryPoint`.
    """
    timeline = compute_window(repository).get_timeline(snapshot.timeline_id)
    position = get_snapshot_position(snapshot)
    part = next((part for part in reversed(timeline.ranges) if part.span and part.start < position), None)
    if part is None or (part.end < position and any(gap.after >= part.end for gap in timeline.outline.gaps)):
        return ""
    if part.end < position and snapshot.log_position.time_ms > part.end_ms + _MAX_IDLE_MS:
        return ""
    archive = timeline.archive
    base = part.snapshot

    # If the cluster is idle, its archive has all changes long before it has the position. So an earlier one is tried.
    until = min(part.end, position)
    deadline_s = time.monotonic() + ARCHIVE_WAIT_S
    with pin_base_snapshot(repository, base, "a drill reads it") as open_at:
        while True:
            try:
                _compare_with_snapshot(open_at(until=until, on_progress=on_progress), snapshot)
            except QuiesceError as error:
                if not is_error(error, reasons.changes_do_not_fit) or until == position:
                    raise
            else:
                return base.snapshot_id
            if (later := _wait_for_later_end(archive, until, deadline_s, on_progress)) is None:
                return ""
            until = min(later, position)


def _wait_for_later_end(
    archive: Archive, position: ChangePosition, deadline_s: float, on_progress: Callable[[], None]
) -> ChangePosition | None:
    while time.monotonic() < deadline_s:
        if (end := archive.read_end()) is not None and end.position > position:
            return end.position
        on_progress()
        time.sleep(_POLL_S)
    return None


def _compare_with_snapshot(point: RecoveryPoint, snapshot: Manifest) -> None:
    """Raise ChangesDoNotFit unless a point has the databases and the pages of a snapshot."""
    own, expected = ({(entry.name, entry.id) for entry in state.databases} for state in (point.manifest, snapshot))
    differing = sorted({name for name, _ in own ^ expected}) or point.list_differing_databases(
        read_checked_table(point.repository, snapshot), point.list_rows
    )
    if differing:
        detail = f"with them, database `{differing[0]}` is not as in the next snapshot, {snapshot.snapshot_id}"
        raise reasons.changes_do_not_fit(snapshot_id=point.snapshot.snapshot_id, detail=detail)


def prove_archive(task: ProofTask, parent: Parent[ProofResult]) -> None:
    """The function of the child. Raises the errors of `prove_snapshot` and `resolve_target`."""

    def report_progress() -> None:
        if parent.is_progress_due():
            parent.report(ProofResult())

    address = resolve_shared_repository(task.repository)
    with report_bucket_waits(address, lambda wait: parent.report(ProofResult(repository_wait=wait))):
        repository = open_repository(address, expected=task.protection, retry_limit=RetryLimit.JOB)
        snapshot = repository.read_manifest(task.snapshot_id)
        base_id = prove_snapshot(repository, snapshot, report_progress)
        selector = build_exact_selector(repository.list_snapshots(lambda _: None), snapshot.cluster_id)
        end = resolve_target(repository, RecoveryTarget(end=True), source_cluster=selector)
    parent.report(ProofResult(base_id, end.SerializeToString()))
