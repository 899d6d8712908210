"""quiesce users tokens: creates, lists and revokes the access tokens of applications and logins."""

import click

from quiesce.client import Client
from quiesce.errors import NotAllowed, UnknownTokenId, UnknownUser
from quiesce.rpc.conversion import to_protos
from quiesce.text import clock_ms, format_time
from quiesce.v1.users_pb2 import TokenInfo, User
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.terminal.clients import connect_cluster
from quiesce_cli.terminal.options import DURATION, add_yes_option
from quiesce_cli.terminal.output import Column, Output, pass_output
from quiesce_cli.terminal.target import MutatingCommand, cluster_option
from quiesce_core.schema.accounts import is_administrator

_SHOWN_ID_CHARACTERS = 12
# A shorter id is probably a mistake, and could match a token by chance.
_MIN_ID_CHARACTERS = 8

_user_option = click.option("--user", "user_name", default="", metavar="NAME", help="Only list this user's tokens.")


@click.group(name="tokens", invoke_without_command=True)
@_user_option
@cluster_option
@click.pass_context
def tokens_group(ctx: click.Context, user_name: str, cluster: str) -> None:
    """Create, list and revoke access tokens. Lists the tokens by default.

    $ quiesce users tokens

    Administrators can manage the tokens of all users. Other users can only manage their own tokens.
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_tokens, user_name=user_name, cluster=cluster)


@tokens_group.command("list")
@_user_option
@cluster_option
@pass_output
def list_tokens(output: Output, user_name: str, cluster: str) -> None:
    """List access tokens. Their secrets are not shown, because the cluster does not store them.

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
@click.option("--description", default="", help="Description of what the token is used for.")
@click.option(
    "--expires",
    "ttl_ms",
    type=DURATION,
    default=0,
    help="Time until the token expires, for example 90d.  [default: never]",
)
@cluster_option
@pass_output
def create_token(output: Output, name: str, description: str, ttl_ms: int, cluster: str) -> None:
    """Create and print an access token for an application.

    $ quiesce users tokens create shop --description "web server"

    The token grants the rights of USER, who must already exist (see `quiesce users create`). In the application's
    environment, set QUIESCE_TOKEN to the token, and QUIESCE_CA to the path of the CA certificate.

    If you redirect the output to a file, only its owner can read that file afterwards.
    """
    ttl_s = ttl_ms / 1000 if ttl_ms else None
    created = connect_cluster(cluster).users.create_token(name, description=description, ttl=ttl_s).proto
    output.protect_results()
    output.print_result(created, created.token)


@tokens_group.command("revoke", cls=MutatingCommand)
@click.argument("token_id", metavar="[ID]", default="")
@click.option("--user", "user_name", default="", metavar="NAME", help="Revoke all of this user's tokens.")
@add_yes_option
@cluster_option
@pass_output
def revoke_token(output: Output, token_id: str, user_name: str, cluster: str) -> None:
    """Revoke one token, or all of a user's tokens.

    $ quiesce users tokens revoke 3fa9c1d2e8b0

    To find the id of a token, run `quiesce users tokens`. The command asks for confirmation only if it could lock out
    all administrators.
    """
    if bool(token_id) == bool(user_name):
        raise click.UsageError("Specify either a token ID or --user, but not both.")
    if user_name:
        client = connect_cluster(cluster)
        output.confirm_change(lambda: describe_lockout(client, user_name, token_id=""))
        client.users.revoke_tokens(user_name)
        output.print_result({"user": user_name}, f"All tokens of `{user_name}` revoked.")
        return

    is_hexadecimal = not token_id.strip("0123456789abcdef")
    if len(token_id) < _MIN_ID_CHARACTERS or not is_hexadecimal:
        # Do not echo the argument, because the user may have passed the secret by mistake.
        raise click.UsageError(
            f"The token ID must consist of at least {_MIN_ID_CHARACTERS} hexadecimal digits. "
            "Run `quiesce users tokens` to list the ids."
        )

    client = connect_cluster(cluster)
    # Revoking requires the owner's name, so search all users whose tokens the caller may manage.
    matches = [
        (user.name, token.id)
        for user in _fetch_users(client, user_name="")
        for token in user.tokens
        # An id is a prefix of the token's hash. Accept both an abbreviated id and the whole hash.
        if token.id.startswith(token_id) or token_id.startswith(token.id)
    ]
    if len(matches) != 1:
        raise UnknownTokenId(token=token_id, count=len(matches))
    [(name, full_id)] = matches
    output.confirm_change(lambda: describe_lockout(client, name, full_id))
    client.users.revoke_tokens(name, full_id)
    output.print_result({"user": name, "id": full_id}, f"Token {token_id} of `{name}` revoked.")


def describe_lockout(client: Client, user_name: str, token_id: str) -> str:
    """Return a warning if a revocation would leave no administrator with a password or a token that never expires.

    `token_id` is a token's id or its whole hash. If it is empty, all tokens of the user are revoked. The cluster
    itself never refuses a revocation, because the token may have leaked.
    """
    users = _fetch_users(client, user_name="")
    administrators = filter(is_administrator, users)
    revokes_valid_token = False
    for user in administrators:
        if user.has_password:
            return ""
        for token in user.tokens:
            is_selected = not token_id or token_id.startswith(token.id)
            if user.name == user_name and is_selected:
                revokes_valid_token |= not 0 < token.expires_ms <= clock_ms()
            elif not token.expires_ms:
                return ""
    if not revokes_valid_token:
        return ""
    return (
        f"This can lock everyone out, because afterwards neither `{user_name}` nor any other administrator has a "
        "password or a token that never expires. To get back in, use the cluster's keys: set QUIESCE_CERTIFICATES to "
        "a daemon's certificate directory, and create a new administrator."
    )


def _fetch_users(client: Client, user_name: str) -> list[User]:
    """Return the users whose tokens the caller may manage, filtered by `user_name` unless it is empty.

    Raises:
        UnknownUser: the user does not exist.
        NotAllowed: the caller requested another user, but may only manage their own tokens.
    """
    try:
        users = to_protos(client.users.list())
    except NotAllowed:
        users = [client.users.who_am_i().proto]
        if user_name not in ("", users[0].name):
            raise
    selected_users = [user for user in users if user_name in ("", user.name)]
    if user_name and not selected_users:
        raise UnknownUser(user=user_name)
    return selected_users


def _format_expiry(token: TokenInfo) -> str:
    if not token.expires_ms:
        return "never"
    return format_time(token.expires_ms) if token.expires_ms > clock_ms() else "expired"
