"""Manages a private certificate authority (CA), and issues certificates for a cluster's daemons.

Each daemon has a directory with three files, named as in Kubernetes' cert-manager: `ca.crt`, `tls.crt` and `tls.key`.
The certificate's common name is the daemon's name.

Every certificate contains the DNS name `quiesce`. Our own clients and daemons verify that name instead of the address,
so addresses can change. Other tools, such as grpcurl, verify the host that they connect to, so certificates also list
the daemon's hosts and the loopback addresses.
"""

import contextlib
import os
import re
import shlex
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from quiesce.errors import FileUnusable, InvalidRequest
from quiesce.rpc.tls import DNS_NAME, read_file
from quiesce_core.base.durable_files import build_write_error, fsync, write_user_file
from quiesce_core.server.certificate_chains import (
    OWN_AUTHORITY_NAME,
    compute_expiry,
    get_common_name,
    get_dns_names,
    get_ip_addresses,
    is_root,
)
from quiesce_core.server.daemon_certificate import AUTHORITY, CERTIFICATE, KEY
from quiesce_core.server.expiry import CertificateExpiry
from quiesce_core.server.signed_tokens import sign_token_with_key

_AUTHORITY_KEY = "ca.key"
# The new CA key during a rotation. The file exists only until `add_authority` finishes.
_NEXT_AUTHORITY_KEY = "ca.key.next"
# Exists if the CA is a standby's copy of its primary's CA.
_STANDBY_MARKER = "ca.standby"
_AUTHORITY_DAYS = 3_650
# Certificates are backdated by this much, because other machines' clocks may be behind.
_CLOCK_SKEW = timedelta(hours=1)
_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_DNS_HOST = re.compile(r"(\*\.)?[a-z0-9_-]+(\.[a-z0-9_-]+)*")
# Each daemon can be called from its own machine, or through a tunnel such as `kubectl port-forward`.
_LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")


@dataclass(frozen=True, slots=True)
class CertificateInfo:
    """A summary of a certificate. `expires` is in UTC."""

    name: str
    dns_names: tuple[str, ...]
    ip_addresses: tuple[str, ...]
    issuer: str
    expires: datetime

    @property
    def hosts(self) -> tuple[str, ...]:
        """The daemon's own names and addresses, excluding the defaults that every certificate contains."""
        names = (*self.dns_names, *self.ip_addresses)
        return tuple(name for name in names if name not in (DNS_NAME, *_LOOPBACK_HOSTS))


class _Authorities(NamedTuple):
    """The contents of a CA directory."""

    # The key and certificate of the CA that issues new certificates.
    key: ec.EllipticCurvePrivateKey
    current: x509.Certificate
    # CAs that are trusted but do not issue certificates, such as the old one during a rotation.
    others: list[x509.Certificate]


def create_authority(directory: Path) -> Path:
    """Create a certificate authority in a directory: `ca.crt` and `ca.key`. Return the path of the certificate.

    If an interrupted attempt left only the key, that key is reused.

    Raises:
        FileUnusable: the directory already contains a CA, or the files cannot be written.
    """
    if os.path.lexists(directory / AUTHORITY):
        raise FileUnusable(file=directory / AUTHORITY, detail="it already exists")
    key = _read_or_create_key(directory / _AUTHORITY_KEY)
    write_user_file(directory / AUTHORITY, _sign_authority(key))
    return directory / AUTHORITY


def add_authority(directory: Path) -> Path:
    """Start a CA rotation: add a new CA that issues all future certificates. Return the path of `ca.crt`.

    Both CAs are trusted afterwards. The key is replaced last, so after an interruption the old CA still works, and
    calling this again resumes the rotation.

    Raises:
        InvalidRequest: a rotation is already in progress.
        FileUnusable: the existing CA cannot be read, or the files cannot be written.
    """
    _, current_authority, other_authorities = _read_authorities(directory)
    next_key_path = directory / _NEXT_AUTHORITY_KEY
    if other_authorities and not next_key_path.exists():
        raise InvalidRequest(
            detail=f"{directory / AUTHORITY} already contains two authorities. Finish the current rotation first"
        )
    new_pem = _sign_authority(_read_or_create_key(next_key_path))
    current_pem = current_authority.public_bytes(serialization.Encoding.PEM)
    return _activate_next_key(directory, new_pem + current_pem)


def adopt_authority(directory: Path, certificates: bytes, key: bytes) -> Path:
    """Start a CA rotation using the CA from another site's recovery kit. Return the path of `ca.crt`.

    `certificates` and `key` are the PEM output of `export_authority`. The adopted CA issues all future certificates,
    and the CAs that are already in `directory` remain trusted.

    Raises:
        InvalidRequest: the kit's CA is damaged, or is not newer than the current CA.
        FileUnusable: the files cannot be read or written.
    """
    _, current_authority, other_authorities = _read_authorities(directory)
    try:
        trusted = x509.load_pem_x509_certificates(certificates)
        public_key = serialization.load_pem_private_key(key, None).public_key()
        [new_authority] = [certificate for certificate in trusted if certificate.public_key() == public_key]
    except ValueError, TypeError:
        raise InvalidRequest(
            detail="the certificate authority in the recovery kit is damaged. Create a new recovery kit"
        ) from None

    # Adopting the current CA again is allowed while others are still trusted, that is, during an unfinished rotation.
    is_unchanged = new_authority == current_authority and not other_authorities
    # Never go back to an older CA, which may have been replaced because its key leaked.
    if is_unchanged or new_authority.not_valid_before_utc < current_authority.not_valid_before_utc:
        raise InvalidRequest(
            detail=f"the certificate authority in the recovery kit is not newer than the one in {directory}. Run "
            "`quiesce certs rotate` at the primary site first, then create a new recovery kit"
        )

    all_trusted = dict.fromkeys((*trusted, current_authority, *other_authorities))
    write_user_file(directory / _NEXT_AUTHORITY_KEY, key, secret=True, replace=True)
    return _activate_next_key(directory, _encode_certificates(all_trusted))


def _activate_next_key(directory: Path, trusted_certificates: bytes) -> Path:
    """Write `ca.crt`, and only then switch to the new signing key. Return the path of `ca.crt`."""
    write_user_file(directory / AUTHORITY, trusted_certificates, replace=True)
    try:
        (directory / _NEXT_AUTHORITY_KEY).replace(directory / _AUTHORITY_KEY)
        fsync(directory)
    except OSError as error:
        raise build_write_error(directory / _AUTHORITY_KEY, error) from error
    return directory / AUTHORITY


def remove_old_authority(directory: Path) -> Path:
    """Finish a CA rotation by removing all but the current CA from `ca.crt`. Return the path of `ca.crt`.

    Raises:
        InvalidRequest: a daemon's certificate in `directory` is still from an old CA, or the rotation was interrupted.
        FileUnusable: a file cannot be read or written.
    """
    certificate = _read_authorities(directory).current
    if (directory / _NEXT_AUTHORITY_KEY).exists():
        # The old key still issues certificates, so this would remove the new authority and keep the old one.
        raise InvalidRequest(detail=f"the rotation was interrupted. Run `{format_rotate_command(directory)}` again")

    stale_daemons = []
    for path in sorted(directory.glob(f"*/{CERTIFICATE}")):
        try:
            x509.load_pem_x509_certificate(read_file(path)).verify_directly_issued_by(certificate)
        except ValueError, TypeError, InvalidSignature:
            stale_daemons.append(path.parent.name)
    if stale_daemons:
        names = ", ".join(stale_daemons)
        raise InvalidRequest(detail=f"the old authority issued the certificates for {names}. Reissue them first")

    write_user_file(directory / AUTHORITY, certificate.public_bytes(serialization.Encoding.PEM), replace=True)
    return directory / AUTHORITY


def export_authority(directory: Path) -> tuple[bytes, bytes]:
    """Return the contents of `ca.crt` and `ca.key`. The key is empty for an external CA whose key we cannot use.

    Raises:
        FileUnusable: `ca.crt` is unusable, or contains a CA from `quiesce certs` whose key is missing or damaged.
    """
    try:
        key, current, others = _read_authorities(directory)
    except FileUnusable:
        trusted = _load_certificates(directory / AUTHORITY)
        if any(map(_is_own_authority, trusted)):
            # A recovery kit without this key would look complete, but could not issue certificates.
            raise
        return _encode_certificates(trusted), b""
    return _encode_certificates([current, *others]), _encode_private_key(key)


def trust_authorities(directory: Path, certificates: bytes) -> None:
    """Add external CAs, in PEM format, to the `ca.crt` in a directory. Raises FileUnusable."""
    path = directory / AUTHORITY
    write_user_file(path, read_file(path) + certificates, replace=True)
    _read_authorities(directory)


def import_authority(directory: Path, certificates: bytes, key: bytes) -> None:
    """Write the results of `export_authority` to a directory.

    Raises:
        FileUnusable: the directory contains a different CA, the data is damaged, or the files cannot be written.
    """
    if (directory / _AUTHORITY_KEY).exists() and read_file(directory / _AUTHORITY_KEY) != key:
        raise FileUnusable(file=directory, detail="it already contains another certificate authority")
    write_user_file(directory / _AUTHORITY_KEY, key, secret=True, replace=True)
    write_user_file(directory / AUTHORITY, certificates, replace=True)
    _read_authorities(directory)


def is_authority_expired(certificates: bytes) -> bool:
    """Return whether the issuing CA, which `export_authority` lists first, has expired."""
    try:
        return x509.load_pem_x509_certificate(certificates).not_valid_after_utc <= datetime.now(UTC)
    except ValueError:
        # `import_authority` reports the damage.
        return False


def mark_standby_authority(directory: Path) -> None:
    """Record that the CA in a directory is a standby's copy of its primary's CA. Raises FileUnusable."""
    text = b"This certificate authority belongs to a primary cluster. See `quiesce certs rotate --help`.\n"
    write_user_file(directory / _STANDBY_MARKER, text, replace=True)


def is_standby_authority(directory: Path) -> bool:
    """Return whether the CA in a directory was set up for a standby, which may have been promoted since."""
    return (directory / _STANDBY_MARKER).exists()


def has_authority(directory: Path) -> bool:
    """Return whether a directory contains a CA key."""
    return (directory / _AUTHORITY_KEY).exists()


class AuthorityFingerprints(NamedTuple):
    """The sorted SHA-256 fingerprints of the CAs in a `ca.crt`."""

    # The CAs that `quiesce certs` created.
    own: list[str]
    # All other roots. Intermediates are left out, because they are replaced without any change for clients.
    external: list[str]


def compute_fingerprints(certificates: bytes) -> AuthorityFingerprints:
    """Return the fingerprints of the CAs in a `ca.crt`, which are empty if the data contains no certificate."""
    try:
        trusted = x509.load_pem_x509_certificates(certificates)
    except ValueError:
        trusted = []
    own = {certificate for certificate in trusted if _is_own_authority(certificate)}
    external = {certificate for certificate in trusted if is_root(certificate)} - own
    return AuthorityFingerprints(_list_fingerprints(own), _list_fingerprints(external))


def _list_fingerprints(certificates: Iterable[x509.Certificate]) -> list[str]:
    return sorted(certificate.fingerprint(hashes.SHA256()).hex() for certificate in certificates)


def _is_own_authority(certificate: x509.Certificate) -> bool:
    return get_common_name(certificate.subject) == OWN_AUTHORITY_NAME


def _load_certificates(path: Path) -> list[x509.Certificate]:
    """Return all certificates in a file. Raises FileUnusable if there are none."""
    try:
        return x509.load_pem_x509_certificates(read_file(path))
    except ValueError as error:
        raise FileUnusable(file=path, detail=f"it contains no certificate: {error}") from None


def _encode_certificates(certificates: Iterable[x509.Certificate]) -> bytes:
    return b"".join(certificate.public_bytes(serialization.Encoding.PEM) for certificate in certificates)


def _read_or_create_key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Return the key left by an interrupted command, or generate and save a new one. Raises FileUnusable."""
    if not os.path.lexists(path):
        write_user_file(path, _encode_private_key(ec.generate_private_key(ec.SECP256R1())), secret=True)
    # A key with a passphrase raises TypeError.
    with contextlib.suppress(ValueError, TypeError):
        key = serialization.load_pem_private_key(read_file(path), None)
        if isinstance(key, ec.EllipticCurvePrivateKey):
            return key
    raise FileUnusable(file=path, detail="it already exists and is not a key created by Quiesce. Move it elsewhere")


def _sign_authority(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return a self-signed CA certificate for this key, in PEM format."""
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, OWN_AUTHORITY_NAME)])
    usage = x509.KeyUsage(
        digital_signature=False,
        key_cert_sign=True,
        crl_sign=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    certificate = (
        _build_unsigned_certificate(name, name, key.public_key(), datetime.now(UTC) + timedelta(days=_AUTHORITY_DAYS))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .sign(key, hashes.SHA256())
    )
    return certificate.public_bytes(serialization.Encoding.PEM)


def _read_authorities(directory: Path) -> _Authorities:
    """Load and validate `ca.key` and `ca.crt`. Raises FileUnusable."""
    if not has_authority(directory):
        detail = "it contains no certificate authority. Run `quiesce certs init` to create one"
        if (directory / AUTHORITY).exists():
            detail = f"it contains {AUTHORITY}, but not the authority's key {_AUTHORITY_KEY}"
        raise FileUnusable(file=directory, detail=detail)
    try:
        key = serialization.load_pem_private_key(read_file(directory / _AUTHORITY_KEY), None)
        trusted = x509.load_pem_x509_certificates(read_file(directory / AUTHORITY))
    except (ValueError, TypeError) as error:
        raise FileUnusable(
            file=directory / AUTHORITY, detail=f"the certificate or its key is damaged: {error}"
        ) from None
    issuing = [certificate for certificate in trusted if certificate.public_key() == key.public_key()]
    if not isinstance(key, ec.EllipticCurvePrivateKey) or not issuing:
        detail = f"it does not match {AUTHORITY}, or was not created by `quiesce certs init`"
        raise FileUnusable(file=directory / _AUTHORITY_KEY, detail=detail)
    others = [certificate for certificate in trusted if certificate not in issuing]
    return _Authorities(key, current=issuing[0], others=others)


def issue_certificate(
    authority_directory: Path, name: str, directory: Path, *, days: int, hosts: Iterable[str] = ()
) -> CertificateInfo:
    """Issue a daemon certificate with a new key, and write `ca.crt`, `tls.key` and `tls.crt`.

    Args:
        authority_directory: contains the CA's certificate and key.
        name: the daemon's name, such as `node-1`.
        directory: the output directory. Existing files are replaced.
        days: the validity period, capped at the CA's expiry.
        hosts: the DNS names and IP addresses that clients use to reach the daemon. Hosts from an existing certificate
            in `directory` are kept, so that a renewal does not break any client.

    Raises:
        InvalidRequest: the name or a host is not valid.
        FileUnusable: the authority cannot be read or has expired, or the files cannot be written.
    """
    if _NAME.fullmatch(name) is None:
        raise InvalidRequest(
            detail=f"`{name}` is not a valid name. Use only lower-case letters, digits and hyphens, as in node-1"
        )
    all_hosts = (DNS_NAME, *_LOOPBACK_HOSTS, *_read_previous_hosts(directory), *hosts)
    certificate, key = _create_certificate(authority_directory, name, days, all_hosts)

    write_user_file(directory / AUTHORITY, read_file(authority_directory / AUTHORITY), replace=True)
    write_user_file(directory / KEY, _encode_private_key(key), secret=True, replace=True)
    write_user_file(directory / CERTIFICATE, certificate.public_bytes(serialization.Encoding.PEM), replace=True)
    return read_certificate_info(directory / CERTIFICATE)


def sign_token_with_authority(authority_directory: Path, name: str) -> str:
    """Return a token with a daemon's rights that lasts a few minutes, for a caller who holds the CA's key.

    The certificate that signs the token is never stored, so no credential is left behind.

    Raises:
        FileUnusable: the authority cannot be read or has expired.
    """
    certificate, key = _create_certificate(authority_directory, name, days=1, hosts=[DNS_NAME])
    return sign_token_with_key(certificate, key)


def _create_certificate(
    authority_directory: Path, name: str, days: int, hosts: Iterable[str]
) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    """Generate a key, and a certificate for it. See `issue_certificate` for the arguments and errors."""
    alternative_names = dict.fromkeys(map(_parse_host, hosts))

    authority_key, issuer, _ = _read_authorities(authority_directory)
    now = datetime.now(UTC)
    if issuer.not_valid_after_utc <= now:
        raise FileUnusable(
            file=authority_directory / AUTHORITY,
            detail=f"the certificate authority expired on {issuer.not_valid_after_utc:%Y-%m-%d}. Create a new one with "
            f"`{format_rotate_command(authority_directory)}`",
        )
    expires = now + min(timedelta(days=days), issuer.not_valid_after_utc - now)

    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    key_usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    certificate = (
        _build_unsigned_certificate(subject, issuer.subject, key.public_key(), expires)
        .add_extension(x509.SubjectAlternativeName(alternative_names), critical=False)
        .add_extension(x509.ExtendedKeyUsage(key_usages), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(authority_key.public_key()), critical=False)
        .sign(authority_key, hashes.SHA256())
    )
    return certificate, key


def _read_previous_hosts(directory: Path) -> tuple[str, ...]:
    try:
        return read_certificate_info(directory / CERTIFICATE).hosts
    except FileUnusable:
        # There is no certificate yet, or a damaged one is being replaced.
        return ()


def _parse_host(host: str) -> x509.GeneralName:
    """Return the subject alternative name for a host. Raises InvalidRequest.

    Clients match an IP address only against entries of type iPAddress (RFC 9525, section 6.4).
    """
    with contextlib.suppress(ValueError):
        # An IPv6 zone, as in fe80::1%eth0, is only meaningful on the client.
        return x509.IPAddress(ip_address(host.strip("[]").partition("%")[0]))
    with contextlib.suppress(UnicodeError):
        dns_name = host.removesuffix(".").encode("idna").decode().lower()
        if _DNS_HOST.fullmatch(dns_name):
            return x509.DNSName(dns_name)
    raise InvalidRequest(detail=f"`{host}` is neither a DNS name nor an IP address. Specify one host, without a port")


def format_rotate_command(directory: Path) -> str:
    """Return the shell command that rotates the CA in a directory."""
    return shlex.join(["quiesce", "certs", "rotate", "--directory", str(directory)])


def read_daemon_expiry(directory: Path) -> CertificateExpiry:
    """Return the expiry times of the certificate and the CA in a daemon's directory. Raises FileUnusable."""
    try:
        return compute_expiry(read_file(directory / CERTIFICATE), read_file(directory / AUTHORITY))
    except ValueError as error:
        detail = f"its {CERTIFICATE} or {AUTHORITY} file contains no certificate: {error}"
        raise FileUnusable(file=directory, detail=detail) from None


def read_certificate_info(path: Path) -> CertificateInfo:
    """Return a summary of the first certificate in a file.

    Raises:
        FileUnusable: the file cannot be read, or contains no certificate.
    """
    certificate = _load_certificates(path)[0]
    return CertificateInfo(
        name=get_common_name(certificate.subject),
        dns_names=get_dns_names(certificate),
        ip_addresses=get_ip_addresses(certificate),
        issuer=get_common_name(certificate.issuer),
        expires=certificate.not_valid_after_utc,
    )


def _build_unsigned_certificate(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, expires: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.now(UTC) - _CLOCK_SKEW)
        .not_valid_after(expires)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _encode_private_key(key: ec.EllipticCurvePrivateKey) -> bytes:
    key_format = serialization.PrivateFormat.PKCS8
    return key.private_bytes(serialization.Encoding.PEM, key_format, serialization.NoEncryption())
