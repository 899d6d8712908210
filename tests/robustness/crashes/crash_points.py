"""Where there is something to die at."""

from quiesce_coordinator.jobs.backup.steps import BackupStep
from quiesce_coordinator.jobs.drill.drill import ARCHIVE_STEPS, DrillStep


def _both_sides(*steps: BackupStep) -> list[str]:
    return [f"backup.{step}.{side}" for step in steps for side in ("before", "after")]


def coordinator_points() -> list[str]:
    """Return the points that a coordinator gets to in any backup, in the order of its steps."""
    optional_steps = (BackupStep.QUEUE, BackupStep.LEADERSHIP, BackupStep.SETTLE)
    steps = [step for step in BackupStep if step not in optional_steps]
    return [*_both_sides(*steps), "repository.snapshots.written", "repository.snapshots.named"]


def queue_points() -> list[str]:
    """Return the points that a coordinator reaches only if a backup has to wait for another one."""
    return _both_sides(BackupStep.QUEUE)


def second_death_points() -> list[str]:
    """Return the points at which a coordinator cleans up after a takeover."""
    return _both_sides(BackupStep.SETTLE, BackupStep.RELEASE)


def retry_points() -> list[str]:
    """Return those that it gets to when the replica has died in its snapshot."""
    return _both_sides(BackupStep.RELEASE)


# Before the backup has chosen its replica.
BEFORE_CHOICE_POINTS = (*_both_sides(BackupStep.CHECK), "backup.choose.before")
# While a node is down, and the replica keeps serving.
DEGRADED_POINTS = (
    "backup.acquire.after",
    "backup.snapshot.before",
    "backup.fence.after",
    "backup.publish.after",
)
# While a policy's snapshots beyond those that it keeps are removed.
RETENTION_POINTS = (
    "repository.removals.written",
    "repository.removals.named",
    "repository.snapshots.deleted",
    "repository.removals.deleted",
    "repository.garbage.named",
)
# While a snapshot is restored into a temporary node and checked.
DRILL_POINTS = tuple(f"drill.{step.value}.{side}" for step in DrillStep for side in ("before", "after"))
# A drill reaches these only with continuous backup.
ARCHIVE_DRILL_POINTS = tuple(f"drill.{step.value}.{side}" for step in ARCHIVE_STEPS for side in ("before", "after"))
# A backup replica never reaches these, because it is not drained.
DRAIN_POINTS = ("node.lease.taken", "node.serving.drained", "node.lease.ended")
NODE_POINTS = (
    "node.checkpoint.applied",
    "node.checkpoint.taken",
    "node.checkpoint.noted",
    "node.snapshot.phase_done",
    # In the worker. Its node keeps running.
    "repository.packs.written",
    "repository.packs.named",
    "repository.tables.written",
    "repository.tables.named",
)
