"""quiesce console."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path

import click

from quiesce_tools.cli.completion import complete_databases
from quiesce_tools.cli.options import (
    LONG_TIMEOUT_S,
    add_yes_option,
    cluster_option,
    coordinator_option,
    find_credentials,
)
from quiesce_tools.cli.output import Output, pass_output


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
@add_yes_option
@cluster_option
@coordinator_option
@pass_output
def run_console(
    output: Output, file: str, statements: tuple[str, ...], database: str, cluster: str, coordinator: str
) -> None:
    """Run commands of OrientDB's console on a cluster.

    $ quiesce console --database shop -c "SELECT FROM City LIMIT 5"

    With FILE, or with standard input that is not a terminal (also FILE `-`), run the statements in order. The first
    error ends the command with the exit code of that error. Otherwise the command shows a prompt: HELP lists the
    commands, Tab completes, and EXIT ends the console.

    DROP, TRUNCATE, and DELETE or UPDATE without WHERE ask for confirmation. Without a terminal they need --yes.
    """
    if file and statements:
        raise click.UsageError("Give a FILE or --command, not both.")
    from quiesce.client import Client
    from quiesce_tools.cli.console.interpreter import read_script, run_script
    from quiesce_tools.cli.console.session import ConsoleSession

    with contextlib.closing(
        ConsoleSession(Client(cluster, timeout_s=LONG_TIMEOUT_S, **find_credentials(cluster)), cluster, coordinator)
    ) as session:
        if database:
            session.database = session.client.database(database).name
        if statements:
            run_script(";\n".join(statements), session, output)
        elif file or not sys.stdin.isatty():
            run_script(read_script(None if file in ("", "-") else Path(file)), session, output)
        else:
            from quiesce_tools.cli.console.prompt import run_prompt

            run_prompt(session, output)
