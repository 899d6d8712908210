"""What the plan of an undo finds before the first change, and what `skip` leaves together."""

import pytest

from quiesce import models
from quiesce.errors import RecoveryContended, UndoSchemaConflict
from quiesce.records import RID, LinkBag, update
from quiesce.v1.jobs_pb2 import Job
from quiesce.v1.recovery_job_pb2 import RECORD_ACTION_CONFLICT, RECORD_ACTION_DELETE, Recovery
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.terminal.commands.backups.recover import describe_plan, describe_result
from quiesce_core.recovery.writer import LiveDatabase, PartWriter
from tests.support.core.archived_site import read_ages, read_documents, site
from tests.support.core.site import ADA, BOB, CY, limit_writes
from tests.support.nodes.changes import trim

pytestmark = pytest.mark.extended

__all__ = ["site"]
NOTES = ["CREATE CLASS Note", *(f"INSERT INTO Note SET n = {n}" for n in (1, 2, 3))]
ITEMS = [
    "CREATE CLASS Item",
    "CREATE PROPERTY Item.n INTEGER",
    "CREATE INDEX Item.n UNIQUE",
    "INSERT INTO Item SET n = 7, name = 'tea'",
    "INSERT INTO Item SET n = 8, name = 'milk'",
]
TEA, MILK, LATER_ITEM = (RID(8, position) for position in range(3))


def migrate(site, *statements, later=()):
    """Run a migration and then the application's statements. Return a function that undoes the migration."""
    name = site.back_up().snapshot.snapshot_id
    site.user = "migrator"
    site.sql(*statements)
    site.user = "app"
    site.sql(*later)

    def undo(on_conflict="fail", **options):
        return site.undo([], on_conflict, since_name=name, user="migrator", **options)

    return undo


def read_values(site, class_name, field="n"):
    clusters = site.schema.list_cluster_ids(class_name)
    return [record.get(field) for rid, record in sorted(site.read_all().items()) if rid.cluster in clusters]


def check_refused(site, undo, error_class, message):
    position = site.position
    for dry_run in (False, True):
        with pytest.raises(error_class, match=message) as failure:
            undo(dry_run=dry_run)
        assert site.position == position
    return str(failure.value)


# --- `skip` skips whole things


@pytest.mark.parametrize("rule", ["skip", "overwrite"])
def test_replaced_class_that_stays_keeps_its_copies(site, rule):
    site.sql(*NOTES)
    undo = migrate(site, "DROP CLASS Note", *NOTES, "UPDATE Person SET age = 0", later=["INSERT INTO Note SET n = 4"])
    check_refused(site, undo, UndoSchemaConflict, "cannot revert class Note, because it would lose 1 record")
    assert RECORD_ACTION_DELETE not in {change.action for change in site.changes}
    for _ in range(2):
        report = undo(rule).part
        assert (read_values(site, "Note"), read_ages(site)) == ([1, 2, 3, 4], [30, 30, 30])
        assert [record.detail for record in report.skipped_records] == ["class Note stays as it is"] * 6

    site.sql("DELETE FROM Note WHERE n = 4")
    undo()
    assert (read_values(site, "Note"), site.schema.list_cluster_ids("Note")) == ([1, 2, 3], [8])


@pytest.mark.parametrize(
    ("later", "notes", "memos"),
    [("INSERT INTO Memo SET n = 4", [1, 2, 3], [10, 20, 30, 4]), ("CREATE CLASS Note", [], [10, 20, 30])],
    ids=["the new class stays", "the old class cannot return"],
)
def test_renamed_class_keeps_its_records(site, later, notes, memos):
    site.sql(*NOTES)
    copies = (f"INSERT INTO Memo SET n = {n}" for n in (10, 20, 30))
    migrate(site, "CREATE CLASS Memo", *copies, "DROP CLASS Note", later=[later])("skip")
    assert (read_values(site, "Note"), read_values(site, "Memo")) == (notes, memos)


def test_altered_class_that_stays_keeps_its_properties_and_records(site):
    undo = migrate(
        site,
        "ALTER CLASS Person CUSTOM a=b",
        "UPDATE Person SET age = 0",
        "CREATE PROPERTY Person.age INTEGER",
        later=["ALTER CLASS Person CUSTOM a=c"],
    )
    position = site.position
    assert undo("skip").part.skipped_schema_changes == 2
    assert site.position == position


@pytest.mark.parametrize("rule", ["skip", "overwrite"])
def test_vertices_of_a_class_that_stays_keep_their_edges(site, rule):
    site.sql("CREATE CLASS City EXTENDS V", "CREATE VERTEX City SET n = 1", f"CREATE EDGE Knows FROM {ADA} TO #8:0")
    undo = migrate(
        site,
        "DELETE VERTEX City",
        "DROP CLASS City",
        "CREATE CLASS City EXTENDS V",
        "CREATE VERTEX City SET n = 1",
        f"CREATE EDGE Knows FROM {ADA} TO #9:0",
    )
    site.user = "migrator"
    bags = {CY: {"out_": LinkBag([RID(9, 0)])}, RID(9, 0): {"in_": LinkBag([CY])}}
    site.write([update(rid, {**site.read(rid), **bag}, unsafe=True) for rid, bag in bags.items()])
    site.user = "app"
    site.sql("CREATE VERTEX City SET n = 2")
    migrated = read_documents(site)
    undo(rule)
    assert (read_documents(site), site.find_problems()) == (migrated, set())


@pytest.mark.parametrize("extra", ["", ", year = 2026"], ids=["equal", "changed"])
def test_moved_record_keeps_its_copy_and_the_links_to_it(site, extra):
    site.sql(*ITEMS, "CREATE CLASS Archive", f"UPDATE {ADA} SET likes = {TEA}")
    undo = migrate(
        site,
        f"INSERT INTO Archive SET n = 7, title = 'tea'{extra}",
        f"INSERT INTO Archive SET n = 8, title = 'milk'{extra}",
        f"UPDATE {ADA} SET likes = #9:0, age = 0",
        "DELETE FROM Item",
        later=["INSERT INTO Item SET n = 7, name = 'coffee'"],
    )
    undo("skip")
    assert (read_values(site, "Item", "name"), read_values(site, "Archive")) == (["milk", "coffee"], [7])
    assert (site.read(ADA)["likes"], site.read(ADA)["age"]) == (RID(9, 0), 30)


@pytest.mark.parametrize(
    ("schema_changes", "notes", "rank"), [([], [1, 2, 3], None), (["CREATE CLASS Memo"], [1, 2, 3, 4], 1)]
)
def test_lost_record_holds_back_other_classes_only_after_schema_changes(site, schema_changes, notes, rank):
    site.sql(*ITEMS, *NOTES)
    additions = ["INSERT INTO Note SET n = 4", f"UPDATE {ADA} SET rank = 1", f"UPDATE {MILK} SET rank = 2"]
    migrate(site, *schema_changes, f"DELETE FROM {TEA}", *additions, later=["INSERT INTO Item SET n = 7"])("skip")
    assert (read_values(site, "Note"), site.read(ADA).get("rank"), site.read(MILK)["rank"]) == (notes, rank, 2)


@pytest.mark.parametrize("removal", ["REMOVE street", "SET street = null"])
def test_removed_value_returns_to_a_record_that_was_saved_unchanged(site, removal):
    site.sql(f"UPDATE {BOB} SET street = 'Via Appia'")
    moves = ["CREATE CLASS Address", "INSERT INTO Address SET street = 'Via Appia'", f"UPDATE {BOB} {removal}"]
    migrate(site, *moves, later=[f"UPDATE {BOB} SET age = 30"])("skip")
    assert site.read(BOB)["street"] == "Via Appia"


def test_draft_is_written_as_it_is_with_its_deletions_last(site, monkeypatch):
    async def record_deletions(live, operations, **options):
        deletes.extend(operation.HasField("delete") for operation in operations)
        await write(live, operations, **options)

    async def refuse_atomic_write(*_):
        return False

    deletes = []
    write = LiveDatabase.write
    site.sql("CREATE CLASS Archive", *ITEMS)
    undo = migrate(site, "INSERT INTO Archive SET n = 7", "DELETE FROM Item")
    monkeypatch.setattr(PartWriter, "fits_one_write", refuse_atomic_write)
    monkeypatch.setattr(LiveDatabase, "write", record_deletions)
    monkeypatch.delattr(PartWriter, "_write_tasks")
    undo()
    assert deletes == [False, False, True]
    assert (read_values(site, "Item"), read_values(site, "Archive")) == ([7, 8], [])


def test_reloaded_record_that_stays_holds_back_no_other_record(site):
    site.sql(*ITEMS)
    reloads = (f"INSERT INTO Item SET n = {n}, name = 'new'" for n in (7, 8))
    migrate(site, "DELETE FROM Item", *reloads, later=["UPDATE Item SET stock = 1 WHERE n = 7"])("skip")
    assert list(zip(read_values(site, "Item"), read_values(site, "Item", "name"), strict=True)) == [
        (8, "milk"),
        (7, "new"),
    ]


def test_originals_return_before_their_copies_are_deleted(site, monkeypatch):
    def take_key():
        site.after_write = lambda: None
        site.sql("INSERT INTO Item SET n = 8, name = 'coffee'")

    site.sql("CREATE CLASS Archive", *ITEMS)
    copies = (f"INSERT INTO Archive SET n = {n}, name = '{name}'" for n, name in ((8, "milk"), (7, "tea")))
    undo = migrate(site, *copies, "DELETE FROM Item")
    limit_writes(monkeypatch, 1)
    site.after_write = take_key
    undo("skip")
    assert (read_values(site, "Item", "name"), read_values(site, "Archive", "name")) == (["tea", "coffee"], ["milk"])


@pytest.mark.parametrize(
    ("migration", "later", "old_values", "new_values"),
    [
        ([], "INSERT INTO Item SET n = 7", [None, 8, 7], [7, None, None]),
        (["DROP PROPERTY Item.n FORCE"], "CREATE PROPERTY Item.n STRING", [None, None], [7, 8]),
        (["CREATE PROPERTY Item.code INTEGER"], "CREATE INDEX Item.code NOTUNIQUE", [7, 8], [7, 8]),
    ],
    ids=["the old value cannot return", "the old property cannot return", "the new property stays"],
)
def test_renamed_property_keeps_its_values(site, migration, later, old_values, new_values):
    site.sql(*ITEMS[:2], "CREATE INDEX Item.n ON Item (n) UNIQUE METADATA {ignoreNullValues: true}", *ITEMS[3:])
    migrate(site, "UPDATE Item SET code = n", "UPDATE Item REMOVE n", *migration, later=[later])("skip")
    assert (read_values(site, "Item"), read_values(site, "Item", "code")) == (old_values, new_values)


def test_values_that_moved_between_fields_and_records_are_kept(site):
    site.sql(*NOTES, "CREATE CLASS City", f"UPDATE {BOB} SET city = 'Rome'")
    migrate(site, f"UPDATE {ADA} SET notes = [1, 2, 3]", "DROP CLASS Note", later=["CREATE CLASS Note"])("skip")
    assert site.read(ADA)["notes"] == [1, 2, 3]

    moves = ["INSERT INTO City SET name = 'Rome'", f"UPDATE {BOB} REMOVE city"]
    migrate(site, *moves, later=["CREATE PROPERTY Person.city LINK"])("skip")
    assert read_values(site, "City", "name") == ["Rome"]


# --- indexes that return


@pytest.mark.parametrize("name", ["Item.n", "by_n"])
def test_duplicate_key_of_a_later_record_is_a_conflict_before_any_change(site, name):
    site.sql(*ITEMS)
    migration = ["DROP INDEX Item.n", f"CREATE INDEX {name} ON Item (n) NOTUNIQUE", "UPDATE Person SET age = 0"]
    undo = migrate(site, *migration, later=["INSERT INTO Item SET n = 7"])
    check_refused(site, undo, UndoSchemaConflict, f"index Item.n, because {TEA} and {LATER_ITEM} have the same key")
    conflicts = [RID.from_proto(change.id) for change in site.changes if change.action == RECORD_ACTION_CONFLICT]
    assert conflicts == [TEA, LATER_ITEM]

    undo("skip")
    index = site.schema.indexes[name]
    assert (index.type, index.maintained, read_ages(site)) == ("NOTUNIQUE", True, [30, 30, 30])
    site.sql(f"UPDATE {LATER_ITEM} SET n = 9")
    undo()
    assert (site.schema.indexes["Item.n"].type, site.find_problems()) == ("UNIQUE", set())


@pytest.mark.parametrize(
    ("migration", "later", "message"),
    [
        (["UPDATE Item SET n = n + 10"], "INSERT INTO Item SET n = 7", "have the same key"),
        (["DELETE FROM Item"], "INSERT INTO Book SET n = 7", "have the same key"),
        (["DROP PROPERTY Item.n"], "INSERT INTO Item SET n = 'secret'", f"values of {LATER_ITEM} are not valid keys"),
        (["UPDATE Item SET n = 1", "INSERT INTO Item SET n = 9"], "INSERT INTO Item SET n = 9", ""),
    ],
    ids=["reverted", "put back beside a subclass", "invalid", "duplicates that the undo removes"],
)
def test_returning_index_is_checked_against_the_records_as_they_will_be(site, migration, later, message):
    site.sql(*ITEMS, "CREATE CLASS Book EXTENDS Item")
    undo = migrate(site, "DROP INDEX Item.n", *migration, later=[later])
    if message:
        assert "secret" not in check_refused(site, undo, UndoSchemaConflict, message)
    else:
        undo()
        assert (read_values(site, "Item"), site.schema.indexes["Item.n"].maintained) == ([7, 8, 9], True)


def test_two_forms_of_one_day_are_the_same_key(site):
    site.set_time_zone("Europe/Rome")
    site.sql("CREATE CLASS Day", "CREATE PROPERTY Day.day DATE", "CREATE INDEX Day.day UNIQUE")
    site.sql("INSERT INTO Day SET day = '2020-07-01'")
    undo = migrate(site, "DROP INDEX Day.day", later=["INSERT INTO Day SET day = '2020-07-02'"])
    site.write([update(RID(8, 1), b'{"@class":"Day","day":1593561600000,"@fieldTypes":"day=a"}')])
    check_refused(site, undo, UndoSchemaConflict, "have the same key")


# --- later records that violate the old schema


@pytest.mark.parametrize("is_trimmed", [False, True])
def test_later_records_that_violate_the_old_schema_are_kept_and_listed(site, is_trimmed):
    def write_during_undo():
        site.after_write = lambda: None
        site.sql("INSERT INTO Item SET title = 'salt'")
        if is_trimmed:
            site.replica.apply_ok(trim(site.position))

    site.sql("CREATE CLASS Item", "CREATE PROPERTY Item.name STRING (MANDATORY, MAX 4)")
    site.sql("INSERT INTO Item SET name = 'tea'")
    rename = ["DROP PROPERTY Item.name", "UPDATE Item SET title = name", "UPDATE Item REMOVE name"]
    undo = migrate(site, *rename, later=["INSERT INTO Item SET title = 'milk'", "INSERT INTO Item SET name = 'rice'"])
    site.flush()
    site.sql("INSERT INTO Item SET name = 'secret'")
    expected = [
        ("#8:1", "it lacks the mandatory property Item.name"),
        ("#8:3", "it violates the type or a constraint of property Item.name"),
    ]
    plan = Job(recovery=Recovery(report=undo(dry_run=True, flush=False), request=site.last_request))
    assert [(form["id"], form["detail"]) for form in map(to_json_form, site.attempt.violations)] == expected
    assert "old schema is violated by 2 records" in describe_plan(plan)

    site.after_write = write_during_undo
    result = Job(recovery=Recovery(report=undo(), request=site.last_request))
    report = models.PartReport.from_proto(result.recovery.report.part)
    assert (report.violations, [str(record.id) for record in report.listed_violations]) == (3, ["#8:1", "#8:3", "#8:4"])
    assert "violation  #8:1 Item  it lacks the mandatory property Item.name" in describe_result(result)
    assert read_values(site, "Item", "title") == [None, "milk", None, None, "salt"]


def test_undo_succeeds_with_a_warning_if_only_the_search_for_violations_fails(site, monkeypatch):
    read_events = LiveDatabase.read_events

    def fail_after_the_undo(live, after_index):
        if any(declared.mandatory for declared in site.schema.get_class("Item").properties):
            raise RecoveryContended(detail="the read failed")
        return read_events(live, after_index)

    site.sql("CREATE CLASS Item", "CREATE PROPERTY Item.name STRING (MANDATORY)")
    undo = migrate(site, "DROP PROPERTY Item.name", later=["INSERT INTO Item SET title = 'milk'"])
    monkeypatch.setattr(LiveDatabase, "read_events", fail_after_the_undo)
    result = Job(recovery=Recovery(report=undo(), request=site.last_request))
    assert models.PartReport.from_proto(result.recovery.report.part).violations_incomplete
    assert "the undo is complete, but its search" in describe_result(result)
    assert "name" in site.schema.get_properties("Item")
