"""The checks of a request before it is executed."""

from typing import Any
from unittest import mock

import pytest

from quiesce.errors import BatchTooLarge, InvalidRequest, RecordTooLarge
from quiesce.internal.v1 import peer_pb2
from quiesce.limits import BATCH_BYTES, BATCH_OPERATIONS, GET_IDS, INDEX_BUILD_BATCH_RECORDS, RECORD_BYTES
from quiesce.v1 import databases_pb2 as db
from quiesce.v1 import records_pb2
from quiesce_core.schema.changes import build_new_database, change_schema
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.server.shares import AdmissionController
from quiesce_node.api.databases import DatabasesService
from quiesce_node.api.records import validate_scan_request
from quiesce_node.api.validation import (
    needs_stepwise_index_build,
    only_frees_space,
    validate_alter_request,
    validate_and_encode_write,
    validate_get_request,
    validate_lookup_request,
)
from tests.support.nodes.entries import alter, create, new_class, new_index

BLOB = records_pb2.RECORD_KIND_BLOB


def create_blob(size=1, **more):
    return records_pb2.Operation(create=records_pb2.Create(**{"cluster": 3, "kind": BLOB, "body": bytes(size), **more}))


def write(*operations, **more):
    return records_pb2.WriteRequest(database="d", operations=operations, **more)


def fill_blobs(*sizes):
    bodies = [b"x" * size for size in sizes]
    return records_pb2.Operation(
        fill=records_pb2.Fill(kind=BLOB, positions=range(len(bodies)), versions=[1] * len(bodies), bodies=bodies)
    )


def test_write_within_limits_is_accepted():
    validate_and_encode_write(write(fill_blobs(RECORD_BYTES, BATCH_BYTES - RECORD_BYTES)))
    validate_and_encode_write(write(fill_blobs(*[1] * (BATCH_OPERATIONS - 1)), create_blob()))
    validate_and_encode_write(write(create_blob(RECORD_BYTES), create_blob(BATCH_BYTES - RECORD_BYTES)))
    validate_and_encode_write(write(*[create_blob()] * BATCH_OPERATIONS))
    validate_and_encode_write(write(create_blob(), session_id=5, sequence=1))
    validate_and_encode_write(write(session_id=5, sequence=1))


@pytest.mark.parametrize(
    ("request_", "error"),
    [
        (write(create_blob(RECORD_BYTES + 1)), RecordTooLarge),
        (write(create_blob(RECORD_BYTES), create_blob(RECORD_BYTES), create_blob(1)), BatchTooLarge),
        (write(*[create_blob()] * (BATCH_OPERATIONS + 1)), BatchTooLarge),
        (write(fill_blobs(1, RECORD_BYTES + 1)), RecordTooLarge),
        (write(fill_blobs(RECORD_BYTES, RECORD_BYTES), fill_blobs(1)), BatchTooLarge),
        (write(fill_blobs(*[1] * BATCH_OPERATIONS), create_blob()), BatchTooLarge),
        (write(create("A"), create("A", text="x" * RECORD_BYTES)), RecordTooLarge),
        (write(*[create("A", text="x" * (RECORD_BYTES - 50))] * 2, create("A", text="x" * 99)), BatchTooLarge),
        (write(*[create("A")] * (BATCH_OPERATIONS + 1)), BatchTooLarge),
        (write(create("A"), create("")), InvalidRequest),
        (write(), InvalidRequest),
        (write(records_pb2.Operation()), InvalidRequest),
        (write(create_blob(kind=0)), InvalidRequest),
        (write(records_pb2.Operation(create=records_pb2.Create(kind=BLOB))), InvalidRequest),
        (write(create_blob(class_name="")), InvalidRequest),
        (write(create_blob(cluster=40_000)), InvalidRequest),
        (write(create_blob(position=1 << 63)), InvalidRequest),
        (write(records_pb2.Operation(delete=records_pb2.Delete(cluster=40_000))), InvalidRequest),
        (write(create_blob(), session_id=5), InvalidRequest),
        (write(create_blob(), session_id=5, sequence=2, acknowledged_through=2), InvalidRequest),
        (records_pb2.WriteRequest(operations=[create_blob()]), InvalidRequest),
    ],
)
def test_write_beyond_limits_is_refused(request_, error):
    with pytest.raises(error):
        validate_and_encode_write(request_)


def test_reads_beyond_limits_are_refused():
    with pytest.raises(BatchTooLarge):
        validate_get_request(records_pb2.GetRequest(database="d", ids=[records_pb2.RecordId()] * (GET_IDS + 1)))
    with pytest.raises(BatchTooLarge):
        validate_lookup_request(records_pb2.LookupRequest(database="d", index_name="i", keys=[b"[1]"] * (GET_IDS + 1)))
    with pytest.raises(InvalidRequest, match="index"):
        validate_lookup_request(records_pb2.LookupRequest(database="d"))
    with pytest.raises(InvalidRequest, match="must select"):
        validate_scan_request(records_pb2.ScanRequest(database="d"))
    with pytest.raises(InvalidRequest, match="database"):
        validate_scan_request(records_pb2.ScanRequest(whole_database=True))


ITEMS = db.IndexField.BY_ITEM


def make_schema(count: int, **field: Any) -> CompiledSchema:
    """Return a schema with class A in cluster 6, and that many indexes on its field k."""
    indexes = [
        db.SchemaChange(
            create_index=db.IndexDefinition(
                name=f"i{n}", type="NOTUNIQUE", class_name="A", fields=[db.IndexField(name="k", **field)]
            )
        )
        for n in range(count)
    ]
    empty = build_new_database("people", 1, importing=False).message
    changes = alter(new_class("A", cluster_ids=[]), *indexes).alter_schema.changes
    return CompiledSchema(change_schema(empty, changes, next_cluster=6, next_index=1).message)


class FakeView:
    """A view of a store in which class A has many records."""

    def __init__(self, records: int) -> None:
        self._schema = make_schema(0)
        self._database = db.Database()
        self._database.CopyFrom(self._schema.definition)
        for cluster in self._database.clusters:
            cluster.records = records if cluster.id == 6 else 0

    def get_schema(self, _: str) -> CompiledSchema:
        return self._schema

    def get_database(self, _: str) -> db.Database:
        return self._database

    def __enter__(self) -> FakeView:
        return self

    def __exit__(self, *_: object) -> None:
        pass


def test_indexes_over_many_records_are_built_in_steps() -> None:
    view: Any = FakeView(INDEX_BUILD_BATCH_RECORDS // 2 + 1)

    def in_steps(*changes: db.SchemaChange) -> bool:
        return needs_stepwise_index_build(db.AlterSchemaRequest(database="people", changes=changes), view)

    one = new_index("A", "k")
    other = new_index("a", "l")
    assert in_steps(one, other)
    assert not in_steps(one)
    assert not in_steps(one, new_index("V", "k"), new_index("NewClass", "k"))
    # A merge puts its records and their indexes into service together.
    assert not in_steps(db.SchemaChange(publish_cluster="a"), one, other)


class FakeContext:
    def time_remaining(self) -> float:
        return 1.0


class FakeLeader:
    """The calls, reads and proposals of a node that leads."""

    def __init__(self, schema: CompiledSchema, records: int = 0) -> None:
        self._schema = schema
        self._records = records
        self.proposed: dict[str, Any] = {}
        self.create_pool = AdmissionController("").create_pool

    def admit_change(self, *_: object) -> float:
        return 1.0

    def check_accepts_writes(self) -> None:
        pass

    async def open_view(self, *_: object) -> FakeView:
        return FakeView(self._records)

    async def propose(self, *, timeout_s: float, **command: Any) -> peer_pb2.Outcome:
        self.proposed |= command
        return peer_pb2.Outcome()


@pytest.mark.parametrize(
    ("records", "in_steps"), [(INDEX_BUILD_BATCH_RECORDS, False), (INDEX_BUILD_BATCH_RECORDS + 1, True)]
)
async def test_only_a_large_index_is_built_in_steps(records: int, in_steps: bool) -> None:
    leader: Any = FakeLeader(make_schema(0), records=records)
    request = db.AlterSchemaRequest(database="people", changes=[new_index("A", "k")])
    await DatabasesService(leader, leader, leader, mock.MagicMock()).AlterSchema(request, FakeContext())
    expected = {"alter_schema": request, "builds_indexes_in_steps": in_steps, "frees_space": False}
    assert leader.proposed == expected | {"zone_names": ["UTC"]}


@pytest.mark.parametrize(
    ("change", "frees_space"),
    [
        ({"drop_class": "Indexed"}, True),
        ({"drop_class": "child"}, False),
        ({"drop_class": "Unknown"}, True),
        ({"drop_cluster": "Plain"}, True),
        ({"drop_cluster": "Child"}, False),
        ({"drop_cluster": "indexed"}, False),
        ({"drop_index": "Indexed.k"}, True),
        ({"discard_cluster": "hidden"}, True),
        ({"create_cluster": {"name": "new"}}, False),
    ],
)
def test_full_disk_accepts_drops_that_write_no_index_entries(change: dict[str, Any], frees_space: bool) -> None:
    classes = [new_class("Plain"), new_class("Indexed"), new_class("Child", super_classes=["Indexed"])]
    changes = [*classes, new_index("Indexed", "k")]
    database = change_schema(make_schema(0).definition, changes, next_cluster=20, next_index=20).message
    request = db.AlterSchemaRequest(changes=[db.SchemaChange(drop_index="other"), db.SchemaChange(**change)])
    assert only_frees_space(request, CompiledSchema(database)) is frees_space


async def test_drop_of_a_class_may_use_the_reserve() -> None:
    leader: Any = FakeLeader(make_schema(0))
    request = db.AlterSchemaRequest(database="people", changes=[db.SchemaChange(drop_class="A")])
    await DatabasesService(leader, leader, leader, mock.MagicMock()).AlterSchema(request, FakeContext())
    assert leader.proposed["frees_space"]


@pytest.mark.parametrize(
    "change",
    [
        {"preserve": {"section": "other", "json": b'"\xff"'}},
        {"preserve": {"section": "other", "json": b"[" * 100_000}},
        {"preserve": {"section": "schema", "json": b"[]"}},
        {"preserve": {"section": "flatRecords", "json": b"[1]"}},
        {"create_index": {"name": "A.k", "metadata": b"{"}},
    ],
)
def test_json_that_would_spoil_exports_is_refused(change: dict[str, object]) -> None:
    with pytest.raises(InvalidRequest, match="not valid JSON for an export"):
        validate_alter_request(db.AlterSchemaRequest(database="d", changes=[change]))


def test_temporary_id_must_not_be_a_record_id() -> None:
    operation = create("A")
    operation.create.temporary_id = "#6:0"
    with pytest.raises(InvalidRequest, match="not a temporary id"):
        validate_and_encode_write(records_pb2.WriteRequest(database="d", operations=[operation]))


@pytest.mark.parametrize("kind", ["update", "put", "delete", "unlink"])
def test_operation_counts_once_towards_the_limit_of_a_batch(kind: str) -> None:
    operation = records_pb2.Operation(**{kind: {"cluster": 4}})
    assert validate_and_encode_write(write(*[operation] * BATCH_OPERATIONS))
