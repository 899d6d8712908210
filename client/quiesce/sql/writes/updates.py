"""Builds the writes of an UPDATE, which stores each field that it does not assign byte for byte as it was.

Encoding the whole row would not do, because a row shows each value converted to the type of its property.
"""

from collections.abc import Callable, Sequence

from quiesce.errors import ConstraintViolated, UnfitValue
from quiesce.records import RecordKind
from quiesce.records.editing import BodyEditor
from quiesce.records.schema import Schema
from quiesce.sql.database_access import DatabaseView
from quiesce.sql.expressions.evaluation import EvaluationContext
from quiesce.sql.record_writes import RecordWrite
from quiesce.sql.rows import RecordRow
from quiesce.sql.syntax import Delete, MergeContent, ReplaceContent, Update
from quiesce.sql.writes.documents import build_updated_document, list_target_fields
from quiesce.sql.writes.graph import check_edges_kept, check_ends_kept, is_edge_field, is_vertex, targets_edge_field


def prepare_update(
    statement: Update, records: Sequence[RecordRow], view: DatabaseView, context: EvaluationContext
) -> Callable[[RecordRow], RecordWrite]:
    """Return the function that computes the write for each of the records, which were read from `view`."""
    schema = view.schema
    rids_without_body = [record.rid for record in records if record.body is None]
    bodies = {stored.rid: stored.body for stored in view.get(rids_without_body)} if rids_without_body else {}

    def build_write(record: RecordRow) -> RecordWrite:
        if record.kind is RecordKind.BLOB:
            raise UnfitValue(detail=f"cannot update {record.rid}: it is a blob, which has no fields")
        document, assigned_names = build_updated_document(record, statement.changes, context)
        check_ends_kept(record, document, schema)
        # An ordinary write could not remove dangling links, and the node would put a removed field back.
        is_unsafe = is_vertex(record.rid, schema) and targets_edge_field(
            statement.changes, [record.document, document], schema
        )
        if is_unsafe:
            check_edges_kept(record, document, view)
        where = "a new record" if record.rid.position < 0 else str(record.rid)
        # A record from a variable may have been deleted. The node then reports the conflict.
        editor = BodyEditor(record.body or bodies.get(record.rid, b"{}"))
        body = editor.encode_assigned(document, assigned_names, where)
        return RecordWrite.update(record, body, unsafe=is_unsafe)

    return build_write


def explain_violation(error: ConstraintViolated, statement: Update | Delete, schema: Schema) -> ConstraintViolated:
    """Add the remedy to an error about a field that the statement does not assign, as nodes below level 6 report it."""
    name = error.fields["property"]
    # The node itself changes edge fields, and only a record shows which fields CONTENT or MERGE assigns.
    if isinstance(statement, Delete) or is_edge_field(name, (), schema):
        return error
    has_content = any(isinstance(change, MergeContent | ReplaceContent) for change in statement.changes)
    if has_content or name in list_target_fields(statement.changes):
        return error
    return error.with_fields(
        detail=f"{error.fields['detail']}. Below cluster level 6, the nodes also check the fields that an UPDATE does "
        "not assign. Assign a valid value to this field too, or finish the upgrade: see `quiesce nodes level`"
    )
