"""When a certificate expires. This file is apart from the code that reads certificates, whose import takes 100 ms."""

from __future__ import annotations

from typing import NamedTuple

from quiesce.text import DAY_MS

# Users are warned this long before a certificate or an authority expires.
EXPIRY_WARNING_MS = 30 * DAY_MS


class CertificateExpiry(NamedTuple):
    """When a certificate expires, and the first of the authorities in its chain. Unix milliseconds; 0: not known."""

    certificate_name: str = ""
    certificate_expires_ms: int = 0
    authority_expires_ms: int = 0

    @property
    def chain_expires_ms(self) -> int:
        """The time from which other daemons refuse the certificate."""
        return self.authority_expires_ms if self.authority_ends_first else self.certificate_expires_ms

    @property
    def authority_ends_first(self) -> bool:
        """Whether a new certificate of the same authority would last no longer."""
        return 0 < self.authority_expires_ms <= self.certificate_expires_ms

    def has_expired_authority(self, now_ms: int) -> bool:
        """Return whether an authority in the chain has expired."""
        return 0 < self.authority_expires_ms < now_ms
