"""The object store for S3, Azure Blob Storage and Google Cloud Storage.

Each object is created with a single conditional request, which fails if the name already exists. These services
acknowledge a write only once it is durable.

Requests are retried during an outage (see gateway.py). Downloads and listings resume where they were interrupted.
"""

from __future__ import annotations

import base64
import contextlib
import itertools
import os
import re
import secrets
import shlex
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Literal

import obstore
from obstore.exceptions import AlreadyExistsError, PreconditionError

from quiesce.errors import DamagedObject, ObjectArchived, RepositoryUnusable
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.paths import Bucket, Provider
from quiesce_core.repository.storage import bucket_listing
from quiesce_core.repository.storage.bucket_connection import (
    API_THREADS,
    ARCHIVED_CODE,
    PROXY_ROUTE_REMEDY,
    BucketConnection,
    StoreClient,
    get_error_code,
    may_be_from_proxy,
)
from quiesce_core.repository.storage.gateway import TransientFailure
from quiesce_core.repository.storage.link import Ticket, UploadDeadline
from quiesce_core.repository.storage.request_pool import run_ahead
from quiesce_core.repository.storage.storage import (
    ARCHIVE_ENDS,
    CHANGES,
    DRILLS,
    FORMAT,
    KEYS,
    MAX_LISTED_OBJECTS,
    MEMBERS,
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

# An interrupted download loses its current chunk, but small chunks waste CPU time on a fast link. So each chunk
# holds about _CHUNK_S seconds of data at the measured rate.
_MIN_CHUNK_BYTES = 16 << 10
_CHUNK_S = 0.1
# Object metadata with a random id per upload, so that a writer can recognise its own object after a lost response.
_WRITER_ATTRIBUTE = "writer"
_PROBE_NAME = "probe"
_ANY_PROBE_NAME = re.compile(rf"{_PROBE_NAME}(-[0-9a-f]+)?")
# Objects in these storage classes must be thawed before they can be read, and stay readable for only a few days.
_ARCHIVE_CLASSES = frozenset(("GLACIER", "DEEP_ARCHIVE"))
# Intelligent-Tiering can archive an object after 90 days without access, which listings do not show.
MIN_TIERING_ARCHIVE_AGE = timedelta(days=89)
_AZURE_TIER_SAMPLES = 8


class BucketStore:
    """An `ObjectStore` under a bucket prefix. It is safe for concurrent use by threads and processes."""

    def __init__(self, bucket: Bucket) -> None:
        self._connection = BucketConnection(bucket)
        self._link = self._connection.link
        self.location = self._connection.location

    def to_stored_name(self, name: str) -> str:
        """Return the name unchanged."""
        return name

    def put_if_absent(self, name: str, data: bytes) -> bool:
        """Create an object durably. Return False if the name is taken."""
        kind = name.partition("/")[0]
        hit_failpoint(f"repository.{kind}.written")
        is_created = self._upload(f"writing {name}", name, data, "create")
        if is_created:
            hit_failpoint(f"repository.{kind}.named")
        return is_created

    def replace(self, name: str, data: bytes) -> None:
        """Store an object, overwriting a damaged one."""
        self._upload(f"writing {name}", name, data, "overwrite")

    def _upload(self, operation: str, name: str, data: bytes, mode: Literal["create", "overwrite"]) -> bool:
        """Upload an object with retries. Return False if `mode` is "create" and another writer created it first.

        An attempt can succeed on the server even though it appears to fail. The object is therefore tagged with a
        random writer id, by which later attempts distinguish our own object from another writer's.
        """
        writer_id = secrets.token_hex(8)
        retrier = self._connection.create_retrier(operation)
        deadline = UploadDeadline(self._link, len(data))

        def put_object(store: StoreClient) -> None:
            obstore.put(store, name, data, mode=mode, use_multipart=False, attributes={_WRITER_ATTRIBUTE: writer_id})

        def find_outcome() -> bool | None:
            """Infer the upload's result from the stored object. None means that it still has to be uploaded."""
            stored_writer_id = self._read_writer_id(operation, name)
            if stored_writer_id == writer_id:
                return True
            if stored_writer_id is not None and mode == "create":
                return False
            return None

        def attempt_upload(ticket: Ticket) -> bool:
            # Check first whether only the response was lost. This quick request also confirms that the outage is
            # over, before we start an upload that could hang until its much longer deadline.
            if retrier.is_retry and (outcome := find_outcome()) is not None:
                return outcome
            try:
                with self._link.uploads.admit_transfer(ticket, len(data)):
                    self._connection.call_store_once(operation, put_object, retrier.begin_upload(deadline))
            except RepositoryUnusable as error:
                if not isinstance(error.__cause__, AlreadyExistsError | PreconditionError):
                    raise
                # The conflicting object may come from one of our earlier attempts that arrived late.
                if (outcome := find_outcome()) is not None:
                    return outcome
                # S3 also reports a conflict if a deletion races with the write.
                problem = "the server reported a conflict with another request (409 or 412). Check the server's health"
                raise TransientFailure(problem) from error.__cause__
            return True

        try:
            with self._link.uploads.join_queue(len(data)) as ticket:
                return retrier.run(lambda: attempt_upload(ticket))
        except FileNotFoundError:
            detail = f"{operation}: the server or a proxy in front of it returned 404. {PROXY_ROUTE_REMEDY}"
            raise RepositoryUnusable(repository=self.location, detail=detail) from None

    def _read_writer_id(self, operation: str, name: str) -> str | None:
        """Read an object's writer id, without retries. Return "" if it has none, or None if the object is missing."""
        try:
            response = self._connection.call_store_once(
                operation, lambda store: obstore.get(store, name, options={"head": True})
            )
        except FileNotFoundError:
            return None
        self._check_not_web_page(operation, response)
        return str(response.attributes.get(_WRITER_ATTRIBUTE, ""))

    def get(self, name: str, limit: int = MAX_SEALED_BYTES) -> bytes:
        """Return a whole object of at most `limit` bytes."""
        return self._download(name, None, limit)

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        """Return a byte range of an object, truncated at the end of the object."""
        if length <= 0:
            return b""
        try:
            return self._download(name, offset, length)
        except RepositoryUnusable as error:
            if get_error_code(error) == "InvalidRange":
                return b""  # the object ends before `offset`
            raise

    def _download(self, name: str, offset: int | None, length: int) -> bytes:
        """Download up to `length` bytes from `offset`. If `offset` is None, download the whole object.

        For a whole object, `length` is the maximum allowed size. A retry resumes after the chunks already received,
        unless the object's ETag has changed in the meantime, in which case the download starts over.
        """
        operation = f"reading {name}"
        retrier = self._connection.create_retrier(operation)
        options = self._build_get_options(name)
        start = offset or 0
        chunks: list[bytes] = []
        e_tag: str | None = None

        def read_remainder(store: StoreClient) -> None:
            """Make one download attempt: request the missing bytes, and append them to `chunks` as they arrive.

            `chunks` and `e_tag` carry over between attempts, so that a retry resumes where the connection broke.
            A changed ETag means that the chunks belong to an overwritten object, so they are discarded.
            If `offset` is None, the whole object is wanted, and `length` is only a size limit.
            """
            nonlocal e_tag
            resume_offset = start + sum(map(len, chunks))
            needs_range = offset is not None or resume_offset > 0
            range_option: GetOptions = {"range": (resume_offset, start + length)} if needs_range else {}
            response = obstore.get(store, name, options=options | range_option)
            self._check_not_web_page(operation, response)
            if offset is None and (size := response.meta["size"]) > length:
                detail = f"it is {size} bytes long, but the limit is {length}"
                raise DamagedObject(object=name, repository=self.location, detail=detail)
            if chunks and response.meta["e_tag"] != e_tag:
                chunks.clear()
                raise TransientFailure("the object was replaced during the download")

            e_tag = response.meta["e_tag"]
            if not e_tag:
                # Without an ETag, a resumed download could mix two objects, so read all or nothing.
                chunks.append(bytes(response.bytes()))
                return
            remaining_bytes = response.range[1] - response.range[0]
            for chunk in response.stream(min_chunk_size=self._choose_chunk_bytes()):
                chunks.append(chunk)
                retrier.record_progress()
                remaining_bytes -= len(chunk)
                if not remaining_bytes:
                    return

        def attempt_download() -> bytes:
            # The size of a whole object is not known in advance. A size of 0 is admitted without queuing.
            size = 0 if offset is None else length - sum(map(len, chunks))
            downloads = self._link.downloads
            try:
                with downloads.join_queue(size) as ticket, downloads.admit_transfer(ticket, size):
                    self._connection.call_store_once(operation, read_remainder)
            except RepositoryUnusable as error:
                if not chunks or get_error_code(error) != "InvalidRange":
                    raise
                chunks.clear()
                raise TransientFailure("the object was replaced by a shorter one during the download") from error
            return b"".join(chunks)

        try:
            with self._explain_archived_object(name):
                return retrier.run(attempt_download)
        except FileNotFoundError as error:
            if may_be_from_proxy(error):
                self._check_bucket_exists()
            raise

    def _check_not_web_page(self, operation: str, response: GetResult) -> None:
        """Raise RepositoryUnusable if a proxy has sent a page of its own, which must not pass for an object."""
        is_html = response.attributes.get("Content-Type", "").startswith("text/html")
        if is_html and _WRITER_ATTRIBUTE not in response.attributes:
            detail = f"{operation}: a proxy returned a web page instead of the object. {PROXY_ROUTE_REMEDY}"
            raise RepositoryUnusable(repository=self.location, detail=detail)

    def _choose_chunk_bytes(self) -> int:
        return max(int((self._link.downloads.bytes_per_s or 0) * _CHUNK_S), _MIN_CHUNK_BYTES)

    def _build_get_options(self, name: str) -> GetOptions:  # noqa: ARG002 - `PastBucketStore` selects a version
        return {}

    def get_size(self, name: str) -> int:
        """Return the length of an object in bytes."""
        try:
            with self._explain_archived_object(name):
                return self._connection.call_store(f"reading {name}", lambda store: obstore.head(store, name)["size"])
        except FileNotFoundError:
            self._check_bucket_exists()
            raise

    def _check_bucket_exists(self) -> None:
        """Raise RepositoryUnusable if the bucket is missing.

        A 404 from HEAD, from a deletion in Azure, or from a proxy that has no route to the bucket, has no error code to
        distinguish that from a missing object.
        """
        bucket_listing.list_objects(self._connection, _PROBE_NAME, 1)

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects below `prefix/` in any order."""
        infos = bucket_listing.list_objects(self._connection, prefix, MAX_LISTED_OBJECTS + 1)
        bucket_listing.check_object_count(self._connection, prefix, len(infos))
        return iter(infos)

    def list_folders(self, prefix: str) -> list[str]:
        """Return the names of the folders directly below `prefix/`."""
        return bucket_listing.list_folders(self._connection, prefix)

    def list_archived_objects(self, prefix: str) -> set[str]:
        """Return the names of the objects below `prefix/` that are in an archive class, even if they are thawed."""
        match self._connection.bucket.provider:
            case Provider.S3:
                return self._list_archived_in_s3(prefix)
            case Provider.AZURE:
                return self._list_archived_in_azure(prefix)
            case Provider.GOOGLE:
                return set()  # all of Google's storage classes are readable immediately

    def _list_archived_in_azure(self, prefix: str) -> set[str]:
        # obstore does not expose the access tier, so we have to try a read. Lifecycle rules go by age, so first
        # sample the oldest object and a few younger ones, and probe every object only if a sample is archived.
        names = [info.name for info in sorted(self.list_objects(prefix), key=lambda info: info.modified_ms)]
        step = len(names) // _AZURE_TIER_SAMPLES + 1
        samples = names[::step]
        if not self._select_names(self._needs_thawing, samples):
            return set()
        return self._select_names(self._needs_thawing, names)

    def _select_names(self, is_selected: Callable[[str], bool], names: Sequence[str]) -> set[str]:
        """Filter names in parallel, with a predicate that sends a request."""
        results = run_ahead(is_selected, ((name, 0) for name in names), self.location, parallel=API_THREADS)
        return set(itertools.compress(names, results))

    def _needs_thawing(self, name: str) -> bool:
        try:
            self.get_range(name, 0, 1)
        except ObjectArchived:
            return True
        except FileNotFoundError:
            pass  # deleted since it was listed
        return False

    def _list_archived_in_s3(self, prefix: str) -> set[str]:
        # Use botocore, because obstore's listings do not include the storage class.
        key_prefix = self._connection.key_prefix
        archived_names = set[str]()
        tiered_names = list[str]()
        for page in bucket_listing.iter_s3_pages(self._connection, prefix):
            for entry in page.get("Contents", ()):
                name = entry["Key"].removeprefix(key_prefix)
                storage_class = entry.get("StorageClass")
                is_old = datetime.now(UTC) - entry["LastModified"] >= MIN_TIERING_ARCHIVE_AGE
                if storage_class in _ARCHIVE_CLASSES:
                    archived_names.add(name)
                elif storage_class == "INTELLIGENT_TIERING" and is_old and is_object_name(name):
                    tiered_names.append(name)
        archived_names |= self._select_names(self._is_in_archive_tier, tiered_names)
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
        """Durably delete an object, if it exists."""
        try:
            self._connection.call_store(f"removing {name}", lambda store: obstore.delete(store, name))
        except FileNotFoundError:
            self._check_bucket_exists()
        hit_failpoint(f"repository.{name.partition('/')[0]}.deleted")

    def check_initializable(self) -> None:
        """Raise RepositoryUnusable if the prefix contains unrelated objects, or conditional writes do not work."""
        names = (info.name for info in bucket_listing.list_objects(self._connection, "", 1_000))
        early_folders = (f"{KEYS}/", f"{MEMBERS}/")
        if not all(
            name == FORMAT or name.startswith(early_folders) or _ANY_PROBE_NAME.fullmatch(name) for name in names
        ):
            raise RepositoryUnusable(
                repository=self.location, detail=f"it contains other objects {NOT_A_REPOSITORY_HINT}"
            )

        # The name is unique, so that no other process deletes the object between the two writes.
        probe_name = f"{_PROBE_NAME}-{secrets.token_hex(8)}"
        self.put_if_absent(probe_name, b"")
        is_overwritten = self.put_if_absent(probe_name, b"")
        # Creating a repository should not require delete permission, and a leftover empty object is harmless.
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
            # Google allows one write per second to each name, and all nodes probe simultaneously. Choosing from
            # only 256 names limits the number of leftover probes.
            name += f"-{secrets.token_hex(1)}"
        self._upload("a test write failed", name, b"", "overwrite")
        self.delete(name)

    def remove_stale_temp_files(self, now_s: float) -> None:
        """Do nothing: an interrupted upload leaves no object."""

    def abort_writes(self) -> None:
        """Do nothing: an interrupted upload leaves no object."""

    @contextlib.contextmanager
    def _explain_archived_object(self, name: str) -> Iterator[None]:
        try:
            yield
        except RepositoryUnusable as error:
            if get_error_code(error) != ARCHIVED_CODE:
                raise
            thaw_command = self._connection.format_thaw_command(name)
            detail = f"it is in an archive storage class. Thaw it with `{thaw_command}`"
            if name.partition("/")[0] not in (PACKS, TABLES, SNAPSHOTS, DRILLS, CHANGES, SUMMARIES, ARCHIVE_ENDS):
                # Keys and markers must not be reported as damaged, because they would then be skipped or removed.
                detail = f"reading {name}: {detail}, and remove the lifecycle rule that archives it"
                raise RepositoryUnusable(repository=self.location, detail=detail) from None
            detail += f". `quiesce repository check {shlex.quote(str(self._connection.bucket))}` lists all such objects"
            raise ObjectArchived(object=name, repository=self.location, detail=detail) from None
