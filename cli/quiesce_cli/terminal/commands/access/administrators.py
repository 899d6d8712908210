"""Obtains the token of an administrator, which `quiesce up` or `quiesce restore` saves in a context."""

from collections.abc import Sequence
from typing import NamedTuple

from quiesce.client import AsyncClient
from quiesce.errors import OutcomeUnknown, UserExists
from quiesce.limits import DEFAULT_WAIT_S
from quiesce.rpc.conversion import to_protos
from quiesce.text import clock_ms
from quiesce.v1.access_pb2 import ROLE_ADMIN
from quiesce.v1.users_pb2 import User
from quiesce_cli.terminal.formatting import get_os_user_name
from quiesce_core.base.waiting import retry
from quiesce_core.server.access import hash_token


def is_token_usable(token: str, users: Sequence[User], now_ms: int) -> bool:
    """Return whether a token belongs to one of these users who is not locked, and has not expired."""
    tokens = (info for user in users if not user.locked for info in user.tokens)
    valid_ids = tuple(info.id for info in tokens if not 0 < info.expires_ms <= now_ms)
    # A token's id is a prefix of its hash.
    return hash_token(token).startswith(valid_ids)


def choose_admin_name(preferred_name: str, users: Sequence[User]) -> str:
    """Return the first of NAME, NAME-2 and so on that is either free or an unlocked administrator of all databases."""
    unsuitable_names = {user.name for user in users if user.locked or user.databases or ROLE_ADMIN not in user.roles}
    name = preferred_name
    number = 1
    while name in unsuitable_names:
        number += 1
        name = f"{preferred_name}-{number}"
    return name


class AdminToken(NamedTuple):
    """A new token. `is_new_user` is set if its user was created for it."""

    token: str
    user_name: str
    is_new_user: bool


async def obtain_admin_token(
    client: AsyncClient, current_token: str, *, command: str, user_name: str, roles: Sequence[str], password: str = ""
) -> AdminToken | None:
    """Return a new token, or None if `current_token` is usable. `command` is recorded in the token's description.

    A restored cluster may have no user who can log in, so `user_name` is created if necessary. That is no privilege
    escalation, because the caller already holds the certificate authority's key, which grants all rights.

    On a busy machine, a cluster that has just started may change its leader in the middle of these calls. Each attempt
    therefore starts from the list of users. At worst, a lost response leaves a token that nobody knows.
    """
    created_names = set()

    async def obtain_token() -> AdminToken | None:
        users = to_protos(await client.users.list())
        if is_token_usable(current_token, users, clock_ms()):
            return None
        name = choose_admin_name(user_name, users)
        if all(user.name != name for user in users):
            created_names.add(name)
            await client.users.create(name, password=password, roles=roles)
        created = await client.users.create_token(name, description=f"quiesce {command}, {get_os_user_name()}")
        return AdminToken(created.token, name, is_new_user=name in created_names)

    return await retry(obtain_token, (OutcomeUnknown, UserExists), timeout_s=DEFAULT_WAIT_S)
