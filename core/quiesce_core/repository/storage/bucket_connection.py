"""Sends requests to a bucket on any provider, and translates their failures into errors that users can act on.

obstore transfers objects, and botocore makes the S3 calls that obstore does not support. This module decides which
failures are transient, and gateway.py retries those requests. If the server rejects the credentials, they are
reloaded, and the request is retried once if they have changed.
"""

from __future__ import annotations

import os
import re
import shlex
import threading
from collections.abc import Callable
from datetime import timedelta
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import botocore.session
from botocore import exceptions
from botocore.config import Config
from obstore.exceptions import BaseError, PermissionDeniedError, UnauthenticatedError
from obstore.store import AzureStore, GCSStore, S3Store

from quiesce.caching import cache_once
from quiesce.errors import InvalidConfiguration, QuiesceError, RepositoryFull, RepositoryUnusable
from quiesce.limits import NAME_LOOKUP_S
from quiesce.rpc.proxy_answers import THROTTLING_REMEDY, get_proxy_remedy
from quiesce.text import clock_ms, format_duration, format_time
from quiesce_core.base.paths import Bucket, Provider, strip_profile
from quiesce_core.base.store_timeouts import get_store_timeouts
from quiesce_core.repository.storage.bucket_settings import BucketSettings, create_trust_file, get_settings_cache
from quiesce_core.repository.storage.gateway import Retrier, TransientFailure
from quiesce_core.repository.storage.link import get_link
from quiesce_core.repository.storage.sas_token import SAS_FILE_VARIABLE, SAS_VARIABLE

if TYPE_CHECKING:
    from obstore.store import ClientConfig, S3Credential

StoreClient = S3Store | AzureStore | GCSStore
# The number of requests that one process sends through botocore at the same time.
API_THREADS = 8
_CONNECT_TIMEOUT_S = 5
# obstore requires an overall request timeout, but we want only its `read_timeout` to apply.
_NO_TIMEOUT = timedelta(days=7)
# obstore exposes the details of a failure only in its error message, so they have to be parsed.
_ERROR_CODE = re.compile(r"<Code>(\w+)</Code>")
# Matches if no complete response arrived. The group captures the kind of failure.
_TRANSPORT_ERROR = re.compile(r"HttpError \{\s*kind: (\w+)")
_CONNECT_ERROR = re.compile(r"\bConnect,")
_REDIRECT_LOOP = "TooManyRedirects"
# The server is overloaded, is restarting, or timed out waiting for a slow upload.
_TRANSIENT_STATUSES = frozenset((408, 429, 499, 500, 502, 503, 504, 509, *range(520, 530)))
_TRANSIENT_CODES = frozenset(("RequestTimeout", "IncompleteBody", "OperationAborted", "SlowDown", "InternalError"))
_THROTTLING_CODES = frozenset(("SlowDown", "ServerBusy", "TooManyRequests"))
_TOKEN_FAILURE = re.compile(r"\b(TokenRequest|TokenResponseBody|FederatedTokenFile)\b")
# Azurite returns an empty body instead of an error for a range that starts exactly at the end of an object.
_EMPTY_RANGE = "Wanted range starting at"
# A response to HEAD has no body, and obstore drops the body of a failed deletion in Azure.
_BODY_MISSING = re.compile(r'Error performing HEAD|code: "\d{3}"')
# The second alternative matches failed deletions in Azure.
_STATUS = re.compile(r'(?:status code: |code: ")(\d{3})\b')
_CERTIFICATE_ERROR = re.compile(r"InvalidCertificate\(\s*(?:Other\(\s*OtherError\(\s*)?(\w+)|verify failed: ([^(]+)")
# Captures why no response arrived: `message: "Connection refused"`, `TunnelUnsuccessful`, `source: TimedOut`.
_CONNECTION_ERROR = re.compile(
    r'HttpError \{.*(?:(?:message|error): "([^"]+)"|(Tunnel\w+|ProxyAuthRequired|TimedOut|InvalidMessage))', re.DOTALL
)
_VARIABLES = {Provider.S3: "AWS_*", Provider.AZURE: "AZURE_*", Provider.GOOGLE: "GOOGLE_*"}
_CREDENTIAL_REMEDIES = {
    Provider.AZURE: "Set AZURE_STORAGE_KEY to a Base64-encoded key, "
    "or check the identity, AZURE_CLIENT_ID and AZURE_TENANT_ID",
    Provider.GOOGLE: "Check the identity, or set GOOGLE_APPLICATION_CREDENTIALS to the key file of a service account. "
    "Files of the type `external_account` are not supported",
}
# Messages by S3 error code. Google uses the same codes.
_REMEDIES = {
    "NoSuchBucket": "{server} has no such bucket. Create it, or correct the address",
    "InvalidAccessKeyId": "{server} does not recognize the access key from {source}. Check the key and the endpoint",
    "SignatureDoesNotMatch": "{server} rejected the request's signature. Either the secret key is wrong, so correct it "
    "in {source}, or a proxy in front of the server replaces the Host header, as nginx does without "
    "`proxy_set_header Host $http_host`",
    "RequestTimeout": "{server} returned 400 RequestTimeout, because the upload stalled. Check the network",
    "AccessDenied": "{server} denied access to the credentials from {source}. Grant them permission "
    "to list, get, put and delete objects and, in a locked bucket, to get and put object retention",
    "AuthenticationFailed": "{server} rejected the credentials from {source}. Check them, and this machine's clock",
    "ExpiredToken": "{server} reports that the credentials from {source} have expired. Renew them",
    "InvalidToken": "{server} rejected the session token from {source}. Renew it, or remove it",
    "RequestTimeTooSkewed": "{server} reports that this machine's clock is wrong. Synchronize the clock",
    "AuthorizationHeaderMalformed": "{server} rejected the region {region}. Add the bucket's `region=` to the address",
    "PathStyleDomainForbidden": "{server} accepts only virtual-hosted addresses. "
    "Add `addressing-style=virtual` to the address",
    "NotImplemented": "{server} does not support this request. Check AWS_SERVER_SIDE_ENCRYPTION and the server version",
    "ObjectLockConfigurationNotFoundError": "object lock is not enabled on its bucket. "
    "Create a new bucket with object lock",
}
PROXY_ROUTE_REMEDY = "Check the endpoint in the address, and that the proxy passes every path and method to the server"
ARCHIVED_CODE = "InvalidObjectState"
_CODE_ALIASES = {
    "AuthenticationRequired": "AuthenticationFailed",
    "AuthorizationPermissionMismatch": "AccessDenied",
    "BlobArchived": ARCHIVED_CODE,
    "BlobBeingRehydrated": ARCHIVED_CODE,
    "ContainerNotFound": "NoSuchBucket",
    "InvalidTokenId": "InvalidToken",
    # Alibaba's, Huawei's and ByteDance's equivalents of Tencent's code.
    "SecondLevelDomainForbidden": "PathStyleDomainForbidden",
    "VirtualHostDomainRequired": "PathStyleDomainForbidden",
    "InvalidPathAccess": "PathStyleDomainForbidden",
    "TokenRefreshRequired": "ExpiredToken",
    "PermanentRedirect": "AuthorizationHeaderMalformed",
}
_CERTIFICATE_REMEDIES = {
    "CaUsedAsEndEntity": "A CA certificate cannot be used as a server certificate. "
    "Give the server a certificate with basicConstraints=CA:FALSE",
    "NotValidForName": "Use one of the certificate's host names in the endpoint",
    "Expired": "Renew it, or correct this machine's clock",
    "NotValidYet": "Correct this machine's clock, or replace the certificate",
}
_STORAGE_FULL_CODES = frozenset(("InsufficientStorage", "QuotaExceeded", "XMinioStorageFull"))
# A botocore session is not thread-safe, unlike the clients that it creates.
_api_session_lock = threading.Lock()


class BucketConnection:
    """Sends requests for the objects under a bucket prefix. Instances are thread-safe."""

    def __init__(self, bucket: Bucket) -> None:
        self.bucket = bucket
        self.location = strip_profile(bucket)
        self.key_prefix = f"{bucket.prefix}/" if bucket.prefix else ""
        self.link = get_link(self.location)
        self._settings_cache = get_settings_cache(bucket)

    def create_retrier(self, operation: str) -> Retrier:
        """Return a retry loop for a request whose attempts differ. Each attempt should use `call_store_once`."""
        return Retrier(self.link, operation)

    def call_store[Result](self, operation: str, request: Callable[[StoreClient], Result]) -> Result:
        """Send an idempotent request through obstore, with retries. `operation` describes it in errors.

        Raises:
            FileNotFoundError: the object does not exist.
            RepositoryUnreachable: an outage lasted longer than the retry limit.
            RepositoryUnusable, RepositoryFull: any other failure. `get_error_code` returns the server's code.
        """
        return self.create_retrier(operation).run(lambda: self.call_store_once(operation, request))

    def call_store_once[Result](
        self, operation: str, request: Callable[[StoreClient], Result], upload_timeout_s: float | None = None
    ) -> Result:
        """Send a request through obstore, without retrying transient failures.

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
                    "network: either uploads hang, or the link is too slow"
                )
            raise

    def call_api(self, method: str, name: str = "", **arguments: Any) -> Any:
        """Call a botocore S3 method on the bucket, or on the object `name`. Raises the same errors as `call_store`."""
        operation = f"{method} {name}".strip()
        if name:
            arguments["Key"] = self.key_prefix + name

        def call_method(settings: BucketSettings) -> Any:
            client = _create_api_client(settings, get_store_timeouts().silence_s)
            return getattr(client, method)(Bucket=self.bucket.name, **arguments)

        return self.create_retrier(operation).run(lambda: self._send(operation, call_method))

    def format_thaw_command(self, name: str) -> str:
        """Return the provider's CLI command that makes an archived object readable."""
        if self.bucket.provider is Provider.AZURE:
            container = f"--account-name {self.bucket.account} --container-name {self.bucket.name}"
            return f"az storage blob set-tier {container} --name {shlex.quote(self.key_prefix + name)} --tier Cool"
        arguments = ["aws", "s3api", "restore-object", "--bucket", self.bucket.name, "--key", self.key_prefix + name]
        if self.bucket.endpoint:
            arguments += ["--endpoint-url", self.bucket.endpoint]
        if self.bucket.profile:
            arguments += ["--profile", self.bucket.profile]
        return shlex.join([*arguments, "--restore-request", "Days=7"])

    def _send[Result](self, operation: str, request: Callable[[BucketSettings], Result]) -> Result:
        """Run `request` with the current credentials, and translate library errors.

        If the server rejects the credentials, they are reloaded, and the request is sent once more if they changed.

        Raises:
            FileNotFoundError: the object does not exist.
            TransientFailure: a retry may succeed.
            RepositoryFull, RepositoryUnusable: any other failure.
        """
        try:
            settings = self._settings_cache.get()
            try:
                return request(settings)
            except (BaseError, exceptions.ClientError) as error:
                if not _may_be_refused_credentials(error):
                    raise
                refused_settings = settings
                settings = self._settings_cache.renew(refused_settings)
                if settings == refused_settings:
                    raise
            return request(settings)
        except InvalidConfiguration as error:
            raise RepositoryUnusable(repository=self.location, detail=error.fields["detail"]) from None
        except (BaseError, FileNotFoundError, exceptions.ClientError, exceptions.BotoCoreError) as error:
            if isinstance(error, FileNotFoundError) and get_error_code(error) != "NoSuchBucket":
                # Even "not found" proves that the server exists, so later outages are not taken for a wrong address.
                self.link.is_address_confirmed = True
                raise
            if _is_transient(error):
                raise _build_transient_failure(error, settings) from error
            error_type = RepositoryFull if get_error_code(error) in _STORAGE_FULL_CODES else RepositoryUnusable
            detail = f"{operation}: {_describe_failure(error, settings)}"
            raise error_type(repository=self.location, detail=detail) from error
        except BaseException as error:
            # A Rust panic is not an `Exception`, so it would terminate a daemon. Its class cannot be imported.
            if type(error).__module__ != "pyo3_runtime":
                raise
            variables = _VARIABLES[self.bucket.provider]
            detail = (
                f"{operation}: the storage library rejected a setting. Check the address and the {variables} variables"
            )
            raise RepositoryUnusable(repository=self.location, detail=detail) from None


def get_error_code(error: BaseException | None) -> str:
    """Return the server's error code as its S3 equivalent, such as `AccessDenied`, or "" if there is none."""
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
    """Return the HTTP status of the response, or 0 if it is unknown."""
    if isinstance(error, exceptions.ClientError):
        return int(error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))
    if match := _STATUS.search(str(error)):
        return int(match[1])
    return 403 if isinstance(error, PermissionDeniedError | UnauthenticatedError) else 0


def may_be_from_proxy(error: Exception) -> bool:
    """Return whether an error response lacks the error code that an object store would have sent."""
    status = _get_status(error)
    # botocore substitutes the status for a missing code.
    if get_error_code(error) not in ("", str(status)):
        return False
    if isinstance(error, exceptions.ClientError):
        is_body_missing = error.operation_name.startswith("Head")
    else:
        is_body_missing = _BODY_MISSING.search(str(error)) is not None
    # Without a body there can be no code. For these statuses, the server is then the likelier sender.
    return not (is_body_missing and status in (400, 401, 403, 404))


def _may_be_refused_credentials(error: Exception) -> bool:
    # Go by the status, because error codes differ between servers, and a HEAD response has none.
    return _get_status(error) in (400, 401, 403) and get_error_code(error) not in (ARCHIVED_CODE, *_TRANSIENT_CODES)


def _is_transient(error: Exception) -> bool:
    """Return whether the same request may succeed later without any intervention."""
    code = get_error_code(error)
    if code in _STORAGE_FULL_CODES:
        return False
    if code in _TRANSIENT_CODES or _get_status(error) in _TRANSIENT_STATUSES:
        return True
    if code or _get_status(error) or _CERTIFICATE_ERROR.search(str(error)) or _REDIRECT_LOOP in str(error):
        return False
    return _is_transport_error(error)


def _is_transport_error(error: Exception) -> bool:
    botocore_errors = exceptions.ConnectionError | exceptions.HTTPClientError | exceptions.IncompleteReadError
    return isinstance(error, botocore_errors) or _TRANSPORT_ERROR.search(str(error)) is not None


def _build_transient_failure(error: Exception, settings: BucketSettings) -> TransientFailure:
    text = str(error)
    transport_error = _TRANSPORT_ERROR.search(text)
    is_obstore_timeout = transport_error is not None and transport_error[1] == "Timeout"
    is_timeout = is_obstore_timeout or isinstance(error, exceptions.ReadTimeoutError)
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
    """Return the Retry-After header in seconds, or 0. obstore does not expose the headers of an error response."""
    if not isinstance(error, exceptions.ClientError):
        return 0.0
    value = str(error.response.get("ResponseMetadata", {}).get("HTTPHeaders", {}).get("retry-after", ""))
    return float(value) if value.isascii() and value.isdigit() else 0.0


def _describe_failure(error: Exception, settings: BucketSettings) -> str:
    """Describe a failed request for the user, with a remedy. The most specific explanation that applies is used."""
    code = get_error_code(error)
    server = f"the server {settings.server}"
    if token_failure := _describe_token_failure(error, settings):
        return token_failure
    if code in _REMEDIES:
        return _REMEDIES[code].format(server=server, source=settings.source, region=settings.region)
    if not code and (connection_failure := _describe_connection_failure(error, settings, server)):
        return connection_failure
    if _get_status(error):
        return _describe_error_response(error, settings, server)
    return _describe_library_error(error, settings, server)


def _describe_token_failure(error: Exception, settings: BucketSettings) -> str:
    """Describe an access token that could not be obtained, or an expired SAS token. Otherwise return ""."""
    match = _TOKEN_FAILURE.search(str(error))
    if match and settings.provider is not Provider.S3:
        cause = _get_status(error) or _find_connection_problem(error) or match[1]
        return f"could not obtain a token for {settings.source} ({cause}). {_CREDENTIAL_REMEDIES[settings.provider]}"
    # Azure responds to an expired token as it does to a wrong signature, so check the expiry ourselves.
    if _get_status(error) in (401, 403) and 0 < settings.sas_expires_ms <= clock_ms():
        return (
            f"the SAS token from {settings.source} expired at {format_time(settings.sas_expires_ms)}. Write a new one "
            f"to the file specified by {SAS_FILE_VARIABLE}. A token in {SAS_VARIABLE} is read only at startup"
        )
    return ""


def _describe_connection_failure(error: Exception, settings: BucketSettings, server: str) -> str:
    """Describe a TLS, proxy or network failure. Otherwise return ""."""
    if match := _CERTIFICATE_ERROR.search(str(error)):
        reason = (match[1] or match[2]).strip().removesuffix("Context")
        variable = "AWS_CA_BUNDLE" if settings.provider is Provider.S3 else "SSL_CERT_FILE"
        remedy = _CERTIFICATE_REMEDIES.get(reason, f"Set {variable} to a file that contains its CA certificate")
        return f"could not verify the certificate of {server} ({reason}). {remedy}"

    if _REDIRECT_LOOP in str(error):
        return f"{server} or a proxy in front of it redirects the request in a loop. {PROXY_ROUTE_REMEDY}"

    reason = _find_connection_problem(error)
    if not reason:
        return ""
    if settings.proxy:
        return (
            f"could not connect to {server} through the proxy {settings.proxy_address} ({reason}). "
            f"Check the proxy, or add {urlsplit(settings.server).hostname} to no_proxy"
        )
    return f"{server} did not respond ({reason}). Check the endpoint in the address, and the network"


def _describe_error_response(error: Exception, settings: BucketSettings, server: str) -> str:
    """Describe an HTTP error by its status and code. The body is omitted, because it may echo the request's token."""
    status = _get_status(error)
    code = get_error_code(error)
    if may_be_from_proxy(error):
        proxy = f"the proxy {settings.proxy_address}" if settings.proxy else "a proxy in front of it"
        remedy = get_proxy_remedy(status, route_remedy=PROXY_ROUTE_REMEDY, timeout_directive="proxy_read_timeout")
        return f"{server} or {proxy} returned {status}. {remedy}"

    if status == 429 or code in _THROTTLING_CODES:
        remedy = THROTTLING_REMEDY
    elif status == 413:
        remedy = "Raise its limit on the size of a request"
    elif status > 429 or _is_transient(error):
        remedy = "Check the server's health"
    else:
        variables = _VARIABLES[settings.provider]
        remedy = f"Check its log, the {variables} variables, and the credentials from {settings.source}"

    sender = f"{server} or the proxy {settings.proxy_address}" if settings.proxy else server
    response = f"{status} {code}" if code and code != str(status) else str(status)
    return f"{sender} returned {response}. {remedy}"


def _describe_library_error(error: Exception, settings: BucketSettings, server: str) -> str:
    """Quote the library's own message, with secrets redacted."""
    # Drop any XML body, and the data structures that obstore appends after an empty line.
    text = str(error).partition("\n\n")[0].partition("<")[0]
    text = " ".join(text.split())
    customer_key = os.environ.get("AWS_SSE_CUSTOMER_KEY_BASE64")
    for secret in filter(None, (settings.secret_key, settings.token, settings.proxy, customer_key)):
        text = text.replace(secret, "…")
    address = "the address, its `region=`," if settings.region else "the address"
    return f"the request to {server} failed: {text}. Check {address} and the {_VARIABLES[settings.provider]} variables"


def _find_connection_problem(error: Exception) -> str:
    """Return why a request received no response, or "" if it received one."""
    if not _is_transport_error(error):
        return ""
    if isinstance(error, exceptions.BotoCoreError):
        return type(error).__name__
    match = _CONNECTION_ERROR.search(str(error))
    return (match[1] or match[2]) if match else "the connection was closed"


@cache_once(64)
def _create_store(bucket: Bucket, settings: BucketSettings, timeout_s: float) -> StoreClient:
    """Create the obstore client for a bucket's provider. Clients are cached, so that their connections are reused."""
    client_options: ClientConfig = {
        # Unlike in botocore, this includes the DNS lookup.
        "connect_timeout": timedelta(seconds=NAME_LOOKUP_S + _CONNECT_TIMEOUT_S),
        # This timer restarts whenever response data arrives, but not when request data is sent.
        "read_timeout": timedelta(seconds=timeout_s),
        "timeout": _NO_TIMEOUT,
        "allow_http": settings.server.startswith("http:"),
    }
    if settings.authorities:
        client_options["root_certificate"] = settings.authorities
    options: dict[str, Any] = {
        "prefix": bucket.prefix or None,
        "retry_config": {"max_retries": 0},  # callers retry with their own time limits
        "skip_signature": False,
        **dict(settings.credential_options),
    }
    if bucket.provider is Provider.S3:
        return _create_s3_store(bucket, settings, client_options, options)

    # Unlike for S3, no proxy is passed. obstore also contacts the provider's token service, which may need a different
    # route than the bucket, so it reads the proxy variables itself.
    options["client_options"] = client_options
    try:
        # Always pass the endpoint, so that no environment variable can redirect the address.
        if bucket.provider is Provider.GOOGLE:
            return GCSStore(bucket.name, base_url=settings.server, **options)
        return AzureStore(
            bucket.name, account_name=bucket.account, endpoint=settings.server, use_emulator=False, **options
        )
    except BaseError:
        # Hide the original error, because it may quote the secret.
        problem = f"the credentials from {settings.source} are malformed or incomplete"
        raise InvalidConfiguration(detail=f"{problem}. {_CREDENTIAL_REMEDIES[bucket.provider]}") from None


def _create_s3_store(
    bucket: Bucket, settings: BucketSettings, client_options: ClientConfig, options: dict[str, Any]
) -> S3Store:
    """Create the obstore client for S3, from `settings` and not from the environment.

    Some requests to the same bucket go through botocore, so both libraries must use the same server and credentials.
    """
    proxy_options: ClientConfig = {
        # If no proxy is passed, obstore takes one from the environment. So pass a dummy that excludes all hosts.
        "proxy_url": settings.proxy or "http://unused.invalid",
        "proxy_excludes": "" if settings.proxy else "*,0.0.0.0/0,::/0",
    }
    # Use a credential provider, because keys passed as options would be combined with AWS_SESSION_TOKEN.
    credential: S3Credential = {
        "access_key_id": settings.access_key,
        "secret_access_key": settings.secret_key,
        "token": settings.token or None,
        "expires_at": None,
    }
    endpoint = settings.endpoint
    if settings.is_virtual_hosted:
        # Unlike botocore, obstore expects the bucket name in the endpoint.
        endpoint = endpoint.replace("://", f"://{bucket.name}.")
    # This option takes precedence over all environment variables.
    endpoint_option: dict[str, Any] = {"aws_endpoint_url_s3": endpoint} if endpoint else {}
    return S3Store(
        bucket.name,
        region=settings.region,
        credential_provider=lambda: credential,
        client_options=client_options | proxy_options,
        # Some servers do not support bulk deletion.
        disable_bulk_delete=True,
        # Set explicitly, so that the environment cannot make obstore behave differently from botocore.
        virtual_hosted_style_request=settings.is_virtual_hosted,
        conditional_put="etag",
        **endpoint_option,
        **options,
    )


@cache_once()
def get_api_session() -> Any:
    """Return a botocore session that ignores profiles. It is shared, because loading the S3 service model is slow."""
    no_file = (None, None, os.devnull, None)
    variables = {"profile": (None, None, None, None), "config_file": no_file, "credentials_file": no_file}
    return botocore.session.Session(variables)


@cache_once(16)
def _create_api_client(settings: BucketSettings, timeout_s: float) -> Any:
    """Create a cached botocore S3 client, with its own retries disabled."""
    config = Config(
        connect_timeout=_CONNECT_TIMEOUT_S,
        read_timeout=timeout_s,
        max_pool_connections=API_THREADS,
        retries={"mode": "standard", "total_max_attempts": 1},
        proxies=dict.fromkeys(("http", "https"), settings.proxy) if settings.proxy else {},
        s3={"addressing_style": "virtual" if settings.is_virtual_hosted else "path"},
    )
    with _api_session_lock:
        client = get_api_session().create_client(
            "s3",
            region_name=settings.region,
            endpoint_url=settings.endpoint or None,
            aws_access_key_id=settings.access_key,
            aws_secret_access_key=settings.secret_key,
            aws_session_token=settings.token or None,
            verify=create_trust_file(settings.authorities) or True,
            config=config,
        )
    client.meta.events.register("needs-retry.s3.HeadBucket", _refuse_redirect)
    return client


def _refuse_redirect(response: Any, operation: Any, **_: Any) -> None:
    """Keep botocore from recursing without end if a proxy redirects every request.

    botocore takes a redirect for a wrong region, and sends HeadBucket to find the right one. If that request is
    redirected too, it sends another.
    """
    if response is None:
        return
    http_response, parsed_response = response
    if 300 <= http_response.status_code < 400:
        raise exceptions.ClientError(parsed_response, operation.name)
