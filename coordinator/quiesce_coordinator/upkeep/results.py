"""The kinds of upkeep and their latest results. The leader stores the results, and every coordinator reports them."""

from enum import StrEnum
from typing import Annotated, NamedTuple

import msgspec

from quiesce_coordinator.cluster_state.document_classes import JsonDocumentClass
from quiesce_coordinator.scheduling.policies import BackupPolicy, RunKind
from quiesce_core.base.unknown_fields.codec import JsonObject, TolerantCodec
from quiesce_core.base.unknown_fields.shapes import keyed_by


class WorkKind(StrEnum):
    """A kind of upkeep. The values are stored in the cluster."""

    ARCHIVE = "archive"
    COPY_SNAPSHOTS = "copy of snapshots"
    COPY_CHANGES = "copy of change files"
    RETENTION = "retention"
    GARBAGE = "garbage collection"
    TEMP_FILES = "removal of temporary files"
    CHECK = "check"
    EXTEND_WINDOW = "extension of the window"
    SCRUB = "scrub"
    RENEW_LOCKS = "lock renewal"
    FOLLOW = "archive follower"
    CHECK_SOURCE = "check of the followed archive"
    REPORT_PROGRESS = "report to the primary"
    REPORT_PROMOTION = "report of the promotion"
    STANDBY_HEARTBEAT = "standby heartbeat"
    WATCH_STANDBYS = "check of the standbys"
    FENCE = "look for a promotion"
    ANNOUNCE_PROMOTION = "promotion marker"

    @property
    def description(self) -> str:
        """The name that operators see. Unlike the stored value, it can be reworded."""
        return "promotion check" if self is WorkKind.FENCE else self.value

    @property
    def label(self) -> str:
        """The kind without spaces, for condition subjects and metric labels."""
        return self.description.replace(" ", "-")


class WorkKey(NamedTuple):
    """Identifies a work item. `repository` is a name for policy and standby work, and an address for other work."""

    kind: WorkKind
    repository: str = ""
    policy: str = ""


class WorkResult(NamedTuple):
    """The number of failures since the last success, and the last error."""

    failures: int = 0
    error: str = ""
    # The error's reason code, if it is a QuiesceError.
    reason: str = ""
    # Set if the work is still running but is blocked by a repository outage, which `error` describes.
    is_waiting: bool = False


class UpkeepResults(msgspec.Struct, frozen=True):
    """The document that lists all work that failed since its last success, or that is blocked by an outage."""

    failed: Annotated[tuple[tuple[WorkKey, WorkResult], ...], keyed_by("0")] = ()

    def get_worst(self, *keys: WorkKey) -> WorkResult:
        """Return the result with the most failures among these keys."""
        return max((result for key, result in self.failed if key in keys), default=WorkResult())

    def get_copy_result(self, policy: BackupPolicy, repository: str) -> WorkResult:
        """Return the worse of the results for copying snapshots and copying change files to a repository."""
        kinds = WorkKind.COPY_SNAPSHOTS, WorkKind.COPY_CHANGES
        return self.get_worst(*(WorkKey(kind, repository, policy.spec.name) for kind in kinds))

    def has_alarm(self, policy: BackupPolicy) -> bool:
        """Return whether a backup, drill or copy has exhausted its retries and has not succeeded since."""
        if any(policy.has_exhausted_retries(kind) for kind in RunKind):
            return True
        retries = policy.spec.schedule.retries
        return any(self.get_copy_result(policy, name).failures > retries for name in policy.spec.copy_to)


def _upgrade_results(stored: JsonObject) -> JsonObject:
    """Convert the form of version 0.7.0, which stores failed lock renewals in a second list."""
    upgraded = dict(stored)
    upgraded["failed"] = [*upgraded.get("failed", ()), *upgraded.pop("failed_with_new_kinds", ())]
    return upgraded


UPKEEP_RESULTS = JsonDocumentClass(
    "Upkeep", TolerantCodec(UpkeepResults, upgrade=_upgrade_results), get_key=lambda _: "results"
)
