"""A schema statement compiles only what it changes, and the result equals a schema that is compiled from nothing."""

import random
import weakref
from collections import defaultdict
from dataclasses import replace

import pytest

from quiesce.indexing import is_dictionary, is_updated_by_writes, plan_index
from quiesce.limits import PATTERN_BYTES
from quiesce.records.schema import Schema
from quiesce.v1 import databases_pb2 as db
from quiesce_core.schema import compiled_schema, parts
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.security import find_security_classes
from tests.support.nodes.changes import set_change_log
from tests.support.nodes.entries import Replica, alter, create, new_class, new_database, new_index, sort_index, write
from tests.support.nodes.schema_statements import build_first_commands, draw_command
from tests.support.sampling import choose_seeds, examples


@pytest.fixture
def replica(tmp_path):
    replica = Replica(tmp_path)
    replica.apply_ok(new_database(), set_change_log())
    yield replica
    replica.state.close()


def get_schema(replica):
    return replica.state.store.state.databases["people"]


def describe_plan(plan):
    """Replace the members of a plan that can only be compared by identity."""
    prices = {**vars(plan.prices), "_key_field_counts": None}
    readers = {"read_fields": bool(plan.read_fields), "read_unchecked_fields": bool(plan.read_unchecked_fields)}
    constraints = [replace(constraint, pattern=bool(constraint.pattern)) for constraint in plan.constraints]
    return replace(plan, prices=prices, constraints=constraints, **readers)


def describe_compiled(schema):
    return {
        "parts": [list(schema.parts.clusters), list(schema.parts.classes), list(schema.parts.indexes)],
        "header": schema.parts.copy_header(),
        "totals": (schema.size, schema.price, schema.digest),
        "labels": schema.cluster_labels,
        "plans": [describe_plan(schema.get_class_plan(name)) for name in schema.classes],
    }


def describe_lookups(schema):
    return {
        "tables": (schema.classes, schema.subclasses, schema.owners),
        "clusters": [schema.list_cluster_ids(name) for name in schema.classes],
        "digest": schema.value_rules_digest,
    }


def check_against_messages(schema):
    """Compare what is derived from compiled parts with what the messages say."""
    definition = schema.definition
    plain = Schema(definition)
    assert describe_lookups(schema) == describe_lookups(plain)
    assert schema.security == find_security_classes(plain)
    patterns = sum(declared.HasField("regexp") for owner in definition.classes for declared in owner.properties)
    assert schema.size == definition.ByteSize() + patterns * PATTERN_BYTES
    updated = list(filter(is_updated_by_writes, definition.indexes))
    assert schema.building_indexes == [index for index in updated if not index.maintained]
    assert schema.dictionary_prefixes == {
        plan_index(schema.id, index).prefix for index in filter(is_dictionary, updated)
    }


def check_index_entries(replica):
    """Check that each index has entries for exactly the records of its class and subclasses."""
    schema = Schema(get_schema(replica).definition)
    for index in schema.definition.indexes:
        if index.maintained and not is_dictionary(index):
            clusters = schema.list_cluster_ids(index.class_name)
            records = [cluster for cluster in clusters for _ in replica.read_bodies(cluster)]
            assert sorted(cluster for _, cluster, _ in replica.read_index(index.name)) == records


@pytest.mark.parametrize("seed", choose_seeds(examples(15)))
def test_incremental_schema_equals_one_compiled_from_nothing(replica, seed):
    rng = random.Random(seed)
    replica.apply_ok(*build_first_commands())
    for _ in range(150):
        previous = get_schema(replica)
        [outcome] = replica(draw_command(rng, previous.definition))
        assert outcome.failure.reason != "UNEXPECTED_FAULT"
        if previous.building_indexes and rng.random() < 0.3:
            replica.apply_ok(*sort_index(replica.state.store))
        schema = get_schema(replica)
        if schema is not previous:
            assert describe_compiled(schema) == describe_compiled(CompiledSchema(schema.definition))
            check_against_messages(schema)
            check_index_entries(replica)


@pytest.mark.parametrize("difference", [{"id": 2}, {"state": db.DATABASE_STATE_IMPORTING}], ids=["id", "state"])
def test_plans_of_another_database_are_not_reused(replica, difference):
    replica.apply_ok(alter(new_class("A"), add_property("A"), new_index("A", "k")))
    previous = get_schema(replica)
    describe_compiled(previous)
    definition = db.Database.FromString(previous.parts.encoded)
    definition.MergeFrom(db.Database(**difference))
    assert describe_compiled(CompiledSchema(definition, previous)) == describe_compiled(CompiledSchema(definition))


def add_property(class_name):
    declared = db.PropertyDefinition(name="k", type="STRING", not_null=True)
    return db.SchemaChange(create_property=db.CreateProperty(class_name=class_name, property=declared))


def record_compilations(monkeypatch):
    """Return the names of all that is compiled from now on, by kind."""
    names = defaultdict(list)

    def record(module, kind):
        construct = getattr(module, kind)

        def construct_and_record(**fields):
            names[kind].append(fields["name"])
            return construct(**fields)

        monkeypatch.setattr(module, kind, construct_and_record)

    for kind in ("ClusterPart", "ClassPart", "IndexPart"):
        record(parts, kind)
    record(compiled_schema, "ClassPlan")
    return names


@pytest.mark.parametrize(
    ("change", "compiled"),
    [
        (new_class("New"), {"ClusterPart": ["new"], "ClassPart": ["New"], "ClassPlan": ["New"]}),
        (add_property("Child"), {"ClassPart": ["Child"], "ClassPlan": ["Child"]}),
        (add_property("Parent"), {"ClassPart": ["Parent"], "ClassPlan": ["Child", "Parent"]}),
        (new_index("Parent", "k"), {"IndexPart": ["Parent.k"], "ClassPlan": ["Child", "Parent"]}),
        (db.SchemaChange(drop_index="Other.n"), {"ClassPlan": ["Other"]}),
        (db.SchemaChange(drop_class="Child"), {}),
        (db.SchemaChange(preserve=db.PreserveSection(section="note", json=b"1")), {}),
    ],
    ids=["class", "property", "inherited property", "index", "drop index", "drop class", "database"],
)
def test_statement_compiles_only_what_it_changes(replica, monkeypatch, change, compiled):
    def write_to_all_classes():
        names = sorted(get_schema(replica).declared_class_names - {"E"})
        replica.apply_ok(write(*(create(name, k=f"{name} {len(replica.log)}") for name in names)))

    classes = [new_class("Parent"), new_class("Child", super_classes=["Parent"]), new_class("Other")]
    replica.apply_ok(alter(*classes, new_index("Other", "n", kind="NOTUNIQUE")))
    write_to_all_classes()

    names = record_compilations(monkeypatch)
    replica.apply_ok(alter(change))
    write_to_all_classes()
    assert names == compiled


def test_schema_does_not_keep_its_predecessor_alive(replica):
    replica.apply_ok(alter(new_class("A")), write(create("A")))
    predecessor = weakref.ref(get_schema(replica))
    replica.apply_ok(alter(new_class("B")))
    assert predecessor() is None
