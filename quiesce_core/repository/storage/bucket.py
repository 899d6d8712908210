"""Keeps the objects of a repository in a bucket of S3, Azure Blob Storage or Google Cloud Storage.

An object is created by one request that fails if the name is taken. These servers answer a request only after the
object is durable.
"""

from __future__ import annotations

import base64
import contextlib
import itertools
import os
import re
import secrets
import shlex
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, TypeVar

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError, PreconditionError

from quiesce.errors import DamagedObject, ObjectArchived, RepositoryUnusable
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.paths import Bucket, Provider
from quiesce_core.repository.storage.bucket_connection import (
    API_THREADS,
    ARCHIVED_CODE,
    BucketConnection,
    StoreClient,
    get_error_code,
)
from quiesce_core.repository.storage.storage import (
    ARCHIVE_ENDS,
    CHANGES,
    DRILLS,
    FORMAT,
    KEYS,
    MAX_LISTED_OBJECTS,
    NOT_A_REPOSITORY_HINT,
    PACKS,
    SNAPSHOTS,
    SUMMARIES,
    TABLES,
    ObjectInfo,
    is_object_name,
)
from quiesce_core.snapshot.containers import MAX_SEALED_BYTES

if TYPE_CHECKING:
    from obstore import GetOptions, GetResult

Result = TypeVar("Result")
# The library does not repeat the creation of an object whose transfer was interrupted.
_PUT_ATTEMPTS = 6
FIRST_PAUSE_S = 0.2
# Holds the name of the writer of an object. After a lost answer, the writer recognises its own object by it.
_WRITER_ATTRIBUTE = "writer"
_PROBE_NAME = "probe"
_ANY_PROBE_NAME = re.compile(rf"{_PROBE_NAME}(-[0-9a-f]+)?")
# Objects in these storage classes can be read only after they are thawed, and then only for some days.
_ARCHIVE_CLASSES = frozenset(("GLACIER", "DEEP_ARCHIVE"))
# Intelligent-Tiering can archive an object after 90 days without access. A listing does not show that.
MIN_TIERING_ARCHIVE_AGE = timedelta(days=89)
_AZURE_TIER_SAMPLES = 8


class BucketStore:
    """The storage below a prefix of a bucket. Many processes and threads may use it at the same time."""

    def __init__(self, bucket: Bucket) -> None:
        self._connection = BucketConnection(bucket)
        self.location = self._connection.location

    def to_stored_name(self, name: str) -> str:
        """Return the name."""
        return name

    def put_if_absent(self, name: str, data: bytes) -> bool:
        """Create an object durably. Return False if the name is taken."""
        writer_id = secrets.token_hex(8)
        kind = name.partition("/")[0]

        def create_object(store: StoreClient) -> None:
            obstore.put(
                store, name, data, mode="create", use_multipart=False, attributes={_WRITER_ATTRIBUTE: writer_id}
            )

        hit_failpoint(f"repository.{kind}.written")
        for attempt in range(_PUT_ATTEMPTS):
            if attempt:
                time.sleep(FIRST_PAUSE_S * 2**attempt)
            try:
                self._write(f"writing {name}", create_object)
            except RepositoryUnusable as error:
                if isinstance(error.__cause__, AlreadyExistsError | PreconditionError):
                    # If an answer was lost, the library repeats the request, and finds the object of the first one.
                    # Without an object, it was deleted meanwhile, or the conflict has another cause.
                    if (stored_writer_id := self._read_writer_id(name)) is not None:
                        return stored_writer_id == writer_id
                elif not isinstance(error.__cause__, BaseError) or get_error_code(error):
                    raise
                failure = error
            else:
                hit_failpoint(f"repository.{kind}.named")
                return True
        raise failure

    def replace(self, name: str, data: bytes) -> None:
        """Store an object in the place of a damaged one."""
        self._write(f"writing {name}", lambda store: obstore.put(store, name, data, use_multipart=False))

    def _read_writer_id(self, name: str) -> str | None:
        """Return the writer of an object, "" if it is unknown, or None if there is no object."""
        try:
            response = self._read(name, lambda store: obstore.get(store, name, options={"head": True}))
        except FileNotFoundError:
            return None
        return str(response.attributes.get(_WRITER_ATTRIBUTE, ""))

    def get(self, name: str, limit: int = MAX_SEALED_BYTES) -> bytes:
        """Return a whole object of at most `limit` bytes."""

        def download_object(store: StoreClient) -> bytes:
            response = self._get_object(store, name, {})
            if (size := response.meta["size"]) > limit:
                detail = f"it is {size} bytes long, more than {limit}"
                raise DamagedObject(object=name, repository=self.location, detail=detail)
            return bytes(response.bytes())

        return self._read(name, download_object)

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        """Return a part of an object. It is shorter if the object ends earlier."""
        if length <= 0:
            return b""
        options: GetOptions = {"range": (offset, offset + length)}
        try:
            return self._read(name, lambda store: bytes(self._get_object(store, name, options).bytes()))
        except RepositoryUnusable as error:
            if get_error_code(error) == "InvalidRange":
                return b""  # the object ends before `offset`
            raise

    def _get_object(self, store: StoreClient, name: str, options: GetOptions) -> GetResult:
        return obstore.get(store, name, options=options)

    def get_size(self, name: str) -> int:
        """Return the length of an object in bytes."""
        try:
            return self._read(name, lambda store: obstore.head(store, name)["size"])
        except FileNotFoundError:
            self._check_bucket_exists()
            raise

    def _check_bucket_exists(self) -> None:
        """Raise RepositoryUnusable if the bucket is missing. The 404 of HEAD, and of Azure's deletions, has no code."""
        self._list_prefix(_PROBE_NAME, 1)

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects below `prefix/` in any order."""
        infos = self._list_prefix(prefix, MAX_LISTED_OBJECTS + 1)
        self._check_object_count(prefix, len(infos))
        return iter(infos)

    def _check_object_count(self, prefix: str, count: int) -> None:
        if count > MAX_LISTED_OBJECTS:
            detail = f"{prefix} contains more than {MAX_LISTED_OBJECTS} objects"
            raise RepositoryUnusable(repository=self.location, detail=detail)

    def _list_prefix(self, prefix: str, limit: int) -> list[ObjectInfo]:
        def read_listing(store: StoreClient) -> list[ObjectInfo]:
            infos: list[ObjectInfo] = []
            for page in obstore.list(store, prefix, chunk_size=1_000):
                for metadata in page:
                    if is_object_name(metadata["path"]):
                        modified_ms = int(metadata["last_modified"].timestamp() * 1000)
                        infos.append(
                            ObjectInfo(metadata["path"], metadata["size"], modified_ms, metadata["e_tag"] or "")
                        )
                if len(infos) >= limit:
                    break
            return infos

        return self._read(prefix, read_listing)

    def list_folders(self, prefix: str) -> list[str]:
        """Return the names of the folders directly below `prefix/`."""
        listing = self._read(prefix, lambda store: obstore.list_with_delimiter(store, prefix))
        return [folder.rpartition("/")[2] for folder in listing["common_prefixes"]]

    def list_archived_objects(self, prefix: str) -> set[str]:
        """Return the names of the objects below `prefix/` that are in an archive class, even if they are thawed."""
        match self._connection.bucket.provider:
            case Provider.S3:
                return self._list_archived_in_s3(prefix)
            case Provider.AZURE:
                return self._list_archived_in_azure(prefix)
            case Provider.GOOGLE:
                return set()  # all its storage classes can be read at once

    def _list_archived_in_azure(self, prefix: str) -> set[str]:
        # obstore shows no tier, so only a read can tell. Lifecycle rules go by age, so the oldest object and some of
        # other ages show whether a request for each object is needed.
        names = [info.name for info in sorted(self.list_objects(prefix), key=lambda info: info.modified_ms)]
        samples = names[:: len(names) // _AZURE_TIER_SAMPLES + 1]
        with ThreadPoolExecutor(API_THREADS, thread_name_prefix="tiers") as pool:
            if not any(pool.map(self._needs_thawing, samples)):
                return set()
            return set(itertools.compress(names, pool.map(self._needs_thawing, names)))

    def _needs_thawing(self, name: str) -> bool:
        try:
            self.get_range(name, 0, 1)
        except ObjectArchived:
            return True
        except FileNotFoundError:
            pass  # deleted since it was listed
        return False

    def _list_archived_in_s3(self, prefix: str) -> set[str]:
        # obstore's listings lack the storage class.
        key_prefix, count = self._connection.key_prefix, 0
        archived_names, tiered_names, continuation = set[str](), list[str](), dict[str, str]()
        while True:
            page = self._connection.call_api("list_objects_v2", Prefix=f"{key_prefix}{prefix}/", **continuation)
            for entry in page.get("Contents", ()):
                name, storage_class = entry["Key"].removeprefix(key_prefix), entry.get("StorageClass")
                is_old = datetime.now(UTC) - entry["LastModified"] >= MIN_TIERING_ARCHIVE_AGE
                if storage_class in _ARCHIVE_CLASSES:
                    archived_names.add(name)
                elif storage_class == "INTELLIGENT_TIERING" and is_old:
                    tiered_names.append(name)
            if not page.get("IsTruncated"):
                break
            count += len(page.get("Contents", ())) or 1
            self._check_object_count(prefix, count)
            continuation = {"ContinuationToken": page["NextContinuationToken"]}
        with ThreadPoolExecutor(API_THREADS, thread_name_prefix="tiers") as pool:
            archived_names.update(itertools.compress(tiered_names, pool.map(self._is_in_archive_tier, tiered_names)))
        return set(filter(is_object_name, archived_names))

    def _is_in_archive_tier(self, name: str) -> bool:
        key = base64.b64decode(os.environ.get("AWS_SSE_CUSTOMER_KEY_BASE64", ""))
        encryption = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": key} if key else {}
        try:
            return "ArchiveStatus" in self._connection.call_api("head_object", name, **encryption)
        except RepositoryUnusable as error:
            if get_error_code(error) == "404":
                return False  # deleted since it was listed
            raise

    def delete(self, name: str) -> None:
        """Remove an object durably. It is no error if it does not exist."""
        try:
            self._connection.call_store(f"removing {name}", lambda store: obstore.delete(store, name))
        except FileNotFoundError:
            self._check_bucket_exists()
        hit_failpoint(f"repository.{name.partition('/')[0]}.deleted")

    def check_initializable(self) -> None:
        """Raise RepositoryUnusable if there are other objects below the prefix, or if the server overwrites objects."""
        names = (info.name for info in self._list_prefix("", 1_000))
        if not all(name == FORMAT or name.startswith(f"{KEYS}/") or _ANY_PROBE_NAME.fullmatch(name) for name in names):
            raise RepositoryUnusable(repository=self.location, detail=f"it holds other objects {NOT_A_REPOSITORY_HINT}")
        # The name is unique, so that no other process deletes the object between the two writes.
        probe_name = f"{_PROBE_NAME}-{secrets.token_hex(8)}"
        self.put_if_absent(probe_name, b"")
        is_overwritten = self.put_if_absent(probe_name, b"")
        # Creating a repository needs no right to delete, and an empty object harms nothing.
        with contextlib.suppress(RepositoryUnusable):
            self.delete(probe_name)
        if is_overwritten:
            detail = (
                "its server ignores create-only writes, so two writers could destroy each other's objects. Use a "
                "server and a proxy that support `If-None-Match: *`, or Google's `x-goog-if-generation-match: 0`"
            )
            raise RepositoryUnusable(repository=self.location, detail=detail)

    def check_writable(self) -> None:
        """Write an object and remove it. Raises RepositoryUnusable or RepositoryFull if that fails."""
        name = _PROBE_NAME
        if self._connection.bucket.provider is Provider.GOOGLE:
            # Google allows one write per second to a name, and all nodes probe at once. 256 names bound the leftovers.
            name += f"-{secrets.token_hex(1)}"
        self._write("a trial write failed", lambda store: obstore.put(store, name, b"", use_multipart=False))
        self.delete(name)

    def remove_stale_temp_files(self, now_s: float) -> None:
        """Do nothing: an interrupted upload leaves no object."""

    def abort_writes(self) -> None:
        """Do nothing: an interrupted upload leaves no object."""

    def _write(self, operation: str, request: Callable[[StoreClient], object]) -> None:
        try:
            self._connection.call_store(operation, request)
        except FileNotFoundError:
            detail = f"{operation}: the server answers 404. Check the endpoint and the bucket in the address"
            raise RepositoryUnusable(repository=self.location, detail=detail) from None

    def _read(self, name: str, request: Callable[[StoreClient], Result]) -> Result:
        try:
            return self._connection.call_store(
                f"reading {name or 'it'}", request, for_packs=name.startswith(f"{PACKS}/")
            )
        except RepositoryUnusable as error:
            if get_error_code(error) != ARCHIVED_CODE:
                raise
            detail = f"it is in an archive class. Thaw it with `{self._connection.format_thaw_command(name)}`"
            if name.partition("/")[0] not in (PACKS, TABLES, SNAPSHOTS, DRILLS, CHANGES, SUMMARIES, ARCHIVE_ENDS):
                # Keys and markers must not count as damaged: they would be skipped or removed.
                detail = f"reading {name}: {detail}, and remove the lifecycle rule that archives it"
                raise RepositoryUnusable(repository=self.location, detail=detail) from None
            detail += f". `quiesce repository check {shlex.quote(str(self._connection.bucket))}` lists all such objects"
            raise ObjectArchived(object=name, repository=self.location, detail=detail) from None
