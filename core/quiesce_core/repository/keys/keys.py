"""The keys of an encrypted repository. Format: docs/formats/repository.md, "Encryption".

The objects are encrypted with random master keys. Each key that a user has opens one object below `keys/`, which
contains the master keys. So keys can be added and removed without a change of any snapshot.
"""

from __future__ import annotations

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

from quiesce import reasons
from quiesce.errors import DamagedObject, InvalidRequest, RepositoryUnusable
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

# The key that nodes and coordinators use, and the key that is kept outside of the cluster.
CLUSTER_LABEL = "cluster"
RECOVERY_LABEL = "recovery"
_FORMAT = 1
_MASTER_KEY_BYTES = 32
_MIN_PASSPHRASE = 12
# The second recommended option of RFC 9106, section 4. It takes about 0.7 s.
_ITERATIONS = 3
_LANES = 4
PASSPHRASE_MEMORY_KIB = 64 << 10
# Each opened object in `keys/` with the digest of the user's key. A passphrase would otherwise cost 0.7 s each time.
_UNLOCKED_SLOTS: dict[tuple[str, str, bytes], tuple[MasterKey, ...]] = {}


class KeySlot(msgspec.Struct, frozen=True, kw_only=True):
    """An object below `keys/`. `master_keys` is encrypted with a key that is derived from the user's key and `salt`."""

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
    """Create a repository.

    Args:
        address: an address as users write it.
        keys: the users' keys by label. Each of them opens the repository. Without keys, it is not encrypted.
        now_ms: Unix milliseconds.
        lock_days: days after a snapshot during which its objects cannot be deleted.
        compression: how backups compress full segments.

    Raises:
        UnsupportedAddress, RepositoryFull: as in `open_repository`.
        RepositoryUnusable: also if there is a repository already, or if the storage cannot lock objects.
        InvalidRequest: a passphrase is too short, or `keys` is empty although a key is configured.
    """
    location = parse_repository_address(address)
    master_keys = (generate_master_key(),)
    protection = Protection(uuid.uuid4().hex, bool(keys), lock_days)
    if not keys and needs_encryption(location):
        raise InvalidRequest(
            detail=f"{KEY_FILE_VARIABLE} is set, so the repository must be encrypted. Run "
            f"`{format_init_command(location, protection)}`. For a plain one, "
            f"set {PLAIN_VARIABLE}={shlex.quote(str(location))}"
        )
    objects = open_store(location)
    exists_error = RepositoryUnusable(repository=objects.location, detail="there is a repository already")
    try:
        objects.get(FORMAT)
    except FileNotFoundError:
        pass
    else:
        raise exists_error
    if lock_days:
        check_lockable(location)
    objects.check_initializable()
    # The format file comes last. So the repository is not used before all its keys are stored.
    for label, key in keys.items():
        add_key(objects, protection.id, master_keys, key, label, now_ms)
    format_file = FormatFile(protection, compression)
    if parse_format_file(objects, create_format_file(objects, format_file)) != format_file:
        raise exists_error


def generate_key() -> str:
    """Return a new random key of 160 bits, such as `QK-7RZK-…`. It can be printed and typed."""
    return format_key(base64.b32encode(secrets.token_bytes(20)).decode())


def unlock_keyring(objects: ObjectStore, repository_id: str, key_file: KeyFile) -> Keyring:
    """Return the master keys of a repository.

    If `keys/` gives fewer of them than a recovery kit has, the result has those of the kit, and is read-only.

    Raises:
        RepositoryKeyRequired: no key opens the repository.
    """
    if key_file.problem:
        raise reasons.repository_key_required(repository=objects.location, detail=key_file.problem)
    slots = read_key_slots(objects)
    keyring = open_key_slots(objects, repository_id, slots, key_file.keys)
    kit_repository = key_file.kit and key_file.kit.find_repository(repository_id)
    if kit_repository and kit_repository.encrypted:
        master_keys = decode_master_keys(kit_repository)
        # Slots from before a rotation may have been put back, so that new snapshots use a master key that has leaked.
        if keyring is None or keyring.master_keys[: len(master_keys)] != master_keys:
            return Keyring("", master_keys, read_only=True)
    if keyring is not None:
        return keyring
    if slots:
        detail = find_typing_error(repository_id, slots, key_file.keys) or "no key in the file opens it"
    else:
        detail = (
            f"its key objects in `{KEYS}/` are missing or damaged, so only its recovery kit opens it. With the kit, "
            f"`{format_repair_command(objects.location)}` puts them back"
        )
    raise reasons.repository_key_required(repository=objects.location, detail=detail)


def open_key_slots(
    objects: ObjectStore, repository_id: str, slots: Mapping[str, KeySlot], typed_keys: Sequence[str]
) -> Keyring | None:
    """Return the keyring of the first key that opens a slot, or None. The keys may be typed from paper."""
    # If a rotation was interrupted, a key can open an old and a new slot. Only the new one has all master keys.
    names = sorted(slots, key=lambda name: (len(slots[name].master_keys), slots[name].created_ms), reverse=True)
    # Random keys come first, because they need no slow hash.
    keys = [spelling for key in typed_keys for spelling in list_spellings(key)]
    keys += [*typed_keys, *(variant for key in typed_keys for variant in list_passphrase_variants(key))]
    for key in dict.fromkeys(keys):
        # The id excludes slots that an interrupted creation has left.
        digest = blake3(repository_id.encode() + key.encode()).digest()
        for name in names:
            cache_key = objects.location, name, digest
            if master_keys := _UNLOCKED_SLOTS.get(cache_key) or _decrypt_slot(slots[name], repository_id, key):
                _UNLOCKED_SLOTS[cache_key] = master_keys
                return Keyring(name, master_keys, key)
    return None


def _decrypt_slot(slot: KeySlot, repository_id: str, key: str) -> tuple[MasterKey, ...]:
    """Return the master keys in a slot; none if the key does not open it."""
    if slot.passphrase is not is_passphrase(key):
        return ()
    try:
        data = AESGCM(_derive_slot_key(key, slot)).decrypt(bytes(12), slot.master_keys, repository_id.encode())
    except InvalidTag:
        return ()
    return msgspec.msgpack.decode(data, type=tuple[MasterKey, ...])


def find_typing_error(repository_id: str, slots: Mapping[str, KeySlot], typed_keys: Sequence[str]) -> str:
    """Describe the single typing error that keeps a key from opening a slot. Return an empty text if there is none.

    The slots serve as the checksum. So this also works for the keys of older versions, which have none of their own.
    """
    random_key_slots = [slot for slot in slots.values() if not slot.passphrase]
    for number, typed_key in enumerate(typed_keys, 1):
        for key, mistake in iter_corrections(typed_key):
            if any(_decrypt_slot(slot, repository_id, key) for slot in random_key_slots):
                return f"key {number} in the file has a typing error: {mistake}"
    return ""


def decode_master_keys(repository: KitRepository) -> tuple[MasterKey, ...]:
    """Return the master keys that a recovery kit has for a repository."""
    return tuple(MasterKey(data[:ID_BYTES], data[ID_BYTES:]) for data in map(parse_master_key, repository.master_keys))


def identify_repository(objects: ObjectStore, location: Path | Bucket, kit: RecoveryKit) -> KitRepository | None:
    """Return the repository of a kit whose snapshots are in a storage, or None. This does not read the format file.

    An encrypted repository is recognized at any address, because only its master key decrypts the names of its page
    tables. A plain one is recognized only at its address in the kit.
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


def add_key(
    objects: ObjectStore, repository_id: str, master_keys: tuple[MasterKey, ...], key: str, label: str, now_ms: int
) -> str:
    """Let a key open the repository from now on, and return the name of its slot.

    Raises:
        InvalidRequest: the key is a passphrase of fewer than 12 characters.
    """
    if is_passphrase(key) and len(key) < _MIN_PASSPHRASE:
        raise InvalidRequest(detail=f"the passphrase is shorter than {_MIN_PASSPHRASE} characters")
    empty_slot = KeySlot(
        label=label, created_ms=now_ms, passphrase=is_passphrase(key), salt=os.urandom(16), master_keys=b""
    )
    # The derived key is used only once, because its salt is random. So the nonce may be constant.
    plaintext = msgspec.msgpack.encode(master_keys)
    ciphertext = AESGCM(_derive_slot_key(key, empty_slot)).encrypt(bytes(12), plaintext, repository_id.encode())
    name = f"{KEYS}/{secrets.token_hex(4)}.json"
    objects.put_if_absent(name, seal_json(msgspec.structs.replace(empty_slot, master_keys=ciphertext)))
    return name


def rotate_keys(objects: EncryptedStore, repository_id: str, keys: Mapping[str, str], now_ms: int) -> None:
    """Encrypt new objects with a new master key, to which only `keys` give access. All other keys are removed.

    A person who had access before may still have a copy of the old master keys, and can read older objects with them.
    """
    old_slots = read_key_slots(objects.inner)
    master_keys = (*objects.keyring.master_keys, generate_master_key())
    for label, key in keys.items():
        add_key(objects.inner, repository_id, master_keys, key, label, now_ms)
    for name in old_slots:
        remove_key(objects.inner, name)


def remove_key(objects: ObjectStore, slot: str) -> None:
    """Remove a key and the records of its tests. `slot` is the name of its object."""
    for test_record in list(objects.list_objects(slot.removesuffix(".json"))):
        objects.delete(test_record.name)
    objects.delete(slot)


def record_key_test(objects: ObjectStore, slot: str, now_ms: int) -> None:
    """Record that a key has opened the repository."""
    folder = slot.removesuffix(".json")
    old_records = list(objects.list_objects(folder))
    objects.put_if_absent(f"{folder}/{now_ms}", b"")
    for test_record in old_records:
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
    timestamps = (
        test_record.name.rpartition("/")[2] for test_record in objects.list_objects(slot.removesuffix(".json"))
    )
    return max((int(timestamp) for timestamp in timestamps if timestamp.isdecimal()), default=0)


def read_key_slots(
    objects: ObjectStore, on_damage: Callable[[DamagedObject], None] = lambda _: None
) -> dict[str, KeySlot]:
    """Return all slots by name, without the damaged ones, because the others still open the repository."""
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
                detail = f"{error}. Its key no longer opens the repository. Remove it, and add a new one"
                on_damage(DamagedObject(object=info.name, repository=objects.location, detail=detail))
    return slots


def _derive_slot_key(key: str, slot: KeySlot) -> bytes:
    if slot.passphrase:
        return Argon2id(
            salt=slot.salt, length=32, iterations=_ITERATIONS, lanes=_LANES, memory_cost=PASSPHRASE_MEMORY_KIB
        ).derive(key.encode())
    return blake3(slot.salt + key.encode(), derive_key_context="quiesce repository 2026-12 generated key").digest()
