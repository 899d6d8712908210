"""Errors about vertices and edges."""

from quiesce.errors import (
    EdgeFieldChanged,
    InvalidEdge,
    RecordTooLarge,
    StaleVersion,
    Status,
    UnknownVertexKey,
    VertexHasEdges,
)
from quiesce.reasons.declaration import define_error


@define_error(
    InvalidEdge,
    Status.INVALID_ARGUMENT,
    message="Invalid `{direction}` vertex for an edge of class `{class_name}`: {detail}.",
    remedy="The `out` and `in` fields of an edge must link to existing vertices.",
)
def invalid_edge(*, direction: object, class_name: object, detail: object) -> None: ...


@define_error(
    InvalidEdge,
    Status.FAILED_PRECONDITION,
    message="Cannot add the edge to vertex {rid}, because its `{field}` field already contains a value that is not an "
    "edge list.",
    remedy="Rename or remove that field, or use another edge class.",
)
def edge_field_occupied(*, field: object, rid: object) -> None: ...


@define_error(
    InvalidEdge,
    Status.INVALID_ARGUMENT,
    message="Cannot create an edge in class `{class_name}`, because the class does not extend E.",
    remedy="Use an edge class. You can create one with `CREATE CLASS ... EXTENDS E`.",
)
def not_an_edge_class(*, class_name: object) -> None: ...


@define_error(
    UnknownVertexKey,
    Status.NOT_FOUND,
    message="No vertex has the key {key} in index `{index}`.",
    remedy="Create the vertex before its edges.",
)
def unknown_vertex_key(*, key: object, index: object) -> None: ...


@define_error(
    EdgeFieldChanged,
    Status.FAILED_PRECONDITION,
    message="Cannot modify field `{field}` of {where} directly, because it is an edge list that the database "
    "maintains.",
    remedy="Omit the field from the write, and create or delete edges instead. To bypass this check, mark the "
    "operation as `unsafe`.",
)
def edge_field_changed(*, field: object, where: object) -> None: ...


@define_error(
    VertexHasEdges,
    Status.FAILED_PRECONDITION,
    message="Vertex {rid} cannot be deleted, because it still has edges in field `{field}`.",
    remedy="Delete its edges first, or run `DELETE VERTEX {rid}`, which deletes them too.",
)
def vertex_has_edges(*, rid: object, field: object) -> None: ...


@define_error(
    RecordTooLarge,
    Status.FAILED_PRECONDITION,
    message="Vertex {rid} has too many edges: it would grow to {size} bytes, and the limit is {limit} bytes.",
    remedy="Delete some of its edges, spread them over several vertices, or use an indexed link property instead of "
    "edges.",
)
def vertex_full(*, rid: object, size: object, limit: object) -> None: ...


@define_error(
    StaleVersion,
    Status.ABORTED,
    message="Record {rid} was not changed, because other clients modified it during every attempt (attempts: "
    "{attempts}). Last time, it was at version {actual}, not {expected}.",
    remedy="Each new or deleted edge modifies its vertices. For a busy vertex, use SQL outside a transaction, which "
    "does not conflict with edges: `UPDATE {rid} SET ...`.",
)
def record_too_busy(*, rid: object, attempts: object, actual: object, expected: object) -> None: ...
