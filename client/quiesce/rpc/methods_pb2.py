"""The methods of all services, generated from proto/. Do not edit."""

from quiesce.rpc.method import RpcMethod
from quiesce.v1 import audit_pb2
from quiesce.v1 import backup_job_pb2
from quiesce.v1 import backups_pb2
from quiesce.v1 import changes_pb2
from quiesce.v1 import conditions_pb2
from quiesce.v1 import databases_pb2
from quiesce.v1 import drills_pb2
from quiesce.v1 import history_pb2
from quiesce.v1 import jobs_pb2
from quiesce.v1 import latency_pb2
from quiesce.v1 import node_pb2
from quiesce.v1 import orientdb_files_pb2
from quiesce.v1 import policies_pb2
from quiesce.v1 import query_pb2
from quiesce.v1 import records_pb2
from quiesce.v1 import recoveries_pb2
from quiesce.v1 import recovery_job_pb2
from quiesce.v1 import retention_pb2
from quiesce.v1 import snapshot_records_pb2
from quiesce.v1 import snapshots_pb2
from quiesce.v1 import standby_pb2
from quiesce.v1 import users_pb2
from quiesce.v1 import verify_pb2


class Audit:
    List = RpcMethod("Audit.List", audit_pb2.ListAuditEntriesRequest, audit_pb2.ListAuditEntriesResponse)
    Append = RpcMethod("Audit.Append", audit_pb2.AppendAuditEntriesRequest, audit_pb2.AppendAuditEntriesResponse)


class Databases:
    Create = RpcMethod("Databases.Create", databases_pb2.CreateDatabaseRequest, databases_pb2.Database)
    Drop = RpcMethod("Databases.Drop", databases_pb2.DropDatabaseRequest, databases_pb2.DropDatabaseResponse)
    List = RpcMethod("Databases.List", databases_pb2.ListDatabasesRequest, databases_pb2.ListDatabasesResponse)
    Get = RpcMethod("Databases.Get", databases_pb2.GetDatabaseRequest, databases_pb2.Database)
    AlterSchema = RpcMethod("Databases.AlterSchema", databases_pb2.AlterSchemaRequest, databases_pb2.Database)
    Publish = RpcMethod("Databases.Publish", databases_pb2.PublishDatabaseRequest, databases_pb2.Database)
    SetKeyOwners = RpcMethod("Databases.SetKeyOwners", databases_pb2.SetKeyOwnersRequest, databases_pb2.SetKeyOwnersResponse)
    PublishRecovered = RpcMethod("Databases.PublishRecovered", databases_pb2.PublishRecoveredRequest, databases_pb2.PublishRecoveredResponse)


class Changes:
    Watch = RpcMethod("Changes.Watch", changes_pb2.WatchRequest, changes_pb2.WatchResponse)
    WatchAll = RpcMethod("Changes.WatchAll", changes_pb2.WatchRequest, changes_pb2.WatchResponse)
    ConfirmChanges = RpcMethod("Changes.ConfirmChanges", changes_pb2.ConfirmChangesRequest, changes_pb2.ConfirmChangesResponse)
    GetChangeLog = RpcMethod("Changes.GetChangeLog", changes_pb2.GetChangeLogRequest, changes_pb2.GetChangeLogResponse)
    GetDocumentsDigest = RpcMethod("Changes.GetDocumentsDigest", changes_pb2.GetDocumentsDigestRequest, changes_pb2.GetDocumentsDigestResponse)
    SetChangeLog = RpcMethod("Changes.SetChangeLog", changes_pb2.SetChangeLogRequest, changes_pb2.ChangeLogStatus)
    ReportArchived = RpcMethod("Changes.ReportArchived", changes_pb2.ReportArchivedRequest, changes_pb2.ChangeLogStatus)
    GetReplication = RpcMethod("Changes.GetReplication", changes_pb2.GetReplicationRequest, changes_pb2.Replication)
    ApplyChanges = RpcMethod("Changes.ApplyChanges", changes_pb2.ApplyChangesRequest, changes_pb2.Replication)
    ChangeRole = RpcMethod("Changes.ChangeRole", changes_pb2.ChangeRoleRequest, changes_pb2.Replication)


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


class Records:
    Get = RpcMethod("Records.Get", records_pb2.GetRequest, records_pb2.GetResponse)
    Write = RpcMethod("Records.Write", records_pb2.WriteRequest, records_pb2.WriteResponse)
    OpenSession = RpcMethod("Records.OpenSession", records_pb2.OpenSessionRequest, records_pb2.OpenSessionResponse)
    Scan = RpcMethod("Records.Scan", records_pb2.ScanRequest, records_pb2.ScanResponse)
    Lookup = RpcMethod("Records.Lookup", records_pb2.LookupRequest, records_pb2.LookupResponse)
    Combine = RpcMethod("Records.Combine", records_pb2.CombineRequest, records_pb2.CombineResponse)
    ScanIndex = RpcMethod("Records.ScanIndex", records_pb2.ScanIndexRequest, records_pb2.ScanIndexResponse)
    ReadRanges = RpcMethod("Records.ReadRanges", records_pb2.ReadRangesRequest, records_pb2.ReadRangesResponse)
    OpenView = RpcMethod("Records.OpenView", records_pb2.OpenViewRequest, records_pb2.OpenViewResponse)


class Jobs:
    Watch = RpcMethod("Jobs.Watch", jobs_pb2.JobRequest, jobs_pb2.JobProgress)
    Cancel = RpcMethod("Jobs.Cancel", jobs_pb2.JobRequest, jobs_pb2.Job)
    Get = RpcMethod("Jobs.Get", jobs_pb2.JobRequest, jobs_pb2.Job)
    List = RpcMethod("Jobs.List", jobs_pb2.ListJobsRequest, jobs_pb2.ListJobsResponse)


class Backups:
    Create = RpcMethod("Backups.Create", backup_job_pb2.CreateBackupRequest, jobs_pb2.JobProgress)
    Preview = RpcMethod("Backups.Preview", backups_pb2.PreviewBackupRequest, backups_pb2.BackupPreview)


class Retention:
    Plan = RpcMethod("Retention.Plan", retention_pb2.PlanRetentionRequest, retention_pb2.PlanRetentionResponse)
    Apply = RpcMethod("Retention.Apply", retention_pb2.ApplyRetentionRequest, retention_pb2.ApplyRetentionResponse)
    Collect = RpcMethod("Retention.Collect", retention_pb2.CollectGarbageRequest, retention_pb2.CollectGarbageResponse)


class Snapshots:
    List = RpcMethod("Snapshots.List", snapshots_pb2.ListSnapshotsRequest, snapshots_pb2.ListSnapshotsResponse)
    Get = RpcMethod("Snapshots.Get", snapshots_pb2.GetSnapshotRequest, snapshots_pb2.SnapshotDetails)
    Verify = RpcMethod("Snapshots.Verify", snapshots_pb2.VerifySnapshotRequest, snapshots_pb2.VerifyProgress)
    Restore = RpcMethod("Snapshots.Restore", snapshots_pb2.RestoreSnapshotRequest, node_pb2.RestoreProgress)
    PlanRestore = RpcMethod("Snapshots.PlanRestore", snapshots_pb2.RestoreSnapshotRequest, node_pb2.RestorePlan)
    AcceptLoss = RpcMethod("Snapshots.AcceptLoss", snapshots_pb2.AcceptLossRequest, snapshots_pb2.OtherSnapshots)
    HandOver = RpcMethod("Snapshots.HandOver", snapshots_pb2.HandOverSnapshotsRequest, snapshots_pb2.OtherSnapshots)
    Delete = RpcMethod("Snapshots.Delete", snapshots_pb2.DeleteSnapshotRequest, snapshots_pb2.DeleteSnapshotResponse)
    Pin = RpcMethod("Snapshots.Pin", snapshots_pb2.PinSnapshotRequest, snapshots_pb2.PinSnapshotResponse)
    Unpin = RpcMethod("Snapshots.Unpin", snapshots_pb2.UnpinSnapshotRequest, snapshots_pb2.UnpinSnapshotResponse)
    Explain = RpcMethod("Snapshots.Explain", snapshots_pb2.ExplainSnapshotRequest, snapshots_pb2.SnapshotExplanation)
    ListRepositories = RpcMethod("Snapshots.ListRepositories", snapshots_pb2.ListRepositoriesRequest, snapshots_pb2.ListRepositoriesResponse)
    AcceptRepository = RpcMethod("Snapshots.AcceptRepository", snapshots_pb2.AcceptRepositoryRequest, snapshots_pb2.RepositoryStatus)


class Conditions:
    GetHealth = RpcMethod("Conditions.GetHealth", conditions_pb2.GetHealthRequest, conditions_pb2.HealthReport)


class Drills:
    Run = RpcMethod("Drills.Run", drills_pb2.RunDrillRequest, jobs_pb2.JobProgress)


class OrientDbFiles:
    Import = RpcMethod("OrientDbFiles.Import", orientdb_files_pb2.ImportRequest, orientdb_files_pb2.ImportResponse)
    Export = RpcMethod("OrientDbFiles.Export", orientdb_files_pb2.ExportRequest, orientdb_files_pb2.ExportResponse)


class Users:
    LogIn = RpcMethod("Users.LogIn", users_pb2.LogInRequest, users_pb2.Token)
    WhoAmI = RpcMethod("Users.WhoAmI", users_pb2.WhoAmIRequest, users_pb2.User)
    Create = RpcMethod("Users.Create", users_pb2.CreateUserRequest, users_pb2.User)
    Update = RpcMethod("Users.Update", users_pb2.UpdateUserRequest, users_pb2.User)
    SetPassword = RpcMethod("Users.SetPassword", users_pb2.SetPasswordRequest, users_pb2.User)
    Delete = RpcMethod("Users.Delete", users_pb2.DeleteUserRequest, users_pb2.DeleteUserResponse)
    List = RpcMethod("Users.List", users_pb2.ListUsersRequest, users_pb2.ListUsersResponse)
    CreateToken = RpcMethod("Users.CreateToken", users_pb2.CreateTokenRequest, users_pb2.Token)
    RevokeTokens = RpcMethod("Users.RevokeTokens", users_pb2.RevokeTokensRequest, users_pb2.RevokeTokensResponse)


class Policies:
    Create = RpcMethod("Policies.Create", policies_pb2.CreatePolicyRequest, policies_pb2.Policy)
    Update = RpcMethod("Policies.Update", policies_pb2.UpdatePolicyRequest, policies_pb2.Policy)
    List = RpcMethod("Policies.List", policies_pb2.ListPoliciesRequest, policies_pb2.ListPoliciesResponse)
    Get = RpcMethod("Policies.Get", policies_pb2.GetPolicyRequest, policies_pb2.Policy)
    Pause = RpcMethod("Policies.Pause", policies_pb2.PausePolicyRequest, policies_pb2.Policy)
    Resume = RpcMethod("Policies.Resume", policies_pb2.ResumePolicyRequest, policies_pb2.Policy)
    Run = RpcMethod("Policies.Run", policies_pb2.RunPolicyRequest, policies_pb2.Policy)
    Delete = RpcMethod("Policies.Delete", policies_pb2.DeletePolicyRequest, policies_pb2.DeletePolicyResponse)
    ListNextRuns = RpcMethod("Policies.ListNextRuns", policies_pb2.ListNextRunsRequest, policies_pb2.ListNextRunsResponse)


class Query:
    Select = RpcMethod("Query.Select", query_pb2.SelectRequest, query_pb2.SelectResponse)
    Command = RpcMethod("Query.Command", query_pb2.CommandRequest, query_pb2.CommandResponse)


class Recoveries:
    Run = RpcMethod("Recoveries.Run", recovery_job_pb2.RecoverRequest, jobs_pb2.JobProgress)
    Upload = RpcMethod("Recoveries.Upload", recoveries_pb2.UploadRequest, recoveries_pb2.UploadResponse)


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
    CancelDemotion = RpcMethod("Standby.CancelDemotion", standby_pb2.CancelDemotionRequest, changes_pb2.Replication)
    Promote = RpcMethod("Standby.Promote", standby_pb2.PromoteRequest, standby_pb2.PromoteResponse)
