"""The entry point of the `quiesce` command. It finds the commands, and turns errors into messages and exit codes."""

import importlib
import io
import os
import shlex
import sys
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import click
from click.shell_completion import CompletionItem

from quiesce_cli.option_names import format_choices
from quiesce_cli.terminal.encodings import TEXT
from quiesce_cli.terminal.options import RunbookGroup, build_help_all_option, build_output_option
from quiesce_cli.terminal.output import EXIT_INTERRUPTED, Output
from quiesce_cli.terminal.target import AddressOption, ServerCommand, build_context_option, build_timeout_option
from quiesce_core.base import event_log
from quiesce_core.base.advanced_option import HELP_ALL_KEY, AdvancedOption
from quiesce_core.base.imports import freeze_imports

# The headings of `quiesce --help`, which begins with the three main uses. Each maps the names of its commands to their
# `module:function` under quiesce_cli.terminal, and their short help. A module is imported only when its command is
# used, so that `quiesce --help` starts quickly.
# The console and the doctor build on other commands, so they have their own packages next to `commands`.
_SECTIONS = {
    "Run the daemons": {
        "up": ("commands.cluster.up:start_local_cluster", "Start a whole cluster on this machine."),
        "init": ("commands.cluster.init:init_cluster", "Configure a cluster for deployment."),
        "node": ("commands.cluster.node:start_node", "Run a node daemon."),
        "coordinator": ("commands.cluster.coordinator:start_coordinator", "Run a coordinator daemon."),
        "nodes": ("commands.cluster.nodes:nodes_group", "List, add, remove and drain nodes."),
    },
    "Take snapshots": {
        "backup": ("commands.backups.backup:run_backup", "Take an online backup of the cluster."),
        "snapshots": ("commands.backups.snapshots:snapshots_group", "List, compare, save, pin and delete snapshots."),
        "restore-points": (
            "commands.backups.restore_points:restore_points_group",
            "Mark the current state, to return to it later.",
        ),
        "jobs": ("commands.backups.job_commands:jobs_group", "Monitor or cancel backups, recoveries and drills."),
    },
    "Back up on a schedule": {
        "policies": ("commands.backups.policies:policies_group", "Schedule backups, and set their retention."),
        "drill": ("commands.backups.drills:run_drill", "Test that a snapshot can be restored."),
        "repository": (
            "commands.backups.repository:repository_group",
            "Check, repair and copy repositories; manage their keys.",
        ),
    },
    "Get data back": {
        "history": ("commands.backups.history:show_history", "Find a past statement."),
        "undo": ("commands.backups.undo:undo_statement", "Revert a statement or a migration."),
        "recover": (
            "commands.backups.recover:recover_snapshot",
            "Recover a database or records into the live cluster.",
        ),
        "restore": ("commands.backups.restore:restore_snapshot", "Create a new cluster from a backup."),
        "standby": ("commands.cluster.standby:standby_group", "Fail over to a cluster at a second site."),
    },
    "Work with data": {
        "console": ("console.command:run_console", "Run SQL against the cluster or a snapshot."),
        "databases": (
            "commands.data.databases:databases_group",
            "List, create, drop and watch databases; compare exports.",
        ),
        "import": ("commands.data.import_:run_import", "Import a database from OrientDB."),
        "export": ("commands.data.export:run_export", "Export a database to OrientDB or Parquet."),
    },
    "Monitor": {
        "status": ("doctor.status:show_status", "Show cluster health and the recovery window."),
        "doctor": ("doctor.command:run_doctor", "Check the setup for problems and suggest fixes."),
        "web": ("commands.cluster.web:run_web_server", "Serve a status page and OrientDB's HTTP interface."),
        "health": ("commands.cluster.health:check_health", "Check whether a single daemon is serving requests."),
        "support-bundle": ("doctor.support_bundle:write_support_bundle", "Collect diagnostics for a bug report."),
    },
    "Set up access": {
        "users": ("commands.access.users:users_group", "Log in; manage users and tokens; read the audit log."),
        "certs": ("commands.access.certs:certs_group", "Create and renew the daemons' TLS certificates."),
        "context": ("commands.access.context:context_group", "Save cluster connections and switch between them."),
        "completion": ("commands.completion:print_completion_script", "Print a shell completion script."),
    },
}
_COMMANDS = {name: entry for commands in _SECTIONS.values() for name, entry in commands.items()}
_SHORT_HELPS = [(name, short_help) for name, (_, short_help) in _COMMANDS.items()]
# These commands run until they are stopped, and their output is a log.
_DAEMON_COMMANDS = ("node", "coordinator", "web", "up")

_EXIT_BROKEN_PIPE = 141


class LazyCommandGroup(click.Group):
    """A group of commands, each of which is imported on first use."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002
        """Return the names of the commands."""
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002
        """Import and return a command; None if there is no command with this name."""
        if cmd_name not in _COMMANDS:
            return None
        import_path, _ = _COMMANDS[cmd_name]
        module, _, name = import_path.partition(":")
        with freeze_imports():
            return _add_shared_options(getattr(importlib.import_module(f"quiesce_cli.terminal.{module}"), name))

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Look up the command in `args[0]`, suggesting similar names if it is unknown. `help X` means `X --help`."""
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
        """Run a command. Exit quietly if the output pipe is closed, as in `quiesce snapshots | head -1`."""
        try:
            return super().invoke(ctx)
        except BrokenPipeError:
            # Click would exit with 1, which looks like a Quiesce error. Drop stdout, as it can no longer be flushed.
            sys.stdout = None
            return _EXIT_BROKEN_PIPE

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands under their headings. Only `--help-all` imports them, to find the runbook commands."""
        name_width = max(map(len, _COMMANDS))
        for heading, commands in _SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(name_width), text) for name, (_, text) in commands.items()])
        if HELP_ALL_KEY in ctx.meta:
            for name in _COMMANDS:
                if isinstance(group := self.get_command(ctx, name), RunbookGroup):
                    group.format_runbook_commands(formatter, f"Subcommands of `{name}` for runbooks")

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete the name of a command without importing the commands."""
        completions = [CompletionItem(name, help=text) for name, text in _SHORT_HELPS if name.startswith(incomplete)]
        return completions + click.Command.shell_complete(self, ctx, incomplete)


def _add_shared_options(command: click.Command) -> click.Command:
    """Add the global options to a command and its subcommands, so that they are accepted after any command name.

    This also makes their text parameters follow the locale.
    """
    for parameter in command.params:
        if parameter.type is click.STRING:
            parameter.type = TEXT
    names = {parameter.name for parameter in command.params}
    if "context" not in names and any(isinstance(parameter, AddressOption) for parameter in command.params):
        command.params.append(build_context_option())
        if not isinstance(command, ServerCommand):
            command.params.append(build_timeout_option())
    if "output" not in names:
        command.params.append(build_output_option())
    if "help_all" not in names:
        has_advanced_options = any(isinstance(parameter, AdvancedOption) for parameter in command.params)
        shows_more = has_advanced_options or isinstance(command, RunbookGroup | LazyCommandGroup)
        command.params.append(build_help_all_option(hidden=not shows_more))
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


cli.params += [build_context_option(), build_timeout_option()]
_add_shared_options(cli)


def _find_command_name(arguments: Sequence[str]) -> str:
    parser = cli.make_parser(click.Context(cli, resilient_parsing=True))
    _options, words, _order = parser.parse_args(list(arguments))
    return words[0] if words else ""


def is_daemon_command(arguments: Sequence[str]) -> bool:
    """Return whether a command line starts a daemon. This runs no callbacks, and imports no command."""
    return _find_command_name(arguments) in _DAEMON_COMMANDS


def _accepts_source_cluster(arguments: Sequence[str]) -> bool:
    command = cli.get_command(click.Context(cli), _find_command_name(arguments))
    return command is not None and any(parameter.name == "source_cluster" for parameter in command.params)


def _format_connection_options(words: Sequence[str]) -> str:
    """Return the options that select the cluster, each after a space, so that a suggested command reaches it too."""
    options = ("--context", "--coordinator")
    pairs = pairwise(["", *words])
    return "".join(
        f" {shlex.quote(word)}" for previous, word in pairs if previous in options or word.partition("=")[0] in options
    )


def _install_event_printer(output: Output) -> None:
    """Print library events, such as a warning about an unreachable repository. Daemons log these events instead."""

    def print_event(_level: int, event: str, fields: dict[str, str]) -> None:
        # JSON messages normally go to standard output, but the command may be exporting data there.
        target = output.redirect_to_stderr() if output.json else output
        target.print_message(event_log.format_event(event, fields))

    event_log.set_sink(print_event, with_debug=bool(os.environ.get(event_log.DEBUG_VARIABLE)))


def run(arguments: Sequence[str] | None = None) -> int:
    """Run a command line (default: `sys.argv`) and return its exit code.

    Usage errors and QuiesceErrors are printed as messages. Any other exception propagates with its traceback.
    """
    words = sys.argv[1:] if arguments is None else arguments
    output = Output()
    _install_event_printer(output)
    if "_QUIESCE_COMPLETE" in os.environ:
        # The user has pressed Tab. This module replaces click's classes for some shells.
        importlib.import_module("quiesce_cli.terminal.commands.completion")

    try:
        outcome = cli.main(arguments, prog_name="quiesce", obj=output, standalone_mode=False)
    except click.ClickException as error:
        from quiesce_cli.terminal.habits import add_habit_hint

        # If the user typed a command or option that is familiar from another tool, suggest the Quiesce equivalent.
        failure = add_habit_hint(error, words)
        if output.json:
            output.print_json_error("USAGE", failure.format_message(), failure.exit_code)
        else:
            usage_text = io.StringIO()
            failure.show(usage_text)
            output.print_message(usage_text.getvalue().rstrip("\n"))
        return failure.exit_code
    except (KeyboardInterrupt, click.Abort) as interrupt:
        # click replaces a KeyboardInterrupt with Abort.
        output.print_interrupt_notes(interrupt.__cause__ or interrupt)
        return EXIT_INTERRUPTED
    except Exception as error:
        # Imported here, because the import takes 60 ms, and `quiesce --help` and tab completion must be fast.
        from quiesce.errors import LatestLosesWrites, QuiesceError, RepositoryChoiceRequired, SeveralClusters

        if not isinstance(error, QuiesceError):
            raise
        if isinstance(error, SeveralClusters) and _accepts_source_cluster(words):
            output.print_error(
                error.with_fields(clusters=format_choices(error.fields["clusters"], "source_cluster", words))
            )
        elif isinstance(error, RepositoryChoiceRequired):
            output.print_error(error.with_fields(choices=format_choices(error.fields["choices"], "repository", words)))
        elif isinstance(error, LatestLosesWrites):
            output.print_error(error.with_fields(connection=_format_connection_options(words)))
        else:
            output.print_error(error)
        return error.exit_code
    # Commands return either an exit code, or None for success.
    return outcome if isinstance(outcome, int) else 0
