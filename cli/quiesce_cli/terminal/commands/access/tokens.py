"""quiesce users tokens: creates, lists and revokes the tokens of programs and log-ins."""

from __future__ import annotations

import click

from quiesce import reasons
from quiesce.client import Client
from quiesce.errors import NotAllowed
from quiesce.rpc.conversion import to_protos
from quiesce.text import clock_ms, format_time
from quiesce.v1.users_pb2 import TokenInfo, User
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.terminal.clients import connect_cluster
from quiesce_cli.terminal.options import DURATION, MutatingCommand, cluster_option
from quiesce_cli.terminal.output import Column, Output, pass_output

_SHOWN_ID_CHARACTERS = 12
# A shorter id is probably a mistake, and could match a token by chance.
_MIN_ID_CHARACTERS = 8

_user_option = click.option("--user", "user_name", default="", metavar="NAME", help="Only the tokens of this user.")


@click.group(name="tokens", invoke_without_command=True)
@_user_option
@cluster_option
@click.pass_context
def tokens_group(ctx: click.Context, user_name: str, cluster: str) -> None:
    """Create, list and revoke tokens. Without a subcommand: list.

    $ quiesce users tokens

    An administrator manages the tokens of all users. Other users manage their own.
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_tokens, user_name=user_name, cluster=cluster)


@tokens_group.command("list")
@_user_option
@cluster_option
@pass_output
def list_tokens(output: Output, user_name: str, cluster: str) -> None:
    """List the tokens. The cluster does not know their secrets.

    $ quiesce users tokens list --user shop
    """
    users = _fetch_users(connect_cluster(cluster), user_name)
    tokens = [token for user in users for token in user.tokens]
    owners = {token.id: user.name for user in users for token in user.tokens}
    columns: list[Column[TokenInfo]] = [
        Column("id", lambda token: token.id[:_SHOWN_ID_CHARACTERS]),
        Column("user", lambda token: owners[token.id]),
        Column("created", "created_ms", format_time),
        Column("expires", _format_expiry),
        Column("description"),
    ]
    output.print_rows(
        tokens, columns, {"tokens": [to_json_form(token) | {"user": owners[token.id]} for token in tokens]}
    )


@tokens_group.command("create", cls=MutatingCommand)
@click.argument("name", metavar="USER")
@click.option("--description", default="", help="What the token is for.")
@click.option(
    "--expires", "ttl_ms", type=DURATION, default=0, help="Time until it expires, for example 90d.  [default: never]"
)
@cluster_option
@pass_output
def create_token(output: Output, name: str, description: str, ttl_ms: int, cluster: str) -> None:
    """Create a token for a program, and print it.

    $ quiesce users tokens create shop --description "web server"

    The token has the rights of USER, so run `quiesce users create` first.
    The program presents it in the environment variable QUIESCE_TOKEN, and trusts the certificate in QUIESCE_CA.
    """
    created = (
        connect_cluster(cluster)
        .users.create_token(name, description=description, ttl=ttl_ms / 1000 if ttl_ms else None)
        .proto
    )
    output.print_result(created, created.token)


@tokens_group.command("revoke", cls=MutatingCommand)
@click.argument("token_id", metavar="[ID]", default="")
@click.option("--user", "user_name", default="", metavar="NAME", help="End all tokens of this user.")
@cluster_option
@pass_output
def revoke_token(output: Output, token_id: str, user_name: str, cluster: str) -> None:
    """End one token, or all tokens of a user.

    $ quiesce users tokens revoke 3fa9c1d2e8b0

    `quiesce users tokens` shows the ids.
    """
    if bool(token_id) == bool(user_name):
        raise click.UsageError("Give either ID or --user.")
    if user_name:
        connect_cluster(cluster).users.revoke_tokens(user_name)
        output.print_result({"user": user_name}, f"All tokens of `{user_name}` revoked.")
        return
    if len(token_id) < _MIN_ID_CHARACTERS or token_id.strip("0123456789abcdef"):
        # The message must not repeat the argument: it may be the secret.
        raise click.UsageError(
            f"ID has at least {_MIN_ID_CHARACTERS} hexadecimal digits. `quiesce users tokens` shows it."
        )
    client = connect_cluster(cluster)
    matches = [
        (user.name, token.id)
        for user in _fetch_users(client, "")
        for token in user.tokens
        # The argument may also be the whole hash, which is longer than the id.
        if token.id.startswith(token_id) or token_id.startswith(token.id)
    ]
    if len(matches) != 1:
        raise reasons.unknown_token_id(token=token_id, count=len(matches))
    [(name, full_id)] = matches
    client.users.revoke_tokens(name, full_id)
    output.print_result({"user": name, "id": full_id}, f"Token {token_id} of `{name}` revoked.")


def _fetch_users(client: Client, user_name: str) -> list[User]:
    """Return the users whose tokens the caller may manage, or the one with this name.

    Raises:
        UnknownUser: no user has the name.
        NotAllowed: the caller asks for another user, and lacks the right.
    """
    try:
        users = to_protos(client.users.list())
    except NotAllowed:
        users = [client.users.who_am_i().proto]
        if user_name not in ("", users[0].name):
            raise
    selected_users = [user for user in users if user_name in ("", user.name)]
    if user_name and not selected_users:
        raise reasons.unknown_user(user=user_name)
    return selected_users


def _format_expiry(token: TokenInfo) -> str:
    if not token.expires_ms:
        return "never"
    return format_time(token.expires_ms) if token.expires_ms > clock_ms() else "expired"
