"""Credentials: TLS for ports and connections, and the token that calls present.

A daemon has a directory with a certificate (`use_certificates`, or the environment variable QUIESCE_CERTIFICATES). It
signs its own tokens. A client trusts an authority, and has the token of a user. Both come from QUIESCE_CA and
QUIESCE_TOKEN, or from the context with the address of the cluster. Without either, all connections are plain text, and
no token is sent.

New connections use changed files, so certificates and authorities are replaced without a restart. While files do not
belong together, because only some of them are copied yet, the ones from before are used.
"""

from __future__ import annotations

import importlib
import logging
import os
import ssl
import time
from pathlib import Path

import grpc

from quiesce.errors import FileUnusable
from quiesce.text import DAY_MS

# Every daemon's certificate is valid for this DNS name. It is checked instead of the address, so addresses may change.
DNS_NAME = "quiesce"
# The files in the directory of a daemon, with the names that cert-manager for Kubernetes uses.
AUTHORITY, CERTIFICATE, KEY = "ca.crt", "tls.crt", "tls.key"
_CERTIFICATES_VARIABLE, _CA_VARIABLE, _TOKEN_VARIABLE = "QUIESCE_CERTIFICATES", "QUIESCE_CA", "QUIESCE_TOKEN"
Metadata = tuple[tuple[str, str], ...]
# Users are warned this long before a certificate expires.
EXPIRY_WARNING_MS = 30 * DAY_MS
_TOKEN_REFRESH_S = 300.0
# How often to look whether the files have changed. Each call of a client asks.
_RELOAD_INTERVAL_S = 1.0
# The metadata of a call with its token (RFC 6750).
AUTHORIZATION, BEARER = "authorization", "Bearer "


class Credentials:
    """What a client or a daemon trusts, and how it proves who it is.

    Args:
        authority: the file with the certificates of the authorities that have issued the certificates of all daemons.
        directory: the directory with the own certificate, if any.
        token: the token of a user, if there is no own certificate.

    Raises:
        FileUnusable: a file cannot be read, contains no certificate, or does not fit the others.
    """

    def __init__(self, authority: Path, *, directory: Path | None = None, token: str = "") -> None:
        self.authority = authority
        self.directory = directory
        self._token = token
        # The signed token, and the time of its certificate. In seconds of the monotonic clock: when to look whether the
        # certificate has changed, and until when to use the token.
        self._cached_token: tuple[str, float, float, int] = "", 0.0, 0.0, 0
        # The latest files that fit: the trusted authorities with the time of the next look, and contexts by protocol.
        self._cached_authorities: tuple[bytes, float] = b"", 0.0
        self._contexts: dict[int, ssl.SSLContext] = {}
        self.load_ssl_context(ssl.PROTOCOL_TLS_CLIENT)

    def build_auth_metadata(self) -> Metadata:
        """Return the metadata that tells a daemon who calls."""
        token = self._token if self.directory is None else self._get_signed_token(self.directory)
        return ((AUTHORIZATION, BEARER + token),) if token else ()

    def _get_signed_token(self, directory: Path) -> str:
        token, next_check_s, refresh_at_s, signed_mtime_ns = self._cached_token
        now_s = time.monotonic()
        if now_s < next_check_s:
            return token
        certificate = directory / CERTIFICATE
        try:
            mtime_ns = certificate.stat().st_mtime_ns
            if refresh_at_s < now_s or mtime_ns != signed_mtime_ns:
                # Only a machine with the server distribution has the certificate of a daemon.
                sign_token = importlib.import_module("quiesce_core.server.signed_tokens").sign_token
                token = sign_token(certificate, directory / KEY)
                refresh_at_s, signed_mtime_ns = now_s + _TOKEN_REFRESH_S, mtime_ns
        except (FileUnusable, OSError) as error:
            if not token:
                raise
            # It is valid for some more minutes.
            _warn_reload_failed(error)
        self._cached_token = token, now_s + _RELOAD_INTERVAL_S, refresh_at_s, signed_mtime_ns
        return token

    def load_authorities(self) -> bytes:
        """Return the certificates of the trusted authorities, as they were at most a second ago."""
        authorities, next_check_s = self._cached_authorities
        if next_check_s < time.monotonic():
            try:
                file_content = read_file(self.authority)
                if file_content != authorities:
                    self._add_trusted_authorities(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), file_content)
                    authorities = file_content
            except FileUnusable as error:
                if not authorities:
                    raise
                _warn_reload_failed(error)
            self._cached_authorities = authorities, time.monotonic() + _RELOAD_INTERVAL_S
        return authorities

    def load_ssl_context(self, protocol: int) -> ssl.SSLContext:
        """Return a context for connections whose two ends prove their identity. It has the present files."""
        try:
            self._contexts[protocol] = self._create_ssl_context(protocol)
        except FileUnusable as error:
            if protocol not in self._contexts:
                raise
            _warn_reload_failed(error)
        return self._contexts[protocol]

    def _create_ssl_context(self, protocol: int) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        self._add_trusted_authorities(context, read_file(self.authority))
        if self.directory is not None:
            certificate, key = self.directory / CERTIFICATE, self.directory / KEY
            try:
                context.load_cert_chain(certificate, key)
            except (OSError, ssl.SSLError) as error:
                detail = f"it is missing, or does not belong to {key}: {error}"
                raise FileUnusable(file=certificate, detail=detail) from None
        return context

    def _add_trusted_authorities(self, context: ssl.SSLContext, authorities: bytes) -> None:
        try:
            context.load_verify_locations(cadata=authorities.decode("ascii", "ignore"))
        except (ValueError, ssl.SSLError) as error:
            raise FileUnusable(file=self.authority, detail=f"it contains no certificate: {error}") from None


def _warn_reload_failed(error: Exception) -> None:
    logging.getLogger(__name__).warning("changed certificates are not used yet, but those from before: %s", error)


_process_credentials: Credentials | None = None
# Whether clients may take their credentials from a context.
_use_contexts = True


def get_process_credentials() -> Credentials | None:
    """Return the credentials of this process, or None. Raises FileUnusable."""
    if _process_credentials is None:
        if directory := os.environ.get(_CERTIFICATES_VARIABLE):
            use_certificates(Path(directory))
        elif authority := os.environ.get(_CA_VARIABLE):
            trust_authority(Path(authority), os.environ.get(_TOKEN_VARIABLE, ""))
    return _process_credentials


def resolve_credentials(addresses: str, token: str = "") -> Credentials | None:
    """Return the credentials for a client of these daemons. None: its connections are plain text.

    They are those of this process, or else come from the user's context with one of the addresses. So a token never
    goes to another cluster.

    Args:
        addresses: the addresses, separated by commas.
        token: the token of a user, instead of the usual one.

    Raises:
        FileUnusable: the file with the contexts, or a certificate, cannot be read.
    """
    credentials = get_process_credentials()
    if credentials is None and _use_contexts:
        # Imported here, because daemons do not need it.
        from quiesce.contexts import find_context_by_address

        named_context = find_context_by_address(addresses)
        if named_context is not None and named_context[1].ca:
            name, context = named_context
            try:
                credentials = Credentials(Path(context.ca), token=os.environ.get(_TOKEN_VARIABLE) or context.token)
            except FileUnusable as error:
                remedy = f"It belongs to context `{name}`. If that cluster is gone: quiesce context remove {name}"
                raise FileUnusable(file=context.ca, detail=f"{error.fields['detail']}. {remedy}") from None
    return Credentials(credentials.authority, token=token) if credentials is not None and token else credentials


def ignore_contexts() -> None:
    """Do not look for contexts any more."""
    global _use_contexts  # noqa: PLW0603
    _use_contexts = False


def pin_credentials(addresses: str) -> None:
    """Use the present credentials for these daemons until this process ends, even if the user's contexts change.

    Raises:
        FileUnusable: the file with the contexts, or a certificate, cannot be read.
    """
    global _process_credentials  # noqa: PLW0603
    _process_credentials = resolve_credentials(addresses)
    ignore_contexts()


def use_certificates(directory: Path) -> None:
    """Use the certificate in a directory for all ports and connections of this process. Raises FileUnusable."""
    global _process_credentials  # noqa: PLW0603 - the credentials of the process
    _process_credentials = Credentials(directory / AUTHORITY, directory=directory)
    # Child processes, such as those of imports and restore drills, connect to the same daemons.
    os.environ[_CERTIFICATES_VARIABLE] = str(directory)


def trust_authority(authority: Path, token: str = "") -> None:
    """Let all connections of this process trust an authority, and present the token of a user. Raises FileUnusable."""
    global _process_credentials  # noqa: PLW0603
    _process_credentials = Credentials(authority, token=token)


def build_auth_metadata(credentials: Credentials | None) -> Metadata:
    """Return the metadata with which a call presents credentials, or those of this process."""
    effective = credentials or get_process_credentials()
    return () if effective is None else effective.build_auth_metadata()


def create_channel_credentials(credentials: Credentials | None = None) -> grpc.ChannelCredentials | None:
    """Return the credentials for a connection to a daemon. None: plain text."""
    effective = credentials or get_process_credentials()
    return None if effective is None else grpc.ssl_channel_credentials(effective.load_authorities())


def read_file(path: Path) -> bytes:
    """Return the content of a file, or raise FileUnusable."""
    try:
        return path.read_bytes()
    except OSError as error:
        raise FileUnusable(file=path, detail=error.strerror or error) from error
