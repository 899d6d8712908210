"""Finds the changes that POSIX allows a power cut to lose.

On ext4 and XFS, an fsync commits the journal, and with it all earlier changes of names. So a real power cut rarely
reveals that a directory was not synced (Pillai et al., "All File Systems Are Not Created Equal", OSDI 2014).
"""

import fnmatch
import hashlib
import os
import threading
from pathlib import Path

# Locks, RocksDB's log for humans, and files that their next user writes again.
_DISPENSABLE_NAMES = ("LOCK", "lock", "*.lock", "LOG", "LOG.old.*", ".ballast", "rocksdict-config.json")


def _list_paths(root: Path) -> list[Path]:
    """Return the directory, and everything in it that must survive a power cut."""
    return [path for path in (root, *root.rglob("*")) if _is_needed(path.name)]


def _describe_content(path: Path) -> set[str]:
    """Return what an fsync makes durable: the entries of a directory, or the bytes of a file."""
    if path.is_dir():
        return {f"{entry.name} (inode {entry.inode()})" for entry in os.scandir(path) if _is_needed(entry.name)}
    content = path.read_bytes()
    return {f"{len(content)} bytes (hash {hashlib.sha256(content).hexdigest()[:12]})"} if content else set()


def _is_needed(name: str) -> bool:
    return not any(fnmatch.fnmatch(name, pattern) for pattern in _DISPENSABLE_NAMES)


class SyncAudit:
    """Remembers what each file and directory contained at its last fsync. What exists at first counts as synced."""

    def __init__(self, root: Path) -> None:
        self._root = root
        # By device and inode, because a file may be renamed after its fsync.
        self._synced: dict[tuple[int, int], set[str]] = {}
        self._descriptors: list[int] = []
        self._lock = threading.Lock()
        for path in _list_paths(root):
            self.record_sync(path)

    def record_sync(self, path: Path) -> None:
        with self._lock:
            # While a file is open, no new file can get its inode number.
            self._descriptors.append(os.open(path, os.O_PATH))
            self._synced[_identify_file(path)] = _describe_content(path)

    def find_unsynced_changes(self) -> dict[str, set[str]]:
        """Return the differences between each path and its last fsync."""
        changes = {}
        for path in _list_paths(self._root):
            content = _describe_content(path)
            synced_content = self._synced.get(_identify_file(path), set())
            difference = content - synced_content
            # RocksDB does not sync the deletion of obsolete files, because it deletes them again at its next start.
            if not path.match("store/store-*"):
                difference |= synced_content - content
            if difference:
                changes[str(path.relative_to(self._root))] = difference
        return changes

    def close(self) -> None:
        for descriptor in self._descriptors:
            os.close(descriptor)


def _identify_file(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_dev, status.st_ino
