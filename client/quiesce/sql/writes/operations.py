"""Record operations inside a transaction: they become the same staged writes that statements produce.

Each expected version is checked twice. It is compared with the transaction's view at once, so that a request that can
never succeed fails early. The commit checks it again, and a failure there proves that another client has interfered.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from quiesce import indexing, reasons
from quiesce.errors import InvalidRequest, StaleVersion, UnknownRecord
from quiesce.records import RID, Document, RecordKind, decode_document, encode_document
from quiesce.records.temporary_ids import allocate_temporary_id, replace_temporary_ids
from quiesce.sql.database_access import DatabaseView
from quiesce.sql.record_writes import RecordWrite
from quiesce.sql.writes.graph import is_edge, is_vertex
from quiesce.sql.writes.staging import compute_index_keys, decode_exact_json
from quiesce.v1.records_pb2 import Create, Operation, VertexKey

# Keys in one request to the node.
_LOOKUP_KEYS = 200


class OperationPlan:
    """What a list of operations adds to a transaction.

    Attributes:
        writes: the changes to stage, except for edges with an end that is given by a key.
        expectations: the operations that the commit must send unchanged.
        results: the id and the current version of each operation's record.

    Raises:
        UnknownRecord, StaleVersion, UnknownClass: an operation does not fit the view.
        InvalidTransaction: a transaction cannot contain one of the operations.
    """

    def __init__(self, view: DatabaseView, operations: Sequence[Operation]) -> None:
        self.writes: list[RecordWrite] = []
        self.expectations: list[Operation] = []
        self.results: list[tuple[RID, int]] = []
        self._schema = view.schema
        targets = [_find_target(operation) for operation in operations]
        records = view.get([rid for rid in targets if rid is not None])
        self._versions: dict[RID, int] = {}
        self._blobs: set[RID] = set()
        self._graph_fields: dict[RID, Document] = {}
        # New edges, each with the keys of its ends by direction.
        self._keyed_edges: list[tuple[RecordWrite, dict[str, VertexKey]]] = []
        for record in records:
            self._versions[record.rid] = record.version
            if record.kind is RecordKind.BLOB:
                self._blobs.add(record.rid)
            elif is_vertex(record.rid, view.schema) or is_edge(record.rid, view.schema):
                self._graph_fields[record.rid] = record.document()
        self._deleted: set[RID] = set()
        # The transaction's temporary ids, by the temporary ids that the caller has chosen.
        self._new_ids: dict[str, RID] = {}
        for operation, rid in zip(operations, targets, strict=True):
            self.results.append(self._add_operation(operation, rid))
        self.writes = [
            write._replace(body=replace_temporary_ids(write.body, self._new_ids)) if write.body else write
            for write in self.writes
        ]

    def resolve_keyed_edges(self, view: DatabaseView) -> list[RecordWrite]:
        """Return the writes of the edges whose ends are given by keys. Raises UnknownVertexKey, UnknownIndex."""
        keys_by_index: defaultdict[str, set[bytes]] = defaultdict(set)
        for _, keys in self._keyed_edges:
            for key in keys.values():
                keys_by_index[key.index_name].add(key.key)
        vertices = {name: _find_vertices(view, name, sorted(keys)) for name, keys in keys_by_index.items()}
        writes = []
        for write, keys in self._keyed_edges:
            ends = {direction: vertices[key.index_name][key.key] for direction, key in keys.items()}
            fields = decode_document(replace_temporary_ids(write.body or b"", self._new_ids), where="a new edge")
            writes.append(write._replace(body=encode_document(ends | fields)))
        return writes

    def _add_operation(self, operation: Operation, rid: RID | None) -> tuple[RID, int]:
        if operation.HasField("create"):
            return self._add_create(operation.create), 0
        if operation.HasField("expect"):
            self.expectations.append(operation)
            if rid is None:
                return RID(0, 0), 0
            expected = operation.expect.record
            return rid, self._check_version(rid, expected.version if expected.HasField("version") else None)
        if rid is None:
            raise _build_unsupported_error(f"contain the operation `{operation.WhichOneof('operation')}`")
        return rid, self._add_change(operation, rid)

    def _add_change(self, operation: Operation, rid: RID) -> int:
        if rid in self._deleted:
            raise UnknownRecord(rid=rid, database=self._schema.name)
        is_delete = operation.HasField("delete")
        change = operation.delete if is_delete else operation.update
        version = self._check_version(rid, change.expected_version if change.HasField("expected_version") else None)
        if is_delete:
            self._deleted.add(rid)
        elif rid in self._blobs:
            raise _build_unsupported_error(f"update the blob {rid}")
        body = None if is_delete else operation.update.body
        self.writes.append(
            RecordWrite(rid, version, body, unsafe=change.unsafe, read_fields=self._graph_fields.get(rid))
        )
        return version

    def _add_create(self, create: Create) -> RID:
        if RecordKind(create.kind) is RecordKind.BLOB or create.HasField("position"):
            raise _build_unsupported_error("create a blob, or a record at a given position")
        if create.HasField("cluster"):
            cluster_id = self._schema.get_cluster(create.cluster).id
        else:
            definition = self._schema.get_class(create.class_name)
            if not definition.HasField("default_cluster_id"):
                raise InvalidRequest(detail=f"class `{definition.name}` is abstract and holds no records")
            cluster_id = definition.default_cluster_id
        rid = allocate_temporary_id(cluster_id)
        if create.temporary_id in self._new_ids:
            raise InvalidRequest(detail=f"two new records have the temporary id {create.temporary_id}")
        if create.temporary_id:
            self._new_ids[create.temporary_id] = rid
        write = RecordWrite(rid, 0, create.body, unsafe=create.unsafe)
        keys = {direction: key for direction, key in (("out", create.out_key), ("in", create.in_key)) if key.index_name}
        if (keys or create.is_edge) and not is_edge(rid, self._schema):
            raise reasons.not_an_edge_class(class_name=create.class_name)
        if keys:
            self._keyed_edges.append((write, keys))
        else:
            self.writes.append(write)
        return rid

    def _check_version(self, rid: RID, expected_version: int | None) -> int:
        version = self._versions.get(rid)
        if version is None:
            raise UnknownRecord(rid=rid, database=self._schema.name)
        if expected_version not in (None, version):
            raise StaleVersion(rid=rid, actual=version, expected=expected_version)
        return version


def _find_vertices(view: DatabaseView, index_name: str, keys: Sequence[bytes]) -> dict[bytes, RID]:
    """Return the record of each key, which is a JSON array, in a unique index."""
    definition = view.schema.get_index(index_name)
    if not definition.type.upper().startswith("UNIQUE"):
        raise InvalidRequest(detail=f"index `{index_name}` is not unique, so its keys cannot identify vertices")
    index = indexing.plan_index(0, definition)
    values = [decode_exact_json(key) for key in keys]
    if any(len(key_values) != len(index.fields) for key_values in values):
        raise InvalidRequest(detail=f"a key of index `{index_name}` needs one value for each of its fields")
    try:
        entries = [index.prefix + indexing.encode_key(index.fields, key_values) for key_values in values]
    except indexing.InvalidKeyValue as error:
        raise InvalidRequest(detail=f"a key does not fit index `{index_name}`: {error}") from None
    rids_by_entry = {
        entry: record.rid
        for start in range(0, len(values), _LOOKUP_KEYS)
        for record in view.look_up(index_name, values[start : start + _LOOKUP_KEYS]) or ()
        for entry in compute_index_keys(record.body, index)
    }
    vertices = {}
    for key, entry in zip(keys, entries, strict=True):
        if entry not in rids_by_entry:
            raise reasons.unknown_vertex_key(key=key.decode()[:100], index=index_name)
        vertices[key] = rids_by_entry[entry]
    return vertices


def _find_target(operation: Operation) -> RID | None:
    """Return the id of the existing record that an operation names, if it names one."""
    if operation.HasField("update"):
        return RID(operation.update.cluster, operation.update.position)
    if operation.HasField("delete"):
        return RID(operation.delete.cluster, operation.delete.position)
    if operation.expect.HasField("record"):
        return RID(operation.expect.record.cluster, operation.expect.record.position)
    return None


def _build_unsupported_error(action: str) -> Exception:
    return reasons.invalid_transaction(detail=f"a transaction cannot {action}. Use `Database.write` instead")
