"""Parameter types and general options that several commands share.

`target.py` has the options that select a cluster, and `repository_options.py` those that select a repository. This
module is loaded on every start, even for `quiesce --help`, so it defers slow imports.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.shell_completion import CompletionItem

from quiesce.text import MAX_COUNT, parse_duration_ms, parse_rate_bytes, parse_retention_ms
from quiesce_cli.terminal.output import FORMATS, Output
from quiesce_core.base.advanced_option import HELP_ALL_KEY

if TYPE_CHECKING:
    pass


class ParsedValue[Value](click.ParamType[Value]):
    """A click parameter type based on a `parse` function, which must raise ValueError for invalid input."""

    def __init__(self, name: str, parse: Callable[[str], Value]) -> None:
        self.name = name
        self._parse = parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Value:
        """Parse a string. Values that are already parsed are returned unchanged."""
        if not isinstance(value, str):
            return value  # type: ignore[no-any-return]
        try:
            return self._parse(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


def parse_count(text: str) -> int:
    """Parse a number of things, such as snapshots. Raises ValueError."""
    if not (text.isascii() and text.isdigit() and len(text) <= len(str(MAX_COUNT))):
        raise ValueError(f"`{text}` is not a number from 0 to {MAX_COUNT}")
    return int(text)


COUNT = ParsedValue("count", parse_count)
# The parsed value is in milliseconds.
DURATION = ParsedValue("duration", parse_duration_ms)
# For how long something is kept. The parsed value is in milliseconds.
RETENTION_PERIOD = ParsedValue("duration", parse_retention_ms)
# For options that are passed on to the client library, which takes seconds.
SECONDS = ParsedValue("duration", lambda text: parse_duration_ms(text) / 1000)
# The parsed value is in bytes per second.
RATE = ParsedValue("rate", parse_rate_bytes)


class DirectoryValue[Value](ParsedValue[Value]):
    """A value that may be a directory, so the shell completes it as one."""

    def shell_complete(
        self,
        ctx: click.Context,  # noqa: ARG002
        param: click.Parameter,  # noqa: ARG002
        incomplete: str,
    ) -> list[CompletionItem[str]]:
        """Let the shell complete the name of a directory."""
        return [CompletionItem(incomplete, type="dir")]


def _parse_directory(text: str) -> Path:
    """Return the absolute path. An empty address is an error, because it is usually an unset shell variable."""
    # Imported here, because the error classes take 100 ms to import and `quiesce --help` does not need them.
    from quiesce_core.base.paths import resolve_local_path

    return resolve_local_path(text)


DIRECTORY = DirectoryValue("directory", _parse_directory)
# The coordinator's port. Nodes use the following ports, and port + 10000 for peer traffic.
FIRST_PORT = click.IntRange(1, 55_525)


# Shorthands for a numeric option, and for a repeatable option that collects names.
count_option = partial(click.option, metavar="COUNT", show_default=True)
names_option = partial(click.option, multiple=True, metavar="NAME")


class RunbookGroup(click.Group):
    """A group with `runbook_commands`: subcommands that only a runbook needs, and that only `--help-all` lists."""

    def __init__(self, *, runbook_commands: Sequence[str], **attributes: Any) -> None:
        super().__init__(**attributes)
        self._runbook_commands = runbook_commands

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the everyday subcommands, followed by the others with `--help-all`."""
        self._format_section(formatter, "Commands", self.commands.keys() - self._runbook_commands)
        if HELP_ALL_KEY in ctx.meta:
            self.format_runbook_commands(formatter, "Commands for runbooks")

    def format_runbook_commands(self, formatter: click.HelpFormatter, heading: str) -> None:
        """Write the subcommands that `--help` omits."""
        self._format_section(formatter, heading, self._runbook_commands)

    def _format_section(self, formatter: click.HelpFormatter, heading: str, names: Iterable[str]) -> None:
        with formatter.section(heading):
            formatter.write_dl(
                [(name, self.commands[name].get_short_help_str(formatter.width)) for name in sorted(names)]
            )


def _show_full_help(ctx: click.Context, _param: click.Parameter, value: bool) -> None:
    if value and not ctx.resilient_parsing:
        ctx.meta[HELP_ALL_KEY] = True
        ctx.ensure_object(Output).print_text(ctx.get_help())
        ctx.exit()


def build_help_all_option(*, hidden: bool) -> click.Option:
    """Return the `--help-all` option. Every command accepts it, but it is `hidden` where it shows nothing more."""
    return click.Option(
        ["--help-all"],
        is_flag=True,
        expose_value=False,
        is_eager=True,
        callback=_show_full_help,
        hidden=hidden,
        help="Also show what is rarely needed.",
    )


def _set_output_format(ctx: click.Context, _param: click.Parameter, value: str | None) -> None:
    if value is not None and (output := ctx.find_object(Output)) is not None:
        output.output_format = value


def _set_confirmed(ctx: click.Context, _param: click.Parameter, value: bool) -> None:
    if value and (output := ctx.find_object(Output)) is not None:
        output.confirmed = True


# For a command that calls `Output.confirm_change`.
add_yes_option = click.option(
    "-y",
    "--yes",
    is_flag=True,
    expose_value=False,
    callback=_set_confirmed,
    help="Do not ask for confirmation. Required in non-interactive use.",
)


def build_output_option() -> click.Option:
    """Return the `--output` option, which is added to every command."""
    return click.Option(
        ["-o", "--output"],
        type=click.Choice(FORMATS),
        expose_value=False,
        is_eager=True,
        callback=_set_output_format,
        metavar="FORMAT",
        help="Output format: text, wide, json or yaml.",
    )
