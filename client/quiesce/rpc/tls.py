"""Loads the certificate authorities (CAs) that connections trust.

The CA file is reloaded when it changes, so a CA can be rotated without a restart. If the file is temporarily invalid,
for example while it is being copied, the previous certificates remain in use.
"""

import logging
import os
import re
import ssl
from pathlib import Path

from quiesce import clocks
from quiesce.errors import FileUnusable, InvalidConfiguration

# Every daemon's certificate is valid for this DNS name. It is checked instead of the address, so addresses may change.
DNS_NAME = "quiesce"
# The minimum interval between checks for changed files, because a client requests the certificates on every call.
RELOAD_INTERVAL_S = 1.0
_PEM_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[\sA-Za-z0-9+/=]+-----END CERTIFICATE-----")
# OpenSSL trusts only those files of its directory that are named after the hash of a certificate's subject.
_HASHED_NAMES = "????????.[0-9]"


class TrustedAuthorities:
    """A CA file: the certificates of the authorities that issue the daemons' certificates.

    Raises:
        FileUnusable: the file cannot be read, or contains no certificate.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._certificates = b""
        self._next_check_s = 0.0
        self.load_certificates()

    def load_certificates(self) -> bytes:
        """Return the certificates in PEM format, rereading the file at most once per second."""
        if not self._certificates or self._next_check_s < clocks.monotonic():
            try:
                file_content = read_file(self.path)
                if not self._certificates or file_content != self._certificates:
                    # Validate the new content before using it.
                    self.add_to_context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), file_content)
                    self._certificates = file_content
            except FileUnusable as error:
                if not self._certificates:
                    raise
                warn_reload_failed(error)
            self._next_check_s = clocks.monotonic() + RELOAD_INTERVAL_S
        return self._certificates

    def add_to_context(self, context: ssl.SSLContext, file_content: bytes) -> None:
        """Add the CA certificates in `file_content` to an SSL context, or raise FileUnusable."""
        try:
            context.load_verify_locations(cadata=file_content.decode("ascii", "ignore"))
        except (ValueError, ssl.SSLError) as error:
            raise FileUnusable(file=self.path, detail=f"it contains no certificate: {error}") from None


def read_system_authorities() -> bytes:
    """Return the certificates that this machine trusts, in PEM format. SSL_CERT_FILE and SSL_CERT_DIR replace them.

    gRPC would use the list that is bundled with grpcio, which lacks the authorities that a company has installed.

    Raises:
        InvalidConfiguration: there are no certificates, or they cannot be read.
    """
    sources = list_authority_variables()
    if not sources:
        defaults = ssl.get_default_verify_paths()
        files = [Path(defaults.openssl_cafile), *sorted(Path(defaults.openssl_capath).glob(_HASHED_NAMES))]
        sources = [("OpenSSL's configuration", str(file)) for file in files if file.is_file()]
    certificates = read_authorities(sources)
    if not certificates:
        raise InvalidConfiguration(
            detail="`verify_host` without `ca` uses the system's certificate authorities, but none were found. "
            "Install them (the package is usually called ca-certificates), set SSL_CERT_FILE, or specify `ca`"
        )
    return certificates


def list_authority_variables() -> list[tuple[str, str]]:
    """Return the name of the variable and the path for each location in SSL_CERT_FILE and SSL_CERT_DIR."""
    sources = [("SSL_CERT_FILE", os.environ.get("SSL_CERT_FILE", ""))]
    sources += [("SSL_CERT_DIR", directory) for directory in os.environ.get("SSL_CERT_DIR", "").split(os.pathsep)]
    return [(variable, location) for variable, location in sources if location]


def read_authorities(sources: list[tuple[str, str]]) -> bytes:
    """Return the certificates from files and directories, concatenated as PEM.

    Args:
        sources: pairs of a setting's name, for error messages, and the path that it contains.

    Raises:
        InvalidConfiguration: a path cannot be read, or a file contains no certificate.
    """
    certificates: list[bytes] = []
    for setting, location in sources:
        path = Path(location).expanduser()
        try:
            files = sorted(filter(Path.is_file, path.iterdir())) if path.is_dir() else [path]
            file_certificates = [pem for file in files for pem in _PEM_CERTIFICATE.findall(file.read_bytes())]
        except OSError as error:
            detail = f"{setting} points to {path}, which cannot be read: {error.strerror}. Correct it, or unset it"
            raise InvalidConfiguration(detail=detail) from None
        if not file_certificates and not path.is_dir():
            detail = f"{setting} points to {path}, which contains no certificate. Use a file in PEM format"
            raise InvalidConfiguration(detail=detail)
        certificates += file_certificates
    return b"\n".join(dict.fromkeys(certificates))


def read_authority_ends(path: Path) -> list[int]:
    """Return when each authority in a file expires, in Unix seconds. The list is empty if the file cannot be read."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(path)
    except OSError:
        return []
    return [ssl.cert_time_to_seconds(str(authority["notAfter"])) for authority in context.get_ca_certs()]


def warn_reload_failed(error: Exception) -> None:
    """Log a warning that changed certificate files could not be loaded."""
    logging.getLogger(__name__).warning("could not reload certificates, still using the previous ones: %s", error)


def read_file(path: Path) -> bytes:
    """Return the content of a file, or raise FileUnusable."""
    try:
        return path.read_bytes()
    except OSError as error:
        raise FileUnusable(file=path, detail=error.strerror or error) from error
