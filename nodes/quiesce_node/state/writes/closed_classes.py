"""Maintains `Database.unfinished_undo`, and keeps other writers out of the classes that an undo has closed.

The marker is part of the definition, so it survives a crash of any process, and reaches standbys and snapshots together
with the half-reverted data that it describes. See docs/decisions/0126.
"""

from quiesce.internal.v1.database_recovery_pb2 import ReplaceDefinitionRequest
from quiesce.records.undo_marker import build_closed_error
from quiesce.v1.databases_pb2 import Database, UnfinishedUndo
from quiesce_core.schema.compiled_schema import CompiledSchema


def set_marker(definition: Database, request: ReplaceDefinitionRequest, user: str) -> None:
    """Give a new definition the marker of the step that produces it, or none if the step has none."""
    definition.ClearField("unfinished_undo")
    if request.HasField("unfinished_undo"):
        definition.unfinished_undo.CopyFrom(request.unfinished_undo)
        definition.unfinished_undo.user = user


def is_write_of_undo(marker: UnfinishedUndo, statement_id: int, user: str) -> bool:
    """Return whether a write belongs to the unfinished undo. The user matters, because anyone can copy an id."""
    return marker.statement_ids[-1:] == [statement_id] and user == marker.user


def check_closed_classes(old: CompiledSchema, new: CompiledSchema, dropped_clusters: list[int]) -> None:
    """Raise ClassClosedForUndo if a schema change would empty a closed class, or give it an open record cluster."""
    for cluster in sorted(old.clusters_closed_by_undo):
        owner = old.owners.get(cluster)
        changes_class = owner is not None and old.list_cluster_ids(owner.name) != new.list_cluster_ids(owner.name)
        if changes_class or cluster in dropped_clusters:
            raise build_closed_error(old, cluster)
