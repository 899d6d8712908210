"""Builders for the operations that applications pass to `write`. Each operation changes or checks one record."""

import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from quiesce.errors import InvalidRequest
from quiesce.records import arguments
from quiesce.records.encoding import encode_document, encode_key
from quiesce.records.record import find_read_version, remove_assigned_keys
from quiesce.records.temporary_ids import is_valid_temporary_id
from quiesce.records.types import RID
from quiesce.v1 import records_pb2
from quiesce.v1.records_pb2 import Operation

_DOCUMENT = records_pb2.RECORD_KIND_DOCUMENT
_END_HINT = 'a record id, a record, or a key such as `Key("Person.name", "Ada")`'


class _HasId(Protocol):
    """Anything with a record id: a record, a row, or an item of a write result."""

    @property
    def rid(self) -> RID | None: ...


@dataclass(frozen=True, slots=True, init=False)
class Key:
    """Identifies a vertex by its key in a unique index. Use it as the source or target of `create_edge`.

    Args:
        index_name: the name of a unique index.
        values: one value for each field of the index.

    Example:
        >>> quiesce.Key("Person.name", "Ada")
        Key(index_name='Person.name', values=('Ada',))
    """

    index_name: str
    values: tuple[Any, ...]

    def __init__(self, index_name: str, *values: Any) -> None:
        object.__setattr__(self, "index_name", arguments.check_text("index_name", index_name, "the name of an index"))
        object.__setattr__(self, "values", values)


def create(
    document: Mapping[str, Any] | bytes,
    *,
    class_name: str | None = None,
    cluster: int | None = None,
    position: int | None = None,
    temporary_id: RID | str | None = None,
    unsafe: bool = False,
) -> Operation:
    """Return an operation that creates a document.

    As in SQL, each value is converted to the type of its property, and an omitted property gets its default value. A
    document of an edge class needs the links `out` and `in`, and is added to both vertices: see `create_edge`.

    Args:
        document: the fields, or an encoded body. An encoded body must contain `@class` if the document has a class.
            The keys `@rid` and `@version` are ignored, so you can pass an existing record to copy it.
            A datetime is truncated to milliseconds. NaN is stored as a number, which `IS NULL` does not match. Because
            pandas marks empty cells as NaN, take the rows from `frame.convert_dtypes().to_dict("records")`.
        class_name: the document's class. Unless you pass `cluster`, the class's default record cluster is used.
        cluster: the id of the record cluster to store it in.
        position: the position to assign to the record, so that the batch can link to it. If the position is not free,
            the batch fails with PositionTaken.
        temporary_id: an id with a position below -1, such as `RID(-1, -2)`. Documents in the same batch can use this
            RID to link to the new record, and the cluster replaces it with the final id. Strings are not replaced.
        unsafe: store a vertex or an edge without updating other records. This can break the graph.

    Returns:
        The operation. It has no effect until it is passed to `write`.

    Raises:
        InvalidDocument: a field name or value cannot be encoded.
        InvalidRequest: neither a class nor a record cluster is specified, or `class_name` conflicts with `@class`.

    Example:
        >>> [alan] = shop.write([create({"name": "Alan", "born": 1912}, class_name="Person")])
        >>> alan.version
        1
    """
    if class_name is not None:
        arguments.check_text("class_name", class_name, "the name of a class")
    document = arguments.check_record_content("document", document)
    if isinstance(document, bytes):
        body = document
    else:
        _check_same_class(document, class_name)
        class_name = class_name or document.get("@class")
        body = encode_document(remove_assigned_keys(document) | {"@class": class_name})

    if cluster is None and class_name is None:
        raise InvalidRequest(detail="a new record needs a class or a record cluster: pass `class_name`")
    destination: dict[str, Any] = {"class_name": class_name} if cluster is None else {"cluster": cluster}
    if temporary_id is not None:
        if not is_valid_temporary_id(str(temporary_id)):
            expected = "a RID with a position below -1, such as `RID(-1, -2)`"
            raise arguments.build_argument_error("temporary_id", expected, temporary_id)
        destination["temporary_id"] = str(temporary_id)
    return arguments.build_operation(
        "create", kind=_DOCUMENT, body=body, position=position, unsafe=unsafe, **destination
    )


def create_edge(
    source: RID | str | _HasId | Key,
    target: RID | str | _HasId | Key,
    fields: Mapping[str, Any] | None = None,
    *,
    class_name: str,
) -> Operation:
    """Return an operation that creates an edge, and adds it to both of its vertices.

    The cluster updates the vertices itself, so you do not have to read them, and concurrent edges do not conflict. If
    either end is not an existing vertex, the write fails with UnknownRecord, UnknownVertexKey or InvalidEdge. When you
    pass a record, only its id is sent, so the record must come from the database that you are writing to.

    Args:
        source: the vertex where the edge starts: its id, the record, or a `Key`. The vertex may be created earlier in
            the same write.
        target: the vertex where the edge ends, specified like `source`.
        fields: the fields of the edge, without `out` and `in`.
        class_name: the class of the edge, which is "E" or one of its subclasses.

    Returns:
        The operation. It has no effect until it is passed to `write`.

    Raises:
        InvalidDocument: a field name or value cannot be encoded.
        InvalidRequest: `source` or `target` is not an id, a record or a `Key`, or `fields` contains `out` or `in`.

    Example:
        >>> shop.create_class("Admires", extends="E")
        >>> edge = quiesce.create_edge(grace, quiesce.Key("Person.name", "Ada"), {"since": 1944}, class_name="Admires")
        >>> [written] = shop.write([edge])
        >>> shop.get_one(ada.rid)["in_Admires"] == [written.rid]
        True
    """
    arguments.check_text("class_name", class_name, "the name of an edge class")
    operation = Operation.FromString(_encode_empty_edge(class_name))
    edge = operation.create

    # A key is sent beside the body for the cluster to resolve. A record id goes into the body as a link.
    document: dict[str, Any] = {}
    if isinstance(source, Key):
        _set_vertex_key(edge.out_key, source)
    else:
        document["out"] = _get_vertex_id("source", source)
    if isinstance(target, Key):
        _set_vertex_key(edge.in_key, target)
    else:
        document["in"] = _get_vertex_id("target", target)

    if fields is not None:
        if not isinstance(fields, Mapping) or "out" in fields or "in" in fields:
            raise arguments.build_argument_error("fields", "a dict without the keys `out` and `in`", fields)
        _check_same_class(fields, class_name)
        document |= remove_assigned_keys(fields)
    if document:
        document["@class"] = class_name
        edge.body = encode_document(document)
    return operation


# Cached because a bulk load uses the same few classes, and decoding a message is much faster than building it.
@functools.lru_cache(maxsize=64)  # noqa: TID251 - cheap
def _encode_empty_edge(class_name: str) -> bytes:
    body = encode_document({"@class": class_name})
    operation = arguments.build_operation("create", kind=_DOCUMENT, body=body, class_name=class_name, is_edge=True)
    return operation.SerializeToString()


def _set_vertex_key(message: records_pb2.VertexKey, key: Key) -> None:
    message.key = encode_key(key.values)
    try:
        message.index_name = key.index_name
    except ValueError:
        raise arguments.build_argument_error("index_name", "valid Unicode", key.index_name) from None


def _get_vertex_id(argument: str, end: Any) -> RID:
    if isinstance(end, RID):
        return end
    rid: Any = getattr(end, "rid", end)
    try:
        return rid if isinstance(rid, RID) else RID(rid)
    except InvalidRequest:
        raise arguments.build_argument_error(argument, _END_HINT, end) from None


def _check_same_class(document: Mapping[str, Any], class_name: str | None) -> None:
    document_class = document.get("@class")
    if class_name is not None and document_class not in (None, class_name):
        raise InvalidRequest(detail=f"a document of class {document_class} cannot be created in class {class_name}")


def create_blob(content: bytes, *, cluster: int, position: int | None = None) -> Operation:
    """Return an operation that creates a blob (a record of plain bytes).

    Args:
        content: the bytes.
        cluster: the id of the record cluster to store it in.
        position: as in `create`.

    Returns:
        The operation. It has no effect until it is passed to `write`.

    Raises:
        InvalidRequest: an argument has the wrong type.

    Example:
        >>> operation = quiesce.records.create_blob(b"GIF89a", cluster=3)
    """
    kind = records_pb2.RECORD_KIND_BLOB
    return arguments.build_operation("create", cluster=cluster, kind=kind, body=content, position=position)


def update(
    rid: RID | str, document: Mapping[str, Any] | bytes, *, expected_version: int | None = None, unsafe: bool = False
) -> Operation:
    """Return an operation that replaces a record's whole content.

    As in SQL, each new value is converted to the type of its property.

    A vertex keeps its edges. You can omit its edge fields, such as `out_Knows`; if they differ from the stored ones,
    the write fails with EdgeFieldChanged. An edge keeps `out` and `in` if you omit them, and moves to another vertex
    if you change them.

    Args:
        rid: the id of the record.
        document: all fields of the record, including `@class` if it has a class. Pass bytes for a blob's content or
            an encoded body. A datetime is truncated to milliseconds.
        expected_version: fail with StaleVersion unless the record is at this version. The default is the document's
            `@version`, unless its `@rid` is another record's. To overwrite any version, pass `record.document()`.
        unsafe: treat a vertex or an edge like any other record. This can leave an edge with one end.

    Returns:
        The operation. It has no effect until it is passed to `write`.

    Raises:
        InvalidDocument: a field name or value cannot be encoded.
        InvalidRequest: the document consists of MongoDB's update operators, such as `$set`.

    Example:
        >>> [written] = shop.write([update(ada.rid, {**ada, "born": 1816})])
        >>> written.version
        2
    """
    rid = arguments.check_record_id("rid", rid)
    document = arguments.check_record_content("document", document)
    if isinstance(document, bytes):
        body = document
    else:
        arguments.refuse_update_operators(document)
        if expected_version is None:
            expected_version = find_read_version(document, rid)
        body = encode_document(remove_assigned_keys(document), where=rid)
    return arguments.build_operation(
        "update",
        cluster=rid.cluster,
        position=rid.position,
        body=body,
        expected_version=expected_version,
        unsafe=unsafe,
    )


def delete(rid: RID | str, *, expected_version: int | None = None, unsafe: bool = False) -> Operation:
    """Return an operation that deletes a record.

    An edge is also removed from both of its vertices. Deleting a vertex that still has edges fails with
    VertexHasEdges; use the `DELETE VERTEX` statement to delete a vertex together with its edges.

    Args:
        rid: the id of the record.
        expected_version: fail with StaleVersion unless the record is at this version.
        unsafe: treat a vertex or an edge like any other record. This can leave an edge with one end.

    Returns:
        The operation. It has no effect until it is passed to `write`.

    Raises:
        InvalidRequest: `rid` is not a record id.

    Example:
        >>> result = shop.write([delete(grace.rid)])
        >>> shop.get([grace.rid])
        {}
    """
    rid = arguments.check_record_id("rid", rid)
    return arguments.build_operation(
        "delete", cluster=rid.cluster, position=rid.position, expected_version=expected_version, unsafe=unsafe
    )


def expect(rid: RID | str, *, version: int | None = None) -> Operation:
    """Return a precondition: an operation that checks that a record exists, optionally at a given version.

    Use it to make a batch depend on records that you read but do not modify. The check sees the records as they were
    before the batch. If it fails, the batch is rejected with UnknownRecord or StaleVersion.

    Args:
        rid: the id of the record.
        version: the required version. By default, any version is accepted.

    Returns:
        The operation. It has no effect until it is passed to `write`.

    Raises:
        InvalidRequest: `rid` is not a record id.

    Example:
        >>> result = shop.write([expect(ada.rid, version=ada.version), delete(grace.rid)])
    """
    rid = arguments.check_record_id("rid", rid)
    record = arguments.build_message(
        records_pb2.ExpectRecord, cluster=rid.cluster, position=rid.position, version=version
    )
    return Operation(expect=records_pb2.Expect(record=record))


def expect_free_key(index_name: str, key: Sequence[Any]) -> Operation:
    """Return a precondition: an operation that checks that a key is not in use in a unique index.

    The check sees the index as it was before the batch. If it fails, the batch is rejected with DuplicateKey.

    Args:
        index_name: the name of a unique index.
        key: one value for each field of the index.

    Returns:
        The operation. It has no effect until it is passed to `write`.

    Raises:
        InvalidDocument: a value cannot be part of a key.

    Example:
        >>> result = shop.write([expect_free_key("Person.name", ["Alan"]), delete(grace.rid)])
    """
    index_name = arguments.check_text("index_name", index_name, "the name of an index")
    free_key = records_pb2.ExpectFreeKey(index_name=index_name, key=encode_key(arguments.check_index_key("key", key)))
    return Operation(expect=records_pb2.Expect(free_key=free_key))
