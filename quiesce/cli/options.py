"""Options and types of values that several commands share."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import click
from click.core import ParameterSource
from click.shell_completion import CompletionItem

from quiesce.cli.output import FORMATS, Output
from quiesce.contexts import ClusterContext, prefer_context, read_contexts
from quiesce.text import milliseconds, size_bytes

Decorated = TypeVar("Decorated", bound=Callable[..., Any])
Value = TypeVar("Value")

# A user waits at the prompt, so an unreachable cluster must be reported soon.
TIMEOUT_S = 5.0
# The time for the question whether the cluster of a context still is the same.
_ANSWER_S = 2.0
# For imports, exports and the console: the cluster may elect a new leader meanwhile. That must not end them.
LONG_TIMEOUT_S = 30.0


class ParsedValue(click.ParamType[Value]):
    """A value that is parsed by a function. The function raises ValueError if the text is invalid."""

    def __init__(self, name: str, read: Callable[[str], Value]) -> None:
        self.name = name
        self._read = read

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Value:
        """Parse the text. A value that is already parsed stays."""
        if not isinstance(value, str):
            return value  # type: ignore[no-any-return]
        try:
            return self._read(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


def _count(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise ValueError(f"`{text}` is not a number from 0 to 999999999")
    return int(text)


COUNT = ParsedValue("count", _count)
# The parsed value is in milliseconds.
DURATION = ParsedValue("duration", milliseconds)
# A maximum latency of client calls, in milliseconds. No call takes longer than a minute.
BUDGET = ParsedValue("duration", partial(milliseconds, minimum=1, maximum=60_000))
# The parsed value is in bytes.
SIZE = ParsedValue("size", size_bytes)


class _Directory(click.ParamType[Path]):
    """The address of a directory. The parsed value is its absolute path."""

    name = "directory"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path:  # noqa: ARG002
        """Parse the address. An empty address is an error, because it is usually an unset shell variable."""
        # Imported here, because the errors take 100 ms to import and `quiesce --help` does not need them.
        from quiesce.paths import local_path

        return value if isinstance(value, Path) else local_path(value)

    def shell_complete(
        self,
        ctx: click.Context,  # noqa: ARG002
        param: click.Parameter,  # noqa: ARG002
        incomplete: str,
    ) -> list[CompletionItem[str]]:
        """Let the shell complete the name of a directory."""
        return [CompletionItem(incomplete, type="dir")]


DIRECTORY = _Directory()
# The port of a coordinator. The nodes use the next ports, and the same ports + 10,000 for each other.
FIRST_PORT = click.IntRange(1, 55_525)


class _Repository(_Directory):
    """The address of a repository: of a directory on this machine, or of a place in a bucket. The value is a text."""

    name = "repository"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:  # type: ignore[override]  # noqa: ARG002
        """Parse the address. The same repository always has the same address."""
        from quiesce.paths import repository_place

        return str(repository_place(str(value)))


REPOSITORY = _Repository()


class _NamedRepository(_Repository):
    """The name of a repository of the coordinator, or the address of any repository, which needs no coordinator."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:  # type: ignore[override]
        """Parse the text. A name stays as it is."""
        from quiesce.paths import is_repository_name

        return str(value) if is_repository_name(str(value)) else super().convert(value, param, ctx)


NAMED_REPOSITORY = _NamedRepository()


def _time(text: str) -> str:
    from quiesce.paths import utc_time

    return utc_time(text)


def as_of_option(function: Decorated) -> Decorated:
    """Add `--as-of`, passed as `as_of: str | None`. `past_repository` adds it to an address."""
    text = "With --repository: use the bucket as it was at this time, also if snapshots were deleted since."
    return click.option("--as-of", type=ParsedValue("time", _time), metavar="TIME", help=text)(function)


# The values of `--drain`.
DRAIN = ("auto", "always", "never")
DRAIN_HELP = "Drain the replica while it is read. `auto`: read a serving replica if none can be drained."
LEASE_HELP = "A drained replica returns to service after this time, even if the coordinator dies."


# Keys of click's `meta`, which a command shares with its subcommands.
_CONTEXT = "quiesce.context"
_GIVEN = "quiesce.given."
_HELP_ALL = "quiesce.help_all"
_SOURCE = "quiesce.source."
_UNUSED = "quiesce.unused"


def used_address(ctx: click.Context, name: str) -> str:
    """Return the addresses that a command uses; `name` is `cluster` or `coordinator`.

    They come from the option, from --context, from the environment, or from the current context, in this order.
    """
    chosen = ctx.meta.get(_CONTEXT, "")
    prefer_context(chosen)
    if given := ctx.meta.get(_GIVEN + name):
        return str(given)
    if not chosen and (addresses := os.environ.get(f"QUIESCE_{name.upper()}")):
        return addresses
    contexts = read_contexts()
    chosen = chosen or contexts.used
    context = contexts.find(chosen)
    addresses = str(getattr(context, name))
    ctx.meta[_SOURCE + addresses] = (chosen, context)
    return addresses


def cluster_id_option(function: Decorated) -> Decorated:
    """Add `--cluster-id`, passed as `cluster_id: str`. Every command that accepts `latest` needs it."""
    text = "Name or id of the snapshot's cluster. Needed for `latest` if there are several histories."
    return click.option("--cluster-id", default="", metavar="NAME|ID", help=text)(function)


def find_cluster_id(addresses: str) -> str:
    """Return the id of the cluster that answers at these addresses; empty if none does."""
    from quiesce.client import Client
    from quiesce.errors import QuiesceError

    with Client(addresses, timeout_s=_ANSWER_S) as client:
        try:
            return client.admin.members().cluster_id
        except QuiesceError:
            return ""


def check_cluster(name: str, context: ClusterContext) -> None:
    """Check that the cluster of a context still is the one that answers. Without an answer, the command will fail.

    Raises:
        ContextOutdated: another cluster answers, for example a restored one.
    """
    from quiesce.errors import ContextOutdated

    found = find_cluster_id(context.cluster)
    if found and found != context.cluster_id:
        raise ContextOutdated(context=name, expected=context.cluster_id, actual=found, addresses=context.cluster)


def complete_contexts(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Complete the name of a context when a user presses Tab."""
    from quiesce.errors import QuiesceError

    try:
        return [name for name in sorted(read_contexts().all()) if name.startswith(incomplete)]
    except QuiesceError:
        return []


class AddressOption(click.Option):
    """An option for addresses. It may stand before and after the name of a subcommand; the later value counts."""

    def handle_parse_result(
        self, ctx: click.Context, opts: Mapping[str, Any], args: list[str]
    ) -> tuple[Any, list[str]]:
        """Set the value in `ctx.params`."""
        value, args = super().handle_parse_result(ctx, opts, args)
        if ctx.get_parameter_source(self.name) is ParameterSource.COMMANDLINE:
            ctx.meta[_GIVEN + self.name] = value
        # In a group, arguments are left if there is a subcommand. It has the same option, and uses the address.
        unused = ctx.resilient_parsing or _UNUSED in ctx.meta or (isinstance(ctx.command, click.Group) and args)
        if not unused:
            value = ctx.params[self.name] = used_address(ctx, self.name)
        return value, args


def _address_option(name: str, text: str) -> Callable[[Decorated], Decorated]:
    return click.option(
        f"--{name}",
        envvar=f"QUIESCE_{name.upper()}",
        show_envvar=True,
        cls=AddressOption,
        metavar="HOST:PORT,…",
        help=text,
    )


# They are passed as `cluster: str` and `coordinator: str`.
cluster_option = _address_option("cluster", "Nodes of the cluster.")
coordinator_option = _address_option("coordinator", "Coordinators.")


def without_address(ctx: click.Context, _param: click.Parameter, value: Value) -> Value:
    """Be the callback of an eager option that makes a command work without a cluster: it then needs no addresses."""
    if value is not None:
        ctx.meta[_UNUSED] = True
    return value


class DaemonCommand(click.Command):
    """The command that runs a daemon. Other commands can read the daemon's configuration through it.

    Args:
        settings: parses the values of the options, and checks them as the daemon does.
    """

    def __init__(self, *args: Any, settings: Callable[[Mapping[str, object]], object], **options: Any) -> None:
        super().__init__(*args, **options)
        self._settings = settings

    def read(self, file: Path) -> object:
        """Return the configuration that the daemon would have with `--config FILE`. Raises InvalidConfiguration."""
        return self._settings(self.make_context(self.name, ["--config", str(file)]).params)


class ChangingCommand(click.Command):
    """A command that changes a cluster. It names the cluster first, because the user may mean another one."""

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command."""
        addresses = ctx.params.get("cluster") or ctx.params.get("coordinator")
        if addresses and not ctx.params.get("dry_run"):
            name, context = ctx.meta.get(_SOURCE + addresses, ("", None))
            ctx.ensure_object(Output).target(name, addresses)
            if context and context.cluster_id:
                check_cluster(name, context)
        return super().invoke(ctx)


def _choose_context(ctx: click.Context, _param: click.Parameter, value: str | None) -> None:
    if value is not None:
        ctx.meta[_CONTEXT] = value
        # Like QUIESCE_CLUSTER, they may be for another cluster.
        for name in ("QUIESCE_CA", "QUIESCE_TOKEN"):
            os.environ.pop(name, None)


def context_option() -> click.Option:
    """Return `--context`, which every command with addresses has."""
    return click.Option(
        ["--context"],
        metavar="NAME",
        expose_value=False,
        is_eager=True,
        callback=_choose_context,
        shell_complete=complete_contexts,
        help="Cluster to use: its name in `quiesce context`.",
    )


class RareOption(click.Option):
    """An option that `--help` does not list, so that the help of a command fits a screen. `--help-all` lists it."""

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        """Return the names and the help text of the option; None if it is not listed."""
        return super().get_help_record(ctx) if _HELP_ALL in ctx.meta else None


def _show_all(ctx: click.Context, _param: click.Parameter, value: bool) -> None:
    if value and not ctx.resilient_parsing:
        ctx.meta[_HELP_ALL] = True
        ctx.ensure_object(Output).text(ctx.get_help())
        ctx.exit()


def help_all_option() -> click.Option:
    """Return `--help-all`, which every command with a `RareOption` has."""
    return click.Option(
        ["--help-all"],
        is_flag=True,
        expose_value=False,
        is_eager=True,
        callback=_show_all,
        help="Show all options, also those for special cases.",
    )


def _set_output(ctx: click.Context, _param: click.Parameter, value: str | None) -> None:
    if value is not None and (output := ctx.find_object(Output)) is not None:
        output.form = value


def _set_confirmed(ctx: click.Context, _param: click.Parameter, value: bool) -> None:
    if value and (output := ctx.find_object(Output)) is not None:
        output.confirmed = True


def yes_option(function: Decorated) -> Decorated:
    """Add `--yes` to a command that calls `Output.confirm`."""
    return click.option(
        "-y",
        "--yes",
        is_flag=True,
        expose_value=False,
        callback=_set_confirmed,
        help="Do not ask for confirmation. Required without a terminal.",
    )(function)


def output_option() -> click.Option:
    """Return `--output`, which every command has."""
    return click.Option(
        ["-o", "--output"],
        type=click.Choice(FORMATS),
        expose_value=False,
        is_eager=True,
        callback=_set_output,
        metavar="FORMAT",
        help="Output format: text, wide, json or yaml.",
    )
