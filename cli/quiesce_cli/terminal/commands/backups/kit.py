"""quiesce repository kit: writes and shows the recovery kit."""

import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
import msgspec

from quiesce.errors import ExitCode, FileUnusable, InvalidRequest
from quiesce.text import clock_ms, format_protection, format_time
from quiesce_cli.helm_release import read_helm_values
from quiesce_cli.terminal.commands.alarm_options import heartbeat_option, update_alarms, webhook_option
from quiesce_cli.terminal.encodings import NAME_OR_FILE
from quiesce_cli.terminal.formatting import format_properties
from quiesce_cli.terminal.options import DIRECTORY, names_option
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_core.base.paths import DEFAULT_REPOSITORY, is_repository_name, parse_repository_address
from quiesce_core.repository.keys.key_files import KeyFile, read_configured_key_file, read_key_file, read_kit
from quiesce_core.repository.keys.kit_file import KitAuthority, RecoveryKit
from quiesce_core.repository.maintenance.recovery_kit import prepare_kit_entry, read_authority, update_kit, write_kit
from quiesce_core.repository.storage.storage import check_repository_user
from quiesce_core.server.certificates import has_authority
from quiesce_core.server.daemon_certificate import AUTHORITY

_file_argument = click.argument("file", type=click.Path(path_type=Path, dir_okay=False))


@click.group(name="kit")
def kit_group() -> None:
    """Write and inspect the recovery kit.

    $ quiesce repository kit show recovery-kit.toml

    The recovery kit is a secret file that lets you restore a cluster from its repositories. It contains the address,
    format and keys of each repository, and the certificate authority. It does not contain bucket credentials. To use
    a kit, set QUIESCE_KEY_FILE to its path.
    """


@kit_group.command("write")
@_file_argument
@click.option(
    "--repository",
    "repositories",
    type=NAME_OR_FILE,
    multiple=True,
    metavar="[NAME=]ADDRESS",
    help="Add a repository to the kit, replacing any entry with the same name. Can be repeated.",
)
@names_option("--remove", "removed_names", help="Remove a repository from the kit.")
@click.option(
    "--certs",
    type=DIRECTORY,
    help="Store the certificate authority (CA) from this directory in the kit (default: keep the kit's current CA).",
)
@click.option(
    "--key-file",
    "key_files",
    multiple=True,
    type=click.Path(path_type=Path),
    help="Also look in this file for repository keys to store in the kit. Can be repeated.",
)
@webhook_option
@heartbeat_option
@click.option(
    "--helm-values",
    "values_path",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Helm values to store in the kit, as printed by `helm get values`.",
)
@pass_output
def write_recovery_kit(
    output: Output,
    file: Path,
    repositories: Sequence[str],
    removed_names: Sequence[str],
    certs: Path | None,
    key_files: Sequence[Path],
    webhook: str | None,
    heartbeats: Sequence[str],
    values_path: Path | None,
) -> int:
    """Create or update the recovery kit.

    $ quiesce repository kit write recovery-kit.toml

    Run this command after rotating keys or the certificate authority, and whenever `quiesce doctor` recommends it. To
    create a new kit, specify each repository with --repository.

    If your company issues the certificates, pass any directory with its ca.crt to --certs. No ca.key is needed.

    The kit needs the recovery key of each encrypted repository. The command looks for it in the existing kit, in
    QUIESCE_KEY_FILE and in each --key-file. If it finds none, it generates a new recovery key and adds it to the
    repository. If a repository cannot be read, its entry in the kit is left unchanged and the exit code is 9.
    """
    if not file.exists() and not repositories:
        detail = "it does not exist. To create a new kit, specify each repository with --repository"
        raise FileUnusable(file=file, detail=detail)
    kit = read_kit(file) if file.exists() else RecoveryKit()
    now_ms = clock_ms()
    if unknown_names := {*removed_names} - {repository.name for repository in kit.repositories}:
        command = f"`quiesce repository kit show {shlex.quote(str(file))}`"
        raise InvalidRequest(detail=f"the kit has no repository `{min(unknown_names)}`; see {command}")

    kit = msgspec.structs.replace(kit, alarms=update_alarms(kit.alarms, webhook, heartbeats))
    if values_path:
        kit = msgspec.structs.replace(kit, helm_values=read_helm_values(values_path))
    authority = _select_authority(kit, certs)

    # Build entries for the repositories on the command line. This writes to any that needs a new recovery key.
    addresses = _parse_repositories(kit, repositories)
    kept_addresses = {entry.name: entry.address for entry in kit.repositories if entry.name not in removed_names}
    for address in (kept_addresses | addresses).values():
        check_repository_user(address)
    key_sources = (KeyFile.from_kit(kit), read_configured_key_file(), *map(read_key_file, key_files))
    keys = list(dict.fromkeys(key for source in key_sources for key in source.keys))
    new_entries = [prepare_kit_entry(name, address, keys, now_ms) for name, address in addresses.items()]
    # Require --remove before an unencrypted repository takes the place of an encrypted one and its keys.
    for repository in kit.repositories:
        is_now_plain = any(new.name == repository.name and not new.encrypted for new in new_entries)
        if repository.encrypted and is_now_plain and repository.name not in removed_names:
            raise InvalidRequest(
                detail=f"repository {repository.name} was encrypted, but is now unencrypted. "
                f"If that is intended, add --remove {repository.name}"
            )

    # Refresh the remaining entries with their repositories' current keys. After an error, the old entry stays.
    replaced_names = {*removed_names, *addresses}
    kept_entries = tuple(entry for entry in kit.repositories if entry.name not in replaced_names)
    kit, refresh_errors = update_kit(msgspec.structs.replace(kit, repositories=kept_entries), keys, now_ms)

    # Combine the kept and new entries, with the default repository first.
    all_repositories = sorted((*kit.repositories, *new_entries), key=lambda entry: entry.name != DEFAULT_REPOSITORY)
    kit = msgspec.structs.replace(kit, authority=authority, repositories=tuple(all_repositories), written_ms=now_ms)
    # Besides the file, this writes a receipt to each repository: a record that shows `quiesce doctor` the kit exists.
    report = write_kit(file, kit, now_ms)

    json_form, properties = _describe_kit(kit)
    lines = [f"Recovery kit {file} written. Replace any copies that you store elsewhere.", properties]
    if report.previous_file:
        lines.append(
            f"The previous kit contains keys that are not in the new kit. It is kept as {report.previous_file}."
        )
    problems = [
        f"Could not update the kit's entry for repository {name}: {error.message()}"
        for name, error in refresh_errors.items()
    ]
    problems += [
        f"Could not record this kit in repository {name}, so `quiesce doctor` will not detect it: {error.message()}"
        for name, error in report.receipt_errors.items()
        if name not in refresh_errors
    ]
    json_form |= {"file": str(file), "previous_file": str(report.previous_file or ""), "problems": problems}
    output.print_result(json_form, "\n".join([*lines, kit.describe_secrecy()]))
    for problem in problems:
        output.print_message(problem)
    return ExitCode.ATTENTION if problems else ExitCode.SUCCESS


def _parse_repositories(kit: RecoveryKit, values: Sequence[str]) -> dict[str, str]:
    """Parse `[NAME=]ADDRESS` values into a mapping from repository name to address.

    An address without a name keeps the name it has in the kit. Otherwise it becomes the default repository.
    """
    addresses: dict[str, str] = {}
    for value in values:
        name, separator, address = value.partition("=")
        if not separator or not is_repository_name(name):
            address = value
            location = parse_repository_address(value)
            names = [repository.name for repository in kit.repositories if repository.has_address(location)]
            used_names = {*addresses, *(repository.name for repository in kit.repositories)}
            if not names and DEFAULT_REPOSITORY in used_names:
                raise InvalidRequest(detail=f"repository {value} needs a name, as in --repository offsite=ADDRESS")
            name = names[0] if names else DEFAULT_REPOSITORY
        if addresses.setdefault(name, address) != address:
            raise InvalidRequest(detail=f"the name `{name}` is used for two repositories")
    return addresses


def _select_authority(kit: RecoveryKit, certs: Path | None) -> KitAuthority | None:
    """Read the certificate authority from `certs` or from its recorded directory, falling back to the kit's copy."""
    if certs is not None:
        return read_authority(certs)
    if kit.authority is None or not kit.authority.directory:
        return kit.authority
    directory = Path(kit.authority.directory)
    is_available = has_authority(directory) if kit.authority.key else (directory / AUTHORITY).exists()
    return read_authority(directory) if is_available else kit.authority


@kit_group.command("show")
@_file_argument
@pass_output
def show_recovery_kit(output: Output, file: Path) -> None:
    """Show the contents of a recovery kit, without its secrets.

    $ quiesce repository kit show recovery-kit.toml

    This command works offline. To check that the kit can open a repository, use `quiesce repository keys test`.
    """
    output.print_result(*_describe_kit(read_kit(file)))


def _describe_kit(kit: RecoveryKit) -> tuple[dict[str, Any], str]:
    """Return the contents of a kit without secrets, as JSON and as text."""
    json_form = {
        "cluster_name": kit.cluster_name,
        "written_ms": kit.written_ms,
        "authority": kit.authority is not None,
        "authority_key": bool(kit.authority and kit.authority.key),
        "webhook": bool(kit.alarms.webhook),
        "heartbeats": list(kit.alarms.heartbeats),
        "repositories": [
            {
                "name": repository.name,
                "address": repository.address,
                **repository.protection._replace(lock_days=repository.effective_lock_days)._asdict(),
            }
            for repository in kit.repositories
        ],
    }
    properties = {"Cluster": kit.cluster_name} if kit.cluster_name else {}
    properties["Written"] = format_time(kit.written_ms)
    properties["Authority"] = f"from {kit.authority.directory}" if kit.authority else "none (add one with --certs)"
    if kit.authority and not kit.authority.key:
        properties["Authority"] += " (external, without its key)"
    properties["Alarms"] = kit.alarms.describe()
    for repository in kit.repositories:
        protection = format_protection(repository.encrypted, repository.effective_lock_days)
        properties[f"Repository {repository.name}"] = f"{repository.address} ({protection})"
    return json_form, format_properties(properties)
