"""Writes recovery kits, and repairs repositories with them. Format: docs/formats/recovery-kit.md.

A kit has two ways into an encrypted repository. Its recovery key opens a slot in `keys/`, which also has the master
keys of later rotations. Its own copy of the master keys works without `keys/`, for the snapshots up to the next
rotation.

Each repository gets a receipt of the kit. It contains no secret, and lets the coordinator tell whether the kit is
current.
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec

from quiesce.errors import DamagedObject, FileUnusable, QuiesceError, RepositoryUnusable, UnsupportedAddress
from quiesce.v1.snapshots_pb2 import KitReceipts
from quiesce_core.base.durable_files import write_user_file
from quiesce_core.base.paths import Bucket, parse_repository_address
from quiesce_core.repository.keys.encrypted import EncryptedStore, Keyring
from quiesce_core.repository.keys.key_files import KeyFile, read_kit
from quiesce_core.repository.keys.keys import (
    CLUSTER_LABEL,
    RECOVERY_LABEL,
    add_key,
    decode_master_keys,
    generate_key,
    identify_repository,
    open_key_slots,
    read_key_slots,
    unlock_keyring,
)
from quiesce_core.repository.keys.kit_file import (
    KitAuthority,
    KitRepository,
    RecoveryKit,
    format_kit,
    format_master_key,
    is_same_location,
)
from quiesce_core.repository.markers import MarkerStore
from quiesce_core.repository.repository import Repository, open_repository
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.format_file import (
    check_lockable,
    encode_format_file,
    open_store,
    parse_format_file,
)
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.repository.storage.storage import ObjectStore
from quiesce_core.server.certificates import compute_fingerprints, export_authority, import_authority
from quiesce_core.server.signed_tokens import compute_authority_fingerprints
from quiesce_core.snapshot.containers import compute_digest
from quiesce_core.snapshot.manifest import Manifest

DEFAULT_KIT_FILE = "recovery-kit.toml"
# Each cluster that uses a repository has one receipt there. The coordinator reads no more than these.
MAX_RECEIPTS = 32


class KitReceipt(msgspec.Struct, frozen=True, kw_only=True):
    """What a kit contains about one repository, without the secrets.

    `slots` are those that the kit's keys open. `authorities` are the fingerprints of its certificate authorities.
    """

    file: Annotated[str, msgspec.Meta(max_length=4_096)]
    written_ms: Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
    address: str
    master_key_id: str
    slots: list[str]
    authorities: list[str]


class KitWriteReport(NamedTuple):
    """Where the replaced kit was kept, if it was; and why a repository has no receipt, by the repository's name."""

    previous_file: Path | None
    receipt_errors: dict[str, QuiesceError]


def format_write_command(file: str, repositories: Iterable[str] = (), key_files: Iterable[Path] = ()) -> str:
    """Return the command that writes a kit. Without `file`, it has the usual name."""
    arguments = ["quiesce", "repository", "kit", "write", file or DEFAULT_KIT_FILE]
    arguments += [argument for repository in repositories for argument in ("--repository", repository)]
    arguments += [argument for key_file in key_files for argument in ("--key-file", str(key_file))]
    return shlex.join(arguments)


def read_authority(directory: Path) -> KitAuthority:
    """Return the certificate authority in a directory of `quiesce certs`. Raises FileUnusable."""
    certificates, key = export_authority(directory)
    return KitAuthority(directory=str(directory.absolute()), certificates=certificates.decode(), key=key.decode())


def write_authority(authority: KitAuthority, directory: Path) -> None:
    """Write `ca.crt` and `ca.key`. Raises FileUnusable, also if the directory has another authority."""
    import_authority(directory, authority.certificates.encode(), authority.key.encode())


def describe_repository(name: str, address: str, keys: Sequence[str], now_ms: int) -> KitRepository:
    """Return what a kit needs of a repository. If none of `keys` is its recovery key, it gets a new one.

    Raises:
        RepositoryUnusable: as in `open_repository`.
    """
    location = parse_repository_address(address)
    if isinstance(location, Bucket) and location.bucket_time:
        raise RepositoryUnusable(repository=location, detail="a recovery kit needs an address without `bucket-time`")
    repository = open_repository(address, key=KeyFile(tuple(keys), problem="" if keys else "no key was given"))
    objects = open_store(location)
    # In a directory, `repository.protection` omits the locks that the format file names.
    protection, compression = parse_format_file(objects, objects.get(storage.FORMAT))
    description = KitRepository(name=name, address=str(location), compression=compression, **protection._asdict())
    if repository.encrypted is None:
        return description
    slots = read_key_slots(objects)
    keyrings = [keyring for key in keys if (keyring := open_key_slots(objects, protection.id, slots, [key]))]
    master_keys = max((keyring.master_keys for keyring in (repository.encrypted.keyring, *keyrings)), key=len)
    # Of two keys with one label, the newer one is about to replace the other. Personal keys stay out of the kit.
    keyrings.sort(key=lambda keyring: slots[keyring.slot].created_ms)
    keys_by_label = {
        slots[keyring.slot].label: keyring.user_key for keyring in keyrings if keyring.master_keys == master_keys
    }
    if RECOVERY_LABEL not in keys_by_label:
        keys_by_label[RECOVERY_LABEL] = generate_key()
        add_key(objects, protection.id, master_keys, keys_by_label[RECOVERY_LABEL], RECOVERY_LABEL, now_ms)
    return msgspec.structs.replace(
        description,
        cluster_key=keys_by_label.get(CLUSTER_LABEL, ""),
        recovery_key=keys_by_label[RECOVERY_LABEL],
        master_keys=tuple(format_master_key(master_key.id + master_key.key) for master_key in master_keys),
    )


def update_kit(kit: RecoveryKit, keys: Sequence[str], now_ms: int) -> tuple[RecoveryKit, dict[str, QuiesceError]]:
    """Read the keys of all repositories of a kit again. `keys` are tried in addition to those of the kit.

    Returns:
        The new kit, and the errors by the names of the repositories. A repository with an error stays as it was.
    """
    repositories = []
    errors = {}
    key_file = KeyFile((*KeyFile.from_kit(kit).keys, *keys), kit)
    for repository in kit.repositories:
        try:
            # This refuses another repository at the address, and one that has fewer master keys than the kit.
            opened_repository = open_repository(repository.address, key=key_file)
            if opened_repository.encrypted:
                opened_repository.encrypted.refuse_if_read_only()
                repositories.append(describe_repository(repository.name, repository.address, key_file.keys, now_ms))
                continue
        except QuiesceError as error:
            errors[repository.name] = error
        repositories.append(repository)
    return msgspec.structs.replace(kit, repositories=tuple(repositories)), errors


def write_kit(path: Path, kit: RecoveryKit, now_ms: int) -> KitWriteReport:
    """Write a kit atomically, readable for its owner only. Then leave a receipt in each of its repositories.

    If the file has a kit with master keys or an authority that the new one lacks, that kit is kept beside it.

    Raises:
        FileUnusable: the file exists and is no kit, or it cannot be written.
    """
    path = path.resolve()
    kit = msgspec.structs.replace(kit, written_ms=now_ms)
    previous_file = None
    if path.exists() and _list_irreplaceable_parts(old_kit := read_kit(path)) - _list_irreplaceable_parts(kit):
        previous_file = path.with_name(f"{path.stem}.{old_kit.written_ms}{path.suffix}")
        write_user_file(previous_file, format_kit(old_kit).encode(), secret=True, replace=True)
    write_user_file(path, format_kit(kit).encode(), secret=True, replace=True)
    if read_kit(path) != kit:
        raise FileUnusable(file=path, detail="it does not contain what was written")
    receipt_errors = {}
    for repository in kit.repositories:
        try:
            _write_receipt(kit, repository, repository.address, str(path))
        except QuiesceError as error:
            receipt_errors[repository.name] = error
    return KitWriteReport(previous_file, receipt_errors)


def _list_irreplaceable_parts(kit: RecoveryKit) -> set[str]:
    parts = {part for repository in kit.repositories for part in (repository.id, *repository.master_keys)}
    return parts | ({kit.authority.key} if kit.authority else set())


def has_current_master_keys(kit: RecoveryKit, repository_id: str, keyring: Keyring) -> bool:
    """Return whether a kit opens all snapshots of a repository without `keys/`."""
    repository = kit.find_repository(repository_id)
    return repository is not None and decode_master_keys(repository) == keyring.master_keys


def has_replaced_authority(kit: RecoveryKit, manifest: Manifest) -> bool:
    """Return whether a snapshot is newer than a kit, and its cluster trusted only other certificate authorities."""
    if kit.authority is None or not manifest.authority_fingerprints or manifest.log_position.time_ms <= kit.written_ms:
        return False
    try:
        kit_fingerprints = compute_authority_fingerprints(kit.authority.certificates.encode())
    except ValueError:
        return False  # `write_authority` reports the damage
    return set(kit_fingerprints).isdisjoint(manifest.authority_fingerprints)


def _write_receipt(kit: RecoveryKit, repository: KitRepository, address: str, file: str) -> None:
    """Replace the receipt of this cluster's kit in a repository."""
    opened_repository = open_repository(address, key=KeyFile.from_kit(kit))
    slots = []
    if opened_repository.encrypted:
        objects = opened_repository.encrypted.inner
        stored_slots = read_key_slots(objects)
        for key in filter(None, (repository.cluster_key, repository.recovery_key)):
            keyring = open_key_slots(objects, repository.id, stored_slots, [key])
            slots.append(keyring.slot if keyring else "")
    receipt = KitReceipt(
        file=file,
        written_ms=kit.written_ms,
        address=repository.address,
        master_key_id=decode_master_keys(repository)[-1].id.hex() if repository.encrypted else "",
        slots=slots,
        authorities=_list_authorities(kit.authority.certificates.encode()) if kit.authority else [],
    )
    # Several clusters may use one repository. The digest makes any name of a cluster a valid name of an object.
    _open_receipts(opened_repository).replace(compute_digest(kit.cluster_name.encode()).hex()[:16], receipt)


def _open_receipts(repository: Repository) -> MarkerStore[KitReceipt]:
    return MarkerStore(repository.objects, KitReceipt, storage.KITS)


def _list_authorities(certificates: bytes) -> list[str]:
    try:
        return compute_fingerprints(certificates)
    except ValueError:
        return []


def check_receipts(repository: Repository, address: str, trusted_certificates: bytes) -> KitReceipts:
    """Compare the receipts in a repository with its keys, its address and the content of `ca.crt` (empty: no TLS)."""
    receipts = _open_receipts(repository)
    statuses = KitReceipts()
    master_key_id = ""
    slots = set[str]()
    if repository.encrypted:
        master_key_id = repository.encrypted.keyring.master_keys[-1].id.hex()
        slots = set(read_key_slots(repository.encrypted.inner))
    for name, _ in receipts.list_names()[:MAX_RECEIPTS]:
        # A damaged receipt proves nothing, and the next kit replaces it.
        with contextlib.suppress(DamagedObject, UnsupportedAddress):
            if receipt := receipts.read(name):
                statuses.receipts.add(
                    file=receipt.file,
                    written_ms=receipt.written_ms,
                    has_keys=receipt.master_key_id == master_key_id and slots.issuperset(receipt.slots),
                    has_address=is_same_location(*map(parse_repository_address, (receipt.address, address))),
                    has_authority=receipt.authorities == _list_authorities(trusted_certificates),
                )
    return statuses


def restore_key_objects(kit: RecoveryKit, address: str, now_ms: int, *, name: str = "", file: str = "") -> list[str]:
    """Put the format file and the keys of a repository back if they are lost. Return the names of the new objects.

    Args:
        kit: its recovery kit. A repository that is not in the kit stays as it is.
        address: where its snapshots are now.
        now_ms: Unix milliseconds.
        name: if the address is empty, create the repository of the kit with this name there, without snapshots.
        file: the path of the kit, for its new receipt.

    Raises:
        RepositoryUnusable: the keys were rotated after the kit was written, or the objects cannot be written.
    """
    location = parse_repository_address(address)
    objects = open_store(location)
    protection = _read_format_file(objects)
    repository = kit.find_repository(protection.id) if protection else identify_repository(objects, location, kit)
    if repository is None and protection is None and name:
        repository = next((candidate for candidate in kit.repositories if candidate.name == name), None)
        objects.check_initializable()
        if repository and repository.lock_days and isinstance(location, Bucket):
            check_lockable(location)
    if repository is None or protection not in (None, repository.protection):
        return []
    restored_names = _restore_slots(objects, kit, repository, now_ms) if repository.encrypted else []
    # The format file comes last, as in `create_repository`.
    if protection is None:
        objects.replace(storage.FORMAT, encode_format_file(repository.format_file))
        restored_names.append(storage.FORMAT)
    if restored_names:
        _write_receipt(kit, repository, address, file)
    return restored_names


def _read_format_file(objects: ObjectStore) -> Protection | None:
    try:
        return parse_format_file(objects, objects.get(storage.FORMAT)).protection
    except (FileNotFoundError, DamagedObject):
        return None


def _restore_slots(objects: ObjectStore, kit: RecoveryKit, repository: KitRepository, now_ms: int) -> list[str]:
    """Add slots for the keys of a kit if none of them opens a current slot. Return their names."""
    keyring = unlock_keyring(objects, repository.id, KeyFile.from_kit(kit))
    if not keyring.read_only:
        return []
    if (newer_object := _find_newer_object(EncryptedStore(objects, keyring))) is not None:
        # A rotation may have removed these keys because they have leaked.
        detail = (
            f"{newer_object} has a master key that the recovery kit lacks, so the kit's keys are not put back. Use a "
            "newer kit. Without one, restore an older snapshot by its id, and back up to a new repository"
        )
        raise RepositoryUnusable(repository=objects.location, detail=detail)
    # The key of the cluster comes first. After an interruption, backups work, and the doctor asks for a new kit.
    keys = {CLUSTER_LABEL: repository.cluster_key, RECOVERY_LABEL: repository.recovery_key}
    return [
        add_key(objects, repository.id, keyring.master_keys, key, label, now_ms) for label, key in keys.items() if key
    ]


def _find_newer_object(objects: EncryptedStore) -> str | None:
    """Return a slot, a manifest or a receipt that was written after a rotation that the store's keyring lacks."""
    # A slot is as long as its master keys and the tag of AES-GCM.
    slot_bytes = len(msgspec.msgpack.encode(objects.keyring.master_keys)) + 16
    for name, slot in read_key_slots(objects.inner).items():
        if len(slot.master_keys) > slot_bytes:
            return name
    infos = (*objects.list_objects(storage.SNAPSHOTS), *objects.list_objects(storage.KITS))
    return next((info.name for info in infos if objects.has_unknown_master_key(info.name)), None)


def ensure_cluster_key(kit: RecoveryKit, address: str, now_ms: int) -> str:
    """Return a key for the daemons of a restored cluster; an empty text for a plain repository.

    It is the key in the kit. If that key has been removed since, the repository gets a new one.

    Raises:
        RepositoryUnusable: as in `open_repository`, or `restore_key_objects` must run first.
    """
    repository = open_repository(address, key=KeyFile.from_kit(kit))
    if repository.encrypted is None:
        return ""
    repository.encrypted.refuse_if_read_only()
    objects = repository.encrypted.inner
    keyring = repository.encrypted.keyring
    if any(keyring.user_key == candidate.cluster_key for candidate in kit.repositories):
        return keyring.user_key
    key = generate_key()
    add_key(objects, repository.id, keyring.master_keys, key, CLUSTER_LABEL, now_ms)
    return key
