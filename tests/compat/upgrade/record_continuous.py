"""Records a repository with users, deltas, and record and link changes between and after its two snapshots.

    .venv/bin/python -m tests.compat.upgrade.record_continuous VERSION_OR_COMMIT

`expected.json` has a token, and for each recovery point the argument of `quiesce restore` and the content.
"""

import sys
import time
from datetime import UTC, datetime

from dev.harness import archiving
from dev.harness.cli import quiesce
from quiesce_core.repository import open_repository
from tests.compat.upgrade.record import CHANGES, back_up, read_content, record_cluster

PASSWORD = "correct horse"
# The recorded time has this distance to the writes before and after it.
_PAUSE_S = 1.5
# The archive stores these as link changes: of vertices that it has created itself, and then of vertices in a snapshot.
_NEW_VERTICES = ("CREATE VERTEX V SET name = 'Köln'", "CREATE VERTEX V SET name = 'Bonn'")
_EDGE_CHANGES = (
    "CREATE EDGE E FROM (SELECT FROM V) TO (SELECT FROM V)",
    "DELETE EDGE E WHERE out.name = 'Köln'",
)


def main() -> None:
    """Write the file for the version or commit in the first argument."""
    expected: dict[str, object] = {}
    with record_cluster(f"continuous-{sys.argv[1]}", expected) as (cluster, client):

        def record_point(name: str, argument: str) -> None:
            expected[name] = {"argument": argument, "content": read_content(client)}

        client.users.create("ada", password=PASSWORD, roles=["admin"])
        client.users.create("web", roles=["reader"])
        expected["token"] = client.users.create_token("web").token
        archiving.turn_on(cluster)
        shop = client.database("shop")
        for statement in (*CHANGES, *_NEW_VERTICES, *_EDGE_CHANGES):
            shop.command(statement)
        time.sleep(_PAUSE_S)
        record_point("time", f"--at={datetime.now(UTC).isoformat(timespec='milliseconds')}")
        time.sleep(_PAUSE_S)
        shop.command("UPDATE Person SET city = 'Bonn' WHERE name = 'person 5'")
        record_point("snapshot", snapshot_id := back_up(cluster))
        assert open_repository(cluster.repository).read_manifest(snapshot_id).totals.delta_pages
        shop.command("INSERT INTO Person SET name = 'person 4', city = 'Bonn'")
        for statement in _EDGE_CHANGES:
            shop.command(statement)
        answer = quiesce("restore-points", "create", "marked", f"--coordinator={cluster.coordinator_address}")
        assert answer.code == 0, answer.error
        record_point("restore point", "--at=marked")
        client.create_database("later")
        client.database("later").command("CREATE CLASS Note")
        client.database("later").command("INSERT INTO Note SET text = 'after the last snapshot'")
        archiving.wait_until_restorable(cluster)
        record_point("end", "--at=end")


if __name__ == "__main__":
    main()
