"""Validates certificate chains by the rules of mutual TLS, and reads names and expiry times from certificates."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import TypeVar

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509 import verification
from cryptography.x509.oid import ExtendedKeyUsageOID

from quiesce.caching import cache_once
from quiesce.errors import CertificateRejected
from quiesce.rpc.tls import DNS_NAME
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


def verify_chain(
    certificate: x509.Certificate, intermediates: Sequence[x509.Certificate], authorities: bytes
) -> list[x509.Certificate]:
    """Check that a certificate is a daemon's, and return its path to a root in `authorities`, the certificate first.

    `intermediates` are not trusted, and may be in any order. `authorities` is the content of `ca.crt`.

    Raises:
        CertificateRejected: mutual TLS between daemons would reject the certificate.
    """
    path = _validate_path(certificate, intermediates, x509.load_pem_x509_certificates(authorities))
    if DNS_NAME not in get_dns_names(certificate):
        # A company-wide authority may also issue certificates to servers that are not our daemons.
        raise CertificateRejected(detail=f"{_describe(certificate)} does not contain the DNS name `{DNS_NAME}`")

    # TLS checks these properties in addition to the path.
    _check_validity_period(certificate, is_authority=False)
    _check_signing_allowed(certificate)
    for link in path:
        _check_purposes(link)
        _check_key_size(link)
    # The root is trusted because it is in `ca.crt`, so its own signature does not matter.
    for link in path[:-1]:
        _check_signature_hash(link)
    return path


def _validate_path(
    certificate: x509.Certificate, intermediates: Sequence[x509.Certificate], authorities: list[x509.Certificate]
) -> list[x509.Certificate]:
    """Build and validate the path from a certificate to a root (RFC 5280, section 6). Raises CertificateRejected."""
    now = datetime.fromtimestamp(time.time(), UTC)
    candidates = [*intermediates, *authorities]
    roots = [authority for authority in authorities if authority.subject == authority.issuer]
    any_extensions = verification.ExtensionPolicy.permit_all()
    ca_policy = any_extensions.require_present(x509.BasicConstraints, verification.Criticality.AGNOSTIC, None)
    builder = verification.PolicyBuilder().time(now).extension_policies(ca_policy=ca_policy, ee_policy=any_extensions)
    try:
        return builder.store(verification.Store(roots)).build_client_verifier().verify(certificate, candidates).chain
    except (verification.VerificationError, ValueError) as error:
        issuers = _find_issuers(certificate, intermediates, authorities)
        for link in (*issuers, certificate):
            _check_validity_period(link, is_authority=link is not certificate)
        if not any(issuer in roots for issuer in issuers):
            raise CertificateRejected(detail=f"{_describe(certificate)} was issued by an untrusted authority") from None
        raise CertificateRejected(detail=f"{_describe(certificate)} is not valid: {error}") from None


def _check_validity_period(certificate: x509.Certificate, *, is_authority: bool) -> None:
    name = "the certificate authority" if is_authority else _describe(certificate)
    if certificate.not_valid_after_utc.timestamp() < time.time():
        raise CertificateRejected(detail=f"{name} expired on {certificate.not_valid_after_utc:%Y-%m-%d}")
    if time.time() < certificate.not_valid_before_utc.timestamp():
        raise CertificateRejected(detail=f"{name} is not valid before {certificate.not_valid_before_utc:%Y-%m-%d}")


def _check_signing_allowed(certificate: x509.Certificate) -> None:
    usage = _find_extension(certificate, x509.KeyUsage)
    if usage is not None and not usage.digital_signature:
        raise CertificateRejected(detail=f"{_describe(certificate)} lacks the key usage digitalSignature")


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
    return f"the certificate `{get_common_name(certificate.subject) or certificate.subject.rfc4514_string()}`"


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
    return tuple(_get_alternative_names(certificate).get_values_for_type(x509.DNSName))


def get_ip_addresses(certificate: x509.Certificate) -> tuple[str, ...]:
    """Return the IP addresses for which a certificate is valid."""
    return tuple(map(str, _get_alternative_names(certificate).get_values_for_type(x509.IPAddress)))


def _get_alternative_names(certificate: x509.Certificate) -> x509.SubjectAlternativeName:
    return _find_extension(certificate, x509.SubjectAlternativeName) or x509.SubjectAlternativeName([])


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
