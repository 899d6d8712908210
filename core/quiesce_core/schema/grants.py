"""Binds a user's access to the identity of a database, because a name can pass to another customer's database.

The identity is a set of ids: the database's own id, and those that it had before it was recovered. `User.databases`
lists the names and never changes by itself, because an empty list means all databases. `User.grants` adds the ids that
each name stands for. A name without a grant was given before `GRANT_LEVEL`, and stands for the database that has it.

Whether a grant is suspended is derived, so creating a database changes no account, and neither does raising the level.
The state machine applies these rules, so a change needs a new cluster level. See docs/decisions/0260.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping
from operator import attrgetter
from typing import TYPE_CHECKING

from quiesce.errors import NotAllowed
from quiesce.limits import DATABASE_IDS
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.users_pb2 import DatabaseGrant, User

if TYPE_CHECKING:
    from quiesce_core.schema.compiled_schema import CompiledSchema

# The cluster level from which grants are bound.
GRANT_LEVEL = 6
_get_name = attrgetter("database")


def get_identity(database: Database) -> set[int]:
    """Return all ids of a database."""
    return {database.id, *database.former_ids}


def limit_ids(ids: Collection[int]) -> list[int]:
    """Return the ids to store, in order. The first one always stays, because all later states of a database have it."""
    ordered = sorted(ids)
    del ordered[1 : 1 - DATABASE_IDS]
    return ordered


def inherit_identity(
    recovered: Database,
    *,
    name: str,
    source_name: str,
    source_ids: set[int],
    replaced: Database | None,
    users: Iterable[User],
) -> None:
    """Record in a recovered database's definition which databases it continues, so that their grants apply to it.

    It gets `name`, which `replaced` has had until now. `source_ids` is the identity of the database in the backup, and
    is empty if another cluster made that backup.
    """
    # Under another name, the result is only a copy, unless a database that was replaced gets its name back.
    grants = filter(None, (find_grant(user, name) for user in users))
    had_name = source_name == name or any(source_ids.intersection(grant.database_ids) for grant in grants)
    former_ids = set(source_ids) if had_name else set()
    if source_ids and not had_name:
        recovered.copy_of = min(source_ids)

    if replaced is not None:
        replaced_ids = get_identity(replaced)
        is_same_source = bool(source_ids & {*replaced_ids, replaced.copy_of})
        # Data from another cluster has no identity here, so it becomes the new content of the replaced database.
        if is_same_source or not source_ids:
            former_ids |= replaced_ids
            recovered.copy_of = recovered.copy_of or replaced.copy_of
    recovered.former_ids.extend(limit_ids(former_ids))


def list_displaced_users(users: Iterable[User], replaced: Database, successor: Database) -> list[str]:
    """Return the users who lose access when `successor` takes the name of `replaced`. Their grants must be resolved."""
    old_ids = get_identity(replaced)
    new_ids = get_identity(successor)
    return [
        user.name
        for user in users
        if (grant := find_grant(user, successor.name))
        and old_ids.intersection(grant.database_ids)
        and new_ids.isdisjoint(grant.database_ids)
    ]


def find_grant(user: User, name: str) -> DatabaseGrant | None:
    """Return a user's grant for a database name, if there is one."""
    grants = user.grants
    index = bisect_left(grants, name, key=_get_name)
    return grants[index] if index < len(grants) and grants[index].database == name else None


def covers_database(grant: DatabaseGrant | None, database: Database) -> bool:
    """Return whether a grant applies to the database that has its name."""
    # A pending grant waits for a new database. A recovered one may be the previous customer's.
    if grant is None or (grant.pending and not database.former_ids):
        return True
    return database.id in grant.database_ids or not set(grant.database_ids).isdisjoint(database.former_ids)


def bind_grant(user: User, name: str, ids: Collection[int]) -> DatabaseGrant:
    """Add ids to a user's grant for a name, in place. Return the grant, which no longer waits for a new database."""
    grant = find_grant(user, name)
    if grant is None:
        grant = user.grants.add(database=name)
        user.grants.sort(key=_get_name)
    grant.database_ids[:] = limit_ids({*grant.database_ids, *ids})
    grant.pending = False
    return grant


def renew_grants(user: User, databases: Mapping[str, CompiledSchema], level: int) -> None:
    """Grant each name in `user.databases` as it is used now, and remove the grants for other names, in place."""
    grants = []
    for name in sorted(set(user.databases)):
        grant = find_grant(user, name)
        if grant is None and level < GRANT_LEVEL:
            continue
        schema = databases.get(name)
        if schema is None or schema.importing:
            # The backups of a dropped database stay readable, and recovering it still revives the grant.
            grants.append(DatabaseGrant(database=name, database_ids=grant.database_ids if grant else (), pending=True))
            continue
        ids = get_identity(schema.definition)
        if grant is not None and covers_database(grant, schema.definition):
            ids.update(grant.database_ids)
        grants.append(DatabaseGrant(database=name, database_ids=limit_ids(ids)))
    del user.grants[:]
    user.grants.extend(grants)


def resolve_grants(user: User, databases: Mapping[str, CompiledSchema], level: int) -> User:
    """Return a copy of a stored user, whose grants say what they mean for the databases that exist now."""
    resolved = User()
    resolved.CopyFrom(user)
    del resolved.grants[:]
    for name in sorted(set(user.databases)):
        stored = find_grant(user, name)
        if stored is None and level < GRANT_LEVEL:
            continue
        grant = resolved.grants.add(database=name, pending=stored is None)
        if stored is not None:
            grant.MergeFrom(stored)
        schema = databases.get(name)
        if schema is None:
            grant.suspended = not grant.pending
        elif covers_database(stored, schema.definition):
            grant.database_ids[:] = sorted(get_identity(schema.definition).union(grant.database_ids))
            grant.pending = grant.pending and schema.importing
        else:
            grant.suspended = True
            grant.name_reused = True
    return resolved


def build_suspension_error(user_name: str, database: str) -> NotAllowed:
    """Return the error for a user whose grant belongs to another database than the one that the request refers to."""
    return NotAllowed(
        user=user_name, right=f"to this database `{database}`, because their grant is for another one with that name"
    )
