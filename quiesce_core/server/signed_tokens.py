"""The tokens of daemons: each daemon signs its own with the key of its certificate.

A token is a JSON Web Token with the certificate in its header (RFC 7515, section 4.1.6). So coordinators and nodes need
no secret besides their certificates, and can call each other while the cluster has no leader.
"""

from __future__ import annotations

import base64
import hashlib
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import jwt
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key

from quiesce.errors import FileUnusable, NotAuthenticated, QuiesceError
from quiesce.rpc.tls import DNS_NAME

# A token is valid for this time. The clocks of daemons may differ by _LEEWAY_S.
_TOKEN_TTL_S = 600
_LEEWAY_S = 300
_ALGORITHMS = ("ES256", "ES384", "ES512", "EdDSA", "RS256")


def sign_token(certificate_path: Path, key_path: Path, ttl_s: int = _TOKEN_TTL_S) -> str:
    """Return a token that proves the possession of a certificate's key. It is valid for `ttl_s` seconds.

    Raises:
        FileUnusable: a file cannot be read.
    """
    try:
        certificate = x509.load_pem_x509_certificate(certificate_path.read_bytes())
        private_key: Any = load_pem_private_key(key_path.read_bytes(), None)
    except (OSError, ValueError) as error:
        raise FileUnusable(file=certificate_path, detail=f"it or its key cannot be read: {error}") from None
    if private_key.public_key() != certificate.public_key():
        raise FileUnusable(file=certificate_path, detail=f"it does not belong to {key_path}")
    chain = [base64.b64encode(certificate.public_bytes(Encoding.DER)).decode()]
    claims = {"exp": int(time.time()) + ttl_s}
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
    try:
        (chain,) = jwt.get_unverified_header(token)["x5c"]
        certificate = x509.load_der_x509_certificate(base64.b64decode(chain))
        _verify_certificate(certificate, x509.load_pem_x509_certificates(authorities))
        if DNS_NAME not in get_dns_names(certificate):
            # The authority of a company may issue certificates for many purposes.
            raise NotAuthenticated(detail=f"the certificate of the caller lacks the DNS name `{DNS_NAME}`")
        key: Any = certificate.public_key()
        claims = jwt.decode(token, key, algorithms=_ALGORITHMS, leeway=_LEEWAY_S, options={"require": ["exp"]})
    except QuiesceError:
        raise
    except (jwt.PyJWTError, ValueError, KeyError, TypeError) as error:
        raise NotAuthenticated(detail=f"the token of a daemon is not valid: {error}") from None
    names = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    name = str(names[0].value) if names else "daemon"
    return name, min(claims["exp"] + _LEEWAY_S, certificate.not_valid_after_utc.timestamp())


def compute_authority_fingerprints(authorities: bytes) -> list[str]:
    """Return the SHA-256 of the public key of each certificate, sorted. A renewed certificate keeps its fingerprint."""
    keys = (
        certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        for certificate in x509.load_pem_x509_certificates(authorities)
    )
    return sorted({hashlib.sha256(key).hexdigest() for key in keys})


def get_dns_names(certificate: x509.Certificate) -> tuple[str, ...]:
    """Return the DNS names for which a certificate is valid."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ()
    return tuple(names.get_values_for_type(x509.DNSName))


def _verify_certificate(certificate: x509.Certificate, authorities: Iterable[x509.Certificate]) -> None:
    now = time.time()
    if not certificate.not_valid_before_utc.timestamp() <= now <= certificate.not_valid_after_utc.timestamp():
        raise NotAuthenticated(
            detail=f"the certificate of the caller expired {certificate.not_valid_after_utc:%Y-%m-%d}"
        )
    for authority in authorities:
        try:
            certificate.verify_directly_issued_by(authority)
        except (ValueError, TypeError, InvalidSignature):
            continue
        return
    raise NotAuthenticated(detail="the certificate of the caller is from another authority")
