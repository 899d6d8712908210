"""quiesce users: manages a cluster's users, roles and passwords, and logs in and out."""

import contextlib
from collections.abc import Callable
from typing import Any, TextIO

import click

from quiesce.client import Client
from quiesce.contexts import ClusterContext, find_context_by_address
from quiesce.errors import NotAuthenticated, UnknownToken, UnknownUser
from quiesce.rpc.conversion import to_protos
from quiesce.text import format_time
from quiesce.v1.access_pb2 import ROLE_ADMIN, Role
from quiesce.v1.users_pb2 import TokenInfo, User
from quiesce_cli.context_file import store_token
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.terminal.clients import connect_cluster
from quiesce_cli.terminal.commands.access.audit import show_audit_log
from quiesce_cli.terminal.commands.access.tokens import describe_lockout, tokens_group
from quiesce_cli.terminal.options import add_yes_option
from quiesce_cli.terminal.output import Column, Output, pass_output
from quiesce_cli.terminal.target import (
    MutatingCommand,
    cluster_option,
    find_credentials,
    get_long_timeout_s,
    get_selected_context,
    get_timeout_s,
)

_ROLES = [name.removeprefix("ROLE_").lower() for name, _ in Role.items() if name != "ROLE_UNSPECIFIED"]


password_option = click.option(
    "--password-file",
    type=click.File(encoding="utf-8"),
    help="Read the password from the first line of this file instead of prompting. Use - for standard input.",
)


def read_password(file: TextIO | None, question: str = "Password", *, confirm: bool = False) -> str:
    """Read a password from the next line of `file`, or prompt for it if `file` is None."""
    if file is not None:
        return str(file.readline()).rstrip("\r\n")
    return Output.prompt_password(question, confirm=confirm)


@click.group(name="users", invoke_without_command=True)
@cluster_option
@click.pass_context
def users_group(ctx: click.Context, cluster: str) -> None:
    """Log in, and manage users, roles and tokens. Lists the users by default.

    $ quiesce users

    \b
    Roles:
      reader     Read records.
      writer     Read and write records.
      developer  Read and write records, and change databases and schemas.
      monitor    View backups.
      backup     View and create backups.
      operator   View, create, restore and delete backups, and manage nodes.
      auditor    Read the audit log.
      admin      Do all of the above, and manage users.
      purger     Unpin snapshots, and allow deleting protected snapshots.
    """  # noqa: D301 - click does not rewrap a paragraph that starts with a backspace character
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_users, cluster=cluster)


users_group.add_command(tokens_group)
users_group.add_command(show_audit_log)


@users_group.command(name="list")
@cluster_option
@pass_output
def list_users(output: Output, cluster: str) -> None:
    """List the users.

    $ quiesce users list

    A grant is suspended if its database was dropped. To revive it, recover that database under its name. To give the
    user a new database with that name, run `quiesce users update NAME --database DATABASE`.
    """
    users = to_protos(connect_cluster(cluster).users.list())
    columns: list[Column[User]] = [
        Column("name"),
        Column("roles", lambda user: ", ".join(to_json_form(user)["roles"])),
        Column("databases", _format_databases),
        Column("locked", lambda user: "yes" if user.locked else ""),
        Column("tokens", lambda user: ", ".join(map(_format_token, user.tokens)), wide=True),
    ]
    output.print_rows(users, columns, {"users": users})


def _format_databases(user: User) -> str:
    suspended_names = {grant.database for grant in user.grants if grant.suspended}
    return ", ".join(f"{name} (suspended)" if name in suspended_names else name for name in user.databases) or "all"


def _format_token(token: TokenInfo) -> str:
    expiry = f" until {format_time(token.expires_ms)}" if token.expires_ms else ""
    return f"{token.id[:8]} {token.description}{expiry}"


def _add_grant_options[Decorated: Callable[..., Any]](function: Decorated) -> Decorated:
    """Add `--role` and `--database`."""
    role = click.option(
        "--role",
        "roles",
        type=click.Choice(_ROLES),
        multiple=True,
        metavar="ROLE",
        help="Role to grant. See `quiesce users --help` for the list of roles. Can be repeated.",
    )
    database = click.option(
        "--database", "databases", multiple=True, help="Restrict the user to this database. Can be repeated."
    )
    return role(database(function))


@users_group.command("create", cls=MutatingCommand)
@click.argument("name")
@_add_grant_options
@click.option(
    "--no-password",
    is_flag=True,
    help="Create a user without a password, for an application that uses a token from `quiesce users tokens create`.",
)
@password_option
@cluster_option
@pass_output
def create_user(
    output: Output,
    name: str,
    roles: tuple[str, ...],
    databases: tuple[str, ...],
    no_password: bool,
    password_file: TextIO | None,
    cluster: str,
) -> None:
    """Create a user.

    $ quiesce users create ada --role writer --database shop
    """
    password = "" if no_password else read_password(password_file, f"Password for {name}", confirm=True)
    client = connect_cluster(cluster, get_long_timeout_s())
    user = client.users.create(name, password=password, roles=roles, databases=databases).proto
    text = f"User `{name}` created."
    if not roles:
        text += f" The user has no rights yet. To grant read access: quiesce users update {name} --role reader"
    output.print_result(user, text)


@users_group.command("update", cls=MutatingCommand)
@click.argument("name")
@_add_grant_options
@click.option("--all-databases", is_flag=True, help="Give the user access to all databases.")
@click.option(
    "--lock/--unlock",
    "locked",
    default=None,
    help="Lock or unlock the account. A locked user cannot log in or use tokens.",
)
@cluster_option
@pass_output
def update_user(
    output: Output,
    name: str,
    roles: tuple[str, ...],
    databases: tuple[str, ...],
    all_databases: bool,
    locked: bool | None,
    cluster: str,
) -> None:
    """Change a user's roles or databases, or lock the account.

    $ quiesce users update ada --role reader

    --role replaces all of the user's current roles, and --database replaces the user's current list of databases.
    The user gets access to the databases that have these names now. If a grant is suspended, list its name only if
    the user should have access to the new database with that name.
    """
    if databases and all_databases:
        raise click.UsageError("--database and --all-databases cannot be used together.")
    if not roles and not databases and not all_databases and locked is None:
        raise click.UsageError("Nothing to change. Specify --role, --database, --all-databases, --lock or --unlock.")

    # None keeps the current value. An empty list of databases means all databases.
    new_databases = databases if databases or all_databases else None
    client = connect_cluster(cluster)
    user = client.users.update(name, roles=roles or None, databases=new_databases, locked=locked).proto
    output.print_result(user, f"User `{name}` changed.")


@users_group.command("password", cls=MutatingCommand)
@click.argument("name")
@click.option(
    "--own",
    is_flag=True,
    help="Change your own password. If you use --password-file, put the current password on the first line and the "
    "new password on the second.",
)
@password_option
@cluster_option
@pass_output
def change_password(output: Output, name: str, own: bool, password_file: TextIO | None, cluster: str) -> None:
    """Change a user's password. This logs the user out and revokes all of their tokens.

    $ quiesce users password ada
    """
    old_password = read_password(password_file, "Current password") if own else ""
    new_password = read_password(password_file, f"New password for {name}", confirm=True)
    connect_cluster(cluster, get_long_timeout_s()).users.set_password(name, new_password, old_password=old_password)
    output.print_result({"name": name}, f"Password of `{name}` changed.")


@users_group.command("delete", cls=MutatingCommand)
@click.argument("name")
@add_yes_option
@cluster_option
@pass_output
def delete_user(output: Output, name: str, cluster: str) -> None:
    """Delete a user and all of their tokens.

    $ quiesce users delete ada
    """
    output.confirm_change(lambda: f"This deletes user `{name}`. Applications that use its tokens will lose access.")
    connect_cluster(cluster).users.delete(name)
    output.print_result({"name": name}, f"User `{name}` deleted.")


@users_group.command("login")
@click.argument("user", required=False)
@password_option
@cluster_option
@pass_output
def login(output: Output, user: str | None, password_file: TextIO | None, cluster: str) -> None:
    """Log in to a cluster with a user name and password.

    $ quiesce users login ada

    The login token is saved in the cluster's context and is valid for a week. Commands and applications that connect
    to the context's addresses use the token automatically.
    """
    user = user or output.prompt_user_name()
    name, _ = _find_tls_context(cluster)
    token = connect_cluster(cluster, get_long_timeout_s()).users.log_in(user, read_password(password_file)).proto
    with _connect_with_token(cluster, token.token) as client:
        store_token(name, token.token, client.admin.members().cluster_id)
    output.print_result(
        {"user": user, "context": name, "info": token.info},
        f"Logged in as `{user}` until {format_time(token.info.expires_ms)}. The token is saved in context `{name}`.",
    )


@users_group.command("logout")
@add_yes_option
@cluster_option
@pass_output
def logout(output: Output, cluster: str) -> None:
    """Log out, and remove the login token from the context.

    $ quiesce users logout

    This revokes the token, so the command asks for confirmation if that could lock out all administrators.
    """
    name, context = _find_tls_context(cluster)
    if context.token:
        # The token may already be expired or revoked.
        with (
            _connect_with_token(cluster, context.token) as client,
            contextlib.suppress(NotAuthenticated, UnknownToken, UnknownUser),
        ):
            output.confirm_change(lambda: _describe_logout_lockout(client, context.token))
            client.users.revoke_tokens()
    if context.token or context.uses_ca_key:
        store_token(name, "")
    output.print_result({"context": name}, f"Logged out of context `{name}`.")


def _describe_logout_lockout(client: Client, token: str) -> str:
    # Imported here, so that the other commands need not load the server's code.
    from quiesce_core.server.access import hash_token

    user = client.users.who_am_i().proto
    if ROLE_ADMIN not in user.roles:
        return ""
    return describe_lockout(client, user.name, hash_token(token))


def _connect_with_token(cluster: str, token: str) -> Client:
    return Client(
        cluster, timeout=get_timeout_s(), follow_primary=False, **find_credentials(cluster) | {"token": token}
    )


def _find_tls_context(cluster: str) -> tuple[str, ClusterContext]:
    """Return the name and settings of the context for these addresses, which must use TLS."""
    named_context = find_context_by_address(cluster, get_selected_context())
    if named_context is None or not named_context[1].uses_tls:
        raise click.UsageError(
            f"No context with TLS is configured for {cluster}. Add one with --ca or --verify-host first. "
            "See `quiesce context add --help`."
        )
    return named_context
