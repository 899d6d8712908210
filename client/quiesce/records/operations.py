"""The operations of a write, one for each record."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Protocol

from quiesce.errors import InvalidRequest
from quiesce.records import arguments
from quiesce.records.encoding import encode_document, encode_key
from quiesce.records.record import remove_assigned_keys
from quiesce.records.temporary_ids import is_valid_temporary_id
from quiesce.records.types import RID
from quiesce.v1 import records_pb2
from quiesce.v1.records_pb2 import Operation

_DOCUMENT = records_pb2.RECORD_KIND_DOCUMENT
_END_HINT = 'a record id, a record, or a key such as `Key("Person.name", "Ada")`'


class _HasId(Protocol):
    """A record, a row, or an item of the result of a write."""

    @property
    def rid(self) -> RID | None: ...


@dataclass(frozen=True, slots=True, init=False)
class Key:
    """Identifies a vertex by its key in a unique index, as an end of `create_edge`.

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

    A document of an edge class needs the links `out` and `in`, and is added to both vertices: see `create_edge`.

    Args:
        document: its fields, or its encoded body. An encoded body contains `@class` if the document has a class.
            The keys `@rid` and `@version` are ignored, so a record that was read can be copied.
            A datetime is truncated to milliseconds.
        class_name: its class. Without `cluster`, the record is stored in the default record cluster of the class.
        cluster: the id of the record cluster to store it in.
        position: the position that the record must get, so that the batch can link to it. If the position is not free,
            the batch is refused with PositionTaken.
        temporary_id: an id with a position below -1, such as `RID(-1, -2)`. The documents of the batch use it to link
            to the record, and the cluster replaces it by the record's id.
        unsafe: store a vertex or an edge exactly as given, and change no other record. This can break the graph.

    Returns:
        The operation. It has no effect until it is passed to `write`.

    Raises:
        InvalidDocument: a field's name or value cannot be written.
        InvalidRequest: neither class nor record cluster is given, or the class differs from the document's own.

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

    The cluster changes the vertices itself, so you need not read them, and concurrent edges do not conflict. If an end
    is not an existing vertex, the write is refused with UnknownRecord, UnknownVertexKey or InvalidEdge. Only the id of
    a record is sent, so the record must come from the database that you write to.

    Args:
        source: the vertex where the edge starts: its id, the record, or a `Key`. The vertex may be created earlier in
            the same write.
        target: the vertex where the edge ends, in one of the same forms.
        fields: the fields of the edge, without `out` and `in`.
        class_name: the class of the edge, which is "E" or one of its subclasses.

    Returns:
        The operation. It has no effect until it is passed to `write`.

    Raises:
        InvalidDocument: a field's name or value cannot be written.
        InvalidRequest: an end has none of these forms, or `fields` contains `out` or `in`.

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


# A bulk load repeats a few classes, and decoding a message is much faster than building it.
@lru_cache(maxsize=64)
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

    A vertex keeps its edges. You can omit its edge fields, such as `out_Knows`; if they differ from the stored ones,
    the write is refused with EdgeFieldChanged. An edge keeps `out` and `in` if you omit them, and moves to another
    vertex if you change them.

    Args:
        rid: the id of the record.
        document: all its fields, with `@class` if it has a class. Bytes are a blob's content, or a document's encoded
            body. The keys `@rid` and `@version` are ignored. A datetime is truncated to milliseconds.
        expected_version: refuse with StaleVersion unless the record has this version.
        unsafe: treat a vertex or an edge like any other record. This can leave an edge with one end.

    Returns:
        The operation. It has no effect until it is passed to `write`.

    Raises:
        InvalidDocument: a field's name or value cannot be written.
        InvalidRequest: the document consists of MongoDB's update operators, such as `$set`.

    Example:
        >>> [written] = shop.write([update(ada.rid, {**ada, "born": 1816}, expected_version=ada.version)])
        >>> written.version
        2
    """
    rid = arguments.check_record_id("rid", rid)
    document = arguments.check_record_content("document", document)
    if not isinstance(document, bytes):
        arguments.refuse_update_operators(document)
    body = document if isinstance(document, bytes) else encode_document(remove_assigned_keys(document), where=rid)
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

    An edge is also removed from both of its vertices. If a vertex still has edges, the write is refused with
    VertexHasEdges: use the statement `DELETE VERTEX`, which deletes them too.

    Args:
        rid: the id of the record.
        expected_version: refuse with StaleVersion unless the record has this version.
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
    """Return an operation that checks that a record exists, and has `version` if given. It changes nothing.

    The check sees the records as they were before the batch. If it fails, the batch is refused with UnknownRecord or
    StaleVersion. With it, a batch can depend on records that it only reads.

    Args:
        rid: the id of the record.
        version: the version that it must have.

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
    """Return an operation that checks that no record has this key in a unique index. It changes nothing.

    The check sees the index as it was before the batch. If it fails, the batch is refused with DuplicateKey.

    Args:
        index_name: the index.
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
