"""The health rule for an undo of schema changes that has stopped halfway."""

from collections.abc import Iterator

from quiesce.records.schema import Schema
from quiesce.records.undo_marker import list_closed_classes
from quiesce.text import format_amount, join_shell_words
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_DEMOTED
from quiesce_coordinator.health.conditions import Condition, ConditionKind, Severity
from quiesce_coordinator.health.state import HealthState

_NAMED_CLASSES = 3


def check_undos(state: HealthState) -> Iterator[Condition]:
    """Yield a condition for each database with an unfinished undo whose job is not running."""
    # The job runs in the primary, and only the primary can finish or abandon it.
    if state.is_standby or state.replication.role == CLUSTER_ROLE_DEMOTED:
        return
    for database in state.databases:
        if not database.HasField("unfinished_undo"):
            continue
        marker = database.unfinished_undo
        summary = f"An undo in database {database.name} has stopped halfway"
        if classes := list_closed_classes(Schema(database)):
            names = ", ".join(classes) if len(classes) <= _NAMED_CLASSES else format_amount(len(classes), "classes")
            summary += f", and writes to {names} are refused"
        detail = f"Its job is {marker.job_id}"
        if marker.remaining_changes:
            detail += f". It still has to {', '.join(marker.remaining_changes)}"
        options = join_shell_words(["--database", database.name])
        yield Condition(
            ConditionKind.UNDO_UNFINISHED,
            database.name,
            Severity.ERROR,
            f"{summary}.",
            f"To keep the database half reverted, run `quiesce undo --abandon {options}`. Otherwise finish the undo.",
            f"quiesce undo --finish {options}",
            detail,
        )
