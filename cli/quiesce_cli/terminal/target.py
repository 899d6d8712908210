"""Decides which cluster a command connects to, with which credentials and timeout, and whether it may change it.

Start at `resolve_addresses` and `MutatingCommand`. This module is loaded on every start, even for `quiesce --help`, so
it defers slow imports.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from quiesce.contexts import ClusterContext, find_context_by_address, read_contexts, read_unselected_context
from quiesce_cli.terminal.options import SECONDS
from quiesce_cli.terminal.output import Output

if TYPE_CHECKING:
    from quiesce.rpc.credentials import Credentials


# The default of --timeout for commands that move data or wait for an election. The other commands use the default of
# the client library, because a user is waiting at the prompt, and an unreachable cluster must be reported quickly.
_LONG_TIMEOUT_S = 30.0
# The share of the timeout for a step without which the command can continue.
_OPTIONAL_SHARE = 0.5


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


def list_address_options(ctx: click.Context) -> list[AddressOption]:
    """Return the `--cluster` and `--coordinator` options that a command has."""
    return [parameter for parameter in ctx.command.params if isinstance(parameter, AddressOption)]


def _record_explicit_addresses(ctx: click.Context, opts: Mapping[str, Any]) -> None:
    """Store the addresses from the command line for `resolve_addresses`. `opts` holds the values as they were typed."""
    for option in list_address_options(ctx):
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
