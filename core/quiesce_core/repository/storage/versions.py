"""S3 versioning and object lock: protects objects against deletion, and reads a repository as of an earlier time.

In a bucket with object lock, deleting or overwriting an object only hides the old version. A locked version cannot
be removed before its lock expires, not even by an administrator. These requests use botocore, because obstore
supports neither locks nor version listings.

A repository with `lock_days` locks a snapshot's objects, publishes the manifest, and then locks the manifest too.
Because snapshots share packs, a later snapshot extends the locks on the packs that it reuses.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, TypeVar

from quiesce.caching import cache_once
from quiesce.errors import RepositoryUnreachable, RepositoryUnusable
from quiesce_core.base.paths import Bucket
from quiesce_core.base.store_timeouts import RetryLimit
from quiesce_core.repository.storage.bucket import BucketStore
from quiesce_core.repository.storage.bucket_connection import API_THREADS, BucketConnection, get_error_code
from quiesce_core.repository.storage.request_pool import run_ahead
from quiesce_core.repository.storage.storage import (
    ARCHIVE_ENDS,
    CHANGES,
    MAX_LISTED_OBJECTS,
    ObjectInfo,
    is_object_name,
)

if TYPE_CHECKING:
    from obstore import GetOptions

Result = TypeVar("Result")
_MAX_CACHED_FOLDERS = 64


class BucketVersions:
    """Locks and lists the object versions under a bucket prefix."""

    def __init__(self, bucket: Bucket, retry_limit: RetryLimit = RetryLimit.COMMAND) -> None:
        self._connection = BucketConnection(bucket, retry_limit)

    def check_lockable(self) -> None:
        """Raise RepositoryUnusable unless object lock is enabled on the bucket."""
        self._connection.call_api("get_object_lock_configuration")

    def lock(self, names: Iterable[str], until_ms: int, on_locked: Callable[[], None] = lambda: None) -> None:
        """Lock the current versions of objects until `until_ms` (Unix time), leaving longer locks unchanged.

        The requests run in parallel. `on_locked` is called once for each locked object.

        Raises:
            RepositoryUnusable: an object could not be locked.
        """
        # In compliance mode, not even the bucket owner can remove a lock.
        retention = {"Mode": "COMPLIANCE", "RetainUntilDate": datetime.fromtimestamp(until_ms / 1000, UTC)}

        def put_retention(name: str) -> None:
            try:
                self._connection.call_api("put_object_retention", name, Retention=retention)
            except RepositoryUnreachable:
                raise
            except RepositoryUnusable:
                # Servers refuse to shorten a lock. That is fine, because the object is then locked for long enough.
                if self._read_lock_end_ms(name) < until_ms:
                    raise

        for _ in self._run_for_each(put_retention, names):
            on_locked()

    def iter_lock_ends(self, names: Sequence[str]) -> Generator[tuple[str, int]]:
        """Yield (name, lock expiry in Unix milliseconds) for each object. The expiry is 0 if it has no lock."""
        with closing(self._run_for_each(self._read_lock_end_ms, names)) as lock_ends:
            yield from zip(names, lock_ends, strict=True)

    def _run_for_each(self, request: Callable[[str], Result], names: Iterable[str]) -> Generator[Result]:
        return run_ahead(request, ((name, 0) for name in names), self._connection.location, parallel=API_THREADS)

    def _read_lock_end_ms(self, name: str) -> int:
        try:
            response = self._connection.call_api("get_object_retention", name)
        except RepositoryUnusable as error:
            if get_error_code(error) == "NoSuchObjectLockConfiguration":
                return 0
            raise
        return int(response["Retention"]["RetainUntilDate"].timestamp() * 1000)

    def list_past_objects(self, folder: str, bucket_time: datetime) -> dict[str, ObjectInfo]:
        """Return the objects that a folder contained at `bucket_time`, by name, each with its S3 version id.

        For each name, the newest version up to that time applies. If that is a delete marker, the name is omitted.
        """
        key_prefix = self._connection.key_prefix
        newest_versions: dict[str, tuple[datetime, ObjectInfo | None]] = {}
        for page in self._iter_version_pages(key_prefix + folder):
            for version in (*page.get("Versions", ()), *page.get("DeleteMarkers", ())):
                name = version["Key"].removeprefix(key_prefix)
                modified = version["LastModified"]
                is_in_folder = name == folder or name.startswith(f"{folder}/")
                if not is_in_folder or not is_object_name(name) or modified > bucket_time:
                    continue
                # If two versions have the same time, the one that is listed first is newer.
                if name in newest_versions and modified <= newest_versions[name][0]:
                    continue

                info = None
                is_delete_marker = "Size" not in version
                if not is_delete_marker:
                    info = ObjectInfo(name, version["Size"], int(modified.timestamp() * 1000), version["VersionId"])
                newest_versions[name] = modified, info
                if len(newest_versions) > MAX_LISTED_OBJECTS:
                    detail = f"{folder} contains more than {MAX_LISTED_OBJECTS} objects"
                    raise RepositoryUnusable(repository=self._connection.location, detail=detail)
        return {name: info for name, (_, info) in newest_versions.items() if info is not None}

    def list_folders(self, folder: str) -> list[str]:
        """Return the names of the direct subfolders of `folder` that have ever contained objects."""
        pages = self._iter_version_pages(f"{self._connection.key_prefix}{folder}/", Delimiter="/")
        return [entry["Prefix"].split("/")[-2] for page in pages for entry in page.get("CommonPrefixes", ())]

    def _iter_version_pages(self, prefix: str, **options: str) -> Iterator[dict[str, Any]]:
        continuation: dict[str, str] = {}
        while True:
            page = self._connection.call_api("list_object_versions", Prefix=prefix, **options, **continuation)
            yield page
            if not page.get("IsTruncated"):
                return
            continuation = {"KeyMarker": page["NextKeyMarker"]}
            # A page that ends with a folder has no version id marker.
            if version := page.get("NextVersionIdMarker"):
                continuation["VersionIdMarker"] = version


class PastBucketStore(BucketStore):
    """A read-only view of a bucket prefix as it was at the `bucket-time` in the address."""

    def __init__(self, bucket: Bucket, retry_limit: RetryLimit = RetryLimit.COMMAND) -> None:
        super().__init__(bucket, retry_limit)
        self._versions = BucketVersions(bucket, retry_limit)
        self._bucket_time = datetime.fromisoformat(bucket.bucket_time)
        self._list_folder_cached = cache_once(_MAX_CACHED_FOLDERS)(self._list_folder_uncached)

    def _get_object_info(self, name: str) -> ObjectInfo:
        try:
            return self._list_folder(name)[name]
        except KeyError:
            raise FileNotFoundError(name) from None

    def _list_folder_uncached(self, folder: str) -> dict[str, ObjectInfo]:
        return self._versions.list_past_objects(folder, self._bucket_time)

    def _list_folder(self, name: str) -> dict[str, ObjectInfo]:
        """List the top-level folder that contains `name`. For the numerous change files, list only their group."""
        parts = name.split("/")
        depth = 3 if parts[0] in (CHANGES, ARCHIVE_ENDS) else 1
        return self._list_folder_cached("/".join(parts[:depth]))

    def _build_get_options(self, name: str) -> GetOptions:
        return {"version": self._get_object_info(name).version}

    def get_size(self, name: str) -> int:
        """Return the length of an object in bytes."""
        return self._get_object_info(name).size

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects below `prefix/` in any order."""
        folder = self._list_folder(prefix)
        return (info for name, info in folder.items() if name.startswith(f"{prefix}/"))

    def list_folders(self, prefix: str) -> list[str]:
        """Return the names of the folders directly below `prefix/`."""
        return self._versions.list_folders(prefix)

    def put_if_absent(self, name: str, data: bytes) -> bool:  # noqa: ARG002
        """Raise RepositoryUnusable."""
        raise self._build_read_only_error()

    def replace(self, name: str, data: bytes) -> None:  # noqa: ARG002
        """Raise RepositoryUnusable."""
        raise self._build_read_only_error()

    def delete(self, name: str) -> None:  # noqa: ARG002
        """Raise RepositoryUnusable."""
        raise self._build_read_only_error()

    def check_initializable(self) -> None:
        """Raise RepositoryUnusable."""
        raise self._build_read_only_error()

    def check_writable(self) -> None:
        """Raise RepositoryUnusable."""
        raise self._build_read_only_error()

    def _build_read_only_error(self) -> RepositoryUnusable:
        return RepositoryUnusable(repository=self.location, detail="an address with `bucket-time` is read-only")
