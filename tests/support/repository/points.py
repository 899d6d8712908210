"""Real repositories with snapshots of given documents, without any daemon.

For more control, use the parts directly: `new_replica` and `back_up` in tests/support/nodes/restored.py, with the
commands of tests/support/nodes/entries.py. `take_snapshot` in tests/support/nodes/snapshots.py makes a snapshot
of a `MemoryStore`, which takes any bytes at any position.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from tests.support.nodes.entries import Replica, alter, create, new_class, new_database, write
from tests.support.nodes.restored import back_up, new_replica

# The fields of documents, by database and class.
Documents = Mapping[str, Mapping[str, Sequence[Mapping[str, Any]]]]


def fill_replica(replica: Replica, documents: Documents) -> None:
    """Create databases, classes and documents. The first class of a database gets record cluster 6, the next one 7."""
    for database, classes in documents.items():
        replica.apply_ok(new_database(database))
        for class_name, class_documents in classes.items():
            replica.apply_ok(alter(new_class(class_name), database=database))
            for start in range(0, len(class_documents), 1000):
                batch = class_documents[start : start + 1000]
                replica.apply_ok(write(*(create(class_name, **fields) for fields in batch), database=database))


def back_up_as_point(replica: Replica, repository: Repository, snapshot_id: str) -> RecoveryPoint:
    """Publish a snapshot of a replica, and open it."""
    return RecoveryPoint(repository, back_up(replica, repository, snapshot_id))


def build_point(directory: Path, documents: Documents, snapshot_id: str = "s1") -> RecoveryPoint:
    """Return a snapshot of these documents, in the repository `directory / "repository"`."""
    replica = new_replica(directory / f"source-{snapshot_id}")
    try:
        fill_replica(replica, documents)
        repository = open_repository(directory / "repository", create=True)
        return back_up_as_point(replica, repository, snapshot_id)
    finally:
        replica.state.close()
