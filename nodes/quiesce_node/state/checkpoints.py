"""The checkpoints for backups. Each belongs to the backup lease, and its directory is named after the lease's epoch.

The applier must take such a checkpoint at an exact log position, but clients wait for the applier. So the work that
grows with the store runs in the background: linking the tables when the lease is granted, and removing them afterwards.
"""

import contextlib
import itertools
from collections.abc import Callable
from functools import partial
from pathlib import Path

from quiesce.errors import DamagedStore, DiskFailed
from quiesce_core.base.waiting import Notifier
from quiesce_node.store.checkpoint import PendingCheckpoint
from quiesce_node.store.store import Store, StoreFileSystem

# Runs a function that uses the disk on another thread. The function may raise DiskFailed.
RunInBackground = Callable[[Callable[[], None]], None]


class Checkpoints:
    """Manages the checkpoint directories `<data>/checkpoints/<epoch>`. Each is either complete or absent.

    Only the applier's thread may call the methods that change them. These raise DiskFailed if a disk operation fails.
    """

    def __init__(
        self, directory: Path, files: StoreFileSystem, run_in_background: RunInBackground, epoch: int | None
    ) -> None:
        """Remove whatever the previous process has left, except the checkpoint of the current lease `epoch`."""
        self.directory = directory
        self._files = files
        self._run_in_background = run_in_background
        self._temporary_numbers = itertools.count(1)
        # What `prepare` has begun, and for which lease.
        self._pending: PendingCheckpoint | None = None
        self._pending_epoch = 0
        # The last checkpoint whose tables the background thread has linked.
        self._prepared: PendingCheckpoint | None = None
        # Notified when `is_preparing` may have changed.
        self.changed = Notifier()
        for entry in files.list_directories(directory):
            if entry.name != str(epoch):
                files.remove_tree(entry)

    @property
    def is_preparing(self) -> bool:
        """Whether `create` would still have to wait for tables to be linked. Any thread may read this."""
        return self._pending not in (None, self._prepared)

    def prepare(self, store: Store, epoch: int) -> None:
        """Start linking the store's tables in the background, because the lease `epoch` will need a checkpoint."""
        self.cancel_preparation()
        pending = store.begin_checkpoint(self._choose_temporary_path())
        self._pending = pending
        self._pending_epoch = epoch
        self._run_in_background(partial(self._link_tables, pending))
        self.changed.notify()

    def cancel_preparation(self) -> None:
        """Remove what `prepare` has linked, because it pins obsolete tables. Call this if the store is replaced."""
        if (pending := self._take_pending()) is not None:
            self._run_in_background(partial(self._discard, pending))

    def create(self, store: Store, epoch: int) -> None:
        """Take a checkpoint of the store, with or without `prepare`. It replaces an earlier one of the same epoch.

        It is not synced, which is safe because `DataDirectory.find_checkpoint` ignores it after a power failure.
        """
        directory = self.get_path(epoch)
        if self._files.exists(directory):
            self._remove(directory)
        pending = self._take_pending() or store.begin_checkpoint(self._choose_temporary_path())
        pending.complete()
        self._files.move(pending.directory, directory)

    def list_epochs(self) -> list[int]:
        """Return the epochs that have a checkpoint, in ascending order."""
        return sorted(
            int(entry.name)
            for entry in self._files.list_directories(self.directory)
            if entry.name.isascii() and entry.name.isdigit()
        )

    def get_path(self, epoch: int) -> Path:
        """Return the path of an epoch's checkpoint, which may not exist."""
        return self.directory / str(epoch)

    def remove_all_except(self, epoch: int | None) -> None:
        """Remove all checkpoints except the one for `epoch`. Their files are deleted in the background."""
        if self._pending_epoch != epoch:
            self.cancel_preparation()
        for other_epoch in self.list_epochs():
            if other_epoch != epoch:
                self._remove(self.get_path(other_epoch))

    def _remove(self, directory: Path) -> None:
        # Rename it first, so that neither a worker nor the next process finds a checkpoint that lacks some files.
        temporary_path = self._choose_temporary_path()
        try:
            self._files.move(directory, temporary_path)
        except DiskFailed:
            # The disk has no space for the new name, or another thread is removing the checkpoint to free space.
            self._files.remove_tree(directory)
        self._run_in_background(partial(self._files.remove_tree, temporary_path))

    def _take_pending(self) -> PendingCheckpoint | None:
        pending = self._pending
        if pending is not None:
            self._pending = None
            self.changed.notify()
        return pending

    def _choose_temporary_path(self) -> Path:
        return self.directory / f".{next(self._temporary_numbers)}.part"

    # --- on the background thread

    def _link_tables(self, pending: PendingCheckpoint) -> None:
        # The store may have been replaced meanwhile. If an error is real, `create` meets it again and raises it.
        with contextlib.suppress(DamagedStore, DiskFailed):
            pending.link_tables()
        self._prepared = pending
        self.changed.notify()

    def _discard(self, pending: PendingCheckpoint) -> None:
        pending.cancel()
        self._files.remove_tree(pending.directory)
