"""Snapshot files on the command line: how a user names one, and how the command gets its passphrase."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import TYPE_CHECKING

import click

from quiesce_cli.terminal.output import Output, can_prompt_password
from quiesce_core.base.advanced_option import AdvancedOption

if TYPE_CHECKING:
    from quiesce_core.repository import RecoveryPoint


# It is passed as `passphrase_file: Path | None`.
add_passphrase_option = click.option(
    "--passphrase-file",
    cls=AdvancedOption,
    envvar="QUIESCE_PASSPHRASE_FILE",
    show_envvar=True,
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="File with the passphrase of a snapshot file (default: ask on the terminal).",
)


def is_snapshot_file(argument: str) -> bool:
    """Return whether the argument SNAPSHOT of a command is a path, and not an id or `latest`.

    Ids have no dot and no slash. Another word is a path if that file exists. But no file can hide a real snapshot.
    """
    from quiesce_core.snapshot.manifest import LATEST, is_generated_snapshot_id, is_snapshot_id

    if argument in ("", LATEST) or is_generated_snapshot_id(argument):
        return False
    return not is_snapshot_id(argument) or Path(argument).is_file()


def open_user_file(path: Path, passphrase_file: Path | None, *, check_packs: bool = True) -> RecoveryPoint:
    """Open a snapshot file that a user has named. `open_snapshot_file` describes `check_packs` and the errors."""
    from quiesce_core.repository.snapshots.snapshot_file import open_snapshot_file

    return open_snapshot_file(path, find_passphrase(path, passphrase_file), check_packs=check_packs)


def find_passphrase(path: Path, passphrase_file: Path | None) -> str:
    """Return the passphrase for an existing snapshot file, from its option or the terminal. Empty: there is none."""
    from quiesce_core.repository.snapshots.snapshot_file import is_snapshot_file_encrypted

    if passphrase_file is not None:
        return _read_passphrase(passphrase_file)
    return _prompt_passphrase(path) if can_prompt_password() and is_snapshot_file_encrypted(path) else ""


def choose_passphrase(passphrase_file: Path | None, *, plain: bool, source_encrypted: bool) -> str:
    """Return the passphrase for a new snapshot file. Empty: the file will be plain.

    Raises:
        PassphraseRequired: the repository is encrypted, there is no terminal, and the user has chosen nothing.
    """
    from quiesce import reasons

    if passphrase_file is not None:
        if plain:
            raise click.UsageError("--plain excludes --passphrase-file and QUIESCE_PASSPHRASE_FILE.")
        return _read_passphrase(passphrase_file)
    if plain or not source_encrypted:
        return ""
    if not can_prompt_password():
        raise reasons.passphrase_required()
    if not (passphrase := Output.prompt_password("New passphrase for the file", confirm=True).strip()):
        raise reasons.passphrase_required()
    return passphrase


def _read_passphrase(passphrase_file: Path) -> str:
    from quiesce.errors import FileUnusable
    from quiesce_core.repository.keys.key_files import read_key_file

    key_file = read_key_file(passphrase_file)
    if key_file.kit or len(key_file.keys) != 1:
        raise FileUnusable(file=passphrase_file, detail="it must contain one line, with the passphrase")
    return key_file.keys[0]


# A console opens its file again for each database.
@functools.cache
def _prompt_passphrase(path: Path) -> str:
    return Output.prompt_password(f"Passphrase of {path}").strip()
