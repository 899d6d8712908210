"""quiesce undo, which reverts one statement in the running cluster. `recover.py` runs and shows it as a recovery."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import click

from quiesce.client import Recoveries
from quiesce.v1.recovery_pb2 import OnConflict, Recovery, RecoveryEvent
from quiesce_tools.cli.commands.recover import confirm_and_run
from quiesce_tools.cli.completion import complete_databases
from quiesce_tools.cli.options import (
    NAMED_REPOSITORY,
    MutatingCommand,
    add_yes_option,
    coordinator_option,
    find_credentials,
)
from quiesce_tools.cli.output import Output, pass_output
from quiesce_tools.cli.part_recovery import ON_CONFLICT
from quiesce_tools.json_forms import parse_enum_value


@click.command(name="undo", cls=MutatingCommand)
@click.argument("statement")
@click.option("--on-conflict", type=ON_CONFLICT, default="fail", help="For later writes to the same fields.")
@click.option(
    "--database", default="", shell_complete=complete_databases, metavar="NAME", help="Only look in this database."
)
@click.option("--user", metavar="NAME", help="Only look at the statements of this user.")
@click.option("--repository", type=NAMED_REPOSITORY, metavar="NAME", help="A repository of the coordinator.")
@click.option("--dry-run", is_flag=True, help="Only show what would change.")
@click.option("--detach", is_flag=True, help="Do not wait for the end.")
@add_yes_option
@coordinator_option
@pass_output
def undo_statement(
    output: Output,
    /,
    coordinator: str,
    repository: str | None,
    on_conflict: str,
    dry_run: bool,
    detach: bool,
    **selection: Any,
) -> None:
    """Revert one statement or transaction, and keep all later work.

    $ quiesce undo 5f0c2a9e41d7b386 --dry-run

    STATEMENT is an id from `quiesce history`. Changed fields get their old values, deleted records come back, and
    created ones are deleted. The undo is a job: it continues after Ctrl-C. It can be undone, too.
    """
    options: dict[str, Any] = {
        "repository": repository or "",
        "on_conflict": parse_enum_value(OnConflict.DESCRIPTOR, on_conflict),
    }
    with Recoveries(coordinator, **find_credentials(coordinator)) as recoveries:

        def start_undo(plan: Recovery) -> Iterator[RecoveryEvent]:
            statement = plan.request.undo.statement
            return recoveries.undo(statement.id, database=statement.database, user=statement.user, **options)

        confirm_and_run(
            output,
            lambda change_limit: recoveries.undo(**selection, **options, dry_run=True, change_limit=change_limit),
            start_undo,
            dry_run=dry_run,
            detach=detach,
        )
