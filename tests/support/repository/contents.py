"""Reads and damages the content of a repository."""

from quiesce_core.repository import Repository
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from tests.support.nodes.snapshots import MemoryStore


def overwrite_object(repository: Repository, name: str, data: bytes | None) -> None:
    """Put other bytes in the place of an object, or remove it."""
    repository.objects.delete(name)
    if data is not None:
        assert repository.objects.put_if_absent(name, data)


def list_object_names(repository: Repository) -> list[str]:
    """Return the names of all objects, except for the format file."""
    return sorted(
        found.name for prefix in ("packs", "snapshots", "tables") for found in repository.objects.list_objects(prefix)
    )


Bodies = dict[tuple[str, int, int], bytes]


def read_live_records(store: MemoryStore) -> Bodies:
    """Return the records of a store by database, record cluster and position."""
    names = {database.id: database.name for database in store.definitions}
    return {(names[database], *place): body for (database, *place), (_, _, body) in store.records.items()}


def read_snapshot_records(repository: Repository, snapshot_id: str) -> Bodies:
    """Return the records of a snapshot in the same form."""
    point = RecoveryPoint(repository, repository.read_manifest(snapshot_id))
    return {
        (database.definition.name, record.cluster, record.position): record.body
        for database in point.open_databases(("world", "atlas"))
        for records in database.read_pages(database.list_pages())
        for record in records
    }
