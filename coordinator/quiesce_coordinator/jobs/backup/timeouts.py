"""The steps of a backup, with their timeouts and retry limits."""

from __future__ import annotations

from enum import StrEnum

import msgspec

# A shorter lease would expire during every leader election.
MIN_LEASE_MS = 3_000
# A longer lease could keep a replica drained for days.
MAX_LEASE_MS = 24 * 3_600_000


class BackupStep(StrEnum):
    """The steps of a backup, in the order in which `BackupAttempt.run` performs them."""

    # Check that the repository is usable.
    CHECK = "check"
    # Choose the replica.
    CHOOSE = "choose"
    # Transfer Raft leadership, if the replica to drain is the leader.
    LEADERSHIP = "leadership"
    # Acquire the lease.
    ACQUIRE = "acquire"
    # Wait until the replica is drained.
    DRAIN = "drain"
    # Append the checkpoint command to the Raft log.
    PROPOSE = "propose"
    # Wait until the replica has applied that command.
    CHECKPOINT = "checkpoint"
    # Upload the checkpoint, and compare it with the other replicas.
    SNAPSHOT = "snapshot"
    # Confirm that the job still holds the lease.
    FENCE = "fence"
    # Write the manifest.
    PUBLISH = "publish"
    # If the outcome of that write is unknown, find the manifest or withdraw the snapshot.
    SETTLE = "settle"
    # Release the lease.
    RELEASE = "release"
    # Wait until the replica is back in service.
    RETURN = "return"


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
    drain_ms: int = 60_000
    propose_ms: int = 15_000
    # Maximum time without progress in the steps that take longer with more data: the replica applies its backlog, the
    # worker uploads the pages, and the coordinator checks and locks each object. The whole snapshot may take days.
    stall_ms: int = 120_000
    settle_ms: int = 30_000
    release_ms: int = 10_000
    return_ms: int = 10_000
    # The delay between retries of a request to the cluster or the repository.
    poll_ms: int = 1_000
    # The job fails after this many failed attempts.
    attempts: int = 3
    # Limits interruptions, so that a job terminates even if its coordinators keep crashing.
    takeovers: int = 20
