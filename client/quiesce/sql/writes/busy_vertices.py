"""Prevents UPDATE and DELETE VERTEX from starving on a vertex to which other clients keep adding edges.

New edges never conflict, but each one increments the version of its vertices. A write that checks the version of a
popular vertex could therefore fail on every attempt. After the first conflict, a statement that does not depend on
the edges asks the node to compare the vertex's non-edge fields instead of its version.
"""

from collections.abc import Container, Sequence

import msgspec

from quiesce.records import RawRecord, decode_document
from quiesce.records.decoding import split_document
from quiesce.records.editing import BodyEditor
from quiesce.records.schema import Schema
from quiesce.sql import syntax
from quiesce.sql.database_access import DatabaseView
from quiesce.sql.expressions.aggregates import AGGREGATE_NAMES
from quiesce.sql.expressions.functions import FUNCTIONS, METHODS
from quiesce.sql.record_writes import RecordWrite
from quiesce.sql.rows import RecordRow
from quiesce.sql.variables import walk_syntax_tree
from quiesce.sql.writes.graph import get_ends, is_edge, is_edge_field, is_vertex, select_protected_fields
from quiesce.unicode import to_lower_case

# These functions see only the values of their arguments. Unlike graph functions, they cannot load a record.
_VALUE_FUNCTIONS = frozenset((*FUNCTIONS, *METHODS, *AGGREGATE_NAMES))
# These syntax nodes read no data themselves. Their children are checked separately.
_NEUTRAL_SYNTAX = (
    *syntax.CONDITIONS,
    syntax.Arithmetic,
    syntax.Assignment,
    syntax.Delete,
    syntax.Increment,
    syntax.ListLiteral,
    syntax.Literal,
    syntax.MapLiteral,
    syntax.MergeContent,
    syntax.Negative,
    syntax.Ordering,
    syntax.Projection,
    syntax.QueryTarget,
    syntax.RemoveFields,
    syntax.ReplaceContent,
    syntax.SetFields,
    syntax.Subquery,
    syntax.TraverseTarget,
    syntax.Update,
)


def depends_on_edges(statement: syntax.Update | syntax.Delete, records: Sequence[RecordRow], schema: Schema) -> bool:
    """Return whether adding or deleting an edge of one of the records could change a statement's effect or result.

    The check is conservative: unrecognized syntax is treated as dependent, which only costs more retries.
    """
    documents = [record.document for record in records]

    def changes_with_edges(name: str) -> bool:
        if name.startswith(("@", "$")):
            # Other attributes and variables, such as `@version` and `$current`, may reflect the edges.
            return name not in ("@rid", "@class")
        return is_edge_field(name, documents, schema)

    def may_read_edges(node: object) -> bool:
        match node:
            case syntax.Field(name) | syntax.MemberAccess(_, name):
                return changes_with_edges(name)
            case syntax.Subscript(_, syntax.Literal(str() | int() as key)):
                return changes_with_edges(str(key))
            case syntax.Subscript(_, key):
                # A computed key may be the name of any field.
                return not isinstance(key, syntax.CONDITIONS)
            case syntax.FunctionCall(name) | syntax.MethodCall(_, name):
                # Value functions see only their arguments, whereas graph functions such as out() follow edges.
                return to_lower_case(name) not in _VALUE_FUNCTIONS
            case syntax.Returning(projections):
                # Without columns, RETURN yields whole records, including their edge fields.
                return not projections
            case syntax.Select(unwind=unwind):
                return any(map(changes_with_edges, unwind))
        # Neutral nodes read no data themselves. What remains is a FROM target or unrecognized syntax.
        return not isinstance(node, _NEUTRAL_SYNTAX) and _may_contain_edges(node, schema)

    return any(map(may_read_edges, walk_syntax_tree(statement)))


def _may_contain_edges(target: object, schema: Schema) -> bool:
    """Return whether a target may contain edge records, as in `WHERE @rid NOT IN (SELECT in FROM Knows)`."""
    match target:
        case syntax.ClassTarget(name):
            # An unknown name may be a variable.
            names = schema.get_subclass_names(name)
            return not names or not names.isdisjoint(schema.get_subclass_names("E"))
        case syntax.ClusterTarget(name):
            cluster = schema.find_cluster(name)
            return cluster is None or cluster.id in schema.list_cluster_ids("E")
        case syntax.RecordTarget(ids):
            return any(is_edge(rid, schema) for rid in ids)
    return True


def allow_edge_changes(writes: Sequence[RecordWrite], view: DatabaseView) -> list[RecordWrite]:
    """Return equivalent writes that succeed even if their vertices gained or lost edges since `view` was opened."""
    schema = view.schema
    vertex_writes = {
        write.rid: write for write in writes if is_vertex(write.rid, schema) and not write.unlinked and not write.unsafe
    }
    deleted_rids = {rid for rid, write in vertex_writes.items() if write.body is None}

    def is_deleted_by_node(write: RecordWrite) -> bool:
        return is_edge(write.rid, schema) and not deleted_rids.isdisjoint(get_ends(write.read_fields or {}).values())

    other_writes = [
        write for write in writes if write is not vertex_writes.get(write.rid) and not is_deleted_by_node(write)
    ]
    vertices = view.get(list(vertex_writes))
    return other_writes + [_expect_other_fields(vertex_writes[vertex.rid], vertex, schema) for vertex in vertices]


def _expect_other_fields(write: RecordWrite, vertex: RawRecord, schema: Schema) -> RecordWrite:
    """Make a write conditional on the vertex's non-edge fields instead of on its version."""
    edge_fields = select_protected_fields(write.read_fields or vertex.document(), schema)
    body = write.body
    if body is not None:
        document = decode_document(body, where=vertex.rid)
        for name, links in edge_fields.items():
            # An edge field that the statement changed stays in the body, so that the node rejects the write.
            if document.get(name) == links:
                del document[name]
        body = BodyEditor(body).encode_assigned(document, (), vertex.rid)
    return write._replace(body=body, expected_body=_remove_fields(vertex.body, edge_fields))


def _remove_fields(body: bytes, names: Container[str]) -> bytes:
    """Remove fields from a body. The other values are preserved byte for byte, because the node compares them."""
    return msgspec.json.encode({name: value for name, value in split_document(body).items() if name not in names})
