"""The first steps to open or create a repository: its storage, and the format file in it.

Format: docs/formats/repository.md.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from quiesce.errors import DamagedObject, RepositoryUnusable
from quiesce_core.base.paths import Bucket, supports_versions
from quiesce_core.base.store_timeouts import RetryLimit
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.repository.storage.storage import DirectoryStore, ObjectStore
from quiesce_core.snapshot.containers import (
    COMPRESSIONS,
    DEFAULT_COMPRESSION,
    Compression,
    MalformedObject,
    seal_json,
    unseal_json,
)

_FORMAT_NAME = "quiesce-repository"
# The encryption that version 2 of the format has.
ENCRYPTION = "aes-256-gcm"
# A lock cannot be undone, so a typing error must not lock objects for a century.
MAX_LOCK_DAYS = 3_650
_REPOSITORY_ID = re.compile(r"[A-Za-z0-9_-]{1,128}")


class FormatFile(NamedTuple):
    """The content of a format file. `compression` is how backups compress full segments."""

    protection: Protection
    compression: Compression = DEFAULT_COMPRESSION


def check_lockable(location: Path | Bucket) -> None:
    """Check that a storage can lock objects. Raises RepositoryUnusable otherwise."""
    if not supports_versions(location):
        detail = "only objects in an S3 bucket can be locked. Use one, or create a repository without --lock-days"
        raise RepositoryUnusable(repository=location, detail=detail)
    # Imported here, because the library takes time to load.
    from quiesce_core.repository.storage.versions import BucketVersions

    BucketVersions(location).check_lockable()


def parse_format_file(objects: ObjectStore, data: bytes) -> FormatFile:
    """Return the content of a format file."""
    try:
        document = unseal_json(data)
    except MalformedObject as error:
        raise DamagedObject(object=storage.FORMAT, repository=objects.location, detail=error) from error
    version = document.get("version")
    encryption = document.get("encryption", "")
    lock_days = document.get("lock_days", 0)
    is_supported = encryption in ("", ENCRYPTION) and type(lock_days) is int and 0 <= lock_days <= MAX_LOCK_DAYS
    if document.get("format") != _FORMAT_NAME or not is_supported or version != (2 if encryption or lock_days else 1):
        detail = (
            f"it has format {document.get('format')}, version {version} {encryption}; "
            f"this software knows {_FORMAT_NAME}, versions 1 and 2"
        )
        raise RepositoryUnusable(repository=objects.location, detail=detail)
    if not isinstance(document.get("id"), str) or not _REPOSITORY_ID.fullmatch(document["id"]):
        # An empty id would turn the cluster's expectation into a mere minimum.
        raise DamagedObject(object=storage.FORMAT, repository=objects.location, detail="it has no valid id")
    if (compression := document.get("compression", DEFAULT_COMPRESSION)) not in COMPRESSIONS:
        detail = f"it has the compression {compression}; this software knows {' and '.join(COMPRESSIONS)}"
        raise RepositoryUnusable(repository=objects.location, detail=detail)
    return FormatFile(Protection(document["id"], bool(encryption), lock_days), compression)


def open_store(
    location: Path | Bucket,
    has_waiting_clients: Callable[[], bool] = lambda: True,
    retry_limit: RetryLimit = RetryLimit.COMMAND,
) -> ObjectStore:
    """Return the storage in a directory or in a bucket. `has_waiting_clients`: see `DirectoryStore`."""
    if isinstance(location, Path):
        return DirectoryStore(location, has_waiting_clients)
    # Most processes never use a bucket, and the libraries take time to load.
    if location.bucket_time:
        from quiesce_core.repository.storage.versions import PastBucketStore

        return PastBucketStore(location, retry_limit)
    from quiesce_core.repository.storage.bucket import BucketStore

    return BucketStore(location, retry_limit)


def encode_format_file(format_file: FormatFile) -> bytes:
    """Return the format file of a repository."""
    protection, compression = format_file
    options = {"encryption": ENCRYPTION if protection.encrypted else "", "lock_days": protection.lock_days}
    set_options = {key: value for key, value in options.items() if value}
    version = 2 if set_options else 1
    # This needs no new version: all readers know both kinds of frames.
    if compression != DEFAULT_COMPRESSION:
        set_options["compression"] = compression
    return seal_json({"format": _FORMAT_NAME, "version": version, **set_options, "id": protection.id})


def create_format_file(objects: ObjectStore, format_file: FormatFile) -> bytes:
    """Write the format file of a new repository, and return the one that is there now."""
    objects.check_initializable()
    objects.put_if_absent(storage.FORMAT, encode_format_file(format_file))
    return objects.get(storage.FORMAT)
