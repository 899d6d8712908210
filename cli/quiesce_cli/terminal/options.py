"""Command-line options and parameter types shared by several commands.

This module also decides which cluster a command connects to, and which repository it uses: see `resolve_addresses`
and `resolve_repository`. It is loaded on every start, even for `quiesce --help`, so slow imports are deferred to the
functions that need them.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.shell_completion import CompletionItem

from quiesce.contexts import ClusterContext, find_context_by_address, read_contexts, read_unselected_context
from quiesce.text import MAX_COUNT, parse_duration_ms, parse_rate_bytes, parse_retention_ms
from quiesce_cli.terminal.output import FORMATS, Output
from quiesce_core.base.advanced_option import HELP_ALL_KEY

if TYPE_CHECKING:
    from quiesce.rpc.credentials import Credentials
    from quiesce_cli.terminal.repository_lookup import NamedRepository


# The default of --timeout for commands that move data or wait for an election. The other commands use the default of
# the client library, because a user is waiting at the prompt, and an unreachable cluster must be reported quickly.
_LONG_TIMEOUT_S = 30.0
# The share of the timeout for a step without which the command can continue.
_OPTIONAL_SHARE = 0.5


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


class _Location[Value](ParsedValue[Value]):
    """A value that may be a directory."""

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


DIRECTORY = _Location("directory", _parse_directory)
# The coordinator's port. Nodes use the following ports, and port + 10000 for peer traffic.
FIRST_PORT = click.IntRange(1, 55_525)


KEYS_STAY_IN_COORDINATOR = "the coordinator never shares its repository keys and credentials"


def _parse_address(text: str) -> str:
    """Return the canonical form of a directory or bucket address, so that each repository has exactly one address."""
    from quiesce_core.base.paths import parse_repository_address

    return str(parse_repository_address(text))


# Marks a word as a name in the coordinator's configuration, as `./` marks it as a directory.
_NAME_PREFIX = "name:"


class RepositoryOpener(Enum):
    """Which process opens the repository for a command."""

    COORDINATOR = auto()
    # The command itself, with the user's own keys and credentials.
    COMMAND = auto()
    # The coordinator if the user specifies a name, and the command if the user specifies an address.
    EITHER = auto()


def resolve_repository(ctx: click.Context, text: str, opener: RepositoryOpener) -> str:
    """Return the name or the canonical address of the repository that a user means. All commands share this rule.

    * A bucket URL, or a path with a slash, is an address.
    * `name:WORD` is a name in the coordinator's configuration, and so is a single word that names no directory.
    * A single word that names an existing directory is that directory, unless the coordinator has a repository with
      this name. In that case, the two must be the same repository.

    With `RepositoryOpener.COMMAND`, the result is always an address.

    Raises:
        AmbiguousRepository: the word names a directory, and also a different repository of the coordinator.
        UnsupportedAddress: the text is neither a name nor a valid address.
        click.UsageError: the command needs an address, and the coordinator did not provide the address for a name.
    """
    from quiesce.errors import AmbiguousRepository
    from quiesce_core.base.paths import is_repository_name

    name = text.removeprefix(_NAME_PREFIX)
    if not is_repository_name(name):
        return _parse_address(text)
    if name != text or not os.path.isdir(name):  # noqa: PTH112 - Path.is_dir can raise PermissionError
        return _fetch_repository_address(ctx, name) if opener is RepositoryOpener.COMMAND else name

    directory = _parse_address(name)
    try:
        configured = _look_up_repository(ctx, name, wait_for_failover=opener is RepositoryOpener.COORDINATOR)
    except _NoCoordinatorAnswered:
        _print_note(ctx, f"Using the directory {directory}, without a coordinator.")
        return directory
    if configured is None:
        return directory
    if not _is_same_directory(directory, configured.address):
        address = configured.address or "whose address could not be looked up"
        raise AmbiguousRepository(name=name, directory=directory, address=address)

    # Both readings are the same repository. Prefer the coordinator, because the user then needs no key.
    has_own_key = _HAS_KEY_FILE_KEY in ctx.meta and opener is RepositoryOpener.EITHER
    return directory if opener is RepositoryOpener.COMMAND or has_own_key else name


class _NoCoordinatorAnswered(Exception):
    """No coordinator could be asked about a repository name, and the command may work without one."""


def _look_up_repository(ctx: click.Context, name: str, *, wait_for_failover: bool = False) -> NamedRepository | None:
    """Return the coordinator's repository with this name. A command without `--coordinator` knows no names.

    Raises:
        _NoCoordinatorAnswered: the lookup failed. With `wait_for_failover`, the QuiesceError is raised instead.
    """
    import asyncio

    from quiesce.errors import QuiesceError
    from quiesce_cli.terminal.repository_lookup import look_up_repository

    has_coordinator = any(option.name == "coordinator" for option in _list_address_options(ctx))
    if not has_coordinator or ctx.resilient_parsing:
        return None
    try:
        addresses = resolve_addresses(ctx, "coordinator")
        credentials = find_credentials(addresses, ctx)
        quick_timeout_s = None if wait_for_failover else get_optional_timeout_s()
        return asyncio.run(
            look_up_repository(name, addresses, credentials, timeout_s=get_timeout_s(), quick_timeout_s=quick_timeout_s)
        )
    except (QuiesceError, TimeoutError) as error:
        if wait_for_failover:
            raise
        raise _NoCoordinatorAnswered from error


def _fetch_repository_address(ctx: click.Context, name: str) -> str:
    """Return the address of the coordinator's repository, for a command that opens the repository directly."""
    with suppress(_NoCoordinatorAnswered):
        configured = _look_up_repository(ctx, name)
        if configured and configured.address:
            _print_note(ctx, f"Repository `{name}` is {configured.address}. This command opens it directly.")
            return configured.address
    raise click.UsageError(
        f"This command requires a repository address, because {KEYS_STAY_IN_COORDINATOR}, and no coordinator provided "
        f"an address for the name `{name}`. You can find the address in the coordinator's configuration. If you meant "
        f"a directory, use ./{name}"
    )


def _is_same_directory(directory: str, address: str) -> bool:
    """Return whether an address leads to this directory, possibly through symbolic links."""
    try:
        return address.startswith("/") and Path(directory).samefile(address)
    except OSError:
        return False


def _print_note(ctx: click.Context, text: str) -> None:
    # JSON messages normally go to standard output, but the command may be exporting data there.
    ctx.ensure_object(Output).redirect_to_stderr().print_message(text)


class _Repository(_Location[str]):
    """A repository name or address. With `opener`, it is resolved. Otherwise the command calls `resolve_repository`."""

    def __init__(self, opener: RepositoryOpener | None) -> None:
        super().__init__("repository", _parse_address)
        self._opener = opener

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Return a name or a canonical address."""
        from quiesce_core.base.paths import is_repository_name

        if self._opener is not None and ctx is not None:
            return resolve_repository(ctx, value, self._opener)
        return (
            str(value) if is_repository_name(value.removeprefix(_NAME_PREFIX)) else super().convert(value, param, ctx)
        )


REPOSITORY = _Repository(RepositoryOpener.COMMAND)
NAMED_REPOSITORY = _Repository(RepositoryOpener.COORDINATOR)
ANY_REPOSITORY = _Repository(RepositoryOpener.EITHER)
# For a command whose other options determine which process opens the repository.
UNRESOLVED_REPOSITORY = _Repository(opener=None)
# For a repository that the command creates or configures. It has no name yet, so a single word is a directory.
NEW_REPOSITORY = _Location("repository", _parse_address)
# For operations that only the coordinator can perform. Passed as `repository: str`, empty for the default repository.
coordinator_repository_option = click.option(
    "--repository",
    type=NAMED_REPOSITORY,
    callback=lambda _ctx, _param, value: value or "",
    metavar="NAME",
    help="Use this repository instead of the coordinator's default.",
)


_HAS_KEY_FILE_KEY = "quiesce.has_key_file"


def _use_key_file(ctx: click.Context, _param: click.Parameter, path: Path | None) -> None:
    if path is None or ctx.resilient_parsing:
        return
    from quiesce_core.repository.storage.protection import KEY_FILE_VARIABLE

    # As in a daemon, child processes inherit this variable, and it makes the command reject unencrypted repositories.
    os.environ[KEY_FILE_VARIABLE] = str(path.absolute())
    ctx.meta[_HAS_KEY_FILE_KEY] = True


# For a command that opens a repository by its address.
key_file_option = partial(
    click.option,
    "--key-file",
    "repository_key_file",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    expose_value=False,
    is_eager=True,
    callback=_use_key_file,
    help="Repository key file or recovery kit (default: QUIESCE_KEY_FILE).",
)


def refuse_unused_key_file(requirement: str = "a repository address") -> None:
    """Reject `--key-file` when it would be ignored, because success would wrongly suggest that the key works."""
    if _HAS_KEY_FILE_KEY in click.get_current_context().meta:
        raise click.UsageError(f"--key-file requires {requirement}, because the daemons use their own keys.")


def _parse_utc_time(text: str) -> str:
    from quiesce_core.base.paths import normalize_utc_time

    return normalize_utc_time(text)


def add_bucket_time_option[Decorated: Callable[..., Any]](function: Decorated) -> Decorated:
    """Add `--bucket-time`, passed as `bucket_time: str | None`. `build_past_address` adds it to an address."""
    help_text = (
        "Read a versioned bucket as it was at TIME, to access backups that were deleted later. Requires --repository."
    )
    option = click.option("--bucket-time", type=ParsedValue("time", _parse_utc_time), metavar="TIME", help=help_text)
    return option(function)


# Shorthands for a numeric option, and for a repeatable option that collects names.
count_option = partial(click.option, metavar="COUNT", show_default=True)
names_option = partial(click.option, multiple=True, metavar="NAME")


# Keys of click's `meta`, which a command shares with its subcommands.
_CONTEXT_KEY = "quiesce.context"
_EXPLICIT_ADDRESS_KEY = "quiesce.given."
_ADDRESS_SOURCE_KEY = "quiesce.source."
_UNSELECTED_CONTEXT_KEY = "quiesce.unselected_context"
_NO_ADDRESS_KEY = "quiesce.unused"
_PREFERS_CA_KEY = "quiesce.prefers_ca_key"
_TIMEOUT_KEY = "quiesce.timeout"


def resolve_addresses(ctx: click.Context, option_name: str) -> str:
    """Return the addresses that a command uses; `option_name` is `cluster` or `coordinator`.

    In order of precedence, they come from the option itself, --context, the environment, or the current context.
    """
    context_name = ctx.meta.get(_CONTEXT_KEY, "")
    if explicit_addresses := ctx.meta.get(_EXPLICIT_ADDRESS_KEY + option_name):
        return str(explicit_addresses)
    if not context_name and (addresses := os.environ.get(f"QUIESCE_{option_name.upper()}")):
        return addresses
    contexts = read_contexts()
    if not context_name:
        context_name = contexts.current_name
        ctx.meta[_UNSELECTED_CONTEXT_KEY] = read_unselected_context()
    context = contexts.find(context_name)
    addresses = str(getattr(context, option_name))
    ctx.meta[_ADDRESS_SOURCE_KEY + addresses] = (context_name, context)
    return addresses


def check_cluster_is_meant(addresses: str) -> None:
    """Check that the running command may change the cluster at `addresses`, a result of `resolve_addresses`.

    Raises:
        ContextRequired: the addresses are only the default, and the user may mean a new staging cluster or standby.
    """
    ctx = click.get_current_context(silent=True)
    meta = {} if ctx is None else ctx.meta
    added_name = meta.get(_UNSELECTED_CONTEXT_KEY)
    if added_name is not None and (source := meta.get(_ADDRESS_SOURCE_KEY + addresses)):
        from quiesce.errors import ContextRequired

        current_name, _ = source
        raise ContextRequired(current=current_name, added=added_name)


def get_selected_context(ctx: click.Context | None = None) -> str:
    """Return the `--context` value of a command (default: the running one), or an empty string if it is not set."""
    ctx = ctx or click.get_current_context(silent=True)
    return "" if ctx is None else str(ctx.meta.get(_CONTEXT_KEY, ""))


def get_timeout_s() -> float | None:
    """Return the `--timeout` of the running command, or None if its clients should use their default."""
    ctx = click.get_current_context(silent=True)
    return None if ctx is None else ctx.meta.get(_TIMEOUT_KEY)


def get_long_timeout_s() -> float:
    """Return the `--timeout` of a running command that moves data, or that has to wait for an election."""
    return get_timeout_s() or _LONG_TIMEOUT_S


def get_optional_timeout_s() -> float:
    """Return how long the running command waits for an answer that it can do without."""
    from quiesce.limits import CLIENT_TIMEOUT_S

    return (get_timeout_s() or CLIENT_TIMEOUT_S) * _OPTIONAL_SHARE


def find_credentials(addresses: str, ctx: click.Context | None = None) -> Credentials:
    """Return the credentials that a command (default: the running one) uses for `addresses`. Raises FileUnusable."""
    from quiesce_core.server.daemon_certificate import find_command_credentials

    ctx = ctx or click.get_current_context(silent=True)
    if named_context := find_key_holder_context(addresses, ctx):
        from quiesce_cli.key_holder import build_key_holder_credentials

        return build_key_holder_credentials(*named_context)
    return find_command_credentials(addresses, get_selected_context(ctx))


def prefer_ca_key() -> None:
    """Make the running command authenticate with the key of its context's CA, if that key is on this machine."""
    click.get_current_context().meta[_PREFERS_CA_KEY] = True


def find_key_holder_context(addresses: str, ctx: click.Context | None) -> tuple[str, ClusterContext] | None:
    """Return the name and context whose CA key a command uses for `addresses`, or None if it has other credentials."""
    from quiesce.rpc.credentials import CA_VARIABLE, TOKEN_VARIABLE
    from quiesce_core.server.daemon_certificate import CERTIFICATES_VARIABLE

    if any(os.environ.get(name) for name in (CERTIFICATES_VARIABLE, CA_VARIABLE, TOKEN_VARIABLE)):
        return None
    named_context = find_context_by_address(addresses, get_selected_context(ctx))
    if named_context is None:
        return None
    _, context = named_context
    if context.uses_ca_key:
        return named_context
    if ctx is None or _PREFERS_CA_KEY not in ctx.meta:
        return None

    from quiesce_cli.key_holder import has_ca_key

    return named_context if has_ca_key(context) else None


def add_source_cluster_option[Decorated: Callable[..., Any]](function: Decorated) -> Decorated:
    """Add `--source-cluster`, passed as `source_cluster: str`. Every command that accepts `latest` needs it."""
    help_text = (
        "Name or id of the cluster that took the snapshot. Required if `latest` is ambiguous because several "
        "clusters share the repository."
    )
    return click.option("--source-cluster", default="", metavar="NAME|ID", help=help_text)(function)


def fetch_cluster_id(addresses: str, credentials: Credentials) -> str:
    """Return the id of the cluster at these addresses, or an empty string if the request fails."""
    from quiesce.client import Client
    from quiesce.errors import QuiesceError

    with Client(addresses, timeout=get_optional_timeout_s(), **credentials) as client:
        try:
            return client.admin.members().cluster_id
        except QuiesceError:
            return ""


def check_context_cluster_id(context_name: str, context: ClusterContext) -> None:
    """Check that a context's addresses still lead to the cluster that it was saved for.

    An unreachable cluster passes this check, because the command itself will then fail.

    Raises:
        ContextOutdated: a different cluster responded, for example a restored one.
    """
    from quiesce.errors import ContextOutdated

    actual_id = fetch_cluster_id(context.cluster, find_credentials(context.cluster))
    if actual_id and actual_id != context.cluster_id:
        raise ContextOutdated(
            context=context_name, expected=context.cluster_id, actual=actual_id, addresses=context.cluster
        )


def complete_contexts(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Complete the name of a context when a user presses Tab."""
    from quiesce.errors import QuiesceError

    try:
        return [name for name in sorted(read_contexts().get_all()) if name.startswith(incomplete)]
    except QuiesceError:
        return []


class AddressOption(click.Option):
    """An address option. It is accepted both before and after a subcommand name, and the later value wins."""

    def handle_parse_result(
        self, ctx: click.Context, opts: Mapping[str, Any], args: list[str]
    ) -> tuple[Any, list[str]]:
        """Resolve the addresses and store them in `ctx.params`, unless this command does not need them."""
        value, args = super().handle_parse_result(ctx, opts, args)
        _record_explicit_addresses(ctx, opts)
        # If a group has arguments left, a subcommand follows. It has the same option, and resolves the addresses.
        has_subcommand = isinstance(ctx.command, click.Group) and bool(args)
        is_unused = ctx.resilient_parsing or _NO_ADDRESS_KEY in ctx.meta or has_subcommand
        if not is_unused:
            value = resolve_addresses(ctx, self.name)
            ctx.params[self.name] = value
        return value, args


def _list_address_options(ctx: click.Context) -> list[AddressOption]:
    return [parameter for parameter in ctx.command.params if isinstance(parameter, AddressOption)]


def _record_explicit_addresses(ctx: click.Context, opts: Mapping[str, Any]) -> None:
    """Store the addresses from the command line for `resolve_addresses`. `opts` holds the values as they were typed."""
    for option in _list_address_options(ctx):
        if isinstance(addresses := opts.get(option.name), str):
            ctx.meta[_EXPLICIT_ADDRESS_KEY + option.name] = addresses


def _build_address_option[Decorated: Callable[..., Any]](name: str, help_text: str) -> Callable[[Decorated], Decorated]:
    return click.option(
        f"--{name}",
        envvar=f"QUIESCE_{name.upper()}",
        show_envvar=True,
        cls=AddressOption,
        metavar="HOST:PORT,…",
        help=help_text,
    )


# Passed to the command as `cluster: str` and `coordinator: str`.
cluster_option = _build_address_option("cluster", "Node addresses.")
coordinator_option = _build_address_option("coordinator", "Coordinator addresses.")


def skip_address_resolution[Value](ctx: click.Context, _param: click.Parameter, value: Value) -> Value:
    """Disable address resolution. Used as the callback of options that let a command run without a cluster."""
    if value is not None:
        ctx.meta[_NO_ADDRESS_KEY] = True
    return value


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


class ServerCommand(click.Command):
    """A command that serves other clients. It has no `--timeout`, because its requests have their own limits."""


class MutatingCommand(click.Command):
    """A command that modifies a cluster. It prints the target cluster first, in case the user meant a different one."""

    def get_target(self, ctx: click.Context) -> str | None:
        """Return the addresses through which the command makes its changes, or None if these options make none."""
        return None if ctx.params.get("dry_run") else ctx.params.get("cluster") or ctx.params.get("coordinator")

    def needs_selected_context(self, ctx: click.Context) -> bool:  # noqa: ARG002
        """Return whether the command could harm a cluster that the user did not mean. See `check_cluster_is_meant`."""
        return True

    def invoke(self, ctx: click.Context) -> Any:
        """Announce the target cluster and check that it is the one that the user means, then run the command."""
        if addresses := self.get_target(ctx):
            if self.needs_selected_context(ctx):
                check_cluster_is_meant(addresses)
            name, context = ctx.meta.get(_ADDRESS_SOURCE_KEY + addresses, ("", None))
            ctx.ensure_object(Output).announce_target(name, addresses)
            if context and context.cluster_id:
                check_context_cluster_id(name, context)
        return super().invoke(ctx)


class ProtectingCommand(MutatingCommand):
    """A command that makes or maintains backups. `guarded_options` names the parameters with which it can do harm."""

    def __init__(self, *, guarded_options: Sequence[str] = (), **attributes: Any) -> None:
        super().__init__(**attributes)
        self._guarded_options = guarded_options

    def needs_selected_context(self, ctx: click.Context) -> bool:
        """Return False without those options, because production's backups must go on after `init --staging`."""
        values = (ctx.params.get(name) for name in self._guarded_options)
        # A duration of 0 counts as set.
        return any(value is not None and value is not False for value in values)


def _select_context(ctx: click.Context, _param: click.Parameter, value: str | None) -> None:
    if value is None:
        return
    ctx.meta[_CONTEXT_KEY] = value
    # If the environment describes a cluster, its token belongs to that cluster, and must not be sent to another one.
    if any(os.environ.get(name) for name in ("QUIESCE_CLUSTER", "QUIESCE_COORDINATOR", "QUIESCE_CA")):
        os.environ.pop("QUIESCE_TOKEN", None)
    # The context decides which servers are trusted.
    for name in ("QUIESCE_CA", "QUIESCE_INSECURE", "QUIESCE_VERIFY_HOST"):
        os.environ.pop(name, None)


class _ContextOption(click.Option):
    """The `--context` option. It is eager, so click processes it before the options that contact a coordinator."""

    def handle_parse_result(
        self, ctx: click.Context, opts: Mapping[str, Any], args: list[str]
    ) -> tuple[Any, list[str]]:
        """Also record the address options, because `--repository` needs `--coordinator` even if it comes first."""
        _record_explicit_addresses(ctx, opts)
        return super().handle_parse_result(ctx, opts, args)


def build_context_option() -> click.Option:
    """Return the `--context` option, which is added to every command with an address option."""
    return _ContextOption(
        ["--context"],
        metavar="NAME",
        expose_value=False,
        is_eager=True,
        callback=_select_context,
        shell_complete=complete_contexts,
        help="Saved cluster connection to use (see `quiesce context`).",
    )


def _set_timeout(ctx: click.Context, _param: click.Parameter, timeout_s: float | None) -> None:
    if timeout_s == 0:
        raise click.BadParameter("it must be longer than 0s")
    if timeout_s is not None:
        ctx.meta[_TIMEOUT_KEY] = timeout_s


def build_timeout_option() -> click.Option:
    """Return the `--timeout` option, which is added to every command with an address option."""
    return click.Option(
        ["--timeout"],
        type=SECONDS,
        metavar="DURATION",
        expose_value=False,
        # Like --context, it must be known before an option such as --repository contacts a coordinator.
        is_eager=True,
        callback=_set_timeout,
        help="How long to wait for each response.",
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
