"""The database of the simulated clients."""

import json
from collections.abc import Iterator
from typing import NamedTuple

from quiesce.v1 import databases_pb2 as db
from quiesce.v1.records_pb2 import Create, Delete, Operation, RecordKind, Update

DATABASE = "bank"
# The name of an index that the clients create and drop while they write.
LATE = "Named.late"
# The initial balance of each account.
BALANCE = 100


class Clusters(NamedTuple):
    """The record clusters of the classes."""

    register: int
    account: int
    named: int

    @classmethod
    def of(cls, database: db.Database) -> Clusters:
        """Return the record cluster of each class, or -1 if the class does not exist yet."""
        found = {definition.name: definition.default_cluster_id for definition in database.classes}
        return cls(found.get("Register", -1), found.get("Account", -1), found.get("Named", -1))


def INDEXED(database: db.Database) -> Iterator[tuple[int, str, str]]:  # noqa: N802
    """Yield the record cluster, name and field of each index that can be used."""
    for index in database.indexes:
        if index.maintained:
            yield Clusters.of(database).named, index.name, index.fields[0].name


def late_index(field: str, kind: str) -> db.AlterSchemaRequest:
    """Return the request for an index over existing records."""
    index = _index(field, kind)
    index.create_index.name = LATE
    return db.AlterSchemaRequest(database=DATABASE, changes=[index])


def changes() -> list[db.SchemaChange]:
    """Return the changes that create the schema."""
    names = ("Register", "Account", "Named")
    classes = [db.SchemaChange(create_class=db.ClassDefinition(name=name)) for name in names]
    return [
        *classes,
        _index("name", "UNIQUE"),
        _index("colour", "NOTUNIQUE"),
    ]


def _index(field: str, kind: str) -> db.SchemaChange:
    fields = [db.IndexField(name=field, key_type="STRING")]
    definition = db.IndexDefinition(name=f"Named.{field}", type=kind, class_name="Named", fields=fields)
    return db.SchemaChange(create_index=definition)


def body(class_name: str, **fields: object) -> bytes:
    """Return the body of a record."""
    return json.dumps({"@class": class_name, **fields}).encode()


def create(class_name: str, **fields: object) -> Operation:
    """Return an operation that creates a record."""
    record = Create(class_name=class_name, kind=RecordKind.RECORD_KIND_DOCUMENT, body=body(class_name, **fields))
    return Operation(create=record)


def update(rid: tuple[int, int], version: int | None, class_name: str, **fields: object) -> Operation:
    """Return an operation that updates a record."""
    changed = Update(cluster=rid[0], position=rid[1], expected_version=version, body=body(class_name, **fields))
    return Operation(update=changed)


def delete(rid: tuple[int, int], version: int | None) -> Operation:
    """Return an operation that deletes a record."""
    return Operation(delete=Delete(cluster=rid[0], position=rid[1], expected_version=version))
