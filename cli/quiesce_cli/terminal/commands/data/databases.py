"""quiesce databases: lists, creates, shows and drops the databases of a cluster."""

import contextlib

import click

from quiesce.client import AsyncClient
from quiesce.client.loop_thread import run_coroutine
from quiesce.errors import DatabaseNotImporting, NoAnswer, QuiesceError
from quiesce.limits import LOSS_MIN_RECORDS
from quiesce.text import format_amount
from quiesce.v1.databases_pb2 import Database, DatabaseState, SchemaChange
from quiesce_cli.json_forms import format_enum
from quiesce_cli.terminal.clients import connect_cluster
from quiesce_cli.terminal.commands.data.orientdb import diff_export_files
from quiesce_cli.terminal.commands.data.watch import watch_database
from quiesce_cli.terminal.completion import complete_databases
from quiesce_cli.terminal.formatting import format_index_status
from quiesce_cli.terminal.options import add_yes_option
from quiesce_cli.terminal.output import Column, Output, pass_output
from quiesce_cli.terminal.target import MutatingCommand, cluster_option, find_credentials, get_timeout_s


@click.group(name="databases", invoke_without_command=True)
@cluster_option
@click.pass_context
def databases_group(ctx: click.Context, cluster: str) -> None:
    """List, create, show, watch and drop databases. Lists the databases by default.

    $ quiesce databases
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_databases, cluster=cluster)


databases_group.add_command(watch_database)
databases_group.add_command(diff_export_files)


@databases_group.command(name="list")
@click.option("--all", "everything", is_flag=True, help="Include internal databases and databases being imported.")
@cluster_option
@pass_output
def list_databases(output: Output, everything: bool, cluster: str) -> None:
    """List the databases.

    $ quiesce databases list --all
    """
    databases = run_coroutine(_fetch_databases(output, cluster, everything=everything))
    columns: list[Column[Database]] = [
        Column("name"),
        Column("state", lambda database: format_enum(database, "state")),
        Column("clusters", format=len, right=True),
        Column("classes", lambda database: len(database.classes) if _is_readable(database) else None, right=True),
        Column("indexes", lambda database: len(database.indexes) if _is_readable(database) else None, right=True),
        Column("records", _count_records, right=True),
    ]
    output.print_rows(databases, columns, {"databases": databases})


async def _fetch_databases(output: Output, cluster: str, *, everything: bool) -> list[Database]:
    """Return the databases, even if deleted data directories have stopped the cluster. A rescue needs their names."""
    credentials = find_credentials(cluster)
    async with AsyncClient(cluster, timeout=get_timeout_s(), follow_primary=False, **credentials) as client:
        try:
            return await client.raw.list_databases(all=everything)
        except QuiesceError as error:
            # The client knows the cluster's id if any node has responded.
            if client.cluster_id and (error.retryable or isinstance(error, NoAnswer)):
                # Imported here, because the console loads this module on every start.
                from quiesce_cli.rescue import list_rescuable_databases

                with contextlib.suppress(QuiesceError):
                    databases = await list_rescuable_databases(client, output.print_message, everything=everything)
                    if databases is not None:
                        return databases
            raise


def _is_readable(database: Database) -> bool:
    # The server omits record cluster names and definitions if the user cannot read the database.
    return all(cluster.name for cluster in database.clusters)


def _count_records(database: Database) -> int:
    return sum(cluster.records for cluster in database.clusters)


@databases_group.command("create", cls=MutatingCommand)
@click.argument("name")
@cluster_option
@pass_output
def create_database(output: Output, name: str, cluster: str) -> None:
    """Create a database.

    $ quiesce databases create shop
    """
    database = connect_cluster(cluster).raw.create_database(name)
    output.print_result(database, f"Database `{name}` created.")


@databases_group.command("drop", cls=MutatingCommand)
@click.argument("name", shell_complete=complete_databases)
@add_yes_option
@cluster_option
@pass_output
def drop_database(output: Output, name: str, cluster: str) -> None:
    """Delete a database and all of its records.

    $ quiesce databases drop shop
    """
    client = connect_cluster(cluster)
    output.confirm_change(lambda: describe_database_loss(client.raw.get_definition(name)))
    client.drop_database(name)
    output.print_result({"name": name}, f"Database `{name}` dropped.")


def describe_database_loss(database: Database) -> str:
    """Return the confirmation prompt for dropping a database."""
    count = _count_records(database)
    records = format_amount(count, "records")
    classes = format_amount(len(database.classes), "classes")
    text = f"This deletes database `{database.name}` with {records} in {classes}."
    if count >= LOSS_MIN_RECORDS:
        text += " If a policy backs it up, the status will report `records-lost` until you accept the loss."
    return text


# Not an option of `drop`, because a forgotten option would delete the whole database.
@databases_group.command("discard-import", cls=MutatingCommand)
@click.argument("name", shell_complete=complete_databases)
@add_yes_option
@cluster_option
@pass_output
def discard_import(output: Output, name: str, cluster: str) -> None:
    """Delete the partial data left by an interrupted import.

    $ quiesce databases discard-import shop
    """
    client = connect_cluster(cluster)
    database = client.raw.get_definition(name)
    # An import either creates a new database, or merges record clusters into an existing one.
    is_new_database = database.state == DatabaseState.DATABASE_STATE_IMPORTING
    unfinished = [record_cluster for record_cluster in database.clusters if is_new_database or record_cluster.importing]
    if not is_new_database and not unfinished:
        raise DatabaseNotImporting(database=name)

    records = format_amount(sum(record_cluster.records for record_cluster in unfinished), "records")
    output.confirm_change(lambda: f"This deletes {records} of an unfinished import into `{name}`.")
    if is_new_database:
        client.drop_database(name)
    else:
        changes = [SchemaChange(discard_cluster=record_cluster.name) for record_cluster in unfinished]
        client.raw.alter_schema(name, changes, database_id=database.id)
    output.print_result({"name": name, "clusters": unfinished}, f"Unfinished import into `{name}` discarded.")


@databases_group.command("show")
@click.argument("name", shell_complete=complete_databases)
@cluster_option
@pass_output
def show_database(output: Output, name: str, cluster: str) -> None:
    """Show a database's record clusters, classes and indexes.

    $ quiesce databases show shop
    """
    database = connect_cluster(cluster).raw.get_definition(name)
    output.print_result(database, _format_database(database))


def _format_database(database: Database) -> str:
    lines = [f"Database {database.name} ({format_enum(database, 'state')})", "", "Clusters"]
    lines += [
        f"  {cluster.id:>5}  {cluster.name}  {format_amount(cluster.records, 'records')}"
        for cluster in database.clusters
    ]
    lines += ["", "Classes"]
    for definition in database.classes:
        extends_clause = f" extends {', '.join(definition.super_classes)}" if definition.super_classes else ""
        abstract_label = " (abstract)" if definition.abstract else ""
        lines.append(f"  {definition.name}{extends_clause}{abstract_label}")
        lines += [f"    {prop.name}: {prop.type}" for prop in definition.properties]
    lines += ["", "Indexes"]
    for index in database.indexes:
        fields = ", ".join(field.name for field in index.fields)
        lines.append(f"  {index.name}: {index.type} on {index.class_name} ({fields}){format_index_status(index)}")
    return "\n".join(lines)
