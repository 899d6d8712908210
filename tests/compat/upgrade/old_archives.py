"""The archives that hold only a repository or one data directory. Never change or delete one.

They are all that exists of the versions before 0.6.0. New releases are recorded as whole sites: see site_files.py.

* `repositories/*.tar.xz` has an encrypted repository, its keys, and `expected.json`: what the cluster answered.
* `data-directory-*.tar.xz` has the directory of a node that was stopped cleanly, and a repository with its snapshot.
"""

from pathlib import Path

from quiesce import Client

ARCHIVES = Path(__file__).resolve().parent / "repositories"
# The password of the user `ada` in the repositories with continuous backup.
PASSWORD = "correct horse"
# The people in the data directories.
NAMES = ["Ada", "Grace"]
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


def get_archive_path(version: str) -> Path:
    """Return the file with the data directory that a version has recorded."""
    return Path(__file__).resolve().with_name(f"data-directory-{version}.tar.xz")
