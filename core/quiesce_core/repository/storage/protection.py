"""The protection of a repository: its identity, encryption and locks, and the rules that keep them from weakening.

The format file states the protection, but an attacker with write access to the storage can replace that file. So
`open_repository` compares it with two sources outside of the storage: the environment of this process, and what the
cluster remembers.
"""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import NamedTuple

from quiesce import reasons
from quiesce.errors import RepositoryMissing
from quiesce.text import format_protection
from quiesce.v1.node_pb2 import RepositoryProtection
from quiesce_core.base.paths import Bucket, parse_repository_address, strip_profile, supports_versions

KEY_FILE_VARIABLE = "QUIESCE_KEY_FILE"
# The addresses, separated by commas, of repositories that may be plain although a key is configured.
PLAIN_VARIABLE = "QUIESCE_PLAIN_REPOSITORIES"


class Protection(NamedTuple):
    """The id, encryption and locks of a repository. Without locks, `lock_days` is 0.

    As an expectation, a value with an id must match exactly. A value without an id is a minimum.
    """

    id: str = ""
    encrypted: bool = False
    lock_days: int = 0

    @classmethod
    def from_message(cls, message: RepositoryProtection) -> Protection:
        """Return the value of a protocol message."""
        return cls(message.id, message.encrypted, message.lock_days)

    def to_message(self) -> RepositoryProtection:
        """Return the protocol message."""
        return RepositoryProtection(id=self.id, encrypted=self.encrypted, lock_days=self.lock_days)

    def satisfies(self, expected: Protection) -> bool:
        """Return whether a repository with this protection meets an expectation."""
        if expected.id:
            return self == expected
        return self.encrypted >= expected.encrypted and self.lock_days >= expected.lock_days

    def __str__(self) -> str:
        return format_protection(self.encrypted, self.lock_days) + (f" (id {self.id})" if self.id else "")


# The expectation that every repository meets.
ANY_PROTECTION = Protection()


def needs_encryption(location: Path | Bucket) -> bool:
    """Return whether this process has a key configured, and the operator has not exempted the repository.

    The variable counts even if its file is missing or empty: a secret that was not mounted must not disable encryption.

    Raises:
        UnsupportedAddress: the list of exempted repositories contains an invalid address.
    """
    if not os.environ.get(KEY_FILE_VARIABLE):
        return False
    # The exemption names an address, because the storage can claim any id.
    exempted = filter(str.strip, os.environ.get(PLAIN_VARIABLE, "").split(","))
    exempted_addresses = {strip_profile(_strip_bucket_time(parse_repository_address(address))) for address in exempted}
    return strip_profile(_strip_bucket_time(location)) not in exempted_addresses


def _strip_bucket_time(location: Path | Bucket) -> str:
    """Return the address of a repository without `bucket-time`."""
    return str(location._replace(bucket_time="") if isinstance(location, Bucket) else location)


def check_protection(
    location: Path | Bucket, actual: Protection, expected: Protection, *, allow_plain: bool = False
) -> None:
    """Check the protection that the storage claims for a repository. `allow_plain`: a recovery kit lists it as plain.

    Raises:
        RepositoryNotEncrypted: a key is configured, and the repository is plain.
        RepositoryChanged: the repository does not meet the expectation.
    """
    if not actual.encrypted and not allow_plain and needs_encryption(location):
        raise reasons.repository_not_encrypted(repository=location, address=shlex.quote(_strip_bucket_time(location)))
    if not actual.satisfies(expected):
        raise reasons.repository_changed(
            repository=location, expected=expected, actual=actual, address=shlex.quote(str(location))
        )


def check_creatable(location: Path | Bucket, min_protection: Protection) -> None:
    """Check that a backup or a copy may create a repository by itself. Raises RepositoryMissing with the remedy."""
    if min_protection.encrypted or needs_encryption(location):
        # With the cluster's key alone, the snapshots would be lost together with the cluster.
        reason = "it must be encrypted, and that needs a recovery key. Create it with"
    elif min_protection.lock_days and not supports_versions(location):
        reason = f"it should lock snapshots for {min_protection.lock_days} days, so use an S3 bucket with object lock. "
        reason += "To give up the locks, create it with"
    else:
        return
    raise RepositoryMissing(repository=location, detail=f"{reason} `{format_init_command(location, min_protection)}`")


def build_missing_repository_error(location: Path | Bucket, min_protection: Protection) -> RepositoryMissing:
    """Return the error for an address without a repository. Its remedy has the protection that is known."""
    if supports_versions(location):
        first_step = (
            "and they were deleted from a bucket with versions, add `--bucket-time TIME` to read its earlier state"
        )
    elif isinstance(location, Bucket):
        first_step = "undelete its objects with the provider's tools"
    else:
        first_step = "mount its file system first"
    detail = (
        f"there is no repository there. If it already had snapshots, {first_step}, or correct "
        f"the address. Otherwise create it with `{format_init_command(location, min_protection)}`"
    )
    if supports_versions(location) and not min_protection.lock_days and not min_protection.id:
        detail += ". Add `--lock-days` if it had locks, or gets copies of locked snapshots"
    return RepositoryMissing(repository=location, detail=detail)


def format_repair_command(location: str) -> str:
    """Return the command that puts the format file and the keys back, if QUIESCE_KEY_FILE names the recovery kit."""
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
