"""The results of `Coordinator`, `client.admin`, `client.users` and `client.audit`.

Each is a dict whose keys are also attributes. Times are `datetime` in UTC, durations are `timedelta`, and states are
strings. A time or a part that is not set is None.
"""
# Generated from proto/. Do not edit.

from __future__ import annotations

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


class ApplyRetentionResponse(Model[retention_pb2.ApplyRetentionResponse], message=retention_pb2.ApplyRetentionResponse):
    """If the answer would have more than 4 MiB, `decisions` is missing; if necessary, `refused` and `removed` too.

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
        time: ``datetime | None``. The standby has all changes before this time on the clocks of the primary.
        file_number: ``int``. The number and the digest of the last change file that is completely applied. Empty
            digest: there is none yet.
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
        until: ``str | None``. Not set: up to the end of the archive.
    """

    timeline_id: str
    after: str | None
    until: str | None


class Assertion(Model[drill_job_pb2.Assertion], message=drill_job_pb2.Assertion):
    """A query that a drill runs on the restored data. The drill fails unless it returns at least one row, and nothing
    but the value true. Callers with RIGHT_MONITOR see the query and whether it is true, but no other values.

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
        number: ``int``. Counts the entries of a chain from 1, without gaps.
        previous_hash: ``str``. The SHA-256 of the entry before this one: of its message with the fields in the order of
            their numbers, and with the keys of `subject` in the order of their bytes. Empty in the first entry.
        time: ``datetime | None``. When the call ended, by the clock of the daemon. For a read of many records: when it
            began.
        user: ``str``. Empty: unknown, because the call was refused.
        source: ``str``. The address of the caller, without its port. `A via B`: the caller B has said that it calls for
            its client A.
        daemon: ``str``. The daemon that received the call: the name in its certificate.
        call: ``str``. Such as `Databases/Drop`. Empty: entries that the daemon could not keep, or refused calls from
            too many sources.
        subject: ``dict[str, str]``. The fields of the request, such as `database` or `roles`, without secrets and
            records.
        result: ``str``. `OK`, or the reason of the error. `STARTED`: a read of many records, whose end is not recorded,
            or a job whose caller did not wait for its end.
        count: ``int``. More than 1: so many equal refusals, counted for a minute.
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
        leads: ``bool``. It is the leader. If it is to be drained, another node must become the leader first.
        reason: ``str``. The reasons for and against this replica, as text for people.
        drained: ``bool``. Whether the replica would be drained, and why, as text for people. The same for all
            candidates.
        drain_reason: ``str``.
    """

    node_id: int
    eligible: bool
    leads: bool
    reason: str
    drained: bool
    drain_reason: str


class BackupReport(Model[backup_job_pb2.BackupReport], message=backup_job_pb2.BackupReport):
    """What only the job of a backup has. The job succeeds if its snapshot is published. What its steps wait for, in the
    usual order: check the repository takes writes choose a replica can be backed up leadership another node leads; only
    if the chosen replica leads and is to be drained acquire the lease on the replica drain the replica reports that it
    is drained; only if it is to be drained propose the checkpoint command is in the log: its log position is that of
    the snapshot checkpoint the replica has its checkpoint at this log position snapshot the pages are in the
    repository, and the other replicas are verified fence the lease is renewed once more publish the manifest is in the
    repository settle it is known whether the manifest was written; only after a failure or a takeover release the lease
    is released return the replica serves clients A new attempt begins with `check` again.

    Attributes:
        request: ``CreateBackupRequest | None``. The request, with the coordinator's defaults. Answers leave out
            `databases`.
        manual_run: ``bool``. An operator has started this run of the policy.
        node_id: ``int``. The replica that is read. 0: not chosen yet.
        epoch: ``int``. The epoch of the lease on this replica: see `ReplicaLease`. 0: none yet.
        drained: ``bool``. Whether the replica was drained, and why, as text for people.
        drain_reason: ``str``.
        replicas: ``int``. Number of voters in the cluster, healthy or not.
        confirmed_nodes: ``list[int]``. Nodes that had the same content as the snapshot at its log position, including
            the replica itself.
        diverged_nodes: ``list[int]``. Nodes whose content differed from the majority in any attempt, or whose store is
            damaged.
        failed_nodes: ``list[int]``. Nodes on which the job has failed, even if it then succeeded on another node.
        failed_attempts: ``int``. An attempt that a takeover has ended does not count.
        publication: ``Literal['unspecified', 'in doubt', 'done']``.
        reread_reason: ``str``. Not empty: the pages did not match the rolling checksums in this way, so the replica
            read all records again.
        clients: ``ClientImpact | None``. The effect on clients. Missing as long as it is not known.
        data_bytes: ``int``. The size of the databases in the snapshot, and the bytes that the repository lacked.
        uploaded_bytes: ``int``.
    """

    request: CreateBackupRequest | None
    manual_run: bool
    node_id: int
    epoch: int
    drained: bool
    drain_reason: str
    replicas: int
    confirmed_nodes: list[int]
    diverged_nodes: list[int]
    failed_nodes: list[int]
    failed_attempts: int
    publication: Literal['unspecified', 'in doubt', 'done']
    reread_reason: str
    clients: ClientImpact | None
    data_bytes: int
    uploaded_bytes: int


class ChangeLogStatus(Model[changes_pb2.ChangeLogStatus], message=changes_pb2.ChangeLogStatus):
    """If the change log is off, no field is set.

    Attributes:
        enabled: ``bool``.
        enabled_at: ``str | None``. The command that turned the change log on. For a promotion, the position just before
            it.
        complete_after: ``str | None``. The change log has all changes after this position. It is `enabled_at` until
            changes are trimmed.
        last: ``str | None``. The position of the newest change, even if it is trimmed. `enabled_at` if there was none.
        bytes: ``int``. The size of the changes before compression.
        limit_bytes: ``int``. Above this size the leader trims the oldest changes, even if they are not archived.
        archived: ``str | None``. All archives contain the changes up to this position. Not set: none was reported.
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
        time: ``datetime | None``. When the command was proposed on the clocks of a majority.
        epoch: ``int``.
    """

    term: int
    index: int
    time: datetime | None
    epoch: int


class ClientImpact(Model[backup_job_pb2.ClientImpact], message=backup_job_pb2.ClientImpact):
    """The effect of a backup on client calls.

    Attributes:
        before: ``ClientWait | None``. Latencies before the replica was drained, and after that.
        during: ``ClientWait | None``.
        timeline: ``list[LatencyPoint]``. The latencies over time, for a chart. At most 120 points, so each covers some
            seconds of a long backup. Only in answers about one job.
    """

    before: ClientWait | None
    during: ClientWait | None
    timeline: list[LatencyPoint]


class ClientWait(Model[backup_job_pb2.ClientWait], message=backup_job_pb2.ClientWait):
    """The model of the message ClientWait.

    Attributes:
        seconds: ``int``. The number of seconds that were measured.
        reads: ``int``.
        reads_p50: ``timedelta``.
        reads_p99: ``timedelta``.
        writes: ``int``.
        writes_p50: ``timedelta``.
        writes_p99: ``timedelta``.
    """

    seconds: int
    reads: int
    reads_p50: timedelta
    reads_p99: timedelta
    writes: int
    writes_p50: timedelta
    writes_p99: timedelta


class ClusterAncestor(Model[node_pb2.ClusterAncestor], message=node_pb2.ClusterAncestor):
    """The model of the message ClusterAncestor.

    Attributes:
        cluster_id: ``str``.
        index: ``int``. The last index of its log that its successor took over.
        end_index: ``int``. The last index of its log that the repository had when its successor was restored. 0:
            unknown.
        takeover: ``ClusterTakeover | None``. Set if its successor was its standby, and was promoted. Not set after a
            restore, a salvage or a rehearsal.
    """

    cluster_id: str
    index: int
    end_index: int
    takeover: ClusterTakeover | None


class ClusterLevel(Model[node_pb2.ClusterLevel], message=node_pb2.ClusterLevel):
    """The level of a cluster says which commands may be in its log. It rises by itself when all members support the
    next one. A node that does not support it cannot be a member.

    Attributes:
        level: ``int``.
        version: ``str``. The version of the leader that raised the level. Empty: the level has never risen.
        held: ``bool``. An operator holds the level, so that the nodes can return to the previous version.
    """

    level: int
    version: str
    held: bool


class ClusterTakeover(Model[node_pb2.ClusterTakeover], message=node_pb2.ClusterTakeover):
    """Where a promoted standby left the archive of its primary.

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
        waiting: ``int``. Objects that are not deleted yet. Their grace period is not over, or a running backup may use
            them.
        waiting_bytes: ``int``.
        superseded: ``bool``. Another collection was running, and this one stopped.
    """

    removed: int
    removed_bytes: int
    waiting: int
    waiting_bytes: int
    superseded: bool


class CreateBackupRequest(Model[backup_job_pb2.CreateBackupRequest], message=backup_job_pb2.CreateBackupRequest):
    """The model of the message CreateBackupRequest.

    Attributes:
        repository: ``str``. A name from the coordinator's configuration. Empty: the main repository.
        databases: ``list[str]``. Empty: all.
        node_id: ``int``. The replica to read. 0: the coordinator chooses.
        lease: ``timedelta``. After this time without a sign of life from the coordinator, the drained replica returns
            to service. 3 s to 24 h. 0: the coordinator's default.
        rate_limit: ``int``. Maximum bytes read per second. 0: no limit.
        drain: ``Literal['unspecified', 'auto', 'always', 'never']``.
        cluster_id: ``str``. The expected cluster. If the coordinator belongs to another one, the request is refused
            with WRONG_CLUSTER. Empty: no check.
        create_repository: ``bool``. Create the repository even if this cluster has published snapshots there and the
            directory is now empty. Otherwise such a backup is refused with REPOSITORY_MISSING, because the file system
            may not be mounted. The new repository gets the locks of the old one. An encrypted one is never created this
            way. Needs RIGHT_PROTECTION.
        full: ``bool``. Read and upload all records, and share no object with other snapshots.
        request_id: ``str``. An id that the caller chooses for each backup, at most 100 characters. If the answer is
            lost, repeat the request with the same id. It then follows the job that the first request started. Without
            an id, it would start another backup. A different request with a used id is refused with REQUEST_ID_REUSED.
            The coordinators know the ids of the last 1,000 jobs.
    """

    repository: str
    databases: list[str]
    node_id: int
    lease: timedelta
    rate_limit: int
    drain: Literal['unspecified', 'auto', 'always', 'never']
    cluster_id: str
    create_repository: bool
    full: bool
    request_id: str


class DiskLatency(Model[node_pb2.DiskLatency], message=node_pb2.DiskLatency):
    """How fast a node writes its Raft log.

    Attributes:
        path: ``str``. The data directory.
        fsync: ``timedelta``. The recent mean time of a write with its fsync. A larger write counts with its time for 1
            MiB.
        pending: ``timedelta``. How long the current write has been running. 0: none is running.
        slow: ``bool``. The disk has been much slower than the disk of another node, or very slow, for some time.
        hanging: ``bool``. The current write has been running for so long that the node refuses reads and writes.
    """

    path: str
    fsync: timedelta
    pending: timedelta
    slow: bool
    hanging: bool


class DiskSpace(Model[node_pb2.DiskSpace], message=node_pb2.DiskSpace):
    """Free space on the disk that has the node's data.

    Attributes:
        free_bytes: ``int``.
        reserve_bytes: ``int``. The free space that the node keeps. Below it, the node accepts no writes, and leads only
            if no other node can. It is `disk_reserve`, or more if a compaction needs more.
        full: ``bool``.
        ballast_bytes: ``int``. The size of the ballast file. 0: there is none.
        dropped_bytes: ``int``. About how many bytes of dropped data await their compaction.
        holders: ``list[SpaceHolder]``. What keeps dropped data on the disk, or any old tables on a full disk. At most
            ten, checkpoints first.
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
    """What only the job of a restore drill has. The job succeeds if it verifies its snapshot. Its steps: choose, start,
    restore, count, assert, stop, check, record, prove, replay, clean.

    Attributes:
        assertions: ``list[Assertion]``. Only stored. Answers leave them out, because a query may quote records.
        content_id: ``str``.
        parts: ``list[DrillPart]``. The completed steps, in order.
        records: ``int``.
        bytes_raw: ``int``. Size of the snapshot's pages before compression.
        index_entries: ``int``.
        links: ``int``. Links to existing records, and links to missing ones.
        dangling_links: ``int``.
        proven_from_snapshot_id: ``str``. With continuous backup: this earlier snapshot and the changes after it have
            given the snapshot of the drill.
        restored_end: ``ResolvedTarget | None``. With continuous backup: the end of the archive, which the drill has
            also restored.
    """

    assertions: list[Assertion]
    content_id: str
    parts: list[DrillPart]
    records: int
    bytes_raw: int
    index_entries: int
    links: int
    dangling_links: int
    proven_from_snapshot_id: str
    restored_end: ResolvedTarget | None


class FieldChange(Model[history_pb2.FieldChange], message=history_pb2.FieldChange):
    """A top-level field with two values.

    Attributes:
        name: ``str``.
        before: ``str``. As JSON. Long values are cut, and end with `…`. Empty: the field is missing.
        after: ``str``.
    """

    name: str
    before: str
    after: str


class FileNotice(Model[orientdb_files_pb2.FileNotice], message=orientdb_files_pb2.FileNotice):
    """The model of the message FileNotice.

    Attributes:
        text: ``str``. For people.
        facts: ``str``. For programs: a JSON object.
    """

    text: str
    facts: str


class FileProgress(Model[orientdb_files_pb2.FileProgress], message=orientdb_files_pb2.FileProgress):
    """The model of the message FileProgress.

    Attributes:
        title: ``str``. The current step: Check, Import...
        done: ``int``.
        total: ``int``. 0: not known.
        unit: ``str``. The unit of `done` and `total`.
    """

    title: str
    done: int
    total: int
    unit: str


class GetHistoryResponse(Model[history_pb2.GetHistoryResponse], message=history_pb2.GetHistoryResponse):
    """The model of the message GetHistoryResponse.

    Attributes:
        statements: ``list[StatementSummary]``. Newest first.
        versions: ``list[RecordVersion]``.
        more: ``bool``. There are earlier ones. Ask again with `until`.
        warnings: ``list[str]``. For people: which times the archive lacks.
    """

    statements: list[StatementSummary]
    versions: list[RecordVersion]
    more: bool
    warnings: list[str]


class ImportResponse(Model[orientdb_files_pb2.ImportResponse], message=orientdb_files_pb2.ImportResponse):
    """The model of the message ImportResponse.

    Attributes:
        received: ``int | None``. Number of received bytes of the file.
        progress: ``FileProgress | None``.
        message: ``FileNotice | None``.
        report: ``str | None``. The result, as `quiesce import --output json` prints it. Large results come in several
            parts: join them.
    """

    received: int | None
    progress: FileProgress | None
    message: FileNotice | None
    report: str | None


class Job(Model[jobs_pb2.Job], message=jobs_pb2.Job):
    """A job. The coordinators store this message in the cluster.

    Attributes:
        id: ``str``. Empty in the dry run of a recovery.
        state: ``Literal['unspecified', 'running', 'succeeded', 'failed', 'cancelled']``.
        step: ``str``. What a backup or a restore drill waits for; `done` after the end. A client must accept steps that
            it does not know.
        kind: ``Literal['unspecified', 'backup', 'recovery', 'drill']``.
        repository: ``str``. The snapshot that a backup makes or a restore drill tests. Each attempt of a backup has a
            new snapshot id.
        snapshot_id: ``str``.
        started: ``datetime | None``. `ended` is None while the job runs.
        ended: ``datetime | None``.
        error: ``JobError | None``. Only with FAILED and CANCELLED. The error of a recovery says whether anything was
            changed.
        events: ``list[JobEvent]``.
        policy: ``str``. The policy that started the job. Empty: a manual job.
        user: ``str``. Who has started a recovery. Empty: the cluster has no users.
        attempts: ``int``. 1, and one more each time that the job has started again, such as after a takeover.
        cancelling: ``bool``. The job was asked to end.
        request_id: ``str``. The id that the caller gave its request, and a digest of the request. Answers leave the
            digest out.
        request_digest: ``str``.
        progress: ``StepProgress | None``. How far the current step is. Missing if the step does not count its work, and
            after the end.
        backup: ``BackupReport | None``.
        recovery: ``Recovery | None``.
        drill: ``DrillReport | None``.
    """

    id: str
    state: Literal['unspecified', 'running', 'succeeded', 'failed', 'cancelled']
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
    """The error with which a job has failed.

    Attributes:
        reason: ``str``.
        fields: ``dict[str, str]``.
        message: ``str``.
        shows_records: ``bool``. It may quote values of records. Then callers without RIGHT_READ get only the fields
            that have names and ids.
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
        text: ``str``. For people.
    """

    at: datetime | None
    step: str
    text: str


class JobProgress(Model[jobs_pb2.JobProgress], message=jobs_pb2.JobProgress):
    """A message in the stream of a job. One is sent for each new step and each new event. Within a step, one is sent
    when the percentage has changed, but at most once a second, and every 10 seconds while the job reports the same
    percentage.

    Attributes:
        job_id: ``str``. Empty in the dry run of a recovery.
        step: ``str``. What the job does now, or `done`. A client must accept steps that it does not know.
        progress: ``StepProgress | None``. Missing if the step does not count its work.
        events: ``list[JobEvent]``. The events that no earlier message of this stream has reported.
        job: ``Job | None``. The job, only in the first and the last message. It lacks `events` and
            `backup.clients.timeline`; Jobs.Get has both.
        changes: ``PartChanges | None``. Only in the dry run of a recovery, and only for callers with RIGHT_READ. Such a
            message has no other field.
    """

    job_id: str
    step: str
    progress: StepProgress | None
    events: list[JobEvent]
    job: Job | None
    changes: PartChanges | None


class KitReceiptStatus(Model[snapshots_pb2.KitReceiptStatus], message=snapshots_pb2.KitReceiptStatus):
    """Whether a recovery kit is current. The coordinator knows only its receipt, which contains no secret.

    Attributes:
        file: ``str``. The path of the kit on the machine that wrote it. May be empty.
        written: ``datetime | None``.
        has_keys: ``bool``. The kit has all master keys, and none of its keys was removed.
        has_address: ``bool``. The kit has the address that the coordinator uses.
        has_authority: ``bool``. The kit has the certificate authorities of `quiesce certs` that the coordinator trusts,
            and no others.
    """

    file: str
    written: datetime | None
    has_keys: bool
    has_address: bool
    has_authority: bool


class KitReceipts(Model[snapshots_pb2.KitReceipts], message=snapshots_pb2.KitReceipts):
    """The recovery kits that contain a repository: the latest one of each cluster.

    Attributes:
        receipts: ``list[KitReceiptStatus]``.
    """

    receipts: list[KitReceiptStatus]


class LatencyPoint(Model[backup_job_pb2.LatencyPoint], message=backup_job_pb2.LatencyPoint):
    """The highest p99 latency of a second, since the previous point. 0: there were no calls.

    Attributes:
        at: ``datetime | None``.
        reads_p99: ``timedelta``.
        writes_p99: ``timedelta``.
    """

    at: datetime | None
    reads_p99: timedelta
    writes_p99: timedelta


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
        learner: ``bool``. Receives the log and serves reads, but has no vote.
        nobackup: ``bool``. Backups never choose this node. `nobackup` and `backup_priority` are set only in the node's
            own answers.
        internal_port: ``int``. The port for the other nodes. Only in answers; 0: not known.
    """

    node_id: int
    address: str
    match_index: int | None
    active: bool | None
    backup_priority: int
    learner: bool
    nobackup: bool
    internal_port: int


class MemberList(Model[node_pb2.MemberList], message=node_pb2.MemberList):
    """The model of the message MemberList.

    Attributes:
        members: ``list[Member]``.
        leader_id: ``int``. 0: no leader is known.
        cluster_id: ``str``. Random. It changes with each restore, salvage and new installation.
        removed_node_ids: ``list[int]``. Ids of removed nodes, ascending.
        level: ``ClusterLevel | None``.
        drained_node_id: ``int``. Send new calls to other nodes than this one. 0: no node is drained.
        applied_index: ``int``. The log index at which `drained_node_id` was read. Of two answers, the one with the
            greater index is right. 0: from a version that does not report the drained node.
        cluster_name: ``str``. The name that the operator chose.
        ancestors: ``list[ClusterAncestor]``. The clusters from which this one was restored or salvaged, the nearest
            first.
        standby: ``bool``. The cluster is a standby, so the index of an ancestor still advances.
        demoted: ``bool``. The cluster was a primary, and refuses writes.
        successor_id: ``str``. The promoted standby that has replaced this cluster. Empty: none is known.
        primary_id: ``str``. Only for a standby that is not for staging: the cluster that it follows.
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
        successor_id: ``int``. It is greater by a multiple of 1,000. So the successor may use the configuration and the
            certificate of the node.
        address: ``str``. The address of the successor, as in AddNodeRequest.
    """

    node_id: int
    successor_id: int
    address: str


class NodeStatus(Model[node_pb2.NodeStatus], message=node_pb2.NodeStatus):
    """The model of the message NodeStatus.

    Attributes:
        node_id: ``int``.
        cluster_id: ``str``. Empty: the node waits for a restore, or for the other initial members.
        address: ``str``.
        role: ``Literal['unspecified', 'follower', 'candidate', 'leader']``.
        serving: ``Literal['unspecified', 'serving', 'draining', 'drained', 'catching up', 'awaiting restore']``.
        term: ``int``.
        leader_id: ``int``. 0: no leader is known.
        commit_index: ``int``.
        applied_index: ``int``.
        first_log_index: ``int``.
        log_bytes: ``int``.
        lease: ``ReplicaLease | None``.
        log_time: ``datetime | None``. Log time.
        members: ``list[Member]``.
        version: ``str``.
        checkpoints: ``list[int]``. Epochs whose checkpoints are on this node.
        state_changes: ``list[StateChange]``.
        disk: ``DiskSpace | None``.
        disk_latency: ``DiskLatency | None``.
        certificate_expires: ``datetime | None``. When the certificate of this node expires. None: it has none.
        authority_expires: ``datetime | None``. When the first of the authorities in the chain of that certificate
            expires. None: not known.
        certificate_name: ``str``. The common name in that certificate.
        sas_token_expires: ``datetime | None``. When the shared access signature expires with which this node uses
            Azure. None: it has none, or that is not known.
        supported_level: ``int``. The highest level that this node supports.
        cluster_level: ``ClusterLevel | None``.
        clock: ``datetime | None``. The clock of this node when it answered.
        cluster_name: ``str``. Empty: a node without a configured name that waits for a restore.
        long_reads: ``int``. The scans and views that have been open on this node for more than a moment.
        diverged_nodes: ``list[int]``. Members that differ from the majority or are damaged, ascending. They serve no
            reads: their state is DRAINED.
        staging: ``bool``. Only while the node waits for a restore: it is configured for a staging cluster.
        authority_fingerprints: ``list[str]``. Only while the node waits for a restore: the certificate authorities that
            it trusts, as in a manifest.
        prepared_cluster_ids: ``list[str]``. Only while the node waits for a restore: the clusters for which it was
            prepared, and in which it never took part.
        restored_by: ``RestoreNodeRequest | None``. The request that has restored this node, without `repository` and
            `protection`. Missing: there was none.
        change_log: ``ChangeLogStatus | None``.
        scrub: ``ScrubStatus | None``. Missing: a node without data.
        state_transfers: ``list[StateTransferStatus]``. Only from the leader.
        replication: ``Replication | None``.
        repair: ``RepairStatus | None``.
    """

    node_id: int
    cluster_id: str
    address: str
    role: Literal['unspecified', 'follower', 'candidate', 'leader']
    serving: Literal['unspecified', 'serving', 'draining', 'drained', 'catching up', 'awaiting restore']
    term: int
    leader_id: int
    commit_index: int
    applied_index: int
    first_log_index: int
    log_bytes: int
    lease: ReplicaLease | None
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
    sas_token_expires: datetime | None
    supported_level: int
    cluster_level: ClusterLevel | None
    clock: datetime | None
    cluster_name: str
    long_reads: int
    diverged_nodes: list[int]
    staging: bool
    authority_fingerprints: list[str]
    prepared_cluster_ids: list[str]
    restored_by: RestoreNodeRequest | None
    change_log: ChangeLogStatus | None
    scrub: ScrubStatus | None
    state_transfers: list[StateTransferStatus]
    replication: Replication | None
    repair: RepairStatus | None


class OpenStatement(Model[changes_pb2.OpenStatement], message=changes_pb2.OpenStatement):
    """A statement of which a standby has applied only some writes.

    Attributes:
        statement_id: ``str``.
        database_id: ``int``. Not the name, because users without a right to the database can see this message in the
            status.
        time: ``datetime | None``. The time of its latest write.
    """

    statement_id: str
    database_id: int
    time: datetime | None


class OtherSnapshots(Model[snapshots_pb2.OtherSnapshots], message=snapshots_pb2.OtherSnapshots):
    """The snapshots of other lineages that a request is about.

    Attributes:
        count: ``int``.
        cluster_ids: ``list[str]``. At most 100.
        newest_snapshot_id: ``str``.
        policies: ``list[str]``. The policies that made them, at most 100.
        archive_diverged: ``bool``. AcceptLoss: the archive has changes that the cluster lacks, so the cluster begins a
            new timeline.
        window_short: ``bool``. AcceptLoss: the recovery window is shorter than the policy says, and the request accepts
            that loss.
    """

    count: int
    cluster_ids: list[str]
    newest_snapshot_id: str
    policies: list[str]
    archive_diverged: bool
    window_short: bool


class PartChanges(Model[recovery_job_pb2.PartChanges], message=recovery_job_pb2.PartChanges):
    """Some changes of the recovery of a part. Conflicts come first. A record can have several actions.

    Attributes:
        records: ``list[PlannedRecord]``.
    """

    records: list[PlannedRecord]


class PartReport(Model[recovery_job_pb2.PartReport], message=recovery_job_pb2.PartReport):
    """The numbers are of records.

    Attributes:
        selected: ``int``. Those of the selection in the snapshot, without the records that edges and links bring.
        put_back: ``int``. As in RecordAction.
        overwritten: ``int``.
        relinked: ``int``.
        skipped: ``int``.
        omitted: ``int``.
        dangling_links: ``int``. The links from records that are put back or overwritten to records that stay missing.
        created_classes: ``list[str]``. The first 20 of the dropped classes that come back, and the number of all. They
            are created before the first write.
        created_class_count: ``int``.
        atomic: ``bool``. All records change in one write. False: clients can see a part of the changes, and so can an
            interrupted recovery.
        reverted: ``int``. Only in an undo, as in RecordAction. `overwritten` and `skipped` then count the records with
            conflicts.
        deleted: ``int``.
        written_since: ``int``. The records that were written after the undone statements, or after an unfinished
            recovery. Only in the dry run of an undo: the other records of the database that were, up to 10,000.
        others_written_since: ``int``.
        skipped_records: ``list[PlannedRecord]``. The first 1,000 of the skipped and omitted records, with the reasons,
            without fields. A dry run streams all.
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


class PlannedRecord(Model[recovery_job_pb2.PlannedRecord], message=recovery_job_pb2.PlannedRecord):
    """The model of the message PlannedRecord.

    Attributes:
        id: ``RID | None``.
        class_name: ``str``.
        action: ``Literal['unspecified', 'put back', 'overwrite', 'relink', 'skip', 'omit', 'conflict', 'revert',
            'delete', 'written since']``.
        detail: ``str``. For people: the reason of CONFLICT, SKIP and OMIT, or who has written the record since.
        fields: ``list[FieldChange]``. The first 20 fields that differ, with their live and their new values, and the
            number of the others.
        more_fields: ``int``.
    """

    id: RID | None
    class_name: str
    action: Literal['unspecified', 'put back', 'overwrite', 'relink', 'skip', 'omit', 'conflict', 'revert', 'delete', 'written since']
    detail: str
    fields: list[FieldChange]
    more_fields: int


class Policy(Model[policies_pb2.Policy], message=policies_pb2.Policy):
    """The model of the message Policy.

    Attributes:
        name: ``str``.
        schedule: ``Schedule | None``.
        databases: ``list[str]``. Empty: all.
        repository: ``str``. A name from the coordinator's configuration. Empty: `default`.
        rate_limit: ``int``. `rate_limit`, `lease` and `drain` are as in CreateBackupRequest.
        lease: ``timedelta``.
        retention: ``RetentionRules | None``. Not set: all snapshots stay.
        drill: ``Drill | None``. Not set: there are no scheduled restore drills.
        drain: ``Literal['unspecified', 'auto', 'always', 'never']``.
        copy_to: ``list[str]``. Other names from the coordinator's configuration. The snapshots of the policy are copied
            to these repositories after each backup. The retention rules apply to each repository.
        assertions: ``list[Assertion]``. Each restore drill of the policy checks these. A request that sets one needs
            RIGHT_READ in its database.
        continuous: ``timedelta``. Continuous backup: all changes go to the repository within seconds, and each time of
            this period stays restorable. 0: off. Only one policy of a cluster can have it, and that policy backs up all
            databases.
        paused: ``bool``.
        running: ``bool``. A backup runs, or waits to start.
        job_id: ``str``. The job of that backup, or of the last one.
        next_run: ``datetime | None``. None: no backup is planned.
        last_success: ``datetime | None``. None: no backup has succeeded yet.
        failures: ``int``. Failures since the last success.
        alarm: ``bool``. All attempts have failed. An operator must act.
        last_error: ``str``.
        events: ``list[PolicyEvent]``.
        last_verified: ``datetime | None``. Time of the last successful restore drill for a snapshot of this policy.
            None: never verified.
        drill_status: ``PolicyDrill | None``.
        verified_age: ``timedelta | None``. The time since then, on the coordinator's clock. Not set: never verified.
        copies: ``list[PolicyCopies]``.
        warnings: ``list[str]``. Only in answers to Create and Update: what the caller should know about the new
            settings. For people.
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


class PolicyCopies(Model[policies_pb2.PolicyCopies], message=policies_pb2.PolicyCopies):
    """The copies of a policy's snapshots in one repository.

    Attributes:
        repository: ``str``.
        behind: ``bool``. The newest snapshot of the policy is not copied yet.
        last_success: ``datetime | None``. When the repository last had all snapshots. None: never.
        failures: ``int``. Failures since then.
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
        next_run: ``datetime | None``. None: no drill is planned.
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
        text: ``str``. For people.
    """

    at: datetime | None
    text: str


class PromoteResponse(Model[standby_pb2.PromoteResponse], message=standby_pb2.PromoteResponse):
    """The model of the message PromoteResponse.

    Attributes:
        replication: ``Replication | None``.
        warnings: ``list[str]``. Whole sentences. At most 50.
        paused_policies: ``list[str]``. The new primary has no backups until these policies are resumed.
    """

    replication: Replication | None
    warnings: list[str]
    paused_policies: list[str]


class ReadableSnapshot(Model[snapshot_records_pb2.ReadableSnapshot], message=snapshot_records_pb2.ReadableSnapshot):
    """What a reader of records may know about a snapshot.

    Attributes:
        id: ``str``.
        log_position: ``CheckpointPosition | None``.
        cluster_id: ``str``.
        cluster_name: ``str``.
        databases: ``list[str]``. Only those that the caller may read.
        complete: ``bool``. The snapshot has all databases that the cluster had.
    """

    id: str
    log_position: CheckpointPosition | None
    cluster_id: str
    cluster_name: str
    databases: list[str]
    complete: bool


class RecordVersion(Model[history_pb2.RecordVersion], message=history_pb2.RecordVersion):
    """A state of a record, and the statement that has written it.

    Attributes:
        event: ``Literal['unspecified', 'found', 'created', 'updated', 'deleted']``.
        position: ``str | None``.
        time: ``datetime | None``.
        statement_id: ``str``.
        user: ``str``.
        version: ``int``. 0: the record is deleted.
        fields: ``list[FieldChange]``. The first 20 fields that differ from the version before, and the number of the
            others.
        more_fields: ``int``.
        body: ``str``. The body of a document with at most 8 KiB. Otherwise empty: read the record at `position`. It is
            text also in JSON, because a number may have more digits than a JSON parser keeps.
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
        repository: ``str``. A name from the coordinator's configuration. Empty: the main repository.
        snapshot_id: ``str``. Empty: the newest snapshot of this cluster.
        database: ``str``. The name of the database in the snapshot.
        target_database: ``str``. The name of the database in the cluster. Empty: the same name.
        replace: ``bool``. Only for a whole database: if the name is taken, the database that has it gets another name.
        selection: ``RecoverySelection | None``. Not set: the whole database.
        undo: ``UndoSelection | None``. Undo statements. That is a part, too. The coordinator chooses the snapshot, and
            `database` may be empty.
        on_conflict: ``Literal['unspecified', 'fail', 'skip', 'overwrite']``. Only for a part: what to do with later
            changes, taken keys and violated constraints. Not set: fail.
        allow_steps: ``bool``. Only for a part: write in steps if other clients keep changing the records of its atomic
            write.
        dry_run: ``bool``. Check everything and report each change, but change nothing.
        max_response_bytes: ``int``. The largest message that the caller accepts, in bytes. 0: 4 MiB.
        source_cluster: ``str``. The name or id of the cluster that `latest` means. Empty: this cluster, if the
            repository has its snapshots.
        request_id: ``str``. An id that the caller chooses, at most 100 characters. A repeated request with the same id
            follows the same job.
        upload_id: ``str``. Read the file that the caller has sent with Upload, in place of a repository.
        expected_cluster_id: ``str``. Refuse the request with WRONG_CLUSTER if the coordinator belongs to a cluster with
            another id. Empty: no check.
        change_limit: ``int``. In the dry run of a part, send only about so many changes. 0: all.
        at: ``RecoveryTarget | None``. Recover the state at this target, and not that of the snapshot.
        point: ``ResolvedTarget | None``. What `at` means. The coordinator sets it once for each job, and ignores it in
            a request.
    """

    repository: str
    snapshot_id: str
    database: str
    target_database: str
    replace: bool
    selection: RecoverySelection | None
    undo: UndoSelection | None
    on_conflict: Literal['unspecified', 'fail', 'skip', 'overwrite']
    allow_steps: bool
    dry_run: bool
    max_response_bytes: int
    source_cluster: str
    request_id: str
    upload_id: str
    expected_cluster_id: str
    change_limit: int
    at: RecoveryTarget | None
    point: ResolvedTarget | None


class Recovery(Model[recovery_job_pb2.Recovery], message=recovery_job_pb2.Recovery):
    """What only the job of a recovery or an undo has.

    Attributes:
        request: ``RecoverRequest | None``. The request, with the id of the snapshot that was chosen.
        progress: ``RecoveryProgress | None``.
        report: ``RecoveryReport | None``. Only with SUCCEEDED.
        writing: ``bool``. The job may have begun to write.
        version_floor: ``int``. A recovery in steps, or with OVERWRITE, gives its records at least this version. A job
            with the same request as an unfinished one inherits it, and so recognises them. 0: nothing is written yet.
        start_index: ``int``. The log index of the last read before the first write. It is set and inherited with
            `version_floor`.
    """

    request: RecoverRequest | None
    progress: RecoveryProgress | None
    report: RecoveryReport | None
    writing: bool
    version_floor: int
    start_index: int


class RecoveryProgress(Model[recovery_job_pb2.RecoveryProgress], message=recovery_job_pb2.RecoveryProgress):
    """The model of the message RecoveryProgress.

    Attributes:
        step: ``str``. For people: what the recovery does now, such as `load`.
        done: ``int``. In records. `total` is 0 if the step has no progress.
        total: ``int``.
    """

    step: str
    done: int
    total: int


class RecoveryReport(Model[recovery_job_pb2.RecoveryReport], message=recovery_job_pb2.RecoveryReport):
    """What a recovery has done, or what a dry run would do. It has no values of records.

    Attributes:
        database: ``str``. The database in the cluster.
        records: ``int``. The number of records that were written.
        whole_database: ``WholeDatabaseReport | None``.
        part: ``PartReport | None``.
        statement_id: ``str``. For a part: the id of its writes in the history, with which they can be undone. 0:
            nothing was written.
    """

    database: str
    records: int
    whole_database: WholeDatabaseReport | None
    part: PartReport | None
    statement_id: str


class RecoverySelection(Model[recovery_job_pb2.RecoverySelection], message=recovery_job_pb2.RecoverySelection):
    """A part of a database.

    Attributes:
        classes: ``list[str]``.
        records: ``list[RID]``.
        where: ``str``. A condition in SQL. It is tested on the snapshot.
        with_links: ``int``. Also recover missing records that the selected ones link to, up to this depth.
    """

    classes: list[str]
    records: list[RID]
    where: str
    with_links: int


class RecoveryTarget(Model[recovery_target_pb2.RecoveryTarget], message=recovery_target_pb2.RecoveryTarget):
    """A recovery point between snapshots, as a user names it. It needs the archive of a continuous backup. A request
    with a target also has a snapshot id. With `latest`, the coordinator chooses the snapshot. With an id, the changes
    are laid over that snapshot.

    Attributes:
        time: ``datetime | None``. The state after the last change up to this time.
        position: ``str | None``. The state after the change at this position.
        end: ``bool | None``. The newest state that the repository can restore.
        before_statement: ``str | None``. The state before the first change of the statement with this id.
    """

    time: datetime | None
    position: str | None
    end: bool | None
    before_statement: str | None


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
        views: ``int``. How many views were ended, and how many checkpoints were removed.
        checkpoints: ``int``.
    """

    views: int
    checkpoints: int


class Repair(Model[node_pb2.RepairStatus.Repair], message=node_pb2.RepairStatus.Repair):
    """The model of the message Repair.

    Attributes:
        finished: ``datetime | None``.
        cause: ``str``. What was wrong. The text contains no data.
    """

    finished: datetime | None
    cause: str


class RepairStatus(Model[node_pb2.RepairStatus], message=node_pb2.RepairStatus):
    """The comparison of a node with the other replicas, and its repairs. During a repair, a node answers every call
    with NODE_REPAIRING.

    Attributes:
        repairs: ``list[Repair]``. The repairs of the store and of the Raft log in the last 24 hours, oldest first.
        compared_index: ``int``. The log index of the last comparison since the node started. 0: none.
        tied_nodes: ``list[int]``. The voters whose rolling checksums differ from this node's, if no majority agrees
            with either side.
        obstacle: ``str``. Not empty: the store is damaged or has diverged, and this is why its repair has not begun.
        store_replaced: ``datetime | None``. When a repair last replaced the store. None: never.
    """

    repairs: list[Repair]
    compared_index: int
    tied_nodes: list[int]
    obstacle: str
    store_replaced: datetime | None


class ReplicaLease(Model[node_pb2.ReplicaLease], message=node_pb2.ReplicaLease):
    """The model of the message ReplicaLease.

    Attributes:
        node_id: ``int``.
        owner: ``str``.
        reason: ``str``.
        acquired: ``datetime | None``. Log time.
        expires: ``datetime | None``.
        epoch: ``int``. The log index at which the lease was granted. So a later lease has a higher epoch, and requests
            with an old epoch are refused.
        keep_serving: ``bool``. The node is not drained. The lease only determines whose checkpoint may be used, and by
            which job.
        soft: ``bool``. As in AcquireLeaseRequest.
    """

    node_id: int
    owner: str
    reason: str
    acquired: datetime | None
    expires: datetime | None
    epoch: int
    keep_serving: bool
    soft: bool


class Replication(Model[changes_pb2.Replication], message=changes_pb2.Replication):
    """The role of a cluster, as replicated state.

    Attributes:
        role: ``Literal['unspecified', 'primary', 'standby', 'demoted']``.
        source: ``StandbySource | None``. Set if the cluster is a standby, or was one. Then `cursor` says how far it has
            followed.
        cursor: ``ArchiveCursor | None``.
        demoted_at: ``str | None``. Only for a demoted cluster: the position of the demotion in its own log.
        successor_id: ``str``. Only for a demoted cluster: the id of the standby that was promoted. Empty: none is
            known.
        open_statements: ``list[OpenStatement]``. The statements of the primary that lacked their last write at
            `cursor`: at most 20, from the last hour before it.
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
        id: ``str``. Random, and made when the repository is created. Empty in a request: any repository with at least
            this protection.
        encrypted: ``bool``.
        lock_days: ``int``. For how many days after its backup a snapshot cannot be deleted. 0: no locks.
    """

    id: str
    encrypted: bool
    lock_days: int


class RepositoryStatus(Model[snapshots_pb2.RepositoryStatus], message=snapshots_pb2.RepositoryStatus):
    """The model of the message RepositoryStatus.

    Attributes:
        name: ``str``.
        address: ``str``.
        expected: ``RepositoryProtection | None``. What the cluster remembers. Without an id, the address is new, and
            this is the minimum.
        actual: ``RepositoryProtection | None``. What the storage has now. Missing if the coordinator cannot open the
            repository.
        error_reason: ``str``. Why the repository is refused: the reason and the fields of the error. Empty: it can be
            used.
        error_fields: ``dict[str, str]``.
        kits: ``KitReceipts | None``. Missing if the coordinator cannot open the repository.
        stored_bytes: ``int | None``. The size of all snapshots and change files. Missing without `measure`, or if the
            listing fails or takes over 10 s.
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
    address_with_profile: str


class RepositoryWait(Model[node_pb2.RepositoryWait], message=node_pb2.RepositoryWait):
    """A request to a repository that has not ended yet.

    Attributes:
        operation: ``str``. For example "writing packs/…".
        elapsed: ``timedelta``. Since the request began or, if there is a problem, since the problem began.
        problem: ``str``. The cause of an outage, for people. Empty: the request is within its deadline.
        is_overdue: ``bool``. The request is past its deadline, and cannot end by itself. A dead mount reports no error.
    """

    operation: str
    elapsed: timedelta
    problem: str
    is_overdue: bool


class RequestRate(Model[node_pb2.RequestRate], message=node_pb2.RequestRate):
    """The requests that clients have sent to the service Records of one node, in each complete second, the oldest
    second first. Both lists have the same length. They are shorter than requested if the node has started since then.
    Each part of a combined call is one request. Refused requests and the coordinators' own requests do not count.

    Attributes:
        reads: ``list[int]``.
        writes: ``list[int]``.
        age: ``timedelta``. How long ago the last of these seconds ended. With it, a caller can compare nodes whose
            clocks differ.
    """

    reads: list[int]
    writes: list[int]
    age: timedelta


class ResolvedTarget(Model[recovery_target_pb2.ResolvedTarget], message=recovery_target_pb2.ResolvedTarget):
    """What a target means: a snapshot, and the archived changes after it up to a position.

    Attributes:
        snapshot_id: ``str``.
        cluster_id: ``str``.
        position: ``str | None``.
        time: ``datetime | None``. The time: a time at which the cluster had this state.
        warnings: ``list[str]``. For people. For example, the position is inside a statement, or a gap follows it.
        fallback_snapshot_id: ``str``. An earlier snapshot that gives the same position, in case `snapshot_id` is
            damaged. Empty: there is none.
    """

    snapshot_id: str
    cluster_id: str
    position: str | None
    time: datetime | None
    warnings: list[str]
    fallback_snapshot_id: str


class ResolvedUndo(Model[recovery_job_pb2.ResolvedUndo], message=recovery_job_pb2.ResolvedUndo):
    """The statements that an UndoSelection means.

    Attributes:
        total: ``StatementSummary | None``. The sum of the statements, with the id of the oldest.
        ids: ``list[str]``. The statements to undo, in the order of their last writes.
        schema_ids: ``list[str]``. The selected changes of the schema. They cannot be undone, so the undo fails or skips
            them.
        had_steps: ``bool``. One of the statements took several writes.
        database_id: ``int``. The `Database.id` that the statements have changed.
        earlier_ranges: ``list[ArchiveRange]``. The history from the recovery point to the first write of the
            statements. Empty, unless they are between a promotion and the first snapshot after it.
        selected_ranges: ``list[ArchiveRange]``. The history from their first write to their last one.
        later_ranges: ``list[ArchiveRange]``. The rest of the history.
        unarchived_range: ``ArchiveRange | None``. Set if the cluster has no archive yet, and no database has changed
            since its promotion. Only an attempt that continues an interrupted one needs these changes.
    """

    total: StatementSummary | None
    ids: list[str]
    schema_ids: list[str]
    had_steps: bool
    database_id: int
    earlier_ranges: list[ArchiveRange]
    selected_ranges: list[ArchiveRange]
    later_ranges: list[ArchiveRange]
    unarchived_range: ArchiveRange | None


class RestoreExclusions(Model[node_pb2.RestoreExclusions], message=node_pb2.RestoreExclusions):
    """The parts of a snapshot that a restore leaves out.

    Attributes:
        databases: ``list[str]``.
        indexes: ``list[str]``. Each has the form DATABASE/INDEX.
        users: ``bool``. Users, roles and tokens.
        staging: ``bool``. The duty to continue the backups of the old cluster: the new one is for staging, so its
            policies may stay paused.
    """

    databases: list[str]
    indexes: list[str]
    users: bool
    staging: bool


class RestoreNodeRequest(Model[node_pb2.RestoreNodeRequest], message=node_pb2.RestoreNodeRequest):
    """What a coordinator asks one node to restore. The node reports it afterwards, in `NodeStatus.restored_by`.

    Attributes:
        repository: ``str``.
        protection: ``RepositoryProtection | None``. The node refuses a repository that differs from this. Missing: only
            the node's own key decides.
        snapshot_id: ``str``.
        cluster_id: ``str``. The id of the new cluster.
        members: ``list[Member]``.
        exclusions: ``RestoreExclusions | None``.
        with_users: ``bool``. Load the users of the snapshot. All members must get the same value. Without it, the node
            only checks them.
        until: ``str | None``. Also load the archived changes after the snapshot, up to this position.
        standby: ``StandbySource | None``. Set: the new cluster is a standby of this archive.
        repository_name: ``str``. The coordinator's name for the repository, and the content id of the snapshot. The
            node only records them.
        content_id: ``str``.
        is_drill: ``bool``. The restore is a drill, and is never repeated on this node. So the node does not keep its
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
    """What a restore into waiting nodes does about users.

    Attributes:
        with_users: ``bool``. The new cluster gets the users of the snapshot.
        staging: ``bool``. The request or the configuration of a node asks for a staging cluster.
        point_manifest: ``str``. Only from PlanRestore: as in RestoreProgress.
    """

    with_users: bool
    staging: bool
    point_manifest: str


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
        repository_wait: ``RepositoryWait | None``. Set while a request of the node to the repository is pending.
        failure: ``str``. Set by the coordinator. Not empty: why this node has failed. The other nodes continue.
        exclusions: ``RestoreExclusions | None``. What the node leaves out.
        plan: ``RestorePlan | None``. Set by the coordinator.
        point_manifest: ``str``. Only with `until`, after the changes were read: a manifest that describes the state
            there, and names no objects.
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
        reasons: ``list[str]``. All reasons for keeping it, or for deleting it.
        repository: ``str``. The name of the repository that has the snapshot. Only in the answers of `Plan` and
            `Apply`.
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
        hourly: ``int``. hourly, daily, weekly, monthly, yearly: for so many hours, days... that have a snapshot, keep
            the last one of each. The time zone is that of the schedule.
        daily: ``int``.
        weekly: ``int``.
        monthly: ``int``.
        yearly: ``int``.
        within: ``timedelta``. Keep all snapshots that are younger than this.
        minimum: ``int``. Keep at least so many snapshots, whatever the other rules say. 0: 1.
    """

    keep_last: int
    hourly: int
    daily: int
    weekly: int
    monthly: int
    yearly: int
    within: timedelta
    minimum: int


class Schedule(Model[policies_pb2.Schedule], message=policies_pb2.Schedule):
    """The model of the message Schedule.

    Attributes:
        cron: ``str | None``. Five fields, as in cron(8), in the time zone `zone`.
        every: ``timedelta | None``.
        zone: ``str``. A name of the IANA time zone database. Empty: UTC; for a drill, the zone of its policy.
        jitter: ``timedelta``. Backups of policies with the same schedule are spread over this time.
        overlap: ``Literal['unspecified', 'skip', 'wait', 'cancel']``.
        missed: ``Literal['unspecified', 'run once', 'skip']``.
        retries: ``int | None``. Number of retries after a failure. After the last one, the policy raises its alarm. Not
            set: 3; for a drill, 0.
        retry_pause: ``timedelta``. The pause before the first retry. It doubles before each further retry. 0: a minute.
    """

    cron: str | None
    every: timedelta | None
    zone: str
    jitter: timedelta
    overlap: Literal['unspecified', 'skip', 'wait', 'cancel']
    missed: Literal['unspecified', 'run once', 'skip']
    retries: int | None
    retry_pause: timedelta


class ScrubStatus(Model[node_pb2.ScrubStatus], message=node_pb2.ScrubStatus):
    """The scrub reads the whole store of a node regularly, to find damage. Times are The time on the node's clock.

    Attributes:
        period: ``timedelta``. Damage is found within this time.
        completed: ``datetime | None``. When the last pass ended that found no damage. None: this store has had none.
        deadline: ``datetime | None``. The next pass must have ended by then. Afterwards the scrub is overdue.
        started: ``datetime | None``. When the running pass began. None: none runs.
        damage: ``str``. Not empty: the last pass found this damage. The text contains no data.
        obstacle: ``str``. Not empty: why the pass makes no progress.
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
        content_id: ``str``. Depends on the records alone. Snapshots with the same content have the same id.
        log_position: ``CheckpointPosition | None``.
        cluster_id: ``str``.
        node_id: ``int``. The replica that was read.
        started: ``datetime | None``.
        ended: ``datetime | None``.
        pages: ``int``.
        pages_uploaded: ``int``. The other pages were already in the repository.
        records: ``int``.
        bytes_raw: ``int``. Size of all pages before compression.
        bytes_uploaded: ``int``.
        bytes_downloaded: ``int``. Bytes of packs that the backup has fetched from the repository, mostly the signatures
            for deltas.
        delta_pages: ``int``. Pages that the snapshot stores as a difference to an older version.
        databases: ``list[str]``.
        complete: ``bool``. `databases` are all databases that the cluster had.
        verified: ``datetime | None``. Time of the last successful restore drill, if no later one has failed. None:
            never verified.
        policy: ``str``. The policy that started the backup. Empty: a manual backup.
        pinned: ``str``. Why the snapshot is pinned. Retention never deletes a pinned snapshot. Empty: not pinned.
        damage: ``str``. Why the manifest cannot be read. Then only `id` is set, and the snapshot cannot be restored.
        cluster_name: ``str``. The name of the cluster `cluster_id`.
        protection: ``RepositoryProtection | None``. Of the snapshot's repository.
        manifest: ``str``. The manifest, byte by byte as in the repository. A caller who may not read all databases gets
            only the names of its policies.
        point: ``ResolvedTarget | None``. What `at` means.
        sole_base_end: ``datetime | None``. Without this snapshot, the times from it up to this time could not be
            restored. None: there are none.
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
    pinned: str
    damage: str
    cluster_name: str
    protection: RepositoryProtection | None
    manifest: str
    point: ResolvedTarget | None
    sole_base_end: datetime | None


class SnapshotExplanation(Model[snapshots_pb2.SnapshotExplanation], message=snapshots_pb2.SnapshotExplanation):
    """The model of the message SnapshotExplanation.

    Attributes:
        decision: ``RetentionDecision | None``.
        policy: ``str``. The policy that started the backup. Empty: a manual backup.
    """

    decision: RetentionDecision | None
    policy: str


class SnapshotSummary(Model[snapshots_pb2.SnapshotSummary], message=snapshots_pb2.SnapshotSummary):
    """The model of the message SnapshotSummary.

    Attributes:
        id: ``str``.
        content_id: ``str``. Depends on the records alone. Snapshots with the same content have the same id.
        log_position: ``CheckpointPosition | None``.
        cluster_id: ``str``.
        node_id: ``int``. The replica that was read.
        started: ``datetime | None``.
        ended: ``datetime | None``.
        pages: ``int``.
        pages_uploaded: ``int``. The other pages were already in the repository.
        records: ``int``.
        bytes_raw: ``int``. Size of all pages before compression.
        bytes_uploaded: ``int``.
        bytes_downloaded: ``int``. Bytes of packs that the backup has fetched from the repository, mostly the signatures
            for deltas.
        delta_pages: ``int``. Pages that the snapshot stores as a difference to an older version.
        databases: ``list[str]``.
        complete: ``bool``. `databases` are all databases that the cluster had.
        verified: ``datetime | None``. Time of the last successful restore drill, if no later one has failed. None:
            never verified.
        policy: ``str``. The policy that started the backup. Empty: a manual backup.
        pinned: ``str``. Why the snapshot is pinned. Retention never deletes a pinned snapshot. Empty: not pinned.
        damage: ``str``. Why the manifest cannot be read. Then only `id` is set, and the snapshot cannot be restored.
        cluster_name: ``str``. The name of the cluster `cluster_id`.
        protection: ``RepositoryProtection | None``. Of the snapshot's repository.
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
    pinned: str
    damage: str
    cluster_name: str
    protection: RepositoryProtection | None


class SpaceHolder(Model[node_pb2.SpaceHolder], message=node_pb2.SpaceHolder):
    """A view or a checkpoint that keeps tables which the store no longer needs.

    Attributes:
        kind: ``Literal['unspecified', 'view', 'backup', 'state transfer']``.
        name: ``str``. The client's address for a view, the epoch for a backup, and the checkpoint's id for a state
            transfer.
        age: ``timedelta``. How long a view has been open.
        bytes: ``int``. About how many bytes it keeps. Other holders may keep the same bytes.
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
        repository: ``str``. A name in the configuration of the standby's coordinators.
        with_users: ``bool``. Changes of users are applied, too.
        staging: ``bool``. The promotion is a rehearsal, and writes no marker.
    """

    cluster_id: str
    timeline_id: str
    repository: str
    with_users: bool
    staging: bool


class StateChange(Model[node_pb2.StateChange], message=node_pb2.StateChange):
    """A change of the serving state, for people.

    Attributes:
        state: ``Literal['unspecified', 'serving', 'draining', 'drained', 'catching up', 'awaiting restore']``.
        at: ``datetime | None``. The time on the node's clock.
        reason: ``str``.
    """

    state: Literal['unspecified', 'serving', 'draining', 'drained', 'catching up', 'awaiting restore']
    at: datetime | None
    reason: str


class StateTransferStatus(Model[node_pb2.StateTransferStatus], message=node_pb2.StateTransferStatus):
    """The leader sends its store to a node that is new, or far behind.

    Attributes:
        node_id: ``int``. The receiver.
        write_limit: ``int``. The bytes of writes that the leader accepts in a second, so that this transfer ends. 0: no
            limit.
        obstacle: ``str``. Not empty: why the transfer does not end.
    """

    node_id: int
    write_limit: int
    obstacle: str


class StatementSummary(Model[history_pb2.StatementSummary], message=history_pb2.StatementSummary):
    """What a statement or a transaction has changed in one database. It has no values of records, and no SQL text.

    Attributes:
        id: ``str``.
        user: ``str``. Empty: the cluster has no users.
        database: ``str``. The name of the database after the statement.
        first: ``str | None``. Its first write and its last one.
        last: ``str | None``.
        first_time: ``datetime | None``.
        last_time: ``datetime | None``.
        created: ``int``. Numbers of records. A record counts once for each write that has changed it.
        updated: ``int``.
        deleted: ``int``.
        classes: ``list[str]``. The 10 classes with the most changed records, and the number of the others.
        more_classes: ``int``.
        changes_schema: ``bool``. It has changed the definition, the name or the existence of the database.
        drops_records: ``bool``. It has dropped the database, or record clusters. `classes` has their classes, but their
            records are not counted.
        description: ``str``. Only GetHistory sets these two, because they need RIGHT_READ. For people: what the
            statement has done, such as "updated 3 Item (price)".
        fields: ``list[str]``. The changed fields that `description` names, such as "Item.price".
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
    description: str
    fields: list[str]


class StepProgress(Model[jobs_pb2.StepProgress], message=jobs_pb2.StepProgress):
    """How far one step of a job is. A backup spends nearly all of its time in the step `snapshot`.

    Attributes:
        percent: ``int``. 0 to 100. It stays 0 if `total` is unknown.
        remaining: ``timedelta | None``. An estimate from the rate of the last 30 seconds. Missing while there is no
            rate, or no `total`.
        done: ``int``.
        total: ``int``. 0: unknown.
        unit: ``str``. What `done` and `total` count: `pages`, `packs`, `records` or `entries`. Empty: the step counts
            nothing.
        uploaded_bytes: ``int``. Only for a backup: the bytes that this attempt has uploaded so far.
        repository_wait: ``RepositoryWait | None``. Set while a request to the repository fails, or has been running for
            some seconds.
    """

    percent: int
    remaining: timedelta | None
    done: int
    total: int
    unit: str
    uploaded_bytes: int
    repository_wait: RepositoryWait | None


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
        id: ``str``. The first 16 hexadecimal digits of the token's SHA-256. They are no secret. The replicated state
            has all digits.
        description: ``str``.
        created: ``datetime | None``.
        expires: ``datetime | None``. None: never.
    """

    id: str
    description: str
    created: datetime | None
    expires: datetime | None


class UndoSelection(Model[recovery_job_pb2.UndoSelection], message=recovery_job_pb2.UndoSelection):
    """Statements or transactions of one database in the history of this cluster: by their ids, or by time.

    Attributes:
        statement_ids: ``list[str]``. At most 10,000, in any order.
        user: ``str | None``. Only the statements of this user.
        since: ``datetime | None``. Without ids: each statement that wrote between this time, as a whole. `until` None:
            until now. This needs `user`, or a database and `until`. It never selects an undo.
        until: ``datetime | None``.
        resolved: ``ResolvedUndo | None``. The coordinator sets it once for each job, and ignores it in a request.
    """

    statement_ids: list[str]
    user: str | None
    since: datetime | None
    until: datetime | None
    resolved: ResolvedUndo | None


class UploadResponse(Model[recoveries_pb2.UploadResponse], message=recoveries_pb2.UploadResponse):
    """The model of the message UploadResponse.

    Attributes:
        received: ``int | None``. Number of received bytes of the file.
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
        databases: ``list[str]``. The databases that the user may use. Empty: all.
        locked: ``bool``. The user cannot log in, and its tokens are refused.
        created: ``datetime | None``.
        tokens: ``list[TokenInfo]``.
    """

    name: str
    roles: list[Literal['unspecified', 'reader', 'writer', 'developer', 'monitor', 'backup', 'operator', 'admin', 'purger', 'auditor']]
    databases: list[str]
    locked: bool
    created: datetime | None
    tokens: list[TokenInfo]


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


class WholeDatabaseReport(Model[recovery_job_pb2.WholeDatabaseReport], message=recovery_job_pb2.WholeDatabaseReport):
    """The model of the message WholeDatabaseReport.

    Attributes:
        replaced_database: ``str``. The database that had the name: its new name, in a dry run its present one, and its
            records. Empty: there is none.
        replaced_records: ``int``.
        missing_indexes: ``list[str]``. Indexes that the snapshot lacks, because they were being built or had failed.
    """

    replaced_database: str
    replaced_records: int
    missing_indexes: list[str]
