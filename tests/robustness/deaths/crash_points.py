"""Where there is something to die at."""

from __future__ import annotations

from coordinator.jobs.backup import effects
from coordinator.jobs.backup.effects import Abort, BackupEffect
from coordinator.jobs.drill.drill import ARCHIVE_STEPS, DrillStep

# Only after a takeover. So two coordinators must die.
_AFTER_A_DEATH = (effects.FindLease, effects.TakeOver)
# Only if it is unknown whether the manifest was written.
_NOT_HERE = (Abort, effects.TransferLeadership, effects.Withdraw)
# Only after the replica has failed.
_MOVE = effects.MoveLease


def _both_sides(kind: type[BackupEffect]) -> list[str]:
    return [f"coordinator.{kind.__name__}.{side}" for side in ("before", "after")]


def coordinator_points() -> list[str]:
    """Return the points that a coordinator gets to in any backup, in the order of its steps."""
    kinds = [kind for kind in vars(effects).values() if isinstance(kind, type) and issubclass(kind, BackupEffect)]
    ordinary = [kind for kind in kinds if kind not in (BackupEffect, _MOVE, *_AFTER_A_DEATH, *_NOT_HERE)]
    points = [point for kind in ordinary for point in _both_sides(kind)]
    return [*points, "repository.snapshots.written", "repository.snapshots.named"]


def second_death_points() -> list[str]:
    """Return the points that a coordinator reaches only when it takes over a backup."""
    return [point for kind in _AFTER_A_DEATH for point in _both_sides(kind)]


def move_points() -> list[str]:
    """Return those that it gets to when the replica has died in its snapshot."""
    return _both_sides(_MOVE)


# Before the backup has chosen its replica.
BEFORE_CHOICE_POINTS = (*_both_sides(effects.CheckRepository), "coordinator.SurveyCluster.before")
# While a node is down, and the replica keeps serving.
DEGRADED_POINTS = (
    "coordinator.AcquireLease.after",
    "coordinator.TakeSnapshot.before",
    "coordinator.RenewLease.after",
    "coordinator.Publish.after",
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
_DRILL_STEPS = [step for step in DrillStep if step != DrillStep.DONE]
DRILL_POINTS = tuple(f"drill.{step.value}.{side}" for step in _DRILL_STEPS for side in ("before", "after"))
# A drill reaches these only with continuous backup.
ARCHIVE_DRILL_POINTS = tuple(f"drill.{step.value}.{side}" for step in ARCHIVE_STEPS for side in ("before", "after"))
NODE_POINTS = (
    "node.lease.taken",
    "node.serving.drained",
    "node.checkpoint.applied",
    "node.checkpoint.taken",
    "node.checkpoint.noted",
    "node.snapshot.phase_done",
    # In the worker. Its node keeps running.
    "repository.packs.written",
    "repository.packs.named",
    "repository.tables.written",
    "repository.tables.named",
    "node.lease.ended",
)
