"""An update stores the fields that it does not assign byte for byte, so the undo of a type change is exact."""

import asyncio
from collections.abc import Callable
from itertools import permutations
from pathlib import Path

import msgspec
import pytest

from quiesce import errors, update
from quiesce.client import Database
from quiesce.records import RID
from quiesce.v1.databases_pb2 import AlterProperty, PropertyDefinition, SchemaChange
from quiesce_cli.web.server import WebServer
from quiesce_core.recovery.fields import split_body
from tests.support.cluster.database import NAME, run_before_next_write
from tests.support.core.archived_site import ArchivedSite, site
from tests.support.core.site import ADA
from tests.support.nodes import entries
from tests.support.tools.asgi import LOGGED_IN, send_request

__all__ = ["site"]

# For each type: a value as this client encodes it, and its type code.
VALUES = {
    "BOOLEAN": ("true", ""),
    "BYTE": ("7", "b"),
    "SHORT": ("7", "s"),
    "INTEGER": ("7", ""),
    "LONG": ("5000000000", "l"),
    "FLOAT": ("0.5", "f"),
    "DOUBLE": ("19.99", "d"),
    "DECIMAL": ("1.50", "c"),
    "STRING": ('"7"', ""),
    "BINARY": ('"AAEC"', "b"),
    "DATE": ("86400000", "a"),
    "DATETIME": ("1705011200123", "t"),
    "LINK": ('"#6:0"', "x"),
    "LINKLIST": ('["#6:0"]', "z"),
    "LINKSET": ('["#6:0"]', "n"),
    "LINKBAG": ('["#6:0"]', "g"),
    "LINKMAP": ('{"a":"#6:0"}', "m"),
    "EMBEDDED": ('{"@type":"d","@version":0,"a":1}', ""),
    "EMBEDDEDLIST": ("[1,2]", ""),
    "EMBEDDEDSET": ("[1,2]", "e"),
    "EMBEDDEDMAP": ('{"a":1}', ""),
}
# Values from other clients, which decoding and encoding would change.
FOREIGN_VALUES = {
    "exponent": ("1.0E3", ""),
    "digits": ("0.1000000000000000000001", ""),
    "escape": ('"Vitr\\u00e9"', ""),
    "unsorted": ("[2, 1]", "e"),
    "textual": ('"2014-05-13 16:53:20"', "t"),
    "in_stock": ("1E0", ""),
}
# Each of these sets `other` to 1.
STATEMENTS = (
    "UPDATE {rid} SET other = 1",
    "UPDATE Item INCREMENT other = 1 WHERE @rid = {rid}",
    "UPDATE Item SET other = 1 UPSERT WHERE key = {rid.position}",
    "UPDATE (SELECT FROM Item WHERE @rid = {rid} ORDER BY other) MERGE {{'other': 1}}",
    "LET item = SELECT FROM {rid}; UPDATE $item SET other = 1 REMOVE missing RETURN AFTER",
    "BEGIN; CREATE EDGE Knows FROM {rid} TO #6:0; UPDATE {rid} SET other = 2; UPDATE {rid} SET other = 1; COMMIT",
)


def build_body(class_name: str, values: dict[str, tuple[str, str]]) -> bytes:
    members = ",".join(f'"{name}":{text}' for name, (text, _) in values.items())
    types = ",".join(f"{name}={code}" for name, (_, code) in values.items() if code)
    return f'{{"@class":"{class_name}",{members},"@fieldTypes":"{types}"}}'.encode()


def read_stored(site: ArchivedSite, rid: RID, names) -> dict:
    fields = split_body(site.read(rid).body)
    return {name: fields.get(name) for name in names}


def change_types(site: ArchivedSite, types: dict[str, str]) -> None:
    changes = (AlterProperty(class_name="Item", property=PropertyDefinition(name=n, type=t)) for n, t in types.items())
    site.user = "migrator"
    site.alter_schema([SchemaChange(alter_property=change) for change in changes])
    site.user = "app"


def create_item(site: ArchivedSite, values: dict[str, tuple[str, str]]) -> RID:
    cluster = site.schema.get_class("Item").default_cluster_id
    [written] = site.write([entries.create_in(cluster, build_body("Item", values))])
    return written.rid


def send_back_over_http(site: ArchivedSite, method: str, rid: RID) -> None:
    async def send() -> None:
        path = f"/document/{NAME}/{rid[1:]}"
        async with site.cluster.connect() as client:
            server = WebServer(client, "", "localhost:2480")
            served = await send_request(server, "GET", path, LOGGED_IN)
            body = msgspec.json.decode(served.body) | {"other": 1}
            if method == "POST":
                path = f"/batch/{NAME}"
                body = {"operations": [{"type": "u", "record": body}]}
            response = await send_request(server, method, path, LOGGED_IN, msgspec.json.encode(body))
            assert response.status == 200, response.error

    asyncio.run(send())


def list_routes(site: ArchivedSite, database: Database) -> list[Callable[[RID], object]]:
    def update_busy_vertex(rid: RID) -> None:
        run_before_next_write(site, lambda: site.sql(f"CREATE EDGE Knows FROM {rid} TO {ADA}"))
        site.sql(f"UPDATE {rid} SET other = 1")

    return [
        *(lambda rid, text=text: database.command(text.format(rid=rid)) for text in STATEMENTS),
        *(lambda rid, method=method: send_back_over_http(site, method, rid) for method in ("PATCH", "PUT", "POST")),
        update_busy_vertex,
        lambda rid: database.change(rid, lambda item: item | {"other": 1}),
    ]


@pytest.mark.parametrize(
    "types",
    [
        pytest.param(["INTEGER", "DOUBLE", "DECIMAL", "STRING", "EMBEDDED", "LINKSET"], id="some"),
        pytest.param(list(VALUES), id="all", marks=pytest.mark.long),
    ],
)
def test_undo_of_a_type_change_is_exact_after_updates_of_another_field(site: ArchivedSite, types: list[str]) -> None:
    pairs = {f"{old}_to_{new}": (old, new) for old, new in permutations(types, 2)}
    values = {name: VALUES[old] for name, (old, _) in pairs.items()}
    site.sql("CREATE CLASS Item EXTENDS V", "CREATE PROPERTY Item.key INTEGER", "CREATE INDEX Item.key UNIQUE")
    properties = [PropertyDefinition(name=name, type=old) for name, (old, _) in pairs.items()]
    site.alter_schema([SchemaChange(create_property={"class_name": "Item", "property": p}) for p in properties])

    with site.cluster.client() as client:
        database = client.database(NAME)
        # These encode all values again, so they keep each value and type, but not a foreign spelling.
        replacing_routes = [
            lambda rid: database.write([update(rid, database.get_one(rid) | {"other": 1})]),
            lambda rid: database.write([update(rid, site.read(rid).decode() | {"other": 1})]),
            lambda rid: database.run_transaction(
                lambda tx: tx.write([update(rid, site.read(rid).decode() | {"other": 1})])
            ),
        ]
        cases = [(route, values | FOREIGN_VALUES) for route in list_routes(site, database)]
        cases += [(route, values) for route in replacing_routes]
        rids = [
            create_item(site, fields | {"key": (str(key), ""), "other": ("0", "")})
            for key, (_, fields) in enumerate(cases)
        ]
        before = [read_stored(site, rid, fields) for rid, (_, fields) in zip(rids, cases, strict=True)]
        name = site.create_restore_point("before")
        change_types(site, {name: new for name, (_, new) in pairs.items()})
        for rid, (route, _) in zip(rids, cases, strict=True):
            route(rid)

    site.undo([], since_name=name, user="migrator")
    assert {p.name: p.type for p in properties}.items() <= {
        p.name: p.type for p in site.schema.get_class("Item").properties
    }.items()
    for rid, stored in zip(rids, before, strict=True):
        assert (site.read(rid)["other"], read_stored(site, rid, stored)) == (1, stored), rid


def add_mistyped_item(site: ArchivedSite) -> RID:
    """Store the number 7 in what then becomes a STRING property."""
    site.sql("CREATE CLASS Item", "CREATE PROPERTY Item.n INTEGER")
    rid = create_item(site, {"n": ("7", ""), "other": ("0", ""), "odd name": ("1", "")})
    change_types(site, {"n": "STRING"})
    return rid


@pytest.mark.parametrize("clause", ["SET n = n", "SET n = '7'", "MERGE {'n': 7}", "CONTENT {'n': 7}"])
def test_assigned_field_is_converted(site: ArchivedSite, clause: str) -> None:
    rid = add_mistyped_item(site)
    site.sql(f"UPDATE {rid} {clause}")
    assert site.read(rid)["n"] == "7"


def test_unconverted_value_is_indexed_and_returned_like_a_converted_one(site: ArchivedSite) -> None:
    rid = add_mistyped_item(site)
    site.sql("CREATE INDEX Item.n UNIQUE")
    with site.cluster.client() as client:
        assert client.database(NAME).command("UPDATE Item SET other = 1 RETURN AFTER n").rows == [{"n": "7"}]
    assert site.query("SELECT other FROM Item WHERE n = '7'") == [{"other": 1}]
    with pytest.raises(errors.DuplicateKey):
        site.sql("INSERT INTO Item SET n = 7")
    assert (site.read(rid)["n"], site.find_problems()) == (7, set())


def test_edge_in_a_transaction_keeps_its_other_fields(site: ArchivedSite) -> None:
    ends = {"out": ('"#6:0"', "x"), "in": ('"#6:1"', "x")}
    [edge] = site.write([entries.create_in(7, build_body("Knows", ends | FOREIGN_VALUES))])
    before = read_stored(site, edge.rid, FOREIGN_VALUES)
    with site.cluster.client() as client:
        client.database(NAME).command(f"BEGIN; UPDATE {edge.rid} SET other = 1; COMMIT")
    assert read_stored(site, edge.rid, FOREIGN_VALUES) == before


def test_record_without_a_mandatory_field_can_be_updated_and_the_update_undone(site: ArchivedSite) -> None:
    site.sql("CREATE PROPERTY Person.email STRING (MANDATORY true)")
    wrong = site.run("UPDATE Person SET age = 0")
    site.undo(wrong)
    assert site.read(ADA)["age"] == 30


def test_below_level_6_the_refusal_names_the_remedy(tmp_path: Path) -> None:
    site = ArchivedSite(tmp_path, level=5)
    rid = add_mistyped_item(site)
    with pytest.raises(errors.ConstraintViolated, match=r"7 is not of type STRING\. Below cluster level 6.* Assign"):
        site.sql("UPDATE Item SET other = 1")
    wrong = site.run("UPDATE Item SET other = 1, n = n")
    site.sql("CREATE PROPERTY Item.email STRING (MANDATORY true)")
    with pytest.raises(errors.UndoWriteRejected, match="remove that constraint"):
        site.undo(wrong)
    assert site.read(rid)["other"] == 1


def test_read_modify_write_reads_the_record_once(site: ArchivedSite) -> None:
    site.sql("CREATE PROPERTY Person.balance DOUBLE")
    with site.cluster.client() as client:
        database = client.database(NAME)
        site.answers.clear()
        database.write([update(ADA, database.get_one(ADA) | {"balance": 1})])
        database.change(ADA, lambda person: person | {"balance": 2})
    assert (site.answers["Get"], repr(site.read(ADA)["balance"])) == (2, "2.0")
