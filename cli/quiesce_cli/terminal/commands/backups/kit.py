"""quiesce repository kit: writes and shows the recovery kit."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
import msgspec

from quiesce.errors import ExitCode, FileUnusable, InvalidRequest
from quiesce.text import clock_ms, format_protection, format_time
from quiesce_cli.helm_release import read_helm_values
from quiesce_cli.terminal.alarm_options import heartbeat_option, update_alarms, webhook_option
from quiesce_cli.terminal.formatting import format_properties
from quiesce_cli.terminal.options import DIRECTORY, names_option
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_core.base.paths import DEFAULT_REPOSITORY, is_repository_name, parse_repository_address
from quiesce_core.repository.keys.key_files import KeyFile, read_configured_key_file, read_key_file, read_kit
from quiesce_core.repository.keys.kit_file import KIT_SECRECY, KitAuthority, RecoveryKit
from quiesce_core.repository.maintenance.recovery_kit import describe_repository, read_authority, update_kit, write_kit
from quiesce_core.server.certificates import has_authority

_file_argument = click.argument("file", type=click.Path(path_type=Path, dir_okay=False))


@click.group(name="kit")
def kit_group() -> None:
    """Write and show the recovery kit. This secret file has all that a restore needs beside the bucket.

    $ quiesce repository kit show recovery-kit.toml

    It has the address, format and keys of each repository, and the certificate authority. It has no credentials of
    buckets. To use it, set QUIESCE_KEY_FILE to it.
    """


@kit_group.command("write")
@_file_argument
@click.option(
    "--repository",
    "repositories",
    multiple=True,
    metavar="[NAME=]ADDRESS",
    help="Add a repository, or replace the one with this name. Can be repeated.",
)
@names_option("--remove", "removed_names", help="Remove a repository from the kit.")
@click.option("--certs", type=DIRECTORY, help="Directory of the certificate authority (default: the one in the kit).")
@click.option(
    "--key-file",
    "key_files",
    multiple=True,
    type=click.Path(path_type=Path),
    help="Keys that neither the kit nor QUIESCE_KEY_FILE has. Can be repeated.",
)
@webhook_option
@heartbeat_option
@click.option(
    "--helm-values", "values_path", type=click.Path(path_type=Path), metavar="FILE", help="Output of `helm get values`."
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
    """Write the recovery kit with the current keys and authority.

    $ quiesce repository kit write recovery-kit.toml

    Run it after a rotation, and when `quiesce doctor` says so. The first kit needs --repository. A repository without a
    known recovery key gets a new one. A repository that cannot be read stays in the kit as it was, and the exit code
    is 9.
    """
    if not file.exists() and not repositories:
        detail = "it does not exist. To write the first kit, name each repository with --repository"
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
    addresses = _parse_repositories(kit, repositories)
    sources = (KeyFile.from_kit(kit), read_configured_key_file(), *map(read_key_file, key_files))
    keys = list(dict.fromkeys(key for source in sources for key in source.keys))
    added = [describe_repository(name, address, keys, now_ms) for name, address in addresses.items()]
    for repository in kit.repositories:
        is_now_plain = any(new.name == repository.name and not new.encrypted for new in added)
        if repository.encrypted and is_now_plain and repository.name not in removed_names:
            detail = f"repository {repository.name} was encrypted, and is now plain. If that is intended, add"
            raise InvalidRequest(detail=f"{detail} --remove {repository.name}")
    replaced_names = {*removed_names, *addresses}
    other_repositories = tuple(repository for repository in kit.repositories if repository.name not in replaced_names)
    kit, errors = update_kit(msgspec.structs.replace(kit, repositories=other_repositories), keys, now_ms)
    all_repositories = sorted((*kit.repositories, *added), key=lambda repository: repository.name != DEFAULT_REPOSITORY)
    kit = msgspec.structs.replace(kit, authority=authority, repositories=tuple(all_repositories), written_ms=now_ms)
    report = write_kit(file, kit, now_ms)
    json_form, properties = _describe_kit(kit)
    lines = [f"Recovery kit {file} written. Replace its other copies.", properties]
    if report.previous_file:
        lines.append(f"The previous kit has keys that this one lacks. It is kept as {report.previous_file}.")
    problems = [f"Repository {name} stays in the kit as it was: {error.message()}" for name, error in errors.items()]
    problems += [
        f"The doctor will not see this kit in repository {name}: {error.message()}"
        for name, error in report.receipt_errors.items()
        if name not in errors
    ]
    json_form |= {"file": str(file), "previous_file": str(report.previous_file or ""), "problems": problems}
    output.print_result(json_form, "\n".join([*lines, KIT_SECRECY]))
    for problem in problems:
        output.print_message(problem)
    return ExitCode.ATTENTION if problems else ExitCode.SUCCESS


def _parse_repositories(kit: RecoveryKit, values: Sequence[str]) -> dict[str, str]:
    """Return the addresses by name. An address without a name keeps its name in the kit, or is the default."""
    addresses: dict[str, str] = {}
    for value in values:
        name, separator, address = value.partition("=")
        if not separator or not is_repository_name(name):
            address = value
            location = parse_repository_address(value)
            names = [repository.name for repository in kit.repositories if repository.has_address(location)]
            if not names and DEFAULT_REPOSITORY in (*addresses, *(repository.name for repository in kit.repositories)):
                raise InvalidRequest(detail=f"repository {value} needs its name, as in --repository offsite=ADDRESS")
            name = names[0] if names else DEFAULT_REPOSITORY
        if addresses.setdefault(name, address) != address:
            raise InvalidRequest(detail=f"two repositories have the name `{name}`")
    return addresses


def _select_authority(kit: RecoveryKit, certs: Path | None) -> KitAuthority | None:
    """Return the current certificate authority. If its directory is not on this machine, the kit keeps its own."""
    if certs is not None:
        return read_authority(certs)
    if kit.authority and kit.authority.directory and has_authority(Path(kit.authority.directory)):
        return read_authority(Path(kit.authority.directory))
    return kit.authority


@kit_group.command("show")
@_file_argument
@pass_output
def show_recovery_kit(output: Output, file: Path) -> None:
    """Show what a recovery kit contains, without its secrets. This needs no repository and no cluster.

    $ quiesce repository kit show recovery-kit.toml

    `quiesce repository keys test` checks that the kit opens a repository.
    """
    output.print_result(*_describe_kit(read_kit(file)))


def _describe_kit(kit: RecoveryKit) -> tuple[dict[str, Any], str]:
    """Return the contents of a kit without secrets, as JSON and as text."""
    json_form = {
        "cluster_name": kit.cluster_name,
        "written_ms": kit.written_ms,
        "authority": kit.authority is not None,
        "webhook": bool(kit.alarms.webhook),
        "heartbeats": list(kit.alarms.heartbeats),
        "repositories": [
            {"name": repository.name, "address": repository.address, **repository.protection._asdict()}
            for repository in kit.repositories
        ],
    }
    properties = {"Cluster": kit.cluster_name} if kit.cluster_name else {}
    properties["Written"] = format_time(kit.written_ms)
    properties["Authority"] = f"from {kit.authority.directory}" if kit.authority else "none; --certs adds one"
    properties["Alarms"] = kit.alarms.describe()
    for repository in kit.repositories:
        protection = format_protection(repository.encrypted, repository.lock_days)
        properties[f"Repository {repository.name}"] = f"{repository.address} ({protection})"
    return json_form, format_properties(properties)
