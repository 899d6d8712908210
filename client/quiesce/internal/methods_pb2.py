"""The methods of the package quiesce.internal.v1, generated from proto/. Do not edit."""

from quiesce.rpc.method import RpcMethod
from quiesce.internal.v1 import audit_log_pb2
from quiesce.internal.v1 import change_log_pb2
from quiesce.internal.v1 import checkpoints_pb2
from quiesce.internal.v1 import database_recovery_pb2
from quiesce.internal.v1 import node_restore_pb2
from quiesce.v1 import changes_pb2
from quiesce.v1 import node_pb2


class AuditLog:
    Append = RpcMethod("quiesce.internal.v1.AuditLog.Append", audit_log_pb2.AppendAuditEntriesRequest, audit_log_pb2.AppendAuditEntriesResponse)


class ChangeLog:
    WatchAll = RpcMethod("quiesce.internal.v1.ChangeLog.WatchAll", changes_pb2.WatchRequest, changes_pb2.WatchResponse)
    FlushWatches = RpcMethod("quiesce.internal.v1.ChangeLog.FlushWatches", change_log_pb2.FlushWatchesRequest, change_log_pb2.FlushWatchesResponse)
    ConfirmChanges = RpcMethod("quiesce.internal.v1.ChangeLog.ConfirmChanges", change_log_pb2.ConfirmChangesRequest, change_log_pb2.ConfirmChangesResponse)
    GetChangeLog = RpcMethod("quiesce.internal.v1.ChangeLog.GetChangeLog", change_log_pb2.GetChangeLogRequest, change_log_pb2.GetChangeLogResponse)
    GetSystemState = RpcMethod("quiesce.internal.v1.ChangeLog.GetSystemState", change_log_pb2.GetSystemStateRequest, change_log_pb2.SystemState)
    SetChangeLog = RpcMethod("quiesce.internal.v1.ChangeLog.SetChangeLog", change_log_pb2.SetChangeLogRequest, changes_pb2.ChangeLogStatus)
    ReportArchived = RpcMethod("quiesce.internal.v1.ChangeLog.ReportArchived", change_log_pb2.ReportArchivedRequest, changes_pb2.ChangeLogStatus)
    GetReplication = RpcMethod("quiesce.internal.v1.ChangeLog.GetReplication", change_log_pb2.GetReplicationRequest, change_log_pb2.GetReplicationResponse)
    ApplyChanges = RpcMethod("quiesce.internal.v1.ChangeLog.ApplyChanges", change_log_pb2.ApplyChangesRequest, changes_pb2.Replication)
    ChangeRole = RpcMethod("quiesce.internal.v1.ChangeLog.ChangeRole", change_log_pb2.ChangeRoleRequest, changes_pb2.Replication)
    ConfirmPromotionCheck = RpcMethod("quiesce.internal.v1.ChangeLog.ConfirmPromotionCheck", change_log_pb2.ConfirmPromotionCheckRequest, change_log_pb2.ConfirmPromotionCheckResponse)


class Checkpoints:
    CheckRepository = RpcMethod("quiesce.internal.v1.Checkpoints.CheckRepository", checkpoints_pb2.CheckRepositoryRequest, checkpoints_pb2.CheckRepositoryResponse)
    AcquireBackupLease = RpcMethod("quiesce.internal.v1.Checkpoints.AcquireBackupLease", checkpoints_pb2.AcquireBackupLeaseRequest, node_pb2.ReplicaLease)
    RenewBackupLease = RpcMethod("quiesce.internal.v1.Checkpoints.RenewBackupLease", checkpoints_pb2.RenewBackupLeaseRequest, node_pb2.ReplicaLease)
    ReleaseBackupLease = RpcMethod("quiesce.internal.v1.Checkpoints.ReleaseBackupLease", node_pb2.ReleaseLeaseRequest, node_pb2.ReleaseLeaseResponse)
    Checkpoint = RpcMethod("quiesce.internal.v1.Checkpoints.Checkpoint", checkpoints_pb2.CheckpointRequest, node_pb2.CheckpointPosition)
    TakeSnapshot = RpcMethod("quiesce.internal.v1.Checkpoints.TakeSnapshot", checkpoints_pb2.TakeSnapshotRequest, checkpoints_pb2.SnapshotProgress)
    ComputeContentId = RpcMethod("quiesce.internal.v1.Checkpoints.ComputeContentId", checkpoints_pb2.ComputeContentIdRequest, checkpoints_pb2.ContentIdProgress)
    RecordVerification = RpcMethod("quiesce.internal.v1.Checkpoints.RecordVerification", checkpoints_pb2.RecordVerificationRequest, checkpoints_pb2.RecordVerificationResponse)


class DatabaseRecovery:
    SetKeyOwners = RpcMethod("quiesce.internal.v1.DatabaseRecovery.SetKeyOwners", database_recovery_pb2.SetKeyOwnersRequest, database_recovery_pb2.SetKeyOwnersResponse)
    PublishRecovered = RpcMethod("quiesce.internal.v1.DatabaseRecovery.PublishRecovered", database_recovery_pb2.PublishRecoveredRequest, database_recovery_pb2.PublishRecoveredResponse)
    ReplaceDefinition = RpcMethod("quiesce.internal.v1.DatabaseRecovery.ReplaceDefinition", database_recovery_pb2.ReplaceDefinitionRequest, database_recovery_pb2.ReplaceDefinitionResponse)


class NodeRestore:
    PrepareRestore = RpcMethod("quiesce.internal.v1.NodeRestore.PrepareRestore", node_restore_pb2.PrepareRestoreRequest, node_restore_pb2.PrepareRestoreResponse)
    Restore = RpcMethod("quiesce.internal.v1.NodeRestore.Restore", node_pb2.RestoreNodeRequest, node_pb2.RestoreProgress)
