"""The steps of a backup, and their limits."""

from __future__ import annotations

from enum import StrEnum

import msgspec

# A shorter lease would end in every election. A longer one could keep a replica drained for days.
MIN_LEASE_MS = 3_000
MAX_LEASE_MS = 24 * 3_600_000


class BackupStep(StrEnum):
    """The steps of a backup, in order. attempt.py describes them."""

    CHECK = "check"
    CHOOSE = "choose"
    LEADERSHIP = "leadership"
    ACQUIRE = "acquire"
    DRAIN = "drain"
    PROPOSE = "propose"
    CHECKPOINT = "checkpoint"
    SNAPSHOT = "snapshot"
    FENCE = "fence"
    PUBLISH = "publish"
    SETTLE = "settle"
    RELEASE = "release"
    RETURN = "return"


class JobTimeouts(msgspec.Struct, frozen=True):
    """The timeouts of a backup in milliseconds, and its attempts. Operators set only `lease_ms` and `stall_ms`."""

    lease_ms: int = 30_000
    # Maximum time without an answer of a directory. It is short, because backups to other repositories wait. While a
    # request to a bucket is pending, its own deadlines apply instead, here and in `stall_ms` and `settle_ms`.
    check_ms: int = 15_000
    choose_ms: int = 10_000
    # In place of `choose_ms` after the first attempt, because a failed node may be restarting.
    recover_ms: int = 20_000
    leadership_ms: int = 25_000
    acquire_ms: int = 10_000
    drain_ms: int = 60_000
    propose_ms: int = 15_000
    # Maximum time without progress in the steps that take longer with more data: the replica applies its backlog, the
    # worker uploads the pages, and the coordinator checks and locks each object. The whole snapshot may take days.
    stall_ms: int = 120_000
    settle_ms: int = 30_000
    release_ms: int = 10_000
    return_ms: int = 10_000
    # Pause before the cluster or the repository is asked again.
    poll_ms: int = 1_000
    # The job fails after so many failed attempts.
    attempts: int = 3
    # A job must end even if its coordinators keep dying.
    takeovers: int = 20
