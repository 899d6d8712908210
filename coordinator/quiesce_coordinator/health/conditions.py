"""A condition: something about a cluster or its backups that needs an operator."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from enum import StrEnum

from quiesce.v1.conditions_pb2 import CONDITION_SEVERITY_ERROR, CONDITION_SEVERITY_WARNING, HealthCondition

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
    """The kinds of conditions. Alerts contain their values, so a value never changes.

    `make generate` writes docs/reference/conditions.md from the comments. Each must name the page with the remedy.
    """

    # No node answers, the nodes refuse the caller, or they wait for a restore. Severity: error. See
    # docs/runbooks/site-lost.md.
    CLUSTER_UNREACHABLE = "cluster-unreachable", Topic.MEMBERS
    # The cluster has no quorum, and accepts no writes. Severity: error. See docs/runbooks/majority-lost.md.
    NO_LEADER = "no-leader", Topic.MEMBERS
    # A node does not answer the coordinator within 5 s, or not the leader. Or it has lost its data, and waits for
    # `quiesce nodes replace`. Severity: error. Subject: node. See docs/runbooks/node-lost.md.
    NODE_DOWN = "node-down", Topic.MEMBERS
    # An operator has drained the node, a backup has drained it for 6 hours, or it has been catching up for a minute.
    # Severity: warning. Subject: node. See docs/guide/membership.md#maintenance.
    NODE_NOT_SERVING = "node-not-serving", Topic.MEMBERS
    # The node has other records than the majority, or the replicas differ without a majority. Severity: error.
    # Subject: node. See docs/runbooks/node-damaged.md.
    NODE_DIVERGED = "node-diverged", Topic.MEMBERS
    # The node's store is damaged, and its repair has not finished. Severity: error. Subject: node. See
    # docs/runbooks/node-damaged.md.
    NODE_DAMAGED = "node-damaged", Topic.MEMBERS
    # The node has repaired its store or its Raft log in the last 24 hours. Severity: warning. Subject: node. See
    # docs/runbooks/node-damaged.md.
    NODE_REPAIRED = "node-repaired", Topic.MEMBERS
    # The leader slows writes until this node has the store. Severity: warning; error if it does not end. Subject: node.
    # See docs/guide/membership.md#slow-state-transfers.
    STATE_TRANSFER_SLOW = "state-transfer-slow", Topic.MEMBERS
    # A clock differs from the others by more than a second. Synchronize it with NTP. Severity: warning; error above 5
    # minutes. Subject: node, or address of a coordinator. See docs/guide/production.md#clocks.
    CLOCK_SKEW = "clock-skew", Topic.CLOCKS
    # Most clocks were ahead, so changes get a time that is more than 10 s ahead. Until the clocks catch up, restore by
    # log position or with `--before`. Severity: warning. See docs/guide/production.md#clocks.
    CHANGE_TIME_AHEAD = "change-time-ahead", Topic.CLOCKS
    # Daemons have different versions, or the level is held. Severity: warning. See docs/guide/upgrades.md.
    UPGRADE_UNFINISHED = "upgrade-unfinished", Topic.VERSIONS
    # Less than twice the reserve is free. Severity: warning; error if it refuses writes. Subject: node. See
    # docs/runbooks/disk-full.md.
    DISK_LOW = "disk-low", Topic.DISKS
    # The disk is much slower than the disk of another node, or an fsync takes half a second. Severity: warning; error
    # if the disk hangs. Subject: node. See docs/guide/production.md#slow-disk.
    DISK_SLOW = "disk-slow", Topic.DISKS
    # Views or checkpoints keep dropped data on the disk, or any old tables on a full disk. Severity: warning. Subject:
    # node. See docs/runbooks/disk-full.md.
    SPACE_HELD = "space-held", Topic.DISKS
    # The node has not checked its whole store within `scrub_period`. Remove the obstacle that the status names, or
    # raise that setting. Severity: warning. Subject: node. See docs/guide/production.md#the-scrub.
    SCRUB_OVERDUE = "scrub-overdue", Topic.DISKS
    # A certificate expires within 30 days. Severity: warning; error after the end. Subject: node, or address of a
    # coordinator. See docs/guide/security.md#renew-the-certificates.
    CERTIFICATE_EXPIRES = "certificate-expires", Topic.CERTIFICATES
    # An authority in the chain of a daemon's certificate expires within 30 days. Severity: warning; error after the
    # end. See docs/guide/security.md#replace-the-certificate-authority.
    AUTHORITY_EXPIRES = "authority-expires", Topic.CERTIFICATES
    # The SAS token with which a daemon uses Azure expires within 30 days. Severity: warning; error after the end.
    # Subject: node, or address of a coordinator. See docs/guide/repositories.md#azure-blob-storage.
    SAS_TOKEN_EXPIRES = "sas-token-expires", Topic.CERTIFICATES
    # No coordinator answers, or none can become the leader. Severity: error. See docs/guide/production.md#coordinators.
    NO_COORDINATOR = "no-coordinator", Topic.COORDINATOR
    # A coordinator has been silent for 20 s, and only one is left. If you removed it on purpose, this ends after 7
    # days. Severity: warning. Subject: address. See docs/guide/production.md#coordinators.
    COORDINATOR_DOWN = "coordinator-down", Topic.COORDINATOR
    # Another cluster answers at the addresses of a coordinator, and was not restored or salvaged from its own. A
    # restart of the coordinator accepts it. Severity: error. See docs/guide/restore.md.
    WRONG_CLUSTER = "wrong-cluster", Topic.COORDINATOR
    # The state of the backups cannot be read, for example without the role `monitor`. Severity: error. See
    # docs/guide/security.md.
    STATE_UNKNOWN = "state-unknown", Topic.COORDINATOR
    # No backup is scheduled. Severity: error. See docs/guide/backups.md.
    NO_POLICY = "no-policy", Topic.BACKUPS
    # A heartbeat is configured for a policy that was deleted or never created. Or a coordinator cannot read a policy,
    # for example without its time zone. Severity: error. Subject: policy. See docs/guide/backups.md.
    POLICY_MISSING = "policy-missing", Topic.BACKUPS
    # An operator has paused the policy, or has not resumed it after a restore. Severity: warning; error after a
    # restore, except in staging. Subject: policy. See docs/guide/backups.md.
    POLICY_PAUSED = "policy-paused", Topic.BACKUPS
    # All policies select other databases. If that is intended, name it in the coordinators' setting
    # `databases_without_backup`. Severity: warning. Subject: database. See docs/guide/backups.md.
    DATABASE_WITHOUT_POLICY = "database-without-policy", Topic.BACKUPS
    # A new policy has not run yet, or continuous backup lacks a snapshot to start from. Or its last snapshot was
    # deleted or lost; this can take half an hour to show. Severity: warning. Subject: policy. See
    # docs/guide/backups.md.
    NO_SNAPSHOT = "no-snapshot", Topic.BACKUPS
    # A backup is late by almost one interval, or by almost 6 hours, whichever is shorter. The cause does not matter:
    # only a new snapshot ends it, also for a paused policy. Severity: error. Subject: policy. See
    # docs/guide/backups.md.
    SNAPSHOT_TOO_OLD = "snapshot-too-old", Topic.BACKUPS
    # The last backup failed. Severity: warning; error after the last retry. Subject: policy. See docs/guide/backups.md.
    BACKUP_FAILED = "backup-failed", Topic.BACKUPS
    # A copy failed, or is 12 hours late. Or its change files are 5 minutes late. Severity: warning; error after the
    # last retry. Subject: policy/repository. See docs/guide/repositories.md.
    COPY_BEHIND = "copy-behind", Topic.BACKUPS
    # Continuous backup fails, or is more than 30 s behind. Severity: warning; error after 2 minutes. Subject: policy.
    # See docs/guide/backups.md.
    ARCHIVE_BEHIND = "archive-behind", Topic.BACKUPS
    # Changes were lost before they were archived, or a change file is missing or damaged. Severity: error until a
    # snapshot follows the gap; then a warning. Subject: policy; for a copy, policy/repository. See
    # docs/runbooks/repository-damaged.md.
    ARCHIVE_GAP = "archive-gap", Topic.BACKUPS
    # All disks were set back, so backups have stopped. Severity: error. See docs/guide/restore.md.
    ARCHIVE_DIVERGED = "archive-diverged", Topic.BACKUPS
    # The recovery window has lost times that the policy promises. Severity: warning; error if the newest writes cannot
    # be restored. Subject: as for `archive-gap`. See docs/runbooks/repository-damaged.md.
    WINDOW_SHORT = "window-short", Topic.BACKUPS
    # The last restore drill failed. Treat this as if there were no backup. Severity: error. Subject: policy. See
    # docs/guide/backups.md.
    DRILL_FAILED = "drill-failed", Topic.BACKUPS
    # A scheduled drill is a day late. Without a schedule: none has succeeded for 35 days. Severity: warning. Subject:
    # policy. See docs/guide/backups.md.
    DRILL_OVERDUE = "drill-overdue", Topic.BACKUPS
    # The state of a standby is older than five minutes. Severity: error. Subject: on the primary, the standby's cluster
    # id. See docs/guide/standby.md.
    STANDBY_BEHIND = "standby-behind", Topic.BACKUPS
    # A standby cannot follow the archive, or could not build an index. Severity: error; warning at the first failure.
    # Subject: none, or an index; on the primary, the standby's cluster id. See docs/guide/standby.md.
    STANDBY_STOPPED = "standby-stopped", Topic.BACKUPS
    # A standby that the primary expects has not reported for a minute. Severity: error; warning in the first minute
    # after `quiesce standby expect`. Subject: its cluster id, if it has ever reported. See
    # docs/guide/standby.md#monitor.
    STANDBY_SILENT = "standby-silent", Topic.BACKUPS
    # The cluster refuses writes, because it was demoted or its standby was promoted. Severity: error. See
    # docs/guide/standby.md.
    CLUSTER_DEMOTED = "cluster-demoted", Topic.MEMBERS
    # A promotion marker has no valid signature, so the cluster ignores it. Severity: error. Subject: repository. See
    # docs/guide/standby.md.
    PROMOTION_UNTRUSTED = "promotion-untrusted", Topic.REPOSITORIES
    # The repository is lost, has not answered for 15 s, or has another id, encryption or lock time. Severity: error;
    # warning if it was never created, if only a backup is waiting for it, or if a present or former standby does not
    # use it. Subject: repository. See docs/runbooks/repository-damaged.md.
    REPOSITORY_UNUSABLE = "repository-unusable", Topic.REPOSITORIES
    # Less than 10 % of the repository's file system is free. Severity: warning. Subject: repository. See
    # docs/guide/retention.md.
    REPOSITORY_LOW = "repository-low", Topic.REPOSITORIES
    # A snapshot has disappeared. Severity: error. Subject: repository. See docs/runbooks/repository-damaged.md.
    SNAPSHOT_MISSING = "snapshot-missing", Topic.REPOSITORIES
    # A backup or a check has found an object of a snapshot damaged or missing. Severity: error. Subject: repository.
    # See docs/runbooks/repository-damaged.md.
    SNAPSHOT_DAMAGED = "snapshot-damaged", Topic.REPOSITORIES
    # A recent snapshot has reached 70 % of the largest possible size. Above that size, backups fail. Severity: warning;
    # error from 90 %. Subject: repository. See docs/limits.md#the-size-of-a-snapshot.
    SNAPSHOT_LARGE = "snapshot-large", Topic.REPOSITORIES
    # The coordinator cannot check the repository, so damage would go unnoticed. Severity: error. Subject: repository.
    # See docs/runbooks/repository-damaged.md.
    CHECK_FAILED = "check-failed", Topic.REPOSITORIES
    # Work that the coordinator does by itself, such as retention or garbage collection, has failed three times in a row
    # or waits for a repository that fails. No other condition reports it. Severity: warning. Subject:
    # work/policy/repository. See docs/guide/monitoring.md#upkeep-that-fails.
    UPKEEP_FAILED = "upkeep-failed", Topic.REPOSITORIES
    # The repository has backups of a related cluster that has run beside this one, such as a trial restore. Severity:
    # warning. Subject: repository. See docs/guide/restore.md.
    OTHER_LINEAGE = "other-lineage", Topic.REPOSITORIES
    # The recovery kit lacks a repository, a key or the certificate authority. Severity: warning. Subject: repository.
    # See docs/guide/keys.md.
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
    """One condition. `HealthCondition` in conditions.proto describes the fields."""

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
