"""Holds a daemon's certificate chain and private key in memory, so that they stay usable after their files change.

This is a separate module because both `daemon_certificate.py` and `signed_tokens.py` need it. The first imports the
second, but only on demand, because the token libraries take 100 ms to load.
"""

from dataclasses import dataclass, field
from pathlib import Path

from quiesce.rpc.tls import read_file


@dataclass(frozen=True, slots=True)
class KeyPair:
    """The contents of `tls.crt` and `tls.key` in PEM format, and the paths that they were read from."""

    certificate_path: Path
    key_path: Path
    chain: bytes
    key: bytes = field(repr=False)

    def explain_mismatch(self) -> str:
        """Return the detail of the error for a key that does not belong to the first certificate."""
        if self.chain.count(b"BEGIN CERTIFICATE") == 1:
            return f"it does not match the key {self.key_path}"
        return (
            f"its first certificate does not match the key {self.key_path}. The daemon's certificate must come first, "
            "followed by the intermediates"
        )


def read_key_pair(certificate_path: Path, key_path: Path) -> KeyPair:
    """Read a certificate chain and its key, without checking them. Raises FileUnusable."""
    return KeyPair(certificate_path, key_path, read_file(certificate_path), read_file(key_path))
