"""Certificate expiry times. Kept separate from the certificate parsing code, which takes 100 ms to import."""

from __future__ import annotations

from typing import NamedTuple

from quiesce.text import DAY_MS

# Users are warned this long before a certificate or an authority expires.
EXPIRY_WARNING_MS = 30 * DAY_MS


class CertificateExpiry(NamedTuple):
    """The expiry of a certificate, and the earliest expiry among its issuers, in Unix milliseconds (0 if unknown)."""

    certificate_name: str = ""
    certificate_expires_ms: int = 0
    authority_expires_ms: int = 0

    @property
    def chain_expires_ms(self) -> int:
        """When other daemons start rejecting the certificate."""
        return self.authority_expires_ms if self.authority_ends_first else self.certificate_expires_ms

    @property
    def authority_ends_first(self) -> bool:
        """Whether the authority expires no later than the certificate, so that reissuing it would not help."""
        return 0 < self.authority_expires_ms <= self.certificate_expires_ms

    def has_expired_authority(self, now_ms: int) -> bool:
        """Return whether an authority in the chain has expired."""
        return 0 < self.authority_expires_ms < now_ms
