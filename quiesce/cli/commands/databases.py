"""quiesce databases."""

from __future__ import annotations

from typing import Any

import click

from quiesce.cli.completion import complete_databases
from quiesce.cli.options import TIMEOUT_S, ChangingCommand, cluster_option, yes_option
from quiesce.cli.output import Output, pass_output
from quiesce.cli.texts import index_note
from quiesce.client import Client
from quiesce.errors import DatabaseNotImporting
from quiesce.facts import fields
from quiesce.text import amount
from quiesce.v1.database_pb2 import Database, DatabaseState, SchemaChange


@click.group(name="databases", invoke_without_command=True)
@cluster_option
@click.pass_context
def command(ctx: click.Context, cluster: str) -> None:
    """List, create, show and drop databases. Without a subcommand: list.

    $ quiesce databases
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_databases, cluster=cluster)


@command.command(name="list")
@click.option("--all", "everything", is_flag=True, help="Include databases that are being imported, and internal ones.")
@cluster_option
@pass_output
def list_databases(output: Output, everything: bool, cluster: str) -> None:
    """List the databases.

    $ quiesce databases list --all
    """
    with Client(cluster, timeout_s=TIMEOUT_S) as client:
        databases = client.list_databases(all=everything)
    facts = [_facts(database) for database in databases]
    columns = ("name", "state", ">clusters", ">classes", ">indexes", ">records")
    output.table(columns, [[fact[column.lstrip(">")] for column in columns] for fact in facts], {"databases": facts})


def _facts(database: Database) -> dict[str, Any]:
    # Who may not read the database gets no names of record clusters, and no definitions.
    hidden = any(not cluster.name for cluster in database.clusters)
    return {
        **fields(database, "name", "id", "state"),
        "clusters": len(database.clusters),
        "classes": None if hidden else len(database.classes),
        "indexes": None if hidden else len(database.indexes),
        "records": sum(cluster.records for cluster in database.clusters),
    }


@command.command(cls=ChangingCommand)
@click.argument("name")
@cluster_option
@pass_output
def create(output: Output, name: str, cluster: str) -> None:
    """Create a database.

    $ quiesce databases create shop
    """
    with Client(cluster, timeout_s=TIMEOUT_S) as client:
        database = client.create_database(name)
    output.result(_facts(database), f"Database `{name}` created.")


@command.command(cls=ChangingCommand)
@click.argument("name", shell_complete=complete_databases)
@yes_option
@cluster_option
@pass_output
def drop(output: Output, name: str, cluster: str) -> None:
    """Delete a database and all its records.

    $ quiesce databases drop shop
    """
    with Client(cluster, timeout_s=TIMEOUT_S) as client:
        output.confirm(lambda: database_loss(client.database(name)))
        client.drop_database(name)
    output.result({"name": name}, f"Database `{name}` dropped.")


def database_loss(database: Database) -> str:
    """Return what is lost if a database is dropped, for `Output.confirm`."""
    facts = _facts(database)
    records, classes = amount(facts["records"], "records"), amount(facts["classes"], "classes")
    return f"This deletes database `{database.name}` with {records} in {classes}."


@command.command(name="discard-import", cls=ChangingCommand)
@click.argument("name", shell_complete=complete_databases)
@yes_option
@cluster_option
@pass_output
def discard_import(output: Output, name: str, cluster: str) -> None:
    """Delete the remains of an interrupted import into NAME. Completely imported data is not affected.

    $ quiesce databases discard-import shop
    """
    with Client(cluster, timeout_s=TIMEOUT_S) as client:
        database = client.database(name)
        left = [one.name for one in database.clusters if one.importing]
        whole = database.state == DatabaseState.DATABASE_STATE_IMPORTING
        if not whole and not left:
            raise DatabaseNotImporting(database=name)
        records = sum(one.records for one in database.clusters if whole or one.importing)
        output.confirm(lambda: f"This deletes {amount(records, 'records')} of an unfinished import into `{name}`.")
        if whole:
            client.drop_database(name)
        else:
            client.alter_schema(name, [SchemaChange(discard_cluster=one) for one in left])
    output.result({"name": name, "clusters": left}, f"Remains of the import into `{name}` deleted.")


@command.command()
@click.argument("name", shell_complete=complete_databases)
@cluster_option
@pass_output
def show(output: Output, name: str, cluster: str) -> None:
    """Show the clusters, classes and indexes of a database.

    $ quiesce databases show shop
    """
    with Client(cluster, timeout_s=TIMEOUT_S) as client:
        database = client.database(name)
    clusters = [fields(found, "id", "name", "records") for found in database.clusters]
    classes = [
        {**fields(found, "name", "super_classes"), "properties": {item.name: item.type for item in found.properties}}
        for found in database.classes
    ]
    indexes = [
        {**fields(found, "name", "type", "class_name", "maintained"), "fields": [field.name for field in found.fields]}
        for found in database.indexes
    ]
    facts = {**_facts(database), "clusters": clusters, "classes": classes, "indexes": indexes}
    output.result(facts, _described(database))


def _described(database: Database) -> str:
    lines = [f"Database {database.name} ({_facts(database)['state']})", "", "Clusters"]
    lines += [f"  {found.id:>5}  {found.name}  {amount(found.records, 'records')}" for found in database.clusters]
    lines += ["", "Classes"]
    for found in database.classes:
        above = f" extends {', '.join(found.super_classes)}" if found.super_classes else ""
        lines.append(f"  {found.name}{above}{' (abstract)' if found.abstract else ''}")
        lines += [f"    {item.name}: {item.type}" for item in found.properties]
    lines += ["", "Indexes"]
    for index in database.indexes:
        fields = ", ".join(field.name for field in index.fields)
        lines.append(f"  {index.name}: {index.type} on {index.class_name} ({fields}){index_note(database, index)}")
    return "\n".join(lines)
