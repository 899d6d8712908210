"""Client credentials: the certificate authority (CA) that a client trusts, and the token that authenticates it.

Each client keeps its own credentials, so one program can use several clusters. Environment variables and the user's
saved contexts only supply defaults.
"""

import os
from collections.abc import Callable
from contextvars import ContextVar
from pathlib import Path
from typing import TypedDict

from quiesce.addresses import is_loopback
from quiesce.contexts import ClusterContext, find_context_by_address
from quiesce.errors import FileUnusable, InvalidConfiguration, InvalidRequest, PlainTextRefused, SecretWithoutTls
from quiesce.rpc.tls import TrustedAuthorities, read_file
from quiesce.text import parse_boolean

CA_VARIABLE = "QUIESCE_CA"
TOKEN_VARIABLE = "QUIESCE_TOKEN"  # noqa: S105
INSECURE_VARIABLE = "QUIESCE_INSECURE"
VERIFY_HOST_VARIABLE = "QUIESCE_VERIFY_HOST"
# The metadata key and prefix for the bearer token (RFC 6750).
AUTHORIZATION = "authorization"
BEARER = "Bearer "
# The metadata key for the original client's address in a proxied call. `quiesce web` sets FORWARDED_HOST per request.
FORWARDED_FOR = "x-forwarded-for"
FORWARDED_HOST: ContextVar[str] = ContextVar("forwarded host", default="")
Metadata = tuple[tuple[str, str], ...]
# A token, or a function that returns the current token. The function runs for every call, and must not block.
type TokenSource = str | Callable[[], str]


class Credentials(TypedDict):
    """A client's resolved security arguments, for use as `Coordinator(address, **client.credentials)`."""

    # The path to the CA certificate. If it is empty, `verify_host` uses the system's CAs, and otherwise TLS is off.
    ca: str | Path
    # Empty if the client does not authenticate.
    token: TokenSource
    # Whether connections to remote hosts are allowed without TLS.
    insecure: bool
    # Whether a server's certificate must contain the host name of its address, instead of the name `quiesce`.
    verify_host: bool


def resolve_credentials(
    addresses: str,
    *,
    ca: str | Path | None = None,
    token: TokenSource | None = None,
    insecure: bool = False,
    verify_host: bool | None = None,
) -> Credentials:
    """Fill in the credentials that a client did not specify, and check that they are safe for its addresses.

    Defaults come from the environment, or from the saved context that matches one of the comma-separated `addresses`.
    With an explicit `ca`, a context supplies only the token. Arguments that disable TLS (an empty `ca`, or `insecure`
    alone) disable all defaults.

    Raises:
        InvalidRequest: an argument has the wrong type.
        InvalidConfiguration: QUIESCE_VERIFY_HOST has an invalid value.
        FileUnusable: the contexts file or a certificate cannot be read.
        SecretWithoutTls, PlainTextRefused: TLS is required, but is not configured.
    """
    if not isinstance(ca, str | Path | None):
        raise InvalidRequest(detail=f"`ca` must be a file path, such as ca.crt, not {type(ca).__name__}")
    # The string "false" would be treated as true.
    if not isinstance(insecure, bool):
        raise InvalidRequest(detail=f"`insecure` must be True or False, not {type(insecure).__name__}")
    if not isinstance(verify_host, bool | None):
        raise InvalidRequest(detail=f"`verify_host` must be True or False, not {type(verify_host).__name__}")

    if ca is None and not insecure:
        defaults = find_default_credentials(addresses, verify_host=verify_host)
        ca = defaults["ca"]
        token = defaults["token"] if token is None else token
        insecure = defaults["insecure"]
        verify_host = defaults["verify_host"]
    elif ca or verify_host:
        if verify_host is None:
            verify_host = should_verify_host()
        if token is None:
            token = _find_default_token(addresses, ca or "", verify_host=verify_host)

    credentials = Credentials(
        ca=Path(ca).absolute() if ca else "",
        token=_parse_token(token),
        insecure=insecure,
        verify_host=bool(verify_host),
    )
    for address in addresses.split(","):
        check_connection_allowed(address, credentials)
    return credentials


def _find_default_token(addresses: str, ca: str | Path, *, verify_host: bool) -> TokenSource:
    """Return the default token for a client that trusts `ca`, or the system's CAs if `ca` is empty.

    A token that was saved with a different CA belongs to another cluster, and must not be sent to this one.
    """
    defaults = find_default_credentials(addresses, verify_host=verify_host)
    if not defaults["ca"]:
        return os.environ.get(TOKEN_VARIABLE, "") if ca else defaults["token"]
    is_same_ca = bool(ca) and read_file(Path(defaults["ca"])) == read_file(Path(ca))
    return defaults["token"] if is_same_ca else ""


def _parse_token(token: TokenSource | None) -> TokenSource:
    if token is None or callable(token):
        return token or ""
    # The error must not reveal the value. Whitespace is stripped because a token read from a file ends in a newline.
    if not isinstance(token, str) or not (token.isascii() and token.strip().isprintable()):
        raise InvalidRequest(
            detail="`token` must be a token string or a function that returns one. See "
            "`quiesce users tokens create --help`"
        )
    return token.strip()


def find_default_credentials(addresses: str, context_name: str = "", *, verify_host: bool | None = None) -> Credentials:
    """Return the credentials from the environment, falling back to the saved context that matches an address.

    Args:
        addresses: the addresses, separated by commas.
        context_name: the context to use, even if it has other addresses.
        verify_host: overrides the environment and the context.

    Raises:
        InvalidConfiguration: QUIESCE_VERIFY_HOST has an invalid value.
        FileUnusable: the contexts file or the context's CA certificate cannot be read.
    """
    ca = os.environ.get(CA_VARIABLE, "")
    token = os.environ.get(TOKEN_VARIABLE, "")
    named_context = None if ca else find_context_by_address(addresses, context_name)
    if named_context is None:
        verify_host = should_verify_host() if verify_host is None else verify_host
        return Credentials(ca=ca, token=token, insecure=is_insecure_by_default(), verify_host=verify_host)

    name, context = named_context
    verify_host = should_verify_host(context) if verify_host is None else verify_host
    if context.ca:
        # Load the certificate now, so that an error can mention the context that refers to it.
        try:
            TrustedAuthorities(Path(context.ca))
        except FileUnusable as error:
            remedy = (
                f"The file belongs to context `{name}`. If that cluster no longer exists, run "
                f"`quiesce context remove {name}`"
            )
            raise FileUnusable(file=context.ca, detail=f"{error.fields['detail']}. {remedy}") from None
    # A public or company-wide CA also vouches for unrelated servers, so only its host name identifies the cluster.
    is_other_server = (verify_host or context.verify_host) and not context.has_hosts(addresses)
    saved_token = "" if is_other_server else context.token
    return Credentials(
        ca=context.ca,
        token=token or saved_token,
        insecure=context.is_insecure or is_insecure_by_default(),
        verify_host=verify_host,
    )


def should_verify_host(context: ClusterContext | None = None) -> bool:
    """Return the default of `verify_host`: QUIESCE_VERIFY_HOST if it is set, or else the setting of the context.

    Raises:
        InvalidConfiguration: the variable has an invalid value.
    """
    value = os.environ.get(VERIFY_HOST_VARIABLE, "")
    if not value:
        return context is not None and context.verify_host
    try:
        return parse_boolean(value)
    except ValueError as error:
        raise InvalidConfiguration(detail=f"{VERIFY_HOST_VARIABLE}: {error}") from None


def is_insecure_by_default() -> bool:
    """Return whether QUIESCE_INSECURE allows connections to remote hosts without TLS."""
    try:
        return parse_boolean(os.environ.get(INSECURE_VARIABLE, ""))
    except ValueError:
        # TLS then stays required, and the error for a connection without it names the valid value.
        return False


def uses_tls(credentials: Credentials) -> bool:
    """Return whether connections with these credentials use TLS. Only a cluster with TLS has users."""
    return bool(credentials["ca"]) or credentials["verify_host"]


def check_connection_allowed(address: str, credentials: Credentials) -> None:
    """Check that TLS is enabled if the connection to `host:port` requires it.

    Raises:
        SecretWithoutTls: a token is set, but TLS is not enabled.
        PlainTextRefused: the address may be remote, and neither TLS nor `insecure` is enabled.
    """
    if credentials["token"]:
        require_tls(credentials, "token")
    if not (uses_tls(credentials) or credentials["insecure"] or is_loopback(address)):
        raise PlainTextRefused(address=address)


def require_tls(credentials: Credentials, secret_kind: str) -> None:
    """Raise SecretWithoutTls unless TLS is enabled. `secret_kind`, such as "password", is used in the message."""
    if not uses_tls(credentials):
        raise SecretWithoutTls(secret=secret_kind)


def build_auth_metadata(credentials: Credentials) -> Metadata:
    """Return the gRPC metadata that identifies the caller: its token and, for a proxy, the original client's host."""
    source = credentials["token"]
    token = source() if callable(source) else source
    metadata = ((AUTHORIZATION, BEARER + token),) if token else ()
    forwarded_host = FORWARDED_HOST.get()
    return (*metadata, (FORWARDED_FOR, forwarded_host)) if forwarded_host else metadata
