"""Takes checkpoints: copies of an open RocksDB directory that consist of hard links. See docs/decisions/0003.

Nothing is synced, so a checkpoint survives a process crash, but a power failure may destroy it. It may also contain
tables that its MANIFEST does not list, because they are obsolete or still being written. RocksDB ignores them.
"""

import contextlib
import os
import shutil
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path

from quiesce.errors import DamagedStore, build_disk_error
from quiesce.limits import MEBIBYTE
from quiesce_node.store.rocksdb_files import find_manifest

# A hard-linked WAL's name records how many of its bytes belong to the checkpoint, as in `000008.first-512.log`.
_WAL_LENGTH_INFIX = ".first-"
_CONFIGURATION_FILE = "rocksdict-config.json"


class PendingCheckpoint:
    """A checkpoint of the RocksDB directory `source` that is being assembled in `directory`.

    A large store has thousands of tables, so `link_tables` links them while writes continue. Writes then pause only for
    `complete`, which adds what has changed since. Any thread may call these methods, and one call waits for another.

    Raises:
        DamagedStore: the source has lost its directory or its MANIFEST. Any method may raise this.
        DiskFailed: a disk operation failed, or the disk is full.
    """

    def __init__(self, source: Path, directory: Path) -> None:
        self.directory = directory
        self._source = source
        self._lock = threading.Lock()
        # RocksDB never reuses a file name while it is open, so these links stay valid.
        self._linked_tables: set[str] = set()
        self._is_closed = False

    def link_tables(self) -> None:
        """Link the tables that exist now. Writes may run. Does nothing after `complete` or `cancel`."""
        with self._lock, self._translate_errors():
            if not self._is_closed:
                self.directory.mkdir(parents=True, exist_ok=True)
                self._add_tables(self._list_new_files())

    def complete(self) -> None:
        """Add all remaining files, so that the checkpoint has the store's current state. No write may run."""
        with self._lock, self._translate_errors():
            self._is_closed = True
            self.directory.mkdir(parents=True, exist_ok=True)
            # An attempt fails only if a flush or a compaction ends during it. Without writes, they run out of work.
            while not self._try_to_complete():
                pass

    def cancel(self) -> None:
        """Wait for a running call, and add no more files, so that the caller can remove the directory."""
        with self._lock:
            self._is_closed = True

    def _try_to_complete(self) -> bool:
        """Add the new tables, the write-ahead logs and the MANIFEST. Return False if a file may be missing.

        RocksDB deletes files in the background, but it always updates the MANIFEST first. The checkpoint is therefore
        complete if the MANIFEST did not change while the files were being linked.
        """
        manifest = find_manifest(self._source)
        if manifest is None:
            raise DamagedStore(path=self._source, detail="it does not contain a store")
        try:
            content = manifest.read_bytes()
        except FileNotFoundError:
            return False

        names = self._list_new_files()
        self._add_tables(names)
        wal_paths = self._add_wals(names)
        if not self._is_unchanged(manifest, len(content)):
            for path in wal_paths:
                path.unlink()
            return False

        (self.directory / manifest.name).write_bytes(content)
        (self.directory / "CURRENT").write_text(f"{manifest.name}\n")
        if _CONFIGURATION_FILE in names:
            # rocksdict rewrites this file whenever it opens a directory, so it must not be shared.
            shutil.copyfile(self._source / _CONFIGURATION_FILE, self.directory / _CONFIGURATION_FILE)
        return True

    def _is_unchanged(self, manifest: Path, size_bytes: int) -> bool:
        try:
            return manifest.stat().st_size == size_bytes and find_manifest(self._source) == manifest
        except FileNotFoundError:
            return False

    def _list_new_files(self) -> set[str]:
        try:
            # `Path.iterdir` would take several times as long for a large store.
            return set(os.listdir(self._source)) - self._linked_tables  # noqa: PTH208
        except FileNotFoundError as error:
            raise DamagedStore(path=self._source, detail="it is missing") from error

    def _add_tables(self, names: Iterable[str]) -> None:
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                if name.endswith(".sst") and _link_or_copy(f"{self._source}/{name}", f"{self.directory}/{name}"):
                    self._linked_tables.add(name)

    def _add_wals(self, names: Iterable[str]) -> list[Path]:
        """Link the write-ahead logs among `names`, and return their paths in the checkpoint."""
        wal_names = sorted((name for name in names if name.endswith(".log")), key=lambda name: (len(name), name))
        paths = []
        for name in wal_names:
            source = self._source / name
            target = self.directory / name
            with contextlib.suppress(FileNotFoundError):
                if name == wal_names[-1]:
                    # RocksDB still appends to the newest WAL. Copying it can take 30 ms, so only record its current
                    # length, and let the reader make the copy. See `trim_linked_wal`.
                    target = target.with_stem(f"{source.stem}{_WAL_LENGTH_INFIX}{source.stat().st_size}")
                _link_or_copy(str(source), str(target))
                paths.append(target)
        return paths

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise build_disk_error("checkpoint", self.directory, error) from error


def _link_or_copy(source: str, target: str) -> bool:
    """Hard-link a file and return True, or copy it if the file system cannot link it. Raises OSError.

    A copy misses what RocksDB appends later, so the caller must repeat the call for the same file.
    """
    try:
        os.link(source, target)
    except FileNotFoundError:
        raise
    except OSError:
        copy = Path(target)
        if not copy.exists() or copy.stat().st_size != Path(source).stat().st_size:
            shutil.copyfile(source, target)
        return False
    return True


def trim_linked_wal(directory: Path) -> None:
    """Replace a checkpoint's hard-linked WAL with a copy that omits anything the live store has appended since.

    Raises:
        DiskFailed: a disk operation failed, or the disk is full.
    """
    for link in directory.glob(f"*{_WAL_LENGTH_INFIX}*.log"):
        number, _, length = link.stem.partition(_WAL_LENGTH_INFIX)
        temporary_path = directory / f"{number}.{os.getpid()}.part"
        try:
            with link.open("rb") as source, temporary_path.open("wb") as copy:
                remaining_bytes = int(length)
                while remaining_bytes and (chunk := source.read(min(remaining_bytes, MEBIBYTE))):
                    remaining_bytes -= copy.write(chunk)
            temporary_path.replace(directory / f"{number}.log")
            link.unlink()
        except OSError as error:
            raise build_disk_error("copy", link, error) from error
