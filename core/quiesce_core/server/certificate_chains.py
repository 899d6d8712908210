"""Validates certificate chains by the TLS rules of both ports, and reads names and expiry times from certificates.

OpenSSL validates the path, as it does for the internal port. The verifier in `cryptography` applies the rules of the
public web, and so rejects authorities that TLS accepts (decision 0061). The client port uses gRPC's BoringSSL, which
supports less than OpenSSL, and has no interface for checking a chain. Its limits are therefore written out here.
"""

import hashlib
import time
from collections.abc import Sequence

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat import asn1
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import CertificatePoliciesOID, ExtendedKeyUsageOID, ExtensionOID, PublicKeyAlgorithmOID
from OpenSSL import crypto
from OpenSSL.SSL import X509VerificationCodes

from quiesce.caching import cache_once
from quiesce.errors import CertificateRejected
from quiesce.rpc.tls import DNS_NAME
from quiesce.text import format_time
from quiesce_core.server.expiry import CertificateExpiry

_Policies = set[x509.ObjectIdentifier]

# The common name of every authority that `quiesce certs` creates.
OWN_AUTHORITY_NAME = "Quiesce certificate authority"
# Python's TLS contexts use OpenSSL's security level 2, which requires 112 bits of security.
_MIN_MODULUS_BITS = 2048
_WEAK_HASHES = (hashes.MD5, hashes.SHA1)
# What gRPC supports. It verifies certificates with more types of keys than it can use in a handshake.
_DAEMON_KEY_TYPES = ("RSA", "P-256", "P-384")
_AUTHORITY_KEY_TYPES = (*_DAEMON_KEY_TYPES, "P-224", "P-521", "Ed25519")
_CURVE_NAMES = {"secp224r1": "P-224", "secp256r1": "P-256", "secp384r1": "P-384", "secp521r1": "P-521"}
_PSS_HASHES = (hashes.SHA256, hashes.SHA384, hashes.SHA512)
_SIGNATURE_HASHES = (hashes.SHA224, *_PSS_HASHES)
_ANY_POLICY = CertificatePoliciesOID.ANY_POLICY
# OpenSSL allows these extensions to be critical, but gRPC does not.
_NEVER_CRITICAL = {
    ExtensionOID.CRL_DISTRIBUTION_POINTS: "crlDistributionPoints",
    ExtensionOID.OCSP_NO_CHECK: "noCheck",
}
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
        CertificateRejected: the TLS of the internal port or of the client port would reject the certificate.
    """
    path = _validate_path(certificate, intermediates, authorities)
    if DNS_NAME not in map(str.lower, get_dns_names(certificate)):
        # A company-wide authority may also issue certificates to servers that are not our daemons.
        raise CertificateRejected(detail=f"{_describe(certificate)} does not contain the DNS name `{DNS_NAME}`")

    # TLS checks these properties in addition to the path.
    _check_signing_allowed(certificate)
    _check_netscape_type(certificate)
    for depth, link in enumerate(path):
        _check_purposes(link)
        _check_key(link, _AUTHORITY_KEY_TYPES if depth else _DAEMON_KEY_TYPES)
    for authority in path[1:]:
        _check_address_constraints(authority, certificate)
    # The root is trusted because it is in `ca.crt`, so its own signature and policies do not matter.
    for link in path[:-1]:
        _check_signature_algorithm(link)
        _check_critical_extensions(link, authorities)
    _check_policies(path[:-1])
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


def _check_key(certificate: x509.Certificate, supported_types: Sequence[str]) -> None:
    key_type = _get_key_type(certificate)
    if key_type not in supported_types:
        raise CertificateRejected(
            detail=f"{_describe(certificate)} has a key of type {key_type}, "
            f"but gRPC supports only {', '.join(supported_types)}"
        )
    key = certificate.public_key()
    if isinstance(key, rsa.RSAPublicKey) and key.key_size < _MIN_MODULUS_BITS:
        raise CertificateRejected(
            detail=f"{_describe(certificate)} has a key of {key.key_size} bits, but TLS needs {_MIN_MODULUS_BITS}"
        )


def _get_key_type(certificate: x509.Certificate) -> str:
    key = certificate.public_key()
    if isinstance(key, ec.EllipticCurvePublicKey):
        return _CURVE_NAMES.get(key.curve.name, key.curve.name)
    if isinstance(key, rsa.RSAPublicKey):
        return "RSA-PSS" if certificate.public_key_algorithm_oid == PublicKeyAlgorithmOID.RSASSA_PSS else "RSA"
    return type(key).__name__.removesuffix("PublicKey")


def _check_signature_algorithm(certificate: x509.Certificate) -> None:
    try:
        algorithm = certificate.signature_hash_algorithm
    except UnsupportedAlgorithm:
        raise CertificateRejected(detail=f"{_describe(certificate)} has an unsupported type of signature") from None
    if algorithm is None:
        # Ed25519 has a fixed hash function.
        return
    signed_with = f"{_describe(certificate)} is signed with {algorithm.name}"
    if isinstance(algorithm, _WEAK_HASHES):
        raise CertificateRejected(detail=f"{signed_with}, which is too weak")
    if not isinstance(algorithm, _SIGNATURE_HASHES):
        raise CertificateRejected(detail=f"{signed_with}, which gRPC does not support")

    parameters = certificate.signature_algorithm_parameters
    if isinstance(parameters, padding.PSS):
        # `cryptography` has no public attribute for the salt length.
        has_usual_salt = parameters._salt_length == algorithm.digest_size  # noqa: SLF001
        if not has_usual_salt or not isinstance(algorithm, _PSS_HASHES):
            raise CertificateRejected(
                detail=f"{signed_with} and PSS padding, for which gRPC needs sha256, sha384 or sha512, and a salt as "
                "long as the hash"
            )


def _check_critical_extensions(certificate: x509.Certificate, authorities: bytes) -> None:
    for extension in certificate.extensions:
        is_unsupported = extension.critical and extension.oid in _NEVER_CRITICAL
        # gRPC does not check this in the certificates that it trusts.
        if is_unsupported and certificate not in x509.load_pem_x509_certificates(authorities):
            raise CertificateRejected(
                detail=f"{_describe(certificate)} marks {_NEVER_CRITICAL[extension.oid]} as critical, which gRPC does "
                "not support"
            )


def _check_address_constraints(authority: x509.Certificate, certificate: x509.Certificate) -> None:
    constraints = _find_extension(authority, x509.NameConstraints)
    if constraints is None or not get_ip_addresses(certificate):
        return
    subtrees = [*(constraints.permitted_subtrees or ()), *(constraints.excluded_subtrees or ())]
    if any(isinstance(subtree, x509.IPAddress) for subtree in subtrees):
        raise CertificateRejected(
            detail=f"{_describe(certificate)} contains an IP address, but gRPC does not support the name constraints "
            f"on IP addresses in {_format_name(authority.subject)}. Issue the certificate with DNS names only"
        )


def _check_policies(links: Sequence[x509.Certificate]) -> None:
    """Check that the certificates below a root share a policy, if one of them requires it (RFC 5280, section 6.1).

    Only gRPC enforces this. OpenSSL's flag POLICY_CHECK cannot replace this function: it needs a list of acceptable
    policies, which pyOpenSSL cannot set, and without that list it rejects even a chain that shares a policy.
    """
    requiring_links = [link for depth, link in enumerate(links) if _requires_policy(link, depth)]
    if not requiring_links:
        return
    shared_policies = {_ANY_POLICY}
    for depth, link in reversed(list(enumerate(links))):
        issuers = links[depth + 1 :]
        shared_policies = _intersect_policies(shared_policies, _list_policies(link, issuers))
        if depth > 0:
            shared_policies = _map_policies(shared_policies, link, issuers)
    if not shared_policies:
        raise CertificateRejected(
            detail=f"the policy constraints of {_describe(requiring_links[0])} require a certificate policy that the "
            "daemon's certificate and all of its intermediates share, but there is none"
        )


def _requires_policy(certificate: x509.Certificate, depth: int) -> bool:
    constraints = _find_extension(certificate, x509.PolicyConstraints)
    skipped_links = constraints.require_explicit_policy if constraints else None
    return skipped_links is not None and skipped_links <= depth


def _list_policies(certificate: x509.Certificate, issuers: Sequence[x509.Certificate]) -> _Policies:
    """Return a certificate's policies, without `anyPolicy` if one of its issuers (the direct one first) inhibits it."""
    policies = {policy.policy_identifier for policy in _find_extension(certificate, x509.CertificatePolicies) or ()}
    for distance, issuer in enumerate(issuers):
        inhibition = _find_extension(issuer, x509.InhibitAnyPolicy)
        if inhibition is not None and inhibition.skip_certs <= distance:
            policies.discard(_ANY_POLICY)
    return policies


def _intersect_policies(first: _Policies, second: _Policies) -> _Policies:
    """Return the policies that both sets allow. `anyPolicy` allows all."""
    return {policy for policy in first | second if {policy, _ANY_POLICY} & first and {policy, _ANY_POLICY} & second}


@asn1.sequence
class _PolicyMapping:
    """An element of the extension policyMappings (RFC 5280, section 4.2.1.5), which `cryptography` does not parse."""

    issuer_policy: x509.ObjectIdentifier
    subject_policy: x509.ObjectIdentifier


def _map_policies(policies: _Policies, authority: x509.Certificate, issuers: Sequence[x509.Certificate]) -> _Policies:
    """Return the names that policies have below an authority. A mapped policy is lost if an issuer inhibits mapping."""
    mappings = [
        mapping
        for extension in authority.extensions
        if extension.oid == ExtensionOID.POLICY_MAPPINGS
        for mapping in asn1.decode_der(list[_PolicyMapping], extension.value.public_bytes())
    ]
    unmapped_policies = policies - {mapping.issuer_policy for mapping in mappings}
    for distance, issuer in enumerate(issuers):
        constraints = _find_extension(issuer, x509.PolicyConstraints)
        skipped_links = constraints.inhibit_policy_mapping if constraints else None
        if skipped_links is not None and skipped_links <= distance:
            return unmapped_policies
    used_mappings = (mapping for mapping in mappings if {mapping.issuer_policy, _ANY_POLICY} & policies)
    return unmapped_policies | {mapping.subject_policy for mapping in used_mappings}


def _describe(certificate: x509.Certificate) -> str:
    return f"the certificate {_format_name(certificate.subject)}"


def _format_name(name: x509.Name) -> str:
    # Limit the name, because an unauthenticated caller can choose it, and it appears in logs and in gRPC metadata.
    text = get_common_name(name) or name.rfc4514_string()
    return f"`{repr(text[:_MAX_NAME_LENGTH])[1:-1]}`"


def _find_extension[E: x509.ExtensionType](certificate: x509.Certificate, extension_type: type[E]) -> E | None:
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
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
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
