"""The command-line options that select a repository and a recovery point."""

import functools
from collections.abc import Callable
from typing import Any

import click

from quiesce.errors import InvalidRequest
from quiesce.records.recovery_target import parse_statement_target, parse_target
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_cli.terminal.completion import complete_policies
from quiesce_cli.terminal.options import ParsedValue
from quiesce_cli.terminal.repository_options import (
    ANY_REPOSITORY,
    add_source_cluster_option,
    key_file_option,
    refuse_unused_key_file,
)
from quiesce_cli.terminal.source.files import add_passphrase_option
from quiesce_cli.terminal.source.point import Source
from quiesce_cli.terminal.target import coordinator_option, skip_address_resolution

Command = Callable[..., Any]
_SOURCE_OPTIONS = ("repository", "coordinator", "source_cluster", "policy", "passphrase_file")


def pass_source(function: Command) -> Command:
    """Combine a command's `_SOURCE_OPTIONS` into a single argument, `source: Source`."""

    @functools.wraps(function)
    def join_options(*args: Any, **options: Any) -> Any:
        values = {}
        for name in _SOURCE_OPTIONS:
            if value := options.pop(name, None):
                values[name] = value
        return function(*args, source=Source(**values), **options)

    return join_options


def add_source_options(function: Command) -> Command:
    """Add `--repository`, `--key-file` and `--coordinator` to a command, which receives a `source: Source` argument.

    This is for commands that can access a repository either through the coordinator or directly. `--key-file` is
    rejected unless the access is direct, because the coordinator uses its own keys.
    """
    repository_option = click.option(
        "--repository",
        type=ANY_REPOSITORY,
        callback=skip_coordinator_for_address,
        metavar="NAME|ADDRESS",
        help="Repository to use: a name from the coordinator's configuration, a directory, or a bucket URL.",
    )

    @coordinator_option
    @repository_option
    @key_file_option()
    @pass_source
    @functools.wraps(function)
    def check_key_file(*args: Any, source: Source, **options: Any) -> Any:
        # A command group leaves this check to its subcommand, which receives the repository option.
        if not source.is_direct and not click.get_current_context().invoked_subcommand:
            refuse_unused_key_file()
        return function(*args, source=source, **options)

    return check_key_file


def skip_coordinator_for_address(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """Skip the coordinator lookup if the repository is an address. Used as the callback of a parameter."""
    # A canonical address always contains a slash, and a name never does.
    return skip_address_resolution(ctx, param, value) if value and "/" in value else value


def _build_type(name: str, parse: Callable[[str], RecoveryTarget]) -> ParsedValue[RecoveryTarget]:
    def parse_option(text: str) -> RecoveryTarget:
        try:
            return parse(text)
        except InvalidRequest as error:
            raise ValueError(error.fields["detail"]) from None

    return ParsedValue(name, parse_option)


def _refuse_empty_policy(_ctx: click.Context, _param: click.Parameter, value: str | None) -> str:
    # An unset shell variable must not silently select the snapshots of all policies.
    if value == "":
        raise click.BadParameter("the name must not be empty.")
    return value or ""


def policy_option(help_text: str) -> Callable[[Command], Command]:
    """Return the option `--policy`, which selects backups by the policy that took them."""
    return click.option(
        "--policy", callback=_refuse_empty_policy, shell_complete=complete_policies, metavar="NAME", help=help_text
    )


at_option = click.option(
    "--at",
    multiple=True,
    type=_build_type("time", parse_target),
    metavar="TIME",
    help='Point in time to use: a timestamp, a relative time such as "10 minutes ago", a restore point, a log '
    "position, or `end` for the latest archived change.",
)


def add_point_options(function: Command) -> Command:
    """Add the options that select a recovery point, for a command with `pass_source`.

    The command receives the `--before` values, followed by the `--at` values, as `targets: list[RecoveryTarget]`.
    """

    @at_option
    @click.option(
        "--before",
        multiple=True,
        type=_build_type("statement", parse_statement_target),
        metavar="STATEMENT",
        help="Use the data as it was just before the statement with this id.",
    )
    @add_source_cluster_option
    @add_passphrase_option
    @functools.wraps(function)
    def join_targets(*args: Any, at: tuple[RecoveryTarget], before: tuple[RecoveryTarget], **options: Any) -> Any:
        return function(*args, targets=[*before, *at], **options)

    return join_targets
