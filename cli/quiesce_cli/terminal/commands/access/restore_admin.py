"""Gives the context of the operator who restored a cluster a user's token, so that it stops using the CA's key."""

import asyncio

import click

from quiesce.client import AsyncClient
from quiesce.errors import QuiesceError
from quiesce.v1.access_pb2 import Role
from quiesce_cli.context_file import store_token
from quiesce_cli.terminal.commands.access.administrators import AdminToken, obtain_admin_token
from quiesce_cli.terminal.output import Output
from quiesce_cli.terminal.target import find_credentials, find_key_holder_context, get_long_timeout_s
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
    roles = [Role.Name(role).removeprefix("ROLE_").lower() for role in SETUP_ADMIN_ROLES]

    async def obtain_token() -> AdminToken | None:
        # The restored nodes must first open their stores, and elect a leader.
        client = AsyncClient(
            addresses, timeout=get_long_timeout_s(), follow_primary=False, **find_credentials(addresses)
        )
        async with client:
            return await obtain_admin_token(
                client, context.token, command="restore", user_name=_RESTORE_ADMIN, roles=roles
            )

    try:
        if (admin := asyncio.run(obtain_token())) is None:
            return []
        store_token(context_name, admin.token)
    except QuiesceError as error:
        output.print_message(
            f"Warning: the restore succeeded, but no user's token was saved in context `{context_name}`. To get one, "
            f'see "Get in with the cluster\'s keys" in docs/guide/security.md. The cause: {error}'
        )
        return []
    return [f"Context `{context_name}` now has a token of the administrator `{admin.user_name}`."]
