"""Caches a restore's downloads on disk, so that an interrupted restore does not have to download them again.

The next attempt still starts from the beginning and builds a new store, but it reads packs, page tables and change
files from this cache. Each cached object is a directory with one file, called a piece, per downloaded byte range.

The cache sits below decryption and verification. It therefore contains ciphertext if the repository is encrypted, and
corruption in it is detected just like corruption in the repository. That is why files need not be synced, and why an
attempt can use the files of any earlier attempt, even one that restored a different snapshot.

Format: docs/formats/node-directory.md, "An unfinished restore".
"""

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
# The cache evicts objects to keep this much space free. A restore writes less than this between two progress reports.
MIN_FREE_BYTES = 512 << 20
# The file name of a piece is START-END-DIGEST.
_PIECE_NAME = re.compile(r"([0-9]{1,20})-([0-9]{1,20})-([0-9a-f]+)")
# These objects are named after a hash of their content.
_CONTENT_ADDRESSED = (f"{storage.PACKS}/", f"{storage.TABLES}/")


class _Piece(NamedTuple):
    """A cache file that contains the byte range [start, end) of an object."""

    start: int
    end: int
    digest: str
    path: Path


class DownloadCache:
    """One restore attempt's handle on the cache in `directory`. Thread-safe.

    Cache errors never fail a restore: failed writes are ignored, and unreadable data is downloaded again. The caller
    must hold a lock on the directory, and call `close` before releasing it.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock = threading.Lock()
        self._is_closed = False
        self._has_warned = False
        # The keys of the cached objects, oldest first. The value is True if an earlier attempt wrote to the object.
        self._objects: dict[str, bool] = {}
        # Maps stored object names to cache keys, for the objects that this attempt has read.
        self._keys: dict[str, str] = {}
        with contextlib.suppress(OSError):
            entries = sorted(directory.iterdir(), key=os.path.getmtime)
            self._objects = {entry.name: True for entry in entries}

    def attach(self, repository: Repository) -> Repository:
        """Return the repository with this cache in front of its storage.

        A repository on the same file system as the cache is returned unchanged, because the cache would be no faster.
        """
        if not is_bucket_address(repository.location) and _is_same_file_system(repository.location, self._directory):
            return repository
        # The same pack is encrypted differently in each repository.
        scope = repository.id if repository.encrypted else ""
        return repository.wrap_store(lambda store: cast("ObjectStore", _CachedStore(store, self, scope)))

    def register_object(self, stored_name: str, identity: str) -> str:
        """Return an object's cache key. `identity` distinguishes different objects that were stored under one name."""
        key = compute_digest(f"{stored_name}\0{identity}".encode()).hex()
        self._keys[stored_name] = key
        return key

    def list_pieces(self, key: str) -> list[_Piece]:
        """Return an object's pieces sorted by offset, or an empty list unless an earlier attempt cached the object."""
        if not self._objects.get(key):
            return []
        try:
            paths = list((self._directory / key).iterdir())
        except OSError:
            return []
        pieces = [
            _Piece(start=int(match[1]), end=int(match[2]), digest=match[3], path=path)
            for path in paths
            if (match := _PIECE_NAME.fullmatch(path.name))
        ]
        return sorted(pieces)

    def add_piece(self, key: str, start: int, data: bytes) -> None:
        """Cache the bytes of an object that begin at offset `start`, if there is enough disk space."""
        if not data:
            return
        path = self._directory / key / f"{start}-{start + len(data)}-{compute_digest(data).hex()}"
        # Downloads can finish after the attempt. They must not write into a directory that is being removed.
        with self._lock, contextlib.suppress(OSError):
            if self._is_closed:
                return
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            if self._evict_until_free(len(data)):
                self._objects.setdefault(key, False)
                path.parent.mkdir(exist_ok=True)
                path.write_bytes(data)

    def evict_for_space(self, needed_bytes: int = 0) -> None:
        """Evict the oldest objects until `needed_bytes` can be written. The store takes priority over the cache."""
        if self._objects:
            with self._lock, contextlib.suppress(OSError):
                self._evict_until_free(needed_bytes)

    def discard_object(self, stored_name: str) -> bool:
        """Evict a damaged object. Return whether it may have been downloaded by an earlier attempt."""
        with self._lock:
            key = self._keys.get(stored_name, "")
            is_old = self._objects.get(key, False)
            if key in self._objects:
                self._remove_object(key)
            return is_old

    def close(self) -> None:
        """Stop writing to the cache. Existing files are kept. If there are none, the directory is removed."""
        with self._lock:
            self._is_closed = True
            # A full disk evicts everything, and an empty directory must not be mistaken for kept downloads.
            with contextlib.suppress(OSError):
                self._directory.rmdir()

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
    """Return whether a repository is on the same file system as `directory`, which need not exist yet."""
    try:
        existing = next(path for path in (directory, *directory.absolute().parents) if path.exists())
        return Path(location).stat().st_dev == existing.stat().st_dev
    except OSError:
        return True


def _read_piece(piece: _Piece) -> bytes | None:
    """Return the contents of a piece, or None if it is unreadable. Delete the file if a crash left it incomplete."""
    with contextlib.suppress(OSError):
        if piece.path.stat().st_size == piece.end - piece.start:
            data = piece.path.read_bytes()
            if compute_digest(data).hex() == piece.digest:
                return data
        piece.path.unlink()
    return None


class _CachedStore:
    """An `ObjectStore` that reads packs, page tables and change files through the cache.

    Manifests, keys and pins are never cached, because they must reflect the current state of the repository.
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
            # File names are reused if an archive loses its newest files, so add the metadata from the listing.
            # Readers always list a change file before they read it.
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
        """Return a byte range of an object, using cached pieces for its beginning and its end.

        Whatever remains in the middle is downloaded in a single request, and cached. Partial overlaps occur because a
        restore of another recovery point needs mostly the same bytes, but requests them in different ranges.
        """
        if not name.startswith(_CONTENT_ADDRESSED):
            # Other objects can change under the same name, so a cached copy could be stale.
            return self._inner.get_range(name, offset, length)
        key = self._cache.register_object(name, self._scope)
        pieces = self._cache.list_pieces(key)

        # [start, end) is the range that is still missing. Shrink it from the front, and then from the back.
        start = offset
        end = offset + length
        head: list[bytes] = []
        tail: list[bytes] = []
        for piece in pieces:
            covers_start = piece.start <= start < min(piece.end, end)
            if covers_start and (data := _read_piece(piece)) is not None:
                head.append(data[start - piece.start : end - piece.start])
                start += len(head[-1])
        for piece in sorted(pieces, key=lambda piece: piece.end, reverse=True):
            covers_end = start < piece.start < end <= piece.end
            if covers_end and (data := _read_piece(piece)) is not None:
                tail.insert(0, data[: end - piece.start])
                end = piece.start
        if start >= end:
            return b"".join(head)

        downloaded = self._inner.get_range(name, start, end - start)
        self._cache.add_piece(key, start, downloaded)
        if len(downloaded) < end - start:
            # A short read means that the object ends here.
            tail.clear()
        return b"".join((*head, downloaded, *tail))
