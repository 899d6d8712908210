"""Databases and faults for the tests of imports and exports."""

from collections.abc import Sequence
from typing import Any
from unittest import mock

from quiesce.internal.v1.peer_pb2 import Command
from quiesce.records import RID, Document, LinkBag, encode_document
from quiesce.v1.databases_pb2 import (
    ClassDefinition,
    Database,
    DatabaseState,
    IndexDefinition,
    IndexField,
    PropertyDefinition,
    RecordCluster,
)
from quiesce.v1.records_pb2 import Record, RecordKind
from quiesce_core.schema.compiled_schema import CompiledSchema
from tests.support.cluster import InProcessCluster
from tests.support.nodes import entries

IMPORTING = DatabaseState.DATABASE_STATE_IMPORTING
ONLINE = DatabaseState.DATABASE_STATE_ONLINE


NAMES = ("internal", "index", "manindex", "default", "v", "e", "animal", "dog", "city", "notes")
V = 4
DOG = 7
CITY = 8
NOTES = 9


def make_record(cluster: int, position: int, document: Document) -> Record:
    body = encode_document(document)
    return Record(
        cluster=cluster, position=position, version=position + 1, kind=RecordKind.RECORD_KIND_DOCUMENT, body=body
    )


def add_sample_database(cluster: InProcessCluster, name: str = "own") -> None:
    """Add it to a cluster; Dog extends Animal, and links to City."""
    every_link = Document(
        {
            "@class": "V",
            "one": RID(V, 1),
            "many": [RID(V, 0), RID(DOG, 1)],
            "unordered": {RID(V, 0)},
            "bag": LinkBag([RID(V, 0), RID(V, 0)]),
            "by": {"x": RID(V, 0)},
            "inside": Document(deep=[RID(V, 1), 5, "#4:1"], text="#4:1"),
            "nested": [{"k": RID(V, 1), "n": 1}],
            "declared": "#4:1",
            "text": "#4:1 is no link",
        }
    )
    records = [
        make_record(V, 0, every_link),
        make_record(V, 1, Document({"@class": "V", "name": "two"})),
        make_record(DOG, 1, Document({"@class": "Dog", "name": "Rex", "home": RID(CITY, 2)})),
        make_record(CITY, 2, Document({"@class": "City", "name": "Rome"})),
        make_record(NOTES, 0, Document(text="no class")),
    ]
    definition = Database(name=name, clusters=[RecordCluster(id=at, name=one) for at, one in enumerate(NAMES)])
    home = PropertyDefinition(name="home", type="LINK", linked_class="City")
    text = PropertyDefinition(name="name", type="STRING")
    definition.classes.extend(
        [
            ClassDefinition(name="V", cluster_ids=[4], default_cluster_id=4),
            ClassDefinition(name="E", cluster_ids=[5], default_cluster_id=5),
            ClassDefinition(name="Animal", cluster_ids=[6], default_cluster_id=6, properties=[text]),
            ClassDefinition(
                name="Dog", super_classes=["Animal"], cluster_ids=[7], default_cluster_id=7, properties=[home]
            ),
            ClassDefinition(name="City", cluster_ids=[8], default_cluster_id=8),
        ]
    )
    for number, class_name in enumerate(("Animal", "V"), 1):
        field = IndexField(name="name", key_type="STRING", by=IndexField.BY_VALUE, collate="default")
        definition.indexes.append(
            IndexDefinition(
                id=number, name=f"{class_name}.name", type="NOTUNIQUE", class_name=class_name, maintained=True,
                fields=[field], algorithm="CELL_BTREE",
            )
        )  # fmt: skip
    cluster.load_database(definition, records)


def add_database(
    cluster: InProcessCluster, name: str, records: Sequence[Record], clusters: Sequence[RecordCluster], **fields: Any
) -> None:
    """Records may also be in the record clusters of OrientDB's engine. Nodes refuse that, but exports expect it."""
    with mock.patch.object(CompiledSchema, "check_cluster_exportable"):
        cluster.load_database(Database(name=name, clusters=clusters, **fields), records)


def capture_database(cluster: InProcessCluster, name: str) -> tuple[Database, dict[tuple[int, int], bytes]]:
    """Return what a failed import must leave unchanged."""
    definition, records, _ = cluster.databases[name]
    definition.ClearField("changed_at")
    return definition, {rid: record.SerializeToString() for rid, record in records.items()}


def lose_last_record_of_each_batch(command: Command) -> None:
    for fill in (operation.fill for operation in command.write.operations):
        del fill.positions[-1], fill.versions[-1], fill.bodies[-1]


def allocate_record_cluster(cluster: InProcessCluster, name: str) -> int:
    """Return the id that the record cluster of a new class gets."""
    database = cluster.apply(entries.alter(entries.new_class("New"), database=name)).database
    return max(record_cluster.id for record_cluster in database.clusters)
