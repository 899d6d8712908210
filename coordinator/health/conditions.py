"""A condition: something about a cluster or its backups that needs an operator."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from enum import StrEnum

from quiesce.v1.health_pb2 import CONDITION_SEVERITY_ERROR, CONDITION_SEVERITY_WARNING, HealthCondition

# An error of a server may be long, and an answer has hundreds of conditions.
_MAX_DETAIL_CHARACTERS = 1_000


class Severity(StrEnum):
    """How urgent a condition is. No condition is OK: the doctor uses this for checks that find nothing."""

    OK = "ok"
    # It will become an error, or it costs safety or speed.
    WARNING = "warning"
    # Something does not work, or backups cannot be relied on.
    ERROR = "error"


class Topic(StrEnum):
    """What a kind of condition is about. The doctor has a line for each topic."""

    MEMBERS = "members"
    CLOCKS = "clocks"
    VERSIONS = "versions"
    DISKS = "disks"
    CERTIFICATES = "certificates"
    COORDINATOR = "coordinator"
    BACKUPS = "backups"
    REPOSITORIES = "repositories"
    KIT = "kit"


class ConditionKind(StrEnum):
    """The kinds of conditions. Alerts contain their values, so a value never changes."""

    CLUSTER_UNREACHABLE = "cluster-unreachable", Topic.MEMBERS
    NO_LEADER = "no-leader", Topic.MEMBERS
    NODE_DOWN = "node-down", Topic.MEMBERS
    NODE_NOT_SERVING = "node-not-serving", Topic.MEMBERS
    NODE_DIVERGED = "node-diverged", Topic.MEMBERS
    NODE_DAMAGED = "node-damaged", Topic.MEMBERS
    STATE_TRANSFER_SLOW = "state-transfer-slow", Topic.MEMBERS
    CLOCK_SKEW = "clock-skew", Topic.CLOCKS
    CHANGE_TIME_AHEAD = "change-time-ahead", Topic.CLOCKS
    UPGRADE_UNFINISHED = "upgrade-unfinished", Topic.VERSIONS
    DISK_LOW = "disk-low", Topic.DISKS
    SPACE_HELD = "space-held", Topic.DISKS
    SCRUB_OVERDUE = "scrub-overdue", Topic.DISKS
    CERTIFICATE_EXPIRES = "certificate-expires", Topic.CERTIFICATES
    AUTHORITY_EXPIRES = "authority-expires", Topic.CERTIFICATES
    NO_COORDINATOR = "no-coordinator", Topic.COORDINATOR
    COORDINATOR_DOWN = "coordinator-down", Topic.COORDINATOR
    WRONG_CLUSTER = "wrong-cluster", Topic.COORDINATOR
    STATE_UNKNOWN = "state-unknown", Topic.COORDINATOR
    NO_POLICY = "no-policy", Topic.BACKUPS
    POLICY_MISSING = "policy-missing", Topic.BACKUPS
    POLICY_PAUSED = "policy-paused", Topic.BACKUPS
    DATABASE_WITHOUT_POLICY = "database-without-policy", Topic.BACKUPS
    NO_SNAPSHOT = "no-snapshot", Topic.BACKUPS
    SNAPSHOT_TOO_OLD = "snapshot-too-old", Topic.BACKUPS
    BACKUP_FAILED = "backup-failed", Topic.BACKUPS
    COPY_BEHIND = "copy-behind", Topic.BACKUPS
    ARCHIVE_BEHIND = "archive-behind", Topic.BACKUPS
    ARCHIVE_GAP = "archive-gap", Topic.BACKUPS
    ARCHIVE_DIVERGED = "archive-diverged", Topic.BACKUPS
    WINDOW_SHORT = "window-short", Topic.BACKUPS
    DRILL_FAILED = "drill-failed", Topic.BACKUPS
    DRILL_OVERDUE = "drill-overdue", Topic.BACKUPS
    STANDBY_BEHIND = "standby-behind", Topic.BACKUPS
    STANDBY_STOPPED = "standby-stopped", Topic.BACKUPS
    CLUSTER_DEMOTED = "cluster-demoted", Topic.MEMBERS
    PROMOTION_UNTRUSTED = "promotion-untrusted", Topic.REPOSITORIES
    REPOSITORY_UNUSABLE = "repository-unusable", Topic.REPOSITORIES
    REPOSITORY_LOW = "repository-low", Topic.REPOSITORIES
    SNAPSHOT_MISSING = "snapshot-missing", Topic.REPOSITORIES
    SNAPSHOT_DAMAGED = "snapshot-damaged", Topic.REPOSITORIES
    CHECK_FAILED = "check-failed", Topic.REPOSITORIES
    OTHER_LINEAGE = "other-lineage", Topic.REPOSITORIES
    KIT_OUTDATED = "kit-outdated", Topic.KIT

    topic: Topic

    def __new__(cls, value: str, topic: Topic) -> ConditionKind:
        """Create a kind with its topic."""
        kind = str.__new__(cls, value)
        kind._value_ = value
        kind.topic = topic
        return kind


# While one of these is present, other conditions may be absent only because their facts are unknown.
BLINDING_KINDS = frozenset(
    (
        ConditionKind.CLUSTER_UNREACHABLE,
        ConditionKind.WRONG_CLUSTER,
        ConditionKind.NO_LEADER,
        ConditionKind.STATE_UNKNOWN,
    )
)


@dataclass(frozen=True, slots=True)
class Condition:
    """One condition. `HealthCondition` in health.proto describes the fields."""

    # A ConditionKind, unless a newer coordinator has sent it.
    kind: str
    subject: str
    severity: Severity
    summary: str
    remedy: str
    command: str = ""
    detail: str = ""
    since_ms: int = 0

    @property
    def key(self) -> tuple[str, str]:
        """What stays the same while the condition lasts."""
        return self.kind, self.subject

    def to_message(self) -> HealthCondition:
        """Return the protocol message."""
        severity = CONDITION_SEVERITY_WARNING if self.severity is Severity.WARNING else CONDITION_SEVERITY_ERROR
        return HealthCondition(**asdict(self) | {"severity": severity, "detail": self.detail[:_MAX_DETAIL_CHARACTERS]})

    @classmethod
    def from_message(cls, message: HealthCondition) -> Condition:
        """Return the condition in a message. An unknown severity counts as an error."""
        severity = Severity.WARNING if message.severity == CONDITION_SEVERITY_WARNING else Severity.ERROR
        texts = message.summary, message.remedy, message.command, message.detail
        return cls(message.kind, message.subject, severity, *texts, message.since_ms)
