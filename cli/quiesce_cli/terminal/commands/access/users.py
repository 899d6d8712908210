"""quiesce users: who may use a cluster, and what they may do."""

from __future__ import annotations

from typing import TextIO

import click
import msgspec

from quiesce import reasons
from quiesce.client import Client
from quiesce.contexts import ClusterContext, find_context_by_address, read_contexts
from quiesce.errors import NotAuthenticated, suppress_errors
from quiesce.rpc.conversion import to_protos
from quiesce.text import format_time
from quiesce.v1.access_pb2 import Role
from quiesce.v1.users_pb2 import TokenInfo, User
from quiesce_cli.context_file import write_contexts
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.terminal.clients import connect_cluster
from quiesce_cli.terminal.commands.access.audit import show_audit_log
from quiesce_cli.terminal.commands.access.tokens import tokens_group
from quiesce_cli.terminal.options import (
    TIMEOUT_S,
    Decorated,
    MutatingCommand,
    add_yes_option,
    cluster_option,
    find_credentials,
    get_selected_context,
)
from quiesce_cli.terminal.output import Column, Output, pass_output

_ROLES = [name.removeprefix("ROLE_").lower() for name, _ in Role.items() if name != "ROLE_UNSPECIFIED"]


# A busy node takes seconds to hash a password, and lets a caller wait up to 10 s for its turn.
_PASSWORD_TIMEOUT_S = 20.0
password_option = click.option(
    "--password-file",
    type=click.File(),
    help="File with the password in its first line; - is the standard input. Otherwise the command asks.",
)


def read_password(file: TextIO | None, question: str = "Password", *, confirm: bool = False) -> str:
    """Return a password from a file, or ask the user."""
    if file is not None:
        return str(file.readline()).rstrip("\r\n")
    return Output.prompt_password(question, confirm=confirm)


@click.group(name="users", invoke_without_command=True)
@cluster_option
@click.pass_context
def users_group(ctx: click.Context, cluster: str) -> None:
    """Log in, and manage users, their roles and tokens. Without a subcommand: list.

    $ quiesce users

    Roles: reader and writer use records, and developer also changes databases. monitor sees backups, backup also makes
    them, and operator also restores and deletes them and changes nodes. admin may do all this, and manages users.
    purger may unpin and delete protected snapshots, and auditor reads the audit log.
    """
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
    """
    users = to_protos(connect_cluster(cluster).users.list())
    columns: list[Column[User]] = [
        Column("name"),
        Column("roles", lambda user: ", ".join(to_json_form(user)["roles"])),
        Column("databases", lambda user: ", ".join(user.databases) or "all"),
        Column("locked", lambda user: "yes" if user.locked else ""),
        Column("tokens", lambda user: ", ".join(map(_format_token, user.tokens)), wide=True),
    ]
    output.print_rows(users, columns, {"users": users})


def _format_token(token: TokenInfo) -> str:
    expiry = f" until {format_time(token.expires_ms)}" if token.expires_ms else ""
    return f"{token.id[:8]} {token.description}{expiry}"


def _add_grant_options(function: Decorated) -> Decorated:
    """Add `--role` and `--database`."""
    role = click.option(
        "--role",
        "roles",
        type=click.Choice(_ROLES),
        multiple=True,
        metavar="ROLE",
        help="Role, see `quiesce users --help`; may be repeated.",
    )
    database = click.option(
        "--database", "databases", multiple=True, help="Limit the user to this database; may be repeated."
    )
    return role(database(function))


@users_group.command("create", cls=MutatingCommand)
@click.argument("name")
@_add_grant_options
@click.option(
    "--no-password", is_flag=True, help="The user cannot log in. A program uses `quiesce users tokens create`."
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
    password = "" if no_password else read_password(password_file, f"Password of {name}", confirm=True)
    client = connect_cluster(cluster, _PASSWORD_TIMEOUT_S)
    user = client.users.create(name, password=password, roles=roles, databases=databases).proto
    hint = "" if roles else f" The user has no rights yet. To let it read: quiesce users update {name} --role reader"
    output.print_result(user, f"User `{name}` created.{hint}")


@users_group.command("update", cls=MutatingCommand)
@click.argument("name")
@_add_grant_options
@click.option("--all-databases", is_flag=True, help="Do not limit the user to some databases.")
@click.option("--lock/--unlock", "locked", default=None, help="Refuse the user and its tokens, or accept them again.")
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
    """Change the roles or databases of a user, or lock it.

    $ quiesce users update ada --role reader

    The given roles replace the present ones. The same is true for databases.
    """
    if databases and all_databases:
        raise click.UsageError("--database and --all-databases contradict each other.")
    if not roles and not databases and not all_databases and locked is None:
        raise click.UsageError("Nothing to change. See --help for the options.")
    user = (
        connect_cluster(cluster)
        .users.update(
            name,
            roles=roles or None,
            databases=databases if databases or all_databases else None,
            locked=locked,
        )
        .proto
    )
    output.print_result(user, f"User `{name}` changed.")


@users_group.command("password", cls=MutatingCommand)
@click.argument("name")
@click.option(
    "--own",
    is_flag=True,
    help="Change your own password. With --password-file, line 1 is the present password, line 2 the new one.",
)
@password_option
@cluster_option
@pass_output
def change_password(output: Output, name: str, own: bool, password_file: TextIO | None, cluster: str) -> None:
    """Change a password. All log-ins and tokens of the user end.

    $ quiesce users password ada
    """
    old_password = read_password(password_file, "Present password") if own else ""
    new_password = read_password(password_file, f"New password of {name}", confirm=True)
    connect_cluster(cluster, _PASSWORD_TIMEOUT_S).users.set_password(name, new_password, old_password=old_password)
    output.print_result({"name": name}, f"Password of `{name}` changed.")


@users_group.command("delete", cls=MutatingCommand)
@click.argument("name")
@add_yes_option
@cluster_option
@pass_output
def delete_user(output: Output, name: str, cluster: str) -> None:
    """Delete a user and its tokens.

    $ quiesce users delete ada
    """
    output.confirm_change(lambda: f"This deletes user `{name}`. Programs with its tokens lose access.")
    connect_cluster(cluster).users.delete(name)
    output.print_result({"name": name}, f"User `{name}` deleted.")


@users_group.command("login")
@click.argument("user", required=False)
@password_option
@cluster_option
@pass_output
def login(output: Output, user: str | None, password_file: TextIO | None, cluster: str) -> None:
    """Log in to a cluster with users.

    $ quiesce users login ada

    The context of the cluster keeps a token for a week. All commands and programs that use its addresses present it.
    """
    user = user or output.prompt_user_name()
    name, _ = _find_tls_context(cluster)
    token = connect_cluster(cluster, _PASSWORD_TIMEOUT_S).users.log_in(user, read_password(password_file)).proto
    with Client(
        cluster, timeout=TIMEOUT_S, follow_primary=False, **find_credentials(cluster) | {"token": token.token}
    ) as client:
        _store_token(name, token.token, client.admin.members().cluster_id)
    output.print_result(
        {"user": user, "context": name, "info": token.info},
        f"Logged in as `{user}` until {format_time(token.info.expires_ms)}. Context `{name}` has the token.",
    )


@users_group.command("logout")
@cluster_option
@pass_output
def logout(output: Output, cluster: str) -> None:
    """End the log-in, and remove its token from the context.

    $ quiesce users logout
    """
    name, context = _find_tls_context(cluster)
    if context.token:
        # The token may have expired, or may be revoked. The token of `quiesce init` has no user.
        with (
            Client(
                cluster,
                timeout=TIMEOUT_S,
                follow_primary=False,
                **find_credentials(cluster) | {"token": context.token},
            ) as client,
            suppress_errors(NotAuthenticated, reasons.unknown_token, reasons.unknown_user),
        ):
            client.users.revoke_tokens()
        _store_token(name, "")
    output.print_result({"context": name}, f"Logged out of context `{name}`.")


def _find_tls_context(cluster: str) -> tuple[str, ClusterContext]:
    """Return the name and the context with these addresses. It must have a certificate."""
    named_context = find_context_by_address(cluster, get_selected_context())
    if named_context is None or not named_context[1].ca:
        raise click.UsageError(
            f"No context has the address {cluster} and a certificate. Add one with --ca first: "
            "quiesce context add --help"
        )
    return named_context


def _store_token(context_name: str, token: str, cluster_id: str = "") -> None:
    contexts = read_contexts()
    context = contexts.contexts[context_name]
    # If the context has the id of another cluster, commands must still warn.
    stored_cluster_id = context.cluster_id or cluster_id
    contexts.contexts[context_name] = msgspec.structs.replace(context, token=token, cluster_id=stored_cluster_id)
    write_contexts(contexts)
