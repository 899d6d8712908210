"""S3 versioning and object lock: protects objects against deletion, and reads a repository as of an earlier time.

In a bucket with object lock, deleting or overwriting an object only hides the old version. A locked version cannot
be removed before its lock expires, not even by an administrator. These requests use botocore, because obstore
supports neither locks nor version listings.

A repository with `lock_days` locks a snapshot's objects, publishes the manifest, and then locks the manifest too.
Because snapshots share packs, a later snapshot extends the locks on the packs that it reuses. maintenance/locks.py
renews the locks for as long as a snapshot is kept.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from quiesce.caching import cache_once
from quiesce.errors import RepositoryUnreachable, RepositoryUnusable
from quiesce_core.base.paths import Bucket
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

_MAX_CACHED_FOLDERS = 64


class ObjectVersion(NamedTuple):
    """A version of an object, or a delete marker. `name` is the stored name, and `modified` is the bucket's time."""

    name: str
    id: str
    modified: datetime
    is_current: bool
    is_delete_marker: bool
    size: int
    e_tag: str


class BucketVersions:
    """Locks and lists the object versions under a bucket prefix."""

    def __init__(self, bucket: Bucket) -> None:
        self._connection = BucketConnection(bucket)

    def check_lockable(self) -> None:
        """Raise RepositoryUnusable unless object lock is enabled on the bucket."""
        self._connection.call_api("get_object_lock_configuration")

    def lock(self, names: Iterable[str], until_ms: int, on_locked: Callable[[], None] = lambda: None) -> None:
        """Lock the current versions of objects until `until_ms` (Unix time), leaving longer locks unchanged.

        The requests run in parallel. `on_locked` is called once for each locked object.

        Raises:
            RepositoryUnusable: an object could not be locked.
        """
        for _ in self._run_for_each(lambda name: self._put_lock(name, until_ms), names):
            on_locked()

    def lock_versions(
        self, versions: Sequence[ObjectVersion], until_ms: int, on_locked: Callable[[ObjectVersion], None]
    ) -> None:
        """Like `lock`, but for exactly these versions, even if a newer version or a delete marker hides them."""
        requests = self._run_for_each(lambda version: self._put_lock(version.name, until_ms, version.id), versions)
        with closing(requests):
            for version, _ in zip(versions, requests, strict=True):
                on_locked(version)

    def _put_lock(self, name: str, until_ms: int, version_id: str = "") -> None:
        # In compliance mode, not even the bucket owner can remove a lock.
        retention = {"Mode": "COMPLIANCE", "RetainUntilDate": datetime.fromtimestamp(until_ms / 1000, UTC)}
        try:
            self._connection.call_api("put_object_retention", name, Retention=retention, **_select_version(version_id))
        except RepositoryUnreachable:
            raise
        except RepositoryUnusable:
            # Servers refuse to shorten a lock. That is fine, because the object is then locked for long enough.
            if self.read_lock_end_ms(name, version_id) < until_ms:
                raise

    def iter_lock_ends(self, names: Sequence[str]) -> Generator[tuple[str, int]]:
        """Yield (name, lock expiry in Unix milliseconds) for each object. The expiry is 0 if it has no lock."""
        with closing(self._run_for_each(self.read_lock_end_ms, names)) as lock_ends:
            yield from zip(names, lock_ends, strict=True)

    def _run_for_each[Request, Result](
        self, send: Callable[[Request], Result], requests: Iterable[Request]
    ) -> Generator[Result]:
        return run_ahead(send, ((request, 0) for request in requests), self._connection.location, parallel=API_THREADS)

    def read_lock_end_ms(self, name: str, version_id: str = "") -> int:
        """Return when the lock of a version (default: the current one) expires, in Unix milliseconds, or 0."""
        try:
            response = self._connection.call_api("get_object_retention", name, **_select_version(version_id))
        except RepositoryUnusable as error:
            if get_error_code(error) == "NoSuchObjectLockConfiguration":
                return 0
            raise
        return int(response["Retention"]["RetainUntilDate"].timestamp() * 1000)

    def list_past_objects(self, folder: str, bucket_time: datetime) -> dict[str, ObjectInfo]:
        """Return the objects that a folder contained at `bucket_time`, by name, each with its S3 version id.

        For each name, the newest version up to that time applies. If that is a delete marker, the name is omitted.
        """
        newest_versions: dict[str, ObjectVersion] = {}
        for version in self._iter_versions(folder):
            newest = newest_versions.get(version.name)
            # If two versions have the same time, the one that is listed first is newer.
            if version.modified <= bucket_time and (newest is None or version.modified > newest.modified):
                newest_versions[version.name] = version
                self._check_listing_size(folder, len(newest_versions))
        return {
            name: ObjectInfo(name, version.size, int(version.modified.timestamp() * 1000), version.id)
            for name, version in newest_versions.items()
            if not version.is_delete_marker
        }

    def list_histories(
        self, folder: str, is_selected: Callable[[str], object] = lambda _: True
    ) -> dict[str, list[ObjectVersion]]:
        """Return the versions and delete markers of the selected objects in a folder, newest first, by stored name."""
        histories: dict[str, list[ObjectVersion]] = {}
        selected = (version for version in self._iter_versions(folder) if is_selected(version.name))
        for count, version in enumerate(selected, start=1):
            histories.setdefault(version.name, []).append(version)
            self._check_listing_size(folder, count)
        for history in histories.values():
            history.sort(key=lambda version: (version.is_current, version.modified), reverse=True)
        return histories

    def _check_listing_size(self, folder: str, count: int) -> None:
        if count > MAX_LISTED_OBJECTS:
            detail = f"{folder} contains more than {MAX_LISTED_OBJECTS} objects"
            raise RepositoryUnusable(repository=self._connection.location, detail=detail)

    def _iter_versions(self, folder: str) -> Iterator[ObjectVersion]:
        """Yield the versions and delete markers in a folder. `folder` may also be the name of a single object."""
        key_prefix = self._connection.key_prefix
        for page in self._iter_version_pages(key_prefix + folder):
            for entry in (*page.get("Versions", ()), *page.get("DeleteMarkers", ())):
                name = entry["Key"].removeprefix(key_prefix)
                is_in_folder = name == folder or name.startswith(f"{folder}/")
                if is_in_folder and is_object_name(name):
                    yield ObjectVersion(
                        name,
                        entry["VersionId"],
                        entry["LastModified"],
                        is_current=entry["IsLatest"],
                        is_delete_marker="Size" not in entry,
                        size=entry.get("Size", 0),
                        e_tag=entry.get("ETag", ""),
                    )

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


def _select_version(version_id: str) -> dict[str, str]:
    return {"VersionId": version_id} if version_id else {}


class VersionStore(BucketStore):
    """Reads one version of one object. Use it with `Repository.wrap_store`, which adds the decryption."""

    def __init__(self, bucket: Bucket, version: ObjectVersion) -> None:
        super().__init__(bucket)
        self._version = version

    def _build_get_options(self, name: str) -> GetOptions:  # noqa: ARG002
        return {"version": self._version.id}


class PastBucketStore(BucketStore):
    """A read-only view of a bucket prefix as it was at the `bucket-time` in the address."""

    def __init__(self, bucket: Bucket) -> None:
        super().__init__(bucket)
        self._versions = BucketVersions(bucket)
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
