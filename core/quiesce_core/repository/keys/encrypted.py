"""The encryption layer between a repository and its storage. Format: docs/formats/repository.md, "Encryption".

An encrypted object is a header (magic bytes, master key id and salt) followed by 64 KiB chunks. Each chunk is
"sealed", that is encrypted and authenticated, separately with AES-GCM, so that a byte range can be read on its own.

Encryption is deterministic: the salt, and with it the object's key, is derived from the name and the content. As a
result packs are still deduplicated, and a nonce is never reused with the same key for different content.
"""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import msgspec
from blake3 import blake3
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, AESSIV

from quiesce.errors import DamagedObject, RepositoryUnusable
from quiesce_core.repository.storage.protection import format_repair_command
from quiesce_core.repository.storage.storage import PACKS, TABLES, ObjectInfo, ObjectStore
from quiesce_core.snapshot.containers import MAX_SEALED_BYTES

_MAGIC = b"QEN\x01"
ID_BYTES = 8
_SALT_BYTES = 32
_HEADER_BYTES = len(_MAGIC) + ID_BYTES + _SALT_BYTES
_CHUNK_BYTES = 64 << 10
_TAG_BYTES = 16
_SEALED_CHUNK_BYTES = _CHUNK_BYTES + _TAG_BYTES
_MAX_CACHED_HEADERS = 10_000


class MasterKey(msgspec.Struct, frozen=True):
    """A key that encrypts objects. The header of each object references its master key by `id`."""

    id: bytes
    key: bytes

    def __repr__(self) -> str:
        return f"MasterKey({self.id.hex()})"


@dataclass(frozen=True, slots=True)
class Keyring:
    """The master keys of a repository, oldest first, with the user key and the key slot that unlocked them.

    `slot` is empty if the master keys come from a recovery kit. `read_only` is set if the repository has no format
    file or no current slot. Writing is unsafe in that case, because the kit may be outdated, and new objects would
    be encrypted with a master key that has been rotated out.
    """

    slot: str
    master_keys: tuple[MasterKey, ...]
    user_key: str = field(default="", repr=False)
    read_only: bool = False


class EncryptedStore:
    """An object store that encrypts each object, and authenticates it together with its name.

    The names of packs and page tables are also encrypted, because they are content digests. All other names, sizes
    and timestamps remain visible. `unlock` is called to reload the keyring after a key rotation.
    """

    def __init__(self, inner: ObjectStore, keyring: Keyring, unlock: Callable[[], Keyring] | None = None) -> None:
        self.inner = inner
        self._unlock = unlock
        self._set_keyring(keyring)
        # Object headers by name, cached to save a request in `get_range`.
        self._headers: dict[str, bytes] = {}
        self._name_cipher = AESSIV(_derive_subkey(keyring.master_keys[0].key, "names", 64))

    def _set_keyring(self, keyring: Keyring) -> None:
        self._keys = {master_key.id: master_key.key for master_key in keyring.master_keys}
        self.keyring = keyring

    def reload_rotated_keys(self) -> None:
        """Reload the keyring if its slot no longer exists. This detects a key rotation, which replaces all slots.

        Raises:
            RepositoryKeyRequired: the key of this process no longer opens the repository.
        """
        if self._unlock is None or not self.keyring.slot:
            return
        try:
            self.inner.get_size(self.keyring.slot)
        except FileNotFoundError:
            keyring = self._unlock()
            if keyring.master_keys[: len(self.keyring.master_keys)] != self.keyring.master_keys:
                detail = "its keys were replaced by older ones. Find out who changed the objects in `keys/`"
                raise RepositoryUnusable(repository=self.location, detail=detail) from None
            self._set_keyring(keyring)

    @property
    def location(self) -> str:
        """The storage location, for display in messages."""
        return self.inner.location

    def to_stored_name(self, name: str) -> str:
        """Return the name under which an object is kept in the underlying store."""
        folder, _, rest = name.partition("/")
        if folder not in (PACKS, TABLES) or not rest:
            return name
        digest, _, extension = rest.rpartition("/")[2].partition(".")
        encrypted_digest = self._name_cipher.encrypt(bytes.fromhex(digest), [folder.encode()]).hex()
        return f"{folder}/{encrypted_digest[:2]}/{encrypted_digest}.{extension}"

    def _decrypt_name(self, stored_name: str) -> str | None:
        folder, _, rest = stored_name.partition("/")
        if folder not in (PACKS, TABLES):
            return stored_name
        encrypted_digest, _, extension = rest.rpartition("/")[2].partition(".")
        try:
            digest = self._name_cipher.decrypt(bytes.fromhex(encrypted_digest), [folder.encode()]).hex()
        except ValueError, InvalidTag:
            return None  # not an object of this repository, although its name may look like that of a pack
        return f"{folder}/{digest[:2]}/{digest}.{extension}"

    def put_if_absent(self, name: str, data: bytes) -> bool:
        """Encrypt and store an object. Return False if an object with this name already exists."""
        self.refuse_if_read_only()
        return self.inner.put_if_absent(self.to_stored_name(name), self._encrypt(name, data))

    def replace(self, name: str, data: bytes) -> None:
        """Encrypt and store an object, overwriting a damaged one."""
        self.refuse_if_read_only()
        self.inner.replace(self.to_stored_name(name), self._encrypt(name, data))

    def get(self, name: str, limit: int = MAX_SEALED_BYTES) -> bytes:
        """Read and decrypt an entire object. `limit` is the maximum plaintext size in bytes."""
        ciphertext = self.inner.get(self.to_stored_name(name), _to_ciphertext_length(limit))
        return self._decrypt(name, ciphertext[:_HEADER_BYTES], memoryview(ciphertext)[_HEADER_BYTES:], 0, last=True)

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        """Return `length` bytes of plaintext starting at `offset`, or fewer if the object is shorter.

        One request fetches all chunks that overlap the range. Decrypting them also needs the object's header, which
        costs a second request unless it is cached or the range starts in the first chunk.
        """
        if length <= 0:
            return b""
        stored_name = self.to_stored_name(name)
        first_chunk, offset_in_chunk = divmod(offset, _CHUNK_BYTES)
        end_chunk = -(-(offset + length) // _CHUNK_BYTES)  # rounded up
        includes_header = first_chunk == 0
        fetch_start = 0 if includes_header else _HEADER_BYTES + first_chunk * _SEALED_CHUNK_BYTES
        fetch_length = _HEADER_BYTES + end_chunk * _SEALED_CHUNK_BYTES - fetch_start

        # The final chunk of an object has a special nonce. Ask for an extra byte to find out whether we have it.
        fetched = memoryview(self.inner.get_range(stored_name, fetch_start, fetch_length + 1))
        if not fetched:
            return b""
        includes_last_chunk = len(fetched) <= fetch_length
        chunks_start = _HEADER_BYTES if includes_header else 0
        chunks = fetched[chunks_start:fetch_length]

        def decrypt_range(header: bytes) -> bytes:
            data = self._decrypt(name, header, chunks, first_chunk, last=includes_last_chunk)
            if len(self._headers) >= _MAX_CACHED_HEADERS:
                self._headers.clear()
            self._headers[name] = header
            return data[offset_in_chunk : offset_in_chunk + length]

        if includes_header:
            return decrypt_range(bytes(fetched[:_HEADER_BYTES]))
        if cached_header := self._headers.get(name):
            # The cached header is stale if a repair has rewritten the object with a newer master key.
            with contextlib.suppress(DamagedObject):
                return decrypt_range(cached_header)
        return decrypt_range(self.inner.get_range(stored_name, 0, _HEADER_BYTES))

    def get_size(self, name: str) -> int:
        """Return the plaintext size of an object in bytes."""
        return _to_plaintext_length(self.inner.get_size(self.to_stored_name(name)))

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects below `prefix/` in any order."""
        for info in self.inner.list_objects(prefix):
            if (name := self._decrypt_name(info.name)) is not None:
                yield info._replace(name=name, size=_to_plaintext_length(info.size))

    def list_folders(self, prefix: str) -> list[str]:
        """Return the names of the folders directly below `prefix/`."""
        return self.inner.list_folders(prefix)

    def list_archived_objects(self, prefix: str) -> set[str]:
        """Return the names of the objects under `prefix/` that are in an archive storage class."""
        return set(filter(None, map(self._decrypt_name, self.inner.list_archived_objects(prefix))))

    def delete(self, name: str) -> None:
        """Durably delete an object, if it exists."""
        self.refuse_if_read_only()
        self.inner.delete(self.to_stored_name(name))

    def check_initializable(self) -> None:
        """Check that a new repository can be created here."""
        self.inner.check_initializable()

    def check_writable(self) -> None:
        """Check write access by creating and deleting a probe object."""
        self.refuse_if_read_only()
        self.inner.check_writable()

    def remove_stale_temp_files(self, now_s: float) -> None:
        """Remove temporary files left behind by crashed writers."""
        self.inner.remove_stale_temp_files(now_s)

    def abort_writes(self) -> None:
        """Discard this process's unfinished writes."""
        self.inner.abort_writes()

    def has_unknown_master_key(self, name: str) -> bool:
        """Return whether an object's header references a master key that is not in the keyring."""
        header = self.inner.get_range(self.to_stored_name(name), 0, len(_MAGIC) + ID_BYTES)
        return header.startswith(_MAGIC) and header[len(_MAGIC) :] not in self._keys

    def refuse_if_read_only(self) -> None:
        """Raise RepositoryUnusable if the repository was opened read-only with a recovery kit."""
        if self.keyring.read_only:
            detail = (
                "it is read-only, because `format.json` or the key objects for this recovery kit are missing. "
                "If the keys were rotated, use the new kit. "
                f"Otherwise run `{format_repair_command(self.location)}` to recreate the missing objects"
            )
            raise RepositoryUnusable(repository=self.location, detail=detail)

    def _encrypt(self, name: str, data: bytes) -> bytes:
        return encrypt_object(self.keyring.master_keys[-1], name, data)

    def _decrypt(self, name: str, header: bytes, chunks: memoryview, first_chunk: int, *, last: bool) -> bytes:
        """Authenticate and decrypt consecutive chunks of an object. Raises DamagedObject if that fails.

        The nonce of a chunk depends on its position, so `first_chunk` gives the index of the first of `chunks`
        within the object, and `last` specifies whether they reach the end of the object.
        """
        key_id = header[len(_MAGIC) : len(_MAGIC) + ID_BYTES]
        key = self._keys.get(key_id)
        keys_are_from_kit = not self.keyring.slot
        if key is None and header.startswith(_MAGIC) and keys_are_from_kit:
            detail = (
                "its master key is not in the recovery kit. If the keys were rotated after the kit was written, use a "
                "newer kit, or restore an older snapshot by its id"
            )
            raise self._build_damage_error(name, detail)
        if not header.startswith(_MAGIC) or len(header) < _HEADER_BYTES or key is None or len(chunks) < _TAG_BYTES:
            raise self._build_damage_error(name, "it is not encrypted with any of this repository's keys")

        data = _decrypt_chunks(_build_cipher(name, key, header[-_SALT_BYTES:]), chunks, first_chunk, last=last)
        if data is None:
            raise self._build_damage_error(name, "decryption failed, so it was modified or renamed")
        return data

    def _build_damage_error(self, name: str, detail: str) -> DamagedObject:
        return DamagedObject(object=self.to_stored_name(name), repository=self.location, detail=detail)


def encrypt_object(master_key: MasterKey, name: str, data: bytes) -> bytes:
    """Return the stored form of an object."""
    salt = blake3(name.encode() + b"\0", key=_derive_subkey(master_key.key, "salt")).update(data).digest()
    cipher = _build_cipher(name, master_key.key, salt)
    chunk_count = max(1, -(-len(data) // _CHUNK_BYTES))
    ciphertext = bytearray(_HEADER_BYTES + len(data) + chunk_count * _TAG_BYTES)
    ciphertext[:_HEADER_BYTES] = _MAGIC + master_key.id + salt

    plaintext = memoryview(data)
    target = memoryview(ciphertext)
    offset = _HEADER_BYTES
    for chunk_index in range(chunk_count):
        chunk = plaintext[chunk_index * _CHUNK_BYTES : (chunk_index + 1) * _CHUNK_BYTES]
        end = offset + len(chunk) + _TAG_BYTES
        nonce = _build_nonce(chunk_index, last=chunk_index == chunk_count - 1)
        cipher.encrypt_into(nonce, chunk, None, target[offset:end])
        offset = end
    return bytes(ciphertext)


def decrypt_object(master_key: MasterKey, name: str, ciphertext: bytes) -> bytes | None:
    """Return the content of a whole object, or None if it was modified, or has another key or name."""
    if not ciphertext.startswith(_MAGIC + master_key.id) or len(ciphertext) < _HEADER_BYTES + _TAG_BYTES:
        return None
    cipher = _build_cipher(name, master_key.key, ciphertext[_HEADER_BYTES - _SALT_BYTES : _HEADER_BYTES])
    return _decrypt_chunks(cipher, memoryview(ciphertext)[_HEADER_BYTES:], 0, last=True)


def _decrypt_chunks(cipher: AESGCM, chunks: memoryview, first_chunk: int, *, last: bool) -> bytes | None:
    chunk_count = -(-len(chunks) // _SEALED_CHUNK_BYTES)
    data = bytearray(len(chunks) - chunk_count * _TAG_BYTES)
    target = memoryview(data)
    try:
        for chunk_index in range(chunk_count):
            sealed_chunk = chunks[chunk_index * _SEALED_CHUNK_BYTES : (chunk_index + 1) * _SEALED_CHUNK_BYTES]
            offset = chunk_index * _CHUNK_BYTES
            nonce = _build_nonce(first_chunk + chunk_index, last=last and chunk_index == chunk_count - 1)
            cipher.decrypt_into(nonce, sealed_chunk, None, target[offset : offset + len(sealed_chunk) - _TAG_BYTES])
    except InvalidTag, ValueError:
        return None
    return bytes(data)


def _build_cipher(name: str, key: bytes, salt: bytes) -> AESGCM:
    return AESGCM(blake3(salt + name.encode(), key=_derive_subkey(key, "content")).digest())


def _derive_subkey(key: bytes, purpose: str, length: int = 32) -> bytes:
    return blake3(purpose.encode(), key=key).digest(length)


def _build_nonce(chunk_index: int, *, last: bool) -> bytes:
    # The `last` flag makes decryption fail for an object that was truncated at a chunk boundary.
    return chunk_index.to_bytes(11, "big") + bytes((last,))


def _to_plaintext_length(ciphertext_bytes: int) -> int:
    body_bytes = ciphertext_bytes - _HEADER_BYTES
    full_chunks, rest_bytes = divmod(body_bytes, _SEALED_CHUNK_BYTES)
    return max(0, full_chunks * _CHUNK_BYTES + max(rest_bytes - _TAG_BYTES, 0))


def _to_ciphertext_length(plaintext_bytes: int) -> int:
    return _HEADER_BYTES + plaintext_bytes + max(1, -(-plaintext_bytes // _CHUNK_BYTES)) * _TAG_BYTES
