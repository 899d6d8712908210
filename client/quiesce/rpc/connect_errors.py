"""Explains why a connection could not be established. gRPC reports the cause only in the text of its error."""

import re
import time
from pathlib import Path

from quiesce.errors import QuiesceError, Unavailable, UntrustedCertificate
from quiesce.rpc.credentials import Credentials, uses_tls
from quiesce.rpc.tls import DNS_NAME, read_authority_ends

# The prefix of gRPC's message when it could not connect, which means that the request was never sent. There is no
# status code for this, because calls that were sent can also fail with UNAVAILABLE. The channel state does not help
# either, because it may change before it is read. If gRPC ever changes this text, such calls count as sent, which is
# safe.
NOT_CONNECTED = "failed to connect to all addresses"

# OpenSSL's reason for a failed handshake, such as NO_SHARED_CIPHER.
_TLS_REASON = re.compile(r"OPENSSL_internal:(\w+)")
# OpenSSL's name for an alert that the server has sent, such as TLSV1_ALERT_INTERNAL_ERROR.
_TLS_ALERT = re.compile(r"(?:TLSV1|TLSV13|SSLV3)_ALERT_([A-Z_]+)")
# The alerts with which proxies refuse an unknown host name, if they do not send the one that is meant for it.
_REFUSAL_ALERTS = ("INTERNAL_ERROR", "HANDSHAKE_FAILURE", "ACCESS_DENIED")
_SET_VERIFY_HOST = "set `verify_host` (QUIESCE_VERIFY_HOST=true, or the option --verify-host of a context)"


def explain_connect_error(error: QuiesceError, credentials: Credentials) -> QuiesceError:
    """Return a failure to connect with a short cause, and marked as `never_sent`. Other errors are unchanged."""
    detail = error.fields.get("detail", "")
    if not isinstance(error, Unavailable) or not detail.startswith(NOT_CONNECTED):
        return error

    explained: Unavailable
    if cause := _describe_wrong_name(detail, credentials) or _describe_certificate_failure(detail, credentials):
        explained = UntrustedCertificate(**{**error.fields, "detail": f"{NOT_CONNECTED}: {cause}", "cause": cause})
        explained.failed_handshake = True
    else:
        handshake_cause = _describe_handshake_failure(detail, credentials)
        cause = handshake_cause or extract_cause(detail)
        explained = Unavailable(**{**error.fields, "detail": f"{NOT_CONNECTED}: {cause}", "connect_error": cause})
        explained.failed_handshake = bool(handshake_cause)
    explained.never_sent = True
    explained.is_from_server = error.is_from_server
    return explained


def extract_cause(detail: str) -> str:
    """Return the most specific part of an error's detail, such as `Connection refused`."""
    # gRPC ends the error of a handshake with the result of the certificate check, even if none has taken place.
    if match := _TLS_REASON.search(detail):
        return match[1]
    return detail.removesuffix(": OK").rpartition(": ")[2]


def _find_tls_alert(detail: str) -> str:
    match = _TLS_ALERT.search(detail)
    return match[1] if match else ""


def _describe_wrong_name(detail: str, credentials: Credentials) -> str:
    """Explain that the server does not have the expected name. Return an empty string for any other cause."""
    if "Hostname Verification Check failed" in detail or "is not in peer certificate" in detail:
        problem = "the server's certificate is not valid for"
    elif "UNRECOGNIZED_NAME" in detail:
        problem = "the server has no certificate for"
    elif (alert := _find_tls_alert(detail)) in _REFUSAL_ALERTS:
        problem = (
            f"the server refused the TLS handshake with the alert {alert}. Its log has the reason. "
            "Usually, it has no certificate for"
        )
    else:
        return ""

    if credentials["verify_host"]:
        return (
            f"{problem} the host name in the address, which `verify_host` requires. Use a name that the certificate "
            "contains, or turn `verify_host` off if you connect to the daemons directly or through a tunnel"
        )
    return f"{problem} the name `{DNS_NAME}`, which every daemon has. If the address is an ingress, {_SET_VERIFY_HOST}"


def _describe_certificate_failure(detail: str, credentials: Credentials) -> str:
    """Explain why gRPC rejected the server's certificate. Return an empty string if the error has another cause."""
    ca = credentials["ca"]
    if "certificate has expired" in detail:
        if credentials["verify_host"]:
            # The server is usually an ingress, whose certificate does not come from `quiesce certs`.
            return "the server's certificate or a CA certificate in its chain has expired. Renew it on that server"
        # OpenSSL reports the same message for every certificate in the chain, so check whether it is the CA.
        ca_expiries_s = read_authority_ends(Path(ca)) if ca else []
        if not ca_expiries_s or min(ca_expiries_s) > time.time():
            return "the server's certificate has expired. To renew it, see `quiesce certs issue --help`"
        if max(ca_expiries_s) > time.time():
            return f"the server's certificate has expired, or was issued by the old authority in {ca}"
        return f"the certificate authority in {ca} has expired. Replace it with `quiesce certs rotate`"
    if "certificate is not yet valid" in detail:
        return "the server's certificate is not valid yet. Check the clock of this machine"
    if "CERTIFICATE_VERIFY_FAILED" not in detail:
        return ""

    if not credentials["verify_host"]:
        return (
            "the server's certificate was not issued by the trusted authority. If another cluster now uses this "
            "address, select its context with --context (see `quiesce context list`), or specify its CA certificate. "
            f"If the address is an ingress, {_SET_VERIFY_HOST}"
        )
    if ca:
        return (
            f"the server's certificate was not issued by the trusted authority in {ca}, or lacks its intermediates. "
            "Specify the authority of the ingress, or use `verify_host` without `ca` to trust the system's authorities"
        )
    return (
        "the server's certificate was not issued by one of the system's authorities, which `verify_host` trusts by "
        "default, or lacks its intermediates. Specify its authority with `ca` or QUIESCE_CA"
    )


def _describe_handshake_failure(detail: str, credentials: Credentials) -> str:
    """Explain why the handshake of TLS or HTTP/2 failed. Return an empty string if the error has another cause."""
    if "WRONG_VERSION_NUMBER" in detail:
        return "the server does not use TLS"
    if any(sign in detail for sign in ("http1.x server", "NO_APPLICATION_PROTOCOL", "selected ALPN")):
        cause = "the server responds only with HTTP/1. If it is a proxy, enable HTTP/2 on its port, which gRPC needs"
        # nginx also responds with HTTP/1 if plain text arrives at a TLS port.
        return cause if uses_tls(credentials) else f"{cause}. If it expects TLS, {_SET_VERIFY_HOST}"
    if "Endpoint closing" in detail and uses_tls(credentials):
        # gRPC itself has closed the connection after its timeout. The kernel accepts connections for a frozen process.
        return (
            "the connection was accepted, but the TLS handshake got no response. The server may hang or be overloaded"
        )
    if "Handshake read failed" in detail and uses_tls(credentials):
        cause = "the server closed the connection during the TLS handshake. If it is a proxy that routes by host name"
        if credentials["verify_host"]:
            return f"{cause}, check its route for the name in the address, which `verify_host` sends"
        return f"{cause}, {_SET_VERIFY_HOST}"
    if detail.endswith("Socket closed") and not uses_tls(credentials):
        return (
            "Socket closed. If the cluster uses TLS, select its context with --context, "
            "set QUIESCE_CA, pass `ca=` to the Python client, or set `certificates` in the daemon's configuration"
        )
    if "Unwrap failed" in detail or "CERTIFICATE" in _find_tls_alert(detail):
        # In TLS 1.3, the server's refusal arrives after the client has finished its handshake.
        return "the server ended the TLS session. If it is a proxy, it must not require a client certificate"
    if "handshake failed" in detail.lower() and uses_tls(credentials):
        cause = f"the TLS handshake failed with {extract_cause(detail)}. See the server's log"
        if credentials["verify_host"]:
            return f"{cause}, and check that it serves the name in the address, which `verify_host` sends"
        return f"{cause}. If it is an ingress, {_SET_VERIFY_HOST}"
    return ""
