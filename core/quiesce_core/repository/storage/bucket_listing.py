"""Lists the objects and folders in a bucket, tolerating "foreign" keys that other programs have written there.

obstore fails an entire listing if one key contains an empty path segment (as in `packs//x`), a `.` or `..` segment,
or a control character. Such a key must not make the repository unusable. For S3, the listing falls back to botocore.
Azure and Google have no second library, so the listing skips past the key instead, which works in most cases.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from typing import Any

import obstore

from quiesce.errors import RepositoryUnusable
from quiesce_core.base import event_log
from quiesce_core.base.paths import Provider
from quiesce_core.repository.storage.bucket_connection import API_THREADS, BucketConnection, StoreClient
from quiesce_core.repository.storage.request_pool import run_ahead
from quiesce_core.repository.storage.storage import MAX_LISTED_OBJECTS, ObjectInfo, is_object_name

# obstore exposes the kind of failure only in its message. Most control characters make the XML response invalid.
_FOREIGN_KEY_ERROR = re.compile(r"\b(InvalidPath|EmptySegment|BadSegment|InvalidListResponse)\b")
# Slashes, dots and control characters sort before this name, and all names that Quiesce writes sort after it.
_FIRST_NAME = "0"


def list_objects(connection: BucketConnection, prefix: str, limit: int) -> list[ObjectInfo]:
    """Return the objects under `prefix/`, stopping soon after `limit` objects."""
    try:
        infos = _list_with_obstore(connection, prefix, limit)
    except RepositoryUnusable as error:
        _check_is_foreign_key(connection, error)
        if connection.bucket.provider is Provider.S3:
            return list(itertools.islice(_list_with_botocore(connection, prefix), limit))
        infos = _list_around_foreign_keys(connection, prefix, limit)
    return _drop_folder_markers(connection, infos)


def list_folders(connection: BucketConnection, prefix: str) -> list[str]:
    """Return the names of the folders directly below `prefix/`."""
    try:
        paths = _list_one_level(connection, prefix)[0]
    except RepositoryUnusable as error:
        _check_is_foreign_key(connection, error)
        if connection.bucket.provider is Provider.S3:
            pages = iter_s3_pages(connection, prefix, Delimiter="/")
            entries = (entry for page in pages for entry in page.get("CommonPrefixes", ()))
            paths = [entry["Prefix"].removeprefix(connection.key_prefix).removesuffix("/") for entry in entries]
        else:
            infos = _list_around_foreign_keys(connection, prefix, MAX_LISTED_OBJECTS + 1)
            check_object_count(connection, prefix, len(infos))
            depth = prefix.count("/") + 2
            paths = sorted({"/".join(info.name.split("/")[:depth]) for info in infos if info.name.count("/") >= depth})
    return [path.rpartition("/")[2] for path in paths if is_object_name(path)]


def iter_s3_pages(connection: BucketConnection, prefix: str, **options: str) -> Iterator[dict[str, Any]]:
    """Yield botocore's response pages for the keys under `prefix/`."""
    key_prefix = connection.key_prefix + (f"{prefix}/" if prefix else "")
    count = 0
    while True:
        page = connection.call_api("list_objects_v2", Prefix=key_prefix, **options)
        yield page
        if not page.get("IsTruncated"):
            return
        count += len(page.get("Contents", ())) or 1
        check_object_count(connection, prefix, count)
        options["ContinuationToken"] = page["NextContinuationToken"]


def check_object_count(connection: BucketConnection, prefix: str, count: int) -> None:
    """Raise RepositoryUnusable if a folder contains implausibly many objects."""
    if count > MAX_LISTED_OBJECTS:
        detail = f"{prefix} contains more than {MAX_LISTED_OBJECTS} objects"
        raise RepositoryUnusable(repository=connection.location, detail=detail)


def _check_is_foreign_key(connection: BucketConnection, error: RepositoryUnusable) -> None:
    """Re-raise a listing error, unless a foreign key caused it."""
    if not _FOREIGN_KEY_ERROR.search(str(error.__cause__)):
        raise error
    event_log.debug(
        "skipping a foreign object name in a listing", repository=connection.location, error=error.message()
    )


def _list_with_obstore(connection: BucketConnection, prefix: str, limit: int, after: str = "") -> list[ObjectInfo]:
    """List the objects under `prefix/` whose names sort after `after`, until a page reaches `limit` objects."""
    operation = f"listing {prefix or 'its objects'}"
    retrier = connection.create_retrier(operation)
    infos: dict[str, ObjectInfo] = {}
    # A long listing might never finish if every retry started over. So a retry resumes after this name, unless
    # the server returns unsorted listings, as S3 Express does.
    last_name = after
    is_sorted = True

    def read_remaining_pages(store: StoreClient) -> None:
        nonlocal last_name, is_sorted
        offset = last_name if is_sorted else after
        for page in obstore.list(store, prefix, offset=offset or None, chunk_size=1_000):
            known_count = len(infos)
            for metadata in page:
                name = metadata["path"]
                is_sorted &= name > last_name
                last_name = name
                if is_object_name(name):
                    # obstore reports both `x` and `x/` as `x`. Keep the first, which is the real object.
                    infos.setdefault(name, _to_object_info(metadata))
            if len(infos) > known_count:
                retrier.record_progress()
            if len(infos) >= limit:
                return

    retrier.run(lambda: connection.call_store_once(operation, read_remaining_pages))
    return list(infos.values())


def _list_one_level(connection: BucketConnection, prefix: str) -> tuple[list[str], list[ObjectInfo]]:
    """Return the paths of the folders, and the objects, directly below `prefix/`."""
    listing = connection.call_store(f"listing {prefix}", lambda store: obstore.list_with_delimiter(store, prefix))
    infos = [_to_object_info(metadata) for metadata in listing["objects"] if is_object_name(metadata["path"])]
    return list(filter(is_object_name, listing["common_prefixes"])), infos


def _to_object_info(metadata: obstore.ObjectMeta) -> ObjectInfo:
    modified_ms = int(metadata["last_modified"].timestamp() * 1000)
    return ObjectInfo(metadata["path"], metadata["size"], modified_ms, metadata["e_tag"] or "")


def _list_with_botocore(connection: BucketConnection, prefix: str) -> Iterator[ObjectInfo]:
    for page in iter_s3_pages(connection, prefix):
        for entry in page.get("Contents", ()):
            if is_object_name(name := entry["Key"].removeprefix(connection.key_prefix)):
                yield ObjectInfo(name, entry["Size"], int(entry["LastModified"].timestamp() * 1000), entry["ETag"])


def _list_around_foreign_keys(connection: BucketConnection, prefix: str, limit: int) -> list[ObjectInfo]:
    """List a folder that contains a foreign key, by starting after that key, or else one subfolder at a time."""
    try:
        return _list_with_obstore(connection, prefix, limit, after=f"{prefix}/{_FIRST_NAME}".lstrip("/"))
    except RepositoryUnusable as error:
        _check_is_foreign_key(connection, error)
    try:
        folders, infos = _list_one_level(connection, prefix)
    except RepositoryUnusable as error:
        _check_is_foreign_key(connection, error)
        problem = str(error.__cause__).partition("\n")[0]
        detail = f"listing {prefix}: another program wrote a key that cannot be listed. Delete that key: {problem!r}"
        raise RepositoryUnusable(repository=connection.location, detail=detail) from None
    for folder in folders:
        infos += list_objects(connection, folder, limit)
    return infos


def _drop_folder_markers(connection: BucketConnection, infos: list[ObjectInfo]) -> list[ObjectInfo]:
    """Filter out the empty keys ending in a slash that web consoles and s3fs create to represent folders.

    obstore strips the slash, so only a HEAD request can distinguish such a key from a truncated object.
    """

    def is_missing(name: str) -> bool:
        try:
            connection.call_store(f"reading {name}", lambda store: obstore.head(store, name))
        except FileNotFoundError:
            return True
        return False

    empty_names = [info.name for info in infos if not info.size]
    if not empty_names:
        return infos
    outcomes = run_ahead(is_missing, ((name, 0) for name in empty_names), connection.location, parallel=API_THREADS)
    marker_names = set(itertools.compress(empty_names, outcomes))
    return [info for info in infos if info.name not in marker_names]
