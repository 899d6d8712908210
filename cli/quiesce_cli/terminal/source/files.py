"""Recognizes snapshot files among command-line arguments, and obtains their passphrases."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

import click

from quiesce.caching import cache_once
from quiesce_cli.terminal.output import Output, can_prompt_password
from quiesce_core.base.advanced_option import AdvancedOption

if TYPE_CHECKING:
    from quiesce_core.repository import RecoveryPoint


# Passed to the command as `passphrase_file: Path | None`.
add_passphrase_option = click.option(
    "--passphrase-file",
    cls=AdvancedOption,
    envvar="QUIESCE_PASSPHRASE_FILE",
    show_envvar=True,
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Read the snapshot file's passphrase from FILE instead of prompting for it.",
)


def is_snapshot_file(argument: str, *, has_repository: bool = True) -> bool:
    """Return whether a SNAPSHOT argument is a file path rather than the name of a backup in a repository.

    An argument is a path if it can be neither an id nor a label, such as `./shop` or `shop.snapshot`. So a local file
    never shadows a snapshot. Without a repository, there is no snapshot to shadow.

    Raises:
        click.UsageError: the argument could be a short id or a label, and is also the name of a file.
    """
    from quiesce_core.repository.snapshots.names import is_valid_name
    from quiesce_core.snapshot.manifest import LATEST, is_generated_snapshot_id, is_snapshot_id

    if has_repository and (argument == LATEST or is_generated_snapshot_id(argument)):
        return False
    if not argument:
        return False
    if not (argument == LATEST or is_snapshot_id(argument) or is_valid_name(argument)):
        return True
    is_file = os.path.isfile(argument)  # noqa: PTH113 - `Path.is_file` fails for a label that is too long for a file
    if is_file and has_repository:
        raise click.UsageError(
            f"`{argument}` is ambiguous: it can be a label or a short snapshot id, or the file with this name. Write "
            f"./{argument} for the file, or the full id for the snapshot."
        )
    return is_file


def open_user_file(path: Path, passphrase_file: Path | None, *, check_packs: bool = True) -> RecoveryPoint:
    """Open a snapshot file, prompting for its passphrase if needed. See `open_snapshot_file` for details and errors."""
    from quiesce_core.repository.snapshots.snapshot_file import open_snapshot_file

    return open_snapshot_file(path, find_passphrase(path, passphrase_file), check_packs=check_packs)


def find_passphrase(path: Path, passphrase_file: Path | None) -> str:
    """Read or prompt for the passphrase of an existing snapshot file. Return an empty string if there is none."""
    from quiesce_core.repository.snapshots.snapshot_file import is_snapshot_file_encrypted

    if passphrase_file is not None:
        return _read_passphrase(passphrase_file)
    return _prompt_passphrase(path) if can_prompt_password() and is_snapshot_file_encrypted(path) else ""


def choose_passphrase(passphrase_file: Path | None, *, plain: bool, source_encrypted: bool) -> str:
    """Read or prompt for the passphrase of a new snapshot file. An empty string leaves the file unencrypted.

    Raises:
        PassphraseRequired: the repository is encrypted, but the user provided neither a passphrase nor `--plain`.
    """
    from quiesce.errors import PassphraseRequired

    if passphrase_file is not None:
        if plain:
            raise click.UsageError("--plain cannot be combined with --passphrase-file or QUIESCE_PASSPHRASE_FILE.")
        return _read_passphrase(passphrase_file)
    if plain or not source_encrypted:
        return ""
    if not can_prompt_password():
        raise PassphraseRequired
    passphrase = Output.prompt_password("New passphrase for the file", confirm=True).strip()
    if not passphrase:
        raise PassphraseRequired
    return passphrase


def _read_passphrase(passphrase_file: Path) -> str:
    from quiesce.errors import FileUnusable
    from quiesce_core.repository.keys.key_files import read_key_file

    key_file = read_key_file(passphrase_file)
    if key_file.kit or len(key_file.keys) != 1:
        raise FileUnusable(file=passphrase_file, detail="it must contain only the passphrase, on one line")
    return key_file.keys[0]


# Cached so that the user is prompted only once, although the console reopens the file for each database.
@cache_once()
def _prompt_passphrase(path: Path) -> str:
    return Output.prompt_password(f"Passphrase for {path}").strip()
