"""quiesce repository: creates, checks, repairs and copies repositories, and manages their keys and protection."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import click

from quiesce.cli.options import (
    NAMED_REPOSITORY,
    REPOSITORY,
    SIZE,
    TIMEOUT_S,
    ChangingCommand,
    ParsedValue,
    cluster_id_option,
    coordinator_option,
    yes_option,
)
from quiesce.cli.output import Output, pass_output
from quiesce.cli.texts import properties
from quiesce.client import BlockingSnapshots
from quiesce.errors import InvalidRequest, RepositoryUnusable, UnknownSnapshot, from_reason
from quiesce.facts import protection_facts
from quiesce.repository import keys as repository_keys
from quiesce.repository import open_repository
from quiesce.repository.checking import ObjectDamage, check_repository, repair_repository
from quiesce.repository.copying import copy_snapshot, open_copy_target
from quiesce.repository.encrypted import EncryptedStore
from quiesce.repository.protection import KEY_FILE_VARIABLE, Protection
from quiesce.repository.repository import MAX_LOCK_DAYS
from quiesce.repository.storage import KEYS
from quiesce.repository.summary import read_statistics
from quiesce.snapshot.history import select_cluster
from quiesce.text import amount, clock_ms, protection_text, size_text
from quiesce.throttle import Throttle

_CLUSTER, _RECOVERY = "cluster", "recovery"
_AFTER_REPAIR = (
    "If another repository has copies of these snapshots, name it with --from. Otherwise run `quiesce backup`: it "
    "stores the current pages again, and then this command can repair the snapshots that contain them. Delete the "
    "other damaged snapshots with `quiesce snapshots delete`."
)


def _share(text: str) -> float:
    digits = text.strip().removesuffix("%")
    if not digits.replace(".", "", 1).isdecimal() or not 0 <= float(digits) <= 100:
        raise ValueError(f"`{text}` is not a part such as 5%")
    return float(digits) / 100


SHARE = ParsedValue("share", _share)
_address = click.argument("repository", type=REPOSITORY, metavar="ADDRESS")


@click.group(name="repository")
def command() -> None:
    """Create, check, repair and copy repositories, and manage their keys. Only `accept` needs a cluster.

    $ quiesce repository init s3://backups/shop
    """


@command.command()
@_address
@click.option("--key-file", type=click.Path(path_type=Path), help="Encrypt the repository. The cluster gets this key.")
@click.option("--recovery-key-file", type=click.Path(path_type=Path), help="A second key, to be kept at another place.")
@click.option(
    "--lock-days",
    type=click.IntRange(1, MAX_LOCK_DAYS),
    metavar="DAYS",
    help="For this time, snapshots cannot be deleted from the bucket.",
)
@pass_output
def init(
    output: Output, repository: str, key_file: Path | None, recovery_key_file: Path | None, lock_days: int | None
) -> None:
    """Create a repository. A plain one is also created by the first backup.

    $ quiesce repository init s3://backups/shop

    With both key files, the repository is encrypted. A file that does not exist is created with a new random key. An
    existing file may contain any passphrase. If QUIESCE_KEY_FILE is set, a plain repository is refused.
    """
    if (key_file is None) is not (recovery_key_file is None):
        raise click.UsageError("An encrypted repository needs both --key-file and --recovery-key-file.")
    keys: dict[str, str] = {}
    lines = [f"Repository {repository} created."]
    if key_file is not None and recovery_key_file is not None:
        keys = {_CLUSTER: _key(key_file), _RECOVERY: _key(recovery_key_file)}
        if len({*keys.values()}) == 1:
            raise InvalidRequest(detail="both files contain the same key")
        lines = [
            f"Encrypted repository {repository} created.",
            f"Copy {key_file} to all nodes and coordinators, and set {KEY_FILE_VARIABLE} to its path.",
            f"Move {recovery_key_file} to a safe place outside of the cluster. Without a key, the snapshots are lost.",
        ]
    repository_keys.create_repository(repository, keys, clock_ms(), lock_days or 0)
    if lock_days:
        lines.append(f"A snapshot cannot be deleted from the bucket for {amount(lock_days, 'days')} after its backup.")
    facts = {"repository": repository, "encrypted": bool(keys), "lock_days": lock_days or 0}
    output.result(facts, "\n".join(lines))


@command.command()
@_address
@click.option("--read-data", type=SHARE, metavar="PERCENT", default="0%", help="Also read this part of all data.")
@pass_output
def check(output: Output, repository: str, read_data: float) -> None:
    """Check that no object is missing, and show the size.

    $ quiesce repository check s3://backups/shop --read-data 5%

    Each run reads the data after that of the run before. So 20 runs with 5% read everything once.
    """
    opened = open_repository(repository)
    with output.progress("Check", unit="bytes") as bar:
        found = check_repository(opened, read_data, clock_ms(), bar.update)
    facts = {
        "snapshots": found.snapshots,
        "packs": found.packs,
        "bytes_stored": found.stored_bytes,
        "bytes_unused": found.unused_bytes,
        "bytes_raw": found.raw_bytes,
        "bytes_read": found.read_bytes,
        "damages": [{"error": one.error.message(), "snapshots": one.snapshots} for one in found.damages],
        **protection_facts(opened.protection.to_message()),
    }
    lines = {
        "Snapshots": f"{found.snapshots:,}, {size_text(found.raw_bytes)} of records",
        "Stored": f"{size_text(found.stored_bytes)} in {amount(found.packs, 'packs')}",
        "Unused": f"{size_text(found.unused_bytes)}; `quiesce snapshots collect` removes it after a grace period",
        "Read": size_text(found.read_bytes),
        "Damaged": _objects(len(found.damages)),
        "Protection": protection_text(opened.protection.encrypted, opened.protection.lock_days),
    }
    output.result(facts, properties(lines))
    _report(output, found.damages, f"Next step: `quiesce repository repair {repository}`")


@command.command()
@_address
@pass_output
def stats(output: Output, repository: str) -> None:
    """Show what the repository stores, and what it saves.

    $ quiesce repository stats s3://backups/shop

    It saves space because snapshots share data, and by compression.
    """
    opened = open_repository(repository)
    with output.progress("Read", unit="snapshots") as bar:
        found = read_statistics(opened, bar.update)
    facts = {
        "snapshots": found.snapshots,
        "objects": found.objects,
        "bytes_stored": found.stored_bytes,
        "bytes_raw": found.raw_bytes,
        "bytes_unique": found.unique_bytes,
        "bytes_compressed": found.compressed_bytes,
        "bytes_unused": found.unused_bytes,
        **protection_facts(opened.protection.to_message()),
    }
    lines = {
        "Snapshots": f"{found.snapshots:,}, {size_text(found.raw_bytes)} of records",
        "Deduplication": f"{_saved(found.unique_bytes, found.raw_bytes)}, {size_text(found.unique_bytes)} left",
        "Compression": f"{_saved(found.compressed_bytes, found.unique_bytes)}, "
        f"{size_text(found.compressed_bytes)} left",
        "Stored": f"{size_text(found.stored_bytes)} in {amount(found.objects, 'objects')}",
        "Unused": size_text(found.unused_bytes),
        "Protection": protection_text(opened.protection.encrypted, opened.protection.lock_days),
    }
    output.result(facts, properties(lines))


def _saved(after: int, before: int) -> str:
    return f"saves {1 - after / before if before else 0:.1%}"


def _objects(count: int) -> str:
    return amount(count, "objects") if count else "nothing"


def _report(output: Output, damages: list[ObjectDamage], next_step: str) -> None:
    """Show the damaged objects. Raises the first error if there are any."""
    for one in damages:
        output.message(f"Needed by {', '.join(one.snapshots) or 'unknown snapshots'}: {one.error.message()}")
    if damages:
        output.message(next_step)
        raise damages[0].error


@command.command()
@_address
@click.option("--from", "source", type=REPOSITORY, metavar="ADDRESS", help="A repository with copies of the snapshots.")
@click.option("--read-data", type=SHARE, metavar="PERCENT", default="0%", help="Also search this part of all data.")
@pass_output
def repair(output: Output, repository: str, source: str | None, read_data: float) -> None:
    """Replace damaged and missing objects. Nothing is deleted.

    $ quiesce repository repair s3://backups/shop --from /mnt/copy

    The damage is that which `quiesce repository check` finds. An object is replaced by a copy from the other
    repository, or by equal data from other snapshots of the same repository.
    """
    opened, other = open_repository(repository), open_repository(source) if source else None
    with output.progress("Check", unit="bytes") as bar:
        found = repair_repository(opened, other, read_data, clock_ms(), bar.update)
    snapshots = sorted({snapshot for one in found.left for snapshot in one.snapshots})
    facts = {
        "repaired": sorted(map(opened.objects.stored_name, found.repaired)),
        "damages": [{"error": one.error.message(), "snapshots": one.snapshots} for one in found.left],
        "damaged_snapshots": snapshots,
    }
    lines = {
        "Repaired": _objects(len(found.repaired)),
        "Still damaged": _objects(len(found.left)),
    }
    output.result(facts, properties(lines))
    _report(output, found.left, _AFTER_REPAIR)


@command.command()
@_address
@click.argument("target", type=REPOSITORY)
@click.option("--snapshot", "snapshot_id", default="", metavar="ID", help="Copy only this snapshot, or `latest`.")
@click.option("--rate-limit", type=SIZE, default="0", help="Maximum bytes transferred per second, for example 5M.")
@click.option("--allow-unlocked", is_flag=True, help="Allow a target with shorter locks than the source, or with none.")
@cluster_id_option
@pass_output
def copy(
    output: Output,
    repository: str,
    target: str,
    snapshot_id: str,
    cluster_id: str,
    rate_limit: int,
    allow_unlocked: bool,
) -> None:
    """Copy snapshots to another repository.

    $ quiesce repository copy /mnt/backups s3://backups/shop

    Only missing objects are transferred. If the repositories have different keys, QUIESCE_KEY_FILE names a file with
    one key in each line. A missing target is created with the locks of the source. If the source is encrypted, create
    the target with `quiesce repository init` first.
    """
    source = open_repository(repository)
    lock_days = 0 if allow_unlocked else source.protection.lock_days
    destination = open_copy_target(target, lock_days, create=True, remedy="add --allow-unlocked")
    if snapshot_id:
        manifests = [source.find(snapshot_id, cluster_id)]
    elif not (manifests := select_cluster(source.list_snapshots(), cluster_id)) and cluster_id:
        raise UnknownSnapshot(snapshot_id=f"of cluster {cluster_id}", repository=source.location)
    copied, limit = list[str](), Throttle(rate_limit)
    for manifest in manifests:
        with output.progress(f"Copy {manifest.snapshot_id}", unit="objects") as bar:
            if copy_snapshot(source, destination, manifest, bar.update, limit):
                copied.append(manifest.snapshot_id)
    text = f"{amount(len(copied), 'snapshots')} copied to {target}."
    if there := len(manifests) - len(copied):
        text += f" Already there: {amount(there, 'snapshots')}."
    protection = destination.protection
    text += f"\nProtection of the copy: {protection_text(protection.encrypted, protection.lock_days)}."
    output.result({"copied": copied, "snapshots": len(manifests), **protection_facts(protection.to_message())}, text)


@command.command(cls=ChangingCommand)
@click.argument("repository", type=NAMED_REPOSITORY, metavar="NAME|ADDRESS")
@yes_option
@coordinator_option
@pass_output
def accept(output: Output, repository: str, coordinator: str) -> None:
    """Accept a changed id, encryption or lock of a repository.

    $ quiesce repository accept default

    The cluster remembers each repository of its coordinators, and refuses another one at the same address. This command
    also lets policies copy snapshots to a repository with shorter locks. It needs the role `admin`.
    """
    with BlockingSnapshots(coordinator, timeout_s=TIMEOUT_S) as snapshots:
        status = snapshots.list_repositories(repository)[0]
        if not status.HasField("actual"):
            raise from_reason(status.error_reason, dict(status.error_fields))
        expected, actual = Protection.from_message(status.expected), Protection.from_message(status.actual)
        output.confirm(lambda: f"This accepts repository {status.address}, which is {actual}. It was {expected}.")
        snapshots.accept_repository(repository, status.actual)
    facts = {"repository": status.address, "id": actual.id, **protection_facts(status.actual)}
    output.result(facts, f"Repository {status.address} accepted: {actual}.")


@command.group()
def keys() -> None:
    """Manage the keys of an encrypted repository. No snapshot has to be written again.

    $ quiesce repository keys list s3://backups/shop
    """


@keys.command(name="list")
@_address
@pass_output
def list_keys(output: Output, repository: str) -> None:
    """List the keys, and when each was last tested. Successful restore drills test the key of the cluster.

    $ quiesce repository keys list s3://backups/shop
    """
    objects = _open(repository)[1].inner
    found: list[dict[str, Any]] = [
        {
            "id": _id(name),
            "label": slot.label,
            "passphrase": slot.passphrase,
            "created_ms": slot.created_ms,
            "tested_ms": repository_keys.tested_ms(objects, name),
        }
        for name, slot in repository_keys.read_slots(objects).items()
    ]
    rows = [(one["id"], output.ago(one["created_ms"]), output.ago(one["tested_ms"]), one["label"]) for one in found]
    output.table(("ID", "CREATED", "TESTED", "LABEL"), rows, {"keys": found})


@keys.command()
@_address
@click.argument("key_file", type=click.Path(path_type=Path))
@click.option("--label", required=True, help="Who uses the key.")
@pass_output
def add(output: Output, repository: str, key_file: Path, label: str) -> None:
    """Add the key in a file. If the file does not exist, it is created with a new random key.

    $ quiesce repository keys add s3://backups/shop auditor.key --label auditor
    """
    repository_id, objects = _open(repository)
    slot = repository_keys.add_key(
        objects.inner, repository_id, objects.ring.master_keys, _key(key_file), label, clock_ms()
    )
    output.result({"id": _id(slot), "label": label}, f"Key {_id(slot)} ({label}) added.")


@keys.command()
@_address
@click.argument("key_id")
@yes_option
@pass_output
def remove(output: Output, repository: str, key_id: str) -> None:
    """Remove a key. To protect new snapshots from its owner, run `keys rotate` as well.

    $ quiesce repository keys remove s3://backups/shop 3fa9c1d0
    """
    objects = _open(repository)[1]
    slot = f"{KEYS}/{key_id}.json"
    if slot not in {info.name for info in objects.inner.list_objects(KEYS)}:
        raise InvalidRequest(detail=f"there is no key `{key_id}`; see `quiesce repository keys list`")
    if slot == objects.ring.slot:
        raise InvalidRequest(detail="this command uses the key itself; use another one to remove it")
    output.confirm(lambda: f"This removes key {key_id} of repository {repository}.")
    repository_keys.remove_key(objects.inner, slot)
    output.result({"id": key_id, "removed": True}, f"Key {key_id} removed.")


@keys.command()
@_address
@click.argument("recovery_key_file", type=click.Path(path_type=Path))
@yes_option
@pass_output
def rotate(output: Output, repository: str, recovery_key_file: Path) -> None:
    """Encrypt new snapshots with a new master key. Only the key of this command and the recovery key stay valid.

    $ quiesce repository keys rotate s3://backups/shop recovery.key
    """
    repository_id, objects = _open(repository)
    # The key of the cluster comes last. Until it opens the new master key, new snapshots use the old one, so both keys
    # open them even if this command is interrupted.
    known = {_key(recovery_key_file): _RECOVERY, objects.ring.user_key: _CLUSTER}
    if len(known) == 1:
        raise InvalidRequest(detail=f"{recovery_key_file} contains the key that this command uses")
    output.confirm(lambda: f"This removes all other keys of repository {repository}.")
    repository_keys.rotate_keys(objects, repository_id, {label: key for key, label in known.items()}, clock_ms())
    output.result({"repository": repository, "rotated": True}, f"Repository {repository} has a new master key.")


@keys.command()
@_address
@click.argument("key_file", type=click.Path(path_type=Path, exists=True))
@pass_output
def test(output: Output, repository: str, key_file: Path) -> None:
    """Check that the key in a file opens the repository.

    $ quiesce repository keys test s3://backups/shop recovery.key
    """
    objects = _open(repository, _key(key_file))[1]
    repository_keys.record_test(objects.inner, objects.ring.slot, clock_ms())
    output.result({"id": _id(objects.ring.slot), "works": True}, f"The key in {key_file} opens {repository}.")


def _open(repository: str, key: str = "") -> tuple[str, EncryptedStore]:
    """Return the id and the storage of an encrypted repository."""
    opened = open_repository(repository, key=key)
    if opened.encrypted is None:
        raise RepositoryUnusable(repository=repository, detail="it is not encrypted, so it has no keys")
    return opened.id, opened.encrypted


def _id(slot: str) -> str:
    return slot.removeprefix(f"{KEYS}/").removesuffix(".json")


def _key(path: Path) -> str:
    """Return the first key in a file. If there is no file, create it with a new key, readable for its owner only."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        # The cluster's file may have one line for each repository.
        key = path.read_text().strip().partition("\n")[0].strip()
        if not key:
            raise InvalidRequest(detail=f"the key file {path} is empty") from None
        return key
    with os.fdopen(descriptor, "w") as file:
        key = repository_keys.generate_key()
        file.write(f"{key}\n")
        file.flush()
        os.fsync(file.fileno())
    return key
