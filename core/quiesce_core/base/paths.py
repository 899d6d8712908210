"""Addresses of directories and repositories, as users, configuration files and requests write them.

All of them are parsed here. So `s3://bucket/x` never becomes a local directory named `s3:`, and one repository never
gets two names.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple, TypeGuard
from urllib.parse import parse_qsl, unquote, urlencode, urlsplit

from quiesce.errors import InvalidConfiguration, UnsupportedAddress

# `s3:`, `sftp:`, `C:`, and also `host:` of scp and rsync. A real path of this form can be written as `./name:x`.
_SCHEME = re.compile(r"([^/:]*):")
_CONTROL = re.compile(r"[\x00-\x1f\x7f]")
# Google's rule, which includes the names of the other providers.
_BUCKET_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{1,220}[a-z0-9]")
_AZURE_ACCOUNT = re.compile(r"[a-z0-9]{3,24}")
# Characters that need no escape in any tool for object stores. The first one prevents `.` and `..`.
_PREFIX_PART = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._=+-]*")
_ENDPOINT = re.compile(r"(https?)://((?:[\w.-]+|\[[0-9a-f:.]+\])(?::(\d{1,5}))?)(/\w+)?/*", re.ASCII | re.IGNORECASE)
# No comma, because it separates addresses in lists.
_PROFILE_NAME = re.compile(r"[A-Za-z0-9_.@+:/-]{1,128}")
_BUCKET_OPTIONS = ("account", "endpoint", "region", "bucket-time", "profile", "addressing-style")
# The one label of a host name that a wildcard certificate covers.
_HOST_LABEL = re.compile(r"[a-z0-9-]{3,63}")
_IP_ENDPOINT = re.compile(r"https?://([\d.]+|\[.*\])(:\d+)?")
VIRTUAL_STYLE = "virtual"
# The name of the repository that a coordinator uses if a request names none.
DEFAULT_REPOSITORY = "default"
_REPOSITORY_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")


def read_free_bytes(path: Path | int) -> int:
    """Return the free space on the disk of a path or an open file in bytes. Raises OSError."""
    disk_stat = os.statvfs(path)
    return disk_stat.f_bavail * disk_stat.f_frsize


def compute_default_reserve_bytes(path: Path | int) -> int:
    """Return how much of the disk of a path or an open file stays free by default: 1 GiB, or 5 % of a small disk.

    Raises:
        OSError: the disk cannot be read.
    """
    disk_stat = os.statvfs(path)
    return min(1 << 30, disk_stat.f_blocks * disk_stat.f_frsize // 20)


def resolve_local_path(address: str) -> Path:
    """Return the absolute path that an address names on this machine.

    `..` and repeated slashes are resolved by text, as `cd` does; symbolic links are kept.

    Raises:
        UnsupportedAddress: it is empty, has a scheme other than `file`, or names an unknown home directory.
    """
    path = _strip_file_scheme(address)
    try:
        return Path(os.path.normpath(Path(path).expanduser().absolute()))
    except RuntimeError:
        raise UnsupportedAddress(address=address, detail="there is no such home directory") from None


def is_relative_path(address: str) -> bool:
    """Return whether an address is a path that starts in the current directory."""
    text = address.strip()
    return bool(text) and not text.startswith(("/", "~")) and _SCHEME.match(text) is None


def resolve_shared_path(address: str) -> str:
    """Return the absolute path that an address names on every machine.

    Raises:
        UnsupportedAddress: also if it is relative or begins with `~`. It would name another directory elsewhere.
    """
    path = _strip_file_scheme(address)
    if not path.startswith("/"):
        detail = "it is not an absolute path, and the coordinator and the nodes run in other directories"
        raise UnsupportedAddress(address=address, detail=detail)
    return str(resolve_local_path(path))


class Provider(StrEnum):
    """The interface of an object store. The value is the scheme of its addresses."""

    S3 = "s3"
    AZURE = "az"
    GOOGLE = "gs"


# The form of each provider's addresses, and the options that they may have.
_BUCKET_FORMS = {
    Provider.S3: ("s3://BUCKET/PREFIX", ("endpoint", "region", "profile", "addressing-style", "bucket-time")),
    Provider.AZURE: ("az://CONTAINER/PREFIX?account=ACCOUNT", ("account", "endpoint")),
    Provider.GOOGLE: ("gs://BUCKET/PREFIX", ("endpoint",)),
}


class Bucket(NamedTuple):
    """The place of a repository in a bucket, which Azure calls a container. As text, it is its address.

    Without an endpoint, it is in the provider's cloud; without a region, in the region that the environment names. With
    `bucket_time`, such as `2026-12-20T10:00:00Z`, it is the repository as it was at that time. `profile` names
    credentials in the files of Amazon's tools. It is no part of the repository's identity: see `strip_profile`.
    `account` is Azure's storage account. `addressing_style` is `virtual` if the name of the bucket belongs in the host
    name, as in Amazon's command, and empty if it belongs in the path.
    """

    provider: Provider
    name: str
    prefix: str
    account: str = ""
    endpoint: str = ""
    region: str = ""
    bucket_time: str = ""
    profile: str = ""
    addressing_style: str = ""

    def __str__(self) -> str:
        options = {key: value for key, value in zip(_BUCKET_OPTIONS, self[3:], strict=True) if value}
        query = f"?{urlencode(options, safe=':/')}" if options else ""
        return f"{self.provider}://{self.name}/{self.prefix}".rstrip("/") + query


def is_bucket_address(address: str) -> bool:
    """Return whether an address has the scheme of an object store. The rest of it may be invalid."""
    match = _SCHEME.match(address.strip())
    return match is not None and match[1].lower() in _BUCKET_FORMS


def supports_versions(location: Path | Bucket) -> TypeGuard[Bucket]:
    """Return whether Quiesce can lock objects in this kind of storage, and read their earlier versions."""
    return isinstance(location, Bucket) and location.provider is Provider.S3


def parse_repository_address(address: str) -> Path | Bucket:
    """Return the directory on this machine, or the place in a bucket, that the address of a repository names.

    Raises:
        UnsupportedAddress: it is neither a path nor the address of a bucket.
    """
    if is_bucket_address(address):
        return _parse_bucket_address(address.strip())
    return resolve_local_path(address)


def strip_profile(address: str | Path | Bucket) -> str:
    """Return an address without its profile. Only this form is stored and compared.

    Two processes may reach one repository with different profiles, and an operator may change the profile.

    Raises:
        UnsupportedAddress: it is neither a path nor the address of a bucket.
    """
    location = parse_repository_address(address) if isinstance(address, str) else address
    return str(location._replace(profile="") if isinstance(location, Bucket) else location)


def is_repository_name(text: str) -> bool:
    """Return whether a text is a name from a coordinator's configuration. An address has a slash, a dot or a colon."""
    return _REPOSITORY_NAME.fullmatch(text) is not None


def parse_configured_repository(key: str, value: object) -> str:
    """Return the address in a configuration. It is absolute, because the coordinator sends it to nodes elsewhere.

    Raises:
        InvalidConfiguration: it is no address. The error names the key.
    """
    if not isinstance(value, str):
        raise InvalidConfiguration(detail=f"{key}: `{value}` is not text")
    try:
        return str(parse_repository_address(value))
    except UnsupportedAddress as error:
        raise InvalidConfiguration(detail=f"{key}: {error.message().rstrip('.')}") from None


def parse_optional_repository(key: str, value: object) -> str:
    """Return the result of `parse_configured_repository`, or an empty text for an empty value."""
    return parse_configured_repository(key, value) if value != "" else ""


def parse_named_repositories(key: str, value: object) -> dict[str, str]:
    """Return the addresses in a table, or in a text such as `offsite=s3://bucket/shop,tape=/mnt/tape`, by name.

    Raises:
        InvalidConfiguration: a name or an address is invalid. The error names the key.
    """
    if isinstance(value, Mapping):
        pairs = [(str(name), address) for name, address in value.items()]
    else:
        parts = [part.partition("=") for part in str(value).split(",") if part.strip()]
        pairs = [(name.strip(), address) for name, _, address in parts]
    addresses: dict[str, str] = {}
    for name, address in pairs:
        if not is_repository_name(name) or name in addresses or name == DEFAULT_REPOSITORY:
            detail = f"{key}: `{name}` is not a new name. A name has 1 to 64 letters, digits, `_` and `-`"
            raise InvalidConfiguration(detail=f"{detail}. `{DEFAULT_REPOSITORY}` is the one of the key `repository`")
        addresses[name] = parse_configured_repository(f"{key}: {name}", address)
    return addresses


def build_past_address(address: str, bucket_time: str) -> str:
    """Return the address of a repository as it was at a time. `bucket_time` is a result of `normalize_utc_time`.

    Raises:
        UnsupportedAddress: it is not in an S3 bucket.
    """
    location = parse_repository_address(address)
    if not supports_versions(location):
        raise UnsupportedAddress(address=address, detail="only an S3 bucket can show a repository as it was")
    return str(location._replace(bucket_time=bucket_time))


def normalize_utc_time(text: str) -> str:
    """Return a time in UTC, such as `2026-12-20T10:00:00Z`. Without a zone, `text` is the local time of this machine.

    Raises:
        ValueError: it is not a time in the format of ISO 8601.
    """
    try:
        return datetime.fromisoformat(text).astimezone(UTC).isoformat().replace("+00:00", "Z")
    except (ValueError, OverflowError):
        raise ValueError(f"`{text}` is not a time such as 2026-12-20T10:00 or 2026-12-20T10:00Z") from None


def resolve_shared_repository(address: str) -> str:
    """Return the address that opens the same repository on every machine. It keeps the profile.

    Raises:
        UnsupportedAddress: also if it is a relative path, or one that begins with `~`.
    """
    location = parse_repository_address(address)
    return str(location) if isinstance(location, Bucket) else resolve_shared_path(address)


def _parse_bucket_address(text: str) -> Bucket:
    # An address may contain a password by mistake. Errors and logs must not repeat it.
    redacted = re.sub(r"//[^/]*@", "//…@", text.partition("?")[0])

    def build_address_error(detail: object) -> UnsupportedAddress:
        return UnsupportedAddress(address=_CONTROL.sub("", redacted), detail=detail)

    if _CONTROL.search(text):
        raise build_address_error("it has control characters")
    try:
        parts = urlsplit(text)
        options = dict(parse_qsl(parts.query, keep_blank_values=True, strict_parsing=bool(parts.query)))
    except ValueError as error:
        raise build_address_error(error) from None
    provider = Provider(parts.scheme)
    account = options.get("account", "")
    form, allowed_options = _BUCKET_FORMS[provider]
    if "@" in parts.netloc or options.keys() - {*allowed_options}:
        raise build_address_error(
            f"it must have the form {form}, and no options except `{'`, `'.join(allowed_options)}`; "
            "credentials never belong in an address"
        )
    # The account never comes from a variable, because the address in a recovery kit must find the repository.
    lacks_account = provider is Provider.AZURE and _AZURE_ACCOUNT.fullmatch(account) is None
    if _BUCKET_NAME.fullmatch(parts.netloc) is None or parts.fragment or lacks_account:
        raise build_address_error(f"it must have the form {form}")
    prefix = [part for part in parts.path.split("/") if part]
    if not all(map(_PREFIX_PART.fullmatch, prefix)):
        raise build_address_error("names in a bucket consist of letters, digits and . _ = + -")
    endpoint = parse_endpoint(options.get("endpoint", ""), account)
    if endpoint is None:
        raise build_address_error("the endpoint has the form https://HOST:PORT")
    if "profile" in options and _PROFILE_NAME.fullmatch(options["profile"]) is None:
        raise build_address_error("the name of a profile consists of letters, digits and . _ @ + : / -")
    try:
        bucket_time = normalize_utc_time(options["bucket-time"]) if "bucket-time" in options else ""
    except ValueError as error:
        raise build_address_error(error) from None
    region = options.get("region", "")
    profile = options.get("profile", "")
    style = options.get("addressing-style", "path")
    if style not in ("path", VIRTUAL_STYLE):
        raise build_address_error("the addressing style is `path` or `virtual`")
    if style == VIRTUAL_STYLE and (_IP_ENDPOINT.fullmatch(endpoint) or not _HOST_LABEL.fullmatch(parts.netloc)):
        raise build_address_error(
            "`addressing-style=virtual` puts the bucket's name before the host name of the endpoint. So the endpoint "
            "must not be an IP address, and the name must have at most 63 letters, digits and hyphens"
        )
    # The default has no option, so that one repository has one address.
    style = style if style == VIRTUAL_STYLE else ""
    return Bucket(provider, parts.netloc, "/".join(prefix), account, endpoint, region, bucket_time, profile, style)


def parse_endpoint(text: str, account: str = "") -> str | None:
    """Return the address of a server without a slash at its end, or None if it is invalid.

    Its path may only be an Azure `account`, as in the endpoints of Azurite.
    """
    if not text:
        return ""
    match = _ENDPOINT.fullmatch(text)
    if match is None or int(match[3] or 0) > 65_535 or match[4] not in (None, f"/{account}"):
        return None
    return f"{match[1].lower()}://{match[2]}{match[4] or ''}"


def _strip_file_scheme(address: str) -> str:
    """Return the path in an address, without its scheme."""
    text = address.strip()
    if not text:
        raise UnsupportedAddress(address=address, detail="it is empty")
    if _CONTROL.search(text):
        raise UnsupportedAddress(address=address, detail="it has control characters")
    match = _SCHEME.match(text)
    if match is None:
        # POSIX may treat two leading slashes differently, and the repository would get a second name.
        return "/" + text.lstrip("/") if text.startswith("/") else text
    if match[1].lower() != "file":
        raise UnsupportedAddress(address=address, detail=f"there is no storage for `{match[0]}`")
    try:
        parts = urlsplit(text)
    except ValueError as error:
        raise UnsupportedAddress(address=address, detail=error) from None
    path = unquote(parts.path)
    if parts.netloc not in ("", "localhost") or parts.query or parts.fragment or not path.startswith("/"):
        raise UnsupportedAddress(address=address, detail="a `file` address has three slashes and an absolute path")
    if _CONTROL.search(path):
        raise UnsupportedAddress(address=address, detail="it has control characters")
    return "/" + path.lstrip("/")
