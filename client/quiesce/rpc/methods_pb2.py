"""The methods of the package quiesce.v1, generated from proto/. Do not edit."""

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
from quiesce.v1 import node_pb2
from quiesce.v1 import orientdb_files_pb2
from quiesce.v1 import policies_pb2
from quiesce.v1 import query_pb2
from quiesce.v1 import records_pb2
from quiesce.v1 import recoveries_pb2
from quiesce.v1 import recovery_job_pb2
from quiesce.v1 import recovery_target_pb2
from quiesce.v1 import restore_points_pb2
from quiesce.v1 import retention_pb2
from quiesce.v1 import snapshot_records_pb2
from quiesce.v1 import snapshots_pb2
from quiesce.v1 import standby_pb2
from quiesce.v1 import users_pb2


class Audit:
    List = RpcMethod("quiesce.v1.Audit.List", audit_pb2.ListAuditEntriesRequest, audit_pb2.ListAuditEntriesResponse)


class Databases:
    Create = RpcMethod("quiesce.v1.Databases.Create", databases_pb2.CreateDatabaseRequest, databases_pb2.Database)
    Drop = RpcMethod("quiesce.v1.Databases.Drop", databases_pb2.DropDatabaseRequest, databases_pb2.DropDatabaseResponse)
    List = RpcMethod("quiesce.v1.Databases.List", databases_pb2.ListDatabasesRequest, databases_pb2.ListDatabasesResponse)
    Get = RpcMethod("quiesce.v1.Databases.Get", databases_pb2.GetDatabaseRequest, databases_pb2.Database)
    AlterSchema = RpcMethod("quiesce.v1.Databases.AlterSchema", databases_pb2.AlterSchemaRequest, databases_pb2.Database)
    Publish = RpcMethod("quiesce.v1.Databases.Publish", databases_pb2.PublishDatabaseRequest, databases_pb2.Database)


class Changes:
    Watch = RpcMethod("quiesce.v1.Changes.Watch", changes_pb2.WatchRequest, changes_pb2.WatchResponse)


class Users:
    LogIn = RpcMethod("quiesce.v1.Users.LogIn", users_pb2.LogInRequest, users_pb2.Token)
    WhoAmI = RpcMethod("quiesce.v1.Users.WhoAmI", users_pb2.WhoAmIRequest, users_pb2.User)
    Create = RpcMethod("quiesce.v1.Users.Create", users_pb2.CreateUserRequest, users_pb2.User)
    Update = RpcMethod("quiesce.v1.Users.Update", users_pb2.UpdateUserRequest, users_pb2.User)
    SetPassword = RpcMethod("quiesce.v1.Users.SetPassword", users_pb2.SetPasswordRequest, users_pb2.User)
    Delete = RpcMethod("quiesce.v1.Users.Delete", users_pb2.DeleteUserRequest, users_pb2.DeleteUserResponse)
    List = RpcMethod("quiesce.v1.Users.List", users_pb2.ListUsersRequest, users_pb2.ListUsersResponse)
    CreateToken = RpcMethod("quiesce.v1.Users.CreateToken", users_pb2.CreateTokenRequest, users_pb2.Token)
    RevokeTokens = RpcMethod("quiesce.v1.Users.RevokeTokens", users_pb2.RevokeTokensRequest, users_pb2.RevokeTokensResponse)


class Node:
    GetStatus = RpcMethod("quiesce.v1.Node.GetStatus", node_pb2.GetStatusRequest, node_pb2.NodeStatus)
    ListMembers = RpcMethod("quiesce.v1.Node.ListMembers", node_pb2.ListMembersRequest, node_pb2.MemberList)
    WatchDrain = RpcMethod("quiesce.v1.Node.WatchDrain", node_pb2.WatchDrainRequest, node_pb2.MemberList)
    TransferLeadership = RpcMethod("quiesce.v1.Node.TransferLeadership", node_pb2.TransferLeadershipRequest, node_pb2.TransferLeadershipResponse)
    AddNode = RpcMethod("quiesce.v1.Node.AddNode", node_pb2.AddNodeRequest, node_pb2.MemberList)
    PromoteNode = RpcMethod("quiesce.v1.Node.PromoteNode", node_pb2.PromoteNodeRequest, node_pb2.MemberList)
    RemoveNode = RpcMethod("quiesce.v1.Node.RemoveNode", node_pb2.RemoveNodeRequest, node_pb2.MemberList)
    ReplaceNode = RpcMethod("quiesce.v1.Node.ReplaceNode", node_pb2.ReplaceNodeRequest, node_pb2.MemberList)
    ChangeNodeAddress = RpcMethod("quiesce.v1.Node.ChangeNodeAddress", node_pb2.ChangeNodeAddressRequest, node_pb2.MemberList)
    SetBackupReplica = RpcMethod("quiesce.v1.Node.SetBackupReplica", node_pb2.SetBackupReplicaRequest, node_pb2.MemberList)
    HoldLevel = RpcMethod("quiesce.v1.Node.HoldLevel", node_pb2.HoldLevelRequest, node_pb2.ClusterLevel)
    AcquireLease = RpcMethod("quiesce.v1.Node.AcquireLease", node_pb2.AcquireLeaseRequest, node_pb2.ReplicaLease)
    RenewLease = RpcMethod("quiesce.v1.Node.RenewLease", node_pb2.RenewLeaseRequest, node_pb2.ReplicaLease)
    ReleaseLease = RpcMethod("quiesce.v1.Node.ReleaseLease", node_pb2.ReleaseLeaseRequest, node_pb2.ReleaseLeaseResponse)
    ResolveTie = RpcMethod("quiesce.v1.Node.ResolveTie", node_pb2.ResolveTieRequest, node_pb2.ResolveTieResponse)
    ReleaseSpace = RpcMethod("quiesce.v1.Node.ReleaseSpace", node_pb2.ReleaseSpaceRequest, node_pb2.ReleaseSpaceResponse)
    GetRequestRate = RpcMethod("quiesce.v1.Node.GetRequestRate", node_pb2.GetRequestRateRequest, node_pb2.RequestRate)


class Records:
    Get = RpcMethod("quiesce.v1.Records.Get", records_pb2.GetRequest, records_pb2.GetResponse)
    Write = RpcMethod("quiesce.v1.Records.Write", records_pb2.WriteRequest, records_pb2.WriteResponse)
    OpenSession = RpcMethod("quiesce.v1.Records.OpenSession", records_pb2.OpenSessionRequest, records_pb2.OpenSessionResponse)
    Scan = RpcMethod("quiesce.v1.Records.Scan", records_pb2.ScanRequest, records_pb2.ScanResponse)
    Lookup = RpcMethod("quiesce.v1.Records.Lookup", records_pb2.LookupRequest, records_pb2.LookupResponse)
    Combine = RpcMethod("quiesce.v1.Records.Combine", records_pb2.CombineRequest, records_pb2.CombineResponse)
    ScanIndex = RpcMethod("quiesce.v1.Records.ScanIndex", records_pb2.ScanIndexRequest, records_pb2.ScanIndexResponse)
    ReadRanges = RpcMethod("quiesce.v1.Records.ReadRanges", records_pb2.ReadRangesRequest, records_pb2.ReadRangesResponse)
    OpenView = RpcMethod("quiesce.v1.Records.OpenView", records_pb2.OpenViewRequest, records_pb2.OpenViewResponse)


class Jobs:
    Watch = RpcMethod("quiesce.v1.Jobs.Watch", jobs_pb2.JobRequest, jobs_pb2.JobProgress)
    Cancel = RpcMethod("quiesce.v1.Jobs.Cancel", jobs_pb2.JobRequest, jobs_pb2.Job)
    Get = RpcMethod("quiesce.v1.Jobs.Get", jobs_pb2.JobRequest, jobs_pb2.Job)
    List = RpcMethod("quiesce.v1.Jobs.List", jobs_pb2.ListJobsRequest, jobs_pb2.ListJobsResponse)


class Backups:
    Create = RpcMethod("quiesce.v1.Backups.Create", backup_job_pb2.CreateBackupRequest, jobs_pb2.JobProgress)
    Preview = RpcMethod("quiesce.v1.Backups.Preview", backup_job_pb2.CreateBackupRequest, backups_pb2.BackupPreview)


class Retention:
    Plan = RpcMethod("quiesce.v1.Retention.Plan", retention_pb2.PlanRetentionRequest, retention_pb2.PlanRetentionResponse)
    Apply = RpcMethod("quiesce.v1.Retention.Apply", retention_pb2.ApplyRetentionRequest, retention_pb2.ApplyRetentionResponse)
    Collect = RpcMethod("quiesce.v1.Retention.Collect", retention_pb2.CollectGarbageRequest, retention_pb2.CollectGarbageResponse)


class Snapshots:
    List = RpcMethod("quiesce.v1.Snapshots.List", snapshots_pb2.ListSnapshotsRequest, snapshots_pb2.ListSnapshotsResponse)
    Get = RpcMethod("quiesce.v1.Snapshots.Get", snapshots_pb2.GetSnapshotRequest, snapshots_pb2.SnapshotDetails)
    Verify = RpcMethod("quiesce.v1.Snapshots.Verify", snapshots_pb2.VerifySnapshotRequest, snapshots_pb2.VerifyProgress)
    Restore = RpcMethod("quiesce.v1.Snapshots.Restore", snapshots_pb2.RestoreSnapshotRequest, node_pb2.RestoreProgress)
    PlanRestore = RpcMethod("quiesce.v1.Snapshots.PlanRestore", snapshots_pb2.RestoreSnapshotRequest, node_pb2.RestorePlan)
    AcceptLoss = RpcMethod("quiesce.v1.Snapshots.AcceptLoss", snapshots_pb2.AcceptLossRequest, snapshots_pb2.OtherSnapshots)
    HandOver = RpcMethod("quiesce.v1.Snapshots.HandOver", snapshots_pb2.HandOverSnapshotsRequest, snapshots_pb2.OtherSnapshots)
    Delete = RpcMethod("quiesce.v1.Snapshots.Delete", snapshots_pb2.DeleteSnapshotRequest, snapshots_pb2.DeleteSnapshotResponse)
    Pin = RpcMethod("quiesce.v1.Snapshots.Pin", snapshots_pb2.PinSnapshotRequest, snapshots_pb2.PinSnapshotResponse)
    Unpin = RpcMethod("quiesce.v1.Snapshots.Unpin", snapshots_pb2.UnpinSnapshotRequest, snapshots_pb2.UnpinSnapshotResponse)
    Explain = RpcMethod("quiesce.v1.Snapshots.Explain", snapshots_pb2.ExplainSnapshotRequest, snapshots_pb2.SnapshotExplanation)
    ListRepositories = RpcMethod("quiesce.v1.Snapshots.ListRepositories", snapshots_pb2.ListRepositoriesRequest, snapshots_pb2.ListRepositoriesResponse)
    AcceptRepository = RpcMethod("quiesce.v1.Snapshots.AcceptRepository", snapshots_pb2.AcceptRepositoryRequest, snapshots_pb2.RepositoryStatus)


class Conditions:
    GetHealth = RpcMethod("quiesce.v1.Conditions.GetHealth", conditions_pb2.GetHealthRequest, conditions_pb2.HealthReport)


class Drills:
    Run = RpcMethod("quiesce.v1.Drills.Run", drills_pb2.RunDrillRequest, jobs_pb2.JobProgress)


class OrientDbFiles:
    Import = RpcMethod("quiesce.v1.OrientDbFiles.Import", orientdb_files_pb2.ImportRequest, orientdb_files_pb2.ImportResponse)
    Export = RpcMethod("quiesce.v1.OrientDbFiles.Export", orientdb_files_pb2.ExportRequest, orientdb_files_pb2.ExportResponse)


class Policies:
    Create = RpcMethod("quiesce.v1.Policies.Create", policies_pb2.CreatePolicyRequest, policies_pb2.Policy)
    Update = RpcMethod("quiesce.v1.Policies.Update", policies_pb2.UpdatePolicyRequest, policies_pb2.Policy)
    Apply = RpcMethod("quiesce.v1.Policies.Apply", policies_pb2.ApplyPoliciesRequest, policies_pb2.ApplyPoliciesResponse)
    List = RpcMethod("quiesce.v1.Policies.List", policies_pb2.ListPoliciesRequest, policies_pb2.ListPoliciesResponse)
    Get = RpcMethod("quiesce.v1.Policies.Get", policies_pb2.GetPolicyRequest, policies_pb2.Policy)
    Delete = RpcMethod("quiesce.v1.Policies.Delete", policies_pb2.DeletePolicyRequest, policies_pb2.DeletePolicyResponse)
    ListNextRuns = RpcMethod("quiesce.v1.Policies.ListNextRuns", policies_pb2.ListNextRunsRequest, policies_pb2.ListNextRunsResponse)


class Query:
    Select = RpcMethod("quiesce.v1.Query.Select", query_pb2.SelectRequest, query_pb2.SelectResponse)
    Command = RpcMethod("quiesce.v1.Query.Command", query_pb2.CommandRequest, query_pb2.CommandResponse)


class Recoveries:
    Run = RpcMethod("quiesce.v1.Recoveries.Run", recovery_job_pb2.RecoverRequest, jobs_pb2.JobProgress)
    AbandonUndo = RpcMethod("quiesce.v1.Recoveries.AbandonUndo", recoveries_pb2.AbandonUndoRequest, recoveries_pb2.AbandonUndoResponse)
    Upload = RpcMethod("quiesce.v1.Recoveries.Upload", recoveries_pb2.UploadRequest, recoveries_pb2.UploadResponse)


class RestorePoints:
    Create = RpcMethod("quiesce.v1.RestorePoints.Create", restore_points_pb2.CreateRestorePointRequest, recovery_target_pb2.RestorePoint)
    Wait = RpcMethod("quiesce.v1.RestorePoints.Wait", restore_points_pb2.WaitForArchiveRequest, recovery_target_pb2.RestorePoint)
    List = RpcMethod("quiesce.v1.RestorePoints.List", restore_points_pb2.ListRestorePointsRequest, restore_points_pb2.ListRestorePointsResponse)


class SnapshotRecords:
    ListRepositories = RpcMethod("quiesce.v1.SnapshotRecords.ListRepositories", snapshot_records_pb2.ListRepositoryNamesRequest, snapshot_records_pb2.ListRepositoryNamesResponse)
    List = RpcMethod("quiesce.v1.SnapshotRecords.List", snapshot_records_pb2.ListReadableSnapshotsRequest, snapshot_records_pb2.ListReadableSnapshotsResponse)
    Open = RpcMethod("quiesce.v1.SnapshotRecords.Open", snapshot_records_pb2.OpenSnapshotDatabaseRequest, snapshot_records_pb2.OpenSnapshotDatabaseResponse)
    FindArchiveEnd = RpcMethod("quiesce.v1.SnapshotRecords.FindArchiveEnd", snapshot_records_pb2.FindArchiveEndRequest, snapshot_records_pb2.FindArchiveEndResponse)
    ListPages = RpcMethod("quiesce.v1.SnapshotRecords.ListPages", snapshot_records_pb2.ListSnapshotPagesRequest, snapshot_records_pb2.ListSnapshotPagesResponse)
    ReadPages = RpcMethod("quiesce.v1.SnapshotRecords.ReadPages", snapshot_records_pb2.ReadSnapshotPagesRequest, snapshot_records_pb2.SnapshotRecordList)
    Get = RpcMethod("quiesce.v1.SnapshotRecords.Get", snapshot_records_pb2.GetSnapshotRecordsRequest, snapshot_records_pb2.SnapshotRecordList)
    ReadSegments = RpcMethod("quiesce.v1.SnapshotRecords.ReadSegments", snapshot_records_pb2.ReadSnapshotSegmentsRequest, snapshot_records_pb2.ReadSnapshotSegmentsResponse)
    GetHistory = RpcMethod("quiesce.v1.SnapshotRecords.GetHistory", history_pb2.GetHistoryRequest, history_pb2.GetHistoryResponse)


class Standby:
    Expect = RpcMethod("quiesce.v1.Standby.Expect", standby_pb2.ExpectStandbysRequest, standby_pb2.ExpectStandbysResponse)
    Demote = RpcMethod("quiesce.v1.Standby.Demote", standby_pb2.DemoteRequest, standby_pb2.DemoteResponse)
    CancelDemotion = RpcMethod("quiesce.v1.Standby.CancelDemotion", standby_pb2.CancelDemotionRequest, changes_pb2.Replication)
    Promote = RpcMethod("quiesce.v1.Standby.Promote", standby_pb2.PromoteRequest, standby_pb2.PromoteResponse)
