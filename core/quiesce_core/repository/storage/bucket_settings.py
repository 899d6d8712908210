"""Finds the credentials, the endpoint, the proxy and the trusted certificates for a bucket.

For S3, obstore transfers objects, and botocore makes the other requests. Each would read the environment by its own
rules. So both get the `BucketSettings` from here, with credentials from botocore's chain, as in Amazon's command.
For Azure and Google, the settings only say where the credentials are. obstore fetches and renews the tokens.

No message here may contain a secret, so the texts of foreign errors are shown only if their content is known.
"""

from __future__ import annotations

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

from quiesce.errors import InvalidConfiguration
from quiesce_core.base.paths import VIRTUAL_STYLE, Bucket, Provider, parse_endpoint
from quiesce_core.repository.storage.sas_token import (
    KEY_VARIABLES,
    SAS_FILE_VARIABLE,
    SAS_VARIABLE,
    parse_sas_expiry_ms,
    read_sas_file,
)

# Settings are read again after this time. botocore renews temporary credentials 15 minutes before they expire.
RELOAD_S = 60.0
# The search for credentials must end before a backup gives up its check of the repository, after 15 s.
SEARCH_TIMEOUT_S = 12.0
PROCESS_TIMEOUT_S = 10.0
_TOKEN_SERVICE_CONFIG = Config(connect_timeout=3, read_timeout=5, retries={"mode": "standard", "max_attempts": 2})
_SETTING_VARIABLE = re.compile(r"(AWS|AZURE|GOOGLE|SSL_CERT)_.*|HOME|(?i:.*_proxy)")
# These values become headers. obstore panics if they contain a line feed.
_HEADER_VALUE = re.compile(r"[!-~]([ -~]*[!-~])?")
_ENCRYPTION_VARIABLES = ("AWS_SERVER_SIDE_ENCRYPTION", "AWS_SSE_KMS_KEY_ID", "AWS_SSE_CUSTOMER_KEY_BASE64")
_REGION = re.compile(r"[A-Za-z0-9_.-]+")
_PEM_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[\sA-Za-z0-9+/=]+-----END CERTIFICATE-----")
# The sources that are no profile, by botocore's name for them.
_CREDENTIAL_SOURCES = {
    "env": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    "assume-role-with-web-identity": "the web identity",
    "container-role": "the role of the container",
    "iam-role": "the role of this machine",
}
# The first variable that is set decides. Each has obstore's type of credentials, and the option for its value.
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

# At the level `debug`, botocore logs tokens and the answers of the token service.
logging.getLogger("botocore").setLevel(logging.CRITICAL)


@dataclass(frozen=True, slots=True)
class BucketSettings:
    """All that a client needs to reach a bucket."""

    provider: Provider
    # The address of the server.
    server: str
    # Where the credentials come from, for messages.
    source: str
    # Empty: a direct connection. It may contain a password.
    proxy: str = field(repr=False)
    # Authorities in PEM that are trusted beside those of the machine.
    authorities: bytes = field(repr=False)
    # For Azure and Google: the content of `source`, if it is a variable or a file.
    secret_key: str = field(default="", repr=False)
    # Only for S3. An empty endpoint is Amazon's.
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
    """Keeps the settings of a bucket up to date. Several threads may use it at the same time."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._lock = threading.Lock()
        self._settings: BucketSettings | None = None
        self._reload_at_s = 0.0
        # Temporary credentials. They are kept, so that a reload does not call their service each time.
        self._refreshable_credentials: Any = None
        self._search: Future[BucketSettings] | None = None

    def get(self) -> BucketSettings:
        """Return the settings. Raises InvalidConfiguration if they were never found."""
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
        """Return the settings after the server has refused some. They may be equal. Raises InvalidConfiguration."""
        with self._lock:
            if self._settings is not None and self._settings != refused:
                return self._settings
            self._refreshable_credentials = None
        return self._reload()

    def _reload(self) -> BucketSettings:
        """Search in another thread, because files, name servers and token services can hang."""
        with self._lock:
            if self._search is None or self._search.done():
                self._search = Future()
                threading.Thread(target=self._run_search, args=(self._search,), name="credentials", daemon=True).start()
            search = self._search
        try:
            return search.result(SEARCH_TIMEOUT_S)
        except TimeoutError:
            raise InvalidConfiguration(
                detail=f"the search for credentials did not end within {SEARCH_TIMEOUT_S:g} s. "
                "Check the profile's `credential_process`, the token service and the metadata service"
            ) from None

    def _run_search(self, search: Future[BucketSettings]) -> None:
        try:
            settings, credentials = _find_settings(self._bucket, self._refreshable_credentials)
        except InvalidConfiguration as error:
            search.set_exception(error)
        except Exception as error:  # noqa: BLE001 - botocore passes on any error of a file, a program or a service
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


@functools.lru_cache(maxsize=64)
def _create_settings_cache(bucket: Bucket, _variables: frozenset[tuple[str, str]]) -> SettingsCache:
    return SettingsCache(bucket)


def _find_settings(bucket: Bucket, credentials: Any) -> tuple[BucketSettings, Any]:
    """Return the settings, and botocore's credentials. If `credentials` is None, the chain is searched."""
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
        _find_proxy(server),
        _read_authorities(""),
        secret_key=secret,
        credential_options=tuple(options.items()),
    )
    return settings, None


def _find_azure_credentials() -> tuple[str, str, dict[str, str]]:
    """Return the source, its content, and obstore's options."""
    for variable, (credential_type, option) in _AZURE_SOURCES.items():
        if value := os.environ.get(variable):
            if variable == SAS_FILE_VARIABLE:
                value = read_sas_file(value)
            _check_header_value(value, variable)
            # With a type, incomplete settings are an error. Otherwise obstore would use the identity of the machine.
            return variable, value, {"credential_type": credential_type, option: value}
    return "the managed identity of this machine", "", {"credential_type": "managed_identity"}


def _find_google_credentials() -> tuple[str, str]:
    """Return the source that obstore will use, and its content. A replaced key file thus gets a new client."""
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
        raise InvalidConfiguration(detail=f"{source} must name a readable key file: {error.strerror}") from None


def _find_s3_settings(bucket: Bucket, credentials: Any) -> tuple[BucketSettings, Any]:
    session = botocore.session.Session(profile=bucket.profile or None)
    profile = session.get_scoped_config()
    endpoint = bucket.endpoint or _find_endpoint(bucket, session)
    region = bucket.region or _find_setting(bucket, profile, "region", "AWS_REGION", "AWS_DEFAULT_REGION")
    region = region or "us-east-1"
    if not _REGION.fullmatch(region):
        raise InvalidConfiguration(detail=f"{region!r} is not a region. Correct the address, AWS_REGION or the profile")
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
            detail=f"this process has no credentials: {profile_name} has none, and the metadata service of this "
            f"machine gave none. {remedy} to {session.get_config_variable('credentials_file')}"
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
        _find_proxy(server),
        authorities,
        secret_key=keys.secret_key,
        endpoint=endpoint,
        region=region,
        access_key=keys.access_key,
        token=keys.token or "",
        is_virtual_hosted=bucket.addressing_style == VIRTUAL_STYLE,
    )
    return settings, credentials


def _find_setting(bucket: Bucket, profile: dict[str, str], key: str, *variables: str) -> str:
    """Return a value of the environment, or else of the profile. A profile that the address names comes first."""
    variable_value = next(filter(None, map(os.environ.get, variables)), "")
    profile_value = profile.get(key, "")
    return (profile_value or variable_value) if bucket.profile else (variable_value or profile_value)


def _find_endpoint(bucket: Bucket, session: Any) -> str:
    """Return the endpoint for an address that has none."""
    profile_endpoint = ConfiguredEndpointProvider(session.full_config, session.get_scoped_config(), "s3", {}).provide()
    variables = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
    endpoint = parse_endpoint(_find_setting(bucket, {"endpoint": profile_endpoint or ""}, "endpoint", *variables))
    if endpoint is None:
        detail = "the endpoint in AWS_ENDPOINT_URL_S3, AWS_ENDPOINT_URL or the profile lacks the form https://HOST:PORT"
        raise InvalidConfiguration(detail=f"{detail}. Correct it, or add `?endpoint=` to the address")
    return endpoint


def _check_header_value(value: str, name: str) -> None:
    if value and not _HEADER_VALUE.fullmatch(value):
        raise _build_whitespace_error(name)


def _build_whitespace_error(name: str) -> InvalidConfiguration:
    return InvalidConfiguration(
        detail=f"{name} contains a line feed, a space or another invalid character. Remove it. "
        "`echo` adds a line feed to a secret, `printf %s` does not"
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
        variable = f"{url.scheme if url.scheme in proxies else 'all'}_proxy"
        raise InvalidConfiguration(detail=f"{variable} lacks the form http://HOST:PORT. Correct it, or remove it")
    return proxy


def _read_authorities(bundle: str) -> bytes:
    """Return the certificates in a bundle, and in the places that SSL_CERT_FILE and SSL_CERT_DIR name."""
    certificates: list[bytes] = []
    sources = [("AWS_CA_BUNDLE or `ca_bundle`", bundle), ("SSL_CERT_FILE", os.environ.get("SSL_CERT_FILE", ""))]
    sources += [("SSL_CERT_DIR", directory) for directory in os.environ.get("SSL_CERT_DIR", "").split(os.pathsep)]
    for variable, path in ((variable, Path(text).expanduser()) for variable, text in sources if text):
        try:
            files = sorted(filter(Path.is_file, path.iterdir())) if path.is_dir() else [path]
            file_certificates = [pem for file in files for pem in _PEM_CERTIFICATE.findall(file.read_bytes())]
        except OSError as error:
            detail = f"{variable} names {path}, which cannot be read: {error.strerror}. Correct it, or remove it"
            raise InvalidConfiguration(detail=detail) from None
        if not file_certificates and not path.is_dir():
            raise InvalidConfiguration(detail=f"{variable} names {path}, which has no certificate. Use a file in PEM")
        certificates += file_certificates
    return b"\n".join(dict.fromkeys(certificates))


def create_trust_file(authorities: bytes) -> str | None:
    """Return the path of all trusted certificates for botocore, which accepts only one. None: use botocore's own."""
    # As in OpenSSL and in obstore, these variables replace the authorities of the machine.
    is_replaced = os.environ.get("SSL_CERT_FILE") or os.environ.get("SSL_CERT_DIR")
    machine_file = None if is_replaced else ssl.get_default_verify_paths().cafile
    return _join_authorities(machine_file, authorities) if authorities else machine_file


@functools.cache
def _join_authorities(machine_file: str | None, authorities: bytes) -> str:
    # The file has no name, so it disappears with this process, and no cleaner of /tmp removes it earlier.
    descriptor = os.memfd_create("authorities")
    with open(descriptor, "wb", closefd=False) as file:
        file.write((Path(machine_file).read_bytes() if machine_file else b"") + b"\n" + authorities + b"\n")
    return f"/proc/self/fd/{descriptor}"


def _describe_search_error(error: Exception, bucket: Bucket) -> str:
    """Return who failed during the search for credentials, and the remedy."""
    fields = getattr(error, "kwargs", {})
    match error:
        case exceptions.ProfileNotFound():
            origin = "the address" if bucket.profile else "AWS_PROFILE"
            return (
                f"this machine has no profile `{fields['profile']}`. Correct {origin}, or add the profile to "
                "~/.aws/credentials, or to the file that AWS_SHARED_CREDENTIALS_FILE names"
            )
        case exceptions.PartialCredentialsError():
            return f"the credentials ({fields['provider']}) lack {fields['cred_var']}. Set it"
        case exceptions.ConfigParseError():
            return f"{fields['path']} cannot be read as a file of profiles. Check its rights and its syntax"
        case exceptions.ClientError():
            code = error.response.get("Error", {}).get("Code")
            return f"the token service refuses {error.operation_name} ({code}). Check the role and its trust policy"
        case exceptions.ConnectionError() | exceptions.HTTPClientError():
            host = urlsplit(fields.get("endpoint_url", "")).hostname or "behind the proxy"
            return (
                f"the token service {host} cannot be reached ({type(error).__name__}). "
                "Check the network, the proxy and AWS_CA_BUNDLE, or set AWS_ENDPOINT_URL_STS"
            )
        case exceptions.CredentialRetrievalError():
            return f"the source `{fields['provider']}` gave no valid credentials. Check it and its settings"
        case exceptions.InvalidConfigError() | exceptions.InfiniteLoopConfigError():
            return f"{str(error).rstrip('.')}. Correct the profile or the variables"
        case OSError():
            return f"the credentials need {error.filename}: {error.strerror}. Correct the profile or the variables"
    return f"the credentials cannot be read ({type(error).__name__}). Test them with `aws sts get-caller-identity`"


class _CredentialProcess(subprocess.Popen[bytes]):
    """The program of a profile's `credential_process`. botocore would wait for it for ever, and show its output."""

    def __init__(self, arguments: list[str], **_streams: int) -> None:
        self._program = arguments[0]
        # The input of a worker belongs to its node.
        null = subprocess.DEVNULL
        super().__init__(arguments, stdin=null, stdout=subprocess.PIPE, stderr=null, process_group=0)

    def communicate(self, *_arguments: Any, **_options: Any) -> tuple[bytes, bytes]:
        """Return the output. Raises InvalidConfiguration if the program fails or hangs."""
        try:
            output = super().communicate(timeout=PROCESS_TIMEOUT_S)[0]
        except subprocess.TimeoutExpired:
            with self, suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
            problem = f"did not end within {PROCESS_TIMEOUT_S:g} s"
        else:
            if self.returncode == 0:
                return output, b""
            problem = f"ended with exit code {self.returncode}"
        detail = f"the credential_process `{self._program}` {problem}. Run it as the same user to see why"
        raise InvalidConfiguration(detail=detail)


# botocore creates this provider in several places, also for the source of a role, and has no option for it.
botocore.credentials.ProcessProvider = functools.partial(botocore.credentials.ProcessProvider, popen=_CredentialProcess)
