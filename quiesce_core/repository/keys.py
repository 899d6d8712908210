"""The keys of an encrypted repository. Format: docs/formats/repository.md, "Encryption".

The objects are encrypted with random master keys. Each key that a user has opens one object below `keys/`, which
contains the master keys. So keys can be added and removed without a change of any snapshot.
"""

from __future__ import annotations

import base64
import os
import re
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

from quiesce.errors import DamagedObject, InvalidRequest, RepositoryLocked, RepositoryUnusable
from quiesce_core.base.paths import parse_repository_address
from quiesce_core.repository.encrypted import ID_BYTES, EncryptedStore, Keyring, MasterKey
from quiesce_core.repository.format_file import check_lockable, create_format_file, open_store, parse_format_file
from quiesce_core.repository.protection import (
    KEY_FILE_VARIABLE,
    PLAIN_VARIABLE,
    Protection,
    format_init_command,
    needs_encryption,
)
from quiesce_core.repository.storage import FORMAT, KEYS, ObjectStore
from quiesce_core.snapshot.containers import MalformedObject, seal_json, unseal_json_as

_GENERATED_KEY = re.compile(r"QK(-[A-Z2-7]{4}){8}")
_FORMAT = 1
_MASTER_KEY_BYTES = 32
_MIN_PASSPHRASE = 12
# The second recommended option of RFC 9106, section 4. It takes about 0.7 s.
_ITERATIONS, _LANES, _MEMORY_KIB = 3, 4, 64 << 10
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


def create_repository(address: str, keys: Mapping[str, str], now_ms: int, lock_days: int = 0) -> None:
    """Create a repository.

    Args:
        address: an address as users write it.
        keys: the users' keys by label. Each of them opens the repository. Without keys, it is not encrypted.
        now_ms: Unix milliseconds.
        lock_days: days after a snapshot during which its objects cannot be deleted.

    Raises:
        UnsupportedAddress, RepositoryFull: as in `open_repository`.
        RepositoryUnusable: also if there is a repository already, or if the storage cannot lock objects.
        InvalidRequest: a passphrase is too short, or `keys` is empty although a key is configured.
    """
    location, master_keys = parse_repository_address(address), (_generate_master_key(),)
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
    objects.check_empty()
    # The format file comes last. So the repository is not used before all its keys are stored.
    for label, key in keys.items():
        add_key(objects, protection.id, master_keys, key, label, now_ms)
    if parse_format_file(objects, create_format_file(objects, protection)) != protection:
        raise exists_error


def generate_key() -> str:
    """Return a new random key of 160 bits, such as `QK-7RZK-…`. It can be printed and typed."""
    text = base64.b32encode(secrets.token_bytes(20)).decode()
    return "-".join(("QK", *(text[start : start + 4] for start in range(0, len(text), 4))))


def read_configured_keys(repository: str) -> list[str]:
    """Return the keys in the file that QUIESCE_KEY_FILE names, one in each line.

    Raises:
        RepositoryLocked: the variable is not set, or the file cannot be read or is empty.
    """
    path = os.environ.get(KEY_FILE_VARIABLE, "")
    try:
        lines = Path(path).read_text().splitlines() if path else []
    except (OSError, ValueError) as error:
        raise RepositoryLocked(repository=repository, detail=f"{path} cannot be read: {error}") from None
    keys = [line.strip() for line in lines if line.strip()]
    if not keys:
        detail = f"the key file {path} is empty" if path else f"{KEY_FILE_VARIABLE} is not set"
        raise RepositoryLocked(repository=repository, detail=detail)
    return keys


def unlock_keyring(objects: ObjectStore, repository_id: str, keys: Sequence[str]) -> Keyring:
    """Return the master keys of a repository.

    Raises:
        RepositoryLocked: no key opens the repository.
    """
    # If a rotation was interrupted, a key can open an old and a new slot. Only the new one has all master keys.
    slots = sorted(
        read_key_slots(objects).items(),
        key=lambda named_slot: (len(named_slot[1].master_keys), named_slot[1].created_ms),
        reverse=True,
    )
    # Random keys come first, because they need no slow hash.
    for key in sorted(keys, key=_is_passphrase):
        # The id excludes slots that an interrupted creation has left.
        digest = blake3(repository_id.encode() + key.encode()).digest()
        for name, slot in slots:
            if slot.passphrase is not _is_passphrase(key):
                continue
            cache_key = objects.location, name, digest
            if cache_key not in _UNLOCKED_SLOTS:
                try:
                    data = AESGCM(_derive_slot_key(key, slot)).decrypt(
                        bytes(12), slot.master_keys, repository_id.encode()
                    )
                except InvalidTag:
                    continue
                _UNLOCKED_SLOTS[cache_key] = msgspec.msgpack.decode(data, type=tuple[MasterKey, ...])
            return Keyring(name, _UNLOCKED_SLOTS[cache_key], key)
    raise RepositoryLocked(repository=objects.location, detail="no key in the file opens it")


def _is_passphrase(key: str) -> bool:
    return _GENERATED_KEY.fullmatch(key) is None


def _generate_master_key() -> MasterKey:
    """Return a new random master key."""
    return MasterKey(secrets.token_bytes(ID_BYTES), secrets.token_bytes(_MASTER_KEY_BYTES))


def add_key(
    objects: ObjectStore, repository_id: str, master_keys: tuple[MasterKey, ...], key: str, label: str, now_ms: int
) -> str:
    """Let a key open the repository from now on, and return the name of its slot.

    Raises:
        InvalidRequest: the key is a passphrase of fewer than 12 characters.
    """
    is_passphrase = _is_passphrase(key)
    if is_passphrase and len(key) < _MIN_PASSPHRASE:
        raise InvalidRequest(detail=f"the passphrase is shorter than {_MIN_PASSPHRASE} characters")
    empty_slot = KeySlot(label=label, created_ms=now_ms, passphrase=is_passphrase, salt=os.urandom(16), master_keys=b"")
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
    master_keys = (*objects.keyring.master_keys, _generate_master_key())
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
            salt=slot.salt, length=32, iterations=_ITERATIONS, lanes=_LANES, memory_cost=_MEMORY_KIB
        ).derive(key.encode())
    return blake3(slot.salt + key.encode(), derive_key_context="quiesce repository 2026-12 generated key").digest()
