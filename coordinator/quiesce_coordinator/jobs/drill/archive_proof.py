"""Verifies the archive by checking that a snapshot plus the archived changes after it equals the next snapshot.

The two sides are independent: the next snapshot was read from a replica's store, whereas the changes come from the
change log. A drill runs this proof in a child process, because it merges all changed records.
"""

import time
from collections.abc import Callable

import msgspec

from quiesce.durations import SLOW_POLL_S
from quiesce.errors import ChangesDoNotFit, QuiesceError
from quiesce.records.changes import ChangePosition
from quiesce.v1.node_pb2 import RepositoryWait
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_core.base.paths import resolve_shared_repository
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
# If the archive ends more than this long before the snapshot, archiving has stopped and waiting is pointless.
_MAX_IDLE_MS = 600_000


class ProofTask(msgspec.Struct, frozen=True):
    """The input of the child process."""

    repository: str
    protection: Protection
    snapshot_id: str
    # See `prove_snapshot`.
    is_archiving_off: bool = False


class ProofResult(msgspec.Struct, frozen=True):
    """A report from the child process. Only the last report sets `base_id` and `end`; the others signal progress."""

    # The result of `prove_snapshot`.
    base_id: str = ""
    # The end of the archive, as an encoded `ResolvedTarget`.
    end: bytes = b""
    repository_wait: RepositoryWait | None = None


PROOF = ChildProgram("proof", f"{__name__}:prove_archive", ProofResult)


def prove_snapshot(
    repository: Repository, snapshot: Manifest, on_progress: Callable[[], None], *, is_archiving_off: bool = False
) -> str:
    """Replay the archived changes on top of the previous snapshot, and check that the result equals `snapshot`.

    A match proves that the archive recorded the changes between the two snapshots correctly, which point-in-time
    recovery depends on. If the archiver has not reached `snapshot` yet, wait up to `ARCHIVE_WAIT_S` for it.
    `is_archiving_off` means that the snapshot's cluster has no continuous backup now, so waiting would be pointless.

    Return the id of the previous snapshot. Return an empty string if there is nothing to compare, because `snapshot` is
    the first one in the archive or after a gap, or because the archive does not reach it.

    Raises:
        ChangesDoNotFit: the two states differ.
        QuiesceError: `RecoveryPoint` could not read the previous snapshot or the changes.
    """
    timeline = compute_window(repository).get_timeline(snapshot.timeline_id)
    target = get_snapshot_position(snapshot)
    # Find the last earlier snapshot that archived changes follow.
    base = next((other for other in reversed(timeline.bases) if other.span and other.start < target), None)
    if base is None:
        return ""
    if base.end < target:
        # The archive ends before the snapshot. Continue only if it may still catch up.
        has_gap = any(gap.after >= base.end for gap in timeline.coverage.gaps)
        is_far_behind = snapshot.log_position.time_ms > base.end_ms + _MAX_IDLE_MS
        if has_gap or is_far_behind or is_archiving_off:
            return ""
    archive = timeline.archive

    # The archive of an idle cluster contains all changes long before it reaches the snapshot's position. So compare
    # what is archived now. A mismatch is final only at the snapshot's position; before that, wait for more changes.
    until = min(base.end, target)
    deadline_s = time.monotonic() + ARCHIVE_WAIT_S
    with pin_base_snapshot(repository, base.snapshot, "a restore drill is reading it") as open_at:
        while True:
            try:
                _check_matches_snapshot(open_at(until=until, on_progress=on_progress), snapshot)
            except QuiesceError as error:
                if not isinstance(error, ChangesDoNotFit) or until == target:
                    raise
            else:
                return base.snapshot.snapshot_id

            new_archive_end = _wait_for_later_end(archive, until, deadline_s, on_progress)
            if new_archive_end is None:
                return ""
            until = min(new_archive_end, target)


def _wait_for_later_end(
    archive: Archive, position: ChangePosition, deadline_s: float, on_progress: Callable[[], None]
) -> ChangePosition | None:
    """Wait until the archive grows beyond `position`, and return its new end. Return None at the deadline."""
    while time.monotonic() < deadline_s:
        end = archive.read_end()
        if end is not None and end.position > position:
            return end.position
        on_progress()
        # This cannot use `poll_until`, because it runs in a thread.
        time.sleep(SLOW_POLL_S)
    return None


def _check_matches_snapshot(point: RecoveryPoint, snapshot: Manifest) -> None:
    """Raise ChangesDoNotFit unless a recovery point contains the same databases and pages as a snapshot."""
    replayed = {(database.name, database.id) for database in point.manifest.databases}
    expected = {(database.name, database.id) for database in snapshot.databases}
    differing = sorted({name for name, _ in replayed ^ expected})
    if not differing:
        differing = point.list_differing_databases(read_checked_table(point.repository, snapshot), point.list_rows)
    if differing:
        detail = (
            f"after replaying them, database `{differing[0]}` differs from the next snapshot, {snapshot.snapshot_id}"
        )
        raise ChangesDoNotFit(snapshot_id=point.snapshot.snapshot_id, detail=detail)


def prove_archive(task: ProofTask, parent: Parent[ProofResult]) -> None:
    """Run the proof and find the end of the archive. This is the entry point of the child process.

    Errors from `prove_snapshot` and `resolve_target` propagate to the parent.
    """

    def report_progress() -> None:
        if parent.is_progress_due():
            parent.report(ProofResult())

    address = resolve_shared_repository(task.repository)
    with report_bucket_waits(address, lambda wait: parent.report(ProofResult(repository_wait=wait))):
        repository = open_repository(address, expected=task.protection)
        snapshot = repository.read_manifest(task.snapshot_id)
        base_id = prove_snapshot(repository, snapshot, report_progress, is_archiving_off=task.is_archiving_off)
        selector = build_exact_selector(repository.list_snapshots(lambda _: None), snapshot.cluster_id)
        end = resolve_target(repository, RecoveryTarget(end=True), source_cluster=selector)
    parent.report(ProofResult(base_id, end.SerializeToString()))
