"""Certificate expiry times. Kept separate from the certificate parsing code, which takes 100 ms to import."""

from typing import NamedTuple

from quiesce.text import DAY_MS

# Users are warned at most this long before a certificate, an authority or a SAS token expires.
EXPIRY_WARNING_MS = 30 * DAY_MS
# cert-manager renews a certificate when a third of its lifetime remains, so a warning means that the renewal is late.
_WARNING_SHARE_OF_LIFETIME = 1 / 4


class CertificateExpiry(NamedTuple):
    """When a certificate expires, and the first of its issuers to expire. Times are in milliseconds, 0 if unknown.

    NodeStatus and CoordinatorStatus have fields of the same names.
    """

    certificate_name: str = ""
    certificate_expires_ms: int = 0
    authority_expires_ms: int = 0
    certificate_lifetime_ms: int = 0
    authority_lifetime_ms: int = 0
    # Whether the issuer is an external authority, which `quiesce certs` did not create.
    has_external_authority: bool = False

    @property
    def chain_expires_ms(self) -> int:
        """When other daemons start rejecting the certificate."""
        return self.authority_expires_ms if self.authority_ends_first else self.certificate_expires_ms

    @property
    def authority_ends_first(self) -> bool:
        """Whether the authority expires no later than the certificate, so that reissuing it would not help."""
        return 0 < self.authority_expires_ms <= self.certificate_expires_ms

    def needs_new_authority(self, now_ms: int) -> bool:
        """Return whether an authority in the chain has expired, or expires soon for its lifetime."""
        return _expires_soon(self.authority_expires_ms, self.authority_lifetime_ms, now_ms)

    def needs_new_certificate(self, now_ms: int) -> bool:
        """Return whether the certificate has expired or expires soon for its lifetime, and renewing it would help."""
        expires_soon = _expires_soon(self.certificate_expires_ms, self.certificate_lifetime_ms, now_ms)
        return expires_soon and not self.authority_ends_first

    def has_expired_authority(self, now_ms: int) -> bool:
        """Return whether an authority in the chain has expired."""
        return 0 < self.authority_expires_ms < now_ms


def _expires_soon(expires_ms: int, lifetime_ms: int, now_ms: int) -> bool:
    warning_ms = min(EXPIRY_WARNING_MS, lifetime_ms * _WARNING_SHARE_OF_LIFETIME)
    return 0 < expires_ms < now_ms + warning_ms
