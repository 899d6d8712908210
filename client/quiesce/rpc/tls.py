"""Loads the certificate authorities (CAs) that connections trust.

The CA file is reloaded when it changes, so a CA can be rotated without a restart. If the file is temporarily invalid,
for example while it is being copied, the previous certificates remain in use.
"""

from __future__ import annotations

import logging
import ssl
from pathlib import Path

from quiesce import clocks
from quiesce.errors import FileUnusable

# Every daemon's certificate is valid for this DNS name. It is checked instead of the address, so addresses may change.
DNS_NAME = "quiesce"
# The minimum interval between checks for changed files, because a client requests the certificates on every call.
RELOAD_INTERVAL_S = 1.0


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
