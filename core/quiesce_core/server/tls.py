"""TLS for the ports of a daemon."""

from __future__ import annotations

import ssl
import time

import grpc
import structlog

from quiesce.errors import FileUnusable, NotAuthenticated
from quiesce.rpc.tls import read_file, warn_reload_failed
from quiesce_core.server.access import Authorizer
from quiesce_core.server.daemon_certificate import CERTIFICATE, KEY, get_process_certificate
from quiesce_core.server.expiry import CertificateExpiry

_log = structlog.get_logger(__name__)
# A port for clients replaces its certificate when no connection has begun for this time: see
# `create_server_credentials`. On a busy machine, a thread has to wait for a processor.
_REPLACE_DELAY_S = 1.0


def diagnose_own_certificate() -> str:
    """Return the reason why other daemons refuse the certificate of this one. Empty: there is none to be seen here."""
    own_certificate = get_process_certificate()
    if own_certificate is None:
        return ""
    from quiesce_core.server.signed_tokens import sign_token, verify_token

    try:
        verify_token(
            sign_token(own_certificate.directory / CERTIFICATE, own_certificate.directory / KEY),
            own_certificate.authorities.load_certificates(),
        )
    except (NotAuthenticated, FileUnusable) as error:
        return error.fields["detail"]
    return ""


def check_own_certificate() -> None:
    """Log an error if other daemons will refuse the certificate. It may be replaced without a restart."""
    if reason := diagnose_own_certificate():
        _log.error("other daemons refuse the calls of this one", reason=reason)


def create_authorizer() -> Authorizer | None:
    """Return the guard for a server of this process, or None if its connections are not encrypted."""
    own_certificate = get_process_certificate()
    if own_certificate is None:
        return None
    return Authorizer(own_certificate.authorities.load_certificates)


def read_certificate_expiry() -> CertificateExpiry:
    """Return when the certificate of this process expires. All times are 0 if it has none, or none can be read."""
    own_certificate = get_process_certificate()
    if own_certificate is None:
        return CertificateExpiry()
    # Imported here, because it takes 100 ms.
    from quiesce_core.server.signed_tokens import compute_expiry

    try:
        chain = read_file(own_certificate.directory / CERTIFICATE)
        return compute_expiry(chain, own_certificate.authorities.load_certificates())
    except (FileUnusable, ValueError):
        return CertificateExpiry()


def create_server_credentials() -> grpc.ServerCredentials | None:
    """Return the credentials of a port for clients, or None for plain text."""
    own_certificate = get_process_certificate()
    if own_certificate is None:
        return None
    directory = own_certificate.directory

    def read_key_and_certificate() -> tuple[bytes, bytes]:
        return read_file(directory / KEY), read_file(directory / CERTIFICATE)

    active_pair = read_key_and_certificate()
    last_handshake_s = 0.0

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
            warn_reload_failed(error)
        finally:
            last_handshake_s = time.monotonic()
        return None

    return grpc.dynamic_ssl_server_credentials(
        grpc.ssl_server_certificate_configuration([active_pair]),
        reload_if_changed,  # type: ignore[arg-type]
    )


def create_internal_server_context() -> ssl.SSLContext | None:
    """Return the context of an internal port, or None for plain text. Callers must have a certificate, too."""
    own_certificate = get_process_certificate()
    if own_certificate is None:
        return None
    context = own_certificate.load_ssl_context(ssl.PROTOCOL_TLS_SERVER)

    def reload_ssl_context(connection: ssl.SSLObject, _name: str | None, _old_context: ssl.SSLContext) -> None:
        connection.context = own_certificate.load_ssl_context(ssl.PROTOCOL_TLS_SERVER)

    context.sni_callback = reload_ssl_context
    return context


def create_internal_client_context() -> ssl.SSLContext | None:
    """Return the context for a connection to an internal port, or None for plain text."""
    own_certificate = get_process_certificate()
    return None if own_certificate is None else own_certificate.load_ssl_context(ssl.PROTOCOL_TLS_CLIENT)
