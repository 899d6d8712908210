"""Sets up TLS for a daemon's client port (gRPC) and its internal port (mutual TLS).

Both ports pick up a renewed certificate without a restart. A process without a certificate uses no TLS.
"""

import ssl
import time

import grpc
import structlog

from quiesce_core.server.access import Authorizer
from quiesce_core.server.daemon_certificate import get_process_certificate
from quiesce_core.server.expiry import CertificateExpiry

_log = structlog.get_logger(__name__)
# The minimum time between the last handshake and a certificate swap; see `create_server_credentials`. It is generous,
# because on a busy machine the handshake's thread may have to wait for a CPU.
_REPLACE_DELAY_S = 1.0


def diagnose_own_certificate() -> str:
    """Return why other daemons would reject this daemon's certificate, or "" if no problem is detectable locally."""
    own_certificate = get_process_certificate()
    if own_certificate is None:
        return ""
    from quiesce_core.server.signed_tokens import diagnose_key_pair

    return diagnose_key_pair(own_certificate.load_key_pair(), own_certificate.authorities.load_certificates())


def check_own_certificate() -> None:
    """Log an error if other daemons will reject our certificate, which can still be replaced at runtime."""
    if reason := diagnose_own_certificate():
        _log.error("other daemons will refuse calls from this daemon", reason=reason)


def create_authorizer() -> Authorizer | None:
    """Return an authorizer for a server in this process, or None if TLS is disabled."""
    own_certificate = get_process_certificate()
    if own_certificate is None:
        return None
    return Authorizer(own_certificate.authorities.load_certificates)


def read_certificate_expiry() -> CertificateExpiry:
    """Return the expiry of the certificate that this process uses. All times are 0 if it is missing or unreadable."""
    own_certificate = get_process_certificate()
    if own_certificate is None:
        return CertificateExpiry()
    # Imported lazily, because it takes 100 ms.
    from quiesce_core.server.certificate_chains import compute_expiry

    try:
        chain = own_certificate.load_key_pair().chain
        return compute_expiry(chain, own_certificate.authorities.load_certificates())
    except ValueError:
        return CertificateExpiry()


def create_server_credentials() -> grpc.ServerCredentials | None:
    """Return gRPC server credentials that reload the certificate when its files change, or None if TLS is disabled."""
    own_certificate = get_process_certificate()
    if own_certificate is None:
        return None
    active_pair = own_certificate.load_key_pair()
    last_handshake_s = 0.0

    def reload_if_changed() -> grpc.ServerCertificateConfiguration | None:
        """Return the new certificate if the files changed, or None to keep the current one.

        gRPC calls this for each new connection, from one thread at a time. When we return a certificate, gRPC frees the
        old one even if the previous connection's thread is about to use it, which crashes the process
        (https://github.com/grpc/grpc/issues/36693). We therefore sleep first to let that thread finish. This briefly
        stalls all calls on the port, once per renewal.
        """
        nonlocal active_pair, last_handshake_s
        try:
            if own_certificate.load_key_pair() != active_pair:
                time.sleep(max(0.0, last_handshake_s + _REPLACE_DELAY_S - time.monotonic()))
                active_pair = own_certificate.load_key_pair()
                return grpc.ssl_server_certificate_configuration([(active_pair.key, active_pair.chain)])
        finally:
            last_handshake_s = time.monotonic()
        return None

    return grpc.dynamic_ssl_server_credentials(
        grpc.ssl_server_certificate_configuration([(active_pair.key, active_pair.chain)]),
        reload_if_changed,  # type: ignore[arg-type]
    )


def create_internal_server_context() -> ssl.SSLContext | None:
    """Return the internal port's TLS context, which requires client certificates, or None if TLS is disabled."""
    own_certificate = get_process_certificate()
    if own_certificate is None:
        return None
    context = own_certificate.load_ssl_context(ssl.PROTOCOL_TLS_SERVER)

    def reload_ssl_context(connection: ssl.SSLObject, _name: str | None, _old_context: ssl.SSLContext) -> None:
        connection.context = own_certificate.load_ssl_context(ssl.PROTOCOL_TLS_SERVER)

    context.sni_callback = reload_ssl_context
    return context


def create_internal_client_context() -> ssl.SSLContext | None:
    """Return the TLS context for connecting to an internal port, or None if TLS is disabled."""
    own_certificate = get_process_certificate()
    return None if own_certificate is None else own_certificate.load_ssl_context(ssl.PROTOCOL_TLS_CLIENT)
