"""quiesce databases."""

from __future__ import annotations

from typing import Any

import click

from quiesce import reasons
from quiesce.client import Client
from quiesce.text import format_amount
from quiesce.v1.database_pb2 import Database, DatabaseState, SchemaChange
from quiesce_tools.cli.completion import complete_databases
from quiesce_tools.cli.formatting import format_index_status
from quiesce_tools.cli.options import TIMEOUT_S, MutatingCommand, add_yes_option, cluster_option, find_credentials
from quiesce_tools.cli.output import Output, pass_output
from quiesce_tools.json_forms import fields_to_json


@click.group(name="databases", invoke_without_command=True)
@cluster_option
@click.pass_context
def databases_group(ctx: click.Context, cluster: str) -> None:
    """List, create, show and drop databases. Without a subcommand: list.

    $ quiesce databases
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_databases, cluster=cluster)


@databases_group.command(name="list")
@click.option("--all", "everything", is_flag=True, help="Include databases that are being imported, and internal ones.")
@cluster_option
@pass_output
def list_databases(output: Output, everything: bool, cluster: str) -> None:
    """List the databases.

    $ quiesce databases list --all
    """
    with Client(cluster, timeout_s=TIMEOUT_S, **find_credentials(cluster)) as client:
        databases = client.list_databases(all=everything)
    entries = [_database_to_json(database) for database in databases]
    columns = ("name", "state", ">clusters", ">classes", ">indexes", ">records")
    output.print_table(
        columns, [[entry[column.lstrip(">")] for column in columns] for entry in entries], {"databases": entries}
    )


def _database_to_json(database: Database) -> dict[str, Any]:
    # Who may not read the database gets no names of record clusters, and no definitions.
    hidden = any(not cluster.name for cluster in database.clusters)
    return {
        **fields_to_json(database, "name", "id", "state"),
        "clusters": len(database.clusters),
        "classes": None if hidden else len(database.classes),
        "indexes": None if hidden else len(database.indexes),
        "records": sum(cluster.records for cluster in database.clusters),
    }


@databases_group.command("create", cls=MutatingCommand)
@click.argument("name")
@cluster_option
@pass_output
def create_database(output: Output, name: str, cluster: str) -> None:
    """Create a database.

    $ quiesce databases create shop
    """
    with Client(cluster, timeout_s=TIMEOUT_S, **find_credentials(cluster)) as client:
        database = client.create_database(name)
    output.print_result(_database_to_json(database), f"Database `{name}` created.")


@databases_group.command("drop", cls=MutatingCommand)
@click.argument("name", shell_complete=complete_databases)
@add_yes_option
@cluster_option
@pass_output
def drop_database(output: Output, name: str, cluster: str) -> None:
    """Delete a database and all its records.

    $ quiesce databases drop shop
    """
    with Client(cluster, timeout_s=TIMEOUT_S, **find_credentials(cluster)) as client:
        output.confirm_change(lambda: describe_database_loss(client.database(name)))
        client.drop_database(name)
    output.print_result({"name": name}, f"Database `{name}` dropped.")


def describe_database_loss(database: Database) -> str:
    """Return what is lost if a database is dropped, for `Output.confirm_change`."""
    json_form = _database_to_json(database)
    records, classes = format_amount(json_form["records"], "records"), format_amount(json_form["classes"], "classes")
    return f"This deletes database `{database.name}` with {records} in {classes}."


@databases_group.command(name="discard-import", cls=MutatingCommand)
@click.argument("name", shell_complete=complete_databases)
@add_yes_option
@cluster_option
@pass_output
def discard_import(output: Output, name: str, cluster: str) -> None:
    """Delete the remains of an interrupted import into NAME. Completely imported data is not affected.

    $ quiesce databases discard-import shop
    """
    with Client(cluster, timeout_s=TIMEOUT_S, **find_credentials(cluster)) as client:
        database = client.database(name)
        importing_clusters = [record_cluster.name for record_cluster in database.clusters if record_cluster.importing]
        database_importing = database.state == DatabaseState.DATABASE_STATE_IMPORTING
        if not database_importing and not importing_clusters:
            raise reasons.database_not_importing(database=name)
        records = sum(
            record_cluster.records
            for record_cluster in database.clusters
            if database_importing or record_cluster.importing
        )
        output.confirm_change(
            lambda: f"This deletes {format_amount(records, 'records')} of an unfinished import into `{name}`."
        )
        if database_importing:
            client.drop_database(name)
        else:
            client.alter_schema(
                name, [SchemaChange(discard_cluster=cluster_name) for cluster_name in importing_clusters]
            )
    output.print_result({"name": name, "clusters": importing_clusters}, f"Remains of the import into `{name}` deleted.")


@databases_group.command("show")
@click.argument("name", shell_complete=complete_databases)
@cluster_option
@pass_output
def show_database(output: Output, name: str, cluster: str) -> None:
    """Show the clusters, classes and indexes of a database.

    $ quiesce databases show shop
    """
    with Client(cluster, timeout_s=TIMEOUT_S, **find_credentials(cluster)) as client:
        database = client.database(name)
    clusters = [fields_to_json(record_cluster, "id", "name", "records") for record_cluster in database.clusters]
    classes = [
        {
            **fields_to_json(definition, "name", "super_classes"),
            "properties": {prop.name: prop.type for prop in definition.properties},
        }
        for definition in database.classes
    ]
    indexes = [
        {
            **fields_to_json(index, "name", "type", "class_name", "maintained"),
            "fields": [field.name for field in index.fields],
        }
        for index in database.indexes
    ]
    json_form = {**_database_to_json(database), "clusters": clusters, "classes": classes, "indexes": indexes}
    output.print_result(json_form, _format_database(database))


def _format_database(database: Database) -> str:
    lines = [f"Database {database.name} ({_database_to_json(database)['state']})", "", "Clusters"]
    lines += [
        f"  {cluster.id:>5}  {cluster.name}  {format_amount(cluster.records, 'records')}"
        for cluster in database.clusters
    ]
    lines += ["", "Classes"]
    for definition in database.classes:
        extends_clause = f" extends {', '.join(definition.super_classes)}" if definition.super_classes else ""
        lines.append(f"  {definition.name}{extends_clause}{' (abstract)' if definition.abstract else ''}")
        lines += [f"    {prop.name}: {prop.type}" for prop in definition.properties]
    lines += ["", "Indexes"]
    for index in database.indexes:
        fields = ", ".join(field.name for field in index.fields)
        lines.append(f"  {index.name}: {index.type} on {index.class_name} ({fields}){format_index_status(index)}")
    return "\n".join(lines)
