"""A new type never changes what a stored value means, and a new constraint reports its violators."""

import sys
from datetime import UTC, date, datetime
from decimal import Decimal

import pytest

from quiesce.errors import (
    FailedAfterChange,
    InvalidSchemaChange,
    NotApplied,
    OutOfService,
    StoredValuesUnfit,
    UnknownClass,
)
from quiesce.records import RID, Document, Float, LinkBag, Long, PropertyViolation, create
from quiesce.sql.execution import run_command
from quiesce.sql.parsing.parser import parse_script, parse_statement
from quiesce.sql.scripts import run_script
from tests.support.cluster.database import NAME, SqlDatabase
from tests.support.cluster.in_process import InProcessCluster

FIRST = RID(6, 0)
SECOND = RID(6, 1)
MIDNIGHT = datetime(2020, 1, 2, tzinfo=UTC)
FITTING = [
    (None, "INTEGER"), (7, "BYTE"), (Long(7), "INTEGER"), (7, "DOUBLE"), (7, "DECIMAL"), (20.0, "INTEGER"),
    (19.99, "FLOAT"), (Float(19.99), "DECIMAL"), (Decimal("19.99"), "DOUBLE"), (float("inf"), "FLOAT"),
    (MIDNIGHT, "DATE"), (date(2020, 1, 2), "DATETIME"), ("a", "STRING"), (b"bytes", "BINARY"), (FIRST, "LINK"),
    (19.99, "ANY"), ([], "LINKSET"), ([2, 1, None], "EMBEDDEDLIST LONG"), ({2, 1}, "EMBEDDEDLIST"),
    (LinkBag([SECOND, FIRST]), "LINKSET"), ({"a": 1}, "EMBEDDEDMAP DOUBLE"), ({"zip": 7}, "EMBEDDED Address"),
]  # fmt: skip
UNFIT = [
    (19.99, "INTEGER"), (300, "BYTE"), (1 << 31, "INTEGER"), ((1 << 24) + 1, "FLOAT"), ((1 << 53) + 1, "DOUBLE"),
    (0.123456789012, "FLOAT"), (float("nan"), "DECIMAL"), ("7", "INTEGER"), (7, "STRING"), (1, "BOOLEAN"),
    (True, "INTEGER"), (7, "DATETIME"), (MIDNIGHT, "LONG"), (MIDNIGHT.replace(hour=5), "DATE"),
    ("2020-01-02", "DATE"), (FIRST, "STRING"), ("#6:0", "LINK"), ("abcd", "BINARY"), ([7], "INTEGER"),
    ("a,b", "EMBEDDEDLIST"), ([1, 1], "EMBEDDEDSET"), ([SECOND, FIRST], "LINKSET"), ([1, 1.5], "EMBEDDEDLIST LONG"),
    ({"a": 7}, "EMBEDDEDMAP STRING"), ({"a": 7}, "EMBEDDEDLIST"), ([{"zip": 1.5}], "EMBEDDEDLIST Address"),
    (Document({"@class": "Address"}), "EMBEDDEDMAP"),
]  # fmt: skip


class Shop(SqlDatabase):
    """A database with the class Item. `before_change` and `after_change` run around the next schema change."""

    def __init__(self):
        super().__init__()
        self.before_change = None
        self.after_change = None
        self.run("CREATE CLASS Item")

    def add(self, *values, class_name="Item"):
        return [written.rid for written in self.write([create({"v": v}, class_name=class_name) for v in values])]

    def get_type(self):
        declared = self.schema.find_property("Item", "v")
        return declared and declared.type

    def find_violations(self, text):
        return run_command(self, parse_statement(text)).violations

    def alter_schema(self, changes):
        before, self.before_change = self.before_change, None
        after, self.after_change = self.after_change, None
        if before:
            before()
        definition = super().alter_schema(changes)
        if after:
            after()
        return definition


@pytest.fixture
def shop():
    return Shop()


def test_a_type_is_refused_only_if_it_changes_a_value(shop):
    shop.run("CREATE CLASS Address", "CREATE PROPERTY Address.zip LONG")
    shop.run("CREATE PROPERTY Address.id STRING (DEFAULT \"sequence('ids').next()\")")
    cases = [*FITTING, *UNFIT]
    shop.write([create({f"f{number}": value for number, (value, _) in enumerate(cases)}, class_name="Item")])
    before = shop.query("SELECT FROM Item")[0]
    refused = []
    for number, case in enumerate(cases):
        try:
            shop.run(f"CREATE PROPERTY Item.f{number} {case[1]}")
        except StoredValuesUnfit:
            refused.append(case)
    assert refused == UNFIT
    assert repr(shop.query("SELECT FROM Item")[0]) == repr(before | {"f5": 20})


def test_the_error_has_the_count_and_the_first_ids(shop):
    shop.run("CREATE CLASS Book EXTENDS Item", "CREATE CLASS Film EXTENDS Item", "CREATE PROPERTY Film.v DOUBLE")
    shop.add(7, 19.99)
    shop.add(*[0.5] * 11, class_name="Book")
    # A subclass that declares the property itself is not affected.
    shop.add(0.5, class_name="Film")
    with pytest.raises(StoredValuesUnfit) as caught:
        shop.run("CREATE PROPERTY Item.v INTEGER")
    assert isinstance(caught.value, NotApplied)
    assert str(caught.value).startswith(
        "The new type of property Item.v does not fit 12 stored records (#6:1, #7:0, #7:1, #7:2, #7:3, #7:4, #7:5, "
        "#7:6, #7:7, #7:8, ...). In #6:1, the DOUBLE `19.99` would not keep its value as INTEGER."
    )
    assert caught.value.fields["count"] == "12"
    assert shop.get_type() is None


@pytest.mark.parametrize(
    ("value", "setup", "statement"),
    [
        (19.99, [], "CREATE PROPERTY Item.v INTEGER"),
        (19.99, [], "CREATE PROPERTY Item.v IF NOT EXISTS INTEGER (MIN 0)"),
        (19.99, ["CREATE PROPERTY Item.v DOUBLE"], "ALTER PROPERTY Item.v TYPE INTEGER"),
        ([19.99], ["CREATE PROPERTY Item.v EMBEDDEDLIST"], "ALTER PROPERTY Item.v LINKEDTYPE INTEGER"),
        (
            {"n": 19.99},
            ["CREATE CLASS Part", "CREATE PROPERTY Part.n INTEGER", "CREATE PROPERTY Item.v EMBEDDED"],
            "ALTER PROPERTY Item.v LINKEDCLASS Part",
        ),
        (
            {"inner": {"n": 19.99}},
            [
                *("CREATE CLASS Part", "CREATE CLASS Box", "CREATE PROPERTY Box.inner EMBEDDED Part"),
                "CREATE PROPERTY Item.v EMBEDDED Box",
            ],
            "CREATE PROPERTY Part.n INTEGER",
        ),
        (19.99, ["CREATE CLASS Base", "CREATE PROPERTY Base.v INTEGER"], "ALTER CLASS Item SUPERCLASS +Base"),
    ],
)
def test_a_value_that_arrives_after_the_first_scan_reverts_the_change(shop, value, setup, statement):
    for text in setup:
        shop.run(text)
    classes = shop.schema.classes
    shop.before_change = lambda: shop.add(value)
    # The second scan finds the value, and then the first scan of the next attempt.
    for _ in range(2):
        with pytest.raises(StoredValuesUnfit, match=r"1 stored record \(#6:0\)"):
            shop.run(statement)
        assert shop.schema.classes == classes
    shop.answers.clear()
    shop.run(f"{statement} UNSAFE")
    assert shop.schema.classes != classes
    assert shop.answers["records"] == 0


def test_a_failed_revert_says_that_the_change_remains(shop):
    shop.before_change = lambda: shop.add(19.99)
    shop.after_change = lambda: shop.run("CREATE INDEX other ON Item (v) NOTUNIQUE")
    with pytest.raises(FailedAfterChange, match=r"does not fit 1 stored record \(#6:0\), and could not be changed"):
        shop.run("CREATE PROPERTY Item.v STRING")


def test_an_unfinished_check_is_reported_and_can_be_repeated(shop, monkeypatch):
    def fail():
        raise OutOfService(node_id=1)

    shop.before_change = lambda: shop.add(19.99)
    shop.after_change = lambda: monkeypatch.setattr(shop, "open_view", fail)
    monkeypatch.setattr(shop, "is_view_lost", lambda error: isinstance(error, OutOfService))
    with pytest.raises(FailedAfterChange, match="did not finish"):
        shop.run("CREATE PROPERTY Item.v INTEGER")
    monkeypatch.undo()
    with pytest.raises(StoredValuesUnfit):
        shop.run("ALTER PROPERTY Item.v TYPE INTEGER")


def test_the_errors_of_the_cluster_are_not_hidden(shop):
    shop.add(19.99)
    with pytest.raises(InvalidSchemaChange, match="unknown type"):
        shop.run("CREATE PROPERTY Item.v INTEGRAL")
    shop.run("CREATE PROPERTY Item.v DOUBLE")
    with pytest.raises(InvalidSchemaChange, match="already has"):
        shop.run("CREATE PROPERTY Item.v INTEGER")


def test_a_day_is_a_midnight_in_the_zone_of_the_database(shop):
    shop.set_time_zone("Europe/Rome")
    shop.add(datetime(2020, 1, 1, 23, tzinfo=UTC))
    assert not shop.find_violations("CREATE PROPERTY Item.v DATE (MIN '2020-01-02')")
    assert shop.find_violations("ALTER PROPERTY Item.v MIN '2020-01-03'")


def test_a_tightened_constraint_reports_its_violators(shop):
    shop.add("ab", None, "abcd")
    shop.run("INSERT INTO Item SET other = 1")
    for constraint, position, detail in [
        ("MANDATORY true", 3, "the mandatory field is missing"),
        ("NOTNULL true", 1, "the value must not be null"),
        ("MIN 3", 0, "the length 2 of 'ab' is below the minimum of 3"),
        ("MAX 3", 2, "the length 4 of 'abcd' is above the maximum of 3"),
        ("REGEXP '..'", 2, "'abcd' does not match the regexp"),
    ]:
        expected = [PropertyViolation("Item.v", 1, [RID(6, position)], detail)]
        assert shop.find_violations(f"CREATE PROPERTY Item.v STRING ({constraint})") == expected
        shop.run("DROP PROPERTY Item.v", "CREATE PROPERTY Item.v STRING")
        assert shop.find_violations(f"ALTER PROPERTY Item.v {constraint}") == expected
        shop.run("DROP PROPERTY Item.v")


def test_a_regexp_that_the_client_cannot_evaluate_is_reported(shop, monkeypatch):
    shop.add("ab")
    shop.after_change = lambda: monkeypatch.setitem(sys.modules, "quiesce_core.schema.patterns", None)
    [violation] = shop.find_violations("CREATE PROPERTY Item.v STRING (REGEXP 'a')")
    assert "may violate property Item.v: checking a regexp requires the quiesce-core package" in str(violation)


def test_a_script_reports_the_violators_of_all_statements(shop):
    shop.add(1)
    script = "LET a = 1; CREATE PROPERTY Item.v LONG (MIN 2); CREATE PROPERTY Item.w LONG (MANDATORY); RETURN 1"
    assert [violation.property for violation in run_script(shop, parse_script(script)).violations] == [
        "Item.v",
        "Item.w",
    ]


def test_records_are_read_only_if_necessary(shop):
    def count_reads(statement):
        shop.answers.clear()
        shop.run(statement)
        return shop.answers["OpenView"], shop.answers["Scan"] > 0, shop.answers["records"]

    assert count_reads("CREATE PROPERTY Item.v INTEGER (MIN 1, MANDATORY)") == (1, False, 0)
    shop.add(1)
    for change in ("MIN 0", "MANDATORY false", "DEFAULT 5", "READONLY true"):
        assert count_reads(f"ALTER PROPERTY Item.v {change}") == (1, False, 0)
    assert count_reads("ALTER PROPERTY Item.v MAX 5") == (2, True, 1)
    assert count_reads("ALTER PROPERTY Item.v TYPE LONG") == (2, True, 2)


async def test_create_property_has_the_same_checks():
    with InProcessCluster() as cluster:
        async with cluster.connect() as client:
            shop = await client.create_database(NAME)
            await shop.create_class("Item")
            await shop.write([create({"price": 19.99}, class_name="Item")])
            with pytest.raises(UnknownClass):
                await shop.create_property("Other", "price", "INTEGER")
            with pytest.raises(StoredValuesUnfit):
                await shop.create_property("Item", "price", "INTEGER")
            assert await shop.create_property("Item", "price", "INTEGER", unsafe=True) == []
            # A program can declare its schema at each start.
            assert await shop.create_property("Item", "price", "INTEGER") == []
            [violation] = await shop.create_property("Item", "name", "STRING", mandatory=True)
            assert str(violation) == (
                "Property Item.name is violated by 1 stored record (#6:0). In #6:0, the mandatory field is missing."
            )
            assert (await shop.command("ALTER PROPERTY Item.price MAX 5")).violations[0].count == 1


async def test_create_property_keeps_the_property_of_another_client(monkeypatch):
    with InProcessCluster() as cluster:
        async with cluster.connect() as client, cluster.connect() as other_client:
            shop = await client.create_database(NAME)
            await shop.create_class("Item")
            ensure_schema_change = client.raw.ensure_schema_change

            async def lose_race(*arguments, **options):
                other_shop = other_client.database(NAME)
                await other_shop.write([create({"price": 19.99}, class_name="Item")])
                await other_shop.create_property("Item", "price", "INTEGER", unsafe=True)
                return await ensure_schema_change(*arguments, **options)

            monkeypatch.setattr(client.raw, "ensure_schema_change", lose_race)
            assert await shop.create_property("Item", "price", "INTEGER") == []
            monkeypatch.undo()
            with pytest.raises(InvalidSchemaChange, match="already has a property"):
                await shop.create_property("Item", "price", "DOUBLE")
