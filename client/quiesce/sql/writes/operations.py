"""Converts record operations (create, update, delete, expect) in a transaction to the same staged writes as SQL.

Each expected version is checked twice. It is first compared with the transaction's view, so that a request that can
never succeed fails immediately. The commit checks it again, and a failure there means a concurrent modification.
"""

from collections import defaultdict
from collections.abc import Sequence

from quiesce import indexing
from quiesce.date_keys import list_exact_twins
from quiesce.errors import (
    InvalidRequest,
    InvalidTransaction,
    NotAnEdgeClass,
    StaleVersion,
    UnknownRecord,
    UnknownVertexKey,
)
from quiesce.records import RID, Document, RecordKind, decode_document, encode_document
from quiesce.records.temporary_ids import allocate_temporary_id, replace_temporary_ids
from quiesce.sql.database_access import DatabaseView
from quiesce.sql.record_writes import RecordWrite
from quiesce.sql.writes.graph import is_edge, is_vertex
from quiesce.sql.writes.staging import compute_index_keys, decode_exact_json
from quiesce.v1.records_pb2 import Create, Operation, VertexKey

# The number of keys in each lookup request.
_LOOKUP_KEYS = 200


class OperationPlan:
    """The writes and expectations that a list of operations adds to a transaction.

    Attributes:
        writes: the changes to stage, except for *keyed edges*, which identify a vertex by a unique index key.
        expectations: the operations that the commit must send unchanged.
        results: the id and the current version of each operation's record.

    Raises:
        UnknownRecord, StaleVersion, UnknownClass: an operation conflicts with the state of the view.
        InvalidTransaction: an operation is not allowed in a transaction.
    """

    def __init__(self, view: DatabaseView, operations: Sequence[Operation]) -> None:
        """Translate record API operations into writes that a transaction can stage.

        The target records are read from `view` together, and each operation is validated against them. `results`
        receives each operation's record id and current version. `expectations` receives the preconditions, which the
        commit sends unchanged.
        """
        self.writes: list[RecordWrite] = []
        self.expectations: list[Operation] = []
        self.results: list[tuple[RID, int]] = []
        self._schema = view.schema
        self._deleted: set[RID] = set()
        # Maps the temporary ids that the caller chose to the transaction's own temporary ids.
        self._new_ids: dict[str, RID] = {}
        # New edges, each with the index keys of its vertices by direction.
        self._keyed_edges: list[tuple[RecordWrite, dict[str, VertexKey]]] = []

        # The target records as read: their versions, which ones are blobs, and the fields of vertices and edges.
        self._versions: dict[RID, int] = {}
        self._blobs: set[RID] = set()
        self._graph_fields: dict[RID, Document] = {}
        targets = [_find_target(operation) for operation in operations]
        for record in view.get([rid for rid in targets if rid is not None]):
            self._versions[record.rid] = record.version
            if record.kind is RecordKind.BLOB:
                self._blobs.add(record.rid)
            elif is_vertex(record.rid, view.schema) or is_edge(record.rid, view.schema):
                self._graph_fields[record.rid] = record.document()

        for operation, rid in zip(operations, targets, strict=True):
            self.results.append(self._add_operation(operation, rid))

        # Translate the temporary ids last, because a record may link to one that a later operation creates.
        self.writes = [
            write._replace(body=replace_temporary_ids(write.body, self._new_ids)) if write.body else write
            for write in self.writes
        ]

    def resolve_keyed_edges(self, view: DatabaseView) -> list[RecordWrite]:
        """Look up the vertices of the keyed edges, and return their writes. Raises UnknownVertexKey, UnknownIndex."""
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
        """Add the write for a new record, and return its temporary id.

        An edge that identifies a vertex by an index key is held back until `resolve_keyed_edges` looks that key up.
        """
        if RecordKind(create.kind) is RecordKind.BLOB or create.HasField("position"):
            raise _build_unsupported_error("create a blob, or a record at a given position")
        if create.HasField("cluster"):
            cluster_id = self._schema.get_cluster(create.cluster).id
        else:
            definition = self._schema.get_class(create.class_name)
            if not definition.HasField("default_cluster_id"):
                raise InvalidRequest(detail=f"class `{definition.name}` is abstract and cannot contain records")
            cluster_id = definition.default_cluster_id

        rid = allocate_temporary_id(cluster_id)
        if create.temporary_id in self._new_ids:
            raise InvalidRequest(detail=f"two new records have the temporary id {create.temporary_id}")
        if create.temporary_id:
            self._new_ids[create.temporary_id] = rid

        write = RecordWrite(rid, 0, create.body, unsafe=create.unsafe)
        keys = {direction: key for direction, key in (("out", create.out_key), ("in", create.in_key)) if key.index_name}
        if (keys or create.is_edge) and not is_edge(rid, self._schema):
            raise NotAnEdgeClass(class_name=create.class_name)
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
    """Look up keys in a unique index, and map each to its record id. Each key is a JSON array of field values.

    Raises:
        InvalidRequest: the index is not unique, or a key does not match its fields.
        UnknownVertexKey: no record has one of the keys.
    """
    definition = view.schema.get_index(index_name)
    if not definition.type.upper().startswith("UNIQUE"):
        raise InvalidRequest(detail=f"index `{index_name}` is not unique, so its keys cannot identify vertices")
    # The entries are only compared with each other, so the database id in their prefix (0) does not matter.
    index = indexing.plan_index(0, definition)
    values = [decode_exact_json(key) for key in keys]
    if any(len(key_values) != len(index.fields) for key_values in values):
        raise InvalidRequest(detail=f"a key for index `{index_name}` must have one value for each indexed field")
    try:
        entries = [index.prefix + indexing.encode_key(index.fields, key_values) for key_values in values]
    except indexing.InvalidKeyValue as error:
        raise InvalidRequest(detail=f"invalid key for index `{index_name}`: {error}") from None

    # A lookup does not report which key each record matched, so recompute the records' index entries.
    rids_by_entry: dict[bytes, RID] = {}
    for start in range(0, len(values), _LOOKUP_KEYS):
        records = view.look_up(index_name, values[start : start + _LOOKUP_KEYS])
        for record in records or ():
            for entry in compute_index_keys(record.body, index):
                rids_by_entry[entry] = record.rid

    vertices = {}
    for key, entry in zip(keys, entries, strict=True):
        twins = list_exact_twins(index, entry, view.schema)
        stored_entries = [twin for twin in (entry, *twins) if twin in rids_by_entry]
        if not stored_entries:
            raise UnknownVertexKey(key=key.decode()[:100], index=index_name)
        vertices[key] = rids_by_entry[stored_entries[0]]
    return vertices


def _find_target(operation: Operation) -> RID | None:
    """Return the id of the existing record that an operation refers to, if any."""
    if operation.HasField("update"):
        return RID(operation.update.cluster, operation.update.position)
    if operation.HasField("delete"):
        return RID(operation.delete.cluster, operation.delete.position)
    if operation.expect.HasField("record"):
        return RID(operation.expect.record.cluster, operation.expect.record.position)
    return None


def _build_unsupported_error(action: str) -> Exception:
    return InvalidTransaction(detail=f"a transaction cannot {action}. Use `Database.write` instead")
