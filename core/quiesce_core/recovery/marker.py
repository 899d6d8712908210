"""The marker that an undo of schema changes keeps in the database's definition from its first change to its last.

The marker closes classes to other writers, and contains all that is needed to report, finish or abandon the undo, even
if its job was deleted or ran in another cluster. See docs/decisions/0126.
"""

import copy
from collections.abc import Collection, Container, Sequence
from dataclasses import dataclass

from quiesce.errors import EarlierUndoUnfinished, LevelTooLow
from quiesce.v1.databases_pb2 import Database, UnfinishedUndo
from quiesce.v1.recovery_job_pb2 import RecoverRequest
from quiesce_core.recovery.undo_ids import UNDO_MARKER_LEVEL, derive_undo_id

# The number of schema changes, and of classes, that the reports of an unfinished undo name.
LISTED_ITEMS = 20


@dataclass(frozen=True)
class UndoRun:
    """One job of an undo, in a cluster at `level`. Below UNDO_MARKER_LEVEL, it has no marker and closes nothing."""

    job_id: str
    request: RecoverRequest
    level: int

    @property
    def statement_id(self) -> int:
        """The id under which this job writes."""
        return derive_undo_id(self.job_id)

    @property
    def can_mark(self) -> bool:
        """Whether the nodes support the marker. They then also leave the constraints of the undo's writes to it."""
        return self.level >= UNDO_MARKER_LEVEL

    def check_can_close(self) -> None:
        """Raise LevelTooLow if the nodes cannot close classes yet."""
        if not self.can_mark:
            raise LevelTooLow(level=self.level, needed=UNDO_MARKER_LEVEL)

    def check_takes_over(self, live: Database, related_ids: Container[int]) -> None:
        """Raise EarlierUndoUnfinished if there is an unfinished undo that this one neither continues nor reverts.

        `related_ids` are the selected statements and their undos.
        """
        marker = live.unfinished_undo
        if any(run_id != self.statement_id and run_id not in related_ids for run_id in marker.statement_ids):
            raise EarlierUndoUnfinished(database=live.name, job_id=marker.job_id)

    def has_marked(self, live: Database, closed_clusters: Collection[int]) -> bool:
        """Return whether the definition already has this job's marker with these record clusters, or can have none."""
        marker = live.unfinished_undo
        is_current = marker.job_id == self.job_id and set(marker.closed_clusters) == set(closed_clusters)
        return (is_current and live.HasField("unfinished_undo")) or not self.can_mark

    def build_marker(
        self, live: Database, remaining_changes: Sequence[str], closed_clusters: Collection[int]
    ) -> UnfinishedUndo | None:
        """Return the marker for the next step after `live`. Raises LevelTooLow."""
        if closed_clusters:
            self.check_can_close()
        if not self.can_mark:
            return None
        earlier_ids = [run_id for run_id in live.unfinished_undo.statement_ids if run_id != self.statement_id]
        return UnfinishedUndo(
            job_id=self.job_id,
            statement_ids=[*earlier_ids, self.statement_id],
            closed_clusters=sorted(closed_clusters),
            request=_build_finishing_request(self.request).SerializeToString(),
            remaining_changes=remaining_changes[:LISTED_ITEMS],
            remaining_change_count=len(remaining_changes),
        )


def remove_counters(definition: Database) -> Database:
    """Return a definition as the nodes store it. They add the counters only to their responses."""
    stored = copy.deepcopy(definition)
    for cluster in stored.clusters:
        cluster.ClearField("records")
        cluster.ClearField("next_position")
    return stored


def _build_finishing_request(request: RecoverRequest) -> RecoverRequest:
    """Return a request that selects exactly the same statements at any later time."""
    undo = copy.deepcopy(request.undo)
    undo.ClearField("resolved")
    if request.undo.resolved.HasField("period"):
        undo.period.CopyFrom(request.undo.resolved.period)
    return RecoverRequest(
        repository=request.repository,
        undo=undo,
        on_conflict=request.on_conflict,
        allow_steps=request.allow_steps,
        force=request.force,
    )
