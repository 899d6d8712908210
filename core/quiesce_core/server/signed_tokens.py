"""The tokens of daemons: each daemon signs its own with the key of its certificate.

A token is a JSON Web Token with the certificate in its header (RFC 7515, section 4.1.6). So coordinators and nodes need
no secret besides their certificates, and can call each other while the cluster has no leader.
"""

from __future__ import annotations

import base64
import functools
import hashlib
import time
from pathlib import Path
from typing import Any

import jwt
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key

from quiesce.errors import FileUnusable, NotAuthenticated, QuiesceError
from quiesce.rpc.tls import DNS_NAME
from quiesce_core.server.expiry import CertificateExpiry

# A token is valid for this time. The clocks of daemons may differ by _LEEWAY_S.
_TOKEN_TTL_S = 600
_LEEWAY_S = 300
_ALGORITHMS = ("ES256", "ES384", "ES512", "EdDSA", "RS256")


def sign_token(certificate_path: Path, key_path: Path, ttl_s: int = _TOKEN_TTL_S, on_behalf_of: str = "") -> str:
    """Return a token that proves the possession of a certificate's key. It is valid for `ttl_s` seconds.

    `on_behalf_of` is the user for whom the process works.

    Raises:
        FileUnusable: a file cannot be read.
    """
    claims = {"exp": int(time.time()) + ttl_s, **({"sub": on_behalf_of} if on_behalf_of else {})}
    return _sign_claims(certificate_path, key_path, claims)


def sign_statement(certificate_path: Path, key_path: Path, statement: str) -> str:
    """Return the signature of a text. It may be public: without `exp`, it is no valid token. Raises FileUnusable."""
    return _sign_claims(certificate_path, key_path, {"statement": statement})


def is_statement_signed(signature: str, authorities: bytes, statement: str) -> bool:
    """Return whether a daemon with a valid certificate of these authorities has signed a text."""
    try:
        claims, _, _ = _verify_claims(signature, authorities, required="statement")
    except NotAuthenticated:
        return False
    return bool(claims["statement"] == statement)


def _sign_claims(certificate_path: Path, key_path: Path, claims: dict[str, Any]) -> str:
    try:
        certificate = x509.load_pem_x509_certificate(certificate_path.read_bytes())
        private_key: Any = load_pem_private_key(key_path.read_bytes(), None)
    except (OSError, ValueError) as error:
        raise FileUnusable(file=certificate_path, detail=f"it or its key cannot be read: {error}") from None
    if private_key.public_key() != certificate.public_key():
        raise FileUnusable(file=certificate_path, detail=f"it does not belong to {key_path}")
    chain = [base64.b64encode(certificate.public_bytes(Encoding.DER)).decode()]
    return jwt.encode(claims, private_key, algorithm=_select_jwt_algorithm(private_key), headers={"x5c": chain})


def _select_jwt_algorithm(key: Any) -> str:
    """Return the name of the signature algorithm for a key (RFC 7518, section 3.1)."""
    curve = getattr(getattr(key, "curve", None), "name", "")
    curve_algorithm = {"secp256r1": "ES256", "secp384r1": "ES384", "secp521r1": "ES512"}.get(curve)
    return curve_algorithm or ("RS256" if hasattr(key, "key_size") else "EdDSA")


def verify_token(token: str, authorities: bytes) -> tuple[str, float]:
    """Return the name of the daemon that has signed a token, and when the token expires in Unix seconds.

    Raises:
        NotAuthenticated: it is not signed with a valid certificate of the authority, or has expired.
    """
    claims, name, chain_expires_s = _verify_claims(token, authorities, required="exp")
    return name, min(claims["exp"] + _LEEWAY_S, chain_expires_s)


def _verify_claims(token: str, authorities: bytes, *, required: str) -> tuple[dict[str, Any], str, float]:
    """Return the claims, the name of the signer, and when its chain expires. Raises NotAuthenticated."""
    try:
        (chain,) = jwt.get_unverified_header(token)["x5c"]
        certificate = x509.load_der_x509_certificate(base64.b64decode(chain))
        chain_expires_s = _verify_certificate(certificate, x509.load_pem_x509_certificates(authorities))
        if DNS_NAME not in get_dns_names(certificate):
            # The authority of a company may issue certificates for many purposes.
            raise NotAuthenticated(detail=f"the certificate of the caller lacks the DNS name `{DNS_NAME}`")
        key: Any = certificate.public_key()
        claims = jwt.decode(token, key, algorithms=_ALGORITHMS, leeway=_LEEWAY_S, options={"require": [required]})
    except QuiesceError:
        raise
    except (jwt.PyJWTError, ValueError, KeyError, TypeError) as error:
        raise NotAuthenticated(detail=f"the token of a daemon is not valid: {error}") from None
    return claims, get_common_name(certificate.subject) or "daemon", chain_expires_s


def read_token_user(token: str) -> str:
    """Return `on_behalf_of` of a token that `verify_token` has accepted."""
    return str(jwt.decode(token, options={"verify_signature": False}).get("sub", ""))


def read_token_expiry_ms(token: str) -> int:
    """Return when a signed token says that it expires, in Unix milliseconds. 0: it is the token of a user."""
    try:
        return int(jwt.decode(token, options={"verify_signature": False})["exp"]) * 1000
    except (jwt.PyJWTError, KeyError, TypeError, ValueError):
        return 0


def compute_authority_fingerprints(authorities: bytes) -> list[str]:
    """Return the SHA-256 of the public key of each certificate, sorted. A renewed certificate keeps its fingerprint."""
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
    """Return when the first certificate in `chain` expires, and its authorities. Both arguments have the format PEM.

    An authority that has not issued the certificate does not count, such as the old one during a rotation.

    Raises:
        ValueError: an argument contains no certificate.
    """
    certificate, *intermediates = x509.load_pem_x509_certificates(chain)
    issuers = _find_issuers(certificate, [*intermediates, *x509.load_pem_x509_certificates(authorities)])
    return CertificateExpiry(
        get_common_name(certificate.subject),
        int(certificate.not_valid_after_utc.timestamp() * 1000),
        min((int(issuer.not_valid_after_utc.timestamp() * 1000) for issuer in issuers), default=0),
    )


def get_common_name(name: x509.Name) -> str:
    """Return the common name in the subject or the issuer of a certificate. Empty: it has none."""
    attributes = name.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return str(attributes[0].value) if attributes else ""


def _is_issued_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    """Return whether an authority has signed a certificate."""
    try:
        certificate.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


def _find_issuers(certificate: x509.Certificate, authorities: list[x509.Certificate]) -> list[x509.Certificate]:
    """Return the authority that has issued a certificate, the issuer of that one, and so on."""
    candidates = [authority for authority in authorities if _is_issued_by(certificate, authority)]
    if not candidates:
        return []
    # A renewed authority keeps its key, and the file may contain both of its certificates.
    issuer = max(candidates, key=lambda authority: authority.not_valid_after_utc)
    return [issuer, *_find_issuers(issuer, [authority for authority in authorities if authority not in candidates])]


def _verify_certificate(certificate: x509.Certificate, authorities: list[x509.Certificate]) -> float:
    """Return when the first link of a certificate's chain expires, in Unix seconds. Raises NotAuthenticated."""
    issuers = _find_issuers(certificate, authorities)
    if not issuers:
        raise NotAuthenticated(detail="the certificate of the caller is from another authority")
    # If both end at the same time, name the authority: a new certificate would not help.
    link = min(*issuers, certificate, key=lambda link: link.not_valid_after_utc)
    if link.not_valid_after_utc.timestamp() < time.time():
        name = "the certificate of the caller" if link is certificate else "the certificate authority"
        raise NotAuthenticated(detail=f"{name} expired {link.not_valid_after_utc:%Y-%m-%d}")
    if time.time() < certificate.not_valid_before_utc.timestamp():
        raise NotAuthenticated(
            detail=f"the certificate of the caller is not valid before {certificate.not_valid_before_utc:%Y-%m-%d}"
        )
    return link.not_valid_after_utc.timestamp()
