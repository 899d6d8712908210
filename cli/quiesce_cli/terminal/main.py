"""The entry point of the `quiesce` command. It finds the commands, and turns errors into messages and exit codes."""

from __future__ import annotations

import importlib
import io
import os
import sys
from collections.abc import Sequence
from itertools import groupby
from typing import Any

import click
from click.shell_completion import CompletionItem, add_completion_class

from quiesce_cli.terminal.commands.completion import COMPLETION_CLASSES
from quiesce_cli.terminal.options import AddressOption, build_context_option, build_help_all_option, build_output_option
from quiesce_cli.terminal.output import Output
from quiesce_core.base import event_log
from quiesce_core.base.advanced_option import AdvancedOption
from quiesce_core.base.imports import freeze_imports

# Name, `module:function` under quiesce_cli.terminal, and short help. A module is imported only when its command
# is used, so that `quiesce --help` starts quickly. Neighbours with the same help share a line of it.
# The daily commands come first.
# The console and the doctor build on other commands, and have packages of their own beside `commands`.
_COMMANDS = {
    "status": ("doctor.status:show_status", "Show what is wrong, and which times can be restored."),
    "doctor": ("doctor.command:run_doctor", "Find mistakes in the setup, and say what to do."),
    "backup": ("commands.backups.backup:run_backup", "Back up the cluster now, while it serves."),
    "snapshots": (
        "commands.backups.snapshots:snapshots_group",
        "List, show, diff, save, pin, forget, prune snapshots.",
    ),
    "restore": ("commands.backups.restore:restore_snapshot", "Create a new cluster from a backup; fail over to it."),
    "standby": ("commands.cluster.standby:standby_group", "Create a new cluster from a backup; fail over to it."),
    "recover": ("commands.backups.recover:recover_snapshot", "Bring a database or records back into this cluster."),
    "history": ("commands.backups.history:show_history", "Find a statement, and revert it."),
    "undo": ("commands.backups.undo:undo_statement", "Find a statement, and revert it."),
    "console": ("console.command:run_console", "Run SQL on the cluster, or on a snapshot."),
    "policies": ("commands.backups.policies:policies_group", "Schedule backups, and set their retention."),
    "jobs": ("commands.backups.job_commands:jobs_group", "Watch backups, recoveries and drills, or cancel a job."),
    "drill": ("commands.backups.drills:run_drill", "Test that a snapshot can be restored."),
    "repository": (
        "commands.backups.repository:repository_group",
        "Check, repair and copy backups; keys, recovery kit.",
    ),
    "databases": (
        "commands.data.databases:databases_group",
        "List, create, drop and watch databases; compare exports.",
    ),
    "import": ("commands.data.import_:run_import", "Copy a database from or to OrientDB, or to Parquet."),
    "export": ("commands.data.export:run_export", "Copy a database from or to OrientDB, or to Parquet."),
    "nodes": ("commands.cluster.nodes:nodes_group", "List, add, remove, drain, check and salvage nodes."),
    "users": ("commands.access.users:users_group", "Log in; manage users and tokens; read the audit log."),
    "context": ("commands.access.context:context_group", "Name clusters, and choose the current one."),
    "up": ("commands.cluster.up:start_local_cluster", "Start a cluster here, or prepare one on hosts."),
    "init": ("commands.cluster.init:init_cluster", "Start a cluster here, or prepare one on hosts."),
    "certs": ("commands.access.certs:certs_group", "Create and renew the certificates of daemons."),
    "node": ("commands.cluster.node:start_node", "Run a daemon."),
    "coordinator": ("commands.cluster.coordinator:start_coordinator", "Run a daemon."),
    "web": ("commands.cluster.web:run_web_server", "Serve a status page and OrientDB's HTTP interface."),
    "health": ("commands.cluster.health:check_health", "Probe whether one daemon serves."),
    "support-bundle": ("doctor.support_bundle:write_support_bundle", "Collect facts for a bug report."),
    "completion": ("commands.completion:print_completion_script", "Print the completion script of a shell."),
}
_SHORT_HELPS = [(name, short_help) for name, (_, short_help) in _COMMANDS.items()]


class LazyCommandGroup(click.Group):
    """A group of commands, each of which is imported on first use."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002
        """Return the names of the commands."""
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002
        """Import and return a command; None if there is no command with this name."""
        if cmd_name not in _COMMANDS:
            return None
        module, _, name = _COMMANDS[cmd_name][0].partition(":")
        with freeze_imports():
            return _add_shared_options(getattr(importlib.import_module(f"quiesce_cli.terminal.{module}"), name))

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command of the first argument. If there is none, suggest similar names."""
        if args[:1] == ["help"] and not ctx.resilient_parsing:
            if len(args) == 1:
                ctx.ensure_object(Output).print_text(ctx.get_help())
                ctx.exit()
            args = [*args[1:], "--help"]
        try:
            return super().resolve_command(ctx, args)
        except click.NoSuchCommand as error:
            raise click.NoSuchCommand(error.command_name, possibilities=self.list_commands(ctx), ctx=ctx) from None

    def invoke(self, ctx: click.Context) -> Any:
        """Run a command. Return 141 if the reader of its output has ended, as in `quiesce snapshots | head -1`."""
        try:
            return super().invoke(ctx)
        except BrokenPipeError:
            # Click would exit with 1, like after an error in Quiesce. The output can no longer be flushed.
            sys.stdout = None
            return 141

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        """Write the list of commands without importing them."""
        with formatter.section("Commands"):
            groups = groupby(_SHORT_HELPS, key=lambda row: row[1])
            formatter.write_dl([(", ".join(name for name, _ in rows), text) for text, rows in groups])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete the name of a command without importing the commands."""
        completions = [CompletionItem(name, help=text) for name, text in _SHORT_HELPS if name.startswith(incomplete)]
        return completions + click.Command.shell_complete(self, ctx, incomplete)


def _add_shared_options(command: click.Command) -> click.Command:
    """Add the shared options to a command and its subcommands, so that they may also follow their names."""
    names = {parameter.name for parameter in command.params}
    if "context" not in names and any(isinstance(parameter, AddressOption) for parameter in command.params):
        command.params.append(build_context_option())
    if "output" not in names:
        command.params.append(build_output_option())
    if "help_all" not in names and any(isinstance(parameter, AdvancedOption) for parameter in command.params):
        command.params.append(build_help_all_option())
    if isinstance(command, click.Group):
        for subcommand in command.commands.values():
            _add_shared_options(subcommand)
    return command


def _show_version(ctx: click.Context, _param: click.Parameter, value: bool) -> None:
    if not value or ctx.resilient_parsing:
        return
    import platform
    from importlib.metadata import version

    versions = {name: version(name) for name in ("quiesce", "grpcio", "rocksdict")}
    versions |= {"python": platform.python_version(), "platform": platform.platform()}
    quiesce_version, *library_versions = (f"{name} {value}" for name, value in versions.items())
    ctx.ensure_object(Output).print_result(versions, f"{quiesce_version} ({', '.join(library_versions)})")
    ctx.exit()


@click.group(cls=LazyCommandGroup, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120})
@click.option(
    "--version",
    is_flag=True,
    expose_value=False,
    is_eager=True,
    callback=_show_version,
    help="Show the versions of Quiesce and its libraries.",
)
@click.pass_context
def cli(ctx: click.Context) -> None:
    """A replicated record store with backups that do not interrupt service.

    $ quiesce up
    """
    ctx.ensure_object(Output)


cli.params.append(build_context_option())
_add_shared_options(cli)


def _print_events(output: Output) -> None:
    """Show the warnings of the libraries, for example that a repository does not answer. A daemon logs them instead."""

    def print_event(_level: int, event: str, fields: dict[str, str]) -> None:
        # Standard output may be a file that the command exports.
        target = output.redirect_to_stderr() if output.json else output
        target.print_message(event_log.format_event(event, fields))

    event_log.set_sink(print_event, with_debug=bool(os.environ.get(event_log.DEBUG_VARIABLE)))


def run(arguments: Sequence[str] | None = None) -> int:
    """Run a command and return its exit code. With None it uses the arguments of the process."""
    output = Output()
    _print_events(output)
    for shell in COMPLETION_CLASSES:
        add_completion_class(shell)
    try:
        outcome = cli.main(arguments, prog_name="quiesce", obj=output, standalone_mode=False)
    except click.ClickException as error:
        from quiesce_cli.terminal.habits import add_habit_hint

        failure = add_habit_hint(error, sys.argv[1:] if arguments is None else arguments)
        if output.json:
            output.print_json_error("USAGE", failure.format_message(), failure.exit_code)
        else:
            usage_text = io.StringIO()
            failure.show(usage_text)
            output.print_message(usage_text.getvalue().rstrip("\n"))
        return failure.exit_code
    except (KeyboardInterrupt, click.Abort):
        return 130
    except Exception as error:
        # Imported here, because the import takes 60 ms: `quiesce --help` and Tab must be quick.
        from quiesce.errors import QuiesceError

        if not isinstance(error, QuiesceError):
            raise
        output.print_error(error)
        return error.exit_code
    return outcome if isinstance(outcome, int) else 0
