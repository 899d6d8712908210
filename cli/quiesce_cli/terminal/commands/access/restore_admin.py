"""Gives the context of the operator who restored a cluster a user's token, so that it stops using the CA's key."""

from __future__ import annotations

import click

from quiesce.client import Client
from quiesce.errors import QuiesceError
from quiesce.rpc.conversion import to_protos
from quiesce.text import clock_ms
from quiesce.v1.access_pb2 import Role
from quiesce_cli.administrators import choose_admin_name, is_token_usable
from quiesce_cli.context_file import store_token
from quiesce_cli.terminal.clients import connect_cluster
from quiesce_cli.terminal.formatting import get_os_user_name
from quiesce_cli.terminal.options import find_key_holder_context, get_long_timeout_s
from quiesce_cli.terminal.output import Output
from quiesce_core.server.access import SETUP_ADMIN_ROLES

# Not `first-admin`, because a restore must not give a new token to a user whose tokens were revoked.
_RESTORE_ADMIN = "restore-admin"


def log_in_after_restore(output: Output, addresses: str) -> list[str]:
    """Save an administrator's token in the context of the restored nodes, unless the context's token works there.

    This does nothing unless the command authenticates with the CA's key. A failure is only a warning, because the
    restore itself has succeeded. Return the lines to add to the restore's summary.
    """
    named_context = find_key_holder_context(addresses, click.get_current_context())
    if named_context is None:
        return []
    context_name, context = named_context
    try:
        # The restored nodes must first open their stores, and elect a leader.
        user_name = _save_admin_token(connect_cluster(addresses, get_long_timeout_s()), context_name, context.token)
    except QuiesceError as error:
        output.print_message(
            f"Warning: the restore succeeded, but no user's token was saved in context `{context_name}`. To get one, "
            f'see "Get in with the cluster\'s keys" in docs/guide/security.md. The cause: {error}'
        )
        return []
    return [f"Context `{context_name}` now has a token of the administrator `{user_name}`."] if user_name else []


def _save_admin_token(client: Client, context_name: str, current_token: str) -> str:
    """Create and save a token, and its user if necessary. Return the user's name, or "" if `current_token` works."""
    users = to_protos(client.users.list())
    if is_token_usable(current_token, users, clock_ms()):
        return ""
    user_name = choose_admin_name(_RESTORE_ADMIN, users)
    if all(user.name != user_name for user in users):
        roles = [Role.Name(role).removeprefix("ROLE_").lower() for role in SETUP_ADMIN_ROLES]
        client.users.create(user_name, roles=roles)
    token = client.users.create_token(user_name, description=f"quiesce restore, {get_os_user_name()}").token
    store_token(context_name, token)
    return user_name
