"""Parses and normalizes the directory and repository addresses in commands, configuration files and requests.

An address is a local path, a `file://` URL, or a bucket URL. Parsing them all here ensures that `s3://bucket/x` never
becomes a local directory named `s3:`, and that each repository has one canonical address.
"""

import os
import re
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple, TypeGuard
from urllib.parse import parse_qsl, unquote, urlencode, urlsplit

from quiesce.errors import InvalidConfiguration, UnsupportedAddress

# Matches `s3:`, `sftp:`, `C:`, and the `host:` prefix of scp and rsync. Write such a local path as `./name:x`.
_SCHEME = re.compile(r"([^/:]*):")
_CONTROL = re.compile(r"[\x00-\x1f\x7f]")
# Google's naming rule, which is a superset of the other providers' rules.
_BUCKET_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{1,220}[a-z0-9]")
_AZURE_ACCOUNT = re.compile(r"[a-z0-9]{3,24}")
# Characters that no object storage tool needs to escape. A leading dot is forbidden, to rule out `.` and `..`.
_PREFIX_PART = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._=+-]*")
_ENDPOINT = re.compile(
    r"(?P<scheme>https?)://(?P<netloc>(?:[\w.-]+|\[[0-9a-f:.]+\])(?::(?P<port>\d{1,5}))?)(?P<path>/\w+)?/*",
    re.ASCII | re.IGNORECASE,
)
# No comma, because it separates addresses in lists.
_PROFILE_NAME = re.compile(r"[A-Za-z0-9_.@+:/-]{1,128}")
# A single DNS label, which is all that a wildcard certificate covers.
_HOST_LABEL = re.compile(r"[a-z0-9-]{3,63}")
_IP_ENDPOINT = re.compile(r"https?://([\d.]+|\[.*\])(:\d+)?")
VIRTUAL_STYLE = "virtual"
# The repository that a coordinator uses when a request does not specify one.
DEFAULT_REPOSITORY = "default"
_REPOSITORY_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")


def read_free_bytes(path: Path | int) -> int:
    """Return the free bytes on the file system that contains a path or file descriptor. Raises OSError."""
    disk_stat = os.statvfs(path)
    return disk_stat.f_bavail * disk_stat.f_frsize


def compute_default_reserve_bytes(path: Path | int) -> int:
    """Return how much space to keep free on a file system: 1 GiB or 5% of its size, whichever is less.

    `path` is a path or a file descriptor on that file system. Raises OSError.
    """
    disk_stat = os.statvfs(path)
    return min(1 << 30, disk_stat.f_blocks * disk_stat.f_frsize // 20)


def resolve_local_path(address: str) -> Path:
    """Resolve an address to an absolute path on this machine.

    `..` and repeated slashes are resolved lexically, as `cd` does. Symbolic links are not followed.

    Raises:
        UnsupportedAddress: the address is empty, uses a scheme other than `file`, or refers to an unknown `~user`.
    """
    path = _strip_file_scheme(address)
    try:
        return Path(os.path.normpath(Path(path).expanduser().absolute()))
    except RuntimeError:
        raise UnsupportedAddress(address=address, detail="there is no such home directory") from None


def is_relative_path(address: str) -> bool:
    """Return whether an address is a path relative to the current directory."""
    text = address.strip()
    return bool(text) and not text.startswith(("/", "~")) and _SCHEME.match(text) is None


def resolve_shared_path(address: str) -> str:
    """Resolve an address to an absolute path that has the same meaning on every machine.

    Raises:
        UnsupportedAddress: the address is invalid, is relative, or starts with `~`.
    """
    path = _strip_file_scheme(address)
    if not path.startswith("/"):
        detail = "it must be an absolute path, because the coordinator and the nodes have their own working directories"
        raise UnsupportedAddress(address=address, detail=detail)
    return str(resolve_local_path(path))


class Provider(StrEnum):
    """An object storage API. The value is its URL scheme."""

    S3 = "s3"
    AZURE = "az"
    GOOGLE = "gs"


# Each provider's address syntax, as shown in errors, and its supported query options.
_BUCKET_FORMS = {
    Provider.S3: ("s3://BUCKET/PREFIX", ("endpoint", "region", "profile", "addressing-style", "bucket-time")),
    Provider.AZURE: ("az://CONTAINER/PREFIX?account=ACCOUNT", ("account", "endpoint")),
    Provider.GOOGLE: ("gs://BUCKET/PREFIX", ("endpoint",)),
}


class Bucket(NamedTuple):
    """A repository's location in a bucket (a container, on Azure). `str()` returns its canonical address.

    Attributes:
        account: the Azure storage account.
        endpoint: the server URL. If empty, the provider's public cloud is used.
        region: if empty, the region is taken from the environment.
        bucket_time: a time such as `2026-12-20T10:00:00Z`, to read the repository as it was then.
        profile: the AWS credentials profile. It is not part of the repository's identity; see `strip_profile`.
        addressing_style: `virtual` puts the bucket name in the host name, as in the AWS CLI. Empty means path style.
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
        all_options = {
            "account": self.account,
            "endpoint": self.endpoint,
            "region": self.region,
            "bucket-time": self.bucket_time,
            "profile": self.profile,
            "addressing-style": self.addressing_style,
        }
        options = {key: value for key, value in all_options.items() if value}
        query = f"?{urlencode(options, safe=':/')}" if options else ""
        return f"{self.provider}://{self.name}/{self.prefix}".rstrip("/") + query


def is_bucket_address(address: str) -> bool:
    """Return whether an address starts with an object storage scheme. The rest is not validated."""
    match = _SCHEME.match(address.strip())
    return match is not None and match[1].lower() in _BUCKET_FORMS


def supports_versions(location: Path | Bucket) -> TypeGuard[Bucket]:
    """Return whether Quiesce can lock objects in this kind of storage, and read their earlier versions."""
    return isinstance(location, Bucket) and location.provider is Provider.S3


def parse_repository_address(address: str) -> Path | Bucket:
    """Parse a repository address into a local directory or a bucket location.

    Raises:
        UnsupportedAddress: the address is neither a valid path nor a valid bucket URL.
    """
    if is_bucket_address(address):
        return _parse_bucket_address(address.strip())
    return resolve_local_path(address)


def strip_profile(address: str | Path | Bucket) -> str:
    """Return an address without its profile. Only this form is stored and compared.

    The profile is left out because two processes may use different profiles for one repository, and because an
    operator may change it.

    Raises:
        UnsupportedAddress: the address is neither a valid path nor a valid bucket URL.
    """
    location = parse_repository_address(address) if isinstance(address, str) else address
    return str(location._replace(profile="") if isinstance(location, Bucket) else location)


def is_repository_name(text: str) -> bool:
    """Return whether a string is a repository name rather than an address, which contains a slash, dot or colon."""
    return _REPOSITORY_NAME.fullmatch(text) is not None


def parse_configured_repository(key: str, value: object) -> str:
    """Parse a repository setting. The result is absolute, because the coordinator sends it to nodes on other machines.

    Raises:
        InvalidConfiguration: the value is not a valid address. The message starts with `key`.
    """
    if not isinstance(value, str):
        raise InvalidConfiguration(detail=f"{key}: `{value}` is not a string")
    try:
        return str(parse_repository_address(value))
    except UnsupportedAddress as error:
        raise InvalidConfiguration(detail=f"{key}: {error.message().rstrip('.')}") from None


def parse_optional_repository(key: str, value: object) -> str:
    """Like `parse_configured_repository`, but also accept an empty string."""
    return parse_configured_repository(key, value) if value != "" else ""


def split_named_values(value: object) -> list[tuple[str, object]]:
    """Return the names and values in a setting that is either a TOML table or a string like `a=1,b=2`."""
    if isinstance(value, Mapping):
        return [(str(name), entry) for name, entry in value.items()]
    parts = [part.partition("=") for part in str(value).split(",") if part.strip()]
    return [(name.strip(), entry) for name, _, entry in parts]


def parse_named_repositories(key: str, value: object) -> dict[str, str]:
    """Parse a TOML table, or a string like `offsite=s3://bucket/shop,tape=/mnt/tape`, into addresses keyed by name.

    Raises:
        InvalidConfiguration: a name or an address is invalid. The message starts with `key`.
    """
    addresses: dict[str, str] = {}
    for name, address in split_named_values(value):
        if not is_repository_name(name) or name in addresses or name == DEFAULT_REPOSITORY:
            raise InvalidConfiguration(
                detail=f"{key}: the repository name `{name}` is invalid or already in use. Use 1 to 64 letters, "
                f"digits, `_` and `-`. The name `{DEFAULT_REPOSITORY}` is reserved for the `repository` setting"
            )
        addresses[name] = parse_configured_repository(f"{key}: {name}", address)
    return addresses


def build_past_address(address: str, bucket_time: str) -> str:
    """Return an address that opens a repository as it was at `bucket_time`, a result of `normalize_utc_time`.

    Raises:
        UnsupportedAddress: the repository is not in an S3 bucket.
    """
    location = parse_repository_address(address)
    if not supports_versions(location):
        raise UnsupportedAddress(
            address=address, detail="reading an earlier state of a repository requires an S3 bucket"
        )
    return str(location._replace(bucket_time=bucket_time))


def normalize_utc_time(text: str) -> str:
    """Convert a time to UTC, formatted like `2026-12-20T10:00:00Z`. A time without a zone is taken as local time.

    Raises:
        ValueError: `text` is not a time, or is ambiguous.
    """
    # Imported here, because every command imports this module, and few parse a time.
    from quiesce.time_parser import parse_time_ms

    moment = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=parse_time_ms(text))
    return moment.isoformat().replace("+00:00", "Z")


def resolve_shared_repository(address: str) -> str:
    """Return an address, including any profile, that opens the same repository on every machine.

    Raises:
        UnsupportedAddress: the address is invalid, is a relative path, or starts with `~`.
    """
    location = parse_repository_address(address)
    return str(location) if isinstance(location, Bucket) else resolve_shared_path(address)


def _parse_bucket_address(text: str) -> Bucket:
    """Parse a bucket URL. Raises UnsupportedAddress, with any credentials and the query string removed."""
    try:
        return _parse_bucket_url(text)
    except ValueError as error:
        # An address may contain a password by mistake, which must not appear in errors or logs.
        redacted = re.sub(r"//[^/]*@", "//…@", text.partition("?")[0])
        raise UnsupportedAddress(address=_CONTROL.sub("", redacted), detail=error) from None


def _parse_bucket_url(text: str) -> Bucket:
    """Validate and normalize a URL of the form `SCHEME://BUCKET/PREFIX?OPTIONS`. Raises ValueError with the reason."""
    if _CONTROL.search(text):
        raise ValueError("it contains control characters")
    parts = urlsplit(text)
    options = dict(parse_qsl(parts.query, keep_blank_values=True, strict_parsing=bool(parts.query)))

    provider = Provider(parts.scheme)
    form, allowed_options = _BUCKET_FORMS[provider]
    unknown_options = options.keys() - set(allowed_options)
    if "@" in parts.netloc or unknown_options:
        option_names = ", ".join(f"`{name}`" for name in allowed_options)
        raise ValueError(
            f"it must have the form {form}, and must not contain credentials. Supported options: {option_names}"
        )

    # Never take the account from the environment, because the address in a recovery kit must work on its own.
    account = options.get("account", "")
    has_invalid_account = provider is Provider.AZURE and _AZURE_ACCOUNT.fullmatch(account) is None
    if _BUCKET_NAME.fullmatch(parts.netloc) is None or parts.fragment or has_invalid_account:
        raise ValueError(f"it must have the form {form}")
    prefix = [part for part in parts.path.split("/") if part]
    if not all(map(_PREFIX_PART.fullmatch, prefix)):
        raise ValueError("each part of the prefix must use only letters, digits and `._=+-`, and not start with `.=+`")

    endpoint = parse_endpoint(options.get("endpoint", ""), account)
    if endpoint is None:
        raise ValueError("the endpoint must have the form https://HOST:PORT")
    if "profile" in options and _PROFILE_NAME.fullmatch(options["profile"]) is None:
        raise ValueError("the profile name may contain only letters, digits and `._@+:/-`")

    return Bucket(
        provider=provider,
        name=parts.netloc,
        prefix="/".join(prefix),
        account=account,
        endpoint=endpoint,
        region=options.get("region", ""),
        bucket_time=normalize_utc_time(options["bucket-time"]) if "bucket-time" in options else "",
        profile=options.get("profile", ""),
        addressing_style=_parse_addressing_style(options.get("addressing-style", "path"), parts.netloc, endpoint),
    )


def _parse_addressing_style(style: str, bucket_name: str, endpoint: str) -> str:
    """Return the value for `Bucket.addressing_style`. Raises ValueError."""
    if style == "path":
        # Omit the default, so that each repository has only one address.
        return ""
    if style != VIRTUAL_STYLE:
        raise ValueError("the addressing style must be `path` or `virtual`")
    if _IP_ENDPOINT.fullmatch(endpoint) or not _HOST_LABEL.fullmatch(bucket_name):
        raise ValueError(
            "`addressing-style=virtual` makes the bucket name part of the host name, so the endpoint must not be an "
            "IP address, and the bucket name must consist of at most 63 letters, digits and hyphens"
        )
    return style


def parse_endpoint(text: str, account: str = "") -> str | None:
    """Return an endpoint URL without trailing slashes, or None if it is invalid.

    The only path allowed is the Azure `account` name, which Azurite's endpoints include.
    """
    if not text:
        return ""
    match = _ENDPOINT.fullmatch(text)
    if match is None:
        return None
    path = match["path"] or ""
    if int(match["port"] or 0) > 65_535 or path not in ("", f"/{account}"):
        return None
    return f"{match['scheme'].lower()}://{match['netloc']}{path}"


def _strip_file_scheme(address: str) -> str:
    """Return the path from a plain path or a local `file://` URL. Raises UnsupportedAddress for anything else."""
    text = address.strip()
    if not text:
        raise UnsupportedAddress(address=address, detail="it is empty")
    if _CONTROL.search(text):
        raise UnsupportedAddress(address=address, detail="it contains control characters")

    match = _SCHEME.match(text)
    if match is None:
        # POSIX lets two leading slashes have a special meaning. Collapse them, or a repository could get two addresses.
        return "/" + text.lstrip("/") if text.startswith("/") else text
    if match[1].lower() != "file":
        raise UnsupportedAddress(address=address, detail=f"the scheme `{match[0]}` is not supported here")

    try:
        parts = urlsplit(text)
    except ValueError as error:
        raise UnsupportedAddress(address=address, detail=error) from None
    path = unquote(parts.path)
    if parts.netloc not in ("", "localhost") or parts.query or parts.fragment or not path.startswith("/"):
        raise UnsupportedAddress(address=address, detail="a `file` URL must have three slashes and an absolute path")
    if _CONTROL.search(path):
        raise UnsupportedAddress(address=address, detail="it contains control characters")
    return "/" + path.lstrip("/")
