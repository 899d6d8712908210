"""Signs and verifies the tokens that daemons use to authenticate to each other.

A token is a JSON Web Token (JWT), signed with the daemon's private key, with the certificate in its header (RFC 7515,
section 4.1.6). Coordinators and nodes therefore need no other secret, and can authenticate even without a leader.

The certificates of intermediate authorities are in the header field `intermediates`, and `x5c` has only the daemon's
certificate. This layout is also a stored format, because promotion markers contain signed statements.
"""

import base64
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jwt
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from OpenSSL import crypto

from quiesce.errors import CertificateRejected, FileUnusable, NotAuthenticated
from quiesce.limits import CLOCK_SKEW_S, DAEMON_TOKEN_BYTES, DAEMON_TOKEN_INTERMEDIATES
from quiesce.rpc.tls import read_file
from quiesce_core.server.certificate_chains import get_common_name, is_root, verify_chain
from quiesce_core.server.key_pair import KeyPair, read_key_pair

_TOKEN_TTL_S = 600
_INTERMEDIATES_FIELD = "intermediates"
_CLOSES_SECURITY_CLAIM = "closes_security"
# What the libraries raise for a token or a certificate that they cannot parse.
_PARSE_ERRORS = (
    jwt.PyJWTError,
    ValueError,
    KeyError,
    TypeError,
    crypto.Error,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)


class _VerifiedClaims(NamedTuple):
    claims: dict[str, Any]
    signer: str
    # The earliest expiry in the signer's certificate chain, in Unix seconds.
    chain_expires_s: float


def sign_token(certificate_path: Path, key_path: Path, ttl_s: int = _TOKEN_TTL_S, on_behalf_of: str = "") -> str:
    """Return a token that proves possession of a certificate's private key, valid for `ttl_s` seconds.

    `on_behalf_of` is the user that the process is acting for, if any.

    Raises:
        FileUnusable: a file cannot be read, or the certificate chain is too large for a token.
    """
    return sign_token_with_pair(read_key_pair(certificate_path, key_path), ttl_s, on_behalf_of)


def sign_token_with_pair(
    key_pair: KeyPair, ttl_s: int = _TOKEN_TTL_S, on_behalf_of: str = "", *, closes_security: bool = False
) -> str:
    """Return a token like `sign_token`, for files that have already been read. Raises FileUnusable.

    With `closes_security`, the token does not grant the `security` right.
    """
    claims: dict[str, Any] = {"exp": int(time.time()) + ttl_s}
    if on_behalf_of:
        claims["sub"] = on_behalf_of
    if closes_security:
        claims[_CLOSES_SECURITY_CLAIM] = True
    return _sign_claims(key_pair, claims)


def sign_token_with_key(certificate: x509.Certificate, private_key: Any) -> str:
    """Return a short-lived token like `sign_token`, for a certificate and key that exist only in memory."""
    return _encode_claims(certificate, [], private_key, {"exp": int(time.time()) + _TOKEN_TTL_S})


def sign_statement(key_pair: KeyPair, statement: str) -> str:
    """Sign a string. The result is safe to publish: without `exp` it is not a valid token. Raises FileUnusable."""
    return _sign_claims(key_pair, {"statement": statement})


def is_statement_signed(signature: str, authorities: bytes, statement: str) -> bool:
    """Return whether `statement` was signed by a daemon with a valid certificate from one of these authorities."""
    try:
        claims = _verify_claims(signature, authorities, required="statement").claims
    except NotAuthenticated:
        return False
    return bool(claims["statement"] == statement)


def _sign_claims(key_pair: KeyPair, claims: dict[str, Any]) -> str:
    certificate_path = key_pair.certificate_path
    try:
        certificate, *issuers = x509.load_pem_x509_certificates(key_pair.chain)
        private_key: Any = load_pem_private_key(key_pair.key, None)
    except _PARSE_ERRORS as error:
        raise FileUnusable(
            file=certificate_path, detail=f"the certificate or its key cannot be read: {error}"
        ) from None
    if private_key.public_key() != certificate.public_key():
        raise FileUnusable(file=certificate_path, detail=key_pair.explain_mismatch())
    if not _select_jwt_algorithm(private_key):
        raise FileUnusable(
            file=key_pair.key_path, detail="gRPC does not support this type of key. Use RSA, P-256 or P-384"
        )

    # A root is useless in a token, because the receiver trusts only its own `ca.crt`.
    intermediates = [issuer for issuer in dict.fromkeys(issuers) if not is_root(issuer)]
    token = _encode_claims(certificate, intermediates, private_key, claims)
    if _exceeds_limits(token, intermediates):
        # Rely on `ca.crt` only as a last resort, because the receiver's file may differ from ours.
        intermediates = _omit_trusted(intermediates, certificate_path.with_name("ca.crt"))
        token = _encode_claims(certificate, intermediates, private_key, claims)

    if _exceeds_limits(token, intermediates):
        raise FileUnusable(
            file=certificate_path,
            detail=f"a token with its {len(intermediates)} intermediates has {len(token)} bytes, but the limits are "
            f"{DAEMON_TOKEN_INTERMEDIATES} intermediates and {DAEMON_TOKEN_BYTES} bytes. Move the intermediates to the "
            "ca.crt of all daemons",
        )
    return token


def _exceeds_limits(token: str, intermediates: Sequence[x509.Certificate]) -> bool:
    return len(intermediates) > DAEMON_TOKEN_INTERMEDIATES or len(token) > DAEMON_TOKEN_BYTES


def _omit_trusted(intermediates: list[x509.Certificate], authorities_path: Path) -> list[x509.Certificate]:
    """Return the intermediates that are not in a `ca.crt`, or all of them if that file is unusable."""
    try:
        trusted = x509.load_pem_x509_certificates(read_file(authorities_path))
    except FileUnusable, ValueError:
        return intermediates
    return [intermediate for intermediate in intermediates if intermediate not in trusted]


def _encode_claims(
    certificate: x509.Certificate, intermediates: Sequence[x509.Certificate], private_key: Any, claims: dict[str, Any]
) -> str:
    headers = {"x5c": [_encode_certificate(certificate)]}
    if intermediates:
        headers[_INTERMEDIATES_FIELD] = [_encode_certificate(intermediate) for intermediate in intermediates]
    return jwt.encode(claims, jwt.Key.load(private_key, _select_jwt_algorithm(private_key)), headers=headers)


def _encode_certificate(certificate: x509.Certificate) -> str:
    return base64.b64encode(certificate.public_bytes(Encoding.DER)).decode()


def _select_jwt_algorithm(key: object) -> str:
    """Return the name of the signature algorithm for a key (RFC 7518, section 3.1), or "" if there is none."""
    if isinstance(key, ec.EllipticCurvePrivateKey | ec.EllipticCurvePublicKey):
        return {"secp256r1": "ES256", "secp384r1": "ES384"}.get(key.curve.name, "")
    return "RS256" if isinstance(key, rsa.RSAPrivateKey | rsa.RSAPublicKey) else ""


def verify_token(token: str, authorities: bytes) -> tuple[str, float]:
    """Verify a token, and return the signing daemon's name and the token's expiry in Unix seconds.

    Raises:
        CertificateRejected: the certificate is not a daemon's, or the signer's clock differs too much from ours.
        NotAuthenticated: the token is malformed, too large, or was not signed with the certificate's key.
    """
    verified = _verify_claims(token, authorities, required="exp")
    return verified.signer, min(verified.claims["exp"] + CLOCK_SKEW_S, verified.chain_expires_s)


def diagnose_key_pair(key_pair: KeyPair, authorities: bytes) -> str:
    """Return why a daemon that trusts `authorities` would reject the tokens of a key pair, or "" if it would not."""
    try:
        verify_token(sign_token_with_pair(key_pair), authorities)
    except (NotAuthenticated, FileUnusable) as error:
        return error.fields["detail"]
    return ""


def _verify_claims(token: str, authorities: bytes, *, required: str) -> _VerifiedClaims:
    """Verify a JWT's certificate and signature, and that it contains the `required` claim. Raises NotAuthenticated."""
    try:
        certificate, *intermediates = _read_chain(token)
        path = verify_chain(certificate, intermediates, authorities)
        public_key: Any = certificate.public_key()
        # The key is bound to one algorithm, so the token's header cannot choose another (RFC 8725, section 3.1).
        key = jwt.Key.load(public_key, _select_jwt_algorithm(public_key))
        claims = jwt.decode(token, key, leeway=CLOCK_SKEW_S, options={"require": [required]})
    except NotAuthenticated:
        raise
    except jwt.ExpiredSignatureError:
        raise CertificateRejected(
            detail="the daemon's token has expired. Either the clocks differ, or the daemon cannot read its key"
        ) from None
    except _PARSE_ERRORS as error:
        # The message may repeat a string from the token, including a lone surrogate, which UTF-8 cannot encode.
        reason = str(error).encode(errors="backslashreplace").decode()
        raise NotAuthenticated(detail=f"the daemon token is not valid: {reason}") from None
    chain_expires_s = min(link.not_valid_after_utc for link in path).timestamp()
    return _VerifiedClaims(claims, get_common_name(certificate.subject) or "daemon", chain_expires_s)


def _read_chain(token: str) -> list[x509.Certificate]:
    """Return the unverified certificates in a token, the signer's first. Raises one of _PARSE_ERRORS.

    Anyone can send a token, so its limits are checked before any certificate is parsed.
    """
    if len(token) > DAEMON_TOKEN_BYTES:
        raise ValueError(f"it is longer than {DAEMON_TOKEN_BYTES} bytes")
    header = jwt.get_unverified_header(token)
    (certificate,) = header["x5c"]
    intermediates = header.get(_INTERMEDIATES_FIELD, [])
    if len(intermediates) > DAEMON_TOKEN_INTERMEDIATES:
        raise ValueError(f"it contains more than {DAEMON_TOKEN_INTERMEDIATES} intermediates")
    return [x509.load_der_x509_certificate(base64.b64decode(encoded)) for encoded in (certificate, *intermediates)]


def is_security_closed(token: str) -> bool:
    """Return whether a token was signed with `closes_security`. It must already have passed `verify_token`."""
    return _CLOSES_SECURITY_CLAIM in jwt.decode(token, options={"verify_signature": False})


def read_token_user(token: str) -> str:
    """Return a token's `on_behalf_of` user. The token must already have passed `verify_token`."""
    return str(jwt.decode(token, options={"verify_signature": False}).get("sub", ""))
