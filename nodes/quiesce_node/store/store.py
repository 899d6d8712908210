"""A node's store: manages the active RocksDB directory, and gives readers consistent views of it.

After each commit, the writer publishes the new state, and a view pins the state that was published when it was opened.

Each RocksDB directory is called a generation, and the file `<directory>/CURRENT` points to the active generation. A
checkpoint from the leader is opened as a new generation, and takes effect when CURRENT is atomically replaced, so a
crash leaves either the old or the new state. Open views continue to read the old generation.

All file system operations go through `StoreFileSystem`, which the simulation replaces to inject power failures.
"""

import errno
import os
import re
import shutil
import threading
import zlib
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from rocksdict import RdictIter, Snapshot

from quiesce.errors import ChangeLogOff, DamagedStore, StoreClosed, build_disk_error
from quiesce_core.base import durable_files
from quiesce_node.store.change_log import KEYS_END, ChangeLogView
from quiesce_node.store.checkpoint import PendingCheckpoint
from quiesce_node.store.engine import CACHE_BYTES, CHANGES, FULL_WORKSPACE_BYTES, Batch, Cursor, Engine, close_on_error
from quiesce_node.store.metadata import StoreState, load_state
from quiesce_node.store.view import StoreView

CURRENT_FILE = "CURRENT"
FIRST_GENERATION = "store-1"
_CURRENT_CONTENT = re.compile(r"(store-[1-9][0-9]*) ([0-9a-f]{8})\n")
_MAX_SPARE_ITERATORS = 64
_NO_LOCK = nullcontext()


class Store:
    """The store of a node. It is created if the directory is empty.

    Only the applier's thread writes. Any number of threads may read through views.

    Raises:
        DirectoryInUse: another process has the store open.
        DamagedStore: the directory does not contain a valid store.
        DiskFailed: a disk operation failed.
    """

    def __init__(self, directory: Path, files: StoreFileSystem | None = None) -> None:
        self.directory = directory
        self._files = files = files or StoreFileSystem()
        self._lock = threading.Lock()
        # Held during a commit. `open_view` takes it only if a write raced with the creation of its iterators.
        self._write_lock = threading.Lock()
        name = _read_or_create_current_file(directory, files)
        # If the previous process was killed, CURRENT may be only in the page cache.
        files.sync_directory(directory)
        generation = _Generation(files.open_engine(directory / name))
        with close_on_error(generation.engine.close):
            # RocksDB syncs its own directory, but not that directory's entry in its parent.
            files.sync_directory(directory)
            files.sync_directory(directory.parent)
            self.state = load_state(generation.engine)
            # Remove other directories only after this one was read successfully.
            _remove_stale_directories(directory, name, files)
        self._publish_state(generation, self.state)

    @property
    def engine(self) -> Engine:
        """The RocksDB directory in use. Only the applier may write to it."""
        return self._published.generation.engine

    def open_view(self) -> StoreView:
        """Pin the last published state for reading. The caller must close the view.

        Raises:
            StoreClosed: the store is closed.
        """
        published, iterators = self._pin_published_state()
        if iterators is None:
            iterators = self._open_iterators(published)
        if iterators is None:
            # A write intervened, so the iterators would not match the pinned state. Retry with writes locked out.
            self._unpin_state(published)
            with self._write_lock:
                published, iterators = self._pin_published_state()
                iterators = iterators or published.generation.engine.open_scan_iterators()
        directory = published.generation.engine.directory
        return StoreView(published.snapshots, iterators, published.state, directory, _UnpinCallback(self, published))

    @contextmanager
    def open_change_log(self) -> Iterator[ChangeLogView]:
        """Pin the change log for reading. This waits for a running write.

        Raises:
            ChangeLogOff: the change log is off.
            StoreClosed: the store is closed.
        """
        with ExitStack() as cleanup:
            with self._write_lock:
                published, spare_iterators = self._pin_published_state()
                cleanup.callback(self._unpin_state, published, spare_iterators)
                state = published.state
                engine = published.generation.engine
                if state.change_log is None:
                    raise ChangeLogOff
                cursor = Cursor(engine.open_iterator(CHANGES, KEYS_END))
                cleanup.callback(cursor.close)
            yield ChangeLogView(cursor, engine.directory, state.change_log, state.position, state.databases)

    def close_spare_iterators(self) -> None:
        """Close the cached iterators that no view is using, because they keep obsolete table files alive."""
        spare_iterators = self._published.spare_iterators
        with self._lock:
            unused_iterators = spare_iterators.copy()
            spare_iterators.clear()
        # Release them outside the lock, because closing the last iterator deletes files.
        unused_iterators.clear()

    def commit(self, batch: Batch, state: StoreState) -> None:
        """Write a batch, and publish `state`, the metadata that results from it, to readers."""
        generation = self._published.generation
        with self._write_lock:
            generation.engine.write(batch)
            self.state = state
            self._publish_state(generation, state)

    def begin_checkpoint(self, directory: Path) -> PendingCheckpoint:
        """Return a checkpoint to be assembled in `directory`. It must not be completed once the store is replaced."""
        return self._files.begin_checkpoint(self.engine.directory, directory)

    def create_checkpoint(self, directory: Path, commit_lock: AbstractContextManager[object] = _NO_LOCK) -> StoreState:
        """Copy the store to `directory`, which must not exist, and return the state that the copy contains.

        If another thread commits, it must do so under `commit_lock`, which is held only for the last step. The store
        must not be replaced during this call. The copy is not synced.

        Raises:
            DamagedStore, DiskFailed: see `PendingCheckpoint`. In that case, `directory` is not created.
        """
        temporary_path = directory.with_name(f".{directory.name}.part")
        remove_temporary_files = partial(self._files.remove_tree, temporary_path)
        remove_temporary_files()
        pending = self.begin_checkpoint(temporary_path)
        with close_on_error(remove_temporary_files):
            pending.link_tables()
            with commit_lock:
                pending.complete()
                state = self.state
            self._files.move(temporary_path, directory)
        return state

    def replace_with_checkpoint(self, directory: Path) -> None:
        """Atomically replace the store's contents with the checkpoint in `directory`, which is moved into the store.

        The switch happens when the CURRENT file is rewritten. The old files are removed once their last view is closed.

        Raises:
            DamagedStore: the checkpoint is invalid. The old state is kept.
        """
        files = self._files
        old_generation = self._published.generation
        number = int(old_generation.engine.directory.name.removeprefix("store-")) + 1
        new_directory = self.directory / f"store-{number}"
        _move_checkpoint(directory, new_directory, files)
        generation = _Generation(files.open_engine(new_directory, strict_wal=True))
        with close_on_error(generation.engine.close):
            state = load_state(generation.engine)
            files.write_durably(self.directory / CURRENT_FILE, encode_current_file(new_directory.name))
        with self._write_lock:
            self.state = state
            self._publish_state(generation, state)
            self._retire_generation(old_generation, remove=True)

    def close(self, *, sync: bool = True) -> None:
        """Sync the store, unless `sync` is False, and close it. The store is closed even if the sync fails.

        Open views can still be read.
        """
        with self._lock:
            generation = self._published.generation
            if generation.retired:
                return
        try:
            if sync:
                generation.engine.sync()
        finally:
            with self._write_lock:
                self._retire_generation(generation, remove=False)

    def _publish_state(self, generation: _Generation, state: StoreState) -> None:
        # The snapshots are consistent across column families, because the single writer calls this between writes.
        engine = generation.engine
        published = _PublishedState(generation, state, engine.create_snapshots(), engine.get_sequence_number())
        with self._lock:
            self._published = published

    def _pin_published_state(self) -> tuple[_PublishedState, dict[str, RdictIter] | None]:
        """Register a new view. Return the published state, and cached iterators over it if any are available."""
        with self._lock:
            published = self._published
            if published.generation.retired:
                raise StoreClosed
            published.generation.views += 1
            iterators = published.spare_iterators.pop() if published.spare_iterators else None
            return published, iterators

    def _open_iterators(self, published: _PublishedState) -> dict[str, RdictIter] | None:
        """Return iterators over a published state, or None if there was a write after it."""
        engine = published.generation.engine
        try:
            iterators = engine.open_scan_iterators()
            return iterators if engine.get_sequence_number() == published.sequence else None
        except KeyError, AttributeError:
            # The engine was closed concurrently.
            return None

    def _unpin_state(self, published: _PublishedState, iterators: dict[str, RdictIter] | None = None) -> None:
        """Unregister a view, and cache its iterators. Remove a replaced generation when its last view closes."""
        generation = published.generation
        with self._lock:
            generation.views -= 1
            current = self._published.generation
            if (
                iterators is not None
                and self._published is published
                and len(published.spare_iterators) < _MAX_SPARE_ITERATORS
            ):
                published.spare_iterators.append(iterators)
            remove = generation.retired and generation.views == 0 and generation is not current
        if remove:
            self._files.remove_tree(generation.engine.directory)

    def _retire_generation(self, generation: _Generation, *, remove: bool) -> None:
        with self._lock:
            generation.retired = True
            if self._published.generation is generation:
                self._published = _PublishedState(generation, self._published.state)
            unused = generation.views == 0
        generation.engine.close()
        if remove and unused:
            self._files.remove_tree(generation.engine.directory)


class _Generation:
    """A RocksDB directory, and the number of views that read it."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.views = 0
        self.retired = False


@dataclass(frozen=True, slots=True)
class _PublishedState:
    generation: _Generation
    state: StoreState
    snapshots: Mapping[str, Snapshot] = field(default_factory=dict)
    # RocksDB's sequence number of the last change in this state.
    sequence: int = 0
    # Idle iterators over exactly this state, which new views can reuse.
    spare_iterators: list[dict[str, RdictIter]] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class _UnpinCallback:
    store: Store
    published: _PublishedState

    def __call__(self, iterators: dict[str, RdictIter] | None) -> None:
        self.store._unpin_state(self.published, iterators)  # noqa: SLF001 one class in two parts


class StoreFileSystem:
    """The real file system, and RocksDB on it. Disk errors raise DiskFailed. For the arguments see `Engine`."""

    def __init__(
        self,
        workspace_bytes: int = FULL_WORKSPACE_BYTES,
        *,
        compactions_paused: bool = False,
        cache_bytes: int = CACHE_BYTES,
    ) -> None:
        self._cache_bytes = cache_bytes
        self._workspace_bytes = workspace_bytes
        self._compactions_paused = compactions_paused

    def open_engine(self, directory: Path, *, strict_wal: bool = False) -> Engine:
        """Open a RocksDB directory, and create it if it is missing. Raises the same errors as Engine."""
        return Engine(
            directory,
            strict_wal=strict_wal,
            workspace_bytes=self._workspace_bytes,
            compactions_paused=self._compactions_paused,
            cache_bytes=self._cache_bytes,
        )

    def begin_checkpoint(self, source: Path, directory: Path) -> PendingCheckpoint:
        """Return a checkpoint of an open RocksDB directory, without touching the disk yet."""
        return PendingCheckpoint(source, directory)

    def make_directory(self, directory: Path) -> None:
        """Create a directory and its missing parents."""
        directory.mkdir(parents=True, exist_ok=True)

    def exists(self, path: Path) -> bool:
        """Return whether a path exists."""
        return path.exists()

    def list_directories(self, directory: Path) -> list[Path]:
        """Return the subdirectories of a directory, sorted by name. Empty if the directory does not exist."""
        return sorted(entry for entry in directory.iterdir() if entry.is_dir()) if directory.exists() else []

    def read_text(self, path: Path) -> str:
        """Return the content of a small file."""
        return path.read_text()

    def write_durably(self, path: Path, content: bytes) -> None:
        """Replace a small file atomically. After a crash, it contains either the old or the new content."""
        durable_files.write_durably(path, content)

    def move(self, source: Path, target: Path) -> None:
        """Move a directory to a path that does not exist, possibly in another file system.

        The move is not durable yet.
        """
        try:
            # If the target existed, shutil.move would move the directory into it.
            if target.exists():
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST))
            shutil.move(source, target)
        except OSError as error:
            raise build_disk_error("moving", source, error) from error

    def sync_directory(self, directory: Path) -> None:
        """Make a directory's entries durable."""
        durable_files.sync_directory(directory)

    def sync_tree(self, directory: Path) -> None:
        """Make a directory without subdirectories durable, with all its files."""
        durable_files.sync_tree(directory)

    def remove_tree(self, directory: Path) -> None:
        """Remove a directory tree, if it exists."""
        durable_files.remove_tree(directory)


def replace_damaged_store(directory: Path, checkpoint: Path, aside: Path, files: StoreFileSystem) -> int:
    """Replace a damaged store with a checkpoint, without opening the damaged store. Its files are moved to `aside`.

    Returns the log index of the new store. The replacement is not atomic, so the caller must retry it after a crash.

    Raises:
        DamagedStore, NodeBelowLevel: the checkpoint cannot be used. Nothing has changed.
        DiskFailed: a disk operation failed.
    """
    with closing(files.open_engine(checkpoint, strict_wal=True)) as engine:
        index, _ = load_state(engine).applied
    if not index:
        raise DamagedStore(path=checkpoint, detail="it does not contain a store")

    files.make_directory(directory)
    files.make_directory(aside)
    files.sync_directory(directory.parent)
    for old_directory in files.list_directories(directory):
        files.remove_tree(aside / old_directory.name)
        files.move(old_directory, aside / old_directory.name)
    files.sync_directory(aside)

    # The name must be new, because this process may still have the old store open, even if its directory was deleted.
    new_directory = directory / f"store-{index}"
    _move_checkpoint(checkpoint, new_directory, files)
    files.write_durably(directory / CURRENT_FILE, encode_current_file(new_directory.name))
    return index


def _move_checkpoint(checkpoint: Path, target: Path, files: StoreFileSystem) -> None:
    """Durably move a checkpoint into the store directory."""
    files.remove_tree(target)
    if not files.exists(checkpoint / "CURRENT"):
        raise DamagedStore(path=checkpoint, detail="it does not contain a store")
    files.sync_tree(checkpoint)
    files.move(checkpoint, target)
    files.sync_tree(target)
    files.sync_directory(target.parent)


def encode_current_file(name: str) -> bytes:
    """Return the contents of a CURRENT file that points to the directory `name`."""
    return f"{name} {zlib.crc32(name.encode()):08x}\n".encode()


def find_current_directory(directory: Path, files: StoreFileSystem | None = None) -> Path | None:
    """Return the RocksDB directory that the store's CURRENT file points to, or None if there is no store yet.

    Raises:
        DamagedStore: CURRENT is missing or damaged, or points to a directory that does not exist.
    """
    files = files or StoreFileSystem()
    current = directory / CURRENT_FILE
    existing_names = [entry.name for entry in files.list_directories(directory)]
    if not files.exists(current):
        if any(name != FIRST_GENERATION for name in existing_names):
            raise DamagedStore(path=directory, detail=f"{CURRENT_FILE} is missing")
        return None
    try:
        name = _parse_current_file(files.read_text(current))
    except ValueError as error:
        raise DamagedStore(path=current, detail=str(error)) from error
    # A new store writes CURRENT before it creates its first directory.
    is_new_store = name == FIRST_GENERATION and not existing_names
    if name not in existing_names and not is_new_store:
        raise DamagedStore(path=directory, detail=f"{name} is missing")
    return directory / name


def _parse_current_file(text: str) -> str:
    if not (match := _CURRENT_CONTENT.fullmatch(text)):
        raise ValueError(f"it contains `{text}` instead of a directory name and checksum")
    name = match[1]
    if zlib.crc32(name.encode()) != int(match[2], 16):
        raise ValueError(f"its checksum does not match `{name}`")
    return name


def _read_or_create_current_file(directory: Path, files: StoreFileSystem) -> str:
    files.make_directory(directory)
    current_directory = find_current_directory(directory, files)
    if current_directory is None:
        files.write_durably(directory / CURRENT_FILE, encode_current_file(FIRST_GENERATION))
        return FIRST_GENERATION
    return current_directory.name


def _remove_stale_directories(directory: Path, current_name: str, files: StoreFileSystem) -> None:
    """Remove any directories left behind by an interrupted `replace_with_checkpoint`."""
    for entry in files.list_directories(directory):
        if entry.name != current_name:
            files.remove_tree(entry)
