"""Signs and verifies the tokens that daemons use to authenticate to each other.

A token is a JSON Web Token (JWT), signed with the daemon's private key, with the certificate in its header (RFC 7515,
section 4.1.6). Coordinators and nodes therefore need no other secret, and can authenticate even without a leader.
"""

from __future__ import annotations

import base64
import functools
import hashlib
import time
from pathlib import Path
from typing import Any, NamedTuple

import jwt
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key

from quiesce.errors import FileUnusable, NotAuthenticated, QuiesceError
from quiesce.rpc.tls import DNS_NAME
from quiesce_core.server.expiry import CertificateExpiry

_TOKEN_TTL_S = 600
# The clock skew tolerated between daemons.
_LEEWAY_S = 300
_ALGORITHMS = ("ES256", "ES384", "ES512", "EdDSA", "RS256")


class _VerifiedClaims(NamedTuple):
    claims: dict[str, Any]
    signer: str
    # The earliest expiry in the signer's certificate chain, in Unix seconds.
    chain_expires_s: float


def sign_token(certificate_path: Path, key_path: Path, ttl_s: int = _TOKEN_TTL_S, on_behalf_of: str = "") -> str:
    """Return a token that proves possession of a certificate's private key, valid for `ttl_s` seconds.

    `on_behalf_of` is the user that the process is acting for, if any.

    Raises:
        FileUnusable: a file cannot be read.
    """
    claims: dict[str, Any] = {"exp": int(time.time()) + ttl_s}
    if on_behalf_of:
        claims["sub"] = on_behalf_of
    return _sign_claims(certificate_path, key_path, claims)


def sign_token_with_key(certificate: x509.Certificate, private_key: Any) -> str:
    """Return a short-lived token like `sign_token`, for a certificate and key that exist only in memory."""
    return _encode_claims(certificate, private_key, {"exp": int(time.time()) + _TOKEN_TTL_S})


def sign_statement(certificate_path: Path, key_path: Path, statement: str) -> str:
    """Sign a string. The result is safe to publish: without `exp` it is not a valid token. Raises FileUnusable."""
    return _sign_claims(certificate_path, key_path, {"statement": statement})


def is_statement_signed(signature: str, authorities: bytes, statement: str) -> bool:
    """Return whether `statement` was signed by a daemon with a valid certificate from one of these authorities."""
    try:
        claims = _verify_claims(signature, authorities, required="statement").claims
    except NotAuthenticated:
        return False
    return bool(claims["statement"] == statement)


def _sign_claims(certificate_path: Path, key_path: Path, claims: dict[str, Any]) -> str:
    try:
        certificate = x509.load_pem_x509_certificate(certificate_path.read_bytes())
        private_key: Any = load_pem_private_key(key_path.read_bytes(), None)
    except (OSError, ValueError) as error:
        raise FileUnusable(
            file=certificate_path, detail=f"the certificate or its key cannot be read: {error}"
        ) from None
    if private_key.public_key() != certificate.public_key():
        raise FileUnusable(file=certificate_path, detail=f"it does not match the key {key_path}")
    return _encode_claims(certificate, private_key, claims)


def _encode_claims(certificate: x509.Certificate, private_key: Any, claims: dict[str, Any]) -> str:
    chain = [base64.b64encode(certificate.public_bytes(Encoding.DER)).decode()]
    return jwt.encode(claims, private_key, algorithm=_select_jwt_algorithm(private_key), headers={"x5c": chain})


def _select_jwt_algorithm(key: Any) -> str:
    """Return the name of the signature algorithm for a key (RFC 7518, section 3.1)."""
    curve = getattr(getattr(key, "curve", None), "name", "")
    curve_algorithm = {"secp256r1": "ES256", "secp384r1": "ES384", "secp521r1": "ES512"}.get(curve)
    return curve_algorithm or ("RS256" if hasattr(key, "key_size") else "EdDSA")


def verify_token(token: str, authorities: bytes) -> tuple[str, float]:
    """Verify a token, and return the signing daemon's name and the token's expiry in Unix seconds.

    Raises:
        NotAuthenticated: the token has expired, or was not signed with a valid certificate from these authorities.
    """
    verified = _verify_claims(token, authorities, required="exp")
    return verified.signer, min(verified.claims["exp"] + _LEEWAY_S, verified.chain_expires_s)


def _verify_claims(token: str, authorities: bytes, *, required: str) -> _VerifiedClaims:
    """Verify a JWT's certificate and signature, and that it contains the `required` claim. Raises NotAuthenticated."""
    try:
        (chain,) = jwt.get_unverified_header(token)["x5c"]
        certificate = x509.load_der_x509_certificate(base64.b64decode(chain))
        chain_expires_s = _verify_certificate(certificate, x509.load_pem_x509_certificates(authorities))
        if DNS_NAME not in get_dns_names(certificate):
            # A company-wide authority may also issue certificates to servers that are not our daemons.
            raise NotAuthenticated(detail=f"the caller's certificate does not contain the DNS name `{DNS_NAME}`")
        key: Any = certificate.public_key()
        claims = jwt.decode(token, key, algorithms=_ALGORITHMS, leeway=_LEEWAY_S, options={"require": [required]})
    except QuiesceError:
        raise
    except (jwt.PyJWTError, ValueError, KeyError, TypeError) as error:
        raise NotAuthenticated(detail=f"the daemon token is not valid: {error}") from None
    return _VerifiedClaims(claims, get_common_name(certificate.subject) or "daemon", chain_expires_s)


def read_token_user(token: str) -> str:
    """Return a token's `on_behalf_of` user. The token must already have passed `verify_token`."""
    return str(jwt.decode(token, options={"verify_signature": False}).get("sub", ""))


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
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return x509.SubjectAlternativeName([])


@functools.lru_cache(maxsize=4)
def compute_expiry(chain: bytes, authorities: bytes) -> CertificateExpiry:
    """Return the expiry of the first certificate in `chain` and of its issuers. Both arguments are in PEM format.

    Authorities outside the certificate's chain are ignored, such as the old authority during a rotation.

    Raises:
        ValueError: an argument contains no certificate.
    """
    certificate, *intermediates = x509.load_pem_x509_certificates(chain)
    issuers = _find_issuers(certificate, [*intermediates, *x509.load_pem_x509_certificates(authorities)])
    return CertificateExpiry(
        certificate_name=get_common_name(certificate.subject),
        certificate_expires_ms=int(certificate.not_valid_after_utc.timestamp() * 1000),
        authority_expires_ms=min((int(issuer.not_valid_after_utc.timestamp() * 1000) for issuer in issuers), default=0),
    )


def get_common_name(name: x509.Name) -> str:
    """Return the common name from a certificate's subject or issuer, or "" if there is none."""
    attributes = name.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return str(attributes[0].value) if attributes else ""


def _is_issued_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    """Return whether a certificate was signed directly by this authority."""
    try:
        certificate.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


def _find_issuers(certificate: x509.Certificate, authorities: list[x509.Certificate]) -> list[x509.Certificate]:
    """Return a certificate's chain of issuers among `authorities`, starting with its direct issuer."""
    candidates = [authority for authority in authorities if _is_issued_by(certificate, authority)]
    if not candidates:
        return []
    # A renewed authority keeps its key, and the file may contain both of its certificates.
    issuer = max(candidates, key=lambda authority: authority.not_valid_after_utc)
    return [issuer, *_find_issuers(issuer, [authority for authority in authorities if authority not in candidates])]


def _verify_certificate(certificate: x509.Certificate, authorities: list[x509.Certificate]) -> float:
    """Check a certificate's issuer and validity period, and return its chain's earliest expiry in Unix seconds.

    Raises:
        NotAuthenticated: the certificate is untrusted or not yet valid, or its chain has expired.
    """
    issuers = _find_issuers(certificate, authorities)
    if not issuers:
        raise NotAuthenticated(detail="the caller's certificate was issued by an untrusted authority")
    # On a tie, report the authority, because reissuing the certificate would not help.
    first_to_expire = min(*issuers, certificate, key=lambda link: link.not_valid_after_utc)
    expires = first_to_expire.not_valid_after_utc
    if expires.timestamp() < time.time():
        name = "the caller's certificate" if first_to_expire is certificate else "the certificate authority"
        raise NotAuthenticated(detail=f"{name} expired on {expires:%Y-%m-%d}")
    if time.time() < certificate.not_valid_before_utc.timestamp():
        raise NotAuthenticated(
            detail=f"the caller's certificate is not valid before {certificate.not_valid_before_utc:%Y-%m-%d}"
        )
    return expires.timestamp()
