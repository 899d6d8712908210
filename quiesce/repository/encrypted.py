"""Encrypts the objects of a repository, over any storage. Format: docs/formats/repository.md, "Encryption".

The encryption is deterministic: equal content under equal names gives equal bytes. So packs are still stored once, and
no nonce is ever used for two contents.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

import msgspec
from blake3 import blake3
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, AESSIV

from quiesce.errors import DamagedObject
from quiesce.repository.storage import PACKS, TABLES, ObjectInfo, ObjectStore
from quiesce.snapshot.containers import SEALED_BYTES

_MAGIC = b"QEN\x01"
ID_BYTES = 8
_SALT_BYTES = 32
_HEAD_BYTES = len(_MAGIC) + ID_BYTES + _SALT_BYTES
_CHUNK_BYTES, _TAG_BYTES = 64 << 10, 16
_SEALED_CHUNK_BYTES = _CHUNK_BYTES + _TAG_BYTES


class MasterKey(msgspec.Struct, frozen=True):
    """A key for objects, and the id by which an object refers to it."""

    id: bytes
    key: bytes


@dataclass(frozen=True, slots=True)
class Keyring:
    """The master keys, the oldest first, and the user's key and slot that gave access to them."""

    slot: str
    master_keys: tuple[MasterKey, ...]
    user_key: str = field(default="", repr=False)


class EncryptedStore:
    """Encrypts and authenticates each object together with its name.

    The names of packs and page tables are encrypted, too, because they are digests of their content. Other names,
    lengths and times remain visible.
    """

    def __init__(self, inner: ObjectStore, ring: Keyring) -> None:
        self.inner = inner
        self.ring = ring
        self._keys = {one.id: one.key for one in ring.master_keys}
        self._newest = ring.master_keys[-1]
        self._names = AESSIV(_subkey(ring.master_keys[0].key, "names", 64))

    @property
    def location(self) -> str:
        """The location of the storage, as messages show it to users."""
        return self.inner.location

    def stored_name(self, name: str) -> str:
        """Return the name that an object has in the storage."""
        folder, _, rest = name.partition("/")
        if folder not in (PACKS, TABLES) or not rest:
            return name
        digest, _, end = rest.rpartition("/")[2].partition(".")
        hidden = self._names.encrypt(bytes.fromhex(digest), [folder.encode()]).hex()
        return f"{folder}/{hidden[:2]}/{hidden}.{end}"

    def _plain_name(self, stored: str) -> str | None:
        folder, _, rest = stored.partition("/")
        if folder not in (PACKS, TABLES):
            return stored
        hidden, _, end = rest.rpartition("/")[2].partition(".")
        try:
            digest = self._names.decrypt(bytes.fromhex(hidden), [folder.encode()]).hex()
        except (ValueError, InvalidTag):
            return None  # not an object of this repository, although its name may look like that of a pack
        return f"{folder}/{digest[:2]}/{digest}.{end}"

    def put_new(self, name: str, data: bytes) -> bool:
        """Encrypt and store an object. Return False if the name is taken."""
        return self.inner.put_new(self.stored_name(name), self._encrypt(name, data))

    def replace(self, name: str, data: bytes) -> None:
        """Encrypt and store an object in the place of a damaged one."""
        self.inner.replace(self.stored_name(name), self._encrypt(name, data))

    def get(self, name: str, limit: int = SEALED_BYTES) -> bytes:
        """Return a whole object of at most `limit` bytes."""
        stored = self.inner.get(self.stored_name(name), _stored_length(limit))
        return self._decrypt(name, stored[:_HEAD_BYTES], memoryview(stored)[_HEAD_BYTES:], 0, last=True)

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        """Return a part of an object. It is shorter if the object ends earlier."""
        stored_name = self.stored_name(name)
        size = _plain_length(self.inner.size(stored_name))
        end = min(offset + length, size)
        if end <= offset:
            return b""
        first, after = offset // _CHUNK_BYTES, -(-end // _CHUNK_BYTES)
        start = _HEAD_BYTES + first * _SEALED_CHUNK_BYTES
        chunks = self.inner.get_range(stored_name, start, (after - first) * _SEALED_CHUNK_BYTES)
        head = self.inner.get_range(stored_name, 0, _HEAD_BYTES)
        last = after * _CHUNK_BYTES >= size
        data = self._decrypt(name, head, memoryview(chunks), first, last=last)
        return data[offset - first * _CHUNK_BYTES : end - first * _CHUNK_BYTES]

    def size(self, name: str) -> int:
        """Return the length of an object in bytes, before its encryption."""
        return _plain_length(self.inner.size(self.stored_name(name)))

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects below `prefix/` in any order."""
        for info in self.inner.list_objects(prefix):
            if (name := self._plain_name(info.name)) is not None:
                yield info._replace(name=name, size=_plain_length(info.size))

    def delete(self, name: str) -> None:
        """Remove an object durably. It is no error if it does not exist."""
        self.inner.delete(self.stored_name(name))

    def check_empty(self) -> None:
        """Check that a new repository can begin here."""
        self.inner.check_empty()

    def check_writable(self) -> None:
        """Write something and remove it."""
        self.inner.check_writable()

    def clean(self, now_s: float) -> None:
        """Remove the files that dead writers have left."""
        self.inner.clean(now_s)

    def abandon(self) -> None:
        """Remove what this process is writing."""
        self.inner.abandon()

    def _encrypt(self, name: str, data: bytes) -> bytes:
        salt = blake3(name.encode() + b"\0", key=_subkey(self._newest.key, "salt")).update(data).digest()
        cipher, count = self._cipher(name, self._newest.key, salt), max(1, -(-len(data) // _CHUNK_BYTES))
        stored = bytearray(_HEAD_BYTES + len(data) + count * _TAG_BYTES)
        stored[:_HEAD_BYTES] = _MAGIC + self._newest.id + salt
        plain, target, at = memoryview(data), memoryview(stored), _HEAD_BYTES
        for number in range(count):
            chunk = plain[number * _CHUNK_BYTES : (number + 1) * _CHUNK_BYTES]
            end = at + len(chunk) + _TAG_BYTES
            cipher.encrypt_into(_nonce(number, last=number == count - 1), chunk, None, target[at:end])
            at = end
        return bytes(stored)

    def _decrypt(self, name: str, head: bytes, chunks: memoryview, first: int, *, last: bool) -> bytes:
        """Return the content of successive chunks. `first` is the number of the first one.

        `last` is whether they include the last chunk of the object.
        """
        key = self._keys.get(head[len(_MAGIC) : len(_MAGIC) + ID_BYTES])
        if not head.startswith(_MAGIC) or len(head) < _HEAD_BYTES or key is None or len(chunks) < _TAG_BYTES:
            raise self._damaged(name, "it is not encrypted with a key of this repository")
        cipher = self._cipher(name, key, head[-_SALT_BYTES:])
        count = -(-len(chunks) // _SEALED_CHUNK_BYTES)
        data = bytearray(len(chunks) - count * _TAG_BYTES)
        target = memoryview(data)
        try:
            for number in range(count):
                sealed = chunks[number * _SEALED_CHUNK_BYTES : (number + 1) * _SEALED_CHUNK_BYTES]
                at = number * _CHUNK_BYTES
                nonce = _nonce(first + number, last=last and number == count - 1)
                cipher.decrypt_into(nonce, sealed, None, target[at : at + len(sealed) - _TAG_BYTES])
        except (InvalidTag, ValueError):
            raise self._damaged(name, "its bytes were changed, or it was stored under another name") from None
        return bytes(data)

    def _cipher(self, name: str, key: bytes, salt: bytes) -> AESGCM:
        return AESGCM(blake3(salt + name.encode(), key=_subkey(key, "content")).digest())

    def _damaged(self, name: str, detail: str) -> DamagedObject:
        return DamagedObject(object=self.stored_name(name), repository=self.location, detail=detail)


def _subkey(key: bytes, purpose: str, length: int = 32) -> bytes:
    return blake3(purpose.encode(), key=key).digest(length)


def _nonce(number: int, *, last: bool) -> bytes:
    # The flag detects an object that was cut at the end of a chunk.
    return number.to_bytes(11, "big") + bytes((last,))


def _plain_length(stored: int) -> int:
    body = stored - _HEAD_BYTES
    whole, rest = divmod(body, _SEALED_CHUNK_BYTES)
    return max(0, whole * _CHUNK_BYTES + max(rest - _TAG_BYTES, 0))


def _stored_length(plain: int) -> int:
    return _HEAD_BYTES + plain + max(1, -(-plain // _CHUNK_BYTES)) * _TAG_BYTES
