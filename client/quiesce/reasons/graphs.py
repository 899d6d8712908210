"""Errors about vertices and edges."""

from quiesce.errors import EdgeFieldChanged, InvalidEdge, RecordTooLarge, Status, UnknownVertexKey, VertexHasEdges
from quiesce.reasons.declaration import row


@row(
    InvalidEdge,
    Status.INVALID_ARGUMENT,
    message="The `{direction}` end of an edge of class `{class_name}` is not valid: {detail}.",
    remedy="An edge must link to two existing vertices in its fields `out` and `in`.",
)
def invalid_edge(*, direction: object, class_name: object, detail: object) -> None: ...


@row(
    InvalidEdge,
    Status.FAILED_PRECONDITION,
    message="A new edge needs the field `{field}` of vertex {rid}, which holds another value.",
    remedy="Rename or remove that field, or use another edge class.",
)
def edge_field_occupied(*, field: object, rid: object) -> None: ...


@row(
    InvalidEdge,
    Status.INVALID_ARGUMENT,
    message="Cannot create an edge in class `{class_name}`, because the class does not extend E.",
    remedy="Use an edge class. You can create one with `CREATE CLASS ... EXTENDS E`.",
)
def not_an_edge_class(*, class_name: object) -> None: ...


@row(
    UnknownVertexKey,
    Status.NOT_FOUND,
    message="No vertex has the key {key} in index `{index}`.",
    remedy="Create the vertex before its edges.",
)
def unknown_vertex_key(*, key: object, index: object) -> None: ...


@row(
    EdgeFieldChanged,
    Status.FAILED_PRECONDITION,
    message="The field `{field}` of {where} lists edges, and the write would change it without changing the edges.",
    remedy="Omit the field to keep the stored edges, and create or delete edges to change them. To store the field "
    "exactly as given, mark the operation as `unsafe`.",
)
def edge_field_changed(*, field: object, where: object) -> None: ...


@row(
    VertexHasEdges,
    Status.FAILED_PRECONDITION,
    message="Vertex {rid} cannot be deleted, because its field `{field}` still lists edges.",
    remedy="Delete its edges first, or run `DELETE VERTEX {rid}`, which deletes them too.",
)
def vertex_has_edges(*, rid: object, field: object) -> None: ...


@row(
    RecordTooLarge,
    Status.FAILED_PRECONDITION,
    message="Vertex {rid} is full: with its edges it would have {size} bytes, and the limit is {limit} bytes.",
    remedy="Delete some of its edges, spread them over several vertices, or use an indexed link in place of edges.",
)
def vertex_full(*, rid: object, size: object, limit: object) -> None: ...
