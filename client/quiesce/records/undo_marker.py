"""Reads the marker of an unfinished undo in a database's definition."""

from quiesce.durations import RETRY_SOON_MS
from quiesce.errors import ClassClosedForUndo
from quiesce.records.schema import Schema


def build_closed_error(schema: Schema, cluster: int) -> ClassClosedForUndo:
    """Return the error for a write to a record cluster that an undo has closed."""
    return ClassClosedForUndo(
        class_name=(schema.owners.get(cluster) or schema.clusters[cluster]).name,
        database=schema.name,
        job_id=schema.definition.unfinished_undo.job_id,
        retry_ms=RETRY_SOON_MS,
    )
