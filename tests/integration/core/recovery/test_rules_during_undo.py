"""An application writes between the steps of an undo. The rules that both schemas share must hold at each of them."""

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from quiesce.errors import (
    ClassClosedForUndo,
    ConstraintViolated,
    DuplicateKey,
    FailedAfterChange,
    LevelTooLow,
    UnfitValue,
)
from quiesce.records import create
from quiesce_core.recovery.schema import undo as schema_undo
from quiesce_node.state import databases
from tests.support.core.archived_site import ArchivedSite
from tests.support.core.site import limit_writes
from tests.support.nodes import entries

pytestmark = pytest.mark.extended

ITEMS = (
    "CREATE CLASS Item",
    "CREATE PROPERTY Item.n INTEGER",
    "INSERT INTO Item (n) VALUES (1), (2), (3)",
)
UNIQUE_ITEMS = (*ITEMS, "CREATE INDEX Item.n UNIQUE")


@pytest.fixture
def site(tmp_path: Path) -> ArchivedSite:
    return ArchivedSite(tmp_path)


@pytest.fixture(params=["within the step", pytest.param("in the background", marks=pytest.mark.long)])
def index_builds(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "in the background":
        monkeypatch.setattr(databases, "INDEX_BUILD_BATCH_RECORDS", 0)


def migrate(site: ArchivedSite, *statements: str) -> list[int]:
    return list(filter(None, map(site.run, statements)))


@contextmanager
def write_between_steps(site: ArchivedSite, write: Callable[[], object]) -> Iterator[None]:
    """Call `write` before and after each schema step and each write of an undo."""
    site.before_write = site.after_write = write
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(schema_undo, "hit_failpoint", lambda _name: write())
        try:
            yield
        finally:
            site.before_write = site.after_write = lambda: None


def insert_without_retries(site: ArchivedSite, **fields: int) -> None:
    site.cluster.apply(entries.write(create(fields, class_name="Item")))


def read_values(site: ArchivedSite, name: str) -> list[Any]:
    return [record.document().get(name) for _, record in sorted(site.read_all().items())]


def describe_indexes(site: ArchivedSite) -> dict[str, str]:
    return {name: index.type if index.maintained else "unusable" for name, index in site.schema.indexes.items()}


def is_unfinished(site: ArchivedSite) -> bool:
    return site.schema.definition.HasField("unfinished_undo")


@pytest.mark.promise("P20")
def test_widened_property_keeps_its_default_and_constraints(site: ArchivedSite) -> None:
    site.sql("CREATE CLASS Account", "CREATE PROPERTY Account.credit INTEGER (DEFAULT 10, MANDATORY, NOTNULL, MIN 0)")
    first = site.sql("INSERT INTO Account SET credit = 2")
    ids = migrate(site, "ALTER PROPERTY Account.credit TYPE LONG", "UPDATE Account SET credit = credit * 100")
    second = site.sql("INSERT INTO Account SET credit = 2")

    def write() -> None:
        for change in ("SET credit = credit - 5", "SET credit = null", "REMOVE credit", "SET credit = 'x'"):
            with pytest.raises((ConstraintViolated, UnfitValue)):
                site.sql(f"UPDATE {second} {change}")
        site.sql("INSERT INTO Account SET name = 'new'")

    with write_between_steps(site, write):
        site.undo(ids)
    assert read_values(site, "credit") == [2, 2, *[10] * 6]
    assert type(site.read(first)["credit"]) is int
    assert site.schema.get_properties("Account")["credit"].type == "INTEGER"


@pytest.mark.parametrize(
    ("migration", "accepted", "refused"),
    [
        pytest.param(
            ["ALTER PROPERTY Book.n TYPE DOUBLE", "ALTER PROPERTY Book.n MIN 5", "ALTER PROPERTY Book.n MAX 50"],
            [0, 50],
            [-1, 51],
            id="weaker bounds",
        ),
        pytest.param(
            ["DROP PROPERTY Book.n", "CREATE PROPERTY Book.n LONG (MIN 0, MAX 20)"], [0, 20], [-1, 21], id="recreated"
        ),
        pytest.param(
            ["DROP PROPERTY Book.n", "CREATE PROPERTY Item.n INTEGER (MIN 0)"], [21], [-1], id="moved to a superclass"
        ),
        pytest.param(
            ["CREATE CLASS Media EXTENDS Item", "ALTER CLASS Book SUPERCLASSES Media"], [0], [None], id="new parent"
        ),
        pytest.param(
            ["CREATE CLASS Media", "CREATE PROPERTY Media.n2 LONG (NOTNULL)", "ALTER CLASS Book SUPERCLASSES Media"],
            [0],
            [None],
            id="other superclass with the same rule",
        ),
    ],
)
def test_rule_that_the_schemas_state_differently_stays_in_force(
    site: ArchivedSite, migration: list[str], accepted: list[int], refused: list[int | None]
) -> None:
    def insert(value: int | None) -> None:
        site.sql(f"INSERT INTO Book SET n = {value}" if value is not None else "INSERT INTO Book SET n2 = null")

    def write() -> None:
        for value in refused:
            with pytest.raises(ConstraintViolated):
                insert(value)

    def write_accepted() -> None:
        write()
        for value in accepted:
            insert(value)

    site.sql("CREATE CLASS Item", "CREATE PROPERTY Item.n2 INTEGER (NOTNULL)", "CREATE CLASS Book EXTENDS Item")
    book = site.sql("CREATE PROPERTY Book.n INTEGER (MIN 0, MAX 20)", "INSERT INTO Book SET n = 1")
    classes = list(site.schema.definition.classes)
    ids = migrate(site, *migration, "UPDATE Book SET n = 7")
    with write_between_steps(site, write):
        site.before_write = write_accepted
        site.undo(ids)
    assert site.read(book)["n"] == 1
    assert list(site.schema.definition.classes) == classes


def test_constraint_that_the_migration_lifted_for_a_while_binds_everyone_but_the_undo(site: ArchivedSite) -> None:
    site.sql(*ITEMS, "ALTER PROPERTY Item.n READONLY TRUE")
    ids = migrate(
        site,
        "ALTER PROPERTY Item.n READONLY FALSE",
        "UPDATE Item SET n = n + 10",
        "ALTER PROPERTY Item.n READONLY TRUE",
    )

    def write() -> None:
        with pytest.raises(ConstraintViolated, match="read-only"):
            site.sql("UPDATE Item SET n = 0")

    with write_between_steps(site, write):
        undo_id = site.undo(ids).statement_id
        assert read_values(site, "n") == [1, 2, 3]
        site.undo(undo_id)
    assert read_values(site, "n") == [11, 12, 13]


@pytest.mark.promise("P20")
@pytest.mark.usefixtures("index_builds")
@pytest.mark.parametrize(
    "migration",
    [
        pytest.param(["CREATE INDEX other ON Item (n) UNIQUE_HASH_INDEX", "DROP INDEX Item.n"], id="other name"),
        pytest.param(
            [
                "DROP INDEX Item.n",
                "ALTER PROPERTY Item.n TYPE LONG",
                "UPDATE Item SET n = n + 1",
                "CREATE INDEX Item.n UNIQUE",
            ],
            id="same name",
        ),
    ],
)
def test_replaced_unique_index_stays_until_the_old_one_is_built(site: ArchivedSite, migration: list[str]) -> None:
    site.sql(*UNIQUE_ITEMS, "INSERT INTO Item SET n = 9")
    ids = migrate(site, *migration)
    site.sql("INSERT INTO Item SET n = 50")
    keys = itertools.count(100)

    def write() -> None:
        with pytest.raises(DuplicateKey):
            site.sql("INSERT INTO Item SET n = 50")
        site.sql(*[f"UPDATE Item SET seen = true UPSERT WHERE n = {next(keys)}"] * 2)

    with write_between_steps(site, write):
        site.undo(ids)
    assert read_values(site, "n") == [1, 2, 3, 9, 50, *range(100, next(keys))]
    assert describe_indexes(site) == {"Item.n": "UNIQUE"}
    assert not is_unfinished(site)
    assert not site.find_problems()


@pytest.mark.promise("P20")
def test_dropped_class_is_closed_until_its_records_have_returned(site: ArchivedSite) -> None:
    site.sql(*UNIQUE_ITEMS, "CREATE CLASS Log")
    ids = migrate(site, "DROP CLASS Item")
    refusals = []

    def write() -> None:
        site.sql("INSERT INTO Log SET text = 'open'")
        if site.schema.find_class("Item"):
            assert describe_indexes(site) == {"Item.n": "UNIQUE"}
            with pytest.raises((ClassClosedForUndo, DuplicateKey)) as refusal:
                insert_without_retries(site, n=2)
            refusals.append(refusal.type)

    with write_between_steps(site, write):
        site.undo(ids)
    assert refusals == [*[ClassClosedForUndo] * 4, DuplicateKey]
    assert list(filter(None, read_values(site, "n"))) == [1, 2, 3]


@pytest.mark.usefixtures("index_builds")
def test_non_unique_index_returns_before_the_duplicates_without_closing_the_class(site: ArchivedSite) -> None:
    site.sql(*ITEMS, "CREATE INDEX Item.n NOTUNIQUE", "INSERT INTO Item SET n = 3, copy = true")
    ids = migrate(site, "DELETE FROM Item WHERE copy = true", "DROP INDEX Item.n", "CREATE INDEX Item.n UNIQUE")
    keys = itertools.count(100)

    def write() -> None:
        assert site.schema.indexes["Item.n"].maintained
        site.sql(f"INSERT INTO Item SET n = {next(keys)}")

    with write_between_steps(site, write):
        site.undo(ids)
    assert read_values(site, "n") == [1, 2, 3, 3, *range(100, next(keys))]
    assert describe_indexes(site) == {"Item.n": "NOTUNIQUE"}


def narrow_unique_key(site: ArchivedSite) -> list[int]:
    """Replace a unique index on two fields by one on a single field, which the old values violate."""
    site.sql(*ITEMS, "CREATE PROPERTY Item.shop INTEGER", "UPDATE Item SET shop = n, n = 1")
    site.sql("CREATE INDEX key ON Item (n, shop) UNIQUE")
    return migrate(site, "UPDATE Item SET n = shop", "DROP INDEX key", "CREATE INDEX key ON Item (n) UNIQUE")


@pytest.mark.usefixtures("index_builds")
@pytest.mark.parametrize("crashes", [False, True])
def test_class_is_closed_while_the_reverted_values_violate_its_index(site: ArchivedSite, crashes: bool) -> None:
    ids = narrow_unique_key(site)
    site.sql("INSERT INTO Item SET n = 50, shop = 1")

    def write() -> None:
        with pytest.raises((ClassClosedForUndo, DuplicateKey)):
            insert_without_retries(site, n=50, shop=1)

    def crash() -> None:
        raise InterruptedError

    if crashes:
        site.after_write = crash
        with pytest.raises(InterruptedError):
            site.undo(ids)
    with write_between_steps(site, write):
        site.undo(ids)
    site.sql("INSERT INTO Item SET n = 1, shop = 4")
    assert read_values(site, "n") == [1, 1, 1, 50, 1]
    assert describe_indexes(site) == {"key": "UNIQUE"}


def test_write_just_before_the_closing_stops_the_undo_while_the_class_has_its_index(site: ArchivedSite) -> None:
    ids = narrow_unique_key(site)
    site.sql("UPDATE Item SET n = 7 WHERE shop = 1")
    late_writes = ["INSERT INTO Item SET n = 1, shop = 2, late = true"]

    def write() -> None:
        if late_writes:
            site.sql(late_writes.pop())

    with write_between_steps(site, write), pytest.raises(FailedAfterChange, match="same key"):
        site.undo(ids)
    assert (describe_indexes(site), is_unfinished(site)) == ({"key": "UNIQUE"}, True)
    site.sql("DELETE FROM Item WHERE late = true")
    site.undo(ids)
    assert (read_values(site, "n"), is_unfinished(site)) == ([7, 1, 1], False)


@pytest.mark.promise("P20")
@pytest.mark.usefixtures("index_builds")
@pytest.mark.parametrize("name", ["Item.n", "other"])
def test_failed_build_leaves_the_live_index_and_the_undo_finishes_after_a_correction(
    site: ArchivedSite, name: str
) -> None:
    site.sql(*UNIQUE_ITEMS)
    ids = migrate(site, "DROP INDEX Item.n", f"CREATE INDEX {name} ON Item (n) NOTUNIQUE", "UPDATE Item SET x = 1")

    def write() -> None:
        assert describe_indexes(site)[name] == "NOTUNIQUE"
        with suppress(DuplicateKey):
            site.sql("INSERT INTO Item SET n = 3, late = true")

    with write_between_steps(site, write), pytest.raises(FailedAfterChange, match=r"unique index `Item\.n`"):
        site.undo(ids)
    assert (describe_indexes(site), is_unfinished(site)) == ({name: "NOTUNIQUE"}, True)

    site.sql("DELETE FROM Item WHERE late = true")
    site.undo(ids)
    assert (describe_indexes(site), is_unfinished(site)) == ({"Item.n": "UNIQUE"}, False)


@pytest.mark.usefixtures("index_builds")
def test_undo_that_crashes_before_the_swap_uses_the_index_that_it_has_built(site: ArchivedSite) -> None:
    site.sql(*UNIQUE_ITEMS)
    ids = migrate(site, "DROP INDEX Item.n", "CREATE INDEX Item.n NOTUNIQUE")

    def crash() -> None:
        if describe_indexes(site).get("Item.n_being_undone") == "UNIQUE":
            raise InterruptedError

    with write_between_steps(site, crash), pytest.raises(InterruptedError):
        site.undo(ids)
    index_id = site.schema.indexes["Item.n_being_undone"].id
    site.undo(ids)
    assert describe_indexes(site) == {"Item.n": "UNIQUE"}
    assert site.schema.indexes["Item.n"].id == index_id


def test_level_5_returns_a_class_with_its_index_but_refuses_to_swap_indexes(tmp_path: Path) -> None:
    site = ArchivedSite(tmp_path, level=5)
    site.sql(*UNIQUE_ITEMS)
    site.undo(migrate(site, "DROP CLASS Item"))
    assert (read_values(site, "n"), describe_indexes(site)) == ([1, 2, 3], {"Item.n": "UNIQUE"})

    ids = migrate(site, "DROP INDEX Item.n", "CREATE INDEX Item.n NOTUNIQUE")
    with pytest.raises(LevelTooLow):
        site.undo(ids)
    assert describe_indexes(site) == {"Item.n": "NOTUNIQUE"}


def test_level_5_refuses_a_swap_of_indexes_that_becomes_necessary_during_the_undo(tmp_path: Path) -> None:
    site = ArchivedSite(tmp_path, level=5)
    site.sql(*UNIQUE_ITEMS)
    create_index = "CREATE INDEX other ON Item (n) NOTUNIQUE"
    ids = migrate(site, "DROP INDEX Item.n", create_index, "UPDATE Item SET x = 1")
    site.flush()
    site.sql("DROP INDEX other")
    site.after_write = lambda: site.sql(create_index)
    with pytest.raises(FailedAfterChange, match="level"):
        site.undo(ids, flush=False)
    assert describe_indexes(site) == {"other": "NOTUNIQUE"}


def test_conflict_that_is_skipped_in_the_relaxing_step_keeps_the_copies(
    site: ArchivedSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.sql("CREATE CLASS Person EXTENDS V", "CREATE CLASS Knows EXTENDS E", "CREATE CLASS Likes EXTENDS E")
    ada, bob = site.sql("CREATE VERTEX Person SET n = 1"), site.sql("CREATE VERTEX Person SET n = 2")
    site.sql(f"CREATE EDGE Knows FROM {ada} TO {bob} SET since = 2020")
    ids = migrate(
        site, f"CREATE EDGE Likes FROM {ada} TO {bob} SET year = 2020", "DELETE EDGE Knows", "DROP CLASS Knows"
    )
    # An atomic write of the outdated draft would fail as a whole.
    limit_writes(monkeypatch, 3)
    migrated = site.read_all()

    def take_name() -> None:
        if not site.schema.find_class("Knows"):
            site.sql("CREATE CLASS Knows")

    with write_between_steps(site, take_name):
        report = site.undo(ids, "skip")
    assert report.part.skipped_schema_changes
    assert (site.read_all(), site.find_problems(), is_unfinished(site)) == (migrated, set(), False)
