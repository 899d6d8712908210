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
from quiesce.failpoints import reach
from quiesce.paths import Bucket
from quiesce.repository.storage import FORMAT, KEYS, LISTED_OBJECTS, NO_FORMAT, PACKS, ObjectInfo, is_name
from quiesce.snapshot.containers import SEALED_BYTES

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
_CREATIONS = 6
_FIRST_PAUSE_S = 0.2
# Holds the name of the writer of an object. After a lost answer, the writer recognises its own object by it.
_WRITER = "writer"
_PROBE = "probe"
_CODE = re.compile(r"<Code>(\w+)</Code>")
# Why a request got no answer: `message: "Connection refused"`, `InvalidCertificate(…`, `source: TimedOut`.
_NO_ANSWER = re.compile(r'HttpError \{.*(?:(?:message|error): "([^"]+)"|(InvalidCertificate)|(TimedOut))', re.DOTALL)
# S3's error codes, and what a user can do.
REMEDIES = {
    "NoSuchBucket": "there is no such bucket. Create it, or correct the address",
    "InvalidAccessKeyId": "the server does not know the access key. Check AWS_ACCESS_KEY_ID or ~/.aws/credentials",
    "SignatureDoesNotMatch": "the secret key is wrong. Check AWS_SECRET_ACCESS_KEY or ~/.aws/credentials",
    "AccessDenied": "the credentials lack a right. They need to read, list, create and delete objects",
    "ExpiredToken": "the credentials have expired. Renew them",
    "RequestTimeTooSkewed": "the clock of this machine is wrong. Correct it",
}
_FULL = frozenset(("InsufficientStorage", "QuotaExceeded", "XMinioStorageFull"))


class BucketStore:
    """The storage below a prefix of a bucket. Many processes and threads may use it at the same time."""

    def __init__(self, bucket: Bucket) -> None:
        self.location = str(bucket)
        self._store = _connect(bucket, file_credentials(), for_packs=False)
        self._packs = _connect(bucket, file_credentials(), for_packs=True)

    def stored_name(self, name: str) -> str:
        """Return the name."""
        return name

    def put_new(self, name: str, data: bytes) -> bool:
        """Create an object durably. Return False if the name is taken."""
        writer = secrets.token_hex(8)
        kind = name.partition("/")[0]
        failure: QuiesceError = RepositoryUnusable(
            repository=self.location, detail=f"writing {name}: other requests for this name were always in the way"
        )
        reach(f"repository.{kind}.written")
        for attempt in range(_CREATIONS):
            if attempt:
                time.sleep(_FIRST_PAUSE_S * 2**attempt)
            try:
                obstore.put(self._store, name, data, mode="create", use_multipart=False, attributes={_WRITER: writer})
            except AlreadyExistsError:
                # If an answer was lost, the library repeats the request, and finds the object of the first one.
                found = self._writer_of(name)
                if found is None:
                    continue  # it was deleted meanwhile, and the server refused both requests
                return found == writer
            except (BaseError, FileNotFoundError) as error:
                failure = self._failure(error, f"writing {name}")
                if isinstance(error, FileNotFoundError) or _code(error):
                    raise failure from error
            else:
                reach(f"repository.{kind}.named")
                return True
        raise failure

    def replace(self, name: str, data: bytes) -> None:
        """Store an object in the place of a damaged one."""
        try:
            obstore.put(self._store, name, data, use_multipart=False)
        except (BaseError, FileNotFoundError) as error:
            raise self._failure(error, f"writing {name}") from error

    def _writer_of(self, name: str) -> str | None:
        """Return the writer of an object, "" if it is unknown, or None if there is no object."""
        try:
            found = self._do(name, lambda: obstore.get(self._store, name, options={"head": True}))
        except FileNotFoundError:
            return None
        return str(found.attributes.get(_WRITER, ""))

    def get(self, name: str, limit: int = SEALED_BYTES) -> bytes:
        """Return a whole object of at most `limit` bytes."""

        def get() -> bytes:
            found = self._get(name, {})
            if (size := found.meta["size"]) > limit:
                detail = f"it is {size} bytes long, more than {limit}"
                raise DamagedObject(object=name, repository=self.location, detail=detail)
            return bytes(found.bytes())

        return self._do(name, get)

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        """Return a part of an object. It is shorter if the object ends earlier."""
        if length <= 0:
            return b""
        try:
            return self._do(name, lambda: bytes(self._get(name, {"range": (offset, offset + length)}).bytes()))
        except RepositoryUnusable as error:
            if isinstance(error.__cause__, BaseError) and _code(error.__cause__) == "InvalidRange":
                return b""  # the object ends before `offset`
            raise

    def _get(self, name: str, options: GetOptions) -> GetResult:
        return obstore.get(self._client(name), name, options=options)

    def _client(self, name: str) -> S3Store:
        """Return the client that reads an object."""
        return self._packs if name.startswith(f"{PACKS}/") else self._store

    def size(self, name: str) -> int:
        """Return the length of an object in bytes."""
        try:
            return self._do(name, lambda: obstore.head(self._client(name), name)["size"])
        except FileNotFoundError:
            # This request has no text in its answer. If the whole bucket is missing, this one reports it.
            self._list(_PROBE, 1)
            raise

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects below `prefix/` in any order."""
        listed = self._list(prefix, LISTED_OBJECTS + 1)
        if len(listed) > LISTED_OBJECTS:
            detail = f"{prefix} contains more than {LISTED_OBJECTS} objects"
            raise RepositoryUnusable(repository=self.location, detail=detail)
        return iter(listed)

    def _list(self, prefix: str, limit: int) -> list[ObjectInfo]:
        def read() -> list[ObjectInfo]:
            found: list[ObjectInfo] = []
            for page in obstore.list(self._store, prefix, chunk_size=1_000):
                for one in page:
                    if is_name(one["path"]):
                        modified_ms = int(one["last_modified"].timestamp() * 1000)
                        found.append(ObjectInfo(one["path"], one["size"], modified_ms, one["e_tag"] or ""))
                if len(found) >= limit:
                    break
            return found

        return self._do(prefix, read)

    def delete(self, name: str) -> None:
        """Remove an object durably. It is no error if it does not exist."""
        try:
            obstore.delete(self._store, name)
        except BaseError as error:
            raise self._failure(error, f"removing {name}") from error
        reach(f"repository.{name.partition('/')[0]}.deleted")

    def check_empty(self) -> None:
        """Check that there are no other objects below the prefix. Raises RepositoryUnusable otherwise."""
        found = self._list("", 1_000)
        if any(one.name not in (FORMAT, _PROBE) and not one.name.startswith(f"{KEYS}/") for one in found):
            raise RepositoryUnusable(repository=self.location, detail=f"it holds other objects {NO_FORMAT}")

    def check_writable(self) -> None:
        """Write an object and remove it. Raises RepositoryUnusable or RepositoryFull if that fails."""
        try:
            obstore.put(self._store, _PROBE, b"", use_multipart=False)
        except (BaseError, FileNotFoundError) as error:
            raise self._failure(error, "a trial write failed") from error
        self.delete(_PROBE)

    def clean(self, now_s: float) -> None:
        """Do nothing: an interrupted upload leaves no object."""

    def abandon(self) -> None:
        """Do nothing: an interrupted upload leaves no object."""

    def _do(self, name: str, call: Callable[[], Result]) -> Result:
        try:
            return call()
        except (BaseError, FileNotFoundError) as error:
            if isinstance(error, FileNotFoundError) and _code(error) != "NoSuchBucket":
                raise
            raise self._failure(error, f"reading {name or 'it'}") from error

    def _failure(self, error: Exception, doing: str) -> QuiesceError:
        code = _code(error)
        if not code and (reason := _NO_ANSWER.search(str(error))):
            why = reason[1] or reason[2] or reason[3]
            text = f"the server does not answer ({why}). Check the endpoint in the address"
        else:
            # The library adds its own data structures after an empty line.
            text = " ".join(str(error).partition("\n\n")[0].partition("<?xml")[0].split())
        detail = f"{doing}: {REMEDIES.get(code, f'{text} {code}'.strip())}"
        if code in _FULL:
            return RepositoryFull(repository=self.location, detail=detail)
        return RepositoryUnusable(repository=self.location, detail=detail)


def _code(error: Exception) -> str:
    """Return the error code in the answer of the server, such as `AccessDenied`, or "" if there is none."""
    found = _CODE.search(str(error))
    return found[1] if found else ""


@functools.lru_cache(maxsize=16)
def _connect(bucket: Bucket, credentials: tuple[tuple[str, str], ...], *, for_packs: bool) -> S3Store:
    """Return the client for a bucket. It keeps its connections, so it is reused."""
    options: dict[str, Any] = dict(credentials)
    if bucket.endpoint:
        options["endpoint"] = bucket.endpoint
    if bucket.region:
        options["region"] = bucket.region
    client: ClientConfig = {**_TIMEOUTS, "allow_http": bucket.endpoint.startswith("http:")}
    return S3Store(
        bucket.name,
        prefix=bucket.prefix or None,
        client_options=client,
        retry_config=_PACK_RETRY if for_packs else _RETRY,
        # Some servers do not support the request that deletes many objects.
        disable_bulk_delete=True,
        **options,
    )


# If one of these is set, the library finds credentials by itself.
_FOUND_BY_LIBRARY = ("AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
                     "AWS_CONTAINER_CREDENTIALS_FULL_URI")  # fmt: skip
_IN_FILE = {
    "aws_access_key_id": "access_key_id",
    "aws_secret_access_key": "secret_access_key",
    "aws_session_token": "session_token",
}


def file_credentials() -> tuple[tuple[str, str], ...]:
    """Return the credentials in the file of Amazon's tools.

    If there are none, or the environment names others, the library uses those of the environment or of the machine.
    """
    if any(os.environ.get(name) for name in _FOUND_BY_LIBRARY):
        return ()
    path = Path(os.environ.get("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials").expanduser()
    parser = configparser.ConfigParser(interpolation=None)
    try:
        parser.read(path, encoding="utf-8")
    except (OSError, ValueError, configparser.Error):
        return ()
    profile = os.environ.get("AWS_PROFILE") or "default"
    if not parser.has_section(profile):
        return ()
    return tuple((_IN_FILE[key], value) for key, value in parser.items(profile) if key in _IN_FILE)
