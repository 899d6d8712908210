"""Keeps what a restore has downloaded, so that the next attempt after an interruption does not download it again.

The next attempt starts from its first step and builds a new store. It only reads packs, page tables and change files
from this cache instead of the repository. The cache lies below decryption and all checks. So it contains ciphertext if
the repository is encrypted, and a wrong byte in it is detected like a wrong byte in the repository. That is why an
attempt may use the files of any earlier one, even of another snapshot, and why no file is synced.

Format: docs/formats/node-directory.md, "An unfinished restore".
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple, cast

import structlog

from quiesce_core.base.paths import is_bucket_address, read_free_bytes
from quiesce_core.repository import Repository
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.storage import ObjectInfo, ObjectStore
from quiesce_core.snapshot.containers import MAX_SEALED_BYTES, compute_digest

_log = structlog.get_logger("restore")
# The cache shrinks to leave this much free. That is more than a restore writes between two reports of its progress.
MIN_FREE_BYTES = 512 << 20
_PIECE_NAME = re.compile(r"([0-9]{1,20})-([0-9]{1,20})-([0-9a-f]+)")
# The names of these objects follow from their content.
_CONTENT_ADDRESSED = (f"{storage.PACKS}/", f"{storage.TABLES}/")


class _Piece(NamedTuple):
    """A file with the bytes of an object from `start` to `end`."""

    start: int
    end: int
    digest: str
    path: Path


class DownloadCache:
    """The cache in `directory`, for one attempt. Any thread may use it.

    It never fails a restore: what cannot be written is not kept, and what cannot be read is downloaded again. The
    caller holds a lock on the directory, and calls `close` before it releases the lock.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock = threading.Lock()
        self._is_closed = False
        self._has_warned = False
        # The keys of the cached objects, the oldest first. The value is whether an earlier attempt has written to it.
        self._objects: dict[str, bool] = {}
        # The keys by the stored names of the objects that this attempt has read.
        self._keys: dict[str, str] = {}
        with contextlib.suppress(OSError):
            entries = sorted(directory.iterdir(), key=os.path.getmtime)
            self._objects = {entry.name: True for entry in entries}

    def attach(self, repository: Repository) -> Repository:
        """Return the repository with this cache in front of its storage.

        A repository on the file system of the cache is returned as it is, because the cache would be no faster.
        """
        if not is_bucket_address(repository.location) and _is_same_file_system(repository.location, self._directory):
            return repository
        # The same pack has different ciphertexts in two repositories.
        scope = repository.id if repository.encrypted else ""
        return repository.wrap_store(lambda store: cast("ObjectStore", _CachedStore(store, self, scope)))

    def register_object(self, stored_name: str, identity: str) -> str:
        """Return the key of an object. `identity` distinguishes it from other objects that have had its name."""
        key = compute_digest(f"{stored_name}\0{identity}".encode()).hex()
        self._keys[stored_name] = key
        return key

    def list_pieces(self, key: str) -> list[_Piece]:
        """Return the pieces of an object in the order of their offsets, if an earlier attempt has stored any."""
        if not self._objects.get(key):
            return []
        try:
            paths = list((self._directory / key).iterdir())
        except OSError:
            return []
        matches = ((_PIECE_NAME.fullmatch(path.name), path) for path in paths)
        return sorted(_Piece(int(match[1]), int(match[2]), match[3], path) for match, path in matches if match)

    def add_piece(self, key: str, start: int, data: bytes) -> None:
        """Keep a part of an object."""
        if not data:
            return
        path = self._directory / key / f"{start}-{start + len(data)}-{compute_digest(data).hex()}"
        # Requests may still end after the attempt. They must not write into a directory that is being removed.
        with self._lock, contextlib.suppress(OSError):
            if self._is_closed:
                return
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            if self._evict_until_free(len(data)):
                self._objects.setdefault(key, False)
                path.parent.mkdir(exist_ok=True)
                path.write_bytes(data)

    def free_space(self, needed_bytes: int = 0) -> None:
        """Remove the oldest objects until `needed_bytes` can be written. The store has priority over the cache."""
        if self._objects:
            with self._lock, contextlib.suppress(OSError):
                self._evict_until_free(needed_bytes)

    def discard_object(self, stored_name: str) -> bool:
        """Remove an object that was found damaged. Return whether its bytes may have come from an earlier attempt."""
        with self._lock:
            key = self._keys.get(stored_name, "")
            is_old = self._objects.get(key, False)
            if key in self._objects:
                self._remove_object(key)
            return is_old

    def close(self) -> None:
        """Write nothing from now on. The files stay."""
        with self._lock:
            self._is_closed = True

    def _evict_until_free(self, needed_bytes: int) -> bool:
        while read_free_bytes(self._directory) < MIN_FREE_BYTES + needed_bytes:
            if not self._has_warned:
                self._has_warned = True
                _log.info("the disk is too small to keep all downloads until the end", path=str(self._directory))
            if not self._objects:
                return False
            self._remove_object(next(iter(self._objects)))
        return True

    def _remove_object(self, key: str) -> None:
        del self._objects[key]
        shutil.rmtree(self._directory / key, ignore_errors=True)


def _is_same_file_system(location: str, directory: Path) -> bool:
    """Return whether a repository is on the file system on which a directory is, or will be created."""
    try:
        existing = next(path for path in (directory, *directory.absolute().parents) if path.exists())
        return Path(location).stat().st_dev == existing.stat().st_dev
    except OSError:
        return True


def _read_piece(piece: _Piece) -> bytes | None:
    """Return the bytes of a piece. If a crash has torn its file, remove the file and return None."""
    with contextlib.suppress(OSError):
        if piece.path.stat().st_size == piece.end - piece.start:
            data = piece.path.read_bytes()
            if compute_digest(data).hex() == piece.digest:
                return data
        piece.path.unlink()
    return None


class _CachedStore:
    """An `ObjectStore` that reads packs, page tables and change files through the cache.

    Manifests, keys and pins always come from the repository, because they say what is valid now.
    """

    def __init__(self, inner: ObjectStore, cache: DownloadCache, scope: str) -> None:
        self._inner = inner
        self._cache = cache
        self._scope = scope
        self._change_files: dict[str, ObjectInfo] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        for info in self._inner.list_objects(prefix):
            if info.name.startswith(f"{storage.CHANGES}/"):
                self._change_files[info.name] = info
            yield info

    def get(self, name: str, limit: int = MAX_SEALED_BYTES) -> bytes:
        if name.startswith(_CONTENT_ADDRESSED):
            identity = f"{self._scope} whole"
        elif info := self._change_files.get(name):
            # If an archive loses its last files, new files get their names. The reader lists a file before it reads it.
            identity = f"{self._inner.location} {info.size} {info.modified_ms} {info.version}"
        else:
            return self._inner.get(name, limit)
        key = self._cache.register_object(name, identity)
        for piece in self._cache.list_pieces(key):
            if piece.end <= limit and (data := _read_piece(piece)) is not None:
                return data
        data = self._inner.get(name, limit)
        self._cache.add_piece(key, 0, data)
        return data

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        """Return a part of an object, with at most one request: from the first to the last byte that is not cached.

        An attempt at another recovery point needs mostly the same bytes, but it divides them into other ranges.
        """
        if not name.startswith(_CONTENT_ADDRESSED):
            return self._inner.get_range(name, offset, length)
        key = self._cache.register_object(name, self._scope)
        pieces = self._cache.list_pieces(key)
        # The range that is still missing.
        start = offset
        end = offset + length
        head: list[bytes] = []
        tail: list[bytes] = []
        for piece in pieces:
            if piece.start <= start < min(piece.end, end) and (data := _read_piece(piece)) is not None:
                head.append(data[start - piece.start : end - piece.start])
                start += len(head[-1])
        for piece in sorted(pieces, key=lambda piece: piece.end, reverse=True):
            if start < piece.start < end <= piece.end and (data := _read_piece(piece)) is not None:
                tail.insert(0, data[: end - piece.start])
                end = piece.start
        if start >= end:
            return b"".join(head)
        downloaded = self._inner.get_range(name, start, end - start)
        self._cache.add_piece(key, start, downloaded)
        if len(downloaded) < end - start:
            # The object ends here.
            tail.clear()
        return b"".join((*head, downloaded, *tail))
