"""Credentials: what a client trusts, and how it proves who calls.

They are a value, which each client keeps for itself, so one program can use several clusters. The environment and the
user's contexts only supply defaults.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextvars import ContextVar
from pathlib import Path
from typing import TypeAlias, TypedDict

from quiesce import reasons
from quiesce.addresses import is_loopback
from quiesce.contexts import find_context_by_address
from quiesce.errors import FileUnusable, InvalidRequest
from quiesce.rpc.tls import TrustedAuthorities, read_file

CA_VARIABLE = "QUIESCE_CA"
TOKEN_VARIABLE = "QUIESCE_TOKEN"  # noqa: S105
INSECURE_VARIABLE = "QUIESCE_INSECURE"
# The metadata of a call with its token (RFC 6750).
AUTHORIZATION = "authorization"
BEARER = "Bearer "
# The metadata with the address of the client for which a proxy calls. `quiesce web` sets the variable for each request.
FORWARDED_FOR = "x-forwarded-for"
FORWARDED_HOST: ContextVar[str] = ContextVar("forwarded host", default="")
Metadata = tuple[tuple[str, str], ...]
# A token, or a function that returns the current one. The function is called for each call, and must not block.
TokenSource: TypeAlias = str | Callable[[], str]


class Credentials(TypedDict):
    """The arguments `ca`, `token` and `insecure`, all given: `Coordinator(address, **client.credentials)`."""

    # The file with the certificate of the cluster's authority. Empty: no TLS.
    ca: str | Path
    # Empty: none.
    token: TokenSource
    # Without TLS, other machines may be called too.
    insecure: bool


def resolve_credentials(
    addresses: str, *, ca: str | Path | None = None, token: TokenSource | None = None, insecure: bool = False
) -> Credentials:
    """Complete the arguments of a client with the defaults for its addresses, and check them.

    Raises:
        InvalidRequest: an argument has the wrong type.
        FileUnusable: the file with the contexts, or a certificate, cannot be read.
        SecretWithoutTls, PlainTextRefused: the client needs TLS.
    """
    if not isinstance(ca, str | Path | None):
        raise InvalidRequest(detail=f"`ca` must be the path of a file, such as ca.crt, not {type(ca).__name__}")
    if not isinstance(insecure, bool):
        # The text "false" would count as true.
        raise InvalidRequest(detail=f"`insecure` must be True or False, not {type(insecure).__name__}")
    if ca is None and not insecure:
        defaults = find_default_credentials(addresses)
        ca = defaults["ca"]
        token = defaults["token"] if token is None else token
        insecure = defaults["insecure"]
    elif ca and token is None:
        defaults = find_default_credentials(addresses)
        # The token that belongs to another authority is for another cluster, and must not go to this one.
        if not defaults["ca"] or read_file(Path(defaults["ca"])) == read_file(Path(ca)):
            token = defaults["token"]
    credentials = Credentials(ca=Path(ca).absolute() if ca else "", token=_parse_token(token), insecure=insecure)
    for address in addresses.split(","):
        check_connection_allowed(address, credentials)
    return credentials


def _parse_token(token: TokenSource | None) -> TokenSource:
    if token is None or callable(token):
        return token or ""
    # The message must not show the value. A token from a file ends with a line break.
    if not isinstance(token, str) or not (token.isascii() and token.strip().isprintable()):
        raise InvalidRequest(detail="`token` must be a function, or a token: see `quiesce users tokens create --help`")
    return token.strip()


def find_default_credentials(addresses: str, context_name: str = "") -> Credentials:
    """Return the credentials from the environment, or else from the user's context with one of the addresses.

    Args:
        addresses: the addresses, separated by commas.
        context_name: the context to prefer if several have the address (default: the current one).

    Raises:
        FileUnusable: the file with the contexts, or the certificate of the context, cannot be read.
    """
    ca = os.environ.get(CA_VARIABLE, "")
    token = os.environ.get(TOKEN_VARIABLE, "")
    named_context = None if ca else find_context_by_address(addresses, context_name)
    if named_context is None:
        return Credentials(ca=ca, token=token, insecure=is_insecure_by_default())
    name, context = named_context
    if context.ca:
        try:
            TrustedAuthorities(Path(context.ca))
        except FileUnusable as error:
            remedy = f"It belongs to context `{name}`. If that cluster is gone: quiesce context remove {name}"
            raise FileUnusable(file=context.ca, detail=f"{error.fields['detail']}. {remedy}") from None
    return Credentials(
        ca=context.ca, token=token or context.token, insecure=context.is_insecure or is_insecure_by_default()
    )


def is_insecure_by_default() -> bool:
    """Return whether the environment permits plain text to other machines."""
    return os.environ.get(INSECURE_VARIABLE, "").lower() in ("1", "true", "yes", "on")


def check_connection_allowed(address: str, credentials: Credentials) -> None:
    """Check that a connection to `host:port` has TLS if it needs it.

    Raises:
        SecretWithoutTls: there is a token, but no TLS.
        PlainTextRefused: there is no TLS, and the address may belong to another machine.
    """
    if credentials["token"]:
        require_tls(credentials, "token")
    if not (credentials["ca"] or credentials["insecure"] or is_loopback(address)):
        raise reasons.plain_text_refused(address=address)


def require_tls(credentials: Credentials, secret_kind: str) -> None:
    """Check that a secret, such as a "password", can be sent. Raises SecretWithoutTls."""
    if not credentials["ca"]:
        raise reasons.secret_without_tls(secret=secret_kind)


def build_auth_metadata(credentials: Credentials) -> Metadata:
    """Return the metadata that tells a daemon who calls."""
    source = credentials["token"]
    token = source() if callable(source) else source
    metadata = ((AUTHORIZATION, BEARER + token),) if token else ()
    return (*metadata, (FORWARDED_FOR, host)) if (host := FORWARDED_HOST.get()) else metadata
