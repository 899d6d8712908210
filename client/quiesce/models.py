"""The results of `Coordinator`, `client.admin`, `client.users` and `client.audit`.

Each is a dict whose keys are also attributes. Times are `datetime` in UTC, durations are `timedelta`, and states are
strings. A time or a part that is not set is None.
"""
# Generated from proto/. Do not edit.

from datetime import datetime, timedelta
from typing import Literal

from quiesce.records import RID
from quiesce.rpc.conversion import Model
from quiesce.v1 import audit_pb2
from quiesce.v1 import backup_job_pb2
from quiesce.v1 import backups_pb2
from quiesce.v1 import changes_pb2
from quiesce.v1 import drill_job_pb2
from quiesce.v1 import history_pb2
from quiesce.v1 import jobs_pb2
from quiesce.v1 import node_pb2
from quiesce.v1 import orientdb_files_pb2
from quiesce.v1 import policies_pb2
from quiesce.v1 import recoveries_pb2
from quiesce.v1 import recovery_job_pb2
from quiesce.v1 import recovery_target_pb2
from quiesce.v1 import retention_pb2
from quiesce.v1 import snapshot_records_pb2
from quiesce.v1 import snapshots_pb2
from quiesce.v1 import standby_pb2
from quiesce.v1 import users_pb2


class AbandonUndoResponse(Model[recoveries_pb2.AbandonUndoResponse], message=recoveries_pb2.AbandonUndoResponse):
    """The state in which an abandoned undo leaves its database. Its records may also be only partly reverted.

    Attributes:
        job_id: ``str``. The undo's latest job.
        reopened_classes: ``list[str]``. The first 20 classes that were closed to writes. `reopened_class_count` is the
            total.
        reopened_class_count: ``int``.
        remaining_changes: ``list[str]``. The first 20 schema changes that the undo has not made, such as `restore index
            Item.code`.
        remaining_change_count: ``int``. The total number of these changes.
    """

    job_id: str
    reopened_classes: list[str]
    reopened_class_count: int
    remaining_changes: list[str]
    remaining_change_count: int


class ApplyRetentionResponse(Model[retention_pb2.ApplyRetentionResponse], message=retention_pb2.ApplyRetentionResponse):
    """If the response would exceed 4 MiB, `decisions` is omitted, and if necessary also `refused` and `removed`.

    Attributes:
        decisions: ``list[RetentionDecision]``.
        removed: ``list[str]``.
        refused: ``list[RefusedRemoval]``. Snapshots that the rules do not keep, but that could not be deleted.
        removed_change_files: ``int``. The number of deleted change files. They were older than the recovery window and
            its first snapshot.
    """

    decisions: list[RetentionDecision]
    removed: list[str]
    refused: list[RefusedRemoval]
    removed_change_files: int


class ArchiveCursor(Model[changes_pb2.ArchiveCursor], message=changes_pb2.ArchiveCursor):
    """How far a standby has applied the archive.

    Attributes:
        position: ``str | None``.
        time: ``datetime | None``. The standby has applied all changes before this time. The time is based on the
            primary's clocks.
        file_number: ``int``. The number and digest of the last fully applied change file. The digest is empty if there
            is none yet.
        file_digest: ``str``.
    """

    position: str | None
    time: datetime | None
    file_number: int
    file_digest: str


class ArchiveRange(Model[recovery_job_pb2.ArchiveRange], message=recovery_job_pb2.ArchiveRange):
    """The changes of one timeline after a position, up to and including `until`.

    Attributes:
        timeline_id: ``str``.
        after: ``str | None``.
        until: ``str | None``. If unset, the range extends to the end of the archive.
    """

    timeline_id: str
    after: str | None
    until: str | None


class Assertion(Model[drill_job_pb2.Assertion], message=drill_job_pb2.Assertion):
    """A query that a drill runs on the restored data. It must return at least one row, and every value must be true, or
    the drill fails. Callers with RIGHT_MONITOR can see the query and whether it passed, but no other values. It cannot
    read OrientDB's security classes.

    Attributes:
        database: ``str``.
        query: ``str``. For example: SELECT count(*) > 0 FROM Order
    """

    database: str
    query: str


class AuditEntry(Model[audit_pb2.AuditEntry], message=audit_pb2.AuditEntry):
    """The model of the message AuditEntry.

    Attributes:
        chain: ``Literal['unspecified', 'calls', 'access', 'overflow', 'anonymous']``.
        number: ``int``. The sequence number within the chain. Numbers start at 1, and have no gaps.
        previous_hash: ``str``. The SHA-256 hash of the previous entry, serialized with its fields in field number order
            and the keys of `subject` in byte order. Empty in the first entry.
        time: ``datetime | None``. When the call completed, according to the daemon's clock. For a bulk read, when it
            started.
        user: ``str``. The caller's user name. Empty if the call was denied and the user is unknown.
        source: ``str``. The caller's address, without the port. `A via B` means that B claimed to be calling on behalf
            of its client A.
        daemon: ``str``. The certificate name of the daemon that received the call.
        call: ``str``. The method, such as `Databases/Drop`. Empty if this entry summarizes entries that the daemon had
            to drop, or denied calls from too many sources.
        subject: ``dict[str, str]``. The fields of the request, such as `database` or `roles`, without secrets and
            records.
        result: ``str``. `OK`, the error reason, or `STARTED`. `STARTED` is used for bulk reads, whose completion is not
            recorded, and for jobs whose caller did not wait for the result.
        count: ``int``. If greater than 1, the number of identical denied calls within a minute that this entry
            represents.
        recorded: ``datetime | None``. When the cluster recorded the entry, in log time. It never decreases within a
            chain.
    """

    chain: Literal['unspecified', 'calls', 'access', 'overflow', 'anonymous']
    number: int
    previous_hash: str
    time: datetime | None
    user: str
    source: str
    daemon: str
    call: str
    subject: dict[str, str]
    result: str
    count: int
    recorded: datetime | None


class BackupCandidate(Model[backups_pb2.BackupCandidate], message=backups_pb2.BackupCandidate):
    """The model of the message BackupCandidate.

    Attributes:
        node_id: ``int``.
        eligible: ``bool``.
        leads: ``bool``. Whether this replica is the leader. Draining it requires a leadership transfer first.
        reason: ``str``. A human-readable list of reasons for and against using this replica.
        drained: ``bool``. Whether the replica would be drained. `drain_reason` explains why.
        drain_reason: ``str``.
    """

    node_id: int
    eligible: bool
    leads: bool
    reason: str
    drained: bool
    drain_reason: str


class BackupReport(Model[backup_job_pb2.BackupReport], message=backup_job_pb2.BackupReport):
    """The details of a backup job. The job succeeds when its snapshot is published.

    Attributes:
        request: ``CreateBackupRequest | None``. The request, with the policy's settings and the coordinator's defaults
            filled in. Responses omit `databases`.
        trigger: ``Literal['unspecified', 'request', 'schedule', 'coordinator']``.
        node_id: ``int``. The replica being backed up, or 0 if none has been chosen yet.
        epoch: ``int``. The epoch of the lease on that replica (see `ReplicaLease`), or 0 if there is no lease yet.
        drained: ``bool``. Whether the replica was drained, by the backup or for maintenance. `drain_reason` explains
            why. If an operator changes that during the upload, both fields describe the latest state.
        drain_reason: ``str``.
        fallback_reason: ``str``. Why the backup read a voter although the cluster has a backup replica. Otherwise
            empty.
        replicas: ``int``. Number of voters in the cluster, healthy or not, plus one if the backup read a learner.
        confirmed_nodes: ``list[int]``. Nodes that had the same content as the snapshot at its log position, including
            the replica itself.
        diverged_nodes: ``list[int]``. Nodes whose content differed from the majority in any attempt, or whose store is
            damaged.
        failed_nodes: ``list[int]``. Nodes on which the job failed, even if it later succeeded on another node.
        failed_attempts: ``int``. The number of failed attempts, excluding attempts that were interrupted by a
            coordinator takeover.
        publication: ``Literal['unspecified', 'in doubt', 'done']``.
        reread_reason: ``str``. If set, describes a mismatch between pages and rolling checksums, because of which the
            replica reread all records.
        data_bytes: ``int``. The size of the databases in the snapshot.
        uploaded_bytes: ``int``. The size of the objects that the last attempt has added to the repository: packs, page
            table, user table and manifest.
        step_description: ``str``. What the job's current step does, such as "choosing a replica". Empty once the job
            has finished.
        retention: ``str``. A human-readable statement of how long the snapshot is kept, and where it is copied to.
        requested: ``datetime | None``. When the backup was requested. It precedes the job's `started` if the job was
            queued.
        requested_by: ``str``. As in SnapshotSummary.
        is_requested_by_account: ``bool``. Whether the job's `user` names a user account rather than a daemon. If so,
            the job leaves the queue when that account can no longer take backups. Omitted from responses.
        label_ambiguous: ``bool``. The label was used before, so it names no snapshot any more. Refer to this snapshot
            by the job's `snapshot_id`. The value is final when the job has succeeded.
    """

    request: CreateBackupRequest | None
    trigger: Literal['unspecified', 'request', 'schedule', 'coordinator']
    node_id: int
    epoch: int
    drained: bool
    drain_reason: str
    fallback_reason: str
    replicas: int
    confirmed_nodes: list[int]
    diverged_nodes: list[int]
    failed_nodes: list[int]
    failed_attempts: int
    publication: Literal['unspecified', 'in doubt', 'done']
    reread_reason: str
    data_bytes: int
    uploaded_bytes: int
    step_description: str
    retention: str
    requested: datetime | None
    requested_by: str
    is_requested_by_account: bool
    label_ambiguous: bool


class ChangeLogStatus(Model[changes_pb2.ChangeLogStatus], message=changes_pb2.ChangeLogStatus):
    """The state of the change log. If it is disabled, no field is set.

    Attributes:
        enabled: ``bool``.
        enabled_at: ``str | None``. The command that turned the change log on. For a promotion, the position just before
            it.
        complete_after: ``str | None``. The change log contains all changes after this position. It equals `enabled_at`
            until changes are trimmed.
        last: ``str | None``. The position of the newest change, even if it is trimmed. `enabled_at` if there was none.
        bytes: ``int``. The size of the changes before compression.
        limit_bytes: ``int``. Above this size the leader trims the oldest changes, even if they are not archived.
        archived: ``str | None``. All archives contain the changes up to this position. Unset if none was reported.
        time: ``datetime | None``. The time that the log has reached, as in `Change.time`.
    """

    enabled: bool
    enabled_at: str | None
    complete_after: str | None
    last: str | None
    bytes: int
    limit_bytes: int
    archived: str | None
    time: datetime | None


class CheckpointPosition(Model[node_pb2.CheckpointPosition], message=node_pb2.CheckpointPosition):
    """The model of the message CheckpointPosition.

    Attributes:
        term: ``int``.
        index: ``int``.
        time: ``datetime | None``. When the command was proposed. The time is based on the clocks of a majority of the
            nodes.
        epoch: ``int``.
    """

    term: int
    index: int
    time: datetime | None
    epoch: int


class ClusterAncestor(Model[node_pb2.ClusterAncestor], message=node_pb2.ClusterAncestor):
    """The model of the message ClusterAncestor.

    Attributes:
        cluster_id: ``str``.
        index: ``int``. The last index of the ancestor's log that the successor inherited.
        end_index: ``int``. The last index of the ancestor's log in the repository when the successor was restored, or 0
            if unknown.
        takeover: ``ClusterTakeover | None``. Set if the successor is a promoted standby of this ancestor. Not set after
            a restore, a salvage or a rehearsal.
    """

    cluster_id: str
    index: int
    end_index: int
    takeover: ClusterTakeover | None


class ClusterLevel(Model[node_pb2.ClusterLevel], message=node_pb2.ClusterLevel):
    """The cluster level determines which commands may appear in the log. It rises automatically when all members
    support the next level. A node that does not support the current level cannot be a member.

    Attributes:
        level: ``int``.
        version: ``str``. The version of the leader that raised the level. Empty if the level has never risen.
        held: ``bool``. Whether an operator has put the level on hold, so that the nodes can be rolled back to the
            previous version.
    """

    level: int
    version: str
    held: bool


class ClusterTakeover(Model[node_pb2.ClusterTakeover], message=node_pb2.ClusterTakeover):
    """The point in the primary's archive at which a standby was promoted.

    Attributes:
        timeline_id: ``str``.
        position: ``str | None``. As in ArchiveCursor.
        time: ``datetime | None``.
    """

    timeline_id: str
    position: str | None
    time: datetime | None


class CollectGarbageResponse(Model[retention_pb2.CollectGarbageResponse], message=retention_pb2.CollectGarbageResponse):
    """The model of the message CollectGarbageResponse.

    Attributes:
        removed: ``int``.
        removed_bytes: ``int``.
        waiting: ``int``. Objects that were kept because their grace period has not expired, or because a running backup
            may use them.
        waiting_bytes: ``int``.
        superseded: ``bool``. True if this run stopped because another garbage collection was running.
    """

    removed: int
    removed_bytes: int
    waiting: int
    waiting_bytes: int
    superseded: bool


class CreateBackupRequest(Model[backup_job_pb2.CreateBackupRequest], message=backup_job_pb2.CreateBackupRequest):
    """Fields that also exist in `PolicySpec` default to the policy's settings.

    Attributes:
        policy: ``str``. The policy whose repository, databases, copies and retention apply to the snapshot. The request
            must not specify another repository or other databases. The snapshot never displaces one that the schedule
            has taken. Without a policy, the snapshot is not copied, and is kept until it is deleted or `keep_for` ends.
        label: ``str``. Up to 100 printable characters that requests accept instead of the snapshot id, such as
            `before-v1.4.2`. It must not look like an id, a time, a log position, a snapshot file, `latest` or `end`.
            Use each label only once. A repeated label does not stop the backup, but is ambiguous for good: see
            `BackupReport.label_ambiguous`.
        keep_for: ``timedelta``. With a policy, retention keeps the snapshot for at least this long. If 0, that is 14
            days for a snapshot with a label. Without a policy, the snapshot is deleted after this time, unless it is
            pinned or the cluster's last one.
        fail_if_busy: ``bool``. If another backup is running or queued, fail with BACKUP_RUNNING instead of waiting for
            it.
        repository: ``str``. A repository name from the coordinator's `repositories` setting, such as `default`. Paths
            and URLs that are not configured there are rejected. If empty, the main repository is used.
        databases: ``list[str]``. The databases to back up. If empty, all databases.
        node_id: ``int``. The replica to back up, which may be a learner. If 0, the coordinator chooses one.
        lease: ``timedelta``. The lease duration, from 3 s to 24 h. A drained replica returns to service if the
            coordinator does not renew the lease within this time. If 0, the coordinator's default is used.
        rate_limit: ``int``. Maximum bytes read per second, or 0 for no limit.
        drain: ``Literal['unspecified', 'auto', 'always', 'never']``.
        cluster_id: ``str``. The expected cluster id. If set, a coordinator of any other cluster rejects the request
            with WRONG_CLUSTER.
        create_repository: ``bool``. Recreate the repository if its directory is empty, although this cluster has stored
            snapshots there before. By default, such a backup fails with REPOSITORY_MISSING, because the file system may
            not be mounted. The new repository inherits the old lock settings. Encrypted repositories cannot be created
            this way. Requires RIGHT_PROTECTION.
        full: ``bool``. Read and upload all records, without sharing objects with other snapshots.
        replaces_original: ``bool``. Confirms that this restored cluster replaces the original one. Without it, a backup
            into a repository of the original fails with REPOSITORY_OF_ORIGINAL, until a policy was resumed or created
            for that repository, or a confirmed backup has succeeded. Never set it routinely, because a trial restore
            could then displace production.
        request_id: ``str``. An idempotency key of up to 100 characters, chosen by the caller for each backup. If the
            response is lost, retry with the same id to follow the original job instead of starting another backup.
            Reusing an id for a different request fails with REQUEST_ID_REUSED. Coordinators keep the ids of the last
            1,000 jobs. Different users may use the same id.
    """

    policy: str
    label: str
    keep_for: timedelta
    fail_if_busy: bool
    repository: str
    databases: list[str]
    node_id: int
    lease: timedelta
    rate_limit: int
    drain: Literal['unspecified', 'auto', 'always', 'never']
    cluster_id: str
    create_repository: bool
    full: bool
    replaces_original: bool
    request_id: str


class DataOrigin(Model[recovery_target_pb2.DataOrigin], message=recovery_target_pb2.DataOrigin):
    """Where the data of a result comes from. Every result that was read from a backup has one.

    Attributes:
        repository: ``str``. The name of the repository on the coordinator. If a command opened it directly, or read a
            snapshot file, this is its address or path.
        cluster_name: ``str``. The cluster that wrote the data.
        cluster_id: ``str``.
        snapshot_id: ``str``.
        position: ``str | None``. The last archived change that is applied to the snapshot. Unset if only the snapshot
            was requested.
        time: ``datetime | None``. A time at which that cluster had this data.
    """

    repository: str
    cluster_name: str
    cluster_id: str
    snapshot_id: str
    position: str | None
    time: datetime | None


class DatabaseGrant(Model[users_pb2.DatabaseGrant], message=users_pb2.DatabaseGrant):
    """A user's access to one database and its backups. A later database with the same name is not included.

    Attributes:
        database: ``str``.
        database_ids: ``list[int]``. Each `Database.id` that the database has had. A recovery gives it a new one.
        pending: ``bool``. The grant will apply to the next database that is created with this name.
        suspended: ``bool``. The database was dropped or replaced by another one. Its backups stay readable, and
            recovering it under this name revives the grant.
        name_reused: ``bool``. The grant is suspended, and another database has the name.
        may_recreate: ``bool``. The user has dropped the database, and gets access to a new one by creating it.
    """

    database: str
    database_ids: list[int]
    pending: bool
    suspended: bool
    name_reused: bool
    may_recreate: bool


class DiskLatency(Model[node_pb2.DiskLatency], message=node_pb2.DiskLatency):
    """How fast a node writes its Raft log.

    Attributes:
        path: ``str``. The data directory.
        fsync: ``timedelta``. The recent mean duration of a write, including fsync. Writes larger than 1 MiB is scaled
            to their time per MiB.
        pending: ``timedelta``. How long the current write has been running. 0 if none is running.
        slow: ``bool``. The disk has been much slower than the disk of another node, or very slow, for some time.
        hanging: ``bool``. The current write has been running for so long that the node rejects reads and writes.
    """

    path: str
    fsync: timedelta
    pending: timedelta
    slow: bool
    hanging: bool


class DiskSpace(Model[node_pb2.DiskSpace], message=node_pb2.DiskSpace):
    """Free space on the node's data disk.

    Attributes:
        free_bytes: ``int``.
        reserve_bytes: ``int``. The minimum free space. Below it, the node rejects writes, and is the leader only if no
            other node can be. It equals the `disk_reserve` setting, or more if a compaction requires it.
        full: ``bool``.
        ballast_bytes: ``int``. The size of the ballast file. 0 if there is none.
        dropped_bytes: ``int``. The approximate size of dropped data that has not been compacted yet.
        holders: ``list[SpaceHolder]``. Up to ten checkpoints and views that keep dropped data on disk, checkpoints
            first. If the disk is full, holders of any obsolete table files are included.
    """

    free_bytes: int
    reserve_bytes: int
    full: bool
    ballast_bytes: int
    dropped_bytes: int
    holders: list[SpaceHolder]


class Drill(Model[policies_pb2.Drill], message=policies_pb2.Drill):
    """Scheduled restore drills: the newest snapshot of the policy is restored into a temporary node and checked.

    Attributes:
        schedule: ``Schedule | None``.
    """

    schedule: Schedule | None


class DrillPart(Model[drill_job_pb2.DrillPart], message=drill_job_pb2.DrillPart):
    """The model of the message DrillPart.

    Attributes:
        step: ``str``.
        took: ``timedelta``.
    """

    step: str
    took: timedelta


class DrillReport(Model[drill_job_pb2.DrillReport], message=drill_job_pb2.DrillReport):
    """The details of a restore drill job. The job succeeds if the snapshot passes verification. Its steps are: choose,
    start, restore, count, assert, stop, check, record, prove, replay, clean.

    Attributes:
        assertions: ``list[Assertion]``. Stored with the job but omitted from responses, because a query may contain
            record data.
        content_id: ``str``.
        at: ``RecoveryTarget | None``. The requested point in time, if any.
        point: ``ResolvedTarget | None``. The recovery point that `at` or the name of a restore point resolves to. Unset
            if a snapshot is tested.
        parts: ``list[DrillPart]``. The completed steps, in order.
        records: ``int``.
        bytes_raw: ``int``. Size of the snapshot's pages before compression.
        index_entries: ``int``.
        links: ``int``. The number of links to existing records.
        dangling_links: ``int``. The number of links to missing records.
        proven_from_snapshot_id: ``str``. With continuous backup, the earlier snapshot from which replaying the archive
            reproduced the tested snapshot.
        restored_end: ``ResolvedTarget | None``. With continuous backup, the end of the archive, which the drill also
            restored.
        origin: ``DataOrigin | None``. The backup that is tested. Unset until the step `choose` has finished.
    """

    assertions: list[Assertion]
    content_id: str
    at: RecoveryTarget | None
    point: ResolvedTarget | None
    parts: list[DrillPart]
    records: int
    bytes_raw: int
    index_entries: int
    links: int
    dangling_links: int
    proven_from_snapshot_id: str
    restored_end: ResolvedTarget | None
    origin: DataOrigin | None


class FieldChange(Model[history_pb2.FieldChange], message=history_pb2.FieldChange):
    """The old and new values of a top-level field.

    Attributes:
        name: ``str``.
        before: ``str``. The value as JSON, or empty if the field is absent. Long values are truncated, and end with
            `…`.
        after: ``str``.
        before_text: ``str``. The same values for people, as the console shows them, with times in the database's time
            zone. Long values are reduced to the part that differs. Escape control characters before you print them.
        after_text: ``str``.
    """

    name: str
    before: str
    after: str
    before_text: str
    after_text: str


class FileProgress(Model[orientdb_files_pb2.FileProgress], message=orientdb_files_pb2.FileProgress):
    """The model of the message FileProgress.

    Attributes:
        step: ``Literal['unspecified', 'survey', 'check', 'write']``.
        done: ``int``.
        total: ``int``. For an export, this is an estimate.
    """

    step: Literal['unspecified', 'survey', 'check', 'write']
    done: int
    total: int


class GetHistoryResponse(Model[history_pb2.GetHistoryResponse], message=history_pb2.GetHistoryResponse):
    """The model of the message GetHistoryResponse.

    Attributes:
        statements: ``list[StatementSummary]``. Newest first.
        versions: ``list[RecordVersion]``.
        more: ``bool``. Whether older results exist. To fetch them, repeat the request with `until`.
        warnings: ``list[str]``. Human-readable warnings about periods that are missing from the archive.
        restore_points: ``list[RestorePoint]``. The restore points of the requested period, newest first, and at most
            `limit` of them. If `more` is set, the period begins with the oldest statement of this response. The
            versions of a record come without them.
        since_position: ``TimelinePosition | None``. The positions that `since_name` and `until_name` stand for.
        until_position: ``TimelinePosition | None``.
    """

    statements: list[StatementSummary]
    versions: list[RecordVersion]
    more: bool
    warnings: list[str]
    restore_points: list[RestorePoint]
    since_position: TimelinePosition | None
    until_position: TimelinePosition | None


class ImportKeyConflict(Model[orientdb_files_pb2.ImportKeyConflict], message=orientdb_files_pb2.ImportKeyConflict):
    """Two records have the same key in a unique index.

    Attributes:
        index: ``str``.
        key: ``str``. The key, as JSON.
        rid: ``str``. The id of the record that already holds the key.
        other: ``str``. The id of the record in the file that duplicates the key, and its offset in the uncompressed
            file.
        byte: ``int``.
        in_database: ``bool``. Whether `rid` is in the target database of a merge, rather than in the file.
    """

    index: str
    key: str
    rid: str
    other: str
    byte: int
    in_database: bool


class ImportResponse(Model[orientdb_files_pb2.ImportResponse], message=orientdb_files_pb2.ImportResponse):
    """The model of the message ImportResponse.

    Attributes:
        received: ``int | None``. The number of file bytes received so far.
        progress: ``FileProgress | None``.
        cluster_done: ``RecordClusterDone | None``.
        key_conflict: ``ImportKeyConflict | None``.
        skipped: ``ImportSkippedRecord | None``.
        report: ``str | None``. The result, as printed by `quiesce import --output json`. Large results are split into
            parts; concatenate them.
    """

    received: int | None
    progress: FileProgress | None
    cluster_done: RecordClusterDone | None
    key_conflict: ImportKeyConflict | None
    skipped: ImportSkippedRecord | None
    report: str | None


class ImportSkippedRecord(Model[orientdb_files_pb2.ImportSkippedRecord], message=orientdb_files_pb2.ImportSkippedRecord):
    """A record was skipped, because it cannot be imported.

    Attributes:
        section: ``str``. The section of the file.
        record: ``str``. The record id. Empty if it cannot be read.
        byte: ``int``. The offset in the uncompressed file.
        reason: ``str``.
    """

    section: str
    record: str
    byte: int
    reason: str


class Job(Model[jobs_pb2.Job], message=jobs_pb2.Job):
    """A job. The coordinators store this message in the cluster.

    Attributes:
        id: ``str``. Empty for a recovery dry run.
        state: ``Literal['unspecified', 'queued', 'running', 'succeeded', 'failed', 'cancelled']``.
        step: ``str``. The current step of a backup or restore drill, or `done` when it has finished. Clients must
            tolerate unknown steps.
        kind: ``Literal['unspecified', 'backup', 'recovery', 'drill']``.
        repository: ``str``. The location of the snapshot that a backup creates or a restore drill tests.
        snapshot_id: ``str``. The id of that snapshot. Each backup attempt uses a new id.
        started: ``datetime | None``. For a queued job, `started` is the time of the request until its turn comes.
            `ended` is None until the job has finished.
        ended: ``datetime | None``.
        error: ``JobError | None``. Set only in the FAILED and CANCELLED states. For a recovery, the error states
            whether anything was changed.
        events: ``list[JobEvent]``.
        policy: ``str``. The policy that the job belongs to, if any.
        user: ``str``. The user who requested the job. Empty if the coordinator or a policy started it, or the cluster
            has no users.
        attempts: ``int``. The number of times that the job was started, including restarts, for example after a
            coordinator takeover.
        cancelling: ``bool``. Whether cancellation was requested.
        request_id: ``str``. The idempotency key that the caller supplied.
        request_digest: ``str``. A digest of the request. Omitted from responses.
        progress: ``StepProgress | None``. The progress of the current step. Unset if the step does not report progress,
            or the job has finished.
        backup: ``BackupReport | None``.
        recovery: ``Recovery | None``.
        drill: ``DrillReport | None``.
    """

    id: str
    state: Literal['unspecified', 'queued', 'running', 'succeeded', 'failed', 'cancelled']
    step: str
    kind: Literal['unspecified', 'backup', 'recovery', 'drill']
    repository: str
    snapshot_id: str
    started: datetime | None
    ended: datetime | None
    error: JobError | None
    events: list[JobEvent]
    policy: str
    user: str
    attempts: int
    cancelling: bool
    request_id: str
    request_digest: str
    progress: StepProgress | None
    backup: BackupReport | None
    recovery: Recovery | None
    drill: DrillReport | None


class JobError(Model[jobs_pb2.JobError], message=jobs_pb2.JobError):
    """The error that caused a job to fail.

    Attributes:
        reason: ``str``.
        fields: ``dict[str, str]``.
        message: ``str``.
        shows_records: ``bool``. Whether the error may contain record values. If so, callers without RIGHT_READ get only
            the name and id fields.
    """

    reason: str
    fields: dict[str, str]
    message: str
    shows_records: bool


class JobEvent(Model[jobs_pb2.JobEvent], message=jobs_pb2.JobEvent):
    """The model of the message JobEvent.

    Attributes:
        at: ``datetime | None``.
        step: ``str``.
        text: ``str``. A human-readable description.
    """

    at: datetime | None
    step: str
    text: str


class JobProgress(Model[jobs_pb2.JobProgress], message=jobs_pb2.JobProgress):
    """A progress update for a job. One is sent for each new step and each new event. Within a step, updates are sent
    when the percentage changes (at most once a second), or every 10 seconds while the job reports the same percentage.

    Attributes:
        job_id: ``str``. Empty for a recovery dry run.
        step: ``str``. The current step, or `done`. Clients must tolerate unknown steps.
        progress: ``StepProgress | None``. Unset if the step does not report progress.
        events: ``list[JobEvent]``. The events that have not been sent on this stream yet.
        job: ``Job | None``. Set only in the first and last messages. It omits `events`; use Jobs.Get to fetch them.
        changes: ``PartChanges | None``. The planned changes of a recovery dry run, for callers with RIGHT_READ. If this
            field is set, no other field is.
    """

    job_id: str
    step: str
    progress: StepProgress | None
    events: list[JobEvent]
    job: Job | None
    changes: PartChanges | None


class KitReceiptStatus(Model[snapshots_pb2.KitReceiptStatus], message=snapshots_pb2.KitReceiptStatus):
    """Whether a recovery kit is up to date. The coordinator sees only the kit's receipt, which contains no secrets.

    Attributes:
        file: ``str``. The path of the kit on the machine that wrote it. May be empty.
        written: ``datetime | None``.
        has_keys: ``bool``. Whether the kit contains all master keys, and none of its keys has been removed.
        has_address: ``bool``. Whether the kit contains the repository address that the coordinator uses.
        has_authority: ``bool``. Whether the kit contains exactly the `quiesce certs` certificate authorities that the
            coordinator trusts.
        has_protection: ``bool | None``. Whether the kit expects the id, encryption and lock period that the repository
            has now. Otherwise it refuses the repository. Unset if the kit's receipt does not record them.
    """

    file: str
    written: datetime | None
    has_keys: bool
    has_address: bool
    has_authority: bool
    has_protection: bool | None


class KitReceipts(Model[snapshots_pb2.KitReceipts], message=snapshots_pb2.KitReceipts):
    """The latest recovery kit of each cluster that includes this repository.

    Attributes:
        receipts: ``list[KitReceiptStatus]``.
    """

    receipts: list[KitReceiptStatus]


class Member(Model[node_pb2.Member], message=node_pb2.Member):
    """The model of the message Member.

    Attributes:
        node_id: ``int``.
        address: ``str``. host:port for clients. In requests that create or restore members, `host:port@internal` sets
            the internal port, which the other nodes use. Default: port + 10,000.
        match_index: ``int | None``. `match_index` and `active` are known only to the leader. Other nodes leave them
            out.
        active: ``bool | None``.
        backup_priority: ``int``. Backups prefer the node with the greatest value. Default: 0.
        learner: ``bool``. Whether the node is a learner, which receives the log but does not vote. It serves reads
            unless it is a backup replica.
        nobackup: ``bool``. If true, backups never use this node. Each node reports `nobackup` and `backup_priority`
            only for itself.
        internal_port: ``int``. The port for peer traffic, or 0 if unknown. Set only in responses.
        lag: ``timedelta``. How long the member takes to store the leader's entries, if that is 10 s or more. Otherwise
            0. Reported only by the leader.
        not_ready: ``bool``. The member lags or is not ready, so clients should read from other nodes. Each node reports
            this for itself, and the leader also for the others.
        backup_replica: ``bool``. Whether the node is a learner that is reserved for backups. Clients must read from
            other nodes.
    """

    node_id: int
    address: str
    match_index: int | None
    active: bool | None
    backup_priority: int
    learner: bool
    nobackup: bool
    internal_port: int
    lag: timedelta
    not_ready: bool
    backup_replica: bool


class MemberList(Model[node_pb2.MemberList], message=node_pb2.MemberList):
    """The model of the message MemberList.

    Attributes:
        members: ``list[Member]``.
        leader_id: ``int``. 0 if no leader is known.
        cluster_id: ``str``. A random id, which changes with each restore, salvage and new installation.
        removed_node_ids: ``list[int]``. Ids of removed nodes, in ascending order.
        level: ``ClusterLevel | None``.
        drained_node_id: ``int``. The drained node, which clients should avoid for new calls, or 0 if no node is
            drained.
        applied_index: ``int``. The log index at which `drained_node_id` was read. If two responses disagree, trust the
            one with the higher index. 0 if the server version does not report the drained node.
        cluster_name: ``str``. The name that the operator chose.
        ancestors: ``list[ClusterAncestor]``. The clusters from which this cluster was restored or salvaged, most recent
            first.
        standby: ``bool``. Whether the cluster is a standby. If so, the `index` of its ancestor is still advancing.
        demoted: ``bool``. The cluster was a primary, and rejects writes.
        successor_id: ``str``. The promoted standby that replaced this cluster. Empty if none is known.
        primary_id: ``str``. The cluster that this standby follows. Not set for a staging standby.
        replacements: ``list[NodeReplacement]``. The results of ReplaceNode, oldest first.
    """

    members: list[Member]
    leader_id: int
    cluster_id: str
    removed_node_ids: list[int]
    level: ClusterLevel | None
    drained_node_id: int
    applied_index: int
    cluster_name: str
    ancestors: list[ClusterAncestor]
    standby: bool
    demoted: bool
    successor_id: str
    primary_id: str
    replacements: list[NodeReplacement]


class NextRun(Model[policies_pb2.NextRun], message=policies_pb2.NextRun):
    """The model of the message NextRun.

    Attributes:
        policy: ``str``.
        at: ``datetime | None``.
    """

    policy: str
    at: datetime | None


class NodeReplacement(Model[node_pb2.NodeReplacement], message=node_pb2.NodeReplacement):
    """The model of the message NodeReplacement.

    Attributes:
        node_id: ``int``. The node that was removed.
        successor_id: ``int``. The old node id plus a multiple of 1,000, which lets the successor reuse the old
            configuration and certificate.
        address: ``str``. The address of the successor, as in AddNodeRequest.
        remains_learner: ``bool``. Whether the successor remains a learner, because it replaces one. Otherwise it
            becomes a voter once it has caught up.
        backup_replica: ``bool``. Whether the successor is a backup replica, because it replaces one.
    """

    node_id: int
    successor_id: int
    address: str
    remains_learner: bool
    backup_replica: bool


class NodeStatus(Model[node_pb2.NodeStatus], message=node_pb2.NodeStatus):
    """The model of the message NodeStatus.

    Attributes:
        node_id: ``int``.
        cluster_id: ``str``. Empty while the node is waiting for a restore, or for the other initial members.
        address: ``str``.
        role: ``Literal['unspecified', 'follower', 'candidate', 'leader']``.
        serving: ``Literal['unspecified', 'serving', 'draining', 'drained', 'catching up', 'awaiting restore', 'not
            ready', 'backups only']``.
        term: ``int``.
        leader_id: ``int``. 0 if no leader is known.
        commit_index: ``int``.
        applied_index: ``int``.
        first_log_index: ``int``.
        log_bytes: ``int``.
        maintenance_lease: ``ReplicaLease | None``. The lease with which an operator has drained a node, if any. It may
            be on another node.
        backup_lease: ``ReplicaLease | None``. The lease of the running backup, if any. It may be on another node. While
            a maintenance lease exists, it has `keep_serving` set, so that at most one node is drained.
        log_time: ``datetime | None``. Log time.
        members: ``list[Member]``.
        version: ``str``.
        checkpoints: ``list[int]``. The lease epochs for which this node stores a checkpoint.
        state_changes: ``list[StateChange]``.
        disk: ``DiskSpace | None``.
        disk_latency: ``DiskLatency | None``.
        certificate_expires: ``datetime | None``. When this node's certificate expires, or None if it has none.
        authority_expires: ``datetime | None``. The earliest expiry time of the CA certificates in the node's
            certificate chain, or None if unknown.
        certificate_name: ``str``. The common name in the node's certificate.
        certificate_lifetime: ``timedelta``. The length of the certificate's validity period, or 0 if unknown.
        authority_lifetime: ``timedelta``. The length of the validity period of the CA certificate that expires first,
            or 0 if unknown.
        has_external_authority: ``bool``. True if the certificate was not issued by `quiesce certs`.
        sas_token_expires: ``datetime | None``. When this node's Azure shared access signature (SAS) expires, or None if
            it has none or the time is unknown.
        supported_level: ``int``. The highest level that this node supports.
        cluster_level: ``ClusterLevel | None``.
        clock: ``datetime | None``. The node's clock at the time of the response.
        cluster_name: ``str``. Empty if the node is waiting for a restore, and no cluster name is configured.
        long_reads: ``int``. The number of long-running scans and views on this node.
        diverged_nodes: ``list[int]``. The sorted ids of members that are damaged or differ from the majority. They are
            DRAINED, and serve no reads.
        staging: ``bool``. Whether the node is configured for a staging cluster. Set only while it is waiting for a
            restore.
        standby: ``bool``. Whether the node is configured for a standby site. Set only while it is waiting for a
            restore.
        authority_fingerprints: ``list[str]``. The certificate authorities that the node trusts, as in a manifest. Set
            only while it is waiting for a restore.
        prepared_cluster_ids: ``list[str]``. The clusters that the node was prepared to join, but never participated in.
            Set only while it is waiting for a restore.
        restoring: ``bool``. Whether the node is loading a snapshot. Set only in the state AWAITING_RESTORE.
        restored_by: ``RestoreNodeRequest | None``. The request that restored this node, if any, without `repository`
            and `protection`.
        change_log: ``ChangeLogStatus | None``.
        scrub: ``ScrubStatus | None``. Unset if the node has no data.
        state_transfers: ``list[StateTransferStatus]``. The running state transfers of the cluster, as far as this node
            knows.
        replication: ``Replication | None``.
        promotion_check_overdue: ``bool``. All voters have restarted, and the cluster accepts writes although no
            coordinator could check in time whether a standby was promoted.
        repair: ``RepairStatus | None``.
        readiness: ``Readiness | None``.
        vote_delay: ``VoteDelay | None``. Unset if the node votes normally.
        data_deleted: ``bool``. The node's data directory was deleted or moved while it was running. The node no longer
            takes part in the cluster, and answers only stale reads, from the files that it still has open. Stopping it
            destroys that copy of the data.
    """

    node_id: int
    cluster_id: str
    address: str
    role: Literal['unspecified', 'follower', 'candidate', 'leader']
    serving: Literal['unspecified', 'serving', 'draining', 'drained', 'catching up', 'awaiting restore', 'not ready', 'backups only']
    term: int
    leader_id: int
    commit_index: int
    applied_index: int
    first_log_index: int
    log_bytes: int
    maintenance_lease: ReplicaLease | None
    backup_lease: ReplicaLease | None
    log_time: datetime | None
    members: list[Member]
    version: str
    checkpoints: list[int]
    state_changes: list[StateChange]
    disk: DiskSpace | None
    disk_latency: DiskLatency | None
    certificate_expires: datetime | None
    authority_expires: datetime | None
    certificate_name: str
    certificate_lifetime: timedelta
    authority_lifetime: timedelta
    has_external_authority: bool
    sas_token_expires: datetime | None
    supported_level: int
    cluster_level: ClusterLevel | None
    clock: datetime | None
    cluster_name: str
    long_reads: int
    diverged_nodes: list[int]
    staging: bool
    standby: bool
    authority_fingerprints: list[str]
    prepared_cluster_ids: list[str]
    restoring: bool
    restored_by: RestoreNodeRequest | None
    change_log: ChangeLogStatus | None
    scrub: ScrubStatus | None
    state_transfers: list[StateTransferStatus]
    replication: Replication | None
    promotion_check_overdue: bool
    repair: RepairStatus | None
    readiness: Readiness | None
    vote_delay: VoteDelay | None
    data_deleted: bool


class OpenStatement(Model[changes_pb2.OpenStatement], message=changes_pb2.OpenStatement):
    """A statement that a standby has only partially applied.

    Attributes:
        statement_id: ``str``.
        database_id: ``int``. The id is used instead of the name, because the status is visible to users who have no
            access to the database.
        time: ``datetime | None``. The time of its latest write.
    """

    statement_id: str
    database_id: int
    time: datetime | None


class OtherSnapshots(Model[snapshots_pb2.OtherSnapshots], message=snapshots_pb2.OtherSnapshots):
    """The snapshots from other lineages that a request affects.

    Attributes:
        count: ``int``.
        cluster_ids: ``list[str]``. At most 100.
        newest_snapshot_id: ``str``.
        policies: ``list[str]``. Up to 100 policies that created the snapshots.
        archive_diverged: ``bool``. Set by AcceptLoss if the archive contains changes that are missing from the cluster,
            which therefore starts a new timeline.
        window_short: ``bool``. Set by AcceptLoss if the recovery window is shorter than the policy requires. The
            request accepts that loss.
        archive_forked: ``bool``. Set by AcceptLoss if a copy cannot continue the archive, because the policy changed
            its first repository without the last change files. The cluster starts a new timeline.
    """

    count: int
    cluster_ids: list[str]
    newest_snapshot_id: str
    policies: list[str]
    archive_diverged: bool
    window_short: bool
    archive_forked: bool


class PartChanges(Model[recovery_job_pb2.PartChanges], message=recovery_job_pb2.PartChanges):
    """A batch of planned changes in a partial recovery, with conflicts first. A record can have several actions.

    Attributes:
        records: ``list[PlannedRecord]``.
        schema_changes: ``list[PlannedSchemaChange]``. Only for an undo. They are sent before all records.
        violations: ``list[SchemaViolation]``. Only for an undo. They are sent after all records.
    """

    records: list[PlannedRecord]
    schema_changes: list[PlannedSchemaChange]
    violations: list[SchemaViolation]


class PartReport(Model[recovery_job_pb2.PartReport], message=recovery_job_pb2.PartReport):
    """The result of a partial recovery or an undo, as record counts.

    Attributes:
        selected: ``int``. The snapshot records that match the selection, excluding records that were added by following
            edges and links.
        put_back: ``int``. The number of records for each action: see RecordAction.
        overwritten: ``int``.
        relinked: ``int``.
        skipped: ``int``.
        omitted: ``int``.
        dangling_links: ``int``. The number of links from recreated or overwritten records to records that are still
            missing.
        created_classes: ``list[str]``. The first 20 dropped classes that are recreated, which happens before the first
            write. `created_class_count` is the total.
        created_class_count: ``int``.
        atomic: ``bool``. Whether all records change in one write. If false, partial changes can be visible during the
            recovery, or after an interruption.
        reverted: ``int``. Set only for an undo: see RecordAction. In an undo, `overwritten` and `skipped` count the
            records with conflicts.
        deleted: ``int``.
        written_since: ``int``. The records that were written after the undone statements, or after an unfinished
            recovery.
        others_written_since: ``int``. Other records in the database that were written afterwards, up to 10,000. Set
            only in the dry run of an undo.
        skipped_records: ``list[PlannedRecord]``. The first 1,000 skipped or omitted records, with reasons but without
            fields. A dry run streams all of them.
        schema_changes: ``int``. Set only for an undo: the numbers of schema changes that it makes, and that it skips
            because of a conflict.
        skipped_schema_changes: ``int``.
        listed_schema_changes: ``list[PlannedSchemaChange]``. The first 100 of these changes, with the skipped ones
            first. A dry run streams all of them.
        finishes_undo: ``bool``. The undo completes an unfinished one. That reopens its classes, even if nothing else is
            left to do.
        violations: ``int``. Set only for an undo: the number of later or skipped records that violate the restored
            schema. They are kept.
        listed_violations: ``list[SchemaViolation]``. The first 1,000 of these records. A dry run streams all of them.
        violations_incomplete: ``bool``. The undo is complete, but the search for these records failed afterwards, so
            there may be more of them.
    """

    selected: int
    put_back: int
    overwritten: int
    relinked: int
    skipped: int
    omitted: int
    dangling_links: int
    created_classes: list[str]
    created_class_count: int
    atomic: bool
    reverted: int
    deleted: int
    written_since: int
    others_written_since: int
    skipped_records: list[PlannedRecord]
    schema_changes: int
    skipped_schema_changes: int
    listed_schema_changes: list[PlannedSchemaChange]
    finishes_undo: bool
    violations: int
    listed_violations: list[SchemaViolation]
    violations_incomplete: bool


class PlannedRecord(Model[recovery_job_pb2.PlannedRecord], message=recovery_job_pb2.PlannedRecord):
    """The model of the message PlannedRecord.

    Attributes:
        id: ``RID | None``.
        class_name: ``str``.
        action: ``Literal['unspecified', 'put back', 'overwrite', 'relink', 'skip', 'omit', 'conflict', 'revert',
            'delete', 'written since']``.
        detail: ``str``. A human-readable reason for CONFLICT, SKIP or OMIT, or who wrote the record later.
        fields: ``list[FieldChange]``. The first 20 fields that differ, with their current and new values. `more_fields`
            counts the remaining fields.
        more_fields: ``int``.
    """

    id: RID | None
    class_name: str
    action: Literal['unspecified', 'put back', 'overwrite', 'relink', 'skip', 'omit', 'conflict', 'revert', 'delete', 'written since']
    detail: str
    fields: list[FieldChange]
    more_fields: int


class PlannedSchemaChange(Model[recovery_job_pb2.PlannedSchemaChange], message=recovery_job_pb2.PlannedSchemaChange):
    """What an undo does with one class, property, index, record cluster or setting of the database.

    Attributes:
        description: ``str``. A human-readable description, such as "drop property Item.price".
        action: ``Literal['unspecified', 'put back', 'overwrite', 'relink', 'skip', 'omit', 'conflict', 'revert',
            'delete', 'written since']``. REVERT, SKIP or CONFLICT.
        detail: ``str``. A human-readable reason for SKIP or CONFLICT.
        records: ``int | None``. If a class or a record cluster is dropped or comes back: the number of records that it
            loses or gets back.
    """

    description: str
    action: Literal['unspecified', 'put back', 'overwrite', 'relink', 'skip', 'omit', 'conflict', 'revert', 'delete', 'written since']
    detail: str
    records: int | None


class Policy(Model[policies_pb2.Policy], message=policies_pb2.Policy):
    """A backup policy and its status.

    Attributes:
        name: ``str``.
        schedule: ``Schedule | None``.
        databases: ``list[str]``. The databases to back up. If empty, all databases.
        repository: ``str``. A repository name from the coordinator's `repositories` setting. Defaults to `default`.
        rate_limit: ``int``. `rate_limit`, `lease` and `drain` are as in CreateBackupRequest.
        lease: ``timedelta``.
        retention: ``RetentionRules | None``. If unset, all snapshots are kept.
        drill: ``Drill | None``. If unset, no restore drills are scheduled.
        drain: ``Literal['unspecified', 'auto', 'always', 'never']``.
        copy_to: ``list[str]``. The names of additional configured repositories, to which the policy's snapshots are
            copied after each backup. The retention rules apply to each repository.
        assertions: ``list[Assertion]``. Queries that each of the policy's restore drills checks. Setting an assertion
            requires RIGHT_READ on its database.
        continuous: ``timedelta``. The length of the recovery window, or 0 to disable continuous backup. Changes are
            archived within seconds, and any point in the window can be restored. Only one policy per cluster can enable
            it, and must back up all databases.
        max_loss_percent: ``int | None``. If a database loses more than this percentage of its records, the coordinator
            reports `records-lost` and pins the last good snapshot. From 1 to 100, where 100 turns the check off.
            Defaults to 50.
        paused: ``bool``.
        running: ``bool``. Whether a scheduled backup is running or waiting to start.
        job_id: ``str``. The job id of the current or most recent scheduled backup.
        next_run: ``datetime | None``. When the next backup is due, or None if none is scheduled.
        last_success: ``datetime | None``. When a scheduled or requested backup last succeeded, or None if none has.
        failures: ``int``. Failures of scheduled backups since the last success.
        alarm: ``bool``. True if all retries failed, and the policy needs an operator's attention.
        last_error: ``str``.
        events: ``list[PolicyEvent]``.
        last_verified: ``datetime | None``. Time of the last successful restore drill for a snapshot of this policy.
            None if never verified.
        drill_status: ``PolicyDrill | None``.
        verified_age: ``timedelta | None``. The time since the last successful restore drill, on the coordinator's
            clock. Unset if there was none.
        copies: ``list[PolicyCopies]``.
        warnings: ``list[str]``. Human-readable warnings about the new settings. Set only in responses to Create, Update
            and Apply.
    """

    name: str
    schedule: Schedule | None
    databases: list[str]
    repository: str
    rate_limit: int
    lease: timedelta
    retention: RetentionRules | None
    drill: Drill | None
    drain: Literal['unspecified', 'auto', 'always', 'never']
    copy_to: list[str]
    assertions: list[Assertion]
    continuous: timedelta
    max_loss_percent: int | None
    paused: bool
    running: bool
    job_id: str
    next_run: datetime | None
    last_success: datetime | None
    failures: int
    alarm: bool
    last_error: str
    events: list[PolicyEvent]
    last_verified: datetime | None
    drill_status: PolicyDrill | None
    verified_age: timedelta | None
    copies: list[PolicyCopies]
    warnings: list[str]


class PolicyChange(Model[policies_pb2.PolicyChange], message=policies_pb2.PolicyChange):
    """The effect of Apply on one policy.

    Attributes:
        action: ``Literal['unspecified', 'created', 'changed', 'unchanged']``.
        policy: ``Policy | None``. The policy after the change, without `events`.
        previous: ``PolicySpec | None``. The settings before the change. Set only if they were changed.
        loss: ``str``. A human-readable description of the protection that the change gives up. If it is set, the change
            needs `confirm`.
    """

    action: Literal['unspecified', 'created', 'changed', 'unchanged']
    policy: Policy | None
    previous: PolicySpec | None
    loss: str


class PolicyCopies(Model[policies_pb2.PolicyCopies], message=policies_pb2.PolicyCopies):
    """The copies of a policy's snapshots in one repository.

    Attributes:
        repository: ``str``.
        behind: ``bool``. True if the policy's newest snapshot has not been copied yet.
        last_success: ``datetime | None``. When this repository was last up to date, or None if it never was.
        failures: ``int``. Failures since the last success.
        last_error: ``str``.
    """

    repository: str
    behind: bool
    last_success: datetime | None
    failures: int
    last_error: str


class PolicyDrill(Model[policies_pb2.PolicyDrill], message=policies_pb2.PolicyDrill):
    """The state of a policy's restore drills.

    Attributes:
        running: ``bool``.
        drill_id: ``str``. The running drill, or the last one.
        next_run: ``datetime | None``. When the next drill is due, or None if none is scheduled.
        failures: ``int``. Failures since the last success.
        last_error: ``str``.
    """

    running: bool
    drill_id: str
    next_run: datetime | None
    failures: int
    last_error: str


class PolicyEvent(Model[policies_pb2.PolicyEvent], message=policies_pb2.PolicyEvent):
    """The model of the message PolicyEvent.

    Attributes:
        at: ``datetime | None``.
        text: ``str``. A human-readable description.
    """

    at: datetime | None
    text: str


class PolicySpec(Model[policies_pb2.PolicySpec], message=policies_pb2.PolicySpec):
    """The model of the message PolicySpec.

    Attributes:
        name: ``str``.
        schedule: ``Schedule | None``.
        databases: ``list[str]``. The databases to back up. If empty, all databases.
        repository: ``str``. A repository name from the coordinator's `repositories` setting. Defaults to `default`.
        rate_limit: ``int``. `rate_limit`, `lease` and `drain` are as in CreateBackupRequest.
        lease: ``timedelta``.
        retention: ``RetentionRules | None``. If unset, all snapshots are kept.
        drill: ``Drill | None``. If unset, no restore drills are scheduled.
        drain: ``Literal['unspecified', 'auto', 'always', 'never']``.
        copy_to: ``list[str]``. The names of additional configured repositories, to which the policy's snapshots are
            copied after each backup. The retention rules apply to each repository.
        assertions: ``list[Assertion]``. Queries that each of the policy's restore drills checks. Setting an assertion
            requires RIGHT_READ on its database.
        continuous: ``timedelta``. The length of the recovery window, or 0 to disable continuous backup. Changes are
            archived within seconds, and any point in the window can be restored. Only one policy per cluster can enable
            it, and must back up all databases.
        max_loss_percent: ``int | None``. If a database loses more than this percentage of its records, the coordinator
            reports `records-lost` and pins the last good snapshot. From 1 to 100, where 100 turns the check off.
            Defaults to 50.
    """

    name: str
    schedule: Schedule | None
    databases: list[str]
    repository: str
    rate_limit: int
    lease: timedelta
    retention: RetentionRules | None
    drill: Drill | None
    drain: Literal['unspecified', 'auto', 'always', 'never']
    copy_to: list[str]
    assertions: list[Assertion]
    continuous: timedelta
    max_loss_percent: int | None


class PromoteResponse(Model[standby_pb2.PromoteResponse], message=standby_pb2.PromoteResponse):
    """The model of the message PromoteResponse.

    Attributes:
        replication: ``Replication | None``.
        warnings: ``list[str]``. Up to 50 human-readable warnings.
        paused_policies: ``list[str]``. The policies that make no backups until they are resumed: those that were paused
            on the old primary, and those whose repository cannot be written. A staging standby resumes none.
        resumed_policies: ``list[str]``. The policies that this call has resumed.
        policies_time: ``datetime | None``. The time of the old primary's snapshot from which this call has loaded the
            policies, or None.
    """

    replication: Replication | None
    warnings: list[str]
    paused_policies: list[str]
    resumed_policies: list[str]
    policies_time: datetime | None


class ReadableSnapshot(Model[snapshot_records_pb2.ReadableSnapshot], message=snapshot_records_pb2.ReadableSnapshot):
    """The snapshot metadata that is visible to users who can read records.

    Attributes:
        id: ``str``.
        log_position: ``CheckpointPosition | None``.
        cluster_id: ``str``.
        cluster_name: ``str``.
        databases: ``list[str]``. The databases in the snapshot that the caller may read.
        complete: ``bool``. Whether the snapshot contains all of the cluster's databases.
        requested_by: ``str``. As in SnapshotSummary.
        label: ``str``.
    """

    id: str
    log_position: CheckpointPosition | None
    cluster_id: str
    cluster_name: str
    databases: list[str]
    complete: bool
    requested_by: str
    label: str


class Readiness(Model[node_pb2.Readiness], message=node_pb2.Readiness):
    """Whether a node can answer a linearizable read in time. This is independent of drains.

    Attributes:
        problem: ``str``. Why the node is not ready, for display. Empty if it is ready.
        read_delay: ``timedelta``. How long a linearizable read currently waits for the node to catch up with the
            leader. It rises several seconds before the node stops being ready. After a read has timed out, avoid the
            node until this delay is short again.
        apply_rate: ``int``. The bytes of log entries that the node applied per second, averaged over 10 s. On the
            leader, this is the rate at which clients write.
    """

    problem: str
    read_delay: timedelta
    apply_rate: int


class RecordClusterDone(Model[orientdb_files_pb2.RecordClusterDone], message=orientdb_files_pb2.RecordClusterDone):
    """All records of a record cluster have been written.

    Attributes:
        name: ``str``.
        records: ``int``.
    """

    name: str
    records: int


class RecordVersion(Model[history_pb2.RecordVersion], message=history_pb2.RecordVersion):
    """A version of a record, and the statement that wrote it.

    Attributes:
        event: ``Literal['unspecified', 'found', 'created', 'updated', 'deleted']``.
        position: ``str | None``.
        time: ``datetime | None``.
        statement_id: ``str``.
        user: ``str``.
        version: ``int``. 0 if the record is deleted.
        fields: ``list[FieldChange]``. The first 20 fields that differ from the previous version. `more_fields` counts
            the remaining fields.
        more_fields: ``int``.
        body: ``str``. The document body if it is at most 8 KiB. Otherwise it is empty, and you can read the record at
            `position`. It is a string even in JSON output, because a JSON parser might lose the precision of long
            numbers.
    """

    event: Literal['unspecified', 'found', 'created', 'updated', 'deleted']
    position: str | None
    time: datetime | None
    statement_id: str
    user: str
    version: int
    fields: list[FieldChange]
    more_fields: int
    body: str


class RecoverRequest(Model[recovery_job_pb2.RecoverRequest], message=recovery_job_pb2.RecoverRequest):
    """The model of the message RecoverRequest.

    Attributes:
        repository: ``str``. A repository name from the coordinator's `repositories` setting, such as `default`. Paths
            and URLs that are not configured there are rejected. If empty, the main repository is used.
        snapshot_id: ``str``. The snapshot to recover from. Defaults to this cluster's newest snapshot.
        policy: ``str``. Use this policy's repository, unless `repository` is set. Without `at`, the snapshot must
            belong to the policy, and `latest` is its newest one.
        database: ``str``. The name of the database in the snapshot.
        target_database: ``str``. The name of the target database in the cluster. Defaults to `database`.
        replace: ``bool``. If the target database exists, rename it and put the recovered database in its place. Only
            for a whole database.
        selection: ``RecoverySelection | None``. The classes and records for a partial recovery. If unset, the whole
            database is recovered.
        undo: ``UndoSelection | None``. The statements to undo. An undo is a partial recovery. The coordinator chooses
            the snapshot, and `database` may be empty.
        on_conflict: ``Literal['unspecified', 'fail', 'skip', 'overwrite']``. How a partial recovery handles later
            changes, duplicate keys and constraint violations. By default, it fails.
        allow_steps: ``bool``. Allow a partial recovery to write in several steps if concurrent changes keep its atomic
            write from succeeding.
        force: ``bool``. Proceed despite STATEMENT_UNFINISHED or REPEATED_RECOVERY_UNSAFE.
        dry_run: ``bool``. Check everything and report each change, but change nothing.
        max_response_bytes: ``int``. The maximum message size in bytes. Defaults to 4 MiB.
        source_cluster: ``str``. The name or id of the cluster that `latest` refers to. Defaults to this cluster, if the
            repository contains its snapshots.
        request_id: ``str``. An idempotency key of up to 100 characters. A retry with the same id follows the original
            job.
        upload_id: ``str``. Recover from a file that was sent with Upload, instead of from a repository.
        expected_cluster_id: ``str``. If set, a coordinator of any other cluster rejects the request with WRONG_CLUSTER.
        change_limit: ``int``. The approximate maximum number of changes to report in the dry run of a partial recovery,
            or 0 for no limit.
        at: ``RecoveryTarget | None``. Recover to this point in time, instead of to the time of the snapshot.
        point: ``ResolvedTarget | None``. The recovery point that `at` resolves to. The coordinator sets it once per
            job. Ignored in requests.
        protects_later_writes: ``bool``. `snapshot_id` stands for `latest`, so fail with LATEST_LOSES_WRITES instead of
            losing later writes. The coordinator sets this when it resolves `latest`. To run exactly what a dry run has
            shown, repeat it with that snapshot's id.
    """

    repository: str
    snapshot_id: str
    policy: str
    database: str
    target_database: str
    replace: bool
    selection: RecoverySelection | None
    undo: UndoSelection | None
    on_conflict: Literal['unspecified', 'fail', 'skip', 'overwrite']
    allow_steps: bool
    force: bool
    dry_run: bool
    max_response_bytes: int
    source_cluster: str
    request_id: str
    upload_id: str
    expected_cluster_id: str
    change_limit: int
    at: RecoveryTarget | None
    point: ResolvedTarget | None
    protects_later_writes: bool


class Recovery(Model[recovery_job_pb2.Recovery], message=recovery_job_pb2.Recovery):
    """The details of a recovery or undo job.

    Attributes:
        request: ``RecoverRequest | None``. The request, with the id of the snapshot that was chosen.
        progress: ``RecoveryProgress | None``.
        report: ``RecoveryReport | None``. Set only if the job succeeded.
        writing: ``bool``. Whether the job may have started writing.
        version_floor: ``int``. The minimum version of records written by a multi-step or OVERWRITE recovery, or 0 if
            nothing was written yet. A job that repeats an unfinished request inherits this value, so that it can
            recognise the records already written.
        start_index: ``int``. The log index of the last read before the first write. It is set and inherited with
            `version_floor`.
        closes_security: ``bool``. Set for a partial recovery or an undo whose user lacks RIGHT_SECURITY. It fails if it
            would read or change OrientDB's security classes.
        grant: ``DatabaseGrant | None``. The requester's grant for `request.database`, which must include the database
            in the backup. Unset if the requester may use any database with that name.
        source_database_id: ``int``. The `Database.id` of the database in the backup. 0 if the backup is not open yet,
            or belongs to another cluster.
        origin: ``DataOrigin | None``. The backup that is read. For an undo, the state before its statements. Unset
            until the backup is open.
    """

    request: RecoverRequest | None
    progress: RecoveryProgress | None
    report: RecoveryReport | None
    writing: bool
    version_floor: int
    start_index: int
    closes_security: bool
    grant: DatabaseGrant | None
    source_database_id: int
    origin: DataOrigin | None


class RecoveryProgress(Model[recovery_job_pb2.RecoveryProgress], message=recovery_job_pb2.RecoveryProgress):
    """The model of the message RecoveryProgress.

    Attributes:
        step: ``str``. The current step, such as `load`, for display.
        done: ``int``. Progress in records. `total` is 0 if the step does not report progress.
        total: ``int``.
    """

    step: str
    done: int
    total: int


class RecoveryReport(Model[recovery_job_pb2.RecoveryReport], message=recovery_job_pb2.RecoveryReport):
    """What a recovery did or, in a dry run, would do. It contains no record values.

    Attributes:
        database: ``str``. The target database.
        records: ``int``. The number of records that were written.
        whole_database: ``WholeDatabaseReport | None``.
        part: ``PartReport | None``.
        statement_id: ``str``. The statement id of a partial recovery, which you can use to undo it, or 0 if nothing was
            written.
    """

    database: str
    records: int
    whole_database: WholeDatabaseReport | None
    part: PartReport | None
    statement_id: str


class RecoverySelection(Model[recovery_job_pb2.RecoverySelection], message=recovery_job_pb2.RecoverySelection):
    """Selects the records for a partial recovery.

    Attributes:
        classes: ``list[str]``.
        records: ``list[RID]``.
        where: ``str``. An SQL condition, evaluated against the records in the snapshot.
        with_links: ``int``. Also recover missing records that the selected ones link to, up to this depth.
    """

    classes: list[str]
    records: list[RID]
    where: str
    with_links: int


class RecoveryTarget(Model[recovery_target_pb2.RecoveryTarget], message=recovery_target_pb2.RecoveryTarget):
    """The target of a point-in-time recovery, as specified by the user. It requires continuous backup. A request with a
    target also specifies a snapshot id. With `latest`, the coordinator chooses the base snapshot. With an explicit id,
    the archived changes are replayed on top of that snapshot.

    Attributes:
        time: ``datetime | None``. The state after the last change up to this time.
        position: ``str | None``. The state after the change at this position.
        end: ``bool | None``. The latest state that can be restored from the repository.
        before_statement: ``str | None``. The state before the first change of the statement with this id.
        name: ``str | None``. The state at the restore point with this name.
        relative: ``bool``. `time` was computed from the current time, as for "10 minutes ago". If a restore with such a
            target is repeated after an interruption, it keeps the recovery point of its first attempt.
        fallback_time: ``datetime | None``. With `name`: a time, which applies if no restore point or label has ever had
            that name.
    """

    time: datetime | None
    position: str | None
    end: bool | None
    before_statement: str | None
    name: str | None
    relative: bool
    fallback_time: datetime | None


class RefusedRemoval(Model[retention_pb2.RefusedRemoval], message=retention_pb2.RefusedRemoval):
    """The model of the message RefusedRemoval.

    Attributes:
        snapshot_id: ``str``.
        reason: ``str``.
    """

    snapshot_id: str
    reason: str


class ReleaseSpaceResponse(Model[node_pb2.ReleaseSpaceResponse], message=node_pb2.ReleaseSpaceResponse):
    """The model of the message ReleaseSpaceResponse.

    Attributes:
        views: ``int``. The number of views that were closed, and the number of checkpoints that were deleted.
        checkpoints: ``int``.
    """

    views: int
    checkpoints: int


class Repair(Model[node_pb2.RepairStatus.Repair], message=node_pb2.RepairStatus.Repair):
    """The model of the message Repair.

    Attributes:
        finished: ``datetime | None``.
        cause: ``str``. A description of the damage. It contains no record data.
    """

    finished: datetime | None
    cause: str


class RepairStatus(Model[node_pb2.RepairStatus], message=node_pb2.RepairStatus):
    """The results of comparing a node with the other replicas, and its repair history. During a repair, the node
    rejects every call with NODE_REPAIRING.

    Attributes:
        repairs: ``list[Repair]``. The repairs of the store and of the Raft log in the last 24 hours, oldest first.
        compared_index: ``int``. The log index of the last comparison since the node started, or 0 if there was none.
        tied_nodes: ``list[int]``. The voters whose rolling checksums differ from this node's, if no majority agrees
            with either side. A store and its copy count once, until the other side has agreed with them. During a tie,
            this node's store is not copied.
        obstacle: ``str``. If the store is damaged or has diverged, the reason why its repair has not started.
        store_replaced: ``datetime | None``. When a repair last replaced the store. None if never.
    """

    repairs: list[Repair]
    compared_index: int
    tied_nodes: list[int]
    obstacle: str
    store_replaced: datetime | None


class ReplicaLease(Model[node_pb2.ReplicaLease], message=node_pb2.ReplicaLease):
    """A time-limited claim on one node, either for maintenance or for a backup.

    Attributes:
        node_id: ``int``.
        owner: ``str``.
        reason: ``str``.
        acquired: ``datetime | None``. Log time.
        expires: ``datetime | None``.
        epoch: ``int``. The log index at which the lease was granted. It acts as a fencing token: later leases have
            higher epochs, and requests with an old epoch are rejected.
        keep_serving: ``bool``. If true, this lease does not drain the node, and only lets the backup use the node's
            checkpoint. Never set in a maintenance lease.
    """

    node_id: int
    owner: str
    reason: str
    acquired: datetime | None
    expires: datetime | None
    epoch: int
    keep_serving: bool


class Replication(Model[changes_pb2.Replication], message=changes_pb2.Replication):
    """The role of a cluster, as replicated state.

    Attributes:
        role: ``Literal['unspecified', 'primary', 'standby', 'demoted']``.
        source: ``StandbySource | None``. Set if the cluster is or was a standby. `cursor` then shows how much of the
            archive it has applied.
        cursor: ``ArchiveCursor | None``.
        demoted_at: ``str | None``. Only for a demoted cluster: the position of the demotion in its own log.
        successor_id: ``str``. Only for a demoted cluster: the id of the standby that was promoted. Empty if none is
            known.
        open_statements: ``list[OpenStatement]``. The primary's statements that were only partially applied at `cursor`.
            Lists up to 20, from the preceding hour.
    """

    role: Literal['unspecified', 'primary', 'standby', 'demoted']
    source: StandbySource | None
    cursor: ArchiveCursor | None
    demoted_at: str | None
    successor_id: str
    open_statements: list[OpenStatement]


class RepositoryProtection(Model[node_pb2.RepositoryProtection], message=node_pb2.RepositoryProtection):
    """The identity, encryption and locks of a repository.

    Attributes:
        id: ``str``. A random id, generated when the repository is created. In a request, an empty id matches any
            repository with at least this protection.
        encrypted: ``bool``.
        lock_days: ``int``. The number of days for which a new snapshot is locked against deletion, or 0 if snapshots
            are not locked.
    """

    id: str
    encrypted: bool
    lock_days: int


class RepositoryStatus(Model[snapshots_pb2.RepositoryStatus], message=snapshots_pb2.RepositoryStatus):
    """The model of the message RepositoryStatus.

    Attributes:
        name: ``str``.
        address: ``str``.
        expected: ``RepositoryProtection | None``. The identity and protection that the cluster has recorded. If the id
            is empty, the address is new, and this is the minimum required protection.
        actual: ``RepositoryProtection | None``. The current identity and protection. Unset if the coordinator cannot
            open the repository.
        error_reason: ``str``. The error reason if the repository cannot be used, and otherwise empty. `error_fields`
            contains the details.
        error_fields: ``dict[str, str]``.
        kits: ``KitReceipts | None``. Unset if the coordinator cannot open the repository.
        stored_bytes: ``int | None``. The total size of snapshots and change files. Set only with `measure`, and if the
            listing succeeds within 10 s.
        daily_sizes: ``list[int]``. How many of `stored_bytes` were already written 30 days ago, 29 days ago, and so on
            until now. Objects that have been deleted are not counted on any day. Empty if `stored_bytes` is not set.
        address_with_profile: ``str``. `address` with the profile whose credentials the coordinator uses, if it has one.
    """

    name: str
    address: str
    expected: RepositoryProtection | None
    actual: RepositoryProtection | None
    error_reason: str
    error_fields: dict[str, str]
    kits: KitReceipts | None
    stored_bytes: int | None
    daily_sizes: list[int]
    address_with_profile: str


class RepositoryWait(Model[node_pb2.RepositoryWait], message=node_pb2.RepositoryWait):
    """A pending repository request.

    Attributes:
        operation: ``str``. For example "writing packs/…".
        elapsed: ``timedelta``. The time since the request started or, if there is a problem, since the problem started.
        problem: ``str``. A human-readable cause of the outage. Empty while the request is within its deadline.
        is_overdue: ``bool``. The request is past its deadline and cannot time out by itself, because a hung mount
            returns no error.
    """

    operation: str
    elapsed: timedelta
    problem: str
    is_overdue: bool


class RequestRate(Model[node_pb2.RequestRate], message=node_pb2.RequestRate):
    """The number of client requests to one node's Records service in each complete second, oldest first. Both lists
    have the same length, and are shorter than requested if the node started recently. Each part of a Combine call
    counts as one request. Rejected requests and the coordinators' own requests are not counted.

    Attributes:
        reads: ``list[int]``.
        writes: ``list[int]``.
        age: ``timedelta``. How long ago the last reported second ended. Use it to align the data of nodes whose clocks
            differ.
    """

    reads: list[int]
    writes: list[int]
    age: timedelta


class ResolvedTarget(Model[recovery_target_pb2.ResolvedTarget], message=recovery_target_pb2.ResolvedTarget):
    """The recovery point that a target resolves to: a snapshot, plus the archived changes up to a position.

    Attributes:
        snapshot_id: ``str``.
        cluster_id: ``str``.
        position: ``str | None``.
        time: ``datetime | None``. A time at which the cluster was in this state.
        warnings: ``list[str]``. Human-readable warnings, for example that the position is in the middle of a statement,
            or is followed by a gap.
        fallback_snapshot_id: ``str``. An earlier snapshot from which the same position can be restored if `snapshot_id`
            is damaged. Empty if there is none.
    """

    snapshot_id: str
    cluster_id: str
    position: str | None
    time: datetime | None
    warnings: list[str]
    fallback_snapshot_id: str


class ResolvedUndo(Model[recovery_job_pb2.ResolvedUndo], message=recovery_job_pb2.ResolvedUndo):
    """The statements that an UndoSelection resolves to.

    Attributes:
        total: ``StatementSummary | None``. The combined summary of all statements, with the id of the oldest.
        count: ``int``. The number of statements to undo.
        ids: ``list[str]``. The statements to undo, in the order of their last writes. Empty if there are more than
            10,000, which `period` alone identifies.
        period: ``StatementPeriod | None``. Set unless the statements were selected by id.
        schema_ids: ``list[str]``. The selected schema changes that the undo skipped below cluster level 5. Only jobs of
            versions up to 0.7.0 have any.
        had_steps: ``bool``. Whether any of the statements consisted of several writes.
        database_id: ``int``. The `Database.id` of the database that the statements in `ids` changed. Unset if `ids` is
            empty.
        earlier_ranges: ``list[ArchiveRange]``. The history from the recovery point to the first selected write. Empty
            unless the statements ran between a promotion and the first snapshot after it.
        selected_ranges: ``list[ArchiveRange]``. The history from the first selected write to the last.
        later_ranges: ``list[ArchiveRange]``. The rest of the history.
        unarchived_range: ``ArchiveRange | None``. Set if the cluster has no archive yet, and no database has changed
            since its promotion. These changes are needed only to resume an interrupted attempt.
    """

    total: StatementSummary | None
    count: int
    ids: list[str]
    period: StatementPeriod | None
    schema_ids: list[str]
    had_steps: bool
    database_id: int
    earlier_ranges: list[ArchiveRange]
    selected_ranges: list[ArchiveRange]
    later_ranges: list[ArchiveRange]
    unarchived_range: ArchiveRange | None


class RestoreExclusions(Model[node_pb2.RestoreExclusions], message=node_pb2.RestoreExclusions):
    """The parts of a snapshot that a restore excludes.

    Attributes:
        databases: ``list[str]``.
        indexes: ``list[str]``. The indexes to exclude, each as DATABASE/INDEX.
        users: ``bool``. Exclude users, roles and tokens.
        staging: ``bool``. The new cluster is for staging. It need not continue the old cluster's backups, so its
            policies may stay paused.
        revocations: ``bool``. Do not apply the revocations that followed the recovery point, so that revoked tokens and
            passwords work again.
        revoked_access: ``RevokedAccess | None``. Set by the coordinator, and ignored in a RestoreSnapshotRequest. A
            node's status shows it only to daemons.
    """

    databases: list[str]
    indexes: list[str]
    users: bool
    staging: bool
    revocations: bool
    revoked_access: RevokedAccess | None


class RestoreNodeRequest(Model[node_pb2.RestoreNodeRequest], message=node_pb2.RestoreNodeRequest):
    """What a coordinator asks one node to restore. The node reports it afterwards, in `NodeStatus.restored_by`.

    Attributes:
        repository: ``str``.
        protection: ``RepositoryProtection | None``. The node rejects a repository that does not match. If unset, the
            node checks only against its own key.
        snapshot_id: ``str``.
        cluster_id: ``str``. The id of the new cluster.
        members: ``list[Member]``.
        exclusions: ``RestoreExclusions | None``.
        with_users: ``bool``. Restore the users in the snapshot. If false, they are only verified. All members must
            receive the same value.
        until: ``str | None``. Also load the archived changes after the snapshot, up to this position.
        standby: ``StandbySource | None``. If set, the new cluster is a standby that follows this archive.
        repository_name: ``str``. The coordinator's name for the repository, and the content id of the snapshot. The
            node only records them.
        content_id: ``str``.
        is_drill: ``bool``. The restore is a drill. It is never retried on this node, so the node does not keep its
            downloads.
    """

    repository: str
    protection: RepositoryProtection | None
    snapshot_id: str
    cluster_id: str
    members: list[Member]
    exclusions: RestoreExclusions | None
    with_users: bool
    until: str | None
    standby: StandbySource | None
    repository_name: str
    content_id: str
    is_drill: bool


class RestorePlan(Model[node_pb2.RestorePlan], message=node_pb2.RestorePlan):
    """What a restore loads into the new cluster.

    Attributes:
        with_users: ``bool``. Whether the users in the snapshot are restored.
        staging: ``bool``. Whether the request or a node's configuration specifies a staging cluster.
        snapshot_id: ``str``. The snapshot that the nodes load.
        point: ``ResolvedTarget | None``. The recovery point that `at` resolves to. Unset if only the snapshot is
            restored.
        manifest: ``str``. The manifest of the snapshot, without its objects and policy settings.
        protection: ``RepositoryProtection | None``.
        newer_repository: ``str``. Another repository that contains newer data than the one that is used, if any.
        newer_repository_end: ``datetime | None``. The time up to which that repository reaches.
        omits_later_changes: ``bool``. The snapshot was chosen by its id, although changes may have been archived after
            it.
        finished_node_ids: ``list[int]``. If the restore continues an interrupted one: the nodes that have already
            finished.
        standby_promoted: ``bool``. Those nodes formed a standby, which has since been promoted.
        revoked_access: ``RevokedAccess | None``.
        point_manifest: ``str``. See RestoreProgress. Set only by PlanRestore.
        origin: ``DataOrigin | None``.
    """

    with_users: bool
    staging: bool
    snapshot_id: str
    point: ResolvedTarget | None
    manifest: str
    protection: RepositoryProtection | None
    newer_repository: str
    newer_repository_end: datetime | None
    omits_later_changes: bool
    finished_node_ids: list[int]
    standby_promoted: bool
    revoked_access: RevokedAccess | None
    point_manifest: str
    origin: DataOrigin | None


class RestorePoint(Model[recovery_target_pb2.RestorePoint], message=recovery_target_pb2.RestorePoint):
    """A log position that a user has named. It exists as long as the recovery window covers the position.

    Attributes:
        name: ``str``. Empty in the response of RestorePoints.Wait.
        cluster_id: ``str``.
        position: ``str | None``.
        time: ``datetime | None``. The time that the log had reached. On an idle cluster, it can be two seconds behind
            the call.
        user: ``str``. Who created it. Empty if the cluster has no users.
        repository: ``str``. The repository whose archive contains it. Only Create and Wait set this field and
            `retention`.
        retention: ``str``. A human-readable description of how long it lasts, and of when it reaches the copies of the
            repository.
    """

    name: str
    cluster_id: str
    position: str | None
    time: datetime | None
    user: str
    repository: str
    retention: str


class RestoreProgress(Model[node_pb2.RestoreProgress], message=node_pb2.RestoreProgress):
    """The model of the message RestoreProgress.

    Attributes:
        node_id: ``int``.
        pages_total: ``int``.
        pages_done: ``int``.
        bytes_read: ``int``.
        records: ``int``.
        index_entries: ``int``.
        done: ``bool``.
        step: ``Literal['unspecified', 'load', 'index', 'check', 'copy']``.
        records_checked: ``int``.
        repository_wait: ``RepositoryWait | None``. Set while the node is waiting for a repository request.
        failure: ``str``. Why the restore failed on this node, if it did. The other nodes continue. Set by the
            coordinator.
        exclusions: ``RestoreExclusions | None``. The parts of the snapshot that the node excludes.
        plan: ``RestorePlan | None``. The coordinator sends the plan in a message of its own, before any node starts.
        point_manifest: ``str``. A manifest that describes the state at the recovery point, and references no objects.
            Set only if archived changes are restored, once they have been read.
    """

    node_id: int
    pages_total: int
    pages_done: int
    bytes_read: int
    records: int
    index_entries: int
    done: bool
    step: Literal['unspecified', 'load', 'index', 'check', 'copy']
    records_checked: int
    repository_wait: RepositoryWait | None
    failure: str
    exclusions: RestoreExclusions | None
    plan: RestorePlan | None
    point_manifest: str


class RetentionDecision(Model[retention_pb2.RetentionDecision], message=retention_pb2.RetentionDecision):
    """The model of the message RetentionDecision.

    Attributes:
        snapshot_id: ``str``.
        at: ``datetime | None``. The time of the snapshot's log position.
        keep: ``bool``.
        reasons: ``list[str]``. All reasons why the snapshot is kept or deleted.
        repository: ``str``. The name of the repository that contains the snapshot. Set only by `Plan` and `Apply`.
    """

    snapshot_id: str
    at: datetime | None
    keep: bool
    reasons: list[str]
    repository: str


class RetentionRules(Model[policies_pb2.RetentionRules], message=policies_pb2.RetentionRules):
    """Which snapshots to keep. Retention deletes all others. If all values are 0, it deletes nothing.

    Attributes:
        keep_last: ``int``.
        hourly: ``int``. Keep the last snapshot from each of the N most recent hours that have a snapshot. `daily`,
            `weekly`, `monthly` and `yearly` work the same way. Periods are based on the schedule's time zone.
        daily: ``int``.
        weekly: ``int``.
        monthly: ``int``.
        yearly: ``int``.
        within: ``timedelta``. Keep all snapshots that are younger than this.
        minimum: ``int``. Keep at least this many snapshots, regardless of the other rules. Defaults to 1.
    """

    keep_last: int
    hourly: int
    daily: int
    weekly: int
    monthly: int
    yearly: int
    within: timedelta
    minimum: int


class RevokedAccess(Model[node_pb2.RevokedAccess], message=node_pb2.RevokedAccess):
    """The access that the users of a recovery point lost afterwards, and that a restore does not bring back.

    Attributes:
        users: ``list[UserRevocation]``. Sorted by name.
        known_until: ``datetime | None``. All revocations up to this time are included. None if none were looked for.
        is_current: ``bool``. Whether the archive was read to its end without a gap.
    """

    users: list[UserRevocation]
    known_until: datetime | None
    is_current: bool


class Schedule(Model[policies_pb2.Schedule], message=policies_pb2.Schedule):
    """The model of the message Schedule.

    Attributes:
        cron: ``str | None``. A five-field cron expression, evaluated in the time zone `zone`.
        every: ``timedelta | None``.
        zone: ``str``. An IANA time zone name. Defaults to UTC or, for a drill, to the policy's time zone.
        jitter: ``timedelta``. Backups of policies with the same schedule are spread over this time.
        overlap: ``Literal['unspecified', 'skip', 'wait', 'cancel']``.
        missed: ``Literal['unspecified', 'run once', 'skip']``.
        retries: ``int | None``. The number of retries after a failure. If all fail, the policy raises an alarm.
            Defaults to 3, or to 0 for a drill.
        retry_pause: ``timedelta``. The delay before the first retry, which doubles with each further retry. Defaults to
            one minute.
    """

    cron: str | None
    every: timedelta | None
    zone: str
    jitter: timedelta
    overlap: Literal['unspecified', 'skip', 'wait', 'cancel']
    missed: Literal['unspecified', 'run once', 'skip']
    retries: int | None
    retry_pause: timedelta


class SchemaViolation(Model[recovery_job_pb2.SchemaViolation], message=recovery_job_pb2.SchemaViolation):
    """A record that an undo keeps, although it violates a constraint or a property type of the restored schema.

    Attributes:
        id: ``RID | None``.
        class_name: ``str``.
        detail: ``str``. A human-readable description of its first violation, without values.
    """

    id: RID | None
    class_name: str
    detail: str


class ScrubStatus(Model[node_pb2.ScrubStatus], message=node_pb2.ScrubStatus):
    """The status of the scrub, which periodically reads a node's whole store to detect damage.  They are based on the
    node's clock.

    Attributes:
        period: ``timedelta``. The scrub interval. Damage is detected within this time.
        completed: ``datetime | None``. When the last clean pass finished, or None if this store has not had one.
        deadline: ``datetime | None``. The scrub is overdue if the next pass has not finished by this time.
        started: ``datetime | None``. When the current pass started, or None if no pass is running.
        damage: ``str``. The damage that the last pass found, if any. The description contains no record data.
        obstacle: ``str``. What is blocking the pass, if anything.
    """

    period: timedelta
    completed: datetime | None
    deadline: datetime | None
    started: datetime | None
    damage: str
    obstacle: str


class SnapshotDetails(Model[snapshots_pb2.SnapshotDetails], message=snapshots_pb2.SnapshotDetails):
    """The model of the message SnapshotDetails.

    Attributes:
        id: ``str``.
        content_id: ``str``. A digest that depends only on the records, so snapshots with identical content have the
            same content id.
        log_position: ``CheckpointPosition | None``.
        cluster_id: ``str``.
        node_id: ``int``. The replica that was backed up.
        started: ``datetime | None``.
        ended: ``datetime | None``.
        pages: ``int``.
        pages_uploaded: ``int``. The number of pages uploaded. The remaining pages were already in the repository.
        records: ``int``.
        bytes_raw: ``int``. Size of all pages before compression.
        bytes_uploaded: ``int``. As `BackupReport.uploaded_bytes`. For a snapshot from version 0.6.0 or earlier, only
            the packs are counted.
        bytes_downloaded: ``int``. Pack bytes that the backup downloaded from the repository, mostly signatures for
            computing deltas.
        delta_pages: ``int``. The number of pages stored as deltas against an older version.
        databases: ``list[str]``.
        complete: ``bool``. Whether the snapshot contains all of the cluster's databases.
        verified: ``datetime | None``. Time of the last successful restore drill, if no later one has failed. None if
            never verified.
        policy: ``str``. The policy whose retention and copies apply to the snapshot, if any.
        requested_by: ``str``. Who requested the snapshot: a user name, `(schedule)`, `(coordinator)`, or `(anonymous)`
            in a cluster without users. Empty for requests that were made before this was recorded.
        label: ``str``. The label of the request, if any.
        pinned: ``str``. Why the snapshot is pinned. Retention never deletes a pinned snapshot. Empty if not pinned.
        damage: ``str``. If set, the reason why the manifest is unreadable. The snapshot cannot be restored, and only
            `id` is filled in.
        cluster_name: ``str``. The name of the cluster that the snapshot was taken from.
        protection: ``RepositoryProtection | None``. The encryption and lock settings of the snapshot's repository.
        manifest: ``str``. The manifest, exactly as stored in the repository. For callers who may not read all
            databases, its policies are reduced to their names.
        point: ``ResolvedTarget | None``. The recovery point that `at` resolves to.
        sole_base_end: ``datetime | None``. The end of the period that can be restored only from this snapshot. None if
            there is no such period.
        origin: ``DataOrigin | None``. The repository, the cluster and the time of the data.
    """

    id: str
    content_id: str
    log_position: CheckpointPosition | None
    cluster_id: str
    node_id: int
    started: datetime | None
    ended: datetime | None
    pages: int
    pages_uploaded: int
    records: int
    bytes_raw: int
    bytes_uploaded: int
    bytes_downloaded: int
    delta_pages: int
    databases: list[str]
    complete: bool
    verified: datetime | None
    policy: str
    requested_by: str
    label: str
    pinned: str
    damage: str
    cluster_name: str
    protection: RepositoryProtection | None
    manifest: str
    point: ResolvedTarget | None
    sole_base_end: datetime | None
    origin: DataOrigin | None


class SnapshotExplanation(Model[snapshots_pb2.SnapshotExplanation], message=snapshots_pb2.SnapshotExplanation):
    """The model of the message SnapshotExplanation.

    Attributes:
        decision: ``RetentionDecision | None``.
        policy: ``str``. The policy that started the backup. Empty for a manual backup.
    """

    decision: RetentionDecision | None
    policy: str


class SnapshotSummary(Model[snapshots_pb2.SnapshotSummary], message=snapshots_pb2.SnapshotSummary):
    """The model of the message SnapshotSummary.

    Attributes:
        id: ``str``.
        content_id: ``str``. A digest that depends only on the records, so snapshots with identical content have the
            same content id.
        log_position: ``CheckpointPosition | None``.
        cluster_id: ``str``.
        node_id: ``int``. The replica that was backed up.
        started: ``datetime | None``.
        ended: ``datetime | None``.
        pages: ``int``.
        pages_uploaded: ``int``. The number of pages uploaded. The remaining pages were already in the repository.
        records: ``int``.
        bytes_raw: ``int``. Size of all pages before compression.
        bytes_uploaded: ``int``. As `BackupReport.uploaded_bytes`. For a snapshot from version 0.6.0 or earlier, only
            the packs are counted.
        bytes_downloaded: ``int``. Pack bytes that the backup downloaded from the repository, mostly signatures for
            computing deltas.
        delta_pages: ``int``. The number of pages stored as deltas against an older version.
        databases: ``list[str]``.
        complete: ``bool``. Whether the snapshot contains all of the cluster's databases.
        verified: ``datetime | None``. Time of the last successful restore drill, if no later one has failed. None if
            never verified.
        policy: ``str``. The policy whose retention and copies apply to the snapshot, if any.
        requested_by: ``str``. Who requested the snapshot: a user name, `(schedule)`, `(coordinator)`, or `(anonymous)`
            in a cluster without users. Empty for requests that were made before this was recorded.
        label: ``str``. The label of the request, if any.
        pinned: ``str``. Why the snapshot is pinned. Retention never deletes a pinned snapshot. Empty if not pinned.
        damage: ``str``. If set, the reason why the manifest is unreadable. The snapshot cannot be restored, and only
            `id` is filled in.
        cluster_name: ``str``. The name of the cluster that the snapshot was taken from.
        protection: ``RepositoryProtection | None``. The encryption and lock settings of the snapshot's repository.
    """

    id: str
    content_id: str
    log_position: CheckpointPosition | None
    cluster_id: str
    node_id: int
    started: datetime | None
    ended: datetime | None
    pages: int
    pages_uploaded: int
    records: int
    bytes_raw: int
    bytes_uploaded: int
    bytes_downloaded: int
    delta_pages: int
    databases: list[str]
    complete: bool
    verified: datetime | None
    policy: str
    requested_by: str
    label: str
    pinned: str
    damage: str
    cluster_name: str
    protection: RepositoryProtection | None


class SpaceHolder(Model[node_pb2.SpaceHolder], message=node_pb2.SpaceHolder):
    """A view or checkpoint that prevents obsolete table files from being deleted.

    Attributes:
        kind: ``Literal['unspecified', 'view', 'backup', 'state transfer']``.
        name: ``str``. The client's address for a view, the epoch for a backup, and the checkpoint's id for a state
            transfer.
        age: ``timedelta``. How long a view has been open.
        bytes: ``int``. The approximate number of bytes held. Several holders may share the same bytes.
    """

    kind: Literal['unspecified', 'view', 'backup', 'state transfer']
    name: str
    age: timedelta
    bytes: int


class StandbySource(Model[changes_pb2.StandbySource], message=changes_pb2.StandbySource):
    """The archive that a standby follows.

    Attributes:
        cluster_id: ``str``.
        timeline_id: ``str``.
        repository: ``str``. The repository name, as configured on the standby's coordinators.
        with_users: ``bool``. Whether changes to users are replicated too.
        staging: ``bool``. Whether this is a staging standby. Promoting it is only a rehearsal, and writes no promotion
            marker.
    """

    cluster_id: str
    timeline_id: str
    repository: str
    with_users: bool
    staging: bool


class StateChange(Model[node_pb2.StateChange], message=node_pb2.StateChange):
    """A change of the serving state, for display.

    Attributes:
        state: ``Literal['unspecified', 'serving', 'draining', 'drained', 'catching up', 'awaiting restore', 'not
            ready', 'backups only']``.
        at: ``datetime | None``. The time on the node's clock.
        reason: ``str``.
    """

    state: Literal['unspecified', 'serving', 'draining', 'drained', 'catching up', 'awaiting restore', 'not ready', 'backups only']
    at: datetime | None
    reason: str


class StateTransferStatus(Model[node_pb2.StateTransferStatus], message=node_pb2.StateTransferStatus):
    """A state transfer, in which a node sends its store to a node that is new, far behind, or being repaired.

    Attributes:
        node_id: ``int``. The receiver.
        obstacle: ``str``. What may prevent the transfer from finishing, other than a lack of disk space.
        sender_id: ``int``. The node that started the transfer as the leader. It finishes the transfer even if it loses
            leadership.
        checkpoint_id: ``str``. The id of the checkpoint. Empty until the receiver has accepted one.
        checkpoint_index: ``int``. The last log entry that the checkpoint contains.
        total_bytes: ``int``. The size of the checkpoint.
        received_bytes: ``int``. How much of the checkpoint has arrived.
        bytes_per_second: ``int``. The average rate over about ten seconds.
        needed_free_bytes: ``int``. If the checkpoint does not fit on the receiver's disk: the free space that it needs,
            including the reserve.
        free_bytes: ``int``. If the checkpoint does not fit on the receiver's disk: the free space that it has.
        installing: ``bool``. The receiver has all files, and is verifying their records or installing them.
        installed: ``bool``. Only between nodes: the receiver has installed the checkpoint, and is waiting for the
            entries that follow it.
    """

    node_id: int
    obstacle: str
    sender_id: int
    checkpoint_id: str
    checkpoint_index: int
    total_bytes: int
    received_bytes: int
    bytes_per_second: int
    needed_free_bytes: int
    free_bytes: int
    installing: bool
    installed: bool


class StatementPeriod(Model[changes_pb2.StatementPeriod], message=changes_pb2.StatementPeriod):
    """Identifies any number of statements without listing them: those that changed a database after one position, up to
    and including another one. Undos do not count.

    Attributes:
        database_id: ``int``.
        user: ``str | None``. If unset, the statements of all users.
        after: ``TimelinePosition | None``.
        until: ``TimelinePosition | None``.
    """

    database_id: int
    user: str | None
    after: TimelinePosition | None
    until: TimelinePosition | None


class StatementSummary(Model[history_pb2.StatementSummary], message=history_pb2.StatementSummary):
    """A summary of what a statement or transaction changed in one database. It contains no record values and no SQL
    text.

    Attributes:
        id: ``str``.
        user: ``str``. Empty if the cluster has no users.
        database: ``str``. The name of the database after the statement.
        first: ``str | None``. The positions and times of the statement's first and last writes.
        last: ``str | None``.
        first_time: ``datetime | None``.
        last_time: ``datetime | None``.
        created: ``int``. Record counts. A record counts once, even if several writes changed it: as deleted if it was
            deleted in the end, and otherwise as created if it was created. `deleted` includes
            `DefinitionChange.dropped_records`.
        updated: ``int``.
        deleted: ``int``.
        classes: ``list[str]``. The 10 classes with the most changed records. `more_classes` counts the remaining
            classes.
        more_classes: ``int``.
        changes_schema: ``bool``. Whether the statement created, altered, renamed or dropped the database.
        drops_records: ``bool``. Whether the statement dropped the database or any record clusters. The affected classes
            are listed in `classes`.
        irreversible: ``bool``. Whether the statement imported records, or created, renamed or dropped the database. No
            undo can revert that.
        description: ``str``. A human-readable summary, such as "updated 3 Item (price)". Only GetHistory sets
            `description` and `fields`, because they require RIGHT_READ.
        fields: ``list[str]``. The changed fields that `description` mentions, such as "Item.price".
    """

    id: str
    user: str
    database: str
    first: str | None
    last: str | None
    first_time: datetime | None
    last_time: datetime | None
    created: int
    updated: int
    deleted: int
    classes: list[str]
    more_classes: int
    changes_schema: bool
    drops_records: bool
    irreversible: bool
    description: str
    fields: list[str]


class StepProgress(Model[jobs_pb2.StepProgress], message=jobs_pb2.StepProgress):
    """The progress of one job step. A backup spends nearly all of its time in the `snapshot` step.

    Attributes:
        percent: ``int``. 0 to 100. It stays 0 if `total` is unknown.
        remaining: ``timedelta | None``. The estimated time remaining, based on the last 30 seconds. Unset while the
            rate or `total` is unknown.
        done: ``int``.
        total: ``int``. 0 if unknown.
        unit: ``str``. The unit of `done` and `total`: `pages`, `packs`, `records` or `entries`. Empty if the step does
            not count its work.
        uploaded_bytes: ``int``. Only for a backup: the bytes that this attempt has uploaded so far.
        repository_wait: ``RepositoryWait | None``. Set while a repository request is failing, or has been pending for
            several seconds.
        waiting_for: ``str``. Only in the `queue` step of a backup: a human-readable description of the backups that it
            is waiting for.
    """

    percent: int
    remaining: timedelta | None
    done: int
    total: int
    unit: str
    uploaded_bytes: int
    repository_wait: RepositoryWait | None
    waiting_for: str


class TimelinePosition(Model[changes_pb2.TimelinePosition], message=changes_pb2.TimelinePosition):
    """A position in a history, which continues in another timeline after each promotion of a standby.

    Attributes:
        timeline_id: ``str``.
        position: ``str | None``.
    """

    timeline_id: str
    position: str | None


class Token(Model[users_pb2.Token], message=users_pb2.Token):
    """The model of the message Token.

    Attributes:
        token: ``str``. The secret. It is not stored, and not shown again.
        info: ``TokenInfo | None``.
    """

    token: str
    info: TokenInfo | None


class TokenInfo(Model[users_pb2.TokenInfo], message=users_pb2.TokenInfo):
    """The model of the message TokenInfo.

    Attributes:
        id: ``str``. The first 16 hexadecimal digits of the token's SHA-256 hash, which are not secret. The replicated
            state stores the full hash.
        description: ``str``.
        created: ``datetime | None``.
        expires: ``datetime | None``. When the token expires, or None if it never does.
    """

    id: str
    description: str
    created: datetime | None
    expires: datetime | None


class UndoSelection(Model[recovery_job_pb2.UndoSelection], message=recovery_job_pb2.UndoSelection):
    """Selects statements or transactions from the history of one database in this cluster: by id, since a time, or
    since a name. Only a selection by id includes undos.

    Attributes:
        statement_ids: ``list[str]``. At most 10,000, in any order.
        user: ``str | None``. Only the statements of this user.
        since: ``datetime | None``. Selects every statement that wrote at or after this time. Statements are selected in
            full. Requires either `user`, or both a database and an end.
        since_name: ``str``. Selects every write after a restore point, or after a snapshot that is named by its label
            or id. Requires `user` or a database.
        until: ``datetime | None``. With `since` or `since_name`: only the statements that had begun by this time.
            Defaults to now.
        until_name: ``str``. Instead of `until`: only the statements that had begun before this restore point or
            snapshot.
        since_fallback: ``datetime | None``. With `since_name`: a time, which applies if nothing has ever had that name.
        until_fallback: ``datetime | None``. Like `since_fallback`, for `until_name`.
        period: ``StatementPeriod | None``. To undo exactly the statements that a dry run has shown, repeat its request
            with its `resolved.period`.
        finish: ``bool``. Instead of all other fields: the statements of the unfinished undo in
            `RecoverRequest.database`. Its conflict rule applies, unless the request has one.
        resolved: ``ResolvedUndo | None``. The selected statements. The coordinator sets this field once per job.
            Ignored in requests.
    """

    statement_ids: list[str]
    user: str | None
    since: datetime | None
    since_name: str
    until: datetime | None
    until_name: str
    since_fallback: datetime | None
    until_fallback: datetime | None
    period: StatementPeriod | None
    finish: bool
    resolved: ResolvedUndo | None


class UnpinSnapshotResponse(Model[snapshots_pb2.UnpinSnapshotResponse], message=snapshots_pb2.UnpinSnapshotResponse):
    """The model of the message UnpinSnapshotResponse.

    Attributes:
        pins: ``int``. The number of removed pins.
        snapshot_id: ``str``. The full id, even if the request contained a short id.
        reasons: ``list[str]``. The reason and owner of each removed pin, for at most 20 pins.
        accepted_losses: ``list[str]``. The database and policy of each loss of records that was accepted, for display.
            At most 20 are listed.
    """

    pins: int
    snapshot_id: str
    reasons: list[str]
    accepted_losses: list[str]


class UploadResponse(Model[recoveries_pb2.UploadResponse], message=recoveries_pb2.UploadResponse):
    """The model of the message UploadResponse.

    Attributes:
        received: ``int | None``. The number of file bytes received so far.
        upload_id: ``str | None``.
    """

    received: int | None
    upload_id: str | None


class User(Model[users_pb2.User], message=users_pb2.User):
    """The model of the message User.

    Attributes:
        name: ``str``.
        roles: ``list[Literal['unspecified', 'reader', 'writer', 'developer', 'monitor', 'backup', 'operator', 'admin',
            'purger', 'auditor']]``.
        databases: ``list[str]``. The databases that the user was given, including suspended grants. If empty, all
            databases.
        locked: ``bool``. If true, the user cannot log in, and existing tokens are rejected.
        created: ``datetime | None``.
        tokens: ``list[TokenInfo]``.
        has_password: ``bool``. Whether the user has a password. Set only in responses.
        grants: ``list[DatabaseGrant]``. What each name in `databases` stands for, sorted by name. Ignored in requests.
            Below cluster level 6, a name may have no grant, and then stands for every database with that name.
    """

    name: str
    roles: list[Literal['unspecified', 'reader', 'writer', 'developer', 'monitor', 'backup', 'operator', 'admin', 'purger', 'auditor']]
    databases: list[str]
    locked: bool
    created: datetime | None
    tokens: list[TokenInfo]
    has_password: bool
    grants: list[DatabaseGrant]


class UserRevocation(Model[node_pb2.UserRevocation], message=node_pb2.UserRevocation):
    """What one user lost after a recovery point.

    Attributes:
        user: ``str``.
        deleted: ``bool``.
        password: ``bool``. The password was changed, so the user is restored without one.
        token_ids: ``list[str]``. The `TokenInfo.id` of each revoked token.
        remaining: ``User | None``. Set if the user was locked, or lost a right or a database: the `roles`, `databases`,
            `grants` and `locked` to restore. A user who has lost all databases is locked.
    """

    user: str
    deleted: bool
    password: bool
    token_ids: list[str]
    remaining: User | None


class VerifyProgress(Model[snapshots_pb2.VerifyProgress], message=snapshots_pb2.VerifyProgress):
    """The model of the message VerifyProgress.

    Attributes:
        pages_total: ``int``.
        pages_done: ``int``.
        bytes_read: ``int``.
        done: ``bool``.
        repository_wait: ``RepositoryWait | None``. Set in the messages that the coordinator sends while a request to
            the repository is pending.
    """

    pages_total: int
    pages_done: int
    bytes_read: int
    done: bool
    repository_wait: RepositoryWait | None


class VoteDelay(Model[node_pb2.VoteDelay], message=node_pb2.VoteDelay):
    """After a power failure has cut off the end of its log, a node votes only for the most up-to-date log among the
    voters, until it has caught up with a leader.

    Attributes:
        awaited_node_ids: ``list[int]``. The voters that have not reported where their logs end, and that the node is
            still waiting for.
        longest_log_node_id: ``int``. The reachable node with the most up-to-date log, or 0 if no reported log is ahead
            of this node's log.
    """

    awaited_node_ids: list[int]
    longest_log_node_id: int


class WholeDatabaseReport(Model[recovery_job_pb2.WholeDatabaseReport], message=recovery_job_pb2.WholeDatabaseReport):
    """The model of the message WholeDatabaseReport.

    Attributes:
        replaced_database: ``str``. The new name of the replaced database, or its current name in a dry run. Empty if no
            database is replaced.
        replaced_records: ``int``. The number of records in the replaced database.
        missing_indexes: ``list[str]``. Indexes that are missing from the snapshot, because their build was still
            running or had failed.
        can_undo_instead: ``bool``. Set only in a dry run: an undo could revert the changes instead. The replaced
            database is a later state of the recovered one, and an unbroken archive leads from the recovery point to the
            present.
        suspended_users: ``list[str]``. The users whose grants are suspended, because the replaced database is a
            different one than the recovered database.
    """

    replaced_database: str
    replaced_records: int
    missing_indexes: list[str]
    can_undo_instead: bool
    suspended_users: list[str]
