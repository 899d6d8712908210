"""The data of the recorded repositories, which all later versions must restore. record_continuous.py records one.

Each archive has an encrypted repository, its keys, and `expected.json`: what the running cluster answered.
"""

import json
import os
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from dev.harness.cluster import Cluster, use_test_certificate
from quiesce import Client, create

ARCHIVES = Path(__file__).resolve().parent / "repositories"
_SCHEMA = (
    "CREATE CLASS Person",
    "CREATE PROPERTY Person.name STRING (COLLATE ci)",
    "CREATE PROPERTY Person.city STRING",
    "CREATE INDEX Person.name ON Person (name) UNIQUE",
    "CREATE INDEX Person.city ON Person (city) NOTUNIQUE",
    "CREATE CLASS Dropped",
    "INSERT INTO Dropped SET name = 'gone'",
    "INSERT INTO Person SET name = 'Größe', city = 'Köln'",
    "INSERT INTO Person SET name = 'ΟΔΥΣΣΕΥΣ', city = 'Ιθάκη'",
)
# They change only the first of two pages. So the second snapshot needs a pack of the first one.
CHANGES = (
    "UPDATE Person SET city = 'Bonn' WHERE name = 'person 3'",
    "DELETE FROM Person WHERE name = 'person 4'",
    "DROP CLASS Dropped",
)
_QUERIES = (
    "SELECT city FROM Person WHERE name = 'GRÖßE'",
    "SELECT city FROM Person WHERE name = 'ΟΔΥΣΣΕΥΣ'",
    "SELECT city FROM Person WHERE name = 'PERSON 4'",
    "SELECT name FROM Person WHERE city = 'Bonn'",
)


def read_content(client: Client) -> dict[str, object]:
    """Return all records of a cluster, and the answers to queries that use its indexes."""
    names = sorted(database.name for database in client.raw.list_databases() if database.name != "system")
    records = {
        name: [
            [str(record.rid), record.version, record.body.hex()]
            for cluster in client.raw.get_definition(name).clusters
            for record in client.database(name).scan(cluster=cluster.id)
        ]
        for name in names
    }
    answers = {query: [dict(row) for row in client.database("shop").query(query)] for query in _QUERIES}
    return {"records": records, "answers": answers}


def run_command(*arguments: str | Path) -> None:
    """Run the `quiesce` command of the version that records."""
    subprocess.run([Path(sys.executable).with_name("quiesce"), *arguments], check=True, timeout=120)


def back_up(cluster: Cluster) -> str:
    """Make a backup, and return the id of its snapshot."""
    with cluster.backups() as backups:
        return backups.create().wait().snapshot_id


@contextmanager
def record_cluster(name: str, expected: Mapping[str, object]) -> Iterator[tuple[Cluster, Client]]:
    """Yield a cluster with data and a policy. Then write its archive, with what the caller has put into `expected`."""
    with tempfile.TemporaryDirectory() as scratch:
        directory = Path(scratch)
        use_test_certificate(directory / "certificates")
        cluster = Cluster(directory, size=1)
        key = directory / "cluster.key"
        recovery_key = directory / "recovery.key"
        run_command("repository", "init", cluster.repository, "--key-file", key, "--recovery-key-file", recovery_key)
        os.environ |= {"QUIESCE_KEY_FILE": str(key), "QUIESCE_CLUSTER": cluster.addresses}
        with cluster, cluster.client() as client:
            run_command("import", "examples/all-types-3.2.34.json.gz", "--database", "types")
            client.create_database("shop")
            for statement in _SCHEMA:
                client.database("shop").command(statement)
            people = [{"name": f"person {number}", "city": "Ulm"} for number in range(1_100)]
            client.database("shop").write([create(person, class_name="Person") for person in people])
            policy = ("nightly", "--cron", "30 2 29 2 *", "--coordinator", cluster.coordinator_address)
            run_command("policies", "create", *policy)
            yield cluster, client
        (directory / "expected.json").write_text(json.dumps(expected))
        with tarfile.open(ARCHIVES / f"{name}.tar.xz", "w:xz") as archive:
            for member in (cluster.repository.name, key.name, recovery_key.name, "expected.json"):
                archive.add(directory / member, member)
