"""Key management for encrypted repositories. Format: docs/formats/repository.md, "Encryption".

Objects are encrypted with random master keys. Each user key (a generated key or a passphrase) opens one key slot:
an object under `keys/` that contains an encrypted copy of the master keys. User keys can therefore be added and
removed without rewriting any snapshot. A rotation appends a new master key and replaces all slots.
"""

import base64
import os
import secrets
import shlex
import uuid
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import msgspec
from blake3 import blake3
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

from quiesce.errors import DamagedObject, InvalidRequest, RepositoryKeyRequired, RepositoryUnusable
from quiesce_core.base.paths import Bucket, parse_repository_address
from quiesce_core.repository.keys.encrypted import ID_BYTES, EncryptedStore, Keyring, MasterKey
from quiesce_core.repository.keys.key_files import (
    KeyFile,
    format_key,
    is_passphrase,
    iter_corrections,
    list_passphrase_variants,
    list_spellings,
)
from quiesce_core.repository.keys.kit_file import KitRepository, RecoveryKit, parse_master_key
from quiesce_core.repository.storage.format_file import (
    FormatFile,
    check_lockable,
    create_format_file,
    open_store,
    parse_format_file,
)
from quiesce_core.repository.storage.protection import (
    KEY_FILE_VARIABLE,
    PLAIN_VARIABLE,
    Protection,
    format_init_command,
    format_repair_command,
    needs_encryption,
)
from quiesce_core.repository.storage.storage import FORMAT, KEYS, TABLES, ObjectStore
from quiesce_core.snapshot.containers import (
    DEFAULT_COMPRESSION,
    Compression,
    MalformedObject,
    seal_json,
    unseal_json_as,
)

# The label of the key that nodes and coordinators use.
CLUSTER_LABEL = "cluster"
# The label of the key that is kept outside the cluster.
RECOVERY_LABEL = "recovery"
_FORMAT = 1
_MASTER_KEY_BYTES = 32
_MIN_PASSPHRASE = 12
# A constant nonce is safe, because each slot key is derived with a random salt and encrypts only one message.
_SLOT_NONCE = bytes(12)
# Argon2id parameters: the second recommended option of RFC 9106, section 4. One derivation takes about 0.7 s.
_ITERATIONS = 3
_LANES = 4
PASSPHRASE_MEMORY_KIB = 64 << 10
# Decrypted slots by (location, slot name, user key digest). Without this cache, a passphrase costs 0.7 s per use.
_UNLOCKED_SLOTS: dict[tuple[str, str, bytes], tuple[MasterKey, ...]] = {}


class KeySlot(msgspec.Struct, frozen=True, kw_only=True):
    """An object under `keys/`. `master_keys` is encrypted with a key derived from the user key and `salt`."""

    label: str
    created_ms: int
    passphrase: bool
    salt: bytes
    master_keys: bytes
    format: int = _FORMAT


def create_repository(
    address: str,
    keys: Mapping[str, str],
    now_ms: int,
    lock_days: int = 0,
    compression: Compression = DEFAULT_COMPRESSION,
) -> None:
    """Create an empty repository by writing its key slots and its format file.

    Args:
        address: a directory path or a bucket URL.
        keys: the user keys by label. Any one of them opens the repository. If empty, it is not encrypted.
        now_ms: the creation time of the keys, in Unix milliseconds.
        lock_days: for how many days object lock protects a new snapshot from deletion.
        compression: how backups compress full segments.

    Raises:
        UnsupportedAddress, RepositoryFull: as in `open_repository`.
        RepositoryUnusable: also if a repository already exists, or if the storage does not support object lock.
        InvalidRequest: a passphrase is too short, or `keys` is empty although a key is configured.
    """
    location = parse_repository_address(address)
    master_keys = (generate_master_key(),)
    protection = Protection(uuid.uuid4().hex, encrypted=bool(keys), lock_days=lock_days)
    if not keys and needs_encryption(location):
        raise InvalidRequest(
            detail=f"{KEY_FILE_VARIABLE} is set, so the repository must be encrypted. Run "
            f"`{format_init_command(location, protection)}`. To allow an unencrypted repository, "
            f"set {PLAIN_VARIABLE}={shlex.quote(str(location))}"
        )

    objects = open_store(location)
    exists_error = RepositoryUnusable(repository=objects.location, detail="a repository already exists at this address")
    try:
        objects.get(FORMAT)
    except FileNotFoundError:
        pass
    else:
        raise exists_error
    if lock_days:
        check_lockable(location)
    objects.check_initializable()

    # Write the format file last, so that the repository cannot be used before all its keys are stored.
    for label, key in keys.items():
        add_key(objects, protection.id, master_keys, key, label, now_ms)
    format_file = FormatFile(protection, compression)
    stored_format_file = parse_format_file(objects, create_format_file(objects, format_file))
    if stored_format_file != format_file:
        raise exists_error  # another process created a repository here concurrently


def generate_key() -> str:
    """Return a new random 160-bit key, in a form that is easy to print and type, such as `QK-7RZK-…`."""
    return format_key(base64.b32encode(secrets.token_bytes(20)).decode())


def unlock_keyring(objects: ObjectStore, repository_id: str, key_file: KeyFile) -> Keyring:
    """Return the master keys of a repository, by opening one of its key slots with a key from `key_file`.

    A key slot is a repository object that contains the master keys, encrypted with one user's key.

    A recovery kit also carries its own copy of the master keys. If no slot opens, or the slot does not contain all
    of the kit's master keys, the kit's copy is used instead and the keyring is read-only.

    Raises:
        RepositoryKeyRequired: no key opens the repository.
    """
    if key_file.problem:
        raise RepositoryKeyRequired(repository=objects.location, detail=key_file.problem)
    slots = read_key_slots(objects)
    keyring = open_key_slots(objects, repository_id, slots, key_file.keys)

    kit_repository = key_file.kit.find_repository(repository_id) if key_file.kit else None
    if kit_repository and kit_repository.encrypted:
        master_keys = decode_master_keys(kit_repository)
        # An attacker may have replayed slots from before a rotation, to make new snapshots use a leaked master key.
        if keyring is None or keyring.master_keys[: len(master_keys)] != master_keys:
            return Keyring(slot="", master_keys=master_keys, read_only=True)
    if keyring is not None:
        return keyring

    if slots:
        detail = find_typing_error(repository_id, slots, key_file.keys) or "no key in the file opens it"
    else:
        detail = (
            f"its key objects in `{KEYS}/` are missing or damaged, so only its recovery kit opens it. To recreate "
            f"them from the kit, run `{format_repair_command(objects.location)}`"
        )
    raise RepositoryKeyRequired(repository=objects.location, detail=detail)


def open_key_slots(
    objects: ObjectStore, repository_id: str, slots: Mapping[str, KeySlot], typed_keys: Sequence[str]
) -> Keyring | None:
    """Try each key on each slot, and return the keyring for the first match, or None.

    The keys may have been typed by hand, so look-alike characters and other Unicode forms are tried too.
    """
    # After an interrupted rotation, a key may open an old and a new slot. Prefer the slot with more master keys.
    names = sorted(slots, key=lambda name: (len(slots[name].master_keys), slots[name].created_ms), reverse=True)
    # Try generated keys before passphrases, which need a slow key derivation.
    candidates = [spelling for key in typed_keys for spelling in list_spellings(key)]
    candidates += typed_keys
    candidates += [variant for key in typed_keys for variant in list_passphrase_variants(key)]

    for key in dict.fromkeys(candidates):
        # Including the repository id rules out slots left behind by an interrupted `create_repository`.
        digest = blake3(repository_id.encode() + key.encode()).digest()
        for name in names:
            cache_key = objects.location, name, digest
            master_keys = _UNLOCKED_SLOTS.get(cache_key) or _decrypt_slot(slots[name], repository_id, key)
            if master_keys:
                _UNLOCKED_SLOTS[cache_key] = master_keys
                return Keyring(name, master_keys, key)
    return None


def _decrypt_slot(slot: KeySlot, repository_id: str, key: str) -> tuple[MasterKey, ...]:
    """Return the master keys in a slot, or an empty tuple if the key does not open it."""
    if slot.passphrase is not is_passphrase(key):
        return ()
    try:
        data = AESGCM(_derive_slot_key(key, slot)).decrypt(_SLOT_NONCE, slot.master_keys, repository_id.encode())
    except InvalidTag:
        return ()
    return msgspec.msgpack.decode(data, type=tuple[MasterKey, ...])


def find_typing_error(repository_id: str, slots: Mapping[str, KeySlot], typed_keys: Sequence[str]) -> str:
    """Describe a single typo that prevents a key from opening a slot, or return an empty string.

    Each possible correction is tried on the slots. A key therefore needs no checksum of its own.
    """
    random_key_slots = [slot for slot in slots.values() if not slot.passphrase]
    for number, typed_key in enumerate(typed_keys, 1):
        for key, mistake in iter_corrections(typed_key):
            if any(_decrypt_slot(slot, repository_id, key) for slot in random_key_slots):
                return f"key {number} in the file has a typing error: {mistake}"
    return ""


def decode_master_keys(repository: KitRepository) -> tuple[MasterKey, ...]:
    """Return the master keys stored in a recovery kit's entry for a repository."""
    return tuple(MasterKey(data[:ID_BYTES], data[ID_BYTES:]) for data in map(parse_master_key, repository.master_keys))


def identify_repository(objects: ObjectStore, location: Path | Bucket, kit: RecoveryKit) -> KitRepository | None:
    """Find out which of a kit's repositories a store contains, without reading the format file. None if no match.

    An encrypted repository is recognized at any address, because only its master key decrypts the names of its page
    tables. An unencrypted repository is recognized only at the address recorded in the kit.
    """
    for repository in kit.repositories:
        if repository.encrypted:
            store = EncryptedStore(objects, Keyring("", decode_master_keys(repository)))
            if any(store.list_objects(TABLES)):
                return repository
        elif repository.has_address(location) and any(objects.list_objects(TABLES)):
            return repository
    return None


def generate_master_key() -> MasterKey:
    """Return a new random master key."""
    return MasterKey(secrets.token_bytes(ID_BYTES), secrets.token_bytes(_MASTER_KEY_BYTES))


def check_new_key(key: str) -> None:
    """Raise InvalidRequest if a key is a passphrase that is too short."""
    if is_passphrase(key) and len(key) < _MIN_PASSPHRASE:
        raise InvalidRequest(detail=f"the passphrase is shorter than {_MIN_PASSPHRASE} characters")


def add_key(
    objects: ObjectStore, repository_id: str, master_keys: tuple[MasterKey, ...], key: str, label: str, now_ms: int
) -> str:
    """Create a slot through which `key` opens the repository, and return the slot's object name.

    Raises:
        InvalidRequest: the key is a passphrase of fewer than 12 characters.
    """
    check_new_key(key)
    empty_slot = KeySlot(
        label=label, created_ms=now_ms, passphrase=is_passphrase(key), salt=os.urandom(16), master_keys=b""
    )
    plaintext = msgspec.msgpack.encode(master_keys)
    ciphertext = AESGCM(_derive_slot_key(key, empty_slot)).encrypt(_SLOT_NONCE, plaintext, repository_id.encode())
    name = f"{KEYS}/{secrets.token_hex(4)}.json"
    objects.put_if_absent(name, seal_json(msgspec.structs.replace(empty_slot, master_keys=ciphertext)))
    return name


def rotate_keys(objects: EncryptedStore, repository_id: str, keys: Mapping[str, str], now_ms: int) -> None:
    """Add a master key for new objects, and replace all existing user keys with `keys` (by label).

    Existing objects are not re-encrypted, so anyone who kept a copy of the old master keys can still read them.
    Those keys also remain valid for any object, so their holder can still forge snapshots.
    """
    old_slots = read_key_slots(objects.inner)
    master_keys = (*objects.keyring.master_keys, generate_master_key())
    for label, key in keys.items():
        add_key(objects.inner, repository_id, master_keys, key, label, now_ms)
    for name in old_slots:
        remove_key(objects.inner, name)


def remove_key(objects: ObjectStore, slot: str) -> None:
    """Remove a key and its test records. `slot` is the object name of the key's slot."""
    for test_record in list(objects.list_objects(slot.removesuffix(".json"))):
        objects.delete(test_record.name)
    objects.delete(slot)


def record_key_test(objects: ObjectStore, slot: str, now_ms: int) -> None:
    """Record when a key last opened the repository, as an empty object named after the time."""
    folder = slot.removesuffix(".json")
    old_records = list(objects.list_objects(folder))
    new_name = f"{folder}/{now_ms}"
    objects.put_if_absent(new_name, b"")
    for test_record in old_records:
        # A retry finds the record of its first attempt.
        if test_record.name != new_name:
            objects.delete(test_record.name)


class KeySummary(msgspec.Struct, frozen=True):
    """A key of a repository, without its secrets. Times are Unix milliseconds."""

    id: str
    label: str
    passphrase: bool
    created_ms: int
    tested_ms: int


def summarise_keys(objects: ObjectStore) -> list[KeySummary]:
    """Return all keys of a repository."""
    return [
        KeySummary(parse_key_id(name), key.label, key.passphrase, key.created_ms, read_last_key_test_ms(objects, name))
        for name, key in read_key_slots(objects).items()
    ]


def parse_key_id(slot: str) -> str:
    """Return the id that users see, given the name of a key's slot."""
    return slot.removeprefix(f"{KEYS}/").removesuffix(".json")


def read_last_key_test_ms(objects: ObjectStore, slot: str) -> int:
    """Return when a key was last tested, in Unix milliseconds, or 0."""
    test_records = objects.list_objects(slot.removesuffix(".json"))
    timestamps = (test_record.name.rpartition("/")[2] for test_record in test_records)
    return max((int(timestamp) for timestamp in timestamps if timestamp.isdecimal()), default=0)


def read_key_slots(
    objects: ObjectStore, on_damage: Callable[[DamagedObject], None] = lambda _: None
) -> dict[str, KeySlot]:
    """Return the slots by name. Damaged slots are passed to `on_damage` and skipped, because the others still work."""
    slots = {}
    for info in objects.list_objects(KEYS):
        if info.name.endswith(".json"):
            try:
                slots[info.name] = unseal_json_as(KeySlot, objects.get(info.name), _FORMAT)
            except FileNotFoundError:
                continue
            except DamagedObject as error:
                on_damage(error)
            except MalformedObject as error:
                detail = f"{error}. This key no longer opens the repository. Remove it, and add a new key"
                on_damage(DamagedObject(object=info.name, repository=objects.location, detail=detail))
    return slots


def _derive_slot_key(key: str, slot: KeySlot) -> bytes:
    if slot.passphrase:
        return Argon2id(
            salt=slot.salt, length=32, iterations=_ITERATIONS, lanes=_LANES, memory_cost=PASSPHRASE_MEMORY_KIB
        ).derive(key.encode())
    return blake3(slot.salt + key.encode(), derive_key_context="quiesce repository 2026-12 generated key").digest()
