"""A repository's "protection" (its id, encryption and object lock period), and the checks that prevent a downgrade.

The format file records the protection, but an attacker with write access to the storage can replace that file.
`open_repository` therefore compares it with two sources outside the storage: this process's environment, and the
protection that the cluster has recorded.
"""

import os
import shlex
from pathlib import Path
from typing import NamedTuple

from quiesce.errors import RepositoryChanged, RepositoryMissing, RepositoryNotEncrypted
from quiesce.text import DAY_MS, format_protection
from quiesce.v1.node_pb2 import RepositoryProtection
from quiesce_core.base.paths import Bucket, parse_repository_address, strip_profile, supports_versions

KEY_FILE_VARIABLE = "QUIESCE_KEY_FILE"
# A comma-separated list of the repository addresses that may be unencrypted even though a key is configured.
PLAIN_VARIABLE = "QUIESCE_PLAIN_REPOSITORIES"
# The file whose key encrypts the users in an unencrypted repository: see keys/accounts_key.py.
ACCOUNTS_KEY_VARIABLE = "QUIESCE_ACCOUNTS_KEY_FILE"
# The copy of that file in the cluster directory. Only `quiesce up` sets this, for its daemons.
ACCOUNTS_KEY_COPY_VARIABLE = "QUIESCE_ACCOUNTS_KEY_COPY"


class Protection(NamedTuple):
    """The id, encryption and locks of a repository. Without locks, `lock_days` is 0.

    When used as an expectation, a value with an id must match exactly, and a value without an id is a minimum.
    """

    id: str = ""
    encrypted: bool = False
    lock_days: int = 0

    @classmethod
    def from_message(cls, message: RepositoryProtection) -> Protection:
        """Convert from a protocol message."""
        return cls(message.id, message.encrypted, message.lock_days)

    def to_message(self) -> RepositoryProtection:
        """Convert to a protocol message."""
        return RepositoryProtection(id=self.id, encrypted=self.encrypted, lock_days=self.lock_days)

    def satisfies(self, expected: Protection) -> bool:
        """Return whether a repository with this protection meets an expectation."""
        if expected.id:
            return self == expected
        return self.encrypted >= expected.encrypted and self.lock_days >= expected.lock_days

    def __str__(self) -> str:
        description = format_protection(self.encrypted, self.lock_days)
        return f"{description} (id {self.id})" if self.id else description


# The expectation that every repository meets.
ANY_PROTECTION = Protection()


def compute_lock_period_ms(days: int) -> int:
    """Return the length of a lock period of `days` in milliseconds."""
    return days * DAY_MS


def compute_min_lock_ms(days: int) -> int:
    """Return for how many milliseconds the lock of a kept object must still last. With less, its renewal is overdue."""
    return compute_lock_period_ms(days) // 2


def needs_encryption(location: Path | Bucket) -> bool:
    """Return whether this process has a key configured, and the operator has not exempted the repository.

    This holds even if the key file is missing or empty, because an unmounted secret must not disable encryption.

    Raises:
        UnsupportedAddress: the list of exempted repositories contains an invalid address.
    """
    if not os.environ.get(KEY_FILE_VARIABLE):
        return False
    # Exemptions are by address and not by id, because the storage can claim any id.
    exempted = filter(str.strip, os.environ.get(PLAIN_VARIABLE, "").split(","))
    exempted_addresses = {strip_profile(_strip_bucket_time(parse_repository_address(address))) for address in exempted}
    return strip_profile(_strip_bucket_time(location)) not in exempted_addresses


def _strip_bucket_time(location: Path | Bucket) -> str:
    """Return the address of a repository without `bucket-time`."""
    return str(location._replace(bucket_time="") if isinstance(location, Bucket) else location)


def check_protection(
    location: Path | Bucket, actual: Protection, expected: Protection, *, allow_plain: bool = False
) -> None:
    """Check the protection that a repository claims. Set `allow_plain` if a recovery kit lists it as unencrypted.

    Raises:
        RepositoryNotEncrypted: a key is configured, but the repository is not encrypted.
        RepositoryChanged: the repository does not meet the expectation.
    """
    if not actual.encrypted and not allow_plain and needs_encryption(location):
        raise RepositoryNotEncrypted(repository=location, address=shlex.quote(_strip_bucket_time(location)))
    if not actual.satisfies(expected):
        raise RepositoryChanged(
            repository=location, expected=expected, actual=actual, address=shlex.quote(str(location))
        )


def check_creatable(location: Path | Bucket, min_protection: Protection) -> None:
    """Check that a backup or a copy may create a repository implicitly. Otherwise raise RepositoryMissing."""
    if min_protection.encrypted or needs_encryption(location):
        # With the cluster's key alone, the snapshots would be lost together with the cluster.
        reason = "it must be encrypted, which requires a recovery key. Create it with"
    elif min_protection.lock_days and not supports_versions(location):
        reason = f"it should lock snapshots for {min_protection.lock_days} days, so use an S3 bucket with object lock. "
        reason += "To create it without locks, run"
    else:
        return
    raise RepositoryMissing(repository=location, detail=f"{reason} `{format_init_command(location, min_protection)}`")


def build_missing_repository_error(location: Path | Bucket, min_protection: Protection) -> RepositoryMissing:
    """Return the error for an address without a repository, with hints on how to get it back or create it."""
    if supports_versions(location):
        recovery_hint = (
            "If its snapshots were deleted from a versioned bucket, add `--bucket-time TIME` to read its earlier state"
        )
    elif isinstance(location, Bucket):
        recovery_hint = "If it previously contained snapshots, undelete its objects with the provider's tools"
    else:
        recovery_hint = "If it previously contained snapshots, mount its file system first"
    detail = (
        f"there is no repository at this address. Check the address. {recovery_hint}. "
        f"Otherwise create it with `{format_init_command(location, min_protection)}`"
    )
    if supports_versions(location) and not min_protection.lock_days and not min_protection.id:
        detail += ". Add `--lock-days` if it used object lock, or if it receives copies of locked snapshots"
    return RepositoryMissing(repository=location, detail=detail)


def format_repair_command(location: str) -> str:
    """Return the command that recreates the format file and key slots from the recovery kit in QUIESCE_KEY_FILE."""
    return shlex.join(("quiesce", "repository", "repair", location))


def format_init_command(location: Path | Bucket, min_protection: Protection) -> str:
    """Return the command that creates a repository with this encryption and, in an S3 bucket, with these locks."""
    arguments = ["quiesce", "repository", "init", _strip_bucket_time(location)]
    if min_protection.encrypted or needs_encryption(location):
        key_file = os.environ.get(KEY_FILE_VARIABLE) or "cluster.key"
        arguments += ["--key-file", key_file, "--recovery-key-file", "recovery.key"]
    if min_protection.lock_days and supports_versions(location):
        arguments += ["--lock-days", str(min_protection.lock_days)]
    return shlex.join(arguments)
