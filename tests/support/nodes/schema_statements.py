"""Seeded random schema statements and writes, over so few names that they meet each other's effects."""

import random

from quiesce.internal.v1.peer_pb2 import Command
from quiesce.v1 import databases_pb2 as db
from tests.support.nodes.entries import alter, create, new_class, new_index, write

_CLASSES = ["A", "B", "C", "D", "Straße", "a", "OUser"]
_FIELDS = ["k", "n"]
_CLUSTERS = ["a", "b", "x", "y", "orole", "internal"]


def build_first_commands() -> list[Command]:
    """Return commands that create a hierarchy with indexes and records, which later statements move between indexes."""
    classes = [new_class("A"), new_class("B", super_classes=["A"]), new_class("C", super_classes=["B"]), new_class("D")]
    indexes = [new_index(name, "n", kind="NOTUNIQUE") for name in "ABD"]
    return [alter(*classes, *indexes), write(*(create(name, k=name.lower(), n="x") for name in "ABCD"))]


def draw_command(rng: random.Random, definition: db.Database) -> Command:
    """Return a write or a schema statement for a database with this definition. Many of them are invalid."""
    if rng.random() < 0.2:
        return write(create(_draw_class(rng, definition), k=rng.choice("abcdef"), n=rng.choice("xyz")))
    statement = alter(*(_draw_change(rng, definition) for _ in range(rng.choice([1, 1, 1, 2, 3]))))
    statement.builds_indexes_in_steps = rng.random() < 0.2
    statement.closes_security = rng.random() < 0.3
    return statement


def _draw_class(rng: random.Random, definition: db.Database) -> str:
    return rng.choice([existing.name for existing in definition.classes] * 3 + _CLASSES)


def _draw_property(rng: random.Random) -> db.PropertyDefinition:
    return db.PropertyDefinition(
        name=rng.choice(_FIELDS),
        type=rng.choice(["STRING", "STRING", "ANY"]),
        mandatory=rng.random() < 0.3,
        collate=rng.choice(["", "", "ci"]),
        regexp=rng.choice([None, None, "[a-e]", "[a-z]+"]),
        default_value=rng.choice([None, "é"]),
    )


def _draw_change(rng: random.Random, definition: db.Database) -> db.SchemaChange:
    name = _draw_class(rng, definition)
    field = rng.choice(_FIELDS)
    cluster = rng.choice(_CLUSTERS)
    parents = [rng.choice([str, str.lower])(_draw_class(rng, definition)) for _ in range(rng.choice([0, 1, 1, 2]))]
    cluster_ids = next((existing.cluster_ids[:] for existing in definition.classes if existing.name == name), [])
    altered = db.ClassDefinition(name=name, super_classes=parents, cluster_ids=cluster_ids[rng.choice([0, 0, 1]) :])
    created = new_class(rng.choice(_CLASSES), super_classes=parents, abstract=rng.random() < 0.1)
    time_zone = db.PreserveSection(section="timeZone", json=rng.choice([b"", b'"UTC"']))
    return rng.choice(
        [
            created,
            created,
            created,
            db.SchemaChange(alter_class=db.AlterClass(definition=altered)),
            db.SchemaChange(alter_class=db.AlterClass(definition=altered)),
            db.SchemaChange(drop_class=name, unsafe=rng.random() < 0.5),
            db.SchemaChange(create_property=db.CreateProperty(class_name=name, property=_draw_property(rng))),
            db.SchemaChange(alter_property=db.AlterProperty(class_name=name, property=_draw_property(rng))),
            db.SchemaChange(drop_property=db.DropProperty(class_name=name, name=field)),
            new_index(name, field, kind=rng.choice(["UNIQUE", "NOTUNIQUE", "DICTIONARY"])),
            new_index(name, field, kind="NOTUNIQUE"),
            db.SchemaChange(drop_index=f"{name}.{field}"),
            db.SchemaChange(create_cluster=db.RecordCluster(name=cluster, importing=rng.random() < 0.3)),
            db.SchemaChange(add_cluster=db.AddRecordCluster(class_name=name, cluster=cluster)),
            db.SchemaChange(alter_cluster=db.AlterRecordCluster(name=cluster, new_name=rng.choice(_CLUSTERS))),
            db.SchemaChange(**{rng.choice(["drop_cluster", "publish_cluster", "discard_cluster"]): cluster}),
            db.SchemaChange(preserve=time_zone),
        ]
    )
