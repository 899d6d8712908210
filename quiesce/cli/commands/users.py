"""quiesce users, login and logout: who may use a cluster, and what they may do."""

from __future__ import annotations

import contextlib
from typing import Any, TextIO, cast

import click
import msgspec

from quiesce.cli.options import DURATION, TIMEOUT_S, ChangingCommand, Decorated, cluster_option, yes_option
from quiesce.cli.output import Output, pass_output
from quiesce.client import Client
from quiesce.contexts import ClusterContext, context_of, read_contexts, write_contexts
from quiesce.errors import NotAuthenticated, UnknownToken
from quiesce.facts import enum_value, fields
from quiesce.text import one_line, time_text
from quiesce.v1.access_pb2 import Role, User

_ROLES = [name.removeprefix("ROLE_").lower() for name, _ in Role.items() if name != "ROLE_UNSPECIFIED"]


password_option = click.option(
    "--password-file",
    type=click.File(),
    help="File with the password in its first line; - is the standard input. Otherwise the command asks.",
)


def read_password(file: TextIO | None, question: str = "Password", *, confirm: bool = False) -> str:
    """Return a password from a file, or ask the user."""
    if file is not None:
        return str(file.readline()).rstrip("\r\n")
    return Output.secret(question, confirm=confirm)


@click.group(name="users", invoke_without_command=True)
@cluster_option
@click.pass_context
def command(ctx: click.Context, cluster: str) -> None:
    """Manage users, their roles and tokens. Without a subcommand: list.

    $ quiesce users

    Roles: reader and writer use records, and developer also changes databases. monitor sees backups, backup also makes
    them, and operator also restores and deletes them and changes nodes. admin may do all this, and manages users.
    purger may unpin and delete protected snapshots.
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_users, cluster=cluster)


@command.command(name="list")
@cluster_option
@pass_output
def list_users(output: Output, cluster: str) -> None:
    """List the users.

    $ quiesce users list
    """
    with Client(cluster, timeout_s=TIMEOUT_S) as client:
        users = client.users.list()
    rows = [
        [
            user.name,
            ", ".join(_roles(user)),
            ", ".join(user.databases) or "all",
            "yes" if user.locked else "",
            "\n".join(_token_text(user)),
        ]
        for user in users
    ]
    output.table(
        ("name", "roles", "databases", "locked", "tokens"), rows, {"users": [_facts(user) for user in users]},
        wide=("tokens",),
    )  # fmt: skip


def _roles(user: User) -> list[str]:
    return [Role.Name(role).removeprefix("ROLE_").lower() for role in user.roles]


def _token_text(user: User) -> list[str]:
    return [
        f"{token.id[:8]} {one_line(token.description)}"
        + (f" until {time_text(token.expires_ms)}" if token.expires_ms else "")
        for token in user.tokens
    ]


def _facts(user: User) -> dict[str, Any]:
    tokens = [fields(token, "id", "description", "created_ms", "expires_ms") for token in user.tokens]
    return {**fields(user, "name", "databases", "locked"), "roles": _roles(user), "tokens": tokens}


def _grants(function: Decorated) -> Decorated:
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


def _values(roles: tuple[str, ...]) -> list[Role.ValueType]:
    return [cast("Role.ValueType", enum_value(Role.DESCRIPTOR, role)) for role in roles]


@command.command(cls=ChangingCommand)
@click.argument("name")
@_grants
@click.option("--no-password", is_flag=True, help="The user cannot log in. A program uses `quiesce users token`.")
@password_option
@cluster_option
@pass_output
def create(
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
    with Client(cluster, timeout_s=TIMEOUT_S) as client:
        user = client.users.create(name, password=password, roles=_values(roles), databases=databases)
    hint = "" if roles else f" The user has no rights yet. Give it a role: quiesce users update {name} --role ROLE"
    output.result(_facts(user), f"User `{name}` created.{hint}")


@command.command(cls=ChangingCommand)
@click.argument("name")
@_grants
@click.option("--all-databases", is_flag=True, help="Do not limit the user to some databases.")
@click.option("--lock/--unlock", "locked", default=None, help="Refuse the user and its tokens, or accept them again.")
@cluster_option
@pass_output
def update(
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
    with Client(cluster, timeout_s=TIMEOUT_S) as client:
        user = client.users.update(
            name,
            roles=_values(roles) if roles else None,
            databases=databases if databases or all_databases else None,
            locked=locked,
        )
    output.result(_facts(user), f"User `{name}` changed.")


@command.command(cls=ChangingCommand)
@click.argument("name")
@click.option(
    "--own",
    is_flag=True,
    help="Change your own password. With --password-file, line 1 is the present password, line 2 the new one.",
)
@password_option
@cluster_option
@pass_output
def password(output: Output, name: str, own: bool, password_file: TextIO | None, cluster: str) -> None:
    """Change a password. All log-ins and tokens of the user end.

    $ quiesce users password ada
    """
    old = read_password(password_file, "Present password") if own else ""
    new = read_password(password_file, f"New password of {name}", confirm=True)
    with Client(cluster, timeout_s=TIMEOUT_S) as client:
        client.users.set_password(name, new, old_password=old)
    output.result({"name": name}, f"Password of `{name}` changed.")


@command.command(cls=ChangingCommand)
@click.argument("name")
@yes_option
@cluster_option
@pass_output
def delete(output: Output, name: str, cluster: str) -> None:
    """Delete a user and its tokens.

    $ quiesce users delete ada
    """
    output.confirm(lambda: f"This deletes user `{name}`. Programs with its tokens lose access.")
    with Client(cluster, timeout_s=TIMEOUT_S) as client:
        client.users.delete(name)
    output.result({"name": name}, f"User `{name}` deleted.")


@command.command(cls=ChangingCommand)
@click.argument("name")
@click.option("--description", default="", help="What the token is for.")
@click.option("--expires", type=DURATION, default=0, help="Time until it expires, for example 90d.  [default: never]")
@cluster_option
@pass_output
def token(output: Output, name: str, description: str, expires: int, cluster: str) -> None:
    """Create a token for a program, and print it.

    $ quiesce users token shop --description "web server"

    The program presents it in the environment variable QUIESCE_TOKEN, and trusts the certificate in QUIESCE_CA.
    """
    with Client(cluster, timeout_s=TIMEOUT_S) as client:
        created = client.users.create_token(name, description=description, ttl_ms=expires)
    output.result({"token": created.token, **fields(created.info, "id", "expires_ms")}, created.token)


@command.command(cls=ChangingCommand)
@click.argument("name")
@click.option("--token", "token_id", default="", metavar="ID", help="Only the token whose id begins so.")
@cluster_option
@pass_output
def revoke(output: Output, name: str, token_id: str, cluster: str) -> None:
    """End all tokens of a user, for example after one has leaked.

    $ quiesce users revoke shop

    `quiesce users --output wide` lists the tokens.
    """
    with Client(cluster, timeout_s=TIMEOUT_S) as client:
        client.users.revoke_tokens(name, token_id)
    ended = f"Token {token_id}" if token_id else "All tokens"
    output.result({"name": name, "token": token_id or None}, f"{ended} of `{name}` revoked.")


@click.command(name="login")
@click.argument("user")
@password_option
@cluster_option
@pass_output
def login(output: Output, user: str, password_file: TextIO | None, cluster: str) -> None:
    """Log in to a cluster with users.

    $ quiesce login ada

    The context of the cluster keeps a token for a week. All commands and programs that use its addresses present it.
    """
    name, _ = _context(cluster)
    with Client(cluster, timeout_s=TIMEOUT_S) as client:
        token = client.users.log_in(user, read_password(password_file))
    with Client(cluster, timeout_s=TIMEOUT_S, token=token.token) as client:
        _store_token(name, token.token, client.admin.members().cluster_id)
    output.result(
        {"user": user, "context": name, **fields(token.info, "id", "expires_ms")},
        f"Logged in as `{user}` until {time_text(token.info.expires_ms)}. Context `{name}` has the token.",
    )


@click.command(name="logout")
@cluster_option
@pass_output
def logout(output: Output, cluster: str) -> None:
    """End the log-in, and remove its token from the context.

    $ quiesce logout
    """
    name, context = _context(cluster)
    if context.token:
        # The token may have expired, or may be revoked.
        with (
            Client(cluster, timeout_s=TIMEOUT_S, token=context.token) as client,
            contextlib.suppress(NotAuthenticated, UnknownToken),
        ):
            client.users.revoke_tokens()
        _store_token(name, "")
    output.result({"context": name}, f"Logged out of context `{name}`.")


def _context(cluster: str) -> tuple[str, ClusterContext]:
    """Return the name and the context with these addresses. It must have a certificate."""
    found = context_of(cluster)
    if found is None or not found[1].ca:
        raise click.UsageError(
            f"No context has the address {cluster} and a certificate. Add one first: "
            f"quiesce context add NAME --cluster {cluster} --coordinator HOST:PORT --ca ca.crt"
        )
    return found


def _store_token(name: str, token: str, cluster_id: str = "") -> None:
    contexts = read_contexts()
    context = contexts.contexts[name]
    # If the context has the id of another cluster, commands must still warn.
    known = context.cluster_id or cluster_id
    contexts.contexts[name] = msgspec.structs.replace(context, token=token, cluster_id=known)
    write_contexts(contexts)
