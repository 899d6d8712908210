"""Opens the object store for an address, and reads and writes its format file.

The format file, `format.json`, identifies a location as a repository. It records the repository id, and the
encryption, object lock and compression settings. Format: docs/formats/repository.md.
"""

import re
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from quiesce.errors import DamagedObject, RepositoryUnusable
from quiesce_core.base.paths import Bucket, supports_versions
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
# The only cipher that format version 2 supports.
ENCRYPTION = "aes-256-gcm"
# A lock cannot be undone, so a typo must not be able to lock objects for a century.
MAX_LOCK_DAYS = 3_650
_REPOSITORY_ID = re.compile(r"[A-Za-z0-9_-]{1,128}")


class FormatFile(NamedTuple):
    """The content of a format file. `compression` is how backups compress full segments."""

    protection: Protection
    compression: Compression = DEFAULT_COMPRESSION


def check_lockable(location: Path | Bucket) -> None:
    """Raise RepositoryUnusable unless the location is a bucket with object lock enabled."""
    if not supports_versions(location):
        detail = "only objects in an S3 bucket can be locked. Use one, or create a repository without --lock-days"
        raise RepositoryUnusable(repository=location, detail=detail)
    # Imported lazily, because the S3 library is slow to load.
    from quiesce_core.repository.storage.versions import BucketVersions

    BucketVersions(location).check_lockable()


def parse_format_file(objects: ObjectStore, data: bytes) -> FormatFile:
    """Parse and validate a repository's `format.json`. `objects` only supplies the location for errors.

    Raises:
        DamagedObject: the file is corrupt, or has no valid id.
        RepositoryUnusable: this version of Quiesce does not support the format or its settings.
    """
    try:
        document = unseal_json(data)
    except MalformedObject as error:
        raise DamagedObject(object=storage.FORMAT, repository=objects.location, detail=error) from error

    version = document.get("version")
    encryption = document.get("encryption", "")
    lock_days = document.get("lock_days", 0)
    is_supported = encryption in ("", ENCRYPTION) and type(lock_days) is int and 0 <= lock_days <= MAX_LOCK_DAYS
    # Encryption and object lock require version 2, so that a release without these features rejects the repository.
    expected_version = 2 if encryption or lock_days else 1
    if document.get("format") != _FORMAT_NAME or not is_supported or version != expected_version:
        detail = (
            f"it has format {document.get('format')}, version {version} {encryption}; "
            f"this release supports only {_FORMAT_NAME}, versions 1 and 2"
        )
        raise RepositoryUnusable(repository=objects.location, detail=detail)
    if not isinstance(document.get("id"), str) or not _REPOSITORY_ID.fullmatch(document["id"]):
        # A cluster remembers the id to detect a swapped repository. An empty id would match any repository.
        raise DamagedObject(object=storage.FORMAT, repository=objects.location, detail="it has no valid id")

    compression = document.get("compression", DEFAULT_COMPRESSION)
    if compression not in COMPRESSIONS:
        supported = " and ".join(COMPRESSIONS)
        detail = f"it uses the compression {compression}; this release supports only {supported}"
        raise RepositoryUnusable(repository=objects.location, detail=detail)
    return FormatFile(Protection(document["id"], bool(encryption), lock_days), compression)


def open_store(
    location: Path | Bucket,
    has_waiting_clients: Callable[[], bool] = lambda: True,
) -> ObjectStore:
    """Return the object store for a directory or a bucket. For `has_waiting_clients`, see `DirectoryStore`."""
    if isinstance(location, Path):
        return DirectoryStore(location, has_waiting_clients)
    # Imported lazily, because the libraries are slow to load and most processes never use a bucket.
    if location.bucket_time:
        from quiesce_core.repository.storage.versions import PastBucketStore

        return PastBucketStore(location)
    from quiesce_core.repository.storage.bucket import BucketStore

    return BucketStore(location)


def encode_format_file(format_file: FormatFile) -> bytes:
    """Serialize a format file, with the lowest format version that supports its settings."""
    protection, compression = format_file
    options = {"encryption": ENCRYPTION if protection.encrypted else "", "lock_days": protection.lock_days}
    set_options = {key: value for key, value in options.items() if value}
    version = 2 if set_options else 1
    # Compression does not affect the version, because all readers support both kinds of frames.
    if compression != DEFAULT_COMPRESSION:
        set_options["compression"] = compression
    return seal_json({"format": _FORMAT_NAME, "version": version, **set_options, "id": protection.id})


def create_format_file(objects: ObjectStore, format_file: FormatFile) -> bytes:
    """Write the format file of a new repository. Return the stored file, which differs if another process was first."""
    objects.check_initializable()
    objects.put_if_absent(storage.FORMAT, encode_format_file(format_file))
    return objects.get(storage.FORMAT)
