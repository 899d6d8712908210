"""The `quiesce console` command: opens a session, then runs a script or the interactive prompt."""

import contextlib
import os
import sys
from pathlib import Path

import click

from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_cli.terminal.completion import complete_databases, complete_snapshots
from quiesce_cli.terminal.encodings import NAME_OR_FILE
from quiesce_cli.terminal.options import add_yes_option
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_cli.terminal.source.options import add_point_options, add_source_options
from quiesce_cli.terminal.source.point import Source, print_origin
from quiesce_cli.terminal.target import cluster_option, find_credentials, get_long_timeout_s
from quiesce_core.base.imports import freeze_imports


@click.command(name="console")
@click.argument("file", type=NAME_OR_FILE, required=False, default="")
@click.option(
    "-c",
    "--command",
    "statements",
    multiple=True,
    metavar="STATEMENTS",
    help="Run these statements, then exit. Can be repeated.",
)
@click.option(
    "--database", shell_complete=complete_databases, default="", metavar="NAME", help="Database to connect to."
)
@click.option(
    "--snapshot",
    type=NAME_OR_FILE,
    shell_complete=complete_snapshots,
    metavar="ID|FILE",
    help="Query a snapshot (id, label, file or `latest`) instead of the live cluster. Requires --database.",
)
@add_point_options
@add_yes_option
@cluster_option
@add_source_options
@pass_output
def run_console(
    output: Output,
    file: str,
    statements: tuple[str, ...],
    database: str,
    snapshot: str | None,
    targets: list[RecoveryTarget],
    cluster: str,
    source: Source,
) -> None:
    """Run SQL and OrientDB console commands against a cluster or a backup.

    $ quiesce console --database shop -c "SELECT FROM City LIMIT 5"

    To run a script, specify FILE (`-` for standard input) or pipe the script to the command. A script stops at the
    first error, which determines the exit code.

    Without a script or -c, the console opens an interactive prompt. Type HELP for a list of commands, press Tab for
    completion, and type EXIT to quit.

    DROP and TRUNCATE ask for confirmation, as do DELETE and UPDATE without a WHERE clause. In non-interactive use,
    these statements require --yes.
    """
    if file and statements:
        raise click.UsageError("Specify either FILE or --command, not both.")
    if " " in file and not os.path.exists(file):  # noqa: PTH110 - Path.exists can raise an error
        raise click.UsageError(f"There is no file `{file}`. To run a statement, put -c before it.")
    backup_source = source.select_optional(snapshot, *targets)
    if backup_source and not database:
        option = "--at or --before" if targets else "--snapshot"
        raise click.UsageError(f"{option} requires --database.")

    with freeze_imports():
        from quiesce.client import Client
        from quiesce.sql.parsing.tables import get_parser
        from quiesce_cli.terminal.console.interpreter import read_script, run_script
        from quiesce_cli.terminal.console.session import ConsoleSession, SnapshotSession

        # Load the parser tables inside this block because, like modules, they live until the process exits.
        get_parser()

    session: ConsoleSession
    if backup_source is None:
        client = Client(cluster, timeout=get_long_timeout_s(), **find_credentials(cluster))
        session = ConsoleSession(client, cluster, source.coordinator, passphrase_file=source.passphrase_file)
    else:
        from quiesce_core.snapshot.origin import format_origin

        session = SnapshotSession(backup_source, database)
        opened = session.opened
        if opened.point is not None:
            print_origin(output, opened.origin, opened.point)
        if not targets:
            # The rows of a query have no place for the origin, so JSON output needs a message too.
            output.print_message(f"Reading {format_origin(opened.origin)}.", origin=opened.origin, **opened.identify())

    with contextlib.closing(session):
        if database and backup_source is None:
            # Fetch the definition to fail early if the database does not exist.
            session.database = session.client.raw.get_definition(database).name
        if statements:
            run_script(";\n".join(statements), session, output)
        elif file or not sys.stdin.isatty():
            script_path = None if file in ("", "-") else Path(file)
            run_script(read_script(script_path), session, output)
        else:
            from quiesce_cli.terminal.console.prompt import run_prompt

            run_prompt(session, output)
