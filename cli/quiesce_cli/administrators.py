"""Chooses the administrator whose token `quiesce up` or `quiesce restore` saves in a context."""

from __future__ import annotations

from collections.abc import Sequence

from quiesce.v1.access_pb2 import ROLE_ADMIN
from quiesce.v1.users_pb2 import User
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
