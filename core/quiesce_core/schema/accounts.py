"""The rules about user accounts that the servers, a restore and the command line share."""

from collections.abc import Iterable, Mapping

from quiesce.v1.access_pb2 import (
    RIGHT_AUDIT,
    RIGHT_BACKUP,
    RIGHT_CANCEL,
    RIGHT_COORDINATE,
    RIGHT_MEMBERS,
    RIGHT_MONITOR,
    RIGHT_PURGE,
    RIGHT_READ,
    RIGHT_RESTORE,
    RIGHT_RETENTION,
    RIGHT_SCHEMA,
    RIGHT_UNSPECIFIED,
    RIGHT_WRITE,
    ROLE_ADMIN,
    ROLE_AUDITOR,
    ROLE_BACKUP,
    ROLE_DEVELOPER,
    ROLE_MONITOR,
    ROLE_OPERATOR,
    ROLE_PURGER,
    ROLE_READER,
    ROLE_WRITER,
    Right,
    Role,
)
from quiesce.v1.users_pb2 import User

Rights = frozenset[Right.ValueType]

ALL_RIGHTS: Rights = frozenset(Right.values()) - {RIGHT_UNSPECIFIED}
ROLE_RIGHTS: Mapping[Role.ValueType, Rights] = {
    ROLE_READER: frozenset({RIGHT_READ}),
    ROLE_WRITER: frozenset({RIGHT_READ, RIGHT_WRITE}),
    ROLE_DEVELOPER: frozenset({RIGHT_READ, RIGHT_WRITE, RIGHT_SCHEMA}),
    ROLE_MONITOR: frozenset({RIGHT_MONITOR}),
    ROLE_BACKUP: frozenset({RIGHT_MONITOR, RIGHT_CANCEL, RIGHT_BACKUP}),
    ROLE_OPERATOR: frozenset(
        {RIGHT_MONITOR, RIGHT_CANCEL, RIGHT_BACKUP, RIGHT_RESTORE, RIGHT_RETENTION, RIGHT_MEMBERS}
    ),
    ROLE_ADMIN: ALL_RIGHTS - {RIGHT_PURGE, RIGHT_COORDINATE},
    ROLE_PURGER: frozenset({RIGHT_PURGE}),
    ROLE_AUDITOR: frozenset({RIGHT_AUDIT}),
}
# The public id of a token is a prefix of its hash, with this length.
TOKEN_ID_CHARACTERS = 16


def combine_rights(roles: Iterable[Role.ValueType]) -> Rights:
    """Return the rights that any of the roles grants."""
    return frozenset[Right.ValueType]().union(*(ROLE_RIGHTS.get(role, ()) for role in roles))


def is_administrator(user: User) -> bool:
    """Return whether a user can manage the whole cluster: an unlocked `admin` who is not restricted to databases.

    The state machine applies this rule, so a change needs a new cluster level.
    """
    return ROLE_ADMIN in user.roles and not user.databases and not user.locked
