"""Writes recovery kits, and repairs repositories with them. Format: docs/formats/recovery-kit.md.

A kit can open an encrypted repository in two ways. Its recovery key opens a slot in `keys/`, which also contains
the master keys of later rotations. Its own copy of the master keys works even if `keys/` is lost, but only for
snapshots taken before the next rotation.

Writing a kit also stores a receipt in each repository. The receipt contains no secrets, and lets the coordinator
detect that the kit is outdated.
"""

import contextlib
import shlex
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec

from quiesce.errors import DamagedObject, FileUnusable, QuiesceError, RepositoryUnusable, UnsupportedAddress
from quiesce.v1.snapshots_pb2 import KitReceipts
from quiesce_core.base.durable_files import write_user_file
from quiesce_core.base.paths import Bucket, parse_repository_address, supports_versions
from quiesce_core.repository.keys.encrypted import EncryptedStore, Keyring, MasterKey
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
from quiesce_core.server.certificate_chains import compute_authority_fingerprints
from quiesce_core.server.certificates import compute_fingerprints, export_authority, import_authority
from quiesce_core.snapshot.containers import compute_digest
from quiesce_core.snapshot.manifest import Manifest

DEFAULT_KIT_FILE = "recovery-kit.toml"
# The most receipts that the coordinator reads. A repository contains one for each cluster that uses it.
MAX_RECEIPTS = 32
_GCM_TAG_BYTES = 16


class KitReceipt(msgspec.Struct, frozen=True, kw_only=True):
    """A record, without secrets, of what a kit contains about one repository.

    `slots` are the key slots that the kit's keys open. `authorities` and `external_authorities` are the
    fingerprints of its certificate authorities. A receipt of version 0.6.0 has no `external_authorities`, and its
    `protection` is None.
    """

    file: Annotated[str, msgspec.Meta(max_length=4_096)]
    written_ms: Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
    address: str
    master_key_id: str
    slots: list[str]
    authorities: list[str]
    external_authorities: list[str] = []
    protection: Protection | None = None


class KitWriteReport(NamedTuple):
    """The path where the previous kit was preserved, if any, and the errors of failed receipts by repository name."""

    previous_file: Path | None
    receipt_errors: dict[str, QuiesceError]


class _KitKeys(NamedTuple):
    """The current master keys of a repository, and user keys that unlock all of them."""

    master_keys: tuple[MasterKey, ...]
    user_keys_by_label: dict[str, str]


def format_write_command(file: str, repositories: Iterable[str] = (), key_files: Iterable[Path] = ()) -> str:
    """Return the shell command that writes a kit. If `file` is empty, the default file name is used."""
    arguments = ["quiesce", "repository", "kit", "write", file or DEFAULT_KIT_FILE]
    arguments += [argument for repository in repositories for argument in ("--repository", repository)]
    arguments += [argument for key_file in key_files for argument in ("--key-file", str(key_file))]
    return shlex.join(arguments)


def read_authority(directory: Path) -> KitAuthority:
    """Read the certificate authority from a directory, without the key of an external one. Raises FileUnusable."""
    certificates, key = export_authority(directory)
    return KitAuthority(directory=str(directory.absolute()), certificates=certificates.decode(), key=key.decode())


def write_authority(authority: KitAuthority, directory: Path) -> None:
    """Write `ca.crt` and `ca.key`. Raises FileUnusable on failure, or if the directory contains another authority."""
    import_authority(directory, authority.certificates.encode(), authority.key.encode())


def prepare_kit_entry(name: str, address: str, keys: Sequence[str], now_ms: int) -> KitRepository:
    """Make sure that a repository has a recovery key, and return its entry for a recovery kit.

    `keys` are all the user keys that the caller has. Only the cluster key and the recovery key go into the entry,
    never personal keys. If the repository is encrypted and none of `keys` is its recovery key, this function writes
    to the repository to add a new one.

    Raises:
        RepositoryUnusable: as in `open_repository`.
    """
    location = parse_repository_address(address)
    if isinstance(location, Bucket) and location.bucket_time:
        raise RepositoryUnusable(repository=location, detail="a recovery kit needs an address without `bucket-time`")
    key_file = KeyFile(tuple(keys)) if keys else KeyFile(problem="no key was specified")
    repository = open_repository(address, key=key_file)

    # Read the format file directly, because `repository.protection` omits the lock period for a directory.
    objects = open_store(location)
    protection, compression = parse_format_file(objects, objects.get(storage.FORMAT))
    entry = KitRepository(name=name, address=str(location), compression=compression, **protection._asdict())
    if repository.encrypted is None:
        return entry

    kit_keys = _select_current_keys(objects, protection.id, repository.encrypted.keyring, keys)
    recovery_key = _ensure_recovery_key(objects, protection.id, kit_keys, now_ms)
    return msgspec.structs.replace(
        entry,
        cluster_key=kit_keys.user_keys_by_label.get(CLUSTER_LABEL, ""),
        recovery_key=recovery_key,
        master_keys=tuple(format_master_key(master_key.id + master_key.key) for master_key in kit_keys.master_keys),
    )


def _select_current_keys(objects: ObjectStore, repository_id: str, opened: Keyring, keys: Sequence[str]) -> _KitKeys:
    """Find out which of `keys` unlock the current master keys. `opened` is the keyring that opened the repository."""
    slots = read_key_slots(objects)
    keyrings = [keyring for key in keys if (keyring := open_key_slots(objects, repository_id, slots, [key]))]
    # Each rotation appends a master key, so the longest list is the current one.
    master_keys = max((keyring.master_keys for keyring in (opened, *keyrings)), key=len)

    current = [keyring for keyring in keyrings if keyring.master_keys == master_keys]
    # If two keys share a label, the newer key wins, because it is about to replace the older one.
    current.sort(key=lambda keyring: slots[keyring.slot].created_ms)
    return _KitKeys(master_keys, {slots[keyring.slot].label: keyring.user_key for keyring in current})


def _ensure_recovery_key(objects: ObjectStore, repository_id: str, keys: _KitKeys, now_ms: int) -> str:
    """Return the recovery key among `keys`. If there is none, generate one and add it to the repository."""
    if RECOVERY_LABEL in keys.user_keys_by_label:
        return keys.user_keys_by_label[RECOVERY_LABEL]
    recovery_key = generate_key()
    add_key(objects, repository_id, keys.master_keys, recovery_key, RECOVERY_LABEL, now_ms)
    return recovery_key


def update_kit(kit: RecoveryKit, keys: Sequence[str], now_ms: int) -> tuple[RecoveryKit, dict[str, QuiesceError]]:
    """Refresh a kit's entries for its encrypted repositories. `keys` are tried in addition to the kit's own keys.

    Returns:
        The updated kit, and any errors by repository name. After an error, the repository keeps its old entry.
    """
    repositories = []
    errors = {}
    key_file = KeyFile((*KeyFile.from_kit(kit).keys, *keys), kit)
    for repository in kit.repositories:
        entry = repository
        try:
            # These calls reject a different repository at the address, or one with fewer master keys than the kit.
            opened_repository = open_repository(repository.address, key=key_file)
            if opened_repository.encrypted:
                opened_repository.encrypted.refuse_if_read_only()
                entry = prepare_kit_entry(repository.name, repository.address, key_file.keys, now_ms)
        except QuiesceError as error:
            errors[repository.name] = error
        repositories.append(entry)
    return msgspec.structs.replace(kit, repositories=tuple(repositories)), errors


def write_kit(path: Path, kit: RecoveryKit, now_ms: int) -> KitWriteReport:
    """Atomically write a kit that only its owner can read, then store a receipt in each of its repositories.

    A receipt records which keys and address the kit covers, so that an outdated kit can be detected later. The kit
    works without it, so a failure to store one is returned in the report instead of raised.

    If overwriting an existing kit would lose a repository, a master key or a certificate authority, the old kit is
    first saved next to the new one.

    Raises:
        FileUnusable: the file exists but is not a kit, or it cannot be written.
    """
    path = path.resolve()
    kit = msgspec.structs.replace(kit, written_ms=now_ms)
    previous_file = None
    if path.exists():
        old_kit = read_kit(path)
        lost_parts = _list_irreplaceable_parts(old_kit) - _list_irreplaceable_parts(kit)
        if lost_parts:
            previous_file = path.with_name(f"{path.stem}.{old_kit.written_ms}{path.suffix}")
            write_user_file(previous_file, format_kit(old_kit).encode(), secret=True, replace=True)

    write_user_file(path, format_kit(kit).encode(), secret=True, replace=True)
    if read_kit(path) != kit:
        raise FileUnusable(file=path, detail="its contents differ from the kit that was just written")

    receipt_errors = {}
    for repository in kit.repositories:
        try:
            _write_receipt(kit, repository, repository.address, str(path))
        except QuiesceError as error:
            receipt_errors[repository.name] = error
    return KitWriteReport(previous_file, receipt_errors)


def _list_irreplaceable_parts(kit: RecoveryKit) -> set[str]:
    parts = {part for repository in kit.repositories for part in (repository.id, *repository.master_keys)}
    if kit.authority and kit.authority.key:
        parts.add(kit.authority.key)
    return parts


def has_current_master_keys(kit: RecoveryKit, repository_id: str, keyring: Keyring) -> bool:
    """Return whether a kit could decrypt all snapshots of a repository even if `keys/` were lost."""
    repository = kit.find_repository(repository_id)
    return repository is not None and decode_master_keys(repository) == keyring.master_keys


def has_replaced_authority(kit: RecoveryKit, manifest: Manifest) -> bool:
    """Return whether a snapshot taken after the kit was written shows that the kit's authority is no longer trusted."""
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
    fingerprints = compute_fingerprints(kit.authority.certificates.encode() if kit.authority else b"")
    receipt = KitReceipt(
        file=file,
        written_ms=kit.written_ms,
        address=repository.address,
        master_key_id=decode_master_keys(repository)[-1].id.hex() if repository.encrypted else "",
        slots=slots,
        authorities=fingerprints.own,
        external_authorities=fingerprints.external,
        protection=repository.protection,
    )
    # Clusters may share a repository, so each has its own receipt. Hashing turns any cluster name into a valid name.
    subject = compute_digest(kit.cluster_name.encode()).hex()[:16]
    _open_receipts(opened_repository).replace(subject, receipt)


def _open_receipts(repository: Repository) -> MarkerStore[KitReceipt]:
    return MarkerStore(repository.objects, KitReceipt, storage.KITS)


def _has_trusted_authorities(receipt: KitReceipt, trusted_certificates: bytes) -> bool:
    trusted = compute_fingerprints(trusted_certificates)
    # A kit need not contain external authorities, because their owner keeps them. If it does, they must be current.
    return receipt.authorities == trusted.own and receipt.external_authorities in ([], trusted.external)


def check_receipts(repository: Repository, address: str, trusted_certificates: bytes) -> KitReceipts:
    """Report for each kit receipt whether the kit still has the current keys, address, protection and authority.

    A receipt is a record, stored in the repository when a recovery kit is written, of what that kit covers.
    `trusted_certificates` is the content of `ca.crt`, or empty if the cluster does not use TLS.
    """
    receipts = _open_receipts(repository)
    statuses = KitReceipts()
    master_key_id = ""
    slots = set[str]()
    if repository.encrypted:
        master_key_id = repository.encrypted.keyring.master_keys[-1].id.hex()
        slots = set(read_key_slots(repository.encrypted.inner))

    location = parse_repository_address(address)
    protection: Protection | None = repository.protection
    if not supports_versions(location):
        # A kit compares the lock period in the format file even where the storage cannot lock.
        protection = _read_format_file(repository.encrypted.inner if repository.encrypted else repository.objects)

    for name, _ in receipts.list_names()[:MAX_RECEIPTS]:
        # A damaged receipt proves nothing, and the next kit replaces it.
        with contextlib.suppress(DamagedObject, UnsupportedAddress):
            if receipt := receipts.read(name):
                statuses.receipts.add(
                    file=receipt.file,
                    written_ms=receipt.written_ms,
                    has_keys=receipt.master_key_id == master_key_id and slots.issuperset(receipt.slots),
                    has_address=is_same_location(parse_repository_address(receipt.address), location),
                    has_authority=_has_trusted_authorities(receipt, trusted_certificates),
                    has_protection=receipt.protection == protection if receipt.protection else None,
                )
    return statuses


def restore_key_objects(kit: RecoveryKit, address: str, now_ms: int, *, name: str = "", file: str = "") -> list[str]:
    """Recreate a repository's lost format file and key slots from its kit. Return the names of the new objects.

    A repository cannot be opened normally without them. The format file stores its id and settings, and each key
    slot stores its master keys, encrypted with one user key. The kit contains enough to rebuild both.

    Args:
        kit: the recovery kit. A repository that does not match an entry in the kit is left unchanged.
        address: the repository's current address, which may differ from the one in the kit.
        now_ms: the creation time of the new slots, in Unix milliseconds.
        name: if nothing is stored at the address, create the kit's repository of this name there, without snapshots.
        file: the path of the kit. It goes into the receipt, the repository's record of which kit covers its keys.

    Raises:
        RepositoryUnusable: the keys were rotated after the kit was written, or the objects cannot be written.
    """
    location = parse_repository_address(address)
    objects = open_store(location)
    stored_protection = _read_format_file(objects)
    is_format_file_lost = stored_protection is None
    if stored_protection is not None:
        kit_entry = kit.find_repository(stored_protection.id)
        if kit_entry and kit_entry.protection != stored_protection:
            return []  # the id matches, but the encryption or the lock period differs from the kit
    else:
        # The id was lost with the format file, so recognize the repository by its contents.
        kit_entry = identify_repository(objects, location, kit)
        if kit_entry is None and name:
            # Nothing was recognized, so check that the named repository can be created here from scratch.
            kit_entry = next((candidate for candidate in kit.repositories if candidate.name == name), None)
            objects.check_initializable()
            if kit_entry and kit_entry.lock_days and isinstance(location, Bucket):
                check_lockable(location)
    if kit_entry is None:
        return []

    restored_names = _restore_slots(objects, kit, kit_entry, now_ms) if kit_entry.encrypted else []
    # Write the format file last, so that the repository is not used before its keys are stored.
    if is_format_file_lost:
        objects.replace(storage.FORMAT, encode_format_file(kit_entry.format_file))
        restored_names.append(storage.FORMAT)
    if restored_names:
        _write_receipt(kit, kit_entry, address, file)
    return restored_names


def _read_format_file(objects: ObjectStore) -> Protection | None:
    try:
        return parse_format_file(objects, objects.get(storage.FORMAT)).protection
    except FileNotFoundError, DamagedObject:
        return None


def _restore_slots(objects: ObjectStore, kit: RecoveryKit, repository: KitRepository, now_ms: int) -> list[str]:
    """Add slots for the keys of a kit if none of them opens a current slot. Return their names."""
    keyring = unlock_keyring(objects, repository.id, KeyFile.from_kit(kit))
    if not keyring.read_only:
        return []
    if (newer_object := _find_newer_object(EncryptedStore(objects, keyring))) is not None:
        # The kit's keys may have been rotated out because they leaked.
        detail = (
            f"{newer_object} uses a master key that is not in the recovery kit, so the kit's keys were not restored. "
            "Use a newer kit. If you have none, restore an older snapshot by its id, and back up to a new repository"
        )
        raise RepositoryUnusable(repository=objects.location, detail=detail)
    # Add the cluster key first. If we are interrupted after that, backups work and `doctor` asks for a new kit.
    keys = {CLUSTER_LABEL: repository.cluster_key, RECOVERY_LABEL: repository.recovery_key}
    return [
        add_key(objects, repository.id, keyring.master_keys, key, label, now_ms) for label, key in keys.items() if key
    ]


def _find_newer_object(objects: EncryptedStore) -> str | None:
    """Return the name of a slot, manifest or receipt that uses a master key missing from the keyring, or None."""
    # The slots cannot be decrypted, but their length reveals whether they contain more master keys.
    slot_bytes = len(msgspec.msgpack.encode(objects.keyring.master_keys)) + _GCM_TAG_BYTES
    for name, slot in read_key_slots(objects.inner).items():
        if len(slot.master_keys) > slot_bytes:
            return name
    infos = (*objects.list_objects(storage.SNAPSHOTS), *objects.list_objects(storage.KITS))
    return next((info.name for info in infos if objects.has_unknown_master_key(info.name)), None)


def ensure_cluster_key(kit: RecoveryKit, address: str, now_ms: int) -> str:
    """Return the key for the daemons of a restored cluster, or an empty string if the repository is unencrypted.

    This is normally the kit's cluster key. If that key has since been removed, a new one is added to the repository.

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
