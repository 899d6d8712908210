"""The preflight checks of a restore, which also serve as its dry run. They change nothing, and read no record pages."""

from quiesce.errors import DamagedObject, InvalidRequest
from quiesce.internal.v1.peer_pb2 import Account
from quiesce.records.changes import ChangePosition
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.node_pb2 import RestoreExclusions
from quiesce.v1.users_pb2 import User
from quiesce_core.repository.repository import ObjectListing, Repository
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.repository.snapshots.revocations import revoke_access
from quiesce_core.repository.snapshots.users import read_changed_accounts, update_user_counts
from quiesce_core.repository.storage import storage
from quiesce_core.schema.grants import GRANT_LEVEL, bind_grant, covers_database, find_grant, get_identity
from quiesce_core.snapshot.manifest import DatabaseSummary, Manifest


def check_restorable(
    repository: Repository, manifest: Manifest, exclusions: RestoreExclusions, until: ChangePosition | None = None
) -> Manifest:
    """Check that a restore of a snapshot up to `until` can start, and return the manifest of the restored state.

    This reads the snapshot's tables and the archived changes, and validates the exclusions. The packs that the
    restore needs are only checked for existence and size.

    Raises:
        InvalidRequest: an excluded database or index is not in the snapshot.
        DamagedObject: a table is damaged, or a pack is missing or has the wrong size.
        The errors of `RecoveryPoint`.
    """
    point = RecoveryPoint(repository, manifest, until=until)
    table = point.table
    check_exclusions(point, exclusions)
    _, restored_manifest = read_restored_accounts(point, exclusions)

    rows = (row for row in table.rows if table.databases[row.database].name not in exclusions.databases)
    needed_digests = {table.packs[frame.pack].hex() for row in rows for frame in row.frames}
    missing_names = ObjectListing(repository, unusable_names=()).find_missing(manifest)
    missing_packs = missing_names.intersection(map(storage.format_pack_name, needed_digests))
    if missing_packs:
        raise repository.build_damage_error(min(missing_packs), "it is missing, or has the wrong size")
    return restored_manifest


def check_exclusions(point: RecoveryPoint, exclusions: RestoreExclusions) -> None:
    """Raise InvalidRequest if an excluded database or index is not in the snapshot."""
    manifest = point.manifest
    names = [database.name for database in manifest.databases]
    indexes = [index.partition("/") for index in exclusions.indexes]
    for name in (*exclusions.databases, *(database_name for database_name, _, _ in indexes)):
        if name not in names:
            raise InvalidRequest(detail=f"snapshot {manifest.snapshot_id} has no database `{name}` to exclude")
    for name, _, index_name in indexes:
        try:
            database = point.open_database(name).definition
        except DamagedObject:
            continue  # loading the database reports the damage with a remedy, unless the database is excluded
        if all(index.name != index_name for index in database.indexes):
            detail = f"snapshot {manifest.snapshot_id} has no index `{name}/{index_name}` to exclude"
            raise InvalidRequest(detail=detail)


def read_restored_accounts(point: RecoveryPoint, exclusions: RestoreExclusions) -> tuple[list[Account], Manifest]:
    """Return the accounts to restore (none if users are excluded), and the manifest with updated user counts.

    Raises:
        DamagedObject: the user table is damaged. The message explains how to restore without it.
    """
    if exclusions.users:
        return [], point.manifest
    try:
        accounts, manifest = read_changed_accounts(point.repository, point.manifest, point.account_changes)
    except DamagedObject as damage:
        detail = (
            f"{damage.fields['detail']}. As a result, the users cannot be restored. "
            "Add `exclude_users=True` to restore only the databases"
        )
        raise DamagedObject(**{**damage.fields, "detail": detail}) from damage
    if exclusions.revoked_access.users:
        accounts = revoke_access(accounts, exclusions.revoked_access)
        manifest = update_user_counts(manifest, accounts)
    for database in manifest.databases:
        if database.name in exclusions.databases and manifest.source.level >= GRANT_LEVEL:
            users = [account.user for account in accounts if database.name in account.user.databases]
            _suspend_grants(users, point, database)
    return accounts, manifest


def _suspend_grants(users: list[User], point: RecoveryPoint, database: DatabaseSummary) -> None:
    """Bind the grants for a database that a restore leaves out, as a drop does, so that they follow no successor."""
    try:
        definition = point.open_database(database.name).definition
    except DamagedObject:
        # Damage is the usual reason to leave a database out.
        definition = Database(id=database.id)
    for user in users:
        if covers_database(find_grant(user, database.name), definition):
            bind_grant(user, database.name, get_identity(definition))
