"""A record is the same whether Python, SQL or HTTP wrote it, in every time zone."""

import asyncio
from collections.abc import Iterator
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from random import Random
from typing import Any
from unittest.mock import create_autospec
from zoneinfo import ZoneInfo, available_timezones

import msgspec
import pytest

from quiesce import Key, Record, create, create_edge, delete, errors, expect_free_key, update
from quiesce.client import Database
from quiesce.client.raw import AsyncRawClient
from quiesce.date_keys import measure_zone_offsets
from quiesce.records import RID, Document, Float, Long, Short, encode_document
from quiesce.records.dates import find_day, list_midnights
from quiesce.sql.writes.properties import PropertyConverter
from quiesce.text import DAY_MS
from quiesce.v1.databases_pb2 import AlterSchemaRequest, ClassDefinition, PropertyDefinition, RecordCluster
from quiesce.v1.databases_pb2 import Database as Definition
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce.v1.records_pb2 import Create, Operation
from quiesce_cli.web.server import WebServer
from quiesce_node.api.views import ViewProvider
from tests.support.cluster import InProcessCluster
from tests.support.cluster.database import NAME, SqlDatabase
from tests.support.cluster.log import InstantConsensus
from tests.support.nodes import entries
from tests.support.nodes.standby import demote
from tests.support.tools.asgi import LOGGED_IN, AsgiResponse, send_request

ZONES = ("UTC", "Europe/Rome", "Europe/London", "America/Sao_Paulo", "Pacific/Auckland", "Pacific/Honolulu")
# The days on which the clocks changed at midnight, each with the hours in UTC at which it was midnight.
CHANGING_DAYS = [
    ("America/Sao_Paulo", date(2018, 11, 4), [3]),
    ("America/Sao_Paulo", date(2018, 2, 18), [3]),
    ("America/Havana", date(2020, 3, 8), [5]),
    ("America/Havana", date(2020, 11, 1), [4, 5]),
    ("Asia/Beirut", date(2020, 3, 29), [-2]),
    ("Asia/Beirut", date(2020, 10, 25), [-2]),
]
# For each property: its type, a value of another type, and what is stored for that value.
CONVERSIONS: dict[str, tuple[str, Any, Any]] = {
    "weight": ("DOUBLE", 3, 3.0),
    "ratio": ("FLOAT", 0.5, Float(0.5)),
    "visits": ("LONG", 7, Long(7)),
    "floor": ("SHORT", "12", Short(12)),
    "guests": ("INTEGER", 4.0, 4),
    "fee": ("DECIMAL", 19.99, Decimal("19.99")),
    "code": ("STRING", 42, "42"),
    "open": ("BOOLEAN", "true", True),
    "host": ("LINK", "#9:1", RID(9, 1)),
    "tags": ("EMBEDDEDSET STRING", ["a", 1, "a"], {"a", "1"}),
    "scores": ("EMBEDDEDMAP DOUBLE", {"a": 1}, {"a": 1.0}),
}
DAY = date(2020, 7, 2)
SCHEMA = (
    "CREATE CLASS Address",
    "CREATE PROPERTY Address.country STRING (DEFAULT 'IT')",
    "CREATE PROPERTY Address.since DATE",
    "CREATE CLASS Base EXTENDS V",
    "CREATE PROPERTY Base.status STRING (DEFAULT 'new', MANDATORY true)",
    "CREATE CLASS Event EXTENDS Base",
    "CREATE PROPERTY Event.day DATE",
    "CREATE PROPERTY Event.opened DATE (DEFAULT '2001-06-03')",
    "CREATE PROPERTY Event.price DECIMAL (DEFAULT '1.50')",
    "CREATE PROPERTY Event.holidays EMBEDDEDLIST DATE",
    "CREATE PROPERTY Event.address EMBEDDED Address",
    *(f"CREATE PROPERTY Event.{name} {type_name}" for name, (type_name, _, _) in CONVERSIONS.items()),
    "CREATE INDEX Event.day ON Event (day) UNIQUE",
    "CREATE CLASS Follows EXTENDS E",
    "CREATE PROPERTY Follows.weight INTEGER (DEFAULT 1)",
)


class Site:
    """A database with the test's schema, and each route that creates an Event in it."""

    def __init__(self, sql: SqlDatabase, database: Database) -> None:
        self.sql = sql
        self.database = database
        self.routes = (self.write, self.write_in_transaction, self.insert, self.post)

    def write(self, fields: dict[str, Any]) -> None:
        self.database.write([create(fields, class_name="Event")])

    def write_in_transaction(self, fields: dict[str, Any]) -> None:
        self.database.run_transaction(lambda tx: tx.write([create(fields, class_name="Event")]))

    def insert(self, fields: dict[str, Any]) -> None:
        self.database.command("INSERT INTO Event CONTENT ?", [fields])

    def post(self, fields: dict[str, Any]) -> None:
        async def send() -> AsgiResponse:
            body = msgspec.json.encode({"@class": "Event", **fields})
            async with self.sql.cluster.connect() as client:
                server = WebServer(client, "", "localhost:2480")
                return await send_request(server, "POST", f"/document/{NAME}", LOGGED_IN, body)

        # Virtual time would jump to the timeout while the statement runs in its thread.
        response = asyncio.run(send())
        assert response.status == 201, response.error

    def write_as_old_client(self, day: date) -> Record:
        [written] = self.sql.write([create({"day": day, "status": "old"}, class_name="Event")])
        return self.database.get_one(written.rid)


def raise_level(cluster: InProcessCluster) -> None:
    cluster.apply(entries.command(raise_level=ClusterLevel(level=6, version="test")))


@pytest.fixture
def site(zone: str) -> Iterator[Site]:
    with SqlDatabase() as sql, sql.cluster.client() as client:
        raise_level(sql.cluster)
        sql.set_time_zone(zone)
        sql.run(*SCHEMA)
        yield Site(sql, client.database(NAME))


def draw_fields(random: Random) -> dict[str, Any]:
    def draw_day() -> date:
        # On 2018-11-04, São Paulo had no midnight.
        return random.choice((date(2018, 11, 4), date(1950, 1, 1) + timedelta(days=random.randrange(30_000))))

    optional = {"status": "paid", "price": None, "holidays": [draw_day(), draw_day()], "address": {"since": draw_day()}}
    optional |= {name: value for name, (_, value, _) in CONVERSIONS.items()}
    return {"day": draw_day()} | {name: value for name, value in optional.items() if random.random() < 0.6}


@pytest.mark.parametrize("zone", ZONES)
def test_all_routes_store_the_same_record(site: Site, zone: str) -> None:
    random = Random(zone)
    database = site.database
    for fields in (draw_fields(random) for _ in range(3)):
        expected = {"@class": "Event", "status": "new", "opened": date(2001, 6, 3), "price": 1.5, **fields}
        expected |= {name: stored for name, (_, _, stored) in CONVERSIONS.items() if name in fields}
        if "address" in fields:
            expected["address"] = Document({"@class": "Address", "country": "IT", **fields["address"]})
        bodies = set()
        for route in site.routes:
            route(fields)
            [record] = database.scan(class_name="Event")
            assert record.document() == expected, route
            assert database.get_one(record.rid) == record
            assert database.lookup("Event.day", [[fields["day"]]]) == [[record]]
            assert list(database.query("SELECT FROM Event WHERE day = ?", [fields["day"]])) == [record]
            assert database.run_transaction(lambda tx, rid=record.rid: tx.get_one(rid)) == record
            with pytest.raises(errors.DuplicateKey):
                site.write({"day": fields["day"]})

            database.write([update(record.rid, record)])
            bodies |= {record.body, database.get_one(record.rid).body}
            database.write([delete(record.rid)])
        assert len(bodies) == 1


@pytest.mark.parametrize("zone", ["UTC"])
def test_update_converts_new_values_as_sql_does(site: Site) -> None:
    database = site.database
    fields = {"status": "new"} | {name: value for name, (_, value, _) in CONVERSIONS.items()}
    events = [create({"status": "new", "day": DAY + timedelta(days)}, class_name="Event") for days in range(4)]
    rids = [written.rid for written in database.write(events)]
    contents = [{"@class": "Event", "day": DAY + timedelta(days), **fields} for days in range(4)]
    database.command(f"UPDATE {rids[0]} CONTENT ?", [contents[0]])
    database.write([update(rids[1], contents[1])])
    database.run_transaction(lambda tx: tx.write([update(rids[2], contents[2])]))
    changed = database.change(rids[3], lambda _: contents[3])
    for record in (*database.get(rids).values(), changed):
        for name, (_, _, stored) in CONVERSIONS.items():
            assert (record[name], type(record[name])) == (stored, type(stored)), (record.rid, name)
    with pytest.raises(errors.UnfitValue, match=r"`many` cannot be converted to INTEGER, .* Event\.guests"):
        database.write([update(rids[1], {**contents[1], "guests": "many"})])


@pytest.mark.parametrize("zone", ["UTC"])
def test_all_routes_refuse_a_number_that_its_conversion_would_change(site: Site) -> None:
    database = site.database
    site.sql.run("CREATE PROPERTY Event.sizes EMBEDDEDLIST SHORT", "CREATE PROPERTY Event.rank INTEGER (DEFAULT 1.5)")
    [event] = database.write([create({"day": DAY, "guests": 3}, class_name="Event")])
    for fields in ({"guests": 36.9}, {"guests": "36.9"}, {"visits": Decimal("0.5")}, {"open": 2}, {"sizes": [1, 2.5]}):
        for route in (site.write, site.write_in_transaction, site.insert):
            with pytest.raises(errors.UnfitValue, match=next(iter(fields))):
                route(fields)
        with pytest.raises(AssertionError, match="cannot be converted"):
            site.post(fields)
        with pytest.raises(errors.UnfitValue, match=next(iter(fields))):
            database.write([update(event.rid, {"@class": "Event", **fields})])
    for assignment in ("guests = guests / 2", "guests += 0.5", "guests = (SELECT 0.5 AS half)"):
        with pytest.raises(errors.UnfitValue, match=r"Event\.guests, because .*asLong"):
            database.command(f"UPDATE Event SET {assignment}")
    with pytest.raises(errors.ConstraintViolated, match="code"):
        site.write({"code": {"a": 1}})

    database.command("UPDATE Event SET guests = (guests / 2).asLong()")
    assert [(event["guests"], event["rank"]) for event in database.scan(class_name="Event")] == [(1, 1)]


@pytest.mark.parametrize("zone", ["UTC"])
def test_record_is_converted_even_if_it_resembles_an_earlier_one(site: Site) -> None:
    site.sql.run("CREATE CLASS Item", "CREATE PROPERTY Item.size DOUBLE", "CREATE PROPERTY Item.name STRING")
    values = [(1.5, "a"), (1.5, 1), (2, "a"), (Float(2), "a"), (None, True)] * 2
    site.database.write([create({"size": size, "name": name}, class_name="Item") for size, name in values])
    stored = [(type(item["size"]).__name__, item["name"]) for item in site.database.scan(class_name="Item")]
    assert stored == [("float", "a"), ("float", "1"), ("float", "a"), ("float", "a"), ("NoneType", "true")] * 2


@pytest.mark.parametrize("zone", ["UTC"])
def test_only_the_first_of_similar_records_is_converted(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    database = site.database
    site.sql.run(
        *("CREATE CLASS Item", "CREATE PROPERTY Item.size LONG", "CREATE PROPERTY Item.fee DECIMAL"),
        *("CREATE PROPERTY Item.state STRING (DEFAULT 'new')", "CREATE PROPERTY Item.owner STRING (DEFAULT 'none')"),
    )
    items = [
        {"@class": "Item", "size": size, "price": size / 3, "owner": f"o{size}", "fee": -size} for size in range(4)
    ]
    for item in items:
        database.command("INSERT INTO Item CONTENT ?", [item])
    inserted = list(database.scan(class_name="Item"))

    convert_field = create_autospec(PropertyConverter.convert_field, side_effect=PropertyConverter.convert_field)
    monkeypatch.setattr(PropertyConverter, "convert_field", convert_field)
    rids = [written.rid for written in database.write([create(item) for item in items])]
    assert [database.get_one(rid).body for rid in rids] == [record.body for record in inserted]
    database.write([update(rid, {**item, "size": 9}) for rid, item in zip(rids, items, strict=True)])
    for rid, item in zip(rids, items, strict=True):
        assert database.get_one(rid).body == encode_document({**item, "size": Long(9), "fee": Decimal(item["fee"])})
    assert convert_field.call_count == 4

    site.sql.run('CREATE PROPERTY Item.id STRING (DEFAULT "uuid()")')
    written = database.write([create(item) for item in items])
    assert len({database.get_one(item.rid)["id"] for item in written}) == len(items)


@pytest.mark.parametrize("zone", ["UTC", "Europe/Rome", "Pacific/Honolulu"])
def test_column_of_a_date_property_is_a_date(site: Site) -> None:
    database = site.database
    site.write({"day": DAY, "holidays": [DAY], "address": {"since": DAY}})
    [event] = database.scan(class_name="Event")
    for statement in (
        "SELECT day AS found FROM Event",
        f"SELECT day AS found FROM {event.rid}",
        "SELECT max(day) AS found FROM Event GROUP BY day",
        "SELECT holidays[0] AS found FROM Event",
        "SELECT address.since AS found FROM Event",
        "SELECT holidays AS found FROM Event UNWIND found",
        "SELECT event.day AS found FROM (SELECT @rid AS event FROM Event)",
        "SELECT day AS found FROM (SELECT *, 1 AS one FROM Event)",
        "UPDATE Event SET status = 'seen' RETURN AFTER day AS found",
        "UPDATE Event SET status = 'new' RETURN BEFORE day AS found",
    ):
        rows = database.query(statement) if statement.startswith("SELECT") else database.command(statement).rows
        assert [row["found"] for row in rows] == [DAY], statement
    [row] = database.query("SELECT holidays, day.asDatetime() AS time FROM Event")
    assert row["holidays"] == [DAY]
    assert type(row["time"]) is datetime


@pytest.mark.parametrize(("zone", "day", "hours"), CHANGING_DAYS)
def test_day_on_which_the_clocks_change_at_midnight(site: Site, day: date, hours: list[int]) -> None:
    database = site.database
    midnights = [datetime.combine(day, time(), UTC) + timedelta(hours=hour) for hour in hours]
    for route in site.routes:
        route({"day": day})
        [record] = database.scan(class_name="Event")
        assert b'"day":%d' % (midnights[-1].timestamp() * 1_000) in record.body
        database.write([delete(record.rid)])
    for midnight in midnights:
        record = site.write_as_old_client(midnight)
        assert record["day"] == day
        for value in (day, str(day)):
            for condition in ("day = ?", "day >= ?", "ifnull(day, 0) = ?"):
                assert list(database.query(f"SELECT day FROM Event WHERE {condition}", [value])) == [{"day": day}]
        assert database.lookup("Event.day", [[day]]) == [[record]]
        for write in (site.write_as_old_client, lambda day: site.write({"day": day})):
            with pytest.raises(errors.DuplicateKey):
                write(day)
        database.write([delete(record.rid)])


@pytest.mark.parametrize("zone", ["Europe/Rome", "Pacific/Auckland", "Pacific/Honolulu"])
def test_date_of_an_old_client_is_found_and_collides(site: Site) -> None:
    database = site.database
    old = site.write_as_old_client(DAY)
    for route in (site.write, site.write_in_transaction, site.insert):
        with pytest.raises(errors.DuplicateKey, match=old.rid):
            route({"day": DAY})
    with pytest.raises(errors.DuplicateKey):
        database.write([expect_free_key("Event.day", [DAY])])
    site.write({"day": DAY + timedelta(days=1)})
    site.write({"day": DAY - timedelta(days=1)})
    assert database.lookup("Event.day", [[DAY]]) == [[old]]

    edge = create_edge(Key("Event.day", DAY), Key("Event.day", DAY + timedelta(days=1)), class_name="Follows")
    database.write([edge])
    database.run_transaction(lambda tx: tx.write([edge]))
    assert [(edge["out"], edge["weight"]) for edge in database.scan(class_name="Follows")] == [(old.rid, 1)] * 2

    database.command("ALTER PROPERTY Event.day READONLY true")
    assert database.change(old.rid, lambda event: {**event, "status": "seen"})["day"] == DAY
    assert database.lookup("Event.day", [[DAY]])[0][0]["status"] == "seen"


@pytest.mark.parametrize("zone", ["Europe/Rome"])
def test_time_of_day_is_dropped_from_a_new_date_but_kept_in_a_stored_one(site: Site) -> None:
    evening = datetime(2020, 7, 1, 22, 30, tzinfo=UTC)
    old = site.write_as_old_client(evening)
    site.database.write([update(old.rid, old)])
    site.write({"day": evening})
    assert [event["day"] for event in site.database.scan(class_name="Event")] == [evening, DAY]


@pytest.mark.parametrize("zone", ["UTC", "Europe/Rome"])
def test_update_keeps_nested_values(site: Site) -> None:
    noon = datetime(2020, 7, 1, 10, tzinfo=UTC)
    fields = {
        "status": "old",
        "holidays": [noon, "unknown"],
        "address": Document({"@class": "Address", "since": noon}),
        "others": {"first": [Document({"@class": "Address", "since": DAY})]},
    }
    [written] = site.sql.write([create(fields, class_name="Event")])
    site.database.change(written.rid, lambda event: {**event, "status": "seen"})
    site.database.run_transaction(lambda tx: tx.write([update(written.rid, tx.get_one(written.rid))]))
    assert site.database.get_one(written.rid).document() == {"@class": "Event", **fields, "status": "seen"}

    changed = site.database.change(written.rid, lambda event: {**event, "holidays": [*event["holidays"], str(DAY)]})
    assert changed["holidays"] == [noon, "unknown", DAY]
    assert site.database.get_one(written.rid) == changed


@pytest.mark.parametrize("zone", ["UTC", "Europe/Rome"])
def test_update_drops_a_new_time_of_day(site: Site) -> None:
    database = site.database
    site.write({"day": DAY})
    other = site.write_as_old_client(date(2020, 1, 1))
    morning = datetime(2020, 7, 2, 10, tzinfo=UTC)
    for write in (database.write, lambda operations: database.run_transaction(lambda tx: tx.write(operations))):
        with pytest.raises(errors.DuplicateKey):
            write([update(other.rid, {**other.document(), "day": morning})])
        write([update(other.rid, {**other.document(), "holidays": [morning, "2020-07-02"]})])
        assert database.get_one(other.rid)["holidays"] == [DAY, DAY]


@pytest.mark.parametrize("zone", ["Europe/Rome"])
def test_stale_read_of_a_date_needs_no_quorum(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: object, **_options: object) -> None:
        raise errors.NoLeader

    site.insert({"day": DAY})
    [event] = site.database.scan(class_name="Event")
    [undated] = site.sql.write([create({}, class_name="Address")])
    monkeypatch.setattr(AsyncRawClient, "get_definition", fail)
    monkeypatch.setattr(InstantConsensus, "await_read_barrier", fail)
    for read in (
        lambda database: database.get_one(event.rid, stale=True),
        lambda database: database.lookup("Event.day", [[DAY]], stale=True)[0][0],
        lambda database: list(database.scan(class_name="Event", stale=True)).pop(),
    ):
        with site.sql.cluster.client(timeout_s=10) as client:
            assert read(client.database(NAME))["day"] == DAY

    monkeypatch.undo()
    monkeypatch.setattr(AsyncRawClient, "get_definition", fail)
    with site.sql.cluster.client() as client:
        assert client.database(NAME).get_one(undated.rid) is not None


@pytest.mark.parametrize("zone", ["CET", "Asia/Beirut", "America/New_York", "EST5EDT", "Pacific/Auckland"])
def test_date_at_noon_does_not_collide_with_the_next_day(site: Site, zone: str) -> None:
    for day in (date(2020, 1, 2), DAY):
        site.write_as_old_client(day)
        site.write_as_old_client(datetime.combine(day - timedelta(days=1), time(12), ZoneInfo(zone)))


@pytest.mark.parametrize("zone", ["Europe/Rome", "Europe/London", "America/New_York"])
def test_date_in_the_last_hour_of_a_winter_day_stays_on_that_day(site: Site, zone: str) -> None:
    site.sql.run("ALTER PROPERTY Event.day MAX '9000-01-01'")
    for day in (date(2020, 1, 1), date(2020, 3, 7), date(8999, 12, 31)):
        site.write({"day": day + timedelta(days=1)})
        site.write_as_old_client(datetime.combine(day, time(23), ZoneInfo(zone)))
    site.write_as_old_client(datetime.combine(date(9000, 1, 1), time(23), ZoneInfo(zone)))


@pytest.mark.parametrize("in_steps", [False, True])
@pytest.mark.parametrize("zone", ["Europe/Rome", "Pacific/Honolulu"])
def test_unique_index_is_not_built_over_two_forms_of_a_day(
    site: Site, in_steps: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quiesce_node.api.databases.needs_stepwise_index_build", lambda *_: in_steps)
    database = site.database
    database.command("DROP INDEX Event.day")
    for days in range(3):
        site.write({"day": DAY + timedelta(days), "status": "old"})
    old = site.write_as_old_client(DAY + timedelta(days=1))
    for name, fields in {"byDay": "day", "byStatus": "status, day"}.items():
        with pytest.raises(errors.DuplicateKey, match=old.rid):
            database.command(f"CREATE INDEX {name} ON Event ({fields}) UNIQUE")
    database.command("CREATE INDEX repeated ON Event (day) NOTUNIQUE")
    database.write([delete(old.rid)])
    database.command("CREATE INDEX single ON Event (day) UNIQUE")


@pytest.mark.parametrize("zone", ["Europe/Rome"])
def test_merge_does_not_add_another_form_of_a_day_to_a_unique_index(site: Site) -> None:
    old = site.write_as_old_client(DAY)
    site.sql.run("CREATE CLASS Fair EXTENDS Base", "CREATE PROPERTY Fair.day DATE")
    site.database.write([create({"day": DAY}, class_name="Fair")])
    # A merge publishes its records in the same way: their record clusters join the class of the index.
    with pytest.raises(errors.DuplicateKey, match=old.rid):
        site.database.command("ALTER CLASS Fair SUPERCLASS Event")


@pytest.mark.parametrize("zone", ["Europe/Rome", "Europe/London", "America/Havana", "Pacific/Honolulu"])
def test_date_of_an_old_client_collides_with_a_stored_local_midnight(site: Site) -> None:
    for day in (DAY, date(2020, 1, 2), date(1815, 12, 10)):
        site.write({"day": day})
        for operation in (
            create({"day": day, "status": "old"}, class_name="Event"),
            expect_free_key("Event.day", [day]),
        ):
            with pytest.raises(errors.DuplicateKey):
                site.sql.write([operation])
        site.write_as_old_client(day + timedelta(days=1))
        site.write_as_old_client(day - timedelta(days=1))


@pytest.mark.parametrize("zone", ["Europe/Rome", "America/Sao_Paulo", "Pacific/Auckland", "Pacific/Honolulu"])
def test_bounds_of_a_date_are_calendar_days(site: Site) -> None:
    site.sql.run("ALTER PROPERTY Event.day MIN '2020-01-01'", "ALTER PROPERTY Event.day MAX '2020-12-31'")
    for day in (date(2020, 1, 1), date(2020, 12, 31)):
        site.write({"day": day})
    for day in (date(2019, 12, 31), date(2021, 1, 1)):
        for route in (site.write, site.insert):
            with pytest.raises(errors.ConstraintViolated):
                route({"day": day})


@pytest.mark.parametrize("zone", ["UTC", "Europe/Rome", "America/New_York"])
def test_bounds_of_a_datetime_are_local_times(site: Site) -> None:
    def check_bounds(*, refused: list[str], accepted: list[str]) -> None:
        for text in accepted:
            site.insert({"start": text})
        for text in refused:
            with pytest.raises(errors.ConstraintViolated):
                site.insert({"start": text})

    # The first bound is in winter, and the second in summer.
    site.sql.run("CREATE PROPERTY Event.start DATETIME (MIN '2020-01-01 09:00:00', MAX '2020-07-01 17:00:00')")
    site.sql.run("DROP INDEX Event.day")
    check_bounds(
        accepted=["2020-01-01 09:00:00", "2020-07-01 17:00:00"], refused=["2020-01-01 08:59:59", "2020-07-01 17:00:01"]
    )
    # In Rome, the clocks repeat this hour. A number of milliseconds has no time zone.
    site.sql.run("ALTER PROPERTY Event.start MAX '2020-10-25 02:30:00'", "ALTER PROPERTY Event.start MIN '5'")
    check_bounds(accepted=["2020-10-25 02:30:00", "5"], refused=["2020-10-25 02:30:01", "4"])


@pytest.mark.parametrize("zone", ["UTC"])
@pytest.mark.parametrize("route", ["write", "transaction"])
def test_temporary_id_replaces_links_but_not_text(site: Site, route: str) -> None:
    new_id = RID(-1, -2)
    text = str(new_id)
    texts = {"note": text, "code": text, "tags": {text}, "nested": {text: [text]}}
    links = {"me": new_id, "mixed": [new_id, text], "host": text, "status": new_id}
    site.sql.run("CREATE PROPERTY Event.votes EMBEDDEDMAP LONG")
    maps = {"votes": {new_id: 5}, "ranks": {new_id: 5}}
    others = {"part": Document({"a": 1})}
    operations = [create(texts | links | maps | others, class_name="Event", temporary_id=new_id)]
    if route == "write":
        site.database.write(operations)
    else:
        site.database.run_transaction(lambda tx: tx.write(operations))
    [event] = site.database.scan(class_name="Event")
    assert {name: event[name] for name in texts} == texts
    assert [event[name] for name in links] == [event.rid, [event.rid, text], event.rid, event.rid]
    assert type(event["status"]) is str
    assert [event[name] for name in maps] == [{event.rid: 5}] * 2


@pytest.mark.parametrize("zone", ["UTC"])
@pytest.mark.parametrize("statement", ["DROP CLASS Address", "CREATE PROPERTY Address.city STRING"])
def test_schema_statement_is_refused_in_a_replaced_database(
    site: Site, statement: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.sql.run("DROP PROPERTY Event.address")
    alter_schema = AsyncRawClient.alter_schema

    async def replace_and_alter(raw: AsyncRawClient, *arguments: Any, **options: Any) -> Any:
        async with site.sql.cluster.connect(has_faults=False) as client:
            await client.drop_database(NAME)
            await (await client.create_database(NAME)).create_class("Address")
        return await alter_schema(raw, *arguments, **options)

    monkeypatch.setattr(AsyncRawClient, "alter_schema", replace_and_alter)
    with pytest.raises(errors.DatabaseReplaced):
        site.database.command(statement)
    with site.sql.cluster.client() as client:
        classes = client.raw.get_definition(NAME).classes
    assert [list(definition.properties) for definition in classes if definition.name == "Address"] == [[]]


@pytest.mark.parametrize("zone", ["UTC"])
def test_concurrent_schema_statements_both_take_effect(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    alter_schema = AsyncRawClient.alter_schema
    rivals = []

    async def alter_after_rival(raw: AsyncRawClient, *arguments: Any, **options: Any) -> Any:
        if rivals:
            async with site.sql.cluster.connect(has_faults=False) as client:
                await client.database(NAME).command(rivals.pop())
        return await alter_schema(raw, *arguments, **options)

    monkeypatch.setattr(AsyncRawClient, "alter_schema", alter_after_rival)
    for statement, rival in (
        ("ALTER PROPERTY Address.country MIN 2", "ALTER PROPERTY Address.country MAX 3"),
        ("ALTER CLASS Address CUSTOM a=1", "ALTER CLASS Address CUSTOM b=2"),
    ):
        rivals.append(rival)
        site.database.command(statement)
    with site.sql.open_view() as view:
        country = view.schema.find_property("Address", "country")
        assert (country.min, country.max) == ("2", "3")
        assert dict(view.schema.get_class("Address").custom_fields) == {"a": "1", "b": "2"}


def test_schema_statement_works_below_level_6_and_on_a_node_of_0_7_0(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse_new_field(request: AlterSchemaRequest) -> None:
        if request.database_id or any(change.alter_class.HasField("expected") for change in request.changes):
            raise errors.InvalidRequest(detail="unknown field 4: the client is newer than this node")

    with SqlDatabase() as sql:
        sql.run("CREATE CLASS First")
        monkeypatch.setattr("quiesce_node.api.databases.validate_alter_request", refuse_new_field)
        sql.run("CREATE CLASS Second", "ALTER CLASS Second SUPERCLASS First", "INSERT INTO Second SET n = 1")
        assert sql.query("SELECT n FROM First") == [{"n": 1}]


@pytest.mark.parametrize("zone", ["UTC"])
def test_large_reads_are_complete(site: Site) -> None:
    """A new client's first large response does not fit into its unary call."""
    site.sql.run("CREATE INDEX Event.code ON Event (code) NOTUNIQUE")
    event = create({"code": "a", "text": "x" * 60_000}, class_name="Event")
    site.sql.run("DROP INDEX Event.day")
    rids = [written.rid for written in site.database.write([event] * 5)]
    for read in (
        lambda database: database.get(rids).values(),
        lambda database: database.lookup("Event.code", [["a"]])[0],
        lambda database: database.query("SELECT FROM Event WHERE code = 'a'"),
        lambda database: database.query("SELECT FROM Event WHERE code >= 'a'"),
    ):
        with site.sql.cluster.client() as client:
            database = client.database(NAME)
            # A query needs no view once the client knows the schema.
            list(database.query("SELECT FROM Address"))
            assert [record.rid for record in read(database)] == rids


@pytest.mark.parametrize("zone", ["UTC"])
def test_create_follows_defaults_that_another_client_changes(site: Site) -> None:
    def create_address() -> Any:
        [written] = site.database.write([create({}, class_name="Address")])
        return site.database.get_one(written.rid).get("country")

    assert create_address() == "IT"
    site.sql.run("ALTER PROPERTY Address.country DEFAULT 'FR'")
    assert create_address() == "FR"
    site.sql.run("DROP PROPERTY Address.country")
    assert create_address() is None


async def test_only_a_changed_schema_makes_the_client_repeat_a_write() -> None:
    cluster = InProcessCluster()
    database = await cluster.async_client.create_database(NAME)
    await database.create_class("Item", properties={"weight": "DOUBLE"})
    cluster.calls.clear()
    await asyncio.gather(*(database.write([create({"weight": 1}, class_name="Item")]) for _ in range(5)))
    assert (cluster.calls["write"], cluster.calls["get_definition"]) == (10, 1)

    cluster.calls.clear()
    with pytest.raises(errors.InvalidRequest, match="kind"):
        await database.write([Operation(create=Create(class_name="Item", body=b"{}"))])
    with pytest.raises(errors.InvalidRequest, match="no operations"):
        await database.write([])
    # The node's refusal might be that of 0.7.0, so the first write is tried once more without the digest.
    assert (cluster.calls["write"], cluster.calls["get_definition"]) == (3, 1)


async def test_replaced_primary_refuses_a_write_whose_client_lacks_the_schema() -> None:
    cluster = InProcessCluster()
    database = await cluster.async_client.create_database(NAME)
    await database.create_class("Item", properties={"weight": "DOUBLE"})
    cluster.apply(demote("successor"))
    with pytest.raises(errors.ReadOnlyCluster, match="successor"):
        await database.write([create({"weight": 1}, class_name="Item")])


async def test_client_completes_a_write_for_a_node_of_0_7_0(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse_digest(*_: object) -> None:
        raise errors.InvalidRequest(detail="unknown field 211")

    cluster = InProcessCluster()
    database = await cluster.async_client.create_database(NAME)
    await database.create_class("Item", properties={"name": "STRING"})
    monkeypatch.setattr(ViewProvider, "check_value_rules", refuse_digest)
    [written] = await database.write([create({"name": 1}, class_name="Item")])
    assert (await database.get_one(written.rid))["name"] == "1"


@pytest.mark.parametrize(
    "name",
    [
        *("Europe/Rome", "America/Havana", "Asia/Manila", "Pacific/Apia", "Pacific/Kwajalein", "Africa/Casablanca"),
        pytest.param(None, marks=pytest.mark.long, id="all"),
    ],
)
def test_logged_offsets_agree_with_the_time_zone_database(name: str | None) -> None:
    # The second range has the day on which Samoa crossed the date line.
    days = [*range(-200_000, 2_900_000, 4_999), *range(15_330, 15_345), *range(-50_000, 50_000, 293)]
    for zone_name in [name] if name else available_timezones() - {"UTC"}:
        zone = ZoneInfo(zone_name)
        offsets = measure_zone_offsets(zone_name)
        for day in days:
            for midnight_ms in list_midnights(zone, day):
                if find_day(zone, midnight_ms) == day:
                    assert offsets.find_utc_midnight(midnight_ms) == day * DAY_MS, (zone, day)
            assert set(offsets.list_forms(day * DAY_MS)) == {day * DAY_MS, *list_midnights(zone, day)}, (zone, day)


@pytest.mark.parametrize("type_name", ["STRING", "ANY"])
def test_unsupported_regexp_refuses_changed_values_from_level_6(type_name: str) -> None:
    code = PropertyDefinition(name="code", type=type_name, regexp="(?=.*[0-9]).*")
    item = ClassDefinition(name="Item", default_cluster_id=9, cluster_ids=[9], properties=[code])
    with InProcessCluster() as cluster, cluster.client() as client:
        cluster.load_database(Definition(name=NAME, clusters=[RecordCluster(id=9, name="item")], classes=[item]))
        database = client.database(NAME)
        [old] = database.write([create({"code": "a"}, class_name="Item")])

        raise_level(cluster)
        for operation in (create({"code": "b"}, class_name="Item"), update(old.rid, {"@class": "Item", "code": "b"})):
            with pytest.raises(errors.ConstraintViolated, match=r"look-ahead .* ALTER PROPERTY Item\.code REGEXP"):
                database.write([operation])
        database.write([create({}, class_name="Item"), update(old.rid, {"@class": "Item", "code": "a", "seen": 1})])
        database.command("ALTER PROPERTY Item.code REGEXP null")
        database.write([create({"code": "b"}, class_name="Item")])
