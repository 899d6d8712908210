"""The kinds of upkeep, and the record of their last results. The leader writes it, and every coordinator reports it."""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

import msgspec

from quiesce_coordinator.policies.policies import BackupPolicy, RunKind


class WorkKind(StrEnum):
    """A kind of upkeep."""

    ARCHIVE = "archive"
    COPY_SNAPSHOTS = "copy of snapshots"
    COPY_CHANGES = "copy of change files"
    RETENTION = "retention"
    GARBAGE = "garbage collection"
    CHECK = "check"
    EXTEND_WINDOW = "extension of the window"
    SCRUB = "scrub"
    FOLLOW = "archive follower"
    CHECK_SOURCE = "check of the followed archive"
    REPORT_PROGRESS = "report to the primary"
    REPORT_PROMOTION = "report of the promotion"
    STANDBY_HEARTBEAT = "standby heartbeat"
    WATCH_STANDBYS = "check of the standbys"
    FENCE = "look for a promotion"
    ANNOUNCE_PROMOTION = "promotion marker"

    @property
    def label(self) -> str:
        """The kind as one word, for the subject of a condition and the label of a metric."""
        return self.replace(" ", "-")


class WorkKey(NamedTuple):
    """Identifies a piece of upkeep. The work of a policy has the name of the repository, other work has its address."""

    kind: WorkKind
    repository: str = ""
    policy: str = ""


class WorkResult(NamedTuple):
    """The number of failures since the last success, and the last error."""

    failures: int = 0
    error: str = ""
    # The reason of that error, if it is a QuiesceError.
    reason: str = ""
    # The work still runs, but its repository fails. `error` then says how.
    is_waiting: bool = False


class UpkeepResults(msgspec.Struct, frozen=True):
    """The document with the results of all work that has failed since its last success, or waits for an outage."""

    failed: tuple[tuple[WorkKey, WorkResult], ...] = ()

    def get_worst(self, *keys: WorkKey) -> WorkResult:
        """Return the result with the most failures among these keys."""
        return max((result for key, result in self.failed if key in keys), default=WorkResult())

    def get_copy_result(self, policy: BackupPolicy, repository: str) -> WorkResult:
        """Return the result of the copies to a repository, of both snapshots and change files."""
        kinds = WorkKind.COPY_SNAPSHOTS, WorkKind.COPY_CHANGES
        return self.get_worst(*(WorkKey(kind, repository, policy.spec.name) for kind in kinds))

    def has_alarm(self, policy: BackupPolicy) -> bool:
        """Return whether all attempts of a backup, a drill or a copy have failed, with no success since."""
        return any(map(policy.has_exhausted_retries, RunKind)) or any(
            self.get_copy_result(policy, name).failures > policy.spec.schedule.retries for name in policy.spec.copy_to
        )
