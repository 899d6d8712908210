"""Defines conditions: problems with a cluster or its backups that need an operator's attention."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

from quiesce.v1.conditions_pb2 import CONDITION_SEVERITY_ERROR, CONDITION_SEVERITY_WARNING, HealthCondition

if TYPE_CHECKING:
    from quiesce_coordinator.incidents import Incident

# Details are truncated, because server errors can be long and a report can contain hundreds of conditions.
_MAX_DETAIL_CHARACTERS = 1_000


class Severity(StrEnum):
    """How urgent a condition is. Conditions never have the severity OK, which the doctor uses for passed checks."""

    OK = "ok"
    # The problem will become an error, or it reduces safety or performance.
    WARNING = "warning"
    # Something does not work, or backups cannot be relied on.
    ERROR = "error"


class Topic(StrEnum):
    """A group of related condition kinds. The doctor prints one line per topic."""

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
    """The kinds of conditions. Never change a value, because the values appear in alerts.

    `make generate` builds docs/reference/conditions.md from the comments. Each must link to the page with the remedy.
    """

    # The nodes are unreachable, reject the caller's credentials, or are waiting for a restore. Severity: error. See
    # docs/runbooks/site-lost.md.
    CLUSTER_UNREACHABLE = "cluster-unreachable", Topic.MEMBERS
    # The cluster has lost its quorum and cannot accept writes, or a node delays its vote after a power failure.
    # Severity: error. See docs/runbooks/majority-lost.md.
    NO_LEADER = "no-leader", Topic.MEMBERS
    # A node did not respond to the coordinator within 5 s, or is not responding to the leader. This is also reported
    # for a node that lost its data and is waiting for `quiesce nodes replace`, or that stopped because it has writes
    # that the cluster has lost. Severity: error. Subject: node. See docs/runbooks/node-lost.md.
    NODE_DOWN = "node-down", Topic.MEMBERS
    # The node cannot answer reads in time, or takes 10 s or more to store the leader's entries. If it applies entries
    # more slowly than clients write them, the condition gives both rates. Severity: error; warning for a learner,
    # unless it is falling further behind. Subject: node. See docs/guide/membership.md#a-node-that-lags.
    NODE_LAGGING = "node-lagging", Topic.MEMBERS
    # The failure of one more voter would stop all writes, because other voters are down, lagging, damaged or being
    # replaced, or because there are only two. This is not reported for a cluster with a single voter. Severity:
    # warning; error if fewer voters work than a quorum needs. See docs/guide/membership.md#fault-tolerance.
    NO_FAULT_TOLERANCE = "no-fault-tolerance", Topic.MEMBERS
    # The node is not serving clients: an operator drained it, a backup has kept it drained for 6 hours, or it has been
    # catching up for over a minute. Severity: warning. Subject: node. See docs/guide/membership.md#maintenance.
    NODE_NOT_SERVING = "node-not-serving", Topic.MEMBERS
    # The node's data differs from the majority of replicas, or the replicas disagree and there is no majority.
    # Severity: error. Subject: node. See docs/runbooks/node-damaged.md.
    NODE_DIVERGED = "node-diverged", Topic.MEMBERS
    # The node's store is damaged and has not been repaired yet, or its data directory was deleted while it was running.
    # Severity: error. Subject: node. See docs/runbooks/node-damaged.md.
    NODE_DAMAGED = "node-damaged", Topic.MEMBERS
    # The node repaired its store or its Raft log within the last 24 hours. Severity: warning. Subject: node. See
    # docs/runbooks/node-damaged.md.
    NODE_REPAIRED = "node-repaired", Topic.MEMBERS
    # The node is receiving a copy of another node's store. Severity: warning; error if the node lacks the disk space,
    # or if the transfer keeps failing or restarting. Subject: node. See docs/guide/membership.md#state-transfers.
    STATE_TRANSFER = "state-transfer", Topic.MEMBERS
    # A clock differs from the others by more than a second. Synchronize it with NTP. Severity: warning; error above 5
    # minutes. Subject: node or coordinator address. See docs/guide/production.md#clocks.
    CLOCK_SKEW = "clock-skew", Topic.CLOCKS
    # New changes get timestamps more than 10 s in the future, because most node clocks were previously ahead. Until
    # the clocks catch up, restore by log position or with `--before`. Severity: warning. See
    # docs/guide/production.md#clocks.
    CHANGE_TIME_AHEAD = "change-time-ahead", Topic.CLOCKS
    # The daemons are running different versions, or an operator is holding back the cluster level. Severity: warning.
    # See docs/guide/upgrades.md.
    UPGRADE_UNFINISHED = "upgrade-unfinished", Topic.VERSIONS
    # The node's free disk space is less than twice its reserve. Severity: warning; error once the node rejects writes.
    # Subject: node. See docs/runbooks/disk-full.md.
    DISK_LOW = "disk-low", Topic.DISKS
    # The node's disk is much slower than another node's, or an fsync takes half a second. Severity: warning; error
    # if the disk hangs. Subject: node. See docs/guide/production.md#slow-disk.
    DISK_SLOW = "disk-slow", Topic.DISKS
    # Open views or checkpoints prevent the node from freeing the space of dropped data. If the disk is full, this is
    # reported for any old table files that they hold. Severity: warning. Subject: node. See
    # docs/runbooks/disk-full.md.
    SPACE_HELD = "space-held", Topic.DISKS
    # The node did not finish scrubbing its store within `scrub_period`. Fix the cause that `quiesce status` shows, or
    # raise that setting. Severity: warning. Subject: node. See docs/guide/production.md#the-scrub.
    SCRUB_OVERDUE = "scrub-overdue", Topic.DISKS
    # A certificate expires within 30 days, and less than a quarter of its lifetime remains. Severity: warning; error
    # once it has expired. Subject: node or coordinator address. See docs/guide/security.md#renew-the-certificates.
    CERTIFICATE_EXPIRES = "certificate-expires", Topic.CERTIFICATES
    # A certificate authority in a daemon's certificate chain expires within 30 days, and less than a quarter of its
    # lifetime remains. Severity: warning; error once it has expired.
    # See docs/guide/security.md#replace-the-certificate-authority.
    AUTHORITY_EXPIRES = "authority-expires", Topic.CERTIFICATES
    # A daemon's Azure SAS token expires within 30 days. Severity: warning; error once it has expired. Subject: node or
    # coordinator address. See docs/guide/repositories.md#azure-blob-storage.
    SAS_TOKEN_EXPIRES = "sas-token-expires", Topic.CERTIFICATES
    # No coordinator is reachable, or none can become the leader. Severity: error. See
    # docs/guide/production.md#coordinators.
    NO_COORDINATOR = "no-coordinator", Topic.COORDINATOR
    # A coordinator has been down for 20 s, and only one remains. If you removed the coordinator on purpose, the
    # warning clears after 7 days. Severity: warning. Subject: address. See docs/guide/production.md#coordinators.
    COORDINATOR_DOWN = "coordinator-down", Topic.COORDINATOR
    # A coordinator found a different cluster at its configured node addresses, and that cluster was not restored or
    # salvaged from the original. To accept the new cluster, restart the coordinator. Severity: error. See
    # docs/guide/restore.md.
    WRONG_CLUSTER = "wrong-cluster", Topic.COORDINATOR
    # The backup status cannot be read, for example because the user does not have the `monitor` role. Severity: error.
    # See docs/guide/security.md.
    STATE_UNKNOWN = "state-unknown", Topic.COORDINATOR
    # No backup is scheduled. Severity: error. See docs/guide/backups.md.
    NO_POLICY = "no-policy", Topic.BACKUPS
    # A heartbeat is configured for a policy that does not exist. This is also reported if a coordinator cannot read a
    # policy, for example because its time zone is not installed. Severity: error. Subject: policy. See
    # docs/guide/backups.md.
    POLICY_MISSING = "policy-missing", Topic.BACKUPS
    # The policy was paused by an operator, or was not resumed after a restore. Severity: warning; error after a
    # restore, except in a staging cluster. Subject: policy. See docs/guide/backups.md.
    POLICY_PAUSED = "policy-paused", Topic.BACKUPS
    # This coordinator saw an event that weakened the protection of the backups, such as a change of a policy. It is
    # reported whoever caused it, and even if it was confirmed or has been undone. The condition ends after a day.
    # Severity: warning. Subject: what was weakened, such as `policy/nightly`. See
    # docs/guide/monitoring.md#weakened-protection.
    PROTECTION_WEAKENED = "protection-weakened", Topic.BACKUPS
    # No policy backs up this database. If that is intended, add the database to the coordinators'
    # `databases_without_backup` setting. Severity: warning. Subject: database. See docs/guide/backups.md.
    DATABASE_WITHOUT_POLICY = "database-without-policy", Topic.BACKUPS
    # A new policy has not run yet, continuous backup has no snapshot to start from, or the policy's last snapshot was
    # deleted or lost. Detecting a lost snapshot can take half an hour. Severity: warning. Subject: policy. See
    # docs/guide/backups.md.
    NO_SNAPSHOT = "no-snapshot", Topic.BACKUPS
    # A backup is overdue by almost one schedule interval or almost 6 hours, whichever is shorter. Only a new snapshot
    # clears this condition. Pausing the policy does not. Severity: error. Subject: policy. See docs/guide/backups.md.
    SNAPSHOT_TOO_OLD = "snapshot-too-old", Topic.BACKUPS
    # The last backup failed. Severity: warning; error after the last retry. Subject: policy. See docs/guide/backups.md.
    BACKUP_FAILED = "backup-failed", Topic.BACKUPS
    # Copying to another repository failed or is behind, by 12 hours for snapshots or by 5 minutes for change files.
    # Severity: warning; error after the last retry. Subject: policy/repository. See docs/guide/repositories.md.
    COPY_BEHIND = "copy-behind", Topic.BACKUPS
    # Continuous backup is failing or is more than 30 s behind. Severity: warning; error after 2 minutes. Subject:
    # policy. See docs/guide/backups.md.
    ARCHIVE_BEHIND = "archive-behind", Topic.BACKUPS
    # Changes were lost before they were archived, or a change file is missing or damaged. Severity: error; warning
    # once there is a snapshot after the gap. Subject: policy, or policy/repository for a copy. See
    # docs/runbooks/repository-damaged.md.
    ARCHIVE_GAP = "archive-gap", Topic.BACKUPS
    # Backups have stopped because the disks of all nodes were rolled back, so the cluster no longer matches its
    # archive. Severity: error. See docs/guide/restore.md.
    ARCHIVE_DIVERGED = "archive-diverged", Topic.BACKUPS
    # Part of the policy's recovery window can no longer be restored. Severity: warning; error if the latest writes
    # cannot be restored. Subject: policy, or policy/repository for a copy. See docs/runbooks/repository-damaged.md.
    WINDOW_SHORT = "window-short", Topic.BACKUPS
    # The last restore drill failed. Treat this as if there were no backup. Severity: error. Subject: policy. See
    # docs/guide/backups.md.
    DRILL_FAILED = "drill-failed", Topic.BACKUPS
    # A scheduled restore drill is a day overdue. If the policy has no drill schedule, this means that no drill has
    # succeeded in 35 days. Severity: warning. Subject: policy. See docs/guide/backups.md.
    DRILL_OVERDUE = "drill-overdue", Topic.BACKUPS
    # A database has lost more than half of its records (`max_loss_percent`), or was dropped. The last good snapshot is
    # pinned, and unpinning it accepts the loss. Severity: error. Subject: policy/database. See
    # docs/guide/retention.md#a-sudden-loss-of-records.
    RECORDS_LOST = "records-lost", Topic.BACKUPS
    # An undo of schema changes has stopped halfway. Constraints or indexes may be missing, and classes may be closed to
    # writes, until you finish or abandon it. Severity: error. Subject: database. See docs/guide/recover.md.
    UNDO_UNFINISHED = "undo-unfinished", Topic.BACKUPS
    # A standby is more than five minutes behind. Severity: error. Subject: on the primary, the standby's cluster id.
    # See docs/guide/standby.md.
    STANDBY_BEHIND = "standby-behind", Topic.BACKUPS
    # A standby cannot follow the archive, or could not build an index. Severity: error; warning for the first failure.
    # Subject: the index, if any; on the primary, the standby's cluster id. See docs/guide/standby.md.
    STANDBY_STOPPED = "standby-stopped", Topic.BACKUPS
    # An expected standby has not reported to the primary for a minute. Severity: error; warning in the first minute
    # after `quiesce standby expect`. Subject: the standby's cluster id, if known. See docs/guide/standby.md#monitor.
    STANDBY_SILENT = "standby-silent", Topic.BACKUPS
    # The cluster rejects writes because it was demoted or its standby was promoted. Severity: error. See
    # docs/guide/standby.md.
    CLUSTER_DEMOTED = "cluster-demoted", Topic.MEMBERS
    # All voters of a cluster with a declared standby have restarted, and no coordinator could read the repositories
    # within 30 s. The cluster accepts writes, although a standby may have been promoted. Severity: error. See
    # docs/guide/standby.md.
    PROMOTION_UNCHECKED = "promotion-unchecked", Topic.MEMBERS
    # A promotion marker has no valid signature, so the cluster ignores it. Severity: error. Subject: repository. See
    # docs/guide/standby.md.
    PROMOTION_UNTRUSTED = "promotion-untrusted", Topic.REPOSITORIES
    # The repository is missing or has not responded for 15 s, or its id, encryption or lock period has changed.
    # Severity: error. It is a warning if the repository was never created, if the outage only affects a running
    # backup, or if the cluster is a current or former standby that does not use the repository. Subject: repository.
    # See docs/runbooks/repository-damaged.md.
    REPOSITORY_UNUSABLE = "repository-unusable", Topic.REPOSITORIES
    # Less than 10 % of the repository's file system is free. Severity: warning. Subject: repository. See
    # docs/guide/retention.md.
    REPOSITORY_LOW = "repository-low", Topic.REPOSITORIES
    # A snapshot disappeared, and Quiesce did not delete it. Severity: error. Subject: repository. See
    # docs/runbooks/repository-damaged.md.
    SNAPSHOT_MISSING = "snapshot-missing", Topic.REPOSITORIES
    # A backup or a check found that part of a snapshot is damaged or missing. Severity: error. Subject: repository.
    # See docs/runbooks/repository-damaged.md.
    SNAPSHOT_DAMAGED = "snapshot-damaged", Topic.REPOSITORIES
    # A recent snapshot reached 70 % of the maximum snapshot size. Backups fail if they exceed the maximum. Severity:
    # warning; error at 90 %. Subject: repository. See docs/limits.md#the-size-of-a-snapshot.
    SNAPSHOT_LARGE = "snapshot-large", Topic.REPOSITORIES
    # The object locks were not renewed in time: a snapshot is locked for less than half of the repository's lock
    # period. Severity: warning; error once the lock has expired. Subject: repository. See
    # docs/guide/repositories.md#how-long-locks-last.
    LOCKS_OVERDUE = "locks-overdue", Topic.REPOSITORIES
    # The coordinator cannot check the repository, so damage would go unnoticed. Severity: error. Subject: repository.
    # See docs/runbooks/repository-damaged.md.
    CHECK_FAILED = "check-failed", Topic.REPOSITORIES
    # A background task, such as retention or garbage collection, failed three times in a row or is waiting for a
    # failing repository. This is reported only if no more specific condition applies. Severity: warning. Subject:
    # work/policy/repository. See docs/guide/monitoring.md#upkeep-that-fails.
    UPKEEP_FAILED = "upkeep-failed", Topic.REPOSITORIES
    # The repository contains backups from a related cluster that ran at the same time as this one, such as a test
    # restore. Severity: warning. Subject: repository. See docs/guide/restore.md.
    OTHER_LINEAGE = "other-lineage", Topic.REPOSITORIES
    # A repository, a key or the certificate authority is missing from the recovery kit. Severity: warning. Subject:
    # repository. See docs/guide/keys.md.
    KIT_OUTDATED = "kit-outdated", Topic.KIT

    topic: Topic

    def __new__(cls, value: str, topic: Topic) -> ConditionKind:
        """Create a kind with its topic."""
        kind = str.__new__(cls, value)
        kind._value_ = value
        kind.topic = topic
        return kind


# These conditions prevent the coordinator from reading the cluster's state, so they can hide other conditions.
BLINDING_KINDS = frozenset(
    (
        ConditionKind.CLUSTER_UNREACHABLE,
        ConditionKind.WRONG_CLUSTER,
        ConditionKind.NO_LEADER,
        ConditionKind.STATE_UNKNOWN,
    )
)
# While one of these conditions holds, some checks cannot run, so a health report may be incomplete.
INCOMPLETE_REPORT_KINDS = BLINDING_KINDS | {ConditionKind.NO_COORDINATOR}


@dataclass(frozen=True, slots=True)
class Condition:
    """A problem and its remedy. `HealthCondition` in conditions.proto documents the fields."""

    # Usually a ConditionKind, but a newer coordinator may send a kind that this version does not know.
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
        """The kind and the subject, which identify the condition for as long as it lasts."""
        return self.kind, self.subject

    def to_message(self) -> HealthCondition:
        """Return the protocol message."""
        severity = CONDITION_SEVERITY_WARNING if self.severity is Severity.WARNING else CONDITION_SEVERITY_ERROR
        fields = asdict(self)
        fields.update(severity=severity, detail=self.detail[:_MAX_DETAIL_CHARACTERS])
        return HealthCondition(**fields)

    @classmethod
    def from_incident(cls, incident: Incident) -> Condition:
        """Return the condition that reports an incident. It is a warning, because the event may have been intended."""
        return cls(
            kind=ConditionKind.PROTECTION_WEAKENED,
            subject=incident.subject,
            severity=Severity.WARNING,
            summary=incident.summary,
            remedy=incident.remedy,
            command=incident.command,
            detail=incident.detail[:_MAX_DETAIL_CHARACTERS],
            since_ms=incident.seen_ms,
        )

    @classmethod
    def from_message(cls, message: HealthCondition) -> Condition:
        """Convert a protocol message to a condition. An unknown severity is treated as an error."""
        severity = Severity.WARNING if message.severity == CONDITION_SEVERITY_WARNING else Severity.ERROR
        return cls(
            kind=message.kind,
            subject=message.subject,
            severity=severity,
            summary=message.summary,
            remedy=message.remedy,
            command=message.command,
            detail=message.detail,
            since_ms=message.since_ms,
        )
