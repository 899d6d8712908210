"""Tracks the snapshot files that callers upload for a recovery.

A file and its passphrase exist only on the coordinator that received them, so they do not survive a takeover.
"""

import asyncio
import contextlib
import secrets
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from quiesce.errors import UploadGone
from quiesce_coordinator.jobs.recovery.model import RecoverySource
from quiesce_coordinator.jobs.spool import Spool, SpoolDirectory


@dataclass(slots=True)
class SnapshotUpload:
    """An uploaded file. It is deleted once both the upload call and any job that uses the file have finished."""

    id: str
    user: str
    directory: SpoolDirectory
    source: RecoverySource
    resources: contextlib.ExitStack
    holder_count: int = 0
    taken_by_job: asyncio.Event = field(default_factory=asyncio.Event)


class SnapshotUploads:
    """The uploaded files on this coordinator. `spool` limits their number and size."""

    def __init__(self, spool: Spool) -> None:
        self._spool = spool
        self._uploads: dict[str, SnapshotUpload] = {}

    @contextlib.contextmanager
    def create(self, user: str, file_name: str, passphrase: str) -> Iterator[SnapshotUpload]:
        """Register a new upload, and hold its directory while the block runs. Raises SpoolFull or a disk error."""
        resources = contextlib.ExitStack()
        directory = resources.enter_context(self._spool.allocate_directory())
        source = RecoverySource(file=str(directory.path / "file"), name=file_name, passphrase=passphrase)
        upload = SnapshotUpload(secrets.token_hex(16), user, directory, source, resources)
        self._uploads[upload.id] = upload
        release = self._hold(upload)
        try:
            yield upload
        finally:
            release()

    def find_source(self, upload_id: str, user: str) -> RecoverySource:
        """Return the location of a file that `user` uploaded. Raises UploadGone."""
        upload = self._uploads.get(upload_id)
        if upload is None or upload.user != user:
            raise UploadGone
        return upload.source

    def hold_for_job(self, upload_id: str) -> Callable[[], None]:
        """Keep a file, if it exists, until the returned function is called."""
        upload = self._uploads.get(upload_id)
        return (lambda: None) if upload is None else self._hold(upload)

    def end_call(self, upload_id: str) -> None:
        """Let the upload call return. The job must be stored first, because a failed request may be retried."""
        if upload := self._uploads.get(upload_id):
            upload.taken_by_job.set()

    def _hold(self, upload: SnapshotUpload) -> Callable[[], None]:
        upload.holder_count += 1

        def release() -> None:
            upload.holder_count -= 1
            if not upload.holder_count:
                del self._uploads[upload.id]
                upload.resources.close()

        return release
