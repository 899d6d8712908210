"""Credentials: TLS for ports and connections, and the token that calls present.

A daemon has a directory with a certificate (`use_certificates`, or the environment variable QUIESCE_CERTIFICATES). It
signs its own tokens. A client trusts an authority, and has the token of a user. Both come from QUIESCE_CA and
QUIESCE_TOKEN, or from the context with the address of the cluster. Without either, all connections are plain text, and
no token is sent.

New connections use changed files, so certificates and authorities are replaced without a restart. While files do not
belong together, because only some of them are copied yet, the ones from before are used.
"""

from __future__ import annotations

import os
import ssl
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc

from quiesce.errors import FileUnusable, NotAuthenticated
from quiesce.text import DAY_MS

if TYPE_CHECKING:
    from quiesce_core.server.access import Authorizer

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
# A port for clients replaces its certificate when no connection has begun for this time: see
# `create_server_credentials`. On a busy machine, a thread has to wait for a processor.
_REPLACE_DELAY_S = 1.0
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
                # Imported here, because clients do not need it, and it takes 100 ms.
                from quiesce_core.server.signed_tokens import sign_token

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
    _get_logger().warning("changed certificates are not used yet, but those from before", error=str(error))


def _get_logger() -> Any:
    # Imported here, because clients hardly ever log, and structlog takes a third of their start.
    import structlog

    return structlog.get_logger(__name__)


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


def diagnose_own_certificate() -> str:
    """Return the reason why other daemons refuse the certificate of this one. Empty: there is none to be seen here."""
    credentials = get_process_credentials()
    if credentials is None or credentials.directory is None:
        return ""
    from quiesce_core.server.signed_tokens import sign_token, verify_token

    try:
        verify_token(
            sign_token(credentials.directory / CERTIFICATE, credentials.directory / KEY), credentials.load_authorities()
        )
    except (NotAuthenticated, FileUnusable) as error:
        return error.fields["detail"]
    return ""


def check_own_certificate() -> None:
    """Log an error if other daemons will refuse the certificate. It may be replaced without a restart."""
    if reason := diagnose_own_certificate():
        _get_logger().error("other daemons refuse the calls of this one", reason=reason)


def trust_authority(authority: Path, token: str = "") -> None:
    """Let all connections of this process trust an authority, and present the token of a user. Raises FileUnusable."""
    global _process_credentials  # noqa: PLW0603
    _process_credentials = Credentials(authority, token=token)


def build_auth_metadata(credentials: Credentials | None) -> Metadata:
    """Return the metadata with which a call presents credentials, or those of this process."""
    effective = credentials or get_process_credentials()
    return () if effective is None else effective.build_auth_metadata()


def create_authorizer() -> Authorizer | None:
    """Return the guard for a server of this process, or None if its connections are not encrypted."""
    credentials = get_process_credentials()
    if credentials is None or credentials.directory is None:
        return None
    from quiesce_core.server.access import Authorizer

    return Authorizer(credentials.load_authorities)


def read_certificate_expiry_s() -> float | None:
    """Return when the certificate of this process expires, in Unix seconds. None: it has none, or none can be read."""
    credentials = get_process_credentials()
    if credentials is None or credentials.directory is None:
        return None
    # Imported here, because clients do not need it.
    from cryptography import x509

    try:
        certificate = x509.load_pem_x509_certificate(read_file(credentials.directory / CERTIFICATE))
    except (FileUnusable, ValueError):
        return None
    return certificate.not_valid_after_utc.timestamp()


def create_server_credentials() -> grpc.ServerCredentials | None:
    """Return the credentials of a port for clients, or None for plain text."""
    credentials = get_process_credentials()
    if credentials is None or credentials.directory is None:
        return None
    directory = credentials.directory

    def read_key_and_certificate() -> tuple[bytes, bytes]:
        return read_file(directory / KEY), read_file(directory / CERTIFICATE)

    active_pair, last_handshake_s = read_key_and_certificate(), 0.0

    def reload_if_changed() -> grpc.ServerCertificateConfiguration | None:
        """Called for each new connection, by one thread of gRPC at a time. None: continue with the latest certificate.

        When this function returns a certificate, gRPC frees the one from before. It does not check whether another
        thread, whose call of this function has just ended, is still about to use it
        (https://github.com/grpc/grpc/issues/36693). Then the process dies. So give such threads some time first. All
        calls of the port wait too, once for each renewal.
        """
        nonlocal active_pair, last_handshake_s
        try:
            if read_key_and_certificate() != active_pair:
                time.sleep(max(0.0, last_handshake_s + _REPLACE_DELAY_S - time.monotonic()))
                active_pair = read_key_and_certificate()
                return grpc.ssl_server_certificate_configuration([active_pair])
        except FileUnusable as error:
            _warn_reload_failed(error)
        finally:
            last_handshake_s = time.monotonic()
        return None

    return grpc.dynamic_ssl_server_credentials(
        grpc.ssl_server_certificate_configuration([active_pair]),
        reload_if_changed,  # type: ignore[arg-type]
    )


def create_channel_credentials(credentials: Credentials | None = None) -> grpc.ChannelCredentials | None:
    """Return the credentials for a connection to a daemon. None: plain text."""
    effective = credentials or get_process_credentials()
    return None if effective is None else grpc.ssl_channel_credentials(effective.load_authorities())


def create_internal_server_context() -> ssl.SSLContext | None:
    """Return the context of an internal port, or None for plain text. Callers must have a certificate, too."""
    credentials = get_process_credentials()
    if credentials is None or credentials.directory is None:
        return None
    context = credentials.load_ssl_context(ssl.PROTOCOL_TLS_SERVER)

    def reload_ssl_context(connection: ssl.SSLObject, _name: str | None, _old_context: ssl.SSLContext) -> None:
        connection.context = credentials.load_ssl_context(ssl.PROTOCOL_TLS_SERVER)

    context.sni_callback = reload_ssl_context
    return context


def create_internal_client_context() -> ssl.SSLContext | None:
    """Return the context for a connection to an internal port, or None for plain text."""
    credentials = get_process_credentials()
    return None if credentials is None else credentials.load_ssl_context(ssl.PROTOCOL_TLS_CLIENT)


def read_file(path: Path) -> bytes:
    """Return the content of a file, or raise FileUnusable."""
    try:
        return path.read_bytes()
    except OSError as error:
        raise FileUnusable(file=path, detail=error.strerror or error) from error
