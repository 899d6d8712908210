"""The application of a recorded site: it writes the data, and reads all that a cluster stores.

The recorder runs this file with the interpreter of a release, so it imports nothing but the client library:

    python site_client.py FUNCTION NODES COORDINATORS

The tests call the same functions with the current library, and compare the results with the recorded ones.
"""

import json
import sys
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from quiesce import RID, Client, Coordinator, Document, create, records

type Json = dict[str, Any]

VALUES = {
    "boolean": True,
    "string": 'Größe "𝄞"\n',
    "null": None,
    "byte": records.Byte(-128),
    "short": records.Short(32_767),
    "integer": -(2**31),
    "long": 2**63 - 1,
    "float": records.Float(0.5),
    "double": 1e-300,
    "decimal": Decimal("12345678901234567890.1200"),
    "datetime": datetime(1969, 7, 20, 20, 17, 40, 123_000, UTC),
    "date": date(2000, 2, 29),
    "binary": bytes(range(256)),
    "link": RID("#5:0"),
    "link_list": [RID("#5:0"), RID("#5:0")],
    "link_set": {RID("#5:0")},
    "link_map": {"first": RID("#5:0")},
    "list": [1, "two", [3.5]],
    "set": {"a"},
    "map": {"nested": {"key": 1}},
    "embedded": Document({"street": "Ring"}),
}
_SCHEMA = (
    "CREATE CLASS Person",
    "CREATE PROPERTY Person.name STRING (COLLATE ci, MANDATORY TRUE)",
    "CREATE PROPERTY Person.city STRING",
    "CREATE PROPERTY Person.age INTEGER (MIN 0)",
    "CREATE PROPERTY Person.tags EMBEDDEDLIST STRING",
    "CREATE INDEX Person.name ON Person (name) UNIQUE",
    "CREATE INDEX Person.city_age ON Person (city, age) NOTUNIQUE",
    "CREATE INDEX Person.tags ON Person (tags) NOTUNIQUE",
    "CREATE CLASS Employee EXTENDS Person",
    "CREATE CLASS Offer",
    "CREATE PROPERTY Offer.code STRING",
    "CREATE PROPERTY Offer.price DECIMAL",
    "CREATE PROPERTY Offer.day DATE",
    "CREATE INDEX Offer.code ON Offer (code) DICTIONARY",
    "CREATE INDEX Offer.price ON Offer (price) NOTUNIQUE_HASH_INDEX",
    "CREATE INDEX Offer.day ON Offer (day) UNIQUE_HASH_INDEX",
    "CREATE CLASS City EXTENDS V",
    "CREATE CLASS Road EXTENDS E",
    "CREATE CLASS Sample",
    "CREATE CLASS Dropped",
)
_FIRST_RECORDS = (
    "INSERT INTO Person SET name = 'Größe', city = 'Köln', age = 36, tags = ['new', 'vip']",
    "INSERT INTO Employee SET name = 'ΟΔΥΣΣΕΥΣ', city = 'Ιθάκη', tags = ['vip']",
    "INSERT INTO Offer SET code = 'spring', price = 9.5, day = '2001-03-20'",
    "INSERT INTO Offer SET code = 'spring', price = 9.5, day = '2002-03-20'",
    # The older record takes the DICTIONARY key back, which a snapshot must store in an owner page.
    "UPDATE Offer SET code = 'other' WHERE day = '2001-03-20'",
    "UPDATE Offer SET code = 'spring' WHERE day = '2001-03-20'",
    "INSERT INTO Dropped SET name = 'gone'",
    "CREATE VERTEX City SET name = 'Köln'",
    "CREATE VERTEX City SET name = 'Bonn'",
    "CREATE EDGE Road FROM (SELECT FROM City WHERE name = 'Köln') TO (SELECT FROM City) SET km = 30",
)
# The keys to look up in each index of `shop`, including keys that only some recovery points have.
_INDEX_KEYS: dict[str, list[list[object]]] = {
    "Person.name": [["GRÖßE"], ["ΟΔΥΣΣΕΥΣ"], *([f"PERSON {number}"] for number in (3, 4, 5, 1_099))],
    "Person.city_age": [["Köln", 36], ["Bonn", 3], ["Bonn", 5], ["Ulm", 5]],
    "Person.tags": [["new"], ["vip"]],
    "Offer.code": [["spring"]],
    "Offer.price": [[Decimal("9.5")]],
    "Offer.day": [[date(2001, 3, 20)]],
}
_QUERIES = (
    "SELECT name FROM Person WHERE city = 'Ulm' AND age > 97 ORDER BY name",
    "SELECT name, out('Road').name AS targets, in('Road').name AS sources FROM City ORDER BY name",
)


def write_data(client: Client) -> None:
    """Create the database `shop`. Its people fill two pages, so that a snapshot can reuse one and change the other."""
    client.create_database("shop")
    shop = client.database("shop")
    for statement in (*_SCHEMA, *_FIRST_RECORDS):
        shop.command(statement)
    people = [{"name": f"person {number}", "city": "Ulm", "age": number % 100} for number in range(1_100)]
    shop.write([create(person, class_name="Person") for person in people])
    shop.write([create(VALUES, class_name="Sample")])


def read_data(client: Client) -> Json:
    """Return the schemas and records of all databases, and the answers of indexes and edges."""
    names = sorted(database.name for database in client.raw.list_databases() if database.name != "system")
    shop = client.database("shop")
    lookups = {
        index: [[str(record.rid) for record in matches] for matches in shop.lookup(index, keys)]
        for index, keys in _INDEX_KEYS.items()
    }
    return {
        "database_names": names,
        "databases": {name: _read_database(client, name) for name in names},
        "lookups": lookups,
        "answers": {query: [dict(row) for row in shop.query(query)] for query in _QUERIES},
    }


def _read_database(client: Client, name: str) -> Json:
    definition = client.raw.get_definition(name)
    return {
        **_to_json(definition, "classes", "indexes", "preserved"),
        "clusters": [_to_json(cluster, "id", "name", "records") for cluster in definition.clusters],
        "records": [
            f"{record.rid} {record.version} {record.body!r}"
            for cluster in definition.clusters
            for record in client.database(name).scan(cluster=cluster.id)
        ],
    }


def read_users(client: Client) -> Json:
    """Return the users by name, with their tokens."""
    fields = ("roles", "databases", "locked", "created_ms", "tokens")
    return {user.name: _to_json(user.proto, *fields) for user in client.users.list()}


def read_audit_log(client: Client) -> Json:
    """Return the audit entries by their chain and number."""
    entries = client.audit.list_entries(since=datetime.fromtimestamp(1, UTC))
    return {f"{entry.chain} {entry.number}": _to_json(entry.proto) for entry in entries}


def read_policies(coordinator: Coordinator) -> Json:
    """Return the settings of the policies by name."""
    return {policy.proto.spec.name: _to_json(policy.proto.spec) for policy in coordinator.policies.list()}


def read_jobs(coordinator: Coordinator) -> Json:
    """Return the backups, drills and recoveries by id."""
    jobs = [*coordinator.backups.list(), *coordinator.drills.list(), *coordinator.recoveries.list()]
    fields = ("kind", "state", "snapshot_id", "policy", "user", "started_ms", "ended_ms", "events")
    return {job.id: _to_json(job.proto, *fields) for job in jobs}


def read_repositories(coordinator: Coordinator) -> Json:
    """Return the protection of each repository, and when the recovery kits that cover it were written."""
    return {
        status.name: {
            "protection": _to_json(status.proto.expected),
            "kits_written_ms": [receipt.written_ms for receipt in status.proto.kits.receipts],
        }
        for status in coordinator.snapshots.list_repositories()
    }


def read_snapshots(coordinator: Coordinator) -> Json:
    """Return the snapshots of each repository by id, with their labels, pins and drills."""
    return {
        name: {summary.id: _to_json(summary.proto) for summary in coordinator.snapshots.list(name)}
        for name in ("default", "offsite")
    }


def read_restore_points(coordinator: Coordinator) -> Json:
    """Return the restore points by name."""
    fields = ("cluster_id", "position", "time_ms", "user")
    return {point.name: _to_json(point.proto, *fields) for point in coordinator.restore_points.list()}


def _to_json(message: Message, *fields: str) -> Json:
    """Return these fields of a message, or all. Default values are included, so that they are compared too."""
    document = MessageToDict(message, always_print_fields_with_no_presence=True, preserving_proto_field_name=True)
    return {name: document[name] for name in fields or document}


def main(function_name: str, nodes: str, coordinators: str) -> None:
    """Call a function of this file with the credentials of the current context, and print its result."""
    if function_name in ("write_data", "read_data", "read_users", "read_audit_log"):
        connection: Client | Coordinator = Client(nodes, timeout=120)
    else:
        connection = Coordinator(coordinators, timeout=120)
    with connection:
        print(json.dumps(globals()[function_name](connection)))


if __name__ == "__main__":
    main(*sys.argv[1:])
