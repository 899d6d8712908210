"""The steps of a backup, with their timeouts and retry limits."""

from enum import StrEnum
from typing import Self

import msgspec

# A shorter lease would expire during every leader election.
MIN_LEASE_MS = 3_000


class BackupStep(StrEnum):
    """The steps of a backup, in order. `BackupAttempt.run` performs those after QUEUE.

    This is the only list of them. Clients display a step's name and its description, which the job carries.
    """

    description: str

    def __new__(cls, name: str, description: str = "") -> Self:
        """Create a step whose value is its name."""
        step = str.__new__(cls, name)
        step._value_ = name
        step.description = description
        return step

    QUEUE = "queue", "waiting for other backups"
    CHECK = "check", "checking the repository"
    CHOOSE = "choose", "choosing a replica"
    LEADERSHIP = "leadership", "transferring leadership away from the replica"
    ACQUIRE = "acquire", "acquiring the lease on the replica"
    CHECKPOINT = "checkpoint", "determining the snapshot's log position"
    SNAPSHOT = "snapshot", "uploading the checkpoint, and comparing it with the other replicas"
    FENCE = "fence", "confirming that the job may still publish"
    PUBLISH = "publish", "writing the manifest"
    SETTLE = "settle", "finding out whether the manifest was written"
    RELEASE = "release", "releasing the lease"
    RETURN = "return", "waiting until the replica is back in service"


class JobTimeouts(msgspec.Struct, frozen=True):
    """A backup's timeouts in milliseconds, and its retry limits. Only `lease_ms` and `stall_ms` are configurable."""

    lease_ms: int = 30_000
    # How long a directory repository may take to respond. It is short, because backups to other repositories have to
    # wait. While a bucket request is pending, its own deadlines replace `check_ms`, `stall_ms` and `settle_ms`.
    check_ms: int = 15_000
    choose_ms: int = 10_000
    # Replaces `choose_ms` after the first attempt, to give a failed node time to restart.
    recover_ms: int = 20_000
    leadership_ms: int = 25_000
    acquire_ms: int = 10_000
    checkpoint_ms: int = 15_000
    # Maximum time without progress in the steps that take longer with more data: the replica applies its backlog, the
    # worker uploads the pages, and the coordinator checks and locks each object. The whole snapshot may take days.
    stall_ms: int = 120_000
    settle_ms: int = 30_000
    release_ms: int = 10_000
    return_ms: int = 10_000
    # The job fails after this many failed attempts.
    attempts: int = 3
    # Limits interruptions, so that a job terminates even if its coordinators keep crashing.
    takeovers: int = 20
