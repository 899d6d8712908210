"""A private certificate authority, and certificates for the daemons of a cluster.

Each daemon has a directory with three files, as cert-manager for Kubernetes names them: `ca.crt`, `tls.crt` and
`tls.key`. The name of the daemon is the common name.

All certificates contain the DNS name `quiesce`. Our own clients and daemons check it instead of the address, so
addresses may change. Other tools, such as grpcurl, check the host to which they connect. For them, a certificate also
lists the hosts of its daemon, and the loopback addresses.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from quiesce.errors import FileUnusable, InvalidRequest
from quiesce.rpc.tls import DNS_NAME, read_file
from quiesce_core.base.durable_files import build_write_error, fsync, write_user_file
from quiesce_core.server.daemon_certificate import AUTHORITY, CERTIFICATE, KEY
from quiesce_core.server.expiry import CertificateExpiry
from quiesce_core.server.signed_tokens import compute_expiry, get_common_name, get_dns_names, get_ip_addresses

_AUTHORITY_KEY = "ca.key"
# It exists only until `add_authority` has finished.
_NEXT_AUTHORITY_KEY = "ca.key.next"
_AUTHORITY_NAME = "Quiesce certificate authority"
_AUTHORITY_DAYS = 3_650
# The clocks of other machines may be late.
_CLOCK_SKEW = timedelta(hours=1)
_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_DNS_HOST = re.compile(r"(\*\.)?[a-z0-9_-]+(\.[a-z0-9_-]+)*")
# Each daemon can be called from its own machine, or through a tunnel such as `kubectl port-forward`.
_LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")


@dataclass(frozen=True, slots=True)
class CertificateInfo:
    """What a certificate says. `expires` is in UTC."""

    name: str
    dns_names: tuple[str, ...]
    ip_addresses: tuple[str, ...]
    issuer: str
    expires: datetime

    @property
    def hosts(self) -> tuple[str, ...]:
        """The names and addresses of the daemon, without those that every certificate has."""
        names = (*self.dns_names, *self.ip_addresses)
        return tuple(name for name in names if name not in (DNS_NAME, *_LOOPBACK_HOSTS))


def create_authority(directory: Path) -> Path:
    """Create a certificate authority in a directory: `ca.crt` and `ca.key`. Return the path of the certificate.

    If a crash has left only the key, the certificate is created for that key.

    Raises:
        FileUnusable: there is one already, or the files cannot be written.
    """
    if os.path.lexists(directory / AUTHORITY):
        raise FileUnusable(file=directory / AUTHORITY, detail="it already exists")
    key = _read_or_create_key(directory / _AUTHORITY_KEY)
    write_user_file(directory / AUTHORITY, _sign_authority(key))
    return directory / AUTHORITY


def add_authority(directory: Path) -> Path:
    """Create a second authority, which issues all certificates from now on. Return the path of both certificates.

    The new key replaces the old one last. Until then the old authority still works, and a repeated call continues.

    Raises:
        InvalidRequest: there are two already.
        FileUnusable: the first one cannot be read, or the files cannot be written.
    """
    _, current_authority, other_authorities = _read_authorities(directory)
    next_key_path = directory / _NEXT_AUTHORITY_KEY
    if other_authorities and not next_key_path.exists():
        raise InvalidRequest(detail=f"{directory / AUTHORITY} has two authorities already: finish that rotation first")
    new_pem = _sign_authority(_read_or_create_key(next_key_path))
    current_pem = current_authority.public_bytes(serialization.Encoding.PEM)
    return _activate_next_key(directory, new_pem + current_pem)


def adopt_authority(directory: Path, certificates: bytes, key: bytes) -> Path:
    """Like `add_authority`, with the authority that `export_authority` has returned at another site.

    Raises:
        InvalidRequest: that authority is damaged, or is not newer than the one in the directory.
        FileUnusable: the files cannot be read or written.
    """
    _, current_authority, other_authorities = _read_authorities(directory)
    try:
        trusted = x509.load_pem_x509_certificates(certificates)
        public_key = serialization.load_pem_private_key(key, None).public_key()
        [new_authority] = [certificate for certificate in trusted if certificate.public_key() == public_key]
    except (ValueError, TypeError):
        raise InvalidRequest(detail="the certificate authority in the kit is damaged. Write the kit again") from None
    is_unchanged = new_authority == current_authority and not other_authorities
    # An older authority may have been replaced because its key has leaked.
    if is_unchanged or new_authority.not_valid_before_utc < current_authority.not_valid_before_utc:
        raise InvalidRequest(
            detail=f"the kit has no newer certificate authority than {directory}. First run `quiesce certs rotate` at "
            "the primary's site, and write the kit again"
        )
    all_trusted = dict.fromkeys((*trusted, current_authority, *other_authorities))
    pem = b"".join(certificate.public_bytes(serialization.Encoding.PEM) for certificate in all_trusted)
    write_user_file(directory / _NEXT_AUTHORITY_KEY, key, secret=True, replace=True)
    return _activate_next_key(directory, pem)


def _activate_next_key(directory: Path, trusted_certificates: bytes) -> Path:
    """Write `ca.crt`, and only then let the next key issue certificates. Return the path of `ca.crt`."""
    write_user_file(directory / AUTHORITY, trusted_certificates, replace=True)
    try:
        (directory / _NEXT_AUTHORITY_KEY).replace(directory / _AUTHORITY_KEY)
        fsync(directory)
    except OSError as error:
        raise build_write_error(directory / _AUTHORITY_KEY, error) from error
    return directory / AUTHORITY


def remove_old_authority(directory: Path) -> Path:
    """Keep only the authority that issues certificates. Return the path of its certificate.

    Raises:
        InvalidRequest: a daemon still has a certificate of another authority, or `add_authority` was interrupted.
        FileUnusable: a file cannot be read or written.
    """
    _, certificate, _ = _read_authorities(directory)
    if (directory / _NEXT_AUTHORITY_KEY).exists():
        # The old key still issues certificates, so this would remove the new authority and keep the old one.
        raise InvalidRequest(detail=f"the rotation was interrupted. Repeat `{format_rotate_command(directory)}`")
    stale_daemons = []
    for path in sorted(directory.glob(f"*/{CERTIFICATE}")):
        try:
            x509.load_pem_x509_certificate(read_file(path)).verify_directly_issued_by(certificate)
        except (ValueError, TypeError, InvalidSignature):
            stale_daemons.append(path.parent.name)
    if stale_daemons:
        raise InvalidRequest(detail=f"the old authority has issued {', '.join(stale_daemons)}: issue them again first")
    write_user_file(directory / AUTHORITY, certificate.public_bytes(serialization.Encoding.PEM), replace=True)
    return directory / AUTHORITY


def export_authority(directory: Path) -> tuple[bytes, bytes]:
    """Return the contents of `ca.crt` and `ca.key`. Raises FileUnusable if they cannot issue certificates."""
    key, certificate, other_authorities = _read_authorities(directory)
    certificates = (trusted.public_bytes(serialization.Encoding.PEM) for trusted in (certificate, *other_authorities))
    return b"".join(certificates), _encode_private_key(key)


def import_authority(directory: Path, certificates: bytes, key: bytes) -> None:
    """Write the results of `export_authority` to a directory.

    Raises:
        FileUnusable: the directory has another authority, the contents are damaged, or they cannot be written.
    """
    if (directory / _AUTHORITY_KEY).exists() and read_file(directory / _AUTHORITY_KEY) != key:
        raise FileUnusable(file=directory, detail="it has another certificate authority")
    write_user_file(directory / _AUTHORITY_KEY, key, secret=True, replace=True)
    write_user_file(directory / AUTHORITY, certificates, replace=True)
    _read_authorities(directory)


def has_authority(directory: Path) -> bool:
    """Return whether a directory has the key of a certificate authority."""
    return (directory / _AUTHORITY_KEY).exists()


def compute_fingerprints(certificates: bytes) -> list[str]:
    """Return the sorted SHA-256 fingerprints of those authorities in a `ca.crt` that `quiesce certs` has created.

    Raises:
        ValueError: the text contains no certificate.
    """
    return sorted(
        {
            certificate.fingerprint(hashes.SHA256()).hex()
            for certificate in x509.load_pem_x509_certificates(certificates)
            if get_common_name(certificate.subject) == _AUTHORITY_NAME
        }
    )


def _read_or_create_key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Return the key that an interrupted command has stored, or else store a new one. Raises FileUnusable."""
    if not os.path.lexists(path):
        write_user_file(path, _encode_private_key(ec.generate_private_key(ec.SECP256R1())), secret=True)
    # A key with a passphrase raises TypeError.
    with contextlib.suppress(ValueError, TypeError):
        key = serialization.load_pem_private_key(read_file(path), None)
        if isinstance(key, ec.EllipticCurvePrivateKey):
            return key
    raise FileUnusable(file=path, detail="it already exists, and is not a key that Quiesce has created. Move it away")


def _sign_authority(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return the self-signed certificate of an authority with this key."""
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, _AUTHORITY_NAME)])
    usage = x509.KeyUsage(
        digital_signature=False, key_cert_sign=True, crl_sign=True, content_commitment=False, key_encipherment=False,
        data_encipherment=False, key_agreement=False, encipher_only=False, decipher_only=False,
    )  # fmt: skip
    certificate = (
        _build_unsigned_certificate(name, name, key.public_key(), datetime.now(UTC) + timedelta(days=_AUTHORITY_DAYS))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .sign(key, hashes.SHA256())
    )
    return certificate.public_bytes(serialization.Encoding.PEM)


def _read_authorities(directory: Path) -> tuple[ec.EllipticCurvePrivateKey, x509.Certificate, list[x509.Certificate]]:
    """Return the key that issues certificates, its certificate, and the other trusted ones. Raises FileUnusable."""
    if not has_authority(directory):
        raise FileUnusable(file=directory, detail="it has no certificate authority. `quiesce certs init` creates one")
    try:
        key = serialization.load_pem_private_key(read_file(directory / _AUTHORITY_KEY), None)
        trusted = x509.load_pem_x509_certificates(read_file(directory / AUTHORITY))
    except ValueError as error:
        raise FileUnusable(file=directory / AUTHORITY, detail=f"it or its key is damaged: {error}") from None
    issuing = [certificate for certificate in trusted if certificate.public_key() == key.public_key()]
    if not isinstance(key, ec.EllipticCurvePrivateKey) or not issuing:
        raise FileUnusable(file=directory / _AUTHORITY_KEY, detail="it is not the key of `quiesce certs init`")
    return key, issuing[0], [certificate for certificate in trusted if certificate not in issuing]


def issue_certificate(
    authority_directory: Path, name: str, directory: Path, *, days: int, hosts: Iterable[str] = ()
) -> CertificateInfo:
    """Create a certificate for a daemon, and write its three files to `directory`. Files from before are replaced.

    Args:
        authority_directory: the directory of the certificate authority.
        name: the name of the daemon, such as `node-1`.
        directory: where the files are written.
        days: how long the certificate is valid. It never outlasts the authority.
        hosts: the DNS names and IP addresses under which clients reach the daemon. The hosts of a certificate that is
            already in `directory` are kept, so that a renewal breaks no client.

    Raises:
        InvalidRequest: the name or a host is not valid.
        FileUnusable: the authority cannot be read or has expired, or the files cannot be written.
    """
    if _NAME.fullmatch(name) is None:
        raise InvalidRequest(detail=f"`{name}` is not a name of lower-case letters, digits and hyphens, such as node-1")
    all_hosts = (DNS_NAME, *_LOOPBACK_HOSTS, *_read_previous_hosts(directory), *hosts)
    alternative_names = dict.fromkeys(map(_parse_host, all_hosts))
    authority_key, issuer, _ = _read_authorities(authority_directory)
    now = datetime.now(UTC)
    if issuer.not_valid_after_utc <= now:
        raise FileUnusable(
            file=authority_directory / AUTHORITY,
            detail=f"the certificate authority expired {issuer.not_valid_after_utc:%Y-%m-%d}. Create a new one: "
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
    write_user_file(directory / AUTHORITY, read_file(authority_directory / AUTHORITY), replace=True)
    write_user_file(directory / KEY, _encode_private_key(key), secret=True, replace=True)
    write_user_file(directory / CERTIFICATE, certificate.public_bytes(serialization.Encoding.PEM), replace=True)
    return read_certificate_info(directory / CERTIFICATE)


def _read_previous_hosts(directory: Path) -> tuple[str, ...]:
    try:
        return read_certificate_info(directory / CERTIFICATE).hosts
    except FileUnusable:
        # There is no certificate yet, or a damaged one is being replaced.
        return ()


def _parse_host(host: str) -> x509.GeneralName:
    """Return the subject alternative name for a host. Raises InvalidRequest.

    Clients compare an IP address only with names of the type iPAddress (RFC 9525, section 6.4).
    """
    with contextlib.suppress(ValueError):
        # The zone of an IPv6 address, as in fe80::1%eth0, has a meaning only on the client.
        return x509.IPAddress(ip_address(host.strip("[]").partition("%")[0]))
    with contextlib.suppress(UnicodeError):
        dns_name = host.removesuffix(".").encode("idna").decode().lower()
        if _DNS_HOST.fullmatch(dns_name):
            return x509.DNSName(dns_name)
    raise InvalidRequest(detail=f"`{host}` is neither a DNS name nor an IP address. Give one host, without a port")


def format_rotate_command(directory: Path) -> str:
    """Return the command that replaces the authority in a directory."""
    return shlex.join(["quiesce", "certs", "rotate", "--directory", str(directory)])


def read_daemon_expiry(directory: Path) -> CertificateExpiry:
    """Return when the certificate in the directory of a daemon expires, and its authority. Raises FileUnusable."""
    try:
        return compute_expiry(read_file(directory / CERTIFICATE), read_file(directory / AUTHORITY))
    except ValueError as error:
        raise FileUnusable(file=directory, detail=f"a file in it contains no certificate: {error}") from None


def read_certificate_info(path: Path) -> CertificateInfo:
    """Return what the first certificate in a file says.

    Raises:
        FileUnusable: the file cannot be read, or contains no certificate.
    """
    try:
        certificate = x509.load_pem_x509_certificate(read_file(path))
    except ValueError as error:
        raise FileUnusable(file=path, detail=f"it contains no certificate: {error}") from None
    return CertificateInfo(
        get_common_name(certificate.subject),
        get_dns_names(certificate),
        get_ip_addresses(certificate),
        get_common_name(certificate.issuer),
        certificate.not_valid_after_utc,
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
