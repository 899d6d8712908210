"""Keeps the objects of a repository in a bucket of Amazon's S3, or of a server with the same interface.

An object is created by one request that fails if the name is taken (`If-None-Match: *`). Such servers answer a request
only after the object is durable.
"""

from __future__ import annotations

import configparser
import functools
import os
import re
import secrets
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError
from obstore.store import S3Store

from quiesce.errors import DamagedObject, QuiesceError, RepositoryFull, RepositoryUnusable
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.paths import Bucket, strip_profile
from quiesce_core.repository.storage import (
    FORMAT,
    KEYS,
    MAX_LISTED_OBJECTS,
    NOT_A_REPOSITORY_HINT,
    PACKS,
    ObjectInfo,
    is_object_name,
)
from quiesce_core.snapshot.containers import MAX_SEALED_BYTES

if TYPE_CHECKING:
    from obstore import GetOptions, GetResult
    from obstore.store import ClientConfig, RetryConfig

Result = TypeVar("Result")
# A pack has 32 MiB, and a slow line may need minutes for it. A connection that stands still ends much earlier.
_TIMEOUTS: ClientConfig = {"connect_timeout": "5s", "read_timeout": "30s", "timeout": "10min"}
# A user may be waiting for the answer, so these requests fail after some seconds.
_RETRY: RetryConfig = {"max_retries": 8, "retry_timeout": timedelta(seconds=60)}
# A restore reads packs for hours. It continues after a restart of the server that takes some seconds.
_PACK_RETRY: RetryConfig = {**_RETRY, "backoff": {"init_backoff": timedelta(seconds=1)}}
# The library does not repeat the creation of an object whose transfer was interrupted.
_PUT_ATTEMPTS = 6
_FIRST_PAUSE_S = 0.2
# Holds the name of the writer of an object. After a lost answer, the writer recognises its own object by it.
_WRITER_ATTRIBUTE = "writer"
_PROBE_NAME = "probe"
_ERROR_CODE = re.compile(r"<Code>(\w+)</Code>")
# Why a request got no answer: `message: "Connection refused"`, `InvalidCertificate(…`, `source: TimedOut`.
_CONNECTION_ERROR = re.compile(
    r'HttpError \{.*(?:(?:message|error): "([^"]+)"|(InvalidCertificate)|(TimedOut))', re.DOTALL
)
# S3's error codes, and what a user can do.
REMEDIES = {
    "NoSuchBucket": "there is no such bucket. Create it, or correct the address",
    "InvalidAccessKeyId": "the server does not know the access key. Check AWS_ACCESS_KEY_ID or ~/.aws/credentials",
    "SignatureDoesNotMatch": "the secret key is wrong. Check AWS_SECRET_ACCESS_KEY or ~/.aws/credentials",
    "AccessDenied": "the credentials lack a right. They need to read, list, create and delete objects",
    "ExpiredToken": "the credentials have expired. Renew them",
    "RequestTimeTooSkewed": "the clock of this machine is wrong. Correct it",
}
_STORAGE_FULL_CODES = frozenset(("InsufficientStorage", "QuotaExceeded", "XMinioStorageFull"))


class BucketStore:
    """The storage below a prefix of a bucket. Many processes and threads may use it at the same time."""

    def __init__(self, bucket: Bucket) -> None:
        self.location = strip_profile(bucket)
        self._store = _connect(bucket, read_file_credentials(bucket.profile), for_packs=False)
        self._pack_store = _connect(bucket, read_file_credentials(bucket.profile), for_packs=True)

    def to_stored_name(self, name: str) -> str:
        """Return the name."""
        return name

    def put_if_absent(self, name: str, data: bytes) -> bool:
        """Create an object durably. Return False if the name is taken."""
        writer_id = secrets.token_hex(8)
        kind = name.partition("/")[0]
        failure: QuiesceError = RepositoryUnusable(
            repository=self.location, detail=f"writing {name}: other requests for this name were always in the way"
        )
        hit_failpoint(f"repository.{kind}.written")
        for attempt in range(_PUT_ATTEMPTS):
            if attempt:
                time.sleep(_FIRST_PAUSE_S * 2**attempt)
            try:
                obstore.put(
                    self._store,
                    name,
                    data,
                    mode="create",
                    use_multipart=False,
                    attributes={_WRITER_ATTRIBUTE: writer_id},
                )
            except AlreadyExistsError:
                # If an answer was lost, the library repeats the request, and finds the object of the first one.
                stored_writer_id = self._read_writer_id(name)
                if stored_writer_id is None:
                    continue  # it was deleted meanwhile, and the server refused both requests
                return stored_writer_id == writer_id
            except (BaseError, FileNotFoundError) as error:
                failure = self._translate_error(error, f"writing {name}")
                if isinstance(error, FileNotFoundError) or _parse_error_code(error):
                    raise failure from error
            else:
                hit_failpoint(f"repository.{kind}.named")
                return True
        raise failure

    def replace(self, name: str, data: bytes) -> None:
        """Store an object in the place of a damaged one."""
        try:
            obstore.put(self._store, name, data, use_multipart=False)
        except (BaseError, FileNotFoundError) as error:
            raise self._translate_error(error, f"writing {name}") from error

    def _read_writer_id(self, name: str) -> str | None:
        """Return the writer of an object, "" if it is unknown, or None if there is no object."""
        try:
            response = self._call_mapping_errors(name, lambda: obstore.get(self._store, name, options={"head": True}))
        except FileNotFoundError:
            return None
        return str(response.attributes.get(_WRITER_ATTRIBUTE, ""))

    def get(self, name: str, limit: int = MAX_SEALED_BYTES) -> bytes:
        """Return a whole object of at most `limit` bytes."""

        def download_object() -> bytes:
            response = self._get_object(name, {})
            if (size := response.meta["size"]) > limit:
                detail = f"it is {size} bytes long, more than {limit}"
                raise DamagedObject(object=name, repository=self.location, detail=detail)
            return bytes(response.bytes())

        return self._call_mapping_errors(name, download_object)

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        """Return a part of an object. It is shorter if the object ends earlier."""
        if length <= 0:
            return b""
        try:
            return self._call_mapping_errors(
                name, lambda: bytes(self._get_object(name, {"range": (offset, offset + length)}).bytes())
            )
        except RepositoryUnusable as error:
            if isinstance(error.__cause__, BaseError) and _parse_error_code(error.__cause__) == "InvalidRange":
                return b""  # the object ends before `offset`
            raise

    def _get_object(self, name: str, options: GetOptions) -> GetResult:
        return obstore.get(self._select_client(name), name, options=options)

    def _select_client(self, name: str) -> S3Store:
        """Return the client that reads an object."""
        return self._pack_store if name.startswith(f"{PACKS}/") else self._store

    def get_size(self, name: str) -> int:
        """Return the length of an object in bytes."""
        try:
            return self._call_mapping_errors(name, lambda: obstore.head(self._select_client(name), name)["size"])
        except FileNotFoundError:
            # This request has no text in its answer. If the whole bucket is missing, this one reports it.
            self._list_prefix(_PROBE_NAME, 1)
            raise

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects below `prefix/` in any order."""
        infos = self._list_prefix(prefix, MAX_LISTED_OBJECTS + 1)
        if len(infos) > MAX_LISTED_OBJECTS:
            detail = f"{prefix} contains more than {MAX_LISTED_OBJECTS} objects"
            raise RepositoryUnusable(repository=self.location, detail=detail)
        return iter(infos)

    def _list_prefix(self, prefix: str, limit: int) -> list[ObjectInfo]:
        def read_listing() -> list[ObjectInfo]:
            infos: list[ObjectInfo] = []
            for page in obstore.list(self._store, prefix, chunk_size=1_000):
                for metadata in page:
                    if is_object_name(metadata["path"]):
                        modified_ms = int(metadata["last_modified"].timestamp() * 1000)
                        infos.append(
                            ObjectInfo(metadata["path"], metadata["size"], modified_ms, metadata["e_tag"] or "")
                        )
                if len(infos) >= limit:
                    break
            return infos

        return self._call_mapping_errors(prefix, read_listing)

    def delete(self, name: str) -> None:
        """Remove an object durably. It is no error if it does not exist."""
        try:
            obstore.delete(self._store, name)
        except BaseError as error:
            raise self._translate_error(error, f"removing {name}") from error
        hit_failpoint(f"repository.{name.partition('/')[0]}.deleted")

    def check_empty(self) -> None:
        """Check that there are no other objects below the prefix. Raises RepositoryUnusable otherwise."""
        infos = self._list_prefix("", 1_000)
        if any(info.name not in (FORMAT, _PROBE_NAME) and not info.name.startswith(f"{KEYS}/") for info in infos):
            raise RepositoryUnusable(repository=self.location, detail=f"it holds other objects {NOT_A_REPOSITORY_HINT}")

    def check_writable(self) -> None:
        """Write an object and remove it. Raises RepositoryUnusable or RepositoryFull if that fails."""
        try:
            obstore.put(self._store, _PROBE_NAME, b"", use_multipart=False)
        except (BaseError, FileNotFoundError) as error:
            raise self._translate_error(error, "a trial write failed") from error
        self.delete(_PROBE_NAME)

    def remove_stale_temp_files(self, now_s: float) -> None:
        """Do nothing: an interrupted upload leaves no object."""

    def abort_writes(self) -> None:
        """Do nothing: an interrupted upload leaves no object."""

    def _call_mapping_errors(self, name: str, call: Callable[[], Result]) -> Result:
        try:
            return call()
        except (BaseError, FileNotFoundError) as error:
            if isinstance(error, FileNotFoundError) and _parse_error_code(error) != "NoSuchBucket":
                raise
            raise self._translate_error(error, f"reading {name or 'it'}") from error

    def _translate_error(self, error: Exception, operation: str) -> QuiesceError:
        code = _parse_error_code(error)
        if not code and (match := _CONNECTION_ERROR.search(str(error))):
            reason = match[1] or match[2] or match[3]
            text = f"the server does not answer ({reason}). Check the endpoint in the address"
        else:
            # The library adds its own data structures after an empty line.
            text = " ".join(str(error).partition("\n\n")[0].partition("<?xml")[0].split())
        detail = f"{operation}: {REMEDIES.get(code, f'{text} {code}'.strip())}"
        if code in _STORAGE_FULL_CODES:
            return RepositoryFull(repository=self.location, detail=detail)
        return RepositoryUnusable(repository=self.location, detail=detail)


def _parse_error_code(error: Exception) -> str:
    """Return the error code in the answer of the server, such as `AccessDenied`, or "" if there is none."""
    match = _ERROR_CODE.search(str(error))
    return match[1] if match else ""


@functools.lru_cache(maxsize=16)
def _connect(bucket: Bucket, credentials: tuple[tuple[str, str], ...], *, for_packs: bool) -> S3Store:
    """Return the client for a bucket. It keeps its connections, so it is reused."""
    options: dict[str, Any] = dict(credentials)
    if bucket.endpoint:
        options["endpoint"] = bucket.endpoint
    if bucket.region:
        options["region"] = bucket.region
    client_options: ClientConfig = {**_TIMEOUTS, "allow_http": bucket.endpoint.startswith("http:")}
    return S3Store(
        bucket.name,
        prefix=bucket.prefix or None,
        client_options=client_options,
        retry_config=_PACK_RETRY if for_packs else _RETRY,
        # Some servers do not support the request that deletes many objects.
        disable_bulk_delete=True,
        **options,
    )


# If one of these is set, the library finds credentials by itself.
_CREDENTIAL_VARIABLES = ("AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
                     "AWS_CONTAINER_CREDENTIALS_FULL_URI")  # fmt: skip
_CREDENTIAL_OPTIONS = {
    "aws_access_key_id": "access_key_id",
    "aws_secret_access_key": "secret_access_key",
    "aws_session_token": "session_token",
}


def read_file_credentials(profile: str) -> tuple[tuple[str, str], ...]:
    """Return the credentials in the file of Amazon's tools.

    If there are none, or the environment names others, the library uses those of the environment or of the machine.
    """
    if not profile and any(os.environ.get(name) for name in _CREDENTIAL_VARIABLES):
        return ()
    path = Path(os.environ.get("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials").expanduser()
    parser = configparser.ConfigParser(interpolation=None)
    try:
        parser.read(path, encoding="utf-8")
    except (OSError, ValueError, configparser.Error):
        return ()
    profile = profile or os.environ.get("AWS_PROFILE") or "default"
    if not parser.has_section(profile):
        return ()
    return tuple(
        (_CREDENTIAL_OPTIONS[key], value) for key, value in parser.items(profile) if key in _CREDENTIAL_OPTIONS
    )
