"""quiesce repository: creates and copies repositories, and manages their keys and protection."""

import contextlib
import os
import shlex
from collections.abc import Iterator
from pathlib import Path

import click

from quiesce import models
from quiesce.errors import (
    ArchiveDiverged,
    DamagedObject,
    FileUnusable,
    InvalidRequest,
    QuiesceError,
    RepositoryFull,
    RepositoryUnusable,
    SnapshotBeingRemoved,
    UnknownSnapshot,
    build_error_from_reason,
)
from quiesce.text import clock_ms, format_amount, format_protection
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.commands.backups.kit import kit_group
from quiesce_cli.terminal.commands.backups.repository_check import run_repository_check, run_repository_repair
from quiesce_cli.terminal.options import RATE, RunbookGroup, add_yes_option
from quiesce_cli.terminal.output import Column, Output, pass_output
from quiesce_cli.terminal.repository_options import (
    NAMED_REPOSITORY,
    NEW_REPOSITORY,
    REPOSITORY,
    add_source_cluster_option,
    key_file_option,
)
from quiesce_cli.terminal.target import MutatingCommand, coordinator_option
from quiesce_core.base.durable_files import write_user_file
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.archive.archive import Archive, list_archived_timelines
from quiesce_core.repository.archive.coverage import compute_coverage
from quiesce_core.repository.archive.promotions import PromotionMarkers, list_marked_clusters
from quiesce_core.repository.keys import keys as repository_keys
from quiesce_core.repository.keys.encrypted import EncryptedStore
from quiesce_core.repository.keys.key_files import KeyFile, list_spellings, read_key_file
from quiesce_core.repository.keys.keys import CLUSTER_LABEL, RECOVERY_LABEL, generate_key, parse_key_id
from quiesce_core.repository.keys.kit_file import RecoveryKit
from quiesce_core.repository.maintenance.archive_upkeep import copy_archive, fill_holes
from quiesce_core.repository.maintenance.copying import SNAPSHOT_ERRORS, copy_snapshot, open_copy_target
from quiesce_core.repository.maintenance.recovery_kit import format_write_command, has_current_master_keys
from quiesce_core.repository.name_uses import copy_name_uses
from quiesce_core.repository.removal import copy_baselines
from quiesce_core.repository.repository import compute_lock_end_ms
from quiesce_core.repository.snapshots.names import find_snapshot
from quiesce_core.repository.storage.format_file import MAX_LOCK_DAYS
from quiesce_core.repository.storage.protection import KEY_FILE_VARIABLE, Protection
from quiesce_core.repository.storage.storage import KEYS, check_repository_user
from quiesce_core.snapshot.containers import COMPRESSIONS, DEFAULT_COMPRESSION, Compression
from quiesce_core.snapshot.lineage import select_cluster_snapshots
from quiesce_core.snapshot.manifest import Manifest

_repository_argument = click.argument("repository", type=REPOSITORY, metavar="ADDRESS")


@click.group(name="repository", cls=RunbookGroup, runbook_commands=("accept",))
def repository_group() -> None:
    """Create, check, repair and copy backup repositories, and manage their keys.

    $ quiesce repository init s3://backups/shop

    All subcommands except `accept` work without a running cluster.
    """


repository_group.add_command(kit_group)
repository_group.add_command(run_repository_check)
repository_group.add_command(run_repository_repair)


@repository_group.command("init")
@click.argument("repository", type=NEW_REPOSITORY, metavar="ADDRESS")
@click.option(
    "--key-file",
    type=click.Path(path_type=Path),
    help="Encrypt the repository. This file holds the key that the cluster will use. Requires --recovery-key-file.",
)
@click.option(
    "--recovery-key-file",
    type=click.Path(path_type=Path),
    help="File with a second key for disaster recovery. Store it outside the cluster.",
)
@click.option(
    "--lock-days",
    type=click.IntRange(1, MAX_LOCK_DAYS),
    metavar="DAYS",
    help="Protect each snapshot from deletion for this many days, using S3 Object Lock.",
)
@click.option(
    "--compression",
    type=click.Choice(COMPRESSIONS),
    default=DEFAULT_COMPRESSION,
    show_default=True,
    help="Compression algorithm. lz4 is faster but compresses less.",
)
@pass_output
def init_repository(
    output: Output,
    repository: str,
    key_file: Path | None,
    recovery_key_file: Path | None,
    lock_days: int | None,
    compression: Compression,
) -> None:
    """Create a backup repository.

    $ quiesce repository init s3://backups/shop

    To encrypt the repository, specify both --key-file and --recovery-key-file. Each file may contain any passphrase.
    If a file does not exist, it is created with a new random key.

    This command is optional for unencrypted repositories, because the first backup creates them. To use an
    unencrypted repository while QUIESCE_KEY_FILE is set, list its address in QUIESCE_PLAIN_REPOSITORIES.
    """
    if (key_file is None) is not (recovery_key_file is None):
        raise click.UsageError("An encrypted repository needs both --key-file and --recovery-key-file.")

    check_repository_user(repository)
    keys: dict[str, str] = {}
    lines = [f"Repository {repository} created."]
    if key_file is not None and recovery_key_file is not None:
        keys = {
            CLUSTER_LABEL: _select_new_key(_read_or_create_key_file(key_file), CLUSTER_LABEL),
            RECOVERY_LABEL: _select_new_key(_read_or_create_key_file(recovery_key_file), RECOVERY_LABEL),
        }
        if keys[CLUSTER_LABEL] == keys[RECOVERY_LABEL]:
            raise InvalidRequest(
                detail="--key-file and --recovery-key-file contain the same key. Use two different keys"
            )
        write_command = format_write_command("", [repository], [key_file, recovery_key_file])
        lines = [
            f"Encrypted repository {repository} created.",
            f"Copy {key_file} to all nodes and coordinators, and set {KEY_FILE_VARIABLE} to its path.",
            f"Move {recovery_key_file} to a safe place outside the cluster. You cannot restore without a key.",
            (
                "The keys only work while `format.json` and `keys/` exist in the repository. "
                f"To protect against their loss, write a recovery kit: `{write_command}`"
            ),
        ]

    repository_keys.create_repository(repository, keys, clock_ms(), lock_days or 0, compression)
    if lock_days:
        lines.append(
            f"Snapshots cannot be deleted from the bucket for {format_amount(lock_days, 'days')}. "
            "Coordinators renew the locks of the snapshots that are kept."
        )
    settings = {"encrypted": bool(keys), "lock_days": lock_days or 0, "compression": compression}
    output.print_result(settings, "\n".join(lines), repository=repository)


@repository_group.command("copy")
@_repository_argument
@click.argument("target", type=REPOSITORY)
@click.option(
    "--snapshot",
    "snapshot_id",
    default="",
    metavar="ID",
    help="Copy only this snapshot (an id, a label or `latest`), without the archived changes.",
)
@click.option("--rate-limit", type=RATE, default="0", help="Maximum bytes transferred per second, for example 5M.")
@click.option(
    "--allow-unlocked",
    is_flag=True,
    help="Copy even if the target has no object lock, or a shorter lock period than the source.",
)
@add_source_cluster_option
@key_file_option()
@pass_output
def copy_repository_snapshots(
    output: Output,
    repository: str,
    target: str,
    snapshot_id: str,
    source_cluster: str,
    rate_limit: int,
    allow_unlocked: bool,
) -> None:
    """Copy snapshots and change files to another repository.

    $ quiesce repository copy /mnt/backups s3://backups/shop

    Only objects that are missing from TARGET are transferred. The command fails if the resulting copy is incomplete.
    If TARGET uses object lock, the command also renews the locks of all its snapshots.

    If TARGET does not exist, it is created with the same object lock period as the source. If the source is
    encrypted, create TARGET with `quiesce repository init` first. If the two repositories use different keys, list
    both in the key file, one per line.
    """
    # The source is written too, because its snapshots are pinned during the copy.
    check_repository_user(repository)
    source = open_repository(repository)
    lock_days = 0 if allow_unlocked else source.protection.lock_days
    destination = open_copy_target(target, lock_days, create=True, remedy="add --allow-unlocked")
    # Damage does not stop the copy. `_collect_damage` stores each error here, and the first is raised at the end.
    damages: list[QuiesceError] = []
    manifests = _select_snapshots_to_copy(source, snapshot_id, source_cluster, damages)

    copied_ids: list[str] = []
    change_files = 0
    throttle = Throttle(rate_limit)
    # A promotion marker records that another cluster replaced a primary. Copy the markers before the snapshots, or an
    # interrupted copy would present the replaced cluster's history as current.
    for cluster_id in sorted(list_marked_clusters(source) & {manifest.cluster_id for manifest in manifests}):
        with _collect_damage(damages):
            PromotionMarkers(source, cluster_id).copy_to(destination)
    for manifest in manifests:
        with output.show_progress(f"Copy {manifest.snapshot_id}", unit="objects") as bar, _collect_damage(damages):
            if copy_snapshot(source, destination, manifest, bar.update, throttle):
                copied_ids.append(manifest.snapshot_id)
    copy_baselines(source, destination)
    if not snapshot_id:
        copy_name_uses(source, destination)

    # Unless one snapshot was requested, also copy each timeline's archive: the numbered change files that record one
    # cluster's writes. A hole is a range of missing file numbers. Fill the target's holes, then append new files.
    timeline_ids = [] if snapshot_id else list_archived_timelines(source)
    for timeline_id in timeline_ids:
        if not source_cluster or any(manifest.timeline_id == timeline_id for manifest in manifests):
            with output.show_progress("Copy changes", unit="files") as bar, _collect_damage(damages):
                source_archive = Archive(source, timeline_id)
                target_archive = Archive(destination, timeline_id)
                holes = compute_coverage(target_archive).lost_numbers
                change_files += fill_holes(source_archive, target_archive, holes, throttle)
                change_files += copy_archive(source_archive, target_archive, bar.update, throttle).files
                # Report the first hole that remains, if any.
                for hole in compute_coverage(target_archive).lost_numbers:
                    raise destination.build_damage_error(
                        target_archive.format_name(hole.start), "it is also missing from the source"
                    )

    if destination.locking is not None:
        _renew_locks(output, destination)
    if damages:
        command = shlex.join(["quiesce", "status", "--repository", target])
        output.print_message(f"The copy is incomplete, but all undamaged data was copied. See `{command}`.")
        raise damages[0]

    text = f"{format_amount(len(copied_ids), 'snapshots')} copied to {target}."
    if already_present := len(manifests) - len(copied_ids):
        text += f" Already there: {format_amount(already_present, 'snapshots')}."
    if change_files:
        text += f"\n{format_amount(change_files, 'change files')} copied."
    protection = destination.protection
    text += f"\nProtection of the copy: {format_protection(protection.encrypted, protection.lock_days)}."
    json_form = {"copied": copied_ids, "snapshots": len(manifests), "change_files": change_files}
    output.print_result(json_form, text, protection=protection.to_message())


def _renew_locks(output: Output, repository: Repository) -> None:
    """Renew the object locks of a copy, which may have no coordinator. Raises DamagedObject for a replaced object."""
    # Imported here because it is slow to load.
    from quiesce_core.repository.maintenance.locks import LockRenewal

    renewal = LockRenewal(compute_lock_end_ms(clock_ms(), repository.protection.lock_days), resumes=True)
    with output.show_progress("Renew locks", unit="objects") as bar:
        renewal.run(repository, bar.update)
    if renewal.replaced_names:
        detail = "other content has replaced it, so only the lock of its original version was renewed"
        raise DamagedObject(object=min(renewal.replaced_names), repository=repository.location, detail=detail)


def _select_snapshots_to_copy(
    source: Repository, snapshot_id: str, source_cluster: str, damages: list[QuiesceError]
) -> list[Manifest]:
    """Return the requested snapshot, or all snapshots of `source_cluster`. Unreadable ones are added to `damages`."""
    if snapshot_id:
        return [find_snapshot(source, snapshot_id, source_cluster)]
    manifests = select_cluster_snapshots(source.list_snapshots(damages.append), source_cluster)
    if not manifests and not damages:
        description = f"of cluster {source_cluster}" if source_cluster else "to copy"
        raise UnknownSnapshot(snapshot_id=description, repository=source.location)
    return manifests


@contextlib.contextmanager
def _collect_damage(damages: list[QuiesceError]) -> Iterator[None]:
    """Append damage errors to `damages` instead of raising them, so that the unaffected data is still copied."""
    try:
        yield
    except QuiesceError as error:
        if not isinstance(error, (ArchiveDiverged, UnknownSnapshot, SnapshotBeingRemoved, *SNAPSHOT_ERRORS)):
            raise
        damages.append(error)


@repository_group.command("accept", cls=MutatingCommand)
@click.argument("repository", type=NAMED_REPOSITORY, metavar="NAME|ADDRESS")
@add_yes_option
@coordinator_option
@pass_output
def accept_repository(output: Output, repository: str, coordinator: str) -> None:
    """Accept a change to a repository's id, encryption or lock period.

    $ quiesce repository accept default

    The cluster stops using a repository whose id, encryption or lock period changes unexpectedly. Run this command to
    confirm that the change was intended. Also run it to let a policy copy snapshots to a repository that has a
    shorter lock period than the source repository. This command requires the `admin` role, and cannot override the
    coordinator's setting `min_lock_days`.
    """
    snapshots = connect_coordinator(coordinator).snapshots
    status = snapshots.list_repositories(repository)[0].proto
    if not status.HasField("actual"):
        raise build_error_from_reason(status.error_reason, dict(status.error_fields))
    expected = Protection.from_message(status.expected)
    actual = Protection.from_message(status.actual)
    output.confirm_change(lambda: f"This accepts repository {status.address}, which is {actual}. It was {expected}.")
    snapshots.accept_repository(status.name, models.RepositoryProtection.from_proto(status.actual))
    output.print_result(status.actual, f"Repository {status.address} accepted: {actual}.", repository=status.address)


@repository_group.group("keys")
def keys_group() -> None:
    """Manage the keys of an encrypted repository. Changing keys does not rewrite existing snapshots.

    $ quiesce repository keys list s3://backups/shop
    """


@keys_group.command(name="list")
@_repository_argument
@key_file_option()
@pass_output
def list_keys(output: Output, repository: str) -> None:
    """List a repository's keys and when each was last tested.

    $ quiesce repository keys list s3://backups/shop

    A successful restore drill counts as a test of the cluster's key.
    """
    _, objects = _open_encrypted_repository(repository)
    keys = repository_keys.summarise_keys(objects.inner)
    columns: list[Column[repository_keys.KeySummary]] = [
        Column("id"),
        Column("created", "created_ms", output.format_past_time),
        Column("tested", "tested_ms", output.format_past_time),
        Column("label"),
    ]
    output.print_rows(keys, columns, {"keys": keys})


@keys_group.command("add")
@_repository_argument
@click.argument("key_file", type=click.Path(path_type=Path))
@click.option("--label", required=True, help="Label that identifies who uses the key.")
@key_file_option()
@pass_output
def add_repository_key(output: Output, repository: str, key_file: Path, label: str) -> None:
    """Add a key to a repository. If KEY_FILE does not exist, it is created with a new random key.

    $ quiesce repository keys add s3://backups/shop auditor.key --label auditor
    """
    repository_id, objects = _open_for_key_change(repository)
    key = _choose_or_create_key(objects, repository_id, key_file, label)
    slot = repository_keys.add_key(objects.inner, repository_id, objects.keyring.master_keys, key, label, clock_ms())
    output.print_result({"id": parse_key_id(slot), "label": label}, f"Key {parse_key_id(slot)} ({label}) added.")


@keys_group.command("remove")
@_repository_argument
@click.argument("key_id")
@add_yes_option
@key_file_option()
@pass_output
def remove_repository_key(output: Output, repository: str, key_id: str) -> None:
    """Remove a key from a repository.

    $ quiesce repository keys remove s3://backups/shop 3fa9c1d0

    The key's owner may have saved the master key, so also run `keys rotate`. If the key has leaked, that is not
    enough: see docs/runbooks/key-leaked.md
    """
    _, objects = _open_for_key_change(repository)
    slot = f"{KEYS}/{key_id}.json"
    if slot not in {info.name for info in objects.inner.list_objects(KEYS)}:
        command = shlex.join(["quiesce", "repository", "keys", "list", repository])
        raise InvalidRequest(detail=f"there is no key `{key_id}`; see `{command}`")
    if slot == objects.keyring.slot:
        raise InvalidRequest(
            detail=f"cannot remove key {key_id}, because this command is using it. Specify another key with --key-file"
        )
    output.confirm_change(lambda: f"This removes key {key_id} of repository {repository}.")
    repository_keys.remove_key(objects.inner, slot)
    output.print_result({"id": key_id, "removed": True}, f"Key {key_id} removed.")


@keys_group.command("rotate")
@_repository_argument
@click.argument("recovery_key_file", type=click.Path(path_type=Path))
@add_yes_option
@key_file_option()
@pass_output
def rotate_master_key(output: Output, repository: str, recovery_key_file: Path) -> None:
    """Encrypt future snapshots with a new master key.

    $ quiesce repository keys rotate s3://backups/shop recovery-kit.toml

    Only two keys remain valid: the recovery key, and the cluster's key, which this command reads from --key-file or
    QUIESCE_KEY_FILE. To replace the cluster's key, first add a new key with `keys add` and install it on all
    daemons. Then run this command with the new key.

    Rotation is not enough after a leak, because the old master key can still read existing data and forge snapshots.
    Move to a new repository instead: see docs/runbooks/key-leaked.md

    RECOVERY_KEY_FILE is the recovery kit, or a file that contains the recovery key. If the file does not exist, it is
    created with a new recovery key, and the old recovery key is removed.
    """
    repository_id, objects = _open_for_key_change(repository)
    # Master keys encrypt the data. The repository stores them in one "key slot" per user key, encrypted with that key.
    # `objects.keyring.user_key` is the user key that opened the repository, and is taken to be the cluster's key.
    recovery_key = _choose_or_create_key(objects, repository_id, recovery_key_file, RECOVERY_LABEL)
    if recovery_key == objects.keyring.user_key:
        raise InvalidRequest(
            detail=f"{recovery_key_file} contains the key that this command uses, but the recovery key must be a "
            f"different one. Set {KEY_FILE_VARIABLE} to the cluster's key file"
        )

    # The cluster's key must come last. Backups use the old master key until the cluster's key can unlock the new one,
    # so both keys can decrypt every snapshot even if this command is interrupted.
    keys = {RECOVERY_LABEL: recovery_key, CLUSTER_LABEL: objects.keyring.user_key}
    # For the prompt, find the slots that the rotation will remove: those that neither key opens.
    slots = repository_keys.read_key_slots(objects.inner)
    keyrings = (repository_keys.open_key_slots(objects.inner, repository_id, slots, [key]) for key in keys.values())
    kept_slots = {keyring.slot for keyring in keyrings if keyring}
    removed_slots = sorted(slots.keys() - kept_slots)
    removed_keys = ", ".join(f"{parse_key_id(name)} ({slots[name].label})" for name in removed_slots) or "none"
    output.confirm_change(lambda: f"This removes all other keys of repository {repository}: {removed_keys}.")
    repository_keys.rotate_keys(objects, repository_id, keys, clock_ms())

    cluster_key_file = os.environ[KEY_FILE_VARIABLE]
    # Suggest updating the kit if the user passed one, and otherwise creating a kit under the default file name.
    if read_key_file(recovery_key_file).kit is not None:
        write_command = format_write_command(str(recovery_key_file))
    else:
        write_command = format_write_command("", [repository], [recovery_key_file])
    lines = [
        f"Repository {repository} has a new master key.",
        f"Keys that stay valid: the cluster's key in {cluster_key_file}, the recovery key in {recovery_key_file}.",
        f"Keys that were removed: {removed_keys}.",
        "The old master key can still read existing data and forge snapshots.",
        "If a key has leaked, move to a new repository: see docs/runbooks/key-leaked.md",
        f"Now update the recovery kit: `{write_command}`",
    ]
    json_form = {
        "repository": repository,
        "rotated": True,
        "valid_keys": {CLUSTER_LABEL: cluster_key_file, RECOVERY_LABEL: str(recovery_key_file)},
        "removed_keys": list(map(parse_key_id, removed_slots)),
    }
    output.print_result(json_form, "\n".join(lines))


@keys_group.command("test")
@_repository_argument
@click.argument("key_file", type=click.Path(path_type=Path))
@pass_output
def verify_key_file(output: Output, repository: str, key_file: Path) -> None:
    """Check that a key or recovery kit can open a repository. Only read access is required.

    $ quiesce repository keys test s3://backups/shop recovery-kit.toml
    """
    contents = read_key_file(key_file)
    if contents.kit:
        # Try the recovery keys first (a kit lists them last), because restore drills already test the cluster's key.
        contents = KeyFile(contents.keys[::-1], contents.kit)
    repository_id, objects = _open_encrypted_repository(repository, contents)
    # A kit can open a repository read-only even if its key objects are missing. That must not count as a passed test.
    objects.refuse_if_read_only()
    lines = [f"The key in {key_file} opens {repository}."]
    if contents.kit and not has_current_master_keys(contents.kit, repository_id, objects.keyring):
        lines.append(
            "This kit is out of date, so it only works while `keys/` exists in the repository. "
            f"Update it: `{format_write_command(str(key_file))}`"
        )

    is_recorded = True
    try:
        repository_keys.record_key_test(objects.inner, objects.keyring.slot, clock_ms())
    except RepositoryUnusable, RepositoryFull:
        is_recorded = False
        lines.append("The time of this test is not recorded, because this command cannot write to the repository.")
    json_form = {"id": parse_key_id(objects.keyring.slot), "works": True, "recorded": is_recorded}
    output.print_result(json_form, "\n".join(lines))


def _open_for_key_change(repository: str) -> tuple[str, EncryptedStore]:
    """Like `_open_encrypted_repository`, but fail if the format file or the key objects are missing."""
    check_repository_user(repository)
    repository_id, objects = _open_encrypted_repository(repository)
    objects.refuse_if_read_only()
    return repository_id, objects


def _open_encrypted_repository(repository: str, key: str | KeyFile = "") -> tuple[str, EncryptedStore]:
    """Return the id and the storage of an encrypted repository."""
    opened = open_repository(repository, key=key)
    if opened.encrypted is None:
        raise RepositoryUnusable(repository=repository, detail="it is not encrypted, so it has no keys")
    return opened.id, opened.encrypted


def _read_or_create_key_file(path: Path) -> KeyFile:
    """Read a key file. If it does not exist, first create it with a random key, readable only by its owner."""
    if not os.path.lexists(path):
        write_user_file(path, f"{generate_key()}\n".encode(), secret=True)
    return read_key_file(path)


def _select_new_key(key_file: KeyFile, label: str) -> str:
    """Return the key to add to a repository: a key file's first key, or a kit's first key for this label.

    A key file can contain several keys, because the cluster's file may have one line per repository.
    """
    if key_file.kit is None:
        typed_key = key_file.keys[0]
        # A generated key is normalized to its most likely spelling. A passphrase is used as it is.
        spellings = list_spellings(typed_key)
        return spellings[0] if spellings else typed_key
    for repository in key_file.kit.repositories:
        key = repository.cluster_key if label == CLUSTER_LABEL else repository.recovery_key
        if key:
            return key
    raise InvalidRequest(detail=f"the recovery kit contains no {label} key")


def _choose_or_create_key(objects: EncryptedStore, repository_id: str, path: Path, label: str) -> str:
    """Choose the key from the key file or recovery kit at `path` that `keys add` or `keys rotate` should store.

    A key that already opens the repository is preferred. Otherwise the file's first key is returned as a new key.
    If the file does not exist, it is created with a random key.

    Raises:
        FileUnusable: the file contains a mistyped copy of an existing key, or is a kit whose key was removed.
    """
    key_file = _read_or_create_key_file(path)
    slots = repository_keys.read_key_slots(objects.inner)
    kit_repository = key_file.kit.find_repository(repository_id) if key_file.kit else None
    if kit_repository:
        # Ignore the kit's keys for other repositories.
        key_file = KeyFile.from_kit(RecoveryKit(repositories=(kit_repository,)))
    keys = key_file.keys if key_file.kit is None else (_select_new_key(key_file, label),)

    if keyring := repository_keys.open_key_slots(objects.inner, repository_id, slots, keys):
        return keyring.user_key
    if mistake := repository_keys.find_typing_error(repository_id, slots, keys):
        raise FileUnusable(file=path, detail=mistake)
    if key_file.kit:
        # Do not add the kit's key back: it may have been removed because it leaked.
        detail = f"its key does not open the repository. Update the kit: `{format_write_command(str(path))}`"
        raise FileUnusable(file=path, detail=detail)
    return _select_new_key(key_file, label)
