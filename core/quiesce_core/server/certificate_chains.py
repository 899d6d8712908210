"""Validates certificate chains by the rules of mutual TLS, and reads names and expiry times from certificates.

OpenSSL validates the path, as it does for the internal port. The verifier in `cryptography` applies the rules of the
public web, and so rejects authorities that TLS accepts (decision 0061).
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Sequence
from typing import TypeVar

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID
from OpenSSL import crypto
from OpenSSL.SSL import X509VerificationCodes

from quiesce.caching import cache_once
from quiesce.errors import CertificateRejected
from quiesce.rpc.tls import DNS_NAME
from quiesce.text import format_time
from quiesce_core.server.expiry import CertificateExpiry

E = TypeVar("E", bound=x509.ExtensionType)

# The common name of every authority that `quiesce certs` creates.
OWN_AUTHORITY_NAME = "Quiesce certificate authority"
# Python's TLS contexts use OpenSSL's security level 2, which requires 112 bits of security.
_MIN_CURVE_BITS = 224
_MIN_MODULUS_BITS = 2048
_WEAK_HASHES = (hashes.MD5, hashes.SHA1)
# Each daemon is both a server and a client.
_PURPOSES = {ExtendedKeyUsageOID.SERVER_AUTH: "serverAuth", ExtendedKeyUsageOID.CLIENT_AUTH: "clientAuth"}
# Netscape's predecessor of the extended key usage, which old recipes still set. Its first two bits allow TLS.
_NETSCAPE_TYPE = x509.ObjectIdentifier("2.16.840.1.113730.1.1")
_NETSCAPE_CLIENT_AND_SERVER = 0b1100_0000
# The limit for a common name in RFC 5280.
_MAX_NAME_LENGTH = 64
_UNTRUSTED_CODES = (
    X509VerificationCodes.ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY,
    X509VerificationCodes.ERR_SELF_SIGNED_CERT_IN_CHAIN,
    X509VerificationCodes.ERR_DEPTH_ZERO_SELF_SIGNED_CERT,
)


def verify_chain(
    certificate: x509.Certificate, intermediates: Sequence[x509.Certificate], authorities: bytes
) -> list[x509.Certificate]:
    """Check that a certificate is a daemon's, and return its path to a root in `authorities`, the certificate first.

    `intermediates` are not trusted, and may be in any order. `authorities` is the content of `ca.crt`.

    Raises:
        CertificateRejected: mutual TLS between daemons would reject the certificate.
    """
    path = _validate_path(certificate, intermediates, authorities)
    if DNS_NAME not in get_dns_names(certificate):
        # A company-wide authority may also issue certificates to servers that are not our daemons.
        raise CertificateRejected(detail=f"{_describe(certificate)} does not contain the DNS name `{DNS_NAME}`")

    # TLS checks these properties in addition to the path.
    _check_signing_allowed(certificate)
    _check_netscape_type(certificate)
    for link in path:
        _check_purposes(link)
        _check_key_size(link)
    # The root is trusted because it is in `ca.crt`, so its own signature does not matter.
    for link in path[:-1]:
        _check_signature_hash(link)
    return path


def _validate_path(
    certificate: x509.Certificate, intermediates: Sequence[x509.Certificate], authorities: bytes
) -> list[x509.Certificate]:
    """Build and validate the path from a certificate to a root (RFC 5280, section 6). Raises CertificateRejected.

    OpenSSL builds a single path, and verifies it from the root down. A forged chain therefore costs one signature check
    for each genuine certificate in it, and no key that a stranger has chosen is ever used.
    """
    leaf, *untrusted = map(crypto.X509.from_cryptography, (certificate, *intermediates))
    try:
        path = crypto.X509StoreContext(_load_store(authorities), leaf, untrusted).get_verified_chain()
    except crypto.X509StoreContextError as error:
        raise CertificateRejected(detail=_explain_invalid_path(error)) from None
    if certificate.not_valid_after_utc.timestamp() < time.time():
        # Only some versions of OpenSSL accept a certificate during its last second.
        raise CertificateRejected(detail=_explain_expiry(certificate, is_authority=False))
    return [link.to_cryptography() for link in path]


@cache_once(4)
def _load_store(authorities: bytes) -> crypto.X509Store:
    store = crypto.X509Store()
    for authority in x509.load_pem_x509_certificates(authorities):
        store.add_cert(crypto.X509.from_cryptography(authority))
    return store


def _explain_invalid_path(error: crypto.X509StoreContextError) -> str:
    code, depth, message = error.errors
    link = error.certificate.to_cryptography()
    name = f"the certificate authority {_format_name(link.subject)}" if depth else _describe(link)
    if code == X509VerificationCodes.ERR_CERT_HAS_EXPIRED:
        return _explain_expiry(link, is_authority=depth > 0)
    if code == X509VerificationCodes.ERR_CERT_NOT_YET_VALID:
        return f"{name} is not valid before {format_time(int(link.not_valid_before_utc.timestamp() * 1000))}"
    if code == X509VerificationCodes.ERR_UNABLE_TO_GET_ISSUER_CERT:
        return f"ca.crt contains the intermediate {_format_name(link.subject)}, but not its root"
    if code in _UNTRUSTED_CODES:
        return (
            f"{name} was issued by an untrusted authority, {_format_name(link.issuer)}. A root must be in ca.crt, and "
            "an intermediate must follow the certificate in tls.crt"
        )
    return f"{name} is not valid: {message}"


def _explain_expiry(certificate: x509.Certificate, *, is_authority: bool) -> str:
    role = "the certificate authority" if is_authority else "the certificate"
    return f"{role} expired at {format_time(_get_expiry_ms(certificate))} (subject {_format_name(certificate.subject)})"


def _check_signing_allowed(certificate: x509.Certificate) -> None:
    usage = _find_extension(certificate, x509.KeyUsage)
    if usage is not None and not usage.digital_signature:
        raise CertificateRejected(detail=f"{_describe(certificate)} lacks the key usage digitalSignature")


def _check_netscape_type(certificate: x509.Certificate) -> None:
    for extension in certificate.extensions:
        if extension.oid == _NETSCAPE_TYPE:
            allowed_types = extension.value.public_bytes()[-1]
            if allowed_types & _NETSCAPE_CLIENT_AND_SERVER != _NETSCAPE_CLIENT_AND_SERVER:
                raise CertificateRejected(detail=f"the nsCertType of {_describe(certificate)} lacks client or server")


def _check_purposes(certificate: x509.Certificate) -> None:
    allowed_purposes = _find_extension(certificate, x509.ExtendedKeyUsage)
    for purpose, name in _PURPOSES.items():
        if allowed_purposes is not None and purpose not in allowed_purposes:
            raise CertificateRejected(detail=f"{_describe(certificate)} lacks the extended key usage {name}")


def _check_key_size(certificate: x509.Certificate) -> None:
    key = certificate.public_key()
    min_bits = _MIN_CURVE_BITS if isinstance(key, ec.EllipticCurvePublicKey) else _MIN_MODULUS_BITS
    # Ed25519 and Ed448 keys have a fixed size, which is sufficient.
    bits = getattr(key, "key_size", min_bits)
    if bits < min_bits:
        raise CertificateRejected(detail=f"{_describe(certificate)} has a key of {bits} bits, but TLS needs {min_bits}")


def _check_signature_hash(certificate: x509.Certificate) -> None:
    algorithm = certificate.signature_hash_algorithm
    if isinstance(algorithm, _WEAK_HASHES):
        raise CertificateRejected(detail=f"{_describe(certificate)} is signed with {algorithm.name}, which is too weak")


def _describe(certificate: x509.Certificate) -> str:
    return f"the certificate {_format_name(certificate.subject)}"


def _format_name(name: x509.Name) -> str:
    # A stranger may have chosen the name, which appears in logs and must fit into the metadata of an error.
    text = get_common_name(name) or name.rfc4514_string()
    return f"`{repr(text[:_MAX_NAME_LENGTH])[1:-1]}`"


def _find_extension(certificate: x509.Certificate, extension_type: type[E]) -> E | None:
    try:
        return certificate.extensions.get_extension_for_class(extension_type).value
    except x509.ExtensionNotFound:
        return None


def compute_authority_fingerprints(authorities: bytes) -> list[str]:
    """Return the sorted SHA-256 hashes of the authorities' public keys, which stay the same across renewals."""
    keys = (
        certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        for certificate in x509.load_pem_x509_certificates(authorities)
    )
    return sorted({hashlib.sha256(key).hexdigest() for key in keys})


def get_dns_names(certificate: x509.Certificate) -> tuple[str, ...]:
    """Return the DNS names for which a certificate is valid."""
    names = _find_extension(certificate, x509.SubjectAlternativeName)
    return tuple(names.get_values_for_type(x509.DNSName)) if names else ()


def get_ip_addresses(certificate: x509.Certificate) -> tuple[str, ...]:
    """Return the IP addresses for which a certificate is valid."""
    names = _find_extension(certificate, x509.SubjectAlternativeName)
    return tuple(map(str, names.get_values_for_type(x509.IPAddress))) if names else ()


@cache_once(4)
def compute_expiry(chain: bytes, authorities: bytes) -> CertificateExpiry:
    """Return the expiry of the first certificate in `chain` and of its issuers. Both arguments are in PEM format.

    Authorities outside the certificate's chain are ignored, such as the old authority during a rotation.

    Raises:
        ValueError: an argument contains no certificate.
    """
    certificate, *intermediates = x509.load_pem_x509_certificates(chain)
    issuers = _find_issuers(certificate, intermediates, x509.load_pem_x509_certificates(authorities))
    authority = min(issuers, key=lambda issuer: issuer.not_valid_after_utc, default=None)
    return CertificateExpiry(
        certificate_name=get_common_name(certificate.subject),
        certificate_expires_ms=_get_expiry_ms(certificate),
        authority_expires_ms=_get_expiry_ms(authority) if authority else 0,
        certificate_lifetime_ms=_get_lifetime_ms(certificate),
        authority_lifetime_ms=_get_lifetime_ms(authority) if authority else 0,
        has_external_authority=get_common_name(certificate.issuer) != OWN_AUTHORITY_NAME,
    )


def _get_expiry_ms(certificate: x509.Certificate) -> int:
    return int(certificate.not_valid_after_utc.timestamp() * 1000)


def _get_lifetime_ms(certificate: x509.Certificate) -> int:
    return max(0, int((certificate.not_valid_after_utc - certificate.not_valid_before_utc).total_seconds() * 1000))


def get_common_name(name: x509.Name) -> str:
    """Return the common name from a certificate's subject or issuer, or "" if there is none."""
    attributes = name.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return str(attributes[0].value) if attributes else ""


def is_root(certificate: x509.Certificate) -> bool:
    """Return whether a certificate is self-signed."""
    return _is_issued_by(certificate, certificate)


def _is_issued_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    """Return whether a certificate was signed directly by this authority."""
    try:
        certificate.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def _find_issuers(
    certificate: x509.Certificate, intermediates: Sequence[x509.Certificate], authorities: Sequence[x509.Certificate]
) -> list[x509.Certificate]:
    """Return a certificate's issuers, starting with the direct one. Unlike `verify_chain`, accept an invalid chain."""
    # Like TLS, prefer the certificates in `ca.crt`, because `tls.crt` may contain another edition of the root.
    candidates = [authority for authority in authorities if _is_issued_by(certificate, authority)]
    candidates = candidates or [authority for authority in intermediates if _is_issued_by(certificate, authority)]
    if not candidates:
        return []
    # A renewed authority keeps its key, and the file may contain both of its certificates.
    issuer = max(candidates, key=lambda authority: authority.not_valid_after_utc)
    if is_root(issuer):
        return [issuer]
    other_intermediates = [authority for authority in intermediates if authority not in candidates]
    other_authorities = [authority for authority in authorities if authority not in candidates]
    return [issuer, *_find_issuers(issuer, other_intermediates, other_authorities)]
