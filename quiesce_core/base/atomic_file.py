"""A large file that a user has named. It appears under its name only when it is complete and durable."""

from __future__ import annotations

import contextlib
import errno
import os
from pathlib import Path

from quiesce import reasons
from quiesce.errors import FileUnusable
from quiesce_core.base.durable_files import fsync
from quiesce_core.base.file_locks import lock_file


def build_write_error(name: object, error: OSError) -> FileUnusable:
    """Return the error for a user's file that cannot be written."""
    disk_full_hint = "; the disk is full" if error.errno == errno.ENOSPC else ""
    return FileUnusable(file=name, detail=f"{error.strerror or error}{disk_full_hint}")


class AtomicFile:
    """Write to `file`, which is `<path>.tmp`. Then call `publish`, and in any case `discard`.

    Raises FileExists if the file exists and `overwrite` is not set, and FileUnusable if the file cannot be written.
    """

    def __init__(self, path: Path, *, overwrite: bool, buffer_bytes: int = -1, secret: bool = False) -> None:
        """Open the temporary file. Only the owner can read a `secret`."""
        self.path = path
        self._overwrite = overwrite
        try:
            if not overwrite and path.exists():
                raise reasons.file_exists(file=path)
            # Publishing replaces the existing file. This must not happen to a directory, or to /dev/null.
            if path.exists() and not path.is_file():
                raise FileUnusable(file=path, detail="it is not a regular file")
            self.temporary_path = path.with_name(path.name + ".tmp")
            # Two writers of the same name must not mix. The file of a dead process is reused.
            descriptor = lock_file(self.temporary_path, 0o600 if secret else 0o644)
            self.file = os.fdopen(descriptor, "wb", buffering=buffer_bytes)
            self.file.truncate(0)
            if secret:
                # A reused file may have another mode. FAT has no modes, and refuses this.
                with contextlib.suppress(PermissionError):
                    os.fchmod(descriptor, 0o600)
        except BlockingIOError:
            raise FileUnusable(file=path, detail="another process is writing it") from None
        except OSError as error:
            raise build_write_error(path, error) from error

    def publish(self) -> None:
        """Make the content durable and give the file its final name. Blocks on the disk."""
        try:
            self.file.flush()
            os.fsync(self.file.fileno())
            if self._overwrite:
                self.temporary_path.replace(self.path)
            else:
                self._publish_without_overwrite()
            fsync(self.path.parent)
        except OSError as error:
            raise build_write_error(self.path, error) from error
        self.file.close()

    def _publish_without_overwrite(self) -> None:
        try:
            # Unlike a rename, a link never replaces a file that was created in the meantime.
            os.link(self.temporary_path, self.path)
        except FileExistsError:
            raise reasons.file_exists(file=self.path) from None
        except OSError:
            # The file system has no hard links.
            if self.path.exists():
                raise reasons.file_exists(file=self.path) from None
            self.temporary_path.replace(self.path)
        else:
            self.temporary_path.unlink()

    def discard(self) -> None:
        """Remove the temporary file, unless it was published. Never raises."""
        if not self.file.closed:
            with contextlib.suppress(OSError):
                self.temporary_path.unlink(missing_ok=True)
                self.file.close()
