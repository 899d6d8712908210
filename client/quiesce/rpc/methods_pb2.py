"""The methods of all services, generated from proto/. Do not edit."""

from quiesce.rpc.method import RpcMethod
from quiesce.v1 import access_pb2
from quiesce.v1 import audit_pb2
from quiesce.v1 import backup_pb2
from quiesce.v1 import change_pb2
from quiesce.v1 import database_pb2
from quiesce.v1 import drill_pb2
from quiesce.v1 import health_pb2
from quiesce.v1 import history_pb2
from quiesce.v1 import job_pb2
from quiesce.v1 import latency_pb2
from quiesce.v1 import node_pb2
from quiesce.v1 import orientdb_pb2
from quiesce.v1 import policy_pb2
from quiesce.v1 import query_pb2
from quiesce.v1 import record_pb2
from quiesce.v1 import recovery_pb2
from quiesce.v1 import retention_pb2
from quiesce.v1 import snapshot_pb2
from quiesce.v1 import snapshot_records_pb2
from quiesce.v1 import standby_pb2
from quiesce.v1 import verify_pb2


class Users:
    LogIn = RpcMethod("Users.LogIn", access_pb2.LogInRequest, access_pb2.Token)
    WhoAmI = RpcMethod("Users.WhoAmI", access_pb2.WhoAmIRequest, access_pb2.User)
    Create = RpcMethod("Users.Create", access_pb2.CreateUserRequest, access_pb2.User)
    Update = RpcMethod("Users.Update", access_pb2.UpdateUserRequest, access_pb2.User)
    SetPassword = RpcMethod("Users.SetPassword", access_pb2.SetPasswordRequest, access_pb2.User)
    Delete = RpcMethod("Users.Delete", access_pb2.DeleteUserRequest, access_pb2.DeleteUserResponse)
    List = RpcMethod("Users.List", access_pb2.ListUsersRequest, access_pb2.ListUsersResponse)
    CreateToken = RpcMethod("Users.CreateToken", access_pb2.CreateTokenRequest, access_pb2.Token)
    RevokeTokens = RpcMethod("Users.RevokeTokens", access_pb2.RevokeTokensRequest, access_pb2.RevokeTokensResponse)


class Audit:
    List = RpcMethod("Audit.List", audit_pb2.ListAuditEntriesRequest, audit_pb2.ListAuditEntriesResponse)
    Append = RpcMethod("Audit.Append", audit_pb2.AppendAuditEntriesRequest, audit_pb2.AppendAuditEntriesResponse)


class Databases:
    Create = RpcMethod("Databases.Create", database_pb2.CreateDatabaseRequest, database_pb2.Database)
    Drop = RpcMethod("Databases.Drop", database_pb2.DropDatabaseRequest, database_pb2.DropDatabaseResponse)
    List = RpcMethod("Databases.List", database_pb2.ListDatabasesRequest, database_pb2.ListDatabasesResponse)
    Get = RpcMethod("Databases.Get", database_pb2.GetDatabaseRequest, database_pb2.Database)
    AlterSchema = RpcMethod("Databases.AlterSchema", database_pb2.AlterSchemaRequest, database_pb2.Database)
    Publish = RpcMethod("Databases.Publish", database_pb2.PublishDatabaseRequest, database_pb2.Database)
    SetKeyOwners = RpcMethod("Databases.SetKeyOwners", database_pb2.SetKeyOwnersRequest, database_pb2.SetKeyOwnersResponse)
    PublishRecovered = RpcMethod("Databases.PublishRecovered", database_pb2.PublishRecoveredRequest, database_pb2.PublishRecoveredResponse)


class Changes:
    Watch = RpcMethod("Changes.Watch", change_pb2.WatchRequest, change_pb2.WatchResponse)
    WatchAll = RpcMethod("Changes.WatchAll", change_pb2.WatchRequest, change_pb2.WatchResponse)
    ConfirmChanges = RpcMethod("Changes.ConfirmChanges", change_pb2.ConfirmChangesRequest, change_pb2.ConfirmChangesResponse)
    GetChangeLog = RpcMethod("Changes.GetChangeLog", change_pb2.GetChangeLogRequest, change_pb2.GetChangeLogResponse)
    GetDocumentsDigest = RpcMethod("Changes.GetDocumentsDigest", change_pb2.GetDocumentsDigestRequest, change_pb2.GetDocumentsDigestResponse)
    SetChangeLog = RpcMethod("Changes.SetChangeLog", change_pb2.SetChangeLogRequest, change_pb2.ChangeLogStatus)
    ReportArchived = RpcMethod("Changes.ReportArchived", change_pb2.ReportArchivedRequest, change_pb2.ChangeLogStatus)
    GetReplication = RpcMethod("Changes.GetReplication", change_pb2.GetReplicationRequest, change_pb2.Replication)
    ApplyChanges = RpcMethod("Changes.ApplyChanges", change_pb2.ApplyChangesRequest, change_pb2.Replication)
    ChangeRole = RpcMethod("Changes.ChangeRole", change_pb2.ChangeRoleRequest, change_pb2.Replication)


class Node:
    GetStatus = RpcMethod("Node.GetStatus", node_pb2.GetStatusRequest, node_pb2.NodeStatus)
    ListMembers = RpcMethod("Node.ListMembers", node_pb2.ListMembersRequest, node_pb2.MemberList)
    WatchDrain = RpcMethod("Node.WatchDrain", node_pb2.WatchDrainRequest, node_pb2.MemberList)
    TransferLeadership = RpcMethod("Node.TransferLeadership", node_pb2.TransferLeadershipRequest, node_pb2.TransferLeadershipResponse)
    AddNode = RpcMethod("Node.AddNode", node_pb2.AddNodeRequest, node_pb2.MemberList)
    PromoteNode = RpcMethod("Node.PromoteNode", node_pb2.PromoteNodeRequest, node_pb2.MemberList)
    RemoveNode = RpcMethod("Node.RemoveNode", node_pb2.RemoveNodeRequest, node_pb2.MemberList)
    ReplaceNode = RpcMethod("Node.ReplaceNode", node_pb2.ReplaceNodeRequest, node_pb2.MemberList)
    ChangeNodeAddress = RpcMethod("Node.ChangeNodeAddress", node_pb2.ChangeNodeAddressRequest, node_pb2.MemberList)
    HoldLevel = RpcMethod("Node.HoldLevel", node_pb2.HoldLevelRequest, node_pb2.ClusterLevel)
    AcquireLease = RpcMethod("Node.AcquireLease", node_pb2.AcquireLeaseRequest, node_pb2.ReplicaLease)
    RenewLease = RpcMethod("Node.RenewLease", node_pb2.RenewLeaseRequest, node_pb2.ReplicaLease)
    ReleaseLease = RpcMethod("Node.ReleaseLease", node_pb2.ReleaseLeaseRequest, node_pb2.ReleaseLeaseResponse)
    Checkpoint = RpcMethod("Node.Checkpoint", node_pb2.CheckpointRequest, node_pb2.CheckpointPosition)
    CheckRepository = RpcMethod("Node.CheckRepository", node_pb2.CheckRepositoryRequest, node_pb2.CheckRepositoryResponse)
    TakeSnapshot = RpcMethod("Node.TakeSnapshot", node_pb2.TakeSnapshotRequest, node_pb2.SnapshotProgress)
    DeleteCheckpoint = RpcMethod("Node.DeleteCheckpoint", node_pb2.DeleteCheckpointRequest, node_pb2.DeleteCheckpointResponse)
    ReleaseSpace = RpcMethod("Node.ReleaseSpace", node_pb2.ReleaseSpaceRequest, node_pb2.ReleaseSpaceResponse)
    ComputeContentId = RpcMethod("Node.ComputeContentId", verify_pb2.ComputeContentIdRequest, verify_pb2.ContentIdProgress)
    RecordVerification = RpcMethod("Node.RecordVerification", verify_pb2.RecordVerificationRequest, verify_pb2.RecordVerificationResponse)
    GetClientLatency = RpcMethod("Node.GetClientLatency", latency_pb2.GetClientLatencyRequest, latency_pb2.GetClientLatencyResponse)
    GetRequestRate = RpcMethod("Node.GetRequestRate", latency_pb2.GetRequestRateRequest, latency_pb2.RequestRate)
    PrepareRestore = RpcMethod("Node.PrepareRestore", node_pb2.PrepareRestoreRequest, node_pb2.PrepareRestoreResponse)
    Restore = RpcMethod("Node.Restore", node_pb2.RestoreNodeRequest, node_pb2.RestoreProgress)


class Retention:
    Plan = RpcMethod("Retention.Plan", retention_pb2.PlanRetentionRequest, retention_pb2.PlanRetentionResponse)
    Apply = RpcMethod("Retention.Apply", retention_pb2.ApplyRetentionRequest, retention_pb2.ApplyRetentionResponse)
    Collect = RpcMethod("Retention.Collect", retention_pb2.CollectGarbageRequest, retention_pb2.CollectGarbageResponse)


class Snapshots:
    List = RpcMethod("Snapshots.List", snapshot_pb2.ListSnapshotsRequest, snapshot_pb2.ListSnapshotsResponse)
    Get = RpcMethod("Snapshots.Get", snapshot_pb2.GetSnapshotRequest, snapshot_pb2.SnapshotDetails)
    Verify = RpcMethod("Snapshots.Verify", snapshot_pb2.VerifySnapshotRequest, snapshot_pb2.VerifyProgress)
    Restore = RpcMethod("Snapshots.Restore", snapshot_pb2.RestoreSnapshotRequest, node_pb2.RestoreProgress)
    PlanRestore = RpcMethod("Snapshots.PlanRestore", snapshot_pb2.RestoreSnapshotRequest, node_pb2.RestorePlan)
    AcceptLoss = RpcMethod("Snapshots.AcceptLoss", snapshot_pb2.AcceptLossRequest, snapshot_pb2.OtherSnapshots)
    HandOver = RpcMethod("Snapshots.HandOver", snapshot_pb2.HandOverSnapshotsRequest, snapshot_pb2.OtherSnapshots)
    Delete = RpcMethod("Snapshots.Delete", snapshot_pb2.DeleteSnapshotRequest, snapshot_pb2.DeleteSnapshotResponse)
    Pin = RpcMethod("Snapshots.Pin", snapshot_pb2.PinSnapshotRequest, snapshot_pb2.PinSnapshotResponse)
    Unpin = RpcMethod("Snapshots.Unpin", snapshot_pb2.UnpinSnapshotRequest, snapshot_pb2.UnpinSnapshotResponse)
    Explain = RpcMethod("Snapshots.Explain", snapshot_pb2.ExplainSnapshotRequest, snapshot_pb2.SnapshotExplanation)
    ListRepositories = RpcMethod("Snapshots.ListRepositories", snapshot_pb2.ListRepositoriesRequest, snapshot_pb2.ListRepositoriesResponse)
    AcceptRepository = RpcMethod("Snapshots.AcceptRepository", snapshot_pb2.AcceptRepositoryRequest, snapshot_pb2.RepositoryStatus)


class Conditions:
    GetHealth = RpcMethod("Conditions.GetHealth", health_pb2.GetHealthRequest, health_pb2.HealthReport)


class Records:
    Get = RpcMethod("Records.Get", record_pb2.GetRequest, record_pb2.GetResponse)
    Write = RpcMethod("Records.Write", record_pb2.WriteRequest, record_pb2.WriteResponse)
    OpenSession = RpcMethod("Records.OpenSession", record_pb2.OpenSessionRequest, record_pb2.OpenSessionResponse)
    Scan = RpcMethod("Records.Scan", record_pb2.ScanRequest, record_pb2.ScanResponse)
    Lookup = RpcMethod("Records.Lookup", record_pb2.LookupRequest, record_pb2.LookupResponse)
    Combine = RpcMethod("Records.Combine", record_pb2.CombineRequest, record_pb2.CombineResponse)
    ScanIndex = RpcMethod("Records.ScanIndex", record_pb2.ScanIndexRequest, record_pb2.ScanIndexResponse)
    ReadRanges = RpcMethod("Records.ReadRanges", record_pb2.ReadRangesRequest, record_pb2.ReadRangesResponse)
    OpenView = RpcMethod("Records.OpenView", record_pb2.OpenViewRequest, record_pb2.OpenViewResponse)


class Jobs:
    Watch = RpcMethod("Jobs.Watch", job_pb2.JobRequest, job_pb2.JobProgress)
    Cancel = RpcMethod("Jobs.Cancel", job_pb2.JobRequest, job_pb2.Job)
    Get = RpcMethod("Jobs.Get", job_pb2.JobRequest, job_pb2.Job)
    List = RpcMethod("Jobs.List", job_pb2.ListJobsRequest, job_pb2.ListJobsResponse)


class Backups:
    Create = RpcMethod("Backups.Create", backup_pb2.CreateBackupRequest, job_pb2.JobProgress)
    Preview = RpcMethod("Backups.Preview", backup_pb2.PreviewBackupRequest, backup_pb2.BackupPreview)


class Recoveries:
    Run = RpcMethod("Recoveries.Run", recovery_pb2.RecoverRequest, job_pb2.JobProgress)
    Upload = RpcMethod("Recoveries.Upload", recovery_pb2.UploadRequest, recovery_pb2.UploadResponse)


class Drills:
    Run = RpcMethod("Drills.Run", drill_pb2.RunDrillRequest, job_pb2.JobProgress)


class OrientDbFiles:
    Import = RpcMethod("OrientDbFiles.Import", orientdb_pb2.ImportRequest, orientdb_pb2.ImportResponse)
    Export = RpcMethod("OrientDbFiles.Export", orientdb_pb2.ExportRequest, orientdb_pb2.ExportResponse)


class Policies:
    Create = RpcMethod("Policies.Create", policy_pb2.CreatePolicyRequest, policy_pb2.Policy)
    Update = RpcMethod("Policies.Update", policy_pb2.UpdatePolicyRequest, policy_pb2.Policy)
    List = RpcMethod("Policies.List", policy_pb2.ListPoliciesRequest, policy_pb2.ListPoliciesResponse)
    Get = RpcMethod("Policies.Get", policy_pb2.GetPolicyRequest, policy_pb2.Policy)
    Pause = RpcMethod("Policies.Pause", policy_pb2.PausePolicyRequest, policy_pb2.Policy)
    Resume = RpcMethod("Policies.Resume", policy_pb2.ResumePolicyRequest, policy_pb2.Policy)
    Run = RpcMethod("Policies.Run", policy_pb2.RunPolicyRequest, policy_pb2.Policy)
    Delete = RpcMethod("Policies.Delete", policy_pb2.DeletePolicyRequest, policy_pb2.DeletePolicyResponse)
    ListNextRuns = RpcMethod("Policies.ListNextRuns", policy_pb2.ListNextRunsRequest, policy_pb2.ListNextRunsResponse)


class Query:
    Select = RpcMethod("Query.Select", query_pb2.SelectRequest, query_pb2.SelectResponse)
    Command = RpcMethod("Query.Command", query_pb2.CommandRequest, query_pb2.CommandResponse)


class SnapshotRecords:
    ListRepositories = RpcMethod("SnapshotRecords.ListRepositories", snapshot_records_pb2.ListRepositoryNamesRequest, snapshot_records_pb2.ListRepositoryNamesResponse)
    List = RpcMethod("SnapshotRecords.List", snapshot_records_pb2.ListReadableSnapshotsRequest, snapshot_records_pb2.ListReadableSnapshotsResponse)
    Open = RpcMethod("SnapshotRecords.Open", snapshot_records_pb2.OpenSnapshotDatabaseRequest, snapshot_records_pb2.OpenSnapshotDatabaseResponse)
    ListPages = RpcMethod("SnapshotRecords.ListPages", snapshot_records_pb2.ListSnapshotPagesRequest, snapshot_records_pb2.ListSnapshotPagesResponse)
    ReadPages = RpcMethod("SnapshotRecords.ReadPages", snapshot_records_pb2.ReadSnapshotPagesRequest, snapshot_records_pb2.SnapshotRecordList)
    Get = RpcMethod("SnapshotRecords.Get", snapshot_records_pb2.GetSnapshotRecordsRequest, snapshot_records_pb2.SnapshotRecordList)
    ReadSegments = RpcMethod("SnapshotRecords.ReadSegments", snapshot_records_pb2.ReadSnapshotSegmentsRequest, snapshot_records_pb2.ReadSnapshotSegmentsResponse)
    GetHistory = RpcMethod("SnapshotRecords.GetHistory", history_pb2.GetHistoryRequest, history_pb2.GetHistoryResponse)


class Standby:
    Expect = RpcMethod("Standby.Expect", standby_pb2.ExpectStandbysRequest, standby_pb2.ExpectStandbysResponse)
    Demote = RpcMethod("Standby.Demote", standby_pb2.DemoteRequest, standby_pb2.DemoteResponse)
    CancelDemotion = RpcMethod("Standby.CancelDemotion", standby_pb2.CancelDemotionRequest, change_pb2.Replication)
    Promote = RpcMethod("Standby.Promote", standby_pb2.PromoteRequest, standby_pb2.PromoteResponse)
