"""`--at` and `--before`, which name a recovery point between snapshots, and how commands show that point."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from quiesce.errors import InvalidRequest
from quiesce.records.recovery_target import format_point, parse_statement_target, parse_target, point_to_json
from quiesce_tools.cli.options import ParsedValue
from quiesce_tools.cli.snapshot_files import is_snapshot_file

if TYPE_CHECKING:
    from quiesce.v1.recovery_target_pb2 import RecoveryTarget, ResolvedTarget
    from quiesce_tools.cli.output import Output

Command = Callable[..., Any]


def _build_type(name: str, parse: Callable[[str], RecoveryTarget]) -> ParsedValue[RecoveryTarget]:
    def parse_option(text: str) -> RecoveryTarget:
        try:
            return parse(text)
        except InvalidRequest as error:
            raise ValueError(error.fields["detail"]) from None

    return ParsedValue(name, parse_option)


def add_target_options(function: Command) -> Command:
    """Add `--at` and `--before`, passed together as `targets: list[RecoveryTarget]`. Statements come first."""

    @click.option(
        "--at",
        multiple=True,
        type=_build_type("time", parse_target),
        metavar="TIME",
        help='Time, "10 minutes ago", position or `end`.',
    )
    @click.option(
        "--before",
        multiple=True,
        type=_build_type("statement", parse_statement_target),
        metavar="STATEMENT",
        help="State before the statement with this id.",
    )
    @functools.wraps(function)
    def join_targets(*args: Any, at: tuple[RecoveryTarget], before: tuple[RecoveryTarget], **options: Any) -> Any:
        return function(*args, targets=[*before, *at], **options)

    return join_targets


def choose_source(snapshot: str | None, targets: list[RecoveryTarget]) -> tuple[str, RecoveryTarget | None]:
    """Return the snapshot and the target of a command that reads one state. A target alone goes with `latest`."""
    if len(targets) > 1:
        raise click.UsageError("Give --at or --before only once.")
    if snapshot is None and not targets:
        raise click.UsageError("Missing argument 'SNAPSHOT'. Give its id, `latest`, --at or --before.")
    if snapshot is not None and targets and is_snapshot_file(snapshot):
        raise click.UsageError("--at and --before need a repository. A snapshot file has no changes.")
    return "latest" if snapshot is None else snapshot, next(iter(targets), None)


def print_point(output: Output, point: ResolvedTarget | None) -> None:
    """Say what a target means, with its warnings. None prints nothing."""
    if point is not None:
        lines = [f"Recovery point: {format_point(point)}, from snapshot {point.snapshot_id}."]
        lines += (f"Warning: {warning}." for warning in point.warnings)
        output.print_message("\n".join(lines), point=point_to_json(point))
