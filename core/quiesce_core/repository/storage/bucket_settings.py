"""Finds the credentials, the endpoint, the proxy and the trusted certificates for a bucket.

For S3, obstore transfers objects, and botocore makes the other requests. The two would interpret the environment
differently, so both are configured from `BucketSettings`. Credentials come from botocore's provider chain, as in
the AWS CLI. For Azure and Google, the settings only identify the credentials, and obstore fetches and renews tokens.

Messages must never contain secrets, so a library's error message is shown only if it is known to be safe.
"""

import ctypes
import functools
import ipaddress
import logging
import os
import re
import signal
import ssl
import subprocess
import threading
import time
import urllib.request
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import botocore.credentials
import botocore.session
from botocore import exceptions
from botocore.config import Config
from botocore.configprovider import ConfiguredEndpointProvider

from quiesce.caching import cache_once
from quiesce.errors import InvalidConfiguration
from quiesce.rpc.tls import list_authority_variables, read_authorities
from quiesce_core.base.paths import VIRTUAL_STYLE, Bucket, Provider, parse_endpoint
from quiesce_core.repository.storage.sas_token import (
    KEY_VARIABLES,
    SAS_FILE_VARIABLE,
    SAS_VARIABLE,
    parse_sas_expiry_ms,
    read_sas_file,
)

# How often settings are reloaded. botocore renews temporary credentials 15 minutes before they expire.
RELOAD_S = 60.0
# The credential lookup must time out before a backup's repository check does, which is after 15 s.
SEARCH_TIMEOUT_S = 12.0
PROCESS_TIMEOUT_S = 10.0
_TOKEN_SERVICE_CONFIG = Config(connect_timeout=3, read_timeout=5, retries={"mode": "standard", "max_attempts": 2})
_SETTING_VARIABLE = re.compile(r"(AWS|AZURE|GOOGLE|SSL_CERT)_.*|HOME|(?i:.*_proxy)")
# A valid HTTP header value. obstore panics if a header contains a newline.
_HEADER_VALUE = re.compile(r"[!-~]([ -~]*[!-~])?")
_ENCRYPTION_VARIABLES = ("AWS_SERVER_SIDE_ENCRYPTION", "AWS_SSE_KMS_KEY_ID", "AWS_SSE_CUSTOMER_KEY_BASE64")
_MFD_CLOEXEC = 1
_REGION = re.compile(r"[A-Za-z0-9_.-]+")
# Descriptions of the credential sources other than profiles, by botocore's method name.
_CREDENTIAL_SOURCES = {
    "env": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    "assume-role-with-web-identity": "the web identity",
    "container-role": "the container's IAM role",
    "iam-role": "this machine's IAM role",
}
# In order of precedence. Each variable maps to obstore's credential type, and the option that takes its value.
_AZURE_SOURCES = {
    **dict.fromkeys(KEY_VARIABLES, ("access_key", "account_key")),
    SAS_FILE_VARIABLE: ("sas_token", "sas_key"),
    SAS_VARIABLE: ("sas_token", "sas_key"),
    "AZURE_STORAGE_TOKEN": ("bearer_token", "token"),
    "AZURE_CLIENT_SECRET": ("client_secret", "client_secret"),
    "AZURE_FEDERATED_TOKEN_FILE": ("workload_identity", "federated_token_file"),
}
# obstore prefers these to Google's own chain, and no option prevents that.
_GOOGLE_OVERRIDES = (
    "GOOGLE_BEARER_TOKEN",
    "GOOGLE_SERVICE_ACCOUNT_KEY",
    "GOOGLE_SERVICE_ACCOUNT_PATH",
    "GOOGLE_SERVICE_ACCOUNT",
    "SERVICE_ACCOUNT",
)
_GCLOUD_FILE = "~/.config/gcloud/application_default_credentials.json"

# At debug level, botocore logs tokens and the responses of the token service.
logging.getLogger("botocore").setLevel(logging.CRITICAL)


@dataclass(frozen=True, slots=True)
class BucketSettings:
    """Everything that a client needs to connect to a bucket."""

    provider: Provider
    # The server URL.
    server: str
    # Where the credentials come from, for messages.
    source: str
    # The proxy URL, which may contain a password. Empty for a direct connection.
    proxy: str = field(repr=False)
    # CA certificates in PEM format, trusted in addition to the system's certificates.
    authorities: bytes = field(repr=False)
    # For Azure and Google: the content of `source`, if it is a variable or a file.
    secret_key: str = field(default="", repr=False)
    # Only for S3. An empty endpoint means AWS.
    endpoint: str = ""
    region: str = ""
    access_key: str = field(default="", repr=False)
    token: str = field(default="", repr=False)
    is_virtual_hosted: bool = False
    # Only for Azure: the options that make obstore use `source`.
    credential_options: tuple[tuple[str, str], ...] = field(default=(), repr=False)

    @property
    def sas_expires_ms(self) -> int:
        """When the SAS token expires, in Unix milliseconds; 0 if that is not known, or for other credentials."""
        return parse_sas_expiry_ms(self.secret_key) if self.source in (SAS_VARIABLE, SAS_FILE_VARIABLE) else 0

    @property
    def proxy_address(self) -> str:
        """The host and port of the proxy, without its password."""
        return self.proxy.rpartition("@")[2].rpartition("//")[2].rstrip("/")


class SettingsCache:
    """Caches the settings of a bucket, and reloads them periodically. Instances are thread-safe."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._lock = threading.Lock()
        self._settings: BucketSettings | None = None
        self._reload_at_s = 0.0
        # Temporary credentials are kept across reloads, to avoid calling the token service every time.
        self._refreshable_credentials: Any = None
        self._search: Future[BucketSettings] | None = None

    def get(self) -> BucketSettings:
        """Return the settings, reloading them if due. Raises InvalidConfiguration if they have never been loaded."""
        with self._lock:
            settings = self._settings
            is_due = time.monotonic() >= self._reload_at_s
            if is_due:
                self._reload_at_s = time.monotonic() + RELOAD_S
        if settings is None:
            return self._reload()
        if is_due:
            # The old credentials may still work. If the server refuses them, `renew` reports the error.
            with suppress(InvalidConfiguration):
                return self._reload()
        return settings

    def renew(self, refused: BucketSettings) -> BucketSettings:
        """Reload the settings after the server rejected `refused`. They may not differ. Raises InvalidConfiguration."""
        with self._lock:
            if self._settings is not None and self._settings != refused:
                return self._settings
            self._refreshable_credentials = None
        return self._reload()

    def _reload(self) -> BucketSettings:
        """Load the settings in another thread with a timeout, because files, DNS and token services can hang."""
        with self._lock:
            if self._search is None or self._search.done():
                self._search = Future()
                threading.Thread(target=self._run_search, args=(self._search,), name="credentials", daemon=True).start()
            search = self._search
        try:
            return search.result(SEARCH_TIMEOUT_S)
        except TimeoutError:
            raise InvalidConfiguration(
                detail=f"the credential lookup timed out after {SEARCH_TIMEOUT_S:g} s. "
                "Check the profile's `credential_process`, the token service and the metadata service"
            ) from None

    def _run_search(self, search: Future[BucketSettings]) -> None:
        try:
            settings, credentials = _find_settings(self._bucket, self._refreshable_credentials)
        except InvalidConfiguration as error:
            search.set_exception(error)
        except Exception as error:  # noqa: BLE001 - botocore propagates any error from a file, program or service
            search.set_exception(InvalidConfiguration(detail=_describe_search_error(error, self._bucket)))
        else:
            is_refreshable = isinstance(credentials, botocore.credentials.RefreshableCredentials)
            with self._lock:
                self._settings = settings
                self._refreshable_credentials = credentials if is_refreshable else None
            search.set_result(settings)


def get_settings_cache(bucket: Bucket) -> SettingsCache:
    """Return the cache that all repositories with this server, region and profile share."""
    variables = frozenset(pair for pair in os.environ.items() if _SETTING_VARIABLE.fullmatch(pair[0]))
    return _create_settings_cache(bucket._replace(name="", prefix="", bucket_time=""), variables)


@cache_once(64)
def _create_settings_cache(bucket: Bucket, _variables: frozenset[tuple[str, str]]) -> SettingsCache:
    return SettingsCache(bucket)


def _find_settings(bucket: Bucket, credentials: Any) -> tuple[BucketSettings, Any]:
    """Look up a bucket's settings. Return them with botocore's credentials, or with None for Azure and Google.

    `credentials` are reused from an earlier call. If they are None, botocore's provider chain is searched.
    """
    if bucket.provider is Provider.S3:
        return _find_s3_settings(bucket, credentials)
    if bucket.provider is Provider.AZURE:
        server = bucket.endpoint or f"https://{bucket.account}.blob.core.windows.net"
        source, secret, options = _find_azure_credentials()
    else:
        server = bucket.endpoint or "https://storage.googleapis.com"
        options = {}
        source, secret = _find_google_credentials()
    settings = BucketSettings(
        bucket.provider,
        server,
        source,
        proxy=_find_proxy(server),
        authorities=_read_authorities(bundle=""),
        secret_key=secret,
        credential_options=tuple(options.items()),
    )
    return settings, None


def _find_azure_credentials() -> tuple[str, str, dict[str, str]]:
    """Return the name of the credential source, its secret, and the options that make obstore use it."""
    for variable, (credential_type, option) in _AZURE_SOURCES.items():
        if value := os.environ.get(variable):
            if variable == SAS_FILE_VARIABLE:
                value = read_sas_file(value)
            _check_header_value(value, variable)
            # An explicit type makes incomplete settings an error, instead of a fallback to the managed identity.
            return variable, value, {"credential_type": credential_type, option: value}
    return "the managed identity of this machine", "", {"credential_type": "managed_identity"}


def _find_google_credentials() -> tuple[str, str]:
    """Return the credential source that obstore will use, and its content, so that a new key gets a new client."""
    for variable in _GOOGLE_OVERRIDES:
        if variable in os.environ:
            return variable, os.environ[variable]
    named_file = os.environ.get("GOOGLE_APPLICATION_CREDENTIALS")
    # `Path.expanduser` and `Path.exists` raise errors for a daemon that has no access to a home directory.
    file = named_file or os.path.expanduser(_GCLOUD_FILE)  # noqa: PTH111
    if named_file is None and not os.path.exists(file):  # noqa: PTH110
        return "the service account of this machine or pod", ""
    # The value is not shown, because it is a common mistake to put the key itself into the variable.
    source = _GCLOUD_FILE if named_file is None else "GOOGLE_APPLICATION_CREDENTIALS"
    try:
        return source, Path(file).read_text(errors="replace")
    except OSError as error:
        raise InvalidConfiguration(detail=f"{source} must point to a readable key file: {error.strerror}") from None


def _find_s3_settings(bucket: Bucket, credentials: Any) -> tuple[BucketSettings, Any]:
    """Resolve and validate the S3 settings from the address, the environment and the AWS profile.

    If `credentials` is None, botocore's provider chain is searched. The credentials are returned along with the
    settings, so that the caller can reuse them. Raises InvalidConfiguration.
    """
    session = botocore.session.Session(profile=bucket.profile or None)
    profile = session.get_scoped_config()
    endpoint = bucket.endpoint or _find_endpoint(bucket, session)
    region = bucket.region or _find_setting(bucket, profile, "region", "AWS_REGION", "AWS_DEFAULT_REGION")
    region = region or "us-east-1"
    if not _REGION.fullmatch(region):
        detail = f"{region!r} is not a valid region. Correct the address, AWS_REGION or the profile"
        raise InvalidConfiguration(detail=detail)
    # obstore sends these variables and the credentials in HTTP headers, and panics if one contains a newline.
    for variable in _ENCRYPTION_VARIABLES:
        _check_header_value(os.environ.get(variable, ""), variable)
    authorities = _read_authorities(_find_setting(bucket, profile, "ca_bundle", "AWS_CA_BUNDLE"))

    if credentials is None:
        session.set_config_variable("region", region)
        session.set_config_variable("ca_bundle", create_trust_file(authorities))
        session.set_default_client_config(_TOKEN_SERVICE_CONFIG)
        credentials = session.get_credentials()
    profile_name = f"profile `{session.profile or 'default'}`"
    if credentials is None:
        remedy = "Write them" if bucket.profile else "Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or write them"
        raise InvalidConfiguration(
            detail=f"no credentials were found in {profile_name} or in the instance metadata service. "
            f"{remedy} to {session.get_config_variable('credentials_file')}"
        )

    keys = credentials.get_frozen_credentials()
    source = _CREDENTIAL_SOURCES.get(credentials.method, profile_name)
    _check_header_value(keys.access_key, f"the access key from {source}")
    _check_header_value(keys.token or "", f"the session token from {source}")
    if keys.secret_key != keys.secret_key.strip():
        raise _build_whitespace_error(f"the secret key from {source}")

    server = endpoint or f"https://s3.{region}.amazonaws.com"
    settings = BucketSettings(
        bucket.provider,
        server,
        source,
        proxy=_find_proxy(server),
        authorities=authorities,
        secret_key=keys.secret_key,
        endpoint=endpoint,
        region=region,
        access_key=keys.access_key,
        token=keys.token or "",
        is_virtual_hosted=bucket.addressing_style == VIRTUAL_STYLE,
    )
    return settings, credentials


def _find_setting(bucket: Bucket, profile: dict[str, str], key: str, *variables: str) -> str:
    """Look up a setting. The environment overrides the profile, unless the address specifies the profile."""
    variable_value = next(filter(None, map(os.environ.get, variables)), "")
    profile_value = profile.get(key, "")
    if bucket.profile:
        return profile_value or variable_value
    return variable_value or profile_value


def _find_endpoint(bucket: Bucket, session: Any) -> str:
    """Return the endpoint for an address that has none."""
    profile_endpoint = ConfiguredEndpointProvider(session.full_config, session.get_scoped_config(), "s3", {}).provide()
    variables = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
    endpoint = parse_endpoint(_find_setting(bucket, {"endpoint": profile_endpoint or ""}, "endpoint", *variables))
    if endpoint is None:
        raise InvalidConfiguration(
            detail="the endpoint in AWS_ENDPOINT_URL_S3, AWS_ENDPOINT_URL or the profile must have the form "
            "https://HOST:PORT. Correct it, or add `?endpoint=` to the address"
        )
    return endpoint


def _check_header_value(value: str, name: str) -> None:
    if value and not _HEADER_VALUE.fullmatch(value):
        raise _build_whitespace_error(name)


def _build_whitespace_error(name: str) -> InvalidConfiguration:
    return InvalidConfiguration(
        detail=f"{name} contains a line feed, a space or another invalid character. Remove it. "
        "When you write a secret, use `printf %s`, because `echo` appends a line feed"
    )


def _find_proxy(server: str) -> str:
    """Return the proxy for a server by curl's rules, or "" for a direct connection."""
    proxies = urllib.request.getproxies_environment()
    url = urlsplit(server)
    proxy = proxies.get(url.scheme) or proxies.get("all")
    if not proxy or urllib.request.proxy_bypass_environment(url.netloc, proxies):  # type: ignore[attr-defined]
        return ""
    for exception in proxies.get("no", "").split(","):
        with suppress(ValueError):
            if ipaddress.ip_address(url.hostname or "") in ipaddress.ip_network(exception.strip(), strict=False):
                return ""
    proxy = proxy if "://" in proxy else f"http://{proxy}"
    if not re.fullmatch(r"https?://([!-~]*@)?[\w.:\[\]-]+/?", proxy):
        variable = f"{url.scheme}_proxy" if url.scheme in proxies else "all_proxy"
        raise InvalidConfiguration(detail=f"{variable} must have the form http://HOST:PORT. Correct it, or unset it")
    return proxy


def _read_authorities(bundle: str) -> bytes:
    """Return the CA certificates from the file `bundle`, SSL_CERT_FILE and SSL_CERT_DIR, concatenated as PEM."""
    bundle_sources = [("AWS_CA_BUNDLE or `ca_bundle`", bundle)] if bundle else []
    return read_authorities(bundle_sources + list_authority_variables())


def create_trust_file(authorities: bytes) -> str | None:
    """Return the path of a single file with all trusted certificates, as botocore requires, or None for its default."""
    # As in OpenSSL and obstore, these variables replace the system's certificates.
    machine_file = None if list_authority_variables() else ssl.get_default_verify_paths().cafile
    return _join_authorities(machine_file, authorities) if authorities else machine_file


@cache_once()
def _join_authorities(machine_file: str | None, authorities: bytes) -> str:
    # An anonymous file disappears with this process, and cannot be removed earlier by a /tmp cleaner.
    # Builds of Python for old versions of glibc, such as conda's, lack `os.memfd_create`.
    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(b"authorities", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), "a file in memory")
    with open(descriptor, "wb", closefd=False) as file:
        file.write((Path(machine_file).read_bytes() if machine_file else b"") + b"\n" + authorities + b"\n")
    return f"/proc/self/fd/{descriptor}"


def _describe_search_error(error: Exception, bucket: Bucket) -> str:
    """Describe an error from botocore's credential lookup for the user, with a remedy and without any secrets."""
    fields = getattr(error, "kwargs", {})
    match error:
        case exceptions.ProfileNotFound():
            origin = "the address" if bucket.profile else "AWS_PROFILE"
            return (
                f"this machine has no profile `{fields['profile']}`. Correct {origin}, or add the profile to "
                "~/.aws/credentials or to the file specified by AWS_SHARED_CREDENTIALS_FILE"
            )
        case exceptions.PartialCredentialsError():
            return f"the credentials from `{fields['provider']}` are incomplete. Set {fields['cred_var']}"
        case exceptions.ConfigParseError():
            return f"{fields['path']} cannot be read as an AWS profile file. Check its permissions and its syntax"
        case exceptions.ClientError():
            code = error.response.get("Error", {}).get("Code")
            return f"the token service rejected {error.operation_name} ({code}). Check the role and its trust policy"
        case exceptions.ConnectionError() | exceptions.HTTPClientError():
            host = urlsplit(fields.get("endpoint_url", "")).hostname or "behind the proxy"
            return (
                f"the token service {host} cannot be reached ({type(error).__name__}). "
                "Check the network, the proxy and AWS_CA_BUNDLE, or set AWS_ENDPOINT_URL_STS"
            )
        case exceptions.CredentialRetrievalError():
            return f"the provider `{fields['provider']}` returned no valid credentials. Check it and its settings"
        case exceptions.InvalidConfigError() | exceptions.InfiniteLoopConfigError():
            return f"{str(error).rstrip('.')}. Correct the profile or the variables"
        case OSError():
            return (
                f"cannot load credentials from {error.filename}: {error.strerror}. Correct the profile or the variables"
            )
    return f"the credentials cannot be read ({type(error).__name__}). Test them with `aws sts get-caller-identity`"


class _CredentialProcess(subprocess.Popen[bytes]):
    """Runs a profile's `credential_process`. On its own, botocore would wait forever and expose the output."""

    def __init__(self, arguments: list[str], **_streams: int) -> None:
        self._program = arguments[0]
        # Do not inherit stdin, because in a worker it carries the node's messages.
        null = subprocess.DEVNULL
        super().__init__(arguments, stdin=null, stdout=subprocess.PIPE, stderr=null, process_group=0)

    def communicate(self, *_arguments: Any, **_options: Any) -> tuple[bytes, bytes]:
        """Return the output. Raises InvalidConfiguration if the program fails or hangs."""
        try:
            output = super().communicate(timeout=PROCESS_TIMEOUT_S)[0]
        except subprocess.TimeoutExpired:
            with self, suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
            problem = f"timed out after {PROCESS_TIMEOUT_S:g} s"
        else:
            if self.returncode == 0:
                return output, b""
            problem = f"failed with exit code {self.returncode}"
        detail = f"the credential_process `{self._program}` {problem}. Run it as the same user to see why"
        raise InvalidConfiguration(detail=detail)


# Patched globally, because botocore creates this provider in several places (including for a role's source
# profile), and offers no option to customize it.
botocore.credentials.ProcessProvider = functools.partial(botocore.credentials.ProcessProvider, popen=_CredentialProcess)
