"""Errors about vertices and edges."""

from quiesce.errors.base import Status
from quiesce.errors.common import NotApplied, StaleVersion
from quiesce.errors.data import RecordTooLarge


class InvalidEdge(NotApplied, status=Status.INVALID_ARGUMENT):
    """An edge endpoint is missing, is not a vertex, or cannot store the link to the edge."""

    template = (
        "Invalid `{direction}` vertex for an edge of class `{class_name}`: {detail}. The `out` and `in` fields of an "
        "edge must link to existing vertices."
    )


class EdgeFieldOccupied(InvalidEdge, status=Status.FAILED_PRECONDITION):
    template = (
        "Cannot add the edge to vertex {rid}, because its `{field}` field already contains a value that is not an edge "
        "list. Rename or remove that field, or use another edge class."
    )


class NotAnEdgeClass(InvalidEdge, status=Status.INVALID_ARGUMENT):
    template = (
        "Cannot create an edge in class `{class_name}`, because the class does not extend E. Use an edge class. You "
        "can create one with `CREATE CLASS ... EXTENDS E`."
    )


class UnknownVertexKey(NotApplied, status=Status.NOT_FOUND):
    """No record matches the unique key that was specified as the endpoint of a new edge."""

    template = "No vertex has the key {key} in index `{index}`. Create the vertex before its edges."


class EdgeFieldChanged(NotApplied, status=Status.FAILED_PRECONDITION):
    """A write would change the list of edges in a vertex without changing the edges themselves."""

    template = (
        "Cannot modify field `{field}` of {where} directly, because it is an edge list that the database maintains. "
        "Omit the field from the write, and use CREATE EDGE or DELETE EDGE instead. To repair a damaged graph, mark "
        "the operation as `unsafe` in Python or gRPC."
    )


class VertexHasEdges(NotApplied, status=Status.FAILED_PRECONDITION):
    """A vertex cannot be deleted while it has edges."""

    template = (
        "Vertex {rid} cannot be deleted, because it still has edges in field `{field}`. Delete its edges first, or run "
        "`DELETE VERTEX {rid}`, which deletes them too."
    )


class VertexFull(RecordTooLarge, status=Status.FAILED_PRECONDITION):
    template = (
        "Vertex {rid} has too many edges: it would grow to {size} bytes, and the limit is {limit} bytes. Delete some "
        "of its edges, spread them over several vertices, or use an indexed link property instead of edges."
    )


class RecordTooBusy(StaleVersion, status=Status.ABORTED):
    template = (
        "Record {rid} was not changed, because other clients modified it during every attempt (attempts: {attempts}). "
        "Last time, it was at version {actual}, not {expected}. Each new or deleted edge modifies its vertices. For a "
        "busy vertex, use SQL outside a transaction, which does not conflict with edges: `UPDATE {rid} SET ...`."
    )
