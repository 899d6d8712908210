"""quiesce console."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path

import click

from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_cli.terminal.completion import complete_databases, complete_snapshots
from quiesce_cli.terminal.options import LONG_TIMEOUT_S, add_yes_option, cluster_option, find_credentials
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_cli.terminal.source.options import add_point_options, add_source_options
from quiesce_cli.terminal.source.point import Source, print_point
from quiesce_core.base.imports import freeze_imports


@click.command(name="console")
@click.argument("file", required=False, default="")
@click.option(
    "-c",
    "--command",
    "statements",
    multiple=True,
    metavar="STATEMENTS",
    help="Run these statements, then exit. Repeatable.",
)
@click.option(
    "--database", shell_complete=complete_databases, default="", metavar="NAME", help="Database to use at the start."
)
@click.option(
    "--snapshot",
    shell_complete=complete_snapshots,
    metavar="ID|FILE",
    help="Query this snapshot, or `latest`, instead of the cluster. Needs --database.",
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
    """Run commands of OrientDB's console on a cluster, on a snapshot, or at an earlier time.

    $ quiesce console --database shop -c "SELECT FROM City LIMIT 5"

    With FILE, or with standard input that is not a terminal (also FILE `-`), run the statements in order. The first
    error ends the command with the exit code of that error. Otherwise the command shows a prompt: HELP lists the
    commands, Tab completes, and EXIT ends the console.

    DROP, TRUNCATE, and DELETE or UPDATE without WHERE ask for confirmation. Without a terminal they need --yes.
    """
    if file and statements:
        raise click.UsageError("Give a FILE or --command, not both.")
    past = source.select_optional(snapshot, *targets)
    if past and not database:
        raise click.UsageError(f"{'--at or --before' if targets else '--snapshot'} needs --database.")
    with freeze_imports():
        from quiesce.client import Client
        from quiesce.sql.parsing.tables import get_parser
        from quiesce_cli.terminal.console.interpreter import read_script, run_script
        from quiesce_cli.terminal.console.session import ConsoleSession, SnapshotSession

        # Like the modules, the tables of the parser stay until the exit.
        get_parser()

    session: ConsoleSession
    if past is None:
        client = Client(cluster, timeout=LONG_TIMEOUT_S, **find_credentials(cluster))
        session = ConsoleSession(client, cluster, source.coordinator, passphrase_file=source.passphrase_file)
    else:
        session = SnapshotSession(past, database)
        print_point(output, session.opened.point)
        if not targets:
            output.print_message(f"Reading {session.opened}.", **session.opened.identify())
    with contextlib.closing(session):
        if database and past is None:
            session.database = session.client.raw.get_definition(database).name
        if statements:
            run_script(";\n".join(statements), session, output)
        elif file or not sys.stdin.isatty():
            run_script(read_script(None if file in ("", "-") else Path(file)), session, output)
        else:
            from quiesce_cli.terminal.console.prompt import run_prompt

            run_prompt(session, output)
