"""quiesce repository check and repair: find missing or damaged objects in a repository, and replace them."""

import os
import shlex
from dataclasses import replace
from pathlib import Path

import click

from quiesce.errors import (
    ObjectArchived,
)
from quiesce.text import clock_ms, format_amount, format_protection, format_rfc3339, format_size, format_time
from quiesce_cli.terminal.completion import complete_snapshots
from quiesce_cli.terminal.formatting import format_properties
from quiesce_cli.terminal.options import ParsedValue
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_cli.terminal.repository_options import (
    KEYS_STAY_IN_COORDINATOR,
    REPOSITORY,
    UNRESOLVED_REPOSITORY,
    RepositoryOpener,
    add_source_cluster_option,
    key_file_option,
    refuse_unused_key_file,
    resolve_repository,
)
from quiesce_cli.terminal.source.options import pass_source, skip_coordinator_for_address
from quiesce_cli.terminal.source.point import Source
from quiesce_cli.terminal.source.routes import open_route
from quiesce_cli.terminal.target import coordinator_option
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.keys.key_files import read_configured_key_file
from quiesce_core.repository.maintenance.damage import ObjectDamage, repair_repository, report_damage
from quiesce_core.repository.maintenance.recovery_kit import (
    restore_key_objects,
)
from quiesce_core.repository.snapshots.names import find_snapshot
from quiesce_core.repository.storage.protection import KEY_FILE_VARIABLE, format_repair_command
from quiesce_core.repository.storage.storage import check_repository_user

_AFTER_REPAIR_HINT = (
    "If another repository has copies of these snapshots, specify it with --from. Otherwise run `quiesce backup` to "
    "upload the current data again, then rerun this command to repair the snapshots that share that data. Delete "
    "any snapshots that remain damaged (see `quiesce snapshots delete --help`). A lost change file leaves a gap in "
    "the recovery window until the next snapshot."
)


def _parse_percentage(text: str) -> float:
    digits = text.strip().removesuffix("%")
    if not digits.replace(".", "", 1).isdecimal() or not 0 <= float(digits) <= 100:
        raise ValueError(f"`{text}` is not a percentage between 0% and 100%")
    return float(digits) / 100


PERCENTAGE = ParsedValue("share", _parse_percentage)
_read_data_option = click.option(
    "--read-data",
    "read_fraction",
    type=PERCENTAGE,
    metavar="PERCENT",
    default="0%",
    help="Also read and verify this percentage of the stored data, for example 5%.",
)


@click.command("check")
@click.argument(
    "repository",
    type=UNRESOLVED_REPOSITORY,
    required=False,
    callback=skip_coordinator_for_address,
    metavar="[ADDRESS]",
)
@_read_data_option
@click.option(
    "--snapshot",
    "snapshot_id",
    shell_complete=complete_snapshots,
    metavar="ID",
    help="Check only this snapshot (an id, a label or `latest`), reading all of its records.",
)
@click.option(
    "--locks",
    "locks_only",
    is_flag=True,
    help="Check the snapshot's object locks instead of its data. Requires --snapshot.",
)
@add_source_cluster_option
@key_file_option()
@coordinator_option
@pass_source
@pass_output
def run_repository_check(
    output: Output, source: Source, read_fraction: float, snapshot_id: str | None, locks_only: bool
) -> None:
    """Check that all backups, or one snapshot, are intact.

    $ quiesce repository check s3://backups/shop --read-data 5%

    By default, the command checks for missing objects and shows the repository size. --read-data also verifies the
    stored data. Each run continues where the last one stopped, so 20 runs with 5% read everything once. The exit code
    is 8 if damage is found.

    ADDRESS is the repository's directory or bucket URL. To have the coordinator check a snapshot, use --snapshot, and
    either omit ADDRESS or specify a repository name. In that case, you do not need a key.
    """
    if snapshot_id is None and (locks_only or source.source_cluster):
        raise click.UsageError("--locks and --source-cluster require --snapshot.")
    if snapshot_id is not None and read_fraction:
        raise click.UsageError("--read-data cannot be used with --snapshot, because it applies to a whole repository.")
    if source.repository:
        # The coordinator can only check the data of one snapshot.
        opener = RepositoryOpener.COMMAND if snapshot_id is None or locks_only else RepositoryOpener.EITHER
        source = replace(source, repository=resolve_repository(click.get_current_context(), source.repository, opener))
    uses_coordinator = not source.is_direct
    if uses_coordinator:
        refuse_unused_key_file()
        if snapshot_id is None or locks_only:
            raise click.UsageError(
                f"Missing repository address. This check needs it because {KEYS_STAY_IN_COORDINATOR}. "
                "Specify the directory or bucket URL from the coordinator's "
                "configuration, for example `quiesce repository check s3://backups/shop`. Without an address, you can "
                "only check the data of one snapshot: `quiesce repository check --snapshot latest`"
            )

    if snapshot_id is None:
        _check_whole_repository(output, source.repository, read_fraction)
    elif locks_only:
        _check_object_locks(output, open_repository(source.repository), snapshot_id, source.source_cluster)
    else:
        _check_snapshot(output, source, snapshot_id)


def _check_snapshot(output: Output, source: Source, snapshot_id: str) -> None:
    route = open_route(source)
    snapshot_id = route.find_id(snapshot_id)
    with output.show_progress("Check", unit="pages") as bar:
        result = route.verify(snapshot_id, bar.update)
    amounts = f"{format_amount(result.pages_total, 'pages')} checked, {format_size(result.bytes_read)} read"
    output.print_result(result, f"Snapshot {snapshot_id} is complete: {amounts}.", id=snapshot_id, intact=True)


def _check_object_locks(output: Output, repository: Repository, snapshot_id: str, source_cluster: str) -> None:
    # Imported here because it is slow to load.
    from quiesce_core.repository.maintenance.locks import check_locks

    manifest = find_snapshot(repository, snapshot_id, source_cluster)
    with output.show_progress("Check locks", unit="objects") as bar:
        until_ms = check_locks(repository, manifest, clock_ms(), bar.update)
    resolved_id = manifest.snapshot_id
    text = f"All objects of snapshot {resolved_id} are locked until {format_time(until_ms)}."
    output.print_result({"id": resolved_id, "locked_until": format_rfc3339(until_ms)}, text)


def _check_whole_repository(output: Output, repository: str, read_fraction: float) -> None:
    """Check a repository, reading `read_fraction` (0 to 1) of its data. Print its statistics, and raise on damage."""
    check_repository_user(repository)
    opened_repository = open_repository(repository)
    with output.show_progress("Check", unit="bytes") as bar:
        # This also writes to the repository: it marks damaged objects, and saves where the next check continues.
        report = report_damage(opened_repository, read_fraction, clock_ms(), bar.update)

    protection = opened_repository.protection
    compression = opened_repository.compression
    read_hint = "" if read_fraction else "; to verify the stored data too, add `--read-data 100%`"
    lines = {
        "Snapshots": f"{report.snapshots:,}, {format_size(report.raw_bytes)} of records",
        "Deduplication": _format_savings(report.unique_bytes, report.raw_bytes),
        "Compression": f"{_format_savings(report.compressed_bytes, report.unique_bytes)} ({compression} and deltas)",
        "Archive": f"{format_size(report.change_bytes)} in {format_amount(report.change_files, 'change files')}",
        "Stored": f"{format_size(report.stored_bytes)} in {format_amount(report.objects, 'objects')}",
        "Unused": f"{format_size(report.unused_bytes)}; `quiesce snapshots prune` removes "
        f"{format_size(report.garbage_bytes)} after a grace period",
        "Read": format_size(report.read_bytes) + read_hint,
        "Damaged": _format_object_count(len(report.damages)),
        "Protection": format_protection(protection.encrypted, protection.lock_days),
    }
    if not report.change_files:
        del lines["Archive"]
    output.print_result(report, format_properties(lines), compression=compression, protection=protection.to_message())

    if opened_repository.encrypted and opened_repository.encrypted.keyring.read_only:
        output.print_message(
            "Backups will fail, because only the recovery kit can open this repository. "
            f"Run `{format_repair_command(repository)}` to restore `format.json` and the keys."
        )
    # Objects in cold storage need to be thawed, not repaired.
    is_only_archived = all(isinstance(damage.error, ObjectArchived) for damage in report.damages)
    next_step = "thaw these objects" if is_only_archived else f"`quiesce repository repair {shlex.quote(repository)}`"
    _report_and_raise_damages(output, report.damages, f"Next step: {next_step}")


def _format_savings(bytes_after: int, bytes_before: int) -> str:
    saved_fraction = 1 - bytes_after / bytes_before if bytes_before else 0
    return f"saves {saved_fraction:.1%}, {format_size(bytes_after)} left"


def _format_object_count(count: int) -> str:
    return format_amount(count, "objects") if count else "nothing"


def _report_and_raise_damages(output: Output, damages: list[ObjectDamage], next_step: str) -> None:
    """If any objects are damaged, list them, print `next_step`, and raise the first error."""
    for damage in damages:
        needed_by = f"the archive of cluster {damage.archive}" if damage.archive else ", ".join(damage.snapshots)
        output.print_message(f"Needed by {needed_by or 'unknown snapshots'}: {damage.error.message()}")
    if damages:
        output.print_message(next_step)
        raise damages[0].error


@click.command("repair")
@click.argument("repository", type=REPOSITORY, metavar="ADDRESS")
@click.option("--from", "source", type=REPOSITORY, metavar="ADDRESS", help="Repository to fetch intact copies from.")
@_read_data_option
@key_file_option()
@pass_output
def run_repository_repair(output: Output, repository: str, source: str | None, read_fraction: float) -> None:
    """Replace damaged and missing objects in a repository. Nothing is deleted.

    $ quiesce repository repair s3://backups/shop --from /mnt/copy

    The command repairs the damage that `quiesce repository check` reports. It replaces each object with a copy from
    the --from repository, or with identical data from other snapshots in the same repository. If you use the recovery
    kit as the key file, it also restores a missing `format.json` and missing keys.
    """
    check_repository_user(repository)
    kit = read_configured_key_file().kit
    kit_file = str(Path(os.environ.get(KEY_FILE_VARIABLE, "")).absolute())
    key_objects = restore_key_objects(kit, repository, clock_ms(), file=kit_file) if kit else []
    opened_repository = open_repository(repository)
    source_repository = open_repository(source) if source else None
    with output.show_progress("Check", unit="bytes") as bar:
        report = repair_repository(opened_repository, source_repository, read_fraction, clock_ms(), bar.update)
    repaired = sorted([*key_objects, *map(opened_repository.objects.to_stored_name, report.repaired)])
    lines = {
        "Repaired": _format_object_count(len(repaired)),
        "Still damaged": _format_object_count(len(report.remaining_damages)),
    }
    output.print_result(report, format_properties(lines), repaired=repaired)
    _report_and_raise_damages(output, report.remaining_damages, _AFTER_REPAIR_HINT)
