"""Sends the requests to a bucket of any provider, and explains their failures.

This module decides which failures are transient, and retries.py repeats those requests.
If the server refuses the credentials, they are read again, and the request is repeated once with the new ones.
"""

from __future__ import annotations

import functools
import os
import re
import shlex
import threading
from collections.abc import Callable
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import urlsplit

import botocore.session
from botocore import exceptions
from botocore.config import Config
from obstore.exceptions import BaseError, PermissionDeniedError, UnauthenticatedError
from obstore.store import AzureStore, GCSStore, S3Store

from quiesce.errors import InvalidConfiguration, QuiesceError, RepositoryFull, RepositoryUnusable
from quiesce.text import clock_ms, format_duration, format_time
from quiesce_core.base.paths import Bucket, Provider, strip_profile
from quiesce_core.base.store_timeouts import RetryLimit, get_store_timeouts
from quiesce_core.repository.storage.bucket_settings import BucketSettings, create_trust_file, get_settings_cache
from quiesce_core.repository.storage.link import get_link
from quiesce_core.repository.storage.retries import Retrier, TransientFailure
from quiesce_core.repository.storage.sas_token import SAS_FILE_VARIABLE, SAS_VARIABLE

if TYPE_CHECKING:
    from obstore.store import ClientConfig, S3Credential

Result = TypeVar("Result")
StoreClient = S3Store | AzureStore | GCSStore
# The number of requests that one process sends through botocore at the same time.
API_THREADS = 8
_CONNECT_TIMEOUT_S = 5
# obstore needs a limit for a whole request. Only its `read_timeout` is meant to end one.
_NO_TIMEOUT = timedelta(days=7)
# obstore has the details of a failure only in its text.
_ERROR_CODE = re.compile(r"<Code>(\w+)</Code>")
# The request got no complete answer. The group is the kind of the failure.
_TRANSPORT_ERROR = re.compile(r"HttpError \{\s*kind: (\w+)")
_CONNECT_ERROR = re.compile(r"\bConnect,")
# A server that is overloaded, restarts, or has lost patience with a slow upload.
_TRANSIENT_STATUSES = frozenset((408, 429, 499, 500, 502, 503, 504, 509, *range(520, 530)))
_TRANSIENT_CODES = frozenset(("RequestTimeout", "IncompleteBody", "OperationAborted", "SlowDown", "InternalError"))
_THROTTLING_CODES = frozenset(("SlowDown", "ServerBusy", "TooManyRequests"))
_TOKEN_FAILURE = re.compile(r"\b(TokenRequest|TokenResponseBody|FederatedTokenFile)\b")
# Azurite answers a range that starts exactly at the end of an object with no bytes, instead of an error.
_EMPTY_RANGE = "Wanted range starting at"
# The second form is that of a deletion in Azure.
_STATUS = re.compile(r'(?:status code: |code: ")(\d{3})\b')
_CERTIFICATE_ERROR = re.compile(r"InvalidCertificate\(\s*(?:Other\(\s*OtherError\(\s*)?(\w+)|verify failed: ([^(]+)")
# Why a request got no answer: `message: "Connection refused"`, `TunnelUnsuccessful`, `source: TimedOut`.
_CONNECTION_ERROR = re.compile(
    r'HttpError \{.*(?:(?:message|error): "([^"]+)"|(Tunnel\w+|ProxyAuthRequired|TimedOut|InvalidMessage))', re.DOTALL
)
_VARIABLES = {Provider.S3: "AWS_*", Provider.AZURE: "AZURE_*", Provider.GOOGLE: "GOOGLE_*"}
_CREDENTIAL_REMEDIES = {
    Provider.AZURE: "Set AZURE_STORAGE_KEY to a key in Base64, "
    "or check the identity, AZURE_CLIENT_ID and AZURE_TENANT_ID",
    Provider.GOOGLE: "Check the identity, or set GOOGLE_APPLICATION_CREDENTIALS to the key file of a service account. "
    "Files of the type `external_account` are not supported",
}
# Error codes, and what a user can do. Google uses those of S3.
_REMEDIES = {
    "NoSuchBucket": "{server} has no such bucket. Create it, or correct the address",
    "InvalidAccessKeyId": "{server} does not know the access key from {source}. Correct it, or the endpoint",
    "SignatureDoesNotMatch": "{server} says that the secret key is wrong. Correct it in {source}",
    "RequestTimeout": "{server} answers 400 RequestTimeout, because the upload paused for too long. Check the network",
    "AccessDenied": "{server} denies this to the credentials from {source}. "
    "Give them the rights to list, get, put and delete objects, and in a locked bucket to get and put their retention",
    "AuthenticationFailed": "{server} refuses the credentials from {source}. Check them, and the clock of this machine",
    "ExpiredToken": "{server} says that the credentials from {source} have expired. Renew them",
    "InvalidToken": "{server} refuses the session token from {source}. Renew it, or remove it",
    "RequestTimeTooSkewed": "{server} says that the clock of this machine is wrong. Correct it",
    "AuthorizationHeaderMalformed": "{server} refuses the region {region}. Add the bucket's `region=` to the address",
    "PathStyleDomainForbidden": "{server} accepts only virtual-hosted addresses. "
    "Add `addressing-style=virtual` to the address",
    "NotImplemented": "{server} lacks a feature for this request. Check AWS_SERVER_SIDE_ENCRYPTION, and its version",
    "ObjectLockConfigurationNotFoundError": "its bucket has no object lock. Create a new bucket with object lock",
}
ARCHIVED_CODE = "InvalidObjectState"
_CODE_ALIASES = {
    "AuthenticationRequired": "AuthenticationFailed",
    "AuthorizationPermissionMismatch": "AccessDenied",
    "BlobArchived": ARCHIVED_CODE,
    "BlobBeingRehydrated": ARCHIVED_CODE,
    "ContainerNotFound": "NoSuchBucket",
    "InvalidTokenId": "InvalidToken",
    # Alibaba, Huawei and ByteDance, for Tencent's code.
    "SecondLevelDomainForbidden": "PathStyleDomainForbidden",
    "VirtualHostDomainRequired": "PathStyleDomainForbidden",
    "InvalidPathAccess": "PathStyleDomainForbidden",
    "TokenRefreshRequired": "ExpiredToken",
    "PermanentRedirect": "AuthorizationHeaderMalformed",
}
_CERTIFICATE_REMEDIES = {
    "CaUsedAsEndEntity": "It is the certificate of an authority, and cannot also be that of a server. "
    "Give the server a certificate with basicConstraints=CA:FALSE",
    "NotValidForName": "Use a host name of that certificate in the endpoint",
    "Expired": "Renew it, or correct the clock of this machine",
    "NotValidYet": "Correct the clock of this machine, or the certificate",
}
_STORAGE_FULL_CODES = frozenset(("InsufficientStorage", "QuotaExceeded", "XMinioStorageFull"))
_api_client_lock = threading.Lock()


class BucketConnection:
    """The requests to the objects below the prefix of a bucket. Several threads may use it at the same time."""

    def __init__(self, bucket: Bucket, retry_limit: RetryLimit) -> None:
        self.bucket = bucket
        self.location = strip_profile(bucket)
        self.key_prefix = f"{bucket.prefix}/" if bucket.prefix else ""
        self.link = get_link(self.location)
        self._retry_limit = retry_limit
        self._settings_cache = get_settings_cache(bucket)

    def create_retrier(self, operation: str) -> Retrier:
        """Return the retry loop for a request whose attempts differ. They use `call_store_once`."""
        return Retrier(self.link, operation, self._retry_limit)

    def call_store(self, operation: str, request: Callable[[StoreClient], Result]) -> Result:
        """Send an idempotent request with obstore, and repeat it if necessary. `operation` describes it in errors.

        Raises:
            FileNotFoundError: the object does not exist.
            RepositoryUnreachable: an outage has lasted longer than the retry limit.
            RepositoryUnusable, RepositoryFull: any other failure. `get_error_code` returns the server's code.
        """
        return self.create_retrier(operation).run(lambda: self.call_store_once(operation, request))

    def call_store_once(
        self, operation: str, request: Callable[[StoreClient], Result], upload_timeout_s: float | None = None
    ) -> Result:
        """Make one attempt of a request with obstore.

        Raises:
            TransientFailure: another attempt may succeed.
            FileNotFoundError, RepositoryUnusable, RepositoryFull: as in `call_store`.
        """
        timeout_s = upload_timeout_s or get_store_timeouts().silence_s
        try:
            return self._send(operation, lambda settings: request(_create_store(self.bucket, settings, timeout_s)))
        except TransientFailure as failure:
            if upload_timeout_s and failure.is_timeout:
                failure.problem = (
                    f"the upload did not finish within {format_duration(upload_timeout_s)}. Check the server and the "
                    "network: uploads hang, or the link is too slow"
                )
            raise

    def call_api(self, method: str, name: str = "", **arguments: Any) -> Any:
        """Call a method of botocore's client for an S3 bucket, or for its object `name`. Errors: as in `call_store`."""
        operation = f"{method} {name}".strip()
        if name:
            arguments["Key"] = self.key_prefix + name

        def call_method(settings: BucketSettings) -> Any:
            with _api_client_lock:
                client = _create_api_client(settings, get_store_timeouts().silence_s)
            return getattr(client, method)(Bucket=self.bucket.name, **arguments)

        return self.create_retrier(operation).run(lambda: self._send(operation, call_method))

    def format_thaw_command(self, name: str) -> str:
        """Return the command of the provider's tool that makes an archived object readable."""
        if self.bucket.provider is Provider.AZURE:
            container = f"--account-name {self.bucket.account} --container-name {self.bucket.name}"
            return f"az storage blob set-tier {container} --name {shlex.quote(self.key_prefix + name)} --tier Cool"
        arguments = ["aws", "s3api", "restore-object", "--bucket", self.bucket.name, "--key", self.key_prefix + name]
        options = {"--endpoint-url": self.bucket.endpoint, "--profile": self.bucket.profile}
        arguments += [text for option, value in options.items() if value for text in (option, value)]
        return shlex.join([*arguments, "--restore-request", "Days=7"])

    def _send(self, operation: str, request: Callable[[BucketSettings], Result]) -> Result:
        try:
            settings = self._settings_cache.get()
            try:
                return request(settings)
            except (BaseError, exceptions.ClientError) as error:
                if not _may_be_refused_credentials(error):
                    raise
                refused_settings, settings = settings, self._settings_cache.renew(settings)
                if settings == refused_settings:
                    raise
            return request(settings)
        except InvalidConfiguration as error:
            raise RepositoryUnusable(repository=self.location, detail=error.fields["detail"]) from None
        except (BaseError, FileNotFoundError, exceptions.ClientError, exceptions.BotoCoreError) as error:
            if isinstance(error, FileNotFoundError) and get_error_code(error) != "NoSuchBucket":
                self.link.was_reached = True
                raise
            if _is_transient(error):
                raise _build_transient_failure(error, settings) from error
            error_type = RepositoryFull if get_error_code(error) in _STORAGE_FULL_CODES else RepositoryUnusable
            detail = f"{operation}: {_describe_failure(error, settings)}"
            raise error_type(repository=self.location, detail=detail) from error
        except BaseException as error:
            # A panic of Rust is no `Exception`, so it would end a daemon. Its class cannot be imported.
            if type(error).__module__ != "pyo3_runtime":
                raise
            variables = _VARIABLES[self.bucket.provider]
            detail = (
                f"{operation}: the storage library refuses a value. Check the address and the variables {variables}"
            )
            raise RepositoryUnusable(repository=self.location, detail=detail) from None


def get_error_code(error: BaseException | None) -> str:
    """Return the error code in the server's answer, in S3's terms, such as `AccessDenied`, or "" if there is none."""
    if isinstance(error, QuiesceError):
        return get_error_code(error.__cause__)
    if isinstance(error, exceptions.ClientError):
        code = str(error.response.get("Error", {}).get("Code", ""))
    elif match := _ERROR_CODE.search(str(error)):
        code = match[1]
    else:
        code = "InvalidRange" if _EMPTY_RANGE in str(error) else ""
    return _CODE_ALIASES.get(code, code)


def _get_status(error: Exception) -> int:
    """Return the HTTP status of the answer, or 0 if it is unknown."""
    if isinstance(error, exceptions.ClientError):
        return int(error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))
    if match := _STATUS.search(str(error)):
        return int(match[1])
    return 403 if isinstance(error, PermissionDeniedError | UnauthenticatedError) else 0


def _may_be_refused_credentials(error: Exception) -> bool:
    # The status decides, because servers differ in their codes, and the answer to HEAD has none.
    return _get_status(error) in (400, 401, 403) and get_error_code(error) not in (ARCHIVED_CODE, *_TRANSIENT_CODES)


def _is_transient(error: Exception) -> bool:
    """Return whether the same request may succeed later, although nobody has repaired anything."""
    code = get_error_code(error)
    if code in _STORAGE_FULL_CODES:
        return False
    if code in _TRANSIENT_CODES or _get_status(error) in _TRANSIENT_STATUSES:
        return True
    if code or _get_status(error) or _CERTIFICATE_ERROR.search(str(error)):
        return False
    return _is_transport_error(error)


def _is_transport_error(error: Exception) -> bool:
    botocore_errors = exceptions.ConnectionError | exceptions.HTTPClientError | exceptions.IncompleteReadError
    return isinstance(error, botocore_errors) or _TRANSPORT_ERROR.search(str(error)) is not None


def _build_transient_failure(error: Exception, settings: BucketSettings) -> TransientFailure:
    text = str(error)
    transport_error = _TRANSPORT_ERROR.search(text)
    is_timeout = isinstance(error, exceptions.ReadTimeoutError) or bool(
        transport_error and transport_error[1] == "Timeout"
    )
    is_unreachable = (
        isinstance(error, exceptions.ConnectionError) or _CONNECT_ERROR.search(text) or _TOKEN_FAILURE.search(text)
    )
    return TransientFailure(
        _describe_failure(error, settings),
        is_timeout=is_timeout and not is_unreachable,
        is_connected=not is_unreachable,
        retry_after_s=_get_retry_after_s(error),
    )


def _get_retry_after_s(error: Exception) -> float:
    """Return the seconds in the header Retry-After, or 0. obstore does not show the headers of a refusal."""
    if not isinstance(error, exceptions.ClientError):
        return 0.0
    value = str(error.response.get("ResponseMetadata", {}).get("HTTPHeaders", {}).get("retry-after", ""))
    return float(value) if value.isascii() and value.isdigit() else 0.0


def _describe_failure(error: Exception, settings: BucketSettings) -> str:
    """Return who failed, and the remedy."""
    code = get_error_code(error)
    text = str(error)
    server = f"the server {settings.server}"
    variables = _VARIABLES[settings.provider]
    if settings.provider is not Provider.S3 and (match := _TOKEN_FAILURE.search(text)):
        cause = _get_status(error) or _find_connection_problem(error) or match[1]
        return f"this process got no token for {settings.source} ({cause}). {_CREDENTIAL_REMEDIES[settings.provider]}"
    if _get_status(error) in (401, 403) and 0 < settings.sas_expires_ms <= clock_ms():
        # Azure answers as it does for a wrong signature.
        return (
            f"the SAS token from {settings.source} expired at {format_time(settings.sas_expires_ms)}. Write a new one "
            f"to the file that {SAS_FILE_VARIABLE} names. A token in {SAS_VARIABLE} is read only at the start"
        )
    if remedy := _REMEDIES.get(code):
        return remedy.format(server=server, source=settings.source, region=settings.region)
    if not code and (match := _CERTIFICATE_ERROR.search(text)):
        reason = (match[1] or match[2]).strip().removesuffix("Context")
        variable = "AWS_CA_BUNDLE" if settings.provider is Provider.S3 else "SSL_CERT_FILE"
        remedy = _CERTIFICATE_REMEDIES.get(reason, f"Set {variable} to a file with the certificate of its authority")
        return f"this machine refuses the certificate of {server} ({reason}). {remedy}"
    if not code and (reason := _find_connection_problem(error)):
        if settings.proxy:
            return (
                f"the proxy {settings.proxy_address} gives no connection to {server} ({reason}). "
                f"Check the proxy, or add {urlsplit(settings.server).hostname} to no_proxy"
            )
        return f"{server} does not answer ({reason}). Check the endpoint in the address, and the network"
    if not (status := _get_status(error)):
        # obstore adds its own data structures after an empty line.
        text = " ".join(text.partition("\n\n")[0].partition("<")[0].split())
        customer_key = os.environ.get("AWS_SSE_CUSTOMER_KEY_BASE64")
        for secret in filter(None, (settings.secret_key, settings.token, settings.proxy, customer_key)):
            text = text.replace(secret, "…")
        address = "the address, its `region=`," if settings.region else "the address"
        return f"the request to {server} failed: {text}. Check {address} and the variables {variables}"
    # The body of an answer may repeat the request with its token, so only the code is shown.
    sender = f"{server} or the proxy {settings.proxy_address}" if settings.proxy else server
    if status == 429 or code in _THROTTLING_CODES:
        remedy = "It throttles requests. Check its load and its request limits"
    elif status > 429 or _is_transient(error):
        remedy = "Check its state"
    else:
        remedy = f"Check its log, the variables {variables}, and the credentials from {settings.source}"
    return f"{sender} answers {status}{f' {code}' if code and code != str(status) else ''}. {remedy}"


def _find_connection_problem(error: Exception) -> str:
    """Return why a request got no answer, or "" if it got one."""
    if not _is_transport_error(error):
        return ""
    if isinstance(error, exceptions.BotoCoreError):
        return type(error).__name__
    match = _CONNECTION_ERROR.search(str(error))
    return (match[1] or match[2]) if match else "the connection was closed"


@functools.lru_cache(maxsize=64)
def _create_store(bucket: Bucket, settings: BucketSettings, timeout_s: float) -> StoreClient:
    """Return obstore's client for a bucket. It keeps its connections, so it is reused."""
    client_options: ClientConfig = {
        "connect_timeout": timedelta(seconds=_CONNECT_TIMEOUT_S),
        # This timer starts again whenever a part of the answer arrives, but not when a part of the request is sent.
        "read_timeout": timedelta(seconds=timeout_s),
        "timeout": _NO_TIMEOUT,
        "allow_http": settings.server.startswith("http:"),
    }
    if settings.authorities:
        client_options["root_certificate"] = settings.authorities
    options: dict[str, Any] = {
        "prefix": bucket.prefix or None,
        "retry_config": {"max_retries": 0},
        "skip_signature": False,
        **dict(settings.credential_options),
    }
    if bucket.provider is Provider.S3:
        return _create_s3_store(bucket, settings, client_options, options)
    # obstore reads the proxy variables itself here, because the token service may need another route than the bucket.
    options["client_options"] = client_options
    try:
        # The server is always given, so that no variable redirects an address.
        if bucket.provider is Provider.GOOGLE:
            return GCSStore(bucket.name, base_url=settings.server, **options)
        return AzureStore(
            bucket.name, account_name=bucket.account, endpoint=settings.server, use_emulator=False, **options
        )
    except BaseError:
        # The text of the error may quote the secret.
        problem = f"the credentials from {settings.source} are malformed or incomplete"
        raise InvalidConfiguration(detail=f"{problem}. {_CREDENTIAL_REMEDIES[bucket.provider]}") from None


def _create_s3_store(
    bucket: Bucket, settings: BucketSettings, client_options: ClientConfig, options: dict[str, Any]
) -> S3Store:
    proxy_options: ClientConfig = {
        # Without a proxy, obstore would use that of the environment. So it gets one that applies to no host.
        "proxy_url": settings.proxy or "http://unused.invalid",
        "proxy_excludes": "" if settings.proxy else "*,0.0.0.0/0,::/0",
    }
    # Keys in the options would be mixed with AWS_SESSION_TOKEN of the environment. Those of a provider are not.
    credential: S3Credential = {
        "access_key_id": settings.access_key,
        "secret_access_key": settings.secret_key,
        "token": settings.token or None,
        "expires_at": None,
    }
    endpoint = settings.endpoint
    if settings.is_virtual_hosted:
        # Unlike botocore, obstore expects the name of the bucket in the endpoint.
        endpoint = endpoint.replace("://", f"://{bucket.name}.")
    # This option wins over all variables.
    endpoint_option: dict[str, Any] = {"aws_endpoint_url_s3": endpoint} if endpoint else {}
    return S3Store(
        bucket.name,
        region=settings.region,
        credential_provider=lambda: credential,
        client_options=client_options | proxy_options,
        # Some servers do not support the request that deletes many objects.
        disable_bulk_delete=True,
        # The environment must not change these for one of the two libraries.
        virtual_hosted_style_request=settings.is_virtual_hosted,
        conditional_put="etag",
        **endpoint_option,
        **options,
    )


@functools.cache
def get_api_session() -> Any:
    """Return a session that reads no profile. It is shared, because it loads the description of S3 slowly."""
    no_file = (None, None, os.devnull, None)
    variables = {"profile": (None, None, None, None), "config_file": no_file, "credentials_file": no_file}
    return botocore.session.Session(variables)


@functools.lru_cache(maxsize=16)
def _create_api_client(settings: BucketSettings, timeout_s: float) -> Any:
    """Return botocore's client. Only one thread at a time may call this."""
    config = Config(
        connect_timeout=_CONNECT_TIMEOUT_S,
        read_timeout=timeout_s,
        max_pool_connections=API_THREADS,
        retries={"mode": "standard", "total_max_attempts": 1},
        proxies=dict.fromkeys(("http", "https"), settings.proxy) if settings.proxy else {},
        s3={"addressing_style": "virtual" if settings.is_virtual_hosted else "path"},
    )
    return get_api_session().create_client(
        "s3",
        region_name=settings.region,
        endpoint_url=settings.endpoint or None,
        aws_access_key_id=settings.access_key,
        aws_secret_access_key=settings.secret_key,
        aws_session_token=settings.token or None,
        verify=create_trust_file(settings.authorities) or True,
        config=config,
    )
