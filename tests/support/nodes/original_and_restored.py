"""Generates commands for a replica and its restored copy, which must behave alike."""

import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from hypothesis import HealthCheck, Phase, event, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from quiesce.internal.v1.peer_pb2 import Command, Outcome
from quiesce.v1 import databases_pb2 as db
from quiesce_core.repository import open_repository
from quiesce_core.schema.system import SYSTEM
from quiesce_core.snapshot.pages import DATABASE_PAGE
from quiesce_node.store import keys
from quiesce_node.store.engine import INDEXES, META, RECORDS
from tests.support.nodes import entries
from tests.support.nodes.entries import Replica, alter, body, command, new_class, write
from tests.support.nodes.restored import back_up, new_replica, restore_replica
from tests.support.sampling import EXHAUSTIVE

# Few names and values, so that the commands meet each other's effects.
DATABASES = st.sampled_from(["people"] * 5 + ["other"])
CLASSES = st.sampled_from(["A", "B", "C"])
FIELDS = st.sampled_from(["k", "k", "tags"])
CLUSTER_IDS = st.sampled_from([0, 6, 7, 8, 9, 12])
KEYS = st.sampled_from(["a", "b", "A", "c", None])
DOCUMENTS = st.fixed_dictionaries({"k": KEYS}, optional={"tags": st.lists(st.sampled_from("ab"), max_size=2)})
INDEX_TYPES = st.sampled_from(["DICTIONARY", "DICTIONARY", "DICTIONARY_HASH_INDEX", "UNIQUE", "NOTUNIQUE"])
# Selects one of the things that exist when the rule runs.
CHOICES = st.integers(0, 30)


def new_index(class_name: str, field: str, kind: str, collate: str = "") -> db.SchemaChange:
    by = db.IndexField.BY_ITEM if field == "tags" else db.IndexField.BY_VALUE
    fields = [db.IndexField(name=field, key_type="STRING", by=by, collate=collate)]
    return entries.new_index(class_name, field, kind=kind, fields=fields)


def change(**kind: st.SearchStrategy[Any]) -> st.SearchStrategy[db.SchemaChange]:
    return st.builds(db.SchemaChange, **kind)


CLUSTER_NAMES = st.sampled_from(["a", "b", "c", "x", "y"])
NEW_INDEXES = st.builds(new_index, CLASSES, FIELDS, INDEX_TYPES, st.sampled_from(["", "ci"]))
SCHEMA_CHANGES = st.one_of(
    st.builds(new_class, CLASSES, super_classes=st.lists(CLASSES, max_size=1), oversize=st.floats(width=32)),
    change(drop_class=CLASSES),
    change(create_cluster=st.builds(db.RecordCluster, name=CLUSTER_NAMES, id=CLUSTER_IDS)),
    change(drop_cluster=CLUSTER_NAMES),
    change(add_cluster=st.builds(db.AddRecordCluster, class_name=CLASSES, cluster=CLUSTER_NAMES)),
    change(alter_cluster=st.builds(db.AlterRecordCluster, name=CLUSTER_NAMES, new_name=CLUSTER_NAMES)),
    change(reserve_ids=st.builds(db.ReserveIds, cluster=CLUSTER_IDS, next_position=st.sampled_from([0, 3, 2000]))),
    NEW_INDEXES,
    change(drop_index=st.builds("{}.{}".format, CLASSES, FIELDS)),
    change(publish_cluster=CLUSTER_NAMES),
    change(discard_cluster=CLUSTER_NAMES),
    change(preserve=st.builds(db.PreserveSection, section=st.text(max_size=2), json=st.binary(max_size=2))),
    change(
        create_property=st.builds(
            db.CreateProperty,
            class_name=CLASSES,
            property=st.builds(db.PropertyDefinition, name=FIELDS, type=st.just("ANY"), not_null=st.booleans()),
        )
    ),
)


def without_log_index(database: db.Database) -> db.Database:
    database.ClearField("changed_at")
    # A restored cluster checks its `ci` indexes when its level rises. They stay in use.
    for definition in database.classes:
        # NaN has many encodings, and equals none of them.
        definition.custom_fields["oversize"] = repr(definition.oversize)
        definition.ClearField("oversize")
    for index in database.indexes:
        if index.build.on_primary:
            index.build.on_primary = False
    return database


def normalize_outcome(outcome: Outcome) -> Outcome:
    """Return an outcome without log indexes, which a restore changes on purpose."""
    if outcome.HasField("database"):
        without_log_index(outcome.database)
    if outcome.HasField("write"):
        outcome.write.ClearField("index")
    return outcome


def stored_state(replica: Replica) -> dict[str, object]:
    """Return what reads can see, and the counters from which new ids come."""
    store = replica.state.store
    with store.open_view() as view:
        databases = [without_log_index(database) for database in view.list_databases() if database.name != SYSTEM]
    scan = store.engine.scan
    return {
        "databases": databases,
        "records": list(scan(RECORDS, b"", keys.get_prefix_end(b""))),
        "indexes": list(scan(INDEXES, b"", keys.get_prefix_end(b""))),
        "allocation": [store.engine.get(META, keys.allocation_key(database.id)) for database in databases],
        "positions": [
            row for database in databases for row in scan(META, *keys.get_counters_range(database.id)) if any(row[1])
        ],
        "next database": store.state.next_database,
    }


class OriginalAndRestored(RuleBasedStateMachine):
    """Gives each command to a store, and to the store that was last restored from it."""

    def __init__(self) -> None:
        super().__init__()
        self.directory = Path(tempfile.mkdtemp(prefix="restored-"))
        self.repository = open_repository(self.directory / "repository", create=True)
        self.original = new_replica(self.directory / "original")
        self.restored: Replica | None = None
        self.snapshots = 0
        self.commands_since_snapshot = 0

    def teardown(self) -> None:
        try:
            self.compare()
            # So every history ends with a restore, and with commands that take new ids.
            self.back_up_and_restore()
            self.apply(entries.new_database("last"), alter(new_class("Last"), new_index("Last", "k", "UNIQUE")))
            self.compare()
        finally:
            for replica in filter(None, (self.original, self.restored)):
                replica.state.close()
            shutil.rmtree(self.directory)

    def apply(self, *commands: Command) -> None:
        self.commands_since_snapshot += 1
        outcomes = list(map(normalize_outcome, self.original(*commands)))
        assert "UNEXPECTED_FAULT" not in [outcome.failure.reason for outcome in outcomes]
        if self.restored is not None:
            assert list(map(normalize_outcome, self.restored(*commands))) == outcomes

    def compare(self) -> None:
        if self.restored is not None:
            assert stored_state(self.restored) == stored_state(self.original)

    def definition(self, name: str) -> db.Database:
        schema = self.original.state.store.state.databases.get(name)
        return db.Database() if schema is None else schema.definition

    def change_record(self, name: str, choice: int, operation: Callable[[int, int, str | None], Any]) -> None:
        definition = self.definition(name)
        rows = list(self.original.state.store.engine.scan(RECORDS, *keys.get_database_range(definition.id)))
        if rows:
            _, cluster, position = keys.RECORD.unpack(rows[choice % len(rows)][0])
            owner = next((owner.name for owner in definition.classes if cluster in owner.cluster_ids), None)
            self.apply(write(operation(cluster, position, owner), database=name))

    @initialize(
        index=st.builds(new_index, st.just("A"), st.just("k"), INDEX_TYPES),
        values=st.lists(KEYS, min_size=6, max_size=6),
    )
    def create_people(self, index: db.SchemaChange, values: list[str | None]) -> None:
        self.apply(entries.new_database(), alter(new_class("A"), new_class("B", super_classes=["A"])), alter(index))
        # Class B has the higher record ids. So the last writer of a key often has the lower id.
        self.insert("people", [(owner, {"k": key}) for owner, key in zip("BBBAAA", values, strict=True)])

    @rule(name=DATABASES, changes=st.lists(SCHEMA_CHANGES, min_size=1, max_size=3), together=st.booleans())
    def change_schema(self, name: str, changes: list[db.SchemaChange], together: bool) -> None:
        requests = [changes] if together else [[single] for single in changes]
        self.apply(*(alter(*request, database=name) for request in requests))

    @rule(name=DATABASES, choice=CHOICES, super_classes=st.lists(CLASSES, max_size=1), dropped=st.integers(0, 1))
    def alter_class(self, name: str, choice: int, super_classes: list[str], dropped: int) -> None:
        if classes := self.definition(name).classes:
            before = classes[choice % len(classes)]
            after = db.ClassDefinition(
                name=before.name, super_classes=super_classes, cluster_ids=before.cluster_ids[dropped:]
            )
            self.apply(alter(db.SchemaChange(alter_class=db.AlterClass(definition=after)), database=name))

    @rule(name=DATABASES, index=NEW_INDEXES, steps=st.integers(0, 4))
    def build_index_in_steps(self, name: str, index: db.SchemaChange, steps: int) -> None:
        self.apply(entries.alter_in_steps(index, database=name))
        self.apply(*entries.sort_index(self.original.state.store, step_bytes=60)[:steps])

    @rule(name=DATABASES, records=st.lists(st.tuples(CLASSES, DOCUMENTS), min_size=1, max_size=4))
    def insert(self, name: str, records: list[tuple[str, dict[str, Any]]]) -> None:
        self.apply(*(write(entries.create(owner, **fields), database=name) for owner, fields in records))

    @rule(name=DATABASES, choice=CHOICES, fields=DOCUMENTS)
    def update(self, name: str, choice: int, fields: dict[str, Any]) -> None:
        self.change_record(
            name, choice, lambda cluster, position, owner: entries.update(cluster, position, body(owner, **fields))
        )

    @rule(name=DATABASES, choice=CHOICES)
    def delete(self, name: str, choice: int) -> None:
        self.change_record(name, choice, lambda cluster, position, _: entries.delete(cluster, position))

    @rule(name=DATABASES, cluster=st.integers(6, 8), position=st.integers(0, 3), fields=DOCUMENTS)
    def put(self, name: str, cluster: int, position: int, fields: dict[str, Any]) -> None:
        definition = self.definition(name)
        owner = next((owner.name for owner in definition.classes if cluster in owner.cluster_ids), None)
        # A restored store does not know the versions of deleted records. So a recovery names a high one.
        min_version = 100 * self.original.state.applied[0]
        self.apply(write(entries.put(cluster, position, body(owner, **fields), min_version=min_version), database=name))

    @rule(name=DATABASES, cluster=CLUSTER_NAMES, cluster_id=CLUSTER_IDS, owner=CLASSES, end=st.integers(0, 2),
          records=st.dictionaries(st.sampled_from([0, 1, 5, 1024, 5000]), DOCUMENTS, min_size=1))  # fmt: skip
    def import_cluster(
        self, name: str, cluster: str, cluster_id: int, owner: str, end: int, records: dict[int, dict[str, Any]]
    ) -> None:
        """Fill a record cluster as a merge does. It may stay unfinished, or without a class."""
        proposed = db.RecordCluster(name=cluster, id=cluster_id, importing=True)
        self.apply(alter(db.SchemaChange(create_cluster=proposed), database=name))
        rows = [(position, 3, body(owner, **fields)) for position, fields in sorted(records.items())]
        for filled in [filled.id for filled in self.definition(name).clusters if filled.name == cluster]:
            self.apply(write(entries.fill(filled, *rows), database=name))
        changes = [
            db.SchemaChange(publish_cluster=cluster),
            db.SchemaChange(add_cluster=db.AddRecordCluster(class_name=owner, cluster=cluster)),
        ]
        if end:
            self.apply(alter(*changes[:end], database=name))

    @rule(importing=st.booleans(), drop=st.booleans())
    def create_or_drop_database(self, importing: bool, drop: bool) -> None:
        self.apply(entries.new_database("other", importing=importing), alter(new_class("A"), database="other"))
        if drop:
            self.apply(command(drop_database=db.DropDatabaseRequest(name="other")))

    @precondition(lambda self: self.definition("other").state == db.DATABASE_STATE_IMPORTING)
    @rule(replaces=st.sampled_from(["", "people"]))
    def publish_database(self, replaces: str) -> None:
        self.apply(command(publish_database=db.PublishDatabaseRequest(name="other", replaces=replaces)))

    @precondition(lambda self: self.commands_since_snapshot >= 10)
    @rule()
    def back_up_and_restore(self) -> None:
        self.compare()
        self.snapshots += 1
        self.commands_since_snapshot = 0
        manifest = back_up(self.original, self.repository, f"s{self.snapshots}")
        # For --hypothesis-show-statistics.
        if any(row.cluster == DATABASE_PAGE and row.page for row in self.repository.read_table(manifest).rows):
            event("owner pages")
        if self.restored is not None:
            self.restored.state.close()
            self.restored = None
        # The restore names these indexes as left out. Nothing else may differ.
        for index in manifest.source.unbuilt_indexes:
            event("unbuilt index")
            self.original.apply_ok(alter(db.SchemaChange(drop_index=index.name), database=index.database))
        self.restored = restore_replica(self.directory / manifest.snapshot_id, self.repository, manifest.snapshot_id)
        self.compare()


HISTORY_SETTINGS = settings(
    max_examples=400 if EXHAUSTIVE else 6,
    stateful_step_count=50,
    deadline=None,
    # Shrinking takes minutes.
    phases=list(Phase) if EXHAUSTIVE else [Phase.reuse, Phase.generate],
    suppress_health_check=list(HealthCheck),
)
