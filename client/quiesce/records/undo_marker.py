"""Reads the marker of an unfinished undo in a database's definition."""

from quiesce.durations import RETRY_SOON_MS
from quiesce.errors import ClassClosedForUndo
from quiesce.records.schema import Schema


def build_closed_error(schema: Schema, cluster: int) -> ClassClosedForUndo:
    """Return the error for a write to a record cluster that an undo has closed."""
    return ClassClosedForUndo(
        class_name=_get_owner_name(schema, cluster),
        cluster=cluster,
        database=schema.name,
        job_id=schema.definition.unfinished_undo.job_id,
        retry_ms=RETRY_SOON_MS,
    )


def list_closed_classes(schema: Schema) -> list[str]:
    """Return the sorted names of the classes that an undo has closed."""
    return sorted({_get_owner_name(schema, cluster) for cluster in schema.definition.unfinished_undo.closed_clusters})


def check_class_open(schema: Schema, class_name: str) -> None:
    """Raise ClassClosedForUndo if an undo has closed a class or one of its subclasses."""
    closed_clusters = set(schema.definition.unfinished_undo.closed_clusters)
    for cluster in sorted(closed_clusters.intersection(schema.list_cluster_ids(class_name))):
        raise build_closed_error(schema, cluster)


def _get_owner_name(schema: Schema, cluster: int) -> str:
    return (schema.owners.get(cluster) or schema.clusters[cluster]).name
