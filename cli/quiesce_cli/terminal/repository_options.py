"""The options that select a repository, and the rule that tells its name from an address: `resolve_repository`.

Short commands such as `quiesce status` load this module, so it defers slow imports.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from quiesce_cli.terminal.options import DirectoryValue, ParsedValue
from quiesce_cli.terminal.output import Output
from quiesce_cli.terminal.target import (
    find_credentials,
    get_optional_timeout_s,
    get_timeout_s,
    list_address_options,
    resolve_addresses,
)

if TYPE_CHECKING:
    from quiesce_cli.terminal.repository_lookup import NamedRepository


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

    has_coordinator = any(option.name == "coordinator" for option in list_address_options(ctx))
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


class _Repository(DirectoryValue[str]):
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
NEW_REPOSITORY = DirectoryValue("repository", _parse_address)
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


def add_source_cluster_option[Decorated: Callable[..., Any]](function: Decorated) -> Decorated:
    """Add `--source-cluster`, passed as `source_cluster: str`. Every command that accepts `latest` needs it."""
    help_text = (
        "Name or id of the cluster that took the snapshot. Required if `latest` is ambiguous because several "
        "clusters share the repository."
    )
    return click.option("--source-cluster", default="", metavar="NAME|ID", help=help_text)(function)
